"""A plugin of pytest that gives random tests their seeds: a few fixed ones, or ever new ones.

    @pytest.mark.fuzz(seeds=[0, 1])
    def test_a_random_program_is_right(seed): ...

With `--fuzz MINUTES`, only these tests run. Their functions take turns until the time is up.
"""

import itertools
import random
import time
from collections import defaultdict

import pytest

from tests.durations import function_of

SEEDS_OF_A_CALL = 500
"""More than any test gets in a day. Pytest must collect all cases before it runs the first."""
DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--fuzz", type=float, metavar="MINUTES", help="give random tests new seeds")
    parser.addoption("--first-seed", type=int, default=1000, help="the first seed of --fuzz")


def pytest_generate_tests(metafunc):
    if mark := metafunc.definition.get_closest_marker("fuzz"):
        first = metafunc.config.getoption("--first-seed")
        is_fuzzing = metafunc.config.getoption("--fuzz")
        new_seeds = range(first, first + SEEDS_OF_A_CALL)
        metafunc.parametrize("seed", new_seeds if is_fuzzing else mark.kwargs["seeds"])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not config.getoption("--fuzz"):
        return
    config.stash[DEADLINE] = time.monotonic() + 60 * config.getoption("--fuzz")
    # A short call does not reach all functions, so each call has another order.
    random.Random(config.getoption("--first-seed")).shuffle(items)
    functions = defaultdict(list)
    for item in items:
        if item.get_closest_marker("fuzz"):
            functions[function_of(item.nodeid)].append(item)
    turns = itertools.chain.from_iterable(itertools.zip_longest(*functions.values()))
    items[:] = filter(None, turns)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    """Returns True after the deadline, which tells pytest that the test needs no run."""
    return time.monotonic() > item.config.stash.get(DEADLINE, float("inf")) or None
