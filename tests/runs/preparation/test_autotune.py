"""Schedule `auto`: the fastest by a clock, and the same for the whole run."""

import itertools
import json
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import pytest

from research.algorithms import FedAvg, LocalSGD
from research.data import IID
from research.experiment import (
    SGD,
    AdamW,
    Experiment,
    MeshConfig,
    MLPConfig,
    RunConfig,
    TableConfig,
)
from research.hosts.launcher.launch import launch
from research.parallel.library.choice import timing
from research.runs.planning.inspect import inspect_experiment
from research.runs.preparation.autotune import autotune
from research.runs.preparation.prepare import prepare
from research.runs.preparation.setup import RunSetup
from research.runs.train import resume, train

ROOT = Path(__file__).parents[3]


def experiment(schedule: Any, replicas: int = 16) -> Experiment:
    return Experiment(
        model=MLPConfig(widths=(8,)),
        data=TableConfig(batch=32),
        optimizer=AdamW(schedule="constant"),
        mesh=MeshConfig(replica=8),
        algorithm=LocalSGD(replicas=replicas, schedule=schedule, period=3),
    )


def choose(
    setup: RunSetup, durations: Iterable[float], monkeypatch: pytest.MonkeyPatch
) -> tuple[RunSetup, list[str]]:
    """Returns the chosen run and the printed lines, if the turns take these `durations`."""
    lines: list[str] = []
    remaining = iter(durations)
    monkeypatch.setattr(timing, "_turn", lambda start: [next(remaining)])
    return autotune(setup, lines.append), lines


@pytest.mark.exhaustive
def test_the_schedule_with_the_lower_median_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    slow, fast = [0.03] * timing.ROUNDS, [0.02] * timing.ROUNDS
    disturbed = [*fast[:-1], 9.0]  # another program slowed down one step
    cases = (slow, fast, "vmap"), (disturbed, slow, "scan"), (fast, fast, "scan")
    for scan, vmap, schedule in cases:
        in_turns = itertools.chain.from_iterable(zip(scan, vmap, strict=True))
        chosen, (line,) = choose(prepare(experiment("auto")), in_turns, monkeypatch)
        assert chosen.experiment.algorithm.schedule == schedule
        assert f"scan {1e3 * scan[0]:.1f} ms" in line and f"vmap {1e3 * vmap[0]:.1f} ms" in line
        assert line.endswith(f"using --algorithm.schedule {schedule}")
        with jax.set_mesh(chosen.mesh):
            step: Any = chosen.training.compile()
        assert (" while(" in step.as_text()) == (schedule == "scan")  # the loop over replicas


@pytest.mark.exhaustive
def test_scan_is_used_if_vmap_does_not_fit_into_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def full() -> float:
        raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory allocating 9 bytes")

    chosen, lines = choose(prepare(experiment("auto")), iter(full, None), monkeypatch)
    assert chosen.experiment.algorithm.schedule == "scan"
    assert "vmap does not fit into memory" in lines[0]


def rounds(clients_per_round: int = 96) -> Experiment:
    return Experiment(
        model=MLPConfig(widths=(8,)),
        data=TableConfig(batch=8),
        optimizer=SGD(schedule="constant"),
        mesh=MeshConfig(replica=8, data=1),
        algorithm=FedAvg(
            partition=IID(num_clients=96), clients_per_round=clients_per_round, schedule="auto"
        ),
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("times", "schedule", "width"),
    [((1, 2, 3), "scan", None), ((2, 1, 3), "chunk", 6), ((3, 2, 1), "vmap", None)],
)
def test_the_fastest_of_three_schedules_for_clients_is_used(
    times: tuple[int, ...], schedule: str, width: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A device has 12 clients, and the schedule chunk computes groups of 6."""
    chosen, lines = choose(prepare(rounds()), itertools.cycle(times), monkeypatch)
    algorithm: Any = chosen.experiment.algorithm
    assert (algorithm.schedule, algorithm.width) == (schedule, width)
    assert f"chunk --algorithm.width 6 {1e3 * times[1]:.1f} ms" in lines[0]
    words = f"chunk --algorithm.width {width}" if width else schedule
    assert lines[0].endswith(f"using --algorithm.schedule {words}")


def test_long_steps_are_timed_fewer_times(monkeypatch: pytest.MonkeyPatch) -> None:
    durations = iter([40.0, 30.0])  # there is none for a second round
    monkeypatch.setattr(timing, "_turn", lambda start: [next(durations)])
    assert [*timing.time_steps({"scan": None, "vmap": None})] == ["vmap", "scan"]


def test_nothing_is_measured_without_a_choice() -> None:
    for schedule, replicas in (("auto", 8), ("vmap", 16)):  # one replica per device; fixed schedule
        setup = prepare(experiment(schedule, replicas))
        assert autotune(setup, print) is setup
    setup = prepare(rounds(clients_per_round=8))  # one client per device
    assert autotune(setup, print) is setup


@pytest.mark.exhaustive
def test_nothing_is_measured_to_inspect() -> None:
    assert "scan is used here" in inspect_experiment(experiment("auto")).warnings[0]
    assert not inspect_experiment(experiment("vmap")).warnings


@pytest.mark.exhaustive
def test_a_run_keeps_the_schedule_as_if_it_had_been_given(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], losses: Callable[[Path], dict[int, float]]
) -> None:
    measured, given = tmp_path / "measured", tmp_path / "given"

    def lasting(steps: int, folder: Path, schedule: Any) -> Experiment:
        run = RunConfig(str(folder), steps=steps, log_every=1, tensorboard=False)
        return replace(experiment(schedule), run=run)

    train(lasting(4, measured, "auto"))
    schedule = json.loads((measured / "config.json").read_text())["algorithm"]["schedule"]
    assert f"using --algorithm.schedule {schedule}" in capsys.readouterr().out
    resume(measured, lambda before: replace(before, run=replace(before.run, steps=8)))
    assert "using --algorithm.schedule" not in capsys.readouterr().out
    train(lasting(8, given, schedule))
    assert losses(measured) == losses(given)


AT_ODDS = """
import itertools, pathlib, sys
from research.hosts.group import processes

processes.initialize(cpu_devices=1)
from research.experiment import *
from research.algorithms import LocalSGD
from research.parallel.library.choice import timing
from research.runs.preparation.autotune import autotune
from research.runs.preparation.prepare import prepare

index = processes.index()
experiment = Experiment(
    model=MLPConfig(widths=(8,)),
    data=TableConfig(batch=8),
    mesh=MeshConfig(replica=2),
    algorithm=LocalSGD(replicas=4, schedule="auto"),
)
durations = itertools.cycle([2.0, 1.0] if index == 0 else [1.0, 2.0])  # scan, vmap
timing._turn = lambda start: [next(durations)]
chosen = autotune(prepare(experiment), print)
(pathlib.Path(sys.argv[1]) / f"schedule-{index}").write_text(chosen.experiment.algorithm.schedule)
"""


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_processes_that_measure_differently_take_the_schedule_of_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "script.py").write_text(AT_ODDS)
    program = [sys.executable, str(tmp_path / "script.py")]
    assert launch(2, [str(tmp_path)], program=program) == 0
    assert [(tmp_path / f"schedule-{index}").read_text() for index in (0, 1)] == ["vmap", "vmap"]
