"""Lets Orbax write and read a folder of any name, such as `widths=[64]`.

Orbax searches its own folders with patterns, and does not escape their paths. With brackets, it
finds no files of the processes, and so writes no common index of the arrays.
"""

import contextlib
import glob
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import orbax.checkpoint as ocp
from etils import epath

from research.errors import UserError
from research.run_folder.storage.disk_errors import names_in


class LiteralPath(epath.gpath.PosixGPath):
    """A path whose own characters are no part of a pattern."""

    def glob(self, pattern: str) -> Iterator[Self]:
        return (self / name for name in glob.glob(pattern, root_dir=self))


def for_orbax(folder: Path) -> epath.Path:
    """Returns the form in which Orbax has to get a `folder`."""
    return LiteralPath(folder.absolute())


def check_name(folder: Path) -> None:
    """Raises UserError if Orbax would look for the arrays of `folder` in another one."""
    if "\\" in str(path := folder.absolute()):
        raise UserError(
            f"{path} has a backslash, which the store of the arrays takes for a slash: use a path "
            "without one"
        )


def holds_arrays(arrays: Path) -> bool:
    """Returns whether a new folder of `arrays` has the index of the files of all processes."""
    return "manifest.ocdbt" in names_in(arrays)


def lacks_index(arrays: Path) -> bool:
    """Returns whether the files of the processes in a folder of `arrays` were never merged."""
    names = names_in(arrays)
    return "manifest.ocdbt" not in names and any(n.startswith("ocdbt.process_") for n in names)


@contextlib.contextmanager
def readable(arrays: Path) -> Iterator[epath.Path]:
    """Yields a folder from which Orbax can read these `arrays`, and changes nothing in theirs.

    Versions up to 0.7 completed checkpoints without an index. These get one in a temporary folder,
    beside links to their files.
    """
    if not lacks_index(arrays):
        yield for_orbax(arrays)
        return
    with tempfile.TemporaryDirectory() as temporary:
        for name in names_in(arrays):
            Path(temporary, name).symlink_to((arrays / name).absolute())
        merged = for_orbax(Path(temporary))
        ocp.PyTreeCheckpointHandler().finalize(merged)
        yield merged
