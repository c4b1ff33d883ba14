"""Law 4 for privacy: clipping, sampling and noise add nothing to what is sent."""

from collections import Counter
from typing import Any, NamedTuple

import pytest

from research.algorithms import DPFTRL, DPSGD, Algorithm, ClientPrivacy, FedAvg
from research.cost.expected_communication import STATISTICS
from research.data import IID
from research.experiment import MeshConfig
from research.parallel.compiling.collectives import Collective, collectives
from research.parallel.spmd.layout import bytes_per_device
from tests.laws.models import MODELS, SMALL
from tests.laws.run import Run


class Place(NamedTuple):
    """A model, a private algorithm, and where it is computed."""

    model: str
    mesh: MeshConfig
    algorithm: Algorithm


NOISE: dict[str, Any] = {"noise_multiplier": 1.0, "seed": 1}
PLACES = {
    "data8-ghost": Place(
        "mlp", MeshConfig(data=8), DPSGD(**NOISE, norm_method="ghost", microbatch=2)
    ),
    "data8-in-turn": Place("mlp", MeshConfig(data=8), DPFTRL(**NOISE, bands=3, microbatch=1)),
    "fsdp8-ghost": Place("cnn", MeshConfig(data=1, fsdp=8), DPSGD(**NOISE, norm_method="ghost")),
}


def sent(run: Run) -> list[Collective]:
    return collectives(run.program(), dict(run.mesh.shape))


@pytest.mark.ci_cases("data8-in-turn")
@pytest.mark.parametrize("name", PLACES)
def test_a_private_step_sends_what_the_plain_one_sends(name: str) -> None:
    """Or less: bytes by kind and axes. Gradients go over `data` once, after all microbatches."""
    where = PLACES[name]
    run = Run(MODELS[where.model], where.mesh, where.algorithm)
    found = sent(run)
    if where.mesh.data > 1:
        assert run.engine.microbatches > 1
        [gradients] = [each for each in found if each.payload > 64]
        assert (gradients.kind, gradients.axes, gradients.calls) == ("all-reduce", ("data",), 1)
        assert gradients.is_certain and not gradients.branches
        whole = bytes_per_device(run.engine.abstract_state.parameters)
        assert whole <= gradients.payload <= whole + 64
        return
    ours, plain = Counter[Any](), Counter[Any]()
    for total, messages in ((ours, found), (plain, sent(Run(run.case, where.mesh)))):
        for message in messages:
            total[message.kind, message.axes] += message.total
    assert sum(ours.values()) > 1e5
    for key, wire in ours.items():
        assert wire <= 1.05 * plain[key] + STATISTICS, key


def test_a_private_round_sends_what_clients_do_and_no_noise() -> None:
    """Over `replica` as many numbers as there are parameters, once, and sums for the metrics."""
    algorithm = FedAvg(
        partition=IID(num_clients=12),
        clients_per_round=4,
        sampling="poisson",
        weighting="uniform",
        privacy=ClientPrivacy(epsilon=1e3, delta=1e-3, noise_multiplier=1.0, seed=1),
    )
    run = Run(SMALL["clients"], MeshConfig(replica=2), algorithm)
    found = sent(run)
    assert {(each.kind, each.axes) for each in found} == {("all-reduce", ("replica",))}
    parameters = bytes_per_device(run.engine.abstract_state.parameters)
    assert parameters <= sum(each.payload * each.calls for each in found) <= parameters + 64
