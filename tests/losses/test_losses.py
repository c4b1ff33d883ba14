"""Compares each loss with NumPy, alone and with padding, and says what does not fit."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research import ArraysConfig, Experiment, LinearConfig
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.losses import (
    AbsoluteError,
    BinaryCrossEntropy,
    Contrastive,
    CrossEntropy,
    FunctionLoss,
    Loss,
    SquaredError,
)
from research.losses import function as examination
from research.losses.fit import fitting_loss
from research.models.specification import ArrayType, Specification
from research.runs.opening import new_setup
from research.runs.preparation.prepare import prepare
from tests.own_models.prices import Layers

RANDOM = np.random.default_rng(0)
OUTPUTS = RANDOM.normal(size=(6, 3)).astype(np.float32)
NUMBERS = RANDOM.normal(size=(6, 3)).astype(np.float32)
ANSWERS = NUMBERS > 0
OTHERS = RANDOM.normal(size=(6, 3)).astype(np.float32)


def log_softmax(x: np.ndarray) -> np.ndarray:
    return x - np.log(np.exp(x).sum(-1, keepdims=True))


def contrastive(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    left, right = (x / np.linalg.norm(x, axis=1, keepdims=True) for x in (left, right))
    scores = left @ right.T / 0.07
    return -np.diagonal(log_softmax(scores) + log_softmax(scores.T)) / 2


PROBABILITIES = 1 / (1 + np.exp(-OUTPUTS))
CASES: dict[str, tuple[Loss, Any, Any, np.ndarray]] = {
    "squared": (SquaredError(), OUTPUTS, NUMBERS, (OUTPUTS - NUMBERS) ** 2),
    "squared-one": (
        SquaredError(),
        OUTPUTS[:, :1],
        NUMBERS[:, 0],
        (OUTPUTS[:, :1] - NUMBERS[:, :1]) ** 2,
    ),
    "absolute": (AbsoluteError(), OUTPUTS, NUMBERS, np.abs(OUTPUTS - NUMBERS)),
    "binary": (
        BinaryCrossEntropy(),
        OUTPUTS,
        ANSWERS,
        -np.log(np.where(ANSWERS, PROBABILITIES, 1 - PROBABILITIES)),
    ),
    "contrastive": (Contrastive(), (OUTPUTS, OTHERS), None, contrastive(OUTPUTS, OTHERS)[:, None]),
}


@pytest.mark.parametrize("name", CASES)
def test_sums_follow_the_definition(name: str) -> None:
    loss, outputs, targets, expected = CASES[name]
    batch = {} if targets is None else {"targets": targets}
    totals = loss.totals(outputs, batch)
    assert totals.loss == pytest.approx(expected.sum(), rel=1e-5)
    assert totals.targets == expected.size
    if not loss.compares_examples:
        each = loss.totals_of_each(outputs, batch)
        np.testing.assert_allclose(each.loss, expected.sum(1), rtol=1e-5)


def test_the_gradient_of_binary_cross_entropy_is_the_probability_minus_the_target() -> None:
    """A linear model or a new head begins with logits of exactly 0."""
    logits, answers = np.float32([0, 0, -100, 100, 2]), np.array([False, True, True, False, True])
    gradient = jax.grad(lambda z: BinaryCrossEntropy().totals(z, {"targets": answers}).loss)(logits)
    expected = 1 / (1 + np.exp(-logits.astype(float))) - answers
    np.testing.assert_allclose(gradient, expected, atol=1e-6)  # the rounding of float32


@pytest.mark.parametrize("name", CASES)
def test_padding_changes_nothing(name: str) -> None:
    loss, outputs, targets, _ = CASES[name]
    batch = {} if targets is None else {"targets": targets}
    padded = jax.tree.map(lambda x: np.concatenate([x, x[:2]]), (outputs, batch))
    padded[1]["weights"] = np.array([1.0] * 6 + [0.0] * 2, np.float32)
    expected = loss.totals(outputs, batch)
    for total, other in zip(*map(jax.tree.leaves, (loss.totals(*padded), expected)), strict=True):
        assert total == pytest.approx(float(other), rel=1e-5)


def test_ignored_labels_do_not_count() -> None:
    labels = np.array([0, 1, -1, -1, 2, -1])
    totals = CrossEntropy(ignore=-1).totals(OUTPUTS, {"targets": labels})
    visible = labels >= 0
    expected = -log_softmax(OUTPUTS[visible])[np.arange(3), labels[visible]].sum()
    assert totals.targets == 3 and totals.loss == pytest.approx(expected, rel=1e-5)


# A user's function ------------------------------------------------------------------------------


def absolute(outputs: Any, batch: Any) -> Any:
    """The errors of an example add up to its loss."""
    return jnp.abs(outputs - batch["targets"]).sum(), outputs.size, {"high": (outputs > 1).sum()}


def centered(outputs: Any, batch: Any) -> Any:
    """The loss of an example depends on the mean of all."""
    return ((outputs - outputs.mean(0)) ** 2).sum(), len(outputs), {}


def examined(function, outputs, batch):
    outputs, batch = jax.tree.map(lambda leaf: leaf[: examination.ROWS], (outputs, batch))
    return examination.examined(FunctionLoss(function), outputs, batch, {}, is_stated=False)


def test_padding_is_left_out_of_a_function_that_does_not_know_it() -> None:
    loss = examined(absolute, OUTPUTS, {"targets": NUMBERS})
    assert not loss.compares_examples and examined(centered, OUTPUTS, {}).compares_examples
    weights = np.array([1, 1, 1, 1, 0, 0], np.float32)
    totals = loss.totals(OUTPUTS, {"targets": NUMBERS, "weights": weights})
    assert totals.loss == pytest.approx(np.abs(OUTPUTS - NUMBERS)[:4].sum(), rel=1e-5)
    assert totals.targets == 12 and totals.metrics["high"] == (OUTPUTS[:4] > 1).sum()


@pytest.mark.parametrize(
    "term", [jnp.log, lambda p: jnp.log(p - p**2), lambda z: jnp.log(-z), jnp.arccosh], ids=range(4)
)
def test_a_narrow_domain_does_not_hide_whether_a_function_is_a_sum(term) -> None:
    def single(outputs, batch):
        return term(outputs).sum(), len(outputs), {}

    def compared(outputs, batch):
        return centered(term(outputs), batch)

    assert not examined(single, OUTPUTS, {}).compares_examples
    assert examined(compared, OUTPUTS, {}).compares_examples


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda o, b, beta=0.25: (beta * len(o), len(o), {}), 0.25),
        (lambda o, b, *, beta=0.25, **others: (beta * len(o), len(o), {}), 0.25),
        (lambda o, b, beta=None: (len(o) * (beta is None), len(o), {}), 1),
        (lambda o, b, weights=(0.5, 2.0): (weights[0] * len(o), len(o), {}), 0.5),
        (lambda o, b, key="a", params=3: (params * len(key) * len(o), len(o), {}), 3),
        (lambda o, b, beta=0.25, weights=None: (beta * weights.sum(), weights.sum(), {}), 0.25),
        (lambda o, b, beta=0.25, mask=None, /: (beta * mask.sum(), mask.sum(), {}), 0.25),
        (lambda o, b, real, beta=0.25: (beta * real.sum(), real.sum(), {}), 0.25),
    ],
    ids=range(8),
)
def test_a_function_keeps_its_defaults_and_gets_the_weights_by_name(function, expected) -> None:
    weights = np.array([1, 2, 1, 1, 0, 0], np.float32)
    totals = FunctionLoss(function).totals(OUTPUTS, {"weights": weights})
    assert (totals.loss, totals.targets) == (5 * expected, 5)


def test_weights_for_an_unknown_name_are_refused() -> None:
    def scaled(outputs, batch, beta):
        return (beta * outputs[:, 0]).sum(), len(outputs), {}

    data = ArraysConfig((np.eye(20, dtype=np.float32), np.arange(20) % 2), batch=8)
    with pytest.raises(UserError, match="`beta` of the loss scaled has no default"):
        new_setup(Experiment(model=LinearConfig(), data=data, loss=scaled), prepare)


def test_own_examples_replace_padding_if_examples_are_compared() -> None:
    loss = examined(centered, OUTPUTS, {})
    half = loss.totals(OUTPUTS, {"weights": np.array([0, 1, 0, 1, 1, 0], np.float32)})
    expected = centered(OUTPUTS[[1, 3, 4]], {})
    assert (half.loss, half.targets) == pytest.approx(expected[:2], rel=1e-5)
    with pytest.raises(UserError, match="centered compares the examples of a batch"):
        loss.totals_of_each(OUTPUTS, {})


@pytest.mark.parametrize(
    ("function", "sentence"),
    [
        (lambda outputs, batch: outputs.sum(), r"must return \(sum, count, metrics\)"),
        (lambda outputs, batch: (outputs, 1, {}), r"returns an array \(5, 3\) as sum: add it up"),
        (lambda outputs, batch: (0, 1, {"loss": 0}), "has a metric `loss`: give it another name"),
        (lambda outputs, batch, step: (0, 1, {}), "needs `step`, but a loss gets only"),
        (lambda outputs, batch, beta, weights: (0, 1, {}), "give `beta` a default"),
        (lambda outputs, batch: batch["label"], "fails for outputs .* KeyError: 'label'"),
    ],
)
def test_a_wrong_function_is_an_error(function: Any, sentence: str) -> None:
    with pytest.raises(UserError, match=sentence):
        examined(function, OUTPUTS, {"targets": NUMBERS})


# Model, data and loss ---------------------------------------------------------------------------

ROW = ArrayType((4,), "float32")
THREE_NUMBERS = Specification((4,), 3, {"inputs": ROW, "targets": ArrayType((3,), "float32")})


def test_the_data_choose_the_usual_loss() -> None:
    several = {"inputs": ROW, "targets": ArrayType((3,), "bool")}
    assert fitting_loss(None, Layers(), THREE_NUMBERS) == SquaredError()
    assert fitting_loss(None, Layers(), Specification((4,), 3, several)) == BinaryCrossEntropy()
    assert fitting_loss(None, Layers(), Specification((4,), 3)) == CrossEntropy()
    loss = fitting_loss(absolute, Layers(), THREE_NUMBERS)
    assert isinstance(loss, FunctionLoss) and loss.name == "absolute"


@pytest.mark.parametrize(
    ("outputs", "loss", "sentence"),
    [
        (2, None, r"returns an array \(2, 2\) for targets \(2, 3\)"),
        (3, Contrastive(), r"needs two embeddings of equal shape for each example"),
        (3, CrossEntropy(), r"cross-entropy needs one more dimension"),
    ],
)
def test_a_model_that_does_not_fit_is_an_error(outputs: int, loss: Any, sentence: str) -> None:
    class Fixed(Layers):
        def build(self, specification: Any, rngs: Any) -> Any:
            return super().build(Specification(specification.shape, outputs), rngs)

    with pytest.raises(UserError, match=sentence):
        fitting_loss(loss, Fixed(), THREE_NUMBERS)


def test_an_error_in_the_users_model_has_its_shapes() -> None:
    class Wide(Layers):
        def build(self, specification: Any, rngs: Any) -> Any:
            return super().build(Specification((5,), 3), rngs)

    with pytest.raises(UserError, match=r"fails for a batch with inputs float32 \(2, 4\): "):
        fitting_loss(None, Wide(), THREE_NUMBERS)


@pytest.mark.parametrize(
    ("kept", "is_sum"),
    [(lambda x: x, True), (lambda x: jnp.sort(x)[-8:], False), (lambda x: x[:8], False)],
    ids=["all", "hardest", "first"],
)
def test_a_loss_is_examined_at_the_size_of_the_batch(kept, is_sum, capsys):
    def loss(outputs, batch):
        errors = kept(jnp.square(outputs - batch["targets"]).sum(1))
        return errors.sum(), len(errors), {}

    forget_printed()
    fitting_loss(loss, Layers(), THREE_NUMBERS, is_independent=True, batch_size=32)
    assert capsys.readouterr().err == ""
    fitted = fitting_loss(loss, Layers(), THREE_NUMBERS, batch_size=32)
    assert fitted.compares_examples == fitted.repeats_examples(training=True) != is_sum
    assert capsys.readouterr().err == ""
