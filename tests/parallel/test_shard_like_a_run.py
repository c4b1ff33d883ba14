"""`shard` takes what a run takes: explicit axes, slices, `context` and the mesh's names."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed

RANDOM = np.random.default_rng(0)


def normal(*shape):
    return (RANDOM.normal(size=shape) / shape[0] ** 0.5).astype("f4")


BLOCKS = [{"up": normal(8, 16), "down": normal(16, 8)} for _ in range(5)]
X = normal(8, 8)


def plain(blocks, x):
    for block in blocks:
        x = jnp.tanh(x @ block["up"]) @ block["down"]
    return jnp.mean(x**2)


def assert_like_plain_jax(sharded, loss, weights, batch):
    found = sharded.value_and_grad(sharded.place(weights), batch)
    expected = jax.jit(jax.value_and_grad(loss))(weights, batch)
    for array, right in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(array, right, atol=1e-5 * np.abs(right).max())  # float32 sums


def explicit(blocks, x):
    for block in blocks:
        hidden = jnp.einsum("bd,df->bf", x, block["up"], out_sharding=jax.P("fsdp", "tp"))
        x = jnp.einsum("bf,fd->bd", jnp.tanh(hidden), block["down"], out_sharding=jax.P("fsdp"))
    return jnp.mean(jax.sharding.reshard(x, jax.P("fsdp")) ** 2)


@pytest.mark.ci_cases("zero")
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": {"fsdp": 2, "tp": 2}},
        {"mesh": {"fsdp": 2, "stage": 2}},
        {"mesh": {"data": 2, "fsdp": 2}, "microbatches": 2, "zero": 1},
    ],
    ids=["tensor", "stages", "zero"],
)
def test_a_loss_for_explicit_axes_runs_unedited(options, capsys):
    sharded = research.shard(explicit, BLOCKS[:2], X, **options)
    assert_like_plain_jax(sharded, plain, BLOCKS[:2], X)
    assert "['fsdp', 'tp']" in sharded.notes[0].text
    assert "microbatch" not in capsys.readouterr().err


@pytest.mark.exhaustive
def test_explicit_axes_may_be_named_in_lookups_loops_and_custom_derivatives():
    def loss(weights, tokens, spec=None):
        @jax.checkpoint
        def layer(x, block):
            hidden = jax.nn.relu(jnp.matmul(x, block["up"], out_sharding=spec))
            return x + jax.jit(jnp.sin)(hidden) @ block["down"], None

        x = weights["embed"].at[tokens].get(out_sharding=spec)
        x, _ = jax.lax.scan(layer, x + jnp.ones(x.shape, out_sharding=spec), weights["blocks"])
        return jnp.mean(x**2)

    weights = {"embed": X, "blocks": jax.tree.map(lambda *w: np.stack(w), *BLOCKS[:2])}
    tokens = RANDOM.integers(8, size=(8, 3))
    written = partial(loss, spec=jax.P("data"))
    sharded = research.shard(written, weights, tokens, mesh={"data": 2, "stage": 2})
    assert_like_plain_jax(sharded, loss, weights, tokens)


def test_an_initializer_may_name_explicit_axes():
    def init(key):
        return {"w": jax.random.normal(key, (8, 8), out_sharding=jax.P("x"))}

    sharded = research.shard(lambda w, x: (x @ w["w"]).sum(), {"w": X}, X, mesh={"fsdp": 2})
    found = sharded.init(init, jax.random.key(0))["w"]
    np.testing.assert_allclose(found, jax.random.normal(jax.random.key(0), (8, 8)), atol=1e-6)
    assert found.addressable_shards[0].data.size == 32


def test_a_rule_may_use_the_names_of_the_users_mesh():
    mesh = jax.make_mesh((2, 2), ("batch", "model"))
    sharded = research.shard(plain, BLOCKS, X, mesh=mesh, rules={"up": ("model", None)})
    assert sharded.shardings(BLOCKS)[0]["up"].shard_shape((8, 16)) == (4, 16)
    with pytest.raises(UserError, match="the rule up names `rows`, which cannot split"):
        research.shard(plain, BLOCKS, X, mesh=mesh, rules={"up": ("rows", None)})


@pytest.mark.exhaustive
def test_a_slice_puts_only_its_blocks_on_stages():
    def loss(weights, x):
        return plain(weights["layers"], x)

    weights = {"layers": BLOCKS}
    sharded = research.shard(loss, weights, X, mesh={"stage": 2}, blocks="layers[1:]")
    is_replicated = [b["up"].is_fully_replicated for b in sharded.shardings(weights)["layers"]]
    assert is_replicated == [True, False, False, False, False]
    assert_like_plain_jax(sharded, loss, weights, X)
    for blocks, message in (("layers[4:]", "1 of the 5 blocks"), ("head[1:]", "head is no list")):
        with pytest.raises(UserError, match=message):
            research.shard(loss, weights, X, mesh={"stage": 2}, blocks=blocks)


def haiku(name, number):
    return f"{name}_{number}" if number else name


def test_blocks_are_found_in_the_flat_names_of_haiku():
    def loss(weights, x):
        return plain([weights[f"net/~/{haiku('block', n)}/mlp"] for n in range(4)], x)

    weights = {f"net/~/{haiku('block', n)}/mlp": BLOCKS[n] for n in range(4)}
    rules = {"mlp/up": (None, "tensor")}
    sharded = research.shard(loss, weights, X, mesh={"stage": 2, "tensor": 2}, rules=rules)
    assert "blocks: 4 of `net.~.block` on 2 stages" in repr(sharded)
    assert sharded.shardings(weights)["net/~/block/mlp"]["up"].spec[1] == "tensor"


@pytest.mark.exhaustive
def test_a_layer_of_haiku_may_consist_of_modules_that_are_numbered_by_kind():
    def loss(weights, x):
        def module(name, number):
            return weights[f"net/{haiku(name, number)}"]["w"]

        for n in range(2):
            x = x + (x * module("norm", 2 * n)) @ module("mixer", n)
            hidden = jnp.tanh((x * module("norm", 2 * n + 1)) @ module("linear", 2 * n))
            x = x + hidden @ module("linear", 2 * n + 1)
        return jnp.mean((x * module("norm", 4)) ** 2)

    shapes = {"norm": [(8,)] * 5, "mixer": [(8, 8)] * 2, "linear": [(8, 16), (16, 8)] * 2}
    weights = {
        f"net/{haiku(name, number)}": {"w": normal(*shape)}
        for name in shapes
        for number, shape in enumerate(shapes[name])
    }
    sharded = research.shard(loss, weights, X, mesh={"stage": 2})
    assert "blocks: 2 of `net` on 2 stages" in repr(sharded)
    assert_like_plain_jax(sharded, loss, weights, X)


def test_blocks_of_keras_may_count_their_modules_through_the_model():
    names = [f"layer_{n}/{haiku('mixture', n)}" for n in range(4)]

    def loss(weights, x):
        return plain([weights[name] for name in names], x)

    weights = dict(zip(names, BLOCKS[:4], strict=True))
    assert "blocks: 4 of `layer`" in repr(research.shard(loss, weights, X, mesh={"stage": 2}))


def test_an_encoder_and_a_decoder_with_flat_names_are_two_lists():
    names = [f"{half}_layer_{n}/mlp" for half in ("encoder", "decoder") for n in range(2)]

    def loss(weights, x):
        return plain([weights[name] for name in names], x)

    weights = dict(zip(names, BLOCKS[:4], strict=True))
    sharded = research.shard(loss, weights, X, mesh={"stage": 2})
    assert "blocks: 2 of `encoder_layer`" in repr(sharded)  # the stages share what follows it
    assert_like_plain_jax(sharded, loss, weights, X)


def attention(weights, tokens):
    x = weights["embed"][tokens[:, :-1]]
    for w in weights["layers"]:
        q, k, v = ((x @ w[name]).reshape(*x.shape[:2], 4, 2) for name in "qkv")
        scores = jnp.einsum("bqhd,bkhd->bhqk", q, k)
        scores = jnp.where(jnp.tri(x.shape[1], dtype=bool), scores, -1e30)
        x += jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores), v).reshape(x.shape)
    logits = jax.nn.log_softmax(x @ weights["embed"].T)
    return -jnp.take_along_axis(logits, tokens[:, 1:, None], -1).mean()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "mesh",
    [
        {"context": 2, "fsdp": 2},
        pytest.param({"context": 2, "stage": 2}, marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_context_splits_the_sequences_of_a_plain_attention(mesh, capsys):
    layers = [{name: normal(8, 8) for name in "qkv"} for _ in range(2)]
    weights = {"embed": normal(12, 8), "layers": layers}
    tokens = RANDOM.integers(12, size=(8, 17))
    sharded = research.shard(attention, weights, tokens, mesh=mesh)
    assert_like_plain_jax(sharded, attention, weights, tokens)
    step = sharded.jit(sharded.value_and_grad)
    assert " all-to-all(" in step.lower(sharded.place(weights), tokens).compile().as_text()
    assert "`context`" not in capsys.readouterr().err


def test_an_axis_that_splits_little_or_nothing_gets_a_warning(capsys):
    forget_printed()
    sharded = research.shard(plain, BLOCKS, X, mesh={"tensor": 2}, rules={"0.up": (None, "tensor")})
    assert "`tensor` splits only 10% of the weights" in capsys.readouterr().err
    assert "tensor splits 1 of 10 parameters (10% of the weights" in repr(sharded)
    for parts, helps in (2, "fsdp"), (3, "tensor"):  # 3 does not divide the examples
        research.shard(plain, BLOCKS, X, mesh={"context": parts})
        warning = capsys.readouterr().err
        assert f"`context` = {parts} splits only 0% of the FLOPs" in warning
        assert f'use mesh["{helps}"] in its place' in warning
    with pytest.raises(UserError, match="kernels=False switches off"):
        research.shard(plain, BLOCKS, X, mesh={"context": 2}, kernels=False)
    with pytest.raises(
        UserError, match="`bfloat16_attention` needs kernels, which `kernels=False`"
    ):
        research.shard(plain, BLOCKS, X, mesh={"data": 2}, kernels=False, bfloat16_attention=True)


def test_fsdp_without_a_free_dimension_gets_a_warning_whose_advice_works(capsys):
    def shard(names):
        forget_printed()
        rules = {"w": (None, names)}
        mesh = {"fsdp": 4, "tensor": 2}
        return research.shard(lambda p, x: (x @ p["w"]).sum(), weights, x, mesh=mesh, rules=rules)

    weights = {"w": normal(3, 16)}
    x = normal(8, 3)
    shard("tensor")
    assert 'mesh["fsdp"] = 4 splits only 0% of the weights' in capsys.readouterr().err
    sharded = shard(("fsdp", "tensor"))
    assert "splits only" not in capsys.readouterr().err
    assert sharded.shardings(weights)["w"].shard_shape((3, 16)) == (3, 2)
