"""A resume keeps the past of a run: the settings of its checkpoints, and the parent of a branch."""

import errno
import platform
import shutil
import time
from dataclasses import replace

import numpy as np
import pytest

import research
from research import ArraysConfig, Experiment, MLPConfig, RunConfig, evaluate, load, resume, train
from research.algorithms import DPFTRL, DPSGD
from research.errors import RunError, UserError
from research.run_folder.storage import digests
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.memory import snapshot_files
from research.tools.cli.main import main
from tests.releases.stored import with_run

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)


def experiment_in(folder, **run):
    return Experiment(
        model=MLPConfig(widths=(4,), activation="relu"),
        data=ArraysConfig(train=(X, Y), validation=(X + 1, Y), batch=8),
        run=RunConfig(str(folder), **{"steps": 4, "log_every": 1, "tensorboard": False} | run),
    )


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(experiment_in(tmp_path_factory.mktemp("history") / "run", checkpoint_every=2))


@pytest.fixture
def run(trained, tmp_path):
    return shutil.copytree(trained, tmp_path / "run")


def files_of(folder):
    paths = [folder, *folder.rglob("*")]
    return {p: (p.stat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in paths}


def damage(checkpoint):
    (checkpoint / "default" / "_METADATA").write_text("{}")


@pytest.mark.exhaustive
def test_a_branch_continues_like_its_parent_and_leaves_it_untouched(run, tmp_path, capsys):
    before, new = files_of(run), tmp_path / "new"
    assert main(["resume", str(run), "--run.directory", str(new), "--run.steps", "6"]) == 0
    assert "changes     --run.steps 6 (was 4)" in capsys.readouterr().out
    assert files_of(run) == before
    assert RunFolder(new).read("parent").items() >= {"run": str(run), "step": 4}.items()
    assert RunFolder(new).identity() != RunFolder(run).identity()
    expected = load(resume(run, with_run(steps=6))).metrics["loss"]
    shutil.rmtree(run)
    np.testing.assert_array_equal(load(new).metrics["loss"], expected)
    assert (load(new).model.step, load(new).experiment.run.directory) == (6, str(new))


def test_a_branch_that_is_refused_leaves_nothing_behind(run, tmp_path):
    before, new = files_of(run), tmp_path / "new"

    def check_refusal(problem, directory=new, steps=6, **changes):
        change = with_run(directory=str(directory), steps=steps)
        with pytest.raises(UserError, match=problem):
            resume(run, lambda experiment: replace(change(experiment), **changes))

    check_refusal("nothing to train", steps=4)
    check_refusal("belongs to another model", model=MLPConfig(widths=(5,)))
    check_refusal("is inside of", run / "new")
    check_refusal("already holds a run", shutil.copytree(run, tmp_path / "other"))
    assert not new.exists()
    new.mkdir()
    (new / "metrics.jsonl").write_text("mine")
    check_refusal(r"metrics\.jsonl exists, and was not written by a run")
    with RunFolder(new).locked():
        check_refusal("new is in use")
    assert (new / "metrics.jsonl").read_text() == "mine" and files_of(run) == before


@pytest.mark.usefixtures("fixed_secrets")
def test_a_private_branch_has_new_noise_and_counts_all_steps_of_its_parent(tmp_path, capsys):
    """The parent has released 4 steps. Each branch repeats two of them, so it has spent 6."""
    algorithm = DPSGD(noise_multiplier=2.0, epsilon=50.0)
    run = train(replace(experiment_in(tmp_path / "run", checkpoint_every=2), algorithm=algorithm))
    damage(run / "checkpoints" / "4")
    before = files_of(run)
    branches = [resume(run, with_run(directory=str(tmp_path / name))) for name in "ab"]
    assert "their further ε adds to this one" in capsys.readouterr().err
    assert files_of(run) == before
    folders = (run, *branches)
    assert len({load(folder).metrics["parameter_norm"][-1] for folder in folders}) == 3
    for branch in branches:
        assert [steps for _, steps in RunFolder(branch).read("releases")["lost"]] == [2]
        assert load(branch).metrics["epsilon"][-1] > load(run).metrics["epsilon"][-1]


@pytest.mark.exhaustive
def test_a_run_with_correlated_noise_has_no_branches(tmp_path):
    algorithm = DPFTRL(noise_multiplier=2.0, epsilon=50.0, bands=2)
    run = train(replace(experiment_in(tmp_path / "run"), algorithm=algorithm))
    with pytest.raises(UserError, match="two branches cannot share their noise"):
        resume(run, with_run(directory=str(tmp_path / "new"), steps=6))
    assert not (tmp_path / "new").exists()


def test_an_elastic_launch_begins_no_branch(run, tmp_path, mistake):
    before = files_of(run)
    launch = ["launch", "--processes", "1", "--elastic", "1:1", "--", "resume", str(run)]
    complaint = mistake(*launch, f"--run.directory={tmp_path / 'new'}")
    assert "an elastic launch cannot continue" in complaint
    assert files_of(run) == before


@pytest.mark.exhaustive
def test_each_checkpoint_is_read_with_its_own_settings(run, capsys):
    def with_activation(name, steps):
        change = with_run(steps=steps, keep_checkpoints=9)
        return lambda old: replace(change(old), model=replace(old.model, activation=name))

    def activations():
        steps = complete_steps(run / "checkpoints")
        return {step: load(run, step).experiment.model.activation for step in steps}

    expected = load(run, 4).model(X)
    resume(run, with_activation("tanh", 6))
    assert "--model.activation tanh (was relu)" in capsys.readouterr().out
    assert activations() == {2: "relu", 4: "relu", 6: "tanh"}
    np.testing.assert_array_equal(load(run, 4).model(X), expected)
    damage(run / "checkpoints" / "6")
    for read in (lambda: load(run).model, load(run).restore, lambda: evaluate(run)):
        with pytest.raises(UserError, match="checkpoint 6 .* is damaged: .* --step 4"):
            read()
    np.testing.assert_array_equal(load(run, step=4).model(X), expected)
    resume(run, with_activation("gelu", 6))  # replaces the damaged checkpoint
    assert activations() == {2: "relu", 4: "relu", 6: "gelu"}


def test_keep_every_saves_its_steps(tmp_path):
    run = train(experiment_in(tmp_path / "run", steps=10, keep_every=3, keep_checkpoints=1))
    assert complete_steps(run / "checkpoints") == [3, 6, 9, 10]


def test_evaluate_refuses_the_options_without_an_effect(run):
    assert evaluate(run, with_run(evaluate_batches=1))["step"] == 4
    with pytest.raises(UserError, match="--run.steps has no effect on a trained model: choose a"):
        evaluate(run, with_run(steps=2))


@pytest.mark.exhaustive
def test_a_callback_never_keeps_a_run_from_loading(tmp_path, capsys):
    run = train(replace(experiment_in(tmp_path / "run"), callbacks=(lambda record: None,)))
    with pytest.raises(UserError, match="a callback cannot be imported"):
        resume(run, with_run(steps=5))
    resume(run, steps=5, callbacks=())
    assert load(resume(run, steps=6, accept="changed-training")).experiment.callbacks == ()
    assert f"a callback of {run} is left out" in capsys.readouterr().err
    run.chmod(0o777)  # its code is not trusted, and not needed
    assert load(run).model(X).shape == (64, 2)


def test_no_run_begins_without_a_callback_of_its_origin(tmp_path, capsys):
    run = train(replace(experiment_in(tmp_path / "run"), callbacks=(lambda record: None,)))
    with pytest.raises(UserError, match="a callback cannot be imported"):
        research.branch(run, steps=5, directory=tmp_path / "branch")
    with pytest.raises(UserError, match="a callback cannot be imported"):
        train(load(run).experiment, directory=tmp_path / "copy")
    again = ["train", str(run / "config.json"), "--run.directory", str(tmp_path / "again")]
    with pytest.raises(SystemExit, match="2"):
        main(again)
    assert "a callback cannot be imported" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["run"]
    assert main([*again, "--run.accept", "changed-training"]) == 0
    assert main([*again, "--resume"]) == 0
    assert load(tmp_path / "again").experiment.callbacks == ()
    research.branch(run, steps=5, directory=tmp_path / "branch", callbacks=())


def test_metrics_become_a_data_frame(trained):
    pandas = pytest.importorskip("pandas")
    assert pandas.DataFrame(load(trained).metrics)["step"].tolist() == [1, 2, 3, 4]


@pytest.mark.exhaustive
def test_a_longer_run_warns_if_its_learning_rate_jumps(run, capsys):
    """A cosine over 4 steps ends at 0.146 of its peak. One over 8 has 0.5 at that step."""
    peak = load(run).experiment.optimizer.learning_rate
    resume(run, steps=8)
    assert f"rises from {0.1464 * peak:.2g} to {0.5 * peak:.2g}" in capsys.readouterr().err
    resume(run, steps=9)  # from 0.038 to 0.030
    assert "learning rate" not in capsys.readouterr().err


@pytest.mark.exhaustive
def test_a_snapshot_counts_until_the_run_continues_from_an_earlier_step(
    run, tmp_path, monkeypatch, capsys
):
    def launch(steps, host=None, **settings):
        """Resumes as a worker of an elastic launch on `host`, which offers no snapshot."""
        variables = {"HOST": host, "HOSTS": f'["{host}"]', "GENERATION": "1", "SNAPSHOT": "0"}
        with monkeypatch.context() as patch:
            for name, value in variables.items() if host else ():
                patch.setenv(f"RESEARCH_{name}", value)
            resume(run, steps=steps, **settings)
        return capsys.readouterr().out

    monkeypatch.setattr(snapshot_files, "memory_folder", lambda: tmp_path)
    launch(8, platform.node(), snapshot_every=4, keep_checkpoints=9, checkpoint_every=0)
    memory = snapshot_files.snapshot_folder(RunFolder(run).identity(), run, platform.node())
    snapshot_files.claim(memory, str(run)).close()  # as its supervisor does
    shutil.rmtree(run / "checkpoints" / "8")  # as after a kill
    assert "restored step 8 from memory" in launch(9)
    shutil.rmtree(run / "checkpoints" / "9")
    assert snapshot_files.snapshot_leftovers()[0].is_useful
    launch(6, "another host", snapshot_every=0)
    assert snapshot_files.snapshot_leftovers()[0].is_dead
    assert "step 8 is not used, because the run has since continued from step 4" in launch(9)
    assert load(run).metrics["step"].tolist() == [*range(1, 10)]


@pytest.mark.exhaustive
def test_a_run_ends_soon_after_a_save_has_failed_in_the_background(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.EIO, "the disk fails")

    def wait_for_the_disk(record):
        steps.append(record["step"])
        time.sleep(0.05 * (record["step"] > 300))

    steps = []
    monkeypatch.setattr(digests, "write", fail)
    experiment = experiment_in(tmp_path / "run", steps=600, checkpoint_every=300)
    with pytest.raises(RunError, match="the checkpoint of step 300 could not be written"):
        train(experiment, callbacks=[wait_for_the_disk])
    assert steps[-1] < 590  # the next save would also notice it


@pytest.mark.parametrize("command", [research.branch, resume, evaluate])
def test_data_of_a_wrong_type_get_a_sentence(command, trained, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match=r"`data` is {'batch': 16}, but must be a config of data"):
        command(trained, data={"batch": 16})
    assert not any(tmp_path.iterdir())


def test_a_finished_run_refuses_a_rate_that_no_step_would_use(run):
    before = (run / "config.json").read_bytes()
    with pytest.raises(UserError, match="learning-rate 0.5 would have no effect.*--run.steps"):
        resume(run, learning_rate=0.5)
    assert (run / "config.json").read_bytes() == before
    assert load(resume(run, log_every=2, microbatches=2)).model.step == 4
    assert load(resume(run, learning_rate=0.5, steps=5)).model.step == 5
