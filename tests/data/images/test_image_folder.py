"""Images in folders by class: their labels, their form, and the mistakes of users."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from research.data import read_rows
from research.data.dataset import LabeledArrays
from research.data.images import pixels as image_source
from research.data.images.config import ImageFolderConfig
from research.data.images.pixels import ImageFiles, pixels_of
from research.data.schema import ImageInputs
from research.errors import UserError


def write(folder: Path, dark: int = 10, bright: int = 10) -> Path:
    """Writes images of two classes, which differ in brightness and have several sizes."""
    for name, count, value in (("bright", bright, 200), ("dark", dark, 50)):
        (folder / name).mkdir(parents=True)
        for number in range(count):
            image = Image.new("RGB", (20 + number, 16), (value, number, 0))
            image.save(folder / name / f"{number}.png")
    return folder


def test_labels_and_splits(tmp_path: Path) -> None:
    write(tmp_path / "photos")
    (tmp_path / "photos" / "bright" / ".DS_Store").write_text("")
    data = ImageFolderConfig(path=str(tmp_path / "photos"), size=8).load()
    assert data.specification.shape == (8, 8, 3) and data.specification.classes == 2
    assert [len(data.train), len(data.validation), len(data.test)] == [16, 2, 2]
    for source in (data.train, data.validation, data.test):
        assert isinstance(source, LabeledArrays)
        np.testing.assert_array_equal(source.inputs[:, 0, 0, 0] < 100, source.targets == 1)
    pixels = read_rows(data.train, np.arange(16))["inputs"]
    np.testing.assert_allclose(pixels.mean(axis=(0, 1, 2)), 0, atol=1e-5)


def test_folders_of_splits(tmp_path: Path) -> None:
    write(tmp_path / "train", 6, 6)
    write(tmp_path / "test", 1, 2)
    data = ImageFolderConfig(path=str(tmp_path), size=8, validation=0.25, color="gray").load()
    assert [len(data.train), len(data.validation), len(data.test)] == [9, 3, 3]
    assert data.specification.shape == (8, 8, 1)
    write(tmp_path / "val", 2, 2)
    assert len(ImageFolderConfig(path=str(tmp_path), size=8).load().validation) == 4


def test_large_folders_are_read_in_every_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ImageFolderConfig(path=str(write(tmp_path / "photos")), size=8)
    in_memory = config.load()
    monkeypatch.setattr(image_source, "MAX_BYTES_IN_MEMORY", 0)
    data = config.load()
    assert isinstance(data.train, ImageFiles) and data.digest == in_memory.digest
    indexes = np.array([3, 15, 0])
    for name, expected in read_rows(in_memory.train, indexes).items():
        np.testing.assert_allclose(read_rows(data.train, indexes)[name], expected, atol=1e-6)


def test_unusual_images(tmp_path: Path) -> None:
    deep = np.full((16, 16), 40_000, np.uint16)  # as in medical images
    Image.fromarray(deep).save(tmp_path / "deep.png")
    np.testing.assert_allclose(
        pixels_of([tmp_path / "deep.png"], ImageInputs(8, "gray")), 40_000 / 257, 1e-6
    )
    tall = Image.new("L", (16, 48))
    tall.paste(255, (0, 16, 16, 32))
    tall.save(tmp_path / "tall.png")
    assert (pixels_of([tmp_path / "tall.png"], ImageInputs(16, "color")) == 255).all()  # the middle


def test_mistakes(tmp_path: Path) -> None:
    def error_of(path: str) -> str:
        with pytest.raises(UserError) as error:
            ImageFolderConfig(path=path, size=8).load()
        return str(error.value)

    assert "--data.path" in error_of("")
    assert "is no folder" in error_of(str(tmp_path / "photoz"))
    assert "one for each class" in error_of(str(tmp_path))
    folder = write(tmp_path / "photos")
    (folder / "empty").mkdir()
    assert f"{folder}/empty has no images" in error_of(str(folder))
    (folder / "empty" / "1.jpg").write_text("no image")
    assert f"{folder}/empty/1.jpg is no image" in error_of(str(folder))
    write(tmp_path / "split" / "train")
    write(tmp_path / "split" / "test")
    (tmp_path / "split" / "test" / "cat").mkdir()
    assert "cat is a class without training images" in error_of(str(tmp_path / "split"))
