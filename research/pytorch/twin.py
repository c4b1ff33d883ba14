"""Copies of a PyTorch module with other tensors. The user's module is never called or changed."""

import copy
import functools
import random
from collections import deque
from collections.abc import Callable
from types import CellType, FunctionType, MethodType
from typing import cast

import numpy as np
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from research.base import Tree
from research.base.user_code.closures import values_in_reach
from research.errors import UserError, in_one_line
from research.pytorch.sharing import refuse_lost_views, ties_of
from research.pytorch.tensors import jax_dtype

Modes = tuple[tuple[str, bool], ...]
"""Whether each submodule trains, by its name. A parent comes before its children."""


def tensors_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the parameters and buffers. A tied one appears once, under its first name."""
    ties = ties_of(module)
    return {name: tensor for name, tensor in objects_of(module).items() if name not in ties}


def objects_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the `tensors_of(module)`, and the parameters that are tied to them by memory."""
    return dict(module.named_parameters()) | dict(module.named_buffers())


def first_names(module: torch.nn.Module) -> dict[str, str]:
    """Returns the name in `objects_of` for every name of a parameter or a buffer."""
    first = {id(tensor): name for name, tensor in objects_of(module).items()}
    parameters = module.named_parameters(remove_duplicate=False)
    buffers = module.named_buffers(remove_duplicate=False)
    return {name: first[id(tensor)] for name, tensor in (*parameters, *buffers)}


def copy_with(
    module: torch.nn.Module, replace: Callable[[str, torch.Tensor], torch.Tensor] | None = None
) -> torch.nn.Module:
    """Returns a copy of `module` with `replace(name, tensor)` for each parameter and buffer.

    By default the copy has their values, and its tensors share memory wherever the module's do.
    """
    replaced: dict[int, object] = {}
    ties = ties_of(module)
    new: dict[str, torch.Tensor] = {}
    for name, tensor in objects_of(module).items():
        if name in ties:
            new[name] = new[ties[name].first].permute(ties[name].dims)
        elif replace:
            new[name] = replace(name, tensor)
        else:
            new[name] = _on_cpu(tensor, replaced).to(narrowed(tensor))
        if isinstance(tensor, torch.nn.Parameter):
            replaced[id(tensor)] = torch.nn.Parameter(new[name], tensor.requires_grad)
        else:
            replaced[id(tensor)] = new[name]
    try:
        with _CopiesOnCpu():
            copied = copy.deepcopy(module, replaced)
            _rebind_functions(copied, replaced)
    except (TypeError, RuntimeError) as error:
        raise UserError(
            f"{type(module).__name__} cannot be copied ({in_one_line(error)}): remove the "
            "attribute that `copy.deepcopy` refuses, or convert the module before you wrap it"
        ) from error
    originals = cast(list[object], replaced[id(replaced)])  # `deepcopy` keeps them alive there
    views = [("", x) for x in originals if isinstance(x, np.ndarray)]
    code = [(type(submodule), vars(submodule)) for submodule in module.modules()]
    named = values_in_reach(code, np.ndarray | torch.Tensor)  # such as a global variable
    refuse_lost_views(module, [(name, x) for name, x in named if id(x) not in replaced] + views)
    return copied


def _on_cpu(tensor: torch.Tensor, copies: dict[int, object]) -> torch.Tensor:
    """Returns a copy without history. `deepcopy` copies each storage once, but it would give every
    `Parameter` one of its own."""
    plain = copy.deepcopy(tensor.detach(), copies)
    return plain if plain.is_meta else plain.cpu()


class _CopiesOnCpu(torch.overrides.TorchFunctionMode):
    """Lets `deepcopy` take computed tensors, such as those that `weight_norm` and peft keep."""

    def __torch_function__(
        self, function: Tree, types: Tree, arguments: Tree = (), keywords: Tree = None
    ) -> Tree:
        if function is torch.Tensor.__deepcopy__:
            tensor, copies = arguments
            return _on_cpu(tensor, copies).requires_grad_(tensor.requires_grad)
        return function(*arguments, **(keywords or {}))


def _rebind_functions(copied: torch.nn.Module, copies: dict[int, object]) -> None:
    """Lets the hooks and other functions in a `copied` module refer to its own parts.

    `deepcopy` shares functions. So `lambda layer, x, y: setattr(self, "features", y)` would write
    into the user's module, and the copy would read the features of an earlier batch for ever.
    `copies` has the copy of each object by the original's `id`.
    """
    containers: list[Tree] = [vars(submodule) for submodule in copied.modules()]
    containers += [each for each in copies.values() if isinstance(each, dict | list)]
    for container in containers:
        for key in list(container) if isinstance(container, dict) else range(len(container)):
            if isinstance(container[key], FunctionType | MethodType):
                container[key] = _rebound(container[key], copies)


def _rebound(value: Tree, copies: dict[int, object]) -> Tree:
    """Returns the copy of `value`. That of a function has the copies in its closure, its defaults
    and its global variables."""
    if isinstance(value, MethodType):
        return MethodType(_rebound(value.__func__, copies), _rebound(value.__self__, copies))
    if id(value) not in copies and isinstance(value, list | dict | set | deque):
        copies[id(value)] = copy.copy(value)  # its tensors may have a history, and no deep copy
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState | np.ndarray):
        return copy.deepcopy(value, copies)
    if id(value) in copies or not isinstance(value, FunctionType):
        return copies.get(id(value), value)
    copies[id(value)] = value  # a function can be in its own closure

    def rebound_cell(cell: CellType) -> CellType:
        if cell == CellType():  # its variable has no value
            return cell
        if id(cell) not in copies:  # two functions must agree on a `nonlocal` variable
            copies[id(cell)] = CellType(_rebound(cell.cell_contents, copies))
        return cast(CellType, copies[id(cell)])

    variables = value.__globals__
    read = {name: variables[name] for name in value.__code__.co_names if name in variables}
    if changed := {name: copies[id(x)] for name, x in read.items() if id(x) in copies}:
        variables = variables | changed
    closure = tuple(map(rebound_cell, value.__closure__ or ()))
    defaults = tuple(_rebound(default, copies) for default in value.__defaults__ or ())
    function = FunctionType(value.__code__, variables, value.__name__, defaults, closure)
    function.__kwdefaults__ = value.__kwdefaults__
    copies[id(value)] = functools.update_wrapper(function, value)
    return function


def narrowed(tensor: torch.Tensor) -> torch.dtype:
    """Returns the dtype of a weight in a copy: float32 for float64, unless JAX has 64 bits."""
    is_float = tensor.is_floating_point() or tensor.is_complex()
    return getattr(torch, jax_dtype(tensor.dtype).name) if is_float else tensor.dtype


class Twin:
    """A module without its weights, from which graphs for new shapes and modes are made.

    Its tensors are *fake*: they have no memory, but claim to be on the CPU. On the device `meta`,
    a model would take other branches, and could not meet the tensors that it creates.
    """

    def __init__(self, module: torch.nn.Module):
        self._fake_mode = FakeTensorMode()
        self.module = self._without_weights(module)

    def in_modes(self, modes: Modes) -> torch.nn.Module:
        """Returns a copy in these modes. Each export needs a new one: it replaces the dicts and
        lists of a module, while hooks still write into the old ones."""
        module = self._without_weights(self.module)
        set_modes(module, modes)
        return module

    def _without_weights(self, module: torch.nn.Module) -> torch.nn.Module:
        return copy_with(module, lambda _, x: self.fake(x.shape, narrowed(x)))

    def fake(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """Returns a tensor without memory."""
        with self._fake_mode:
            return torch.empty(shape, dtype=dtype, device="cpu")


def set_modes(module: torch.nn.Module, modes: Modes) -> None:
    """Puts each submodule into its mode.

    It calls `train` only where a mode differs from the parent's. So a module that overrides `train`
    still decides for its children, as one does that keeps its BatchNorm frozen.
    """
    trains = dict(modes)
    for name, mode in modes:
        parent = name.rpartition(".")[0]
        while parent not in trains:  # a list has no mode of its own
            parent = parent.rpartition(".")[0]
        if not name or mode != trains[parent]:
            module.get_submodule(name).train(mode)
