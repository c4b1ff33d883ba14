"""Models with the habits of public ones train, predict and export as in plain JAX."""

from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from safetensors.numpy import load_file

import research
from research.errors import UserError
from research.models.wrapping.any_module import forward
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.kernels.blockwise_attention import LONGEST_WHOLE
from tests.own_models.axes import (
    LENGTH,
    VOCABULARY,
    Built,
    assert_same,
    experiment_of,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)
from tests.parallel.with_passes import with_guards


def exported(run, folder):
    """Returns the exported function of `run`, and its weights."""
    research.export(run, folder)
    function = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes()))
    return function, load_file(folder / "weights.safetensors")


def loss(logits, batch):
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.sum(), losses.size, {}


@pytest.mark.parametrize("annotation", [jax.Array, "jnp.ndarray", "PRNGKey", "nnx.Rngs | Array"])
def test_the_annotation_of_rngs_says_whether_it_is_a_key(annotation):
    class Noise(nnx.Module):
        def __call__(self, x, rngs: annotation):
            return x + jax.random.normal(rngs.noise() if "Rngs" in str(annotation) else rngs, (2,))

    keys = jax.random.split(jax.random.key(0), (2, 2))
    first, second = (forward(Noise(), jnp.zeros(2), train=True, keys=each)[0] for each in keys)
    assert (first != second).all()


class InGroups(linen.Module):
    """Subtracts the mean of every four examples, as a mixture routes groups of tokens."""

    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCABULARY, VOCABULARY, name="embed")(tokens)
        groups = x.reshape(-1, 4, *x.shape[1:])
        return (groups - groups.mean(1, keepdims=True)).reshape(x.shape)


@dataclass(frozen=True)
class Grouped:
    batch_multiple: int = 4

    def build(self, specification, rngs):
        return InGroups()


@pytest.mark.exhaustive
def test_a_model_that_needs_groups_of_examples_states_their_size():
    with pytest.raises(UserError, match="batch_multiple = n"):
        research.Stepper(experiment_of(Grouped(1), loss=loss))
    # Each device has two examples of a microbatch, which is half of a group.
    settings = {"mesh.data": 4, "optimizer.microbatches": 2}
    stepper = research.Stepper(experiment_of(Grouped(), loss=loss).replace(settings))
    weights = {"params": jax.device_get(nnx.to_pure_dict(nnx.state(stepper.module, nnx.Param)))}
    batch = jax.device_get(dict(stepper.next_batch()))
    total = loss(InGroups().apply(weights, batch["inputs"]), batch)[0]
    three, four = batch["inputs"][:3], batch["inputs"][[0, 1, 2, 0]]
    expected = InGroups().apply(weights, four)[:3]
    np.testing.assert_allclose(forward(stepper.module, three)[0], expected, atol=1e-6)
    assert stepper.step()["loss"] == pytest.approx(float(total) / batch["targets"].size, 1e-5)


class AboveThirdLargest(nnx.Embed):
    def __call__(self, tokens):
        x = super().__call__(tokens)
        return x - jax.lax.top_k(x[:, 0, 0], 3)[0][-1]


@pytest.mark.parametrize("choice", [None, loss], ids=["default", "function"])
def test_a_model_that_needs_more_than_two_examples_is_told_the_setting(choice):
    model = Built(lambda rngs: AboveThirdLargest(VOCABULARY, VOCABULARY, rngs=rngs))
    with pytest.raises(UserError, match=r"top_k.*batch_multiple = n"):
        research.Stepper(experiment_of(model, loss=choice))


class OwnMatmuls(nnx.Module):
    """Causal attention and a head, both outside of Flax's layers."""

    def __init__(self, rngs):
        self.table = nnx.Param(jax.random.normal(rngs.params(), (VOCABULARY, 8)))

    def __call__(self, tokens, narrow=lambda x: x):
        x, is_visible = jnp.take(self.table[...], tokens, 0), jnp.tri(tokens.shape[1], dtype=bool)
        if tokens.shape[1] > LONGEST_WHOLE:
            x = jax.nn.softmax(jnp.where(is_visible, x @ x.mT / 8, -jnp.inf)) @ x
        return (narrow(x) @ narrow(self.table[...].T)).astype(jnp.float32)


@pytest.mark.exhaustive
def test_predictions_and_exports_compute_in_bfloat16_like_training(tmp_path):
    settings = {"compute.dtype": "bfloat16", "run.steps": 1, "mesh.data": 1}
    run = research.train(experiment_of(Built(OwnMatmuls)).replace(settings))
    tokens, (function, weights) = token_batch()["inputs"], exported(run, tmp_path / "model")
    expected = jax.jit(partial(run.module, narrow=lambda x: x.astype(jnp.bfloat16)))(tokens)
    assert not np.allclose(run.module(tokens), expected, atol=1e-5)
    for logits in run.model(tokens), function.call(weights, tokens)["outputs"]:
        np.testing.assert_allclose(logits, expected, atol=1e-5)


@pytest.mark.exhaustive
def test_predictions_and_exports_store_no_scores_of_a_long_sequence(tmp_path):
    length = LONGEST_WHOLE + 128
    tokens = np.random.default_rng(0).integers(VOCABULARY, size=(2, length), dtype=np.int32)
    held_out = tokens[:, ::-1]
    data = research.ArraysConfig(train=(tokens, tokens), validation=(held_out, held_out), batch=2)
    experiment = research.Experiment(model=Built(OwnMatmuls), data=data)
    run = research.train(experiment, steps=1, mesh={"data": 1})
    function, weights = exported(run, tmp_path / "model")
    with jax.set_mesh(run.model._mesh):
        of_predictions = run.model._call.lower(run.model._state, tokens).compile().as_text()
    of_export = jax.jit(function.call).lower(weights, tokens).compile().as_text()
    assert f"{length},{length}]" not in of_predictions + of_export
    for logits in run.model(tokens), function.call(weights, tokens)["outputs"]:
        np.testing.assert_allclose(logits, run.module(tokens), atol=1e-4)  # sums in another order


class WithoutAdapters(nnx.Module):
    """Has room for 0 adapters."""

    def __init__(self, rngs):
        self.embed = nnx.Embed(VOCABULARY, VOCABULARY, rngs=rngs)
        self.adapters = nnx.Param(jnp.zeros((0, VOCABULARY)))
        self.ranks = nnx.Variable(jnp.zeros(0, int))

    def __call__(self, tokens):
        return self.embed(tokens) + self.adapters[...].sum(0) + self.ranks[...].sum()


@pytest.mark.exhaustive
def test_a_model_with_empty_arrays_resumes_and_exports(tmp_path):
    run = research.train(experiment_of(Built(WithoutAdapters)), steps=1, mesh={"data": 1})
    run, tokens = research.resume(run, steps=2, mesh={"fsdp": 2}), token_batch()["inputs"]
    function, weights = exported(run, tmp_path / "model")
    assert weights["adapters"].shape == run.module.adapters.shape == (0, VOCABULARY)
    expected = weights["embed.embedding"][tokens]
    np.testing.assert_array_equal(function.call(weights, tokens)["outputs"], expected)


class Sorted(nnx.Module):
    """A mixture that sends even and odd tokens to two experts."""

    def __init__(self, rngs):
        self.embed = nnx.Embed(VOCABULARY, 8, rngs=rngs)
        self.experts = nnx.Param(jax.random.normal(rngs.params(), (2, 8, VOCABULARY)))

    def __call__(self, tokens):
        x, chosen = self.embed(tokens.ravel()), tokens.ravel() % 2
        order, sizes = jnp.argsort(chosen), jnp.bincount(chosen, length=2)
        y = jax.lax.ragged_dot(x[order], self.experts[...], sizes)[jnp.argsort(order)]
        return y.reshape(*tokens.shape, VOCABULARY)


@pytest.mark.exhaustive
def test_a_mixture_with_ragged_dot_predicts_and_exports(tmp_path):
    run = research.train(experiment_of(Built(Sorted)), steps=1, mesh={"data": 2})
    tokens, (function, weights) = token_batch(3)["inputs"], exported(run, tmp_path / "model")
    x, experts = weights["embed.embedding"][tokens], weights["experts"][tokens % 2]
    for logits in run.model(tokens), function.call(weights, tokens)["outputs"]:
        np.testing.assert_allclose(logits, np.einsum("bti,btio->bto", x, experts), atol=1e-5)


class Stack(nnx.Module):
    def __init__(self, key):
        self.kernel = nnx.Param(jax.random.normal(key, (2, 8, 8)) / 3)
        self.scale = nnx.Param(jnp.ones((2, 8)))


def of_rank(x):
    return jax.lax.psum(jnp.tanh(x + jax.lax.axis_index("ep")), "ep")


class ScanOfShardMaps(nnx.Module):
    """Scans over stacked weights, and names an axis of its own mesh in each layer."""

    def __init__(self, rngs, has_mesh=True):
        self.embed, self.has_mesh = nnx.Embed(VOCABULARY, 8, rngs=rngs), has_mesh
        self.layers = Stack(rngs.params())

    def __call__(self, tokens):
        activation = jnp.tanh
        if self.has_mesh:
            specs = {"in_specs": jax.P(), "out_specs": jax.P(), "axis_names": {"ep"}}
            activation = jax.shard_map(of_rank, mesh=jax.sharding.get_abstract_mesh(), **specs)

        def layer(x, weights):
            return x + activation((weights[1] * x) @ weights[0])[:, np.arange(LENGTH) // 2], None

        weights = self.layers.kernel[...], self.layers.scale[...]
        return self.embed.attend(jax.lax.scan(layer, self.embed(tokens), weights)[0])


@pytest.mark.exhaustive
def test_stages_cut_a_scan_on_the_mesh_of_the_model():
    single = run_step_of(Built(ScanOfShardMaps), {"stage": 2}, blocks="layers")
    result, plain = step_of(single, token_batch()), ScanOfShardMaps(nnx.Rngs(0), has_mesh=False)
    assert_same(result, *in_plain_flax(plain, result.parameters, token_batch()))


def test_a_lookup_inside_a_scan_gets_a_whole_table_on_stages():
    """XLA would end the process for some shardings of the lookup's gradient."""
    model, mesh = (
        Built(partial(ScanOfShardMaps, has_mesh=False)),
        {"stage": 2, "fsdp": 2, "tensor": 2},
    )
    single = run_step_of(model, mesh, blocks="layers", rules={"kernel": (None, "tensor")})
    with jax.set_mesh(single.mesh):
        update = with_guards(single.update)
        program = jax.make_jaxpr(update)(single.abstract_state, token_batch()).jaxpr
    equations = list(equations_of(program))
    whole = {id(e.outvars[0]) for e in equations if e.primitive.name == "sharding_constraint"}
    lookups = [
        e
        for e in equations
        if e.primitive.name == "gather" and e.invars[0].aval.shape[1:] == (LENGTH, 8)
    ]
    assert lookups and all(id(each.invars[0]) in whole for each in lookups)


@pytest.mark.exhaustive
def test_an_axis_that_the_mesh_lacks_has_the_index_0():
    result = step_of(run_step_of(Built(ScanOfShardMaps), {"fsdp": 2}), token_batch())
    plain = ScanOfShardMaps(nnx.Rngs(0), has_mesh=False)
    assert_same(result, *in_plain_flax(plain, result.parameters, token_batch()))


class SplitByHand(nnx.Module):
    """Each device along `ep` picks its own half of the features."""

    def __init__(self, rngs, has_mesh=True):
        self.embed, self.has_mesh = nnx.Embed(VOCABULARY, 8, rngs=rngs), has_mesh
        self.scale = nnx.Param(jnp.arange(8.0), out_sharding=("ep",), eager_sharding=False)

    def __call__(self, tokens):
        def of_device(x, scale):
            start = jax.lax.axis_index("ep") * len(scale)
            own = jax.lax.dynamic_slice_in_dim(x, start, len(scale), 2)
            return jax.lax.psum(own @ scale, "ep")

        x, weigh = self.embed(tokens), jnp.matmul
        if self.has_mesh:
            specs = {"in_specs": (jax.P(), jax.P("ep")), "out_specs": jax.P(), "axis_names": {"ep"}}
            weigh = jax.shard_map(of_device, mesh=jax.sharding.get_abstract_mesh(), **specs)
        return self.embed.attend(x * jnp.tanh(weigh(x, self.scale[...]))[..., None])


def test_a_device_knows_its_place_on_an_axis_of_the_model():
    result = step_of(run_step_of(Built(SplitByHand), {"expert": 2, "data": 2}), token_batch())
    plain = SplitByHand(nnx.Rngs(0), has_mesh=False)
    assert_same(result, *in_plain_flax(plain, result.parameters, token_batch()))
