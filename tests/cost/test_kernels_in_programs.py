"""Compiles experts and attention for accelerators, and checks the work of their kernels."""

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from research.experiment import Experiment, MeshConfig, TextConfig, TransformerConfig
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.spmd.compilation import GPU_OPTIONS
from research.runs.planning.inspect import inspect_experiment
from research.tools.cli.options import override

CONFIGS = Path(__file__).parents[2] / "configs"
MODEL = TransformerConfig(layers=1, width=128, heads=2, vocabulary_size=256, dtype="bfloat16")
TENSOR = "--model.unroll 1 --mesh.fsdp 1 --mesh.tensor 8 --data.batch 4"


def compiled(experiment, topology):
    if find_spec("libtpu" if topology.startswith("v") else "jax_plugins") is None:
        pytest.skip("needs a compiler: make setup EXTRA=compilers")
    return inspect_experiment(experiment, topology)


def inspect_config(name, topology, options):
    experiment = override(Experiment.load(CONFIGS / f"{name}.py"), options.split(), "test")
    return compiled(experiment, topology)


@pytest.mark.exhaustive
@pytest.mark.parametrize("experts", [8, 64])
@pytest.mark.parametrize("topology", ["h200:1", "a100:1", "h200:4", "v5e:2x2"])
def test_experts_compute_little_more_than_the_chosen_rows(topology, experts):
    devices = 1 if topology.endswith(":1") else 4
    model = replace(MODEL, experts=experts, hidden=4096)
    data, mesh = TextConfig(context=128, batch=128 * devices), MeshConfig(data=1, expert=devices)
    found = compiled(Experiment(model, data, mesh=mesh), topology)
    chosen = 6 * 2 * 2 * 128 * 4096  # per token: 2 experts with 2 matrices; 96 % of the model
    assert chosen < found.flops < 1.3 * chosen + (found.model_flops - chosen)
    for each in found.traffic:
        assert each.kind != "ragged-all-to-all" or each.ratio == pytest.approx(1)


@pytest.mark.exhaustive
def test_cudnn_and_mosaic_are_compiled_for_an_h100():
    model = replace(MODEL, experts=4, expert_kernel="pallas")  # an error if it does not apply
    found = compiled(Experiment(model, TextConfig(context=128, batch=8)), "h100:1")
    assert found.attention == "cudnn" and found.flops >= found.model_flops


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", ["v5e:2x2", "v6e:2x2"])
def test_a_tpu_keeps_no_scores_and_computes_only_visible_blocks(topology):
    model = replace(MODEL, positions="rotary", window=1024, separator=0)
    found = compiled(Experiment(model, TextConfig(context=8192, batch=4)), topology)
    assert found.attention == "splash"
    assert found.memory.total < 8192**2  # less than a byte per score of one head
    weights, blocks = 6 * (12 * 128 + 256) * 128, 1 + 2 + 14 * 3  # of 512 × 512 scores
    assert found.flops == pytest.approx(weights + 9 * 2 * 128 * blocks * 512**2 / 8192, rel=0.01)


def test_a_kernel_is_counted_although_its_text_has_several_lines():
    program = parse("""ENTRY %main (x: bf16[8]) -> bf16[8] {
  %x = bf16[8] parameter(0)
  %splash_mha_dq.1 = bf16[8] custom-call(%x), custom_call_target="tpu_custom_call", a={b={
"xprof_metadata":"{}"
}}, metadata={op_name="jit(f)/transpose(jvp(flops_100))/splash_mha_dq/pallas_call"}
  ROOT %y = bf16[] dot(%x, %x), lhs_contracting_dims={0}, rhs_contracting_dims={0}
}""")
    assert matrix_flops(program) == 3 * 100 + 2 * 8  # scores, and the gradients of them and of q


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "topology", "options", "seconds"),
    [
        ("mixtral_8x7b", "h200:256", "", 3.0),
        (
            "llama3_8b",
            "h200:16",
            "--model.unroll 1 --mesh.fsdp 2 --mesh.context 8 --data.context 65536 --data.batch 2",
            2.0,
        ),
        (
            "llama3_8b",
            "h200:16",
            "--model.unroll 1 --mesh.fsdp 4 --mesh.stage 4 --optimizer.microbatches 16 "
            "--data.batch 64",
            3.5,
        ),
        ("llama3_8b", "h200:8", TENSOR, 0.42),  # 0.414 s; only queued collectives reach 0.4 s
    ],
    ids=["expert", "context", "stage", "tensor"],
)
def test_an_axis_stays_close_to_its_limit(name, topology, options, seconds):
    found = inspect_config(name, topology, options)
    assert found.attention == "cudnn" and found.memory.total < 0.9 * 141e9
    assert found.time.lower_bound <= seconds
    assert found.time.matmuls > 0.8 * seconds  # less would mean an overlooked kernel


@pytest.mark.exhaustive
def test_queued_collectives_bring_tensor_closer_to_its_limit(monkeypatch):
    # A user sets this in XLA_FLAGS, which XLA reads only once in a process.
    monkeypatch.setitem(GPU_OPTIONS, "xla_gpu_experimental_parallel_collective_overlap_limit", 2)
    assert inspect_config("llama3_8b", "h200:8", TENSOR).time.lower_bound <= 0.4  # 0.393 s
