"""Ensembles train and predict like the outside code, from the same members and batches.

The tolerances allow for rounding in six steps in float32, with numbers near 1.
"""

import numpy as np
import pytest

import research
from research import SGD
from research.algorithms import BatchEnsemble, DeepEnsemble
from research.runs.loop.probe import by_name
from tests.outside_code.stepping import CLASSES, filled, stepper_for, take_steps
from tests.outside_code.stored import assert_differs, assert_same, numbers


def test_batch_ensemble_trains_all_parts_like_edward2():
    case = numbers("batch-ensemble")
    optimizer = SGD(**case["settings"]["optimizer"])
    stepper = stepper_for(case, BatchEnsemble(members=3), optimizer, batch=2)
    parameters = filled(stepper.state.parameters, case["parameters"])
    stepper.state = stepper.state._replace(parameters=parameters)
    take_steps(stepper, case)
    assert_same("batch-ensemble", dict(by_name(stepper.state.parameters)), case["outputs"])
    for name, first in case["parameters"].items():  # W, r, s and the biases have all moved
        assert_differs("batch-ensemble", first, case["outputs"][name])


@pytest.mark.exhaustive
def test_a_deep_ensemble_has_the_scores_of_uncertainty_baselines(tmp_path):
    case = numbers("deep-ensemble")
    test = np.float32(case["test_inputs"]), np.array(case["test_targets"])
    algorithm = DeepEnsemble(members=3, ood_data="none")
    stepper = stepper_for(case, algorithm, SGD(**case["settings"]["optimizer"]), 2, test=test)
    members = stepper.state.members
    members = members._replace(parameters=filled(members.parameters, case["parameters"]))
    stepper.state = stepper.state._replace(members=members)
    take_steps(stepper, case)
    rows = research.evaluate(stepper.save(tmp_path / "run").path)["ensemble"]["combinations"]

    def scores(combination):
        member, ensemble = rows["average member"], rows[combination]
        return {
            "loss": member["nll"],
            "sparse_categorical_accuracy": 1 - member["error"],
            "probabilistic_log_likelihood": -ensemble["nll"],
            "probabilistic_accuracy": 1 - ensemble["error"],
            "brier_score": ensemble["brier"] / CLASSES,  # theirs is a mean over classes
            "ece": ensemble["ece"],
        }

    assert_same("deep-ensemble", scores("mean"), case["outputs"])
    assert_differs("deep-ensemble", scores("product"), case["outputs"])
