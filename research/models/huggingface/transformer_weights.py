"""The parameters of our transformer in the files of a published one, read shard by shard."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from research.errors import UserError
from research.models.huggingface.families import read_config
from research.models.huggingface.settings import Settings
from research.models.huggingface.tensors import Tensor, copy_in_tiles
from research.models.huggingface.weight_files import WeightFiles, read_json
from research.models.specification import Specification

# Old files contain these masks and rotary tables of PyTorch modules, which are not weights.
NO_WEIGHTS = (".attn.bias", ".attn.masked_bias", ".rotary_emb.inv_freq")

# Prefixes of the tensors of causal language models. Files of the bare model omit them.
PREFIXES = ("model.", "transformer.", "lm_head.")

PIECE = 2**23
"""Largest number of values that are read from a file at a time."""

Name = tuple[str, ...]


class TransformerWeights:
    """The weights in the folder of a language model."""

    def __init__(self, folder: Path):
        """Checks the folder without reading its matrices.

        Raises UserError for unsupported families or settings, and for tensors that are missing,
        unknown, quantized, or of the wrong shape.
        """
        path = folder / "config.json"
        description = read_json(path)
        family, config = read_config(description, path)
        assert config.max_context and config.vocabulary_size
        self.specification = Specification((config.max_context,), config.vocabulary_size)
        config.check(self.specification)
        self.files = WeightFiles(folder)
        tensors = self._named_as_stored([*family.tensors(config, Settings(description, path))])
        biases = [tensor for tensor in tensors if tensor.paths[0][-1] == "bias"]
        if not config.has_biases and any(self.files.read(each.name).any() for each in biases):
            # Ignore `"bias": false` in config.json: the model may have been trained after the
            # export.
            config = replace(config, bias=True)
        self.config = config
        self._tensors: dict[Name, dict[tuple[int, ...], Tensor]] = {}
        """The tensors of each parameter, by their layer and expert."""
        for tensor in tensors:
            for name in tensor.paths:
                if name[-1] != "bias" or config.has_biases:
                    self._tensors.setdefault(name, {})[tensor.index] = tensor
        self.shapes: dict[Name, tuple[int, ...]] = {}
        """Shape of each parameter in the files, with blocks stacked over layers."""
        for name, by_index in self._tensors.items():
            last = by_index[max(by_index)]
            stacked = tuple(number + 1 for number in last.index)
            self.shapes[name] = stacked + last.shapes[last.paths.index(name)]

    def may_lack(self, name: Name) -> bool:
        """Returns whether a parameter that the files do not have is zero. A Llama can have biases
        only in its attention, and ours then has them everywhere."""
        return name[-1] == "bias" and self.config.bias

    def read_into(self, shard: np.ndarray, name: Name, ranges: tuple[Any, ...]) -> None:
        """Fills `shard` with a part of a parameter.

        `ranges` are the indexes of the part in each dimension. Those of layers can be any sequence,
        and the others are ranges.
        """
        by_index = self._tensors[name]
        stacked = len(next(iter(by_index)))
        for place in np.ndindex(shard.shape[:stacked]):
            tensor = by_index[tuple(int(ranges[axis][at]) for axis, at in enumerate(place))]
            self._read_tensor(shard[place], tensor, tensor.paths.index(name), ranges[stacked:])

    def _read_tensor(
        self, shard: np.ndarray, tensor: Tensor, number: int, ranges: tuple[range, ...]
    ) -> None:
        """Fills `shard` from parameter `number` of those that lie side by side in `tensor`."""
        shape, rows = tensor.shapes[number], tensor.rows or 1
        start = sum(math.prod(earlier) // rows for earlier in tensor.shapes[:number])
        if tensor.rows is None:
            vector = self.files.read(tensor.name)[start : start + math.prod(shape)]
            vector = vector.astype(np.float32) + np.float32(tensor.offset)
            shard[...] = vector.reshape(shape)[np.ix_(*ranges)]
            return
        # The matrix merges the first dimensions into its rows, and the others into its columns.
        split = next(n for n in range(1, len(shape)) if math.prod(shape[:n]) == rows)
        inputs = _flat(shape[:split], ranges[:split])
        outputs = _flat(shape[split:], ranges[split:]) + start
        matrix = shard.reshape(len(inputs), len(outputs))
        matrix, down, across = (
            (matrix.T, outputs, inputs) if tensor.transposed else (matrix, inputs, outputs)
        )
        step = max(1, PIECE // tensor.shape[1])
        for first in range(0, len(down), step):
            piece = self._read_matrix(tensor.name, down[first : first + step], across)
            target = matrix[first : first + step]
            if piece.dtype == target.dtype:  # NumPy copies its own types fastest
                piece, target = (each.view(f"u{each.itemsize}") for each in (piece, target))
            copy_in_tiles(target, piece)

    def _read_matrix(self, name: str, rows: np.ndarray, columns: np.ndarray) -> np.ndarray:
        """Returns these increasing `rows` and `columns` of a tensor."""
        part = tuple(slice(int(each[0]), int(each[-1]) + 1) for each in (rows, columns))
        piece = self.files.read(name, part)
        if piece.shape == (len(rows), len(columns)):
            return piece
        return piece[np.ix_(rows - rows[0], columns - columns[0])]

    def _named_as_stored(self, tensors: list[Tensor]) -> list[Tensor]:
        """Returns the tensors with their names in the files. Raises UserError if they differ."""
        [prefix] = {tensor.name.split(".")[0] for tensor in tensors} - {"lm_head"}
        stored = {
            name if name.startswith(PREFIXES) else f"{prefix}.{name}": name
            for name in self.files.tensors
        }
        known = {tensor.name for tensor in tensors} | {"lm_head.weight"}  # also a tied head
        for name, name_in_file in stored.items():
            if name not in known and not name.endswith(NO_WEIGHTS):
                raise UserError(
                    f"{self.files.folder} contains a tensor {name_in_file}, which the model of its "
                    "config.json does not have: use the config.json of these weights"
                )
        tensors = [replace(each, name=stored.get(each.name, each.name)) for each in tensors]
        for tensor in tensors:
            self.files.check(tensor.name, tensor.shape)
        return tensors


def _flat(shape: tuple[int, ...], ranges: tuple[range, ...]) -> np.ndarray:
    """Returns the indexes of a block of an array, after the array is flattened."""
    return np.ravel_multi_index(np.ix_(*ranges), shape).ravel()
