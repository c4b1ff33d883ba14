"""Finds the splits, classes, files and persons of a folder of images.

The class of an image is its folder, or a column of a `metadata.csv` as on the Hugging Face Hub. The
person that it shows is given by its subfolder, by a part of its name, or by such a column.
"""

import contextlib
import hashlib
import json
import os
import re
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from research.base.cache import cache_folder
from research.base.configuration import nearest
from research.base.file_status import exists, is_dir
from research.base.plain_text import listed, printable, quoted, similar_names
from research.data.copies import TOLERATED
from research.data.dataset import SPLITS
from research.data.files.file_contents import is_hidden
from research.data.files.finder import (
    OTHER_KIND,
    REPEATED,
    SPLIT_WORDS,
    Account,
    Count,
    Found,
    Leak,
    count_fields,
    find_files,
    split_folders,
    split_of_name,
    subfolders,
    walk,
)
from research.data.privacy_units import Units, hashes_of_persons
from research.data.readers.read import is_columnar, read_table
from research.data.readers.table import Column, ReadOptions, Table, Texts
from research.data.schema.encoding import without_zero_fraction
from research.data.splits import draw_splits, draw_with_originals
from research.data.tables.related_rows import doubts_about_persons
from research.errors import UserError
from research.hosts.group.log import log

SUFFIXES = (
    *(".png", ".jpg", ".jpeg", ".webp", ".bmp", ".gif", ".tif", ".tiff", ".ppm", ".pgm"),
    *(".jfif", ".jpe", ".jp2", ".avif", ".pbm"),
)
METADATA = ("metadata.csv", "metadata.jsonl", "metadata.parquet")
FILE_NAME, LABELS = "file_name", ("label", "labels", "class")
"""Names of the columns of metadata."""

LabeledFile = tuple[Path, int]
"""The file of an image, and the number of its class."""
LabeledFiles = list[LabeledFile]


@dataclass
class Images:
    """The images of a folder."""

    classes: list[str]
    splits: dict[str, LabeledFiles]
    """Images of each split that has its own."""
    roots: list[Path]
    """The folders that have the folders of the classes."""
    has_test_share: bool
    """Whether no folder is named `train`, so that a share of the images is for the test."""
    notes: list[str] = field(default_factory=list)
    account: Account = field(default_factory=dict)
    persons: dict[Path, str] | None = None
    """Person of each image, if the metadata name it."""

    @cached_property
    def originals(self) -> dict[LabeledFile, LabeledFile]:
        """The first image with the same class and bytes, for each image that has a copy."""
        groups = [[image for own in self.splits.values() for image in own]]
        # Each key rules out most images, so few are read for the next one.
        for key in (_class_and_size, partial(_digest, size=2**12), _digest):
            groups = [equal for group in groups for equal in _with_equal_keys(group, key)]
        return {image: group[0] for group in groups for image in group}

    def split(
        self, validation: float, test: float, draw: Callable[..., list[np.ndarray]] | None = None
    ) -> list[LabeledFiles]:
        """Returns the training and validation images, and those for the test if there are any.

        `draw(files, validation, test)` returns the indexes of shares (None: a fixed shuffle, which
        keeps copies together).
        """
        if "validation" in self.splits:
            return list(self.splits.values())
        files, *others = self.splits.values()
        shares = validation, test if self.has_test_share else 0.0
        parts = (draw or self._shuffled)(files, *shares)
        return [*([files[i] for i in part] for part in parts if len(part)), *others]

    def _shuffled(self, files: LabeledFiles, validation: float, test: float) -> list[np.ndarray]:
        numbers = {image: number for number, image in enumerate(files)}
        originals = np.array([numbers[self.originals.get(image, image)] for image in files])
        try:
            return draw_with_originals(originals, None, validation, test, self.notes)
        except UserError:  # too few are distinct, which `copies_in_training` then reports
            return draw_splits(len(files), None, validation, test)

    def copies_in_training(self, splits: list[LabeledFiles]) -> list[str]:
        """Returns a sentence for each held-out split of which too many images are trained on."""
        trained = {self.originals[image]: image for image in splits[0] if image in self.originals}
        sentences: list[str] = []
        for split, own in zip(SPLITS[1:], splits[1:], strict=False):
            copies = [image for image in own if self.originals.get(image) in trained]
            if len(copies) > TOLERATED * len(own):
                copy, original = copies[0][0], trained[self.originals[copies[0]]][0]
                cause = (
                    f"{len(copies):,} of {len(own):,} {split} images also occur in training, as "
                    f"{copy.parent.name}/{copy.name} does as {original.name}"
                )
                sentences.append(Leak(printable(f"{cause}: remove them from the training images")))
        return sentences

    def leave_out(self, files: set[Path], reason: str) -> None:
        """Removes some of the images, and counts them."""
        for split, own in self.splits.items():
            self.splits[split] = [each for each in own if each[0] not in files]
            if not self.splits[split]:
                raise UserError(f"all {split} images {reason}, such as {own[0][0]}: add others")
        self.account["records"].used -= len(files)
        names = [f"{file.parent.name}/{file.name}" for file in sorted(files)]
        self.account["records"].leave_out(reason, len(files), *names)


def _class_and_size(image: LabeledFile) -> tuple[int, int]:
    file, label = image
    return label, file.stat().st_size


def _digest(image: LabeledFile, size: int = -1) -> bytes:
    with image[0].open("rb") as file:
        return hashlib.sha256(file.read(size)).digest()


def _with_equal_keys(
    images: LabeledFiles, key: Callable[[LabeledFile], Hashable]
) -> list[LabeledFiles]:
    """Returns the groups of several images that have the same key."""
    groups = defaultdict(list)
    for image in images:
        groups[key(image)].append(image)
    return [group for group in groups.values() if len(group) > 1]


def list_images(
    folder: Path,
    known: tuple[str, ...] = (),
    target: str = "",
    person: str = "",
) -> Images:
    """Returns the images of a folder. `known` are the classes, if the user has named them.

    `target` and `person` may be columns of metadata. Raises UserError if a class has no training
    images.
    """
    found = find_files(str(folder), _is_image)
    tables = [
        file for file, why in found.others.items() if file.name in METADATA and why == OTHER_KIND
    ]
    rows, columns = _metadata(tables)
    cells = {file: row for _, file, row in rows}
    images = _by_metadata(found, tables, rows, columns, known, target, person)
    reason = "are in no row of the metadata"
    if images is None:
        images, reason = _by_folders(found, known), "are in no folder of a class"
        if person in columns and person != FOLDER:
            images.persons = {file: cells.get(file, {}).get(person, "") for file in found.files}
        else:
            tables = []
    if sentence := similar_names(images.classes):
        images.notes.append(f"the classes have {sentence}")
    used = {file for own in images.splits.values() for file, _ in own}
    found.leave_out([file for file in found.files if file not in used], reason)
    read = {*used, *tables, *(p for own in {f.parent for f in used} for p in (own, *own.parents))}
    others = {file: why for file, why in found.others.items() if file not in read}
    images.account = {
        "files": Found(found.source, [*used, *tables], others).count(),
        "records": Count(len(used), "images") + images.account.pop("records", Count()),
        **images.account,
    }
    images.notes = list(map(printable, images.notes))
    if rows and not person and "validation" not in images.splits:
        images.notes += _doubts_about_shuffle(images.splits["train"], cells, columns)
    return images


def _doubts_about_shuffle(
    train: LabeledFiles, cells: dict[Path, dict[str, str]], names: list[str]
) -> list[str]:
    """Returns a sentence if one of the metadata's columns `names` identifies persons."""
    target = ""  # no column has this name
    columns = {target: Column(np.array([label for _, label in train], float))}
    for name in names:
        texts = np.array([cells.get(file, {}).get(name, "") for file, _ in train], object)
        known, codes = np.unique(texts, return_inverse=True)
        columns[name] = Column(Texts(np.array([text or None for text in known], object), codes))
    table = Table("the metadata", columns, np.arange(len(train)))
    doubts = doubts_about_persons(table, names, {target: True}, "--data.person", names)
    return [Leak(printable(doubt)) for doubt in doubts]


def _is_image(file: Path) -> bool:
    return file.suffix.lower() in SUFFIXES and file.name[0] != "."


def iter_images(folder: Path, notes: list[str]) -> Iterator[Path]:
    """Yields the images at any depth of a folder, without a list of them all.

    At the end, `notes` gets a sentence about the files that are left out.
    """
    others, example = 0, Path()
    for file in (file for file, _ in walk(folder) if not is_hidden(file, folder)):
        if file.suffix.lower() in SUFFIXES:
            yield file
        elif not is_dir(file):
            others, example = others + 1, example if others else file.relative_to(folder)
    if others:
        sentence = f"{others:,} files are left out, because they {OTHER_KIND}, such as {example}"
        notes.append(printable(sentence))


def unpacked(path: Path, target: str, notes: list[str]) -> tuple[Path, tuple[str, ...]]:
    """Returns a folder in the cache with the images of the Parquet or Arrow files at `path`, and
    the classes that these state. A folder of images is returned as it is."""
    if is_dir(path) and any(iter_images(path, [])):
        return path, ()
    found = find_files(str(path), lambda file: is_columnar(file) and file.name not in METADATA)
    if not found.files:
        return path, ()
    from research.data.readers.parquet_file import image_columns, stored_rows  # imports pyarrow

    splits, (column, classes) = found.splits(), image_columns(found.files[0])
    files = [(split, file) for split, own in splits.by_split().items() for file in own]
    state = [(split, f.resolve(), f.stat().st_size, f.stat().st_mtime_ns) for split, f in files]
    root = cache_folder() / "data" / "images"
    folder = root / hashlib.sha256(ascii(state).encode()).hexdigest()[:16]
    notes.append(f"the images are unpacked in {folder}, from files: {found.count(splits)}")
    if not exists(folder):
        log(printable(f"unpacking the images of {path}"))
        root.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root) as new:  # only its owner can read it
            with Path(new, "metadata.jsonl").open("w") as metadata:
                for number, (split, file) in enumerate(files):
                    if image_columns(file) != (column, classes):
                        raise UserError(f"{file} has other columns or classes: give one data set")
                    for line, row in enumerate(stored_rows(file), 1):
                        name = f"{number:05}-{file.stem}-row-{line:08}.png"  # in any format
                        if content := (row.pop(column) or {}).get("bytes"):
                            Path(new, name).write_bytes(content)
                        row |= {n: own.get(row[n], row[n]) for n, own in classes.items()}
                        row |= {FILE_NAME: name} | ({"split": split} if splits.is_used else {})
                        print(json.dumps(row, default=str), file=metadata)
            with contextlib.suppress(OSError):  # another process was faster
                os.rename(new, folder)
    target = target or next((name for name in classes if name.lower() in LABELS), "")
    return folder, tuple(classes.get(target, {}).values())


def _by_folders(found: Found, known: tuple[str, ...]) -> Images:
    folder = Path(found.source)
    named = split_folders(folder)
    roots = {s: path for s, path in named.items() if path} if named["train"] else {"train": folder}
    classes = list(known) or _class_folders(roots["train"], minimum=2)
    images = Images(classes, {}, list(roots.values()), named["train"] is None)
    if not known and named["train"] is None:
        images.notes += _check_classes(folder, classes)
    for split, root in roots.items():
        present = _present_classes(root, classes, bool(known))
        by_class, depth = defaultdict(list), len(root.parts)
        for file in found.files:
            if file.parts[:depth] == root.parts:
                by_class[file.parts[depth]].append(file)
        own = {n: by_class[n] for n in present}
        empty = [name for name in present if not own[name]]
        if empty and (split == "train" or empty == present):
            others = f", like {', '.join(empty[1:])}" if empty[1:] else ""
            raise UserError(
                f"{root / empty[0]} has no images{others}: add files ({', '.join(SUFFIXES)}), or "
                "delete the folder"
            )
        images.splits[split] = [(f, i) for i, name in enumerate(classes) for f in own.get(name, ())]
        if split != "train" and (absent := [name for name in classes if not own.get(name)]):
            images.notes.append(f"{root} has no images of {', '.join(sorted(absent))}")
    return images


def _by_metadata(
    found: Found,
    tables: list[Path],
    rows: list[tuple[str, Path, dict[str, str]]],
    columns: list[str],
    known: tuple[str, ...],
    target: str,
    person: str,
) -> Images | None:
    """Returns the images that the metadata list, or None if their folders are the classes."""
    others = [name for name in columns if name not in (FILE_NAME, "split", person)]
    if target and target not in others:
        hint = nearest(target, others) if others else "add one, with a column `file_name`"
        raise UserError(f"--data.target: no metadata.csv has a column `{target}`: {hint}")
    folder, present = Path(found.source), set(found.files)
    if not (target := target or next((name for name in others if name.lower() in LABELS), "")):
        root = split_folders(folder)["train"] or folder
        if not rows or len([name for name in subfolders(root) if not split_of_name(name)]) > 1:
            return None
        if not others:
            raise UserError(f"{tables[0]} has no column `label`: add one with the classes")
        if len(others) > 1:
            raise UserError(
                f"{tables[0]} has no column `label`: choose that of the classes with "
                f"--data.target, among {listed(others, 20)}"
            )
        [target] = others
    records, labels, kept = Count(), dict[Path, str](), dict[Path, dict[str, str]]()
    for place, file, row in rows:
        label = without_zero_fraction(row.get(target) or "")
        if file not in present and found.others.get(file) != REPEATED:
            records.leave_out("have no file of an image", 1, row[FILE_NAME])
        elif not label or (label == "-1" and _split_of_image(file, row, folder) == "test"):
            records.leave_out(f"have no `{target}`", 1, row[FILE_NAME])
        elif labels.get(file, label) != label or (known and label not in known):
            raise UserError(
                f"{place} has the class {quoted(label)} for {quoted(row[FILE_NAME])}, but "
                f"{'an earlier line has another' if file in labels else '--data.classes has not'}"
                ": correct it"
            )
        elif file in labels or file not in present:
            records.leave_out("repeat an image", 1, row[FILE_NAME])
        else:
            labels[file], kept[file] = label, row
    names = sorted(set(labels.values()))
    classes = list(known) or (sorted(names, key=int) if all(map(str.isdecimal, names)) else names)
    if not labels or len(classes) < 2:
        raise UserError(
            f"{tables[0]} has {len(names)} classes in `{target}` "
            f"({Count(len(labels), 'rows') + records}), but needs two: give each row a class, and "
            "as `file_name` the path of an image from that folder"
        )
    numbers = {name: number for number, name in enumerate(classes)}
    by_split: dict[str, LabeledFiles] = {split: [] for split in SPLIT_WORDS}
    for file in sorted(labels):
        by_split[_split_of_image(file, kept[file], folder)].append((file, numbers[labels[file]]))
    splits = {split: own for split, own in by_split.items() if own}
    if "train" not in splits:
        raise UserError(f"{tables[0]} has only held-out images: add training images")
    unread = {name: "are not the --data.target" for name in others if name != target}
    account = {"records": records, "fields": count_fields(len(columns) - len(unread), unread)}
    persons = {f: row.get(person) or "" for f, row in kept.items()} if person in columns else None
    return Images(classes, splits, [folder], len(splits) == 1, [], account, persons)


def stated_classes(folder: Path, classes: Collection[str]) -> dict[Path, str]:
    """Returns the class of each image that the metadata in `folder` list, from their column with
    these `classes`. Raises UserError if several columns have them."""
    rows, columns = _metadata(sorted(path for name in METADATA for path in folder.rglob(name)))
    found = {
        column: {
            file: without_zero_fraction(row[column]) for _, file, row in rows if row.get(column)
        }
        for column in columns
    }
    fitting = [name for name in columns if found[name] and set(found[name].values()) <= {*classes}]
    named = [name for name in columns if name.lower() in LABELS]
    if len(fitting) > 1 and not (fitting := [name for name in fitting if name in named]):
        raise UserError(f"several columns of the metadata in {folder} have classes: keep only one")
    return next((found[name] for name in (*fitting, *named)), {})


def _metadata(tables: list[Path]) -> tuple[list[tuple[str, Path, dict[str, str]]], list[str]]:
    """Returns the place, the image and the cells of each row, and the names of all columns."""
    rows, columns = [], dict[str, None]()
    for path in tables:
        table = read_table(path, ReadOptions(only_texts=True, names=(FILE_NAME,)))
        if FILE_NAME not in table.columns:  # another kind of metadata
            continue
        columns |= dict.fromkeys(table.columns)
        cells = zip(*(column.texts.values() for column in table.columns.values()), strict=True)
        for line, values in zip(table.lines, cells, strict=True):
            row = {name: text or "" for name, text in zip(table.columns, values, strict=True)}
            name = os.path.normpath(row[FILE_NAME].replace("\\", "/"))
            rows.append((f"{path}, line {line},", path.parent / name, row))
    return rows, list(columns)


def _split_of_image(file: Path, row: dict[str, str], folder: Path) -> str:
    """Returns the split in an image's row, or else that of its folders."""
    if stated := row.get("split"):
        if split := split_of_name(stated):
            return split
        raise UserError(f"the metadata have the `split` {quoted(stated)}: use train, val or test")
    return next(filter(None, map(split_of_name, file.relative_to(folder).parts[:-1])), "train")


def _check_classes(folder: Path, classes: list[str]) -> list[str]:
    """Raises UserError if the folders are splits. Returns a note if they may be."""
    inner = {name: set(subfolders(folder / name)) for name in classes}
    splits = [name for name in classes if split_of_name(name)]
    misplaced = [
        name
        for name in splits
        if any(inner[name] & {other, *inner[other]} for other in classes if other != name)
    ]
    if misplaced or ({"train", "test"} <= set(map(split_of_name, classes)) and splits == classes):
        raise UserError(
            f"{folder / (misplaced or splits)[0]} looks like a split, but would be a class: "
            "arrange the images as train/CLASS and test/CLASS, or add --data.classes"
        )
    if len(shared := set.intersection(*inner.values())) > 1:
        return [
            f"the classes are {', '.join(classes[:5])}, which all have the folders "
            f"{', '.join(sorted(shared)[:5])}: if those are the classes, rename the outer folders "
            "to train and test, or add --data.folders-are-clients True"
        ]
    return []


def _class_folders(folder: Path, minimum: int) -> list[str]:
    names = subfolders(folder)
    if len(names) < minimum:
        raise UserError(
            f"{folder} has {len(names)} folders, but needs one for each class, such as "
            f"{folder / 'cat'} and {folder / 'dog'}, or a metadata.csv with `file_name` and `label`"
        )
    return names


def _present_classes(folder: Path, classes: list[str], are_named: bool) -> list[str]:
    """Returns the folders in `folder`. Raises UserError if one of them is no class."""
    present = _class_folders(folder, minimum=1)
    if unknown := set(present) - set(classes):
        if similar := similar_names([*classes, *unknown]):
            raise UserError(f"{folder} and the classes have {similar}")
        if are_named:
            raise UserError(
                f"{folder / min(unknown)} is none of the classes {', '.join(classes)}: rename or "
                "remove this folder"
            )
        raise UserError(
            f"{folder / min(unknown)} is a class without training images: add some, or remove it"
        )
    return present


FOLDER = "folder"
"""Value of --data.person if each person has a folder inside a class: `photos/cat/anna/1.png`."""


class Persons:
    """A rule that names the person of each image in a folder."""

    def __init__(self, rule: str, images: Images):
        """`rule` is FOLDER, a column or a regular expression. Raises UserError for others."""
        self._rule, self._roots, self._named = rule, images.roots, images.persons
        self._pattern = None if self._named is not None else pattern_of(rule)

    def hashes(self, files: LabeledFiles) -> np.ndarray:
        """Returns the hash of each image's person, uint64 `[files]`.

        Raises UserError if an image has none.
        """
        names = [self._name(file).strip() for file, _ in files]
        if unknown := [file for (file, _), name in zip(files, names, strict=True) if not name]:
            fix = "change the pattern, whose first group is the person, or use --data.person folder"
            if self._pattern is None:
                fix = "move them to CLASS/PERSON/, or give a pattern such as '^(.+?)_'"
            if self._named is not None:
                fix = "complete this column of the metadata"
            raise UserError(
                printable(
                    f"--data.person {self._rule} finds no person for {len(unknown):,} of "
                    f"{len(files):,} images, such as {unknown[0]}: {fix}"
                )
            )
        return hashes_of_persons(names)

    def units(self, train: LabeledFiles) -> Units:
        """Returns the units of privacy of the training images."""
        if self._named is not None:
            return Units.of_persons(self._rule, self.hashes(train))
        place = "folder" if self._pattern is None else f"match of `{self._rule}` in their names"
        return Units("person", f"all images with the same {place}", self.hashes(train))

    def overlap(self, train: Units, held_out: list[LabeledFiles]) -> list[str]:
        """Returns a sentence if `held_out` splits show persons of the training images."""
        hashes = self.hashes([file for split in held_out for file in split])
        if not (shared := len(np.intersect1d(train.hashes, hashes))):
            return []
        return [Leak(f"{shared:,} persons have training and held-out images: move them together")]

    def _name(self, file: Path) -> str:
        if self._named is not None:
            return self._named[file]
        if self._pattern is None:
            root = next(root for root in self._roots if file.is_relative_to(root))
            inside_class = file.relative_to(root).parts[1:-1]
            return inside_class[0] if inside_class else ""
        found = self._pattern.search(file.name)
        return "" if found is None else found[min(self._pattern.groups, 1)] or ""


def pattern_of(rule: str) -> re.Pattern[str] | None:
    """Returns the regular expression of a rule, or None for FOLDER. Raises UserError for others."""
    try:
        return None if rule == FOLDER else re.compile(rule)
    except (re.error, OverflowError, RecursionError) as error:
        raise UserError(
            f"--data.person {rule!r:.200} is no regular expression ({error}): use `{FOLDER}`, or a "
            "pattern such as '^(.+?)_'"
        ) from None
