"""The repeated blocks of a model, which a pipeline can split into stages.

The blocks are stacked: every array has a leading dimension of layers, and one `lax.scan` runs all
blocks. So the time to compile does not grow with depth. Each iteration gathers its block's
parameters over `fsdp`, and saves only what `remat` allows.

`Arguments` holds the arguments that all blocks receive, and what each block makes of them.

A pipeline cuts this scan out of the model's program, as it cuts any other one.
"""

import copy
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.errors import TraceContextError

from research.base import Tree
from research.errors import UserError, located, place_of_error
from research.models.frozen import is_frozen
from research.models.model import Extras, add_extras, collect_extras, report
from research.parallel.layer_stacks.remat import (
    REMAT_POLICIES,
    ByLayer,
    Level,
    LevelByLayer,
    check_two_policies,
)
from research.parallel.library.losses.objects import is_same
from research.parallel.pipelines.graph import layer_scope
from research.parallel.pipelines.layer_scan import LayerScan
from research.parallel.pipelines.pipeline import on_current_mesh
from research.parallel.spmd.fsdp import are_whole, gather_as
from research.parallel.spmd.layout import is_split, path_text

AS_LIST = "keep the blocks in a plain list, and name it with --pipeline.blocks"
FIX = f"make all blocks equal, or {AS_LIST}"


def stack(blocks: Sequence[nnx.Module], name: str) -> nnx.Module:
    """Returns a module like `blocks[0]` with the arrays of all blocks, [layers, ...] each.

    `name` is the path of the blocks, for messages. Raises UserError if the blocks differ in
    anything but the values of their arrays, or if they share a parameter.
    """
    if not blocks:
        raise UserError(f"{name} has no block: give it at least one")
    for number, block in enumerate(blocks):
        if not isinstance(block, nnx.Module):
            raise UserError(
                f"{name}.{number} is a {type(block).__name__}, but a block must be an nnx.Module: "
                "move it into the blocks, or keep it outside of them"
            )
    first = _form(blocks[0])
    for number, block in enumerate(blocks[1:], 1):
        _check_equal(first, _form(block), name, number)
    states = [dict(nnx.to_flat_state(nnx.state(block))) for block in blocks]
    stacked = {
        path: _stack([state[path] for state in states], f"{name}.0.{path_text(path)}")
        for path in states[0]
    }
    return nnx.merge(nnx.graphdef(blocks[0]), nnx.from_flat_state(stacked))


def _stack(leaves: list[Any], name: str) -> Any:
    first = leaves[0]
    if not isinstance(first, nnx.Variable):
        return jnp.stack(leaves)
    is_shared = len({id(leaf) for leaf in leaves}) < len(leaves)
    values = [leaf.get_raw_value() for leaf in leaves]
    if is_shared and isinstance(first, nnx.Param | nnx.BatchStat):
        raise UserError(
            f"several blocks share {name}, but each layer needs its own: create it in each block, "
            "or keep it outside and pass its value to the blocks as an argument"
        )
    if is_shared and isinstance(first, nnx.RngKey):  # all blocks have kept the same `rngs`
        values = [jax.random.fold_in(key, number) for number, key in enumerate(values)]
    return first.replace(jax.tree.map(lambda *arrays: jnp.stack(arrays), *values))


def _form(node: Any, path: tuple[Any, ...] = (), parents: tuple[int, ...] = ()) -> dict[str, Any]:
    """Returns everything about a block but the values of its arrays, by path."""
    if isinstance(node, nnx.Variable | jax.Array | np.ndarray):
        arrays = (jnp.asarray(leaf) for leaf in jax.tree.leaves(node))
        text = ", ".join(f"{array.dtype}{list(array.shape)}" for array in arrays)
        is_frozen = isinstance(node, nnx.Variable) and node.get_metadata("frozen", False)
        return {path_text(path): f"frozen {text}" if is_frozen else text}
    if id(node) in parents:
        return {}
    children: Any
    if isinstance(node, nnx.Pytree):
        children = [item for item in vars(node).items() if not str(item[0]).startswith("_pytree__")]
    elif isinstance(node, dict):
        children = node.items()
    elif isinstance(node, list | tuple) and any(isinstance(item, nnx.Pytree) for item in node):
        children = enumerate(node)
    else:
        return {path_text(path): node}
    form: dict[str, Any] = {path_text(path): type(node)}
    for key, child in children:
        form |= _form(child, (*path, key), (*parents, id(node)))
    return form


def _check_equal(first: dict[str, Any], other: dict[str, Any], name: str, number: int) -> None:
    paths = [
        path
        for path in first | other
        if path not in first or path not in other or not is_same(first[path], other[path])
    ]
    if not paths:
        return
    # A parameter says more than the setting from which its shape follows.
    path = next((path for path in paths if "[" in str(first.get(path))), paths[0])
    here, there = (_describe(form, path) for form in (other, first))
    raise UserError(
        f"the blocks are unequal: {f'{name}.{number}.{path}'.rstrip('.')} is {here}, but "
        f"{f'{name}.0.{path}'.rstrip('.')} is {there}: {FIX}"
    )


def _describe(form: dict[str, Any], path: str) -> str:
    if path not in form:
        return "missing"
    value = form[path]
    return f"a {value.__name__}" if isinstance(value, type) else str(value).partition("\n")[0][:60]


@dataclass(frozen=True)
class LayerNumber:
    """An argument of `Blocks` that each block receives as its number, int32 [], from `first` on."""

    first: Any = 0
    """The number of the first block."""


class Arguments(NamedTuple):
    """Arguments that all blocks receive after `x`."""

    positional: tuple[Any, ...]
    named: dict[str, Any]

    def of_layer(self, number: jax.Array) -> "Arguments":
        """Returns the arguments of block `number`, which has its own random numbers."""

        def key_of(stream: nnx.RngStream) -> jax.Array:
            key = jax.random.fold_in(stream.key[...], stream.count[...])
            return jax.random.fold_in(key, number)

        def convert(argument: Any) -> Any:
            if isinstance(argument, LayerNumber):
                return argument.first + number
            if isinstance(argument, nnx.Rngs):
                return nnx.Rngs(**{name: key_of(stream) for name, stream in argument.items()})
            if isinstance(argument, nnx.RngStream):
                return nnx.RngStream(key_of(argument), tag=argument.tag)
            return argument

        named = {name: convert(argument) for name, argument in self.named.items()}
        return Arguments(tuple(map(convert, self.positional)), named)

    def advance(self) -> None:
        """Moves the generators among the arguments past the numbers that the blocks have used."""
        for argument in (*self.positional, *self.named.values()):
            if isinstance(argument, nnx.Rngs):
                for _, stream in argument.items():
                    stream()
            elif isinstance(argument, nnx.RngStream):
                argument()


Path = tuple[Any, ...]


@dataclass(frozen=True)
class Settings:
    """Settings of `Blocks`, besides the variables of its blocks."""

    block_class: type
    layers: int
    remat: str
    unroll: int
    dtype: Any
    name: str = "blocks"
    is_staged: bool = True
    """Whether a pipeline would split these blocks. It splits only one of a model's `Blocks`."""
    sequence_parallel: bool = False
    """Whether `tensor` splits the tokens between the blocks."""
    is_cut: bool = False
    """Whether a pipeline will cut the traced program, and add remat to the layers itself."""


class Blocks(nnx.Module):
    """Equal blocks that run one after another.

        self.blocks = Blocks([Block(width, rngs) for _ in range(12)])
        x = self.blocks(x, mask)            # or: for block in self.blocks: x = block(x, mask)

    The parameter `attention.kernel` of all blocks is `blocks.attention.kernel` [layers, ...].
    A block returns a new `x` of the same shape and type, or `(x, Extras)`.

    Args:
        blocks: the blocks, or one module whose arrays are [layers, ...] already, from `nnx.vmap`.
        remat: what the backward pass computes again, as in `--model.remat`. `auto` is `dots` on
            accelerators, which compute a norm faster than they read its result, and `none` on CPUs.
            With `auto`, a CPU may run up to 8 blocks with large inputs without a loop.
        unroll: blocks in each iteration of the loop. More may be faster, but compile longer.
        dtype: type in which `fsdp` sends the matrices (None: their own type).
        name: what error messages call the blocks.

    Raises:
        UserError: if the blocks differ in anything but the values of their arrays.

    Example:
        >>> import jax.numpy as jnp
        >>> from flax import nnx
        >>> from research.layers import Blocks
        >>> rngs = nnx.Rngs(0)
        >>> blocks = Blocks([nnx.Linear(16, 16, rngs=rngs) for _ in range(4)])
        >>> blocks.kernel.shape  # one array for all blocks
        (4, 16, 16)
        >>> blocks(jnp.ones((2, 8, 16))).shape  # [batch, sequence, width]
        (2, 8, 16)
    """

    _settings: Settings

    def __init__(
        self,
        blocks: Iterable[nnx.Module] | nnx.Module,
        *,
        remat: Level | LevelByLayer | Literal["auto", "attention"] = "auto",
        unroll: int = 1,
        dtype: Any = None,
        name: str = "blocks",
    ):
        choices = "auto", "none", *REMAT_POLICIES, "attention"
        if ByLayer.of(remat) is None and remat not in choices:
            raise UserError(f"Blocks(remat={remat!r}) is unknown: use one of {', '.join(choices)}")
        if isinstance(blocks, nnx.Sequential):
            blocks = blocks.layers
        with located():
            if isinstance(blocks, Iterable):
                blocks = list(blocks)
                stacked, layers = stack(blocks, name), len(blocks)
            else:
                stacked, layers = nnx.clone(blocks), _num_layers(blocks, name)
        check_two_policies(remat, layers)
        for _, node in nnx.iter_graph(stacked):
            if isinstance(node, nnx.Variable):
                node.set_metadata(stacked=node.get_metadata("stacked", 0) + 1)
            elif isinstance(node, Blocks):
                change_settings(node, is_staged=False)
        vars(self).update(vars(stacked))  # so the paths of parameters have no further part
        self._settings = Settings(type(stacked), layers, remat, unroll, dtype, name)

    def __call__(self, x: Tree, *positional: Any, **named: Any) -> Tree:
        """Returns `x` after all blocks, which all receive the further arguments."""
        return run_blocks(self, x, Arguments(positional, named))

    def __len__(self) -> int:
        return self._settings.layers

    def __iter__(self) -> Iterator[Any]:
        return iter(self[:])

    def __getitem__(self, index: int | slice) -> Any:
        """Returns the block or the blocks at `index`. A call changes this module's variables."""
        numbers = range(len(self))[index]
        if isinstance(numbers, range):
            return [OneBlock(self, number) for number in numbers]
        return OneBlock(self, numbers)


class OneBlock:
    """One of the `Blocks`, for a model that calls them in its own loop."""

    def __init__(self, blocks: Blocks, number: int):
        self._blocks, self._number = blocks, number

    def __call__(self, x: Tree, *positional: Any, **named: Any) -> Tree:
        return run_blocks(self._blocks, x, Arguments(positional, named), self._number)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        value = getattr(stacked_block(self._blocks), name)
        if jax.tree.leaves(nnx.state([value])) or callable(value):
            block = jax.tree.map(lambda leaf: leaf[self._number], stacked_block(self._blocks))
            return getattr(block, name)
        return value


def settings_of(blocks: Blocks) -> Settings:
    """Returns the settings of `blocks`. They are no method, because a block may have any names."""
    return blocks._settings


def change_settings(blocks: Blocks, **changes: Any) -> None:
    """Replaces some settings of `blocks`."""
    blocks._settings = replace(blocks._settings, **changes)


def stacked_block(blocks: Blocks) -> Any:
    """Returns a module of the blocks' own class with their variables, [layers, ...] each."""
    block: Any = copy.copy(blocks)
    object.__setattr__(block, "__class__", blocks._settings.block_class)
    del vars(block)["_settings"]
    return block


def find_blocks(module: nnx.Module) -> dict[Path, Blocks]:
    """Returns the `Blocks` of `module` by path, without those inside of other ones."""
    found = {path: node for path, node in nnx.iter_graph(module) if isinstance(node, Blocks)}
    return {
        path: node
        for path, node in found.items()
        if not any(path[:length] in found for length in range(len(path)))
    }


def layer_scan_of(blocks: Blocks) -> LayerScan:
    """Returns how the `blocks` run one after another."""
    own = blocks._settings
    return LayerScan(own.remat, own.unroll, own.sequence_parallel, may_be_flat=True)


def run_blocks(blocks: Blocks, x: Tree, arguments: Arguments, only: int | None = None) -> Tree:
    """Returns `x` after all blocks, or after `only` one. Reports their extras."""
    settings, stacked = blocks._settings, stacked_block(blocks)
    parts: Any = nnx.split(stacked, is_frozen, nnx.Param, ...)
    graph, frozen, parameters, others = parts

    def one_block(x: Tree, row: tuple[Tree, Tree, jax.Array], frozen: Tree) -> tuple[Tree, Any]:
        *variables, number = row
        block, x = gather_module(nnx.merge(graph, frozen, *variables, copy=True), x, settings.dtype)
        before = variable_values(block)
        positional, named = arguments.of_layer(number)
        with collect_extras() as collector:
            y = block(x, *positional, **named)
        extras = collector.extras
        if isinstance(y, tuple) and len(y) == 2 and isinstance(y[1], Extras):
            y, extras = y[0], add_extras(extras, y[1])
        _check_result(settings.name, x, y)
        after = variable_values(block)
        if created := [path for path in after if path not in before]:
            raise UserError(
                f"a block of {settings.name} creates the variable {path_text(created[0])}, as "
                f"`sow` does, and a scan would lose it: create it in `__init__`, or {AS_LIST}"
            )
        changed = {path: after[path] for path in before if after.get(path) is not before[path]}
        return y, (extras, changed)

    numbers = range(settings.layers) if only is None else range(only, only + 1)
    rows, scope = (parameters, others, jnp.arange(settings.layers)), ExitStack()
    try:
        with located(), scope:
            if not settings.is_cut:
                rows, frozen = jax.tree.map(on_current_mesh, (rows, frozen))
                x, (extras, changed) = layer_scan_of(blocks)(one_block, x, rows, frozen, numbers)
            elif only is None:
                x, (extras, changed) = jax.lax.scan(
                    lambda x, w: one_block(x, *w), x, (rows, frozen)
                )
            else:
                row = jax.tree.map(
                    lambda w: jax.lax.index_in_dim(w, only, 0, False), (rows, frozen)
                )
                scope.enter_context(layer_scope(only))
                x, results = one_block(x, *row)
                extras, changed = jax.tree.map(lambda leaf: jnp.expand_dims(leaf, 0), results)
            report(jax.tree.map(lambda leaf: jnp.sum(leaf, axis=0), extras))
            _write_back(stacked, changed, numbers.start)
    except TraceContextError as error:
        raise UserError(
            f"a block of {settings.name} changes a variable that is not its own, such as a cache, "
            f"but `Blocks` run in a scan: {AS_LIST}"
        ).at(place_of_error(error)) from error
    if numbers.stop == settings.layers:
        arguments.advance()
    return x


def gather_module(module: Any, x: jax.Array, dtype: Any = None) -> tuple[Any, jax.Array]:
    """Returns `module` with its matrices gathered, and its input `x`.

    The matrices are converted to `dtype` before they are sent (None: their own type). bfloat16
    halves the bytes. A matrix that is marked as `in_float8` travels with 8 bits.
    """
    if not is_split("embed"):
        return module, x
    graph, state = nnx.split(module)
    # The barrier waits for `x`: otherwise a loop over microbatches gathers once for all of them.
    if not are_whole():
        state, x = jax.lax.optimization_barrier((state, x))

    def is_variable(leaf: Any) -> bool:
        return isinstance(leaf, nnx.Variable)

    def gather(variable: Any) -> Any:
        axes = variable.get_metadata("axes", ()) if is_variable(variable) else ()
        if "embed" not in axes or len(axes) != variable.ndim:
            return variable
        sent = dtype or variable.dtype
        # An adapter may add its product to a frozen matrix before a matmul rounds that.
        if variable.get_metadata("in_float8", False) and not is_frozen(None, variable):
            sent = jnp.float8_e4m3fn
        return variable.replace(gather_as(sent, variable.get_value(), axes))

    return nnx.merge(graph, jax.tree.map(gather, state, is_leaf=is_variable)), x


def variable_values(module: nnx.Module) -> dict[Path, Any]:
    """Returns the arrays of the variables of `module` by path. A variable that is set gets a new
    array."""
    nodes = nnx.iter_graph(module)
    return {path: node.get_raw_value() for path, node in nodes if isinstance(node, nnx.Variable)}


def _write_back(stacked: nnx.Module, changed: dict[Path, Tree], first: Any) -> None:
    """Stores what the blocks from number `first` on have changed, such as running statistics."""
    for path, node in nnx.iter_graph(stacked) if changed else ():
        if path in changed:
            old = node.get_raw_value()
            new = changed[path].astype(old.dtype)
            if len(new) < len(old):
                new = jax.lax.dynamic_update_slice_in_dim(old, new, first, 0)
            node.set_value(new)


def _check_result(name: str, x: Tree, y: Tree) -> None:
    received, returned = (
        jax.tree.map(lambda leaf: f"{jnp.result_type(leaf)}{list(jnp.shape(leaf))}", tree)
        for tree in (x, y)
    )
    if received != returned:
        raise UserError(
            f"a block of {name} receives {received} but returns {returned}, and the next block "
            f"needs the same: return only the new first argument, or {AS_LIST}"
        )


def _num_layers(stacked: nnx.Module, name: str) -> int:
    """Returns the leading size that all arrays of a module from `nnx.vmap` have."""
    sizes = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(nnx.state(stacked))}
    if len(sizes) != 1 or () in sizes:
        raise UserError(
            f"{name} is a single {type(stacked).__name__} whose arrays have no common leading "
            "dimension of layers: give Blocks a list of blocks"
        )
    return int(sizes.pop()[0])
