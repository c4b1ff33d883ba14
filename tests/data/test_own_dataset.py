"""Arrays and sequences of a user become data sets whose examples, classes and clients are right."""

import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from research.data import IID, Dirichlet, Natural, federate, read_rows
from research.data.dataset import Dataset, LabeledArrays
from research.data.loading import check_splits
from research.data.own_dataset import own_dataset
from research.data.schema import Schema
from research.data.user_examples import SequenceExamples, collect
from research.errors import UserError
from research.models.specification import ArrayType

N = 40
X = np.arange(N * 3, dtype=np.float64).reshape(N, 3)  # row i begins with 3 i
Y = np.arange(N) % 4


def everything(data: Dataset) -> list[dict[str, Any]]:
    """Returns all examples of the three splits, each split as one batch."""
    splits: list[Any] = [data.train, data.validation, data.test]
    return [read_rows(source, np.arange(len(source))) for source in splits]


def test_splits_keep_inputs_and_targets_together() -> None:
    data = own_dataset((X, Y), validation=0.2, test=0.1)
    batches = everything(data)
    assert [len(batch["targets"]) for batch in batches] == [28, 8, 4]
    rows = [batch["inputs"][:, 0] / 3 for batch in batches]
    assert sorted(np.concatenate(rows)) == list(range(N))
    for row, batch in zip(rows, batches, strict=True):
        np.testing.assert_array_equal(batch["targets"], row % 4)
    assert not data.test_is_validation
    assert data.specification.shape == (3,) and data.specification.classes == 4


def test_separate_splits() -> None:
    data = own_dataset((X, Y), validation=(X[:5], Y[:5]))
    assert len(data.train) == N and len(data.validation) == 5
    assert data.test_is_validation and data.test is data.validation


def test_kinds_of_targets() -> None:
    def specification(targets: np.ndarray) -> tuple[bool, int]:
        found = own_dataset((X, targets)).specification
        return found.predicts_classes, found.outputs

    assert specification(Y) == specification(Y[:, None]) == (True, 4)  # also a column of a table
    assert specification(Y / 2) == (False, 1)
    assert specification(X[:, :2]) == (False, 2)
    assert specification(Y[:, None] == np.arange(4)) == (False, 4)  # several labels


def test_several_inputs() -> None:
    arrays = {"image": np.zeros((N, 8, 8, 1), np.uint8), "text": X.astype(np.int64), "targets": Y}
    data = own_dataset(arrays)
    example = data.train[0]
    assert example["inputs"]["image"].shape == (8, 8, 1) and example["targets"].shape == ()
    assert data.specification.shape == () and data.specification.outputs == 4
    assert data.specification.example == {
        "inputs": {"image": ArrayType((8, 8, 1), "uint8"), "text": ArrayType((3,), "int32")},
        "targets": ArrayType((), "int32"),
    }
    without_targets = own_dataset({"image": X, "text": X})
    assert set(without_targets.train[0]) == {"inputs"}


def test_tokens() -> None:
    tokens = np.arange(N * 9).reshape(N, 9) % 7
    data = own_dataset((tokens[:, :-1], tokens[:, 1:]))
    assert data.unit == "tokens" and data.specification.classes == 7
    assert data.train[0]["inputs"].dtype == np.int32


def test_pixels_are_standardized_with_training_statistics() -> None:
    images = np.random.default_rng(0).integers(0, 200, (N, 4, 4, 3), np.uint8)
    data = own_dataset((images, Y))
    assert isinstance(data.train, LabeledArrays) and data.train.inputs.dtype == np.uint8
    train, validation, _ = everything(data)
    np.testing.assert_allclose(train["inputs"].mean(axis=(0, 1, 2)), 0, atol=1e-5)
    np.testing.assert_allclose(train["inputs"].std(axis=(0, 1, 2)), 1, atol=1e-5)
    assert abs(validation["inputs"].mean()) > 1e-4


def test_a_constant_feature_becomes_zero() -> None:
    constant = np.full((N, 1), 7)
    train = everything(own_dataset((np.hstack([X, constant]).astype(np.uint8), Y)))[0]
    assert not train["inputs"][:, 3].any()
    np.testing.assert_allclose(train["inputs"][:, :3].std(axis=0), 1, rtol=1e-5)


# Clients ------------------------------------------------------------------------------------------


def test_every_client_gives_its_share() -> None:
    clients = np.repeat(["b", "a"], [30, 10])
    data = own_dataset((X, Y), validation=0.2, clients=clients)
    assert data.clients is not None and data.clients.names == ("a", "b")
    assert np.bincount(data.clients.train).tolist() == [8, 24]
    assert np.bincount(data.clients.validation).tolist() == [2, 6]
    rows = everything(data)[1]["inputs"][:, 0] / 3
    np.testing.assert_array_equal(data.clients.validation, rows < 30)


def test_a_data_set_for_each_client() -> None:
    parts = {"north": (X[:30], Y[:30]), "south": (X[30:], Y[30:])}
    data = own_dataset(parts, validation={"south": (X[:2], Y[:2])})
    assert data.clients is not None and data.clients.names == ("north", "south")
    assert np.bincount(data.clients.train).tolist() == [30, 10]
    assert data.clients.validation.tolist() == [1, 1]


# Sequences ----------------------------------------------------------------------------------------


class Squares:
    """Examples that are computed when they are read, and counted."""

    def __init__(self, count: int = N):
        self.count, self.reads = count, 0

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> dict[str, Any]:
        self.reads += 1
        return {"inputs": np.full(2, index, np.float64), "targets": float(index**2)}


def test_sequences_are_read_when_needed() -> None:
    source = Squares(10_000)
    data = own_dataset(source, name="squares")
    assert source.reads < 500
    batch = read_rows(data.train, np.arange(5))
    np.testing.assert_array_equal(batch["inputs"][:, 0] ** 2, batch["targets"])
    assert batch["targets"].dtype == np.float32 and data.specification.outputs == 1


def test_iterables_and_grain() -> None:
    import grain

    def examples() -> Iterator[tuple[np.ndarray, int]]:
        yield from zip(X, Y.tolist(), strict=True)

    data = own_dataset(examples())
    assert data.specification.classes == 4
    mapped = grain.MapDataset.range(N).map(lambda i: (X[i], Y[i]))
    same = own_dataset(mapped)
    assert same.digest == data.digest
    np.testing.assert_array_equal(same.train[3]["inputs"], data.train[3]["inputs"])


def test_the_digest_changes_with_the_data() -> None:
    first, other = own_dataset((X, Y)), own_dataset((X, (Y + 1) % 4))
    assert first.digest == own_dataset((X.copy(), Y)).digest != other.digest


# Mistakes -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"train": (X, Y[:-1])}, ["inputs float64 (40, 3)", "targets int64 (39,)"]),
        ({"train": X}, ["array of shape (40, 3)", "(inputs, targets)"]),
        ({"train": (np.where(X == 3, np.nan, X), Y)}, ["inputs", "nan", "example 1"]),
        ({"train": (X, Y.astype(str))}, ["targets", "np.unique"]),
        ({"train": (X, Y - 1)}, ["class -1", "from 0"]),
        ({"train": (X, Y * 1000)}, ["3001 classes for", "use floats"]),
        (
            {"train": (X, Y), "validation": 0.001},
            ["validation 0.001 of 40", "less than one"],
        ),
        ({"train": (X, Y), "validation": 0.5, "test": 0.5}, ["leave none of 40"]),
        ({"train": (X, Y), "validation": 0}, ["--data.validation", "needs validation"]),
        ({"train": (X, Y), "validation": (X[:, :2], Y)}, ["validation", "(2,)", "(3,)"]),
        ({"train": (X, Y), "clients": ["a", "b"]}, ["clients has shape (2,)", "40"]),
        ({"train": {"a": (X, Y)}, "validation": {"b": (X, Y)}}, ["client 'b'"]),
        ({"train": {"a": (X, Y), "b": (X[:, 1:], Y)}}, ["(2,)", "(3,)"]),
        ({"train": []}, ["train has no examples"]),
        ({"train": [X[0], X[1]]}, ["example", "(inputs, targets)"]),
        ({"train": [(X[0], 0), (X[1, :2], 1), (X[1], 1)] * 9}, ["example 1", "(2,)", "(3,)"]),
    ],
)
def test_mistakes(arguments: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(UserError) as error:
        data = own_dataset(**arguments)
        read_rows(data.train, np.arange(len(data.train)))
        check_splits(data, ignored=None)
    for word in words:
        assert word in str(error.value)


def test_values_to_predict_are_divided_among_clients() -> None:
    data = own_dataset((X, X[:, 0] / 7), clients=np.arange(N) % 2)
    assert federate(data, IID(num_clients=4)).train_clients.sizes.tolist() == [9] * 4
    assert federate(data, Natural()).train_clients.names == ("0", "1")
    with pytest.raises(UserError, match="one class each"):
        federate(data, Dirichlet(num_clients=4))


class Augmented:
    def __init__(self, source, x=X, seed=None):
        self.source, self.x, self.generator = source, x, np.random.default_rng(seed)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        generators = {"numpy": np.random, "python": random, "own": self.generator}
        generator = generators.get(self.source) or np.random.default_rng()
        return self.x[index] + generator.random(), Y[index]


@pytest.mark.parametrize("source", ["numpy", "python", "own", "new each time"])
def test_random_augmentation_is_no_change_of_the_data(source):
    data = own_dataset(Augmented(source))
    own_dataset(Augmented(source)).check_unchanged(data.files().__getitem__, "run")
    assert "random inputs, so a resumed or repeated run sees other ones" in data.notes[0]
    assert ("cannot be seeded" in data.notes[-1]) == (source == "new each time")
    with pytest.raises(UserError, match="changed since"):
        own_dataset(Augmented(source, X + 1)).check_unchanged(data.files().__getitem__, "run")
    assert data.train[0]["inputs"][0] != own_dataset(Augmented(source)).train[0]["inputs"][0]


def test_a_run_of_version_0_5_with_seeded_augmentation_keeps_its_digest():
    digest = "e31b572bf1d6f00f15bfb593956bf6aa82608fe5541f8d5bb72b4cf41a15c00d"  # from 0.5
    stored = {"name": "own data", "digest": digest}
    own_dataset(Augmented("own", seed=1)).check_unchanged(lambda name: stored, "run")


def test_augmented_examples_keep_their_private_split_and_units():
    def units(x):
        data = own_dataset(Augmented("own", x), 0.3, classes=4, schema=Schema(split="record"))
        return set(data.units.hashes.tolist())

    assert units(X) == units(X) and len(units(X) ^ units(X[:-1])) <= 1


def test_examples_that_share_one_buffer_stay_apart():
    buffer = np.zeros(2, np.float32)

    class Filling:
        def __len__(self):
            return 3

        def __getitem__(self, index):
            buffer[:] = range(3)[index]
            return buffer, 0

    from_sequence = SequenceExamples(Filling(), "train").rows(np.arange(3))
    for examples in from_sequence, collect(iter(Filling()), "train"):
        assert examples["inputs"][:, 0].tolist() == [0, 1, 2]
