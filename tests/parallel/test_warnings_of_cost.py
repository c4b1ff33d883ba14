"""Before its first run, a step warns of needless bytes, of a second pass and of undivided work."""

import re
from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.hosts.group.log import forget_printed
from research.parallel.compiling import excess_traffic
from research.parallel.gradients import planned
from research.parallel.gradients import step as passes
from research.parallel.library.whole_steps import mesh_step
from tests.laws.test_growth import BYTES, TOKENS, WEIGHTS, floats, language_model

X = np.ones((512, 16), "float32")
W = {"w": np.eye(16, dtype="float32")}


@pytest.fixture
def warned(monkeypatch, capsys):
    """Yields a reader of the warnings. No step is too small for them, so that tests can run it."""
    forget_printed()
    monkeypatch.setattr(planned, "SMALL_STEP", 0)
    monkeypatch.setattr(mesh_step, "SMALL_STEP", 0)
    monkeypatch.setattr(excess_traffic, "FEW_TEMPORARIES", 0)
    monkeypatch.setattr(excess_traffic, "SMALLEST_EXCESS", 0)
    # A cached program would have the lines of an earlier version of this file.
    jax.config.update("jax_compilation_cache_include_metadata_in_key", True)
    yield lambda: capsys.readouterr().err
    jax.config.update("jax_compilation_cache_include_metadata_in_key", False)


def plain(weights, x):
    return jnp.tanh(x @ weights["w"]).mean()


def gathered(x):
    return jnp.sin(jax.lax.with_sharding_constraint(jnp.tanh(x), jax.P()))


GATHERS_AT = f"{__file__}:{gathered.__code__.co_firstlineno + 1}"


def test_a_decoder_without_our_constraints_gets_its_line_and_its_gigabytes(monkeypatch):
    def warnings():
        tokens = jax.ShapeDtypeStruct((256, TOKENS), "int32")
        sharded = research.shard(language_model, WEIGHTS, tokens, mesh={"fsdp": 8}, has_aux=True)
        return research.inspect(sharded.jit(sharded.value_and_grad), WEIGHTS, tokens).warnings

    assert not warnings()
    monkeypatch.setattr(passes, "with_local_examples", lambda batch, program, warns: program)
    [warning] = warnings()
    assert f"over `fsdp` in each step, where {3 * BYTES * 7 / 8 / 1e9:.1f} GB" in warning
    assert re.search(r"test_growth\.py:\d+", warning)


def test_logits_that_are_gathered_over_tensor_get_a_warning():
    arguments = {"head": floats(64, 2**16)}, floats(2**14, 64)
    options = {"mesh": {"tensor": 8}, "rules": {"head": (None, "tensor")}, "kernels": False}
    sharded = research.shard(lambda w, x: gathered(x @ w["head"]).sum(), *arguments, **options)
    [warning] = research.inspect(sharded.jit(sharded.value_and_grad), *arguments).warnings
    assert f"sends {4 * 2**30 * 7 / 8 / 1e9:.1f} GB over `tensor`" in warning


@pytest.mark.parametrize("options", [{}, {"compiler_options": {"xla_cpu_enable_fast_math": False}}])
def test_the_first_call_warns_and_compiles_once(warned, caplog, options):
    def loss(weights, x):
        return jnp.sin(jax.lax.with_sharding_constraint(jnp.tanh(x @ weights["w"]), jax.P())).sum()

    sharded = research.shard(loss, W, X, mesh={"data": 4})

    @sharded.jit(donate_argnums=0, **options)
    def update(weights, x):
        return sharded.value_and_grad(weights, x)[1]

    weights = sharded.place(W)
    with jax.log_compiles():
        update(update(weights, X), X)
    assert warned().count(f"{__file__}:{loss.__code__.co_firstlineno + 1}:") == 1
    assert caplog.text.count("Finished XLA compilation of jit(update)") == 1


def test_a_scan_over_batches_may_send_the_gradients_of_each(warned):
    sharded = research.shard(plain, W, X, mesh={"data": 4})

    def update(weights, x):
        return sharded.value_and_grad(weights, x)[::-1]

    sharded.jit(partial(jax.lax.scan, update))(W, np.stack([X] * 8))
    assert not warned()


def test_a_loop_that_gathers_the_tokens_gets_a_warning_over_context(warned):
    def loss(weights, x):
        def turn(state, position):
            tokens = research.layers.constrain(x * position, "batch", "sequence", None)
            return state @ weights["w"] + gathered(tokens)[:, position], None

        return jax.lax.scan(turn, x[:, 0], jnp.arange(5))[0].mean()

    x = np.ones((8, 512, 16), "float32")
    sharded = research.shard(loss, W, x, mesh={"context": 4})
    sharded.value_and_grad(W, x)
    assert re.search(r"over `context` in each step.* a loop gathers an array 5 times", warned())


@pytest.mark.parametrize("gathers_once", [False, True])
def test_a_sampler_is_told_to_gather_the_weights_once(warned, gathers_once):
    stack = {"w": np.ones((2, 16, 16), "float32")}

    def layers(weights, x):
        def layer(x, w):
            return research.layers.constrain(jnp.tanh(x @ w), "batch", None), None

        return jax.lax.scan(layer, x, weights["w"])[0]

    sharded = research.shard(lambda w, x: layers(w, x).mean(), stack, X, mesh={"fsdp": 4})

    @sharded.jit
    def sample(weights, x):
        if gathers_once:
            weights = jax.lax.with_sharding_constraint(weights, jax.P())
        return jax.lax.fori_loop(0, 100, lambda _, x: layers(weights, x), x)

    sample(sharded.place(stack), X)
    assert ("gather the weights once before the loop" in warned()) != gathers_once


def test_a_vmap_over_models_may_send_the_gradients_of_each(warned):
    sharded = research.shard(plain, W, X, mesh={"data": 4})
    sharded.jit(jax.vmap(sharded.value_and_grad, (0, None)))({"w": np.stack([W["w"]] * 8)}, X)
    assert not warned()


@dataclass(frozen=True)
class Classifier:
    gathers: bool

    def build(self, specification, rngs):
        return nnx.Sequential(nnx.Linear(16, 16, rngs=rngs), gathered if self.gathers else jnp.sin)


@pytest.mark.parametrize("gathers", [False, True])
def test_a_run_warns(warned, gathers):
    examples = X, np.arange(len(X)) % 16
    experiment = research.Experiment(
        model=Classifier(gathers),
        data=research.ArraysConfig(train=examples, validation=examples, batch=len(X)),
        mesh=research.MeshConfig(data=4),
    )
    research.Stepper(experiment).step()
    text = warned()
    assert ("sends" in text, GATHERS_AT in text) == (gathers, gathers)


@pytest.mark.parametrize(("finish", "is_linear"), [(jnp.negative, True), (jnp.sqrt, False)])
def test_a_second_forward_pass_is_named(warned, finish, is_linear):
    sharded = research.shard(lambda w, x: finish(plain(w, x)), W, X, mesh={}, microbatches=2)
    sharded.value_and_grad(W, X)
    warning = re.search(rf"{__file__}:\d+: the network runs forward twice", warned())
    assert (warning is None) == is_linear


def test_edges_that_look_up_the_nodes_of_a_batch_are_not_split_like_it(warned):
    def of_edges(weights, graph):
        return plain(weights, graph["nodes"][graph["senders"]])

    def mixed_up(weights, x):
        return plain(weights, x[::-1][np.arange(len(x)) // 2])

    research.shard(mixed_up, W, X, mesh={"data": 4})
    assert not warned()
    graph = {"nodes": X, "senders": jax.ShapeDtypeStruct((3 * X.shape[0],), "int32")}
    research.shard(of_edges, W, graph, mesh={"data": 4})
    assert "`jax.vmap` over the packs" in warned()


def test_packed_graphs_are_led_to_a_form_that_divides_the_work(warned):
    @jax.jit
    def of_pack(weights, labels, nodes):
        nodes *= jax.random.bernoulli(jax.random.key(0), 0.9, nodes.shape)
        sums = jax.ops.segment_sum((nodes @ weights["w"]).sum(1), np.arange(len(nodes)) % 8, 8)
        return ((sums - labels) ** 2).mean()

    def of_packs(weights, packs):
        return jax.vmap(partial(of_pack, weights))(*packs).mean()

    def of_noise(weights, x):
        return plain(weights, jax.random.normal(jax.random.key(0), x.shape))

    research.shard(of_pack, W, floats(8), X, mesh={})
    research.shard(of_packs, W, (floats(4, 8), floats(4, *X.shape)), mesh={"data": 4})
    research.shard(of_noise, W, X, mesh={"data": 4})
    assert not warned()
    research.shard(of_pack, W, floats(8), X, mesh={"data": 4})
    assert re.search(rf"splits only 0% .* {__file__}:\d+ .*`jax.vmap` over the packs", warned())
