"""Published data sets of labeled images: digits, MNIST, CIFAR-10, CIFAR-100, EMNIST and FEMNIST.

The digits are those of scikit-learn. A small part of CIFAR-10 is a data set too.

Images stay uint8 in memory. Reading returns float32 `[height, width, channels]`, standardized with
one mean and standard deviation per channel.

The data sets with many classes have these splits:

    name        training   validation     test
    cifar100      45,000        5,000   10,000
    emnist       101,520       11,280   18,800   the split `balanced`
    femnist         80 %         10 %     10 %   of each writer's images, by a fixed shuffle
"""

import gzip
import hashlib
import io
import os
import string
import tarfile
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from research.base.configuration import PositiveInt
from research.base.meanings import HELD_OUT_SHARE, TRAINING, declare
from research.data.dataset import Dataset, LabeledArrays, NaturalClients, split_by_permutation
from research.data.files.download import PublishedFile, find, find_on_disk, load_from_hub, packaged
from research.data.privacy_units import SPLIT
from research.data.schema import Classes, ImageInputs, Schema
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


class DatasetInfo(NamedTuple):
    """The shape, classes and statistics of a data set, which are known without its files."""

    shape: tuple[int, int, int]
    classes: int
    mean: tuple[float, ...]  # the usual values for each channel, of pixels from 0 to 1
    deviation: tuple[float, ...]


LARGER = {
    "cifar100": DatasetInfo((32, 32, 3), 100, (0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
    "emnist": DatasetInfo((28, 28, 1), 47, (0.1751,), (0.3332,)),
    "femnist": DatasetInfo((28, 28, 1), 62, (0.9637,), (0.1592,)),
}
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


def load_larger(name: str, hold_out: bool, specification: "Specification") -> Dataset:
    """Returns one of the `LARGER` data sets. Without `hold_out`, validation uses the test images.

    Raises UserError if it is not available or damaged.
    """
    images = {"cifar100": _cifar100, "emnist": _emnist, "femnist": _femnist}[name]()
    splits, info = images.splits, LARGER[name]
    if not hold_out:
        splits = (np.sort(np.concatenate(splits[:2])), splits[2], splits[2])
    scale = [255 * np.array(values) for values in (info.mean, info.deviation)]
    train, validation, test = (
        LabeledArrays(images.pixels[split], images.labels[split], *scale) for split in splits
    )
    digest = hashlib.sha256()
    for array in (images.pixels, images.labels, *splits):
        digest.update(np.ascontiguousarray(array).data)
    clients = None
    if images.writers is not None:
        names, owners = np.unique(images.writers, return_inverse=True)
        clients = NaturalClients(tuple(map(str, names)), *(owners[split] for split in splits))
    color: Any = "gray" if info.shape[2] == 1 else "color"
    inputs = ImageInputs(info.shape[0], color, info.mean, info.deviation)
    return Dataset(
        name=name,
        train=train,
        validation=validation,
        test=test,
        test_is_validation=not hold_out,
        specification=specification,
        unit="examples",
        tokenizer=None,
        digest=digest.hexdigest(),
        clients=clients,
        couplings=() if clients is None else (SPLIT.within_clients(),),
        schema=Schema(inputs, Classes("", images.classes)),
    )


def _published_splits(training: int, examples: int) -> tuple[np.ndarray, ...]:
    """Returns the splits of images whose first ones are for `training`. The last of these are held
    out."""
    return tuple(np.split(np.arange(examples), [training - round(HELD_OUT * training), training]))


def _cifar100() -> Images:
    """A record has the coarse label, the fine label, and 3 × 32 × 32 bytes."""
    [archive] = find("cifar100", [CIFAR100])
    with tarfile.open(fileobj=io.BytesIO(archive)) as members:
        readers = ((member.name, members.extractfile(member)) for member in members)
        files = {Path(name).name: reader.read() for name, reader in readers if reader}
    train, test = (
        np.frombuffer(files[name], np.uint8).reshape(-1, 2 + 3 * 32 * 32)
        for name in ("train.bin", "test.bin")
    )
    records = np.concatenate([train, test])
    pixels = records[:, 2:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
    classes = tuple(files["fine_label_names.txt"].decode().split())
    return Images(pixels, records[:, 1], classes, _published_splits(len(train), len(records)))


def _emnist() -> Images:
    """The IDX files have the images by columns, unlike those of MNIST."""

    [archive] = find("emnist", [EMNIST])
    with zipfile.ZipFile(io.BytesIO(archive)) as members:

        def read(kind: str) -> list[np.ndarray]:
            names = (f"gzip/emnist-balanced-{split}-{kind}-ubyte.gz" for split in ("train", "test"))
            return [read_idx(gzip.decompress(members.read(name))) for name in names]

        pixels, labels = np.concatenate(read("images-idx3")), read("labels-idx1")
        lines = members.read("gzip/emnist-balanced-mapping.txt").decode().splitlines()
    classes = tuple(chr(int(line.split()[1])) for line in lines)
    splits = _published_splits(len(labels[0]), len(pixels))
    return Images(pixels.transpose(0, 2, 1)[..., None], np.concatenate(labels), classes, splits)


def _femnist() -> Images:
    """The table has the columns `image` (PNG), `writer_id` and `character`."""
    root = os.environ.get("RESEARCH_DATA")
    copy = Path(root or "").expanduser() / "femnist"
    place = str(copy) if root and copy.is_dir() else FEMNIST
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


# Mean and standard deviation per channel of the training pixels, scaled to 0 to 1. The numbers for
# MNIST and CIFAR-10 are the usual ones. Those for digits come from the training split below.
STATISTICS = {
    "digits": ([0.3057], [0.3767]),
    "mnist": ([0.1307], [0.3081]),
    "cifar10": ([0.4914, 0.4822, 0.4465], [0.2470, 0.2435, 0.2616]),
}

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

Split = tuple[np.ndarray, np.ndarray]
"""Images uint8 `[examples, height, width, channels]` and labels uint8 `[examples]`."""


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

        if self.name in LARGER:
            return Specification(LARGER[self.name].shape, LARGER[self.name].classes)
        shape = {"digits": (8, 8, 1), "mnist": (28, 28, 1)}.get(self.name, (32, 32, 3))
        return Specification(shape=shape, outputs=10)

    def load(self) -> Dataset:
        """Returns the images. Raises UserError if they are not available or damaged.

        name         training   validation     test
        digits          1,437          180      180   by a fixed shuffle
        mnist          55,000        5,000   10,000
        cifar10        45,000        5,000   10,000
        cifar10_5k      4,500          500    1,000

        Except for digits, the last training images are held out for validation. Without `hold_out`,
        they are used for training.
        """
        if self.name in LARGER:
            return load_larger(self.name, self.hold_out, self.specification())
        train, validation, test, max_value = {
            "digits": _digits,
            "mnist": _mnist,
            "cifar10": _cifar10,
            "cifar10_5k": _cifar10_5k,
        }[self.name]()
        statistics = STATISTICS["cifar10" if self.name == "cifar10_5k" else self.name]
        mean, standard_deviation = (np.array(values) * max_value for values in statistics)
        if not self.hold_out:
            images, labels = map(np.concatenate, zip(train, validation, strict=True))
            train, validation = (images, labels), test
        digest = hashlib.sha256()
        for images, labels in (train, validation, test):
            digest.update(np.ascontiguousarray(images).data)
            digest.update(np.ascontiguousarray(labels).data)
        size, _, channels = self.specification().shape
        color: Any = "gray" if channels == 1 else "color"
        means, deviations = map(tuple, statistics)
        inputs = ImageInputs(size, color, means, deviations, white=float(max_value))
        classes = CIFAR10_CLASSES if self.name.startswith("cifar10") else tuple("0123456789")
        return Dataset(
            name=self.name,
            train=LabeledArrays(*train, mean, standard_deviation),
            validation=LabeledArrays(*validation, mean, standard_deviation),
            test=LabeledArrays(*test, mean, standard_deviation),
            test_is_validation=not self.hold_out,
            specification=self.specification(),
            unit="examples",
            tokenizer=None,
            digest=digest.hexdigest(),
            schema=Schema(inputs, Classes("", classes)),
        )


# Each function returns the training, validation and test split, and the value of a white pixel.


def _digits() -> tuple[Split, Split, Split, int]:
    """Returns 1,797 digits of 8 × 8 pixels (Alpaydin and Kaynak 1998, UCI)."""
    table = np.loadtxt(
        io.BytesIO(gzip.decompress(packaged(*_DIGITS, _DIGITS_SHA256))), delimiter=","
    )
    images = table[:, :-1].astype(np.uint8).reshape(-1, 8, 8, 1)
    labels = table[:, -1].astype(np.uint8)
    train, validation, test = split_by_permutation(len(images), validation=0.1, test=0.1)
    parts = [(images[part], labels[part]) for part in (train, validation, test)]
    return parts[0], parts[1], parts[2], 16


def _mnist() -> tuple[Split, Split, Split, int]:
    images, labels, test_images, test_labels = (
        read_idx(content) for content in find("mnist", MNIST)
    )
    train, validation = _split_off_last((images[..., None], labels), 5_000)
    return train, validation, (test_images[..., None], test_labels), 255


def _cifar10() -> tuple[Split, Split, Split, int]:
    [archive] = find("cifar10", [CIFAR10])
    training = [read_cifar(archive, f"data_batch_{number}.bin") for number in range(1, 6)]
    images, labels = (np.concatenate(parts) for parts in zip(*training, strict=True))
    train, validation = _split_off_last((images, labels), 5_000)
    return train, validation, read_cifar(archive, "test_batch.bin"), 255


def _cifar10_5k() -> tuple[Split, Split, Split, int]:
    if excerpt := find_on_disk("cifar10", CIFAR10_EXCERPT):
        with np.load(io.BytesIO(excerpt), allow_pickle=False) as arrays:
            images, labels = arrays["x_train"], arrays["y_train"]
            test_images, test_labels = arrays["x_test"], arrays["y_test"]
    else:
        [archive] = find("cifar10", [CIFAR10])
        images, labels = read_cifar(archive, "data_batch_1.bin")
        test_images, test_labels = read_cifar(archive, "test_batch.bin")
    train, validation = _split_off_last((images[:5_000], labels[:5_000]), 500)
    return train, validation, (test_images[:1_000], test_labels[:1_000]), 255


def _split_off_last(split: Split, count: int) -> tuple[Split, Split]:
    """Returns all but the last `count` examples, and the last `count` examples."""
    images, labels = split
    return (images[:-count], labels[:-count]), (images[-count:], labels[-count:])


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
    return np.frombuffer(content, np.uint8, offset=header).reshape(shape)


def read_cifar(archive: bytes, name: str) -> Split:
    """Returns the images and labels in a file of CIFAR-10's binary version.

    Each record is a label and 3 × 32 × 32 bytes, with the red channel first.
    """
    with tarfile.open(fileobj=io.BytesIO(archive)) as members:
        member = members.extractfile(f"cifar-10-batches-bin/{name}")
        assert member is not None
        records = np.frombuffer(member.read(), np.uint8).reshape(-1, 1 + 3 * 32 * 32)
    images = records[:, 1:].reshape(-1, 3, 32, 32)  # [examples, channels, height, width]
    return np.ascontiguousarray(images.transpose(0, 2, 3, 1)), records[:, 0]
