"""The blocks of current language models run on stages as they do on one device, without an edit."""

from dataclasses import dataclass, replace
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import research
from research.errors import UserError
from research.parallel.kernels.grouped_matmul import MOSAIC_GPU, multiply
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.pipelines.cutting import cut
from research.parallel.pipelines.graph import LayerGraph, layer_scope
from research.run_folder.storage.saving.checkpoints import Checkpoints
from tests.own_models.axes import VOCABULARY, Built, assert_same, run_step_of, step_of, token_batch

WIDTH = 8


class Block(nnx.Module):
    """Local or global attention with a stored number, dropout, and a cache that may be None."""

    def __init__(self, number, window, rngs):
        self.number, self.window = number, window
        self.weight = nnx.Param(jnp.ones(WIDTH))
        self.value = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        self.dropout = nnx.Dropout(0.2)

    def __call__(self, x, positions, cache, mask, rngs):
        if self.window:
            mask = mask & (positions[:, :, None] - positions[:, None] < self.window)
        values = self.value(x * self.weight[...])
        if cache is not None:
            cache.set_value(cache[...] + values)
            values = cache[...]
        scores = jnp.where(mask, x @ x.swapaxes(1, 2) / (1 + self.number), -1e9)
        return cache, x + self.dropout(nnx.relu(nnx.softmax(scores) @ values), rngs=rngs)


class Decoder(nnx.Module):
    def __init__(self, rngs, windows=(3, None, 3, None), has_caches=False):
        self.embed, self.has_caches = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs), has_caches
        self.layers = nnx.List([Block(i, window, rngs) for i, window in enumerate(windows)])

    def __call__(self, tokens, rngs):
        x, positions, caches = self.embed(tokens), jnp.cumsum(tokens > 0, axis=1), []
        mask = positions[:, :, None] >= positions[:, None]
        for number, layer in enumerate(self.layers):
            cache = nnx.Cache(jnp.full(x.shape, 0.1 * number)) if self.has_caches else None
            cache, x = layer(x, positions, cache, mask, rngs=rngs)
            caches.append(cache)
        return self.embed.attend(x)


class Recurrence(nn.Module):
    @nn.compact
    def __call__(self, x):  # [sequence, width]
        mixed = (jnp.cumsum(jnp.exp(1j * nn.Dense(WIDTH)(x)), axis=0) ** 2).real / 8
        return x + nn.Dropout(0.2, deterministic=False)(jnp.tanh(mixed))


class OfOneSequence(nn.Module):
    def setup(self):
        self.embed = nn.Embed(VOCABULARY, WIDTH)
        self.layers = [Recurrence() for _ in range(4)]

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.embed.attend(x)


Batched = nn.vmap(
    OfOneSequence, variable_axes={"params": None}, split_rngs={"params": False, "dropout": True}
)

STYLES = {
    "alternating": Decoder,
    "caches": lambda rngs: Decoder(rngs, has_caches=True),
    "uneven pattern": lambda rngs: Decoder(rngs, (3, 3, 3, None)),
    "linen under vmap": lambda rngs: Batched(),
}


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("style", "mesh", "schedule"),
    [
        ("caches", {"data": 2}, "1f1b"),
        ("linen under vmap", {}, "gpipe"),
        exhaustive("uneven pattern", {}, "1f1b"),
        exhaustive("uneven pattern", {"fsdp": 2}, "gpipe"),
        exhaustive("alternating", {"fsdp": 2}, "interleaved"),
    ],
    ids=str,
)
def test_loss_and_gradients_with_dropout_are_those_without_named_blocks(style, mesh, schedule):
    model, batch = Built(STYLES[style]), token_batch()
    staged = run_step_of(model, {"stage": 2} | mesh, schedule, blocks="layers")
    result, expected = step_of(staged, batch), step_of(run_step_of(model), batch)
    assert_same(result, expected.metrics["loss"], staged.built.stack.stacked(expected.gradients))


@pytest.mark.exhaustive
def test_a_part_of_a_list_is_staged_if_the_other_blocks_differ():
    def make(rngs):
        model = Decoder(rngs, (3, None, 3, None))
        model.layers[0].value = nnx.Linear(WIDTH, WIDTH, use_bias=False, rngs=rngs)
        return model

    with pytest.raises(UserError, match=r"name only equal ones, as in layers\[1:\]"):
        run_step_of(Built(make), {"stage": 2}, blocks="layers")
    staged, batch = run_step_of(Built(make), {"stage": 2}, blocks="layers[1:-1]"), token_batch()
    result, expected = step_of(staged, batch), step_of(run_step_of(Built(make)), batch)
    assert_same(result, expected.metrics["loss"], staged.built.stack.stacked(expected.gradients))


def test_layers_are_of_one_kind_unless_their_operations_or_derivatives_differ():
    def with_slope(slope):
        function = jax.custom_jvp(lambda x: x)
        function.defjvps(lambda tangent, *_: slope * tangent)
        return function

    def function(layers, others):
        x, _ = others
        for number, (w, slope) in enumerate(zip(layers, (1, 1, 2, 1, 1), strict=True)):
            with layer_scope(number):
                x = with_slope(slope)(nnx.relu(x @ w) / (1 + number))
                x = jnp.tanh(x) if number == 3 else x
        return x.sum()

    program = cut(
        LayerGraph(function, jnp.eye(2), 5, False, others := (jnp.ones((3, 2)), ())),
        others,
        "layers",
    )
    assert program.kinds.tolist() == [0, 0, 2, 3, 0]
    assert program.shapes == [(3, 2)]


def kinds_of(*functions):
    """Returns the kinds of layers that each call `function(x, w)` on arrays of 128 × 128."""

    def function(layers, others):
        x, _ = others
        for number, (w, layer) in enumerate(zip(layers, functions, strict=True)):
            with layer_scope(number):
                x = layer(x, w)
        return x.sum()

    w = jnp.eye(128, dtype=jnp.bfloat16)
    return cut(
        LayerGraph(function, w, len(functions), False, (w, ())), (w, ()), "layers"
    ).kinds.tolist()


def test_kernels_of_pallas_are_of_one_kind_unless_their_bodies_or_index_maps_differ():
    from jax.experimental import pallas

    def layer(factor, order):
        def kernel(x, w, y):
            y[...] = factor * x[...] + w[...]

        plain = pallas.BlockSpec((64, 128), lambda i: (i, 0))
        first = pallas.BlockSpec((64, 128), lambda i: ((i + order) % 2, 0))
        shape = jax.ShapeDtypeStruct((128, 128), jnp.bfloat16)
        return pallas.pallas_call(
            kernel, shape, grid=(2,), in_specs=[first, plain], out_specs=plain, interpret=True
        )

    assert kinds_of(layer(2, 0), layer(2, 0), layer(3, 0), layer(2, 1)) == [0, 0, 2, 3]


def test_grouped_matmuls_of_mosaic_are_of_one_kind_unless_they_differ():
    def layer(function, *options):
        return lambda x, w: function(x, jnp.stack([w, w]), jnp.array([64, 64]), *options)

    with_gradient = layer(partial(multiply, MOSAIC_GPU))
    plain, transposed = (layer(MOSAIC_GPU.matmul, each) for each in (False, True))
    assert kinds_of(with_gradient, with_gradient, plain, transposed, plain) == [0, 0, 2, 3, 2]


def test_layers_with_different_batching_rules_are_of_different_kinds():
    def with_rule(factor):
        layer = jax.custom_batching.custom_vmap(jnp.matmul)
        layer.def_vmap(lambda size, is_batched, x, w: (factor * x @ w, True))
        return layer

    first = with_rule(1)
    assert kinds_of(first, first, with_rule(2)) == [0, 0, 2]


@dataclass(frozen=True)
class DecoderConfig:
    def build(self, specification, rngs):
        return Decoder(rngs, (3, None))


def next_tokens(model, batch, context):
    logits = model(batch["inputs"], context.rngs)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.sum(), losses.size, {}


@pytest.mark.exhaustive
def test_stages_are_added_and_removed_on_resume(tmp_path):
    arrays = token_batch(32)
    plain = research.Experiment(
        model=DecoderConfig(),
        data=research.ArraysConfig(train=(arrays["inputs"], arrays["targets"]), batch=16),
        objective=next_tokens,
        independent_examples=True,
        # The weight decay must spare the vector `weight`, also when the state stacks it.
        optimizer=research.AdamW(
            0.05, schedule="constant", warmup_steps=0, weight_decay=1.0, microbatches=2
        ),
    )
    staged = replace(
        plain, mesh=research.MeshConfig(stage=2), pipeline=research.PipelineConfig(blocks="layers")
    )

    def at(experiment, name, steps):
        run = research.RunConfig(str(tmp_path / name), steps=steps, log_every=1, tensorboard=False)
        return replace(experiment, run=run)

    def resumed(experiment, steps):
        parts = {"mesh": experiment.mesh, "pipeline": experiment.pipeline}
        return research.resume(path, lambda e: replace(e, run=replace(e.run, steps=steps), **parts))

    expected, path = research.train(at(plain, "plain", 4)), research.train(at(plain, "changed", 1))
    module = research.load(resumed(staged, 2)).module
    assert type(module.layers) is nnx.List
    assert [(block.number, block.window) for block in module.layers] == [(0, 3), (1, None)]
    assert module.layers[1].value.kernel.shape == (WIDTH, WIDTH)
    losses = [research.load(run).metrics["loss"] for run in (resumed(plain, 4), expected)]
    np.testing.assert_allclose(*losses, rtol=1e-5)  # sums in another order


@pytest.mark.parametrize("replicas", [(), (2,)])
@pytest.mark.parametrize("name", ["Block_{}", "Block.{}", "Block.layers.{}"])
def test_a_checkpoint_finds_the_layers_among_dimensions_of_one_size(tmp_path, name, replicas):
    whole = jax.NamedSharding(research.MeshConfig().build(), jax.P())
    stack = np.arange(16 if replicas else 8, dtype=np.float32).reshape(*replicas, 2, 2, 2)

    def tree(arrays):
        flat = {(*key.split("."), "kernel"): array for key, array in arrays.items()}
        return jax.device_put(nnx.traversals.unflatten_mapping(flat), whole)

    listed = tree({name.format(i): stack.take(i, len(replicas)) for i in range(2)})
    paths = [f"{name.format(i)}.kernel" for i in range(2)]
    model = {path: Parameter(paths=(path,), shape=(2, 2)) for path in paths}.copy
    checkpoints = Checkpoints(tmp_path)
    states = [{"parameters": each} for each in (listed, tree({"Block": stack}))]
    for step, (saved, wanted) in enumerate([states, states[::-1]]):
        checkpoints.save(step, saved)
        checkpoints.wait()
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=whole), wanted
        )
        restored = checkpoints.restore(shapes, only=step, model=model)[1]
        jax.tree.map(np.testing.assert_array_equal, restored, wanted)
    checkpoints.close()
