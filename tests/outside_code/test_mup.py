"""Runs with μP have the losses of the authors' code, whose models have explicit multipliers.

Both sides start from `wave`, and ours multiplies it by the constants that its weights absorb. The
tolerance allows for rounding in float32.
"""

import math

import jax
import numpy as np
import pytest

import research
from research import ArraysConfig, Experiment, MuP, Stepper
from research.optimizers.groups import name_of
from tests.outside_code.stored import assert_differs, assert_same, numbers


def wave(name, shape):
    """Returns the initial entries of a weight, which need no file."""
    entries = np.sin(np.arange(math.prod(shape)) ** 2 + sum(name.encode())).reshape(shape)
    return np.float32(1 + entries / 4 if name.endswith("scale") else entries / 2)


def losses(experiment, case, multipliers):
    """Returns the loss of each step on the stored batch."""
    examples = np.array(case["inputs"], case["dtype"]), np.array(case["targets"], "int32")
    held_out = examples[0], (examples[1] + 1) % 5
    data = ArraysConfig(examples, validation=held_out, classes=5, batch=len(examples[0]))
    stepper = Stepper(experiment.replace(data=data, mesh={"data": 1}))

    def initial(path, weight):
        return wave(name_of(path), weight.shape) * np.float32(multipliers.get(name_of(path), 1))

    parameters = jax.tree.map_with_path(initial, stepper.state.parameters)
    stepper.state = stepper.state._replace(parameters=parameters)
    return [stepper.step()["loss"] for _ in case["losses"]]


SETTINGS = {"learning_rate": 0.05, "weight_decay": 0.5, "schedule": "constant", "clip": None}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "optimizer"),
    [("mup", research.AdamW(**SETTINGS)), ("mup.sgd", research.SGD(momentum=0.9, **SETTINGS))],
)
def test_a_perceptron_has_the_losses_of_the_package_mup(name, optimizer):
    plain = Experiment(model=research.MLPConfig((8, 16), "tanh"), optimizer=optimizer)
    case, multipliers = numbers(name), {"output/kernel": 1 / 4}
    with_mup = plain.replace(mup=MuP(base={"widths": 2}))
    assert_same(name, losses(with_mup, case, multipliers), case["losses"])
    if name == "mup":
        assert_differs(name, losses(plain, case, multipliers), case["losses"])


@pytest.mark.exhaustive
def test_our_transformer_has_the_losses_of_completep():
    # The base model's heads have the width 1, at which our scale of attention is the authors' 1/d.
    experiment = Experiment(
        model=research.TransformerConfig(layers=3, width=8, heads=2, activation="gelu_exact"),
        optimizer=research.AdamW(epsilon=1e-12, **SETTINGS),
        mup=MuP(base={"width": 2, "layers": 1}),
    )
    multipliers = {"final_norm/scale": 1 / 4, "blocks/attention/query/kernel": 1 / 2}
    multipliers |= {"blocks/attention/output/kernel": 1 / 3, "blocks/mlp/down/kernel": 1 / 3}
    case = numbers("mup.completep")
    assert_same("mup.completep", losses(experiment, case, multipliers), case["losses"])
