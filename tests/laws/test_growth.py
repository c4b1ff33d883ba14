"""Law of growth: with the same work for each device, more devices cost a device no more.

The batch grows with the devices along `data` and `fsdp`, and the length with those along `context`.

A ring sends (n - 1) / n of an array, so the law counts whole arrays: the payloads of collectives.
"""

import contextlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.cost.topology import compiling_for
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.gradients import step
from research.parallel.spmd.compilation import compile_program
from tests.laws.random_steps import blocks
from tests.laws.random_steps.grammar import of_blocks

ROWS, TOKENS, WIDTH, WORDS, LAYERS = 4, 2048, 256, 16_384, 2
cross_entropy = optax.softmax_cross_entropy_with_integer_labels


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, "float32")


WEIGHTS = {
    "embed": floats(WORDS, WIDTH),
    "blocks": {"up": floats(LAYERS, WIDTH, 4 * WIDTH), "down": floats(LAYERS, 4 * WIDTH, WIDTH)},
    "head": floats(WIDTH, WORDS),
}
BYTES = 4 * sum(weight.size for weight in jax.tree.leaves(WEIGHTS))


def features(w, tokens):
    def block(x, w):
        return x + jax.nn.gelu(x @ w["up"]) @ w["down"], None

    return jax.lax.scan(block, w["embed"][tokens], w["blocks"])[0]


def language_model(w, tokens):
    return cross_entropy(features(w, tokens) @ w["head"], tokens).mean(), ()


def returned_rows(w, tokens):
    x = features(w, tokens)
    return jnp.square(x).mean(), x


class Cost(NamedTuple):
    memory: int
    flops: float
    payload: int


def cost_of(loss, mesh, topology=None, weights=WEIGHTS, rows=ROWS, **options):
    """Returns the cost of one device, in a program for CPUs or for a `topology`."""
    rows *= mesh.get("data", 1) * mesh.get("fsdp", 1)
    with compiling_for(topology) if topology else contextlib.nullcontext(jax.devices()) as devices:
        grid = np.resize(np.array(devices), tuple(mesh.values()))
        tokens = jax.ShapeDtypeStruct((rows, TOKENS * mesh.get("context", 1)), "int32")
        mesh = jax.sharding.Mesh(grid, tuple(mesh))
        sharded = research.shard(loss, weights, tokens, mesh=mesh, has_aux=True, **options)
        w = jax.tree.map(lambda w, s: w.update(sharding=s), weights, sharded.shardings(weights))
        tokens = tokens.update(sharding=sharded.batch_sharding)
        lowered = sharded.jit(sharded.value_and_grad).lower(w, tokens)
        with jax.set_mesh(sharded.mesh):
            compiled = compile_program(lowered)
    program, memory = parse(compiled.as_text()), compiled.memory_analysis()
    sent = collectives(program, dict(sharded.mesh.shape), one_branch=True)
    payload = sum(each.payload * each.calls for each in sent)
    held = memory.temp_size_in_bytes + memory.output_size_in_bytes
    return Cost(held, matrix_flops(program), payload)


def assert_no_growth(few, many):
    """A tenth is for vectors with one number for each token. A gathered batch would double."""
    for name, before, after in zip(Cost._fields, few, many, strict=True):
        assert after <= 1.1 * before, (name, few, many)


def test_fsdp_sends_three_times_the_weights_whatever_the_devices_and_the_chunks():
    few, many = (cost_of(language_model, {"fsdp": n}) for n in (2, 8))
    assert_no_growth(few, many)
    assert many.payload <= 3 * BYTES
    assert many.flops == pytest.approx(6 * ROWS * TOKENS * (BYTES / 4 - WORDS * WIDTH))


@pytest.mark.exhaustive
def test_the_law_notices_examples_that_leave_their_devices(monkeypatch):
    monkeypatch.setattr(step, "with_local_examples", lambda batch, program, warns: program)
    assert cost_of(language_model, {"fsdp": 8}).payload > 3 * BYTES


def linear_attention(w, tokens):
    """A model whose scan passes the state of 8 heads from chunk to chunk."""
    x = features(w, tokens).reshape(len(tokens), -1, 64, 8, WIDTH // 8)
    added = jnp.einsum("bcthd,bcthe->cbhde", x, x)
    _, states = jax.lax.scan(lambda s, new: (0.9 * s + new, s), jnp.zeros(added.shape[1:]), added)
    x = jnp.einsum("bcthd,cbhde->bcthe", x, states).reshape(*tokens.shape, WIDTH)
    return cross_entropy(x @ w["head"], tokens).mean(), ()


@pytest.mark.parametrize(
    "options",
    [{}, pytest.param({"remat": True, "shard_over_context": True}, marks=pytest.mark.exhaustive)],
    ids=["plain", "remat"],
)
def test_nothing_grows_with_the_length(options):
    meshes = ({"context": n} for n in (2, 8))
    assert_no_growth(*(cost_of(linear_attention, mesh, **options) for mesh in meshes))


def test_rows_that_leave_the_microbatches_stay_sharded():
    meshes = ({"data": n, "fsdp": 2} for n in (2, 4))
    assert_no_growth(*(cost_of(returned_rows, mesh, microbatches=2) for mesh in meshes))


def test_three_axes_gather_no_logits():
    mesh = {"data": 2, "fsdp": 2, "tensor": 2}
    cost = cost_of(language_model, mesh, microbatches=2, kernels=False)
    assert cost.payload < 4 * ROWS * TOKENS * WORDS


def test_shares_of_a_block_s_input_cost_no_all_gather_of_its_gradient():
    """A block has one all-reduce in each pass. Each pass gathers its input, and the loss gathers
    the last output."""
    weights = {"blocks": WEIGHTS["blocks"]}

    def loss(w, tokens):
        return returned_rows(w | {"embed": jnp.eye(WIDTH)}, tokens)[0], ()

    cost = cost_of(loss, {"tensor": 2}, weights=weights, remat="full")
    assert cost.payload // (4 * ROWS * TOKENS * WIDTH) <= 4 * LAYERS + 1


def assert_no_growth_of(program, monkeypatch):
    """Compiles a program at real sizes, with 2 and with 4 or 8 devices along its batch."""
    for name, size in {"LENGTH": TOKENS, "WIDTH": WIDTH, "WORDS": WORDS}.items():
        monkeypatch.setattr(blocks, name, size)
    model = nnx.eval_shape(lambda: blocks.Network(program.idioms, program.layers, nnx.Rngs(0)))
    graph, weights, rest = nnx.split(model, nnx.Param, ...)
    rest = jax.tree.map(lambda x: jnp.ones(x.shape, x.dtype), rest)

    def loss(w, tokens):
        outputs = nnx.merge(graph, w, rest, copy=True)(tokens, tokens[:, :12] / WORDS)
        total, count, metrics = blocks.loss(outputs, {"targets": tokens})
        return total / count, metrics

    options = {"weights": jax.tree.map(lambda w: floats(*w.shape), weights), "blocks": "blocks"}
    options |= program.layout
    mesh = options.pop("mesh")
    # For fewer tokens than a table has rows, XLA rightly sends the rows in place of the table.
    options["rows"] = ROWS * options.get("microbatches", 1)
    axes = [a for a in ("stage", "tensor", "context", "data", "fsdp") if a in mesh]
    growing = "data" if "data" in axes else "fsdp"
    fixed = {axis: 2 for axis in axes[:1] if axis != growing}  # 8 devices allow only one
    meshes = (fixed | {growing: n} for n in (2, 4 if fixed else 8))
    assert_no_growth(*(cost_of(loss, mesh, **options) for mesh in meshes))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "program",
    [
        "flag+unet micro+zero2 sgd 2",
        "recurrence+unused+while+custom_jvp+spread remat sgd 2",
        "maximum+unused+encoder+head interleaved sgd 4",
        "recurrence+associative+array+cond+spread zb-v+data sgd 4",
        "inject+convolution+while+tied+encoder+values zb-v+remat sgd 4",
        "custom_jvp+inject+key+booleans micro sgd 2",
    ],
)
def test_nothing_grows_in_a_program_with_many_idioms(program, monkeypatch):
    assert_no_growth_of(of_blocks(program), monkeypatch)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("axes", "options"),
    [({}, {}), ({}, {"remat": True}), ({"tensor": 2}, {}), ({"stage": 2}, {})],
    ids=["plain", "remat", "tensor", "stage"],
)
def test_nothing_grows_from_8_to_64_gpus_along_fsdp(axes, options):
    pytest.importorskip("jax_plugins")
    meshes = (axes | {"fsdp": n} for n in (8, 64))
    assert_no_growth(*(cost_of(language_model, mesh, "h100:128", **options) for mesh in meshes))


@pytest.mark.exhaustive
@pytest.mark.parametrize("axis", ["data", "tensor", "stage"])
@pytest.mark.parametrize("remat", [False, True])
def test_a_huge_table_that_is_also_the_head_has_the_gradients_of_one_device(axis, remat):
    def loss(w, items):
        x = w["table"][items[:, :-1]]
        for matrix in w["blocks"]:
            x = jnp.tanh(x @ matrix)
        logits = x @ w["table"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, items[:, 1:]).mean()

    random = np.random.default_rng(0)
    blocks = random.standard_normal((2, 8, 8), "float32") / 3
    weights = {"table": random.standard_normal((2**17, 8), "float32"), "blocks": [*blocks]}
    items = random.integers(2**17, size=(16, 3))
    mesh = {"fsdp": 4, axis: 2}
    sharded = research.shard(loss, weights, items, mesh=mesh, remat=remat, microbatches=2)
    found = sharded.jit(sharded.value_and_grad)(sharded.place(weights), items)
    expected = jax.jit(jax.value_and_grad(loss))(weights, items)
    for actual, right in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(actual, right, rtol=1e-4, atol=1e-5)
