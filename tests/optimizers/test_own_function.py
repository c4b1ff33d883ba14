"""Optimizers from the user's own function, groups of parameters, Muon, and schedule-free ones."""

import functools
import re
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax.contrib import MuonDimensionNumbers

from research import Stepper
from research.algorithms import DPSGD, DeepEnsemble, DiLoCo, FedAvg, LocalSGD, SlowMo
from research.errors import UserError
from research.experiment import SGD, Experiment, MeshConfig
from research.optimizers import Muon, Optax, OwnOptimizer, matrix_dimensions
from research.optimizers.groups import groups_by_name, name_of
from research.recipe.evaluation.one_model import evaluator_of
from research.tools.cli.options import override
from tests.laws.algorithms import BUDGET, EPOCHS
from tests.laws.models import MODELS, SMALL
from tests.laws.run import Run

PARAMETERS = {
    "embedding": jnp.ones((3, 2)),
    "blocks": {"query": {"kernel": jnp.ones((2, 2)), "bias": jnp.ones(2)}},
}


def adam_with_a_known_rate(steps: int) -> optax.GradientTransformation:
    rate = optax.linear_schedule(0.1, 0.0, steps)
    return optax.chain(optax.clip(1.0), optax.inject_hyperparams(optax.adam)(learning_rate=rate))


def run(optimizer: Any, **settings: Any) -> Run:
    case = settings.pop("case", "table")
    return Run(replace(SMALL[case], optimizer=optimizer), **settings)


def logged(here: Run, steps: int = 3) -> list[float | None]:
    """Returns the learning rate that is logged for each step."""
    rates = []
    with jax.set_mesh(here.mesh):
        state, feed = here.training.programs.init(), here.training.feed(0)
        step = here.training.compile()
        for number in range(steps):
            state, metrics = step(state, next(feed))
            rates.append(
                (metrics | here.training.extra_metrics(number + 1, state)).get("learning_rate")
            )
        feed.close()
    return rates


def test_the_learning_rate_in_the_state_is_logged() -> None:
    """A run of the laws has 100 steps, so that the rate decreases from 0.1 by 0.001 per step."""
    here = run(OwnOptimizer(function=adam_with_a_known_rate))
    assert logged(here) == pytest.approx([0.1, 0.099, 0.098])


@pytest.mark.exhaustive
def test_a_hidden_learning_rate_is_left_out() -> None:
    assert logged(run(OwnOptimizer(function=lambda: optax.sgd(0.1))), 1) == [None]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("algorithm", "case"),
    [
        (DiLoCo(period=2, replicas=2), "table"),
        (FedAvg(**EPOCHS), "clients"),
        (DPSGD(**BUDGET), "table"),
        (DeepEnsemble(members=2), "table"),
    ],
    ids=["diloco", "fedavg", "dp-sgd", "deep-ensemble"],
)
def test_algorithms_train_with_the_users_function(algorithm: Any, case: str) -> None:
    """The same optimizer as a function and by name gives the same losses."""
    function = OwnOptimizer(function=lambda steps: optax.sgd(0.1, momentum=0.9))
    named = SGD(learning_rate=0.1, momentum=0.9, schedule="constant", clip=None)
    losses = []
    for optimizer in (function, named):
        here = run(optimizer, case=case, algorithm=algorithm)
        losses.append([step.loss for step in here.trace(here.init(), 2)])
    assert losses[0] == losses[1]


def test_an_algorithm_that_needs_the_learning_rate_says_so() -> None:
    function = OwnOptimizer(function=lambda: optax.sgd(0.1))
    with pytest.raises(UserError, match="computes with the learning rate of the optimizer"):
        run(function, algorithm=SlowMo())


# What a function may return -------------------------------------------------------------------


def test_a_function_may_return_multi_steps() -> None:
    optimizer = OwnOptimizer(function=lambda: optax.MultiSteps(optax.sgd(1.0), 2)).build(2)
    weights = {"w": np.zeros((), "float32")}
    state = optimizer.init(weights)
    for gradient, expected in (1, 0), (3, -2):  # the second step has the mean gradient
        updates, state = optimizer.update({"w": np.float32(gradient)}, state, weights, value=0.0)
        assert updates["w"] == expected


def test_an_experiment_accepts_a_function_but_no_finished_optimizer() -> None:
    optimizer = Experiment(optimizer=adam_with_a_known_rate).optimizer  # type: ignore[arg-type]
    assert optimizer == OwnOptimizer(function=adam_with_a_known_rate)
    with pytest.raises(UserError, match="write a function that returns it"):
        Experiment(optimizer=optax.adam(0.1))  # type: ignore[arg-type]
    with pytest.raises(UserError, match="`<lambda>` returns a float: return an optimizer of optax"):
        OwnOptimizer(function=lambda steps: 0.1).build(10)


@pytest.mark.exhaustive
def test_an_optimizer_that_reads_the_loss_gets_it_from_synchronous_training() -> None:
    function = OwnOptimizer(function=lambda: optax.contrib.momo(1.0))
    here = run(function)
    losses = [step.loss for step in here.trace(here.init(), 3)]
    assert losses[-1] < losses[0]
    with pytest.raises(UserError, match=r"`<lambda>` needs 'value', which this algorithm does not"):
        run(function, algorithm=LocalSGD(replicas=2)).program()


# Groups ---------------------------------------------------------------------------------------


def test_rates_differ_by_name_and_frozen_parameters_have_no_state() -> None:
    factors = {"embedding": 0.0, "*/bias": 0.5}
    config = SGD(learning_rate=0.1, schedule="constant", clip=None, rate_factors=factors)
    optimizer = replace(config, momentum=0.5).build(10)
    state = optimizer.init(PARAMETERS)
    updates, _ = optimizer.update(jax.tree.map(jnp.ones_like, PARAMETERS), state, PARAMETERS)
    np.testing.assert_array_equal(updates["embedding"], 0)
    np.testing.assert_allclose(updates["blocks"]["query"]["bias"], -0.05)
    np.testing.assert_allclose(updates["blocks"]["query"]["kernel"], -0.1)
    assert sum(leaf.size for leaf in jax.tree.leaves(state) if leaf.ndim) == 4 + 2


def test_errors_name_the_parameters_without_a_group_and_the_patterns_without_parameters() -> None:
    with pytest.raises(UserError, match="no parameter has the name `embeding`: did you mean `emb"):
        groups_by_name({"embeding": "slow", "*": "fast"})(PARAMETERS)
    with pytest.raises(UserError, match="blocks/query/bias has no group: add one for `\\*`"):
        groups_by_name({"embedding": "slow"})(PARAMETERS)


# Muon -----------------------------------------------------------------------------------------


FANS = {
    "mixture": {
        "blocks/attention/key/kernel": (32, 32),
        "blocks/attention/output/kernel": (32, 32),
        "blocks/attention/query/kernel": (32, 32),
        "blocks/attention/value/kernel": (32, 32),
        "blocks/mlp/router": (32, 4),
        "blocks/mlp/up": (32, 40),
        "blocks/mlp/down": (40, 32),
    },
    "lstm": {
        "layers/0/inputs": (8, 24),
        "layers/0/recurrent": (24, 24),
        "layers/1/inputs": (24, 24),
        "layers/1/recurrent": (24, 24),
    },
    "cnn": {
        "first/kernel": (5 * 5 * 1, 6),
        "second/kernel": (5 * 5 * 6, 16),
        "hidden/kernel": (64, 120),
        "second_hidden/kernel": (120, 84),
    },
}
"""Inputs and outputs of each matrix of a hidden layer."""


@pytest.mark.parametrize("name", FANS)
def test_muon_trains_matrices_of_hidden_layers_from_input_to_output(name: str) -> None:
    parameters = Run(MODELS[name]).engine.abstract_state.parameters
    fans = {}
    for path, numbers in jax.tree_util.tree_leaves_with_path(
        matrix_dimensions(parameters), is_leaf=lambda node: isinstance(node, MuonDimensionNumbers)
    ):
        shape = functools.reduce(lambda tree, key: tree[key.key], path, parameters).shape
        fans[name_of(path)] = tuple(
            int(np.prod([shape[axis] for axis in np.atleast_1d(axes)])) for axes in numbers
        )
    assert fans == FANS[name]


def test_an_update_of_muon_is_orthogonal_in_every_layer() -> None:
    """Newton-Schulz leaves singular values of about 0.7 to 1.2."""
    config = Muon(learning_rate=1.0, schedule="constant", clip=None)
    optimizer = config.build(10)
    kernel = jax.random.normal(jax.random.key(0), (2, 16, 2, 4))  # [layers, embed, heads, head_dim]
    parameters = {"blocks": {"attention": {"query": {"kernel": kernel}}}}
    update, _ = optimizer.update(parameters, optimizer.init(parameters), parameters)
    matrices = update["blocks"]["attention"]["query"]["kernel"].reshape(2, 16, 8)
    singular = np.linalg.svd(matrices, compute_uv=False) / (0.2 * 16**0.5)
    assert singular.min() > 0.6
    assert singular.max() < 1.3


# Schedule-free --------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_a_schedule_free_optimizer_evaluates_the_average_of_its_iterates() -> None:
    """Without a warm-up, all iterates z of SGD have the same weight in x."""
    config = Optax(name="schedule_free_sgd", learning_rate=0.5, schedule="constant", clip=None)
    here = run(config, mesh=MeshConfig(data=2, fsdp=2))
    trace = here.trace(here.init(), 3)
    iterates = [step.state.optimizer.z["output"]["kernel"] for step in trace]
    with jax.set_mesh(here.mesh):
        found = evaluator_of(here.engine).parameters(here.state)["output"]["kernel"]
    np.testing.assert_allclose(found, np.mean(iterates, axis=0), rtol=1e-4, atol=1e-6)
    assert np.abs(found - trace[-1].state.parameters["output"]["kernel"]).max() > 1e-4
    with pytest.raises(UserError, match="a schedule-free optimizer evaluates other parameters"):
        run(config, algorithm=LocalSGD(replicas=2))


# A function of the learning rate ------------------------------------------------------------------


def heavy_ball(learning_rate=0.5, decay=0.9):
    only_w = {"w": True, "b": False}  # a mask of the user's own tree
    return optax.chain(optax.masked(optax.trace(decay), only_w), optax.sgd(learning_rate))


def linear_loss(weights, x):
    return jnp.mean(x @ weights["w"] + weights["b"])


def test_a_function_of_the_rate_gets_the_schedule_and_the_clipping() -> None:
    x, weights = np.float32([[2, 2]] * 8), {"w": np.zeros(2, "f4"), "b": np.zeros((), "f4")}
    settings = {"optimizer.schedule": "linear", "clip": 1.5}
    settings["optimizer.arguments"] = {"decay": 0.25}
    experiment = Experiment.from_loss(linear_loss, weights, x, optimizer=heavy_ball, **settings)
    stepper = Stepper(experiment, steps=2)
    assert [stepper.step(x)["learning_rate"] for _ in range(2)] == [0.5, 0.25]
    # The gradient (2, 2, 1) has the norm 3, so clipping halves it. Only w has momentum.
    trained = stepper.trees().parameters
    assert trained["w"] == pytest.approx([-0.5 - 0.25 * 1.25] * 2)
    assert trained["b"] == pytest.approx(-0.5 * (0.5 + 0.25))
    stored = Experiment(optimizer=experiment.optimizer)
    assert Experiment.from_json(stored.to_json(), lambda _: heavy_ball) == stored


@pytest.mark.parametrize(
    ("function", "name", "fix"),
    [
        (adam_with_a_known_rate, "learning_rate", "take `learning_rate` in the place of `steps`"),
        (heavy_ball, "decay", '{"optimizer.arguments": {"decay": ...}}'),
    ],
)
def test_a_setting_that_a_function_hides_names_the_way_to_it(function, name, fix) -> None:
    experiment = Experiment(optimizer=function)
    for change in (
        lambda: experiment.replace({name: 0.1}),
        lambda: experiment.replace({f"optimizer.{name}": 0.1}),
        lambda: override(experiment, [f"--optimizer.{name}", "0.1"], "research sweep"),
    ):
        with pytest.raises(UserError, match=re.escape(fix)):
            change()
