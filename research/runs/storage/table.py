"""Reads run folders into two tables of pandas: one of runs, and one of their logged steps.

Plots, pages, `research runs`, `compare` and `reproduce` all read runs as a `StoredRun`. Its `row`
is a line of `run_table`, and its `records` are its part of `step_table`. Nothing here writes a
file, runs a run's own code, or imports JAX for a run without privacy.
"""

import hashlib
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from research.base import formats
from research.base.file_status import exists, is_dir
from research.base.paths import expand_home, is_address
from research.errors import UserError
from research.hosts.group.log import warn_of_failure
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.logged_run import LoggedRun, is_run, run_folders
from research.run_folder.storage.logs.metrics import read_columns
from research.run_folder.storage.logs.seeds import groups_of
from research.run_folder.storage.outcomes import OUTCOME
from research.runs.storage.parent import Parent
from research.runs.storage.provenance import SEED, Identity, identity_of_run

if TYPE_CHECKING:
    import pandas

Place = str | os.PathLike[str]
Runs = Place | Iterable[Place] | Mapping[str, Place | Iterable[Place]]
"""A run, a folder with runs, several of them, or such runs by their labels."""


def run_table(runs: Runs = "runs", at: Literal["best", "last"] = "best") -> "pandas.DataFrame":
    """Returns a table with a row for each run: its state, its scores and its settings.

    Args:
        runs: a run, a folder with runs, a list of them, or a dict that gives them labels.
        at: evaluation whose scores count: that with the lowest validation loss, or the last.

    Returns:
        A frame of pandas. `run` is the name of a run. `group` is the same for runs that differ only
        in their seed. `state` is finished, running, stopped, diverged or failed, and `error` says
        why. `validation_*` are the scores of `validation_step`, and `test_*` those of `evaluate`.
        Your own loop's metric of `keep_best` is that of `best_step`, or of `last_step`.
        Other metrics, such as `loss`, are the last ones. Settings have names such as `run.steps`.
        They are the last ones too: `history` has those that a resume replaced, and any parent.
        `parameters` is the size of the model, and `flops` the work of its training so far.

    Raises:
        UserError: if there is no run, or a run that is given by its own path is damaged. Damaged
            runs in a folder of runs are left out with a warning.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> table = research.run_table(research.train(experiment))
        >>> table[["state", "run.steps"]].values.tolist()
        [['finished', 20]]
    """
    import pandas

    found = read_each(runs, lambda run: run.row(at))
    groups = groups_of([run for run, _ in found])
    rows = [row | {"group": group} for (_, row), group in zip(found, groups, strict=True)]
    table = pandas.DataFrame(rows)
    settings = {name for run, _ in found for name in run.settings if name not in ("loss", "run")}
    settings.add("loss.type")
    return table[sorted(table, key=settings.__contains__)]


def step_table(runs: Runs = "runs") -> "pandas.DataFrame":
    """Returns a table with a row for each logged step of each run. No record is left out.

    Args:
        runs: the runs, as for `run_table`.

    Returns:
        A frame of pandas with `run`, `group` and `seed` as in `run_table`, `step`, and a column for
        each metric, which is NaN where it was not logged. `tokens` or `examples`, `flops` and
        `bytes_sent_total`, count all steps so far.

    Raises:
        UserError: as `run_table` does.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=2),
        ... )
        >>> run = research.train(experiment, log_every=1)
        >>> research.step_table([run]).dropna(subset="loss")["step"].tolist()
        [1, 2]
    """
    import pandas

    found = read_each(runs, lambda run: run.records)
    lengths = [len(records) for _, records in found]
    table = pandas.concat([records for _, records in found], ignore_index=True)
    table = table.rename(columns={name: f"metric.{name}" for name in ("run", "group", "seed")})
    names = {"run": [run.name for run, _ in found], "group": groups_of([run for run, _ in found])}
    table.insert(0, "seed", np.repeat([run.seed for run, _ in found], lengths))
    for column, values in reversed(names.items()):
        table.insert(0, column, pandas.Series(values).repeat(lengths).array)
    return table


class StoredRun(LoggedRun):
    """A run as its folder describes it. Raises UserError if a file is damaged."""

    def __init__(self, path: Place, name: str | None = None, label: str | None = None):
        """`name` is that of the folder by default. `label` is the user's name for its group."""
        place = expand_home(os.fspath(path))
        outcome = {} if is_address(place) else read_json(Path(place, OUTCOME))
        self.has_begun = "config" not in outcome or exists(Path(place, "config.json"))
        if self.has_begun:
            folder = RunFolder.existing(place)
            config = folder.read("config")
        else:
            folder = RunFolder(Path(place))
            config = formats.RUN.read(dict(outcome["config"]), folder.path / OUTCOME)
        super().__init__(folder, config, name)
        self.label = label
        self.origin = Parent.read(self.path)
        with self._checking_types():
            self._step_content = folder.read("step", missing_ok=True)
            self.settings = settings_of(config)
            identity = identity_of_run(self.path) if self.has_begun else Identity.of(config, "", "")
            self.kind = identity.group
            self.settings |= {"code": identity.code[:8]} if identity.code else {}
            self.settings |= {"data.digest": identity.data[:8]} if identity.data else {}
            self.settings["history"] = _with_name_of_parent(identity.history, self.origin)
            self.seed = int(self.settings.get(SEED, 0))
            self.data = _data_of(self.path, config)
            self._totals = total_parts(self._step_content)
            self.parameters = int(self._step_content.get("parameters", 0))
            """The number of trained and frozen parameters of one model (0: not stored)."""

    @property
    def unit(self) -> str:
        """The unit in which a step counts its data: tokens or examples."""
        return str(self._step_content.get("unit", "examples"))

    @cached_property
    def columns(self) -> dict[str, np.ndarray]:
        """Every record of each metric, the totals of data and of bytes, and the ε of PATE."""
        columns = with_totals(read_columns(self.folder.metrics), self._totals)
        if "distillation.noise" in self.settings or exists(self.path / "guarantee.json"):
            from research.runs.storage.guarantee import spent_on_votes  # imports JAX

            for name, value in spent_on_votes(self.folder).items():
                columns[name] = np.full(len(columns["step"]), value)
        return columns

    @property
    def records(self) -> "pandas.DataFrame":
        """The `columns` as a frame."""
        import pandas

        return pandas.DataFrame(self.columns, copy=False)

    @cached_property
    def privacy_warning(self) -> str:
        """Why the logged ε does not hold, or an empty text."""
        if "epsilon" not in self.columns:
            return ""
        from research.runs.storage.guarantee import privacy_warning  # imports JAX

        return privacy_warning(self.path)

    def row(self, at: str = "best") -> dict[str, Any]:
        """Returns the line of this run in `run_table`, without its group."""
        row = {
            "run": self.name,
            "group": None,
            "seed": self.seed,
            "state": self.state,
            "step": self.step,
            "error": self.error,
            "data_set": self.data,
            "started": self.started,
            "folder": str(self.path),
            "parent": self.origin.run,
            "parent_step": self.origin.step,
        }
        if self.privacy_warning:
            row["privacy_warning"] = self.privacy_warning
        if self.risks:
            row["risks"] = self.risks
        settings = {"loss.type" if n == "loss" else n: value for n, value in self.settings.items()}
        settings.pop("run", None)  # the class of this section
        taken = row.keys() | settings.keys()
        scores = {f"metric.{n}" if n in taken else n: v for n, v in self.scores(at).items()}
        return row | scores | settings

    def scores(self, at: str = "best") -> dict[str, float]:
        """Returns the numbers of `row`: validation and test scores, and each last metric."""
        scores = super().scores(at)
        if self.parameters:
            scores.setdefault("parameters", self.parameters)
        return scores

    def _test_scores(self) -> dict[str, float]:
        test = read_json(self.path / "evaluation.json")
        if test.get("split", "test") != "test":  # `evaluate` has read the validation examples again
            return {}
        return {f"test_{name}": x for name, x in test.items() if isinstance(x, int | float)}


def read_each(
    runs: Runs, read: Callable[[StoredRun], Any], report: Callable[[str], None] = warn_of_failure
) -> list[tuple[StoredRun, Any]]:
    """Returns each run with what `read` takes from it. Only one run's records are held at a time.

    `report` gets a sentence about each damaged run in a folder of runs. Raises as `run_table` does.
    """
    found, places = [], list(_places(runs))
    names = _distinct_names([path for path, *_ in places], [name for _, name, *_ in places])
    for (path, _, label, is_named), name in zip(places, names, strict=True):
        try:
            run = StoredRun(path, name, label)
            found.append((run, read(run)))
            _ = run.state
            vars(run).pop("columns", None)
        except UserError as error:
            if is_named:
                raise
            report(f"the run {name} is left out: {error}")
    if not found:
        raise UserError("there is no run to read: give at least one intact run folder")
    return found


def _places(runs: Runs) -> Iterator[tuple[str, str, str | None, bool]]:
    """Yields each run's path, name and label, and whether the user has given this very path."""
    seen = set()
    for label, places in runs.items() if isinstance(runs, Mapping) else [(None, runs)]:
        is_single = isinstance(places, str | os.PathLike) or not isinstance(places, Iterable)
        for place in [places] if is_single else places:  # type: ignore[union-attr]
            if not isinstance(place := getattr(place, "path", place), str | os.PathLike):
                raise UserError(f"{place!r:.60} is no run: give a run, or the path of a folder")
            root = Path(text := expand_home(os.fspath(place)))
            if is_address(text) or is_run(root):
                paths = [(text, root.resolve().name, True)]
            elif not is_dir(root):
                raise UserError(f"{root} does not exist as a folder: give one with a run, or runs")
            else:
                paths = [(str(p), str(p.relative_to(root)), False) for p in run_folders(root)]
            if not paths:
                raise UserError(
                    f"there are no runs in {root}: start one with `research train CONFIG`, or give "
                    "another folder"
                )
            for path, name, is_named in paths:
                if (key := (os.path.realpath(path), label)) not in seen:
                    seen.add(key)
                    yield path, name, None if label is None else str(label), is_named


def _distinct_names(paths: list[str], names: list[str]) -> list[str]:
    """Returns the names, with as much of their paths as tells equal ones apart."""
    counts, paths = Counter(names), [os.path.abspath(path) for path in paths]
    if not (equal := {p for p, name in zip(paths, names, strict=True) if counts[name] > 1}):
        return names
    root = os.path.commonpath([os.path.dirname(path) for path in equal])
    return [
        os.path.relpath(p, root) if p in equal else n for p, n in zip(paths, names, strict=True)
    ]


# Settings -----------------------------------------------------------------------------------------


def _with_name_of_parent(history: str, origin: Parent) -> str:
    """Returns a history for readers. The digest stays, because two parents can have one name."""
    digest, name = origin.group[:8], Path(origin.run or "").name
    return history.replace(digest, f"{name} ({digest})", 1) if digest else history


def _data_of(folder: Path, config: dict[str, Any]) -> str:
    """Returns a name that runs share if their losses can be compared: the data, and their
    target."""
    data, settings = read_json(folder / "data.json"), config.get("data", {})
    name = str(settings.get("path") or data.get("name", ""))
    if data.get("name") == "arrays":
        name += f" {settings.get('train', {}).get('digest', '')[:6]}"
    if data.get("unit") == "tokens":
        return f"{name}, vocabulary of {data.get('outputs')}"
    target = settings.get("target")
    return f"{name}: {target if isinstance(target, str) else ', '.join(target)}" if target else name


IRRELEVANT = (
    "run.directory",
    "run.log_every",
    "run.evaluate_every",
    "run.evaluate_batches",
    "run.checkpoint_every",
    "run.snapshot_every",
    "run.snapshot_seconds",
    "run.keep_checkpoints",
    "run.keep_every",
    "run.sample_tokens",
    "run.tasks",
    "run.task_folder",
    "run.task_examples",
    "run.tensorboard",
    "run.wandb_project",
    "run.compilation_cache",
)
"""Settings that do not change what a run learns."""


def settings_of(config: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Returns all settings of a `config.json` by name: `{"optimizer.learning_rate": 0.003, ...}`.

    A record, such as an optimizer, is also a setting, whose value is its class.
    """
    settings: dict[str, Any] = {}
    for name, value in config.items():
        if name == "type":
            settings |= {prefix[:-1]: value.removesuffix("Config")} if prefix.count(".") else {}
        elif isinstance(value, dict):
            settings |= settings_of(value, f"{prefix}{name}.")
        elif name in ("schema_text", "template_text"):  # too long for a table
            digest = value and hashlib.sha256(value.encode()).hexdigest()[:8]
            settings[prefix + name.replace("schema_text", "schema")] = digest
        elif prefix + name not in IRRELEVANT:
            settings[prefix + name] = value
    return settings


# Totals -------------------------------------------------------------------------------------------

BYTES = "bytes_sent_total"

Parts = list[tuple[int, int]]
"""An amount per step, each with the step from which it holds."""


def total_parts(content: dict[str, Any]) -> dict[str, Parts]:
    """Returns the tokens or examples and the FLOPs of a step, and the bytes that a device sends, by
    the names of their totals. `content` is that of `step.json`."""
    if not content:
        return {}
    sent = [(int(part["from"]), int(part["bytes"])) for part in content["bytes_per_step"]]
    units = [(int(step), int(count)) for step, count in content["units_from"]]
    flops = [(int(step), int(count)) for step, count in content.get("flops_from", ())]
    return {content["unit"]: units, "flops": flops, BYTES: sent}


def with_totals(columns: dict[str, np.ndarray], parts: dict[str, Parts]) -> dict[str, np.ndarray]:
    """Returns the metrics with the totals of `total_parts`, unless the algorithm logs them."""
    totals = {
        name: total_until(columns["step"], amounts)
        for name, amounts in parts.items()
        if name not in columns and any(amount for _, amount in amounts)
    }
    if BYTES in columns and BYTES in parts and (is_open := np.isnan(columns[BYTES])).any():
        # An algorithm that logs no bytes has taken some of the steps.
        compiled = total_until(columns["step"], parts[BYTES])
        logged = np.maximum.accumulate(np.where(is_open, -1, np.arange(len(compiled))))
        totals[BYTES] = compiled + np.where(logged < 0, 0, (columns[BYTES] - compiled)[logged])
    return columns | totals


def total_until(steps: np.ndarray, parts: Parts) -> np.ndarray:
    """Returns the sum of an amount over the first `steps` of a run."""
    ends = [*(start for start, _ in parts[1:]), math.inf]
    total = np.zeros(len(steps))
    for (start, amount), end in zip(parts, ends, strict=True):
        total += float(amount) * (np.clip(steps, start, max(start, end)) - start)
    return total
