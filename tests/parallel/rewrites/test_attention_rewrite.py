"""Attention in a plain program gets a kernel with the same results, or stays as it is."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

from research import MeshConfig
from research.parallel.jaxprs.rewriting import equations_of, with_rewrites
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.rewrites.attention import replacement as attention
from research.parallel.rewrites.patterns import replacing
from tests.absent_gpus import on_absent_gpu

LENGTH, HEADS, WIDTH = 16, 4, 8
CAUSAL = "runs in blocks, causal"
MASKED = "runs in blocks, with a mask"
AS_WRITTEN = "runs blockwise, with its own operations"


@pytest.fixture(autouse=True)
def short_sequences_count_as_long(monkeypatch):
    monkeypatch.setattr(attention, "LONGEST_WHOLE", 8)
    monkeypatch.setattr(attention, "BLOCK", 4)


def distances(dtype=int):
    positions = jnp.arange(LENGTH, dtype=dtype)
    return positions[:, None] - positions


def causal(scores, fill=-1e9):
    return jnp.where(jnp.tril(jnp.ones(scores.shape[-2:], bool)), scores, fill)


def by_einsum(q, k, v, _, before=causal, softmax=jax.nn.softmax, after=lambda x: x, **options):
    k, v = (jnp.repeat(x, q.shape[2] // x.shape[2], axis=2) for x in (k, v))
    scores = jnp.einsum("bqhd,bkhd->bhqk", q, k, **options) / jnp.sqrt(WIDTH)
    return jnp.einsum("bhqk,bkhd->bqhd", after(softmax(before(scores))), v)


def hiding(mask, fill=-1e9):
    return partial(by_einsum, before=lambda scores: jnp.where(mask(), scores, fill))


def by_jax(q, k, v, _, **options):
    return jax.nn.dot_product_attention(q, k, v, **options)


def by_flax(q, k, v, _):
    return nnx.dot_product_attention(q, k, v, mask=nnx.make_causal_mask(q[..., 0, 0]))


def by_linen(q, k, v, _):
    k, v = (jnp.tile(x, (1, 1, 2, 1)) for x in (k, v))
    return linen.dot_product_attention(q, k, v, mask=linen.make_causal_mask(q[..., 0, 0]))


def by_matmul(q, k, v, _):
    q, k, v = (x[:, :, :2].swapaxes(1, 2) for x in (q, k, v))
    scores = jnp.where(distances() < 0, -jnp.inf, 0.3 * (q @ k.mT))
    powers = jnp.exp(scores - scores.max(-1, keepdims=True))
    return powers / powers.sum(-1, keepdims=True) @ v


def of_one_example(q, k, v, present, key_heads=2):
    q, k, v = (x[:1, :, :n].swapaxes(1, 2) for x, n in ((q, 2), (k, key_heads), (v, key_heads)))
    scores = causal(q @ k.mT) if key_heads > 1 else jnp.where(present[0], q @ k.mT, -1e9)
    return jax.nn.softmax(scores) @ v


def with_one_head_of_keys(q, k, v, _):
    weights = jax.nn.softmax(causal(jnp.einsum("bqhd,bkd->bhqk", q, k[:, :, 0])))
    return jnp.einsum("bhqk,bkd->bqhd", weights, v[:, :, 0])


def padded(q, k, v, present, fill=-1e9):
    return hiding(lambda: present[:, None, :, None] & present[:, None, None], fill)(q, k, v, None)


def in_a_scan(q, k, v, _, is_carried=False):
    mask = distances() >= 0

    def layer(carry, _):
        y = hiding(lambda: carry[1] if is_carried else mask)(carry[0], k, v, None)
        return (y, carry[1].T), None

    return jax.lax.scan(jax.checkpoint(layer), (q, mask), length=2)[0][0]


def with_two_masks(q, k, v, _):
    layer = jax.jit(lambda q, mask: hiding(lambda: mask)(q, k, v, None))
    return layer(layer(q, distances() >= 0), distances() <= 0)


def read_twice(q, k, v, _):
    kept = []
    return by_einsum(q, k, v, _, after=lambda x: kept.append(x) or x) + (kept[0] ** 2).sum()


def with_own_gradient(*arguments):
    function = jax.custom_jvp(lambda q, k, v: by_einsum(q, k, v, None))
    function.defjvp(lambda primals, tangents: (function(*primals), tangents[0]))
    return function(*arguments[:3])


def with_shifts(above, below):
    """Returns attention whose softmax shifts its numerator and its divisor separately."""

    def softmax(scores):
        return jnp.exp(scores - above(scores)) / jnp.exp(scores - below(scores)).sum(-1)[..., None]

    return partial(by_einsum, softmax=softmax)


def row_maximum(scores):
    return scores.max(-1, keepdims=True)


def with_floor(scores):
    return jnp.maximum(scores.max(-1), 0.0)[..., None]


def constant_maximum(scores):
    return jax.lax.stop_gradient(row_maximum(scores))


def softmax_of_wrong_rows(x):
    powers = jnp.exp(x - x.max(-1, keepdims=True))
    return powers / powers.sum(-1)[..., None, :]


def halving_softmax(x):
    function = jax.custom_jvp(lambda x: jax.nn.softmax(x))
    function.defjvp(lambda x, change: (function(*x), change[0] / 2))
    return function(x)


def dropout(x):
    return jnp.where(jax.random.bernoulli(jax.random.key(0), 0.5, x.shape), 2 * x, 0)


REPLACED = {
    "einsum": (by_einsum, CAUSAL),
    "jax": (partial(by_jax, is_causal=True), CAUSAL),
    "flax": (by_flax, CAUSAL),
    "linen": (by_linen, CAUSAL),
    "matmul": (by_matmul, CAUSAL),
    "matmul of one example": (of_one_example, CAUSAL),
    "matmul of one example and one head of keys": (partial(of_one_example, key_heads=1), MASKED),
    "matmul of one head": (lambda *x: by_matmul(*(y[:, :, :1] for y in x[:3]), None), CAUSAL),
    "one head of keys": (with_one_head_of_keys, CAUSAL),
    "added mask": (partial(by_einsum, before=lambda x: x + causal(jnp.zeros(x.shape[2:]))), CAUSAL),
    "scan": (in_a_scan, CAUSAL),
    "vmap": (jax.vmap(lambda *x: by_jax(*x, is_causal=True, scale=0.2)), CAUSAL),
    "unmasked": (by_jax, "runs in blocks"),
    "fewer keys": (lambda q, k, v, _: by_jax(q, k[:, :12], v[:, :12], _), "runs in blocks"),
    "window": (hiding(lambda: (distances() >= 0) & (distances() < 5)), "in a window of 5"),
    "padding": (padded, MASKED),
    "padding in jax": (lambda q, k, v, p: by_jax(q, k, v, p, mask=p[:, None, None]), MASKED),
    "first row hidden": (hiding(lambda: distances() > 0), MASKED),
    "later keys": (hiding(lambda: distances() <= 0), MASKED),
    "two sides": (partial(by_jax, local_window_size=2), MASKED),
    "prefix": (hiding(lambda: (distances() >= 0) | (jnp.arange(LENGTH) < 3)), MASKED),
    "sums of positions": (hiding(lambda: distances() + 2 * jnp.arange(LENGTH) >= 0), MASKED),
    "wrapped positions": (hiding(lambda: distances(jnp.uint8) >= 0), MASKED),
    "changing mask": (partial(in_a_scan, is_carried=True), MASKED),
    "two masks": (with_two_masks, MASKED),
}
LEFT = {
    "two caps": (partial(by_einsum, before=lambda x: causal(jnp.tanh(jnp.tanh(x)))), "(tanh)"),
    "bias": (partial(by_einsum, before=lambda x: causal(x - 0.1 * distances())), "(sub)"),
    "dropout": (partial(by_einsum, after=dropout), "dropout"),
    "table of ALiBi": (
        partial(by_einsum, before=lambda x: x + (-0.1 * jnp.arange(LENGTH))[abs(distances())]),
        "no learned table",
    ),
    "added bias": (partial(by_einsum, before=lambda x: x + 1.0 * (distances() < 0)), "a bias"),
    "weak mask": (partial(by_einsum, before=partial(causal, fill=-3.0)), "(select_n)"),
    "scale by head": (partial(by_einsum, before=lambda x: x * jnp.arange(4)[:, None, None]), "mul"),
    "mask by head": (hiding(lambda: distances() >= -jnp.arange(4)[:, None, None]), "heads"),
    "read twice": (read_twice, "reads its scores"),
    "over queries": (partial(by_einsum, softmax=partial(jax.nn.softmax, axis=-2)), "softmax"),
    "shift with a floor": (with_shifts(with_floor, with_floor), "(max)"),
    "one constant shift": (with_shifts(constant_maximum, row_maximum), "(div)"),
    "wrong rows": (partial(by_einsum, softmax=softmax_of_wrong_rows), "(div)"),
    "precision": (partial(by_einsum, precision="highest"), "precision"),
    "no gradient": (partial(by_einsum, after=jax.lax.stop_gradient), "stop_gradient"),
    "printed": (partial(by_einsum, after=lambda x: jax.debug.print("{}", x) or x), "debug"),
    "own gradient": (with_own_gradient, "custom_jvp"),
}


def inputs(batch=2, heads=HEADS, dtype=np.float32):
    draw = np.random.default_rng(0).standard_normal
    arrays = [
        draw((batch, LENGTH, n, WIDTH)).astype(dtype) for n in (heads, heads // 2, heads // 2)
    ]
    return *arrays, np.arange(LENGTH) < np.arange(11, 11 + batch)[:, None]


def rewritten(function, notes, options=attention.DEFAULTS):
    find = partial(attention.find_attention, options=options)

    def call(*arrays):  # the queries count as learned
        rewrites = [replacing("attention", find, notes)]
        return with_rewrites(partial(function, *arrays), arrays[:1], rewrites, notes)()

    return call


def assert_same_results(function, notes, arrays, options=attention.DEFAULTS):
    def results(function):
        def loss(*x):
            return jnp.sin(y := function(*x)).sum(), y

        return jax.tree.leaves(jax.jit(jax.grad(loss, (0, 1, 2), has_aux=True))(*arrays))

    new = rewritten(function, notes, options)
    for found, expected in zip(results(new), results(function), strict=True):
        np.testing.assert_allclose(found, expected, atol=2e-5)  # sums of float32 in another order


def test_a_kernel_keeps_the_default_precision_of_the_process():
    notes = []
    with jax.default_matmul_precision("highest"):
        program = jax.make_jaxpr(rewritten(by_einsum, notes))(*inputs())
    matmuls = [each for each in equations_of(program.jaxpr) if each.primitive.name == "dot_general"]
    assert "runs in blocks" in notes[-1].text
    assert {each.params["precision"] for each in matmuls} == {(jax.lax.Precision.HIGHEST,) * 2}


@pytest.mark.slow_cases(
    "linen",
    "matmul of one example",
    "matmul of one head",
    "added mask",
    "unmasked",
    "window",
    "padding in jax",
    "later keys",
    "two sides",
    "prefix",
    "two masks",
)
@pytest.mark.quick_cases("flax")
@pytest.mark.parametrize("name", REPLACED)
def test_a_kernel_has_the_values_and_gradients_of_the_plain_program(name):
    (function, text), notes = REPLACED[name], []
    assert_same_results(function, notes, inputs())
    assert notes[-1].text.endswith(AS_WRITTEN if text == MASKED else text)
    assert all(note.is_replaced for note in notes)
    assert __file__.rpartition("/")[2] in notes[-1].place


@pytest.mark.parametrize("name", LEFT)
def test_a_short_near_miss_keeps_its_program_and_is_named(name, monkeypatch):
    monkeypatch.setattr(attention, "LONGEST_WHOLE", LENGTH)
    function, reason = LEFT[name]
    new = rewritten(function, notes := [])
    with on_absent_gpu("h100"):
        found, plain = (make_jaxpr(f)(*inputs()).eqns for f in (new, function))
    assert [each.primitive for each in found] == [each.primitive for each in plain]
    assert [(reason in note.text, note.is_replaced) for note in notes] == [(True, False)]


@pytest.mark.quick_cases
@pytest.mark.parametrize(("axis", "is_replaced"), [(-1, True), (-2, False)])
def test_two_shifts_cancel_only_if_both_run_over_the_keys(axis, is_replaced):
    function = with_shifts(lambda scores: scores.max(axis, keepdims=True), row_maximum)
    jax.eval_shape(rewritten(function, notes := []), *inputs())
    assert [note.is_replaced for note in notes] == [is_replaced]


def test_a_softmax_with_its_own_derivative_keeps_it():
    assert_same_results(partial(by_einsum, softmax=halving_softmax), notes := [], inputs())
    assert notes[0].text.endswith(AS_WRITTEN)


def test_rows_without_keys_stay_undefined_if_hidden_scores_are_infinite():
    function, notes = partial(padded, fill=-jnp.inf), []
    found, expected = (jax.jit(f)(*inputs()) for f in (rewritten(function, notes), function))
    assert notes[0].is_replaced and np.isnan(expected).any()
    np.testing.assert_allclose(found, expected, atol=2e-5)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "mesh", "heads"),
    [
        ("einsum", {"data": 2, "context": 2, "tensor": 2}, 4),
        ("padding", {"data": 2, "context": 4}, 4),
        ("window", {"data": 1, "context": 2, "tensor": 4}, 6),
    ],
)
def test_a_split_sequence_has_the_results_of_the_whole(name, mesh, heads):
    with jax.set_mesh(MeshConfig(**mesh).build()):
        assert_same_results(REPLACED[name][0], notes := [], inputs(heads=heads))
    assert notes[0].is_replaced and "over `context`" in notes[0].text


def settings_of_cudnn(jaxpr):
    for equation in jaxpr.eqns:
        if equation.primitive.name == "dot_product_attention_fwd_wrapper":
            options, (_, keys, _, bias, *_) = equation.params, equation.invars
            band = options["mask_type"].name, options["sliding_window_length"]
            yield *band, round(options["scale"], 3), keys.aval.shape[2], bias.aval.shape
        for inner in jax.extend.core.jaxprs_in_params(equation.params):
            yield from settings_of_cudnn(inner)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("einsum", ("CAUSAL", None, 0.354, 2, (0,))),
        ("flax", ("CAUSAL", None, 0.354, 2, (0,))),
        ("window", ("CAUSAL", 5, 0.354, 2, (0,))),
        ("padding", ("NO_MASK", None, 0.354, 2, (2, 1, LENGTH, LENGTH))),
    ],
)
def test_cudnn_gets_the_mask_the_scale_and_the_shared_heads(name, settings):
    with on_absent_gpu("h100"):
        traced = make_jaxpr(rewritten(REPLACED[name][0], []))(*inputs(dtype=jnp.bfloat16))
    assert [*settings_of_cudnn(traced.jaxpr)] == [settings]
