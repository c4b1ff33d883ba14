"""DP-SGD around a user's own step, with the clipping, noise, sampler and accountant of runs.

A call runs the step twice:

    for each example alone, up to `research.value_and_grad`     its gradient is clipped
    once more, with the noisy mean of these as its gradient     this gives the new state

The step's dataflow proves that the second run carries nothing else from the batch into the state.
Its other results, such as the loss, are not private.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.around_step import AlgorithmStep, Inputs, State
from research.algorithms.private.engine.base import PrivateAlgorithm, PrivateGradient
from research.algorithms.private.engine.clipping import (
    padded_batch,
    per_example,
    sum_over_microbatches,
)
from research.base import Tree
from research.base.risks import accepting, refuse_unless_accepted
from research.base.step_calls import SecretInputs
from research.data.user_examples import ArrayExamples
from research.errors import BudgetReached, UserError, in_one_line, place_of_error
from research.learner import Batch, Sums
from research.losses import Totals
from research.losses.loss import mean_loss
from research.models.model import Extras
from research.optimizers import SGD
from research.parallel.spmd.layout import abstract
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective
from research.parallel.steps.jit import Jit
from research.parallel.steps.local_step import LocalStep
from research.privacy import Account, Groups, Ledger, StepKeys, accounting


class Spending(NamedTuple):
    """The algorithm's own state."""

    step: jax.Array  # [] int32
    bounds: jax.Array  # [groups] float32: the clipping norms
    dropped: jax.Array  # [] int32: number of examples so far whose gradient was not finite
    ledger: Ledger


@dataclass(eq=False)
class DrawnBatch:
    """A batch of `PrivateStep.batches`. Its examples and its noise are secret, and serve once."""

    _gradient: PrivateGradient = field(repr=False)
    _arrays: Batch | None = field(repr=False)


class _DrawnInputs(Inputs, SecretInputs):
    """The inputs of a step with a `DrawnBatch`."""


class PrivateStep(AlgorithmStep):
    """A step of `research.jit` with differential privacy. It takes only its own `batches`."""

    def __init__(self, step: Jit, algorithm: PrivateAlgorithm):
        if algorithm.canaries or algorithm.examples_per_unit:
            raise UserError(
                "a step has no canaries and no units of several examples: leave that setting out, "
                "or give your loss to `research.Experiment.from_loss`"
            )
        if step._of_shard.mesh is None:  # the plans of ordinary steps do not suit single examples
            options = replace(step._of_shard, mesh={"data": -1}, timed=False)
            step = Jit(step._function, step._stated, options, step._devices)
        super().__init__(step, algorithm, copies=1)
        self._algorithm = algorithm
        self._gradient: PrivateGradient | None = None
        """The clipping and the noise of the latest `batches`."""

    def _start(self, local: LocalStep, arrays: list[jax.Array]) -> State:
        algorithm = self._algorithm
        algorithm.check(MeshConfig(**local.mesh.shape), SGD(), local.rows)
        _prove_privacy(local)
        groups = Groups.of(local.weights.numbers, algorithm.clip_by_layer)
        bounds = jnp.asarray(groups.bounds(algorithm.clip_norm))
        zero = jnp.zeros((), jnp.int32)
        return State(arrays, Spending(zero, bounds, zero, accounting.empty()))

    def _shardings(self, local: LocalStep, shapes: State) -> State:
        whole = NamedSharding(local.mesh, P())
        return State(local.state_shardings, jax.tree.map(lambda _: whole, shapes.algorithm))

    def batches(
        self, state: Tree, *data: Tree, steps: int, accept: str | Sequence[str] = ()
    ) -> Iterator[Tree]:
        """Returns an iterator over Poisson samples of your data, for the steps that remain.

        On average, a sample has as many examples as the batch of `init`. Unless you have stated the
        noise, it is the least with which all `steps` keep the budget.

        Args:
            state: the step's state, or a tuple of its arguments. It tells how many steps are done.
            *data: all training examples, in the form of the step's batch. If that has several
                arguments, such as inputs and labels, give one array for each, and get tuples.
            steps: the number of steps of the whole training.
            accept: `simulated-privacy`, if the algorithm has a `seed`.

        Raises:
            UserError: if no noise keeps the budget, or if the budget is spent.
            BudgetReached: from the iterator, before the step that would exceed the budget.
        """
        algorithm = self._algorithm
        if algorithm.seed is not None:
            cause = "with a seed, anybody can repeat the noise, so ε does not hold"
            with accepting([accept] if isinstance(accept, str) else accept):
                refuse_unless_accepted("simulated-privacy", cause, "leave out the seed")
        own: Spending = self._whole(state).algorithm
        local = self._first
        examples = self._examples(data)
        source = ArrayExamples(examples)
        plan = algorithm.budget.plan(len(source), local.rows, steps, algorithm.noise_multiplier)
        keys = StepKeys.of(None, algorithm.seed)
        rows, microbatches = padded_batch(plan.most, algorithm.microbatch, local.mesh)
        sampler = algorithm.batches(source, plan.event, rows, microbatches, keys)
        gradient = PrivateGradient(algorithm.mechanism(plan, keys), microbatches, _shards(local))
        self._gradient = gradient
        self._programs.cache_clear()  # they have the noise of earlier batches

        account = Account(algorithm.budget, plan.event, lambda own: own.ledger, _with_ledger)
        first = int(own.step)
        last = account.last_step(own, first, steps) if first < steps else steps

        def drawn() -> Iterator[Tree]:
            for step in range(first, last):
                sample = sampler.rows(step, np.arange(rows))
                # The step's other results come from as many examples as `init` has seen.
                shown = np.resize(sampler.indexes(step), local.rows)
                arrays = {
                    "sample": sample | gradient.extra_inputs(step),
                    "shown": {name: array[shown] for name, array in examples.items()},
                }
                batch = DrawnBatch(gradient, arrays)
                yield batch if len(data) == 1 else (batch,) * len(data)
            if last < steps:
                raise BudgetReached(
                    f"step {last + 1} would exceed the budget of ε = {algorithm.epsilon:g}: use "
                    f"steps={last}, or more noise"
                )

        return drawn()

    def _inputs(self, others: tuple[Tree, ...], named: dict[str, Tree]) -> tuple[LocalStep, Inputs]:
        local, shared, (batch, *copies) = self._beside_batch(others, named)
        is_ours = isinstance(batch, DrawnBatch) and batch._gradient is self._gradient
        if not is_ours or batch._arrays is None or any(each is not batch for each in copies):
            raise UserError(
                "ε holds only for batches that the step has drawn, each used once: write "
                "`for batch in step.batches(state, data, steps=...)`"
            )
        return local, _DrawnInputs(shared, batch._arrays)

    def _before_step(self, arguments: tuple[Tree, ...]) -> None:
        for argument in arguments:
            if isinstance(argument, DrawnBatch):  # two steps with one noise reveal their difference
                argument._arrays = None

    def _advance(self, local: LocalStep, state: State, inputs: Inputs) -> tuple[State, list[Tree]]:
        _prove_privacy(local)
        drawn = self._gradient
        assert drawn is not None
        # The reference of `check` has another mesh, and must draw the same noise.
        gradient = PrivateGradient(drawn.mechanism, drawn.microbatches, _shards(local))
        own: Spending = state.algorithm
        plain = local.on_one_device()
        is_adaptive = gradient.mechanism.quantile is not None
        bounds = own.bounds if is_adaptive else jnp.asarray(gradient._stated_bounds())

        sample, secrets = gradient.split_secrets(inputs.batch["sample"])
        shifts = jax.tree.map(jnp.zeros_like, local.weights.of(state.arrays))
        fixed = jax.tree.map(lambda _: False, shifts)
        clip = per_example(partial(_loss_of_example, plain), gradient.groups, fixed, gradient.grid)
        model = shifts, (state.arrays, inputs.shared)
        sample = gradient.with_keys(sample, secrets.dropout)
        summed = sum_over_microbatches(clip, model, sample, bounds, gradient.microbatches)
        noisy, bounds, _ = gradient.release(summed, bounds, (), secrets)

        def with_noisy_gradient(objective: Objective, weights: Tree, usual: Differentiate) -> Tree:
            with DIFFERENTIATE(None):
                loss, aux = objective(weights)
            loss = mean_loss(summed.metrics.totals).astype(loss.dtype)
            return (loss, aux), local.to_cut(noisy, jax.tree.map(jnp.zeros_like, weights), weights)

        shown = {number: inputs.batch["shown"][str(number)] for number in local.batch_axes}
        inputs_of_step = local.inputs_with(inputs.shared, shown)
        arrays, outputs = plain.run(state.arrays, inputs_of_step, with_noisy_gradient)
        dropped = own.dropped + summed.dropped.astype(jnp.int32)
        ledger = accounting.add_event(own.ledger, gradient.mechanism.event)
        return State(arrays, Spending(own.step + 1, bounds, dropped, ledger)), outputs

    def _metrics(self, state: State) -> dict[str, Tree]:
        own: Spending = state.algorithm
        delta = self._algorithm.delta
        return {
            "epsilon": accounting.epsilon_of(
                accounting.spent(own.ledger), delta, accounting.COARSE
            ),
            "delta": delta,
            "clip_norm": np.linalg.norm(jax.device_get(own.bounds)),
            "examples_dropped": own.dropped,
        }


def _shards(local: LocalStep) -> Tree:
    shardings = [NamedSharding(local.mesh, sharding.spec) for sharding in local.state_shardings]
    return local.weights.of(abstract(local.state_shapes, shardings))


def _with_ledger(own: Spending, ledger: Ledger) -> Spending:
    return own._replace(ledger=ledger)


def _prove_privacy(local: LocalStep) -> None:
    """Raises UserError unless the batch reaches the state only through one gradient."""
    cut, *others = local.cuts
    if others or not cut.runs_once:
        raise UserError(
            "DP-SGD pays for one gradient in a step, but this step has several, or one in a loop, "
            "a branch or a `jit`: call `research.value_and_grad` once, in the step itself"
        ).at(local.cuts[-1].place)
    for number in local.roles.changed:
        if local.reads_batch(local.roles.successors[number]):
            raise UserError(
                f"the batch reaches {local.roles.arrays[number].name} without noise, as a stored "
                "loss or BatchNorm's statistics do: change the state only by the gradient, and "
                "return metrics beside it"
            ).at(cut.place)


class _ReachedLoss(BaseException):
    """Ends the trace of a step at its loss, so that a `jax.debug.print` after it shows no single
    example. A user's `except Exception` lets it pass."""


def _loss_of_example(local: LocalStep, shifts: Tree, others: Tree, batch: Batch) -> Tree:
    """Is the objective of `per_example`: the step's loss with `shifts` added to its weights.

    These are zeros. So their gradient is the one that the step asks for, also if it has cast its
    weights, or if the loss reads them a second time as constants.
    """
    arrays, shared = others

    def stop_at_loss(objective: Objective, weights: Tree, usual: Differentiate) -> NoReturn:
        zeros = jax.tree.map(jnp.zeros_like, weights)
        shifted = jax.tree.map(jnp.add, weights, local.to_cut(shifts, zeros, weights))
        with DIFFERENTIATE(None):
            loss, _ = objective(shifted)
        raise _ReachedLoss(loss.astype(jnp.float32))

    secret = jax.random.bits(batch["keys"][0], (2,))  # each example gets its own dropout
    example = {number: batch[str(number)] for number in local.batch_axes}
    try:
        inputs = local.inputs_with(shared, example, *secret)
        local.run(local.state_with_keys(arrays, *secret), inputs, stop_at_loss)
    except _ReachedLoss as reached:
        [loss] = reached.args
    except (TypeError, ValueError) as error:
        raise UserError(
            f"the step fails for a single example ({in_one_line(error)}): take the number of "
            "examples from the shape of the batch"
        ).at(place_of_error(error)) from error
    return loss, (Sums(Totals(loss=loss, metrics={}, targets=jnp.ones(())), Extras({}, {})), ())
