"""Makes any attention blockwise: its own equations run on one block of queries at a time.

Whatever lies between the two matmuls stays as it is written: soft caps, biases, ALiBi, sinks and
dropout. Each block also computes its own rows of the masks and the random numbers.

A block is a tile of `tiling.py`. The kernel "blocks" is another thing: it has its own softmax.
"""

import math
from functools import partial

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import rule_of, shape
from research.parallel.dimensions.steps import Program
from research.parallel.layer_stacks.remat import ATTENDED
from research.parallel.rewrites.patterns import NearMiss, PatternGraph, has_size, sums_products
from research.parallel.rewrites.tiling import (
    Arrays,
    Region,
    Tiles,
    in_tiles,
    program_of_tile,
    with_constant_shift,
)
from research.parallel.spmd.mesh import platform

LARGEST_BLOCK = 512
"""Most queries in a block on an accelerator."""
MAX_SCORES = 2**28
"""Number of scores on a device up to which a block grows."""
FEWEST_BLOCKS = 8
"""A block grows only while the queries still make so many blocks."""


def replace_by_blocks(
    graph: PatternGraph, region: Region, smallest_block: int, devices: int
) -> None:
    """Replaces the `region` of an attention by a loop over blocks of queries. So many `devices`
    divide its scores.

    Raises NearMiss unless `dimensions/` proves that each query can run without the others.
    """
    first = region.equations[0]
    sizes = shape(first.outvars[0])
    _, (batch_axes, _) = first.params["dimension_numbers"]
    free_axes = range(len(batch_axes), len(sizes))
    # The two longest axes are the queries and the keys, in an unknown order. So the loop tries
    # both. The proof fails for the keys, because the softmax needs all of them.
    axes = sorted(free_axes, key=lambda axis: -sizes[axis])[:2]
    recomputed = _masks_and_biases(graph, region, math.prod(sizes[axis] for axis in axes))
    adapt = partial(with_constant_shift, graph)
    for axis in axes:
        block = max(smallest_block, _largest_block(sizes[axis], region.size // devices))
        tiles = Tiles.of(sizes[axis], fewest=math.ceil(sizes[axis] / block))
        program = program_of_tile(graph, region, axis, tiles, recomputed, adapt)
        if program is not None:
            attend = partial(_attended, region, program, tiles)
            inputs = [value.atom for value in program.inputs]
            graph.replace(region.equations, attend, inputs, region.outputs)
            return
    raise NearMiss("something else reads its scores, or an operation on them may mix queries")


def _attended(region: Region, program: Program, tiles: Tiles, *arrays: jax.Array) -> Arrays:
    """Returns the outputs with the name by which the remat of a layer can save them."""
    return checkpoint_name(in_tiles(region, program, tiles, *arrays), ATTENDED)


def _largest_block(num_queries: int, num_scores: int) -> int:
    """Returns the number of queries up to which a block may grow, given all scores of a device.

    Each block reads all keys and values, and adds to their gradients. So fewer blocks move fewer
    bytes, which limit a GPU. A CPU gains nothing from them.
    """
    if platform() == "cpu":
        return 0
    fitting = MAX_SCORES * num_queries // max(num_scores, 1)
    return min(LARGEST_BLOCK, fitting, num_queries // FEWEST_BLOCKS)


def _masks_and_biases(graph: PatternGraph, region: Region, pairs: int) -> list[JaxprEqn]:
    """Returns the equations outside of the `region` that compute its masks and biases, last first.

    `pairs` is the number of queries times that of keys. The search goes back through arrays with at
    least so many values. Smaller ones, such as a vector of positions, are cheap to keep whole.
    """
    inside = {*map(id, region.equations)}
    needed = {
        id(atom) for each in region.equations if not sums_products(each) for atom in each.invars
    }
    found = []
    for equation in reversed(graph.equations):
        if id(equation) in inside or needed.isdisjoint(map(id, equation.outvars)):
            continue
        has_rule = rule_of(equation) is not None or equation.primitive.name == "jit"
        if not has_rule or equation.effects or equation in graph.edits:
            continue
        # A matmul belongs to the scores only if it is as large, as for relative positions.
        if has_size(equation.outvars, region.size if sums_products(equation) else pairs):
            found.append(equation)
            needed.update(() if sums_products(equation) else map(id, equation.invars))
    return found
