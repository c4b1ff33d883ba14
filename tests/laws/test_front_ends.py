"""The law of front ends: the same model and settings have the same shardings and collectives in a
run and in `research.shard`. A test of losses passes even if every device does all the work."""

import math
import random
from collections import Counter
from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx

import research
from research.parallel.compiling.collectives import collectives
from research.parallel.spmd.fsdp import shardings_of
from research.parallel.spmd.layout import batch_sharding, path_text
from tests.own_models.axes import VOCABULARY, Built, experiment_of, run_step_of, token_batch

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
    single = run_step_of(Built(network), mesh, **settings)
    batch = jax.device_put(BATCH, batch_sharding(single.mesh, len(BATCH["inputs"])))
    update = single.jit(single.update, out_shardings=(shardings_of(single.abstract_state), None))
    with jax.set_mesh(single.mesh):
        step = update.lower(single.abstract_state, batch).compile()
    return shard_shapes(single.abstract_state.parameters), bytes_by_axis(step, single.mesh)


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


@pytest.mark.ci_cases("rules")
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


@pytest.mark.exhaustive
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
        "research.parallel.library.placing.frozen_weights.annotations_of",
        lambda tree: [None] * len(jax.tree.leaves(tree)),
    )
    run, library = in_a_run(*case), in_the_library(*case)
    with pytest.raises(AssertionError):
        assert_alike(run, library)


def all_to_alls_of_a_run(optimizer):
    """Returns the bytes of the messages that take matrices to their owners and back."""
    settings = {"mesh.data": 1, "mesh.fsdp": 2}
    model = Drawn(WIDTH, 2, has_attention=False, is_gated=False, is_tied=True, is_scanned=True)
    setup = research.prepare(experiment_of(model, optimizer=optimizer).replace(settings))
    with jax.set_mesh(setup.mesh):
        messages = collectives(setup.training.lower().compile().as_text(), setup.mesh.shape)
    return sum(message.total for message in messages if message.kind == "all-to-all")


def optax_muon(rate):
    dimensions = research.optimizers.matrix_dimensions
    return optax.contrib.muon(rate, muon_weight_dimension_numbers=dimensions)


@pytest.mark.parametrize("optimizer", [optax_muon, research.optimizers.Muon()], ids=["pass", "own"])
def test_a_run_sends_the_matrices_of_any_muon_to_their_owners_once(optimizer):
    of_shards = 4 * 2 * 2 * 4 * WIDTH**2 / 2  # float32, 2 layers of 2 matrices, on 2 devices
    # Half of a device's shard goes to the other device, and as much comes back.
    assert all_to_alls_of_a_run(optimizer) - all_to_alls_of_a_run(optax.adam) == of_shards


class Orthogonal(Network):
    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            basis, _ = jnp.linalg.qr(layer.down.kernel[...])
            x = x + layer.up(x) @ basis
        return self.head(x)


def test_a_decomposition_in_the_model_gets_no_owners():
    experiment = experiment_of(Built(Orthogonal), mesh=research.MeshConfig(data=1, fsdp=2))
    setup = research.prepare(experiment.replace({"sharding.zero": 1}))
    with jax.set_mesh(setup.mesh):
        messages = collectives(setup.training.lower().compile().as_text(), setup.mesh.shape)
    assert "all-to-all" not in {message.kind for message in messages}


class WithOurLayers(Network):
    """On a mesh, no proof follows the examples through the kernel of the lookup."""

    def __call__(self, tokens):
        x = research.layers.embed_tokens(self.embed.embedding, tokens, jnp.float32)
        return self.head(self.layers[0](x))


def test_a_model_with_our_layers_sends_its_gradients_once_for_all_microbatches():
    def sent(microbatches):
        experiment = experiment_of(Built(WithOurLayers), mesh=research.MeshConfig(data=2))
        setup = research.prepare(experiment.replace({"optimizer.microbatches": microbatches}))
        with jax.set_mesh(setup.mesh):
            return bytes_by_axis(setup.training.lower().compile(), setup.mesh).total()

    assert sent(4) == pytest.approx(sent(2), rel=0.01)


# Random models, with nothing stated but the plan --------------------------------------------------


@dataclass(frozen=True)
class Drawn:
    width: int
    depth: int
    has_attention: bool
    is_gated: bool
    is_tied: bool
    is_scanned: bool

    def build(self, specification, rngs):
        return DrawnNetwork(self, rngs)


class DrawnBlock(nnx.Module):
    def __init__(self, drawn, rngs):
        self.drawn = drawn
        self.norm = nnx.LayerNorm(drawn.width, rngs=rngs)
        if drawn.has_attention:
            self.attention = nnx.MultiHeadAttention(4, drawn.width, decode=False, rngs=rngs)
        if drawn.is_gated:
            self.gate = nnx.Linear(drawn.width, 4 * drawn.width, rngs=rngs)
        self.up = nnx.Linear(drawn.width, 4 * drawn.width, rngs=rngs)
        self.down = nnx.Linear(4 * drawn.width, drawn.width, rngs=rngs)

    def __call__(self, x):
        if self.drawn.has_attention:
            x = x + self.attention(x)
        normed = self.norm(x)
        hidden = nnx.gelu(self.up(normed))
        if self.drawn.is_gated:
            hidden = hidden * self.gate(normed)
        return x + self.down(hidden)


class DrawnNetwork(nnx.Module):
    def __init__(self, drawn, rngs):
        self.drawn = drawn
        self.embed = nnx.Embed(VOCABULARY, drawn.width, rngs=rngs)
        if drawn.is_scanned:
            keys = jax.random.split(rngs.params(), drawn.depth)
            self.layers = nnx.vmap(lambda key: DrawnBlock(drawn, nnx.Rngs(key)))(keys)
        else:
            self.layers = nnx.List([DrawnBlock(drawn, rngs) for _ in range(drawn.depth)])
        if not drawn.is_tied:
            self.head = nnx.Linear(drawn.width, VOCABULARY, rngs=rngs)

    def __call__(self, tokens):
        x = self.embed(tokens)
        if self.drawn.is_scanned:
            run = nnx.scan(lambda x, layer: layer(x), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
            x = run(x, self.layers)
        else:
            for layer in self.layers:
                x = layer(x)
        return self.embed.attend(x) if self.drawn.is_tied else self.head(x)


def drawn_case(seed):
    """Returns a model, and the options of `research.jit`."""
    draw = random.Random(seed)
    mesh = dict.fromkeys(draw.sample(["data", "fsdp", "tensor", "stage"], draw.choice([1, 2])), 2)
    has_attention, is_gated, is_tied, is_scanned = (draw.random() < 0.5 for _ in range(4))
    # Stages store a list of blocks otherwise in a run, which a test above measures.
    is_scanned |= "stage" in mesh
    model = Drawn(draw.choice([32, 64]), 4, has_attention, is_gated, is_tied, is_scanned)
    options = {
        "mesh": mesh,
        "microbatches": draw.choice([2, 4] if "stage" in mesh else [1, 2]),
        "remat": draw.choice([None, "full"]),
        "zero": draw.choice([1, 2, 3]) if "fsdp" in mesh else 3,
    }
    return model, options


def entries_on_a_device(weights):
    return sum(map(math.prod, shard_shapes(weights).values()))


def drawn_run(model, options):
    settings = {f"mesh.{axis}": size for axis, size in ({"data": 1} | options["mesh"]).items()}
    settings["optimizer.microbatches"] = options["microbatches"]
    settings["compute.remat"] = options["remat"]
    if options["zero"] < 3:
        settings["sharding.zero"] = options["zero"]
    optimizer = research.SGD(learning_rate=0.1, schedule="constant", clip=None)
    setup = research.prepare(experiment_of(model, optimizer=optimizer).replace(settings))
    with jax.set_mesh(setup.mesh):
        compiled = setup.training.lower().compile()
    weights = setup.training.engine.abstract_state.parameters
    return entries_on_a_device(weights), bytes_by_axis(compiled, setup.mesh)


def drawn_step(model, options):
    graph, weights = nnx.split(model.build(None, nnx.Rngs(0)))

    def loss(weights, batch):
        targets = jax.nn.one_hot(batch["targets"], VOCABULARY)
        logits = nnx.merge(graph, weights)(batch["inputs"])
        return optax.softmax_cross_entropy(logits, targets).mean()

    @research.jit(**options)
    def step(weights, batch):
        value, gradients = research.value_and_grad(loss)(weights, batch)
        return jax.tree.map(lambda w, g: w - 0.1 * g, weights, gradients), value

    placed = step.init(lambda: weights, BATCH)
    mesh = jax.tree.leaves(placed)[0].sharding.mesh
    batch = jax.device_put(BATCH, batch_sharding(mesh, len(BATCH["inputs"])))
    compiled = step.lower(placed, batch).compile()
    return entries_on_a_device(nnx.to_pure_dict(placed)), bytes_by_axis(compiled, mesh)


@pytest.mark.exhaustive
@pytest.mark.fuzz(seeds=[0])
def test_a_run_and_a_step_shard_a_random_model_alike(seed):
    case = drawn_case(seed)
    assert_alike(drawn_run(*case), drawn_step(*case))
