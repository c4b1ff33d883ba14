"""The profiler: a real trace of CPUs, traces in the form of GPUs and TPUs, and MFU."""

import gzip
import json
import re
from dataclasses import replace

import jax
import numpy as np
import pytest

import research
from research import ArraysConfig, Experiment, MLPConfig, RunConfig
from research.errors import UserError
from research.hosts.system import hardware
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.step_time import TRACED, instructions_of, measured_time
from research.tools.cli.main import main

X = np.random.default_rng(0).normal(size=(64, 24)).astype(np.float32)
EXPERIMENT = Experiment(
    model=MLPConfig(widths=(32,)),
    data=ArraysConfig(train=(X, np.arange(64) % 4), batch=32),
    run=RunConfig(steps=6, log_every=2, tensorboard=False, compilation_cache=False),
)


@pytest.mark.exhaustive
def test_a_run_traces_its_steps_and_logs_its_utilization(monkeypatch, tmp_path, capsys):
    # CPUs have no known figures, so they get those of a GPU.
    monkeypatch.setitem(hardware.GPUS, "cpu", known := replace(hardware.GPUS["h100"], name="cpu"))
    monkeypatch.setitem(hardware.HARDWARE, "cpu", known)
    run = research.train(EXPERIMENT, profile=(3, 5), microbatches=2, directory=tmp_path / "run")

    # 2 FLOPs for a weight: forward, for its gradient, and after the first layer for its input.
    flops = 4 * 24 * 32 + 6 * 32 * 4
    expected = flops * run.metrics["examples_per_second"] / (8 * 989e12)
    np.testing.assert_allclose(run.metrics["mfu"], expected)

    profile = json.loads((run / "profile.json").read_text())
    measured, parts = profile["measured"], ("compute", "communication", "waiting")
    assert profile["steps"] == [3, 5] and all(measured[part] > 0 for part in parts)
    assert sum(measured[part] for part in parts) == pytest.approx(measured["total"])
    scopes = {"forward", "backward", "forward/loss", "accumulation", "optimizer"}
    assert scopes <= measured["scopes"].keys()
    events = json.loads(gzip.decompress((run / "profile" / "perfetto.json.gz").read_bytes()))
    arguments = [event.get("args", {}) for event in events["traceEvents"]]
    assert sorted(int(each["step_num"]) for each in arguments if "step_num" in each) == [3, 4, 5]
    assert any(event.get("name", "").startswith("optimizer: ") for event in events["traceEvents"])

    capsys.readouterr()
    assert main(["inspect", str(run)]) == 0
    report = capsys.readouterr().out
    rows = report.partition("measured in steps 3 to 5")[2].splitlines()
    for part in parts:  # measured and estimated
        assert len(re.findall(r"\d [mµ]?s\b", next(row for row in rows if part in row))) == 2
    assert "mesh data 8" in report


def test_a_wrong_range_of_steps_leaves_no_run(tmp_path):
    with pytest.raises(UserError, match="profile is 5 3, but must be a first and a last step"):
        research.train(EXPERIMENT, profile=(5, 3), directory=tmp_path / "other")
    assert not (tmp_path / "other").exists()


PROGRAM = """HloModule jit_step

ENTRY %main (x: f32[4]) -> f32[4] {
  %x = f32[4]{0} parameter(0)
  %fusion.1 = f32[4]{0} negate(%x), metadata={op_name="jit(step)/transpose(jvp(mlp))/body/neg"}
  ROOT %psum.2 = f32[4]{0} all-reduce(%fusion.1), replica_groups={{0,1}}
}
"""


def plane(name, lines):
    """Returns a plane as text. Its events are (name, start, end) in milliseconds."""
    names = [event[0] for events in lines.values() for event in events]
    text = "".join(
        f'event_metadata {{ key: {n} value {{ id: {n} name: "{each}" }} }}'
        for n, each in enumerate(names, 1)
    )
    for number, (line, events) in enumerate(lines.items()):
        text += f'lines {{ id: {number} name: "{line}" '
        for each, start, end in events:
            times = f"offset_ps: {start * 10**9} duration_ps: {(end - start) * 10**9}"
            text += f"events {{ metadata_id: {names.index(each) + 1} {times} }}"
        text += "}"
    return f'planes {{ name: "{name}" {text} }}'


GPU = {
    "Stream #1(Compute)": [("fusion.1", 1, 5), ("MemcpyH2D", 9, 10)],
    "Stream #2(Compute)": [("ncclDevKernel_AllReduce_Sum_f32_RING_LL", 4, 7)],
    "XLA Modules": [("jit_step", 0, 10)],
}
TPU = {
    "XLA Ops": [
        ("%while.3 = f32[4] while()", 0, 8),
        ("%fusion.1 = f32[4]", 1, 5),
        ("psum.2", 5, 7),
    ],
    "XLA Modules": [("jit_step", 0, 10)],
}


@pytest.mark.parametrize(("kind", "lines"), [("GPU", GPU), ("TPU", TPU)], ids=["gpu", "tpu"])
def test_communication_counts_only_where_no_kernel_hides_it(kind, lines):
    text = plane("/host:CPU", {"python": [(TRACED, 0, 10)]})
    text += "".join(plane(f"/device:{kind}:{number}", lines) for number in range(2))
    trace = jax.profiler.ProfileData.from_text_proto(text)
    measured = measured_time(trace, {"jit_step": instructions_of(parse(PROGRAM))}, steps=2)
    assert measured.pop("scopes") == pytest.approx({"backward/mlp": 0.002})
    expected = {"compute": 0.002, "communication": 0.001, "waiting": 0.002, "total": 0.005}
    assert measured == pytest.approx(expected)
