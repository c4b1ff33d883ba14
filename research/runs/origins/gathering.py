"""Gathers the origins of a run when it starts, and completes them when it continues.

Only a run whose model may get an ε has its code traced. A later private run needs a declaration
for the weights of any other run, which covers the arrays in its code too.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from research.base.configuration import to_json
from research.base.file_status import exists, is_file
from research.data.dataset import OF_SITES
from research.data.privacy_units import CATEGORIES, CLASSES, SCALING
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings, log
from research.hosts.group.processes import is_first
from research.privacy.origins import (
    PUBLIC_TOKENIZER,
    PUBLIC_WEIGHTS,
    Origin,
    declarations_in,
    declarations_of,
    passed_on,
    with_declarations,
)
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.remote_runs import working_folder
from research.runs.origins.arrays import origins_of_code
from research.runs.origins.inheritance import (
    FEDERATED_WEIGHTS,
    origins_of_model,
    origins_of_teacher,
    unrecorded_weights,
)
from research.runs.origins.settings import UNEXAMINED_CODE, has_own_code, undeclared_files
from research.runs.origins.tokenizers import origin_of_part, parts_in, recorded_origin
from research.runs.preparation.pretrained import find_start, is_hugging_face
from research.runs.preparation.restore import setup_of_stored
from research.runs.preparation.saved_experiment import own_source
from research.runs.preparation.setup import RunSetup
from research.runs.storage.data_names import data_of, data_settings
from research.runs.storage.origin_list import ORIGINS, has_records, origins_of, write_origins
from research.runs.storage.parent import Parent
from research.runs.storage.privacy_records import START, has_noise

SCHEMA_PARTS = {"scales": SCALING, "categories": CATEGORIES, "classes": CLASSES}
"""The statistics in a schema, and the coupling that each one is if it has no noise."""


def gather_origins(given: Experiment, setup: RunSetup) -> list[Origin]:
    """Returns the origins of all that a new run reads. It was prepared from the `given` one."""
    origins = _initial_weights(given, setup)
    origins += _tokenizer(setup, origins)
    origins += _schema(setup)
    origins += _of_steps(setup)
    return with_declarations(origins, declarations_of(vars(given.run)))


def origins_of_branch(parent: RunFolder, step: int, is_best: bool) -> list[Origin]:
    """Returns the origins of a run that continues `parent` after `step`, with its ledger."""
    own = examined_if_private(parent)
    origins = origins_of_model(parent, own, step, is_best)
    if PUBLIC_WEIGHTS not in declarations_in(own):
        return origins
    # A branch inherits this declaration, which was not about the data of the parent's steps.
    return [origin if origin in own else replace(origin, declaration="") for origin in origins]


def complete_origins(folder: RunFolder, resumed: RunSetup | None = None) -> None:
    """Examines the code of a stored private run, and adds what a `resumed` run reads from now."""
    if not is_first():
        return
    origins = examined_if_private(folder)
    if resumed is not None:
        origins = with_next_steps(origins, folder, resumed)
    if origins != origins_of(folder):
        with errors_as_warnings(f"{ORIGINS}.json was not written"):  # it may be read-only
            write_origins(folder.path, origins)


def with_next_steps(origins: list[Origin], folder: RunFolder, setup: RunSetup) -> list[Origin]:
    """Returns the `origins` of the run in `folder`, with those of the `setup` that continues it."""
    # A finished run stores no new settings, so only its origins know a later declaration.
    before = declarations_of(folder.read("config")["run"])
    now = declarations_of(vars(setup.experiment.run))
    declarations = (declarations_in(origins) - before) | now
    added = [*_tokenizer(setup, origins), *_of_steps(setup)]
    return with_declarations([*origins, *added], declarations)


def examined_origins(folder: RunFolder, visited: tuple[Path, ...] = ()) -> list[Origin]:
    """Returns the origins of a stored run, for which it traces code that nobody has examined yet.

    What cannot be read or imported here stays unexamined.
    """
    origins = origins_of(folder)
    if all(origin.kind != "unexamined" for origin in origins):
        return origins
    examined = []
    for origin in origins:
        found = [origin]
        with suppress(UserError):
            if origin.kind == "unexamined" and origin.declaration == PUBLIC_WEIGHTS:
                found = _code_of_stored(folder, visited)
            elif origin.kind == "unexamined" and origin.declaration == PUBLIC_TOKENIZER:
                found = _template_of_stored(folder)
        examined += found
    return with_declarations(examined, declarations_in(origins))


def examined_if_private(folder: RunFolder) -> list[Origin]:
    """Returns the origins of a stored run. Only those of a private one have to be complete."""
    return examined_origins(folder) if has_noise(folder) else origins_of(folder)


# The parts of a new run ---------------------------------------------------------------------------


def _initial_weights(given: Experiment, setup: RunSetup) -> list[Origin]:
    start_of_sites = Path(given.run.directory or "").parent / START
    if setup.data.name == OF_SITES and exists(start_of_sites):
        return [FEDERATED_WEIGHTS]
    place = setup.experiment.run.initialize_from
    if place is None:
        return [Origin("weights", "the random initial weights", "seed")]
    kind, path, step = find_start(place)
    if kind == "huggingface" and not exists(path):
        return [Origin("weights", f"{place} on the Hub", "public")]
    if setup.training.account is not None:
        log(f"ε does not cover the data on which {place} was trained")
    folder = RunFolder(path.parent if is_file(path) else working_folder(path))
    if not has_records(folder):
        return [unrecorded_weights(path.name)]
    is_best = find_start(given.run.initialize_from or place).step == "best"
    own = examined_if_private(folder) if kind == "run" else origins_of(folder)
    origins = origins_of_model(folder, own, step if isinstance(step, int) else None, is_best)
    return passed_on(origins, PUBLIC_WEIGHTS)


def _tokenizer(setup: RunSetup, known: list[Origin]) -> list[Origin]:
    """Returns the origins of the tokenizer's parts, unless they are among the `known` ones."""
    files = setup.data.files()
    parts = [part for part in parts_in(files) if recorded_origin(part, known) is None]
    if not parts:
        return []
    settings = data_settings({"data": to_json(setup.experiment.data)})
    start = setup.experiment.run.initialize_from
    if start is not None and not is_hugging_face(start):
        start = str(find_start(start).path)
    return [origin_of_part(part, files["data"], settings, start, origins_of) for part in parts]


def _schema(setup: RunSetup) -> list[Origin]:
    """Returns the origins of the statistics in a private run's schema. Those of another run are a
    part of its training."""
    if not setup.needs_secret or setup.data.schema is None:
        return []
    account = setup.training.account
    reasons = setup.data.privacy_violations("vote") if account is None else account.violations
    without_noise = [kind for kind, each in SCHEMA_PARTS.items() if each.reason in reasons]
    if without_noise:
        return [Origin(kind, f"the {kind} in the schema", "uncounted") for kind in without_noise]
    if setup.data.schema.releases:
        return [Origin("scales", "the estimates in the schema", "counted")]
    return [Origin("scales", "the schema", "setting")]


def _of_steps(setup: RunSetup) -> list[Origin]:
    """Returns the origins of what the next steps read. A resume can change all of it."""
    experiment = setup.experiment
    origins = undeclared_files(experiment)
    if setup.needs_secret or experiment.algorithm.privacy_needs() != "none":
        origins += origins_of_code(setup)
    elif has_own_code(experiment.to_json()):
        origins.append(UNEXAMINED_CODE)
    if (distillation := experiment.distillation) is not None:
        with suppress(UserError):  # a teacher that is gone gives no more labels
            teacher = RunFolder.existing(Path(distillation.teacher))
            has_votes = distillation.uses_secret
            own = examined_origins(teacher) if has_votes else examined_if_private(teacher)
            origins += origins_of_teacher(teacher, own, has_votes)
    return origins


# Stored runs --------------------------------------------------------------------------------------


def _code_of_stored(folder: RunFolder, visited: tuple[Path, ...]) -> list[Origin]:
    """Returns the origins of the arrays in all code with which a run has trained. Raises UserError
    if that code cannot be imported."""
    origins = []
    last_steps = [earlier["before"] - 1 for earlier in folder.earlier_configs()]
    for step in (*last_steps, None):
        with own_source(folder):
            setup = setup_of_stored(folder, step)
            origins += origins_of_code(setup)
    parent = Parent.read(folder.path)
    if parent.fork is not None and folder.path not in visited:  # it may have had other code
        earlier = examined_origins(RunFolder.existing(parent.run or ""), (*visited, folder.path))
        origins += [origin for origin in earlier if origin.kind in ("arrays", "unexamined")]
    return origins


def _template_of_stored(folder: RunFolder) -> list[Origin]:
    parts = parts_in({"tokenizer": folder.read("tokenizer")})
    start = folder.read("config")["run"].get("initialize_from")
    templates = [part for part in parts if part.kind == "template"]
    return [origin_of_part(part, *data_of(folder), start, origins_of) for part in templates]
