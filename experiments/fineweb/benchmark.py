"""FineWeb to a loss of 3.28: llm.c's GPT-2 run, and modded-nanogpt's optimization benchmark.

    research reproduce fineweb [--recipe llmc] [--quick] [--cost] [any setting of `research train`]

The command checks the settings and the disk, downloads the shards, trains each seed, and judges
all runs of the setting. Repeating it continues the download and the runs.
"""

import hashlib
import math
import shutil
from argparse import Namespace
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import fineweb_results as results
import jax
from fineweb_quick import with_library_shards
from fineweb_recipes import QUICK, RECIPES
from fineweb_shards import FineWeb, download

from research import Experiment, resume, train
from research.algorithms import ReplicatedAlgorithm
from research.base.configuration import Seed
from research.base.paths import is_address
from research.base.plain_text import markdown_table
from research.cost.topology import compiling_for
from research.errors import Diverged, RunError, UserError
from research.hosts.group import processes
from research.hosts.group.log import inform, warn_of_cost, warn_of_failure
from research.hosts.system.hardware import Hardware, hardware_of
from research.run_folder.storage.folder import RunFolder
from research.runs.planning.inspect import inspect_on
from research.runs.preparation.saved_experiment import identity_of_experiment
from research.runs.preparation.setup import RunSetup
from research.runs.sweep import check_same, state_at
from research.tools.cli.commands import DEVICES
from research.tools.cli.options import Parser, number, override, path, split_options
from research.tools.reproduction.cost import duration

PROGRAM = "research reproduce fineweb"
GB = 1e9
GPT2, GPT2_TOKENS = "openai-community/gpt2", 50_257
REPLICAS = 8
"""Default for algorithms such as DiLoCo, so that the result does not depend on the GPUs."""
TOKENS_PER_BYTE = 64 * 1024 / (80 * GB)
"""Largest microbatch of a GPU, by its memory. Both sources have 64 sequences on 80 GB."""


def main(parser: Parser, words: list[str]) -> int:
    """Runs the command with the `words` after its name, and returns the exit status."""
    options, fields = read_options(parser, words)
    if options.help is not None:
        if not options.help:
            parser.print_help()
            print()
        override(RECIPES[options.recipe], [*fields, "--help", *options.help], PROGRAM)  # it exits
    processes.initialize(options.cpu_devices)
    if processes.count() > 1:
        raise UserError(f"{PROGRAM} uses all GPUs of one process: run it without `research launch`")
    if options.record:
        print("written:", results.record(options.record, Path(__file__).resolve().parent))
        return 0
    experiment = override(RECIPES[options.recipe], fields, PROGRAM)
    stated = {flag.replace("_", "-") for flag, *_ in split_options(fields)}
    if "--run.seed" in stated:
        raise UserError("--run.seed is set for each run: use --seeds in its place")
    has_accelerator = jax.default_backend() != "cpu"
    if options.cost and (options.topology or not has_accelerator):
        with compiling_for(options.topology or "h100:8") as devices:
            print_cost(*planned(experiment, devices, stated, options), devices)
    elif options.cost:
        print_cost(*planned(experiment, jax.devices(), stated, options), jax.devices())
    elif has_accelerator or options.cpu_devices or options.quick:
        run(*planned(experiment, jax.devices(), stated, options))
    else:
        raise UserError(
            "JAX finds no GPU, and a CPU needs months for these runs: install the extra `cuda13`, "
            "or add --quick for a trial, --cost for an estimate, or --cpu-devices 1 to train anyway"
        )
    return 0


def read_options(parser: Parser, words: list[str]) -> tuple[Namespace, list[str]]:
    """Returns the command's own options, and the words that change its recipe."""
    parser.usage = f"{PROGRAM} [options] [settings of `research train`, such as --algorithm diloco]"
    add = parser.add_argument
    add("-h", "--help", nargs="*", metavar="TOPIC", help="show this message, or further settings")
    recipes = [name for name in RECIPES if not name.endswith(QUICK)]
    add("--recipe", choices=recipes, default="muon", help="model and optimizer (muon)")
    add("--quick", action="store_true", help="run a small version on a CPU, without the network")
    add("--seeds", type=number(Seed), nargs="+", default=[0], help="seeds of the runs (0)")
    add("--cost", action="store_true", help="only estimate time, memory and disk space")
    add("--topology", help="GPUs for --cost, such as a100:4 (this machine's, or else h100:8)")
    add("--record", type=path, metavar="FOLDER", help="only add these finished runs to the page")
    add(
        "--run.directory",
        dest="directory",
        type=path,
        metavar="FOLDER",
        help="folder for the runs of this setting (one in runs/reproduce/fineweb)",
    )
    add("--cpu-devices", type=DEVICES, metavar="N", help="number of virtual CPU devices")
    options, fields = parser.parse_known_args(words)
    if options.topology and not options.cost:
        raise UserError("--topology names the GPUs of an estimate: add --cost, or leave it out")
    if options.record and (fields or options.cost):
        raise UserError("--record takes all settings from its runs: leave the other options out")
    if len(set(options.seeds)) < len(options.seeds):
        raise UserError(f"--seeds {' '.join(map(str, options.seeds))} must all be different")
    if options.directory and is_address(options.directory):
        raise UserError("--run.directory is an address, but must be a folder of this machine")
    if options.quick:
        options.recipe += QUICK
    return options, fields


# Before the download ------------------------------------------------------------------------------


def planned(
    experiment: Experiment, devices: Sequence[Any], stated: Collection[str], options: Namespace
) -> tuple[Experiment, dict[int, Path]]:
    """Returns the experiment for these `devices`, and the folder of each seed. Warns of each change
    that the benchmark forbids."""
    if not isinstance(data := experiment.data, FineWeb):
        raise UserError("--data replaces FineWeb: leave it out, or use `research train`")
    data.check()
    if not (steps := experiment.run.steps):
        raise UserError("--run.steps must be 1 or more, but is 0")
    data = replace(data, shards=data.shards or data.shards_for(steps))
    if data.shard_tokens != RECIPES[options.recipe].data.shard_tokens:  # the Hub has none of these
        data = replace(data, download=False)
    if options.quick and data.download:
        raise UserError("--quick uses no network: leave out --data.download True")
    if options.quick and data.folder is None:
        data = with_library_shards(data)
    if steps > (available := (data.shards or 0) * data.batches_per_shard):
        inform(f"the {data.shards} shards last {available:,} steps, and are then repeated")
    experiment = on_devices(replace(experiment, data=data), devices, stated)
    experiment.check()
    if not options.cost:
        data.load_tokenizer()  # a stated one is checked before the long download
        if not data.download:
            data.check_tokens()
    changed = results.changes(options.recipe, experiment.to_json())
    if options.quick:
        inform(
            "--quick has a small model and other data: the result will be marked as not comparable"
        )
    elif broken := results.violations(changed):
        inform(
            f"the benchmark forbids changing {' or '.join(broken)}: the result will be marked as "
            "not comparable"
        )
    setting = repr(changed)
    if options.quick:  # so that each edit of an optimizer gets its own folder
        setting += identity_of_experiment(experiment, reads_data=False).code
    suffix = f"-{hashlib.sha256(setting.encode()).hexdigest()[:8]}" if changed else ""
    folder = options.directory or Path("runs/reproduce/fineweb", options.recipe + suffix)
    return experiment, {seed: folder / f"{options.recipe}-seed{seed}" for seed in options.seeds}


def on_devices(
    experiment: Experiment, devices: Sequence[Any], stated: Collection[str]
) -> Experiment:
    """Returns the experiment with replicas, mesh and microbatches, unless these are `stated`.

    Raises UserError if the devices do not divide the batch.
    """
    mesh, count, replicas = experiment.mesh, len(devices), 1
    if isinstance(experiment.algorithm, ReplicatedAlgorithm):
        is_placed = "--mesh.replica" in stated and mesh.replica > 0
        replicas = experiment.algorithm.replicas or (mesh.replica if is_placed else REPLICAS)
        if not any(flag.startswith("--mesh.") for flag in stated):
            mesh = replace(mesh, replica=math.gcd(replicas, count))
        experiment = experiment.replace({"algorithm.replicas": replicas}, mesh=mesh)
    sizes, data = mesh.sizes(count), experiment.data
    assert isinstance(data, FineWeb)
    parts = max(replicas, sizes["replica"]) * sizes["data"] * sizes["fsdp"] * sizes["expert"]
    if data.batch % parts:
        fewer = max(n for n in range(1, count + 1) if data.batch % n == 0)
        way = "--cpu-devices" if devices[0].platform == "cpu" else "CUDA_VISIBLE_DEVICES"
        fix = f"{fewer} of the {count} devices, with {way}"
        fix = fix if fewer < count else "other --algorithm.replicas or another mesh"
        raise UserError(
            f"--data.batch {data.batch} does not divide into {parts} equal parts: use {fix}, or "
            f"--data.batch {max(data.batch // parts, 1) * parts}, which is not comparable"
        )
    if "--optimizer.microbatches" in stated:
        return experiment
    rows, largest = data.batch // parts, TOKENS_PER_BYTE * memory_of(devices[0]) / data.context
    fitting = (n for n in range(1, rows) if rows % n == 0 and rows / n <= largest)
    return experiment.replace({"optimizer.microbatches": next(fitting, rows)})


def memory_of(device: Any) -> float:
    """Returns the bytes of a device. CPUs count as the sources' GPUs."""
    if (hardware := hardware_of(device.device_kind)) is not None:
        return hardware.memory
    return float((device.memory_stats() or {}).get("bytes_limit", 80 * GB))


def disk_needs(
    experiment: Experiment, folders: Collection[Path], devices: Sequence[Any]
) -> list[tuple[str, Path, int]]:
    """Returns the bytes that the shards and the checkpoints still need, with their folders."""
    data, config = experiment.data, experiment.run
    assert isinstance(data, FineWeb)
    present = sum(min(p.stat().st_size, data.shard_bytes) for p in data.paths() if p.is_file())
    setup = RunSetup(experiment, experiment.mesh.build(devices), data.shapes())
    state = jax.tree.leaves(setup.training.engine.abstract_state)
    checkpoint = sum(leaf.size * leaf.dtype.itemsize for leaf in state)
    kept = config.keep_checkpoints + (config.keep_best is not None)
    kept += config.steps // config.keep_every if config.keep_every else 0
    waiting = [folder for folder in folders if state_at(folder) not in results.ENDED]
    saved = sum(
        f.stat().st_size for p in waiting for f in p.glob("checkpoints/**/*") if f.is_file()
    )
    # An old checkpoint is deleted only after the next one is complete.
    checkpoints = max((kept * len(waiting) + 1) * checkpoint - saved, 0) if waiting else 0
    return [
        ("shards", data.paths()[0].parent, len(data.paths()) * data.shard_bytes - present),
        ("checkpoints", next(iter(folders)).parent, checkpoints),
    ]


def check_disk(needs: Sequence[tuple[str, Path, int]]) -> None:
    """Raises UserError unless each disk has the space for all `needs` in its folders."""
    totals: Counter[int] = Counter()
    for _, folder, size in needs:
        existing = next(p for p in (folder.absolute(), *folder.absolute().parents) if p.exists())
        if not existing.is_dir():
            raise UserError(f"{existing} is a file: give --data.folder and --run.directory folders")
        totals[disk := existing.stat().st_dev] += size
        if totals[disk] > (free := shutil.disk_usage(existing).free):
            raise UserError(
                f"the disk of {folder} has {free / GB:,.1f} GB free, but needs "
                f"{totals[disk] / GB:,.1f} GB: make room, or put the shards (--data.folder) or the "
                "checkpoints (--run.directory) on another disk"
            )


def print_cost(experiment: Experiment, folders: dict[int, Path], devices: Sequence[Any]) -> None:
    """Prints time, memory and disk space. The first two are read from the compiled step."""
    data, config = experiment.data, experiment.run
    assert isinstance(data, FineWeb)
    needs = disk_needs(experiment, folders.values(), devices)
    found = inspect_on(experiment, devices, data.shapes())
    hardware: Hardware | None = hardware_of(found.device)
    used, microbatches = math.prod(found.mesh.values()), experiment.optimizer.microbatches
    print(f"devices  {used} × {found.device}, --optimizer.microbatches {microbatches}")
    if found.time is None:
        print("time     unknown for this device: use --topology with a similar one")
    else:
        evaluations = math.ceil(config.steps / (config.evaluate_every or config.steps))
        # A forward pass has a third of the FLOPs of a step.
        steps = config.steps + evaluations * data.validation_tokens / data.batch / data.context / 3
        print(
            f"time     {duration(len(folders) * steps * found.time.total)} for {len(folders)} × "
            f"{config.steps:,} steps of {1000 * found.time.total:,.0f} ms and their evaluations, "
            "by an estimate"
        )
    usable = hardware.usable_memory if hardware else memory_of(devices[0])
    print(
        f"memory   {found.memory.total / GB:.1f} GB on each device, of {usable / GB:.1f} GB usable"
    )
    for name, folder, size in needs:
        print(f"disk     {size / GB:.1f} GB more for {name} in {folder}")
    if found.memory.total > usable:
        warn_of_cost(
            f"the step does not fit: use --optimizer.microbatches {2 * microbatches} or more"
        )
    try:
        check_disk(needs)
    except UserError as error:
        warn_of_cost(str(error))


# Runs ---------------------------------------------------------------------------------------------


def run(experiment: Experiment, folders: dict[int, Path]) -> None:
    """Downloads the shards, takes each seed to its last step, and prints the result."""
    data = experiment.data
    assert isinstance(data, FineWeb)
    check_disk(disk_needs(experiment, folders.values(), jax.devices()))
    if data.download:
        download_or_advise(data)
    experiment = replace(experiment, data=with_gpt2_tokenizer(data))
    for earlier in results.runs_in(next(iter(folders.values())).parent):
        check_same_setting(experiment, earlier)
    for seed, folder in folders.items():
        with suppress(Diverged):  # a result like any other
            finish(experiment.replace(seed=seed), folder)
        if state_at(folder) not in results.ENDED:
            raise RunError(f"{folder} has stopped early: repeat the command to continue it")
    row = results.row_of(folder.parent)
    print(f"\n{markdown_table(results.HEADINGS, results.cells([row]))}\n")
    if row.loss and row.verdict().startswith("not significant"):
        runs = math.ceil((results.MARGIN / (results.TARGET - row.loss)) ** 2)
        print(f"This mean would be significant with {runs} runs: add further --seeds.")
    print(f"To add the last row to the page: {PROGRAM} --record {folder.parent}")


def download_or_advise(data: FineWeb) -> None:
    """Downloads the shards. If that fails although all are there, the error names the way out."""
    try:
        download(data)
    except UserError as error:
        if not all(path.is_file() for path in data.paths()):
            raise
        raise UserError(
            f"{error}; --data.download False trains on unchecked shards, which is not comparable"
        ) from error


def with_gpt2_tokenizer(data: FineWeb) -> FineWeb:
    """Returns `data` with GPT-2's tokenizer, unless they have another one, or too few tokens.

    Training needs no tokenizer, so a machine without the Hub gets only a warning.
    """
    if data.tokenizer is not None or data.vocabulary < GPT2_TOKENS:
        return data
    tokenized = replace(data, tokenizer=GPT2)
    try:
        tokenized.load_tokenizer()
    except UserError:
        warn_of_failure(
            f"the tokenizer of {GPT2} cannot be loaded, so new runs cannot be sampled or scored: "
            "give a folder with its files as --data.tokenizer"
        )
        return data
    return tokenized


def check_same_setting(experiment: Experiment, folder: Path) -> None:
    """Raises UserError if the run in `folder` differs in more than its seed, its devices and
    its tokenizer."""
    given = RunFolder(folder).read("identity")["given"]
    mesh = {axis: size for axis, size in given["mesh"].items() if axis != "type"}
    seed, microbatches = given["run"]["seed"], given["optimizer"]["microbatches"]
    experiment = experiment.replace({"data.tokenizer": given["data"].get("tokenizer")})
    check_same(experiment.replace(mesh=mesh, seed=seed, microbatches=microbatches), folder)


def finish(experiment: Experiment, folder: Path) -> None:
    """Trains a run, or continues it, also on another mesh."""
    if not (folder / "config.json").exists():
        train(experiment, directory=str(folder))
    elif state_at(folder) not in results.ENDED:
        resume(folder, mesh=experiment.mesh, microbatches=experiment.optimizer.microbatches)
