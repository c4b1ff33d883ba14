"""Tells a Flax module whether it trains, through its layers, its fields and its arguments.

Flax has two conventions for training mode, and both work. `module.train()` and `module.eval()`
switch layers such as Dropout and BatchNorm. And `__call__` may have a flag, whose usual names are
in `FLAGS`. Behind `**options`, a flag counts if it changes what the traced program does.
`with_modes` states all other arguments.

Some Linen modules and configs keep their mode in a field. With an objective, evaluation sets that
field if it switches random numbers or statistics. Training keeps the value that `build` has chosen,
so a teacher can stay in evaluation mode. But if the whole model is a Linen module whose field has
its default value, training sets the field too.
"""

import dataclasses
import inspect
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import jax
from flax import linen, nnx

from research.base.signatures import signature_of
from research.errors import UserError
from research.models.specification import by_position
from research.models.wrapping.effects import layers_of

FLAGS = {
    **dict.fromkeys(("train", "training", "is_train", "is_training", "enable_dropout"), True),
    **dict.fromkeys(("deterministic", "use_running_average", "inference", "eval"), False),
    **dict.fromkeys(("is_eval", "eval_mode"), False),
    "train_mode": True,
}
"""Parameters of `__call__`, and their values in training. Evaluation passes the opposite."""

KEYS = ("key", "rng", "rng_key", "dropout_key", "dropout_rng")
"""Parameters of `__call__` that get a random key, like `z_rng` or a required `noise_key`. `rngs`
gets an `nnx.Rngs`, unless it is annotated as an array or a key."""

SWITCHES = ("deterministic", "use_running_average")
"""Attributes of layers that `module.eval()` sets."""
TRAINING_ATTRIBUTES = ("training", "is_training")


@dataclass(frozen=True)
class Modes:
    """Stated arguments of `__call__`, as pairs of name and value."""

    training: tuple[tuple[str, Any], ...] = ()
    evaluation: tuple[tuple[str, Any], ...] = ()


@dataclass(frozen=True)
class LinenWithModes:
    """A Linen module, which is immutable, and its stated arguments."""

    module: linen.Module
    modes: Modes


def with_modes(
    module: Any,
    training: Mapping[str, Any] | None = None,
    evaluation: Mapping[str, Any] | None = None,
) -> Any:
    """Returns `module`, whose `__call__` then gets these arguments in training and in evaluation.

    They replace the arguments that the names of its parameters would give. A run does not warn of
    the modes of such a module, so `with_modes(module)` confirms that they are intended.

    Args:
        module: a module of NNX or Linen, which your config's `build` has created.
        training: the keyword arguments of a call in training (None: none).
        evaluation: those of a call in evaluation (None: none).

    Returns:
        The module that `build` has to return. A module of Linen gets a wrapper.

    Example:
        >>> import research
        >>> from flax import nnx
        >>> class Net(nnx.Module):
        ...     def __call__(self, x, phase):
        ...         return 2 * x if phase == "fit" else x
        >>> net = Net()
        >>> research.with_modes(net, training={"phase": "fit"}, evaluation={"phase": "test"}) is net
        True
    """
    modes = Modes(tuple((training or {}).items()), tuple((evaluation or {}).items()))
    if isinstance(module, linen.Module):
        return LinenWithModes(module, modes)
    module.to_nnx__modes = modes  # a wrapper of Linen takes other attributes for variables
    return module


def stated_modes(module: nnx.Module) -> Modes:
    """Returns the arguments that `with_modes` has stated."""
    return vars(module).get("to_nnx__modes", Modes())


def has_stated_modes(module: nnx.Module) -> bool:
    """Returns whether `module` comes from `with_modes`."""
    return "to_nnx__modes" in vars(module)


def hidden_flags(module: nnx.Module) -> tuple[str, ...]:
    """Returns the flags behind `**options` that switch random numbers or statistics."""
    return vars(module).get("to_nnx__flags", ())


def wrapped_linen(module: Any) -> Any:
    """Returns the Linen module that `module` wraps, or None."""
    return module.to_nnx__module if isinstance(module, nnx.bridge.ToNNX) else None


def further_parameters(module: nnx.Module, inputs: Any) -> dict[str, inspect.Parameter]:
    """Returns the named parameters of `__call__` that `inputs` do not fill."""
    signature = signature_of(type(wrapped_linen(module) or module).__call__)
    parameters = list(signature.parameters.values())[1:]
    if (in_order := by_position(inputs)) is not None or not isinstance(inputs, dict):
        positional = sum(each.kind < each.VAR_POSITIONAL for each in parameters)
        parameters, inputs = parameters[min(len(in_order), positional) if in_order else 1 :], {}
    return {
        each.name: each
        for each in parameters
        if each.name not in inputs and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def is_key(parameter: inspect.Parameter) -> bool:
    """Returns whether this parameter of `__call__` gets a random key."""
    name, is_required = parameter.name, parameter.default is parameter.empty
    return name in KEYS or name.endswith("_rng") or (is_required and name.endswith("_key"))


def flags_in_fields(module: nnx.Module) -> list[str]:
    """Returns the flags that are fields of a Linen module, or of a config that a layer keeps."""
    wrapped = wrapped_linen(module)
    own = [name for name in FLAGS if wrapped is not None and _is_own_flag(wrapped, name)]
    return own + [".".join(path) for path in _flags_of_configs(module)]


def may_switch_fields(module: nnx.Module, train: bool) -> bool:
    """Returns whether `module` has fields or attributes to switch for an objective.

    A teacher may be in evaluation mode on purpose. So training only replaces the defaults of a
    Linen module that is the whole model.
    """
    if not train:
        return any(
            name in TRAINING_ATTRIBUTES or FLAGS.keys() & _fields(value) or any(_inner_flags(value))
            for layer in layers_of(module)
            for name, value in vars(layer).items()
        )
    wrapped = wrapped_linen(module)
    off = {n: v for n, v in _fields(wrapped).items() if n in FLAGS and v is not FLAGS[n]}
    return bool(off) and all(v is wrapped.__dataclass_fields__[n].default for n, v in off.items())


def _flags_of_configs(module: nnx.Module) -> dict[tuple[str, ...], bool]:
    layers = layers_of(module)
    flags = {
        path if isinstance(value, linen.Module) else (name, *path): flag
        for layer in layers
        for name, value in vars(layer).items()
        for path, flag in _inner_flags(value)
    }
    return {path: flag for path, flag in flags.items() if len(path) > 1}


def mode_arguments(module: nnx.Module, inputs: Any, train: bool) -> dict[str, Any]:
    """Returns the arguments of `__call__` that say whether the module trains."""
    names, modes = further_parameters(module, inputs), stated_modes(module)
    stated = dict(modes.training + modes.evaluation)
    flags = {name: FLAGS[name] == train for name in names if name in FLAGS and name not in stated}
    for name in flags_in_fields(module):  # `merge_param` accepts a field or an argument
        if name in flags and names[name].default is None:
            del flags[name]
    flags |= {name: FLAGS[name] == train for name in hidden_flags(module) if name in FLAGS}
    return flags | dict(modes.training if train else modes.evaluation)


def call_arguments(module: nnx.Module, inputs: Any, train: bool, key: jax.Array) -> dict[str, Any]:
    """Returns all arguments of `__call__` beside `inputs`. Its random numbers come from `key`.

    Raises UserError for a parameter that would get no value.
    """
    parameters = further_parameters(module, inputs)
    arguments: dict[str, Any] = {}
    if "rngs" in parameters and wrapped_linen(module) is None:
        kind = str(parameters["rngs"].annotation)
        takes_key = "Rngs" not in kind and ("array" in kind.lower() or "PRNGKey" in kind)
        arguments["rngs"] = key if takes_key else nnx.Rngs(key)
    for name, parameter in parameters.items():
        # A module with an optional key takes its absence for evaluation.
        if is_key(parameter) and (train or parameter.default is parameter.empty):
            number = KEYS.index(name) if name in KEYS else zlib.crc32(name.encode()) // 4
            arguments[name] = jax.random.fold_in(key, 2**31 + number)
    arguments |= mode_arguments(module, inputs, train)
    for name, parameter in parameters.items():
        if name not in arguments and parameter.default is parameter.empty:
            raise UserError(
                f"{name_of(module)}.__call__ needs `{name}`, which is neither an input nor a usual "
                f"flag such as `train`: {how_to_state(name)}"
            )
    return arguments


def how_to_state(name: str) -> str:
    """Returns the fix for a parameter of `__call__` whose meaning is unknown."""
    return (
        f'let `build` return research.with_modes(module, training={{"{name}": ...}}, '
        f'evaluation={{"{name}": ...}})'
    )


def name_of(module: nnx.Module) -> str:
    """Returns the name of the user's class."""
    return type(wrapped_linen(module) or module).__name__


def layers_that_never_train(module: nnx.Module) -> list[str]:
    """Returns the paths of the layers that `build` has put into evaluation mode."""
    return [
        "/".join(map(str, path)) or name_of(module)
        for path, layer in nnx.iter_graph(module)
        if isinstance(layer, nnx.Module) and any(vars(layer).get(name) is True for name in SWITCHES)
    ] + [".".join(path) for path, on in _flags_of_configs(module).items() if on != FLAGS[path[-1]]]


@contextmanager
def in_mode(module: nnx.Module, train: bool, infers: bool = True) -> Iterator[None]:
    """Switches the layers of `module`. Those that are in evaluation mode already stay in it.

    If it `infers`, it also switches the attributes and fields whose names are those of flags.
    """
    layers = layers_of(module)
    names = (*SWITCHES, *TRAINING_ATTRIBUTES, "to_nnx__module") if infers else SWITCHES
    before = [(layer, n, vars(layer)[n]) for layer in layers for n in names if n in vars(layer)]
    configs = [
        (layer, name, value)
        for layer in (layers if infers and not train else ())
        for name, value in vars(layer).items()
        if not isinstance(value, linen.Module) and any(_inner_flags(value))
    ]
    for layer, name, value in configs:
        vars(layer)[name] = _for_evaluation(value)
    # Through the class, because a module may have an attribute `train`.
    (type(module).train if train else type(module).eval)(module)
    for layer, name, value in before:
        if name in SWITCHES and value is True:
            setattr(layer, name, True)
        elif name in TRAINING_ATTRIBUTES and isinstance(value, bool):
            setattr(layer, name, train)
        elif isinstance(value, linen.Module):
            setattr(layer, name, _linen_in_mode(value, train))
    try:
        yield
    finally:
        for layer, name, value in before:
            setattr(layer, name, value)
        for layer, name, value in configs:
            vars(layer)[name] = value


def _linen_in_mode(module: linen.Module, train: bool) -> linen.Module:
    """Returns a Linen module with its flags set, if they are fields."""
    flags: dict[str, Any] = {
        name: FLAGS[name] == train for name in FLAGS if _is_own_flag(module, name)
    }
    module = module if train else _for_evaluation(module)
    return module.clone(**flags) if flags else module


def _is_own_flag(module: linen.Module, name: str) -> bool:
    """Returns whether the field `name` has the mode. If it is None, an argument may have it."""
    if name not in module.__dataclass_fields__:
        return False
    is_argument = name in signature_of(type(module).__call__).parameters
    return getattr(module, name) is not None or not is_argument


def _fields(value: Any) -> dict[str, Any]:
    """Returns the fields of a config or of a Linen module."""
    if not dataclasses.is_dataclass(value) or isinstance(value, type | nnx.Module):
        return {}
    names = (each.name for each in dataclasses.fields(value) if each.init and each.name != "parent")
    return {name: getattr(value, name) for name in names}


def _inner_flags(value: Any) -> Iterator[tuple[tuple[str, ...], bool]]:
    """Yields the path and the value of each flag in a config or a Linen module, at any depth."""
    for name, field in _fields(value).items():
        if name in FLAGS and isinstance(field, bool):
            yield (name,), field
        yield from (((name, *path), flag) for path, flag in _inner_flags(field))


def _for_evaluation(value: Any) -> Any:
    """Returns a config or a Linen module whose flags, at any depth, say that it is evaluated."""
    fields = _fields(value)
    changes: dict[str, Any] = {
        path[0]: _for_evaluation(fields[path[0]]) if path[1:] else not FLAGS[path[0]]
        for path, _ in _inner_flags(value)
    }
    if not changes:
        return value
    return (
        value.clone(**changes)
        if isinstance(value, linen.Module)
        else dataclasses.replace(value, **changes)
    )
