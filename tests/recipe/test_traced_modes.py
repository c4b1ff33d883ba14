"""The traced program, and no name alone, decides whether a module has the right mode."""

import re

import jax
import numpy as np
import pytest
from flax import linen, nnx

import research
from research import SGD, with_modes
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.recipe.findings import check_module, findings

# The models return X, so their squared error is 0. Dropout gives 0 or 2·X, with an error of 1.
X = np.random.default_rng(0).choice(np.float32([-1, 1]), (8, 4))


def loss(outputs, batch):
    return ((outputs - batch["targets"]) ** 2).sum(), outputs.size, {}


def objective(model, batch, context):
    return loss(model(batch["inputs"]), batch)


def with_streams(model, batch, context):
    return loss(model(batch["inputs"], rngs=context.rngs), batch)


def masking(model, batch, context):
    x = model(batch["inputs"])
    return loss(x * jax.random.bernoulli(context.rngs.mask(), 0.5, x.shape), batch)


class Field(linen.Module):
    train: bool = False
    noisy: bool = False

    @linen.compact
    def __call__(self, x, **unused):
        x = x * self.param("scale", linen.initializers.ones, (4,))
        return linen.Dropout(0.5, deterministic=not (self.train or self.noisy))(x)


class Negating(linen.Module):
    inference: bool = False

    @linen.compact
    def __call__(self, x):
        return self.param("scale", linen.initializers.ones, (4,)) * (-x if self.inference else x)


class Argument(linen.Module):
    @linen.compact
    def __call__(self, x, deterministic=True):
        return Field(train=not deterministic)(x)


class LinenWrapper(linen.Module):
    @linen.compact
    def __call__(self, *inputs, **options):
        return Argument()(*inputs, **options)


class Net(nnx.Module):
    def __init__(self, rngs):
        self.scale, self.dropout = nnx.Param(jax.numpy.ones(4)), nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x, train=False):
        return self.dropout(x * self.scale, deterministic=not train)


class Unusual(Net):
    def __call__(self, x, fitting=False):
        return super().__call__(x, fitting)


class Reading(Net):
    def __call__(self, x, **options):
        return super().__call__(x, options.get("is_training", True))


class Noisy(Net):
    def __call__(self, x):
        return x * self.scale + jax.random.normal(self.dropout.rngs(), x.shape)


class Normalized(nnx.BatchNorm):
    def __call__(self, x, train=False):
        return super().__call__(x, use_running_average=not train)


class Wrapper(nnx.Module):
    def __init__(self, net):
        self.net = net

    def __call__(self, x, **options):
        return self.net(x, **options)


def holding(module, rngs):
    return Wrapper(nnx.bridge.ToNNX(module, rngs).lazy_init(X))


def warnings_of(run, capsys):
    capsys.readouterr()  # these tiny data are also the validation examples
    forget_printed()
    check_module(run.single)
    return capsys.readouterr().err


LOSS, OBJECTIVE = {"loss": loss}, {"objective": objective}
SET = {
    "field": (lambda rngs: Field(True), OBJECTIVE, "train is set for evaluation"),
    "default": (lambda rngs: Field(), OBJECTIVE, "train is set for training"),
    "inner field": (lambda rngs: holding(Field(True), rngs), OBJECTIVE, "set for evaluation"),
    "options": (lambda rngs: Wrapper(Net(rngs)), LOSS, "Wrapper: train=True in training"),
    "options of Linen": (lambda rngs: LinenWrapper(), LOSS, ": deterministic=False in training"),
    "read option": (Reading, LOSS, "Reading: is_training=True in training"),
}


@pytest.mark.ci_cases("options")
@pytest.mark.parametrize("case", SET)
def test_only_training_has_dropout(case, fit, capsys):
    build, parts, line = SET[case]
    run = fit(build, (X, X), optimizer=SGD(learning_rate=0.0), **parts)
    assert (run.losses[0], run.evaluate()["loss"]) == (1, 0)
    assert line in findings(run.single)["call"]
    assert not warnings_of(run, capsys)


def test_an_objective_keeps_a_field_that_only_has_the_name_of_a_flag(fit):
    assert fit(lambda rngs: Negating(), (X, X), **OBJECTIVE).evaluate()["loss"] == 0


RANDOM = f"random mask in evaluation (at {__file__}:"
WRONG = {
    "unknown field": (lambda rngs: Field(noisy=True), LOSS, RANDOM),
    "given streams": (lambda rngs: Field(noisy=True), {"objective": with_streams}, RANDOM),
    "unknown option": (lambda rngs: Wrapper(Unusual(rngs)), LOSS, "`fitting` behind the options"),
    "forgotten flag": (Net, OBJECTIVE, "trains without it"),
    "teacher": (lambda rngs: holding(Field(), rngs), OBJECTIVE, "trains without it"),
    "statistics": (lambda rngs: Normalized(4, rngs=rngs), OBJECTIVE, "frozen"),
}
ALLOWED = {
    "noise": (Noisy, OBJECTIVE),
    "confirmed teacher": (lambda rngs: with_modes(holding(Field(), rngs)), OBJECTIVE),
    "statistics behind options": (lambda rngs: Wrapper(Normalized(4, rngs=rngs)), LOSS),
    "mask of the objective": (lambda rngs: Field(True), {"objective": masking}),
    "intended": (lambda rngs: with_modes(Field(noisy=True)), OBJECTIVE),
}


@pytest.mark.parametrize("case", WRONG)
def test_a_wrong_mode_that_a_run_cannot_set_is_refused(case, fit):
    build, parts, sentence = WRONG[case]
    with pytest.raises(UserError, match=re.escape(sentence)):
        check_module(fit(build, (X, X), steps=0, **parts).single)


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", ALLOWED)
def test_an_intended_mode_passes(case, fit, capsys):
    build, parts = ALLOWED[case]
    assert not warnings_of(fit(build, (X, X), steps=0, **parts), capsys)


def test_a_loss_of_from_loss_may_keep_its_layers_in_evaluation_mode():
    model = linen.Sequential([linen.Dense(4), linen.Dropout(0.5, deterministic=True)])
    weights = model.init(jax.random.key(0), X)

    def mean(weights, x):
        return (model.apply(weights, x) ** 2).mean()

    experiment = research.Experiment.from_loss(mean, weights, X, optimizer=SGD(), batch=8)
    expected = float(mean(weights, X))
    assert research.Stepper(experiment).step()["loss"] == pytest.approx(expected, rel=1e-5)


def test_an_objective_cannot_drop_the_losses_of_routers():
    def of_logits(model, batch, context):
        return model(batch["inputs"]).sum(), len(batch["inputs"]), {}

    def of_forward(model, batch, context):
        logits, extras = model.forward(batch["inputs"])
        return logits.sum() + sum(extras.penalties.values()), len(logits), {}

    tokens = np.random.default_rng(0).integers(8, size=(16, 4))
    experiment = research.Experiment(
        model=research.TransformerConfig(layers=1, width=8, heads=1, experts=2),
        data=research.ArraysConfig((tokens, tokens), batch=8),
    )
    with pytest.raises(UserError, match="leaves out the losses of its routers"):
        research.Stepper(experiment, objective=of_logits)
    assert research.Stepper(experiment, objective=of_forward).steps == 0
