"""Downloads data into a cache: public data sets, the Hugging Face Hub, and object stores.

The files of public data sets are looked for on disk, downloaded if they are missing, and verified
by their digests. Data sets of the Hub are loaded by name, through the optional package `datasets`.

Addresses such as s3://bucket/text.txt work for all stores that fsspec can read.
Training needs random access, so data are first copied into the cache. Credentials come from the
environment or from files, as the library of each store documents it.
"""

import contextlib
import gzip
import hashlib
import importlib.util
import inspect
import os
import posixpath
import re
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from research.base.optional_packages import install_command
from research.base.paths import is_address
from research.errors import RunError, UserError
from research.hosts.group.log import hidden_spinner, log
from research.hosts.system.outages import despite_outages
from research.hosts.system.private_folders import check_private, make_private

CONNECT_SECONDS = 5
READ_SECONDS = 30


@dataclass(frozen=True)
class PublishedFile:
    """A data file, and how to download and verify it."""

    name: str
    """File name in the folder of its data set."""
    sha256: str
    """SHA-256 of the file, hexadecimal."""
    url: str = ""
    """Download address. Empty if the file cannot be downloaded separately."""
    unpacked_sha256: str = ""
    """SHA-256 of the decompressed content of a gz file. If it is set, the compression may
    differ."""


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


def packaged(package: str, path: str, sha256: str) -> bytes:
    """Returns the verified content of a data file in an installed package.

    Does not import the package, because `import sklearn` takes 3 to 5 seconds. Raises UserError if
    the package or the file is missing.
    """
    spec = importlib.util.find_spec(package)
    for folder in (spec.submodule_search_locations or []) if spec else []:
        if (Path(folder) / path).is_file():
            fix = f"install {package} again"
            return _read_verified(Path(folder) / path, PublishedFile(path, sha256), fix)
    raise UserError(f"no installed {package} contains {path}: install the version in requirements/")


def find(folder: str, files: Sequence[PublishedFile]) -> list[bytes]:
    """Returns the verified contents of a data set's files.

    Searches `$RESEARCH_DATA/<folder>`, then the cache, and downloads missing files into the cache.
    Decompresses files with `unpacked_sha256`. Raises UserError if a file is not available or its
    digest is wrong.
    """
    return [_find_one(folder, file) for file in files]


def find_on_disk(folder: str, file: PublishedFile) -> bytes | None:
    """Returns the verified content of a file in `$RESEARCH_DATA` or the cache, if it is there.

    Never downloads. Raises UserError if the digest is wrong.
    """
    configured = os.environ.get("RESEARCH_DATA")
    if configured:
        root = Path(configured).expanduser()
        if not root.is_dir():
            raise UserError(
                f"RESEARCH_DATA={configured} is not a folder: set it to a folder that contains "
                f"{folder}/{file.name}, or unset it"
            )
        path = root / folder / file.name
        if path.is_file():
            return _read_verified(path, file)

    path = cache_folder() / "data" / folder / file.name
    return _read_verified(path, file) if path.is_file() else None


def _find_one(folder: str, file: PublishedFile) -> bytes:
    if (content := find_on_disk(folder, file)) is not None:
        return content
    path = cache_folder() / "data" / folder / file.name
    _download(path, file)
    return _read_verified(path, file)


def _read_verified(
    path: Path, file: PublishedFile, fix: str = "delete it, so that it is downloaded again"
) -> bytes:
    """Returns the decompressed content. Raises UserError if its digest is wrong."""
    content = path.read_bytes()
    expected = file.unpacked_sha256 or file.sha256
    if file.unpacked_sha256:
        try:
            content = gzip.decompress(content)
        except (OSError, EOFError, zlib.error) as error:
            raise UserError(f"{path} is not a complete gz file ({error}): {fix}") from error
    actual = hashlib.sha256(content).hexdigest()
    if actual != expected:
        what = "decompressed content" if file.unpacked_sha256 else "content"
        raise UserError(
            f"{path} is not the published file: the SHA-256 of its {what} is {actual}, but must be "
            f"{expected}; {fix}"
        )
    return content


def _download(path: Path, file: PublishedFile) -> None:
    """Downloads a file to `path` atomically. Raises UserError if this fails."""
    fix = f"set RESEARCH_DATA to a folder that contains {path.parent.name}/{file.name}"
    if not file.url:
        raise UserError(f"{file.name} cannot be downloaded separately: {fix}")

    import pooch  # imports `requests`, so it is imported only for downloads

    progress = _Progress(file.name) if sys.stderr.isatty() else None
    downloader = pooch.HTTPDownloader(
        progressbar=progress or False, timeout=(CONNECT_SECONDS, READ_SECONDS)
    )
    retrieve = partial(
        pooch.retrieve,
        file.url,
        known_hash=f"sha256:{file.sha256}",
        fname=file.name,
        path=path.parent,
        downloader=downloader,
    )
    with hidden_spinner():
        try:
            despite_outages(retrieve, file.url)
        except (OSError, ValueError) as error:  # no network, no space, or a wrong digest
            raise UserError(
                f"{file.name} is missing and could not be downloaded from {file.url} "
                f"({_root_cause(error)}): {fix}, or use a machine that can reach this address"
            ) from error
        finally:
            if progress:
                progress.close()


def _root_cause(error: Exception) -> str:
    """Returns the message of the innermost exception. The outer ones only repeat the address."""
    cause: BaseException = error
    while cause.__cause__ or cause.__context__:
        cause = cause.__cause__ or cause.__context__  # type: ignore[assignment]
    return str(cause) or type(cause).__name__


class _Progress:
    """A progress bar with the interface that pooch expects."""

    def __init__(self, description: str):
        self._description = description
        self._bar: Any = None
        self.total = 0  # bytes; set by pooch

    def update(self, size: int) -> None:
        if self._bar is None:
            from rich.console import Console
            from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn

            self._bar = Progress(
                TextColumn("{task.description}"),
                BarColumn(),
                DownloadColumn(),
                console=Console(stderr=True),
            )
            self._task = self._bar.add_task(self._description, total=self.total)
            self._bar.start()
        self._bar.update(self._task, advance=size)

    def reset(self) -> None:
        """Resets the bar. pooch calls this before it fills the bar at the end."""
        if self._bar is not None:
            self._bar.reset(self._task, total=self.total)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.stop()


HUB = "hf:"


def hub_files(source: str) -> list[Path]:
    """Returns the Arrow files of `hf:NAME[:CONFIG[:SPLIT]]`, in the cache of `datasets`."""
    name, *more = source.removeprefix(HUB).split(":")
    if not name or len(more) > 2:
        raise UserError(
            f"{source} names no data set: write hf:NAME, hf:NAME:CONFIG or hf:NAME:CONFIG:SPLIT, "
            "such as hf:allenai/c4:en"
        )
    config, split = (*more, "", "")[:2]
    dataset = load_from_hub(name, config or None, split or "train")
    return [Path(file["filename"]) for file in dataset.cache_files]


def load_from_hub(
    name: str,
    config: str | None = None,
    split: str = "train",
    fix: str = "check the name, or give the folder of a copy in its place",
) -> Any:
    """Returns a split as a `datasets.Dataset`. `name` may also be the folder of a copy.

    Raises UserError, which ends with `fix`, if it is not available.
    """
    try:
        import datasets
    except ImportError:
        raise UserError(
            f"{name} is read by the package `datasets`, which is not installed: run "
            f"`{install_command('datasets')}`"
        ) from None
    try:
        load = partial(datasets.load_dataset, name, config, split=split)
        return despite_outages(load, "the Hugging Face Hub")
    except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as error:
        place = name if Path(name).is_dir() else f"https://huggingface.co/datasets/{name}"
        reason = str(error).partition("\n")[0] or type(error).__name__
        raise UserError(
            f"{place} could not be read into {datasets.config.HF_DATASETS_CACHE} ({reason}): {fix}"
        ) from error


Result = TypeVar("Result")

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


def in_parallel(request: Callable[[Any], Result], items: Iterable[Any]) -> list[Result]:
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
            return target.is_file()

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
                if not target.exists():  # another process may have been faster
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

    def _ask_for_file(self, request: Callable[[], Result]) -> Result | None:
        def unless_missing() -> Result | None:
            with contextlib.suppress(FileNotFoundError):
                return request()
            return None

        return self._ask("read", unless_missing)

    def _ask(self, action: str, request: Callable[[], Result]) -> Result:
        """Returns `request()`. Turns all errors of the store's library into a UserError with their
        first line, except the outages that a job waits for."""
        try:
            return despite_outages(request, self.address)
        except (RunError, UserError):
            raise
        except Exception as error:
            reason = (str(error).strip() or type(error).__name__).splitlines()[0][:200]
            raise UserError(
                f"cannot {action} {self.address} ({reason}): check the address, your credentials "
                "and the network"
            ) from error


def local_data(path: str) -> str:
    """Returns `path`, or if it is the address of a file or folder, the path of a copy in the cache.

    A file that has changed in the store is copied again. Raises UserError if there is none.
    """
    if not is_address(path):
        return path
    store = Store(path)
    files = store.find()
    if not files:
        raise UserError(f"there is no file or folder at {store.address}: check how it is written")
    # What a store says about a file includes its size and the time of its last change.
    version = hashlib.sha256(repr((store.address, sorted(files.items()))).encode()).hexdigest()
    copy = cache_folder() / "data" / "remote" / version[:16] / posixpath.basename(store.address)
    if not copy.exists():
        log(f"copying {store.address} to {copy}")
        store.download("", copy)
    return str(copy)
