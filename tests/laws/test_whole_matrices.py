"""Laws 1, 2 and 4 for optimizers that need whole matrices, which the layout splits."""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import pytest

from research.algorithms import Algorithm, DiLoCo, Synchronous
from research.cost.expected_communication import expected, expected_of_matrices, traffic
from research.cost.step import Step
from research.experiment import MeshConfig, PipelineConfig
from research.optimizers import SOAP, Muon, ScheduledOptimizer, Shampoo
from research.parallel.compiling.collectives import collectives
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.laws.models import SMALL
from tests.laws.run import Run
from tests.laws.test_communication_of_models import assert_as_stated

pytestmark = pytest.mark.exhaustive

OPTIMIZERS: dict[str, ScheduledOptimizer] = {
    "muon": Muon(learning_rate=0.01, schedule="constant", weight_decay=0.1),
    "soap": SOAP(learning_rate=0.01, schedule="constant", period=1),
    "shampoo": Shampoo(learning_rate=0.01, schedule="constant", period=2),
}


class Place(NamedTuple):
    """A mesh, and an algorithm that uses it."""

    mesh: MeshConfig
    microbatches: int = 1
    schedule: str = ""
    algorithm: Algorithm = Synchronous()


# The model has 4 layers. So its matrices have owners on 4 devices, and are gathered on 8.
MODEL = SMALL["text"].with_model(layers=4)
PLACES = {
    "fsdp8": Place(MeshConfig(data=1, fsdp=8)),
    "data2-fsdp2-tensor2": Place(MeshConfig(data=2, fsdp=2, tensor=2)),
    "stage2-fsdp2-tensor2": Place(MeshConfig(stage=2, data=1, fsdp=2, tensor=2), 4, "1f1b"),
}
REPLICAS = Place(
    MeshConfig(replica=2, data=1, fsdp=2, tensor=2), algorithm=DiLoCo(replicas=2, period=2)
)
ROWS = [
    ("muon", "fsdp8"),
    ("muon", "data2-fsdp2-tensor2"),
    ("muon", "stage2-fsdp2-tensor2"),
    ("soap", "data2-fsdp2-tensor2"),
    ("shampoo", "data2-fsdp2-tensor2"),
]


def pipeline_of(place: Place) -> PipelineConfig:
    return PipelineConfig(place.schedule) if place.schedule else PipelineConfig()  # type: ignore[arg-type]


def run(name: str, place: Place) -> Run:
    """Returns the run of an optimizer at a place.

    With Muon, layers outweigh the embedding, which a pipeline gathers once with JAX 0.12, and in
    every phase before. SOAP and Shampoo would take too long with such large matrices.
    """
    model = MODEL.with_model(hidden=512) if name == "muon" else MODEL
    case = replace(model, optimizer=OPTIMIZERS[name])  # type: ignore[arg-type]
    return Run(case, place.mesh, place.algorithm, place.microbatches, pipeline_of(place))


def check_losses(name: str, place: Place) -> None:
    """Checks that the losses at a place are those of one device."""
    alone = run(name, place._replace(mesh=MeshConfig(), microbatches=1, schedule=""))
    here = run(name, place)
    losses, expected = ([step.loss for step in each.trace(each.init())] for each in (here, alone))
    assert max(expected) - min(expected) > 0.1  # training changed something
    # Measured: 4e-7. Newton-Schulz steps and eigenvectors enlarge the rounding of small numbers.
    assert losses[:3] == pytest.approx(expected[:3], rel=1e-5)
    # On one device, a change of the weights' last bit moves the fourth loss of SOAP by up to 9e-5,
    # and that of Shampoo by 6e-5 (6 random changes each).
    assert losses[3:] == pytest.approx(expected[3:], rel=1e-5 if name == "muon" else 4e-4)


@pytest.mark.parametrize(("name", "place"), ROWS)
def test_losses_on_a_mesh_equal_those_on_one_device(name: str, place: str) -> None:
    check_losses(name, PLACES[place])


def test_every_replica_has_its_own_matrices() -> None:
    check_losses("muon", REPLICAS)


@pytest.mark.parametrize(("name", "place"), ROWS)
def test_a_step_sends_what_theory_states(name: str, place: str) -> None:
    here = run(name, PLACES[place])
    step = Step.of(here.engine, here.case.model, here.case.data.batch, pipeline_of(PLACES[place]))
    found = collectives(here.trained_program(), step.mesh)
    assert sum(row.wire for row in expected_of_matrices(step)) > 1e4
    assert_as_stated(list(traffic(found, expected(step))))


def test_a_run_continues_bit_for_bit_with_the_matrices_of_its_owners(tmp_path: Path) -> None:
    before, after = (run("soap", PLACES["data2-fsdp2-tensor2"]) for _ in range(2))
    whole = before.trace(before.init(), 4)
    with jax.set_mesh(before.mesh):
        checkpoints = Checkpoints(tmp_path / "checkpoints")
        checkpoints.save(2, jax.device_put(whole[1].state, before.engine.shardings))
        checkpoints.wait()
    with jax.set_mesh(after.mesh):
        _, restored = checkpoints.restore(after.engine.abstract_state)
        checkpoints.close()
    left = restored.optimizer[1].inner_states["matrix"].inner_state[0].at_owners.left
    assert left["blocks"]["mlp"]["up"]["kernel"].sharding.spec[0] == ("fsdp", "tensor")
    for here, there in zip(after.trace(restored, 2, first=2), whole[2:], strict=True):
        assert here.loss == there.loss
        jax.tree.map(np.testing.assert_array_equal, here.state, there.state)
