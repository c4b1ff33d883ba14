"""Finds out whether today's readers give a run of an earlier release other examples.

Such a run keeps its tokenizer and its encoding, so that its weights keep their meaning. It is
evaluated or trains on only if the user accepts that.
"""

import json
import os
import platform
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from research.base.file_status import exists
from research.base.formats import Json
from research.base.risks import refuse_unless_accepted
from research.data import ChatConfig, Dataset, ImageFolderConfig, TextConfig
from research.data.dataset import OF_SITES
from research.data.schema import Schema
from research.data.source import size_of
from research.data.splits import KEEPS_COPIES
from research.data.tables.examples import WITHOUT_NUMBERS
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.conversation_files import find_conversations, read_records
from research.data.texts.text import CLEAN_STDLIB
from research.data.tokenizers.tokenizer import first_token
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.processes import on_process_0
from research.migrations.retired_settings import was_unprepared
from research.run_folder.storage.folder import RunFolder
from research.runs.migrations.data_digest import read_with_digest
from research.runs.origins.inheritance import origins_of_unit
from research.runs.preparation.pretrained_inputs import with_encoding_of
from research.runs.preparation.privacy_releases import with_releases_of
from research.runs.preparation.refused_changes import has_same_data
from research.runs.preparation.saved_experiment import (
    SCHEMA,
    check_fits_model,
    fits_model,
    stored_schema,
)
from research.runs.preparation.setup import RunSetup
from research.runs.storage.origin_list import origins_of, write_origins

ONCE_IGNORED = (
    *("context", "history", "system", "system_prompt", "functions"),
    *("weight", "label", "kto_tag", "split"),
)
"""Fields of a conversation that versions up to 0.5 did not read."""
FORMAT_WITHOUT_LEAKS = 13
"""The first format whose readers keep the held-out examples apart from their copies."""


def why_other_examples(folder: RunFolder, saved: Experiment, setup: RunSetup) -> str:
    """Returns how today's readers differ from those of a run, if `setup` has other examples or
    another split for that reason. Returns "" if it has the same, or if the user changed them."""
    if (stored := read_with_digest(folder, "data"))["name"] == OF_SITES:
        return ""
    data, changed = setup.data, setup.experiment
    has_other_digest = not data.has_digest(stored["digest"])
    retired = folder.retired_in_config()
    differences = [setting.today for setting in retired if setting.changes == "examples"]
    names = {setting.name for setting in retired}
    if was_unprepared(retired):
        is_due_to_readers = _groups_by_units(setup) or not _passes_check(folder, data)
    elif has_other_digest:
        upgrades = _upgrades_of_data(folder, stored, setup)
        may_differ = bool(upgrades or (differences and _may_read_anew(stored, setup, names)))
        is_due_to_readers = may_differ and has_same_data(saved, changed)
        differences += upgrades
    elif not differences:
        is_due_to_readers = False
    elif not _passes_check(folder, data):  # of its clients, or of its tokenizer
        is_due_to_readers = "sampler" in names and _division(saved) == _division(changed)
    else:  # the digests of the oldest runs cover files, and not their examples
        has_old_values = "legacy" in names
        is_due_to_readers = "legacy_files" in names and not _has_examples_of(
            folder, setup, has_old_values
        )
    if not is_due_to_readers:
        return ""
    return (
        f"today's readers give this run other examples or another split of {data.name} (digest "
        f"{data.digest[:12]}), so it may be evaluated on examples that it has trained on "
        f"({'; '.join(differences)})"
    )


def _upgrades_of_data(folder: RunFolder, stored: Json, setup: RunSetup) -> list[str]:
    """Returns why an upgrade gives other examples to a run with this data.json, as far as no
    retired setting says so."""
    data, config = setup.data, setup.experiment.data
    has_same_files = data.raw_digest != "" and stored.get("raw_digest") == data.raw_digest
    may_have_same_files = has_same_files or "raw_digest" not in stored
    has_first_token = first_token(data.tokenizer) is not None
    if size_of(data.train) is None and stored["examples"]["train"]:
        return ["a stream is no longer read into memory"]
    if isinstance(config, TextConfig) and has_first_token and may_have_same_files:
        return ["documents begin with the tokenizer's first token"]
    if isinstance(config, ChatConfig) and may_have_same_files:
        return [
            "flags, nulls and dates are read anew, as are thoughts in parts, the arguments of "
            "calls and a message with two texts or two kinds of calls",
            "each answer has an end, unless the template has emptied its turn",
        ]
    if getattr(config, "source", None) in ("python_stdlib", CLEAN_STDLIB):
        then = folder.read("environment").get("versions", {}).get("python")
        now = platform.python_version()
        return [] if then == now else [f"it is the source of Python {now}, and was that of {then}"]
    # Arrays in memory have only the digest of their splits.
    may_be_same_arrays = data.raw_digest == "" and KEEPS_COPIES in data.notes
    if folder.format < FORMAT_WITHOUT_LEAKS and (has_same_files or may_be_same_arrays):
        return ["copies stay in one split, and row numbers and a row of totals are left out"]
    is_images = isinstance(config, ImageFolderConfig)
    if is_images and has_same_files and any(KEEPS_COPIES in note for note in data.notes):
        return ["copies of an image stay in one split"]
    if isinstance(config, LabeledTextConfig) and has_same_files and KEEPS_COPIES in data.notes:
        return ["copies of a text stay in one split"]
    if has_same_files and any(WITHOUT_NUMBERS in note for note in data.notes):
        return ["a column that only names the rows is left out"]
    return []


def _may_read_anew(stored: Json, setup: RunSetup, retired: Collection[str]) -> bool:
    """Returns whether the files of a run with this data.json may be unchanged, although their
    examples have another digest."""
    config = setup.experiment.data
    place = getattr(config, "path", None) or getattr(config, "source", "")
    if "legacy_files" in retired and not os.path.isfile(place):
        return True
    if {"verbatim", "strip_cells", "join_files"}.isdisjoint(retired):
        return False
    of_files = setup.data.raw_digest
    return bool(stored.get("raw_digest", of_files).split()[:1] == of_files.split()[:1])


def _groups_by_units(setup: RunSetup) -> bool:
    """Returns whether units choose the groups of DP-FTRL or a teacher's members. Without private
    preparation, the positions of the examples did."""
    account = setup.training.account
    is_cyclic = account is not None and account.event.groups > 0
    is_teacher = setup.experiment.algorithm.privacy_needs() == "votes"
    return setup.data.units is not None and (is_cyclic or is_teacher)


def _division(experiment: Experiment) -> object:
    return getattr(experiment.algorithm, "partition", None)


def _passes_check(folder: RunFolder, data: Dataset) -> bool:
    try:
        data.check_unchanged(partial(read_with_digest, folder), str(folder.path))
    except UserError:
        return False
    return True


def _has_examples_of(folder: RunFolder, setup: RunSetup, has_old_values: bool) -> bool:
    """Returns whether nothing shows that the same files have become other examples."""
    data, config = setup.data, setup.experiment.data
    sizes = data.sizes()
    stored = folder.read("data")["examples"]
    # Held-out passages that repeat the training text are left out after the files are read.
    splits = ["train"] if data.is_decontaminated else list(sizes)
    if any(stored.get(split) != sizes[split] for split in splits):
        return False
    if not fits_model(folder, data):
        return False
    if isinstance(config, ImageFolderConfig):
        return not has_old_values  # nothing shows whether an image has 16 bits or transparency
    if isinstance(config, ChatConfig):
        files = find_conversations(config.source).files
        rows = (row for file in files for _, row, _ in read_records(file))
        return not any(map(_has_once_ignored_field, rows))
    if exists(folder.path / SCHEMA) and data.schema is not None:
        return _columns(Schema.read(folder.path / SCHEMA)) == _columns(data.schema)
    return True


def _has_once_ignored_field(row: dict[str, object]) -> bool:
    has_input_beside_question = row.get("input") and {"prompt", "instruction"} & row.keys()
    return bool(has_input_beside_question) or any(
        row.get(name) not in (None, "", []) for name in ONCE_IGNORED
    )


def _columns(schema: Schema) -> object:
    """Returns the names, categories and scales of a table's columns, without rounding errors."""
    columns = schema.to_json().get("inputs", {}).get("columns")
    return json.loads(json.dumps(columns), parse_float=lambda text: f"{float(text):.5g}")


def with_stored_encoding(
    folder: RunFolder,
    saved: Experiment,
    changed: Experiment,
    prepare: Callable[[Experiment], RunSetup],
) -> RunSetup:
    """Returns the setup in which other examples have a run's tokenizer or schema.

    Raises UserError if they do not fit its model.
    """
    if was_unprepared(folder.retired_in_config()) and not exists(folder.path / SCHEMA):
        # Private estimates would replace the scales and categories that the weights know.
        on_process_0(lambda: folder.write("schema", stored_schema(folder).to_json()))
    setup = prepare(with_releases_of(saved, with_encoding_of(folder.path, changed)))
    check_fits_model(folder, setup.data)
    return setup


def accept_other_examples(cause: str, setup: RunSetup) -> None:
    """Raises UserError unless the user accepts the `cause`, and the run's noise allows it."""
    fix = "start a new run with --run.initialize-from"
    account, distillation = setup.training.account, setup.experiment.distillation
    has_noisy_labels = distillation is not None and distillation.uses_secret
    if has_noisy_labels or (account is not None and account.event.groups):
        raise UserError(f"{cause}, and its noise protects only its earlier examples: {fix}")
    refuse_unless_accepted("changed-examples", cause, fix)


def record_other_unit(folder: RunFolder) -> None:
    """Records that the ε of a private run's earlier steps may not hold for its other examples,
    because one of today's units of privacy may have been a part of several. All processes call it.
    """

    def record() -> None:
        [unit] = origins_of_unit("unknown")
        earlier = replace(unit, name="the steps on the earlier examples")
        write_origins(folder.path, dict.fromkeys([*origins_of(folder), earlier]))

    on_process_0(record)
