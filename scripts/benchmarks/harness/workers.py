"""Runs the contestants of a benchmark as worker processes, and measures them in turns.

A worker reads calls from its standard input, one line of JSON each, and answers each with one line.
All workers exist at the same time, and run short blocks one after another. So other programs and
changes of the clock rate affect all of them equally. Benchmarks compare the medians of blocks in
the same round, which run within seconds of each other.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

from harness import BENCHMARKS, REPOSITORY


class Worker:
    """A process that runs `python -m module *arguments`, confined to `cpus`.

    Raises SystemExit, with the end of its error output, if the worker fails.
    """

    def __init__(
        self,
        name: str,
        module: str,
        arguments: Sequence[str] = (),
        cpus: Sequence[int] = (),
        environment: dict[str, str] | None = None,
        python: str = sys.executable,
    ):
        self.name = name
        paths = [str(BENCHMARKS), str(REPOSITORY), os.environ.get("PYTHONPATH", "")]
        self._errors = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed by close()
        self._process = subprocess.Popen(
            [python, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join(filter(None, paths)),
                **thread_environment(len(cpus)),
                **(environment or {}),
            },
            preexec_fn=(lambda: confine(cpus)) if cpus else None,
        )
        self.pid = self._process.pid

    def call(self, function: str, **arguments: Any) -> Any:
        """Calls a function of the worker, and returns its result."""
        self.begin(function, **arguments)
        return self.answer()

    def begin(self, function: str, **arguments: Any) -> None:
        """Sends a call without waiting for the result. `answer` returns it."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps([function, arguments]) + "\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            self._fail()

    def answer(self) -> Any:
        """Waits for the result of the oldest call without an answer, and returns it."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            self._fail()
        return json.loads(line)

    def move(self, cpus: Sequence[int]) -> None:
        """Confines all threads of the worker to `cpus`."""
        if hasattr(os, "sched_setaffinity"):
            for thread in os.listdir(f"/proc/{self._process.pid}/task"):
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cpus)

    def close(self) -> None:
        """Ends the worker."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._errors.close()

    def _fail(self) -> None:
        self._process.wait()
        self._errors.seek(0)
        errors = self._errors.read().strip()[-3000:]
        raise SystemExit(f"{errors}\n{self.name} ended with status {self._process.returncode}")

    def __enter__(self) -> "Worker":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


def serve(functions: dict[str, Callable[..., Any]]) -> None:
    """Answers calls until standard input ends. Output of the functions goes to standard error."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        function, arguments = json.loads(line)
        answers.write(json.dumps(functions[function](**arguments)) + "\n")
        answers.flush()


def timed(once: Callable[[], object], count: int) -> tuple[list[float], list[float]]:
    """Returns wall and CPU seconds of each of `count` calls."""
    wall, cpu = [], []
    for _ in range(count):
        began, began_cpu = time.perf_counter(), time.process_time()
        once()
        wall.append(time.perf_counter() - began)
        cpu.append(time.process_time() - began_cpu)
    return wall, cpu


def peak_megabytes(pids: Sequence[int]) -> float:
    """Returns the largest peak memory of some running processes."""
    texts = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return max(int(re.findall(r"VmHWM:\s*(\d+)", text)[0]) for text in texts) * 1024 / 1e6


def step_functions(step: Callable[[], float]) -> dict[str, Callable[..., Any]]:
    """Returns the functions `losses` and `run` of a worker, whose `step` returns its loss."""
    return {
        "losses": lambda steps: [step() for _ in range(steps)],
        "run": lambda steps: timed(step, steps),
    }


def thread_environment(threads: int) -> dict[str, str]:
    """Returns variables that limit the threads of numerical libraries (0: no limit)."""
    names = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")
    return dict.fromkeys(names, str(threads)) if threads else {}


def confine(cpus: Sequence[int]) -> None:
    """Confines this process, and the threads that it will start, to `cpus`."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, cpus)


def available_cpus() -> list[int]:
    """Returns the CPUs that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def choose_cpus(threads: int) -> list[int]:
    """Returns one CPU for each thread. Raises SystemExit if there are too few."""
    cpus = available_cpus()
    if not 1 <= threads <= len(cpus):
        raise SystemExit(f"--threads must be between 1 and {len(cpus)}, but is {threads}")
    return cpus[:threads]


@dataclass
class Timings:
    """Seconds per step of one contestant: a list for each round, with a value for each step."""

    wall: list[list[float]] = field(default_factory=list)
    cpu: list[list[float]] = field(default_factory=list)
    """CPU time of all threads of the process. Other programs hardly change it."""

    def add(self, wall: list[float], cpu: list[float]) -> None:
        """Adds the steps of one round."""
        self.wall.append(wall)
        self.cpu.append(cpu)


def interleave(
    contestants: Mapping[str, Callable[[], tuple[list[float], list[float]]]], rounds: int
) -> dict[str, Timings]:
    """Runs a block of every contestant in each round. Each round starts with another contestant.

    A contestant is a function that runs a block, and returns wall and CPU seconds of its steps.
    """
    timings = {name: Timings() for name in contestants}
    names = list(contestants)
    for number in range(rounds):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            timings[name].add(*contestants[name]())
        if sys.stderr.isatty():
            end = "\n" if number + 1 == rounds else ""
            print(f"\rround {number + 1} of {rounds}", end=end, file=sys.stderr, flush=True)
    return timings
