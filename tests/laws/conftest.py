"""Lets the laws of one algorithm at one place share a run, with its traced and compiled step."""

import copy
from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache

import pytest

from tests.laws.algorithms import Row
from tests.laws.run import Run

Runs = Callable[[Row, str], Run]


@pytest.fixture(scope="session")
def _latest_run() -> Runs:
    # Each new model would search a global cache for traced arrays, through the whole run.
    return lru_cache(maxsize=1)(Row.run)


def _row_and_place(test: pytest.Function) -> tuple[Row, str]:
    parameters = test.callspec.params
    row = parameters["row"]
    return row, parameters.get("place", row.places[0])


@pytest.fixture
def shared_run(request: pytest.FixtureRequest, _latest_run: Runs) -> Run:
    """The test's `row` at its `place`, or else at its first one, without the state of any step."""
    assert "monkeypatch" not in request.fixturenames, "a compiled step hides a patch: use row.run"
    return copy.copy(_latest_run(*_row_and_place(request.node)))


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Moves the tests of a shared run behind the first one, since a worker gets neighbors."""
    groups = defaultdict(list)
    for test in items:
        key = _row_and_place(test) if "shared_run" in test.fixturenames else test
        groups[key].append(test)
    items[:] = [test for group in groups.values() for test in group]
