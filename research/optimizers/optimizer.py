"""The interface of all optimizers, and the settings of those with a learning-rate schedule.

`with_skipping` skips the update of a batch whose loss or gradient is not finite. Parameters,
moments and statistics stay as they are, as with `optax.apply_if_finite`. Only the learning-rate
schedule moves on, so that it still ends with the run. Skipping has no state of its own, so a
resumed run can switch it on. The training loop counts the skipped batches.
"""

import itertools
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal, Self

import jax
import jax.numpy as jnp
import numpy as np
import optax

from research.base import Tree
from research.base.configuration import (
    InnerShare,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    option_name,
)
from research.errors import UserError
from research.optimizers.by_layer import by_layer
from research.optimizers.groups import with_rate_factors
from research.optimizers.matrix_parameters import MatrixChoice, with_forms
from research.optimizers.mup.parametrization import MuonScale
from research.optimizers.mup.running import clipped_by_mup, scaled_by_mup
from research.optimizers.weight_average import with_average

_BY_LAYER = {f"research.optimizers.{name}" for name in ("standard", "muon", "shampoo", "soap")}


@dataclass(frozen=True)
class Optimizer:
    """Base of all optimizers."""

    microbatches: PositiveInt = field(default=1, kw_only=True)
    """Number of parts of a batch whose gradients are added up, one part after another, before an
    update (gradient accumulation)."""

    average_decay: InnerShare | None = field(default=None, kw_only=True)
    """Decay of a moving average of the weights, such as 0.999. The average is evaluated, sampled
    and exported (None: the last weights)."""

    skip_non_finite: bool = field(default=False, kw_only=True)
    """Whether a batch whose loss or gradient is not finite is skipped and counted, instead of
    ending the run."""

    def build(self, steps: int, rate: optax.Schedule | None = None) -> optax.GradientTransformation:
        """Returns the optimizer of a run of `steps` steps. `rate` replaces its learning-rate
        schedule."""
        raise NotImplementedError

    def with_settings(
        self, optimizer: optax.GradientTransformation
    ) -> optax.GradientTransformation:
        """Returns `optimizer` with the average and the skipping of this record. `build` ends with
        it."""
        forms = self.matrices if isinstance(self, MatrixChoice) else {}
        if not self.knows_stacks:
            optimizer = by_layer(optimizer)
        if forms:
            optimizer = by_layer(optimizer, only_if=lambda lists: lists.differ_in(forms.get))
            optimizer = with_forms(optimizer, forms)
        if self.average_decay is not None:
            optimizer = with_average(optimizer, self.average_decay)
        return with_skipping(optimizer) if self.skip_non_finite else optimizer

    @property
    def knows_stacks(self) -> bool:
        """Whether `build` treats each layer of a stack as the module's own array."""
        methods = self.build, getattr(self, "transformation", self.build)
        return all(method.__module__.startswith("research.") for method in methods)

    @property
    def takes_any_order(self) -> bool:
        """Whether it is known to ignore the order of a stack's layers, and to leave rows of zeros
        as they are."""
        return type(self).__module__ in _BY_LAYER

    def constant(self) -> Self:
        """Returns the same optimizer with its peak learning rate in every step."""
        return self

    def known_learning_rate(self, steps: int) -> optax.Schedule | None:
        """Returns the learning-rate schedule of a run of `steps` steps, or None if it is only known
        to the optimizer of optax."""
        return None


@dataclass(frozen=True)
class ScheduledOptimizer(Optimizer):
    """Base of the optimizers with a learning rate, a schedule and clipping. A subclass adds its
    own settings as fields, and defines `transformation`."""

    learning_rate: NonNegativeFloat = 1e-3
    """Peak learning rate."""

    schedule: Literal["constant", "cosine", "linear", "wsd", "steps"] = "cosine"
    """How the learning rate decreases after the warm-up, down to final_learning_rate. wsd (warm-up,
    stable, decay) keeps its peak until the last part of the run, decay_share. steps multiplies it
    by decay_factor at each of decay_at."""

    warmup_steps: NonNegativeInt = 0
    """Number of steps in which the learning rate increases linearly to its peak."""

    decay_steps: PositiveInt | None = None
    """Step at which the learning rate reaches final_learning_rate (None: the last step of the
    run)."""

    decay_share: InnerShare = 0.2
    """Share of the steps in which the schedule wsd decreases the learning rate, linearly."""

    decay_at: tuple[InnerShare, ...] = field(default=(0.5, 0.75), kw_only=True)
    """Shares of the run after which the schedule steps decreases the learning rate."""

    decay_factor: InnerShare = field(default=0.1, kw_only=True)
    """Factor of each decrease in the schedule steps."""

    final_learning_rate: NonNegativeFloat = 0.0
    """Learning rate at the end of the schedule."""

    rate_factors: dict[str, float] = field(default_factory=dict, hash=False)
    """Factors of the learning rate for some parameters, by their names, such as `embedding 0.1
    blocks/attention 0`. With a factor of 0, parameters are frozen."""

    clip: PositiveFloat | None = 1.0
    """Largest global norm of the gradients (None: no clipping)."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        """Returns the optimizer of optax with this learning rate."""
        raise NotImplementedError

    def _muon_scale(self) -> MuonScale | None:
        """Returns the factor of its orthogonal updates, if it is known to be Muon."""
        return None

    def constant(self) -> Self:
        return replace(self, schedule="constant", warmup_steps=0)

    def known_learning_rate(self, steps: int) -> optax.Schedule:
        return self.learning_rate_schedule(steps)

    def learning_rate_schedule(self, steps: int) -> optax.Schedule:
        """Returns the learning-rate schedule of a run of `steps` steps.

        The warm-up is that of nanoGPT: step s of w has the learning rate peak · (s + 1) / (w + 1),
        which is never zero.
        """
        peak, final, warmup = self.learning_rate, self.final_learning_rate, self.warmup_steps
        end = steps if self.decay_steps is None else self.decay_steps
        length = max(end - warmup, 1)
        after: optax.Schedule
        if self.schedule == "constant":
            after = optax.constant_schedule(peak)
        elif self.schedule == "linear":
            after = optax.linear_schedule(peak, final, length)
        elif self.schedule == "wsd":
            decay = min(max(round(self.decay_share * end), 1), length)
            after = optax.linear_schedule(peak, final, decay, transition_begin=length - decay)
        elif self.schedule == "steps":
            drops = np.array([round(share * end) - warmup for share in self.decay_at])

            def after(step: Any) -> Any:
                return jnp.maximum(peak * self.decay_factor ** jnp.sum(step >= drops), final)

        else:
            floor = final / peak if peak else 0.0
            after = optax.cosine_decay_schedule(peak, length, alpha=floor)
        if not warmup:
            return after
        rise = optax.linear_schedule(peak / (warmup + 1), peak, warmup)
        return optax.join_schedules([rise, after], [warmup])

    def build(self, steps: int, rate: optax.Schedule | None = None) -> optax.GradientTransformation:
        """Returns the optimizer of a run of `steps` steps, with gradient clipping before it. `rate`
        replaces the learning-rate schedule."""
        optimizer = self.transformation(rate or self.learning_rate_schedule(steps))
        optimizer = scaled_by_mup(optimizer, self._muon_scale())
        if self.clip is not None:
            optimizer = optax.chain(clipped_by_mup(optax.clip_by_global_norm(self.clip)), optimizer)
        if self.rate_factors:
            optimizer = with_rate_factors(optimizer, self.rate_factors)
        return self.with_settings(optimizer)


@dataclass(frozen=True)
class MatrixOptimizer(MatrixChoice, ScheduledOptimizer):
    """Base of the optimizers that can treat the matrices of hidden layers in their own way."""


def with_other_numbers(optimizer: Optimizer) -> Optimizer:
    """Returns `optimizer` with slightly smaller floats, each by its own factor. Those stay that
    count steps, or whose logarithm the compiler would round in another way than a device."""
    values = {each.name: getattr(optimizer, each.name) for each in fields(optimizer) if each.init}
    values = {name: v for name, v in values.items() if name not in ("decay_share", "average_decay")}
    factors = (1 - 1 / number for number in itertools.count(11))

    def varied(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: varied(item) for name, item in value.items()}
        return value * next(factors) if isinstance(value, float) else value

    return replace(optimizer, **varied(values))


def with_learning_rate(optimizer: Any) -> ScheduledOptimizer:
    """Returns `optimizer`, for an algorithm that computes with its learning rate.

    Raises UserError if only the user's function knows the learning rate.
    """
    if not isinstance(optimizer, ScheduledOptimizer):
        raise UserError(
            "this algorithm computes with the learning rate of the optimizer, which "
            f"{option_name(optimizer)} does not tell: use an optimizer such as --optimizer adamw, "
            "a function of `learning_rate`, or a subclass of ScheduledOptimizer"
        )
    return optimizer


SKIPPED_IN_STEP = "skipped_in_step"
"""Metric of a step: the number of its batches that were skipped, over all its models."""


def with_skipping(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`, which skips a step if the gradient or the loss `value` is not finite."""
    accepting = optax.with_extra_args_support(optimizer)

    def update(gradients: Tree, state: Tree, params: Tree = None, **extra: Any) -> Any:
        updates, new_state = accepting.update(gradients, state, params, **extra)
        is_good = is_finite(gradients, extra.get("value", 0.0))

        def kept(new: Any, old: Any) -> Any:
            return new if _is_schedule(new) else jnp.where(is_good, new, old)

        return (
            jax.tree.map(lambda update: jnp.where(is_good, update, 0), updates),
            jax.tree.map(kept, new_state, state, is_leaf=_is_schedule),
        )

    return optax.GradientTransformationExtraArgs(accepting.init, update)


def unless_skipped(gradients: Tree, loss: Any, new: Tree, old: Tree) -> Tree:
    """Returns the `new` state, or the `old` one after a batch that is skipped."""
    if not jax.tree.leaves(new):
        return new
    is_good = is_finite(gradients, loss)
    return jax.tree.map(lambda a, b: jnp.where(is_good, a, b), new, old)


def is_finite(gradients: Tree, loss: Any) -> jax.Array:
    """Returns whether a batch with these results is used."""
    # The norm is the one that the loop reads. It also overflows if the squares of Adam would.
    return jnp.isfinite(optax.tree.norm(gradients)) & jnp.isfinite(loss)


def _is_schedule(node: Any) -> bool:
    return isinstance(node, optax.ScaleByScheduleState)
