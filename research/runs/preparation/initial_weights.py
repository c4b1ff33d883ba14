"""Gives a model the weights of `--run.initialize-from`.

Weights from a run, an Orbax tree or safetensors are matched by their paths, in three steps:

1. `match_paths` finds the stored path of each array of the model.
2. The layers in `--run.new-layers` drop out, and so does a head for another number of classes.
3. All other arrays must have their stored shapes. A new run refuses parameters without a match.

`Fit.read` then reads the matches with `Translation`, which copies whole arrays or whole layers of a
stack, and never changes their shapes.

A ported family has other names and layouts on the Hub, which `research.models.huggingface`
translates. A converted model keeps the names, so it takes the steps above.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from research.base import Tree
from research.base.plain_text import listed
from research.base.risks import refuse_unless_accepted
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import log
from research.models import huggingface
from research.models.classifiers import ClassifierConfig
from research.models.further_layers import further_layers
from research.models.huggingface.classifier_weights import ClassifierWeights, path_of
from research.models.huggingface.tensors import check_folder
from research.models.huggingface.transformer_weights import TransformerWeights
from research.models.wrapping.lora import ADAPTER_MATRICES
from research.parallel.layer_stacks.rows import PADDING, LayerOrder
from research.parallel.layer_stacks.stored_parameters import possible_stacks
from research.pytorch.hub.configs import ConvertedConfig
from research.recipe import RunStep
from research.recipe.model import as_weights
from research.run_folder.storage.arrays.translation import (
    Shape,
    Translation,
    Weights,
    as_key,
    as_numbers,
    by_path,
    shapes_of,
    stored_layers,
)
from research.runs.preparation.pretrained import is_hugging_face, starts_from_port, weights_in_files

COLLECTIONS = ("params", "parameters", "batch_stats", "buffers")
"""Parts of a path, at any depth, that only say what kind of array follows."""


def match_paths(stored: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Returns the stored path for each of the `wanted` ones that has any.

    Paths match if they are spelled alike, as `params/dense/kernel/value` and `dense.kernel` are. If
    none do, one tree may be a part of the other, and the prefix with the most matches wins:

        stored `encoder.dense.kernel`, wanted `dense.kernel`    the model is a part of the weights
        stored `dense.kernel`, wanted `body.dense.kernel`       all weights are a part of the model
    """
    stored_by_key = {_plain(path): path for path in stored}
    wanted_by_key = {_plain(path): path for path in wanted}

    def below_stored(prefix: str) -> dict[str, str]:
        keys = [key for key in wanted_by_key if prefix + key in stored_by_key]
        return {wanted_by_key[key]: stored_by_key[prefix + key] for key in keys}

    def below_wanted(prefix: str) -> dict[str, str]:
        if any(prefix + key not in wanted_by_key for key in stored_by_key):
            return {}
        return {wanted_by_key[prefix + key]: path for key, path in stored_by_key.items()}

    if matches := below_stored(""):
        # Two paths can be spelled alike. An equal one then comes first.
        return matches | {path: path for path in wanted if path in stored}
    candidates = [below_stored(prefix) for prefix in _prefixes(stored_by_key)]
    candidates += [below_wanted(prefix) for prefix in _prefixes(wanted_by_key)]
    return max(candidates, key=len, default={})


def _plain(path: str) -> str:
    """Returns `dense.kernel` for `params/dense/kernel/value`, as Flax may store that array."""
    *layers, name = path.replace("/", ".").removesuffix(".value").split(".")
    return ".".join([*(layer for layer in layers if layer not in COLLECTIONS), name])


def _prefixes(paths: Iterable[str]) -> list[str]:
    """Returns the first one to three layers of all `paths`, the shortest first: `a.` and `a.b.`
    for `a.b.kernel`."""
    prefixes: set[str] = set()
    for path in paths:
        layers = path.split(".")[:-1]
        prefixes.update(".".join(layers[:depth]) + "." for depth in (1, 2, 3))
    return sorted(prefixes, key=lambda prefix: (prefix.count("."), len(prefix), prefix))


def is_below(path: str, layer: str) -> bool:
    """Returns whether `path` has the name of a `layer`: `body.head.kernel` has `head` and
    `body.head`, but not `ead`."""
    return f".{layer}." in f".{path}."


def _layer_of(path: str) -> str:
    return path.rpartition(".")[0]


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


class Match(NamedTuple):
    """The stored array for an array of the model."""

    stored_path: str
    shape: Shape
    """The shape that it has there. For a layer in a stack, it is that of one layer."""


class Fit:
    """Which arrays of a model come from given weights, and which ones start new."""

    def __init__(self, experiment: Experiment, single: RunStep, weights: Weights):
        """Raises UserError, with each path and both shapes, if the weights do not fit."""
        self._single = single
        self._place = experiment.run.initialize_from
        self._buffers = shapes_of(single.abstract_state.buffers)
        self._frozen = shapes_of(nnx.to_pure_dict(single.built.structure.frozen))
        self._shapes = shapes_of(single.built.own_shapes) | self._frozen | self._buffers

        self._given, matches = self._match(weights)
        # Most models on the Hub have no head for these classes.
        head = (
            getattr(single.built.shapes, "new_layers", ()) if is_hugging_face(self._place) else ()
        )
        self._unexpected = [
            path
            for path in self._shapes
            if path not in matches
            and path not in self._buffers
            and not path.endswith(ADAPTER_MATRICES)
            and not any(is_below(path, layer) for layer in (*experiment.run.new_layers, *head))
        ]
        matches = self._without_new_layers(matches, experiment.run.new_layers)
        self.loaded = self._with_same_shapes(matches)
        """The stored path of each array that is loaded."""
        self.new = [path for path in self._shapes if path not in self.loaded]
        self.left_out = sorted(weights.shapes.keys() - self.loaded.values())
        self._check_result(weights)
        # The model may be one part of the weights, such as `member_0` of an ensemble.
        path, there = map(_plain, next(iter(self.loaded.items())))
        part = there.removesuffix(path) if there.endswith(path) else ""
        unused = [name for name in self.left_out if _plain(name).startswith(part)]
        self.further = further_layers(weights.shapes, self.loaded.values(), unused)

    def _match(self, weights: Weights) -> tuple[Weights, dict[str, Match]]:
        """Returns the `weights` under the model's paths, and the match of each array with one."""
        parameters = self._single.stored_weights()
        # A checkpoint has the layers as its run has stored them, maybe in stacks.
        paths = [path for parameter in parameters.values() for path in parameter.paths]
        stacks = possible_stacks(paths, weights.shapes)
        stored_paths = match_paths(weights.shapes, [*self._shapes, *stacks])
        given = _under_names(weights, stored_paths, by_path(self._single.abstract_state.buffers))
        layers = stored_layers(given, parameters)
        matches = {
            path: Match(stored_paths[layers[path].array], layers[path].shape)
            for path in self._shapes
            if path in layers
        }
        return given, matches

    def _without_new_layers(
        self, matches: dict[str, Match], new_layers: Collection[str]
    ) -> dict[str, Match]:
        for layer in new_layers:
            if not any(is_below(path, layer) for path in self._shapes):
                raise UserError(f"--run.new-layers {layer} is no part of {_listed(self._shapes)}")
        return {
            path: match
            for path, match in matches.items()
            if not any(is_below(path, layer) for layer in new_layers)
        }

    def _with_same_shapes(self, matches: dict[str, Match]) -> dict[str, str]:
        """Returns the stored paths of the arrays that keep their shape. Only buffers, such as a
        table of positions, and a head may change it."""
        stored = {path: match.shape for path, match in matches.items()}
        changed = [path for path in matches if stored[path] != self._shapes[path]]
        misfits = [path for path in changed if path not in self._buffers]
        if misfits and not self._is_head(misfits, stored):
            both = misfit_shapes(stored, self._shapes, misfits)
            raise UserError(
                f"the weights of {self._place} do not fit this model: {both}; use the same "
                "--model, or name the layers that start new in --run.new-layers"
            )
        return {path: match.stored_path for path, match in matches.items() if path not in changed}

    def _is_head(self, paths: list[str], stored: Mapping[str, Shape]) -> bool:
        """Returns whether some arrays are one layer, and differ only in the number of outputs.

        For 3 classes, that is true of `out.kernel` and `out.bias` with the `stored` shapes (64, 10)
        and (10,), if the model has (64, 3) and (3,).
        """
        outputs = self._single.built.specification.outputs
        is_one_layer = len({_layer_of(path) for path in paths}) == 1
        return is_one_layer and all(self._shapes[p] == (*stored[p][:-1], outputs) for p in paths)

    def _check_result(self, weights: Weights) -> None:
        """Raises UserError if the model would not train from the weights as the user expects."""
        # Unrelated models often share a `bias` or the statistics of a norm.
        if all(path.endswith("bias") or path in self._buffers for path in self.loaded):
            raise UserError(
                f"{self._place} has no weights of this model: it has {_listed(weights.shapes)}, "
                f"and the model has {_listed(self._shapes)}; give both the same paths"
            )
        if any(path.endswith(ADAPTER_MATRICES) for path in self.left_out):
            raise UserError(
                f"{self._place} has adapters that this model lacks: start from their run"
            )
        if stuck := [path for path in self.new if path in self._frozen]:
            layers = dict.fromkeys(_layer_of(path) or path for path in stuck)
            raise UserError(
                f"{_listed(stuck)} would start new, and stay frozen: add --adapter.trained "
                f"{' '.join(layers)}"
            )

    def check_new_layers(self) -> None:
        """Raises UserError for parameters that the weights lack, unless the user has named them."""
        if not self._unexpected:
            return
        layers = dict.fromkeys(_layer_of(path) or path for path in self._unexpected)
        raise UserError(
            f"{self._place} lacks {_listed(self._unexpected)}, and of its arrays the model lacks "
            f"{_listed(self.left_out)}: give both the same paths, or name the layers that start "
            f"new, as in --run.new-layers {' '.join([*layers][:4])}"
        )

    def read(self, abstract: Tree) -> dict[Any, jax.Array]:
        """Returns those arrays of `abstract`, a part of the state, that are loaded, by path."""
        single = self._single
        translation = Translation(self._given, abstract, single.stored_weights, {*self.new})
        # A stack can have loaded and new layers. The new ones keep their random start.
        targets = {move.target for moves in translation.moves.values() for move in moves}
        mixed_stacks = targets.intersection(translation.misfits)
        initial = self._random_start(mixed_stacks, abstract) if mixed_stacks else None
        arrays = flatten_mapping(translation.read(initial=initial))
        return {path: array for path, array in arrays.items() if array is not None}

    def _random_start(self, paths: set[str], abstract: Tree) -> dict[str, jax.Array]:
        """Returns the initial values of the parameters with these `paths`, and creates no other."""

        def chosen() -> dict[str, jax.Array]:
            parameters = by_path(self._single.start()[0])
            return {path: array for path, array in parameters.items() if path in paths}

        shardings = {
            path: like.sharding for path, like in by_path(abstract).items() if path in paths
        }
        start: dict[str, jax.Array] = jax.jit(chosen, out_shardings=shardings)()
        return start


def check_initial_layers(experiment: Experiment, single: RunStep, weights: Weights | None) -> None:
    """Raises UserError if the model of a new run has other layers than its initial `weights`
    (None: those of a ported family)."""
    model = experiment.model
    place = experiment.run.initialize_from or ""
    if is_hugging_face(place):
        check_folder(huggingface.find_model(place))
    further: list[str] = []
    if weights is not None:
        fit = Fit(experiment, single, weights)
        fit.check_new_layers()
        further = fit.further
        if isinstance(model, ConvertedConfig) and is_hugging_face(place):
            unused = [name.removeprefix("network.") for name in fit.left_out]
            model.architecture(single.built.specification).check_unused(unused, place)
    elif isinstance(model, ClassifierConfig):
        files = ClassifierWeights(huggingface.find_model(place))
        further = files.further_layers(_report_of_hugging_face(experiment, single).loaded)
    else:  # `fitting_weights` checks a transformer's layers
        TransformerWeights(huggingface.find_model(place)).check_tied_head()
    if further:
        cause = f"the initial weights have more layers than the model, such as {further[0]}"
        refuse_unless_accepted("fewer-layers", cause, "use the --model of these weights")


def misfit_shapes(there: Mapping[str, Any], here: Mapping[str, Any], names: Iterable[str]) -> str:
    """Returns each of these paths with its two shapes."""
    return ", ".join(
        f"{name} is {there.get(name, 'missing')} there and {here.get(name, 'missing')} here"
        for name in names
    )


def _listed(names: Collection[str], limit: int = 8) -> str:
    return listed([*names], limit) or "nothing"


class Report(NamedTuple):
    """The paths that a run prints when it starts from given weights."""

    loaded: Collection[str]
    left_out: Collection[str]
    new: Collection[str]

    def print(self) -> None:
        log(f"loaded      {_listed(self.loaded, 4)}")
        log(f"left out    {_listed(self.left_out, 12)}")
        log(f"new         {_listed(self.new, 12)}")


def initial_weights(
    experiment: Experiment, single: RunStep, weights: Weights | None = None
) -> Tree:
    """Returns the given parameters and buffers for `RunStep.start` (None: there are none), and
    prints which ones they are. `weights` are those of `--run.initialize-from`, if they are open."""
    if experiment.run.initialize_from is None:
        return None
    state = single.as_stored(single.abstract_model)
    if starts_from_port(experiment):
        _report_of_hugging_face(experiment, single).print()
        trained = without_adapters(state.parameters)
        return _from_hugging_face(experiment, single, trained) if trained else None
    fit = Fit(experiment, single, weights or weights_in_files(experiment))
    Report(fit.loaded, fit.left_out, fit.new).print()
    return as_weights(fit.read(state.parameters) | fit.read(state.buffers)) or None


def frozen_weights(experiment: Experiment, single: RunStep, weights: Weights | None = None) -> Tree:
    """Returns the given weights below the adapter of `experiment`."""
    if starts_from_port(experiment):
        return _from_hugging_face(experiment, single, single.built.frozen.abstract)
    fit = Fit(experiment, single, weights or weights_in_files(experiment))
    return unflatten_mapping(fit.read(single.built.frozen.abstract))


# Hugging Face -------------------------------------------------------------------------------------


def _from_hugging_face(experiment: Experiment, single: RunStep, abstract: Tree) -> Tree:
    place = experiment.run.initialize_from or ""
    if isinstance(experiment.model, ClassifierConfig):
        return _classifier_weights(place, experiment.model, single, abstract)
    # With an adapter, the frozen tree has all pretrained weights, unless some of them train too.
    adapter = experiment.adapter
    is_whole = adapter is None or (abstract is single.built.frozen.abstract and not adapter.trained)
    return pretrained_weights(place, single, abstract, is_part=not is_whole)


def _report_of_hugging_face(experiment: Experiment, single: RunStep) -> Report:
    """Returns the report. Only adapters, and the pooler and head of a classifier, can be new."""
    if experiment.run.new_layers:
        raise UserError(
            "--run.new-layers does not apply to a Hugging Face model: leave it out, and replace "
            "the head of a classifier with --model.new-head True"
        )
    names = [*by_path(single.built.frozen.abstract), *by_path(single.abstract_state.parameters)]
    new = [name for name in names if name.endswith(ADAPTER_MATRICES)]
    left_out = []
    if isinstance(model := experiment.model, ClassifierConfig):
        weights = ClassifierWeights(huggingface.find_model(experiment.run.initialize_from or ""))
        new += [n for n in names if n.startswith("pooler.") and n not in new and not weights.has(n)]
        if weights.classes != single.built.specification.outputs or model.new_head:
            new += [name for name in names if name.startswith("head.") and name not in new]
            left_out = [f"the head for {weights.classes} classes"] if weights.classes else []
    return Report([name for name in names if name not in new], left_out, new)


def _classifier_weights(
    place: str, model: ClassifierConfig, single: RunStep, abstract: Tree
) -> Tree:
    """Returns the parameters of `abstract`. New layers begin the same in every run."""
    weights = ClassifierWeights(huggingface.find_model(place))
    classes = single.built.specification.outputs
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


def pretrained_weights(place: str, single: RunStep, abstract: Any, is_part: bool = False) -> Any:
    """Returns the weights of the pretrained transformer at `place`, a folder or a name on the Hub.

    They have the shapes, types and shardings of `abstract`, which has all parameters of the model
    unless it `is_part`. Raises UserError if they have another form.
    """
    weights = fitting_weights(place, single, abstract, is_part)
    orders = single.orders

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
    """Returns a part of the parameter `like`, whose layers may be divided into pipeline rounds.

    The files have [layers, ...]. With 2 rounds of 4 layers, `like` is [2, 4, ...], and the `ranges`
    (0..1, 2..3) are the rows 2, 3, 6 and 7. An `order` says which layer each row holds.
    """
    shard = _aligned_zeros([*map(len, ranges)], like.dtype)
    if (shape := weights.shapes.get(name)) is None:  # `fitting_weights` lets it be missing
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


def fitting_weights(
    place: str, single: RunStep, abstract: Any, is_part: bool
) -> TransformerWeights:
    """Returns the weights at `place`. Raises UserError if they differ from the parameters of
    `abstract`, which may only have more tokens."""
    wanted = shapes_of(abstract)
    rows = wanted.get("embedding", (0,))[0] or wanted.get("head", (0,))[-1]
    weights = TransformerWeights(huggingface.find_model(place), rows)
    tree = unflatten_mapping(
        {name: jax.ShapeDtypeStruct(shape, np.float32) for name, shape in weights.shapes.items()}
    )
    stored = shapes_of(jax.eval_shape(lambda x: single.layout.layers.stored(x), tree))

    def is_misfit(path: str) -> bool:
        if path not in stored:  # it stays zero, as a bias does that this family lacks
            return not weights.may_lack(tuple(path.split(".")))
        return stored[path] != wanted.get(path)

    compared = wanted if is_part else stored | wanted
    if misfits := [path for path in sorted(compared) if is_misfit(path)]:
        raise UserError(
            f"{place} holds another model: {misfit_shapes(stored, wanted, misfits)}; use --model "
            f"hf:{place}"
        )
    return weights
