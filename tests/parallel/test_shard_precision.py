"""With few bits, `check` still tells faults from rounding, and equal models stay equal."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research.errors import RunError
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.jaxprs.widening import Widening
from research.parallel.library.losses.sharded_loss import ShardedLoss


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def residual_network(weights, x):
    """ReLU and BatchNorm amplify the rounding of 16 such blocks beyond a factor of 2."""

    def block(x, w):
        hidden = jax.nn.relu(jax.nn.standardize(x @ w["up"], axis=0))
        return jax.nn.relu(x + jax.nn.standardize(hidden @ w["down"], axis=0)), None

    x, _ = jax.lax.scan(block, x, weights["blocks"])
    return -jax.nn.log_softmax(x).diagonal().mean()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("stored", "dtype", "factor"),
    [
        ("float32", "bfloat16", 2),
        *(exhaustive("float32", "bfloat16", factor) for factor in (0, 0.5, 1)),
        *(exhaustive("float32", dtype, factor) for dtype in (None, "float8") for factor in (1, 2)),
        *(exhaustive("bfloat16", None, factor) for factor in (1, 2)),
        *(exhaustive("float16", None, factor) for factor in (1, 2)),
    ],
)
def test_check_notices_a_wrong_factor_at_16_blocks(stored, dtype, factor, monkeypatch):
    sound = ShardedLoss.__call__

    def scaled(*arguments):
        outcome = sound(*arguments)
        return outcome._replace(gradients=optax.tree.scale(factor, outcome.gradients))

    monkeypatch.setattr(ShardedLoss, "__call__", scaled)
    up, down = normal(2, 16, 128, 128) / 8
    arrays = {"blocks": {"up": up, "down": down}}, normal(16, 128, seed=1)
    weights, x = jax.tree.map(lambda array: jnp.asarray(array, stored), arrays)
    sharded = research.shard(residual_network, weights, x, mesh={"fsdp": 2}, dtype=dtype)
    if factor == 1:
        assert sharded.check(weights, x)
    else:
        with pytest.raises(RunError, match="gradient.blocks.down differs"):
            sharded.check(weights, x)


@pytest.mark.parametrize("function", [lambda y: jnp.sin(1e7 * y), jnp.sqrt], ids=["chaos", "NaN"])
def test_check_cannot_decide_without_a_sound_reference(function, capsys):
    w, x = normal(64), normal(2, 64, seed=1)
    sharded = research.shard(lambda w, x: function(x * w).mean(), w, x, mesh={})
    assert not sharded.check(w, x)
    assert "`check` cannot decide" in capsys.readouterr().err


def test_widening_reaches_loops_and_remat_and_names_what_still_rounds():
    def function(x):
        cube = jax.checkpoint(lambda x: x * x * x, policy=lambda *_, **__: True)

        def turn(x, _):
            return jax.lax.cond(x > 0, cube, jnp.negative, x), None

        gradient = jax.grad(lambda x: jax.lax.scan(turn, x, length=2)[0])(x)
        return gradient, jax.pure_callback(lambda x: x, x, x * x)

    widening = Widening()
    x = 1 + 2**-7
    gradient, rounded = jax.jit(lambda x: widening.call(function, x))(jnp.bfloat16(x))
    assert gradient == pytest.approx(9 * x**8, rel=1e-6)  # a few roundings of float32
    assert rounded == 1 + 2**-6
    assert widening.kernels == {"pure_callback"}


@pytest.mark.parametrize(
    "options",
    [
        {"mesh": {}},
        {"mesh": {"data": 2}, "microbatches": 2},
        exhaustive({"mesh": {"fsdp": 2}, "remat": True, "zero": 1}),
        exhaustive({"mesh": {"stage": 2}}),
    ],
    ids=str,
)
def test_a_frozen_reference_is_rounded_like_the_model(options):
    def scores(weights, x):
        x = x @ weights["stem"].T
        for w in weights["blocks"]:
            x = jnp.tanh(x @ w)
        return x @ weights["stem"]

    def loss(weights, x, reference):
        return jnp.abs(scores(weights, x) - scores(reference, x)).mean()

    weights = {"stem": normal(8, 4), "blocks": [*normal(2, 8, 8) / 3]}
    x = normal(16, 4, seed=1)
    sharded = research.shard(loss, weights, x, weights, dtype="bfloat16", **options)
    assert sharded.value_and_grad(weights, x, weights)[0] == 0


@pytest.mark.parametrize(
    "options",
    [{"zero": 1}, exhaustive({"zero": 2, "microbatches": 2}), exhaustive({"remat": True})],
)
def test_an_example_in_bfloat16_does_not_round_parameters_in_float32(options):
    def loss(weights, x):
        return (x @ weights[0] @ weights[1]).sum()

    first, second, x = normal(3, 8, 8)
    example = [jax.ShapeDtypeStruct((8, 8), jnp.bfloat16)] * 2
    sharded = research.shard(loss, example, x, mesh={"fsdp": 2}, **options)
    _, gradients = sharded.value_and_grad(sharded.place([first, second]), x)
    # float32 rounds these sums by 1e-6, and bfloat16 by 1e-2.
    np.testing.assert_allclose(gradients[0], np.outer(x.sum(0), second.sum(1)), atol=1e-4)


@pytest.mark.parametrize("options", [{"zero": 1}, {"zero": 2, "remat": True}])
def test_zero_gathers_with_16_bits_only_what_this_call_rounds(options):
    def loss(weights, x, precision=None):
        for w in weights:
            x = jnp.tanh(jnp.dot(x, w, precision=precision))
        return x.sum()

    *weights, x = normal(3, 8, 8)
    sharded = research.shard(loss, weights, x, mesh={"fsdp": 2}, dtype="bfloat16", **options)
    assert not sharded.shardings(weights)[0].is_fully_replicated

    def sent_dtypes(**named):
        step = make_jaxpr(lambda: sharded.value_and_grad(weights, jnp.tanh(x), **named))()
        barriers = (
            e for e in equations_of(step.jaxpr) if e.primitive.name == "optimization_barrier"
        )
        return next(({atom.aval.dtype.name for atom in each.invars} for each in barriers), set())

    assert sent_dtypes() == {"bfloat16"}
    assert "bfloat16" not in sent_dtypes(precision="highest")


def test_stacks_that_stay_rounded_have_the_gradients_of_plain_jax():
    def loss(weights, x):
        for w in weights:
            x = jnp.tanh(x @ w.astype(jnp.bfloat16).astype(jnp.float32))
        return x.sum()

    *weights, x = normal(3, 8, 8)
    options = {"mesh": {"fsdp": 2}, "zero": 1, "microbatches": 2, "remat": True}
    _, found = research.shard(loss, weights, x, **options).value_and_grad(weights, x)
    expected = np.array(jax.jit(jax.grad(loss))(weights, x))
    assert found[0].dtype == jnp.float32
    # Each of the 4 parts of the batch rounds its gradient to 8 bits, and plain JAX their sum.
    np.testing.assert_allclose(found, expected, atol=5 * 2**-8 * abs(expected).max())
