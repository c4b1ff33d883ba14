"""Law 3: models one to a device, one after another on a device, or side by side, are the same.

Here for one algorithm of each family. `test_layout.py` compares two of the three for every one.
"""

from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest

from research.experiment import MeshConfig
from tests.laws.algorithms import EXAMPLES, Row, over_algorithms
from tests.laws.models import SMALL
from tests.laws.run import RELATIVE, Run, difference

MODELS = 4
WITH_SCHEDULES = {
    name: row
    for name, row in EXAMPLES.items()
    if "schedule" in {field.name for field in fields(row.algorithm)}
}


@pytest.mark.ci_cases("diloco")
@pytest.mark.quick_cases
@over_algorithms(WITH_SCHEDULES)
def test_a_schedule_changes_nothing(row: Row) -> None:
    """With two models a device, every choice of `--algorithm.schedule auto` equals one a device."""
    case = SMALL[row.case]
    assert case.model.dropout > 0  # draws are those of a model, wherever it is
    algorithm = replace(row.with_models(MODELS), schedule="auto")
    first = Run(case, MeshConfig(replica=MODELS), algorithm)
    initial = first.init()
    trace = first.trace(initial, 5)
    losses = [step.loss for step in trace]
    assert max(losses) - min(losses) > 1e-3  # training changed something

    on_half = MeshConfig(replica=MODELS // 2)
    per_device = Run(case, on_half, algorithm).engine.models_per_device
    schedules = algorithm.schedules(per_device)
    assert {"scan", "vmap"} <= set(schedules)
    for name, scheduled in schedules.items():
        its_trace = Run(case, on_half, scheduled).trace(initial, 5)
        its_losses = [step.loss for step in its_trace]
        if row.rounds:  # tolerance and reason are those of test_layout.py
            assert its_losses == pytest.approx(losses, rel=1e-3), name
            continue
        # Side by side, products are of more rows at once, and sums are taken in another order.
        assert its_losses == pytest.approx(losses, rel=RELATIVE), name
        problem = difference(its_trace[-1:], trace[-1:], arrays=RELATIVE, floor=1e-3)
        assert not problem, f"{name}: {problem}"


# Several processes ----------------------------------------------------------------------------


def in_two_processes(
    words: list[Any], config: Path, tmp_path: Path, research: Any, losses: Any
) -> tuple[Path, Path]:
    """Returns the folders of a run by one process with 2 devices, and by two with one each, after
    their losses were compared."""
    one, two = tmp_path / "one", tmp_path / "two"
    research("train", config, "--cpu-devices", 2, *words, "--run.directory", one)
    launch = ["launch", "--processes", 2, "--", "train", config, "--cpu-devices", 1]
    research(*launch, *words, "--run.directory", two)
    assert losses(two) == pytest.approx(losses(one), rel=RELATIVE)
    return one, two


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.parametrize(
    "algorithm",
    [
        "diloco --algorithm.period 2 --algorithm.exchange bfloat16",
        "dc-asgd --algorithm.durations exponential",  # in the same virtual time
    ],
)
def test_two_processes_hold_the_models_of_one(
    algorithm: str, config: Path, tmp_path: Path, research: Any, losses: Any
) -> None:
    words = ["--mesh.replica", 2, "--mesh.data", 1, "--run.steps", 6]
    words += ["--algorithm", *algorithm.split()]
    in_two_processes(words, config, tmp_path, research, losses)


@pytest.mark.exhaustive
@pytest.mark.distributed
@pytest.mark.parametrize("axis", ["replica", "data"])
def test_two_processes_hold_the_members_of_one_ensemble(
    axis: str, config: Path, tmp_path: Path, research: Any, losses: Any, metrics: Any
) -> None:
    """A member each, or half of the batch of both; and what they predict together."""
    words = ["--mesh.replica", 1, "--mesh.data", 1, f"--mesh.{axis}", 2, "--run.steps", 4]
    words += ["--algorithm", "deep-ensemble", "--algorithm.members", 2]
    one, two = in_two_processes(words, config, tmp_path, research, losses)
    last, wanted = metrics(two)[-1], metrics(one)[-1]
    assert last["validation_loss"] == pytest.approx(wanted["validation_loss"], rel=RELATIVE)
    assert last["loss_highest"] > last["loss_lowest"]
    if axis == "replica":
        words = ["--cpu-devices", 2, "--prompt", "Permission", "--tokens", 20]
        text, expected = (research("sample", run, *words).stdout for run in (two, one))
        assert text == expected
        assert text.startswith("Permission") and len(text) == len("Permission\n") + 20
