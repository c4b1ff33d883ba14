"""Decides what may leave the folder of a run with private data.

ε covers only the trained model. Losses, scores and pictures come from the records without noise.
So the folder is closed to other users, a bucket gets only what a resume needs, and Weights & Biases
gets only the spent budget. docs/differential_privacy.md lists both for users.
"""

import json
from collections.abc import Mapping
from pathlib import Path

from research.base.file_status import exists
from research.base.formats import Json
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json, read_lines
from research.run_folder.storage.outcomes import OUTCOME

MARK = ".private"

PUBLIC_METRICS = ("step", "seconds", "epsilon", "delta", "epsilon_holds")

FOR_RESUME = (
    *(".identity", "config.json", "format.json", "history.json", "identity.json", "parent.json"),
    *("environment.json", "kernels.json", "step.json", "goodput.json", "wandb.json"),
    *("data.json", "schema.json", "tokenizer.json", "clients.json", "frozen.json"),
    *("consumed.json", "releases.json", "guarantee.json", "origins.json", "risks.json"),
    *("approved.json", "retired.json", "source/"),
    *("plans.json", "next_steps.json", "detours.json"),
)
"""The files that a bucket gets as they are, beside the checkpoints."""


def close(path: Path) -> None:
    """Takes all rights to a folder away from other users. Raises UserError if that fails."""
    try:
        path.chmod(path.stat().st_mode & ~0o077)
    except OSError as error:
        raise UserError(
            f"{path} cannot be closed to other users ({error.strerror}), and would get metrics "
            "of private data: choose a --run.directory that belongs to you"
        ) from None


def close_run(folder: RunFolder) -> None:
    """Closes the folder of a run, and records that its data are private."""
    close(folder.path)
    (folder.path / MARK).touch()


def has_private_data(path: Path) -> bool:
    """Returns whether the run in `path` has private data. Raises OSError if the disk fails."""
    try:
        # Earlier versions left no mark.
        return any(exists(path / name) for name in (MARK, "guarantee.json"))
    except PermissionError:  # its owner has closed it, as `close_run` does
        return True


def public_part[Value](record: Mapping[str, Value]) -> dict[str, Value]:
    """Returns the metrics of a record that say nothing about the private data."""
    return {name: record[name] for name in PUBLIC_METRICS if name in record}


def public_settings(config: Json) -> Json:
    """Returns a config without the paths, digests and estimates of its data."""
    data = config.get("data", {})
    return config | {"data": {name: data[name] for name in ("type", "batch") if name in data}}


def content_for_bucket(folder: Path, name: str) -> bytes | None:
    """Returns what a bucket gets of a file of any run, or None if it gets nothing.

    Raises FileNotFoundError if there is no such file.
    """
    content = (folder / name).read_bytes()
    if not has_private_data(folder):
        return content
    if name == "metrics.jsonl":  # its steps count as released, also on another machine
        records = map(public_part, read_lines(folder / name))
        return "".join(json.dumps(record) + "\n" for record in records).encode()
    if name == OUTCOME:  # an error can quote a record
        outcome = json.loads(content)
        error = outcome.get("error") and "the host that has trained has the message"
        return json.dumps(outcome | {"error": error}).encode()
    if name.startswith("arrays/"):  # initial weights, or the records that version 0.12 has kept
        data = read_json(folder / "config.json").get("data")
        return None if Path(name).stem in json.dumps(data) else content
    return content if name.startswith(FOR_RESUME) else None
