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
from research.runs.planning.inspect import inspect_experiment
from research.runs.preparation.autotune import ROUNDS, autotune, repetitions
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


def clock_of(durations: Iterable[float]) -> Callable[[], float]:
    """Returns a clock that lets successive steps take these `durations`."""
    times = itertools.chain.from_iterable((0.0, seconds) for seconds in durations)
    return lambda: next(times)


def choose(scan: list[float], vmap: list[float]) -> tuple[RunSetup, list[str]]:
    """Returns the run with the chosen schedule, and the printed lines.

    `scan` and `vmap` are the durations of the timed steps. The warm-up steps before them take 5 and
    7 seconds, which must not count.
    """
    lines: list[str] = []
    durations = [5.0, 7.0, *itertools.chain.from_iterable(zip(scan, vmap, strict=True))]
    return autotune(prepare(experiment("auto")), lines.append, clock_of(durations)), lines


@pytest.mark.exhaustive
def test_the_schedule_with_the_lower_median_is_used() -> None:
    slow, fast = [0.03] * ROUNDS, [0.02] * ROUNDS
    disturbed = [*fast[:-1], 9.0]  # another program slowed down one step
    cases = (slow, fast, "vmap"), (disturbed, slow, "scan"), (fast, fast, "scan")
    for scan, vmap, schedule in cases:
        chosen, (line,) = choose(scan, vmap)
        assert chosen.experiment.algorithm.schedule == schedule
        assert f"scan {1e3 * scan[0]:.1f} ms, vmap {1e3 * vmap[0]:.1f} ms" in line
        assert line.endswith(f"using --algorithm.schedule {schedule}")
        step: Any = chosen.training.compile()
        assert (" while(" in step.as_text()) == (schedule == "scan")  # the loop over replicas


@pytest.mark.exhaustive
def test_scan_is_used_if_vmap_does_not_fit_into_memory() -> None:
    def full() -> float:
        raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory allocating 9 bytes")

    lines: list[str] = []
    chosen = autotune(prepare(experiment("auto")), lines.append, full)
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
    times: tuple[int, ...], schedule: str, width: int | None
) -> None:
    """A device has 12 clients, and the schedule chunk computes groups of 6."""
    lines: list[str] = []
    chosen = autotune(prepare(rounds()), lines.append, clock_of(itertools.cycle(times)))
    algorithm: Any = chosen.experiment.algorithm
    assert (algorithm.schedule, algorithm.width) == (schedule, width)
    assert f"chunk --algorithm.width 6 {1e3 * times[1]:.1f} ms" in lines[0]
    words = f"chunk --algorithm.width {width}" if width else schedule
    assert lines[0].endswith(f"using --algorithm.schedule {words}")


def test_long_rounds_are_timed_fewer_times() -> None:
    assert [repetitions(seconds) for seconds in (0.0, 10.0, 25.0, 1000.0)] == [ROUNDS, ROUNDS, 2, 1]


def test_nothing_is_measured_without_a_choice() -> None:
    def broken() -> float:
        raise AssertionError("the clock was read")

    for schedule, replicas in (("auto", 8), ("vmap", 16)):  # one replica per device; fixed schedule
        setup = prepare(experiment(schedule, replicas))
        assert autotune(setup, print, broken) is setup
    setup = prepare(rounds(clients_per_round=8))  # one client per device
    assert autotune(setup, print, broken) is setup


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
times = itertools.chain.from_iterable((0.0, seconds) for seconds in durations)
chosen = autotune(prepare(experiment), print, lambda: next(times))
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
