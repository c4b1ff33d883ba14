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

import hashlib
import json
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from research.base import formats
from research.base.file_status import exists
from research.errors import UserError
from research.run_folder.storage.disk_errors import files_below, repeated

NAME = "digests.json"
COVERED = "default"
"""Orbax's name of the folder with the arrays."""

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


def write(
    checkpoint: Path,
    run: str,
    step: int | None,
    known: Mapping[str, str] = {},
    segments: Sequence[str] | None = None,
) -> None:
    """Writes the digests of a checkpoint whose other files are complete, with its origin. It reads
    only the files whose digests are not `known`."""
    beside = (name for name in (POSITION, ORDERS) if exists(checkpoint / name))
    digests = of_arrays(checkpoint, known) | {name: of_file(checkpoint / name) for name in beside}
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
    except FileNotFoundError, NotADirectoryError, ValueError, AttributeError:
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
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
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
    except FileNotFoundError, NotADirectoryError:
        return {}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Damaged(f"its {NAME} cannot be read ({error})") from None
    return digests


def of_arrays(checkpoint: Path, known: Mapping[str, str] = {}) -> dict[str, str]:
    """Returns the `known` digests, and those of all other files with arrays and their metadata."""
    files = (str(path.relative_to(checkpoint)) for path in files_below(checkpoint / COVERED))
    names = [name for name in files if name not in known]
    with ThreadPoolExecutor(THREADS) as pool:
        digests = pool.map(lambda name: of_file(checkpoint / name), names)
        return {**known, **dict(zip(names, digests, strict=True))}


def _read(checkpoint: Path) -> formats.Json:
    """Returns the content of `digests.json`. A newer format raises UserError: it is no damage."""
    return formats.CHECKPOINT.read(json.loads(repeated((checkpoint / NAME).read_text)), checkpoint)


def of_file(path: Path) -> str:
    """Computes the SHA-256 of a file."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
