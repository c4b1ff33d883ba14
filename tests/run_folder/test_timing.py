"""A run measures its goodput and its utilization, and names a process that delays the others."""

import contextlib
import json
import os
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.base.paths import PACKAGE
from research.errors import UserError
from research.hosts.system import hardware
from research.run_folder.storage import folder
from research.run_folder.storage.saving.checkpoints import Checkpoints
from research.run_folder.timing import goodput
from tests.run_folder.test_own_run import open_run, train
from tests.runs.test_branches import EXPERIMENT


def times_of(run):
    return json.loads((run / "goodput.json").read_text())


def test_starts_saves_and_repeated_steps_are_lost_time(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(goodput, "time", clock)
    monkeypatch.setattr(folder, "time", clock)
    monkeypatch.setattr(goodput, "_has_had_run", True)

    def slow_save(*arguments, save=Checkpoints.save):
        clock.now += 5
        save(*arguments)

    monkeypatch.setattr(Checkpoints, "save", slow_save)
    for failing_step in (7, None):
        with contextlib.suppress(OSError), open_run(tmp_path, 8, checkpoint_every=4) as run:
            clock.now += 30
            run.restore_or(lambda: 0)
            for number in run:
                run.record(number)  # it only dispatches the step, which then takes 2 s
                clock.now += 2
                if run.step == failing_step:
                    raise OSError("a host has failed")
        clock.now += 1000  # in a queue
    assert times_of(tmp_path) == pytest.approx(
        {
            "goodput": 16 / (16 + 60 + 10 + 6),
            "step": 8,
            "useful_steps": 8,
            "useful_seconds": 16,
            "starts": 2,
            "start_seconds": 60,
            "save_seconds": 10,
            "repeated_steps": 3,
            "repeated_seconds": 6,
        }
    )
    # The last step is logged before its own 2 s and its save.
    assert research.load(tmp_path).metrics["goodput"][-1] == pytest.approx(14 / (14 + 60 + 5 + 6))


def test_a_run_of_train_has_a_goodput_that_its_branch_does_not_inherit(tmp_path):
    run = research.train(EXPERIMENT, directory=tmp_path / "run")
    assert 0 < run.metrics["goodput"][-1] < 1 and times_of(run)["save_seconds"] > 0
    branch = times_of(research.branch(run, step=2, directory=tmp_path / "branch"))
    assert (branch["starts"], branch["useful_steps"], branch["repeated_steps"]) == (1, 4, 0)


@pytest.mark.slow_cases("")
@pytest.mark.parametrize("damage", ["", "[]", '{"step": "4"}', '{"save_seconds": NaN}'])
def test_a_damaged_file_costs_a_warning(damage, tmp_path, capsys):
    train(tmp_path, 1)
    (tmp_path / "goodput.json").write_text(damage)
    train(tmp_path, 3)
    assert "the goodput counts from this start" in capsys.readouterr().err
    assert times_of(tmp_path)["useful_steps"] == 2


PEAK = 989e12


@pytest.fixture
def with_a_peak(monkeypatch):
    """Gives CPUs the figures of an H100."""
    monkeypatch.setitem(hardware.HARDWARE, "cpu", replace(hardware.GPUS["h100"], name="cpu"))


def test_a_loop_counts_the_flops_of_all_its_calls_without_another_compilation(
    with_a_peak, tmp_path, caplog
):
    @research.jit(mesh={"data": 2})
    def descend(weights, x):
        return weights - research.grad(lambda w: jnp.tanh(x @ w).mean())(weights)

    with open_run(tmp_path, 4, log_every=2) as run, jax.log_compiles():
        weights = run.restore_or(lambda: jnp.ones((24, 16)))
        for number in run:
            for _ in range(number + 1):
                weights = descend(weights, np.ones((32, 24), np.float32))
            run.record(weights)
    metrics = research.load(tmp_path).metrics
    flops = 2 * (2 * 32 * 24 * 16)  # forward, and for the gradient of the weights
    calls = np.array([1, 2, 3.5])  # for each step of the three records
    expected = calls * flops * metrics["steps_per_second"] / (2 * PEAK)
    np.testing.assert_allclose(metrics["mfu"], expected)
    assert caplog.text.count("Finished XLA compilation of jit(descend)") == 1


def test_a_loop_with_plain_jit_states_its_flops(with_a_peak, tmp_path):
    train(tmp_path / "unknown", 1)
    assert "mfu" not in research.load(tmp_path / "unknown").metrics
    train(tmp_path / "stated", 2, flops_per_step=6e9)
    metrics = research.load(tmp_path / "stated").metrics
    expected = 6e9 * metrics["steps_per_second"] / (jax.device_count() * PEAK)
    np.testing.assert_allclose(metrics["mfu"], expected)
    with pytest.raises(UserError, match="`flops_per_step` is -1"):
        train(tmp_path / "wrong", 1, flops_per_step=-1)


SCRIPT = """
import time
import jax, jax.numpy as jnp, numpy as np, research
from research.run_folder.timing import pace

pace.EVERY_SECONDS = 0.0

@research.jit(mesh={"data": 2})
def sharded_step(weights, x):
    value, gradient = research.value_and_grad(lambda w: jnp.tanh(x @ w).mean())(weights)
    return weights - gradient, value

# A CPU would run a smaller program within its call, which an accelerator never does.
mapped = jax.pmap(lambda x: jax.lax.pmean((x @ x).sum(), "x"), "x")

def train(name, step):
    print("loop with", name, flush=True)
    with research.open_run(name, 20, log_every=4, tensorboard=False) as run:
        weights = run.restore_or(lambda: jnp.ones(2))
        for _ in run:
            time.sleep(0.1 * jax.process_index())
            weights, value = step(weights)
            run.record(weights, loss=value)

train("jit", lambda weights: jax.block_until_ready(sharded_step(weights, np.ones((4, 2), "f"))))
train("pmap", lambda weights: (weights, mapped(np.ones((1, 64, 64), "f"))))
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_a_loop_names_the_process_whose_loader_is_slow(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    launch = "-m", "research", "launch", "--processes", "2", "--", "python", "train.py"
    environment = os.environ | {"PYTHONPATH": str(PACKAGE.parent), "JAX_NUM_CPU_DEVICES": "1"}
    output = subprocess.check_output(
        [sys.executable, *launch],
        cwd=tmp_path,
        env=environment,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
    )
    for name, lines in zip(["jit", "pmap"], output.split("loop with")[-2:], strict=True):
        assert research.load(tmp_path / name).metrics["slowest_process"][-1] == 1
        assert "process 1 on host" in lines and "process 0 on host" not in lines, output
    assert (
        times_of(tmp_path / "jit")["start_seconds"] > times_of(tmp_path / "pmap")["start_seconds"]
    )
