"""A run applies μP as a user's loop does, in every family, and the coordinate check sees it."""

from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import research
from research import Experiment, MuP, Stepper, algorithms
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.optimizers import derive_mup
from research.optimizers.mup.brought import brought_weights
from research.runs.preparation.prepare import prepare
from research.tools.cli.options import override

X = np.random.default_rng(0).normal(size=(8, 3)).astype("float32")
DIGITS = research.ImagesConfig(name="digits", batch=32)
TEXT = research.TextConfig(context=16, batch=8)


def loss(weights, x):
    outputs = jnp.tanh(jnp.tanh(x @ weights["first"]) @ weights["hidden"]) @ weights["last"]
    return jnp.mean((outputs - 1) ** 2)


def arrays(width):
    shapes = {"first": (3, width), "hidden": (width, width), "last": (width, 2)}
    draw = np.random.default_rng(0).normal
    return {name: draw(size=shape).astype("float32") for name, shape in shapes.items()}


def of_loss(width, **settings):
    return Experiment.from_loss(loss, arrays(width), X, **settings)


def drawn(key, width):
    """Ignores the key of the run, so that a test knows the weights."""
    shapes = jax.tree.map(np.shape, arrays(width))
    return {name: jax.random.normal(jax.random.key(0), shapes[name]) for name in shapes}


def of_function(width, **settings):
    return Experiment.from_loss(loss, partial(drawn, width=width), X, **settings)


SGD = research.SGD(learning_rate=0.1, schedule="constant", clip=0.1, weight_decay=0.1)
ONE_STEP = {
    "synchronous": {},
    "replicas": {"algorithm": algorithms.LocalSGD(replicas=1, period=1)},
    "federated": {
        "algorithm": algorithms.FedAvg(partition=research.data.IID(1), clients_per_round=1)
    },
    "asynchronous": {"algorithm": algorithms.AsyncSGD(workers=1)},
    "ensemble": {"algorithm": algorithms.DeepEnsemble(members=1)},
}
"""Settings with which a step of each family is one update with all examples."""


@pytest.mark.slow_cases("asynchronous", "ensemble", "synchronous", "federated")
@pytest.mark.parametrize("family", ONE_STEP)
def test_each_family_takes_the_step_of_a_users_loop(family):
    mup = derive_mup(loss, arrays(16), X, base_weights=drawn(None, 4))
    optimizer = mup.optimizer(optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1)), clip=0.1)

    @jax.jit
    def after_step(weights):
        weights = mup.initialize(weights)
        gradients = jax.grad(loss)(weights, X)
        return optax.apply_updates(
            weights, optimizer.update(gradients, optimizer.init(weights), weights)[0]
        )

    stepper = Stepper(of_function(16, mup=of_function(4), optimizer=SGD, **ONE_STEP[family]))
    stepper.step()
    for name, expected in after_step(drawn(None, 16)).items():
        actual = stepper.state.parameters[name].reshape(expected.shape)
        np.testing.assert_allclose(actual, expected, atol=1e-6)  # float32


TRAINED = arrays(16)


def with_new_head(key):
    return TRAINED | {"last": jax.random.normal(key, (16, 2))}


@pytest.mark.ci_cases("arrays")
@pytest.mark.parametrize(
    ("start", "kept"),
    [
        (TRAINED, ["first", "hidden", "last"]),
        (with_new_head, ["first", "hidden"]),
        (jax.jit(with_new_head), ["first", "hidden"]),
    ],
    ids=["arrays", "function", "jit"],
)
def test_weights_that_a_user_brings_stay_as_they_are(start, kept, capsys):
    forget_printed()
    stepper = Stepper(Experiment.from_loss(loss, start, X, mup=of_function(4)))
    weights = stepper.trees().parameters
    assert [name for name in TRAINED if np.array_equal(weights[name], TRAINED[name])] == kept
    assert "μP keeps the given weights" in capsys.readouterr().err
    assert stepper.mup.weights["hidden"].update == 1 / 4
    if "last" not in kept:  # the output layer gets 1/m of the base model's size
        expected = np.sqrt(np.mean(drawn(None, 4)["last"] ** 2)) / 4
        assert np.sqrt(np.mean(weights["last"] ** 2)) == pytest.approx(expected, 1e-5)  # float32


@dataclass(frozen=True)
class WithTrainedLayer:
    width: int = 16

    def build(self, specification, rngs):
        first = nnx.Linear(3, self.width, rngs=rngs)
        first.kernel[...] = jnp.asarray(TRAINED["first"][:, : self.width])
        return nnx.Sequential(first, nnx.Linear(self.width, specification.outputs, rngs=rngs))


def test_a_model_that_loads_a_layer_keeps_only_that_one():
    data = research.ArraysConfig((X, np.arange(8) % 2), validation=0.5, batch=2)
    experiment = Experiment(model=WithTrainedLayer(), data=data, mup=MuP(base={"width": 4}))
    weights = prepare(
        experiment.replace(mesh={"data": 1})
    ).training.setup.mup.parametrization.weights
    assert [name for name in weights if weights[name].is_kept] == ["layers/0/kernel"]


def test_an_array_of_ones_is_brought_only_beside_trained_weights():
    def init(key, **loaded):
        return {"new": jax.random.normal(key, (2,)), "scale": np.ones(2, "float32"), **loaded}

    assert brought_weights(init) == set()
    assert brought_weights(partial(init, trained=X)) == {"scale", "trained"}


def test_at_the_base_width_a_run_equals_one_without_mup():
    plain, with_mup = Stepper(of_loss(4)), Stepper(of_loss(4, mup=of_loss(4)))
    assert plain.step()["loss"] == with_mup.step()["loss"]
    jax.tree.map(np.testing.assert_array_equal, plain.state, with_mup.state)


@pytest.mark.exhaustive
def test_a_stored_run_keeps_its_base_model_and_has_plain_weights(tmp_path):
    run = research.train(of_loss(16, mup=of_loss(4), steps=2, directory=tmp_path / "run"))
    stepper = Stepper(run)
    assert stepper.mup.weights["hidden"].update == 1 / 4
    plain = float(loss(stepper.trees().parameters, X))
    assert stepper.step(X)["loss"] == pytest.approx(plain, rel=1e-5)  # float32


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (
            "--model.positions rotary --model.key-value-heads 1",
            {
                "blocks/attention/query/kernel": 1 / 2,
                "blocks/attention/output/kernel": 1 / 3,
                "blocks/mlp/down/kernel": 1 / 3,
                "final_norm/scale": 1 / 4,
            },
        ),
        (
            "--model.query-key-norm True --model.output-norms True --model.experts 2 "
            "--model.tied-head False --model.scale-embedding True --model.remat full",
            {
                "blocks/attention/query_norm/scale": 1 / 2,
                "blocks/attention_output_norm/scale": 1 / 3,
                "blocks/mlp_output_norm/scale": 1 / 3,
                "embedding": 1 / 2,
            },
        ),
    ],
)
def test_our_transformer_absorbs_the_multipliers_of_completep(options, expected):
    words = (
        f"--model.width 32 --model.heads 2 --model.layers 3 {options} --mup.base width 8 layers 1"
    )
    experiment = override(Experiment(data=TEXT), words.split(), "research train")
    weights = prepare(experiment).training.setup.mup.parametrization.weights
    found = {name: each.multiplier for name, each in weights.items() if each.multiplier != 1}
    assert found == pytest.approx(expected)
    assert weights["blocks/mlp_norm/scale"].gradient == 4 * 3
    assert {each.role for name, each in weights.items() if "/mlp/up" in name} == {"hidden"}


@pytest.mark.slow_cases("settings4-as in LAMB")
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"mup": MuP(base={"width": 8})}, "did you mean `widths`"),
        ({"mup": MuP(base={"widths": 0})}, "must be at least 1"),
        ({"mup": MuP(base_model=research.MLPConfig((8,)))}, "hidden/layer_1/bias is .* absent"),
        ({"mup": MuP(roles={"output": "input"})}, "needs a base model"),
        ({"optimizer": research.LAMB()}, "as in LAMB"),
        ({"algorithm": "scaffold", "optimizer": research.SGD()}, "one learning rate"),
    ],
)
def test_a_run_that_cannot_follow_all_rules_is_refused(settings, message):
    experiment = Experiment(model=research.MLPConfig(), data=DIGITS, mup=MuP(base={"widths": 8}))
    with pytest.raises(UserError, match=message):
        prepare(experiment.replace(**settings))


def test_sizes_of_the_wrong_kind_name_the_right_one():
    with pytest.raises(UserError, match="narrow model's experiment"):
        prepare(of_loss(16, mup=MuP(base={"width": 4})))
    with pytest.raises(UserError, match="has 4, but needs settings"):
        research.coordinate_check(of_loss(16), [4, 16])
    with pytest.raises(UserError, match="bias = False, which is no size: .* `base_model`"):
        MuP(base={"width": 4, "bias": False})


def overlooked(weights, tokens):
    """Has a summed product that no weight can scale, a vector as a layer, and a table in `vmap`."""
    shared = weights["shared"][tokens]
    rows = jax.vmap(lambda token: weights["table"][token])(tokens)
    scores = (shared * shared[::-1]).sum(-1) + jnp.tanh(shared) @ weights["vector"]
    return (scores + (jnp.tanh(rows) @ weights["table"].T).sum(-1)).mean()


def test_a_factor_that_no_weight_can_absorb_is_refused():
    def experiment(width):
        shapes = {"shared": (8, width), "table": (8, width), "vector": (width,)}
        weights = {name: np.ones(shape, "float32") for name, shape in shapes.items()}
        return Experiment.from_loss(overlooked, weights, np.arange(8))

    new = experiment(16).replace(mup=experiment(4))
    with pytest.raises(UserError, match="no weight can absorb"):
        prepare(new)


def test_none_switches_mup_off():
    assert Experiment(mup=MuP(base={"width": 4})).replace(mup=None) == Experiment()


class Convolutional(nn.Module):
    width: int

    @nn.compact
    def __call__(self, images):
        x = nn.relu(nn.Conv(self.width, (3, 3))(images))
        x = nn.relu(nn.Conv(self.width, (3, 3), strides=2)(x))
        return nn.Dense(10)(x.reshape(len(x), -1))


@dataclass(frozen=True)
class ConvolutionalConfig:
    width: int = 32

    def build(self, specification, rngs):
        return Convolutional(self.width)


CHECKED = {
    "perceptron": (research.MLPConfig(), DIGITS, "widths", research.SGD(learning_rate=0.1)),
    "convolutional": (ConvolutionalConfig(), DIGITS, "width", research.AdamW()),
    "transformer": (research.TransformerConfig(layers=1, heads=2), TEXT, "width", research.AdamW()),
}
"""The transformer has a tied embedding, and its heads get wider."""


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CHECKED)
def test_the_coordinate_check_passes_with_mup_and_fails_without(name):
    model, data, setting, optimizer = CHECKED[name]
    experiment = Experiment(model=model, data=data, optimizer=optimizer)
    sizes = [{setting: (width, width) if setting == "widths" else width} for width in (32, 256)]
    check = partial(research.coordinate_check, sizes=sizes, steps=2)
    with_mup, plain = check(experiment.replace(mup=MuP(base={setting: 32}))), check(experiment)
    assert with_mup.passes
    assert "(outputs)" in plain.failures
    assert len(plain.figure().axes) == 3


def tied_weights(key, width):
    table, blocks = jax.random.split(key)
    return {
        "table": jax.random.normal(table, (16, width)),
        "blocks": jax.random.normal(blocks, (2, width, width)) / width**0.5,
    }


def tied_loss(weights, tokens):
    """Has no module, a scan, and the multiplier that μP asks for in a tied embedding."""
    table = weights["table"]
    x, _ = jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), table[tokens], weights["blocks"])
    logits = x @ table.T * (32 / table.shape[1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, (tokens + 1) % 16).mean()


@pytest.mark.exhaustive
def test_the_coordinate_check_finds_the_layers_of_plain_functions():
    narrow, wide = (
        Experiment.from_loss(tied_loss, partial(tied_weights, width=width), np.arange(16))
        for width in (32, 256)
    )
    with_mup = research.coordinate_check(wide, [narrow, wide.replace(mup=narrow)], steps=1)
    assert with_mup.passes
    assert list(with_mup.exponents.index) == ["table (lookup)", "blocks", "table (tied)"]
    assert research.coordinate_check(wide, [narrow, wide], 1).failures == ["blocks", "table (tied)"]
