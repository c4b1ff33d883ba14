"""Gives a finished program our names for the axes of a module's own mesh.

    psum[axis_name="tp"] x      ->      psum[axis_name="tensor"] x

JAX looks the names of collectives up in the one mesh that has the devices.
"""

import jax
from jax.extend.core import Jaxpr, JaxprEqn, jaxpr_as_fun
from jax.sharding import AbstractMesh, NamedSharding
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.hosts.system.jax_internals import mesh_of, under_mesh
from research.parallel.jaxprs.rewriting import Nesting, inlined, rewritten_program
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.layout import axes_of_dimension
from research.parallel.spmd.mesh import AXES
from research.parallel.weight_rules.axis_names import OWN


def with_our_axes(program: Jaxpr) -> Jaxpr:
    """Returns a `program` without inputs that names only the axes of our mesh."""
    # Inside a `jit`, JAX does not trace the renamed operations again.
    in_jit = make_jaxpr(jax.jit(lambda: jaxpr_as_fun(program)()))()
    return rewritten_program(in_jit, _renamed)


def _renamed(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    own = mesh_of(equation)
    if OWN not in own.axis_names or (own.explicit_axes and equation.primitive.name != "shard_map"):
        return None
    names = dict(zip(own.axis_names, AXES, strict=False))
    count = len(AXES)
    idle = [axis for name, axis in names.items() if own.shape[name] == 1][-1:]

    def axes(entry: Tree) -> tuple[str, ...]:  # the further axes of `own` have size 1
        kept = (name for name in axes_of_dimension(entry) if name not in own.axis_names[count:])
        return tuple(names.get(name, name) for name in kept)

    def translated(value: Tree) -> Tree:
        if isinstance(value, NamedSharding):
            return NamedSharding(translated(value.mesh), translated(value.spec))
        if isinstance(value, P):
            return P(*(e if e is P.UNCONSTRAINED else axes(e) or None for e in value))
        if isinstance(value, AbstractMesh):
            sizes = value.axis_sizes[:count]
            kinds = value.axis_types[:count]
            return AbstractMesh(sizes, AXES, kinds, abstract_device=value.abstract_device)
        return frozenset(axes(tuple(value))) if isinstance(value, frozenset) else value

    options = dict(equation.params)
    if equation.primitive.name in ("shard_map", "sharding_constraint"):
        if "check_vma" in options:  # the types inside keep the module's names
            options["check_vma"] = False
        return [equation.replace(params=jax.tree.map(translated, options))]
    # Outside of manual axes, XLA refuses a device's number and a reduction, even over one device.
    if equation.primitive.name == "axis_index" and not axes(options["axis_name"]):
        return inlined(equation, lambda: jax.lax.iota("int32", 1).squeeze(), [], equation.outvars)
    if equation.primitive.name == "axis_index":  # JAX lowers it to a `shard_map` over its mesh
        equation = under_mesh(equation, translated(own))
    for key in {"axes", "axis_name"} & {*options}:
        if {*jax.tree.leaves(options[key])} & {*own.axis_names}:
            kept = axes(options[key]) or tuple(idle if key == "axis_name" else ())
            return [equation.replace(params=options | {key: kept})]
    return None
