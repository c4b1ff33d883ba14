"""The table of rules, one for each ATen operation, and what all rules share.

    aten::leaky_relu(Tensor self, Scalar negative_slope=0.01) -> Tensor

    @rule("leaky_relu")
    def leaky_relu(x, negative_slope): ...

A rule takes *all* arguments of its schema by name, with `x` for `self`. So none can be overlooked.
It calls `require` to refuse a value that it does not implement. It may also take `result`, the
shape and dtype that PyTorch has recorded, and `draw` for random numbers. An argument that only
determines the result's shape or dtype is implemented through `result`.

An operation with a rule stays whole. PyTorch decomposes most others into those that have one.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.base.scoped import Scoped
from research.errors import UserError
from research.parallel.library.whole_steps.model_checks import report_check

Rule = Callable[..., Tree]
Array = jax.Array
Result = jax.ShapeDtypeStruct
Scalar = bool | int | float | complex
Operand = Array | Scalar
"""A tensor of a schema. PyTorch also passes Python's numbers there."""
DType = np.dtype | None

RULES: dict[str, Rule] = {}


class Unsupported(Exception):
    """An argument that a rule does not implement. The message names it."""


class Running(NamedTuple):
    """The operation whose rule is being called."""

    origin: object = None


RUNNING = Scoped(Running())


def full_name(name: str) -> str:
    """Returns `aten.relu.default` for `relu`, and `aten.add.Tensor` for `add.Tensor`."""
    if name.count(".") == 2:
        return name
    return f"aten.{name}" if "." in name else f"aten.{name}.default"


def rule[SomeRule: Rule](*names: str) -> Callable[[SomeRule], SomeRule]:
    """Returns a decorator that enters a function into the table for these operations."""

    def enter(function: SomeRule) -> SomeRule:
        RULES.update(dict.fromkeys(map(full_name, names), function))
        return function

    return enter


def require(condition: object, feature: str) -> None:
    """Refuses the operation unless `condition` holds. `feature` is what is not implemented."""
    if not condition:
        raise Unsupported(feature)


def raise_unless(holds: Array, complaint: str) -> None:
    """Raises UserError if any element is false. A trace can only report the condition."""
    problem = f"{RUNNING.now.origin} {complaint}"
    if isinstance(holds, jax.core.Tracer):
        report_check(holds, problem)
    elif not np.all(holds):
        raise UserError(f"{problem}: correct the inputs of this call")


def cast(value: Operand, dtype: np.dtype | type) -> Array:
    """Returns an array or a number with this dtype."""
    if isinstance(value, jax.Array):
        return value.astype(dtype)
    with np.errstate(over="ignore"):  # the smallest float32 is -inf in float16, as in PyTorch
        return np.asarray(value, dtype)  # type: ignore[return-value]


def wide_dtype(dtype: np.dtype) -> np.dtype:
    """Returns the dtype in which PyTorch computes internally: float32 for floats with 16 bits."""
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return np.dtype(np.float32) if is_narrow else dtype


def widened(x: Array) -> Array:
    """Returns `x` in its `wide_dtype`."""
    return x.astype(wide_dtype(x.dtype))


def along(dim: int, x: Array, index: Tree) -> tuple[Tree, ...]:
    """Returns the subscript that applies `index` to one dimension of `x`."""
    return (slice(None),) * (dim % x.ndim) + (index,)
