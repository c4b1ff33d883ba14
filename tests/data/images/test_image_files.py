"""Images keep their content, and folders their classes, however people have saved them."""

import struct
import zlib

import numpy as np
import pytest
from PIL import Image, ImageOps

from research.data.images.folders import list_images
from research.data.images.pixels import read_pixels
from research.data.new_records import NewRecords
from research.data.schema import Classes, ImageInputs, Schema
from research.errors import UserError
from research.models import Specification

RAMP = np.linspace(0, 1, 1024).reshape(32, 32)


def saved(path, image, **options):
    (Image.fromarray(image) if isinstance(image, np.ndarray) else image).save(path, **options)
    return path


def test_ordinary_images_are_those_of_pillow(tmp_path):
    random = np.random.default_rng(0)
    for _ in range(30):
        pixels = random.integers(0, 256, (*random.integers(1, 40, 2), 3), np.uint8)
        mode, suffix = random.choice(["RGB.jpg", "CMYK.jpg", "L.png", "P.gif", "1.bmp"]).split(".")
        path = saved(tmp_path / f"a.{suffix}", Image.fromarray(pixels).convert(mode))
        with Image.open(path) as image:
            expected = np.asarray(ImageOps.fit(image.convert("RGB"), (8, 8)))
            np.testing.assert_array_equal(read_pixels(image, ImageInputs(8, "color")), expected)
        np.testing.assert_array_equal(read_pixels(path, ImageInputs(8, "color")), expected)


@pytest.mark.parametrize("mode", ["RGBA", "LA"])
@pytest.mark.parametrize("ink", [0, 255])
def test_ink_on_a_transparent_image(tmp_path, mode, ink):
    opacity = (RAMP * 255).astype(np.uint8)
    image = Image.new("L", (32, 32), ink).convert(mode)
    image.putalpha(Image.fromarray(opacity))
    path = saved(tmp_path / "a.png", image)
    np.testing.assert_array_equal(
        read_pixels(path, ImageInputs(32, "gray"))[..., 0], opacity if ink else ~opacity
    )


@pytest.mark.parametrize(
    ("name", "pixels", "white"),
    [
        ("12.png", (RAMP * 4095).astype(np.uint16), 65535),
        ("16.tif", (RAMP * 65535).astype(np.uint16), 65535),
        ("signed.tif", (RAMP * 4000 - 1000).astype(np.int32), 65535),
        ("float.tif", RAMP.astype(np.float32), 1),
    ],
)
def test_deep_images_keep_all_levels(tmp_path, name, pixels, white):
    found = read_pixels(saved(tmp_path / name, pixels), ImageInputs(32, "color"))
    assert found.shape == (32, 32, 3) and found.dtype == np.float32
    np.testing.assert_allclose(found[..., 1], pixels * (255 / white), 1e-6)  # float32


def test_colors_with_12_bits(tmp_path):
    def chunk(kind, data):
        return (
            struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        )

    pixels = np.random.default_rng(0).integers(0, 4096, (8, 8, 3)).astype(">u2")
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", 8, 8, 16, 2, 0, 0, 0))  # Pillow writes none
    rows = chunk(b"IDAT", zlib.compress(b"".join(b"\0" + row.tobytes() for row in pixels)))
    (tmp_path / "a.png").write_bytes(b"\x89PNG\r\n\x1a\n" + header + rows + chunk(b"IEND", b""))
    np.testing.assert_allclose(
        read_pixels(tmp_path / "a.png", ImageInputs(8, "color")), pixels / 257, 1e-6
    )


def test_damaged_images_are_read_or_refused(tmp_path):
    with pytest.raises(UserError, match="NaN"):
        read_pixels(
            saved(tmp_path / "a.tif", np.full((4, 4), np.nan, np.float32)), ImageInputs(4, "gray")
        )
    random = np.random.default_rng(0)
    for suffix in ("png", "jpg", "gif", "webp", "bmp"):
        path = saved(tmp_path / f"a.{suffix}", (RAMP * 255).astype(np.uint8))
        content = path.read_bytes()
        for length in random.integers(len(content), size=20):
            path.write_bytes(content[:length])
            try:
                assert read_pixels(path, ImageInputs(4, "gray")).shape == (4, 4, 1)
            except UserError as error:
                assert path.name in str(error)


def find(root, *folders):
    for folder in folders:
        (root / folder).mkdir(parents=True, exist_ok=True)
        for number in range(10):
            (root / folder / f"{number}.PNG").touch()
    images = list_images(root)
    files = images.account["files"]
    notes = [*images.notes, *([f"files: {files}"] if files.left_out else [])]
    return images.classes, [len(split) for split in images.split(0.1, 0.1)], " ".join(notes)


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("Training", "Testing"),
        ("TRAIN", "TEST"),
        ("training_set", "test_set"),
        ("trainset", "TestData"),
        ("1 Train", "2 Test"),
        ("seg_train/seg_train", "seg_test/seg_test"),
    ],
)
def test_names_of_splits(tmp_path, train, test):
    folders = [f"{split}/{name}" for split in (train, test) for name in ("cat", "dog")]
    assert find(tmp_path, *folders) == (["cat", "dog"], [18, 2, 20], "")


def test_a_train_is_also_a_vehicle(tmp_path):
    assert find(tmp_path, "car", "train") == (["car", "train"], [16, 2, 2], "")


def test_a_class_may_have_no_test_images(tmp_path):
    classes, sizes, notes = find(tmp_path, "train/cat", "train/dog", "test/dog")
    assert (classes, sizes) == (["cat", "dog"], [18, 2, 10]) and "no images of cat" in notes
    assert {label for _, label in list_images(tmp_path).split(0.1, 0.1)[2]} == {1}


def test_what_is_left_out_is_counted(tmp_path):
    (tmp_path / "a.heic").touch()
    _, sizes, notes = find(tmp_path, "cat", "Cat.", "cat/.ipynb_checkpoints", "_old")
    assert sum(sizes) == 20
    for words in ("10 are hidden", "_old", "a.heic", "'Cat.'"):
        assert words in notes


@pytest.mark.parametrize(
    ("folders", "words"),
    [
        (["train", "test"], "looks like a split"),
        (["cat", "dog", "test/cat"], "looks like a split"),
        (["learn/cat", "learn/dog", "test/cat"], "looks like a split"),
        (["train/cat", "train/dog", "test/Cat"], "differ only in case"),
    ],
)
def test_mistakes(tmp_path, folders, words):
    with pytest.raises(UserError, match=words):
        find(tmp_path, *folders)


def test_unknown_names_of_splits_get_a_warning(tmp_path):
    assert "all have the folders a, b" in find(tmp_path, "x/a", "x/b", "y/a", "y/b")[2]


def test_new_images_get_their_classes_from_the_metadata(tmp_path):
    for name in "abc":
        Image.new("RGB", (4, 4)).save(tmp_path / f"{name}.png")
    (tmp_path / "metadata.csv").write_text(
        "file_name,by,pet\na.png,x,dog\nb.png,y,cat\nc.png,x,dog"
    )
    schema = Schema(ImageInputs(4, mean=(0,) * 3, deviation=(1,) * 3), Classes("", ("cat", "dog")))
    records = NewRecords(schema, Specification((4, 4, 3), 2), with_targets=True)
    assert next(records.chunks(tmp_path)).targets.tolist() == [1, 0, 1]
    Image.new("RGB", (4, 4)).save(tmp_path / "d.png")
    with pytest.raises(UserError, match=r"d\.png no class"):
        next(records.chunks(tmp_path))
