"""Runs at addresses such as s3://bucket/runs/first.

A run trains in a working folder in the cache of each host. The hosts may share it, but need not.
Process 0 writes the run's files, and `share` mirrors them to the other disks. A checkpoint in a
working folder has `digests.json`, and those of its files that this host has written or needed.

`remote_checkpoints` copies the run to the address, and commands on other machines fetch it from
there. Each training process chooses a random name, and writes it into `.writer` at the address and
in its working folder. The name also signs a `_Manifest`, so no message shows it. That file tells
the three kinds of working folders apart:

    its `.writer`    the folder                         if a command opens the run there
    has a name       has trained (`_has_trained`)       it stays, if the address has the same name
    is empty         is a mirror (`is_mirror`)          the files of the address replace its own
    is missing       is a download (`is_fetched`)       the same

For example, host A trains as "a1", and B resumes as "b1". The address now has "b1". So the next
command on A sets its folder aside, and fetches the run. On B, it fetches nothing, because B may
have steps that it has not uploaded yet.

.address   only in the working folder: the address of the run
.writers   only in the working folder: all names that its processes have chosen. They count like
           `.writer`, since a process can end when only the address has its name.
.saved     only at the address: it has had a complete checkpoint, so the run must not start again
"""

import contextlib
import hashlib
import hmac
import json
import os
import posixpath
import random
import secrets
import shlex
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from research.base.cache import cache_folder, save_atomically
from research.base.durable_files import write_atomically
from research.base.file_status import exists, is_dir, is_file
from research.base.object_store import Store, address_of, in_parallel
from research.base.outages import may_pass
from research.base.paths import is_address
from research.errors import HoldsRun, UserError
from research.hosts.group import processes
from research.hosts.group.locks import is_locked, wait_for_lock
from research.hosts.group.log import log
from research.hosts.group.processes import count, index, is_first, on_each_process, on_process_0
from research.run_folder.storage import digests
from research.run_folder.storage.disk_errors import files_below, names_in, repeated

ADDRESS = ".address"
WRITER = ".writer"
WRITERS = ".writers"
SAVED = ".saved"

GENERATIONS = "generations.jsonl"
"""File that the controller of an elastic launch writes and uploads, on any host."""

NOT_MIRRORED = ("tensorboard/", "stacks/", "profile/", "index.html", GENERATIONS)
"""Files of process 0 that the other processes do not read."""


def working_folder(place: Path | str) -> Path:
    """Returns the local folder of a run: `place` itself, or for an address one in the cache."""
    if not is_address(place):
        return Path(place).expanduser()
    address = address_of(place)
    digest = hashlib.sha256(address.encode()).hexdigest()[:8]
    return cache_folder() / "runs" / f"{posixpath.basename(address)}-{digest}"


def address_in(folder: Path) -> str | None:
    """Returns the address of the run in a working folder, or None for another folder."""
    return (read_file(folder / ADDRESS) or b"").decode() or None


def store_of(folder: Path) -> Store:
    """Returns the files at the address of a working folder."""
    return Store((folder / ADDRESS).read_text())


def check_new(place: str) -> None:
    """Raises UserError if `place` is an address that holds a run already."""
    if not is_address(place):
        return
    store = Store(place)
    if store.read("config.json") is not None:
        raise HoldsRun(
            f"{store.address} already holds a run: continue it with `research resume "
            f"{shlex.quote(store.address)}`, or choose another --run.directory"
        )
    folder = working_folder(place)
    if address_in(folder) and not _has_trained(folder):
        _set_aside(folder)  # a copy of an earlier run at this address


def claim_address(place: str) -> None:
    """Raises UserError if `place` is an address that is not writable. Call it under the lock of a
    new run, because an earlier writer loses the address."""
    if is_address(place):
        Store(place).write(WRITER, b"")


def remember_address(folder: Path, place: str) -> None:
    """Records that a new run is copied to `place`, if that is an address."""
    if is_address(place):
        store = Store(place)
        write_atomically(folder / ADDRESS, store.address)
        become_writer(store, folder)


def become_writer(store: Store, folder: Path) -> bytes:
    """Records in both places that this process trains the run. Returns its random name."""
    writer = secrets.token_hex(16).encode()
    write_atomically(folder / WRITERS, b"\n".join([*writers_of(folder), writer]))
    store.write(WRITER, writer)
    write_atomically(folder / WRITER, writer)
    return writer


def writers_of(folder: Path) -> set[bytes]:
    """Returns the names of the processes that have trained the run in this working folder."""
    last = read_file(folder / WRITER)
    return {last, *(read_file(folder / WRITERS) or b"").split()} if last else set()


def has_begun(place: Path | str) -> bool:
    """Returns whether a folder or an address has a run, even one that is not uploaded yet."""
    folder = working_folder(place)
    has_config = exists(folder / "config.json")
    if not is_address(place):
        return has_config
    store = Store(place)
    is_uploaded = store.read("config.json") is not None
    return is_uploaded or (has_config and _has_trained_last(folder, store))


def _has_trained(folder: Path) -> bool:
    """Returns whether process 0 of some launch has trained in a working folder."""
    return bool(read_file(folder / WRITER))


def _has_trained_last(folder: Path, store: Store) -> bool:
    """Returns whether no other machine has continued the run since this working folder."""
    return store.read(WRITER) in writers_of(folder)


def is_fetched(folder: Path) -> bool:
    """Returns whether all files of a run folder come from an address."""
    return exists(folder / ADDRESS) and not exists(folder / WRITER)


def is_own_working_folder(folder: Path) -> bool:
    """Returns whether this user's processes have filled a folder in the cache: they have trained
    there, or have mirrored process 0. A received folder can have the same files, but elsewhere."""
    address = address_in(folder) or ""
    is_in_cache = is_address(address) and working_folder(address).resolve() == folder.resolve()
    return is_in_cache and not is_fetched(folder)


def is_mirror(folder: Path) -> bool:
    """Returns whether a working folder has its files from process 0 on another host."""
    return read_file(folder / WRITER) == b""


# Hosts without a shared disk ----------------------------------------------------------------------


def is_chosen_for(folder: Path) -> bool:
    """Creates `folder`. Returns True on one of the processes that see the same folder, and always
    on process 0. All processes must call this.

    With processes 0 and 1 on one disk, and 2 and 3 on another, it chooses 0, and one of 2 and 3.
    """
    claim = folder / on_process_0(lambda: f".chosen-{secrets.token_hex(8)}")

    def try_claim() -> bool:
        try:
            folder.mkdir(0o755, parents=True, exist_ok=True)
            if count() > 1:
                claim.mkdir()  # succeeds only once, also on a network disk
        except OSError as error:
            if isinstance(error, FileExistsError) and is_dir(folder):
                return False
            raise _not_writable(folder, error) from None
        return True

    on_process_0(try_claim)  # before the others, so that it wins on its disk
    is_chosen = on_each_process("claims", lambda: is_first() or try_claim())[index()]
    if is_chosen and count() > 1:
        claim.rmdir()
    return is_chosen


def on_other_disks(folder: Path, action: Callable[[], None]) -> None:
    """Calls `action` on one process for each `folder` that is not the one of process 0."""
    is_chosen = is_chosen_for(folder) and not is_first()
    on_each_process("other disks", lambda: action() if is_chosen else None)


class _Manifest(NamedTuple):
    """The files that a mirror must have, as process 0 states them.

    They go through the coordination service, because the address may lack the newest ones. That
    service authenticates nobody, and the files include code. So process 0 signs their digests with
    `.writer` as the key, which only a host that can read the address knows.
    """

    digests: dict[str, str]
    """The SHA-256 of each file, by its name."""
    signature: str

    @classmethod
    def signed(cls, store: Store, contents: dict[str, bytes]) -> "_Manifest":
        """Returns the manifest of files with these `contents`."""
        key = store.read(WRITER)
        if not key:  # no process has trained at this address yet
            key = secrets.token_hex(16).encode()
            store.write(WRITER, key)
        stated = _digests_of(contents)
        return cls(stated, _signature(key, stated))

    def check(self, store: Store) -> None:
        """Raises UserError unless it is signed with the key at this address."""
        key = store.read(WRITER)
        if not key:
            raise _not_authentic(store)
        expected = _signature(key, self.digests)
        if not hmac.compare_digest(expected.encode(), self.signature.encode()):
            raise _not_authentic(store)

    def lists(self, name: str, content: bytes) -> bool:
        """Returns whether it has a file with this name and this content."""
        return hashlib.sha256(content).hexdigest() == self.digests.get(name)


def share(folder: Path, place: Path | str | None = None) -> None:
    """Makes the working folders of all hosts mirrors of the one of process 0, apart from shards.

    `place` is the address, for a folder that does not know it yet. All processes must call this.
    """
    if count() == 1:
        return
    is_receiver = is_chosen_for(folder) and not is_first()
    if not any(on_each_process("mirrors", lambda: is_receiver)):  # all have the same disk
        return
    contents = _offered_files(folder) if is_first() else {}
    store = store_of(folder) if place is None else Store(place)
    manifest = _Manifest(*on_process_0(lambda: _Manifest.signed(store, contents)))
    on_each_process("mirrors", lambda: manifest.check(store) if is_receiver else None)
    with _exclusive(folder) if is_receiver else contextlib.nullcontext():
        lacking = on_each_process(
            "mirrors", lambda: _prune(folder, manifest.digests) if is_receiver else []
        )
        for name, content in _received_files(contents, lacking):
            if not manifest.lists(name, content):
                raise _not_authentic(store)
            _store_file(folder / name, content)
    processes.barrier("mirrored")


def _offered_files(folder: Path) -> dict[str, bytes]:
    """Returns the files of process 0 as a mirror gets them: with an empty `.writer`."""
    contents = _mirrored_files(folder)
    if WRITER in contents:
        contents[WRITER] = b""
    return contents


def _received_files(
    contents: dict[str, bytes], lacking: list[list[str]]
) -> Iterator[tuple[str, bytes]]:
    """Yields the files that this process lacks, from the `contents` of process 0.

    `lacking` has their names for each process. All processes take part in sending each file.
    """
    for name in sorted({name for names in lacking for name in names}):
        is_lacking = name in lacking[index()]
        content = processes.send_from_process_0(contents.get(name, b""), is_lacking)
        if is_lacking:
            yield name, content


def _mirrored_files(folder: Path) -> dict[str, bytes]:
    """Returns the contents of those files of a working folder that all hosts need."""
    names = [name for name in copied_files(folder) if not name.startswith(NOT_MIRRORED)]
    names += [ADDRESS, WRITER, *map(digests_name, local_steps(folder))]
    contents = {name: read_file(folder / name) for name in names}
    return {name: content for name, content in contents.items() if content is not None}


def _digests_of(contents: dict[str, bytes]) -> dict[str, str]:
    return {name: hashlib.sha256(content).hexdigest() for name, content in contents.items()}


def _signature(key: bytes, stated: dict[str, str]) -> str:
    return hmac.new(key, json.dumps(stated, sort_keys=True).encode(), "sha256").hexdigest()


def _not_authentic(store: Store) -> UserError:
    return UserError(
        f"the files from process 0 are not signed for {store.address}: give all hosts the same "
        "store, and let no other job reach this run or the coordinator's port"
    )


def _prune(folder: Path, wanted: dict[str, str]) -> list[str]:
    """Removes what a mirror must not keep, and returns the names of the files that it needs.

    If process 0 has another `checkpoints/8/digests.json`, step 8 was trained again. So all of
    `checkpoints/8` goes, with this host's shards. Any other changed file is only overwritten.
    """
    if _has_trained(folder):  # this host has had process 0
        _set_aside(folder)
    present = _digests_of(_mirrored_files(folder))
    for name, digest in present.items():
        if name.startswith("checkpoints/") and wanted.get(name) != digest:
            shutil.rmtree((folder / name).parent)
        elif name not in wanted:
            (folder / name).unlink()
    return [name for name, digest in wanted.items() if present.get(name) != digest]


def _set_aside(folder: Path) -> Path:
    """Replaces a working folder by an empty one, and returns its new path. It may have files that
    exist nowhere else. Raises UserError if a process trains there."""
    if is_locked(folder / ".lock"):
        raise UserError(f"{folder} is in use by a process that trains this run: stop it first")
    old = folder.rename(folder.with_name(f"{folder.name}-until-{secrets.token_hex(8)}"))
    folder.mkdir(0o755, exist_ok=True)
    return old


@contextlib.contextmanager
def _exclusive(folder: Path) -> Iterator[None]:
    """Lets one process at a time replace the files of a working folder. The standby workers of an
    elastic launch fetch them at any time."""
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        lock = wait_for_lock(folder.with_name(f".{folder.name}.lock"), lambda _: True)
    except OSError as error:
        raise _not_writable(folder, error) from None
    with lock or contextlib.nullcontext():
        yield


def _store_file(path: Path, content: bytes) -> None:
    """Writes a file. Other users cannot change its new folders, or its code would be refused."""
    with contextlib.suppress(OSError):  # explained below
        for parent in reversed(path.parents):
            parent.mkdir(0o755, exist_ok=True)
    save_atomically(path, content)


def _not_writable(folder: Path, error: OSError) -> UserError:
    return UserError(
        f"cannot write to {folder} ({error.strerror}): set RESEARCH_CACHE to a writable folder "
        "with enough space"
    )


# From the address to the working folder -----------------------------------------------------------


def fetch_run(place: Path | str, folder: Path) -> None:
    """Copies a run from its address into its working folders, without checkpoints.

    If the folder is in use, this machine trains the run, and nothing is fetched. Raises UserError
    if there is no run.
    """

    def fetch() -> None:
        store = Store(place)
        with _exclusive(folder):
            if not is_locked(folder / ".lock") and not _has_trained_last(folder, store):
                _fetch_run(store, folder)

    on_process_0(fetch)
    share(folder, place)


def _fetch_run(store: Store, folder: Path) -> None:
    names = _copied_files_at(store)
    if "config.json" not in names:
        raise UserError(
            f"there is no run at {store.address} (no config.json): check how it is written"
        )
    _make_room(store, folder, has_identity=".identity" in names)
    (folder / WRITER).unlink(missing_ok=True)  # makes it a download
    _store_file(folder / ADDRESS, store.address.encode())
    folder.chmod(0o700)  # the run may be private
    in_parallel(lambda name: _store_file(folder / name, store.read(name) or b""), names)


def _copied_files_at(store: Store) -> list[str]:
    """Returns the names of the files at an address, apart from checkpoints.

    It lists the top level first, because the checkpoints can have millions of files.
    """
    entries = store.children() or store.find()  # without a bucket, only `find` raises an error
    names: list[str] = []
    for entry in filter(is_copied, entries):
        is_folder = entry.endswith("/")
        names += store.find(entry) if is_folder else [entry]
    return [name for name in names if is_copied(name)]


def _make_room(store: Store, folder: Path, has_identity: bool) -> None:
    """Sets a working folder aside, unless it is only an older copy of the run at the address."""
    if _has_trained(folder):
        old = _set_aside(folder)
        log(f"another machine has continued this run; its earlier state on this one is in {old}")
    elif has_identity and _is_other_run(store, folder):
        _set_aside(folder)  # it has files that the new run lacks, such as history.json


def _is_other_run(store: Store, folder: Path) -> bool:
    """Returns whether the run at an address was replaced or rewound since `folder` has got it."""
    has_copy = exists(folder / "config.json")
    return has_copy and store.read(".identity") != read_file(folder / ".identity")


def fetch_checkpoint(folder: Path) -> None:
    """Adds the newest checkpoint at the address to the working folders, unless the run was last
    trained there and still has a checkpoint. Its arrays are fetched when they are needed."""
    if address_in(folder):
        on_process_0(lambda: _fetch_checkpoint(folder))
        share(folder)


def _fetch_checkpoint(folder: Path) -> None:
    if is_fetched(folder) or not local_steps(folder):
        fetch_newest(folder)


def fetch_newest(folder: Path) -> None:
    """Adds `digests.json` of the newest checkpoint at the address to this working folder. Only
    process 0 calls it. Each process later gets the arrays that it needs with `fetch_files`.

    Raises UserError if the run has lost all its checkpoints.
    """
    store = store_of(folder)
    steps = copied_steps(store)
    if not steps and not local_steps(folder):
        _check_restart(store)
    if steps and is_fetched(folder):
        _remove_outdated_checkpoints(folder)
    # The run's identifier is in readable digests. If those of step 8 are damaged, 4 is added too.
    for step in reversed(steps):
        checkpoint = _fetch_digests(folder, step)
        if _has_readable_digests(checkpoint):
            break


def _remove_outdated_checkpoints(folder: Path) -> None:
    """Removes the checkpoints of a download that the address has since deleted or replaced."""
    for step in local_steps(folder):
        if not is_at_address(folder, step):
            shutil.rmtree(folder / "checkpoints" / str(step), ignore_errors=True)


def _has_readable_digests(checkpoint: Path) -> bool:
    return digests.origin(checkpoint).step is not None


def steps_at_address(folder: Path) -> list[int]:
    """Returns the steps of the complete checkpoints at the address of a run, if it has one."""
    return on_process_0(lambda: copied_steps(store_of(folder))) if address_in(folder) else []


def fetch_step(folder: Path, step: int) -> None:
    """Adds the checkpoint of `step` from the address of a run, unless its folder has it.

    A folder that has trained, and lost its checkpoints, first gets the newest one. Otherwise, after
    a look at step 4 of 8, a resume there would find only step 4, and continue from it.
    """

    def fetch() -> None:
        if not is_fetched(folder):
            _fetch_checkpoint(folder)
        _fetch_digests(folder, step)

    if address_in(folder):
        on_process_0(fetch)
        share(folder)


def _fetch_digests(folder: Path, step: int) -> Path:
    """Returns the folder of a checkpoint, with `digests.json` from the address if it needs one.

    A download follows the address. Any other folder keeps its own digests, if they are readable.
    """
    file = folder / digests_name(step)
    if is_fetched(folder) or not _has_readable_digests(file.parent):
        content = store_of(folder).read(digests_name(step))
        if content is not None and content != read_file(file):
            shutil.rmtree(file.parent, ignore_errors=True)  # its shards are of another state
            save_atomically(file, content)
    return file.parent


def fetch_files(checkpoint: Path, names: Iterable[str] | None = None) -> None:
    """Verifies files of a checkpoint in a working folder (None: all), and fetches those that are
    missing or changed. Does nothing in another folder.

    Raises Damaged if the address has no intact copy either. A store that cannot be read is no
    damage: that raises UserError or RunError.
    """
    folder = checkpoint.parent.parent
    if not address_in(folder):
        return
    store = store_of(folder)
    expected = digests.listed(checkpoint)

    def fetch(name: str) -> None:
        repeated(lambda: _fetch_file(store, checkpoint, name, expected[name]), digests.Damaged)

    order = sorted(expected if names is None else names)
    random.Random(index()).shuffle(order)  # so the processes of a host fetch different files
    in_parallel(fetch, order)


def _fetch_file(store: Store, checkpoint: Path, name: str, digest: str) -> None:
    """Downloads a file of a checkpoint unless it is intact. Only a verified one gets its name."""
    folder = checkpoint.parent.parent
    file = checkpoint / name
    if is_file(file) and digests.of_file(file) == digest:
        return
    part = folder / f".{secrets.token_hex(8)}.part"
    try:
        if not store.fetch(f"checkpoints/{checkpoint.name}/{name}", part):
            raise digests.Damaged(f"{name} is missing")
        if digests.of_file(part) != digest:
            raise digests.Damaged(f"{name} has changed since it was saved")
        file.parent.mkdir(parents=True, exist_ok=True)
        os.replace(part, file)
    except OSError as error:
        if may_pass(error):
            raise
        raise _not_writable(folder, error) from None
    finally:
        part.unlink(missing_ok=True)


def _check_restart(store: Store) -> None:
    """Raises UserError if a run has lost its checkpoints: a new start would erase its metrics."""
    if _may_have_had_checkpoints(store) and store.read("metrics.jsonl"):
        raise UserError(
            f"{store.address} has no complete checkpoint any more: bring one back from a copy, or "
            "move metrics.jsonl away from there to start again at step 0"
        )


def _may_have_had_checkpoints(store: Store) -> bool:
    if store.read(SAVED) is not None:
        return True
    # Version 0.2 wrote neither `.saved` nor format.json.
    return store.read("format.json") is None and store.read("config.json") is not None


def steps_to_try(folder: Path, local: Iterable[int]) -> Iterator[int]:
    """Yields the steps of a run's checkpoints, newest first, until the caller can read one.

    Those that are only at its address are added when their turn comes. All processes must take the
    same number of steps. With the `local` steps 4 and 8, and 2, 4 and 6 at the address, it yields
    8 without listing the address, and then 6, 4 and 2.
    """
    steps = {*local}
    newest = max(steps)
    fetch_step(folder, newest)
    yield newest
    for step in sorted({*steps, *steps_at_address(folder)} - {newest}, reverse=True):
        fetch_step(folder, step)
        yield step


# Names of files -----------------------------------------------------------------------------------


def digests_name(step: int) -> str:
    """Returns the name of a checkpoint's `digests.json`, in the run folder and at the address."""
    return f"checkpoints/{step}/{digests.NAME}"


def local_steps(folder: Path) -> list[int]:
    """Returns the steps of the checkpoints with digests in a working folder, in order."""
    steps = sorted(int(name) for name in names_in(folder / "checkpoints") if name.isdecimal())
    return [step for step in steps if exists(folder / digests_name(step))]


def begun_steps(store: Store) -> list[int]:
    """Returns the steps of all checkpoints at an address, also of incomplete ones, in order."""
    return sorted(_files_by_step(store))


def copied_steps(store: Store) -> list[int]:
    """Returns the steps of the complete checkpoints at an address, in order.

    `digests.json` is copied last, so a checkpoint that has it is complete.
    """
    files = _files_by_step(store)
    return sorted(step for step in files if digests_name(step) in files[step])


def _files_by_step(store: Store) -> dict[int, list[str]]:
    """Lists files, since some buckets keep the empty folder of every deleted checkpoint."""
    files: dict[int, list[str]] = {}
    for name in store.find("checkpoints"):
        step = name.removeprefix("checkpoints/").partition("/")[0]
        if step.isdecimal():
            files.setdefault(int(step), []).append(name)
    return files


def is_at_address(folder: Path, step: int) -> bool:
    """Returns whether the address has the same checkpoint of `step` as a working folder."""
    return store_of(folder).read(digests_name(step)) == read_file(folder / digests_name(step))


def is_copied(name: str) -> bool:
    """Returns whether a file of a run folder is copied, apart from checkpoints.

    For example, `metrics.jsonl` and `source/model.py` are copied, but `.lock` and a half-written
    `*.part` are not. The secret key of a private run never leaves its machine.
    """
    left_out = (".", "checkpoints/", "wandb/", "privacy.key")
    return name == ".identity" or not (name.startswith(left_out) or name.endswith(".part"))


def copied_files(folder: Path) -> list[str]:
    """Returns the names of the files of a run folder that are copied, apart from checkpoints."""
    entries = []
    for path in folder.iterdir():
        if is_copied(f"{path.name}/" if is_dir(path) else path.name):
            entries.append(path)
    files = [path for entry in entries for path in (entry, *files_below(entry)) if is_file(path)]
    names = [file.relative_to(folder).as_posix() for file in files]
    return [name for name in names if is_copied(name)]


def read_file(path: Path) -> bytes | None:
    """Returns the content of a file, or None if there is none."""
    with contextlib.suppress(FileNotFoundError):  # it was just removed
        return repeated(path.read_bytes) if is_file(path) else None
    return None
