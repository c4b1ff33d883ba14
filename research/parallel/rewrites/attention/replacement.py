"""Gives attention in a traced program a kernel that stores no scores: cuDNN, splash or blockwise.

    s = where(causal, einsum("bqhd,bkhd->bhqk", q, k) * 0.125, -1e9)     as written
    y = einsum("bhqk,bkhd->bqhd", softmax(s), v)

    y = kernel(q, k, v, is_causal=True, scale=0.125)                     afterwards

`find_attention` is the entry, and `_replace_by_kernel` has the steps:

    match_softmax          follows the scores to the second matmul      pattern.py
    identify_operands      finds q, k and v, and labels their axes      pattern.py
    read_terms             finds a band, documents, formulas, a bias    terms.py
    _choose_kernel         states the facts that decide on a kernel     attention_choice.py
    divide                 divides it over `context`                    attention_division.py
    _in_terms_of_kernel    moves the user's axes to the kernel's        axes.py

An attention has one of four outcomes. Its note says which:

    runs in cuDNN, or in splash attention       a *fused* kernel of a GPU or a TPU
    runs in blocks                              our kernel, `kernels/blockwise_attention.py`
    runs blockwise, with its own operations     the user's equations, `blocks.py`
    stays as it is written                      a near miss, or its scores fit

A long attention without the fused kernel of its accelerator also gets a warning, with a remedy.

`num_parts` and `is_split` take the logical axes of `layout.py`. The mesh axis `context` splits
"sequence", and `tensor` splits "heads".
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from research.errors import UserError
from research.hosts.system.jax_internals import scopes_of
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.rewriting import JAX, shape_of, with_nested
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.attention_choice import (
    NAMES,
    NO_BIAS,
    ONE_PRODUCT,
    Facts,
    Obstacle,
    Scores,
    Wanted,
    choose_attention,
    has_fused_kernel,
    refusal,
)
from research.parallel.kernels.attention_division import Division, divide
from research.parallel.kernels.attention_inputs import Form, Mask, Operands, Terms
from research.parallel.kernels.attention_kernel import Kernel
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.blockwise_attention import (
    BLOCK,
    LONGEST_WHOLE,
    num_spans,
    sees_any_key,
)
from research.parallel.kernels.cudnn_attention import chunk_for_mask, takes_documents
from research.parallel.rewrites.attention.axes import by_pairs, grouped, in_axes_of_output
from research.parallel.rewrites.attention.blocks import replace_by_blocks
from research.parallel.rewrites.attention.hidden_rows import result_of_hidden_rows
from research.parallel.rewrites.attention.mask_formulas import arrays_of_leaves, inputs_of, mask_of
from research.parallel.rewrites.attention.masks import repeats
from research.parallel.rewrites.attention.pattern import (
    DTYPES,
    FEATURES,
    VALUE_FEATURES,
    Attention,
    Labelled,
    Softmax,
    identify_operands,
    match_softmax,
)
from research.parallel.rewrites.attention.terms import (
    LARGEST_SCORE,
    Masking,
    is_repeated,
    read_terms,
    was_bfloat16,
)
from research.parallel.rewrites.attention.user_cudnn import divide_over_context
from research.parallel.rewrites.patterns import (
    Costly,
    Fallback,
    NearMiss,
    PatternGraph,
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
    wanted: Wanted | None = None
    """The kernel that the attention at hand is `asking_for`, if it asks for any."""


DEFAULTS = AttentionOptions()


def asking_for(kernel: Wanted, attend: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Returns `attend`, whose attention gets this `kernel` even if it is short.

    The rewrite raises UserError if a fused kernel that is named does not apply.
    """
    # A run on CPUs does not even search a small model for its attention.
    if kernel in NAMES and platform() == "cpu" and not OUTERMOST.value.is_plain:
        raise refusal(kernel, Obstacle("does not run on a CPU"))
    return jax.named_call(attend, name=f"wants_{kernel}")


def _wanted_by(equation: JaxprEqn) -> Wanted | None:
    scopes = scopes_of(equation).split("/")
    return next((kernel for kernel in get_args(Wanted) if f"wants_{kernel}" in scopes), None)


def find_attention(
    graph: PatternGraph, first: JaxprEqn, options: AttentionOptions = DEFAULTS
) -> Replacement | None:
    """Returns a replacement if attention over a long sequence may begin at the `first` equation.

    This test is cheap, and keeps other matmuls from getting a note.
    """
    if is_split("sequence") and is_call_of(first, f"_dot_product_attention at {JAX}"):
        return partial(divide_over_context, graph, first)  # the model calls cuDNN itself
    if not sums_products(first):
        return None
    options = options._replace(wanted=_wanted_by(first))
    _, (batch_axes, _) = first.params["dimension_numbers"]
    origins = [graph.origin(operand) for operand in first.invars]
    # With one example and one head, `@` squeezes both batch dimensions away.
    is_squeezed = all(isinstance(e, JaxprEqn) and e.primitive.name == "squeeze" for e in origins)
    if not (batch_axes or is_squeezed):
        return None
    if not _has_more_tokens(first, _longest_plain_sequence(options)):
        return None
    readers = graph.large_readers(first)
    if any(reader in graph.edits for reader in readers):
        return None  # a second matmul into the same scores, as for relative positions
    # A softmax needs an `exp` and a sum. They may lie in a call, such as a user's own `jit`.
    if not {"exp", "reduce_sum"} <= {each.primitive.name for each in with_nested(readers)}:
        return None
    region = Region.after(graph, first)
    replace = partial(_replace, graph, region, options)
    subject = _subject_of_warning(graph, first, options)
    return Costly(replace, "scores", region.gigabytes(_num_devices()), subject)


def _subject_of_warning(graph: PatternGraph, first: JaxprEqn, options: AttentionOptions) -> str:
    """Returns the name of an attention that is slow without a fused kernel, and "" for others."""
    is_long = _has_more_tokens(first, LONGEST_WHOLE) and has_fused_kernel(platform())
    expects_kernel = options.wanted == "auto" and was_bfloat16(graph, first.invars[0])
    is_accepted = options.is_portable or options.wanted == "xla" or platform() == "cpu"
    if is_accepted or not (is_long or expects_kernel):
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


def _longest_plain_sequence(options: AttentionOptions) -> int:
    """Returns the number of tokens up to which no kernel is worth it."""
    if is_split("sequence"):
        return 1  # only a kernel exchanges tokens for heads
    if options.wanted in NAMES or (options.wanted and platform() == "gpu"):
        return 1  # it is known to be an attention, so no other matmul gets a note
    # A fused kernel gains from one block of tokens on, and the blockwise one only from several.
    return LONGEST_WHOLE if platform() == "cpu" else BLOCK - 1


def _replace(graph: PatternGraph, region: Region, options: AttentionOptions) -> str | Fallback:
    """Replaces the attention in a `region`. Returns the text of its note.

    If no kernel takes it and its scores do not fit, its own equations run on blocks of queries.
    """
    scores = _scores(graph, region, options)
    try:
        return _replace_by_kernel(graph, region, scores, options)
    except NearMiss as reason:
        if options.wanted in NAMES:
            raise UserError(
                f"--model.attention {options.wanted} does not apply, because {reason}: use "
                "--model.attention auto"
            ) from None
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


def _scores(graph: PatternGraph, region: Region, options: AttentionOptions) -> Scores:
    """Returns what a device would store for the attention in a `region`."""
    first = region.equations[0]
    count = num_side_by_side() * region.size // _num_devices()
    is_long = _has_more_tokens(first, LONGEST_WHOLE)
    if options.is_portable or platform() == "cpu" or options.wanted == "xla":
        return Scores(count, layers=None, is_long=is_long)
    layers = graph.footprint.layers_like(first, options.has_remat)
    return Scores(count, layers, is_long, graph.footprint.spare_bytes(options.has_remat))


def _replace_by_kernel(
    graph: PatternGraph, region: Region, scores: Scores, options: AttentionOptions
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
    _check_terms(graph, match)
    kernel, is_packed, miss = _choose_kernel(graph, match, scores, options)

    inputs = [attention.query.array, attention.key.array, attention.value.array]
    text = kernel.describe()
    if masking.masks:
        text += ", with packed documents" if is_packed else ", with a mask"
    if match.of_heads is not None:
        inputs.append(match.of_heads.array)
        text += ", with a bias" if masking.bias else ", with sinks"
    inputs += inputs_of(masking.formulas)
    attend = _in_terms_of_kernel(match, kernel, is_packed)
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
    def sinks(self) -> Labelled | None:
        sinks = self.softmax.weights.sinks
        return sinks and sinks.operand

    @property
    def of_heads(self) -> Labelled | None:
        """The bias or the sinks. No kernel takes both."""
        return self.masking.bias or self.sinks

    @property
    def hides_to_zero(self) -> bool:
        """Whether a query that sees no key has the output 0. A sink takes all its weight."""
        return self.softmax.weights.is_masked_again or self.sinks is not None

    @property
    def absorbed(self) -> float:
        """The bound of the scores up to which a query that sees no key keeps its plain result."""
        return math.inf if self.sinks is not None else self.masking.absorbed

    @property
    def hidden_slope(self) -> float:
        """The derivative of a hidden score by q·k."""
        return self.softmax.weights.scale if self.masking.is_added else 0


def _check_terms(graph: PatternGraph, match: _Match) -> None:
    """Raises NearMiss if no kernel takes the cap or the sinks together with the other terms."""
    attention = match.attention
    masking = match.masking
    weights = match.softmax.weights
    is_special = weights.cap or match.sinks or attention.width > attention.value_width
    if masking.bias is not None and is_special:
        raise NearMiss("it has a bias beside a cap, sinks or narrow values", NO_BIAS)
    if match.sinks and not is_repeated(graph, match.sinks, [*attention.batch, attention.queries]):
        raise NearMiss("its sinks may differ between queries", "give each head one sink")
    if weights.cap and masking.fill is not None and masking.is_added and not match.hides_to_zero:
        # The gradient of such a query would depend on each of its scores.
        raise NearMiss(
            "it adds a mask to capped scores, which may hide all keys from a query",
            "apply the mask as booleans in `jnp.where`",
        )


def _copies_of_heads(graph: PatternGraph, attention: Attention) -> int:
    """Returns how many neighboring heads are copies of one, in both the keys and the values."""
    counts = [
        repeats(graph, operand.array, operand.axes.index((label,)))
        if (label,) in operand.axes
        else 1
        for label in attention.heads
        for operand in (attention.key, attention.value)
    ]
    return math.gcd(*counts) if counts else 1


def _dtype(graph: PatternGraph, attention: Attention, options: AttentionOptions) -> jnp.dtype:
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


class _Choice(NamedTuple):
    """The kernel of an attention."""

    kernel: Kernel
    is_packed: bool = False
    """Whether it gets the documents, and not the mask."""
    miss: NearMiss | None = None
    """The reason if it is no fused kernel."""


def _choose_kernel(
    graph: PatternGraph, match: _Match, scores: Scores, options: AttentionOptions
) -> _Choice:
    """Returns the best kernel.

    Raises NearMiss if the user's own equations are best. `_replace` may still run them in blocks.
    """
    _check_precision(match)
    if match.dtype not in DTYPES:
        raise NearMiss(f"no kernel computes in {match.dtype}", "compute it in bfloat16")
    weights = match.softmax.weights
    band = match.masking.band
    form = Form(weights.scale, band, weights.cap)
    call = _call(match)
    in_blocks = divide(call, band, is_fused=False)
    # The tokens of a short attention, as in Swin's windows, are rarely those that `context` splits.
    is_short = min(call.queries, call.keys) < BLOCK and options.wanted is None
    if in_blocks and in_blocks.by_heads().is_padded and is_short:
        raise NearMiss("it is short, and its heads or tokens would need padding for `context`")

    misfit = _misfit(graph, match, scores, options)
    wanted = options.wanted or "auto"
    for division, on_device in _fused_forms(match, scores.is_long):
        facts = Facts(on_device, match.dtype, platform(), scores, wanted, misfit)
        name, obstacle = choose_attention(facts)
        if name in NAMES:
            return _Choice(Kernel(name, form, division), on_device.is_packed)

    obstacle = obstacle or Obstacle("is switched off")
    if wanted in NAMES:
        raise refusal(wanted, obstacle)
    if options.wanted:  # its layer has settings, so the user need not edit it
        obstacle = obstacle._replace(edit="")
    miss = _miss(facts, obstacle)
    needs_kernel = name == "blocks" or is_split("sequence")  # only a kernel divides the attention
    if not (needs_kernel and _gains_from_blocks(match, scores.is_long)):
        raise miss
    return _Choice(Kernel("blocks", form, in_blocks), miss=miss)


def _fused_forms(match: _Match, is_long: bool) -> Iterator[tuple[Division | None, Call]]:
    """Yields the divisions for a fused kernel, with the call on each device, the best one first.

    The later ones ask less of the kernel, and so may pass a trial that an earlier one has failed.
    """
    band = match.masking.band
    is_tpu = platform() == "tpu"
    calls = [_call(match)]
    if match.masking.packing is not None:
        calls.insert(0, calls[0]._replace(has_mask=False, is_packed=True))
    for call in calls:
        best = divide(call, band, is_fused=True)
        for division in [best, best.by_heads()] if best and best.is_balanced else [best]:
            on_device = division.on_device() if division else call
            if call.has_mask and chunk_for_mask(on_device.queries, band):
                on_device = on_device._replace(has_chunks=True)
            # A short mask costs less than sorting the tokens.
            if not call.is_packed or is_tpu or (is_long and takes_documents(on_device)):
                yield division, on_device


def _miss(facts: Facts, obstacle: Obstacle) -> NearMiss:
    """Returns an `obstacle` in the words of a note."""
    if facts.platform == "cpu":
        return NearMiss("no fused kernel is faster for so few tokens")
    reason = f"{NAMES[facts.fused]} {obstacle.reason}"
    if facts.dtype != jnp.bfloat16 and not facts.scores.is_long:  # no warning names the option
        reason += ", which the option `bfloat16_attention` would round"
    return NearMiss(reason, obstacle.edit or f"use {obstacle.remedy}")


def _check_precision(match: _Match) -> None:
    """Raises NearMiss if every kernel would change the precision of the matmuls."""
    matmuls = match.softmax.equations[0], match.softmax.equations[-1]
    kept = *PRECISIONS, _default_precision()
    if not all(matmul.params["precision"] in kept for matmul in matmuls):
        raise NearMiss(
            "it states a precision of its own",
            "leave out `precision` and `jax.default_matmul_precision` for its matmuls",
        )


def _default_precision() -> jax.lax.PrecisionLike:
    """Returns the precision of a matmul that states none, and so of those in our kernels."""
    vector = jax.ShapeDtypeStruct((1,), jnp.float32)
    [matmul] = make_jaxpr(jax.lax.dot)(vector, vector).eqns
    precision: jax.lax.PrecisionLike = matmul.params["precision"]
    return precision


def _gains_from_blocks(match: _Match, is_long: bool) -> bool:
    """Returns whether the kernel "blocks" is better for an attention than the user's equations."""
    masking = match.masking
    if masking.bias is not None:  # the kernel takes none
        return False
    if match.absorbed < LARGEST_SCORE:  # the user's equations need no bound of the scores
        return False
    is_plain = not (match.softmax.weights.cap or match.sinks or (masking.masks and is_long))
    if is_plain or is_split("sequence"):
        return True
    # The user's equations in blocks need no whole mask either, so the kernel gains only by skipping
    # keys. A span is a loop over blocks that read the same keys, so one span skips none.
    num_queries = match.attention.sizes[match.attention.queries]
    skips_keys = masking.band.is_causal and num_spans(num_queries) > 1
    # On an accelerator, the kernel's scores of 32 bits may still move more bytes than the user's.
    return skips_keys and platform() == "cpu"


def _misfit(
    graph: PatternGraph, match: _Match, scores: Scores, options: AttentionOptions
) -> Obstacle | None:
    """Returns a reason against a fused kernel that only the traced program shows."""
    masking = match.masking
    if options.is_portable:
        return Obstacle("does not run on other devices")
    if masking.bias is not None and (
        masking.masks
        or is_split("sequence")
        or not is_repeated(graph, masking.bias, match.attention.batch)
    ):
        return Obstacle(
            "would need a bias as large as the scores", edit=f"{ONE_PRODUCT}, or {NO_BIAS}"
        )
    if match.absorbed < LARGEST_SCORE:
        return Obstacle(
            f"needs a mask that absorbs hidden scores, but it adds only {masking.fill:.3g}",
            edit=ABSORBING_MASK,
        )
    return None


def _call(match: _Match) -> Call:
    """Returns the sizes and the form of the whole attention."""
    attention = match.attention
    masking = match.masking
    return Call(
        batch=attention.size(attention.batch),
        heads=attention.size(attention.heads + attention.group),
        key_heads=attention.size(attention.heads) // match.copies,
        queries=attention.sizes[attention.queries],
        keys=attention.sizes[attention.keys],
        width=attention.width,
        is_causal=masking.band.is_causal,
        has_window=masking.band.window is not None,
        has_mask=bool(masking.masks),
        has_bias=masking.bias is not None,
        value_width=None if attention.value_width == attention.width else attention.value_width,
        has_cap=match.softmax.weights.cap is not None,
        has_sinks=match.sinks is not None,
    )


# The new program ----------------------------------------------------------------------------------


def _in_terms_of_kernel(match: _Match, kernel: Kernel, is_packed: bool) -> Callable[..., jax.Array]:
    """Returns the function from the user's arrays to the user's output, in their own axes.

    Its arguments are q, k and v, then any bias or sinks, and then the inputs of the masks.
    """
    attention = match.attention
    all_heads = attention.heads + attention.group
    query_groups = attention.batch, [attention.queries], all_heads
    key_groups = attention.batch, [attention.keys], attention.heads

    def attend(q: jax.Array, k: jax.Array, v: jax.Array, *others: jax.Array) -> jax.Array:
        # -> [batch, tokens, heads, features]
        q = grouped(attention, q, attention.query.axes, [*query_groups, [FEATURES]])
        k = grouped(attention, k, attention.key.axes, [*key_groups, [FEATURES]])
        v = grouped(attention, v, attention.value.axes, [*key_groups, [VALUE_FEATURES]])
        # Keep one copy of each head.
        k, v = (x.reshape(*x.shape[:2], -1, match.copies, x.shape[3])[..., 0, :] for x in (k, v))
        q, k, v = (x.astype(match.dtype) for x in (q, k, v))
        terms = Terms()
        if match.masking.bias is not None:
            terms = Terms(bias=by_pairs(attention, others[0], match.masking.bias, attention.batch))
        elif match.sinks is not None:
            sinks = by_pairs(
                attention, others[0], match.sinks, [*attention.batch, attention.queries]
            )
            terms = Terms(sinks=sinks[:, :, 0, 0])
        if match.masking.masks:
            mask_inputs = others if match.of_heads is None else others[1:]
            y = _attend_with_masks(match, kernel, is_packed, Operands(q, k, v), terms, mask_inputs)
        else:
            y = kernel(Operands(q, k, v), terms)

        return in_axes_of_output(attention, y, query_groups)

    return attend


def _attend_with_masks(
    match: _Match,
    kernel: Kernel,
    is_packed: bool,
    operands: Operands,
    terms: Terms,
    mask_inputs: Sequence[jax.Array],
) -> jax.Array:
    """Returns the attention with its masks, and the plain result for queries that see no key."""
    masking = match.masking
    packing = masking.packing
    query, key, value = operands
    arrays = arrays_of_leaves(match.attention, masking.formulas, mask_inputs)
    mask = mask_of(masking.masks, masking.formulas, arrays)
    if packing is not None and is_packed:
        terms = terms._replace(documents=packing.documents(arrays))
    if masking.fill is None:  # every query sees a key
        return kernel(operands, terms if is_packed else terms._replace(mask=mask))

    if packing is not None:
        sees_key = packing.sees_any_key(arrays)
    else:
        sees_key = _sees_any_key(mask, query.shape[1], key.shape[1])
    if not is_packed:  # the unused results then have finite gradients
        terms = terms._replace(mask=mask.showing_all_to(~sees_key))
    if match.hides_to_zero:
        hidden = jnp.zeros((), query.dtype)
    else:
        hidden = result_of_hidden_rows(query, key, value, masking.fill, match.hidden_slope)
    return jnp.where(sees_key[:, :, None, None], kernel(operands, terms), hidden)


def _sees_any_key(mask: Mask, num_queries: int, num_keys: int) -> jax.Array:
    """Returns whether each query sees a key, [batch or 1, queries]."""
    if platform() == "cpu" and num_queries > LONGEST_WHOLE:  # its compiler would store the mask
        return sees_any_key(mask, num_queries, num_keys)
    sees_key = mask.array(num_queries, num_keys).any(axis=(1, 3))
    if is_split("sequence") and num_queries % num_parts("sequence") == 0:
        return jax.lax.with_sharding_constraint(sees_key, jax.P(jax.P.UNCONSTRAINED, "context"))
    return sees_key
