"""The benchmark's rules, and the rows of its page.

A setting's result is the first evaluated step at which the mean validation loss of all its n runs
is significantly below the target:   (3.28 - mean)·√n ≥ 0.004
"""

import hashlib
import json
import math
import re
import statistics
from collections.abc import Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

from fineweb_recipes import QUICK, RECIPES

from research.algorithms import ALGORITHMS, ReplicatedAlgorithm, Synchronous
from research.base.configuration import IMPORT
from research.base.plain_text import markdown_table
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder, write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.metrics import read
from research.runs.storage.provenance import Identity, identity_of_run
from research.runs.sweep import state_at
from research.tools.reproduction.catalog import prepare_output
from research.tools.reproduction.report import BEGIN, END

TARGET, MARGIN = 3.28, 0.004
ENDED = ("finished", "diverged")

# Settings, as patterns of their names. The first list that has a setting decides.
FREE = (
    *("model.initialize", "model.initial_deviation", "model.dtype", "model.products"),
    *("run.steps", "run.evaluate_every"),
)
UNLISTED = (
    *("mesh*", "pipeline*", "sharding*", "compute.scan", "compute.remat", "optimizer.microbatches"),
    *("model.attention", "model.remat", "model.unroll", "model.max_logits", "data.folder"),
    *("model.context_parallelism", "model.sequence_parallel", "independent_examples"),
    "data.tokenizer",
)
"""Settings that only say where and how the same step is computed, or what its tokens mean."""
DATA = "the data"
FORBIDDEN = {
    "the architecture": ("model*", "adapter*"),
    "the batch size": ("data.batch", "run.batch_schedule"),
    DATA: ("data*", "run.initialize_from", "distillation*", "algorithm.canaries"),
    "the loss": ("loss*", "objective*"),
    "the validation tokens": ("run.evaluate_batches",),
    "when a run stops": ("callbacks",),
}
OTHER_FAMILIES = {
    kind.__name__
    for kind in ALGORITHMS.values()
    if not issubclass(kind, Synchronous | ReplicatedAlgorithm)
}
"""Algorithms whose step is not one forward and backward pass over one batch."""


def changes(recipe: str, config: Mapping[str, Any]) -> dict[str, str]:
    """Returns the settings of a `config.json` that differ from a recipe's, without any path."""
    ours, theirs = _flat(config), _flat(RECIPES[recipe].to_json())
    # The steps of a recipe need a certain number of shards, and others need another one.
    theirs["data.shards"] = RECIPES[recipe].data.shards_for(ours["run.steps"])

    def is_listed(name: str) -> bool:
        if name.startswith("run."):
            return _is_in(name, FREE) or _part_of(name) is not None
        return not _is_in(name, UNLISTED)

    changed = [name for name in ours if ours[name] != theirs.get(name) and is_listed(name)]
    return {name: _without_path(ours[name]) for name in changed}


def violations(changed: Mapping[str, str]) -> list[str]:
    """Returns what these `changes` alter, although the benchmark forbids it."""
    parts = {name: _part_of(name) for name in changed if not _is_in(name, FREE)}
    if "data.batch" in parts:  # other batches need other shards
        parts.pop("data.shards", None)
    if changed.get("algorithm") in OTHER_FAMILIES:
        parts["algorithm"] = "the one pass over one batch"
    return [*dict.fromkeys(part for part in parts.values() if part)]


def _part_of(name: str) -> str | None:
    return next((part for part, patterns in FORBIDDEN.items() if _is_in(name, patterns)), None)


def _is_in(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def _flat(config: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Returns the settings by their paths. The value of a record or a function is its name."""
    flat = {}
    for name, value in config.items():
        if isinstance(value, dict):
            flat |= _flat(value, f"{prefix}{name}.")
        else:
            flat[prefix[:-1] if name in ("type", IMPORT) else prefix + name] = value
    return flat


def _without_path(value: Any) -> str:
    text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    return "(a path)" if re.search(r"[/\\]", text) else text


def is_significant(losses: Sequence[float]) -> bool:
    """Returns whether the losses of all runs at one step show that the target is reached."""
    return (TARGET - statistics.fmean(losses)) * math.sqrt(len(losses)) >= MARGIN


class Row(NamedTuple):
    """The result of all runs with one setting."""

    recipe: str
    setting: str
    steps: int  # the first with a significant loss, or else the last that was evaluated
    loss: float | None  # the mean at that step (None: a run has diverged)
    runs: int
    hardware: str = ""
    milliseconds: float | None = None  # of a step
    violations: Sequence[str] = ()
    origin: str = ""
    run_digests: Sequence[str] = ()  # none in rows of version 0.8

    def includes(self, earlier: "Row") -> bool:
        """Returns whether this row counts all runs of an `earlier` one, and so replaces it."""
        if earlier.run_digests:
            return set(earlier.run_digests) <= set(self.run_digests)
        return (earlier.setting, earlier.runs, earlier.loss) == (self.setting, self.runs, self.loss)

    def verdict(self) -> str:
        """Returns the steps to the target, or why there are none."""
        if self.loss is None:
            text = "diverged"
        elif DATA in self.violations:  # the target is a loss on FineWeb
            text = f"no target in {self.steps:,}"
        elif is_significant([self.loss] * self.runs):
            text = f"{self.steps:,}"
        else:
            text = f"not {'significant' if self.loss < TARGET else 'reached'} in {self.steps:,}"
        if self.violations:
            text += f", **not comparable**: changes {', '.join(self.violations)}"
        return text


PUBLISHED = [
    Row("muon", "the record: SOAP-Muon and more", 2690, 3.2783, 8, origin="entry 46"),
    Row("muon", "SOAP with hyperball", 3125, 3.2782, 6, origin="entry 27"),
    Row("muon", "NorMuonH inside of MuLoCo", 3210, 3.2785, 10, origin="entry 13"),
    Row("muon", "tuned Muon", 3250, 3.2787, 10, "8 × H100", 155, origin="entry 36"),
    Row("muon", "Shampoo", 4100, 3.2776, 4, origin="entry 21"),
    Row("muon", "Adam with hyperball", 4875, 3.2741, 5, origin="entry 4"),
    Row(
        "llmc",
        "llm.c, 19,560 steps",
        17_750,
        3.2758,
        1,
        "8 × H100",
        140,
        origin="log of 2024-10-13",
    ),
]
"""Entries of KellerJordan/modded-nanogpt at f411b3d: `track_3_optimization`, `track_1_short`."""


def runs_in(folder: Path) -> list[Path]:
    """Returns the runs that have begun in the folder of a setting."""
    return sorted(path.parent for path in folder.glob("*-seed*/config.json"))


def row_of(folder: Path) -> Row:
    """Returns the result of all runs in `folder`. Raises UserError unless all have ended."""
    paths = runs_in(folder)
    recipe = paths[0].name.partition("-seed")[0] if paths else ""
    if recipe not in RECIPES:
        raise UserError(
            f"{folder} has no runs such as muon-seed0: give the folder that `research reproduce "
            "fineweb` has named at its end"
        )
    for path in paths:
        if state_at(path) not in ENDED:
            raise UserError(
                f"{path} has not ended, and the benchmark counts every run: repeat its command"
            )
    configs = [RunFolder(path).read("config") for path in paths]
    identities = [identity_of_run(path) for path in paths]
    codes = {identity.code for identity in identities}
    changed, seeds = changes(recipe, configs[0]), {config["run"]["seed"] for config in configs}
    is_same = all(changes(recipe, config) == changed for config in configs)
    if not is_same or len(seeds) < len(paths) or len(codes) > 1:
        raise UserError(
            f"the runs in {folder} must differ in their seeds and in nothing else: give each "
            "setting its own --run.directory"
        )
    broken = violations(changed)
    if recipe.endswith(QUICK):
        broken = [*dict.fromkeys(["the architecture", "the batch size", DATA, *broken])]
    earlier = [entry["config"] for path in paths for entry in RunFolder(path).earlier_configs()]
    if any(changes(recipe, config) != changed for config in earlier):
        broken.append("its settings during a run")
    logs = [read(RunFolder(path).metrics) for path in paths]
    steps, loss = 0, None
    if all(state_at(path) == "finished" for path in paths):
        curves = [
            {r["step"]: r["validation_loss"] for r in log if "validation_loss" in r} for log in logs
        ]
        if DATA in broken:  # other data may pass the target at once, so only the end tells
            curves = [{max(curve): curve[max(curve)]} for curve in curves]
        steps, loss = first_significant(curves)
    tokens = configs[0]["data"]["batch"] * configs[0]["data"]["context"]
    speeds = [r["tokens_per_second"] for log in logs for r in log if "tokens_per_second" in r]
    environments = [RunFolder(path).read("environment") for path in paths]
    devices = [math.prod(RunFolder(path).read("step")["mesh"].values()) for path in paths]
    hardware = {f"{n} × {each['device']}" for n, each in zip(devices, environments, strict=True)}
    return Row(
        recipe,
        ", ".join(f"`{name} {value}`" for name, value in changed.items()) or "the recipe",
        *(steps, loss, len(paths), "; ".join(sorted(hardware))),
        1000 * tokens / statistics.median(speeds) if speeds else None,
        broken,
        "; ".join(sorted({_code_of(each) for each in environments})) + f", code {codes.pop()[:8]}",
        [*map(_digest_of_run, identities, logs)],
    )


def _digest_of_run(identity: Identity, log: Sequence[Mapping[str, float]]) -> str:
    """Returns what tells a run from all others. Its losses show changes that its identity lacks,
    such as an edit inside of Reigen, or other hardware."""
    losses = [record.get("loss") for record in log]
    return hashlib.sha256(f"{identity.digest} {losses}".encode()).hexdigest()[:16]


def first_significant(curves: Sequence[Mapping[int, float]]) -> tuple[int, float]:
    """Returns the first step with a significant loss, or else the last one, and its mean loss.

    `curves` has each run's validation losses by step. Only steps that all runs have count.
    """
    steps = sorted(set.intersection(*map(set, curves)))
    step = next((n for n in steps if is_significant([each[n] for each in curves])), steps[-1])
    return step, statistics.fmean(each[step] for each in curves)


def _code_of(environment: Mapping[str, Any]) -> str:
    git, versions = environment["git"], environment["versions"]
    commit = f" at {git['commit'][:8]}{'+changes' * git['changed']}" if git else ""
    return f"Reigen {versions['reigen']}{commit}, JAX {versions['jax']}"


HEADINGS = (
    *("recipe", "setting", "steps to 3.28", "validation loss (nats)", "runs"),
    *("step (ms)", "hardware", "origin"),
)


def cells(rows: Sequence[Row]) -> list[tuple[str, ...]]:
    """Returns the texts of the published entries, and then of `rows`."""
    return [
        (
            *(row.recipe, row.setting, row.verdict()),
            *("" if row.loss is None else f"{row.loss:.4f}", str(row.runs)),
            *(f"{row.milliseconds:,.0f}" if row.milliseconds else "", row.hardware, row.origin),
        )
        for row in (*PUBLISHED, *rows)
    ]


def with_table(page: str, rows: Sequence[Row]) -> str:
    """Returns the README with these rows below the published entries."""
    table = markdown_table(HEADINGS, cells(rows))
    table += "\n\nNo run with Reigen has been recorded." * (not rows)
    return f"{page[: page.index(BEGIN)]}{BEGIN}\n{table}\n{page[page.index(END) :]}"


def recorded(page_folder: Path) -> list[Row]:
    """Returns the rows in a folder's `owners.json`."""
    return [Row(**row) for row in read_json(page_folder / "owners.json", list)]


def record(folder: Path, page_folder: Path) -> Path:
    """Adds the runs in `folder` to the page, and returns its path. They replace only a row of
    some of these runs. An installed package gets a copy of the page beside the runs."""
    row = row_of(folder)
    output = prepare_output(page_folder, folder.parent)
    rows = [earlier for earlier in recorded(output) if not row.includes(earlier)] + [row]
    content = json.dumps([each._asdict() for each in rows], indent=1, ensure_ascii=False)
    write_atomically(output / "owners.json", content + "\n")
    page = output / "README.md"
    write_atomically(page, with_table(page.read_text(encoding="utf-8"), rows))
    return page
