"""`research launch --elastic`: runs this host's agent, and on one host the controller.

The controller starts on the host that has the rendezvous address. The name of a new pod is unknown
for a while, or still leads to the pod that it replaces. So a host asks whether the address is its
own before every attempt to connect.
"""

import contextlib
import errno
import itertools
import os
import socket
import threading
from pathlib import Path

from research.base.file_status import is_dir
from research.base.object_store import address_of
from research.base.paths import is_address
from research.deployment.elastic.agent import Agent
from research.deployment.elastic.channel import ADVICE, VARIABLE, Credentials, new_secret
from research.deployment.elastic.controller import Controller
from research.deployment.elastic.options import Options, parse_address
from research.errors import UserError
from research.hosts.group.locks import Lock, try_lock, wait_for_lock
from research.hosts.group.log import errors_as_warnings, warn_of_failure
from research.hosts.launcher.launch import SCRIPT, check_command, resumed_folder
from research.hosts.launcher.program import module_command
from research.hosts.launcher.signals import handled
from research.hosts.system.accelerators import process_environments
from research.hosts.system.network import listening_address
from research.run_folder.storage.remote_runs import working_folder

NOT_OURS = (errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EAFNOSUPPORT)
"""Errors for the address of another host, or of another launch on this one."""


class Rendezvous:
    """The address at which the hosts meet, and the controller if it is on this host."""

    def __init__(self, options: Options, credentials: Credentials):
        """Raises UserError if this host has the address, but may not listen there."""
        self._options, self._credentials = options, credentials
        self._lock, self._is_closed = threading.Lock(), False
        self.controller: Controller | None = None
        if options.rendezvous is None:
            self.controller = Controller(options, credentials, "127.0.0.1", 0)
            self.address = ("127.0.0.1", self.controller.port)
            return
        self.address = parse_address(options.rendezvous)
        try:
            self.claim()
        except socket.gaierror:
            pass  # the agent waits for the name
        except (OSError, UnicodeError) as error:
            raise UserError(
                f"--rendezvous {options.rendezvous}: host {options.host} cannot listen there "
                f"({getattr(error, 'strerror', 'this is no valid name')})"
            ) from error

    def claim(self) -> None:
        """Starts the controller if the address is this host's and free. Raises OSError."""
        if self.controller is not None:
            return
        name, port = self.address
        found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)[0][4][0]
        address = listening_address(name, str(found))
        with self._lock:
            try:
                if not self._is_closed:
                    self.controller = Controller(self._options, self._credentials, address, port)
            except OSError as error:
                if error.errno not in NOT_OURS:
                    raise

    def close(self) -> None:
        """Ends the controller."""
        with self._lock:
            self._is_closed = True
            if self.controller is not None:
                self.controller.close()


def launch_elastic(
    options: Options, secret: bytes | None = None, program: list[str] | None = None
) -> int:
    """Trains with the available processes until the run has ended. Returns the exit status: 0 after
    success, 2 for a user's mistake, `INTERRUPTED` after SIGINT, `Preempted.STATUS` if the run was
    stopped and saved, else 1.

    Args:
        secret: 32 bytes that all hosts share. A launch on one host needs none.
        program: replaces `python -m research`.

    Raises:
        UserError: the options contradict each other.
    """
    check_command(options.command)
    if options.command[0] not in ("train", "resume", "branch", SCRIPT):
        raise UserError(
            f"only training can be elastic: leave out --elastic, or on several hosts start "
            f"`research {options.command[0]}` with srun, mpirun or RESEARCH_COORDINATOR"
        )
    if options.processes < 1:
        raise UserError(f"--processes must be 1 or more, but is {options.processes}")
    if options.rendezvous is None and options.processes < options.min_processes:
        least, most = options.min_processes, options.max_processes
        raise UserError(
            f"--processes {options.processes} is below the minimum of --elastic {least}:{most}: "
            f"use --processes {least} or more, or --rendezvous for several hosts"
        )
    if options.rendezvous is not None:
        parse_address(options.rendezvous)
    if secret is None and options.rendezvous is not None:
        raise UserError(
            "several hosts need a secret, so that nobody else can join or give them orders: set "
            f"{VARIABLE} to the same text on all of them, or use --secret-file ({ADVICE})"
        )
    credentials = Credentials(secret or new_secret())
    gpus = process_environments(options.processes, options.command)
    lock = _lock_run(options)
    rendezvous = Rendezvous(options, credentials)
    lifeline, writing_end = os.pipe()  # closes when this process dies
    program = program or module_command("research")
    agent = Agent(
        options, credentials, rendezvous.address, program, lifeline, gpus, rendezvous.claim
    )
    try:
        with handled(lambda number: agent.events.put(("signal", number))):
            status = agent.serve()
            if options.status_file is not None and rendezvous.controller is not None:
                with errors_as_warnings(f"--status-file {options.status_file} was not written"):
                    options.status_file.write_text(f"{status}\n")
        return status
    finally:
        os.close(lifeline)
        os.close(writing_end)
        rendezvous.close()
        if lock is not None:
            lock.close()


def _lock_run(options: Options) -> Lock | None:
    """Locks the folder of a run that this launch resumes. The lock ends with this process.

    Workers lock the folder too, but not between two generations. Raises UserError if another launch
    on this host holds the lock.
    """
    folder = resumed_folder(options.command)
    if folder is None or not (is_address(folder) or is_dir(folder)):
        return None
    place = address_of(folder) if is_address(folder) else str(folder)
    words = [part for word in options.command for part in word.split("=", word.startswith("--"))]
    for flag, value in itertools.pairwise(words if words[0] == "resume" else ()):
        if flag == "--run.directory" and Path(value).expanduser().resolve() != folder.resolve():
            raise UserError(
                f"an elastic launch cannot continue {place} in --run.directory {value}: begin "
                "that run with `branch` in place of `resume`"
            )
    path = folder / f".launch-{options.host}"
    if is_address(place):  # beside the working folder, which workers may replace
        path = Path(f"{working_folder(place)}{path.name}")
        with contextlib.suppress(OSError):  # the workers explain it
            path.parent.mkdir(parents=True, exist_ok=True)
        if not os.access(path.parent, os.W_OK):
            return None
    problem = f"another launch on {options.host} uses {place}"
    lock = try_lock(path)
    # A new pod has the name of the old one, which may still save, or hold a lock on a network disk.
    if lock is None and options.rendezvous is not None:
        warn_of_failure(f"{problem}: waiting up to {options.give_up_seconds:g} s for its end")
        lock = wait_for_lock(path, lambda seconds: seconds < options.give_up_seconds)
    if lock is None:
        raise UserError(f"{problem}: wait for it, or stop it")
    return lock
