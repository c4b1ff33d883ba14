"""LoRA: adapters are trained, and the model below them stays as it is."""

from dataclasses import replace
from typing import Any

import jax
import numpy as np
import pytest
from flax import nnx

from research.algorithms import (
    DPSGD,
    Algorithm,
    AsyncSGD,
    DeepEnsemble,
    DiLoCo,
    FedAvg,
    Synchronous,
)
from research.data import Quantity
from research.errors import UserError
from research.experiment import Head, LoRA, MeshConfig
from research.models.frozen import is_frozen
from research.models.specification import Specification
from research.models.wrapping.lora import AdaptedModel, merged
from research.parallel.decoding.flat_program import flat_program
from research.parallel.decoding.kv_cache import CachedProgram
from research.recipe.evaluation.one_model import evaluator_of
from tests.laws.algorithms import BUDGET
from tests.laws.models import GPT2, LLAMA, SMALL, TEXT, Case, RememberingSGD
from tests.laws.run import Run

TRANSFORMER = Case(GPT2, TEXT, RememberingSGD(learning_rate=0.5))
LETTERS = Specification(shape=(16,), outputs=77)


def adapted(config: Any, lora: LoRA) -> Any:
    """Returns a model with adapters that change its outputs."""
    module = AdaptedModel(config, lora).build(LETTERS, nnx.Rngs(0))
    for path, variable in nnx.to_flat_state(nnx.state(module, nnx.Param)):
        if path[-1] == "lora_up":
            variable.set_value(0.1 * jax.random.normal(jax.random.key(1), variable.shape))
    return module


@pytest.mark.slow_cases("llama")
@pytest.mark.parametrize("config", [GPT2, LLAMA], ids=["gpt2", "llama"])
def test_merged_matrices_compute_the_same(config: Any) -> None:
    tokens = np.arange(32).reshape(2, 16)
    module = adapted(config, LoRA(rank=3))
    plain = config.build(LETTERS, nnx.Rngs(0))
    before = plain(tokens)
    nnx.update(plain, merged(module))
    assert np.abs(plain(tokens) - before).max() > 0.01
    np.testing.assert_allclose(module(tokens), plain(tokens), atol=1e-5)


@pytest.mark.exhaustive
def test_frozen_bfloat16_gives_the_gradients_of_float32_without_a_copy_in_float32() -> None:
    config = replace(LLAMA, layers=12, width=128)
    graph, frozen, adapters = nnx.split(
        adapted(config, LoRA(base_dtype="bfloat16")), is_frozen, ...
    )
    widened = jax.tree.map(lambda leaf: leaf.astype(np.float32), frozen)

    def loss(adapters: Any, frozen: Any) -> jax.Array:
        return nnx.merge(graph, frozen, adapters)(np.arange(4)[None]).var()

    gradient = jax.jit(jax.grad(loss))
    program = gradient.lower(adapters, frozen).compile()
    size = sum(leaf.nbytes for leaf in jax.tree.leaves(widened))
    assert program.memory_analysis().temp_size_in_bytes < size / 2  # nor one in bfloat16
    results = map(jax.tree.leaves, (program(adapters, frozen), gradient(adapters, widened)))
    for actual, expected in zip(*results, strict=True):  # the order of sums may differ
        np.testing.assert_allclose(actual, expected, atol=1e-4 * np.abs(expected).max())


@pytest.mark.exhaustive
def test_stages_select_the_same_layers_of_frozen_bfloat16() -> None:
    model = AdaptedModel(replace(LLAMA, layers=4), LoRA(matrices=("down",), base_dtype="bfloat16"))
    case = Case(model, TEXT, RememberingSGD(learning_rate=0.5))
    runs = (Run(case, MeshConfig(data=1, stage=stages), microbatches=2) for stages in (1, 2))
    losses = ([step.loss for step in run.trace(run.init(), 2)] for run in runs)
    np.testing.assert_allclose(*losses, rtol=1e-5)  # the order of sums differs


@pytest.mark.exhaustive
def test_a_cache_of_bfloat16_layers_gives_the_logits_of_the_model() -> None:
    module = adapted(GPT2, LoRA(rank=3, matrices=("query", "down"), base_dtype="bfloat16"))
    text = jax.numpy.arange(8)

    @nnx.jit
    def last_logits(module: Any) -> Any:
        cached = CachedProgram(flat_program(lambda tokens: nnx.clone(module)(tokens), 8))
        caches = cached.read(cached.empty(), text, 0, 7, count=7).caches
        return cached.read(caches, text, 7, 8, count=1).logits, module(text[None])[:, 7]

    np.testing.assert_allclose(*last_logits(module), atol=1e-5)


# Algorithms that keep, send or clip parameters in ways of their own, and a mesh for each.
MLP = SMALL["clients"]
ALGORITHMS: dict[str, tuple[Algorithm, MeshConfig, Case]] = {
    "synchronous": (Synchronous(), MeshConfig(data=1, fsdp=2), TRANSFORMER),
    "diloco": (DiLoCo(period=2), MeshConfig(data=1, replica=2, fsdp=2), TRANSFORMER),
    "dp-sgd": (DPSGD(**BUDGET), MeshConfig(data=2), MLP),
    "ensemble": (DeepEnsemble(members=2), MeshConfig(replica=2), MLP),
    "fedavg": (FedAvg(Quantity(num_clients=8), clients_per_round=4), MeshConfig(replica=2), MLP),
    "async-sgd": (AsyncSGD(workers=2), MeshConfig(replica=2), MLP),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ALGORITHMS)
def test_an_algorithm_stores_and_trains_only_adapters(name: str) -> None:
    algorithm, mesh, case = ALGORITHMS[name]
    case = replace(case, model=AdaptedModel(case.model, LoRA(rank=1)))
    run = Run(case, mesh, algorithm)
    stored = jax.tree_util.tree_leaves_with_path(run.engine.abstract_state)
    names = " ".join(jax.tree_util.keystr(path) for path, _ in stored)
    assert "lora_up" in names and "kernel" not in names and "embedding" not in names

    before = jax.device_get(run.engine.single.built.frozen.values)
    losses = [step.loss for step in run.trace(run.init(), 8)]
    assert min(losses[4:]) < losses[0]
    after = run.engine.single.built.frozen.values
    jax.tree.map(np.testing.assert_array_equal, before, after)
    with jax.set_mesh(run.mesh):
        exported = evaluator_of(run.engine).parameters(run.state)
    assert jax.tree.structure(exported) == jax.tree.structure(before)


class Own(nnx.Module):
    def __init__(self, rngs):
        self.convolution = nnx.Conv(2, 4, (3, 3), strides=2, rngs=rngs)
        self.layers = nnx.List([nnx.Linear(4, 4, rngs=rngs)])
        self.head = nnx.Linear(4, 3, rngs=rngs)

    def __call__(self, images):
        return self.head(self.layers[0](self.convolution(images).mean((1, 2))))


class OwnConfig:
    def build(self, specification, rngs):
        return Own(nnx.Rngs(0))


def test_a_users_own_module_gets_adapters() -> None:
    lora = LoRA(rank=2, matrices=("convolution", "layers"), trained=("head",))
    module, plain = adapted(OwnConfig(), lora), Own(nnx.Rngs(0))
    trained = nnx.to_flat_state(nnx.state(module, nnx.Not(is_frozen)))
    assert {path[-1] for path, _ in trained if path[0] != "head"} == {"lora_down", "lora_up"}
    assert sum(variable.size for _, variable in trained) == (18 + 4) * 2 + (4 + 4) * 2 + 15
    images = np.random.default_rng(0).normal(size=(2, 5, 5, 2)).astype(np.float32)
    before = plain(images)
    nnx.update(plain, merged(module))
    assert np.abs(plain(images) - before).max() > 0.01
    np.testing.assert_allclose(module(images), plain(images), atol=1e-5)


@pytest.mark.parametrize("adapter", [LoRA(trained=("head",)), Head(trained=("head",))])
def test_an_own_step_gets_no_gradient_of_a_frozen_weight(adapter) -> None:
    module = Own(nnx.Rngs(0))
    adapter.adapt(module, nnx.Rngs(1))
    gradient = nnx.grad(lambda module: module(np.ones((1, 5, 5, 2), np.float32)).sum())
    paths = [path for path, _ in nnx.to_flat_state(nnx.eval_shape(gradient, module))]
    assert {path for path in paths if "lora" not in path[-1]} == {
        ("head", "kernel"),
        ("head", "bias"),
    }


def test_a_layer_that_does_not_exist_is_refused() -> None:
    with pytest.raises(UserError, match="--adapter.matrices qurey is no linear layer"):
        adapted(GPT2, LoRA(matrices=("qurey",)))
