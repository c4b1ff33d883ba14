"""Reads `paper.json`, which says what a paper reports and claims. It is written by hand."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from research.base.configuration import check_names, check_type, field_types
from research.base.file_status import exists
from research.base.formats import Json
from research.errors import UserError
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.json_files import read_json

Holds = Literal["equal", "at most", "at least"]

RELATIONS = ("above", "below", "near")
"""The fields of a `Claim` of which one has its right side."""


class Number(NamedTuple):
    """A number that a paper reports."""

    name: str
    value: float
    unit: str
    source: str  # table, figure or section
    tolerance: float | None = None  # largest difference that agrees (None: the measurement's)
    tolerance_from: str = ""  # how the tolerance was chosen, and whether before the runs
    open: str = ""  # a setting that the source leaves open, which makes the number undetermined
    varied: Sequence[str] = ()  # measurements with other choices of that setting
    cause: str = ""  # of a miss, and how it was examined
    holds: Holds | None = None  # the relation that the source states (None: the measurement's)


class Claim(NamedTuple):
    """A statement of a paper. It is tested if it names a `result`."""

    text: str
    source: str
    result: str = ""  # name of a measurement
    above: str | float | None = None  # a measurement or a number; give one of these three
    below: str | float | None = None
    near: str | float | None = None
    factor: float = 1.0  # multiplies the right side, for a ratio
    margin: float = 0.0  # largest difference that is `near`, or smallest that is `above` or `below`
    after_runs: bool = False  # whether the test was written with the results in view
    cause: str = ""  # of a failure, and how it was examined


class OutsideComparison(NamedTuple):
    """A comparison with outside code on equal inputs: a file of `experiments/same_program/`."""

    method: str
    experiments: Sequence[str]
    repository: str
    commit: str
    by_authors: bool
    compared: str
    difference: float  # largest absolute one
    tolerance: float


class Paper(NamedTuple):
    """What a `paper.json` expects of one setting of its experiment."""

    numbers: Sequence[Number] = ()
    claims: Sequence[Claim] = ()
    same_setting: bool = True
    """Whether model, data and settings are the source's. If not, no trained number is compared."""
    programs: Sequence[OutsideComparison] = ()


def read_paper(path: Path, full: bool = False) -> list[Number]:
    """Returns the `numbers` in a `paper.json`, or with `full` its `full_numbers`."""
    return list(load_paper(path, full).numbers)


def load_paper(path: Path, full: bool = False) -> Paper:
    """Returns what a `paper.json` expects of `experiment.py`, or with `full` of `full.py`.

    The file needs `title`, `authors`, `year`, `url` and `numbers`. Its numbers and claims have the
    fields of `Number` and `Claim`. Raises UserError if one is missing or malformed.
    """
    content = _paper(path)
    prefix = "full_" if full else ""
    entries = content.get(f"{prefix}numbers", ())
    numbers = [_record(Number, entry, f"{path}, a number") for entry in entries]
    entries = content.get(f"{prefix}claims", ())
    claims = [_record(Claim, entry, f"{path}, a claim") for entry in entries if _has_test(entry)]
    for claim in claims:
        _check_test(claim, path)
    if full:
        return Paper(numbers, claims)
    folder = path.absolute().parent
    programs = read_programs(folder.parent)
    programs = [program for program in programs if folder.name in program.experiments]
    return Paper(numbers, claims, content.get("same_setting", True), programs)


def _has_test(entry: object) -> bool:
    """Returns whether a claim is tested. Any other one is a note, which may have any form."""
    return isinstance(entry, dict) and not entry.keys().isdisjoint({"result", *RELATIONS})


def _check_test(claim: Claim, path: Path) -> None:
    relations = [name for name in RELATIONS if getattr(claim, name) is not None]
    lacks_margin = claim.near is not None and claim.margin <= 0
    if len(relations) != 1 or not claim.result or lacks_margin:
        raise UserError(
            f"{path}: the claim {claim.text!r} needs a `result`, and one of `above`, `below`, "
            "or `near` with a `margin` above 0"
        )


def read_programs(experiments: Path) -> list[OutsideComparison]:
    """Returns all comparisons with outside code in a folder of experiments."""
    paths = sorted(matching(experiments / "same_program", "*.json"))
    return [
        _record(OutsideComparison, read_json(path, fix="correct it"), str(path)) for path in paths
    ]


def is_same_setting(path: Path) -> bool:
    """Returns whether a `paper.json` says that its `experiment.py` has the paper's own setting."""
    return bool(_paper(path).get("same_setting"))


def _paper(path: Path) -> Json:
    if not exists(path):
        raise UserError(f"{path} does not exist: create it with the paper's numbers")
    content = dict(read_json(path, fix="correct it"))
    optional = ("claims", "same_setting", "our_setup", "full_numbers", "full_claims", "full_setup")
    _check_keys(content, ("title", "authors", "year", "url", "numbers"), optional, str(path))
    return content


def _record[Entry: (Number, Claim, OutsideComparison)](
    kind: type[Entry], entry: object, where: str
) -> Entry:
    if not isinstance(entry, dict):
        raise UserError(f"{where} is {entry!r}, but must be an object with {kind._fields[0]}")
    needed = [name for name in kind._fields if name not in kind._field_defaults]
    _check_keys(entry, needed, list(kind._field_defaults), where)
    for name, value in entry.items():
        check_type(field_types(kind)[name], value, f"{where}: `{name}`")
        if isinstance(value, float) and not math.isfinite(value):
            raise UserError(f"{where}: `{name}` is {value}, but must be a finite number")
    return kind(**entry)


def _check_keys(content: Json, needed: Sequence[str], optional: Sequence[str], where: str) -> None:
    check_names(content, [*needed, *optional], where)
    for name in needed:
        if name not in content:
            raise UserError(f"{where} has no `{name}`")
