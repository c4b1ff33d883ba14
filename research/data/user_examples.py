"""A user's arrays or sequence as examples: their form, their checks, and their shapes.

A sequence, such as a list or a `grain` data source, is read when its examples are needed. If it
augments them at random, `fingerprint` still tells whether its data have changed. A
`Preparation` applies a user's transforms, and chooses columns.

Users write examples as `(x, y)`, where x is an array, or a dict or tuple of arrays, or as one dict
such as `{"image": ..., "text": ..., "targets": ...}`. Every array has one row per example.

    targets                          problem
    whole numbers `[examples]`       classification, with classes from 0
    whole numbers `[examples, n]`    a class for each of n positions, such as the next tokens
    floats                           regression, with one or several values
    booleans                         yes or no, for one or several labels
"""

import contextlib
import hashlib
import io
import itertools
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from research.base.configuration import nearest
from research.base.outages import retried
from research.data.files.finder import Undecided
from research.data.source import (
    Example,
    RowSource,
    Source,
    Threads,
    Workers,
    are_equal,
    current,
    failure,
    map_arrays,
    read_each,
    read_rows,
    reading,
    size_of,
    to_target_type,
)
from research.errors import RunError, UserError

if TYPE_CHECKING:
    from research.models.specification import Specification

OTHER_SCALE = 1.8
"""Factor in the deviation of an input that no usual augmentation reaches in every draw. A change
from 0..1 to -1..1 has 2."""


class ArrayExamples(RowSource):
    """Examples with any number of arrays, stored in memory."""

    def __init__(self, arrays: Example):
        """Every array in `arrays` is `[examples, ...]`."""
        self.arrays = arrays

    @property
    def targets(self) -> np.ndarray | None:
        """The targets of all examples, `[examples, ...]`, if they are one array."""
        targets = self.arrays.get("targets")
        return targets if isinstance(targets, np.ndarray) else None

    def __len__(self) -> int:
        return count(self.arrays)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples. Every leaf is `[len(indexes), ...]`."""
        return map_arrays(lambda array: array[indexes], self.arrays)


def count(arrays: Example) -> int:
    """Returns the number of examples in `arrays`, whose leaves are `[examples, ...]`."""
    return len(next(leaves(arrays))[1])


def leaves(arrays: Any, name: str = "") -> Iterator[tuple[str, np.ndarray]]:
    """Yields the name of each array, such as `inputs.image`, and the array."""
    if isinstance(arrays, Mapping):
        for key, part in arrays.items():
            yield from leaves(part, f"{name}.{key}" if name else str(key))
    else:
        yield name, arrays


def to_example(value: Any, where: str, is_batch: bool = False) -> Example:
    """Returns a user's `value` in the form `{"inputs": ..., "targets": ...}`.

    `where` names it in errors, such as `train`. Raises UserError if it has another form.
    """
    if isinstance(value, tuple | list) and len(value) == 2:
        return {"inputs": _numbered(value[0], is_batch), "targets": value[1]}
    if isinstance(value, tuple) and len(value) > 2 and all(map(_is_array, value[:-1])):
        return {"inputs": _numbered(value[:-1], True), "targets": value[-1]}
    if isinstance(value, Mapping) and value:
        if "inputs" in value:
            return {**value, "inputs": _numbered(value["inputs"], is_batch)}
        inputs = {name: part for name, part in value.items() if name != "targets"}
        if inputs:
            targets = {"targets": value["targets"]} if "targets" in value else {}
            return {"inputs": inputs, **targets}
    raise UserError(
        f"{where} is {describe(value)}, but must be a pair (inputs, targets), or a dict of arrays "
        "such as {'image': ..., 'text': ..., 'targets': ...}"
    )


def _numbered(inputs: Any, is_batch: bool) -> Any:
    """Returns a tuple of several inputs as a dict with the names 0, 1 and so on. In a single
    example, numbers or arrays of one shape are the entries of one input."""
    if not isinstance(inputs, tuple):
        return inputs
    is_several = all(map(_is_array, inputs)) if is_batch else len(set(map(np.shape, inputs))) > 1
    return {str(number): part for number, part in enumerate(inputs)} if is_several else inputs


def _is_array(value: Any) -> bool:
    return hasattr(value, "__array__")


def describe(value: Any) -> str:
    """Returns what a wrong value is, for an error message."""
    if isinstance(value, np.ndarray):
        return f"an array of shape {value.shape}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {len(value)}"
    return f"a {type(value).__name__}"


def describe_arrays(arrays: Mapping[str, Any]) -> str:
    """Returns names, types and shapes, such as `inputs float32 (64, 8), targets int32 (64,)`."""
    return ", ".join(f"{name} {array.dtype} {array.shape}" for name, array in leaves(arrays))


def to_arrays(value: Any, where: str) -> Example:
    """Returns a user's arrays as examples in types that devices use, with a leading axis.

    Raises UserError, with names and shapes, if the arrays have different lengths, no numbers, or
    missing values.
    """
    arrays = map_arrays(np.asarray, to_example(value, where, is_batch=True))
    sizes = {name: array.shape for name, array in leaves(arrays)}
    if scalars := [name for name, shape in sizes.items() if not shape]:
        raise UserError(f"{where}: {scalars[0]} is a single value, but needs one per example")
    if len({shape[0] for shape in sizes.values()}) > 1:
        raise UserError(
            f"{where}: the arrays have different numbers of examples: {describe_arrays(arrays)}; "
            "the first number of each shape must be the same"
        )

    return to_device_types(arrays, where)


def to_device_types(arrays: Example, where: str) -> Example:
    """Returns `arrays` with types that JAX uses: float32, int32, bool or smaller ones.

    Raises UserError, with the name of the array, for missing values and for texts.
    """

    def convert(part: Any, name: str) -> Any:
        if isinstance(part, Mapping):
            return {key: convert(item, f"{name}.{key}") for key, item in part.items()}
        return _to_device_type(part, f"{where}: {name}")

    return {name: convert(part, name) for name, part in arrays.items()}


def _to_device_type(array: np.ndarray, where: str) -> np.ndarray:
    """Returns `array` with a type that JAX uses: float32, int32, bool or a smaller one.

    Raises UserError if it holds no numbers, or if they are missing or too large.
    """
    kind = array.dtype.kind
    if kind not in "biuf":
        fix = "np.unique(names, return_inverse=True)[1] numbers names, from 0"
        raise UserError(f"{where} has the type {array.dtype}, but must have numbers: {fix}")
    if not array.size:
        return array.astype({"f": np.float32, "b": np.bool_}.get(kind, np.int32))
    low, high = array.min(), array.max()  # NaN if any value is
    if kind == "f":
        if not (np.isfinite(low) and np.isfinite(high)):
            first = tuple(int(i) for i in np.argwhere(~np.isfinite(array))[0])
            raise UserError(
                f"{where} has the value {array[first]} in example {first[0]} (position {first}): "
                "fill in or leave out missing values"
            )
        return array if array.dtype.itemsize < 4 else array.astype(np.float32, copy=False)
    if array.dtype.itemsize > 2:
        if low < -(2**31) or high >= 2**31:
            raise UserError(
                f"{where} has the value {high if high >= 2**31 else low}, which is no "
                "32-bit whole number: use floats, or smaller numbers"
            )
        return array.astype(np.int32, copy=False)
    return array


def with_target_type(arrays: Example) -> Example:
    """Returns `arrays` with targets of type int32 (classes), float32 or bool."""
    targets = arrays.get("targets")
    if not isinstance(targets, np.ndarray | np.generic):
        return arrays
    return arrays | {"targets": to_target_type(targets)}


def num_classes(train: np.ndarray, *others: np.ndarray) -> int:
    """Returns the number of classes, which is the largest one plus 1.

    `train` and `others` have the targets of the splits, whole numbers `[examples, ...]`. Raises
    UserError for more classes than training examples. The loss decides what labels below 0 mean.
    """
    fix = "np.unique(targets, return_inverse=True)[1] numbers them"
    classes = max(int(max(targets.max() for targets in (train, *others))), 0) + 1
    if train.ndim == 1 and classes > max(len(train), 2):
        raise UserError(
            f"the targets are whole numbers up to {classes - 1}, which would be {classes} classes "
            f"for {len(train)} training examples: use floats to predict values; if they are "
            f"classes, {fix}"
        )
    return classes


def specification_of(example: Example, classes: int | None) -> "Specification":
    """Returns the specification of one `example`. `classes` is the number of classes, or None if
    the targets are values to predict."""
    from research.models.specification import ArrayType, Specification  # imports JAX

    types = map_arrays(lambda array: ArrayType(array.shape, array.dtype.name), example)
    inputs, targets = types["inputs"], types.get("targets")
    shape = inputs.shape if isinstance(inputs, ArrayType) else ()
    if classes is not None:
        outputs = classes
    elif isinstance(targets, ArrayType):
        outputs = targets.shape[-1] if targets.shape else 1
    else:
        outputs = 0  # the model's own choice
    usual = {"inputs": ArrayType(shape, "float32"), "targets": ArrayType((), "int32")}
    return Specification(shape, outputs, None if types == usual else types)


def digest_of(arrays: Example) -> str:
    """Returns the SHA-256 (hexadecimal) of all arrays, with their names, types and shapes."""
    digest = hashlib.sha256()
    for name, array in leaves(arrays):
        digest.update(f"{name} {array.dtype.str} {array.shape}\n".encode())
        digest.update(np.ascontiguousarray(array).data)
    return digest.hexdigest()


SAMPLED = 64
"""Number of examples of a sequence that are checked, and that its digest depends on."""
CHUNK = 1024
"""Number of examples that are read together to collect their targets."""


def is_sequence(value: Any) -> bool:
    """Returns whether `value` gives one example after another, rather than arrays."""
    is_other = isinstance(value, tuple | Mapping | str | int | float | None)
    return not is_other and not hasattr(value, "__array__")


def collect(value: Any, where: str) -> Any:
    """Returns the examples of a list or an iterator as arrays, and any other `value` unchanged.

    `where` names it in errors. Raises UserError if the examples have different forms.
    """
    has_random_access = hasattr(value, "__len__") and hasattr(value, "__getitem__")
    if not is_sequence(value) or (has_random_access and not isinstance(value, list)):
        return value
    if not isinstance(value, Iterable):
        raise UserError(
            f"{where} is a {type(value).__name__}, but must be arrays, or a sequence of examples "
            "with `__len__` and `__getitem__`"
        )
    examples = SequenceExamples(value if isinstance(value, list) else [*map(copied, value)], where)
    return examples.rows(np.arange(len(examples)))


def checked_example(read: Callable[[], Any], where: str) -> Example:
    """Returns the example of a user's `read()`, in the form and the types that the models use.

    Raises UserError, with `where` and the user's line, if that fails.
    """
    try:
        example = to_example(retried(read), where)  # in targets, palette indexes are classes
        # The arrays are copied, since a sequence may fill one buffer for all its examples.
        example = map_arrays(np.array, example | {"inputs": _with_colors(example["inputs"])})
    except UserError:
        raise
    except Exception as error:
        raise failure(error, where) from error
    return with_target_type(to_device_types(example, where))


def stacked(
    examples: list[Example], indexes: Sequence[int], where: str, like: Example | None = None
) -> Example:
    """Returns `examples` as arrays. Raises UserError, with its index, if one has another form than
    the first one, or than those in the arrays `like`."""

    def form(example: Example) -> dict[str, Any]:
        return {name: (array.dtype, array.shape) for name, array in leaves(example)}

    first = examples[0] if like is None else map_arrays(lambda array: array[0], like)
    expected = form(first)
    for index, example in zip(indexes, examples, strict=True):
        if form(example) != expected:
            raise UserError(
                f"{where}: example {index} has {describe_arrays(example)}, but example "
                f"{indexes[0] if like is None else 0} has {describe_arrays(first)}: all need the "
                "same arrays"
            )
    return map_arrays(lambda *arrays: np.stack(arrays), *examples)


class SequenceExamples(RowSource):
    """The examples of a user's sequence, in the form and the types that the models use."""

    def __init__(self, sequence: Any, where: str):
        """`sequence` has `__len__` and `__getitem__`.

        Its examples are pairs `(inputs, targets)` or dicts. It may have a method `rows(indexes)`,
        which returns several examples at once. `where` names it in errors.
        """
        self._sequence, self._where = sequence, where
        if not len(sequence):
            raise UserError(f"{where} has no examples")
        self._read(0)  # raises UserError for a wrong form
        files = (each for each in _held_by(self) if isinstance(each, io.IOBase) and not each.closed)
        has_file = any(
            file.seekable() and file.readable() and not file.writable() for file in files
        )
        self.threads: Threads = "harm" if has_file else "may help"
        """Threads would move each other's position in an open file."""

    def __len__(self) -> int:
        return len(self._sequence)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples. Every leaf is `[len(indexes), ...]`.

        Raises UserError, with the index of the example, if it has another form than the first one.
        """
        if (read := getattr(self._sequence, "rows", None)) is not None:
            where = f"rows of {self._where}"
            try:
                rows = to_example(retried(lambda: read(indexes)), where, is_batch=True)
            except UserError:
                raise
            except Exception as error:
                raise failure(error, f"{where}, for the examples {indexes},") from error
            return with_target_type(to_device_types(map_arrays(np.asarray, rows), self._where))
        numbers = [int(index) for index in indexes]
        return stacked(read_each(self._read, numbers, self.threads), numbers, self._where)

    def _read(self, index: int) -> Example:
        return checked_example(lambda: self._sequence[index], f"{self._where}: example {index}")

    @cached_property
    def targets(self) -> np.ndarray:
        """The targets of all examples. Reads all of them once."""
        starts = range(0, len(self), CHUNK)
        chunks = (self.rows(np.arange(start, min(start + CHUNK, len(self)))) for start in starts)
        with contextlib.closing(Workers()) as workers, reading(workers=workers, seed=None):
            return np.concatenate([chunk["targets"] for chunk in chunks])


class Selected(RowSource):
    """Some examples of a source."""

    def __init__(self, source: Source, indexes: np.ndarray):
        self._source, self._indexes = source, indexes

    def __len__(self) -> int:
        return len(self._indexes)

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns several examples. Every leaf is `[len(indexes), ...]`."""
        return read_rows(self._source, self._indexes[indexes])

    @property
    def targets(self) -> np.ndarray:
        """The targets of all examples, `[examples, ...]`."""
        return self._source.targets[self._indexes]  # type: ignore[attr-defined]


def sample(source: Source) -> Example:
    """Returns `SAMPLED` examples at equal distances, or fewer. Of a stream, they are the first."""
    if size_of(source) is None:
        return source.sample()  # type: ignore[attr-defined]
    return read_rows(source, np.unique(np.linspace(0, len(source) - 1, SAMPLED).astype(np.int64)))


def indexed(source: Source) -> Source:
    """Returns the first examples of a stream, or any other source itself."""
    return ArrayExamples(sample(source)) if size_of(source) is None else source


def read_in_turn(source: Any) -> None:
    """Lets a single thread read a sequence, unless the user asks for more."""
    while isinstance(source, Selected):
        source = source._source
    source.threads = "harm"


# Transforms and columns ---------------------------------------------------------------------------

Transform = Callable[[Any, np.random.Generator], Any]
"""Gets an example and its generator, and returns the changed example."""


@dataclass(frozen=True)
class Preparation:
    """The steps from a user's example to inputs and targets: a transform, then the columns."""

    transform: Transform | None = None
    evaluation_transform: Transform | None = None
    inputs: tuple[str, ...] = ()
    target: str = ""

    def __bool__(self) -> bool:
        return self != Preparation()

    def __call__(self, example: Any, index: int) -> Any:
        return self.columns(self.transformed(example, index))

    def transformed(self, example: Any, index: int) -> Any:
        """Returns the example for training or for evaluation, as the `current` settings say."""
        settings = current()
        function = self.evaluation_transform if settings.seed is None else self.transform
        if function is None:
            return example
        if (result := function(copied(example), settings.generator(index))) is None:
            raise UserError(f"the transform returns None for example {index}: return the example")
        return result

    def columns(self, row: Any) -> Any:
        """Returns the chosen columns of a dict. Raises UserError if one is missing."""
        if not (self.inputs or self.target) or not isinstance(row, Mapping):
            return row
        for name in (*self.inputs, self.target):
            if name and name not in row:
                raise UserError(f"the data have no column {name!r}: {nearest(name, [*row])}")
        names = self.inputs or [name for name in row if name != self.target]
        if self.target in names:
            raise UserError(f"the target {self.target!r} is among the inputs: leave it out there")
        inputs = {name: row[name] for name in names}
        example = {"inputs": inputs[names[0]] if len(names) == 1 else inputs}
        example = map_arrays(
            lambda x: np.atleast_3d(_with_colors(x)) if is_image(x) else x, example
        )
        return example | ({"targets": row[self.target]} if self.target else {})

    def has_images(self, example: Any) -> bool:
        """Returns whether the only column of inputs has Pillow's images."""
        if not (self.inputs or self.target) or not isinstance(example, Mapping):
            return False
        names = self.inputs or [name for name in example if name != self.target]
        return len(names) == 1 and is_image(example.get(names[0]))

    def for_training(self, example: Any, has_shares: bool, notes: list[str]) -> "Preparation":
        """Returns the preparation of the training examples, given the first one.

        Raises UserError if training and evaluation would give different arrays.
        """
        if self.transform is None and self.evaluation_transform is None:
            return self
        with reading(seed=0):
            first, *others = (
                checked_example(lambda: self(example, 0), "train: example 0") for _ in range(6)
            )
        if not all(are_equal(first, other) for other in others):
            notes.append(
                "the transform draws from another generator than the one it gets, so a resumed or "
                "repeated run sees other examples"
            )
        try:
            plain = describe_arrays(checked_example(lambda: self(example, 0), "train: example 0"))
        except UserError:
            if self.evaluation_transform is not None:
                raise
            plain = "no arrays"
        if plain == describe_arrays(first):
            is_unstated = self.evaluation_transform is None
            if is_unstated and (self.is_preprocessing(example) or self.rescales(example)):
                notes.append(
                    Undecided(
                        "`transform` changes all training examples in the same way, and held-out "
                        "examples do not get it: also give it as `evaluation_transform`, or give a "
                        "function there that returns its example"
                    )
                )
            return self
        if self.evaluation_transform is None and not has_shares:
            return replace(self, evaluation_transform=self.transform)  # for shapes and digests
        raise UserError(
            f"a training example has {describe_arrays(first)}, but a validation example would have "
            f"{plain}: give `transform` and `evaluation_transform` that return the same arrays"
        )

    def rescales(self, example: object) -> bool:
        """Returns whether an array has another scale in all draws, as for `x / 255 + noise`."""

        def arrays() -> dict[str, np.ndarray]:
            prepared = checked_example(lambda: self(example, 0), "")
            return {name: array for name, array in leaves(prepared) if name != "weights"}

        draws = []
        for seed in range(20):
            with reading(seed=seed):
                draws.append(arrays())
        return any(
            _has_other_scale(np.asarray(plain), [draw[name] for draw in draws])
            for name, plain in arrays().items()
        )

    def is_preprocessing(self, example: Any) -> bool:
        """Returns whether the transform changes an `example` in the same way each time. It gets no
        usable generator, and the many calls reveal a coin that it flips with another one."""
        transform: Any = self.transform
        fixed = replace(self, evaluation_transform=lambda each, _: transform(each, object()))
        try:
            first, *others = (checked_example(lambda: fixed(example, 0), "") for _ in range(20))
        except UserError, RunError:
            return False
        is_changed = not are_equal(first, checked_example(lambda: self(example, 0), ""))
        return is_changed and all(are_equal(first, other) for other in others)


def _has_other_scale(plain: np.ndarray, draws: list[np.ndarray]) -> bool:
    """Returns whether all `draws` of a transform differ from the `plain` array in their scale."""
    if plain.dtype.kind not in "fu":
        return False
    if plain.size == 1:  # a single number has no spread, so only a change without noise shows
        is_fixed = all(np.array_equal(draw, draws[0]) for draw in draws)
        return is_fixed and not np.allclose(draws[0], plain, equal_nan=True)
    if not plain.std() > 0:
        return False
    spreads = np.array([np.std(draw) for draw in draws]) / plain.std()
    shifts = (np.array([np.mean(draw) for draw in draws]) - plain.mean()) / plain.std()
    is_scaled = spreads.min() > OTHER_SCALE or spreads.max() < 1 / OTHER_SCALE
    return bool(is_scaled or shifts.min() > 1 or shifts.max() < -1)


def is_image(value: Any) -> bool:
    """Returns whether `value` is one of Pillow's images."""
    return isinstance(value, getattr(sys.modules.get("PIL.Image"), "Image", ()))


def _with_colors(inputs: Any) -> Any:
    """Returns the colors of an image with a palette, whose indexes mean nothing to a model."""
    has_palette = is_image(inputs) and inputs.mode in ("P", "PA")
    return inputs.convert("RGB") if has_palette else inputs


def copied(example: Any) -> Any:
    """Returns an example that a transform may change, without changing the user's data."""
    if isinstance(example, Mapping):
        return {name: copied(part) for name, part in example.items()}
    if type(example) in (tuple, list):
        is_flat = not example or (isinstance(example[0], int | float) and len(example) > 2)
        return type(example)(example if is_flat else map(copied, example))
    if isinstance(example, np.ndarray) or is_image(example):
        return example.copy()
    return example.clone() if hasattr(example, "clone") else example


class Prepared:
    """A user's sequence, whose examples are prepared when they are read."""

    def __init__(self, sequence: Any, preparation: Preparation):
        self._sequence, self._preparation = sequence, preparation

    def __len__(self) -> int:
        return len(self._sequence)

    def __getitem__(self, index: int, /) -> Any:
        return self._preparation(self._sequence[index], index)


class AsGiven(ArrayExamples):
    """The examples of arrays, each in the form that the user has `given` to the arrays."""

    def __init__(self, arrays: Example, given: Any):
        super().__init__(arrays)
        self._is_pair = not isinstance(given, Mapping)
        self._is_flat = not self._is_pair and "inputs" not in given

    def __getitem__(self, index: int, /) -> Any:
        example = map_arrays(lambda array: array[index], self.arrays)
        if self._is_pair:
            return example["inputs"], example["targets"]
        return example.pop("inputs") | example if self._is_flat else example


# Sequences that augment their examples at random --------------------------------------------------

SEARCHED_DEPTH = 5
"""Number of references that lead from a sequence to its generators and arrays, at most."""


class Fingerprint(NamedTuple):
    """The parts of a source that stay the same whenever it is read."""

    digest: str
    random: tuple[str, ...] = ()
    """Names of the arrays that differ each time."""
    unseeded: tuple[str, ...] = ()
    """The random parts that also differ after `seeding`. The digest leaves them out."""


def fingerprint(source: Source, known: Example) -> Fingerprint:
    """Returns the fingerprint of a user's sequence, of which `known` is a `sample`.

    The digest is that of a sample with seeded generators. If an array differs even then, the arrays
    that the sequence holds take its place.
    """

    def seeded_sample() -> dict[str, np.ndarray]:
        with seeding(source) as seed:
            seed()
            return dict(leaves(sample(source)))

    def differing(one: Example, other: Example) -> tuple[str, ...]:
        return tuple(name for name in one if not np.array_equal(one[name], other[name]))

    first = seeded_sample()
    if not (varying := differing(first, dict(leaves(known)))):
        return Fingerprint(digest_of(known))
    if not (unseeded := differing(first, seeded_sample())):
        return Fingerprint(digest_of(first), varying)
    fixed = {name: array[:0] if name in unseeded else array for name, array in first.items()}
    held = (each for each in _held_by(source) if isinstance(each, np.ndarray) and each.ndim)
    held = (array for array in held if len(array) >= len(source) and array.dtype.kind in "biufSU")
    for number, array in enumerate(held):
        fixed[f"held {number}"] = array[:: max(len(array) // SAMPLED, 1)]
    return Fingerprint(digest_of(fixed), tuple(dict.fromkeys(varying + unseeded)), unseeded)


@contextlib.contextmanager
def seeding(source: Any, number: int = 0) -> Iterator[Callable[[], None]]:
    """Yields a function that seeds the generators of a sequence, and restores them afterwards.

    These are the global ones of Python, NumPy and PyTorch, and those that the sequence holds.
    """
    torch = sys.modules.get("torch")
    generators = [random, np.random, *([torch.default_generator] if torch else [])]
    seeds: list[Callable[[], Any]] = []
    with contextlib.ExitStack() as stack:
        for each in (*generators, *_held_by(source)):
            if isinstance(each, np.random.Generator):
                bits = each.bit_generator
                stack.callback(setattr, bits, "state", bits.state)
                seeds.append(partial(setattr, bits, "state", type(bits)(number).state))
            elif each is np.random or isinstance(each, np.random.RandomState):
                stack.callback(each.set_state, each.get_state(legacy=False))
                seeds.append(partial(each.seed, number))
            elif each is random or type(each) is random.Random:
                stack.callback(each.setstate, each.getstate())
                seeds.append(partial(each.seed, number))
            elif torch and isinstance(each, torch.Generator):
                stack.callback(each.set_state, each.get_state())
                seeds.append(partial(each.manual_seed, number))

        def seed() -> None:
            for seed_one in seeds:
                seed_one()

        yield seed


def _held_by(source: Any) -> list[Any]:
    """Returns the objects that a user's sequence refers to, also through its methods.

    A PyTorch data set may augment with a generator of its own, which no method of it can seed.
    """
    while isinstance(source, Selected | SequenceExamples | Prepared):
        source = source._source if isinstance(source, Selected) else source._sequence
    found, level = dict[int, Any](), [source]
    for _ in range(SEARCHED_DEPTH):
        new = {id(part): part for each in level for part in _references(each)}
        level = [part for key, part in new.items() if key not in found]
        found |= new
    return list(found.values())


def _references(value: Any) -> Iterable[Any]:
    if isinstance(value, ModuleType | type | np.ndarray):
        return ()
    if isinstance(value, dict | list | tuple):
        return itertools.islice(value.values() if isinstance(value, dict) else value, SAMPLED)
    if isinstance(value, FunctionType):
        parts = [value.__globals__.get(name) for name in value.__code__.co_names]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # it has no value yet
                parts.append(cell.cell_contents)
        return parts
    methods = (getattr(type(value), name, None) for name in ("__getitem__", "rows", "__call__"))
    return [*getattr(value, "__dict__", {}).values(), *methods]
