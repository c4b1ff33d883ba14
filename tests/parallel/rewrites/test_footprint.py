"""Scores and logits stay whole only where a device has room for them. These tests only trace."""

from functools import partial

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

from research import TransformerConfig
from research.models import Specification
from research.parallel.jaxprs.rewriting import with_rewrites
from research.parallel.kernels.choices import TARGET
from research.parallel.rewrites.logits import MAX_LOGITS
from research.parallel.rewrites.order import RewriteSettings, rewrites_for
from tests.absent_gpus import on_absent_gpu

SETTINGS = RewriteSettings(False, False, attention=True, experts=False, max_logits=MAX_LOGITS)
MEMORY = 80e9  # a quarter is 20 GB
HEADS = 16


def array(*shape, dtype=jnp.bfloat16):
    return jax.ShapeDtypeStruct(shape, dtype)


def note_of(function, weights, x, fsdp=1, **settings):
    notes = []

    def trace(weights, x):
        rewrites = rewrites_for(SETTINGS._replace(**settings), notes)
        with_rewrites(partial(function, weights, x), weights, rewrites, notes)

    with on_absent_gpu("h100", fsdp=fsdp), TARGET.changed(absent_memory=MEMORY):
        jax.eval_shape(trace, weights, x)
    [text] = {note.text for note in notes}
    return text


def attend(x, change=jnp.sin):  # no fused kernel has a sine
    scores = change(jnp.einsum("bqhd,bkhd->bhqk", x, x).astype(jnp.float32))
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores).astype(x.dtype), x)


def scanned(x, layer=attend, length=8):
    return jax.lax.scan(lambda x, _: (layer(x), None), x, length=length)[0]


SAVES_DOTS = jax.checkpoint_policies.dots_saveable
MODELS = {
    "4 layers": (partial(scanned, length=4), True),
    "8 layers": (scanned, False),
    "4 pairs": (partial(scanned, layer=lambda x: attend(attend(x)), length=4), False),
    "remat": (partial(scanned, layer=jax.checkpoint(attend)), True),
    "saved dots": (partial(scanned, layer=jax.checkpoint(attend, policy=SAVES_DOTS)), False),
    "remat of all": (jax.checkpoint(scanned), False),
}


@pytest.mark.parametrize(("batch", "length"), [(4, 2048), (64, 512)])
@pytest.mark.parametrize("name", MODELS)
def test_blocks_depend_on_the_scores_of_all_live_layers(name, batch, length):
    """A layer has 2²⁸ scores, which count as 3.2 GB."""
    model, fits = MODELS[name]
    text = note_of(lambda _, x: model(x), (), array(batch, length, HEADS, 8))
    assert ("stays as it is" if fits else "runs blockwise") in text


@pytest.mark.parametrize(("weights", "form"), [(10**9, "stays"), (5 * 10**9, "runs blockwise")])
def test_long_scores_leave_a_full_device_alone(weights, form):
    """With gradients and Adam, the weights take 16 or 80 GB."""
    x = array(4, 2048, HEADS, 8)
    w = array(1000, weights // 1000)
    assert form in note_of(lambda w, x: scanned(x * w.sum()), w, x, has_remat=True)


@pytest.mark.parametrize(("remat", "form"), [("none", "in blocks"), ("narrow_dots", "stays")])
def test_the_layers_of_our_transformer_count_too(remat, form):
    config = TransformerConfig(layers=8, width=HEADS * 8, heads=HEADS, remat=remat)
    model = nnx.eval_shape(lambda: config.build(Specification((512,), 8), nnx.Rngs(0)))
    graph, weights = nnx.split(model)
    tokens = array(64, 512, dtype=jnp.int32)
    assert form in note_of(lambda w, x: nnx.merge(graph, w, copy=True)(x), weights, tokens)


TERMS = {
    "parameter": lambda w, x: w[None],
    "slopes": lambda w, x: w * jnp.arange(2048),
    "padding": lambda w, x: jnp.where(x[:, None, None, :, 0, 0] > 0, 0, -1e9),
}


@pytest.mark.parametrize(
    ("term", "batch", "words"),
    [
        ("parameter", 64, "runs in cuDNN, with a bias"),
        ("parameter", 256, "gradients of all scores"),  # 2 bytes for each are 34 GB
        ("slopes", 64, "no learned table"),
        ("padding", 64, "needs a mask that absorbs hidden scores"),
    ],
)
def test_cudnn_takes_a_long_bias_if_it_has_room(term, batch, words):
    def model(w, x):
        return attend(x, lambda scores: scores + TERMS[term](w, x))

    w = array(HEADS, 2048, 2048, dtype=jnp.float32)
    assert words in note_of(model, w, array(batch, 2048, HEADS, 8))


def normalizers(w, x):
    return jax.nn.logsumexp((x @ w).astype(jnp.float32), -1)


def by_example(w, x):
    return jnp.tanh(normalizers(w, x).sum(1)).sum()


@pytest.mark.parametrize(
    ("loss", "batch", "max_logits", "words"),
    [
        (lambda w, x: normalizers(w, x).sum(), 4, MAX_LOGITS, "runs in 4 chunks"),
        (by_example, 4, MAX_LOGITS, "its logits fit"),  # three copies take 13 GB
        (by_example, 8, MAX_LOGITS, "runs in 8 chunks"),
        (by_example, 4, MAX_LOGITS // 2, "runs in 8 chunks"),
        (lambda w, x: jax.nn.logsumexp(jax.jit(lambda: x @ w)(), -1), 4, MAX_LOGITS, "same `jit`"),
        (lambda w, x: jax.nn.softmax(x @ w) @ w.T, 4, MAX_LOGITS, "another matmul"),
        (lambda w, x: jax.nn.logsumexp(w.T @ x.mT, 1), 4, MAX_LOGITS, "not written as"),
        (lambda w, x: normalizers(w, jax.nn.elu(x @ w) @ w.T).sum(), 4, MAX_LOGITS, "4 chunks"),
    ],
    ids=["sum", "fits", "too large", "own limit", "jit", "matmul", "transposed", "after an MLP"],
)
def test_a_large_head_gets_chunks_or_a_reason(loss, batch, max_logits, words):
    assert words in note_of(loss, array(64, 2**17), array(batch, 4096, 64), max_logits=max_logits)


@pytest.mark.parametrize(("weights", "chunks"), [(10**6, 4), (10**10, 8)])
def test_smaller_chunks_make_room_for_a_gathered_head_on_a_full_device(weights, chunks):
    def loss(w, x):
        return normalizers(w["head"], x * w["others"].sum()).sum()

    w = {"head": array(64, 2**17), "others": array(1000, weights // 1000)}
    assert f"in {chunks} chunks" in note_of(loss, w, array(8, 4096, 64), fsdp=2)
