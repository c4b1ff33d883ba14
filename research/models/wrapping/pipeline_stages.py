"""Which blocks of a model a pipeline splits, and how the training state stores them.

`--pipeline.blocks` leaves a user's module as it is. Only the state differs: a `Stack` joins the
parameters of the blocks into arrays [layers, ...], so it has `layers.kernel` for `layers.0.kernel`,
and `Block.kernel` for Linen's `Block_0.kernel`. The parameters of a scan are stacked already.

With several rounds, the state stores the staged blocks as [rounds, layers per round, ...], so that
every stage has a part of each round. A `LayerOrder` gives each stage the layers that it computes.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import cycle
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import linen, nnx
from flax.nnx.traversals import flatten_mapping

from research.base import Tree
from research.errors import UserError, located
from research.models.model import Extras, report
from research.models.stacks.blocks import (
    Blocks,
    LayerNumber,
    Path,
    change_settings,
    find_blocks,
    settings_of,
)
from research.models.wrapping.batch_invariance import intercepting
from research.parallel.layer_stacks.find import (
    BlocksName,
    Repeated,
    group_size,
    large_layers,
    lists_in,
    repeated_members,
    stacks_by_shape,
)
from research.parallel.layer_stacks.stacks import Stack, is_below
from research.parallel.pipelines.graph import layer_scope
from research.parallel.pipelines.pieces import ANYWHERE
from research.parallel.pipelines.stages import check_enough_layers
from research.parallel.spmd.layout import path_text


class StagedLayers(NamedTuple):
    """The blocks that a pipeline splits. The defaults describe a model without any."""

    path: Path = ()
    """Their path in the state."""
    length: int = 0


def stack_blocks(stack: Stack, tree: Tree) -> Tree:
    """Returns `stack.stacked(tree)` for a nested dict, or for a state of Flax with its annotations.

    Raises UserError if the blocks have different arrays.
    """
    if not stack.members:
        return tree
    _check_equal(stack, tree)
    stacked = stack.stacked(tree, _stack_variables)
    return nnx.State(stacked) if isinstance(tree, nnx.State) else stacked


def _stack_variables(column: list[Tree]) -> Tree:
    """Returns the stack of some arrays, or of variables, with the metadata of the first one."""
    array = jnp.stack([jax.tree.leaves(variable)[0] for variable in column])
    stack = jax.tree.unflatten(jax.tree.structure(column[0]), [array])
    if isinstance(stack, nnx.Variable):
        stack.set_metadata(stacked=stack.get_metadata("stacked", 0) + 1, staged=True)
    return stack


def _check_equal(stack: Stack, tree: Tree) -> None:
    """Raises UserError unless each block has the arrays of the first block of its kind."""
    flat = flatten_mapping(tree)

    def form(path: Path) -> str:
        leaves = jax.tree.leaves(flat.get(path))
        return ", ".join(f"{w.dtype}{list(w.shape)}" for w in leaves) or "missing or shared"

    keys = {
        member: [path[len(member) :] for path in flat if is_below(path, member)]
        for member in stack.members
    }
    for member, first in zip(stack.members, cycle(stack.members[: len(stack.group)])):
        for key in (*keys[first], *keys[member]):
            actual = (*member, *key)
            expected = (*first, *key)
            if form(actual) != form(expected):
                raise UserError(
                    f"the blocks are unequal: {path_text(actual)} is {form(actual)}, but "
                    f"{path_text(expected)} is {form(expected)}: give each block its own "
                    "parameters of the same shapes, or name only equal ones, as in "
                    f"{path_text(stack.path)}[1:]; without --pipeline.blocks, the run searches for "
                    "those that repeat"
                )


def stack_of(module: nnx.Module) -> Stack:
    """Returns the blocks of `module` that `--pipeline.blocks` names, unless they are stacked."""
    return vars(module).get("to_nnx__stack", Stack())


@contextmanager
def numbering_blocks(module: nnx.Module) -> Iterator[None]:
    """Lets each block in the `Stack` of `module` trace its operations under its number."""
    members, size = stack_of(module).members, len(stack_of(module).group)
    nodes = dict(nnx.iter_graph(module)) if members else {}
    with ExitStack() as stack:
        for path, node in nodes.items():
            if isinstance(node, nnx.bridge.ToNNX) and is_below(members[0][:-1], path):
                inner = tuple(member[len(path) :] for member in members)
                stack.enter_context(intercepting(node, _linen_call, inner, size))
            elif path in members and callable(node):
                stack.enter_context(intercepting(node, _block_call, members.index(path), size))
        yield


def _block_call(
    number: int, size: int, call: Any, _: Any, /, *arguments: Any, **options: Any
) -> Any:
    def convert(argument: Any) -> Any:
        is_number = isinstance(argument, LayerNumber)
        return jnp.int32(argument.first + number) if is_number else argument

    with layer_scope(number // size):
        y = call(*map(convert, arguments), **{name: convert(v) for name, v in options.items()})
        if isinstance(y, tuple) and len(y) == 2 and isinstance(y[1], Extras):  # as in `Blocks`
            report(y[1])
            return y[0]
    return y


def _linen_call(
    members: Any, size: int, call: Any, _: Any, /, *arguments: Any, **options: Any
) -> Any:
    def in_scope(method: Callable[..., Any], arguments: Any, options: Any, context: Any) -> Any:
        scope = context.module.scope
        path = () if scope is None else tuple(scope.path[: len(members[0])])
        with layer_scope(members.index(path) // size) if path in members else ExitStack():
            return method(*arguments, **options)

    with linen.intercept_methods(in_scope):
        return call(*arguments, **options)


def num_scanned(node: Any) -> int | None:
    """Returns the leading size of all parameters in `node`, or None if they have no common one."""
    sizes = {variable.shape[:1] for variable in _parameters(node)}
    return sizes.pop()[0] if len(sizes) == 1 and () not in sizes else None


def mark_scanned(node: Any, path: Path) -> None:
    """Marks the parameters in `node` as [layers, ...], which a pipeline splits."""
    for variable in _parameters(node):
        variable.set_metadata(stacked=variable.get_metadata("stacked", 0) + 1, scanned_at=path)


def find_scanned(module: nnx.Module) -> StagedLayers | None:
    """Returns the layers that `mark_scanned` has marked."""
    for variable in _parameters(module):
        if path := variable.get_metadata("scanned_at", None):
            return StagedLayers(path, variable.shape[0])
    return None


def _parameters(node: Any) -> list[nnx.Param]:
    return [each for _, each in nnx.iter_graph([node]) if isinstance(each, nnx.Param)]


def user_class(module: nnx.Module) -> type:
    """Returns the class that the user has written for `module`."""
    return type(vars(module).get("to_nnx__module", module))


def choose_blocks(module: nnx.Module, name: str | None) -> None:
    """Marks the blocks at the path `name` as those of a pipeline (None: the only `Blocks`).

    Raises UserError if there are no blocks with equal parameters at this path.
    """
    chosen = None
    if name == ANYWHERE:
        # A wrapper of Linen takes attributes with other names for variables.
        module.to_nnx__pieces = True  # type: ignore[attr-defined]
    elif name is not None:
        with located(user_class(module)):
            chosen = _named_blocks(module, name)
    found = find_blocks(module)
    candidates = [blocks for blocks in found.values() if settings_of(blocks).is_staged]
    if name is None and len(candidates) == 1:
        chosen = candidates[0]
    for path, blocks in found.items():
        change_settings(blocks, name=path_text(path), is_staged=blocks is chosen)
        for _, node in nnx.iter_graph(blocks) if blocks is not chosen else ():
            if isinstance(node, nnx.Variable):
                node.set_metadata(staged=False)


def has_pieces(module: nnx.Module) -> bool:
    """Returns whether stages and remat cut the program of `module` into unequal pieces."""
    return "to_nnx__pieces" in vars(module)


def staged_layers(module: nnx.Module) -> StagedLayers:
    """Returns the blocks of `module` that a pipeline splits."""
    for path, blocks in find_blocks(module).items():
        if settings_of(blocks).is_staged:
            return StagedLayers(path, len(blocks))
    if (stack := stack_of(module)).members:
        return StagedLayers(stack.path, len(stack.members) // len(stack.group))
    return find_scanned(module) or StagedLayers()


def check_stages(module: nnx.Module, stages: int, rounds: int) -> None:
    """Raises UserError if the blocks of `module` cannot be split into `stages`."""
    if stages == 1 or has_pieces(module):
        return
    path, count = staged_layers(module)
    with located(user_class(module)):
        if not count and (found := find_blocks(module)):
            raise UserError(
                f"--mesh.stage {stages} splits one group of blocks, but this model has "
                f"{' and '.join(map(path_text, found))}: choose one with --pipeline.blocks"
            )
        if count:
            check_enough_layers(stack_of(module).name or path_text(path), count, stages, rounds)


class _Weights(NamedTuple):
    """The parameters of a module, as `repeated_layers` takes them."""

    paths: list[Path]
    shapes: list[jax.ShapeDtypeStruct]

    @classmethod
    def of(cls, module: nnx.Module) -> "_Weights":
        state = nnx.to_flat_state(nnx.state(module, nnx.Param))
        return cls([*state.paths], [jax.ShapeDtypeStruct(w.shape, w.dtype) for _, w in state])


def _lists(nodes: dict[str, tuple[Path, Any]], paths: list[Path]) -> dict[str, Stack]:
    """Returns `lists_in(paths)` by the names that `--pipeline.blocks` takes. The `layers` of a
    `Sequential` also have its own name."""
    found = {}
    for path, in_order in lists_in(paths).items():
        is_sequential = isinstance(nodes.get(path_text(path[:-1]), [None])[-1], nnx.Sequential)
        for each in (path, path[:-1]) if is_sequential else (path,):
            if each and (len(in_order) > 1 or isinstance(in_order[0][-1], int)):
                found[path_text(each)] = Stack(each, in_order)
    return found


def _nodes(module: nnx.Module) -> dict[str, tuple[Path, Any]]:
    return {path_text(path): (path, node) for path, node in nnx.iter_graph(module) if path}


def staged_list(module: nnx.Module, paths: list[Path]) -> Repeated | None:
    """Returns any `staged_layers` of a module whose weights have these `paths`."""
    parent, count = staged_layers(module)
    if not count:
        return None
    stack = stack_of(module)
    columns: dict[Path, list[int]] = {}
    for member in stack.members or [parent]:
        for number, path in enumerate(paths):
            if is_below(path, member):
                columns.setdefault(stack.stored_path(path), []).append(number)
    name = stack.name or path_text(parent)
    return Repeated(name, count, [*columns.values()], is_stacked=not stack.members)


def large_lists(module: nnx.Module, order: list[Path]) -> list[Repeated]:
    """Returns the `large_layers` of a module by the names that `--pipeline.blocks` takes. Their
    leaves are positions in this `order` of its weights."""
    paths, shapes = _Weights.of(module)
    lists: dict[tuple[Path, ...], Repeated] = {}  # the last name of a list counts
    for name, stack in _lists(_nodes(module), paths).items():
        layers = repeated_members(name, stack.members, paths, shapes)
        if layers and len(layers.members) == len(stack.members):
            lists[stack.members] = layers
        elif layers and isinstance(stack.path[-1], str):  # `_part_of` needs an attribute
            part = f"{name}[{layers.members.start}:{layers.members.stop}]"
            lists[stack.members] = layers._replace(name=part)
    names = {layers.name for layers in lists.values()}
    stacks = [
        layers
        for layers in stacks_by_shape(paths, shapes, excluded=find_blocks(module))
        # The first sizes of plain matrices, or of convolutions, may agree by chance.
        if {shapes[n].ndim for n in layers.leaves} not in ({2}, {4}) and layers.name not in names
    ]
    positions = {path: position for position, path in enumerate(order)}
    numbers = {number: positions[path] for number, path in enumerate(paths) if path in positions}
    large = large_layers([*stacks, *lists.values()], shapes)
    return [layers.renumbered(numbers) for layers in large]


def _named_blocks(module: Any, name: str) -> Blocks | None:
    """Returns the `Blocks` at the path `name`. Marks other blocks there, and returns None."""
    nodes, parameters = _nodes(module), nnx.state(module, nnx.Param)
    paths, shapes = _Weights.of(module)
    name, lists = name.replace("/", "."), _lists(nodes, paths)
    path, node = nodes.get(name, ((), None))
    if isinstance(node, Blocks):
        return node
    wanted = BlocksName.parse(name)
    if whole := lists.get(wanted.path) or lists.get(name.rstrip("_*.")):
        stack = whole if wanted.part is None else _part_of(whole, wanted.part)
        if (size := group_size(stack.members, paths, shapes)) > 1:
            first = whole.members.index(stack.members[0])
            group = tuple((f"{(first + number) % size}_of_{size}",) for number in range(size))
            stack = replace(stack, group=group)
        _check_stack(stack, paths, node)
        _check_equal(stack, nnx.to_pure_dict(parameters))
        module.to_nnx__stack = stack  # a wrapper of Linen takes other attributes for variables
    elif num_scanned(node):
        mark_scanned(node, path)
    else:
        own = find_blocks(module)
        stacks = stacks_by_shape(paths, shapes, excluded=own)
        choices = [*map(path_text, own), *lists, *(layers.name for layers in stacks)]
        choices.sort(key=lambda text: text.count("."))
        advice = f"use one of {', '.join(choices[:8])}, or " if choices else ""
        raise UserError(
            f"--pipeline.blocks {name} is no list of blocks in this model, and has no parameters "
            f"[layers, ...] of a scan: {advice}wrap the repeated blocks in research.layers.Blocks"
        )
    return None


def _part_of(stack: Stack, part: slice) -> Stack:
    """Returns a slice of the blocks. The state has it beside the others, as in `layers_stack`."""
    members = stack.members[part]
    bounds = ":".join("" if bound is None else str(bound) for bound in (part.start, part.stop))
    if not members or not isinstance(stack.path[-1], str):
        raise UserError(
            f"--pipeline.blocks cannot take [{bounds}] of the "
            f"{len(stack.members)} blocks {path_text(stack.path)}: name at least one block, of a "
            "list that is an attribute"
        )
    name = f"{path_text(stack.path)}[{bounds}]"
    return Stack((*stack.path[:-1], f"{stack.path[-1]}_stack"), members, name=name)


def _check_stack(stack: Stack, paths: list[Path], container: Any) -> None:
    """Raises UserError if the state cannot keep the blocks under the name of their `stack`."""
    blocks = container.layers if isinstance(container, nnx.Sequential) else container
    is_list = isinstance(blocks, nnx.List | list | tuple)
    if is_list and sum(bool(_parameters(block)) for block in blocks) > len(stack.members):
        raise UserError(
            f"several blocks share {path_text(stack.members[0])}, but each pipeline stage has its "
            "own parameters: create each block separately, or leave out --pipeline.blocks"
        )
    for path in paths:
        if is_below(path, stack.path) and stack.stored_path(path) == path:
            raise UserError(
                f"{path_text(path)} is no parameter of one of the blocks {path_text(stack.path)}: "
                "rename it or the blocks"
            )
