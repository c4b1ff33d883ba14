"""A folder of a user's images, with one folder for each class: `photos/cat/1.png`.

The folder may have `train`, `validation` and `test` folders, each with the folders of the classes.
Without them, a fixed shuffle splits the images. If it has one such folder for each client, each
client splits and standardizes its images alone, as it would on its own machine.
"""

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from research.configuration import Decay, InnerShare, PositiveInt
from research.data.coupling import CLASSES, SCALING, SPLIT
from research.data.dataset import Dataset
from research.data.images.folders import LabeledFiles, find_images, split_folders, subfolders
from research.data.images.pixels import Color
from research.data.images.source import read_images
from research.data.joined import join_clients
from research.errors import UserError
from research.paths import FilePath

if TYPE_CHECKING:
    from research.models.specification import Specification


@dataclass(frozen=True)
class ImageFolderConfig:
    """A folder of your own images, with one folder for each class."""

    path: FilePath = ""
    """Path of the folder. This option is required."""

    size: PositiveInt = 32
    """Height and width to which images are scaled (pixels). The longer side is cropped."""

    color: Color = "color"
    """Whether images have three channels or a single one."""

    classes: tuple[str, ...] = ()
    """Classes in the order of their numbers. A class may then have no folder (empty: the folders
    that are there)."""

    folders_are_clients: bool = False
    """Whether the folder has a folder for each client, with its classes: `photos/anna/cat/1.png`.
    For federated algorithms with --algorithm.partition natural."""

    validation: InnerShare = 0.1
    """Share of the images that is held out for validation, if there is no folder `validation`."""

    test: Decay = 0.1
    """Share of the images that is held out for the test, if there is no folder `train`."""

    batch: PositiveInt = 64
    """Number of images per step, over all devices."""

    def load(self) -> Dataset:
        """Returns the images, standardized with one mean and standard deviation per channel.

        Raises UserError for a folder without classes, an empty class, and a file that is no image.
        """
        if not self.path:
            raise UserError("--data.path is empty: add the path of a folder of images")
        if not Path(self.path).is_dir():
            raise UserError(f"--data.path {self.path} is no folder")
        if self.folders_are_clients:
            return self._load_by_client()
        classes, splits = find_images(Path(self.path), self.classes, self.validation, self.test)
        sources = read_images(splits, self.size, self.color)
        has_test = len(splits) > 2
        named = split_folders(Path(self.path))
        is_drawn = not (named["train"] and named["validation"])
        learned = {SCALING: True, CLASSES: not self.classes, SPLIT: is_drawn}
        return Dataset(
            name=Path(self.path).name,
            train=sources[0],
            validation=sources[1],
            test=sources[-1],
            test_is_validation=not has_test,
            specification=self._specification(len(classes)),
            unit="examples",
            tokenizer=None,
            digest=self._digest(splits),
            labels=tuple(classes),
            couplings=tuple(coupling for coupling, is_learned in learned.items() if is_learned),
        )

    def of_client(self, path: str) -> "ImageFolderConfig":
        """Returns the settings of a single client, whose images are in `path`."""
        return replace(self, path=path, folders_are_clients=False)

    def specification_of_clients(self) -> "Specification":
        """Returns the shapes that all clients have. Raises UserError if they are not known."""
        if len(self.classes) < 2:
            raise UserError(
                "clients need the names of all classes, because a client may have no images of "
                "some: add --data.classes, such as --data.classes cat dog"
            )
        return self._specification(len(self.classes))

    def _specification(self, num_classes: int) -> "Specification":
        from research.models.specification import Specification  # imports JAX

        return Specification((self.size, self.size, 3 if self.color == "color" else 1), num_classes)

    def _load_by_client(self) -> Dataset:
        self.specification_of_clients()
        folder = Path(self.path)
        names = subfolders(folder)
        if not names or set(names) & set(self.classes):
            raise UserError(
                f"--data.folders-are-clients True needs a folder for each client in {folder}: put "
                f"images into folders such as {folder / 'anna' / self.classes[0]}"
            )
        clients = {name: self.of_client(str(folder / name)).load() for name in names}
        return join_clients(folder.name, clients)

    def _digest(self, splits: list[LabeledFiles]) -> str:
        """Returns the SHA-256 of the names and sizes of all files, and of the settings."""
        digest = hashlib.sha256(f"{self.size} {self.color}\n".encode())
        for split in splits:
            for file, label in split:
                name = file.relative_to(self.path).as_posix()
                digest.update(f"{label} {file.stat().st_size} {name}\n".encode())
            digest.update(b"\n")
        return digest.hexdigest()
