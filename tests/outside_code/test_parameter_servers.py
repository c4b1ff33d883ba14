"""A server ends with the parameters of the outside code, when gradients arrive in the same order.

The tolerances allow for rounding in ten steps in float32, with parameters near 1.
"""

import pytest

from research import SGD
from research.algorithms import ALGORITHMS, ConstantDurations
from research.runs.loop.probe import by_name
from tests.outside_code.stepping import filled, stepper_for, take_steps
from tests.outside_code.stored import assert_differs, assert_same, numbers

# For each comparison, the name and the settings of a neighboring algorithm.
NEIGHBORS = {
    "async-sgd": ("staleness-aware-sgd", {}),
    "staleness-aware-sgd": ("async-sgd", {}),
    "dc-asgd": ("async-sgd", {}),
    "dc-asgd.adaptive": ("dc-asgd", {"compensation": 0.5, "compensation_decay": 0.9}),
}


def trained(case, method, settings):
    """Returns the server's parameters. The third worker is slow, so that the staleness varies."""
    durations = ConstantDurations(slow_factor=case["settings"]["slow_factor"])
    algorithm = ALGORITHMS[method](workers=3, durations=durations, **settings)
    stepper = stepper_for(case, algorithm, SGD(**case["settings"]["optimizer"]), batch=2)
    state = stepper.state
    stepper.state = state._replace(
        parameters=filled(state.parameters, case["parameters"]),
        fetched=filled(state.fetched, case["parameters"]),
    )
    take_steps(stepper, case)
    return dict(by_name(stepper.state.parameters))


@pytest.mark.ci_cases("dc-asgd")
@pytest.mark.parametrize("name", NEIGHBORS)
def test_the_server_ends_as_in_the_outside_code(name):
    case = numbers(name)
    parameters = trained(case, name.split(".")[0], case["settings"]["algorithm"])
    assert_same(name, parameters, case["outputs"])
    if name == "dc-asgd.adaptive":  # the departure that the docstring states
        assert_differs(name, parameters, case["with_a_mean_square_for_each_worker"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", NEIGHBORS)
def test_a_neighboring_algorithm_ends_elsewhere(name):
    case = numbers(name)
    assert_differs(name, trained(case, *NEIGHBORS[name]), case["outputs"])
