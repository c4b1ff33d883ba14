"""The subcommands that train many runs and compare their results.

research sweep       trains variants, with every combination of some settings
research compare     trains several methods on equal terms, and writes their page
research reproduce   repeats a paper's experiment
"""

import argparse
import contextlib
import itertools
import json
import os
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from research.base.configuration import PositiveInt, Seed
from research.base.file_status import is_dir, is_file
from research.base.formats import Json
from research.base.paths import PACKAGE, expand_home, find_config, own_or_shipped
from research.base.user_code.modules import load_file
from research.errors import Preempted, UserError
from research.hosts.group import processes
from research.hosts.launcher.launch import SCRIPT, check_command
from research.tools.cli.commands import add_cpu_devices, add_directory
from research.tools.cli.options import Parser, number, override, path, split_options

if TYPE_CHECKING:
    from research.experiment import Experiment

FLAG = re.compile(r"--?[^\W\d]")
"""The beginning of a script's option, such as --rate or -r, but not of the value -1."""


def sweep(command: str, parser: Parser, rest: list[str]) -> int:
    """Trains all variants with all combinations, and prints them, the best first."""
    parser.add_help_option()
    parser.epilog = (
        "example: research sweep digits --optimizer.learning-rate 1e-3 1e-2 --run.seed 0 1. "
        "Several configs, or one that defines `variants = {NAME: Experiment(...)}`, are variants. "
        "A script that calls `open_run` can stand in place of CONFIG, with its own options. "
        "To share the runs, start the same command several times, as in a SLURM job array."
    )
    parser.add_argument(
        "--variant",
        action="append",
        default=[],
        metavar="TEXT",
        help='a name with its own options, such as "local: --algorithm diloco"; can be repeated',
    )
    parser.add_argument("--worker", help=argparse.SUPPRESS)  # trains this variant of a file
    parser.add_argument(
        "--jobs", type=number(PositiveInt), default=1, help="number of runs at the same time (1)"
    )
    add_directory(parser, "runs/CONFIG-sweep")
    add_cpu_devices(parser)
    end = rest.index("--") if "--" in rest else len(rest)
    options, fields = parser.parse_known_args(rest[:end])
    fields += rest[end + 1 :]
    is_script = fields[:1] == [SCRIPT]
    fields = fields[is_script:]
    configs = [*map(expand_home, itertools.takewhile(lambda word: word[:1] != "-", fields))]
    if not configs:
        raise UserError("give the CONFIG or the script right after `research sweep`")
    if is_script or _opens_run(Path(configs[0])):
        check_command([SCRIPT, configs[0]])
        is_script = True
        del configs[1:]  # the script's own arguments
    fields, prog = fields[len(configs) :], f"research sweep {configs[0]}"
    if options.worker is not None:
        processes.initialize(options.cpu_devices)
    from research.run_folder.pages.html_page import index_folder
    from research.run_folder.storage.logs.logged_run import run_folders
    from research.runs import sweep as sweeps
    from research.runs.pages.server import write_pages
    from research.runs.results.compare_runs import compare_runs
    from research.runs.results.run_tables import print_runs

    if options.worker is not None:
        [chosen] = [each for name, each, _ in _experiments(configs) if name == options.worker]
        sweeps.train_or_resume(override(chosen, fields, prog), options.directory)
        return 0
    folder = options.directory or Path("runs", f"{Path(configs[0]).stem}-sweep")
    devices = [] if options.cpu_devices is None else [f"--cpu-devices={options.cpu_devices}"]
    if is_script and devices:
        os.environ.update(JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES=str(options.cpu_devices))
    bases = [("", None, [SCRIPT, configs[0]])] if is_script else _experiments(configs)
    variants = [*map(_variant, options.variant)] or [("", [])]
    fixed, swept = _script_options(fields) if is_script else ([], split_options(fields))
    jobs: list[sweeps.Job[Experiment | sweeps.Script]] = []
    runs = sweeps.combinations(swept, needs_several=not (options.variant or bases[0][0]))
    for run, (variant, own), (base, experiment, start) in itertools.product(runs, variants, bases):
        name = sweeps.folder_name(",".join(filter(None, (base, variant, run.name))))
        _check_apart(variant, own, run.options)
        settings = [*fixed, *own, *run.options]
        if experiment is None:
            script = sweeps.Script(configs[0], settings, _values_of(settings))
            jobs.append(sweeps.Job(name, script, [*start, *settings]))
        else:
            words = [*start, *devices, *settings, f"--run.directory={folder / name}"]
            jobs.append(sweeps.Job(name, override(experiment, settings, prog), words))
    pages = write_pages(root := index_folder(folder / jobs[0].name) or folder)
    print(f"{len(jobs)} runs in {folder}; their curves: {pages}", flush=True)
    try:
        status = min(sweeps.train_sweep(folder, jobs, options.jobs, devices), 1)
    except Preempted as stopped:
        status = stopped.STATUS
    if any(run_folders(folder)):
        write_pages(root)
        print_runs(compare_runs(folder))
    if status:
        print("to continue, repeat the command")
    return status


def _experiments(configs: list[str]) -> list[tuple[str, "Experiment", list[str]]]:
    """Returns each experiment of these files, with a name that may be empty, and with the words
    that train it."""
    from research.experiment import Experiment
    from research.runs.sweep import named

    found = []
    for config in configs:
        module = load_file(find_config(Path(config)))
        stem = Path(config).stem if len(configs) > 1 else ""
        if hasattr(module, "variants") and not callable(module.variants):
            for name, experiment in named(module.variants).items():
                full_name = f"{stem},{name}" if stem else name
                found.append((full_name, experiment, ["sweep", config, f"--worker={name}"]))
        else:
            found.append((stem, Experiment.load(config), ["train", config]))
    return found


def _variant(text: str) -> tuple[str, list[str]]:
    """Returns the name and the options in a value of --variant."""
    name, _, options = text.partition(":")
    try:
        words = shlex.split(options)
    except ValueError:
        words = ["a quote is open"]
    is_named = name.strip() and not name.startswith("-") and " --" not in name
    if not is_named or (words and not FLAG.match(words[0])):
        raise UserError(f'--variant {text!r} must have the form "NAME: --option value ..."')
    return name.strip(), words


def _opens_run(file: Path) -> bool:
    """Returns whether a file is a script. Unlike a config, it would train if it were imported."""
    return is_file(file) and bool(re.search(rb"^[^#\n]*\bopen_run\(", file.read_bytes(), re.M))


def _script_options(words: list[str]) -> tuple[list[str], list[list[str]]]:
    """Returns the words that a script gets as they are, and each other option with its values.

    `data --amp --name=a -r 1 2` gives `data --amp --name=a`, and `-r` with 1 and 2.
    """
    groups: list[list[str]] = []
    for word in words:
        if groups and FLAG.match(groups[-1][0]) and not FLAG.match(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    fixed = [word for word, *values in groups if not values]
    swept = [group for group in groups if len(group) > 1]
    return fixed, [[*flag.split("=", 1), *values] for flag, *values in swept]


def _values_of(words: list[str]) -> Json:
    """Returns a script's options for tables: `--amp --rate 1e-3` is {"amp": True, "rate": 1e-3}."""
    fixed, others = _script_options(words)
    values: Json = {}
    for flag, *texts in [word.split("=", 1) for word in fixed if FLAG.match(word)] + others:
        name = flag.lstrip("-").replace("-", "_")
        values[name] = " ".join(texts) or "true"
        with contextlib.suppress(ValueError):
            values[name] = json.loads(values[name])
    return values


def _check_apart(variant: str, own: list[str], shared: list[str]) -> None:
    """Raises UserError if an option of all runs would replace that of a variant."""
    flags = [{o[0].replace("_", "-") for o in split_options(words)} for words in (own, shared)]
    for flag in sorted(flags[0] & {*flags[1], "--run.directory"}):
        raise UserError(f"the variant {variant} and the sweep both set {flag}: leave out one")


def compare(command: str, parser: Parser, rest: list[str]) -> int:
    """Trains the missing runs of a comparison, and writes its page."""
    parser.add_help_option()
    parser.epilog = (
        "To share the runs, start the same command several times, also on other machines that see "
        "the same folder. To continue after an interruption, repeat the command."
    )
    parser.add_argument(
        "file",
        type=path,
        metavar="FILE",
        help="a comparison, such as configs/bench/low_communication.py",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a tiny version of every method, without writing results",
    )
    parser.add_argument(
        "--sizes", nargs="+", metavar="SIZE", help="sizes to train (the first one of the file)"
    )
    parser.add_argument("--methods", nargs="+", metavar="NAME", help="methods to train (all)")
    parser.add_argument(
        "--add",
        nargs="+",
        type=path,
        default=[],
        metavar="FILE",
        help="files that define `method = Method(...)`: checks their laws, and trains them too",
    )
    add_directory(parser, "runs/compare/FILE")
    parser.add_argument(
        "--to",
        type=path,
        metavar="FOLDER",
        help="folder for README.md, figures and results.json (that of the runs)",
    )
    add_cpu_devices(parser)
    options = parser.parse_args(rest)
    options.file, *options.add = map(own_or_shipped, [options.file, *options.add])
    if options.quick and (options.sizes or options.to or options.directory):
        raise UserError(
            "--quick has a size of its own, and writes nothing: leave out --sizes, --to and "
            "--run.directory"
        )
    processes.initialize(options.cpu_devices)
    from research.tools.comparison import compare as comparisons
    from research.tools.comparison.records import chosen, load_comparison, load_method

    comparison = load_comparison(options.file)
    entries = tuple(map(load_method, options.add))
    comparison = replace(comparison, methods=comparison.methods + entries)
    comparison.check()
    methods = comparison.methods
    if options.methods:
        names = [*options.methods, *(entry.name for entry in entries)]
        methods = chosen(methods, names, "--methods")
    sizes = chosen(comparison.sizes, options.sizes or [comparison.sizes[0].name], "--sizes")
    for file in options.add:
        comparisons.check_laws(options.file, file)
    if options.quick:
        comparisons.compare_quickly(replace(comparison, methods=methods))
        return 0
    directory = options.directory or Path("runs/compare", options.file.stem)
    line = shlex.join(["research", command, *rest])
    if flags := os.environ.get("XLA_FLAGS"):  # they change the last bits
        line = f"XLA_FLAGS={shlex.quote(flags)} {line}"
    page = options.to or directory
    comparisons.compare(comparison, methods, sizes, directory, page, line, entries)
    return 0


def reproduce(command: str, parser: Parser, rest: list[str]) -> int:
    """Repeats a paper's experiment, or lists all of them. A benchmark reads its own options."""
    for folder in (Path(), PACKAGE) if rest else ():
        if is_file(benchmark := folder / "experiments" / rest[0] / "benchmark.py"):
            return int(load_file(benchmark).main(parser, rest[1:]))
    parser.add_help_option()
    parser.add_argument("name", nargs="?", metavar="NAME", help="name of the experiment")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a small version in about 2 minutes, without writing results",
    )
    parser.add_argument("--full", action="store_true", help="run the paper's own setting")
    parser.add_argument("--cost", action="store_true", help="only estimate the time of the runs")
    parser.add_argument(
        "--confirm",
        action="store_true",
        help="check the stored results with today's code, by the first steps of one seed; without "
        "NAME, those of all experiments",
    )
    parser.add_argument(
        "--record", action="store_true", help="write the verdicts of --confirm into the pages"
    )
    parser.add_argument(
        "--variants", nargs="+", default=(), help="names or patterns of some variants of --full"
    )
    parser.add_argument(
        "--seeds",
        type=number(Seed),
        nargs="+",
        help="seeds of the runs (the seeds in the experiment)",
    )
    add_directory(parser, "runs/reproduce/NAME, or a temporary one with --quick")
    parser.add_argument(
        "--experiments",
        type=path,
        help="folder of the experiments (experiments/ in the repository)",
    )
    add_cpu_devices(parser)
    options = parser.parse_args(rest)
    if options.experiments is not None and not is_dir(options.experiments):
        raise UserError(f"--experiments {options.experiments} is no folder: give an existing one")
    _check_confirm_options(options)
    processes.initialize(options.cpu_devices)
    from research.tools.reproduction import reproduce as reproduction

    if options.confirm:
        from research.tools.reproduction.confirm import confirm

        has_passed = confirm(options.name, options.record, options.directory, options.experiments)
        return 0 if has_passed else 1
    if options.name is None:
        reproduction.list_experiments(options.experiments)
        return 0
    reproduction.reproduce(
        options.name,
        options.quick,
        options.seeds,
        options.directory,
        options.experiments,
        shlex.join(["research", command, *rest]),
        options.full,
        options.variants,
        options.cost,
    )
    return 0


def _check_confirm_options(options: argparse.Namespace) -> None:
    """Raises UserError for an option of `research reproduce` that --confirm would ignore."""
    if options.record and not options.confirm:
        raise UserError("--record writes the verdicts of --confirm: add it, or leave --record out")
    if not options.confirm:
        return
    for name in ("quick", "full", "cost", "variants", "seeds"):
        if getattr(options, name):
            raise UserError(f"--confirm checks all stored results as they are: leave out --{name}")
    if options.directory is not None and options.name is None:
        raise UserError("--run.directory is the folder of one experiment: give its NAME too")
