"""The optimizer of `goyal_2017` and the noise scale of `mccandlish_2018` match the outside code.

The tolerances allow for rounding in float32: in 483 steps with momentum, and in a ratio near 10
whose terms the outside code gets by subtracting squared norms.
"""

from dataclasses import replace

import numpy as np
import pytest

import research
from research import ArraysConfig, MeshConfig, Stepper
from research.runs.loop.probe import by_name
from research.tools.reproduction.definition import load_reproduction
from tests.outside_code.stepping import CLASSES, MLP, filled
from tests.outside_code.stored import RECORDS, assert_same, largest_difference, numbers, record


class Repeated:
    """A stream of the stored examples, which a run reads in their order."""

    def __init__(self, inputs, targets):
        self.inputs, self.targets = inputs, targets

    def __iter__(self):
        while True:
            yield from zip(self.inputs, self.targets, strict=True)


def stepper_of(experiment, case, devices=1, **settings):
    """Returns a stepper for a variant of an experiment, with the stored model and batches."""
    variants = load_reproduction(RECORDS.parent / experiment / "experiment.py").variants(False)
    examples = np.concatenate(case["inputs"], dtype=np.float32), np.concatenate(case["targets"])
    batch = len(case["targets"][0])
    held_out = examples[0] + 1, examples[1]
    data = ArraysConfig(Repeated(*examples), validation=held_out, classes=CLASSES, batch=batch)
    variant, mesh = variants[case["settings"]["variant"]], MeshConfig(data=devices)
    stepper = Stepper(replace(variant, model=MLP, data=data, mesh=mesh), **settings)
    parameters = filled(stepper.state.parameters, case["parameters"])
    stepper.state = stepper.state._replace(parameters=parameters)
    return stepper


@pytest.mark.exhaustive
def test_the_optimizer_of_goyal_trains_like_pycls():
    case = numbers("sgd")
    stepper = stepper_of("goyal_2017", case, devices=2)
    for _ in range(stepper.experiment.run.steps):
        stepper.step()
    ours = dict(by_name(stepper.state.parameters))
    assert_same("sgd", ours, case["outputs"])
    # The departures that the experiment's page states.
    for other, stated in {"with_bias_decay": 0.0244, "without_rounding": 0.0087}.items():
        difference = largest_difference(ours, case[f"outputs_{other}"])
        assert difference == pytest.approx(stated, abs=record("sgd")["tolerance"])


@pytest.mark.exhaustive
def test_a_run_logs_the_noise_scale_of_k_diffusion(tmp_path):
    name = "gradient_noise_scale"
    case = numbers(name)
    stepper = stepper_of("mccandlish_2018", case, steps=len(case["inputs"]))
    run = research.resume(stepper.save(tmp_path / "run").path)
    assert_same(name, run.metrics[name][1:], case["outputs"])  # it needs two batches
