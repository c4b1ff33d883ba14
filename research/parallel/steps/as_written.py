"""Gives mixed precision and sharded weights to a loss that Reigen cannot rewrite.

A step with `jax.grad` names no weights. Its backward pass computes an array of each weight's shape,
and the step returns that shape too. The optimizer's moments have the same shapes.
"""

from collections.abc import Iterable, Iterator
from functools import partial

import jax
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh, NamedSharding

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import Shape, shape
from research.parallel.jaxprs.rewriting import equations_of, with_rewrites
from research.parallel.layer_stacks.paths import Path
from research.parallel.library.losses.trees import EVERYWHERE, hide_static, names_of, restore_static
from research.parallel.library.settings import Settings
from research.parallel.library.whole_steps.mesh_step import Flat
from research.parallel.rewrites.order import RewriteSettings, call_with_passes, rewrites_for
from research.parallel.spmd.layout import Annotated, array_shardings
from research.parallel.steps.examples import Examples, find_examples
from research.parallel.steps.gradient import Objective, by_jax
from research.parallel.steps.survey import Survey
from research.parallel.weight_rules.derived_rules import whole_dimensions


def in_stated_dtype(settings: Settings, objective: Objective, weights: Tree) -> Tree:
    """Is `by_jax`, with the matmuls in the dtype of the `settings`."""
    if settings.dtype is None:
        return by_jax(objective, weights)
    precision = RewriteSettings(bfloat16=True, float8=settings.dtype == "float8", is_mixed=True)

    def without_static_results(weights: Tree) -> Tree:
        loss, aux = objective(weights)
        return loss, hide_static(aux, EVERYWHERE)

    def rewritten(weights: Tree) -> Tree:
        loss = partial(without_static_results, weights)
        return with_rewrites(loss, weights, rewrites_for(precision, []), [])()

    return restore_static(call_with_passes(precision, partial(by_jax, rewritten, weights)))


def backward_equations(step: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the operations of a `step` that belong to a backward pass of JAX's own."""
    for equation in equations_of(step):
        if "transpose(" in jax_internals.scopes_of(equation):
            yield equation


def examples_of_step(found: Survey) -> Examples | None:
    """Returns the batch among the arguments of a step, without those shaped like known weights."""
    weights: set[Shape] = set()
    for loss in found.losses.values():
        leaves = jax.tree.leaves(loss.traced.weights)
        if len(leaves) > 1:  # a single array may be the batch, as for a saliency map
            weights.update(leaf.shape for leaf in leaves)
    inputs = [array for array in found.program.invars if shape(array) not in weights]
    return find_examples(found.program, inputs)


def trained_shapes(found: Survey, examples: Examples | None) -> set[Shape]:
    """Returns the shapes of the matrices that a step takes, differentiates and returns."""
    differentiated = _shapes(
        result for equation in backward_equations(found.program) for result in equation.outvars
    )
    for loss in found.losses.values():
        differentiated.update(weight.shape for weight in jax.tree.leaves(loss.traced.weights))
    batch = examples.axes if examples else {}
    taken = _shapes(array for array in found.program.invars if array not in batch)
    returned = {form.shape for form in found.results}
    return {sizes for sizes in taken & differentiated & returned if len(sizes) > 1}


def _shapes(arrays: Iterable[Tree]) -> set[Shape]:
    return {*map(shape, arrays)}


def shards_by_shape(
    shapes: set[Shape], step: Jaxpr, call: Flat, mesh: Mesh
) -> dict[Shape, NamedSharding]:
    """Returns the sharding over `fsdp` of the arguments with these `shapes`."""
    windows = whole_dimensions(step, mesh.size)
    arrays: dict[Path, Annotated] = {}
    for (keys, _), array in zip(jax.tree.leaves_with_path(call.call()), step.invars, strict=True):
        if shape(array) in shapes:
            alike = (other for other in step.invars if shape(other) == shape(array))
            window = {axis for other in alike for axis in windows[other]}
            arrays[names_of(keys)] = shape(array), {"window": window, "staged": False}
            shapes = shapes - {shape(array)}
    shardings = array_shardings(arrays, mesh, split_unnamed=True)
    return {tuple(sizes): shardings[path] for path, (sizes, _) in arrays.items()}
