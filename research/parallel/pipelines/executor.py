"""Runs any pipeline schedule as one program on all stages.

    orders of F, B, W → table [tick, stage] → slots and messages → a scan over the ticks

In a tick, each stage runs its own passes, and then all stages send and receive together. A stage
skips a pass by a loop of 0 or 1 turns: unlike a branch in JAX 0.10, that copies no buffer. In a
schedule *in lockstep*, all stages run the same passes instead, and idle ones discard the results.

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

import re
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.parallel.layout import is_split, partition_spec
from research.parallel.mesh import platform
from research.parallel.pipelines.passes import TwoPasses, delay_weights
from research.parallel.pipelines.pipeline import (
    Gradients,
    StageContext,
    StagedModel,
    add,
    add_gradient,
    as_activations,
    as_shares,
    at,
    distribute,
    empty_sums,
    has_gradient,
    zero_unless,
    zeros,
)
from research.parallel.pipelines.ticks import EXAMPLE, Route, Task, Ticks


class Carry(NamedTuple):
    """State of a stage between two passes."""

    values: Tree  # [slots, rows, ...]: activations and their gradients, which wait for a pass
    saved: dict[str, list[jax.Array]]  # [slots, ...] each: the residuals of each pass
    gradients: Gradients
    reports: dict[str, Tree]  # sums that the layers and the loss report
    buffers: Tree  # with the changes that this stage has made


def run(model: StagedModel, context: StageContext) -> tuple[Gradients, Tree]:
    """Returns this device's share of the gradients, and (its share of the reports of the layers
    and of the loss, its buffers). Without a backward pass, there are no gradients.
    """
    homes = context.schedule.homes
    layers, frozen = _moved((context.layers, context.frozen), homes)
    stage = _Stage(model, context._replace(layers=layers, frozen=frozen))
    carry = stage.start()
    for ticks, names in stage.ticks.phases():
        numbers = jnp.arange(ticks.start, ticks.stop, dtype=jnp.int32)
        carry, _ = jax.lax.scan(partial(stage.tick, ticks, names), carry, numbers)
    gradients = carry.gradients._replace(layers=_moved(carry.gradients.layers, homes.argsort()))
    return gradients, (carry.reports["forward"], carry.reports["loss"], carry.buffers)


def may_hang(program: str) -> bool:
    """Returns whether a compiled program has a collective-permute in a pass that stages skip.

    That collective waits for all devices, and the others only for those of their own stage. Ring
    attention uses it, and XLA may insert it to reshard an array.
    """
    computations = dict(re.findall(r"^%([\w.-]+) \((.*?)^\}$", program, re.M | re.S))
    reached = re.findall(r'body=%([\w.-]+).*/alone/runs_\w+/while"', program)
    for name in reached:
        text = computations.pop(name, "")
        if re.search(r" collective-permute(-start)?\(", text):
            return True
        reached += computations.keys() & re.findall(r"%([\w.-]+)", text)
    return not reached


class _Stage:
    """The passes of one stage. Each reads a value `x`, and returns the new `Carry` and a value."""

    def __init__(self, model: StagedModel, context: StageContext):
        self.model, self.context, self.ticks = model, context, Ticks(context.schedule)
        self.skips, self.trains = context.schedule.skips_idle, "backward" in self.ticks.units
        self.layout, first = as_shares if model.splits_tokens else as_activations, jnp.int32(0)
        self.embedding = TwoPasses(self._linearized_embedding, first)
        self.x = x = zeros(self.embedding.result[0])
        self.layers = TwoPasses(self._linearized_layers, first, x, context.buffers, given=(first,))
        self.head = TwoPasses(self._loss_and_gradients, first, x, context.buffers)
        self.shapes = {"embed": self.embedding.shapes, "forward": self.layers.shapes}
        if "weights" in self.ticks.units:
            split = partial(delay_weights, self._through_layers)
            arguments = zeros(self.layers.shapes), (x, jnp.float32(1))
            self.split = TwoPasses(split, *arguments, given=(first,))
            self.places, self.shapes["backward"] = _places(self.split, self.layers.shapes)

    def start(self) -> Carry:
        def slots(name: str, shapes: Tree) -> Tree:
            size = self.ticks.sizes[name]
            return jax.tree.map(lambda x: jnp.zeros((size, *x.shape), x.dtype), shapes)

        context, gradients = self.context, Gradients((), ())
        if self.trains:
            gradients = empty_sums(Gradients(context.layers, context.shared))
        saved = {name: slots(name, shapes) for name, shapes in self.shapes.items()}
        reports = zeros(
            {"forward": self.layers.result[1].report, "loss": self.head.result[1].report}
        )
        return Carry(slots("values", self.x), saved, gradients, reports, context.buffers)

    def tick(self, loop: range, names: list[str], carry: Carry, tick: jax.Array) -> Any:
        results = {}
        for name in names:
            with jax.named_scope(f"pass_{name}"):
                tick, (carry, results[name]) = self._in_turn(name, carry, tick)
        for route, slots in self.ticks.arrivals.items():
            if (receivers := self.ticks.receivers(route, loop)).any():
                received = _exchange(results[route.sender], route, receivers, tick - loop.start)
                slot = jnp.asarray(slots)[tick, self.context.stage]
                carry = carry._replace(values=_stored(carry.values, as_shares(received), slot))
        return carry, None

    def _in_turn(self, name: str, carry: Carry, tick: jax.Array) -> tuple[jax.Array, Any]:
        """Runs a pass, if this stage has to. Returns `tick`, and the results of the pass.

        The returned tick depends on the pass. Otherwise XLA may let a stage wait for a message
        before it runs its own pass, so that neighbors work one after the other.
        """
        tasks, stage = self.ticks.tasks[name].copy(), self.context.stage
        of_layers = name in ("forward", "backward")
        layout = self.layout if of_layers else as_activations
        if is_shared := name == "loss" and self.model.loss_axis is not None:
            tasks[..., :2] = tasks[..., :2].max(axis=1, keepdims=True)  # is_busy, microbatch

        def turn(tick: jax.Array, state: tuple[Carry, Tree]) -> tuple[Carry, Tree]:
            task = Task(*jnp.asarray(tasks)[tick, stage])
            task = task._replace(is_busy=self.skips or task.is_busy > 0)
            x = _resharded(at(state[0].values, task.source), as_shares, layout)
            carry, value = getattr(self, f"_{name}")(state[0], task, x)
            if value is not None:
                value = _resharded(value, layout, as_shares)
                for slot in [task.target, *[EXAMPLE] * (name == "embed" and not self.skips)]:
                    carry = carry._replace(values=_stored(carry.values, value, slot))
            return carry, None if state[1] is None else value

        state = carry, as_shares(self.x) if of_layers else None
        if not self.skips:
            return tick, turn(tick, state)
        turns = tasks[..., 0]
        count = jnp.asarray(turns)[tick, stage]
        end = tick + count
        with jax.named_scope(f"{'' if is_shared else 'alone/'}runs_{turns.sum()}_of_{turns.size}"):
            after, state = jax.lax.while_loop(
                lambda now: now[0] < end, lambda now: (now[0] + 1, turn(*now)), (tick, state)
            )
        return after - count, state

    # The passes -----------------------------------------------------------------------------------

    def _embed(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        (x, _), residuals = self.embedding.forward(task.microbatch)
        return _with_saved(carry, "embed", residuals, task.saved), x

    def _forward(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        arguments = task.microbatch, x, carry.buffers, task.round
        ((y, _), sums), residuals = self.layers.forward(*arguments)
        carry = self._with_sums(carry, "forward", sums, task)
        return _with_saved(carry, "forward", residuals, task.saved), y

    def _loss(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        arguments = task.microbatch, x, carry.buffers
        ((shared, gradient), sums), _ = self.head.forward(*arguments)
        carry = self._with_sums(carry, "loss", sums, task)
        return self._added(carry, task, None, shared), gradient

    def _backward(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, Tree]:
        residuals = _loaded(carry.saved["forward"], task.saved)
        gradient = x, jnp.float32(1)
        if "weights" not in self.ticks.units:
            of_weights, of_x = self._through_layers(residuals, gradient, task.round)
            return self._added(carry, task, *of_weights), of_x
        (of_weights, of_x), kept = self.split.forward(residuals, gradient, task.round)
        saved = {name: [*buffers] for name, buffers in carry.saved.items()}
        for (name, number), array, old in zip(self.places, kept, self.split.unchanged, strict=True):
            if (name, number) != ("forward", old):
                saved[name][number] = _stored(saved[name][number], array, _slot(name, task))
        return self._added(carry._replace(saved=saved), task, *of_weights), of_x

    def _weights(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, None]:
        kept = [
            _loaded(carry.saved[name][number], _slot(name, task)) for name, number in self.places
        ]
        kept = [_split_by_rows(array, self.x) for array in kept]
        return self._added(carry, task, *self.split.backward(kept, None, task.round)), None

    def _embed_back(self, carry: Carry, task: Task, x: Tree) -> tuple[Carry, None]:
        residuals = _loaded(carry.saved["embed"], task.saved)
        return self._added(
            carry, task, None, *self.embedding.backward(residuals, _cotangent(x))
        ), None

    def _through_layers(self, residuals: list[jax.Array], gradient: Tree, number: jax.Array) -> Any:
        of_weights, of_x = self.layers.backward(residuals, _cotangent(gradient), number)
        return of_weights, _as_value(of_x, self.x)

    def _with_sums(self, carry: Carry, name: str, sums: Any, task: Task) -> Carry:
        report = add(carry.reports[name], zero_unless(task.is_busy, sums.report))
        is_empty = jnp.all(self.context.microbatch(task.microbatch).get("padding", False))
        keep = partial(jnp.where, task.is_busy & ~is_empty)
        buffers = jax.tree.map(keep, sums.buffers, carry.buffers)
        return carry._replace(reports=carry.reports | {name: report}, buffers=buffers)

    def _added(self, carry: Carry, task: Task, layers: Tree, shared: Tree) -> Carry:
        """Adds the gradients of a task's `layers` and of the `shared` parameters, unless None.

        An idle stage selects them away here: they need not be 0 for a cotangent of 0.
        """

        def plus(add: Any, terms: Tree, sums: Tree) -> Tree:
            return jax.tree.map_with_path(
                lambda path, term, total: total if term is None else add(path, total, term),
                *(zero_unless(task.is_busy, terms), sums),
                is_leaf=lambda node: node is None,
            )

        def to_round(_: Any, total: jax.Array, term: jax.Array) -> jax.Array:
            if len(total) == 1:
                return total + term[None]
            return _stored(total, at(total, task.round) + term, task.round)

        sums = map(plus, (to_round, add_gradient), (layers, shared), carry.gradients)
        return carry._replace(gradients=Gradients(*sums))

    # The parts of the model, with their backward passes -------------------------------------------

    def _linearized_embedding(self, microbatch: jax.Array) -> Any:
        def embed(microbatch: jax.Array, shared: Tree) -> Any:
            return as_activations(self.model.embed(shared, self.context.microbatch(microbatch))), ()

        return self._linearized(embed, microbatch, self.context.shared)

    def _linearized_layers(
        self, microbatch: jax.Array, x: Tree, buffers: Tree, number: jax.Array
    ) -> Any:
        def run(others: Tree, weights: Tree, x: Tree) -> Any:
            (microbatch, frozen, first, buffers), (layers, shared) = others, weights
            batch, x = self.context.microbatch(microbatch), self.layout(x)
            y, sums = self.model.run(shared, (layers, frozen), x, batch, first, buffers)
            return (y, sums.objective), sums

        layers, frozen = self.context.round_layers(number)
        others = microbatch, frozen, self.context.first_layer(number), buffers
        return self._linearized(run, others, (layers, self.context.shared), x)

    def _linearized(self, function: Callable[..., Any], others: Tree, *arguments: Tree) -> Any:
        """Returns the two results of `function(others, *arguments)`, and the backward pass of the
        first one."""

        def again(others: Tree, arguments: Tree, gradient: Tree) -> Any:
            return jax.vjp(partial(function, others), *arguments, has_aux=True)[1](gradient)

        if not self.trains:
            return function(others, *arguments), None
        if self.context.schedule.recomputes:
            return function(others, *arguments), jax.tree_util.Partial(again, others, arguments)
        result, backward, sums = jax.vjp(partial(function, others), *arguments, has_aux=True)
        return (result, sums), backward

    def _loss_and_gradients(self, microbatch: jax.Array, y: Tree, buffers: Tree) -> Any:
        model, context = self.model, self.context

        def objective(shared: Tree, y: Tree) -> Any:
            part = distribute(as_activations(y), context, model.loss_axis)
            own, batch = context.own(model.loss_axis), context.microbatch(microbatch)
            sums = model.loss(shared, part, batch, own, buffers)
            return sums.objective, sums

        if not self.trains:
            return ((None, None), objective(context.shared, y)[1]), None
        gradients = jax.grad(objective, (0, 1), has_aux=True, allow_int=True)
        (of_shared, of_y), sums = gradients(context.shared, y)
        return ((of_shared, _as_value(of_y, y)), sums), None


def _cotangent(values: Tree) -> Tree:
    """Returns the gradient in a slot of `values`. That of integers has a type of its own."""
    return jax.tree.map(
        lambda x: x if has_gradient(x) else np.zeros(x.shape, jax.dtypes.float0), values
    )


def _as_value(cotangent: Tree, like: Tree) -> Tree:
    """Inverts `_cotangent`."""
    return jax.tree.map(lambda g, x: g if has_gradient(x) else jnp.zeros_like(x), cotangent, like)


def _places(split: TwoPasses, residuals: list[Any]) -> tuple[list[tuple[str, int]], list[Any]]:
    """Returns the buffer of each array that B leaves for W, and the shapes of further buffers.

    If possible, an array takes the place of a residual that only B has read. XLA for CPUs would
    then copy the whole buffer.
    """
    free = {n: (x.shape, x.dtype) for n, x in enumerate(residuals) if n not in split.unchanged}
    free = {} if platform() == "cpu" else free
    places, further = [], list[Any]()
    for x, number in zip(split.shapes, split.unchanged, strict=True):
        if number is None or number >= len(residuals):
            number = next((n for n in free if free[n] == (x.shape, x.dtype)), None)
        places.append(("backward", len(further)) if number is None else ("forward", number))
        further += [x] * (number is None)
        free = {n: free[n] for n in free if n != number}
    return places, further


def _slot(name: str, task: Task) -> jax.Array:
    return task.saved if name == "forward" else task.kept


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
    mesh, free = jax.sharding.get_abstract_mesh(), [jax.P.UNCONSTRAINED] * (array.ndim - 2)
    rows = partition_spec((None, "batch"), array.shape[:2], mesh, strict=False)
    return jax.lax.with_sharding_constraint(array, jax.P(*rows, *free))


def _resharded(x: Tree, before: Callable[[Tree], Tree], after: Callable[[Tree], Tree]) -> Tree:
    # Of two constraints in a row, XLA follows only the second, also in the layers before them.
    return after(jax.lax.optimization_barrier(before(x)) if is_split("heads") else x)


def _stored(buffers: Tree, arrays: Tree, slot: Any) -> Tree:
    store = partial(
        jax.lax.dynamic_update_index_in_dim, index=slot, axis=0, allow_negative_indices=False
    )
    return jax.tree.map(store, buffers, arrays)


def _with_saved(carry: Carry, name: str, residuals: list[jax.Array], slot: jax.Array) -> Carry:
    return carry._replace(saved=carry.saved | {name: _stored(carry.saved[name], residuals, slot)})


def _exchange(message: Tree, route: Route, receivers: np.ndarray, turn: jax.Array) -> Tree:
    """Returns the message that arrives, if this stage is among `receivers[turn]`."""

    def send(receives: np.ndarray, message: Tree) -> Tree:
        links = [((s - route.shift) % len(receives), s) for s in np.flatnonzero(receives).tolist()]
        return as_shares(jax.lax.ppermute(as_shares(message), "stage", links) if links else message)

    patterns, numbers, runs = np.unique(receivers, axis=0, return_inverse=True, return_counts=True)
    number = jnp.asarray(numbers.reshape(-1), jnp.int32)[turn]
    with jax.named_scope(f"runs_{'_'.join(map(str, runs))}_of_{len(receivers)}"):
        return jax.lax.switch(number, [partial(send, each) for each in patterns], message)


def _moved(layers: Tree, senders: np.ndarray) -> Tree:
    """Returns `layers` [rounds, ...], of which stage s gets round r from `senders[r, s]`."""
    stays = (senders == np.arange(senders.shape[1])).all(axis=1)

    def move(array: jax.Array, number: int) -> jax.Array:
        links = [(int(sender), stage) for stage, sender in enumerate(senders[number])]
        return array if stays[number] else jax.lax.ppermute(array, "stage", links)

    if stays.all():
        return layers
    return jax.tree.map(lambda w: jnp.stack([*map(move, w, range(len(w)))]), layers)
