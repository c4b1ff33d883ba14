"""Attention keeps its kernel and its plain results on any `context`, and with today's layers."""

from functools import partial
from operator import attrgetter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen

from research import MeshConfig
from research.parallel.jaxprs.rewriting import equations_of, pruned
from research.parallel.kernels import (
    attention_choice,
    attention_division,
    attention_kernel,
    blockwise_attention,
    cudnn_attention,
    cudnn_calls,
)
from research.parallel.kernels.attention_inputs import Band, Gathered, Terms
from research.parallel.kernels.attention_trials import Call
from research.parallel.kernels.custom_kernels import TOLERANCE
from research.parallel.rewrites.attention import replacement as attention
from tests import cudnn_stand_in
from tests.absent_gpus import on_absent_gpu
from tests.cudnn_stand_in import use_stand_in
from tests.parallel.rewrites.test_attention_rewrite import assert_same_results, rewritten

WIDTH = 8
LOWEST = float(jnp.finfo(jnp.float32).min)


@pytest.fixture(autouse=True)
def short_sequences_count_as_long(monkeypatch):
    monkeypatch.setattr(attention, "LONGEST_WHOLE", 8)
    monkeypatch.setattr(attention, "BLOCK", 4)


def same(ids):
    return ids[:, None, :, None] == ids[:, None, None, :]


def like_t5x(ids):
    """Document 0 is padding, which sees nothing."""
    present = linen.make_attention_mask(ids > 0, ids > 0)
    return linen.combine_masks(present, linen.make_attention_mask(ids, ids, jnp.equal)) > 0


def of_keys(flags):
    return flags[:, None, None, :]


def of_queries(flags):
    return flags[:, None, :, None]


def padding(ids):
    return of_keys(ids > 1)


class Layer(NamedTuple):
    """An attention as its author writes it, and its sizes."""

    mask: object = None
    """A function of the documents' ids."""
    is_causal: bool = True
    window: int | None = None
    cap: float | None = None
    has_sinks: bool = False
    is_added: bool = False
    heads: int = 6
    key_heads: int = 2
    tokens: int = 16
    keys: int | None = None
    value_width: int = WIDTH

    def __call__(self, q, k, v, ids):
        return self.attend(q, k, v, self.mask and self.mask(ids))

    def attend(self, q, k, v, mask):
        k, v = (jnp.repeat(x, self.heads // self.key_heads, axis=2) for x in (k, v))
        scores = jnp.einsum("bqhd,bkhd->bhqk", q, k) * 0.4
        if self.cap:
            scores = jnp.tanh(scores / self.cap) * self.cap
        if self.is_causal:
            distance = jnp.arange(self.tokens)[:, None] - jnp.arange(self.tokens)
            band = (distance >= 0) & (distance < (self.window or self.tokens))
            mask = band if mask is None else mask & band
        if mask is not None and self.is_added:
            scores += jnp.where(mask, 0, LOWEST)
        elif mask is not None:
            scores = jnp.where(mask, scores, -1e30)
        if not self.has_sinks:
            return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores), v)
        # This is the form of gpt-oss. The sinks are entries of q, and so get a gradient.
        sinks = jnp.broadcast_to(q[0, 0, :, 0].reshape(1, -1, 1, 1), (*scores.shape[:3], 1))
        scores = jnp.concatenate([scores, sinks], axis=-1)
        weights = jax.nn.softmax(scores - scores.max(-1, keepdims=True))
        return jnp.einsum("bhqk,bkhd->bqhd", weights[..., :-1], v)

    def inputs(self, dtype=np.float32):
        """The first example has contiguous documents, and the second one scattered ones."""
        random = np.random.default_rng(0)
        keys = self.keys or self.tokens
        shapes = (
            (2, self.tokens, self.heads, WIDTH),
            (2, keys, self.key_heads, WIDTH),
            (2, keys, self.key_heads, self.value_width),
        )
        ids = np.stack([3 * np.arange(keys) // keys, random.integers(-1, 4, keys)])
        return *(random.normal(size=shape).astype(dtype) for shape in shapes), np.int32(ids)


def use_library(library, monkeypatch):
    if library == "cuDNN":
        use_stand_in(monkeypatch)
        monkeypatch.setattr(attention_division, "TILE", 2)
        monkeypatch.setattr(cudnn_calls, "MAX_DOCUMENTS", 2)
        monkeypatch.setattr(cudnn_attention, "compute_capability", lambda: 9)
        monkeypatch.setattr(cudnn_attention.jax_internals, "cudnn_version", lambda: 92000)
    if library == "splash attention":
        interpreted = partial(blockwise_attention.splash_attention_with, interpret=True)
        monkeypatch.setattr(attention_kernel, "splash_attention_with", interpreted)
        monkeypatch.setattr(attention, "platform", lambda: "tpu")
        monkeypatch.setattr(attention_choice, "_misfit", lambda *_: None)  # it computes in float32
        monkeypatch.setattr(attention_choice, "obstacle_to_splash", lambda _: None)


LAYERS = {
    "causal": Layer(),
    "all keys": Layer(is_causal=False, tokens=13),
    "other keys": Layer(padding, is_causal=False, keys=11),
    "odd length": Layer(tokens=13),
    "window": Layer(window=3),
    "wide window": Layer(window=7, tokens=15),
    "packed": Layer(same),
    "packed encoder": Layer(same, is_causal=False, tokens=15),
    "packed with padding": Layer(like_t5x, is_added=True, tokens=14),
    "packed in a window": Layer(same, window=6),
    "padding": Layer(padding, is_added=True),
    "padding in a window": Layer(padding, window=4),
    "latent": Layer(padding, is_added=True, value_width=4),
    "wide values": Layer(value_width=16),
    "cap": Layer(cap=2.0),
    "cap with a window and a mask": Layer(padding, window=5, cap=2.0),
    "sinks": Layer(has_sinks=True, window=5),
    "packed sinks": Layer(like_t5x, has_sinks=True),
}
GROUPS = {
    "8x1": ({"context": 8}, 8),
    "2x4": ({"context": 8}, 2),
    "4x2": ({"context": 8}, 4),
    "2x2 with tensor": ({"context": 4, "tensor": 2}, 2),
    "2x2 with data": ({"context": 4, "data": 2}, 2),
    "no context": ({"data": 2, "tensor": 4}, 1),
}
"""A mesh, and the number of groups of heads."""
IN_CI = {
    ("blocks", "packed sinks", "4x2"),
    ("blocks", "other keys", "2x2 with tensor"),
    ("cuDNN", "odd length", "8x1"),
    ("cuDNN", "packed sinks", "2x4"),
    ("cuDNN", "latent", "no context"),
    ("cuDNN", "padding in a window", "2x4"),
    ("blocks", "cap", "4x2"),
}
ALL = [
    (library, layer, groups)
    for library in ("blocks", "cuDNN")
    for layer in LAYERS
    for groups in GROUPS
    if (library, groups) != ("blocks", "no context")
    if library == "blocks" or LAYERS[layer].cap is None
]


def divide_into(head_groups, monkeypatch):
    monkeypatch.setattr(attention_division, "_seconds", lambda _, d: d.head_groups != head_groups)


@pytest.mark.slow_cases(
    "blocks-cap-4x2",
    "cuDNN-latent-no context",
    "blocks-other keys-2x2 with tensor",
    "blocks-packed sinks-4x2",
    "cuDNN-padding in a window-2x4",
    "cuDNN-packed sinks-2x4",
)
@pytest.mark.parametrize(
    ("library", "name", "groups"),
    [case if case in IN_CI else pytest.param(*case, marks=pytest.mark.exhaustive) for case in ALL],
)
def test_each_division_has_the_plain_values_and_gradients(library, name, groups, monkeypatch):
    mesh, head_groups = GROUPS[groups]
    use_library(library, monkeypatch)
    divide_into(head_groups, monkeypatch)
    with jax.set_mesh(MeshConfig(**{"data": 1} | mesh).build()):
        assert_same_results(LAYERS[name], notes := [], LAYERS[name].inputs())
    assert f"runs in {library}" in notes[0].text
    assert ("over `context`" in notes[0].text) == ("context" in mesh)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "layer",
    [
        Layer(same, cap=2.0, has_sinks=True, heads=2, tokens=500, value_width=4),
        Layer(same, window=150, heads=2, tokens=512),
        Layer(is_causal=False, heads=2, tokens=256, keys=200),
    ],
)
def test_splash_attention_has_the_plain_results_in_groups_of_queries(layer, monkeypatch):
    use_library("splash attention", monkeypatch)
    divide_into(2, monkeypatch)
    with jax.set_mesh(MeshConfig(data=2, context=4).build()):
        assert_same_results(layer, notes := [], layer.inputs())
    assert "splash" in notes[0].text and "2 groups of heads and 2 of queries" in notes[0].text


def without_last_key(ids):
    return of_keys(ids.at[:, -1].set(-2) > -2)


@pytest.mark.parametrize(
    "layer",
    [
        Layer(without_last_key, window=2, tokens=15),  # the added queries' windows have no key
        pytest.param(LAYERS["packed in a window"], marks=pytest.mark.exhaustive),
        pytest.param(LAYERS["padding"], marks=pytest.mark.exhaustive),
    ],
)
def test_a_long_mask_is_computed_in_chunks(layer, monkeypatch):
    use_library("cuDNN", monkeypatch)
    for constant, size in (("LARGEST_MASK", 6), ("SMALLEST_CHUNK", 6), ("TILE", 2)):
        monkeypatch.setattr(cudnn_attention, constant, size)
    assert_same_results(layer, notes := [], layer.inputs())
    assert "runs in cuDNN" in notes[0].text
    assert largest_array(rewritten(layer, []), layer.inputs(), with_pairs_of=18) == 0


@pytest.mark.parametrize(
    ("trait", "words"),
    [
        ("has_cap", "2 groups of heads and 4 of queries over `context`, with packed documents"),
        ("has_chunks", "by heads over `context`, with 6 more of zeros, with packed documents"),
        ("is_packed", "2 groups of heads and 4 of queries over `context`, with a mask"),
    ],
)
def test_a_form_that_fails_its_trial_gives_way_to_a_simpler_one(trait, words, monkeypatch):
    monkeypatch.setattr(cudnn_attention, "has_fault", attrgetter(trait))
    layer = Layer(same, heads=2, tokens=16_384)
    with on_absent_gpu("h100", context=8):
        jax.eval_shape(rewritten(layer, notes := []), *layer.inputs(jnp.bfloat16))
    assert "runs in cuDNN" in notes[0].text and notes[0].text.endswith(words)


@pytest.mark.slow_cases("2")
@pytest.mark.parametrize("groups", [2, 3, 4])
def test_all_groups_read_equally_many_chunks_and_all_that_they_see(groups):
    key = jnp.zeros((1, 2 * groups))
    for group in range(groups):
        gathered, _ = Gathered.of(key, key, Terms(), jnp.int32(group), groups)
        readers, places = gathered.pairs()
        own = gathered.own_chunks.tolist()
        found = sorted(zip(gathered.own_chunks[readers], gathered.chunks[places], strict=True))
        assert found == [(q, k) for q in own for k in range(q) if k not in own]
        assert len(found) == 2 * groups - 2


@pytest.mark.parametrize(
    ("context", "heads", "key_heads", "band", "groups"),
    [
        (8, 32, 8, Band(True), (8, 1)),  # the exchange alone sends the least
        (8, 28, 4, Band(True), (4, 2)),  # heads of zeros would add a seventh to the work
        (7, 27, 27, Band(True), (7, 1)),
        (64, 8, 8, Band(True), (8, 8)),
        (8, 32, 8, Band(True, 1024), (1, 8)),  # a border is less than all queries and keys
    ],
)
def test_the_cheapest_division_is_chosen(context, heads, key_heads, band, groups):
    call = Call(1, heads, key_heads, 2**17, 2**17, 128, True, band.window is not None, False)
    with on_absent_gpu("h100", context=context):
        division = attention_division.divide(call, band, is_fused=True)
    assert (division.head_groups, division.query_groups) == groups


def test_heads_of_zeros_repeat_no_more_keys_than_needed():
    heads = attention_division.Heads.fewest(28, 4, groups=8)
    assert (heads.query_heads, heads.key_heads) == (32, 8)


def largest_array(function, arrays, with_pairs_of):
    """Returns the size of the largest array in the gradient with two axes of this length."""
    program = jax.make_jaxpr(jax.grad(lambda *x: function(*x).sum(), (0, 1, 2)))(*arrays)
    results = (v.aval for each in equations_of(pruned(program.jaxpr)[0]) for v in each.outvars)
    return max((x.size for x in results if x.shape.count(with_pairs_of) > 1), default=0)


def in_layers(layer, q, k, v, ids):
    """The mask is computed once, and passes through a scan, a checkpoint and a call."""
    mask = layer.mask(ids)
    block = jax.checkpoint(lambda x, _: (jax.jit(layer.attend)(x, k, v, mask), None))
    return jax.lax.scan(block, q, length=2)[0]


@pytest.mark.exhaustive
def test_a_mask_from_outside_of_the_layers_has_the_plain_results(monkeypatch):
    use_library("cuDNN", monkeypatch)
    layer = Layer(like_t5x)
    assert_same_results(partial(in_layers, layer), notes := [], layer.inputs())
    assert notes[0].text.endswith("with packed documents")


@pytest.mark.slow_cases("1")
@pytest.mark.parametrize("context", [1, 8])
def test_packed_documents_have_no_array_of_all_pairs_of_tokens(context):
    layer = Layer(same, tokens=1024)
    model = partial(in_layers, layer)
    arrays = layer.inputs(jnp.bfloat16)
    with on_absent_gpu("h100", context=context):
        assert largest_array(model, arrays, with_pairs_of=1024) > 0
        assert largest_array(rewritten(model, []), arrays, with_pairs_of=1024) == 0


def with_either_flag(ids):
    flags = of_queries(ids > 0)
    return (same(ids) & flags) | (same(ids) & flags[:1])


MASKS = {
    "not different": (lambda ids: ~(of_queries(ids) != of_keys(ids)), True),
    "padding by its id": (lambda ids: same(ids) & (of_keys(ids) != 0), True),
    "padded queries": (lambda ids: same(ids) & of_queries(ids[:, ::-1] > 0), True),
    "other padding of keys": (lambda ids: same(ids) & of_keys(ids[:, ::-1] > 0), False),
    "different": (lambda ids: ~same(ids), False),
    "or": (lambda ids: same(ids) | of_keys(ids == 0), False),
    "ordered": (lambda ids: of_queries(ids) >= of_keys(ids), False),
    "two arrays": (lambda ids: of_queries(ids) == of_keys(ids[:, ::-1]), False),
    "ids of another example": (lambda ids: of_queries(ids) == of_keys(ids[:1]), False),
    "two comparisons": (lambda ids: same(ids) & same(ids[:, ::-1]), False),
    "documents of the second example": (lambda ids: (mask := same(ids)) & mask[1:], False),
    "either of two flags": (with_either_flag, False),
    "with a hole": (lambda ids: same(ids) & ~jnp.eye(16, k=-2, dtype=bool), False),
}


@pytest.mark.parametrize("name", MASKS)
def test_only_a_mask_of_documents_is_packed(name):
    mask, is_packed = MASKS[name]
    layer = Layer(mask)
    with on_absent_gpu("h100"):
        jax.eval_shape(rewritten(layer, notes := []), *layer.inputs(jnp.bfloat16))
    assert notes[0].text.endswith("with packed documents" if is_packed else "with a mask")


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MASKS)
def test_masks_that_resemble_documents_have_their_plain_results(name, monkeypatch):
    use_library("cuDNN", monkeypatch)
    layer = Layer(MASKS[name][0])
    assert_same_results(layer, [], layer.inputs())


@pytest.mark.exhaustive
def test_examples_under_vmap_keep_their_gradients(monkeypatch):
    use_library("cuDNN", monkeypatch)
    layer = Layer(same, has_sinks=True)

    def gradients(function):
        return jax.vmap(jax.grad(lambda *x: jnp.sin(function(*x)).sum()))

    arrays = [np.stack([x, x[::-1]]) for x in layer.inputs()]
    found, expected = (jax.jit(gradients(f))(*arrays) for f in (rewritten(layer, []), layer))
    np.testing.assert_allclose(found, expected, atol=2e-5)  # sums of float32 in another order


TRIALS = {
    "packed": {"is_packed": True, "has_chunks": True, "has_sinks": True},
    "masked": {"has_mask": True, "has_window": True, "has_chunks": True},
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", TRIALS)
def test_a_right_kernel_passes_the_trial_of_each_form(name, monkeypatch):
    use_stand_in(monkeypatch)
    call = Call(1, 4, 2, 512, 512, 16, True, False, False, value_width=8)._replace(**TRIALS[name])
    assert cudnn_attention.trial_of(call).difference() < TOLERANCE


@pytest.mark.exhaustive
@pytest.mark.parametrize("window", [False, True])
def test_splash_attention_passes_the_trial_of_each_form(window, monkeypatch):
    interpreted = partial(blockwise_attention.splash_attention_with, interpret=True)
    monkeypatch.setattr(blockwise_attention, "splash_attention_with", interpreted)
    traits = {"is_packed": True, "has_chunks": not window, "has_sinks": True, "has_cap": True}
    call = Call(1, 4, 2, 512, 512, 16, True, window, False, value_width=8, **traits)
    assert blockwise_attention.obstacle_to_splash(call) is None


def with_binary_logarithm(*arguments, **options):
    return cudnn_stand_in.attention(*arguments, base=2, **options)


def with_one_document(query, key, value, mask_type, q_seqlen, kv_seqlen, **options):
    lengths = {"q_seqlen": q_seqlen.at[:, 1:].set(0), "kv_seqlen": kv_seqlen.at[:, 1:].set(0)}
    return cudnn_stand_in.attention(query, key, value, mask_type, **lengths, **options)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kernel", "trait"),
    [
        (with_binary_logarithm, "has_sinks"),
        (with_binary_logarithm, "has_chunks"),
        (with_one_document, "is_packed"),
    ],
)
def test_a_kernel_with_other_habits_fails_its_trial(kernel, trait, monkeypatch):
    monkeypatch.setattr(cudnn_attention.jax_internals, "cudnn_attention", kernel)
    call = Call(1, 4, 2, 512, 512, 16, False, False, False)
    call = call._replace(is_causal=trait == "has_chunks", **{trait: True})
    trial = cudnn_attention.trial_of(call)
    assert not trial.difference() <= TOLERANCE  # it may be NaN
