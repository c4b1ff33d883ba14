"""The pipeline: its gradients follow the chain rule, and its memory follows the schedule."""

from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from research.losses import CrossEntropy
from research.models import Specification, TransformerConfig
from research.parallel.compiling.flops import flops_by_pass, matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.pipelines import executor
from research.parallel.pipelines.orders import ORDERS
from research.parallel.pipelines.pipeline import (
    StagedModel,
    Sums,
    on_stages,
)
from research.parallel.pipelines.schedules import IN_LOCKSTEP, PipelineConfig, in_lockstep
from research.parallel.spmd.mesh import MeshConfig
from research.recipe import BuiltModel, RunPlan, RunStep
from tests.parallel.pipelines.test_orders import RandomOrder

STAGES, MICROBATCHES = 4, 8
MODEL = TransformerConfig(layers=4, width=32, heads=4)
CONFIGS = {
    **{name: PipelineConfig(name, skip_idle=True) for name in ORDERS},
    **{f"{name}-lockstep": PipelineConfig(name, skip_idle=False) for name in IN_LOCKSTEP},
    "interleaved-recompute": PipelineConfig("interleaved", recompute=True),
    "zb-h1-recompute": PipelineConfig("zb-h1", recompute=True),
    **{f"random-{seed}": PipelineConfig(RandomOrder(seed)) for seed in range(4)},
}


def embed(shared, batch):
    return batch["inputs"] @ shared


def run_layers(shared, layers, x, batch, first):
    """Uses the number of each layer, and a shared matrix, whose gradient the scan carries."""

    def layer(x, row):
        return x + jnp.tanh(x @ row[0] @ shared) / (1 + row[1]), jnp.sum(jnp.sin(x))

    x, penalties = jax.lax.scan(layer, x, (layers[0], first + jnp.arange(len(layers[0]))))
    return x, Sums(penalties.sum(), jnp.float32(1))


def loss(shared, x, batch, own):
    total = jnp.sum((x @ shared.T - own(batch["inputs"])) ** 2)
    return Sums(total, total)


@pytest.mark.ci_cases("gpipe", "interleaved", "1f1b", "zb-h1", "zb-v", "1f1b-lockstep")
@pytest.mark.parametrize("name", [*CONFIGS, "unequal-groups"])
def test_gradients_follow_the_chain_rule(name, monkeypatch):
    if name in ("zb-v", "random-0"):  # B writes over its residuals only on accelerators
        monkeypatch.setattr(executor, "platform", lambda: "gpu")
    schedule = in_lockstep("interleaved", STAGES, 6, 2)
    if name in CONFIGS:
        schedule = CONFIGS[name].build(STAGES, MICROBATCHES)
    normal = partial(np.random.default_rng(0).standard_normal, dtype="float32")
    layers, shared, batch = normal((16, 3, 3)), normal((3, 3)) / 2, {"inputs": normal((24, 4, 3))}

    def plain(layers, shared):
        x, sums = run_layers(shared, (layers,), embed(shared, batch), batch, 0)
        total = loss(shared, x, batch, lambda x: x).objective
        return total + sums.objective, total

    expected, expected_loss = jax.jit(jax.grad(plain, (0, 1), has_aux=True))(layers, shared)
    model = StagedModel(embed, run_layers, loss, None if name in ("gpipe", "random-1") else 1)
    step = jax.jit(partial(on_stages, partial(executor.run, model), schedule))
    with jax.set_mesh(MeshConfig(stage=STAGES, data=1).build()):
        stored = layers.reshape(schedule.rounds, -1, 3, 3)
        gradients, (units, total) = step(stored, {}, shared, batch)
    for got, wanted in zip(gradients, expected, strict=True):  # sums of float32 in another order
        np.testing.assert_allclose(np.ravel(got), np.ravel(wanted), atol=1e-5 * abs(wanted).max())
    assert float(total) == pytest.approx(float(expected_loss), rel=1e-5)
    assert units == schedule.units * STAGES  # idle stages report nothing


@cache
def compile_gradients(
    config: PipelineConfig, microbatches: int, model: TransformerConfig = MODEL, length: int = 64
) -> Any:
    """Returns the compiled gradients of a transformer."""
    mesh = MeshConfig(stage=STAGES, data=1).build(jax.devices("cpu")[:STAGES])
    specification = Specification((length,), 65)
    rows = jax.ShapeDtypeStruct((2 * microbatches, length), jnp.int32)
    with jax.set_mesh(mesh):
        single = RunStep(
            BuiltModel(model, specification, CrossEntropy(), mesh),
            RunPlan(mesh, None, microbatches, config),
            optax.sgd(1),
        )
        step = jax.jit(lambda p, batch: single.gradients(p, {}, batch, jax.random.key(0)))
        parameters = single.abstract_model.parameters
        return step.lower(parameters, {"inputs": rows, "targets": rows}).compile()


def temporary_bytes(config: PipelineConfig, microbatches: int) -> int:
    """Returns the temporary memory of one device."""
    return int(compile_gradients(config, microbatches).memory_analysis().temp_size_in_bytes)


TOKENS, WIDTH = 2 * 64, 32
MATRICES, ATTENTION = 24 * TOKENS * WIDTH**2, 4 * TOKENS * WIDTH * 64
HEAD = 3 * 2 * TOKENS // STAGES * WIDTH * 65


@pytest.mark.exhaustive
def test_no_matmul_runs_twice_and_none_on_an_idle_stage():
    """Qi et al. 2023, table 1, which has the FLOPs of F, B and W."""
    assert flops_by_pass(parse(compile_gradients(PipelineConfig("1f1b"), 8).as_text())) == {
        "forward": 8 * (MATRICES + ATTENTION),
        "backward": 8 * (MATRICES + 2 * ATTENTION),
        "weights": 8 * MATRICES,
        "loss": 8 * HEAD,
    }


@pytest.mark.exhaustive
def test_a_stage_waits_for_messages_only_after_all_its_passes():
    program = parse(compile_gradients(PipelineConfig("1f1b"), 8).as_text())
    tick = next(v.computation for v in program.visits() if v.instruction.opcode == "conditional")

    @cache
    def before(name):
        return {name}.union(*map(before, tick.instructions[name].operands))

    passes, exchanges = (
        {name for name, each in tick.instructions.items() if each.opcode == opcode}
        for opcode in ("while", "conditional")
    )
    assert len(passes) >= 3 and len(exchanges) == 2
    assert all(passes <= before(name) for name in exchanges)


@pytest.mark.exhaustive
@pytest.mark.parametrize("schedule", ["1f1b", "gpipe"])
def test_a_layer_runs_forward_once_unless_it_is_asked_to_recompute(schedule):
    kept, recomputed = (
        compile_gradients(PipelineConfig(schedule, recompute=each, skip_idle=False), 8)
        for each in (False, True)
    )
    layer, ticks = MATRICES + ATTENTION, 8 + STAGES - 1
    flops = [matrix_flops(parse(each.as_text())) for each in (kept, recomputed)]
    assert flops[0] == 3 * ticks * layer + 8 * HEAD
    assert flops[1] > flops[0] + ticks * layer / 2  # the backward pass needs no last matmul
    memory = [each.memory_analysis().temp_size_in_bytes for each in (kept, recomputed)]
    assert memory[1] < memory[0] / 2


@pytest.mark.exhaustive
def test_memory_grows_with_the_microbatches_in_gpipe_but_not_in_1f1b() -> None:
    of_1f1b = [temporary_bytes(PipelineConfig("1f1b"), m) for m in (8, 64)]
    of_gpipe = [temporary_bytes(PipelineConfig("gpipe"), m) for m in (8, 64)]
    activation = 2 * 64 * 32 * 4  # bytes of one microbatch between two stages
    # Tokens and tables grow with the microbatches: 56 more take less than one more activation.
    assert of_1f1b[1] - of_1f1b[0] < activation * 8
    assert of_gpipe[1] - of_gpipe[0] > 56 * activation
    assert of_1f1b[0] < of_gpipe[0]


@pytest.mark.exhaustive
def test_interleaved_keeps_no_weights_for_a_microbatch() -> None:
    model, config = (
        TransformerConfig(layers=8, width=256, heads=4),
        PipelineConfig("interleaved", skip_idle=False),
    )
    few, many = (compile_gradients(config, m, model, length=4) for m in (4, 8))
    weights = 4 * 12 * 256**2  # bytes of a round: one layer. Its activations take a twentieth.
    growth = many.memory_analysis().temp_size_in_bytes - few.memory_analysis().temp_size_in_bytes
    assert 0 < growth < weights  # for 8 more ticks
    tokens, ticks = 2 * 4, 2 * 8 + STAGES - 1
    layer = 2 * tokens * 256 * (12 * 256 + 2 * 4)
    head = 2 * tokens * 256 * 65  # it is too small for the stages to share it
    assert matrix_flops(parse(many.as_text())) == 3 * ticks * layer + 3 * 8 * head  # no layer twice
