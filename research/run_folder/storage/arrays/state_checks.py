"""Checks a state before it is saved: its numbers must be finite, and its replicas equal.

Each device reduces its shards to a `Summary`, without a collective. The processes exchange only
these summaries, so all reach the same verdict. NumPy reads the shards of CPU devices in place,
which spares a run the compilation.

An array may keep the kind of value with which it began. So a best score that starts as -inf may be
infinite but not NaN, and a history that starts as NaN may hold anything.
"""

import json
import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import IntEnum
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.typing import ArrayLike

from research.errors import RunError
from research.hosts.group.processes import gather_from_processes, index
from research.hosts.system.cpu import cores
from research.hosts.system.device_memory import is_in_host_memory
from research.run_folder.storage.arrays.translation import is_key
from research.run_folder.storage.environment import processor

Arrays = Mapping[str, ArrayLike]
"""The leaves of a state by their names."""

ROW_BYTES = 509 * 8
"""The host reads a shard as rows of 64-bit words, and adds up their columns. The number of words is
prime, so these rows are not those of a matrix, whose order a sum would miss."""

BLOCK_BYTES = 251 * ROW_BYTES
"""Bytes that the host reads at a time. They are still cached when it looks for NaN in them."""


DRIFT = 0.02
"""Largest distance between replicas that counts as rounding, as a share of the norm of all
replicated floats. One array alone may differ wholly: Adam makes a full step of the rounding errors
in a gradient that should be 0. The value is a judgment, and was not measured on GPUs."""


class Worst(IntEnum):
    """The worst kind of value in an array."""

    FINITE = 0
    INFINITY = 1
    NAN = 2


class NotFinite(NamedTuple):
    """An array with a worse value than it may hold."""

    name: str
    worst: Worst

    @property
    def value(self) -> str:
        """The value in words."""
        return "NaN" if self.worst is Worst.NAN else "an infinity"

    def __str__(self) -> str:
        return f"{self.name} has {self.value}"


class Summary(NamedTuple):
    """The summary that a device computes of its shard of an array."""

    worst: int
    checksum: int
    """Compared only between replicas. A shard without replicas may have 0."""


class Replica(NamedTuple):
    """One copy of a shard."""

    name: str
    shard: str
    """The slices of the array. The replicas of a shard have the same text."""
    process: int
    device: int
    checksum: int

    @property
    def place(self) -> str:
        """Where it is, in words."""
        return f"process {self.process} (device {self.device})"


class Findings(NamedTuple):
    """The findings of all processes in a state."""

    worst: dict[str, Worst]
    """The arrays that are not finite, in the order of the state."""
    difference: str | None
    """A phrase about the first array whose replicas differ."""
    has_mixed_cpus: bool
    """Whether the devices are CPUs of several models, which round differently."""


class StateGuard:
    """The checks of all states of one run. All processes make the same calls.

    It knows the worst value that each array may hold. Most have to be finite.
    """

    def __init__(self) -> None:
        self._allowed: dict[str, Worst] = {}

    def allow(self, worst: Mapping[str, Worst]) -> None:
        """Allows these values too."""
        for name, value in worst.items():
            self._allowed[name] = max(value, self._allowed.get(name, Worst.FINITE))

    def allow_inherited(self, arrays: Arrays) -> None:
        """Allows the values of a state that has trained elsewhere, except NaN in its weights."""
        for name, worst in examine(arrays).worst.items():
            is_weight = "parameters" in name.split(".")
            self.allow({name: Worst.INFINITY if is_weight else worst})

    def accept_first(self, arrays: Arrays, step: int) -> None:
        """Lets each array keep the kind of value that it has now, and compares the replicas."""
        findings = examine(arrays)
        self.allow(findings.worst)
        if findings.difference and not (findings.has_mixed_cpus and _is_rounding(arrays)):
            raise RunError(
                f"{findings.difference} before step {step + 1}, so they would train different "
                "models: create the state with the same seed in all processes"
            )

    def check(self, arrays: Arrays, step: int, what_is_kept: Callable[[], str]) -> NotFinite | None:
        """Returns the first array with a forbidden value. Raises RunError if replicas differ."""
        findings = examine(arrays)
        if flaw := self.first_violation(findings.worst):
            return flaw
        # Some kernels of GPUs add in a varying order, also where replicas repeat the same work.
        may_round = findings.has_mixed_cpus or jax.default_backend() == "gpu"
        if findings.difference and not (may_round and _is_rounding(arrays)):
            raise RunError(
                f"{findings.difference} at step {step}, and {what_is_kept()}: give a "
                "step the same keys and arrays in all processes, or check that host's hardware"
            )
        return None

    def first_violation(self, worst: Mapping[str, Worst]) -> NotFinite | None:
        """Returns the first array with a value that is not allowed."""
        flaws = (NotFinite(name, value) for name, value in worst.items())
        return next((x for x in flaws if x.worst > self._allowed.get(x.name, Worst.FINITE)), None)


def examine(arrays: Arrays) -> Findings:
    """Reads all `arrays` where they are. All processes call it."""
    on_devices: dict[str, jax.Array] = {}
    worst: dict[str, int] = {}
    for name, leaf in arrays.items():
        if isinstance(leaf, jax.Array):
            on_devices[name] = jax.random.key_data(leaf) if is_key(leaf) else leaf
        else:
            worst[name] = _worst_on_host(np.asarray(leaf))
    replicas: list[Replica] = []
    for name, summaries in _summaries(on_devices).items():
        worst[name] = max((summary.worst for summary in summaries), default=0)
        replicas += _local_replicas(name, on_devices[name], summaries)
    report = {
        "worst": {name: value for name, value in worst.items() if value},
        "replicas": replicas,
        "cpu": processor() if jax.default_backend() == "cpu" else "",
    }
    reports = [json.loads(text) for text in gather_from_processes("state", json.dumps(report))]
    combined = {name: max(each["worst"].get(name, 0) for each in reports) for name in arrays}
    all_replicas = [Replica(*fields) for each in reports for fields in each["replicas"]]
    return Findings(
        worst={name: Worst(value) for name, value in combined.items() if value},
        difference=_first_difference(all_replicas),
        has_mixed_cpus=len({each["cpu"] for each in reports}) > 1,
    )


# Replicas -----------------------------------------------------------------------------------------


def _has_replicas(array: jax.Array) -> bool:
    sharding = array.sharding
    shard_size = np.prod(sharding.shard_shape(array.shape))
    return bool(shard_size * sharding.num_devices > array.size)


def _local_replicas(name: str, array: jax.Array, summaries: Sequence[Summary]) -> list[Replica]:
    """Returns the replicas of this process. Equal ones count once, to keep its report short."""
    if not _has_replicas(array):
        return []
    # A local array is no replica of the array that another process has under the same name.
    owner = f" of process {index()}" if array.is_fully_addressable else ""
    distinct: dict[tuple[str, int], Replica] = {}
    for shard, summary in zip(array.addressable_shards, summaries, strict=True):
        slices = f"{shard.index}{owner}"
        replica = Replica(name, slices, index(), shard.device.id, summary.checksum)
        distinct.setdefault((slices, summary.checksum), replica)
    return list(distinct.values())


def _first_difference(replicas: Sequence[Replica]) -> str | None:
    """Returns a phrase about the first replica that differs from most others of its shard."""
    by_shard: dict[tuple[str, str], list[Replica]] = defaultdict(list)
    for replica in replicas:
        by_shard[replica.name, replica.shard].append(replica)
    for copies in by_shard.values():
        counts = Counter(copy.checksum for copy in copies)
        if len(counts) > 1:
            usual = max(copies, key=lambda copy: counts[copy.checksum])
            other = next(copy for copy in copies if copy.checksum != usual.checksum)
            return f"{other.name} has other values in {other.place} than in {usual.place}"
    return None


def _is_rounding(arrays: Arrays) -> bool:
    """Returns whether the replicas are within `DRIFT` of each other. All processes call it."""
    sketches = []
    for name, array in arrays.items():
        if not isinstance(array, jax.Array) or not _has_replicas(array):
            continue
        if not jnp.issubdtype(array.dtype, jnp.inexact):
            continue  # keys and counters that differ soon change the floats
        owner = index() if array.is_fully_addressable else None
        for shard in array.addressable_shards:
            with jax.set_mesh(Mesh([shard.device], "device")):
                sketches.append((f"{name} {shard.index} {owner}", *_sketch(shard.data).tolist()))
    projections: dict[str, list[float]] = defaultdict(list)
    norms: dict[str, float] = {}
    for report in gather_from_processes("drift", json.dumps(sketches)):
        for shard_name, projection, norm in json.loads(report):
            projections[shard_name].append(projection)
            norms[shard_name] = norm
    distances = [max(values) - min(values) for values in projections.values()]
    return math.hypot(*distances) <= DRIFT * math.hypot(*norms.values())


@jax.jit
def _sketch(shard: jax.Array) -> jax.Array:
    """Returns a sum of the finite values with random signs, and their norm, [2]. The sums of two
    shards differ by about their distance, so no shard has to be sent."""
    values = jnp.nan_to_num(shard.real.astype(jnp.float32), posinf=0, neginf=0)
    signs = jax.random.rademacher(jax.random.key(0), values.shape, jnp.float32)
    return jnp.stack([jnp.sum(signs * values), jnp.linalg.norm(values.ravel())])


# Summaries of shards ------------------------------------------------------------------------------


def _summaries(arrays: Mapping[str, jax.Array]) -> dict[str, list[Summary]]:
    """Returns the summary of each of the `addressable_shards` of each array."""
    on_host: list[str] = []
    by_mesh: dict[Mesh, list[str]] = defaultdict(list)
    for name, array in arrays.items():
        if (mesh := _mesh_that_reads(array)) is None:
            on_host.append(name)
        else:
            by_mesh[mesh].append(name)
    with ThreadPoolExecutor(cores()) as pool:  # one core cannot use all of the memory's bandwidth
        found = pool.map(_summaries_on_host, [arrays[name] for name in on_host])
        summaries = dict(zip(on_host, found, strict=True))
    for mesh, names in by_mesh.items():
        group = [arrays[name] for name in names]
        summaries.update(zip(names, _summaries_on_mesh(mesh, group), strict=True))
    return {name: summaries[name] for name in arrays}


def _mesh_that_reads(array: jax.Array) -> Mesh | None:
    """Returns the mesh whose devices summarize an array, or None if the host does."""
    sharding = array.sharding
    if is_in_host_memory(array) or not array.size:
        return None
    if isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh):
        return sharding.mesh
    return Mesh(list(sharding.device_set), "device") if sharding.num_devices == 1 else None


def _summaries_on_host(array: jax.Array) -> list[Summary]:
    has_replicas = _has_replicas(array)
    summaries = []
    first_copies: dict[str, Summary] = {}
    for shard in array.addressable_shards:
        blocks = _blocks(np.asarray(shard.data))
        first = first_copies.get(str(shard.index))
        if first is not None and first.checksum == _checksum(blocks):
            summaries.append(first)
            continue
        summaries.append(_summary_on_host(blocks, has_replicas))
        first_copies.setdefault(str(shard.index), summaries[-1])
    return summaries


def _summary_on_host(blocks: Sequence[np.ndarray], has_replicas: bool) -> Summary:
    worst = Worst.FINITE
    checksum = 0
    for block in blocks:
        if has_replicas:
            checksum = _checksum([block], start=checksum)
        worst = max(worst, _worst_on_host(block))
    return Summary(worst, checksum)


def _blocks(values: np.ndarray) -> list[np.ndarray]:
    flat = np.ravel(values)
    size = BLOCK_BYTES // flat.itemsize
    return [flat[start : start + size] for start in range(0, flat.size, size)]


def _checksum(blocks: Sequence[np.ndarray], start: int = 0) -> int:
    """Returns the CRC-32 of each block's column sums, and of the bytes after its last whole row.

    Each changed word changes a sum. The sums run at the memory's speed, ten times that of the CRC.
    """
    checksum = start
    for block in blocks:
        content = block.view(np.uint8)
        in_rows = content.size - content.size % ROW_BYTES
        rows = content[:in_rows].reshape(-1, ROW_BYTES).view(np.uint64)
        checksum = zlib.crc32(rows.sum(axis=0).data, checksum)
        checksum = zlib.crc32(content[in_rows:].data, checksum)
    return checksum


def _worst_on_host(values: np.ndarray) -> Worst:
    if not values.size or not jnp.issubdtype(values.dtype, jnp.inexact):
        return Worst.FINITE
    if values.itemsize == 2:
        # NumPy is slow with 16-bit floats. As integers, the worst value of each sign is largest.
        largest = values.view(np.int16).max().view(np.uint16), values.view(np.uint16).max()
        values = np.array(largest).view(values.dtype)
    if np.isfinite(values).all():
        return Worst.FINITE
    return Worst.NAN if np.isnan(values).any() else Worst.INFINITY


def _summaries_on_mesh(mesh: Mesh, arrays: list[jax.Array]) -> Iterator[list[Summary]]:
    specs = tuple(getattr(array.sharding, "spec", PartitionSpec()) for array in arrays)
    with jax.set_mesh(mesh):
        table = _summarize_shards(mesh, specs, *arrays)
    rows = {shard.device: np.asarray(shard.data)[0].tolist() for shard in table.addressable_shards}
    for number, array in enumerate(arrays):
        yield [Summary(*rows[shard.device][number]) for shard in array.addressable_shards]


@partial(jax.jit, static_argnums=(0, 1))
def _summarize_shards(
    mesh: Mesh, specs: tuple[PartitionSpec, ...], *arrays: jax.Array
) -> jax.Array:
    """Returns the fields of all summaries, [devices, arrays, 2]."""

    def on_device(*shards: jax.Array) -> jax.Array:
        return jnp.stack([_summarize(shard) for shard in shards])[None]

    by_device = PartitionSpec(mesh.axis_names)
    return jax.shard_map(
        on_device, mesh=mesh, in_specs=specs, out_specs=by_device, check_vma=False
    )(*arrays)


@jax.jit
def _summarize(shard: jax.Array) -> jax.Array:
    """Returns the fields of a `Summary`, [2]."""
    if jnp.iscomplexobj(shard):
        shard = jnp.stack([shard.real, shard.imag])
    if shard.dtype.itemsize < 4:
        shard = shard.astype(jnp.float32)  # holds each narrower number exactly
    # Each word is mixed with its position, so that the sum also tells a permutation.
    words = jax.lax.bitcast_convert_type(shard, jnp.uint32)
    for axis in range(words.ndim):
        words = _mixed(words) + jax.lax.broadcasted_iota(jnp.uint32, words.shape, axis)
    return jnp.stack([worst_value(shard), _mixed(words).sum(dtype=jnp.uint32)])


def worst_value(array: jax.Array) -> jax.Array:
    """Returns the number of the `Worst` value in an array. NaN counts in both terms."""
    return (~jnp.isfinite(array)).any().astype(jnp.uint32) + jnp.isnan(array).any()


def _mixed(words: jax.Array) -> jax.Array:
    """Spreads the bits of each word. It is a bijection, so a changed word changes a sum."""
    words = (words ^ (words >> 16)) * np.uint32(0x9E3779B1)  # odd, and near 2³² / golden ratio
    return words ^ (words >> 15)
