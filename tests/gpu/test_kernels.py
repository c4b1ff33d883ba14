"""Each kernel is in the step's program, and has the gradients of plain JAX in float32."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.parallel.kernels import attention_choice, cudnn_attention
from research.parallel.rewrites.attention import replacement
from research.parallel.spmd.compilation import AMPERE, BLACKWELL, HOPPER
from tests.gpu.device import (
    CAPABILITY,
    NIGHTLY,
    ON_GPU,
    largest_error,
    needs,
    operations,
    precisely,
    size,
)

BATCH, TOKENS, WIDTH, WORDS = size((6, 1024, 512, 32_768), (3, 160, 256, 512))
EXPERTS = 8

RANDOM = np.random.default_rng(0)
X = np.float32(RANDOM.normal(size=(BATCH, TOKENS, WIDTH)))
LENGTHS = np.array([TOKENS, 1, *RANDOM.integers(2, TOKENS, BATCH - 2)])
DOCUMENTS = np.cumsum(RANDOM.random((BATCH, TOKENS)) < 0.02, axis=1)
LABELS = RANDOM.integers(WORDS, size=(BATCH, TOKENS))


def matrix(*shape):
    return np.float32(RANDOM.normal(size=shape) / np.sqrt(shape[-2]))


def checked_step(loss, weights, *batch, tolerance=None, **options):
    """Compares the gradients of `loss(bfloat16, weights, *batch)`, and returns their step."""

    def gradients(library, dtype, weights, *batch):
        return library.grad(lambda weights: loss(dtype, weights, *batch))(weights)

    expected = precisely(partial(gradients, jax, jnp.float32), weights, *batch)
    step = research.jit(partial(gradients, research, jnp.bfloat16), **options)
    error = largest_error(step(weights, *batch), expected)
    if tolerance is None:
        # Each rounding to bfloat16 errs by up to 0.4 %. Sums that cancel also magnify plain JAX's.
        plain = jax.jit(partial(gradients, jax, jnp.bfloat16))(weights, *batch)
        tolerance = max(0.02, 3 * largest_error(plain, expected))
    assert error <= tolerance
    return step


# Attention ----------------------------------------------------------------------------------------


def attention_loss(form, dtype, weights, x, lengths, documents):
    tokens = TOKENS - 3 if "odd" in form else TOKENS
    x = x[:, :tokens].astype(dtype)
    head_dim = {"narrow heads": 32, "wide heads": 256}.get(form, 64)
    query, key, value = (
        (x @ weights[name].astype(dtype)).reshape(len(x), tokens, -1, head_dim)
        for name in ("query", "key", "value")
    )
    heads = query.shape[2]
    if form == "grouped heads":
        key = jnp.repeat(key[:, :, :2], heads // 2, axis=2)
        value = jnp.repeat(value[:, :, :2], heads // 2, axis=2)
    if form == "latent":
        value = value[..., : head_dim // 2]

    positions = jnp.arange(tokens)
    distance = positions[:, None] - positions
    is_real = positions < lengths[:, None]  # [batch, tokens]
    if form == "left padding":
        is_real = is_real[:, ::-1]
    visible = distance >= 0
    if form == "window":
        visible &= distance < TOKENS // 5
    elif form == "prefix":
        visible |= positions < 17
    elif form == "documents":
        visible &= documents[:, None, :, None] == documents[:, None, None, :]
    elif "padding" in form:
        visible &= is_real[:, None, None]
    elif "encoder" in form:
        visible = is_real[:, None, None]

    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key).astype(jnp.float32) * head_dim**-0.5
    if form == "bias":
        scores += weights["scores"][jnp.abs(distance) % 32]
    if form == "soft cap":
        scores = 2 * jnp.tanh(scores / 2)
    scores = jnp.where(visible, scores, jnp.finfo(jnp.float32).min)
    if form == "sinks":
        sinks = jnp.broadcast_to(weights["scores"][:heads, None, None], (*scores.shape[:3], 1))
        probabilities = jax.nn.softmax(jnp.concatenate([scores, sinks], axis=-1))[..., :-1]
    else:
        probabilities = jax.nn.softmax(scores)
    attended = jnp.einsum("bhqk,bkhd->bqhd", probabilities.astype(dtype), value)

    targets = x.reshape(query.shape)[..., : value.shape[-1]]
    errors = ((attended.astype(jnp.float32) - targets) ** 2).mean((2, 3))  # [batch, tokens]
    if form == "left padding":  # these queries see no key
        errors = errors * is_real
    return errors.mean()


def checked_attention(form, **options):
    """Returns the step of an attention, and its arguments."""
    weights = {name: matrix(WIDTH, WIDTH) for name in ("query", "key", "value")}
    if form in ("bias", "sinks"):
        weights["scores"] = np.float32(RANDOM.normal(size=32))
    arguments = weights, X, LENGTHS, DOCUMENTS
    return checked_step(partial(attention_loss, form), *arguments, **options), arguments


FURTHER_FORMS = [
    "grouped heads",
    "narrow heads",
    "wide heads",
    "latent",
    "window",
    "prefix",
    "right padding",
    "left padding",
    "encoder",
    "odd",
    "odd encoder",
    "bias",
    "documents",
]


@pytest.mark.parametrize(
    "form", ["causal", "sinks", *(pytest.param(form, marks=NIGHTLY) for form in FURTHER_FORMS)]
)
def test_attention_runs_in_cudnn(form, runs_in_cudnn):
    needs(CAPABILITY >= AMPERE, "an A100 or a later GPU")
    needs(form != "wide heads" or CAPABILITY == HOPPER, "an H100 or an H200")
    step, arguments = checked_attention(form)
    assert runs_in_cudnn(step.lower(*arguments))


@pytest.mark.parametrize(
    ("form", "options"),
    [
        pytest.param("causal", {"deterministic": True}, id="deterministic"),
        pytest.param("documents", {"microbatches": 3, "remat": "full"}, id="remat", marks=NIGHTLY),
    ],
)
def test_cudnn_repeats_its_gradients(form, options, runs_in_cudnn):
    needs(CAPABILITY >= AMPERE, "an A100 or a later GPU")
    step, arguments = checked_attention(form, **options)
    assert runs_in_cudnn(step.lower(*arguments))
    # Without `deterministic`, the order of cuDNN's sums may flip a last bit of bfloat16.
    tolerance = 0 if "deterministic" in options else 2**-8
    assert largest_error(step(*arguments), step(*arguments)) <= tolerance


def test_a_long_mask_runs_in_chunks_of_cudnn(runs_in_cudnn, monkeypatch):
    needs(CAPABILITY >= AMPERE, "an A100 or a later GPU")
    chunk = cudnn_attention.TILE * size(2, 1)
    monkeypatch.setattr(cudnn_attention, "LARGEST_MASK", chunk)
    step, arguments = checked_attention("right padding")
    assert runs_in_cudnn(step.lower(*arguments))
    assert (chunk, chunk) in {shape[-2:] for _, shape in operations(step, *arguments)}


def test_long_documents_run_in_cudnn_without_a_mask(runs_in_cudnn, monkeypatch):
    needs(CAPABILITY in (HOPPER, BLACKWELL), "an H100, an H200 or a B200")
    monkeypatch.setattr(replacement, "LONGEST_WHOLE", TOKENS - 1)
    if not ON_GPU:
        monkeypatch.setattr(cudnn_attention, "compute_capability", lambda: HOPPER)
    step, arguments = checked_attention("documents")
    assert runs_in_cudnn(step.lower(*arguments))
    if ON_GPU:  # the stand-in has masks of its own
        assert "fmhaScaleBias" not in step.lower(*arguments).as_text()


def test_attention_without_room_or_a_fused_kernel_runs_in_blocks(monkeypatch):
    monkeypatch.setattr(attention_choice.Scores, "fit", lambda _: False)
    step, arguments = checked_attention("soft cap")
    exponentials = {shape for name, shape in operations(step, *arguments) if name == "exp"}
    assert exponentials and (TOKENS, TOKENS) not in {shape[-2:] for shape in exponentials}


# Matmuls ------------------------------------------------------------------------------------------


def loss_of_experts(dtype, weights, x, chosen):
    tokens = x.reshape(-1, WIDTH).astype(dtype)
    chosen = chosen.ravel()  # two experts for each token
    order = jnp.argsort(chosen)
    sizes = jnp.bincount(chosen, length=EXPERTS)
    hidden = tokens @ weights["input"].astype(dtype)  # its gradient needs the transposed kernel
    outputs = jax.lax.ragged_dot(hidden[order // 2], weights["experts"].astype(dtype), sizes)
    mixed = outputs[jnp.argsort(order)].reshape(-1, 2, WIDTH).sum(1)
    return ((mixed.astype(jnp.float32) - tokens) ** 2).mean()


@pytest.mark.parametrize(
    "used", [pytest.param(range(EXPERTS), id="all", marks=NIGHTLY), pytest.param([2, 5], id="few")]
)
def test_experts_run_in_a_grouped_matmul(used):
    weights = {"input": matrix(WIDTH, WIDTH), "experts": matrix(EXPERTS, WIDTH, WIDTH)}
    arguments = weights, X, RANDOM.choice(used, size=(BATCH, TOKENS, 2))
    step = checked_step(loss_of_experts, *arguments)
    assert not any("ragged_dot" in name for name, _ in operations(step, *arguments))
    assert ("mosaic_gpu" in step.lower(*arguments).as_text()) == (CAPABILITY == HOPPER)


def test_a_large_lm_head_runs_in_chunks():
    def loss(dtype, weights, x, labels):
        hidden = jnp.tanh(x.astype(dtype) @ weights["hidden"].astype(dtype))
        logits = (hidden @ weights["head"].astype(dtype)).astype(jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    arguments = {"hidden": matrix(WIDTH, WIDTH), "head": matrix(WIDTH, WORDS)}, X, LABELS
    max_logits = BATCH * TOKENS * WORDS // 4
    step = checked_step(loss, *arguments, max_logits=max_logits)
    sizes = [np.prod(shape) for name, shape in operations(step, *arguments) if name == "exp"]
    assert max(sizes) <= max_logits


def test_large_matmuls_run_in_float8():
    needs(CAPABILITY >= HOPPER, "an H100 or a later GPU")

    def loss(_, weights, x):
        hidden = jnp.tanh(jnp.tanh(x @ weights["up"]) @ weights["down"])
        return ((hidden @ weights["output"] - x) ** 2).mean()

    weights = {"up": matrix(WIDTH, 2 * WIDTH), "down": matrix(2 * WIDTH, WIDTH)}
    arguments = weights | {"output": matrix(WIDTH, WIDTH)}, X
    # E5M2 rounds a gradient by up to 12.5 %, and the errors of a sum's terms are independent.
    lowered = checked_step(loss, *arguments, tolerance=0.125, dtype="float8").lower(*arguments)
    assert "f8E4M3" in lowered.as_text() and "f8E5M2" in lowered.as_text()
    if ON_GPU:  # two matmuls forward and three backward, since the output layer keeps bfloat16
        calls = lowered.compile().as_text().count('target="__cublas$lt$matmul$f8"')
        assert calls == 5
