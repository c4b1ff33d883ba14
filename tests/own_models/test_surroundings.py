"""A model finds what it has in plain Flax: a mesh, transforms of JAX, and its own sharding."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from jax import P

import research
from research.algorithms import DPSGD, GradientAveraging
from research.errors import UserError
from research.layers import Blocks
from research.parallel.jaxprs.rewriting import equations_of
from research.recipe.evaluation.one_model import (
    evaluated_totals,
)
from research.recipe.findings import unreached
from tests.laws.run import largest_error
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    experiment_of,
    run_step_of,
    specs,
    step_of,
    token_batch,
    trace,
)
from tests.own_models.test_pipelines import exhaustive

RULES = {"kernel": (None, "tensor")}


class Block(nnx.Module):
    def __init__(self, function, rngs):
        self.linear, self.function = nnx.Linear(8, 8, rngs=rngs), function
        self.mesh = jax.sharding.AbstractMesh((1, 1), ("data", "model"))

    def __call__(self, x):
        return x + self.function(self, self.linear(x))


class Network(nnx.Module):
    def __init__(self, function, container, rngs):
        self.embed = nnx.Embed(VOCABULARY, 8, rngs=rngs)
        self.layers = container([Block(function, rngs) for _ in range(2)])

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.embed.attend(x)


def network(function, container=nnx.List):
    return Built(lambda rngs: Network(function, container, rngs))


def centered(_, x):
    return jnp.tanh(x - x.mean(-1, keepdims=True))


def mapped(axis, keeps_mesh=False, rows="data"):
    def of_shard(x):
        return jnp.tanh(x - jax.lax.pmean(x.mean(-1, keepdims=True), axis))

    def function(block, x):
        spec, mesh = P(rows, None, axis), block.mesh if keeps_mesh else None
        return jax.shard_map(of_shard, mesh=mesh, in_specs=spec, out_specs=spec)(x)

    return function


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("function", "mesh"),
    [
        (mapped("model", keeps_mesh=True), {"data": 2}),
        (mapped("model"), {"stage": 2, "data": 2}),
        exhaustive(mapped("tensor"), {"data": 4}),
        exhaustive(mapped("tensor"), {"stage": 2}),
    ],
)
def test_a_shard_map_equals_the_function_of_whole_arrays(function, mesh):
    single = run_step_of(network(function), {"tensor": 2} | mesh, blocks="layers", rules=RULES)
    expected = step_of(run_step_of(network(centered), blocks="layers"), token_batch())
    assert_same(step_of(single, token_batch()), expected.metrics["loss"], expected.gradients)


@pytest.mark.exhaustive
@pytest.mark.parametrize("axis", ["tensor", "model"])
@pytest.mark.parametrize("way", ["replicas", "private", "scan", "zero"])
def test_a_shard_map_trains_in_other_ways(way, axis, fixed_secrets):
    mesh = research.MeshConfig
    settings = {
        "replicas": {
            "algorithm": GradientAveraging(replicas=2),
            "mesh": mesh(replica=2, data=2, tensor=2),
        },
        "private": {"algorithm": DPSGD(), "mesh": mesh(data=2, tensor=2)},
        "scan": {"compute": research.ComputeConfig(remat="full"), "mesh": mesh(fsdp=2, tensor=2)},
        "zero": {"mesh": mesh(fsdp=2, tensor=2)},
    }[way] | {"sharding": research.ShardingConfig(RULES, zero=2 if way == "zero" else 3)}
    settings["optimizer"] = research.SGD(learning_rate=1.0, microbatches=1 + (way == "zero"))
    fixed_secrets.token_bytes, fixed_secrets.token_hex = bytes, lambda count: "00" * count
    results = []
    for function in (mapped(axis, rows="batch" if way == "private" else "data"), centered):
        stepper = research.Stepper(experiment_of(network(function), **settings), classes=VOCABULARY)
        stepper.step()
        results.append(stepper.parameters())
    assert largest_error(*results)[0] < 1e-4


def test_an_axis_of_the_batch_that_no_shard_map_names_is_reported():
    [sentence] = unreached(run_step_of(network(mapped("model")), {"fsdp": 2}))
    assert sentence.startswith("no shard_map of the model names `fsdp`")


class Asking(nnx.Embed):
    def __call__(self, tokens):
        size = jax.sharding.get_abstract_mesh().shape.get("model", 0)
        return super().__call__(tokens) * (size - 2)


def test_a_model_finds_its_axis_in_the_current_mesh():
    model = Built(lambda rngs: Asking(VOCABULARY, VOCABULARY, rngs=rngs))
    single = run_step_of(model, {"tensor": 2}, rules={"embedding": (None, "tensor")})
    assert step_of(single, token_batch()).metrics["loss"] == pytest.approx(np.log(VOCABULARY), 1e-5)


def test_blocks_keep_the_sharding_that_they_state():
    def split_tokens(_, x):
        return jax.lax.with_sharding_constraint(x, P(None, "tensor", None))

    single = run_step_of(network(split_tokens, Blocks), {"tensor": 2}, rules=RULES)
    with jax.set_mesh(single.mesh):
        state = single.abstract_state
        traced = jax.make_jaxpr(partial(evaluated_totals, single))(
            state.parameters, state.buffers, token_batch()
        )
    stated = [e for e in equations_of(traced.jaxpr) if e.primitive.name == "sharding_constraint"]
    assert {e.params["sharding"].spec[1] for e in stated if e.outvars[0].aval.ndim == 3} == {
        "tensor"
    }


class Factored(linen.Module):
    @linen.compact
    def __call__(self, x):
        scale, direction = self.param("kernel", lambda _: (jnp.full(1, 3.0), jnp.ones((2, 1))))
        return x @ (scale * direction)


def squared_slopes(model, batch, context):
    slope = jax.vmap(jax.grad(lambda point: model(point)[0]))
    slopes = jax.lax.map(slope, batch["inputs"][:, None])
    return (slopes**2).sum(), len(slopes), {}


def test_an_objective_differentiates_a_linen_module_with_a_tuple():
    points, held_out = np.random.default_rng(0).random((2, 8, 2), np.float32)
    experiment = research.Experiment(
        model=Built(lambda _: Factored()),
        data=research.ArraysConfig({"inputs": points}, {"inputs": held_out}, batch=8),
        objective=squared_slopes,
    )
    metrics = research.Stepper(experiment).step()
    assert metrics["loss"] == pytest.approx(2 * 3**2)
    assert metrics["gradient_norm"] == pytest.approx(np.linalg.norm([12, 18, 18]))


class Growing(nnx.Embed):
    def __init__(self, rngs):
        super().__init__(VOCABULARY, VOCABULARY, rngs=rngs)
        self.seen = nnx.Variable(jnp.zeros(()))

    def __call__(self, tokens):
        self.seen.set_value(self.seen[...] + tokens.mean(0))
        return super().__call__(tokens)


def test_state_that_changes_its_shape_is_explained():
    with pytest.raises(UserError, match=r"changes the shape of seen from \[\] to \[8\]"):
        trace(run_step_of(Built(Growing)), token_batch())


class Tied(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        embed = linen.Embed(VOCABULARY, 8)
        return embed(tokens) @ embed.variables["params"]["embedding"].T


@pytest.mark.exhaustive
def test_a_linen_module_with_rules_reads_its_variables_as_arrays():
    model, batch = Built(lambda _: Tied()), token_batch()
    single = run_step_of(model, {"tensor": 2}, rules={"embedding": ("tensor", None)})
    expected = step_of(run_step_of(model), batch)
    assert_same(step_of(single, batch), expected.metrics["loss"], expected.gradients)


@pytest.mark.exhaustive
def test_a_block_on_stages_may_compute_a_table_while_it_is_traced():
    def scaled(_, x):
        with jax.ensure_compile_time_eval():
            table = 1 / jnp.arange(1, 17, 2)
        return x * table * float(np.asarray(table)[1])

    single = run_step_of(network(scaled), {"stage": 2, "fsdp": 2}, blocks="layers")
    plain = run_step_of(network(lambda _, x: x / np.arange(1, 17, 2) / 3), blocks="layers")
    expected = step_of(plain, token_batch())
    assert_same(step_of(single, token_batch()), expected.metrics["loss"], expected.gradients)


def test_fsdp_leaves_the_kernel_of_a_depthwise_convolution_whole():
    def layers(rngs):
        depthwise = nnx.Conv(16, 16, 3, feature_group_count=16, rngs=rngs)
        return nnx.Sequential(nnx.Embed(VOCABULARY, 16, rngs=rngs), depthwise, head(rngs))

    def head(rngs):
        return nnx.Conv(16, VOCABULARY, 1, rngs=rngs)

    found = specs(run_step_of(Built(layers), {"data": 2, "fsdp": 2}))
    assert "fsdp" not in found["layers.1.kernel"] and "fsdp" in found["layers.2.kernel"]
