"""Run folders that get lost, mixed up or moved: nothing is deleted, and no wrong state is taken."""

import json
import shutil
import threading
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import pytest

from research.base.paths import with_absolute_paths
from research.data.distillation import SoftLabels
from research.errors import UserError
from research.experiment import Experiment, RunConfig, TextConfig
from research.run_folder.storage.folder import RunFolder, create_default_folder
from research.run_folder.storage.ledger import Ledger
from research.run_folder.storage.saving.checkpoints import Checkpoints


def new_run(path: Path, *steps: int, value: float = 1.0) -> RunFolder:
    """Returns the folder of a run with checkpoints and metrics."""
    path.mkdir()
    folder = RunFolder(path)
    folder.metrics.write_text("".join(f'{{"step": {step}}}\n' for step in range(1, 10)))
    checkpoints = Checkpoints(folder.checkpoints, Ledger(5), identity=folder.identity())
    for step in steps:
        checkpoints.save(step, {"kernel": jnp.full(8, value)})
    checkpoints.wait()
    checkpoints.close()
    return folder


def restore(folder: RunFolder) -> tuple[int, Any]:
    checkpoints = Checkpoints(folder.checkpoints, identity=folder.identity())
    try:
        on_device = jax.sharding.SingleDeviceSharding(jax.devices()[0])
        shape = jax.ShapeDtypeStruct((8,), jnp.float32, sharding=on_device)
        return checkpoints.restore({"kernel": shape})
    finally:
        checkpoints.close()


# Checkpoints of other runs --------------------------------------------------------------------


def test_a_checkpoint_of_another_run_is_an_error(tmp_path: Path) -> None:
    """Although it has the same shapes. It is not deleted either."""
    run, other = new_run(tmp_path / "run", 3), new_run(tmp_path / "other", 6, value=2)
    shutil.copytree(other.checkpoints / "6", run.checkpoints / "6")
    with pytest.raises(UserError, match="checkpoints/6 is a checkpoint of another run: move it"):
        restore(run)
    shutil.move(run.checkpoints / "6", tmp_path / "moved")
    step, state = restore(run)
    assert step == 3 and state["kernel"][0] == 1


def test_a_checkpoint_with_the_name_of_another_step_is_an_error(tmp_path: Path) -> None:
    run = new_run(tmp_path / "run", 3, 6)
    (run.checkpoints / "6").rename(run.checkpoints / "9")
    with pytest.raises(UserError, match="checkpoints/9 was saved at step 6: rename it to 6"):
        restore(run)


def test_a_copy_of_a_run_keeps_its_checkpoints(tmp_path: Path) -> None:
    """Also a copy without hidden files, as `cp -r RUN/* COPY` makes it."""
    run = new_run(tmp_path / "run", 3)
    shutil.copytree(run.path, tmp_path / "copy", ignore=shutil.ignore_patterns(".*"))
    copy = RunFolder(tmp_path / "copy")
    assert copy.known_identity() == "" and restore(copy)[0] == 3
    assert copy.identity() == run.identity()


# Checkpoints that are gone --------------------------------------------------------------------


@pytest.mark.parametrize("is_mounted", [True, False])
def test_a_run_that_lost_its_checkpoints_keeps_its_metrics(
    tmp_path: Path, is_mounted: bool
) -> None:
    run = new_run(tmp_path / "run", 3, 6)
    shutil.rmtree(run.checkpoints)
    if is_mounted:
        run.checkpoints.mkdir()
    for _ in range(2):
        with pytest.raises(UserError, match=r"are gone: .* or move metrics\.jsonl out of"):
            run.check_restart()
    run.metrics.rename(tmp_path / "metrics.jsonl")  # on purpose, as the error says
    run.check_restart()
    run.metrics.write_text('{"step": 1}\n')  # killed again, before its first checkpoint
    run.check_restart()


def test_a_run_that_was_killed_in_its_first_save_starts_again(tmp_path: Path) -> None:
    run = new_run(tmp_path / "run", 3)
    (run.checkpoints / "3").rename(run.checkpoints / "3.orbax-checkpoint-tmp")
    run.check_restart()
    shutil.rmtree(run.checkpoints)
    run.check_restart()  # nothing was lost


def test_resume_without_checkpoints_is_refused(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: Any
) -> None:
    """And from another folder, `resume` finds data whose path was relative."""
    from research.tools.cli.main import main

    (tmp_path / "notes").mkdir()
    for name in "ab":
        shutil.copy(Path(__file__).parents[2] / "LICENSE", tmp_path / "notes" / f"{name}.txt")
    monkeypatch.chdir(tmp_path)
    words = ["--run.directory", "run", "--run.steps", "3", "--run.log-every", "1"]
    assert main(["train", str(config), *words, "--data.source", "notes/*.txt"]) == 0
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    assert main(["resume", "../run", "--run.steps", "4"]) == 0
    assert main(["evaluate", "../run"]) == 0
    content = json.loads((tmp_path / "run" / "config.json").read_text())
    assert content["data"]["source"] == str(tmp_path / "notes" / "*.txt")

    metrics = (tmp_path / "run" / "metrics.jsonl").read_bytes()
    assert metrics.count(b"\n") == 4
    shutil.rmtree(tmp_path / "run" / "checkpoints")
    assert "the checkpoints of ../run are gone" in mistake("resume", "../run", "--run.steps", 5)
    assert (tmp_path / "run" / "metrics.jsonl").read_bytes() == metrics


# Names and paths ------------------------------------------------------------------------------


def test_runs_of_the_same_second_get_different_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    folders: list[Path] = []
    threads = [
        threading.Thread(target=lambda: folders.append(create_default_folder("sweep")))
        for _ in range(32)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(folders)) == 32 == len(list((tmp_path / "runs").iterdir()))


def test_a_default_folder_that_cannot_be_created_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").touch()
    with pytest.raises(UserError, match="cannot create the run folder runs/x-"):
        create_default_folder("x")


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_the_processes_of_a_run_agree_on_its_folder(
    config: Path, tmp_path: Path, research: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    words = ["--cpu-devices", 1, "--mesh.data", 2, "--run.steps", 1]
    research("launch", "--processes", 2, "--", "train", config, *words)
    [folder] = (tmp_path / "runs").glob("*/")
    assert json.loads((folder / "environment.json").read_text())["processes"] == 2
    assert json.loads((folder / "config.json").read_text())["run"]["directory"] == str(folder)


def test_all_paths_of_a_config_become_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = tmp_path / "a[1]"  # brackets have a meaning in patterns
    here.mkdir()
    (here / "text.txt").touch()
    monkeypatch.chdir(here)
    monkeypatch.setenv("HOME", str(tmp_path))

    def source(text: str) -> str:
        return with_absolute_paths(TextConfig(text)).source

    assert source("text.txt") == str(here / "text.txt")
    assert source("~/notes") == str(tmp_path / "notes")
    assert source("**/*.txt") == f"{tmp_path}/a[[]1]/**/*.txt"
    for name in ("python_stdlib", "shakespeare_by_role", "tiny_shakespear"):
        assert source(name) == name
    experiment = Experiment(
        run=RunConfig(directory="runs/x", initialize_from="~/gpt2"),
        distillation=SoftLabels("../teacher"),
    )
    changed = with_absolute_paths(experiment)
    assert changed.run.directory == str(here / "runs" / "x")
    assert changed.run.initialize_from == str(tmp_path / "gpt2")
    assert changed.distillation is not None
    assert changed.distillation.teacher == str(here / "../teacher")
    assert with_absolute_paths(changed) == changed
    assert with_absolute_paths(Experiment()) == Experiment()
