"""Describes how the training state stores each parameter, so that no algorithm reads its name.

A stored array can have leading dimensions that are not those of a layer:

    the module has              the state has                               layers   listed
    a list of kernels [a, b]    the same                                    0        0
      on pipeline stages        [layers, a, b]                              1        1
      interleaved               [rounds, layers per round, a, b]            2        2
    `Blocks`, or its own scan   [layers, a, b]                              1        0
      interleaved               [rounds, layers per round, a, b]            2        0

What is defined for each *matrix*, like PowerSGD, skips `layers` dimensions. What is defined for
each *array of the module*, like the scale of int8, skips `listed` dimensions. Only synchronous
training stores layers in another `order` than the module's.
"""

from collections.abc import Callable, Mapping
from itertools import groupby
from typing import Any

import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping
from jax.sharding import Mesh

from research.base import Tree
from research.models.model import LAYERS
from research.models.stacks.blocks import Path, find_blocks
from research.models.wrapping.pipeline_stages import find_scanned, stack_of
from research.parallel.layer_stacks.find import lists_in
from research.parallel.layer_stacks.rows import LayerOrder
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.spmd.layout import array_shardings, path_text

Describe = Callable[[str], Parameter]
"""`describe(name)`: the parameter with a name such as `blocks.mlp.up.kernel`."""


def without_model(name: str) -> Parameter:
    """Describes a bare tree of arrays. Those below `blocks` are stacks, unless that is a list."""
    member = name.partition(f"{LAYERS}.")[2].partition(".")[0]
    if member.strip("[]").isdecimal():
        return Parameter()
    parts = name.split(".")
    return Parameter(int(LAYERS in parts), depth="each" if parts[0] == LAYERS else None)


def describe_parameters(
    module: nnx.Module,
    own: Tree,
    stored: Tree,
    uses: Mapping[Path, int] | None,
    layer_order: LayerOrder = (),
) -> dict[str, Parameter]:
    """Returns the description of every `stored` parameter by name. `own` are those of `module`.

    `uses` has the paths of a user's module in the order of their use, each with the number of its
    dimensions that scans run over.
    """
    own, stored, stack = flatten_mapping(own), flatten_mapping(stored), stack_of(module)
    stacks = {*find_blocks(module)}
    if scanned := find_scanned(module):
        stacks.add(scanned.path)
    order = {} if uses is None else {path: n for n, path in enumerate({**uses, **own})}
    depths = {} if uses is None else depths_in_lists(own)
    sources = {stack.stored_path(path): path for path in own}

    def describe(path: Path, leaf: Any) -> Parameter:
        source = sources[path]
        parents = [source[:end] for end in range(len(source) + 1)]
        added = leaf.ndim - own[source].ndim
        layers = added + max(sum(each in stacks for each in parents), (uses or {}).get(source, 0))
        arrays, listed = [source], 0
        depth = next((depths[each] for each in parents if each in depths), None)
        if source != path:
            arrays, listed, depth = stack.alike(source), added, None
        spec, per_stage = tuple(leaf.sharding.spec), None
        if "stage" in spec[:layers]:
            per_stage = leaf.sharding.shard_shape(leaf.shape)[0] if spec[0] == "stage" else 0
        numbers = tuple(order[each] for each in arrays if order)
        place: Any = "each" if layers and depth is None else depth
        paths, rows = tuple(map(path_text, arrays)), () if per_stage is None else layer_order
        return Parameter(layers, listed, place, numbers, per_stage, paths, own[source].shape, rows)

    return {path_text(path): describe(path, leaf) for path, leaf in stored.items()}


def depths_in_lists(parameters: Mapping[Path, Any]) -> dict[Path, int]:
    """Returns the positions of all layers that follow each other in a list with equal shapes."""

    def shapes(member: Path) -> dict[Path, Any]:
        size = len(member)
        return {path[size:]: np.shape(w) for path, w in parameters.items() if path[:size] == member}

    lists = lists_in([*parameters]).values()
    runs = ([*run] for members in lists for _, run in groupby(members, shapes))
    return {member: depth for run in runs if len(run) > 1 for depth, member in enumerate(run)}


def parameter_shardings(state: nnx.State, mesh: Mesh, split_unnamed: bool = False) -> Tree:
    """Returns the `array_shardings` of an (abstract) module's `state`, as a nested dict."""
    variables = nnx.to_flat_state(state)
    arrays = {path: (each.get_value().shape, each.get_metadata()) for path, each in variables}
    return unflatten_mapping(array_shardings(arrays, mesh, split_unnamed))
