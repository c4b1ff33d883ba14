"""The public function. It imports PyTorch only when it is called, since that is an extra."""

import importlib.util
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from research.base import Tree
from research.base.optional_packages import install_command
from research.errors import UserError, place_of_caller

if TYPE_CHECKING:
    import torch

    from research.pytorch.module import TorchModule


def require_pytorch(feature: str) -> None:
    """Raises UserError with the command that installs PyTorch, if it is missing."""
    if importlib.util.find_spec("torch") is None:
        raise UserError(f"{feature} needs PyTorch: run `{install_command('torch')}`")


def from_torch(
    module: "torch.nn.Module",
    /,
    *example_inputs: Tree,
    safetensors: str | Path | None = None,
    operations: Mapping[str, Callable[..., Tree]] | None = None,
    check: bool = True,
    **example_keywords: Tree,
) -> "TorchModule":
    """Converts a PyTorch module into an NNX module, which is called like the original.

    Parameters keep their names and shapes. Those that require a gradient become `nnx.Param`, with
    at least 32 bits. The result starts in the mode of `module`, and takes other batch sizes and
    lengths too. Its method `to_torch(module)` writes the weights back. The conversion does not
    change `module`.

    Args:
        module: any `torch.nn.Module` that `torch.export` can trace.
        *example_inputs: the arguments of one call, as tensors or arrays. A small batch is enough.
        safetensors: a file, a folder or a model of the Hugging Face Hub, from which each device
            reads a slice of each weight. Use it for a module on the device `meta`.
        operations: your own JAX functions for operations, by names such as `aten.polar.default`.
            Each takes all arguments of the operation's schema by name, with `x` for `self`.
        check: whether to compare outputs and gradients with PyTorch's on the example, over several
            updates. A module that is too large for that, or has no values, needs False.
        **example_keywords: the arguments of that call by name.

    Returns:
        The NNX module.

    Raises:
        UserError: for an unknown operation, a branch on values that is no guard, a backward hook,
            an `autograd.Function`, state in Python, or a result that differs from PyTorch's.

    Example:
        >>> import research
        >>> import torch
        >>> layers = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.ReLU())
        >>> model = research.from_torch(layers, torch.ones(3, 4))
        >>> model(torch.ones(5, 4).numpy()).shape
        (5, 2)
    """
    require_pytorch("`from_torch`")
    from research.pytorch.convert import convert

    operations = operations or {}
    try:
        return convert(module, example_inputs, example_keywords, safetensors, operations, check)
    except UserError as error:
        error.at(place_of_caller())  # the cause often lies in a library
        raise
