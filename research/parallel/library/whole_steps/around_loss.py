"""Reads what a user's traced step does around its loss: how often it calls the loss, and which
arguments it changes in place, or replaces without donating them.

Two marks show where the loss is, after any `scan` or `vmap`. They compute nothing:

    weights, batch = entering_loss((weights, batch))
    value = leaving_loss(passes(weights, batch))
"""

import math
from collections import Counter
from collections.abc import Callable, Container
from itertools import count, islice
from typing import NoReturn

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Primitive, jaxprs_in_params
from jax.stages import ArgInfo, Traced

from research.base import Tree
from research.base.signatures import signature_of
from research.errors import UserError
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import Nesting, pruned, rewritten_program

LARGE_COPY = 10**8
"""Bytes on a device from which a missing donation is worth a warning."""
_VALUE = "value_of_sharded_loss"
_UNKNOWN = Primitive("unknown")
"""Gives values in a program that is only read."""


@jax.custom_jvp
def entering_loss(arguments: Tree) -> Tree:
    """Returns its `arguments`. A user's `jax.grad` around the passes would get zeros in silence."""
    return arguments


@entering_loss.defjvp
def _refuse_derivative(*_: Tree) -> NoReturn:
    raise UserError("a sharded loss computes its own gradient: call its `value_and_grad` instead")


def leaving_loss(value: jax.Array) -> jax.Array:
    """Returns the scalar `value` of a loss."""
    return checkpoint_name(value, _VALUE)


def calls_of_loss(step: Jaxpr) -> int:
    """Returns how often a `step` computes a sharded loss, for all batches and all models."""
    calls = 0
    for equation in step.eqns:
        if equation.primitive.name == "name" and equation.params["name"] == _VALUE:
            calls += math.prod(shape(equation.outvars[0]))
        for body in jaxprs_in_params(equation.params):
            calls += equation.params.get("length", 1) * calls_of_loss(body)
    return calls


class Variables:
    """The NNX variables among the arguments of a step, with their arrays before it."""

    def __init__(self, arguments: Tree):
        nodes = jax.tree.leaves(arguments, is_leaf=_is_variable)
        self._variables = [*filter(_is_variable, nodes)]
        self._before = jax.tree.leaves(self._variables)

    def check_nothing_is_lost(self, result: Tree) -> None:
        """Raises UserError if the step has changed a variable, and has not returned its array."""
        kept = {id(leaf) for leaf in (*self._before, *jax.tree.leaves(result))}
        after = jax.tree.leaves(self._variables)
        if any(isinstance(leaf, jax.Array) and id(leaf) not in kept for leaf in after):
            raise UserError(
                "the function changes its arguments in place, which this `jit` forgets: return "
                "them, or pass the whole NNX model and optimizer to a step of `research.jit`"
            )


def _is_variable(node: object) -> bool:
    return hasattr(type(node), "get_raw_value")


def static_positions(function: Callable[..., Tree], options: dict[str, Tree]) -> set[int | str]:
    """Returns the positions and the names of the arguments that a `jit`'s `options` make static."""
    static = {*jax.tree.leaves([options.get("static_argnums"), options.get("static_argnames")])}
    if not static:
        return static
    for position, parameter in enumerate(signature_of(function).parameters.values()):
        has_both = parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        if has_both and not static.isdisjoint([position, parameter.name]):
            static |= {position, parameter.name}
    return static


def advice_to_donate(
    step: Traced,
    static: Container[int | str],
    shardings_of: Callable[[Tree], Tree],
    least_bytes: int = 1,
) -> str | None:
    """Returns how a `step` donates what it updates, if that saves the `least_bytes` on a device.

    It updates an argument if it returns arrays of all its shapes, and reads it outside of the loss.
    So `value_and_grad` updates nothing, although its gradients are shaped like the weights.
    The trace lacks the arguments at the `static` positions.
    """
    arguments, _ = step.args_info
    if sum(map(_copied_bytes, jax.tree.leaves(arguments))) < least_bytes:
        return None
    _, is_read = pruned(rewritten_program(step.jaxpr, _without_inputs_of_loss))
    reads = iter(is_read[len(is_read) - len(jax.tree.leaves(step.args_info)) :])
    results = Counter((each.shape, each.dtype) for each in jax.tree.leaves(step.out_info))
    positions = []
    saved_bytes = 0
    traced_positions = (position for position in count() if position not in static)
    for position, argument in zip(traced_positions, arguments, strict=False):
        leaves = jax.tree.leaves(argument)
        types = Counter((leaf.shape, leaf.dtype) for leaf in leaves)
        if not any([*islice(reads, len(leaves))]) or not types <= results:
            continue
        results -= types
        shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), argument)
        saved_bytes += sum(map(_copied_bytes, leaves, jax.tree.leaves(shardings_of(shapes))))
        positions.append(position)
    if saved_bytes < least_bytes:
        return None
    return (
        f"give `jit` donate_argnums={tuple(positions)} to save up to {saved_bytes / 1e9:.3g} GB "
        "on a device"
    )


def _copied_bytes(array: ArgInfo, sharding: jax.NamedSharding | None = None) -> int:
    sizes = array.shape if sharding is None else sharding.shard_shape(array.shape)
    return 0 if array.donated else math.prod(sizes) * array.dtype.itemsize


def _without_inputs_of_loss(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """Returns `entering_loss` without operands, so that the loss seems to read no argument."""
    if equation.primitive.name != "custom_jvp_call":
        return None
    if equation.params["call_jaxpr"].debug_info.func_name != entering_loss.fun.__name__:
        return None
    return [equation.replace(invars=[], primitive=_UNKNOWN, params={})]
