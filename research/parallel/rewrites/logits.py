"""Computes a linear head, and all that reads its logits, on one chunk of tokens at a time.

The program's own operations run on the row of each token, so a loss keeps its formula.
"""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from research.parallel.layout import constrain, num_parts
from research.parallel.mesh import platform
from research.parallel.rewrites import patterns
from research.parallel.rewrites.patterns import Graph, NearMiss, has_size, is_call_of, is_matmul
from research.parallel.rewriting import PACKAGE, is_float, needed_for

NORMALIZER = f"log_normalizer at {PACKAGE}"
MAX_ON_CPUS = 2**24
"""Number of logits that a CPU holds at most. Chunks of this size save time there, too."""


def find_head(max_logits: int, graph: Graph, head: Any) -> Any:
    """Finds for `replacing` a head of which a device would hold more than `max_logits` results."""
    max_logits = min(max_logits, MAX_ON_CPUS) if platform() == "cpu" else max_logits
    if not is_matmul(head) or not has_size(head.outvars, max_logits + 1):
        return None
    (summed, shared), shape = head.params["dimension_numbers"], head.outvars[0].aval.shape
    readers, length = graph.large_readers(head), shape[-2]
    is_loss = any(e.primitive.name == "exp" or is_call_of(e, NORMALIZER) for e in readers)
    is_linear = not shared[0] and head.invars[1].aval.ndim == 2 and summed[0] == (len(shape) - 1,)
    fewest = (
        math.prod(shape) / math.prod(map(num_parts, ("batch", "sequence", "vocab"))) / max_logits
    )
    count = next((n for n in range(math.ceil(fewest), length) if length % n == 0), length)
    applies = is_loss and is_linear and count > 1 and not any(map(is_matmul, readers))
    return applies and partial(_replace, graph, head, readers, count)


def _replace(graph: Graph, head: Any, readers: list[Any], count: int) -> str:
    logits, later = head.outvars[0], [*graph.after(head)]
    size, rows = logits.aval.size, math.prod(tokens := logits.aval.shape[:-1])
    inside = {*map(id, readers + needed_for(later, [v for each in readers for v in each.invars]))}
    old = [head, *(each for each in later if id(each) in inside)]
    outputs = [v for e in old for v in e.outvars if not {*map(id, graph.readers[id(v)])} <= inside]
    steps, needed = list[Any](), set[int]()
    for each in reversed(graph.equations):  # large operands too, such as one-hot targets
        is_large = each is not head and has_size([v for v in each.outvars if id(v) in needed], size)
        if step := (id(each) in inside or is_large) and _of_row(each, rows):
            steps.insert(0, (each, *step))
            needed.update(map(id, each.invars))
    own = {id(logits), *(id(each.outvars[0]) for each, *_ in steps)}
    operands = [
        (v, s, n) for e, _, n, shapes in steps for v, s in zip(e.invars, shapes, strict=True)
    ]
    mixes = any(id(v) in own and math.prod(s[: len(n)]) != rows for v, s, n in operands)
    if mixes or has_size(outputs, size) or not inside <= {id(each) for each, *_ in steps}:
        raise NearMiss(
            "the logits are also read as a whole, or by an operation that may mix tokens"
        )
    inputs = [each for each in operands if id(each[0]) not in own]
    axes: Any = ("batch", "sequence") if tokens[1:] else (None, ("batch", "sequence"))

    def split(x: jax.Array, lead: Any) -> jax.Array:  # each chunk has tokens of every device
        x = x.reshape(math.prod(tokens[:-1]), -1, count, *x.shape[len(lead) :])
        return jnp.moveaxis(x, 2, 0)

    def in_chunks(features: jax.Array, weights: jax.Array, *arrays: jax.Array) -> list[jax.Array]:
        chunks, shared = {}, {}
        for number, (x, (v, shape, lead)) in enumerate(zip(arrays, inputs, strict=True)):
            if math.prod(shape[: len(lead)]) > 1:
                chunks[number] = split(
                    jnp.broadcast_to(x.reshape(shape), lead + shape[len(lead) :]), lead
                )
            else:
                shared[number] = _widened(x) if is_float(v) else x

        def of_token(row: jax.Array, parts: Any) -> list[jax.Array]:
            values, given = {id(logits): row}, (x for _, x in sorted((parts | shared).items()))
            for each, function, lead, shapes in steps:
                found = (
                    values[id(v)] if id(v) in own else next(given).astype(v.aval.dtype)
                    for v in each.invars
                )
                values[id(each.outvars[0])] = function(
                    *map(jnp.reshape, found, [s[len(lead) :] for s in shapes])
                )
            return [values[id(each)] for each in outputs]

        def of_chunk(wide: jax.Array, chunk: Any) -> list[jax.Array]:
            numbers = ((2,), head.params["dimension_numbers"][0][1]), ((), ())
            options = head.params | {"dimension_numbers": numbers}
            z = head.primitive.bind(chunk[0], wide.astype(weights.dtype), **options)
            return jax.vmap(jax.vmap(of_token))(constrain(z, *axes, "vocab"), chunk[1])

        body = jax.checkpoint(partial(of_chunk, _widened(weights)))
        found = (
            jnp.moveaxis(y, 0, 2) for y in jax.lax.map(body, (split(features, tokens), chunks))
        )
        pairs = zip(found, outputs, strict=True)
        return [y.reshape(v.aval.shape) if v.aval.ndim else y.sum() for y, v in pairs]

    graph.replace(old, in_chunks, [*head.invars, *(v for v, *_ in inputs)], outputs)
    graph.edits = {id(each): [each] for each, *_ in steps} | graph.edits  # opens their calls
    return f"runs in {count} chunks of tokens"


def _widened(x: jax.Array) -> jax.Array:
    return x.astype(jnp.promote_types(x.dtype, "float32"))  # a loop sums gradients in this type


def _of_row(equation: Any, rows: int) -> Any:
    """Returns `equation` for one of its `rows`, the dimensions that count them, and the shapes of
    its operands. Returns None if it may mix rows."""
    name, options = equation.primitive.name, equation.params
    if not equation.outvars:
        return None
    shapes, result = [v.aval.shape for v in equation.invars], equation.outvars[0].aval.shape
    whole = (
        result if name in (*patterns.ELEMENTWISE, "broadcast_in_dim") or not shapes else shapes[0]
    )
    rank = next((n for n in range(len(whole) + 1) if math.prod(whole[:n]) == rows), 0)
    lead, tail, bind = whole[:rank], whole[rank:], partial(equation.primitive.bind, **options)
    function: Any = bind if name in patterns.ELEMENTWISE else None
    if name in ("reshape", "sharding_constraint") and not options.get("dimensions"):
        function = jnp.ravel
    elif name == "broadcast_in_dim":
        sizes = dict(zip(options["broadcast_dimensions"], shapes[0], strict=True))
        shapes = [tuple(sizes.get(n, 1) for n in range(len(result)))]
        function = partial(jnp.broadcast_to, shape=tail)
    elif name in ("reduce_sum", "reduce_max", "reduce_min", "argmax"):
        if min(options["axes"], default=0) >= rank or (name == "reduce_sum" and not result):
            function = partial(bind, axes=tuple(n - rank for n in options["axes"] if n >= rank))
    elif is_call_of(equation, NORMALIZER) and tail:
        function = partial(jax.nn.logsumexp, axis=-1)
    elif name == "gather" and len(tail) == 1 and math.prod(shapes[1]) == math.prod(result) == rows:
        numbers, counting = options["dimension_numbers"], [n for n in range(rank) if lead[n] > 1]
        pairs = sorted(
            zip(numbers.start_indices_batching_dims, numbers.operand_batching_dims, strict=True)
        )
        if numbers.start_index_map == (rank,) and [n for _, n in pairs if lead[n] > 1] == counting:
            function, shapes = partial(_entry, options), [whole, lead]
    return rank and function and (function, lead, shapes)


def _entry(options: Any, row: jax.Array, index: jax.Array) -> jax.Array:
    """Returns a gather of `row[index]` as a masked sum, which keeps the vocabulary sharded."""
    nearest = jnp.clip(index.astype(int), 0, len(row) - 1)
    entry = jnp.where(jnp.arange(len(row)) == nearest, row, 0).sum(dtype=row.dtype)
    fills = options["mode"] == jax.lax.GatherScatterMode.FILL_OR_DROP
    return jnp.where(index == nearest, entry, options["fill_value"]) if fills else entry
