"""Federated algorithms and robust rules give the models of outside programs in every round.

Both sides compute in float32, with parameters below 4 and up to 60 local steps in a row. So the
tolerance is 5e-6, about 20 roundings. `secure-dp-sgd` has 2e-4: its noise is 0.05 % larger than the
authors' for the same multiplier, to cover its grid.
"""

from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import research
from research.base.user_code.modules import load_file
from tests.outside_code.clients import as_vector, part, states, stepper_of
from tests.outside_code.stored import assert_differs, assert_same, numbers

SERVERS = Path(__file__).parents[2] / "experiments/fedopt_2021/servers.py"
CONSTANT = {"schedule": "constant", "clip": None}


def server_models(stored, changes):
    return [as_vector(state.parameters) for state in states(stepper_of(stored, changes), stored)]


def bodies_and_heads(stored, changes):
    after = states(stepper_of(stored, changes), stored)
    return {
        "body": [as_vector(state.parameters)[:16] for state in after],
        "heads": [as_vector(state.clients, leading=(6,)) for state in after],
    }


def cluster_models(stored, changes):
    stepper, starts = stepper_of(stored, changes), np.float32(stored["starts"])
    parameters = jax.tree.map_with_path(
        lambda path, leaf: part(starts, [key.key for key in path]).reshape(leaf.shape),
        stepper.state.parameters,
    )
    stepper.state = stepper.state._replace(parameters=parameters)
    return [as_vector(state.parameters, leading=(3,)) for state in states(stepper, stored)]


def decaying_search(steps):
    """The optimizer of pFedMe's authors, which also decays biases."""
    return optax.chain(optax.add_decayed_weights(0.001), optax.sgd(0.1))


def settings_in_python(name):
    """Returns the settings of a comparison that JSON cannot hold."""
    if name == "pfedme":
        return {"optimizer": decaying_search, "optimizer.learning_rate": None}
    if name == "secure-dp-sgd":  # the stored numbers have the noise of a public seed
        return {"run.accept": "simulated-privacy"}
    if name == "fedavg.adam":
        adam = load_file(SERVERS).FedAdam(0.05, epsilon=0.001, **CONSTANT)
        return {"algorithm.server_optimizer": adam}
    if name == "fedavg.yogi":
        yogi = load_file(SERVERS).FedYogi(0.05, beta2=0.9, epsilon=0.001, **CONSTANT)
        return {"algorithm.server_optimizer": yogi}
    return {}


def ours(name, changes=None):
    compute = {"fedper": bodies_and_heads, "fedrep": bodies_and_heads, "ifca": cluster_models}
    changes = settings_in_python(name) | (changes or {})
    return compute.get(name, server_models)(numbers(name), changes)


def server(optimizer):
    return {"algorithm.server_optimizer": optimizer}


def stages(**stages):
    return {"algorithm.aggregate": {name.replace("_", "-"): stages[name] for name in stages}}


NEIGHBORS = {
    "fedavg": [{"algorithm.weighting": "uniform"}],
    "fedavg.adam": [server(research.Adam(0.05, epsilon=0.001, **CONSTANT))],
    "fedavg.yogi": [server(research.Yogi(0.05, beta2=0.9, epsilon=0.001, **CONSTANT))],
    "fedavg.adagrad": [{"algorithm.server_optimizer.epsilon": 1e-7}],
    "fedavg.momentum": [{"algorithm.server_optimizer.nesterov": True}],
    "fedprox": [{"algorithm.mu": 0.0}],
    "fedprox.authors": [{"algorithm.mu": 0.25}, {"algorithm.weighting": "uniform"}],
    "scaffold": [{"algorithm": "fedavg"}, {"algorithm.server_optimizer.learning_rate": 1.0}],
    "feddyn": [{"algorithm": "fedprox", "algorithm.alpha": None, "algorithm.mu": 0.4}],
    "fedcm": [{"algorithm": "fedavg", "algorithm.alpha": None, "optimizer.learning_rate": 0.06}],
    "fedper": [{"algorithm": "fedrep"}],
    "fedrep": [{"algorithm": "fedper"}, {"optimizer.momentum": 0.0}],
    "pfedme": [{"algorithm.search_from": "copy"}, {"algorithm.proximal_weight": 0.0}],
    "ifca": [{"algorithm.weighting": "examples"}],
    "fedbuff": [{"algorithm": "fedavg", "algorithm.concurrent_clients": None}],
    "secure-dp-sgd": [{"algorithm.min_survivors": 4}, {"algorithm.clip_norm": 1.0}],
    "median": [stages(trimmed_mean={"byzantine": 2}), {"algorithm.attack.count": 0}],
    "trimmed-mean": [stages(trimmed_mean={"byzantine": 1})],
    "median.mixing": [stages(median={"byzantine": 2})],
    "krum": [stages(krum={"byzantine": 1})],
    "multi-krum": [stages(multi_krum={"byzantine": 1})],
    "bulyan": [stages(trimmed_mean={"byzantine": 2})],
    "norm-clipping": [stages(norm_clipping={"radius": 100.0})],
    "bucketing": [stages(median={"byzantine": 2}), {"algorithm.client_momentum": 0.0}],
    "centered-clipping": [stages(bucketing={"groups": 6}, norm_clipping={"radius": 0.05})],
}
"""Every comparison, with changes that give a neighboring method or leave a term out."""

IN_CI = {
    *("fedavg", "fedavg.adam", "fedprox", "scaffold", "feddyn", "fedcm", "fedper", "fedrep"),
    *("pfedme", "fedbuff", "secure-dp-sgd", "median", "bucketing"),
}
"""Each comparison compiles a round, so CI has one for each experiment, and not all variants."""


@pytest.mark.ci_cases("fedprox")
@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=() if n in IN_CI else pytest.mark.exhaustive) for n in NEIGHBORS],
)
def test_every_round_gives_the_models_of_the_outside_code(name):
    assert_same(name, ours(name), numbers(name)["outputs"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", NEIGHBORS)
def test_a_neighboring_method_gives_other_models(name):
    for changes in NEIGHBORS[name]:
        assert_differs(name, ours(name, changes), numbers(name)["outputs"])
