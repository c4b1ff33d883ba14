"""A table is the same in every format in which pandas, openpyxl or Arrow save it."""

import datetime
import gzip
import json

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import research
from research.data.readers.read import read_chunks, read_table
from research.data.readers.table import NumberFormat, ReadOptions
from research.errors import UserError

COLUMNS = {"rooms": [2, 3, 1], "price": [950.5, 1.125, -3e-7], "city": ["Bonn", "Köln", "Ürzig"]}
FRAME = pd.DataFrame(COLUMNS, index=[7, 3, 5])


def values(source, choose=iter, **options):
    table = read_table(source, ReadOptions(**options), choose)
    return {name: column.values.tolist() for name, column in table.columns.items()}


def views(path):
    city = pa.array(COLUMNS["city"], pa.string_view())
    pq.write_table(pa.table(COLUMNS | {"city": city}), path)


def parts(path):
    path.mkdir()
    (path / "_SUCCESS").write_text("")
    for number, row in zip((1, 2, 10), range(3), strict=True):
        FRAME.iloc[[row]].to_parquet(path / f"part-{number}.parquet")


def zstd(path):
    with pa.CompressedOutputStream(str(path), "zstd") as file:
        file.write(FRAME.to_csv().encode())


WRITERS = {
    **dict.fromkeys(["t.csv", "T.CSV", "t.csv.gz", "t.csv.bz2", "t.csv.xz", "t.zip"], FRAME.to_csv),
    "t.csv.zst": zstd,
    "t.xlsx": FRAME.to_excel,
    "lower.xlsx": lambda path: FRAME.to_excel(path, startrow=3, startcol=2, index=False),
    "workbook.csv": lambda path: (
        FRAME.to_excel(path.with_suffix(".xlsx")),
        path.with_suffix(".xlsx").rename(path),
    ),
    "T.PARQUET": FRAME.to_parquet,
    "named.parquet": FRAME.rename_axis("patient").to_parquet,
    "categories.parquet": FRAME.astype({"city": "category"}).to_parquet,
    "views.parquet": views,
    "parts": parts,
    "partitions": lambda path: FRAME.to_parquet(path, partition_cols=["city"]),
    "t.feather": FRAME.to_feather,
    "t.jsonl": lambda path: FRAME.to_json(path, orient="records", lines=True),
    "list.jsonl": lambda path: FRAME.to_json(path, orient="records", indent=1),
    "lines.json.gz": lambda path: FRAME.to_json(path, orient="records", lines=True),
    "marked.JSONL": lambda path: path.write_text(
        FRAME.to_json(orient="records", lines=True), "utf-8-sig"
    ),
    **{
        f"{orient}.json": lambda path, orient=orient: FRAME.to_json(path, orient=orient, indent=1)
        for orient in ("records", "columns", "split", "index")
    },
}


@pytest.mark.parametrize("name", WRITERS)
def test_formats(tmp_path, name):
    WRITERS[name](tmp_path / name)
    assert values(tmp_path / name) == COLUMNS
    assert [len(chunk) for chunk in read_chunks(tmp_path / name, rows=2)] == [2, 1]


@pytest.mark.parametrize("name", [name for name in WRITERS if "." in name and name != "t.csv"])
def test_damaged_files_are_read_or_refused(tmp_path, name):
    path = tmp_path / name
    WRITERS[name](path)
    content, random = path.read_bytes(), np.random.default_rng(0)
    refused = 0
    for attempt in range(30):
        damaged = bytearray(content[: random.integers(len(content))] if attempt % 2 else content)
        if not attempt % 2:
            damaged[random.integers(len(content))] = random.integers(256)
        path.write_bytes(damaged)
        try:
            read_table(path)
        except UserError as error:
            assert name in str(error)
            refused += 1
    assert refused


def test_tables_in_memory():
    for table in (FRAME, COLUMNS, pa.table(COLUMNS), FRAME.to_dict("records")):
        assert values(table) == COLUMNS
    assert values({"rooms": 2, "city": "Bonn"}) == {"rooms": [2], "city": ["Bonn"]}
    mixed = pd.DataFrame({"x": [1.125, "1.200", pd.NA], "code": [7, 8, 9], "ill": [True] * 3})
    found = values(mixed, numbers={"x": NumberFormat(",")}, texts=("code", "ill"))
    np.testing.assert_array_equal(found["x"], [1.125, 1200, np.nan])
    assert found["code"] == ["7", "8", "9"] and found["ill"] == ["True"] * 3


def test_the_index_is_read_only_on_request(tmp_path):
    path = tmp_path / "t.parquet"
    FRAME.rename_axis("patient").to_parquet(path)
    assert "`patient` is left out" in read_table(path).notes[0]
    assert values(path, names=("patient",))["patient"] == ["7", "3", "5"]


def test_types_of_parquet(tmp_path):
    path = tmp_path / "t.parquet"
    columns = {"id": [2**60, 2**60 + 1], "day": [datetime.date(2024, 1, 5)] * 2, "a": [[1], [2]]}
    pq.write_table(pa.table(columns | {"b": [b"x", b"\xff"]}), path)
    assert values(path, lambda names: names[:2], names=("id",)) == {
        "id": [str(2**60), str(2**60 + 1)],
        "day": ["2024-01-05"] * 2,
    }
    with pytest.raises(UserError, match=r"2 problems.*`a` has the type list.*`b` has the type"):
        read_table(path)


def test_nothing_guesses_among_sheets_with_the_same_columns(tmp_path):
    path, frame = tmp_path / "t.xlsx", pd.DataFrame({"x": np.sin(range(40)), "y": ["a", "b"] * 20})

    def save(**sheets):
        with pd.ExcelWriter(path) as writer:
            for name, rows in sheets.items():
                rows.to_excel(writer, sheet_name=name, index=False)

    experiment = research.Experiment(
        model=research.LinearConfig(), data=research.CSVConfig(str(path), "y", batch=8)
    ).replace(steps=1, tensorboard=False)
    save(test=frame, legend=pd.DataFrame({"column": ["x", "y"], "meaning": ["dose", "class"]}))
    run = research.train(experiment, directory=tmp_path / "run")
    save(test=frame, train=frame[:30])
    with pytest.raises(UserError, match="test, train .* same columns.*--data.sheet"):
        research.train(experiment, directory=tmp_path / "other")
    with pytest.raises(UserError, match="test, train .* same columns.* --sheet"):
        research.load(run).predict(path)
    assert len(research.load(run).predict(path, sheet="train")["prediction"]) == 30
    assert len(experiment.data.load().train) == 32  # as a stored run reads it


def test_texts_leave_out_no_sheet_with_the_same_columns(tmp_path):
    with pd.ExcelWriter(tmp_path / "t.xlsx") as writer:
        for month in ("January", "February"):
            texts = pd.DataFrame({"text": [f"Day {day} of {month} was cold." for day in range(28)]})
            texts.to_excel(writer, sheet_name=month, index=False)
    with pytest.raises(UserError, match="January, February .* same columns.*join them"):
        research.TextConfig(str(tmp_path / "t.xlsx"), context=4).load()


def test_sheets(tmp_path):
    path, workbook = tmp_path / "t.xlsx", openpyxl.Workbook()
    workbook.active.append(["Read me"])
    for name, rows in {"new": [[1.125], ["9,5"], ["0,5"]], "old": [[1], [], ["?!"], [2]]}.items():
        sheet = workbook.create_sheet(name)
        for row in [["x", "y"], *(row and [*row, "a"] for row in rows)]:
            sheet.append(row)
    workbook.save(path)
    assert values(path)["x"] == [1.125, 9.5, 0.5]  # a stored number has no separator
    assert "only new is read" in read_table(path).notes[0]
    with pytest.raises(UserError, match=r"row 4: column `x` has numbers, but here '\?!'"):
        values(path, sheet="old")
    with pytest.raises(UserError, match="no sheet `olt`"):
        values(path, sheet="olt")
    workbook["new"]["XFD1000000"] = "stray"
    workbook.save(path)
    with pytest.raises(UserError, match="1,000,000 rows and 16,384 columns"):
        read_table(path)


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("cut.csv.gz", gzip.compress(b"a,b\n" + b"1,2\n" * 1000)[:-12], "cut off"),
        ("deep.json", b"[" * 100_000, "more than 100 lists"),
        ("deep.jsonl", b'{"a": 1}\n{"a": ' + b"[" * 100_000, "line 2.*more than 100 lists"),
        ("huge.jsonl", b'{"a": 1' + b"0" * 400 + b"}", "line 1.*beyond"),
        ("nested.jsonl", b'{"a": {"b": 1}}', "`a` has the type dict"),
        ("numbers.json", b"[1, 2]", "without names"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_mistakes(tmp_path, name, content, words):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=words):
        read_table(tmp_path / name)


def test_half_an_emoji(tmp_path):
    (tmp_path / "t.jsonl").write_text(json.dumps({"a": "x\ud83d", "b": "[" * 200}))
    assert values(tmp_path / "t.jsonl") == {"a": ["x\ufffd"], "b": ["[" * 200]}


def test_dates_of_a_workbook_are_texts_and_one_column_is_no_table(tmp_path):
    book, path = openpyxl.Workbook(), tmp_path / "visits.xlsx"
    for cell in ["day", datetime.date(2021, 1, 2), datetime.datetime(2021, 1, 2, 10, 30)]:
        book.active.append([cell])
    book.save(path)
    with pytest.raises(UserError, match=r"at least two columns$"):  # it has no separator
        read_table(path)
    book.active["B1"] = "ill"
    book.save(path)
    assert values(path)["day"] == ["2021-01-02", "2021-01-02 10:30:00"]
