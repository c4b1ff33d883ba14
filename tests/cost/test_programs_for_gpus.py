"""Compiles transformers for GPUs, and checks their messages, memory and estimated time."""

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from research.algorithms import Algorithm, DiLoCo, Synchronous
from research.experiment import (
    AdamW,
    Experiment,
    MeshConfig,
    RunConfig,
    TextConfig,
    TransformerConfig,
)
from research.models.wrapping.lora import LoRA
from research.parallel.pipelines.schedules import PipelineConfig
from research.runs.planning.inspect import inspect_experiment
from research.tools.reproduction.compiled import compile_step

CONFIGS = Path(__file__).parents[2] / "configs"
MODEL = TransformerConfig(layers=2, width=256, heads=4, positions="rotary", dtype="bfloat16")
DATA = TextConfig(context=256, batch=16)

pytestmark = pytest.mark.skipif(
    find_spec("jax_plugins") is None, reason="needs a compiler: make setup EXTRA=cuda13"
)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "topology", "matmuls", "seconds", "gigabytes"),
    [
        ("gpt2_124m", "h200:1", 0.676, 0.620, 36),
        pytest.param("llama3_8b", "h200:256", 1.497, 1.30, 60, marks=pytest.mark.exhaustive),
    ],
)
def test_a_config_stays_close_to_the_time_of_its_matmuls(
    name: str, topology: str, matmuls: float, seconds: float, gigabytes: float
) -> None:
    inspection = inspect_experiment(Experiment.load(CONFIGS / f"{name}.py"), topology)
    # The model and the batch decide this time. A shorter one would mean an overlooked matmul.
    assert inspection.time.matmuls == pytest.approx(matmuls, abs=1e-3)
    assert inspection.time.lower_bound <= seconds
    assert inspection.memory.total <= gigabytes * 1e9
    assert 0.8 < sum(each.bytes for each in inspection.saved) / inspection.memory.activations < 1
    assert inspection.attention == "cudnn" and not inspection.warnings
    for each in inspection.traffic:
        assert each.ratio == pytest.approx(1, abs=0.01)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "mesh",
    [
        pytest.param(MeshConfig(data=8), marks=pytest.mark.exhaustive),
        pytest.param(MeshConfig(data=2, fsdp=4), marks=pytest.mark.exhaustive),
        MeshConfig(data=1, fsdp=4, tensor=2),
    ],
    ids=["data8", "data2-fsdp4", "fsdp4-tensor2"],
)
@pytest.mark.parametrize("microbatches", [pytest.param(1, marks=pytest.mark.exhaustive), 2])
def test_a_transformer_with_chunks_sends_what_theory_states(
    mesh: MeshConfig, microbatches: int
) -> None:
    model = replace(MODEL, vocabulary_size=1024, max_logits=2**17, tied_head=mesh.tensor == 1)
    experiment = Experiment(model, DATA, optimizer=AdamW(microbatches=microbatches), mesh=mesh)
    for each in inspect_experiment(experiment, "h200:8").traffic:
        # XLA sums the last norm's gradient, 1,536 bytes, only once for all microbatches.
        assert each.wire == pytest.approx(each.expected or 0, rel=0.01, abs=2048), each


@pytest.mark.parametrize(
    ("mesh", "changes", "schedule"),
    [
        (MeshConfig(data=1, stage=2, fsdp=2), {"tied_head": False}, "1f1b"),
        (MeshConfig(data=1, stage=2, fsdp=2), {"tied_head": False}, "interleaved"),
        (
            MeshConfig(data=2, context=2),
            {"attention": "xla", "remat": "dots_without_batch"},
            "1f1b",
        ),
        (
            MeshConfig(data=2, expert=2),
            {"experts": 4, "capacity_factor": 1.25, "remat": "dots"},
            "1f1b",
        ),
    ],
    ids=["1f1b", "interleaved", "ring", "capacity"],
)
@pytest.mark.exhaustive
def test_the_largest_messages_are_those_of_theory(
    mesh: MeshConfig, changes: dict[str, object], schedule: str
) -> None:
    model = replace(MODEL, layers=4, vocabulary_size=8192, **changes)
    experiment = Experiment(model, DATA, optimizer=AdamW(microbatches=4), mesh=mesh)
    experiment = replace(experiment, pipeline=PipelineConfig(schedule))
    for each in inspect_experiment(experiment, "h200:4").traffic:
        if each.kind != "all-reduce":
            assert each.ratio == pytest.approx(1, abs=0.01), each


@pytest.mark.exhaustive
def test_adapters_on_some_frozen_matrices_compile_in_a_loop_over_microbatches() -> None:
    experiment = Experiment(
        replace(MODEL, normalization="rms", remat="full"),
        DATA,
        adapter=LoRA(matrices=("query",), base_dtype="bfloat16"),
        optimizer=AdamW(microbatches=2),
        run=RunConfig(initialize_from="weights"),
    )
    inspection = inspect_experiment(experiment, "h200:2")
    memory, adapters = inspection.memory, 2 * 2 * 8 * 256
    assert memory.gradients == 4 * adapters and memory.batch < 1e5
    assert memory.parameters > 2 * 2 * 12 * 256**2
    assert (2, 256, 1024) not in [each.shape for each in inspection.saved]  # a copy of weights
    assert inspection.traffic[0].expected == 4 * adapters  # an all-reduce of 2 devices


@pytest.mark.exhaustive
def test_unrolled_layers_are_recomputed_too() -> None:
    looped, unrolled = (
        inspect_experiment(Experiment(replace(MODEL, remat="full", unroll=n), DATA), "h200:1")
        for n in (1, 2)
    )
    assert unrolled.flops == looped.flops


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mesh", "algorithm", "changes"),
    [
        pytest.param(MeshConfig(data=8), Synchronous(), {}, marks=pytest.mark.exhaustive),
        pytest.param(
            MeshConfig(data=2, tensor=4),
            Synchronous(),
            {"key_value_heads": 2, "window": 128},
            marks=pytest.mark.exhaustive,
        ),
        (MeshConfig(data=2, fsdp=4), Synchronous(), {"separator": 0, "remat": "dots"}),
        pytest.param(
            MeshConfig(data=1, stage=2, fsdp=2, tensor=2),
            Synchronous(),
            {},
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(
            MeshConfig(data=2, expert=4),
            Synchronous(),
            {"experts": 4},
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(
            MeshConfig(data=1, replica=4, fsdp=2), DiLoCo(), {}, marks=pytest.mark.exhaustive
        ),
        (MeshConfig(data=1, replica=2, fsdp=2, tensor=2), DiLoCo(replicas=4, schedule="vmap"), {}),
    ],
    ids=["data", "tensor", "documents", "pipeline", "experts", "diloco", "diloco-vmap"],
)
def test_flash_attention_compiles_in_loops_over_parts_of_the_mesh(
    mesh: MeshConfig, algorithm: Algorithm, changes: dict[str, object]
) -> None:
    model = replace(MODEL, vocabulary_size=8192, max_logits=2**19, **changes)
    optimizer = AdamW(microbatches=2)
    experiment = Experiment(model, DATA, algorithm=algorithm, optimizer=optimizer, mesh=mesh)
    inspection = inspect_experiment(experiment, "h200:8")
    assert inspection.attention == "cudnn"
    assert not [warning for warning in inspection.warnings if "float32" in warning]


@pytest.mark.exhaustive
def test_a_delayed_weight_gradient_reshards_no_saved_activations() -> None:
    model = replace(Experiment.load(CONFIGS / "llama3_8b.py").model, layers=8, remat="full")
    mesh = MeshConfig(data=1, stage=4, fsdp=2)  # XLA makes no such choice for our small model
    step = compile_step(model, mesh, 8192, 16, microbatches=8, pipeline=PipelineConfig("zb-h1"))
    assert step.over("fsdp", "reduce-scatter")
    assert not [each for each in step.over("fsdp", "all-to-all") if "ward/" in each.source]
