"""Checks in every call what PyTorch checks: the model's own guards, and the range of indices.

Outside of a compiled step, a failed check raises UserError. In a compiled step, the result becomes
NaN, and `model_checks.py` says how the user still gets the message.

    embedding(weight, ids)          embedding(weight, checked_index(ids))       NaN in that row
    return loss                     return guarded(loss, holds)                 NaN in all outputs

A lookup of floats has the first form, since it keeps the examples of a batch independent.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.base import Tree
from research.pytorch.graph import Graph, Node, Origin, Reference, references
from research.pytorch.operations.table import Result

LOOKUPS = ("embedding", "gather", "index", "index_select")
WRITES = ("index_put", "one_hot", "scatter", "scatter_add", "scatter_reduce")

_FLAG = jax.ShapeDtypeStruct((), jnp.bool_)


class Guard(NamedTuple):
    """A condition that good inputs meet."""

    holds: Tree
    """A boolean scalar: first a tensor, and then its `Reference`."""
    origin: Origin
    complaint: str


class _Index(NamedTuple):
    """An index in an `argument` of a node, `into` the axis `dim` of a tensor."""

    reference: Reference
    argument: str
    into: Reference
    dim: int
    wraps: bool
    """Whether negative numbers count from the end."""


def with_checks(graph: Graph, guards: Sequence[Guard], shapes: Sequence[Result]) -> Graph:
    """Returns `graph` with checks of these `guards`, and of the indices that depend on its inputs,
    which have these `shapes`."""
    # The shape and dtype of each value that depends on the inputs, and may be a bad index.
    untrusted = dict(zip(map(Reference, graph.inputs), shapes, strict=True))
    all_guards = list(guards)
    nodes = []
    for node in graph.nodes:
        arguments = dict(node.arguments)
        flags = []  # they follow the node, because that of `one_hot` needs its shape
        for index in _indices(node):
            like = untrusted.get(index.reference)
            if like is None or like.dtype in (jnp.bool_, jnp.uint8):  # a mask has no range
                continue
            check = _check(node, index, like)
            if check.result is _FLAG:
                flags.append(check)
                all_guards.append(Guard(Reference(check.name), node.origin, "gets a bad index"))
                continue
            nodes.append(check)
            if isinstance(arguments[index.argument], list):
                arguments["indices"] = [*arguments["indices"]]
                arguments["indices"][index.dim] = Reference(check.name)
            else:
                arguments[index.argument] = Reference(check.name)
        nodes += [replace(node, arguments=arguments), *flags]
        # As in PyTorch, a guard speaks before the operation that it protects.
        nodes += [_complaining(guard) for guard in guards if guard.holds.name == node.name]
        if any(operand in untrusted for operand in references(node.arguments)):
            untrusted |= _untrusted_results(node)
    return _with_guarded_outputs(replace(graph, nodes=tuple(nodes)), all_guards)


def _complaining(guard: Guard) -> Node:
    arguments = {"holds": guard.holds, "complaint": guard.complaint}
    return Node(f"{guard.holds.name}.check", "reigen.check.default", arguments, _FLAG, guard.origin)


def _kind(node: Node) -> str:
    """Returns `scatter` for `aten.scatter.src`."""
    return node.operation.split(".")[1]


def _indices(node: Node) -> list[_Index]:
    """Returns the indices of a lookup or a write."""
    arguments = node.arguments
    if not node.operation.startswith("aten.") or _kind(node) not in (*LOOKUPS, *WRITES):
        return []
    if _kind(node) == "embedding":
        return [_Index(arguments["indices"], "indices", arguments["weight"], 0, wraps=False)]
    if _kind(node) == "one_hot":
        return [_Index(arguments["x"], "x", Reference(node.name), -1, wraps=False)]
    if "index" in arguments:
        return [_Index(arguments["index"], "index", arguments["x"], arguments["dim"], wraps=False)]
    return [
        _Index(reference, "indices", arguments["x"], dim, wraps=True)
        for dim, reference in enumerate(arguments["indices"])
    ]


def _check(node: Node, index: _Index, like: Result) -> Node:
    """Returns the node that checks an `index` of `node`."""
    name = f"{node.name}.index{index.dim}"
    arguments = {"index": index.reference, "x": index.into, "dim": index.dim, "wraps": index.wraps}
    if _kind(node) in LOOKUPS and jnp.issubdtype(node.result.dtype, jnp.floating):
        return Node(name, "reigen.checked_index.default", arguments, like, node.origin)
    return Node(name, "reigen.in_range.default", arguments, _FLAG, node.origin)


def _untrusted_results(node: Node) -> dict[Reference, Result]:
    if not isinstance(node.result, tuple):
        return {} if _kind(node) in ("argmax", "argmin") else {Reference(node.name): node.result}
    # The second result of these is a valid index. So the routing of experts gets no check.
    results = node.result[:1] if _kind(node) in ("max", "min", "sort", "topk") else node.result
    return {Reference(node.name, number): result for number, result in enumerate(results)}


def _with_guarded_outputs(graph: Graph, guards: Sequence[Guard]) -> Graph:
    nodes = {node.name: node for node in graph.nodes}

    def guarded(output: Tree) -> Tree:
        if not isinstance(output, Reference) or output.name not in nodes:
            return output
        result = nodes[output.name].result
        if output.index is not None:
            result = result[output.index]
        for guard in guards:
            name = f"guarded.{len(nodes)}"
            arguments = {"x": output, "holds": guard.holds}
            nodes[name] = Node(name, "reigen.guarded.default", arguments, result, guard.origin)
            output = Reference(name)
        return output

    outputs = jax.tree.map(guarded, graph.outputs)
    return replace(graph, nodes=tuple(nodes.values()), outputs=outputs)
