"""Computes a linear head, and all that reads its logits, on one chunk of tokens at a time.

The program's own operations run on each chunk where the table of dimensions proves that they may,
so a loss keeps its formula.
"""

import math
from dataclasses import replace
from functools import partial
from itertools import compress

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.parallel.dimensions.execution import bind, run
from research.parallel.dimensions.proof import Options, Proof
from research.parallel.dimensions.rules import ELEMENTWISE, Reduction, shape
from research.parallel.dimensions.splits import Split, rows_first, rows_in_place, shape_of_part
from research.parallel.dimensions.steps import Part, Program, Step, Value
from research.parallel.layout import constrain, num_parts
from research.parallel.mesh import platform
from research.parallel.rewrites.patterns import (
    Graph,
    NearMiss,
    Replacement,
    has_size,
    is_call_of,
    is_matmul,
)
from research.parallel.rewriting import PACKAGE, needed_for

NORMALIZER = f"log_normalizer at {PACKAGE}"
MAX_ON_CPUS = 2**24
"""Number of logits that a CPU holds at most. Chunks of this size save time there, too."""
CHEAP = {*ELEMENTWISE, "broadcast_in_dim", "reshape"}
"""Primitives with which a chunk computes its part of a large operand, such as one-hot targets."""


def find_head(max_logits: int, graph: Graph, head: JaxprEqn) -> Replacement | None:
    """Returns a replacement for a `head` of which a device would hold more than `max_logits`."""
    if platform() == "cpu":
        max_logits = min(max_logits, MAX_ON_CPUS)
    if not is_matmul(head) or not has_size(head.outvars, max_logits + 1):
        return None

    # A head is [..., tokens, width] @ [width, vocabulary], and only a softmax reads its result.
    sizes = shape(head.outvars[0])
    (summed, _), (batch_axes, _) = head.params["dimension_numbers"]
    is_linear = not batch_axes and len(shape(head.invars[1])) == 2 and summed == (len(sizes) - 1,)
    readers = graph.large_readers(head)
    is_loss = any(e.primitive.name == "exp" or is_call_of(e, NORMALIZER) for e in readers)
    if not (is_linear and is_loss) or any(map(is_matmul, readers)):
        return None

    # The fewest chunks that fit, and that divide the tokens.
    on_device = math.prod(sizes) / math.prod(map(num_parts, ("batch", "sequence", "vocab")))
    length = sizes[-2]
    fitting = range(math.ceil(on_device / max_logits), length)
    count = next((number for number in fitting if length % number == 0), length)
    return partial(_replace, graph, head, readers, count) if count > 1 else None


def _replace(graph: Graph, head: JaxprEqn, readers: list[JaxprEqn], count: int) -> str:
    later = [*graph.after(head)]
    inside = {*map(id, readers + needed_for(later, [v for each in readers for v in each.invars]))}
    old = [head, *(each for each in later if id(each) in inside)]
    outputs = [v for e in old for v in e.outvars if not {*map(id, graph.readers[id(v)])} <= inside]
    program = _program_of_chunk(graph, old, outputs, count)
    is_by_token = [isinstance(value.form, Split) for value in program.inputs]

    def in_chunks(*arrays: jax.Array) -> list[jax.Array]:
        inputs = [
            rows_first(array, form, count) if isinstance(form, Split) else _widened(array)
            for array, (_, form) in zip(arrays, program.inputs, strict=True)
        ]

        @jax.checkpoint
        def of_chunk(chunk: tuple[jax.Array, list[jax.Array]]) -> list[jax.Array]:
            number, parts = chunk
            remaining = iter(parts)
            values = [
                rows_in_place(next(remaining)[None], form, shape(atom), count)
                if isinstance(form, Split)
                else whole.astype(array.dtype)
                for array, whole, (atom, form) in zip(arrays, inputs, program.inputs, strict=True)
            ]
            results = run(program, values, Part(size=1, count=count, rows=number[None]))
            return [
                rows_first(result, form, 1)[0] if isinstance(form, Split) else result
                for result, (_, form) in zip(results, program.outputs, strict=True)
            ]

        stacks = jax.lax.map(of_chunk, (jnp.arange(count), [*compress(inputs, is_by_token)]))
        return [
            rows_in_place(stack, form, shape(atom), count)
            if isinstance(form, Split)
            else stack.sum(0)
            for stack, (atom, form) in zip(stacks, program.outputs, strict=True)
        ]

    graph.replace(old, in_chunks, [value.atom for value in program.inputs], outputs)
    # The chunks may read values from inside of JAX's functions, so these are opened.
    graph.edits = {id(step.equation): [step.equation] for step in program.steps} | graph.edits
    return f"runs in {count} chunks of tokens"


def _program_of_chunk(graph: Graph, old: list[JaxprEqn], outputs: list[Var], count: int) -> Program:
    """Returns the program of the `old` equations for every `count`-th token. So each chunk has
    tokens of all devices. Raises NearMiss unless the `outputs` are small, and are proven."""
    head = old[0]
    size = math.prod(shape(head.outvars[0]))
    tokens = Split(len(shape(head.outvars[0])) - 2)
    proof = Proof(Options(count, allows_extremes=False))
    replaced = {*map(id, old)}
    large = set()
    for equation in graph.equations:
        if equation is head:
            proof.add([Step(head, (tokens, None), (tokens,), function=partial(_logits, head))])
        elif id(equation) in replaced:
            steps = proof.prove(equation, [*map(proof.fact, equation.invars)])
            proof.add([*map(_for_split_vocabulary, steps)])
        elif equation.primitive.name in CHEAP and has_size(equation.outvars, size):
            is_input_of_head = any(operand is equation.outvars[0] for operand in head.invars)
            if not is_input_of_head:
                proof.add([Step.whole(equation)])
                large.update(equation.outvars)
    values = [Value(variable, proof.fact(variable)) for variable in outputs]
    is_proven = all(type(form) is Split or form is Reduction.SUM for _, form in values)
    if not is_proven or has_size(outputs, size):
        raise NearMiss(
            "the logits are also read as a whole, or by an operation that may mix tokens"
        )
    return proof.program(values, early=large, of_batch=large)


def _logits(head: JaxprEqn, operands: list[jax.Array], _: Part) -> list[jax.Array]:
    [logits] = bind(head, operands)
    if logits.ndim == 2:
        return [constrain(logits, ("batch", "sequence"), "vocab")]
    return [constrain(logits, "batch", *[None] * (logits.ndim - 3), "sequence", "vocab")]


def _widened(array: jax.Array) -> jax.Array:
    """The loop sums the gradients of what all chunks read, which needs 32 bits."""
    is_narrow = jnp.issubdtype(array.dtype, jnp.floating) and array.dtype.itemsize < 4
    return array.astype(jnp.float32) if is_narrow else array


def _for_split_vocabulary(step: Step) -> Step:
    """Returns a step that reads the logits of one token by reductions, which XLA can partition."""
    equation = step.equation
    if not step.is_divided or not isinstance(step.operands[0], Split):
        return step
    if is_call_of(equation, NORMALIZER):
        return replace(step, function=lambda logits, _: [jax.nn.logsumexp(logits[0], axis=-1)])
    if equation.primitive.name != "gather":
        return step
    *tokens, _ = shape(equation.invars[0])
    numbers = equation.params["dimension_numbers"]
    pairs = zip(numbers.start_indices_batching_dims, numbers.operand_batching_dims, strict=True)
    batched = [axis for _, axis in sorted(pairs) if tokens[axis] > 1]
    takes_one_entry = (
        numbers.start_index_map == (len(tokens),)
        and batched == [axis for axis, size in enumerate(tokens) if size > 1]
        and math.prod(shape(equation.outvars[0])) == math.prod(tokens)
    )
    return replace(step, function=partial(_entries, step)) if takes_one_entry else step


def _entries(gather: Step, operands: list[jax.Array], part: Part) -> list[jax.Array]:
    """Returns one entry for each token as a masked sum, which keeps the vocabulary sharded."""
    logits, indices = operands
    options = gather.equation.params
    index = indices.reshape(logits.shape[:-1])
    nearest = jnp.clip(index.astype(int), 0, logits.shape[-1] - 1)
    is_chosen = jnp.arange(logits.shape[-1]) == nearest[..., None]
    entries = jnp.where(is_chosen, logits, 0).sum(-1, dtype=logits.dtype)
    if options["mode"] == jax.lax.GatherScatterMode.FILL_OR_DROP:
        entries = jnp.where(index == nearest, entries, options["fill_value"])
    [(result, form)] = gather.writes
    return [entries.reshape(shape_of_part(shape(result), form, part.size, part.count))]
