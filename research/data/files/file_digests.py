"""A digest for each file of a data set. It shows whether two runs have read the same file, however
they name it: as itself, by its folder, by a pattern, or as a copy among other files."""

import hashlib
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from research.base.file_status import is_file
from research.data.files.finder import hash_of_bytes

HELD_OUT_MARK = "held-out:"
"""Beginning of the digest of a file that is not trained on."""

PARTIAL = "partial"
"""Word among the digests if these cover only a sample of the files."""

MAX_SAMPLED = 5000
SAMPLED_BYTES = 2**16


def with_file_digests(
    whole: str, splits: Mapping[str, Sequence[Path]], samples: bool = False
) -> str:
    """Returns the digest of the `whole` data and those of the files in its `splits`, with spaces.

    For data that are not read into memory, it `samples` the files and their bytes. Data sets choose
    the same files for that, so their samples overlap if they do.
    """
    marks = {
        path: "" if split == "train" else HELD_OUT_MARK
        for split, paths in splits.items()
        for path in paths
    }
    sizes = {path: size for path in marks if is_file(path) and (size := path.stat().st_size)}
    if not samples:
        found = [marks[path] + hash_of_bytes([path]).hexdigest() for path in sizes]
    else:
        order = sorted(sizes, key=lambda path: (zlib.crc32(b"%d" % sizes[path]), path.name))
        found = [marks[path] + _of_sample(path, sizes[path]) for path in order[:MAX_SAMPLED]]
        found += [PARTIAL] * (len(order) > MAX_SAMPLED)
    return " ".join(dict.fromkeys([whole, *found]))


def _of_sample(path: Path, size: int) -> str:
    """Returns a short digest of a file's size, beginning, middle and end."""
    digest = hashlib.sha256(b"%d" % size)
    with path.open("rb") as file:
        for start in (0, size // 2, size - SAMPLED_BYTES) if size > SAMPLED_BYTES else (0,):
            file.seek(start)
            digest.update(file.read(SAMPLED_BYTES))
    return digest.hexdigest()[:16]
