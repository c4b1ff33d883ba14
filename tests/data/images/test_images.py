"""Images: the published examples in the documented splits, standardized when read."""

import os

import numpy as np
import pytest

from research.data.images.published import ImagesConfig, read_cifar, read_idx
from research.errors import UserError

needs_data = pytest.mark.skipif(
    "RESEARCH_DATA" not in os.environ, reason="RESEARCH_DATA is not set"
)
CASES = [
    ("digits", (8, 8, 1), (1437, 180, 180)),
    pytest.param("mnist", (28, 28, 1), (55_000, 5_000, 10_000), marks=needs_data),
    pytest.param("cifar10_5k", (32, 32, 3), (4_500, 500, 1_000), marks=needs_data),
]


@pytest.mark.slow_cases("mnist-shape1-counts1")
@pytest.mark.parametrize(("name", "shape", "counts"), CASES)
def test_splits_shapes_and_scale(name, shape, counts):
    dataset = ImagesConfig(name).load()
    assert (len(dataset.train), len(dataset.validation), len(dataset.test)) == counts
    assert dataset.specification.shape == shape and dataset.specification.classes == 10
    assert dataset.unit == "examples" and dataset.tokenizer is None
    example = dataset.train[0]
    assert example["inputs"].shape == shape and example["inputs"].dtype == np.float32
    assert example["targets"].shape == () and example["targets"].dtype == np.int32
    batch = dataset.train.rows(np.arange(counts[0]))  # type: ignore[attr-defined]
    # The statistics have 4 digits, and those of CIFAR-10 come from all 50,000 images.
    axes = (0, 1, 2)
    np.testing.assert_allclose(batch["inputs"].mean(axes), 0, atol=0.02)
    np.testing.assert_allclose(batch["inputs"].std(axes), 1, atol=0.02)
    assert set(np.unique(batch["targets"])) == set(range(10))


def test_without_held_out_images_all_training_images_are_used_and_the_test_images_validate():
    held_out, dataset = ImagesConfig("digits").load(), ImagesConfig("digits", hold_out=False).load()
    assert (len(dataset.train), len(dataset.validation), len(dataset.test)) == (1617, 180, 180)
    assert dataset.test_is_validation and not held_out.test_is_validation
    expected = np.concatenate([held_out.train.targets, held_out.validation.targets])  # type: ignore[attr-defined]
    np.testing.assert_array_equal(dataset.train.targets, expected)  # type: ignore[attr-defined]
    np.testing.assert_array_equal(dataset.validation[7]["inputs"], held_out.test[7]["inputs"])


def test_digits_have_the_published_class_counts():
    dataset = ImagesConfig("digits").load()
    labels = np.concatenate(
        [source.targets for source in (dataset.train, dataset.validation, dataset.test)]  # type: ignore[attr-defined]
    )
    # Class counts of the UCI test set, as its description and scikit-learn state them.
    assert np.bincount(labels).tolist() == [178, 182, 177, 183, 181, 182, 181, 179, 174, 180]


@needs_data
def test_mnist_holds_out_the_last_training_images():
    dataset = ImagesConfig("mnist").load()
    # The well-known first labels of the training and test files.
    assert dataset.train.targets[:5].tolist() == [5, 0, 4, 1, 9]  # type: ignore[attr-defined]
    assert dataset.test.targets[:5].tolist() == [7, 2, 1, 0, 4]  # type: ignore[attr-defined]
    assert dataset.validation.targets[-3:].tolist() == [5, 6, 8]  # type: ignore[attr-defined]
    black = (0 - 0.1307) / 0.3081
    np.testing.assert_allclose(dataset.train[0]["inputs"][0, 0, 0], black, rtol=1e-5)


def test_cifar_images_are_converted_to_channels_last():
    records = np.zeros((2, 3073), np.uint8)
    records[1, 0] = 7  # label
    records[1, 1 + 1024 * 2 + 32 * 3 + 4] = 255  # blue, row 3, column 4
    images, labels = read_cifar(records.tobytes())
    assert images.shape == (2, 32, 32, 3) and labels.tolist() == [0, 7]
    assert np.argwhere(images).tolist() == [[1, 3, 4, 2]]


def test_idx_files_are_read_and_broken_ones_are_an_error():
    content = bytes([0, 0, 8, 2, 0, 0, 0, 2, 0, 0, 0, 3]) + bytes(range(6))
    np.testing.assert_array_equal(read_idx(content), [[0, 1, 2], [3, 4, 5]])
    for broken in (b"", content[:-1], content + b"\0", b"\x1f\x8b" + content[2:]):
        with pytest.raises(UserError, match="IDX"):
            read_idx(broken)
