"""The steps of a conversion, in their order."""

import operator
from collections.abc import Mapping, Sequence
from pathlib import Path

import jax
import numpy as np
import torch

from research.base import Tree
from research.base.optional_packages import install_command
from research.errors import UserError
from research.models.wrapping.concrete_values import outside_of_traces
from research.pytorch.adapters import adaptable_weights
from research.pytorch.capture import STRIDED_VIEW
from research.pytorch.check import MAX_BYTES, Call, compare, estimated_bytes
from research.pytorch.graph import Graph, run
from research.pytorch.module import Program, TorchModule, modes_of, offer_adapters
from research.pytorch.operations import RULES
from research.pytorch.operations.random import KeyedDraws
from research.pytorch.operations.table import Rule, full_name
from research.pytorch.sharing import refuse_overlaps
from research.pytorch.tensors import Signature, arrays_of, shape_of, to_array
from research.pytorch.twin import objects_of, tensors_of
from research.pytorch.watch import refuse_backward_hooks
from research.pytorch.weights import initial_values

TESTED_VERSIONS = (2, 10), (2, 16)
"""The oldest and the newest PyTorch that the extra `torch` allows."""


class NotCompared(UserError):
    """A module that is too large for the comparison with PyTorch, or has no values."""


def convert(
    module: torch.nn.Module,
    inputs: Sequence[Tree],
    keywords: Mapping[str, Tree],
    safetensors: str | Path | None,
    operations: Mapping[str, Rule],
    check: bool,
) -> TorchModule:
    """Returns the NNX module for `research.from_torch`, which describes the arguments."""
    _check_version()
    _refuse_other_objects(module)
    refuse_backward_hooks(module)
    refuse_overlaps(tensors_of(module))
    rules = RULES | {_operation_name(name): rule for name, rule in operations.items()}
    program = Program(module, rules)
    model = TorchModule(module, program, initial_values(module, safetensors))

    modes = modes_of(model)
    signature = Signature.of(inputs, keywords)
    graph = program.graph(modes, signature)
    offer_adapters(model, adaptable_weights(module, graph))
    arrays = arrays_of(inputs, keywords)
    with outside_of_traces():  # a run builds its model inside of a trace
        _try_rules(module, graph, signature, rules)
        if check and (reason := _reason_not_to_compare(module, graph, arrays)):
            raise NotCompared(
                f"the converted {type(module).__name__} cannot be compared with PyTorch, because "
                f"{reason}: convert a small version of it once, and pass check=False here"
            )
        if check:
            example = [np.asarray(to_array(array)) for array in arrays]
            compare(Call(module, modes, signature, example), graph, rules)
    return model


def _check_version() -> None:
    """Refuses an old PyTorch. With a newer one, the comparison tests each module."""
    version = tuple(map(int, torch.__version__.split(".")[:2]))
    if version < TESTED_VERSIONS[0]:  # with 2.8, a block under `no_grad` gets wrong gradients
        raise UserError(
            f"PyTorch {torch.__version__} is untested, and too old: run "
            f"`{install_command('torch')}`"
        )


def _refuse_other_objects(module: object) -> None:
    if not isinstance(module, torch.nn.Module):
        raise UserError(
            f"`from_torch` needs a torch.nn.Module, but got a {type(module).__name__}: create or "
            "load the module with PyTorch, and pass it with example inputs"
        )
    if isinstance(module, torch.jit.ScriptModule):
        raise UserError("`from_torch` cannot read TorchScript: pass the module that was scripted")
    for name, tensor in objects_of(module).items():
        if torch.nn.parameter.is_lazy(tensor):
            raise UserError(f"`{name}` has no shape yet: call the module once in PyTorch")
        if tensor.layout != torch.strided or type(tensor.data) is not torch.Tensor:
            raise UserError(
                f"`{name}` is a sparse, quantized or distributed tensor: load the module with "
                "plain tensors"
            )


def _operation_name(given: object) -> str:
    """Returns the full name of an operation. Raises UserError if its rule would never be used."""
    name = full_name(str(given))
    try:
        operator.attrgetter(name)(torch.ops)
    except AttributeError:
        if name != STRIDED_VIEW:
            raise UserError(
                f"`operations` has {str(given)!r}, which is no operation of PyTorch: give its "
                'namespace, its name and its overload, as in "aten.gelu.default"'
            ) from None
    return name


def _try_rules(
    module: torch.nn.Module, graph: Graph, signature: Signature, rules: Mapping[str, Rule]
) -> None:
    """Traces the graph, so that a rule refuses now, and not in the first step."""

    def call(inputs: Tree, variables: Tree, key: jax.Array) -> None:
        run(graph, rules, inputs, variables, KeyedDraws(lambda: key))

    shapes = {name: shape_of(tensor) for name, tensor in tensors_of(module).items()}
    jax.eval_shape(call, signature.shapes, shapes, jax.random.key(0))


def _reason_not_to_compare(module: torch.nn.Module, graph: Graph, arrays: list[Tree]) -> str | None:
    if any(tensor.is_meta for tensor in tensors_of(module).values()):
        return "it is on the device `meta`"
    for array in arrays:
        is_shape = isinstance(array, jax.ShapeDtypeStruct | jax.core.Tracer)
        if is_shape or getattr(array, "is_meta", False):
            return "the example has no values"
    if (size := estimated_bytes(module, graph)) > MAX_BYTES:
        return f"that would take about {size / 1e9:.0f} GB with this example"
    return None
