"""Gives attention in a traced program a kernel that stores no scores: cuDNN, splash or blockwise.

    s = where(causal, einsum("bqhd,bkhd->bhqk", q, k) * 0.125, -1e9)     as written
    y = einsum("bhqk,bkhd->bqhd", softmax(s), v)

    y = kernel(q, k, v, is_causal=True, scale=0.125)                     afterwards

`find_attention` is the entry, and `_replace_by_kernel` has the steps:

    match_softmax          follows the scores to the second matmul      attention_pattern.py
    identify_operands      finds q, k and v, and labels their axes      attention_pattern.py
    read_terms             turns masks into a band, arrays and a bias   attention_masks.py
    _choose_kernel         states the facts that decide on a kernel     attention_choice.py
    _in_terms_of_kernel    moves the user's axes to the kernel's, and back

An attention has one of four outcomes. Its note says which:

    runs in cuDNN, or in splash attention       a *fused* kernel of a GPU or a TPU
    runs in blocks                              our kernel, `kernels/blockwise_attention.py`
    runs blockwise, with its own operations     the user's equations, `attention_blocks.py`
    stays as it is written                      a near miss, or its scores fit

A long attention without the fused kernel of its accelerator also gets a warning, with a remedy.

`num_parts` and `is_split` take the logical axes of `layout.py`. The mesh axis `context` splits
"sequence", and `tensor` splits "heads".
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, jaxprs_in_params

from research.base.spelling import setting
from research.parallel.dimensions.execution import run
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.steps import Part, Program
from research.parallel.jaxprs.rewriting import JAX, equations_of, shape_of
from research.parallel.kernels.attention_choice import (
    NAMES,
    NO_BIAS,
    ONE_PRODUCT,
    Facts,
    KernelName,
    Obstacle,
    Scores,
    choose_attention,
    has_fused_kernel,
    split_sequence,
)
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.blockwise_attention import (
    BLOCK,
    LONGEST_WHOLE,
    blockwise_attention,
    num_spans,
    sees_any_key,
    splash_attention,
)
from research.parallel.kernels.cudnn_attention import (
    cudnn_attention,
)
from research.parallel.kernels.sharded_attention import attend_by_heads, attend_locally
from research.parallel.rewrites.attention_blocks import replace_by_blocks, rows_of_masks
from research.parallel.rewrites.attention_masks import (
    LARGEST_SCORE,
    USUAL_SCORE,
    Band,
    Masking,
    is_repeated,
    read_terms,
    was_bfloat16,
)
from research.parallel.rewrites.attention_pattern import (
    DTYPES,
    FEATURES,
    Attention,
    Labelled,
    Softmax,
    identify_operands,
    match_softmax,
)
from research.parallel.rewrites.hidden_rows import (
    result_of_hidden_rows,
    with_hidden_rows,
    with_zeros_in_hidden_rows,
)
from research.parallel.rewrites.masks import repeats
from research.parallel.rewrites.patterns import (
    Costly,
    Fallback,
    Graph,
    NearMiss,
    Replacement,
    is_call_of,
    sums_products,
)
from research.parallel.rewrites.tiling import Region
from research.parallel.spmd.layout import is_split, num_parts
from research.parallel.spmd.mesh import platform
from research.parallel.spmd.side_by_side import num_side_by_side

PRECISIONS = None, (jax.lax.Precision.DEFAULT,) * 2, jax.lax.DotAlgorithmPreset.BF16_BF16_F32
"""The precisions of a matmul that the kernels keep."""

WITHOUT_KERNEL = "without a fused kernel, because"
"""The words of a note before its reason, which an inspection repeats in its answer."""
ABSORBING_MASK = "add `jnp.finfo(dtype).min` to hidden scores, or select with `jnp.where`"


class AttentionOptions(NamedTuple):
    """The settings of the rewrite, which `order.py` takes from those of a run or of `shard`."""

    is_portable: bool = False
    """Whether the program has to run on other devices too, and so gets no fused kernel."""
    bfloat16_attention: bool = False
    """Whether float32 is rounded to bfloat16 for a fused kernel. See `ComputeConfig`."""
    has_remat: bool = False
    """Whether the layers will get a checkpoint that saves no scores."""


DEFAULTS = AttentionOptions()


@dataclass(frozen=True)
class Kernel:
    """A kernel with its settings. Its arrays are [batch, tokens, heads, features]."""

    library: KernelName
    scale: float
    band: Band
    by_heads: bool
    """Whether the devices along `context` exchange their tokens for heads around it."""
    skips_keys: bool = False
    """Whether blocks leave out keys that the band hides. The fused kernels always do."""

    def __call__(
        self,
        query: jax.Array,
        key: jax.Array,
        value: jax.Array,
        mask: jax.Array | None = None,
        bias: jax.Array | None = None,
    ) -> jax.Array:
        if self.by_heads:
            return attend_by_heads(self._on_device, query, key, value, mask)
        if self.library == "blocks":
            return self._on_device(query, key, value, mask)
        # XLA cannot partition a fused kernel.
        return attend_locally(self._on_device, query, key, value, mask, bias=bias)

    def _on_device(
        self,
        query: jax.Array,
        key: jax.Array,
        value: jax.Array,
        mask: jax.Array | None,
        bias: jax.Array | None = None,
    ) -> jax.Array:
        is_causal, window = self.band
        if self.library == "cudnn":
            return cudnn_attention(
                query, key, value, mask, bias, is_causal=is_causal, window=window, scale=self.scale
            )
        if self.library == "splash":
            return splash_attention(
                query, key, value, is_causal=is_causal, window=window, scale=self.scale
            )
        length = key.shape[1]

        def visible(rows: jax.Array, mask: jax.Array | None) -> jax.Array:
            """Returns which keys the queries at these `rows` see: [batch or 1, 1, rows, keys]."""
            if mask is not None:  # it includes the band
                return mask[:, :, rows]
            distance = (rows[:, None] - jnp.arange(length))[None, None]
            return ((distance >= 0) & (distance < (window or length))) | (not is_causal)

        reach = (window or length) if self.skips_keys else None
        return blockwise_attention(query, key, value, visible, mask, self.scale, reach=reach)

    def describe(self) -> str:
        """Returns the words that follow "attention" in a note."""
        parts = [f"runs in {NAMES.get(self.library, self.library)}"]
        if self.band.is_causal:
            parts.append("causal")
        if self.band.window:
            parts.append(f"in a window of {self.band.window}")
        if self.by_heads:
            parts.append("by heads over `context`")
        return ", ".join(parts)


def find_attention(
    graph: Graph, first: JaxprEqn, options: AttentionOptions = DEFAULTS
) -> Replacement | None:
    """Returns a replacement if attention over a long sequence may begin at the `first` equation.

    This test is cheap, and keeps other matmuls from getting a note.
    """
    if is_split("sequence") and is_call_of(first, f"_dot_product_attention at {JAX}"):
        return partial(_split_cudnn, graph, first)  # the model calls cuDNN itself
    if not sums_products(first):
        return None
    _, (batch_axes, _) = first.params["dimension_numbers"]
    origins = [graph.origin(operand) for operand in first.invars]
    # With one example and one head, `@` squeezes both batch dimensions away.
    is_squeezed = all(isinstance(e, JaxprEqn) and e.primitive.name == "squeeze" for e in origins)
    if not (batch_axes or is_squeezed):
        return None
    if not _has_more_tokens(first, _longest_plain_sequence()):
        return None
    readers = graph.large_readers(first)
    if any(id(reader) in graph.edits for reader in readers):
        return None  # a second matmul into the same scores, as for relative positions
    # A softmax needs an `exp` and a sum. They may lie in a call, such as a user's own `jit`.
    bodies = [body for reader in readers for body in jaxprs_in_params(reader.params)]
    inner = [equation for body in bodies for equation in equations_of(body)]
    if not {"exp", "reduce_sum"} <= {each.primitive.name for each in readers + inner}:
        return None
    region = Region.after(graph, first)
    replace = partial(_replace, graph, region, options)
    subject = _subject_of_warning(first, options)
    return Costly(replace, "scores", region.gigabytes(_num_devices()), subject)


def _subject_of_warning(first: JaxprEqn, options: AttentionOptions) -> str:
    """Returns the name of an attention that is slow without a fused kernel, and "" for others."""
    is_long = _has_more_tokens(first, LONGEST_WHOLE)
    if options.is_portable or not is_long or not has_fused_kernel(platform()):
        return ""
    _, (batch_axes, _) = first.params["dimension_numbers"]
    return f"attention over {max(shape(first.outvars[0])[len(batch_axes) :]):,} tokens"


def _num_devices() -> int:
    """Returns the number of devices that divide the scores."""
    return math.prod(map(num_parts, ("batch", "heads", "sequence")))


def _has_more_tokens(first: JaxprEqn, count: int) -> bool:
    """Returns whether the `first` matmul has over `count` queries, and over `count` keys.

    No axis has a label yet, so any two free axes of its result count as these.
    """
    _, (batch_axes, _) = first.params["dimension_numbers"]
    return sum(size > count for size in shape(first.outvars[0])[len(batch_axes) :]) >= 2


def _longest_plain_sequence() -> int:
    """Returns the number of tokens up to which no kernel is worth it."""
    if is_split("sequence"):
        return 1  # only a kernel exchanges tokens for heads
    # A fused kernel gains from one block of tokens on, and the blockwise one only from several.
    return LONGEST_WHOLE if platform() == "cpu" else BLOCK - 1


def _replace(graph: Graph, region: Region, options: AttentionOptions) -> str | Fallback:
    """Replaces the attention in a `region`. Returns the text of its note.

    If no kernel takes it and its scores do not fit, its own equations run on blocks of queries.
    """
    scores = _scores(graph, region, options)
    try:
        return _replace_by_kernel(graph, region, scores, options)
    except NearMiss as reason:
        if scores.fit():
            raise
        miss = reason
    try:
        replace_by_blocks(graph, region, BLOCK, _num_devices())
    except NearMiss:
        if platform() == "cpu":
            raise
        raise miss from None  # its remedy gives a fused kernel, which needs no blocks
    return _without_kernel("runs blockwise, with its own operations", miss)


def _without_kernel(text: str, miss: NearMiss) -> str | Fallback:
    if platform() == "cpu":  # it has no fused kernel that the user could miss
        return text
    return Fallback(f"{text}, {WITHOUT_KERNEL} {miss}", miss)


def _scores(graph: Graph, region: Region, options: AttentionOptions) -> Scores:
    """Returns what a device would store for the attention in a `region`."""
    first = region.equations[0]
    count = num_side_by_side() * region.size // _num_devices()
    is_long = _has_more_tokens(first, LONGEST_WHOLE)
    if options.is_portable or platform() == "cpu":
        return Scores(count, layers=None, is_long=is_long)
    layers = graph.footprint.layers_like(first, options.has_remat)
    return Scores(count, layers, is_long, graph.footprint.spare_bytes(options.has_remat))


def _replace_by_kernel(
    graph: Graph, region: Region, scores: Scores, options: AttentionOptions
) -> str | Fallback:
    """Replaces an attention by a kernel, and returns the text of its note. Raises NearMiss."""
    softmax = match_softmax(graph, region.equations[0])
    attention = identify_operands(softmax)
    masking = read_terms(graph, attention, softmax.weights.terms)
    match = _Match(
        attention,
        softmax,
        masking,
        copies=_copies_of_heads(graph, attention),
        dtype=_dtype(graph, attention, options),
    )
    kernel, miss = _choose_kernel(graph, match, scores, options)

    inputs = [attention.query.array, attention.key.array, attention.value.array]
    masks = [mask.operand for mask in masking.masks]
    mask_rows = None
    if masks and kernel.skips_keys:  # each block computes its rows, so no whole mask exists
        mask_rows = rows_of_masks(graph, region, attention, masks)
        inputs += [value.atom for value in mask_rows.inputs]
    else:
        inputs += [mask.array for mask in masks]
    text = kernel.describe()
    if masks:
        text += ", with a mask"
    if masking.absorbed < LARGEST_SCORE:
        text += f" (a query that sees no key must have scores within ±{masking.absorbed:g})"
    if masking.bias is not None:
        inputs.append(masking.bias.array)
        text += ", with a bias"
    attend = _in_terms_of_kernel(graph, match, kernel, mask_rows)
    graph.replace(softmax.equations, attend, inputs, [attention.output.array])
    return text if miss is None else _without_kernel(text, miss)


class _Match(NamedTuple):
    """All that a kernel has to know about an attention."""

    attention: Attention
    softmax: Softmax
    masking: Masking
    copies: int
    """How often `jnp.repeat` has copied each head of the keys and the values. The kernel gets each
    one only once, as in grouped-query attention."""
    dtype: jnp.dtype

    @property
    def hidden_slope(self) -> float:
        """The derivative of a hidden score by q·k."""
        return self.softmax.weights.scale if self.masking.is_added else 0


def _copies_of_heads(graph: Graph, attention: Attention) -> int:
    """Returns how many neighboring heads are copies of one, in both the keys and the values."""
    counts = [
        repeats(graph, operand.array, operand.axes.index((label,)))
        if (label,) in operand.axes
        else 1
        for label in attention.heads
        for operand in (attention.key, attention.value)
    ]
    return math.gcd(*counts) if counts else 1


def _dtype(graph: Graph, attention: Attention, options: AttentionOptions) -> jnp.dtype:
    """Returns the dtype in which a kernel gets its arrays."""
    operands = attention.query.array, attention.key.array, attention.value.array
    dtype = jnp.result_type(*(shape_of(operand).dtype for operand in operands))
    if dtype != jnp.float32 or platform() == "cpu":
        return dtype
    # The fused kernels compute the scores in float32, so a mere conversion changes nothing.
    is_lossless = shape_of(attention.value.array).dtype == jnp.bfloat16 and all(
        was_bfloat16(graph, operand) for operand in operands
    )
    rounds = options.bfloat16_attention or is_lossless
    return jnp.dtype(jnp.bfloat16) if rounds else dtype


# The kernel ---------------------------------------------------------------------------------------


def _choose_kernel(
    graph: Graph, match: _Match, scores: Scores, options: AttentionOptions
) -> tuple[Kernel, NearMiss | None]:
    """Returns the best kernel, and the reason if it is no fused one.

    Raises NearMiss if the user's own equations are best. `_replace` may still run them in blocks.
    """
    _check_arithmetic(match)
    attention = match.attention
    call = _call(match)
    num_heads = attention.size(attention.heads + attention.group)
    by_heads = _exchanges_heads(num_heads, call.queries, call.keys)
    facts = Facts(
        call,
        match.dtype,
        platform(),
        scores,
        is_split=is_split("sequence") and not by_heads,
        misfit=_misfit(graph, match, scores, by_heads, options),
    )
    name, obstacle = choose_attention(facts)
    if obstacle is None:
        return Kernel(name, match.softmax.weights.scale, match.masking.band, by_heads), None

    if facts.is_split and obstacle == split_sequence():
        obstacle = _undivided(num_heads, call)
    miss = _miss(facts, obstacle)
    needs_kernel = name == "blocks" or by_heads  # only a kernel exchanges tokens for heads
    blocks = _blockwise_kernel(match, by_heads, scores.is_long) if needs_kernel else None
    if blocks is None:
        raise miss
    return blocks, miss


def _miss(facts: Facts, obstacle: Obstacle) -> NearMiss:
    """Returns an `obstacle` in the words for a user's own model."""
    if facts.platform == "cpu":
        return NearMiss("no fused kernel is faster for so few tokens")
    reason = f"{NAMES[facts.fused]} {obstacle.reason}"
    if facts.dtype != jnp.bfloat16 and not facts.scores.is_long:  # no warning names the option
        reason += ", which the option `bfloat16_attention` would round"
    return NearMiss(reason, obstacle.edit or f"use {obstacle.remedy}")


def _undivided(num_heads: int, call: Call) -> Obstacle:
    """Returns why the devices along `context` cannot exchange their tokens for heads."""
    parts = num_parts("sequence")
    needs = f"needs whole sequences, for which `context` = {parts} must divide"
    for length in (call.queries, call.keys):
        if length % parts:
            edit = f"pad them to {length + -length % parts:,} tokens, and mask the padding"
            return Obstacle(f"{needs} their {length:,} tokens", edit=edit)
    tensor = num_parts("heads")
    heads = f"the {num_heads} heads"
    if tensor > 1:
        heads += f", together with `tensor` = {tensor}"
    edit = (
        f"pad queries, keys and values with zeros to {num_heads + -num_heads % (parts * tensor)} "
        "heads, after repeating any grouped keys and values, and slice the output"
    )
    if num_heads % tensor == 0:
        edit = f"use {setting('mesh.context', math.gcd(num_heads // tensor, parts))}, or {edit}"
    return Obstacle(f"{needs} {heads}", edit=edit)


def _check_arithmetic(match: _Match) -> None:
    """Raises NearMiss if every kernel would change the precision or the dtype of the matmuls."""
    matmuls = match.softmax.equations[0], match.softmax.equations[-1]
    if not all(matmul.params["precision"] in PRECISIONS for matmul in matmuls):
        raise NearMiss(
            "it states a precision of its own",
            "leave out `precision` and `jax_default_matmul_precision` for its matmuls",
        )
    if match.dtype not in DTYPES:
        raise NearMiss(f"no kernel computes in {match.dtype}", "compute it in bfloat16")


def _blockwise_kernel(match: _Match, by_heads: bool, is_long: bool) -> Kernel | None:
    """Returns the kernel "blocks" for an attention, or None if the user's equations are better."""
    masking = match.masking
    if masking.bias is not None:  # the kernel takes none
        return None
    if masking.absorbed < LARGEST_SCORE:  # the user's equations need no bound of the scores
        return None
    num_queries = match.attention.sizes[match.attention.queries]
    # A span is a loop over blocks that read the same keys. With only one, no key is left out.
    skips_keys = masking.band.is_causal and num_spans(num_queries) > 1
    scale = match.softmax.weights.scale
    kernel = Kernel("blocks", scale, masking.band, by_heads, skips_keys)
    if not masking.masks:
        return kernel

    # A whole mask grows with the square of the length, so each block computes its rows of a long
    # one. Sequences that `context` splits get the whole mask all the same.
    reads_whole_mask = not is_long or is_split("sequence")
    if reads_whole_mask:
        return Kernel("blocks", scale, Band(), by_heads)  # the mask includes the band
    # The user's equations in blocks need no whole mask either, so the kernel gains only by skipping
    # keys. On an accelerator, its scores of 32 bits may still move more bytes than the user's.
    return kernel if skips_keys and platform() == "cpu" else None


def _misfit(
    graph: Graph, match: _Match, scores: Scores, by_heads: bool, options: AttentionOptions
) -> Obstacle | None:
    """Returns a reason against a fused kernel that only the traced program shows."""
    masking = match.masking
    if options.is_portable:
        return Obstacle("does not run on other devices")
    if masking.bias is not None and (
        masking.masks or by_heads or not is_repeated(graph, masking.bias, match.attention.batch)
    ):
        return Obstacle(
            "would need a bias as large as the scores", edit=f"{ONE_PRODUCT}, or {NO_BIAS}"
        )
    if masking.absorbed < USUAL_SCORE:
        return Obstacle(
            f"needs a mask that absorbs hidden scores, but it adds only {masking.fill:.3g}",
            edit=ABSORBING_MASK,
        )
    if masking.absorbed < LARGEST_SCORE:
        # A bound of the scores is not worth memory too. A mask is like the scores of one head.
        heads = max(_call(match).heads // num_parts("heads"), 1)
        if not scores._replace(size=scores.size // heads).fit():
            return Obstacle("has no room for the whole mask", edit=ABSORBING_MASK)
    return None


def _call(match: _Match) -> Call:
    """Returns the sizes of a fused kernel. Each device along `context` gets a share of the heads,
    and those of the keys are repeated until the devices divide them."""
    attention = match.attention
    masking = match.masking
    parts = num_parts("sequence")
    return Call(
        batch=attention.size(attention.batch),
        heads=attention.size(attention.heads + attention.group) // parts,
        key_heads=math.lcm(attention.size(attention.heads) // match.copies, parts) // parts,
        queries=attention.sizes[attention.queries],
        keys=attention.sizes[attention.keys],
        width=attention.width,
        is_causal=masking.band.is_causal,
        has_window=masking.band.window is not None,
        has_mask=bool(masking.masks),
        has_bias=masking.bias is not None,
    )


def _exchanges_heads(num_heads: int, num_queries: int, num_keys: int) -> bool:
    """Returns whether `context` divides the tokens, and also the heads that `tensor` leaves."""
    parts = num_parts("sequence")
    divides_heads = num_heads % (parts * num_parts("heads")) == 0
    return parts > 1 and divides_heads and num_queries % parts == 0 and num_keys % parts == 0


# The new program ----------------------------------------------------------------------------------


def _in_terms_of_kernel(
    graph: Graph, match: _Match, kernel: Kernel, mask_rows: Program | None
) -> Callable[..., jax.Array]:
    """Returns the function from the user's arrays to the user's output, in their own axes.

    Its arguments are q, k and v, and then the masks, the bias, or the inputs of `mask_rows`.
    """
    attention = match.attention
    masking = match.masking
    all_heads = attention.heads + attention.group
    query_groups = attention.batch, [attention.queries], all_heads, [FEATURES]
    key_groups = attention.batch, [attention.keys], attention.heads, [FEATURES]

    def attend(q: jax.Array, k: jax.Array, v: jax.Array, *terms: jax.Array) -> jax.Array:
        # -> [batch, tokens, heads, features]
        q = _grouped(attention, q, attention.query, query_groups)
        k = _grouped(attention, k, attention.key, key_groups)
        v = _grouped(attention, v, attention.value, key_groups)
        # Keep one copy of each head.
        by_copy = *k.shape[:2], -1, match.copies, attention.width
        k, v = (x.reshape(by_copy)[..., 0, :] for x in (k, v))
        q, k, v = (x.astype(match.dtype) for x in (q, k, v))
        if masking.bias is not None:
            y = kernel(q, k, v, bias=_by_pairs(attention, terms[0], masking.bias, attention.batch))
        elif not masking.masks:
            y = kernel(q, k, v)
        elif mask_rows is not None:
            y = _attend_by_rows_of_masks(graph, match, mask_rows, q, k, v, terms)
        elif masking.fill is None:  # every query sees a key
            y = kernel(q, k, v, _visible(graph, match, terms))
        elif match.softmax.weights.is_masked_again:
            y = with_zeros_in_hidden_rows(kernel, q, k, v, _visible(graph, match, terms))
        else:
            visible = _visible(graph, match, terms)
            y = with_hidden_rows(kernel, q, k, v, visible, masking.fill, match.hidden_slope)

        # [batch, tokens, heads, features] -> an axis for each label -> the axes of the output
        labels = [label for group in query_groups for label in group if _size(attention, label) > 1]
        order = [label for axis in attention.output.axes for label in axis if label in labels]
        y = y.reshape([_size(attention, label) for label in labels])
        y = y.transpose([*map(labels.index, order)]).reshape(shape(attention.output.array))
        return y.astype(shape_of(attention.output.array).dtype)

    return attend


def _attend_by_rows_of_masks(
    graph: Graph,
    match: _Match,
    mask_rows: Program,
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    mask_inputs: Sequence[jax.Array],
) -> jax.Array:
    """Returns causal attention in blocks, of which each computes its own `mask_rows`."""
    attention = match.attention
    masking = match.masking
    length = query.shape[1]

    def visible(rows: jax.Array, inputs: Sequence[jax.Array]) -> jax.Array:
        masks = run(mask_rows, inputs, Part(size=len(rows), count=length, rows=rows))
        # `_visible` reshapes by the sizes of the labels, and a block has fewer queries.
        sizes = [*attention.sizes]
        sizes[attention.queries] = len(rows)
        of_block = match._replace(attention=attention._replace(sizes=tuple(sizes)))
        return _visible(graph, of_block, masks)

    scale = match.softmax.weights.scale
    reach = masking.band.window or length
    attended = blockwise_attention(query, key, value, visible, mask_inputs, scale, reach=reach)
    if masking.fill is None:
        return attended
    if match.softmax.weights.is_masked_again:
        hidden = jnp.zeros((), query.dtype)
    else:
        hidden = result_of_hidden_rows(query, key, value, masking.fill, match.hidden_slope)
    return jnp.where(sees_any_key(visible, mask_inputs, length), attended, hidden)


def _visible(graph: Graph, match: _Match, arrays: Sequence[jax.Array]) -> jax.Array:
    """Returns which keys each query sees: bool [batch or 1, 1, queries, keys]."""
    attention = match.attention
    visible = []
    for mask, array in zip(match.masking.masks, arrays, strict=True):
        repeated = attention.heads + attention.group
        if is_repeated(graph, mask.operand, attention.batch):
            repeated += attention.batch
        visible.append(_by_pairs(attention, array, mask.operand, repeated) == mask.value_if_visible)
    return reduce(jnp.logical_and, visible)


def _by_pairs(
    attention: Attention, array: jax.Array, term: Labelled, repeated: list[int]
) -> jax.Array:
    """Returns the `array` of a `term` as [batch, heads, queries, keys]. It has size 1 for the
    `repeated` labels, along which the program has only broadcast it."""
    is_repeated_axis = [not {*axis}.isdisjoint(repeated) for axis in term.axes]
    once = array[tuple(slice(1 if flag else None) for flag in is_repeated_axis)]
    axes = [tuple(label for label in axis if label not in repeated) for axis in term.axes]
    full = jnp.broadcast_to(once, [attention.size(axis) for axis in axes])
    all_heads = attention.heads + attention.group
    groups = attention.batch, all_heads, [attention.queries], [attention.keys]
    return _grouped(attention, full, term._replace(axes=axes), groups)


def _grouped(
    attention: Attention, x: jax.Array, operand: Labelled, groups: Sequence[list[int]]
) -> jax.Array:
    """Returns the array `x` of an `operand` with one axis for each of some `groups` of labels.

    The groups [b], [q], [h, g], [d] turn [b, h, g, q, d] into [b, q, h·g, d]. A group whose labels
    the operand lacks gets size 1.
    """
    labels = [label for axis in operand.axes for label in axis]
    present = [[label for label in group if label in labels] for group in groups]
    x = x.reshape([_size(attention, label) for label in labels])
    x = x.transpose([labels.index(label) for group in present for label in group])
    return x.reshape([math.prod(_size(attention, label) for label in group) for group in present])


def _size(attention: Attention, label: int) -> int:
    return attention.width if label == FEATURES else attention.sizes[label]


# A model that calls cuDNN itself ------------------------------------------------------------------


def _split_cudnn(graph: Graph, call: JaxprEqn) -> str:
    """Lets the devices along `context` divide the heads of a user's own `call` of cuDNN."""
    options = call.params["call_jaxpr"].eqns[0].params  # of cuDNN's primitive in JAX's function
    query, key, value, *further = call.invars
    # The `layout` is 0 for [batch, tokens, heads, features], the only order that `Kernel` takes.
    has_option = any(options.get(name) for name in ("dropout_rate", "layout", "score_mod"))
    has_array = any(math.prod(shape(atom)) for atom in further)  # JAX passes empty ones for None
    is_plain = not (has_option or has_array or call.outvars[1:]) and shape(key) == shape(value)
    _, num_queries, num_heads, _ = shape(query)
    if not (is_plain and _exchanges_heads(num_heads, num_queries, shape(key)[1])):
        raise NearMiss("`context` cannot divide its heads, or it has a mask, a bias or dropout")
    band = Band(options["mask_type"].name == "CAUSAL", options["sliding_window_length"])
    kernel = Kernel("cudnn", options["scale"], band, by_heads=True)
    graph.replace([call], lambda *arrays: kernel(*arrays), [query, key, value], call.outvars)
    return kernel.describe()
