"""Chooses how many clients, replicas or private examples a device computes side by side.

The kernels of a small model are too short for an accelerator, which then mostly waits for their
launches. A `vmap` over w models launches each kernel once, so the time of a model is about

    launches / w + work

The least w that makes the first term small is best. A larger one needs more memory, and lets small
clients wait for large ones. Private examples also share the traffic of the weights. Their number n
is random, and their last microbatch is padded, so a step takes about

    ⌈n / w⌉ · (launches + traffic of the weights + w · work)

The choice reads only shapes and a data sheet, so it is repeatable.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from statistics import NormalDist
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params
from jax.sharding import Mesh

from research.hosts.system.hardware import calibrated, hardware_like
from research.parallel.compiling.step_time import SHORTEST
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import follow_sources, variables
from research.parallel.jaxprs.primitives import RESHAPES, WITH_BODIES
from research.parallel.jaxprs.rewriting import equations_of, is_float

UNFUSED = "dot_general", "ragged_dot", "conv_general", "reduce_", "gather", "scatter", "cum", "sort"
"""The beginnings of the names of primitives at which XLA starts a new kernel."""
MOVES = *RESHAPES, "convert_element_type", "name", "sharding_constraint"
"""The primitives through which a weight keeps the factors of its gradient."""
WEIGHTS, BATCH = 1, 2
"""The sources of an array, as bits."""
KERNELS = 6
"""Kernels for each of them in a step: it, its two gradients, and a fusion beside each."""
COPIES = 4
"""Copies of each array that a step holds and moves, as with a gradient and Adam's moments."""
WAITING = 0.25
"""Share of the work's time for which a device may still wait."""
ROOM = 0.5
"""Share of an accelerator's memory that the models or the examples may take."""
ROOM_ON_CPUS = 2**29
"""The same in bytes for a CPU, whose memory all virtual devices share."""
MICROBATCHES = sorted(
    {1, 2, 4} | {size << shift for size in range(8, 128, 8) for shift in range(8)}
)
"""The numbers of private examples among which the estimate chooses."""
NEARLY_BEST = 1.03
"""Factor by which a microbatch may be slower than the fastest one, if it is smaller."""


class Cost(NamedTuple):
    """The time and the memory of a part of a step."""

    seconds: float
    bytes: float


class Costs(NamedTuple):
    """The estimated step of one model."""

    launches: float
    """The least time of all its kernels (seconds)."""
    weights: Cost
    example: Cost
    unfactored: Cost
    """The weights of which even ghost clipping stores a gradient for each example."""
    room: float
    """The memory that it may use (bytes)."""

    def num_models(self, widths: Sequence[int], rows: int) -> int:
        """Returns the best of the ascending `widths` for models with so many `rows` each."""
        seconds = self.weights.seconds + rows * self.example.seconds
        # A `vmap` rules out skipped padding and some kernels, so it must promise a factor of 2.
        if self.launches <= seconds:
            return 1
        fitting = self._fitting(widths, self.weights.bytes + rows * self.example.bytes)
        enough = (width for width in fitting if self.launches / width <= WAITING * seconds)
        return next(enough, fitting[-1])

    def num_examples(self, sample: NormalDist, stores_gradients: bool) -> int:
        """Returns the best microbatch for a device whose `sample` has a random size."""
        stored = self.weights if stores_gradients else self.unfactored
        shared = self.launches + self.weights.seconds
        each = self.example.seconds + stored.seconds
        widths = self._fitting(MICROBATCHES, self.example.bytes + stored.bytes)
        seconds = {
            width: mean_microbatches(sample, width) * (shared + width * each) for width in widths
        }
        longest = NEARLY_BEST * min(seconds.values())
        return next(width for width in widths if seconds[width] <= longest)

    def _fitting(self, widths: Sequence[int], size: float) -> list[int]:
        return [width for width in widths if width * size <= self.room] or [1]


class Forward(NamedTuple):
    """The program of a loss."""

    program: Jaxpr
    batch: Sequence[Var]
    """The inputs of the program that have examples."""
    rows: int


class Workload:
    """A model on a `mesh`. It is traced only if a choice needs that."""

    def __init__(self, forward: Callable[[], Forward], mesh: Mesh):
        device = mesh.devices.flat[0]
        self._forward = forward
        self._hardware = hardware_like(device.platform, device.device_kind)

    def num_models(self, widths: Sequence[int], rows: int) -> int:
        """See `Costs`. A CPU takes one after another, since its arrays then stay in the cache."""
        return 1 if self._hardware.is_cpu else self.costs.num_models(widths, rows)

    @cached_property
    def costs(self) -> Costs:
        """The estimate from the traced loss and the data sheet of the device."""
        hardware = self._hardware
        rates = calibrated(hardware)
        program, batch, rows = self._forward()
        unfused = [*_unfused(program)]
        weights = COPIES * _size(program.invars)
        unfactored = min(COPIES * _size(_unfactored(program, batch)), weights)
        activations = COPIES * sum(runs * _size(each.outvars) for each, runs in unfused) / rows
        flops = 6 * sum(map(work_of, program.eqns)) / rows
        return Costs(
            launches=SHORTEST * KERNELS * sum(runs for _, runs in unfused),
            weights=Cost(weights / rates.memory, weights),
            example=Cost(flops / rates.matmuls + activations / rates.memory, activations),
            unfactored=Cost(unfactored / rates.memory, unfactored),
            room=ROOM_ON_CPUS if hardware.is_cpu else ROOM * hardware.usable_memory,
        )


def mean_microbatches(sample: NormalDist, width: int) -> float:
    """Returns the mean of ⌈n / `width`⌉ over the sizes n of a `sample`."""
    certain = max(int((sample.mean - 5 * sample.stdev) / width), 0)
    starts = range(certain * width, math.ceil(sample.mean + 5 * sample.stdev), width)
    return certain + sum(1 - sample.cdf(start + 0.5) for start in starts)


def _unfused(program: Jaxpr, runs: int = 1) -> Iterator[tuple[JaxprEqn, int]]:
    """Yields each equation that starts a kernel, and how often it runs."""
    for equation in program.eqns:
        if equation.primitive.name.startswith(UNFUSED):
            yield equation, runs
            continue
        for body in jaxprs_in_params(equation.params):
            yield from _unfused(body, runs * equation.params.get("length", 1))


def _unfactored(program: Jaxpr, batch: Sequence[Var]) -> set[Var]:
    """Returns the arrays at which the factors of a gradient end: the weights of experts, what all
    turns of a loop read, and results of weights alone, as in `mask * w` or a penalty."""
    found = set[Var]()
    for equation in equations_of(program):
        if equation.primitive.name.startswith("ragged_dot"):
            found.update(variables(equation.invars[1:2]))
        for body in bodies_of(equation, ("scan", "while")):
            found.update(variables(body.split(equation.invars).constants))

    def note(equation: JaxprEqn, result: Var, sources: int) -> int:
        if sources == WEIGHTS and equation.primitive.name not in MOVES:
            found.add(max(variables([result, *equation.invars]), key=lambda x: _size([x])))
        return sources

    inputs = [BATCH if each in batch else WEIGHTS * is_float(each) for each in program.invars]
    follow_sources(program, inputs, 0, note, calls=WITH_BODIES)
    return found


def _size(arrays: Iterable[Atom]) -> int:
    """Returns the bytes of some arrays in float32."""
    return 4 * sum(math.prod(shape(array)) for array in arrays)
