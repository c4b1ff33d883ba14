"""A launcher can ask a process for its stacks without ending it."""

import os
import signal
import sys
import time
from queue import SimpleQueue

from research.hosts.launcher.child import Child

WAITS = """
import pathlib, sys, time
from research.hosts.launcher import supervision

supervision.follow_launcher()
supervision.on_explain(lambda: "1 all-reduce")
supervision.dump_stacks_to(pathlib.Path(sys.argv[1]))
supervision.send_report(is_ready=True)
time.sleep(600)
"""


def test_no_order_wakes_a_thread_while_the_stacks_are_written(tmp_path):
    """Without a pause, about one request in 500 ends in SIGSEGV: too few to wait for one."""
    events = SimpleQueue()
    with open(os.devnull) as lifeline:
        command = [sys.executable, "-c", WAITS, str(tmp_path)]
        child = Child(command, {}, lifeline.fileno(), events.put)
    try:
        assert events.get(timeout=60) == ("report", child, {"is_ready": True})
        asked = time.monotonic()
        child.write_stacks()
        assert events.get(timeout=60) == ("report", child, {"collectives": "1 all-reduce"})
        assert time.monotonic() - asked > 0.2  # a busy machine only adds to it
    finally:
        child.signal(signal.SIGKILL)
