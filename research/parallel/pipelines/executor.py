"""Runs any pipeline schedule as one program on all stages.

    orders of F, B, W → table [tick, stage] → slots and messages → a scan over the ticks

In a tick, each stage runs its own passes, and then all stages send and receive together. A stage
skips a pass by a loop of 0 or 1 turns: unlike a branch, that never copies a buffer. In a
schedule *in lockstep*, all stages run the same passes instead, and idle ones discard the results.
Unequal pieces each have their own loops of 0 or 1 turns, and share buffers of equal types.

Communication over `stage`, with activations of A bytes per microbatch, and t devices of `tensor`:

    A / t         from each chunk to the next, and as much backward; in lockstep in every tick. The
                  receivers gather their shares (Narayanan et al. 2021, arXiv:2104.04473, §4.1).
    A·(S-1)/S     per microbatch, from the last stage to the others, and as much backward. Each
                  stage computes logits and loss for its part of the examples or tokens, so that
                  all stages share the work of the head.
    gradients     of the parameters that all stages have (embedding, last norm, head): one
                  all-reduce per step

If a schedule runs a chunk on another stage than the one that stores it, its weights go there before
the first tick, and their gradients return after the last one.

The names of scopes tell `research.cost` how often a loop or a branch runs.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import Jaxpr

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.pipelines.kinds import shared_slots
from research.parallel.pipelines.passes import TwoPasses, delay_weights
from research.parallel.pipelines.pipeline import (
    Gradients,
    StageContext,
    StagedModel,
    Sums,
    add_gradient,
    as_activations,
    as_shares,
    at,
    distribute,
    empty_sums,
    has_gradient,
    map_rows,
    sums_and_rows,
    with_rows,
    zero_unless,
    zeros,
)
from research.parallel.pipelines.ticks import EXAMPLE, Route, Task, Ticks
from research.parallel.spmd.layout import constrain_only, is_split
from research.parallel.spmd.mesh import platform

OF_LAYERS = "forward", "backward", "weights"
"""The passes through a chunk: F, B and W."""


class Carry(NamedTuple):
    """State of a stage between two passes."""

    values: Tree  # [slots, rows, ...]: activations and their gradients, which wait for a pass
    saved: dict[str, list[jax.Array]]  # [slots, ...] each: the residuals of each pass
    gradients: Gradients
    reports: dict[str, Tree]  # sums that the layers and the loss report


class _Place(NamedTuple):
    """The buffer in which an array waits between B and W."""

    owner: str  # the pass, "forward" or "backward", among whose residuals it is
    number: int

    def slot(self, task: Task) -> jax.Array:
        return task.saved if self.owner == "forward" else task.kept


class _Turn(NamedTuple):
    """Results of a pass."""

    carry: Carry
    message: Tree  # for another stage; None unless the pass runs layers


class _LayerInputs(NamedTuple):
    """Inputs of a chunk of layers that get no gradient."""

    microbatch: jax.Array
    frozen: Tree
    first_layer: jax.Array


_Linearized = tuple[Tree, Callable[[Tree], Tree] | None]
"""The results of a part of the model, and its backward pass if it has one."""


def run(model: StagedModel, context: StageContext) -> tuple[Gradients, Tree]:
    """Returns this device's share of the gradients, and of the reports of the layers and of the
    loss. Without a backward pass, there are no gradients.
    """
    homes = context.schedule.homes
    layers, frozen = _moved((context.layers, context.frozen), homes)
    loop = _Loop(model, context._replace(layers=layers, frozen=frozen))
    carry = loop.start()
    for ticks, names in loop.ticks.phases():
        numbers = jnp.arange(ticks.start, ticks.stop, dtype=jnp.int32)
        carry, _ = jax.lax.scan(partial(loop.tick, ticks, names), carry, numbers)
    gradients = carry.gradients._replace(layers=_moved(carry.gradients.layers, homes.argsort()))
    return gradients, (carry.reports["forward"], carry.reports["loss"])


def skips_partitioned_passes(program: Jaxpr) -> bool:
    """Returns whether a traced program has a pass that stages skip, and that XLA partitions."""
    for equation in equations_of(program):
        is_loop = equation.primitive.name == "while"
        if is_loop and "alone/runs_" in jax_internals.scopes_of(equation):
            mesh = jax_internals.mesh_of(equation)
            if any(mesh.shape[axis] > 1 for axis in mesh.auto_axes):
                return True
    return False


class _Loop:
    """The ticks of one device."""

    def __init__(self, model: StagedModel, context: StageContext):
        self.context = context
        self.ticks = Ticks(context.schedule)
        pieces = [None] if callable(model.run) else range(len(model.run))
        self.stages = [_Stage(model, context, self.ticks, piece) for piece in pieces]
        self.residual_shapes: dict[str, list[ShapedArray]] = {}
        self.buffers: dict[str, list[list[int]]] = {}
        """For each pass and piece, the numbers of the buffers that hold its residuals."""
        for name in self.stages[0].residual_shapes:
            shapes = [stage.residual_shapes[name] for stage in self.stages]
            self.residual_shapes[name], self.buffers[name] = shared_slots(
                shapes, lambda array: (array.shape, array.dtype)
            )

    def start(self) -> Carry:
        """Returns the state before the first tick."""

        def slots(name: str, shapes: Tree) -> Tree:
            size = self.ticks.sizes[name]
            return jax.tree.map(lambda x: jnp.zeros((size, *x.shape), x.dtype), shapes)

        stage = self.stages[0]
        gradients = Gradients((), ())
        if stage.trains:
            gradients = empty_sums(Gradients(self.context.layers, self.context.shared))
        saved = {name: slots(name, shapes) for name, shapes in self.residual_shapes.items()}
        _, layer_sums = stage.layers.result
        _, loss_sums = stage.head.result
        reports = zeros({"forward": layer_sums.report, "loss": loss_sums.report})
        microbatches = self.context.schedule.microbatches
        reports = map_rows(lambda rows: jax.lax.broadcast(rows, [microbatches]), reports)
        return Carry(slots("values", stage.example), saved, gradients, reports)

    def tick(
        self, loop: range, names: list[str], carry: Carry, tick: jax.Array
    ) -> tuple[Carry, None]:
        """Runs the passes with these `names` in one `tick` of a `loop`, and exchanges messages."""
        messages = {}
        for name in names:
            with jax.named_scope(f"pass_{name}"):
                tick, turn = self._in_turn(name, carry, tick)
            carry = turn.carry
            messages[name] = turn.message
        for route, slots in self.ticks.arrivals.items():
            receivers = self.ticks.receivers(route, loop)
            if receivers.any():
                received = _exchange(messages[route.sender], route, receivers, tick - loop.start)
                slot = jnp.asarray(slots)[tick, self.context.stage]
                carry = carry._replace(values=_stored(carry.values, as_shares(received), slot))
        return carry, None

    def _in_turn(self, name: str, carry: Carry, tick: jax.Array) -> tuple[jax.Array, _Turn]:
        """Runs a pass of the piece that is due, if any. See `_Stage.in_turn` for the results."""
        message = None
        for number, stage in enumerate(self.stages if name in OF_LAYERS else self.stages[:1]):
            saved = {owner: [*buffers] for owner, buffers in carry.saved.items()}
            used = {owner: self.buffers[owner][number] for owner in saved}
            own = {owner: [saved[owner][n] for n in used[owner]] for owner in saved}
            with nullcontext() if stage.piece is None else jax.named_scope(f"piece_{number}"):
                tick, turn = stage.in_turn(name, carry._replace(saved=own), tick, message)
            for owner, buffers in turn.carry.saved.items():
                for position, buffer in zip(used[owner], buffers, strict=True):
                    saved[owner][position] = buffer
            carry = turn.carry._replace(saved=saved)
            message = turn.message
        return tick, _Turn(carry, message)


class _Stage:
    """The passes of one stage. Each reads a value `x`, and returns the new `Carry` and a value."""

    def __init__(self, model: StagedModel, context: StageContext, ticks: Ticks, piece: int | None):
        self.model = model
        self.context = context
        self.ticks = ticks
        self.piece = piece
        """The only chunk whose layers it runs (None: all chunks have the same program)."""
        self.run_layers = model.run if callable(model.run) else model.run[piece or 0]
        self.skips_idle = context.schedule.skips_idle
        self.trains = "backward" in self.ticks.units
        self.delays_weights = "weights" in self.ticks.units
        self.layer_layout = as_shares if model.splits_tokens else as_activations

        # Each part of the model is traced once, with examples of its arguments.
        index = jnp.int32(0)  # of a microbatch or a round
        self.embedding = TwoPasses(self._linearized_embedding, index)
        embedded, _ = self.embedding.result
        self.example = zeros(embedded)
        """Zeros with the shapes of a value."""
        arguments = (index, self.example)
        self.layers = TwoPasses(self._linearized_layers, *arguments, given=(index,))
        self.head = TwoPasses(self._loss_and_gradients, *arguments)
        self.residual_shapes = {"embed": self.embedding.shapes, "forward": self.layers.shapes}
        if self.delays_weights:
            residuals = zeros(self.layers.shapes)
            gradient = (self.example, jnp.float32(1))
            split = partial(delay_weights, self._through_layers)
            self.split = TwoPasses(split, residuals, gradient, given=(index,))
            """B as its forward pass, and W as its backward pass."""
            self.places, further_shapes = _places(self.split, self.layers.shapes)
            self.residual_shapes["backward"] = further_shapes

    def in_turn(
        self, name: str, carry: Carry, tick: jax.Array, message: Tree
    ) -> tuple[jax.Array, _Turn]:
        """Runs a pass, if this stage has to. Returns `tick`, and the results of the pass. An idle
        stage passes on the `message` of another piece.

        The returned tick depends on the pass. Otherwise XLA may let a stage wait for a message
        before it runs its own pass, so that neighbors work one after the other.
        """
        tasks = self.ticks.tasks[name].copy()  # [ticks, stages, fields of a task]
        columns = Task(*np.moveaxis(tasks, -1, 0))  # views of `tasks`
        is_shared = name == "loss" and self.model.loss_axis is not None
        if is_shared:  # all stages join the last one
            for column in (columns.is_busy, columns.microbatch):
                column[:] = column.max(axis=1, keepdims=True)
        if self.piece is not None and name in OF_LAYERS:
            chunks = np.take_along_axis(self.context.schedule.chunks, columns.round, axis=0)
            columns.is_busy[chunks != self.piece] = 0

        if message is None and _runs_layers(name):
            message = as_shares(self.example)
        if not self.skips_idle:
            return tick, self._run_pass(name, tasks, carry, tick)

        num_turns = jnp.asarray(columns.is_busy)[tick, self.context.stage]  # 0 or 1
        end = tick + num_turns

        def is_due(state: tuple[jax.Array, _Turn]) -> jax.Array:
            now, _ = state
            return now < end

        def take_turn(state: tuple[jax.Array, _Turn]) -> tuple[jax.Array, _Turn]:
            now, before = state
            return now + 1, self._run_pass(name, tasks, before.carry, now)

        scope = f"runs_{columns.is_busy.sum()}_of_{columns.is_busy.size}"
        with jax.named_scope(scope if is_shared else f"alone/{scope}"):  # see `deadlocks.py`
            after, turn = jax.lax.while_loop(is_due, take_turn, (tick, _Turn(carry, message)))
        return after - num_turns, turn

    def _run_pass(self, name: str, tasks: np.ndarray, carry: Carry, tick: jax.Array) -> _Turn:
        """Reads the value of this stage's task, runs the pass, and stores the new value."""
        passes = {
            "embed": self._embed,
            "forward": self._forward,
            "loss": self._loss,
            "backward": self._backward,
            "weights": self._weights,
            "embed_back": self._embed_back,
        }
        task = Task(*jnp.asarray(tasks)[tick, self.context.stage])
        # A stage that skips idle passes is busy here, and Python's True spares it the selections.
        task = task._replace(is_busy=True if self.skips_idle else task.is_busy > 0)
        layout = self.layer_layout if _runs_layers(name) else as_activations
        x = _resharded(at(carry.values, task.source), as_shares, layout)
        carry, value = passes[name](carry, task, x)
        if value is None:
            return _Turn(carry, None)

        value = _resharded(value, layout, as_shares)
        values = _stored(carry.values, value, task.target)
        if name == "embed" and not self.skips_idle:
            values = _stored(values, value, EXAMPLE)
        return _Turn(carry._replace(values=values), value if _runs_layers(name) else None)

    # The passes -----------------------------------------------------------------------------------

    def _embed(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        (embedded, _), residuals = self.embedding.forward(task.microbatch)
        return _with_saved(carry, "embed", residuals, task.saved), embedded

    def _forward(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        result, residuals = self.layers.forward(task.microbatch, x, task.round)
        (y, _), sums = result
        carry = self._with_sums(carry, "forward", sums, task)
        return _with_saved(carry, "forward", residuals, task.saved), y

    def _loss(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        result, _ = self.head.forward(task.microbatch, x)
        (of_shared, of_x), sums = result
        carry = self._with_sums(carry, "loss", sums, task)
        return self._added(carry, task, None, of_shared), of_x

    def _backward(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        residuals = _loaded(carry.saved["forward"], task.saved)
        gradient = (x, jnp.float32(1))  # of the layers' output, and of their term of the objective
        if self.delays_weights:
            (of_weights, of_x), kept = self.split.forward(residuals, gradient, task.round)
            carry = self._with_kept(carry, task, kept)
        else:
            of_weights, of_x = self._through_layers(residuals, gradient, task.round)
        of_layers, of_shared = of_weights
        return self._added(carry, task, of_layers, of_shared), of_x

    def _weights(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, None]:
        kept = [
            _loaded(carry.saved[place.owner][place.number], place.slot(task))
            for place in self.places
        ]
        kept = [_split_by_rows(array, self.example) for array in kept]
        of_layers, of_shared = self.split.backward(kept, None, task.round)
        return self._added(carry, task, of_layers, of_shared), None

    def _embed_back(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, None]:
        residuals = _loaded(carry.saved["embed"], task.saved)
        [of_shared] = self.embedding.backward(residuals, _cotangent(x))
        return self._added(carry, task, None, of_shared), None

    def _through_layers(
        self, residuals: list[jax.Array], gradient: Tree, number: jax.Array
    ) -> tuple[Tree, Tree]:
        """Returns the gradients of the weights and of the input of the chunk in round `number`."""
        of_weights, of_x = self.layers.backward(residuals, _cotangent(gradient), number)
        return of_weights, _as_value(of_x, self.example)

    def _with_kept(self, carry: Carry, task: Task, kept: list[jax.Array]) -> Carry:
        """Stores the arrays that B has `kept` for W."""
        saved = {name: list(buffers) for name, buffers in carry.saved.items()}
        for place, array, residual in zip(self.places, kept, self.split.unchanged, strict=True):
            is_there_already = place.owner == "forward" and place.number == residual
            if not is_there_already:
                buffers = saved[place.owner]
                buffers[place.number] = _stored(buffers[place.number], array, place.slot(task))
        return carry._replace(saved=saved)

    def _with_sums(self, carry: Carry, name: str, sums: Sums, task: Task) -> Carry:
        """Adds the report of a pass."""
        totals, stacks = sums_and_rows(carry.reports[name])
        terms, rows = sums_and_rows(zero_unless(task.is_busy, sums.report))
        rows = jax.tree.map(jnp.add, at(stacks, task.microbatch), rows)
        totals = jax.tree.map(jnp.add, totals, terms)
        report = with_rows(totals, _stored(stacks, rows, task.microbatch))
        return carry._replace(reports=carry.reports | {name: report})

    def _added(self, carry: Carry, task: Task, layers: Tree, shared: Tree) -> Carry:
        """Adds the gradients of a task's `layers` and of the `shared` parameters, unless None.

        An idle stage selects them away here: they need not be 0 for a cotangent of 0.
        """

        def accumulate(add_leaf: Callable[..., jax.Array], terms: Tree, totals: Tree) -> Tree:
            return jax.tree.map_with_path(
                lambda path, term, total: total if term is None else add_leaf(path, total, term),
                zero_unless(task.is_busy, terms),
                totals,
                is_leaf=lambda node: node is None,
            )

        def add_to_round(_: object, total: jax.Array, term: jax.Array) -> jax.Array:
            if len(total) == 1:
                return total + term[None]
            return _stored(total, at(total, task.round) + term, task.round)

        gradients = Gradients(
            layers=accumulate(add_to_round, layers, carry.gradients.layers),
            shared=accumulate(add_gradient, shared, carry.gradients.shared),
        )
        return carry._replace(gradients=gradients)

    # The parts of the model, with their backward passes -------------------------------------------

    def _linearized_embedding(self, microbatch: jax.Array) -> _Linearized:
        def embed(microbatch: jax.Array, shared: Tree) -> tuple[Tree, Tree]:
            x = self.model.embed(shared, self.context.microbatch(microbatch))
            return as_activations(x), ()

        return self._linearized(embed, microbatch, self.context.shared)

    def _linearized_layers(self, microbatch: jax.Array, x: Tree, number: jax.Array) -> _Linearized:
        def run(inputs: _LayerInputs, weights: Tree, x: Tree) -> tuple[Tree, Sums]:
            layers, shared = weights
            batch = self.context.microbatch(inputs.microbatch)
            x = self.layer_layout(x)
            y, sums = self.run_layers(shared, (layers, inputs.frozen), x, batch, inputs.first_layer)
            return (y, sums.objective), sums

        layers, frozen = self.context.round_layers(number)
        if self.piece is None:
            first = self.context.first_layer(number)
        else:  # without a barrier, XLA could unpack the weights of all pieces before the ticks
            layers, frozen, first = jax.lax.optimization_barrier((layers, frozen, number))
        inputs = _LayerInputs(microbatch, frozen, first)
        return self._linearized(run, inputs, (layers, self.context.shared), x)

    def _linearized(
        self, function: Callable[..., tuple[Tree, Tree]], inputs: Tree, *arguments: Tree
    ) -> _Linearized:
        """Returns the two results of `function(inputs, *arguments)`, and the backward pass from the
        first one to the `arguments`."""

        def recompute(inputs: Tree, arguments: Tree, gradient: Tree) -> Tree:
            _, backward, _ = jax.vjp(partial(function, inputs), *arguments, has_aux=True)
            return backward(gradient)

        if not self.trains:
            return function(inputs, *arguments), None
        if self.context.schedule.recomputes:  # the only residuals are then the function's inputs
            return function(inputs, *arguments), jax.tree_util.Partial(recompute, inputs, arguments)
        result, backward, sums = jax.vjp(partial(function, inputs), *arguments, has_aux=True)
        return (result, sums), backward

    def _loss_and_gradients(self, microbatch: jax.Array, y: Tree) -> _Linearized:
        """Returns the gradients with the loss, so that no logits wait for a backward pass."""
        context = self.context
        axis = self.model.loss_axis

        def objective(shared: Tree, y: Tree) -> tuple[jax.Array, Sums]:
            part = distribute(as_activations(y), context, axis)
            batch = context.microbatch(microbatch)
            sums = self.model.loss(shared, part, batch, context.selector(axis))
            return sums.objective, sums

        if not self.trains:
            _, sums = objective(context.shared, y)
            return ((None, None), sums), None
        gradients = jax.grad(objective, (0, 1), has_aux=True, allow_int=True)
        (of_shared, of_y), sums = gradients(context.shared, y)
        return ((of_shared, _as_value(of_y, y)), sums), None


def _runs_layers(name: str) -> bool:
    """Returns whether a pass is F or B. Only their results may go to another stage."""
    return name in ("forward", "backward")


def _cotangent(values: Tree) -> Tree:
    """Returns the gradient in a slot of `values`. That of integers has a type of its own."""
    return jax.tree.map(
        lambda x: x if has_gradient(x) else np.zeros(x.shape, jax.dtypes.float0), values
    )


def _as_value(cotangent: Tree, like: Tree) -> Tree:
    """Inverts `_cotangent`."""
    return jax.tree.map(lambda g, x: g if has_gradient(x) else jnp.zeros_like(x), cotangent, like)


def _places(
    split: TwoPasses, residuals: list[ShapedArray]
) -> tuple[list[_Place], list[ShapedArray]]:
    """Returns the buffer of each array that B leaves for W, and the shapes of further buffers.

    If possible, an array takes the place of a residual that only B has read. XLA for CPUs would
    then copy the whole buffer.
    """
    free = []
    if platform() != "cpu":
        free = [number for number in range(len(residuals)) if number not in split.unchanged]

    def take_free_buffer(array: ShapedArray) -> int | None:
        for number in free:
            if residuals[number].shape == array.shape and residuals[number].dtype == array.dtype:
                free.remove(number)
                return number
        return None

    places = []
    further: list[ShapedArray] = []
    for array, argument in zip(split.shapes, split.unchanged, strict=True):
        is_residual = argument is not None and argument < len(residuals)
        number = argument if is_residual else take_free_buffer(array)
        if number is None:
            places.append(_Place("backward", len(further)))
            further.append(array)
        else:
            places.append(_Place("forward", number))
    return places, further


def _loaded(buffers: Tree, slot: jax.Array) -> Tree:
    def load(buffer: jax.Array) -> jax.Array:
        if len(buffer) == 1:  # or XLA would move the work on it out of the loop of 0 or 1 turns
            buffer, _ = jax.lax.optimization_barrier((buffer, slot))
        return at(buffer, slot)

    return jax.tree.map(load, buffers)


def _split_by_rows(array: jax.Array, activations: Tree) -> jax.Array:
    """Splits the rows of an `array` [layers, rows, ...] that has the shape of the `activations`.

    With `fsdp`, XLA would split W's factors like its results, and reshard all slots in every tick.
    """
    shapes = [x.shape for x in jax.tree.leaves(activations) if x.ndim > 1]
    if array.shape[1:] not in shapes or not is_split("batch"):
        return array
    return constrain_only(array, {0: (), 1: "batch"})


def _resharded(x: Tree, before: Callable[[Tree], Tree], after: Callable[[Tree], Tree]) -> Tree:
    # Of two constraints in a row, XLA follows only the second, also in the layers before them.
    if is_split("heads"):
        x = jax.lax.optimization_barrier(before(x))
    return after(x)


def _stored(buffers: Tree, arrays: Tree, slot: jax.Array | int) -> Tree:
    store = partial(
        jax.lax.dynamic_update_index_in_dim, index=slot, axis=0, allow_negative_indices=False
    )
    return jax.tree.map(store, buffers, arrays)


def _with_saved(carry: Carry, name: str, residuals: list[jax.Array], slot: jax.Array) -> Carry:
    return carry._replace(saved=carry.saved | {name: _stored(carry.saved[name], residuals, slot)})


def _exchange(message: Tree, route: Route, receivers: np.ndarray, turn: jax.Array) -> Tree:
    """Returns the message that arrives, if this stage is among `receivers[turn]`."""

    def send(receives: np.ndarray, message: Tree) -> Tree:
        stages = len(receives)
        links = [((s - route.shift) % stages, s) for s in np.flatnonzero(receives).tolist()]
        if links:
            message = jax.lax.ppermute(as_shares(message), "stage", links)
        return as_shares(message)

    # The links of a `ppermute` are static, so each set of receivers gets a branch.
    patterns, numbers, runs = np.unique(receivers, axis=0, return_inverse=True, return_counts=True)
    number = jnp.asarray(numbers.reshape(-1), jnp.int32)[turn]
    with jax.named_scope(f"runs_{'_'.join(map(str, runs))}_of_{len(receivers)}"):
        return jax.lax.switch(number, [partial(send, pattern) for pattern in patterns], message)


def _moved(layers: Tree, senders: np.ndarray) -> Tree:
    """Returns `layers` [rounds, ...], of which stage s gets round r from `senders[r, s]`."""
    stays = (senders == np.arange(senders.shape[1])).all(axis=1)  # [rounds]
    if stays.all():
        return layers

    def move_round(chunk: jax.Array, number: int) -> jax.Array:
        if stays[number]:
            return chunk
        links = [(int(sender), stage) for stage, sender in enumerate(senders[number])]
        return jax.lax.ppermute(chunk, "stage", links)

    def move(rounds: jax.Array) -> jax.Array:
        return jnp.stack([move_round(chunk, number) for number, chunk in enumerate(rounds)])

    return jax.tree.map(move, layers)
