"""Any kept step of a run is the start of a branch, which takes all state that it can use."""

import os
import pty
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest

import research
from research import (
    SGD,
    ArraysConfig,
    CSVConfig,
    Experiment,
    MLPConfig,
    RunConfig,
    algorithms,
    branch,
    load,
)
from research.algorithms import DPSGD, DiLoCo, FedAvg
from research.data import IID
from research.errors import Diverged, Preempted, UserError
from research.privacy.accounting import CHOSEN_PARENT, SEEN_BY_PARENT
from research.run_folder import hooks
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.runs.storage.guarantee import judge
from research.runs.storage.provenance import identity_of_run
from research.tools.cli.main import main
from tests.runs.test_history import X, Y, files_of

EXPERIMENT = Experiment(
    model=MLPConfig(widths=(4,)),
    data=ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=8, classes=2),
    optimizer=research.AdamW(learning_rate=0.05),
    run=RunConfig(steps=6, log_every=1, keep_every=2, tensorboard=False),
)


@pytest.fixture(scope="module")
def parent(tmp_path_factory):
    return research.train(EXPERIMENT, directory=tmp_path_factory.mktemp("branches") / "parent")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def column(run, name="loss"):
    return list(load(run).metrics[name])


def test_an_unchanged_branch_has_the_losses_of_its_parent_also_without_it(parent, tmp_path):
    copy = shutil.copytree(parent, tmp_path / "copy")
    before = files_of(copy)
    with RunFolder(copy).locked():  # the parent may still be training
        assert main(["branch", str(copy), "--step", "2", "--run.directory", "new"]) == 0
    after = files_of(copy)
    assert all(after[path] == before[path] for path in before if path.suffix)
    shutil.rmtree(copy)
    assert column("new") == column(parent)
    assert complete_steps(tmp_path / "new" / "checkpoints") == [2, 4, 6]
    np.testing.assert_array_equal(load("new").model(X), parent.model(X))
    assert identity_of_run("new").group != identity_of_run(parent).group


@pytest.mark.exhaustive
def test_the_bytes_of_another_algorithm_count_from_its_first_step():
    """One device sends nothing, and two replicas send the same in each step."""
    start = research.train(EXPERIMENT, mesh=research.MeshConfig(data=1), steps=2)
    run = branch(start, algorithm=DiLoCo(replicas=2, period=1), steps=3)
    sent = research.step_table(research.resume(run, steps=4))
    each = sent["bytes_sent"].iloc[-1]
    assert each > 0 and sent["bytes_sent_total"].tolist() == [0, 0, each, 2 * each]


def test_a_step_that_was_not_kept_lists_those_that_were(parent, mistake, tmp_path):
    assert "steps 2, 4, 6" in mistake("branch", parent, "--step", "3")
    assert not (tmp_path / "runs").exists()


@pytest.mark.exhaustive
def test_skipped_batches_stay_skipped_in_a_resume(parent):
    """Without learning, the loss tells the batch."""
    still = {"learning_rate": 1e-30, "weight_decay": 0.0}
    plain = branch(parent, step=2, **still)
    skipping = research.resume(branch(parent, step=2, skip_batches=2, steps=3, **still), steps=4)
    assert column(skipping)[2:] == column(plain)[4:]


@pytest.mark.exhaustive
def test_diloco_takes_over_optimizer_schedule_and_data(parent):
    """One replica without an exchange is synchronous training."""
    run = branch(parent, step=2, algorithm=DiLoCo(replicas=1, period=100))
    np.testing.assert_allclose(column(run), column(parent), rtol=1e-5)  # another program
    back = branch(run, step=4, algorithm="synchronous")
    np.testing.assert_allclose(column(back), column(parent), rtol=1e-5)
    np.testing.assert_allclose(load(run, 2).model(X), load(parent, 2).model(X), rtol=1e-6)


@pytest.mark.exhaustive
def test_another_optimizer_begins_at_the_step_of_its_schedule(parent):
    sgd = SGD(
        learning_rate=0.6, momentum=0.0, schedule="linear", final_learning_rate=0.0, clip=None
    )
    run = branch(parent, step=2, optimizer=sgd, keep_every=1)
    before, after = (jax.tree.leaves(research.load(run, s).module) for s in (2, 3))
    change = optax.tree.norm([a - b for a, b in zip(after, before, strict=True)])
    assert change == pytest.approx(0.4 * column(run, "gradient_norm")[2], rel=1e-4)


def test_weights_with_nan_are_neither_saved_again_nor_called_good(monkeypatch, tmp_path):
    stepper = research.Stepper(EXPERIMENT)
    weights = jax.tree.map(lambda x: x * np.nan, stepper.state.parameters)
    stepper.state = stepper.state._replace(parameters=weights)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("research.runs.stepping.saving._check_savable", lambda run: None)
        diverged = stepper.save("diverged")
    with pytest.raises(Diverged, match=r"parameters.\S* has NaN at step 0, and .* is unchanged"):
        branch(diverged, optimizer=SGD(), directory="new")
    assert not (tmp_path / "new").exists()
    with pytest.raises(Diverged, match="the Stepper has saved nothing"):
        research.Stepper(diverged).save("new")
    with pytest.raises(Diverged, match="no checkpoint in .* is finite.*start a new run"):
        research.resume(diverged)


@pytest.mark.exhaustive
def test_clients_continue_from_the_weights_and_can_be_resumed(parent):
    fedavg = FedAvg(partition=IID(num_clients=2), clients_per_round=2)
    run = branch(parent, step=4, algorithm=fedavg, optimizer=SGD(learning_rate=0.1), steps=5)
    np.testing.assert_array_equal(load(run, 4).model(X), load(parent, 4).model(X))
    assert column(research.resume(run, steps=6), "step") == [1, 2, 3, 4, 5, 6]


def test_other_weights_are_named_with_both_shapes(parent, tmp_path):
    with pytest.raises(UserError, match=r"is \(4,\) there and \(5,\) here.* \(4, 2\) there and"):
        branch(parent, step=2, widths=(5,), directory="new")
    assert not (tmp_path / "new").exists()


def write_table(path, shift, names=("no", "yes")):
    rows = [f"{a + shift},{b},{names[y % len(names)]}" for (a, b, *_), y in zip(X, Y, strict=True)]
    path.write_text("\n".join(["a,b,ill", *rows]))
    return CSVConfig(path=str(path), target="ill", batch=8)


@pytest.mark.exhaustive
def test_new_rows_keep_the_encoding_and_begin_with_their_first_batch(tmp_path):
    first = research.train(EXPERIMENT, data=write_table(tmp_path / "a.csv", 0), steps=2)
    new, still = write_table(tmp_path / "b.csv", 5), {"learning_rate": 1e-30}
    run = branch(first, data=new, steps=3, **still)
    assert [c.mean for c in run.schema.inputs.columns] == [
        c.mean for c in first.schema.inputs.columns
    ]
    fresh = research.train(EXPERIMENT, data=new, steps=1, initialize_from=first, **still)
    assert column(run)[2] == column(fresh)[0]
    shutil.rmtree(first)
    assert research.evaluate(run)["step"] == 3


@pytest.mark.exhaustive
def test_a_private_branch_counts_the_steps_that_it_follows_from(capsys):
    private = research.train(EXPERIMENT, algorithm=DPSGD(epsilon=3.0), steps=4, keep_best="loss")
    run = branch(private, step=2, optimizer=SGD(learning_rate=0.1), keep_best=None)
    assert "their further ε adds to this one" in capsys.readouterr().err
    assert column(run, "epsilon") == column(private, "epsilon") and not judge(RunFolder(run), 4)
    assert (run / "privacy.key").read_bytes() != (private / "privacy.key").read_bytes()
    chosen = branch(
        private, {"algorithm.epsilon": 9.0}, step="best", steps=5, accept="simulated-privacy"
    )
    assert judge(RunFolder(chosen)) == (CHOSEN_PARENT,)


@pytest.mark.exhaustive
def test_a_branch_is_private_only_on_data_that_its_parent_has_not_seen(parent):
    same = branch(parent, step=4, algorithm=DPSGD(epsilon=3.0), accept="simulated-privacy")
    assert judge(RunFolder(same)) == (SEEN_BY_PARENT,)
    data = ArraysConfig(train=(-X, Y), validation=(X, Y), batch=8, classes=2)
    other = branch(
        parent, step=4, algorithm=DPSGD(epsilon=3.0), data=data, accept="simulated-privacy"
    )
    assert "--run.public-weights True" in judge(RunFolder(other))[0]
    assert not judge(RunFolder(research.resume(other, public_weights=True)))
    assert column(other, "epsilon")[-1] == pytest.approx(3.0, rel=0.02)


def test_the_config_of_a_run_repeats_it(parent):
    assert main(["train", str(parent / "config.json"), "--run.directory", "again"]) == 0
    assert column("again") == column(parent)
    assert identity_of_run("again") == identity_of_run(parent)


@pytest.mark.slow_cases("12")
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_a_signal_saves_before_the_handler_of_a_scheduler_runs(number, tmp_path):
    def send(record):
        if record["step"] == 1:
            os.kill(os.getpid(), number)

    seen = []
    before = signal.signal(
        number, lambda *_: seen.extend(complete_steps(tmp_path / "run/checkpoints"))
    )
    try:
        with pytest.raises(Preempted, match=f"{number.name} stopped this run at step 4"):
            research.train(EXPERIMENT, directory="run", callbacks=[send], keep_every=None)
    finally:
        signal.signal(number, before)
    assert seen == [4]  # the loop reads the metrics of a step two steps later


@pytest.mark.exhaustive
def test_a_closed_terminal_saves_the_run(tmp_path):
    command = [sys.executable, "-m", "research", "train", "digits", "--run.steps=1000000"]
    terminal, inner = pty.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", "--wait", *command, "--run.directory=run", "--run.checkpoint-every=0"],
        stdin=inner,
        stdout=inner,
        stderr=inner,
    )
    os.close(inner)
    try:
        while not ((file := tmp_path / "run/metrics.jsonl").exists() and file.stat().st_size):
            os.read(terminal, 4096)
        os.close(terminal)
        assert process.wait(120) == 75
    finally:
        process.kill()
    assert complete_steps(tmp_path / "run/checkpoints")


def test_time_decides_about_saves(monkeypatch):
    """A step takes a second, and a save is due 100 s after the last one."""
    loop, saved = SimpleNamespace(step=0), []
    monkeypatch.setattr(hooks, "time", SimpleNamespace(monotonic=lambda: loop.step))
    timer = hooks.SaveTimer(100.0, 0)
    for loop.step in range(1, 400):
        timer.plan(loop, agenda := SimpleNamespace(saves=loop.step == 150))
        saved += [loop.step] * agenda.saves
    assert saved == [100, 150, 250, 350]


def test_a_run_saves_by_time_and_removes_abandoned_saves(tmp_path):
    run = research.train(EXPERIMENT, steps=3, keep_every=None, checkpoint_minutes=1e-9)
    assert complete_steps(run / "checkpoints") == [2, 3]
    (run / "checkpoints" / "7.orbax-checkpoint-tmp" / "default").mkdir(parents=True)
    research.resume(run)
    assert sorted(os.listdir(run / "checkpoints")) == ["2", "3"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm",
    [
        DiLoCo(replicas=2, period=2),
        algorithms.DeepEnsemble(members=2),
        algorithms.BatchEnsemble(members=2),
        algorithms.AsyncSGD(workers=2),
        algorithms.Scaffold(partition=IID(num_clients=2), clients_per_round=2),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_a_branch_enters_and_leaves_every_family(parent, algorithm):
    sgd = SGD(learning_rate=0.01, momentum=0.0, clip=None)
    run = branch(parent, step=4, algorithm=algorithm, optimizer=sgd, batch=16)
    back = branch(run, algorithm="synchronous", steps=7)
    assert column(back, "step") == [*range(1, 8)]
    if "Ensemble" not in type(algorithm).__name__:
        np.testing.assert_allclose(load(run, 4).model(X), load(parent, 4).model(X), atol=1e-6)
        np.testing.assert_allclose(load(back, 6).model(X), run.model(X), atol=1e-6)


@pytest.mark.exhaustive
def test_two_processes_branch_and_start_from_a_run_of_one(tmp_path):
    def run(*words, processes=2):
        launch = ["launch", "--processes", str(processes), "--"] if processes > 1 else []
        command = [sys.executable, "-m", "research", *launch, *words, "--cpu-devices=1"]
        subprocess.run([*command, "--run.tensorboard=False"], check=True)

    start = "train", "own_model", "--run.log-every=1", "--run.steps=4", "--run.keep-every=2"
    run(*start, "--run.directory=one", processes=1)
    diloco = "--algorithm=diloco", "--mesh.replica=2", "--run.checkpoint-minutes=1e-9"
    run("branch", "one", "--step=2", *diloco, "--run.directory=two")
    run(
        *start,
        "--run.initialize-from=two@2",
        "--mesh.fsdp=2",
        "--run.steps=0",
        "--run.directory=three",
    )
    images = np.ones((2, 8, 8, 1), np.float32)
    np.testing.assert_allclose(load("three").model(images), load("one", 2).model(images), atol=1e-5)
    assert 3 in complete_steps(tmp_path / "two/checkpoints")


@pytest.mark.exhaustive
def test_a_branch_keeps_its_place_in_a_stream():
    def examples():
        yield from zip(X, Y, strict=True)

    data = ArraysConfig(train=examples, validation=(X + 1, Y), batch=8, classes=2)
    run = research.train(EXPERIMENT, data=data, steps=4)
    same = branch(run, step=2, algorithm=DiLoCo(replicas=1, period=100))
    np.testing.assert_allclose(column(same), column(run), rtol=1e-5)  # another program
    assert (same / "checkpoints/2/stream.json").exists()


def test_a_branch_with_another_share_of_the_same_table_is_a_risk(tmp_path):
    data = replace(write_table(tmp_path / "a.csv", 0), validation=0.3)
    first = research.train(EXPERIMENT, data=data, steps=1)
    with pytest.raises(UserError, match="the parent has trained: keep 0.3, .* changed-examples"):
        branch(first, {"data.validation": 0.2}, steps=2)
    branch(first, {"data.validation": 0.2}, steps=2, accept="changed-examples")
