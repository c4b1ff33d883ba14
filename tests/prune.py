"""Removes renamed and deleted tests from the selection and the durations: python -m tests.prune

It prints each entry that leaves the selection, so that you can add the test's new name.
"""

import sys

import pytest

from tests import durations, selection

SKIPPED = []
"""Modules that lack an extra. Their tests are unknown, and must not count as deleted."""


def prune(tests, skipped=()):
    """Rewrites the files without the entries that name none of these tests or `skipped` modules."""

    def is_skipped(entry):
        file = durations.case_of(entry).partition("::")[0]
        return any(selection.matches(module, [file]) for module in skipped)

    stale = [entry for entry in selection.stale_entries(tests) if not is_skipped(entry)]
    for entry in stale:
        print(f"removed {entry}")
    lines = selection.LISTS.read_text(encoding="utf-8").splitlines(keepends=True)
    kept = [line for line in lines if line.strip(' ",\n') not in stale]
    selection.LISTS.write_text("".join(kept), encoding="utf-8")
    selection.write_cases(selection.CASES, selection.SLOW_CASES - {*stale})
    cases = {*map(durations.case_of, tests)}
    means = {*map(durations.function_of, cases - durations.STORED.keys())}
    used = durations.STORED.keys() & (cases | means)
    used.update(filter(is_skipped, durations.STORED))
    durations.write({name: durations.STORED[name] for name in used})


def pytest_collectreport(report):
    if report.skipped:
        SKIPPED.append(report.nodeid)


def pytest_sessionfinish(session, exitstatus):
    if exitstatus == pytest.ExitCode.OK:
        prune([item.nodeid for item in session.items], SKIPPED)


if __name__ == "__main__":
    options = ["--collect-only", "-qqq", "--disable-warnings", "-m", ""]
    sys.exit(pytest.main(options, plugins=[sys.modules[__name__]]))
