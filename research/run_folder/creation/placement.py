"""Finds where the results of a traced function would be, if its operations ran one by one.

    a = jax.random.normal(key, (8, 8))          uncommitted: on one device, and free to move
    b = jax.device_put(a, sharding)             sharding
    c = jax.jit(f, out_shardings=other)(b)      other
    d = b * 2                                   unknown: XLA decides when it compiles

A trace also hides that `jnp.zeros_like(b)` has the sharding of `b`. So an uncommitted result is
unknown if a placed array has its shape, or if the function can reach an older placed array.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params
from jax.sharding import Mesh, NamedSharding, Sharding

from research.hosts.system.jax_internals import mesh_of
from research.parallel.spmd.mesh import AXES


class Unstated(Enum):
    """The place of an array for which the program states no sharding."""

    UNCOMMITTED = auto()
    UNKNOWN = auto()


Place = Sharding | Unstated

PLACING = {"device_put", "sharding_constraint", "reshard", "shard_map", "xla_pmap"}
"""The primitives that can put a result on other devices than their operands."""


def places_of_results(program: Jaxpr, existing: Iterable[jax.Array]) -> list[Place]:
    """Returns the place of each result. The function could reach the `existing` arrays."""
    places = dict(zip(program.constvars, map(_place_of_array, program.consts), strict=True))

    def place_of(atom: Var | Literal) -> Place:
        return Unstated.UNCOMMITTED if isinstance(atom, Literal) else places[atom]

    for equation in program.eqns:
        results = _places_after(equation, [*map(place_of, equation.invars)])
        places.update(zip(equation.outvars, results, strict=True))

    placed = [var.aval for var, place in places.items() if place is not Unstated.UNCOMMITTED]
    reaches_placed = any(_place_of_array(array) is not Unstated.UNCOMMITTED for array in existing)
    placed_shapes = {getattr(array, "shape", None) for array in placed}
    results = []
    for atom, aval in zip(program.outvars, program.out_avals, strict=True):
        place = place_of(atom)
        is_key = jax.dtypes.issubdtype(aval.dtype, jax.dtypes.prng_key)
        may_follow_placed = reaches_placed or (aval.shape in placed_shapes and not is_key)
        if place is Unstated.UNCOMMITTED and may_follow_placed:
            place = Unstated.UNKNOWN
        results.append(place)
    return results


def _place_of_array(array: object) -> Place:
    if isinstance(array, jax.Array) and (array.committed or array.sharding.num_devices > 1):
        return array.sharding
    return Unstated.UNCOMMITTED


def _places_after(equation: JaxprEqn, operands: Sequence[Place]) -> list[Place]:
    name = equation.primitive.name
    if name == "device_put" and mesh_of(equation).empty:
        pairs = zip(equation.params["devices"], operands, strict=True)
        return [operand if target is None else _stated(target) for target, operand in pairs]
    if name == "device_put":
        return [*map(_stated, equation.params["devices"])]
    if name == "sharding_constraint":
        return [_constrained(equation.params["sharding"], operands[0])]
    is_free = all(place is Unstated.UNCOMMITTED for place in operands) and not _places(equation)
    if is_free:
        return [Unstated.UNCOMMITTED] * len(equation.outvars)
    return [*map(_stated, equation.params.get("out_shardings", [None] * len(equation.outvars)))]


def _stated(target: object) -> Place:
    """Returns the sharding that an operation names, if that has devices and leaves nothing open."""
    if isinstance(target, jax.Device):
        return jax.sharding.make_single_device_sharding(target)
    if not isinstance(target, NamedSharding):
        return target if isinstance(target, Sharding) else Unstated.UNKNOWN
    is_open = jax.P.UNCONSTRAINED in tuple(target.spec) or not isinstance(target.mesh, Mesh)
    # `sharded.init` adds the axes of Flax's annotations, and takes them off only outside a trace.
    has_added_axes = {*AXES} < {*target.mesh.axis_names}
    return Unstated.UNKNOWN if is_open or has_added_axes else target


def _constrained(target: Sharding, operand: Place) -> Place:
    """Returns the place after a constraint. One without devices means those of its operand."""
    if not (isinstance(target, NamedSharding) and isinstance(operand, NamedSharding)):
        return _stated(target)
    is_unchanged = target.mesh == operand.mesh.abstract_mesh and target.spec == operand.spec
    return operand if is_unchanged else _stated(target)


def _places(equation: JaxprEqn) -> bool:
    """Returns whether an equation, or one within it, can commit an array to devices."""
    params = equation.params
    targets = *params.get("in_shardings", ()), *params.get("out_shardings", ())
    if any(isinstance(target, Sharding) for target in targets) or not mesh_of(equation).empty:
        return True
    if equation.primitive.name == "device_put":
        return any(target is not None for target in params["devices"])
    inner: list[Jaxpr] = list(jaxprs_in_params(params))
    has_inner = any(_places(each) for jaxpr in inner for each in jaxpr.eqns)
    return equation.primitive.name in PLACING or has_inner
