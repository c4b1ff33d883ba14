"""Ring attention: outputs and gradients equal those of attention, with the documented cost."""

import math
import re
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.models import Specification, TransformerConfig
from research.models.decoder.attention import Attention
from research.parallel.kernels import sharded_attention as ring
from research.parallel.spmd.mesh import MeshConfig

BATCH, LENGTH, FEATURES = 4, 32, 8
Gradients = tuple[jax.Array, jax.Array, jax.Array]


def softmax_attention(query: jax.Array, key: jax.Array, value: jax.Array) -> jax.Array:
    """Computes Vaswani et al. 2017, eq. 1, with all scores at once, in float32."""
    query, key, value = (x.astype(jnp.float32) for x in (query, key, value))
    key, value = (jnp.repeat(x, query.shape[2] // x.shape[2], axis=2) for x in (key, value))
    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) / np.sqrt(query.shape[-1])
    scores = jnp.where(np.tri(query.shape[1], dtype=bool), scores, -jnp.inf)
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores), value)


def inputs(heads: int = 4, key_value_heads: int = 2, dtype: Any = jnp.float32) -> list[jax.Array]:
    """Returns random queries, keys and values, and the gradient of the output."""
    shapes = [
        (BATCH, LENGTH, h, FEATURES) for h in (heads, key_value_heads, key_value_heads, heads)
    ]
    keys = jax.random.split(jax.random.key(0), 4)
    return [jax.random.normal(k, s).astype(dtype) for k, s in zip(keys, shapes, strict=True)]


def with_gradients(
    attend: Callable[..., jax.Array], *arrays: jax.Array
) -> tuple[jax.Array, Gradients]:
    *arguments, gradient = arrays
    out, backward = jax.vjp(attend, *arguments)
    return out, backward(gradient.astype(out.dtype))


def on_mesh(config: MeshConfig, arrays: list[jax.Array], manual: str | None = None) -> Any:
    """Returns the compiled ring with its gradients, and results in order of position."""
    parts = config.context
    sizes = [config.data, config.fsdp, parts, config.tensor]
    mesh = config.build(jax.devices("cpu")[: np.prod(sizes)])
    sharding = NamedSharding(mesh, P(("data", "fsdp"), "context", "tensor"))
    order = ring.zigzag(LENGTH, parts)
    attend = partial(ring.ring_attention, parts=parts)
    function = partial(with_gradients, attend)
    if manual is not None:
        function = jax.shard_map(
            function,
            in_specs=P(manual),
            out_specs=P(manual),
            axis_names={manual},
            check_vma=False,
        )
    with jax.set_mesh(mesh):
        placed = [jax.device_put(np.asarray(x)[:, order], sharding) for x in arrays]
        compiled = jax.jit(function, out_shardings=sharding).lower(*placed).compile()
        results = jax.device_get(compiled(*placed))
    return compiled, jax.tree.map(lambda x: x[:, np.argsort(order)], results)


def assert_is_attention(results: Any, arrays: list[jax.Array], tolerance: float) -> None:
    expected = with_gradients(softmax_attention, *(x.astype(jnp.float32) for x in arrays))
    for leaf, other, array in zip(
        *map(jax.tree.leaves, (results, expected)), arrays[-1:] + arrays[:3], strict=True
    ):
        assert leaf.dtype == array.dtype
        np.testing.assert_allclose(leaf.astype(np.float32), other, rtol=0, atol=tolerance)


# Sums of up to 32 float32 terms of order one, in another order.
FLOAT32 = 1e-5


@pytest.mark.ci_cases("(4, 4)-1")
@pytest.mark.parametrize("parts", [1, 2, 4, 8])
@pytest.mark.parametrize("heads", [(4, 4), (4, 2), (3, 1)], ids=str)
def test_outputs_and_gradients_equal_those_of_a_dense_softmax(
    parts: int, heads: tuple[int, int]
) -> None:
    arrays = inputs(*heads)
    _, results = on_mesh(MeshConfig(context=parts, data=1), arrays)
    assert_is_attention(results, arrays, FLOAT32)


@pytest.mark.exhaustive
def test_computing_rows_in_blocks_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring, "BLOCK", 2)  # a chunk has 4 rows
    arrays = inputs()
    _, results = on_mesh(MeshConfig(context=4, data=1), arrays)
    assert_is_attention(results, arrays, FLOAT32)


@pytest.mark.exhaustive
def test_bfloat16_is_summed_in_float32() -> None:
    """The inputs are exact. Weights and results of up to 4 have errors of 2^-7."""
    arrays = inputs(dtype=jnp.bfloat16)
    _, results = on_mesh(MeshConfig(context=4, data=1), arrays)
    assert_is_attention(results, arrays, 0.03)


@pytest.mark.ci_cases("None-data2-context2-tensor2")
@pytest.mark.parametrize(
    "config",
    [MeshConfig(data=2, context=2, tensor=2), MeshConfig(data=1, fsdp=2, context=4)],
    ids=["data2-context2-tensor2", "fsdp2-context4"],
)
@pytest.mark.parametrize("manual", [None, "data"])
def test_other_dimensions_can_be_split_too(config: MeshConfig, manual: str | None) -> None:
    """This also works inside a shard_map that is manual over another axis, as in a pipeline."""
    arrays = inputs()
    compiled, results = on_mesh(config, arrays, manual)
    assert_is_attention(results, arrays, FLOAT32)
    assert collectives(compiled.as_text()) == {"collective-permute"}


# Balance --------------------------------------------------------------------------------------


def test_zigzag_pairs_the_first_chunk_with_the_last() -> None:
    assert ring.zigzag(16, 2).tolist() == [0, 1, 2, 3, 12, 13, 14, 15, *range(4, 12)]
    assert ring.zigzag(4, 1).tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize("parts", [2, 4, 8])
def test_every_device_has_the_same_work_at_every_step(parts: int) -> None:
    """The blocks that the file lists as full have no masked score, and all others are masked.

    So every device does the same amount of work, and computes no masked score.
    """
    chunks = ring.zigzag(LENGTH, parts).reshape(parts, 2, -1)  # [device, half, rows]

    def visibility(i: int, query_half: int, j: int, key_half: int) -> set[bool]:
        pairs = chunks[i, query_half][:, None] >= chunks[j, key_half]
        return set(pairs.ravel().tolist())

    low, high = ring.LOW, ring.HIGH
    for i in range(parts):
        for s in range(1, parts):
            j = (i - s) % parts
            first, second = (low, high) if i > j else (high, low)
            assert visibility(i, high, j, low) == {True}
            assert visibility(i, first, j, first) == {True}
            assert visibility(i, second, j, second) == {False}
            assert visibility(i, low, j, high) == {False}
    keys_seen = (chunks + 1).sum(axis=(1, 2))
    assert set(keys_seen.tolist()) == {LENGTH * (LENGTH + 1) // 2 // parts}


# Communication --------------------------------------------------------------------------------


def collectives(program: str) -> set[str]:
    return set(
        re.findall(r" (all-\w+(?:-\w+)*?|reduce-scatter|collective-[a-z]+)(?:-start)?\(", program)
    )


def permuted(program: str, trips: int) -> tuple[int, int]:
    """Returns the number of a device's collective-permutes, and the bytes that it sends in them.

    A collective outside of the entry computation is in a loop, and counts `trips` times.
    """
    calls = sent = 0
    for computation in re.split(r"\n(?=\S)", program):
        times = 1 if computation.startswith("ENTRY") else trips
        for shape in re.findall(r"= f32\[([\d,]+)\]\S* collective-permute\(", computation):
            calls += times
            sent += times * 4 * int(np.prod([int(size) for size in shape.split(",")]))
    return calls, sent


@pytest.mark.slow_cases("8")
@pytest.mark.parametrize("parts", [4, 8])
def test_only_keys_values_and_their_gradients_are_sent(parts: int) -> None:
    arrays = inputs()
    compiled, _ = on_mesh(MeshConfig(context=parts, data=1), arrays)
    program = compiled.as_text()
    assert collectives(program) == {"collective-permute"}
    one_step = {f"{{{i},{(i + 1) % parts}}}" for i in range(parts)}
    for pairs in re.findall(r"source_target_pairs=\{(\S+)\}", program):
        assert set(re.findall(r"\{\d+,\d+\}", pairs)) == one_step
    keys = arrays[1].nbytes // parts
    calls, sent = permuted(program, trips=parts - 2)
    assert calls == 2 * (2 * (parts - 1) + parts)
    assert sent == (parts - 1) * 2 * keys + (parts - 1) * 2 * keys + parts * 2 * keys


# Memory ---------------------------------------------------------------------------------------


def compile_layer(method: Any, length: int, parts: int) -> Any:
    """Compiles the attention of one layer, with its gradients."""
    config = TransformerConfig(
        width=64, heads=4, key_value_heads=2, positions="rotary", context_parallelism=method
    )
    mesh = MeshConfig(data=1, context=parts).build(jax.devices("cpu")[:parts])
    split = NamedSharding(mesh, P(None, "context"))
    with jax.set_mesh(mesh):
        module = nnx.eval_shape(lambda: Attention(config, nnx.Rngs(0)))
        graph, parameters = nnx.split(module)

        def loss(parameters: Any, x: jax.Array) -> jax.Array:
            return jnp.sum(nnx.merge(graph, parameters)(x) ** 2)

        x = jax.ShapeDtypeStruct((1, length, config.width), jnp.float32, sharding=split)
        gradient = jax.jit(jax.grad(loss, (0, 1)), out_shardings=(None, split))
        return gradient.lower(parameters, x).compile()


def temporaries(method: Any, length: int, parts: int) -> int:
    """Returns the bytes per device, without arguments and results."""
    analysis = compile_layer(method, length, parts).memory_analysis()
    return int(analysis.temp_size_in_bytes)


@pytest.mark.exhaustive
def test_memory_decreases_with_the_number_of_devices() -> None:
    ring_2, ring_4, ring_8 = (temporaries("ring", 8192, parts) for parts in (2, 4, 8))
    assert ring_4 < 0.6 * ring_2 and ring_8 < 0.6 * ring_4
    # As in the paper, the context can grow with the devices, with constant memory for each.
    assert temporaries("ring", 4096, 4) == pytest.approx(ring_8, rel=0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("remat", ["none", "full"])
def test_no_array_of_a_loop_over_layers_grows_with_the_square_of_the_length(remat: Any) -> None:
    """JAX computes what is equal in all layers before their loop, such as masks."""
    length, parts = 2**16, 8
    config = TransformerConfig(2, 2, 1, context_parallelism="ring", remat=remat)
    model = nnx.eval_shape(lambda: config.build(Specification((length,), outputs=2), nnx.Rngs(0)))
    graph, state = nnx.split(model)
    gradient = jax.grad(lambda state, tokens: nnx.merge(graph, state)(tokens).sum())
    with jax.set_mesh(MeshConfig(data=1, context=parts).build(jax.devices())):
        text = jax.jit(gradient).lower(state, np.zeros((1, length), int)).as_text()
    shapes = {*re.findall(r"tensor<([\dx]+)x[a-z]", text)}
    assert max(math.prod(map(int, shape.split("x"))) for shape in shapes) <= ring.BLOCK * length
