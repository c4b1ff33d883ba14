"""A later call of a sharded loss has the results of one device, whatever differs in it."""

import argparse
import dataclasses
import optparse
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.parallel.library import chosen
from research.parallel.library.choice.plans import Plan

if TYPE_CHECKING:
    from jax import Array

RANDOM = np.random.default_rng(0)


def new(*shape):
    return RANDOM.normal(0, 0.3, shape).astype("float32")


WEIGHTS = {"table": new(12, 8), "blocks": [{"w": new(8, 8)} for _ in range(2)]}
TOKENS = RANDOM.integers(0, 12, (32, 4))
# Sums over devices have another order, which changes the last bits of float32.
assert_close = partial(jax.tree.map, partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5))


@pytest.fixture(autouse=True)
def all_warnings():
    forget_printed()


def features(weights, tokens, train=False):
    x = weights["table"][tokens]
    for block in weights["blocks"]:
        h = (x @ block["w"]).reshape(*tokens.shape, 2, 4)
        h = jax.nn.standardize(h, axis=0) if train else h
        x = x + jax.nn.dot_product_attention(h, h, h, is_causal=True).reshape(x.shape)
    return x.mean(1)


def loss(weights, tokens, train=False):
    each = (features(weights, tokens, train) ** 2).sum(-1)
    return each.mean(), each


def contrastive(weights, tokens):
    scores = features(weights, tokens) @ features(weights, tokens[:, ::-1]).T
    return jnp.mean(jax.nn.logsumexp(scores, axis=1) - jnp.diag(scores)), scores[:, 0]


def assert_right(sharded, function, *arguments, **named):
    expected = jax.jit(jax.value_and_grad(partial(function, **named), has_aux=True))
    found = sharded.value_and_grad(WEIGHTS, *arguments, **named)
    assert_close(found, expected(WEIGHTS, *arguments))


def test_chosen_microbatches_hold_only_for_programs_that_keep_their_results(capsys):
    example = research.shard(loss, WEIGHTS, TOKENS, has_aux=True, mesh={})
    problem = example._problem_on(jax.devices()[0])
    sharded = chosen.with_plan(problem, Plan(microbatches=2, remat="full"), jax.devices()[:1])
    assert_right(sharded, loss, TOKENS, train=True)
    warning = capsys.readouterr().err
    assert "the whole batch runs at once" in warning
    assert "independent_examples" not in warning


@pytest.mark.ci_cases("loss-{'mesh': {'stage': 2, 'data': 2}}-10")
@pytest.mark.parametrize(
    ("function", "options", "rows"),
    [
        (contrastive, {"mesh": {"fsdp": 4}}, 7),
        (loss, {"mesh": {"data": 2}, "microbatches": 4}, 18),
        (loss, {"mesh": {"fsdp": 2}, "zero": 1, "microbatches": 4}, 15),
        (loss, {"mesh": {"stage": 2, "data": 2}}, 10),
        (contrastive, {"mesh": {"data": 2}, "microbatches": 2}, 9),
        (loss, {"mesh": {"fsdp": 2, "context": 2}, "remat": True}, 3),
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
def test_a_batch_that_the_plan_does_not_divide(function, options, rows):
    sharded = research.shard(function, WEIGHTS, TOKENS, has_aux=True, **options)
    assert_right(sharded, function, TOKENS[:rows])


def test_a_short_batch_holds_no_more_examples_at_once_than_the_usual_one():
    sharded = research.shard(loss, WEIGHTS, TOKENS, has_aux=True, mesh={"data": 2}, microbatches=4)
    program = str(sharded.jit(sharded.value_and_grad).trace(WEIGHTS, TOKENS[:30]).jaxpr)
    assert "f32[3,4,8]" in program  # a device usually has 4 examples, and now 5 times 3
    assert "f32[15,4,8]" not in program


def test_only_a_size_that_keeps_coming_gets_a_warning(capsys):
    sharded = research.shard(loss, WEIGHTS, TOKENS, has_aux=True, mesh={"data": 4})
    for rows in [32, 32, 32, 32, 32, 6] * 5:
        result = sharded(WEIGHTS, TOKENS[:rows])
    assert_close(result, loss(WEIGHTS, TOKENS[:6]))
    assert not capsys.readouterr().err
    for _ in range(10):
        sharded(WEIGHTS, TOKENS[:6])
    assert capsys.readouterr().err.count("6 examples does not divide over data 4") == 1


def test_an_elastic_launch_hears_of_a_mesh_that_does_not_divide_the_usual_batch(
    monkeypatch, capsys
):
    shard = partial(research.shard, loss, WEIGHTS, TOKENS, has_aux=True, mesh={"data": 3})
    shard()
    assert "use 30 or 33 examples" in capsys.readouterr().err
    monkeypatch.setenv("RESEARCH_GENERATION", "1")
    with pytest.raises(UserError, match="use 30 or 33 examples"):
        shard()


@pytest.mark.slow_cases("{}")
@pytest.mark.parametrize("options", [{}, {"microbatches": 2}], ids=str)
def test_a_batch_has_two_sets_of_examples_and_a_number(options):
    def both(weights, batch):
        first, each = loss(weights, batch["inside"])
        return first + batch["weight"] * loss(weights, batch["boundary"])[0], each

    batch = {"inside": TOKENS, "boundary": TOKENS[:6], "weight": 0.5}
    sharded = research.shard(both, WEIGHTS, batch, has_aux=True, mesh={"fsdp": 2}, **options)
    assert_right(sharded, both, batch)


def test_a_changed_field_of_an_object_reaches_the_step(capsys):
    class Settings:
        beta = 1.0

        def __init__(self):
            self.decay = {"rate": 1.0}

    def scaled(w, x, settings):
        return (x @ w).sum() * settings.beta * settings.decay["rate"]

    w, x, settings = np.ones((2, 2), "float32"), np.ones((2, 2), "float32"), Settings()
    sharded = research.shard(scaled, w, x, settings, mesh={})
    assert sharded(w, x, settings) == 8
    Settings.beta = 2.0
    assert sharded(w, x, settings) == 16
    settings.beta = 3.0
    assert sharded(w, x, settings) == 24
    assert not capsys.readouterr().err
    for rate in range(2, 8):
        settings.decay["rate"] = rate
        assert sharded(w, x, settings) == 24 * rate
    assert "has compiled 8 times for the same shapes" in capsys.readouterr().err


def test_a_change_reaches_the_step_at_any_depth_and_in_any_array(capsys):
    settings = innermost = SimpleNamespace(table=np.ones(2**19, "float32"))
    for _ in range(20):
        settings = SimpleNamespace(inner=settings)
    innermost.outermost = settings

    def scaled(w, x, settings):
        while hasattr(settings, "inner"):
            settings = settings.inner
        return (x @ w).sum() * settings.table[-1]

    w = np.ones((2, 2), "float32")
    sharded = research.shard(scaled, w, w, settings, mesh={})
    assert sharded(w, w, settings) == 8
    innermost.table[-1] = 2
    assert sharded(w, w, settings) == 16
    assert "reads a large NumPy array" in capsys.readouterr().err


def test_a_carried_key_is_placed_before_the_first_trace():
    sharded = research.shard(loss, WEIGHTS, TOKENS, has_aux=True, mesh={"fsdp": 2})
    traces = []

    @sharded.jit
    def step(weights, key, batch):
        traces.append(None)
        batch["tokens"] = batch["tokens"] % 5
        return sharded.value_and_grad(weights, batch["tokens"])[1], jax.random.split(key)[0]

    state = WEIGHTS, jax.random.key(0)
    for _ in range(2):
        state = step(*state, {"tokens": TOKENS})
    assert len(traces) == 1


@pytest.mark.parametrize("kind", [argparse.Namespace, optparse.Values, ModuleType])
def test_a_changed_setting_in_a_holder_of_the_standard_library_reaches_the_step(kind):
    settings = kind("config") if kind is ModuleType else kind()
    step = research.jit(lambda x, settings: x.sum() * settings.beta, mesh={"data": 1})
    for beta in (1.0, 3.0):
        settings.beta = beta
        assert step(np.ones(2, "float32"), settings) == 2 * beta


@pytest.mark.parametrize("kind", [argparse.Namespace, SimpleNamespace])
def test_a_step_tells_apart_two_namespaces_with_arrays(kind):
    traces = []

    @research.jit(mesh={"data": 1})
    def step(x, settings):
        traces.append(None)
        return x @ settings.weights

    x = np.ones(2, "float32")
    assert step(x, kind(weights=np.float32([1, 2]))) == 3
    assert step(x, kind(weights=np.float32([3, 4]))) == 7
    traces.clear()
    assert step(x, kind(weights=np.float32([3, 4]))) == 7
    assert not traces


@pytest.mark.parametrize("entry", ["shard", "argument", "closure"])
def test_a_loss_that_pops_its_labels_finds_them_in_every_trace(entry):
    def loss(w, batch):
        labels = batch.pop("labels", 0.0)
        outputs = batch["x"] @ w
        if entry == "shard":  # each of these two makes us trace the loss once more
            scale = batch["x"].mean()
            identity = jax.custom_jvp(lambda y: y)
            identity.defjvp(lambda primals, tangents: (primals[0], tangents[0] * scale))
            outputs = identity(outputs)
        else:
            outputs = jax.sharding.reshard(outputs, jax.P("rows"))
        return ((outputs - labels) ** 2).mean()

    def step(w, batch):
        if entry == "closure":
            return research.value_and_grad(lambda w: loss(w, batch))(w)
        return research.value_and_grad(loss)(w, batch)

    w = np.eye(4, dtype="float32")
    batch = {"x": np.ones((8, 4), "float32"), "labels": np.full((8, 4), 4, "float32")}
    if entry == "shard":
        value = research.shard(loss, w, batch, mesh={"data": 2})(w, batch)
    else:
        value, _ = research.jit(step, mesh={"data": 2})(w, batch)
    assert value == (1 - 4) ** 2


def test_the_annotations_of_a_loss_and_a_module_may_name_what_is_not_imported():
    class Network(nnx.Module):
        def __init__(self, rngs):
            self.layer = nnx.Linear(64, 10, rngs=rngs)

        def __call__(self, images: Array) -> Array:
            return self.layer(images.reshape(len(images), -1))

    @dataclasses.dataclass(frozen=True)
    class Config:
        def build(self, specification, rngs):
            return Network(rngs)

    def loss(w: Array, x: Array) -> Array:
        return (x @ w).sum()

    w = np.eye(2, dtype="float32")
    assert research.shard(loss, w, w, mesh={"data": 1})(w, w) == 2
    research.prepare(research.Experiment(model=Config(), data=research.ImagesConfig(name="digits")))
