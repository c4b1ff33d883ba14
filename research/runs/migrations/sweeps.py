"""Compares the runs of a sweep that have no `identity.json`, as up to version 0.5."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from research.base import formats
from research.base.configuration import field_types, from_json, to_json
from research.base.meanings import KERNEL
from research.base.paths import with_absolute_paths
from research.errors import UserError
from research.experiment import Experiment
from research.migrations.retired_settings import without_retired
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import without_small_files
from research.runs.preparation.saved_experiment import identity_of_experiment
from research.runs.storage.provenance import identity_of_run
from research.runs.storage.setting_changes import meaning_of
from research.runs.storage.table import settings_of


def compared_without_identity(
    experiment: Experiment, path: Path, is_recorded: bool
) -> tuple[formats.Json, formats.Json, list[str]]:
    """Returns the settings of the run in `path`, those of `experiment`, and the names of what
    differs. `is_recorded` says that the settings in `sweep.json` are known to be the same."""
    planned = identity_of_experiment(experiment, reads_data=False)
    differences = planned.differences(identity_of_run(path, as_given=True))
    names = [name for name in differences if name in ("code", "history")]
    if is_recorded:
        return {}, {}, names
    given = with_absolute_paths(experiment)
    new = settings_of(replace(given, data=without_small_files(given.data)).to_json())
    old = settings_of(with_new_settings(RunFolder(path).read("config")))
    shared = [name for name in new if meaning_of(name) is not KERNEL and old.get(name, "") != ""]
    # Such a run has kept only the values that replace None and `auto`.
    names += [name for name in shared if new[name] not in (None, "auto", "", old[name])]
    return old, new, names


def with_new_settings(config: dict[str, Any]) -> dict[str, Any]:
    """Returns a stored `config` with the default values of all settings that were added since.

    Only then can it be compared with an experiment of this version. Imports no code of the user.
    """
    completed = Experiment().to_json() | formats.config_of_format_2(without_retired(config))
    for name, annotation in field_types(Experiment).items():
        with contextlib.suppress(UserError):  # it has a class of the user
            completed[name] = to_json(from_json(annotation, completed[name]))
    return completed
