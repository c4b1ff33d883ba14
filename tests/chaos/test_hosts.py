"""Several hosts, as network namespaces: a connection fails, hosts die, leave and return."""

import json
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parent))
from hosts import Hosts, why_not

from research.run_folder.storage.memory.snapshot_files import snapshot_folder

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SHARDED = ["--cpu-devices", 1, "--mesh.data", 1, "--mesh.fsdp", -1, "--run.steps", 2000]
"""Each host holds a third of the state. If it dies, only the next host has a copy of its third."""

TOLERANCE = 1e-3
"""For 2000 steps on three meshes in succession: relative, and absolute where the loss is below 1.

At the end the loss is about 0.01, and other roundings change it by 1e-4. A step that was lost or
done twice would change it by about 1e-2."""


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    reason = why_not()
    if reason is not None:
        pytest.skip(reason)
    hosts = Hosts("abc")
    yield hosts
    hosts.close()


class Run:
    """A run with one launch per host, and the rendezvous on host a."""

    def __init__(self, hosts: Hosts, folder: Path, config: Path):
        self.hosts, self.folder, self.config = hosts, folder, config
        for name in hosts.names:
            self.launch(name)

    def launch(self, name: str, *options: object) -> None:
        words = ["--processes", 1, "--elastic", "2:3", "--rendezvous", "10.77.0.1:7777"]
        words += ["--host", name, "--hang-seconds", 60, *options]
        train = ["train", self.config, "--run.directory", self.folder, *SHARDED]
        self.hosts.start(name, self.log(name), "launch", *words, "--", *train)

    def log(self, name: str) -> Path:
        return self.folder.with_name(f"{name}.log")

    def lines(self, name: str) -> list[dict[str, Any]]:
        path = self.folder / name
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        return [json.loads(line) for line in lines if line.endswith("\n")]

    def wait(self, condition: Callable[[], Any], seconds: float = 120) -> Any:
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            assert time.monotonic() < deadline, self.logs()
            time.sleep(0.02)
        return value

    def reaches(self, step: int) -> None:
        self.wait(lambda: len(self.lines("metrics.jsonl")) >= step)

    def generation(self, number: int) -> dict[str, Any]:
        """Waits until this generation has completed a step."""

        def has_step() -> Any:
            records = [g for g in self.lines("generations.jsonl") if g["number"] == number]
            return records and f"generation {number}:" in self.log("b").read_text() and records[0]

        return self.wait(has_step)

    def end(self) -> list[float]:
        for name, process in self.hosts.processes.items():
            assert process.wait(240) == 0, (name, self.logs())
        records = self.lines("metrics.jsonl")
        assert [record["step"] for record in records] == list(range(1, 2001))
        return [record["loss"] for record in records]

    def logs(self) -> str:
        return "\n".join(f"== {n}\n{self.log(n).read_text()[-3000:]}" for n in self.hosts.names)


@pytest.fixture
def undisturbed_shards(research: Any, small_config: Path, tmp_path: Path) -> list[float]:
    folder = tmp_path / "undisturbed"
    words = ["--cpu-devices", 3, *SHARDED[2:]]
    research("train", small_config, "--run.directory", folder, *words)
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line)["loss"] for line in lines]


def close_to(losses: list[float]) -> Any:
    return pytest.approx(losses, rel=TOLERANCE, abs=TOLERANCE)


@pytest.mark.exhaustive
def test_a_host_returns_when_its_connection_is_restored(
    hosts: Hosts, small_config: Path, tmp_path: Path, undisturbed_shards: list[float]
) -> None:
    run = Run(hosts, tmp_path / "run", small_config)
    run.reaches(60)
    hosts.cut("c")
    run.generation(2)
    time.sleep(2)
    hosts.restore("c")
    assert run.end() == close_to(undisturbed_shards)
    first, second, third = run.lines("generations.jsonl")[:3]
    assert "host c fell silent" in first["cause"] and first["mesh"] == "fsdp 3"
    assert (second["hosts"], second["mesh"]) == (["a", "b"], "fsdp 2")
    assert second["source"] == "snapshot" and second["lost"] <= 20
    assert second["cause"] == "more processes" and third["hosts"] == ["a", "b", "c"]


@pytest.mark.exhaustive
def test_a_host_that_dies_with_its_memory_costs_no_shard(
    hosts: Hosts, small_config: Path, tmp_path: Path, undisturbed_shards: list[float]
) -> None:
    run = Run(hosts, tmp_path / "run", small_config)
    run.reaches(60)
    hosts.processes["b"].send_signal(signal.SIGKILL)
    shutil.rmtree(snapshot_folder((run.folder / ".identity").read_text(), run.folder, "b"))
    hosts.processes.pop("b").wait()
    run.wait(lambda: len(run.lines("generations.jsonl")) > 1)
    second = run.lines("generations.jsonl")[1]
    assert second["hosts"] == ["a", "c"]
    run.launch("b")  # the host is repaired
    assert run.end() == close_to(undisturbed_shards)
    _, second, third = run.lines("generations.jsonl")[:3]
    assert second["source"] == "snapshot" and second["lost"] <= 20
    assert sorted(third["hosts"]) == ["a", "b", "c"]


@pytest.mark.exhaustive
def test_a_host_that_leaves_costs_no_step(
    hosts: Hosts, small_config: Path, tmp_path: Path, undisturbed_shards: list[float]
) -> None:
    run = Run(hosts, tmp_path / "run", small_config)
    run.reaches(60)
    leaving = hosts.processes.pop("c")
    leaving.send_signal(signal.SIGTERM)
    assert leaving.wait(120) == 75, run.logs()
    assert run.end() == close_to(undisturbed_shards)
    first, second = run.lines("generations.jsonl")
    assert first["cause"] == "SIGTERM"
    assert (second["hosts"], second["lost"]) == (["a", "b"], 0)
    assert second["restored"] == first["step"]


@pytest.mark.exhaustive
def test_the_rendezvous_host_can_die_and_return(
    hosts: Hosts, small_config: Path, tmp_path: Path, undisturbed_shards: list[float]
) -> None:
    """Kills the supervisor of this host, and so the controller. The other hosts wait for it."""
    run = Run(hosts, tmp_path / "run", small_config)
    run.reaches(60)
    hosts.processes["a"].kill()
    hosts.processes.pop("a").wait()
    run.wait(lambda: "waiting for the rendezvous" in run.log("b").read_text())
    done = len(run.lines("metrics.jsonl"))
    run.launch("a")
    assert run.end() == close_to(undisturbed_shards)
    last = run.lines("generations.jsonl")[-1]
    assert sorted(last["hosts"]) == ["a", "b", "c"]
    assert last["source"] == "snapshot" and done - last["restored"] <= 20
