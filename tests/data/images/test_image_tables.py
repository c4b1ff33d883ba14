"""Images in the tables of the Hugging Face Hub."""

import io
import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from research.data import ImageFolderConfig, load_data, own_dataset
from research.data.source import as_bytes
from research.errors import UserError


def with_palette(red):
    image = Image.new("P", (4, 4), 1)
    image.putpalette([0, 0, 0, red, 20, 30])
    return image


def test_parquet_files_give_colors_classes_and_splits(tmp_path, monkeypatch):
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "cache"))
    (folder := tmp_path / "pets").mkdir()
    info = {"info": {"features": {"label": {"names": ["dog", "cat"], "_type": "ClassLabel"}}}}
    for split, reds in (("train", range(20)), ("test", range(100, 104))):
        rows = [{"image": None, "label": 0}]
        for red in reds:
            with_palette(red).save(file := io.BytesIO(), "GIF")
            rows.append({"image": {"bytes": file.getvalue(), "path": None}, "label": red % 2})
        table = pa.Table.from_pylist(rows, metadata={"huggingface": json.dumps(info)})
        pq.write_table(table, folder / f"{split}-00000-of-00001.parquet")
    data = load_data(config := ImageFolderConfig(str(folder), size=4))
    assert data.labels == ("dog", "cat") and data.test.targets.tolist() == [0, 1, 0, 1]
    assert data.test.inputs[:, 0, 0].tolist() == [[red, 20, 30] for red in range(100, 104)]
    assert "2 have no file of an image" in str(data.account["records"])
    monkeypatch.setenv("RESEARCH_CACHE", str(tmp_path / "other"))
    assert config.load().digest == data.digest
    assert len(ImageFolderConfig(str(max(folder.iterdir()))).load().train) == 16


def test_images_from_python_have_colors_as_inputs_and_indexes_as_targets():
    rows = [{"image": with_palette(red), "mask": with_palette(0)} for red in range(4)]
    data = own_dataset(rows, rows, inputs="image", target="mask")
    example = as_bytes(data.train).source[3]
    assert example["inputs"][0, 0].tolist() == [3, 20, 30]
    np.testing.assert_array_equal(example["targets"], np.ones((4, 4)))


@pytest.mark.parametrize("white", [4095, 65535])
def test_12_bits_beside_8_bits_are_refused(white, tmp_path):
    for split, value in (("train", np.uint8(255)), ("val", np.uint16(white))):
        for name in ("a", "b"):
            (folder := tmp_path / split / name).mkdir(parents=True)
            Image.fromarray(np.full((4, 4), value)).save(folder / "1.png")
    if white == 65535:
        assert len(ImageFolderConfig(str(tmp_path)).load().validation) == 2
        return
    with pytest.raises(UserError, match=r"val/a/1.png has 16 bits.*train/a/1.png has 8"):
        ImageFolderConfig(str(tmp_path)).load()
