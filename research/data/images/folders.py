"""Finds the splits, classes and files of a folder of images."""

from functools import partial
from pathlib import Path

from research.data.splits import draw_splits
from research.errors import UserError

SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".bmp", ".gif", ".tif", ".tiff", ".ppm", ".pgm")
SPLIT_FOLDERS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val"),
    "test": ("test", "testing"),
}
LabeledFiles = list[tuple[Path, int]]
"""Files of images, and the numbers of their classes."""


def find_images(
    folder: Path, known: tuple[str, ...], validation: float, test: float
) -> tuple[list[str], list[LabeledFiles]]:
    """Returns the names of the classes, and the files of the training, validation and test images.

    There may be no test images. `known` are the classes, if the user has named them. Raises
    UserError if the folder of a class has no images.
    """
    named = split_folders(folder)
    classes = list(known) or _class_folders(named["train"] or folder)
    labeled_files = partial(_labeled_files, classes=classes, are_named=bool(known))
    if named["train"] is None:
        files = labeled_files(folder)
        drawn = draw_splits(len(files), None, validation, test)
        return classes, [[files[i] for i in split] for split in drawn if len(split)]
    files = labeled_files(named["train"])
    others = [labeled_files(named[s]) for s in ("validation", "test") if named[s]]  # type: ignore[arg-type]
    if named["validation"] is None:
        train, held_out, _ = draw_splits(len(files), None, validation, 0.0)
        return classes, [[files[i] for i in train], [files[i] for i in held_out], *others]
    return classes, [files, *others]


def split_folders(folder: Path) -> dict[str, Path | None]:
    """Returns the folder of each split, or None if it has none."""
    return {
        split: next((folder / name for name in names if (folder / name).is_dir()), None)
        for split, names in SPLIT_FOLDERS.items()
    }


def subfolders(folder: Path) -> list[str]:
    """Returns the names of the folders in `folder`, without hidden ones."""
    return sorted(
        child.name for child in folder.iterdir() if child.is_dir() and child.name[0] not in "._"
    )


def _class_folders(folder: Path, minimum: int = 2) -> list[str]:
    names = subfolders(folder)
    if len(names) < minimum:
        raise UserError(
            f"{folder} has {len(names)} folders, but needs one for each class, such as "
            f"{folder / 'cat'} and {folder / 'dog'}"
        )
    return names


def _labeled_files(folder: Path, classes: list[str], are_named: bool) -> LabeledFiles:
    """Returns the images in `folder`. If the classes `are_named` by the user, it may lack some."""
    files: LabeledFiles = []
    present = _class_folders(folder, minimum=1 if are_named else 2)
    if unknown := set(present) - set(classes):
        if are_named:
            raise UserError(
                f"{folder / min(unknown)} is none of the classes {', '.join(classes)}: rename or "
                "remove this folder"
            )
        raise UserError(f"{folder / min(unknown)} is a class without training images")
    for label, name in enumerate(classes):
        if are_named and name not in present:
            continue
        found = sorted(
            file
            for file in (folder / name).rglob("*")
            if file.suffix.lower() in SUFFIXES and file.name[0] != "."
        )
        if not found:
            raise UserError(
                f"{folder / name} has no images: add files ({', '.join(SUFFIXES)}), or delete the "
                "folder"
            )
        files += [(file, label) for file in found]
    return files
