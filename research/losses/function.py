"""A loss that a user writes as a function: `loss(outputs, batch) -> (sum, count, metrics)`.

    def squared_error(outputs, batch):
        errors = (outputs - batch["targets"]) ** 2        # [batch]
        return errors.sum(), errors.size, {}

The function returns the sum of the losses over the batch, the number of targets, and the sums of
other metrics by name. It may have further parameters:

    parameters      those of the model, as a nested dict (also called `params`)
    key             a random key (also called `rng`)
    weights         the weights of the examples [batch], which are 0 for padding

A parameter keeps its default, unless it has one of these names and the default is None. In a stored
run, a required parameter with another name gets the weights too. A new run refuses that guess.

Batches can contain padding: examples that only fill up a device. A function without weights need
not know. If its sums are those of the single examples, padding is left out here. Otherwise it gets
the batch's own examples again in place of the padding, and its sums are scaled down.

`examined` finds out whether the function is a sum over examples, or compares them. The function
gets random outputs: for all examples together, and for each one. Many losses are defined only for
positive numbers or for probabilities, so the first kind of outputs for which it is finite decides.
A function without such a kind counts as a sum. One that draws random numbers gets
two batches instead, and the same with some examples exchanged: the total of a sum stays the same.
`Experiment.independent_examples` states the answer instead.

That trial can show that a function compares examples, but not that it is a sum: the 8 hardest of 5
examples are all of them. So unless `is_proven_sum` holds at the size of its batch, the function
sees the whole batch. The trial decides only how it treats padding and weights.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from research.base import Tree
from research.base.signatures import signature_of
from research.errors import UserError
from research.losses.loss import Batch, Loss, Totals, checked_totals, scaled
from research.models.specification import with_positions
from research.parallel.microbatches.row_sums import RowSums
from research.parallel.rewrites.precision import pinned

LossFunction = Callable[..., tuple[Any, Any, dict[str, Any]]]
"""`loss(outputs, batch)`: the sum of the losses, their count, and sums of metrics."""
PARAMETERS, KEYS = ("parameters", "params"), ("key", "rng")
WEIGHTS = (
    "weights",
    "example_weights",
    "example_weight",
    "sample_weights",
    "sample_weight",
    "mask",
    "w",
)
REQUIRED = inspect.Parameter.empty
NO_WEIGHTS = ("step", "train", "training", "model", "module", "rngs", "context", "state")
"""Names that ask for something that a loss does not get."""


@dataclass(frozen=True)
class FunctionLoss(Loss):
    """The loss of a user's `function`."""

    function: LossFunction
    """`function(outputs, batch)`: the sum of the losses, their count, and sums of metrics."""
    compares_examples: bool = field(default=False, kw_only=True)  # type: ignore[misc]
    shared_outputs: tuple[int, ...] = field(default=(), kw_only=True)
    """Positions of the model's outputs that belong to the whole batch, such as scalars."""
    is_unproven: bool = field(default=False, kw_only=True)  # type: ignore[misc]

    @property
    def _further(self) -> dict[str, inspect.Parameter]:
        """The parameters after `outputs` and `batch` that get an argument."""
        further = list(signature_of(self.function).parameters.values())[2:]
        return {each.name: each for each in further if _gets_argument(each)}

    @property
    def _name_of_weights(self) -> str | None:
        others = [name for name in self._further if name not in PARAMETERS + KEYS]
        required = [name for name in others if self._further[name].default is REQUIRED]
        chosen = next(iter([name for name in others if name in WEIGHTS] + required), None)
        for name in required:
            if name != chosen or name in NO_WEIGHTS:
                raise UserError(
                    f"the loss {self.name} needs `{name}`, but a loss gets only `parameters`, "
                    f"`key` and `weights`: give `{name}` a default"
                )
        return chosen

    @property
    def guess(self) -> str | None:
        """A sentence, if the weights go to a parameter whose name does not ask for them."""
        if (name := self._name_of_weights) is None or name in WEIGHTS:
            return None
        return (
            f"the parameter `{name}` of the loss {self.name} has no default, so it would get the "
            "weights of the examples: call it `weights` to confirm this, or give it a default"
        )

    @property
    def takes_weights(self) -> bool:
        """Whether the function has a parameter for the weights of the examples."""
        return self._name_of_weights is not None

    @property
    def uses_key(self) -> bool:  # type: ignore[override]
        return any(name in KEYS for name in self._further)

    @property
    def uses_model(self) -> bool:
        return any(name in PARAMETERS + KEYS for name in self._further)

    @property
    def needs_whole_batch(self) -> bool:
        return self.compares_examples or bool(self.shared_outputs)

    def repeats_examples(self, training: bool) -> bool:
        return training and self.needs_whole_batch and not self.takes_weights

    def of_model(self, module: Any, keys: jax.Array | None) -> Loss:
        if not self.uses_model:
            return self
        return self.given(nnx.to_pure_dict(nnx.state(module, nnx.Param)), keys)

    def given(self, parameters: Any, keys: jax.Array | None) -> "FunctionLoss":
        """Returns the loss for these `parameters`, and for a batch with these `keys` [batch]."""
        return _GivenLoss(**vars(self), parameters=parameters, keys=keys)

    def _arguments(self, row: Any = 0) -> dict[str, Any]:
        """Returns the function's parameters and key, for a batch that begins with `row`."""
        return {}

    @pinned
    def totals(self, outputs: Any, batch: Batch) -> Totals:
        weights = batch.get("weights")
        if self.takes_weights or weights is None:
            return self._call(outputs, batch)

        def one_by_one() -> Totals:
            return jax.tree.map(jnp.sum, self.totals_of_each(outputs, batch))

        if self.is_unproven:
            as_written = partial(self._call, outputs, batch)
            return jax.lax.cond(jnp.all(weights == 1), as_written, one_by_one)
        if not self.needs_whole_batch:
            return one_by_one()
        count = jnp.sum(weights > 0)
        rows = jnp.argsort(weights <= 0)[jnp.arange(len(weights)) % jnp.maximum(count, 1)]
        leaves, structure = jax.tree.flatten(outputs)
        leaves = [x if i in self.shared_outputs else x[rows] for i, x in enumerate(leaves)]
        batch = jax.tree.map(lambda leaf: leaf[rows], batch)
        totals = self._call(jax.tree.unflatten(structure, leaves), batch)
        return jax.tree.map(partial(scaled, jnp.mean(weights)), totals)

    def totals_of_each(self, outputs: Any, batch: Batch) -> Totals:
        if self.needs_whole_batch:
            return super().totals_of_each(outputs, batch)  # raises UserError

        def of_one(row: jax.Array, outputs: Any, example: Batch) -> Totals:
            outputs, alone = jax.tree.map(lambda leaf: leaf[None], (outputs, example))
            totals = self._call(outputs, alone, row)
            if self.takes_weights or "weights" not in example:
                return totals
            return jax.tree.map(partial(scaled, example["weights"]), totals)

        return jax.vmap(of_one)(jnp.arange(len(jax.tree.leaves(batch)[0])), outputs, batch)

    def _call(self, outputs: Any, batch: Batch, row: Any = 0) -> Totals:
        weights = batch.get("weights")
        if weights is None and self.takes_weights:
            weights = jnp.ones(len(jax.tree.leaves(batch)[0]), jnp.float32)
        batch = {name: leaf for name, leaf in batch.items() if name != "weights"}
        arguments = self._arguments(row)
        if self._name_of_weights is not None:
            arguments[self._name_of_weights] = weights
        only_by_position = [
            arguments.pop(each.name, each.default)
            for each in list(signature_of(self.function).parameters.values())[2:]
            if each.kind == each.POSITIONAL_ONLY
        ]
        result = self.function(outputs, with_positions(batch), *only_by_position, **arguments)
        return checked_totals(result, f"the loss {self.name}")

    @property
    def name(self) -> str:
        """Name of the function, for messages."""
        return getattr(self.function, "__name__", type(self.function).__name__)


@dataclass(frozen=True)
class _GivenLoss(FunctionLoss):
    """A `FunctionLoss` within one traced forward pass."""

    parameters: Any = field(default=None, kw_only=True)
    keys: Any = field(default=None, kw_only=True)

    def _arguments(self, row: Any = 0) -> dict[str, Any]:
        given = {name: self.parameters for name in self._further if name in PARAMETERS}
        for name in set(KEYS) & set(self._further):
            given[name] = jax.random.fold_in(self.keys[row], 2**31 - 2)
        return given


def _gets_argument(parameter: inspect.Parameter) -> bool:
    name, default = parameter.name, parameter.default
    if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
        return False
    if default is None:
        return name in PARAMETERS + KEYS + WEIGHTS
    is_neutral = name == "weights" and isinstance(default, int | float) and default == 1
    return default is REQUIRED or is_neutral


RELATIVE = 1e-3
"""Tolerance of the comparison with the sums of single examples, in float32."""
ROWS = 5
RANGES = ((-2.0, 2.0), (0.05, 0.95), (-3.0, -0.05), (1.05, 3.0))
"""Ranges of random floats: any number, probabilities, their logarithms, and numbers above 1."""


def examined(
    loss: FunctionLoss, outputs: Any, batch: Batch, parameters: Any, is_stated: bool
) -> FunctionLoss:
    """Returns `loss` with `compares_examples` set, unless it `is_stated`.

    The arguments are shapes, for a few examples. Raises UserError if the function fails.
    """
    batch = {name: leaf for name, leaf in batch.items() if name != "weights"}
    leaves, structure = jax.tree.flatten(outputs)
    shared = {number: leaves[number] for number in loss.shared_outputs}

    def totals(own: list[Any], batch: Batch) -> Any:
        constant = jax.tree.map(lambda leaf: jnp.full(leaf.shape, 0.1, leaf.dtype), parameters)

        def of_rows(own: list[Any], batch: Batch) -> Any:
            # Outputs of the whole batch are 0, so that only those of single examples decide.
            parts = iter(own)
            outputs = [
                jnp.zeros_like(shared[number]) if number in shared else next(parts)
                for number in range(len(leaves))
            ]
            given = loss.given(constant, jax.random.split(jax.random.key(0), len(own[0])))
            return given.totals(jax.tree.unflatten(structure, outputs), batch)

        if is_stated:
            return of_rows(own, batch), None
        if loss.uses_key:
            first = own, batch
            second = jax.tree.map(lambda leaf: jnp.roll(leaf, 2, axis=0), first)
            third, fourth = exchanged(first, second)
            return of_rows(*first).add(of_rows(*second)), of_rows(*third).add(of_rows(*fourth))
        singly = jax.tree.map(lambda leaf: leaf[:, None], (own, batch))
        return of_rows(own, batch), jax.tree.map(jnp.sum, jax.vmap(of_rows)(*singly))

    own = [leaf for number, leaf in enumerate(leaves) if number not in shared]
    compiled, random = jax.jit(totals), np.random.default_rng(0)
    for limits in RANGES:
        try:
            together, sums = compiled(
                *jax.tree.map(partial(random_like, random, limits), (own, batch))
            )
        except UserError:
            raise
        except Exception as error:
            shapes = jax.tree.map(lambda leaf: leaf.shape, (outputs, batch.get("targets")))
            reason = str(error).strip().split("\n")[0]
            raise UserError(
                f"the loss {loss.name} fails for outputs {shapes[0]} and targets {shapes[1]}: "
                f"{type(error).__name__}: {reason}"
            ) from error
        if sums is None:
            return loss
        if np.isfinite(together.loss):
            pairs = zip(jax.tree.leaves(together), jax.tree.leaves(sums), strict=True)
            is_sum = all(np.allclose(a, b, RELATIVE, RELATIVE, equal_nan=True) for a, b in pairs)
            return replace(loss, compares_examples=not is_sum)
    return loss


def is_proven_sum(
    loss: FunctionLoss, outputs: Tree, batch: Batch, parameters: Tree, rows: int
) -> bool:
    """Returns whether the table of dimensions proves that `loss` adds up `rows` single examples.

    The arguments are shapes, for any number of examples.
    """

    def totals(examples: tuple[Tree, Batch], key: jax.Array) -> Totals:
        given = loss.given(jax.tree.map(jnp.zeros_like, parameters), jax.random.split(key, rows))
        return given.totals(*examples)

    if not loss.takes_weights:  # `totals` would call the function for each example
        batch = {name: leaf for name, leaf in batch.items() if name != "weights"}
    try:
        sums = RowSums.of(totals, (outputs, batch), jax.eval_shape(jax.random.key, 0), rows)
    except Exception:  # a user's function may refuse more rows than a microbatch has, in any way
        return False
    return sums is not None and not sums.reads_positions


def exchanged(first: Any, second: Any) -> tuple[Any, Any]:
    """Returns two trees of arrays [batch, ...] after they have exchanged some of their rows."""

    def mixed(own: Any, other: Any) -> jax.Array:
        stays = np.resize([True, False, False, True, False], len(own))
        return jnp.where(stays.reshape(-1, *[1] * (own.ndim - 1)), own, other)

    return jax.tree.map(mixed, first, second), jax.tree.map(mixed, second, first)


def random_like(random: np.random.Generator, limits: tuple[float, float], leaf: Any) -> np.ndarray:
    """Returns random numbers with the shape and type of `leaf`. Whole numbers are 0 or 1."""
    if np.issubdtype(leaf.dtype, np.integer) or leaf.dtype == bool:
        return random.integers(0, 2, leaf.shape).astype(leaf.dtype)
    return random.uniform(*limits, leaf.shape).astype(leaf.dtype)
