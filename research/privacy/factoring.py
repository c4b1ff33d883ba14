"""Finds the factors of each weight's gradient in the traced gradient of one example.

    a = dot_general δ x                        Product(δ, x)
    b = transpose a                            Product(δ, x), with other axes
    c = scatter-add zeros tokens δ'            Lookup(tokens, δ')
    gradient = add b c                         both, for a tied table

The program runs as it was traced, and each rule adds the factors of its result. A gradient that
comes from any other operation stays as it is. The pass knows no layer and no library, and its
program has a single example, so that no factor can hold another one.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxpr_as_fun

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.bodies import bodies_of, follow
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import pruned, shape_of
from research.parallel.jaxprs.running import bind
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.rewrites.operations.cpu_convolutions import SLICES, Axis, patches_along
from research.privacy.ghost_clipping import Factored, Lookup, Product, Shape

KEEP_VALUES = "convert_element_type", "copy", "name", "optimization_barrier", "sharding_constraint"
MOVES = *KEEP_VALUES, "transpose", "reshape", "squeeze", "broadcast_in_dim", "add", "add_any", "mul"
"""The primitives through which factors pass on their way to a gradient."""


class _Value(NamedTuple):
    array: jax.Array
    factors: Factored | None = None
    is_zero: bool = False


def with_factors(gradient: Callable[[], tuple[Tree, Tree]], always: bool) -> tuple[Tree, Tree]:
    """Returns `gradient()`: the gradients of one example, and further results.

    Each gradient becomes `Factored` if that is cheaper, or if that is possible and `always` is set.
    """
    program, shapes = make_jaxpr(gradient, return_shape=True)()
    count = len(jax.tree.leaves(shapes[0]))

    def factored() -> tuple[Tree, Tree]:
        values = _Interpreter(always).run(program, [], wanted=program.outvars[:count])
        gradients = [x.factors or x.array for x in values[:count]]
        results = [*gradients, *(value.array for value in values[count:])]
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    # XLA might keep the unused gradients that a loop over layers returns.
    with_unused, shapes_of_factors = make_jaxpr(factored, return_shape=True)()
    needed, _ = pruned(with_unused, instantiate=True)
    results = jaxpr_as_fun(needed.with_consts(with_unused.consts))()
    return jax.tree.unflatten(jax.tree.structure(shapes_of_factors), results)


class _Interpreter:
    def __init__(self, always: bool):
        self._always = always

    def run(self, program: Jaxpr, inputs: Sequence[_Value], wanted: Sequence[Atom]) -> list[_Value]:
        """Returns the outputs of a program, with the factors of the `wanted` ones."""
        known = dict(zip(program.constvars, map(_Value, program.consts), strict=True))
        may_be_gradients = _moved_into(program, wanted)
        mesh = jax.sharding.get_abstract_mesh()

        def constant(atom: Atom) -> _Value:
            if isinstance(atom, Literal):
                return _Value(atom.val, is_zero=not shape(atom) and not atom.val)
            return known[atom]

        def rule(equation: JaxprEqn, operands: list[_Value]) -> list[_Value]:
            are_wanted = [result in may_be_gradients for result in equation.outvars]
            with jax_internals.traced_like(equation, mesh):
                return self._results(equation, operands, are_wanted)

        return follow(program, inputs, rule, constant)

    def _results(
        self, equation: JaxprEqn, operands: list[_Value], are_wanted: list[bool]
    ) -> list[_Value]:
        name = equation.primitive.name
        if any(are_wanted) and name in CALLS:
            return self._call(equation, operands, are_wanted)
        if any(are_wanted) and name == "scan":
            return self._scan(equation, operands, are_wanted)

        arrays = bind(equation, [operand.array for operand in operands])
        if name in KEEP_VALUES and all(map(_is_real, equation.outvars)):
            return [each._replace(array=x) for each, x in zip(operands, arrays, strict=True)]
        if name == "broadcast_in_dim" and operands[0].is_zero:
            return [_Value(arrays[0], is_zero=True)]
        if not (name in RULES and are_wanted[0] and _is_real(equation.outvars[0])):
            return [*map(_Value, arrays)]
        if any(0 in shape(atom) for atom in (*equation.invars, *equation.outvars)):
            return [*map(_Value, arrays)]  # an empty array has no factors

        [array] = arrays
        factors = RULES[name](equation, *operands)
        if factors is None or factors.product is None or self._always:
            return [_Value(array, factors)]
        if factors.product.is_cheaper():
            return [_Value(array, factors)]
        # Under a `vmap`, a convolution would get a group for each example, which is slow.
        is_convolution = name == "conv_general_dilated"
        return [_Value(factors.product.dense().astype(array.dtype) if is_convolution else array)]

    def _call(
        self, equation: JaxprEqn, operands: list[_Value], are_wanted: list[bool]
    ) -> list[_Value]:
        [body] = bodies_of(equation)
        if equation.primitive.name == "remat2" and np.any(equation.params["prevent_cse"]):
            # Without it, XLA would keep the activations of the forward pass.
            barrier = jax.lax.optimization_barrier([operand.array for operand in operands])
            operands = [each._replace(array=x) for each, x in zip(operands, barrier, strict=True)]
        wanted = [atom for atom, flag in zip(body.jaxpr.outvars, are_wanted, strict=True) if flag]
        return self.run(body.jaxpr, operands, wanted)

    def _scan(
        self, equation: JaxprEqn, operands: list[_Value], are_wanted: list[bool]
    ) -> list[_Value]:
        """Stacks the factors of each layer. A carried gradient, as of an RNN, gets none."""
        [body] = bodies_of(equation)
        constants, start, stacks = body.split([operand.array for operand in operands])
        pairs = [*zip(body.jaxpr.outvars, are_wanted, strict=True)][len(start) :]
        wanted = [atom for atom, is_wanted in pairs if is_wanted]

        def iteration(carry: Tree, rows: Tree) -> Tree:
            values = self.run(body.jaxpr, [*map(_Value, (*constants, *carry, *rows))], wanted)
            stacked = [(x.array, _only_product(x.factors)) for x in values[len(start) :]]
            return [value.array for value in values[: len(start)]], stacked

        options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
        carry, stacked = jax.lax.scan(iteration, start, stacks, **options)
        results = [*map(_Value, carry)]
        for array, product in stacked:
            positions_first = jax.tree.map(lambda factor: factor.swapaxes(0, 1), product)
            results.append(_Value(array, product and Factored(positions_first)))
        return results


def _moved_into(program: Jaxpr, wanted: Sequence[Atom]) -> set[Var]:
    """Returns the variables from which `MOVES` and calls lead to the `wanted` ones."""
    found = {*variables(wanted)}
    for equation in reversed(program.eqns):
        if found.isdisjoint(equation.outvars):
            continue
        if equation.primitive.name in MOVES:
            found.update(variables(equation.invars))
        for body in bodies_of(equation, CALLS):
            pairs = zip(body.jaxpr.outvars, equation.outvars, strict=True)
            inner = _moved_into(body.jaxpr, [atom for atom, result in pairs if result in found])
            operands = zip(body.jaxpr.invars, equation.invars, strict=True)
            found.update(variables(operand for variable, operand in operands if variable in inner))
    return found


def _is_real(atom: Atom) -> bool:
    return jnp.issubdtype(shape_of(atom).dtype, jnp.floating)


def _only_product(factors: Factored | None) -> Product | None:
    return factors.product if factors and factors.lookup is None else None


# Operations that make a gradient ------------------------------------------------------------------


def _of_matmul(equation: JaxprEqn, first: _Value, second: _Value) -> Factored | None:
    contracted, groups = equation.params["dimension_numbers"]
    arrays = first.array, second.array
    if not all(_is_real(atom) and shape_of(atom).dtype.itemsize > 1 for atom in equation.invars):
        return None
    factors = []
    for array, positions, own_groups in zip(arrays, contracted, groups, strict=True):
        free = [axis for axis in range(jnp.ndim(array)) if axis not in (*positions, *own_groups)]
        ordered = jnp.transpose(array, [*positions, *own_groups, *free])
        factors.append(ordered.reshape(-1, *ordered.shape[len(positions) :]))

    left, right = factors  # [positions, groups..., own axes...]
    first_free = 1 + len(groups[0])
    if left.ndim == first_free or right.ndim == first_free:  # a vector is cheap to store
        return None
    return Factored(
        Product(
            left=jnp.expand_dims(left, range(left.ndim, left.ndim + right.ndim - first_free)),
            right=jnp.expand_dims(right, range(first_free, left.ndim)),
        )
    )


def _of_convolution(equation: JaxprEqn, first: _Value, second: _Value) -> Factored | None:
    """JAX convolves the input with δ, so the outputs are the kernel's taps, the batch is its input
    channels, and the window and the channels are positions."""
    options = equation.params
    of_input, of_delta, of_kernel = options["dimension_numbers"]
    taps = [shape(equation.outvars[0])[axis] for axis in of_kernel[2:]]
    if options["feature_group_count"] * options["batch_group_count"] > 1 or sum(taps) > SLICES:
        return None

    x = first.array.transpose(of_input[1], *of_input[2:], of_input[0])  # [images, *pixels, inputs]
    delta = second.array.transpose(of_delta[1], *of_delta[2:], of_delta[0])
    axes = [
        Axis(
            outputs=delta.shape[1 + number],
            stride=options["rhs_dilation"][number],
            taps=size,
            dilation=options["window_strides"][number],
            padding=options["padding"][number],
            input_dilation=options["lhs_dilation"][number],
        )
        for number, size in enumerate(taps)
    ]
    left = patches_along(x, axes).reshape(-1, *taps, x.shape[-1], 1)
    right = delta.reshape(-1, *[1] * len(taps), 1, delta.shape[-1])
    order = np.argsort([*of_kernel[2:], *of_kernel[:2]]).tolist()
    return _transposed(Factored(Product(left, right)), order)


def _of_lookup(equation: JaxprEqn, table: _Value, rows: _Value, values: _Value) -> Factored | None:
    """Takes a scatter whose windows are whole rows along one axis, however it spells them."""
    numbers = equation.params["dimension_numbers"]
    sizes = shape(equation.outvars[0])
    of_values = shape(equation.invars[2])
    if not table.is_zero or numbers.operand_batching_dims or len(sizes) < 2:
        return None
    extents = (of_values[axis] for axis in numbers.update_window_dims)
    window = [1 if n in numbers.inserted_window_dims else next(extents) for n in range(len(sizes))]
    partial_axes = [axis for axis, size in enumerate(sizes) if window[axis] < size]
    indexed = numbers.scatter_dims_to_operand_dims
    if len(partial_axes) != 1 or partial_axes[0] not in indexed or window[partial_axes[0]] > 1:
        return None
    [axis] = partial_axes
    starts = jnp.reshape(rows.array, (-1, len(indexed)))
    if len(starts) > sizes[axis]:  # the Gram matrix would cost more than the table
        return None

    positions = [n for n in range(len(of_values)) if n not in numbers.update_window_dims]
    terms = jnp.transpose(values.array, [*positions, *numbers.update_window_dims])
    terms = terms.reshape(-1, *window)
    last_starts = np.array([sizes[n] - window[n] for n in indexed], np.int32)
    inside = jnp.clip(starts.astype(jnp.int32), 0, last_starts)
    if equation.params["mode"] != jax.lax.GatherScatterMode.CLIP:
        is_inside = jnp.all(inside == starts, axis=1)
        terms = jnp.where(is_inside.reshape(-1, *[1] * len(window)), terms, 0)
    return Factored(lookup=Lookup(inside[:, indexed.index(axis)], terms, axis, sizes[axis]))


# Operations that move a gradient ------------------------------------------------------------------


def _of_transpose(equation: JaxprEqn, operand: _Value) -> Factored | None:
    return operand.factors and _transposed(operand.factors, equation.params["permutation"])


def _transposed(factors: Factored, order: Sequence[int]) -> Factored:
    def moved(factor: jax.Array) -> jax.Array:
        return factor.transpose(0, *(axis + 1 for axis in order))

    lookup = factors.lookup
    if lookup is not None:
        lookup = replace(lookup, values=moved(lookup.values), axis=[*order].index(lookup.axis))
    return Factored(jax.tree.map(moved, factors.product), lookup)


def _of_reshape(equation: JaxprEqn, operand: _Value) -> Factored | None:
    product = _only_product(operand.factors)
    sizes = shape(equation.outvars[0])
    transposes = equation.primitive.name == "reshape" and equation.params["dimensions"] is not None
    if product is None or transposes:
        return None
    reshaped = []
    for factor in product.left, product.right:
        own = _sizes_of_factor(product.shape, factor.shape[1:], sizes)
        if own is None:
            return None
        reshaped.append(factor.reshape(len(factor), *own))
    return Factored(Product(*reshaped))


def _sizes_of_factor(old: Shape, of_factor: Shape, new: Shape) -> Shape | None:
    """Returns the sizes of a factor after its weight has changed from the `old` shape to the `new`
    one. Returns None if a new axis joins an axis that the factor has with one that it lacks."""
    if math.prod(old) != math.prod(new):
        return None
    runs: list[tuple[int, bool]] = []  # neighboring axes that the factor has, or that it lacks
    for size, own in zip(old, of_factor, strict=True):
        if runs and (size == 1 or runs[-1][1] == (own > 1)):
            runs[-1] = runs[-1][0] * size, runs[-1][1]
        elif size > 1:
            runs.append((size, own > 1))
    sizes = []
    left, is_own = 1, False
    for size in new:
        if left == 1 and size > 1:
            left, is_own = runs.pop(0)
        if left % size:
            return None
        left //= size
        sizes.append(size if is_own else 1)
    return tuple(sizes)


def _of_scaling(equation: JaxprEqn, *operands: _Value) -> Factored | None:
    gradient, scale = sorted(operands, key=lambda operand: operand.factors is None)
    if gradient.factors is None or jnp.ndim(scale.array):
        return None
    product = gradient.factors.product
    lookup = gradient.factors.lookup
    return Factored(
        product and replace(product, right=product.right * scale.array),
        lookup and replace(lookup, values=lookup.values * scale.array),
    )


def _of_sum(equation: JaxprEqn, first: _Value, second: _Value) -> Factored | None:
    """Returns the factors of a weight that is used twice. Its positions are those of both uses."""
    if first.factors is None or second.factors is None or len({*map(shape, equation.invars)}) > 1:
        return None
    products = [each.product for each in (first.factors, second.factors) if each.product]
    lookups = [each.lookup for each in (first.factors, second.factors) if each.lookup]
    if len({lookup.axis for lookup in lookups}) > 1:
        return None

    if lookups:
        sizes = lookups[0].shape
        of_left = tuple(size if n == lookups[0].axis else 1 for n, size in enumerate(sizes))
        of_right = lookups[0].values.shape[1:]
    else:
        of_left = products[0].left.shape[1:]
        of_right = products[0].right.shape[1:]
    oriented = [each if each.left.shape[1:] == of_left else _swapped(each) for each in products]
    if any((x.left.shape[1:], x.right.shape[1:]) != (of_left, of_right) for x in oriented):
        return None
    return Factored(_joined(oriented), _joined(lookups))


def _swapped(product: Product) -> Product:
    return Product(product.right, product.left)


def _joined[Form: (Product, Lookup)](forms: Sequence[Form]) -> Form | None:
    return jax.tree.map(lambda *parts: jnp.concatenate(parts), *forms) if forms else None


RULES: dict[str, Callable[..., Factored | None]] = {
    "dot_general": _of_matmul,
    "conv_general_dilated": _of_convolution,
    "scatter-add": _of_lookup,
    "transpose": _of_transpose,
    **dict.fromkeys(("reshape", "squeeze", "broadcast_in_dim"), _of_reshape),
    "mul": _of_scaling,
    **dict.fromkeys(("add", "add_any"), _of_sum),
}
"""For each primitive, the function that returns the factors of its result, or None."""
