"""LoRA: fine-tunes a model by adding products of two thin matrices to its large ones.

Hu et al. 2021, *LoRA: Low-Rank Adaptation of Large Language Models*, arXiv:2106.09685. A layer with
the matrix W [inputs, outputs], which stays as it is, computes

    y = x·W + α/r · (x·A)·B            A [inputs, r], B [r, outputs]

A begins with random numbers and B with zeros, so that training starts from the given model. Only A
and B have gradients and optimizer states, and only they are sent and saved.
"""

import copy
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import jax
import jax.numpy as jnp
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from research.base.configuration import PositiveFloat, PositiveInt, choices
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.frozen import Frozen, freeze, is_frozen, set_class_of_frozen
from research.models.specification import Specification
from research.models.wrapping.building import build_module
from research.parallel.layer_stacks.remat import ADAPTED_MATMUL

ADAPTER_MATRICES = ("lora_down", "lora_up")
"""Names of A and B in an adapted layer."""


@dataclass(frozen=True, kw_only=True)
class Adapter:
    """A way to fine-tune a model of which most weights stay frozen."""

    trained: tuple[str, ...] = field(default=(), metadata=declare(SHAPES))
    """Names of layers that are trained whole, such as a new head (empty: those that the model lists
    in its attribute `new_layers`)."""
    base_dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """Type in which the frozen matrices are stored (auto: bfloat16 if the published files have this
    type, which loses nothing)."""
    base_digest: str | None = None
    """Digest of the pretrained weights. A run stores it, and refuses other weights later."""

    def adapt(self, module: nnx.Module, rngs: nnx.Rngs) -> None:
        """Prepares `module` for your own step: only the weights to train remain `nnx.Param`.

        Raises UserError if there is no layer with one of the names.
        """
        self._adapt(module, rngs)
        set_class_of_frozen(module, Frozen)

    def _adapt(self, module: nnx.Module, rngs: nnx.Rngs) -> None:
        """Marks the parameters as frozen, except those of the layers that are trained whole."""
        parameters = _nodes(module, nnx.Param)
        layers = dict.fromkeys(path.rpartition(".")[0] or path for path in parameters)
        for name in self.trained:
            if not any(_contains(path, name) for path in parameters):
                raise UserError(f"--adapter.trained {name} is no layer {_of_model(layers)}")
        for path, variable in parameters.items():
            if self._is_trained(module, path):
                continue
            freeze(variable)
            is_matrix = len(variable.get_metadata("axes", None) or variable.shape) > 1
            if self.base_dtype == "bfloat16" and is_matrix:
                variable.set_value(variable.get_value().astype(jnp.bfloat16))

    def _is_trained(self, module: nnx.Module, path: str) -> bool:
        names = self.trained or getattr(module, "new_layers", ())
        return any(_contains(path, name) for name in names)


@dataclass(frozen=True)
class Head(Adapter):
    """Only the head is trained, on the features of the frozen model."""

    def _adapt(self, module: nnx.Module, rngs: nnx.Rngs) -> None:
        """Freezes all other layers. Raises UserError if the head is unknown."""
        if not self.trained and not getattr(module, "new_layers", ()):
            raise UserError(
                f"--adapter head does not know the head of a {type(module).__name__}: name it with "
                "--adapter.trained, or use --adapter lora"
            )
        super()._adapt(module, rngs)


@dataclass(frozen=True)
class LoRA(Adapter):
    """Low-rank adapters, which are trained instead of the model's own parameters."""

    rank: PositiveInt = field(default=8, metadata=declare(SHAPES))
    """Rank of the product that is added to each matrix."""
    alpha: PositiveFloat = 16.0
    """The product is multiplied by alpha / rank."""
    matrices: tuple[str, ...] = field(default=(), metadata=declare(SHAPES))
    """Names of the adapted layers, such as `query` or `mlp`, which means all layers in it (empty:
    all linear layers, or all convolutions of a model without any)."""

    def _adapt(self, module: nnx.Module, rngs: nnx.Rngs) -> None:
        """Freezes the parameters of `module`, and adds adapters to the chosen layers."""
        layers = {
            path: layer
            for path, layer in _nodes(module, nnx.Module).items()
            if _can_adapt(layer) and not self._is_trained(module, path)
        }
        for name in self.matrices:
            if not any(_contains(path, name) for path in layers):
                raise UserError(f"--adapter.matrices {name} is no linear layer {_of_model(layers)}")
        if not layers:
            raise UserError(
                f"--adapter lora finds no nnx.Linear, nnx.LinearGeneral or nnx.Conv to adapt in "
                f"{type(module).__name__}: build it from these layers, or leave --adapter out"
            )
        super()._adapt(module, rngs)
        linear = [path for path, layer in layers.items() if not isinstance(layer, nnx.Conv)]
        named = [path for path in layers if any(_contains(path, name) for name in self.matrices)]
        for path in named or linear or layers:
            _add_adapter(layers[path], self, rngs)


choices(LoRA, {"lora": LoRA, "head": Head})  # type: ignore[misc]


@dataclass(frozen=True)
class AdaptedModel:
    """A model config that adds adapters to the model of another config."""

    model: Any
    lora: Adapter

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the model with frozen parameters and adapters."""
        module = build_module(self.model, specification, rngs)
        self.lora._adapt(module, rngs)  # a run finds all its weights by the class `nnx.Param`
        return module


class AdaptedLinear(nnx.Linear):
    """`nnx.Linear` with an adapter."""

    lora_scale: float

    def __call__(self, inputs: jax.Array, out_sharding: Any = None) -> jax.Array:
        return _adapted(self, partial(super().__call__, out_sharding=out_sharding), inputs)


class AdaptedLinearGeneral(nnx.LinearGeneral):
    """`nnx.LinearGeneral` with an adapter. Its input dimensions must be the last ones."""

    lora_scale: float

    def __call__(self, inputs: jax.Array, out_sharding: Any = None) -> jax.Array:
        return _adapted(self, partial(super().__call__, out_sharding=out_sharding), inputs)


class AdaptedConv(nnx.Conv):
    """`nnx.Conv` with an adapter: A is a convolution with r output channels."""

    lora_scale: float
    lora_down: nnx.Param
    lora_up: nnx.Param

    def __call__(self, inputs: jax.Array, *arguments: Any, **options: Any) -> jax.Array:
        outputs = super().__call__(inputs, *arguments, **options)
        down = copy.copy(self)
        vars(down).update(kernel=self.lora_down, bias=None, use_bias=False)
        thin = nnx.Conv.__call__(down, inputs)  # [..., rank]
        return outputs + self.lora_scale * thin @ self.lora_up[...].astype(thin.dtype)


def _adapted(layer: Any, frozen: Callable[..., jax.Array], inputs: jax.Array) -> jax.Array:
    """Returns the output of an adapted layer, whose own matmul is `frozen`.

    The backward pass keeps only the inputs and the thin product x·A. It would else keep a converted
    copy of every frozen matrix.
    """
    if not layer.lora_scale:  # `without_adapter`
        return frozen(inputs)
    adapted = jax.checkpoint(
        lambda x: frozen(x) + low_rank_matmul(layer, x),
        policy=jax.checkpoint_policies.dots_saveable,
        prevent_cse=False,
    )
    return checkpoint_name(adapted(inputs), ADAPTED_MATMUL)


def low_rank_matmul(layer: Any, inputs: jax.Array) -> jax.Array:
    """Returns α/r · (x·A)·B for the `inputs` x of an adapted layer."""
    matrices = layer.lora_down[...], layer.lora_up[...]
    inputs, down, up = layer.promote_dtype((inputs, *matrices), dtype=layer.dtype)
    count = down.ndim - 1  # of input dimensions
    axes = tuple(range(inputs.ndim - count, inputs.ndim)), tuple(range(count))
    multiply = layer.dot_general or jax.lax.dot_general
    thin = multiply(inputs, down, (axes, ((), ())))  # [..., rank]
    return layer.lora_scale * multiply(thin, up, (((thin.ndim - 1,), (0,)), ((), ())))


ADAPTED: dict[type, type] = {
    nnx.Linear: AdaptedLinear,
    nnx.LinearGeneral: AdaptedLinearGeneral,
    nnx.Conv: AdaptedConv,
}


def _can_adapt(layer: Any) -> bool:
    """Returns whether the output of `layer` is a matmul with one matrix."""
    if type(layer) is nnx.Conv:
        return layer.feature_group_count == 1 and layer.mask is None
    if type(layer) is nnx.LinearGeneral:
        return not layer.batch_axis and tuple(layer.axis) == tuple(range(-len(layer.axis), 0))
    return type(layer) is nnx.Linear or "lora_features" in vars(layer)


def _add_adapter(layer: Any, lora: LoRA, rngs: nnx.Rngs) -> None:
    """Makes `layer` an adapted one. Its own parameters keep their names.

    A layer with `lora_features`, its numbers of inputs and outputs, adds the product itself.
    """
    features = vars(layer).get("lora_features") or (layer.in_features, layer.out_features)
    inputs, outputs = (tuple(size) if isinstance(size, tuple) else (size,) for size in features)
    if isinstance(layer, nnx.Conv):
        inputs = (*layer.kernel_size, *inputs)
    stacked, names = (), (None,) * len(inputs + outputs)
    if type(layer) in ADAPTED:
        layer.__class__ = ADAPTED[type(layer)]
        stacked = layer.kernel.shape[: -len(inputs + outputs)]  # [layers], if they are stacked
        names = layer.kernel.get_metadata("axes", None) or names
    bound = 1 / math.sqrt(math.prod(inputs))
    down = jax.random.uniform(
        rngs.params(), (*stacked, *inputs, lora.rank), minval=-bound, maxval=bound
    )
    layer.lora_down = nnx.Param(down, axes=(*names[: len(inputs)], None))
    layer.lora_up = nnx.Param(
        jnp.zeros((*stacked, lora.rank, *outputs)), axes=(None, *names[len(inputs) :])
    )
    layer.lora_scale = lora.alpha / lora.rank


def without_adapter[Model: nnx.Module](model: Model) -> Model:
    """Returns a view of a model that computes without its LoRA adapter, as the reference of DPO
    does. It shares the model's variables, so a layer in `trained` has its present weights.

    Args:
        model: the module of a run with `LoRA`, such as the argument of an objective.

    Returns:
        A module of the same class.

    Raises:
        UserError: if the model has no adapter.

    Example:
        >>> import jax.numpy as jnp
        >>> import research
        >>> from flax import nnx
        >>> model = nnx.Linear(2, 1, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
        >>> research.LoRA().adapt(model, nnx.Rngs(1))
        >>> model.lora_up[...] += 1  # as training would
        >>> research.without_adapter(model)(jnp.ones(2)).tolist()
        [2.0]
    """
    view = nnx.merge(*nnx.split(model))
    layers = [layer for layer in _nodes(view, nnx.Module).values() if "lora_scale" in vars(layer)]
    if not layers:
        raise UserError(f"{type(model).__name__} has no adapter to leave out: use --adapter lora")
    for layer in layers:
        layer.lora_scale = 0.0
    return view


@dataclass(frozen=True)
class LowRankSum:
    """The matrix W + α/r · A·B of an adapted layer, before it is computed."""

    kernel: jax.Array
    down: jax.Array
    up: jax.Array
    scale: float

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the matrix."""
        return self.kernel.shape

    def computed(self) -> jax.Array:
        """Returns the matrix in float32."""
        rank = self.down.shape[-1]
        stacked = self.shape[: self.up.ndim + self.down.ndim - 2 - len(self.shape)]
        product = self.down.reshape(*stacked, -1, rank) @ self.up.reshape(*stacked, rank, -1)
        return self.kernel + self.scale * product.reshape(self.shape)


def unmerged(module: nnx.Module) -> dict[str, Any]:
    """Returns the parameters of a model as a nested dict, with a `LowRankSum` for each adapted
    matrix."""
    parameters = nnx.to_pure_dict(nnx.state(module, nnx.Any(nnx.Param, is_frozen)))
    for path, layer in nnx.iter_graph(module):
        if isinstance(layer, AdaptedLinear | AdaptedLinearGeneral | AdaptedConv):
            place: Any = parameters
            for name in path:
                place = place[name]
            down, up = place.pop("lora_down"), place.pop("lora_up")
            place["kernel"] = LowRankSum(place["kernel"], down, up, layer.lora_scale)
    return parameters


def merged(module: nnx.Module) -> dict[str, Any]:
    """Returns the parameters of an adapted model with the products added to its matrices, as a
    nested dict. Without adapters, these are the parameters themselves."""
    return jax.tree.map(
        lambda leaf: leaf.computed() if isinstance(leaf, LowRankSum) else leaf, unmerged(module)
    )


def _nodes(module: nnx.Module, kind: type) -> dict[str, Any]:
    """Returns the parts of `module` of one kind, by their paths."""
    nodes = nnx.iter_graph(module)
    return {".".join(map(str, path)): node for path, node in nodes if isinstance(node, kind)}


def _of_model(layers: Iterable[str]) -> str:
    names = ", ".join(layers) or "(it has none)"
    return f"of this model: use some of {names}, or a part of such a name"


def _contains(path: str, name: str) -> bool:
    """Returns whether the parts of `name` follow each other in `path`."""
    return f".{name}." in f".{path}."
