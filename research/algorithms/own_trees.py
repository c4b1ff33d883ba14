"""Where a run keeps the arrays of a user's trees: their paths in a module, and their stored form.

`Experiment.from_loss` gets up to three trees, and one module holds all their arrays:

    tree           array        path in the module
    parameters     query.a      query.a
    frozen         embedding    embedding            beside the parameters, if there is room
    frozen         query        query.frozen         since `query` already holds `a`
    state          mean         state.mean           a state always has its own root
"""

from collections.abc import Collection, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.data.arrays import InMemory
from research.data.trees import form_of, structure_of
from research.errors import UserError
from research.hosts.group.processes import to_host
from research.parallel.layer_stacks.paths import Path
from research.parallel.library.losses.trees import names_of


def generator_of(array: Tree) -> str | None:
    """Returns the generator of a typed random key, such as `threefry2x32`, and otherwise None."""
    is_typed_key = jnp.issubdtype(jnp.result_type(array), jax.dtypes.prng_key)
    return str(jax.random.key_impl(array)) if is_typed_key else None


# Paths --------------------------------------------------------------------------------------------


def free_paths(
    tree: Tree, part: str, taken: Sequence[Path], reserved: Collection[str]
) -> list[Path]:
    """Returns a path for each array of `tree`, which is the `parameters`, `frozen` or `state`.

    Earlier parts have `taken` some paths, and the module's attributes have the `reserved` names.
    All arrays get the first of these forms that fits. For the frozen `query`, they are:

        query               or query.frozen, if the parameters have query.a
        frozen.query        if the parameters have an array `query` too
        frozen_tree.query   if they also have an array `frozen`
    """
    own = _own_paths(tree)
    parents = {parent for path in taken for parent in _parents(path)}
    beside_taken = [(*path, part) if path in parents else path for path in own]
    below_part = [(part, *path) for path in own]
    below_other_root = [(f"{part}_tree", *path) for path in own]
    candidates = [below_part, below_other_root]
    if part != "state":
        candidates.insert(0, beside_taken)
    for paths in candidates:
        if _can_nest([*taken, *paths], reserved):
            return paths
    raise UserError(
        f"two entries of `{part}` have the same path, since / in a key separates names: rename one"
    )


def _own_paths(tree: Tree) -> list[Path]:
    """Returns the paths of a tree's arrays. The entries of a list get integers, as in `("blocks",
    0)`. Beside a word, a number stays a text, because JAX must sort the keys of each dict."""
    names = [names_of(path) for path, _ in jax.tree.leaves_with_path(tree)]
    parents_of_words = {
        path[:depth] for path in names for depth, key in enumerate(path) if not key.isdecimal()
    }

    def with_integers(path: Path) -> Path:
        return tuple(
            key if path[:depth] in parents_of_words else int(key) for depth, key in enumerate(path)
        )

    return [with_integers(path) for path in names]


def _parents(path: Path) -> list[Path]:
    """Returns `()`, `(a,)` and `(a, b)` for the path `(a, b, c)`."""
    return [path[:depth] for depth in range(len(path))]


def _can_nest(paths: Sequence[Path], reserved: Collection[str]) -> bool:
    """Returns whether a module can have a variable at each of these `paths`."""
    key_types: dict[Path, set[type]] = {(): {str}}  # the attributes of a module are texts
    for path in paths:
        for parent, key in zip(_parents(path), path, strict=True):
            key_types.setdefault(parent, set()).add(type(key))
    if any(len(types) > 1 for types in key_types.values()):
        return False  # JAX could not sort the keys of a dict
    if len({*paths}) < len(paths):
        return False
    if any(path in key_types for path in paths):
        return False  # an array would also be a dict, as `query` beside `query.a`
    return not any(path[0] in reserved for path in paths)


# The stored form ----------------------------------------------------------------------------------


def stored(tree: Tree, part: str) -> InMemory:
    """Returns a copy of `tree` for a run folder, whose files know neither bfloat16 nor keys.

    The label of each array has its number, and says how to read it:

        form                    the structure of the tree, as a text
        0 bytes bfloat16        uint8 [..., 2]
        1 key threefry2x32      uint32 [..., 2]
    """
    arrays = {"form": np.array(form_of(tree))}
    for number, leaf in enumerate(jax.tree.leaves(tree)):
        if isinstance(leaf, jax.ShapeDtypeStruct):
            raise UserError(
                f"`{part}` has shapes without values: give arrays, or a function of a key that "
                "returns them"
            )
        if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "OSU":
            raise UserError(f"`{part}` has an array of the dtype {leaf.dtype}: use numbers")
        if generator := generator_of(leaf):
            arrays[f"{number} key {generator}"] = to_host(jax.random.key_data(leaf))
        else:
            array = np.array(to_host(leaf), jnp.result_type(leaf), order="C")
            arrays[f"{number} bytes {array.dtype.name}"] = array[..., None].view(np.uint8)
    return InMemory.of(arrays)


def restored(copy: InMemory, part: str) -> Tree:
    """Returns the tree of a `stored` copy."""
    try:
        arrays = dict(copy.value)
    except UserError:
        if copy.is_kept:
            raise
        raise UserError(
            f"the arrays of `{part}` were too large for the run folder: first repeat the run's "
            "call of `Experiment.from_loss`, and keep its result in a variable"
        ) from None
    structure = structure_of(str(arrays.pop("form")))
    leaves = []
    for label, array in arrays.items():
        _, content, type_name = label.split()
        if content == "key":
            leaves.append(jax.random.wrap_key_data(array, impl=type_name))
        else:
            leaves.append(array.view(jnp.dtype(type_name))[..., 0])
    return structure.unflatten(leaves)
