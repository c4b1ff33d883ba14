"""Published data sets of labeled images: digits, MNIST, CIFAR-10, CIFAR-100, EMNIST and FEMNIST.

The digits are those of scikit-learn. A small part of CIFAR-10 is a data set too.

Images stay uint8 in memory. Reading returns float32 `[height, width, channels]`, standardized with
one mean and standard deviation per channel.

    name        training   validation     test
    digits         1,437          180      180   by a fixed shuffle
    mnist         55,000        5,000   10,000
    cifar10       45,000        5,000   10,000
    cifar10_5k     4,500          500    1,000
    cifar100      45,000        5,000   10,000
    emnist       101,520       11,280   18,800   the split `balanced`
    femnist         80 %         10 %     10 %   of each writer's images, by a fixed shuffle

Without a shuffle, the last training images are held out for validation.
"""

import gzip
import hashlib
import io
import os
import string
import tarfile
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

from research.base.configuration import PositiveInt
from research.base.file_status import is_dir
from research.base.meanings import HELD_OUT_SHARE, TRAINING, declare
from research.data.dataset import (
    Dataset,
    NaturalClients,
    dataset_of_splits,
    split_by_permutation,
)
from research.data.files.download import PublishedFile, find, find_on_disk, load_from_hub, packaged
from research.data.images.pixels import standardized
from research.data.privacy_units import SPLIT
from research.data.schema import Classes, ImageInputs, Schema
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


_OF_CIFAR10 = ImageInputs(32, "color", (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616))
INPUTS = {
    "digits": ImageInputs(8, "gray", (0.3057,), (0.3767,), white=16.0),
    "mnist": ImageInputs(28, "gray", (0.1307,), (0.3081,)),
    "cifar10": _OF_CIFAR10,
    "cifar10_5k": _OF_CIFAR10,
    "cifar100": ImageInputs(32, "color", (0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
    "emnist": ImageInputs(28, "gray", (0.1751,), (0.3332,)),
    "femnist": ImageInputs(28, "gray", (0.9637,), (0.1592,)),
}
"""The size of the images, and the usual mean and deviation of their channels. Those of digits come
from its training split."""

MANY_CLASSES = {"cifar100": 100, "emnist": 47, "femnist": 62}
"""Number of classes of the data sets that have more than 10."""

# Krizhevsky 2009. The binary version, because the Python version is pickle.
CIFAR100 = PublishedFile(
    "cifar-100-binary.tar.gz",
    "58a81ae192c23a4be8b1804d68e518ed807d710a4eb253b1f2a199162a40d8ec",
    "https://www.cs.toronto.edu/~kriz/cifar-100-binary.tar.gz",
)
# Cohen, Afshar, Tapson and van Schaik 2017, arXiv:1702.05373.
EMNIST = PublishedFile(
    "gzip.zip",
    "fb9bb67e33772a9cc0b895e4ecf36d2cf35be8b709693c3564cea2a019fcda8e",
    "https://biometrics.nist.gov/cs_links/EMNIST/gzip.zip",
)
FEMNIST = "flwrlabs/femnist"
"""LEAF's FEMNIST (Caldas et al. 2018, arXiv:1812.01097), as Flower publishes it on the Hub."""
HELD_OUT = 0.1


class Images(NamedTuple):
    """All images of a data set, and its splits."""

    pixels: np.ndarray  # uint8 [examples, height, width, channels]
    labels: np.ndarray
    classes: tuple[str, ...]
    splits: tuple[np.ndarray, ...]  # indexes for training, validation and test
    writers: np.ndarray | None = None  # name for each image


def _joined(
    pixels: Sequence[np.ndarray],
    labels: Sequence[np.ndarray],
    classes: Sequence[str],
    held_out: int | None = None,
) -> Images:
    """Returns the images of some parts, the last of which is for the test. Before it, so many are
    `held_out` (None: a share)."""
    examples = sum(map(len, labels))
    training = examples - len(labels[-1])
    ends = [training - (held_out or round(HELD_OUT * training)), training]
    splits = tuple(np.split(np.arange(examples), ends))
    return Images(np.concatenate(pixels), np.concatenate(labels), tuple(classes), splits)


def _cifar100() -> Images:
    files = _files_in("cifar100", CIFAR100)
    parts = [read_cifar(files[name], label_bytes=2) for name in ("train.bin", "test.bin")]
    pixels, labels = zip(*parts, strict=True)
    return _joined(pixels, labels, files["fine_label_names.txt"].decode().split())


def _emnist() -> Images:
    """The IDX files have the images by columns, unlike those of MNIST."""

    [archive] = find("emnist", [EMNIST])
    with zipfile.ZipFile(io.BytesIO(archive)) as members:

        def read(kind: str) -> list[np.ndarray]:
            names = (f"gzip/emnist-balanced-{split}-{kind}-ubyte.gz" for split in ("train", "test"))
            return [read_idx(gzip.decompress(members.read(name))) for name in names]

        pixels = [part.transpose(0, 2, 1)[..., None] for part in read("images-idx3")]
        lines = members.read("gzip/emnist-balanced-mapping.txt").decode().splitlines()
        return _joined(pixels, read("labels-idx1"), [chr(int(line.split()[1])) for line in lines])


def _femnist() -> Images:
    """The table has the columns `image` (PNG), `writer_id` and `character`."""
    root = os.environ.get("RESEARCH_DATA")
    copy = Path(root or "").expanduser() / "femnist"
    place = str(copy) if root and is_dir(copy) else FEMNIST
    fix = f"set RESEARCH_DATA to a folder whose subfolder femnist has the files of {FEMNIST}"
    table = load_from_hub(place, fix=fix)
    if missing := {"image", "writer_id", "character"} - set(table.column_names):
        raise UserError(f"{place} has no column `{min(missing)}`: {fix}")
    pixels = np.zeros((len(table), 28, 28, 1), np.uint8)
    for index, row in enumerate(table.select_columns("image")):
        pixels[index, :, :, 0] = row["image"].convert("L")
    writers, labels = (table.data.column(name).to_numpy() for name in ("writer_id", "character"))
    _, owners, sizes = np.unique(writers.astype(str), return_inverse=True, return_counts=True)
    by_writer = [
        [own[part] for part in split_by_permutation(len(own), HELD_OUT, HELD_OUT)]
        for own in np.split(np.argsort(owners, kind="stable"), np.cumsum(sizes)[:-1])
    ]
    splits = tuple(np.sort(np.concatenate(parts)) for parts in zip(*by_writer, strict=True))
    classes = tuple(string.digits + string.ascii_uppercase + string.ascii_lowercase)
    return Images(pixels, labels, classes, splits, writers.astype(str))


# LeCun, Cortes and Burges. This is PyTorch's mirror, because the original site refuses downloads.
# The second digest is that of the decompressed file.
_MNIST_MIRROR = "https://ossci-datasets.s3.amazonaws.com/mnist/"
MNIST = [
    PublishedFile(name, sha256, _MNIST_MIRROR + name, unpacked_sha256)
    for name, sha256, unpacked_sha256 in [
        (
            "train-images-idx3-ubyte.gz",
            "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
            "ba891046e6505d7aadcbbe25680a0738ad16aec93bde7f9b65e87a2fc25776db",
        ),
        (
            "train-labels-idx1-ubyte.gz",
            "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
            "65a50cbbf4e906d70832878ad85ccda5333a97f0f4c3dd2ef09a8a9eef7101c5",
        ),
        (
            "t10k-images-idx3-ubyte.gz",
            "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
            "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7",
        ),
        (
            "t10k-labels-idx1-ubyte.gz",
            "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
            "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2",
        ),
    ]
]
# The publisher's binary version. The Python version is pickle, which can execute code.
CIFAR10 = PublishedFile(
    "cifar-10-binary.tar.gz",
    "c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd",
    "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",
)
# The images of cifar10_5k alone, for machines that lack the 162 MB of the original.
CIFAR10_EXCERPT = PublishedFile(
    "cifar10_train5k_test1k.npz",
    "06a1d7319c3409f09cf76cbbda7c5bede82c079c63b2a6cd73e2398c1e9b4eb2",
)
CIFAR10_CLASSES = (
    *("airplane", "automobile", "bird", "cat", "deer"),
    *("dog", "frog", "horse", "ship", "truck"),
)
_DIGITS = ("sklearn", "datasets/data/digits.csv.gz")
_DIGITS_SHA256 = "09f66e6debdee2cd2b5ae59e0d6abbb73fc2b0e0185d2e1957e9ebb51e23aa22"


@dataclass(frozen=True)
class ImagesConfig:
    """Labeled images."""

    name: Literal["digits", "mnist", "cifar10", "cifar10_5k", "cifar100", "emnist", "femnist"] = (
        "digits"
    )
    """Name of the data set. digits needs no download. cifar10_5k has the first 5,000 training
    images and the first 1,000 test images of CIFAR-10. femnist has its writers as clients."""
    batch: PositiveInt = field(default=64, metadata=declare(TRAINING))
    """Global batch size: the number of images in one step, on all devices together."""
    hold_out: bool = field(default=True, metadata=declare(HELD_OUT_SHARE))
    """Whether to hold out training images for validation. If not, all training images are used for
    training (60,000 of mnist, as in papers on federated learning), and the test images for
    validation."""

    def specification(self) -> "Specification":
        """Returns the shape and the number of classes, without reading the images."""
        from research.models.specification import Specification  # imports JAX

        return Specification(INPUTS[self.name].shape, MANY_CLASSES.get(self.name, 10))

    def load(self) -> Dataset:
        """Returns the images. Raises UserError if they are not available or damaged."""
        images = _READERS[self.name]()
        inputs = INPUTS[self.name]
        splits = images.splits
        if not self.hold_out:
            training = np.concatenate(splits[:2])
            splits = (
                training if images.writers is None else np.sort(training),
                splits[2],
                splits[2],
            )
        sources = [standardized(images.pixels[own], images.labels[own], inputs) for own in splits]
        # Stored runs have two forms of the digest.
        hashed = [images.pixels, images.labels, *splits]
        if self.name not in MANY_CLASSES:
            hashed = [array[own] for own in splits for array in (images.pixels, images.labels)]
        digest = hashlib.sha256()
        for array in hashed:
            digest.update(np.ascontiguousarray(array).data)
        clients = None
        if images.writers is not None:
            names, owners = np.unique(images.writers, return_inverse=True)
            clients = NaturalClients.of(names.tolist(), owners, splits)
        return dataset_of_splits(
            self.name,
            sources if self.hold_out else sources[:2],
            self.specification(),
            digest.hexdigest(),
            clients=clients,
            couplings=() if clients is None else (SPLIT.within_clients(),),
            schema=Schema(inputs, Classes("", images.classes)),
        )


def _digits() -> Images:
    """Returns 1,797 digits of 8 × 8 pixels (Alpaydin and Kaynak 1998, UCI)."""
    content = gzip.decompress(packaged(*_DIGITS, _DIGITS_SHA256))
    table = np.loadtxt(io.BytesIO(content), delimiter=",").astype(np.uint8)
    splits = split_by_permutation(len(table), HELD_OUT, HELD_OUT)
    return Images(table[:, :-1].reshape(-1, 8, 8, 1), table[:, -1], tuple(string.digits), splits)


def _mnist() -> Images:
    arrays = [read_idx(content) for content in find("mnist", MNIST)]
    return _joined([part[..., None] for part in arrays[::2]], arrays[1::2], string.digits, 5_000)


def _cifar10() -> Images:
    files = _files_in("cifar10", CIFAR10)
    names = [*(f"data_batch_{number}.bin" for number in range(1, 6)), "test_batch.bin"]
    pixels, labels = zip(*(read_cifar(files[name]) for name in names), strict=True)
    return _joined(pixels, labels, CIFAR10_CLASSES)


def _cifar10_5k() -> Images:
    if excerpt := find_on_disk("cifar10", CIFAR10_EXCERPT):
        with np.load(io.BytesIO(excerpt), allow_pickle=False) as arrays:
            train, test = ((arrays[f"x_{s}"], arrays[f"y_{s}"]) for s in ("train", "test"))
    else:
        files = _files_in("cifar10", CIFAR10)
        train, test = read_cifar(files["data_batch_1.bin"]), read_cifar(files["test_batch.bin"])
    pixels, labels = ([a[:5_000], b[:1_000]] for a, b in zip(train, test, strict=True))
    return _joined(pixels, labels, CIFAR10_CLASSES)


_READERS = {
    "digits": _digits,
    "mnist": _mnist,
    "cifar10": _cifar10,
    "cifar10_5k": _cifar10_5k,
    "cifar100": _cifar100,
    "emnist": _emnist,
    "femnist": _femnist,
}


def read_idx(content: bytes) -> np.ndarray:
    """Returns the uint8 array in an IDX file. Raises UserError for any other content.

    The file has two zero bytes, the type (8 for uint8), the number of dimensions, each dimension as
    four bytes, and the values.
    """
    dimensions = content[3] if content[:3] == b"\x00\x00\x08" and len(content) > 3 else 0
    header = 4 + 4 * dimensions
    shape = np.frombuffer(content[4:header], ">u4").astype(int)
    if not dimensions or len(shape) != dimensions or header + shape.prod() != len(content):
        raise UserError(f"a file of {len(content)} bytes is not in the IDX format for uint8")
    return np.frombuffer(content, np.uint8, offset=header).reshape(shape.tolist())


def _files_in(folder: str, archive: PublishedFile) -> dict[str, bytes]:
    """Returns the contents of the files in a tar archive, by their names without folders."""
    with tarfile.open(fileobj=io.BytesIO(*find(folder, [archive]))) as members:
        readers = ((member.name, members.extractfile(member)) for member in members)
        return {Path(name).name: reader.read() for name, reader in readers if reader}


def read_cifar(content: bytes, label_bytes: int = 1) -> tuple[np.ndarray, np.ndarray]:
    """Returns the images and labels in a file of CIFAR's binary version.

    Each record has its labels, the finest one last, and 3 × 32 × 32 bytes, with red first.
    """
    records = np.frombuffer(content, np.uint8).reshape(-1, label_bytes + 3 * 32 * 32)
    images = records[:, label_bytes:].reshape(-1, 3, 32, 32)  # [examples, channels, height, width]
    return np.ascontiguousarray(images.transpose(0, 2, 3, 1)), records[:, label_bytes - 1]
