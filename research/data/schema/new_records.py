"""Reads new raw records for a trained model, in chunks, and encodes them by the run's schema."""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zipfile import BadZipFile

import numpy as np

from research.configuration import nearest
from research.data.array_examples import count, describe, to_device_types
from research.data.dataset import LabeledArrays
from research.data.images.folders import image_files
from research.data.images.source import pixels_of, standardized
from research.data.object_stores import local_data
from research.data.schema.parts import (
    ArrayInputs,
    Category,
    Classes,
    ImageInputs,
    Missing,
    TableInputs,
    TextInputs,
    Values,
)
from research.data.schema.record import Schema
from research.data.schema.rows import (
    Replaced,
    counts_text,
    encode_rows,
    encode_targets,
    is_missing,
    number_formats,
    target_columns,
    texts_of,
)
from research.data.schema.texts import cut_sentence, encode_texts
from research.data.source import map_arrays
from research.data.tables.read import read_chunks
from research.data.tables.table import MISSING_VALUES, ReadOptions, Table
from research.errors import UserError

if TYPE_CHECKING:
    from research.models.specification import Specification

CHUNK_VALUES = 2**22
"""Number of input values in a chunk, which bounds the memory."""
MAX_ROWS = 65_536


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


@dataclass
class NewRecords:
    """The reader of new records for one model."""

    schema: Schema
    specification: "Specification"
    client: str | None = None
    """Client whose scales apply, if each has its own (None: the one in the client column)."""
    missing: Missing | None = None
    """What happens to a row that lacks a value (None: what the schema says)."""
    keep: tuple[str, ...] = ()
    """Columns of a table to copy into `Chunk.names`."""
    options: ReadOptions = field(default_factory=ReadOptions)
    """Separator, encoding and so on, for a file that does not show them."""
    with_targets: bool = False
    notes: list[str] = field(default_factory=list)
    """Sentences about all that was replaced or left out. They are complete after the last chunk."""

    def chunks(self, source: Any) -> Iterator[Chunk]:
        """Yields the records of a file, a folder, a data frame, images or arrays, in order.

        Raises UserError if they do not fit the schema.
        """
        inputs = self.schema.any_inputs
        if isinstance(source, str | os.PathLike):
            source = Path(local_data(os.path.expanduser(source)))
            if not source.exists():
                raise UserError(f"{source} does not exist: give the file or folder of the records")
        if self.keep and not isinstance(inputs, TableInputs | TextInputs):
            raise UserError("--keep copies columns of a table, but this model reads none")
        if isinstance(inputs, TableInputs):
            return self._rows(source, inputs)
        if isinstance(inputs, TextInputs):
            return self._texts(source, inputs)
        inputs = self.schema.inputs_of(self.client)
        if isinstance(inputs, ImageInputs):
            return self._images(source, inputs)
        if isinstance(inputs, ArrayInputs):
            return self._arrays(source, inputs)
        raise UserError("this is a language model: generate text with `research sample RUN`")

    @property
    def _chunk_size(self) -> int:
        return int(np.clip(CHUNK_VALUES // max(np.prod(self.specification.shape), 1), 1, MAX_ROWS))

    # Tables ---------------------------------------------------------------------------------------

    def _rows(self, source: Any, inputs: TableInputs) -> Iterator[Chunk]:
        names = [column.name for column in inputs.columns]
        if isinstance(source, np.ndarray) and source.dtype.names is None:
            if source.ndim != 2 or source.shape[1] != len(names):
                raise UserError(
                    f"the rows are {describe(source)}, but the model reads {len(names)} columns: "
                    f"give a data frame or a dict with {', '.join(names):.200}"
                )
            source = {name: column.tolist() for name, column in zip(names, source.T, strict=True)}
        targets: Any = self.schema.targets if self.with_targets else None
        labels = target_columns(targets) if targets else []
        by_row = bool(self.schema.by_client and self.client is None and self.schema.client_column)
        client = [self.schema.client_column] if by_row else []
        needed = list(dict.fromkeys([*names, *labels, *client, *self.keep]))

        def choose(present: list[str]) -> list[str]:
            for name in (name for name in needed if name not in present):
                if name in client:
                    self.schema.inputs_of(None)  # raises the error that asks for the client
                raise UserError(
                    f"{source if isinstance(source, Path) else 'the table'} has no column `{name}`"
                    f", which is needed: {nearest(name, present)}"
                )
            return needed

        values = targets.columns if isinstance(targets, Values) else ()
        numbers = number_formats([*inputs.columns, *values])
        if self.options.decimal is not None:
            decimal = self.options.decimal
            numbers = {name: each._replace(decimal=decimal) for name, each in numbers.items()}
        options = replace(
            self.options,
            missing_values=inputs.missing_values or MISSING_VALUES,
            texts=tuple(c.name for c in inputs.columns if isinstance(c, Category)),
            names=tuple(name for name in needed if name not in names and name not in numbers),
            numbers=numbers,
            legacy=self.schema.legacy,
        )
        replaced, lacking, unusable = Replaced(), dict.fromkeys([*names, *labels], 0), 0
        for table in read_chunks(source, options, choose, self._chunk_size):
            self.notes = list(table.notes)
            is_usable = self._usable(table, inputs, labels, lacking)
            unusable += int((~is_usable).sum())
            if targets:
                table, is_usable = table.select(is_usable), is_usable[is_usable]
            replaced.add(table.select(is_usable), inputs)
            yield Chunk(
                self._features(table, by_row),
                encode_targets(table, targets) if targets else None,
                is_usable,
                {name: _as_given(table, name) for name in self.keep},
            )
        if unusable:
            counts = counts_text({name: rows for name, rows in lacking.items() if rows})
            result = "are left out" if targets else "have no prediction"
            self.notes.append(f"{unusable:,} rows lack a value and {result}: {counts}")
        self.notes += replaced.sentences()

    def _usable(
        self, table: Table, inputs: TableInputs, labels: list[str], lacking: dict[str, int]
    ) -> np.ndarray:
        """Returns whether each row has the required values, and counts the `lacking` ones."""
        policy = self.missing or inputs.missing
        missing = {name: table.columns[name].missing for name in labels}
        if policy != "fill":
            missing |= {c.name: is_missing(table.columns[c.name], c) for c in inputs.columns}
        is_usable = np.ones(len(table), bool)
        for name, rows in missing.items():
            if policy == "refuse" and rows.any():
                raise UserError(
                    f"{table.file}, line {table.lines[rows][0]}: column `{name}` has no value: "
                    f"complete it, or add --missing {'drop' if name in labels else 'fill or drop'}"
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

    def _texts(self, source: Any, inputs: TextInputs) -> Iterator[Chunk]:
        if isinstance(source, list | tuple) and all(isinstance(text, str) for text in source):
            source = {inputs.columns[0]: list(source)}
        targets: Any = self.schema.targets if self.with_targets else None
        labels = target_columns(targets) if targets else []
        needed = list(dict.fromkeys([*inputs.columns, *labels, *self.keep]))

        def choose(present: list[str]) -> list[str]:
            for name in (name for name in needed if name not in present):
                raise UserError(f"the table has no column `{name}`: {nearest(name, present)}")
            return needed

        numbers = number_formats(targets.columns if isinstance(targets, Values) else ())
        names = tuple(name for name in needed if name not in numbers)
        options = replace(self.options, names=names, numbers=numbers)
        policy, lengths, unusable = self.missing or inputs.missing, [np.zeros(0, int)], 0
        for table in read_chunks(source, options, choose, self._chunk_size):
            self.notes, is_usable = list(table.notes), np.ones(len(table), bool)
            for name in [*labels, *(inputs.columns if policy != "fill" else ())]:
                if (rows := table.columns[name].missing).any() and policy == "refuse":
                    raise UserError(
                        f"{table.file}, line {table.lines[rows][0]}: column `{name}` has no "
                        "value: complete it, or add --missing drop"
                    )
                is_usable &= ~rows
            unusable += int((~is_usable).sum())
            if targets:
                table, is_usable = table.select(is_usable), is_usable[is_usable]
            tokens, counts = encode_texts(table, inputs)
            lengths.append(counts)
            kept = {name: _as_given(table, name) for name in self.keep}
            yield Chunk(
                tokens, encode_targets(table, targets) if targets else None, is_usable, kept
            )
        if unusable:
            result = "are left out" if targets else "have no prediction"
            self.notes.append(f"{unusable:,} rows lack a value and {result}")
        self.notes += cut_sentence(np.concatenate(lengths), inputs.context)

    # Images ---------------------------------------------------------------------------------------

    def _images(self, source: Any, inputs: ImageInputs) -> Iterator[Chunk]:
        targets = None
        if isinstance(source, Path) and source.suffix.lower() in (".npy", ".npz"):
            source = _read_arrays(source)
        if self.with_targets and not isinstance(source, Path):
            source, targets = self._labeled(source)
        if isinstance(source, Mapping):
            source = source.get("inputs", source)
        if isinstance(source, Path):
            folder, source = source, image_files(source) if source.is_dir() else [source]
            if not source:
                raise UserError(f"{folder} has no images: give a folder with PNG or JPEG files")
            if self.with_targets:
                targets = self._classes_of_files(source, folder)
        elif hasattr(source, "getbands"):  # one image of Pillow
            source = [source]
        elif hasattr(source, "shape"):
            source = np.asarray(source)
            is_one = source.ndim == 2 or (source.ndim == 3 and source.shape[-1] in (1, 3, 4))
            source = source[None] if is_one else source
        elif not isinstance(source, Sequence):
            raise UserError(f"the images are {describe(source)}: give files, images or arrays")
        for start in range(0, len(source), self._chunk_size):
            part = slice(start, start + self._chunk_size)
            images = source[part]
            pixels = self._pixels(images, inputs)
            examples = standardized(pixels, np.zeros(len(pixels), np.int32), inputs)
            names = {}
            if isinstance(images[0], str | os.PathLike):
                names["file"] = np.array([str(file) for file in images], object)
            encoded = examples.rows(np.arange(len(pixels)))["inputs"]
            yield Chunk(encoded, None if targets is None else targets[part], names=names)

    def _pixels(self, images: Any, inputs: ImageInputs) -> np.ndarray:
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
        return pixels_of([readable(image) for image in images], inputs, self.schema.legacy)

    def _classes_of_files(self, files: list[Path], folder: Path) -> np.ndarray:
        assert isinstance(self.schema.targets, Classes)
        numbers = {name: number for number, name in enumerate(self.schema.targets.names or ())}
        names = [next(iter(file.relative_to(folder).parts), "") for file in files]
        for name in (name for name in names if name not in numbers):
            raise UserError(
                f"{folder / name} is no folder of a class: put each image into one of "
                f"{', '.join(numbers):.200}"
            )
        return np.array([numbers[name] for name in names], np.int32)

    # Arrays ---------------------------------------------------------------------------------------

    def _arrays(self, source: Any, inputs: ArrayInputs) -> Iterator[Chunk]:
        targets = None
        if isinstance(source, Path):
            source = _read_arrays(source)
        if self.with_targets:
            source, targets = self._labeled(source)
        elif isinstance(source, Mapping):
            source = source.get("inputs", {k: v for k, v in source.items() if k != "targets"})
        expected = self.specification.example_of("examples")["inputs"]
        source = _like(expected, source, "inputs")
        for start in range(0, count({"inputs": source}), self._chunk_size):
            part = slice(start, start + self._chunk_size)
            arrays = map_arrays(lambda array, part=part: np.asarray(array[part]), source)
            arrays = to_device_types({"inputs": arrays}, "the records")["inputs"]
            if inputs.mean is not None:
                scale = np.squeeze(inputs.mean), np.squeeze(np.array(inputs.deviation))
                examples = LabeledArrays(arrays, np.zeros(len(arrays), np.int32), *scale)
                arrays = examples.rows(np.arange(len(arrays)))["inputs"]
            arrays = map_arrays(lambda array, kind: array.astype(kind.dtype), arrays, expected)
            yield Chunk(arrays, None if targets is None else targets[part])

    def _labeled(self, source: Any) -> tuple[Any, np.ndarray]:
        """Returns the inputs and the targets of a pair or a dict of arrays."""
        if isinstance(source, Mapping) and "targets" in source:
            others = {name: part for name, part in source.items() if name != "targets"}
            source = source.get("inputs", others), source["targets"]
        if not isinstance(source, tuple) or len(source) != 2:
            raise UserError(
                f"the records are {describe(source)}, but an evaluation needs their targets: give "
                "a pair (inputs, targets), or a .npz file with arrays of these names"
            )
        kind = self.specification.example_of("examples")["targets"]
        targets = _like(kind, source[1], "targets")
        if len(targets) != count({"inputs": source[0]}):
            raise UserError(f"there are {len(targets):,} targets, but another number of inputs")
        classes = self.specification.outputs
        if isinstance(self.schema.targets, Classes) and not np.isin(targets, range(classes)).all():
            raise UserError(f"the targets must be numbers of classes, from 0 to {classes - 1}")
        return source[0], targets.astype(kind.dtype)


def _as_given(table: Table, name: str) -> np.ndarray:
    column = table.columns[name]
    return column.values if column.written is None else column.written


def _read_arrays(path: Path) -> Any:
    """Returns the array of a .npy file, without reading it, or the arrays of a .npz file."""
    try:
        content = np.load(path, mmap_mode="r", allow_pickle=False)
        if isinstance(content, np.ndarray):
            return content
        with content:
            return dict(content)
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        raise UserError(
            f"{path} is no .npy or .npz file of numbers, and this model was trained on arrays: "
            "save them with numpy.save"
        ) from error


def _like(expected: Any, given: Any, name: str) -> Any:
    """Returns `given` as arrays. Raises UserError unless their records have the `expected`
    shapes."""
    if isinstance(expected, Mapping):
        if not isinstance(given, Mapping) or expected.keys() - given.keys():
            raise UserError(f"`{name}` must be a dict with the arrays {', '.join(expected)}")
        return {key: _like(kind, given[key], key) for key, kind in expected.items()}
    array = np.asarray(given)
    if not array.ndim or array.shape[1:] != expected.shape:
        shape = ", ".join(map(str, ["records", *expected.shape]))
        raise UserError(f"`{name}` is {describe(given)}, but must have the shape [{shape}]")
    return array
