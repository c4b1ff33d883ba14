"""A model may print, use refs, name axes and keep float8 scales, or mix its examples."""

import re
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax.experimental import io_callback

import research
from research import algorithms
from research.data import Quantity
from research.errors import UserError
from research.layers import Blocks
from research.recipe.findings import findings
from tests.laws.random_steps.blocks import clip_gradient, with_auxiliary_loss

X = np.random.default_rng(0).normal(size=(64, 8)).astype(np.float32)
Y = np.arange(64) % 3
OUTSIDE = jax.new_ref(jnp.zeros(()))


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def shifted(h):
    ref = jax.new_ref(jnp.zeros_like(h))
    ref[:, 1:] = h[:, :-1]
    return with_auxiliary_loss(h + ref[...], 0.1 * (h**2).sum())


def padded(h):
    return with_auxiliary_loss(h + jnp.pad(h[:, :-1], ((0, 0), (1, 0))), 0.1 * (h**2).sum())


def written(h):
    OUTSIDE[...] = jax.lax.stop_gradient(h.sum())


def sorted_back(h):
    order = jnp.argsort(h[:, 0])
    return h[order][jnp.argsort(order)]


@jax.custom_vjp
def summed_backward(h):
    return h


summed_backward.defvjp(lambda h: (h, None), lambda _, g: (2 * jax.lax.psum(g, "data"),))


@jax.jit
def ragged_in_a_map(h):
    rows = jax.lax.all_gather(summed_backward(h), "data", tiled=True)
    sizes = jnp.array([1, len(h) - 1]) + jax.lax.axis_index("data")
    return jax.lax.psum(jax.lax.ragged_dot(rows, jnp.stack([jnp.eye(8)] * 2), sizes), "data")


IDIOMS = {
    "ragged": ragged_in_a_map,
    "twice the gradient": lambda h: 2 * h - jax.lax.stop_gradient(h),
    "print": lambda h: jax.debug.print("seen {}", h.shape[-1] + 0 * h[0, 0]),
    "ordered": lambda h: jax.debug.print("{}", h, ordered=True),
    "io": lambda h: io_callback(lambda _: None, None, jax.lax.stop_gradient(h)),
    "outside": written,
    "shifted": shifted,
    "unknown axis": lambda h: jax.lax.pmean(h, "columns"),
    "index": lambda h: h + jax.lax.axis_index("data") + jax.lax.psum(h, "data"),
    "callback": lambda h: h + jax.pure_callback(np.zeros_like, h, jax.lax.stop_gradient(h)),
    "doubled": lambda h: 2 * h,
    "centered": lambda h: h - h.mean(0),
    "sorted": sorted_back,
}


class Block(nnx.Linear):
    def __call__(self, x, first):
        h = super().__call__(x)
        result = IDIOMS[self.idiom](h)
        return x + first * jnp.tanh(h if result is None else result)


class Network(nnx.Module):
    def __init__(self, idiom, container, layers, rngs):
        self.first, self.head = nnx.Linear(8, 8, rngs=rngs), nnx.Linear(8, 3, rngs=rngs)
        blocks = [Block(8, 8, rngs=rngs) for _ in range(layers)]
        for block in blocks:
            block.idiom = idiom
        self.blocks, self.clips = container(blocks), idiom == "shifted" and layers == 2

    def __call__(self, x):
        x = first = clip_gradient(self.first(x)) if self.clips else self.first(x)
        for block in self.blocks:
            x = block(x, first)
        return self.head(x)


@dataclass(frozen=True)
class Model:
    idiom: str
    in_blocks: bool = False
    layers: int = 2

    def build(self, specification, rngs):
        return Network(self.idiom, Blocks if self.in_blocks else nnx.List, self.layers, rngs)


def stepper_of(model, settings=None, **parts):
    experiment = research.Experiment(
        model=model,
        data=research.ArraysConfig(train=(X[:48], Y[:48]), validation=(X[48:], Y[48:]), batch=16),
        optimizer=research.SGD(learning_rate=1.0, schedule="constant", clip=None),
        mesh=research.MeshConfig(data=1),
        **parts,
    )
    return research.Stepper(experiment.replace(settings or {}))


def summed_loss(logits, targets):
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).sum()


TWICE = {"optimizer.microbatches": 2}
STAGES = TWICE | {"mesh.stage": 2}
LOCKSTEP = STAGES | {"pipeline.skip_idle": False}
CLIENTS = {"partition": Quantity(num_clients=2), "clients_per_round": 2}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("settings", "algorithm"),
    [
        (STAGES | {"mesh.fsdp": 2}, algorithms.Synchronous()),
        ({"mesh.replica": 2}, algorithms.DiLoCo(replicas=2, period=2)),
        exhaustive({}, algorithms.DiLoCo(replicas=2, period=2)),
        exhaustive(TWICE | {"mesh.data": 2}, algorithms.Synchronous()),
        exhaustive(TWICE | {"mesh.fsdp": 2, "sharding.zero": 1}, algorithms.Synchronous()),
        exhaustive({"mesh.replica": 2}, algorithms.FedAvg(**CLIENTS)),
        exhaustive({}, algorithms.FedAvg(**CLIENTS)),
        exhaustive({"mesh.replica": 2}, algorithms.DeepEnsemble(members=2)),
        exhaustive({"mesh.replica": 2}, algorithms.AsyncSGD()),
        exhaustive({"mesh.data": 2}, algorithms.DPSGD(noise_multiplier=1.0)),
        exhaustive({}, algorithms.DPSGD(noise_multiplier=1.0)),
    ],
)
def test_a_model_prints_on_every_mesh_and_in_every_family(settings, algorithm, capfd):
    stepper_of(Model("print"), settings, algorithm=algorithm).step()
    jax.effects_barrier()
    assert capfd.readouterr().out.count("seen 8.0") >= 2  # one for each block


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("idiom", "in_blocks", "settings", "message"),
    [
        ("ordered", False, {"mesh.data": 2}, "leave out `ordered=True`"),
        (
            "io",
            False,
            {"compute.remat": "full", "compute.scan": True},
            "the model calls io_callback",
        ),
        ("io", False, TWICE | {"mesh.data": 2}, "the model calls io_callback"),
        ("outside", False, {"compute.scan": True}, "uses a ref from outside of its call"),
        ("outside", True, STAGES, "uses a ref from outside of its call"),
        ("unknown axis", False, {}, "as in --sharding.axes columns=tensor"),
    ],
)
def test_an_effect_that_cannot_be_kept_is_refused_at_its_line(idiom, in_blocks, settings, message):
    with pytest.raises(UserError, match=f"test_effects.py:\\d+: .*{re.escape(message)}"):
        stepper_of(Model(idiom, in_blocks), settings).step()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("idiom", "in_blocks", "same", "settings"),
    [
        ("index", True, "doubled", STAGES | {"mesh.data": 2}),
        exhaustive("index", False, "doubled", TWICE | {"mesh.data": 2}),
        exhaustive("callback", False, "print", STAGES | {"mesh.fsdp": 2}),
        exhaustive("io", False, "print", {"compute.scan": True}),
        exhaustive("unknown axis", False, "print", {"sharding.axes": ("columns=tensor",)}),
    ],
)
def test_an_idiom_has_the_loss_of_its_plain_form(idiom, in_blocks, same, settings):
    loss = stepper_of(Model(idiom, in_blocks), settings).step()["loss"]
    assert loss == pytest.approx(stepper_of(Model(same)).step()["loss"], rel=1e-5)


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [TWICE | {"mesh.data": 2}, exhaustive(STAGES)])
def test_own_collectives_work_beside_ragged_dot(settings):
    pair = stepper_of(Model("ragged"), settings), stepper_of(Model("twice the gradient"))
    found, expected = ([stepper.step()["loss"] for _ in range(2)] for stepper in pair)
    assert found == pytest.approx(expected, rel=1e-5)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("layers", "settings"), [(3, LOCKSTEP), exhaustive(2, LOCKSTEP), exhaustive(3, {})]
)
def test_blocks_with_refs_and_custom_gradients_have_those_of_plain_flax(layers, settings):
    """Three layers have padding. Two have a clipped gradient before them, which all blocks read."""

    def loss(module):
        x = module.first(batch["inputs"])
        x = first = clip_gradient(x) if module.clips else x
        for kernel, bias in zip(module.blocks.kernel[...], module.blocks.bias[...], strict=True):
            x = x + first * jnp.tanh(padded(x @ kernel + bias))
        return summed_loss(module.head(x), batch["targets"])

    stepper = stepper_of(Model("shifted", True, layers), settings)
    module, batch = stepper.module, jax.device_get(dict(stepper.next_batch()))
    gradient = nnx.jit(nnx.grad(loss))(module)
    stepper.step()
    states = nnx.state(module, nnx.Param), nnx.state(stepper.module, nnx.Param), gradient
    for before, after, right in zip(*map(jax.tree.leaves, jax.device_get(states)), strict=True):
        np.testing.assert_allclose(before - after, right / 16, atol=1e-5)  # sums in another order


# Mixed examples -----------------------------------------------------------------------------------


def test_a_run_says_what_its_microbatches_see():
    def line(idiom, settings=TWICE):
        single = stepper_of(Model(idiom), settings)._training.engine.single
        return findings(single).get("microbatch"), single.built.separates_examples()

    assert line("centered") == ("cross-entropy sees the whole batch", False)
    said, _ = line("centered", TWICE | {"independent_examples": True})
    assert said == "layers that mix examples may see each of 2 microbatches alone"
    assert line("sorted") == line("sorted", TWICE | {"independent_examples": True}) == (None, True)


def test_a_sorting_model_is_tested_inside_the_trace_of_replicas():
    settings, algorithm = TWICE | {"mesh.replica": 2}, algorithms.DiLoCo(replicas=2, period=2)
    stepper = stepper_of(Model("sorted"), settings, algorithm=algorithm)
    single = stepper._training.engine.single
    single.built.may_mix_at.cache_clear()
    found, specs = [], {"in_specs": (), "out_specs": jax.P(), "axis_names": {"replica"}}
    with jax.set_mesh(single.mesh):
        jax.eval_shape(jax.shard_map(lambda: found.append(single.built.may_mix_at(True)), **specs))
    assert found == [None]


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [TWICE | {"mesh.data": 2}, exhaustive(STAGES)])
def test_an_evaluation_mixes_the_same_examples_on_every_mesh(settings):
    stepper = stepper_of(Model("centered"), settings)
    right = summed_loss(stepper.module(X[48:]), Y[48:]) / 16
    assert stepper.evaluate()["loss"] == pytest.approx(float(right), rel=1e-5)


class Pooled(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(3, 8, rngs=rngs)
        self.blocks = Blocks([nnx.Linear(8, 8, rngs=rngs) for _ in range(2)])

    def __call__(self, tokens):
        x = self.blocks(self.embed(tokens))
        return self.embed.attend(x - x.mean(1, keepdims=True))


@dataclass(frozen=True)
class Built:
    name: str

    def build(self, specification, rngs):
        return Pooled(rngs) if self.name == "pooled" else Float8()


@pytest.mark.exhaustive
def test_a_head_that_mixes_tokens_is_not_split_by_them():
    tokens = Y.reshape(16, 4)
    data = research.ArraysConfig(train=(tokens, tokens), validation=0.25, batch=4)
    experiment = research.Experiment(model=Built("pooled"), data=data).replace({"mesh.data": 1})
    losses = [research.Stepper(experiment.replace(each)).step()["loss"] for each in ({}, STAGES)]
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)


# Float8 -------------------------------------------------------------------------------------------

SCALES = "_overwrite_with_gradient"


class Float8(linen.Module):
    @linen.compact
    def __call__(self, x):
        def dense(size, name):
            return linen.Dense(size, dot_general_cls=linen.Fp8DirectDotGeneralOp, name=name)

        x = first = dense(8, "first")(x)
        for number in range(2):
            x = first + jnp.tanh(dense(8, f"block_{number}")(x))
        return dense(3, "head")(x)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        STAGES,
        exhaustive({}),
        exhaustive(TWICE | {"compute.remat": "full", "mesh.data": 2}),
        exhaustive(TWICE | {"mesh.fsdp": 2, "sharding.zero": 2}),
        exhaustive(STAGES | {"pipeline.schedule": "zb-h1"}),
    ],
)
def test_float8_scales_become_their_largest_gradients(settings):
    def variables(module):
        kinds = {"params": nnx.Param, SCALES: nnx.variable_type_from_name(SCALES)}
        return jax.device_get({k: nnx.to_pure_dict(nnx.state(module, kinds[k])) for k in kinds})

    stepper, parts = (
        stepper_of(Built("float8"), settings | {"independent_examples": True}),
        settings.get("optimizer.microbatches", 1),
    )
    gradient = jax.jit(jax.grad(lambda v, x, y: summed_loss(Float8().apply(v, x), y)))
    for _ in range(2):  # the second step has scales from the first one
        before, batch = variables(stepper.module), jax.device_get(dict(stepper.next_batch()))
        rows = [(batch["inputs"][m::parts], batch["targets"][m::parts]) for m in range(parts)]
        gradients = [gradient(before, *each)[SCALES] for each in rows]
        right = jax.tree.map(lambda *each: np.max(each, axis=0), *gradients)
        stepper.step()
        for pair in zip(
            *map(jax.tree.leaves, (variables(stepper.module)[SCALES], right)), strict=True
        ):
            np.testing.assert_allclose(*pair, rtol=1e-4)
    assert right["head"]["Fp8DirectDotGeneralOp_0"]["output_grad_scale"] < 1e-3
