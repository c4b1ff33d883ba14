"""Traces some steps of any run, and writes `profile.json`, which `research inspect` shows."""

import gzip
import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from shlex import quote

import jax

from research.errors import UserError
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import barrier, is_first
from research.hosts.system.hardware import hardware_of
from research.parallel.compiling.hlo import Instruction, parse
from research.parallel.compiling.step_time import (
    TRACED,
    instructions_of,
    measured_time,
    scope_of,
    step_time,
)
from research.run_folder.lifecycle import OpenRun
from research.run_folder.recorder import Agenda
from research.run_folder.storage.disk_errors import files_below, matching
from research.run_folder.timing.utilization import Program


def check_profile(steps: Sequence[int], length: int | None) -> None:
    """Raises UserError unless `steps` are a range of a run with this `length` (None: unknown)."""
    is_late = length is not None and steps[0] > length
    if len(steps) > 2 or [*steps] != sorted(steps) or is_late:
        last = min(15, length or 15)
        raise UserError(
            f"--run.profile is {' '.join(map(str, steps))}, but must be a first and a last step of "
            f"the run, such as {min(10, last)} {last}"
        )


class Tracer:
    """Traces the steps from the first to the last of `steps`, on process 0."""

    def __init__(self, run: OpenRun, steps: Sequence[int], calls: Callable[[], Counter[Program]]):
        """`calls()` returns how often each known program has run so far."""
        self._run = run
        self._steps = range(steps[0], steps[-1] + 1)
        self._calls = calls
        self._folder = run.folder.path / "profile"
        self._traced = ExitStack()
        self._step = ExitStack()
        self._first: int | None = None  # of the open trace
        self._is_tracing = False
        run.before_step.append(self._before)
        run.on_step.append(self._after)
        run.on_end.append(lambda _: self._finish())  # after a `break`, or the last epoch
        run.resources.callback(self._close)

    def _before(self) -> None:
        step = self._run.step + 1
        if self._first is None and step in self._steps:
            self._first = step
            self._earlier_calls = self._calls().copy()
            jax.block_until_ready(jax.live_arrays())
            with self._run.paused("tracing"):
                if is_first():
                    self._start()
                barrier("the start of the trace")
            self._traced.enter_context(jax.profiler.TraceAnnotation(TRACED))
        if self._first is not None:
            self._step.enter_context(jax.profiler.StepTraceAnnotation("step", step_num=step))

    def _start(self) -> None:
        options = jax.profiler.ProfileOptions()
        options.python_tracer_level = 0  # it would slow the host down
        with errors_as_warnings("the profiler has written no trace"):
            jax.profiler.start_trace(self._folder, profiler_options=options)
            self._is_tracing = True

    def _after(self, agenda: Agenda) -> None:
        self._step.close()
        if self._run.step in (self._steps[-1], self._run.end) or agenda.stops:
            self._finish()

    def _finish(self) -> None:
        if self._first is None:
            return
        jax.block_until_ready(jax.live_arrays())
        self._traced.close()
        with self._run.paused("tracing"):
            if self._is_tracing:
                with errors_as_warnings("the profiler's trace was not read"):
                    self._close()
                    self._write(self._first)
            barrier("the end of the trace")
        self._first = None

    def _close(self) -> None:
        """Ends the trace, if there is one. An error can leave one open."""
        self._step.close()
        self._traced.close()
        if self._is_tracing:
            self._is_tracing = False
            jax.profiler.stop_trace()

    def _write(self, first: int) -> None:
        run = self._run
        num_steps = run.step - first + 1
        calls = self._calls() - self._earlier_calls
        device = jax.devices()[0].device_kind
        hardware = hardware_of(device)
        modules = {}
        estimated = Counter[str]()
        for program, count in calls.items():
            parsed = parse(program.text)
            name = program.text.split(maxsplit=2)[1].rstrip(",")  # "HloModule jit_step, ..."
            modules[name] = instructions_of(parsed)
            if hardware is not None:
                parts = step_time(parsed, program.mesh.shape, hardware).parts()
                estimated.update({part: count * parts[part] / num_steps for part in parts})

        traces = files_below(self._folder / "plugins" / "profile")
        file = max(path for path in traces if path.match("*.xplane.pb"))  # named by their times
        for events in matching(file.parent, "*.trace.json.gz"):
            _with_scopes(events, self._folder / "perfetto.json.gz", modules)
        trace = jax.profiler.ProfileData.from_file(str(file))
        content = {
            "steps": [first, run.step],
            "device": device,
            "mesh": next((dict(program.mesh.shape) for program in calls), None),
            "measured": measured_time(trace, modules, num_steps),
            "estimated": estimated or None,
        }
        run.folder.write("profile", content)
        command = f"research inspect {quote(run.folder.place)}"
        run.progress.line(f"traced steps {first} to {run.step} into {self._folder}: `{command}`")


def _with_scopes(
    source: Path, target: Path, modules: Mapping[str, Mapping[str, Instruction]]
) -> None:
    """Copies a trace for Perfetto, with the scope of each operation in front of its name."""
    trace = json.loads(gzip.decompress(source.read_bytes()))
    trace.pop("metadata", None)  # Perfetto does not read it
    for event in trace["traceEvents"]:
        arguments = event.get("args", {})
        instructions = modules.get(arguments.get("hlo_module"), {})
        if instruction := instructions.get(arguments.get("hlo_op")):
            event["name"] = f"{scope_of(instruction)}: {event['name']}"
    target.write_bytes(gzip.compress(json.dumps(trace).encode(), compresslevel=1))
