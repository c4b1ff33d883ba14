"""`research federate`: trains across owners, each of whom keeps the data.

Its commands prepare and run a federation, manage keys and members, and show what a site agrees to.
"""

import shlex
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from research.base.configuration import PositiveInt, nearest
from research.base.paths import expand_home
from research.base.risks import accepting
from research.errors import UserError
from research.hosts.group import processes
from research.tools.cli.commands import SITE_AXES, add_accept, add_cpu_devices, add_mesh, mesh_in
from research.tools.cli.launch import SECONDS
from research.tools.cli.options import Parser, load_config, number, path

if TYPE_CHECKING:
    from research.deployment.federation.folders import FederationFolder

PORT = 7443


def federate(command: str, parser: Parser, rest: list[str]) -> int:
    """Runs one of the commands in WORDS."""
    word, *others = rest or ["--help"]
    if word in ("-h", "--help"):
        usages = (f"research federate {name} {each.arguments}" for name, each in WORDS.items())
        parser.usage = "\n       ".join(usages)
        parser.print_help()
        raise SystemExit(0)
    if word not in WORDS:
        raise UserError(f"there is no `research federate {word}`: {nearest(word, list(WORDS))}")
    parser.prog = f"research federate {word}"
    parser.usage = f"{parser.prog} {WORDS[word].arguments} [options]"
    parser.add_help_option()
    if folder := WORDS[word].folder:
        parser.add_argument("folder", type=path, metavar="FOLDER", help=folder)
    WORDS[word].run(parser, others)
    return 0


def _read(place: Path, is_server: bool | None = None, connects: bool = False) -> "FederationFolder":
    from research.deployment.federation.folders import FederationFolder

    return FederationFolder.read(place, is_server, connects=connects)


def _prepare(parser: Parser, rest: list[str]) -> None:
    """Writes a folder for the server and one for each site."""
    parser.add_argument("config", type=path, metavar="CONFIG", help="the experiment, as simulated")
    parser.add_argument("--sites", nargs="+", required=True, metavar="NAME", help="their names")
    parser.add_argument("--to", type=path, required=True, metavar="FOLDER", help="a new folder")
    parser.add_argument(
        "--address",
        default=f"localhost:{PORT}",
        metavar="HOST:PORT",
        help=f"where the sites reach the server (localhost:{PORT})",
    )
    add_days(parser)
    _add_plain_updates(parser)
    parser.add_argument(
        "--requests",
        nargs="+",
        type=path,
        default=[],
        metavar="FILE",
        help="request.json of each site that has made its own keys",
    )
    options, fields = parser.parse_known_args(rest)
    from research.deployment.federation.at_site.policy import known_violations
    from research.deployment.federation.deployable import deployable, federated
    from research.deployment.federation.folders import MIN_SITES, prepare
    from research.deployment.federation.keys import read_request
    from research.deployment.federation.secure_sums import secure_stage, with_secure_sum
    from research.privacy.accounting import does_not_hold
    from research.runs.preparation.privacy_guarantee import check_guarantee

    experiment = load_config(options.config, fields, parser.prog)
    if not options.plain_updates:
        experiment = with_secure_sum(experiment, len(options.sites))
    requests = [read_request(file) for file in options.requests]
    violations = []
    if len(options.sites) >= MIN_SITES:  # `prepare` refuses fewer
        violations = known_violations(deployable(experiment, len(options.sites)))
    with accepting(experiment.run.accept):
        check_guarantee(violations, experiment)
    server, *sites = prepare(
        experiment, options.sites, options.to, options.address, options.days, requests
    )
    print(f"server      research federate server {shlex.quote(str(server))}")
    for site in sites:
        print_next_step(site, [each for each in requests if each.name == site.name])
    if getattr(experiment.data, "tokenizer", "byte") != "byte":
        print("Each site adds --base MODEL: the pretrained model's name, or its own copy of it.")
    print("Send each folder only to its owner, in a way that nobody else can read: it has a key.")
    print(f"Keep {options.to / 'authority'} away from the server: its key adds and revokes sites.")
    if violations:
        print(f"accepted    simulated-privacy: {does_not_hold(violations)}")
    if options.address.startswith("localhost:"):
        print(f"Only this machine reaches {options.address}: set --address if sites are elsewhere.")
    if secure_stage(federated(experiment)) is None:
        print(
            "The server will see the change of each site. A secure sum would need 3 sites in each "
            "round, and an algorithm that only adds up their changes, such as fedavg."
        )


def _submit(parser: Parser, rest: list[str]) -> None:
    """Signs a later experiment for the members of a federation."""
    parser.add_argument("config", type=path, metavar="CONFIG", help="the experiment, as simulated")
    parser.add_argument("--name", required=True, help="a new name for the experiment")
    parser.add_argument(
        "--from",
        dest="parent",
        default="",
        metavar="NAME",
        help="earlier experiment whose model and schema it starts from, such as `first`",
    )
    parser.add_argument("--evaluate", action="store_true", help="only score that model")
    parser.add_argument(
        "--min-sites", type=number(PositiveInt), help="number of sites that must accept it (all)"
    )
    _add_plain_updates(parser)
    options, fields = parser.parse_known_args(rest)
    from research.deployment.federation.folders import submit
    from research.deployment.federation.secure_sums import with_secure_sum

    experiment = load_config(options.config, fields, parser.prog)
    if not (options.plain_updates or options.evaluate):
        experiment = with_secure_sum(experiment, options.min_sites)
    settings = options.name, options.parent, options.evaluate, options.min_sites
    folder = submit(experiment, options.folder, *settings)
    print(f"{folder} is submitted. Sites get it from the server, if they join with --stay.")
    print(
        "If the server is on another machine, copy that folder there, and run `research federate "
        f"accept FOLDER {folder.name}`."
    )


def _decide(approves: bool, parser: Parser, rest: list[str]) -> None:
    """Records the owner's decision about a later experiment."""
    parser.add_argument("name", metavar="NAME", help="the name of the experiment")
    options = parser.parse_args(rest)
    from research.deployment.federation.at_site.policy import decide

    folder = _read(options.folder, False).named(options.name)
    decide(folder, approves)
    approved = "approved: this overrides approved_code, but no other demand of the policy"
    print(f"{folder.name} is {approved if approves else 'declined'}")


def _cancel(parser: Parser, rest: list[str]) -> None:
    """Ends an experiment that waits or runs."""
    parser.add_argument("name", metavar="NAME", help="the name of the experiment")
    parser.add_argument("--reason", default="by the coordinator", help="text for `status`")
    options = parser.parse_args(rest)
    from research.deployment.federation.at_server.server import cancel

    folder = _read(options.folder, True).named(options.name)
    cancel(folder, options.reason)
    print(f"{folder.name} is cancelled. If the server is on another machine, run this there too.")


def _server(parser: Parser, rest: list[str]) -> None:
    """Runs the server."""
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help="address at which to listen (all interfaces, unless sites use localhost)",
    )
    parser.add_argument(
        "--round-seconds",
        type=SECONDS,
        default=600.0,
        help="time after which a round goes on without late sites (seconds; 600)",
    )
    parser.add_argument(
        "--absent-seconds",
        type=SECONDS,
        default=60.0,
        help="time after which rounds do not wait for a site that is not connected (seconds; 60)",
    )
    parser.add_argument("--stay", action="store_true", help="wait for later experiments")
    parser.add_argument("--experiment", metavar="NAME", help="run only this one (all open ones)")
    add_accept(parser)
    _add_base(parser)
    options = parser.parse_args(rest)
    processes.initialize(None)
    from research.deployment.federation.at_server.server import serve
    from research.deployment.federation.folders import check_address

    if options.listen is not None:
        check_address(options.listen, "--listen")
    folder = replace(_read(options.folder, True, connects=True), accept=tuple(options.accept))
    _keep_bases(folder, options.base)
    serve(
        folder,
        options.listen,
        options.round_seconds,
        options.absent_seconds,
        name=options.experiment,
        stays=options.stay,
    )


def _join(parser: Parser, rest: list[str]) -> None:
    """Takes part as a site."""
    parser.add_argument(
        "--data",
        type=path,
        required=True,
        metavar="FILE",
        help="your table, texts or conversations, or your folder of images, which stay here",
    )
    parser.add_argument(
        "--trainer",
        metavar="FILE.py:NAME",
        help="your own function for the local steps, for example with PyTorch",
    )
    add_policy(parser)
    add_accept(parser)
    parser.add_argument("--stay", action="store_true", help="take part in later experiments too")
    parser.add_argument("--address", metavar="HOST:PORT", help="address of the server, if it moved")
    parser.add_argument(
        "--give-up-seconds",
        type=SECONDS,
        default=3600.0,
        help="time for which to look for a server that does not answer (seconds; 3600)",
    )
    _add_base(parser)
    add_cpu_devices(parser)
    add_mesh(parser, SITE_AXES, "devices of this site")
    options = parser.parse_args(rest)
    processes.initialize(options.cpu_devices)
    from research.deployment.federation.at_site.join import join, stay
    from research.parallel.spmd.mesh import MeshConfig

    folder = _read(options.folder, False, connects=True).at(options.address)
    folder = replace(folder, accept=tuple(options.accept))
    _keep_bases(folder, options.base)
    given = mesh_in(options)
    mesh = MeshConfig(**given) if given else None
    take_part = stay if options.stay else join
    take_part(folder, options.data, options.give_up_seconds, options.trainer, options.policy, mesh)


def _status(parser: Parser, rest: list[str]) -> None:
    """Shows which sites take part."""
    options = parser.parse_args(rest)
    from research.deployment.federation.at_server.status import print_status

    print_status(_read(options.folder, True))


def _verify(parser: Parser, rest: list[str]) -> None:
    """Checks the receipt of a run."""
    add_policy(parser)
    options = parser.parse_args(rest)
    from research.deployment.federation.receipt import RECEIPT, print_receipt

    folder = options.folder.parent if options.folder.name == RECEIPT else options.folder
    print_receipt(_read(folder), options.policy)


def _add_plain_updates(parser: Parser) -> None:
    parser.add_argument(
        "--plain-updates",
        action="store_true",
        help="add no secure sum, so that the server sees the update of each site",
    )


def _add_base(parser: Parser) -> None:
    parser.add_argument(
        "--base",
        nargs="+",
        default=[],
        metavar="MODEL",
        help="folders, or names on the Hugging Face Hub, of the pretrained models and tokenizers "
        "that this machine may load (those that were last given)",
    )


def _keep_bases(folder: "FederationFolder", places: Sequence[str]) -> None:
    from research.deployment.federation.base_model import write_bases

    if places:
        write_bases(folder.path, [expand_home(place.removeprefix("hf:")) for place in places])


def add_days(parser: Parser) -> None:
    """Adds the option for the lifetime of certificates."""
    parser.add_argument(
        "--days",
        type=number(PositiveInt),
        default=365,
        help="time for which the certificates are valid (days; 365)",
    )


def add_policy(parser: Parser) -> None:
    """Adds the options for the demands of a site, and for its approval of code."""
    parser.add_argument(
        "--trust", action="store_true", help="approve the code that `research federate show` lists"
    )
    parser.add_argument(
        "--policy", type=path, metavar="FILE", help="this site's demands (FOLDER/policy.toml)"
    )


def print_next_step(site: Path, requests: Sequence[Any]) -> None:
    """Prints the command for the owner of a new folder, who may have sent a request."""
    from research.deployment.federation.members import fingerprint

    if not requests:
        print(f"{site.name:<10}  research federate join {shlex.quote(str(site))} --data FILE")
        return
    print(f"{site.name:<10}  research federate accept FOLDER_WITH_KEYS {shlex.quote(str(site))}")
    print(f"{'':<10}  its own key has the fingerprint {fingerprint(requests[0].signing_key)}")


def show(parser: Parser, rest: list[str]) -> None:
    """Shows the members and the code of a federation, without running any of it."""
    options = parser.parse_args(rest)
    from research.deployment.federation.at_server.status import print_agreement

    print_agreement(_read(options.folder))


def request(parser: Parser, rest: list[str]) -> None:
    """Makes the private keys of a site, and a request for the coordinator."""
    parser.add_argument("name", metavar="NAME", help="the name of this site")
    parser.add_argument("--to", type=path, required=True, metavar="FOLDER", help="a new folder")
    options = parser.parse_args(rest)
    from research.deployment.federation.keys import REQUEST, write_request
    from research.deployment.federation.members import fingerprint

    key = write_request(options.name, options.to).signing_key
    print(f"Send {options.to / REQUEST} to the coordinator. It has no secret.")
    print(f"Tell the coordinator and the other sites your fingerprint: {fingerprint(key)}")
    print(
        f"When your folder arrives, run `research federate accept "
        f"{shlex.quote(str(options.to))} RECEIVED`."
    )


def accept(parser: Parser, rest: list[str]) -> None:
    """Takes what the coordinator has sent into the folder of an owner."""
    parser.add_argument(
        "received",
        type=path,
        metavar="RECEIVED",
        help="the coordinator's folder, an experiment, or members.json",
    )
    options = parser.parse_args(rest)
    from research.deployment.federation.folders import accept

    folder = accept(options.folder, options.received)
    if folder.submission is not None:
        print(f"{folder.path} has the experiment {folder.name}")
        return
    print(f"{folder.path} has version {folder.version} of the members: {', '.join(folder.active)}")


def add(parser: Parser, rest: list[str]) -> None:
    """Adds a site to a federation."""
    parser.add_argument("--site", required=True, metavar="NAME", help="the name of the new site")
    parser.add_argument("--request", type=path, metavar="FILE", help="if it has made its own keys")
    add_days(parser)
    options = parser.parse_args(rest)
    from research.deployment.federation.authority import coordinator
    from research.deployment.federation.keys import read_request

    own = None if options.request is None else read_request(options.request)
    with coordinator(options.folder) as authority:
        print_next_step(authority.add(options.site, own, options.days), [own] if own else [])
        _print_for_server(authority)
    print("Then stop the server and start it again. It continues when the new site has joined.")


def revoke(parser: Parser, rest: list[str]) -> None:
    """Ends the membership of a site."""
    parser.add_argument("--site", required=True, metavar="NAME", help="the name of the site")
    options = parser.parse_args(rest)
    from research.deployment.federation.authority import coordinator

    with coordinator(options.folder) as authority:
        authority.revoke(options.site)
        print(f"{options.site} gets nothing more from a server that has the new list of members.")
        _print_for_server(authority)


def renew(parser: Parser, rest: list[str]) -> None:
    """Signs new certificates for the server and all sites."""
    add_days(parser)
    options = parser.parse_args(rest)
    from research.deployment.federation.authority import coordinator

    with coordinator(options.folder) as authority:
        authority.renew(options.days)
        print(
            f"All certificates are valid for {options.days} days. Sites get theirs by the server."
        )
        _print_for_server(authority)
    print("A site whose certificate has expired needs that file and that command, too.")


def _print_for_server(authority: Any) -> None:
    print(
        f"If the server is on another machine, copy {authority.path / 'members.json'} there, and "
        "run `research federate accept FOLDER members.json`."
    )


class Word(NamedTuple):
    """A command after `research federate`."""

    run: Callable[[Parser, list[str]], None]
    arguments: str
    folder: str = ""
    """The help for its first argument, if that is a FOLDER."""


SITE, SERVER = "the folder of this site", "the folder of the server"
AUTHORITY = "the one with authority/"

WORDS = {
    "prepare": Word(_prepare, "CONFIG --sites NAME ... --to FOLDER"),
    "server": Word(_server, "FOLDER", "written by `prepare`"),
    "join": Word(_join, "FOLDER --data FILE", SITE),
    "submit": Word(_submit, "FOLDER CONFIG --name NAME", AUTHORITY),
    "approve": Word(partial(_decide, True), "FOLDER NAME", SITE),
    "decline": Word(partial(_decide, False), "FOLDER NAME", SITE),
    "cancel": Word(_cancel, "FOLDER NAME", SERVER),
    "status": Word(_status, "FOLDER", SERVER),
    "verify": Word(_verify, "FOLDER", "of a site or of the server, or its receipt"),
    "show": Word(show, "FOLDER", "of a site or of the server"),
    "request": Word(request, "NAME --to FOLDER"),
    "accept": Word(accept, "FOLDER RECEIVED", "the folder with your keys"),
    "add": Word(add, "FOLDER --site NAME", AUTHORITY),
    "revoke": Word(revoke, "FOLDER --site NAME", AUTHORITY),
    "renew": Word(renew, "FOLDER", AUTHORITY),
}
