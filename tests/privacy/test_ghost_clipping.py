"""The factors of an example's gradient give its norm and the clipped sum, for any traced loss."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.algorithms import DPSGD
from research.algorithms.private.engine import mechanism
from research.algorithms.private.engine.clipping import gradient_of_objective, per_example
from research.losses import Totals
from research.methods.state import Sums
from research.models.model import Extras
from research.privacy import Groups, ghost_clipping
from research.privacy.factoring import with_factors
from research.privacy.ghost_clipping import Factored, squared_norms, weighted_sum

RANDOM = np.random.default_rng(0)
TOKENS = RANDOM.integers(-2, 9, (3, 5))  # a table of 7 rows lacks some of these
FEATURES = RANDOM.normal(size=(3, 5, 4)).astype("f4")
FACTORS = jnp.array([0.5, 0.0, 2.0])
BOUND = np.float32([2**-12])


def convolved(kernel, x, layout=("NHWC", "HWIO", "NHWC"), strides=(1, 1), **options):
    image = jnp.sin(x[..., None] * np.arange(1, 3))[None]  # [1, 5, 4, 2]
    image = jnp.einsum(f"NHWC->{layout[0]}", image)
    options = {"padding": ((1, 0), (1, 2)), "dimension_numbers": layout} | options
    return jax.lax.conv_general_dilated(image, kernel, strides, **options)


def layers(stack, x):
    return jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, stack)[0]


FACTORED = {  # the shape of a weight, and an example's outputs
    "matmul": ((4, 6), lambda w, x, t: x @ w),
    "one position": ((4, 6), lambda w, x, t: x[0] @ w),
    "heads": ((4, 2, 3), lambda w, x, t: jnp.einsum("td,dhk->htk", x, w)),
    "interleaved": (
        (2, 3, 2),
        lambda w, x, t: jnp.einsum("tab,aob->to", x.reshape(5, 2, 2), w),
    ),
    "reshaped": ((4, 2, 3), lambda w, x, t: x @ w.reshape(4, 6)),
    "scaled": ((4, 6), lambda w, x, t: x @ (3 * w)),
    "experts": ((2, 4, 3), lambda w, x, t: jnp.einsum("etd,edo->eto", jnp.stack([x, x**2]), w)),
    "reused": ((4, 4), lambda w, x, t: jnp.tanh(x @ w) @ w.T),
    "in remat": ((4, 4), lambda w, x, t: jax.checkpoint(lambda w: jnp.tanh(x @ w))(w)),
    "in jit": ((4, 4), lambda w, x, t: jax.jit(jnp.matmul)(x, w)),
    "scanned layers": ((3, 4, 4), lambda w, x, t: layers(w, x)),
    "lookup": ((7, 4), lambda w, x, t: w[t] * x),
    "filled lookup": ((7, 4), lambda w, x, t: jnp.take(w, t, axis=0, fill_value=0) * x),
    "clipped lookup": ((7, 4), lambda w, x, t: jnp.take(w, t, axis=0, mode="clip") * x),
    "mapped lookup": ((7, 4), lambda w, x, t: jax.vmap(lambda token: w[token])(t) * x),
    "lookup of columns": ((4, 7), lambda w, x, t: w[:, t].T * x),
    "tied mapped lookup": ((7, 4), lambda w, x, t: (jax.vmap(lambda n: w[n])(t) + x) @ w.T),
    "tied": ((7, 4), lambda w, x, t: (w[t] + x) @ w.T),
    "tied and transposed": ((4, 7), lambda w, x, t: (w.T[t] + w.T[t // 2] * x) @ w),
    "convolution": ((3, 2, 2, 3), lambda w, x, t: convolved(w, x)),
    "strides": ((3, 2, 2, 3), lambda w, x, t: convolved(w, x, strides=(2, 3))),
    "dilation": ((3, 2, 2, 3), lambda w, x, t: convolved(w, x, rhs_dilation=(2, 1))),
    "upsampling": ((3, 2, 2, 3), lambda w, x, t: convolved(w, x, lhs_dilation=(2, 2))),
    "channels first": ((3, 2, 3, 2), lambda w, x, t: convolved(w, x, ("NCHW", "OIHW", "NCHW"))),
}
STORED = {
    "lookup of entries": ((7, 4), lambda w, x, t: w[t, t % 4] * x[:, 0]),
    "lookup of half rows": ((7, 4), lambda w, x, t: w[t, :2] * x[:, :2]),
    "bias": ((4,), lambda w, x, t: x + w),
    "flattened": ((3, 8), lambda w, x, t: x @ w.reshape(4, 6)),
    "masked": ((4, 6), lambda w, x, t: x @ (w * np.tri(4, 6))),
    "with a penalty": ((4, 6), lambda w, x, t: x @ w + jnp.sum(w**2)),
    "recurrent": ((4, 4), lambda w, x, t: jax.lax.scan(lambda h, x: (h @ w + x, h), x[0], x)[1]),
    "depthwise": ((3, 2, 1, 2), lambda w, x, t: convolved(w, x, feature_group_count=2)),
}


def largest_norm(gradient):
    return jnp.sqrt(squared_norms(gradient, Groups(numbers=0, size=1)).most[0])


@jax.jit(static_argnums=0)
def both_ways(loss, weight, *examples):
    def factored(*example):
        gradient, _ = with_factors(lambda: (jax.grad(loss)(weight, *example), ()), always=True)
        return gradient, largest_norm(gradient)

    gradients, norms = jax.vmap(factored)(*examples)
    plain = jax.vmap(lambda *example: jax.grad(loss)(weight, *example))(*examples)
    return gradients, norms, weighted_sum(gradients, FACTORS), plain


@pytest.mark.parametrize("name", FACTORED | STORED)
def test_the_factors_give_the_norms_and_the_sum_of_the_gradients(name, monkeypatch):
    monkeypatch.setattr(ghost_clipping, "ROUNDING", 0)  # the test of rounding has it
    size, outputs = (FACTORED | STORED)[name]
    weight = np.random.default_rng(1).normal(0, 0.5, size).astype("f4")
    gradients, norms, total, plain = both_ways(
        lambda *arguments: jnp.sin(outputs(*arguments)).sum(), weight, FEATURES, TOKENS
    )
    assert isinstance(gradients, Factored) == (name in FACTORED)
    # Both ways add some dozen numbers of float32, in other orders.
    np.testing.assert_allclose(norms, np.linalg.norm(plain.reshape(3, -1), axis=1), rtol=1e-5)
    np.testing.assert_allclose(total, np.tensordot(FACTORS, plain, 1), atol=1e-5 * norms.max())


def test_an_example_with_the_factor_0_adds_nothing_even_if_it_is_nan():
    def loss(w, x, t):
        return jnp.sin(FACTORED["tied"][1](w, x, t)).sum()

    features = FEATURES * np.float32([1, np.nan, 1])[:, None, None]
    _, norms, total, plain = both_ways(loss, np.ones((7, 4), "f4"), features, TOKENS)
    assert np.isnan(norms[1])
    np.testing.assert_allclose(total, 0.5 * plain[0] + 2 * plain[2], rtol=1e-4, atol=1e-5)


def clipped_norms(x, delta):
    """Returns the norm of each example's share of a clipped sum, over the clipping norm."""
    weight = jnp.zeros((x.shape[2], delta.shape[2]), x.dtype)

    def gradient(model, row):
        loss = lambda w: jnp.sum((row["x"][0] @ w) * row["delta"][0], dtype="float32")  # noqa: E731
        return jax.grad(loss)(weight), Sums(Totals(0.0, {}, 1.0), Extras({}, {}))

    def share(x, delta):
        rows = {"x": x[None], "delta": delta[None], "weights": jnp.ones(1)}
        return per_example(gradient, Groups(0, 1), norm_method="ghost")((), rows, BOUND).gradients

    shares = jax.lax.map(lambda pair: share(*pair), (x, delta))
    return np.linalg.norm(np.array(shares, float), axis=(1, 2)) / BOUND[0]


@pytest.mark.parametrize("positions", [2, 16])
@pytest.mark.parametrize(("dtype", "gap"), [("float32", 1e-4), ("bfloat16", 2e-2), ("bfloat16", 1)])
def test_rounding_lets_no_example_exceed_its_bound(dtype, gap, positions):
    """The positions nearly cancel each other, if the `gap` between their inputs is small."""
    x = RANDOM.normal(size=(200, 1, 16)) + gap * RANDOM.normal(size=(200, positions, 16))
    delta = RANDOM.normal(size=(200, 1, 16)) * (-1) ** np.arange(positions)[:, None]
    norms = clipped_norms(jnp.asarray(x, dtype), jnp.asarray(delta, dtype))
    assert norms.max() <= 1 + 1e-5  # as for a stored gradient, whose norm is a sum in float32
    assert norms.min() > (0.998 if gap == 2e-2 else 1 - 1e-4)


@pytest.mark.parametrize("positions", [2, 16])
@pytest.mark.parametrize("width", [3072, 20_000])
def test_the_bound_holds_for_wide_inputs_whose_sums_round_one_way(width, positions):
    levels = RANDOM.uniform(100, 255, (40, 1, 1))
    gaps = np.geomspace(0.01, 30, 40)[:, None, None] * (np.arange(positions) % 2)[:, None]
    delta = np.ones((40, 1, 4)) * (-1) ** np.arange(positions)[:, None]
    norms = clipped_norms(np.float32((levels + gaps) * np.ones(width)), np.float32(delta))
    assert norms.max() <= 1 + width * 2**-26  # the same error as in the norm of a stored gradient


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("norm_method", ["ghost", "per_example"])
def test_a_norm_and_a_sum_read_the_same_rounded_gradient(norm_method, dtype):
    """XLA may skip the rounding of a result in bfloat16 for only one of its readers."""
    weight = jnp.asarray(RANDOM.normal(size=(4, 3)), dtype)

    def objective(weight, buffers, batch):
        x = jax.nn.gelu(jnp.bfloat16(batch["inputs"]) * 1.3)
        loss = jnp.float32(jnp.tanh(x @ jnp.bfloat16(weight) * 0.7)).sum()
        return loss, (Sums(Totals(loss, {}, jnp.ones(())), Extras({}, {})), buffers)

    gradient = gradient_of_objective(objective, fixed=False)
    clip = jax.jit(per_example(gradient, Groups(0, 1), norm_method=norm_method))
    for x in np.float32(RANDOM.normal(size=(50, 2, 4))):
        rows = {"inputs": x, "weights": np.float32([1, 0])}
        total = clip((weight, ()), rows, np.float32([1e-3])).gradients
        assert np.linalg.norm(total) <= 1e-3 * (1 + 3e-5)  # two summands have 16 bits


def test_a_confident_position_leaves_the_bound_intact():
    """A confident position has a gradient so small that its square underflows."""
    sizes = np.geomspace(1e-24, 1e-15, 200)[:, None, None] ** np.array([[1], [0]])
    tiny = np.float32(sizes * RANDOM.normal(size=(200, 2, 4)))
    usual = np.float32(RANDOM.normal(size=(200, 2, 4)))
    for norms in clipped_norms(tiny, usual), clipped_norms(usual, tiny):
        np.testing.assert_allclose(norms, 1, rtol=1e-4)


def test_the_bound_holds_if_a_tiny_factor_meets_a_huge_one():
    x = np.full((1, 1, 1024), 1e-19, "f4")
    assert clipped_norms(x, np.full((1, 1, 2), 1e19, "f4")).max() <= 1 + 1e-5


def test_an_empty_weight_has_no_factors():
    def loss(w, x, t):
        return jnp.sin(x[:, :0] @ w).sum()

    _, norms, total, _ = both_ways(loss, np.zeros((0, 4), "f4"), FEATURES, TOKENS)
    assert total.shape == (0, 4) and not norms.any()


@pytest.mark.parametrize("mesh", [{}, {"data": 2, "fsdp": 2}], ids=["alone", "on a mesh"])
def test_examples_whose_terms_cancel_are_clipped_as_by_hand(mesh, monkeypatch):
    def gaps(w, x):
        return (x[:, 0] @ w - x[:, 1] @ w).sum((1, 2)).mean()

    x = 100 * RANDOM.normal(size=(16, 1, 8, 64)) + 0.05 * RANDOM.normal(size=(16, 2, 8, 64))
    x[2::3] = RANDOM.normal(size=x[2::3].shape)  # these keep their factors
    x = np.float32(x)
    each = np.float64(x[:, 0] - x[:, 1]).sum(1)[:, :, None] * np.ones(64)
    clipped = each / np.linalg.norm(each, axis=(1, 2), keepdims=True)

    monkeypatch.setattr(mechanism, "gaussian", lambda like, *_: jax.tree.map(jnp.zeros_like, like))
    algorithm = DPSGD(noise_multiplier=9.0, clip_norm=1.0, norm_method="ghost", microbatch=2)
    step = research.jit(lambda w, x: w + research.grad(gaps)(w, x), algorithm=algorithm, mesh=mesh)
    state = step.init(lambda: jnp.zeros((64, 64)), x)
    for batch in step.batches(state, x, steps=1):
        state = step(state, batch)
    assert step.metrics(state)["examples_dropped"] == 0
    # Float32 has an error of 1e-5 in inputs of 100, whose gaps are 0.05.
    error = np.linalg.norm(step.unreplicate(state) - clipped.mean(0))
    assert error < 1e-3 * np.linalg.norm(clipped.mean(0))


@pytest.mark.parametrize(("positions", "is_factored"), [(8, True), (512, False)])
def test_a_weight_gets_the_cheaper_form(positions, is_factored):
    def factors(w, x):
        return with_factors(lambda: (jax.grad(lambda w: jnp.sin(x @ w).sum())(w), ()), False)[0]

    found = jax.eval_shape(factors, jnp.ones((64, 64)), jnp.ones((positions, 64)))
    assert isinstance(found, Factored) == is_factored
