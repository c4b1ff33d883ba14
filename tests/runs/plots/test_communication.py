"""Metrics over bytes sent and over the seconds on a network, as numbers and as figures."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from research.algorithms import AsyncSGD, GradientAveraging, LocalSGD
from research.errors import UserError
from research.experiment import (
    AdamW,
    Experiment,
    MeshConfig,
    MLPConfig,
    RunConfig,
    TableConfig,
)
from research.plots import exchange_curves, virtual_seconds
from research.run_folder.storage.folder import RunFolder
from research.runs.plots.communication import turns_of
from research.runs.storage.table import StoredRun
from research.runs.train import train

RECORDS: list[dict[str, Any]] = [
    # The first step is slow, because it includes the start of the run.
    {"step": 1, "loss": 5.0, "tokens_per_second": 10.0, "bytes_sent_total": 0},
    {"step": 10, "loss": 4.0, "tokens_per_second": 2000.0, "bytes_sent_total": 1e9},
    {"step": 20, "loss": 3.0, "tokens_per_second": 4000.0, "bytes_sent_total": 2e9},
]
WITH_MESSAGES = [r | {"messages_sent_total": m} for r, m in zip(RECORDS, (0, 14, 28), strict=True)]


def stored(path: Path, records=WITH_MESSAGES, backend="gpu", devices=1, **parts: Any) -> Path:
    """Returns the folder of a run with 1,000 tokens in a step."""
    files = {
        "config": Experiment(**parts).to_json(),
        "environment": {"devices": devices, "backend": backend},
        "step": {"unit": "tokens", "units_from": [[0, 1000]], "bytes_per_step": []},
    }
    for name, content in files.items():
        RunFolder(path).write(name, content)
    (path / "metrics.jsonl").write_text("".join(json.dumps(r) + "\n" for r in records))
    return path


def test_seconds_are_the_sum_of_computing_transfer_and_latency(tmp_path: Path) -> None:
    run = stored(tmp_path)  # 10 steps of 0.5 s, then 10 steps of 0.25 s
    assert virtual_seconds(run, bandwidth=1e30) == pytest.approx([0.5, 5.0, 7.5])
    assert virtual_seconds(run, 1e9) == pytest.approx([0.5, 5 + 8, 7.5 + 16])
    assert virtual_seconds(run, 1e9, 0.5) == pytest.approx([0.5, 5 + 8 + 7, 7.5 + 16 + 14])
    assert virtual_seconds(run, 1e11) == pytest.approx([0.5, 5.08, 7.66])


def test_the_computing_time_is_divided_by_the_turns(tmp_path: Path) -> None:
    five_replicas = stored(tmp_path, algorithm=LocalSGD(replicas=5))
    assert virtual_seconds(five_replicas, 1e9) == pytest.approx([0.1, 1 + 8, 1.5 + 16])


def test_a_single_record_is_enough(tmp_path: Path) -> None:
    assert virtual_seconds(stored(tmp_path, RECORDS[:1]), 1e9).tolist() == [100.0]


def test_asynchronous_runs_use_their_virtual_seconds(tmp_path: Path) -> None:
    records = [
        {"step": 1, "virtual_seconds": 3.0, "bytes_sent_total": 1e9},
        {"step": 2, "virtual_seconds": 4.0, "bytes_sent_total": 2e9},
    ]
    assert virtual_seconds(stored(tmp_path, records), 1e9).tolist() == [11.0, 20.0]


@pytest.mark.parametrize(
    ("change", "network", "sentence"),
    [
        ({}, (0.0, 0.0), "a bandwidth of 0 bit/s"),
        ({}, (1e9, -1.0), "a latency of -1 s"),
        ({"algorithm": AsyncSGD(bandwidth=1.0)}, (1e9,), "already include a network"),
        ({"records": [{"step": 1, "bytes_sent_total": 0}]}, (1e9,), "no tokens_per_second"),
        ({"records": RECORDS}, (1e9, 0.1), "has no messages_sent_total"),
        (
            {"records": [{"step": 1, "loss": 1.0, "tokens_per_second": 1.0}]},
            (1e9,),
            "has no bytes_sent_total: use --algorithm gradient-averaging",
        ),
    ],
)
def test_missing_metrics_and_impossible_networks_are_an_error(
    change: dict[str, Any], network: tuple[float, ...], sentence: str, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=sentence):
        virtual_seconds(stored(tmp_path, **change), *network)


@pytest.mark.parametrize(
    ("backend", "mesh", "replicas", "turns"),
    [
        ("gpu", {"replica": 4}, 4, 1),
        ("gpu", {"replica": 4}, 12, 3),
        ("cpu", {"replica": 4, "data": 2}, 4, 8),  # all devices share the cores
        ("cpu", {"replica": 4, "fsdp": 2}, 8, 8),
        ("cpu", {}, None, 8),  # a single model, sharded over `data`
        ("gpu", {}, None, 1),
    ],
)
def test_the_number_of_replicas_that_compute_one_after_another(
    backend: str, mesh: dict[str, int], replicas: int | None, turns: int, tmp_path: Path
) -> None:
    devices = 4 * mesh.get("fsdp", 1) if "replica" in mesh and "data" not in mesh else 8
    parts = {"algorithm": LocalSGD(replicas=replicas)} if replicas else {}
    run = stored(tmp_path, RECORDS, backend, devices, mesh=MeshConfig(**mesh), **parts)
    assert turns_of(StoredRun(run)) == turns


EXPERIMENT = Experiment(
    model=MLPConfig(widths=(8,)),
    data=TableConfig(batch=32),
    optimizer=AdamW(schedule="constant"),
    mesh=MeshConfig(data=8),
)
# 30 features, 8 units and 2 classes in float32. A ring of 8 devices sends 2 · 7/8 of them.
RING = 4 * (30 * 8 + 8 + 8 * 2 + 2) * 2 * 7 / 8


def test_a_synchronous_run_has_the_bytes_of_its_compiled_step(tmp_path: Path) -> None:
    run = train(EXPERIMENT, directory=tmp_path, steps=2, log_every=1, tensorboard=False)
    [line] = exchange_curves([run], over=["bytes"]).axes[0].lines
    # XLA sends the sums of the metrics with the gradients.
    assert line.get_xdata() == pytest.approx([RING, 2 * RING], rel=0.03)


@pytest.mark.exhaustive
def test_a_figure_of_two_runs(tmp_path: Path) -> None:
    folders = []
    for algorithm in (GradientAveraging(), LocalSGD(period=3)):
        folder = tmp_path / type(algorithm).__name__
        changed = replace(
            EXPERIMENT,
            mesh=MeshConfig(replica=8),
            algorithm=algorithm,
            run=RunConfig(str(folder), steps=6, log_every=1, tensorboard=False),
        )
        folders.append(train(changed))
    file = tmp_path / "made" / "runs.svg"
    figure = exchange_curves(folders, latency=1e-4, path=file)
    assert [axes.get_xlabel() for axes in figure.axes] == [
        "step",
        "bytes sent",
        "seconds at 1 Gbit/s, 100 µs",
        "seconds at 10 Gbit/s, 100 µs",
        "seconds at 100 Gbit/s, 100 µs",
    ]
    every, local = ([axes.lines[n].get_xdata() for axes in figure.axes] for n in (0, 1))
    assert list(every[0]) == list(local[0]) == [1, 2, 3, 4, 5, 6]
    assert list(every[1]) == [RING * step for step in range(1, 7)]
    assert list(local[1]) == [RING] * 3 + [2 * RING]  # nothing is sent in steps 1 and 2
    slow, fast = every[2][-1], every[4][-1]
    assert slow - fast == pytest.approx(8 * 6 * RING * (1 / 1e9 - 1 / 1e11), rel=1e-3)
    assert fast > 6 * 14 * 1e-4
    assert file.read_text().startswith("<?xml")


def test_a_figure_of_one_metric_over_steps(tmp_path: Path) -> None:
    figure = exchange_curves([stored(tmp_path)], "loss", ["steps"])
    (axes,) = figure.axes
    assert axes.lines[0].get_xydata().tolist() == [[1, 5.0], [10, 4.0], [20, 3.0]]
    with pytest.raises(UserError, match="has no consensus_distance"):
        exchange_curves([tmp_path], "consensus_distance")
    with pytest.raises(UserError, match="at least one run"):
        exchange_curves([])
