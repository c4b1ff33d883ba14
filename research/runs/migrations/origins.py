"""Makes the list of origins for a folder of version 0.11 or earlier, from its other records.

`ancestors` in `parent.json` has an entry for each run whose training is in the initial weights:

    {"data": [...]}                          digests of data that it has read without noise
    {"is_private": ..., "is_chosen": ...}    a private run; `false` if this run has its ledger
    {"unit": "other"}                        it has protected another, or an `unknown`, unit
    {"is_public": true}                      weights that the user has declared public
    {"is_brought": true}                     arrays in its code
    {"is_unexamined": true}                  code that may have such arrays
    {"is_unknown": true}                     training on data that nothing records

Early versions left some out. Their lists lack `is_complete`, and are completed from the folders
that still exist. `brought_weights.json` has the arrays of the run's own code, but only floats and
none of an optimizer. So that code counts as unexamined.
"""

import contextlib
import os
from dataclasses import replace
from pathlib import Path

from research.base.file_status import exists
from research.base.formats import Json
from research.base.paths import is_address
from research.errors import UserError
from research.privacy.origins import (
    PUBLIC_TOKENIZER,
    PUBLIC_WEIGHTS,
    Origin,
    declarations_of,
    with_declarations,
)
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.origins.inheritance import (
    CHOSEN_STEP,
    FEDERATED_WEIGHTS,
    origins_of_teacher,
    origins_of_unit,
    training_of,
)
from research.runs.origins.settings import UNEXAMINED_CODE, given_arrays, has_own_code
from research.runs.origins.tokenizers import OriginsOf, origin_of_part, parts_in
from research.runs.storage.data_names import data_of
from research.runs.storage.parent import Parent, is_of_run
from research.runs.storage.privacy_records import (
    START,
    compare_units,
    configs_of,
    is_of_server,
    is_private,
    recorded_guarantee,
)

WEIGHTS = "the initial weights"
UNKNOWN_WEIGHTS = Origin("weights", WEIGHTS, "unknown")
PRIVATE_WEIGHTS = Origin("weights", WEIGHTS, "uncounted")
UNKNOWN_TEACHER = Origin("teacher", "the teacher", "unknown")
BROUGHT_ARRAYS = Origin(
    "arrays", "the arrays that your code brings along", "unknown", PUBLIC_WEIGHTS
)
CODE_OF_ANCESTOR = Origin("arrays", "the code of an earlier run", "unknown", PUBLIC_WEIGHTS)
UNEXAMINED_TEMPLATE = Origin(
    "unexamined",
    "the chat template, which `research evaluate` examines",
    "unknown",
    PUBLIC_TOKENIZER,
)


def origins_of_stored(folder: RunFolder, origins_of: OriginsOf) -> list[Origin]:
    """Returns the origins of a run or an export without a list. `origins_of` reads others."""
    origins = _earlier_runs(folder)
    run = read_json(folder.path / "config.json").get("run")
    if not isinstance(run, dict):  # an export
        return origins
    start = run.get("initialize_from")
    if isinstance(start, str) and is_private(Path(start)):
        origins.append(PRIVATE_WEIGHTS)
    brought = folder.read("brought_weights", missing_ok=True)
    if is_of_run(folder):
        origins += _code(folder, brought)
        origins += _tokenizer(folder, start, origins_of)
        origins += _teachers(folder, origins_of)
    if "are_public" in brought:  # a declaration after the training
        run = run | {"public_weights": brought["are_public"]}
    return with_declarations(origins, declarations_of(run))


def _code(folder: RunFolder, brought: Json) -> list[Origin]:
    configs = configs_of(folder)
    if given := [origin for config in configs for origin in given_arrays(config)]:
        return given
    if brought.get("has_any") is True:
        return [BROUGHT_ARRAYS]
    return [UNEXAMINED_CODE] if any(map(has_own_code, configs)) else []


def _tokenizer(folder: RunFolder, start: str | None, origins_of: OriginsOf) -> list[Origin]:
    files = {
        "tokenizer": folder.read("tokenizer", missing_ok=True),
        "schema": read_json(folder.path / "schema.json"),
    }
    description, settings = data_of(folder)
    start = Parent.read(folder.path).run or start
    origins = []
    for part in parts_in(files):
        if part.kind == "template" and "template" in settings:  # this may need a download
            origins.append(UNEXAMINED_TEMPLATE)
        else:
            origins.append(origin_of_part(part, description, settings, start, origins_of))
    return origins


def _teachers(folder: RunFolder, origins_of: OriginsOf) -> list[Origin]:
    origins = []
    for distillation in filter(None, (config.get("distillation") for config in configs_of(folder))):
        try:
            teacher = RunFolder.existing(Path(distillation["teacher"]))
            found = origins_of_teacher(teacher, origins_of(teacher), "noise" in distillation)
        except UserError:
            found = [UNKNOWN_TEACHER]
        origins += found
    return origins


def _earlier_runs(folder: RunFolder, visited: tuple[Path, ...] = ()) -> list[Origin]:
    """Returns the origins of the initial weights of a run or an export. Some may occur twice."""
    if is_of_server(folder) and exists(folder.path.resolve().parent / START):
        return [FEDERATED_WEIGHTS]
    record = Parent.read(folder.path)
    stored = [origin for entry in record.ancestors for origin in _of_ancestor(entry)]
    run = read_json(folder.path / "config.json").get("run")
    start = run.get("initialize_from") if isinstance(run, dict) else None
    path = Path(record.run or start or "")
    if record.is_complete or not (path.is_absolute() or is_address(path)):
        return stored

    parent = RunFolder(path.parent if os.path.isfile(path) else path)
    has_ledger_of_parent = bool(stored) and record.ancestors[-1].get("is_private") is False
    with contextlib.suppress(UserError, OSError):  # a parent that cannot be read proves nothing
        if path not in visited:
            training = [_as_ancestor(origin) for origin in training_of(parent, record.step)]
            earlier = _earlier_runs(parent, (*visited, path))
            if not stored:
                return [*earlier, *training] or [UNKNOWN_WEIGHTS]
            if has_ledger_of_parent and _histories(parent) & _histories(folder):
                return [*earlier, *stored, *_of_shared_ledger(parent, folder)]
            # Otherwise, another run has taken the parent's folder.
            if training in (_of_ancestor(record.ancestors[-1]), [UNKNOWN_WEIGHTS]):
                return [*earlier, *training, *stored]
    has_new_data = record.offset < 0
    if has_ledger_of_parent and (has_new_data or folder.read("config")["algorithm"].get("privacy")):
        stored += origins_of_unit("unknown")
    return stored or [UNKNOWN_WEIGHTS]


def _of_shared_ledger(parent: RunFolder, branch: RunFolder) -> list[Origin]:
    """Returns the releases of a `parent` that the ledger of its `branch` does not count."""
    unit, digest = recorded_guarantee(branch.path).get("unit"), branch.read("data")["digest"]
    origins = origins_of_unit(compare_units(parent, branch.read("config"), unit, digest))
    old, new = (run.read("schema", True).get("releases", ()) for run in (parent, branch))
    return [*origins, PRIVATE_WEIGHTS] if len(new) < len(old) else origins


def _histories(folder: RunFolder) -> set[str]:
    return {*folder.read("releases", missing_ok=True).get("branches", ())}


def _as_ancestor(training: Origin) -> Origin:
    """Returns a result of `training_of` as `_of_ancestor` has it."""
    if training.source == "counted":
        return PRIVATE_WEIGHTS
    return replace(training, name=WEIGHTS) if training.kind == "weights" else training


def _of_ancestor(entry: Json) -> list[Origin]:
    """Returns the origins for an entry of `ancestors`."""
    origins = []
    if "data" in entry:
        training = Origin("weights", WEIGHTS, "unknown", PUBLIC_WEIGHTS, data=tuple(entry["data"]))
        origins.append(replace(training, has_file_digests="has_file_digests" in entry))
    if "is_private" in entry:
        origins.append(
            Origin("weights", WEIGHTS, "uncounted" if entry["is_private"] else "counted")
        )
    origins += origins_of_unit(entry.get("unit", "same"))
    by_flag = {
        "is_chosen": CHOSEN_STEP,
        "is_public": Origin("weights", WEIGHTS, "public"),
        "is_brought": BROUGHT_ARRAYS,
        "is_unexamined": CODE_OF_ANCESTOR,
        "is_unknown": UNKNOWN_WEIGHTS,
    }
    return origins + [origin for flag, origin in by_flag.items() if entry.get(flag)]
