"""Activation checkpointing: which results a layer saves for its backward pass."""

import math
import re
from collections.abc import Callable, Collection
from typing import Annotated, Any, Literal, NamedTuple, get_args

import jax
from jax.core import AbstractValue, ShapedArray
from jax.extend.core import JaxprEqn, Primitive, primitives

from research.base import Tree
from research.base.configuration import Range
from research.errors import UserError
from research.parallel.spmd.fsdp import LayerPolicy

Policy = Callable[..., bool]
"""`policy(primitive, *types of the operands, **parameters)` says whether to save the results."""

Level = Literal[
    "none", "full", "attention_output", "narrow_dots", "deep_dots", "dots", "dots_without_batch"
]
"""The names of `REMAT_POLICIES`, and `none`."""

REPEATS_PROJECTIONS = ("full", "attention_output")
"""Levels whose backward pass computes the matmuls around attention again."""
REPEATS_MLP = (*REPEATS_PROJECTIONS, "narrow_dots", "deep_dots")
"""Levels whose backward pass computes the MLP or the experts again."""
REPEATS_SCORES = (*REPEATS_MLP, "dots_without_batch")
"""Levels that save no scores of attention."""

DEEP = 2048
"""Number of products in each result of a matmul or convolution from which `deep_dots` saves it."""

ADAPTED_MATMUL = "adapted matmul"
"""Name of a layer's output with its adapter. Policies save this sum instead of both matmuls."""
ATTENDED = "attended"
"""Name of the result of attention under a checkpoint. A policy around the layer that does not save
it computes the scores a third time."""
SAVED = "result_of_kernel"
"""Name of the results that `dots` saves like those of matmuls."""


def _and_kernels(policy: Policy, *names: str) -> Policy:
    """Returns a policy that also saves the results of fused attention and of grouped matmuls,
    every `ADAPTED_MATMUL`, and the arrays with these `names`."""
    policy = jax.checkpoint_policies.save_from_both_policies(
        policy, jax.checkpoint_policies.save_only_these_names(ADAPTED_MATMUL, SAVED, *names)
    )

    def is_saved(primitive: Primitive, *inputs: AbstractValue, **parameters: object) -> bool:
        return _is_fused_attention(primitive) or bool(policy(primitive, *inputs, **parameters))

    return is_saved


def _is_fused_attention(primitive: Primitive) -> bool:
    return primitive.name.startswith("dot_product_attention_fwd")


def _is_attention(primitive: Primitive, *_: AbstractValue, **parameters: object) -> bool:
    is_named = primitive.name == "name" and parameters["name"] == ATTENDED
    return is_named or _is_fused_attention(primitive)


def _is_narrow(primitive: Primitive, *inputs: ShapedArray, **parameters: Any) -> bool:
    """Returns whether this is attention, or a matmul whose result is no wider than its input."""
    if primitive.name != "dot_general":
        return _is_attention(primitive, **parameters)
    (_, contracted), (batch_dimensions, _) = parameters["dimension_numbers"]
    _, weights = inputs
    input_width = math.prod(weights.shape[axis] for axis in contracted)
    # The weights have input width · output width entries.
    return not batch_dimensions and math.prod(weights.shape) <= input_width**2


def _is_deep(primitive: Primitive, *inputs: ShapedArray, **parameters: Tree) -> bool:
    """Returns whether a result `_is_narrow`, or costs many FLOPs for each of its bytes."""
    terms = 0
    if primitive.name == "conv_general_dilated":
        kernel = inputs[1].shape
        terms = math.prod(kernel) // kernel[parameters["dimension_numbers"].rhs_spec[0]]
    elif primitive.name == "dot_general":
        (_, contracted), _ = parameters["dimension_numbers"]
        terms = math.prod(inputs[1].shape[axis] for axis in contracted)
    return terms >= DEEP or _is_narrow(primitive, *inputs, **parameters)


# A policy selects the results that the forward pass saves. The backward pass recomputes the others.
REMAT_POLICIES: dict[str, Policy] = {
    "full": jax.checkpoint_policies.nothing_saveable,
    "attention_output": _is_attention,
    "narrow_dots": _is_narrow,
    "deep_dots": _is_deep,
    "dots": LayerPolicy(_and_kernels(jax.checkpoint_policies.dots_saveable, ATTENDED)),
    "dots_without_batch": _and_kernels(jax.checkpoint_policies.dots_with_no_batch_dims_saveable),
}


def saves(policy: Policy, equation: JaxprEqn) -> bool:
    """Returns whether a `policy` saves the results of an `equation`. A `ragged_dot` becomes a
    grouped kernel, whose results have a name."""
    if equation.primitive.name == "ragged_dot_general":
        return bool(policy(primitives.name_p, equation.outvars[0].aval, name=SAVED))
    types = [operand.aval for operand in equation.invars]
    return bool(policy(equation.primitive, *types, **equation.params))


class ByLayer(NamedTuple):
    """Two policies: `narrow_dots:12,dots` gives the first 12 layers one, and the rest the other.

    The backward pass begins at the last layers. So these should save more: their activations are
    gone by the time that the first layers need room to recompute theirs.
    """

    first: str
    layers: int
    rest: str

    @classmethod
    def of(cls, remat: object) -> "ByLayer | None":
        """Returns None unless `remat` has this form, with two names of policies."""
        found = re.fullmatch(r"(\w+):([1-9]\d*),(\w+)", remat) if isinstance(remat, str) else None
        if found is None or not {found[1], found[3]} <= {"none", *REMAT_POLICIES}:
            return None
        return cls(found[1], int(found[2]), found[3])

    def __str__(self) -> str:
        return f"{self.first}:{self.layers},{self.rest}"


def one_or_two(*levels: str) -> Range:
    """Returns the range of an option that takes one of these `levels`, or two policies."""
    return Range(
        f"one of {', '.join(levels)}, or two policies as in full:12,dots",
        lambda remat: remat in levels or ByLayer.of(remat) is not None,
    )


LevelByLayer = Annotated[str, one_or_two(*get_args(Level))]
"""A `Level`, or the text of a `ByLayer`."""


def all_among(remat: str | None, levels: Collection[str]) -> bool:
    """Returns whether the policies of all layers are among these `levels`."""
    return all(policy in levels for policy in policies_of(remat))


def policies_of(remat: str | None) -> list[str]:
    """Returns the one or two names in `remat`, in the order of the layers."""
    by_layer = ByLayer.of(remat)
    return [remat or "none"] if by_layer is None else [by_layer.first, by_layer.rest]


def first_policy(remat: str | None) -> str:
    """Returns the policy of the first layer. It also holds for all that lies outside of a loop
    over the layers, such as the pieces of a model without equal layers."""
    return policies_of(remat)[0]


def check_two_policies(remat: object, blocks: int, stages: int = 1) -> None:
    """Raises UserError if `remat` has two policies, but one of them would have no effect on so many
    repeated `blocks` (0: the model is cut into pieces)."""
    by_layer = ByLayer.of(remat)
    if by_layer is None:
        return
    fix = f"use only {by_layer.first}"
    if stages > 1:
        cause = "all pipeline stages run one program"
    elif blocks < 2:
        cause = "the model runs no repeated blocks in a loop"
    elif by_layer.layers >= blocks:
        cause = f"the model has only {blocks} repeated blocks"
        fix += f", or a number below {blocks}"
    else:
        return
    raise UserError(
        f"remat {remat} gives {by_layer.rest} to the blocks after the first {by_layer.layers}, but "
        f"{cause}: {fix}"
    )
