"""The shared arguments of subcommands, and the subcommands that use a run or inspect a step.

`research evaluate`, `predict`, `sample` and `export` use a trained model. `predict` writes its
predictions for new records as CSV. `research inspect` shows memory and communication of a step.

Each subcommand gets its name, its parser and the remaining words, and returns the exit status. JAX
is imported only when a command needs it.
"""

import argparse
import ast
import contextlib
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from research.base.configuration import NonNegativeFloat, PositiveInt, PositiveShare, Range, Seed
from research.base.destinations import writing
from research.base.file_status import exists, is_file
from research.base.formats import Json
from research.base.paths import expand_home, is_address, shipped_configs
from research.base.risks import NAMES
from research.errors import UserError
from research.hosts.group import processes
from research.hosts.group.log import inform, log, spinner
from research.hosts.group.processes import is_first, on_process_0
from research.hosts.launcher.program import module_command
from research.hosts.system.jax_internals import has_backend
from research.tools.cli.options import Parser, change, number, override, path, place

if TYPE_CHECKING:
    from research.runs.plots.inspection import InspectionView

MAX_DEVICES = 2**16

DEVICES = number(
    Annotated[PositiveInt, Range(f"at most {MAX_DEVICES:,}", lambda x: x <= MAX_DEVICES)]
)
"""Reads a number of virtual devices."""


def evaluate(command: str, parser: Parser, rest: list[str]) -> int:
    """Computes metrics on the test split, or on tasks of lm-evaluation-harness."""

    parser.add_argument(
        "--file",
        type=place,
        help="instead, evaluate the labeled records of a new file or folder; also right after RUN",
    )
    add_reading_options(parser)
    add_personal(parser)
    if len(rest) > 1 and not any(word.startswith("-") for word in rest[:2]):
        rest = [rest[0], "--file", *rest[1:]]
    parser.add_argument(
        "--tasks",
        nargs="+",
        default=[],
        metavar="TASK",
        help="instead, score a language model on tasks of lm_eval, such as hellaswag",
    )
    parser.add_argument(
        "--task-folder", type=path, metavar="FOLDER", help="folder with your own tasks for lm_eval"
    )
    add_step(parser)
    target, options, fields = connected_target(command, parser, rest)
    folder, tasks = options.task_folder, options.tasks
    if folder is not None and not tasks:
        raise UserError(f"--task-folder {folder} needs --tasks: add the names of its tasks")
    if tasks and options.file is not None:
        raise UserError(f"--tasks and the file {options.file} are two evaluations: choose one")
    with spinner("starting"):
        from research.runs.results.evaluate import evaluate, evaluate_file
    changed = change(fields, f"research evaluate {target}")
    with site_model(target, options) as model:
        if model is not None:
            if options.file is None or fields:
                raise UserError(
                    f"a site evaluates a file: use research evaluate "
                    f"{shlex.quote(str(target))} FILE"
                )
            guarantee = site_guarantee(target, model, options)
            evaluate_file(model, options.file, reading_options(options), guarantee=guarantee)
        elif tasks:
            from research.runs.results.harness import evaluate_tasks

            evaluate_tasks(target, tasks, folder, changed, options.step)
        else:
            evaluate(
                target, changed, file=options.file, step=options.step, **reading_options(options)
            )
    return 0


def sample(command: str, parser: Parser, rest: list[str]) -> int:
    """Generates text with a trained language model."""
    parser.add_argument(
        "--prompt", nargs="+", default=[""], help="beginnings of texts, or questions"
    )
    parser.add_argument(
        "--samples", type=number(PositiveInt), default=1, help="number of texts for each prompt (1)"
    )
    parser.add_argument(
        "--tokens",
        type=number(PositiveInt),
        default=256,
        help="largest number of tokens to generate (256)",
    )
    parser.add_argument("--stop", nargs="+", default=[], help="a text ends before any of these")
    parser.add_argument(
        "--temperature",
        type=number(NonNegativeFloat),
        default=0.8,
        help="randomness; 0 always takes the most likely token (0.8)",
    )
    parser.add_argument(
        "--top-k", type=number(PositiveInt), help="sample only from the k most likely tokens"
    )
    parser.add_argument(
        "--top-p",
        type=number(PositiveShare),
        help="sample only from the most likely tokens that together have this probability",
    )
    parser.add_argument("--seed", type=number(Seed), default=0, help="seed of the sampling (0)")
    add_step(parser)
    target, options, fields = connected_target(command, parser, rest)
    from research.models.sampling.generation import Sampling
    from research.runs.results.sample import sample

    sample(
        target,
        options.prompt,
        options.tokens,
        Sampling(options.temperature, options.top_k, options.top_p),
        options.samples,
        options.stop,
        options.seed,
        change(fields, f"research sample {target}"),
        options.step,
    )
    return 0


def export(command: str, parser: Parser, rest: list[str]) -> int:
    """Writes a trained model and its schema."""

    add_personal(parser)
    parser.add_argument(
        "--to", type=path, required=True, metavar="FOLDER", help="folder for the exported model"
    )
    parser.add_argument(
        "--only-adapter",
        action="store_true",
        help="write the adapter without the pretrained model; that of a language model is for peft",
    )
    parser.add_argument(
        "--format",
        choices=("auto", "huggingface", "jax"),
        default="auto",
        help="a folder for transformers, or safetensors and a function of jax.export (auto: the "
        "first one for transformers)",
    )
    parser.add_argument(
        "--function",
        metavar="NAME",
        help="a method of the model, or FILE.py:NAME of a function(module, inputs) (its call)",
    )
    parser.add_argument(
        "--inputs", metavar="FILE.py:NAME", help="example inputs of the function (the data's)"
    )
    add_mesh(parser, ("replica", "stage", *SITE_AXES), "devices (the run's)")
    add_step(parser)
    add_accept(parser)
    target, options, fields = connected_target(command, parser, rest)
    from research.run_folder.storage.folder import RunFolder
    from research.runs.results.export import export, export_site_model

    if fields:
        raise UserError(f"unknown option {fields[0]} (see research export --help)")
    mesh = mesh_in(options)
    form = options.to, options.only_adapter, options.format
    call = options.function, options.inputs
    with site_model(target, options) as model:
        if model is None:
            export(target, *form, options.step, *call, mesh, options.accept)
        elif mesh:
            raise UserError(f"{target} is a site, whose model takes no --mesh: leave it out")
        else:
            from research.deployment.federation.folders import FederationFolder  # needs an extra

            agreed = FederationFolder.read(target, connects=False).experiment()
            guarantee = site_guarantee(target, model, options)
            site = RunFolder(target), options.personal
            export_site_model(*site, model, agreed, *form, guarantee, *call, options.accept)
    return 0


def inspect(command: str, parser: Parser, rest: list[str]) -> int:
    """Shows memory and communication of a step, without running it.

    With a RUN in place of CONFIG, it also shows the time that --run.profile has measured.
    """
    parser.add_argument(
        "--trust", action="store_true", help="with a run in place of CONFIG: run its Python files"
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    parser.add_argument(
        "--devices",
        type=DEVICES,
        help="number of virtual devices (the number that the mesh needs)",
    )
    parser.add_argument(
        "--topology",
        help="compile for these GPUs or TPUs, such as h200:8 or v5e:2x4, which need not exist",
    )
    add_cpu_devices(parser)
    target, options, fields = read_target(command, parser, rest)
    devices = options.cpu_devices or options.devices
    if options.topology and devices:
        raise UserError("--topology defines the devices: leave out --devices and --cpu-devices")
    processes.initialize(devices)
    had_backend = has_backend()
    from research.experiment import Experiment
    from research.run_folder.storage.folder import RunFolder
    from research.runs.planning.inspect import inspect_experiment, profile_of, traced_run

    with contextlib.ExitStack() as stack:
        profile = None
        if is_address(target) or exists(target / "config.json"):
            folder = RunFolder.existing(target)
            if folder.is_of_own_loop and not (fields or devices or options.topology):
                return _print_inspection(None, profile_of(folder), options.json)
            profile = profile_of(folder)
            experiment = stack.enter_context(traced_run(target, bool(options.topology or devices)))
        else:
            experiment = Experiment.load(target)
        experiment = override(experiment, fields, f"research inspect {target}")
        if not (options.topology or devices):
            devices = experiment.mesh.named_devices
            if devices > MAX_DEVICES:
                raise UserError(
                    f"this mesh has {devices:,} devices, but at most {MAX_DEVICES:,} can be "
                    "simulated: use smaller --mesh sizes"
                )
            if has_backend() and not had_backend:
                # The user's file has made an array, and so has fixed the devices of this process.
                again = [*module_command("research"), command, *rest, f"--devices={devices}"]
                return subprocess.call(again)
            processes.initialize(devices)
        if devices and not options.cpu_devices:
            experiment.mesh.sizes(devices)  # the mesh must use all --devices
        has_only_trace = profile and experiment.algorithm.varying_steps
        inspection = None if has_only_trace else inspect_experiment(experiment, options.topology)
        return _print_inspection(inspection, profile, options.json)


def _print_inspection(
    inspection: "InspectionView | None", profile: Json | None, as_json: bool
) -> int:
    from research.runs.plots.inspection import print_inspection, print_profile

    if as_json:
        content = inspection.to_json() if inspection else {}
        print(json.dumps(content | ({"profile": profile} if profile else {}), indent=1))
        return 0
    if inspection is not None:
        print_inspection(inspection)
    if profile:
        print_profile(profile, inspection)
    elif profile is not None:
        inform("this run has no measured times: train or resume it with --run.profile FIRST LAST")
    return 0


def add_accept(parser: Parser) -> None:
    """Adds `--run.accept` to a command that takes no other settings of an experiment."""
    parser.add_argument(
        "--run.accept",
        dest="accept",
        nargs="+",
        default=(),
        choices=NAMES,
        metavar="NAME",
        help="names of risks to accept, as a refusal prints them",
    )


SITE_AXES = ("data", "fsdp", "expert", "context", "tensor")
"""Axes of a site's mesh. They leave the names and shapes of the parameters as they are."""


def add_mesh(parser: Parser, axes: tuple[str, ...], text: str) -> None:
    """Adds the sizes of these `axes` to a command that takes no other settings."""
    for axis in axes:
        parser.add_argument(f"--mesh.{axis}", type=int, metavar="N", help=text)


def mesh_in(options: argparse.Namespace) -> dict[str, int]:
    """Returns the sizes that the user has given for the options of `add_mesh`."""
    given = {name: value for name, value in vars(options).items() if value is not None}
    return {name.removeprefix("mesh."): given[name] for name in given if name.startswith("mesh.")}


def add_directory(parser: Parser, default: str) -> None:
    """Adds the folder for the runs of a command that trains several."""
    text = f"folder for the run folders ({default})"
    parser.add_argument("--run.directory", dest="directory", type=path, metavar="FOLDER", help=text)


def add_secret_file(parser: Parser) -> None:
    """Adds the option for the secret of several hosts."""
    text = "file with the secret that several hosts share, unless RESEARCH_SECRET has it"
    parser.add_argument("--secret-file", type=path, metavar="FILE", help=text)


def add_step(parser: Parser) -> None:
    """Adds the option that chooses a checkpoint."""

    def step(text: str) -> int | str:
        if text != "best" and not text.isdecimal():
            raise argparse.ArgumentTypeError(f"must be a step or `best`, but is {text[:40]!r}")
        return text if text == "best" else int(text)

    parser.add_argument(
        "--step", type=step, help="step of the checkpoint, or `best` (the newest one)"
    )


def add_cpu_devices(parser: Parser) -> None:
    """Adds the option for virtual devices."""
    parser.add_argument(
        "--cpu-devices", type=DEVICES, metavar="N", help="number of virtual CPU devices"
    )


def connected_target(
    command: str, parser: Parser, rest: list[str]
) -> tuple[Path, argparse.Namespace, list[str]]:
    """Returns what `read_target` returns, after connecting to the other processes of the run, if
    any, and creating the virtual devices. Both must happen before JAX is used."""
    add_cpu_devices(parser)
    target, options, fields = read_target(command, parser, rest)
    processes.initialize(options.cpu_devices)
    return target, options, fields


def read_target(
    command: str, parser: Parser, rest: list[str]
) -> tuple[Path, argparse.Namespace, list[str]]:
    """Returns the CONFIG or RUN, the options of the command, and the remaining arguments, which
    change fields of the experiment."""
    argument = parser.argument
    if argument == "RUN":
        parser.add_argument(
            "--trust",
            action="store_true",
            help="approve and run the Python files in the run folder, whoever has written them",
        )
    if not rest or rest[0].startswith("-"):
        if rest[:1] in (["-h"], ["--help"]):
            if argument == "CONFIG":
                _list_configs(parser)
            parser.print_help()
            print(
                f"\n`research {command} {argument} --help` also explains the settings of the run."
            )
            raise SystemExit(0)
        raise UserError(f"give the {argument} right after `research {command}`")
    options, fields = parser.parse_known_args(rest[1:])
    if "--help" in fields or "-h" in fields:
        parser.print_help()
        print()
    if not rest[0]:
        raise UserError(f"the {argument} after `research {command}` is empty: give its path")
    return Path(expand_home(rest[0])), options, fields


def _list_configs(parser: Parser) -> None:
    """Adds the configs that come with this package to the help, with their first sentences."""
    group = parser.add_argument_group("configs", "a file of yours, or one of these names")
    for name, file in shipped_configs().items():
        text = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
        group.add_argument(name, help=text.partition("\n\n")[0].replace("%", "%%"))


OTHER_FORMATS = (".xlsx", ".xls", ".ods", ".parquet", ".feather", ".json", ".jsonl", ".tsv", ".gz")


def add_reading_options(parser: Parser) -> None:
    """Adds the options with which new records are read."""
    parser.add_argument(
        "--missing",
        choices=("refuse", "drop", "fill"),
        help="what to do with a row of FILE with a missing or unknown value (as in training)",
    )
    parser.add_argument("--client", help="client of the records, if each has its own scales")
    parser.add_argument("--separator", help="character between two values of FILE")
    parser.add_argument("--decimal", choices=(".", ","), help="decimal separator of FILE")
    parser.add_argument("--encoding", help="encoding of FILE, such as cp1252")
    parser.add_argument("--sheet", help="sheet of a workbook")
    parser.add_argument(
        "--extrapolate",
        action="store_true",
        default=None,
        help="take numbers that are far from those of training",
    )


def add_personal(parser: Parser) -> None:
    """Adds the option that chooses among the models of a site."""
    parser.add_argument(
        "--personal", action="store_true", help="in a site's folder: use its personal model"
    )


@contextlib.contextmanager
def site_model(target: Path, options: argparse.Namespace) -> Iterator[Any]:
    """Returns the model of a site, or None if `target` is a run."""
    from research.deployment.load import is_site, load
    from research.run_folder.storage.folder import RunFolder
    from research.runs.preparation.saved_experiment import own_source

    if not (is_site(target) or options.personal):
        yield None
        return
    with own_source(RunFolder.existing(target)):
        yield load(target, options.step, options.personal).model


def site_guarantee(target: Path, model: Any, options: argparse.Namespace) -> dict[str, Any] | None:
    """Returns the privacy guarantee of the result of `site_model`."""
    from research.deployment.federation.final_model import guarantee_of_site

    return guarantee_of_site(target, model.step, options.personal)


def reading_options(options: argparse.Namespace) -> dict[str, Any]:
    """Returns those of these options that the user has given."""
    names = ("missing", "client", "separator", "decimal", "encoding", "sheet", "extrapolate")
    return {name: value for name in names if (value := getattr(options, name)) is not None}


def predict(command: str, parser: Parser, rest: list[str]) -> int:
    """Writes a prediction for each row of a table, each image of a folder, or each array."""
    parser.add_argument(
        "file", nargs="?", type=place, metavar="FILE", help="table, image, folder or .npy file"
    )
    parser.add_argument("--to", type=path, metavar="CSV", help="file to write (standard output)")
    parser.add_argument(
        "--keep", nargs="+", default=[], metavar="COLUMN", help="columns to copy, such as an ID"
    )
    add_personal(parser)
    add_reading_options(parser)
    add_step(parser)
    target, options, fields = connected_target(command, parser, rest)
    if "--help" in fields or "-h" in fields:
        return 0
    if fields:
        raise UserError(f"unknown option {fields[0]} (see research predict --help)")
    if options.file is None:
        raise UserError(
            f"give the new records after the run: research predict {shlex.quote(str(target))} FILE"
        )
    if options.to is not None and options.to.resolve() == options.file.resolve():
        raise UserError(f"--to {options.to} is the file of the records: choose another one")
    with contextlib.ExitStack() as stack:
        if options.to is not None:
            on_process_0(lambda: stack.enter_context(writing(options.to, "`research predict`")))
        _predict(target, options)
    return 0


def _predict(target: Path, options: argparse.Namespace) -> None:
    from research.deployment.load import load
    from research.run_folder.storage.folder import RunFolder
    from research.runs.preparation.saved_experiment import own_source
    from research.runs.results.predictions import write_csv
    from research.runs.results.trained_model import predict_chunks

    if options.to and options.to.suffix.lower() in OTHER_FORMATS:
        raise UserError(f"--to {options.to} would be plain CSV: give it the ending .csv")
    with own_source(RunFolder.existing(target)):
        with contextlib.redirect_stdout(sys.stderr):
            model = load(target, options.step, options.personal).model
        records = model.records(keep=options.keep, **reading_options(options))
        parts = predict_chunks(model, records, options.file)
        if not is_first():
            sum(1 for _ in parts)  # all processes compute, and the first one writes
        elif options.to is None:
            write_csv(parts, sys.stdout, options.keep)
        else:
            count = _write_file(options.to, parts, options.keep) - records.num_unusable
            log(f"wrote {count:,} predictions of step {model.step} to {options.to}")
    for note in records.notes:
        inform(note)


def _write_file(destination: Path, parts: Any, kept: list[str]) -> int:
    """Writes all predictions or none, so that a mistake in a late row leaves no half file."""
    from research.runs.results.predictions import write_csv

    is_device = exists(destination) and not is_file(destination)
    partial = destination if is_device else Path(f"{destination}.{os.getpid()}.part")
    try:
        partial.parent.mkdir(parents=True, exist_ok=True)
        file = partial.open("w", encoding="utf-8", errors="backslashreplace", newline="")
    except OSError as error:
        raise UserError(f"--to {destination} cannot be written ({error.strerror})") from None
    try:
        with file:
            count = write_csv(parts, file, kept)
        if not is_device:
            partial.replace(destination)
    finally:
        if not is_device:
            partial.unlink(missing_ok=True)
    return count
