"""Reads the plan of a folder of `research tokenize` in any format.

Versions up to 0.5 wrote a file for each part of the documents, and recorded no splits.
"""

import json
from pathlib import Path

from research.base import formats


def read_plan(path: Path) -> formats.Json:
    """Returns the content of `parts.json`."""
    plan = formats.TOKENS_PLAN.read(json.loads(path.read_text(encoding="utf-8")), path)
    if "parts" in plan:  # or the documents came from Python
        plan.setdefault("shards", [1] * len(plan["parts"]))
        plan.setdefault("first_token", None)  # up to version 0.13, no document began with one
    return plan


def documents_of_files(plan: Path, count: int) -> list[Path]:
    """Returns the file of documents behind each of the `count` files in a folder without splits.
    The list is empty if they are unknown."""
    try:
        paths = [Path(part["path"]) for part in read_plan(plan)["parts"]]
    except OSError, ValueError, KeyError, TypeError:  # the documents came from Python
        return []
    return paths if len(paths) == count else []
