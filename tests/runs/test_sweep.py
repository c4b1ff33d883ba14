"""A sweep trains every combination once, and can be repeated."""

import fcntl
import re
import signal
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import optax
import pytest

import research
from research.algorithms import DiLoCo, LocalSGD
from research.base.user_code.modules import load_file
from research.errors import UserError
from research.experiment import CSVConfig, Experiment, ImagesConfig, LinearConfig, RunConfig
from research.optimizers.standard import LAMB
from research.runs.results.compare_runs import compare_runs
from research.runs.storage.table import run_table
from research.runs.sweep import (
    Job,
    combinations,
    record_settings,
    sweep,
    train_sweep,
)
from research.tools.cli.main import main
from research.tools.cli.options import override


def test_every_combination_has_a_name_and_its_options() -> None:
    options = [["--run.seed", "0", "1"], ["--run.steps", "9"], ["--model.widths", "8 8", "4"]]
    runs = {run.name: " ".join(run.options) for run in combinations(options)}
    assert list(runs) == [
        "seed-0,widths-8-8",
        "seed-0,widths-4",
        "seed-1,widths-8-8",
        "seed-1,widths-4",
    ]
    assert runs["seed-1,widths-8-8"] == "--run.seed 1 --run.steps 9 --model.widths 8 8"
    same = combinations([["--data.name", "a/b", "c"], ["--optimizer.name", "d", "e"]])
    assert same[0].name == "data.name-a-b,optimizer.name-d"


@pytest.mark.parametrize(
    ("option", "hint"),
    [
        (["--run.seed", "1"], "needs an option with several values"),
        (["--model.widths", "64", "64"], "in quotes"),
        (["--run.seed"], "one or more different values"),
    ],
)
def test_a_sweep_without_combinations_is_a_mistake(option: list[str], hint: str) -> None:
    with pytest.raises(UserError, match=hint):
        combinations([option])


def test_runs_with_other_settings_are_no_part_of_a_sweep(tmp_path: Path) -> None:
    def settings(steps: int) -> dict[str, dict[str, object]]:
        return {"seed-0": Experiment(run=RunConfig(steps=steps)).to_json()}

    record_settings(tmp_path, settings(10))
    record_settings(tmp_path, settings(20))  # nothing was trained yet
    (tmp_path / "seed-0").mkdir()
    (tmp_path / "seed-0" / "config.json").write_text("{}")
    record_settings(tmp_path, settings(20))
    with pytest.raises(UserError, match="another run.steps: choose another --run.directory"):
        record_settings(tmp_path, settings(30))


def test_a_sweep_keeps_runs_that_are_older_than_one_of_its_settings(tmp_path: Path) -> None:
    present = Experiment(optimizer=LAMB()).to_json()
    stored = Experiment(optimizer=LAMB()).to_json()
    stored["optimizer"]["norms"] = "arrays"  # a retired setting
    del stored["optimizer"]["decay_at"]
    record_settings(tmp_path, {"seed-0": stored})
    (tmp_path / "seed-0").mkdir()
    (tmp_path / "seed-0" / "config.json").write_text("{}")
    record_settings(tmp_path, {"seed-0": present})
    faster = Experiment(optimizer=LAMB(learning_rate=0.5)).to_json()
    with pytest.raises(UserError, match="another optimizer.learning_rate"):
        record_settings(tmp_path, {"seed-0": faster})


VARIANTS = """
from research import *

base = Experiment(
    model=LinearConfig(),
    data=ImagesConfig("digits", batch=8),
    run=RunConfig(steps=2, tensorboard=False),
)
variants = {"sgd": base.replace(optimizer=SGD()), "adam": base}
"""


def test_a_sweep_trains_variants_and_skips_what_is_finished(tmp_path, capfd):
    (config := tmp_path / "methods.py").write_text(VARIANTS)
    words = ["sweep", str(config), "--run.steps", "3", "--jobs", "2", "--cpu-devices", "1"]
    words += ["--run.directory", str(folder := tmp_path / "sweep")]
    assert main(words) == 0
    assert "sgd: finished, validation loss" in capfd.readouterr().out
    rows = run_table(folder)[["run", "optimizer", "step"]].values.tolist()
    assert rows == [["adam", "AdamW", 3], ["sgd", "SGD", 3]]
    assert main(words) == 0
    assert "sgd: finished already" in capfd.readouterr().out


@pytest.mark.exhaustive
def test_a_failed_process_stands_in_the_table(tmp_path, capfd):
    words = ["sweep", "digits", "--variant", "huge: --data.batch 100000", "--cpu-devices", "1"]
    with pytest.raises(SystemExit, match="1"):
        main([*words, "--run.directory", str(tmp_path)])
    [row] = run_table(tmp_path).to_dict("records")
    assert (row["run"], row["state"], row["data.batch"]) == ("huge", "failed", 100_000)
    assert "batch" in row["error"] and f"huge failed: {row['error']}" in capfd.readouterr().out


@pytest.mark.exhaustive
def test_runs_share_a_process_until_one_fails(tmp_path):
    notes_process = (
        f"import os\nwith open('{tmp_path}/ids', 'a') as f: f.write(f'{{os.getpid()}} ')"
    )
    (config := tmp_path / "methods.py").write_text(
        f"{VARIANTS}variants = dict(a=base.replace(seed=1, learning_rate=0.1), b=base, "
        f"c=base.replace(batch=10**5), d=base)\n{notes_process}"
    )
    with pytest.raises(SystemExit, match="1"):
        main(["sweep", str(config), "--cpu-devices", "1", "--run.directory", f"{tmp_path}/runs"])
    *_, a, b, c, d = (tmp_path / "ids").read_text().split()
    assert a == b == c != d
    table = run_table(tmp_path / "runs").set_index("run").sort_index()
    assert table["state"].tolist() == ["finished", "finished", "failed", "finished"]
    losses = table["validation_loss"]
    assert losses["a"] != losses["b"] == losses["d"]


OWN_METHOD = """
import os
import sys

import optax

calls = []
if hasattr(sys, "is_registered") and "--worker=c" in sys.argv:
    raise ValueError("a library knows this class already")
sys.is_registered = True


def mine(learning_rate):
    calls.append(0)
    return optax.sgd(learning_rate)


def note(record):
    with open("notes", "a") as notes:
        print(os.getpid(), len(calls), file=notes)
"""


@pytest.mark.exhaustive
def test_runs_of_own_code_share_a_process_but_no_global_variables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("own_sweep_method.py").write_text(OWN_METHOD)
    Path("methods.py").write_text(
        f"{VARIANTS}from own_sweep_method import mine, note\n"
        "base = base.replace(optimizer=mine, callbacks=[note], log_every=1)\n"
        "variants = dict(a=base, b=base, c=base)"
    )
    assert main(["sweep", "methods.py", "--cpu-devices", "1", "--run.directory", "runs"]) == 0
    notes = {tuple(line.split()) for line in Path("notes").read_text().splitlines()}
    processes, calls = map(set, zip(*notes, strict=True))
    assert len(processes) == 2  # c has failed in the process of a and b
    assert len(calls) == 1
    assert run_table("runs")["state"].tolist() == 3 * ["finished"]


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        (["--variant", "a --run.steps 2"], "must have the form"),
        (["--variant", "a/b", "--variant", "a b"], "2 runs would have the folder a-b"),
        (["--variant", "a: --run.seed 1", "--run.seed", "0", "1"], "both set --run.seed"),
    ],
)
def test_unclear_variants_are_a_mistake(options, hint, tmp_path, mistake):
    assert hint in mistake("sweep", "digits", *options, "--run.directory", str(tmp_path))


BASE = Experiment(
    model=LinearConfig(),
    data=ImagesConfig("digits", batch=8),
    run=RunConfig(steps=4, log_every=1, checkpoint_every=1, tensorboard=False),
)


@dataclass(frozen=True)
class WithAnything(LocalSGD):
    extra: object = None


@pytest.mark.parametrize(
    ("algorithm", "cause"),
    [
        (WithAnything(extra=np.ones((2, 2))), "algorithm.extra has the type ndarray"),
        (WithAnything(extra={(1, 2): 3}), "algorithm.extra has the key (1, 2)"),
        (DiLoCo(outer_optimizer=optax.sgd(1)), "outer_optimizer is a finished optimizer"),
    ],
)
def test_a_setting_that_cannot_be_stored_is_refused_before_any_run(algorithm, cause, tmp_path):
    with pytest.raises(UserError, match=re.escape(cause)):
        sweep([BASE, BASE.replace(algorithm=algorithm)], tmp_path)
    assert not [*tmp_path.iterdir()]


def test_a_setting_that_cannot_be_swept_names_the_way_to_it():
    with pytest.raises(UserError, match="--algorithm.extra holds a set.*`variants`"):
        override(BASE.replace(algorithm=WithAnything(extra={1})), ["--algorithm.extra", "1"], "")
    own = Experiment.from_loss(lambda w, x, scale=1: scale * (x @ w).mean(), np.ones(2), np.eye(2))
    with pytest.raises(UserError, match="`scale`: make it a field of a frozen dataclass"):
        own.replace(scale=2)


@pytest.mark.exhaustive
def test_methods_that_differ_only_inside_functions_each_have_a_best_run(tmp_path):
    for name, rate in (("slow", 1), ("fast", 2)):
        method = BASE.replace(algorithm=WithAnything(extra=optax.sgd(rate)))
        for steps in (1, 2):
            research.train(
                method.replace(steps=steps), directory=tmp_path / f"{name},steps-{steps}"
            )
    table = str(compare_runs(tmp_path, best="run.steps"))
    assert table.count("slow") == table.count("fast") == 1


def fail_once(record):
    if record["step"] == 3 and Path("broken").exists():
        raise OSError("the cable is loose")


def stop_early(record):
    return record["step"] == 1


@pytest.mark.exhaustive
def test_a_failed_run_is_tried_again_and_one_that_a_callback_has_ended_is_not(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    Path("broken").touch()
    variants = {
        "a": BASE.replace(callbacks=(fail_once,)),
        "b": BASE.replace(callbacks=(stop_early,)),
    }
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "7")
    table = sweep(variants, "runs")
    assert [group.state for group in table] == ["failed", "stopped 50 %"]
    assert "the cable is loose" in table.to_csv() and "| a | failed |" in table.to_markdown()
    Path("broken").unlink()
    assert sweep(variants, "runs")[0].state == "failed"  # a later task of the same array
    monkeypatch.delenv("SLURM_ARRAY_JOB_ID")
    assert [group.state for group in sweep(variants, "runs")] == ["finished", "stopped 50 %"]
    assert "restored step" in capsys.readouterr().out


@pytest.mark.exhaustive
def test_an_error_after_the_last_checkpoint_fails_only_that_attempt(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError("the cable is loose")

    jobs = [Job("a", BASE)]
    with monkeypatch.context() as patch:
        patch.setattr("research.runs.loop.run_to_end.print_result", fail)
        assert train_sweep(tmp_path, jobs) == 1
    logged = (tmp_path / "a/metrics.jsonl").read_text()
    assert train_sweep(tmp_path, jobs) == 0
    assert (tmp_path / "a/metrics.jsonl").read_text() == logged
    assert run_table(tmp_path)["state"].tolist() == ["finished"]


@pytest.mark.exhaustive
def test_the_error_of_a_schedulers_handler_ends_the_sweep(tmp_path):
    def time_is_up(number, frame):
        raise TimeoutError

    warned = BASE.replace(callbacks=[lambda record: signal.raise_signal(signal.SIGUSR2)])
    before = signal.signal(signal.SIGUSR2, time_is_up)
    try:
        with pytest.raises(TimeoutError):
            sweep({"a": warned, "b": BASE}, tmp_path)
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert run_table(tmp_path)["state"].tolist() == ["stopped"]


@pytest.mark.exhaustive
def test_a_run_that_another_copy_trains_is_left_to_it(tmp_path):
    (tmp_path / "a,seed-0").mkdir()
    with open(tmp_path / "a,seed-0" / ".claim", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert sweep({"a": BASE}, tmp_path, seeds=(0, 1))[0].seeds == [1]
    sweep({"a": BASE}, tmp_path, seeds=(0, 1))
    assert [group.seeds for group in compare_runs(tmp_path)] == [[0, 1]]


OWN = """
from dataclasses import dataclass
from flax import nnx

@dataclass(frozen=True)
class Own:
    def build(self, specification, rngs):
        return nnx.Linear(2, 2, rngs=rngs, use_bias={})
"""


@pytest.mark.exhaustive
def test_a_run_is_reused_only_with_its_settings_code_and_data(tmp_path):
    def experiment(bias=True):
        (file := tmp_path / "own_linear.py").write_text(OWN.format(bias))
        return BASE.replace(
            model=load_file(file).Own(), data=CSVConfig(str(table), target="y", batch=8)
        )

    (table := tmp_path / "t.csv").write_text(
        "a,b,y\n" + "".join(f"{i / 2},{i % 7},{'uv'[i % 2]}\n" for i in range(99))
    )
    assert sweep([experiment()], tmp_path)[0].state == "finished"
    assert sweep([experiment()], tmp_path)[0].state == "finished"
    with pytest.raises(UserError, match=r"other settings \(run.steps was 4, and is now 5"):
        sweep([experiment().replace(steps=5)], tmp_path)
    with pytest.raises(UserError, match="other code"):
        sweep([experiment(bias=False)], tmp_path)
    table.write_text(table.read_text() + "1,2,u\n")
    with pytest.raises(UserError, match="other data"):
        sweep([experiment()], tmp_path)


@pytest.mark.exhaustive
@pytest.mark.long
def test_the_optuna_study_of_the_manual_prunes_bad_trials(tmp_path, monkeypatch):
    optuna = pytest.importorskip("optuna", reason="no Optuna: make setup EXTRA=sweeps")
    page = (Path(__file__).parents[2] / "docs" / "compare_runs.md").read_text()
    [code] = re.findall(r"```py\n(def objective.*?)```", page, re.DOTALL)
    assert len([line for line in code.splitlines() if line]) <= 10
    monkeypatch.chdir(tmp_path)
    study = optuna.create_study(pruner=optuna.pruners.MedianPruner(n_startup_trials=1))
    for rate in (1e-2, 1e-4):
        study.enqueue_trial({"rate": rate})
    monkeypatch.setattr(optuna, "create_study", lambda **_: study)
    experiment = BASE.replace(steps=20, evaluate_every=5, checkpoint_every=0)
    exec(
        code.replace("n_trials=20", "n_trials=2"),
        {"experiment": experiment, "research": research, "optuna": optuna, "__name__": "study"},
    )
    assert [trial.state.name for trial in study.trials] == ["COMPLETE", "PRUNED"]
    best, pruned = run_table("runs").sort_values("validation_loss").to_dict("records")
    assert (
        study.best_value == best["validation_loss"] and best["step"] == 20 and pruned["step"] < 10
    )
