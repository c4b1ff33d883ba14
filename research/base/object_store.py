"""Reads and writes the files at addresses such as s3://bucket/text.txt.

That works for all stores that fsspec knows. Credentials come from the environment or from files, as
the library of each store documents it.
"""

import contextlib
import hashlib
import inspect
import os
import posixpath
import re
import tempfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from research.base.file_status import exists, is_file
from research.base.optional_packages import install_command
from research.base.outages import despite_outages
from research.errors import RunError, UserError

CREDENTIALS = re.compile(r"[^/]*:/+[^/]*:.*@|.*[?&][^=]*(signature|sig|token|credential)=", re.I)
"""Beginning of s3://KEY:SECRET@bucket/file, or of https://host/file?token=SECRET."""

REQUESTS = 16
"""Number of requests that a process sends to a store at the same time."""

BLOCK_BYTES = 2**25


def address_of(place: Path | str) -> str:
    """Returns an address in its usual form. Raises UserError if it contains credentials."""
    scheme, _, rest = str(place).partition(":")  # `Path` makes s3:/bucket of s3://bucket
    if CREDENTIALS.match(str(place)):
        raise UserError(
            f"an address that begins with {scheme}:// contains credentials, and run folders "
            "would store them: leave them out, and set them in the environment"
        )
    return f"{scheme}://{rest.strip('/')}"


def in_parallel[Result](request: Callable[[Any], Result], items: Iterable[Any]) -> list[Result]:
    """Returns `request` of each item. After an error, no further request starts."""
    with ThreadPoolExecutor(REQUESTS) as pool:
        return list(pool.map(request, items))


class Store:
    """The files below an address. Their names are relative to it."""

    def __init__(self, place: Path | str):
        """Raises UserError for an address that contains credentials, or that needs a library that
        is not installed."""
        self.address = address_of(place)
        try:
            import fsspec

            self._files, self._root = fsspec.url_to_fs(self.address)
        except ImportError:
            raise UserError(
                f"{self.address} needs a library that is not installed: run "
                f"`{install_command('remote')}` for s3:// and gs://"
            ) from None
        except ValueError:
            raise UserError(
                f"{self.address} begins with an unknown kind of address: use s3://, gs://, or a "
                "path on this machine"
            ) from None

    def find(self, folder: str = "") -> dict[str, Any]:
        """Returns the names of all files in a folder, each with what the store says about it.

        The name of a file at the address itself is empty.
        """
        self._files.invalidate_cache()
        found = self._ask("read", lambda: self._files.find(self._path(folder), detail=True))
        self._files.invalidate_cache()
        # Mounted buckets and consoles store a folder as an empty object.
        found = {path: info for path, info in found.items() if not path.endswith("/")}
        names = {path.removeprefix(self._root).strip("/"): info for path, info in found.items()}
        # In a store, a name can contain "..", but its copy must not leave the local folder.
        return {name: info for name, info in names.items() if ".." not in name.split("/")}

    def children(self, folder: str = "") -> list[str]:
        """Returns the names of the files and folders in a folder, without those further down. The
        name of a folder ends with a slash."""
        self._files.invalidate_cache()
        path = self._path(folder)
        entries = self._ask_for_file(lambda: self._files.ls(path, detail=True)) or []
        self._files.invalidate_cache()  # or files that others add later would seem to be missing
        kinds = {entry["name"].removeprefix(path).strip("/"): entry["type"] for entry in entries}
        names = sorted(kinds.keys() - {"", ".."})
        return [name + "/" * (kinds[name] == "directory") for name in names]

    def has(self, name: str) -> bool:
        """Returns whether there is such a file."""
        return self._ask_for_file(partial(self._files.info, self._path(name))) is not None

    def read(self, name: str) -> bytes | None:
        """Returns the content of a file, or None if there is none."""
        return self._ask_for_file(partial(self._content, name))

    def digest(self, name: str, size: int | None = None) -> str | None:
        """Returns the SHA-256 of a file, or None if there is none. Its `size` can save requests."""

        def compute() -> str:
            if size is not None and size <= BLOCK_BYTES:  # one request
                return hashlib.sha256(self._content(name)).hexdigest()
            digest = hashlib.sha256()
            with self._files.open(self._path(name), "rb") as file:
                while block := file.read(BLOCK_BYTES):
                    digest.update(block)
            return digest.hexdigest()

        return self._ask_for_file(compute)

    def write(self, name: str, content: bytes) -> None:
        """Writes or replaces a file."""
        self._ask("write to", lambda: self._files.pipe_file(self._path(name), content))

    def upload(self, files: list[Path], names: list[str]) -> None:
        """Copies local files to these names."""
        for file, name in zip(files, names, strict=True):
            self._ask("write to", partial(self._files.put_file, str(file), self._path(name)))

    def copy(self, folder: str, target: str) -> None:
        """Copies the files of a folder within the store."""

        def copy(name: str) -> None:
            paths = self._path(name), self._path(target + name.removeprefix(folder))
            self._ask("write to", partial(self._files.copy, *paths))

        in_parallel(copy, self.find(folder))

    def fetch(self, name: str, target: Path) -> bool:
        """Copies a file to `target`. Returns False if there is none."""

        def copy() -> bool:
            self._files.get_file(self._path(name), str(target))
            return is_file(target)

        return bool(self._ask_for_file(copy))

    def download(self, name: str, target: Path) -> None:
        """Copies a file or folder to a new path, which appears when the copy is complete."""
        names = [*self.find(name)]
        target.parent.mkdir(parents=True, exist_ok=True)

        def copy() -> None:
            with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
                part = Path(temporary, "part")
                copies = [str(part / posixpath.relpath(f"/{each}", f"/{name}")) for each in names]
                self._files.get([self._path(each) for each in names], copies)
                if not exists(target):  # another process may have been faster
                    os.replace(part, target)

        self._ask("read", copy)

    def remove(self, names: list[str]) -> None:
        """Deletes files, in any order."""

        def remove(name: str) -> None:
            with contextlib.suppress(FileNotFoundError):
                self._files.rm_file(self._path(name))

        in_parallel(lambda name: self._ask("delete files of", partial(remove, name)), names)

    def _content(self, name: str) -> bytes:
        """Reads a small file in one request. To read it in parts, s3fs would ask for its size."""
        read = self._files.cat_file
        has_parts = "max_concurrency" in inspect.signature(read).parameters
        return read(self._path(name), **({"max_concurrency": 1} if has_parts else {}))

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}".rstrip("/")

    def _ask_for_file[Result](self, request: Callable[[], Result]) -> Result | None:
        def unless_missing() -> Result | None:
            with contextlib.suppress(FileNotFoundError):
                return request()
            return None

        return self._ask("read", unless_missing)

    def _ask[Result](self, action: str, request: Callable[[], Result]) -> Result:
        """Returns `request()`. Turns all errors of the store's library into a UserError with their
        first line, except the outages that a job waits for."""
        try:
            return despite_outages(request, self.address)
        except RunError, UserError:
            raise
        except Exception as error:
            reason = (str(error).strip() or type(error).__name__).splitlines()[0][:200]
            raise UserError(
                f"cannot {action} {self.address} ({reason}): check the address, your credentials "
                "and the network"
            ) from error
