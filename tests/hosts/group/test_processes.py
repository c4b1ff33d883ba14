"""A single process: no coordinator, clear errors, and signals that request a stop."""

import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from research.errors import UserError
from research.hosts.group import processes
from research.hosts.group.stopping import StopRequest
from tests.ports import free_port

ROOT = Path(__file__).parents[3]


def python(code: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)],
        capture_output=True,
        text=True,
        timeout=120,
        cwd=ROOT,
        env={**os.environ, "XLA_FLAGS": "", **environment},
    )


def test_a_single_process_is_process_0_and_does_not_wait() -> None:
    assert processes.is_first()
    assert (processes.index(), processes.count()) == (0, 1)
    processes.barrier("alone")


def test_jax_is_not_imported_before_initialize() -> None:
    result = python(
        """
        import sys
        import research.hosts.launcher.launch, research.hosts.group.processes as processes
        import research.hosts.group.stopping
        assert processes.is_first() and processes.count() == 1
        assert "jax" not in sys.modules
        """
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("environment", "sentence"),
    [
        ({}, "RESEARCH_PROCESSES must be a whole number, but is ''"),
        (
            {"RESEARCH_PROCESSES": "two", "RESEARCH_PROCESS": "0"},
            "RESEARCH_PROCESSES must be a whole number, but is 'two'",
        ),
        ({"RESEARCH_PROCESSES": "2", "RESEARCH_PROCESS": "2"}, "numbered from 0"),
        (
            {
                "RESEARCH_PROCESSES": "2",
                "RESEARCH_PROCESS": "0",
                "RESEARCH_COORDINATOR": "somewhere",
            },
            "must be host:port",
        ),
    ],
)
def test_invalid_variables_are_named(
    monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], sentence: str
) -> None:
    for name, value in {"RESEARCH_COORDINATOR": "127.0.0.1:1", **environment}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(UserError, match=sentence):
        processes.initialize()


def test_fewer_than_one_cpu_device_is_rejected() -> None:
    with pytest.raises(UserError, match="--cpu-devices must be 1 or more, but is 0"):
        processes.initialize(cpu_devices=0)


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_programs_for_thousands_of_devices_compile() -> None:
    result = python(
        """
        from research.hosts.group import processes
        processes.initialize(2050)
        import jax, jax.numpy as jnp
        sharding = jax.NamedSharding(jax.make_mesh((2050,), ("x",)), jax.P("x"))
        numbers = jax.ShapeDtypeStruct((2050,), jnp.float32, sharding=sharding)
        assert "all-reduce" in jax.jit(jnp.sum).lower(numbers).compile().as_text()
        assert processes.count() == 1
        """
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.exhaustive
def test_simulated_devices_and_a_failing_connection() -> None:
    """Without a coordinator there is one error in time. JAX itself would abort the process."""
    result = python(
        """
        from research.errors import RunError
        from research.hosts.group import failures, processes
        processes.RENDEZVOUS_SECONDS = 1
        try:
            processes.initialize(cpu_devices=3)
        except RunError as error:
            print(error)
            failures.exit_process(1)
        """,
        RESEARCH_COORDINATOR="127.0.0.1:1",
        RESEARCH_PROCESSES="2",
        RESEARCH_PROCESS="1",
    )
    assert result.returncode == 1, result.stderr
    assert "process 1 of 2 waited 1 s for the others at 127.0.0.1:1" in result.stdout

    result = python(
        """
        from research.hosts.group import processes
        processes.initialize(cpu_devices=3)
        import jax
        print(jax.device_count(), jax.default_backend())
        """
    )
    assert result.stdout.split() == ["3", "cpu"], result.stderr


def test_a_port_that_is_in_use_is_named() -> None:
    port = free_port()
    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(UserError, match=f"cannot listen on port {port}"),
    ):
        processes._check_port("127.0.0.1", port)
    processes._check_port("127.0.0.1", port)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_requests_a_stop(
    number: signal.Signals, capfd: pytest.CaptureFixture[str]
) -> None:
    before = signal.getsignal(number)
    with StopRequest() as stop:
        assert not stop.reached(0)
        assert stop.signal_name is None
        os.kill(os.getpid(), number)
        assert stop.reached(1)
        assert stop.signal_name == number.name
    assert signal.getsignal(number) is before
    assert capfd.readouterr().err == f"{number.name}: stopping after this step\n"


def test_a_second_sigint_interrupts_at_once() -> None:
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt), StopRequest():
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGINT)
    assert signal.getsignal(signal.SIGINT) is before


def test_a_stop_can_be_requested_without_a_signal() -> None:
    with StopRequest() as stop:
        stop.ask("8 hours are over")
        assert stop.reached(3)
        assert stop.signal_name == "8 hours are over"


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (("192.0.2.1", "192.0.2.1"), "192.0.2.1:7000"),
        (("2001:db8::1", "2001:db8::1"), "[2001:db8::1]:7000"),
        (("192.0.2.1", "192.0.2.9"), "[::]:7000"),  # a router forwards the port
        (None, "[::]:7000"),  # the name leads to the loopback
    ],
)
def test_the_coordinator_listens_on_its_named_address(route, expected, monkeypatch) -> None:
    options = {}
    monkeypatch.setenv("no_grpc_proxy", "")
    monkeypatch.setattr("research.hosts.system.network.route_to", lambda name: route)
    monkeypatch.setattr(processes, "_check_port", lambda host, port: None)
    monkeypatch.setattr("jax.distributed.initialize", options.update)
    processes.connect("first:7000", 2, 0, 10)
    assert options["coordinator_bind_address"] == expected
