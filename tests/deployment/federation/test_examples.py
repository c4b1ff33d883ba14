"""The examples of the documentation, with real data: owners get the bits of the simulation."""

import os
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from research.experiment import Experiment
from research.runs.preparation.prepare import prepare
from research.tools.example_sites import EXAMPLES

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from tests.deployment.federation.test_equality import deploy, run

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("optimized")]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "source", "limit"),
    [
        ("hospitals", "heart-4-hospitals", None),
        ("banks", "credit-default", 400),
        ("vehicles", "cifar10", 60),
    ],
)
def test_owners_learn_what_the_simulation_learns(
    name: str, source: str, limit: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not Path(os.environ.get("RESEARCH_DATA", ""), source).is_dir():
        pytest.skip(f"$RESEARCH_DATA has no {source}")
    folder = tmp_path / "examples" / name
    folder.mkdir(parents=True)
    EXAMPLES[name](folder, limit)
    monkeypatch.chdir(tmp_path)
    experiment = Experiment.load(Path(name))
    simulated = prepare(experiment, experiment.mesh.build(jax.devices()[:1]))
    state, metrics, _ = run(simulated.training, simulated.mesh)  # type: ignore[arg-type]
    assert metrics[-1]["loss"] < metrics[0]["loss"]

    files = sorted(path for path in folder.iterdir() if path.stem != "all")
    names = tuple(path.stem for path in files)
    training, _, mesh = deploy(experiment, SimpleNamespace(files=files), names, tmp_path)
    deployed, _, _ = run(training, mesh)
    jax.tree.map(np.testing.assert_array_equal, deployed.parameters, state.parameters)
