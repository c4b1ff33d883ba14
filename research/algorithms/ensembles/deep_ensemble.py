"""Deep ensembles: members train independently, and their predictions are averaged.

Lakshminarayanan, Pritzel and Blundell 2017, *Simple and Scalable Predictive Uncertainty Estimation
using Deep Ensembles*, arXiv:1612.01474, Alg. 1, for members m = 1.. M:

    θ_m ~ initialization                         with a different random key for each member
    θ_m ← θ_m - update(∇ℓ(θ_m; batch of m))      with a different data order, or different data
    p(y|x) = 1/M · Σ_m p(y|x, θ_m)               or another `combination`

Learning rate, weight decay, dropout and width can differ between members, so an ensemble can also
be a hyperparameter sweep. Member 0 trains exactly like a single model with the same seed.

If the loss or a norm of a member is not finite, the member is frozen in its state before that step.
It no longer takes part in predictions.

A step sends nothing over `replica`, and a prediction sends one all-gather. After the step, a second
program reduces the metrics, which are scalars.

Checked against SGD on each member's batches in NumPy. Other code: google/uncertainty-baselines,
`ensemble_metrics` in `baselines/mnist/utils.py` (run, on members that Keras trained). Departures:
the paper's optional adversarial training is not implemented. Our Brier score is a sum over the
classes, and that code's is their mean. Its ECE has 10 bins, and ours 15.

**Hyperparameters that differ between members.** All members run in one program, so each of these
hyperparameters is an array [members]: learning rate and weight decay in the optimizer, the dropout
rate in the forward pass, and the width. A narrow member has the same shapes as a wide one, but the
weights of its additional hidden units are 0. They stay 0, because these units have no gradient if
the activation function has f(0) = 0.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Annotated, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding

from research.algorithms.ensembles.base import SideBySideEnsemble
from research.algorithms.ensembles.engine import ACTIVE, EnsembleEngine, Member
from research.algorithms.ensembles.step import EnsembleStep
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.base.configuration import NonNegativeFloat, PositiveInt, Range
from research.base.meanings import STATE, declare
from research.communication.collective import SPLIT, on_devices
from research.data.sampling.members import MemberData
from research.errors import UserError
from research.losses.loss import mean_loss
from research.methods.method import PrivacyNeeds
from research.methods.stack import Schedule, map_models, replica_at, stacked_sharding
from research.methods.state import Batch, StepMetrics, TrainState
from research.models.model import override_dropout
from research.models.optional_methods import HasMaskableUnits
from research.models.wrapping.own_collectives import without_manual_axes
from research.optimizers import Optax, Optimizer, OwnScheduledOptimizer, with_learning_rate
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import abstract
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.jit import Jit
from research.parallel.weight_rules.optimizer_sharding import placed_state
from research.recipe import RunStep, key_of_model
from research.recipe.evaluation.combination import Combination
from research.recipe.objectives import Turns

Values = dict[str, Any]
"""Hyperparameters by name: float32 arrays [members], or [] for one member."""


class MemberHyperparameters(NamedTuple):
    """Hyperparameters that differ between members, and the functions that apply them."""

    values: Values
    """`learning_rate` (as a factor of the schedule), `weight_decay`, `dropout` and `width`,
    [members] each. Only those that differ between members are present."""
    optimizer: Callable[[Values], optax.GradientTransformation]
    """`optimizer(values)`: the optimizer of a member with these values."""
    initialize: Callable[[Values, Tree], Tree]
    """`initialize(values, parameters)`: the initial parameters of a member with these values, from
    those of the model."""


def member_hyperparameters(
    model: Any, optimizer: Optimizer, steps: int, **given: Sequence[float]
) -> MemberHyperparameters:
    """Returns the hyperparameters of all members for a run of `steps` steps.

    `given` has the values of `learning_rate`, `weight_decay`, `dropout` and `width`: one per
    member, or none if the members do not differ. Raises UserError for a hyperparameter that `model`
    or `optimizer` does not have.
    """
    values: Values = {
        name: np.array(numbers, np.float32) for name, numbers in given.items() if numbers
    }
    if "dropout" in values and not hasattr(model, "dropout"):
        raise UserError(
            f"--algorithm.dropouts does not work for a {type(model).__name__}, which has no "
            "dropout: leave it out, or use --model mlp or transformer"
        )
    if "width" in values:
        _check_widths(given["width"], model)
    schedule: Any = None
    if "learning_rate" in values:
        known = with_learning_rate(optimizer)
        schedule = known.learning_rate_schedule(steps)
        values["learning_rate"] /= np.float32(known.learning_rate)

    def optimizer_of(values: Values) -> optax.GradientTransformation:
        config, rate = optimizer, None
        if "weight_decay" in values:
            config = _with_weight_decay(config, values["weight_decay"])
        if "learning_rate" in values:

            def rate(step: Any) -> Any:
                return values["learning_rate"] * schedule(step)

        return config.build(steps, rate)

    def initialize(values: Values, parameters: Tree) -> Tree:
        if "width" in values:
            return model.mask_hidden_units(parameters, values["width"])
        return parameters

    return MemberHyperparameters(values, optimizer_of, initialize)


def _with_weight_decay(optimizer: Any, decay: Any) -> Optimizer:
    if isinstance(optimizer, Optax | OwnScheduledOptimizer):
        return replace(optimizer, arguments={**optimizer.arguments, "weight_decay": decay})
    if not hasattr(optimizer, "weight_decay"):
        raise UserError(
            f"--algorithm.weight-decays does not work for {type(optimizer).__name__}, which has no "
            "weight decay: use --optimizer adamw"
        )
    return replace(optimizer, weight_decay=decay)


def _check_widths(widths: Sequence[float], model: Any) -> None:
    if not isinstance(model, HasMaskableUnits):
        raise UserError(
            f"--algorithm.widths does not work for a {type(model).__name__}: leave it out, or use "
            "--model mlp"
        )
    narrowest = min(model.widths, default=0)
    if max(widths) > narrowest:
        raise UserError(
            f"--algorithm.widths must be at most {narrowest}, the width of the narrowest hidden "
            f"layer, but is {' '.join(map(str, widths))}: use smaller values, or larger "
            "--model.widths"
        )


DropoutRate = Annotated[float, Range("0 or more, and below 1", lambda x: 0 <= x < 1)]


@dataclass(frozen=True)
class DeepEnsemble(SideBySideEnsemble):
    """Trains members independently, each with its own initialization and data order."""

    member_data: MemberData = "all"
    """Training data of each member: all examples (all), a bootstrap sample (bagging), or a separate
    part of the examples (disjoint)."""

    learning_rates: tuple[NonNegativeFloat, ...] = ()
    """Peak learning rate of each member (empty: that of the optimizer)."""

    weight_decays: tuple[NonNegativeFloat, ...] = ()
    """Weight decay of each member (empty: that of the optimizer)."""

    dropouts: tuple[DropoutRate, ...] = ()
    """Dropout rate of each member (empty: that of the model)."""

    widths: tuple[PositiveInt, ...] = field(default=(), metadata=declare(STATE))
    """Width of the hidden layers of each member. Only for MLPs (empty: that of the model)."""

    @property
    def may_vote(self) -> bool:
        """Whether its data are prepared for PATE: each record decides its own split and member,
        and the schema comes from the validation examples."""
        return self.member_data == "disjoint"

    def privacy_needs(self) -> PrivacyNeeds:
        return "votes" if self.may_vote else "none"

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        count = self.members or mesh.replica
        if count > 0:  # otherwise the mesh uses all available devices
            self._check_lengths(count)
        if self.learning_rates and with_learning_rate(optimizer).learning_rate == 0:
            raise UserError(
                "--algorithm.learning-rates needs a positive "
                "--optimizer.learning-rate, which is 0: use 0.001, for example"
            )

    def _check_lengths(self, count: int) -> None:
        for name in ("learning_rates", "weight_decays", "dropouts", "widths"):
            values = getattr(self, name)
            if values and len(values) != count:
                raise UserError(
                    f"--algorithm.{name.replace('_', '-')} has {len(values)} values, but there are "
                    f"{count} members: give one value for each member, or none"
                )

    def trains_members_alike(self) -> bool:
        has_own_updates = self.learning_rates or self.weight_decays
        return self.members != 1 and self.member_data == "all" and not has_own_updates

    def disjoint_members(self) -> int:
        return (self.members or 0) if self.member_data == "disjoint" else 0

    def around(self, step: Jit) -> EnsembleStep:
        for setting in fields(self):
            is_of_steps = setting.name in ("members", "schedule")
            if not is_of_steps and getattr(self, setting.name) != setting.default:
                raise UserError(
                    "your own loop has the data, the optimizer and the predictions, so a step "
                    f"cannot apply `{setting.name}`: leave it out, or give your loss to "
                    "`research.Experiment.from_loss`"
                )
        return EnsembleStep(step, self, None if self.schedule == "auto" else self.schedule)

    def build(self, setup: Setup) -> Training:
        count = self.num_members(setup.mesh)
        self._check_lengths(count)
        hyperparameters = member_hyperparameters(
            setup.model,
            setup.optimizer,
            setup.steps,
            learning_rate=self.learning_rates,
            weight_decay=self.weight_decays,
            dropout=self.dropouts,
            width=self.widths,
        )
        engine = DeepEnsembleEngine(
            setup.run_step(),
            count,
            self.combination_for(setup.loss),
            self.current_schedule,
            hyperparameters,
        )
        units = setup.data.units if self.may_vote else None
        return self.train_members(setup, engine, self.member_data, units)


class DeepEnsembleState(NamedTuple):
    """The training state."""

    step: jax.Array  # [] int32, shared by all members
    members: Member

    @property
    def parameters(self) -> Tree:
        """Parameters of all members, [members, ...]."""
        return self.members.parameters

    @property
    def optimizer(self) -> Tree:
        """Optimizer states of all members, [members, ...]."""
        return self.members.optimizer


class DeepEnsembleEngine(EnsembleEngine):
    """Trains `count` independent members on one mesh.

    `single` has the functions of one model. `hyperparameters` are those that differ between
    members.
    """

    own_batches = True

    def __init__(
        self,
        single: RunStep,
        count: int,
        combination: Combination,
        schedule: Schedule,
        hyperparameters: MemberHyperparameters,
    ):
        super().__init__(single, count, combination, schedule)
        self.models_per_device = self.replicas.per_device
        self.hyperparameters = hyperparameters
        self.takes_turns = not hyperparameters.values.keys() & {"learning_rate", "weight_decay"}
        self.copies = count
        self.metric_sharding = NamedSharding(single.mesh, SPLIT)
        self.reduce_metrics = jax.jit(_reduce_metrics, out_shardings=self.replicated)

    def _placed(self) -> DeepEnsembleState:
        single = self.single
        first = self._optimizer(replica_at(self.hyperparameters.values, 0))
        of_one = placed_state(first.init, single.shards, single.mesh)
        with jax.set_mesh(single.mesh):
            shapes = jax.eval_shape(self.initial)
        members = Member(
            parameters=single.shardings.parameters,
            buffers=single.shardings.buffers,
            optimizer=shardings_of(of_one),
            frozen_at=self.replicated,
        )
        shardings = DeepEnsembleState(self.replicated, jax.tree.map(stacked_sharding, members))
        return abstract(shapes, shardings)

    def every_batch(self, batch: Batch) -> Batch:
        return batch

    # A step: ∇ℓ(θ_m; batch of m), then the update -------------------------------------------------

    def _optimizer(self, values: Values) -> optax.GradientTransformation:
        if isinstance(self.single.built.loss, Turns):
            return self.single.optimizer
        return self.single.fitted(self.hyperparameters.optimizer(values))

    def initial(self, weights: Tree = None) -> DeepEnsembleState:
        def initialize(weights: Tree, number: jax.Array, values: Values) -> Member:
            parameters, buffers = self.single.start(weights, number, self.count)
            parameters = self.hyperparameters.initialize(values, parameters)
            optimizer = self._optimizer(values).init(parameters)
            return Member(parameters, buffers, optimizer, jnp.int32(ACTIVE))

        def on_device(weights: Tree, *members: Tree) -> Member:
            return map_models(self.schedule, partial(initialize, weights), *members)

        values = self.hyperparameters.values
        members = on_devices(on_device, (weights,), self._member_indexes(), values)
        return DeepEnsembleState(jnp.zeros((), jnp.int32), members)

    def advance(
        self, state: DeepEnsembleState, batch: Batch
    ) -> tuple[DeepEnsembleState, StepMetrics]:
        def on_device(
            step: jax.Array, numbers: jax.Array, values: Values, members: Member, batch: Batch
        ) -> tuple[Member, StepMetrics]:
            inputs = (numbers, values, members.parameters, members.buffers, batch)
            gradients = map_models(self.schedule, partial(self._gradients, step), *inputs)
            # The updates of all members are computed as one batch, for any schedule.
            return jax.vmap(partial(self._update, step))(values, members, gradients)

        arguments = (self._member_indexes(), self.hyperparameters.values, state.members, batch)
        members, metrics = on_devices(on_device, (state.step,), *arguments)
        return DeepEnsembleState(state.step + 1, members), metrics

    def _gradients(
        self,
        step: jax.Array,
        number: jax.Array,
        values: Values,
        parameters: Tree,
        buffers: Tree,
        batch: Batch,
    ) -> Any:
        """Returns gradients, sums and buffers of one member, like `RunStep.gradients`."""
        key = key_of_model(self.single.key(step), number)
        with override_dropout(values.get("dropout")):
            # The votes of PATE are private only if no member sees the examples of another.
            return without_manual_axes(
                partial(self.single.gradients, parameters, buffers, batch, key)
            )

    def _update(
        self, step: jax.Array, values: Values, member: Member, result: Any
    ) -> tuple[Member, StepMetrics]:
        """Returns a member after its update with the `result` of `_gradients`, and its metrics. The
        member is frozen if the loss or a norm is not finite, unless it skips the batch."""
        gradients, sums, buffers = result
        loss = mean_loss(sums.totals)
        before = TrainState(step, member.parameters, buffers, member.optimizer)
        (_, parameters, buffers, optimizer), norms = self.single.apply_update(
            before, gradients, self.single.key(step), loss, self._optimizer(values)
        )
        metrics = self.single.metrics(step, sums, *norms)
        if "learning_rate" in values:
            metrics["learning_rate"] *= values["learning_rate"]
        finite = jnp.isfinite(metrics["loss"]) & jnp.isfinite(norms[0])
        finite = (finite | self.single.skips) & jnp.isfinite(norms[1])
        is_active = (member.frozen_at == ACTIVE) & finite
        frozen_at = jnp.where(finite | (member.frozen_at != ACTIVE), member.frozen_at, step)
        updated = Member(parameters, buffers, optimizer, frozen_at)
        frozen = member._replace(frozen_at=frozen_at)
        member = jax.tree.map(partial(jnp.where, is_active), updated, frozen)
        return member, metrics | {"frozen_at": frozen_at}

    def stop_reason(self, metrics: dict[str, float]) -> str | None:
        if metrics["members_frozen"] < self.count:
            return None
        return (
            f"all {self.count} members are frozen, since their losses or norms were not finite "
            f"(the first after {metrics['first_frozen']:.0f} updates): lower the learning rate, or "
            "check the data"
        )


def _reduce_metrics(metrics: StepMetrics) -> StepMetrics:
    """Reduces `metrics` [members] to scalars.

    Returns the means over active members, their lowest and highest loss, the number of frozen
    members, and the number of updates before the first one was frozen (-1: none).
    """
    metrics = dict(metrics)
    frozen_at = metrics.pop("frozen_at")
    is_active = frozen_at == ACTIVE
    skipped = metrics.pop(SKIPPED_IN_STEP, None)
    has_step = is_active if skipped is None else is_active & (skipped == 0)

    def mean(values: jax.Array, counted: jax.Array) -> jax.Array:
        return jnp.sum(jnp.where(counted, values, 0), axis=0) / jnp.sum(counted)

    means = {name: mean(values, has_step) for name, values in metrics.items()}
    if skipped is not None:
        means["parameter_norm"] = mean(metrics["parameter_norm"], is_active)
        means[SKIPPED_IN_STEP] = jnp.sum(jnp.where(is_active, skipped, 0))
    first = jnp.min(jnp.where(is_active, jnp.iinfo(jnp.int32).max, frozen_at))
    return means | {
        "loss_lowest": jnp.min(jnp.where(has_step, metrics["loss"], jnp.inf)),
        "loss_highest": jnp.max(jnp.where(has_step, metrics["loss"], -jnp.inf)),
        "members_frozen": jnp.sum(~is_active).astype(jnp.float32),
        "first_frozen": jnp.where(jnp.all(is_active), ACTIVE, first).astype(jnp.float32),
    }
