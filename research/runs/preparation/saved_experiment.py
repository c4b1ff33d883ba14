"""Reads the experiment of a run folder, with the user's own classes and functions.

They come from `source/`, the copy of the user's files that the run has kept. So Python runs code
from the folder. `runs/storage/trust.py` decides whether it may.

Data that a run folder cannot keep, such as a data source, come from the run's config again.
`source/config_file.json` has the path of this config. It is trusted like the code beside it. Every
command compares the data with those of the run, so an edit of the config cannot replace them.

The schema of a run is its schema.json, or for a run of an earlier version, that of its data.
"""

import contextlib
import functools
import json
import os
import shlex
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from research.base import formats
from research.base.configuration import (
    Readers,
    field_types,
    from_json,
    has_own_parts,
    import_path,
    module_name,
    normalized,
)
from research.base.file_status import exists, is_file
from research.base.paths import find_config, with_absolute_paths
from research.base.private_folders import Trust
from research.base.risks import EVENTS
from research.base.user_code.copies import importable
from research.base.user_code.modules import find
from research.base.user_code.source import (
    SourceFile,
    check_digests,
    code_digest,
    own_parts,
    read_source,
    source_of,
    with_loaded,
    write_digests,
    write_source,
)
from research.data import DataConfig, Dataset, load_data
from research.data.arrays import InMemory, hold_arrays, hold_transform, save_arrays
from research.data.schema import Schema, TokenInputs
from research.data.schema.stated import stated_schema, takes_schema, with_schema
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings, inform, inform_once, log
from research.hosts.system.cpu import create_virtual_devices
from research.models.specification import Specification
from research.run_folder.storage.folder import RunFolder, complete_steps, write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.remote_runs import working_folder
from research.runs.migrations.data_digest import read_with_digest
from research.runs.migrations.earlier_behavior import report_retired
from research.runs.storage.parent import Parent
from research.runs.storage.provenance import Identity, record_identity
from research.runs.storage.setting_changes import with_past_settings
from research.runs.storage.trust import (
    CONFIG_FILE,
    approve_code,
    check_trust,
    code_of,
    protect_code,
)


def saved_experiment(
    folder: RunFolder, step: int | None = None, callbacks: bool = True, checks_notebook: bool = True
) -> Experiment:
    """Returns the experiment of a run, or that with which it has trained the checkpoint of `step`.

    Leaves out `callbacks` that cannot be imported, with a warning. Raises UserError if the rest
    cannot be restored, or if it needs code that is not trusted. If it `checks_notebook`,
    it also refuses a notebook's definitions that have changed since the training.
    """
    folder.check_experiment()
    content = config_at(folder, step)
    named = content.pop("callbacks", None)
    with own_source(folder):
        experiment = _from_json(content, folder.path)
        check_digests(own_parts(experiment) if checks_notebook else (), folder.source)
        if callbacks and named:
            experiment = replace(experiment, callbacks=_found_callbacks(named, folder))
    standing = tuple(name for name in experiment.run.accept if name not in EVENTS)
    return replace(experiment, run=replace(experiment.run, accept=standing))


def _from_json(content: dict[str, Any], folder: Path) -> Experiment:
    """Returns an experiment whose arrays are in `folder`, and imports the user's parts."""
    readers: Readers = {InMemory: functools.partial(InMemory.from_json, folder=folder)}
    finder = find if has_own_parts(content) else None
    return from_json(Experiment, content, "experiment", finder, readers)


@contextlib.contextmanager
def experiment_in(config: Path) -> Iterator[Experiment]:
    """Returns the experiment of a config. For the config.json of a run, it has no directory, and
    the run's own code is imported as long as the context lasts."""
    if config.name != "config.json" or not is_file(config):
        yield Experiment.load(config)
        return
    folder = RunFolder.existing(config.parent)
    if folder.earlier_configs() or Parent.read(folder.path).takes == "state":
        inform(
            f"{folder.path} is a branch, or a resume has changed its settings: this run has its "
            "last settings from step 0, so it has other losses"
        )
    report_retired(folder, max(complete_steps(folder.checkpoints), default=0))
    with own_source(folder, for_training=True):
        saved = with_lost_callback(saved_experiment(folder), folder)
        yield with_lost_data(saved, folder).replace(directory=None)


def config_at(folder: RunFolder, step: int | None) -> dict[str, Any]:
    """Returns the settings with which a run has trained the checkpoint of `step` (None: those with
    which it continues)."""
    config = folder.read("config")
    later = [] if step is None else [e for e in folder.earlier_configs() if step < e["before"]]
    return with_past_settings(config, later[0]["config"]) if later else config


def context_at(folder: RunFolder, step: int | None) -> int | None:
    """Returns the `--data.context` of `config_at`, or None if the run is no language model on our
    data. data.json and schema.json may have that of another step: a resume can change it."""
    data = config_at(folder, step).get("data", {})
    is_text = data.get("type") in ("TextConfig", "TokensConfig", "ChatConfig", "PreferenceConfig")
    return data.get("context") if is_text else None


def lost_callback(record: formats.Json) -> None:
    """Stands for the callbacks of a run that cannot be imported, unless the user states others."""


def with_lost_callback(saved: Experiment, run: RunFolder, step: int | None = None) -> Experiment:
    """Returns the `saved_experiment` of a `run` at `step`, which shows if it lacks a callback."""
    stored = config_at(run, step).get("callbacks")
    if not isinstance(stored, list) or len(stored) == len(saved.callbacks):
        return saved
    return replace(saved, callbacks=(*saved.callbacks, lost_callback))


def _found_callbacks(named: Any, folder: RunFolder) -> tuple[Any, ...]:
    found: tuple[Any, ...] = ()
    for callback in named if isinstance(named, list) else [named]:
        try:
            check_trust(folder)
            found += from_json(field_types(Experiment)["callbacks"], [callback], "callbacks", find)
        except UserError as error:
            inform_once(f"a callback of {folder.path} is left out: {error}")
    return found


@contextlib.contextmanager
def own_source(folder: RunFolder, for_training: bool = False) -> Iterator[None]:
    """Imports the user's own modules from the copy in a run folder, as long as the context lasts.

    Raises UserError if that code is not trusted. Callbacks count only `for_training`.
    """
    configs = [folder.read("config"), *(entry["config"] for entry in folder.earlier_configs())]
    is_needed = for_training or has_own_parts([config | {"callbacks": []} for config in configs])
    files: tuple[SourceFile, ...] = ()
    # Training signs all code of the folder, also what it does not import.
    if has_own_parts(configs) or (for_training and code_of(folder)):
        with contextlib.nullcontext() if is_needed else contextlib.suppress(UserError):
            check_trust(folder)
            files = read_source(folder.source)
    with importable(files, folder.source, inform_once):
        yield


def with_own_source[**Parameters, Result](
    function: Callable[Parameters, Result],
) -> Callable[Parameters, Result]:
    """Runs a function of a run folder, its first argument, in the context `own_source`.

    So functions can import modules when they are called.
    """

    @functools.wraps(function)
    def run(*arguments: Parameters.args, **options: Parameters.kwargs) -> Result:
        path: Any = arguments[0] if arguments else options["path"]
        with own_source(RunFolder.existing(path)):
            return function(*arguments, **options)

    return run


def restore_virtual_devices(path: Path) -> None:
    """Divides the CPU into as many devices as it had in the run, so that all losses stay the same.

    Call it before JAX is first used. The run continues on GPUs or TPUs if its mesh fits them.
    """
    environment: dict[str, Any] = {}
    with contextlib.suppress(UserError):  # whoever resumes the run will get this error
        environment = read_json(working_folder(path) / "environment.json")
    devices, processes = environment.get("devices"), environment.get("processes")
    is_set = "xla_force_host_platform_device_count" in os.environ.get("XLA_FLAGS", "")
    if environment.get("backend") != "cpu" or is_set:
        return
    if isinstance(devices, int) and isinstance(processes, int) and devices > processes > 0:
        create_virtual_devices(devices // processes)


def check_data(data: object) -> None:
    """Raises UserError unless the argument `data` of a command is None or a config of data."""
    if data is not None and not hasattr(normalized(field_types(Experiment)["data"], data), "load"):
        raise UserError(
            f"`data` is {data!r:.60}, but must be a config of data, such as ArraysConfig(...): to "
            'change one of its settings, write {"data.batch": 16} after the run'
        )


def with_data(experiment: Experiment, data: DataConfig | None) -> Experiment:
    """Returns `experiment` with other `data` (None: its own). They keep the schema of the run,
    unless they state one, and the way in which an earlier version split its files."""
    if data is None:
        return experiment
    for name, value in formats.FILES_OF_FORMAT_5.items():
        if getattr(experiment.data, name, None) == value and type(data) is type(experiment.data):
            data = replace(data, **{name: value})  # type: ignore[type-var]
    if takes_schema(data) and takes_schema(experiment.data) and stated_schema(data) == Schema():
        data = with_schema(data, stated_schema(experiment.data))
    return replace(experiment, data=data)


def identity_of_experiment(experiment: Experiment, reads_data: bool = True) -> Identity:
    """Returns the identity of an experiment, to compare with `identity_of_run(as_given=True)`.

    It needs no devices. Without `reads_data`, the digest of the data is unknown.
    """
    experiment = with_absolute_paths(experiment)
    data = load_data(experiment.data).digest if reads_data else ""
    return Identity.of(experiment.to_json(), _code_of(experiment), data)


def _code_of(experiment: Experiment) -> str:
    return code_digest(replace(experiment, callbacks=(), on_evaluation=None))


def save_experiment(
    experiment: Experiment, folder: RunFolder, given: Experiment | None = None
) -> None:
    """Writes config.json, after the arrays in it, and a copy of the user's files that define the
    parts of `experiment`. It was prepared from the `given` one.

    If there are any such files, other users lose the right to change them.
    """
    _save_weights(experiment, folder)
    _save_data(experiment, folder)
    missing = lost_fields(experiment)
    if missing and not exists(folder.source / CONFIG_FILE):
        log(
            f"the run folder does not keep the data in `{'`, `'.join(missing)}`: to resume this "
            "run, give them again, with research.resume(folder, data=...)"
        )
    files = with_loaded(source_of(experiment))
    _report_lost_parts(experiment, {file.module for file in files})
    if folder.earlier_configs():  # their checkpoints may need other files
        files = tuple({file.path: file for file in (*read_source(folder.source), *files)}.values())
    write_source(files, folder.source)
    write_digests(own_parts(replace(experiment, callbacks=())), folder.source)
    config, as_given = experiment.to_json(), given and with_absolute_paths(given).to_json()
    record_identity(folder, _code_of(experiment), config, as_given)
    approve_code(folder, config)
    folder.write("config", config)
    if code_of(folder):
        protect_code(folder)


def complete_source(folder: RunFolder) -> None:
    """Adds the user's modules to the copy that were loaded since it was written, such as in the
    first step or evaluation. Warns if it cannot."""
    with errors_as_warnings(f"{folder.source} may lack a module"):
        if len(files := with_loaded(kept := read_source(folder.source))) > len(kept):
            write_source(files, folder.source)
            approve_code(folder)
            protect_code(folder)


def save_changes(saved: Experiment, experiment: Experiment, folder: RunFolder, step: int) -> None:
    """Stores the `experiment` with which a run continues after `step`. The steps up to there keep
    the `saved` one."""
    folder.end_history(step)
    if experiment != saved:
        if step or complete_steps(folder.checkpoints):  # or nothing has these settings
            folder.keep_config(saved.to_json(), step)
        save_experiment(experiment, folder)
        _save_context(folder)


def _save_context(folder: RunFolder) -> None:
    """Writes the length of the sequences with which a run continues into data.json."""
    if (context := context_at(folder, None)) is None:
        return
    data = folder.read("data")
    if (stored := Specification.from_json(data)).shape != (context,):
        folder.write("data", data | stored.with_context(context).to_json())


class SentExperiment:
    """An experiment for another process, with the user's files that define its parts."""

    def __init__(self, experiment: Experiment, folder: RunFolder, *others: Experiment | None):
        """The run folder gets the arrays that exist only in memory. `others` add their files."""
        _save_weights(experiment, folder)
        _save_data(experiment, folder)
        self._content, self._files = (
            experiment.to_json(),
            with_loaded(source_of((experiment, *others))),
        )
        self._folder, self._is_trusted = folder.path.absolute(), Trust.is_given
        self._imports: contextlib.ExitStack | None = None

    def load(self, content: dict[str, Any] | None = None) -> Experiment:
        """Returns the experiment, or another one with this `content`. This process imports the
        user's modules from their copy as long as this object exists, and takes over `--trust`."""
        Trust.is_given |= self._is_trusted
        if self._imports is None:
            self._imports = contextlib.ExitStack()
            self._imports.enter_context(importable(self._files, self._folder / "source"))
        return _from_json(content or self._content, self._folder)


def _report_lost_parts(experiment: Experiment, modules: set[str]) -> None:
    """Says which of the user's classes and functions cannot be found later. `modules` are kept."""
    for part in own_parts(replace(experiment, callbacks=())):
        module, _, name = import_path(part).partition(":")
        if "<" in name:
            log(
                f"`{name}` is a lambda or inside of a function, so this run cannot be resumed or "
                "evaluated: define it at the top level of a file to change this"
            )
        elif module == module_name("__main__") and module not in modules:
            log(
                f"`{name}` is defined in a notebook, so this run can only be resumed and "
                "evaluated where that cell has run: define it in a file to change this"
            )


def report_changes(folder: RunFolder) -> None:
    """Says which of the user's files have changed since the run began."""
    changed = [file.original for file in read_source(folder.source) if file.has_changed()]
    if changed:
        log(
            f"{', '.join(changed)} changed since this run began: it continues with the copy in "
            f"{folder.source}"
        )


def needs_trust(experiment: Experiment) -> bool:
    """Returns whether a run of `experiment` executes the user's code when it is resumed."""
    return has_own_parts(experiment.to_json()) or bool(lost_fields(experiment))


def _save_weights(experiment: Experiment, folder: RunFolder) -> None:
    """Writes the arrays that `from_loss` got for the model, and for the base model of its μP."""
    for model in (experiment.model, experiment.mup.base_model):
        if model is not None:
            save_arrays(model, folder.path)


def _save_data(experiment: Experiment, folder: RunFolder) -> None:
    """Writes the arrays of the data. Of private records, a run has only the digests."""
    hold_transform(experiment.data)
    if reads_private_data(experiment):
        hold_arrays(experiment.data)
    else:
        save_arrays(experiment.data, folder.path)


def reads_private_data(experiment: Experiment) -> bool:
    """Returns whether an experiment has differential privacy, or is a part of PATE."""
    distillation = experiment.distillation
    has_noisy_labels = distillation is not None and distillation.uses_secret
    return has_noisy_labels or experiment.algorithm.privacy_needs() != "none"


def lost_fields(experiment: Experiment) -> dict[str, InMemory]:
    """Returns the fields of the data that a run folder does not keep."""
    data: Any = experiment.data  # a dataclass, which its protocol cannot say
    values = {each.name: getattr(data, each.name) for each in fields(data)}
    in_memory = {name: value for name, value in values.items() if isinstance(value, InMemory)}
    if in_memory and reads_private_data(experiment):
        return in_memory
    return {name: value for name, value in in_memory.items() if not value.is_kept}


def remember_config(folder: RunFolder, experiment: Experiment, config: Path | None) -> None:
    """Records the `config` of a new run, if its data have to come from there again."""
    if config is not None and config.name == "config.json":  # of the run that this one repeats
        path = read_json(config.parent / "source" / CONFIG_FILE).get("path")
        config = path and Path(path)
    if config is not None and lost_fields(experiment):
        folder.source.mkdir(exist_ok=True)
        content = {"path": str(find_config(config).absolute())}
        write_atomically(folder.source / CONFIG_FILE, json.dumps(content) + "\n")


def with_data_of(experiment: Experiment, config: Path) -> Experiment:
    """Returns `experiment` with the data from `config` that its run folder does not keep."""
    if not (lost := lost_fields(experiment)):
        return experiment
    given, data = Experiment.load(config).data, experiment.data
    found = {name: getattr(given, name, value) for name, value in lost.items()}
    return replace(experiment, data=replace(data, **found))  # type: ignore[type-var]


def with_lost_data(experiment: Experiment, folder: RunFolder) -> Experiment:
    """Returns a run's `experiment` with the data that are neither in its folder nor in memory.

    Raises UserError if their config is gone, or if its path is not trusted.
    """
    record = folder.source / CONFIG_FILE
    if not exists(record) or all(map(_is_in_memory, lost_fields(experiment).values())):
        return experiment
    check_trust(folder)
    config = Path(str(read_json(record)["path"]))
    if not is_file(config):
        raise UserError(
            f"the data of this run come from {config}, which is missing: bring it back, or write "
            f"its new path into {record} and add --trust"
        )
    return with_data_of(experiment, config)


def resume_command(folder: RunFolder, experiment: Experiment) -> str:
    """Returns what continues a run: a command, or Python code if only a program has its data."""
    if lost_fields(experiment) and not exists(folder.source / CONFIG_FILE):
        return f"research.resume({folder.place!r}, data=...)"
    return f"research resume {shlex.quote(folder.place)}"


def _is_in_memory(data: InMemory) -> bool:
    try:
        _ = data.value
    except UserError:
        return False
    return True


SCHEMA = "schema.json"


def stored_schema(folder: RunFolder, step: int | None = None) -> Schema:
    """Returns the schema of a run at `step` (None: that with which it continues). Raises UserError
    if it has none, and its data are gone."""
    if exists(folder.path / SCHEMA):
        schema = Schema.read(folder.path / SCHEMA)
        if isinstance(schema.inputs, TokenInputs) and (context := context_at(folder, step)):
            return replace(schema, inputs=replace(schema.inputs, context=context))
        return schema
    with own_source(folder):
        experiment = saved_experiment(folder)
        try:
            data = experiment.algorithm.prepare_data(
                load_data(experiment.data), experiment.run.seed
            )
            data.check_unchanged(functools.partial(read_with_digest, folder), str(folder.path))
            check_fits_model(folder, data)
        except (UserError, OSError) as error:
            raise UserError(
                f"{folder.path} has no {SCHEMA}, because an earlier version began it, and its "
                f"schema can only be rebuilt from its training data: {error}"
            ) from None
    assert data.schema is not None
    return data.schema


def fits_model(folder: RunFolder, data: Dataset) -> bool:
    """Returns whether `data` have the numbers of inputs and outputs of a run's model."""
    stored = Specification.from_json(folder.read("data"))
    has_same_inputs = data.tokenizer is not None or stored.shape == data.specification.shape
    return has_same_inputs and stored.outputs == data.specification.outputs


def check_fits_model(folder: RunFolder, data: Dataset) -> None:
    """Raises UserError unless today's readers give a run's model the inputs that it knows."""
    if not fits_model(folder, data):
        raise UserError(
            f"today's readers find other columns or classes in {data.name} than {folder.path} has "
            "trained with: name the earlier ones with --data.inputs or --data.categories in "
            "`research branch`"
        )
