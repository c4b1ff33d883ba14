"""Programs without one list of equal blocks get remat and stages, with plain JAX's gradients."""

from functools import partial
from itertools import pairwise

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.experimental import io_callback

import research
from research.hosts.group.log import forget_printed
from research.parallel.layer_stacks.remat import REMAT_POLICIES
from research.parallel.pipelines.recomputation import Remat, with_remat

RANDOM = np.random.default_rng(0)
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)


@pytest.fixture(autouse=True)
def new_warnings():
    forget_printed()


def normal(*shape):
    return (RANDOM.normal(size=shape) / 4).astype("f4")


def unet(weights, x, key):
    convolve = partial(
        jax.lax.conv_general_dilated,
        window_strides=(1,),
        padding="SAME",
        dimension_numbers=("NWC", "WIO", "NWC"),
    )
    noise = jax.random.normal(key, x.shape)
    skip = jnp.tanh(convolve(x + noise, weights["down"]) * weights["gain"])
    low = jnp.tanh(convolve(skip[:, ::2], weights["middle"]))
    high = jnp.tanh(convolve(low, weights["up"])).repeat(2, 1)
    y = convolve(jnp.concatenate([high, skip], -1), weights["out"]) * weights["gain"]
    # The root has no finite derivative at 0, and gets no cotangent.
    return ((y - noise) ** 2).mean(), (jnp.sqrt(0 * skip) + high).mean((1, 2))


def through(stack, x, memory=0.0, reverse=False):
    def layer(x, w):
        return x + jnp.tanh((x + memory) @ w["up"]) @ w["down"], x.mean((1, 2))

    return jax.lax.scan(layer, x, stack, reverse=reverse)


def translation(weights, tokens, encoder, reverse=True):
    x = weights["table"][tokens]
    memory, _ = through(encoder, x)
    y, means = through(weights["decoder"], x, memory, reverse)
    return jax.nn.logsumexp(y @ weights["table"].T, -1).mean(), means


def energy(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return (x**2).sum()


def forces(weights, x):
    return (jax.grad(energy, 1)(weights, x) ** 2).mean(), ()


def stack(layers, hidden):
    return {"up": normal(layers, 8, hidden), "down": normal(layers, hidden, 8)}


KERNELS = {"down": (3, 8, 8), "middle": (3, 8, 16), "up": (3, 16, 8), "out": (1, 16, 8)}
CALLS = {
    unet: (
        {name: normal(*shape) for name, shape in KERNELS.items()} | {"gain": np.float32(1.5)},
        normal(16, 8, 8),
        np.uint32([0, 1]),
    ),
    translation: (
        {"table": normal(12, 8), "decoder": stack(5, 16)},
        RANDOM.integers(0, 12, (16, 6)),
        stack(3, 32),
    ),
    forces: ([normal(8, 8) for _ in range(4)], normal(16, 8)),
}


def assert_close(actual, expected):
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5), actual, expected)


@pytest.mark.slow_cases("translation-mesh1-options1", "forces-mesh2-options2")
@pytest.mark.parametrize(
    ("loss", "mesh", "options"),
    [
        (unet, {"stage": 4, "data": 2}, {}),
        (translation, {"stage": 2, "fsdp": 2, "tensor": 2}, {"blocks": "*"}),
        (forces, {"stage": 2}, {"schedule": "zb-v", "remat": True}),
        exhaustive(unet, {"stage": 2, "fsdp": 2}, {"schedule": "interleaved"}),
        exhaustive(unet, {"stage": 2, "fsdp": 2}, {"zero": 1, "recompute": True}),
        exhaustive(translation, {"stage": 2, "fsdp": 2}, {"blocks": "*", "remat": True}),
        exhaustive(translation, {"stage": 2, "tensor": 2}, {"blocks": "*", "schedule": "zb-h1"}),
        exhaustive(translation, {"fsdp": 2}, {"blocks": "*", "remat": True}),
        exhaustive(unet, {"fsdp": 2}, {"remat": "dots", "microbatches": 2}),
    ],
)
def test_pieces_have_the_results_of_plain_jax(loss, mesh, options, capsys):
    call = CALLS[loss]
    sharded = research.shard(loss, *call, mesh=mesh, has_aux=True, **options)
    expected = jax.jit(jax.value_and_grad(loss, has_aux=True))(*call)
    assert_close(sharded.value_and_grad(*call), expected)
    if loss is forces:
        assert_close(sharded(*call), expected[0])
    assert "pieces" in repr(sharded)
    assert capsys.readouterr().err == ""


def test_an_unchecked_step_tells_its_factor_and_is_right(capsys):
    call = CALLS[forces]
    sharded = research.shard(forces, *call, mesh={"stage": 2, "fsdp": 2}, has_aux=True)
    expected = jax.jit(jax.value_and_grad(forces, has_aux=True))(*call)
    assert_close(jax.jit(sharded.value_and_grad)(*call), expected)
    assert "every piece, 2 times its share" in capsys.readouterr().err


@pytest.mark.exhaustive
def test_stages_divide_the_flops_and_the_stored_weights():
    weights = [normal(a, b) for a, b in pairwise([16, 32, 8, 32, 8, 64, 4, 64])]
    x = normal(16, 16)
    sharded = research.shard(energy, weights, x, mesh={"stage": 4})
    # In units of 256 multiplications and three passes, the layers cost 4/3, 1, 1, 1, 2, 1 and 1.
    assert "begin at 0, 2, 4, 5" in repr(sharded)
    bars, _ = research.plots.pieces(sharded).axes[0].containers
    assert [25 * bar.get_width() for bar in bars] == pytest.approx([7, 6, 6, 6])
    assert "an estimated 28% of one device's FLOPs" in repr(sharded)
    assert research.inspect(sharded.jit(sharded.value_and_grad), weights, x).flops == pytest.approx(
        2 * 256 * 25
    )
    assert all(w.addressable_data(0).size == w.size // 4 for w in sharded.place(weights))


def test_no_stage_stores_a_whole_large_second_list(monkeypatch):
    def loss(weights, x):
        return energy([*weights["tower"], weights["adapter"], *weights["decoder"]], x)

    shaped = partial(jax.ShapeDtypeStruct, dtype="f4")
    weights = {
        "tower": [shaped((2048, 2048))] * 8,
        "adapter": shaped((2048, 4096)),
        "decoder": [shaped((4096, 4096))] * 8,
    }
    # GPUs run in lockstep, where the stages would compute least with the tower as their list.
    on = research.PipelineConfig.on
    monkeypatch.setattr(research.PipelineConfig, "on", lambda config, _: on(config, "gpu"))
    options = {"mesh": {"stage": 4, "data": 2}, "microbatches": 16}
    sharded = research.shard(loss, weights, shaped((128, 2048)), **options)
    assert not any(s.is_fully_replicated for s in sharded.shardings(weights)["decoder"])


def test_a_program_that_cannot_be_balanced_is_told_its_share(capsys):
    research.shard(energy, [normal(8, 8)], normal(8, 8), mesh={"stage": 2})
    warning = capsys.readouterr().err
    assert "100% of one device's FLOPs" in warning
    assert 'use mesh["data"]' in warning


def saved_values(function, weights, x):
    residuals = jax.eval_shape(lambda w: jax.vjp(lambda w: function(w, x), w)[1], weights)
    return sum(array.size for array in jax.tree.leaves(residuals) if len(x) in array.shape)


def recomputed(loss, weights, x):
    return with_remat(partial(loss, weights, x), x, Remat(REMAT_POLICIES["full"]))


def test_remat_saves_only_the_narrow_values_between_blocks():
    widths = [2, 64, 3, 64, 4, 64, 5, 64, 1]
    weights = [normal(a, b) for a, b in pairwise(widths)]
    assert saved_values(partial(recomputed, energy), weights, jnp.ones((7, 2))) == 7 * 14


def test_remat_cuts_the_branches_of_a_condition():
    scales = normal(2)
    scaled = jax.jit(lambda weights, x: energy(weights, x * scales))

    def loss(weights, x):
        return jax.lax.cond(x.sum() > 0, scaled, lambda _, x: x.sum(), weights, x)

    def whole(weights, x):
        remat = Remat(REMAT_POLICIES["full"], ends_loss=True)
        return with_remat(partial(loss, weights, x), x, remat)

    call = [normal(a, b) for a, b in pairwise([2, 64, 3, 64, 1])], jnp.ones((7, 2))
    assert saved_values(whole, *call) < 7 * 64
    assert_close(jax.jit(jax.grad(whole))(*call), jax.jit(jax.grad(loss))(*call))


def test_remat_reaches_layers_with_adapters():
    def adapted():
        rngs = nnx.Rngs(0)
        layers = [nnx.Linear(a, b, rngs=rngs) for a, b in pairwise([2, 64, 3, 64, 4, 64, 1])]
        module = nnx.Sequential(*layers)
        research.LoRA(rank=1).adapt(module, rngs)
        return module

    def loss(weights, x):
        return nnx.merge(graph, weights)(x).sum()

    graph, weights = nnx.split(nnx.eval_shape(adapted))
    assert saved_values(partial(recomputed, loss), weights, jnp.ones((7, 2))) < 7 * 64


def test_remat_saves_one_input_for_each_iteration_of_a_scan():
    def loss(weights, x):
        return through(weights, x)[0].sum()

    x = jnp.ones((7, 2, 8))
    assert saved_values(partial(recomputed, loss), stack(30, 16), x) == 30 * x.size


def test_adapters_that_are_merged_at_the_start_cross_no_cut():
    def loss(adapters, x):
        return energy([a @ b for a, b in adapters], x)

    adapters = [(normal(a, 2), normal(2, b)) for a, b in pairwise([8, 16, 12, 20, 4])]
    sharded = research.shard(loss, adapters, normal(64, 8), mesh={"stage": 2})
    assert "begin at 0.0, 2.0" in repr(sharded)


@pytest.mark.parametrize("blocks", ["layers", "*"])
def test_rows_that_leave_a_pipeline_stay_on_their_devices(blocks):
    def loss(weights, x):
        y = through(weights["layers"], x)[0].mean(1) @ weights["head"]
        return y.mean(), y

    call = {"layers": stack(2, 8), "head": normal(8, 24)}, normal(128, 1, 8)
    mesh = {"stage": 2, "data": 2, "fsdp": 2}
    sharded = research.shard(loss, *call, mesh=mesh, has_aux=True, blocks=blocks)
    step = sharded.jit(sharded.value_and_grad)
    assert_close(step(*call), jax.jit(jax.value_and_grad(loss, has_aux=True))(*call))
    program = step.lower(*call).compile().as_text()
    assert "f32[32,24]" in program
    assert "f32[128,24]" not in program


@pytest.mark.exhaustive
def test_an_unchecked_step_keeps_its_list_of_equal_blocks(capsys):
    weights, tokens, _ = CALLS[translation]
    call = weights, tokens, stack(12, 32)
    loss = partial(translation, reverse=False)
    sharded = research.shard(loss, *call, mesh={"stage": 2, "fsdp": 2}, has_aux=True)
    assert "pieces" in repr(sharded)
    expected = jax.jit(jax.value_and_grad(loss, has_aux=True))(*call)
    assert_close(jax.jit(sharded.value_and_grad)(*call), expected)
    assert "divide only 5 equal blocks" in capsys.readouterr().err


def test_an_unchecked_step_keeps_its_pipeline_if_a_layer_mixes_examples():
    def centered(x, w):
        return x + jnp.tanh((x - x.mean(0)) @ w["up"]) @ w["down"], None

    def loss(weights, tokens, encoder):
        memory, _ = jax.lax.scan(centered, weights["table"][tokens], encoder)
        y, _ = jax.lax.scan(centered, memory, weights["decoder"])
        return jax.nn.logsumexp(y @ weights["table"].T, -1).mean()

    weights, tokens, _ = CALLS[translation]
    call = weights, tokens, stack(12, 32)
    sharded = research.shard(loss, *call, mesh={"stage": 2, "data": 2}, independent_examples=True)
    assert sharded.pieces()
    step = jax.jit(sharded.value_and_grad)
    assert "ppermute" in str(step.trace(*call).jaxpr)

    def by_microbatch(weights, tokens, encoder):  # each has every fourth example
        return sum(loss(weights, tokens[first::4], encoder) for first in range(4)) / 4

    assert_close(step(*call), jax.jit(jax.value_and_grad(by_microbatch))(*call))


def test_a_stated_lockstep_keeps_the_list_of_equal_blocks():
    weights, tokens, _ = CALLS[translation]
    call = partial(translation, reverse=False), weights, tokens, stack(12, 32)
    shard = partial(research.shard, *call, mesh={"stage": 2}, has_aux=True)
    assert shard().pieces()
    assert not shard(skip_idle=False).pieces()


def test_remat_takes_blocks_that_fit_no_scan():
    def loss(weights, x):
        return through(weights, x)[0].mean() + (weights["up"] ** 2).sum()

    call = stack(3, 8), normal(2, 2, 8)
    sharded = research.shard(loss, *call, mesh={"data": 1}, remat=True)
    assert_close(sharded.value_and_grad(*call), jax.jit(jax.value_and_grad(loss))(*call))
    assert any("fit no scan" in note.text for note in sharded.notes)


def test_remat_calls_a_callback_once():
    def loss(weights, x):
        x = jnp.tanh(x @ weights[0])
        io_callback(calls.append, None, jax.lax.stop_gradient(x))
        return energy(weights[1:], x)

    calls = []
    jax.jit(jax.grad(partial(recomputed, loss)))(*CALLS[forces])
    jax.effects_barrier()
    assert len(calls) == 1


def test_pieces_without_remat_print_each_microbatch_once():
    def loss(weights, x):
        x = jnp.tanh(x @ weights[0])
        jax.debug.callback(calls.append, x)
        return energy(weights[1:], x)

    calls = []
    call = [normal(4, 8), normal(8, 4)], normal(2, 4)
    sharded = research.shard(loss, *call, mesh={"stage": 2}, microbatches=2)
    jax.block_until_ready(sharded.value_and_grad(*call))
    jax.effects_barrier()
    assert len(calls) == 2
