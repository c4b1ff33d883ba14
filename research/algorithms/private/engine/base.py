"""The base class of algorithms with differential privacy for every example, as a run builds it."""

import operator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar, Self

import jax

from research.algorithms.auditing import AuditableAlgorithm, AuditableTraining
from research.algorithms.own_loss import TreeModule
from research.algorithms.private.engine.clipping import (
    NormMethod,
    gradient_of_objective,
    padded_batch,
)
from research.algorithms.private.engine.mechanism import Mechanism, PrivateEngine
from research.algorithms.private.engine.method import PrivateMethod, check_axes
from research.algorithms.private.engine.step import PrivateStep
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import PositiveInt
from research.data import Dataset, DistillationData, PoissonBatches
from research.data.dataset import by_unit
from research.data.privacy_units import UnitExamples
from research.data.schema import Schema
from research.data.shapes import ShapesOnly
from research.errors import UserError
from research.methods.state import without_shardings
from research.parallel.rewrites.offload import Offload
from research.parallel.spmd.layout import BatchLayout, batch_sharding
from research.parallel.steps.jit import Jit
from research.privacy import Account, Budget, Event, Plan, StepKeys
from research.privacy.accounting import Spent
from research.privacy.clipping import MIXED_EXAMPLES
from research.recipe import BuiltModel, RunStep
from research.recipe.traits import never_updated


def private_engine(
    single: RunStep, mechanism: Mechanism, microbatches: int, norm_method: NormMethod = "auto"
) -> PrivateEngine[RunStep]:
    """Returns the engine of a run. Raises UserError for models and meshes that mix examples."""
    check_separable(single.built)
    if mechanism.exact_summands is not None and norm_method == "ghost":
        raise UserError(
            "--algorithm.exact-noise True rounds the gradient of each example, which "
            "--algorithm.norm-method ghost does not compute: use auto"
        )
    # A parameter that is never updated must not use up a part of the clipping norm.
    fixed = jax.tree.map(operator.or_, single.fixed, _never_updated(single))
    gradient = gradient_of_objective(single.objective, fixed)
    return PrivateEngine(single, mechanism, microbatches, gradient, norm_method)


def _never_updated(single: RunStep) -> Tree:
    """Returns the parameters that the optimizer leaves as they are, like `RunStep.fixed`."""
    optimizer, state, lists = single.optimizer, single.abstract_state, single.lists
    with suppress(LookupError, ValueError):  # its masks may be written for the stacks
        if lists.stacks:
            own = lists.listed(without_shardings(state.parameters))
            listed = state._replace(parameters=own, optimizer=jax.eval_shape(optimizer.init, own))
            flags = jax.tree.leaves_with_path(never_updated(optimizer, listed))
            by_name = {lists.names(path)[0]: flag for path, flag in flags}
            return jax.tree.map_with_path(lambda p, _: lists.mask(by_name.get, p), state.parameters)
    return never_updated(optimizer, state)


def check_separable(built: BuiltModel) -> None:
    """Raises UserError if the gradient of a single example cannot be computed."""
    # A mean such as that over a batch's tokens is no sum of examples, but is defined for each one.
    is_mean = isinstance(built.shapes, TreeModule) and built.independent_examples is None
    compares_examples = built.loss.compares_examples and not is_mean
    if built.has_own_objective and compares_examples:
        raise UserError(
            f"private training clips the gradient of each example, but {built.loss.name} may "
            "compare them: state --independent-examples True if it does not"
        )
    if built.loss.is_unproven and not built.has_own_objective:
        raise UserError(
            f"private training computes each example alone, but the loss {built.loss.name} may "
            "compare them: state --independent-examples True if it does not"
        )
    if compares_examples:
        raise UserError(
            f"the loss {built.loss.name} compares the examples of a batch, so that clipping does "
            "not bound the effect of a single example: use another --loss"
        )
    if built.has_batch_statistics and built.has_own_objective:
        raise UserError(
            "the loss changes a state, such as BatchNorm's statistics, which would reveal its "
            "examples without noise: keep that state constant, or use GroupNorm"
        )
    if built.has_batch_statistics:
        raise UserError(MIXED_EXAMPLES)
    check_axes(built.mesh.shape)


def _size_of_unit(setup: Setup) -> int:
    train = setup.data.train
    return train.size if isinstance(train, UnitExamples) else 1


EVALUATION_BATCH_SIZE = 512
"""Number of examples that --run.evaluate-batches counts as one batch. (`--data.batch` is the
expected size of a random batch.)"""


def releases_of(schema: Schema | None) -> Spent:
    """Returns the noisy estimates that a `schema` has made before the training."""
    return tuple((Event(noise, 1.0), 1) for noise in (schema.releases if schema else ()))


def budget_of_units(budget: Budget, data: Dataset) -> Budget:
    """Returns `budget` with the unit of privacy that `data` have, and their schema's releases."""
    units = data.units
    budget = replace(budget, before=releases_of(data.schema))
    return budget if units is None else replace(budget, unit=units.name, meaning=units.meaning)


@dataclass(frozen=True)
class PrivateAlgorithm(PrivateMethod, AuditableAlgorithm):
    """Base of algorithms with a privacy budget for every training example."""

    examples_per_unit: PositiveInt | None = field(default=None, kw_only=True)
    """k: number of examples of a sampled person or document that are clipped together. A larger
    unit gives another sample in each step (None: 8, or 1 for sequences of tokens)."""

    offloads: ClassVar[tuple[Offload, ...]] = ("optimizer",)
    allows_turns: ClassVar[bool] = False
    allows_streams: ClassVar[bool] = False
    varying_steps: ClassVar[bool] = True
    smallest_audited_batch: ClassVar[int] = 1  # an empty batch is possible anyway

    def around(self, step: Jit) -> PrivateStep:
        if self.canaries or self.examples_per_unit:
            raise UserError(
                "a step has no canaries and no units of several examples: leave that setting out, "
                "or give your loss to `research.Experiment.from_loss`"
            )
        return PrivateStep(step, self)

    def plan(self, setup: Setup) -> Plan:
        """Returns the noise, the sampling and the batch size. Raises UserError for an impossible
        budget."""
        examples, batch = len(setup.data.train), setup.batch_size
        is_drawn = setup.data.units is not None
        is_restored = isinstance(setup.data, ShapesOnly)
        if (is_drawn or is_restored) and batch <= examples + 4 * examples**0.5:
            batch = min(batch, examples)  # such a split has its share of the examples on average
        return self.plan_for(self.budget_for(setup.data), examples, batch, setup.steps)

    def budget_for(self, data: Dataset) -> Budget:
        """Returns the budget for a unit of `data`, with the releases that its schema has made."""
        return budget_of_units(self.budget, data)

    def batches_of(
        self, data: Dataset, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        """Returns the `batches` of a data set."""
        return self.batches(data.train, event, rows, microbatches, keys)

    def violations(self, data: Dataset) -> tuple[str, ...]:
        """Returns the reasons why ε does not hold for `data`."""
        return data.privacy_violations("example")

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        if isinstance(data.train, DistillationData):
            raise UserError(
                "--distillation uses the labels of a teacher, and the privacy budget does not "
                "cover the teacher's training examples: leave it out, or use --algorithm "
                "synchronous"
            )
        size = self.examples_per_unit
        if self.canaries and size not in (None, 1):
            raise UserError(
                f"--algorithm.canaries are single examples, and --algorithm.examples-per-unit is "
                f"{size}: leave it out"
            )
        return super().prepare_data(by_unit(data, 1 if self.canaries else size), seed)

    def _microbatch_in(self, setup: Setup) -> int:
        return self.microbatch_for(
            setup.workload(), setup.mesh, setup.batch_size, _size_of_unit(setup)
        )

    def resolve(self, setup: Setup) -> Self:
        noise = self.noise_multiplier
        if noise is None:
            noise = self.plan(setup).event.noise_multiplier
        return replace(self, noise_multiplier=noise, microbatch=self._microbatch_in(setup))

    def build(self, setup: Setup) -> Training:
        plan = self.plan(setup)
        keys = StepKeys.of(setup.keys, self.seed)
        mechanism = self.mechanism(plan, keys)
        microbatch = max(self._microbatch_in(setup) // _size_of_unit(setup), 1)
        rows, microbatches = padded_batch(plan.most, microbatch, setup.mesh)
        training = AuditableTraining(
            setup,
            private_engine(setup.run_step(outside=()), mechanism, microbatches, self.norm_method),
            lambda: self.batches_of(setup.data, plan.event, rows, microbatches, keys),
            BatchLayout.of(batch_sharding(setup.mesh, rows // microbatches), rows),
            BatchLayout.of(
                batch_sharding(setup.mesh, EVALUATION_BATCH_SIZE), EVALUATION_BATCH_SIZE
            ),
            rows // microbatches,
        )
        training.account = Account(
            self.budget_for(setup.data),
            plan.event,
            lambda state: state.ledger,
            lambda state, ledger: state._replace(ledger=ledger),
            is_simulation=self.seed is not None,
            violations=self.violations(setup.data),
        )
        return training
