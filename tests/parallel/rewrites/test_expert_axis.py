"""On `expert`, an unedited mixture has the results of plain JAX, and its weights stay in place."""

import re
import shlex
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.errors import UserError
from research.parallel.rewrites.experts import sorted_tokens as experts
from tests.models.experts.test_dropless import use_the_form_for_accelerators
from tests.models.experts.test_expert_parallelism import collectives
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    specs,
    step_of,
    token_batch,
)
from tests.own_models.test_derived_settings import setup_of

# All sizes differ, also after they are split, so that a shape identifies an array.
EXPERTS, WIDTH, HIDDEN, K, CAPACITY = 4, 12, 40, 2, 7
SHAPES = {
    "router": (WIDTH, EXPERTS),
    "up": (EXPERTS, WIDTH, HIDDEN),
    "down": (EXPERTS, HIDDEN, WIDTH),
}


def mixture(form, w, x):
    """Returns the mixed outputs for `x` [batch, token, width]."""
    shares, chosen = jax.lax.top_k(jax.nn.softmax(x @ w["router"]), K)
    if form in ("sorted", "near miss"):
        order, sizes = jnp.argsort(chosen.ravel()), jnp.bincount(chosen.ravel(), length=EXPERTS)
        rows = jax.nn.gelu(jax.lax.ragged_dot(x.reshape(-1, WIDTH)[order // K], w["up"], sizes))
        rows = jax.lax.ragged_dot(rows if form == "sorted" else rows - rows[0], w["down"], sizes)
        return (rows[jnp.argsort(order)].reshape(*chosen.shape, -1) * shares[..., None]).sum(2)
    hot = jax.nn.one_hot(chosen, EXPERTS, dtype=jnp.int32)  # [batch, token, k, expert]
    if form == "dense":
        hidden = jax.nn.gelu(jnp.einsum("btd,edh->bteh", x, w["up"]))
        hidden *= (hot * shares[..., None]).sum(2)[..., None]
        return jnp.einsum("bteh,ehd->btd", hidden, w["down"])
    place = jnp.cumsum(hot.reshape(len(x), -1, EXPERTS), 1).reshape(hot.shape) * hot - 1
    slots = jax.nn.one_hot(place, CAPACITY)
    rows = jnp.einsum("btec,btd->ebcd", slots.sum(2), x)
    hidden = jax.nn.gelu(jnp.einsum("ebcd,edh->ebch", rows, w["up"]))
    rows = jnp.einsum("ebch,ehd->ebcd", hidden, w["down"])
    return jnp.einsum("btec,ebcd->btd", (slots * shares[..., None, None]).sum(2), rows)


def loss(form, layers, x):
    for w in layers:
        x = x + mixture(form, w, x)
    return (x**2).mean()


def sharded_and_arguments(form, mesh, **options):
    normal = partial(np.random.default_rng(0).standard_normal, dtype="float32")
    layers = [{name: normal(shape) / 4 for name, shape in SHAPES.items()} for _ in range(2)]
    x = normal((32, 7, WIDTH))
    return research.shard(partial(loss, form), layers, x, mesh=mesh, **options), layers, x


@pytest.mark.ci_cases("dense-{'expert': 2, 'data': 2}")
@pytest.mark.parametrize(
    ("form", "mesh"),
    [
        ("sorted", {"expert": 4}),
        ("sorted", {"expert": 2, "fsdp": 2, "tensor": 2}),
        ("sorted", {"expert": 2, "stage": 2, "data": 2}),
        ("one-hot", {"expert": 4}),
        ("one-hot", {"expert": 2, "fsdp": 2, "tensor": 2}),
        ("one-hot", {"expert": 2, "stage": 2}),
        ("dense", {"expert": 2, "data": 2}),
        ("near miss", {"expert": 2}),
    ],
    ids=str,
)
def test_a_loss_equals_plain_jax_and_no_device_gets_other_experts(form, mesh):
    sharded, layers, x = sharded_and_arguments(form, mesh)
    expected = jax.jit(jax.value_and_grad(partial(loss, form)))(layers, x)
    placed = sharded.place(layers)
    program = sharded.jit(sharded.value_and_grad).lower(placed, x).compile()
    found = sharded.value_and_grad(placed, x)
    for own, right in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        tolerance = 1e-4 * np.abs(right).max()  # of sums in float32, in another order
        np.testing.assert_allclose(own, right, atol=tolerance, equal_nan=False)

    split = {name for name, w in placed[0].items() if "expert" in str(w.sharding.spec)}
    assert split == {"up", "down"}
    assert {note.is_replaced for note in sharded.notes} == {form != "near miss"}
    if form != "near miss":
        text, whole = program.as_text(), rf"f32\[(\d,)?{EXPERTS},(6|12|10|20|40),(6|12|10|20|40)\]"
        assert not re.search(whole, text)
        assert form == "dense" or collectives(text, "all-to-all")


@pytest.mark.exhaustive
def test_remat_sends_the_tokens_of_one_layer_and_not_the_stack_of_all():
    layers = [{name: np.ones(shape, "float32") for name, shape in SHAPES.items()}] * 5
    x = np.ones((32, 7, WIDTH), "float32")
    sharded = research.shard(partial(loss, "one-hot"), layers, x, mesh={"expert": 4}, remat="dots")
    text = sharded.jit(sharded.value_and_grad).lower(layers, x).compile().as_text()
    results = re.findall(r"= (.*) (?:all-to-all|all-gather)\(", text)
    assert results and not any("f32[5," in shapes for shapes in results)


@pytest.mark.exhaustive
def test_layers_that_exchange_in_rounds_are_compiled_once(monkeypatch):
    use_the_form_for_accelerators(monkeypatch)
    monkeypatch.setattr(experts, "obstacle_to_kernel", lambda _: "runs on no CPU")
    sharded, layers, x = sharded_and_arguments("sorted", {"expert": 4}, remat="full")
    assert "stablehlo.case" not in sharded.jit(sharded.value_and_grad).lower(layers, x).as_text()


def test_a_loss_without_a_mixture_is_refused():
    def dense(w, x):
        return jnp.einsum("bhk,hkd->bd", jnp.einsum("bd,dhk->bhk", x, w[0]), w[1]).mean()

    weights = [np.ones((4, 4, 4), "float32")] * 2  # like the heads of attention
    with pytest.raises(UserError, match="`expert` = 2 finds no mixture of experts"):
        research.shard(dense, weights, np.ones((8, 4), "float32"), mesh={"expert": 2})


def test_the_devices_must_divide_the_experts():
    with pytest.raises(UserError, match=r"\[4, 40, 12\] does not divide over expert = 8"):
        sharded_and_arguments("sorted", {"expert": 8})


class Block(nnx.Module):
    def __init__(self, form, rngs):
        self.form = form
        self.w = nnx.Dict({n: nnx.Param(rngs.normal(shape) / 4) for n, shape in SHAPES.items()})

    def __call__(self, x):
        return x + mixture(self.form, {name: self.w[name][...] for name in SHAPES}, x)


class Network(nnx.Module):
    def __init__(self, form, rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.blocks = nnx.List([Block(form, rngs) for _ in range(2)])

    def __call__(self, tokens):
        x = self.embed(tokens)
        for block in self.blocks:
            x = block(x)
        return self.embed.attend(x)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "mesh"),
    [("sorted", {"stage": 2, "tensor": 2}), ("one-hot", {"fsdp": 2, "tensor": 2})],
    ids=str,
)
def test_a_run_derives_rules_and_equals_plain_flax(form, mesh):
    compute, batch = research.ComputeConfig(remat="full"), token_batch()
    setup = setup_of(Built(partial(Network, form)), {"expert": 2} | mesh, compute=compute)
    assert "blocks.*.w.up=expert,None,tensor" in shlex.split(setup.derived)
    single = setup.training.engine.single
    assert "expert" not in specs(single)["blocks.w.router"]
    result, plain = step_of(single, batch), Network(form, nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))
    assert single.notes and all(note.is_replaced for note in single.notes)


def test_a_run_without_a_mixture_is_refused():
    with pytest.raises(UserError, match=r"does not use `expert` = 2.*ragged_dot"):
        setup_of(Built(lambda rngs: nnx.Embed(VOCABULARY, VOCABULARY, rngs=rngs)), {"expert": 2})
