"""A record has no setting that its algorithm does not read; and every algorithm is in the table."""

import sys
from dataclasses import fields
from pathlib import Path
from typing import Any

import jax
import pytest

import research
from research.algorithms import ALGORITHMS, Algorithm
from tests.engines import programs_of
from tests.laws.algorithms import ROWS
from tests.laws.run import Run

PACKAGE = Path(research.__file__).parent
GENERAL = str(PACKAGE / "base" / "configuration.py")
"""Reads every field of every record, to check its type."""


def recording(algorithm: Algorithm, read: set[str]) -> Algorithm:
    """Returns an equal algorithm that adds to `read` what `research` reads of it."""

    class Recording(type(algorithm)):  # type: ignore[misc]
        def __getattribute__(self, name: str) -> Any:
            reader = sys._getframe(1).f_code.co_filename
            if reader.startswith(str(PACKAGE)) and reader != GENERAL:
                read.add(name)
            return super().__getattribute__(name)

    return Recording(**{field.name: getattr(algorithm, field.name) for field in fields(algorithm)})


def trace_step(run: Run) -> None:
    """Goes through a step as JAX sees it, and compiles nothing."""
    engine = run.engine
    with jax.set_mesh(run.mesh):
        jax.eval_shape(
            programs_of(engine).step, engine.abstract_state, run.training.abstract_batch()
        )


def evaluate(run: Run) -> None:
    with jax.set_mesh(run.mesh):
        run.training.evaluate(run.training.programs.init(), "validation", limit=1)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_setting_of_an_algorithm_is_read(name: str) -> None:
    """By `check`, `prepare_data`, `resolve`, `build`, a step, or an evaluation."""
    rows = [row for row in ROWS.values() if type(row.algorithm) is ALGORITHMS[name]]
    assert rows, f"add {name} to tests/laws/algorithms.py"
    unread, read = {field.name for field in fields(ALGORITHMS[name])}, set[str]()
    for row in rows:
        if unread:
            run = row._replace(algorithm=recording(row.algorithm, read)).run(row.places[0])
            trace_step(run)
            unread -= read
        if unread:
            evaluate(run)
            unread -= read
    assert not unread
