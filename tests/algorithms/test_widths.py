"""How many clients, replicas, members and private examples a device computes side by side."""

import importlib.util
from statistics import NormalDist

import jax
import jax.numpy as jnp
import pytest

import research
from research.algorithms import DPSGD, ClientPrivacy, DeepEnsemble, DiLoCo, FedAvg, Setup
from research.cost.topology import compiling_for
from research.data.shapes import shapes_only
from research.models import CNNConfig, MLPConfig, Specification, TransformerConfig
from research.optimizers import SGD
from research.parallel.library.choice.widths import Cost, Costs
from research.parallel.spmd.mesh import MeshConfig

needs_gpu_compiler = pytest.mark.skipif(
    importlib.util.find_spec("jax_plugins") is None, reason="needs the extra gpu-compiler"
)
SMALL = CNNConfig("mcmahan"), shapes_only(Specification((28, 28, 1), 10), "examples", 10**4, 100)
LARGE = (
    TransformerConfig(width=1024, layers=2, heads=16),
    shapes_only(Specification((1024,), 50_000), "tokens", 10**4, 100),
)
CLIENTS = FedAvg(clients_per_round=50)
PRIVATE_CLIENTS = FedAvg(
    sampling="poisson", weighting="uniform", privacy=ClientPrivacy(noise_multiplier=2.0)
)
PRIVATE = DPSGD(noise_multiplier=2.0)


def resolved(algorithm, model, data, devices, batch=16):
    mesh = MeshConfig(data=1).build(devices[:1])
    return algorithm.resolve(Setup(model, data, SGD(), mesh, steps=1, batch_size=batch))


def test_a_cpu_takes_one_model_after_another():
    for algorithm in CLIENTS, DiLoCo(replicas=4), DeepEnsemble(members=4):
        assert resolved(algorithm, *SMALL, jax.devices()).schedule == "scan"


def test_a_cpu_takes_more_examples_of_an_mlp_than_of_a_transformer():
    of_mlp = resolved(PRIVATE, MLPConfig(widths=(512,)), SMALL[1], jax.devices(), batch=1024)
    assert of_mlp.microbatch > 128
    assert resolved(PRIVATE, *LARGE, jax.devices(), batch=1024).microbatch == 1


OUTPUTS = {
    "plain": lambda w, x: x[:, 0] @ w.T.astype("bfloat16"),
    "recurrent": lambda w, x: jax.lax.scan(
        lambda h, row: (h @ w + row, 0), x[:, 0], x.swapaxes(0, 1)
    )[0],
    "masked": lambda w, x: x[:, 0] @ jnp.tril(w),
    "with a penalty": lambda w, x: x[:, 0] @ w + jnp.sum(w**2),
}


@pytest.mark.parametrize("name", OUTPUTS)
def test_the_gradients_that_ghost_clipping_stores_limit_the_examples(name):
    def function(w, x):
        return 0.99 * jnp.tanh(w) - research.grad(lambda w: OUTPUTS[name](w, x).mean())(w)

    step = research.jit(function, algorithm=PRIVATE, mesh={"data": 1})
    step.init(lambda: jnp.zeros((1024, 1024)), jnp.zeros((4, 2, 1024)))
    costs = step._first.workload().costs
    width = costs.num_examples(NormalDist(4096, 64), stores_gradients=False)
    assert (width * 4 * 1024**2 <= costs.room) == (name != "plain")


@needs_gpu_compiler
def test_a_gpu_takes_only_small_models_side_by_side():
    with compiling_for("h200:1") as gpus:
        clients = resolved(CLIENTS, *SMALL, gpus)
        assert clients.schedule == "chunk"
        assert clients.width in (10, 25, 50)
        assert resolved(DiLoCo(replicas=4), *SMALL, gpus).schedule == "vmap"
        assert resolved(DeepEnsemble(members=4), *SMALL, gpus).schedule == "vmap"
        assert resolved(PRIVATE, *SMALL, gpus, batch=256).microbatch > 32

        assert resolved(CLIENTS, *LARGE, gpus).schedule == "scan"
        assert resolved(PRIVATE, *LARGE, gpus, batch=256).microbatch < 32
        assert resolved(PRIVATE_CLIENTS, *SMALL, gpus).schedule == "scan"
        assert resolved(FedAvg(schedule="scan"), *SMALL, gpus).schedule == "scan"


@needs_gpu_compiler
def test_a_step_gets_the_same_choice():
    def step(weights, x):
        return weights - research.grad(lambda w: ((x @ w) ** 2).mean())(weights)

    batch = jnp.ones((4, 3))
    federated = research.jit(step, algorithm=FedAvg(clients_per_round=4), mesh={"data": 1})
    federated.init(lambda: jnp.ones((3, 2)), batch)
    assert federated._round(federated._first).width == 1
    with compiling_for("h200:1") as gpus:
        moved, _ = federated._call_on_devices(gpus, ())
    assert moved._round(moved._first).width == 4


def test_the_memory_limits_the_width():
    waiting = Costs(1.0, Cost(1e-6, 10), example=Cost(1e-6, 1), unfactored=Cost(0, 0), room=100)
    assert waiting.num_models([1, 2, 5, 10], rows=10) == 5
    sample = NormalDist(10_000, 100)
    assert waiting.num_examples(sample, stores_gradients=False) == 96
    assert waiting.num_examples(sample, stores_gradients=True) == 8


def test_a_microbatch_is_not_much_larger_than_the_sample():
    waiting = Costs(1.0, Cost(0, 0), example=Cost(1e-3, 1), unfactored=Cost(0, 0), room=10**6)
    assert 256 < waiting.num_examples(NormalDist(256, 16), stores_gradients=False) <= 320
