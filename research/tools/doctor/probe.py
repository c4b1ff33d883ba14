"""Runs tests that may hang or crash, so that the doctor survives them.

`Probe` runs tests on devices in a child process, which is this file as a program. The parent writes
a line with the name of a function in `measurements` and its arguments. The child answers with a
line of JSON, and ends when its input does.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from queue import SimpleQueue
from typing import Any

from research.base.threads import within
from research.hosts.launcher.program import module_command


def reason(error: OSError) -> str:
    """Returns the system's words for an error."""
    return error.strerror or str(error)


MAX_REASON = 400
"""Number of characters of an error that are reported."""


class Probe:
    """The parent's end."""

    def __init__(self) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - open until `close`
        self.process: Any = subprocess.Popen(
            module_command("research.tools.doctor.probe"),
            env=os.environ | {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            bufsize=0,
        )

    def run(self, test: str, seconds: float, **arguments: Any) -> dict[str, Any]:
        """Returns the result of a test, or an `error` with its `kind`: killed, failed or late."""
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(json.dumps([test, arguments]).encode() + b"\n")
        try:
            line = within(seconds, self.process.stdout.readline)
            if line.endswith(b"\n"):
                return json.loads(line)
            status = self.process.wait(5)
        except TimeoutError, subprocess.TimeoutExpired:
            return {"kind": "late", "error": f"no result within --test-seconds {seconds:g}"}
        if status < 0 and status != -signal.SIGABRT:  # JAX aborts if another process has died
            return {"kind": "killed", "error": f"signal {-status}, {signal.strsignal(-status)}"}
        return {"kind": "failed", "error": self._last_error() or f"exit status {status}"}

    def _last_error(self) -> str:
        self._log.seek(max(os.fstat(self._log.fileno()).st_size - 2**16, 0))
        lines = self._log.read().decode(errors="replace").strip().splitlines()
        fatal = [line.partition("] ")[2] for line in lines if re.search(r"^F\d{4} |: F ", line)]
        return (fatal or lines or [""])[-1][:MAX_REASON]

    def close(self) -> None:
        """Ends the child."""
        self.process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # a driver may never let it go
            self.process.wait(5)
        for file in (self.process.stdin, self.process.stdout, self._log):
            file.close()


def _serve() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # NCCL and Gloo print there
    requests: SimpleQueue[str] = SimpleQueue()

    def read() -> None:
        for line in sys.stdin:
            requests.put(line)
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    while True:
        test, arguments = json.loads(requests.get())
        try:
            from research.tools.doctor import measurements

            result = getattr(measurements, test)(**arguments)
        except Exception as error:
            text = " ".join(f"{type(error).__name__}: {error}".split())
            result = {"kind": "failed", "error": text[:MAX_REASON]}
        print(json.dumps(result), file=answers, flush=True)


if __name__ == "__main__":
    _serve()
