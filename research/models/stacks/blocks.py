"""The repeated blocks of a model, which a pipeline can split into stages.

The blocks are stacked: every array has a leading dimension of layers, and one `lax.scan` runs all
blocks. So the time to compile does not grow with depth. Each iteration gathers its block's
parameters over `fsdp`, and saves only what `remat` allows.

`Arguments` holds the arguments that all blocks receive, and what each block makes of them.

With `intercept`, a pipeline takes the place of the blocks while the model's own `__call__` runs. A
stage calls the whole model, and keeps only the part that it needs: the input of the blocks, some of
the blocks, or what follows them. JAX removes the other computations. So masks, dropout, tied
embeddings and connections around the blocks need no description.

A loop over these layers on a CPU takes bfloat16 weights as integers with the same bits. XLA's CPU
backend cannot select from an array of bfloat16. To give a loop the weights of one layer, it
converts those of all layers to float32. It selects integers as they are.
"""

import copy
import dataclasses
import functools
import math
import operator
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.errors import TraceContextError

from research.base import Tree
from research.base.configuration import is_shipped
from research.errors import UserError, located, place_of_error
from research.models.frozen import is_frozen, on_current_mesh
from research.models.kernels.elementwise import REMAT_POLICIES
from research.models.model import Extras, add_extras, collect_extras, report
from research.parallel.fsdp import are_whole, gather_again_in_backward, gather_parameter
from research.parallel.layout import constrain, is_split, path_text, with_stated_sharding
from research.parallel.mesh import platform
from research.parallel.pipelines.pipeline import copies_dominate, one_by_one, unless_dummy
from research.parallel.sequence_parallel import TOKENS, can_split
from research.parallel.side_effects import as_scan_body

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
        arrays_as_data(block)
    first = _form(blocks[0])
    for number, block in enumerate(blocks[1:], 1):
        _check_equal(first, _form(block), name, number)
    states = [dict(nnx.to_flat_state(nnx.state(block))) for block in blocks]
    stacked = {
        path: _stack([state[path] for state in states], f"{name}.0.{path_text(path)}")
        for path in states[0]
    }
    return nnx.merge(nnx.graphdef(blocks[0]), nnx.from_flat_state(stacked))


def arrays_as_data(module: nnx.Module) -> None:
    """Makes the arrays that are plain attributes part of the state of `module`.

    With Python 3.11, Flax takes a traced array for a static setting, which then outlives its trace.
    """
    for _, node in list(nnx.iter_graph(module)):
        for name, value in list(vars(node).items()) if isinstance(node, nnx.Pytree) else ():
            if isinstance(value, jax.core.Tracer):
                setattr(node, name, nnx.data(value))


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


def is_same(first: Any, second: Any, depth: int = 0) -> bool:
    """Returns whether two settings act alike. Each block may have its own copy of a function."""
    if first is second:
        return True
    if type(first) is not type(second) or depth > 20:
        return False
    if isinstance(first, list | tuple):
        pairs = zip(first, second, strict=False)
        return len(first) == len(second) and all(is_same(a, b, depth + 1) for a, b in pairs)
    if isinstance(first, jax.core.Tracer):
        return False
    if isinstance(first, np.ndarray | jax.Array):
        return np.array_equal(first, second)
    if (parts := _parts(first)) is not None:
        return is_same(parts, _parts(second), depth + 1)
    return bool(first == second)


def _parts(value: Any) -> list[Any] | None:
    """Returns what defines a value that Python compares by identity, or None for other values."""
    if isinstance(value, dict):
        return list(value.items())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return [getattr(value, field.name) for field in dataclasses.fields(value)]
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, types.FunctionType):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return [value.__code__, value.__defaults__, value.__kwdefaults__, cells]
    is_plain = type(value).__eq__ is object.__eq__ and not isinstance(value, type)
    return [vars(value)] if is_plain and hasattr(value, "__dict__") else None


def to_bits(weights: jax.Array) -> jax.Array:
    """Returns bfloat16 `weights` as uint16, without a gradient. Other types stay as they are."""
    if weights.dtype != jnp.bfloat16:
        return weights
    return jax.lax.bitcast_convert_type(weights, jnp.uint16)


def from_bits(bits: jax.Array) -> jax.Array:
    """Returns the weights of `to_bits` in float32. They are the upper half of its bits."""
    if bits.dtype != jnp.uint16:
        return bits
    return jax.lax.bitcast_convert_type(bits.astype(jnp.uint32) << 16, jnp.float32)


def frozen_as_indexes(parameters: Tree) -> tuple[Tree, bool]:
    """Returns the variables of stacked layers for a loop over them, and whether any has changed.

    On a CPU, the numbers of the layers take the place of each frozen array of bfloat16. Its bits
    would be a copy of all layers. Weights that `fsdp` gathers stay as they are.
    """
    indexes = _map_selected(lambda weights: jnp.arange(len(weights)), parameters)
    return indexes, any(map(operator.is_not, *map(jax.tree.leaves, (indexes, parameters))))


def frozen_at_indexes(parameters: Tree, of_layer: Tree) -> Tree:
    """Returns the variables of one layer, given its slice of `frozen_as_indexes(parameters)`."""

    def select(weights: jax.Array, index: jax.Array) -> jax.Array:
        # Without the barrier, differentiation would move `to_bits` out of the loop.
        weights, index = jax.lax.optimization_barrier((weights, index))
        bits = jax.lax.dynamic_index_in_dim(to_bits(weights), index, keepdims=False)
        return jax.lax.bitcast_convert_type(bits, jnp.bfloat16)

    return _map_selected(select, parameters, of_layer)


def _map_selected(function: Callable[..., jax.Array], stacked: Tree, *others: Tree) -> Tree:
    """Applies `function` to the variables that are selected as bits. Others are those of the last
    tree."""
    applies = platform() == "cpu" and not is_split("embed")

    def of_variable(*variables: Any) -> Any:
        if applies and is_frozen((), variables[0]) and variables[0].dtype == jnp.bfloat16:
            return jax.tree.map(function, *variables)
        return variables[-1]

    return jax.tree.map(
        of_variable, stacked, *others, is_leaf=lambda node: isinstance(node, nnx.Variable)
    )


@dataclass(frozen=True)
class LayerNumber:
    """An argument of `Blocks` that each block receives as its number, int32 [], from `first` on."""

    first: Any = 0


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

    def are_same(self, other: "Arguments") -> bool:
        """Returns whether both hold the very same arrays and generators, and equal settings."""

        def is_generator(node: Any) -> bool:
            return isinstance(node, nnx.Rngs | nnx.RngStream)

        leaves, structure = jax.tree.flatten(self, is_generator)
        other_leaves, other_structure = jax.tree.flatten(other, is_generator)
        return structure == other_structure and all(  # type: ignore[operator]
            a is b or (not hasattr(a, "shape") and not hasattr(b, "shape") and a == b)
            for a, b in zip(leaves, other_leaves, strict=True)
        )


Replacement = Callable[[Any, Any, Arguments], Any]
"""`replacement(blocks, x, arguments)` returns what the model receives from all its blocks."""


class CalledTwice(BaseException):
    """Ends an `Interception` whose blocks run again. Only a cut of the program can follow."""


class Interception:
    """One call of a model, in which `replacement` runs instead of the blocks `name`.

    Without a replacement, the blocks may run several times. Each loop over them becomes one scan.
    """

    def __init__(self, name: str, replacement: Replacement | None):
        self.name, self._replacement = name, replacement
        self.is_called = False
        self._next = 0  # number of the block that a loop must call next
        self._start: tuple[Any, Arguments] | None = None
        self._pending = Pending(name)

    def call(self, blocks: Any, x: Any, arguments: Arguments) -> Any:
        """Returns the result of all blocks."""
        if self.is_called and self._replacement:
            raise CalledTwice
        self.is_called = True
        if self._replacement is None:
            return run_blocks(blocks, x, arguments)
        result = self._replacement(blocks, x, arguments)
        arguments.advance()  # as after the blocks themselves
        return result

    def in_loop(self, blocks: Any, number: int, x: Any, arguments: Arguments) -> Any:
        """Returns the result of block `number` in the model's own loop. The last call runs all."""
        if number != self._next:
            raise UserError(
                f"the model calls {self.name}.{number} where a pipeline needs {self.name}."
                f"{self._next}: call all blocks in order, or use --mesh.stage 1"
            )
        if self._start is None or number == 0:
            self._start = x, arguments
        elif x is not self._pending:
            self._pending.refuse()
        elif not arguments.are_same(self._start[1]):
            raise UserError(
                f"{self.name}.{number} gets other arguments than {self.name}.0, but a pipeline "
                f"gives all `Blocks` the same: compute them before the loop, or {AS_LIST}"
            )
        self._next = (number + 1) % len(blocks)
        return self._pending if self._next else self.call(blocks, *self._start)


@dataclass(frozen=True)
class AbsentParameter:
    """A parameter of the blocks, in a part of the model that does not have its values."""

    shape: tuple[int, ...]
    dtype: Any

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    def astype(self, dtype: Any) -> "AbsentParameter":
        return AbsentParameter(self.shape, dtype)


class Pending:
    """The activations between two blocks, which only one pipeline stage has."""

    def __init__(self, name: str):
        self._name = name

    def refuse(self, *_: Any, **__: Any) -> NoReturn:
        """Raises UserError, because the model has used this value."""
        raise UserError(
            f"the model uses a value between two of {self._name}, which only one pipeline stage "
            f"has: move this work into the block, or {AS_LIST}"
        )

    __getattr__ = __getitem__ = __iter__ = __array__ = __neg__ = refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __pow__ = refuse
    __truediv__ = __rtruediv__ = __matmul__ = __rmatmul__ = refuse


_interception: ContextVar[Interception | None] = ContextVar("interception", default=None)


def current_interception() -> Interception | None:
    """Returns the interception of the call that is being traced, if there is one."""
    return _interception.get()


@contextmanager
def intercept(name: str, replacement: Replacement | None) -> Iterator[None]:
    """Calls `replacement` instead of the staged blocks. Raises UserError if they do not run."""
    interception = Interception(name, replacement)
    token = _interception.set(interception)
    try:
        yield
    except TypeError as error:
        if Pending.__name__ in str(error):  # JAX has refused it as an array
            Pending(name).refuse()
        raise
    finally:
        _interception.reset(token)
    if not interception.is_called:
        raise UserError(
            f"the model does not call all of {name}, so a pipeline cannot split them: call "
            f"`{name}(x)` or each block in a loop, or use --mesh.stage 1"
        )


Path = tuple[Any, ...]


@dataclass(frozen=True)
class Settings:
    """Settings of `Blocks`, besides the variables of its blocks."""

    block_class: type
    layers: int
    remat: str
    unroll: int
    dtype: Any
    split_loss: str
    name: str = "blocks"
    is_staged: bool = True
    """Whether a pipeline would split these blocks. It splits only one of a model's `Blocks`."""
    sequence_parallel: bool = False
    """Whether `tensor` splits the tokens between the blocks."""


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
        split_loss: how pipeline stages share the work after the last block. `examples` is always
            right. `tokens` also balances microbatches of one example, but the rest of the model
            must read only `x` [batch, sequence, width], and treat each token separately.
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
        remat: Literal["auto", "none", "full", "dots", "dots_without_batch", "attention"] = "auto",
        unroll: int = 1,
        dtype: Any = None,
        split_loss: Literal["examples", "tokens"] = "examples",
        name: str = "blocks",
    ):
        _check_choice("remat", remat, ("auto", "none", *REMAT_POLICIES, "attention"))
        _check_choice("split_loss", split_loss, ("examples", "tokens"))
        if isinstance(blocks, nnx.Sequential):
            blocks = blocks.layers
        with located():
            if isinstance(blocks, Iterable):
                blocks = list(blocks)
                stacked, layers = stack(blocks, name), len(blocks)
            else:
                stacked, layers = nnx.clone(blocks), _num_layers(blocks, name)
        for _, node in nnx.iter_graph(stacked):
            if isinstance(node, nnx.Variable):
                node.set_metadata(stacked=node.get_metadata("stacked", 0) + 1)
            elif isinstance(node, Blocks):
                change_settings(node, is_staged=False)
        vars(self).update(vars(stacked))  # so the paths of parameters have no further part
        self._settings = Settings(type(stacked), layers, remat, unroll, dtype, split_loss, name)

    def __call__(self, x: Tree, *positional: Any, **named: Any) -> Tree:
        """Returns `x` after all blocks, which all receive the further arguments."""
        arguments = Arguments(positional, named)
        if self._settings.is_staged and (interception := current_interception()):
            return interception.call(self, x, arguments)
        return run_blocks(self, x, arguments)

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
        blocks, arguments = self._blocks, Arguments(positional, named)
        if blocks._settings.is_staged and (interception := current_interception()):
            return interception.in_loop(blocks, self._number, x, arguments)
        return run_blocks(blocks, x, arguments, self._number, 1)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        value = getattr(stacked_block(self._blocks), name)
        if jax.tree.leaves(nnx.state([value])) or callable(value):
            if self._blocks._settings.is_staged and current_interception():
                raise UserError(
                    f"the model reads {self._blocks._settings.name}.{self._number}.{name}, which "
                    "only one pipeline stage has: only call the blocks, or use --mesh.stage 1"
                )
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


def run_blocks(
    blocks: Blocks,
    x: Tree,
    arguments: Arguments,
    first: Any = 0,
    count: int | None = None,
    is_padded: bool = False,
) -> Tree:
    """Returns `x` after `count` blocks from number `first` on (None: all). Reports their extras.

    The parameters may be those of these blocks alone, as on a pipeline stage. If that
    `is_padded`, blocks past the last one leave `x` as it is.
    """
    settings = blocks._settings
    stacked = stacked_block(blocks)
    parts: Any = nnx.split(stacked, nnx.Param, ...)
    graph, of_all_layers, others = parts
    parameters, has_indexes = frozen_as_indexes(of_all_layers)
    parameters = jax.tree.map(on_current_mesh, parameters)
    count = count or next(map(len, jax.tree.leaves(parameters)), settings.layers)

    def part(leaf: jax.Array) -> jax.Array:
        if is_padded and len(leaf) != count:
            return jnp.take(leaf, first + jnp.arange(count), axis=0, mode="clip")
        return leaf if len(leaf) == count else jax.lax.dynamic_slice_in_dim(leaf, first, count)

    def one_block(x: Tree, variables: tuple[Tree, Tree, jax.Array]) -> tuple[Tree, Any]:
        parameters, others, number = variables
        parameters = frozen_at_indexes(of_all_layers, parameters)
        block, x = gather_module(nnx.merge(graph, parameters, others, copy=True), x, settings.dtype)
        before = variable_values(block)
        positional, named = arguments.of_layer(number)
        with collect_extras() as collector:
            y = block(x, *positional, **named)
        extras = collector.extras
        if isinstance(y, tuple) and len(y) == 2 and isinstance(y[1], Extras):
            y, extras = y[0], add_extras(extras, y[1])
        _check_result(settings.name, x, y)
        after = variable_values(block)
        changed = {path: after[path] for path in before if after.get(path) is not before[path]}
        return y, (extras, changed)

    def padded(x: Tree, variables: tuple[Tree, Tree, jax.Array]) -> tuple[Tree, Any]:
        is_real = variables[2] < settings.layers
        y, (extras, changed) = unless_dummy(is_real, partial(one_block, x, variables))
        skipped = x, jax.tree.map(jnp.zeros_like, extras)
        y, extras = jax.tree.map(partial(jnp.where, is_real), (y, extras), skipped)
        return y, (extras, changed)

    is_plain = settings.remat == "auto" and not (has_indexes or is_shipped(settings.block_class))
    remat, is_flat = settings.remat, copies_dominate(x, count, without_stages=is_plain)
    if isinstance(first, int) and "stage" in jax.sharding.get_abstract_mesh().manual_axes:
        is_flat = False  # the cut of a program needs the scan
    if remat == "auto":
        remat = "none" if platform() == "cpu" and not is_flat else "dots"
    if has_indexes and remat not in REMAT_POLICIES:
        remat = "dots_without_batch"  # or the backward pass would keep the converted weights
    usual, is_own = partial(_split_as_activations, settings), not is_shipped(settings.block_class)
    has_stages = jax.sharding.get_abstract_mesh().shape.get("stage", 1) > 1
    repeats = remat in REMAT_POLICIES or has_stages or is_split("embed")
    layer: Any = padded if is_padded else one_block
    layer = with_stated_sharding(as_scan_body(layer, repeats) if is_own else layer, usual, is_own)
    # Without a loop, XLA for CPUs undoes recomputation.
    keeps_loop = platform() == "cpu" and remat != "none"
    unroll = 1 if keeps_loop else min(settings.unroll, count)
    if remat in REMAT_POLICIES:
        # Without a loop between the two passes, XLA would reuse what should be recomputed.
        is_in_own_loop = count == 1 < settings.layers and current_interception() is None
        has_no_loop = 2 * unroll > count > 1 or is_in_own_loop
        layer = jax.checkpoint(layer, policy=REMAT_POLICIES[remat], prevent_cse=has_no_loop)
    else:
        layer = gather_again_in_backward(layer)
    variables = (*jax.tree.map(part, (parameters, others)), first + jnp.arange(count))
    try:
        with located():
            scan: Any = partial(jax.lax.scan, unroll=unroll)
            x, (extras, changed) = (one_by_one if is_flat and remat != "full" else scan)(
                layer, x, variables
            )
    except TraceContextError as error:
        raise UserError(
            f"a block of {settings.name} changes a variable that is not its own, such as a cache, "
            f"but `Blocks` run in a scan: {AS_LIST}"
        ).at(place_of_error(error)) from error
    report(jax.tree.map(lambda leaf: jnp.sum(leaf, axis=0), extras))
    _write_back(stacked, changed, first)
    if isinstance(first, int) and first + count == settings.layers:
        arguments.advance()
    return x


def gather_module(module: Any, x: jax.Array, dtype: Any = None) -> tuple[Any, jax.Array]:
    """Returns `module` with its matrices gathered, and its input `x`.

    The matrices are converted to `dtype` before they are sent (None: their own type). bfloat16
    halves the bytes.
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
        if are_whole():
            return variable.replace(gather_parameter(variable.get_value(), axes))
        # Without a barrier, XLA for GPUs sends float32, and converts afterwards.
        parameter = variable.get_value()
        parameter = jax.lax.optimization_barrier(parameter.astype(dtype or parameter.dtype))
        return variable.replace(gather_parameter(parameter, axes))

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
                padded = jnp.concatenate([old, new])  # takes the padding of a pipeline
                new = jax.lax.dynamic_update_slice_in_dim(padded, new, first, 0)[: len(old)]
            node.set_value(new)


def _split_as_activations(settings: Settings, x: jax.Array) -> jax.Array:
    if x.ndim == 3:
        is_split = settings.sequence_parallel and can_split(x.shape[1])
        return constrain(x, "batch", TOKENS if is_split else "sequence", None)
    return constrain(x, "batch", *[None] * (x.ndim - 1)) if x.ndim else x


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


def _check_choice(option: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise UserError(f"Blocks({option}={value!r}) is unknown: use one of {', '.join(choices)}")


def _num_layers(stacked: nnx.Module, name: str) -> int:
    """Returns the leading size that all arrays of a module from `nnx.vmap` have."""
    sizes = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(nnx.state(stacked))}
    if len(sizes) != 1 or () in sizes:
        raise UserError(
            f"{name} is a single {type(stacked).__name__} whose arrays have no common leading "
            "dimension of layers: give Blocks a list of blocks"
        )
    return int(sizes.pop()[0])
