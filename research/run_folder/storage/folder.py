"""The run folder: the files that describe a run, and those from which it can be resumed.

config.json        the resolved experiment, or the arguments of `open_run`
history.json       the settings of earlier checkpoints, if a resume has changed them
parent.json        the run and the step from which this run starts, if it has a parent
identity.json      the digest of the user's code, and the settings as they were given
uncommitted.patch  the changes of the user's imported modules since their commit, without tokens
format.json        the number of the folder's format
environment.json   each start's versions, devices, git commit, command, `Segment` and `Evaluated`
kernels.json       on accelerators: the kernels that have failed their trial
detours.json       an own loop: the batches that it skips, and the step at which it has branched
plans.json         an own loop: the plans that Reigen has chosen for its losses
next_steps.json    an own loop: digests of the step after each of its newest checkpoints
data.json          name and digest of the data
schema.json        how raw records become inputs, and what the outputs mean
tokenizer.json     the tokenizer, if the data are text
source/            the user's own Python files, if the run needs any
approved.json      the digests of the code that this user has written or approved
step.json          what a training step sends, and its number of tokens or examples
*.png              a sharded run: the placement of its parameters, and the timeline of its stages
metrics.jsonl      one object per logged step
tallies.jsonl      for each save, what the next logged step needs of the steps before it
index.html         a page with curves, settings and state, for a browser
privacy.key        private runs: the keys of their noise; keep it secret
releases.json      private runs: the steps that they have released
checkpoints/       checkpoints in Orbax's format
checkpoints.json   the reason for which each checkpoint is kept
evaluation.json    the results of `research evaluate`
outcome.json       how the run has last ended: its state, its step, and any error
risks.json         the accepted risks that the run has met
goodput.json       the time of the kept steps, and that lost to starts, saves and repeated steps
skipped.jsonl      the batches that were skipped, because their gradient was not finite
consumed.json      the examples and tokens of each step, and the position in the data
frozen.json        a checksum of the frozen weights, if they come from the model's `build`
tasks.json         the results of `research evaluate --tasks`
tensorboard/       events
generations.jsonl  elastic runs: processes and meshes, and why each generation ended
stacks/            several processes: their stack traces, if the run hung

`RunFolder.read` brings a file into the current format.
"""

import contextlib
import errno
import itertools
import json
import os
import secrets
import shlex
import shutil
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from research.base import formats
from research.base.destinations import check_destination
from research.base.durable_files import sync
from research.base.durable_files import write_atomically as write_atomically
from research.base.file_status import exists, is_dir, is_file
from research.base.formats import Json
from research.base.paths import is_address
from research.errors import HoldsRun, RunError, UserError
from research.hosts.group.locks import is_locked, is_replaced, remove_lock, wait_for_lock
from research.hosts.group.log import inform_once, log, warn_of_failure
from research.hosts.group.processes import is_first
from research.migrations.config_of_format_1 import convert_config, is_of_format_1, without_secrets
from research.migrations.retired_settings import RETIRED, Retired, retired_in, without_retired
from research.migrations.run_files import units_from
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.json_files import RESTORE, checking_types, read_json
from research.run_folder.storage.remote_runs import address_in, fetch_run, read_file, working_folder

PEEK_SECONDS = 0.2
"""Time for which a lock is awaited at least, because `is_in_use` holds it for a moment."""

STOPPING_SECONDS = 60.0
"""Time for which the lock of a process is awaited that saves its state and ends."""

STOPPING = " (stopping)"

BRANCHING = ".branching.json"
"""File of a branch that still has its parent's settings. It lists what the folder had before."""

LAUNCH_FINISHED = ".launch-finished"
"""File that tells the late hosts of an elastic launch that its run has finished."""

OWN_LOOP = "OwnLoop"
"""The `type` in the config.json of a user's own loop, with the sections `run` and `config`."""

COMMON_NAMES = (
    "consumed.json",
    "data.json",
    "environment.json",
    "evaluation.json",
    "goodput.json",
    "history.json",
    "identity.json",
    "index.html",
    "metrics.jsonl",
    "outcome.json",
    "placement.png",
    "plans.json",
    "next_steps.json",
    "sample.txt",
    "schema.json",
    "step.json",
    "tasks.json",
    "timeline.png",
    "tokenizer.json",
    "uncommitted.patch",
)
"""Files of a run whose names a user's own files may have too."""

NUMBERED = {
    "data": formats.DATA,
    "tokenizer": formats.TOKENIZER,
    "releases": formats.LEDGER,
    "federation": formats.FEDERATION,
}
"""JSON files that have the number of their own format."""


def create_default_folder(name: str) -> Path:
    """Creates and returns the folder of a run without `--run.directory`.

    Runs that start in the same second get different folders. Raises UserError if it cannot be
    created.
    """
    first = Path("runs", f"{name}-{datetime.now().strftime('%Y%m%d-%H%M%S')}")
    for number in itertools.count(1):
        folder = first if number == 1 else first.with_name(f"{first.name}-{number}")
        with contextlib.suppress(FileExistsError):
            _create(folder, exist_ok=False)
            return folder
    raise AssertionError("unreachable")


def _create(folder: Path, exist_ok: bool) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=exist_ok)
    except OSError as error:
        if not exist_ok and is_dir(folder):
            raise
        raise UserError(
            f"cannot create the run folder {folder} ({error.strerror}): "
            "choose another --run.directory"
        ) from error


def _remove(path: Path) -> None:
    if is_dir(path):
        shutil.rmtree(path)
    else:
        path.unlink()


def complete_steps(checkpoints: Path) -> list[int]:
    """Returns the steps of the complete checkpoints in a folder, in order."""
    return sorted(int(name) for name in disk_errors.names_in(checkpoints) if name.isdecimal())


class Segment(NamedTuple):
    """The steps that one resume trains. A run can pass the same step in several segments."""

    name: str
    """Random identifier."""
    after: int
    """Step of the state that it continues. It abandons the later steps of earlier segments."""

    @classmethod
    def new(cls, after: int) -> "Segment":
        return cls(secrets.token_hex(8), after)


class Line(NamedTuple):
    """The present line of a run. A stored state counts only if it lies on this line.

    A checkpoint or a snapshot names the segments that its run had begun. The last one has trained
    it, and says which state is its parent. States of versions up to 0.8 name none.
    """

    segments: Sequence[Segment] = ()
    is_complete: bool = False
    """Whether a state of any other segment is of another line. An address may lack the newest."""

    def knows(self, names: Collection[str]) -> bool:
        """Returns whether the run has recorded all these segments."""
        return {*names} <= {segment.name for segment in self.segments}

    def why_excluded(self, step: int, names: Collection[str]) -> str:
        """Returns a reason if the state of `step` that has these `names` is not on the line."""
        for segment in self.segments:
            if segment.name not in names and segment.after < step:
                return f"the run has since continued from step {segment.after}"
        if self.is_complete and not self.knows(names):
            return "it is from a launch that this folder does not record, as in an older copy"
        return ""


class RunFolder:
    """Paths and small files of one run."""

    def __init__(self, path: Path):
        self.path = path
        self.metrics = path / "metrics.jsonl"
        self.checkpoints = path / "checkpoints"
        self.tensorboard = path / "tensorboard"
        self.stacks = path / "stacks"
        self.source = path / "source"
        self.opened_at = time.monotonic()
        self._held: dict[Path, int] = {}  # descriptors of the folder and its lock, while locked

    @classmethod
    def existing(cls, path: Path | str) -> "RunFolder":
        """Returns the folder of an existing run, without its checkpoints if `path` is an address.

        Raises UserError if `path` is no run folder, or has a newer format.
        """
        if not isinstance(path, str | os.PathLike):
            raise UserError(f"the run is {path!r:.60}, but must be a Run or the path of its folder")
        folder = cls(working_folder(path))
        if is_address(path):
            fetch_run(path, folder.path)
        path = folder.path
        if not is_file(path / "config.json"):
            if is_file(path / digests.NAME):
                raise UserError(
                    f"{path} is a checkpoint, not a run: give the folder of its run, or start a "
                    "new run from its weights with --run.initialize-from"
                )
            problem = "is no run folder (no config.json)" if is_dir(path) else "does not exist"
            raise UserError(f"{path} {problem}: give the folder that `research train` printed")
        _ = folder.format
        return folder

    @property
    def place(self) -> str:
        """What commands call the run: its address if it has one, or else its path."""
        return address_in(self.path) or str(self.path)

    @property
    def format(self) -> int:
        """Number of the folder's format. Raises UserError if a newer version has written it."""
        if exists(self.path / "format.json"):
            return formats.RUN.check(self.read_as_stored("format")[formats.KEY], self.path)
        with contextlib.suppress(UserError):
            if is_of_format_1(self.read_as_stored("config")):
                return 1
        return formats.UNNUMBERED

    @property
    def is_of_own_loop(self) -> bool:
        """Whether `open_run` has begun this run."""
        return read_json(self.path / "config.json").get("type") == OWN_LOOP

    def how_to_continue(self) -> str:
        """Returns the advice that continues this run, for the end of a sentence."""
        with contextlib.suppress(UserError, RunError):  # its disk may be what has failed
            if self.is_of_own_loop:
                return "start the script again"
        return f"continue with `research resume {shlex.quote(self.place)}`"

    def check_experiment(self) -> None:
        """Raises UserError if the run has no experiment, because a user's loop has trained it."""
        if self.is_of_own_loop:
            raise UserError(
                f"{self.place} is the run of your own loop, and does not describe its model and "
                "data: start its script again to continue it, or read its state with "
                "`research.load(RUN).restore()`"
            )

    def create(self) -> None:
        """Creates the folder. Raises UserError if it holds a run or other files with a run's
        names, or cannot be created."""
        if exists(self.path / "config.json"):
            raise HoldsRun(
                f"{self.path} already holds a run: continue it with `research resume "
                f"{shlex.quote(self.place)}`, or choose another --run.directory"
            )
        _create(self.path, exist_ok=True)
        try:
            check_destination(self.path, "a run", COMMON_NAMES)
        except UserError:
            # A start that has failed, or that comes at the same time, has locked the folder first.
            if not exists(self.path / ".lock"):
                raise

    @contextlib.contextmanager
    def locked(self, patience: float = 0.0, is_new: bool = False) -> Iterator[None]:
        """Locks the folder for this process. The lock ends with the process, however it ends.

        Waits for a process that is stopping, because it may still save. Raises UserError with the
        process number if another process still holds the lock after `patience` seconds. The
        folder of a run that `is_new` is created again if that process removes it.
        """
        path = self.path / ".lock"
        holder = ""
        limit = max(patience, PEEK_SECONDS)
        has_said = False
        is_ending = False

        def keeps_waiting(seconds: float) -> bool:
            nonlocal holder, limit, has_said, is_ending
            holder, is_stopping, _ = (read_file(path) or b"").decode().partition(STOPPING)
            if is_stopping and not is_ending:
                is_ending = True
                limit = max(limit, seconds + STOPPING_SECONDS)
                log(f"waiting for process {holder}, which saves this run and ends")
            if not is_ending and not has_said and 5 < seconds < limit:
                has_said = True
                log(f"waiting up to {patience:g} s for process {holder.strip()} to unlock this run")
            return seconds <= limit

        try:
            lock = wait_for_lock(path, keeps_waiting)
        except FileNotFoundError:
            if not is_new:
                raise
            _create(self.path, exist_ok=True)
            lock = wait_for_lock(path, keeps_waiting)
        if lock is None:
            raise UserError(
                f"{self.path} is in use by process {holder.strip() or 'unknown'}: wait for it or "
                "stop it, or choose another --run.directory"
            )
        with lock:
            with contextlib.suppress(OSError):  # a crash may have left the disk full
                lock.file.truncate(0)
                os.write(lock.file.fileno(), str(os.getpid()).encode())
            self._held = {self.path: os.open(self.path, os.O_RDONLY), path: lock.file.fileno()}
            try:
                yield
            finally:
                held = self._held
                self._held = {}
                os.close(held[self.path])

    def loss(self) -> str:
        """Returns a sentence if the path no longer leads to the folder that this object has locked,
        or else an empty text. Another run may be there now."""
        reason = ""
        if any(is_replaced(path, descriptor) for path, descriptor in self._held.items()):
            reason = "it or its .lock was replaced"
        with contextlib.suppress(OSError):  # a disk that fails proves no loss
            if self._held and not exists(self.path):
                reason = os.strerror(errno.ENOENT)
        return reason and (
            f"{self.path} is no longer the folder that this run has locked ({reason}): if it was "
            "moved, continue it at its new path"
        )

    @property
    def is_read_only(self) -> bool:
        """Whether this user cannot change the folder, as in an archive."""
        is_effective = os.access in os.supports_effective_ids
        return is_dir(self.path) and not os.access(self.path, os.W_OK, effective_ids=is_effective)

    def check_writable(self) -> None:
        """Raises UserError if a run that has steps left is read-only."""
        if self.is_read_only:
            raise UserError(
                f"{self.path} is read-only, but its run has steps left: make it writable, or "
                "continue a copy"
            )

    def check_owned(self) -> None:
        """Raises RunError after a `loss`. Call it before writing or deleting anything."""
        if sentence := self.loss():
            raise RunError(sentence)

    def free_abandoned(self, needed: float) -> None:
        """Frees the space of the checkpoints that a killed process has not completed, if the disk
        lacks `needed` bytes. Their empty folders stay, because `check_restart` needs the names."""
        for unnamed in disk_errors.matching(self.checkpoints, "*.orbax-checkpoint-tmp*"):
            if not unnamed.is_symlink() and shutil.disk_usage(self.path).free < needed:
                for path in disk_errors.matching(unnamed, "*"):
                    with contextlib.suppress(OSError):
                        _remove(path)

    def remove_copy(self, before: Container[str]) -> None:
        """Removes what a branch has added to the names `before` it. Call it under the lock."""
        added = [path for path in self.path.iterdir() if path.name not in before]
        for path in sorted(added, key=lambda path: path.name == BRANCHING):
            _remove(path)

    def watch(self) -> None:
        """Lets `loss` work in a process that trains under the lock of another one."""
        self._held = {path: os.open(path, os.O_RDONLY) for path in (self.path, self.path / ".lock")}

    def announce_end(self) -> None:
        """Tells others who want to lock the folder that this process will unlock it soon."""
        with contextlib.suppress(OSError, KeyError):
            os.write(self._held[self.path / ".lock"], STOPPING.encode())

    def is_in_use(self, wait: bool = False) -> bool:
        """Returns whether a process trains this run now. `wait` is that of `is_locked`."""
        return is_locked(self.path / ".lock", wait)

    def identity(self) -> str:
        """Returns the random identifier of this run, which its checkpoints and snapshots contain.

        Creates it in a new run. If a copy of the folder lacks the hidden file, the identifier comes
        from the newest checkpoint that names it.
        """
        if not (identity := self.known_identity()):
            steps = complete_steps(self.checkpoints)
            saved = (digests.origin(self.checkpoints / str(step)).run for step in reversed(steps))
            identity = next(filter(None, saved), secrets.token_hex(8))
            write_atomically(self.path / ".identity", identity)
        return identity

    def known_identity(self) -> str:
        """Returns the identifier of this run, or an empty string if its file is missing."""
        with contextlib.suppress(FileNotFoundError):
            return (self.path / ".identity").read_text()
        return ""

    def record_first_checkpoint(self, step: int) -> None:
        """Records the step of the run's first checkpoint. Call it before this is complete."""
        if not exists(path := self.path / ".first-checkpoint"):
            write_atomically(path, str(step))

    def record_checkpoint(self, step: int) -> None:
        """Records that the checkpoint of `step` has the present settings, also if it replaces a
        damaged one. Call it before the checkpoint is complete."""
        self.record_first_checkpoint(step)
        with contextlib.suppress(OSError):  # a log never costs a checkpoint
            sync(self.metrics)
        self.end_history(step - 1)

    def end_history(self, step: int) -> None:
        """Records that the steps after `step` have the present settings, also if the run has
        passed them before."""
        history = self.earlier_configs()
        if any(entry["before"] > step + 1 for entry in history):
            earlier = [entry | {"before": min(entry["before"], step + 1)} for entry in history]
            self.write("history", formats.RUN.numbered({"earlier": earlier}))

    def earlier_configs(self) -> list[Json]:
        """Returns each `config` that a resume has replaced, oldest first, in the current format.
        The checkpoints `before` a step were trained with it, or with an earlier one."""
        if not exists(path := self.path / "history.json"):
            return []
        content = read_json(path)
        number = formats.RUN.check(content[formats.KEY], path)
        with checking_types(path):
            return [
                {
                    "before": int(e["before"]),
                    "config": without_retired(formats.RUN.migrate(e["config"], number)),
                }
                for e in content["earlier"]
            ]

    def keep_config(self, config: Json, step: int | None = None) -> None:
        """Keeps the `config` of the steps up to `step` (None: the newest checkpoint). Call it
        before config.json changes."""
        history = self.earlier_configs()
        last = max(complete_steps(self.checkpoints), default=-1) if step is None else step
        if last >= max((entry["before"] for entry in history), default=0):
            history.append({"before": last + 1, "config": config})
            self.write("history", formats.RUN.numbered({"earlier": history}))

    def check_restart(self) -> None:
        """Raises UserError if a resumed run without checkpoints must not start at step 0.

        A run may do so if it was killed before its first checkpoint was complete. Otherwise its
        checkpoints are gone, and a new start would also delete its metrics.
        """
        path = self.path / ".first-checkpoint"
        try:
            step = path.read_text()
        except FileNotFoundError:
            return
        is_incomplete = bool(disk_errors.matching(self.checkpoints, f"{step}.*tmp*"))
        if exists(self.metrics) and self.metrics.stat().st_size and not is_incomplete:
            raise UserError(
                f"the checkpoints of {self.path} are gone: bring {self.checkpoints} back (from a "
                "copy, or a disk that is not mounted), or move metrics.jsonl out of the run folder "
                "to start again at step 0"
            )
        if is_first():
            path.unlink(missing_ok=True)

    def write(self, name: str, content: Json) -> None:
        """Writes `<name>.json` atomically, in the current format."""
        self.check_owned()
        if name in NUMBERED:
            content = NUMBERED[name].numbered(content)
        text = json.dumps(content, indent=2, ensure_ascii=False) + "\n"
        if name == "config" and not exists(self.path / "config.json"):
            self.write("format", formats.RUN.numbered({}))  # or a kill leaves a run of format 2
        write_atomically(self.path / f"{name}.json", text)
        if name == "config":
            self.write("format", formats.RUN.numbered({}))

    def write_scores(self, name: str, scores: Json) -> None:
        """Writes `<name>.json`. Raises RunError if that fails, unless the run is read-only."""
        try:
            self.write(name, scores)
        except OSError as error:
            if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM):
                cause = f"{self.path / name}.json does not have these scores ({error.strerror})"
                raise RunError(f"{cause}: check the disk, and evaluate again") from error
            warn_of_failure(f"the results were not stored, because {self.path} is read-only")

    def add_environment(self, environment: Json) -> None:
        """Writes the environment of a resumed run. Earlier environments stay under `earlier`."""
        previous = self.read("environment")
        history = [*previous.pop("earlier", []), previous]
        self.write("environment", {**environment, "earlier": history})

    def starts[Parsed](self, key: str, read: Callable[[Json], Parsed]) -> list[Parsed]:
        """Returns what each start has in environment.json under `key`, if any, oldest first."""
        last = self.read("environment", missing_ok=True)
        with checking_types(self.path / "environment.json"):
            return [read(start[key]) for start in (*last.get("earlier", ()), last) if key in start]

    def segments(self) -> list[Segment]:
        """Returns the segments of all resumes, oldest first. Versions up to 0.8 recorded none."""
        return self.starts("segment", lambda each: Segment(str(each["name"]), int(each["after"])))

    def why_abandoned(self, checkpoint: Path) -> str:
        """Returns a reason if the run has left the line of one of its checkpoints."""
        saved = digests.origin(checkpoint)
        if not isinstance(saved.step, int) or saved.segments is None:
            return ""
        return Line(self.segments()).why_excluded(saved.step, saved.segments)

    def remove_if_unused(self) -> None:
        """Removes the folder and its lock file, unless it holds other files."""
        with contextlib.suppress(OSError, RunError):
            self.check_owned()
            if any(exists(self.path / name) for name in COMMON_NAMES):
                return  # the lock file tells the next start that it may replace them
            remove_lock(self.path / ".lock")
            self.path.rmdir()

    def has(self, name: str) -> bool:
        """Returns whether `read` finds a file."""
        return exists(self.path / f"{self._stored_name(name)}.json")

    def _stored_name(self, name: str) -> str:
        if name == "tokenizer" and not exists(self.path / "tokenizer.json"):
            return "vocabulary" if exists(self.path / "vocabulary.json") else name
        return name

    def read(self, name: str, missing_ok: bool = False) -> Json:
        """Returns the content of `<name>.json` in the current format. Raises UserError for a newer
        format, and as `read_as_stored` does. With `missing_ok`, a missing file is empty."""
        content = self._read_with_retired(name, missing_ok)
        return without_retired(content) if name == "config" else content

    def _read_with_retired(self, name: str, missing_ok: bool) -> Json:
        number = self.format
        file = self._stored_name(name)
        if missing_ok and not self.has(name):
            return {}
        content = self.read_as_stored(file)
        if number == 1 and name == "config":
            content = convert_config(content, inform_once)
        if number == 1 and name == "environment":
            content = without_secrets(content)
        if name == "step" and content and "units_from" not in content:
            with checking_types(self.path / "step.json"):
                sizes = read_json(self.path / "batch_sizes.json")
                content["units_from"] = units_from(content, sizes)
        if name in NUMBERED:
            return NUMBERED[name].read(content, self.path / f"{file}.json")
        return formats.RUN.migrate(content, number) if name == "config" else content

    def retired_in_config(self) -> list[Retired]:
        """Returns the old behaviors of a run that no resume has ended yet."""
        ended = self._ended_behaviors(step=0)
        found = retired_in(self._read_with_retired("config", missing_ok=True), self.format)
        return [setting for setting in found if setting not in ended]

    def retired_at(self, step: int) -> list[Retired]:
        """Returns the old behaviors with which the checkpoint of `step` was trained."""
        return self._ended_behaviors(step) + self.retired_in_config()

    def _ended_behaviors(self, step: int) -> list[Retired]:
        record = self.read("retired", missing_ok=True)
        if not record or step > record["last_step"]:
            return []
        return [each for each in RETIRED if [each.name, each.first_format] in record["settings"]]

    def end_retired(self, step: int) -> None:
        """Records that the steps after `step` have today's behavior. Call it before the config
        changes, because its checkpoints may still need their migration."""
        if self.retired_at(step):
            settings = [[each.name, each.first_format] for each in self.retired_at(0)]
            self.write("retired", {"last_step": step, "settings": settings})

    def read_as_stored(self, name: str) -> Json:
        """Returns the content of `<name>.json`. Raises UserError if it is missing or damaged."""
        if not exists(path := self.path / f"{name}.json"):
            if name != "environment":  # a user's own loop has only that and its config
                self.check_experiment()
            raise UserError(f"{path} is missing: the run folder is incomplete, so {RESTORE}")
        return read_json(path)
