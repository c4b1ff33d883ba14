"""Warns of a compiled step that sends far more than its mesh needs.

XLA's partitioner propagates shardings, and does not minimize communication. So it may gather the
batch in place of a weight. For each microbatch, a device needs to send about this much at most:

    data      2 × its gradients                 one all-reduce
    fsdp      3 × the weights                   two all-gathers and a reduce-scatter
    tensor    the results of its matmuls        an all-reduce for every second one
    expert    the same                          its tokens, there and back
    stage     the same                          the values that cross its cuts
    context   the same for every 4 devices      the keys and values of all devices

The last four may also carry the gradients, and the matrices of an optimizer such as Muon. Weights
count in the dtype in which they are stored. What replicas send is their algorithm's choice.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax
from jax.stages import Compiled

from research.base import Tree
from research.hosts.group.log import errors_as_warnings, warn_of_cost
from research.parallel.compiling.collectives import Collective, collectives, wire_share
from research.parallel.compiling.flops import flops_of
from research.parallel.compiling.hlo import HloProgram, parse
from research.parallel.compiling.origins import Origins
from research.parallel.spmd.layout import axes_of_spec, bytes_per_device

FAR_MORE = 2.5
"""Factor over the formulas from which a step gets a warning. A second forward pass, a reference
model or Muon may rightly double the bytes."""
SMALLEST_EXCESS = 10**9
"""Number of needless bytes that are worth a warning."""
SMALL_STEP = 10**9
"""Number of multiplications below which the cost of a step is not worth a warning."""
FEW_TEMPORARIES = 2**26
"""Bytes of temporary memory below which a program is not worth the time to read it."""


class Needs(NamedTuple):
    """The sizes from which the formulas compute the bytes of a step."""

    mesh: Mapping[str, int]
    trained: Tree
    """The shapes and shardings of the gradients."""
    frozen: Tree
    microbatches: int
    batches: int
    """Number of batches for which a device computes the loss in one step. A step that never does,
    such as a sampler, may still gather the weights once."""

    def for_weights(self) -> float:
        """Returns the bytes that a device sends over `data` and `fsdp`."""
        over_fsdp = self._for_gathering({"fsdp", "context"})
        # The same all-reduce adds the gradients of all these devices.
        copies = self.mesh["data"] * self.mesh["expert"] * self.mesh["context"]
        over_data = bytes_per_device(self.trained) * wire_share("all-reduce", copies)
        return self._passes() * (over_fsdp + over_data)

    def over(self, axes: tuple[str, ...], results_of_matmuls: int) -> float:
        """Returns the bytes that a device sends over some `axes` without `data` and `fsdp`."""
        gradients = bytes_per_device(self.trained)
        if axes == ("tensor",):
            return results_of_matmuls + max(self.batches, 1) * gradients
        devices = math.prod(self.mesh[axis] for axis in axes)
        of_weights = self._passes() * gradients * wire_share("all-reduce", devices)
        if "context" in axes:
            of_weights += self._passes() * self._for_gathering({"context"})
        if "stage" in axes:  # a step sends the layers to their stages
            of_weights += max(self.batches, 1) * devices * bytes_per_device(self.frozen)
        # Keys and values are a twelfth of the results. Three passes send those of all devices.
        copies = max(self.mesh["context"] / 4, 1) if "context" in axes else 1
        return copies * results_of_matmuls + of_weights

    def _for_gathering(self, axes: set[str]) -> float:
        """Returns the bytes of two all-gathers and a reduce-scatter of the weights over `axes`."""
        total = 0.0
        for shard in jax.tree.leaves((self.trained, self.frozen)):
            split = axes.intersection(axes_of_spec(shard.sharding.spec))
            parts = math.prod(self.mesh[axis] for axis in split)
            # The gradient of a weight that `fsdp` replicates is still reduced over that axis.
            devices = max(parts, self.mesh["fsdp"] if "fsdp" in axes else 1)
            total += 3 * bytes_per_device(shard) * parts * wire_share("all-gather", devices)
        return total

    def _passes(self) -> int:
        of_batch = self.microbatches + self.mesh["stage"] - 1  # idle stages may run dummy passes
        return max(self.batches * of_batch, 1)


def warn_of_traffic(compiled: Compiled, needs: Needs) -> None:
    """Prints the warnings of `excess_traffic`, but does not read a small program."""
    if all(size == 1 for axis, size in needs.mesh.items() if axis != "replica"):
        return
    with errors_as_warnings("the bytes that the step sends were not checked"):
        memory = compiled.memory_analysis()
        if memory and memory.temp_size_in_bytes >= FEW_TEMPORARIES:
            for warning in excess_traffic(parse(str(compiled.as_text())), needs):
                warn_of_cost(warning)


def excess_traffic(program: HloProgram, needs: Needs) -> Iterator[str]:
    """Yields a warning for each group of mesh axes that carries far too much."""
    of_batch = []
    by_axes = defaultdict(list)
    for message in collectives(program, needs.mesh, one_branch=True):
        if "replica" in message.axes:
            continue
        if {"data", "fsdp"} & {*message.axes}:
            of_batch.append(message)
        else:
            by_axes[message.axes].append(message)
    yield from _warning(program, of_batch, needs.for_weights(), has_loss=needs.batches > 0)
    results = _results_of_matmuls(program) if by_axes else 0
    for axes, messages in by_axes.items():
        yield from _warning(program, messages, needs.over(axes, results))


def _results_of_matmuls(program: HloProgram) -> int:
    """Returns the bytes that the matmuls of one device write in a step."""
    matmuls = (v for v in program.visits() if flops_of(v.instruction, v.computation))
    return sum(matmul.times * matmul.instruction.arrays[0].bytes for matmul in matmuls)


def _warning(
    program: HloProgram, messages: list[Collective], needed: float, has_loss: bool = True
) -> Iterator[str]:
    sent = sum(message.total for message in messages)
    if sent < FAR_MORE * needed or sent - needed < SMALLEST_EXCESS:
        return
    origins = Origins(program)
    by_place: dict[str, float] = defaultdict(float)
    for message in messages:
        computation = program.computations[message.computation]
        origin = origins.of_collective(computation, computation.instructions[message.instruction])
        by_place[origin.line or origin.parameter or "an unknown line"] += message.total
    place = max(by_place, key=by_place.__getitem__)
    largest = max(messages, key=lambda message: message.total)
    fix = "unless the loss needs that array whole, keep it sharded with `research.layers.constrain`"
    loop = f"a loop gathers an array {largest.calls:,} times"
    is_repeated = largest.kind == "all-gather" and largest.calls > 1
    if is_repeated and not has_loss:
        fix = (
            f"{loop}, so gather the weights once before the loop, with "
            "`jax.lax.with_sharding_constraint(weights, jax.P())`"
        )
    elif is_repeated and largest.axes == ("context",):
        fix = (
            f"{loop}, so let `context` split another dimension there, such as the heads, with "
            "`jax.lax.with_sharding_constraint`"
        )
    yield (
        f"a device sends {sent / 1e9:,.1f} GB over `{' × '.join(largest.axes)}` in each step, "
        f"where {needed / 1e9:,.1f} GB should do, and {by_place[place] / 1e9:,.1f} GB of them for "
        f"{place}: {fix}"
    )
