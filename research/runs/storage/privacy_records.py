"""Reads what a folder has recorded about its privacy. `guarantee.py` draws the verdict from it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from research.base.file_status import exists
from research.base.formats import has_unchecked_groups
from research.data.dataset import OF_SITES
from research.errors import UserError
from research.privacy.accounting import MAYBE_STOPPED_EARLY
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import read_json

GUARANTEE = "guarantee"
"""Name of the JSON file that says whether the ε of a run or an export holds."""

START = "start.safetensors"
"""File with the initial weights of a federation. The server has it beside its run folder."""


def is_private(path: Path) -> bool:
    """Returns whether a run or an export has a private model."""
    return exists(path / f"{GUARANTEE}.json") or exists(path / "releases.json")


def has_noise(folder: RunFolder) -> bool:
    """Returns whether a run or an export is private, or a student of PATE without a record yet."""
    if is_private(folder.path):
        return True
    is_run = exists(folder.path / "data.json")
    return is_run and any("noise" in distillation for distillation in distillations_of(folder))


def is_of_server(folder: RunFolder) -> bool:
    """Returns whether a run is that of a federation's server, which has no data of its own."""
    return bool(read_json(folder.path / "data.json").get("name") == OF_SITES)


def configs_of(folder: RunFolder) -> list[dict[str, Any]]:
    """Returns each config with which a run has trained."""
    return [*(each["config"] for each in folder.earlier_configs()), folder.read("config", True)]


def distillations_of(folder: RunFolder) -> list[dict[str, Any]]:
    """Returns the distillation, or {}, of each config with which a run has trained."""
    return [each.get("distillation") or {} for each in configs_of(folder)]


def compare_units(
    parent: RunFolder, config: Mapping[str, Any], unit: str | None, digest: str
) -> str:
    """Returns whether a branch protects the `same` unit as its `parent`, an `other` one, or whether
    that is `unknown`. The branch has this `config`, name of its `unit` and `digest` of its data."""
    old_unit = recorded_guarantee(parent.path).get("unit", unit)
    if settings_of_unit(parent.read("config"), old_unit) != settings_of_unit(config, unit):
        return "other"
    data = config["data"]  # arrays and a user's code do not say what their persons or clients mean
    is_unnamed = ":" in data["type"] or data.get("persons") or data.get("clients")
    is_new = digest != parent.read("data")["digest"]
    return "unknown" if is_new and is_unnamed and unit != "example" else "same"


def settings_of_unit(config: Mapping[str, Any], unit: str | None) -> list[Any]:
    """Returns the name of a `unit`, and the settings that decide which records belong to one."""
    names = {
        "person": ["person"],
        "block": ["context"],
        "client": ["client", "files_are_clients", "folders_are_clients"],
    }
    settings = [unit, *(config["data"].get(name) or None for name in names.get(unit or "", ()))]
    if unit == "client" and (partition := config["algorithm"]["partition"])["type"] != "Natural":
        settings += [partition, config["run"]["seed"]]
    return settings


def chosen_steps(folder: RunFolder) -> dict[str, str]:
    """Returns the steps that private metrics have chosen as the run's end, each with its reason."""
    if isinstance(chosen := recorded_guarantee(folder.path).get("chosen_steps"), dict):
        return dict(chosen)
    # Versions up to 0.5 did not record why a run ended early.
    config = folder.read("config", missing_ok=True)
    steps = complete_steps(folder.checkpoints)
    if config.get("callbacks") and steps and steps[-1] < config["run"]["steps"]:
        return {str(steps[-1]): MAYBE_STOPPED_EARLY}
    return {}


def recorded_guarantee(path: Path) -> dict[str, Any]:
    """Returns the content of `guarantee.json`, or {} without one. Raises UserError if it is
    damaged."""
    if not exists(file := path / f"{GUARANTEE}.json"):
        return {}
    content = RunFolder(path).read_as_stored(GUARANTEE)
    if not isinstance(content["violations"], list):
        raise UserError(f"{file} has no list of `violations`: restore it from a copy")
    return dict(content)


def recorded_violations(folder: RunFolder) -> list[str] | None:
    """Returns why the ε of a run does not hold, or None if no record shows a check of its data."""
    content = recorded_guarantee(folder.path)
    if not content:
        return None
    is_early_pass = not content["violations"] and "chosen_steps" not in content
    if is_early_pass and has_unchecked_groups(folder.read("config", True), folder.format):
        return None
    return [str(reason) for reason in content["violations"]]
