"""Where the parameters of a model are stored on a mesh, and whether the model can use the mesh."""

from collections.abc import Sequence

import jax
from flax import nnx
from jax.sharding import Mesh

from research.errors import UserError
from research.learner.state import Tree
from research.models.model import Model
from research.models.specification import Specification
from research.parallel.layout import abstract, parameter_shardings, unused_axes
from research.parallel.mesh import describe


def place(
    module: nnx.Module,
    states: Sequence[nnx.State],
    specification: Specification,
    mesh: Mesh,
    outside: Sequence[str],
) -> list[Tree]:
    """Returns the shapes and shardings of the `states` of `module`, as nested dicts.

    Raises UserError for a mesh axis that neither the model uses, nor the algorithm (`outside`).
    """
    is_model = isinstance(module, Model)
    placed = [parameter_shardings(state, mesh, split_unnamed=not is_model) for state in states]
    splits = module.splits if isinstance(module, Model) else ()
    unused = [axis for axis in unused_axes(placed, mesh, splits) if axis not in outside]
    if unused:
        names = " and ".join(f"`{axis}` = {mesh.shape[axis]}" for axis in unused)
        flags = " ".join(f"--mesh.{axis} 1" for axis in unused)
        raise UserError(
            f"mesh {describe(mesh)}: this model does not use {names}: set {flags}, and use the "
            "devices for another axis"
        )
    if isinstance(module, Model):
        with jax.set_mesh(mesh):
            module.check_mesh(specification)
    pairs = zip(states, placed, strict=True)
    return [abstract(nnx.to_pure_dict(state), shardings) for state, shardings in pairs]
