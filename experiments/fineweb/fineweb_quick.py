"""The shards of `--quick`: the bytes of Python's standard library, which every machine has."""

import hashlib
from dataclasses import replace

import numpy as np
from fineweb_shards import HEADER_BYTES, MAGIC, VERSION, FineWeb

from research.base.cache import cache_folder, save_atomically
from research.data.texts.text import find_texts
from research.errors import UserError

PIECE = 1024
"""Number of bytes that stay together when the text is shuffled."""


def with_library_shards(data: FineWeb) -> FineWeb:
    """Writes the shards of `data` into the cache, and returns it with their folder.

    Raises UserError if the library is too short for them.
    """
    text = b"".join(path.read_bytes() for path in find_texts("python_stdlib").files)
    pieces = np.frombuffer(text, np.uint8, len(text) // PIECE * PIECE).reshape(-1, PIECE)
    # Training reads the shards in order, and would otherwise see one module after another.
    tokens = np.random.RandomState(0).permutation(pieces).ravel()
    available = len(tokens) // data.shard_tokens - 1  # one is for validation
    if len(data.paths()) - 1 > available:
        raise UserError(
            f"--quick has text for {max(available, 0)} training shards, but this run needs "
            f"{data.shards}: use fewer --run.steps, or your own shards with --data.folder"
        )
    name = f"{hashlib.sha256(text).hexdigest()[:8]}-{data.shard_tokens}"  # it varies with Python
    data = replace(data, folder=str(cache_folder() / "data" / "fineweb_quick" / name))
    header = np.zeros(HEADER_BYTES // 4, "<i4")
    header[:3] = MAGIC, VERSION, data.shard_tokens
    for number, path in enumerate(data.paths()):
        shard = tokens[number * data.shard_tokens :][: data.shard_tokens]
        save_atomically(path, header.tobytes() + shard.astype("<u2").tobytes())
    return data
