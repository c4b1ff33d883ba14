"""Finds what a run of format 7 or earlier has consumed. It has other files for that."""

from research.base.formats import Json
from research.base.positions import refuse_other_examples
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import RESTORE, read_json
from research.runs.storage.parent import Parent
from research.runs.storage.table import total_parts

FIRST_FORMAT = 8
"""Format of run folders from which on each one has `consumed.json`."""


def without_record(folder: RunFolder, planned: Json, context: int) -> Json:
    """Returns `consumed.json` for a run that lacks it. `planned` follows from its present settings,
    and `context` is the number of tokens in an example (0: the data are no texts)."""
    if folder.format >= FIRST_FORMAT:
        cause = "consumed.json is missing, and the present settings may give another position"
        refuse_other_examples(cause, RESTORE)
    units = total_parts(folder.read("step", missing_ok=True))
    examples = units.get("examples")
    if not examples and context:
        examples = [(step, count // context) for step, count in units.get("tokens", ())]
    examples = examples or planned["examples"]
    return planned | {
        "batch": read_json(folder.path / "batch_sizes.json").get("from_steps", planned["batch"]),
        "examples": examples,
        "tokens": [(step, count * context) for step, count in examples],
        "offset": Parent.read(folder.path).offset,
    }
