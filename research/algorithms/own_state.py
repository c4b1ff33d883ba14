"""The state of a user's own loop: what its arrays are, and the mistakes that a loop can see.

The loop is a pair of functions, for example with plain optax:

    init(parameters)     returns the state of a model: a tuple that begins with its parameters
    step(state, batch)   returns the next state, and metrics of any kind

A loop cannot tell from a step what trains. It reads that from the types and the conventional names
of JAX, optax and Flax:

    TrainState(step,  params,    opt_state, batch_stats, key)
               LOCAL  PARAMETER  OPTIMIZER  STATISTIC    KEY
"""

import re
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.errors import FlaxError
from jax.extend.core import Jaxpr

from research.base import Tree
from research.base.plain_text import listed
from research.errors import UserError, in_one_line, place_of_error
from research.parallel.jaxprs.primitives import DRAWS
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.layer_stacks.paths import Path
from research.parallel.library.trees import ARRAYS, names_of
from research.parallel.spmd.layout import path_text

State = tuple[Tree, ...]
Init = Callable[[Tree], State]
Step = Callable[[State, Tree], tuple[State, Tree]]

KEY_OF_LOOPS = 0x7FFF_FFFF
"""Folded into a user's key first, since NNX and `split` have already folded in small numbers."""


# Roles --------------------------------------------------------------------------------------------


class Role(Enum):
    """The kind of an array in the state."""

    PARAMETER = auto()  # floats of which nothing else is known
    DOUBTFUL = auto()  # floats beside those that Flax calls parameters
    STATISTIC = auto()  # of BatchNorm, and other NNX variables that do not train
    OPTIMIZER = auto()
    KEY = auto()
    LOCAL = auto()  # no floats, such as a counter


TRAINED = (Role.PARAMETER, Role.DOUBTFUL)
OF_MODEL = (*TRAINED, Role.STATISTIC)


class Leaf(NamedTuple):
    """An array of the state."""

    name: str
    value: jax.Array
    role: Role


def leaves_of(tree: Tree, path: Path = (), role: Role = Role.PARAMETER) -> Iterator[Leaf]:
    """Yields the leaves in JAX's order. `tree` is at `path`, in a node with this `role`."""
    if is_of_optimizer(tree):
        role = Role.OPTIMIZER
    elif isinstance(tree, nnx.Variable) and role in TRAINED:
        role = Role.PARAMETER if isinstance(tree, nnx.Param) else Role.STATISTIC
    if jax.tree_util.all_leaves([tree]):
        name = path_text(names_of(path))
        yield Leaf(name, tree, _role_of_array(name, tree, role))
        return
    children = jax.tree.leaves_with_path(tree, is_leaf=lambda node: node is not tree)
    fields = [jax.tree_util.keystr(key, simple=True) for key, _ in children]
    for field, (key, child) in zip(fields, children, strict=True):
        yield from leaves_of(child, (*path, *key), _role_of_field(field, fields, role))


def _role_of_field(field: str, fields: Sequence[str], outer: Role) -> Role:
    if outer is Role.OPTIMIZER or field == "opt_state":
        return Role.OPTIMIZER
    if field == "batch_stats":
        return Role.STATISTIC
    if "params" in fields and field != "params":
        return Role.DOUBTFUL
    return outer


def _role_of_array(name: str, array: jax.Array, outer: Role) -> Role:
    is_called_key = re.search(r"(key|rng)s?$|rngs\.", name, re.IGNORECASE)
    if _is_typed_key(array) or (is_called_key and may_be_legacy_key(name, array)):
        return Role.KEY
    return outer if is_float(array) or outer is Role.OPTIMIZER else Role.LOCAL


def is_of_optimizer(node: Tree) -> bool:
    """Returns whether `node` has the type of an optimizer's state."""
    if isinstance(node, optax.LookaheadParams):
        return False
    return isinstance(node, nnx.OptState) or type(node).__module__.partition(".")[0] == "optax"


def is_float(leaf: Tree) -> bool:
    """Returns whether `leaf` has real or complex floating-point numbers."""
    return isinstance(leaf, float | complex) or _has_dtype(leaf, jnp.inexact)


def _has_dtype(leaf: Tree, kind: type) -> bool:
    return isinstance(leaf, ARRAYS) and jnp.issubdtype(leaf.dtype, kind)


def select(tree: Tree, *roles: Role) -> Tree:
    """Returns `tree` with None in the place of the arrays that have other roles."""
    values = [leaf.value if leaf.role in roles else None for leaf in leaves_of(tree)]
    return jax.tree.unflatten(jax.tree.structure(tree), values)


def replaced(tree: Tree, selected: Tree, *roles: Role) -> Tree:
    """Returns `tree` with the arrays of `selected`, which is like `select(tree, *roles)`."""
    new = iter(jax.tree.leaves(selected))
    values = [next(new) if leaf.role in roles else leaf.value for leaf in leaves_of(tree)]
    return jax.tree.unflatten(jax.tree.structure(tree), values)


# Checkpoints --------------------------------------------------------------------------------------

# Users restore checkpoints into the result of `loop.init`, so its structure must stay as released:
# a rule, a stage or a server's optimizer stores a state for every array of the first entry. It
# computes only with the part for its `roles`, and the rest is carried along unchanged.


def stored_state(init: Callable[[Tree], Tree], first: Tree, *roles: Role) -> Tree:
    """Returns `init(first)`, or only the state for these `roles` if that is no part of it."""
    used = init(select(first, *roles))
    # No release could compute with a typed key, so no checkpoint has a state for one.
    if _has_only(first, roles) or any(map(_is_typed_key, jax.tree.leaves(first))):
        return used
    arrays = jax.tree.map(jnp.asarray, first)  # the step of a new TrainState is a Python number
    return with_used_part(init(arrays), used)


def joins_arrays(init: Callable[[Tree], Tree], first: Tree, *roles: Role) -> bool:
    """Returns whether a checkpoint may have `init(first)`, without a part for these `roles`."""
    if _has_only(first, roles) or any(map(_is_typed_key, jax.tree.leaves(first))):
        return False
    used, whole = jax.eval_shape(lambda tree: (init(select(tree, *roles)), init(tree)), first)
    return _positions(used, whole) is None


def used_part(stored: Tree, init: Callable[[Tree], Tree], first: Tree, *roles: Role) -> Tree:
    """Returns the part of a `stored_state` that is like `init(select(first, *roles))`."""
    if _has_only(first, roles):
        return stored
    like = jax.eval_shape(lambda tree: init(tree), select(first, *roles))
    positions = _positions(like, stored)
    if positions is None:
        return stored
    leaves = jax.tree.leaves(stored)
    return jax.tree.unflatten(jax.tree.structure(like), [leaves[n] for n in positions])


def with_used_part(stored: Tree, used: Tree) -> Tree:
    """Returns `stored` with the arrays of `used`, or only `used` if they have no place in it."""
    positions = _positions(used, stored)
    if positions is None:
        return used
    leaves, structure = jax.tree.flatten(stored)
    for position, leaf in zip(positions, jax.tree.leaves(used), strict=True):
        leaves[position] = leaf
    return jax.tree.unflatten(structure, leaves)


def _has_only(tree: Tree, roles: Sequence[Role]) -> bool:
    return all(leaf.role in roles for leaf in leaves_of(tree))


def _positions(part: Tree, whole: Tree) -> list[int] | None:
    """Returns the position of each leaf of `part` in `whole`, or None if one is missing."""

    def labels(tree: Tree) -> list[str]:
        leaves = jax.tree.leaves_with_path(tree)
        return [f"{jax.tree_util.keystr(path)} {np.shape(leaf)}" for path, leaf in leaves]

    def in_any_fragment(label: str) -> str:
        # Streaming DiLoCo deals out modules in turn, so the unused ones shift the others.
        return re.sub(r"^\.exchange\[\d+\]", ".exchange[]", label)

    known = {label: position for position, label in enumerate(labels(whole))}
    known |= {in_any_fragment(label): position for label, position in known.items()}
    positions = []
    for label in labels(part):
        position = known.get(label, known.get(in_any_fragment(label)))
        if position is None:
            return None
        positions.append(position)
    return positions if len({*positions}) == len(positions) else None


# Random keys --------------------------------------------------------------------------------------


def _is_typed_key(leaf: Tree) -> bool:
    return _has_dtype(leaf, jax.dtypes.prng_key)


def may_be_legacy_key(name: str, leaf: Tree) -> bool:
    """Returns whether an array has the dtype and the shape of `jax.random.PRNGKey`."""
    # The counters of NNX for a stack of two layers have the dtype and the shape of a key.
    if not _has_dtype(leaf, np.uint32) or name.endswith("count"):
        return False
    return bool(leaf.shape[-1:] == jax.eval_shape(jax.random.PRNGKey, 0).shape)


def with_folded_keys(state: Tree, *numbers: jax.Array | int) -> Tree:
    """Returns `state` with the `numbers` folded into its keys, typed or legacy and of any shape."""
    keys = [leaf.value for leaf in leaves_of(state) if leaf.role is Role.KEY]
    return replaced(state, _folded(keys, *numbers), Role.KEY) if keys else state


@jax.jit
def _folded(keys: list[jax.Array], *numbers: jax.Array | int) -> list[jax.Array]:
    def fold(key: jax.Array) -> jax.Array:
        if key.ndim > (0 if _is_typed_key(key) else 1):
            return jax.vmap(fold)(key)
        for number in (KEY_OF_LOOPS, *numbers):
            key = jax.random.fold_in(key, number)
        return key

    return jax.tree.map(fold, keys)


def refuse_legacy_keys(state: State, owners: str) -> None:
    """Refuses arrays that may be keys or data. `owners` names those that have a copy."""
    for leaf in leaves_of(state):
        if leaf.role is not Role.KEY and may_be_legacy_key(leaf.name, leaf.value):
            raise UserError(
                f"if state.{leaf.name} is a key of `jax.random.PRNGKey`, all {owners} draw the "
                "same random numbers: create it with `jax.random.key`, or else use another dtype"
            )


def refuse_constant_key(step: Jaxpr, inputs: Tree, owners: str) -> None:
    """Refuses a `step` that draws random numbers, although its `inputs` have no key."""
    for leaf in leaves_of(inputs):
        if leaf.role is Role.KEY or may_be_legacy_key(leaf.name, leaf.value):
            return
    if any(equation.primitive.name in DRAWS for equation in equations_of(step)):
        raise UserError(
            f"your `step` draws random numbers but gets no key, so all {owners} may draw the "
            "same ones: put a key of `jax.random.key` into the state, and draw from that"
        )


# Mistakes -----------------------------------------------------------------------------------------


def check_kind(state: object, kind: type[NamedTuple]) -> None:
    """Raises UserError unless `state` has the fields of a loop's `kind` of state."""
    # A checkpoint may come back as another class with the same fields.
    if not all(hasattr(state, field) for field in kind._fields):
        raise UserError(
            f"the loop got {type(state).__name__} as its state, but needs a {kind.__name__}: pass "
            "the result of `loop.init`, or the last state that the loop returned, without metrics"
        )


def check_arrays(tree: Tree, name: str) -> None:
    """Raises UserError for a leaf that JAX cannot trace. The message calls the tree `name`."""
    for path, leaf in jax.tree.leaves_with_path(tree):
        try:
            jax.typeof(leaf)
        except TypeError:
            raise UserError(
                f"{path_text((name, *names_of(path)))} has the type "
                f"{getattr(leaf, 'dtype', type(leaf).__name__)}, but must be a JAX or NumPy array "
                f"of numbers: convert it, or keep it out of the {name}"
            ) from None


def check_parameters(parameters: Tree) -> None:
    """Raises UserError if nothing can train, or for arrays that may be no parameters."""
    leaves = [*leaves_of(parameters)]
    if not any(leaf.role in OF_MODEL for leaf in leaves):
        raise UserError(
            "the first entry of your state has no parameters of floats: begin the state with "
            "them, and put a graph, a counter or the optimizer's state after them"
        )
    if doubtful := [leaf.name for leaf in leaves if leaf.role is Role.DOUBTFUL]:
        raise UserError(
            f"the loop would update {listed(doubtful, 3)} like the `params` beside them: move what "
            "trains into `params`, and the rest to a later entry of your state"
        )


def checked_init(init: Init, parameters: Tree) -> State:
    """Returns `init(parameters)`. Raises UserError if that is no state."""
    state = init(parameters)
    if not isinstance(state, tuple | list) or not state:
        raise UserError(
            f"your `init` returns {type(state).__name__}, but must return a tuple that begins "
            "with the parameters: return `(parameters, optimizer_state)` or `(train_state,)`"
        )
    return state


def checked_step(step: Step, state: State, batch: Tree, owner: str) -> tuple[State, Tree]:
    """Returns `step(state, batch)`. Raises UserError if it cannot take the batch of `owner`, or
    returns no state and metrics."""
    try:
        result = step(state, batch)
    except (TypeError, ValueError, LookupError, FlaxError) as error:
        shapes = [f"{name} {shape}".strip() for name, shape in _shapes_by_name(batch).items()]
        raise UserError(
            f"your `step` fails for {owner} ({in_one_line(error)}): check that it fits the state "
            f"of your `init`, and a batch with {listed(shapes, 5) or 'no arrays'}"
        ).at(place_of_error(error)) from error
    is_pair = isinstance(result, tuple | list) and len(result) == 2
    if not is_pair or not isinstance(result[0], tuple | list) or not result[0]:
        raise UserError(
            "your `step` must return a state like the tuple of your `init`, and then metrics: "
            "write for example `return (parameters, optimizer_state), loss`"
        )
    return result


def check_same_arrays(given: Tree, returned: Tree, function: str) -> None:
    """Raises UserError if the user's `function` has returned other parameters than it was given."""
    before = _shapes_by_name(given)
    after = _shapes_by_name(returned)
    for name in before | after:
        if before.get(name) != after.get(name):
            raise UserError(
                f"the parameter {name or 'array'} is {before.get(name, 'absent')} before your "
                f"`{function}`, but {after.get(name, 'absent')} after it: begin the state with a "
                "tree that has the names and shapes of the one that you give to `loop.init`"
            )


def _shapes_by_name(tree: Tree) -> dict[str, list[int]]:
    leaves = jax.tree.leaves_with_path(tree)
    return {path_text(names_of(path)): [*getattr(leaf, "shape", ())] for path, leaf in leaves}
