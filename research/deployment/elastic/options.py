"""The options of an elastic launch."""

import re
from dataclasses import dataclass
from pathlib import Path

from research.errors import UserError
from research.hosts.launcher.watchdog import HANG_SECONDS

MAX_PORT = 65535


@dataclass(frozen=True)
class Options:
    """Options of `research launch --elastic`. Only `processes` and `host` may differ between
    hosts."""

    command: list[str]
    """`train CONFIG ...`, `resume RUN ...`, `branch RUN ...` or `python SCRIPT ...`."""

    processes: int
    """Number of processes on this host."""

    min_processes: int
    """Minimum number of processes that train together, on all hosts."""

    max_processes: int
    """Maximum number of processes that train together, on all hosts."""

    rendezvous: str | None = None
    """Address of the controller as host:port (None: this is the only host)."""

    host: str = "localhost"
    """Name of this host, unique among all hosts."""

    gather_seconds: float = 15.0
    """Maximum time to wait for `max_processes`, if `min_processes` are available (seconds)."""

    give_up_seconds: float = 300.0
    """Maximum time to wait for `min_processes`, or for the controller (seconds)."""

    hang_seconds: float = HANG_SECONDS
    """Maximum time of a step, unless 20 × the median is longer (seconds)."""

    return_seconds: float = 20.0
    """Pause before the slot of a failed process is used again; doubles with each failure
    (seconds)."""

    standby: bool = True
    """Whether standby workers start while a generation trains. Else they start after it."""

    status_file: Path | None = None
    """File that gets the exit status of the launch on the host of the rendezvous."""


def elastic_range(text: str) -> tuple[int, int]:
    """Returns minimum and maximum of a range such as `2:4`. Raises UserError for other texts."""
    match = re.fullmatch(r"(\d{1,6}):(\d{1,6})", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise UserError(
            f"--elastic {text} must be MIN:MAX processes, as in 2:4, with 1 ≤ MIN ≤ MAX"
        )
    return int(match[1]), int(match[2])


def parse_address(rendezvous: str) -> tuple[str, int]:
    """Returns host and port. Raises UserError if the text is not host:port."""
    host, _, port = rendezvous.rpartition(":")
    if not host or not re.fullmatch(r"\d{1,5}", port) or int(port) > MAX_PORT:
        raise UserError(
            f"--rendezvous {rendezvous} must be HOST:PORT of the rendezvous host, with a "
            f"port up to {MAX_PORT}"
        )
    return host.strip("[]"), int(port)
