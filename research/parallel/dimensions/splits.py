"""Where an array has its rows, and how one equation runs on a part of them.

A part has any subset of the `count` rows, in ascending order. So the same proof holds for strided
microbatches, for the devices that divide them, and for the stages that share a head.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import (
    Dimension,
    Dimensions,
    Factor,
    Reduction,
    Shape,
    rule_of,
    shape,
)


@dataclass(frozen=True)
class Split:
    """The place of the rows: entry i along `axis` belongs to row `i // stride % count`.

    An array [batch, tokens] has `Split(0, 1)`. Flattened, it has `Split(0, tokens)`. Two batches
    that were concatenated have `Split(0, 1)` again.
    """

    axis: int
    stride: int = 1

    @property
    def is_in_place(self) -> bool:
        """Whether these are rows of the whole value, unlike those that each part has sorted."""
        return True


Form = Split | Reduction | None
"""The form of a value in a part: its rows, its share of a reduction, or all of it (None)."""


@dataclass(frozen=True)
class Forms:
    """A proof that an equation maps operands in these forms to results in those."""

    operands: tuple[Form, ...]
    results: tuple[Form, ...]


def divide(
    equation: JaxprEqn,
    count: int,
    operands: Sequence[Split | None] = (),
    results: Sequence[Split | None] = (),
) -> Forms | None:
    """Returns the forms of all arrays of an equation, given the splits of some of them.

    Returns None if the table does not prove that a part can compute its results alone.
    """
    rule = rule_of(equation)
    if rule is None:
        return None
    known = [*zip(rule.operands, operands, strict=False), *zip(rule.results, results, strict=False)]
    strides: dict[Factor, int] = {}
    for dimensions, split in known:
        if split is None:
            continue
        place = _factor_with_rows(dimensions[split.axis], split.stride, count)
        if place is None:
            return None
        factor, stride = place
        if strides.setdefault(factor, stride) != stride:
            return None

    reduction = next((factor.reduction for factor in strides if factor.reduction), None)
    in_operands = [_splits_in(dimensions, strides) for dimensions in rule.operands]
    in_results = [_splits_in(dimensions, strides) for dimensions in rule.results]
    # Rows in two dimensions of one array meet other rows, as in the scores of a contrastive loss.
    if any(len(splits) > 1 for splits in (*in_operands, *in_results)):
        return None
    operand_forms: list[Form] = [splits[0] if splits else None for splits in in_operands]
    if reduction is Reduction.SUM and rule.start is not None:
        operand_forms[rule.start] = Reduction.SUM
    result_forms = [splits[0] if splits else reduction for splits in in_results]
    return Forms(tuple(operand_forms), tuple(result_forms))


def _factor_with_rows(dimension: Dimension, stride: int, count: int) -> tuple[Factor, int] | None:
    """Returns the one divisible factor that holds all rows, and their stride within it."""
    minor = 1
    for factor in reversed(dimension):
        if stride % minor == 0 and factor.size % (stride // minor * count) == 0:
            return None if factor.is_whole else (factor, stride // minor)
        minor *= factor.size
    return None


def _splits_in(dimensions: Dimensions, strides: dict[Factor, int]) -> list[Split]:
    splits = []
    for axis, dimension in enumerate(dimensions):
        minor = 1
        for factor in reversed(dimension):
            if factor in strides:
                splits.append(Split(axis, minor * strides[factor]))
            minor *= factor.size
    return splits


# Arrays and equations at the size of a part -------------------------------------------------------


def shape_of_part(sizes: Sequence[int], form: object, size: int, count: int) -> Shape:
    """Returns `sizes` for a part with `size` of the `count` rows."""
    scaled = [*sizes]
    if isinstance(form, Split):
        scaled[form.axis] = sizes[form.axis] * size // count
    return tuple(scaled)


def parameters_of_part(
    equation: JaxprEqn, forms: Forms, size: int, count: int
) -> dict[str, object]:
    """Returns the parameters of an equation, where those that repeat a size fit a part."""
    name = equation.primitive.name
    parameters = dict(equation.params)
    if name in ("broadcast_in_dim", "iota", "reshape"):
        key = "new_sizes" if name == "reshape" else "shape"
        parameters[key] = shape_of_part(parameters[key], forms.results[0], size, count)
        return parameters

    split = forms.operands[0] if forms.operands else None
    if not isinstance(split, Split):
        return parameters
    if name == "slice":
        for key in "start_indices", "limit_indices":
            parameters[key] = shape_of_part(parameters[key], split, size, count)
    elif name in ("dynamic_slice", "gather"):
        window = parameters["slice_sizes"]
        if window[split.axis] == shape(equation.invars[0])[split.axis]:
            parameters["slice_sizes"] = shape_of_part(window, split, size, count)
    elif name == "split" and parameters["axis"] == split.axis:
        parameters["sizes"] = tuple(piece * size // count for piece in parameters["sizes"])
    elif name == "pad":
        padding = [*parameters["padding_config"]]
        padding[split.axis] = tuple(width * size // count for width in padding[split.axis])
        parameters["padding_config"] = tuple(padding)
    elif name == "conv_general_dilated":
        image_axes, kernel_axes, _ = parameters["dimension_numbers"]
        images = shape_of_part(shape(equation.invars[0]), split, size, count)
        kernel = shape_of_part(shape(equation.invars[1]), forms.operands[1], size, count)
        parameters["feature_group_count"] = images[image_axes[1]] // kernel[kernel_axes[1]]
    return parameters


def unfolded(sizes: Shape, split: Split, count: int) -> tuple[Shape, int]:
    """Returns a shape of the same elements in which the rows have an axis alone, and that axis."""
    major = sizes[split.axis] // (count * split.stride)
    before = sizes[: split.axis] + ((major,) if major > 1 else ())
    after = ((split.stride,) if split.stride > 1 else ()) + sizes[split.axis + 1 :]
    return (*before, count, *after), len(before)


def rows_first(array: jax.Array, split: Split, count: int) -> jax.Array:
    """Returns an array that has `count` rows at `split` as [count, ...]."""
    sizes, axis = unfolded(jnp.shape(array), split, count)
    return jnp.moveaxis(jnp.reshape(array, sizes), axis, 0)


def rows_in_place(array: jax.Array, split: Split, whole: Shape, count: int) -> jax.Array:
    """Inverts `rows_first` for any number of rows. All `count` rows have the `whole` shape."""
    _, axis = unfolded(whole, split, count)
    return jnp.moveaxis(array, 0, axis).reshape(shape_of_part(whole, split, len(array), count))
