"""Lets a few programs take clients with any number of examples, and sequences of any length.

    a short last batch       runs in one masked copy of the step
    another sequence length  is padded to the length of `init` times a power of two, and masked

A user's loss has no mask of its own, so no padding may reach its results. Each new shape of a batch
is therefore traced. If masks are not proven for it, it gets its own copy of the step, or its own
program. That choice follows from the round alone, so a resume repeats it.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from research.base import Tree
from research.communication.collective import DEVICE
from research.errors import UserError, in_one_line, place_of_error
from research.methods.state import Batch
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import equations_of, pruned
from research.parallel.jaxprs.surroundings import OUTERMOST, Padding
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.local_steps.masks import can_mask, masked
from research.parallel.local_steps.sizes import Outline, SizeInputs

MOST_MASKED = 2**29
"""Number of entries that a masked step may compute. It has no microbatches, remat or kernels."""
SHORTEST_ROOM = 16
"""Number of positions below which a shorter program saves less time than it takes to compile."""
WAY = "way"
"""The entry of the examples that has the number of their batch's `Way`, and then its sizes."""

Lengths = tuple[tuple[int, ...], ...]
"""The shapes of an example's arrays, in the order of the step's inputs."""
OnBatch = Callable[[LocalStep, dict[int, jax.Array]], Tree]
"""`on_batch(local, examples)` runs a local step."""


class BatchShape(NamedTuple):
    """The number of examples in a batch, and their shapes."""

    rows: int
    lengths: Lengths

    def of_arrays(self) -> list[tuple[int, ...]]:
        return [(self.rows, *lengths) for lengths in self.lengths]


class Masks(NamedTuple):
    """The numbers of a step that differ for a batch of the `twin` shape."""

    twin: BatchShape
    inputs: SizeInputs


class Way(NamedTuple):
    """A copy of the step for so many `rows`. With `masks`, it takes smaller batches too."""

    rows: int
    masks: Masks | None = None


class Route(NamedTuple):
    """The way for batches of one shape, with the values of its inputs."""

    way: Way
    sizes: Sequence[int] | np.ndarray = ()


class Fit(NamedTuple):
    """How a client enters a program."""

    room: Lengths
    """The shapes to which its examples are padded."""
    routes: Mapping[int, Route]
    """The route for each size of its batches, in their order."""


class ShapesOfStep:
    """Fits clients to the programs of a `local` step, which has the shapes of `init`."""

    def __init__(self, local: LocalStep):
        self._local = local
        self._usual = lengths_in(local)
        self.fit = cache(self._fit)
        self._route = cache(self._new_route)
        self._masks = cache(self._new_masks)

    def _fit(self, lengths: Lengths, batch_sizes: tuple[int, ...], masks_all: bool) -> Fit:
        """With `masks_all`, even a whole batch takes the masked copy of the step."""
        batches = [BatchShape(rows, lengths) for rows in batch_sizes]
        for room in self._rooms(lengths):
            routes = {batch.rows: self._route(batch, room, masks_all) for batch in batches}
            if all(routes.values()):  # as they are without padding, in the last room
                break
        return Fit(room, cast(dict[int, Route], routes))

    def _rooms(self, lengths: Lengths) -> Iterator[Lengths]:
        """Yields the shapes that may hold examples with these `lengths`, the best ones first."""
        local = self._local
        # The model's checks would see the padding, and XLA may fail at a gather of split positions.
        if not local.plan.has_checks and local.mesh.size == local.mesh.shape[DEVICE]:
            room = jax.tree.map(_room_for, lengths, self._usual)
            yield room
            # JAX leaves out `table[:length]` for the whole table, so that trace may be unlike all.
            yield jax.tree.map(lambda size, most: max(size, most - 1), lengths, room)
        yield lengths

    def _new_route(self, batch: BatchShape, room: Lengths, masks_all: bool) -> Route | None:
        whole = self._local.rows
        is_padded = batch.lengths != room
        shorter = _twin_lengths(batch.lengths, room)
        options = []  # the rows of a way, with the shape of its twin
        if whole > 1 and (is_padded or masks_all or batch.rows < whole):
            options.append((whole, BatchShape(2 * whole, shorter)))
        if is_padded:
            options.append((batch.rows, BatchShape(batch.rows, shorter)))
        traced = cache(partial(self._traced, batch))
        for rows, twin in options:
            masks = self._masks(BatchShape(rows, room), twin)
            if masks is not None and (program := traced()) is not None:
                sizes = masks.inputs.values_in(program)
                if sizes is not None:
                    return Route(Way(rows, masks), sizes)
        return None if is_padded else Route(Way(batch.rows))

    def _new_masks(self, room: BatchShape, twin: BatchShape) -> Masks | None:
        program = self._traced(room)
        if program is None or _num_entries(program) > MOST_MASKED:
            return None
        other = self._traced(twin)
        if other is None:
            return None
        usual, in_twin = Outline(program), Outline(other)
        if not (usual.is_like(in_twin) and can_mask(program, other)):
            return None
        if room.lengths != twin.lengths and not self._have_same_results(program, other):
            return None
        return Masks(twin, SizeInputs(usual, in_twin))

    def _have_same_results(self, program: Jaxpr, twin: Jaxpr) -> bool:
        """Returns whether no shape of a result follows the lengths, and no value that a round
        takes from a step without masks, such as a counter."""
        local = self._local
        outputs = enumerate(local.roles.outputs)
        unmasked = {number for position, number in outputs if not local.results.is_metric(position)}
        needed = [number in unmasked for number in range(len(program.outvars))]
        first, second = (Outline(pruned(each, needed)[0]).numbers for each in (program, twin))
        return first == second and [*map(shape, program.outvars)] == [*map(shape, twin.outvars)]

    def _traced(self, batch: BatchShape) -> Jaxpr | None:
        try:
            return self._local.program_for(batch.of_arrays())
        except Exception:  # the user's code may refuse a size in any way, which its copy reports
            return None


def lengths_in(local: LocalStep) -> Lengths:
    """Returns the shapes of the examples that a `local` step takes."""
    shapes = {number: local.input_shapes[number].shape for number in local.batch_axes}
    axes = sorted(local.batch_axes.items())
    return tuple(shapes[number][:axis] + shapes[number][axis + 1 :] for number, axis in axes)


def _room_for(size: int, usual: int) -> int:
    """Returns the smallest length that holds `size`, of `usual` times a power of two. So a model
    that takes no longer sequences than those of `init` never gets any."""
    least = max(size, min(usual, SHORTEST_ROOM))
    return math.ceil(usual * 2.0 ** math.ceil(math.log2(least / usual))) if usual else size


def _twin_lengths(lengths: Lengths, room: Lengths) -> Lengths:
    """Returns lengths below the `room` for all padded axes. Axes with equal padding, such as those
    of tokens and labels, keep their difference."""
    pairs = zip(jax.tree.leaves(lengths), jax.tree.leaves(room), strict=True)
    padded = [(most - size, most) for size, most in pairs if size < most]
    paddings = [*dict.fromkeys([0, *(padding for padding, _ in padded)])]
    stride = max(min((most for _, most in padded), default=0) // (2 * len(paddings)), 1)

    def shortened(size: int, most: int) -> int:
        return most - stride * paddings.index(most - size)

    return jax.tree.map(shortened, lengths, room)


def _num_entries(program: Jaxpr) -> int:
    results = (result for equation in equations_of(program) for result in equation.outvars)
    return sum(math.prod(shape(result)) for result in results)


@jax.tree_util.register_static
@dataclass(frozen=True)
class Ways:
    """The ways in which a program takes batches."""

    ways: tuple[Way, ...] = ()
    """The copies of the step, in descending order of their rows."""
    first: int = 0
    """The number by which batches name the first one."""

    def with_more(self, ways: Sequence[Way]) -> "Ways":
        distinct = dict.fromkeys([*self.ways, *ways])
        return Ways(tuple(sorted(distinct, key=lambda way: -way.rows)))

    def split(self, rows: int) -> tuple["Ways", "Ways"]:
        """Returns the ways with so many `rows`, and the shorter ones."""
        count = sum(way.rows == rows for way in self.ways)
        return Ways(self.ways[:count]), Ways(self.ways[count:], first=count)

    def entries(self, routes: Sequence[Route], counts: Sequence[int]) -> Batch:
        """Returns the entry `WAY` of some examples, of which so many in a row take each route."""
        if self.ways == (Way(self.ways[0].rows),):
            return {}
        width = max(len(way.masks.inputs.names) if way.masks else 0 for way in self.ways)
        table = np.zeros((len(routes), 1 + width), jnp.result_type(int))
        for row, (way, sizes) in zip(table, routes, strict=True):
            row[0] = self.ways.index(way)
            row[1 : 1 + len(sizes)] = sizes
        return {WAY: np.repeat(table, counts, axis=0)}

    def run(self, local: LocalStep, on_batch: OnBatch, batch: Batch, runs_all: bool) -> Tree:
        """Returns the results for a `batch` without its padding, by the way that it names."""
        examples = {number: batch[str(number)] for number in sorted(local.batch_axes)}

        def by_way(way: Way) -> Tree:
            first = {number: array[: way.rows] for number, array in examples.items()}
            if way.masks is not None:
                return _with_masks(local, on_batch, first, way.masks, batch[WAY][0, 1:])
            if way.rows == local.rows:
                return on_batch(local, first)
            return _as_short_copy(local, on_batch, first, way.rows)

        branches = [partial(by_way, way) for way in self.ways]
        if len(branches) == 1:
            return branches[0]()
        index = batch[WAY][0, 0] - self.first
        if runs_all:
            return jax.tree.map(partial(jax.lax.select_n, index), *(each() for each in branches))
        return jax.lax.switch(index, branches)


def _as_short_copy(
    local: LocalStep, on_batch: OnBatch, examples: dict[int, jax.Array], rows: int
) -> Tree:
    try:
        # A short batch is too rare to be compiled with lists of tokens.
        with OUTERMOST(OUTERMOST.value._replace(padding=Padding.COMPUTED)):
            return on_batch(local, examples)
    except (TypeError, ValueError) as error:
        raise UserError(
            f"the step fails for a last batch of {rows} examples ({in_one_line(error)}): "
            f"give each client a multiple of {local.rows} examples"
        ).at(place_of_error(error)) from error


def _with_masks(
    local: LocalStep,
    on_batch: OnBatch,
    examples: dict[int, jax.Array],
    masks: Masks,
    sizes: jax.Array,
) -> Tree:
    trace = make_jaxpr(partial(on_batch, local.on_one_device()), return_shape=True)
    program, shapes = trace(examples)
    pairs = zip(examples.items(), masks.twin.of_arrays(), strict=True)
    twin, _ = trace({number: jnp.zeros_like(x, shape=other) for (number, x), other in pairs})
    # The algorithm has added equations to those that were proven.
    usual, in_twin = Outline(program), Outline(twin)
    is_proven = usual.is_like(in_twin) and can_mask(program, twin)
    if not (is_proven and {*SizeInputs(usual, in_twin).names} <= {*masks.inputs.names}):
        raise UserError(
            "the step has another program within a round, which cannot be masked: give each client "
            f"a multiple of {local.rows} examples, with the lengths of those of `init`"
        )
    results = masked(masks.inputs.given(sizes), program, twin, *examples.values())
    return jax.tree.unflatten(jax.tree.structure(shapes), results)
