"""The measures of a model. Each returns what the result file stores for it."""

import contextlib
from collections.abc import Callable
from functools import partial
from unittest.mock import patch

import jax
import numpy as np
from jax.sharding import Mesh

import research
from harness.architectures.problem import Problem, batch_shapes, problem_of
from harness.public.counting import flops_by_stage, saved_bytes, weights_of_a_stage
from harness.public.measures import compiling_fast, printed_warnings, random_parameters
from harness.public.programs import has_pipeline
from research import Tree
from research.cost.topology import compiling_for

STAGES = 4
MICROBATCHES = 16
TOLERANCE = 1e-3
"""Relative error of a gradient. Float32 explains about 1e-5, and a lost example 1 / 16."""
FLOOR = 1e-3
"""Share of the whole gradient's norm that is added to an array's, which may be only rounding."""


def plain(model: str) -> dict[str, Tree]:
    """Traces the whole batch in plain JAX. Returns its FLOPs, and what a microbatch saves."""
    problem = problem_of(model, is_small=False)
    batch = batch_shapes(problem.inputs, MICROBATCHES * problem.rows)
    step = jax.make_jaxpr(jax.value_and_grad(problem.loss))(problem.parameters, batch)
    saved = saved_bytes(step, len(batch)) / MICROBATCHES
    [flops] = flops_by_stage(step, 1)
    return {
        "rows": problem.rows,
        "weights": sum(array.size for array in jax.tree.leaves(problem.parameters)),
        "flops": flops,
        "saved GB": saved / 1e9,
    }


def stages(model: str) -> dict[str, Tree]:
    """Traces a pipeline for absent H100s. Returns the FLOPs and the weights of its stages."""
    problem = problem_of(model, is_small=False)
    shapes = problem.parameters, batch_shapes(problem.inputs, MICROBATCHES * problem.rows)
    with compiling_for(f"h100:{STAGES}") as devices, printed_warnings() as warnings:
        mesh = Mesh(np.array(devices), ("stage",))
        sharded = research.shard(
            problem.loss, *shapes, mesh=mesh, microbatches=MICROBATCHES, independent_examples=True
        )
        step = jax.make_jaxpr(sharded.value_and_grad)(*shapes)
    return {
        "flops": flops_by_stage(step, STAGES),
        "weights": weights_of_a_stage(step),
        "summary": repr(sharded).split("\n  ")[2:],
        "warnings": warnings,
    }


def remat(model: str) -> dict[str, Tree]:
    """Traces a microbatch with `remat=True` for an absent H100. Returns what it saves."""
    problem = problem_of(model, is_small=False)
    shapes = problem.parameters, batch_shapes(problem.inputs, problem.rows)
    with compiling_for("h100:1") as devices, printed_warnings() as warnings:
        mesh = Mesh(np.array(devices), ("data",))
        sharded = research.shard(problem.loss, *shapes, mesh=mesh, remat=True)
        step = jax.make_jaxpr(sharded.value_and_grad)(*shapes)
    return {"saved GB": saved_bytes(step, len(problem.inputs)) / 1e9, "warnings": warnings}


def right(model: str) -> dict[str, Tree]:
    """Compares the small model's loss and gradients, with stages and remat, with plain JAX's."""
    problem = problem_of(model, is_small=True)
    parameters = random_parameters(problem.parameters)
    random = np.random.default_rng(0)
    batch = {name: array.draw(16, random) for name, array in problem.inputs.items()}
    with compiling_fast(), printed_warnings() as warnings:
        mesh = {"stage": STAGES, "data": 2}
        sharded = research.shard(problem.loss, parameters, batch, mesh=mesh, remat=True)
        placed = sharded.place(parameters)
        step = jax.jit(sharded.value_and_grad).trace(placed, batch)
        ours = jax.device_get(step.lower().compile()(placed, batch))
        expected = jax.device_get(jax.jit(jax.value_and_grad(problem.loss))(parameters, batch))
    _, gradients = expected
    norm = np.linalg.norm([np.linalg.norm(array) for array in jax.tree.leaves(gradients)])
    if not 0 < norm < np.inf:
        raise ValueError("the gradients are zero or not finite, so their agreement shows nothing")
    errors = jax.tree.map(
        lambda a, b: np.linalg.norm(a - b) / (np.linalg.norm(b) + FLOOR * norm), ours, expected
    )
    difference = float(np.max(jax.tree.leaves(errors)))
    verdict = "wrong"
    if difference <= TOLERANCE:
        verdict = "right" if has_pipeline(step.jaxpr) else "no pipeline"
    return {"verdict": verdict, "difference": difference, "warnings": warnings}


def compiled(model: str) -> dict[str, Tree]:
    """Compiles a microbatch with `remat=True` for an absent H100."""
    return _cost(problem_of(model, is_small=False), has_remat=True)


def by_hand(model: str) -> dict[str, Tree]:
    """Compiles the same with a `jax.checkpoint` around each of the model's blocks instead."""
    problem = problem_of(model, is_small=False)
    if not problem.blocks:
        raise ValueError("its adapter names no blocks")

    def loss(parameters: Tree, batch: Tree) -> jax.Array:
        with contextlib.ExitStack() as patches:
            for block in problem.blocks:
                patches.enter_context(
                    patch.object(block, "__call__", _checkpointed(block.__call__))
                )
            return problem.loss(parameters, batch)

    return _cost(problem._replace(loss=loss), has_remat=False)


def _checkpointed(method: Callable[..., Tree]) -> Callable[..., Tree]:
    return lambda *arguments, **named: jax.checkpoint(partial(method, *arguments, **named))()


def _cost(problem: Problem, has_remat: bool) -> dict[str, float]:
    shapes = problem.parameters, batch_shapes(problem.inputs, problem.rows)
    with compiling_for("h100:1") as devices:
        mesh = Mesh(np.array(devices), ("data",))
        sharded = research.shard(problem.loss, *shapes, mesh=mesh, remat=has_remat)
        report = research.inspect(sharded.jit(sharded.value_and_grad), *shapes)
    return {"GB": report.memory.total / 1e9, "seconds": report.time.total}


MEASURES = {
    measure.__name__: measure for measure in (plain, stages, remat, right, compiled, by_hand)
}
