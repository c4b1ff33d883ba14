"""How an unedited model computes: its blocks in a scan, with remat, and in mixed precision.

In mixed precision, the module is built as it is written. Then its layers get the `dtype` bfloat16,
and the model's outputs return to float32. `research.parallel.rewrites.precision` narrows the
matmuls that are left, except in the layers that this file marks as pinned.

A layer that states float32 keeps it, unless nearly all layers do: that is the default of a config.

`research.parallel.pipelines.parts` runs the blocks in a scan.
"""

import copy
import dataclasses
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, Literal

import jax
import jax.numpy as jnp
from flax import linen, nnx

from research.base.configuration import PositiveFloat, PositiveInt
from research.base.meanings import KERNEL, TRAINING, declare
from research.errors import UserError
from research.models.model import Model
from research.models.stacks.blocks import Path, change_settings, find_blocks
from research.models.wrapping.batch_invariance import intercepting
from research.models.wrapping.effects import layers_of, place_of_rounded_positions
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.layer_stacks.remat import REPEATS_SCORES, Level, LevelByLayer, all_among
from research.parallel.rewrites.logits import MAX_LOGITS
from research.parallel.rewrites.order import PassOptions, RewriteSettings
from research.parallel.rewrites.precision import pinned, widened
from research.parallel.spmd.layout import path_text

DEFAULT_SHARE = 0.75
"""Share of the layers with matrices from which a stated float32 is the model's default."""


@dataclass(frozen=True)
class ComputeConfig:
    """How a model of your own computes, without a change of its code.

    Example:
        >>> import research
        >>> research.ComputeConfig(remat="full", dtype="bfloat16").runs_blocks
        True
    """

    scan: bool = False
    """Whether to run the model's repeated blocks in one `jax.lax.scan`. A deep model then compiles
    faster, and --mesh.fsdp all-gathers only one block at a time. If the model has several lists of
    blocks, name one with --pipeline.blocks."""

    remat: Level | LevelByLayer | None = None
    """Activation checkpointing policy, which saves memory by recomputing activations in the
    backward pass. Repeated blocks then run in a scan, and any other model is cut into segments.
    full saves only the input of each. attention_output also saves the output of fused attention.
    narrow_dots adds the results of matmuls that do not widen their input. deep_dots adds those of
    matmuls and convolutions that sum 2,048 products or more. dots saves the results of all matmuls,
    and dots_without_batch only those of matmuls with weights. full:12,dots gives the first 12
    blocks the policy full, and the others dots. By default, the model runs as you wrote it."""

    memory_gb: PositiveFloat | None = field(default=None, kw_only=True, metadata=declare(TRAINING))
    """Memory budget of a training step on each device, in GB. The run compiles up to six programs
    to find the --compute.remat policy that fits with the least recomputation. That policy overrides
    a stated or stored one, and the run stores it instead of the budget. So give the budget again if
    you resume on another mesh."""

    dtype: Literal["bfloat16", "float8"] | None = None
    """The dtype in which the layers compute, for mixed precision. The parameters, long sums and the
    model's outputs stay in float32. float8 is like bfloat16, but uses 8 bits in matmuls with large
    weights, and needs an H100 or a later GPU. By default, the model keeps its own dtypes."""

    own_matmuls: bool = field(default=True, kw_only=True, metadata=declare(KERNEL))
    """Whether --compute.dtype also applies to matmuls and convolutions outside of Flax's layers,
    such as your own `einsum`."""

    local_experts: bool = field(default=True, kw_only=True, metadata=declare(KERNEL))
    """Whether a mixture of experts (MoE) that calls `jax.lax.ragged_dot` gets our grouped matmul
    kernel. Each device then sorts only its own tokens. Without it, --mesh.expert may all-gather the
    experts' weights instead of sending the tokens to them."""

    fused_attention: bool = field(default=True, kw_only=True, metadata=declare(KERNEL))
    """Whether to replace the model's attention by a kernel that stores no scores, such as flash
    attention. --mesh.context needs this."""

    bfloat16_attention: bool = field(default=False, kw_only=True)
    """Whether to round float32 queries, keys and values to bfloat16 on GPUs and TPUs, so that
    attention can use a fused kernel. The scores and the softmax stay in float32. Use it if your
    model casts its queries and keys to float32."""

    max_logits: PositiveInt | None = field(
        default=MAX_LOGITS, kw_only=True, metadata=declare(KERNEL)
    )
    """Largest number of logits that a device holds at once. If a batch has more, a linear output
    layer and its loss are computed for one chunk of tokens at a time. A CPU holds at most 2²⁴
    logits. With the default value, a device with spare memory may hold more if that is faster. None
    switches the chunks off."""

    bucket_gradients: bool = field(default=True, kw_only=True, metadata=declare(KERNEL))
    """Whether several CPU processes on --mesh.data combine all small gradients into one
    all-reduce."""

    @property
    def runs_blocks(self) -> bool:
        """Whether these settings need the repeated blocks."""
        return self.scan or self.remat is not None


def rewrites_of(compute: ComputeConfig) -> RewriteSettings:
    """Returns the rewrites that these settings ask for."""
    return RewriteSettings(
        bfloat16=bool(compute.dtype and compute.own_matmuls),
        float8=compute.dtype == "float8",
        attention=compute.fused_attention,
        experts=compute.local_experts,
        max_logits=compute.max_logits,
        options=PassOptions.of(compute),
        has_remat=all_among(compute.remat, REPEATS_SCORES),
    )


def shares_settings(model: object) -> bool:
    """Returns whether a model's config has `remat` and `max_logits` as other names of these
    settings of --compute, as our transformer and its copies have."""
    return getattr(model, "shares_compute_settings", False)


def in_one_place[Config](model: Config, compute: ComputeConfig) -> tuple[Config, ComputeConfig]:
    """Moves the settings that both configs have into that of the `model`, whose layers read them.

    Each then has one value, whichever of its names a user has set last.
    """
    if not shares_settings(model):
        return model, compute
    stated: dict[str, str | int] = {}
    if compute.remat is not None:
        stated["remat"] = compute.remat
    if compute.max_logits not in (None, MAX_LOGITS):  # runs before this setting have None
        stated["max_logits"] = compute.max_logits
    if not stated:
        return model, compute
    defaults = {name: getattr(ComputeConfig(), name) for name in stated}
    return replace(model, **stated), replace(compute, **defaults)  # type: ignore[type-var]


def compute_of(module: nnx.Module) -> ComputeConfig:
    """Returns the settings with which `module` was built. A `Model` may choose its own kernels."""
    compute = vars(module).get("to_nnx__compute", ComputeConfig())
    if not isinstance(module, Model):
        return compute
    if module.takes_rewrites:
        return replace(compute, max_logits=module.logits_on_device() or compute.max_logits)
    return replace(compute, fused_attention=False, local_experts=False, max_logits=None)


@dataclass(frozen=True)
class LayerTypes:
    """The effect of mixed precision on the `dtype` of a model's layers."""

    pins: bool = False
    """Whether the layers that state float32 keep it."""
    overridden: tuple[str, ...] = ()
    """Paths of the layers that state float32, and do not keep it."""
    rounded_positions: str | None = None
    """A line at which the model then computes positions or angles in bfloat16."""


def types_of(module: nnx.Module) -> LayerTypes:
    """Returns what mixed precision does with the layers of `module`."""
    return vars(module).get("to_nnx__types", LayerTypes())


def build_computing(
    build: Callable[[], Any], compute: ComputeConfig, trace: Callable[[Any], Any]
) -> Any:
    """Returns the module of `build()` with these settings. `trace(module)` returns its program."""
    module = _build_mixed(build, trace) if compute.dtype else build()
    if compute != ComputeConfig():
        module.to_nnx__compute = compute  # a wrapper of Linen takes other attributes for variables
    for blocks in find_blocks(module).values() if compute.remat else ():
        change_settings(blocks, remat=compute.remat)
    return module


def _build_mixed(build: Callable[[], Any], trace: Callable[[Any], Any]) -> Any:
    """Returns the module with the first `LayerTypes` that it accepts."""
    module, stated = _build_as_written(build)
    parameters = nnx.to_flat_state(nnx.state(module, nnx.Param))
    owners = {path[:-1] for path, variable in parameters if variable.ndim > 1}
    pins = len(owners & stated) < DEFAULT_SHARE * len(owners)
    names = tuple(map(path_text, sorted(filter(None, stated), key=lambda p: (len(p), str(p)))))
    first = LayerTypes(pins, () if pins else names)
    for types in first, replace(first, pins=False, overridden=names):
        try:
            program = trace(_with_types(nnx.clone(module), types))
        except TypeError, ValueError, NotImplementedError, UserError:
            continue  # for example, cuDNN after a layer that states float32
        except Exception:
            break  # the real call explains it, or an objective calls the model in another way
        place = place_of_rounded_positions(list(equations_of(program)))
        return _with_types(module, replace(types, rounded_positions=place))
    return _with_types(module, first)


def _build_as_written(build: Callable[[], Any]) -> tuple[Any, set[Path]]:
    """Returns the module, and the paths of its layers that state float32."""
    module, of_linen = None, set[Path]()

    def record(narrows: bool, call: Any, arguments: Any, options: Any, context: Any) -> Any:
        if (layer := context.module).scope is not None:
            is_part = _is_of_flax(layer.parent) and layer.path[:-1] in of_linen
            of_linen.update([layer.path] * (is_part or _states_float32(layer)))
            if narrows and _is_of_flax(layer):
                _set_type(layer, pins=False)
        return call(*arguments, **options)

    with suppress(Exception), linen.intercept_methods(partial(record, False)):
        module = build()
    if module is None:  # Linen calls the model to initialize it, and a kernel may refuse float32
        with linen.intercept_methods(partial(record, True)):
            module = build()
    layers = {path: x for path, x in nnx.iter_graph(module) if isinstance(x, nnx.Module)}
    wrappers = [path for path, layer in layers.items() if isinstance(layer, nnx.bridge.ToNNX)]
    stated = {path for path, layer in layers.items() if _states_float32(layer)}
    return module, stated | {(*outer, *inner) for outer in wrappers for inner in of_linen}


def _with_types(module: Any, types: LayerTypes) -> Any:
    module.to_nnx__types = types
    for layer in layers_of(module):
        _set_type(layer, types.pins)
    return module


@contextmanager
def in_precision(module: nnx.Module) -> Iterator[None]:
    """Gives Linen layers their `LayerTypes`, marks the pinned layers, and widens the outputs."""
    with ExitStack() as stack:
        if types := vars(module).get("to_nnx__types"):
            stack.enter_context(linen.intercept_methods(partial(_linen_call, types)))
            for layer in layers_of(module) if types.pins else ():
                if _is_wide(_dtype_of(layer)) and layer is not module:
                    own: Any = type(layer)
                    stack.callback(object.__setattr__, layer, "__class__", own)
                    object.__setattr__(layer, "__class__", _pinned_class(own))
            if callable(module):
                stack.enter_context(intercepting(module, _with_wide_outputs))
            stack.callback(_keep_wide, module, _variables(module, jnp.float32))
        yield


@cache
def _pinned_class(base: type) -> type:
    """Returns a subclass whose methods are `pinned`."""
    members = {n: inspect.getattr_static(base, n) for n in {*dir(base)} - {*dir(nnx.Module)}}
    methods = {name: pinned(each) for name, each in members.items() if inspect.isfunction(each)}
    return type(base)(base.__name__, (base,), methods)  # type: ignore[misc]


def _variables(module: nnx.Module, dtype: Any) -> dict[Path, Any]:
    nodes = ((path, x) for path, x in nnx.iter_graph(module) if isinstance(x, nnx.Variable))
    return {path: x for path, x in nodes if getattr(x.get_raw_value(), "dtype", None) == dtype}


def _keep_wide(module: nnx.Module, wide: dict[Path, Any]) -> None:
    """Restores the type of the variables in float32 to which a call has assigned an activation."""
    for path, variable in _variables(module, jnp.bfloat16).items():
        if path in wide:
            variable.set_value(widened(variable.get_raw_value()))


def _linen_call(types: LayerTypes, call: Any, arguments: Any, options: Any, context: Any) -> Any:
    if (layer := context.module).scope is not None:
        _set_type(layer, types.pins)  # a bound module is a copy
        if _is_wide(_dtype_of(layer)) and (layer.path or _is_of_flax(layer)):
            call = pinned(call)
    return call(*arguments, **options)


def _is_of_flax(layer: Any) -> bool:
    layers = ("flax.nnx.nn.", "flax.linen.linear", "flax.linen.norm", "flax.linen.attention")
    return any(base.__module__.startswith(layers) for base in type(layer).__mro__)


def _dtype_of(layer: Any) -> Any:
    """Returns the `dtype` that the author has given. `nnx.Embed` replaces None by its table's."""
    dtype = vars(layer).get("dtype")
    is_default = isinstance(layer, nnx.Embed) and isinstance(dtype, jnp.dtype) and _is_wide(dtype)
    return None if is_default else dtype


def _states_float32(layer: Any) -> bool:
    configs = filter(_is_config, vars(layer).values())
    return any(_is_wide(_dtype_of(each)) for each in (layer, *configs))


def _set_type(layer: Any, pins: bool) -> None:
    """Sets the `dtype` of a layer if it is Flax's default. Without `pins`, it also replaces a
    float32 in the layer or its configs. A layer of Flax with a `precision` stays as it is."""
    settings, is_of_flax = vars(layer), _is_of_flax(layer)
    if is_of_flax and settings.get("precision") not in (None, "default", jax.lax.Precision.DEFAULT):
        return
    for name, value in settings.items():
        is_open = name == "dtype" and is_of_flax and _dtype_of(layer) is None
        if is_open or (name == "dtype" and _is_wide(value) and not pins):
            settings[name] = "bfloat16" if isinstance(value, str) else jnp.bfloat16
        elif _is_config(value) and _is_wide(vars(value).get("dtype")) and not pins:
            settings[name] = copy.copy(value)
            _set_type(settings[name], pins)


def _is_config(value: Any) -> bool:
    is_record = dataclasses.is_dataclass(value) and hasattr(value, "__dict__")
    return is_record and not isinstance(value, type | nnx.Module | linen.Module)


def _is_wide(dtype: Any) -> bool:
    return isinstance(dtype, str | type | jnp.dtype) and dtype in ("float32", jnp.float32)


def _with_wide_outputs(call: Any, _: Any, *arguments: Any, **options: Any) -> Any:
    return jax.tree.map(widened, call(*arguments, **options))
