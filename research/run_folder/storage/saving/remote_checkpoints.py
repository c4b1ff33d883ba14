"""Copies a run to its address in the background, while it trains.

The run can be resumed from its address at any moment, because of the order of the copies:

1. Each process uploads shards that its host has, and reads them back.
2. Process 0 uploads all other files that have changed, such as metrics.
3. Process 0 uploads `digests.json` of the checkpoint, which makes it complete.
4. Only then does it delete older checkpoints, and what interrupted uploads have left.

Each process has a thread for this, and process 0 tells them when to begin. Training never waits for
them. If the store is slow or down, checkpoints that the run deletes meanwhile are not uploaded.
At the end, the newest checkpoint goes first, because a scheduler may soon kill the process.
"""

import base64
import contextlib
import os
import secrets
import shutil
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import cast

from research.base.file_status import exists, is_file
from research.base.object_store import in_parallel
from research.errors import BudgetReached, Preempted, RunError, UserError
from research.hosts.group import failures
from research.hosts.group.log import errors_as_warnings, log, warn_of_failure
from research.hosts.group.processes import Board, barrier, count, index, is_first, on_each_process
from research.run_folder.migrations.first_ledger import promises_of
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.ledger import Ledger
from research.run_folder.storage.logs.metrics import UNLOGGED
from research.run_folder.storage.outcomes import OUTCOME
from research.run_folder.storage.private_runs import content_for_bucket, has_private_data
from research.run_folder.storage.remote_runs import (
    GENERATIONS,
    SAVED,
    WRITER,
    address_in,
    become_writer,
    begun_steps,
    copied_files,
    copied_steps,
    digests_name,
    fetch_checkpoint,
    fetch_newest,
    is_at_address,
    is_fetched,
    local_steps,
    on_other_disks,
    read_file,
    share,
    store_of,
    writers_of,
)

POLL_SECONDS = 0.5
"""Time between two looks for a new checkpoint."""

FILES_SECONDS = 60.0
"""Time after which metrics are copied without a new checkpoint, and failed copies are repeated."""

FAILURE_SECONDS = 10.0
"""Time for which a process with an error waits for the others, to copy the last state with them."""


@contextlib.contextmanager
def copied(
    folder: RunFolder, keep_every: int | None, keep: int = 1
) -> Iterator[Callable[[int], bool]]:
    """Copies a run to its address, if it has one, as long as the context lasts.

    The address keeps the newest `keep` checkpoints, those at multiples of `keep_every` steps, those
    of the ledger, and all that the folder has. An error of the store is a warning
    during the training, and a RunError at the end.

    Yields a function that tells process 0 whether the address lacks a step of the folder.
    """
    if not address_in(folder.path):
        yield lambda step: False
        return
    copy = _Copy(folder, keep, keep_every)
    copy.start()
    try:
        yield copy.lacks
    except BaseException as error:
        is_planned = isinstance(error, Preempted | BudgetReached)
        with errors_as_warnings("the end of this run was not copied"):
            if not failures.has_failed():
                copy.finish(None if is_planned else FAILURE_SECONDS)
        raise
    copy.finish(None)


def gather_checkpoints(folder: RunFolder) -> None:
    """Prepares the working folders of a run at an address for its resume. All processes call it.

    The hosts may have saved checkpoints that they could not upload. If they still have all shards,
    these count. Otherwise, the run continues from the newest checkpoint at the address.
    """
    if not address_in(folder.path):
        return
    fetch_checkpoint(folder.path)
    path = folder.path
    upload = _Upload(folder)
    incomplete = []
    pending = _on_first(lambda: [s for s in local_steps(path) if not is_at_address(path, s)])
    for step in reversed(pending):
        if upload.own_files(step) is None:
            log(f"checkpoint {step} was not uploaded, and these hosts lack some of its files")
            incomplete.append(step)
        elif count() > 1:  # they need each other's files
            upload.copy_checkpoint(step)

    def set_aside() -> None:
        for step in {*incomplete} & {*local_steps(path)}:
            aside = folder.checkpoints / f"incomplete-{step}-{secrets.token_hex(4)}"
            (folder.checkpoints / str(step)).rename(aside)
            log(f"this host's files of step {step} are now in {aside}, which you can delete")

    def replace_incomplete() -> None:
        set_aside()
        (path / ".first-checkpoint").unlink(missing_ok=True)  # the address knows if it has had one
        fetch_newest(path)

    if incomplete:
        on_other_disks(path, set_aside)
        _on_first(replace_incomplete)
        share(path)


def rewind_address(folder: RunFolder, last: int, aside: Path, removed: Sequence[str]) -> None:
    """Repeats at the address of a run, if it has one, what `rewind` has done in its folder."""
    if not address_in(folder.path):
        return
    store, upload = store_of(folder.path), _Upload(folder)
    place = f"checkpoints/{aside.name}"
    if is_fetched(folder.path):  # or the machine that has trained last would trust its own folder
        store.write(WRITER, b"")
    if not has_private_data(folder.path):
        for file in filter(is_file, aside.iterdir()):
            store.upload([file], [f"{place}/{file.name}"])
    store.remove([name for name in removed if store.has(name)])
    for step in (step for step in reversed(begun_steps(store)) if step > last):
        store.copy(f"checkpoints/{step}", f"{place}/{step}")
        upload._remove_checkpoint(step)
    for name in (".identity", "metrics.jsonl", "consumed.json", "detours.json", "history.json"):
        upload._copy_file(name)


def _on_first[Result](action: Callable[[], Result]) -> Result:
    """Is `on_process_0` for the thread that copies. All processes get its errors."""
    results = on_each_process("copy", lambda: action() if is_first() else None)
    return cast(Result, results[0])


class _Upload:
    """Writes the files of a run to its address. All processes call the public methods together."""

    def __init__(self, folder: RunFolder):
        self._folder = folder
        self._store = store_of(folder.path)
        self._writers = writers_of(folder.path)
        self._copied: dict[str, tuple[int, int]] = {}  # size and time of each copied file
        self._urgent = -1  # a step for which the uploads of older ones end

    def own_files(self, step: int) -> dict[str, str] | None:
        """Divides the files of a checkpoint between the processes that have them. Returns those of
        this process with their digests, or None if there is a file that no process has."""
        checkpoint = self._folder.checkpoints / str(step)
        files: dict[str, str] = {}

        def present() -> str:
            with contextlib.suppress(digests.Damaged):
                files.update(digests.listed(checkpoint))
            flags = bytes(is_file(checkpoint / name) for name in files)
            return base64.b64encode(zlib.compress(flags)).decode()

        held = [zlib.decompress(base64.b64decode(t)) for t in on_each_process("copy", present)]
        if not files or any(len(flags) != len(files) for flags in held):
            return None
        own = {}
        for number, name in enumerate(files):
            if not (holders := [process for process, flags in enumerate(held) if flags[number]]):
                return None
            if holders[number % len(holders)] == index():
                own[name] = files[name]
        return own

    def copy_checkpoint(self, step: int) -> bool:
        """Uploads a checkpoint. Returns False if it is damaged, or if the run has deleted it.
        Raises UserError if it has changed on the way."""
        local = self._folder.checkpoints / str(step)
        listing = read_file(local / digests.NAME) or b""
        files = self.own_files(step)
        # With hard links, the files remain if the run deletes the checkpoint in the meantime.
        links = self._folder.path / f".copying-{index()}"

        def upload(name: str) -> None:
            if step < self._urgent:
                raise RunError(f"checkpoint {step} has to wait for a newer one")
            remote = f"checkpoints/{step}/{name}"
            self._store.upload([links / name], [remote])
            if self._store.digest(remote, (links / name).stat().st_size) != (files or {})[name]:
                raise UserError(f"checkpoint {step} has arrived damaged at {self._store.address}")

        def complete() -> None:
            self._check_writer()
            self._copy_files()
            self._store.write(digests_name(step), listing)
            if self._store.read(digests_name(step)) != listing:
                self._remove_checkpoint(step)
                raise UserError(f"checkpoint {step} has arrived damaged at {self._store.address}")
            self._store.write(SAVED, b"")

        try:
            for damage in filter(None, on_each_process("copy", lambda: _link(local, files, links))):
                if exists(local):
                    warn_of_failure(
                        f"checkpoint {step} is not copied to {self._store.address}: {damage}"
                    )
                return False
            _on_first(lambda: self._remove_checkpoint(step))  # a damaged or an incomplete one
            on_each_process("copy", lambda: len(in_parallel(upload, files or {})))
        finally:
            shutil.rmtree(links, ignore_errors=True)
        _on_first(complete)
        return True

    def _check_writer(self) -> None:
        self._folder.check_owned()
        if self._writers and self._store.read(WRITER) not in (None, *self._writers):
            address = self._store.address
            raise UserError(
                f"another process has continued the run at {address}: stop one of them, and "
                f"{self._folder.how_to_continue()}"
            )

    def _copy_files(self) -> None:
        """Copies the files that have changed. `config.json` is the last, because it makes a folder
        a run. An unlogged record is the first, because it moves into the metrics."""
        names = {*copied_files(self._folder.path)} - {GENERATIONS, OUTCOME}
        order = {UNLOGGED: -1, "config.json": 1}
        for name in sorted(names, key=lambda name: (order.get(name, 0), name)):
            with contextlib.suppress(FileNotFoundError):  # a temporary file
                status = (self._folder.path / name).stat()
                version = status.st_size, status.st_mtime_ns
                if self._copied.get(name) != version:
                    self._copy_file(name)
                    self._copied[name] = version

    def _copy_file(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if (content := content_for_bucket(self._folder.path, name)) is not None:
                self._store.write(name, content)

    def _remove_checkpoint(self, step: int) -> None:
        """Deletes a checkpoint at the address. Without its digests, it is incomplete."""
        self._check_writer()
        if names := {*self._store.find(f"checkpoints/{step}")}:
            self._store.remove([*names & {digests_name(step)}])
            self._store.remove(sorted(names - {digests_name(step)}))


class _Copy(_Upload):
    """Keeps the address of a run up to date. Only process 0 knows what is there."""

    def __init__(self, folder: RunFolder, keep: int, keep_every: int | None):
        """Raises UserError if another machine has continued the run."""
        super().__init__(folder)
        self._keep = keep
        self._keep_every = keep_every
        self._handled: dict[int, int] = {}  # by step: the version that needs no further upload
        self._is_intact: dict[int, bool] = {}  # by step: what its last upload has found
        self._verified = -1  # the newest step that these processes have copied and read back
        self._rounds = Board(f"copies/{_on_first(self._take_over)}")  # its number; -1 at the end
        self._is_ending = threading.Event()
        share(folder.path)

    def start(self) -> None:
        """Starts to copy in the background."""
        target = self._lead if is_first() else self._follow
        self._thread = threading.Thread(target=target, name="copy", daemon=True)
        self._thread.start()

    def lacks(self, step: int) -> bool:
        """Returns whether a checkpoint of the folder has not arrived."""
        return self._handled.get(step) != self._version(step) or not self._is_intact.get(step, True)

    def finish(self, patience: float | None) -> None:
        """Copies the last state, if all processes are here within `patience` seconds (None: the
        usual time). Raises RunError if that fails."""
        try:
            barrier("last copy", patience)
        except TimeoutError, RuntimeError:
            raise RunError("another process has ended, or does not answer") from None
        self._is_ending.set()
        self._urgent = max(filter(self.lacks, local_steps(self._folder.path)[-1:]), default=-1)
        failures.wait_for(self._thread.join)
        self._urgent = -1
        address = self._store.address
        try:
            self._update()
            _on_first(lambda: self._copy_file(OUTCOME))  # it holds only now at the address
        except (UserError, RunError, OSError) as error:
            hosts = "this machine," if count() == 1 else "the same hosts, in the same order,"
            raise RunError(
                f"{error}; the run is in {self._folder.path}: {self._folder.how_to_continue()} on "
                f"{hosts} which copies the rest"
            ) from error
        share(self._folder.path)
        log(f"copied this run to {address}")

    def _take_over(self) -> str:
        """Makes this process the writer of the run. Returns a public name for this start."""
        path = self._folder.path
        self._check_writer()
        self._writers = {become_writer(self._store, path)}
        if copied_steps(self._store):
            self._store.write(SAVED, b"")
        elif not local_steps(path) and self._store.has(SAVED):
            self._store.remove([SAVED])  # the user has let the run start again
        self._handled = {s: self._version(s) for s in local_steps(path) if is_at_address(path, s)}
        return secrets.token_hex(8)

    def _version(self, step: int) -> int:
        """Returns the time at which a checkpoint was saved, or 0 if it is gone. A step that is
        trained again, because it is damaged at the address, can have the same digests."""
        with contextlib.suppress(FileNotFoundError):
            return (self._folder.path / digests_name(step)).stat().st_mtime_ns
        return 0

    def _lead(self) -> None:
        """Copies each new checkpoint at once, and other changed files every minute."""
        steps = [-1]
        last = 0.0
        number = 0
        while not self._is_ending.wait(POLL_SECONDS):
            with errors_as_warnings("the run continues, but was not copied"):
                found = local_steps(self._folder.path)
                if found != steps or time.monotonic() > last + FILES_SECONDS:
                    steps = found
                    last = time.monotonic()
                    number += 1
                    self._rounds.post(number)
                    try:
                        self._update()
                    except RunError:
                        if not self._is_ending.is_set():  # or `finish` copies the rest
                            raise
        self._rounds.post(-1)

    def _follow(self) -> None:
        """Takes part in each copy that process 0 begins. That one also prints the errors."""
        done = 0
        with contextlib.suppress(RuntimeError):  # the processes have disconnected
            while (number := self._rounds.read().get(0, 0)) >= 0:
                if number == done:
                    time.sleep(POLL_SECONDS)
                    continue
                done = number
                with contextlib.suppress(UserError, RunError):
                    self._update()

    def _update(self) -> None:
        """Copies everything that is new, and deletes the checkpoints that are not kept."""
        _on_first(self._check_writer)
        for step, version in _on_first(self._new_checkpoints):
            self._is_intact[step] = self.copy_checkpoint(step)
            if self._is_intact[step]:
                self._verified = max(self._verified, step)
            self._handled[step] = version
        _on_first(self._copy_files)
        _on_first(self._remove_old)

    def _new_checkpoints(self) -> list[tuple[int, int]]:
        """Returns the steps to upload with their versions, newest first, because the run may soon
        delete the others. One that a reader has fetched into the folder is not new."""
        new = []
        for step in reversed(local_steps(self._folder.path)):
            version = self._version(step)
            if step not in self._handled and is_at_address(self._folder.path, step):
                self._handled[step] = version
            if version and version != self._handled.get(step):
                new.append((step, version))
        return new

    def _remove_old(self) -> None:
        """Deletes the checkpoints that are incomplete or not kept, if a new one is verified."""
        if self._verified < 0:
            return
        complete = {*copied_steps(self._store)}
        local = {*local_steps(self._folder.path)}
        older = {step for step in complete if step <= self._verified}
        ledger = Ledger(self._keep, self._keep_every, promises_of(self._folder, older))
        begun = {*begun_steps(self._store)} - complete  # one wrong answer must not delete a step
        incomplete = {step for step in begun if self._store.read(digests_name(step)) is None}
        for step in sorted(incomplete | (older - ledger.kept(older) - local)):
            self._remove_checkpoint(step)


def _link(checkpoint: Path, files: dict[str, str] | None, links: Path) -> str:
    """Links `files` of a checkpoint into `links`, and verifies them. Returns the damage, if any."""
    if files is None:
        return "some of its files are missing"

    def link(name: str) -> str:
        (links / name).parent.mkdir(parents=True, exist_ok=True)
        try:
            _link_or_copy(checkpoint / name, links / name)
        except FileNotFoundError:
            return f"{name} is missing"
        is_intact = disk_errors.repeated(lambda: digests.of_file(links / name)) == files[name]
        return "" if is_intact else f"{name} has changed since it was saved"

    shutil.rmtree(links, ignore_errors=True)
    return next(filter(None, in_parallel(link, files)), "")


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # some shared disks have no hard links
        shutil.copyfile(source, target)
