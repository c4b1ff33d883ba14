"""Adds the adapters of `--adapter lora` to the linear layers of a graph.

    y = linear(x, weight, bias)         frozen = linear(x, weight, bias)
                                        y      = frozen + scale · (x · lora_down) · lora_up

Only a layer whose weight nothing else reads can have one. So the weights that `to_torch` merges
compute the same, and so does peft with the two matrices.
"""

from collections.abc import Mapping
from dataclasses import replace

import torch

from research.pytorch.graph import Graph, Node, Reference, references

OPERANDS = {"aten.linear.default": ("input", "weight"), "aten.addmm.default": ("mat1", "mat2")}
"""The arguments with a layer's input and its weight. `Conv1D` of `transformers` calls `addmm`."""


def adaptable_weights(module: torch.nn.Module, graph: Graph) -> dict[str, bool]:
    """Returns the names of the weights that can have an adapter, and whether each is transposed:
    [outputs, inputs]. An LM head gets none, so that it can run in chunks."""
    readers: dict[str, list[Node]] = {}
    for node in graph.nodes:
        for operand in references(node.arguments):
            if operand.name in graph.variables:
                readers.setdefault(graph.variables[operand.name], []).append(node)
    head = getattr(module, "get_output_embeddings", lambda: None)()
    weights = {}
    for path, layer in module.named_modules():
        is_transposed = isinstance(layer, torch.nn.Linear)
        is_linear = is_transposed or type(layer).__name__ == "Conv1D"
        name = f"{path}.weight"
        if not is_linear or layer is head or name not in readers:
            continue
        if all(x.origin.submodule == path and _weight_of(x, graph) == name for x in readers[name]):
            weights[name] = is_transposed
    return weights


def _weight_of(node: Node, graph: Graph) -> str | None:
    if node.operation not in OPERANDS:
        return None
    _, weight = OPERANDS[node.operation]
    return graph.variables.get(node.arguments[weight].name)


def with_adapters(graph: Graph, scales: Mapping[str, float]) -> Graph:
    """Returns `graph` with an adapter for each weight in `scales`. It reads the further variables
    `WEIGHT.down` and `WEIGHT.up`."""
    nodes = []
    variables = dict(graph.variables)
    for node in graph.nodes:
        weight = _weight_of(node, graph)
        if weight is None or weight not in scales:
            nodes.append(node)
            continue
        frozen = replace(node, name=f"{node.name}.frozen")
        inputs, _ = OPERANDS[node.operation]
        arguments = {"x": node.arguments[inputs], "frozen": Reference(frozen.name)}
        for matrix in ("down", "up"):
            variables[f"{weight}.{matrix}"] = f"{weight}.{matrix}"
            arguments[matrix] = Reference(f"{weight}.{matrix}")
        arguments["scale"] = scales[weight]
        nodes += [frozen, replace(node, operation="reigen.low_rank.default", arguments=arguments)]
    return replace(graph, nodes=tuple(nodes), variables=variables)
