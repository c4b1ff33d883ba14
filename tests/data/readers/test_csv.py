"""CSV files give the same table however a program or a spreadsheet has saved them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.data.readers import csv_file
from research.data.readers.read import read_chunks, read_table
from research.data.readers.table import NumberFormat, ReadOptions, Table, parse_number
from research.errors import UserError

ROWS = "city,rooms,price\nKöln,2,950.5\nParis,3,2100\n"


def read(folder: Path, content: str | bytes, choose: Any = iter, **options: Any) -> Table:
    """Returns the table that `content` has in a file."""
    file = folder / "homes.csv"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_table(file, ReadOptions(**options), choose)


def values(table: Table) -> dict[str, list[Any]]:
    return {name: column.values.tolist() for name, column in table.columns.items()}


EXPECTED = {"city": ["Köln", "Paris"], "rooms": [2, 3], "price": [950.5, 2100]}
VARIANTS: dict[str, str | bytes] = {
    "plain": ROWS,
    "Windows": ROWS.replace("\n", "\r\n"),
    "old Mac": ROWS.replace("\n", "\r"),
    "byte-order mark": b"\xef\xbb\xbf" + ROWS.encode(),
    "UTF-16": ROWS.encode("utf-16"),
    "quotes and spaces": '"city", "rooms","price"\n "Köln","2", 950.5\nParis,3,2100',
    "tabs": ROWS.replace(",", "\t"),
    "bars": ROWS.replace(",", "|"),
    "semicolons and decimal commas": "city;rooms;price\nKöln;2;950,5\nParis;3;2.100,0\n",
    "spaces between thousands": "city;rooms;price\nKöln;2;950,5\nParis;3;2\u202f100\n",
    "commas between thousands": 'city,rooms,price\nKöln,2,950.5\nParis,3,"2,100.0"\n',
    "units": "city,rooms,price\nKöln,2,$950.5\nParis,3,$2100\n",
    "Excel's first line": "sep=;\ncity;rooms;price\nKöln;2;950,5\nParis;3;2100\n",
    "a title and empty lines": f"Homes,,\n,,\n{ROWS}\n,,\n",
    "empty columns at the end": ROWS.replace("\n", ",,\n"),
    "UTF-32": ROWS.encode("utf-32"),
    "comments": f"# made on Monday, by a program\n# version,2\n{ROWS}",
    "a repeated header": "city,rooms,price\nKöln,2,950.5\ncity,rooms,price\nParis,3,2100\n",
    "joined files": "\ufeffcity,rooms,price\nKöln,2,950.5\n\ufeffcity,rooms,price\nParis,3,2100\n",
    "a shuffled index": ",city,rooms,price\n7,Köln,2,950.5\n3,Paris,3,2100\n",
    "an index saved twice": ",Unnamed: 0,city,rooms,price\n0,7,Köln,2,950.5\n1,3,Paris,3,2100\n",
    "row numbers of pandas": ",city,rooms,price\n0,Köln,2,950.5\n1,Paris,3,2100\n",
}


@pytest.mark.parametrize("content", VARIANTS.values(), ids=VARIANTS)
def test_variants(tmp_path: Path, content: str | bytes) -> None:
    assert values(read(tmp_path, content)) == EXPECTED


@pytest.mark.quick_cases
def test_options(tmp_path: Path) -> None:
    latin = ROWS.encode("cp1252")
    assert values(read(tmp_path, latin, encoding="cp1252")) == EXPECTED
    thousands = 'a,b\n"1,234",1\n'
    assert values(read(tmp_path, thousands, decimal="."))["a"] == [1234]
    assert values(read(tmp_path, thousands, decimal=","))["a"] == [1.234]
    assert values(read(tmp_path, "a,b\n1,x\n", texts=("a",))) == {"a": ["1"], "b": ["x"]}
    assert values(read(tmp_path, 'a,b\n1,"1,5"\n', choose=lambda names: names[:1])) == {"a": [1]}


def test_missing_values(tmp_path: Path) -> None:
    table = read(tmp_path, "a,b\n1,x\n,?\n", missing_values=("", "?"))
    assert table.columns["a"].missing.tolist() == [False, True]
    assert table.columns["b"].missing.tolist() == [False, True]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (ROWS.encode("cp1252"), ["line 2", "0xf6", "--data.encoding", "cp1252"]),
        (ROWS.encode("utf-16-le"), ["UTF-8", "--data.encoding", "utf-16-le"]),
        ("", ["no table"]),
        ("just a text\nin two lines\n", ["no table", "two columns"]),
        ("a,b\n", ["no table"]),
        ("a,a\n1,2\n", ["two columns `a`"]),
        ("a,b\n1,2\n1\n", ["line 3", "1 values", "2 columns"]),
        ("a,b\n1,2\n1,2,3\n", ["line 3", "3 values", "2 columns"]),
        ('a,b\n1,"2\n', ["line 2", "no CSV"]),
        ("a,b\n1,2\n\nunknown,3\n", ["line 4", "`a`", "'unknown'", "--data.missing-values"]),
        ("a;b\n950;x\n1.200;x\n", ["`1.200` in column `a`", "line 3", "--data.decimal"]),
        ("a\tb\n1.200\tx\n", ["`1.200` in column `a`", "--data.decimal"]),
        ("a,b\n950,x\n1.234,x\n", ["`1.234` in column `a`", "--data.decimal"]),
        ("a,b\n950,x\n1.200,x\n", ["`1.200` in column `a`", "--data.decimal"]),
        ("a;b\n1,659 €;x\n", ["`1,659 €`", "--data.decimal"]),
        ("a;b\n" + "1.234;x\n" * 20 + "1,5;x\n", ["`1,5`", "line 22", "alone", "20 numbers"]),
        ("a,b\n1,x\ninf,x\n", ["line 3", "`a`", "inf"]),
        ("a,b\n1,x\n1e200,x\n", ["line 3", "`a`", "1e+200"]),
        ("a,b\n$1,x\n$2,x\n3 €,x\n", ["line 4", "numbers in $", "'3 €'"]),
        ('a,b\n"x,1\ny,2\nz",3\n', ["line 2 to 4", "swallows rows"]),
        ('a,b\n"Why,So\nWho,You\nHow",Well\n', ["line 2 to 4", "swallows rows"]),
        ('a,b\nw,bad\n"x,bad\nz",good\n', ["line 3 to 4", "swallows rows"]),
        ('a,b\n1,"two\nlines"\n2,"big\n3,x\n4,12"\n', ["line 4 to 6", "swallows rows"]),
        ("a,b\n5%,x\n7%,x\n0.5,x\n", ["line 4", "with and without %"]),
        ("a;b\n9,50 €;x\n8,50 €;x\nfree;x\n", ["line 4", "'free'"]),
        ("a,b\n1,x\n1,y\n1,7\n", ["line 4", "`b`", "the number '7'"]),
        pytest.param("a,b\n1," + "x" * (2**20 + 1), ["line 2", "1,048,576"], id="long cell"),
        pytest.param("a,b\n1," + "x" * 2**24, ["line 2", "16,777,216"], id="long line"),
        pytest.param('a,b\n1,"x\n' + "1,y\n" * 50_000, ["line 2", "not end"], id="open quote"),
        ('a,b\n"1,234",1\n', ["`1,234` in column `a`", "--data.decimal"]),
        ('a,b\n"1,5",1.5\n', ["`1,5` in column `a`", "`1.5` in column `b`", "--data.decimal"]),
    ],
)
def test_mistakes(tmp_path: Path, content: str | bytes, words: list[str]) -> None:
    with pytest.raises(UserError) as error:
        read(tmp_path, content)
    for word in words:
        assert word in str(error.value)


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr(csv_file, "BLOCK", 200)


@pytest.mark.parametrize("start", [5, 400])
@pytest.mark.parametrize("odd", ["7", "7,1,ok,good", "", ",,ok"])
def test_an_odd_line_does_not_hide_swallowed_rows(tmp_path, start, odd):
    lines = ["a,b,c", *(f"{number},{number + 1},ok" for number in range(500))]
    lines[start], lines[start + 20], lines[start + 40] = '1,2,"big', odd, '1,2,6 ft 2"'
    with pytest.raises(UserError, match=f"line {start + 1} to {start + 41} and swallows rows"):
        read(tmp_path, "\n".join(lines))


def test_code_with_a_few_commas_is_one_value(tmp_path):
    code = "def f():\n  g(a,b)\n  return"
    assert values(read(tmp_path, f'text,kind\n"{code}",python\n'))["text"] == [code]


@pytest.mark.parametrize(("code", "every"), [(-999, 200), (-999, 20), (-99, 3), (9999.9, 20)])
def test_a_code_for_missing_values_gets_a_note(tmp_path, code, every):
    def notes(odd):
        cells = (odd if row % every == 1 else 35 + row % 50 / 10 for row in range(200))
        return read(tmp_path, "x,y\n" + "".join(f"{cell},a\n" for cell in cells)).notes

    assert f"`x` has {code} in line 3, far from all others" in "".join(notes(code))
    assert not notes(41.5)


def test_all_problems_are_reported_at_once(tmp_path, small_blocks):
    lines = ["a,b,c", *["1,2,x"] * 500]
    lines[149], lines[249], lines[349], lines[449] = "1,2", "one,2,x", "1,inf,x", "two,2,x"
    lines[200] = '1,2,"x" y'
    with pytest.raises(UserError) as error:
        read(tmp_path, "\n".join(lines))
    for words in ("4 problems", "line 150:", "line 201:", "line 250 (and 1 more):", "line 350:"):
        assert words in str(error.value)


def test_numbers():
    for text, number in {
        "1,234,567.5": 1234567.5,
        "1.234.567,5": 1234567.5,
        "12,34,567": 1234567,
        "\u22125": -5,
        "+.5": 0.5,
        "1e-3": 1e-3,
        "1,5E+03": 1500,
        "1'000": 1000,
        "1 234,567": 1234.567,
        "9,5 %": 9.5,
        "($5.00)": -5,
        "$ (5.00)": -5,
        "-€5": -5,
        "R$ -5": -5,
        "5,00- EUR": None,
        "5,00-": -5,
        "CHF 5": 5,
    }.items():
        found = parse_number(text)
        assert (found and found.value) == number, text
    for text in ("1.2.3", "0x10", "-", "1 2", "2024-01-05", "(5", "--5", "$5 €", "5 kg", "1_0"):
        assert parse_number(text) is None, text


@pytest.mark.parametrize(
    ("cells", "numbers", "format"),
    [
        (["9,50 €", "12,50 €"], [9.5, 12.5], (",", "€")),
        (["1,659 €", "0,999 €"], [1.659, 0.999], (",", "€")),
        (["9,5%", "10%"], [9.5, 10], (",", "%")),
        (["$7.00", "($5.00)", "$1,200"], [7, -5, 1200], (".", "$")),
        (["950", "1.200", "1.200.000"], [950, 1200, 1200000], (",", "")),
        (["1.005", "0.5"], [1.005, 0.5], (".", "")),
        (["1.005", "0,5"], [1005, 0.5], (",", "")),
        (["1", "2"], [1, 2], (None, "")),
    ],
)
def test_conventions(tmp_path, cells, numbers, format):
    column = read(tmp_path, "x;y\n" + "".join(f"{cell};a\n" for cell in cells)).columns["x"]
    assert column.values.tolist() == numbers and column.format == format


def test_a_late_cell_decides_for_the_first_ones(tmp_path, small_blocks):
    table = read(tmp_path, "x;y\n" + "1.200;1\n" * 500 + "950;0,5\n" * 2)
    assert table.columns["x"].values.tolist() == [1200] * 500 + [950] * 2
    assert "`0,5` in column `y`" in table.notes[0]


def test_one_row_is_read_by_the_stated_format(tmp_path):
    german = {"x": NumberFormat(",", "€")}
    for content in ("x\n1.200\n", "x\n1200,0 €\n", "x,y\n1200.0,a\n"):
        assert values(read(tmp_path, content, numbers=german))["x"] == [1200]
    assert values(read(tmp_path, "x\n1.200\n", numbers={"x": NumberFormat(".")})) == {"x": [1.2]}
    for content, words in {"$5": "numbers in €", "a": "'a'", "1.200\n0.5": "two meanings"}.items():
        with pytest.raises(UserError, match=words):
            read(tmp_path, f"x\n{content}\n", numbers=german)


def test_a_unit_that_training_lacked_is_noted_or_refused(tmp_path):
    plain = {"x": NumberFormat()}
    assert "had no unit in training" in read(tmp_path, "x\n950 €\n", numbers=plain).notes[0]
    with pytest.raises(UserError, match="without a unit in the training data, but here '4.800 €'"):
        read(tmp_path, "x,y\n4.800 €,0.1\n", numbers=plain)


def test_names_are_read_as_written(tmp_path):
    content = "site,y,code,x\nNA,NA,007,NA\n01,null,1.10,1\n1,EU,NA,2\n"
    table = read(tmp_path, content, names=("site",), labels=("y", "code"))
    assert values(table)["site"] == ["NA", "01", "1"] and values(table)["y"] == ["NA", "null", "EU"]
    assert table.columns["code"].texts.values()[:2].tolist() == ["007", "1.10"]
    assert table.columns["code"].missing.tolist() == [False, False, True]
    assert table.columns["x"].missing.tolist() == [True, False, False]


@pytest.mark.parametrize(
    ("content", "names", "rows"),
    [
        ("1,2\n3,4\n", ["column_1", "column_2"], 2),
        ("1,5;2,5\n3,5;4,5\n", ["column_1", "column_2"], 2),
        ("5.1,setosa\n4.9,setosa\n", ["column_1", "column_2"], 2),
        ("p,x\ne,x\np,y\n", ["column_1", "column_2"], 3),
        ("0,1,2\n5,6,7\n", ["0", "1", "2"], 1),
        ("country,2019\nPeru,5\n", ["country", "2019"], 1),
    ],
)
def test_a_missing_header(tmp_path, content, names, rows):
    table = read(tmp_path, content)
    assert list(table.columns) == names and len(table) == rows
    assert len(read(tmp_path, content, header=False)) == content.count("\n")
    assert len(read(tmp_path, content, header=True)) == content.count("\n") - 1


@pytest.mark.parametrize(
    ("cells", "words"),
    [
        ([str(i * 7 % 30) for i in range(30)], "number the rows"),
        ([str(i * i) for i in range(30)], "number the rows"),
        ([str(2**60 + i) for i in range(30)], "rounded"),
        (["1", "2"] * 15 + ["99999999"], "99999999 in line 32"),
        (["Cat", "cat"], "only in case"),
        ([">50K", ">50K."], "a final dot"),
        (["caf\u00e9", "cafe\u0301"], "encoding of accents"),
        (["5 kg", "6 kg", "7 kg"], "remove their unit"),
        (["MXN 5", "MXN 6", "MXN 7"], "remove their unit"),
        (["$1.2M", "$3M", "$5M", "$950K", "$7K", "$8K"], "remove their unit"),
        (['"May 5, 2020\nRome"'], "check its quotes"),
        ([str(i % 7) for i in range(30)], None),
        (["0"] * 200 + ["1"], None),
    ],
)
def test_warnings(tmp_path, cells, words):
    notes = read(tmp_path, "x,y\n" + "".join(f"{cell},1\n" for cell in cells)).notes
    assert [words in note for note in notes] == ([True] if words else [])


def test_chunks_are_read_one_after_another(tmp_path):
    file = tmp_path / "long.csv"
    file.write_text("x,y\n" + "1.5,a\n" * 1_500_000 + "oops,a\n")
    chunks = read_chunks(file, ReadOptions(numbers={"x": NumberFormat()}), rows=1000)
    np.testing.assert_array_equal(next(chunks).lines, np.arange(2, 1002))
    with pytest.raises(UserError, match="line 1500002"):
        for _ in chunks:
            pass


def test_notes_that_are_as_wide_as_the_table_are_no_header(tmp_path):
    notes = "Many people,,,\nwrite,,,notes\nat,the,,top\n"
    table = read(tmp_path, notes + "name,job,age,city\n" + "Ann,cook,50,Bonn\nBo,vet,40,Kiel\n" * 3)
    assert list(table.columns) == ["name", "job", "age", "city"] and len(table) == 6
