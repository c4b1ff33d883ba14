"""Computes a linear head, and all that reads its logits, on one chunk of tokens at a time.

The program's own operations run on each chunk (`tiling.py`), so a loss keeps its formula. If that
is one sum over the tokens, the chunks reach as far as this sum, and take their gradients at once.
Otherwise, as for DPO, the backward pass computes each chunk again, so such logits stay whole if the
device has room. A microbatch gathers the head once and reduces its gradient once
(`kernels/sharded_head.py`).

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

from research.base import Tree
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split, rows_first, rows_in_place, shape_of_part
from research.parallel.dimensions.steps import Part, Program, Step, Value
from research.parallel.jaxprs.graph import needed_for, results_of, variables
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import (
    PACKAGE,
    has_custom_gradient,
    is_float,
    shape_of,
    with_nested,
)
from research.parallel.jaxprs.running import bind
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
    NearMiss,
    PatternGraph,
    Replacement,
    has_size,
    is_call_of,
    is_matmul,
    sums_products,
)
from research.parallel.rewrites.roles import MATMULS
from research.parallel.rewrites.tiling import (
    Region,
    Tiles,
    WithWideGradient,
    in_one_pass,
    in_tiles,
    only_loss,
    program_of_tile,
    with_constant_shift,
)
from research.parallel.spmd.layout import constrain, is_split, num_parts
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.side_by_side import num_side_by_side

NORMALIZER = f"log_normalizer at {PACKAGE}"
MAX_LOGITS = 2**29
"""Default number of logits on a device from which a head runs in chunks. They take 2 GB in
float32, and a step holds three such arrays. Any other limit also holds where memory is spare."""
COPIES_OF_LOGITS = 3
"""Arrays like the head's result that a step holds at once, with their gradient."""
MAX_ON_CPUS = 2**24
"""Number of logits that a CPU holds at most. Chunks of this size save time there, too."""
CHEAP = {*ELEMENTWISE, "broadcast_in_dim", "reshape"}
"""Primitives with which a chunk computes its part of a large operand, such as one-hot targets."""


def find_head(
    max_logits: int, graph: PatternGraph, head: JaxprEqn, has_remat: bool = False
) -> Replacement | None:
    """Returns a replacement for a `head` of which a device would hold more than `max_logits`."""
    if _needs_chunks(max_logits, graph, head):
        spare = graph.footprint.spare_bytes(has_remat) if max_logits == MAX_LOGITS else 0.0
        replacement = partial(_replace, max_logits, spare, graph, head)
    elif _is_other_head(max_logits, graph, head):
        replacement = partial(_leave, graph, head)
    else:
        return None
    return Costly(replacement, "logits", Region.after(graph, head).gigabytes(_num_devices()))


def _is_other_head(max_logits: int, graph: PatternGraph, matmul: JaxprEqn) -> bool:
    """Returns whether a `matmul` seems to be a large head, in a form that gets no chunks."""
    if matmul in graph.edits or _times_the_limit(max_logits, matmul) == 1:
        return False
    (summed, _), (batch_axes, _) = matmul.params["dimension_numbers"]
    width = math.prod(shape(matmul.invars[0])[axis] for axis in summed)
    roles = graph.roles()
    weights = roles.weights.intersection(variables(matmul.invars))
    if batch_axes or not has_size([*weights], width**2 + 1):  # a vocabulary exceeds the width
        return False
    if find_sliced_head(max_logits, graph, matmul):
        return False  # it has a note already
    readers = graph.large_readers(matmul)
    if not any(each.primitive.name in MATMULS for each in with_nested(readers)):
        return not roles.last.isdisjoint(results_of([matmul, *readers]))
    return {"exp", "reduce_max"} <= {reader.primitive.name for reader in readers}


def _leave(graph: PatternGraph, head: JaxprEqn) -> str:
    if not _is_linear(head):
        raise NearMiss("it is not written as [..., tokens, width] @ [width, vocabulary]")
    if any(map(sums_products, graph.large_readers(head))):
        raise NearMiss("another matmul reads all logits")
    raise NearMiss("no softmax reads its logits within the same `jit`, checkpoint or loop")


def _needs_chunks(max_logits: int, graph: PatternGraph, head: JaxprEqn) -> bool:
    if head in graph.edits:
        return False  # it runs in the chunks of another head
    return _fewest_chunks(max_logits, head) > 1 and _ends_in_softmax(graph, head)


def _fewest_chunks(max_logits: int, head: JaxprEqn) -> int:
    """Returns the number of chunks that fit, or 1 unless `head` is linear."""
    count = _times_the_limit(max_logits, head)
    return min(count, shape(head.outvars[0])[-2]) if count > 1 and _is_linear(head) else 1


def _times_the_limit(max_logits: int, head: JaxprEqn) -> int:
    """Returns a device's share of a matmul's result in units of `max_logits`, rounded up."""
    if platform() == "cpu":
        max_logits = min(max_logits, MAX_ON_CPUS)
    if not is_matmul(head) or not has_size(head.outvars, max_logits + 1):
        return 1
    return math.ceil(math.prod(shape(head.outvars[0])) / _num_devices() / max_logits)


def _is_linear(head: JaxprEqn) -> bool:
    """Returns whether a matmul is [..., tokens, width] @ [width, vocabulary]."""
    rank = len(shape(head.outvars[0]))
    (summed, _), (batch_axes, _) = head.params["dimension_numbers"]
    return not batch_axes and len(shape(head.invars[1])) == 2 and summed == (rank - 1,) and rank > 1


def _num_devices() -> int:
    return math.prod(map(num_parts, ("batch", "sequence", "vocab")))


def _ends_in_softmax(graph: PatternGraph, equation: JaxprEqn) -> bool:
    """Returns whether a softmax reads the result of an `equation`, and no matmul does."""
    readers = graph.large_readers(equation)
    has_softmax = any(e.primitive.name == "exp" or is_call_of(e, NORMALIZER) for e in readers)
    return has_softmax and not any(map(sums_products, readers))


def _replace(max_logits: int, spare_bytes: float, graph: PatternGraph, head: JaxprEqn) -> str:
    """Tries the regions of a head from the largest to the smallest."""
    fewest = _fewest_chunks(max_logits, head)
    alone = Region.after(graph, head)
    logits = num_side_by_side() * alone.size / _num_devices()
    whole_bytes = COPIES_OF_LOGITS * logits * shape_of(head.outvars[0]).dtype.itemsize
    gathered_bytes = 0
    if is_split("embed") and max_logits == MAX_LOGITS and platform() != "cpu":
        weights = shape_of(head.invars[1])  # with their gradient in float32
        gathered_bytes = weights.size * (weights.dtype.itemsize + 4) // num_parts("vocab")

    def num_chunks(region: Region) -> int:
        """Each chunk reads a head and adds to its gradient, so fewer chunks are faster."""
        heads = len(region.matmuls)
        if heads * whole_bytes / fewest + gathered_bytes <= spare_bytes:
            return fewest
        # Chunks of half the size make room for a gathered head.
        return fewest * heads * (2 if gathered_bytes else 1)

    up_to_scalars = _with_partner(max_logits, graph, head, smallest=2)
    if _scales_with_cotangent(up_to_scalars):
        with suppress(NearMiss):
            return _replace_region(graph, up_to_scalars, num_chunks(up_to_scalars), has_loss=True)
    # The margin of `spare_bytes` covers a second head, such as that of DPO's reference.
    pairs = math.ceil(graph.footprint.layers_like(head, has_remat=False) / 2)
    if pairs * whole_bytes <= spare_bytes:
        raise NearMiss("its logits fit, and chunks would compute them twice")
    together = _with_partner(max_logits, graph, head, smallest=alone.size)
    if len(together.matmuls) > 1:
        with suppress(NearMiss):
            return _replace_region(graph, together, num_chunks(together), has_loss=False)
    return _replace_region(graph, alone, num_chunks(alone), has_loss=False)


def _with_partner(max_logits: int, graph: PatternGraph, head: JaxprEqn, smallest: int) -> Region:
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


def _replace_region(graph: PatternGraph, region: Region, fewest: int, has_loss: bool) -> str:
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
    tiles = Tiles.of(math.gcd(*lengths), fewest)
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
        if not has_loss:
            return in_tiles(region, program, tiles, *inputs)
        wide = [
            number
            for number, value in enumerate(program.inputs)
            if _head_of(region, program, value) and shape_of(value.atom).dtype == jnp.bfloat16
        ]
        return in_one_pass(region, program, tiles, *inputs, wide=wide)

    graph.replace(region.equations, in_chunks, [atom for atom, _ in program.inputs], region.outputs)
    partner = ", together with a second head" if len(heads) > 1 else ""
    return f"runs in {tiles.count} chunks of tokens{partner}"


def _head_of(region: Region, program: Program, value: Value) -> JaxprEqn | None:
    """Returns a head whose weights are this input, if nothing reads them in another way."""
    readers = [step.equation for step in program.steps if value in step.reads]
    heads = [head for head in region.matmuls if head.invars[1] is value.atom]
    axes = {head.params["dimension_numbers"] for head in heads}
    return (
        heads[0] if value.form is None and len(readers) == len(heads) and len(axes) == 1 else None
    )


def _width_axis(head: JaxprEqn) -> int:
    """Returns the axis of the weights over which a head sums."""
    (_, (axis,)), _ = head.params["dimension_numbers"]
    return int(axis)


def _for_chunks(
    region: Region, program: Program, tiles: Tiles, value: Value, array: jax.Array
) -> jax.Array:
    """Returns the `copies_of_head` for the weights of a head, and any other input as it is."""
    head = _head_of(region, program, value)
    if head is None:
        return array
    *examples, length, _ = shape(head.outvars[0])
    tokens = length // tiles.rows  # each chunk has a multiple of these
    parts = parts_along("batch", examples[0] if examples else tokens), num_parts("sequence")
    if parts == (1, 1):
        return array
    return copies_of_head(jnp.moveaxis(array, _width_axis(head), 0), parts)


def _logits(head: JaxprEqn, operands: list[Tree], _: Part) -> list[jax.Array]:
    features, weights = operands
    if not isinstance(weights, WithWideGradient):
        return [_product(head, features, weights)]

    def forward(features: jax.Array, weights: WithWideGradient) -> tuple[jax.Array, Tree]:
        return _product(head, features, weights.array), (features, weights.array)

    def backward(saved: Tree, of_logits: jax.Array) -> Tree:
        features, array = saved
        _, pullback = jax.vjp(lambda x: _product(head, x, array), features)
        of_weights = _gradient_of_weights(head, features, array, of_logits)
        return *pullback(of_logits), WithWideGradient(jnp.zeros_like(array), of_weights)

    product = jax.custom_vjp(lambda x, weights: _product(head, x, weights.array))
    product.defvjp(forward, backward)
    return [product(features, weights)]


def _gradient_of_weights(
    head: JaxprEqn, features: jax.Array, weights: jax.Array, of_logits: jax.Array
) -> jax.Array:
    """Returns the gradient of a `_product` by its `weights`, in float32."""
    einsum = partial(
        jnp.einsum, precision=head.params["precision"], preferred_element_type=jnp.float32
    )
    if weights.ndim == 2:
        formula = "...w,...v->vw" if _width_axis(head) else "...w,...v->wv"
        return einsum(formula, features, of_logits)
    features = _padded(features, weights)
    of_logits = _padded(of_logits, weights)
    of_logits = constrain(_by_part(of_logits, weights), *PARTS, None, None, "vocab")
    gradient = einsum("bsrtw,bsrtv->bswv", _by_part(features, weights), of_logits)
    return constrain(gradient, *PARTS, None, "vocab")


def _product(head: JaxprEqn, features: jax.Array, weights: jax.Array) -> jax.Array:
    """Returns the logits, given the `weights` as they are written or as `copies_of_head`."""
    if weights.ndim == 2:
        [logits] = bind(head, [features, weights])
    else:
        logits = _logits_by_part(head, _padded(features, weights), weights)
    if logits.ndim == 2:
        logits = constrain(logits, ("batch", "sequence"), "vocab")
    else:
        logits = constrain(logits, "batch", *[None] * (logits.ndim - 3), "sequence", "vocab")
    return logits[..., : features.shape[-2], :]


def _padded(array: jax.Array, copies: jax.Array) -> jax.Array:
    """Returns [..., tokens, n] with further tokens of zeros, so that the parts of some `copies`
    divide them. A loss that drops its last position has an odd number."""
    of_batch, of_sequence = copies.shape[:2]
    missing = -array.shape[-2] % (of_sequence * (of_batch if array.ndim == 2 else 1))
    if not missing:
        return array
    return jnp.pad(array, [*[(0, 0)] * (array.ndim - 2), (0, missing), (0, 0)])


def _logits_by_part(head: JaxprEqn, features: jax.Array, copies: jax.Array) -> jax.Array:
    """Returns the logits that each device computes with its own one of the `copies_of_head`."""
    logits = jax.lax.dot_general(  # [parts, rows, tokens, vocabulary]
        constrain(_by_part(features, copies), *PARTS, None, None, None),
        constrain(copies, *PARTS, None, "vocab"),
        dimension_numbers=(((4,), (2,)), ((0, 1), (0, 1))),
        precision=head.params["precision"],
        preferred_element_type=head.params["preferred_element_type"],
    )
    return logits.swapaxes(1, 2).reshape(*features.shape[:-1], -1)


def _by_part(array: jax.Array, copies: jax.Array) -> jax.Array:
    """Returns [..., tokens, n] as [parts, rows, tokens, n], with the parts of some `copies`."""
    of_batch, of_sequence = copies.shape[:2]
    rows = max(math.prod(array.shape[:-2]) // of_batch, 1)
    return array.reshape(of_batch, rows, of_sequence, -1, array.shape[-1]).swapaxes(1, 2)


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


def find_sliced_head(max_logits: int, graph: PatternGraph, head: JaxprEqn) -> Replacement | None:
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


def _slice_first(graph: PatternGraph, head: JaxprEqn, slices: list[JaxprEqn]) -> str:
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
    computed = {*results_of(chain)}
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
