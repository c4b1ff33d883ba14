"""All images of a person are in one split, and are one unit of privacy."""

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from research.data import ImageFolderConfig
from research.data.files.finder import refuse_leaks
from research.errors import UserError


def photos(folder, file="{label}/p{person}/{number}.png", persons=range(30)):
    """The gray of an image is the number of its person, who has images of both classes."""
    for person in persons:
        for number, label in enumerate("aab"):
            path = folder / file.format(label=label, person=person, number=number)
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", (2, 2), person).save(path)
    return ImageFolderConfig(str(folder), size=2, color="gray", person="folder")


@pytest.mark.parametrize(
    ("file", "rule"),
    [
        ("{label}/p{person}/{number}.png", "folder"),
        ("train/{label}/p{person}/visit {number}/1.png", "folder"),
        ("{label}/scans/P{person}_{number}.png", "^(.+?)_"),
        ("{label}/{number}-id{person}.png", r"id\d+"),
    ],
)
def test_a_person_is_in_one_split_and_one_unit(file, rule, tmp_path):
    data = replace(photos(tmp_path, file), person=rule, validation=0.3).load()
    train, validation = (split.inputs[:, 0, 0, 0] for split in (data.train, data.validation))
    assert len(validation) and not set(train) & set(validation)
    assert set(np.bincount(train)) <= {0, 3} and data.units.name == "person"
    pairs = set(zip(train, data.units.hashes, strict=True))
    assert len(pairs) == len(set(train)) == len(set(data.units.hashes))


def test_persons_in_several_given_splits_are_counted(tmp_path):
    photos(tmp_path / "train", persons=range(5))
    config = replace(photos(tmp_path / "val", persons=range(3, 9)), path=str(tmp_path))
    assert any(note.startswith("2 persons have training and held") for note in config.load().notes)


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        (
            "folder",
            r"no person for 90 of 90 images, such as .*a/0_0.png: move them",
        ),
        (r"^(1\d)_", "no person for 60 of 90 images, such as .*: change the pattern"),
        ("*_", "is no regular expression"),
    ],
)
def test_an_image_without_a_person_is_refused(rule, problem, tmp_path):
    with pytest.raises(UserError, match=problem):
        replace(photos(tmp_path, "{label}/{person}_{number}.png"), person=rule).load()


def described(folder, column, labels, has_labels=True):
    """Writes 3 images of each patient, who has one of the `labels`, and their metadata."""
    rows = [f"file_name,{column}" + (",label" if has_labels else "")]
    for number in range(3 * len(labels)):
        label = labels[number // 3]
        (folder / label).mkdir(exist_ok=True)
        Image.new("L", (2, 2), number).save(folder / f"{label}/{number}.png")
        rows.append(f"{label}/{number}.png,IP_{number // 3}" + (f",{label}" if has_labels else ""))
    (folder / "metadata.csv").write_text("\n".join(rows))
    return ImageFolderConfig(str(folder), size=2, color="gray")


@pytest.mark.parametrize("has_labels", [True, False])
def test_the_persons_in_metadata_must_stay_together(has_labels, tmp_path):
    config = described(tmp_path, "patient_id", "ab" * 15, has_labels)
    with pytest.raises(UserError, match="use --data.person patient_id"):
        refuse_leaks(config.load().notes)
    data = replace(config, person="patient_id", validation=0.3).load()
    refuse_leaks(data.notes)
    train, validation = (split.inputs[:, 0, 0, 0] // 3 for split in (data.train, data.validation))
    assert len(validation) and not set(train) & set(validation)
    assert data.account["files"].used == 91


def test_the_number_of_a_class_is_no_person(tmp_path):
    refuse_leaks(described(tmp_path, "breed_id", "abcdefghijkl").load().notes)
