"""A user's own examples in memory: their config, and their copy in a run folder.

Arrays and objects with examples exist in memory only, so config.json has their digest. A run folder
keeps arrays up to `MAX_BYTES` in `arrays/DIGEST.npz`, so that the run can be resumed. A run with
private data keeps none of them.
"""

import hashlib
import json
import uuid
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from types import FunctionType
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from research.base.configuration import IMPORT, PositiveInt
from research.base.file_status import exists
from research.base.meanings import ENCODING, HELD_OUT_SHARE, SCHEMA, TRAINING, declare
from research.base.user_code.modules import find
from research.data.class_weights import ClassWeights, with_class_weights
from research.data.dataset import Dataset
from research.data.own_dataset import PERSONS, GivenExamples, own_dataset, with_private_classes
from research.data.schema import Schema
from research.data.schema.private import Noise
from research.data.schema.stated import stated_schema
from research.data.splits import is_by_client
from research.data.stream_kinds import is_stream
from research.data.streams import NO_SIZE, settled
from research.data.user_examples import Preparation, collect, is_sequence, leaves, to_example
from research.errors import UserError

MAX_BYTES = 2**30
"""Maximum size of the arrays that a run folder keeps for one field of a config."""


class InMemory:
    """A value that JSON cannot hold. Two of them are equal if their arrays are."""

    def __init__(self, read: Callable[[], Any], digest: str, size: int | None):
        """`read` returns the value, and `size` is that of its arrays in bytes (None: the value is
        another object, such as a data source)."""
        self._read, self.digest, self.size = read, digest, size
        self._is_stored = False  # whether `read` needs a run folder
        _in_this_process[digest] = self
        if digest in _held:  # this object has taken the place of the held one
            _held[digest] = self

    @classmethod
    def of(cls, value: Any) -> "InMemory":
        """Returns `value`, which has arrays in dicts and tuples, or is another object."""
        is_object = is_sequence(value) or hasattr(value, "push_to_hub")
        arrays = {} if is_object else dict(flatten(value))
        if not arrays or any(array.dtype == object for array in arrays.values()):
            return cls(lambda: value, f"object-{uuid.uuid4().hex}", None)
        digest = hashlib.sha256()
        for place, array in arrays.items():
            digest.update(f"{place} {array.dtype.str} {array.shape}\n".encode())
            digest.update(np.ascontiguousarray(array).data)
        size = sum(array.nbytes for array in arrays.values())
        return cls(lambda: value, digest.hexdigest(), size)

    @property
    def value(self) -> Any:
        """The value. Raises UserError if this process does not have it."""
        return self._read()

    @property
    def is_kept(self) -> bool:
        """Whether a run folder keeps the value."""
        return self.size is not None and self.size <= MAX_BYTES

    def __eq__(self, other: object) -> bool:
        return isinstance(other, InMemory) and self.digest == other.digest

    def __hash__(self) -> int:
        return hash(self.digest)

    def __repr__(self) -> str:
        size = "an object" if self.size is None else f"arrays of {self.size / 1e6:,.1f} MB"
        return f"<{size}, {self.digest[:12]}>"

    def to_json(self) -> dict[str, Any]:
        """Returns the digest and size, for config.json."""
        return {"type": "InMemory", "digest": self.digest, "size": self.size}

    @classmethod
    def from_json(cls, content: Mapping[str, Any], folder: Path | None = None) -> Any:
        """Returns the value with this digest, from this process or the `folder` of a run.

        A function is imported, but only for such a folder, whose code is trusted by then.
        """
        if IMPORT in content:
            if folder is None:
                raise UserError(f"{content[IMPORT]!r:.100} is a function of a run: resume that run")
            return find(content[IMPORT])
        digest = content["digest"]
        known = _in_this_process.get(digest)
        has_file = folder is not None and exists(_file(folder, digest))
        if known is None or (known._is_stored and has_file):  # the other folder may be deleted
            known = cls(lambda: _read_arrays(folder, digest), digest, content["size"])
            known._is_stored = True
        return known


_in_this_process: WeakValueDictionary[str, InMemory] = WeakValueDictionary()
_held: dict[str, InMemory] = {}
"""The values of `hold_arrays`. These references keep them in `_in_this_process`."""


def value_of(setting: Any) -> Any:
    """Returns the value of a setting that may be `InMemory`."""
    return setting.value if isinstance(setting, InMemory) else setting


def kept_function(function: Any, name: str) -> Any:
    """Returns a function itself if a run can find it by its name, and others as `InMemory`."""
    if function is None or isinstance(function, InMemory) or _has_path(function):
        return function
    if not callable(function):
        raise UserError(f"{name} is {function!r:.60}, but must be a function(example, generator)")
    return InMemory.of(function)


def _has_path(value: Any) -> bool:
    return isinstance(value, FunctionType) and "<" not in value.__qualname__


def save_arrays(config: Any, folder: Path) -> None:
    """Writes the arrays in the fields of `config` into a run folder, except for large ones."""
    for value in _small_arrays(config):
        file = _file(folder, value.digest)
        if not exists(file):
            _write_arrays(file, dict(flatten(value.value)))


def hold_arrays(config: object) -> None:
    """Keeps the arrays that `save_arrays` would write in this process. So it can evaluate or resume
    their run, also after the program has dropped the config."""
    given = {each.digest: each for each in _small_arrays(config) if not each._is_stored}
    _held.update(given)
    _in_this_process.update(given)  # an equal value may have taken the entry, and be gone by now


def hold_transform(config: object) -> None:
    """Keeps a lambda that `predict` needs, also after the program has dropped the config."""
    if isinstance(transform := getattr(config, "evaluation_transform", None), InMemory):
        _held[transform.digest] = transform


def _small_arrays(config: Any) -> list[InMemory]:
    values = (getattr(config, field.name) for field in fields(config))
    return [value for value in values if isinstance(value, InMemory) and value.is_kept]


# Arrays in files ----------------------------------------------------------------------------------


def flatten(value: Any, place: tuple[str | int, ...] = ()) -> Iterator[tuple[str, np.ndarray]]:
    """Yields the place of each array in dicts and tuples, such as `["hospital a", 0]`, and the
    array."""
    if isinstance(value, Mapping | tuple):
        parts = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, part in parts:
            yield from flatten(part, (*place, key if isinstance(key, int) else str(key)))
    else:
        try:
            yield json.dumps(place), np.asarray(value)
        except ValueError:  # a list of lists with different lengths
            yield json.dumps(place), np.asarray(value, object)


def unflatten(arrays: Mapping[str, np.ndarray]) -> Any:
    """Returns the dicts and tuples from the output of `flatten`."""
    if set(arrays) == {"[]"}:
        return arrays["[]"]
    parts: dict[Any, dict[str, np.ndarray]] = {}
    for place, array in arrays.items():
        key, *rest = json.loads(place)
        parts.setdefault(key, {})[json.dumps(rest)] = array
    values = {key: unflatten(part) for key, part in parts.items()}
    return values if isinstance(next(iter(values)), str) else tuple(values.values())


def _file(folder: Path, digest: str) -> Path:
    return folder / "arrays" / f"{digest}.npz"


def _write_arrays(file: Path, arrays: dict[str, np.ndarray]) -> None:
    file.parent.mkdir(exist_ok=True)
    part = file.with_suffix(".part")
    with part.open("wb") as opened:
        numbered = {f"array_{number}": array for number, array in enumerate(arrays.values())}
        np.savez(opened, allow_pickle=False, places=np.array(list(arrays)), **numbered)
    part.replace(file)


def _read_arrays(folder: Path | None, digest: str) -> Any:
    """Returns the value with this digest from a run folder. Raises UserError if it is not there."""
    file = None if folder is None else _file(folder, digest)
    if file is None or not exists(file):
        raise UserError(
            "the data of this run were only in the memory of the program that started it: give "
            "them again, with research.resume(folder, data=...) or research.evaluate(folder, "
            "data=...)"
        )
    try:
        with file.open("rb") as opened, np.load(opened, allow_pickle=False) as content:
            places = content["places"].tolist()
            return unflatten({place: content[f"array_{i}"] for i, place in enumerate(places)})
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile) as error:
        raise UserError(f"{file} is damaged ({error}): bring it back from a copy") from error


@dataclass(frozen=True)
class ArraysConfig:
    """Your own arrays, sequence or stream of examples. A config file or a notebook sets them.

    Example:
        >>> import numpy as np
        >>> import research
        >>> x, y = np.random.default_rng(0).normal(size=(100, 8)), np.arange(100) % 3
        >>> data = research.ArraysConfig(train=(x, y), validation=0.2).load()
        >>> len(data.train), len(data.validation), data.specification.outputs
        (80, 20, 3)
    """

    train: InMemory | Any = None
    """Training examples: `(x, y)`, a dict of arrays, a sequence or a stream of examples, or a dict
    with the arrays of each client. x may be a dict of arrays. y has whole numbers for classes,
    floats for values to predict, and booleans for several labels."""

    validation: InMemory | Any = field(default=0.1, metadata=declare(HELD_OUT_SHARE))
    """Validation examples in the same form, or a share of the training examples. Clients may
    share one central set."""

    test: InMemory | Any = field(default=0.0, metadata=declare(HELD_OUT_SHARE))
    """Test examples in the same form, or a share of the training examples (0: the validation
    examples)."""

    clients: InMemory | Any = None
    """Name or number of the client that owns each training example, for federated algorithms."""

    classes: PositiveInt | None = field(default=None, metadata=declare(ENCODING))
    """Number of classes (None: the largest one plus 1)."""

    batch: PositiveInt = field(default=32, metadata=declare(TRAINING))
    """Global batch size: the number of examples in one step, on all devices together."""

    class_weights: ClassWeights = field(default="none", metadata=declare(TRAINING))
    """Weight of each class in the training loss. balanced: all classes count equally."""

    persons: InMemory | Any = field(default=None, kw_only=True)
    """Name or number of the person of each training example. All examples of a person are the unit
    of privacy, and a held-out share takes whole persons. Your own `validation` has no names, so
    give it the examples of other persons."""

    schema_text: str = field(default="", kw_only=True, repr=False, metadata=declare(SCHEMA))
    """The split and the estimated classes of a private run, which sets this itself."""

    transform: InMemory | Any = field(default=None, kw_only=True, metadata=declare(TRAINING))
    """Function of a training example and a NumPy generator that returns the changed example. The
    generator is seeded by (seed, epoch, index)."""

    evaluation_transform: InMemory | Any = field(
        default=None, kw_only=True, metadata=declare(TRAINING)
    )
    """Such a function for validation and test examples, and for the records of `predict`. Its
    generator depends only on the index."""

    inputs: tuple[str, ...] = field(default=(), kw_only=True, metadata=declare(ENCODING))
    """Columns that are the inputs, such as those of a Hugging Face data set (empty: all others)."""

    target: str = field(default="", kw_only=True)
    """Column that is the target (empty: `targets`)."""

    epochs: PositiveInt = field(default=1, kw_only=True, metadata=declare(TRAINING))
    """Number of times that a stream is read. Then the run ends, also before --run.steps."""

    batched: bool = field(default=False, kw_only=True)
    """Whether streams yield whole batches. DataLoaders and grain's `batch` need no such option."""

    def __post_init__(self) -> None:
        """Wraps the arrays, so that configs can be compared and stored."""
        names = (self.inputs,) if isinstance(self.inputs, str) else tuple(self.inputs)
        object.__setattr__(self, "inputs", names)
        is_raw = any([self.transform, self.evaluation_transform, names, self.target])
        for name in ("transform", "evaluation_transform"):
            object.__setattr__(self, name, kept_function(getattr(self, name), name))
        for name in ("train", "validation", "test", "clients", "persons"):
            value = getattr(self, name)
            if value is None or isinstance(value, int | float | InMemory) or _has_path(value):
                continue
            if name == "persons":  # a run folder cannot keep the objects of a data frame
                value = np.asarray(value).astype(str)
            elif name == "clients":
                value = np.asarray(value)
            elif not (is_stream(value := settled(value, name)) or self.batched or is_raw):
                value = collect(value, name)
            object.__setattr__(self, name, InMemory.of(value))

    @property
    def person(self) -> str:
        """Name of the column of persons in a schema (empty: there are no persons)."""
        return "" if self.persons is None else PERSONS

    def load(self) -> Dataset:
        """Returns the examples as a data set.

        Raises UserError, with names and shapes, for examples that do not fit together.
        """
        train, validation, test, clients, persons = self._values()
        data = own_dataset(
            train,
            validation,
            test,
            "arrays",
            clients,
            self.classes,
            persons,
            stated_schema(self),
            **vars(self._preparation()),
            epochs=self.epochs,
            batched=self.batched,
        )
        return with_class_weights(data, self.class_weights)

    def private_schema(self, noise: Noise) -> Schema:
        """Returns a split by content, and the classes with differential privacy for each unit."""
        schema = Schema(split="record")
        if self.classes is not None:
            return schema
        train, validation, test, clients, persons = self._values()
        given = GivenExamples(
            train, validation, test, self._preparation(), self.epochs, self.batched
        )
        splits = given.splits(clients, persons, is_private=True)
        return with_private_classes(schema, splits, persons is not None, noise)

    def _values(self) -> list[Any]:
        if self.train is None:
            raise UserError(
                "--data arrays needs arrays from Python: write data=ArraysConfig(train=(x, y)) in "
                "a config file or a notebook"
            )
        values = self.train, self.validation, self.test, self.clients, self.persons
        return [*map(value_of, values)]

    def _preparation(self) -> Preparation:
        transforms = value_of(self.transform), value_of(self.evaluation_transform)
        return Preparation(*transforms, self.inputs, self.target)


def preparation_of_records(config: object) -> Preparation:
    """Returns the steps that new records need, given that held-out examples get a transform.

    Raises UserError if this process does not have that function.
    """
    if isinstance(config, ArraysConfig):
        with suppress(UserError):
            transform = value_of(config.evaluation_transform)
            return Preparation(None, transform, config.inputs, config.target)
    raise UserError(
        "new records need the `evaluation_transform` of this run, which only the code of its data "
        "has: transform them yourself, and call `research.load(RUN).model(inputs)`"
    )


def usual_sizes_of(config: object) -> dict[str, float]:
    """Returns the root mean square of a typical training example before any transform, for each
    array of floats or bytes that this process can read. A schema lacks it, since no ε covers it."""
    if not isinstance(config, ArraysConfig):
        return {}
    try:
        train = value_of(config.train)
    except UserError:
        return {}
    if not isinstance(train, Mapping | tuple):
        return {}
    squares = defaultdict(list)
    parts = [*train.values()] if isinstance(train, Mapping) and is_by_client(train) else [train]
    for part in parts:
        for name, array in leaves(to_example(part, "train", is_batch=True)["inputs"]):
            is_measured = isinstance(array, np.ndarray) and array.dtype.char in "efdB"
            if is_measured and array.size and not (name and name == config.target):
                some = array[:: len(array) // 1000 + 1].astype(np.float64)
                squares[name].append((some**2).reshape(len(some), -1).mean(axis=1))
    sizes = {name: float(np.median(np.concatenate(own))) ** 0.5 for name, own in squares.items()}
    if len(config.inputs) == 1 and config.inputs[0] in sizes:  # new records need not name it
        sizes[""] = sizes[config.inputs[0]]
    return sizes


def refuse_stream(config: Any) -> None:
    """Raises UserError if the settings show that the examples are a stream. Reads no example."""
    may_be_stream = isinstance(config, ArraysConfig) and not getattr(config.train, "size", None)
    if may_be_stream and is_stream(value_of(config.train)):
        raise UserError(NO_SIZE)
