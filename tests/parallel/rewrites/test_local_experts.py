"""A mixture with `ragged_dot` has the values and gradients of plain JAX after its rewrite."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import ComputeConfig, MeshConfig
from research.parallel.jaxprs.rewriting import equations_of, pruned, with_rewrites
from research.parallel.jaxprs.tracing import known_primitives, make_jaxpr
from research.parallel.rewrites.experts import sorted_tokens as experts
from research.parallel.rewrites.experts.sorted_tokens import with_local_experts
from research.recipe.findings import findings
from tests.models.experts.test_dropless import use_the_form_for_accelerators
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)

EXPERTS, WIDTH, K = 4, 6, 2
SHAPES = {"router": (WIDTH, EXPERTS), "up": (EXPERTS, WIDTH, 16), "down": (EXPERTS, 8, WIDTH)}


def mixture(w, x, form=""):
    shares, chosen = jax.lax.top_k(jax.nn.softmax(x @ w["router"]), K)
    chosen = jnp.ones_like(chosen) if form == "all choose one expert" else chosen
    chosen = 2 * chosen - 1 if form == "choices out of range" else chosen
    order = jnp.argsort(chosen.ravel())
    sizes = jnp.bincount(chosen.ravel(), length=EXPERTS)
    sizes = jnp.minimum(sizes, 5) if form == "sizes that leave out rows" else sizes
    multiply = partial(jax.lax.ragged_dot, precision="highest" if form == "precision" else None)
    rows = jnp.take(jnp.repeat(x, K, 0), order, 0) if form == "take" else x[order // K]
    rows = x[order % len(x)] if form == "tokens of other devices" else rows
    rows = x[jnp.repeat(jnp.arange(len(x)), K)[order], :] if form == "scale" else rows
    gate, value = jnp.split(multiply(rows, w["up"], sizes), 2, axis=1)
    hidden = (
        jax.nn.relu(gate - jax.lax.stop_gradient(gate) if form == "relu at 0" else gate) * value
    )
    hidden = {
        "bias": lambda: hidden + w["down"][..., 0][chosen.ravel()[order]],
        "norm": lambda: value / jnp.linalg.norm(value, axis=1, keepdims=True) * w["up"][0, :1, :8],
        "mean over rows": lambda: hidden - hidden.mean(0),
        "dropout": lambda: hidden * jax.random.bernoulli(jax.random.key(0), 0.5, hidden.shape),
        "positions": lambda: jax.jit(lambda h: h * jnp.arange(len(h))[:, None])(hidden),
    }.get(form, lambda: hidden)()
    rows = multiply(hidden, w["down"], sizes[::-1] if form == "other sizes" else sizes)
    if form == "scale":  # as in Gemma
        of_rows = jnp.repeat(jnp.arange(EXPERTS), sizes, total_repeat_length=len(rows))
        rows *= w["router"][0][of_rows, None]
    if form == "scatter":
        return x.at[order // K].add(rows * shares.ravel()[order, None])
    back = order if form == "no inverse" else jnp.argsort(order, descending=form == "descending")
    y = (rows[back].reshape(-1, K, WIDTH) * shares[..., None]).sum(1)
    return y + (hidden[0, 0] if form == "read twice" else 0)


def rewritten(form, tokens=16):
    """Returns the rewritten function and the plain one, their arguments, and the notes."""
    random, notes = np.random.default_rng(0), []
    w = {name: random.normal(size=shape).astype("float32") for name, shape in SHAPES.items()}

    def function(w, x):
        return with_rewrites(lambda: mixture(w, x, form), w, [with_local_experts(notes)], notes)()

    x = random.normal(size=(tokens, WIDTH)).astype("float32")
    return function, partial(mixture, form=form), (w, x), notes


@known_primitives()  # as in a step
def with_gradients(function, arguments):
    def both(*arguments):
        y, backward = jax.vjp(function, *arguments)
        return y, backward(jnp.cos(y))

    return jax.jit(both)(*arguments)


@pytest.mark.ci_cases(
    "-16-{'data': 2, 'fsdp': 2, 'tensor': 2}",
    "scatter-6-{'data': 4}",
    "scatter-6-{'data': 1, 'expert': 4}",
)
@pytest.mark.quick_cases("scatter-6-{'data': 4}", "scatter-6-{'data': 1, 'expert': 4}")
@pytest.mark.parametrize(
    ("form", "tokens", "mesh"),
    [
        ("", 16, {"data": 2, "fsdp": 2, "tensor": 2}),
        ("", 16, {"data": 1, "tensor": 2}),  # no axis splits the tokens
        ("scatter", 6, {"data": 4}),  # the devices do not divide the tokens
        ("take", 16, {"data": 1}),
        ("choices out of range", 16, {"data": 2}),
        ("bias", 16, {"data": 2}),
        ("scale", 16, {"data": 2, "expert": 2}),
        ("sizes that leave out rows", 16, {"data": 2}),
        ("tokens of other devices", 16, {"data": 2}),
        ("relu at 0", 16, {"data": 1}),  # its custom derivative is 0, and that of `max` is 0.5
        ("scatter", 6, {"data": 1, "expert": 4}),
        ("all choose one expert", 16, {"data": 1, "expert": 4}),
        ("norm", 16, {"data": 2, "expert": 2}),  # of the padding, it would be NaN
        ("sizes that leave out rows", 16, {"data": 1, "fsdp": 2, "expert": 2, "tensor": 2}),
    ],
    ids=str,
)
def test_a_rewritten_mixture_equals_plain_jax(form, tokens, mesh):
    compare(form, tokens, mesh)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "mesh"),
    [
        ("all choose one expert", {"expert": 4}),
        ("bias", {"expert": 2, "tensor": 2}),
        ("scatter", {"expert": 2, "fsdp": 2}),
        ("norm", {"expert": 2}),
    ],
    ids=str,
)
def test_the_rounds_of_accelerators_equal_plain_jax(form, mesh, monkeypatch):
    use_the_form_for_accelerators(monkeypatch)
    monkeypatch.setattr(experts, "obstacle_to_kernel", lambda _: "runs on no CPU")
    compare(form, 16, {"data": 1} | mesh)


@pytest.mark.parametrize(
    ("form", "sorts_all"),
    [("", False), ("scatter", False), ("bias", False), ("sizes that leave out rows", True)],
)
def test_no_device_sorts_all_choices_if_the_sizes_count_them(form, sorts_all):
    function, _, arguments, notes = rewritten(form)
    with jax.set_mesh(MeshConfig(data=8).build()):
        needed = equations_of(pruned(make_jaxpr(function)(*arguments).jaxpr)[0])
    lengths = {each.invars[0].aval.size for each in needed if each.primitive.name == "sort"}
    assert (16 * K in lengths) == sorts_all == (notes[0].text == experts.SORTS_ALL)


def compare(form, tokens, mesh):
    function, plain, arguments, notes = rewritten(form, tokens)
    expected, config = with_gradients(plain, arguments), MeshConfig(**mesh)
    with jax.set_mesh(config.build(jax.devices()[: config.named_devices])):
        found = with_gradients(function, arguments)
        needed = equations_of(pruned(make_jaxpr(function)(*arguments).jaxpr)[0])
    assert all(each.primitive.name != "ragged_dot_general" for each in needed)
    assert notes and all(note.is_replaced and __file__ in note.place for note in notes)
    for own, right in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(
            own, right, atol=1e-4 * np.abs(right).max(), equal_nan=False
        )  # float32


@pytest.mark.quick_cases("no inverse")
@pytest.mark.parametrize(
    "form",
    [
        *("mean over rows", "dropout", "positions", "other sizes", "precision"),
        *("no inverse", "descending", "read twice"),
    ],
)
def test_a_near_miss_stays_as_it_is(form):
    function, plain, arguments, notes = rewritten(form)
    assert str(make_jaxpr(function)(*arguments)) == str(make_jaxpr(plain)(*arguments))
    assert [note.is_replaced for note in notes] == [False, False]


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["precision", "read twice"])
def test_a_near_miss_costs_no_other_mixture_its_rewrite(form):
    (w, x), notes = jax.tree.map(jnp.asarray, rewritten("")[2]), []

    def plain():
        return mixture(w, mixture(w, x), form)

    found = with_rewrites(plain, w, [with_local_experts(notes)], notes)()
    assert [note.is_replaced for note in notes] == [True, True, False, False]
    np.testing.assert_allclose(found, plain(), atol=1e-5 * abs(found).max())  # other sums


class Block(nnx.Module):
    def __init__(self, rngs):
        self.w = nnx.Dict({n: nnx.Param(rngs.normal(shape) / 3) for n, shape in SHAPES.items()})

    def __call__(self, x):
        w = {name: self.w[name][...] for name in SHAPES}
        return x + mixture(w, x.reshape(-1, WIDTH)).reshape(x.shape)


class Network(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(2)])

    def __call__(self, tokens):
        x = self.embed(tokens)
        for block in self.blocks:
            x = block(x)
        return self.embed.attend(x)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mesh", [{"fsdp": 2}, {"stage": 2, "fsdp": 2}], ids=str)
def test_a_model_with_remat_equals_plain_flax(mesh):
    compute, batch = ComputeConfig(remat="full"), token_batch()
    single = run_step_of(Built(Network), mesh, blocks="blocks", compute=compute)
    result, plain = step_of(single, batch), Network(nnx.Rngs(0))
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, ("blocks",)))
    assert "a sort on each device" in findings(single)["rewritten"]


def test_the_option_switches_it_off():
    single = run_step_of(Built(Network), compute=ComputeConfig(local_experts=False))
    assert not single.notes
