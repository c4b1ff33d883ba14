"""Compares SparseLoCo, SPARTA and DeMo with their equations in NumPy."""

import numpy as np
import pytest
from scipy.fft import dctn, idctn

from research.algorithms import SPARTA, DeMo, SparseLoCo
from research.algorithms.replicated.engine.rule import messages_before
from research.communication import Replicas, sent
from research.communication.blocks import ArrayBlocks, cosines
from tests.algorithms.replicated.one_device import CLOSE, copy_to_replicas, rule_of, shapes, train

COUNT = 4
START = np.random.default_rng(0).normal(size=(8, 8)).astype(np.float32)
CHANGES = np.random.default_rng(1).normal(size=(6, COUNT, 8, 8)).astype(np.float32)


def largest(x: np.ndarray, kept: int) -> np.ndarray:
    """Returns `x` [replicas, numbers] with zeros in place of all but the largest numbers."""
    smallest = np.sort(np.abs(x), axis=1)[:, -kept][:, None]
    return np.where(np.abs(x) >= smallest, x, 0)


def in_two_bits(x: np.ndarray) -> np.ndarray:
    """Returns `x` [replicas, numbers] with one of two magnitudes in place of those that are not
    0."""
    result = np.zeros_like(x)
    for row, out in zip(x, result, strict=True):
        is_sent = row != 0
        magnitudes = np.abs(row[is_sent])
        is_large = magnitudes > magnitudes.mean()
        levels = np.where(is_large, magnitudes[is_large].mean(), magnitudes[~is_large].mean())
        out[is_sent] = np.sign(row[is_sent]) * levels
    return result


def test_sparseloco_remembers_what_it_does_not_send() -> None:
    algorithm = SparseLoCo(period=2, share=0.25, memory_decay=0.9, outer_learning_rate=0.8)
    outer = copy_to_replicas(START, COUNT)
    local, memory = outer, np.zeros((COUNT, 64), np.float32)
    for step, (result, _) in enumerate(train(algorithm, outer, list(CHANGES))):
        local = local + CHANGES[step]
        if step % 2:
            memory = 0.9 * memory + (outer - local).reshape(COUNT, 64)
            numbers = in_two_bits(largest(memory, 16))
            memory = memory - numbers
            local = outer = outer - 0.8 * numbers.mean(0).reshape(8, 8)
        np.testing.assert_allclose(result, local, **CLOSE)


def test_sparseloco_can_average_tiles_over_their_senders() -> None:
    change = np.random.default_rng(3).normal(size=(COUNT, 2, 128)).astype(np.float32)
    algorithm = SparseLoCo(period=1, share=0.25, mean_over="senders", tiles=True)
    [(result, _)] = train(algorithm, np.zeros_like(change), [change])
    tiles = [largest(t.reshape(COUNT, -1), 32).reshape(t.shape) for t in np.split(change, 2, 2)]
    numbers = in_two_bits(np.concatenate(tiles, axis=2).reshape(COUNT, -1))
    expected = numbers.sum(0) / np.maximum((numbers != 0).sum(0), 1)
    np.testing.assert_allclose(result[0].ravel(), expected, **CLOSE)


def test_sparta_averages_every_number_once_in_a_period() -> None:
    start = np.random.default_rng(2).normal(size=(COUNT, 8, 6)).astype(np.float32)
    algorithm = SPARTA(period=4)
    still = [np.zeros_like(start)] * 4
    mean = start.mean(0)
    for step, (result, _) in enumerate(train(algorithm, start, still)):
        is_averaged = np.arange(8) % 4 <= step
        expected = np.where(is_averaged[:, None], mean, start)
        np.testing.assert_allclose(result, expected, **CLOSE)


def test_sparta_sends_the_parts_of_all_arrays_in_one_all_reduce() -> None:
    rule = rule_of(SPARTA(period=4), COUNT)
    scheduled = rule.scheduled_messages(shapes(a=(8, 8), b=(4,)), Replicas(COUNT))
    assert messages_before(scheduled, 10) == 10 * 2 * (COUNT - 1)


def test_demo_keeps_all_but_the_largest_frequencies_of_its_momentum() -> None:
    algorithm = DeMo(share=0.25, momentum=0.9, signs=False)
    w = copy_to_replicas(START, COUNT)
    momentum = np.zeros_like(w)
    for step, (result, _) in enumerate(train(algorithm, w, list(CHANGES))):
        momentum = 0.9 * momentum - CHANGES[step]
        frequencies = dctn(momentum, axes=(1, 2), norm="ortho").reshape(COUNT, 64)
        numbers = largest(frequencies, 16).reshape(COUNT, 8, 8)
        update = np.einsum("ji,njk,kl->nil", cosines(8), numbers, cosines(8))
        momentum = momentum - update
        w = w - idctn(numbers.sum(0) / np.maximum((numbers != 0).sum(0), 1), norm="ortho")
        np.testing.assert_allclose(result, w, **CLOSE)


def test_demo_gives_signs_to_the_optimizer() -> None:
    start = copy_to_replicas(START, COUNT)
    [(result, _)] = train(DeMo(), start, [CHANGES[0]])
    np.testing.assert_allclose(np.abs(result - start), 1, **CLOSE)


@pytest.mark.parametrize(("size", "side", "number"), [(1, 1, 1), (10, 4, 1), (4097, 64, 2)])
def test_small_arrays_are_small_blocks(size: int, side: int, number: int) -> None:
    blocks = ArrayBlocks.of(size, share=0.01)
    assert (blocks.side, blocks.number, blocks.kept >= 1) == (side, number, True)
    x = np.arange(size, dtype=np.float32)
    np.testing.assert_array_equal(blocks.join(blocks.cut(x), x.shape), x)


def test_bytes_are_those_of_the_documentation() -> None:
    """With n = 2 replicas on 2 devices, for B bytes of parameters."""
    parameters, bytes_ = shapes(w=(1024, 64)), 4 * 1024 * 64
    for algorithm, expected in (
        (SparseLoCo(share=1 / 64), 0.5625 / 64),
        (DeMo(share=1 / 64), 1.5 / 64),
        (SPARTA(period=256), 1 / 256),
    ):
        [(_, messages)] = rule_of(algorithm, 2).scheduled_messages(parameters, Replicas(2))
        assert sent(messages) == pytest.approx(expected * bytes_, abs=8)
