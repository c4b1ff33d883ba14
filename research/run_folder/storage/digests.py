"""SHA-256 digests of a checkpoint's files: written with it, and verified before it is restored.

`digests.json` is part of the checkpoint and covers its arrays and their metadata (`default/`). A
bit that changes on the disk or in transfer causes an error instead of a slightly different model.
It also names the run, the step and the segments, so that a checkpoint is not taken for another.
The digests are no signature: whoever can change the checkpoint can also change them. To detect
that, store the output of

    sha256sum RUN/checkpoints/STEP/digests.json

somewhere else, and compare. Reading is limited by the disk or by SHA-256 (about 2 GB/s per core
with hardware instructions). Several files are read in parallel. If a run has several processes,
each one reads a part of the files, both after writing and before restoring.
"""

import contextlib
import hashlib
import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from research.base import formats
from research.errors import UserError
from research.hosts.group import processes
from research.run_folder.storage.disk_errors import files_below, matching, repeated

NAME = "digests.json"
COVERED = "default"
"""Orbax's name of the folder with the arrays. Orbax still writes other files next to it."""

POSITION = "stream.json"
"""File of a checkpoint with the position in a stream of examples. It is covered too."""
ORDERS = "layer_orders.json"
"""File of a checkpoint with its `Weights.orders`, if it has any. It is covered too."""

THREADS = 8


class Damaged(Exception):
    """A checkpoint whose files are missing or changed."""


class Origin(NamedTuple):
    """Where a checkpoint comes from; None for what it does not say."""

    run: str | None
    """Identifier of the run."""
    step: int | None
    segments: Sequence[str] | None = None
    """Names of the segments that the run had begun."""


class WrittenFile(NamedTuple):
    """A file of a checkpoint, as the process that wrote it has read it."""

    size: int  # bytes
    modified: int  # time of the last change, ns
    sha256: str


def written_by(process: int, checkpoint: Path) -> dict[str, WrittenFile]:
    """Returns the files that a process has written into a checkpoint, by their final names.

    `process` is its `jax.process_index()`. Until all processes have written, the folder of the
    arrays has a longer name.
    """
    written = {}
    for folder in matching(checkpoint, f"{COVERED}*"):
        names = _files_in(folder / f"ocdbt.process_{process}", folder)
        states = [_state(folder / name) for name in names]
        digests = _digests_of(folder, names)
        for name, state, digest in zip(names, states, digests, strict=True):
            written[f"{COVERED}/{name}"] = WrittenFile(*state, digest)
    return written


def send(checkpoint: Path, step: int | None) -> None:
    """Sends the digests of the files that this process has written to process 0. If they cannot be
    read here, process 0 reads them."""
    with contextlib.suppress(OSError):
        import jax  # launchers and the doctor import this module, and must not load JAX

        written = json.dumps(written_by(jax.process_index(), checkpoint))
        name = f"{_name_of_messages(step)}{processes.index()}"
        processes.rendezvous().client.key_value_set(name, written)


def receive(step: int | None) -> dict[str, WrittenFile]:
    """Returns the files of all processes that have called `send` for this step."""
    connection = processes.rendezvous()
    written: dict[str, WrittenFile] = {}
    if connection is not None:
        for _, text in connection.client.key_value_dir_get(_name_of_messages(step)):
            written |= {name: WrittenFile(*file) for name, file in json.loads(text).items()}
        connection.client.key_value_delete(_name_of_messages(step))
    return written


def write(
    checkpoint: Path,
    run: str,
    step: int | None,
    written: Mapping[str, WrittenFile] | None = None,
    segments: Sequence[str] | None = None,
) -> None:
    """Writes the digests of a checkpoint whose other files are complete, with its origin.

    Reads only the files that are not among those `written`, or have changed since.
    """
    names = _files_in(checkpoint / COVERED, checkpoint)
    digests = {
        name: file.sha256
        for name, file in (written or {}).items()
        if name in names and _state(checkpoint / name) == (file.size, file.modified)
    }
    others = [name for name in names if name not in digests]
    digests |= dict(zip(others, _digests_of(checkpoint, others), strict=True))
    record(checkpoint, run, step, digests, segments)


def record(
    checkpoint: Path,
    run: str,
    step: int | None,
    digests: dict[str, str],
    segments: Sequence[str] | None = None,
) -> None:
    """Writes the given `digests` of a checkpoint's arrays, with its origin."""
    beside = (name for name in (POSITION, ORDERS) if (checkpoint / name).exists())
    digests = digests | {name: of_file(checkpoint / name) for name in beside}
    content = Origin(run, step, segments)._asdict() | {"sha256": dict(sorted(digests.items()))}
    (checkpoint / NAME).write_text(
        json.dumps(formats.CHECKPOINT.numbered(content), indent=2) + "\n"
    )


def change_run(checkpoint: Path, run: str) -> None:
    """Makes the copy of a checkpoint one of another `run`, unless it names none."""
    if origin(checkpoint).run is not None:
        content = formats.CHECKPOINT.numbered(_read(checkpoint) | {"run": run})
        (checkpoint / NAME).write_text(json.dumps(content, indent=2) + "\n")


def origin(checkpoint: Path) -> Origin:
    """Returns where a checkpoint comes from, unless its digests are missing or damaged."""
    try:
        content = _read(checkpoint)
        names = content.get("segments")
        segments = tuple(map(str, names)) if isinstance(names, list) else None
        return Origin(content.get("run") or None, content.get("step"), segments)
    except (FileNotFoundError, NotADirectoryError, ValueError, AttributeError):
        return Origin(None, None)


def check_origin(checkpoint: Path, run: str) -> None:
    """Raises UserError if a checkpoint is not of the step in its name, or not of this `run`.

    An empty `run` is unknown, and equals all others. A rewind only changes what follows a `+`.
    """
    saved = origin(checkpoint)
    if run and saved.run and saved.run.partition("+")[0] != run.partition("+")[0]:
        raise UserError(
            f"{checkpoint} is a checkpoint of another run: move it back to the folder of that run, "
            "or start from its weights with `research export` and --run.initialize-from"
        )
    if saved.step is not None and str(saved.step) != checkpoint.name:
        raise UserError(
            f"{checkpoint} was saved at step {saved.step}: rename it to {saved.step}, or move it "
            "out of the folder"
        )


def check(checkpoint: Path, part: int = 0, parts: int = 1) -> bool:
    """Verifies every `parts`-th file of a checkpoint, from number `part` on. Returns False if it
    has no digests.

    Raises Damaged if a file is missing or has another digest, and OSError if the disk fails. One
    bad read proves neither, so it is repeated.
    """
    if not (digests := listed(checkpoint)):
        return False

    def verify(name: str) -> None:
        try:
            digest = of_file(checkpoint / name)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            raise Damaged(f"{name} is missing") from None
        if digest != digests[name]:
            raise Damaged(f"{name} has changed since it was saved: its SHA-256 is {digest[:12]}...")

    with ThreadPoolExecutor(THREADS) as pool:
        names = sorted(digests)[part::parts]
        list(pool.map(lambda name: repeated(lambda: verify(name), Damaged), names))
    return True


def listed(checkpoint: Path) -> dict[str, str]:
    """Returns the digests in `digests.json` by the names of the files, or none without that file.

    Raises Damaged if its content is invalid.
    """
    try:
        digests = dict(_read(checkpoint)["sha256"])
        if any(Path(name).is_absolute() or ".." in Path(name).parts for name in digests):
            raise ValueError("it names a file outside of the checkpoint")
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Damaged(f"its {NAME} cannot be read ({error})") from None
    return digests


def of_arrays(checkpoint: Path) -> dict[str, str]:
    """Computes the digests of the files with a checkpoint's arrays and their metadata."""
    names = _files_in(checkpoint / COVERED, checkpoint)
    return dict(zip(names, _digests_of(checkpoint, names), strict=True))


def _read(checkpoint: Path) -> formats.Json:
    """Returns the content of `digests.json`. A newer format raises UserError: it is no damage."""
    return formats.CHECKPOINT.read(json.loads(repeated((checkpoint / NAME).read_text)), checkpoint)


def _name_of_messages(step: int | None) -> str:
    return f"research/digests/{step}/"


def _files_in(folder: Path, checkpoint: Path) -> list[str]:
    """Returns the names of all files in a folder of a checkpoint, sorted."""
    return sorted(str(path.relative_to(checkpoint)) for path in files_below(folder))


def _state(path: Path) -> tuple[int, int]:
    """Returns size and time of the last change of a file."""
    status = path.stat()
    return status.st_size, status.st_mtime_ns


def _digests_of(checkpoint: Path, names: list[str]) -> list[str]:
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(lambda name: of_file(checkpoint / name), names))


def of_file(path: Path) -> str:
    """Computes the SHA-256 of a file."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
