"""A resume within an epoch is refused if the epoch's start changes the state again."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.errors import UserError
from tests.run_folder.test_own_run import open_run

BATCHES = np.random.default_rng(0).normal(size=(3, 8, 16)).astype("float32")


class Network(nnx.Module):
    def __init__(self):
        self.layer = nnx.Linear(16, 32, rngs=nnx.Rngs(0))
        self.dropout = nnx.Dropout(0.5, rngs=nnx.Rngs(1))


def create():
    model = Network()
    return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)


@research.jit(mesh={"fsdp": 2}, donate_argnums=(0, 1))
def step(model, optimizer, x, scale):
    gradients = research.grad(lambda model: scale * model.dropout(model.layer(x)).var())(model)
    optimizer.update(model, gradients)


def through(function):
    """Returns a change that replaces all arrays of a model with the results of `function`."""
    return lambda model: nnx.update(model, function(nnx.state(model)))


def prune_one_weight(model):
    model.layer.kernel[...] = model.layer.kernel[...].at[3, 1].set(0)


def restart_dropout(model):
    """The restored count equals that of the optimizer, which the step still gets."""
    model.dropout.rngs.count[...] = jnp.zeros((), jnp.uint32)


@nnx.jit(donate_argnums=0)
def shrink(model):
    model.layer.kernel[...] *= 0.5


CHANGES = {
    "one weight": prune_one_weight,
    "a new key": lambda model: nnx.reseed(model, default=5),
    "a count": restart_dropout,
    "donated weights": shrink,
    "a Python float": None,
}
HARMLESS = {
    "a copy": through(lambda state: jax.tree.map(jnp.copy, state)),
    "a donated copy": through(jax.jit(lambda state: state, donate_argnums=0)),
    "a copy on one device": through(
        lambda state: jax.tree.map(lambda x: jax.device_put(x, jax.devices()[0]), state)
    ),
}


def train(folder, change, crash_at=None):
    with open_run(folder, epochs=2, checkpoint_every=2) as run:
        model, optimizer, scale = run.restore_or(lambda: (*step.init(create, BATCHES[0], 1.0), 1.0))
        for _ in run:
            if change:
                change(model)
            else:
                scale /= 2
            for x in run.batches(BATCHES):
                step(model, optimizer, x, scale)
                if run.step == crash_at:
                    raise ConnectionError
                run.record((model, optimizer, scale))
    assert not model.layer.kernel[...].is_fully_replicated
    return np.array(model.layer.kernel[...])


@pytest.mark.slow_cases("one weight", "a copy", "a donated copy", "a copy on one device")
@pytest.mark.parametrize("name", [*CHANGES, *HARMLESS])
def test_a_sharded_model_with_keys_that_its_step_donates(name, tmp_path):
    change = (CHANGES | HARMLESS)[name]
    with pytest.raises(ConnectionError):  # a float that has been constant has its own check
        train(tmp_path / "parts", change, crash_at=2 if change else 4)
    if name in CHANGES:
        with pytest.raises(UserError, match="changed it a second time"):
            train(tmp_path / "parts", change)
    else:
        resumed = train(tmp_path / "parts", change)
        np.testing.assert_array_equal(resumed, train(tmp_path / "whole", change))
