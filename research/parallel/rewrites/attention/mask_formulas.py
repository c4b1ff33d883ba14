"""Finds what a mask is made of, so that no device has to compute or receive all of it.

    same = documents[:, None, :, None] == documents[:, None, None, :]        [batch, 1, q, k]
    mask = same & (iota(axis=2) >= iota(axis=3))

    and(eq(documents of q, documents of k), ge(positions of q, positions of k))

A formula is a tree of elementwise operations. Its leaves are the small arrays, which may lie
outside of the loop over layers. A kernel evaluates it for any examples, queries and keys. The
search passes through operations that only move axes, and keeps the labels of `pattern.py`
for the axes of each array. An array that it cannot explain is a leaf, even if it is a whole mask.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal

from research.parallel.dimensions.rules import Atom, rule_of, shape
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.kernels.attention_inputs import Mask
from research.parallel.rewrites.attention.axes import grouped
from research.parallel.rewrites.attention.masks import (
    IN_NUMPY,
    MOVES,
    Diagonals,
    MaskReader,
    repeats,
)
from research.parallel.rewrites.attention.pattern import Attention, Axis, Labelled, Term
from research.parallel.rewrites.patterns import PatternGraph

OPERATIONS = *IN_NUMPY, "abs", "rem", "sign", "floor"
"""The elementwise primitives of a formula. Integer division needs the last ones."""


@dataclass(frozen=True, eq=False)
class Formula:
    """An array in a mask. Of an axis without a label, the mask reads only the first entry."""

    atom: Atom
    axes: list[Axis]
    equation: JaxprEqn | None = None
    """The operation on the `operands`, or an `iota` (None: the array is read as it is)."""
    operands: tuple["Formula", ...] = ()

    @property
    def labels(self) -> set[int]:
        return {label for axis in self.axes for label in axis}

    @property
    def is_input(self) -> bool:
        """Whether the formula reads this variable of the program."""
        return self.equation is None and not isinstance(self.atom, Literal)

    def leaves(self) -> Iterator["Formula"]:
        """Yields the variables and the positions that it reads."""
        if not self.operands and not isinstance(self.atom, Literal):
            yield self
        for operand in self.operands:
            yield from operand.leaves()

    def signature(self, renamed: Mapping[int, int]) -> Hashable:
        """Returns a value that is equal for formulas that are equal with some `renamed` labels."""
        if isinstance(self.atom, Literal):
            return np.asarray(self.atom.val).item()
        if self.equation is None or not self.operands:
            axes = tuple(tuple(renamed.get(label, label) for label in axis) for axis in self.axes)
            return id(self.atom), axes
        operands = tuple(operand.signature(renamed) for operand in self.operands)
        return self.equation.primitive, shape_of(self.atom).dtype, operands

    def cases(
        self, reader: MaskReader, attention: Attention, assumed: Mapping[Hashable, bool]
    ) -> list[Diagonals] | None:
        """Returns its cases, if the parts with some signatures have `assumed` values."""
        if (value := assumed.get(self.signature({}))) is not None:
            return [reader.filled(np.bool_(value))]
        if self.equation is None or not self.operands:
            numbers = {axis: number for number, axis in enumerate(self.axes)}
            tokens = numbers.get((attention.queries,)), numbers.get((attention.keys,))
            return reader.cases(self.atom, tokens)
        operands = [operand.cases(reader, attention, assumed) for operand in self.operands]
        return reader.of_operation(self.equation, operands)

    def evaluate(self, arrays: Mapping["Formula", jax.Array]) -> jax.Array:
        """Returns its value, given the `arrays` of its leaves."""
        dtype = shape_of(self.atom).dtype
        if isinstance(self.atom, Literal):
            return jnp.full((1, 1, 1, 1), np.asarray(self.atom.val, dtype))
        if self.equation is None or not self.operands:
            return arrays[self]
        operands = [operand.evaluate(arrays) for operand in self.operands]
        if self.equation.primitive.name == "convert_element_type":
            return operands[0].astype(dtype)
        [result] = bind(self.equation, [*jnp.broadcast_arrays(*operands)])
        return result


def formula_of(graph: PatternGraph, attention: Attention, mask: Labelled) -> Formula:
    """Returns the formula of a `mask` that all heads share."""
    axes = [
        () if repeats(graph, mask.array, number) == size else axis
        for number, (axis, size) in enumerate(zip(mask.axes, shape(mask.array), strict=True))
    ]
    formula = _formula(graph, {attention.queries, attention.keys}, mask.array, axes)
    assert formula is not None  # the graph can read the mask itself
    return formula


def _formula(graph: PatternGraph, tokens: set[int], atom: Atom, axes: list[Axis]) -> Formula | None:
    """Returns the formula of an array, or None if it needs variables that are out of reach."""
    leaf = Formula(atom, axes)
    origin = graph.origin(atom)
    expanded = _expanded(graph, tokens, leaf, origin) if isinstance(origin, JaxprEqn) else None
    return expanded or (leaf if graph.can_read(atom) else None)


def _expanded(
    graph: PatternGraph, tokens: set[int], leaf: Formula, equation: JaxprEqn
) -> Formula | None:
    """Returns a `leaf` in terms of the operands of its `equation`, or None if it stays a leaf."""
    name = equation.primitive.name
    if name == "iota":
        return Formula(leaf.atom, leaf.axes, equation)
    if name in MOVES:
        axes = _axes_before_move(equation, leaf.axes)
        return None if axes is None else _formula(graph, tokens, equation.invars[0], axes)
    # A vector is small. Only its comparisons are followed, which may turn out to be equal.
    is_small = not tokens <= leaf.labels
    is_followed = name == "convert_element_type" or shape_of(leaf.atom).dtype == bool
    if name not in OPERATIONS or (is_small and not is_followed):
        return None
    operands = []
    for atom in equation.invars:
        axes = [
            axis if size > 1 else () for axis, size in zip(leaf.axes, shape(atom), strict=False)
        ]
        if (operand := _formula(graph, tokens, atom, axes)) is None:
            return None
        operands.append(operand)
    return Formula(leaf.atom, leaf.axes, equation, tuple(operands))


def _axes_before_move(equation: JaxprEqn, axes: list[Axis]) -> list[Axis] | None:
    """Returns the labels of a move's operand, or None if it regroups or shifts a labelled axis."""
    name = equation.primitive.name
    if name == "slice":  # the first entries stay where they are
        is_start = not any(equation.params["start_indices"])
        return axes if is_start and {*(equation.params["strides"] or ())} <= {1} else None
    rule = rule_of(equation)
    if rule is None:
        return None
    shared = rule.shared_axes(0)
    if name != "broadcast_in_dim" and any(axis and n not in shared for n, axis in enumerate(axes)):
        return None
    labels = {before: axes[after] for after, before in shared.items()}
    return [labels.get(axis, ()) for axis in range(len(shape(equation.invars[0])))]


# In the new program -------------------------------------------------------------------------------


def inputs_of(formulas: Sequence[Formula]) -> list[Atom]:
    """Returns the variables that some `formulas` read."""
    leaves = (leaf for formula in formulas for leaf in formula.leaves())
    return [*{id(leaf.atom): leaf.atom for leaf in leaves if leaf.is_input}.values()]


def arrays_of_leaves(
    attention: Attention, formulas: Sequence[Formula], inputs: Sequence[jax.Array]
) -> dict[Formula, jax.Array]:
    """Returns each leaf as [batch or 1, 1, queries or 1, keys or 1], given the `inputs_of`."""
    values = dict(zip(map(id, inputs_of(formulas)), inputs, strict=True))
    arrays = {}
    for leaf in (leaf for formula in formulas for leaf in formula.leaves()):
        if leaf.equation is None:
            array = jax.lax.stop_gradient(values[id(leaf.atom)])
            axes = leaf.axes
        else:
            axes = [leaf.axes[leaf.equation.params["dimension"]]]
            array = jax.lax.iota(shape_of(leaf.atom).dtype, attention.size(axes[0]))
        arrays[leaf] = _by_pairs(attention, array, axes)
    return arrays


def _by_pairs(attention: Attention, array: jax.Array, axes: list[Axis]) -> jax.Array:
    order = [*attention.batch, attention.queries, attention.keys]
    array = jax.lax.slice(array, [0] * array.ndim, [*map(attention.size, axes)])
    array = grouped(attention, array, axes, [[label] for label in order])
    if any(label in attention.batch for axis in axes for label in axis):
        examples = [attention.sizes[label] for label in attention.batch]
        array = jnp.broadcast_to(array, [*examples, *array.shape[-2:]])
    return array.reshape(-1, 1, *array.shape[-2:])


def mask_of(
    terms: Sequence[Term], formulas: Sequence[Formula], arrays: Mapping[Formula, jax.Array]
) -> Mask:
    """Returns the kernel's mask for some `terms`, given the `arrays_of_leaves`."""
    shown = [term.value_if_visible for term in terms]
    formula: Callable[..., jax.Array] = partial(_are_visible, formulas, shown, [*arrays])
    return Mask([*arrays.values()], formula)


def _are_visible(
    formulas: Sequence[Formula],
    values_if_visible: Sequence[int],
    leaves: Sequence[Formula],
    arrays: Sequence[jax.Array],
) -> jax.Array:
    by_leaf = dict(zip(leaves, arrays, strict=True))
    pairs = zip(formulas, values_if_visible, strict=True)
    return reduce(jnp.logical_and, (each.evaluate(by_leaf) == value for each, value in pairs))
