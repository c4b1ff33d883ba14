"""Poisson batches have the distribution that the privacy accounting assumes."""

import numpy as np
import pytest
from scipy import stats
from scipy.stats import binom

from research.data import CyclicBatches, LabeledArrays, PoissonBatches
from research.data.sampling import random_streams
from research.data.sampling.poisson import TAIL, padded_batch_size
from research.data.sampling.random_streams import keys_of_seed, poisson_sample

COUNT = 50
SOURCE = LabeledArrays(np.arange(COUNT)[:, None].astype(np.float32), np.arange(COUNT))


def batches(seed: int = 3, probability: float = 0.25) -> PoissonBatches:
    return PoissonBatches(SOURCE, probability, rows=48, microbatches=6, keys=keys_of_seed(seed))


@pytest.mark.parametrize(("count", "q"), [(60_000, 256 / 60_000), (1_437, 0.2), (40, 0.5)])
def test_the_padded_batch_size_is_exceeded_with_at_most_the_tail_probability(
    count: int, q: float
) -> None:
    size = padded_batch_size(count, q)
    assert binom.logsf(size, count, q) <= np.log(TAIL)
    assert size <= min(count, count * q + 12 * np.sqrt(count * q * (1 - q)))


def test_cyclic_batches_contain_every_example_once_per_cycle() -> None:
    cyclic = CyclicBatches(SOURCE, 5, rows=48, microbatches=6, keys=keys_of_seed(3))
    first = [np.sort(cyclic.indexes(step)) for step in range(5)]
    np.testing.assert_array_equal(np.sort(np.concatenate(first)), np.arange(COUNT))
    for step in range(5):
        np.testing.assert_array_equal(np.sort(cyclic.indexes(step + 10)), first[step])
    assert cyclic.rows(7, range(48))["weights"].sum() == len(first[2])
    # If one example is removed, the others stay in their groups.
    fewer = LabeledArrays(SOURCE.inputs[:-1], SOURCE.targets[:-1])
    others = CyclicBatches(fewer, 5, rows=48, microbatches=6, keys=keys_of_seed(3))
    for step in range(5):
        group = np.sort(others.indexes(step))
        np.testing.assert_array_equal(group, np.setdiff1d(first[step], [COUNT - 1]))


def test_all_examples_can_be_sampled() -> None:
    assert padded_batch_size(100, 1.0) == 100
    np.testing.assert_array_equal(np.sort(poisson_sample(100, 1.0, bytes(32), 100)), np.arange(100))


@pytest.fixture(params=["by example", "by gaps"])
def _both_samplers(request, monkeypatch):
    if request.param == "by gaps":
        monkeypatch.setattr(random_streams, "FEW_EXAMPLES", 0)


def test_a_sample_costs_random_numbers_for_its_members_only():
    """A number for each of these examples would take 8 TB."""
    samples = [poisson_sample(10**12, 1e-10, keys_of_seed(0)(step), 999) for step in range(100)]
    members = np.concatenate(samples)
    assert len(members) == pytest.approx(10_000, abs=500)  # five standard deviations
    assert len(set(members)) == len(members)
    assert stats.kstest(members / 10**12, "uniform").pvalue > 1e-4


@pytest.mark.usefixtures("_both_samplers")
def test_every_example_is_sampled_independently() -> None:
    steps, q, keys = 4_000, 0.3, keys_of_seed(7)
    is_sampled = np.zeros((steps, COUNT))
    for step in range(steps):
        is_sampled[step, poisson_sample(COUNT, q, keys(step), COUNT)] = 1
    deviation = np.sqrt(q * (1 - q) / steps)
    assert np.abs(is_sampled.mean(axis=0) - q).max() < 5 * deviation
    sizes = is_sampled.sum(axis=1)
    assert sizes.var() == pytest.approx(COUNT * q * (1 - q), rel=0.15)
    pairs = np.corrcoef(is_sampled, rowvar=False) - np.eye(COUNT)
    assert np.abs(pairs).max() < 5.5 / np.sqrt(steps)


def test_batches_are_a_function_of_seed_and_step() -> None:
    first, again, other = batches(), batches(), batches(seed=4)
    assert [first.indexes(s).tolist() for s in range(5)] == [
        again.indexes(s).tolist() for s in reversed(range(5))
    ][::-1]
    assert first.indexes(2).tolist() != first.indexes(3).tolist()
    assert first.indexes(2).tolist() != other.indexes(2).tolist()


def test_microbatches_fill_up_one_after_another() -> None:
    reader = batches()
    for step in range(20):
        rows = reader.rows(step, range(48))
        weights = rows["weights"].reshape(8, 6).T  # row i is in microbatch i mod 6
        counts = weights.sum(axis=1)
        full = len(reader.indexes(step)) // 8
        assert (counts[:full] == 8).all() and (counts[full + 1 :] == 0).all()
        sampled = rows["targets"][rows["weights"] > 0]
        assert sorted(sampled) == sorted(reader.indexes(step))


def test_some_rows_are_the_same_as_in_the_whole_batch() -> None:
    whole = batches().rows(5, range(48))
    part = batches().rows(5, [3, 40, 7])
    for name in whole:
        np.testing.assert_array_equal(part[name], whole[name][[3, 40, 7]])
    ahead = next(batches().iterate(5, range(48)))
    np.testing.assert_array_equal(ahead["inputs"], whole["inputs"])


@pytest.mark.usefixtures("_both_samplers")
def test_examples_that_do_not_fit_are_left_out_at_random() -> None:
    samples = [poisson_sample(COUNT, 0.5, keys_of_seed(0)(step), 10) for step in range(300)]
    assert {len(sample) for sample in samples} == {10}
    assert np.bincount(np.concatenate(samples), minlength=COUNT).min() > 30
