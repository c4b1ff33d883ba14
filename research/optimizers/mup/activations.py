"""Finds the layers of a model in the graphs of a narrow and a wide copy, for the coordinate check.

A layer is a contraction with a trained weight, or one whose shapes show that it grows with the
width. Its output includes the constants and norms by which the program then scales it.

    h = table[tokens] * √width          `table (lookup)`, an activation, with its constant
    n = h * rsqrt((h * h).mean(-1))     no layer: this sum only normalizes
    q, k = n @ query, n @ key           operands: only other layers read them, so any scale is right
    s = q @ k.T / head_dim              `query × key`, a score: a sum over the width
    logits = n @ table.T / width        `table (tied)`, a final score: no layer follows it
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np

from research.errors import UserError
from research.optimizers.mup.graph import Contraction, Identity, Node, Recording, size_of
from research.optimizers.mup.products import COPIES, SELECTIONS, SUMS

Kind = Literal["activation", "operand", "score"]


class Shape(NamedTuple):
    """The sizes of a contraction in one copy."""

    entries: int
    terms: int


Contractions = Mapping[Identity, Shape]


def shapes_in(graph: Recording) -> dict[Identity, Shape]:
    """Returns the sizes of all contractions of a graph."""
    return {
        node.contraction.identity: Shape(node.entries, node.contraction.terms)
        for node in graph.nodes
        if node.contraction
    }


def width_ratio(shapes: Contractions, first: Contractions) -> float:
    """Returns how many times as wide a copy is as the `first`: the most common ratio by which the
    inputs and the outputs of its weights have grown. Raises UserError if it has other layers."""
    names = [{each.name for each in copy if each.has_weight} for copy in (shapes, first)]
    if others := names[0] ^ names[1]:
        raise UserError(
            f"only some of the `sizes` have the layer {min(others)}: change only their widths"
        )
    common = [identity for identity in shapes if identity in first]
    of_weights = [identity for identity in common if identity.has_weight]
    ratios = Counter(
        size / first_size
        for identity in of_weights or common
        for size, first_size in zip(shapes[identity], first[identity], strict=True)
        if size != first_size
    )
    return ratios.most_common(1)[0][0] if ratios else 1.0


class Layer(NamedTuple):
    """A row of the check. All uses of a weight in the same way are one layer."""

    name: str
    kind: Kind


class Output(NamedTuple):
    """What a layer has computed in one run."""

    values: np.ndarray
    """The entries of all its uses."""
    aligned: float
    """The size that a score would have if all terms of its sums had the same sign."""
    update: float
    """The size of the change that the update of its own weight has caused."""
    terms: int


class Layers:
    """The layers of a model, from the `graph` of one copy and the `shapes` of all copies."""

    def __init__(self, graph: Recording, shapes: Sequence[Contractions]):
        self._graph = graph
        shared = set(shapes[0]).intersection(*shapes)
        self._wide = {each for each in shared if len({c[each].entries for c in shapes}) > 1}
        self._over_width = {each for each in shared if len({c[each].terms for c in shapes}) > 1}
        contractions = {node: node.contraction for node in graph.nodes if node.contraction}
        measured = {
            node: contraction
            for node, contraction in contractions.items()
            if contraction.identity in shared and self._is_layer(node, contraction.identity)
        }
        self._layers = self._named(measured)

        last = self._last_among(measured)
        self.scores = [*dict.fromkeys(self._name(x) for x in last if x.identity not in self._wide)]
        """The names of the final scores."""
        self.doubts: list[str] = []
        """The reasons why these layers may not show all that grows."""
        if wide := [each for each in last if each.identity in self._wide]:
            self.doubts.append(
                f"it has not seen the model's output, since {self._name(wide[-1])} grows with the "
                "width and reaches the result through no matmul or sum: end the model with one"
            )
        elif not self.scores:
            self.doubts.append(
                "it has not seen the model's output, since no matmul or sum leads from the layers "
                "to the result: end the model with one"
            )
        for place in dict.fromkeys(node.kernel for node in graph.nodes if node.kernel):
            self.doubts.append(f"it cannot look into {place}: check a model without that kernel")
        unshared = {each for copy in shapes for each in copy} - shared
        if names := sorted(each.name for each in unshared if each.form != "sum"):
            self.doubts.append(
                f"only some of the `sizes` compute {names[0]} so often: change only their widths"
            )

    def outputs(self, graph: Recording) -> dict[Layer, Output]:
        """Returns the output of each layer in a run of any copy."""
        uses = defaultdict(list)
        for node in graph.nodes:
            if node.contraction and node.contraction.identity in self._layers:
                factor = self._factor_after(node)
                terms = node.contraction.terms
                aligned = factor * terms * float(np.prod(node.operand_sizes))
                update = factor * node.contraction.update
                output = Output(factor * node.contraction.value, aligned, update, terms)
                uses[self._layers[node.contraction.identity]].append(output)
        return {
            layer: Output(
                np.concatenate([output.values for output in outputs]),
                size_of(np.array([output.aligned for output in outputs])),
                size_of(np.array([output.update for output in outputs])),
                outputs[0].terms,
            )
            for layer, outputs in uses.items()
        }

    def _name(self, contraction: Contraction) -> str:
        return self._layers[contraction.identity].name

    def _sums_over_width(self, node: Node) -> bool:
        return node.contraction is not None and node.contraction.identity in self._over_width

    def _is_layer(self, node: Node, identity: Identity) -> bool:
        if identity.form == "sum":  # other sums pool tokens, or add up the loss
            is_relevant = identity.has_weight or identity in self._over_width
        elif identity.has_weight:
            return True
        else:
            is_relevant = identity in self._over_width or identity in self._wide
        return is_relevant and not self._only_normalizes(node)

    def _only_normalizes(self, statistic: Node) -> bool:
        """Returns whether the program only divides by a sum, or centers its terms with it."""
        terms = statistic.operands[0]
        pending = [statistic]
        seen = {statistic}
        while pending:
            node = pending.pop()
            if node in self._graph.results or (node is not statistic and _has_matmul(node)):
                return False
            for user in node.users:
                centers = (
                    user.primitive == "sub"
                    and user.operands[0].weights == terms.weights
                    and user.operands[0].entries == terms.entries > statistic.entries
                )
                if user.is_float and user not in seen and not (centers or _divides(user, node)):
                    seen.add(user)
                    pending.append(user)
        return True

    def _named(self, measured: Mapping[Node, Contraction]) -> dict[Identity, Layer]:
        """Returns the layer to which each of the `measured` contractions belongs."""
        kinds: dict[Identity, Kind] = {}
        operands = self._only_read_by(measured)
        for node, (identity, *_) in measured.items():
            is_of_activations = all(x.is_activation for x in node.operands[:2])
            has_few_outputs = identity not in self._wide
            is_score = (is_of_activations and not identity.has_weight) or has_few_outputs
            if node in operands:  # unless another iteration of its loop has other readers
                kinds.setdefault(identity, "operand")
            elif is_score and identity in self._over_width:
                kinds[identity] = "score"
            else:
                kinds[identity] = "activation"

        layers: dict[Identity, Layer] = {}
        ways: dict[tuple[str, bool], list[tuple[object, ...]]] = defaultdict(list)
        for identity, kind in kinds.items():
            way = identity.form, kind, identity in self._over_width, identity in self._wide
            earlier = ways[identity.name, identity.has_weight]
            if way not in earlier:
                earlier.append(way)
            layers[identity] = Layer(_label(identity, earlier.index(way)), kind)
        return layers

    def _only_read_by(self, layers: Collection[Node]) -> set[Node]:
        """Returns the nodes that reach nothing but `layers`, and these only linearly. A factor can
        move between such a node and its readers, as when queries absorb attention's multiplier."""
        operands: set[Node] = set()
        for node in reversed(self._graph.nodes):
            if node not in self._graph.results and all(
                user in layers or (user in operands and _is_linear(user, node))
                for user in node.users
            ):
                operands.add(node)
        return operands

    def _last_among(self, layers: Mapping[Node, Contraction]) -> list[Contraction]:
        """Returns the `layers` that reach a result through no other layer and no norm."""
        reaching = set(self._graph.results)
        for node in reversed(self._graph.nodes):
            if node in reaching and node not in layers and not self._sums_over_width(node):
                reaching.update(node.operands)
        return [contraction for node, contraction in layers.items() if node in reaching]

    def _factor_after(self, node: Node) -> float:
        """Returns the factor by which the program scales a contraction before it uses it. That is
        1/8 for `(h @ w + bias) / 8`, and 1/64 for the sum in `sqrt(x.sum()) / 8`."""
        factor = 1.0
        power = 1
        while len(node.users) == 1:
            [user] = node.users
            if _has_matmul(user) or self._sums_over_width(user):
                break
            if user.primitive == "sqrt":
                power *= 2
            elif not _is_linear(user, node):
                break
            elif user.primitive == "div":
                factor /= (user.operand_sizes[1] or 1.0) ** power
            elif user.primitive == "mul":
                other = 1 - user.operands.index(node)
                if not _is_scale(user.operands[other]):
                    break
                factor *= user.operand_sizes[other] ** power
            node = user
        return factor


def _label(identity: Identity, earlier_ways: int) -> str:
    """Returns the name of a layer, given the number of earlier layers with the same weights."""
    notes = []
    if identity.form == "lookup":
        notes.append("lookup")
    elif identity.has_weight and earlier_ways:
        notes.append("tied")
    elif not identity.has_weight and "×" not in identity.name:
        notes.append(f"next {identity.form}")
    if earlier_ways > ("tied" in notes):
        notes.append(f"use {earlier_ways + 1}")
    return f"{identity.name} ({', '.join(notes)})" if notes else identity.name


def _has_matmul(node: Node) -> bool:
    return node.contraction is not None and node.contraction.identity.form == "matmul"


def _is_linear(user: Node, operand: Node) -> bool:
    """Returns whether `user` passes on the scale of an `operand`."""
    if user.primitive == "mul":
        return user.operands.count(operand) == 1
    if user.primitive == "div":
        return user.operands[1] is not operand
    return user.primitive in (*SELECTIONS, *SUMS, "select_n", "reduce_sum")


def _divides(user: Node, operand: Node) -> bool:
    """Returns whether `user` divides by an `operand`, or by a root of it."""
    if user.primitive == "div":
        return user.operands[0] is not operand
    return user.primitive == "rsqrt"


def _is_scale(node: Node) -> bool:
    """Returns whether a factor is a constant, a weight, a mask or the inverse of a norm."""
    if not node.is_activation or node.primitive == "rsqrt":
        return True
    if node.primitive in (*COPIES, "div"):
        return _is_scale(node.operands[0])
    return node.primitive == "mul" and all(map(_is_scale, node.operands))
