"""A user's step as the `LocalUpdate` of an engine.

Its batch has the examples under `EXAMPLES`, and the step's other inputs under `SHARED`. Its results
are the outputs of the step.

A gradient at stale weights runs the step twice, and XLA keeps only a part of each run:

    with the stale weights      gives the loss, its gradient, and all else that follows the batch
    with the present weights    gets that loss and gradient, and gives the new state
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding, PartitionSpec

from research.base import Tree
from research.errors import UserError
from research.losses.loss import mean_loss
from research.methods.local_update import SHARED
from research.methods.state import (
    Batch,
    Begun,
    Hooks,
    OfReplicas,
    StepMetrics,
    Sums,
    TrainState,
    as_it_is,
)
from research.parallel.compiling.program_inputs import ProgramInputs
from research.parallel.layer_stacks.paths import NO_LISTS
from research.parallel.local_steps.local_step import LocalStep, OnGradients, Selection
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import abstract
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective
from research.parallel.steps.modules import merge_modules

EXAMPLES = "examples"
"""The entry of a batch with the arrays [examples, ...], by their numbers among the inputs."""
NEVER_EMPTY = 21
"""The expected number of examples from which less than one sample in 10⁹ is empty."""


class ProvenUpdate:
    """A `local` step, whose arrays form a `TrainState` by their proven roles."""

    skips = False
    lists = NO_LISTS

    def __init__(self, local: LocalStep, buffers: Selection | None = None):
        """The `buffers` are by default all arrays beside the weights and the optimizer's."""
        self.local = local
        self.mesh = local.mesh
        self.inputs = ProgramInputs()
        trained = jax.tree.leaves([local.weights.numbers, local.optimizer.numbers])
        self.buffers = buffers or local.select({*local.roles.state} - {*trained})
        # The reference of `check` has another mesh than the plan.
        shardings = [NamedSharding(self.mesh, each.spec) for each in local.state_shardings]
        step = jax.ShapeDtypeStruct(
            (), jnp.int32, sharding=NamedSharding(self.mesh, PartitionSpec())
        )
        self.abstract_state = self.model_in(step, abstract(local.state_shapes, shardings))
        self.shardings = shardings_of(self.abstract_state)
        self.shards = self.abstract_state.parameters

    def model_in(self, step: Tree, arrays: Sequence[Tree]) -> TrainState:
        """Returns the `arrays` of the step's state by their roles."""
        parts = self.local.weights, self.buffers, self.local.optimizer
        return TrainState(step, *(part.of(arrays) for part in parts))

    def arrays_of(
        self, model: TrainState, others: Sequence[Tree] = (), with_views: bool = True
    ) -> list[Tree]:
        """Inverts `model_in`. The list `others` gives any arrays that a model lacks. The casts of
        master weights are computed again, if it is `with_views`."""
        local = self.local
        weights = local.weights if with_views else Selection(local.weights.numbers)
        arrays = self.buffers.put(model.buffers, others or local.state_shapes)
        return weights.put(model.parameters, local.optimizer.put(model.optimizer, arrays))

    def initial(self, weights: Tree = None) -> TrainState:
        """The `weights` are all arrays of the user's `create` (None: only their shapes count)."""
        arrays = weights or [*map(jnp.zeros_like, self.local.state_shapes)]
        return self.model_in(jnp.zeros((), jnp.int32), arrays)

    def key(self, step: jax.Array) -> jax.Array:
        """Returns the key with which a run of seed 0 draws, as for a random rounding."""
        return jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 1), step)

    def as_stored(self, state: Tree) -> Tree:
        return state

    def as_shards(self, parameters: Tree) -> Tree:
        return parameters

    def trained(self, state: Tree) -> Tree:
        return state.parameters

    def with_statistics(self, buffers: Tree, changed: Callable[..., Tree], *others: Tree) -> Tree:
        return jax.tree.map(changed, buffers, *others)

    def with_metrics(self, results: Tree, metrics: Callable[[], StepMetrics]) -> Tree:
        return results

    def update(self, state: TrainState, batch: Batch, hooks: Hooks) -> tuple[TrainState, Tree]:
        local = self.local
        arrays = self.arrays_of(state)
        inputs = local.inputs_with(batch[SHARED], batch[EXAMPLES])
        if hooks.stale is not None:
            new, outputs = _with_stale_gradient(local, arrays, inputs, hooks)
        else:
            assert hooks.on_gradients is as_it_is, "only a server changes a gradient by hooks"
            # As in a run, a schedule counts the steps of the state, and not those of a worker.
            new, outputs = local(with_schedules_at(local, arrays, state.step), inputs)
        return _with_updates(state, self.model_in(state.step + 1, new), hooks), outputs

    # Replicas -------------------------------------------------------------------------------------

    def begin(
        self, state: TrainState, batch: Batch, number: jax.Array, changes_gradients: bool
    ) -> Begun:
        if changes_gradients:  # the step itself communicates, and may take several gradients
            return Begun(work=None)
        after, outputs = self._of_replica(state, batch, number)
        return Begun(work=(after, outputs), checked=after.parameters)

    def finish(
        self, state: TrainState, batch: Batch, number: jax.Array, begun: Begun, hooks: Hooks
    ) -> tuple[TrainState, Tree]:
        after, outputs = begun.work or self._of_replica(
            state, batch, number, lambda gradients, _: hooks.on_gradients(gradients)
        )
        return _with_updates(state, after, hooks), outputs

    def _of_replica(
        self,
        state: TrainState,
        batch: Batch,
        number: jax.Array,
        on_gradients: OnGradients | None = None,
    ) -> tuple[TrainState, list[jax.Array]]:
        """Returns a replica's new state, and all that the results of the whole batch need."""
        local = self.local
        arrays = self.arrays_of(state, with_views=False)
        inputs = local.inputs_with(batch[SHARED], batch[EXAMPLES], number)
        new, outputs = local(arrays, inputs, on_gradients)
        if local.parts > 1:
            outputs += local.results.ingredients([*arrays, *inputs])
        return self.model_in(state.step + 1, new), outputs

    def of_replicas(self, before: TrainState, batch: Batch, replicas: OfReplicas) -> Tree:
        local = self.local
        if local.parts == 1:
            return [rows[0] for rows in replicas.results]
        inputs = local.inputs_with(batch[SHARED], batch[EXAMPLES])
        whole = [*self.arrays_of(before, with_views=False), *inputs]
        alive = jnp.ones(local.parts, bool) if replicas.alive is None else replicas.alive
        return local.results.of_whole_batch(replicas.results, whole, alive=alive)

    # Privacy --------------------------------------------------------------------------------------

    gathers_once = False

    def gathered(self, parameters: Tree) -> Tree:
        return parameters

    def beside_weights(self, state: TrainState, batch: Batch) -> Tree:
        return state._replace(parameters=()), batch[SHARED].inputs

    def with_gradients(
        self, state: TrainState, batch: Batch, gradients: Tree, sums: Sums, is_empty: jax.Array
    ) -> tuple[TrainState, Tree]:
        local = self.local.on_one_device()

        def with_given(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
            with DIFFERENTIATE(None):
                of_shown, aux = objective(weights)
            is_sum = any(loss.power == 1 for loss in local.results.losses)
            loss = mean_loss(sums.totals) * (local.rows if is_sum else 1)
            loss = loss.astype(of_shown.dtype)
            if local.rows < NEVER_EMPTY:  # otherwise XLA can leave out this forward pass
                loss = jnp.where(is_empty, of_shown, loss)
            zeros = jax.tree.map(jnp.zeros_like, weights)
            return (loss, aux), local.to_cut(gradients, zeros, weights)

        inputs = local.inputs_with(*batch[SHARED])
        new, outputs = local.run(self.arrays_of(state, with_views=False), inputs, with_given)
        return self.model_in(state.step + 1, new), outputs


class BesideSample(NamedTuple):
    """What is `SHARED` in a private step."""

    inputs: list[Tree]
    shown: dict[int, jax.Array]
    """As many examples as the step expects, from which it computes its further results."""


def check_one_gradient(local: LocalStep, reason: str) -> None:
    """Raises UserError unless the step takes exactly one gradient, as the `reason` demands."""
    if len(local.cuts) > 1 or not local.cuts[0].runs_once:
        raise UserError(
            f"{reason}, but this step has several, or one in a loop, a branch or a `jit`: call "
            "`research.value_and_grad` once, in the step itself"
        ).at(local.cuts[-1].place)


def _with_updates(before: TrainState, after: TrainState, hooks: Hooks) -> TrainState:
    """Returns the model `after` a step, whose change of the weights has passed the `hooks`."""
    if hooks.on_updates is as_it_is:
        return after
    updates = hooks.on_updates(optax.tree.sub(after.parameters, before.parameters))
    return after._replace(parameters=optax.apply_updates(before.parameters, updates))


def _with_stale_gradient(
    local: LocalStep, arrays: list[Tree], inputs: list[Tree], hooks: Hooks
) -> tuple[list[jax.Array], list[jax.Array]]:
    of_worker: list[Tree] = []

    def record(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
        (loss, aux), gradients = usual(objective, weights)
        of_worker.extend([loss, gradients])
        return (loss, aux), gradients

    def replay(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
        loss, gradients = of_worker
        # The further results may have the weights, as an NNX module does, so they are not stale.
        with DIFFERENTIATE(None):
            _, aux = objective(weights)
        if hooks.on_gradients is not as_it_is:
            by_weight = local.from_cut(gradients, [*map(jnp.zeros_like, arrays)], weights)
            gradients = local.to_cut(hooks.on_gradients(by_weight), gradients, weights)
        return (loss, aux), gradients

    stale, stale_outputs = local.run(local.weights.put(hooks.stale, arrays), inputs, record)
    new, outputs = local.run(arrays, inputs, replay)

    flow = local.roles.flow

    def is_of_worker(output: int) -> bool:
        return local.reads_batch(output) and not flow.sources[output] & flow.gradient

    for number in local.roles.changed:
        if is_of_worker(local.roles.successors[number]):
            new[number] = stale[number]
    for position, output in enumerate(local.roles.outputs):
        if is_of_worker(output):
            outputs[position] = stale_outputs[position]
    return new, outputs


# Schedules that follow the steps of an algorithm --------------------------------------------------


def arrays_in(local: LocalStep, is_wanted: Callable[[Tree], bool]) -> list[int]:
    """Returns the numbers of the state's arrays in some of its nodes, such as `is_schedule`."""
    numbers = local.roles.state
    arguments = sorted({local.roles.arrays[number].argument for number in numbers})
    state = merge_modules([local.user_tree(argument, numbers) for argument in arguments])
    return jax.tree.leaves([*filter(is_wanted, jax.tree.leaves(state, is_leaf=is_wanted))])


def with_schedules_at(local: LocalStep, arrays: Sequence[Tree], step: jax.Array) -> list[Tree]:
    """Returns the `arrays` of a state in which all Optax schedules have counted up to `step`."""
    counters = arrays_in(local, is_schedule)
    return [jnp.full_like(x, step) if n in counters else x for n, x in enumerate(arrays)]


def is_schedule(node: Tree) -> bool:
    """Returns whether `node` is the state of a schedule in an Optax optimizer."""
    # Optax does not export the state of the schedules of `inject_hyperparams`.
    is_injected = type(node).__name__ == "WrappedScheduleState"
    return is_injected or isinstance(node, optax.ScaleByScheduleState)
