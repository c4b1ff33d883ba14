"""Attention as other people write it: in blocks, in cuDNN or in splash, with the plain results."""

from functools import partial
from importlib.util import find_spec

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh, use_abstract_mesh

import research
from research import MeshConfig
from research.cost.topology import compiling_for
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.rewriting import equations_of, is_float, pruned
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels import attention_choice, attention_kernel, blockwise_attention
from research.parallel.kernels.custom_kernels import TOLERANCE, difference
from research.parallel.rewrites.attention import replacement as attention
from research.parallel.spmd.mesh import AXES
from tests.absent_gpus import on_absent_gpu
from tests.cudnn_stand_in import use_stand_in
from tests.parallel.rewrites.test_attention_rewrite import (
    AS_WRITTEN,
    HEADS,
    LEFT,
    LENGTH,
    REPLACED,
    WIDTH,
    assert_same_results,
    by_einsum,
    by_jax,
    causal,
    distances,
    dropout,
    inputs,
    rewritten,
    settings_of_cudnn,
)

LOWEST = float(jnp.finfo(jnp.bfloat16).min)


@pytest.fixture(autouse=True)
def short_sequences_count_as_long(monkeypatch):
    monkeypatch.setattr(attention, "LONGEST_WHOLE", 8)
    monkeypatch.setattr(attention, "BLOCK", 4)


def with_sinks(q, k, v, _):
    def softmax(scores):
        sinks = jnp.broadcast_to(v[0, 0, 0, :HEADS, None, None], (*scores.shape[:3], 1))
        return jax.nn.softmax(jnp.concatenate([scores, sinks], -1))[..., :-1]

    return by_einsum(q, k, v, None, softmax=softmax)


def with_relative_keys(q, k, v, _):
    table = jnp.tile(k[0, :, 0], (2, 1))[distances() + LENGTH]
    further = jnp.einsum("bqhd,qkd->bhqk", q, table)
    return by_einsum(q, k, v, None, before=lambda scores: scores + further / 3)


def with_two_matmuls(q, k, v, _):
    further = jnp.einsum("bqhd,bkhd->bhqk", q, q[:, ::-1])
    return by_einsum(q, k, v, None, before=lambda scores: scores + further / 3)


def shortened(function, length):
    return lambda *arrays: function(*(x[:, :length] for x in arrays))


def like_transformers(q, k, v, present, lowest=LOWEST, is_causal=True):
    """The padding is on the left, so the first queries see no key."""
    length = q.shape[1]
    k, v = (jnp.repeat(x, 2, axis=2) for x in (k, v))
    mask = present[:, None, None, ::-1].astype(jnp.int32)
    if is_causal:
        for_any_length = linen.make_causal_mask(jnp.ones((1, 40), bool), dtype=bool)
        mask = linen.combine_masks(mask, for_any_length[:, :, :length, :length])
    bias = jax.lax.select(mask > 0, jnp.zeros(mask.shape), jnp.full(mask.shape, lowest))
    weights = linen.dot_product_attention_weights(q, k, bias=bias.astype(q.dtype))
    return jnp.einsum("...hqk,...khd->...qhd", weights, v)


def like_tunix(q, k, v, present):
    scores = jnp.einsum("btkgh,bskh->btkgs", q.reshape(2, LENGTH, 2, -1, WIDTH), k)
    mask = present[:, None] & (distances() >= 0)
    merged = jnp.where(mask[:, :, None], scores.reshape(2, LENGTH, -1, LENGTH) / 3, -2e38)
    return jnp.einsum("btkgs,bskh->btkgh", jax.nn.softmax(merged).reshape(scores.shape), v)


def packed(q, k, v, present):
    same = present[:, None, :, None] == present[:, None, None]
    near = (distances() >= 0) & (distances() < 7)
    return by_einsum(q, k, v, None, before=lambda x: jnp.where(same & near, x, -1e9))


def with_two_selections(q, k, v, present):
    def before(scores):
        return jnp.where(present[:, None, None, ::-1], causal(scores), -1e9)

    return by_einsum(q, k, v, None, before=before)


def with_mask_of_each_kind(q, k, v, present):
    """In a wholly hidden row, the keys that both masks hide have lower scores than the others."""
    added = jnp.where(present[:, None, None, ::-1], 0, -1e30).astype(q.dtype)
    return by_einsum(q, k, v, None, before=lambda scores: causal(scores, -1e30) + added)


def with_learned_bias(q, k, v, _):
    positions = jnp.arange(q.shape[1])
    bias = q[0, :, :, 0][abs(positions[:, None] - positions)].transpose(2, 0, 1)
    return by_einsum(q, k, v, None, before=lambda scores: causal(scores + bias))


def like_keras(q, k, v, present, again=True):
    positions = jnp.arange(LENGTH, dtype=np.float32)
    is_earlier = (positions + 0.0)[:, None] >= positions
    mask = jnp.minimum(3 * present[:, None, None, ::-1], is_earlier.astype(int)) > 0
    second = mask if again else mask.mT
    hide = partial(jnp.where, mask)
    return by_einsum(
        q, k, v, None, before=lambda x: hide(x, -1e9), after=lambda x: jnp.where(second, x, 0)
    )


def with_mask_of_heads(q, k, v, _, factor=1):
    heads = jnp.full((3, HEADS), factor)[1]
    return by_einsum(q, k, v, None, after=lambda x: jnp.einsum("...hqk,h->...hqk", x, heads))


def with_penalty(q, k, v, _):
    kept = []
    return by_einsum(q, k, v, None, after=lambda x: kept.append(x) or x) + (kept[0] ** 2).mean()


MIXES_QUERIES = "wrong rows", "printed", "own gradient"
IN_BLOCKS = {name: function for name, (function, _) in LEFT.items() if name not in MIXES_QUERIES}
IN_BLOCKS |= {
    "read twice": with_penalty,  # a mean, since the sine of a large sum amplifies its rounding
    "another mask of weights": partial(like_keras, again=False),
    "factor of heads": partial(with_mask_of_heads, factor=2),
    "sinks": with_sinks,
    "relative keys": with_relative_keys,
    "two matmuls": with_two_matmuls,
    "transformers": like_transformers,
    "prime length": shortened(partial(by_einsum, after=dropout), 13),
}


@pytest.mark.ci_cases(
    "bias",
    "table of ALiBi",
    "added bias",
    "weak mask",
    "scale by head",
    "over queries",
    "shift with a floor",
    "one constant shift",
    "precision",
    "factor of heads",
)
@pytest.mark.parametrize("name", IN_BLOCKS)
def test_any_operation_on_the_scores_runs_in_blocks(name, monkeypatch):
    monkeypatch.setattr(attention, "BLOCK", 5 if name != "prime length" else 6)
    assert_same_results(IN_BLOCKS[name], notes := [], inputs())
    assert [note.text for note in notes] == [f"attention {AS_WRITTEN}"]


@pytest.mark.parametrize("name", MIXES_QUERIES)
def test_attention_that_stays_whole_gets_a_note_with_its_size(name):
    function, _ = LEFT[name]
    jax.eval_shape(rewritten(function, notes := []), *inputs())
    assert [note.is_replaced for note in notes] == [False]
    assert f"about {2 * HEADS * LENGTH**2 * 4 / 1e9:.2g} GB" in notes[0].text


def test_blocks_have_the_results_of_one_device_on_a_mesh():
    with jax.set_mesh(MeshConfig(data=2, context=2, tensor=2).build()):
        assert_same_results(IN_BLOCKS["dropout"], notes := [], inputs())
    assert notes[0].text.endswith(AS_WRITTEN)


def test_no_layer_of_a_scan_keeps_a_value_for_all_pairs_of_tokens():
    length = 64  # no other size is a multiple of its square

    def layer(x, _):
        positions = jnp.arange(length)
        alibi = 0.1 * (positions[:, None] - positions)
        return by_einsum(x, x, x, None, before=lambda s: causal(s - alibi), after=dropout), None

    def loss(x):
        return jax.lax.scan(layer, x, length=3)[0].sum()

    def has_all_pairs(function):
        program = make_jaxpr(jax.grad(function))(jnp.ones((1, length, 2, WIDTH)))
        needed, _ = jax.interpreters.partial_eval.dce_jaxpr(program.jaxpr, [True])
        sizes = {v.aval.size for each in equations_of(needed) for v in each.outvars}
        return any(size and size % length**2 == 0 for size in sizes)

    assert has_all_pairs(loss)
    assert not has_all_pairs(rewritten(loss, []))


def gradient_equations(function, *arrays):
    program = make_jaxpr(jax.grad(lambda *x: function(*x).sum(), (0, 1, 2)))(*arrays)
    return [*equations_of(pruned(program.jaxpr)[0])]


def test_blocks_take_no_derivative_by_the_maximum_of_a_softmax():
    # That derivative compares the scores with their maximum. The plain program has none.
    def comparisons(function):
        equations = gradient_equations(function, *inputs())
        return sum(each.primitive.name == "eq" and is_float(each.invars[0]) for each in equations)

    capped = IN_BLOCKS["two caps"]
    assert comparisons(rewritten(capped, [])) == comparisons(capped)


def test_blocks_read_keys_in_bfloat16_and_sum_their_gradients_in_float32():
    capped = IN_BLOCKS["two caps"]
    arrays = inputs(dtype=jnp.bfloat16)
    equations = gradient_equations(rewritten(capped, []), *arrays)
    *_, backward = (each for each in equations if each.primitive.name == "scan")
    constants, carry, _ = scan_inputs(backward, backward.invars)

    def dtypes_of_keys(variables):
        return {x.aval.dtype.name for x in variables if x.aval.shape == arrays[0].shape}

    assert dtypes_of_keys(constants) == {"bfloat16"}
    assert dtypes_of_keys(carry) == {"float32"}

    def gradients(function, *arrays):
        return jax.jit(jax.grad(lambda *x: function(*x, None).sum(), (1, 2)))(*arrays)

    widened = [array.astype(np.float32) for array in arrays[:3]]
    found = gradients(rewritten(capped, []), *arrays[:3])
    assert difference(found, gradients(capped, *widened)) < TOLERANCE  # that of any such kernel


@pytest.fixture
def four_spans(monkeypatch):
    monkeypatch.setattr(blockwise_attention, "LONGEST_WHOLE", 3)
    monkeypatch.setattr(blockwise_attention, "BLOCK", 2)


SKIPS_KEYS = {
    "transformers": like_transformers,  # an added mask, which hides some rows wholly
    "keras": like_keras,
    "tunix": like_tunix,
    "packed": packed,
    "two selections": with_two_selections,
    "odd length": shortened(like_transformers, 15),
    "window": REPLACED["window"][0],
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SKIPS_KEYS)
def test_blocks_that_skip_hidden_keys_have_the_plain_results(name, four_spans):
    assert_same_results(SKIPS_KEYS[name], notes := [], inputs())
    assert "runs in blocks, causal" in notes[0].text


@pytest.mark.slow_cases("transformers-mesh0")
@pytest.mark.parametrize(
    ("name", "mesh"),
    [("transformers", {"data": 2, "tensor": 4}), ("window", {"data": 2, "context": 4})],
)
def test_blocks_that_skip_hidden_keys_have_the_results_of_one_device(name, mesh, four_spans):
    with jax.set_mesh(MeshConfig(**mesh).build()):
        assert_same_results(SKIPS_KEYS[name], notes := [], inputs())
    assert "runs in blocks, causal" in notes[0].text


@pytest.mark.exhaustive
def test_blocks_that_skip_hidden_keys_run_in_a_scan_over_layers(four_spans):
    def layers(q, k, v, present):
        layer = jax.checkpoint(lambda x, _: (like_transformers(x, k, v, present), None))
        return jax.lax.scan(layer, q, length=2)[0]

    assert_same_results(layers, notes := [], inputs())
    assert notes[0].text.endswith("causal, with a mask")


@pytest.mark.parametrize(
    ("function", "keys"),
    [
        (like_transformers, {4, 8, 12, 16}),
        (packed, {4, 8, 4 + 6}),  # the window has 6 keys before a query's own
        (by_einsum, {4, 8, 12, 16}),
    ],
)
def test_a_span_of_four_queries_reads_only_the_keys_of_its_band(function, keys, four_spans):
    equations = gradient_equations(rewritten(function, []), *inputs())
    powers = [each.outvars[0].aval for each in equations if each.primitive.name == "exp"]
    assert {array.shape[-1] for array in powers} == keys


@pytest.mark.parametrize("name", ["keras", "tunix", "packed"])
def test_blocks_that_skip_hidden_keys_compute_their_own_rows_of_a_mask(name, four_spans):
    equations = gradient_equations(rewritten(SKIPS_KEYS[name], []), *inputs())
    shapes = [result.aval.shape for each in equations for result in each.outvars]
    assert not any(shape.count(LENGTH) > 1 for shape in shapes)


WITH_MASK = (2, 1, LENGTH, LENGTH)
IN_CUDNN = {
    "transformers": (like_transformers, "CAUSAL", None, WITH_MASK),
    "encoder": (partial(like_transformers, is_causal=False), "NO_MASK", None, WITH_MASK),
    "tunix": (like_tunix, "CAUSAL", None, WITH_MASK),
    "keras": (like_keras, "CAUSAL", None, WITH_MASK),
    "bert": (with_mask_of_heads, "CAUSAL", None, (0,)),
    "packed": (packed, "CAUSAL", 7, WITH_MASK),
    "two selections": (with_two_selections, "CAUSAL", None, WITH_MASK),
    "learned bias": (with_learned_bias, "CAUSAL", None, (1, HEADS, LENGTH, LENGTH)),
    "odd length": (shortened(by_einsum, 15), "CAUSAL", None, (0,)),
    "odd length of a ViT": (shortened(by_jax, 15), "NO_MASK", None, (1, 1, LENGTH, LENGTH)),
    "odd length with a mask": (shortened(like_transformers, 15), "CAUSAL", None, WITH_MASK),
    "odd length with a bias": (
        shortened(with_learned_bias, 15),
        "CAUSAL",
        None,
        (1, HEADS, LENGTH, LENGTH),
    ),
}


@pytest.fixture
def xla_for_cudnn(monkeypatch):
    """XLA's attention in float32 stands for cuDNN's, which cannot run here."""
    use_stand_in(monkeypatch)


@pytest.mark.slow_cases(
    "encoder", "tunix", "packed", "two selections", "learned bias", "odd length with a mask"
)
@pytest.mark.parametrize("name", IN_CUDNN)
def test_the_operands_of_cudnn_give_the_plain_values_and_gradients(name, xla_for_cudnn):
    assert_same_results(IN_CUDNN[name][0], notes := [], inputs())
    assert "runs in cuDNN" in notes[0].text


def test_padding_of_minus_1e9_has_the_plain_results_in_rows_without_keys(
    xla_for_cudnn, monkeypatch
):
    monkeypatch.setattr(attention_choice, "_misfit", lambda facts: facts.misfit)

    def attend(q, *others):  # its largest scores exceed 32
        return like_transformers(30 * q, *others, lowest=-1e9)

    notes, arrays = [], inputs()
    found = jax.jit(rewritten(attend, notes))(*arrays)
    np.testing.assert_allclose(found, jax.jit(attend)(*arrays), atol=1e-4)  # scores of about 100
    assert "runs in cuDNN" not in notes[0].text
    assert np.float32(-1e9) + np.float32(31.9) == -1e9 != np.float32(-1e9) + np.float32(32.1)


def test_devices_divide_the_heads_of_a_bias_and_add_up_its_gradient(xla_for_cudnn):
    with jax.set_mesh(MeshConfig(data=2, tensor=4).build()):
        assert_same_results(with_learned_bias, notes := [], inputs())
    assert notes[0].text.endswith("with a bias")


def on_h100(function, options=attention.DEFAULTS, dtype=jnp.bfloat16):
    """Returns the settings of cuDNN's calls, and the text of the note."""
    new = rewritten(function, notes := [], options)
    with on_absent_gpu("h100"):
        traced = make_jaxpr(jax.grad(lambda *x: new(*x).sum()))(*inputs(dtype=dtype))
    return [*settings_of_cudnn(traced.jaxpr)], notes[0].text


@pytest.mark.parametrize("name", IN_CUDNN)
def test_a_mask_that_is_causal_and_more_stays_causal_in_cudnn(name):
    function, *expected = IN_CUDNN[name]
    [(mask_type, window, _, _, array)], _ = on_h100(function)
    assert [mask_type, window, array] == expected


NOT_IN_CUDNN = {
    "alibi": (partial(by_einsum, before=lambda x: x + 0.1 * distances(x.dtype)), "no learned"),
    "weak fill": (partial(like_transformers, lowest=-1e8), "adds only -1e+08"),
    "another mask of weights": (IN_BLOCKS["another mask of weights"], "(select_n)"),
    "factor of heads": (IN_BLOCKS["factor of heads"], "(dot_general)"),
    "two fills": (with_mask_of_each_kind, "different scores"),
}


@pytest.mark.parametrize("name", NOT_IN_CUDNN)
def test_cudnn_gets_nothing_that_it_would_approximate(name):
    function, reason = NOT_IN_CUDNN[name]
    options = attention.AttentionOptions(bfloat16_attention=True)
    calls, text = on_h100(function, options, np.float32)
    assert not calls and AS_WRITTEN in text and reason in text


@pytest.mark.parametrize(
    ("batch", "length", "blocks"),
    [
        (1, 8192, 8192 // 512),
        (1, 2048, 8),
        (32, 8192, 8192 // 256),  # 32 examples · 4 heads · 256 queries · 8,192 keys = 2²⁸ scores
        (512, 8192, 8192 // 128),
    ],
)
def test_blocks_on_a_gpu_grow_while_their_scores_are_few(batch, length, blocks, monkeypatch):
    monkeypatch.setattr(attention, "BLOCK", 128)
    x = jax.ShapeDtypeStruct((batch, length, HEADS, WIDTH), jnp.bfloat16)
    with on_absent_gpu("h100"):
        program = make_jaxpr(rewritten(IN_BLOCKS["two caps"], []))(x, x, x, None)
    [loop] = [each for each in program.eqns if each.primitive.name == "scan"]
    assert loop.params["length"] == blocks


def test_widened_queries_get_cudnn_if_nothing_is_lost_or_the_user_asks():
    def widened(q, k, v, _, factor=None):
        q, k = q.astype(np.float32), k.astype(np.float32)
        q = q if factor is None else q * factor
        return by_einsum(q, k, v, None, after=lambda weights: weights.astype(v.dtype))

    scaled = partial(widened, factor=0.3)
    assert on_h100(widened)[0]
    assert not on_h100(scaled)[0]
    assert on_h100(scaled, attention.AttentionOptions(bfloat16_attention=True))[0]


@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=gpu-compiler")
@pytest.mark.parametrize("rounds", [False, True])
def test_shard_rounds_attention_only_if_asked(rounds):
    def loss(qkv, batch):
        q, k, v = (x * batch[:, None, None, None] for x in qkv)
        return by_einsum(q, k, v, None).sum()

    *qkv, _ = inputs(dtype=np.float32)
    batch = np.ones(len(qkv[0]), np.float32)
    with compiling_for("h100:1") as devices:
        mesh = Mesh(np.array(devices), ("data",))
        sharded = research.shard(loss, qkv, batch, mesh=mesh, bfloat16_attention=rounds)
        traced = make_jaxpr(sharded.value_and_grad)(qkv, batch)
    assert bool([*settings_of_cudnn(traced.jaxpr)]) == rounds


def windowed(q, k, v, _):
    options = {"is_causal": True, "local_window_size": 4, "scale": 0.2}
    return jax.nn.dot_product_attention(q, k, v, **options)


@pytest.mark.quick_cases
def test_a_tpu_lowers_splash_attention_for_a_plain_model():
    device = AbstractDevice("TPU v5 lite", 1, "tpu")
    types = (AxisType.Auto,) * len(AXES)
    x = jax.ShapeDtypeStruct((1, 256, 2, 128), jnp.bfloat16)
    function = jax.jit(jax.grad(lambda x: rewritten(windowed, [])(x, x, x, None).sum()))
    with use_abstract_mesh(AbstractMesh((1,) * len(AXES), AXES, types, abstract_device=device)):
        text = function.trace(x).lower(lowering_platforms=("tpu",)).as_text()
    assert text.count("@tpu_custom_call") == 3  # the output, and the gradients in two kernels


@pytest.mark.exhaustive
def test_splash_attention_has_the_plain_results_in_the_interpreter(monkeypatch):
    monkeypatch.setattr(attention, "platform", lambda: "tpu")
    monkeypatch.setattr(
        attention_choice, "_misfit", lambda *_: None
    )  # so that it computes in float32
    monkeypatch.setattr(attention_choice, "obstacle_to_splash", lambda _: None)
    interpreted = partial(blockwise_attention.splash_attention_with, interpret=True)
    monkeypatch.setattr(attention_kernel, "splash_attention_with", interpreted)
    assert_same_results(windowed, notes := [], inputs())
    assert notes[0].text == "attention runs in splash attention, causal, in a window of 5"
