"""Real processes are killed or stopped: the run continues, and every step counts once."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pytest

from research.deployment.actors.server import Lease, ServerModel
from research.deployment.actors.worker import Worker
from research.parallel.spmd.mesh import MeshConfig
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import saved_experiment
from research.runs.results.evaluate import evaluate
from research.runs.train import resume
from tests.engines import programs_of

pytest.importorskip("ray", reason="Ray is not installed: make setup EXTRA=ray")

CONFIG = """
from dataclasses import dataclass

from research.algorithms import DelayCompensatedSGD
from research.experiment import *

# Deep paths of version 0.5, on purpose. Each actor imports this file to find `Model`.
from research import LinearConfig
from research import RunConfig

@dataclass(frozen=True)
class Model(LinearConfig):
    pass

experiment = Experiment(
    model=Model(),
    data=ImagesConfig(name="digits", batch=16),
    algorithm=DelayCompensatedSGD(workers=3),
    optimizer=SGD(learning_rate=0.05, clip=None),
    run=RunConfig(steps=600, log_every=50, checkpoint_every=100, tensorboard=False),
)
"""
QUICK = ("--return-seconds", 1, "--hang-seconds", 4)


@pytest.fixture
def small(tmp_path: Path) -> Path:
    path = tmp_path / "small.py"
    path.write_text(CONFIG)
    return path


def pushes(folder: Path) -> list[dict[str, Any]]:
    path = folder / "pushes.jsonl"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def actors(launcher: int, title: str) -> list[int]:
    """Returns the descendants of the process `launcher` whose title contains `title`."""
    parents, titles = {}, {}
    for entry in Path("/proc").iterdir():
        try:
            stat = (entry / "stat").read_text()
            parents[int(entry.name)] = int(stat.rpartition(")")[2].split()[1])
            titles[int(entry.name)] = (entry / "cmdline").read_bytes().decode().strip("\0")
        except OSError, ValueError:
            continue

    def is_descendant(process: int) -> bool:
        while process in parents:
            process = parents[process]
            if process == launcher:
                return True
        return False

    return [p for p, name in titles.items() if title in name and is_descendant(p)]


def assert_all_steps_once(folder: Path, steps: int) -> None:
    lines = pushes(folder)
    assert [line["step"] for line in lines] == list(range(1, steps + 1))
    assert sorted(step for line in lines for step in line["steps"]) == list(range(steps))
    numbers = [(line["epoch"], line["worker"], line["sequence"]) for line in lines]
    assert len(set(numbers)) == steps


def assert_checkpoint_matches_pushes(folder: Path) -> None:
    """Applies the logged pushes in order, and compares the result with the last checkpoint. The
    staleness of a push tells at which parameters its gradient was computed."""
    experiment = saved_experiment(RunFolder(folder))
    run = prepare(experiment, MeshConfig(data=1).build(jax.devices()[:1]))  # the workers' mesh
    training, layout = run.training, run.training.batch_layout
    engine: Any = training.engine

    def batch(step: int) -> Any:
        return layout.place(training.batches.rows(step, layout.local_rows))

    with jax.set_mesh(run.mesh):
        worker, model = Worker(engine, batch), ServerModel(engine, programs_of(engine).init())
        history = [model.parameters]
        for line in pushes(folder):
            staleness, steps = line["staleness"], tuple(line["steps"])
            lease = Lease(1, 1, steps, 0, 0.0, history[-1 - staleness], model.buffers)
            model.apply(line["worker"], lease, worker.work(lease), staleness)
            history.append(model.parameters)
        checkpoints = Checkpoints(folder / "checkpoints")
        step, state = checkpoints.restore(engine.abstract_state)
        checkpoints.close()
    assert step == len(history) - 1
    pairs = zip(*map(jax.tree.leaves, (state.parameters, history[-1])), strict=True)
    for saved, expected in pairs:
        np.testing.assert_array_equal(saved, expected)


OBJECTIVE = """
import dataclasses, jax, optax

def noisy(model, batch, context):
    noise = jax.random.normal(context.rngs.noise(), batch["inputs"].shape) / (1 + context.step)
    logits = model(batch["inputs"] + context.training * noise)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.sum(), len(losses), {}

experiment = dataclasses.replace(experiment, objective=noisy)
"""


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_workers_compute_an_objective(research: Any, small: Path, tmp_path: Path) -> None:
    small.write_text(CONFIG + OBJECTIVE)
    folder, words = tmp_path / "run", ("--algorithm.workers", 1, "--run.steps", 20)
    research("launch", "--engine", "ray", "--", "train", small, *words, "--run.directory", folder)
    assert_all_steps_once(folder, 20)
    assert_checkpoint_matches_pushes(folder)
    assert evaluate(folder)["loss"] < np.log(10)  # that of guessing a digit


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_workers_train_a_model_and_arrays_of_the_user(research: Any, tmp_path: Path) -> None:
    config, folder = Path(__file__).parents[2] / "own_models/gru.py", tmp_path / "run"
    words = "--algorithm async-sgd --algorithm.workers 2 --optimizer sgd --run.steps 20"
    research(
        *("launch", "--engine", "ray", "--", "train", config, *words.split()),
        *("--run.directory", folder),
    )
    assert_all_steps_once(folder, 20)
    assert evaluate(folder)["step"] == 20


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
def test_killed_and_hung_workers_do_not_stop_the_others(
    small: Path, tmp_path: Path, research: Any, until: Any, metrics: Any
) -> None:
    folder = tmp_path / "run"
    words = ("--", "train", small, "--run.directory", folder)
    run = research.start("launch", "--engine", "ray", *QUICK, *words)
    until(lambda: len({line["worker"] for line in pushes(folder)}) == 3, run)
    assert not actors(run.pid, "dashboard/dashboard.py")  # it would ask metadata services
    killed, stopped, _ = actors(run.pid, "ray::ActorProcess.work")
    os.kill(killed, signal.SIGKILL)
    os.kill(stopped, signal.SIGSTOP)
    before = len(pushes(folder))
    until(lambda: len(pushes(folder)) > before + 20, run)  # pushes of the third worker
    done = research.end(run)
    assert_all_steps_once(folder, 600)
    assert_checkpoint_matches_pushes(folder)
    assert "died: it will be replaced" in done.stdout
    assert "hung: it will be replaced" in done.stdout
    lost = metrics(folder)[-1]["workers_lost"]
    assert lost >= 2 and f"{lost} workers lost" in done.stdout  # a slow machine may lose more
    assert not Path(f"/proc/{stopped}").exists()
    last = metrics(folder)[-1]
    assert last["validation_accuracy"] > 0.8
    assert (
        last["bytes_sent_total"] > 2 * 600 * 4 * 650
    )  # 64 · 10 + 10 parameters, in both directions
    # Other commands can use the run folder.
    assert evaluate(folder)["step"] == 600
    resume(folder, lambda e: replace(e, run=replace(e.run, steps=603)))
    assert metrics(folder)[-1]["step"] == 603


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
def test_a_killed_server_is_restored_and_nothing_counts_twice(
    small: Path, tmp_path: Path, research: Any, until: Any, metrics: Any
) -> None:
    folder = tmp_path / "run"
    words = ("--", "train", small, "--run.directory", folder, "--algorithm.workers", 2)
    run = research.start("launch", "--engine", "ray", *QUICK, *words)
    until(lambda: len(pushes(folder)) > 210, run)
    [server] = set(actors(run.pid, "ray::ActorProcess")) - set(
        actors(run.pid, "ray::ActorProcess.work")
    )
    os.kill(server, signal.SIGKILL)
    until(lambda: pushes(folder)[-1]["epoch"] == 2, run)
    run.send_signal(signal.SIGTERM)  # asks the run to save and stop
    done = research.end(run, status=75)
    assert "SIGTERM: saved at step" in done.stdout
    assert "the server died, and continues from step" in done.stdout
    assert "the server died 1 time" in done.stdout
    lines = pushes(folder)
    restored = next(line["step"] for line in lines if line["epoch"] == 2) - 1
    assert restored in (100, 200, 300, 400) and f"continues from step {restored}" in done.stdout
    assert [line["step"] for line in lines] == list(range(1, len(lines) + 1))
    assert len({step for line in lines for step in line["steps"]}) == len(lines)
    assert_checkpoint_matches_pushes(folder)
    steps = [record["step"] for record in metrics(folder)]
    assert steps == sorted(set(steps))


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.distributed
def test_a_killed_launch_can_be_resumed(
    small: Path, tmp_path: Path, research: Any, until: Any
) -> None:
    """Trains with decoupled DiLoCo and a quorum of 2 of 3 workers. After the launcher is killed,
    its processes end too."""
    folder = tmp_path / "run"
    words = ("--run.directory", folder, "--algorithm", "decoupled-diloco", "--run.steps", 3000)
    run = research.start("launch", "--engine", "ray", *QUICK, "--", "train", small, *words)
    until(lambda: len(pushes(folder)) > 20, run)
    started = actors(run.pid, "ray::ActorProcess")
    run.kill()
    until(lambda: not any(Path(f"/proc/{process}").exists() for process in started))
    research("launch", "--engine", "ray", *QUICK, "--", "resume", folder, "--run.steps", 1200)
    lines = pushes(folder)
    assert [line["step"] for line in lines] == list(range(10, 1201, 10))
    assert sorted(step for line in lines for step in line["steps"]) == list(range(1200))
    assert lines[0]["epoch"] == 1 and lines[-1]["epoch"] == 2
    assert evaluate(folder)["step"] == 1200


NEW_CLUSTER = """
import os
from research.deployment.actors.ray_engine import Engine, Options, import_ray

engine, ray = Engine(Options(), 1, dict, lambda number: dict, print), import_ray()
in_worker = ray.remote(lambda: (os.environ["RAY_AUTH_MODE"], os.environ["RAY_AUTH_TOKEN"]))
assert ray.get(in_worker.remote()) == ("token", os.environ["RAY_AUTH_TOKEN"])
engine.close()
"""


@pytest.mark.exhaustive
def test_a_new_cluster_has_a_token_that_is_in_no_file(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if "RAY_A" not in name}
    environment["HOME"] = str(tmp_path)
    subprocess.run([sys.executable, "-c", NEW_CLUSTER], env=environment, check=True)
    assert not (tmp_path / ".ray/auth_token").exists()


ENDLESS_EVALUATION = """
import pathlib, time

def wait(model, context):
    pathlib.Path({marker!r}).touch()
    while True:
        context.stop_point()
        time.sleep(0.1)

experiment = experiment.replace(on_evaluation=wait, evaluate_every=5, workers=1)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_signal_reaches_a_server_that_evaluates(small, tmp_path, research, until):
    marker = tmp_path / "evaluates"
    folder = tmp_path / "run"
    small.write_text(CONFIG + ENDLESS_EVALUATION.format(marker=str(marker)))
    words = "launch", "--engine", "ray", "--", "train", small, "--run.directory", folder
    launcher = research.start(*words)
    until(marker.exists, launcher)
    launcher.terminate()
    assert "SIGTERM: saved at step 5 of 600" in research.end(launcher, status=75).stdout
    assert (folder / "checkpoints/5").exists()
