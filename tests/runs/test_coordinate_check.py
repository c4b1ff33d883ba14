"""The coordinate check passes with μP, fails without any one of its factors, or says why not."""

from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research import Experiment
from research.errors import UserError
from research.optimizers import Parametrization
from research.optimizers.mup.activations import Layers, shapes_in, width_ratio
from research.optimizers.mup.graph import Node, Operand, Recording
from research.runs.preparation import mup as preparation
from tests.runs.mup_models import BASE, MODELS, TOKENS, WIDE, normal

ADAM = research.Adam(learning_rate=0.003, schedule="constant")


def experiments(model, widths=(BASE, WIDE), optimizer=ADAM):
    """Returns the narrow experiment, and the wide one with μP."""
    narrow, wide = (
        Experiment.from_loss(loss, init, TOKENS, optimizer=optimizer, mesh={"data": 1})
        for init, loss in map(model, widths)
    )
    return narrow, wide.replace(mup=narrow)


def checked(narrow, wide, steps=3):
    return research.coordinate_check(wide, [narrow, wide], steps)


@pytest.mark.ci_cases("nnx_recommender")
@pytest.mark.parametrize("name", MODELS)
def test_a_model_passes_with_mup(name):
    check = checked(*experiments(MODELS[name]))
    assert check.passes, check
    assert {*check.table["width"]} == {1, WIDE / BASE}


@pytest.mark.exhaustive
def test_the_check_says_if_its_sizes_do_not_have_the_settings_of_its_experiment(capsys):
    narrow, wide = experiments(next(iter(MODELS.values())))
    faster = wide.replace(learning_rate=0.0031)  # too small a difference for a layer to fail
    check = research.coordinate_check(wide.replace(mup=None), [narrow, faster], steps=2)
    assert "cannot decide: the sizes have the learning rates 0.003 and 0.0031" in str(check)
    assert "the check runs with μP" in capsys.readouterr().err


def without_one_factor(weights, plain_sizes):
    """Yields a name, and the scalings of some weights, for each factor that Adam needs."""
    multiplied = {}
    for name, scaling in weights.items():
        if scaling.multiplier != 1:  # a layer's kernel and bias share one
            multiplied.setdefault(name.rpartition("/")[0] or name, []).append(name)
        if scaling.inputs != 1:
            same_size = scaling.initial_rms / scaling.multiplier
            yield f"rate of {name}", {name: replace(scaling, inputs=1.0, base_rms=same_size)}
        if scaling.initial_rms and plain_sizes[name] > 2 * scaling.initial_rms / scaling.multiplier:
            larger = plain_sizes[name] * scaling.multiplier / scaling.initial_rms
            yield f"size of {name}", {name: replace(scaling, base_rms=scaling.base_rms * larger)}
    for layer, names in multiplied.items():
        yield f"multiplier of {layer}", {x: replace(weights[x], multiplier=1.0) for x in names}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MODELS)
def test_a_model_fails_without_any_one_factor(name, monkeypatch):
    narrow, wide = experiments(MODELS[name])
    weights = research.Stepper(wide).mup.weights
    plain = research.Stepper(wide.replace(mup=None)).parameters()
    plain_sizes = {name: float(np.sqrt(np.mean(np.square(plain[name])))) for name in plain}
    verdicts = {}
    for factor, changed in without_one_factor(weights, plain_sizes):
        wrong = Parametrization({**weights, **changed})
        monkeypatch.setattr(preparation, "parametrization_of", lambda *_, wrong=wrong: wrong)
        verdicts[factor] = checked(narrow, wide).failures
    assert verdicts
    assert [factor for factor, failures in verdicts.items() if not failures] == []


def towers(score):
    def model(width):
        def loss(weights, tokens):
            users, items = weights["user_table"], weights["item_table"]
            return jax.nn.softplus(-score(users[tokens[:, 0]], items[tokens[:, 1]])).mean()

        return lambda key: normal(key, user_table=(16, width), item_table=(16, width)), loss

    return model


@pytest.mark.exhaustive
def test_a_summed_product_is_a_final_score_that_needs_its_multiplier():
    narrow, wide = experiments(towers(lambda u, v: (u * v).sum(-1) / BASE))
    with_mup = checked(narrow, wide, steps=1)
    assert with_mup.passes
    assert with_mup.scores == ("user_table × item_table",)
    without = checked(narrow, wide.replace({"mup.multipliers": False}), steps=1)
    assert without.failures == ["user_table × item_table"]
    assert without.exponents["aligned"].iloc[-1] == pytest.approx(1, abs=0.05)  # 512 random entries


@pytest.mark.exhaustive
def test_an_ensemble_is_checked_by_its_first_member():
    narrow, wide = experiments(towers(lambda u, v: (u * v).mean(-1)))
    ensemble = research.algorithms.DeepEnsemble(members=2)
    assert checked(narrow.replace(algorithm=ensemble), wide.replace(algorithm=ensemble), 1).passes


@pytest.mark.slow_cases("widths1-0.0-have not changed")
@pytest.mark.parametrize(
    ("widths", "rate", "reason"),
    [((BASE, 40), 0.003, "differ only 1.25 times"), ((BASE, WIDE), 0.0, "have not changed")],
)
def test_a_check_that_could_not_fail_does_not_pass(widths, rate, reason):
    model = towers(lambda u, v: (u * v).mean(-1))
    check = checked(*experiments(model, widths, replace(ADAM, learning_rate=rate)), steps=1)
    assert not check.passes
    assert reason in str(check)


@pytest.mark.exhaustive
def test_a_layer_that_starts_at_zero_needs_a_second_step():
    def model(width):
        def init(key):
            return normal(key, table=(16, width)) | {"head": jnp.zeros((width, 2))}

        return init, lambda w, tokens: ((w["table"][tokens] @ w["head"] - 1) ** 2).mean()

    assert "cannot decide: head is zero until" in str(checked(*experiments(model), steps=1))


@pytest.mark.exhaustive
def test_our_mixture_of_experts_passes_although_its_tokens_change_their_experts():
    experiment = Experiment(
        model=research.TransformerConfig(layers=1, experts=4),
        data=research.TextConfig(context=16, batch=8),
        mup=research.MuP(base={"width": 32, "heads": 2}),
    ).replace(mesh={"data": 1})
    sizes = [{"width": width, "heads": width // 16} for width in (32, 256)]
    check = research.coordinate_check(experiment, sizes, steps=2)
    assert check.passes, check
    assert "blocks/mlp/up" in check.exponents.index


# The layers of a program, without training --------------------------------------------------------


def graph_of(head, width):
    """Returns the graph of `head(h, w)` for the lookup `h` [3, width] and `w` [width, width]."""
    weights = np.ones((5, width), "float32"), np.ones((width, width), "float32")
    tokens = np.arange(3)
    program = jax.make_jaxpr(lambda table, w, tokens: head(table[tokens], w))(*weights, tokens)
    nodes = Node(weights=("table",)), Node(weights=("w",)), Node(has_data=True)
    return Recording(program, [*map(Operand, map(jnp.asarray, (*weights, tokens)), nodes)])


def layers_of(head):
    graphs = [graph_of(head, width) for width in (4, 16)]
    shapes = [shapes_in(graph) for graph in graphs]
    assert width_ratio(shapes[1], shapes[0]) == 4
    layers = Layers(graphs[1], shapes)
    return layers, {x.name: output for x, output in layers.outputs(graphs[1]).items()}


def in_while(h, w):
    def body(carry):
        return carry[0] + 1, jnp.tanh(carry[1] @ w)

    return jax.lax.while_loop(lambda carry: carry[0] < 2, body, (0, h))[1]


@pytest.mark.parametrize(
    ("hidden", "uses"),
    [
        (in_while, 2),
        (lambda h, w: jax.lax.scan(lambda h, _: (jnp.tanh(h @ w), None), h, length=3)[0], 3),
        (lambda h, w: jax.lax.cond(h[0, 0] > 0, jnp.matmul, lambda h, w: h, h, w), 1),
        (jax.checkpoint(lambda h, w: jax.nn.standardize(h @ w)), 1),
        (lambda h, w: (h[..., None] * w).sum(1), 1),
    ],
    ids=["while", "scan", "cond", "norm", "sum"],
)
def test_layers_are_found_in_bodies_and_norms_are_none(hidden, uses):
    layers, outputs = layers_of(lambda h, w: jnp.tanh(hidden(h, w)).mean(-1))
    assert [*outputs] == ["table (lookup)", "w", "w (next sum)"]
    assert outputs["w"].values.size == uses * 3 * 16
    assert (layers.scores, layers.doubts) == (["w (next sum)"], [])


def test_a_layer_has_the_constants_and_norms_that_follow_it():
    def cosine(h, w):
        v = jnp.tanh((h @ w + 1) / 8)
        return 3 * (h * v).sum(-1) / jnp.sqrt((h * h).sum(-1) * (v * v).sum(-1))

    _, outputs = layers_of(cosine)
    np.testing.assert_allclose(outputs["w"].values, 16 / 8)
    np.testing.assert_allclose(outputs["table × w"].values, 3, rtol=1e-6)  # float32


@pytest.mark.parametrize("layer", [lambda w, x: x @ w.T, lambda w, x: (x[:, None] * w).sum(-1)])
def test_the_update_of_a_layer_is_the_product_with_the_change_of_its_weight(layer):
    w, x = np.random.default_rng(0).normal(size=(2, 4, 4)).astype("float32")
    program = jax.make_jaxpr(layer)(w, x)
    graph = Recording(
        program, [Operand(w, Node(weights=("w",)), w - 0.5), Operand(x, Node(has_data=True))]
    )
    expected = np.sqrt(np.mean((0.5 * x.sum(1)) ** 2))
    assert graph.nodes[-1].contraction.update == pytest.approx(expected, rel=1e-5)  # float32


def hidden_head(h, w):
    return jax.pure_callback(lambda h: h.sum(-1), jax.ShapeDtypeStruct((3,), "float32"), h @ w)


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (lambda h, w: (h @ w)[:, :2], "not seen the model's output, since w grows"),
        (lambda h, w: (h @ w).max(-1) + h.mean(-1), "not seen the model's output, since w grows"),
        (hidden_head, "cannot look into"),
    ],
)
def test_an_output_that_no_contraction_shows_is_a_doubt(head, reason):
    assert reason in " ".join(layers_of(head)[0].doubts)


def test_copies_with_other_weights_are_refused():
    with_w, without = graph_of(jnp.matmul, 4), graph_of(lambda h, w: h, 16)
    with pytest.raises(UserError, match="only some of the `sizes` have the layer w"):
        width_ratio(shapes_in(without), shapes_in(with_w))
