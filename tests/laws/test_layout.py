"""Law 1: on every mesh, an algorithm computes what it computes on one device.

Here for every algorithm; `test_layout_of_models.py` has one model of every kind on every mesh.
"""

import json
import re
from collections.abc import Callable
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.algorithms import Algorithm
from research.experiment import MeshConfig
from research.tools.cli.main import main
from tests.laws.algorithms import Row, over_places
from tests.laws.run import RELATIVE, Run, difference

# Of the algorithms that round: measured 3e-4 of the losses, and 1 % of what training changed.
ROUNDED_LOSS, ROUNDED_CHANGE = 1e-3, 0.02


def norm(tree: Any) -> float:
    leaves = jax.tree.leaves(tree)
    return float(np.sqrt(sum(np.sum(leaf.astype(np.float64) ** 2) for leaf in leaves)))


def side_by_side(algorithm: Algorithm) -> Algorithm:
    """Returns the algorithm with all models of a device at once, if it has several there."""
    has_schedule = "schedule" in {field.name for field in fields(algorithm)}
    return replace(algorithm, **{"schedule": "vmap"} if has_schedule else {})


@pytest.mark.ci_cases(
    "synchronous-data2-fsdp2-tensor2",
    "diloco-replica2-fsdp2-tensor2",
    "async-sgd-replica2-fsdp2-tensor2",
    "deep-ensemble-replica2-fsdp2-tensor2",
    "fedavg-replica4-tensor2",
    "dp-sgd-data2-fsdp2-tensor2",
)
@pytest.mark.quick_cases
@over_places()
def test_an_algorithm_computes_the_same_on_a_mesh_and_on_one_device(
    row: Row, place: str, shared_run: Run
) -> None:
    assert_equal_on_one_device(row, shared_run)


def assert_equal_on_one_device(row: Row, here: Run) -> None:
    """Compares losses, and the state after every step: parameters, gradients, all that is kept.

    On the mesh, the models of a device learn one after another, and on one device side by side: so
    law 3 holds, too. `test_replica.py` has it alone.
    """
    # As a run that is resumed on one device: the settings that the mesh decided stay.
    resolved = here.setup.experiment.algorithm
    alone = Run(here.case, MeshConfig(), side_by_side(resolved))
    initial = alone.init()
    for leaf, other in zip(*map(jax.tree.leaves, (here.init(), initial)), strict=True):
        # The draws are the same bits; near 0 the functions that shape them cancel.
        np.testing.assert_allclose(leaf, other, rtol=1e-6, atol=1e-7)
    trace, expected = here.trace(initial), alone.trace(initial)

    losses, wanted = ([step.loss for step in steps] for steps in (trace, expected))
    assert max(wanted) - min(wanted) > 1e-3  # training changed something
    if row.rounds:
        assert losses == pytest.approx(wanted, rel=ROUNDED_LOSS)
        assert all(np.isfinite(norm(step.state)) for step in trace)
        after, there = trace[-1].state.parameters, expected[-1].state.parameters
        change = norm(jax.tree.map(np.subtract, there, initial.parameters))
        assert norm(jax.tree.map(np.subtract, after, there)) <= ROUNDED_CHANGE * change
    else:
        problem = difference(trace, expected)
        assert not problem, f"the mesh changes the result: {problem}"
        assert here.totals() == pytest.approx(alone.totals(), rel=RELATIVE)
    if row.gradients != "one":  # [models, ...]: each has data of its own
        apart = np.ptp(jax.tree.leaves(expected[0].gradients)[-1], axis=0).max()
        assert (apart > 1e-4) == (row.gradients == "own")


# Several processes ----------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_four_processes_learn_what_one_process_and_one_device_learn(
    config: Path, tmp_path: Path, research: Any, losses: Callable[[Path], dict[int, float]]
) -> None:
    mesh = ["--mesh.data", 2, "--mesh.fsdp", 2, "--mesh.tensor", 2]
    steps = ["--run.steps", 6]

    def directory(name: str) -> list[object]:
        return ["--run.directory", tmp_path / name]

    research("train", config, "--cpu-devices", 1, *steps, *directory("alone"))
    research("train", config, "--cpu-devices", 8, *mesh, *steps, *directory("one"))
    words = ["train", config, "--cpu-devices", 2, *mesh, *steps, *directory("four")]
    research("launch", "--processes", 4, "--", *words)
    alone, one, four = (losses(tmp_path / name) for name in ("alone", "one", "four"))
    assert len(alone) == 6
    assert one == pytest.approx(alone, rel=RELATIVE)
    assert four == pytest.approx(one, rel=RELATIVE)
    environment = json.loads((tmp_path / "four" / "environment.json").read_text())
    assert (environment["processes"], environment["devices"]) == (4, 8)


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--model.dropout 0.1", id="dropout"),
        *(
            pytest.param(options, marks=pytest.mark.exhaustive)
            for options in ("--optimizer.microbatches 2", "--model.experts 4 --run.log-layers True")
        ),
    ],
)
def test_two_processes_add_their_gradients_in_one_message(
    config, tmp_path, research, losses, options
):
    words = ["train", str(config), *options.split(), "--run.steps", "3", "--run.directory"]
    assert main([*words, str(tmp_path / "one"), "--mesh.data", "4", "--mesh.tensor", "2"]) == 0
    dump = f"{research.environment.get('XLA_FLAGS', '')} --xla_dump_to={tmp_path / 'programs'}"
    two = [*words, tmp_path / "two", "--mesh.data", 2, "--run.compilation-cache", False]
    research(
        "launch", "--processes", 2, "--", *two, XLA_FLAGS=f"{dump} --xla_dump_hlo_module_re=_step"
    )
    assert losses(tmp_path / "two") == pytest.approx(losses(tmp_path / "one"), rel=RELATIVE)
    program = min((tmp_path / "programs").glob("*after_optimizations.txt")).read_text()
    [results] = re.findall(r"= (.*) all-reduce\(", program)
    assert results.count("f32[") == 1
