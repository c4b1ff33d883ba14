"""Facts about a model and an optimizer, read from their traced programs. Nothing is computed."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen, nnx
from jax.extend.core import Jaxpr, Literal, Var
from jax.tree_util import KeyPath

from research.base import Tree
from research.learner.state import TrainState, without_shardings
from research.models.wrapping.effects import (
    count_draws,
    mapped_axes,
    place_of_noise,
    place_of_scores,
)
from research.models.wrapping.tracing import Trace
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import CALLS, RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import equations_of, is_float, pruned


class Traits(NamedTuple):
    """Effects and size of a model's forward pass in training."""

    changes: Tree
    """Whether it changes each buffer, like the buffers. The others are constants."""
    draws: int
    """Number of its operations that draw random numbers."""
    bytes_per_example: int
    """Size of all intermediate results of one example: an upper estimate of their memory."""
    writes: tuple[str, ...] = ()
    """Names of the parameters to which it assigns."""
    noise: str | None = None
    """A line at which the module itself draws random numbers that the results depend on."""
    has_dropout: bool = False
    has_batch_norm: bool = False
    """Whether it has such layers of Flax, except those that `eval()` has switched off."""
    reads: frozenset[KeyPath] = frozenset()
    """If it changes any buffers: the paths of those on which its results depend."""
    mapped_axes: frozenset[str] | None = None
    """The names by which its own `shard_map`s split arrays (None: it has none)."""
    scores: str | None = None
    """A line at which attention computes all scores of a long sequence."""
    axis_names: frozenset[str] = frozenset()
    """The names of axes in its constraints and collectives."""


def traits_of(trace: Trace) -> Traits:
    """Returns the traits of a traced call."""
    jaxpr = trace.program.jaxpr
    layers = trace.layers
    equations = list(equations_of(jaxpr))
    results = [result for equation in equations for result in equation.outvars]
    num_bytes = sum(4 * math.prod(shape(result)) for result in results)  # as if all were float32
    used = trace.used().buffers if any(jax.tree.leaves(trace.changes)) else {}
    return Traits(
        changes=trace.changes,
        draws=count_draws(jaxpr),
        bytes_per_example=max(num_bytes // len(trace.inputs.batch["keys"]), 1),
        writes=_written_parameters(trace),
        noise=place_of_noise(jaxpr, layers),
        has_dropout=any(map(is_dropout, layers)),
        has_batch_norm=any(map(_is_batch_norm, layers)),
        reads=frozenset(path for path, is_used in jax.tree.leaves_with_path(used) if is_used),
        mapped_axes=mapped_axes(equations),
        scores=place_of_scores(equations),
        axis_names=trace.axis_names,
    )


def _written_parameters(trace: Trace) -> tuple[str, ...]:
    """Returns the names of the parameters to which a call assigns another value."""
    jaxpr = trace.program.jaxpr
    numbered = trace.as_inputs(range(len(jaxpr.invars)))
    input_numbers = nnx.traversals.flatten_mapping(numbered.parameters)
    input_numbers |= nnx.traversals.flatten_mapping(numbered.frozen)
    return tuple(
        "/".join(map(str, path))
        for path, result in trace.assigned.items()
        if not _is_handed_on(jaxpr.replace(outvars=[result]), input_numbers[path])
    )


def rate_of(layer: object) -> float | None:
    """Returns the rate of a layer of dropout or attention."""
    return vars(layer).get("rate", vars(layer).get("dropout_rate"))


def is_dropout(layer: object) -> bool:
    """Returns whether `layer` is one of Flax that should drop values in training."""
    if isinstance(layer, nnx.Dropout | nnx.MultiHeadAttention):
        is_on = layer.deterministic is not True
    else:
        is_on = isinstance(layer, linen.Dropout | linen.MultiHeadDotProductAttention)
    rate = rate_of(layer)
    return is_on and isinstance(rate, float) and 0 < rate < 1


def _is_batch_norm(layer: object) -> bool:
    is_on = isinstance(layer, nnx.BatchNorm) and not layer.use_running_average
    return is_on or isinstance(layer, linen.BatchNorm)


ARITHMETIC = {"add", "sub", "mul", "div", "neg", "max", "min", "abs", "sign", "round", "scatter"}


def _is_handed_on(jaxpr: Jaxpr, argument: int) -> bool:
    """Returns whether the result is only the `argument`, as after a scan or a remat of Flax."""
    needed, is_used = pruned(jaxpr)
    # Counted from the end, because `is_used` may begin with the program's constants.
    if not is_used[argument - len(jaxpr.invars)]:
        return False
    return not any(
        equation.primitive.name in ARITHMETIC and is_float(equation.outvars[0])
        for equation in equations_of(needed)
    )


MOVES = {
    *RESHAPES,
    *SLICES,
    *("gather", "concatenate", "stack", "copy", "name", "stop_gradient"),
    *("sharding_constraint", "reshard", "optimization_barrier"),
}
"""Primitives whose results are values of their operands."""
FOLLOWED = *CALLS, "scan", "cond"
"""Primitives whose bodies show all uses. A custom derivative or the test of a `while` has more."""
Uses = list[set[jnp.dtype | None]]
"""For each parameter, the types to which it is converted. None stands for any other use."""


def types_in_use(trace: Trace) -> Tree:
    """Returns the type in which a traced call computes with each parameter.

    It has 16 bits if every use converts the parameter to this type first, as in mixed precision.
    Rounding such a parameter beforehand changes nothing. Others have their own type.
    """
    jaxpr, _ = pruned(trace.program.jaxpr, instantiate=True)
    leaves, structure = jax.tree.flatten(trace.inputs.parameters)
    uses: Uses = [set() for _ in leaves]
    results = _follow(jaxpr, [{number} for number in range(len(leaves))], uses)
    _add_use(None, results, uses)  # the caller may use a result in any way

    def type_of(leaf: jax.ShapeDtypeStruct, types: set[jnp.dtype | None]) -> jnp.dtype | None:
        narrow = next(iter(types)) if len(types) == 1 else None
        return narrow if narrow in (jnp.bfloat16, jnp.float16) else leaf.dtype

    return jax.tree.unflatten(structure, map(type_of, leaves, uses))


def _add_use(dtype: jnp.dtype | None, values: Sequence[set[int]], uses: Uses) -> None:
    """Records a use of all parameters that are among the `values`."""
    for number in set().union(*values):
        uses[number].add(dtype)


def _follow(jaxpr: Jaxpr, arguments: list[set[int]], uses: Uses) -> list[set[int]]:
    """Returns the numbers of the parameters whose values each result has, given those of the first
    `arguments`. Adds each parameter's conversions to its `uses`, and None for any other use."""
    known = dict(zip(jaxpr.invars, arguments, strict=False))

    def read(variables: Sequence[Var | Literal]) -> list[set[int]]:
        return [set() if isinstance(v, Literal) else known.get(v, set()) for v in variables]

    for equation in jaxpr.eqns:
        name = equation.primitive.name
        options = equation.params
        operands = read(equation.invars)
        numbers: set[int] = set().union(*operands)
        if name in MOVES:
            known.update(dict.fromkeys(equation.outvars, numbers))
        elif numbers and (bodies := bodies_of(equation, FOLLOWED)):
            for body in bodies:
                results = _follow(body.jaxpr, body.inputs(operands), uses)
                for variable, result in zip(equation.outvars, results, strict=True):
                    known[variable] = known.get(variable, set()) | result
                if name == "scan":
                    _add_use(None, results, uses)  # the next iteration may use them in any way
        elif name == "convert_element_type":
            _add_use(options["new_dtype"], operands, uses)
        else:
            _add_use(None, operands, uses)
    return read(jaxpr.outvars)


def never_updated(optimizer: optax.GradientTransformation, state: TrainState) -> Tree:
    """Returns whether the update of each parameter is the constant 0, as with `optax.set_to_zero`
    and `optax.freeze`. The result is like the parameters."""

    def updates(parameters: Tree, of_optimizer: Tree) -> Tree:
        update = optax.with_extra_args_support(optimizer).update
        return update(parameters, of_optimizer, parameters, value=jnp.float32(1))[0]

    jaxpr = jax.make_jaxpr(updates)(*without_shardings((state.parameters, state.optimizer))).jaxpr
    # JAX traces `zeros_like` as a broadcast of the literal 0.
    sources = {
        equation.outvars[0]: equation.invars[0]
        for equation in jaxpr.eqns
        if equation.primitive.name == "broadcast_in_dim"
    }
    results = [out if isinstance(out, Literal) else sources.get(out) for out in jaxpr.outvars]
    is_zero = [isinstance(result, Literal) and bool(result.val == 0) for result in results]
    return jax.tree.unflatten(jax.tree.structure(state.parameters), is_zero)
