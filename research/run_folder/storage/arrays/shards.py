"""The checkpoints of a run at an address, of which each host has only its own shards.

Orbax writes them as Zarr arrays with a file for each shard, such as `default/parameters.bias/3`. So
the files of all hosts together are a checkpoint, and a host can fetch and verify single shards.
Each host's folder has `digests.json`, which lists the files of all hosts.

Orbax does not write to the address itself. It cannot open s3://, and a save has to succeed while
the store is down. `remote_checkpoints` uploads the files.
"""

import itertools
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import jax
import orbax.checkpoint as ocp

from research.base import Tree
from research.run_folder.storage import digests
from research.run_folder.storage.arrays.translation import Abstract
from research.run_folder.storage.remote_runs import fetch_files

ZARR = ".zarray"
"""File of an array with its shape and the shape of its shards."""

SMALLEST_SLICE = 2**22
"""Minimum number of bytes that a replica writes of an array that several replicas hold."""


def tree_handler(
    primary_host: int = 0, use_ocdbt: bool = True, use_compression: bool = True
) -> ocp.PyTreeCheckpointHandler:
    """Returns a handler in which a single replica writes each small array that all replicas hold.

    By default every replica writes a slice of it, and Orbax compiles a program for each slice. That
    takes seconds at the first save, even of the smallest model on 8 devices.

    `primary_host` is the `jax.process_index()` of the process that writes the metadata.
    """
    kinds = ocp.type_handlers
    handlers = {kind: kinds.get_type_handler(kind) for kind in kinds.supported_types()}
    handlers[jax.Array] = kinds.ArrayHandler(
        primary_host=primary_host, min_slice_bytes_for_replica_parallel=SMALLEST_SLICE
    )
    registry = kinds.create_type_handler_registry(*handlers.items())
    return ocp.PyTreeCheckpointHandler(
        type_handler_registry=registry,
        use_ocdbt=use_ocdbt,
        use_compression=use_compression,
        # XLA caps a GPU's pinned memory at 64 GiB, which is less than the state on an H200.
        enable_pinned_host_transfer=False,
        multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host),
    )


def fetch_shards(checkpoint: Path, arrays: Mapping[str, Abstract | None] | None) -> None:
    """Fetches and verifies the files with this process's shards of `arrays`, by their names.

    Without `arrays`, fetches all files that are no shards, which must come first. These are all
    files of a checkpoint in the OCDBT format, as disks and versions up to 0.5 have it. The errors
    are those of `fetch_files`.
    """
    names = digests.listed(checkpoint)
    others: list[str] = []
    shards: dict[str, list[str]] = {}
    for name in names:
        array, _, file = name.rpartition("/")
        is_shard = re.fullmatch(r"\d+(\.\d+)*", file) and f"{array}/{ZARR}" in names
        (shards.setdefault(array, []) if is_shard else others).append(name)
    if arrays is None:
        fetch_files(checkpoint, others)
        return
    needed: set[str] = set()
    for array, files in shards.items():
        like: Tree = arrays.get(array.removeprefix(f"{digests.COVERED}/"), ())
        if like is None:  # it is not read
            continue
        if getattr(like, "sharding", None) is None or len(files) == 1:
            needed.update(files)
        else:
            stored = json.loads((checkpoint / array / ZARR).read_text())["chunks"]
            needed.update(f"{array}/{file}" for file in _overlapping(like, stored))
    fetch_files(checkpoint, needed)


def _overlapping(like: jax.ShapeDtypeStruct, stored: Sequence[int]) -> Iterator[str]:
    """Yields the names of the shards of shape `stored` that overlap those of this process."""
    for slices in like.sharding.addressable_devices_indices_map(like.shape).values():
        bounds = [part.indices(size) for part, size in zip(slices, like.shape, strict=True)]
        ranges = [
            range(start // size, -(-stop // size))
            for (start, stop, _), size in zip(bounds, stored, strict=True)
        ]
        yield from (".".join(map(str, position)) for position in itertools.product(*ranges))
