"""Statistics over microbatches and the schedules of turns follow their formulas."""

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from tests.recipe.conftest import Built


def state_after(steps, build, **parts):
    ones = np.ones((8, 1), np.float32)
    data = research.ArraysConfig((ones, ones), (ones, ones), batch=8)
    experiment = research.Experiment(Built(build), data, mesh=research.MeshConfig(data=1), **parts)
    stepper = research.Stepper(experiment, steps=steps)
    for _ in range(steps):
        stepper.step()
    return stepper.state


@pytest.mark.parametrize("statement", [None, True])
def test_a_step_updates_the_statistics_once_with_any_microbatches(statement):
    def build(rngs):
        return nnx.BatchNorm(1, momentum=0.5, rngs=rngs)

    state = state_after(
        1,
        build,
        optimizer=research.SGD(microbatches=2),
        independent_examples=statement,
    )
    assert state.buffers["mean"] == pytest.approx(1 - 0.5)


class Players(nnx.Module):
    def __init__(self, rngs):
        self.first, self.second = nnx.Param(jnp.zeros(1)), nnx.Param(jnp.zeros(1))


def first(module, batch, context):
    return (batch["inputs"] * module.first[...]).sum(), len(batch["inputs"]), {}


def second(module, batch, context):
    return (batch["inputs"] * module.second[...]).sum(), len(batch["inputs"]), {}


def test_the_schedule_of_a_turn_spans_its_own_steps():
    """All gradients are 1, so a parameter is minus the sum of its learning rates."""
    turns = research.Turn(first, "first", steps=2), research.Turn(second, "second")
    optimizer = research.SGD(1.0, "linear", clip=None)
    parameters = state_after(6, Players, objective=turns, optimizer=optimizer).parameters
    assert parameters["first"] == pytest.approx(-(1 + 3 / 4 + 2 / 4 + 1 / 4))
    assert parameters["second"] == pytest.approx(-(1 + 1 / 2))
