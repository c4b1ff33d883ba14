"""Finds the dimensions of a traced program that must be split together.

    h = gelu(x @ up)      # [batch, hidden]
    y = h @ down          # [batch, width]

The hidden units are one *group*: the columns of `up`, those of `h`, and the rows of `down`.
This file notes how much work the split of each group divides, and what devices then send.
"""

import math
from collections.abc import Container, Iterable, Sequence
from itertools import combinations, product
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.parallel.dimensions.known_splits import has_unknown_window, window_axes
from research.parallel.dimensions.rules import Dimension, Rule, rule_of, shape
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import Atom

Dimensions = tuple[int, ...]
"""An array, as the numbers of its dimensions. The numbers count through the whole program."""

Followed = Dimensions | None
"""An array that depends on a parameter, or None for any other array."""

LARGE_TABLE = 2**24
"""Number of values from which an embedding is split for its memory alone."""


class _Work(NamedTuple):
    """The multiplications of an operation, which a split of any of these dimensions divides."""

    dimensions: Dimensions
    multiplications: int


class _Transfer(NamedTuple):
    """An array that devices send several `times` if a dimension is split."""

    dimension: int
    array: Dimensions
    times: int


class _Matmul(NamedTuple):
    """A `dot_general`."""

    result: Var
    arrays: tuple[Dimensions, Dimensions, Dimensions]
    """Both operands, and the result."""
    batch: Dimensions
    """The dimensions that all three arrays have."""


class _Operation(NamedTuple):
    """An equation without a body, with its arrays."""

    equation: JaxprEqn
    rule: Rule
    followed: Sequence[Followed]
    """The operands, or None for those that depend on no parameter and so need no gradient."""
    operands: Sequence[Dimensions]
    results: Sequence[Dimensions]
    times: int
    """How often the loops around the equation run it."""


class DimensionGroups:
    """The dimensions of all arrays that depend on parameters, in groups, and what a split costs.

    The groups are a union-find structure. A group has the number of one of its dimensions.
    """

    def __init__(
        self, jaxpr: Jaxpr, count: int, devices: int, followed: Container[str] = WITH_BODIES
    ):
        self.devices = devices
        self._followed = followed
        self.sizes: list[int] = []
        """The size of each dimension."""
        self.parents: list[int] = []
        """For each dimension another one of its group, or itself if the group has its number."""
        self.arrays: list[Dimensions] = []
        self.work: list[_Work] = []
        self.transfers: list[_Transfer] = []
        self.tables: list[int] = []
        """The rows of large embeddings."""
        self.fused: list[int] = []
        """The dimensions in which a parameter has its gate beside its value."""
        self.matmuls: list[_Matmul] = []
        self.matrices: set[Dimensions] = set()
        """The operands of matmuls that are weights with three or more dimensions."""
        self.choices: list[int] = []
        """The dimensions that count experts, if such weights have them."""
        self._has_unknown_window = has_unknown_window(jaxpr, devices)
        self.image_rows: list[int] = []
        """The rows and columns of images, if XLA may split a window wrongly. Our own steps guard
        against that, but the weights also steer XLA in the user's other functions."""
        self.weights = [self._new_array(variable) for variable in jaxpr.invars[:count]]
        self.stored = [dimension for weight in self.weights for dimension in weight]
        """The dimensions of all parameters."""
        self.origins = {
            weight[-1]: {number} for number, weight in enumerate(self.weights) if weight
        }
        """The parameters behind each array that depends on nothing else, by its last dimension."""
        self._follow(jaxpr, self.weights, times=1)

    def of(self, dimension: int) -> int:
        """Returns the group of a dimension."""
        while (parent := self.parents[dimension]) != dimension:
            self.parents[dimension] = self.parents[parent]  # shortens the next search
            dimension = parent
        return dimension

    def of_all(self, dimensions: Iterable[int]) -> set[int]:
        """Returns the groups of several dimensions."""
        return {self.of(dimension) for dimension in dimensions}

    def size(self, array: Sequence[int]) -> int:
        """Returns the number of values in an array."""
        return math.prod(self.sizes[dimension] for dimension in array)

    def is_divisible(self, dimension: int) -> bool:
        """Returns whether the devices can split a dimension evenly."""
        return self.sizes[dimension] % self.devices == 0

    def find(self, array: Dimensions, groups: set[int]) -> int | None:
        """Returns the first axis of `array` that is in one of the `groups`."""
        for axis, dimension in enumerate(array):
            if self.of(dimension) in groups:
                return axis
        return None

    def origins_of(self, array: Followed) -> set[int]:
        """Returns the numbers of the parameters behind an array that depends on nothing else."""
        return self.origins.get(array[-1], set()) if array else set()

    def experts(self) -> set[int]:
        """Returns the groups of experts."""
        in_matrices = self.of_all(dimension for matrix in self.matrices for dimension in matrix)
        return in_matrices & self.of_all(self.choices)

    def _new_array(self, atom: Atom) -> Dimensions:
        """Adds an array, each dimension of which is a group of its own."""
        start = len(self.sizes)
        self.sizes += shape(atom)
        array = tuple(range(start, len(self.sizes)))
        self.arrays.append(array)
        self.parents += array
        return array

    def _merge(self, first: int, second: int) -> None:
        """Merges the groups of two dimensions."""
        self.parents[self.of(first)] = self.of(second)

    def _join(self, first: Sequence[int], second: Sequence[int]) -> list[int]:
        """Merges the pairs of dimensions that have equal sizes. Returns the other `first` ones."""
        others = []
        for dimension, partner in zip(first, second, strict=False):
            if self.sizes[dimension] == self.sizes[partner] > 1:
                self._merge(dimension, partner)
            else:
                others.append(dimension)
        return others

    def _join_operand(self, operation: _Operation, operand: int, result: int = 0) -> list[int]:
        """Joins an operand to a result by the rule. Returns the operand's other dimensions."""
        operand_axis_of = operation.rule.shared_axes(operand, result, end=0)
        old = operation.operands[operand]
        new = operation.results[result]
        unequal = self._join(_at(old, operand_axis_of.values()), _at(new, operand_axis_of))
        return [*unequal, *_without(old, {*operand_axis_of.values()})]

    def _send(self, array: Followed, if_split: Sequence[int], times: int) -> None:
        """Notes that a split of any of the dimensions `if_split` sends `array` several `times`."""
        if array is not None:
            self.transfers += [_Transfer(dimension, array, times) for dimension in if_split]

    # Following a program

    def _follow(self, jaxpr: Jaxpr, inputs: Sequence[Followed], times: int) -> list[Followed]:
        """Adds a program that runs several `times`, and returns its outputs."""
        arrays = dict(zip(jaxpr.invars, inputs, strict=False))

        def read(atoms: Sequence[Atom]) -> list[Followed]:
            return [None if isinstance(atom, Literal) else arrays.get(atom) for atom in atoms]

        for equation in jaxpr.eqns:
            operands = read(equation.invars)
            if equation.primitive.name == "optimization_barrier":
                arrays.update(zip(equation.outvars, operands, strict=True))
            elif any(operands):
                results = [self._new_array(result) for result in equation.outvars]
                if equation.primitive.name in self._followed:
                    self._add_call(equation, operands, results, times)
                else:
                    self._add_operation(equation, operands, results, times)
                arrays.update(zip(equation.outvars, results, strict=True))
                self._pass_origins(equation, operands, results)
        return read(jaxpr.outvars)

    def _pass_origins(
        self, equation: JaxprEqn, operands: Sequence[Followed], results: Sequence[Dimensions]
    ) -> None:
        """Notes that results of only weights and scalars are weights too, as after a cast."""
        origins = [
            self.origins_of(operand)
            for operand, atom in zip(operands, equation.invars, strict=True)
            if getattr(atom.aval, "size", 0) > 1
        ]
        if all(origins):
            self.origins |= {result[-1]: set().union(*origins) for result in results if result}

    def _add_call(
        self, equation: JaxprEqn, operands: list[Followed], results: list[Dimensions], times: int
    ) -> None:
        """Adds the bodies of a call, a loop or a condition."""
        for body in bodies_of(equation):
            inputs = self._enter(body, operands, results, times)
            outputs = self._follow(body.jaxpr, inputs, times * body.times)
            for output, result in zip(outputs, results, strict=True):
                # The last dimensions correspond, because a scan stacks its outputs in front.
                self._join((output or ())[::-1], result[::-1])

    def _enter(
        self, body: Body, operands: list[Followed], results: list[Dimensions], times: int
    ) -> list[Followed]:
        """Returns the inputs of a body. A loop's carry has the same split in all iterations."""
        inputs = body.split(operands)
        last_carry = results[: len(inputs.carry)]
        for first, last in zip(inputs.carry, last_carry, strict=False):
            self._join(first or (), last)
        for stack in inputs.stacks:
            if stack:
                # If the scanned dimension is split, each iteration needs the other devices.
                self._send(stack, stack[:1], times * self.sizes[stack[0]])
        rows = [None if stack is None else stack[1:] for stack in inputs.stacks]
        return [*inputs.constants, *last_carry, *rows]

    def _add_operation(
        self, equation: JaxprEqn, followed: list[Followed], results: list[Dimensions], times: int
    ) -> None:
        """Joins the dimensions that the table lets through, and notes what the others cost."""
        operands = [
            array or self._new_array(atom)
            for array, atom in zip(followed, equation.invars, strict=True)
        ]
        for input_axis, result_axis in window_axes(equation) if self._has_unknown_window else ():
            self.image_rows += [operands[0][input_axis], results[0][result_axis]]
        rule = rule_of(equation)
        if rule is None:
            # A guess, which changes only the cost: dimensions keep their places.
            for old, new in product(operands, results):
                lost = self._join(old, new) if len(old) == len(new) else old
                self._send(old, lost, times)
            return

        operation = _Operation(equation, rule, followed, operands, results, times)
        name = equation.primitive.name
        if name in ("dot_general", "ragged_dot_general"):
            self._add_matmul(operation)
        elif name == "conv_general_dilated":
            self._add_convolution(operation)
        elif name in ("reshape", "squeeze"):
            self._add_reshape(operation)
        elif "axes" in equation.params:
            self._add_reduction(operation)
        elif name == "gather":
            self._add_gather(operation)
        else:
            self._add_other(operation)

    # The kinds of operations. `2 * times` counts the forward pass and the backward pass.

    def _add_matmul(self, operation: _Operation) -> None:
        """Adds `y = x @ w`."""
        equation = operation.equation
        rule = operation.rule
        times = operation.times
        x, w = operation.operands[:2]
        y = operation.results[0]
        # The dimensions of each array by their factors, which the arrays share.
        in_x = dict(zip(rule.operands[0], x, strict=True))
        in_w = dict(zip(rule.operands[1], w, strict=True))
        in_y = dict(zip(rule.results[0], y, strict=True))
        for first, second in combinations((in_x, in_w, in_y), 2):
            shared = [factors for factors in first if factors in second]
            self._join(
                [first[factors] for factors in shared], [second[factors] for factors in shared]
            )

        batch = tuple(in_x[factors] for factors in in_y if factors in in_x and factors in in_w)
        rows = tuple(in_x[factors] for factors in in_y if factors not in in_w)
        columns = tuple(in_w[factors] for factors in in_y if factors not in in_x)
        summed = tuple(in_x[factors] for factors in in_x if factors not in in_y)
        self._send(y, summed, times)
        # A split of the columns or the rows needs a sum in the backward pass.
        self._send(operation.followed[0], columns, times)
        self._send(operation.followed[1], rows, times)
        self.work.append(_Work(x + columns, times * self.size(x + columns)))

        matrices = {array for array in (x, w) if len(array) > 2 and self.origins_of(array)}
        self.matrices |= matrices
        if equation.primitive.name == "ragged_dot_general":
            self.choices += [in_w[factors] for factors in in_w if factors not in in_x | in_y]
        else:
            self.matmuls.append(_Matmul(equation.outvars[0], (x, w, y), batch))
            if matrices and len(batch) == 1:
                self.choices += batch

    def _add_convolution(self, operation: _Operation) -> None:
        options = operation.equation.params
        times = operation.times
        self._join_operand(operation, 1)
        unjoined = self._join_operand(operation, 0)
        x_axes, w_axes, y_axes = options["dimension_numbers"]
        x = _at(operation.operands[0], x_axes)  # [batch, in, *positions]
        w = _at(operation.operands[1], w_axes)  # [out, in, *window]
        y = _at(operation.results[0], y_axes)  # [batch, out, *positions]
        if options["feature_group_count"] > 1:
            if x[1] in unjoined:
                self._send(x, [x[1]], 2 * times)
        else:
            # The channels behave as those of a matmul.
            self._join([x[1]], [w[1]])
            self._send(y, [x[1]], times)
            self._send(operation.followed[0], [y[1]], times)
        self._send(x, x[2:] + y[2:], 2 * times)
        self.work.append(_Work(w[:2], times * self.size(y + w[1:])))

    def _add_reshape(self, operation: _Operation) -> None:
        """Joins the dimensions whose major factors agree. A split of any other sends the array."""
        rule = operation.rule
        x = operation.operands[0]
        y = operation.results[0]
        unjoined_x = self._divisible(x, rule.operands[0])
        unjoined_y = self._divisible(y, rule.results[0])

        def join(old: int, new: int) -> None:
            del unjoined_x[old]
            del unjoined_y[new]
            self._merge(old, new)

        for y_axis, x_axis in rule.shared_axes(0, end=0).items():
            if x[x_axis] in unjoined_x and y[y_axis] in unjoined_y:
                join(x[x_axis], y[y_axis])

        # In a gated MLP, [2, hidden] becomes one dimension of a parameter, and two in the result.
        pairs = product([*unjoined_x.items()], [*unjoined_y.items()])
        for (old, old_factors), (new, new_factors) in pairs:
            is_parameter = self.of_all(x) <= self.of_all(self.stored)
            if is_parameter and _doubles(new_factors, old_factors):
                self.fused.append(new)
                join(old, new)
            elif _doubles(old_factors, new_factors) and self.of(old) in self.of_all(self.fused):
                join(old, new)
        self._send(x, [*unjoined_x, *unjoined_y], 2 * operation.times)

    def _divisible(self, array: Dimensions, factors: Sequence[Dimension]) -> dict[int, Dimension]:
        """Returns the factors of those dimensions of `array` that the devices can split."""
        return {
            dimension: its_factors
            for dimension, its_factors in zip(array, factors, strict=True)
            if self.is_divisible(dimension)
        }

    def _add_reduction(self, operation: _Operation) -> None:
        reduced = self._join_operand(operation, 0)
        self._send(operation.results[0], reduced, 2 * operation.times)

    def _add_gather(self, operation: _Operation) -> None:
        indexed = self._join_operand(operation, 0)
        self._send(operation.results[0], indexed, operation.times)
        table = operation.operands[0]
        if len(table) == 2 and self.size(table) >= LARGE_TABLE:
            row_axes = operation.equation.params["dimension_numbers"].collapsed_slice_dims
            self.tables += _at(table, row_axes[:1])

    def _add_other(self, operation: _Operation) -> None:
        """Adds an operation that is elementwise, moves values, or works along one axis."""
        name = operation.equation.primitive.name
        options = operation.equation.params
        if name == "eq" and any(map(self._is_column, operation.followed)):
            self.choices += operation.results[0][-1:]  # as in `one_hot`
        axis = options.get("axis", options.get("dimension"))
        for operand, old in enumerate(operation.operands):
            for result, new in enumerate(operation.results):
                self._send(old, self._join_operand(operation, operand, result), operation.times)
                if isinstance(axis, int) and name not in ("stack", "unstack"):
                    # A sort, a cumulative sum or a concatenation needs its axis whole.
                    self._send(old, new[axis:][:1], operation.times)
                if name == "concatenate":
                    # XLA spreads the split of one part to all others.
                    self._merge(old[options["dimension"]], new[options["dimension"]])

    def _is_column(self, array: Followed) -> bool:
        """Returns whether an array has the shape [..., 1]."""
        if not array:
            return False
        return self.sizes[array[-1]] == 1


def _doubles(factors: Dimension, minor: Dimension) -> bool:
    """Returns whether a dimension with these `factors` is [2, minor], flattened."""
    return bool(minor) and factors[1:] == minor and factors[0].size == 2


def _at(array: Dimensions, axes: Iterable[int]) -> Dimensions:
    return tuple(array[axis] for axis in axes)


def _without(array: Dimensions, axes: set[int]) -> Dimensions:
    return tuple(dimension for axis, dimension in enumerate(array) if axis not in axes)
