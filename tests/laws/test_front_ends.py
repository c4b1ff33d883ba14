"""The law of front ends: the same model and settings have the same shardings and collectives in a
run and in `research.shard`. A test of losses passes even if every device does all the work."""

import math
from collections import Counter
from functools import partial

import jax
import optax
import pytest
from flax import nnx

import research
from research.learner.placed_model import shardings_of
from research.parallel.compiling.collectives import collectives
from research.parallel.spmd.layout import batch_sharding, path_text
from tests.own_models.axes import VOCABULARY, Built, learner_of, token_batch

WIDTH = 32
BATCH = token_batch()


class Block(nnx.Module):
    def __init__(self, rngs, is_annotated):
        def linear(inputs, outputs, names):
            init = nnx.initializers.lecun_normal()
            if is_annotated:
                init = nnx.with_partitioning(init, names, eager_sharding=False)
            return nnx.Linear(inputs, outputs, use_bias=False, kernel_init=init, rngs=rngs)

        self.up = linear(WIDTH, 4 * WIDTH, ("model", None))  # derived rules take the columns
        self.down = linear(4 * WIDTH, WIDTH, (None, "model"))

    def __call__(self, x):
        return x + self.down(nnx.gelu(self.up(x)))


class Network(nnx.Module):
    def __init__(self, rngs, is_annotated=False):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.layers = nnx.List([Block(rngs, is_annotated) for _ in range(2)])
        self.head = nnx.Linear(WIDTH, VOCABULARY, use_bias=False, rngs=rngs)

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


class Scanned(Network):
    """The same network, with its blocks in stacks."""

    def __init__(self, rngs):
        super().__init__(rngs)
        keys = jax.random.split(rngs.params(), 4)
        self.layers = nnx.vmap(lambda key: Block(nnx.Rngs(key), is_annotated=False))(keys)

    def __call__(self, tokens):
        run = nnx.scan(lambda x, layer: layer(x), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        return self.head(run(self.embed(tokens), self.layers))


ANNOTATED = partial(Network, is_annotated=True)


def shard_shapes(weights):
    """Returns the shape of a device's shard of each weight."""
    leaves = jax.tree.leaves_with_path(weights)
    return {path_text(path): leaf.sharding.shard_shape(leaf.shape) for path, leaf in leaves}


def bytes_by_axis(compiled, mesh):
    sent = Counter()
    for collective in collectives(compiled.as_text(), mesh.shape):
        sent[collective.axes] += collective.total
    return sent


def in_a_run(network, mesh, settings):
    learner = learner_of(Built(network), mesh, **settings)
    batch = jax.device_put(BATCH, batch_sharding(learner.mesh, len(BATCH["inputs"])))
    update = learner.jit(learner.update, out_shardings=(shardings_of(learner.abstract_state), None))
    with jax.set_mesh(learner.mesh):
        step = update.lower(learner.abstract_state, batch).compile()
    return shard_shapes(learner.abstract_state.parameters), bytes_by_axis(step, learner.mesh)


def in_the_library(network, mesh, settings):
    graph, weights = nnx.split(network(nnx.Rngs(0)))

    def loss(weights, batch):
        logits = nnx.merge(graph, weights)(batch["inputs"])
        # As in a run's loss. With a gather of the targets, XLA shards the activations otherwise.
        targets = jax.nn.one_hot(batch["targets"], VOCABULARY)
        return optax.softmax_cross_entropy(logits, targets).mean()

    def update(weights, batch):
        value, gradients = sharded.value_and_grad(weights, batch)
        return jax.tree.map(lambda w, g: w - 0.1 * g, weights, gradients), value

    sharded = research.shard(loss, weights, BATCH, mesh=mesh, **settings)
    weights = sharded.place(weights)
    step = (
        sharded.jit(update).lower(weights, jax.device_put(BATCH, sharded.batch_sharding)).compile()
    )
    return shard_shapes(nnx.to_pure_dict(weights)), bytes_by_axis(step, sharded.mesh)


def assert_alike(run, library):
    (run_shards, run_bytes), (shards, sent) = run, library
    assert shards == run_shards
    # A run also adds up its count of targets and two norms, which are a few scalars.
    for axes in {*sent, *run_bytes}:
        assert sent[axes] == pytest.approx(run_bytes[axes], rel=0.01, abs=64), axes


RULES = {"rules": {"up.kernel": (None, "model"), "down.kernel": ("model", None)}}

STAGES = {"blocks": "layers", "microbatches": 2}


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("network", "mesh", "settings"),
    [
        (ANNOTATED, {"fsdp": 2, "tensor": 2}, {}),
        (Network, {"data": 2, "tensor": 2}, RULES),
        (Scanned, {"fsdp": 2, "stage": 2}, STAGES),
        exhaustive(Network, {"fsdp": 4}, {}),
        exhaustive(Network, {"data": 2, "context": 2}, {}),
        exhaustive(Network, {"data": 2, "fsdp": 2}, {"zero": 1}),
        exhaustive(Scanned, {"tensor": 2, "stage": 2}, STAGES | RULES),
        exhaustive(Scanned, {"fsdp": 2, "stage": 2}, STAGES | {"zero": 1}),
    ],
    ids=[
        "annotations",
        "rules",
        "stages",
        "fsdp",
        "context",
        "zero-1",
        "stages-tensor",
        "stages-zero-1",
    ],
)
def test_both_front_ends_have_the_same_shardings_and_collectives(network, mesh, settings):
    case = network, mesh, settings
    assert_alike(in_a_run(*case), in_the_library(*case))


@pytest.mark.parametrize(
    ("network", "schedule"), [(Scanned, "interleaved"), exhaustive(Network, "1f1b")]
)
def test_blocks_that_a_run_rearranges_cost_the_library_one_exchange(network, schedule):
    """A run stores each layer on the stage that computes it. `shard` keeps the user's tree."""
    case = network, {"stage": 2}, STAGES | {"schedule": schedule}
    run_shards, run_bytes = in_a_run(*case)
    shards, sent = in_the_library(*case)
    assert sum(map(math.prod, shards.values())) == sum(map(math.prod, run_shards.values()))

    # A device sends half of its float32 shards of the blocks, and as much for their gradients.
    exchange = 4 * sum(math.prod(shape) for name, shape in shards.items() if "layers" in name)
    assert sent.keys() == run_bytes.keys()
    assert sent["stage",] == pytest.approx(run_bytes["stage",] + exchange, abs=64)


def test_the_law_catches_a_front_end_that_ignores_annotations(monkeypatch):
    case = ANNOTATED, {"data": 2, "tensor": 2}, {}
    monkeypatch.setattr(
        "research.parallel.library.frozen_weights.annotations_of",
        lambda tree: [None] * len(jax.tree.leaves(tree)),
    )
    run, library = in_a_run(*case), in_the_library(*case)
    with pytest.raises(AssertionError):
        assert_alike(run, library)
