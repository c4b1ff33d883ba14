"""Runs a model on a mesh, and its twin in plain Flax on one device."""

from dataclasses import dataclass, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research
from research.losses import CrossEntropy
from research.models import Specification
from research.models.specification import ArrayType
from research.models.wrapping.building import with_sharding
from research.parallel.layer_stacks.stacks import Stack
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.weight_rules.sharding_rules import ShardingConfig
from research.recipe import BuiltModel, RunPlan
from research.recipe.evaluation.one_model import (
    evaluated_totals,
)
from research.recipe.step import RunStep
from tests.laws.run import OF_LARGEST, RELATIVE, largest_error

LENGTH, VOCABULARY = 8, 16
SEQUENCE = ArrayType((LENGTH,), "int32")
TOKENS = Specification((LENGTH,), VOCABULARY, {"inputs": SEQUENCE, "targets": SEQUENCE})


@dataclass(frozen=True)
class Built:
    """The config of the module `make(rngs)`."""

    make: Any

    def build(self, specification, rngs):
        return self.make(rngs)


def token_batch(rows=16, per_token=True, seed=0):
    generator = np.random.default_rng(seed)
    inputs, targets = generator.integers(0, VOCABULARY, (2, rows, LENGTH), dtype=np.int32)
    inputs[:, 0] = np.maximum(inputs[:, 0], 1)  # 0 is padding for some models
    return {"inputs": inputs, "targets": targets if per_token else targets[:, 0]}


def run_step_of(
    model,
    mesh=None,
    schedule="1f1b",
    microbatches=2,
    blocks=None,
    loss=None,
    compute=None,
    **sharding,
):
    config = MeshConfig(**{"data": 1} | (mesh or {}))
    plan = RunPlan(
        config.build(jax.devices("cpu")[: config.named_devices]),
        microbatches=microbatches if config.stage > 1 else 1,
        pipeline=PipelineConfig(schedule, blocks=blocks),
        zero=sharding.get("zero") or 3,
    )
    model = with_sharding(model, ShardingConfig(**sharding), blocks, compute)
    built = BuiltModel(model, TOKENS, loss or CrossEntropy(), plan.mesh)
    return RunStep(built, plan, optax.sgd(0.1))


@dataclass
class Result:
    parameters: Any
    gradients: Any
    metrics: dict
    evaluated: float | None


def step_of(single, batch, evaluates=False):
    """Returns what the first step computes, with stacked layers in order."""
    with jax.set_mesh(single.mesh):
        state = single.init()

        def step(state, batch):
            gradients, sums, _ = single.gradients(
                state.parameters, state.buffers, batch, jax.random.key(1)
            )
            totals = (
                evaluated_totals(single, state.parameters, state.buffers, batch)
                if evaluates
                else None
            )
            trees = [
                replace(single.layout.layers, stack=Stack(single.built.staged.path)).listed(tree)
                for tree in (state.parameters, gradients)
            ]
            metrics = single.metrics(state.step, sums, 0, 0)
            return *trees, metrics, totals and totals.loss / totals.targets

        return Result(*jax.device_get(single.jit(step)(state, batch)))


def trace(single, batch):
    """Traces a step without compiling it."""
    with jax.set_mesh(single.mesh):
        single.jit(single.update).eval_shape(single.abstract_state, batch)


def in_plain_flax(module, parameters, batch, blocks=None, penalty=lambda module: 0):
    """Returns the loss and the gradients of `module`, whose list at `blocks` gets stacked
    `parameters`."""
    graph, own, others = nnx.split(module, nnx.Param, ...)

    def source(path):
        if blocks is None or path[: len(blocks)] != blocks:
            return path, ...
        path = path[len(blocks) + (path[len(blocks)] == "layers") :]
        return (*blocks, *path[1:]), path[0]

    def loss(parameters):
        flat = nnx.traversals.flatten_mapping(parameters)
        weights = {
            path: flat[source(path)[0]][source(path)[1]] for path, _ in nnx.to_flat_state(own)
        }
        model = nnx.merge(graph, nnx.traversals.unflatten_mapping(weights), others, copy=True)
        logits = model(jnp.asarray(batch["inputs"]))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
        return losses.mean() + penalty(model)

    return jax.device_get(jax.jit(jax.value_and_grad(loss))(parameters))


def assert_same(result, loss, gradients):
    np.testing.assert_allclose(result.metrics["loss"], loss, rtol=RELATIVE)
    error, name = largest_error(result.gradients, gradients)
    assert error <= OF_LARGEST, name
    assert max(np.abs(leaf).max() for leaf in jax.tree.leaves(gradients)) > 1e-3


def specs(single):
    """Returns the mesh axes of each parameter's dimensions, by path."""
    flat = nnx.traversals.flatten_mapping(single.shardings.parameters)
    return {".".join(map(str, path)): tuple(sharding.spec) for path, sharding in flat.items()}


def experiment_of(model, **settings):
    """Returns an experiment in which every step has the same tokens."""
    data = research.ArraysConfig(train=token_batch(), validation=token_batch(seed=1), batch=16)
    return research.Experiment(model=model, data=data, **settings)
