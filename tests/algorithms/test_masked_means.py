"""A mean over unmasked targets does not depend on how its rows are divided.

The expected values are those of plain JAX for all rows at once.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import research
from research import Experiment, Stepper
from research.algorithms import DiLoCo, GradientAveraging, PostLocalSGD
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.losses.means import Count, find_counts

RANDOM = np.random.default_rng(0)
X, W = RANDOM.normal(size=(8, 4)).astype("f4"), RANDOM.normal(size=4).astype("f4")
MASK = (np.arange(4) < np.array([1, 1, 0, 2, 4, 4, 3, 4])[:, None]).astype("f4")
close = partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)  # float32


@pytest.fixture(autouse=True)
def new_warnings():
    forget_printed()


def normalized(errors):
    return (errors - errors.mean(axis=0)) ** 2


COMPUTED = {
    "quotient": lambda e, m: (e * m).sum() / m.sum(),
    "maximum": lambda e, m: -(e * m).sum() / jnp.maximum(m.sum(), 1),
    "clip": lambda e, m: (e * m).sum() / jnp.clip(m.sum(), 1),
    "epsilon": lambda e, m: (e * m).sum() / (m.sum() + 1e-8),
    "where": lambda e, m: jnp.where(m.sum() > 0, (e * m).sum() / m.sum(), 0),
    "where below": lambda e, m: (e * m).sum() / jnp.where(m.sum() == 0, 1, m.sum()),
    "mean": lambda e, m: jnp.mean(e, where=m > 0),
    "average": lambda e, m: jnp.average(e, weights=m),
    "two means": lambda e, m: (e * m).mean() / m.mean(),
    "inverse": lambda e, m: (e * m).sum() * (1 / m.sum()),
    "weights": lambda e, m: (e * (m / m.sum())).sum(),
    "dot": lambda e, m: jnp.vdot(e, m) / jnp.count_nonzero(m),
    "two terms": lambda e, m: (e * m).sum() / m.sum() + 0.1 * (e * e * m).sum() / m.sum(),
    "sum of Python": lambda e, m: sum([(e * m).sum(), (e * e * m).sum()]) / m.sum(),
    "jit": jax.jit(lambda e, m: (e * m).sum() / m.sum()),
    "mixed rows": lambda e, m: (normalized(e) * m).sum() / m.sum(),
}
OF_ROWS = {
    "mean": lambda e, m: e.mean(),
    "by row": lambda e, m: ((e * m).sum(axis=1) / jnp.maximum(m.sum(axis=1), 1)).mean(),
    "mixed rows": lambda e, m: normalized(e).mean(),
    "contrastive": lambda e, m: -jax.nn.log_softmax(e @ e.T).diagonal().mean(),
}
UNKNOWN = {
    "sum": lambda e, m: e.sum(),
    "root": lambda e, m: jnp.sqrt(e.mean()),
    "two counts": lambda e, m: (e * m).sum() / m.sum() + e.mean(),
    "two masks": lambda e, m: (e * m).sum() / m.sum() + e.sum() / (1 - m).sum(),
    "by column": lambda e, m: ((e * m).sum(axis=0) / m.sum(axis=0)).mean(),
    "smoothed": lambda e, m: (e * m).sum() / (m.sum() + 5),
    "offset": lambda e, m: ((e * m).sum() + 1) / m.sum(),
    "offset of rows": lambda e, m: (0.5 * e.sum() + 1) / len(e),
    "count of weights": lambda e, m: (e * m).sum() / e.sum(),
    "largest": lambda e, m: e.mean() / m.max(),
}
FORMULAS = {Count.COMPUTED: COMPUTED, Count.ROWS: OF_ROWS, Count.UNKNOWN: UNKNOWN}


def loss_of(formula):
    def loss(w, batch):
        x, mask = batch
        return formula((x - w) ** 2, mask) + 0.1 * (w**2).sum()

    return loss


@pytest.mark.parametrize(("count", "name"), [(c, name) for c in FORMULAS for name in FORMULAS[c]])
def test_the_program_shows_the_count(count, name):
    loss = loss_of(FORMULAS[count][name])
    [finding] = find_counts(lambda w, batch, _: [loss(w, batch)], W, (X, MASK), ())
    assert finding.kind is count
    if name in ("mixed rows", "contrastive"):
        assert not finding.is_separable


masked = loss_of(COMPUTED["maximum"])


def stepper_of(loss=masked, **settings):
    settings = {"optimizer": optax.sgd(1.0), "mesh": {"data": 1}} | settings
    return Stepper(Experiment.from_loss(loss, W, (X, MASK), **settings))


def test_an_evaluation_weighs_each_mean_by_its_own_count():
    def with_metrics(w, batch):
        x, mask = batch
        return masked(w, batch), {"rows": x.mean(), "masked": x.mean(where=mask == 0)}

    loss, metrics = with_metrics(W, (X, MASK))
    found = stepper_of(with_metrics, has_aux=True, batch=3).evaluate()  # with a short last batch
    assert found.keys() == {"loss", *metrics}
    close([found["loss"], found["rows"], found["masked"]], [loss, *metrics.values()])


@pytest.mark.slow_cases("replicas")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": GradientAveraging(replicas=2), "mesh": {"replica": 2, "data": 1}},
        {"algorithm": PostLocalSGD(replicas=2)},
        {"algorithm": DiLoCo(replicas=2, first_local_step=5)},
        {"microbatches": 2},
        {"microbatches": 2, "independent_examples": True},
    ],
    ids=["replicas", "post-local", "diloco", "microbatches", "independent"],
)
def test_a_divided_batch_has_the_gradient_of_the_whole(settings):
    sgd = research.SGD(learning_rate=1.0, schedule="constant", clip=None)
    stepper = stepper_of(optimizer=sgd, **settings)
    loss, gradient = jax.value_and_grad(masked)(W, (X, MASK))
    close(stepper.step((X, MASK))["loss"], loss)
    close(W - stepper.trees().parameters, gradient)


def test_a_replica_without_targets_has_no_part_in_the_step():
    loss, mask = loss_of(COMPUTED["quotient"]), MASK * (np.arange(8) > 3)[:, None]
    stepper = stepper_of(loss, algorithm=GradientAveraging(replicas=2))
    stepper.step((X, mask))
    close(W - stepper.trees().parameters, jax.grad(loss)(W, (X, mask)))


def test_a_random_mask_is_counted_with_the_key_of_its_loss():
    def loss(w, batch, key):
        mask = jax.random.bernoulli(key, 0.5, batch[0].shape)
        return (mask * w * batch[1]).sum() / mask.sum(), {"count": mask.sum()}

    stepper = stepper_of(loss, has_aux=True)
    single = stepper._training.engine.single
    with jax.set_mesh(single.mesh):
        arrays = stepper.state.parameters, {}, dict(stepper.next_batch()), jax.random.key(1)
        totals = single.jit(single.gradients)(*arrays)[1].totals
    assert totals.targets not in (0, 8, 32)
    close(totals.metrics["count"], totals.targets**2)


def test_a_loss_without_a_count_is_evaluated_at_once_or_refused(monkeypatch):
    def root(w, batch):
        return jnp.sqrt(jnp.mean((w * batch[0]) ** 2))

    settings = {"batch": 3, "validation": (X + 1, MASK)}
    close(stepper_of(root, **settings).evaluate()["loss"], root(W, (X + 1, MASK)))
    monkeypatch.setattr("research.algorithms.training.EVALUATION_BYTES", 1)
    with pytest.raises(UserError, match="8 validation examples do not fit .* has_count=True"):
        stepper_of(root, **settings)


def test_a_loss_can_return_the_count_that_its_program_hides():
    def hidden(w, batch):
        return jnp.abs(masked(w, batch) - 100)

    stepper = stepper_of(lambda w, b: (hidden(w, b), b[1].sum()), has_count=True, batch=4)
    close(stepper.evaluate()["loss"], hidden(W, (X, MASK)))
    for has_aux in (False, True):
        with pytest.raises(UserError, match=r"must return `\(?mean, count"):
            stepper_of(lambda w, b: (w.sum(), {}), has_count=True, has_aux=has_aux)
