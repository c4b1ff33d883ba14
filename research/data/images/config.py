"""A folder of a user's images, with one folder for each class: `photos/cat/1.png`.

The folder may have `train`, `validation` and `test` folders, each with the folders of the classes.
Without them, a fixed shuffle splits the images. If it has one such folder for each client, each
client splits and standardizes its images alone, as it would on its own machine.
`join_clients` then joins their data sets, for a simulation of all clients.
"""

import hashlib
import itertools
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from research.base.configuration import Decay, InnerShare, PositiveInt, PositiveShare
from research.base.file_status import exists, is_dir
from research.base.meanings import ENCODING, HELD_OUT_SHARE, LOCATION, SCHEMA, TRAINING, declare
from research.base.paths import FilePath
from research.data.arrays import InMemory, kept_function, value_of
from research.data.class_weights import ClassWeights, with_class_weights
from research.data.dataset import SPLITS, Dataset, NaturalClients, dataset_of_splits
from research.data.files.file_digests import with_file_digests
from research.data.files.finder import Count, Undecided, digest_of_files, subfolders
from research.data.images import folders
from research.data.images.folders import Images, LabeledFiles, Persons, list_images, pattern_of
from research.data.images.pixels import (
    Augmentation,
    AugmentationKind,
    Color,
    read_images,
    read_pixels,
)
from research.data.privacy_units import SPLIT, Units, hashes_of, numbered, one_of_each
from research.data.readers.read import is_columnar
from research.data.schema import Classes, ImageInputs, Schema
from research.data.schema.private import RARE_CLASSES, Noise, private_classes
from research.data.schema.record import ESTIMATED
from research.data.schema.stated import (
    check_kind,
    for_digest,
    stated_schema,
    with_stated_options,
    without_schema_file,
)
from research.data.source import Joined
from research.data.splits import split_by_content, split_by_unit
from research.data.user_examples import Preparation
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


SIZE = 32
"""Height and width of images if nothing states them, in pixels."""


@dataclass(frozen=True)
class ImageFolderConfig:
    """A folder of your own images, with one folder for each class."""

    path: FilePath = field(default="", metadata=declare(LOCATION))
    """Path of the folder, or of Parquet files with images. This option is required."""

    size: PositiveInt | None = None
    """Height and width to which images are scaled, in pixels. The longer side is cropped (None:
    the size of the schema or of a pretrained model, or else 32)."""

    color: Color = "color"
    """Whether images have three channels or a single one."""

    classes: tuple[str, ...] = field(default=(), metadata=declare(ENCODING))
    """Classes in the order of their numbers. A class may then have no folder (empty: the folders
    that are there)."""

    folders_are_clients: bool = False
    """Whether the folder has a folder for each client, with its classes: `photos/anna/cat/1.png`.
    For federated algorithms."""

    validation: InnerShare = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the images that is held out for validation, if there is no folder `validation`."""

    test: Decay = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Share of the images that is held out for the test, if there is no folder `train`."""

    batch: PositiveInt = field(default=64, metadata=declare(TRAINING))
    """Global batch size: the number of images in one step, on all devices together."""

    schema: FilePath = field(default="", metadata=declare(LOCATION))
    """File that states size, crop, scale and classes. `research data` writes one (empty: the scale
    is inferred from the training images)."""

    schema_text: str = field(default="", repr=False, metadata=declare(SCHEMA))
    """Content of such a file. A run keeps its stated schema here."""

    class_weights: ClassWeights = "none"
    """Weight of each class in the training loss. balanced: all classes count equally."""

    person: str = field(default="", kw_only=True)
    """Source of an image's person: `folder` for `photos/cat/anna/1.png`, a column of metadata.csv,
    or a regular expression whose first group finds it in the name of a file, such as '^(.+?)_' for
    `anna_1.png`. All images of a person are in one split, and are the unit of privacy."""

    target: str = field(default="", kw_only=True)
    """Column of metadata.csv with the class of the image `file_name` (empty: `label`, or else the
    folders are the classes)."""

    damaged: Literal["refuse", "skip"] = field(default="refuse", kw_only=True)
    """Treatment of an image that cannot be read. skip: tries all at the start, and counts these."""

    augmentation: AugmentationKind = field(default="none", kw_only=True, metadata=declare(TRAINING))
    """Random changes of the training images, new in each epoch. crop: a random part of the image is
    resized to --data.size. flip: half of the images are mirrored."""

    smallest_crop: PositiveShare = field(default=0.08, kw_only=True, metadata=declare(TRAINING))
    """Smallest share of an image's area that a random crop has."""

    transform: InMemory | Any = field(default=None, kw_only=True, metadata=declare(TRAINING))
    """Function of a training example `(pixels, class)` and a NumPy generator that returns the
    changed example. It comes after the augmentation, and before the pixels are standardized."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "transform", kept_function(self.transform, "transform"))

    def load(self) -> Dataset:
        """Returns the images, standardized with one mean and standard deviation per channel.

        Raises UserError for a folder without classes, an empty class, and a file that is no image.
        """
        if not self.path:
            raise UserError("--data.path is empty: add the path of a folder of images")
        is_table = is_columnar(Path(self.path)) and not self.folders_are_clients
        if not (is_table or is_dir(Path(self.path))):
            raise UserError(f"--data.path {self.path} is no folder")
        config = self._completed()
        data = config._load_by_client() if self.folders_are_clients else config._load_folder()
        return with_class_weights(data, self.class_weights)

    def _load_folder(self) -> Dataset:
        stated, notes = stated_schema(self), list[str]()
        images, names, splits = self._find(stated, notes)
        inputs: Any = stated.inputs or ImageInputs(self.size or SIZE, self.color)
        changes = Augmentation(self.augmentation, self.smallest_crop, value_of(self.transform))
        is_augmented = changes.kind != "none" or changes.transform is not None
        # A private run must not store the number of its copies.
        num_drawn = 0
        if stated.split == "shuffle":
            num_drawn = len(splits) - len(images.splits)
        sources, inputs = read_images(splits, inputs, changes if is_augmented else None, num_drawn)
        if num_copies := sum(map(len, splits)) - sum(map(len, sources)):
            reason = "have the pixels of a training image"
            notes.append(f"{num_copies:,} held-out images are left out, because they {reason}")
            images.account["records"].used -= num_copies
            images.account["records"].leave_out(reason, num_copies)
        if changes.transform and _is_preprocessing(Preparation(changes.transform), inputs.shape):
            cause = "`transform` changes all images alike, and held-out images do not get it"
            notes.append(Undecided(f"{cause}: use ArraysConfig with `evaluation_transform`"))
        classes = stated.targets
        if classes is None or classes.is_open:
            classes = Classes("", tuple(names), "stated" if self.classes else "inferred")
        schema = replace(stated, inputs=inputs, targets=classes)
        is_shuffled = stated.split == "shuffle" and "validation" not in images.splits
        units = None
        if self.person:
            persons, is_shuffled = Persons(self.person, images), False
            units = persons.units(splits[0])
            notes += persons.overlap(units, splits[1:])
        elif stated.split == "record":
            hashes = _hashes(splits[0], names, stated.whole_files)
            units = Units("example", "an image", numbered(hashes))
            if not stated.whole_files and "validation" not in images.splits:
                files = [file for split in splits for file in split]
                beginnings, wholes = (set(_hashes(files, names, each)) for each in (False, True))
                is_shuffled = len(beginnings) < len(wholes)  # their order has decided their splits
        every = sorted(str(file) for split in images.splits.values() for file, _ in split)
        digest, earlier_digest = self._digests(splits)
        of_sample = digest_of_files([*map(Path, every[:: len(every) // 1000 + 1])])
        files_of_splits = {name: [file for file, _ in own] for name, own in images.splits.items()}
        return dataset_of_splits(
            Path(self.path).name,
            sources,
            self._specification(len(names)),
            digest,
            earlier_digest=earlier_digest,
            raw_digest=with_file_digests(of_sample, files_of_splits, samples=True),
            labels=tuple(names),
            couplings=(
                *schema.couplings(),
                *([SPLIT] if is_shuffled else []),
                *stated.couplings_of_persons(self.person),
            ),
            schema=schema,
            notes=tuple(notes),
            account=images.account,
            is_decontaminated=num_copies > 0,
            units=units,
        )

    def _find(
        self, stated: Schema, notes: list[str]
    ) -> tuple[Images, list[str], list[LabeledFiles]]:
        """Returns all images, the classes, and the files of each split."""
        is_by_unit = stated.split == "record" or bool(self.person)
        is_private = is_by_unit and getattr(stated.targets, "origin", "") in ESTIMATED
        folder, named = folders.unpacked(Path(self.path), self.target, notes)
        known = () if is_private else self.classes or named
        images = list_images(folder, known, self.target, self.person)
        if self.damaged == "skip":
            images.leave_out(_damaged(images), "are damaged")
        names = images.classes

        def draw(files: LabeledFiles, validation: float, test: float) -> list[np.ndarray]:
            if self.person:
                persons = Persons(self.person, images).hashes(files)
                return split_by_unit(persons, validation, test, notes)
            return split_by_content(_hashes(files, names, stated.whole_files), validation, test)

        splits = images.split(self.validation, self.test, draw if is_by_unit else None)
        notes += [*images.notes, *images.copies_in_training(splits)]
        if not is_private:
            return images, names, splits
        numbers = {name: number for number, name in enumerate(self.classes)}
        kept = [[(f, numbers[names[i]]) for f, i in own if names[i] in numbers] for own in splits]
        if rare := sum(map(len, splits)) - sum(map(len, kept)):
            notes.append(f"{rare:,} images {RARE_CLASSES}")
            images.account["records"].used -= rare
            images.account["records"].leave_out("have a rare class", rare)
        return images, list(self.classes), kept

    def private_schema(self, noise: Noise) -> Schema:
        """Returns the stated schema, completed with differential privacy for each unit."""
        schema, config = self.public_schema(), self._completed()
        if config.classes or self.folders_are_clients or not exists(Path(self.path)):
            return schema
        images, names, splits = config._find(schema, [])
        files = splits[noise.split]
        if self.person and noise.sample == "units":
            persons = Persons(self.person, images).hashes(files)
            files = [files[i] for i in one_of_each(persons, _hashes(files, names, True))]
        classes, _ = private_classes(Classes(), [names[label] for _, label in files], noise)
        return noise.recorded(replace(schema, targets=classes), self.person)

    def public_schema(self) -> Schema:
        """Returns the stated schema with a fixed scale and a split by content, which cost no
        privacy."""
        stated = stated_schema(self)
        check_kind(stated.inputs, ImageInputs)
        inputs: Any = stated.inputs or ImageInputs(self.size or SIZE, self.color)
        if inputs.is_open:
            channels = inputs.shape[-1]
            scale = {"mean": (0.5,) * channels, "deviation": (0.25,) * channels}
            inputs = replace(inputs, **scale, origin="stated")
        return replace(stated, inputs=inputs, split="record", whole_files=True)

    def _completed(self) -> "ImageFolderConfig":
        """Returns the settings with the values that the stated schema has for them."""
        stated = stated_schema(self)
        check_kind(stated.inputs, ImageInputs)
        check_kind(stated.targets, Classes)
        options: dict[str, Any] = {}
        if isinstance(stated.inputs, ImageInputs):
            options |= {"size": stated.inputs.size, "color": stated.inputs.color}
        if isinstance(stated.targets, Classes) and stated.targets.names:
            options["classes"] = stated.targets.names
        # A run stores the usual size also beside the schema of its pretrained model.
        given = replace(self, size=None) if self.size == SIZE and self.schema_text else self
        return with_stated_options(given, **options)

    def of_client(self, path: str) -> "ImageFolderConfig":
        """Returns the settings of a single client, whose images are in `path`."""
        return replace(without_schema_file(self), path=path, folders_are_clients=False)

    def specification_of_clients(self) -> "Specification":
        """Returns the shapes that all clients have. Raises UserError if they are not known."""
        config = self._completed()
        pattern_of(self.person)
        if len(config.classes) < 2:
            raise UserError(
                "clients need the names of all classes, because a client may have no images of "
                "some: add --data.classes, such as --data.classes cat dog"
            )
        return config._specification(len(config.classes))

    def _specification(self, num_classes: int) -> "Specification":
        from research.models.specification import Specification  # imports JAX

        return Specification(ImageInputs(self.size or SIZE, self.color).shape, num_classes)

    def _load_by_client(self) -> Dataset:
        self.specification_of_clients()
        folder = Path(self.path)
        names = subfolders(folder)
        if not names or set(names) & set(self.classes):
            raise UserError(
                f"--data.folders-are-clients True needs a folder for each client in {folder}: put "
                f"images into folders such as {folder / 'anna' / self.classes[0]}"
            )
        clients = {name: self.of_client(str(folder / name))._load_folder() for name in names}
        return join_clients(folder.name, clients)

    def _digests(self, splits: list[LabeledFiles]) -> tuple[str, str]:
        """Returns the SHA-256 of the names and contents of all files, and of the settings. The
        second digest is that of versions up to 0.5, which lacks the contents."""
        digest = hashlib.sha256(f"{self.size or SIZE} {self.color}\n".encode())
        digest.update(for_digest(stated_schema(self)))
        if self.class_weights != "none":
            digest.update(repr(self.class_weights).encode())
        digest.update(self.person.encode(errors="surrogatepass"))
        folder, _ = folders.unpacked(Path(self.path), self.target, [])
        for split in splits:
            for file, label in split:
                name = file.relative_to(folder).as_posix()
                digest.update(
                    f"{label} {file.stat().st_size} {name}\n".encode(errors="surrogatepass")
                )
            digest.update(b"\n")
        without_contents = digest.hexdigest()
        digest.update(digest_of_files([file for own in splits for file, _ in own]).encode())
        return digest.hexdigest(), without_contents


def _damaged(images: Images) -> set[Path]:
    """Returns the images that cannot be read."""

    def is_damaged(file: Path) -> bool:
        try:
            read_pixels(file, ImageInputs(1, "gray"))
        except UserError:
            return True
        return False

    files = [file for own in images.splits.values() for file, _ in own]
    with ThreadPoolExecutor() as threads:
        return set(itertools.compress(files, threads.map(is_damaged, files)))


def _hashes(files: LabeledFiles, classes: list[str], is_whole: bool) -> np.ndarray:
    """Returns a hash of each image's class and of its whole file, or else of its beginning."""

    def content(file: Path, label: int) -> bytes:
        with file.open("rb") as opened:
            return ascii(classes[label]).encode() + opened.read(-1 if is_whole else 2**16)

    return hashes_of(content(file, label) for file, label in files)


class OfClients(Joined):
    """The labeled examples of several clients, one client after another."""

    def __init__(self, sources: Sequence[Any]):
        super().__init__(sources)
        self.owners = np.repeat(np.arange(len(sources)), [*map(len, sources)])
        """Number of the source of each example, int64 `[examples]`."""
        self.targets = np.concatenate([source.targets for source in sources])


def join_clients(name: str, clients: Mapping[str, Dataset]) -> Dataset:
    """Returns one data set with natural clients, from their data sets by name."""
    train, validation, test = (
        OfClients([getattr(data, split) for data in clients.values()]) for split in SPLITS
    )
    digests = [(client, data.digest) for client, data in clients.items()]
    earlier = [(client, data.earlier_digest) for client, data in clients.items()]
    first = next(iter(clients.values()))
    schemas: dict[str, Any] = {client: data.schema for client, data in clients.items()}
    schema: Any = first.schema
    if any(own != schema for own in schemas.values()):
        by_client = {client: own.inputs for client, own in schemas.items()}
        schema = replace(schema, inputs=None, by_client=by_client)
    units = first.units
    if units is not None:
        of_clients: list[Any] = [data.units for data in clients.values()]
        units = replace(units, hashes=np.concatenate([each.hashes for each in of_clients]))
    return replace(
        first,
        units=units,
        schema=schema,
        dropped=tuple(f"{name}: {text}" for name, data in clients.items() for text in data.dropped),
        notes=tuple(type(t)(f"{name}: {t}") for name, data in clients.items() for t in data.notes),
        account={
            subject: sum((data.account.get(subject, Count()) for data in clients.values()), Count())
            for subject in first.account.keys() - {"fields"}
        },
        name=name,
        train=train,
        validation=validation,
        test=test,
        is_decontaminated=any(data.is_decontaminated for data in clients.values()),
        test_is_validation=all(data.test_is_validation for data in clients.values()),
        digest=hashlib.sha256(repr(digests).encode()).hexdigest(),
        earlier_digest=hashlib.sha256(repr(earlier).encode()).hexdigest(),
        raw_digest=" ".join(data.raw_digest for data in clients.values()),
        clients=NaturalClients(tuple(clients), train.owners, validation.owners, test.owners),
        couplings=tuple(
            coupling.within_clients() for data in clients.values() for coupling in data.couplings
        ),
    )


def _is_preprocessing(preparation: Preparation, shape: tuple[int, ...]) -> bool:
    """Returns whether a transform does more than to augment images of this `shape`."""
    noise = np.random.default_rng(0).integers(256, size=shape, dtype=np.uint8)
    # Interpolation and blur would flatten noise. They keep the contrast between two halves.
    halves = np.full(shape, 64, np.uint8)
    halves[: len(halves) // 2] = 192
    return preparation.is_preprocessing((noise, 0)) or preparation.rescales((halves, 0))
