"""The files and folders of snapshots in host memory: which are complete, and which can be removed.

A snapshot holds the training state at one step of one generation of processes. If several processes
of a host hold the same arrays, only one of them writes a file. A file consists of

    8 bytes, little endian    length of the header
    header                    JSON: the part in this file, and all parts of the state
    arrays                    their bytes, at the offsets in the header

and gets its final name when it is complete. Files are in `/dev/shm`, so they outlive the processes.
Everybody can write there, so files and folders that other users could change are ignored.

This module does not need JAX, because supervisors read headers too.

Each folder belongs to one run.
A supervisor records the run in `run.json`, and locks this file as long as it lives. What failed
runs leave in memory stays there until the next start of the machine, unless it is removed.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from research.base.configuration import NonNegativeInt
from research.base.file_status import is_dir, is_file
from research.base.formats import Json
from research.base.private_folders import check_private, make_private
from research.errors import RunError, UserError
from research.run_folder.storage.disk_errors import files_below, matching, names_in, repeated
from research.run_folder.storage.folder import Line, RunFolder, complete_steps

NAME = re.compile(r"g(\d+)-s(\d+)-r(\d+)\.snapshot")

LONGEST_HEADER = 2**28

KEPT_STEPS = 5
"""Maximum number of steps of which a host keeps files."""


@dataclass(frozen=True)
class SnapshotPart:
    """One part of a snapshot, as hosts report it to each other."""

    generation: NonNegativeInt
    step: NonNegativeInt
    rank: NonNegativeInt
    part: str
    """Identifier of the arrays in the file: files with the same `part` hold the same arrays."""
    parts: tuple[str, ...]
    """Identifiers of all parts of the state."""

    @property
    def version(self) -> tuple[int, int]:
        """(step, generation): greater for newer snapshots."""
        return self.step, self.generation


@dataclass(frozen=True)
class SnapshotFile(SnapshotPart):
    """A complete file, which holds one part of a snapshot."""

    identity: str
    """Identifier of the run."""
    path: Path
    segments: tuple[str, ...] = ()
    """Names of the segments that the run had begun when this file was written."""

    def why_excluded(self, line: Line) -> str:
        """Returns a reason if this file is not on the `line` of its run."""
        return line.why_excluded(self.step, self.segments)


def memory_folder() -> Path:
    """Returns `/dev/shm`, whose files are in memory, or the temporary folder where it is
    missing."""
    shared = Path("/dev/shm")
    return shared if is_dir(shared) else Path(tempfile.gettempdir())


def snapshot_folder(identity: str, run: Path | str, host: str) -> Path:
    """Returns the folder in which `host` keeps its snapshots of a run.

    It depends on the path of the run folder too, because a copy of a run folder has the same
    identity, and must not share snapshots with the original.
    """
    host = re.sub(r"[^A-Za-z0-9.-]", "_", host)
    return memory_folder() / f"research-{run_digest(identity, run)}-{host}"


def run_digest(identity: str, run: Path | str) -> str:
    """Returns the part of this folder's name that belongs to the run."""
    return hashlib.sha256(f"{identity} {Path(run).resolve()}".encode()).hexdigest()[:16]


def file_name(generation: int, step: int, rank: int) -> str:
    """Returns the name of a complete file."""
    return f"g{generation}-s{step}-r{rank}.snapshot"


def read_header(path: Path) -> tuple[Json, int]:
    """Returns the header, and the offset of the arrays in bytes. Raises OSError or ValueError for a
    file that is no snapshot."""
    with open(path, "rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if not 0 < length < LONGEST_HEADER:
            raise ValueError(f"{path} has no header")
        return json.loads(file.read(length)), 8 + length


def list_files(folder: Path) -> list[SnapshotFile]:
    """Returns the complete files in a folder, without those that cannot be read, have the name of
    another step, or could be changed by other users."""
    found = []
    try:
        check_private(folder)
    except OSError:
        return []
    for path in matching(folder, "*.snapshot"):
        if not (match := NAME.fullmatch(path.name)):
            continue
        try:
            check_private(path)
            header, _ = repeated(partial(read_header, path))
            generation, step, rank = map(int, match.groups())
            if header["step"] != step:
                continue
            parts = tuple(header["parts"])
            identity = header["identity"]
            segments = tuple(header.get("segments", ()))
            found.append(
                SnapshotFile(
                    generation, step, rank, header["part"], parts, identity, path, segments
                )
            )
        except OSError, ValueError, KeyError, TypeError:
            continue
    return found


def complete_snapshots(files: Iterable[SnapshotPart]) -> list[tuple[int, int]]:
    """Returns (step, generation) of the snapshots whose parts are all in `files`, newest first."""
    present: dict[tuple[int, int], set[str]] = {}
    needed: dict[tuple[int, int], set[str]] = {}
    for file in files:
        present.setdefault(file.version, set()).add(file.part)
        needed[file.version] = set(file.parts)
    complete = (version for version in present if present[version] >= needed[version])
    return sorted(complete, reverse=True)


def remove_old(folder: Path, generation: int) -> None:
    """Removes the files that newer ones of `generation` have made useless.

    Three complete snapshots stay. A host that has only parts of the state keeps `KEPT_STEPS` steps.
    """
    files = list_files(folder)
    complete = [version for version in complete_snapshots(files) if version[1] == generation]
    versions = sorted({f.version for f in files if f.generation == generation}, reverse=True)
    if len(complete) < 2 and len(versions) < KEPT_STEPS:
        return
    oldest = complete[2] if len(complete) > 2 else versions[:KEPT_STEPS][-1]
    for file in files:
        if file.generation < generation or file.version < oldest:
            file.path.unlink(missing_ok=True)
    for path in matching(folder, ".g*.part"):  # of a process that was killed while it wrote
        if (match := re.match(r"\.g(\d+)-", path.name)) and int(match[1]) < generation:
            path.unlink(missing_ok=True)


def clear(folder: Path) -> None:
    """Removes the folder and its files."""
    for path in matching(folder, "*"):
        path.unlink(missing_ok=True)
    if is_dir(folder):
        os.rmdir(folder)


RECORD = "run.json"

FOLDER = re.compile(r"research-([0-9a-f]{16})-.+")

RECENT_SECONDS = 3600
"""Age from which files without an owner count as left over."""


class Leftover(NamedTuple):
    """A file or folder outside of run folders, and what is known about it."""

    path: Path
    description: str
    is_used: bool = False
    """Whether a process uses it, or may use it."""
    is_useful: bool = False
    """Whether its run could continue from it."""
    is_dead: bool = False
    """Whether it is certain that nobody needs it any more."""

    def size(self) -> int:
        """Returns its size in bytes."""
        total = 0
        for path in (self.path, *files_below(self.path)):
            with contextlib.suppress(FileNotFoundError):  # just removed
                total += path.lstat().st_size if is_file(path) else 0
        return total

    def remove(self) -> None:
        """Removes it, unless a process uses it now."""
        if not is_dir(self.path):
            self.path.unlink(missing_ok=True)
            return
        with _locked(self.path) as is_free:
            if is_free:
                shutil.rmtree(self.path, ignore_errors=True)


def claim(folder: Path, run: str) -> IO[str]:
    """Records that `folder` has the snapshots of the run folder `run`.

    It counts as used until the returned file is closed, or this process ends. Raises OSError if
    the folder is not private, or is being removed.
    """
    make_private(folder)
    record = open(folder / RECORD, "a+")  # noqa: SIM115 - open as long as the folder is used
    fcntl.flock(record, fcntl.LOCK_SH)
    if os.fstat(record.fileno()).st_nlink == 0:
        record.close()
        raise FileNotFoundError(f"{folder} has just been removed")
    record.truncate(0)
    record.write(json.dumps({"run": run}))
    record.flush()
    return record


def snapshot_leftovers() -> list[Leftover]:
    """Returns this user's folders of snapshots on this host."""
    found = []
    for folder in sorted(memory_folder().iterdir()):
        if match := FOLDER.fullmatch(folder.name):
            with contextlib.suppress(OSError, ValueError):  # of another user, removed, or damaged
                check_private(folder)
                found.append(_describe(folder, match[1]))
    return found


def remove_dead_snapshots() -> None:
    """Removes the snapshots of ended runs that have a newer checkpoint, or have abandoned them."""
    for leftover in snapshot_leftovers():
        if leftover.is_dead:
            leftover.remove()


def _describe(folder: Path, digest: str) -> Leftover:
    with _locked(folder) as is_free:
        if not is_free:
            return Leftover(folder, "snapshots of a run that is training", is_used=True)
    try:
        run = RunFolder(Path(json.loads((folder / RECORD).read_text())["run"]))
    except FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError:
        is_recent = time.time() - folder.stat().st_mtime < RECENT_SECONDS
        return Leftover(folder, "snapshots of an unknown run", is_used=is_recent)
    if run_digest(run.known_identity(), run.path) != digest:
        return Leftover(folder, f"snapshots of {run.path}, which is gone or another run now")
    # The names decide, because a file that cannot be read now may be intact.
    names = {*names_in(folder)}
    with contextlib.suppress(UserError, RunError):  # the run's own commands report its damage
        line = Line(run.segments())
        names -= {file.path.name for file in list_files(folder) if file.why_excluded(line)}
    step = max((int(m[2]) for m in map(NAME.fullmatch, names) if m), default=-1)
    if step <= max(complete_steps(run.checkpoints), default=-1):
        text = f"snapshots of {run.path}, which does not need them"
        return Leftover(folder, text, is_dead=True)
    description = f"step {step} of {run.path}, from which `research resume` continues"
    return Leftover(folder, description, is_useful=True)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[bool]:
    """Locks a folder of snapshots while it is examined or removed. Yields whether it was free."""
    try:
        record = open(folder / RECORD)  # noqa: SIM115 - closed below
    except OSError:  # an unknown run, or no folder of snapshots
        yield True
        return
    with record:
        try:
            fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            yield False
            return
        yield True
