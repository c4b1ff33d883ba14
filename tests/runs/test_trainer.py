"""Features of training: the best checkpoint, a moving average, skipped batches, and honest stops.

The expected weights come from a plain loop with Flax and optax.
"""

import json
import os
import signal
from dataclasses import dataclass, replace

import jax
import numpy as np
import optax
import pytest
from flax import nnx

from research import (
    SGD,
    Adam,
    ArraysConfig,
    Experiment,
    RunConfig,
    Stepper,
    evaluate,
    load,
    resume,
    train,
)
from research.algorithms import DPSGD, DeepEnsemble, FedAvg
from research.data import IID, Batches
from research.errors import Diverged, Preempted, UserError
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import read_lines
from research.run_folder.storage.logs.kept_steps import Criterion
from research.run_folder.storage.logs.metrics import read
from research.runs.loop import loop
from research.runs.preparation.prepare import prepare
from research.runs.preparation.restore import LoadedRun
from research.runs.results.export import export
from research.tools.cli.main import main
from tests.releases.stored import with_run


class Net(nnx.Module):
    def __init__(self, rngs, normalizes):
        self.first = nnx.Linear(4, 8, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(8, momentum=0.5, rngs=rngs) if normalizes else None
        self.last = nnx.Linear(8, 2, rngs=rngs)

    def __call__(self, x):
        x = self.first(x)
        # Data sets refuse NaN. An input of 1000 or more makes one here.
        x = x + 0 * jax.numpy.exp(abs(x).max(axis=1, keepdims=True))
        return self.last(nnx.tanh(x if self.norm is None else self.norm(x)))


@dataclass(frozen=True)
class Own:
    normalizes: bool = False

    def build(self, specification, rngs):
        return Net(rngs, self.normalizes)


X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)
HELD_OUT = X * np.float32([1, -1, -1, -1])  # other examples with the same labels
FEDERATED = FedAvg(partition=IID(num_clients=2), clients_per_round=2)


@pytest.fixture
def experiment(tmp_path):
    return Experiment(
        model=Own(),
        data=ArraysConfig(train=(X, Y), validation=(HELD_OUT, Y), batch=8),
        optimizer=Adam(learning_rate=0.05, schedule="constant", clip=None),
        run=RunConfig(directory=str(tmp_path / "run"), steps=10, log_every=1, tensorboard=False),
    )


def plain_loop(experiment, inputs):
    """Returns the module after training with `optax.apply_if_finite`, and `optax.ema` of it."""
    setup = prepare(experiment)
    module = Net(nnx.Rngs(0), experiment.model.normalizes)
    with jax.set_mesh(setup.mesh):
        nnx.update(module, jax.device_get(setup.training.programs.init().parameters))
    graph, weights, statistics = nnx.split(module, nnx.Param, ...)
    optimizer, ema = optax.apply_if_finite(optax.adam(0.05), 100), optax.ema(0.8)
    state, ema_state = optimizer.init(weights), ema.init(weights)

    @jax.jit
    def step(weights, statistics, state, x, y):
        def loss(weights):
            module = nnx.merge(graph, weights, statistics, copy=True)
            value = optax.softmax_cross_entropy_with_integer_labels(module(x), y).mean()
            return value, nnx.state(module, nnx.BatchStat)

        gradients, new = jax.grad(loss, has_aux=True)(weights)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), new, state

    for number in range(experiment.run.steps):
        rows = setup.training.batches.indexes(number)
        weights, new, state = step(weights, statistics, state, inputs[rows], Y[rows])
        if state.last_finite:
            statistics = new
            average, ema_state = ema.update(weights, ema_state)
    modules = [nnx.merge(graph, each, statistics, copy=True) for each in (weights, average)]
    for each in modules:
        each.eval()
    return modules


def with_optimizer(experiment, **changes):
    return replace(experiment, optimizer=replace(experiment.optimizer, **changes))


@pytest.mark.exhaustive
def test_the_moving_average_is_that_of_optax_and_survives_a_resume(experiment):
    experiment = with_optimizer(experiment, average_decay=0.8)
    run = resume(train(with_run(steps=4)(experiment)), with_run(steps=10))
    last, average = plain_loop(experiment, X)
    np.testing.assert_allclose(load(run).model(X), average(X), atol=1e-4)  # float32 in 10 steps
    assert abs(last(X) - average(X)).max() > 0.1
    expected = optax.softmax_cross_entropy_with_integer_labels(average(HELD_OUT), Y).mean()
    assert read(run / "metrics.jsonl")[-1]["validation_loss"] == pytest.approx(
        float(expected), abs=1e-4
    )


@pytest.mark.exhaustive
def test_a_private_run_evaluates_its_average(experiment):
    experiment = replace(with_optimizer(experiment, average_decay=0.8), algorithm=DPSGD())
    run = train(with_run(checkpoint_every=1, keep_checkpoints=10)(experiment))
    states = [LoadedRun(RunFolder(run), step=step).state for step in range(1, 11)]
    kernels = [np.asarray(state.parameters["last"]["kernel"]) for state in states]
    expected = np.average(kernels, axis=0, weights=0.8 ** np.arange(9, -1, -1))
    np.testing.assert_allclose(load(run).module.last.kernel[...], expected, atol=1e-5)


def poisoned(experiment, rows):
    inputs = X.copy()
    inputs[rows] = 1e6
    return replace(experiment, data=replace(experiment.data, train=(inputs, Y))), inputs


@pytest.mark.exhaustive
def test_a_run_that_met_a_bad_batch_resumes_and_skips_it(experiment):
    bad = Batches(range(64), 8, seed=0).indexes(2)[0]  # in step 3, and once in the next epoch
    experiment, inputs = poisoned(replace(experiment, model=Own(normalizes=True)), bad)
    experiment = with_run(steps=16, checkpoint_every=2)(experiment)
    with pytest.raises(Diverged, match="at step 3"):
        train(experiment)
    run = experiment.run.directory
    resume(run, lambda old: with_run(steps=5)(with_optimizer(old, skip_non_finite=True)))
    run = resume(run, with_run(steps=16))
    records, lines = read(run / "metrics.jsonl"), read_lines(run / "skipped.jsonl", dict)
    assert [bad in line["examples"] for line in lines] == [True, True]
    assert [r["step"] for r in records if "loss" not in r] == [line["step"] for line in lines]
    assert records[-1]["batches_skipped"] == 2
    json.dumps(records, allow_nan=False)
    expected, module = plain_loop(experiment, inputs)[0], load(run).module
    assert type(module).__name__ == "Net"
    np.testing.assert_allclose(module.norm.var[...], expected.norm.var[...], atol=1e-4)
    np.testing.assert_allclose(module(X), expected(X), atol=1e-4)


class Scaled(nnx.Module):
    """Has a mask of -inf, and a statistic that is NaN from step 3 on. No metric shows it."""

    def __init__(self, rngs):
        self.linear = nnx.Linear(4, 2, rngs=rngs)
        self.mask = nnx.BatchStat(jax.numpy.array([0.0, -np.inf]))
        self.scale = nnx.BatchStat(jax.numpy.array(2.0))

    def __call__(self, x):
        self.scale[...] = jax.numpy.sqrt(self.scale[...] - 1)  # 1, 0, NaN
        return self.linear(x)


@dataclass(frozen=True)
class OwnScaled:
    def build(self, specification, rngs):
        return Scaled(rngs)


def test_a_run_neither_saves_nor_restores_a_buffer_with_nan(experiment, monkeypatch, capsys):
    experiment = with_run(steps=3, checkpoint_every=2)(replace(experiment, model=OwnScaled()))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(loop.Loop, "check_state", lambda run: None)
        run = train(experiment)
    sentence = r"buffers.scale\S* has NaN at step 3, and the last good checkpoint is 2"
    with pytest.raises(Diverged, match=sentence):
        resume(run, with_run(steps=3))
    assert "checkpoint 3 is not used, because buffers.scale" in capsys.readouterr().err


def test_a_stepper_saves_no_buffer_with_nan(experiment):
    stepper = Stepper(replace(experiment, model=OwnScaled()))
    stepper.step()
    stepper.step()
    earlier = stepper.state
    stepper.step()
    with pytest.raises(Diverged, match=r"buffers.scale\S* has NaN at step 3"):
        stepper.save()
    assert not os.path.exists(experiment.run.directory)
    stepper.state = earlier
    assert complete_steps(stepper.save() / "checkpoints") == [2]


def test_only_bad_batches_end_the_run(experiment, monkeypatch):
    monkeypatch.setattr(loop, "MAX_IN_A_ROW", 3)
    experiment, _ = poisoned(with_optimizer(experiment, skip_non_finite=True), slice(None))
    with pytest.raises(Diverged, match="at step 4"):
        train(experiment)


def test_the_schedule_moves_on_in_a_skipped_step():
    optimizer = SGD(1.0, "linear", clip=None, skip_non_finite=True).build(4)
    state, updates = optimizer.init(np.zeros(1)), []
    for gradient, loss in ((1.0, 0.0), (np.nan, 0.0), (1.0, np.inf), (1.0, 0.0)):
        update, state = optimizer.update(np.full(1, gradient, "f"), state, np.zeros(1), value=loss)
        updates.append(float(update[0]))
    assert updates == [-1.0, 0.0, 0.0, -0.25]


@pytest.mark.slow_cases("algorithm0-setting0-one example decide about a whole step")
@pytest.mark.parametrize(
    ("algorithm", "setting", "message"),
    [
        (DPSGD(), {"skip_non_finite": True}, "one example decide about a whole step"),
        (
            replace(FEDERATED, server_optimizer=SGD(average_decay=0.9)),
            {},
            "server-optimizer can neither",
        ),
    ],
)
def test_settings_that_cannot_work_are_refused(experiment, algorithm, setting, message):
    with pytest.raises(UserError, match=message):
        prepare(replace(with_optimizer(experiment, **setting), algorithm=algorithm))


# The best checkpoint ------------------------------------------------------------------------------


def test_the_best_checkpoint_is_kept_and_any_kept_step_loads(experiment, capsys):
    # A third of the validation labels are wrong, so their loss falls and then rises.
    data = replace(experiment.data, validation=(HELD_OUT, np.where(np.arange(64) % 3, Y, 1 - Y)))
    settings = with_run(steps=12, evaluate_every=1, checkpoint_every=0, keep_checkpoints=1)
    run = resume(train(settings(replace(experiment, data=data))), with_run(steps=16))
    best = min(read(run / "metrics.jsonl"), key=lambda record: record["validation_loss"])
    assert complete_steps(run / "checkpoints") == [best["step"], 12, 16]
    assert evaluate(run, step="best")["loss"] == pytest.approx(best["validation_loss"])
    assert load(run, step="best").model.step == best["step"]
    assert load(run).model.step == 16
    assert main(["evaluate", str(run), "--step", str(best["step"])]) == 0
    assert f"step {best['step']}, validation split" in capsys.readouterr().out
    with pytest.raises(UserError, match=f"no checkpoint of step 15: .* {best['step']}, 12, 16"):
        evaluate(run, step=15)
    next((run / "checkpoints" / str(best["step"]) / "default").glob("_METADATA")).write_text("")
    with pytest.raises(UserError, match="cannot be read .* choose another step"):
        LoadedRun(RunFolder(run), step="best")


@pytest.mark.exhaustive
def test_two_processes_keep_a_best_step_that_is_sampled_and_exported(
    config, research, tmp_path, capsys
):
    run, options = tmp_path / "run", ["--run.evaluate-every", 2, "--run.keep-checkpoints", 1]
    options += ["--optimizer.skip-non-finite", True, "--optimizer.average-decay", 0.5]
    launch = "launch", "--processes", 2, "--"
    research(*launch, "train", config, "--run.directory", run, *options)
    assert complete_steps(run / "checkpoints") == [12]
    research(*launch, "resume", run, "--run.steps", 15, "--run.keep-best", "max:loss")
    assert complete_steps(run / "checkpoints") == [12, 15]
    assert main(["sample", str(run), "--step", "best", "--tokens", "2"]) == 0
    assert main(["export", str(run), "--step", "best", "--to", str(tmp_path / "out")]) == 0
    assert "exported step 12" in capsys.readouterr().out


@pytest.mark.exhaustive
def test_an_earlier_best_checkpoint_is_deleted(experiment):
    run = train(with_run(evaluate_every=5, checkpoint_every=5, keep_checkpoints=1)(experiment))
    assert complete_steps(run / "checkpoints") == [10]


@pytest.mark.exhaustive
def test_the_metric_of_the_best_checkpoint(experiment):
    values = [0.5, float("nan"), 0.9, 0.9, 0.1]
    records = [{"step": step, "validation_accuracy": v} for step, v in enumerate(values)]
    assert Criterion.of("accuracy").best(records)["step"] == 2
    assert Criterion.of("min:accuracy").best(records)["step"] == 4
    assert Criterion.of("bleu") == ("validation_bleu", -1)
    with pytest.raises(UserError, match="use min:luck or max:luck"):
        train(with_run(keep_best="luck")(experiment))
    with pytest.raises(UserError, match="acuracy is no metric.*`accuracy`.* step 2 is saved"):
        train(with_run(keep_best="max:acuracy", evaluate_every=2)(experiment))
    assert LoadedRun(RunFolder.existing(experiment.run.directory)).step == 2


# Stops and resumes --------------------------------------------------------------------------------


def terminate(record):
    if record["step"] == 2 and "loss" in record:
        os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.exhaustive
def test_train_raises_after_a_signal(experiment, tmp_path):
    with pytest.raises(Preempted, match=r"SIGTERM stopped this run at step \d of 10: continue"):
        train(replace(experiment, callbacks=(terminate,)))
    with pytest.raises(UserError, match=r"is not finished, .* with --step \d"):
        export(experiment.run.directory, tmp_path / "model")
    assert not (tmp_path / "model").exists()
    assert load(resume(experiment.run.directory)).model.step == 10


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "algorithm", [None, pytest.param(DeepEnsemble(members=8), marks=pytest.mark.exhaustive)]
)
def test_an_epoch_has_each_example_once_if_the_batch_changes(experiment, algorithm, monkeypatch):
    seen, indexes = {}, Batches._examples

    def record(self, step, rows):
        if self.seed == 0 and len(rows) % self.batch == 0:  # of one step, or of a group of steps
            for later, batch in enumerate(indexes(self, step, rows).reshape(-1, self.batch)):
                seen[self.batch, step + later] = batch
        return indexes(self, step, rows)

    def with_batch(batch, steps):
        return lambda old: with_run(steps=steps)(replace(old, data=replace(old.data, batch=batch)))

    monkeypatch.setattr(Batches, "_examples", record)
    run = train(with_batch(16, 2)(replace(experiment, algorithm=algorithm or experiment.algorithm)))
    resume(run, with_batch(8, 3))
    resume(run, with_run(steps=6))
    steps = [(16, 0), (16, 1), (8, 2), (8, 3), (8, 4), (8, 5)]
    assert sorted(np.concatenate([seen[step] for step in steps])) == list(range(64))
