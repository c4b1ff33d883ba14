"""Gives `softmax(mask(scale · q·k)) · v` in a traced program a kernel that stores no scores.

The axes of all arrays are labelled with their numbers in the scores, and the features with -1.
"""

import math
from functools import partial
from itertools import compress
from operator import not_
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.parallel.compilation import compute_capability
from research.parallel.fused_attention import widest_head
from research.parallel.kernels.blockwise_attention import BLOCK, LONGEST_WHOLE, blockwise_attention
from research.parallel.kernels.cudnn_attention import Call, cudnn_attention, obstacle_to_cudnn
from research.parallel.layout import is_split, num_parts
from research.parallel.mesh import platform
from research.parallel.rewrites.masks import diagonals, repeats
from research.parallel.rewrites.patterns import Graph, NearMiss, has_size, is_call_of, is_matmul
from research.parallel.rewriting import JAX
from research.parallel.sharded_attention import attend_by_heads, attend_locally
from research.parallel.side_by_side import is_side_by_side

HIDDEN = -1e8  # a mask with a higher score, such as -1e4, is a bias
UNIT = -2  # labels an axis of size 1, which `@` removes before a matmul and restores after it
TYPES = jnp.bfloat16, jnp.float32
PRECISIONS = None, (jax.lax.Precision.DEFAULT,) * 2, jax.lax.DotAlgorithmPreset.BF16_BF16_F32
STEPS = {"reduce_max scores": "max", "max max": "max", "broadcast_in_dim max": "shift"}
STEPS |= {"stop_gradient shift": "shift", "sub scores shift": "shifted", "exp shifted": "exp"}
STEPS |= {"reduce_sum exp": "sum", "broadcast_in_dim sum": "divisor", "div exp divisor": "weights"}
"""The steps of a softmax: an operation with the kinds of its operands, and that of its result."""


class Value(NamedTuple):
    """The content of a variable between the two matmuls."""

    kind: str
    axes: list[int]
    scale: float = 1.0
    mask: Any = None  # the variable, its axes, its value at visible scores, and a selected fill
    keys: int | None = None  # the label over which the softmax runs


def find_attention(graph: Graph, first: Any) -> Any:
    """Finds for `replacing` the attention that begins at `first`, if its sequence is long."""
    if is_split("sequence") and is_call_of(first, f"_dot_product_attention at {JAX}"):
        return partial(_split_cudnn, graph, first)
    if not is_matmul(first):
        return None
    shared = len(first.params["dimension_numbers"][1][0])
    makers = {str(getattr(graph.origin(v), "primitive", "")) for v in first.invars}
    if not (shared or makers == {"squeeze"}):
        return None
    short = 1 if is_split("sequence") else BLOCK - 1 if platform() == "gpu" else LONGEST_WHOLE
    is_long = sum(size > short for size in first.outvars[0].aval.shape[shared:]) > 1
    names = {each.primitive.name for each in graph.large_readers(first)} if is_long else set()
    return {"exp", "reduce_sum"} <= names and partial(_replace, graph, first)


def _replace(graph: Graph, first: Any) -> str:
    sizes, old = first.outvars[0].aval.shape, [first]
    values = {id(first.outvars[0]): Value("scores", labels := [*range(len(sizes))])}
    for last in graph.after(first):
        old.append(last)
        if is_matmul(last):
            break
        values[id(last.outvars[0])] = _step(graph, last, [values.get(id(v)) for v in last.invars])
    readers = {id(each) for v in values for each in graph.readers[v]}
    if not (is_matmul(last) and readers <= {*map(id, old)}):
        raise NearMiss("something else reads its scores")

    # Which operands are the queries, keys and values, and which labels do their axes have?
    side = id(last.invars[0]) not in values
    kind, axes, scale, mask, keys = values[id(last.invars[side])]
    (_, shared), (summed, paired) = (each.params["dimension_numbers"] for each in (first, last))
    common, rows = labels[: len(shared[0])], [n for n in labels[len(shared[0]) :] if n != keys]
    of_q = keys == len(common) and first.invars[0].aval.ndim == len(common) + 2
    q, k, v = first.invars[of_q], first.invars[not of_q], last.invars[not side]
    of_pairs, rest = [axes[n] for n in paired[side]], [n for n in axes if n in rows]
    fits = kind == "weights" and [axes[n] for n in summed[side]] == [keys] and id(v) not in values
    fits &= sorted(of_pairs) == common and k.aval.ndim == v.aval.ndim == len(common) + 2
    fits &= k.aval.size == v.aval.size and q.aval.ndim == len(sizes) and sorted(axes) == labels
    if not (fits and (of_q or keys == labels[-1])):
        raise NearMiss("its keys and values differ in shape, or get no plain softmax")
    q_axes = _axes(first, of_q, common, -1, rows)
    k_axes = _axes(first, not of_q, common, -1, [keys])
    v_axes = _axes(last, not side, of_pairs, keys, [-1])
    y_axes = [*of_pairs, *([-1, *rest] if side else [*rest, -1])]
    order, queries = [n for n in q_axes if n in common], max(rows, key=sizes.__getitem__)
    is_one_example = any(each.axes[:1] == [UNIT] for each in values.values())
    batch = order[:-1] if is_one_example or q_axes[:1] != order else order
    heads, group = order[len(batch) :], [n for n in rows if n != queries]
    of_queries, of_keys = (batch, [queries], heads + group, [-1]), (batch, [keys], heads, [-1])

    # Which kernel applies?
    lengths, width = (sizes[queries], sizes[keys]), q.aval.shape[q_axes.index(-1)]
    band = _band(graph, mask, (queries, keys), lengths) if mask else (False, None)
    if not band and mask[3] is None:
        raise NearMiss("it adds a bias to its scores, or a mask that is not causal")
    is_shared = [band or repeats(graph, mask[0], mask[1].index(n)) == sizes[n] for n in labels]
    if not all(is_shared[n] for n in heads + group):
        raise NearMiss("its heads may have different masks")
    by_heads = _exchanges_heads(math.prod(sizes[n] for n in heads + group), *lengths)
    dtype = jnp.result_type(*(x.aval.dtype for x in (q, k, v)))
    is_cudnn = platform() == "gpu" and dtype == jnp.bfloat16 and by_heads == is_split("sequence")
    is_cudnn &= width <= widest_head(compute_capability()) and bool(band or not is_side_by_side())
    is_cudnn &= not (width % 8 or lengths[0] % 2 or lengths[1] % 2)
    is_plain = dtype in TYPES and all(e.params["precision"] in PRECISIONS for e in (first, last))
    if not (is_plain and (is_cudnn or by_heads or min(lengths) > LONGEST_WHOLE)):
        raise NearMiss("no kernel gains with its shape, type and precision")
    equal = [repeats(graph, x, a.index(n)) for n in heads for x, a in ((k, k_axes), (v, v_axes))]
    copies = math.gcd(*equal) or 1  # of each head of keys and values, as from `jnp.repeat`
    is_causal, window = band or (False, None)
    key_heads = math.prod(sizes[n] for n in heads) // copies
    parts = num_parts("sequence")  # the devices that exchange tokens for heads
    call = Call(
        batch=math.prod(sizes[n] for n in batch),
        heads=math.prod(sizes[n] for n in heads + group) // parts,
        key_heads=math.lcm(key_heads, parts) // parts,
        queries=lengths[0],
        keys=lengths[1],
        width=width,
        is_causal=is_causal,
        has_window=window is not None,
        has_mask=not band,
    )
    obstacle = obstacle_to_cudnn(call) if is_cudnn else None
    kernel, text = _kernel(scale, (is_causal, window), is_cudnn and not obstacle, by_heads)

    def attend(q: Any, k: Any, v: Any, shown: Any = None) -> jax.Array:
        q, k, v = map(_grouped, (q, k, v), (q_axes, k_axes, v_axes), (of_queries, of_keys, of_keys))
        k, v = (x.reshape(*x.shape[:2], -1, copies, width)[..., 0, :] for x in (k, v))
        q, k, v = (x.astype(dtype) for x in (q, k, v))
        if shown is None:
            y = kernel(q, k, v, None)
        else:  # a query that sees no key gets the mean of all values, or NaN from scores of -∞
            ones = heads + group + batch * all(is_shared[n] for n in batch)
            shown = shown[tuple(slice(1 if n in ones else None) for n in mask[1])] == mask[2]
            shown = _grouped(shown, mask[1], (batch, heads + group, [queries], [keys]))
            sees, mean = shown.any(-1, keepdims=True), v.mean(1, keepdims=True) + 0 * mask[3]
            mean = jnp.repeat(mean, q.shape[2] // v.shape[2], axis=2)
            y = jnp.where(sees.swapaxes(1, 2), kernel(q, k, v, shown | ~sees), mean)
        own = [n for part in of_queries for n in part]
        y = y.reshape([(*sizes, width)[n] for n in own]).transpose([*map(own.index, y_axes)])
        return y.astype(last.outvars[0].aval.dtype)

    graph.replace(old, attend, [q, k, v] if band else [q, k, v, mask[0]], last.outvars)
    text = text if band else f"{text}, with a mask"
    return f"{text}, because cuDNN {obstacle}" if obstacle else text


def _step(graph: Graph, equation: Any, operands: list[Any]) -> Value:
    """Returns the result of an equation between the matmuls, whose other `operands` are None."""
    known, others = [*filter(None, operands)], [*compress(equation.invars, map(not_, operands))]
    name, options, x, y = equation.primitive.name, equation.params, known[0], known[-1]
    kind = STEPS.get(" ".join([name, *(v.kind for v in known)]))
    found = others and diagonals(graph, others[-1])
    number = float(found[1][0]) if found and x.kind == "scores" and not x.mask else math.nan
    if has_size(equation.outvars, equation.invars[operands.index(x)].aval.size + 1):
        raise NearMiss("it repeats its scores")
    if kind and name.startswith("reduce"):
        if len(keys := [x.axes[n] for n in options["axes"]]) == 1 and x.keys in (None, *keys):
            return x._replace(kind=kind, axes=[n for n in x.axes if n != keys[0]], keys=keys[0])
    elif kind and name == "broadcast_in_dim":
        kept = dict(zip(options["broadcast_dimensions"], x.axes, strict=True))
        return x._replace(
            kind=kind, axes=[kept.get(n, x.keys) for n in range(len(options["shape"]))]
        )
    elif kind and x[1:4] == y[1:4]:
        return y._replace(kind=kind)
    elif name == "transpose":
        return x._replace(axes=[x.axes[n] for n in options["permutation"]])
    elif name == "broadcast_in_dim" and x.kind == "scores":
        kept = dict(zip(options["broadcast_dimensions"], x.axes, strict=True))
        return x._replace(axes=[kept.get(n, UNIT) for n in range(len(options["shape"]))])
    elif name == "squeeze" and all(x.axes[n] == UNIT for n in options["dimensions"]):
        return x._replace(axes=np.delete(x.axes, options["dimensions"]).tolist())
    elif name == "sharding_constraint" or options.get("new_dtype", int) in TYPES:
        return x
    elif (name == "mul" or (name == "div" and operands[0])) and number > 0:
        return x._replace(scale=x.scale * (number if name == "mul" else 1 / number))
    elif name == "select_n" and number <= HIDDEN and others[0].aval.ndim and len(operands) == 3:
        return x._replace(mask=(others[0], x.axes, bool(operands[2]), number))
    elif name == "add" and x.kind == "scores" and not x.mask and others and others[0].aval.ndim:
        return x._replace(mask=(others[0], x.axes, 0, None))
    raise NearMiss(f"it has a cap, a bias, dropout or another operation on its scores ({name})")


def _band(graph: Graph, mask: Any, positions: Any, lengths: Any) -> Any:
    """Returns (True, the window or None) if the `mask` is causal, and else None."""
    length, axes = lengths[0], [*map(mask[1].index, positions)]
    if length != lengths[1] or not (found := diagonals(graph, mask[0], axes, length)):
        return None
    seen = np.flatnonzero(found[1] == mask[2]) + 1 - length  # the visible distances
    is_causal = len(seen) > 0 and np.array_equal(seen, np.arange(len(seen)))
    is_causal &= mask[3] is not None or ((found[1] == 0) | (found[1] <= HIDDEN)).all()
    return (True, len(seen) if len(seen) < length else None) if is_causal else None


def _split_cudnn(graph: Graph, call: Any) -> str:
    options, (q, k, v, *others) = call.params["call_jaxpr"].eqns[0].params, call.invars
    extras = [options.get(name) for name in ("dropout_rate", "layout", "score_mod")]
    extras += [call.outvars[1:], k.aval.shape != v.aval.shape, *(x.aval.size for x in others)]
    if any(extras) or not _exchanges_heads(q.aval.shape[2], q.aval.shape[1], k.aval.shape[1]):
        raise NearMiss("`context` cannot divide its heads, or it has a mask, a bias or dropout")
    band = options["mask_type"].name == "CAUSAL", options["sliding_window_length"]
    kernel, text = _kernel(options["scale"], band, True, True)
    graph.replace([call], lambda *x: kernel(*x, None), [q, k, v], call.outvars)
    return text


def _exchanges_heads(heads: int, *lengths: int) -> bool:
    parts = num_parts("sequence")
    return parts > 1 and not (heads % (parts * num_parts("heads")) or math.gcd(*lengths) % parts)


def _kernel(scale: float, band: Any, is_cudnn: bool, by_heads: bool) -> Any:
    """Returns a function of queries, keys, values and a mask or None, and its description."""
    is_causal, window = band

    def visible(length: int, rows: jax.Array, mask: Any) -> jax.Array:
        distance = (rows[:, None] - jnp.arange(length))[None, None]
        shown = (distance >= 0) & (distance < (window or length)) | (not is_causal)
        return shown if mask is None else mask[:, :, rows]

    def local(q: Any, k: Any, v: Any, mask: Any) -> jax.Array:
        if not is_cudnn:
            return blockwise_attention(q, k, v, partial(visible, k.shape[1]), mask, scale)
        return cudnn_attention(q, k, v, mask, is_causal=is_causal, window=window, scale=scale)

    text = f"runs in {'cuDNN' if is_cudnn else 'blocks'}{', causal' * is_causal}"
    text += f", in a window of {window}" * bool(window) + ", by heads over `context`" * by_heads
    split: Any = attend_by_heads if by_heads else attend_locally
    return partial(split, local) if by_heads or is_cudnn else local, text


def _axes(matmul: Any, side: int, shared: list[int], summed: Any, free: Any) -> list[int]:
    """Returns the labels of a matmul's operand, given those of its three kinds of axes."""
    of_sum, of_shared = (each[side] for each in matmul.params["dimension_numbers"])
    named, rest = dict(zip([*of_sum, *of_shared], [summed, *shared], strict=True)), iter(free)
    return [named[n] if n in named else next(rest) for n in range(len(named) + len(free))]


def _grouped(x: jax.Array, labels: list[int], groups: Any) -> jax.Array:
    """Returns `x` with one axis for each of the `groups` of its `labels`."""
    x = x.squeeze([axis for axis, label in enumerate(labels) if label == UNIT])
    labels = [label for label in labels if label != UNIT]
    sizes = [math.prod(x.shape[labels.index(n)] for n in group) for group in groups]
    return x.transpose([labels.index(n) for group in groups for n in group]).reshape(sizes)
