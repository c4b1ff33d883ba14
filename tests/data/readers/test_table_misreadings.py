"""Tables that could be misread without a word: each gives the right values, a note or an error."""

import decimal
import json
import random
import sys

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from research.data import CSVConfig
from research.data.readers import json_file
from research.data.readers.columns import by_patterns, different_texts
from research.data.readers.read import read_chunks, read_table
from research.data.readers.table import NumberFormat, ReadOptions, parse_number
from research.errors import UserError

SAVERS = {
    "csv": lambda frame, path: frame.to_csv(path, index=False),
    "xlsx": lambda frame, path: frame.to_excel(path, index=False),
    "parquet": lambda frame, path: frame.to_parquet(path),
    "json": lambda frame, path: frame.to_json(path, orient="records"),
}


def saved(folder, ending, **columns):
    SAVERS[ending](pd.DataFrame(columns), path := folder / f"t.{ending}")
    return path


def written(folder, cells, separator=";"):
    lines = (f"{cell}{separator}a\n" for cell in cells)
    (path := folder / "t.csv").write_text(f"x{separator}y\n" + "".join(lines), "utf-8")
    return path


def test_patterns_give_the_numbers_of_single_cells():
    draw = random.Random(0)
    parts = [*"0012599.,", "000", "123", "e1 ", "E-2 ", *"-( )€$%x\u00a0"]
    cells = ["".join(draw.choices(parts, k=draw.randint(0, 5))) for _ in range(5000)]
    cells = [None if draw.random() < 0.1 else cell for cell in cells]
    numbers = [cell and parse_number(cell.strip()) for cell in cells]
    expected = [number.value if number else np.nan for number in numbers]
    assert np.isfinite(expected).sum() > 1000
    np.testing.assert_array_equal(by_patterns(pa.array(cells)[7:])[1], expected[7:])
    for others in ("1e999", "0.1234567890123456", "inf", "\u0663"):
        assert by_patterns(pa.array(["1", others])) is None


def test_different_texts_are_stripped_as_python_does():
    spaces = [chr(code) for code in range(sys.maxunicode // 64) if chr(code).isspace()]
    cells = [f"{edge}{text}" for edge in ["", "\0", *spaces] for text in ("", "a", "a\0", "ab")]
    texts, codes = different_texts(pa.array(cells)[1:])
    assert texts.take(codes).to_pylist() == [cell.strip() for cell in cells[1:]]


@pytest.mark.parametrize("ending", SAVERS)
def test_a_number_that_marks_missing_values_does_so_in_every_format(tmp_path, ending):
    path = saved(tmp_path, ending, x=[1.5, -999, -111, 1e99], y=[-999, 1, 2, 3])
    table = read_table(path, ReadOptions(missing_values=("-999", "1e99"), labels=("y",)))
    np.testing.assert_array_equal(table.columns["x"].values, [1.5, np.nan, -111, np.nan])
    np.testing.assert_array_equal(table.columns["y"].values, [np.nan, 1, 2, 3])


def test_percentages_and_shares(tmp_path):
    with pytest.raises(UserError, match="with and without %"):
        read_table(saved(tmp_path, "xlsx", x=[0.1, 0.2, "15%"], y=[1, 2, 3]))
    trained = ReadOptions(numbers={"x": NumberFormat(".", "%")})
    with pytest.raises(UserError, match="may be shares of 1"):
        read_table({"x": [0.35, None]}, trained)
    with pytest.raises(UserError, match="with and without %"):
        read_table({"x": ["35%", "0.35"]}, trained)
    for cells in ([0.5, 35], ["0.5%", "35%"]):
        assert read_table({"x": cells}, trained).columns["x"].values.tolist() == [0.5, 35]


def test_few_odd_cells_do_not_decide_for_thousands_in_silence(tmp_path):
    prices = [f"{price:,}".replace(",", ".") for price in range(1001, 9000, 20)]
    with pytest.raises(UserError, match="`2.5`.*alone would decide"):
        read_table(written(tmp_path, [*prices, "2.5"]))
    assert "as `2.5`" in read_table(written(tmp_path, ["2.5", "3.5", *prices])).notes[0]
    assert not read_table(written(tmp_path, ["2.5", *prices], ",")).notes


def test_a_file_that_may_have_another_decimal_separator_than_in_training(tmp_path):
    options = ReadOptions(numbers={"x": NumberFormat(".")})
    with pytest.raises(UserError, match=r"`1,250`.*two meanings.*--data.decimal"):
        read_table(written(tmp_path, ["1,250"]), options)
    assert not read_table(written(tmp_path, ["1,250", "0.5"]), options).notes


def test_objects_of_python_are_no_written_numbers():
    cells = [decimal.Decimal("1.200"), pd.NA, np.float32(0.5), "1.200"]
    table = read_table({"x": cells}, ReadOptions(numbers={"x": NumberFormat(",")}))
    np.testing.assert_array_equal(table.columns["x"].values, [1.2, np.nan, 0.5, 1200])


def test_numbers_that_become_categories_get_a_note(tmp_path):
    [note] = read_table(saved(tmp_path, "parquet", x=["1.5", "2", "3", "ask"])).notes
    assert "numbers such as '1.5'" in note and "'ask'" in note
    [note] = read_table(written(tmp_path, ["9,50 €", "7,00 €", "5,00 €", *"----"])).notes
    assert "read as categories" in note


RANDOM = np.random.default_rng(0)


@pytest.mark.parametrize(
    ("name", "values", "is_noted"),
    [
        ("x", RANDOM.permutation(5000)[:500], True),  # the index of a sample
        ("x", np.tile(np.arange(250), 2), True),  # of two tables, one below the other
        ("index", RANDOM.permutation(10**5)[:50], True),
        ("x", [f"row {i}" for i in range(50)], True),
        ("x", RANDOM.permutation(10**5)[:50], False),
        ("x", RANDOM.integers(5000, size=500), False),
        ("x", np.arange(500) % 24, False),
    ],
)
def test_columns_that_only_number_the_rows(name, values, is_noted):
    notes = read_table({name: values}).notes
    assert [f"--data.ignore {name}" in note for note in notes] == [True] * is_noted


def test_stated_classes_may_be_numbers_and_texts(tmp_path):
    path = saved(tmp_path, "csv", x=RANDOM.normal(size=30), y=["1", "2", "3+"] * 10)
    schema = CSVConfig(path=str(path), target="y", categories=("y",)).load().schema
    data = CSVConfig(path=str(path), schema_text=schema.to_text()).load()
    assert data.labels == ("1", "2", "3+")


def test_a_part_without_values_has_no_type(tmp_path):
    pq.write_table(pa.table({"x": [None]}), tmp_path / "1.parquet")
    pq.write_table(pa.table({"x": ["a"]}), tmp_path / "2.parquet")
    assert read_table(tmp_path).columns["x"].values.tolist() == [None, "a"]
    (tmp_path / "_delta_log").mkdir()
    with pytest.raises(UserError, match="rows of earlier versions"):
        read_table(tmp_path)
    assert len(read_table(f"{tmp_path}/**/*.parquet")) == 2


def test_empty_lines_of_a_single_column_are_counted(tmp_path):
    (tmp_path / "t.csv").write_text("x\n1\n\n2\n")
    table = read_table(tmp_path / "t.csv", ReadOptions(numbers={"x": NumberFormat()}))
    assert table.notes == ("1 lines are left out, because they are empty",)


@pytest.mark.parametrize("layout", ["list", "indented", "lines"])
def test_json_is_read_in_parts(tmp_path, monkeypatch, layout):
    monkeypatch.setattr(json_file, "PART", 61)
    monkeypatch.setattr(json_file, "BATCH_CHARACTERS", 200)
    monkeypatch.setattr("research.data.readers.interface.BATCH_ROWS", 5)
    rows = [{"x": i / 8, "y": "é€😀}, {]"[: i % 8 + 1] + "."} for i in range(100)]
    text = json.dumps(rows, indent=1 if layout == "indented" else None, ensure_ascii=False)
    if layout == "lines":
        text = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    (path := tmp_path / "t.json").write_text(text, "utf-8")
    columns = {name: column.values for name, column in read_table(path).columns.items()}
    assert pd.DataFrame(columns).to_dict("records") == rows
    path.write_text(text[:-9], "utf-8")
    chunks = read_chunks(path)
    assert next(chunks).columns["x"].values[1] == 0.125  # before the end is read
    with pytest.raises(UserError, match="(row|line) 100: this is no JSON object"):
        list(chunks)


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("t.json", '[{"a": "Köln"}]'.encode("cp1252"), "0xf6.*--data.encoding"),
        ("t.json", b'[{"a": 1}] [{"a": 2}]', "after the end of the list"),
        ("t.json", b'[{"a": 1}, 5]', "row 1: this is no JSON object"),
        ("t.json", b'[{"a": 1, "b": ' + b"[" * 200 + b"]" * 200 + b"}]", "more than 100 lists"),
        ("t.json", b'[{"a": ' + b"[" * 100_000, "too deep"),
        ("t.xls", b"<html><table><tr><td>1,5</td></tr>\n<tr><td>2,5</td>", "web page"),
    ],
    ids=["encoding", "two lists", "a number", "deep", "deeper", "web page"],
)
def test_mistakes(tmp_path, name, content, words):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=words):
        read_table(tmp_path / name)
