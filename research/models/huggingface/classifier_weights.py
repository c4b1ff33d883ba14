"""The parameters of a classifier in the files of a pretrained one, in both directions."""

import json
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from PIL import Image

from research.base.file_status import exists
from research.base.formats import Json
from research.errors import UserError
from research.models.classifiers import ImageClassifierConfig
from research.models.further_layers import further_layers
from research.models.huggingface.classifiers import Classifier, read_classifier
from research.models.huggingface.tensors import SHARD_BYTES, WeightFiles, read_json, write_files

EPSILON = 1e-5
"""Constant that PyTorch's BatchNorm adds to the variance."""

TO_FILE = {2: (1, 0), 4: (3, 2, 0, 1)}
"""Order of a kernel's axes in PyTorch, by their number."""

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
        """Returns the tensors of the layers that a model with these parameters would lose."""
        shapes = {name: stored.shape for name, stored in self.files.tensors.items()}
        used = {self._stored(_name_in_file(self._classifier, path)) for path in paths}
        return further_layers(shapes, used & shapes.keys(), sorted(shapes.keys() - used))

    def read(self, path: str, shape: tuple[int, ...]) -> np.ndarray:
        """Returns a parameter in float32. Raises UserError if the files have none of this shape."""
        layer, _, kind = path.rpartition(".")
        order = TO_FILE[len(shape)] if kind == "kernel" else tuple(range(len(shape)))
        name = _name_in_file(self._classifier, path)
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


def export_classifier(
    config: Any, parameters: Any, labels: Sequence[str], source: Path, folder: Path
) -> None:
    """Writes a fine-tuned classifier in the format of the pretrained model in `source`.

    `labels` are the names of its outputs.
    """
    classifier = _classifier_in(source)
    tensors: dict[str, np.ndarray] = {}
    for keys, value in jax.tree.leaves_with_path(parameters):
        path = path_of(keys)
        layer, _, kind = path.rpartition(".")
        value = np.asarray(value, np.float32)
        value = value.transpose(TO_FILE[value.ndim]) if kind == "kernel" else value
        tensors[_name_in_file(classifier, path)] = value
        if norm := classifier.names.get(f"{layer}.statistics"):  # the parameters contain them
            tensors[f"{norm}.running_mean"] = np.zeros_like(value)
            tensors[f"{norm}.running_var"] = np.full_like(value, 1 - EPSILON)
    description = read_json(source / "config.json")
    if classifier.architecture is None:
        classes = {"num_classes": len(labels), "label_names": list(labels)}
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
        for stale in ("torch_dtype", "problem_type", "num_labels", "_num_labels"):
            description.pop(stale, None)
        description |= {
            "architectures": [classifier.architecture],
            "id2label": dict(enumerate(labels)),
            "label2id": {label: number for number, label in enumerate(labels)},
            "dtype": "float32",
        }
    write_files(folder / "model.safetensors", tensors, iter(tensors.values()), SHARD_BYTES, False)
    export_preprocessing(config, source, folder)
    (folder / "config.json").write_text(json.dumps(description, indent=2) + "\n")


def path_of(keys: Sequence[Any]) -> str:
    """Returns the path of a parameter, such as `layers.0.mlp.up.kernel`, for its keys in a tree."""
    return ".".join(str(key.key) for key in keys)


def export_preprocessing(config: object, source: Path, folder: Path) -> None:
    """Writes the tokenizer or the preprocessing of the classifier in `source`."""
    if not isinstance(config, ImageClassifierConfig):
        # The class of the tokenizer decides which inputs `transformers` makes.
        for pattern in ("token*.json", "special_tokens_map.json", "vocab.*", "merges.txt"):
            for file in source.glob(pattern):
                shutil.copyfile(file, folder / file.name)
    elif exists(path := source / "preprocessor_config.json"):
        pixels = _with_settings(read_json(path), config)
        (folder / path.name).write_text(json.dumps(pixels, indent=2) + "\n")


def _with_settings(pixels: Json, config: ImageClassifierConfig) -> Json:
    """Returns a `preprocessor_config.json` that prepares images as `config` does."""
    pixels = pixels | {
        "resample": Image.Resampling[config.interpolation.upper()].value,
        "do_normalize": True,
        "image_mean": config.mean,
        "image_std": config.deviation,
    }
    sizes = {"size": config.size}
    if "crop_pct" in pixels:  # that of ResNets
        pixels["crop_pct"] = config.crop or 1.0
    elif pixels.get("do_center_crop") and config.crop is None:
        pixels |= {"do_center_crop": False, "size": {"height": config.size, "width": config.size}}
    if pixels.get("do_center_crop"):
        sizes = {"size": int(config.size / (config.crop or 1.0)), "crop_size": config.size}
    for name, size in sizes.items():
        stated = pixels.get(name)
        pixels[name] = dict.fromkeys(stated, size) if isinstance(stated, dict) else size
    return pixels


def _classifier_in(folder: Path) -> Classifier:
    if (classifier := read_classifier(folder)) is None:
        raise UserError(f"{folder} holds no classifier: use --model hf:{folder}")
    return classifier


def _name_in_file(classifier: Classifier, path: str) -> str:
    if path in classifier.names:
        return classifier.names[path]
    layer, _, kind = path.rpartition(".")
    return f"{classifier.names.get(layer, layer)}.{'bias' if kind == 'bias' else 'weight'}"
