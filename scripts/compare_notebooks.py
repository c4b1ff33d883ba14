"""Compares executed notebooks with the committed ones, and reports the outputs that are stale.

    make notebooks
    python scripts/compare_notebooks.py build/notebooks/*.ipynb

It compares the numbers that a cell shows, except for measured times, and the places of the colored
curves in its pictures. It does not read the labels of axes, and a new layout moves all curves. A
cell with the tag `varies` is left out, and counted: give that tag to a cell that shows secret noise
or a clock. The exit status is 1 if an output differs.
"""

import argparse
import base64
import html
import io
import math
import re
import sys
from collections.abc import Iterator
from decimal import Decimal
from itertools import zip_longest
from pathlib import Path

import nbformat
import numpy as np
from nbformat import NotebookNode
from PIL import Image
from scipy.ndimage import maximum_filter

COMMITTED = Path(__file__).resolve().parents[1] / "notebooks"

RELATIVE_TOLERANCE = 0.02
"""Processors round differently, and training magnifies that."""
ABSOLUTE_TOLERANCE = 1e-4
"""The notebooks print rounding errors below this, which differ by large factors."""

GRID = (12, 75, 100)
"""The hues, rows and columns into which a picture is divided. A curve may move by one of each."""
MIN_CURVE_CELLS = 20
"""A hue with fewer cells of the grid is the blend at which two curves cross."""
MAX_MOVED_SHARE = 0.1
"""The share of a curve that may be elsewhere, such as its sample in a legend."""

NUMBER = re.compile(r"(?<![\w.])-?\d+(?:,\d{3})*(?:\.\d+)?(?:e[+-]?\d+)?")
BYTES = re.compile(r"\b(?:[kKMGT]?B|Bytes?)\b")
NOT_RESULTS = re.compile(
    r"""
    \x1b\[[\d;]*m               # a color of the terminal
    | \d+(?::\d\d)+             # 0:05
    | [\d.,]+\ (?:s\b|\w+/s\b)  # 0.4 s, and 1,564 examples/s
    | -\d{6,}                   # the date or the time in a folder's name
    | \([0-9a-f]{8}\)           # the random identifier of a run
    | \d+\.py\b                 # the file of a cell
    """,
    re.VERBOSE,
)


def shown_text(output: NotebookNode) -> str:
    """Returns the text that a reader sees of an output, without warnings."""
    if output.output_type == "stream":
        return output.text if output.name == "stdout" else ""
    data = output.get("data", {})
    if "text/html" in data:
        text = re.sub(r"<(style|svg)\b.*?</\1>", "", data["text/html"], flags=re.DOTALL)
        if "<pre" not in text:  # only there does a browser show the ends of lines
            text = " ".join(text.split())
        text = re.sub(r"</(?:tr|div|p|li|summary)>", "\n", text)
        return html.unescape(re.sub(r"<[^>]*>", " ", text))
    if data.keys() & {"image/png", "image/jpeg"}:
        return ""  # the text has only the picture's size
    return data.get("text/plain", "")


def lines_with_numbers(cell: NotebookNode) -> list[str]:
    """Returns the lines of a cell's outputs that have results."""
    text = NOT_RESULTS.sub("", "\n".join(map(shown_text, cell.outputs)))
    return [" ".join(line.split()) for line in text.splitlines() if NUMBER.search(line)]


def are_close(committed: str, executed: str) -> bool:
    """Returns whether two printed numbers agree. The last digit of a fraction may be off by one."""
    old, new = Decimal(committed.replace(",", "")), Decimal(executed.replace(",", ""))
    exponent = int(old.as_tuple().exponent)
    last_digit = Decimal(10) ** exponent if exponent < 0 else 0
    if abs(old - new) <= last_digit:
        return True
    return math.isclose(old, new, rel_tol=RELATIVE_TOLERANCE, abs_tol=ABSOLUTE_TOLERANCE)


def have_same_numbers(committed: str, executed: str) -> bool:
    """Returns whether two lines agree in all their numbers."""
    old, new = NUMBER.findall(committed), NUMBER.findall(executed)
    has_same_units = BYTES.findall(committed) == BYTES.findall(executed)
    return has_same_units and len(old) == len(new) and all(map(are_close, old, new))


def pictures(cell: NotebookNode) -> Iterator[Image.Image]:
    """Yields the pictures of a cell."""
    for output in cell.outputs:
        for kind, content in output.get("data", {}).items():
            if kind in ("image/png", "image/jpeg"):
                yield Image.open(io.BytesIO(base64.b64decode(content))).convert("RGB")


def curves(picture: Image.Image) -> np.ndarray:
    """Returns where a picture has each color but gray, as bool [hues, rows, columns]."""
    is_colored = np.ptp(np.asarray(picture), axis=2) > 40
    rows, columns = np.nonzero(is_colored)
    hues = np.asarray(picture.convert("HSV"), int)[rows, columns, 0]
    grid = np.zeros(GRID, bool)
    grid[
        hues * GRID[0] // 256,
        rows * GRID[1] // picture.height,
        columns * GRID[2] // picture.width,
    ] = True
    return grid


def moved_share(first: Image.Image, second: Image.Image) -> float:
    """Returns the largest share of a curve in either picture that the other one lacks."""
    shares = [0.0]
    grids = curves(first), curves(second)
    for grid, other in (grids, grids[::-1]):
        is_near = maximum_filter(other, size=3, mode=("wrap", "constant", "constant"))
        for curve, is_near_curve in zip(grid, is_near, strict=True):
            if curve.sum() >= MIN_CURVE_CELLS:
                shares.append(1 - is_near_curve[curve].mean())
    return max(shares)


def differences_of_cell(committed: NotebookNode, executed: NotebookNode) -> Iterator[str]:
    """Yields the first line whose numbers differ, and each picture whose curves differ."""
    lines = zip_longest(lines_with_numbers(committed), lines_with_numbers(executed), fillvalue="")
    for old, new in lines:
        if not have_same_numbers(old, new):
            yield f"`{old}` is now `{new}`"
            break
    old_pictures, new_pictures = [*pictures(committed)], [*pictures(executed)]
    if len(old_pictures) != len(new_pictures):
        yield f"the number of pictures was {len(old_pictures)}, and is now {len(new_pictures)}"
        return
    for old, new in zip(old_pictures, new_pictures, strict=True):
        if (share := moved_share(old, new)) > MAX_MOVED_SHARE:
            yield f"{share:.0%} of a curve has moved"


def code_cells(path: Path) -> list[NotebookNode]:
    """Returns the cells of a notebook that have outputs when it is executed."""
    return [cell for cell in nbformat.read(path, as_version=4).cells if cell.cell_type == "code"]


def compare(committed_path: Path, executed_path: Path) -> bool:
    """Prints the differences between two executions of a notebook. Returns whether they agree."""
    committed, executed = code_cells(committed_path), code_cells(executed_path)
    if [cell.source for cell in committed] != [cell.source for cell in executed]:
        print(f"{executed_path} has other code than {committed_path}: execute it again")
        return False
    stale, left_out = 0, 0
    for old, new in zip(committed, executed, strict=True):
        if "varies" in old.metadata.get("tags", ()):
            left_out += 1
        elif differences := [*differences_of_cell(old, new)]:
            stale += 1
            print(f"{committed_path.name}, cell [{old.execution_count}]: {'; '.join(differences)}")
    print(f"{committed_path.name}: {stale} of {len(committed)} cells stale, {left_out} left out")
    return not stale


def main(words: list[str] | None = None) -> int:
    """Compares the notebooks on the command line, and returns the exit status."""
    parser = argparse.ArgumentParser(description="Report stale outputs of committed notebooks.")
    parser.add_argument("executed", nargs="+", type=Path)
    parser.add_argument("--committed", type=Path, default=COMMITTED, help="their folder")
    arguments = parser.parse_args(words)
    pairs = [(arguments.committed / path.name, path) for path in arguments.executed]
    for path in (path for pair in pairs for path in pair):
        if not path.is_file():
            parser.error(f"{path} is no file: give the notebooks that `make notebooks` has written")
    agreements = [compare(committed, executed) for committed, executed in pairs]
    if all(agreements):
        return 0
    print("check the text beside these cells, and run make notebooks ARGS='--output notebooks'")
    return 1


if __name__ == "__main__":
    sys.exit(main())
