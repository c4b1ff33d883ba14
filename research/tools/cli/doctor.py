"""`research doctor`: tests a cluster, in every process that a job would have."""

import argparse
import contextlib
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from research.base.configuration import PositiveFloat, Range
from research.base.destinations import check_destination, record_destination
from research.base.object_store import Store
from research.base.paths import is_address
from research.errors import INTERRUPTED, RunError, UserError
from research.hosts.group.ranks import detect_placement
from research.hosts.launcher.supervision import end_with_launcher, follow_launcher, send_report
from research.hosts.system.network import host_name
from research.tools.cli.commands import add_cpu_devices, add_secret_file
from research.tools.cli.options import Parser, number, path

if TYPE_CHECKING:
    from research.tools.doctor.group import Group

SECONDS = number(Annotated[PositiveFloat, Range("at most 86,400 (seconds)", lambda x: x <= 86400)])

STANDARD_OUTPUT = Path("-")
WRITER = "`research doctor`"


def doctor(command: str, parser: Parser, rest: list[str]) -> int:
    """Tests hosts, network, disk and devices. The exit status is 1 if there are problems."""
    options = _options(parser, rest)
    end_with_launcher()
    follow_launcher()
    try:
        group = _examine(options)
    except KeyboardInterrupt:
        print("error: interrupted", file=sys.stderr)
        return INTERRUPTED
    problems = group.report.problems
    if problems and group.is_leader:
        if group.report.output is None:  # it has lost process 0, which has printed the others
            raise RunError("; ".join(problems))
        raise RunError(f"found {len(problems)} problem{'s' if len(problems) > 1 else ''}")
    if problems:
        send_report(follows=0)
        return 1
    group.report.say("result", "no problems")
    return 0


def _examine(options: argparse.Namespace) -> "Group":
    from research.deployment.elastic.channel import read_secret
    from research.tools.doctor.examine import examine
    from research.tools.doctor.group import join
    from research.tools.doctor.report import Report

    place, secret = detect_placement(), read_secret(options.secret_file)
    host = (place and place.host) or host_name()
    if options.json not in (None, STANDARD_OUTPUT) and not (place and place.process):
        check_destination(options.json, WRITER)
    report = Report(sys.stderr if options.json == STANDARD_OUTPUT else sys.stdout)
    if options.laws is not None:
        from research.tools.doctor.laws import select  # imports JAX, but starts no device

        for name, is_chosen in select(options.laws).items():
            report.laws[name] = {"result": "not run" if is_chosen else "not chosen"}
    with contextlib.closing(join(place, host, secret, options.join_seconds, report)) as group:
        if not group.is_leader:
            report.output = None
        seconds = options.test_seconds
        examine(group, options.folder, options.cpu_devices, seconds, lambda: _save(group, options))
        group.gather(None)  # no process ends before the report is written
    return group


def _save(group: "Group", options: argparse.Namespace) -> None:
    from research.base.threads import within
    from research.tools.doctor.examine import DISK_SECONDS
    from research.tools.doctor.probe import reason

    file, report = options.json, group.report
    if file is None or not group.is_leader:
        return
    if file == STANDARD_OUTPUT:
        if report.is_complete:
            print(report.to_json(), end="", flush=True)
        return
    if group.process != 0:  # it is cut off, and process 0 may write to the same disk
        file = file.with_stem(f"{file.stem}-{group.process}")

    def write() -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(report.to_json())
        record_destination(file, WRITER)

    try:
        within(DISK_SECONDS, write)
        if report.laws and report.is_complete:
            report.say("report", f"{file} names no host and no path: please attach it to an issue")
    except OSError as error:
        if report.is_complete:  # all processes must know the same problems until then
            report.problem(f"--json {file} cannot be written ({reason(error)}): use another path")


def _options(parser: Parser, rest: list[str]) -> argparse.Namespace:
    parser.add_help_option()
    parser.add_argument(
        "folder",
        nargs="?",
        type=_folder,
        metavar="FOLDER",
        help="folder or bucket for your runs (runs)",
    )
    parser.add_argument(
        "--run.directory", dest="directory", type=_folder, metavar="FOLDER", help="same as FOLDER"
    )
    parser.add_argument(
        "--json",
        nargs="?",
        type=path,
        const=STANDARD_OUTPUT,
        metavar="FILE",
        help="write a report that you can attach to a bug (without FILE: to standard output)",
    )
    parser.add_argument(
        "--laws",
        nargs="*",
        metavar="CHECK",
        help="test the layout, resume and replica laws on the devices, time a step, and write "
        "laws.json; words such as resume, tensor or layout-fsdp choose checks (all)",
    )
    for name, default, text in (
        ("join", 30.0, "seconds to wait for the other processes (30)"),
        ("test", None, "seconds after which a test counts as hung (45; 300 with --laws)"),
    ):
        parser.add_argument(
            f"--{name}-seconds", type=SECONDS, default=default, metavar="S", help=text
        )
    add_secret_file(parser)
    add_cpu_devices(parser)
    options = parser.parse_args(rest)
    if options.folder and options.directory:
        raise UserError("FOLDER and --run.directory are the same setting: leave one of them out")
    options.folder = options.folder or options.directory or Path("runs")
    options.test_seconds = options.test_seconds or (45.0 if options.laws is None else 300.0)
    options.json = options.json or (None if options.laws is None else Path("laws.json"))
    if options.json is not None and os.path.isdir(options.json):
        raise UserError(
            f"--json {options.json} is a folder: give a file, or write the folder before --json"
        )
    return options


def _folder(text: str) -> Path | str:
    if not is_address(text):
        return path(text)

    return Store(text).address  # refuses a wrong address before the hosts wait for each other
