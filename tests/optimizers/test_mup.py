"""μP from `derive_mup` trains a plain model as the papers train one with explicit multipliers."""

import inspect
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from research.errors import UserError
from research.optimizers import derive_mup
from research.optimizers.muon import scale_by_muon

TOKENS = np.random.default_rng(0).integers(7, size=(2, 5))
KEY = jax.random.key(0)


def init(width, layers, tied=True):
    """Returns weights with a fixed deviation, as in GPT-2, for a transformer with one head."""
    draw = partial(np.random.default_rng(width).normal, 0, 0.3)
    blocks = {name: draw((layers, width, width)) for name in ("query", "key", "value", "out")}
    weights = {"table": draw((7, width)), "blocks": blocks, "scale": np.ones(width)}
    weights |= {} if tied else {"head": draw((width, 7))}
    return jax.tree.map(np.float32, weights)


def logits(weights, tokens, attention=1.0, branch=1.0, output=1.0):
    def block(x, w):
        scores = (x @ w["query"]) @ (x @ w["key"]).mT * attention / x.shape[-1] ** 0.5
        return x + branch * jax.nn.softmax(scores) @ (x @ w["value"]) @ w["out"], None

    x = jax.lax.scan(block, jnp.asarray(weights["table"])[tokens], weights["blocks"])[0]
    x = jax.nn.standardize(x) * weights["scale"]
    return output * x @ (weights["head"] if "head" in weights else weights["table"].T)


def loss(weights, tokens, **multipliers):
    outputs = logits(weights, tokens, **multipliers)
    return optax.softmax_cross_entropy_with_integer_labels(outputs, tokens[:, ::-1]).mean()


def trained(loss, weights, optimizer):
    def step(carry, _):
        updates, state = optimizer.update(jax.grad(loss)(carry[0], TOKENS), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    return jax.jit(lambda w: jax.lax.scan(step, (w, optimizer.init(w)), length=3)[0][0])(weights)


def adamw(rate=1.0, decay=1.0, epsilon=1.0):
    return optax.adamw(0.05 * rate, eps=1e-2 * epsilon, weight_decay=0.5 * decay)  # ε must matter


def sgd(rate=1.0, decay=1.0):
    return optax.chain(optax.add_decayed_weights(0.5 * decay), optax.sgd(0.05 * rate, 0.9))


WIDTH, DEPTH = 4, 2  # the ratios to the base model
PAPERS = {
    # Table 8 of Yang et al. 2022 with the decay of `mup.MuAdamW`, and table 1 of Dey et al. 2025.
    adamw: {
        "hidden": adamw(1 / WIDTH, decay=WIDTH, epsilon=1 / (WIDTH * DEPTH)),
        "others": adamw(epsilon=1 / WIDTH),
    },
    # `mup.MuSGD`. The multiplier 1/depth also shrinks the gradients in the blocks.
    sgd: {"hidden": sgd(DEPTH, decay=1 / DEPTH), "others": sgd(WIDTH, decay=1 / WIDTH)},
}


@pytest.mark.slow_cases("sgd-False")
@pytest.mark.parametrize(("optimizer", "tied"), [(adamw, True), (sgd, False)])
def test_a_plain_model_learns_like_one_with_the_multipliers_of_the_papers(optimizer, tied):
    base, weights = init(4, 1, tied), init(4 * WIDTH, DEPTH, tied)
    mup = derive_mup(loss, weights, TOKENS, base_weights=base, branch_ends=["blocks/out"])
    ours = trained(loss, mup.initialize(weights), mup.optimizer(optimizer()))

    def as_in_papers(path, weight, in_base):
        deviation = np.sqrt(np.mean(in_base**2)) / (WIDTH**0.5 if path[0].key == "blocks" else 1)
        return weight * deviation / np.sqrt(np.mean(weight**2))

    multipliers = {"attention": WIDTH**-0.5, "branch": 1 / DEPTH, "output": 1 / WIDTH}
    groups = {name: "hidden" if name == "blocks" else "others" for name in weights}
    theirs = trained(
        partial(loss, **multipliers),
        jax.tree.map_with_path(as_in_papers, weights, base),
        optax.partition(PAPERS[optimizer], groups),
    )
    expected = jax.jit(partial(logits, **multipliers))(theirs, TOKENS)
    np.testing.assert_allclose(jax.jit(logits)(ours, TOKENS), expected, atol=2e-5)  # float32


def perceptron(weights, x):
    return jnp.sum(jnp.tanh(jnp.tanh(x @ weights["first"]) @ weights["hidden"]) @ weights["last"])


def layers(width, deviation=lambda fan_in: 1.0):
    shapes = {"first": (3, width), "hidden": (width, 2 * width), "last": (2 * width, 2)}
    return {name: np.full(shape, deviation(shape[0]), "float32") for name, shape in shapes.items()}


def of_perceptron(weights, base, **options):
    return derive_mup(perceptron, weights, np.ones((1, 3)), base_weights=base, **options)


@pytest.mark.parametrize("deviation", [lambda fan_in: 0.02, lambda fan_in: fan_in**-0.5])
def test_the_initial_sizes_are_those_of_the_paper_for_any_initializer(deviation):
    base, weights = layers(4, deviation), layers(64, deviation)
    initial = of_perceptron(weights, base).initialize(weights)
    ratios = {name: float(initial[name][0, 0] / base[name][0, 0]) for name in base}
    assert ratios == pytest.approx({"first": 1, "hidden": 1 / 4, "last": 1 / 16}, rel=1e-4)


@pytest.mark.slow_cases("rms")
@pytest.mark.parametrize("muon", ["rms", "shape"])
def test_the_spectral_norm_of_muons_update_grows_as_the_root_of_outputs_over_inputs(muon):
    optimizer = scale_by_muon(0.9) if muon == "rms" else optax.contrib.muon(1.0)

    def norms(width):
        weights = layers(width)  # as gradients, they have rank 1
        scaled = of_perceptron(weights, layers(4)).optimizer(optimizer, muon=muon)
        updates, _ = jax.jit(lambda w: scaled.update(w, scaled.init(w), w))(weights)
        return np.array([np.linalg.norm(updates[name], 2) for name in ("first", "hidden", "last")])

    np.testing.assert_allclose(norms(64) / norms(4), [4, 1, 1 / 4], rtol=1e-3)  # five iterations


def test_clipping_keeps_the_share_that_it_keeps_in_the_base_model():
    base, weights = layers(4), layers(64)
    sizes = {"first": 1 / 16, "hidden": 1 / 16, "last": 1.0}  # of the gradient's entries under μP
    gradients = {name: sizes[name] * weights[name] for name in weights}
    optimizer = of_perceptron(weights, base).optimizer(optax.identity(), clip=1.0)
    updates, _ = optimizer.update(gradients, optimizer.init(weights))
    assert updates["first"][0, 0] == pytest.approx(1 / float(optax.tree.norm(base)), rel=1e-4)


def test_an_outer_optimizer_leaves_sgd_alone_and_scales_adam():
    weights = layers(16)
    mup = of_perceptron(weights, layers(4))
    for optimizer, expected in (optax.sgd(1.0), -1), (optax.adam(1.0), -1 / 4):
        outer = mup.outer_optimizer(optimizer)
        updates, _ = outer.update(weights, outer.init(weights))
        assert updates["hidden"][0, 0] == pytest.approx(expected, rel=1e-4)


def test_the_user_overrules_a_role():
    mup = of_perceptron(layers(16), layers(4), roles={"last": "input", "hid*": "fixed"})
    rows = [line.split() for line in str(mup).splitlines()[1:]]
    assert [(row[0], row[1], row[-2], row[-1]) for row in rows] == [
        ("first", "input", "1", "4"),
        ("hidden", "fixed", "1", "1"),
        ("last", "input", "1", "4"),
    ]
    with pytest.raises(UserError, match="did you mean `last`"):
        of_perceptron(layers(16), layers(4), roles={"lst": "input"})


class Tied(nn.Module):
    width: int
    has_norm: bool = True
    output_scale: float = 1.0
    fused_scale: float | None = None

    @nn.compact
    def __call__(self, tokens):
        table = nn.Embed(7, self.width)
        x = table(tokens) * jnp.sqrt(self.width)
        if self.fused_scale is None:
            x += nn.MultiHeadDotProductAttention(2, name="attention")(x)
        else:
            query, key, value = jnp.split(nn.Dense(3 * self.width)(x), 3, axis=-1)
            x += nn.softmax(self.fused_scale * query @ key.mT) @ value  # the scores
        x = nn.LayerNorm(name="norm")(x) if self.has_norm else x
        return table.attend(x) * self.output_scale  # the head


def multipliers_of(model, base, **options):
    shapes = jax.eval_shape(model.init, KEY, TOKENS)
    ones = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), jax.eval_shape(base.init, KEY, TOKENS))
    mup = derive_mup(
        model.apply, shapes, TOKENS, base_weights=ones, base_loss=base.apply, **options
    )
    named = {name.removeprefix("params/"): each.multiplier for name, each in mup.weights.items()}
    return {name: multiplier for name, multiplier in named.items() if multiplier != 1}


def test_weights_of_flax_absorb_the_multipliers_of_wider_heads_and_of_a_tied_embedding():
    # The table undoes the factor √16. So of the head's 1/16, only 1/4 is left for the norm.
    expected = {"Embed_0/embedding": 1 / 4, "norm/scale": 1 / 4, "norm/bias": 1 / 4}
    expected |= {"attention/query/kernel": 1 / 4, "attention/query/bias": 1 / 4}
    assert multipliers_of(Tied(64), Tied(4)) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("plain", "edited", "comment"),
    [
        ({"has_norm": False}, {"has_norm": False, "output_scale": 1 / 4}, "# the head"),
        ({"fused_scale": 1.0}, {"fused_scale": 1 / 16}, "# the scores"),
    ],
)
def test_a_multiplier_that_no_weight_can_absorb_names_its_line(plain, edited, comment):
    lines, first = inspect.getsourcelines(Tied)
    line = first + next(number for number, text in enumerate(lines) if comment in text)
    with pytest.raises(UserError, match=rf"test_mup.py:{line}: μP must multiply"):
        multipliers_of(Tied(64, **plain), Tied(4, **plain))
    assert multipliers_of(Tied(64, **plain), Tied(4, **plain), multipliers=False) == {}
    assert "Embed_0/embedding" in multipliers_of(Tied(64, **edited), Tied(4, **plain))


def multipliers_and_roles(score, shapes):
    """Returns μP from the width 4 to 64 for `score(weights, tokens)`."""

    def weights(width):
        return {name: np.ones(shape, "float32") for name, shape in shapes(width).items()}

    mup = derive_mup(score, weights(64), TOKENS, base_weights=weights(4))
    multipliers = {name: each.multiplier for name, each in mup.weights.items()}
    return multipliers, {name: each.role for name, each in mup.weights.items()}


def unit(x):
    return x / jnp.linalg.norm(x, axis=-1, keepdims=True)


PRODUCTS = {
    # The multiplier that turns each form into a mean over the width.
    "einsum": (lambda u, v: jnp.einsum("btd,btd->bt", u, v), 1 / 16),
    "sum": (lambda u, v: (u * v).sum(-1), 1 / 16),
    "vecdot": (jnp.vecdot, 1 / 16),
    "all pairs": (lambda u, v: (u[:, None] * v[:, :, None]).sum(-1), 1 / 16),
    "heads": (lambda u, v: (u * v).astype("bfloat16").reshape(2, 5, 2, -1).sum(-1), 1 / 16),
    "masked": (lambda u, v: jnp.sum(u * v, -1, where=TOKENS[..., None] > 0), 1 / 16),
    "two calls": (lambda u, v: jax.jit(lambda x: x.sum(-1))(jax.jit(jnp.multiply)(u, v)), 1 / 16),
    "root inside": (lambda u, v: (u * v / jnp.sqrt(u.shape[-1])).sum(-1), 1 / 4),
    "mean": (lambda u, v: (u * v).mean(-1), 1),
    "over tokens": (lambda u, v: (u * v).sum(1), 1),
    "cosine": (partial(optax.cosine_similarity, epsilon=1e-6), 1),
    "unit vectors": (lambda u, v: unit(u) @ unit(v).mT, 1),
}


@pytest.mark.parametrize("form", PRODUCTS)
def test_a_multiplier_is_found_however_the_product_is_written(form):
    product, expected = PRODUCTS[form]
    multipliers, _ = multipliers_and_roles(
        lambda w, tokens: product(w["users"][tokens], w["items"][tokens]),
        lambda width: {"users": (7, width), "items": (7, width)},
    )
    assert multipliers["users"] * multipliers["items"] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("layer", "shape", "role"),
    [
        (lambda h, w: h @ w, lambda n: (n,), "output"),
        (lambda h, w: (h * w).sum(-1), lambda n: (n,), "output"),
        (lambda h, w: (h[..., None] * w).sum(-2), lambda n: (n, n), "hidden"),
        (lambda h, w: (h * w).sum(1), lambda n: (n,), "input"),
    ],
)
def test_a_weight_has_its_role_however_its_product_is_written(layer, shape, role):
    _, roles = multipliers_and_roles(
        lambda w, tokens: layer(jnp.tanh(w["table"][tokens]), w["layer"]),
        lambda width: {"table": (7, width), "layer": shape(width)},
    )
    assert roles == {"table": "input", "layer": role}


@pytest.mark.parametrize(
    "scores",
    [
        lambda u, v, temperature: jnp.exp(temperature) * unit(u) @ unit(v).mT,
        lambda u, v, temperature: u @ v.mT * temperature / u.shape[-1],
        lambda u, v, temperature: u @ v.mT / temperature / u.shape[-1],
    ],
)
def test_a_trained_temperature_hides_no_constant(scores):
    multipliers, _ = multipliers_and_roles(
        lambda w, tokens: scores(w["users"][tokens], w["items"][tokens], w["temperature"]),
        lambda width: {"users": (7, width), "items": (7, width), "temperature": ()},
    )
    assert {*multipliers.values()} == {1}


def test_a_lookup_under_vmap_is_an_embedding():
    def score(w, token):  # as Equinox writes a model
        return w["table"] @ (jnp.tanh(w["table"][token]) * w["scale"])

    found = multipliers_and_roles(
        lambda w, tokens: jax.vmap(score, (None, 0))(w, tokens[0]),
        lambda width: {"table": (7, width), "scale": (width,)},
    )
    assert found == ({"table": 1, "scale": 1 / 16}, {"table": "input", "scale": "input"})


def gemma_head(w, tokens, edit):
    x = w["table"][tokens] * len(w["norm"]) ** 0.5
    x = x * jax.lax.rsqrt((x * x).mean(-1, keepdims=True) + 1e-6) * (1 + w["norm"])
    return edit(x @ w["table"].T)


def scaled_self_attention(w, tokens, edit):
    x = jnp.tanh(w["table"][tokens])
    return edit(x @ x.mT / len(w["norm"]) ** 0.5)


def scaled_shared_table(w, tokens, edit):
    scaled = w["table"][tokens] * len(w["norm"]) ** 0.5
    return edit((scaled * w["table"][tokens[::-1]]).sum(-1))


def recurrent_head(w, tokens, edit):
    def step(state, x):
        return jnp.tanh(state + x), (state * x).sum(-1)

    inputs = w["table"][tokens.T]
    return edit(jax.lax.scan(step, jnp.zeros(inputs.shape[1:]), inputs)[1])


@pytest.mark.parametrize(
    "model", [gemma_head, scaled_self_attention, scaled_shared_table, recurrent_head]
)
def test_the_edit_that_an_error_asks_for_is_accepted(model):
    def derive(power):
        def edited(w, tokens):
            return model(w, tokens, lambda result: result * (4 / len(w["norm"])) ** power)

        multipliers_and_roles(edited, lambda width: {"table": (7, width), "norm": (width,)})

    with pytest.raises(UserError, match="multiply its result by") as error:
        derive(power=0)
    advice = {"by base width / width": 1, "by √(base width / width)": 0.5}
    [power] = [power for words, power in advice.items() if words in str(error.value)]
    derive(power)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"extra": np.ones(3, "float32")}, "extra is float32 of rank 1 in the model, but absent"),
        ({"hidden": np.ones((1, 8, 8), "float32")}, "hidden is float32 of rank 3 .* of rank 2"),
    ],
)
def test_models_that_differ_in_more_than_their_sizes_are_refused(change, message):
    with pytest.raises(UserError, match=message):
        of_perceptron(layers(8) | change, layers(4))


def test_more_layers_need_the_ends_of_their_branches():
    with pytest.raises(UserError, match="blocks/key has 3 times the layers .* `branch_ends`"):
        derive_mup(loss, init(4, 3), TOKENS, base_weights=init(4, 1))


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (optax.chain(optax.clip_by_global_norm(1), optax.adam(1)), "depends on other gradients"),
        (optax.lamb(1), "as in LAMB"),
        (optax.contrib.muon(1), "set `muon`"),
        (optax.contrib.schedule_free_adamw(1), "schedule-free"),
    ],
)
def test_an_optimizer_without_a_rule_is_refused(optimizer, message):
    with pytest.raises(UserError, match=message):
        of_perceptron(layers(8), layers(4)).optimizer(optimizer).init(layers(8))


@pytest.mark.parametrize("has_wider_heads", [False, True])
def test_a_kernel_that_may_hide_wider_heads_is_refused(has_wider_heads):
    def attending(weights, x):
        heads = (2, -1) if has_wider_heads else (-1, 4)
        q, k = ((x @ weights[name]).reshape(len(x), *heads) for name in "qk")
        return jax.pure_callback(np.multiply, jax.ShapeDtypeStruct(q.shape, q.dtype), q, k).max()

    base, wide = ({name: np.ones((3, width), "f4") for name in "qk"} for width in (8, 32))
    derive = partial(derive_mup, attending, wide, np.ones((5, 3), "f4"), base_weights=base)
    if has_wider_heads:
        with pytest.raises(UserError, match=r"test_mup.py:\d+: .*scale the scores.*multipliers"):
            derive()
    assert derive(multipliers=not has_wider_heads).weights["q"].role == "input"
