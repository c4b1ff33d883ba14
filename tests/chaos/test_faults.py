"""Failures on one machine: the run ends with the same losses as a run without failures."""

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from research.run_folder.storage.memory.snapshot_files import complete_snapshots, list_files

pytestmark = pytest.mark.distributed

TOLERANCES = {"rel": 2e-4, "abs": 2e-4}
"""For another mesh: it sums in another order, and the differences grow over 400 steps."""

SNAPSHOT_EVERY = 10
"""Steps between two snapshots in the config of these tests."""

BY_TIME = "--run.snapshot-every", "None", "--run.snapshot-seconds", 0.05


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.exhaustive
def test_killed_and_hung_processes_do_not_change_losses_on_the_same_mesh(
    elastic: Any, undisturbed: list[float]
) -> None:
    """Kills the last process, then the first, and stops another. They are replaced at once."""
    run = elastic("--return-seconds", 0, "--hang-seconds", 3)
    os.kill(run.reaches(35)[2], signal.SIGKILL)
    os.kill(run.reaches(115, generation=2)[0], signal.SIGKILL)
    os.kill(run.reaches(230, generation=3)[1], signal.SIGSTOP)
    output = run.end()
    assert run.losses() == undisturbed
    first, second, third, last = run.generations()
    assert "process 2" in first["cause"] and "SIGKILL" in first["cause"]
    assert "process 0" in second["cause"] and "SIGKILL" in second["cause"]
    assert "process 1 is stopped by a signal; a step waits for others in " in third["cause"]
    assert "all-reduce over data" in third["cause"]
    assert [g["processes"] for g in run.generations()] == [3] * 4
    assert all(
        g["lost"] <= SNAPSHOT_EVERY and g["source"] == "snapshot" for g in (second, third, last)
    )
    lost = sum(g["lost"] for g in run.generations())
    assert f"4 generations, {lost} steps lost and repeated" in output
    # The other two wrote their stacks, which show the collective of the step.
    stacks = [run.folder / "stacks" / f"generation-3-process-{rank}.txt" for rank in (0, 2)]
    assert all("research/runs/loop/loop.py" in path.read_text() for path in stacks)
    # A finished run leaves no files in memory.
    assert not run.memory().exists()


@pytest.mark.exhaustive
def test_timed_snapshots_do_not_change_losses(elastic: Any, undisturbed: list[float]) -> None:
    """Without checkpoints, only a snapshot keeps the run from starting again."""
    run = elastic("--return-seconds", 0, more=(*BY_TIME, "--run.checkpoint-every", 0))
    workers = run.reaches(50)
    run.wait(lambda: any(run.memory().glob("*.snapshot")))
    os.kill(workers[0], signal.SIGKILL)
    assert "a failure costs the steps since the last snapshot" in run.end()
    assert run.losses() == undisturbed
    assert run.generations()[1]["source"] == "snapshot"
    assert not run.memory().exists()


@pytest.mark.exhaustive
def test_a_smaller_mesh_continues_and_a_killed_supervisor_loses_no_step(
    elastic: Any, undisturbed: list[float]
) -> None:
    run = elastic("--return-seconds", 1000)
    os.kill(run.reaches(50)[1], signal.SIGKILL)
    workers = run.reaches(120, generation=2)
    assert len(workers) == 2
    os.kill(run.process.pid, signal.SIGKILL)
    run.process.wait()
    # Without a supervisor, the workers save and exit by themselves.
    run.wait(lambda: not any(is_running(pid) for pid in workers.values()))
    saved = [int(path.name) for path in (run.folder / "checkpoints").glob("[0-9]*")]
    steps = len(run.losses())
    assert max(saved) == steps >= 120
    resumed = elastic(resume=True)
    assert f"restored step {steps}" in resumed.end()
    meshes = [(g["launch"], g["mesh"]) for g in resumed.generations()]
    assert meshes == [(1, "data 3"), (1, "data 2"), (2, "data 3")]
    assert resumed.losses() == pytest.approx(undisturbed, **TOLERANCES)


@pytest.mark.exhaustive
def test_sigterm_saves_at_one_step_and_asks_for_a_restart(elastic: Any) -> None:
    """SIGTERM reaches every process of the job, as under SLURM."""
    sharded = "--mesh.data", 1, "--mesh.fsdp", -1
    run = elastic(more=("--run.steps", 100_000, "--run.checkpoint-every", 0, *sharded, *BY_TIME))
    run.reaches(40)
    run.wait(lambda: complete_snapshots(list_files(run.memory())))  # all have chosen one step
    for pid in [*run.children(), run.process.pid]:
        os.kill(pid, signal.SIGTERM)
    output = run.end(status=75)
    step = len(run.losses())
    assert f"SIGTERM: saved at step {step} of 100000" in output
    assert [int(path.name) for path in (run.folder / "checkpoints").glob("[0-9]*")] == [step]
    assert json.loads((run.folder / "generations.jsonl").read_text())["cause"] == "SIGTERM"
