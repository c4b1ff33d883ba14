"""A step with arrays on the host has the results of plain JAX, and needs little of a device."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DPSGD, DiLoCo, FedAvg, StreamingDiLoCo
from research.errors import UserError
from research.hosts.system.hardware import GPUS, HOST_LINK
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.rewrites import offload
from tests.parallel.kernels.test_cudnn_attention import needs_compiler

RANDOM = np.random.default_rng(0)
TOKENS = RANDOM.integers(32, size=(8, 4))
ADAMW = optax.adamw(1e-2)
CLIPPED = optax.chain(optax.clip_by_global_norm(0.1), ADAMW)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(offload, "SMALLEST_PIECE", 16)


def shapes_of_model(layers=3, width=8, hidden=12, vocabulary=32):
    array = partial(jax.ShapeDtypeStruct, dtype="float32")
    blocks = {
        "gate": array((layers, width, hidden)),
        "up": array((layers, width, hidden)),
        "down": array((layers, hidden, width)),
        "scale": array((layers, width)),
    }
    return {"table": array((vocabulary, width)), "bias": array((vocabulary,)), "blocks": blocks}


WEIGHTS = jax.tree.map(lambda x: np.float32(RANDOM.normal(0, 0.3, x.shape)), shapes_of_model())
LISTED = WEIGHTS | {
    "blocks": [jax.tree.map(lambda x, n=n: x[n], WEIGHTS["blocks"]) for n in (0, 1)]
}


def loss(weights, tokens):
    def block(x, w):
        h = x * w["scale"]
        return x + (jax.nn.silu(h @ w["gate"]) * (h @ w["up"])) @ w["down"], None

    x = weights["table"][tokens]
    if isinstance(weights["blocks"], list):
        for layer in weights["blocks"]:
            x, _ = block(x, layer)
    else:
        x, _ = jax.lax.scan(block, x, weights["blocks"])
    logits = x @ weights["table"].T + weights["bias"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.roll(tokens, 1, 1)).mean()


def train(lib, optimizer, weights, state, tokens):
    value, gradients = lib.value_and_grad(loss)(weights, tokens)
    updates, state = optimizer.update(gradients, state, weights)
    return optax.apply_updates(weights, updates), state, value, optax.tree.norm(weights)


def step_of(optimizer, **options):
    return research.jit(partial(train, research, optimizer), donate_argnums=(0, 1), **options)


def assert_close(found, expected):
    """Sums over pieces and devices have another order, and Adam divides by small gradients."""
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=2e-5), found, expected)


def memories_of(tree):
    """Returns the memories of the matrices."""
    return {leaf.sharding.memory_kind for leaf in jax.tree.leaves(tree) if leaf.ndim > 1}


CASES = {
    "state": (ADAMW, WEIGHTS, {"offload": "optimizer", "mesh": {"data": 1}}),
    "clipped": (CLIPPED, WEIGHTS, {"offload": "all", "mesh": {"fsdp": 2, "tensor": 2}}),
    "in the backward pass": (ADAMW, WEIGHTS, {"offload": "all", "remat": "full"}),
    "listed": (ADAMW, LISTED, {"offload": "all", "remat": "full"}),
    "zero 1": (CLIPPED, WEIGHTS, {"offload": "optimizer", "zero": 1, "microbatches": 2}),
    "stages": (ADAMW, LISTED, {"offload": "all", "mesh": {"stage": 2}}),
    "muon": (optax.contrib.muon(1e-2), LISTED, {"offload": "optimizer"}),
    "condition": (optax.MultiSteps(ADAMW, 2), WEIGHTS, {"offload": "all"}),
    "narrow": (optax.lion(1e-2, mu_dtype="float16"), WEIGHTS, {"offload": "all"}),
}


@pytest.mark.ci_cases("in the backward pass")
@pytest.mark.parametrize("name", CASES)
def test_an_offloaded_step_has_the_results_of_plain_jax(name):
    optimizer, weights, options = CASES[name]
    step = step_of(optimizer, **{"mesh": {"fsdp": 2}} | options)
    plain = jax.jit(partial(train, jax, optimizer))
    found = expected = weights, jax.device_get(optimizer.init(weights))
    for number in range(3):
        with jax.no_tracing(number == 2):
            found = step(*found[:2], TOKENS)
        expected = plain(*expected[:2], TOKENS)
    assert_close(found, expected)
    assert memories_of(found[1]) == {"pinned_host"}
    assert memories_of(found[0]) == {"pinned_host" if options["offload"] == "all" else "device"}


@pytest.mark.slow_cases("optimizer0-True")
@pytest.mark.parametrize(("optimizer", "is_fused"), [(ADAMW, True), (CLIPPED, False)])
def test_the_backward_pass_updates_a_layer_unless_a_norm_needs_all_gradients(optimizer, is_fused):
    step = step_of(optimizer, mesh={"data": 1}, offload="all")
    program = step.trace(WEIGHTS, optimizer.init(WEIGHTS), TOKENS).jaxpr
    scans = [each for each in equations_of(program) if each.primitive.name == "scan"]
    [backward] = [scan.params["jaxpr"] for scan in scans if scan.params["reverse"]]
    assert any(each.primitive.name == "sqrt" for each in equations_of(backward)) == is_fused


METHODS = {
    "a replica on each device": (DiLoCo(replicas=2, period=2), {"replica": 2}),
    "sharded replicas": (DiLoCo(replicas=2, period=2), {"replica": 2, "fsdp": 2}),
    "several on a device": (StreamingDiLoCo(replicas=2, period=2, fragments=2), {"data": 1}),
    "private": (DPSGD(noise_multiplier=10.0, seed=0), {"data": 2}),
}


@pytest.mark.ci_cases("sharded replicas")
@pytest.mark.parametrize("name", METHODS)
def test_a_method_has_the_same_results_with_its_optimizers_on_the_host(name):
    algorithm, mesh = METHODS[name]

    def trained(**options):
        step = step_of(ADAMW, algorithm=algorithm, mesh=mesh, **options)
        state = step.init(lambda: (WEIGHTS, ADAMW.init(WEIGHTS)), TOKENS)
        batches = [TOKENS] * 3
        if name == "private":
            accepted = {"accept": "simulated-privacy", "public_weights": True}
            batches = step.batches(state, np.tile(TOKENS, (4, 1)), steps=3, **accepted)
        for number, batch in enumerate(batches):
            with jax.no_tracing(number == 2):
                state = step(*state, batch)[:2]
        return step, state

    step, (weights, moments) = trained(offload="optimizer")
    plain, expected = trained()
    assert_close(step.unreplicate((weights, moments)), plain.unreplicate(expected))
    assert memories_of(weights.arrays) == {"device"}
    outer = () if name == "private" else weights.algorithm.rule
    assert memories_of((outer, moments.arrays)) == {"pinned_host"}
    assert memories_of(step.map(lambda same: same, moments).arrays) == {"pinned_host"}


@pytest.mark.exhaustive
@needs_compiler
def test_diloco_keeps_its_four_further_copies_of_the_weights_off_a_gpu():
    shapes = shapes_of_model(layers=8, width=1024, hidden=4096)
    size = sum(4 * array.size for array in jax.tree.leaves(shapes))

    def create():
        weights = optax.tree.zeros_like(shapes)
        return weights, ADAMW.init(weights)

    step = step_of(ADAMW, algorithm=DiLoCo(replicas=2), offload="optimizer")
    state = jax.eval_shape(lambda: step.init(create, TOKENS))
    inspection = research.inspect(step, *state, TOKENS, topology="h100:2")
    # Weights and gradients stay, and the exchange fetches a few arrays at a time.
    assert inspection.memory.total < 3.5 * size


@pytest.mark.exhaustive
def test_init_and_a_resume_keep_a_module_and_its_optimizer_on_the_host(tmp_path):
    def create():
        model = nnx.Sequential(*(nnx.Linear(4, 4, rngs=nnx.Rngs(seed)) for seed in (0, 1)))
        return model, nnx.Optimizer(model, ADAMW, wrt=nnx.Param)

    def update(lib, model, optimizer, x):
        optimizer.update(model, lib.grad(lambda model: (model(x) ** 2).mean())(model))

    x = np.float32(TOKENS)
    step = research.jit(partial(update, research), mesh={"fsdp": 2}, offload="all")
    for steps in (1, 2):
        with research.open_run(tmp_path / "run", steps=steps) as run:
            state = run.restore_or(partial(step.init, create, x))
            assert memories_of(nnx.state(state)) == {"pinned_host"}
            for _ in run:
                step(*state, x)
                run.record(state)
    expected = create()
    for _ in range(2):
        update(nnx, *expected, x)
    assert_close(nnx.state(state), nnx.state(expected))
    assert memories_of(nnx.state(state)) == {"pinned_host"}


def test_the_step_after_a_checkpoint_can_donate_its_state(tmp_path):
    """A GPU refuses to donate an array that NumPy still views. A CPU moves it instead."""

    def addresses(state):
        return {x.unsafe_buffer_pointer() for x in jax.tree.leaves(state) if x.ndim > 1}

    step = step_of(ADAMW, mesh={"data": 1}, offload="optimizer")
    with research.open_run(tmp_path, steps=7, checkpoint_every=2, tensorboard=False) as run:
        state = run.restore_or(lambda: step.init(lambda: (WEIGHTS, ADAMW.init(WEIGHTS)), TOKENS))
        for number in run:
            before = addresses(state[1])
            state = step(*state, TOKENS)[:2]
            assert number == 0 or addresses(state[1]) == before
            run.record(state)


@pytest.mark.slow_cases("fsdp")
@pytest.mark.parametrize("mesh", [{"fsdp": 2}, {"data": 2}], ids=["fsdp", "data"])
def test_a_step_may_move_its_own_state_to_the_host(mesh):
    def moved(tree, space):
        return jax.tree.map(lambda x: jax.device_put(x, space) if x.ndim else x, tree)

    def offloading(weights, state):
        state = moved(state, jax.memory.Space.Device)
        weights, state, *_ = train(research, ADAMW, weights, state, TOKENS)
        return weights, moved(state, jax.memory.Space.Host)

    step = research.jit(offloading, mesh=mesh)
    plain = jax.jit(partial(train, jax, ADAMW))
    expected = WEIGHTS, ADAMW.init(WEIGHTS)
    found = WEIGHTS, moved(expected[1], jax.memory.Space.Host)
    for _ in range(2):
        found = step(*found)
        expected = plain(*expected, TOKENS)[:2]
    assert_close(found, expected)
    assert memories_of(found[1]) == {"pinned_host"}


def llama_step(optimizer, layers=32, **options):
    """Returns a step with the shapes of Llama 3 8B's MLPs, and wider ones for its attention."""
    shapes = shapes_of_model(layers, width=4096, hidden=19_200, vocabulary=128_256)
    tokens = jax.ShapeDtypeStruct((1, 4096), "int32")
    step = step_of(optimizer, dtype="bfloat16", **options)
    return step, shapes, jax.eval_shape(optimizer.init, shapes), tokens


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.parametrize(
    ("gpu", "optimizer", "kept"), [("h100", CLIPPED, "optimizer"), ("l4", ADAMW, "all")]
)
def test_8_billion_weights_with_adamw_fit_one_gpu(gpu, optimizer, kept, capsys):
    step, *arguments = llama_step(optimizer)
    inspection = research.inspect(step, *arguments, topology=f"{gpu}:1")
    assert f'offload="{kept}"' in capsys.readouterr().out
    assert inspection.memory.total < GPUS[gpu].usable_memory
    # Adam's two moments of 8.08 billion weights travel in both directions.
    assert inspection.time.total > 2 * 64.6e9 / HOST_LINK


@needs_compiler
@pytest.mark.parametrize(
    ("options", "needs"),
    [
        # 16 bytes for each of 30.7 billion weights, and 12 of them on the host.
        (
            {},
            r"at least 492 GB on each of 1 .* offload=\"all\" \S+ GB there and 37\d GB on the host",
        ),
        ({"offload": False}, r"at least 492 GB on each of 1 devices, which have 72 GB: use"),
    ],
)
def test_a_model_that_fits_nowhere_is_told_its_needs(options, needs):
    step, *arguments = llama_step(ADAMW, layers=128, **options)
    with pytest.raises(UserError, match=needs):
        research.inspect(step, *arguments, topology="h100:1")


def test_an_unknown_value_and_an_algorithm_are_refused():
    for kept, algorithm in (("all", DiLoCo(replicas=2)), ("optimizer", FedAvg())):
        with pytest.raises(UserError, match="`offload` needs synchronous .* `algorithm`"):
            step_of(ADAMW, offload=kept, algorithm=algorithm)
    with pytest.raises(UserError, match=r"offload='cpu' is unknown: use one of .*'optimizer'"):
        step_of(ADAMW, offload="cpu")
