"""New arrays and images are read in parts, and nothing of them is changed or lost in silence."""

import numpy as np
import pytest
from PIL import Image

from research.data import new_records
from research.data.images.folders import list_images
from research.data.images.pixels import pixels_of
from research.data.new_records import NewRecords
from research.data.schema import ArrayInputs, Classes, ImageInputs, Schema
from research.errors import UserError
from research.models.specification import ArrayType, Specification

INPUTS, TARGETS = np.arange(60, dtype=np.float32).reshape(20, 3), np.arange(20) % 2
CLASSES = Classes("", ("a", "b"))


def chunks(source, specification=None, **options):
    schema = Schema(ArrayInputs(), CLASSES)
    return list(
        NewRecords(schema, specification or Specification((3,), 2), **options).chunks(source)
    )


@pytest.mark.parametrize("inputs", [INPUTS, np.asfortranarray(INPUTS), INPUTS.astype(">f8")])
def test_files_of_numpy_are_read_in_parts(tmp_path, monkeypatch, inputs):
    monkeypatch.setattr(new_records, "PART_BYTES", 100)
    np.save(tmp_path / "a.npy", inputs)
    np.savez_compressed(tmp_path / "a.npz", inputs=inputs, targets=TARGETS, version=1, names=["a"])
    for parts in (chunks(tmp_path / "a.npy"), chunks(tmp_path / "a.npz", with_targets=True)):
        assert len(parts) > 2
        np.testing.assert_array_equal(np.concatenate([part.inputs for part in parts]), INPUTS)
    np.testing.assert_array_equal(np.concatenate([part.targets for part in parts]), TARGETS)


@pytest.mark.parametrize("name", ["a.npy", "a.npz"])
def test_a_file_that_is_cut_off(tmp_path, name):
    path = tmp_path / name
    np.save(path, INPUTS) if name == "a.npy" else np.savez(path, inputs=INPUTS)
    path.write_bytes(path.read_bytes()[:-12])
    with pytest.raises(UserError, match="cut off"):
        chunks(path)


def test_fractions_are_not_cut_to_whole_numbers():
    example = {"inputs": ArrayType((3,), "int32"), "targets": ArrayType((), "int32")}
    assert chunks(INPUTS, Specification((3,), 2, example))[0].inputs.dtype == np.int32
    with pytest.raises(UserError, match="have 0.5, but the model was trained on int32"):
        chunks(INPUTS / 2, Specification((3,), 2, example))


@pytest.fixture
def photos(tmp_path):
    for name in ("photos/a/1.png", "photos/b/2.png", "photos/a/.cache/3.png", "more/4.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4)).save(tmp_path / name)
    (tmp_path / "photos/b/more").symlink_to(tmp_path / "more")
    (tmp_path / "photos/b/5.heic").write_bytes(b"")
    return tmp_path / "photos"


def test_images_behind_links_are_read_or_counted(photos):
    assert len(list_images(photos).splits["train"]) == 3
    (photos / "a/loop").symlink_to(photos)
    inputs = ImageInputs(4, "gray", (0.5,), (1.0,))
    records = NewRecords(Schema(inputs, CLASSES), Specification(inputs.shape, 2), with_targets=True)
    [chunk] = records.chunks(photos)
    assert [name[-5:] for name in chunk.names["file"]] == ["1.png", "2.png", "4.png"]
    assert chunk.targets.tolist() == [0, 1, 1]
    assert "1 files are left out" in records.notes[0] and "5.heic" in records.notes[0]


def test_one_error_names_all_damaged_images(photos):
    files = [photos / "a/1.png", photos / "b/2.png", photos / "b/more/4.png"]
    for file in files[::2]:
        file.write_bytes(file.read_bytes()[:20])
    with pytest.raises(UserError, match=r"1\.png is no image.*either: [^,]*4\.png$"):
        pixels_of(files, ImageInputs(4, "gray"))
