"""Modes, random numbers and padding of users' modules."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import research
from research import SGD, MeshConfig
from research.algorithms import FedAvg
from research.data import Natural
from research.errors import UserError
from research.models.wrapping.any_module import forward
from research.models.wrapping.modes import with_modes
from research.recipe.findings import check_flags, findings
from tests.recipe.conftest import Built

X = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)
ROWS = X, (X[:, 0] > 0).astype(int)


def with_flag(name, default):
    """Returns a module that returns the value of its flag."""
    scope = {}
    exec(f"def call(self, x, {name}={default!r}): return {name}", scope)
    return type("Flagged", (nnx.Module,), {"__call__": scope["call"]})()


@pytest.mark.parametrize(
    ("name", "in_training"),
    [
        ("train", True),
        ("training", True),
        ("is_training", True),
        ("deterministic", False),
        ("use_running_average", False),
        ("inference", False),
    ],
)
@pytest.mark.parametrize("default", [False, True])
def test_a_usual_flag_follows_the_mode(name, in_training, default):
    module = with_flag(name, default)
    assert forward(module, X, train=True)[0] is in_training
    assert forward(module, X)[0] is not in_training


def test_stated_arguments_replace_inferred_ones():
    module = with_modes(with_flag("phase", "?"), {"phase": "fit"}, {"phase": "test"})
    assert [forward(module, X, train=train)[0] for train in (True, False)] == ["fit", "test"]
    always = with_modes(with_flag("train", False), {"train": True}, {"train": True})
    assert forward(always, X)[0] is True


def test_a_layer_in_evaluation_mode_stays_in_it():
    rngs = nnx.Rngs(0)
    module = nnx.Sequential(nnx.BatchNorm(4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs))
    module.layers[0].eval()
    forward(module, X)  # an evaluation does not count as the user's choice
    forward(module, X + 5, train=True)
    assert [bool(layer.mean[...].any()) for layer in module.layers] == [False, True]


class Unusual(nnx.Module):
    def __init__(self, rngs):
        self.dropout, self.head = nnx.Dropout(0.5, rngs=rngs), nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x, negate=False, fitting=False):
        return (-1 if negate else 1) * self.head(self.dropout(x, deterministic=not fitting))


def test_an_unknown_flag_is_refused_if_it_switches_dropout(fit, tmp_path):
    with pytest.raises(UserError, match=r"`fitting` of Unusual.__call__ .* research.with_modes"):
        run = research.RunConfig(directory=str(tmp_path / "run"))
        research.train(research.Experiment(Built(Unusual), research.ArraysConfig(ROWS), run=run))
    assert not (tmp_path / "run").exists()

    def stated(rngs):
        return research.with_modes(Unusual(rngs), {"fitting": True}, {"fitting": False})

    single = fit(stated, ROWS, steps=0).single
    check_flags(single.built)
    line = "Unusual: fitting=True in training; fitting=False in evaluation; always negate=False"
    assert findings(single) == {"call": line}


def test_a_parameter_without_a_value_is_refused(fit):
    class Masked(nnx.Linear):
        def __call__(self, x, mask):
            return super().__call__(x * mask)

    with pytest.raises(UserError, match="Masked.__call__ needs `mask`"):
        fit(lambda rngs: Masked(4, 2, rngs=rngs), ROWS)


class Noisy(nnx.Module):
    def __init__(self, rngs):
        self.head = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x, key):
        return self.head(x + jax.random.normal(key, x.shape))


def with_dropout(rngs):
    return nnx.Sequential(nnx.Dropout(0.5, rngs=rngs), nnx.Linear(4, 2, rngs=rngs))


@pytest.mark.exhaustive
@pytest.mark.parametrize("build", [with_dropout, Noisy])
def test_random_numbers_do_not_depend_on_the_mesh(build, fit):
    optimizer = SGD(microbatches=2)
    alone, split = (
        fit(build, ROWS, steps=2, mesh=MeshConfig(data=size), optimizer=optimizer)
        for size in (1, 2)
    )
    assert split.losses == pytest.approx(alone.losses, rel=1e-5)
    assert split.evaluate() == pytest.approx(alone.evaluate(), rel=1e-5)
    assert split.single.built.separates_examples() == (build is with_dropout)


def test_dropout_keeps_its_rate_and_differs_between_layers_examples_and_steps():
    rngs = nnx.Rngs(0)
    module = nnx.Sequential(nnx.Dropout(0.5, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
    first, second = (
        forward(module, jnp.ones((2, 10_000)), train=True, keys=jax.random.split(key))[0] > 0
        for key in jax.random.split(jax.random.key(1))
    )
    shares = [first[0], first[0] & first[1], first[0] & second[0]]
    # The standard deviation of a share is at most 0.005.
    assert np.mean(shares, axis=1) == pytest.approx([1 / 4, 1 / 16, 1 / 16], abs=0.02)


@pytest.mark.exhaustive
def test_each_stream_and_each_batch_of_an_evaluation_has_its_own_noise(fit):
    class Difference(nnx.Module):
        def __init__(self, rngs):
            self.unused, self.random = nnx.Param(jnp.zeros(())), nnx.Rngs(a=1, b=2)

        def __call__(self, x):
            return self.random.a.normal(x.shape) - self.random.b.normal(x.shape)

    inputs = np.arange(1000.0)[:, None]
    loss = fit(Difference, (inputs, 0 * inputs), batch=1).evaluate()["loss"]
    assert loss == pytest.approx(2, abs=0.35)  # 4 standard deviations of a mean of 1000 squares


class LinenNorm(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        return linen.BatchNorm(not train, momentum=0.0)(x)


@pytest.mark.ci_cases("<lambda>0-1")
@pytest.mark.parametrize("microbatches", [1, 8])
@pytest.mark.parametrize(
    "build", [lambda rngs: nnx.BatchNorm(4, momentum=0.0, rngs=rngs), lambda _: LinenNorm()]
)
def test_batch_norm_leaves_padding_out(build, microbatches, fit):
    clients = {"short": (X[:5], X[:5])}
    algorithm = FedAvg(Natural(), clients_per_round=1)
    run = fit(build, clients, algorithm=algorithm, optimizer=SGD(microbatches=microbatches))
    mean, variance = jax.tree.leaves(run.state.buffers)
    assert mean == pytest.approx(X[:5].mean(0), abs=1e-6)
    assert variance == pytest.approx(X[:5].var(0), abs=1e-5)
    assert np.isfinite(jax.tree.leaves(run.parameters)).all()


class Attending(nnx.Module):
    """Dropout of attention weights and of activations, with a mask for each example."""

    def __init__(self, rngs):
        self.attention = nnx.MultiHeadAttention(2, 2, dropout_rate=0.5, decode=False, rngs=rngs)
        self.dropout = nnx.Dropout(0.3, rngs=rngs)

    def __call__(self, x):
        return x + self.dropout(self.attention(x, mask=nnx.make_causal_mask(x[..., 0])))


class Attentive(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([Attending(rngs), Attending(rngs)])

    def __call__(self, x):
        for layer in self.layers:
            x = layer(x)
        return x


@pytest.mark.exhaustive
def test_dropout_of_attention_is_the_same_in_a_pipeline(fit):
    sequences = (X.reshape(16, 4, 2),) * 2
    plain = fit(Attentive, sequences, optimizer=SGD())
    staged = fit(
        Attentive,
        sequences,
        optimizer=SGD(microbatches=2),
        mesh=MeshConfig(data=2, stage=2),
        pipeline=research.PipelineConfig(blocks="layers"),
    )
    assert staged.losses == pytest.approx(plain.losses, rel=1e-5)


@pytest.mark.exhaustive
def test_dropout_of_attention_keeps_its_rate():
    layer = nnx.MultiHeadAttention(1, 1, dropout_rate=0.25, decode=False, rngs=nnx.Rngs(0))
    outputs, _ = forward(layer, jnp.ones((10_000, 1, 1)), train=True)  # one weight each
    assert np.mean(outputs == 0) == pytest.approx(0.25, abs=0.02)  # 4 standard deviations
