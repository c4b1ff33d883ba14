"""The folder for downloads, tokenizers, tokens and compiled programs, and its files."""

import os
import tempfile
from pathlib import Path

from research.base.private_folders import check_private, make_private
from research.errors import UserError


def cache_folder() -> Path:
    """Returns the folder for downloads, tokenizers, tokens and compiled programs.

    It is `$RESEARCH_CACHE`, or `~/.cache/reigen` if that is not set. A user without a home, as in
    some containers, gets a private folder for temporary files. Raises UserError if another user
    has taken its name.
    """
    if configured := os.environ.get("RESEARCH_CACHE"):
        return Path(configured).expanduser()
    try:
        return Path.home() / ".cache" / "reigen"
    except RuntimeError:
        folder = Path(tempfile.gettempdir()) / f"reigen-{os.geteuid()}"
    try:
        make_private(folder)
    except OSError as error:
        raise UserError(
            f"there is no home folder for a cache, and {folder} {error.strerror}: set "
            "RESEARCH_CACHE to a folder of your own"
        ) from error
    return folder


def read_cached(path: Path) -> bytes | None:
    """Returns the content of a file that `save_atomically` wrote, or None if there is none.

    Ignores files that other users could change, because nothing else verifies their content.
    """
    try:
        check_private(path)
        return path.read_bytes()
    except OSError:
        return None


def save_atomically(path: Path, content: bytes) -> None:
    """Writes a file atomically: other processes never see an incomplete file.

    Raises UserError if the folder is not writable.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
            file.write(content)
        os.replace(file.name, path)
    except OSError as error:
        raise UserError(
            f"cannot write {path}: {error.strerror or error}; set RESEARCH_CACHE to a writable "
            "folder with enough space"
        ) from error
