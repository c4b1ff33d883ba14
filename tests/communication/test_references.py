"""Compares exchanges with their sources in NumPy, on zero gradients, tiles and stacked layers."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.fft import dctn, idctn

from research.aggregation import Quantize
from research.aggregation.stages import AggregationContext
from research.algorithms import DeMo, Setup
from research.communication import (
    QSGD,
    BFloat16,
    Int8,
    LowBit,
    PowerSGD,
    Replicas,
    Sign,
    StepContext,
    adasum,
)
from research.communication.collective import LOCAL_REPLICA
from research.optimizers import SGD


def exchanged(init, apply, trees, alive=None):
    """Returns what replica 0 gets in each step. `trees` have arrays [replicas, ...]."""
    count = len(jax.tree.leaves(trees)[0])

    def of_replica(tree, state, number, alive, step):
        context = StepContext(Replicas(1, count), step, number, jax.random.key(0), alive)
        return apply(tree, state, context)

    update = jax.jit(jax.vmap(of_replica, (0, 0, 0, 0, None), axis_name=LOCAL_REPLICA))
    state, results = jax.jit(jax.vmap(init))(trees[0]), []
    for step, tree in enumerate(trees):
        result, state = update(tree, state, np.arange(count), alive, step)
        results.append(jax.tree.map(lambda leaf: np.asarray(leaf)[0], result))
    return results


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape).astype(np.float32)


POWER = PowerSGD(3).collective(Replicas(1, 2))


@pytest.mark.parametrize(("zero_steps", "scale"), [(2, 1.0), (0, 1e-12)])
def test_powersgd_follows_the_paper_after_zero_gradients_and_for_tiny_ones(zero_steps, scale):
    gradients = scale * normal(7, 2, 12, 9)
    gradients[:zero_steps] = 0
    found = exchanged(POWER.init, POWER.apply, [{"w": g} for g in gradients])
    q, error = np.float64(POWER.init({"w": jnp.zeros((12, 9))}).right["w"][0]), 0.0
    for g, result in zip(gradients[zero_steps:], found[zero_steps:], strict=True):
        m = g.mean(0) + error
        p = np.linalg.qr(m @ q)[0]
        q = m.T @ p
        error = m - p @ q.T
        np.testing.assert_allclose(result["w"], p @ q.T, atol=1e-3 * scale)  # rounding grows


def test_powersgd_is_exact_below_its_rank_and_regains_that_rank():
    constant, of_rank_3 = np.full((12, 9), 0.7, np.float32), normal(12, 3) @ normal(3, 9)
    gradients = [constant, constant, of_rank_3]
    found = exchanged(POWER.init, POWER.apply, [{"w": np.stack([g, g])} for g in gradients])
    np.testing.assert_allclose([result["w"] for result in found], gradients, atol=1e-3)


@pytest.mark.parametrize(
    ("name", "shape", "matrix", "tile"),
    [
        ("kernel", (128, 100), (128, 100), (64, 50)),
        ("bias", (96,), (1, 96), (1, 48)),
        ("blocks", (2, 16, 2, 8), (32, 16), (16, 16)),  # two layers of attention
    ],
)
def test_demo_has_the_signs_of_its_authors(name, shape, matrix, tile):
    """With a falling learning rate, and a fourth replica that has failed."""
    gradients = normal(4, 4, *shape)
    setup = Setup(None, None, SGD(0.3, schedule="linear"), None, 4, 4)
    rule = DeMo(per_tile=32).rule(setup, Replicas(1, 4))
    found = exchanged(
        rule.init, rule.on_gradients, [{name: g} for g in gradients], np.arange(4) < 3
    )
    delta, expected = np.zeros((3, *matrix)), np.zeros(matrix)
    for step, result in enumerate(found):
        delta = 0.999 * delta + 0.3 * (1 - step / 4) * gradients[step, :3].reshape(delta.shape)
        for i, j in itertools.product(range(0, matrix[0], tile[0]), range(0, matrix[1], tile[1])):
            place = np.s_[..., i : i + tile[0], j : j + tile[1]]
            waves = dctn(delta[place], axes=(1, 2), norm="ortho")
            is_sent = abs(waves) >= np.sort(abs(waves).reshape(3, -1))[:, -32, None, None]
            delta[place] -= idctn(waves * is_sent, axes=(1, 2), norm="ortho")
            mean = (waves * is_sent).sum(0) / np.maximum(is_sent.sum(0), 1)
            expected[place] = idctn(mean, norm="ortho")
        is_clear = abs(expected) > 1e-5  # rounding decides the other signs
        signs = result[name].reshape(matrix)
        np.testing.assert_array_equal(signs[is_clear], np.sign(expected[is_clear]))


def test_adasum_treats_each_stacked_layer_by_itself():
    """The gradients of the first layer are parallel, and those of the second orthogonal."""
    gradients = np.array([[[1, 2], [3, 0]], [[1, 2], [0, 4]]], np.float32)
    [result] = exchanged(*adasum(2)[:2], [{"blocks": gradients}])
    np.testing.assert_allclose(result["blocks"], [[1, 2], [3, 4]])


def in_bfloat16(x):
    """Rounds float32 to its upper 16 bits, with ties to even."""
    bits = np.float32(x).view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000).view(np.float32)


def in_int8(x):
    step = abs(x).max() / 127
    return step * np.round(x / step) if step else x


COMPRESSORS = {
    "bfloat16": (BFloat16(), in_bfloat16),
    "int8": (Int8(), in_int8),
    "sign": (Sign(), lambda x: abs(x).mean() * np.where(x < 0, -1, 1).astype(x.dtype)),
}


def nearest_of(count):
    def compress(x):
        levels = np.linspace(x.min(), x.max(), count)
        return levels[abs(x[:, None] - levels).argmin(1)]

    return compress


LOW_BITS = {f"{bits} bits": (LowBit(bits), nearest_of(2**bits)) for bits in (2, 5, 8)}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", COMPRESSORS | LOW_BITS)
def test_quantized_means_follow_the_two_steps_of_one_bit_adam(name):
    """With a step of zeros, entries that are always zero, and a replica that has failed."""
    exchange, compress = (COMPRESSORS | LOW_BITS)[name]
    gradients = normal(5, 3, 48) * np.float32(np.arange(48) % 7 > 0)
    gradients[0] = 0
    collective = exchange.collective(Replicas(1, 3))
    found = exchanged(*collective[:2], [{"w": g} for g in gradients], np.arange(3) != 1)
    errors, server = np.zeros((2, 48), np.float32), np.zeros(48, np.float32)
    for g, result in zip(gradients[:, [0, 2]], found, strict=True):
        for part in (np.s_[j::3] for j in range(3)):
            corrected = g[:, part] + errors[:, part]
            sent = np.array([compress(row) for row in corrected])
            mean = sent.mean(0) + server[part]
            errors[:, part], server[part] = corrected - sent, mean - compress(mean)
            np.testing.assert_allclose(result["w"][part], compress(mean), atol=1e-5)  # rounding


@pytest.mark.parametrize("name", COMPRESSORS)
def test_a_client_quantizes_each_array_by_itself(name):
    update = {"small": 1e-6 * normal(4, 8), "large": 50 * normal(16), "zero": 0 * normal(8)}
    context = AggregationContext(0, jax.random.key(0))
    found, _ = jax.jit(Quantize(name).functions(()).apply)(update, (), context)
    for key, x in update.items():
        np.testing.assert_allclose(found[key], COMPRESSORS[name][1](x), rtol=1e-5)


def test_qsgd_chooses_between_the_two_nearest_levels_with_the_papers_probabilities():
    x, draws = normal(16) * (np.arange(16) > 1), 4000
    codec, level = QSGD.codec(), np.linalg.norm(x) / 127
    parts = np.tile(x, (draws, 1, 1))
    found = jax.jit(lambda: codec.decode(codec.encode(parts, jax.random.key(0))))()
    is_up = np.asarray(found)[:, 0] * np.sign(x) / level - np.floor(abs(x) / level)
    np.testing.assert_allclose(is_up, is_up > 0.5, atol=1e-4)
    assert not np.asarray(found)[..., :2].any()
    # Five standard deviations of a share.
    np.testing.assert_allclose(is_up.mean(0), abs(x) / level % 1, atol=2.5 / draws**0.5)
