"""The interface of all objectives and losses. They return a sum and a count, never a mean.

An objective gets the module, the batch and a context. A loss is an objective that needs only the
outputs of one call of the module, which `research.recipe.objectives` makes for it.

Sums and counts can be added on any mesh. Local means cannot be averaged if parts of a batch have
different sizes (an incomplete last batch, masked tokens, microbatches).
"""

from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp

from research.base.configuration import option_name
from research.errors import UserError

Batch = dict[str, Any]
"""Arrays [batch, ...] by name, such as `inputs` and `targets`. An entry can also be a dict of
arrays. `weights` is 0 for padding (if it is missing, there is none): [batch], or [batch, token]
where single tokens are padding."""


class Totals(NamedTuple):
    """Sums over examples, tokens or other targets."""

    loss: jax.Array  # [] float32
    metrics: dict[str, jax.Array]  # [] float32 each: sums of other metrics, such as `accuracy`
    targets: jax.Array  # [] float32: number of targets

    def add(self, other: "Totals") -> "Totals":
        """Returns the totals of both parts of a batch."""
        return jax.tree.map(jnp.add, self, other)


RESERVED = ("loss", "targets", "gradient_norm", "parameter_norm", "learning_rate", "step")
"""Names of other metrics."""

OWN_COUNT = " (count)"
"""In an evaluation, a metric is divided by the metric of its name with this ending, if there is
one, and otherwise by the number of targets."""


def checked_totals(result: Any, function: str) -> Totals:
    """Returns the totals in the `result` of the user's function that `function` describes.

    Raises UserError if it is not (sum, count, metrics).
    """
    if not isinstance(result, tuple) or len(result) != 3 or not isinstance(result[2], dict):
        raise UserError(
            f"{function} must return (sum, count, metrics), where metrics is a dict of sums: "
            "return total, count, {}"
        )
    total, count, metrics = result
    for name in metrics:
        if name in RESERVED:
            raise UserError(f"{function} has a metric `{name}`: give it another name")
    numbers = [("sum", total), ("count", count), *metrics.items()]
    for name, number in numbers:
        if jnp.shape(number) != ():
            raise UserError(
                f"{function} returns an array {jnp.shape(number)} as {name}: add it up over the "
                "batch"
            )
    as_float = [jnp.asarray(number, jnp.float32) for _, number in numbers]
    return Totals(as_float[0], dict(zip(metrics, as_float[2:], strict=True)), as_float[1])


def scaled(weight: jax.Array, term: jax.Array) -> jax.Array:
    """Returns `weight` times `term`, and 0 for padding, whose term may not be finite."""
    return jnp.where(weight > 0, weight * term, 0)


@dataclass(frozen=True)
class Objective:
    """Base of everything that a run can minimize."""

    compares_examples: ClassVar[bool] = False
    """Whether the loss of an example depends on the other examples of the batch."""

    is_unproven: ClassVar[bool] = False
    """Whether it was a sum over examples in a trial, but no proof says that it always is."""

    uses_key: ClassVar[bool] = False
    """Whether the loss draws random numbers."""

    @property
    def needs_whole_batch(self) -> bool:
        """Whether the totals of a batch differ from the sum of those of its parts."""
        return self.compares_examples

    @property
    def may_compare_examples(self) -> bool:
        """Whether neither a proof nor a statement says that it is a sum over examples."""
        return self.needs_whole_batch or self.is_unproven

    @property
    def uses_model(self) -> bool:
        """Whether it needs more than the outputs and the batch."""
        return True

    @property
    def name(self) -> str:
        """Name of the loss, such as `cross-entropy`, for messages."""
        return option_name(self)

    def compute(self, module: Any, batch: Batch, context: Any, of_each: bool = False) -> Any:
        """Returns the totals of `batch`, or of each of its examples, and the model's extras."""
        raise NotImplementedError

    def repeats_examples(self, training: bool) -> bool:
        """Returns whether it cannot weigh single examples, so that copies replace padding."""
        return False

    def check_single_examples(self) -> None:
        """Raises UserError if single examples have no totals."""
        if self.needs_whole_batch:
            raise UserError(
                f"the objective {self.name} may compare the examples of a batch, and this "
                "algorithm needs those of single ones: state --independent-examples True if it "
                "does not, or choose another --algorithm"
            )


@dataclass(frozen=True)
class Loss(Objective):
    """Base of all losses. The fields of a subclass are its settings."""

    @property
    def uses_model(self) -> bool:
        return False

    def of_model(self, module: Any, keys: jax.Array | None) -> "Loss":
        """Returns the loss for the outputs of `module`, and a batch with these random `keys`."""
        return self

    def check_single_examples(self) -> None:
        if self.needs_whole_batch:
            raise UserError(
                f"the loss {self.name} compares the examples of a batch, so that single "
                "examples have none: choose another --algorithm or --loss"
            )

    def totals(self, outputs: Any, batch: Batch) -> Totals:
        """Returns the sums over a batch, given the model's `outputs` [batch, ...] for it."""
        raise NotImplementedError

    def totals_of_each(self, outputs: Any, batch: Batch) -> Totals:
        """Returns the totals of each example separately, as arrays [batch].

        Raises UserError for a loss that compares examples.
        """
        self.check_single_examples()

        def of_one(outputs: Any, example: Any) -> Totals:
            return self.totals(*jax.tree.map(lambda leaf: leaf[None], (outputs, example)))

        return jax.vmap(of_one)(outputs, batch)


@dataclass(frozen=True)
class TargetLoss(Loss):
    """Base of losses that are a sum over the targets of a batch."""

    def terms(
        self, outputs: jax.Array, targets: jax.Array, batch: Batch
    ) -> tuple[jax.Array, dict[str, jax.Array], jax.Array | None]:
        """Returns the loss, the metrics and the weight of each target, [batch, ...] each. A weight
        of None stands for 1."""
        raise NotImplementedError

    def totals(self, outputs: jax.Array, batch: Batch) -> Totals:
        return jax.tree.map(jnp.sum, self._weighted_terms(outputs, batch))

    def totals_of_each(self, outputs: jax.Array, batch: Batch) -> Totals:
        terms = self._weighted_terms(outputs, batch)
        return jax.tree.map(lambda term: jnp.sum(term, axis=tuple(range(1, term.ndim))), terms)

    def _weighted_terms(self, outputs: jax.Array, batch: Batch) -> Totals:
        targets = batch["targets"]
        losses, metrics, own_weights = self.terms(outputs, targets, batch)
        weights = batch.get("weights")
        weights = jnp.ones((len(targets),), jnp.float32) if weights is None else weights
        missing_axes = (1,) * (losses.ndim - weights.ndim)
        weights = jnp.broadcast_to(weights.reshape(weights.shape + missing_axes), losses.shape)
        if own_weights is not None:
            weights = weights * own_weights
        return Totals(
            losses * weights, {name: term * weights for name, term in metrics.items()}, weights
        )


def divisor(targets: jax.Array) -> jax.Array:
    """Returns the number of `targets`, or 1 if all are ignored. Their mean is then 0."""
    return jnp.where(targets > 0, targets, 1)


def mean_loss(totals: Totals) -> jax.Array:
    """Returns the loss of an average target, or 0 if there is none."""
    return totals.loss / divisor(totals.targets)
