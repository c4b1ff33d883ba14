"""Random tables, from fixed seeds: the reader agrees with pandas and with the written values."""

import contextlib
import csv
import random

import numpy as np
import pandas as pd
import pytest

from research.data.readers import csv_file
from research.data.readers.read import read_chunks, read_table
from research.data.readers.table import ReadOptions
from research.errors import UserError

SEEDS = [0, pytest.param(1, marks=pytest.mark.exhaustive)]
PARTS = ["a", "ü", "😀", " b", ",", ";", '"', "\n", "\t", "'", "=1", "\\", "|"]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Makes the first lines, Arrow's blocks and Python's blocks alternate in small files."""
    monkeypatch.setattr(csv_file, "BLOCK", 300)


def cases(seed):
    return (random.Random(f"{seed} {case}") for case in range(300 if seed else 40))


@pytest.mark.parametrize("seed", SEEDS)
def test_files_of_pandas(tmp_path, seed):
    path = tmp_path / "t.csv"
    for draw in cases(seed):
        rows, odd = draw.randint(5, 250), draw.choice([0, 0.02, 0.5])
        middles = [draw.choices(PARTS, k=3) if draw.random() < odd else "" for _ in range(rows)]
        frame = pd.DataFrame(
            {
                "whole": [draw.randint(-(10**9), 10**9) for _ in range(rows)],
                "text": [f"t{''.join(middle)}t" for middle in middles],
                "real": [draw.gauss(0, 1) * 10 ** draw.randint(-20, 20) for _ in range(rows)],
                "gaps": [draw.choice([np.nan, 0.25, 1.125]) for _ in range(rows)],
            }
        )
        dialect = {"sep": draw.choice(",;\t|"), "decimal": draw.choice(".,")}
        dialect["encoding"] = draw.choice(["utf-8", "utf-8-sig", "utf-16"])
        frame.to_csv(
            path,
            index=draw.random() < 0.5,
            quoting=draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
            lineterminator=draw.choice(["\n", "\r\n"]),
            **dialect,
        )
        expected, table = (
            pd.read_csv(path, **dialect),
            read_table(path),
        )
        assert list(table.columns) == list(frame)
        for name, column in table.columns.items():
            np.testing.assert_array_equal(column.values, frame[name].to_numpy())
            # pandas' own parser may drop the last digits.
            pd.testing.assert_series_equal(
                pd.Series(column.values), expected[name], check_dtype=False, check_names=False
            )
        heights = 1 + frame["text"].str.count("\n").to_numpy()
        np.testing.assert_array_equal(table.lines, 2 + np.cumsum(heights) - heights)


@pytest.mark.parametrize("seed", SEEDS)
def test_numbers_are_right_or_refused(tmp_path, seed):
    path, understood = tmp_path / "t.csv", 0
    for draw in cases(seed):
        decimal, group = draw.choice([".,", ",.", ", ", ".'", ",\u202f"])
        marks = str.maketrans(".,", decimal + draw.choice([group, "_"]), "")
        digits, unit = draw.randint(0, 4), draw.choice(["{}", "${}", "{} €", "{}%", "CHF {}"])
        negative, scale = draw.choice(["-{}", "({})", "\u2212{}"]), 10 ** draw.randint(0, 7)
        numbers = [round(draw.gauss(0, scale), digits) for _ in range(draw.choice([1, 3, 200]))]
        cells = [f"{abs(n):,.{digits}f}".translate(marks).replace("_", "") for n in numbers]
        cells = [
            (negative if number < 0 else "{}").format(unit.format(cell))
            for number, cell in zip(numbers, cells, strict=True)
        ]
        path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in cells), "utf-8")
        stated = read_table(path, ReadOptions(decimal=decimal)).columns["x"]
        assert stated.values.tolist() == numbers
        known = {"x": stated.format}
        [again] = read_chunks(path, ReadOptions(decimal=decimal, numbers=known))  # as in `predict`
        assert again.columns["x"].values.tolist() == numbers
        try:
            [again] = read_chunks(path, ReadOptions(numbers=known))
        except UserError as error:
            assert decimal == "." and digits in (0, 3) and "two meanings" in str(error)
        else:
            assert again.columns["x"].values.tolist() == numbers
        with contextlib.suppress(UserError):
            assert read_table(path).columns["x"].values.tolist() == numbers
            understood += 1
    assert understood > 0.7 * len(list(cases(seed)))


@pytest.mark.parametrize("seed", SEEDS)
def test_an_odd_cell_changes_no_other(tmp_path, seed):
    path = tmp_path / "t.csv"
    for draw in cases(seed):
        numbers = [round(draw.uniform(1, 99), draw.choice([0, 1, 3])) for _ in range(150)]
        cells, row = [f"{number:g}" for number in numbers], draw.randrange(150)
        cells[row] = "".join(draw.choices([*"0159.,-e$%( )x", "inf", "000"], k=draw.randint(1, 5)))
        path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in cells))
        try:
            found = read_table(path).columns["x"].values
        except UserError as error:
            assert f"line {row + 2}" in str(error)
        else:
            np.testing.assert_array_equal(np.delete(found, row), np.delete(numbers, row))


@pytest.mark.parametrize("seed", SEEDS)
def test_arrow_and_python_agree_on_any_text(tmp_path, monkeypatch, seed):
    def outcome():
        try:
            table = read_table(path, ReadOptions(separator=";"))
        except UserError as error:
            return str(error)
        return str([c.values.tolist() for c in table.columns.values()]), [*table.lines], table.notes

    path = tmp_path / "t.csv"
    parts = [*PARTS, *';;" \r\0', "a;b", *"10.,-+", "0x", "NA", "nan", "e3", "1.200"]
    for draw in cases(seed):
        usual = draw.choice(["x", "1", "0.5", "0,5"])
        lines = ["a;b", *[f"{usual};{usual}"] * 300]
        for _ in range(draw.randint(1, 2)):
            odd = "".join(draw.choices(parts, k=draw.randint(0, 3)))
            lines[draw.randrange(260, 301)] = draw.choice([odd, f"{odd};{usual}", f"{odd};{odd}"])
        path.write_text("\n".join(lines), "utf-8")
        with_arrow = outcome()
        with monkeypatch.context() as patch:
            patch.setattr(csv_file._Parser, "of_block", lambda *_: None)
            assert outcome() == with_arrow
