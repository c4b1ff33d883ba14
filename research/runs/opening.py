"""Opens a new, resumed or branched run: locks its folder, checks it, and only then records it.

`train`, a `Stepper`, Ray and elastic launches all come through `opened`. So they refuse the same
mistakes, and leave the same files. A branch copies a step of its parent into a new folder, and
resumes the copy (see `branches`). The locks are those of `research.run_folder.opening`.
"""

import contextlib
import os
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from research.base import formats
from research.base.configuration import check_storable
from research.base.file_status import exists
from research.base.meanings import TRAINING
from research.base.paths import is_address
from research.base.plain_text import listed
from research.base.user_code.modules import is_installed
from research.base.user_code.source import source_of
from research.data import DataConfig, Dataset
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.consistency import check_hosts, check_same_run
from research.hosts.group.log import inform, log, print_summary, spinner
from research.hosts.group.processes import (
    barrier,
    broadcast_from_process_0,
    is_first,
    on_process_0,
)
from research.models.huggingface import find_model
from research.parallel.kernels.choices import KernelChoices
from research.privacy.origins import Origin
from research.privacy.secret_file import load_secret
from research.pytorch.hub.configs import ConvertedConfig
from research.run_folder.opening import (
    announce,
    created,
    locked,
    newest_folder,
    restore_threads,
)
from research.run_folder.storage.environment import environment, record_repository
from research.run_folder.storage.folder import (
    BRANCHING,
    RunFolder,
    Segment,
    complete_steps,
    create_default_folder,
)
from research.run_folder.storage.logs.kept_steps import Criterion, Evaluated
from research.run_folder.storage.private_runs import close_run
from research.run_folder.storage.remote_runs import (
    address_in,
    fetch_checkpoint,
    share,
    working_folder,
)
from research.run_folder.storage.risk_records import accepting_in
from research.run_folder.storage.saving.remote_checkpoints import gather_checkpoints
from research.runs.branches import (
    Fork,
    adopt,
    branched,
    default_place,
    parent_of_weights,
    with_parents_encoding,
    with_privacy_of_branch,
)
from research.runs.migrations.changed_examples import (
    accept_other_examples,
    record_other_unit,
    why_other_examples,
    with_stored_encoding,
)
from research.runs.migrations.earlier_behavior import check_server_state, report_retired, take_over
from research.runs.origins.gathering import gather_origins
from research.runs.pages.run_page import changed_options
from research.runs.planning.inspect import check_measurements
from research.runs.preparation.autotune import autotune
from research.runs.preparation.chosen_plan import as_new_run, changed_by
from research.runs.preparation.consumed import Consumed, with_budget
from research.runs.preparation.evaluated import (
    evaluated_digests,
    evaluation_settings,
)
from research.runs.preparation.initial_weights import check_initial_layers
from research.runs.preparation.kernels import choose_kernels, record_kernels
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.preparation.pretrained_inputs import check_tokenizer, with_fixed_start
from research.runs.preparation.privacy_faults import check_influence
from research.runs.preparation.privacy_guarantee import check_guarantee, violations_of_new_run
from research.runs.preparation.privacy_releases import with_noise_for_rest
from research.runs.preparation.private_schema import (
    check_no_rare_classes,
)
from research.runs.preparation.refused_changes import (
    check_changed_types,
    check_held_out,
    check_same_examples,
    check_same_frozen,
    frozen_checksum,
    has_same_data,
    without_lost_callback,
)
from research.runs.preparation.saved_experiment import (
    check_data,
    own_source,
    reads_private_data,
    remember_config,
    report_changes,
    save_changes,
    save_experiment,
    saved_experiment,
    with_data,
    with_lost_callback,
    with_lost_data,
)
from research.runs.preparation.setup import RunSetup, check_trainable, choose_dispatch
from research.runs.preparation.summary import print_changes, report_higher_rate
from research.runs.preparation.wrong_results import (
    check_evaluation,
    check_held_out_copies,
    check_ignored_label,
    check_members_differ,
    check_private_estimates,
    check_repeated_examples,
    check_stream,
    check_weights_of_loss,
)
from research.runs.results.load import Run, forget
from research.runs.storage.origin_list import write_origins
from research.runs.storage.parent import Parent
from research.runs.storage.provenance import Identity
from research.runs.storage.setting_changes import meaning_of


class New(NamedTuple):
    """A request for a new run. The fields are the arguments of `train`."""

    experiment: Experiment
    name: str = "run"
    config: Path | None = None


class Continued(NamedTuple):
    """A request to resume a run. With a `fork` or another directory, it begins a branch."""

    path: Path | str
    change: Callable[[Experiment], Experiment]
    data: DataConfig | None = None
    fork: Fork | None = None
    is_repeated: bool = False
    """Whether this repeats the command that began the run, which leaves a finished run alone."""
    only_reads: bool = False
    """Whether the `fork` stays in memory, as that of a Stepper. Nothing is locked or copied."""


@dataclass
class Opening:
    """A run whose folder is locked."""

    folder: RunFolder
    given: Experiment
    """The settings that the user asks for."""
    saved: Experiment | None = None
    """The settings that the folder has (None: the run is new)."""
    parent: Path | None = None
    """The run of which this one is a new branch."""
    config: Path | None = None
    data: DataConfig | None = None
    is_repeated: bool = False
    current_folder: Path = Path()
    launch: dict[str, Any] = field(default_factory=dict)
    """Entries of `environment.json` that only a launcher knows."""
    only_reads: bool = False
    step: int | None = None
    """The checkpoint of a request that only reads (None: the newest)."""
    kernels: KernelChoices = field(default_factory=KernelChoices)
    """The decisions with which the run continues."""
    evaluated: dict[str, str] = field(default_factory=dict)
    """The digests of the examples on which it evaluates from now on."""
    has_same_evaluation: bool = True
    """Whether the settings that choose these examples are the saved ones."""
    tasks_started_in: str | None = None
    """The current folder of the start that was given `run.task_folder` (None: this one)."""
    _other_examples: Dataset | None = None
    """The data, if today's readers give a run of an earlier release other examples."""

    def prepare(self, prepare: Callable[..., RunSetup]) -> RunSetup:
        """Returns the setup after all checks that need no state. Records a new run or branch."""
        if self.saved is not None:
            setup = self._prepare_to_continue(self.saved, prepare)
            if not self.only_reads:
                self._close_if_private(setup)
            return setup
        setup = new_setup(without_lost_callback(self.given, 0), prepare)
        check_members_differ(setup)  # not for a Stepper, whose user may give other batches
        if self.config is not None and self.config.name == "config.json":
            _check_repeated_data(setup, RunFolder(self.config.parent))
        parent = parent_of_weights(setup) if is_first() else Parent()
        origins = gather_origins(self.given, setup) if is_first() else []
        check_guarantee(violations_of_new_run(setup, origins), setup.experiment)
        self.record_new(setup, parent, origins)
        if self.config is not None and jax.process_count() == 1 and not self.launch:
            again = f"`research resume {shlex.quote(str(self.given.run.directory))}`"
            print_summary(to_stop=f"Ctrl-C or `kill -9 {os.getpid()}`, and continue with {again}")
        return setup

    def _close_if_private(self, setup: RunSetup) -> None:
        if setup.needs_secret or reads_private_data(setup.experiment):
            close_run(self.folder)  # on every host, because each may have its own copy

    def _prepare_to_continue(self, saved: Experiment, prepare: Callable[..., RunSetup]) -> RunSetup:
        folder, changed, parent, data = self.folder, self.given, self.parent, self.data
        is_other_data = data is not None or not has_same_data(saved, changed)
        step = self.step or max(complete_steps(folder.checkpoints), default=0)
        changed = with_budget(with_lost_data(with_data(changed, data), folder), saved, folder, step)
        changed = without_lost_callback(changed, step)
        # A branch with other data or another algorithm is free to have other examples.
        is_unchecked = parent is not None and (
            is_other_data or saved.algorithm != changed.algorithm
        )
        with spinner("reading data"):
            if is_unchecked:
                may_differ = is_other_data or bool(folder.retired_in_config())
                changed = with_parents_encoding(folder, saved, changed, may_differ)
            prepare = partial(prepare, secret=load_secret(folder))
            setup = prepare(changed)
            if not is_unchecked and (cause := why_other_examples(folder, saved, setup)):
                accept_other_examples(cause, setup)
                setup = with_stored_encoding(folder, saved, changed, prepare)
                self._other_examples = setup.data
        if saved.run.task_folder and saved.run.task_folder == setup.experiment.run.task_folder:
            self.tasks_started_in = folder.read("environment").get("tasks_started_in")
            with spinner("reading tasks"):
                setup.tasks(self.tasks_started_in)
        choose_kernels(setup, folder)
        self.kernels = setup.kernels
        if parent is not None:
            setup = with_privacy_of_branch(setup, folder, saved, changed)
        setup = _checked(with_noise_for_rest(setup, saved, changed, folder), saved)
        experiment = setup.experiment
        if not is_unchecked and self._other_examples is None:
            check_same_examples(saved, experiment, setup.data, folder, parent or folder.path)
        check_held_out(saved.data, experiment.data, setup.data, folder)
        check_same_frozen(setup, folder)
        check_server_state(folder, saved)
        check_storable(experiment.to_json(), "experiment")
        self.evaluated = evaluated_digests(setup)
        self.has_same_evaluation = evaluation_settings(saved) == evaluation_settings(experiment)
        print_changes(saved, experiment)
        report_retired(folder, step)
        if self._other_examples is not None and setup.training.account is not None:
            record_other_unit(folder)
        report_higher_rate(saved, experiment, step)
        if parent is not None:
            self.saved = adopt(setup, folder, saved)
            # A branch that is killed from now on must not resume with the settings of its parent.
            if is_first() and not formats.needs_number(folder.format):
                self._record_changes(experiment, Parent.read(folder.path).step or 0)
            barrier("run folder")
        return setup

    def move_data(self, setup: RunSetup, step: int) -> Consumed:
        """Lets the batches continue after `step`, and returns what the run consumes."""
        if (saved := self.saved) is None:
            return Consumed.planned(setup.experiment, setup)
        run = setup.experiment.run
        if with_budget(setup.experiment, saved, self.folder, step).run.steps != run.steps:
            raise UserError(
                f"--run.{'tokens' if run.tokens else 'examples'} was counted from another step "
                f"than {step}, where the run continues with other batches: give --run.steps"
            )
        stored = Consumed.read(self.folder, saved)
        for after, _ in (skip for skip in stored.skips if skip[0] > step):
            inform(f"from step {step}, this run no longer skips the batches after step {after}")
        (consumed := stored.continued(setup, saved, step)).move_data(setup, step)
        return consumed

    def changes_training(self, experiment: Experiment) -> bool:
        """Returns whether a resume computes its steps otherwise than before. More steps and other
        devices do not count, and neither does a new branch, whose parent has the old state."""
        if self.saved is None or self.parent is not None:
            return False
        old, new = (Identity.of(each.to_json(), "", "") for each in (self.saved, experiment))
        return any(meaning_of(name) is TRAINING for name in new.differences(old))

    def check_unchanged(self, experiment: Experiment, step: int) -> None:
        """Raises UserError if a run without a step left is asked for another training."""
        if self.saved is None or not self.changes_training(experiment):
            return
        changes = [
            f"{option} {value}"
            for option, value, _ in changed_options(self.given, self.saved)
            if meaning_of(option[2:].replace("-", "_")) is TRAINING
            and option != "--optimizer.microbatches"  # they follow the devices of a job
        ]
        if changes:
            raise UserError(
                f"{listed(changes, 4)} would have no effect, since this run is finished at step "
                f"{step}: add a larger --run.steps, or start a new run"
            )

    def record_new(
        self,
        setup: RunSetup,
        parent: Parent,
        origins: list[Origin],
        consumed: Consumed | None = None,
    ) -> None:
        """Makes the folder a run. All processes call it, and process 0 knows where it starts."""
        check_storable(setup.experiment.to_json(), "experiment")
        folder, place = self.folder, str(self.given.run.directory)
        checksum = frozen_checksum(setup)
        self._close_if_private(setup)
        if is_first():
            for file, content in setup.data.files().items():
                folder.write(file, content)
            if checksum is not None:
                folder.write("frozen", {"checksum": checksum})
            start = {"evaluated": Evaluated(0, evaluated_digests(setup))._asdict()}
            folder.write("environment", self._environment(setup.experiment) | start)
            record_kernels(setup.kernels, folder)
            parent.write(folder.path)
            write_origins(folder.path, origins)
            (consumed or Consumed.planned(setup.experiment, setup)).write(folder)
            announce(folder, place)
            remember_config(folder, setup.experiment, self.config)
            # config.json comes last, because it makes the folder a run. All settings are resolved.
            save_experiment(setup.experiment, folder, self.given)
        barrier("run folder")
        if is_address(place):
            share(folder.path, place)

    def record_start(
        self,
        experiment: Experiment,
        consumed: Consumed,
        step: int,
        repeats_evaluation: bool = False,
    ) -> None:
        """Records that the run continues after `step`. Process 0 calls it when the state is
        restored and the step is compiled, so a change that fails there is not stored."""
        if self.saved is not None:
            record_kernels(self.kernels, self.folder)
            first_evaluated = step if repeats_evaluation else step + 1
            if self.has_same_evaluation and not Evaluated.read(self.folder):  # up to 0.9
                first_evaluated = 0
            start = {
                "segment": Segment.new(step)._asdict(),
                "evaluated": Evaluated(first_evaluated, self.evaluated)._asdict(),
            }
            self.folder.add_environment(self._environment(experiment) | start)
            consumed.write(self.folder)
            self._record_changes(experiment, step)

    def _record_changes(self, experiment: Experiment, step: int) -> None:
        assert self.saved is not None
        if self._other_examples is not None:
            for file, content in self._other_examples.files().items():
                self.folder.write(file, content)
            self._other_examples = None
        take_over(self.folder, self.saved, step)
        save_changes(self.saved, experiment, self.folder, step)
        (self.folder.path / BRANCHING).unlink(missing_ok=True)
        self.saved = experiment

    def _environment(self, experiment: Experiment) -> dict[str, Any]:
        """Returns the environment. That of a new run has the repository of the user's code."""
        found = formats.RUN.numbered(environment(experiment.run.seed) | self.launch)
        if experiment.run.task_folder is not None:
            found["tasks_started_in"] = self.tasks_started_in or str(self.current_folder.absolute())
        config = self.config
        if self.saved is not None and self.parent is None:
            return found
        files = [Path(file.original) for file in source_of(experiment)]
        files += [config.absolute()] if config is not None and config.suffix == ".py" else []
        places = [file.parent for file in files if not is_installed(str(file))]
        places.append(self.current_folder)
        return found | {"repository": record_repository(self.folder, places)}


@contextlib.contextmanager
def opened(
    request: New | Continued, check: Callable[[Path | None], None] = check_hosts
) -> Iterator[Opening]:
    """Locks the folder of a run, and imports the run's own code, as long as the context lasts.

    A new folder is removed again if the run is refused. `check` gets the folder if all hosts have
    to share it. Nothing else here opens JAX's devices: a launcher must not hold them.
    """
    locking = _new(request, check) if isinstance(request, New) else _continued(request, check)
    with locking as opening, accepting_in(opening.folder.path, opening.given.run.accept):
        yield opening


# Checks -------------------------------------------------------------------------------------------


def check_same_experiment(experiment: Experiment) -> None:
    """Raises UserError if the processes of a script were given different runs."""
    parts = {name: getattr(experiment, name) for name in ("model", "optimizer", "algorithm")}
    check_same_run(seed=experiment.run.seed, **parts)


def _checked(setup: RunSetup, saved: Experiment | None = None) -> RunSetup:
    """Returns `setup` with its fastest schedule. Raises UserError for what no run may do."""
    Criterion.of(setup.experiment.run.keep_best)
    check_measurements(setup)
    check_stream(setup)
    for task in setup.tasks():
        is_new = saved is None or task.name not in saved.run.tasks  # or each scoring warns
        if is_new and setup.data.tokenizer is not None:
            task.check_characters(setup.data.tokenizer)
    with spinner("measuring schedules"):
        return autotune(setup, log)


def new_setup(experiment: Experiment, prepare: Callable[..., RunSetup]) -> RunSetup:
    """Returns the setup of a new run. It also refuses what only a stored run may continue with."""
    choose_dispatch(experiment.run.initialize_from)
    if experiment.run.consumed:  # by the run from which these settings come
        experiment = experiment.replace({"run.consumed": ()})
    with spinner("reading data"):
        setup = prepare(as_new_run(with_fixed_start(experiment)))
    choose_kernels(setup)
    check_no_rare_classes(setup.data)
    check_model_and_loss(setup)
    setup.training.check_new_run()
    setup = _checked(setup)
    _ = setup.training.batches  # raises UserError if the data is too small
    if (place := setup.experiment.run.initialize_from) is not None:
        check_tokenizer(place, setup.data)
        single = setup.training.engine.single
        check_initial_layers(setup.experiment, single, setup.given_weights())
        model = setup.experiment.model
        if isinstance(model, ConvertedConfig) and is_hugging_face(place):
            architecture = model.architecture(single.built.specification)
            on_process_0(lambda: architecture.compare(find_model(place)))
    check_repeated_examples(setup)
    check_examples(setup)
    return setup


def check_model_and_loss(setup: RunSetup) -> None:
    """Raises UserError if a new run, or a site of a federation, would minimize another loss than
    its user has meant."""
    check_trainable(setup.training, setup.experiment.algorithm)
    check_evaluation(setup)
    check_ignored_label(setup)
    check_weights_of_loss(setup)


def check_examples(setup: RunSetup) -> None:
    """Raises UserError if ε or the scores would be wrong. The server of a federation has no
    examples, so it leaves these checks to its sites."""
    check_influence(setup)
    check_private_estimates(setup)
    check_held_out_copies(setup)


def _check_repeated_data(run_setup: RunSetup, repeated: RunFolder) -> None:
    recorded = repeated.read("data", missing_ok=True)
    digest, data = recorded.get("loaded_digest", recorded.get("digest")), run_setup.data
    if digest not in (None, data.loaded_digest) and not data.has_digest(digest):
        inform(f"the data {data.name} are not those of {repeated.path}, so the losses will differ")


# The folder ---------------------------------------------------------------------------------------


@contextlib.contextmanager
def _new(request: New, check: Callable[[Path | None], None]) -> Iterator[Opening]:
    directory = request.experiment.run.directory or ""
    if is_first() and not directory:
        directory = str(create_default_folder(request.name))
    of_first = broadcast_from_process_0("run folder", directory)
    if working_folder(of_first) != working_folder(directory) and is_address(of_first):
        raise UserError(f"only process 0 has --run.directory {of_first}: give it to every host")
    directory = directory if is_address(of_first) else of_first
    given = in_directory(request.experiment, directory)
    print_summary(run_folder=working_folder(directory))
    with created(directory) as folder:
        choose_dispatch(given.run.initialize_from)
        check(None if is_address(directory) else folder.path)
        yield Opening(folder, given, config=request.config)


@contextlib.contextmanager
def stored(path: Path | str) -> Iterator[RunFolder]:
    """Yields the newest folder of a run, and imports its own code."""
    folder = newest_folder(path)
    if isinstance(run := folder.read("config").get("run"), dict):  # or it is refused later
        choose_dispatch(run.get("initialize_from"))
    restore_threads(folder)
    with own_source(folder, for_training=True):
        yield folder


@contextlib.contextmanager
def _continued(request: Continued, check: Callable[[Path | None], None]) -> Iterator[Opening]:
    path, change, data, fork, is_repeated, only_reads = request
    check_data(data)
    with stored(path) as folder:
        address, config = address_in(folder.path), folder.read("config")
        if fork is None:
            saved, changed, place = _apply(change, folder)
        else:
            fork = fork.resolved(folder)
            step = fork.step if isinstance(fork.step, int) else None
            following = None if step is None else step + 1
            saved = saved_experiment(folder, following)
            whole = saved if only_reads else with_lost_callback(saved, folder, following)
            changed = changed_by(change, in_directory(whole, None))
            check_changed_types(saved, changed)
            if only_reads:
                report_changes(folder)
                if step is None:
                    fetch_checkpoint(folder.path)
                yield Opening(folder, changed, saved, data=data, only_reads=True, step=step)
                return
            place = changed.run.directory or default_place(folder, fork)
            changed = in_directory(changed, place)
        target = RunFolder(working_folder(place)) if place else folder
        print_summary(run_folder=target.path)
        report_changes(folder)
        if place is not None:

            def end(step: int) -> int:
                return with_budget(with_data(changed, data), saved, folder, step).run.steps

            with branched(folder, target, place, fork or Fork(), end, check):
                yield Opening(target, changed, saved, folder.path, data=data)
            return
        check(None if address else folder.path)
        with locked(folder, address):
            if folder.read("config") != config:  # by the process that held the lock
                saved, changed, _ = _apply(change, folder)
            gather_checkpoints(folder)
            if isinstance(path, Run):
                forget(path)
            yield Opening(folder, changed, saved, data=data, is_repeated=is_repeated)


def _apply(
    change: Callable[[Experiment], Experiment], folder: RunFolder
) -> tuple[Experiment, Experiment, str | None]:
    """Returns a run's experiment before and after `change`, and its new directory, if any."""
    saved, here = saved_experiment(folder), str(folder.path.absolute())
    moved = in_directory(with_lost_callback(saved, folder), here)  # the folder may be elsewhere now
    changed = changed_by(change, moved)
    check_changed_types(saved, changed)
    place = changed.run.directory
    if place and working_folder(place).resolve() != folder.path.resolve():
        # A program may pass the whole experiment of a run to a copy of that run.
        if place != saved.run.directory or not exists(working_folder(place) / "config.json"):
            return saved, changed, place
        inform(f"{place} holds the original of this run, so the copy continues in {folder.path}")
    return saved, in_directory(changed, saved.run.directory), None


def in_directory(experiment: Experiment, directory: str | None) -> Experiment:
    """Returns `experiment` with another `run.directory`."""
    return replace(experiment, run=replace(experiment.run, directory=directory))
