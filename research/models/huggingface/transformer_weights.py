"""Exports transformers to Hugging Face folders (`config.json` and safetensors), and loads them.

`transformers` 4 and 5 read and write the same folders. Weights are written as float32, and
converted to float32 when read. Pickle files are not read.

`TransformerWeights` reads the parameters of our transformer from the files of a pretrained one,
shard by shard. `export_adapter` writes a LoRA adapter without its model, as a folder that `peft`
and `transformers` read.
"""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping

from research.errors import UserError
from research.hosts.group.processes import on_process_0
from research.models.decoder.transformer import TransformerConfig
from research.models.huggingface.config_json import Settings
from research.models.huggingface.families import read_config, write_config
from research.models.huggingface.hub import name_and_revision
from research.models.huggingface.tensors import (
    SHARD_BYTES,
    Tensor,
    WeightFiles,
    copy_in_tiles,
    read_json,
    unknown_tensor,
    with_mean_rows,
    write_files,
)
from research.models.specification import Specification
from research.models.wrapping.lora import AdaptedLinear, AdaptedLinearGeneral, LoRA
from research.parallel.layer_stacks.rows import Layers

# Old files contain these masks and rotary tables of PyTorch modules, which are not weights.
NO_WEIGHTS = (".attn.bias", ".attn.masked_bias", ".rotary_emb.inv_freq")

# Prefixes of the tensors of causal language models. Files of the bare model omit them.
PREFIXES = ("model.", "transformer.", "lm_head.")

PIECE = 2**23
"""Largest number of values that are read from a file at a time."""

Name = tuple[str, ...]


class TransformerWeights:
    """The weights in the folder of a language model."""

    def __init__(self, folder: Path, vocabulary_size: int = 0):
        """Checks the folder without reading its matrices.

        For a larger `vocabulary_size`, the embedding and the head grow by their mean row.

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
        settings = Settings(description, path)
        stored = self._named_as_stored([*family.tensors(config, settings)])
        config = replace(config, vocabulary_size=max(config.vocabulary_size, vocabulary_size))
        pairs = zip(family.tensors(config, settings), stored, strict=True)
        tensors = [replace(tensor, name=in_file.name) for tensor, in_file in pairs]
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

    def check_tied_head(self) -> None:
        """Raises UserError if the files have another head than the embedding that is tied to it."""
        if "lm_head.weight" not in self.files.tensors or not self.config.tied_head:
            return
        embedding = self._tensors["embedding",][()].name
        rows, width = self.files.tensors[embedding].shape
        self.files.check("lm_head.weight", (rows, width))
        for first in range(0, rows, PIECE // width):
            part = (slice(first, min(first + PIECE // width, rows)),)
            head = self.files.read("lm_head.weight", part)
            if not np.array_equal(head, self.files.read(embedding, part)):
                raise untied_head(self.files.folder)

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
        if (added := rows[-1] + 1 - self.files.tensors[name].shape[0]) > 0:
            return with_mean_rows(self.files.read(name), added)[np.ix_(rows, columns)]
        part = tuple(slice(int(each[0]), int(each[-1]) + 1) for each in (rows, columns))
        piece = self.files.read(name, part)
        if piece.shape == (len(rows), len(columns)):
            return piece
        return piece[np.ix_(rows - rows[0], columns - columns[0])]

    def _named_as_stored(self, tensors: list[Tensor]) -> list[Tensor]:
        """Returns the tensors with their names in the files. Raises UserError if they differ."""
        [prefix] = {tensor.name.split(".")[0] for tensor in tensors} - {"lm_head"}
        known = {tensor.name for tensor in tensors} | {"lm_head.weight"}  # also a tied head
        stored: dict[str, str] = {}
        for in_file in self.files.tensors:
            name = in_file if in_file.startswith(PREFIXES) else f"{prefix}.{in_file}"
            if name not in known and not name.endswith(NO_WEIGHTS):
                raise unknown_tensor(in_file, self.files.folder)
            if name in stored:
                raise UserError(
                    f"{self.files.folder} has both {stored[name]} and {in_file}, which are the "
                    "same parameter: save the model again with save_pretrained of transformers"
                )
            stored[name] = in_file
        tensors = [replace(each, name=stored.get(each.name, each.name)) for each in tensors]
        for tensor in tensors:
            self.files.check(tensor.name, tensor.shape)
        return tensors


def untied_head(place: Path | str) -> UserError:
    """Returns the error for files whose head contradicts their config."""
    return UserError(
        f"{place} has a head of its own, but its config.json ties the head to the embedding: use a "
        'copy of the folder with "tie_word_embeddings": false'
    )


def _flat(shape: tuple[int, ...], ranges: tuple[range, ...]) -> np.ndarray:
    """Returns the indexes of a block of an array, after the array is flattened."""
    return np.ravel_multi_index(np.ix_(*ranges), shape).ravel()


def export(
    config: TransformerConfig,
    specification: Specification,
    parameters: dict[str, Any],
    folder: Path,
    special_tokens: Mapping[str, Any] | None = None,
    shard_bytes: int = SHARD_BYTES,
) -> None:
    """Writes a folder that `transformers.AutoModelForCausalLM.from_pretrained` reads.

    `parameters` is the nested dict of the module, with blocks stacked over layers. They can be
    sharded over hosts: all processes then call this, and process 0 writes one tensor at a time.
    `special_tokens` are entries for `config.json`. Weights of more
    than `shard_bytes` are split over several files with an index. `config.json` is written last, so
    a folder without it is incomplete.

    Raises UserError if no family supports the config, or if the parameters do not fit it.
    """
    config = config.complete(specification)
    config.check(specification)
    family, description = write_config(config)
    description |= special_tokens or {}
    _check_parameters(parameters, config, specification)
    tensors = list(family.tensors(config, Settings(description, folder / "config.json")))
    leaves = [getattr(leaf, "kernel", leaf) for leaf in jax.tree.leaves(parameters)]
    leaves = [Layers.of(leaf).stack for leaf in leaves]
    is_shared = not all(getattr(leaf, "is_fully_addressable", True) for leaf in leaves)
    once: Callable[..., Any] = on_process_0 if is_shared else lambda action: action()
    types = {tensor.name: jax.ShapeDtypeStruct(tensor.shape, np.float32) for tensor in tensors}
    contents = (tensor.from_parameters(parameters) for tensor in tensors)
    write_files(folder / "model.safetensors", types, contents, shard_bytes, is_shared)
    once(lambda: (folder / "config.json").write_text(json.dumps(description, indent=2) + "\n"))


def _check_parameters(
    parameters: dict[str, Any], config: TransformerConfig, specification: Specification
) -> None:
    """Raises UserError if `parameters` do not have the names and shapes of `config`."""
    module = nnx.eval_shape(lambda: config.build(specification, nnx.Rngs(0)))
    expected, given = (
        {path: tuple(leaf.shape) for path, leaf in flatten_mapping(tree, sep=".").items()}
        for tree in (nnx.to_pure_dict(nnx.state(module, nnx.Param)), parameters)
    )
    for path in sorted(expected.keys() | given.keys()):
        if expected.get(path) != given.get(path):
            raise UserError(
                f"parameter {path} has shape {given.get(path, 'none')}, but the config requires "
                f"{expected.get(path, 'none')}: export with the config of the training run"
            )


CONFIG = "adapter_config.json"


def export_adapter(
    config: TransformerConfig,
    specification: Specification,
    module: nnx.Module,
    lora: LoRA,
    published: str,
    folder: Path,
) -> None:
    """Writes the adapter of `module`, which was added to the model `published`."""
    config = config.complete(specification)
    family, description = write_config(config)
    layers = {
        path: layer
        for path, layer in nnx.iter_graph(module)
        if isinstance(layer, AdaptedLinear | AdaptedLinearGeneral)
    }
    contents: dict[str, np.ndarray] = {}
    ranks: dict[str, int] = {}
    for tensor in family.tensors(config, Settings(description, folder / "config.json")):
        name = tensor.name.removesuffix(".weight")
        if tensor.rows and any(path[:-1] in layers for path in tensor.paths):
            down, up = _matrices(tensor, layers)
            contents[f"{name}.lora_A.weight"] = down
            contents[f"{name}.lora_B.weight"] = up
            # Without the prefix "model.layers.0." the name means this layer in all blocks.
            ranks[name.split(".", 3)[-1]] = len(down)
    larger = {name: rank for name, rank in ranks.items() if rank != lora.rank}
    settings = {
        "task_type": "CAUSAL_LM",
        "target_modules": sorted(ranks),
        "rank_pattern": larger,
        "alpha_pattern": {name: lora.alpha * rank / lora.rank for name, rank in larger.items()},
        "fan_in_fan_out": description["model_type"] == "gpt2",
    }
    write_adapter(folder, contents, lora, published, settings)


def write_adapter(
    folder: Path,
    tensors: Mapping[str, np.ndarray],
    lora: LoRA,
    published: str,
    settings: Mapping[str, object],
) -> None:
    """Writes the `tensors` of an adapter for the model `published`, with further `settings`."""
    from safetensors.numpy import save_file

    folder.mkdir(parents=True, exist_ok=True)
    contents = {f"base_model.model.{name}": tensor for name, tensor in tensors.items()}
    save_file(contents, folder / "adapter_model.safetensors", metadata={"format": "pt"})
    base, revision = name_and_revision(published)
    common = {
        "peft_type": "LORA",
        "base_model_name_or_path": base,
        "revision": revision,
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "inference_mode": True,
    }
    (folder / CONFIG).write_text(json.dumps({**common, **settings}, indent=2) + "\n")


def _matrices(tensor: Tensor, layers: dict[Any, Any]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the two matrices [rank, inputs] and [outputs, rank] that are added to `tensor`.

    If it contains several of our layers side by side, their ranks add up, and the second matrix has
    a block for each of them.
    """
    assert tensor.rows
    downs, ups = [], []
    for path, shape in zip(tensor.paths, tensor.shapes, strict=True):
        outputs = math.prod(shape) // tensor.rows
        if layer := layers.get(path[:-1]):
            down, up = jax.device_get((layer.lora_down[...], layer.lora_up[...]))
            downs.append(down[tensor.index].reshape(tensor.rows, -1))
            ups.append(up[tensor.index].reshape(-1, outputs))
        else:
            ups.append(np.zeros((0, outputs)))
    from scipy.linalg import block_diag  # would add 0.2 s to the start of every command

    down, up = np.concatenate(downs, axis=1), block_diag(*ups)
    return np.ascontiguousarray(down.T, np.float32), np.ascontiguousarray(up.T, np.float32)
