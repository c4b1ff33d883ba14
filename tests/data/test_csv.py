"""CSV files give the same table however a program or a spreadsheet has saved them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research.data.tables.csv_file import read_csv
from research.data.tables.numbers import to_number, to_numbers
from research.data.tables.table import Table
from research.errors import UserError

ROWS = "city,rooms,price\nKöln,2,950.5\nParis,3,2100\n"


def read(folder: Path, content: str | bytes, **options: Any) -> Table:
    """Returns the table that `content` has in a file."""
    file = folder / "homes.csv"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_csv(file, **options)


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
    "row numbers of pandas": ",city,rooms,price\n0,Köln,2,950.5\n1,Paris,3,2100\n",
}


@pytest.mark.parametrize("content", VARIANTS.values(), ids=VARIANTS)
def test_variants(tmp_path: Path, content: str | bytes) -> None:
    assert values(read(tmp_path, content)) == EXPECTED


def test_options(tmp_path: Path) -> None:
    latin = ROWS.encode("cp1252")
    assert values(read(tmp_path, latin, encoding="cp1252")) == EXPECTED
    thousands = 'a,b\n"1,234",1\n'
    assert values(read(tmp_path, thousands, decimal="."))["a"] == [1234]
    assert values(read(tmp_path, thousands, decimal=","))["a"] == [1.234]
    assert values(read(tmp_path, "a,b\n1,x\n", categories=("a",))) == {"a": ["1"], "b": ["x"]}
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
        ("1,2\n3,4\n", ["line 1", "names"]),
        ("a,a\n1,2\n", ["two columns `a`"]),
        ("a,b\n1,2\n1\n", ["line 3 has 1 values", "2 columns"]),
        ("a,b\n1,2\n1,2,3\n", ["line 3 has 3 values", "2 columns"]),
        (",b\n5,2\n7,3\n", ["column 1 has no name"]),
        ('a,b\n1,"2\n', ["line 2", "no CSV"]),
        ("a,b\n1,2\n\nunknown,3\n", ["line 4", "`a`", "'unknown'", "--data.missing-values"]),
        ('a,b\n"1,234",1\n', ["`1,234` in column `a`", "--data.decimal"]),
        ('a,b\n"1,5",1.5\n', ["`1,5` in column `a`", "`1.5` in column `b`", "--data.decimal"]),
    ],
)
def test_mistakes(tmp_path: Path, content: str | bytes, words: list[str]) -> None:
    with pytest.raises(UserError) as error:
        read(tmp_path, content)
    for word in words:
        assert word in str(error.value)


def test_numbers() -> None:
    for text, number in {
        "1,234,567.5": 1234567.5,
        "-5": -5,
        "\u22125": -5,
        "+.5": 0.5,
        "1e-3": 1e-3,
        "1'000": 1000,
    }.items():
        assert to_number(text, ".") == number
    for text in ("12,34", "1,23", "1.2.3", "5 %", "0x10", "-", "1 2", "2024-01-05"):
        assert to_number(text, ".") is None
    assert to_number("1.234.567,5", ",") == 1234567.5 and to_number("1.5", ",") is None
    numbers = to_numbers(["1", None, "2.5"], ".")
    assert to_numbers(["$5", "5 €"], ".") is None
    assert numbers is not None
    np.testing.assert_array_equal(numbers, [1, np.nan, 2.5])
