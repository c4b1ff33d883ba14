"""A plugin of pytest that selects single cases of a test by its marks, and decides about skips.

    @pytest.mark.slow_cases("a", "b")    CI leaves out these cases
    @pytest.mark.ci_cases("a")           CI leaves out all others
    @pytest.mark.quick_cases("a")        `make test` runs these, or without names all

A name is the id of a case, in which * stands for any text.
"""

import re
from functools import cache

import pytest

MARKS_OF_CASES = "slow_cases", "ci_cases", "quick_cases"
EXPECTED_SKIP = "XLA has other kernels elsewhere"
"""Any other reason for a skip fails in CI."""
COLLECTED = pytest.StashKey[list]()
"""All collected tests, also those that an option deselects."""


def as_regex(pattern):
    return re.escape(pattern).replace(r"\*", ".*")


def is_named(item, names):
    """Returns whether one of these `names` is that of a test's case."""
    case = item.name.partition("[")[2].removesuffix("]")
    return any(re.fullmatch(as_regex(name), case) for name in names)


def has_collected_all(config):
    return config.args_source == config.ArgsSource.TESTPATHS and config.getoption("-m") != "quick"


def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true", help="fail at unexpected skips")


def pytest_ignore_collect(collection_path, config):
    """Spares `make test` the import of modules that have no quick test."""
    if config.getoption("-m") == "quick" and collection_path.match("test_*.py"):
        return "mark.quick_cases" not in collection_path.read_text(encoding="utf-8") or None
    return None


@pytest.hookimpl(tryfirst=True)  # pytest selects by the marks that this adds
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED] = [*items]
    for item in items:
        slow, in_ci, quick = map(item.get_closest_marker, MARKS_OF_CASES)
        if (slow and is_named(item, slow.args)) or (in_ci and not is_named(item, in_ci.args)):
            item.add_marker("exhaustive")
        is_slow = any(map(item.get_closest_marker, ("exhaustive", "long", "distributed")))
        if quick and not is_slow and is_named(item, quick.args or ["*"]):
            item.add_marker("quick")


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
        if reason != EXPECTED_SKIP:
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report
