"""Derives rules of tensor and expert parallelism from the traced program of a model.

Dimensions that must be split together form a *group*. The hidden units of an MLP are one: the
columns of its first matrix, its activations, and the rows of its second matrix. Splitting a group
divides the work of its matmuls, and sends the values of the operations that sum over it or need it
whole. Groups are chosen by their work for each value sent, and no array is split twice.

For a transformer, this gives the rules of Shoeybi et al. 2019, *Megatron-LM*, arXiv:1909.08053.

The experts of a mixture are a group too. It has the first dimension of `ragged_dot`'s weights, the
only batch dimension of a matmul with weights, or the last dimension of a one-hot choice.
"""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, product
from statistics import median_low
from typing import Any

from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params

from research.parallel.dimensions.rules import Dimension, Rule, rule_of
from research.parallel.layout import Axes
from research.parallel.sharding_rules import matches

Dimensions = tuple[int, ...]
"""An array, as the numbers of its dimensions."""

WORTHWHILE = 32
"""Multiplications for each value sent from which a group is split. In a model that is too small for
that, groups are split if they come near the best one."""
WORTHWHILE_IF_WIDE = 256
"""Limit to which `WORTHWHILE` rises with the median group. Thin layers then stay whole."""
LARGE_TABLE = 2**24
"""Number of values from which an embedding is split for its memory alone."""
CALLS = ("jit", "closed_call", "remat2", "custom_jvp_call", "custom_vjp_call", "scan", "cond")


def split_dimensions(
    jaxpr: Any, count: int, devices: int, taken: Sequence[int | None] = ()
) -> list[int | None]:
    """Returns the dimension that `devices` should split in each of the first `count` inputs.
    Another axis splits their `taken` dimensions."""
    groups = _Groups(jaxpr, count, devices)
    pairs = zip(groups.weights, taken, strict=False)
    chosen = groups.choose({groups.of(w[n]) for w, n in pairs if n is not None})
    return [groups.find(w, chosen) for w in groups.weights]


def expert_dimensions(jaxpr: Any, count: int) -> list[int | None]:
    """Returns the dimension of the experts in those of the first `count` inputs that are their
    matrices. A router and biases have none."""
    groups = _Groups(jaxpr, count, 1)
    experts = groups.experts()
    matrices = (w for w in groups.matrices if groups.find(w, experts) is not None)
    inputs = {number for w in matrices for number in groups.origins_of(w)}
    return [groups.find(w, experts) if n in inputs else None for n, w in enumerate(groups.weights)]


def axes_in_mixtures(jaxpr: Any) -> dict[Var, list[Axes]]:
    """Returns the logical axes of the operands and the result of each matmul in a mixture, by its
    result. All inputs of `jaxpr` are parameters.

    The experts' matmuls are split by expert. Those that dispatch and combine are split by example.
    """
    groups = _Groups(jaxpr, len(jaxpr.invars), 1)
    experts, examples, found = groups.experts(), set[int](), dict[Var, list[Axes]]()
    for result, arrays, mapped in groups.matmuls:
        if groups.find(sum(arrays, ()), experts) is None:
            continue
        if any(w in groups.matrices for w in arrays):
            names = dict.fromkeys(examples, "group") | dict.fromkeys(experts, "expert")
        elif mapped and (first := groups.of(mapped[0])) not in experts:
            examples.add(first)
            names = {first: "batch"}
        else:
            continue
        found[result] = [tuple(names.get(groups.of(d)) for d in array) for array in arrays]
    return found


def with_axis(name: str, axes: Axes | None, ndim: int, dimension: int | None) -> Any:
    """Returns the `axes` of an array's last dimensions, with `name` added to this `dimension`."""
    if dimension is None:
        return axes
    names: list[Any] = [*[None] * ndim, *(axes or ())][-ndim:]
    own = names[dimension]
    names[dimension] = (name, *(own if isinstance(own, tuple) else [own])) if own else name
    return tuple(names)


def as_rules(axes: Mapping[str, Axes]) -> dict[str, Axes]:
    """Returns few rules that give each parameter its `axes`. A star stands for a layer's number."""
    rules: dict[str, Axes] = {}
    left = dict(axes)
    # A rule matches the end of a path, so longer paths need their rules first.
    for path in sorted(axes, key=lambda path: -path.count(".")):
        if path in left and any(any(left[other]) and matches(other, path) for other in left):
            forms = [re.sub(r"(?<=[._])\d+(?=\.)", "*", path, count=n) for n in (0, 2, 1)]
            for pattern in (*forms, path):
                taken = [other for other in left if matches(pattern, other)]
                if all(left[other] == axes[path] for other in taken):
                    break
            rules[pattern] = axes[path]
            left = {other: left[other] for other in left if other not in taken}
    return rules


class _Groups:
    """The dimensions of all arrays that depend on parameters."""

    def __init__(self, jaxpr: Any, count: int, devices: int):
        self.devices = devices
        self.sizes: list[int] = []
        self.parents: list[int] = []
        self.arrays: list[Dimensions] = []
        self.work: list[tuple[Dimensions, int]] = []
        self.sent: list[tuple[int, Dimensions, int]] = []
        """A dimension, an array that is sent if it is split, and how often."""
        self.tables: list[int] = []
        """The rows of large embeddings."""
        self.fused: list[int] = []
        """The dimensions in which a parameter has its gate beside its value."""
        self.matmuls: list[tuple[Var, tuple[Dimensions, ...], Dimensions]] = []
        """The result of each `dot_general`, its three arrays, and its batch dimensions."""
        self.matrices: set[Dimensions] = set()
        """The operands of matmuls that are weights with three or more dimensions."""
        self.choices: list[int] = []
        """The dimensions that count experts, if such weights have them."""
        self.weights = [self.array(variable) for variable in jaxpr.invars[:count]]
        self.stored = [dimension for array in self.weights for dimension in array]
        self.origins = {w[-1]: {n} for n, w in enumerate(self.weights) if w}
        """The parameters behind each array that depends on nothing else, by its last dimension."""
        self.follow(jaxpr, self.weights, 1)

    def array(self, variable: Any) -> Dimensions:
        start = len(self.sizes)
        self.sizes += getattr(variable.aval, "shape", ())
        self.arrays.append(tuple(range(start, len(self.sizes))))
        self.parents += self.arrays[-1]
        return self.arrays[-1]

    def of(self, dimension: int) -> int:
        """Returns the group of a dimension."""
        while (parent := self.parents[dimension]) != dimension:
            self.parents[dimension], dimension = self.parents[parent], parent
        return dimension

    def size(self, array: Sequence[int]) -> int:
        return math.prod(self.sizes[dimension] for dimension in array)

    def find(self, array: Dimensions, groups: set[int]) -> int | None:
        """Returns the first axis of `array` that is in one of the `groups`."""
        return next((n for n, d in enumerate(array) if self.of(d) in groups), None)

    def origins_of(self, array: Dimensions | None) -> set[int]:
        return self.origins.get(array[-1], set()) if array else set()

    def experts(self) -> set[int]:
        """Returns the groups of experts."""
        return {self.of(d) for w in self.matrices for d in w} & {*map(self.of, self.choices)}

    def choose(self, taken: set[int]) -> set[int]:
        """Returns the groups to split, of those that are not `taken`."""
        work, sent = defaultdict[int, int](int), defaultdict[int, int](int)
        for dimensions, multiplications in self.work:
            for group in {*map(self.of, dimensions)}:
                work[group] += multiplications
        for group, array, times in {(self.of(d), array, times) for d, array, times in self.sent}:
            sent[group] += times * self.size(array)
        neighbors = defaultdict[int, set[int]](set)
        for array in self.arrays:
            for dimension in array:
                neighbors[self.of(dimension)] |= {self.of(d) for d in array if d != dimension}
        barred = taken | {self.of(d) for d, size in enumerate(self.sizes) if size % self.devices}
        merits = {
            group: work[group] / max(sent[group], 1)
            for group in map(self.of, self.stored)
            if work[group] and group not in barred
        }
        least = min(WORTHWHILE, max(merits.values(), default=0) / 8)
        least = max(least, min(WORTHWHILE_IF_WIDE, median_low(merits.values() or [0]) / 8))
        ranked = sorted((g for g in merits if merits[g] >= least), key=lambda g: -merits[g])
        chosen: set[int] = set()
        for group in (*ranked, *map(self.of, self.tables)):
            if group not in barred and neighbors[group].isdisjoint({group, *chosen}):
                chosen.add(group)
        return chosen

    def follow(self, jaxpr: Any, inputs: Sequence[Any], times: int) -> list[Any]:
        """Adds a program that runs several `times`, and returns its outputs. Inputs and outputs
        that depend on no parameter are None."""
        known = dict(zip(jaxpr.invars, inputs, strict=False))

        def read(variables: Any) -> list[Any]:
            return [None if isinstance(v, Literal) else known.get(v) for v in variables]

        for equation in jaxpr.eqns:
            operands = read(equation.invars)
            if equation.primitive.name == "optimization_barrier":
                known.update(zip(equation.outvars, operands, strict=True))
            elif any(operands):
                add = self._call if equation.primitive.name in CALLS else self._operation
                results = [*map(self.array, equation.outvars)]
                add(equation, operands, results, times)
                known.update(zip(equation.outvars, results, strict=True))
                pairs = zip(operands, equation.invars, strict=True)
                origins = [self.origins_of(x) for x, v in pairs if getattr(v.aval, "size", 0) > 1]
                if all(origins):
                    self.origins |= {y[-1]: set().union(*origins) for y in results if y}
        return read(jaxpr.outvars)

    def _join(self, first: Sequence[int], second: Sequence[int]) -> list[int]:
        """Joins the dimensions of equal sizes. Returns the others of the `first` ones."""
        others = []
        for a, b in zip(first, second, strict=False):
            if self.sizes[a] == self.sizes[b] > 1:
                self.parents[self.of(a)] = self.of(b)
            else:
                others.append(a)
        return others

    def _call(self, equation: Any, operands: list[Any], results: list[Any], times: int) -> None:
        name = equation.primitive.name
        for body in list[Any](jaxprs_in_params(equation.params)):
            inputs = operands[len(operands) - len(body.invars) :]  # without the index of a branch
            if name == "scan":
                whole, carried = (
                    sum(a.aval.ndim == b.aval.ndim for a, b in zip(outer, inner, strict=True))
                    for outer, inner in (
                        (equation.invars, body.invars),
                        (equation.outvars, body.outvars),
                    )
                )
                for first, last in zip(inputs[whole - carried : whole], results, strict=False):
                    self._join(first or (), last)
                self.sent += [(x[0], x, times * self.sizes[x[0]]) for x in inputs[whole:] if x]
                inputs[whole - carried :] = results[:carried] + [
                    x and x[1:] for x in inputs[whole:]
                ]
            outputs = self.follow(body, inputs, times * equation.params.get("length", 1))
            for output, result in zip(outputs, results, strict=True):
                self._join((output or ())[::-1], result[::-1])

    def _operation(self, equation: Any, given: list[Any], results: list[Any], times: int) -> None:
        """Joins the dimensions that the table lets through, and notes what the others cost."""
        name, options = equation.primitive.name, equation.params
        operands = [x or self.array(v) for x, v in zip(given, equation.invars, strict=True)]
        x, y = operands[0], [*results, ()][0]
        rule = rule_of(equation)

        def sends(dimensions: Sequence[int], array: Dimensions | None, passes: int = 1) -> None:
            self.sent += [(d, array, passes * times) for d in dimensions if array is not None]

        def joined(operand: int, result: int = 0) -> list[int]:
            """Joins two arrays, and returns the other dimensions of the operand."""
            assert rule is not None
            axes = rule.shared_axes(operand, result, end=0)
            old, new = operands[operand], results[result]
            others = self._join(_at(old, [*axes.values()]), _at(new, [*axes]))
            return [*others, *_without(old, axes.values())]

        if rule is None:  # a guess, which changes only the cost: dimensions keep their places
            for old, new in product(operands, results):
                sends(self._join(old, new) if len(old) == len(new) else old, old)
        elif name in ("dot_general", "ragged_dot_general"):
            self._matmul(equation, rule, given, operands, y, times)
        elif name == "conv_general_dilated":
            joined(1)
            x, w, y = map(_at, (x, operands[1], y), options["dimension_numbers"])
            ungrouped = x[1] in joined(0)
            if options["feature_group_count"] > 1:
                sends(x[1:2] if ungrouped else (), x, 2)
            else:
                self._join(x[1:2], w[1:2])
                sends(x[1:2], y)
                sends(y[1:2], given[0])
            sends(x[2:] + y[2:], x, 2)
            self.work.append((w[:2], times * self.size(y + w[1:])))
        elif name in ("reshape", "squeeze"):
            sends(self._reshape(rule, x, y), x, 2)
        elif "axes" in options:  # a reduction
            sends(joined(0), y, 2)
        elif name == "gather":
            sends(joined(0), y)
            rows = _at(x, options["dimension_numbers"].collapsed_slice_dims)
            self.tables += rows[:1] if len(x) == 2 and self.size(x) >= LARGE_TABLE else ()
        else:
            if name == "eq" and any(each and self.sizes[each[-1]] == 1 for each in given):
                self.choices += y[-1:]  # as in `one_hot`
            axis = options.get("axis", options.get("dimension"))
            for (operand, old), (result, new) in product(enumerate(operands), enumerate(results)):
                sends(joined(operand, result), old)
                if isinstance(axis, int) and name not in ("stack", "unstack"):
                    sends(new[axis:][:1], old)  # as in a sort, a cumulative sum or a concatenation
                if name == "concatenate":  # XLA spreads the split of one part to all others
                    self.parents[self.of(old[axis])] = self.of(new[axis])

    def _matmul(
        self,
        equation: JaxprEqn,
        rule: Rule,
        given: Sequence[Dimensions | None],
        operands: Sequence[Dimensions],
        y: Dimensions,
        times: int,
    ) -> None:
        x, w = operands[:2]
        in_x = dict(zip(rule.operands[0], x, strict=True))
        in_w = dict(zip(rule.operands[1], w, strict=True))
        in_y = dict(zip(rule.results[0], y, strict=True))
        for first, second in combinations((in_x, in_w, in_y), 2):
            shared = [factors for factors in first if factors in second]
            self._join([first[each] for each in shared], [second[each] for each in shared])
        mapped = tuple(in_x[each] for each in in_y if each in in_x and each in in_w)
        rows = tuple(in_x[each] for each in in_y if each not in in_w)
        columns = tuple(in_w[each] for each in in_y if each not in in_x)
        summed = tuple(in_x[each] for each in in_x if each not in in_y)
        # A split of the columns or the rows needs a sum in the backward pass.
        for dimensions, array in (summed, y), (columns, given[0]), (rows, given[1]):
            self.sent += [(each, array, times) for each in dimensions if array is not None]
        self.work.append((x + columns, times * self.size(x + columns)))
        matrices = {each for each in (x, w) if len(each) > 2 and self.origins_of(each)}
        self.matrices |= matrices
        if equation.primitive.name == "ragged_dot_general":
            self.choices += [in_w[each] for each in in_w if each not in in_x | in_y]
        else:
            self.matmuls.append((equation.outvars[0], (x, w, y), mapped))
            self.choices += mapped if matrices and len(mapped) == 1 else ()

    def _reshape(self, rule: Rule, x: Dimensions, y: Dimensions) -> list[int]:
        """Joins the dimensions whose major factors agree. Returns the other divisible ones."""
        before, after = (
            {d: factors for d, factors in zip(array, own, strict=True) if self._divides(d)}
            for array, own in ((x, rule.operands[0]), (y, rule.results[0]))
        )
        for new, old in rule.shared_axes(0, end=0).items():
            if x[old] in before and y[new] in after:
                del before[x[old]], after[y[new]]
                self.parents[self.of(x[old])] = self.of(y[new])
        for (a, old_factors), (b, new_factors) in product([*before.items()], [*after.items()]):
            # [2, hidden] becomes one dimension of a parameter, and two again in the result.
            is_stored = {*map(self.of, x)} <= {*map(self.of, self.stored)}
            fuses = _doubles(new_factors, old_factors) and is_stored
            parts = _doubles(old_factors, new_factors) and self.of(a) in map(self.of, self.fused)
            if fuses or parts:
                self.fused += [b] if fuses else []
                del before[a], after[b]
                self.parents[self.of(a)] = self.of(b)
        return [*before, *after]

    def _divides(self, dimension: int) -> bool:
        return self.sizes[dimension] % self.devices == 0


def _doubles(factors: Dimension, minor: Dimension) -> bool:
    return bool(minor) and factors[1:] == minor and factors[0].size == 2


def _at(array: Dimensions, axes: Sequence[int]) -> Dimensions:
    return tuple(array[axis] for axis in axes)


def _without(array: Dimensions, axes: Collection[Any]) -> Dimensions:
    return tuple(dimension for axis, dimension in enumerate(array) if axis not in axes)
