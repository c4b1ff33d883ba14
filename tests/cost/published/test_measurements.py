"""Estimated speeds agree with published measurements in bfloat16, most of which nothing was fitted
to.

`measurements.json` names the source of every row, and what it does not state and is assumed here.
Its sources are in five groups:

    fitted      the rows to which the constants of GPUs were fitted
    compared    compiled programs, or programs with their own fused kernels
    untuned     programs without compilation, and the slower side of a paper's comparison
    unfused     programs without flash attention
    tpus        the rows to which the TPUs' share of the peak was fitted

The planner describes compiled programs, so the third group is slower than estimated.
"""

import json
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import median
from typing import Any

import pytest

from research.hosts.system import hardware as rates
from research.hosts.system.hardware import HARDWARE, Hardware
from research.models import TransformerConfig
from tests.cost.published.formulas import planned_time
from tests.cost.published.workload import Division, Workload

CONTENT = json.loads(Path(__file__).with_name("measurements.json").read_text())


def rows(group: str) -> list[dict[str, Any]]:
    """Returns the measurements of a group, each with the settings of its source."""
    return [
        CONTENT["sources"][row["source"]] | row
        for row in CONTENT["measurements"]
        if CONTENT["sources"][row["source"]]["group"] == group
    ]


@cache
def workload_of(model: str, sequence: int, batch: int) -> Workload:
    return Workload(TransformerConfig(**CONTENT["models"][model]), sequence, batch)


def hardware_of(row: dict[str, Any]) -> Hardware:
    """Returns the GPUs of a measurement, where they differ from their data sheet."""
    changes = row.get("hardware", {}) | {key: row[key] for key in row if key == "network"}
    hardware = HARDWARE[row["gpu"]]
    if "bandwidth" in changes:  # TB/s
        hardware = replace(hardware, bandwidth=changes["bandwidth"] * 1e12)
    if "network" in changes:  # Gbit/s per GPU
        hardware = replace(hardware, network=changes["network"] * 1e9 / 8)
    return hardware.limited(changes["power"]) if "power" in changes else hardware


def error(row: dict[str, Any]) -> float:
    """Returns the relative error of the estimated speed."""
    workload = workload_of(row["model"], row["sequence"], row["batch"])
    stages = row["mesh"].get("stage", 1)
    division = Division(
        **row["mesh"],
        **row.get("program", {}),
        microbatches=row.get("microbatches", 1),
        repeated=row.get("repeated", 0.0),
        rounds=row.get("rounds", workload.model.layers // stages if stages > 1 else 1),
    )
    hardware = hardware_of(row)
    time = planned_time(workload, division, hardware, rates.calibrated(hardware))
    speed = workload.tokens / time.total
    return speed / division.devices / measured(row, workload, division) - 1


def measured(row: dict[str, Any], workload: Workload, division: Division) -> float:
    """Returns the measured tokens per second and GPU."""
    if "tokens_per_second" in row:
        return float(row["tokens_per_second"])
    if "step" in row:  # seconds
        return float(workload.tokens / division.devices / row["step"])
    flops = workload.model_flops
    if row.get("causal"):  # the source does not count matmuls with hidden tokens
        flops -= 6 * workload.model.layers * workload.queries * workload.sequence
    if row.get("counts_repeated"):  # all layers run forward twice (arXiv:2104.04473, eq. 3)
        model = workload.model
        flops = 96 * model.layers * model.width**2 + 6 * workload.vocabulary * model.width
        flops += 16 * model.layers * model.width * workload.sequence
    return float(row["teraflops"] * 1e12 / flops)


def test_speeds_that_nothing_was_fitted_to_are_right_within_10_percent() -> None:
    """In the median; at worst within 20 %."""
    compared = rows("compared")
    assert len(compared) >= 15
    assert len({row["address"] for row in compared}) >= 3
    errors = [abs(error(row)) for row in compared]
    assert median(errors) <= 0.10
    assert max(errors) <= 0.20


def test_programs_that_are_not_compiled_are_slower_than_estimated() -> None:
    errors = [error(row) for row in rows("untuned")]
    assert 0 <= median(errors) <= 0.10
    assert max(errors) <= 0.40


def test_runs_without_flash_attention_are_right_within_10_percent() -> None:
    assert len(rows("unfused")) == 10
    assert max(abs(error(row)) for row in rows("unfused")) <= 0.10
    first = rows("unfused")[0]  # its attention matters most
    assert error(first | {"program": {"hides_sums": False}}) > 0.25


@pytest.mark.parametrize("factor", [0.8, 1.25])
@pytest.mark.parametrize(
    ("family", "group"), [("ampere", "fitted"), ("hopper", "fitted"), ("tpu", "tpus")]
)
def test_the_constants_are_fitted_to_their_rows(
    family: str, group: str, factor: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With other rates of matmuls, the error of the fitted rows is larger."""

    def mean() -> float:
        return sum(abs(error(row)) for row in rows(group)) / len(rows(group))

    best = mean()
    monkeypatch.setitem(rates.MATMULS, family, factor * rates.MATMULS[family])
    assert mean() > best


def test_the_documentation_states_these_errors() -> None:
    text = (Path(__file__).parents[3] / "docs" / "estimates.md").read_text()
    for group in ("fitted", "tpus", "compared", "unfused", "untuned"):
        errors = [error(row) for row in rows(group)]
        typical, largest = median(abs(x) for x in errors), max(errors, key=abs)
        assert f"| {len(errors)} | {100 * typical:.0f} % | {100 * largest:+.0f} % |" in text, group
