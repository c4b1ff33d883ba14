"""A model that is written for explicit sharding computes on every mesh what it does without."""

from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax.sharding import PartitionSpec as P
from jax.sharding import reshard

import research
from research.algorithms import DiLoCo
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    specs,
    step_of,
    token_batch,
)

WIDTH, HIDDEN = 8, 12  # no other array has the size HIDDEN
BOTH = {"fsdp": 2, "tensor": 2}


class Block(nnx.Module):
    def __init__(self, spec, rngs):
        self.spec = spec
        columns, rows = spec("batch", "wide"), spec("wide", "batch")
        self.up = nnx.Linear(WIDTH, HIDDEN, kernel_metadata={"out_sharding": columns}, rngs=rngs)
        initialize = jax.nn.initializers.lecun_normal()
        self.down = nnx.Param(initialize(rngs.params(), (HIDDEN, WIDTH), out_sharding=rows))

    def __call__(self, x):
        hidden = jnp.tanh(self.up(x, out_sharding=self.spec("batch", None, "wide")) / 2.0)
        positions = jnp.arange(x.shape[1])[None]  # the same in every block and microbatch
        positions = reshard(positions, P()) if self.spec.batch else positions
        hidden *= jnp.cos(positions)[..., None]
        return x + jnp.dot(hidden, self.down[...], out_sharding=self.spec("batch", None, None))


@dataclass(frozen=True)
class Spec:
    """The model's own names of mesh axes (None: it has no sharding)."""

    batch: str | None = None
    wide: str | None = None

    def __call__(self, *roles):
        return self.batch and P(*(role and getattr(self, role) for role in roles))


class Decoder(nnx.Module):
    def __init__(self, spec, rngs, dropout=0.0):
        self.spec, table = spec, {"out_sharding": spec("wide", "batch")}
        self.embed = nnx.Embed(VOCABULARY, WIDTH, embedding_metadata=table, rngs=rngs)
        self.blocks = nnx.List([Block(spec, rngs) for _ in range(2)])
        self.dropout = nnx.Dropout(dropout, rngs=rngs)

    def __call__(self, tokens):
        whole = self.spec("batch", None, None)
        x = self.dropout(self.embed(tokens, out_sharding=whole))
        for block in self.blocks:
            x = block(x)
        x = reshard(x, whole) if whole else x
        return self.embed.attend(x, out_sharding=self.spec("batch", None, "wide"))


@dataclass(frozen=True)
class Model:
    batch: str | None = "fsdp"
    wide: str | None = "tp"
    dropout: float = 0.0

    def build(self, specification, rngs):
        return Decoder(Spec(self.batch, self.wide), rngs, self.dropout)


def assert_as_without(single, blocks=None):
    batch = token_batch()
    result = step_of(single, batch, evaluates=True)
    loss, gradients = in_plain_flax(Decoder(Spec(), nnx.Rngs(0)), result.parameters, batch, blocks)
    assert_same(result, loss, gradients)
    np.testing.assert_allclose(result.evaluated, loss, rtol=1e-5)


slow = pytest.mark.exhaustive


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "mesh", "axes"),
    [
        (Model(), BOTH, {}),
        (Model("X", "Y"), {"data": 2} | BOTH, {"X": "fsdp", "Y": "tensor"}),
        pytest.param(Model(), {}, {}, marks=slow),
        pytest.param(Model("data", "model"), {"data": 2, "tensor": 2}, {}, marks=slow),
        pytest.param(Model("X", "tensor"), BOTH, {}, marks=slow),
    ],
)
def test_the_gradients_are_those_of_one_device(model, mesh, axes):
    assert_as_without(run_step_of(model, mesh, axes=axes))


@pytest.mark.exhaustive
@pytest.mark.parametrize("stages", [pytest.param(1, marks=slow), 2])
def test_its_blocks_can_be_stacked_and_staged(stages):
    mesh = {"stage": stages} | BOTH
    assert_as_without(run_step_of(Model(), mesh, "gpipe", blocks="blocks"), ("blocks",))


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", [{"data": 2}, pytest.param(BOTH, marks=slow)])
def test_it_may_name_data_which_is_manual_in_a_pipeline(mesh):
    single = run_step_of(Model("data"), {"stage": 2} | mesh, "1f1b", blocks="blocks")
    assert_as_without(single, ("blocks",))


def test_parameters_are_split_as_the_model_states():
    single = run_step_of(Model(), BOTH)
    assert specs(single)["blocks.0.up.kernel"] == ("fsdp", "tensor")
    assert specs(single)["blocks.0.down"] == ("tensor", "fsdp")  # from its initializer


def test_an_initializer_that_reshards_only_if_there_is_a_mesh_annotates_its_parameter():
    def make(rngs):
        layer = nnx.Embed(VOCABULARY, VOCABULARY, rngs=rngs)
        if not jax.sharding.get_abstract_mesh().empty:
            layer.embedding = nnx.Param(reshard(layer.embedding[...], P(None, "tp")))
        return layer

    assert specs(run_step_of(Built(make), {"tensor": 2})) == {"embedding": (None, "tensor")}


class Heads(linen.Module):
    annotate: object
    is_explicit: bool = False

    @linen.compact
    def __call__(self, tokens):
        initialize = self.annotate(linen.initializers.lecun_normal(), (None, "heads", None))
        x = linen.DenseGeneral((2, VOCABULARY), kernel_init=initialize)(jnp.eye(VOCABULARY)[tokens])
        return (reshard(x, P("fsdp", None, "tp")) if self.is_explicit else x).sum(axis=2)


@pytest.mark.slow_cases("module0")
@pytest.mark.parametrize(
    "module", [Heads(linen.with_partitioning), Heads(linen.with_logical_partitioning)]
)
def test_linens_dense_general_has_a_name_for_each_dimension(module):
    single = run_step_of(Built(lambda rngs: module), {"tensor": 2})
    assert specs(single)["DenseGeneral_0.kernel"] == (None, "tensor", None)
    assert np.isfinite(step_of(single, token_batch()).metrics["loss"])


# Whole runs ---------------------------------------------------------------------------------------


def objective(model, batch, context):
    noise = jax.random.normal(context.rngs.noise(), batch["targets"].shape) * context.training
    losses = optax.softmax_cross_entropy_with_integer_labels(
        model(batch["inputs"]), batch["targets"]
    )
    return (losses * (1 + 0.1 * noise) / (1 + context.step)).sum(), losses.size, {}


def trained(folder, model, mesh, steps=2, **parts):
    data = token_batch(40)
    experiment = research.Experiment(
        model=model,
        data=research.ArraysConfig(train=(data["inputs"], data["targets"]), batch=16),
        mesh=research.MeshConfig(**{"data": 1} | mesh),
        run=research.RunConfig(str(folder), steps=steps, log_every=1, tensorboard=False),
        optimizer=research.SGD(learning_rate=0.1, schedule="constant", microbatches=2),
    )
    return research.train(replace(experiment, **parts))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "mesh", "parts"),
    [
        # With a plain `nnx.Embed`, XLA's partitioner used to end the process on this mesh.
        (Model(), {"replica": 2} | BOTH, {"algorithm": DiLoCo(period=2)}),
        (Model("data"), {"data": 4, "tensor": 2}, {}),  # microbatches make our `data` manual
        pytest.param(Model(), {"data": 2} | BOTH, {}, marks=slow),
        pytest.param(
            Model(dropout=0.2),
            {"fsdp": 4, "tensor": 2},
            {"objective": objective, "independent_examples": True},
            id="objective",
        ),
    ],
)
def test_a_run_resumes_and_loads_like_one_without_sharding(model, mesh, parts, tmp_path):
    plain = replace(model, batch=None)
    rules = research.ShardingConfig({"embedding": ("tensor", "fsdp")})
    expected = research.load(trained(tmp_path / "plain", plain, mesh, 3, sharding=rules, **parts))
    folder = trained(tmp_path / "explicit", model, mesh, **parts)
    run, tokens = research.load(research.resume(folder, steps=3)), token_batch(3)["inputs"]
    np.testing.assert_allclose(run.metrics["loss"], expected.metrics["loss"], rtol=1e-5)
    np.testing.assert_allclose(run.model(tokens), expected.model(tokens), atol=1e-5)
    with jax.set_mesh(jax.make_mesh((1, 2), (model.batch, "tp"), devices=jax.devices()[:2])):
        logits = run.module(jnp.asarray(tokens))
    np.testing.assert_allclose(logits, expected.model(tokens), atol=1e-5)


class Pooling(nnx.Module):
    def __init__(self, rngs):
        self.stem = nnx.Conv(1, 2, (3, 3), rngs=rngs)
        self.mix = nnx.Conv(2, 2, (3, 3), rngs=rngs)

    def __call__(self, images):
        images = jax.sharding.reshard(images, jax.P("data", "context"))
        features = nnx.max_pool(self.stem(images), (5, 5), (1, 1), "SAME")
        return (self.mix(features) ** 2).mean(axis=(1, 2))


@dataclass(frozen=True)
class PoolingConfig:
    def build(self, specification, rngs):
        return Pooling(rngs)


def test_overlapping_pooling_of_explicitly_split_rows_has_the_gradient_of_one_device():
    images = np.random.default_rng(0).normal(size=(8, 16, 16, 1)).astype(np.float32)
    data = research.ArraysConfig(train=(images, np.arange(8) % 2), validation=0.5, batch=4)
    experiment = research.Experiment(PoolingConfig(), data)
    meshes = {"data": 2, "context": 2}, {"data": 1}
    split, whole = (research.Stepper(experiment, mesh=mesh).gradients() for mesh in meshes)
    for name, expected in whole.items():
        np.testing.assert_allclose(split[name], expected, rtol=1e-4, atol=1e-6)  # float32 sums
