"""Lets the checkpoints of a state with frozen weights share their files, through hard links.

Such a checkpoint has a file for each shard, like one at an address. A new file is replaced by a
link to that of the last checkpoint if both have the same SHA-256. So each checkpoint stays complete
by itself, and whatever reads, copies or deletes one needs to know nothing of this.

The files are still written first. A step returns new arrays even for frozen weights, so only their
content proves that they are unchanged. And if the old file is damaged, the new one has to stay.
"""

import os
import re
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import jax
import numpy as np
from jax.sharding import Mesh

from research.hosts.system.device_memory import is_in_host_memory
from research.run_folder.storage import digests

SMALLEST_SHARD = 2**15
"""Bytes from which a file is shared. Smaller ones would save little."""

FROZEN_SHARE = 0.2
"""Share of a state's bytes that is worth the many files. A teacher beside Adam has a quarter."""

FILE_NAME = re.compile(r"[\w.~/-]{1,255}", re.ASCII)
"""The names of arrays that any disk takes as a path. Haiku has slashes and tildes in them."""


class FrozenWeights:
    """Guesses whether a state has frozen weights, from the first values of its large arrays.

    The guess only chooses the layout of the files, so a wrong one never changes a result.
    """

    def __init__(self) -> None:
        self._first_values: dict[str, bytes] = {}

    def follow(self, state: Mapping[str, jax.Array | np.ndarray]) -> bool:
        """Returns whether `state` has enough in common with the last one to share its files."""
        before = self._first_values
        self._first_values = {}
        frozen_bytes = 0
        for name, array in state.items():
            if values := _first_values(array):
                self._first_values[name] = values
                if values == before.get(name):
                    frozen_bytes += array.nbytes
        total_bytes = sum(array.nbytes for array in state.values())
        return frozen_bytes > FROZEN_SHARE * total_bytes and _are_file_names(state)


def link_unchanged(new: Path, written: Mapping[str, str], last: Path) -> None:
    """Replaces large files in `new` by links to equal ones of the checkpoint `last`.

    `written` has the digests of the new files, by their names.
    """
    listed: dict[str, str] = {}
    with suppress(OSError, digests.Damaged):
        listed = digests.listed(last)

    def replace_by_link(name: str) -> None:
        link = new / f"{name}.link"
        # The new file stays if another host has the old one, or if the disk has no hard links.
        with suppress(OSError):
            if (new / name).stat().st_size < SMALLEST_SHARD:
                return
            os.link(last / name, link)
            if digests.of_file(link) == written[name]:  # or its damage would spread
                os.replace(link, new / name)

    unchanged = [name for name in written if written[name] == listed.get(name)]
    with ThreadPoolExecutor(digests.THREADS) as pool:
        list(pool.map(replace_by_link, unchanged))


def _are_file_names(names: Collection[str]) -> bool:
    """Returns whether each array can have a folder of its name, which no other array uses."""
    if not all(map(FILE_NAME.fullmatch, names)):
        return False
    if any(part in ("", ".", "..") for name in names for part in name.split("/")):
        return False
    folders = {Path(name.lower()) for name in names}  # macOS ignores the case
    are_nested = any(parent in folders for folder in folders for parent in folder.parents)
    return len(folders) == len(names) and not are_nested


def _first_values(array: jax.Array | np.ndarray) -> bytes:
    """Returns the first values of this process's first shard, or nothing if that is small."""
    if isinstance(array, np.ndarray):
        return _corner(array).tobytes() if array.nbytes >= SMALLEST_SHARD else b""
    shards = array.addressable_shards
    if not shards or shards[0].data.nbytes < SMALLEST_SHARD:
        return b""
    if is_in_host_memory(array):
        return _first_values(np.asarray(shards[0].data))
    with jax.set_mesh(Mesh([shards[0].device], "device")):  # only the corner leaves the device
        return np.asarray(_corner(shards[0].data)).tobytes()


def _corner[Shard: (jax.Array, np.ndarray)](shard: Shard) -> Shard:
    """Returns the start of the first row. It stays the same when a step reshards the array."""
    return shard[(0,) * (shard.ndim - 1)][:16]
