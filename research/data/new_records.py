"""Reads new raw records for a trained model, in chunks, and encodes them by the run's schema.

Records are rows of tables, texts, images or arrays. Files in .npy and .npz format are read in
parts, so that their length does not matter for the memory.
"""

import contextlib
import itertools
import math
import os
import re
import zipfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
from numpy.lib import format as npy

from research.base import Tree
from research.base.configuration import nearest
from research.base.file_status import exists, is_dir
from research.data.dataset import LabeledArrays
from research.data.files.download import local_data
from research.data.files.file_contents import DAMAGE
from research.data.files.finder import Undecided
from research.data.images.folders import iter_images, stated_classes
from research.data.images.pixels import pixels_of, standardized
from research.data.readers.read import read_chunks
from research.data.readers.table import MISSING_VALUES, Column, ReadOptions, Table
from research.data.schema.dates import with_days
from research.data.schema.encoding import (
    Replaced,
    counts_text,
    cut_sentence,
    encode_rows,
    encode_targets,
    encode_texts,
    is_missing,
    is_unknown,
    measured,
    number_formats,
    scaled,
    target_columns,
    text_columns,
    texts_of,
)
from research.data.schema.record import (
    ESTIMATED,
    ArrayInputs,
    Category,
    Classes,
    ImageInputs,
    Missing,
    Number,
    Schema,
    TableInputs,
    TextInputs,
    Values,
)
from research.data.source import Example, map_arrays
from research.data.user_examples import (
    Preparation,
    checked_example,
    count,
    describe,
    leaves,
    stacked,
    to_device_types,
    to_example,
)
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification


@dataclass
class Chunk:
    """Some encoded records."""

    inputs: Any
    """Arrays `[records, ...]` for the model."""
    targets: np.ndarray | None = None
    is_usable: np.ndarray | None = None
    """Whether each record has all values that the schema requires (None: all have them)."""
    names: dict[str, np.ndarray] = field(default_factory=dict)
    """Columns that identify the records, such as `file`."""


CHUNK_VALUES = 2**22
"""Number of input values in a chunk, which bounds the memory."""
MAX_ROWS = 65_536
OTHER_SCALE = 20
"""Factor from which numbers have another scale. Usual mistakes are 100, 255 and 1,000. At most one
training value in 400 can be this many times their root mean square."""
FAR = 10
"""Number of deviations from which a number is far. At most one training value in 100 can be so."""
IF_RIGHT = "--extrapolate (extrapolate=True in Python) if the numbers are right"
MIN_COMPARED = 10
"""Number of different values from which their scale shows. Half as many far ones show it too."""


class Scale(NamedTuple):
    """The sizes that show another scale than that of training, without their signs."""

    smallest: float
    """Size that some new value has to reach."""
    largest: float
    """Size that only a few new values may exceed."""

    @classmethod
    def around(cls, mean: float, deviation: float) -> Self:
        """Returns the scale of a column. Another unit also changes sizes by a factor of 2 or more,
        so next year's dates are on the scale of this year's, however narrow these are."""
        size = abs(mean)
        smallest = 0.0  # most values of a skewed column can be near 0
        if size >= deviation:
            smallest = max(size / OTHER_SCALE, min(size - FAR / 2 * deviation, size / 2))
        return cls(smallest, max(size + FAR * deviation, 2 * size))

    @classmethod
    def of_size(cls, usual: float) -> Self:
        """Returns the scale of an array with this root mean square, whose features may differ."""
        return cls(usual / OTHER_SCALE, usual * OTHER_SCALE or math.inf)

    def excludes(self, values: np.ndarray) -> bool:
        """Returns whether `values` have another scale. A few unusual ones cannot show that."""
        sizes = np.abs(values[np.isfinite(values)].astype(np.float32))
        large = sizes[sizes > self.largest]
        if len(large) > len(sizes) / 10:
            return len(np.unique(large)) >= MIN_COMPARED / 2
        return bool((sizes < self.smallest).all()) and len(np.unique(sizes)) >= MIN_COMPARED


def _check_scale(values: np.ndarray, scale: Scale, usual: float, name: str) -> None:
    if scale.excludes(values):
        raise UserError(
            f"{name} has values from {np.nanmin(values):.3g} to {np.nanmax(values):.3g}, but those "
            f"of training had a size of about {usual:.3g}: give them on that scale, or add "
            f"{IF_RIGHT}"
        )


def look_raw(rows: np.ndarray, inputs: TableInputs) -> bool:
    """Returns whether `rows` are unusual as standardized features, but usual as raw numbers."""
    numbers = [part for part in inputs.columns if isinstance(part, Number)]
    if rows.shape[1:] != (len(numbers),) or len(np.unique(rows)) < MIN_COMPARED:
        return False
    features = [scaled(x.astype(float), part) for x, part in zip(rows.T, numbers, strict=True)]
    return bool(share_of_unusual(np.array(features)) < share_of_unusual(rows) / 5)


def share_of_unusual(features: np.ndarray) -> float:
    """Returns the share of standardized numbers beyond 3 deviations, at most 1/9 in training."""
    return float(np.mean(np.abs(features) > 3)) if features.size else 0.0


@dataclass
class NewRecords:
    """The reader of new records for one model."""

    schema: Schema
    specification: "Specification"
    client: str | None = None
    """Client whose scales apply, if each has its own (None: the one in the client column)."""
    missing: Missing | None = None
    """Treatment of a row that lacks a value (None: that of the schema)."""
    keep: tuple[str, ...] = ()
    """Columns of a table to copy into `Chunk.names`."""
    options: ReadOptions = field(default_factory=ReadOptions)
    """Separator, encoding and so on, for a file that does not show them."""
    with_targets: bool = False
    preparation: Preparation | None = None
    """The transform and the columns of held-out examples, if these have a transform."""
    usual_sizes: Mapping[str, float] = field(default_factory=dict)
    """Root mean square of each array of a raw training example, as far as it is known."""
    extrapolate: bool = False
    """Whether numbers are taken as they are, however far from those of training."""
    notes: list[str] = field(default_factory=list)
    """Sentences about all that was replaced or left out. They are complete after the last chunk."""
    num_unusable: int = 0
    """Number of the rows that lack a known value, after the last chunk."""

    def chunks(self, source: Any) -> Iterator[Chunk]:
        """Yields the records of a file, a folder, a data frame, images or arrays, in order.

        Raises UserError if they do not fit the schema.
        """
        inputs = self.schema.any_inputs
        if isinstance(source, str | os.PathLike):
            source = Path(local_data(os.path.expanduser(source)))
            if not exists(source):
                raise UserError(f"{source} does not exist: give the file or folder of the records")
        if self.keep and not isinstance(inputs, TableInputs | TextInputs):
            raise UserError("--keep copies columns of a table, but this model reads none")
        if isinstance(inputs, TableInputs | TextInputs):
            return self._rows(source, inputs)
        inputs = self.schema.inputs_of(self.client)
        if isinstance(inputs, ImageInputs):
            return image_chunks(self, source, inputs)
        if isinstance(inputs, ArrayInputs):
            return array_chunks(self, source, inputs)
        raise UserError("this is a language model: generate text with `research sample RUN`")

    @property
    def chunk_size(self) -> int:
        """Number of records in a chunk. An output takes more memory than an input, as a text."""
        values = int(np.prod(self.specification.shape)) + 8 * self.specification.outputs
        return int(np.clip(CHUNK_VALUES // max(values, 1), 1, MAX_ROWS))

    def _rows(self, source: Any, inputs: TableInputs | TextInputs) -> Iterator[Chunk]:
        parts = inputs.columns if isinstance(inputs, TableInputs) else ()
        names = [getattr(column, "name", str(column)) for column in inputs.columns]
        if (
            not parts
            and isinstance(source, list | tuple)
            and {*map(type, source)} <= {str, np.str_}
        ):
            source = {names[0]: list(source)}
        if isinstance(source, Path) and source.suffix.lower() in (".npy", ".npz"):
            raise UserError(
                f"{source} has no names of columns, but this model reads a table: save the rows as "
                f"CSV with the columns {', '.join(names):.200}"
            )
        if isinstance(source, np.ndarray) and source.dtype.names is None:
            if source.ndim != 2 or source.shape[1] != len(names):
                raise UserError(
                    f"the rows are {describe(source)}, but the model reads {len(names)} columns: "
                    f"give a data frame or a dict with {', '.join(names):.200}"
                )
            source = dict(zip(names, source.T, strict=True))
        targets: Any = self.schema.targets if self.with_targets else None
        labels = target_columns(targets) if targets else []
        by_row = bool(self.schema.by_client and self.client is None and self.schema.client_column)
        client = [self.schema.client_column] if by_row else []
        needed = list(dict.fromkeys([*names, *labels, *client, *self.keep]))

        def choose(present: list[str]) -> list[str]:
            for name in itertools.filterfalse(set(present).__contains__, needed):
                if name in client:
                    self.schema.inputs_of(None)  # raises the error that asks for the client
                raise UserError(
                    f"{source if isinstance(source, Path) else 'the table'} has no column `{name}`"
                    f", which is needed: {nearest(name, present)}"
                )
            return needed

        values = targets.columns if isinstance(targets, Values) else ()
        numbers = number_formats([*parts, *values])
        if self.options.decimal is not None:
            decimal = self.options.decimal
            numbers = {name: each._replace(decimal=decimal) for name, each in numbers.items()}
        options = replace(
            self.options,
            keeps_positions=not (self.with_targets or self.keep),
            missing_values=getattr(inputs, "missing_values", None) or MISSING_VALUES,
            texts=text_columns(parts),
            names=tuple({*needed}.difference([part.name for part in parts], numbers)),
            numbers=numbers,
        )
        replaced, lacking, unusable = Replaced(), dict.fromkeys([*names, *labels], 0), 0
        lengths: Counter[int] = Counter()
        far: Counter[str] = Counter()
        for table in self._tables(source, options, choose):
            kept = {name: table.columns[name].values for name in self.keep}
            table = with_days(table, parts)
            if isinstance(inputs, TableInputs) and not (self.schema.by_client or self.extrapolate):
                table = self._on_scale(table, inputs, far)
            is_usable = self._usable(table, inputs, labels, lacking)
            unusable += int((~is_usable).sum())
            if targets:
                kept = {name: values[is_usable] for name, values in kept.items()}
                table, is_usable = table.select(is_usable), is_usable[is_usable]
            if isinstance(inputs, TextInputs):
                features, counts = encode_texts(table, inputs)
                lengths.update(counts.tolist())
            else:
                replaced.add(table.select(is_usable), inputs)
                features = self._features(table, by_row)
            yield Chunk(
                features, encode_targets(table, targets) if targets else None, is_usable, kept
            )
        self.num_unusable = unusable
        if unusable:
            columns = counts_text({name: rows for name, rows in lacking.items() if rows})
            result = "are left out" if targets else "have no prediction"
            self.notes.append(f"{unusable:,} rows lack a known value and {result}: {columns}")
        self.notes += replaced.sentences()
        if far.total():
            self.notes.append(f"numbers are far from the training values: {counts_text(+far)}")
        if isinstance(inputs, TextInputs):
            self.notes += cut_sentence(lengths, inputs.context)

    def _tables(self, source: Any, options: ReadOptions, choose: Any) -> Iterator[Table]:
        """Yields the chunks of a table. Notes and errors name the options of `research predict`."""
        renamed = partial(re.sub, r"--data\.(separator|decimal|encoding|sheet)\b", r"--\1")
        try:
            for table in read_chunks(source, options, choose, self.chunk_size):
                for note in (note for note in table.notes if isinstance(note, Undecided)):
                    raise UserError(note)
                self.notes = list(map(renamed, table.notes))
                yield table
        except UserError as error:
            raise UserError(renamed(str(error))) from error

    def _usable(
        self,
        table: Table,
        inputs: TableInputs | TextInputs,
        labels: list[str],
        lacking: dict[str, int],
    ) -> np.ndarray:
        """Returns whether each row has the required values, and counts the `lacking` ones."""
        policy = self.missing or inputs.missing
        missing = {name: table.columns[name].missing for name in labels}
        if policy != "fill" and isinstance(inputs, TextInputs):
            missing |= {name: table.columns[name].missing for name in inputs.columns}
        elif policy != "fill" and isinstance(inputs, TableInputs):
            missing |= {c.name: is_missing(table.columns[c.name], c) for c in inputs.columns}
        for part in inputs.columns if self.missing != "fill" else ():
            # Estimates leave out rare categories, and the model has trained on such rows.
            if isinstance(part, Category) and part.origin not in ESTIMATED:
                unknown = is_unknown(table.columns[part.name], part)
                missing[part.name] = unknown | missing.get(part.name, False)
        is_usable = np.ones(len(table), bool)
        for name, rows in missing.items():
            # A run that fills empty cells has not said that a new spelling is one.
            is_refused = policy == "refuse" or (policy == "fill" and name not in labels)
            if is_refused and rows.any():
                what = "no value"
                if not table.columns[name].missing[rows][0] and table.columns[name].is_text:
                    text = texts_of(table.columns[name])[rows][0]
                    what = f"{text!r:.60}, which is no known category"
                raise UserError(
                    f"{table.file}, line {table.lines[rows][0]}: column `{name}` has {what}: "
                    f"correct it, or add --missing {'drop' if name in labels else 'fill or drop'}"
                )
            lacking[name] += int(rows.sum())
            is_usable &= ~rows
        return is_usable

    def _features(self, table: Table, by_row: bool) -> np.ndarray:
        inputs_of: Any = self.schema.inputs_of
        if not by_row:
            return encode_rows(table, inputs_of(self.client))
        features = np.empty((len(table), *self.specification.shape), np.float32)
        clients = texts_of(table.columns[self.schema.client_column])
        for name in dict.fromkeys(clients):
            features[clients == name] = encode_rows(table, inputs_of(name), clients == name)
        return features

    def _on_scale(self, table: Table, inputs: TableInputs, far: Counter[str]) -> Table:
        """Returns `table` with missing values for codes such as 999. `far` counts other outliers.

        Raises UserError for a column on another scale, and for codes unless `missing` allows them.
        """
        columns = dict(table.columns)
        for part in inputs.columns:
            # A stated or noisy scale need not be that of the training rows.
            if not isinstance(part, Number) or part.origin != "inferred" or part.is_constant:
                continue
            assert part.mean is not None and part.deviation is not None
            values = measured(columns[part.name].values, part)
            scale = Scale.around(part.mean, part.deviation)
            usual = math.hypot(part.mean, part.deviation)
            _check_scale(values, scale, usual, f"{table.file}: column `{part.name}`")
            # A rare count can be 88 or 97, so a code has to be farther than other far numbers.
            is_far = np.abs(values - part.mean) > 2 * (scale.largest - abs(part.mean))
            is_code = is_far & self.options.is_code(values) & (not part.date)
            far[part.name] += int(np.sum((np.abs(values) > scale.largest) & ~is_code))
            if not is_code.any():
                continue
            # A run that fills empty cells has not said that a code is one.
            if self.missing != "fill" and (self.missing or inputs.missing) != "drop":
                raise UserError(
                    f"{table.file}, line {table.lines[is_code][0]}: column `{part.name}` has "
                    f"{values[is_code][0]:g}, which may mean a missing value: correct it, or add "
                    f"--missing fill or drop, or {IF_RIGHT}"
                )
            columns[part.name] = Column(np.where(is_code, np.nan, columns[part.name].values))
        return replace(table, columns=columns)


def image_chunks(records: "NewRecords", source: Any, inputs: ImageInputs) -> Iterator[Chunk]:
    """Yields the images of a file, a folder, a list or an array."""
    if not isinstance(source, Path):
        yield from _given_images(records, source, inputs)
    elif source.suffix.lower() in (".npy", ".npz"):
        for part in array_parts(source, _is_one_image):
            yield from _given_images(records, part, inputs)
    else:
        files = iter_images(source, records.notes) if is_dir(source) else iter([source])
        images = list(itertools.islice(files, records.chunk_size))
        if not images:
            raise UserError(f"{source} has no images: give a folder with PNG or JPEG files")
        known = getattr(records.schema.targets, "names", None) or ()
        stated = stated_classes(source, known) if records.with_targets and is_dir(source) else {}
        while images:
            targets = None
            if records.with_targets:
                targets = _classes_of_files(records, images, source, stated)
            yield _image_chunk(records, images, targets, inputs)
            images = list(itertools.islice(files, records.chunk_size))


def _is_one_image(shape: tuple[int, ...]) -> bool:
    return len(shape) == 2 or (len(shape) == 3 and shape[-1] in (1, 3, 4))


def _given_images(records: "NewRecords", source: Any, inputs: ImageInputs) -> Iterator[Chunk]:
    targets = None
    if records.with_targets:
        source, targets = _labeled(records, source)
    if isinstance(source, Mapping):
        source = source.get("inputs", source)
    if hasattr(source, "getbands"):  # one image of Pillow
        source = [source]
    elif hasattr(source, "shape"):
        source = np.asarray(source)
        source = source[None] if _is_one_image(source.shape) else source
    elif not isinstance(source, Sequence):
        raise UserError(f"the images are {describe(source)}: give files, images or arrays")
    for start in range(0, len(source), records.chunk_size):
        part = slice(start, start + records.chunk_size)
        own = None if targets is None else targets[part]
        yield _image_chunk(records, source[part], own, inputs)


def _image_chunk(records: "NewRecords", images: Any, targets: Any, inputs: ImageInputs) -> Chunk:
    pixels = _pixels(records, images, inputs)
    examples = standardized(pixels, np.zeros(len(pixels), np.int32), inputs)
    names = {}
    if isinstance(images[0], str | os.PathLike):
        names["file"] = np.array([str(file) for file in images], object)
    return Chunk(examples.rows(np.arange(len(pixels)))["inputs"], targets, names=names)


def _pixels(records: "NewRecords", images: Any, inputs: ImageInputs) -> np.ndarray:
    from PIL import Image

    def readable(image: Any) -> Any:
        if isinstance(image, str | os.PathLike | Image.Image):
            return image if isinstance(image, Image.Image) else Path(image)
        array = np.asarray(image)
        array = array[..., 0] if array.shape[-1:] == (1,) else array
        if array.ndim != 2 and array.shape[2:] not in ((3,), (4,)):
            raise UserError(
                f"an image is {describe(array)}, but must be [height, width] or [height, "
                "width, channels]: move its channels to the end"
            )
        return Image.fromarray(np.rint(array * (255 / inputs.white)).astype(np.uint8))

    if arrays := [np.asarray(image) for image in images if hasattr(image, "shape")]:
        low, high = np.min([a.min() for a in arrays]), np.max([a.max() for a in arrays])
        is_share = arrays[0].dtype.kind == "f" and 0 < high <= 1 < inputs.white
        if is_share or not 0 <= low <= high <= inputs.white:
            raise UserError(
                f"the pixels are from {low:g} to {high:g}, but the model reads raw ones from 0 "
                f"(black) to {inputs.white:g} (white): give them on that scale"
            )
        shapes = {np.atleast_3d(array).shape for array in arrays}
        if len(arrays) == len(images) and shapes == {inputs.shape} and not inputs.resize:
            return np.stack(arrays).reshape(-1, *inputs.shape)
    return pixels_of([readable(image) for image in images], inputs)


def _classes_of_files(
    records: "NewRecords", files: list[Path], folder: Path, stated: Mapping[Path, str]
) -> np.ndarray:
    assert isinstance(records.schema.targets, Classes)
    numbers = {name: number for number, name in enumerate(records.schema.targets.names or ())}
    for file in (file for file in files if stated and stated.get(file) not in numbers):
        raise UserError(
            f"the metadata give {file} no class of this model: use one of {', '.join(numbers):.200}"
        )
    names = [stated.get(f) or next(iter(f.relative_to(folder).parts), "") for f in files]
    for name in (name for name in names if name not in numbers):
        raise UserError(
            f"{folder / name} is no folder of a class: put each image into one of "
            f"{', '.join(numbers):.200}"
        )
    return np.array([numbers[name] for name in names], np.int32)


def array_chunks(records: "NewRecords", source: Any, inputs: ArrayInputs) -> Iterator[Chunk]:
    """Yields the records of arrays, or of a .npy or .npz file."""
    parts = array_parts(source) if isinstance(source, Path) else iter([source])
    if records.preparation is not None:
        parts = _transformed(records, records.preparation, parts)
    for part in parts:
        yield from _given_arrays(records, part, inputs)


def _transformed(records: NewRecords, steps: Preparation, parts: Iterator[Tree]) -> Iterator[Tree]:
    """Yields the arrays of all records after the transform of held-out examples."""
    kind = records.specification.example_of("examples").get("targets", {})
    # A transform takes whole examples, so a prediction gives it zeros for the unknown targets.
    blank = map_arrays(lambda each: np.zeros(each.shape, each.dtype)[()], kind)

    def prepared(index: int, row: Tree) -> Example:
        row = row if isinstance(row, Mapping) else {"inputs": row}
        if not records.with_targets:
            row = {"targets": blank, **row}
        elif not {"targets", steps.target} & row.keys():
            raise UserError("an evaluation needs the records' targets: give (inputs, targets)")
        errors = []
        for example in _forms_of(row, steps):
            try:
                return checked_example(partial(steps, example, index), f"record {index}")
            except UserError as error:
                errors.append(str(error).removesuffix(": correct the code or the data"))
        raise UserError(
            f"{'; '.join(dict.fromkeys(errors))}: give records as `evaluation_transform` takes them"
        )

    rows = enumerate(row for part in parts for row in _rows_of(part))
    while chunk := list(itertools.islice(rows, records.chunk_size)):
        indexes = [index for index, _ in chunk]
        # After a transform such as x / 127.5 - 1, pixels from 0 to 1 would have their usual size.
        _check_sizes(records, [row for _, row in chunk])
        yield stacked([*itertools.starmap(prepared, chunk)], indexes, "the records")


def _check_sizes(records: NewRecords, parts: list[Tree]) -> None:
    """Raises UserError if an array in the raw `parts` has another scale than in training."""
    arrays = defaultdict(list)
    for part in parts:
        inputs = part.get("inputs", part) if isinstance(part, Mapping) else part
        for name, array in leaves(inputs):
            is_number = isinstance(array, np.ndarray | np.number) and array.dtype.kind in "fiu"
            if is_number and name in records.usual_sizes:
                arrays[name].append(array.ravel())
    for name, own in arrays.items():
        usual = records.usual_sizes[name]
        _check_scale(np.concatenate(own), Scale.of_size(usual), usual, f"`{name or 'inputs'}`")


def _rows_of(part: Tree) -> Iterable[Tree]:
    """Returns the single records in a pair or a dict of columns, or in a sequence."""
    if isinstance(part, tuple):
        part = to_example(part, "the records", is_batch=True)
    if not isinstance(part, Mapping):
        return part
    if "inputs" in part:  # a file may have further arrays
        part = {name: part[name] for name in ("inputs", "targets") if name in part}
    if len({len(column) for _, column in leaves(part)}) > 1:
        raise UserError(f"{', '.join(part)} differ in length: give each one all records")
    return (map_arrays(itemgetter(index), part) for index in range(count(dict(part))))


def _forms_of(row: Mapping[str, Tree], steps: Preparation) -> list[Tree]:
    """Returns the forms in which a user may have written an example. The training examples, which
    would show the right one, may be gone."""
    example = to_example(row, "a record")
    inputs, targets = example["inputs"], example.get("targets")
    columns = inputs if isinstance(inputs, Mapping) else {(*steps.inputs, "inputs")[0]: inputs}
    flat = {steps.target or "targets": targets, **columns}
    return [flat] if steps.inputs or steps.target else [(inputs, targets), example, flat]


def _given_arrays(records: "NewRecords", source: Any, inputs: ArrayInputs) -> Iterator[Chunk]:
    targets = None
    if records.with_targets:
        source, targets = _labeled(records, source)
    elif isinstance(source, Mapping):
        source = source.get("inputs", {k: v for k, v in source.items() if k != "targets"})
    expected = records.specification.example_of("examples")["inputs"]
    source = _like(expected, source, "inputs")
    for start in range(0, count({"inputs": source}), records.chunk_size):
        part = slice(start, start + records.chunk_size)
        arrays = map_arrays(lambda array, part=part: np.asarray(array[part]), source)
        arrays = to_device_types({"inputs": arrays}, "the records")["inputs"]
        if inputs.mean is None and records.preparation is None:
            _check_sizes(records, [arrays])
        if inputs.mean is not None:
            scale = np.squeeze(inputs.mean), np.squeeze(np.array(inputs.deviation))
            usual = math.sqrt(np.mean(np.hypot(*scale) ** 2))
            sizes = Scale.of_size(usual)
            if arrays.dtype.kind != "f":  # whole numbers are no shares of 1, but a dark image
                sizes = sizes._replace(smallest=0.0)
            if not records.extrapolate:
                _check_scale(arrays, sizes, usual, "`inputs`")
            examples = LabeledArrays(arrays, np.zeros(len(arrays), np.int32), *scale)
            arrays = examples.rows(np.arange(len(arrays)))["inputs"]
        arrays = map_arrays(_as_type, arrays, expected)
        yield Chunk(arrays, None if targets is None else targets[part])


def _as_type(array: np.ndarray, kind: Any) -> np.ndarray:
    """Returns `array` in the type of the training data. Raises UserError if that changes it."""
    converted = array.astype(kind.dtype)
    if converted.dtype.kind in "biu" and (is_changed := converted != array).any():
        raise UserError(
            f"the records have {array[is_changed][0]:g}, but the model was trained on "
            f"{converted.dtype}: give numbers of that type"
        )
    return converted


def _labeled(records: "NewRecords", source: Any) -> tuple[Any, np.ndarray]:
    """Returns the inputs and the targets of a pair or a dict of arrays."""
    if isinstance(source, Mapping) and "targets" in source:
        others = {name: part for name, part in source.items() if name != "targets"}
        source = source.get("inputs", others), source["targets"]
    if not isinstance(source, tuple) or len(source) != 2:
        raise UserError(
            f"the records are {describe(source)}, but an evaluation needs their targets: give "
            "a pair (inputs, targets), or a .npz file with arrays of these names"
        )
    kind = records.specification.example_of("examples")["targets"]
    targets = _like(kind, source[1], "targets")
    if len(targets) != count({"inputs": source[0]}):
        raise UserError("the numbers of inputs and of targets differ: give one target for each")
    classes = records.specification.outputs
    ignored = records.specification.ignored
    allowed = [*range(classes), *(() if ignored is None else (ignored, -100))]
    if isinstance(records.schema.targets, Classes) and not set(targets.flat) <= set(allowed):
        raise UserError(f"the targets must be numbers of classes, from 0 to {classes - 1}")
    return source[0], targets.astype(kind.dtype)


def _like(expected: Any, given: Any, name: str) -> Any:
    """Returns `given` as arrays. Raises UserError unless their records have the `expected`
    shapes."""
    if isinstance(expected, Mapping):
        if not isinstance(given, Mapping) or expected.keys() - given.keys():
            raise UserError(f"`{name}` must be a dict with the arrays {', '.join(expected)}")
        arrays = {key: _like(kind, given[key], key) for key, kind in expected.items()}
        if len({len(array) for _, array in leaves(arrays)}) > 1:
            raise UserError(f"{', '.join(arrays)} differ in length: give each one all records")
        return arrays
    array = np.asarray(given)
    if not array.ndim or array.shape[1:] != expected.shape:
        shape = ", ".join(map(str, ["records", *expected.shape]))
        raise UserError(f"`{name}` is {describe(given)}, but must have the shape [{shape}]")
    return array


PART_BYTES = 2**24


def array_parts(
    path: Path, is_one_record: Callable[[tuple[int, ...]], bool] = lambda shape: False
) -> Iterator[Any]:
    """Yields consecutive records of a file: arrays for .npy, and dicts of them for .npz.

    An array whose shape `is_one_record` is not divided. Raises UserError for any other file.
    """
    try:
        with contextlib.ExitStack() as stack:
            with path.open("rb") as file:
                is_archive = file.read(2) == b"PK"
            if is_archive:
                archive = stack.enter_context(zipfile.ZipFile(path))
                names = [name for name in archive.namelist() if name.endswith(".npy")]
                files: dict[str, Any] = {name[:-4]: archive.open(name) for name in names}
            else:
                files = {"": path.open("rb")}
            arrays = {name: _Stored(stack.enter_context(file)) for name, file in files.items()}
            longest = max(arrays.values(), key=lambda array: math.prod(array.shape))
            size = sum(array.record_bytes for array in arrays.values())
            rows = max(PART_BYTES // max(size, 1), 1)
            if is_one_record(longest.shape):
                rows = max(len(longest), 1)
            for start in range(0, max(*map(len, arrays.values()), 1), rows):
                part = {name: array.read(start, rows) for name, array in arrays.items()}
                yield part if is_archive else part[""]
    except (ValueError, RuntimeError, *DAMAGE) as error:
        raise UserError(
            f"{path} is no .npy or .npz file of numbers, or is cut off: save the records with "
            "numpy.save"
        ) from error


class _Stored:
    """An array in an open file. One in the order of Fortran is read as a whole."""

    def __init__(self, file: Any):
        is_first = npy.read_magic(file) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0
        self.shape, is_fortran, self._type = read_header(file)
        self._file, self._whole = file, None
        self.record_bytes = math.prod(self.shape[1:]) * self._type.itemsize
        if is_fortran or not self.shape or self._type.hasobject:
            file.seek(0)
            self._whole = npy.read_array(file, allow_pickle=False)

    def __len__(self) -> int:
        return self.shape[0] if self.shape else 0

    def read(self, start: int, rows: int) -> np.ndarray:
        """Returns the next records, which begin at `start`."""
        if self._whole is not None:
            return self._whole[start : start + rows] if self.shape else self._whole
        rows = min(rows, max(len(self) - start, 0))
        content = self._file.read(rows * self.record_bytes)
        return np.frombuffer(content, self._type).reshape(rows, *self.shape[1:])
