"""The measures of a public model. Each returns what the result file stores for it."""

import contextlib
import io
import re
import statistics
import time
from collections.abc import Iterator
from functools import partial

import jax
import numpy as np
import optax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh

import research
from harness.public.counting import flops_by_stage
from harness.public.problem import LONG, REALISTIC, TINY, WITH_KERNELS, Sizes, problem_of, shapes_of
from harness.public.programs import has_pipeline, kernels_of
from research import Tree
from research.cost.topology import compiling_for
from research.errors import RunError, UserError
from research.hosts.group.log import forget_printed
from research.parallel.library.sharded import Sharded

THREE_AXES = {"fsdp": 2, "tensor": 2, "stage": 2}
FSDP_DEVICES = 64
ROUNDS = 3
"""Number of timed steps of each side on the CPU."""


def kernels(model: str) -> dict[str, Tree]:
    """Traces a step for an absent H100. Returns its kernels, and the notes of the rewrites."""
    problem = problem_of(model, REALISTIC)
    shapes = shapes_of(problem)
    with compiling_for("h100:1") as devices:
        mesh = Mesh(np.array(devices), ("data",))
        sharded = research.shard(problem.loss, *shapes, mesh=mesh, dtype="bfloat16")
        step = jax.make_jaxpr(sharded.value_and_grad)(*shapes)
    notes = list(dict.fromkeys(note.text for note in sharded.notes))
    return kernels_of(step.jaxpr, problem, REALISTIC)._asdict() | {"notes": notes}


def right(model: str) -> dict[str, Tree]:
    """Compares the loss and its gradients on three axes with those of plain JAX on one device."""
    return _compared(model, TINY, THREE_AXES)


def right_with_kernels(model: str) -> dict[str, Tree]:
    """Makes the same comparison on `fsdp`, at sizes at which a CPU gets our kernels."""
    return _compared(model, WITH_KERNELS, {"fsdp": 2})


def _compared(model: str, sizes: Sizes, mesh: dict[str, int]) -> dict[str, Tree]:
    problem = problem_of(model, sizes)
    parameters = random_parameters(jax.eval_shape(problem.init))
    try:
        with printed_warnings() as warnings, compiling_fast():
            sharded = research.shard(problem.loss, parameters, problem.batch, mesh=mesh)
            placed = sharded.place(parameters)
            is_decided = sharded.check(placed, problem.batch)
            gradients, step = _gradients_and_program(sharded, placed, problem.batch)
    except UserError as error:
        return {"verdict": "refused", "message": str(error)}
    except RunError as error:
        return {"verdict": "wrong", "message": str(error)}
    if not 0 < optax.tree.norm(gradients) < np.inf:
        raise ValueError("the gradients are zero or not finite, so their agreement shows nothing")
    if not is_decided:
        raise ValueError("rounding could hide a wrong gradient, so the agreement shows nothing")
    # A loss that cannot be divided runs as a whole, which is right but is no pipeline.
    verdict = "no pipeline" if "stage" in mesh and not has_pipeline(step.jaxpr) else "right"
    replaced = sorted({note.text for note in sharded.notes if note.is_replaced})
    result = {"verdict": verdict, "warnings": warnings, "replaced": replaced}
    if "stage" in mesh:
        plain = jax.make_jaxpr(jax.value_and_grad(problem.loss))(parameters, problem.batch)
        result["busiest"] = max(flops_by_stage(step, mesh["stage"])) / max(flops_by_stage(plain, 1))
    return result


def _gradients_and_program(sharded: Sharded, *arguments: Tree) -> tuple[Tree, ClosedJaxpr]:
    """Runs a step. Only a trace inside of `sharded.jit` shows which passes the stages skip."""
    programs = []

    def step(*arguments: Tree) -> Tree:
        inner = jax.jit(partial(sharded.value_and_grad))  # a new function, for a new trace
        programs.append(inner.trace(*arguments).jaxpr)
        return inner(*arguments)

    _, gradients = jax.device_get(sharded.jit(step)(*arguments))
    return gradients, programs[-1]


def _without_folders(text: str) -> str:
    """A warning names a line of a collection or an adapter, whose folder differs by machine."""
    return re.sub(r"\S*/(build/public_models/[^/]+|scripts/benchmarks)/", "", text)


@contextlib.contextmanager
def printed_warnings() -> Iterator[list[str]]:
    """Yields a list, which gets the warnings when the block ends."""
    printed = io.StringIO()
    warnings: list[str] = []
    forget_printed()  # an earlier model may have got the same warning
    with contextlib.redirect_stderr(printed):
        yield warnings
    lines = _without_folders(printed.getvalue()).splitlines()
    warnings += [line for line in lines if line.startswith("warning")]


@contextlib.contextmanager
def compiling_fast() -> Iterator[None]:
    """Switches off XLA's optimizations for CPUs. Its partitioner works as usual."""
    before = jax.config.read("jax_disable_most_optimizations")
    jax.config.update("jax_disable_most_optimizations", True)
    try:
        yield
    finally:
        jax.config.update("jax_disable_most_optimizations", before)


def cost(model: str) -> dict[str, Tree]:
    """Compiles the loss and its gradients for an absent H100, with and without our kernels."""
    problem = problem_of(model, REALISTIC)
    shapes = shapes_of(problem)
    sides = {}
    with compiling_for("h100:1") as devices:
        mesh = Mesh(np.array(devices), ("data",))
        for side, has_kernels in {"with": True, "without": False}.items():
            sharded = research.shard(
                problem.loss, *shapes, mesh=mesh, dtype="bfloat16", kernels=has_kernels
            )
            report = research.inspect(sharded.jit(sharded.value_and_grad), *shapes)
            sides[side] = {"GB": report.memory.total / 1e9, "seconds": report.time.total}
    return sides


def fsdp(model: str) -> dict[str, Tree]:
    """Compiles them for absent H100s along `fsdp`, each of which has the batch of `cost`."""
    problem = problem_of(model, REALISTIC)
    parameters, batch = shapes_of(problem)
    rows = FSDP_DEVICES * REALISTIC.rows
    batch = jax.tree.map(lambda x: x.update(shape=(rows, *x.shape[1:])), batch)
    with compiling_for(f"h100:{FSDP_DEVICES}") as devices:
        mesh = Mesh(np.array(devices), ("fsdp",))
        sharded = research.shard(problem.loss, parameters, batch, mesh=mesh, dtype="bfloat16")
        batch = jax.tree.map(lambda x: x.update(sharding=sharded.batch_sharding), batch)
        report = research.inspect(sharded.jit(sharded.value_and_grad), parameters, batch)
    return {
        "GB": report.memory.total / 1e9,
        "seconds": report.time.total,
        "sent GB": sum(row["sent"] for row in report.messages) / 1e9,
        "formula GB": 3 * 2 * report.parameters / 1e9,  # three times the weights in bfloat16
        "warnings": [*map(_without_folders, report.warnings)],
    }


def cpu(model: str) -> dict[str, Tree]:
    """Times the loss and its gradients for a long sequence on the CPU, in turns with plain JAX."""
    problem = problem_of(model, LONG)
    arguments = random_parameters(jax.eval_shape(problem.init)), problem.batch
    mesh = Mesh(np.array(jax.devices()[:1]), ("data",))
    sharded = research.shard(problem.loss, *arguments, mesh=mesh)
    steps = {
        "with": sharded.jit(sharded.value_and_grad).lower(*arguments).compile(),
        "without": jax.jit(jax.value_and_grad(problem.loss)).lower(*arguments).compile(),
    }
    (_, ours), (_, plain) = jax.device_get([step(*arguments) for step in steps.values()])
    difference = optax.tree.norm(optax.tree.sub(ours, plain)) / optax.tree.norm(plain)

    seconds: dict[str, list[float]] = {side: [] for side in steps}
    for _ in range(ROUNDS):
        for side, step in steps.items():
            start = time.perf_counter()
            jax.block_until_ready(step(*arguments))
            seconds[side].append(time.perf_counter() - start)
    sides = {
        side: {"GB": _allocated(step) / 1e9, "seconds": statistics.median(seconds[side])}
        for side, step in steps.items()
    }
    return sides | {"difference": float(difference)}


def _allocated(step: jax.stages.Compiled) -> int:
    """Returns the bytes that XLA allocates for a `step`."""
    memory = step.memory_analysis()
    return memory.argument_size_in_bytes + memory.output_size_in_bytes + memory.temp_size_in_bytes


def random_parameters(shapes: Tree) -> Tree:
    """Returns parameters of which none is zero, since a zero would hide the gradients before it.

    NumPy draws them, since compiling a model's initializers takes as long as a measure.
    """
    random = np.random.default_rng(0)

    def draw(shape: jax.ShapeDtypeStruct) -> np.ndarray:
        deviation = 0.5 if shape.ndim < 2 else max(shape.shape) ** -0.5
        return np.asarray(random.normal(0, deviation, shape.shape), shape.dtype)

    return jax.tree.map(draw, shapes)


MEASURES = {
    "kernels": kernels,
    "right": right,
    "cost": cost,
    "cpu": cpu,
    "fsdp": fsdp,
    "right-with-kernels": right_with_kernels,
}
