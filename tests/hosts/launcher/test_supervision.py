"""What a process reports to its launcher."""

import json
import os

import jax
import numpy as np
import pytest

from research import Experiment, ImagesConfig, MLPConfig, RunConfig, train
from research.algorithms import LocalSGD
from research.hosts.launcher import supervision
from research.hosts.launcher.watchdog import Watchdog
from research.run_folder.recorder import IN_FLIGHT


def test_the_last_step_before_a_phase_is_always_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fast runs report only some steps, but a stopped run must not seem to lose its last one."""
    reading, writing = os.pipe()
    monkeypatch.setattr(supervision, "_beats", writing)
    monkeypatch.setattr(supervision, "_last_report", float("-inf"))
    monkeypatch.setattr(supervision, "EVERY_SECONDS", 3600.0)
    # Runs of earlier tests in this process have announced their slow steps.
    monkeypatch.setattr(supervision, "_slow_until", -1)
    monkeypatch.setattr(supervision, "_slow_steps", [])
    for step in (1, 2, 3):
        supervision.report_step(step)
    supervision.report_phase("ending")
    supervision.report_phase("stopped", at=3)
    os.close(writing)
    with os.fdopen(reading) as reports:
        assert [json.loads(line) for line in reports] == [
            {"step": 1},
            {"phase": "ending", "step": 3},
            {"phase": "stopped", "at": 3},
        ]


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch):
    """The reports of this process, as if a launcher had just started it."""
    lines = []
    monkeypatch.setattr(supervision, "send_report", lambda **facts: lines.append(facts))
    monkeypatch.setattr(supervision, "_beats", -1)
    monkeypatch.setattr(supervision, "_slow_until", -1)
    monkeypatch.setattr(supervision, "_slow_steps", [])
    monkeypatch.setattr(supervision, "_own_progress", Watchdog(5.0, 0.0))
    return lines


def announced(reports):
    return [report["slow_until"] for report in reports if "slow_until" in report]


def test_a_compilation_between_steps_is_announced_once(reports, monkeypatch) -> None:
    listeners, register = [], jax.monitoring.register_scalar_listener
    monkeypatch.setattr(jax.monitoring, "register_scalar_listener", listeners.append)
    supervision.report_compilations()
    register(*listeners)
    try:
        program = jax.jit(lambda x: x + 1)
        supervision.report_phase("training")
        for step in (7, 8):
            supervision.report_step(step)
            program(np.ones(2))
    finally:
        jax.monitoring.unregister_scalar_listener(*listeners)
    assert announced(reports) == [7 + IN_FLIGHT + 1]


@pytest.mark.exhaustive
def test_the_first_exchange_of_replicas_is_announced_before_it_starts(
    reports, monkeypatch, tmp_path
) -> None:
    monkeypatch.setattr(supervision, "_stacks", None)
    monkeypatch.setattr(supervision.faulthandler, "register", lambda *_, **__: None)
    train(
        Experiment(
            model=MLPConfig(widths=(4,)),
            data=ImagesConfig(name="digits", batch=16),
            algorithm=LocalSGD(replicas=2, period=6),
            run=RunConfig(steps=13, directory=str(tmp_path / "run"), tensorboard=False),
        )
    )
    supervision._stacks.close()
    assert announced(reports) == [6]
    before = reports[: reports.index({"slow_until": 6})]
    assert max(report.get("step", 0) for report in before) + IN_FLIGHT < 6
