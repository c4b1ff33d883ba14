"""Runs any function on pipeline stages, each of which has other pieces of its program.

    trace for a microbatch → cut → send the weights to their stages → executor → gradients back

A message has the values that cross a cut, in slots by their types. Each piece adds the terms and
the report that it computes itself, so nothing precedes the first piece or follows the last one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Var
from jax.tree_util import KeyPath

from research.base import Tree
from research.parallel.jaxprs.graph import connected
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.jaxprs.side_effects import pure_program, with_effects
from research.parallel.layer_stacks.counters import with_scanned_stacks
from research.parallel.layer_stacks.remat import REMAT_POLICIES
from research.parallel.pipelines import executor
from research.parallel.pipelines.cuts import Values, as_received, as_sent
from research.parallel.pipelines.flat import FlatProgram
from research.parallel.pipelines.kinds import shared_slots, type_of_value
from research.parallel.pipelines.packing import Arrays, Item, Packing, Shards
from research.parallel.pipelines.parts import total_of
from research.parallel.pipelines.pieces import Piece, cut_into
from research.parallel.pipelines.pipeline import (
    Batch,
    Gradients,
    StageContext,
    StagedModel,
    Sums,
    on_current_mesh,
    on_stages,
    zeros,
)
from research.parallel.pipelines.recomputation import Remat, with_remat
from research.parallel.pipelines.schedules import IDLE, Schedule
from research.parallel.spmd.fsdp import gather_parameter
from research.parallel.spmd.layout import with_embed


class Uncut(NamedTuple):
    """A pure function with its weights."""

    function: Callable[[Tree, Tree, Batch], Tree]
    """`function(trained, frozen, batch)` returns (terms, report)."""
    weights: tuple[Tree, Tree]
    """The trained and the frozen weights."""
    stored: tuple[Tree, Tree]
    """Their shapes and shardings."""
    remat: str | None


@dataclass(frozen=True)
class _Spread:
    """The weights of a tree that `stage` splits. All stages have the few others."""

    tree: Tree
    forms: dict[KeyPath, Shards]

    @classmethod
    def of(cls, tree: Tree, stored: Tree) -> "_Spread":
        placed = dict(jax.tree.leaves_with_path(stored))
        forms = {
            path: Shards.of(w, placed.get(path)) for path, w in jax.tree.leaves_with_path(tree)
        }
        return cls(tree, {path: form for path, form in forms.items() if form})

    def split(self, tree: Tree) -> tuple[list[Tree], Tree]:
        """Returns the leaves of a like `tree` for these weights, and the tree of the others."""
        leaves = dict(jax.tree.leaves_with_path(tree))
        others = jax.tree.map_with_path(lambda path, x: None if path in self.forms else x, tree)
        return [leaves[path] for path in self.forms], others

    def joined(self, spread: Sequence[Tree], others: Tree) -> Tree:
        """Inverts `split`."""
        leaves = dict([*jax.tree.leaves_with_path(others), *zip(self.forms, spread, strict=True)])
        return jax.tree.map_with_path(lambda path, _: leaves[path], self.tree)

    def shards(self) -> Arrays:
        weights, _ = self.split(self.tree)
        return [*map(Shards.separate, self.forms.values(), weights)]


def in_pieces(model: Uncut, schedule: Schedule, batch: Batch, by_device: bool) -> tuple[Tree, Tree]:
    """Returns the gradient of the `batch`, or None without a backward pass, and the report. The
    `schedule` must skip idle passes. See `on_stages` for `by_device`."""
    trained, frozen = map(_Spread.of, model.weights, model.stored)
    has_backward = (schedule.backward != IDLE).any()

    def on_device(context: StageContext) -> tuple[Gradients, Tree]:
        pieces = _Pieces(model, trained, frozen, context)
        of_trained, of_frozen = pieces.packings
        with_rows = context._replace(
            layers=of_trained.to_stages(context.layers), frozen=of_frozen.to_stages(context.frozen)
        )
        gradients, results = executor.run(pieces.staged(), with_rows)
        if not has_backward:
            return gradients, results
        of_shards = of_trained.from_stages(gradients.layers, context.layers)
        return gradients._replace(layers=of_shards), results

    _, shared = trained.split(trained.tree)
    gradients, (report, _) = on_stages(
        on_device, schedule, trained.shards(), frozen.shards(), shared, batch, by_device
    )
    if not has_backward:
        return None, report
    spread = [*map(Shards.join, trained.forms.values(), gradients.layers)]
    return trained.joined(spread, gradients.shared), report


class _Pieces:
    """The pieces of a function, for the microbatches of one device."""

    def __init__(self, model: Uncut, trained: _Spread, frozen: _Spread, context: StageContext):
        # Trace the function, and name its inputs and outputs.
        arguments = *zeros(model.weights), context.microbatch(0)
        traced, shapes = pure_program(model.function, *arguments)
        inputs = jax.tree.unflatten(jax.tree.structure(arguments), traced.invars)
        parameters, fixed, batch = map(jax.tree.leaves, inputs)
        traced = with_scanned_stacks(traced, [*parameters, *fixed])
        program = FlatProgram(traced, batch, [*parameters, *fixed])
        self._program = program
        self._remat = _remat_on_stage(model.remat, context.schedule, program)
        self._results = jax.tree.unflatten(jax.tree.structure(shapes), program.outputs)
        terms, _ = self._results

        spread_trained, shared = trained.split(inputs[0])
        spread_frozen, shared_frozen = frozen.split(inputs[1])
        self._spread = spread_trained, spread_frozen
        self._given = jax.tree.leaves((shared, shared_frozen, batch))
        self._shared_frozen = jax.tree.map(on_current_mesh, frozen.split(frozen.tree)[1])
        forms = *trained.forms.values(), *frozen.forms.values()
        self._forms = dict(zip([*spread_trained, *spread_frozen], forms, strict=True))

        # Cut it.
        with_rows = {weight for weight, form in self._forms.items() if not form.split[0]}
        self._pieces = cut_into(
            program, context.schedule.chunks.size, parameters, undivided=program.weights - with_rows
        )
        self.packings = [self._packing(weights, context) for weights in self._spread]
        """The packings of the trained and of the frozen weights."""

        # Give each value that crosses a cut a slot.
        crossing = [*(program.live_at(piece.equations.start) for piece in self._pieces), []]
        self._slots, numbers = shared_slots(crossing, type_of_value)
        pairs = zip(numbers, crossing, strict=True)
        self._messages = [dict(zip(*pair, strict=True)) for pair in pairs]
        """The values before each piece and after the last one, by their slots."""
        equations = [*program.free, *program.bound]
        self._differentiated = connected(equations, parameters)
        self._differentiated &= connected(equations, jax.tree.leaves(terms), backward=True)

    def _packing(self, weights: list[Var], context: StageContext) -> Packing:
        items = [[*_items(piece, weights).values()] for piece in self._pieces]
        return Packing([self._forms[weight] for weight in weights], items, context)

    def staged(self) -> StagedModel:
        """Returns the pieces as the executor takes them."""
        return StagedModel(
            embed=lambda shared, batch: self._message(0, {}),
            run=[partial(self._run, number) for number in range(len(self._pieces))],
            loss=lambda shared, x, batch, select: Sums(jnp.float32(0), ()),
            loss_axis=None,
        )

    def _run(
        self,
        number: int,
        shared: Tree,
        rows: tuple[Arrays, Arrays],
        x: Values,
        batch: Batch,
        _: jax.Array,
    ) -> tuple[Values, Sums]:
        """Returns the message after piece `number`, and its share of the results."""
        piece = self._pieces[number]
        received = {
            variable: as_received(self._as_in_whole(variable, x[slot]), variable)
            for slot, variable in self._messages[number].items()
        }
        given = jax.tree.leaves((shared, self._shared_frozen, batch))
        known = dict(zip(self._given, given, strict=True)) | self._weights(number, rows) | received
        wanted = [*self._messages[number + 1].values(), *piece.outputs]
        run = partial(self._program.evaluate, piece.equations, known, wanted)
        data = batch, [*received.values()]
        arrays = with_remat(run, data, self._remat) if self._remat else run()
        values = dict(zip(wanted, arrays, strict=True))

        def own(output: Var) -> jax.Array:
            like = shape_of(output)
            if output in piece.outputs:
                return jax.lax.convert_element_type(values[output], like.dtype)
            return zeros(like)

        terms, report = jax.tree.map(own, self._results)
        return self._message(number + 1, values), Sums(total_of(terms), report)

    def _message(self, number: int, values: dict[Var, jax.Array]) -> Values:
        """Returns the message for piece `number`."""
        message = [as_sent(None, slot) for slot in self._slots]
        for slot, variable in self._messages[number].items():
            message[slot] = self._as_in_whole(variable, as_sent(values[variable], variable))
        return tuple(message)

    def _as_in_whole(self, variable: Var, array: jax.Array) -> jax.Array:
        """Stops a gradient that the whole program lacks. A cotangent of 0 could become NaN."""
        return array if variable in self._differentiated else jax.lax.stop_gradient(array)

    def _weights(self, number: int, rows: tuple[Arrays, Arrays]) -> dict[Var, jax.Array]:
        """Returns the weights of piece `number`, from the trained and the frozen `rows`."""
        piece = self._pieces[number]
        values = {}
        for packing, weights, packed in zip(self.packings, self._spread, rows, strict=True):
            arrays = packing.unpacked(packed, number)
            for variable, item in _items(piece, weights).items():
                array = self._gathered(variable, arrays[item], self._forms[weights[item.number]])
                like = shape_of(variable)
                values[variable] = array.astype(like.dtype).reshape(like.shape)
        return values

    def _gathered(self, variable: Var, weight: jax.Array, form: Shards) -> jax.Array:
        """Returns a `weight` that is whole over `fsdp`. A scan gathers one layer at a time."""
        axes = with_embed(form.spec_on_stage)
        if "embed" not in axes:
            return weight
        program = self._program
        readers = [each for each in (*program.free, *program.bound) if variable in each.invars]
        if any(reader.primitive.name == "scan" for reader in readers):
            return weight
        if {reader.params.get("new_dtype") for reader in readers} == {jnp.dtype(jnp.bfloat16)}:
            weight = jax.lax.optimization_barrier(weight.astype(jnp.bfloat16))
        return gather_parameter(weight, axes)


def _items(piece: Piece, weights: list[Var]) -> dict[Var, Item]:
    """Returns the values that a `piece` takes from some `weights`."""
    numbers = {weight: number for number, weight in enumerate(weights)}
    return {
        variable: Item(numbers[portion.weight], portion.rows)
        for variable, portion in piece.weights.items()
        if portion.weight in numbers
    }


def _remat_on_stage(name: str | None, schedule: Schedule, program: FlatProgram) -> Remat | None:
    has_prints = any(with_effects(program.bound))  # a checkpoint would repeat them
    if name == "none" or (name is None and has_prints):
        return None
    if name is None:  # copying a norm's result into a slot and back takes longer than computing it
        return Remat(REMAT_POLICIES["dots"], copies=None)
    return Remat(REMAT_POLICIES[name], copies=schedule.max_saved)
