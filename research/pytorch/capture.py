"""Makes the `Graph` of one call with `torch.export`.

PyTorch traces the twin, removes all writes in place, and decomposes the operations that have no
rule. This file then copies that graph into our record, and refuses what JAX cannot run.
"""

import keyword
import logging
import operator
import re
import traceback
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import jax
import numpy as np
import torch
from torch import fx
from torch._decomp import get_decompositions
from torch._dynamo.exc import TorchDynamoException
from torch._subclasses.fake_tensor import FakeTensor
from torch.export import ExportedProgram
from torch.export.graph_signature import InputKind, OutputKind
from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode

from research.base import Tree
from research.errors import UserError, in_one_line
from research.pytorch import python_state
from research.pytorch.branches import Decisions, branch_on_value, export_with_guards
from research.pytorch.graph import Graph, Node, Origin, Reference, parameters_of, pruned, references
from research.pytorch.guards import Guard, with_checks
from research.pytorch.known_tensors import KnownTensors
from research.pytorch.operations.table import Rule
from research.pytorch.sharing import Tensors, ties_of
from research.pytorch.simplify import simplified
from research.pytorch.static_input import StaticInput
from research.pytorch.tensors import Signature, jax_dtype, shape_of, to_numpy, torch_dtype
from research.pytorch.twin import Modes, Twin, first_names
from research.pytorch.watch import Watcher, line_of, origin_of

aten = torch.ops.aten

PLACEMENT = (
    "device",
    "layout",
    "memory_format",
    "non_blocking",
    "pin_memory",
    "cudnn_enable",
    "cudnn_enabled",
    "generator",
)
"""Arguments that say where and how PyTorch computes or stores a result. No rule gets them."""

FURTHER_DECOMPOSITIONS = (aten.col2im, aten.grid_sampler_2d, aten.upsample_bicubic2d)
"""Operations that `torch.export` would keep, although PyTorch defines them by simpler ones."""

STRIDED_VIEW = "aten.as_strided.of_a_view"
"""Our name for `as_strided` of a tensor that is not contiguous. It has no rule, as JAX has no
strides."""

UNUSUAL_SEED = 7_406_193_825
"""PyTorch's seed during an export. A module that sets its own seed is unlikely to choose it."""

ROOT = "module"
"""The attribute of the exported wrapper that holds the user's module."""


def capture(twin: Twin, modes: Modes, signature: Signature, rules: Mapping[str, Rule]) -> Graph:
    """Returns the graph of a call in these `modes`. Raises UserError if it has none."""
    tensors = tuple(twin.fake(x.shape, torch_dtype(x.dtype)) for x in signature.shapes)

    def export(decisions: Decisions) -> tuple[ExportedProgram, _Findings]:
        module = twin.in_modes(modes)
        call = _Call(module, signature, decisions)
        with _explained(module), torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(UNUSUAL_SEED)
            return torch.export.export(call, tensors, strict=False), call.found

    with quiet(), torch.inference_mode(False), torch.enable_grad(), _explained(twin.module):
        program, found = export_with_guards(export)
        program = program.run_decompositions(_decompositions(rules))
    graph = _record(program, found.outputs, twin.module)
    outputs, carried, conditions = graph.outputs
    _refuse_carried_tensors(graph, carried, twin.module, rules)
    graph = pruned(replace(graph, outputs=(outputs, conditions)))
    _refuse_unknown_operations(graph, rules)
    _refuse_other_arguments(graph, rules)
    guards = [guard._replace(holds=x) for guard, x in zip(found.guards, conditions, strict=True)]
    graph = replace(simplified(graph, rules), outputs=outputs)
    return with_checks(graph, guards, signature.shapes)


# The export ---------------------------------------------------------------------------------------


class _Findings:
    """What a traced call shows beside its graph. The export resets attributes of modules."""

    outputs: Tree = None
    """The module's results, its `carried_tensors` and the conditions of its guards, with a
    `_Position` for each tensor."""
    guards: Sequence[Guard] = ()


class _Position:
    """The place of a tensor among the flat outputs."""

    def __init__(self, number: int):
        self.number = number


class _Call(torch.nn.Module):
    """The user's module as a function from tensors to tensors, under a `Watcher`."""

    def __init__(self, module: torch.nn.Module, signature: Signature, decisions: Decisions):
        super().__init__()
        self.add_module(ROOT, module)
        self.signature = signature
        self.decisions = decisions
        self.found = _Findings()

    def forward(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        module = self.get_submodule(ROOT)
        variables = first_names(module)
        before = python_state.state_of(module, variables)
        outputs, watcher = self._watch(module, tensors, buffers={})
        self.found.guards = watcher.branches.guards
        conditions = [guard.holds for guard in self.found.guards]
        first = python_state.state_of(module, variables)
        carried = {}
        if python_state.changes(before, first):
            # The second call gets copies of what it may write into, so it leaves no trace.
            buffers = {name: x.clone() for name, x in module.named_buffers() if name in variables}
            _, watcher = self._watch(module, [tensor.clone() for tensor in tensors], buffers)
            second = python_state.state_of(module, variables)
            carried = python_state.carried_tensors(before, first, second, watcher.read)

        flat: list[torch.Tensor] = []

        def numbered(leaf: Tree) -> Tree:
            if isinstance(leaf, torch.SymInt | torch.SymFloat | torch.SymBool):
                raise UserError("the module returns a number from `.item()`: return the tensor")
            if not isinstance(leaf, torch.Tensor):
                return leaf
            flat.append(leaf)
            return _Position(len(flat) - 1)

        self.found.outputs = jax.tree.map(numbered, (outputs, carried, conditions))
        return flat

    def _watch(
        self, module: torch.nn.Module, tensors: Sequence[torch.Tensor], buffers: Tensors
    ) -> tuple[Tree, Watcher]:
        """Calls `module` with these `buffers`. Returns its outputs, and what has watched it."""

        def call(*inputs: Tree, **keywords: Tree) -> Tree:
            return torch.func.functional_call(module, dict(buffers), inputs, keywords)

        is_static = any(isinstance(leaf, StaticInput) for leaf in self.signature.leaves)
        watcher = Watcher(module, self.decisions, KnownTensors(is_static))
        # Errors are explained in here, because the export would print its whole graph with them.
        with _explained(module), watcher:
            outputs = self.signature.call(call if buffers else module, tensors)
        outputs = jax.tree.map(watcher.known.as_constant, outputs)
        watcher.refuse_forgotten_history(jax.tree.leaves(outputs))
        return outputs, watcher


def _decompositions(rules: Mapping[str, Rule]) -> Tree:
    table = torch.export.default_decompositions()
    table.update(get_decompositions(FURTHER_DECOMPOSITIONS))
    for operation in list(table.keys()):
        if str(operation) in rules:
            table.pop(operation)
    return table


@contextmanager
def quiet() -> Iterator[None]:
    """Hides PyTorch's warnings and logs about its own export, on which the user cannot act."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(before)


@contextmanager
def _explained(module: torch.nn.Module) -> Iterator[None]:
    """Turns an error of the module or of its export into one sentence."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # the user's code can raise any
        origin = origin_of(list(traceback.walk_tb(error.__traceback__))[::-1], module)
        if isinstance(error, GuardOnDataDependentSymNode):
            raise UserError(branch_on_value(origin)) from error
        if isinstance(error, TorchDynamoException):  # only these functions run Dynamo in an export
            problem = (
                "calls `torch.cond`, `flex_attention` or another function of functions, which is "
                "not converted"
            )
            edit = "select with `torch.where`, and attend with `scaled_dot_product_attention`"
            raise UserError(origin.sentence(problem, edit)) from error
        raise UserError(
            f"torch.export fails in {origin} ({in_one_line(error)}): make sure that PyTorch can "
            "call the module with these inputs, and that it needs no tensor's value in Python"
        ) from error


# Our record ---------------------------------------------------------------------------------------


class _Sources(NamedTuple):
    """The placeholders of an exported program, as the fields of a `Graph`."""

    inputs: list[str]
    variables: dict[str, str]
    constants: dict[str, np.ndarray]


def _record(program: ExportedProgram, outputs: Tree, module: torch.nn.Module) -> Graph:
    """Returns the graph of the exported program of a `module`."""
    names = first_names(module)
    sources = _sources(program, names)
    calls = (node for node in program.graph.nodes if node.op == "call_function")
    nodes = tuple(_node(node) for node in calls if node.target is not operator.getitem)
    nodes = (*_untie(sources.variables, module), *nodes)

    returned, updates = [], {}
    values = program.graph.output_node().args[0]
    for value, specification in zip(values, program.graph_signature.output_specs, strict=True):
        target = (specification.target or "").removeprefix(f"{ROOT}.")
        if specification.kind == OutputKind.USER_OUTPUT:
            returned.append(_argument(value))
        elif specification.kind == OutputKind.BUFFER_MUTATION and target in names:
            updates[names[target]] = _argument(value)
        elif specification.kind != OutputKind.USER_INPUT_MUTATION:  # JAX's inputs never change
            raise UserError(
                f"a call changes `{target}` in place, which is no buffer: change weights in your "
                "training step, and keep other state with `register_buffer`"
            )

    def resolved(leaf: Tree) -> Tree:
        return returned[leaf.number] if isinstance(leaf, _Position) else leaf

    return Graph(
        inputs=tuple(sources.inputs),
        variables=sources.variables,
        constants=sources.constants,
        nodes=nodes,
        outputs=jax.tree.map(resolved, outputs),
        updates=updates,
    )


def _untie(variables: dict[str, str], module: torch.nn.Module) -> list[Node]:
    """Replaces each of the `variables` that is tied by memory with a node that reads its first."""
    ties = ties_of(module)
    nodes = []
    for reference, name in list(variables.items()):
        if name in ties:
            del variables[reference]
            variables[f"{reference}.first"] = ties[name].first
            arguments = {"x": Reference(f"{reference}.first"), "dims": list(ties[name].dims)}
            result = shape_of(module.get_parameter(name))
            origin = Origin(name.rpartition(".")[0], None)
            nodes.append(Node(reference, "aten.permute.default", arguments, result, origin))
    return nodes


def _sources(program: ExportedProgram, names: Mapping[str, str]) -> _Sources:
    sources = _Sources([], {}, {})
    unread = {node.name for node in program.graph.find_nodes(op="placeholder") if not node.users}
    for specification in program.graph_signature.input_specs:
        name = specification.arg.name
        target = (specification.target or "").removeprefix(f"{ROOT}.")
        if specification.kind == InputKind.USER_INPUT:
            sources.inputs.append(name)
        elif specification.kind in (InputKind.PARAMETER, InputKind.BUFFER):
            sources.variables[name] = names[target]
        elif name not in unread:
            constant = program.constants[specification.target]
            if isinstance(constant, FakeTensor):  # one of the twin's, which the export cannot name
                raise UserError(
                    "a function of the module holds one of its weights or buffers in a variable: "
                    "read it from the module in each call, as in `self.layer.weight`"
                )
            if constant.requires_grad or constant.is_meta:
                raise UserError(
                    f"the module reads `{target}`, which needs a gradient or is on `meta`, "
                    "but is neither its parameter nor its buffer: register it as one"
                )
            sources.constants[name] = to_numpy(constant)
    return sources


def _node(node: fx.Node) -> Node:
    origin = _origin(node)
    if isinstance(node.target, torch._ops.OpOverload):
        arguments = named_arguments(node.target, node.args, node.kwargs)
    else:  # control flow, or arithmetic on the result of `.item()`
        arguments = {"arguments": list(node.args)}
    operation = str(node.target)
    if operation == "aten.as_strided.default" and not _is_contiguous(arguments["x"]):
        operation = STRIDED_VIEW
    arguments = {name: _argument(value) for name, value in arguments.items()}
    return Node(node.name, operation, arguments, _result(node.meta.get("val")), origin)


def _is_contiguous(node: fx.Node) -> bool:
    return node.meta["val"].is_contiguous() and node.meta["val"].storage_offset() == 0


def named_arguments(
    operation: torch._ops.OpOverload, given: Sequence[Tree], named: Mapping[str, Tree]
) -> dict[str, Tree]:
    """Returns all arguments of an operation with their defaults, under the names of a rule."""
    arguments = {}
    for position, argument in enumerate(operation._schema.arguments):
        if argument.name in PLACEMENT:
            continue
        name = "x" if argument.name == "self" else argument.name
        if keyword.iskeyword(name):
            name += "_"
        if position < len(given):
            arguments[name] = given[position]
        else:
            arguments[name] = named.get(argument.name, argument.default_value)
    return arguments


def _argument(value: Tree) -> Tree:
    if isinstance(value, fx.Node) and value.target is operator.getitem:
        source, index = value.args
        return Reference(source.name, index)  # type: ignore[union-attr, arg-type]
    if isinstance(value, fx.Node):
        return Reference(value.name)
    if isinstance(value, list | tuple):
        return [_argument(element) for element in value]
    return jax_dtype(value) if isinstance(value, torch.dtype) else value


def _result(value: Tree) -> Tree:
    """Returns the shape and dtype of a result, or None if the data decide its shape or value."""
    if isinstance(value, list | tuple):
        return tuple(map(_result, value))
    if isinstance(value, torch.Tensor) and all(isinstance(size, int) for size in value.shape):
        return shape_of(value)
    return None


def _origin(node: fx.Node) -> Origin:
    paths = [path for path, _ in node.meta.get("nn_module_stack", {}).values()]
    submodule = paths[-1].removeprefix(ROOT).lstrip(".") if paths else ""
    frames = re.findall(r'File "([^"]+)", line (\d+)', node.meta.get("stack_trace") or "")
    return Origin(submodule, line_of(reversed(frames)))


# What JAX cannot run ------------------------------------------------------------------------------


def _refuse_carried_tensors(
    graph: Graph,
    carried: Mapping[python_state.Path, Reference],
    module: torch.nn.Module,
    rules: Mapping[str, Rule],
) -> None:
    """Raises UserError unless the graph computes the same `carried` tensors in every call."""
    trained = {name for name, parameter in module.named_parameters() if parameter.requires_grad}
    changing = trained | graph.updates.keys()
    varying = {*graph.inputs, *(key for key, name in graph.variables.items() if name in changing)}
    for node in graph.nodes:
        is_random = node.operation in rules and "draw" in parameters_of(rules[node.operation])
        if is_random or any(operand.name in varying for operand in references(node.arguments)):
            varying.add(node.name)
    for path, reference in carried.items():
        if reference.name in varying:
            raise python_state.refusal(path)


def _refuse_unknown_operations(graph: Graph, rules: Mapping[str, Rule]) -> None:
    for node in graph.nodes:
        if node.result is None:
            problem = (
                f"takes a size or a Python number from the values of a tensor ({node.operation}), "
                "but JAX needs fixed shapes"
            )
            edit = "keep numbers in tensors, and mask with `torch.where` instead of selecting"
            raise UserError(node.origin.sentence(problem, edit))
    unknown: dict[str, Origin] = {}
    for node in graph.nodes:
        if node.operation not in rules:
            unknown.setdefault(node.operation, node.origin)
    if unknown:
        listed = ", ".join(f"{operation} in {origin}" for operation, origin in unknown.items())
        raise UserError(
            f"there is no rule for {listed}: write each in JAX, and give it to `from_torch` as "
            f'operations={{"{next(iter(unknown))}": function}}'
        )


def _refuse_other_arguments(graph: Graph, rules: Mapping[str, Rule]) -> None:
    """Raises UserError unless each rule takes exactly the arguments of its operation."""
    for node in graph.nodes:
        if parameters_of(rules[node.operation]) - {"result", "draw"} != node.arguments.keys():
            raise UserError(
                f"the rule for {node.operation} in {node.origin} must take all its arguments by "
                f"name: define it as `def rule({', '.join(node.arguments)})`"
            )
