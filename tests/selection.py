"""A plugin of pytest that marks tests as `selection.toml` and `slow_cases.txt` say, and decides
about skips."""

import re
import tomllib
from functools import cache
from itertools import groupby
from pathlib import Path

import pytest

LISTS, CASES = Path(__file__).with_suffix(".toml"), Path(__file__).with_name("slow_cases.txt")
SELECTION = tomllib.loads(LISTS.read_text(encoding="utf-8"))
COLLECTED = pytest.StashKey[list]()
"""All collected tests, also those that an option deselects."""


@cache
def _compiled(*patterns):
    alternatives = "|".join(map(re.escape, patterns)).replace(r"\*", ".*")
    return re.compile(rf"tests/(?:{alternatives})($|/|::|\[)")


def matches(test, patterns):
    """Returns whether a pattern names this test, or its function, file or folder."""
    return _compiled(*patterns).match(test) is not None


def read_cases(file):
    """Yields the tests of a file that has a line for each function, and its [cases] below it."""
    for line in map(str.strip, file.read_text(encoding="utf-8").splitlines()):
        if not line.startswith("["):
            function = line
        else:
            yield f"tests/{function}{line}"


def write_cases(file, tests):
    lines = []
    parts = sorted(test.removeprefix("tests/").split("[", 1) for test in tests)
    for function, cases in groupby(parts, lambda part: part[0]):
        lines += [f"{function}\n", *(f"  [{case}\n" for _, case in cases)]
    file.write_text("".join(lines), encoding="utf-8")


SLOW_CASES = {*read_cases(CASES)}
"""Cases that CI leaves out. It runs other cases of their functions."""


def is_exhaustive(test):
    """Returns whether the selection leaves this test to `make test-all`."""
    return test in SLOW_CASES or matches(test, SELECTION["exhaustive"])


def stale_entries(tests):
    """Returns the entries of the selection that name none of these tests."""
    patterns = [*SELECTION["quick"], *SELECTION["exhaustive"], *SELECTION["depend_on_clocks"]]
    unused = [pattern for pattern in patterns if not any(map(_compiled(pattern).match, tests))]
    return unused + sorted(SLOW_CASES - {*tests})


def has_collected_all(config):
    return config.args_source == config.ArgsSource.TESTPATHS and config.getoption("-m") != "quick"


def pytest_addoption(parser):
    parser.addoption(
        "--no-skips", action="store_true", help="fail at skips that selection.toml does not expect"
    )


def pytest_ignore_collect(collection_path, config):
    """Spares `make test` the import of modules that have no quick test."""
    if config.getoption("-m") == "quick" and collection_path.match("test_*.py"):
        files = [pattern.partition("::")[0] for pattern in SELECTION["quick"]]
        return not matches(collection_path.relative_to(config.rootpath).as_posix(), files) or None
    return None


@pytest.hookimpl(tryfirst=True)  # pytest selects by these marks
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED] = [*items]
    for item in items:
        if is_exhaustive(item.nodeid):
            item.add_marker("exhaustive")
        is_slow = any(map(item.get_closest_marker, ("exhaustive", "long", "distributed")))
        if not is_slow and matches(item.nodeid, SELECTION["quick"]):
            item.add_marker("quick")
        if matches(item.nodeid, SELECTION["depend_on_clocks"]):
            item.add_marker(pytest.mark.flaky(reruns=1))


@cache
def _is_online():
    """Returns whether the Hugging Face Hub gives any answer."""
    from huggingface_hub import constants, get_session

    try:
        get_session().head(constants.ENDPOINT, timeout=10)
    except Exception:  # offline mode, or an error of the HTTP library: they have no common base
        return False
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    may_skip = item.get_closest_marker("downloads") and not item.config.getoption("--no-skips")
    if may_skip and not _is_online():
        pytest.skip("downloads a model, but the Hugging Face Hub is out of reach")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _without_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _without_skip((yield), collector.config)


def _without_skip(report, config):
    if config.getoption("--no-skips") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in SELECTION["expected_skips"]:
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report
