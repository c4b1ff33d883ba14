"""A skipped batch is counted and leaves no trace, in every family that can skip."""

import jax
import numpy as np
import pytest
from flax import nnx

from research import SGD, MLPConfig, algorithms
from research.data import Natural
from research.optimizers.optimizer import SKIPPED_IN_STEP
from research.runs.loop.loop import SkippedBatches

X = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
Y = np.arange(16) % 2
MARK = 1e6


class Fragile(nnx.Module):
    """A model whose outputs and statistics are not finite for an input with the mark."""

    def __init__(self, rngs):
        self.first, self.norm = nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs)
        self.last = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.last(self.norm(self.first(x / (x < MARK))))


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


ROUND = {"partition": Natural(), "clients_per_round": 2}
# The algorithm, the steps that read each example once for each model, and the number of models.
CASES = [
    exhaustive(algorithms.DiLoCo(replicas=2, period=2), 4, 1),
    (algorithms.FedAvg(**ROUND), 1, 1),
    exhaustive(algorithms.DeepEnsemble(members=2), 4, 2),
    (algorithms.DelayCompensatedSGD(workers=2), 4, 1),
    exhaustive(algorithms.GradientAveraging(replicas=2), 4, 1),
    exhaustive(algorithms.AsyncEASGD(workers=2, period=2), 4, 1),
    exhaustive(algorithms.FedSGD(**ROUND), 1, 1),
    exhaustive(algorithms.Scaffold(**ROUND), 1, 1),
    exhaustive(algorithms.SnapshotEnsemble(members=2), 4, 1),
]


@pytest.mark.slow_cases("FedAvg-int-int")
@pytest.mark.parametrize(("algorithm", "steps", "count"), CASES, ids=lambda x: type(x).__name__)
def test_a_bad_example_costs_one_batch_for_each_model(algorithm, steps, count, fit):
    inputs = X.copy()
    inputs[5] = MARK
    train = inputs, Y
    if hasattr(algorithm, "partition"):
        train = {"a": (inputs[:8], Y[:8]), "b": (inputs[8:], Y[8:])}
    optimizer = SGD(learning_rate=0.1, schedule="constant", skip_non_finite=True)
    run = fit(Fragile, train, None, 4, steps, optimizer=optimizer, algorithm=algorithm)
    assert sum(metrics[SKIPPED_IN_STEP] for metrics in run.metrics) == count
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(jax.device_get(run.state)))
    assert not any(m.get("members_frozen") or m.get("clients_dropped") for m in run.metrics)
    for metrics in run.metrics:  # the loss is that of the other batches, and never a mere 0
        assert metrics["loss"] > 0 or (np.isnan(metrics["loss"]) and metrics[SKIPPED_IN_STEP])


@pytest.mark.exhaustive
def test_the_members_of_a_batch_ensemble_skip_together(fit):
    inputs = X.copy()
    inputs[4:6] = 1e30  # with both labels, so the norm of one gradient overflows
    parts = {
        "optimizer": SGD(skip_non_finite=True),
        "algorithm": algorithms.BatchEnsemble(members=2),
    }
    run = fit(MLPConfig(widths=(8,)), (inputs, Y), None, 4, 4, **parts)
    assert {float(metrics[SKIPPED_IN_STEP]) for metrics in run.metrics} == {0, 2}
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(run.parameters))


def test_the_count_of_a_resumed_run_has_all_batches_of_earlier_steps(tmp_path):
    def metrics(count):
        return {"loss": 1.0, "gradient_norm": 1.0, "parameter_norm": 1.0, SKIPPED_IN_STEP: count}

    skipped = SkippedBatches(tmp_path, 0, np.atleast_1d)
    # Some batches of a step are left, so any number of such steps may follow each other.
    assert all(skipped.is_skipped(step, metrics(2)) for step in range(1, 31))
    assert not skipped.is_skipped(31, metrics(0)) and len(skipped) == 60
    assert len(SkippedBatches(tmp_path, 10, np.atleast_1d)) == 20
