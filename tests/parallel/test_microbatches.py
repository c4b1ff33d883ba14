"""Microbatches of `research.shard` give the results of plain JAX, or those that it states."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.hosts.group.log import forget_printed
from research.parallel.dimensions.row_keys import drawn_rows
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr

ROWS, WIDTH, HIDDEN = 24, 4, 7
RANDOM = np.random.default_rng(0)
KEY = jax.random.key(0)


def normal(*shape):
    return (RANDOM.normal(size=shape) / shape[-1] ** 0.5).astype("f4")


BLOCKS = [{"up": normal(WIDTH, HIDDEN), "down": normal(HIDDEN, WIDTH)} for _ in range(2)]
BATCH = {
    "x": 2 * normal(ROWS, WIDTH),
    "y": 2 * normal(ROWS, WIDTH),
    "reward": 1 + 5 * normal(ROWS),
    "mask": (RANDOM.random(ROWS) < 0.6).astype("f4"),
    "label": RANDOM.integers(WIDTH, size=ROWS),
}


@pytest.fixture(autouse=True)
def fresh_warnings():
    forget_printed()


def network(blocks, x, inside=lambda h: h):
    for w in blocks:
        x = x + inside(jnp.tanh(x @ w["up"])) @ w["down"]
    return x


def computed(loss, weights=BLOCKS, batch=BATCH, **options):
    """Returns the results of `shard`, and the most rows that a matmul of a block has."""
    options = {"mesh": {}, "microbatches": 4} | options
    sharded = research.shard(loss, weights, batch, KEY, **options)
    with jax.set_mesh(sharded.mesh):
        traced = jax.jit(sharded.value_and_grad).trace(weights, batch, KEY)
        results = traced.lower().compile()(weights, batch, KEY)
    matmuls = (e for e in equations_of(traced.jaxpr.jaxpr) if e.primitive.name == "dot_general")
    sizes = [{n for atom in e.invars for n in atom.aval.shape} for e in matmuls]
    return results, max(max(own) for own in sizes if HIDDEN in own)


def plain(loss, weights=BLOCKS, batch=BATCH, has_aux=False):
    return jax.jit(jax.value_and_grad(loss, has_aux=has_aux))(weights, batch, KEY)


def assert_close(found, expected):
    """Sums of float32 in another order differ by about 1e-6 of the largest entry."""
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for own, right in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert (own.shape, own.dtype) == (right.shape, right.dtype)
        np.testing.assert_allclose(own, right, 0, 2e-5 * abs(np.float32(right)).max())


# Exact --------------------------------------------------------------------------------------------


def ppo(blocks, batch, key):
    taken = jax.nn.log_softmax(network(blocks, batch["x"]))[jnp.arange(ROWS), batch["label"]]
    advantage = (batch["reward"] - batch["reward"].mean()) / batch["reward"].std()
    return -(taken * advantage).mean(), taken


def grpo(blocks, batch, key):
    scores = network(blocks, batch["x"]).sum(1).reshape(-1, 4)
    return (jax.nn.log_softmax(scores) * batch["reward"].reshape(-1, 4)).mean(), ()


def dpo(blocks, batch, key):
    scores = network(blocks, jnp.concatenate([batch["x"], batch["y"]])).sum(1)
    return -jax.nn.log_sigmoid(jnp.subtract(*jnp.split(scores, 2))).mean(), scores


def interleaved_pairs(blocks, batch, key):
    chosen, rejected = (network(blocks, batch["x"][start::2]).sum(1) for start in range(2))
    return -jax.nn.log_sigmoid(chosen - rejected).mean(), chosen


def flow_matching(blocks, batch, key):
    times = (jax.random.beta(key, 1.5, 1.0, (ROWS, 1)) + jnp.arange(ROWS)[:, None] / ROWS) % 1
    return ((network(blocks, times * batch["x"]) - batch["y"]) ** 2).mean(), ()


@jax.checkpoint
def mixup(blocks, batch, key):
    x = 0.7 * batch["x"] + 0.3 * batch["x"][::-1]
    return (network(blocks, x - x.mean(0)) ** 2).mean(), ()


def generator(blocks, batch, key):
    return (network(blocks, jax.random.normal(key, (ROWS, WIDTH))) ** 2).mean(), ()


def state_in_a_scan(blocks, batch, key):
    def layer(carry, w):
        x, penalty, key = carry
        key, own = jax.random.split(key)
        x = network([w], x, lambda h: h * jax.random.bernoulli(own, 0.8, h.shape))
        return (x, penalty + (x.mean(0) ** 2).sum(), key), 0.9 * w["up"][0, 0] + 0.1 * x.sum()

    stacks = jax.tree.map(lambda *w: jnp.stack(w), *blocks)
    (x, penalty, key), state = jax.lax.scan(jax.checkpoint(layer), (batch["x"], 0.0, key), stacks)
    return (x**2).mean() + penalty, (state, jax.random.key_data(key))


def tied_maximum(blocks, batch, key):
    x = network(blocks, batch["x"])[:, 0]
    return jnp.max(x - jax.lax.stop_gradient(x) + batch["mask"]), ()


def matching(blocks, batch, key):
    """Only a function without a derivative reads `scores` as a whole, as in DETR."""
    x = network(blocks, batch["x"])
    scores = jax.lax.stop_gradient(x[:, 0])
    ranks = jax.pure_callback(lambda s: np.argsort(s).astype("f4"), scores, scores)
    return (ranks * x[:, 1]).mean(), jnp.sqrt(0 * x).sum()


@jax.custom_vjp
def clipped(x):
    return x


clipped.defvjp(lambda x: (x, None), lambda _, g: (jnp.clip(g, -0.01, 0.01),))


def own_derivative(blocks, batch, key):
    return (network(blocks, batch["x"], lambda h: clipped(jax.nn.relu(h))) ** 2).mean(), ()


@jax.custom_vjp
def with_auxiliary_loss(x, loss):
    return x


with_auxiliary_loss.defvjp(lambda x, loss: (x, None), lambda _, g: (g, jnp.float32(1)))


def added_loss(blocks, batch, key):
    """Both the network and a penalty read the weights that carry the auxiliary loss."""
    up = with_auxiliary_loss(blocks[0]["up"], jnp.sum(blocks[0]["down"] ** 2))
    return network([blocks[0] | {"up": up}], batch["x"]).mean() + jnp.sum(up**2), ()


def injected_mean(blocks, batch, key):
    """Each layer adds the gradient of a mean over the batch, and a penalty joins the loss."""
    x = network(blocks, batch["x"], lambda h: with_auxiliary_loss(h, 0.3 * (h**2).mean() + 1))
    return (x**2).mean() + jnp.sum(blocks[0]["up"] ** 2), x.mean() - 2


def sorted_experts(blocks, batch, key):
    def mixture(h):
        shares, chosen = map(jnp.ravel, jax.lax.top_k(h[:, :3], 2))
        order, sizes = jnp.argsort(chosen), jax.nn.one_hot(chosen, 3).sum(0).astype(int)
        y = jax.lax.ragged_dot(jnp.take(h, order // 2, 0), experts, sizes)
        return h.at[order // 2].add(shares[order, None] * jax.nn.silu(y))[:, :HIDDEN]

    experts = jnp.stack([blocks[0]["down"] @ blocks[1]["up"] * n for n in range(3)])
    return (network(blocks[:1], batch["x"], mixture) ** 2).mean(), ()


@pytest.mark.slow_cases("flow_matching")
@pytest.mark.quick_cases("state_in_a_scan")
@pytest.mark.parametrize(
    "loss",
    [
        *(ppo, grpo, dpo, interleaved_pairs, flow_matching, mixup, generator, state_in_a_scan),
        *(tied_maximum, matching, own_derivative, added_loss, injected_mean, sorted_experts),
    ],
    ids=lambda loss: loss.__name__,
)
def test_a_loss_is_exact_and_its_network_runs_in_parts(loss, capsys):
    options = {"mesh": {"data": 2}, "microbatches": 3, "has_aux": True, "kernels": False}
    found, rows = computed(loss, **options)
    assert_close(found, plain(loss, has_aux=True))
    assert rows < ROWS // 2
    assert capsys.readouterr().err == ""


def test_an_injected_loss_is_exact_in_a_pipeline(capsys):
    found, rows = computed(injected_mean, mesh={"stage": 2}, has_aux=True)
    assert_close(found, plain(injected_mean, has_aux=True))
    assert rows < ROWS // 2
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("gradient", [lambda g, total: 2 * total, lambda g, total: g.sum()])
def test_an_injected_gradient_that_needs_the_whole_batch_stays_exact(gradient):
    inject = jax.custom_vjp(lambda x, total: x)
    inject.defvjp(lambda x, total: (x, total), lambda total, g: (g, gradient(g, total)))

    def loss(blocks, batch, key):
        return (network(blocks, batch["x"], lambda h: inject(h, h.mean())) ** 2).mean()

    assert_close(computed(loss)[0], plain(loss))


def clip(weights, batch, key, inside=lambda h: h):
    images = network(weights["blocks"], batch["x"], inside)
    return contrastive(weights, images, jnp.tanh(batch["y"] @ weights["text"]))


def contrastive(weights, images, texts):
    images, texts = (z / jnp.linalg.norm(z, axis=1, keepdims=True) for z in (images, texts))
    scores = jnp.exp(weights["temperature"]) * images @ texts.T
    both = jax.nn.log_softmax(scores, 0) + jax.nn.log_softmax(scores, 1)
    return -both[jnp.arange(len(scores)), jnp.arange(len(scores))].mean()


CLIP = {"blocks": BLOCKS, "text": normal(WIDTH, WIDTH), "temperature": np.float32(1)}


@pytest.mark.quick_cases
def test_a_contrastive_loss_is_exact_in_a_pipeline(capsys):
    found, rows = computed(clip, CLIP, mesh={"fsdp": 2, "stage": 2})
    assert_close(found, plain(clip, CLIP))
    assert rows < ROWS // 2
    assert capsys.readouterr().err == ""


@pytest.mark.exhaustive
def test_a_complex_sum_and_float64_work_on_stages():
    def loss(blocks, batch, key):
        return jnp.abs(jnp.exp(1j * network(blocks, batch["x"])).mean() - 0.6) ** 2

    with jax.enable_x64():
        blocks = jax.tree.map(np.float64, BLOCKS)
        found, _ = computed(loss, blocks, mesh={"stage": 2})
        jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-9), found, plain(loss, blocks))


def test_a_teacher_stays_in_the_parts_although_a_metric_sums_its_outputs():
    def loss(blocks, batch, key):
        target = network(BLOCKS[::-1], batch["x"])
        return ((network(blocks, batch["x"]) - target) ** 2).mean(), jnp.abs(target).mean()

    found, rows = computed(loss, has_aux=True)
    assert_close(found, plain(loss, has_aux=True))
    assert rows < ROWS // 2


def test_a_part_draws_only_its_own_rows_of_a_mask():
    def loss(blocks, batch, key):
        drop = lambda h: jnp.where(jax.random.bernoulli(key, 0.8, h.shape), h, 0)  # noqa: E731
        return network(blocks, batch["x"], drop).mean()

    sharded = research.shard(loss, BLOCKS, BATCH, mesh={}, microbatches=4)
    assert f"[{ROWS},{HIDDEN}]" not in str(make_jaxpr(sharded.value_and_grad)(BLOCKS, BATCH, KEY))


def test_rows_of_a_draw_with_more_than_2_to_the_32_entries_have_their_own_counters():
    from jax.extend.random import threefry2x32_p

    columns, rows = 70_001, np.array([3, 61_355, 2**21 + 5])  # the second row crosses 2**32
    found = drawn_rows(KEY, (2**22, columns), 0, jnp.asarray(rows), 32)
    high, low = np.divmod(rows[:, None] * columns + np.arange(columns), 2**32)
    first, second = threefry2x32_p.bind(*jax.random.key_data(KEY), *map(np.uint32, (high, low)))
    np.testing.assert_array_equal(found, first ^ second)


def test_a_teacher_whose_mean_the_parts_read_gets_a_note():
    def loss(w, x):
        target = jnp.tanh(x @ BLOCKS[0]["up"])
        return (x @ w * (target - target.mean(0))).mean()

    w = BLOCKS[1]["up"]
    sharded = research.shard(loss, w, BATCH["x"], mesh={}, microbatches=2)
    jax.eval_shape(sharded.value_and_grad, w, BATCH["x"])
    assert ["whole batch before" in note.text for note in sharded.notes] == [True]


def test_a_large_assembled_value_gets_a_note():
    def loss(w, x):
        return jnp.sort(x @ w, axis=0)[0].sum()

    w, x = jnp.ones((2, 1024)), jnp.ones((1024, 2))
    sharded = research.shard(loss, w, x, mesh={}, microbatches=2)
    jax.eval_shape(sharded.value_and_grad, w, x)
    note, second_pass = sharded.notes
    assert "forward twice" in second_pass.text and __file__ in second_pass.place
    assert "[1024, 1024] of 4 MB is assembled" in note.text and __file__ in note.place


def test_gradients_of_bfloat16_weights_are_summed_in_float32():
    """In bfloat16, 256 + 1 is 256."""
    w, x = jnp.ones((1, 1), "bfloat16"), np.ones((512, 1), "f4")
    sharded = research.shard(lambda w, x: (x @ w).sum(), w, x, mesh={}, microbatches=512)
    _, gradient = sharded.value_and_grad(w, x)
    assert (gradient.dtype, gradient.item()) == (w.dtype, 512)


@pytest.mark.parametrize("zero", [1, 3])
def test_rows_of_any_dtype_return_in_their_order(zero):
    def loss(blocks, batch, key):
        x = network(blocks[:1], batch["x"])
        signs = jnp.sign(x)
        return x.mean(), (x, x.max(0), signs.astype("int4"), signs.astype("float8_e4m3fn"))

    options = {"mesh": {"data": 2, "fsdp": 2}, "zero": zero, "microbatches": 2, "has_aux": True}
    both = computed(loss, **options)[0], plain(loss, has_aux=True)
    assert_close(*jax.tree.map(lambda array: np.asarray(array, "f4"), both))


def gates(h):
    top, chosen = jax.lax.top_k(h, 2)
    return jnp.zeros_like(h).at[jnp.arange(len(h))[:, None], chosen].set(jax.nn.softmax(top))


def doubled_maximum(h):
    return h.at[np.arange(len(h)), h.argmax(1)].add(h.max(1))


def by_offsets(h):
    return h * h.ravel()[h.argmax(1) + HIDDEN * jnp.arange(len(h))][:, None]


def by_columns(h):
    return h * jnp.take(h.T, len(h) * h.argmax(1) + np.arange(len(h)))[:, None]


@pytest.mark.parametrize("layer", [gates, doubled_maximum, by_offsets, by_columns])
def test_a_microbatch_indexes_its_rows_by_its_own_numbers(layer, capsys):
    def loss(blocks, batch, key):
        return ((network(blocks, batch["x"], layer) - batch["y"]) ** 2).mean()

    # An offset could reach into the next row, so only the scatters have a proof.
    found, rows = computed(loss, independent_examples=layer in (by_offsets, by_columns))
    assert_close(found, plain(loss))
    assert rows < ROWS // 2
    assert not capsys.readouterr().err


def two_views(h):
    """Hides that the rows of an example are not neighbors."""
    stacked = jax.ShapeDtypeStruct((2 * len(h), HIDDEN), h.dtype)
    h = jax.lax.stop_gradient(h)
    return jax.pure_callback(lambda h: np.concatenate([h, np.abs(h)]), stacked, h)


def through_slots(h):
    """Has a one-hot mixture's dispatch, with room for every token."""
    tokens = jnp.concatenate([h, h**2])
    is_chosen = (tokens[:, 0] > 0).astype(int)
    dispatch = jax.nn.one_hot(is_chosen.cumsum() * is_chosen - 1, len(tokens))
    return dispatch @ jnp.tanh(dispatch.T @ tokens)


def against_targets(outputs, batch):
    return ((jnp.tanh(outputs).reshape(2, -1, WIDTH) - batch["y"]) ** 2).mean()


def variance(outputs, batch):
    return outputs.var(0).sum()


@pytest.mark.parametrize(
    ("layer", "finish", "is_divided"),
    [
        (two_views, against_targets, True),
        (two_views, variance, False),
        (through_slots, variance, True),
    ],
)
def test_flattened_rows_leave_a_microbatch_only_in_a_known_order(layer, finish, is_divided):
    def loss(blocks, batch, key):
        return finish(layer(batch["x"] @ blocks[0]["up"]) @ blocks[0]["down"], batch)

    found, rows = computed(loss, independent_examples=True)
    assert_close(found, plain(loss))
    assert (rows < ROWS) == is_divided


# What each microbatch computes alone --------------------------------------------------------------


def batch_norm(h):
    return (h - h.mean(0)) / jnp.sqrt(h.var(0) + 0.1)


def with_capacity(h):
    chosen = jax.nn.one_hot(h.argmax(1), HIDDEN)
    return h * chosen * (chosen.cumsum(0) <= len(h) // 4)


def unknown_kernel(h):
    sign = jax.lax.stop_gradient(h)
    return h * jax.pure_callback(np.sign, sign, sign)


def each_microbatch_alone(function, count):
    """Returns `function` for the rows m, m + count, ... of each microbatch m, in their places."""
    return lambda h: jnp.stack([function(h[m::count]) for m in range(count)], 1).reshape(h.shape)


@pytest.mark.ci_cases("batch_norm-")
@pytest.mark.parametrize(
    ("mixing", "options"),
    [
        (batch_norm, {"mesh": {"data": 2}, "microbatches": 3}),
        (with_capacity, {"mesh": {"stage": 2}, "microbatches": 3}),
        (unknown_kernel, {"microbatches": ROWS}),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_only_what_mixes_inside_the_blocks_sees_one_microbatch(mixing, options):
    def loss(weights, batch, key, mixing=mixing):
        def inside(h):
            return mixing(h) * jax.random.bernoulli(key, 0.8, h.shape)

        x = jax.lax.stop_gradient(batch["x"]) - batch["x"].mean(0)
        return clip(weights, batch | {"x": x}, key, inside)

    found, rows = computed(loss, CLIP, independent_examples=True, **options)
    stated = each_microbatch_alone(mixing, options["microbatches"])
    assert_close(found, plain(partial(loss, mixing=stated), CLIP))
    assert rows < ROWS // 2


def test_the_statistics_of_a_scan_that_mixes_are_means_and_its_counts_are_sums():
    def loss(stacks, batch, key):
        def layer(x, w):
            x = network([w], x, batch_norm)
            return x, (0.9 * w["up"][0] + 0.1 * x.mean(), (x > 0).sum())

        x, state = jax.lax.scan(layer, batch["x"], stacks)
        return (x**2).mean(), state

    def stated(stacks, batch, key):
        parts = [loss(stacks, {"x": batch["x"][m::4]}, key) for m in range(4)]
        value, (means, counts) = jax.tree.map(lambda *terms: sum(terms), *parts)
        return value / 4, (means / 4, counts)

    stacks = jax.tree.map(lambda *w: np.stack(w), *BLOCKS)
    found, _ = computed(loss, stacks, has_aux=True, independent_examples=True)
    assert_close(found, plain(stated, stacks, has_aux=True))


def test_microbatches_that_compute_alone_draw_different_numbers():
    def loss(blocks, batch, key):
        x = network(blocks[:1], jnp.ones_like(batch["x"]) + 0 * batch["x"], batch_norm)
        drawn = jax.random.poisson(key, 1000 + jax.lax.stop_gradient(x[:, 0]))
        return network(blocks[1:], x * drawn[:, None]).mean(), drawn

    ((_, drawn), _), _ = computed(loss, has_aux=True, independent_examples=True)
    assert len({tuple(drawn[m::4].tolist()) for m in range(4)}) == 4


def test_a_statement_of_independence_ends_the_warning(capsys):
    loss = partial(clip, inside=unknown_kernel)
    assert_close(computed(loss, CLIP, independent_examples=True)[0], plain(loss, CLIP))
    assert capsys.readouterr().err == ""


def supervised_contrastive(weights, batch, key):
    z = network(weights["blocks"], batch["x"])
    same = batch["label"][:, None] == batch["label"]
    return -((jax.nn.log_softmax(z @ z.T) * same).sum(1) / same.sum(1)).mean()


@pytest.mark.parametrize("loss", [clip, supervised_contrastive])
def test_a_statement_of_dependence_keeps_a_contrastive_loss_exact(loss, capsys):
    assert_close(computed(loss, CLIP, independent_examples=False)[0], plain(loss, CLIP))
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("mixing", "options"),
    [(batch_norm, {"mesh": {"stage": 2}}), (with_capacity, {"independent_examples": False})],
    ids=["batch_norm", "with_capacity"],
)
def test_layers_that_mix_see_the_whole_batch_without_a_statement(mixing, options, capsys):
    loss = partial(clip, inside=mixing)
    assert_close(computed(loss, CLIP, **options)[0], plain(loss, CLIP))
    warning = capsys.readouterr().err
    line = mixing.__code__.co_firstlineno + (1 if mixing is batch_norm else 2)
    assert f"test_microbatches.py:{line}: microbatches cannot divide" in warning
    assert "independent_examples=True" in warning


@pytest.mark.parametrize("independent_examples", [None, True])
def test_a_rule_that_clips_the_gradient_of_a_weight_gets_the_whole_sum(independent_examples):
    clipped = jax.custom_vjp(lambda weight: weight)
    clipped.defvjp(lambda weight: (weight, None), lambda _, g: (jnp.clip(g, -0.01, 0.01),))

    def loss(stacks, batch, key):
        def layer(x, weights):
            return network([jax.tree.map(clipped, weights)], x), None

        return (jax.lax.scan(layer, batch["x"], stacks)[0] ** 2).mean()

    stacks = jax.tree.map(lambda *w: np.stack(w), *BLOCKS)
    found, _ = computed(loss, stacks, independent_examples=independent_examples)
    assert_close(found, plain(loss, stacks))


def one_by_one(blocks, batch, key):
    return sum(network(blocks, row).sum() for row in batch["x"][:2]) + 0 * batch["x"].sum()


def shuffled_inside(blocks, batch, key):
    order = jax.random.permutation(key, len(batch["x"]))
    x = network(blocks, batch["x"], lambda h: h + h[order])
    return (x.sum(1) * batch["reward"][order]).mean()


@pytest.mark.parametrize("loss", [one_by_one, shuffled_inside])
def test_a_network_that_cannot_be_divided_runs_whole_and_says_so(loss, capsys):
    assert_close(computed(loss, mesh={"stage": 2})[0], plain(loss))
    assert "the whole batch runs at once" in capsys.readouterr().err
