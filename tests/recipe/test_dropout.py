"""Dropout draws a new mask for every example, step, seed and replica."""

import jax.numpy as jnp
import numpy as np
from flax import nnx

import research
from research.algorithms import LocalSGD
from tests.recipe.conftest import Built

UNITS = 256


class Counter(nnx.Module):
    """The gradient of a weight is the number of examples that keep its unit."""

    def __init__(self, rngs):
        self.weights, self.dropout = nnx.Param(jnp.zeros(UNITS)), nnx.Dropout(0.5, rngs=rngs)

    def __call__(self, x):
        return self.dropout(x * self.weights[...])


def total(module, batch, context):
    return module(batch["inputs"]).sum(), len(batch["inputs"]), {}


def kept_units(batch, **settings):
    """Returns how many of a model's two examples keep each unit, [steps, ..., units]."""
    ones = np.ones((8, UNITS), np.float32)
    experiment = research.Experiment(
        model=Built(Counter),
        data=research.ArraysConfig((ones, ones), (ones, ones), batch=batch),
        objective=total,
        independent_examples=True,
        optimizer=research.SGD(1.0, "constant", clip=None),
        mesh=research.MeshConfig(data=1),
    )
    stepper, weights = research.Stepper(experiment, **settings), []
    for _ in range(2):
        stepper.step()
        weights.append(np.array(stepper.state.parameters["weights"]))
    return -np.diff(weights, axis=0, prepend=0)


def assert_independent(counts):
    """Four standard deviations of a share are 0.125, and those of a correlation 0.25."""
    assert np.abs((counts == 1).mean(axis=1) - 0.5).max() < 0.125  # the two examples differ
    assert np.abs(np.corrcoef(counts) - np.eye(len(counts))).max() < 0.25


def test_examples_steps_and_seeds_have_their_own_masks():
    assert_independent(np.concatenate([kept_units(2, seed=seed) for seed in (0, 1)]))


def test_replicas_have_their_own_masks():
    assert_independent(kept_units(4, algorithm=LocalSGD(replicas=2, period=9)).reshape(4, UNITS))
