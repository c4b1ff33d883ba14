"""Every run has an id of its own that the real client of Weights & Biases accepts."""

import pytest

from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.metrics import wandb_id
from research.runs.migrations.earlier_behavior import keep_name_as_id
from research.runs.train import resume
from tests.releases.stored import edit, unpack, use_one_device, with_run

NAMES = ("seed-0", "learning-rate-1e-3,seed-0", "12:30 #1?", "it's; ", "größe", "x" * 200)


@pytest.fixture
def wandb(monkeypatch, tmp_path):
    """The client, offline."""
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("WANDB_CONSOLE", "off")
    # Its monitor of the machine would look for the metadata services of clouds.
    for part in ("STATS", "META", "MACHINE_INFO"):
        monkeypatch.setenv(f"WANDB_X_DISABLE_{part}", "true")
    for folder in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{folder}_DIR", str(tmp_path / folder))
    client = pytest.importorskip("wandb")
    yield client
    client.teardown()


def test_ids_are_valid_unique_and_stable(wandb, tmp_path):
    folders = [tmp_path / sweep / name for sweep in ("small", "large") for name in NAMES]
    for folder in folders:
        folder.mkdir(parents=True)
    ids = [wandb.Settings(run_id=wandb_id(folder)).run_id for folder in folders]
    assert len(set(ids)) == len(ids) and max(map(len, ids)) <= 64
    assert ids == [wandb_id(folder) for folder in folders]
    for folder, new in zip(folders, ids, strict=True):
        keep_name_as_id(RunFolder(folder))
        try:
            expected = wandb.Settings(run_id=folder.name).run_id
        except wandb.errors.UsageError:
            expected = new
        assert wandb_id(folder) == expected


def test_a_run_of_a_release_keeps_its_id_unless_it_is_renamed(wandb, tmp_path, monkeypatch):
    use_one_device(monkeypatch)
    unpack("3891d6e", tmp_path)
    run = tmp_path / "runs/csv"
    edit(run / "config.json", lambda config: config["run"].update(wandb_project="project"))
    resume(run, with_run(steps=3))
    assert wandb_id(run) == "csv"
    run = run.rename(run.with_name("rate-1,seed-0"))
    resume(run, with_run(steps=4))
    ids = {file.stem.removeprefix("run-") for file in run.glob("wandb/offline-*/*.wandb")}
    assert ids == {"csv", f"rate-1-seed-0-{RunFolder(run).identity()}"}
