"""Chooses how many clients, replicas or private examples a device computes side by side.

The kernels of a small model are too short for an accelerator, which then mostly waits for their
launches. A `vmap` over w models launches each kernel once, so the time of a model is about

    launches / w + work

The least w that makes the first term small is best. A larger one needs more memory, and lets small
clients wait for large ones. The choice reads only shapes and a data sheet, so it is repeatable.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params
from jax.sharding import Mesh

from research.hosts.system.hardware import calibrated, hardware_like
from research.parallel.compiling.step_time import SHORTEST
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of

UNFUSED = "dot_general", "ragged_dot", "conv_general", "reduce_", "gather", "scatter", "cum", "sort"
"""The beginnings of the names of primitives at which XLA starts a new kernel."""
KERNELS = 6
"""Kernels for each of them in a step: it, its two gradients, and a fusion beside each."""
COPIES = 4
"""Copies of each array that a step holds and moves, as with a gradient and Adam's moments."""
WAITING = 0.25
"""Share of the work's time for which a device may still wait."""
ROOM = 0.5
"""Share of a device's memory that the models or the examples may take."""
EXAMPLES_ON_CPUS = 32


class Cost(NamedTuple):
    """The time and the memory of a part of a step."""

    seconds: float = 0.0
    bytes: float = 0.0


class Workload(NamedTuple):
    """The estimated step of one model on an accelerator. The defaults stand for a CPU, where one
    model after another is faster, since its arrays stay in the cache."""

    launches: float = 0.0
    """The least time of all its kernels (seconds)."""
    weights: Cost = Cost()
    example: Cost = Cost()
    room: float | None = None
    """The memory that it may use (bytes)."""

    @classmethod
    def of(cls, forward: Callable[[], tuple[Jaxpr, int]], mesh: Mesh) -> "Workload":
        """`forward()` returns the program of the loss, and its number of examples."""
        device = mesh.devices.flat[0]
        hardware = hardware_like(device.platform, device.device_kind)
        if hardware.is_cpu:
            return cls()
        rates = calibrated(hardware)
        program, rows = forward()
        unfused = [*_unfused(program)]
        weights = COPIES * _size(program.invars)
        activations = COPIES * sum(runs * _size(each.outvars) for each, runs in unfused) / rows
        flops = 6 * sum(map(work_of, program.eqns)) / rows
        return cls(
            launches=SHORTEST * KERNELS * sum(runs for _, runs in unfused),
            weights=Cost(weights / rates.memory, weights),
            example=Cost(flops / rates.matmuls + activations / rates.memory, activations),
            room=ROOM * hardware.usable_memory,
        )

    def num_models(self, widths: Sequence[int], rows: int) -> int:
        """Returns the best of the ascending `widths` for models with so many `rows` each."""
        seconds = self.weights.seconds + rows * self.example.seconds
        # A `vmap` rules out skipped padding and some kernels, so it must promise a factor of 2.
        if self.launches <= seconds:
            return 1
        size = self.weights.bytes + rows * self.example.bytes
        return self._least(widths, self.launches, Cost(seconds, size))

    def num_examples(self, stores_gradients: bool) -> int:
        """Returns the best number of single examples. They share the traffic of the weights."""
        if self.room is None:
            return EXAMPLES_ON_CPUS
        example = self.example
        if stores_gradients:
            example = Cost._make(map(sum, zip(example, self.weights, strict=True)))
        widths = [2**power for power in range(13)]
        return self._least(widths, self.launches + self.weights.seconds, example)

    def _least(self, widths: Sequence[int], shared_seconds: float, each: Cost) -> int:
        fitting = [width for width in widths if width * each.bytes <= (self.room or 0)] or [1]
        enough = (width for width in fitting if shared_seconds / width <= WAITING * each.seconds)
        return next(enough, fitting[-1])


def _unfused(program: Jaxpr, runs: int = 1) -> Iterator[tuple[JaxprEqn, int]]:
    """Yields each equation that starts a kernel, and how often it runs."""
    for equation in program.eqns:
        if equation.primitive.name.startswith(UNFUSED):
            yield equation, runs
            continue
        for body in jaxprs_in_params(equation.params):
            yield from _unfused(body, runs * equation.params.get("length", 1))


def _size(variables: Iterable[Var]) -> int:
    """Returns the bytes of some arrays in float32."""
    return 4 * sum(math.prod(shape(variable)) for variable in variables)
