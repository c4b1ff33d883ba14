"""Traces the function that creates a step's state, for `step.init`.

The state's shapes decide the plan, and the plan decides where the state is created. The user's
function runs only for the first of these, since it may draw from NumPy or from an iterator. Its
program is then repeated on the plan's mesh, unless it depends on the mesh itself.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
from jax.sharding import Mesh, use_abstract_mesh

from research.base import Tree
from research.errors import UserError, place_of_error
from research.hosts.system.jax_internals import without_devices
from research.parallel.compiling.phases import phase
from research.parallel.dimensions import execution
from research.parallel.dimensions.proof import as_steps
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.losses.explicit_axes import ON_OUR_MESH
from research.parallel.library.losses.trees import restore_static
from research.parallel.library.losses.user_loss import user_constraints
from research.parallel.library.meshes import with_axes
from research.parallel.steps.modules import hide_settings, split_modules
from research.parallel.weight_rules.own_meshes import NO_MESH, with_names

READS_A_VALUE = jax.errors.ConcretizationTypeError, jax.errors.TracerArrayConversionError


class Creation(NamedTuple):
    """A function that returns a state with split modules, and what a trace of it has shown."""

    function: Callable[[], Tree]
    shapes: Tree
    names: list[str]
    """The mesh axes that its annotations need."""


def creation_of(create: Callable[[], Tree], mesh: Mesh) -> Creation:
    """Returns `create` in a form that Flax accepts on a `mesh` of ours. Raises UserError if it
    cannot be traced."""

    def on_our_mesh() -> Tree:
        return hide_settings(split_modules(create()))

    def on_no_mesh() -> Tree:
        with use_abstract_mesh(NO_MESH), without_devices():
            return on_our_mesh()

    with phase("initializing"), user_constraints():
        try:
            return with_names(partial(_traced, on_our_mesh, mesh), names=[])
        except AssertionError:  # Flax's, if an annotation holds the script's own mesh
            return _traced(on_no_mesh, mesh, names=[])


def _traced(function: Callable[[], Tree], mesh: Mesh, names: list[str]) -> Creation:
    with use_abstract_mesh(NO_MESH), use_abstract_mesh(with_axes(mesh, names).abstract_mesh):
        try:
            program, shapes = make_jaxpr(lambda: function(), return_shape=True)()
        except READS_A_VALUE as error:
            refusal = UserError(
                "`create` reads the value of an array, so `init` cannot compute it in shards: "
                "call `create()` yourself, and the step's first call shards its result"
            )
            refusal.at(place_of_error(error))
            raise refusal from None

    def repeated() -> Tree:
        steps = as_steps(program)
        # A `shard_map` is written for the devices of its trace, as when `from_torch` reads shards.
        primitives = {equation.primitive.name for equation in equations_of(program)}
        if steps is None or "shard_map" in primitives:
            return restore_static(function())
        arrays = execution.run(steps, [], ON_OUR_MESH)
        return restore_static(jax.tree.unflatten(jax.tree.structure(shapes), arrays))

    return Creation(repeated, restore_static(shapes), names)
