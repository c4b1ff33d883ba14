"""Trains the runs of a list that are missing. `sweep`, `compare` and `reproduce` all do it here.

Each run has a folder with its name. A run that is there is reused or resumed, if it has the planned
identity: the same settings from step 0, and the same code and data.

Several copies of a command can work in one folder, also on several machines, such as the tasks of a
SLURM job array. A copy locks each run while it trains it. The lock ends with its process, and then
another copy resumes the run.

Runs share their compiled programs between seeds and learning rates only with synchronous training,
replicas and clients. The floats of a user's algorithm and loss are shared in every family. Neither
holds in private training, or for clients whose states are on the host, and the second not on
stages. A setting of exactly 0 or 1 needs its own program. So does each value of a whole number, of
`--optimizer.average-decay`, of a float that decides a shape or fills an array of NumPy, and of an
optimizer of objectives that take turns.

`research sweep` starts a new process after a failed run, for another config file, and for each run
of a script or with pretrained weights. Each run imports the modules beside the config anew, so
their global variables start fresh.
"""

import ast
import contextlib
import gc
import hashlib
import itertools
import json
import os
import re
import secrets
import shlex
import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

from research.base import formats
from research.base.configuration import check_storable
from research.base.file_status import exists
from research.base.masking import masked_command
from research.base.meanings import KERNEL
from research.base.paths import expand_home, is_address
from research.errors import (
    INTERRUPTED,
    STOP_STATUSES,
    Diverged,
    Interrupted,
    Preempted,
    RunError,
    UserError,
    in_one_line,
)
from research.experiment import Experiment
from research.hosts.group.locks import Lock, try_lock
from research.hosts.group.processes import count, stay_alone
from research.hosts.launcher.child import Child
from research.hosts.launcher.launch import last_error
from research.hosts.launcher.program import module_command
from research.hosts.launcher.signals import WARNINGS, handled
from research.hosts.system.accelerators import job_environments
from research.run_folder.own_config import SWEPT_RUN, hyperparameters
from research.run_folder.storage.disk_errors import names_in
from research.run_folder.storage.folder import OWN_LOOP, RunFolder, complete_steps, write_atomically
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.logged_run import is_run
from research.run_folder.storage.outcomes import OUTCOME, Outcome
from research.run_folder.storage.private_runs import close
from research.runs.migrations.sweeps import compared_without_identity, with_new_settings
from research.runs.preparation.saved_experiment import (
    identity_of_experiment,
    lost_fields,
    needs_trust,
    reads_private_data,
)
from research.runs.results.compare_runs import compare_runs
from research.runs.results.run_tables import RunGroups
from research.runs.storage.provenance import identity_of_run
from research.runs.storage.setting_changes import meaning_of
from research.runs.storage.table import StoredRun, settings_of
from research.runs.train import resume, train

WAITING_SECONDS = 2.0
"""Time until a copy looks again whether others have finished their runs."""

Variants = Mapping[str, Experiment] | Sequence[Experiment]


def sweep(
    variants: Variants, directory: Path | str = "runs/sweep", seeds: Sequence[int] | None = None
) -> RunGroups:
    """Trains the missing runs of several experiments in this process, and returns their table.

    A run that fails does not end the others: the table has its error, and the next call tries it
    again. Calls in several processes share the work.

    Args:
        variants: the experiments by their names, or a list of them.
        directory: folder for the run folders.
        seeds: seeds for every variant (None: each has its own).

    Returns:
        The table of `compare_runs`, with a row for each variant.

    Raises:
        UserError: if a variant is invalid, or if its folder has a run with another identity.
        Preempted: if a signal has stopped a run. The same call continues it.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> variants = {"slow": experiment, "fast": experiment.replace(learning_rate=0.1)}
        >>> len(research.sweep(variants, "runs/rates"))
        2
    """
    if is_address(directory) or count() > 1:
        raise UserError("a sweep needs a single process, and a folder on a disk of this machine")
    if seeds is not None and not 0 < len(seeds) == len(set(seeds)):
        raise UserError(f"seeds must be one or more different numbers, but are {list(seeds)}")
    folder, jobs = Path(expand_home(str(directory))), {}
    for name, experiment in named(variants).items():
        seeded = {f"{name},seed-{seed}": experiment.replace(seed=int(seed)) for seed in seeds or ()}
        jobs[name] = [Job(folder_name(n), e) for n, e in (seeded or {name: experiment}).items()]
    train_sweep(folder, [job for each in jobs.values() for job in each])
    paths = {name: [folder / job.name for job in each] for name, each in jobs.items()}
    begun = {name: [*filter(is_run, each)] for name, each in paths.items()}
    return compare_runs(begun) if any(begun.values()) else RunGroups()


# At a time limit, submitit requeues only a function that says how it continues.
vars(sweep)["__submitit_checkpoint__"] = lambda *arguments, **options: import_module(
    "submitit.helpers"
).DelayedSubmission(sweep, *arguments, **options)


def named(variants: Variants) -> dict[str, Experiment]:
    """Returns the variants by name. Raises UserError unless they are valid experiments."""
    if isinstance(variants, list | tuple):
        variants = {f"variant-{number}": each for number, each in enumerate(variants, 1)}
    found = variants if isinstance(variants, Mapping) else {}
    if not found or not all(isinstance(each, Experiment) for each in found.values()):
        raise UserError('`variants` must have experiments, as in {"baseline": Experiment(...)}')
    for name, experiment in found.items():
        try:
            experiment.check()
        except UserError as error:
            raise UserError(f"variant {name}: {error}") from None
    return {str(name): experiment for name, experiment in found.items()}


def folder_name(name: str) -> str:
    """Returns a name that is one folder on every file system, and no hidden one."""
    return re.sub(r"[^\w.,+-]+|^\.+", "-", name)


@dataclass(frozen=True)
class PlannedRun:
    """A combination of values, with the options that lead from a config to it."""

    name: str
    options: list[str]


def combinations(options: Iterable[list[str]], needs_several: bool = True) -> list[PlannedRun]:
    """Returns a run for each combination of values.

    Each of `options` has a name and its values, such as `["--run.seed", "0", "1"]`. Values that
    belong together are one text, such as `"64 32"`. Raises UserError if there is nothing to vary,
    and the sweep `needs_several`.
    """
    values: dict[str, list[str]] = {}
    spellings: dict[str, str] = {}  # a script knows only its own one
    for option, *words in options:
        values.setdefault(spellings.setdefault(option.replace("_", "-"), option), []).extend(words)
    for option, words in values.items():
        if not words or len(set(words)) < len(words):
            raise UserError(
                f"{option} {' '.join(words)} must have one or more different values: write values "
                'that belong together in quotes, as in --model.widths "64 64" "32"'
            )
    varied = [option for option, words in values.items() if len(words) > 1]
    if needs_several and not varied:
        raise UserError(
            "a sweep needs an option with several values, such as --optimizer.learning-rate 1e-3 "
            "3e-3, or variants: use `research train` for a single run"
        )
    names = [option.lstrip("-").replace("_", "-") for option in varied]
    lasts = [name.rpartition(".")[-1] for name in names]
    short = {
        option: last if lasts.count(last) == 1 else name
        for option, name, last in zip(varied, names, lasts, strict=True)
    }
    runs = []
    for chosen in itertools.product(*values.values()):
        pairs = dict(zip(values, chosen, strict=True))
        name = ",".join(f"{short[option]}-{pairs[option]}" for option in varied)
        words = [word for option, text in pairs.items() for word in (option, *shlex.split(text))]
        runs.append(PlannedRun(folder_name(name), words))
    return runs


# One run ------------------------------------------------------------------------------------------


class Script(NamedTuple):
    """A user's script that calls `open_run`, with the options of one run."""

    path: str
    words: Sequence[str]
    options: formats.Json
    """The values of these options, by their names."""

    def to_json(self) -> formats.Json:
        """Returns all that decides what the run learns, in the form of its `config.json`."""
        try:
            code = ast.unparse(ast.parse(Path(self.path).read_bytes()))  # without comments
        except SyntaxError as error:
            raise UserError(f"{self.path} is no valid Python ({error}): correct it") from None
        return {
            "type": OWN_LOOP,
            "run": {"steps": 0},
            "config": hyperparameters(self.options, self.path),  # without secrets
            "script": hashlib.sha256(code.encode()).hexdigest()[:8],
            "command": shlex.join(masked_command(self.words)),
        }


class Job[Trained: Experiment | Script](NamedTuple):
    """A run that is needed."""

    name: str
    """Name of its folder."""
    experiment: Trained
    words: Sequence[str] = ()
    """Arguments of `research` that train it in a process of its own."""
    title: str = ""
    """Text that is printed when the run starts (empty: its name)."""


def check_same(
    experiment: Experiment,
    path: Path,
    digests: dict[str, str] | None = None,
    is_recorded: bool = False,
) -> None:
    """Raises UserError if `path` has a run with other settings, code or data than `experiment`.

    `digests` remembers the data that were read for earlier calls. `is_recorded` says that
    `record_settings` has compared the settings.
    """
    if not exists(path / "config.json"):
        return
    digests, data = {} if digests is None else digests, json.dumps(experiment.to_json()["data"])
    stored = identity_of_run(path, as_given=True)
    if exists(path / "identity.json"):
        planned = identity_of_experiment(experiment, reads_data=data not in digests)
        planned = replace(planned, data=digests.setdefault(data, planned.data))
        old, new, names = stored.settings, planned.settings, planned.differences(stored)
    else:
        old, new, names = compared_without_identity(experiment, path, is_recorded)
    for name in names[:1]:
        change = f"settings ({name} was {old.get(name)!r}, and is now {new.get(name)!r})"
        change = f"earlier steps ({stored.history})" if name == "history" else change
        other = {"code": "code of yours", "data digest": "data"}.get(name, change)
        raise UserError(
            f"{path} contains a run with other {other}: remove it, or use another --run.directory"
        )


def state_at(path: Path) -> str:
    """Returns the state of the run in `path`, or an empty text if it has not begun. A run is not
    finished while its last checkpoint is incomplete."""
    if not is_run(path):
        return ""
    run, saved = StoredRun(path), complete_steps(RunFolder(path).checkpoints)
    if run.state == "stopped" and read_json(path / "not_finite.json").get("step") == run.step:
        return "diverged"
    lacks_last = max(saved, default=0) < min(run.step, run.steps)
    is_saving = lacks_last and bool(names_in(run.folder.checkpoints))
    return "stopped" if run.state == "finished" and is_saving else run.state


def train_or_resume(experiment: Experiment, path: Path) -> None:
    """Trains `experiment` in the run folder `path`, or continues its run there."""
    if exists(path / "config.json"):
        data = experiment.data if lost_fields(experiment) else None
        resume(path, {"callbacks": experiment.callbacks} if experiment.callbacks else {}, data)
    else:
        train(replace(experiment, run=replace(experiment.run, directory=str(path))))


def finish(experiment: Experiment, path: Path, may_diverge: bool) -> bool:
    """Takes the run of `experiment` in `path` to its last step. Returns whether it has diverged.

    Raises the errors of `check_same` and of `train`, and RunError if the run stops early.
    """
    experiment.check()
    check_same(experiment, path)
    try:
        if (state := state_at(path)) == "diverged" and may_diverge:
            return True
        if state != "finished":
            train_or_resume(experiment, path)
    except Preempted:
        print("to continue, repeat the command", flush=True)
        raise
    except Diverged as error:
        if not may_diverge:
            raise
        print(f"diverged: {error}", flush=True)
        return True
    if state_at(path) != "finished":
        saved = max(complete_steps(RunFolder(path).checkpoints), default=0)
        raise RunError(
            f"{path} stopped at step {saved} of {experiment.run.steps}: run the same command again "
            "to continue"
        )
    return False


# All runs -----------------------------------------------------------------------------------------


def _say(line: str) -> None:
    print(line, flush=True)


def check_settings(jobs: Sequence[Job]) -> None:
    """Raises UserError for a setting that a run cannot store."""
    for job in jobs:
        check_storable(job.experiment.to_json(), f"{job.name}: experiment")


def claim_missing(
    folder: Path,
    plan: Callable[[], Sequence[Job]],
    is_done: Callable[[Path], bool],
    say: Callable[[str], None] = _say,
    waits: bool = True,
) -> Iterator[tuple[Job, Lock]]:
    """Yields each run that is not done, with its lock. The caller trains it, and closes the lock.

    `plan` returns all runs that are known to be needed, which may become more with each result.
    Runs that others train are left to them. With `waits`, this ends only when they are done too.
    Raises the errors of `check_same`: before anything is trained, for the runs that exist.
    """
    digests: dict[str, str] = {}
    settled, is_waiting, recorded = set(), False, read_json(folder / "sweep.json")

    def is_missing(job: Job) -> bool:
        if isinstance(job.experiment, Experiment):  # `record_settings` compares a script
            check_same(job.experiment, folder / job.name, digests, job.name in recorded)
        if is_done(folder / job.name):
            settled.add(job.name)
        return job.name not in settled

    check_settings(plan())
    for job in plan():
        is_missing(job)
    while (planned := plan()) and (missing := [job for job in planned if job.name not in settled]):
        before = len(settled)
        for job in missing:
            (path := folder / job.name).mkdir(parents=True, exist_ok=True)
            if RunFolder(path).is_in_use(wait=True) or (lock := try_lock(path / ".claim")) is None:
                continue
            with contextlib.ExitStack() as stack:
                stack.enter_context(lock)
                if is_missing(job):
                    number = len(planned) - len(missing) + 1
                    say(f"[{number}/{len(planned)}] {job.title or job.name}")
                    settled.add(job.name)
                    stack.pop_all()
                    yield job, lock
            break
        if len(settled) > before:
            is_waiting = False
        elif not waits:
            say(f"other processes train the last {len(missing)} runs")
            return
        else:
            if not is_waiting:
                say(f"other processes train the last {len(missing)} runs: waiting for them")
            is_waiting = True
            time.sleep(WAITING_SECONDS)


def train_sweep(
    folder: Path, jobs: Sequence[Job], processes: int = 0, devices: Sequence[str] = ()
) -> int:
    """Trains the missing runs of a sweep, and returns the number of those that have failed.

    A run that fails or diverges does not end the others. Runs that had failed before this call are
    tried again, but only once in a job array. Raises Preempted after a signal, when all is saved.

    Args:
        folder: contains the run folders.
        jobs: the runs.
        processes: number of runs at a time, each in another process (0: all in this one).
        devices: options of these processes, such as `--cpu-devices 8`.
    """
    for name, number in Counter(job.name.casefold() for job in jobs).most_common(1):
        if number > 1:
            raise UserError(f"{number} runs would have the folder {name}: give them other names")
    check_settings(jobs)
    stay_alone()  # the tasks of `srun` share the runs
    record_settings(folder, {job.name: job.experiment.to_json() for job in jobs})
    if any(isinstance(each, Experiment) and reads_private_data(each) for _, each, *_ in jobs):
        close(folder)  # it gets their logs and tables
    attempt = os.environ.get("SLURM_ARRAY_JOB_ID") or secrets.token_hex(8)
    earlier = {job.name: read_json(folder / job.name / OUTCOME).get("attempt") for job in jobs}

    def is_done(path: Path) -> bool:
        state, outcome = state_at(path), read_json(path / OUTCOME)
        if state == "finished" and outcome.get("error"):  # which came after its last checkpoint
            state = "failed"
        is_new = outcome.get("attempt") == attempt or outcome.get("attempt") != earlier[path.name]
        was_ended = state == "stopped" and Outcome.read(path).state == "ended"
        has_ended = was_ended or (state == "failed" and is_new)
        if has_ended or state in ("finished", "diverged"):
            _say(f"{path.name}: {state} already")
        return has_ended or state in ("finished", "diverged")

    def end(job: Job, error: str | None) -> None:
        """Keeps the `error` of this attempt, also if the run was killed or could not begin."""
        path = folder / job.name
        state = state_at(path)
        if not (state or error):
            error = "the script has trained no run: let it call `research.open_run`"
        if state != "diverged" and error:
            step = StoredRun(path).step if state else 0
            config = formats.RUN.numbered(job.experiment.to_json())
            Outcome("failed", step, error=error).write(path, attempt=attempt, config=config)
        text = f"failed: {error}"
        if not error or state == "diverged":
            loss = StoredRun(path).evaluation().get("validation_loss")
            text = state + (f", validation loss {loss:.4f}" if loss is not None else "")
        _say(f"{job.name}: {text}")

    def claims() -> Iterator[tuple[Job, Lock]]:
        for job, lock in claim_missing(folder, lambda: jobs, is_done, waits=False):
            (folder / job.name / OUTCOME).unlink(missing_ok=True)
            yield job, lock

    if processes:
        # A run gets the same number of GPUs if the sweep is started again with fewer runs left.
        _in_processes(folder, claims(), min(processes, len(jobs)), devices, end)
    else:
        for job, lock in claims():
            assert isinstance(job.experiment, Experiment)  # a script needs a process
            with lock:
                end(job, _error_of(job.experiment, folder / job.name))
            gc.collect()  # cycles hold the state of the run, also after an error
    return sum(bool(Outcome.read(folder / job.name).error) for job in jobs)


def _error_of(experiment: Experiment, path: Path) -> str | None:
    """Trains a run, and returns its error. That of a signal's handler ends the sweep instead."""
    raised: list[Exception] = []

    def pass_on(number: int) -> None:
        try:
            handlers[number](number, None)
        except Exception as error:
            raised.append(error)
            raise

    try:
        with handled(pass_on, [n for n in WARNINGS if callable(signal.getsignal(n))]) as handlers:
            train_or_resume(experiment, path)
    except Exception as error:
        if raised:
            raise raised[0] from None
        write_atomically(path / "output.txt", traceback.format_exc())
        return str(error) if isinstance(error, UserError | RunError) else in_one_line(error)
    return None


def _can_follow(last: Job, job: Job) -> bool:
    """Returns whether `job` can use the process in which `last` has finished. Another config
    may have left global state there, and pretrained weights change JAX's mode."""
    is_plain = all(
        isinstance(each, Experiment)
        and each.run.initialize_from is None
        and each.run.compilation_cache
        for each in (last.experiment, job.experiment)
    )
    return is_plain and last.words[:2] == job.words[:2]


def _variables_of(job: Job, path: Path) -> dict[str, str]:
    """Returns the variables that lead a script's `open_run` to its folder."""
    if isinstance(job.experiment, Experiment):
        return {}
    directory = str(path.absolute())
    return {"RUN": directory, SWEPT_RUN: json.dumps([directory, job.experiment.options])}


def _in_processes(
    folder: Path,
    claims: Iterator[tuple[Job, Lock]],
    processes: int,
    devices: Sequence[str],
    end: Callable[[Job, str | None], None],
) -> None:
    """Trains the runs in other processes. A process ends with a run that fails."""
    free = job_environments(processes, devices)
    # With the first, a process outlasts an outage. With the second, it asks for more runs.
    own = {"RESEARCH_REQUEUE": "1", "RESEARCH_SWEEP": "1"}
    if "SLURM_STEP_NUM_TASKS" in os.environ:  # the tasks of `srun` are copies, not one run
        own |= {"SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"}
    events: SimpleQueue[tuple[Any, ...]] = SimpleQueue()
    active: dict[Child, tuple[Job, Lock, dict[str, str]]] = {}
    stops: list[int] = []
    dismissed: set[Child] = set()  # their runs have finished, but they still hold their devices
    reused: set[Child] = set()  # they have trained another run before
    waiting: list[tuple[Job, Lock]] = []  # for a new process

    def take() -> tuple[Job, Lock] | None:
        if stops or not (claim := waiting.pop() if waiting else next(claims, None)):
            return None
        (job, lock), path = claim, folder / claim[0].name
        stack.callback(lock.close)
        if job.words[0] == "train" and exists(path / "config.json"):
            job = job._replace(words=["resume", str(path), *devices])
        return job, lock

    def may_work_alone(child: Child) -> bool:
        """Returns whether a user's code has failed before its run began. A library may refuse to
        register a class twice."""
        job = active[child][0]
        assert isinstance(job.experiment, Experiment)  # a script shares no process
        has_failed = child.status in (1, 2) and not stops
        return has_failed and needs_trust(job.experiment) and not is_run(folder / job.name)

    def send(number: int) -> None:
        for child in active:
            child.signal(number)

    def stop(number: int) -> None:
        stops.append(number)
        events.put(("signal", None))

    with contextlib.ExitStack() as stack:
        stack.enter_context(handled(stop))
        lifeline, our_end = os.pipe()
        stack.callback(os.close, lifeline)
        stack.callback(os.close, our_end)
        stack.callback(send, signal.SIGKILL)
        while True:
            while free and (claim := take()):
                (job, lock), environment = claim, free.pop(0)
                command = [*module_command("research"), *job.words]
                variables = environment | own | _variables_of(job, folder / job.name)
                child = Child(command, variables, lifeline, events.put)
                active[child] = job, lock, environment
            if not active:
                break
            kind, child, *rest = events.get()
            if kind == "signal":
                send(signal.SIGTERM)
            elif kind == "report" and "warning" in rest[0] and child in active:
                _say(f"{active[child][0].name}: warning: {rest[0]['warning']}")
            elif kind == "report" and "is_idle" in rest[0] and child in active:
                job, lock, environment = active[child]
                end(job, None)
                lock.close()
                if (claim := take()) and _can_follow(job, claim[0]):
                    active[child] = *claim, environment
                    reused.add(child)
                    child.send_order({"next_command": [*claim[0].words]})
                else:
                    waiting += [claim] if claim else []
                    dismissed.add(child)
                    child.send_order({"next_command": []})
            elif kind == "ended" and child in dismissed:
                free.append(active.pop(child)[2])
            elif kind == "ended" and child in reused and may_work_alone(child):
                job, lock, environment = active.pop(child)
                waiting.append((job, lock))
                free.append(environment)
            elif kind == "ended":
                job, lock, environment = active.pop(child)
                if child.status in STOP_STATUSES or (stops and child.status):
                    stops.append(signal.SIGINT if child.status == INTERRUPTED else signal.SIGTERM)
                    _say(f"{job.name}: stopped")
                elif child.status:
                    write_atomically(folder / job.name / "output.txt", "\n".join(child.tail()))
                    killed = f"signal {-child.status} has killed it"
                    end(job, killed if child.status < 0 else last_error(child.tail()))
                else:
                    end(job, None)
                lock.close()
                free.append(environment)
    if stops:
        kind = Interrupted if signal.SIGINT in stops else Preempted
        raise kind("a signal has stopped this sweep: to continue, repeat the command")


def record_settings(folder: Path, settings: dict[str, dict[str, Any]]) -> None:
    """Writes `sweep.json`, with the planned content of `config.json` for each run.

    Raises UserError if a run without an identity had other settings. That is the run of a script,
    or one of version 0.5 or older.
    """
    path = folder / "sweep.json"
    known = formats.SWEEP.read(read_json(path), path)
    for name, config in settings.items():
        if not exists(folder / name / "config.json"):
            known[name] = config
        elif name in known and not exists(folder / name / "identity.json"):
            old, new = (settings_of(with_new_settings(each)) for each in (known[name], config))
            compared = (key for key in old | new if meaning_of(key) is not KERNEL)
            for key in (key for key in compared if old.get(key) != new.get(key)):
                raise UserError(
                    f"{folder / name} was trained with another {key}: choose another "
                    "--run.directory for this sweep"
                )
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(path, json.dumps(formats.SWEEP.numbered(known), indent=1))
