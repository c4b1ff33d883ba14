"""Reads from a traced program which random numbers, matmuls and `shard_map`s a module has."""

import inspect
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import flax
import jax
from flax import linen, nnx

from research.errors import user_place
from research.hosts.system.jax_internals import frames_of
from research.parallel.jaxprs.primitives import RESHAPES, SLICES
from research.parallel.jaxprs.rewriting import JAX, equations_of, place_of, pruned

FLAX = flax.__path__[0] + os.sep
KEEP_POSITIONS = *RESHAPES, *SLICES, "convert_element_type", "concatenate", "add", "mul", "div"


def count_draws(jaxpr: Any) -> int:
    """Returns the number of operations that draw random numbers."""
    return sum(equation.primitive.name == "random_bits" for equation in equations_of(jaxpr))


def layers_of(module: nnx.Module) -> list[Any]:
    """Returns `module` and all NNX modules in it."""
    return [layer for _, layer in nnx.iter_graph(module) if isinstance(layer, nnx.Module)]


@contextmanager
def recording_layers(module: nnx.Module) -> Iterator[list[Any]]:
    """Yields the layers of `module`. Its Linen layers join the list when they are called."""
    layers = layers_of(module)

    def record(call: Any, arguments: Any, options: Any, context: Any) -> Any:
        layers.append(context.module)
        return call(*arguments, **options)

    with linen.intercept_methods(record):
        yield layers


def methods_of(layers: list[Any]) -> list[Any]:
    """Returns the methods of the classes of `layers`, and of their base classes."""
    classes = {base for layer in layers for base in type(layer).__mro__}
    classes -= {*nnx.Module.__mro__, *linen.Module.__mro__}
    members = (inspect.unwrap(m) for kind in classes for m in vars(kind).values() if callable(m))
    return list(filter(inspect.isfunction, members))


def place_of_noise(jaxpr: Any, layers: list[Any], only_masks: bool = False) -> str | None:
    """Returns the user's line at which `layers` draw a mask, or else a key from a stream of Flax.

    It is None if no result depends on such a draw. The noise of an objective does not count.
    """
    if not count_draws(jaxpr):
        return None
    codes = [method.__code__ for method in methods_of(layers)]
    methods = {(code.co_filename, code.co_firstlineno) for code in codes}
    needed = pruned(jaxpr)[0]
    # JAX caches its samplers, so `random_bits` itself may have the frames of an earlier call.
    for equation in reversed(list(equations_of(needed))):
        is_mask = "bernoulli" in str(equation.params.get("name"))
        if not is_mask and (only_masks or equation.primitive.name != "random_fold_in"):
            continue
        frames = [frame for frame in frames_of(equation) if not frame.file_name.startswith(JAX)]
        is_own = any((frame.file_name, frame.function_start_line) in methods for frame in frames)
        if is_own and (is_mask or frames[0].file_name.startswith(FLAX)):
            return user_place((frame.file_name, frame.line_num) for frame in frames) or "a layer"
    return None


def mapped_axes(equations: list[Any]) -> frozenset[str] | None:
    """Returns the names by which `shard_map`s split their inputs, or None if there is none."""
    specs = [each.params["in_specs"] for each in equations if each.primitive.name == "shard_map"]
    names = jax.tree.leaves([tuple(spec) for of_inputs in specs for spec in of_inputs])
    return frozenset(names) if specs else None


def place_of_rounded_positions(equations: list[Any]) -> str | None:
    """Returns the user's line of a range that bfloat16 cannot count, or of an angle in bfloat16
    that follows from a range. The sine of an activation, as in a SIREN, is no such angle."""
    ranges: set[int] = set()
    long_ranges: set[int] = set()
    for each in equations:
        name = each.primitive.name
        results = {*map(id, each.outvars)}
        operands = {*map(id, each.invars)}
        if name == "iota" and each.params["shape"][each.params["dimension"]] > 256:
            long_ranges |= results
        is_outer = name == "dot_general" and not each.params["dimension_numbers"][0][0]
        if name == "iota" or ((is_outer or name in KEEP_POSITIONS) and operands & ranges):
            ranges |= results
        is_count = name in ("iota", "convert_element_type") and (operands | results) & long_ranges
        is_angle = name in ("sin", "cos") and operands & ranges
        if (is_count or is_angle) and each.outvars[0].aval.dtype == "bfloat16":
            return place_of(each) or "a library"
    return None


def place_of_scores(equations: list[Any]) -> str | None:
    """Returns the user's line of a matmul of queries and keys whose large result enters `exp`."""
    exponentials = {e.outvars[0].aval.size for e in equations if e.primitive.name == "exp"}
    for each in equations:
        if each.primitive.name == "dot_general" and each.params["dimension_numbers"][1][0]:
            size = each.outvars[0].aval.size
            if size in exponentials and all(size >= 4 * x.aval.size for x in each.invars):
                return place_of(each)
    return None
