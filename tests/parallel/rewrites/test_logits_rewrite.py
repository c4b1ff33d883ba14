"""A head with its loss runs in chunks with the same results, or stays as it is."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from research import ComputeConfig, MeshConfig, TransformerConfig
from research.losses import CrossEntropy
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.jaxprs.rewriting import call_rewritten, equations_of
from research.parallel.jaxprs.tracing import known_primitives, make_jaxpr
from research.parallel.kernels.custom_kernels import TOLERANCE, difference
from research.parallel.rewrites.logits import find_head, find_sliced_head
from research.parallel.rewrites.patterns import replacing
from tests.own_models.axes import (
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)
from tests.own_models.test_unedited_attention import Net
from tests.parallel.test_microbatches import clipped

SIZE = 12  # of the tokens and of the vocabulary, so that a wrong axis fits
by_optax = optax.softmax_cross_entropy_with_integer_labels


def of_logits(loss):
    return lambda x, w, b, targets: loss(x @ w + b, targets)


def picked(z, targets):
    return -jnp.take_along_axis(jax.nn.log_softmax(z), targets[..., None], -1)


def with_penalty_first(z, targets):
    penalty = (jax.nn.logsumexp(z, -1) ** 2).mean()
    return penalty + by_optax(z, SIZE - 1 - targets) + (z.argmax(-1) == targets)


def ours(z, targets):
    totals = CrossEntropy(ignore=3).totals(z, {"targets": targets})
    return jnp.stack(jax.tree.leaves(totals)) / targets.size


def with_accuracy(z, targets, mask):
    return (by_optax(z, targets) * mask).mean() + ((z.argmax(-1) > targets) * mask).mean()


def distilled(student, teacher):
    return optax.softmax_cross_entropy(student, jax.nn.softmax(teacher))


REPLACED = {
    "optax": of_logits(by_optax),
    "log_softmax": of_logits(picked),
    "ours": of_logits(ours),
    "one-hot": of_logits(lambda z, t: (jax.nn.one_hot(t, SIZE) * jax.nn.log_softmax(z)).mean()),
    "smoothed": of_logits(
        lambda z, t: optax.softmax_cross_entropy(
            z, optax.smooth_labels(jax.nn.one_hot(t, SIZE), 0.1)
        )
    ),
    "soft cap": of_logits(lambda z, t: by_optax(2 * jnp.tanh(z / 2), t)),
    "flat": of_logits(lambda z, t: by_optax(z.reshape(-1, SIZE), t.ravel())),
    "flat features": lambda x, w, b, t: by_optax(x.reshape(-1, len(w)) @ w, t.ravel()),
    "tied": lambda x, w, b, t: by_optax(jnp.einsum("btd,vd->btv", x, w.T) * b[0], t),
    "one example": lambda x, w, b, t: by_optax(x[:1] @ w, t[:1]),
    "by position": lambda x, w, b, t: by_optax(x @ w * b[:, None], t),
    "penalty": of_logits(with_penalty_first),
    "labels of -100": of_logits(
        lambda z, t: jnp.take_along_axis(
            jax.nn.log_softmax(z), jnp.where(t < 4, -100, t)[..., None], -1, "promise_in_bounds"
        )
    ),
    "negative labels": of_logits(lambda z, t: jnp.nan_to_num(picked(z, 3 * t - 20))),
    "masked mean": of_logits(lambda z, t: (by_optax(z, t) * (t > 2)).sum() / (t > 2).sum()),
    "mean of means": of_logits(lambda z, t: (by_optax(z, t).sum(1) / t.sum(1) + 1).mean()),
    "learned mask": lambda x, w, b, t: with_accuracy(x @ w, t, mask=b),
    "by example": of_logits(lambda z, t: jax.nn.log_sigmoid(by_optax(z, t).mean(1)).sum()),
    "clipped gradient": of_logits(lambda z, t: clipped(by_optax(z, t)).mean()),
    "distilled": lambda x, w, b, t: distilled(x @ w, x**2 @ w[::-1]).mean(),
    "distilled by token": lambda x, w, b, t: distilled(x @ w, x**2 @ w),
}
LEFT = {
    "returned": of_logits(lambda z, t: by_optax(z, t)[..., None] + z),
    "mean of tokens": of_logits(lambda z, t: by_optax(z - z.mean(1, keepdims=True), t)),
    "wrong rows": of_logits(lambda z, t: by_optax(z - z.max(-1)[:, None], t)),
    "over tokens": of_logits(lambda z, t: by_optax(z, t, axis=1)),
    "shifted": of_logits(lambda z, t: by_optax(z[:, 1:], t[:, 1:]) + jnp.exp(z).sum()),
}
SLICED = {
    "next token": of_logits(lambda z, t: by_optax(z[:, :-1], t[:, 1:])),
    "capped": of_logits(lambda z, t: picked((2 * jnp.tanh(z / 2))[..., 2:, :], t[:, 2:]).mean()),
    "by position": lambda x, w, b, t: by_optax((x @ w * b[:, None])[:, 1:], t[:, 1:]),
    "flat features": lambda x, w, b, t: by_optax(
        (x.reshape(-1, len(w)) @ w).reshape(2, SIZE, SIZE)[:, :-1], t[:, 1:]
    ),
    "accuracy": of_logits(lambda z, t: by_optax(z[:, 1:], t[:, 1:]) + z[:, 1:].argmax(-1)),
}
SLICED_AND_LEFT = {
    "two slices": of_logits(lambda z, t: by_optax(z[:, 1:], t[:, 1:]) + z[:, :-1].sum(-1)),
    "summed over tokens": of_logits(lambda z, t: by_optax(z.cumsum(1)[:, 1:], t[:, 1:])),
}


def compare(function, max_logits=50, finders=(find_head,), notes=None):
    rng = np.random.default_rng(0)
    notes = [] if notes is None else notes
    arrays = [rng.standard_normal(s, np.float32) / 2 for s in ((2, SIZE, 4), (4, SIZE), (SIZE,))]
    arrays.append(rng.integers(0, SIZE, (2, SIZE)))

    def in_chunks(*x):
        rewrites = [replacing("head", partial(find, max_logits), notes) for find in finders]
        return call_rewritten(partial(function, *x), *rewrites)

    def results(function):
        def loss(*x):
            return jnp.sin(y := function(*x)).sum(), y

        return jax.tree.leaves(jax.jit(jax.grad(loss, (0, 1, 2), has_aux=True))(*arrays))

    for found, expected in zip(results(in_chunks), results(function), strict=True):
        np.testing.assert_allclose(found, expected, 1e-4, 2e-5)  # sums of float32 in another order
    return [note.is_replaced for note in notes]


@pytest.mark.slow_cases(
    "log_softmax",
    "one-hot",
    "smoothed",
    "soft cap",
    "flat",
    "tied",
    "by position",
    "masked mean",
    "by example",
)
@pytest.mark.quick_cases("optax")
@pytest.mark.parametrize("name", REPLACED)
def test_chunks_have_the_values_and_gradients_of_all_logits(name):
    assert compare(REPLACED[name]) == [True]


@pytest.mark.quick_cases("over tokens")
@pytest.mark.parametrize("name", LEFT)
def test_a_near_miss_is_left_and_named(name):
    assert compare(LEFT[name]) == [False]


@pytest.mark.parametrize("name", SLICED)
def test_a_slice_of_the_logits_moves_before_the_head(name):
    """Tiles of 5, 5 and 1 tokens divide the prime 11."""
    assert compare(SLICED[name], 140, (find_sliced_head, find_head)) == [True, True]


@pytest.mark.parametrize("name", SLICED_AND_LEFT)
def test_sliced_logits_that_stay_whole_get_a_note_with_their_size(name):
    notes = []
    assert compare(SLICED_AND_LEFT[name], 140, (find_sliced_head, find_head), notes) == [False]
    assert f"about {2 * SIZE * SIZE * 4 / 1e9:.2g} GB" in notes[0].text


def test_the_backward_pass_reuses_the_normalizer_of_our_loss():
    def in_chunks(w):
        x, targets = jnp.ones((2, SIZE, 4)), jnp.zeros((2, SIZE), int)
        rewrite = replacing("head", partial(find_head, 50), [])
        return call_rewritten(lambda: CrossEntropy().terms(x @ w, targets, {})[0], rewrite).sum()

    with known_primitives():  # as in a step
        program = jax.jit(jax.value_and_grad(in_chunks)).lower(jnp.ones((4, SIZE))).as_text()
    assert program.count("applies stablehlo.maximum") == 1


@pytest.mark.parametrize(
    ("name", "matmuls"),
    [("masked mean", 3), ("mean of means", 3), ("ours", 3), ("distilled", 6), ("by example", 4)],
)
def test_only_a_loss_that_is_no_sum_over_tokens_computes_its_head_twice(name, matmuls):
    """A head has one matmul forward, and two backward."""

    def in_chunks(x, w):
        loss = partial(REPLACED[name], x, w, jnp.ones(SIZE), jnp.ones((2, SIZE), int))
        return call_rewritten(loss, replacing("head", partial(find_head, 50), [])).sum()

    gradient = jax.jit(jax.value_and_grad(in_chunks, (0, 1)))
    program = gradient.lower(jnp.ones((2, SIZE, 4)), jnp.ones((4, SIZE))).as_text()
    assert program.count("stablehlo.dot_general") == matmuls


def test_no_array_as_large_as_a_chunk_leaves_the_loop():
    def in_chunks(w):
        def loss():
            return ours(jnp.ones((2, SIZE, 4)) @ w, jnp.ones((2, SIZE), int))[0]

        return call_rewritten(loss, replacing("head", partial(find_head, SIZE**2), []))

    program = make_jaxpr(jax.grad(in_chunks))(jnp.ones((4, SIZE)))
    [loop] = [each for each in equations_of(program) if each.primitive.name == "scan"]
    assert max(operand.aval.size for operand in loop.invars) < SIZE**2


def test_a_loss_in_one_pass_takes_a_shorter_last_chunk_on_a_mesh():
    def loss(x, w, b, t):
        return by_optax((jnp.einsum("btd,vd->btv", x, w.T) + b)[:, :-1], t[:, 1:]).mean()

    with jax.set_mesh(MeshConfig(data=1, fsdp=2, tensor=4).build()):
        assert compare(loss, 17, (find_sliced_head, find_head)) == [True, True]


@pytest.mark.parametrize(
    ("formula", "mesh"),
    [
        ("btw,wv->btv", {"data": 1}),
        ("btw,vw->btv", {"data": 1}),
        ("btw,vw->btv", {"data": 1, "fsdp": 2, "context": 2, "tensor": 2}),
    ],
    ids=["plain", "tied", "mesh"],
)
def test_a_head_in_bfloat16_has_the_gradients_of_float32(formula, mesh):
    def loss(x, w):
        return jax.nn.logsumexp(jnp.einsum(formula, x, w).astype(np.float32), -1).mean()

    def in_chunks(x, w):
        return call_rewritten(partial(loss, x, w), replacing("head", partial(find_head, 18), notes))

    notes = []
    draw = np.random.default_rng(0).standard_normal
    arrays = [(draw(s) / 2).astype(jnp.bfloat16) for s in ((2, SIZE, SIZE), (SIZE, SIZE))]
    expected = jax.jit(jax.grad(loss, (0, 1)))(*map(np.float32, arrays))
    config = MeshConfig(**mesh)
    with jax.set_mesh(config.build(jax.devices()[: config.named_devices])):
        found = jax.jit(jax.grad(in_chunks, (0, 1)))(*arrays)
    assert notes[0].is_replaced
    assert difference(found, expected) < TOLERANCE  # that of any kernel in bfloat16


@pytest.mark.parametrize(
    ("shape", "dtype"),
    [((2, 15), "bfloat16"), pytest.param((30,), "float32", marks=pytest.mark.exhaustive)],
    ids=["examples", "flat"],
)
def test_context_splits_a_head_whose_tokens_it_does_not_divide(shape, dtype):
    def loss(x, w):
        return jax.nn.logsumexp((x @ w).astype(np.float32), -1).mean()

    def in_chunks(x, w):  # 3 chunks
        limit = 30 * SIZE // 4 // 3 + 1
        return call_rewritten(partial(loss, x, w), replacing("head", partial(find_head, limit), []))

    draw = np.random.default_rng(0).standard_normal
    arrays = [(draw(s) / 2).astype(jnp.dtype(dtype)) for s in ((*shape, SIZE), (SIZE, SIZE))]
    with jax.set_mesh(MeshConfig(data=2, context=2).build(jax.devices()[:4])):
        compiled = jax.jit(jax.grad(in_chunks, (0, 1))).lower(*arrays).compile()
        found = compiled(*arrays)
    assert difference(found, jax.jit(jax.grad(loss, (0, 1)))(*map(np.float32, arrays))) < TOLERANCE
    # A device has 3 of a chunk's 10 tokens, in one matmul forward and two backward.
    assert matrix_flops(parse(compiled.as_text())) == 3 * 3 * 3 * 2 * SIZE**2


def test_only_the_logits_of_one_device_count():
    with jax.set_mesh(MeshConfig(data=2, context=2, tensor=2).build()):
        assert compare(REPLACED["optax"], 2 * SIZE**2 // 8) == []
        assert compare(REPLACED["flat features"], SIZE) == [True]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "mesh",
    [
        {"fsdp": 2, "context": 2},
        pytest.param({"stage": 2, "fsdp": 2}, marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_our_loss_on_a_model_of_the_user_runs_in_chunks(mesh):
    batch, compute = token_batch(), ComputeConfig(remat="full", max_logits=100)
    single = run_step_of(Built(Net), mesh, blocks="blocks", compute=compute)
    result = step_of(single, batch)
    assert_same(result, *in_plain_flax(Net(nnx.Rngs(0)), result.parameters, batch, ("blocks",)))
    assert "chunks of tokens" in single.notes[-1].text


def test_our_transformer_gets_chunks_with_any_loss():
    class OwnLoss(CrossEntropy):
        pass

    single = run_step_of(
        TransformerConfig(layers=1, width=8, heads=2, max_logits=100), loss=OwnLoss()
    )
    [note] = single.trace_rewrites(rows=64)
    assert "chunks of tokens" in note.text
