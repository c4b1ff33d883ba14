"""Downloads data into a cache: public data sets, the Hugging Face Hub, and object stores.

The files of public data sets are looked for on disk, downloaded if they are missing, and verified
by their digests. Data sets of the Hub are loaded by name, through the optional package `datasets`.

Training needs random access, so data at addresses such as s3://bucket/text.txt are first copied
into the cache.
"""

import gzip
import hashlib
import importlib.util
import os
import posixpath
import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from research.base.cache import cache_folder
from research.base.file_status import exists, is_dir, is_file
from research.base.object_store import Store
from research.base.optional_packages import install_command
from research.base.outages import causes, despite_outages
from research.base.paths import is_address
from research.errors import UserError
from research.hosts.group.log import hidden_spinner, log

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


def packaged(package: str, path: str, sha256: str) -> bytes:
    """Returns the verified content of a data file in an installed package.

    Does not import the package, because `import sklearn` takes 3 to 5 seconds. Raises UserError if
    the package or the file is missing.
    """
    spec = importlib.util.find_spec(package)
    for folder in (spec.submodule_search_locations or []) if spec else []:
        if is_file(Path(folder) / path):
            fix = f"install {package} again"
            return _read_verified(Path(folder) / path, PublishedFile(path, sha256), fix)
    raise UserError(f"no installed {package} contains {path}: install the version in requirements/")


def find(folder: str, files: Sequence[PublishedFile]) -> list[bytes]:
    """Returns the verified contents of a data set's files.

    Searches `$RESEARCH_DATA/<folder>`, then the cache, and downloads missing files into the cache.
    Decompresses files with `unpacked_sha256`. Raises UserError if a file is not available or its
    digest is wrong.
    """
    return [find_on_disk(folder, file) or _downloaded(folder, file) for file in files]


def find_on_disk(folder: str, file: PublishedFile) -> bytes | None:
    """Returns the verified content of a file in `$RESEARCH_DATA` or the cache, if it is there.

    Never downloads. Raises UserError if the digest is wrong.
    """
    configured = os.environ.get("RESEARCH_DATA")
    if configured:
        root = Path(configured).expanduser()
        if not is_dir(root):
            raise UserError(
                f"RESEARCH_DATA={configured} is not a folder: set it to a folder that contains "
                f"{folder}/{file.name}, or unset it"
            )
        path = root / folder / file.name
        if is_file(path):
            return _read_verified(path, file)

    path = cache_folder() / "data" / folder / file.name
    return _read_verified(path, file) if is_file(path) else None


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


def _downloaded(folder: str, file: PublishedFile) -> bytes:
    """Downloads a file into the cache, and returns its content. Raises UserError if this fails."""
    path = cache_folder() / "data" / folder / file.name
    fix = f"set RESEARCH_DATA to a folder that contains {path.parent.name}/{file.name}"
    if not file.url:
        raise UserError(f"{file.name} cannot be downloaded separately: {fix}")

    import pooch  # imports `requests`, so it is imported only for downloads

    downloader = pooch.HTTPDownloader(
        progressbar=sys.stderr.isatty(), timeout=(CONNECT_SECONDS, READ_SECONDS)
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
            *_, innermost = causes(error)  # the outer ones only repeat the address
            reason = str(innermost) or type(innermost).__name__
            raise UserError(
                f"{file.name} is missing and could not be downloaded from {file.url} "
                f"({reason}): {fix}, or use a machine that can reach this address"
            ) from error
    return _read_verified(path, file)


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
        place = name if is_dir(Path(name)) else f"https://huggingface.co/datasets/{name}"
        reason = str(error).partition("\n")[0] or type(error).__name__
        raise UserError(
            f"{place} could not be read into {datasets.config.HF_DATASETS_CACHE} ({reason}): {fix}"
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
    if not exists(copy):
        log(f"copying {store.address} to {copy}")
        store.download("", copy)
    return str(copy)
