"""A user's step as the local training of a client, and as the server's model in a `Round`."""

from collections.abc import Mapping, Sequence
from copy import copy
from functools import cached_property, partial
from typing import NamedTuple, NoReturn, Self

import jax
import jax.numpy as jnp
import optax

from research.algorithms.federated.engine.method import ChangeGradient, Client, Largest, LastStep
from research.algorithms.federated.engine.parts import fill
from research.algorithms.federated.engine.round import FederatedState, Round
from research.algorithms.federated.engine.step_shapes import WAY, Ways
from research.base import Tree
from research.communication.collective import DEVICE
from research.errors import UserError
from research.losses import Totals
from research.methods.proven_update import ProvenUpdate, arrays_in, with_schedules_at
from research.methods.state import Batch, StepMetrics, Sums, TrainState
from research.models.model import Extras
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.local_steps.direction import check_direction
from research.parallel.local_steps.doubtful_roles import check_totals, schedules_of
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.local_steps.round_results import RoundResults
from research.parallel.local_steps.statistics import Kind

TINY_GRADIENT = 2.0**-20
"""The entries of a gradient that no optimizer clips."""


class ModelOfStep(ProvenUpdate):
    """Is the `ServerModel` of a step. Its buffers are the arrays that the server averages."""

    def __init__(self, local: LocalStep):
        """Raises UserError for a result or a state that a round would spoil."""
        check_totals(local)
        _check_can_be_renewed(local)
        self.results = RoundResults(local)
        changed = {*jax.tree.leaves(local.buffers.numbers)}
        super().__init__(local, buffers=local.select(changed - local.roles.keys))
        self.fixed = jax.tree.map(lambda _: False, local.weights.numbers)
        optimizer = jax.tree.leaves(local.optimizer.numbers)
        self.renewed = local.select({*optimizer, *local.roles.keys} & {*local.roles.state})
        self.metrics_of_steps = [*filter(local.results.is_metric, range(len(local.roles.outputs)))]
        """The positions of the outputs that are added or averaged over all local steps."""

    def start(self, weights: Tree = None) -> tuple[Tree, Tree]:
        model = self.initial(weights)
        return model.parameters, model.buffers

    def metrics(
        self, step: jax.Array, sums: Sums, gradient_norm: jax.Array, parameter_norm: jax.Array
    ) -> StepMetrics:
        results = self.local.results
        metrics = {}
        for name, total in sums.totals.metrics.items():
            if isinstance(total, Largest):
                total = self._as_maximum(int(name), total.value)
            elif mean := self.results.masked_means.get(int(name)):
                total /= mean.divisor(sums.extras.statistics[name])
            elif not results.is_total(int(name)):
                total /= sums.totals.targets
            metrics[name] = total
        return metrics

    def _as_maximum(self, position: int, output: jax.Array) -> jax.Array:
        """Reverses the order of the values of a minimum. It is its own inverse."""
        if self.local.results.kind_of(position) is Kind.MAX:
            return output
        return -output if jnp.issubdtype(output.dtype, jnp.floating) else ~output

    def sums_of(
        self, outputs: Sequence[jax.Array], rows: jax.Array, counts: Mapping[int, jax.Array]
    ) -> Sums:
        """Returns what a local step with so many `rows` adds to the results of the round. Its
        masked means have these `counts`."""
        count = rows.astype(jnp.float32)
        metrics: dict[str, Tree] = {}
        for position in self.metrics_of_steps:
            output = outputs[position]
            is_float = jnp.issubdtype(output.dtype, jnp.floating)
            output = output.astype(jnp.float32 if is_float else jnp.result_type(output, 0))
            if self.local.results.kind_of(position) in (Kind.MAX, Kind.MIN):
                metrics[str(position)] = Largest(self._as_maximum(position, output), jnp.ones(()))
            elif self.local.results.is_total(position):
                metrics[str(position)] = output
            else:
                metrics[str(position)] = count * output
        targets = {}
        for position, mean in self.results.masked_means.items():
            metrics[str(position)] = mean.numerator(outputs[position], counts[position])
            targets[str(position)] = counts[position].astype(jnp.float32)
        totals = Totals(loss=jnp.zeros(()), metrics=metrics, targets=count)
        return Sums(totals, Extras({}, targets))


class RoundOfStep(Round[ModelOfStep]):
    """A round whose clients train with a user's step."""

    def training(self, state: FederatedState, client: jax.Array) -> "_TrainingOfStep":
        return _TrainingOfStep(self, _Visit(state.step, client), *state.optimizer)


class _Visit(NamedTuple):
    """The numbers that a client folds into the step's keys."""

    round: jax.Array
    client: jax.Array


class _TrainingOfStep:
    """Is the `ClientTraining` of a step, for the server's `arrays` and the `shared` inputs."""

    def __init__(
        self,
        round_: RoundOfStep,
        visit: _Visit,
        arrays: list[Tree],
        shared: list[Tree],
        ways: Ways,
    ):
        self._round = round_
        self._model = round_.single
        self._local = local = round_.single.local
        self._visit = visit
        self._shared = shared
        self._ways = ways
        self._method = type(round_.algorithm).__name__
        self.is_split = takes_all_steps(local)
        self._arrays = local.state_with_keys(arrays, *visit)

    def start(self, parameters: Tree) -> Tree:
        return self._model.renewed.of(self._arrays)

    def step(
        self, before: TrainState, batch: Batch, key: jax.Array, change: ChangeGradient | None
    ) -> tuple[TrainState, Sums]:
        local = self._local
        parts = local.weights, self._model.buffers, self._model.renewed
        arrays = self._arrays
        for part, tree in zip(parts, before[1:], strict=True):
            arrays = part.put(tree, arrays)

        def on_gradients(gradients: Tree, weights: Tree) -> Tree:
            assert change is not None
            return fill(change(gradients, weights), jax.tree.map(jnp.zeros_like, gradients))

        if change is not None:
            check_direction(local.roles, local.model.weights, self._method)
            if _reads_weights(change, before.parameters):
                local.trained.check_weights_are_known(self._method)

        def on_batch(local: LocalStep, examples: dict[int, jax.Array]) -> Tree:
            inputs = local.inputs_with(self._shared, examples, *self._visit, before.step)
            after, outputs = local(self._in_round(arrays), inputs, on_gradients if change else None)
            return after, outputs, self._model.results.counts(inputs)

        # A split client runs all ways, for the reason in `Client.loop`.
        after, outputs, counts = self._ways.run(local, on_batch, batch, runs_all=self.is_split)
        sums = self._model.sums_of(outputs, jnp.sum(~batch["padding"]), counts)
        return TrainState(before.step + 1, *(part.of(after) for part in parts)), sums

    def last_step(self, client: Client) -> LastStep | None:
        """Clients side by side compute all ways in each turn of their loop. But in a single epoch,
        only the last batch can need a short copy of the step, so these copies run once."""
        rows = self._local.rows
        whole, short = self._ways.split(rows)
        has_one_epoch = self._round.algorithm.local_work(rows).epochs == 1
        gains = self._round.width > 1 and not self.is_split
        if not (whole.ways and short.ways and has_one_epoch and gains):
            return None
        way = client.batches.at(client.num_steps - 1)[WAY][0, 0]
        return LastStep(way >= short.first, self._with_ways(short), self._with_ways(whole))

    def _with_ways(self, ways: Ways) -> Self:
        training = copy(self)
        training._ways = ways
        return training

    def _in_round(self, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """As in a run, a schedule counts rounds."""
        return with_schedules_at(self._local, arrays, self._visit.round)

    def sums(self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array) -> Sums:
        before = TrainState(jnp.int32(0), parameters, buffers, self.start(parameters))
        return self.step(before, batch, key, None)[1]

    @cached_property
    def learning_rate(self) -> jax.Array:
        """The rate of the step's SGD, which its answer to a known gradient shows. It is NaN if the
        entries that move have different rates."""
        self._check_plain_sgd()
        # A mask holds some entries, and a projection lets them move only in one direction.
        rates = self._rates(TINY_GRADIENT) + self._rates(-TINY_GRADIENT)
        most = jnp.max(jnp.stack([*map(jnp.max, rates)]))
        is_alike = partial(jnp.isclose, b=most, rtol=0.01, atol=0)
        agree = [jnp.all((each == 0) | is_alike(each)) for each in rates]
        return jnp.where(jnp.all(jnp.stack(agree)), most, jnp.nan)

    def _rates(self, gradient: float) -> list[jax.Array]:
        """Returns the rate of each entry of the weights, if it is 0 and has this `gradient`."""
        local = self._local
        zeros = jax.tree.map(jnp.zeros_like, local.weights.of(self._arrays))
        gradients = jax.tree.map(lambda zero: zero + gradient, zeros)
        arrays = self._in_round(local.weights.put(zeros, self._arrays))
        inputs = _without_examples(local, self._shared)
        after, _ = local.on_one_device()(arrays, inputs, lambda *_: gradients)
        moves = jax.tree.leaves(local.weights.of(after))
        return [-move.astype(jnp.float32) / gradient for move in moves]

    @property
    def momentum(self) -> float:
        self._check_plain_sgd()
        return 0.0

    def _check_plain_sgd(self) -> None:
        local = self._local
        roles = local.roles
        model = local.model
        differentiated = {model.views.get(n, n) for n in local.trained.differentiated.weights}
        others = [*jax.tree.leaves(local.optimizer.numbers), *{*model.weights} - differentiated]
        if moments := [*filter(roles.follows_gradient, others)]:
            raise UserError(
                f"{self._method} computes with local steps of plain SGD, but the step's optimizer "
                f"keeps {roles.arrays[moments[0]].name}: use SGD without momentum, or FedAvg"
            )

    def gradient(self, parameters: Tree, buffers: Tree, batch: Batch, key: jax.Array) -> NoReturn:
        self._refuse_loss()

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> NoReturn:
        self._refuse_loss()

    def _refuse_loss(self) -> NoReturn:
        raise UserError(
            f"{self._method} calls the loss outside of a local step: give your loss to "
            "`research.Experiment.from_loss`"
        )


def _check_can_be_renewed(local: LocalStep) -> None:
    """Raises UserError for an array of the optimizer that must outlast a round."""
    roles = local.roles
    if arrays_in(local, lambda node: isinstance(node, optax.MultiStepsState)):
        raise UserError(
            "a client's optimizer starts anew in each round, so `optax.MultiSteps` would lose the "
            "batches that it still holds: accumulate with a larger batch and `microbatches=`"
        )
    of_optax = arrays_in(local, lambda node: type(node).__module__.startswith("optax"))
    own = {*jax.tree.leaves(local.optimizer.numbers)} - {*of_optax}
    schedules = schedules_of(local) if own else set()
    for number in sorted(own):
        problem = f"{roles.arrays[number].name} starts anew in each round, but"
        if number in schedules:
            raise UserError(
                f"{problem} the update reads it as a schedule does: pass the rate as an argument "
                "of the step, or use a schedule of Optax, which counts the rounds"
            )
        terms = roles.flow.values[roles.successors[number]].terms
        is_copy = any(terms[weight].added == 1 for weight in terms.keys() & {*local.model.weights})
        if is_copy and not roles.follows_gradient(number):
            raise UserError(
                f"{problem} holds earlier weights, which would then be those of `create`: keep "
                "their difference to the weights instead, as a velocity"
            )


def _without_examples(local: LocalStep, shared: list[Tree]) -> list[Tree]:
    """Returns the inputs of a step of which only results without the batch are used."""
    pairs = zip(shared, local.input_shapes, strict=True)
    return [jnp.zeros(like.shape, like.dtype) if array is None else array for array, like in pairs]


def takes_all_steps(local: LocalStep) -> bool:
    """Returns whether all clients must take equally many steps, as `Client.loop` explains."""
    return local.mesh.size > local.mesh.shape[DEVICE] > 1


def _reads_weights(change: ChangeGradient, weights: Tree) -> bool:
    program = make_jaxpr(change)(weights, weights)
    read = variables([*program.outvars, *(x for each in program.eqns for x in each.invars)])
    return not {*read}.isdisjoint(program.invars[len(program.invars) // 2 :])
