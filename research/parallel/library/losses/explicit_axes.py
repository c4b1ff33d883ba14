"""Runs a function that is written for explicit mesh axes on our automatic mesh.

    h = einsum("bd,df->bf", x, w, out_sharding=P("fsdp", "tp"))     as written
    y = reshard(h, P("fsdp"))

    y = einsum("bd,df->bf", x, w)                                   as all later passes see it

The function is traced on a mesh that has its names, and the program is repeated on ours without
them. XLA derives the shardings of the activations from those of the weights and the batch.
"""

from collections.abc import Callable
from functools import partial

import jax
from jax.extend.core import jaxpr_as_fun

from research.base import Tree
from research.parallel.dimensions import execution
from research.parallel.dimensions.proof import as_steps
from research.parallel.dimensions.steps import Part
from research.parallel.jaxprs.tracing import abstract_value, make_jaxpr
from research.parallel.weight_rules.own_meshes import entered, moved_to, with_names

ON_OUR_MESH = Part(size=1, count=1, rows=None, keeps_own_mesh=False)


def call_with_explicit_axes(
    function: Callable[..., Tree], arguments: tuple[Tree, ...], names: list[str]
) -> Tree:
    """Returns `function(*arguments)`. Adds the explicit axes that it names to the `names`."""

    def attempt(names: list[str]) -> Tree:
        if not names:
            return function(*arguments)
        return _translated(function, arguments, names)

    return with_names(attempt, names)


def without_explicit_axes(
    function: Callable[..., Tree], arguments: tuple[Tree, ...], names: list[str]
) -> Tree:
    """Is `call_with_explicit_axes` for a function that is known to fail on our mesh."""
    return with_names(partial(_translated, function, arguments), names)


def _translated(
    function: Callable[..., Tree], arguments: tuple[Tree, ...], names: list[str]
) -> Tree:
    ours = jax.sharding.get_abstract_mesh()
    inputs = jax.tree.leaves(arguments)
    # The axes have the size 1, which JAX then leaves out of all types. So no type has to fit.
    with entered(ours, dict.fromkeys(names)) as back, jax.remove_size_one_mesh_axis_from_type(True):
        trace = make_jaxpr(lambda *own: function(*moved_to(None, own)), return_shape=True)
        traced, shapes = trace(*jax.tree.map(abstract_value, arguments))
        program = as_steps(traced)
        if program is None:  # it has an operation that only JAX can repeat
            outputs = jaxpr_as_fun(traced)(*inputs)
    outputs = back(outputs) if program is None else execution.run(program, inputs, ON_OUR_MESH)
    return jax.tree.unflatten(jax.tree.structure(shapes), outputs)
