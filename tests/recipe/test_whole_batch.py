"""A run's loss or objective has the results of one device on microbatches and stages."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.hosts.group.log import forget_printed
from research.models import TransformerConfig
from tests.own_models.axes import Built, experiment_of, token_batch
from tests.own_models.test_pipelines import exhaustive
from tests.own_models.test_unequal_blocks import Network

EQUAL = Built(lambda rngs: Network((32,) * 4, nnx.List, rngs))
UNEQUAL = Built(lambda rngs: Network((16, 20, 24, 28), nnx.List, rngs))
OURS = TransformerConfig(layers=2, width=16, heads=2)


def hardest(outputs, batch, weights):
    losses = optax.softmax_cross_entropy_with_integer_labels(outputs, batch["targets"]).mean(1)
    return jax.lax.top_k(weights * losses, 8)[0].sum(), 8, {}


def contrastive(model, batch, context):
    left, right = (model(batch[name]).mean(1) for name in ("inputs", "targets"))
    losses = -jnp.diagonal(jax.nn.log_softmax(left @ right.T))
    penalty = optax.tree.norm(nnx.state(model, nnx.Param), squared=True) / 100
    return losses.sum() + penalty, len(losses), {}


def noisy(model, batch, context):
    outputs = model(batch["inputs"])
    errors = outputs - jax.random.normal(context.rngs.noise(), outputs.shape)
    return (errors**2).sum(), errors.size, {}


TURNS = research.Turn(contrastive, "layers"), research.Turn(noisy, "embed")


def after_a_step(experiment):
    stepper = research.Stepper(experiment)
    return stepper.step(token_batch())["loss"], stepper.parameters()


def assert_same_step(divided, whole):
    pairs = zip(*(jax.tree.leaves(after_a_step(each)) for each in (divided, whole)), strict=True)
    for actual, expected in pairs:
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-5)  # rounding of float32


@pytest.mark.ci_cases("model0-loss0-settings0")
@pytest.mark.parametrize(
    ("model", "loss", "settings"),
    [
        (EQUAL, {"loss": hardest}, {"mesh.data": 2}),
        (EQUAL, {"objective": contrastive}, {"mesh.stage": 2, "pipeline.schedule": "zb-v"}),
        (UNEQUAL, {"objective": noisy}, {"mesh.stage": 2, "mesh.fsdp": 2}),
        exhaustive(EQUAL, {"objective": TURNS}, {"compute.remat": "full"}),
        exhaustive(UNEQUAL, {"loss": hardest}, {"compute.remat": "full", "mesh.fsdp": 2}),
        exhaustive(UNEQUAL, {}, {"mesh.stage": 2, "mesh.fsdp": 2, "sharding.zero": 1}),
        exhaustive(OURS, {"loss": hardest}, {"mesh.stage": 2, "mesh.fsdp": 2}),
        exhaustive(OURS, {"objective": contrastive}, {"mesh.fsdp": 2, "sharding.zero": 2}),
    ],
)
def test_microbatches_change_no_loss(model, loss, settings, capsys):
    forget_printed()
    optimizer = research.SGD(learning_rate=0.5, warmup_steps=0)
    whole = experiment_of(model, optimizer=optimizer, mesh=research.MeshConfig(data=1), **loss)
    divided = whole.replace({"optimizer.microbatches": 4} | settings)
    assert_same_step(divided, whole)
    assert "microbatch" not in capsys.readouterr().err


@pytest.mark.exhaustive
def test_a_statement_of_dependence_keeps_the_loss_of_the_whole_batch():
    stated = {"objective": contrastive, "independent_examples": False}
    experiment = experiment_of(EQUAL, mesh=research.MeshConfig(data=1), **stated)
    stepper = research.Stepper(experiment.replace({"optimizer.microbatches": 4}))
    total, count, _ = nnx.jit(contrastive)(jax.device_get(stepper.module), token_batch(), None)
    expected = pytest.approx(float(total / count), rel=1e-5)  # rounding of float32
    assert stepper.step(token_batch())["loss"] == expected


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(256, 8, rngs=rngs)
        self.layers = nnx.List(
            nnx.Sequential(nnx.BatchNorm(8, momentum=0.0, rngs=rngs), nnx.Linear(8, 8, rngs=rngs))
            for _ in range(2)
        )

    def __call__(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = jnp.tanh(layer(x))
        return x


def largest(outputs, batch, weights=1):
    return jax.lax.top_k(weights * outputs[:, 0, 0], 5)[0].sum(), 5, {}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        {"mesh.data": 2},
        {"optimizer.microbatches": 4},  # each has fewer rows than the loss takes
        exhaustive({"mesh.stage": 2}),
        exhaustive({"mesh.stage": 2, "optimizer.microbatches": 4}),
        exhaustive({"mesh.stage": 2, "pipeline.blocks": "*"}),
        exhaustive({"mesh.fsdp": 2, "compute.remat": "full"}),
    ],
)
def test_batch_norm_sees_a_microbatch_and_the_loss_after_it_the_whole_batch(settings):
    optimizer = research.SGD(learning_rate=1.0, schedule="constant", clip=None, microbatches=2)
    mesh = research.MeshConfig(data=1)
    experiment = experiment_of(Built(Normalized), optimizer=optimizer, mesh=mesh, loss=largest)
    experiment = experiment.replace(settings, warmup_steps=0, independent_examples=True)
    stepper = research.Stepper(experiment)
    module = jax.device_get(stepper.module)
    module.train()
    tokens = token_batch()["inputs"]
    table = module.embed.embedding[...]
    parts = settings.get("optimizer.microbatches", 2)

    def plain(module):
        outputs = [module(tokens[part::parts]) for part in range(parts)]
        return largest(jnp.concatenate(outputs), {})[0] / 5

    loss, gradient = nnx.jit(nnx.value_and_grad(plain))(module)
    assert stepper.step(token_batch())["loss"] == pytest.approx(float(loss), rel=1e-5)
    after = stepper.module
    change = table - after.embed.embedding[...]
    np.testing.assert_allclose(change, gradient.embed.embedding[...], atol=1e-5)
    statistics = after.layers[0].layers[0]
    np.testing.assert_allclose(statistics.mean[...], table[tokens].mean((0, 1)), atol=1e-6)
    np.testing.assert_allclose(statistics.var[...], table[tokens].var((0, 1)), atol=1e-6)


@jax.custom_vjp
def with_clipped_gradient(weight):
    return weight


with_clipped_gradient.defvjp(lambda w: (w, None), lambda _, g: (jnp.clip(g, -0.05, 0.05),))


def with_capacity(layer, x):
    is_chosen = x[..., :1] > 0
    return layer.linear(x) * (jnp.cumsum(is_chosen, axis=0) <= len(x) // 4)


def with_balance(layer, x):
    gates = jax.nn.softmax(layer.linear(x))
    return gates + jnp.square(gates.mean((0, 1))).sum()


MIXING = {
    "BatchNorm": lambda layer, x: layer.linear(layer.norm(x)),
    "statistics that it reads": lambda layer, x: layer.linear(layer.norm(x) + layer.norm.mean[...]),
    "capacity": with_capacity,
    "balance": with_balance,
    "clipped gradient": lambda layer, x: x @ with_clipped_gradient(layer.linear.kernel[...]),
}


class Mixes(nnx.Module):
    def __init__(self, rngs, kind):
        if kind in ("BatchNorm", "statistics that it reads"):
            self.norm = nnx.BatchNorm(8, momentum=0.5, rngs=rngs)
        self.linear = nnx.Linear(8, 8, rngs=rngs)
        self.kind = kind

    def __call__(self, x):
        return x + jnp.tanh(MIXING[self.kind](self, x))


def mixing_network(rngs, kind):
    blocks = nnx.Sequential(Mixes(rngs, kind), Mixes(rngs, kind))
    return nnx.Sequential(nnx.Embed(256, 8, rngs=rngs), blocks, nnx.Linear(8, 256, rngs=rngs))


@pytest.mark.ci_cases("{'data': 2}-BatchNorm", "{'data': 2}-clipped gradient")
@pytest.mark.parametrize("kind", MIXING)
@pytest.mark.parametrize("mesh", [{"data": 2}, exhaustive({"data": 1, "stage": 2})], ids=str)
def test_layers_that_mix_examples_have_the_results_of_one_device(kind, mesh):
    def state_after_a_step(experiment):
        stepper = research.Stepper(experiment)
        stepper.step(token_batch())
        return jax.tree.leaves(nnx.state(stepper.module))

    optimizer = research.SGD(learning_rate=0.5, warmup_steps=0, clip=None)
    model = Built(lambda rngs: mixing_network(rngs, kind))
    whole = experiment_of(model, optimizer=optimizer, mesh=research.MeshConfig(data=1))
    divided = whole.replace({"optimizer.microbatches": 4, "mesh": research.MeshConfig(**mesh)})
    for actual, expected in zip(*map(state_after_a_step, (divided, whole)), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-6)  # rounding of float32


def test_a_loss_by_microbatch_compares_only_its_examples():
    mesh = research.MeshConfig(data=1)
    experiment = experiment_of(EQUAL, loss=hardest, mesh=mesh, loss_by_microbatch=True)
    loss, _ = after_a_step(experiment.replace({"optimizer.microbatches": 2}))
    # The 8 hardest examples of a microbatch of 8 are all of them.
    assert loss == pytest.approx(after_a_step(experiment_of(EQUAL, mesh=mesh))[0], rel=1e-5)


def with_threshold(model, batch, context):
    x = model.layers[0](model.embed(batch["inputs"]))
    fifth_largest = jax.lax.top_k(x[:, 0, 0], 5)[0][-1]
    return largest(model.layers[1](jnp.tanh(x - fifth_largest)), batch)


@pytest.mark.exhaustive
def test_a_network_that_needs_more_rows_than_a_microbatch_has_runs_whole(capsys):
    forget_printed()
    optimizer = research.SGD(learning_rate=0.5, warmup_steps=0)
    whole = experiment_of(
        Built(Normalized),
        optimizer=optimizer,
        mesh=research.MeshConfig(data=1),
        objective=with_threshold,
    )
    divided = whole.replace({"optimizer.microbatches": 4})
    assert_same_step(divided, whole)
    assert "the whole batch" in capsys.readouterr().err
