"""Snapshots of the training state in host memory, from which restarted processes continue.

Each process copies its arrays into a file in `/dev/shm`. This file is in memory, and remains when
the process ends. New processes, on any mesh, assemble their arrays from these files (see
`snapshot_files`).

`TimedSnapshots` writes the files in the background, and keeps their cost to a share of the run.
`Snapshots` takes one every `--run.snapshot-every` steps, and training waits for it.
"""

import hashlib
import json
import math
import os
import platform
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple, Self

import jax
import numpy as np

from research.base import Tree, formats
from research.base.file_status import exists
from research.base.private_folders import make_private
from research.hosts.group import processes
from research.hosts.group.log import warn_of_failure
from research.hosts.launcher.supervision import report_slow_work, send_report
from research.hosts.system.cpu import cores
from research.hosts.system.device_memory import is_in_host_memory
from research.parallel.layer_stacks.rows import LayerOrder
from research.run_folder.storage import disk_errors
from research.run_folder.storage.folder import Line, Segment
from research.run_folder.storage.memory import snapshot_files
from research.run_folder.storage.memory.snapshot_files import SnapshotFile

Box = tuple[tuple[int, int], ...]
"""Part of an array: (first, last + 1) along each dimension."""


class Snapshots:
    """Writes the snapshots of this process, at fixed steps."""

    def __init__(
        self,
        folder: Path,
        identity: str,
        every: int,
        generation: int = 0,
        hosts: tuple[str, ...] = (),
    ):
        """Takes a snapshot every `every` steps. `hosts` has the host of each process."""
        self.folder = folder
        self.every = every
        self._identity = identity
        self._generation = generation
        self._hosts = hosts or ("",) * processes.count()
        self._rank = processes.index()
        # Processes are at most three steps apart. With this number of snapshots, there is always a
        # step of which all processes have one.
        self._keep = 2 + 3 // max(every, 1)
        self._files: deque[Path] = deque()
        self._plan: _Plan | None = None
        self._thread: threading.Thread | None = None  # that writes in the background
        self._has_warned = False
        self.position: Callable[[], str] | None = None
        """Returns the position in a stream of examples. All processes call it."""
        self.check_state: Callable[[], None] = lambda: None
        """Raises an error if the state must not be saved. Its time counts as the snapshot's."""
        self.order: LayerOrder = ()
        """The order of the layers in the saved stacks."""
        self.segments: Sequence[Segment] = ()
        """The segments of the run so far."""

    @classmethod
    def from_environment(
        cls, identity: str, run: Path, every: int, **options: object
    ) -> Self | None:
        """Returns the snapshots of this process, as its supervisor configures them. `run` is the
        run folder, and `options` are those of a subclass.

        Returns None without a supervisor.
        """
        host = os.environ.get("RESEARCH_HOST")
        if host is None:
            return None
        hosts = tuple(json.loads(os.environ["RESEARCH_HOSTS"]))
        folder = snapshot_files.snapshot_folder(identity, run, host)
        generation = int(os.environ["RESEARCH_GENERATION"])
        return cls(folder, identity, every, generation, hosts, **options)

    def due(self, step: int) -> bool:
        """Returns whether a snapshot is taken after `step`."""
        return self.every > 0 and step % self.every == 0

    def save(self, step: int, state: Tree) -> None:
        """Copies this process's part of `state` into memory. The copy is complete at return.

        If the memory is full, or its folder belongs to another user, skips the snapshot, and warns
        the first time.
        """
        plan = self._planned(state)
        if plan.writes:
            self._store(plan, step, map(np.asarray, plan.pieces(state)))

    def wait(self) -> None:
        """Waits until the last snapshot is written."""
        if self._thread is not None:
            self._thread.join()

    def _planned(self, state: Tree) -> "_Plan":
        self.check_state()
        self._position = self.position() if self.position else ""
        if self._plan is None or self._plan.shardings != _shardings(state):
            report_slow_work(1)
            self._plan = _Plan(state, self._hosts)
        return self._plan

    def _store(self, plan: "_Plan", step: int, arrays: Iterable[np.ndarray]) -> None:
        try:
            make_private(self.folder)
        except OSError as error:
            self._warn_once(f"there are no snapshots, because {self.folder} {error.strerror}")
            return
        part = self.folder / f".g{self._generation}-r{self._rank}.part"
        if len(self._files) >= self._keep and exists(oldest := self._files.popleft()):
            os.replace(oldest, part)  # reuses memory pages, which is faster than new ones
        elif not self._has_space(plan):
            return
        header = json.dumps(
            {
                formats.KEY: formats.SNAPSHOT.number,
                "identity": self._identity,
                "step": step,
                "part": plan.part,
                "parts": plan.parts,
                "leaves": plan.leaves,
                "position": self._position,
                "order": self.order,
                "segments": [segment.name for segment in self.segments],
            }
        ).encode()
        complete = self.folder / snapshot_files.file_name(self._generation, step, self._rank)
        try:
            with open(part, "r+b" if exists(part) else "wb", buffering=0) as file:
                file.write(len(header).to_bytes(8, "little") + header)
                for array in arrays:
                    _write(file, array)
                file.truncate(file.tell())
            os.replace(part, complete)
        except OSError as error:  # another process has taken the space
            part.unlink(missing_ok=True)
            self._warn_once(f"a snapshot was not written to {self.folder} ({error.strerror})")
            return
        self._files.append(complete)
        send_report(snapshot=step)

    def _has_space(self, plan: "_Plan") -> bool:
        free = shutil.disk_usage(self.folder).free
        if free > plan.bytes * 1.1:
            return True
        self._warn_once(
            f"no space for a snapshot of {plan.bytes / 1e6:.1f} MB in {self.folder} "
            f"({free / 1e6:.1f} MB free)",
        )
        return False

    def _warn_once(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn_of_failure(f"{problem}: a failure loses the steps since the last checkpoint")


SHARE = 0.01
"""Share of a run's time that timed snapshots may cost."""

FIRST_BYTES_PER_SECOND = 2e9
"""Assumed speed of a snapshot, until one has been measured."""


class _Moment(NamedTuple):
    """A step, and the time at which it has ended."""

    step: int
    time: float


class TimedSnapshots(Snapshots):
    """Writes snapshots in the background, one at a time, and at least `seconds` apart.

    The next step overwrites the state. So training pauses while the state is copied to the host,
    which needs no memory on the devices. A thread then writes this copy into the file.

    Each process publishes the cost of its last snapshot: the pause, and the thread's share of the
    cores. Process 0 spaces the snapshots so that the largest cost stays within `SHARE`. The others
    ask for its decision about three times per snapshot, at steps that it has named.
    """

    def __init__(
        self,
        folder: Path,
        identity: str,
        every: int,
        generation: int = 0,
        hosts: tuple[str, ...] = (),
        *,
        seconds: float,
        state: Tree,
        step: int,
    ):
        """Takes the arguments of `Snapshots`, and the `state` with which `step` has ended."""
        super().__init__(folder, identity, every, generation, hosts)
        self._keep = 2  # all have finished one before the next begins
        self._seconds = seconds
        self._start = _Moment(step, time.monotonic())
        self._last = self._start
        self._step_of_decision = step + 1
        self._costs = processes.Board("snapshots")  # a step, and the seconds of its snapshot
        self._costs.post([step, _Plan(state, self._hosts).bytes / FIRST_BYTES_PER_SECOND])

    def due(self, step: int) -> bool:
        """Returns whether a snapshot is taken after `step`. All processes call it at each step."""
        if step < self._step_of_decision:
            return False
        wait = self._steps_to_wait(step) if processes.is_first() else 0
        wait = int(processes.broadcast_from_process_0("steps to a snapshot", str(wait)))
        self._step_of_decision = step + wait
        return wait == 0

    def save(self, step: int, state: Tree) -> None:
        """Copies this process's part of `state` to the host, and starts to write it."""
        self.wait()
        began = time.monotonic()
        plan = self._planned(state)
        arrays = _copies(plan.pieces(state) if plan.writes else [])
        self._last = _Moment(step, time.monotonic())
        pause = self._last.time - began
        load = self._hosts.count(self._hosts[self._rank]) / cores()

        def store() -> None:
            try:
                if plan.writes:
                    self._store(plan, step, arrays)
            finally:
                arrays.clear()
                self._costs.post([step, pause + time.thread_time() * min(load, 1)])

        self._thread = threading.Thread(target=store, name="snapshot")
        self._thread.start()

    def _steps_to_wait(self, step: int) -> int:
        """Returns the estimated steps until the next snapshot, at most as many as have run."""
        costs = [cost for at, cost in self._costs.read().values() if at == self._last.step]
        now = time.monotonic()
        interval = max([self._seconds, *(cost / SHARE for cost in costs)])
        seconds_left = interval - (now - self._last.time)
        if len(costs) < len(self._hosts):  # a process still writes the last one
            seconds_left = max(seconds_left, self._seconds / 2)
        steps = step - self._start.step
        steps_left = math.ceil(seconds_left * steps / max(now - self._start.time, 1e-9))
        return min(max(steps_left, 0), steps)


ANY_LINE = Line()
"""Excludes no snapshot."""


def files_of_run(folder: Path, identity: str, line: Line = ANY_LINE) -> list[SnapshotFile]:
    """Returns the files of a run in `folder` that are on its `line`."""
    files = snapshot_files.list_files(folder)
    return [file for file in files if file.identity == identity and not file.why_excluded(line)]


def newest(folder: Path, identity: str, line: Line = ANY_LINE) -> int | None:
    """Returns the step of the newest complete snapshot among the `files_of_run`, or None."""
    complete = snapshot_files.complete_snapshots(files_of_run(folder, identity, line))
    return complete[0][0] if complete else None


def stream_position(identity: str, run: Path, step: int) -> str:
    """Returns the position in a stream that this host's snapshot of `step` has, if any."""
    host = os.environ.get("RESEARCH_HOST") or platform.node()
    files = snapshot_files.list_files(snapshot_files.snapshot_folder(identity, run, host))
    for file in sorted(files, key=lambda file: file.version, reverse=True):
        if (file.identity, file.version[0]) == (identity, step):
            return str(snapshot_files.read_header(file.path)[0].get("position", ""))
    return ""


def restore(
    folder: Path,
    identity: str,
    step: int,
    abstract: Tree,
    order: LayerOrder = (),
    line: Line = ANY_LINE,
) -> Tree:
    """Returns the state of the snapshot at `step`, with the shardings of `abstract`.

    Raises ValueError if the snapshot holds other arrays, and OSError if it cannot be read.
    """
    files = files_of_run(folder, identity, line)
    version = next(v for v in snapshot_files.complete_snapshots(files) if v[0] == step)
    chosen: dict[str, SnapshotFile] = {f.part: f for f in files if f.version == version}
    reader = disk_errors.repeated(lambda: _Reader([file.path for file in chosen.values()]))
    paths, tree = jax.tree_util.tree_flatten_with_path(abstract)
    if reader.order != order:
        raise ValueError("its pipeline stages hold other layers")
    if len(paths) != len(reader.leaves):
        raise ValueError(f"it holds {len(reader.leaves)} arrays instead of {len(paths)}")
    leaves: list[jax.Array | np.ndarray] = []
    for i, (path, like) in enumerate(paths):
        shape, dtype = reader.leaves[i]
        if shape != tuple(like.shape) or dtype != str(like.dtype):
            raise ValueError(
                f"{jax.tree_util.keystr(path)} is {dtype}{list(shape)} in the snapshot and "
                f"{like.dtype}{list(like.shape)} in this config"
            )
        if isinstance(like, np.ndarray):
            leaves.append(reader.read(i, tuple((0, size) for size in shape)))
        else:
            leaves.append(reader.read_sharded(i, like.sharding))
    # Waits, because the arrays are copied from files that the next snapshots overwrite.
    return jax.block_until_ready(jax.tree_util.tree_unflatten(tree, leaves))


class _Plan:
    """The arrays that each process writes. A user's own step may change their shardings."""

    def __init__(self, state: Tree, hosts: tuple[str, ...]):
        leaves = jax.tree.leaves(state)
        self.shardings = _shardings(state)
        boxes_held: list[list[list[Box]]] = [[] for _ in hosts]  # by process and leaf
        for leaf in leaves:
            boxes: list[set[Box]] = [set() for _ in hosts]
            for process, box in _boxes_by_process(leaf):
                boxes[process].add(box)
            for process, boxes_of_process in enumerate(boxes):
                boxes_held[process].append(sorted(boxes_of_process))
        names = [hashlib.sha256(json.dumps(b).encode()).hexdigest()[:12] for b in boxes_held]
        rank = processes.index()
        self.part = names[rank]
        self.parts = sorted(set(names))
        # The first process of a host with this part writes it.
        parts_of_hosts = list(zip(hosts, names, strict=True))
        self.writes = parts_of_hosts.index((hosts[rank], self.part)) == rank
        self.boxes = boxes_held[rank]
        self.leaves: list[formats.Json] = []
        self.bytes = 0
        for leaf, boxes_of_leaf in zip(leaves, self.boxes, strict=True):
            pieces = []
            for box in boxes_of_leaf:
                pieces.append([box, self.bytes])
                size = int(np.prod([to - begin for begin, to in box], dtype=np.int64))
                self.bytes += size * leaf.dtype.itemsize
            described = {"shape": leaf.shape, "dtype": str(leaf.dtype), "pieces": pieces}
            self.leaves.append(described)

    def pieces(self, state: Tree) -> Iterator[jax.Array | np.ndarray]:
        """Yields the arrays of `state` that this process writes, in the order of the file."""
        for leaf, boxes in zip(jax.tree.leaves(state), self.boxes, strict=True):
            if isinstance(leaf, np.ndarray):
                yield leaf
                continue
            held = {_box(shard.index, leaf.shape): shard.data for shard in leaf.addressable_shards}
            yield from (held[box] for box in boxes)


def _shardings(state: Tree) -> list[jax.sharding.Sharding | None]:
    return [getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(state)]


class _Reader:
    """Reads arrays from the files of one snapshot."""

    def __init__(self, paths: list[Path]):
        self.leaves: list[tuple[tuple[int, ...], str]] = []
        self._pieces: list[list[tuple[Box, np.ndarray]]] = []
        for path in paths:
            header, begin = snapshot_files.read_header(path)
            header = formats.SNAPSHOT.read(header, path)
            mapped = np.memmap(path, np.uint8, "r", begin) if path.stat().st_size > begin else None
            if not self.leaves:
                self.order: LayerOrder = tuple(header.get("order", ()))
                self.leaves = [(tuple(e["shape"]), e["dtype"]) for e in header["leaves"]]
                self._pieces = [[] for _ in self.leaves]
            for pieces, described in zip(self._pieces, header["leaves"], strict=True):
                dtype = jax.numpy.dtype(described["dtype"])
                for corners, offset in described["pieces"]:
                    box = tuple((begin, to) for begin, to in corners)
                    shape = [to - begin for begin, to in box]
                    size = int(np.prod(shape, dtype=np.int64)) * dtype.itemsize
                    raw = mapped[offset : offset + size] if mapped is not None else b""
                    if len(raw) != size:
                        raise ValueError(f"{path} is cut short")
                    pieces.append((box, np.frombuffer(raw, dtype).reshape(shape)))

    def read_sharded(self, leaf: int, sharding: jax.sharding.Sharding) -> jax.Array:
        """Returns a whole array, of which this process reads only its own shards."""
        shape, _ = self.leaves[leaf]

        def shard(index: tuple[slice, ...] | None) -> np.ndarray:
            return self.read(leaf, _box(index or (), shape))

        return jax.make_array_from_callback(shape, sharding, shard)

    def read(self, leaf: int, box: Box) -> np.ndarray:
        """Returns a box of an array, assembled from the pieces that overlap it."""
        _, dtype = self.leaves[leaf]
        result = np.empty([to - begin for begin, to in box], jax.numpy.dtype(dtype))
        copied = 0  # number of elements
        for corners, piece in self._pieces[leaf]:
            lows = [max(a, b) for (a, _), (b, _) in zip(box, corners, strict=True)]
            highs = [min(a, b) for (_, a), (_, b) in zip(box, corners, strict=True)]
            if any(low >= high for low, high in zip(lows, highs, strict=True)):
                continue
            target = tuple(
                slice(lo - b, hi - b) for lo, hi, (b, _) in zip(lows, highs, box, strict=True)
            )
            source = tuple(
                slice(lo - b, hi - b) for lo, hi, (b, _) in zip(lows, highs, corners, strict=True)
            )
            result[target] = piece[source]
            copied += result[target].size
        if copied < result.size:
            raise ValueError(f"none of the files holds part {box} of array {leaf}")
        return result


def _boxes_by_process(leaf: jax.Array | np.ndarray) -> Iterator[tuple[int, Box]]:
    """Yields which process holds which box of an array. Each has all of a NumPy array."""
    if isinstance(leaf, np.ndarray):
        for process in range(processes.count()):
            yield process, tuple((0, size) for size in leaf.shape)
        return
    ranks = {of_jax: rank for rank, of_jax in enumerate(processes.jax_indices())}
    for device, index in leaf.sharding.devices_indices_map(leaf.shape).items():
        yield ranks[device.process_index], _box(index, leaf.shape)  # type: ignore[attr-defined]


def _box(index: tuple[slice, ...], shape: tuple[int, ...]) -> Box:
    return tuple(s.indices(n)[:2] for s, n in zip(index, shape, strict=True))


def _copies(pieces: Iterable[jax.Array | np.ndarray]) -> list[np.ndarray]:
    """Returns arrays on the host that no step changes, and that keep no step from donating."""
    pieces = list(pieces)
    return [
        array.copy() if isinstance(piece, np.ndarray) or is_in_host_memory(piece) else array
        for piece, array in zip(pieces, jax.device_get(pieces), strict=True)
    ]


def _write(file: BinaryIO, array: np.ndarray) -> None:
    rest = memoryview(np.ravel(array).view(np.uint8))  # type: ignore[arg-type]
    while len(rest):
        rest = rest[file.write(rest) :]
