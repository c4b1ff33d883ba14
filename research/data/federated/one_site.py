"""The data of a federation across owners: each site has its own examples, and the server has none.

Everybody knows the names of the sites. The server also knows their numbers of examples, and each
site knows the largest of these numbers, which decides the shapes of all batches.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, runtime_checkable

import numpy as np

from research.base.file_status import exists, is_file
from research.data.dataset import OF_SITES, SPLITS, DataConfig, Dataset
from research.data.federated.clients import Clients, CountedClients
from research.data.federated.federation import FederatedDataset
from research.data.federated.partition import Natural
from research.data.schema import Classes, Number, Schema, Values
from research.data.schema.stated import stated_schema, takes_schema
from research.data.shapes import Zeros
from research.data.source import Example, map_arrays
from research.data.tables.published import (
    DIAGNOSES,
    TableConfig,
    check_patients,
    read_hospital,
)
from research.data.texts.chat import ChatConfig
from research.data.texts.text import IGNORED, LEARNED, TextConfig
from research.data.tokenizers.tokenizer import Tokenizer
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


Texts = TextConfig | ChatConfig
"""The kinds of data with which sites train a language model."""


@runtime_checkable
class OwnFiles(Protocol):
    """A kind of data that each client can read from its own file or folder."""

    def of_client(self, path: str) -> DataConfig:
        """Returns the settings of a single client, whose examples are in `path`."""

    def specification_of_clients(self) -> "Specification":
        """Returns the shapes that all clients have, without reading any examples."""


def site_specification(config: DataConfig) -> "Specification":
    """Returns the shapes of the examples, which all sites have.

    Raises UserError if sites cannot prepare their own part of this kind of data.
    """
    if isinstance(config, Texts):
        return _specification_of_texts(config)
    if isinstance(config, OwnFiles):
        return config.specification_of_clients()
    if isinstance(config, TableConfig) and config.name == "heart_disease":
        return config.specification()
    raise UserError(
        f"--data {getattr(config, 'name', type(config).__name__)} is prepared in one place, and "
        "every site has its own examples: use --data csv, --data "
        "image-folder, --data text, --data chat, or --data.name heart_disease"
    )


def site_tokenizer(config: Texts) -> Tokenizer:
    """Returns the tokenizer of all sites. Raises UserError if it depends on their texts."""
    if config.tokenizer in LEARNED:
        raise UserError(
            f"--data.tokenizer {config.tokenizer} learns its vocabulary from the texts, which stay "
            "at the sites: use byte, or the tokenizer of a pretrained model"
        )
    return config._tokenizer() if isinstance(config, ChatConfig) else config._tokenizer("", "")


def _specification_of_texts(config: Texts) -> "Specification":
    from research.models.specification import ArrayType, Specification  # imports JAX

    shape = (config.length if isinstance(config, ChatConfig) else config.context,)
    size = site_tokenizer(config).size
    if isinstance(config, TextConfig):
        return Specification(shape, size, ignored=None if config.unit is None else IGNORED)
    names = [*config.array_names]
    if config.pack and config.unit is None:
        names.append("documents")
    return Specification(shape, size, dict.fromkeys(names, ArrayType(shape, "int32")), IGNORED)


def site_schema(config: DataConfig) -> Schema:
    """Returns the schema that all sites share. It is empty if each site has its own scales."""
    stated = stated_schema(config) if takes_schema(config) else Schema()
    return stated if stated.is_complete else Schema()


def site_targets(config: DataConfig) -> Classes | Values | None:
    """Returns the classes or the columns that all sites predict, with or without their scales."""
    if isinstance(config, Texts):
        return None
    if not isinstance(config, OwnFiles):
        return DIAGNOSES
    settings: Any = config._completed()  # type: ignore[attr-defined]
    if settings.classes:
        return Classes("", tuple(settings.classes))
    return Values(tuple(map(Number, settings.targets)))


def read_site(config: DataConfig, path: Path, min_examples: int = 1) -> Dataset:
    """Returns the examples in a site's own file or folder.

    Raises UserError for other columns or labels than those of the experiment, and for fewer than
    `min_examples` training examples.
    """
    specification = site_specification(config)
    if not exists(path):
        raise UserError(f"--data {path} does not exist: give the file or folder with your examples")
    if isinstance(config, Texts):
        data = _read_texts(config, path)
    elif isinstance(config, OwnFiles):
        data = config.of_client(str(path)).load()
    else:
        data = _read_hospital(path, specification)
    check_counts(data, path, min_examples)
    return data


def check_counts(data: Dataset, path: Path, min_examples: int) -> None:
    """Raises UserError if the file or folder of a site has too few records."""
    counts = [len(data.train), len(data.validation), len(data.test)]
    if counts[0] < min_examples or not counts[1] or not counts[2]:
        raise UserError(
            f"--data {path} has too few records: {counts[0]} are for training, {counts[1]} for "
            f"validation and {counts[2]} for the test, and the experiment needs at least "
            f"{min_examples}, 1 and 1: add records, or do not take part"
        )


def _read_texts(config: Texts, path: Path) -> Dataset:
    """Returns a site's sequences. One file gives those of a simulated client with this file."""
    by_file = is_file(path) or isinstance(config, TextConfig)
    # A client's last batch is padded, so it may have fewer sequences than a batch.
    data = replace(config, source=str(path.absolute()), files_are_clients=by_file, batch=1).load()
    return replace(data, clients=None)


def _read_hospital(path: Path, specification: "Specification") -> Dataset:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UserError(f"--data {path} cannot be read ({error.strerror}): check it") from error
    check_patients(content, f"--data {path}")
    return read_hospital(path.name, content, specification)


def data_of_site(
    data: Dataset, names: Sequence[str], number: int, largest: int
) -> FederatedDataset:
    """Returns the `data` of the site with this `number`, as one of the clients `names`.

    `largest` is the largest number of training examples of any site.
    """

    def only(split: str) -> Clients:
        count = len(getattr(data, split))
        sizes = np.zeros(len(names), np.int64)
        if split == "train":
            sizes[number - 1] = largest  # of another site, whose examples are never read
        sizes[number] = count
        offsets = np.concatenate([[0], np.cumsum(sizes)])
        indexes = np.zeros(offsets[-1], np.int64)
        indexes[offsets[number] : offsets[number + 1]] = np.arange(count)
        return Clients(tuple(names), offsets, indexes, np.zeros((len(names), 1), np.int64), count)

    return _federated(data, only)


class _SharedZeros(Zeros):
    """Zeros that need the memory of a single example, however many are read."""

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns one example for each of the `indexes`. It cannot be changed."""
        one = super().rows(np.zeros(1, np.int64))
        return map_arrays(lambda leaf: np.broadcast_to(leaf, (len(indexes), *leaf.shape[1:])), one)


def data_of_server(
    specification: "Specification",
    names: Sequence[str],
    sizes: Mapping[str, Sequence[int]],
    schema: Schema | None = None,
    tokenizer: Tokenizer | None = None,
) -> FederatedDataset:
    """Returns a data set without examples, given the `sizes` of all sites in each split, and the
    `schema` or the `tokenizer` that they share."""
    unit: Literal["examples", "tokens"] = "examples" if tokenizer is None else "tokens"
    schema = schema or Schema()

    def owned(split: str) -> Clients:
        return CountedClients.of_sizes(tuple(names), sizes[split])

    known = repr([list(names), *(list(map(int, sizes[split])) for split in SPLITS)])

    def zeros(split: str) -> Zeros:
        return _SharedZeros(specification, unit, sum(sizes[split]))

    data = Dataset(
        name=OF_SITES,
        train=zeros("train"),
        validation=zeros("validation"),
        test=zeros("test"),
        specification=specification,
        unit=unit,
        tokenizer=tokenizer,
        digest=hashlib.sha256(known.encode()).hexdigest(),
        schema=schema if tokenizer is None else None,
        couplings=schema.couplings(),
    )
    return _federated(data, owned)


def _federated(data: Dataset, clients_of: Callable[[str], Clients]) -> FederatedDataset:
    return FederatedDataset(
        **{field.name: getattr(data, field.name) for field in fields(Dataset)},
        partition=Natural(),
        train_clients=clients_of("train"),
        validation_clients=clients_of("validation"),
        test_clients=clients_of("test"),
    )
