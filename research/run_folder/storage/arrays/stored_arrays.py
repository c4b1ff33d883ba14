"""Reads the arrays of one checkpoint, with any types and onto any mesh."""

import json
from functools import partial
from pathlib import Path

import jax

from research.base.file_status import exists
from research.hosts.group import processes
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage import digests, disk_errors
from research.run_folder.storage.arrays.orbax_folders import readable
from research.run_folder.storage.arrays.shards import tree_handler
from research.run_folder.storage.arrays.translation import (
    Abstract,
    as_host_template,
    by_path,
    is_key,
    restore_arguments,
    shapes_of,
)

SMALL_ARRAY = 2**20
"""Bytes up to which Orbax's fixed cost for each shard, about 0.5 ms, outweighs reading it."""


class StoredArrays:
    """The arrays that Orbax has saved in a folder. Every command reads checkpoints through it, also
    those that were copied out of their run. `Translation` then finds the user's layers in them."""

    def __init__(self, folder: Path):
        """Reads the metadata. Raises the errors of Orbax, which are of many kinds."""
        self._folder = folder.absolute()
        with readable(self._folder) as arrays:
            metadata = partial(tree_handler().metadata, arrays)
            # Orbax takes a failed `stat` for a missing file.
            self.tree = disk_errors.repeated(metadata, FileNotFoundError, NotADirectoryError).tree
        self.shapes = shapes_of(self.tree)
        file = self._folder.parent / digests.ORDERS
        stored = json.loads(file.read_text()) if exists(file) else {}
        self.orders: dict[str, LayerOrder] = {name: tuple(stored[name]) for name in stored}

    def read(self, wanted: dict[str, Abstract]) -> dict[str, jax.Array]:
        """Returns the `wanted` arrays by their exact names, with these types and shardings."""
        small = {name: like for name, like in wanted.items() if _is_read_whole(like)}
        on_host = {name: as_host_template(like) for name, like in small.items()}
        arguments = restore_arguments(self.tree, wanted | on_host)
        with readable(self._folder) as folder:
            arrays = by_path(tree_handler().restore(folder, args=arguments))
        shardings = {name: like.sharding for name, like in small.items()}
        whole = {name: arrays[name] for name in small}
        return arrays | jax.device_put(whole, shardings, may_alias=False)


def _is_read_whole(like: Abstract) -> bool:
    """Returns whether one read of an array, and its split in memory, beat a read for each shard.
    Several processes each read only their own shards."""
    if processes.count() > 1 or getattr(like, "sharding", None) is None or is_key(like):
        return False
    return like.size * like.dtype.itemsize <= SMALL_ARRAY
