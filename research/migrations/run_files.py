"""Completes the small JSON files of a run folder that earlier versions wrote with fewer entries.

Up to version 0.7, `batch_sizes.json` had each batch size of a run, with its first step.
"""

import json
import math
import re
from itertools import pairwise
from pathlib import Path

from research.base.configuration import IMPORT
from research.base.formats import Json
from research.base.user_code.source import digest_of_source, read_source


def outcome(stored: Json) -> Json:
    """Returns `outcome.json` with its state, which the sweeps of version 0.6 left out."""
    if not stored or "state" in stored:
        return stored
    return stored | {"state": "failed" if stored["error"] else "ended"}


def parent(stored: Json) -> Json:
    """Returns the entries of `parent.json`, with what the run takes from its parent."""
    if not stored or "takes" in stored:
        return stored
    return stored | {"takes": "state" if "run" in stored else "weights"}


def code_of_identity(config: Json, source: Path, cells: Json) -> str:
    """Returns the digest of a run's own code. Versions up to 0.5 wrote no `identity.json`.
    `cells` has the digests of a notebook's definitions."""
    settings = json.dumps(config | {"callbacks": []})
    paths = re.findall(rf'"(?:type|{IMPORT})": "([^"]+:[^"]+)"', settings)
    return digest_of_source(read_source(source), paths, cells) if paths else ""


def units_from(step: Json, batch_sizes: Json) -> list[tuple[int, int]]:
    """Returns this entry for a `step.json` of a version up to 0.5, which has only its last part."""
    sizes = batch_sizes.get("from_steps", [[0, 1]])
    last_start = int(step["bytes_per_step"][-1]["from"])
    newest = [size for start, size in sizes if start <= last_start][-1]
    return [(start, step["units_per_step"] * size // newest) for start, size in sizes]


def periods_before_history(
    periods: list[tuple[int, Json]], config: Json, batch_sizes: Json
) -> list[tuple[int, Json]]:
    """Returns the last steps and the settings of a run before the `periods` of its `history.json`.
    Of the resumes before that file, it knows only the batch sizes."""
    known, oldest = periods[0] if periods else (math.inf, config)
    return [
        (end, oldest | {"data": oldest["data"] | {"batch": size}})
        for (_, size), (end, _) in pairwise(batch_sizes.get("from_steps", []))
        if end < known and not oldest["run"].get("batch_schedule")
    ]
