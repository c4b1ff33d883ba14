"""The checkpoints of a run at an address, of which each host has only its own shards.

Orbax writes them as Zarr arrays with a file for each shard, such as `default/parameters.bias/3`. So
the files of all hosts together are a checkpoint, and a host can fetch and verify single shards.
Each host's folder has `digests.json`, which lists the files of all hosts.

Orbax does not write to the address itself. It cannot open s3://, and a save has to succeed while
the store is down. `remote_checkpoints` uploads the files.
"""

import asyncio
import itertools
import json
import os
import re
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import orbax.checkpoint as ocp
from etils import epath

from research.base import Tree
from research.errors import RunError
from research.hosts.group import failures
from research.hosts.group.processes import (
    barrier,
    count,
    index,
    is_first,
    jax_indices,
    on_each_process,
)
from research.run_folder.storage import digests
from research.run_folder.storage.arrays.orbax_folders import for_orbax
from research.run_folder.storage.arrays.state_checks import Refused
from research.run_folder.storage.arrays.translation import Abstract
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import complete_steps
from research.run_folder.storage.remote_runs import fetch_files, is_chosen_for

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
        multiprocessing_options=ocp.options.MultiprocessingOptions(primary_host),
    )


class ShardManager:
    """Saves like Orbax's `CheckpointManager`, but needs no folder that all hosts see.

    All processes make the same calls.
    """

    def __init__(
        self,
        folder: Path,
        compress: bool,
        kept: Callable[[Iterable[int]], set[int]],
        await_verdict: Callable[[], None],
        describe: Callable[[Path, dict[str, str]], None],
        explain: Callable[[BaseException], str],
    ):
        """`kept` chooses the steps that stay after a save. `await_verdict` raises Refused if a
        save must not complete. `describe` writes `digests.json` into a checkpoint, from the digests
        of its arrays. `explain` words the error of a save."""
        self._folder = folder
        self._kept = kept
        self._await_verdict = await_verdict
        self._describe = describe
        self._explain = explain
        self._handler = tree_handler(jax_indices()[0], use_ocdbt=False, use_compression=compress)
        self._is_chosen = is_chosen_for(folder)
        self._thread: threading.Thread | None = None
        self._error: RunError | None = None
        self.reload()

    def reload(self) -> None:
        """Reads which checkpoints process 0 has."""
        self._steps = {*on_each_process("steps", lambda: complete_steps(self._folder))[0]}

    def all_steps(self) -> list[int]:
        return sorted(self._steps)

    def delete(self, step: int) -> None:
        self._steps.discard(step)
        if self._is_chosen:
            self._remove(step)

    def save(self, step: int, args: ocp.args.PyTreeSave) -> None:
        """Copies the shards of this process to the host, and starts to write them."""
        unnamed = self._unnamed(step)
        own = unnamed.with_name(f"{unnamed.name}-{index()}")
        if self._is_chosen:
            for abandoned in matching(self._folder, f"{self._unnamed('*').name}*"):
                shutil.rmtree(abandoned, ignore_errors=True)
            unnamed.mkdir()
        barrier("new checkpoint")
        _arrays_in(own).mkdir(parents=True)
        with ThreadPoolExecutor(1) as pool:  # the main thread of a notebook has an event loop
            saving = self._handler.async_save(_arrays_in(own), args=args)
            writes = pool.submit(asyncio.run, saving).result() or []
        steps = self._steps | {step}
        self._steps = self._kept(steps) | {step}
        old = steps - self._steps

        def complete() -> None:
            try:
                for write in writes:
                    write.result()
                self._await_verdict()
                self._complete(step, own, old)
            except Refused:
                return  # the caller has the reason, and removes the files
            except Exception as error:
                self._error = RunError(self._explain(error))
                if count() > 1:
                    failures.fail_in_background(str(self._error))

        self._thread = threading.Thread(target=complete, name="checkpoint", daemon=True)
        self._thread.start()

    def is_saving_in_progress(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def wait_until_finished(self) -> None:
        """Waits for the last save. Raises RunError if it has failed."""
        if self._thread is not None:
            self._thread.join()
        error = self._error
        self._error = None
        if error is not None:
            raise error

    def close(self) -> None:
        failures.wait_for(self.wait_until_finished)

    def _complete(self, step: int, own: Path, old: set[int]) -> None:
        """Joins the files of a disk's processes to a checkpoint, and deletes the `old` steps.

        Process 0 is the last to add a step and the first to delete one. So all hosts have their
        shards of the checkpoints in its folder.
        """
        unnamed = self._unnamed(step)
        written = digests.of_arrays(own)
        for name in written:
            (unnamed / name).parent.mkdir(parents=True, exist_ok=True)
            os.replace(own / name, unnamed / name)
        shutil.rmtree(own)
        parts = on_each_process("written shards", lambda: written)

        def add() -> None:
            self._describe(unnamed, {name: part[name] for part in parts for name in part})
            self._remove(step)
            unnamed.rename(self._folder / str(step))

        def remove_old() -> None:
            for each in old:
                self._remove(each)

        turns = (add, False), (add, True), (remove_old, True), (remove_old, False)
        for action, is_turn_of_first in turns:
            if self._is_chosen and is_first() == is_turn_of_first:
                action()
            barrier("complete checkpoint")

    def _unnamed(self, step: int | str) -> Path:
        return self._folder / f"{step}.orbax-checkpoint-tmp"

    def _remove(self, step: int) -> None:
        if (checkpoint := self._folder / str(step)).exists():
            removed = Path(f"{self._unnamed(step)}-removed")
            shutil.rmtree(removed, ignore_errors=True)
            shutil.rmtree(checkpoint.rename(removed), ignore_errors=True)


def _arrays_in(checkpoint: Path) -> epath.Path:
    return for_orbax(checkpoint / digests.COVERED)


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
