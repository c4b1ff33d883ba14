"""The law of precision: no long sum in a program for GPUs has 16 bits.

XLA for CPUs widens such sums, so no result on this machine would show one. The tests compile a step
in bfloat16 for GPUs, and read it.
"""

from importlib.util import find_spec

import jax
import jax.numpy as jnp
import pytest

from research.algorithms import Synchronous
from research.cost.topology import compiling_for
from research.experiment import SGD, ComputeConfig, Experiment, MeshConfig, PipelineConfig
from research.models import CifarResNetConfig
from research.parallel.spmd.compilation import compile_program, compiler_options
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup
from tests.laws.algorithms import EXAMPLES
from tests.laws.models import IMAGES, MESHES, MODELS, SMALL, Case
from tests.laws.sums import LONG, long_sums_in_16_bits
from tests.own_models.gpt import GPTConfig

pytestmark = pytest.mark.skipif(
    find_spec("jax_plugins") is None, reason="needs a compiler: make setup EXTRA=gpu-compiler"
)

GPT2 = MODELS["gpt2"]
CASES = MODELS | {
    "cifar-resnet": Case(CifarResNetConfig(depth=8, width=8), IMAGES),
    # Loops over blocks of queries, and over chunks of logits.
    "gpt2-long": GPT2.with_model(layers=1, attention="xla", max_logits=2**13).with_data(
        context=1280, batch=1
    ),
}


def assert_no_long_sum_in_16_bits(case, mesh=None, algorithm=None, microbatches=1, pipeline=None):
    is_own, mesh = isinstance(case.model, GPTConfig), mesh or MeshConfig()
    case = case if is_own else case.with_model(dtype="bfloat16")
    experiment = Experiment(
        case.model,
        case.data,
        algorithm=algorithm or Synchronous(),
        optimizer=SGD(microbatches=microbatches),
        mesh=mesh,
        pipeline=pipeline or PipelineConfig(),
        compute=ComputeConfig(remat="full", dtype="bfloat16") if is_own else ComputeConfig(),
    )
    with compiling_for(f"h100:{mesh.named_devices}") as devices:
        built = mesh.build(devices)
        training = RunSetup(experiment, built, data_for_shapes(experiment)).training
        with jax.set_mesh(built):
            text = compile_program(training.lower()).as_text()
    assert "bf16[" in text
    found = long_sums_in_16_bits(text)
    assert not found, "\n".join(found)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_a_model_on_one_gpu_sums_in_float32(name):
    assert_no_long_sum_in_16_bits(CASES[name])


@pytest.mark.parametrize(
    "mesh",
    [
        {},
        pytest.param({"fsdp": 2, "tensor": 2}, marks=pytest.mark.exhaustive),
        pytest.param({"data": 2, "stage": 2}, marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_an_unedited_model_in_mixed_precision_sums_in_float32(mesh):
    case, mesh = Case(GPTConfig(layers=2), GPT2.data), MeshConfig(**mesh)
    assert_no_long_sum_in_16_bits(case, mesh, microbatches=mesh.stage)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", EXAMPLES)
def test_an_algorithm_sums_in_float32(name):
    algorithm = EXAMPLES[name].with_models(2)
    case = SMALL["text" if name in ("synchronous", "diloco") else "table"]
    assert_no_long_sum_in_16_bits(case, algorithm=algorithm)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("gpt2", "data8"),
        ("gpt2", "context2-fsdp2-tensor2"),
        ("mixture-dropless", "expert2-fsdp2-tensor2"),
        ("lstm", "data2-fsdp2-tensor2"),
    ],
)
def test_a_sharded_model_sums_in_float32(name, place):
    assert_no_long_sum_in_16_bits(MODELS[name], MESHES[place])


@pytest.mark.exhaustive
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
def test_a_pipeline_sums_its_microbatches_in_float32(schedule):
    mesh, pipeline = MeshConfig(stage=2, data=1), PipelineConfig(schedule)
    assert_no_long_sum_in_16_bits(GPT2, mesh, microbatches=LONG, pipeline=pipeline)


def lookup(weights, x):
    return weights[jnp.argmax(x, axis=1)]


def bias(weights, x):
    return x + weights[0]


def loop(weights, x):
    return jax.lax.scan(lambda h, _: (jnp.tanh(h @ weights), None), x, length=LONG)[0]


@pytest.mark.parametrize(
    ("layer", "form"), [(lookup, "scatter"), (bias, "reduce"), (loop, "while")]
)
def test_the_law_finds_each_form_of_a_long_sum(layer, form):
    def gradient(weights, x):
        return jax.grad(lambda w: jnp.sum(layer(w, x) ** 2))(weights)

    with compiling_for("h100:1") as [device]:
        sharding = jax.sharding.SingleDeviceSharding(device)
        array = jax.ShapeDtypeStruct((64, 64), jnp.bfloat16, sharding=sharding)
        text = jax.jit(gradient).lower(array, array).compile(compiler_options()).as_text()
    assert [line.split()[0] for line in long_sums_in_16_bits(text)] == [form]
