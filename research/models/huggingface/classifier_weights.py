"""The parameters of a classifier in the files of a pretrained one, in both directions."""

import json
import shutil
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from PIL import Image

from research.base.formats import Json
from research.errors import UserError
from research.models.classifiers import BertConfig, ImageClassifierConfig, ViTConfig
from research.models.further_layers import further_layers
from research.models.huggingface.classifiers import Classifier, read_classifier, read_preprocessing
from research.models.huggingface.config_json import library_config
from research.models.huggingface.tensors import (
    SHARD_BYTES,
    WeightFiles,
    check_unused,
    read_json,
    with_mean_rows,
    write_files,
)

EPSILON = 1e-5
"""Constant that PyTorch's BatchNorm adds to the variance."""

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The tensors of a BatchNorm beside its parameters."""

TO_FILE = {2: (1, 0), 4: (3, 2, 0, 1)}
"""Order of a kernel's axes in PyTorch, by their number."""

PROCESSOR = "preprocessor_config.json"

OLD_NAMES = {"LayerNorm.weight": "LayerNorm.gamma", "LayerNorm.bias": "LayerNorm.beta"}


class ClassifierWeights:
    """The weights in the folder of a classifier."""

    def __init__(self, folder: Path):
        """Raises UserError if the folder has no classifier, or damaged files."""
        self._classifier, self.files = _classifier_in(folder), WeightFiles(folder)

    @property
    def classes(self) -> int | None:
        """Number of outputs of the pretrained head (None: there is none)."""
        stored = self.files.tensors.get(f"{self._classifier.names['head']}.weight")
        return stored and stored.shape[0]

    def has(self, path: str) -> bool:
        """Returns whether the files have the parameter with this path."""
        return self._stored(_name_in_file(self._classifier, path)) in self.files.tensors

    def further_layers(self, paths: Iterable[str]) -> list[str]:
        """Returns the tensors of the layers that a model with these parameters would lose.
        Raises UserError if it would lose a part of a layer that it has."""
        shapes = {name: stored.shape for name, stored in self.files.tensors.items()}
        used = {self._stored(_name_in_file(self._classifier, path)) for path in paths}
        used &= shapes.keys()
        unused = sorted(name for name in shapes.keys() - used if not name.endswith(STATISTICS))
        check_unused(unused, used, self.files.folder)
        return further_layers(shapes, used, unused)

    def read(self, path: str, shape: tuple[int, ...]) -> np.ndarray:
        """Returns a parameter in float32. Raises UserError if the files have none of this shape."""
        layer, _, kind = path.rpartition(".")
        order = TO_FILE[len(shape)] if kind == "kernel" else tuple(range(len(shape)))
        name = _name_in_file(self._classifier, path)
        table = self.files.tensors.get(self._stored(name))
        if path == "embedding" and table and (added := shape[0] - table.shape[0]) > 0:
            return with_mean_rows(self._read(name, (table.shape[0], shape[1])), added)
        stored = self._read(name, tuple(shape[axis] for axis in order))
        value = stored.transpose(np.argsort(order).tolist())
        norm = self._classifier.names.get(f"{layer.removesuffix('.convolution')}.statistics")
        if norm is None or kind == "scale":
            return value
        scale, mean, variance = (
            self._read(f"{norm}.{part}", shape[-1:])
            for part in ("weight", "running_mean", "running_var")
        )
        deviation = np.sqrt(variance + np.float32(EPSILON))
        return value / deviation if kind == "kernel" else value - scale * mean / deviation

    def _read(self, name: str, shape: tuple[int, ...]) -> np.ndarray:
        self.files.check(self._stored(name), shape)
        return self.files.read(self._stored(name)).astype(np.float32)

    def _stored(self, name: str) -> str:
        """Returns the name of a tensor in these files. Those of a bare model have no prefix."""
        old = name
        for new_ending, old_ending in OLD_NAMES.items():
            old = old.replace(new_ending, old_ending)
        forms = [name, old]
        if name.startswith(("resnet.", "vit.", "bert.", "roberta.", "distilbert.")):
            forms += [form.partition(".")[2] for form in forms]
        return next((form for form in forms if form in self.files.tensors), name)


class Outputs(NamedTuple):
    """The meaning of a classifier's outputs."""

    labels: Sequence[str]
    problem_type: str | None = None
    """Name in `transformers`, from which a pipeline chooses softmax, sigmoid or neither."""
    scale: tuple[np.ndarray, np.ndarray] | None = None
    """Means and deviations of the targets, if the head has learned standardized ones."""

    def settings(self) -> Json:
        """Returns the entries of `config.json`."""
        return {
            "id2label": dict(enumerate(self.labels)),
            "label2id": {label: number for number, label in enumerate(self.labels)},
            "problem_type": self.problem_type,
        }

    def in_units(self, tensors: Mapping[str, Any], head: str) -> dict[str, np.ndarray]:
        """Returns the tensors of the layer `head` that must change to predict in the targets' own
        units. Raises UserError if the layer cannot."""
        if self.scale is None:
            return {}
        if f"{head}.bias" not in tensors:
            raise UserError(
                "the head of this family has no bias for the mean of the targets, so "
                "`transformers` cannot predict them: export the whole model with --format jax"
            )
        means, deviations = self.scale
        return {
            f"{head}.weight": np.asarray(tensors[f"{head}.weight"]) * deviations[:, None],
            f"{head}.bias": np.asarray(tensors[f"{head}.bias"]) * deviations + means,
        }


def export_classifier(
    config: Any, parameters: Any, outputs: Outputs, source: Path, folder: Path
) -> None:
    """Writes a fine-tuned classifier in the format of the pretrained model in `source`."""
    classifier = _classifier_in(source)
    tensors: dict[str, np.ndarray] = {}
    for keys, value in jax.tree.leaves_with_path(parameters):
        path = path_of(keys)
        layer, _, kind = path.rpartition(".")
        value = np.asarray(value, np.float32)
        if path == "positions" and isinstance(config, ViTConfig):  # a pipeline interpolates none
            patches = config.patch_positions(value).reshape(1, -1, config.width)
            value = np.concatenate([value[:, :1], patches], axis=1)
        value = value.transpose(TO_FILE[value.ndim]) if kind == "kernel" else value
        tensors[_name_in_file(classifier, path)] = value
        if norm := classifier.names.get(f"{layer}.statistics"):  # the parameters contain them
            tensors[f"{norm}.running_mean"] = np.zeros_like(value)
            tensors[f"{norm}.running_var"] = np.full_like(value, 1 - EPSILON)
    tensors |= outputs.in_units(tensors, classifier.names["head"])
    description = read_json(source / "config.json")
    if isinstance(config, ViTConfig):
        description["image_size"] = config.size
    if isinstance(config, BertConfig):
        description |= {"vocab_size": config.vocabulary_size, "type_vocab_size": config.segments}
    if classifier.architecture is None:
        classes = {"num_classes": len(outputs.labels), "label_names": list(outputs.labels)}
        pixels = description.get("pretrained_cfg", {}) | {
            "input_size": [3, config.size, config.size],
            "crop_pct": config.crop or 1.0,
            "crop_mode": "squash" if config.crop is None else "center",
            "interpolation": config.interpolation,
            "mean": config.mean,
            "std": config.deviation,
        }
        description |= classes | {"pretrained_cfg": pixels | classes}
    else:
        settings = library_config(description)  # without the names of code and of kernels
        settings.update({"architectures": [classifier.architecture], "dtype": "float32"})
        settings.update(outputs.settings())
        description = json.loads(settings.to_json_string())
    write_files(folder / "model.safetensors", tensors, iter(tensors.values()), SHARD_BYTES, False)
    if isinstance(config, ImageClassifierConfig) and classifier.architecture:
        export_processor(config, source, folder)
    (folder / "config.json").write_text(json.dumps(description, indent=2) + "\n")


def path_of(keys: Sequence[Any]) -> str:
    """Returns the path of a parameter, such as `layers.0.mlp.up.kernel`, for its keys in a tree."""
    return ".".join(str(key.key) for key in keys)


def export_processor(config: ImageClassifierConfig, source: Path, folder: Path) -> None:
    """Writes an image processor that does what `config` says, if possible that in `source`."""
    from transformers import BitImageProcessorPil

    with suppress(UserError):
        if read_preprocessing(source).items() <= vars(config).items():
            shutil.copyfile(source / PROCESSOR, folder / PROCESSOR)
            return
    square = {"height": config.size, "width": config.size}
    processor = BitImageProcessorPil(
        size=square if config.crop is None else {"shortest_edge": int(config.size / config.crop)},
        crop_size=square,
        resample=Image.Resampling[config.interpolation.upper()],
        image_mean=np.broadcast_to(config.mean, 3).tolist(),
        image_std=np.broadcast_to(config.deviation, 3).tolist(),
    )
    processor.save_pretrained(folder)


def _classifier_in(folder: Path) -> Classifier:
    if (classifier := read_classifier(folder)) is None:
        raise UserError(f"{folder} holds no classifier: use --model hf:{folder}")
    return classifier


def _name_in_file(classifier: Classifier, path: str) -> str:
    if path in classifier.names:
        return classifier.names[path]
    layer, _, kind = path.rpartition(".")
    return f"{classifier.names.get(layer, layer)}.{'bias' if kind == 'bias' else 'weight'}"
