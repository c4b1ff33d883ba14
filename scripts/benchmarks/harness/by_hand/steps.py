"""A workload's step: by hand, by `research.shard`, by `research.jit`, and in a run."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding
from jax.tree_util import KeyPath

import research
from harness.by_hand.models import Network, Problem, in_microbatches, narrow, problem_of
from harness.by_hand.workloads import AXES, BATCH_AXES, Workload
from research import Tree
from research.cost.inspect_program import Inspection
from research.cost.topology import compiling_for
from research.data import Dataset, own_dataset

ADAMW = optax.adamw(1e-3)
MUON_RATE = 0.02
WRITE_THE_WIDTH = ("o", "down", "embed", "patch", "time", "text", "lora_b")
"""The weights whose last dimension is the model's width."""


def topology_of(workload: Workload) -> str:
    """Returns the absent GPUs of a workload."""
    return f"h100:{math.prod(workload.mesh.values())}"


def optimizer_of(workload: Workload, by_hand: bool) -> optax.GradientTransformation:
    """Returns the optimizer. Muon updates the blocks, and Adam the embedding and the head."""
    if workload.optimizer == "adamw":
        return ADAMW
    if workload.optimizer == "average":
        return with_average(optax.MultiSteps(ADAMW, 4).gradient_transformation())
    matrices = optax.contrib.MuonDimensionNumbers(reduction_axis=1, output_axis=2)

    def dimensions(weights: Tree) -> Tree:
        return jax.tree.map(lambda weight: matrices if weight.ndim == 3 else None, weights)

    if not by_hand:
        return optax.contrib.muon(MUON_RATE, muon_weight_dimension_numbers=dimensions)

    def constraint(specs: Callable[[Tree], Tree]) -> optax.GradientTransformation:
        return optax.stateless(lambda tree, _: jax.lax.with_sharding_constraint(tree, specs(tree)))

    as_weights = constraint(partial(megatron_specs, workload))
    by_layers = constraint(lambda _: jax.P("fsdp"))
    orthogonal = optax.contrib.scale_by_muon(beta=0, weight_dimension_numbers=dimensions)
    # The momentum stays sharded like its weight. Only the iteration has whole matrices.
    iteration = optax.stateless(lambda tree, _: orthogonal.update(tree, orthogonal.init(tree))[0])
    there_and_back = as_weights, by_layers, iteration, by_layers, as_weights
    muon = optax.chain(optax.trace(0.95, nesterov=True), *there_and_back, optax.scale(-MUON_RATE))
    labels = partial(jax.tree.map, lambda weight: "muon" if weight.ndim == 3 else "adam")
    return optax.partition({"muon": muon, "adam": ADAMW}, labels)


def with_average(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    """Returns `optimizer`, whose state also has a moving average of the weights."""

    def update(gradients: Tree, state: Tree, weights: Tree) -> Tree:
        moments, average = state
        updates, moments = optimizer.update(gradients, moments, weights)
        average = optax.incremental_update(optax.apply_updates(weights, updates), average, 1e-3)
        return updates, (moments, average)

    return optax.GradientTransformation(lambda weights: (optimizer.init(weights), weights), update)


def clipped(gradient: Callable[..., Tree], weights: Tree, batch: Tree, *others: Tree) -> Tree:
    """Returns the mean loss, and the mean of the examples' gradients with norms of at most 1."""
    rows = jax.tree.map(lambda array: array[:, None], batch)
    (losses, aux), each = jax.vmap(lambda row: gradient(weights, row, *others))(rows)
    each = optax.tree.cast(each, jnp.float32)  # a norm in 16 bits would be no bound
    factors = 1 / jnp.maximum(jax.vmap(optax.tree.norm)(each), 1)
    scaled = jax.vmap(optax.tree.scale)(factors, each)
    return (losses.mean(), aux), jax.tree.map(partial(jnp.mean, axis=0), scaled)


def step_with(
    gradient: Callable[..., Tree], workload: Workload, optimizer: optax.GradientTransformation
) -> Callable[..., Tree]:
    """Returns the training step around a function like `jax.value_and_grad`."""

    def step(state: Tree, batch: Tree, frozen: Tree, key: jax.Array) -> Tree:
        weights, moments = state
        (loss, aux), gradients = gradient(weights, batch, frozen, key)
        updates, moments = optimizer.update(gradients, moments, weights)
        if workload.loss == "returned logits":
            aux = aux.argmax(-1)
        return (optax.apply_updates(weights, updates), moments), (loss, aux)

    return step


def arguments_of(
    problem: Problem,
    optimizer: optax.GradientTransformation,
    mesh: Mesh | AbstractMesh,
    shardings: Callable[[Tree], Tree],
) -> tuple[Tree, ...]:
    """Returns the sharded shapes that a step takes."""
    state = problem.weights, jax.eval_shape(optimizer.init, problem.weights)
    state, frozen = (
        jax.tree.map(lambda leaf, sharding: leaf.update(sharding=sharding), tree, shardings(tree))
        for tree in (state, problem.frozen)
    )
    by_rows = NamedSharding(mesh, jax.P(BATCH_AXES))
    batch = jax.tree.map(lambda leaf: leaf.update(sharding=by_rows), problem.batch)
    return state, batch, frozen, jax.eval_shape(jax.random.key, 0)


# By hand ------------------------------------------------------------------------------------------


def by_hand(workload: Workload) -> Inspection:
    """Returns the cost of the step in plain JAX."""
    problem = problem_of(workload, by_hand=True)
    mesh = AbstractMesh(tuple(workload.mesh.values()), AXES, (AxisType.Auto,) * len(AXES))

    def shardings(tree: Tree) -> Tree:
        return jax.tree.map(partial(NamedSharding, mesh), megatron_specs(workload, tree))

    optimizer = optimizer_of(workload, by_hand=True)
    arguments = arguments_of(problem, optimizer, mesh, shardings)
    gradient = jax.value_and_grad(problem.loss, has_aux=True)
    if workload.clips_examples:
        gradient = partial(clipped, gradient)
    if workload.microbatches > 1 and workload.loss != "clip":  # its loss has its own loop
        gradient = partial(accumulated, gradient, workload.microbatches)
    if workload.zero == 1 or workload.fsdp * workload.context == 1:
        gradient = partial(with_whole_weights, gradient, workload)
    results = megatron_specs(workload, arguments[0]), None
    step = jax.jit(
        step_with(gradient, workload, optimizer), out_shardings=results, donate_argnums=0
    )
    return research.inspect(step, *arguments, topology=topology_of(workload))


def megatron_specs(workload: Workload, tree: Tree) -> Tree:
    """Returns specs in which `fsdp` splits the model's width, and `tensor` the other dimension."""

    def spec_of(path: KeyPath, leaf: jax.Array) -> jax.P:
        if leaf.ndim < 2:
            return jax.P()
        name = path[-1].key
        width = ("fsdp", "context") if workload.context > 1 else "fsdp"  # as MaxText's `embed`
        spec = ["tensor", width] if name in WRITE_THE_WIDTH else [width, "tensor"]
        if workload.experts and name in ("up", "down"):
            spec.insert(0, "expert")
        return jax.P(*[None] * (leaf.ndim - len(spec)), *spec)

    return jax.tree.map_with_path(spec_of, tree)


def accumulated(
    gradient: Callable[..., Tree], count: int, weights: Tree, batch: Tree, *others: Tree
) -> Tree:
    """Returns the mean over `count` microbatches. It is exact only if their masks count equally."""

    def add(total: Tree, part: Tree) -> Tree:
        result, gradients = gradient(weights, part, *others)
        return jax.tree.map(jnp.add, total, gradients), result

    zeros = jax.tree.map(lambda weight: jnp.zeros(weight.shape), weights)
    parts = jax.tree.map(partial(in_microbatches, count=count), batch)
    total, (losses, aux) = jax.lax.scan(add, zeros, parts)
    return (losses.mean(), aux), jax.tree.map(lambda summed: summed / count, total)


def with_whole_weights(
    gradient: Callable[..., Tree], workload: Workload, weights: Tree, batch: Tree, *others: Tree
) -> Tree:
    """Implements data parallelism and ZeRO-1. Weights and gradients travel once, in bfloat16.

    That is exact for the weights, which the model rounds anyway, but not for the gradients.
    """
    specs = megatron_specs(workload, weights)

    def gathered(shard: jax.Array, spec: jax.P) -> jax.Array:
        return jax.lax.all_gather(narrow(shard), "fsdp", axis=spec.index("fsdp"), tiled=True)

    def reduced(whole: jax.Array, spec: jax.P) -> jax.Array:
        axis = spec.index("fsdp")
        sent = whole if workload.sums_exactly else narrow(whole)
        shard = jax.lax.psum_scatter(sent, "fsdp", scatter_dimension=axis, tiled=True)
        return jax.lax.pmean(shard, "data").astype(jnp.float32) / workload.fsdp

    def of_device(shards: Tree, rows: Tree, others: Tree) -> Tree:
        result, gradients = gradient(jax.tree.map(gathered, shards, specs), rows, *others)
        return jax.lax.pmean(result, BATCH_AXES), jax.tree.map(reduced, gradients, specs)

    inputs = specs, jax.P(BATCH_AXES), jax.P()
    mapped = jax.shard_map(of_device, in_specs=inputs, out_specs=(jax.P(), specs), check_vma=False)
    return mapped(weights, batch, others)


# By Reigen ----------------------------------------------------------------------------------------


def by_reigen(workload: Workload) -> Inspection:
    """Returns the cost of the step of the unedited model."""
    if workload.is_run:
        return research.inspect(experiment_of(workload), topology=topology_of(workload))
    problem = problem_of(workload, by_hand=False)
    with compiling_for(topology_of(workload)) as devices:
        sharded = research.shard(
            *problem,
            jax.eval_shape(jax.random.key, 0),
            mesh=Mesh(np.reshape(devices, tuple(workload.mesh.values())), AXES),
            has_aux=True,
            zero=workload.zero,
            shard_over_context=True,
            microbatches=workload.microbatches,
            remat=workload.remat,
        )
        gradient = sharded.value_and_grad
        if workload.clips_examples:
            gradient = partial(clipped, gradient)
        optimizer = optimizer_of(workload, by_hand=False)
        step = sharded.jit(step_with(gradient, workload, optimizer), donate_argnums=0)
        arguments = arguments_of(problem, optimizer, sharded.mesh, sharded.shardings)
        return research.inspect(step, *arguments)


def by_two_names(workload: Workload) -> Inspection:
    """Returns the cost of the same step with `research.jit` and `research.value_and_grad`."""
    problem = problem_of(workload, by_hand=False)
    gradient = research.value_and_grad(problem.loss, has_aux=True)
    if workload.clips_examples:
        gradient = partial(clipped, gradient)
    optimizer = optimizer_of(workload, by_hand=False)
    with compiling_for(topology_of(workload)) as devices:
        mesh = Mesh(np.reshape(devices, tuple(workload.mesh.values())), AXES)
        step = research.jit(
            step_with(gradient, workload, optimizer),
            donate_argnums=0,
            mesh=mesh,
            zero=workload.zero,
            shard_over_context=True,
            microbatches=workload.microbatches,
            remat=workload.remat,
        )
        # The batch lies as it does for `shard`. The step places the state.
        whole = partial(jax.tree.map, lambda _: NamedSharding(mesh, jax.P()))
        return research.inspect(step, *arguments_of(problem, optimizer, mesh, whole))


class Decoder(nnx.Module):
    """The same decoder as a Flax module."""

    def __init__(self, workload: Workload):
        self.network = Network(workload, by_hand=False)
        shapes = problem_of(workload, by_hand=False).weights
        self.weights = nnx.data(jax.tree.map(lambda x: nnx.Param(jnp.zeros(x.shape)), shapes))

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits."""
        logits, _ = self.network.logits(nnx.pure(self.weights), tokens)
        return logits


@dataclass(frozen=True)
class Model:
    """The config of a `Decoder`."""

    workload: Workload

    def build(self, specification: object, rngs: nnx.Rngs) -> Decoder:
        """Returns the module."""
        return Decoder(self.workload)


@dataclass(frozen=True)
class Tokens:
    """Random tokens for one batch."""

    batch: int
    length: int
    classes: int

    def load(self) -> Dataset:
        """Returns a training and a validation split."""
        shape = 2, self.batch, self.length
        train, validation = np.random.default_rng(0).integers(0, self.classes, shape, np.int32)
        splits = (train, train), (validation, validation)
        return own_dataset(*splits, name="noise", classes=self.classes)


def experiment_of(workload: Workload) -> research.Experiment:
    """Returns a run of the workload. It also computes an accuracy and two norms."""
    return research.Experiment(
        model=Model(workload),
        data=Tokens(workload.batch, workload.tokens, workload.vocabulary),
        mesh=research.MeshConfig(**workload.mesh),
        optimizer=research.AdamW(microbatches=workload.microbatches, clip=None),
        compute=research.ComputeConfig(remat="full" if workload.remat else None),
    )
