"""How a user's module learns whether it trains, and how it gets random numbers.

Flax has two conventions, and both work. `module.train()` and `module.eval()` switch layers such as
Dropout and BatchNorm. And `__call__` may have a flag, whose usual names are in `FLAGS`.
`with_modes` states all other arguments.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import jax
from flax import linen, nnx

from research.errors import UserError

FLAGS = {
    **dict.fromkeys(("train", "training", "is_train", "is_training", "enable_dropout"), True),
    **dict.fromkeys(("deterministic", "use_running_average", "inference", "eval"), False),
    **dict.fromkeys(("is_eval", "eval_mode"), False),
    "train_mode": True,
}
"""Parameters of `__call__`, and their values in training. Evaluation passes the opposite."""

KEYS = ("key", "rng", "rng_key", "dropout_key", "dropout_rng")
"""Parameters of `__call__` that get a random key. `rngs` gets an `nnx.Rngs`."""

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

        return with_modes(Net(rngs), training={"phase": "fit"}, evaluation={"phase": "test"})

    They replace the arguments that the names of its parameters would give.
    """
    modes = Modes(tuple((training or {}).items()), tuple((evaluation or {}).items()))
    if isinstance(module, linen.Module):
        return LinenWithModes(module, modes)
    module.stated_modes = modes
    return module


def stated_modes(module: nnx.Module) -> Modes:
    """Returns the arguments that `with_modes` has stated."""
    return vars(module).get("stated_modes", Modes())


def wrapped_linen(module: Any) -> Any:
    """Returns the Linen module that `module` wraps, or None."""
    return module.to_nnx__module if isinstance(module, nnx.bridge.ToNNX) else None


def further_parameters(module: nnx.Module, inputs: Any) -> dict[str, inspect.Parameter]:
    """Returns the named parameters of `__call__` that `inputs` do not fill."""
    signature = inspect.signature(type(wrapped_linen(module) or module).__call__)
    parameters = list(signature.parameters.values())[1:]
    if not isinstance(inputs, dict):
        parameters, inputs = parameters[1:], {}
    return {
        each.name: each
        for each in parameters
        if each.name not in inputs and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def mode_arguments(module: nnx.Module, inputs: Any, train: bool) -> dict[str, Any]:
    """Returns the arguments of `__call__` that say whether the module trains."""
    names, modes = further_parameters(module, inputs), stated_modes(module)
    stated = dict(modes.training + modes.evaluation)
    flags = {name: FLAGS[name] == train for name in names if name in FLAGS and name not in stated}
    return flags | dict(modes.training if train else modes.evaluation)


def call_arguments(module: nnx.Module, inputs: Any, train: bool, key: jax.Array) -> dict[str, Any]:
    """Returns all arguments of `__call__` beside `inputs`. Its random numbers come from `key`.

    Raises UserError for a parameter that would get no value.
    """
    parameters = further_parameters(module, inputs)
    arguments: dict[str, Any] = {}
    if "rngs" in parameters and wrapped_linen(module) is None:
        arguments["rngs"] = nnx.Rngs(key)
    for number, name in enumerate(KEYS):
        # A module with an optional key takes its absence for evaluation.
        is_optional = name in parameters and parameters[name].default is not inspect.Parameter.empty
        if name in parameters and (train or not is_optional):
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
    ]


@contextmanager
def in_mode(module: nnx.Module, train: bool) -> Iterator[None]:
    """Switches the layers of `module`. Those that are in evaluation mode already stay in it."""
    layers = [layer for _, layer in nnx.iter_graph(module) if isinstance(layer, nnx.Module)]
    names = (*SWITCHES, *TRAINING_ATTRIBUTES, "to_nnx__module")
    before = [(layer, n, vars(layer)[n]) for layer in layers for n in names if n in vars(layer)]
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


def _linen_in_mode(module: linen.Module, train: bool) -> linen.Module:
    """Returns a Linen module with its flags set, if they are fields."""
    fields = module.__dataclass_fields__
    flags: dict[str, Any] = {name: FLAGS[name] == train for name in FLAGS if name in fields}
    return module.clone(**flags) if flags else module
