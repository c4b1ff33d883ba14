"""A program that plain JAX runs under a strict flag runs here too, and has the same results.

Each loss below is written for these flags: it states every broadcast and every cast.
"""

import re
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.parallel.rewrites import logits
from research.parallel.rewrites.locality import embeddings
from research.tools.cli.main import main
from tests.parallel.rewrites.test_local_experts import SHAPES, mixture


@contextmanager
def strict():
    with (
        jax.numpy_rank_promotion("raise"),
        jax.numpy_dtype_promotion("strict"),
        jax.transfer_guard("disallow"),
    ):
        yield


@pytest.fixture(autouse=True)
def _small_thresholds(monkeypatch):
    monkeypatch.setattr(embeddings, "LARGE_TABLE", 64)
    monkeypatch.setattr(logits, "MAX_ON_CPUS", 256)


def blocks(weights, x):
    for block in weights:
        x = x + jnp.tanh(x @ block["up"]) @ block["down"]
    return (x**2).mean()


def attention(w, x):
    q, k, v = ((x @ w[name]).reshape(*x.shape[:2], 2, 4) for name in "qkv")
    scores = jnp.einsum("bqhd,bkhd->bhqk", q, k) / 2
    is_visible = jnp.tril(jnp.ones(scores.shape[2:], bool))[None, None]
    shares = jax.nn.softmax(jnp.where(is_visible, scores, -jnp.inf))
    return (jnp.einsum("bhqk,bkhd->bqhd", shares, v) ** 2).mean()


def narrow_attention(w, x):
    """`jax.nn.dot_product_attention` refuses bfloat16 under strict promotion, in plain JAX too."""
    return attention(*jax.tree.map(lambda array: array.astype("bfloat16"), (w, x))).astype(x.dtype)


def with_dropout(weights, x):
    key = jax.random.key(0)
    for block in weights:
        key, own = jax.random.split(key)
        x = jnp.tanh(x @ block["up"]) @ block["down"]
        x = jnp.where(
            jax.random.bernoulli(own, 0.5, x.shape), x, jax.random.normal(own, x.shape, x.dtype)
        )
    return (x**2).mean()


def language_model(w, tokens):
    scores = jnp.tanh(w["table"][tokens]) @ w["head"]
    return optax.softmax_cross_entropy_with_integer_labels(scores, tokens[:, ::-1]).mean()


def experts(w, x):
    return (mixture(w, x) ** 2).mean()


def convolutions(w, x):
    convolve = partial(jax.lax.conv_general_dilated, dimension_numbers=("NHWC", "HWIO", "NHWC"))
    x = convolve(x, w["first"], (2, 2), "SAME")
    x = jax.lax.reduce_window(x, -jnp.inf, jax.lax.max, (1, 3, 3, 1), (1, 1, 1, 1), "SAME")
    return (convolve(x, w["grouped"], (1, 1), "SAME", feature_group_count=2) ** 2).mean()


def contrastive(weights, x):
    x = jnp.tanh(x @ weights[0]["up"])
    return optax.softmax_cross_entropy_with_integer_labels(x @ x.T, jnp.arange(len(x))).mean()


def orthogonalized(gradient):
    """Muon's iteration. That of Optax fails under the flags in plain JAX."""
    return jax.lax.fori_loop(0, 2, lambda _, x: 1.5 * x - 0.5 * x @ x.T @ x, gradient)


class Case(NamedTuple):
    loss: object
    weights: object
    """Their shapes."""
    batch: tuple
    options: dict
    update: object = jnp.asarray

    def arguments(self, dtype):
        random = np.random.default_rng(0)

        def draw(shape):
            return random.normal(0, 0.3, shape).astype(dtype)

        weights = jax.tree.map(draw, self.weights, is_leaf=lambda node: type(node) is tuple)
        has_tokens = self.loss is language_model
        return weights, random.integers(64, size=self.batch) if has_tokens else draw(self.batch)

    def step(self, value_and_grad):
        def step(weights, batch):
            value, gradients = value_and_grad(weights, batch)
            return value, jax.tree.map(self.update, gradients)

        return step

    def of_jit(self):
        return research.jit(self.step(research.value_and_grad(self.loss)), **self.options)

    def of_shard(self, arguments):
        sharded = research.shard(self.loss, *arguments, **self.options)
        return sharded.jit(self.step(sharded.value_and_grad))

    def of_own_jit(self, arguments):
        sharded = research.shard(self.loss, *arguments, **self.options)
        return jax.jit(self.step(sharded.value_and_grad))


BLOCKS = partial(Case, blocks, [{"up": (8, 16), "down": (16, 8)}] * 4, (8, 8))
QKV = dict.fromkeys("qkv", (8, 8))
TABLES = {"table": (64, 8), "head": (8, 64)}
KERNELS = {"first": (3, 3, 1, 4), "grouped": (3, 3, 2, 4)}
CASES = {
    "chosen": BLOCKS({}),
    "microbatches": BLOCKS({"mesh": {"fsdp": 2, "tensor": 2}, "microbatches": 2, "remat": True}),
    "mixing": BLOCKS({"mesh": {"data": 2}, "microbatches": 2})._replace(loss=contrastive),
    "dropout": BLOCKS({"mesh": {"stage": 2, "data": 2}})._replace(loss=with_dropout),
    "stages": BLOCKS({"mesh": {"stage": 2, "data": 2}}),
    "zero bubble": BLOCKS({"mesh": {"stage": 2}, "schedule": "zb-v"}),
    "pieces": BLOCKS({"mesh": {"stage": 2}, "blocks": "*"}),
    "owners": BLOCKS({"mesh": {"fsdp": 2}, "zero": 1}, orthogonalized),
    "float8": Case(
        blocks,
        [{"up": (128, 128), "down": (128, 128)}],
        (128, 128),
        {"mesh": {}, "dtype": "float8"},
    ),
    "attention": Case(attention, QKV, (2, 2048, 8), {"mesh": {"data": 2}}),
    "rounded attention": Case(attention, QKV, (2, 2048, 8), {"mesh": {}, "dtype": "bfloat16"}),
    "attention in bfloat16": Case(narrow_attention, QKV, (2, 2048, 8), {"mesh": {"tensor": 2}}),
    "context": Case(attention, QKV, (1, 2048, 8), {"mesh": {"context": 4}}),
    "head": Case(language_model, TABLES, (4, 16), {"mesh": {"data": 2}}),
    "tables": Case(language_model, TABLES, (4, 16), {"mesh": {"fsdp": 2, "tensor": 2}}),
    "local experts": Case(experts, SHAPES, (16, 6), {"mesh": {"data": 2}}),
    "experts": Case(experts, SHAPES, (16, 6), {"mesh": {"data": 2, "expert": 2}}),
    "convolutions": Case(
        convolutions, KERNELS, (4, 8, 8, 1), {"mesh": {"data": 2}, "microbatches": 2}
    ),
    "pixels": Case(convolutions, KERNELS, (1, 16, 8, 1), {"mesh": {"context": 2}}),
}


@pytest.mark.ci_cases("chosen", "owners", "float8", "convolutions", "pixels")
@pytest.mark.parametrize("name", CASES)
def test_the_flags_change_no_program(name):
    """Equal programs make the results of other tests hold under the flags. The user's own `jit`
    lowers our stand-ins outside of our functions."""
    case = CASES[name]
    arguments = case.arguments("float32")

    def programs():
        steps = case.of_jit(), case.of_own_jit(arguments)
        return [re.sub(r"@\w+", "", step.lower(*arguments).as_text()) for step in steps]

    with strict():
        found = programs()
    assert found == programs()


ROUNDED = "float8", "rounded attention", "attention in bfloat16"


@pytest.mark.ci_cases("tables")
@pytest.mark.parametrize("name", [name for name in CASES if name not in ROUNDED])
def test_float64_keeps_its_digits(name):
    case = CASES[name]
    with jax.enable_x64():
        arguments = case.arguments("float64")
        expected = jax.jit(case.step(jax.value_and_grad(case.loss)))(*arguments)
        found = case.of_jit()(*arguments)
    # One sum in float32 would give 1e-8.
    close = partial(np.testing.assert_allclose, rtol=1e-11, atol=1e-14, strict=True)
    jax.tree.map(close, found, expected)


@pytest.mark.slow_cases("experts", "local experts")
@pytest.mark.parametrize("name", ["attention", "context", "tables", "experts", "local experts"])
def test_a_model_in_float32_keeps_its_kernels_and_its_dtypes_with_x64(name):
    case = CASES[name]
    arguments = case.arguments("float32")

    def notes_and_program():
        sharded = research.shard(case.loss, *arguments, **case.options)
        program = sharded.jit(sharded.value_and_grad).lower(*arguments).as_text()
        return sharded.notes, program

    expected, _ = notes_and_program()
    with jax.enable_x64():
        notes, program = notes_and_program()
    assert notes == expected and all(note.is_replaced for note in notes)
    assert "xf64>" not in program


@pytest.mark.parametrize("entry", ["of_jit", "of_shard", "of_own_jit"])
@pytest.mark.parametrize("place", ["loss", "update"])
def test_the_flags_still_hold_for_the_code_of_the_user(entry, place):
    mistakes = {
        "loss": lambda weights, x: blocks(weights, x + jnp.ones(8)),
        "update": lambda gradient: gradient + jnp.ones(gradient.shape[-1]),
    }
    case = BLOCKS({"mesh": {"data": 2}})._replace(**{place: mistakes[place]})
    arguments = case.arguments("float32")
    step = case.of_jit() if entry == "of_jit" else getattr(case, entry)(arguments)
    with strict(), pytest.raises(ValueError, match="rank_promotion"):
        step.lower(*arguments)


@pytest.mark.slow_cases("enable_x64")
@pytest.mark.parametrize("flags", [strict, jax.enable_x64])
def test_a_loop_is_checked_saved_and_resumed(flags, tmp_path):
    """The scale is a weak float, which a plan and a check take for a float32."""
    weights, x = jax.device_put(BLOCKS({}).arguments("float32"))
    first = jax.tree.map(jnp.copy, (weights, jax.random.key(0), jnp.asarray(0), jnp.asarray(0.5)))

    def loss(weights, x, scale):
        return blocks(weights, x) * (scale * jnp.ones((), "bfloat16")).astype(x.dtype)

    def update(value_and_grad, state, x):
        weights, key, count, scale = state
        value, gradients = value_and_grad(weights, x, scale)
        weights = jax.tree.map(jnp.subtract, weights, gradients)
        return (weights, jax.random.fold_in(key, count), count + 1, scale), value

    with flags():
        plain = jax.jit(partial(update, jax.value_and_grad(loss)))
        expected = plain(plain(plain(first, x)[0], x)[0], x)[0]
        sharded = research.shard(loss, weights, x, first[-1], mesh={"fsdp": 2})
        step = sharded.jit(partial(update, sharded.value_and_grad))
        assert step.check(first, x)
        for steps in (2, 3):
            with research.open_run(tmp_path / "run", steps, tensorboard=False) as run:
                state = run.restore_or(lambda: first)
                for _ in run:
                    state, value = step(state, x)
                    run.record(state, loss=value)
    # Two devices add in another order.
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), state[0], expected[0])


@pytest.mark.exhaustive
def test_a_run_of_our_transformer_takes_a_step(config, tmp_path):
    with strict():
        assert (
            main(["train", str(config), "--run.steps=1", f"--run.directory={tmp_path / 'run'}"])
            == 0
        )
