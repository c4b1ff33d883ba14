"""float8 rounds as NumPy's types do, takes only large weights, and needs an H100."""

from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research import ComputeConfig, TransformerConfig
from research.errors import UserError
from research.parallel.compiling.collectives import collectives
from research.parallel.jaxprs.rewriting import equations_of, with_rewrites
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.float8 import in_8_bits
from research.parallel.rewrites.precision import in_bfloat16, in_float8
from research.parallel.spmd import scaling
from research.recipe.findings import unreached
from tests.absent_gpus import on_absent_gpu
from tests.laws.run import largest_error
from tests.own_models import gpt
from tests.own_models.axes import TOKENS, run_step_of, step_of, token_batch

FLOAT8 = ComputeConfig(dtype="float8")


def rounded(x, dtype):
    x = x.astype(np.float64)
    scale = 2 ** np.ceil(np.log2(np.abs(x).max() / float(jnp.finfo(dtype).max)))
    return (x / scale).astype(dtype).astype(np.float64) * scale


@pytest.mark.parametrize("size", [1e-9, 1e5])  # float8 holds neither without a scale
def test_a_matmul_and_its_gradients_have_the_roundings_of_numpy(size):
    x, w, g = (size * np.random.default_rng(0).normal(size=(3, 16, 16))).astype(jnp.bfloat16)

    @jax.jit
    def with_gradients(x, w, g):
        y, backward = jax.vjp(lambda x, w: in_8_bits(jnp.matmul, x, w), x, w)
        return jnp.stack([y, *backward(g)]).astype(jnp.float32)

    a, b, c = map(rounded, (x, w, g), (jnp.float8_e4m3fn, jnp.float8_e4m3fn, jnp.float8_e5m2))
    expected = np.stack([a @ b, c @ b.T, a.T @ c])
    np.testing.assert_allclose(with_gradients(x, w, g), expected, rtol=2**-8)  # of bfloat16
    assert not with_gradients(0 * x, w, 0 * g).any()


def test_only_the_forward_pass_accumulates_fast():
    x = jnp.ones((16, 16), jnp.bfloat16)
    program = make_jaxpr(jax.grad(lambda x, w: in_8_bits(jnp.matmul, x, w).sum(), (0, 1)))(x, x)
    matmuls = [each for each in program.eqns if each.primitive.name == "dot_general"]
    highest = (jax.lax.Precision.HIGHEST,) * 2
    assert matmuls[0].params["precision"] is None
    assert [each.params["precision"] for each in matmuls[-2:]] == [highest, highest]


def test_only_large_weights_before_the_last_matmul_get_float8():
    def function(w, x):
        x = jnp.einsum("io,bi->bo", w["square"], x) @ w["fused"][0]
        x = x + x @ w["thin"] @ w["thin"].T + jnp.matmul(x, w["square"], precision="highest")
        return jax.nn.log_softmax(x @ x.T @ x @ w["square"])

    def lines(w, x):
        with_rewrites(lambda: function(w, x), w, [in_bfloat16([]), in_float8(notes)], notes)

    shapes = {"square": (128, 128), "fused": (2, 128, 128), "thin": (128, 16)}
    notes = []
    jax.eval_shape(lines, {k: np.ones(v) for k, v in shapes.items()}, np.ones((256, 128)))
    first = f"{__file__}:{function.__code__.co_firstlineno + 1}"
    assert [note.place for note in notes] == [first, first]


@pytest.mark.exhaustive
def test_a_step_with_remat_on_a_mesh_is_near_that_of_bfloat16():
    model, batch = gpt.GPTConfig(width=128, layers=2, dropout=0.0, dtype=None), token_batch()
    narrow, wide = (
        run_step_of(model, {"fsdp": 2}, blocks="blocks", compute=ComputeConfig(True, "full", dtype))
        for dtype in ("float8", "bfloat16")
    )
    assert not [*unreached(narrow)]
    error, _ = largest_error(*(step_of(each, batch).gradients for each in (narrow, wide)))
    assert 2**-7 < error < 2**-2  # between the steps of bfloat16 and those of E5M2


def test_rounding_again_changes_nothing():
    """The largest entries go through all fractions of bfloat16, and the others underflow."""
    largest = 1 + np.arange(128)[:, None] / 128
    rows = jnp.asarray(largest * 0.9 ** np.arange(200), jnp.bfloat16)
    once = jax.jit(jax.vmap(lambda x: scaling.restored(scaling.rounded(x, jnp.float8_e4m3fn))))
    np.testing.assert_array_equal(once(once(rows)), once(rows))


def test_fsdp_gathers_8_bits_of_the_weights_that_only_float8_reads():
    def loss(weights, x):
        def block(x, w):
            return jnp.tanh(x @ w["narrow"]) @ w["wide"] + w["wide"][0], None

        return (jax.lax.scan(block, x, weights["blocks"])[0] @ weights["head"]).var()

    random = np.random.default_rng(0)
    narrow, wide = np.float32(random.normal(0, 0.1, (2, 2, 128, 128)))
    weights = {"blocks": {"narrow": narrow, "wide": wide}, "head": wide[0]}
    x = np.float32(random.normal(size=(2, 128)))
    shard = partial(research.shard, loss, weights, x, dtype="float8", remat="full")
    gathering, replicating = shard(mesh={"fsdp": 2}), shard(mesh={"data": 2})

    compiled = gathering.jit(gathering.value_and_grad).lower(weights, x).compile()
    messages = collectives(compiled.as_text(), gathering.mesh.shape)
    sent = sum(each.calls * each.payload for each in messages if each.dtypes == ("u8",))
    assert sent == 2 * narrow.size  # once in each pass
    np.testing.assert_allclose(gathering(weights, x), replicating(weights, x), rtol=1e-6)
    gradients = [each.value_and_grad(weights, x)[1] for each in (gathering, replicating)]
    error, _ = largest_error(*jax.device_get(gradients))
    assert error < 2**-7  # devices add their terms with 16 bits


@pytest.mark.exhaustive
def test_a_model_without_large_weights_is_told_so():
    [sentence] = unreached(run_step_of(gpt.GPTConfig(dtype=None), compute=FLOAT8))
    assert "finds no matmul with large weights" in sentence


OURS = TransformerConfig(width=128, layers=1, heads=2, dtype="bfloat16", products="float8")


def test_our_transformer_rounds_the_factors_of_its_layers():
    def traced(config):
        return make_jaxpr(lambda x: config.build(TOKENS, nnx.Rngs(0))(x))(batch["inputs"])

    batch = token_batch()
    types = [e.params.get("new_dtype") for e in equations_of(traced(OURS).jaxpr)]
    assert types.count(jnp.float8_e4m3fn) == 2 * (4 + 2 + OURS.gated)
    with pytest.raises(UserError, match=r"needs --model\.dtype bfloat16"):
        traced(replace(OURS, dtype="float32"))


@pytest.mark.exhaustive
def test_fsdp_gathers_8_bits_of_our_transformer():
    config = replace(OURS, layers=2, remat="full")
    losses = []
    for axis in ("data", "fsdp"):
        single = run_step_of(config, {axis: 2})
        with jax.set_mesh(single.mesh):
            arguments = single.init(), token_batch()
            compiled = single.jit(single.update).lower(*arguments).compile()
            _, metrics = compiled(*arguments)
        losses.append([metrics["loss"], metrics["gradient_norm"]])
    messages = collectives(compiled.as_text(), single.mesh.shape)
    sent = sum(each.calls * each.payload for each in messages if each.dtypes == ("u8",))
    matrices = [x for x in jax.tree.leaves(single.shards["blocks"]) if x.size >= 2 * 128**2]
    assert sent == 2 * sum(matrix.size for matrix in matrices)  # once in each pass
    np.testing.assert_allclose(*losses, rtol=2**-7)  # devices add their terms with 16 bits


def test_gpus_before_the_h100_are_refused():
    with on_absent_gpu("h100"):
        in_float8([])
    with on_absent_gpu("a100"), pytest.raises(UserError, match="needs NVIDIA's H100"):
        in_float8([])
