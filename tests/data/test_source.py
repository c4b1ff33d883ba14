"""Examples may have several inputs, in nested dicts: every reader keeps their form."""

from typing import Any

import numpy as np

from research.data import Batches, Clients, Cohorts, HeldOut, MemberBatches, evaluation_batches
from research.data.canaries import Canaries
from research.data.federated.cohorts import LocalWork
from research.data.source import read_rows, split_first_axis
from tests.rounds import unpacked

COUNT = 12


def example(index: int) -> dict[str, Any]:
    """Returns an example whose values all say its index."""
    left, right = np.full(3, index, np.float32), np.full((2, 2), index, np.int32)
    return {"inputs": {"left": left, "pair": {"right": right}}, "targets": np.int32(index % 4)}


SOURCE = [example(index) for index in range(COUNT)]


def indexes_in(batch: dict[str, Any]) -> np.ndarray:
    """Returns the index that all inputs of each example agree on."""
    left, right = batch["inputs"]["left"], batch["inputs"]["pair"]["right"]
    np.testing.assert_array_equal(left[..., 0], right[..., 0, 0])
    np.testing.assert_array_equal(batch["targets"], left[..., 0] % 4)
    return left[..., 0]


def test_rows_are_stacked_in_every_dict() -> None:
    rows = read_rows(SOURCE, np.array([7, 2]))
    assert rows["inputs"]["left"].shape == (2, 3)
    assert rows["inputs"]["pair"]["right"].shape == (2, 2, 2)
    assert indexes_in(rows).tolist() == [7, 2]
    assert split_first_axis(rows, (1, 2))["inputs"]["left"].shape == (1, 2, 3)


def test_batches_of_steps_and_of_an_evaluation() -> None:
    batches = Batches(SOURCE, 4, seed=0)
    assert indexes_in(batches.rows(0, range(4))).tolist() == batches.indexes(0).tolist()
    *_, last = evaluation_batches(SOURCE, 5, range(5))
    assert indexes_in(last).tolist() == [10, 11, 11, 11, 11]
    assert last["weights"].tolist() == [1, 1, 0, 0, 0]


def test_batches_of_members_and_clients() -> None:
    members = MemberBatches(SOURCE, members=2, batch=3, seed=0)
    read = indexes_in(members.rows(0, [0, 1]))  # [members, batch]
    assert read.reshape(-1).tolist() == members.indexes(0).tolist()

    clients = Clients.of(np.arange(COUNT) % 3, np.arange(COUNT) % 4, 4, ("a", "b", "c"))
    cohorts = Cohorts(SOURCE, clients, 3, LocalWork(batch_size=2), seed=0)
    read = indexes_in(unpacked(cohorts.rows(0, range(3))))  # [clients, steps, batch]
    assert sorted(read[0].reshape(-1)) == clients[cohorts.sampled_clients(0)[0]].tolist()
    held_out = HeldOut(SOURCE, clients, np.arange(COUNT)).rows(np.array([1]))
    read = held_out["held_inputs"]["left"][0, held_out["held_order"][0, 0], 0]
    assert read.tolist() == clients[1].tolist()


def test_canaries_have_the_form_of_the_examples() -> None:
    canaries = Canaries(SOURCE, classes=4, count=3, seed=0)
    included = canaries.indexes[canaries.included]
    rows = canaries.rows(included)
    assert rows["inputs"]["pair"]["right"][:, 0, 0].tolist() == included.tolist()
    assert (rows["targets"] != included % 4).all()
    assert canaries[0]["inputs"]["left"].shape == (3,)
