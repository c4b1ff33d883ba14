"""Every replica ends with the parameters that its process has in the outside code.

The tolerances allow for rounding in a dozen steps in float32, with parameters near 1.
"""

from dataclasses import dataclass, replace

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import SGD, Adam, AdamW
from research.algorithms import ALGORITHMS, GradientAveraging, LocalSGD
from research.communication import Mean, PowerSGD, Sign
from research.runs.loop.probe import by_name
from research.tools.reproduction.definition import load_reproduction
from tests.outside_code.stepping import MLP, filled, stepper_for, take_steps
from tests.outside_code.stored import RECORDS, assert_differs, assert_same, numbers


class TwoMatrices(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(4, 6, use_bias=False, rngs=rngs)
        self.output = nnx.Linear(6, 4, use_bias=False, rngs=rngs)

    def __call__(self, inputs):
        return self.output(jnp.tanh(self.hidden(inputs)))


@dataclass(frozen=True)
class WithoutBiases:
    def build(self, specification, rngs):
        return TwoMatrices(rngs)


def ours(name, case):
    """Returns the algorithm and the optimizer with the stored settings."""
    settings = case["settings"]
    if name == "power-sgd":  # with the authors' momentum, which the paper's own setting has
        variants = load_reproduction(RECORDS.parent / "powersgd_2019/full.py").variants(False)
        optimizer = type(variants["SGD"].optimizer)(**settings["optimizer"])
        return GradientAveraging(exchange=PowerSGD(**settings["algorithm"])), optimizer
    optimizer = {"diloco": AdamW, "noloco": Adam, "sparta": Adam, "adasum": Adam}.get(name, SGD)
    if name == "sign":
        algorithm = GradientAveraging(exchange=Sign(), **settings["algorithm"])
    else:
        algorithm = ALGORITHMS[name](**settings["algorithm"])
    return algorithm, optimizer(**settings["optimizer"])


def trained(case, algorithm, optimizer, spread=False):
    """Returns the parameters of all replicas. If `spread`, each has a device of its own."""
    _, replicas, rows, _ = np.shape(case["inputs"])
    biases = case["parameters"].get("hidden/layer_0/bias")
    model = WithoutBiases() if biases is None else replace(MLP, widths=(len(biases),))
    algorithm = replace(algorithm, replicas=replicas)
    devices = replicas if spread else 1
    stepper = stepper_for(case, algorithm, optimizer, replicas * rows, model, devices)
    state = stepper.state.replicas
    parameters, exchange = filled(state.parameters, case["parameters"]), state.exchange
    if hasattr(exchange, "start"):
        exchange = exchange._replace(start=parameters)
    elif hasattr(exchange, "mass"):
        exchange = exchange._replace(mass=parameters)
    elif hasattr(exchange, "right"):
        right = {name: case["right"][name.replace(".", "/")] for name in exchange.right}
        exchange = exchange._replace(right=filled(exchange.right, right))
    state = state._replace(parameters=parameters, exchange=exchange)
    stepper.state = stepper.state._replace(replicas=state)
    take_steps(stepper, case)
    return dict(by_name(stepper.state.parameters))


# For each comparison, the algorithms that differ from it in one term.
NEIGHBORS = {
    "diloco": lambda a: [replace(a, outer_momentum=0.0), replace(a, outer_learning_rate=1.0)],
    "gradient-push": lambda a: [ALGORITHMS["decentralized-sgd"](graph="exponential")],
    "decentralized-sgd": lambda a: [replace(a, graph="complete"), ALGORITHMS["gradient-push"]()],
    "gradient-averaging": lambda a: [LocalSGD(period=2)],
    "power-sgd": lambda a: [replace(a, exchange=Mean()), replace(a, combines="steps")],
    "sign": lambda a: [replace(a, exchange=Mean()), replace(a, combines="gradients")],
    "local-sgd": lambda a: [replace(a, period=2), GradientAveraging()],
    "post-local-sgd": lambda a: [replace(a, first_local_step=1), GradientAveraging()],
    "slowmo": lambda a: [
        replace(a, slow_momentum=0.0),
        replace(a, slow_learning_rate=1.0),
        replace(a, optimizer_momentum="reset"),
    ],
    "noloco": lambda a: [replace(a, outer_momentum=0.0), replace(a, attraction=0.5)],
    "sparta": lambda a: [replace(a, period=2), LocalSGD(period=4)],
    "adasum": lambda a: [replace(a, combines="gradients"), GradientAveraging(combines="steps")],
    "demo": lambda a: [replace(a, momentum=0.0), replace(a, per_tile=3), replace(a, signs=False)],
}


@pytest.mark.ci_cases("gradient-averaging-False")
@pytest.mark.parametrize("spread", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("name", NEIGHBORS)
def test_replicas_end_as_in_the_outside_code(name, spread):
    case = numbers(name)
    assert_same(name, trained(case, *ours(name, case), spread), case["outputs"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", NEIGHBORS)
def test_a_neighboring_algorithm_ends_elsewhere(name):
    case = numbers(name)
    algorithm, optimizer = ours(name, case)
    for neighbor in NEIGHBORS[name](algorithm):
        assert_differs(name, trained(case, neighbor, optimizer), case["outputs"])


@pytest.mark.exhaustive
def test_the_momentum_of_powersgd_is_not_nesterovs():
    case = numbers("power-sgd")
    algorithm, _ = ours("power-sgd", case)
    nesterov = SGD(nesterov=True, **case["settings"]["optimizer"])
    assert_differs("power-sgd", trained(case, algorithm, nesterov), case["outputs"])
