"""Runs a user's script in a process of a launch: `research launch ... -- python SCRIPT`."""

import os
import runpy
import sys

from research.errors import Preempted, RunError
from research.hosts.group import processes
from research.hosts.launcher.launch import check_command
from research.hosts.launcher.supervision import can_save, report_phase
from research.hosts.launcher.watchdog import LOADING
from research.tools.cli.options import Parser


def run_script(command: str, parser: Parser, rest: list[str]) -> int:
    """Connects the processes, and runs the script as `python` would. Returns its exit status."""
    check_command([command, *rest])
    processes.initialize()
    report_phase(LOADING)
    sys.argv[:] = rest
    sys.path.insert(0, os.path.dirname(os.path.realpath(rest[0])))
    try:
        runpy.run_path(rest[0], run_name="__main__")
    except Preempted:
        raise
    except SystemExit as ending:  # a normal exit would wait for the other processes
        if not isinstance(ending.code, int | None):
            raise RunError(str(ending.code)) from None
        if ending.code:
            return ending.code
    if not can_save():  # no run has reported its end
        report_phase("finished")
    return 0
