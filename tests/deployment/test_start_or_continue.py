"""What schedulers need: one command that starts or continues, and patience while data load."""

import os
import threading
from dataclasses import asdict
from pathlib import Path

import pytest

from research.base.user_code.modules import forget_modules
from research.deployment.elastic import standby
from research.deployment.elastic.channel import read_secret
from research.deployment.elastic.messages import Requirements
from research.deployment.elastic.options import Options
from research.deployment.elastic.run import Run, has_finished, mark_finished
from research.errors import RunError, UserError
from research.hosts.group.locks import try_lock
from research.hosts.launcher.supervision import BEGUN_VARIABLE
from research.hosts.launcher.watchdog import LOADING, START_SECONDS, Watchdog
from research.parallel.spmd.mesh import MeshConfig
from research.privacy.keys import RunSecret
from research.privacy.secret_file import load_secret, write_secret
from research.run_folder.storage.folder import RunFolder
from research.runs import opening
from research.tools.cli.main import main

CONFIG = """
import numpy as np
from research import ArraysConfig
from research.experiment import *
from research.hosts.launcher.supervision import is_loading

print("the config has no time limit:", is_loading())

class Waves:
    def __len__(self):
        print("without a time limit:", is_loading())
        return 80

    def __getitem__(self, index):
        return {"inputs": np.sin(index * np.arange(4.0)), "targets": index / 80}

experiment = Experiment(
    model=MLPConfig(widths=(8,)),
    data=ArraysConfig(train=Waves(), batch=8),
    run=RunConfig(steps=2, log_every=1, evaluate_batches=1, tensorboard=False),
)
"""


@pytest.mark.exhaustive
def test_one_command_starts_and_continues_a_run(tmp_path, research, losses, capfd):
    """The run folder cannot keep these data, so a new process takes them from the config."""
    config, run = tmp_path / "waves.py", tmp_path / "run"
    config.write_text(CONFIG)
    words = ["train", str(config), f"--run.directory={run}", "--resume", "--data.batch", "16"]
    assert main(words) == 0
    assert "without a time limit: True" in capfd.readouterr().out
    result = research(*words, "--run.steps", 4)
    assert "the config has no time limit: True" in result.stdout
    assert "restored step 2" in result.stdout and len(losses(run)) == 4


OWN_MODEL = """
from dataclasses import dataclass
from flax import nnx
import research

class Line(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(2, 2, rngs=rngs)

    def __call__(self, inputs):
        return 1.0 * self.layer(inputs)

@dataclass(frozen=True)
class Model:
    def build(self, specification, rngs):
        return Line(rngs)

experiment = research.Experiment(
    model=Model(),
    data=research.CSVConfig("pumps.csv", "broken", batch=8),
    optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
    run=research.RunConfig(steps=1, evaluate_batches=1, tensorboard=False),
)
"""


def test_a_repeated_command_applies_a_change_or_refuses_it(tmp_path, monkeypatch, mistake):
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"{number % 7},{number % 3},{number % 2}\n" for number in range(40))
    Path("pumps.csv").write_text("age,load,broken\n" + rows)
    config, run = Path("pumps.py"), RunFolder(Path("run"))
    words = ["train", "pumps.py", "--run.directory", "run", "--resume"]

    def edit(old, new):
        forget_modules()
        config.write_text(OWN_MODEL.replace(old, new))

    edit("", "")
    assert main(words) == 0
    before = run.read("config")
    assert "algorithm=" in mistake(*words, "--algorithm", "dp-sgd", "--algorithm.epsilon", "3")
    assert "run.seed=0 instead of 1" in mistake(*words, "--run.seed", "1")
    edit("learning_rate=0.1", "learning_rate=0.25")
    assert "learning_rate=0.1 instead of 0.25" in mistake(*words)
    edit("1.0 *", "20.0 *")
    assert "other code" in mistake(*words)
    assert run.read("config") == before

    monkeypatch.setenv(BEGUN_VARIABLE, "1")  # a later generation of an elastic launch
    assert main(words) == 0
    monkeypatch.delenv(BEGUN_VARIABLE)
    edit("steps=1,", "steps=2,  # a comment\n")
    assert main([*words, "--data.path", str(tmp_path / "pumps.csv")]) == 0
    assert run.read("config")["run"]["steps"] == 2
    assert main(["resume", "run", "--run.steps", "3", "--optimizer.learning-rate", "0.5"]) == 0
    edit("tensorboard=False", "tensorboard=False, log_every=7")
    assert main([*words, "--run.steps", "4"]) == 0
    assert run.read("config")["optimizer"]["learning_rate"] == 0.5
    assert run.read("config")["run"]["log_every"] == 7


def test_derived_rules_are_no_other_settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"{number % 7},{number % 3},{number % 2}\n" for number in range(40))
    Path("pumps.csv").write_text("age,load,broken\n" + rows)
    forget_modules()
    Path("pumps.py").write_text(OWN_MODEL)
    words = ["train", "pumps.py", "--run.directory", "run", "--resume"]
    assert main([*words, "--mesh.tensor", "2"]) == 0
    assert RunFolder(Path("run")).read("config")["sharding"]["rules"]
    assert main(["resume", "run", "--run.steps", "2", "--optimizer.learning-rate", "0.5"]) == 0
    forget_modules()
    Path("pumps.py").write_text(
        OWN_MODEL.replace("tensorboard=False", "tensorboard=False, log_every=7")
    )
    assert main([*words, "--run.steps", "3"]) == 0


def test_resume_needs_a_folder(mistake):
    assert "add --run.directory RUN" in mistake("train", "digits", "--resume")


def test_a_run_is_finished_only_for_the_same_command_and_settings(tmp_path):
    command = ["train", "x.py", "--run.directory", str(tmp_path), "--resume"]
    (tmp_path / "config.json").write_text("1")
    assert not has_finished(command)
    mark_finished(command)
    assert has_finished(command) and not has_finished([*command, "--run.steps", "9"])
    (tmp_path / "config.json").write_text("2")
    assert not has_finished(command)


def test_data_may_load_for_a_day():
    watchdog = Watchdog(30, started=0)
    watchdog.report(0, 0, phase=LOADING)
    assert watchdog.hung(86400) is None
    watchdog.report(1, 0, phase="starting")
    assert watchdog.hung(START_SECONDS + 1) == (1, START_SECONDS + 1)


@pytest.mark.skipif(os.geteuid() != 0, reason="the file must belong to root")
def test_a_pod_can_use_a_secret_that_is_mounted_for_its_group(tmp_path, monkeypatch):
    file = tmp_path / "secret"
    file.write_text("00" * 32)
    file.chmod(0o440)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(UserError, match="other users"):
        read_secret(file)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "")
    assert read_secret(file) == bytes(32)
    file.chmod(0o444)
    with pytest.raises(UserError, match="other users"):
        read_secret(file)


def test_a_key_that_a_mount_has_opened_to_the_pods_group_is_closed(tmp_path, monkeypatch, capsys):
    folder, secret, key = RunFolder(tmp_path), RunSecret.random(), tmp_path / "privacy.key"
    write_secret(folder, secret)
    key.chmod(0o660)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(UserError, match="other users"):
        load_secret(folder)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "")
    assert load_secret(folder).to_text() == secret.to_text()
    assert key.stat().st_mode & 0o777 == 0o600 and "is private again" in capsys.readouterr().err
    key.chmod(0o664)
    with pytest.raises(UserError, match="other users"):
        load_secret(folder)


def test_a_job_waits_for_the_lock_of_a_lost_host(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_REQUEUE", "1")
    lock = try_lock(tmp_path / ".lock")
    threading.Timer(1, lock.close).start()
    with opening.locked(RunFolder(tmp_path)):
        assert lock.file.closed


def test_the_elastic_axis_stays_elastic_in_the_stored_mesh():
    """Otherwise `data 3 × fsdp 2`, stored as `fsdp 2`, would grow to `fsdp 6` after a requeue."""
    mesh = asdict(MeshConfig(data=3, fsdp=2))
    for available, expected in [(1, "fsdp 2"), (3, "data 3 × fsdp 2")]:
        run = Run(Options(["train", "x.py"], 1, 1, 3, None, "a"))
        run.set_requirements(Requirements(mesh, None, 2, batch=12, snapshot_every=0))
        layout = run.fit(available)
        assert str(layout) == expected
        mesh = run.mesh(layout)


def test_a_driver_that_hangs_ends_the_search_for_devices(monkeypatch):
    monkeypatch.setattr(standby, "has_backend", lambda: False)
    monkeypatch.setattr(standby, "LIST_DEVICES", "import time; time.sleep(20)")
    monkeypatch.setattr(standby, "PROBE_SECONDS", 0.1)
    with pytest.raises(RunError, match="has not listed its devices after 0.1 s"):
        standby._device_kinds()
