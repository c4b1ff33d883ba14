"""Gives masks, experts and adapters the forms that the compiler's passes know.

`transformers` and peft write them in ways that suit PyTorch. Each step below keeps all values:

    mask[arange(batch)[:, None], arange(keys)]          mask, reshaped
    cumsum(diff(arange(n)) != 1)                        zeros, so a causal mask has no documents
    empty.index_copy(0, order, rows)                    rows[argsort(order)]
    grouped_mm(x, w, cumsum(histc(sort(chosen))))       ragged_dot(x, w, bincount(chosen))
    matmul(x, w.T)                                      linear(x, w)
    linear(eye(n), w)                                   w.T
"""

import math
from collections.abc import Mapping
from dataclasses import replace

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.models.wrapping.concrete_values import outside_of_traces
from research.pytorch.graph import (
    Graph,
    Node,
    Reference,
    needed_nodes,
    parameters_of,
    pruned,
    references,
    run,
)
from research.pytorch.operations import RULES
from research.pytorch.operations.table import Rule

RESHAPES = ("aten.view.default", "aten.unsqueeze.default", "aten.alias.default")
SORTS = ("aten.sort.default", "aten.sort.stable")


def simplified(graph: Graph, rules: Mapping[str, Rule]) -> Graph:
    """Returns `graph` after all steps. An operation with a rule of the user stays as it is."""
    simplifier = _Simplifier({name for name in RULES if rules[name] is RULES[name]})
    for node in graph.nodes:
        simplifier.add(node)
    return pruned(replace(graph, nodes=tuple(simplifier.nodes.values())))


class _Simplifier:
    """Collects the nodes of a graph in their order, and replaces some."""

    def __init__(self, known: set[str]):
        self.nodes: dict[str, Node] = {}
        self._known = known
        self._constants: set[str] = set()
        """The nodes that depend on no input, variable or random number."""

    def add(self, node: Node) -> None:
        steps = {
            "aten.index.Tensor": self._without_ranges,
            "aten.cumsum.default": self._folded,
            "aten.linear.default": self._without_identity,
            "aten.matmul.default": self._as_linear,
            "aten.index_put.default": self._as_unsort,
            "aten._grouped_mm.default": self._as_ragged_dot,
            "transformers.grouped_mm_fallback.default": self._as_ragged_dot,
        }
        if node.operation in self._known:
            is_random = "draw" in parameters_of(RULES[node.operation])
            operands = {reference.name for reference in references(node.arguments)}
            if not is_random and operands <= self._constants:
                self._constants.add(node.name)
            if node.operation in steps:
                node = steps[node.operation](node) or node
        self.nodes[node.name] = node

    def _source(self, value: Tree, *operations: str) -> Node | None:
        """Returns the node that computes `value`, if it is one of these operations."""
        node = self.nodes.get(value.name) if isinstance(value, Reference) else None
        return node if node and node.operation in operations else None

    # Masks ----------------------------------------------------------------------------------------

    def _without_ranges(self, node: Node) -> Node | None:
        """Replaces a gather of all elements in their order by a reshape."""
        x = self.nodes.get(node.arguments["x"].name)
        indices = node.arguments["indices"]
        if x is None or isinstance(x.result, tuple) or not all(map(self._is_range, indices)):
            return None
        shapes = [self.nodes[index.name].result.shape for index in indices]
        if tuple(map(math.prod, shapes)) != x.result.shape:
            return None
        # Each range must lie along one axis, and these axes must be in the order of the ranges.
        axes = [[i - len(shape) for i, size in enumerate(shape) if size > 1] for shape in shapes]
        flat = [axis for own in axes for axis in own]
        if any(len(own) > 1 for own in axes) or flat != sorted(set(flat)):
            return None
        arguments = {"x": node.arguments["x"], "size": list(node.result.shape)}
        return replace(node, operation="aten.view.default", arguments=arguments)

    def _is_range(self, value: Reference | None) -> bool:
        """Returns whether the elements of `value` are 0, 1, 2, and so on."""
        if reshape := self._source(value, *RESHAPES):
            return self._is_range(reshape.arguments["x"])
        if addition := self._source(value, "aten.add.Tensor"):
            return addition.arguments["other"] == 0 and self._is_range(addition.arguments["x"])
        arange = self._source(value, "aten.arange.start_step")
        if arange is None:
            return False
        return arange.arguments["start"] == 0 and arange.arguments["step"] == 1

    def _folded(self, node: Node) -> Node | None:
        """Replaces constant integers that are all equal by their value."""
        if node.name not in self._constants or not jnp.issubdtype(node.result.dtype, jnp.integer):
            return None
        output = Reference(node.name)
        nodes = needed_nodes([*self.nodes.values(), node], [output])
        graph = Graph((), variables={}, constants={}, nodes=nodes, outputs=output, updates={})
        with outside_of_traces():
            values = np.unique(jax.jit(lambda: run(graph, RULES, (), {}, None)[0])())
        if len(values) != 1:
            return None
        arguments = {"size": node.result.shape, "fill_value": values.item(), "dtype": None}
        return replace(node, operation="aten.full.default", arguments=arguments)

    # Adapters -------------------------------------------------------------------------------------

    def _as_linear(self, node: Node) -> Node | None:
        """Replaces Falcon's form of a linear layer by the one that gets an adapter."""
        permute = self._source(node.arguments["other"], "aten.permute.default")
        if permute is None or permute.arguments["dims"] != [1, 0]:
            return None
        arguments = {"input": node.arguments["x"], "weight": permute.arguments["x"], "bias": None}
        return replace(node, operation="aten.linear.default", arguments=arguments)

    def _without_identity(self, node: Node) -> Node | None:
        """Replaces a layer's output for the identity matrix by its weight, which DoRA reads so.

        That matrix has the layer's input dimension twice, so `tensor` would not split it.
        """
        eye = self._source(node.arguments["input"], "aten.eye.default")
        if eye is None or node.arguments["bias"] is not None or node.result.ndim != 2:
            return None
        arguments = {"x": node.arguments["weight"], "dims": [1, 0]}
        return replace(node, operation="aten.permute.default", arguments=arguments)

    # Experts --------------------------------------------------------------------------------------

    def _sort_of_vector(self, value: Tree, index: int) -> Node | None:
        """Returns the sort whose values (`index` 0) or order (1) `value` is."""
        sort = self._source(value, *SORTS)
        return sort if sort and value.index == index and sort.result[0].ndim == 1 else None

    def _as_unsort(self, node: Node) -> Node | None:
        """Replaces a write of all rows in the order of a sort by a gather."""
        order, *others = node.arguments["indices"]
        sort = self._sort_of_vector(order, 1)
        rows = self.nodes.get(node.arguments["values"].name)
        if others or node.arguments["accumulate"] or sort is None or rows is None:
            return None
        if rows.result != node.result or sort.result[1].shape != node.result.shape[:1]:
            return None
        arguments = {"rows": node.arguments["values"], "order": order}
        return replace(node, operation="reigen.unsort.default", arguments=arguments)

    def _as_ragged_dot(self, node: Node) -> Node | None:
        """Lets the grouped matmuls of a layer share one array with the sizes of their groups."""
        rows, matrices, ends, *options = node.arguments.values()
        if any(options) or ends is None or node.result.ndim != 2 or ends.name not in self.nodes:
            return None
        name = f"{ends.name}.sizes"
        if name not in self.nodes:
            self.nodes[name] = self._sizes(name, ends)
        arguments = {"rows": rows, "matrices": matrices, "sizes": Reference(name)}
        return replace(node, operation="reigen.ragged_dot.default", arguments=arguments)

    def _sizes(self, name: str, ends: Reference) -> Node:
        source = self.nodes[ends.name]
        if chosen := self._counted_choices(ends):
            result = jax.ShapeDtypeStruct(source.result.shape, jax.dtypes.canonicalize_dtype(int))
            return Node(name, "reigen.bincount.default", {"x": chosen}, result, source.origin)
        return Node(
            name, "reigen.group_sizes.default", {"ends": ends}, source.result, source.origin
        )

    def _counted_choices(self, ends: Reference) -> Reference | None:
        """Returns `chosen` if `ends` is `cumsum(histc(sort(chosen)))` with a bin for each expert,
        and `chosen` are the indices of a `topk`, which are never negative."""
        cumsum = self._source(ends, "aten.cumsum.default")
        histogram = cumsum and self._source(cumsum.arguments["x"], "aten.histc.default")
        if not histogram:
            return None
        counted, bins, lowest, highest = histogram.arguments.values()
        if conversion := self._source(counted, "aten._to_copy.default"):
            counted = conversion.arguments["x"]
        sort = self._sort_of_vector(counted, 0)
        if sort is None or (lowest, highest) != (0, bins - 1):
            return None
        choices = sort.arguments["x"]
        while reshape := self._source(choices, *RESHAPES, "aten.clone.default"):
            choices = reshape.arguments["x"]
        is_index = self._source(choices, "aten.topk.default") and choices.index == 1
        return sort.arguments["x"] if is_index else None
