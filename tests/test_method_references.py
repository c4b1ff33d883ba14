"""The file of every method says what it was checked against, and where it departs."""

import inspect

import pytest

from research.aggregation import EXCHANGES, STAGES
from research.algorithms import ALGORITHMS
from research.optimizers import OPTIMIZERS

METHODS = ALGORITHMS | EXCHANGES | STAGES | OPTIMIZERS


@pytest.mark.parametrize("name", METHODS)
def test_a_method_names_its_reference_and_its_departures(name):
    text = " ".join((inspect.getmodule(METHODS[name]).__doc__ or "").split())
    assert "Checked against" in text, "compare it with a peer, an optimum or NumPy, and say so"
    assert "Departures:" in text or "No departure is known." in text
