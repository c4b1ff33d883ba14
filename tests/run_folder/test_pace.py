"""A process that waits longer for data than the others is reported."""

import json
import sys
from pathlib import Path

import pytest

from research.hosts.launcher.launch import launch
from research.run_folder.timing.pace import StepTimes, slowest_of

ROOT = Path(__file__).parents[2]

SLOW = """
import json, pathlib, sys, time
from research.hosts.group import processes
from research.run_folder.timing.pace import Pace
processes.initialize(cpu_devices=1)
import research.run_folder.timing.pace as module
module.EVERY_SECONDS = 0.0
pace = Pace()
told = []
for step in range(30):
    with pace.loading():
        time.sleep(0.02 if processes.index() == 1 else 0.001)
    processes.barrier("step")  # synchronizes the processes, as a collective would
    time.sleep(0.04)
    if step % 10 == 9:
        processes.barrier("told")
        metrics, sentence = pace.measure()
        told.append([metrics, sentence])
if processes.is_first():
    pathlib.Path(sys.argv[1]).write_text(json.dumps(told))
processes.barrier("end")
"""


def test_the_cost_of_a_process_is_its_wait_beyond_the_median() -> None:
    waits = {0: 0.01, 1: 0.02, 2: 0.05, 3: 0.02}
    told = {index: StepTimes("host", 0.1, wait) for index, wait in waits.items()}
    assert slowest_of(told) == (2, pytest.approx(0.03))


@pytest.mark.exhaustive
@pytest.mark.flaky(reruns=1)
@pytest.mark.distributed
def test_the_slowest_process_is_reported_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    script = tmp_path / "script.py"
    script.write_text(SLOW)
    out = tmp_path / "told.json"
    assert launch(2, [str(out)], program=[sys.executable, str(script)]) == 0
    told = json.loads(out.read_text())
    metrics, _ = told[-1]
    assert metrics["slowest_process"] == 1
    assert 0.02 <= metrics["data_wait_seconds_1"] < 0.06
    assert metrics["data_wait_seconds_0"] < 0.02
    sentences = [sentence for _, sentence in told if sentence]
    assert len(sentences) == 1 and sentences[0].startswith("process 1 on host ")
    assert "ms for data" in sentences[0]
