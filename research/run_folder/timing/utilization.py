"""Counts the FLOPs of steps, for the model FLOPs utilization (MFU) of a run.

    MFU = FLOPs of a device per second / its peak

A run of `train` knows its step. A user's own loop may call several programs in a step, as a GAN
does. So it counts each call of `research.jit` or `sharded.jit`, unless the user states the FLOPs.
"""

from collections import deque

from research.base.step_calls import StepCall
from research.hosts.group.log import errors_as_warnings
from research.hosts.system.jax_internals import is_tracing
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import HloProgram, parse


def fixed_flops(program: HloProgram) -> float | None:
    """Returns a device's FLOPs in matmuls, or None if they depend on a loop of unknown length."""
    flops = matrix_flops(program)
    return flops if flops == matrix_flops(program, trips=2) else None


class CalledFlops:
    """The FLOPs of the compiled steps that a loop calls, on one device."""

    def __init__(self) -> None:
        self._programs: dict[int, tuple[object, float | None]] = {}  # keeps each `id` in use
        self._in_step: float | None = 0.0
        self._unlogged: deque[tuple[int, float | None]] = deque()  # steps and their FLOPs

    def add(self, call: StepCall) -> None:
        """Counts a call. All processes do so, because GPUs tune a new program together."""
        if is_tracing():  # the user's own `jit` may run it any number of times
            return
        if id(call.program) not in self._programs:
            self._programs[id(call.program)] = call.program, _flops_of(call)
        _, flops = self._programs[id(call.program)]
        self._in_step = None if flops is None or self._in_step is None else self._in_step + flops

    def end_step(self, step: int) -> None:
        """Gives the calls so far to `step`."""
        self._unlogged.append((step, self._in_step))
        self._in_step = 0.0

    def mean_until(self, step: int) -> float | None:
        """Returns the mean of the steps since the last call, up to `step` (None: unknown)."""
        of_steps = []
        while self._unlogged and self._unlogged[0][0] <= step:
            of_steps.append(self._unlogged.popleft()[1])
        known = [flops for flops in of_steps if flops is not None]
        return sum(known) / len(known) if known and len(known) == len(of_steps) else None


def _flops_of(call: StepCall) -> float | None:
    with errors_as_warnings("the run logs no mfu"):
        # The call itself then finds this program in JAX's memory.
        compiled = call.lower(*call.arguments, **call.named).compile()
        return fixed_flops(parse(compiled.as_text() or ""))
    return None
