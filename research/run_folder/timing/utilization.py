"""Counts the work of steps: the totals on the axes of plots, and the model FLOPs utilization.

    MFU = FLOPs per second, without those that remat repeats / the peak of all devices

A run of `train` knows its step. A user's own loop may call several programs in a step, as a GAN
does. So it counts each call of `research.jit` or `sharded.jit` that computes a gradient, unless the
user states the amounts. An amount that cannot be counted is NaN, and so ends its total.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

import jax
from jax.sharding import Mesh

from research.base.step_calls import StepCall
from research.hosts.system.hardware import peak_flops
from research.hosts.system.jax_internals import is_tracing


def utilization(flops_per_second: float, devices: int) -> float | None:
    """Returns the MFU, or None if the FLOPs or the peak of this process's devices are unknown."""
    peak = peak_flops(jax.devices()[0].device_kind)
    return flops_per_second / (peak * devices) if peak and flops_per_second > 0 else None


@dataclass(frozen=True, eq=False)
class Program:
    """A compiled step."""

    text: str
    mesh: Mesh
    flops: float = 0.0
    """The FLOPs of a call, on all devices together."""
    examples: float = 0.0


class CalledSteps:
    """The compiled steps that a user's own loop calls."""

    def __init__(self) -> None:
        self.calls: Counter[Program] = Counter()
        """The number of calls of each program, since this start."""
        self._programs: dict[int, tuple[object, Program]] = {}  # keeps each `id` in use
        self._flops = 0.0
        self._examples: dict[object, float] = defaultdict(float)  # by function

    def add(self, call: StepCall) -> None:
        """Counts a call. All processes do so, because GPUs tune a new program together."""
        if is_tracing():  # the user's own `jit` may run it any number of times
            self._flops = self._examples[call.function] = math.nan
            return
        if id(call.program) not in self._programs:
            self._programs[id(call.program)] = call.program, _program_of(call)
        _, program = self._programs[id(call.program)]
        self.calls[program] += 1
        self._flops += program.flops
        self._examples[call.function] += program.examples

    def end_step(self) -> Mapping[str, float]:
        """Returns the amounts of the calls since the step before."""
        # The two functions of a GAN get the same batch, whereas calls of one function add up.
        counts = self._examples.values()
        examples = math.nan if math.isnan(sum(counts)) else max(counts, default=0.0)
        amounts = {"examples": examples, "flops": self._flops}
        self._flops = 0.0
        self._examples.clear()
        return amounts

    def devices(self) -> int:
        """Returns the number of devices that the steps use."""
        return max((program.mesh.size for program in self.calls), default=jax.device_count())


def _program_of(call: StepCall) -> Program:
    # A loop with plain `jax.jit` does not need the modules that parse programs.
    from research.parallel.compiling.flops import flops_without_remat
    from research.parallel.compiling.hlo import parse

    # The call itself then finds this program in JAX's memory.
    text = call.lower(*call.arguments, **call.named).compile().as_text() or ""
    if "jvp(" not in text:  # an evaluation
        return Program(text, call.mesh)
    if call.rows is None:  # as in a round of clients, whose program has room for idle steps
        return Program(text, call.mesh, flops=math.nan, examples=math.nan)
    # A step that scans over several batches gets no array with the rows of its loss.
    arrays = jax.tree.leaves((call.arguments, call.named))
    has_batch = any(getattr(array, "shape", ())[:1] == (call.rows,) for array in arrays)
    examples = call.rows if has_batch else math.nan
    return Program(text, call.mesh, flops_without_remat(parse(text)) * call.mesh.size, examples)
