"""Facts about a model and an optimizer, read from their traced programs. Nothing is computed."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen, nnx
from jax.extend.core import Jaxpr, Literal

from research.base import Tree
from research.methods.state import TrainState, without_shardings
from research.models.wrapping.effects import (
    count_draws,
    mapped_axes,
    place_of_noise,
    place_of_scores,
)
from research.models.wrapping.tracing import Trace
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import equations_of, is_float, pruned
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.library.whole_steps.model_checks import has_checks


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
    mapped_axes: frozenset[str] | None = None
    """The names by which its own `shard_map`s split arrays (None: it has none)."""
    scores: str | None = None
    """A line at which attention computes all scores of a long sequence."""
    axis_names: frozenset[str] = frozenset()
    """The names of axes in its constraints and collectives."""
    has_checks: bool = False
    """Whether it checks its inputs, as a model from PyTorch does."""


def traits_of(trace: Trace) -> Traits:
    """Returns the traits of a traced call."""
    jaxpr = trace.program
    layers = trace.layers
    equations = list(equations_of(jaxpr))
    results = [result for equation in equations for result in equation.outvars]
    num_bytes = sum(4 * math.prod(shape(result)) for result in results)  # as if all were float32
    return Traits(
        changes=trace.changes,
        draws=count_draws(jaxpr),
        bytes_per_example=max(num_bytes // len(trace.inputs.batch["keys"]), 1),
        writes=_written_parameters(trace),
        noise=place_of_noise(jaxpr, layers),
        has_dropout=any(map(is_dropout, layers)),
        has_batch_norm=any(map(_is_batch_norm, layers)),
        mapped_axes=mapped_axes(equations),
        scores=place_of_scores(equations),
        axis_names=trace.axis_names,
        has_checks=has_checks(jaxpr),
    )


def _written_parameters(trace: Trace) -> tuple[str, ...]:
    """Returns the names of the parameters to which a call assigns another value."""
    jaxpr = trace.program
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


def never_updated(optimizer: optax.GradientTransformation, state: TrainState) -> Tree:
    """Returns whether the update of each parameter is the constant 0, as with `optax.set_to_zero`
    and `optax.freeze`. The result is like the parameters."""

    def updates(parameters: Tree, of_optimizer: Tree) -> Tree:
        update = optax.with_extra_args_support(optimizer).update
        return update(parameters, of_optimizer, parameters, value=jnp.float32(1))[0]

    jaxpr = make_jaxpr(updates)(*without_shardings((state.parameters, state.optimizer))).jaxpr
    # JAX traces `zeros_like` as a broadcast of the literal 0.
    sources = {
        equation.outvars[0]: equation.invars[0]
        for equation in jaxpr.eqns
        if equation.primitive.name == "broadcast_in_dim"
    }
    results = [out if isinstance(out, Literal) else sources.get(out) for out in jaxpr.outvars]
    is_zero = [isinstance(result, Literal) and bool(result.val == 0) for result in results]
    return jax.tree.unflatten(jax.tree.structure(state.parameters), is_zero)
