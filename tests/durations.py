"""A plugin of pytest that stores how long tests take, and divides them into parts of equal time.

`durations.json` has the seconds of each slow case, on one core with empty caches. Exhaustive
cases may have found programs of other cases in the cache. An entry of a whole function is a mean,
and stands for its cases that have no entry.
"""

import argparse
import json
import re
from pathlib import Path

import pytest

FILE = Path(__file__).with_suffix(".json")
STORED = json.loads(FILE.read_text(encoding="utf-8"))
SLOW = 0.25
"""Seconds from which a case is stored."""
FAST_CASE, EXHAUSTIVE_CASE = 0.06, 20.0
"""Estimates for cases that are not stored."""


def case_of(test):
    return test.removeprefix("tests/")


def function_of(test):
    return case_of(test).partition("[")[0]


def seconds(test, is_exhaustive=False):
    estimate = STORED.get(function_of(test), EXHAUSTIVE_CASE if is_exhaustive else FAST_CASE)
    return STORED.get(case_of(test), estimate)


def parts_of(durations, count):
    """Yields the part of each test, from 1. Neighbors stay together, since they share fixtures."""
    total, start = sum(durations), 0.0
    for duration in durations:
        yield 1 + int(count * (start + duration / 2) / total)
        start += duration


def _part(text):
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"must be like 3/8, from 1/8 to 8/8, but is {text}")
    return int(match[1]), int(match[2])


def pytest_addoption(parser):
    parser.addoption("--part", type=_part, help="run one of several equal parts, such as 3/8")
    parser.addoption("--store-durations", action="store_true", help="update tests/durations.json")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if config.getoption("--part"):
        number, count = config.getoption("--part")
        durations = [seconds(each.nodeid, each.get_closest_marker("exhaustive")) for each in items]
        parts = dict(zip(items, parts_of(durations, count), strict=True))
        config.hook.pytest_deselected(items=[each for each in items if parts[each] != number])
        items[:] = [each for each in items if parts[each] == number]


def pytest_terminal_summary(terminalreporter, config):
    if not config.getoption("--store-durations") or hasattr(config, "workerinput"):
        return
    reports = terminalreporter.getreports("passed")
    passed = {report.nodeid: report.duration for report in reports}
    for report in terminalreporter.getreports(""):  # of fixtures
        if report.nodeid in passed:
            passed[report.nodeid] += report.duration
    store(passed, {report.nodeid for report in reports if "exhaustive" in report.keywords})


def store(measured, exhaustive):
    """Stores the seconds of each `measured` case that is slow, or has been taken for slow."""
    cases = {
        case_of(test): max(round(duration, 2), 0.01)
        for test, duration in measured.items()
        if max(duration, seconds(test, test in exhaustive)) >= SLOW
    }
    durations = STORED | cases
    FILE.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n", encoding="utf-8")
