"""The schema of a table: what is inferred, stated and reported, against pandas and scikit-learn."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.utils.class_weight import compute_class_weight

from research.data import ArraysConfig, CSVConfig, TableConfig, load_data, read_rows
from research.data.federated.one_site import read_site, site_specification
from research.data.new_records import NewRecords
from research.data.schema import Category, Classes, Number, Schema, TableInputs
from research.data.schema.stated import agreed
from research.data.schema_report import long_form, short_form
from research.data.splits import draw_splits
from research.errors import UserError


def patients(rows=200, seed=0):
    rng = np.random.default_rng(seed)
    age = rng.normal(60, 12, rows).round(1)
    return pd.DataFrame(
        {
            "age": age,
            "city": rng.choice(["Oslo", "Paris", "Rome"], rows),
            "dose": rng.normal(5000, 3, rows).round(2),
            "ill": np.where(age > 70, "yes", "no"),
        }
    )


def config_of(frame, path, **settings):
    frame.to_csv(path, index=False)
    return CSVConfig(path=str(path), **{"target": "ill", **settings})


def encoded(data, source, **options):
    chunks = NewRecords(data.schema, data.specification, **options).chunks(source)
    return np.concatenate([chunk.inputs for chunk in chunks])


def test_the_encoding_is_that_of_scikit_learn(tmp_path):
    frame = patients()
    data = config_of(frame, tmp_path / "t.csv").load()
    train = frame.iloc[draw_splits(200, None, 0.1, 0.1)[0]]
    scaled = StandardScaler().fit(train[["age", "dose"]]).transform(frame[["age", "dose"]])
    cities = OneHotEncoder(sparse_output=False).fit_transform(frame[["city"]])
    expected = np.c_[scaled[:, 0], cities, scaled[:, 1]]
    np.testing.assert_allclose(data.train.inputs, expected[train.index], atol=1e-6)  # float32
    np.testing.assert_allclose(encoded(data, tmp_path / "t.csv"), expected, atol=1e-6)
    assert data.schema.targets == Classes("ill", ("no", "yes"), "inferred")


def test_a_row_is_encoded_alone_and_in_any_order_of_columns(tmp_path):
    frame = patients()
    data = config_of(frame, tmp_path / "t.csv").load()
    frame.iloc[[7], ::-1].to_csv(tmp_path / "one.csv", index=False)
    whole = encoded(data, tmp_path / "t.csv")
    np.testing.assert_array_equal(encoded(data, tmp_path / "one.csv"), whole[[7]])


def test_a_written_schema_gives_the_same_examples_and_an_edit_counts(tmp_path):
    config = config_of(patients(), tmp_path / "t.csv")
    data = config.load()
    file = tmp_path / "schema.json"
    data.schema.write(file)
    stated = CSVConfig(path=config.path, schema=str(file))
    np.testing.assert_array_equal(stated.load().train.inputs, data.train.inputs)
    content = json.loads(file.read_text())
    content["inputs"]["columns"][0] = {"kind": "number", "name": "age", "mean": 0, "deviation": 100}
    content["inputs"]["columns"][1] = {"kind": "category", "name": "city"}
    del content["inputs"]["columns"][2]
    file.write_text(json.dumps(content))
    edited = stated.load()
    assert edited.columns == ("age", "city=Oslo", "city=Paris", "city=Rome")
    assert [part.origin for part in edited.schema.inputs.columns] == ["stated", "inferred"]
    ages = patients().age.to_numpy()[draw_splits(200, None, 0.1, 0.1)[0]]
    np.testing.assert_allclose(edited.train.inputs[:, 0], ages / 100, rtol=1e-6)
    assert edited.digest != data.digest
    assert "are not in --data.schema (dose" in str(edited.account["fields"])


@pytest.mark.parametrize(
    ("column", "words"),
    [
        ({"kind": "number", "name": "age", "mean": 1}, "both `mean` and `deviation`"),
        ({"kind": "number", "name": "age", "mean": 1, "deviation": 0}, "above 0"),
        ({"kind": "number", "name": "age", "mean": "1", "deviation": 1}, r"\[0\].mean.*a number"),
        ({"kind": "number", "name": "age", "meen": 1}, "no field `meen`.*mean"),
        ({"name": "age"}, "needs a `kind`"),
        ({"kind": "number"}, "lacks `name`"),
        ({"kind": "number", "name": "agee"}, "no column `agee`"),
        ({"kind": "category", "name": "city", "categories": ["a", "a"]}, "twice"),
    ],
)
def test_mistakes_in_a_schema(tmp_path, column, words):
    (tmp_path / "s.json").write_text(json.dumps({"inputs": {"kind": "table", "columns": [column]}}))
    with pytest.raises(UserError, match=words):
        config_of(patients(), tmp_path / "t.csv", schema=str(tmp_path / "s.json")).load()


def test_a_newer_format_and_a_contradicting_option_are_refused(tmp_path):
    with pytest.raises(UserError, match="upgrade"):
        Schema.from_text('{"format": 99}', "s.json")
    stated = Schema(targets=Classes("ill", ("no", "yes"))).to_text()
    config = config_of(patients(), tmp_path / "t.csv", schema_text=stated, classes=("yes", "no"))
    with pytest.raises(UserError, match=r"--data\.classes.*the schema has"):
        config.load()


def test_everything_that_is_dropped_or_filled_is_counted(tmp_path):
    frame = patients()
    frame.loc[:49, "age"], frame.loc[40:59, "city"] = np.nan, None
    config = config_of(frame, tmp_path / "t.csv", missing="drop")
    facts = dict(short_form(config.load()))
    assert facts["dropped"].startswith("60 of 200 rows lack a value: 50 in `age`, 20 in `city`")
    counts = frame.dropna().iloc[draw_splits(140, None, 0.1, 0.1)[0]].ill.value_counts()
    assert facts["classes"] == f"2 of `ill`: no ({counts['no']}), yes ({counts['yes']})"
    filled = long_form(replace(config, missing="fill").load())
    assert ("note", "missing values are filled in: 50 in `age`, 20 in `city`") in filled


def test_too_many_categories_are_refused_before_they_take_memory(tmp_path):
    frame = pd.DataFrame({"code": [f"c{i}" for i in range(13_000)], "ill": ["no", "yes"] * 6500})
    with pytest.raises(UserError, match="`code` has 10,400 categories"):
        config_of(frame, tmp_path / "t.csv", categories=("code",)).load()


def test_balanced_weights_are_those_of_scikit_learn_and_only_for_training():
    targets = (np.arange(300) % 10 == 0).astype(int)
    for inputs in (np.zeros((300, 2), np.float32), {"a": np.zeros((300, 2), np.int32)}):
        data = load_data(ArraysConfig(train=(inputs, targets), class_weights="balanced"))
        rows = read_rows(data.train, np.arange(len(data.train)))
        weights = compute_class_weight("balanced", classes=np.arange(2), y=rows["targets"])
        np.testing.assert_allclose(rows["weights"], weights[rows["targets"]], rtol=1e-6)
        assert "weights" not in data.validation[0]
    with pytest.raises(UserError, match="for each of the classes 0, 1"):
        ArraysConfig(train=(inputs, targets), class_weights=(1.0, 2.0, 3.0)).load()


def test_arrays_of_bytes_are_scaled_as_in_training():
    pixels = np.random.default_rng(0).integers(0, 256, (50, 4, 4, 3), np.uint8)
    data = ArraysConfig(train=(pixels, np.arange(50) % 2)).load()
    data = replace(data, schema=Schema.from_text(data.schema.to_text(), "schema.json"))
    expected = data.train.rows(np.arange(len(data.train)))["inputs"]
    np.testing.assert_array_equal(encoded(data, data.train.inputs), expected)


def test_a_published_table_takes_its_raw_rows():
    from sklearn.datasets import load_breast_cancer

    data = TableConfig(name="breast_cancer").load()
    features = encoded(data, load_breast_cancer().data)
    assert {row.tobytes() for row in data.test.inputs} <= {row.tobytes() for row in features}


def test_sites_that_agree_get_the_scale_of_their_pooled_rows(tmp_path):
    frames = [patients(100, seed).assign(age=lambda f, s=seed: f.age + 20 * s) for seed in (0, 1)]
    frames[0] = frames[0].assign(dose=7.0, city="Bern")
    configs = [config_of(frame, tmp_path / f"{i}.csv") for i, frame in enumerate(frames)]
    schema = agreed({config.path: config.load().schema for config in configs})
    pooled = pd.concat(frame.iloc[draw_splits(100, None, 0.1, 0.1)[0]] for frame in frames)
    age, city, dose = schema.inputs.columns
    for column in (age, dose):
        values = pooled[column.name]
        assert (column.mean, column.deviation) == pytest.approx((values.mean(), values.std(ddof=0)))
    assert city == Category("city", ("Bern", "Oslo", "Paris", "Rome"), "agreed")


def test_sites_get_nothing_from_the_table_of_a_simulation(tmp_path):
    config = config_of(patients(), tmp_path / "all.csv")
    with pytest.raises(UserError, match="every site could read .*all.csv.*--data.schema"):
        config.of_client("")


def test_sites_with_a_stated_schema_have_the_examples_of_their_simulation(tmp_path):
    columns = (Number("age", 60.0, 10.0), Category("city", ("Oslo", "Paris", "Rome")))
    stated = Schema(TableInputs(columns), Classes("ill", ("no", "yes"))).to_text()
    frame = patients().assign(site=["a", "b"] * 100)
    config = config_of(frame, tmp_path / "all.csv", client="site", schema_text=stated)
    simulated = config.load()
    frame[frame.site == "b"].iloc[:, ::-1].to_csv(tmp_path / "b.csv", index=False)
    site = read_site(config.of_client(""), tmp_path / "b.csv")
    np.testing.assert_array_equal(
        site.train.inputs, simulated.train.inputs[simulated.clients.train == 1]
    )
    assert site_specification(config.of_client("")) == simulated.specification
