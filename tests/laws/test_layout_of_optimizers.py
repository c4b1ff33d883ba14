"""Law 1, for optimizers whose state is not a copy of the parameters: groups, factors, nothing."""

from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from research.experiment import MeshConfig, MLPConfig, Optax
from research.optimizers import OwnOptimizer, groups_by_name
from tests.laws.models import SMALL
from tests.laws.run import Run


def groups(steps: int) -> optax.GradientTransformation:
    """Returns another optimizer for each matrix, with another learning rate for the biases."""
    optimizers = {
        "muon": optax.contrib.muon(0.01),
        "adafactor": optax.adafactor(0.01, min_dim_size_to_factor=16),
        "frozen": optax.set_to_zero(),
        "sgd": optax.sgd(0.1, momentum=0.9),
    }
    names = {
        "*/bias": "sgd",
        "hidden/layer_0": "muon",
        "hidden/layer_1": "adafactor",
        "output": "frozen",
    }
    return optax.partition(optimizers, groups_by_name(names))


def whitening(steps: int) -> optax.GradientTransformation:
    """Returns a relative of Shampoo and SOAP: W ← W - η·(Σ GGᵀ)^(-1/2)·G."""

    def init(parameters: Any) -> Any:
        return jax.tree.map(lambda w: 0.01 * jnp.eye(len(w)), parameters)

    def update(gradients: Any, state: Any, parameters: Any = None) -> Any:
        def outer(gradient: jax.Array) -> jax.Array:
            rows = gradient.reshape(len(gradient), -1)
            return rows @ rows.T

        def whiten(gradient: jax.Array, covariance: jax.Array) -> jax.Array:
            values, vectors = jnp.linalg.eigh(covariance)
            return -0.1 * (vectors / jnp.sqrt(values)) @ (vectors.T @ gradient)

        state = jax.tree.map(lambda sum, gradient: sum + outer(gradient), state, gradients)
        return jax.tree.map(whiten, gradients, state), state

    return optax.GradientTransformation(init, update)


OPTIMIZERS = {
    "groups": OwnOptimizer(function=groups),
    "whitening": OwnOptimizer(function=whitening),
    "schedule-free": Optax(name="schedule_free_sgd", learning_rate=0.1, schedule="constant"),
    "novograd": Optax(name="novograd"),  # a single number per array
}


@pytest.mark.ci_cases("schedule-free")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_losses_on_a_mesh_equal_those_on_one_device(name: str) -> None:
    model = MLPConfig(widths=(64, 64), activation="tanh")
    case = replace(SMALL["table"], model=model, optimizer=OPTIMIZERS[name])  # type: ignore[arg-type]
    here, alone = Run(case, MeshConfig(data=1, fsdp=2, tensor=2)), Run(case)
    initial = alone.init()
    losses, expected = ([step.loss for step in run.trace(initial)] for run in (here, alone))
    assert max(expected) - min(expected) > 1e-2  # training changed something
    # Most of these optimizers divide by the size of gradients, and so enlarge the rounding of small
    # ones.
    assert losses == pytest.approx(expected, rel=1e-4)
    assert here.totals() == pytest.approx(alone.totals(), rel=1e-4)
    if name == "groups":
        check_state_of_groups(initial, here.state)


def check_state_of_groups(initial: Any, state: Any) -> None:
    """Checks that one parameter is frozen, and that the state of the others is sharded."""
    frozen = state.parameters["output"]["kernel"]
    np.testing.assert_array_equal(frozen, initial.parameters["output"]["kernel"])
    specs = {
        jax.tree_util.keystr(path): leaf.sharding.spec
        for path, leaf in jax.tree_util.tree_leaves_with_path(state.optimizer)
    }
    (moment,) = (specs[name] for name in specs if ".mu['hidden']['layer_0']" in name)
    (means,) = (specs[name] for name in specs if "v_row" in name)
    assert (moment, means) == (P("fsdp", "tensor"), P("tensor"))
