"""A user's loss in the one form that all passes take:

loss(parameters, batch, *others, **named)      as the user calls it, with any pytrees
loss(weights, batch, others) -> (scalar, aux)  `weights` is the list of arrays with gradients
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import compress
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import AbstractMesh, Mesh, use_abstract_mesh
from jax.tree_util import GetAttrKey

from research.base import Tree
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.layer_stacks.counters import with_scanned_stacks
from research.parallel.library.losses.explicit_axes import call_with_explicit_axes
from research.parallel.library.losses.trees import ARRAYS, hide_static, names_of, restore_static
from research.parallel.spmd.layout import path_text
from research.parallel.weight_rules.axis_names import (
    STAGE_NAMES,
    Translation,
    translated_constraints,
)

KEY_NAMES = "key|rng|seed|^k$"
"""Parts of the names by which a required argument of a loss asks for a random key."""


class Others(NamedTuple):
    """All inputs of a loss besides its weights and its batch, with their static leaves hidden."""

    structure: Tree
    """The treedef of the parameters."""
    rest_of_batch: Tree
    """The batch with None for its examples, if it also has arrays of other sizes. Else None."""
    fixed: list[Tree]
    """The arrays among the parameters that get no gradient, such as integers."""
    positional: tuple[Tree, ...]
    named: dict[str, Tree]


class Arguments(NamedTuple):
    """The arguments of a `UserLoss`, as arrays or shapes."""

    weights: list[Tree]
    batch: Tree
    others: Others

    @property
    def rows(self) -> int:
        """The number of examples. Raises UserError if no array of the batch has any."""
        shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(self.batch)]
        if not shapes or not shapes[0]:
            raise UserError(
                f"the batch has the shapes {shapes}, but needs an array with the examples first: "
                "pass your data after the parameters, and all else as further arguments"
            )
        return shapes[0][0]


class UserLoss:
    """A user's `function`, for parameters with the structure of the given ones."""

    def __init__(
        self,
        function: Callable[..., Tree],
        has_aux: bool,
        parameters: Tree,
        is_traced: bool = False,
    ):
        self.is_traced = is_traced
        """Whether the function runs a program with fixed sizes, whose batch is known in full."""
        self._function = function
        self.has_aux = has_aux
        leaves = jax.tree.leaves_with_path(parameters)
        self.static_paths = frozenset(path for path, leaf in leaves if not isinstance(leaf, ARRAYS))
        """Where the parameters have settings, such as the rate of a dropout layer of Equinox."""
        arrays, structure = jax.tree.flatten_with_path(self.hide_static(parameters))
        self._structure: Tree = structure
        self.is_weight = [jnp.issubdtype(array.dtype, jnp.inexact) for _, array in arrays]
        """For each array of the parameters, whether it gets a gradient."""
        self._is_fixed = [not is_weight for is_weight in self.is_weight]
        paths = [names_of(path) for path, _ in arrays]
        self.weight_paths = [*compress(paths, self.is_weight)]
        self.fixed_paths = [*compress(paths, self._is_fixed)]
        self.has_flat_names = any("/" in jax.tree_util.keystr(path) for path, _ in arrays)
        """Whether a key holds a whole path, as in Haiku."""
        self.explicit_axes: list[str] = []
        """The explicit mesh axes that the function has named so far."""

    def hide_static(self, tree: Tree) -> Tree:
        """Returns `tree` without static leaves. It may hold copies of the parameters anywhere."""
        return hide_static(tree, self.static_paths)

    def arguments(
        self, parameters: Tree, batch: Tree, positional: Sequence[Tree], named: Mapping[str, Tree]
    ) -> Arguments:
        """Returns the arguments of a user's call in our form."""
        arrays, structure = jax.tree.flatten(self.hide_static(parameters))
        if len(arrays) != len(self.is_weight):
            raise UserError(
                f"the parameters have {len(arrays)} arrays, but those given to `shard` had "
                f"{len(self.is_weight)}: call `shard` again for another model"
            )
        fixed = [*compress(arrays, self._is_fixed)]
        examples, rest = _examples_and_rest(batch)
        others = Others(structure, rest, fixed, tuple(positional), dict(named))
        return Arguments([*compress(arrays, self.is_weight)], examples, hide_static(others))

    def like_parameters(self, weights: Sequence[Tree]) -> Tree:
        """Returns a value for each weight in the tree of the parameters, and None for the rest."""
        return self._structure.unflatten(self._joined(weights, [None] * len(self.fixed_paths)))

    def with_weights(self, parameters: Tree, weights: Sequence[Tree]) -> Tree:
        """Returns the `parameters` with other `weights`."""
        others = self.arguments(parameters, None, (), {}).others
        return restore_static(self._structure.unflatten(self._joined(weights, others.fixed)))

    def _joined(self, weights: Sequence[Tree], fixed: Sequence[Tree]) -> list[Tree]:
        sources = {True: iter(weights), False: iter(fixed)}
        return [next(sources[is_weight]) for is_weight in self.is_weight]

    def __call__(
        self, weights: list[jax.Array], batch: Tree, others: Others
    ) -> tuple[jax.Array, Tree]:
        """Returns the loss, and its further results or None."""
        return call_with_explicit_axes(self._call, (weights, batch, others), self.explicit_axes)

    def _call(
        self, weights: list[jax.Array], batch: Tree, others: Others
    ) -> tuple[jax.Array, Tree]:
        others = restore_static(others)
        batch = jax.tree.map(lambda array: array, batch)  # each trace may pop its labels
        if others.rest_of_batch is not None:
            batch = _whole_batch(batch, others.rest_of_batch)
        # The scope tells later passes which equations the user has written.
        with jax.named_scope(OWN_MODULE), user_constraints():
            arrays = self._joined(weights, others.fixed)
            parameters = restore_static(others.structure.unflatten(arrays))
            arguments = parameters, *others.positional, *others.named.values()
            before = jax.tree.leaves(arguments)
            result = self._function(parameters, batch, *others.positional, **others.named)
        loss, aux = self._loss_and_aux(result)
        _refuse_lost_changes(arguments, before, aux)
        return loss, aux

    def _loss_and_aux(self, result: Tree) -> tuple[jax.Array, Tree]:
        num_results = len(result) if isinstance(result, tuple | list) else 1
        is_pair = num_results == 2
        if is_pair == self.has_aux:
            loss, aux = result if is_pair else (result, None)
            if _is_float_scalar(loss):
                return loss, aux
        if num_results > 2:
            fix = "return a pair, such as `loss, (a, b)`, and use has_aux=True"
        elif is_pair != self.has_aux:
            fix = f"use has_aux={is_pair}"
        elif is_pair and _is_float_scalar(result[1]):
            fix = "return the loss first, as a mean or a sum of floats"
        else:
            fix = "return a mean or a sum of floats"
        shapes = jax.tree.map(lambda x: f"{jnp.result_type(x)}{[*jnp.shape(x)]}", result)
        raise UserError(f"the loss must be a scalar, but the function returns {shapes}: {fix}")

    def jaxpr(self, shapes: Arguments, mesh: Mesh) -> Jaxpr:
        """Returns the program of the scalar loss. Its first inputs are the weights."""

        def scalar(*arguments: Tree) -> jax.Array:
            loss, _ = self(*arguments)
            return loss

        # A mesh can only replace one of its own size, or none.
        with use_abstract_mesh(AbstractMesh((), ())), use_abstract_mesh(mesh.abstract_mesh):
            program = make_jaxpr(scalar)(*shapes)
            return with_scanned_stacks(program, program.invars)


def _examples_and_rest(batch: Tree) -> tuple[Tree, Tree]:
    """Returns the arrays of a `batch` that the passes divide, and its other leaves or None.

    The first size with the most entries counts the examples. A physics-informed loss may get:

        (inside[512, 3], boundary[384, 3], 0.1)    ->    (inside, None, None), (None, boundary, 0.1)
    """

    def first_size(leaf: Tree) -> int | None:
        return leaf.shape[0] if isinstance(leaf, ARRAYS) and leaf.shape else None

    entries = Counter[int | None]()
    for leaf in jax.tree.leaves(batch):
        size = first_size(leaf)
        entries[size] += -1 if size is None else leaf.size
    if len(entries) < 2:
        return batch, None
    [(rows, _)] = entries.most_common(1)
    examples = jax.tree.map(lambda leaf: leaf if first_size(leaf) == rows else None, batch)
    rest = jax.tree.map(lambda leaf: None if first_size(leaf) == rows else leaf, batch)
    return examples, rest


def _whole_batch(examples: Tree, rest: Tree) -> Tree:
    """Inverts `_examples_and_rest`."""

    def either(example: Tree, other: Tree) -> Tree:
        return other if example is None else example

    return jax.tree.map(either, examples, rest, is_leaf=lambda node: node is None)


def _refuse_lost_changes(arguments: tuple[Tree, ...], before: list[Tree], aux: Tree) -> None:
    """Raises UserError if a loss has put a new array into an object among its `arguments`, as an
    NNX module does, and returns none like it. Only `nnx.value_and_grad` would keep that array."""
    unchanged = {*map(id, before)}
    returned = {(leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(aux) if _is_array(leaf)}
    for path, leaf in jax.tree.leaves_with_path(arguments):
        # JAX gives the loss a copy of each dict and list, whose entries it may replace.
        is_new = _is_array(leaf) and id(leaf) not in unchanged and isinstance(path[-1], GetAttrKey)
        if is_new and (leaf.shape, leaf.dtype) not in returned:
            raise UserError(
                f"the loss changes {path_text(names_of(path[1:]))} in place, which the next step "
                "would forget, so BatchNorm would learn no statistics and dropout would repeat its "
                "masks: return the new state and pass it to the next call, use `research.jit`, or "
                "change a copy from `nnx.clone` if you mean to drop the change"
            )


def _is_array(value: object) -> bool:
    return isinstance(value, jax.Array)


def _is_float_scalar(value: object) -> bool:
    if not isinstance(value, jax.Array):
        return False
    return value.shape == () and jnp.issubdtype(value.dtype, jnp.floating)


def user_constraints() -> AbstractContextManager[None]:
    """Translates the sharding constraints of the user's code in this context, as a run does."""
    return translated_constraints(Translation(STAGE_NAMES, warn_of_unknown_name))


def warn_of_unknown_name(name: str) -> None:
    """Warns of a `name` in an annotation or a constraint that means no mesh axis."""
    warn_of_cost(
        f"the model's axis `{name}` leads to no mesh axis: give it one with Flax's logical rules, "
        f"as in `flax.linen.set_logical_axis_rules([({name!r}, 'tensor')])`, or rename it"
    )
