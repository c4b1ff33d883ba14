"""The cost of a step from `research.jit` or `Sharded.jit`, on its own devices or on absent ones."""

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh

from research.base import Tree
from research.communication.message import Expected
from research.cost.expected_communication import traffic
from research.cost.inspect_program import Choices, read_step, slow_types
from research.cost.topology import compiling_for, devices_of
from research.errors import UserError
from research.hosts.system.hardware import GPUS, Hardware
from research.parallel.compiling.collectives import wire_share
from research.parallel.compiling.excess_traffic import excess_traffic
from research.parallel.jaxprs.rewriting import warnings_of
from research.parallel.layer_stacks.find import in_words
from research.parallel.library.sharded import Sharded
from research.parallel.library.trees import ARRAYS, restore_static
from research.parallel.spmd.compilation import compile_program
from research.parallel.spmd.fsdp import without_fsdp
from research.parallel.spmd.layout import (
    abstract,
    axes_of_spec,
    bytes_per_device,
    describe_sharding,
    fsdp_axes,
)
from research.parallel.spmd.mesh import describe
from research.parallel.steps.jit import Jit
from research.parallel.steps.modules import shapes_on_no_mesh
from research.runs.planning.inspect import setting_texts
from research.runs.planning.inspect_jit import inspect_on_mesh
from research.runs.plots.inspection import ShardInspection

NOT_OPTIONS = ("is_chosen", "keeps_results", "usual_rows")
"""The settings of a sharded loss that no user states, and that a comparison must not show."""


def inspect_step(step: Any, arguments: tuple[Tree, ...], topology: str | None) -> ShardInspection:
    """Returns the cost of `step(*arguments)`. With a `topology`, the loss is sharded again for its
    devices. Raises UserError if the mesh does not fit them."""
    sharded: Sharded = step.sharded
    if topology is None:
        return inspect_sharded(step, sharded, arguments)
    if not sharded._takes_all_devices:
        topology = _topology_for(sharded.mesh, topology)
    with compiling_for(topology) as devices, _moved(sharded, devices):
        moved_step = sharded.jit(step.__wrapped__, **step.options)
        return inspect_sharded(moved_step, sharded, arguments, is_moved=True)


def inspect_whole_step(
    step: Jit, arguments: tuple[Tree, ...], topology: str | None
) -> ShardInspection:
    """Is `inspect_step` for a step from `research.jit`."""
    if topology is None:
        return _inspect_planned(step, arguments)
    stated = step._of_shard.mesh
    if stated is not None and not step._of_shard.takes_all_devices:
        sizes = stated.shape if isinstance(stated, Mesh) else stated
        topology = _topology_for(AbstractMesh(tuple(sizes.values()), tuple(sizes)), topology)
    with compiling_for(topology) as devices:
        return _inspect_planned(step._on_devices(devices), shapes_on_no_mesh(arguments))


def _inspect_planned(step: Jit, arguments: tuple[Tree, ...]) -> ShardInspection:
    with step._pure_call(arguments, {}) as call:
        planned = step._planned(call)
        if planned.main is None:
            return inspect_on_mesh(call.step, call.arguments, planned.plan.mesh)
        return inspect_sharded(call.step, planned.main, call.step.placed_shapes(*call.arguments))


def _topology_for(mesh: Mesh | AbstractMesh, topology: str) -> str:
    """Returns the part of a `topology` that a stated `mesh` uses."""
    name = topology.partition(":")[0]
    count = len(devices_of(topology))
    if mesh.size > count:
        raise UserError(
            f"the step has the mesh {describe(mesh)}, but topology={topology!r} has "
            f"{count} devices: name at least {mesh.size}"
        )
    return f"{name}:{max(mesh.size, 1)}" if name in GPUS else topology


@contextmanager
def _moved(sharded: Sharded, devices: Sequence[jax.Device]) -> Iterator[None]:
    """Lets `sharded` stand for the same loss on other `devices`. The user's step refers to this
    very object, so a second one would not reach it."""
    original = sharded.__dict__
    sharded.__dict__ = sharded._on_devices(devices).__dict__
    try:
        yield
    finally:
        sharded.__dict__ = original


def inspect_sharded(
    step: Any,
    sharded: Sharded,
    arguments: tuple[Tree, ...],
    is_moved: bool = False,
    hardware: Hardware | None = None,
) -> ShardInspection:
    """Returns the cost of a step on the devices of `sharded`, at the rates of some `hardware`."""
    passes, settings = sharded._passes, sharded._settings
    like_weights: list[Tree] = []
    others: list[Tree] = []

    def placed(leaf: Tree, sharding: jax.NamedSharding) -> Tree:
        """Shapes and arrays on no mesh get the sharding that they have after a step."""
        present = getattr(leaf, "sharding", None)
        is_on_mesh = isinstance(present, jax.NamedSharding)
        if sharding is not sharded._trees.unknown:
            if is_moved or not is_on_mesh:
                leaf = abstract(jax.eval_shape(lambda x: x, leaf), sharding)
            like_weights.append(leaf)
        elif isinstance(leaf, ARRAYS):
            if is_moved:
                same = None
                if isinstance(present, jax.NamedSharding):
                    same = jax.NamedSharding(sharded.mesh, present.spec)
                shape = jax.eval_shape(lambda x: x, leaf)
                leaf = jax.ShapeDtypeStruct(shape.shape, shape.dtype, sharding=same)
            others.append(leaf)
        return leaf

    began = time.perf_counter()
    arguments = sharded._loss.hide_static(arguments)
    arguments = jax.tree.map(placed, arguments, sharded.shardings(arguments))
    lowered = step.lower(*restore_static(arguments))
    lowering_ended = time.perf_counter() - getattr(lowered, "compiling_seconds", 0.0)
    with jax.set_mesh(sharded.mesh):
        compiled = compile_program(lowered)
        slow = [*slow_types(compiled)]
    seconds = lowering_ended - began, time.perf_counter() - lowering_ended

    weights = dict(zip(map("/".join, passes.loss.weight_paths), passes.stored, strict=True))
    stored, state = bytes_per_device(weights), bytes_per_device(like_weights)
    gathered = bytes_per_device(without_fsdp(passes.stored)) - stored if settings.zero < 3 else 0
    held = stored, gathered, bytes_per_device(sharded._trees.shards), max(state - stored, 0), state
    parts = passes.stages, settings.zero, sharded._last.remat == "full", held, seconds
    inspection, program, sent = read_step(compiled, sharded.mesh, weights, *parts, hardware)
    traced = step.trace(*restore_static(arguments))
    slow += excess_traffic(program, sharded._needs(traced))
    if warning := step.warning_of_copies(sharded._step_plan(), traced):
        slow.append(warning)

    rows = _rows_of_batch(sharded, others)
    choices = Choices(
        section="compute",
        rows=rows if sharded.mesh.shape["replica"] == 1 else None,
        microbatches=sharded._last.microbatches,
        zero=settings.zero,
        remat=sharded._last.remat,
        may_recompute=True,
        may_narrow=settings.dtype is None,
        has_own_scan=passes.layers is not None and not passes.layers.stack.members,
    )
    stated = {name: value for name, value in vars(settings).items() if name not in NOT_OPTIONS}
    stated |= {"mesh": None, "rules": dict(settings.rules)}
    return replace(
        ShardInspection(**vars(inspection)),
        traffic=tuple(traffic(sent, [*_expected(sharded)])),
        unit="examples" if rows else "steps",
        flops=inspection.flops / (rows or 1),
        warnings=(*inspection.warnings, *slow, *warnings_of(sharded.notes)),
        passes=_summary(sharded, weights),
        derived=f"rules={sharded._derived_rules}" if sharded._derived_rules else "",
        remat_option="remat",
        choices=choices,
        settings=setting_texts(stated | {"loss": sharded._loss._function}),
    )


def _rows_of_batch(sharded: Sharded, arguments: list[Tree]) -> int | None:
    """Returns the size of the batch among the `arguments` of a step, if just one size matches."""
    example = jax.tree.leaves(sharded._batch_shapes)[0]
    matching = (x for x in arguments if x.ndim == example.ndim and x.shape[1:] == example.shape[1:])
    sizes = {x.shape[0] for x in matching}
    return sizes.pop() if len(sizes) == 1 else None


def _expected(sharded: Sharded) -> Iterator[Expected]:
    """Yields the messages for the weights and their gradients, as in `expected_communication`.
    With microbatches or stages, XLA decides how often they travel, so there is no formula."""
    settings, mesh = sharded._settings, sharded.mesh.shape
    if sharded._last.microbatches > 1 or mesh["replica"] > 1:
        return
    is_narrow = settings.dtype is not None and sharded.mesh.devices.flat[0].platform != "cpu"

    def message(kind: str, axes: tuple[str, ...], name: str, formula: str, size: int) -> Expected:
        wire = size * wire_share(kind, math.prod(mesh[axis] for axis in axes))
        return Expected(kind, axes, name, formula, wire, 1)

    summed: dict[tuple[str, ...], int] = {}
    whole: Counter[tuple[str, ...]] = Counter()
    for shard in sharded._trees.shards:
        split, size = axes_of_spec(shard.sharding.spec), bytes_per_device(shard)
        size = size * 2 // shard.dtype.itemsize if is_narrow else size
        batch_axes = "data", "fsdp", "expert", "context"
        axes = tuple(axis for axis in batch_axes if mesh[axis] > 1 and axis not in split)
        summed[axes] = summed.get(axes, 0) + size
        if gathered := fsdp_axes(shard):
            whole[gathered] += size * math.prod(mesh[axis] for axis in gathered)
    for axes, size in whole.items():
        # Without a scan, XLA keeps the gathered weights for the backward pass.
        gathers = 2 if settings.zero == 3 and settings.remat is not None else 1
        yield message("all-gather", axes, "parameters", "P' (n-1)/n per pass", gathers * size)
        yield message("reduce-scatter", axes, "gradients", "P' (n-1)/n", size)
    for axes, size in summed.items():
        if axes:
            yield message("all-reduce", axes, "gradients", "2 P (n-1)/n", size)


def _summary(sharded: Sharded, weights: dict[str, Tree]) -> dict[str, str]:
    """Returns the lines about the passes, like those of a run."""
    passes = sharded._passes
    lines = {"sharding": describe_sharding(weights), "precision": sharded._settings.dtype}
    if layers := passes.layers:
        scan = f"run in a scan, with remat {sharded._last.remat or 'auto'}"
        lines["blocks"] = f"{layers.count} of {in_words(layers.name)} {scan}"
    if (budget := sharded._settings.memory_gb) is not None:
        lines["budget"] = f"{budget:g} GB, with remat={sharded._last.remat!r}"
    lines |= {name: estimate.line for name, estimate in sharded._estimates().items()}
    lines["rewritten"] = "; ".join(f"{note.text} at {note.place}" for note in sharded.notes)
    return {name: line for name, line in lines.items() if line}
