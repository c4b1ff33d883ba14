"""Columns of a user's table become inputs, targets and clients."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.data import read_rows
from research.data.dataset import Dataset, LabeledArrays
from research.data.tables.config import CSVConfig, ParquetConfig
from research.errors import UserError

N = 200
RANDOM = np.random.default_rng(0)
AGE, CITY = RANDOM.integers(20, 80, N), np.array(["Bonn", "Köln", "Aachen"])[np.arange(N) % 3]
COLUMNS = {
    "age": AGE,
    "city": CITY,
    "hospital": np.array(["north", "south"])[(np.arange(N) > 149).astype(int)],
    "ill": np.where(AGE > 50, "yes", "no"),
    "pressure": np.round(100 + AGE * 0.5, 1),
}


def write(path: Path, columns: dict[str, Any]) -> str:
    rows = [columns, *zip(*columns.values(), strict=True)]
    path.write_text("\n".join(",".join(map(str, row)) for row in rows), encoding="utf-8")
    return str(path)


@pytest.fixture(scope="module")
def table(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write(tmp_path_factory.mktemp("table") / "patients.csv", COLUMNS)


def train(data: Dataset) -> tuple[np.ndarray, np.ndarray]:
    assert isinstance(data.train, LabeledArrays)
    rows = read_rows(data.train, np.arange(len(data.train)))
    return rows["inputs"], rows["targets"]


def test_classification(table: str) -> None:
    data = CSVConfig(path=table, target="ill", ignore=("pressure", "hospital")).load()
    assert data.columns == ("age", "city=Aachen", "city=Bonn", "city=Köln")
    assert data.specification.classes == 2 and data.name == "patients.csv"
    assert [len(data.train), len(data.validation), len(data.test)] == [160, 20, 20]
    inputs, targets = train(data)
    np.testing.assert_allclose([inputs[:, 0].mean(), inputs[:, 0].std()], [0, 1], atol=1e-5)
    assert (inputs[:, 1:].sum(axis=1) == 1).all()
    # The illness depends on the age only: the oldest healthy patient is younger than all others.
    assert inputs[targets == 0, 0].max() < inputs[targets == 1, 0].min()


def test_regression(table: str) -> None:
    data = CSVConfig(path=table, target="pressure", inputs=("age",)).load()
    assert not data.specification.predicts_classes and data.specification.outputs == 1
    inputs, targets = train(data)
    np.testing.assert_allclose(inputs[:, 0], targets, atol=1e-4)  # a line, standardized
    several = CSVConfig(path=table, target=("pressure", "age"), inputs=("city",)).load()
    assert several.specification.outputs == 2 and train(several)[1].shape == (160, 2)


def test_whole_numbers_as_targets(tmp_path: Path) -> None:
    table = write(tmp_path / "t.csv", {"x": AGE, "stars": np.arange(N) % 5, "price": AGE * 10})
    assert CSVConfig(path=table, target="stars").load().specification.classes == 5
    assert not CSVConfig(path=table, target="price").load().specification.predicts_classes
    changed = CSVConfig(path=table, target="stars", problem="regression").load()
    assert not changed.specification.predicts_classes


def test_natural_clients(table: str) -> None:
    data = CSVConfig(path=table, target="ill", client="hospital", ignore=("pressure",)).load()
    assert data.clients is not None and data.clients.names == ("north", "south")
    assert np.bincount(data.clients.train).tolist() == [120, 40]
    assert "hospital=north" not in data.columns


def test_categories(tmp_path: Path) -> None:
    table = write(tmp_path / "t.csv", {"code": 50000 + np.arange(N) % 4, "x": AGE, "y": AGE / 3})
    one_hot = CSVConfig(path=table, target="y", categories=("code",)).load()
    assert one_hot.columns == ("code=50000", "code=50001", "code=50002", "code=50003", "x")


def test_missing_values(tmp_path: Path) -> None:
    x = ["" if i % 10 == 3 else i for i in range(N)]
    city = ["NA" if i % 10 == 4 else CITY[i] for i in range(N)]
    table = write(tmp_path / "t.csv", {"x": x, "city": city, "y": AGE / 3})
    with pytest.raises(UserError, match=r"line 5: column `x` has no value \(40 of 200 rows.*drop"):
        CSVConfig(path=table, target="y").load()
    dropped = CSVConfig(path=table, target="y", missing="drop").load()
    assert len(dropped.train) + len(dropped.validation) + len(dropped.test) == 160
    inputs, _ = train(CSVConfig(path=table, target="y", missing="fill").load())
    assert np.isfinite(inputs).all() and len(inputs) == 160
    np.testing.assert_allclose(inputs[:, 0].mean(), 0, atol=1e-6)
    assert (inputs[:, 1:].sum(axis=1) == 0).sum() > 0


def test_the_first_missing_value_is_named_with_the_count_of_each_column(tmp_path):
    (path := tmp_path / "gaps.csv").write_text("a,b,y\n1,2,u\n3,,v\n,4,u\n5,,v\n")
    with pytest.raises(UserError, match=r"line 3: column `b` .*3 of 4 rows lack one: 2 in `b`, 1"):
        CSVConfig(path=str(path), target="y").load()


def test_parquet_has_the_same_examples(table: str, tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    columns = COLUMNS | {"hospital": pyarrow.array(COLUMNS["hospital"]).dictionary_encode()}
    parquet.write_table(pyarrow.table(columns), tmp_path / "patients.parquet")
    found = ParquetConfig(path=str(tmp_path / "patients.parquet"), target="ill").load()
    expected = CSVConfig(path=table, target="ill").load()
    assert found.columns == expected.columns
    for values, wanted in zip(train(found), train(expected), strict=True):
        np.testing.assert_array_equal(values, wanted)


def test_the_digest_ignores_the_batch_size(table: str) -> None:
    config = CSVConfig(path=table, target="ill")
    digests = [
        CSVConfig(path=table, target="ill", batch=8).load().digest,
        CSVConfig(path=table, target="ill", ignore=("age",)).load().digest,
    ]
    assert [digest == config.load().digest for digest in digests] == [True, False]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"path": ""}, ["--data.path"]),
        ({}, ["--data.target is missing", "age, city, hospital"]),
        (
            {"target": "presure"},
            ["no column `presure`", "did you mean `pressure`"],
        ),
        ({"target": "ill", "inputs": ("agee",)}, ["--data.inputs", "did you mean `age`"]),
        ({"target": "ill", "client": "clinic"}, ["--data.client", "no column `clinic`"]),
        ({"target": "ill", "ignore": ("citi",)}, ["--data.ignore", "did you mean `city`"]),
        ({"target": "ill", "inputs": ("ill",)}, ["--data.inputs has `ill`"]),
        ({"target": "ill", "problem": "regression"}, ["--data.problem regression", "texts"]),
        ({"target": ("ill", "age")}, ["2 columns", "`ill` has texts"]),
        ({"target": "ill", "validation": 0.001}, ["--data.validation 0.001 of 200"]),
    ],
)
def test_mistakes(table: str, settings: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(UserError) as error:
        CSVConfig(**({"path": table} | settings)).load()
    for word in words:
        assert word in str(error.value)


def test_a_column_of_text_ids_is_left_out_unless_it_is_named(tmp_path: Path) -> None:
    ids = [f"C{7 * i % N:05d}" for i in range(N)]
    table = write(tmp_path / "t.csv", {"customer_id": ids, "x": AGE[::-1], "y": AGE})
    data = CSVConfig(path=table, target="y").load()
    assert data.columns == ("x",)
    assert any("`customer_id` is left out" in note for note in data.notes)
    with pytest.raises(UserError, match="`customer_id` has 200 different texts"):
        CSVConfig(path=table, target="y", inputs=("customer_id", "x")).load()


def test_names_are_no_inputs_and_dates_can_be_categories(tmp_path: Path) -> None:
    names, days = [f"patient {i}" for i in range(N)], [f"2024-01-{i % 9 + 10}" for i in range(N)]
    table = write(tmp_path / "t.csv", {"name": names, "day": days, "y": AGE})
    with pytest.raises(UserError, match=r"`name` has 200 different texts.*--data.ignore name"):
        CSVConfig(path=table, target="y", ignore=("day",)).load()
    assert (
        len(CSVConfig(path=table, target="y", inputs=("day",), categories=("day",)).load().columns)
        == 9
    )
