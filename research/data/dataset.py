"""Data sets: their splits, their schema, and their training examples by unit of privacy.

If a loader states no schema, `schema_of` derives one. This applies to arrays, text, and a user's
own class. `by_unit` groups the training examples, so that a private algorithm samples and clips
units.
"""

import json
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np

from research.data.files.file_digests import PARTIAL
from research.data.files.finder import Account, Public
from research.data.privacy_units import (
    CLASSES,
    SCALING,
    SEVERAL_CLIENTS,
    VOCABULARY,
    Coupling,
    UnitExamples,
    Units,
)
from research.data.schema.record import (
    ArrayInputs,
    Classes,
    Labels,
    Number,
    Origin,
    Schema,
    Targets,
    TokenInputs,
    Values,
)
from research.data.source import (
    Bytes,
    Example,
    RowSource,
    Source,
    read_rows,
    size_of,
    to_target_type,
)
from research.data.tokenizers.tokenizer import SubwordTokenizer, Tokenizer, tokenizer_from_json
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


SPLITS = ("train", "validation", "test")
OF_SITES = "the data of the sites"
"""Name of the data in the run of a federation across owners, whose server has no examples."""
SPLIT_SEED = 0
"""Seed of the shuffles that split a data set if its publisher did not."""


class LabeledArrays(RowSource):
    """Examples with one array of inputs and one of targets, stored in memory.

    They are standardized when they are read: `(inputs - mean) / standard_deviation` in float32. So
    images stay uint8 in memory, which takes a quarter of the space.
    """

    class_weights: np.ndarray | None = None
    """Weight of each class, float32 `[classes]`. If set, examples have `weights`."""
    _is_scaled = True

    def __init__(
        self,
        inputs: np.ndarray,
        targets: np.ndarray,
        mean: np.ndarray | float = 0.0,
        standard_deviation: np.ndarray | float = 1.0,
    ):
        """`inputs` and `targets` are `[examples, ...]`. Whole numbers in `targets` are labels.

        `mean` and `standard_deviation` are in the unit of `inputs`. They broadcast against one
        example, for instance with one value per channel or feature.
        """
        if len(inputs) != len(targets):
            raise ValueError(f"{len(inputs)} inputs and {len(targets)} targets")
        self.inputs = inputs
        self.targets = to_target_type(targets)
        self.mean, self.standard_deviation = mean, standard_deviation
        self._scaling = Scaling(inputs.shape[1:], mean, standard_deviation)

    @property
    def scale_of_last_axis(self) -> tuple[tuple[float, ...], tuple[float, ...]] | None:
        """The mean and the deviation as plain numbers, if they vary along no other axis."""
        return self._scaling.scale_of_last_axis

    @classmethod
    def joined(cls, parts: Sequence["LabeledArrays"]) -> "LabeledArrays":
        """Returns the examples of all `parts`, which are not scaled."""
        inputs = np.concatenate([part.inputs for part in parts])
        return cls(inputs, np.concatenate([part.targets for part in parts]))

    def with_inputs(self, inputs: np.ndarray, targets: np.ndarray | None = None) -> "LabeledArrays":
        """Returns a copy with new `inputs` of the same shape and unit. New `targets` are
        optional."""
        labels = self.targets if targets is None else to_target_type(targets)
        if inputs.shape != (len(labels), *self.inputs.shape[1:]):
            raise ValueError(f"inputs {inputs.shape} instead of {self.inputs.shape}")
        result = copy(self)
        result.inputs, result.targets = inputs, labels
        return result

    def as_bytes(self) -> Bytes | None:
        """Returns the examples before their standardization, if the inputs are bytes."""
        if self.inputs.dtype != np.uint8 or type(self).rows is not LabeledArrays.rows:
            return None
        unscaled = copy(self)
        unscaled._is_scaled = False
        return Bytes(unscaled, self._scaling.mean, self._scaling.factor)

    def __len__(self) -> int:
        return len(self.inputs)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs`, float32 `[rows, ...]`, and `targets`."""
        examples = {"inputs": self.inputs[indexes], "targets": self.targets[indexes]}
        if self._is_scaled and not (self._scaling.is_neutral and self.inputs.dtype == np.float32):
            examples = self._scaling(examples)
        if self.class_weights is not None:
            examples["weights"] = self.class_weights.take(examples["targets"], mode="clip")
        return examples


class Scaling:
    """The standardization of inputs of one shape."""

    def __init__(self, shape: tuple[int, ...], mean: Any, deviation: Any):
        # Broadcast here, because NumPy is ten times slower if its inner loop covers 3 channels.
        self.mean = np.broadcast_to(mean, shape).astype(np.float32)
        self.factor = (1.0 / np.broadcast_to(deviation, shape)).astype(np.float32)
        self.is_neutral = not self.mean.any() and bool((self.factor == 1).all())
        self.scale_of_last_axis: tuple[tuple[float, ...], tuple[float, ...]] | None = None
        """The mean and the deviation as plain numbers. None if they change nothing, or if they
        differ along other axes than the last one."""
        mean, deviation = np.broadcast_arrays(mean, deviation)
        if mean.size in (1, *mean.shape[-1:]) and not self.is_neutral:
            self.scale_of_last_axis = (
                tuple(map(float, mean.flat)),
                tuple(map(float, deviation.flat)),
            )

    def __call__(self, examples: Example) -> Example:
        inputs = np.subtract(examples["inputs"], self.mean, dtype=np.float32)
        inputs *= self.factor
        return examples | {"inputs": inputs}


class Scaled(RowSource):
    """The images of a source, standardized when they are read, or later on the device."""

    def __init__(self, source: Any, scaling: Scaling):
        self._source, self._scaling = source, scaling
        self.scale_of_last_axis = scaling.scale_of_last_axis
        self.decodes_files = getattr(source, "decodes_files", False)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples, whose `inputs` are float32."""
        return self._scaling(read_rows(self._source, indexes))

    def as_bytes(self) -> Bytes:
        """Returns the images before their scaling."""
        return Bytes(self._source, self._scaling.mean, self._scaling.factor)

    @cached_property
    def targets(self) -> np.ndarray:
        """The targets of all examples."""
        return self._source.targets


@dataclass(frozen=True)
class NaturalClients:
    """The client that owns each example, for data with natural clients such as hospitals."""

    names: tuple[str, ...]
    """Names of the clients, in the order of their numbers."""
    train: np.ndarray
    """Client of each training example, int64 `[examples]`."""
    validation: np.ndarray
    """Client of each validation example."""
    test: np.ndarray
    """Client of each test example."""

    @classmethod
    def of(
        cls, names: Sequence[str], owners: np.ndarray | None, splits: Sequence[np.ndarray]
    ) -> "NaturalClients | None":
        """Returns the clients, given the `owners` of all examples and the indexes of each split."""
        if owners is None:
            return None
        test = splits[2 if len(splits[2]) else 1]
        return cls(tuple(map(str, names)), owners[splits[0]], owners[splits[1]], owners[test])


@dataclass(frozen=True)
class Dataset:
    """Training, validation and test examples, with their shapes, tokenizer and digest."""

    name: str
    """Name of the data set in the output of a run."""
    train: Source
    """The examples for training."""
    validation: Source
    """The examples that are evaluated during training."""
    test: Source
    """The validation source if there is no test split. Then `test_is_validation` is True."""
    specification: "Specification"
    """The shapes that a model needs for this data."""
    unit: Literal["tokens", "examples"]
    """The unit in which speed is measured."""
    tokenizer: Tokenizer | None
    """Tokenizer of a text; None for images and tables."""
    digest: str
    """SHA-256 (hexadecimal) of the data. A resumed run uses it to detect changes."""
    test_is_validation: bool = False
    """Whether `test` only repeats `validation`."""
    has_held_out: bool = field(default=True, kw_only=True)
    """Whether there are held-out examples. If not, `validation` and `test` repeat `train`."""
    columns: tuple[str, ...] = ()
    """Names of a table's features. Empty for images and text."""
    labels: tuple[str, ...] = ()
    """Names of the labels. Empty if they are only numbered."""
    clients: NaturalClients | None = None
    """The natural clients, if the data set has any."""
    couplings: tuple[Coupling, ...] = field(default=(), kw_only=True)
    """How one record changes other examples. Private runs then say that their ε does not hold."""
    schema: Schema | None = field(default=None, kw_only=True)
    """How raw records become these examples (None: what the shapes and the source show)."""
    dropped: tuple[str, ...] = field(default=(), kw_only=True)
    """A sentence for everything that was left out or cut, with its count and the reason."""
    notes: tuple[str, ...] = field(default=(), kw_only=True)
    """Sentences about what the loader assumed or replaced, and about what looks wrong."""
    units: Units | None = field(default=None, kw_only=True)
    """The unit of privacy of each training example (None: every example is one, at a position that
    counts as public)."""
    earlier_digest: str = field(default="", kw_only=True)
    """Digest of the same data in runs of versions up to 0.5, if it is another one."""
    account: Account = field(default_factory=dict, kw_only=True)
    """Counts of the `files`, `records` and `fields` that were found, used and left out."""
    loaded_digest: str = field(default="", kw_only=True)
    """Digest before an algorithm has changed examples, such as by an attack with the run's seed."""
    raw_digest: str = field(default="", kw_only=True)
    """Digests of the files alone, without any setting: of all together, and of each one."""
    is_decontaminated: bool = field(default=False, kw_only=True)
    """Whether held-out passages or examples were left out, because they occur in training."""
    is_transformed: bool = field(default=False, kw_only=True)
    """Whether held-out examples get a user's transform, which the schema cannot describe."""

    def __post_init__(self) -> None:
        """Adds the couplings that the source of the training examples states, and the schema."""
        couplings = (*getattr(self.train, "couplings", ()), *self.couplings)
        object.__setattr__(self, "couplings", tuple(dict.fromkeys(couplings)))
        if self.schema is None:
            object.__setattr__(self, "schema", schema_of(self))

    def privacy_violations(self, unit: str) -> tuple[str, ...]:
        """Returns the reasons why an ε per `unit` does not hold: example, client or vote."""
        return tuple(coupling.reason for coupling in self.couplings_for(unit))

    def couplings_for(self, unit: str) -> tuple[Coupling, ...]:
        """Returns the couplings, with those of estimates that were made for another `unit`."""
        assert self.schema is not None
        return tuple(dict.fromkeys([*self.couplings, *self.schema.couplings_of_estimates(unit)]))

    @property
    def final_split(self) -> str:
        """Name of the split that `test` really is: `test`, `validation` or `train`."""
        if not self.has_held_out:
            return "train"
        return "validation" if self.test_is_validation else "test"

    @property
    def num_clients(self) -> int:
        """Number of clients that share the training examples (0: the data is not federated)."""
        return 0

    def sizes(self) -> dict[str, int | None]:
        """Returns the number of examples in each split, or None for a stream."""
        return {
            "train": size_of(self.train),
            "validation": len(self.validation),
            "test": len(self.test),
        }

    def files(self) -> dict[str, dict[str, Any]]:
        """Returns the files about the data that a run folder stores, by name.

        With them, the model can be restored without the data, and changes of the data are detected.
        """
        content = {
            "clients": self.num_clients,
            "name": self.name,
            "digest": self.digest,
            "unit": self.unit,
            **self.specification.to_json(),
            "examples": self.sizes(),
        }
        if self.loaded_digest not in ("", self.digest):
            content["loaded_digest"] = self.loaded_digest
        if self.raw_digest:
            content["raw_digest"] = self.raw_digest
            content["has_file_digests"] = PARTIAL not in self.raw_digest
        if self.is_transformed:
            content["is_transformed"] = True
        if self.couplings:
            content["couplings"] = [coupling.reason for coupling in self.couplings]
        assert self.schema is not None
        files = {"schema": self.schema.to_json(), "data": content}
        if self.tokenizer is None:
            return files
        return {"tokenizer": json.loads(self.tokenizer.to_json()), **files}

    def has_digest(self, recorded: str) -> bool:
        """Returns whether a run that has `recorded` this digest has had these data."""
        return recorded in (self.digest, self.earlier_digest or self.digest)

    def check_unchanged(self, read: Callable[[str], dict[str, Any]], folder: str) -> None:
        """Raises UserError if the run in `folder` was trained on different data.

        `read(name)` returns the content of a file in that folder.
        """
        content = read("data")
        recorded = content["digest"]
        if content["name"] == OF_SITES != self.name:
            raise UserError(
                f"the examples of {folder} are at the sites of a federation: evaluation.json in "
                "that folder has their results"
            )
        if not self.has_digest(recorded):
            raise UserError(
                f"the data {self.name} changed since {folder} was started (its digest was "
                f"{recorded[:12]}, and is now {self.digest[:12]}): restore the original data, or "
                "start a new run"
            )
        if isinstance(self.tokenizer, SubwordTokenizer) and self.tokenizer.contradicts(
            tokenizer_from_json(json.dumps(read("tokenizer")))
        ):
            raise UserError(
                f"the tokenizer has other tokens than when {folder} was started: restore it, or "
                "give the folder that `research export` writes for this run as --data.tokenizer"
            )


def dataset_of_splits(
    name: str,
    splits: Sequence[Source],
    specification: "Specification",
    digest: str,
    tokenizer: Tokenizer | None = None,
    **fields: Any,
) -> Dataset:
    """Returns a data set with further `fields`. The last of the `splits` is for the test, unless it
    is empty. It may be the validation source."""
    train, validation = splits[:2]
    test = splits[-1] if len(splits[-1]) else validation
    return Dataset(
        name=name,
        train=train,
        validation=validation,
        test=test,
        specification=specification,
        unit="examples" if tokenizer is None else "tokens",
        tokenizer=tokenizer,
        digest=digest,
        test_is_validation=test is validation,
        **fields,
    )


class DataConfig(Protocol):
    """The interface of all kinds of data. A record with these members can be the data of a run."""

    @property
    def batch(self) -> int:
        """Number of examples in a step."""
        ...

    def load(self) -> Dataset:
        """Returns the data set."""
        ...


def split_by_permutation(
    examples: int, validation: float, test: float
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the indexes of the training, validation and test examples, from a fixed shuffle.

    `validation` and `test` are fractions. The split is the same with every version of NumPy,
    because the output of `RandomState` never changes (NEP 19).
    """
    order = np.random.RandomState(SPLIT_SEED).permutation(examples)
    held_out = round(examples * validation), round(examples * test)
    train = examples - sum(held_out)
    return order[:train], order[train : train + held_out[0]], order[train + held_out[0] :]


def schema_of(data: "Dataset") -> Schema:
    """Returns the schema that the shapes and the training source of `data` show."""

    def origin(coupling: Coupling) -> Origin:
        is_learned = any(each.reason == coupling.reason for each in data.couplings)
        return "inferred" if is_learned else "stated"

    specification = data.specification
    if data.tokenizer is not None:
        tokens = TokenInputs(specification.shape[0], specification.outputs, origin(VOCABULARY))
        return Schema(tokens)
    inputs = ArrayInputs()
    if (scale := getattr(data.train, "scale_of_last_axis", None)) is not None:
        inputs = ArrayInputs(scale[0], scale[1], origin(SCALING))
    return Schema(inputs, _targets_of(data, origin(CLASSES)))


def _targets_of(data: "Dataset", origin: Origin) -> Targets | None:
    """Returns None unless an example has one class, or one row of values or labels."""
    specification = data.specification
    targets: Any = specification.example_of(data.unit).get("targets")
    if not hasattr(targets, "shape") or len(targets.shape) > 1:
        return None
    names = tuple(map(str, range(specification.outputs)))
    if specification.predicts_classes:
        if len(set(data.labels)) == len(data.labels) == len(names):
            names = tuple(map(str, data.labels))
        return None if targets.shape else Classes("", names, origin)
    if np.dtype(targets.dtype).kind == "b":
        return Labels(names)
    return Values(tuple(Number(name, 0.0, 1.0) for name in names))


EXAMPLES_PER_UNIT = {"examples": 8, "tokens": 1}
"""Default for the examples of a unit in a step. It must not depend on the sizes of the units."""


def by_unit(data: Dataset, size: int | None, within_clients: bool = False) -> Dataset:
    """Returns `data` with one training row for each unit, which has `size` examples.

    With `within_clients`, each natural client has its own units.
    """
    units, clients, couplings = data.units, data.clients, data.couplings
    if units is None or units.name == "example":
        return data
    hashes, size = units.hashes, size or EXAMPLES_PER_UNIT[data.unit]
    owners = clients.train if within_clients and clients is not None else None
    train = UnitExamples(data.train, hashes, size, owners)
    first = train.first_examples
    if len(train) > len(np.unique(hashes)):
        couplings = (*couplings, SEVERAL_CLIENTS)
    note = Public(
        f"if a {units.name} has more than --algorithm.examples-per-unit {size} examples, each step "
        "takes another sample of these"
    )
    return replace(
        data,
        train=train,
        units=replace(units, hashes=hashes[first]),
        clients=None if clients is None else replace(clients, train=clients.train[first]),
        couplings=couplings,
        notes=(*data.notes, note),
    )
