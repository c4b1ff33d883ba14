"""Continues the run that `train` finds in its folder, or sets that run aside."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from research.base.configuration import Json, import_path
from research.base.file_status import exists
from research.base.meanings import COUNTER, Repeat
from research.base.paths import is_address, with_absolute_paths
from research.base.plain_text import listed
from research.base.user_code.source import (
    SourceFile,
    digest_of_source,
    own_parts,
    read_source,
    source_of,
)
from research.errors import UserError
from research.experiment import ChatConfig, Experiment
from research.hosts.group.log import log, print_summary
from research.hosts.group.processes import is_first, on_process_0
from research.models.wrapping.compute import shares_settings
from research.privacy.secret_file import load_secret
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.remote_runs import working_folder
from research.runs.preparation.chosen_plan import before_choice, chooses_plan
from research.runs.preparation.pretrained_inputs import with_fixed_start
from research.runs.preparation.privacy_releases import noise_of, with_privacy_of
from research.runs.preparation.saved_experiment import lost_fields, saved_experiment
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import follow, runs_in
from research.runs.storage.provenance import is_random_name
from research.runs.storage.setting_changes import is_applied_again, is_default, meaning_of

FIX_IN_PYTHON = (
    'use research.resume to change that run, or another directory, or if_exists="restart"'
)


def as_repeated(
    given: Experiment,
    prepare: Callable[..., RunSetup],
    saved: Experiment,
    fix: str = FIX_IN_PYTHON,
) -> Experiment:
    """Returns the `saved` experiment with the length, logs, mesh and budget of the `given` one.

    Raises UserError if their other settings differ, now and at all earlier steps of the run.
    """
    folder = RunFolder(Path(str(saved.run.directory)))
    # Usually nothing has changed, which shows without reading the data.
    first_given = read_json(folder.path / "identity.json").get("given", {})
    may_have_changed = _differences(with_absolute_paths(given).to_json(), first_given)
    if may_have_changed and (found := _other_settings(given, first_given, prepare, saved, folder)):
        raise UserError(
            f"{given.run.directory} holds a run with other settings, {listed(found, 4)}: {fix}"
        )
    fixed = [each.name for each in fields(saved.run) if not is_applied_again(f"run.{each.name}")]
    kept = {name: getattr(saved.run, name) for name in ("directory", *fixed)}
    lost = {name: getattr(given.data, name) for name in lost_fields(saved)}
    run = replace(given.run, **kept)
    repeated = saved.replace(run=run, mesh=given.mesh, callbacks=given.callbacks, data=lost)
    return repeated.replace({"compute.memory_gb": given.compute.memory_gb})


def _other_settings(
    given: Experiment,
    first_given: Json,
    prepare: Callable[..., RunSetup],
    saved: Experiment,
    folder: RunFolder,
) -> list[str]:
    """Returns the `_differences` from the nearest settings that the run has had."""
    steps = [entry["before"] - 1 for entry in folder.earlier_configs()]
    versions = [saved, *(saved_experiment(folder, step, callbacks=False) for step in steps)]
    versions = [*map(before_choice, versions)]

    if chooses_plan(given) or chooses_plan(saved):
        given = before_choice(given).replace({"compute.memory_gb": None})
    elif given.compute.memory_gb is not None:
        # The run has stored the remat of a budget, maybe for another mesh.
        stated = saved.model if shares_settings(saved.model) else saved.compute
        remat = stated.remat  # type: ignore[union-attr]
        given = given.replace({"compute.memory_gb": None, "compute.remat": remat})
    as_given = with_absolute_paths(given).to_json()
    as_stored = [stored.to_json() for stored in versions]
    if not all(_differences(as_given, stored) for stored in as_stored):
        return []
    # The preparation of another algorithm may fail, or warn of what the user is not going to do.
    algorithm = as_given["algorithm"]["type"]
    if all(stored["algorithm"]["type"] != algorithm for stored in as_stored):
        return [f"algorithm={as_stored[0]['algorithm']['type']!r} instead of {algorithm!r}"]

    # A run stores what the open settings have meant, such as the noise for a budget.
    earliest = versions[min(1, len(steps))]
    blocks = given.pipeline.blocks or earliest.pipeline.blocks  # another mesh may derive others
    first = given.replace({"pipeline.blocks": blocks}, steps=earliest.run.steps)
    if isinstance(first.data, ChatConfig) and first.data.template_date is None:
        first = first.replace({"data.template_date": getattr(earliest.data, "template_date", None)})
    # The first budget has decided the private schema, even if a resume has raised it since.
    first = with_privacy_of(earliest, with_fixed_start(first), "epsilon", "delta")
    resolved = before_choice(prepare(first, secret=load_secret(folder)).experiment)
    resolved = with_privacy_of(given, resolved, "epsilon", "delta")

    first_rules = first_given.get("sharding", {}).get("rules", ())

    def differences(stored: Experiment) -> list[str]:
        compared = resolved
        if {*given.sharding.rules} == {*first_rules}:  # the run has added those that it derived
            compared = compared.replace({"sharding.rules": stored.sharding.rules})
        # A resume plans the noise for the rest of the budget, which no new start can repeat.
        if noise_of(given) is None and noise_of(stored) != noise_of(earliest):
            compared = with_privacy_of(stored, compared, "noise_multiplier")
        return _differences(compared.to_json(), stored.to_json())

    return min(map(differences, versions), key=len)


def _differences(given: Json, stored: Json) -> list[str]:
    """Returns a phrase for each setting that makes `given` another run than `stored`."""

    def compare(new: Any, old: Any, path: str) -> Iterator[str]:
        if new in (old, "auto") or _may_differ(path, new):
            return
        if is_random_name(new) and is_random_name(old):  # the digest of the data compares these
            return
        if not (isinstance(new, dict) and isinstance(old, dict)):
            yield f"{path}={old!r:.40} instead of {new!r:.40}"
        elif new.get("type") != old.get("type"):
            yield from compare(new.get("type"), old.get("type"), path)
        else:
            for name in new | old:
                yield from compare(new.get(name), old.get(name), f"{path}.{name}".lstrip("."))

    return [*compare(given, stored, "")]


def _may_differ(path: str, value: object) -> bool:
    """Returns whether a repeated command may have this `value`, although its run has another."""
    meaning = meaning_of(path)
    if meaning.at_repeat is Repeat.IGNORES and meaning is not COUNTER:
        return is_default(path, value)  # which a later release may have changed
    return meaning.at_repeat is not Repeat.REFUSES


def with_resumed_operation(given: Experiment, saved: Experiment) -> Experiment:
    """Returns the experiment of a config with the length, logs and mesh that a resume has stored,
    except for those that were edited since the run began."""
    history = RunFolder(Path(str(saved.run.directory))).earlier_configs()
    if not history:
        return given
    first = history[0]["config"]
    stated = given.to_json()
    names = [field.name for field in fields(given.run)]
    unedited = [name for name in names if stated["run"].get(name) == first["run"].get(name)]
    applied = [name for name in unedited if is_applied_again(f"run.{name}")]
    run = replace(given.run, **{name: getattr(saved.run, name) for name in applied})
    mesh = saved.mesh if stated["mesh"] == first["mesh"] else given.mesh
    return replace(given, run=run, mesh=mesh)


class Definitions(NamedTuple):
    """The classes and functions of an experiment that its config defines."""

    config: Path
    files: list[SourceFile]
    """The config, or nothing if it defines no part."""
    import_paths: list[str]

    @classmethod
    def of(cls, experiment: Experiment, config: Path) -> "Definitions":
        """Call it before a run's copy of the code replaces the user's modules."""
        parts = replace(experiment, callbacks=())
        files = [
            file for file in source_of(parts) if Path(file.original).resolve() == config.resolve()
        ]
        named = [part for part in own_parts(parts) if hasattr(part, "__qualname__")]
        return cls(config, files, [*map(import_path, named)])

    def check_unchanged(self, folder: RunFolder) -> None:
        """Raises UserError if the run's copy of the config has other definitions. The run continues
        with that copy, so an edit would have no effect."""
        modules = {file.module for file in self.files}
        copies = [file for file in read_source(folder.source) if file.module in modules]
        digest = partial(digest_of_source, paths=self.import_paths, others={})
        if copies and digest(copies) != digest(self.files):
            raise UserError(
                f"{folder.place} holds a run with other code than {self.config} has now: undo the "
                f"edit, as {folder.source} shows, or choose another --run.directory"
            )


@contextlib.contextmanager
def set_aside(place: str) -> Iterator[None]:
    """Moves the run in `place` into `.replaced`, and back if no new run begins there."""
    path = working_folder(place).resolve()
    aside = path.parent / ".replaced" / f"{path.name}-{datetime.now():%Y%m%d-%H%M%S-%f}"

    def move() -> None:
        if is_address(place) or Path.cwd().is_relative_to(path):
            raise UserError(f'if_exists="restart" cannot move {place}: choose another directory')
        with RunFolder(path).locked():
            aside.parent.mkdir(exist_ok=True)
            path.rename(aside)
        path.mkdir()  # a link may lead here

    held = [(run, run.path) for run in runs_in(path)]
    on_process_0(move)
    try:
        for run, _ in held:  # or they would show the numbers of the new run
            follow(run, aside)
        print_summary(replaces=f"an earlier run, now in .replaced/{aside.name} beside it")
        yield
    except BaseException:
        if is_first() and not exists(path / "config.json"):
            with contextlib.suppress(OSError):
                aside.rename(path)
                for run, before in held:
                    follow(run, before)
                log(f"the earlier run is back in {place}")
        raise
