"""A captured call of a PyTorch module, as a record without any object of PyTorch.

For `relu(self.layer(x))`, the graph has the input `x`, two variables and two nodes:

    linear = aten.linear.default(input=x, weight=layer.weight, bias=layer.bias)     float32[8, 4]
    relu   = aten.relu.default(x=linear)                                            float32[8, 4]

`run` computes it with a table of rules, and holds each result to the recorded shape and dtype.
"""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cache
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.errors import UserError, in_one_line
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.pytorch.operations.random import Draws
from research.pytorch.operations.table import RUNNING, Rule, Unsupported


@dataclass(frozen=True)
class Reference:
    """An input, a variable, a constant, or a result of a node."""

    name: str
    index: int | None = None
    """Which result, if the node has several."""


class Origin(NamedTuple):
    """The place in the user's model that an operation comes from."""

    submodule: str
    line: str | None

    def __str__(self) -> str:
        submodule = f"`{self.submodule}`" if self.submodule else "the module's `forward`"
        return f"{submodule} ({self.line})" if self.line else submodule

    def sentence(self, problem: str, edit: str) -> str:
        """Returns a refusal, which advises this `edit` only if the line is the user's own."""
        if self.line and re.search(r"\b(site|dist)-packages\b", self.line):
            edit = (
                "this line is in a library, so choose a setting of the model that avoids it, pass "
                "an input that decides shapes as a `research.StaticInput`, or replace that "
                "submodule with one of your own"
            )
        return f"{self} {problem}: {edit}"


@dataclass(frozen=True)
class Node:
    """One call of an operation."""

    name: str
    operation: str
    """The operation's name in PyTorch, such as `aten.add.Tensor`."""
    arguments: Mapping[str, Tree]
    """All arguments of its schema, with a `Reference` for each tensor. `self` is called `x`."""
    result: Tree
    """The shape and dtype that PyTorch has recorded, or a tuple of them."""
    origin: Origin


@dataclass(frozen=True)
class Graph:
    """A call for one mode and one shape of each input."""

    inputs: tuple[str, ...]
    variables: Mapping[str, str]
    """PyTorch's name of the parameter or buffer behind each of these references."""
    constants: Mapping[str, np.ndarray]
    nodes: tuple[Node, ...]
    outputs: Tree
    """What the module returns, with a `Reference` for each tensor."""
    updates: Mapping[str, Reference]
    """The new value of each buffer that the call changes."""


def references(tree: Tree) -> list[Reference]:
    """Returns the references among some arguments or outputs."""
    return [leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, Reference)]


def needed_nodes(nodes: Sequence[Node], wanted: Iterable[Reference]) -> tuple[Node, ...]:
    """Returns the nodes on which the `wanted` values depend, in their order."""
    names = {reference.name for reference in wanted}
    needed = []
    for node in reversed(nodes):
        if node.name in names:
            needed.append(node)
            names.update(reference.name for reference in references(node.arguments))
    return tuple(reversed(needed))


def pruned(graph: Graph) -> Graph:
    """Returns `graph` without the nodes that nothing reads, such as a second call."""
    wanted = references((graph.outputs, graph.updates))
    return replace(graph, nodes=needed_nodes(graph.nodes, wanted))


def run(
    graph: Graph,
    rules: Mapping[str, Rule],
    inputs: Sequence[jax.Array],
    variables: Mapping[str, jax.Array],
    draw: Draws | None,
) -> tuple[Tree, dict[str, jax.Array]]:
    """Returns the outputs of `graph`, and the new values of the buffers that it changes.

    Raises UserError if a rule refuses its arguments, or departs from PyTorch's shape or dtype.
    """
    values: dict[str, Tree] = dict(zip(graph.inputs, inputs, strict=True))
    values |= {name: variables[variable] for name, variable in graph.variables.items()}
    values |= graph.constants
    nodes = {node.name: node for node in graph.nodes}

    def read(leaf: Tree) -> Tree:
        if not isinstance(leaf, Reference):
            return leaf
        value = values[leaf.name]
        if leaf.index is not None:
            value = value[leaf.index]
        if value is None:
            raise _refusal(nodes[leaf.name], f"its result number {leaf.index}")
        return value if isinstance(value, jax.Array) else jnp.asarray(value)

    # PyTorch broadcasts and promotes freely, whatever the user has set for their own JAX code.
    with jax.numpy_rank_promotion("allow"), jax.numpy_dtype_promotion("standard"):
        for node in graph.nodes:
            arguments = jax.tree.map(read, node.arguments)
            values[node.name] = _apply(rules[node.operation], node, arguments, draw)
    updates = {name: jax.lax.stop_gradient(read(new)) for name, new in graph.updates.items()}
    return jax.tree.map(read, graph.outputs), updates


@cache
def parameters_of(rule: Rule) -> frozenset[str]:
    """Returns the names of a rule's parameters."""
    return frozenset(inspect.signature(rule).parameters)


def _apply(rule: Rule, node: Node, arguments: dict[str, Tree], draw: Draws | None) -> Tree:
    if "result" in parameters_of(rule):
        arguments["result"] = node.result
    if "draw" in parameters_of(rule):
        arguments["draw"] = draw
    # Generation names the line of an operation that looks ahead.
    scope = jax.named_scope(f"{{{node.origin}}}") if OUTERMOST.value.is_plain else nullcontext()
    try:
        with RUNNING.changed(origin=node.origin), scope:
            result = rule(**arguments)
    except Unsupported as error:
        raise _refusal(node, str(error)) from None
    except OverflowError as error:
        raise UserError(
            f"{node.operation} in {node.origin} has a number that is too large for its dtype "
            f"({in_one_line(error)}): for 64-bit integers, set JAX_ENABLE_X64=1"
        ) from None
    _check_result(node, result)
    return result


def _refusal(node: Node, feature: str) -> UserError:
    return UserError(
        f"{node.operation} in {node.origin} is not converted with {feature}: give `from_torch` "
        f'your own rule as operations={{"{node.operation}": function}}'
    )


def _check_result(node: Node, result: Tree) -> None:
    """Raises UserError unless a result has PyTorch's shape and dtype. Among several results, a rule
    may return None for those that it does not compute."""
    if isinstance(node.result, tuple):
        pairs = [pair for pair in zip(result, node.result, strict=True) if pair[0] is not None]
    else:
        pairs = [(result, node.result)]
    for actual, expected in pairs:
        if (actual.shape, actual.dtype) != (expected.shape, expected.dtype):
            raise UserError(
                f"the rule for {node.operation} in {node.origin} returns {actual.dtype}"
                f"{list(actual.shape)}, but PyTorch has {expected.dtype}{list(expected.shape)}: "
                f'give `from_torch` a correct rule as operations={{"{node.operation}": function}}'
            )
