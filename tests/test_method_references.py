"""The file of every method says what it was checked against, and where it departs."""

import inspect
import runpy
from pathlib import Path

import pytest

from research.aggregation import ATTACKS, EXCHANGES, STAGES
from research.algorithms import ALGORITHMS
from research.optimizers import OPTIMIZERS, Parametrization
from research.runs.loop.probe import LayerLog
from tests.outside_code.stored import records

ROOT = Path(__file__).parents[1]
METHODS = ALGORITHMS | EXCHANGES | STAGES | OPTIMIZERS | {"mup": Parametrization}
METRICS = {"gradient_noise_scale": LayerLog}


def description(method):
    return " ".join((inspect.getmodule(method).__doc__ or "").split())


@pytest.mark.parametrize("name", METHODS)
def test_a_method_names_its_reference_and_its_departures(name):
    text = description(METHODS[name])
    assert "Checked against" in text, "compare it with a peer, an optimum or NumPy, and say so"
    assert "Departures:" in text or "No departure is known." in text


def test_a_method_says_that_the_code_was_run_whose_numbers_a_test_keeps():
    for name, record in records().items():
        text = description((METHODS | ATTACKS | METRICS)[record["method"]])
        assert "(run" in text, name


def test_the_documentation_lists_the_comparisons_that_the_files_state():
    page = (ROOT / "experiments/same_program/README.md").read_text()
    script = runpy.run_path(str(ROOT / "scripts/write_result_pages.py"))
    written = script["with_outside_code"](script["with_programs"](page))
    assert page == written, "run scripts/write_result_pages.py"
    assert all(f"`{name}`" in page for name in ALGORITHMS)
    assert all(record["compared"] in page for record in records().values())
