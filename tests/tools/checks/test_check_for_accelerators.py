"""What trains on a CPU compiles for accelerators, or `research check --topology` says why not."""

import re
from dataclasses import dataclass, replace
from importlib.util import find_spec
from itertools import accumulate

import jax
import numpy as np
import pytest
from flax import nnx

from research.checks import check_topology
from research.cost.topology import compiling_for
from research.data import shapes_only
from research.errors import UserError
from research.experiment import Experiment, ImagesConfig, TextConfig, TransformerConfig
from research.hosts.group.log import forget_printed
from research.models.decoder.attention import Attention
from research.models.wrapping.any_module import Structure, predicted
from research.parallel.kernels import blockwise_attention, grouped_matmul
from research.parallel.rewrites.attention import replacement as attention_rewrite
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.side_by_side import side_by_side
from research.recipe.rewrites import rewritten
from research.runs.planning.inspect import inspect_experiment
from research.runs.preparation.setup import RunSetup
from research.tools.cli.main import main
from research.tools.cli.options import override
from tests.absent_gpus import on_absent_gpu
from tests.own_models.axes import VOCABULARY, Built, experiment_of

pytestmark = pytest.mark.skipif(
    find_spec("jax_plugins") is None, reason="needs a compiler: make setup EXTRA=cuda13"
)

MODEL = TransformerConfig(layers=1, width=32, heads=2, dtype="bfloat16")
BASE = Experiment(MODEL, TextConfig(context=16, batch=8))
PRIVATE = "--algorithm dp-sgd --algorithm.noise-multiplier 1"
VMAP = "--algorithm diloco --algorithm.replicas 2 --algorithm.schedule vmap"


def setup_for(topology, options):
    experiment = override(BASE, options.split(), "test")
    data = shapes_only(experiment.data.specification(), "tokens", 4096)
    with compiling_for(topology) as devices:
        return RunSetup(experiment, experiment.mesh.build(devices), data)


def lowered(topology, options):
    forget_printed()
    run = setup_for(topology, options)
    with compiling_for(topology), jax.set_mesh(run.mesh):
        return run.training.lower().as_text()


@pytest.mark.ci_cases("heads-of-50")
@pytest.mark.parametrize(
    ("topology", "options", "reason"),
    [
        ("h100:1", f"--model.separator 10 {PRIVATE}", "mask of --model.separator"),
        ("h100:1", f"--model.separator 10 {VMAP}", "mask of --model.separator"),
        ("a100:1", "--model.head-dim 256", "at most 128"),
        ("rtx5090:1", "--model.head-dim 256", "at most 128"),
        ("b200:1", "--model.head-dim 192", "at most 128"),
        ("t4:1", "", "from the A100 on"),
        ("h100:1", "--model.head-dim 50", "--model.head-dim 56"),
    ],
    ids=["private", "vmap", "wide-heads", "rtx5090", "b200", "t4", "heads-of-50"],
)
def test_auto_falls_back_and_says_so_and_cudnn_is_refused(topology, options, reason, capsys):
    assert "__cudnn$" not in lowered(topology, options)
    assert capsys.readouterr().err.count(reason) == 1
    with pytest.raises(UserError, match=reason):
        lowered(topology, f"{options} --model.attention cudnn")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("topology", "options"),
    [("t4:1", ""), ("t4:1", "--data.context 1026"), ("l4:1", ""), ("rtx5090:1", "")],
    ids=["t4", "t4-blocks", "l4", "rtx5090"],
)
def test_bfloat16_compiles_for_gpus_without_nvlink(topology, options):
    inspection = inspect_experiment(override(BASE, options.split(), "test"), topology)
    assert (inspection.attention == "cudnn") == (topology != "t4:1")
    assert inspection.time.total > 0
    assert ("no tensor cores" in "".join(inspection.warnings)) == (topology == "t4:1")


def test_attention_on_a_t4_is_that_of_float32_rounded_once(monkeypatch):
    monkeypatch.setattr(blockwise_attention, "lacks_bfloat16", lambda: True)
    arrays = np.random.default_rng(0).normal(size=(3, 1, 8, 1, 4)).astype(jax.numpy.bfloat16)
    found = blockwise_attention.xla_attention(*arrays, is_causal=True)
    query, key, value = arrays.astype(np.float64)[:, 0, :, 0]
    weights = np.tril(np.exp(query @ key.T / 2))
    expected = weights / weights.sum(axis=1, keepdims=True) @ value
    assert found.dtype == arrays.dtype
    np.testing.assert_allclose(np.float32(found)[0, :, 0], expected, rtol=2**-8)  # one rounding


def test_a_users_attention_in_bfloat16_is_refused_on_a_t4():
    with compiling_for("t4:1") as devices, jax.set_mesh(jax.sharding.Mesh(devices, "data")):
        x = jax.ShapeDtypeStruct((1, 64, 2, 64), "bfloat16", sharding=jax.P())
        with pytest.raises(UserError, match="compute these in float32"):
            compile_on_all_processes(jax.jit(jax.nn.dot_product_attention).lower(x, x, x))


@pytest.mark.exhaustive
def test_a_profiled_step_has_no_command_buffers(monkeypatch):
    seen, sound = [], jax.stages.Lowered.compile
    run = setup_for("h100:1", "--run.profile 1 2 --model.attention xla")
    monkeypatch.setattr(
        jax.stages.Lowered,
        "compile",
        lambda step, options: seen.append(options) or sound(step, options),
    )
    with compiling_for("h100:1"), jax.set_mesh(run.mesh):
        run.training.compile()
    assert seen[0]["xla_gpu_enable_command_buffer"] == ""


@pytest.mark.exhaustive
def test_sequence_parallelism_runs_one_collective_at_a_time():
    options = "--mesh.tensor 2 --model.sequence-parallel True --model.attention xla"
    run = setup_for("h100:2", options)
    with compiling_for("h100:2"), jax.set_mesh(run.mesh):
        run.training.compile()
    events = re.findall(r" (?:all-\w+|reduce-scatter)-(start|done)\(", run.training.program_text())
    assert max(accumulate(1 if event == "start" else -1 for event in events)) == 1


def test_absent_gpus_compile_again_without_the_plans_of_cudnn():
    """The error is that of JAX 0.12.1, with which the tests above reach it too."""

    @dataclass
    class Lowered:
        error: str

        def compile(self, options):
            if not (options or {}).get("xla_gpu_experimental_disable_binary_libraries"):
                raise jax.errors.JaxRuntimeError(self.error)
            return "program"

    assert (
        compile_on_all_processes(Lowered("deviceless cuDNN compilation is not enabled"))
        == "program"
    )
    with pytest.raises(jax.errors.JaxRuntimeError):
        compile_on_all_processes(Lowered("cuDNN has no plan for these shapes"))


def test_an_h100_keeps_cudnn_for_wide_heads_and_masks(capsys):
    assert "__cudnn$" in lowered(
        "h100:1", "--model.head-dim 256 --model.separator 10 --data.context 15"
    )
    assert "no fused kernel" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("platform", "gpu", "dtype", "reason"),
    [
        ("gpu", "t4", "bfloat16", "from the A100 on"),
        ("gpu", "h100", "float32", "--model.dtype bfloat16"),
        ("tpu", "h100", "bfloat16", "on a TPU"),
    ],
)
def test_cudnn_needs_bfloat16_on_a_recent_gpu(platform, gpu, dtype, reason, monkeypatch):
    def traced(attention):
        layer = Attention(replace(MODEL, dtype=dtype, attention=attention), nnx.Rngs(0))
        with on_absent_gpu(gpu):
            return str(
                jax.make_jaxpr(lambda x: predicted(lambda m: m(x), layer))(
                    np.zeros((1, 16, MODEL.width), np.float32)
                )
            )

    monkeypatch.setattr(attention_rewrite, "platform", lambda: platform)
    plain = traced("auto")  # too short for splash
    assert "attention_fwd" not in plain and "pallas_call" not in plain and "scan" not in plain
    with pytest.raises(UserError, match=reason):
        traced("cudnn")


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [PRIVATE, f"{VMAP} --mesh.expert 2"], ids=["private", "vmap"])
def test_experts_can_be_mapped(options, capsys):
    assert "__cudnn$" in lowered("h100:2", f"--model.experts 4 {options}")
    assert "experts fall back" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("topology", "reason"),
    [("a100:1", "H100's generation"), ("h100:1", "128 divides, not 32 and 128")],
    ids=["a100", "narrow"],
)
def test_a_forced_grouped_kernel_is_refused(topology, reason):
    with pytest.raises(UserError, match=reason):
        lowered(topology, "--model.experts 4 --model.expert-kernel pallas")


@pytest.mark.exhaustive
def test_a_ring_says_that_it_has_no_flash_attention(capsys):
    assert "__cudnn$" not in lowered("h100:2", "--mesh.context 2 --model.context-parallelism ring")
    assert "use --model.context-parallelism auto" in capsys.readouterr().err
    assert "__cudnn$" in lowered("h100:2", "--mesh.context 2")
    more_devices_than_heads = "--mesh.context 4 --model.context-parallelism auto --data.context 512"
    assert "__cudnn$" in lowered("h100:4", more_devices_than_heads)


def test_our_packed_documents_need_no_array_of_tokens_by_tokens():
    program = lowered("h100:1", "--model.separator 10 --data.context 2048")
    assert "__cudnn$" in program and "2048x2048" not in program


def test_a_changed_copy_of_our_attention_keeps_a_kernel():
    class WithSinks(Attention):
        def attend(self, window, query, key, value, *_):
            scores = jax.numpy.einsum("bqhd,bkhd->bhqk", query, key).astype(np.float32)
            sinks = jax.numpy.zeros((*scores.shape[:3], 1))
            weights = jax.nn.softmax(jax.numpy.concatenate([scores, sinks], -1))[..., :-1]
            return jax.numpy.einsum("bhqk,bkhd->bqhd", weights.astype(value.dtype), value)

    layer = WithSinks(MODEL, nnx.Rngs(0))
    weights = nnx.state(layer, nnx.Param)

    def as_in_a_run(inputs):
        return rewritten(lambda: layer(inputs), Structure(layer), weights)

    with on_absent_gpu("h100"):
        program = str(jax.make_jaxpr(as_in_a_run)(np.zeros((1, 256, MODEL.width), np.float32)))
    assert "attention_fwd" in program and "256,256]" not in program


def test_mapped_experts_multiply_each_row_by_its_own_weights(monkeypatch):
    monkeypatch.setattr(grouped_matmul, "platform", lambda: "gpu")
    random = np.random.default_rng(0)
    rows, weights = random.normal(size=(2, 5, 4)), random.normal(size=(3, 4, 2))
    sizes = np.array([[2, 0, 3], [1, 3, 1]])
    found = side_by_side(lambda x, n: grouped_matmul.grouped(x, jax.numpy.asarray(weights), n))(
        rows, sizes
    )
    expected = np.einsum("bni,bnio->bno", rows, weights[[[0, 0, 2, 2, 2], [0, 1, 1, 1, 2]]])
    np.testing.assert_allclose(found, expected, atol=1e-5)  # float32


@pytest.mark.parametrize(
    ("options", "is_ordered"),
    [("", False), ("--run.deterministic True", True), (PRIVATE, True)],
    ids=["default", "option", "private"],
)
def test_a_deterministic_step_does_not_add_to_one_place_from_two_threads(options, is_ordered):
    run = setup_for("h100:1", options)
    whole = jax.NamedSharding(run.mesh, jax.P())
    shapes = [jax.ShapeDtypeStruct((8,), dtype, sharding=whole) for dtype in ("float32", "int32")]
    run.training.lowered_at = lambda _: jax.jit(lambda x, at: x.at[at].add(x)).lower(*shapes)
    with jax.set_mesh(run.mesh):
        run.training.compile()
    scatters = [line for line in run.training.program_text().splitlines() if " scatter(" in line]
    assert all("unique_indices=true" in line for line in scatters) == is_ordered


def test_a_private_run_repeats_noise_only_if_gpus_repeat_their_sums(monkeypatch):
    run = setup_for("h100:1", PRIVATE)
    usual = run.settings()
    assert run.settings() == usual
    with jax.default_matmul_precision("highest"):
        assert run.settings() != usual
    monkeypatch.setenv("XLA_FLAGS", "--xla_gpu_deterministic_ops=false")
    assert len({usual, run.settings(), run.settings()}) == 3


class WithSchur(nnx.Module):
    """Uses a decomposition that JAX has only for CPUs."""

    def __init__(self):
        self.weights = nnx.Param(jax.numpy.zeros((64, 10)))

    def __call__(self, x):
        triangles, _ = jax.lax.linalg.schur(x.reshape(-1, 8, 8))
        return triangles.reshape(-1, 64) @ self.weights[...]


@dataclass(frozen=True)
class WithSchurConfig:
    def build(self, specification, rngs):
        return WithSchur()


def test_an_operation_that_gpus_lack_is_found_in_a_users_model():
    experiment = Experiment(WithSchurConfig(), ImagesConfig(name="digits", batch=8))
    step, evaluation = check_topology(experiment, "h100:8")
    assert step.startswith("on h100:8, the training step does not compile") and "schur" in step
    assert f"accelerators.py:{WithSchur.__call__.__code__.co_firstlineno + 1}:" in step
    assert "the evaluation does not compile" in evaluation


@pytest.mark.exhaustive
def test_the_command_finds_a_step_that_does_not_fit(capsys):
    words = "check digits --model mlp --model.widths 32768 --data.batch 1048576 --optimizer sgd"
    assert main_status([*words.split(), "--topology", "h100:1"]) == 1
    output = capsys.readouterr().out
    assert "PROBLEM: on h100:1, the training step" in output and "a smaller --data.batch" in output
    assert "PROBLEM: on h100:1, the initialization" not in output


@pytest.mark.exhaustive
@pytest.mark.parametrize("topology", ["h100:8", "v5e:2x4"])
def test_the_fallbacks_compile(topology, config):
    if topology.startswith("v") and find_spec("libtpu") is None:
        pytest.skip("needs a compiler: make setup EXTRA=compilers")
    options = f"--model.dtype bfloat16 --model.experts 4 --model.separator 10 {PRIVATE}"
    assert main_status(["check", str(config), "--topology", topology, *options.split()]) == 0


def main_status(words):
    try:
        return main(words)
    except SystemExit as end:
        return end.code


@pytest.mark.exhaustive
def test_the_check_applies_a_budget_of_memory():
    model = Built(lambda rngs: nnx.Embed(VOCABULARY, VOCABULARY, rngs=rngs))
    with pytest.raises(UserError, match="needs at least"):
        check_topology(experiment_of(model).replace({"compute.memory_gb": 1e-9}), "h100:1")
