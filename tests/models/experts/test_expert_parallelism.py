"""Experts that are split over `expert`: communication, memory, and errors."""

import math
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest

from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.losses import CrossEntropy
from research.models import Specification, TransformerConfig
from research.models.experts.routing import capacity_of
from research.parallel.spmd.layout import batch_sharding
from research.parallel.spmd.mesh import MeshConfig
from research.recipe import BuiltModel, RunPlan, RunStep
from tests.engines import programs_of

# All sizes differ, so that a shape identifies an array.
BATCH, LENGTH, WIDTH, HIDDEN, EXPERTS, K = 16, 24, 32, 40, 8, 2
CONFIG = TransformerConfig(
    layers=3,
    width=WIDTH,
    heads=4,
    hidden=HIDDEN,
    positions="rotary",
    experts=EXPERTS,
    experts_per_token=K,
)


def model_engine(config: TransformerConfig, mesh: MeshConfig) -> SynchronousEngine:
    rate = optax.constant_schedule(0.1)
    specification = Specification((LENGTH,), 50)
    plan = RunPlan(mesh.build(jax.devices("cpu")))
    single = RunStep(
        BuiltModel(config, specification, CrossEntropy(), plan.mesh), plan, optax.adam(rate), rate
    )
    return SynchronousEngine(single)


@cache
def step(config: TransformerConfig, mesh: MeshConfig) -> str:
    """Returns the compiled program of a training step, without optimized machine code."""
    engine = model_engine(config, mesh)
    rows = batch_sharding(engine.mesh, BATCH)
    tokens = jax.ShapeDtypeStruct((BATCH, LENGTH), jnp.int32, sharding=rows)
    with jax.set_mesh(engine.mesh):
        lowered = programs_of(engine).step.lower(
            engine.abstract_state, {"inputs": tokens, "targets": tokens}
        )
    return lowered.compile({"xla_backend_optimization_level": 0}).as_text() or ""


def collectives(program: str, name: str) -> list[list[tuple[str, tuple[int, ...]]]]:
    """Returns type and shape of every array of every collective with this `name`.

    A collective in the loop over layers is listed once.
    """
    return [
        [
            (kind, tuple(int(size) for size in sizes.split(",") if size))
            for kind, sizes in re.findall(r"\b([a-z]\w*)\[([\d,]*)\]", shapes)
        ]
        for shapes in re.findall(rf"= (.*?) {name}(?:-start)?\(", program)
    ]


def elements(call: list[tuple[str, tuple[int, ...]]]) -> int:
    return sum(math.prod(shape) for _, shape in call)


MOVING = ("all-gather", "reduce-scatter", "collective-permute", "ragged-all-to-all")


@pytest.mark.exhaustive
def test_a_capacity_needs_two_exchanges_forward_and_two_backward() -> None:
    program = step(replace(CONFIG, capacity_factor=1.25), MeshConfig(data=2, expert=4))
    capacity = capacity_of(1.25, LENGTH, K, EXPERTS)
    exchanges = collectives(program, "all-to-all")
    assert [elements(call) for call in exchanges] == 4 * [
        (BATCH // 8) * EXPERTS * capacity * WIDTH  # a quarter of it stays on the device
    ]
    assert {kind for call in exchanges for kind, _ in call} == {"f32"}
    assert not any(collectives(program, name) for name in MOVING)


@pytest.mark.exhaustive
def test_without_a_capacity_there_is_one_more_exchange_for_the_sizes() -> None:
    """On a CPU, each exchange has the size of the worst case."""
    program = step(CONFIG, MeshConfig(data=2, expert=4))
    sizes, *exchanges = sorted(collectives(program, "all-to-all"), key=elements)
    assert {kind for kind, _ in sizes} == {"s32"} and elements(sizes) == EXPERTS
    tokens = BATCH // 8 * LENGTH
    assert [elements(call) for call in exchanges] == 4 * [
        4 * tokens * min(K, EXPERTS // 4) * WIDTH  # a quarter of it stays on the device
    ]
    assert not any(collectives(program, name) for name in MOVING)


@pytest.mark.exhaustive
@pytest.mark.parametrize("remat", ["full", "dots"])
def test_recomputed_layers_exchange_again_and_gather_nothing(remat: Any) -> None:
    for factor, calls in [(1.25, 6), (None, 8)]:
        config = replace(CONFIG, capacity_factor=factor, remat=remat)
        program = step(config, MeshConfig(data=2, expert=4))
        assert 4 < len(collectives(program, "all-to-all")) <= calls
        assert not any(collectives(program, name) for name in MOVING)


@pytest.mark.exhaustive
@pytest.mark.parametrize("factor", [None, 1.25])
def test_gradients_of_experts_are_summed_only_over_their_devices(factor: float | None) -> None:
    """Each device has a quarter of the experts, and one other device has the same quarter."""
    program = step(replace(CONFIG, capacity_factor=factor), MeshConfig(data=2, expert=4))
    reduced = [shape for call in collectives(program, "all-reduce") for _, shape in call]
    assert {shape for shape in reduced if HIDDEN in shape} == {
        (EXPERTS // 4, WIDTH, HIDDEN),
        (EXPERTS // 4, HIDDEN, WIDTH),
    }
    assert not [shape for shape in reduced if {LENGTH, LENGTH * BATCH // 8} & set(shape)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("factor", [None, 1.25])
def test_fsdp_gathers_the_weights_of_an_expert_only_on_its_devices(
    factor: float | None,
) -> None:
    program = step(
        replace(CONFIG, capacity_factor=factor), MeshConfig(data=1, expert=2, fsdp=2, tensor=2)
    )
    gathered = [shape for call in collectives(program, "all-gather") for _, shape in call]
    assert {shape for shape in gathered if EXPERTS // 2 in shape and HIDDEN // 2 in shape} == {
        (EXPERTS // 2, WIDTH, HIDDEN // 2),
        (EXPERTS // 2, HIDDEN // 2, WIDTH),
    }
    assert not [shape for shape in gathered if LENGTH in shape and WIDTH in shape]


@pytest.mark.exhaustive
@pytest.mark.parametrize("parts", [1, 2, 4, 8])
def test_the_memory_of_expert_weights_decreases_with_the_axis(parts: int) -> None:
    engine = model_engine(CONFIG, MeshConfig(expert=parts))
    with jax.set_mesh(engine.mesh):
        state = programs_of(engine).init()
    for parameters in (state.parameters, state.optimizer[0].mu, state.optimizer[0].nu):
        mlp = parameters["blocks"]["mlp"]
        assert mlp["up"].addressable_shards[0].data.shape == (3, EXPERTS // parts, WIDTH, HIDDEN)
        assert mlp["down"].addressable_shards[0].data.shape == (3, EXPERTS // parts, HIDDEN, WIDTH)
        assert mlp["router"].sharding.is_fully_replicated


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (
            ["--model.experts", "6", "--mesh.expert", "4"],
            "experts 6 does not divide over expert = 4: use experts 4 or 8, or a mesh with "
            "expert = 2",
        ),
        (
            ["--model.experts", "2", "--mesh.expert", "4"],
            "experts 2 does not divide over expert = 4: use experts 4, or a mesh with expert = 2",
        ),
        (
            ["--mesh.expert", "4"],
            "this model does not use `expert` = 4: set --mesh.expert 1",
        ),
        (
            ["--model.experts", "4", "--mesh.expert", "4", "--data.batch", "12"],
            "batch 12 does not divide over data × expert = 8: use --data.batch 16",
        ),
        (["--model.experts", "-1"], "--model.experts must be 0 or more, but is -1"),
        (["--model.experts", "1"], "--model.experts-per-token must be 1 to 1"),
        (["--model.capacity-factor", "0"], "must be more than 0, and finite (or None), but is 0"),
        (
            ["--model.experts", "4", "--model.capacity-factor", "1.25", "--mesh.context", "4"],
            "--model.capacity-factor 1.25 needs whole sequences, but --mesh.context 4 splits them: "
            "use --model.capacity-factor None, which drops no token, or --mesh.context 1",
        ),
    ],
)
def test_a_mistake_on_the_command_line_is_one_sentence(
    words: list[str], sentence: str, config: Path, tmp_path: Path, mistake: Callable[..., str]
) -> None:
    folder = tmp_path / "run"
    assert sentence in mistake("train", config, "--run.directory", folder, *words)
    assert not folder.exists()
