"""Continues the run that `train` finds in its folder, or sets that run aside."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from research.base.meanings import Repeat
from research.base.paths import is_address, with_absolute_paths
from research.base.plain_text import listed
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log, print_summary
from research.hosts.group.processes import is_first, on_process_0
from research.models.wrapping.compute import shares_settings
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.remote_runs import working_folder
from research.runs.preparation.chosen_plan import before_choice
from research.runs.preparation.pretrained_inputs import with_fixed_start
from research.runs.preparation.privacy_releases import load_secret, noise_of, with_privacy_of
from research.runs.preparation.saved_experiment import lost_fields, saved_experiment
from research.runs.preparation.setup import RunSetup
from research.runs.results.load import follow, runs_in
from research.runs.storage.setting_changes import is_applied_again, meaning_of


def as_repeated(
    given: Experiment, prepare: Callable[..., RunSetup], saved: Experiment
) -> Experiment:
    """Returns the `saved` experiment with the length, logs, mesh and budget of the `given` one.

    Raises UserError if their other settings differ, now and at all earlier steps of the run.
    """
    folder = RunFolder(Path(str(saved.run.directory)))
    steps = [entry["before"] - 1 for entry in folder.earlier_configs()]
    versions = [saved, *(saved_experiment(folder, step, callbacks=False) for step in steps)]
    versions = [*map(before_choice, versions)]

    budget = given.compute.memory_gb
    if given.sharding.plan is not None:
        given = before_choice(given).replace({"compute.memory_gb": None})
    elif budget is not None:  # the run has stored the remat of a budget, maybe for another mesh
        stated = saved.model if shares_settings(saved.model) else saved.compute
        remat = stated.remat  # type: ignore[union-attr]
        given = given.replace({"compute.memory_gb": None, "compute.remat": remat})
    if all(_differences(with_absolute_paths(given), stored) for stored in versions):
        # A run stores what the open settings have meant, such as the noise for a budget.
        earliest = versions[min(1, len(steps))]
        blocks = given.pipeline.blocks or earliest.pipeline.blocks  # another mesh may derive others
        first = given.replace({"pipeline.blocks": blocks}, steps=earliest.run.steps)
        # The first budget has decided the private schema, even if a resume has raised it since.
        first = with_privacy_of(earliest, with_fixed_start(first), "epsilon", "delta")
        resolved = before_choice(prepare(first, secret=load_secret(folder)).experiment)
        resolved = with_privacy_of(given, resolved, "epsilon", "delta")

        def differences(stored: Experiment) -> list[str]:
            # A resume plans the noise for the rest of the budget, which no new start can repeat.
            if noise_of(given) is None and noise_of(stored) != noise_of(earliest):
                return _differences(with_privacy_of(stored, resolved, "noise_multiplier"), stored)
            return _differences(resolved, stored)

        if found := min(map(differences, versions), key=len):
            raise UserError(
                f"{given.run.directory} holds a run with other settings, {listed(found, 4)}: use "
                'research.resume to change that run, or another directory, or if_exists="restart"'
            )
    fixed = [each.name for each in fields(saved.run) if not is_applied_again(f"run.{each.name}")]
    kept = {name: getattr(saved.run, name) for name in ("directory", *fixed)}
    lost = {name: getattr(given.data, name) for name in lost_fields(saved)}
    run = replace(given.run, **kept)
    repeated = saved.replace(run=run, mesh=given.mesh, callbacks=given.callbacks, data=lost)
    return repeated.replace({"compute.memory_gb": budget})


def _differences(given: Experiment, stored: Experiment) -> list[str]:
    """Returns a phrase for each setting that makes `given` another run than `stored`."""

    def compare(new: Any, old: Any, path: str) -> Iterator[str]:
        if new in (old, "auto") or meaning_of(path).at_repeat is not Repeat.REFUSES:
            return
        if not (isinstance(new, dict) and isinstance(old, dict)):
            yield f"{path}={old!r:.40} instead of {new!r:.40}"
        elif new.get("type") != old.get("type"):
            yield from compare(new.get("type"), old.get("type"), path)
        else:
            for name in new | old:
                yield from compare(new.get(name), old.get(name), f"{path}.{name}".lstrip("."))

    return [*compare(given.to_json(), stored.to_json(), "")]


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
        if is_first() and not (path / "config.json").exists():
            with contextlib.suppress(OSError):
                aside.rename(path)
                for run, before in held:
                    follow(run, before)
                log(f"the earlier run is back in {place}")
        raise
