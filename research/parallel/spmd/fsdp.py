"""Fully sharded data parallelism: parameters are gathered where they are used.

Rajbhandari et al. 2020, *ZeRO*, arXiv:1910.02054 (stage 3); Xu et al. 2021, *GSPMD*,
arXiv:2105.04663. Each device stores a part of every parameter that is split over `fsdp`. A pass
gathers the whole parameter, and its gradient is reduced and scattered again. With P bytes of
parameters on n devices, each device sends P (n-1)/n bytes forward, as many backward, and as many
for the gradients.

XLA's partitioner alone would send more. It gathers once more when the backward pass recomputes the
forward pass, and it reduces some whole gradients before it splits them.

Stages 1 and 2 have whole parameters throughout a step: see `whole_parameters`. A device sends
P (n-1)/n bytes for them and as many for the gradients, which is as much as in data parallelism.

Within `sharding_over_context`, all that this file says of `fsdp` holds for `fsdp × context`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import AbstractValue
from jax.extend.core import Primitive
from jax.sharding import NamedSharding, PartitionSpec
from jax.tree_util import KeyPath
from jax.typing import DTypeLike

from research.base import Tree
from research.base.spelling import setting
from research.errors import UserError
from research.hosts.system import jax_internals
from research.parallel.jaxprs.surroundings import AROUND, Surroundings
from research.parallel.spmd.layout import (
    Axes,
    axes_of_dimension,
    constrain,
    fsdp_axes,
    is_split,
    num_parts,
    path_text,
    rule_of,
    sharding_of_array,
    with_embed,
)
from research.parallel.spmd.scaling import Scaled, restored, rounded
from research.parallel.spmd.tables import Lookups, sends_rows

DATA_MOVEMENT = {
    *("sharding_constraint", "convert_element_type", "reshape", "transpose", "squeeze"),
    *("broadcast_in_dim", "optimization_barrier", "copy", "copy_p"),
}
"""Primitives that move or convert data without arithmetic. Their outputs are not saved for the
backward pass, which derives them from the inputs again. So no copy of a gathered parameter is
saved."""

LARGE_LAYER = 2**22
"""Size of one layer's matrix from which `gather_once` sends a stack layer by layer. XLA gathers
into a transposed array, and for whole stacks it needs room for both copies."""


def whole_parameters() -> AbstractContextManager[Surroundings]:
    """Traces a model whose parameters are gathered already. Its layers only scatter gradients."""
    return AROUND.changed(are_whole=True)


def are_whole() -> bool:
    """Returns whether the model is traced within `whole_parameters`."""
    return AROUND.now.are_whole


def without_fsdp(arrays: Tree) -> Tree:
    """Returns abstract `arrays` that are whole over `fsdp`, and split over the other axes.

    Raises UserError for a dimension that `fsdp` splits together with another axis.
    """

    def gathered(path: KeyPath, leaf: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        sharding = sharding_of_array(leaf)
        sharded = fsdp_axes(leaf)
        spec = [None if axes_of_dimension(entry) == sharded else entry for entry in sharding.spec]
        if shared := [axes for axes in map(axes_of_dimension, spec) if "fsdp" in axes]:
            raise UserError(
                f"{setting('sharding.zero', 1)} and 2 need a dimension that `fsdp` splits alone, "
                f"but {path_text(path)} has {'+'.join(shared[0])}: name only fsdp there, or use "
                f"{setting('sharding.zero', 3)}"
            )
        return leaf.update(sharding=NamedSharding(sharding.mesh, PartitionSpec(*spec)))

    return jax.tree.map_with_path(gathered, arrays)


def shardings_of(tree: Tree) -> Tree:
    """Returns the sharding of each array."""
    return jax.tree.map(lambda leaf: leaf.sharding, tree)


def placed_like(arrays: Tree, abstract: Tree) -> Tree:
    """Returns `arrays` with the shardings of the `abstract` ones."""
    return jax.tree.map(
        lambda array, like: jax.lax.with_sharding_constraint(array, like.sharding.spec),
        arrays,
        abstract,
    )


def whole_on_stages(weights: Tree, stored: Tree) -> Tree:
    """Returns `weights` that are gathered over `stage`, for work outside of a pipeline. XLA would
    else split that work like the abstract `stored` weights, and send activations."""
    specs = {path: like.sharding.spec for path, like in jax.tree.leaves_with_path(stored)}
    gathered_axes = {"stage", *rule_of("embed").mesh_axes} if are_whole() else {"stage"}

    def gathered(path: KeyPath, weight: jax.Array) -> jax.Array:
        entries = [*map(axes_of_dimension, specs.get(path, ()))]
        if not isinstance(weight, jax.Array) or not any("stage" in axes for axes in entries):
            return weight
        return constrain(
            weight, *(tuple(a for a in axes if a not in gathered_axes) for axes in entries)
        )

    return jax.tree.map_with_path(gathered, weights)


def gather_once(parameters: Tree, stored: Tree, shards: Tree, keeps_dtypes: bool) -> Tree:
    """Returns `parameters`, which are placed like the abstract `stored` ones, gathered over `fsdp`.
    They are sent in the dtypes of the abstract `shards`, and converted back unless it
    `keeps_dtypes`."""

    def converted(parameter: jax.Array, shard: jax.ShapeDtypeStruct) -> jax.Array:
        if parameter.dtype == shard.dtype:
            return parameter
        # Without a barrier, XLA for GPUs sends float32, and converts afterwards.
        return jax.lax.optimization_barrier(placed_like(parameter.astype(shard.dtype), shard))

    def gathered(
        array: jax.Array, before: jax.ShapeDtypeStruct, after: jax.ShapeDtypeStruct
    ) -> jax.Array:
        split = tuple(sharding_of_array(before).spec)
        joined = tuple(sharding_of_array(after).spec)
        is_stack = array.ndim > 2 and fsdp_axes(before) and split[0] is None

        def gather_layer(part: jax.Array) -> jax.Array:
            part = jax.lax.with_sharding_constraint(part, PartitionSpec(*split[1:]))
            return jax.lax.with_sharding_constraint(part, PartitionSpec(*joined[1:]))

        if is_stack and array.size >= LARGE_LAYER * len(array):
            array = jax.lax.map(gather_layer, array)
        return placed_like(array, after)

    sent = jax.tree.map(converted, parameters, shards)
    whole = jax.tree.map(gathered, sent, stored, without_fsdp(shards))
    return whole if keeps_dtypes else in_dtypes(whole, stored)


def in_dtypes(arrays: Tree, like: Tree) -> Tree:
    """Returns the `arrays` with the dtypes of a tree `like` them, which may be abstract."""
    return jax.tree.map(lambda array, other: array.astype(other.dtype), arrays, like)


def gather_again_in_backward(function: Callable[..., Tree]) -> Callable[..., Tree]:
    """Returns `function` with a backward pass that gathers the parameters again.

    All other intermediate results are saved in the forward pass. Saving gathered parameters as well
    would undo their sharding. A pipeline would save their converted copies for each microbatch. On
    other meshes, `function` is unchanged.
    """
    gathers = is_split("embed") and not are_whole()
    has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
    if not (gathers or has_stages):
        return function
    return jax.checkpoint(function, policy=LayerPolicy(_is_saved), prevent_cse=False)


class LayerPolicy:
    """A policy of `jax.checkpoint` for a layer that has not asked for one.

    It saves what all `policies` save, and no more than a checkpoint inside the layer allows.
    It saves no complex array, which JAX fails to do.
    """

    def __init__(self, *policies: Callable[..., bool]):
        jax_internals.nest_checkpoint_policies()
        self._policies = policies

    def __call__(self, primitive: Primitive, *inputs: AbstractValue, **parameters: object) -> bool:
        """Returns the last policy's answer, which may be to offload, unless another one refuses."""
        if _is_complex(primitive, inputs):
            return False
        answer = True
        for policy in self._policies:
            answer = answer and policy(primitive, *inputs, **parameters)
        return answer

    def within(self, inner: Callable[..., bool] | None) -> "LayerPolicy":
        """Returns the policy inside a checkpoint with the policy `inner`."""
        return LayerPolicy(*self._policies, inner or jax.checkpoint_policies.nothing_saveable)


def _is_complex(primitive: Primitive, inputs: Sequence[AbstractValue]) -> bool:
    """Returns whether an operation reads or makes complex numbers."""
    dtypes = (getattr(aval, "dtype", None) for aval in inputs)
    has_complex_input = any(getattr(dtype, "kind", None) == "c" for dtype in dtypes)
    return has_complex_input or primitive.name in ("complex", "fft")


def _is_saved(primitive: Primitive, *_: AbstractValue, **parameters: Any) -> bool:
    """Returns whether an operation computes something, and does not only move data."""
    inner = parameters.get("call_jaxpr")
    if primitive.name == "custom_vjp_call" and inner is not None:
        return any(_is_saved(equation.primitive, **equation.params) for equation in inner.eqns)
    return primitive.name not in DATA_MOVEMENT


def gather_parameter(parameter: jax.Array, axes: Axes) -> jax.Array:
    """Returns `parameter`, with logical `axes`, gathered over the mesh axis `fsdp`.

    The backward pass reduces and scatters its gradient.
    """
    if are_whole():
        return _scatter_gradient(parameter, axes)
    if "embed" not in axes or not is_split("embed"):
        return constrain(parameter, *axes)
    if parameter.dtype != "float32":  # XLA must convert it before it is sent
        parameter = constrain(parameter, *axes)
    return _gather(parameter, axes)


def gather_as(dtype: DTypeLike, parameter: jax.Array, axes: Axes) -> jax.Array:
    """Is `gather_parameter` for a parameter that travels in `dtype`. float8 arrives as bfloat16."""
    if are_whole():
        return gather_parameter(parameter, axes)
    if dtype == jnp.float8_e4m3fn and dtype != parameter.dtype:
        return _gather_in_8_bits(parameter.astype(jnp.bfloat16), axes)
    # Without a barrier, XLA for GPUs sends float32, and converts afterwards.
    return gather_parameter(jax.lax.optimization_barrier(parameter.astype(dtype)), axes)


def gather_arrays(
    arrays: Tree, stored: Tree, types: Sequence[DTypeLike], x: Tree, lookups: Mapping[int, Lookups]
) -> tuple[Tree, Tree]:
    """Returns the gathered `arrays` of a layer, and its input `x`. Their dimensions are split like
    the last ones of the abstract `stored` arrays, and they travel in these `types`. The `lookups`
    are those in tables, by the number of their array. A table stays if its rows travel faster."""
    if not is_split("embed"):
        return arrays, x
    if not are_whole():
        # Tied to the layer's input, the gather cannot run long before the layer.
        arrays, x = jax.lax.optimization_barrier((arrays, x))

    def gather(
        number: int, array: jax.Array, like: jax.ShapeDtypeStruct, dtype: DTypeLike
    ) -> jax.Array:
        axes = with_embed(sharding_of_array(like).spec)[like.ndim - array.ndim :]
        if "embed" not in axes or (number in lookups and _stays(array, axes, lookups[number])):
            return array
        return gather_as(dtype, array, axes).astype(array.dtype)

    leaves, structure = jax.tree.flatten(arrays)
    gathered = map(gather, range(len(leaves)), leaves, jax.tree.leaves(stored), types)
    return jax.tree.unflatten(structure, gathered), x


def _stays(table: jax.Array, axes: Axes, lookups: Lookups) -> bool:
    """Returns whether a table sends its rows. An axis such as `tensor` may split them already."""
    if are_whole():
        return False
    height, width = table.shape
    by_features = axes[0] != "embed"
    if by_features:
        height //= num_parts(axes[0])
    return sends_rows((height, width), lookups, jax.sharding.get_abstract_mesh(), by_features)


@partial(jax.custom_vjp, nondiff_argnums=(1,))
def _gather(parameter: jax.Array, axes: Axes) -> jax.Array:
    return constrain(parameter, *(None if axis == "embed" else axis for axis in axes))


def _forward(parameter: jax.Array, axes: Axes) -> tuple[jax.Array, None]:
    return _gather(parameter, axes), None


def _backward(axes: Axes, _: None, gradient: jax.Array) -> tuple[jax.Array]:
    # Without this rule, the gradient of `constrain` would be reduced whole and split afterwards.
    return (constrain(gradient, *axes),)


_gather.defvjp(_forward, _backward)


@partial(jax.custom_vjp, nondiff_argnums=(1,))
def _gather_in_8_bits(parameter: jax.Array, axes: Axes) -> jax.Array:
    """Returns a gathered `parameter` as a matmul in float8 rounds it. Its gradient has 16 bits."""
    values, scale = rounded(constrain(parameter, *axes), jnp.float8_e4m3fn)
    # Without the barriers, XLA moves the conversions across the message.
    shard = jax.lax.optimization_barrier(constrain(values.view(jnp.uint8), *axes))
    whole = jax.lax.optimization_barrier(_gather(shard, axes))
    return restored(Scaled(whole.view(values.dtype), scale))


_gather_in_8_bits.defvjp(lambda *arguments: (_gather_in_8_bits(*arguments), None), _backward)


@partial(jax.custom_vjp, nondiff_argnums=(1,))
def _scatter_gradient(parameter: jax.Array, axes: Axes) -> jax.Array:
    """Returns `parameter` itself. Of any other result, a loop over layers would save a copy."""
    return parameter


_scatter_gradient.defvjp(lambda parameter, axes: (parameter, None), _backward)
