"""Stages take layers that they do not divide, groups of unequal blocks, and two calls."""

import jax
import pytest
from flax import nnx

import research
from research.layers import Blocks
from research.models import TransformerConfig
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    experiment_of,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)
from tests.own_models.test_pipelines import (
    WIDTH,
    Classifier,
    at_once,
    exhaustive,
    loop,
)


class MLP(nnx.Module):
    def __init__(self, hidden, rngs):
        self.up = nnx.Linear(WIDTH, hidden, rngs=rngs)
        self.down = nnx.Linear(hidden, WIDTH, rngs=rngs)

    def __call__(self, x):
        return x + self.down(nnx.tanh(self.up(x)))


class Network(nnx.Module):
    def __init__(self, sizes, container, rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.layers = container([MLP(size, rngs) for size in sizes])

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.embed.attend(x)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sizes", "container", "mesh", "schedule"),
    [
        ((4, 6) * 3, nnx.List, {"fsdp": 2}, "1f1b"),
        ((4,) * 5, Blocks, {}, "interleaved"),
        exhaustive((4, 6) * 4, nnx.List, {"data": 2}, "interleaved"),
        exhaustive((4,) * 6, nnx.List, {}, "zb-v"),
        exhaustive((4,) * 3, Blocks, {"fsdp": 2, "data": 2}, "zb-h1"),
        exhaustive((4,) * 5, nnx.List, {"stage": 4}, "gpipe"),
    ],
)
def test_groups_and_uneven_layers_have_the_gradients_of_one_device(
    sizes, container, mesh, schedule
):
    model, batch = Built(lambda rngs: Network(sizes, container, rngs)), token_batch()
    staged = run_step_of(model, {"stage": 2} | mesh, schedule, 4, blocks="layers")
    result, expected = step_of(staged, batch, True), step_of(run_step_of(model), batch)
    assert_same(result, expected.metrics["loss"], staged.built.stack.stacked(expected.gradients))
    assert result.evaluated == pytest.approx(expected.metrics["loss"], rel=2e-5)
    kernels = [w for w in jax.tree.leaves(staged.shards["layers"]) if w.ndim > 2]
    assert all("stage" in jax.tree.leaves(tuple(w.sharding.spec)) for w in kernels)


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{"dropout": 0.1}, {"experts": 2}], ids=str)
def test_our_transformer_takes_uneven_layers(settings):
    model, batch = TransformerConfig(layers=3, width=16, heads=2, **settings), token_batch()
    result = step_of(run_step_of(model, {"stage": 2, "tensor": 2, "fsdp": 2}), batch)
    expected = step_of(run_step_of(model), batch)
    assert_same(result, expected.metrics["loss"], expected.gradients)


def two_views(model, x, *arguments):
    run = at_once if isinstance(model.encoder.layers, Blocks) else loop
    return run(model, x, *arguments) * run(model, x[:, ::-1], *arguments)


@pytest.mark.exhaustive
@pytest.mark.parametrize("container", [Blocks, exhaustive(nnx.List)])
def test_two_calls_of_the_blocks_equal_plain_flax(container):
    model = Built(lambda rngs: Classifier(rngs, container, two_views))
    batch, plain = token_batch(per_token=False), Classifier(nnx.Rngs(0), run=two_views)
    result = step_of(run_step_of(model, {"stage": 2}, blocks="encoder.layers"), batch)
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("encoder", "layers")))


class Repeating(Network):
    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer, times in zip(self.layers, (1, 1, 1, 3), strict=True):
            for _ in range(times):
                x = layer(x)
        return self.embed.attend(x)


@pytest.mark.exhaustive
def test_each_kind_of_block_counts_as_often_as_it_runs():
    def flops(scan):
        model = Built(lambda rngs: Repeating((4,) * 4, nnx.List, rngs))
        compute, mesh = research.ComputeConfig(scan=scan), research.MeshConfig(data=1)
        experiment = experiment_of(model, mesh=mesh, compute=compute)
        setup = RunSetup(experiment, mesh.build(), data_for_shapes(experiment))
        return matrix_flops(parse(setup.training.lower().compile().as_text()))

    assert flops(scan=True) == flops(scan=False)


@pytest.mark.exhaustive
def test_the_stages_of_our_transformer_read_a_teachers_probabilities():
    model, batch = TransformerConfig(layers=2, width=16, heads=2), token_batch()
    shape = *batch["targets"].shape, VOCABULARY
    batch["soft"] = jax.nn.softmax(jax.random.normal(jax.random.key(0), shape))
    result, expected = (step_of(run_step_of(model, mesh), batch) for mesh in ({"stage": 2}, {}))
    assert_same(result, expected.metrics["loss"], expected.gradients)
