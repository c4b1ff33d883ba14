"""Computes a linear head, and all that reads its logits, on one chunk of tokens at a time.

The program's own operations run on each chunk (`tiling.py`), so a loss keeps its formula. If that
is one sum over the tokens, the chunks reach as far as this sum, and take their gradients at once.
Otherwise, as for DPO, the backward pass computes each chunk again. Either way, a microbatch gathers
the head once and reduces its gradient once (`kernels/sharded_head.py`).

Most losses drop the last position first. `find_sliced_head` moves that slice before the head:

    z = cap(x @ w + b)[:, :-1]      ->      z = cap(x[:, :-1] @ w + b)
"""

import math
from contextlib import suppress
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.execution import bind, run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split, rows_first, rows_in_place, shape_of_part
from research.parallel.dimensions.steps import Part, Program, Step, Value, variables
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import (
    PACKAGE,
    has_custom_gradient,
    is_float,
    needed_for,
    shape_of,
)
from research.parallel.kernels.log_normalizer import log_normalizer
from research.parallel.kernels.sharded_head import (
    PARTS,
    copies_of_head,
    entries_at_labels,
    has_one_label_each,
    parts_along,
)
from research.parallel.rewrites.patterns import (
    Costly,
    Graph,
    NearMiss,
    Replacement,
    has_size,
    is_call_of,
    is_matmul,
    sums_products,
)
from research.parallel.rewrites.tiling import (
    Region,
    Tiles,
    in_one_pass,
    in_tiles,
    only_loss,
    program_of_tile,
    with_constant_shift,
)
from research.parallel.spmd.layout import constrain, num_parts
from research.parallel.spmd.mesh import platform

NORMALIZER = f"log_normalizer at {PACKAGE}"
MAX_ON_CPUS = 2**24
"""Number of logits that a CPU holds at most. Chunks of this size save time there, too."""
CHEAP = {*ELEMENTWISE, "broadcast_in_dim", "reshape"}
"""Primitives with which a chunk computes its part of a large operand, such as one-hot targets."""


def find_head(max_logits: int, graph: Graph, head: JaxprEqn) -> Replacement | None:
    """Returns a replacement for a `head` of which a device would hold more than `max_logits`."""
    if not _needs_chunks(max_logits, graph, head):
        return None
    gigabytes = Region.after(graph, head).gigabytes(_num_devices())
    return Costly(partial(_replace, max_logits, graph, head), "logits", gigabytes)


def _needs_chunks(max_logits: int, graph: Graph, head: JaxprEqn) -> bool:
    if id(head) in graph.edits:
        return False  # it runs in the chunks of another head
    return _fewest_chunks(max_logits, head) > 1 and _ends_in_softmax(graph, head)


def _fewest_chunks(max_logits: int, head: JaxprEqn) -> int:
    """Returns the number of chunks that fit, or 1 unless `head` is [..., tokens, width] @ [width,
    vocabulary]."""
    if platform() == "cpu":
        max_logits = min(max_logits, MAX_ON_CPUS)
    if not is_matmul(head) or not has_size(head.outvars, max_logits + 1):
        return 1
    sizes = shape(head.outvars[0])
    (summed, _), (batch_axes, _) = head.params["dimension_numbers"]
    is_linear = not batch_axes and len(shape(head.invars[1])) == 2 and summed == (len(sizes) - 1,)
    if not is_linear or len(sizes) < 2:
        return 1
    return min(math.ceil(math.prod(sizes) / _num_devices() / max_logits), sizes[-2])


def _num_devices() -> int:
    return math.prod(map(num_parts, ("batch", "sequence", "vocab")))


def _ends_in_softmax(graph: Graph, equation: JaxprEqn) -> bool:
    """Returns whether a softmax reads the result of an `equation`, and no matmul does."""
    readers = graph.large_readers(equation)
    has_softmax = any(e.primitive.name == "exp" or is_call_of(e, NORMALIZER) for e in readers)
    return has_softmax and not any(map(sums_products, readers))


def _replace(max_logits: int, graph: Graph, head: JaxprEqn) -> str:
    """Tries the regions of a head from the largest to the smallest."""
    fewest = _fewest_chunks(max_logits, head)
    alone = Region.after(graph, head)
    up_to_scalars = _with_partner(max_logits, graph, head, smallest=2)
    if _scales_with_cotangent(up_to_scalars):
        with suppress(NearMiss):
            return _replace_region(graph, up_to_scalars, fewest, has_loss=True)
    together = _with_partner(max_logits, graph, head, smallest=alone.size)
    if len(together.matmuls) > 1:
        with suppress(NearMiss):
            return _replace_region(graph, together, fewest, has_loss=False)
    return _replace_region(graph, alone, fewest, has_loss=False)


def _with_partner(max_logits: int, graph: Graph, head: JaxprEqn, smallest: int) -> Region:
    """Returns the region of a `head`, through values of at least the `smallest` size. A second head
    belongs to it if their values meet there, as those of a student and its teacher do."""
    readers = graph.readers_down_to(smallest, head)
    for other in filter(is_matmul, graph.equations):
        is_alike = other is not head and shape(other.outvars[0]) == shape(head.outvars[0])
        if is_alike and _needs_chunks(max_logits, graph, other):
            of_other = graph.readers_down_to(smallest, other)
            if {*map(id, readers)} & {*map(id, of_other)}:
                return Region.between(graph, [head, other], readers + of_other)
    return Region.between(graph, [head], readers)


def _scales_with_cotangent(region: Region) -> bool:
    """Returns whether the gradients for a cotangent of 1 may be scaled afterwards. A user's own
    rule need not be linear, and float16 needs its loss scale from the start."""
    results = (result for equation in region.equations for result in equation.outvars)
    operands = (operand for head in region.matmuls for operand in head.invars)
    dtypes = {shape_of(atom).dtype.name for atom in (*operands, *results) if is_float(atom)}
    has_range = dtypes <= {"bfloat16", "float32", "float64"}
    return has_range and not any(map(has_custom_gradient, region.equations))


def _replace_region(graph: Graph, region: Region, fewest: int, has_loss: bool) -> str:
    heads = region.matmuls
    sizes = shape(heads[0].outvars[0])
    operands = variables(operand for head in heads for operand in head.invars)
    recomputed = [
        equation
        for equation in graph.equations
        if equation.primitive.name in CHEAP
        and has_size(equation.outvars, region.size)
        and equation.outvars[0] not in operands
    ]

    def adapt(step: Step) -> Step:
        if any(step.equation is head for head in heads):
            return replace(step, function=partial(_logits, step.equation))
        return _for_split_vocabulary(with_constant_shift(graph, step))

    # A head may take the tokens of all examples in one axis, which a reshape divides again.
    arrays = [shape(result) for equation in region.equations for result in equation.outvars]
    lengths = [
        own[-2] for own in arrays if own[-1:] == sizes[-1:] and math.prod(own) == region.size
    ]
    tiles = Tiles.of(math.gcd(*lengths), fewest * len(heads))
    program = program_of_tile(graph, region, len(sizes) - 2, tiles, recomputed, adapt, has_loss)
    if program is None:
        raise NearMiss(
            "the logits are also read as a whole, or by an operation that may mix tokens"
        )
    has_further_layers = sum(map(sums_products, region.equations)) > len(heads)
    if has_loss and (has_further_layers or only_loss(program, operands) is None):
        raise NearMiss("the loss is not one sum over the tokens")

    def in_chunks(*arrays: jax.Array) -> list[jax.Array]:
        inputs = map(partial(_for_chunks, region, program, tiles), program.inputs, arrays)
        return (in_one_pass if has_loss else in_tiles)(region, program, tiles, *inputs)

    graph.replace(region.equations, in_chunks, [atom for atom, _ in program.inputs], region.outputs)
    partner = ", together with a second head" if len(heads) > 1 else ""
    return f"runs in {tiles.count} chunks of tokens{partner}"


def _for_chunks(
    region: Region, program: Program, tiles: Tiles, value: Value, array: jax.Array
) -> jax.Array:
    """Returns the `copies_of_head` for the weights of a head, and any other input as it is."""
    readers = [step.equation for step in program.steps if value in step.reads]
    heads = [head for head in region.matmuls if head.invars[1] is value.atom]
    axes = {head.params["dimension_numbers"] for head in heads}
    if value.form is not None or len(readers) != len(heads) or len(axes) != 1:
        return array
    *examples, length, _ = shape(heads[0].outvars[0])
    tokens = length // tiles.rows  # each chunk has a multiple of these
    if examples:
        parts = parts_along("batch", examples[0]), parts_along("sequence", tokens)
    else:
        of_batch = parts_along("batch", tokens)
        parts = of_batch, parts_along("sequence", tokens // of_batch)
    if parts == (1, 1):
        return array
    [((_, (width_axis,)), _)] = axes
    return copies_of_head(jnp.moveaxis(array, width_axis, 0), parts)


def _logits(head: JaxprEqn, operands: list[jax.Array], _: Part) -> list[jax.Array]:
    features, weights = operands
    if weights.ndim == 2:
        [logits] = bind(head, operands)
    else:
        logits = _logits_by_part(head, features, weights)
    if logits.ndim == 2:
        return [constrain(logits, ("batch", "sequence"), "vocab")]
    return [constrain(logits, "batch", *[None] * (logits.ndim - 3), "sequence", "vocab")]


def _logits_by_part(head: JaxprEqn, features: jax.Array, copies: jax.Array) -> jax.Array:
    """Returns the logits that each device computes with its own one of the `copies_of_head`."""
    of_batch, of_sequence, width, vocabulary = copies.shape
    rows = max(math.prod(features.shape[:-2]) // of_batch, 1)
    local = features.reshape(of_batch, rows, of_sequence, -1, width).swapaxes(1, 2)
    logits = jax.lax.dot_general(  # [parts, rows, tokens, vocabulary]
        constrain(local, *PARTS, None, None, None),
        constrain(copies, *PARTS, None, "vocab"),
        dimension_numbers=(((4,), (2,)), ((0, 1), (0, 1))),
        precision=head.params["precision"],
        preferred_element_type=head.params["preferred_element_type"],
    )
    return logits.swapaxes(1, 2).reshape(*features.shape[:-1], vocabulary)


def _for_split_vocabulary(step: Step) -> Step:
    """Returns a step that reads the logits of one token by reductions, which XLA can partition."""
    equation = step.equation
    if not step.is_divided or not isinstance(step.operands[0], Split):
        return step
    if is_call_of(equation, NORMALIZER):
        return replace(step, function=lambda logits, _: [log_normalizer(logits[0])])
    if equation.primitive.name == "gather" and has_one_label_each(equation):
        return replace(step, function=partial(_entries, step))
    return step


def _entries(gather: Step, operands: list[jax.Array], part: Part) -> list[jax.Array]:
    entries = entries_at_labels(gather.equation, *operands)
    [(result, form)] = gather.writes
    return [entries.reshape(shape_of_part(shape(result), form, part.size, part.count))]


# A slice of the tokens ----------------------------------------------------------------------------


def find_sliced_head(max_logits: int, graph: Graph, head: JaxprEqn) -> Replacement | None:
    """Returns a replacement for a large `head` if the loss reads only some of its tokens."""
    if _fewest_chunks(max_logits, head) == 1:
        return None
    slices = [each for each in graph.large_readers(head) if _sliced_axis(each) is not None]
    if not any(_ends_in_softmax(graph, each) for each in slices):
        return None
    gigabytes = Region.after(graph, head).gigabytes(_num_devices())
    return Costly(partial(_slice_first, graph, head, slices), "logits", gigabytes)


def _sliced_axis(equation: JaxprEqn) -> int | None:
    """Returns the one axis from which a `slice` takes a range, if that is not the vocabulary."""
    if equation.primitive.name != "slice" or {*(equation.params["strides"] or ())} - {1}:
        return None
    before = shape(equation.invars[0])
    axes = [axis for axis, size in enumerate(shape(equation.outvars[0])) if size != before[axis]]
    return axes[0] if len(axes) == 1 and axes[0] < len(before) - 1 else None


def _slice_first(graph: Graph, head: JaxprEqn, slices: list[JaxprEqn]) -> str:
    """Computes only the tokens of some equal `slices`. They are one part in the table's sense."""
    first = slices[0]
    if any(each.invars[0] is not first.invars[0] or each.params != first.params for each in slices):
        raise NearMiss("the loss takes different slices of the logits")
    axis = _sliced_axis(first)
    assert axis is not None
    count = shape(first.invars[0])[axis]
    start = first.params["start_indices"][axis]
    stop = first.params["limit_indices"][axis]

    chain = [head, *needed_for([*graph.after(head)], first.invars)]
    proof = Proof(Options(count))
    proof.add([*map(Step.whole, chain)])
    computed = {result for equation in chain for result in equation.outvars}
    program = proof.program([Value(first.invars[0], Split(axis))], early=computed)
    if any(atom in computed for atom, _ in program.inputs):
        raise NearMiss("an operation before the slice may mix tokens")

    def sliced(*arrays: jax.Array) -> list[jax.Array]:
        inputs = [
            rows_in_place(rows_first(array, form, count)[start:stop], form, array.shape, count)
            if isinstance(form, Split)
            else array
            for array, (_, form) in zip(arrays, program.inputs, strict=True)
        ]
        [logits] = run(program, inputs, Part(stop - start, count, jnp.arange(start, stop)))
        return [logits, *(jnp.copy(logits) for _ in slices[1:])]

    outputs = [each.outvars[0] for each in slices]
    graph.replace([*chain, *slices], sliced, [atom for atom, _ in program.inputs], outputs)
    return f"computes only the {stop - start} of {count} positions that the loss reads"
