"""The data order is a pure function of (seed, step), for any number of hosts and any first step."""

import itertools
import subprocess
import sys
import threading

import numpy as np
import pytest

from research.data.dataset import LabeledArrays
from research.data.sampling.batches import Batches, evaluation_batches, shuffled
from research.errors import UserError


def numbered(examples: int) -> LabeledArrays:
    """Returns a source whose example `i` has the input `[i, i]` and the label `i`."""
    numbers = np.arange(examples)
    return LabeledArrays(np.stack([numbers, numbers], axis=1), numbers)


class SourceWithoutRows:
    """A source without a method `rows`."""

    def __len__(self) -> int:
        return 10

    def __getitem__(self, index: int) -> dict[str, np.ndarray]:
        return {"inputs": np.full(3, index), "targets": np.array(index, np.int32)}


@pytest.mark.parametrize("examples", [1, 2, 3, 5, 16, 17, 399, 1437, 100_003])
def test_every_epoch_contains_every_example_once(examples):
    for epoch in range(3):
        order = shuffled(np.arange(examples), examples, seed=7, epoch=epoch)
        np.testing.assert_array_equal(np.sort(order), np.arange(examples))


def test_all_examples_are_equally_likely_at_each_position():
    epochs, examples = 4000, 17
    counts = np.zeros((examples, examples))
    for epoch in range(epochs):
        order = shuffled(np.arange(examples), examples, seed=0, epoch=epoch)
        counts[np.arange(examples), order] += 1
    expected = epochs / examples
    chi_square = ((counts - expected) ** 2 / expected).sum()
    # (17 - 1)^2 = 256 degrees of freedom, with a standard deviation of sqrt(512) = 23
    assert abs(chi_square - 256) < 5 * 23


def test_neighboring_seeds_and_epochs_have_unrelated_orders():
    positions = np.arange(1000)
    orders = [shuffled(positions, 1000, seed, epoch) for seed in range(3) for epoch in range(3)]
    for first, second in itertools.combinations(orders, 2):
        # Two random permutations agree in one position on average, and in 10 with probability 1e-7.
        assert (first == second).sum() < 10


def test_a_batch_may_contain_the_end_of_an_epoch_and_the_start_of_the_next():
    batches = Batches(numbered(10), batch=4, seed=3)
    seen = np.concatenate([batches.indexes(step) for step in range(5)])  # two epochs
    np.testing.assert_array_equal(np.sort(seen[:10]), np.arange(10))
    np.testing.assert_array_equal(np.sort(seen[10:]), np.arange(10))
    assert (seen[:10] != seen[10:]).any()


def test_reading_a_late_step_directly_equals_iterating_to_it():
    batches = Batches(numbered(1437), batch=64, seed=5)
    direct = batches.rows(1000, range(64))
    reached = next(itertools.islice(batches.iterate(0, range(64)), 1000, None))
    resumed = next(batches.iterate(1000, range(64)))
    for name in ("inputs", "targets"):
        np.testing.assert_array_equal(reached[name], direct[name])
        np.testing.assert_array_equal(resumed[name], direct[name])


@pytest.mark.parametrize("rows", [[0, 1, 2, 3, 4, 5], [4, 1]])
def test_batches_that_are_read_in_groups_are_those_of_their_steps(rows):
    batches = Batches(numbered(20), 6, seed=1)  # a group spans many epochs
    batches.shift(5)
    for step, batch in enumerate(itertools.islice(batches.iterate(3, rows), 70), 3):
        np.testing.assert_equal(batch, batches.source.rows(batches.indexes(step)[rows]))


def test_four_hosts_together_read_the_same_batch_as_one():
    batches = Batches(numbered(500), batch=32, seed=1)
    whole = batches.rows(40, range(32))  # the batch contains the end of an epoch
    hosts = [batches.rows(40, range(8 * host, 8 * host + 8)) for host in range(4)]
    for name in whole:
        joined = np.concatenate([host[name] for host in hosts])
        np.testing.assert_array_equal(joined, whole[name])
    np.testing.assert_array_equal(whole["targets"], batches.indexes(40))


def test_a_source_without_rows_is_read_one_example_at_a_time():
    batch = Batches(SourceWithoutRows(), batch=4, seed=0).rows(2, [3, 0])
    indexes = Batches(SourceWithoutRows(), batch=4, seed=0).indexes(2)
    assert batch["inputs"].shape == (2, 3)
    np.testing.assert_array_equal(batch["targets"], indexes[[3, 0]])


def test_a_batch_larger_than_the_data_is_an_error_with_both_numbers():
    with pytest.raises(UserError, match=r"--data.batch 512 is more than the 399 training examples"):
        Batches(numbered(399), batch=512, seed=0)
    with pytest.raises(UserError, match="--data.batch must be 1 or more, but is 0"):
        Batches(numbered(399), batch=0, seed=0)


def test_evaluation_reads_all_examples_in_order_and_padding_has_weight_0():
    batches = list(evaluation_batches(numbered(10), batch=4, rows=range(4)))
    targets = np.concatenate([batch["targets"] for batch in batches])
    weights = np.concatenate([batch["weights"] for batch in batches])
    assert weights.dtype == np.float32 and len(weights) == 12
    np.testing.assert_array_equal(targets[weights == 1], np.arange(10))
    assert {batch["inputs"].shape for batch in batches} == {(4, 2)}


def test_a_host_whose_rows_are_all_padding_still_gets_a_batch():
    batches = list(evaluation_batches(numbered(9), batch=4, rows=[2, 3]))
    assert [batch["weights"].tolist() for batch in batches] == [[1, 1], [1, 1], [0, 0]]


def test_limited_evaluation_is_spread_over_the_source():
    batches = evaluation_batches(numbered(1000), batch=5, rows=range(5), limit=2)
    targets = np.concatenate([batch["targets"] for batch in batches])
    np.testing.assert_array_equal(targets, np.arange(0, 1000, 100))


def test_closing_the_iterator_ends_its_thread():
    before = set(threading.enumerate())  # threads of earlier tests may end at any time
    iterator = Batches(numbered(100), batch=4, seed=0).iterate(0, range(4))
    next(iterator)
    new = set(threading.enumerate()) - before
    [thread] = [each for each in new if each.name.startswith("grain-prefetch")]
    iterator.close()
    thread.join(timeout=30)
    assert not thread.is_alive()


@pytest.mark.exhaustive
def test_a_process_that_fails_with_an_open_iterator_still_exits():
    program = (
        "import numpy as np\n"
        "from research.data.sampling.batches import Batches\n"
        "from research.data.dataset import LabeledArrays\n"
        "source = LabeledArrays(np.zeros((50, 2)), np.arange(50))\n"
        "iterator = Batches(source, 4, 0).iterate(0, range(4))\n"
        "next(iterator)\n"
        "raise SystemExit(3)\n"
    )
    ended = subprocess.run([sys.executable, "-c", program], timeout=90, check=False)
    assert ended.returncode == 3
