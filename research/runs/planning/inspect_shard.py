"""The cost of a user's step, on its own devices or on absent ones.

It is from `research.jit`, `Sharded.jit` or `jax.jit`. For the last one, the shardings of its
arguments name the mesh. Its program stays as it is, and gets the options of our own steps.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.stages import Lowered, Wrapped

from research.base import Tree
from research.communication.message import Expected
from research.cost.inspect_program import Choices, Held, StepFacts, read_step
from research.cost.topology import compiling_for, devices_of
from research.errors import UserError, in_one_line
from research.hosts.system.hardware import GPUS, Hardware
from research.methods.around_step import AlgorithmStep
from research.parallel.compiling.collectives import wire_share
from research.parallel.gradients.planned import ALONE
from research.parallel.jaxprs.rewriting import warnings_of
from research.parallel.layer_stacks.find import in_words
from research.parallel.library.losses.trees import ARRAYS, names_of, restore_static
from research.parallel.library.meshes import with_axes
from research.parallel.library.sharded import Sharded
from research.parallel.library.whole_steps.mesh_step import MeshStep
from research.parallel.spmd.fsdp import without_fsdp
from research.parallel.spmd.layout import (
    abstract,
    axes_of_spec,
    bytes_per_device,
    describe_sharding,
    fsdp_axes,
)
from research.parallel.spmd.mesh import AXES, describe
from research.parallel.steps.jit import Jit
from research.parallel.steps.modules import shapes_on_no_mesh
from research.runs.planning.inspect import compile_step, setting_texts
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
    step: Jit | AlgorithmStep, arguments: tuple[Tree, ...], topology: str | None
) -> ShardInspection:
    """Is `inspect_step` for a step from `research.jit`."""
    if topology is None:
        return _inspect_planned(step, arguments)
    options = (step if isinstance(step, Jit) else step._step)._of_shard
    stated = options.mesh
    if stated is not None and not options.takes_all_devices:
        sizes = stated.shape if isinstance(stated, Mesh) else stated
        topology = _topology_for(AbstractMesh(tuple(sizes.values()), tuple(sizes)), topology)
    with compiling_for(topology) as devices:
        if isinstance(step, AlgorithmStep):  # it forms its inputs from real examples
            return _inspect_planned(*step._call_on_devices(devices, arguments))
        return _inspect_planned(step._on_devices(devices), shapes_on_no_mesh(arguments))


def _inspect_planned(step: Jit | AlgorithmStep, arguments: tuple[Tree, ...]) -> ShardInspection:
    if isinstance(step, AlgorithmStep):
        local, state, inputs = step._call(arguments, {})
        program = step._programs(local)
        shapes = program.placed_shapes(*shapes_on_no_mesh((state, inputs)))
        return _inspect_on_mesh(program, shapes, local.mesh, step._mean_trips(local, inputs))
    with step._pure_call(arguments, {}) as call:
        planned = step._planned(call)
        if planned.main is None:
            return _inspect_on_mesh(call.step, call.arguments, planned.plan.mesh)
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

    arguments = sharded._loss.hide_static(arguments)
    arguments = jax.tree.map(placed, arguments, sharded.shardings(arguments))
    arguments = restore_static(arguments)
    compiled = compile_step(partial(step.lower, *arguments), sharded.mesh, settings.deterministic)

    weights = dict(zip(map("/".join, passes.loss.weight_paths), passes.stored, strict=True))
    stored = bytes_per_device(weights)
    state = bytes_per_device(like_weights)
    held = Held(
        stored,
        state,
        gathered=bytes_per_device(without_fsdp(weights)) - stored if settings.zero < 3 else 0,
        gradients=bytes_per_device(sharded._trees.shards),
        optimizer=max(state - stored, 0),
    )
    traced = step.trace(*arguments)
    facts = StepFacts(
        sharded.mesh,
        weights,
        held,
        stages=passes.engine.stages,
        zero=settings.zero,
        recomputes=sharded._last.remat == "full",
        deterministic=settings.deterministic,
        is_narrow=_is_narrow(sharded),
        expected=[*_expected(sharded)],
        needs=sharded._needs(traced),
    )
    inspection = read_step(compiled, facts, hardware)
    warnings = [*inspection.warnings]
    if warning := step.warning_of_copies(sharded._step_plan(), traced):
        warnings.append(warning)

    rows = _rows_of_batch(sharded, others)
    sees_whole_batch = all(note.text != ALONE for note in sharded.notes)
    choices = Choices(
        section="compute",
        rows=rows if sees_whole_batch and sharded.mesh.shape["replica"] == 1 else None,
        microbatches=sharded._last.microbatches,
        zero=settings.zero,
        remat=sharded._last.remat,
        may_recompute=True,
        may_narrow=settings.dtype is None,
        has_own_scan=passes.engine.layers is not None and not passes.engine.layers.stack.members,
    )
    stated = {name: value for name, value in vars(settings).items() if name not in NOT_OPTIONS}
    stated |= {"mesh": None, "rules": dict(settings.rules)}
    return replace(
        ShardInspection(**vars(inspection)),
        unit="examples" if rows else "steps",
        flops=inspection.flops / (rows or 1),
        warnings=(*warnings, *warnings_of(sharded.notes)),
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


def _is_narrow(sharded: Sharded) -> bool:
    """Returns whether weights travel with 16 bits. XLA's CPU backend sends bfloat16 as float32."""
    return sharded._settings.dtype is not None and sharded.mesh.devices.flat[0].platform != "cpu"


def _expected(sharded: Sharded) -> Iterator[Expected]:
    """Yields the messages for the weights and their gradients, as in `expected_communication`.
    With microbatches or stages, XLA decides how often they travel, so there is no formula."""
    settings, mesh = sharded._settings, sharded.mesh.shape
    if sharded._last.microbatches > 1 or mesh["replica"] > 1:
        return

    def message(kind: str, axes: tuple[str, ...], name: str, formula: str, size: int) -> Expected:
        wire = size * wire_share(kind, math.prod(mesh[axis] for axis in axes))
        return Expected(kind, axes, name, formula, wire, 1)

    summed: dict[tuple[str, ...], int] = {}
    whole: Counter[tuple[str, ...]] = Counter()
    for shard in sharded._trees.shards:
        split, size = axes_of_spec(shard.sharding.spec), bytes_per_device(shard)
        size = size * 2 // shard.dtype.itemsize if _is_narrow(sharded) else size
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
    if layers := passes.engine.layers:
        scan = f"run in a scan, with remat {sharded._last.remat or 'auto'}"
        lines["blocks"] = f"{layers.count} of {in_words(layers.name)} {scan}"
    if (budget := sharded._settings.memory_gb) is not None:
        lines["budget"] = f"{budget:g} GB, with remat={sharded._last.remat!r}"
    lines |= {name: estimate.line for name, estimate in sharded._estimates().items()}
    notes = (f"{note.text} at {note.place}" if note.place else note.text for note in sharded.notes)
    lines["rewritten"] = "; ".join(notes)
    return {name: line for name, line in lines.items() if line}


# Steps without a sharded loss ---------------------------------------------------------------------


def inspect_jit(
    step: Wrapped, arguments: tuple[Tree, ...], topology: str | None
) -> ShardInspection:
    """Returns the cost of `step(*arguments)`, whose first argument counts as the parameters.

    Raises UserError if the arguments have several meshes, or one that does not fit the devices.
    """
    stated = _mesh_of(arguments)
    if topology is not None:
        with compiling_for(topology) as devices:
            return _inspect_on_mesh(step, arguments, _on_devices(stated, devices))
    mesh = stated if isinstance(stated, Mesh) else _on_devices(stated, jax.devices())
    return _inspect_on_mesh(step, arguments, mesh)


def _mesh_of(arguments: Tree) -> Mesh | AbstractMesh:
    """Returns the mesh of the sharded arguments, else that of `jax.set_mesh`, else one device."""
    shardings = [getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(arguments)]
    meshes = [sharding.mesh for sharding in shardings if isinstance(sharding, NamedSharding)]
    sizes = {str(dict(mesh.shape)) for mesh in meshes}
    if len(sizes) > 1:
        raise UserError(
            f"the arguments have the meshes {' and '.join(sorted(sizes))}: shard all over one mesh"
        )
    if meshes:
        return meshes[0]
    current = jax.sharding.get_abstract_mesh()
    return AbstractMesh((1,), ("data",), jax.sharding.AxisType.Auto) if current.empty else current


def _on_devices(mesh: Mesh | AbstractMesh, devices: Sequence[jax.Device]) -> Mesh:
    if mesh.size > len(devices):
        raise UserError(
            f"the arguments have the mesh {dict(mesh.shape)}, but there are {len(devices)} "
            f'devices: name a topology with at least {mesh.size}, as in topology="h100:{mesh.size}"'
        )
    grid = np.array(devices[: mesh.size]).reshape(mesh.axis_sizes)
    return Mesh(grid, mesh.axis_names, mesh.axis_types)


def _inspect_on_mesh(
    step: Wrapped | MeshStep, arguments: tuple[Tree, ...], mesh: Mesh, trips: float = 1
) -> ShardInspection:
    """Returns the cost of `step(*arguments)` on a `mesh` that has the axes of their shardings."""

    def placed(leaf: Tree, default: jax.P | None = None) -> Tree:
        if not isinstance(leaf, ARRAYS):
            return leaf
        spec = getattr(getattr(leaf, "sharding", None), "spec", default)
        sharding = None if spec is None else NamedSharding(mesh, spec)
        dtype = jax.dtypes.canonicalize_dtype(leaf.dtype, allow_extended_dtype=True)
        return jax.ShapeDtypeStruct(leaf.shape, dtype, sharding=sharding)

    arguments = jax.tree.map(placed, arguments)

    def lower() -> Lowered:
        try:
            with jax.set_mesh(mesh):
                return step.lower(*arguments)
        except (TypeError, ValueError, LookupError) as error:
            raise UserError(
                f"the step fails on the mesh {dict(mesh.shape)} ({in_one_line(error)}): pass the "
                "arguments of a call with their shardings, and name only PartitionSpecs in the step"
            ) from error

    compiled = compile_step(lower, mesh)
    weights = {
        "/".join(names_of(path[1:])) or "parameters": placed(leaf, default=jax.P())
        for path, leaf in jax.tree.leaves_with_path(arguments[:1])
        if isinstance(leaf, ARRAYS)
    }
    stored = bytes_per_device(weights)
    held = Held(stored, state=stored)  # nothing tells gradients or an optimizer apart
    with_our_axes = with_axes(mesh, AXES)  # the reports ask for the size of each of our axes
    inspection = read_step(compiled, StepFacts(with_our_axes, weights, held, trips=trips))
    return replace(ShardInspection(**vars(inspection)), remat_option="remat")
