"""Launches that cannot work fail with one sentence, before any training starts."""

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from research.deployment.elastic import supervisor
from research.deployment.elastic.hosts import Hosts
from research.deployment.elastic.messages import Hello
from research.deployment.elastic.options import Options
from research.deployment.elastic.supervisor import launch_elastic
from research.hosts.group.locks import try_lock
from research.tools.cli.main import main
from tests.ports import free_port

IDLE = [sys.executable, "-c", "import time; time.sleep(600)"]
"""A worker that never becomes ready."""

TRAIN = ["--", "train", "config.py"]


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (["--elastic", "3:2", *TRAIN], "--elastic 3:2 must be MIN:MAX processes"),
        (["--elastic", "two", *TRAIN], "--elastic two must be MIN:MAX processes"),
        (["--elastic", "3:4", *TRAIN], "--processes 2 is below the minimum of --elastic 3:4"),
        (["--rendezvous", "a:1", *TRAIN], "--rendezvous needs an elastic launch"),
        (
            ["--elastic", "2:4", "--rendezvous", "here", *TRAIN],
            "--rendezvous here must be HOST:PORT",
        ),
        (["--elastic", "2:2", "--", "plan", "config.py"], "cannot launch 'plan'"),
    ],
)
def test_wrong_options_are_explained(
    words: list[str], sentence: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["launch", "--processes", "2", *words])
    assert sentence in capfd.readouterr().err


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (TRAIN, "the number of processes is missing: use --processes 4, or --engine ray"),
        (
            ["--engine", "ray", "--processes", "2", *TRAIN],
            "--processes does not work with --engine ray",
        ),
        (
            ["--engine", "ray", "--elastic", "2:4", *TRAIN],
            "--elastic does not work with --engine ray",
        ),
        (["--engine", "ray", "--", "evaluate", "run"], "needs train, resume or branch"),
        (["--engine", "ray", "--", "train", "none.py"], "there is no config file none.py"),
        (
            ["--engine", "ray", "--", "train", "configs/digits.py"],
            "around a parameter server, and --algorithm synchronous has none: use async-sgd",
        ),
        (
            ["--engine", "ray", "--", "train", "configs/digits_server.py", "--mesh.replica", "2"],
            "with --engine ray each worker has its own process and mesh: use --mesh.replica 1",
        ),
        (
            ["--engine", "ray", "--", "train", "configs/digits_server.py"],
            "--engine ray needs Ray, which is not installed: run `",
        ),
    ],
)
def test_wrong_options_of_an_engine_are_explained(
    words: list[str],
    sentence: str,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)  # as if Ray were not installed
    with pytest.raises(SystemExit, match="2"):
        main(["launch", *words])
    assert sentence in capfd.readouterr().err


def test_a_launch_without_a_controller_gives_up(capfd: pytest.CaptureFixture[str]) -> None:
    """Status 2 would tell a scheduler not to try again."""
    with socket.socket() as taken:  # nobody listens here, and nobody else can
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        options = Options(["train", "x.py"], 1, 1, 2, address, "b", give_up_seconds=1)
        assert launch_elastic(options, bytes(32), IDLE) == 1
    output = capfd.readouterr().err
    assert f"no answer from the rendezvous {address}" in output and "host b" in output


@pytest.mark.flaky(reruns=1)
def test_a_launch_with_too_few_processes_gives_up(capfd: pytest.CaptureFixture[str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    options = Options(["train", "x.py"], 1, 2, 2, address, "a", give_up_seconds=2, standby=False)
    assert launch_elastic(options, bytes(32), IDLE) == 75
    output = capfd.readouterr().err
    assert "1 of at least 2 processes are available after 2 s (hosts: a with 1)" in output


def test_two_launches_cannot_resume_one_run(tmp_path: Path) -> None:
    import fcntl

    with open(tmp_path / ".launch-a", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Exception, match="another launch on a uses"):
            launch_elastic(Options(["resume", str(tmp_path)], 1, 1, 1, None, "a"))


class Connection:
    """The part of a connection that `Hosts.add` needs."""

    def __init__(self, peer: str):
        self.peer = peer


def hello(name: str, **versions: str) -> Hello:
    return Hello(name, 1, {"jax": "1"} | versions, 1, None)


def test_hosts_that_differ_are_rejected_with_a_reason() -> None:
    hosts = Hosts()
    first: Any = Connection("10.0.0.1")
    assert hosts.add(first, hello("a")) is None
    other: Any = Connection("10.0.0.2")
    assert "there is already a host a" in str(hosts.add(other, hello("a")))
    problem = hosts.add(other, hello("b", jax="2"))
    assert (
        problem == "host b has another jax than host a (2 and 1): make them the same on every host"
    )
    assert hosts.add(other, hello("b")) is None and len(hosts) == 2


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_standby_workers_report_a_missing_config(research: Any, tmp_path: Path) -> None:
    words = ["launch", "--processes", 2, "--elastic", "1:2", "--", "train", tmp_path / "no.py"]
    result = research(*words, status=2)
    assert f"error: there is no config file {tmp_path / 'no.py'}" in result.stderr


def test_a_name_is_refused_only_if_its_host_is_still_alive():
    hosts = Hosts()
    hosts.add(Connection("10.0.0.1"), hello("a"))
    assert not hosts.may_be_replaced("b", 2)
    assert hosts.may_be_replaced("a", 2) and hosts.may_be_replaced("a", 2)
    [host] = hosts
    host.last_heard = time.monotonic() + 3
    assert not hosts.may_be_replaced("a", 2)


def test_hosts_that_differ_before_training_end_the_whole_launch(capfd):
    """If the first host waited for others and ended with status 75, its job would be requeued."""
    address = f"127.0.0.1:{free_port()}"

    def launch(host):
        options = Options(["train", f"{host}.py"], 1, 2, 2, address, host, give_up_seconds=60)
        return launch_elastic(options, bytes(32), IDLE)

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(launch, "ab")) == [2, 2]
    assert "has another command than host" in capfd.readouterr().err


def test_the_version_is_printed_without_importing_jax(research):
    result = research("--version", PYTHONPROFILEIMPORTTIME="1")
    assert result.stdout.startswith(f"reigen {version('reigen')} (JAX {version('jax')}, ")
    assert "jaxlib" not in result.stderr


def test_a_new_pod_waits_for_the_launch_of_the_old_one(tmp_path, capfd, monkeypatch):
    address = f"127.0.0.1:{free_port()}"
    old, wait = try_lock(tmp_path / ".launch-a"), supervisor.wait_for_lock

    def wait_for_lock(path, goes_on):  # the old launch ends when the new one waits
        return wait(path, lambda seconds: old.close() or goes_on(seconds))

    monkeypatch.setattr(supervisor, "wait_for_lock", wait_for_lock)
    options = Options(["resume", str(tmp_path)], 1, 2, 2, address, "a", give_up_seconds=2)
    assert launch_elastic(options, bytes(32), IDLE) == 75  # no second host has come
    assert f"another launch on a uses {tmp_path}: waiting" in capfd.readouterr().err
