"""`research launch`: several processes on this host, an elastic run, or workers with a server."""

import argparse
import os
import platform
import re
import shutil
import sys
from pathlib import Path
from typing import Annotated

from research.base.configuration import NonNegativeFloat, PositiveInt, Range
from research.base.paths import expand_home
from research.errors import UserError
from research.hosts.launcher.launch import COMMANDS, SCRIPT, resumed_folder
from research.hosts.launcher.program import module_command
from research.hosts.launcher.watchdog import (
    HANG_SECONDS,
    HEARTBEAT_SECONDS,
    HEARTBEAT_VARIABLE,
    heartbeat_seconds,
)
from research.tools.cli.commands import add_secret_file
from research.tools.cli.options import Parser, load_config, number, path
from research.tools.cli.train import changes, read_options, started

PROCESSES = number(Annotated[PositiveInt, Range("at most 1,024", lambda x: x <= 1024)])
"""Reads a number of processes on one machine."""

SECONDS = number(Annotated[NonNegativeFloat, Range("at most 1e9 (seconds)", lambda x: x <= 1e9)])
"""Reads a time. The system's clocks do not accept longer ones."""


def launch(command: str, parser: Parser, rest: list[str]) -> int:
    """Starts the processes of a run, and returns the exit status."""
    parser.add_help_option()
    parser.add_argument("--processes", type=PROCESSES, help="number of processes on this host")
    parser.add_argument(
        "--hang-seconds",
        type=SECONDS,
        default=HANG_SECONDS,
        help="maximum time of a step after the first, unless 20 × the median is longer "
        f"(seconds; {HANG_SECONDS:g})",
    )
    parser.add_argument(
        "--heartbeat-seconds",
        type=number(Annotated[PositiveInt, Range("at most 86,400", lambda x: x <= 86400)]),
        help="silence after which a process counts as dead; half of it for a host of an elastic "
        f"launch (seconds; ${HEARTBEAT_VARIABLE}, or {HEARTBEAT_SECONDS})",
    )
    add_secret_file(parser)
    elastic = parser.add_argument_group("elastic", "continue when processes or hosts fail")
    elastic.add_argument(
        "--elastic", metavar="MIN:MAX", help="number of processes that train together, on all hosts"
    )
    elastic.add_argument(
        "--rendezvous", metavar="HOST:PORT", help="address at which several hosts find each other"
    )
    elastic.add_argument("--host", help="unique name of this host (its host name)")
    elastic.add_argument(
        "--status-file",
        type=path,
        metavar="FILE",
        help="the host of the rendezvous writes its exit status there, for a batch script",
    )
    for flag, default, text in (
        ("gather", 15.0, "time to wait for MAX processes when there are MIN (seconds; 15)"),
        ("give-up", 300.0, "time to wait for MIN processes, or the rendezvous (seconds; 300)"),
        ("return", 20.0, "pause before a failed process is replaced (seconds; 20)"),
    ):
        elastic.add_argument(f"--{flag}-seconds", type=SECONDS, default=default, help=text)
    elastic.add_argument(
        "--no-standby", action="store_true", help="start no workers before they are needed"
    )
    engine = parser.add_argument_group(
        "engine", "for algorithms with workers and a parameter server, such as async-sgd"
    )
    engine.add_argument(
        "--engine", choices=["ray"], help="run each worker in a separate process, with Ray"
    )
    engine.add_argument(
        "--address", help="address of a Ray cluster ($RAY_ADDRESS, or a new cluster for this run)"
    )
    for flag, default in (("cpus", 1.0), ("gpus", 0.0)):
        text = f"number of {flag.upper()[:-1]}s that Ray reserves for a worker ({default:g})"
        engine.add_argument(
            f"--worker-{flag}", type=number(NonNegativeFloat), default=default, help=text
        )
    end = rest.index("--") if "--" in rest else len(rest)
    if end == len(rest) and {*COMMANDS} & {*rest}:
        raise UserError(
            "-- is missing before the command to launch: write it as in `research launch "
            "--processes 4 -- train CONFIG`"
        )
    options = parser.parse_args(rest[:end])
    words = rest[end + 1 :]
    if words and words[0] != SCRIPT and re.fullmatch(r"python[\d.]*t?", os.path.basename(words[0])):
        python = expand_home(words[0])
        words[0] = SCRIPT
        _continue_with(python, [command, *rest[: end + 1], *words])
    words[1:2] = map(expand_home, words[1:2])  # a config or a run folder
    if options.host is not None and not re.fullmatch(r"[\w.:-]{1,255}", options.host):
        raise UserError(
            f"--host must be a name of letters, digits, '.', ':', '-' and '_', but is "
            f"{options.host!r}"
        )
    if options.engine is not None:
        return _launch_engine(options, words)
    if options.processes is None:
        raise UserError(
            "the number of processes is missing: use --processes 4, or --engine ray for workers "
            "with a parameter server"
        )
    if (len(words) == 1 and words[0] not in ("doctor", SCRIPT)) or words[1:2] == [""]:
        raise UserError(f"add a config or a run folder after `{words[0]}`")
    # The controller of an elastic launch and all processes read the variable.
    os.environ[HEARTBEAT_VARIABLE] = str(options.heartbeat_seconds or heartbeat_seconds())
    if options.elastic is None:
        for name in ("rendezvous", "status-file"):
            if vars(options)[name.replace("-", "_")] is not None:
                raise UserError(f"--{name} needs an elastic launch: add --elastic MIN:MAX")
        from research.hosts.launcher.launch import launch as launch_processes

        return launch_processes(options.processes, words, hang_seconds=options.hang_seconds)
    from research.deployment.elastic import launch_elastic
    from research.deployment.elastic.channel import read_secret
    from research.deployment.elastic.options import Options, elastic_range
    from research.hosts.group import ranks

    place = ranks.detect_placement() if options.rendezvous is None else None
    min_processes, max_processes = elastic_range(options.elastic)
    return launch_elastic(
        Options(
            words,
            options.processes,
            min_processes,
            max_processes,
            options.rendezvous if place is None else place.coordinator,
            options.host or (place.host if place else None) or platform.node(),
            options.gather_seconds,
            options.give_up_seconds,
            options.hang_seconds,
            options.return_seconds,
            not options.no_standby,
            options.status_file,
        ),
        read_secret(options.secret_file),
    )


def _continue_with(python: str, arguments: list[str]) -> None:
    """Replaces this process by `research` with these `arguments`, if `python` is another
    interpreter. All processes of a launch have that of their launcher."""
    if (found := shutil.which(python)) is None:
        raise UserError(f"{python} is no program: give the path of Python, or write `python`")
    # Virtual environments link to the same file, so their folders tell them apart.
    folder = os.path.dirname(os.path.abspath(found))
    if not (folder == os.path.dirname(sys.executable) and os.path.samefile(found, sys.executable)):
        os.execv(found, [found, *module_command("research")[1:], *arguments])


def _launch_engine(options: argparse.Namespace, words: list[str]) -> int:
    """Runs a parameter server and its workers as processes. `words` are a command with options."""
    given = [f"--{name}" for name in ("processes", "elastic", "rendezvous") if vars(options)[name]]
    if given:
        raise UserError(
            f"{given[0]} does not work with --engine ray, which starts a process for each worker: "
            "use --algorithm.workers after --"
        )
    if options.heartbeat_seconds is not None:
        raise UserError(
            "--heartbeat-seconds does not work with --engine ray, because Ray has its own "
            "heartbeats: use --hang-seconds"
        )
    if words[:1] not in (["train"], ["resume"], ["branch"]) or len(words) < 2:
        raise UserError(
            "--engine ray needs train, resume or branch after --, as in `research launch --engine "
            "ray -- train CONFIG`"
        )
    command, target = words[:2]
    own, fields = read_options(Parser("research launch"), words)
    from research.deployment.actors import run as engine
    from research.deployment.actors.ray_engine import Options
    from research.runs.branches import Fork

    engine_options = Options(
        address=options.address,
        cpus=options.worker_cpus,
        gpus=options.worker_gpus,
        hang_seconds=options.hang_seconds,
        return_seconds=options.return_seconds,
    )
    prog, place = f"research {command} {target}", Path(target)
    fork = Fork(own.step, own.skip_batches) if command == "branch" else None
    folder, devices = place if fork else resumed_folder(words), own.cpu_devices

    def start() -> None:
        experiment = load_config(place, fields, prog)
        engine.train(experiment, place.stem, engine_options, devices, place)

    if not started(command, folder, start) and folder is not None:
        engine.resume(folder, changes(command, place, fields), engine_options, devices, fork)
    return 0
