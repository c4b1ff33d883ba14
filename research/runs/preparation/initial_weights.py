"""Fits given weights to a model by their paths. Those of Hugging Face are renamed first."""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import jax
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from research.algorithms import Functions
from research.base import Tree
from research.base.plain_text import listed
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log
from research.learner.state import as_weights
from research.models import huggingface
from research.models.classifiers import ClassifierConfig
from research.models.huggingface.classifier_weights import ClassifierWeights, path_of
from research.models.huggingface.transformer_weights import TransformerWeights
from research.models.wrapping.lora import ADAPTER_MATRICES
from research.parallel.layer_stacks.rows import PADDING, LayerOrder
from research.parallel.layer_stacks.stored_parameters import possible_stacks
from research.run_folder.storage.translation import (
    Translation,
    Weights,
    as_key,
    as_numbers,
    by_path,
    shapes_of,
    stored_layers,
)
from research.runs.preparation.pretrained import is_hugging_face, weights_in_files

COLLECTIONS = ("params", "parameters", "batch_stats", "buffers")
"""First parts of paths that say what kind of array follows."""


def _renamed(stored: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Returns the stored path for each of the `wanted` ones that has any.

    If no paths are equal, the model may be a part of the stored tree, or the other way around.
    """

    def plain(name: str) -> str:
        parts = name.replace("/", ".").removesuffix(".value").split(".")
        return ".".join([*(part for part in parts[:-1] if part not in COLLECTIONS), parts[-1]])

    def beginnings(names: Iterable[str]) -> list[str]:
        found = {".".join(n.split(".")[:-1][:depth]) + "." for n in names for depth in (1, 2, 3)}
        return sorted(found, key=lambda text: (text.count("."), len(text), text))

    there, here = {plain(n): n for n in stored}, {plain(n): n for n in wanted}
    if pairs := {name: there[key] for key, name in here.items() if key in there}:
        return pairs | {name: name for name in wanted if name in stored}
    choices = [
        {name: there[start + key] for key, name in here.items() if start + key in there}
        for start in beginnings(there)
    ]
    choices += [
        {here[start + key]: name for key, name in there.items()}
        for start in beginnings(here)
        if all(start + key in here for key in there)
    ]
    return max(choices, key=len, default={})


def _under_names(
    weights: Weights, names: Mapping[str, str], buffers: Mapping[str, jax.ShapeDtypeStruct]
) -> Weights:
    """Returns some of the `weights` as those of a module. `names` has the stored path of each."""
    shapes = {name: weights.shapes[there] for name, there in names.items()}
    for name, like in buffers.items():  # files store random keys as numbers
        if shapes.get(name) == as_numbers(like).shape:
            shapes[name] = like.shape

    def read(wanted: dict[str, jax.ShapeDtypeStruct]) -> dict[str, jax.Array]:
        likes = {names[name]: like for name, like in wanted.items()}
        likes |= {n: as_numbers(x) for n, x in likes.items() if x.shape != weights.shapes[n]}
        arrays = weights.read(likes)
        return {name: as_key(like, arrays[names[name]]) for name, like in wanted.items()}

    # Only the state of synchronous training has orders, and its stacks are below `parameters`.
    in_state = {f"parameters.{name}": order for name, order in weights.orders.items()}
    orders = {name: in_state[there] for name, there in names.items() if there in in_state}
    return Weights(shapes, read, orders, is_module=True)


class Fit:
    """Which arrays of a model come from given weights, and which ones start new."""

    def __init__(self, experiment: Experiment, learner: Any, weights: Weights):
        """Raises UserError, with each path and both shapes, if the weights do not fit."""
        self._learner = learner
        place, state = experiment.run.initialize_from, learner.abstract_state
        buffers, frozen = map(
            shapes_of, (state.buffers, nnx.to_pure_dict(learner.structure.frozen))
        )
        shapes = shapes_of(learner.own_shapes) | frozen | buffers
        model, layers = learner.stored_weights(), experiment.run.new_layers
        # A checkpoint has the layers as its run has stored them, maybe in stacks.
        stacks = possible_stacks([path for p in model.values() for path in p.paths], weights.shapes)
        names = _renamed(weights.shapes, [*shapes, *stacks])
        self._given = _under_names(weights, names, by_path(state.buffers))
        places = stored_layers(self._given, model)
        pairs = {name: names[places[name].array] for name in shapes if name in places}
        for layer in layers:
            if not any(f".{layer}." in f".{name}." for name in shapes):
                raise UserError(f"--run.new-layers {layer} is no part of {_listed(shapes)}")
        pairs = {n: s for n, s in pairs.items() if not any(f".{x}." in f".{n}." for x in layers)}
        stored = {name: places[name].shape for name in pairs}
        others = [name for name in pairs if stored[name] != shapes[name]]
        misfits = [name for name in others if name not in buffers]  # constants follow the model
        outputs = (learner.specification.outputs,)
        is_head = len({name.rpartition(".")[0] for name in misfits}) == 1 and all(
            shapes[name] == stored[name][:-1] + outputs for name in misfits
        )
        if misfits and not is_head:
            both = misfit_shapes(stored, shapes, misfits)
            raise UserError(
                f"the weights of {place} do not fit this model: {both}; use the same --model, or "
                "name the layers that start new in --run.new-layers"
            )
        self.loaded = {name: there for name, there in pairs.items() if name not in others}
        self.new = [name for name in shapes if name not in self.loaded]
        self.left_out = sorted(weights.shapes.keys() - self.loaded.values())
        if all(name.endswith("bias") or name in buffers for name in self.loaded):
            raise UserError(
                f"{place} has no weights of this model: it has {_listed(weights.shapes)}, and the "
                f"model has {_listed(shapes)}; give both the same paths"
            )
        if any(name.endswith(ADAPTER_MATRICES) for name in self.left_out):
            raise UserError(f"{place} has adapters that this model lacks: start from their run")
        if stuck := [name for name in self.new if name in frozen]:
            raise UserError(
                f"{_listed(stuck)} would start new, and stay frozen: add --adapter.trained "
                f"{' '.join(dict.fromkeys(name.rpartition('.')[0] or name for name in stuck))}"
            )

    def read(self, abstract: Tree) -> dict[Any, jax.Array]:
        """Returns those arrays of `abstract`, a part of the state, that are loaded, by path."""
        learner, initial = self._learner, None
        translation = Translation(self._given, abstract, learner.stored_weights, {*self.new})
        targets = {move.target for moves in translation.moves.values() for move in moves}
        if mixed := targets.intersection(translation.misfits):  # stacks with some new layers
            shardings = {n: like.sharding for n, like in by_path(abstract).items() if n in mixed}
            initial = jax.jit(
                lambda: {n: w for n, w in by_path(learner.start()[0]).items() if n in mixed},
                out_shardings=shardings,
            )()
        arrays = flatten_mapping(translation.read(initial=initial))
        return {path: array for path, array in arrays.items() if array is not None}


def misfit_shapes(there: Mapping[str, Any], here: Mapping[str, Any], names: Iterable[str]) -> str:
    """Returns each of these paths with its two shapes."""
    return ", ".join(
        f"{name} is {there.get(name, 'missing')} there and {here.get(name, 'missing')} here"
        for name in names
    )


def _listed(names: Collection[str], limit: int = 8) -> str:
    return listed([*names], limit) or "nothing"


def _report(loaded: Collection[str], left_out: Collection[str], new: Collection[str]) -> None:
    for title, names in (("loaded", loaded), ("left out", left_out), ("new", new)):
        log(f"{title:<10}  {_listed(names, 4 if title == 'loaded' else 12)}")


def initial_weights(experiment: Experiment, learner: Any, weights: Weights | None = None) -> Any:
    """Returns the given parameters and buffers for `Learner.start` (None: there are none), and
    prints which ones they are. `weights` are those of `--run.initialize-from`, if they are open."""
    if (place := experiment.run.initialize_from) is None:
        return None
    state = learner.abstract_state
    if is_hugging_face(place):
        _report(*_hugging_face_paths(experiment, learner))
        trained = without_adapters(state.parameters)
        return _from_hugging_face(experiment, learner, trained) if trained else None
    fit = Fit(experiment, learner, weights or weights_in_files(experiment))
    _report(fit.loaded, fit.left_out, fit.new)
    return as_weights(fit.read(state.parameters) | fit.read(state.buffers)) or None


def frozen_weights(experiment: Experiment, learner: Any, weights: Weights | None = None) -> Any:
    """Returns the given weights below the adapter of `experiment`."""
    if is_hugging_face(experiment.run.initialize_from):
        return _from_hugging_face(experiment, learner, learner.frozen.abstract)
    fit = Fit(experiment, learner, weights or weights_in_files(experiment))
    return unflatten_mapping(fit.read(learner.frozen.abstract))


# Hugging Face -------------------------------------------------------------------------------------


def _from_hugging_face(experiment: Experiment, learner: Any, abstract: Tree) -> Tree:
    place = experiment.run.initialize_from or ""
    if isinstance(experiment.model, ClassifierConfig):
        return _classifier_weights(place, experiment.model, learner, abstract)
    is_whole = experiment.adapter is None or (
        abstract is learner.frozen.abstract and not experiment.adapter.trained
    )
    return pretrained_weights(place, learner, abstract, is_part=not is_whole)


def _hugging_face_paths(experiment: Experiment, learner: Any) -> list[list[str]]:
    """Returns the paths that are loaded, left out and new."""
    if experiment.run.new_layers:
        raise UserError(
            "--run.new-layers does not apply to a Hugging Face model: leave it out, and replace "
            "the head of a classifier with --model.new-head True"
        )
    names = [*by_path(learner.frozen.abstract), *by_path(learner.abstract_state.parameters)]
    new, left_out = [name for name in names if name.endswith(ADAPTER_MATRICES)], []
    if isinstance(model := experiment.model, ClassifierConfig):
        weights = ClassifierWeights(huggingface.find_model(experiment.run.initialize_from or ""))
        new += [n for n in names if n.startswith("pooler.") and n not in new and not weights.has(n)]
        if weights.classes != learner.specification.outputs or model.new_head:
            new += [name for name in names if name.startswith("head.") and name not in new]
            left_out = [f"the head for {weights.classes} classes"] if weights.classes else []
    return [[name for name in names if name not in new], left_out, new]


def _classifier_weights(place: str, model: ClassifierConfig, learner: Any, abstract: Any) -> Any:
    """Returns the parameters of `abstract`. New layers begin the same in every run."""
    weights = ClassifierWeights(huggingface.find_model(place))
    classes = learner.specification.outputs
    keeps_head = weights.classes == classes and not model.new_head

    def placed(keys: Any, like: jax.ShapeDtypeStruct) -> jax.Array:
        path = path_of(keys)
        if path == "head.kernel" and keeps_head:
            log(f"keeping the head for {classes} classes; --model.new-head True replaces it")
        if path.startswith("pooler.") and not weights.has(path):
            deviation = 0.02 if path.endswith("kernel") else 0.0
            value = np.random.RandomState(0).normal(0, deviation, like.shape)
        elif path.startswith("head.") and not keeps_head:
            value = np.zeros(like.shape)
        else:
            value = weights.read(path, like.shape)
        value = value.astype(like.dtype)
        return jax.make_array_from_callback(like.shape, like.sharding, lambda index: value[index])

    return jax.tree.map_with_path(placed, abstract)


def without_adapters(tree: dict[Any, Any]) -> dict[Any, Any]:
    """Returns parameters without the matrices of LoRA, and without empty dicts."""
    nodes = {
        key: without_adapters(node) if isinstance(node, dict) else node
        for key, node in tree.items()
        if key not in ADAPTER_MATRICES
    }
    return {key: node for key, node in nodes.items() if not isinstance(node, dict) or node}


def pretrained_weights(
    place: str, functions: Functions, abstract: Any, is_part: bool = False
) -> Any:
    """Returns the weights of the pretrained transformer at `place`, a folder or a name on the Hub.

    They have the shapes, types and shardings of `abstract`, which has all parameters of the model
    unless it `is_part`. Raises UserError if they have another form.
    """
    weights = TransformerWeights(huggingface.find_model(place))
    learner: Any = getattr(functions, "single", functions)
    check_form(place, weights, learner, abstract, is_part)
    orders = getattr(learner, "orders", {})

    def placed(path: Any, like: jax.ShapeDtypeStruct) -> jax.Array:
        name = tuple(key.key for key in path)
        shards: dict[tuple[range, ...], np.ndarray] = {}  # several devices can hold the same one

        def shard(index: Any) -> np.ndarray:
            ranges = tuple(range(size)[part] for size, part in zip(like.shape, index, strict=True))
            if ranges not in shards:
                shards[ranges] = _read_shard(
                    weights, name, like, ranges, orders.get(".".join(name), ())
                )
            return shards[ranges]

        return jax.make_array_from_callback(like.shape, like.sharding, shard).block_until_ready()

    return jax.tree.map_with_path(placed, abstract)


def _read_shard(
    weights: TransformerWeights,
    name: tuple[str, ...],
    like: Any,
    ranges: tuple[range, ...],
    order: LayerOrder,
) -> np.ndarray:
    """Returns a part of the parameter `like`, whose layers may be divided into pipeline rounds."""
    shard = _aligned_zeros([*map(len, ranges)], like.dtype)
    if (shape := weights.shapes.get(name)) is None:
        return shard
    if like.shape == shape and not order:
        weights.read_into(shard, name, ranges)
        return shard
    leading = like.ndim - len(shape) + 1  # [rounds, layers per round]
    layers = np.ravel_multi_index(np.ix_(*ranges[:leading]), like.shape[:leading]).ravel()
    stacked = shard.reshape(len(layers), *shard.shape[leading:])
    for row, layer in enumerate(np.take(order, layers) if order else layers):
        if layer != PADDING:
            weights.read_into(stacked[row : row + 1], name, ([layer], *ranges[leading:]))
    return shard


def _aligned_zeros(shape: list[int], dtype: np.dtype) -> np.ndarray:
    """Returns zeros at an address that divides by 64. A CPU device uses them without a copy."""
    size = math.prod(shape) * dtype.itemsize
    memory = np.zeros(size + 64, np.uint8)
    return memory[-memory.ctypes.data % 64 :][:size].view(dtype).reshape(shape)


def check_form(
    place: str, weights: TransformerWeights, learner: Any, abstract: Any, is_part: bool
) -> None:
    """Raises UserError if the parameters in the files differ from those of `abstract`."""
    tree = unflatten_mapping(
        {name: jax.ShapeDtypeStruct(shape, np.float32) for name, shape in weights.shapes.items()}
    )
    there = shapes_of(jax.eval_shape(lambda x: learner.to_pipeline_layout(x), tree))
    here = shapes_of(abstract)
    others = [n for n in sorted(here if is_part else there | here) if there.get(n) != here.get(n)]
    if misfits := [n for n in others if n in there or not weights.may_lack(tuple(n.split(".")))]:
        raise UserError(
            f"{place} holds another model: {misfit_shapes(there, here, misfits)}; use --model "
            f"hf:{place}"
        )
