"""Removes renamed and deleted tests from the selection and the durations: python -m tests.prune

It prints each entry that leaves the selection, so that you can add the test's new name.
"""

import sys

import pytest

from tests import durations, selection


def prune(tests):
    """Rewrites the files without the entries that name none of these tests."""
    stale = selection.stale_entries(tests)
    for entry in stale:
        print(f"removed {entry}")
    lines = selection.LISTS.read_text(encoding="utf-8").splitlines(keepends=True)
    kept = [line for line in lines if line.strip(' ",\n') not in stale]
    selection.LISTS.write_text("".join(kept), encoding="utf-8")
    selection.write_cases(selection.CASES, selection.SLOW_CASES & {*tests})
    cases = {*map(durations.case_of, tests)}
    means = {*map(durations.function_of, cases - durations.STORED.keys())}
    used = durations.STORED.keys() & (cases | means)
    durations.write({name: durations.STORED[name] for name in used})


def pytest_sessionfinish(session, exitstatus):
    if exitstatus == pytest.ExitCode.OK:
        prune([item.nodeid for item in session.items])


if __name__ == "__main__":
    # A module that skips without its extra is an error here, or its tests would count as deleted.
    options = ["--collect-only", "-qqq", "--no-skips", "--disable-warnings", "-m", ""]
    sys.exit(pytest.main(options, plugins=[sys.modules[__name__]]))
