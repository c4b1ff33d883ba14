"""Derives rules of tensor and expert parallelism from the traced program of a model.

    h = gelu(x @ up)      # [batch, hidden]    ->    up:   (None, "tensor")
    y = h @ down          # [batch, width]           down: ("tensor", None)

Dimensions that must be split together form a *group*. The hidden units of an MLP are one: the
columns of its first matrix, its activations, and the rows of its second matrix. Splitting a group
divides the work of its matmuls, and sends the values of the operations that sum over it or need it
whole. Groups are chosen by their work for each value sent, and no array is split twice.

For a transformer, this gives the rules of Shoeybi et al. 2019, *Megatron-LM*, arXiv:1909.08053.

The experts of a mixture are a group too. It has the first dimension of `ragged_dot`'s weights, the
only batch dimension of a matmul with weights, or the last dimension of a one-hot choice.
"""

import glob
import math
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import combinations, product
from statistics import median_low
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var
from jax.sharding import Mesh

from research.base.plain_text import listed
from research.base.spelling import setting
from research.errors import UserError
from research.parallel.dimensions.known_splits import has_unknown_window, window_axes
from research.parallel.dimensions.rules import Dimension, Rule, rule_of, shape
from research.parallel.jaxprs.bodies import Body, bodies_of
from research.parallel.jaxprs.primitives import WITH_BODIES
from research.parallel.jaxprs.rewriting import Atom
from research.parallel.spmd import layout
from research.parallel.spmd.layout import Axes, Name
from research.parallel.spmd.tables import batch_shares, lookups_in, sends_rows
from research.parallel.weight_rules.axis_names import name_parts
from research.parallel.weight_rules.sharding_rules import matches

Dimensions = tuple[int, ...]
"""An array, as the numbers of its dimensions. The numbers count through the whole program."""
Followed = Dimensions | None
"""An array that depends on a parameter, or None for any other array."""

WORTHWHILE = 32
"""Multiplications for each value sent from which a group is split. In a model that is too small for
that, groups are split if they come near the best one."""
WORTHWHILE_IF_WIDE = 256
"""Limit to which `WORTHWHILE` rises with the median group. Thin layers then stay whole."""
LARGE_TABLE = 2**24
"""Number of values from which an embedding is split for its memory alone."""
_LAYER_NUMBER = re.compile(r"(?<=[._])\d+(?=\.)")


class Unplaced(NamedTuple):
    """A weight with the axes that its rule or its annotation states."""

    name: str
    shape: Sequence[int]
    axes: Axes | None
    tree: int = 0
    """The number of its model. A teacher has its own annotations, or none."""
    is_frozen: bool = False


def unnamed_axes(stated: Iterable[Axes | None], mesh: Mesh) -> set[str]:
    """Returns those of `expert` and `tensor` that the mesh has, and no `stated` name leads to."""
    names = name_parts(tuple(name for axes in stated for name in axes or ()))
    named = layout.rule_of(names).mesh_axes
    return {axis for axis in ("expert", "tensor") if mesh.shape[axis] > 1 and axis not in named}


def with_derived_axes(jaxpr: Jaxpr, weights: Sequence[Unplaced], mesh: Mesh) -> list[Axes | None]:
    """Returns the axes of the `weights`, with `expert` and `tensor` in each tree that lacks them.

    They are the first inputs of `jaxpr`, and frozen ones come last. Raises UserError if `tensor`
    would split nothing.
    """
    unnamed = {
        tree: unnamed_axes((weight.axes for weight in weights if weight.tree == tree), mesh)
        for tree in {weight.tree for weight in weights}
    }
    wanted = set[str]().union(*unnamed.values())
    dimensions: dict[str, list[int | None]] = {}
    if "expert" in wanted:
        dimensions["expert"] = expert_dimensions(jaxpr, len(weights))
    if "tensor" in wanted:
        taken = dimensions.get("expert", [])
        dimensions["tensor"] = _tensor_dimensions(jaxpr, weights, mesh.shape["tensor"], taken)

    axes = [weight.axes for weight in weights]
    for axis, of_weights in dimensions.items():
        for number, (weight, dimension) in enumerate(zip(weights, of_weights, strict=False)):
            if axis in unnamed[weight.tree]:
                axes[number] = with_axis(axis, axes[number], len(weight.shape), dimension)
    if "tensor" in wanted and "tensor" in unnamed_axes(axes, mesh):
        raise _nothing_to_split(jaxpr, weights, mesh.shape["tensor"])
    return axes


def _tensor_dimensions(
    jaxpr: Jaxpr, weights: Sequence[Unplaced], devices: int, taken: Sequence[int | None]
) -> list[int | None]:
    """A frozen matrix can tie all dimensions, and so can `z = z @ w` in a `while`. If nothing is
    split, further attempts leave them out, so that XLA handles them."""
    num_trained = sum(not weight.is_frozen for weight in weights)
    for followed in (WITH_BODIES, {*WITH_BODIES} - {"while"}):
        for count in dict.fromkeys([len(weights), num_trained]):
            split = split_dimensions(jaxpr, count, devices, taken, followed)
            if {*split} != {None}:
                return split
    return split


class Use(NamedTuple):
    """The program's use of a weight, which tells the dimension that `fsdp` may split."""

    window: tuple[int, ...]
    """The dimensions that must stay whole, counted from the end."""
    sends_rows: bool
    """Whether it is a table whose looked-up rows travel, so that no device gathers it."""


def uses_of_inputs(jaxpr: Jaxpr, mesh: Mesh, zero: int, microbatches: float) -> dict[Var, Use]:
    """Returns the use of each input, if so many `microbatches` divide the program's examples."""
    whole = whole_dimensions(jaxpr, mesh.size)
    # Stages 1 and 2 of ZeRO gather all weights.
    lookups = lookups_in(jaxpr, batch_shares(mesh) * microbatches) if zero == 3 else {}
    tables = {table for table in lookups if sends_rows(shape(table), lookups[table], mesh)}
    return {each: Use(tuple(sorted(whole[each])), each in tables) for each in jaxpr.invars}


def whole_dimensions(jaxpr: Jaxpr, devices: int) -> dict[Var, set[int]]:
    """Returns the dimensions of each input that `devices` should not split, counted from the end.

    These are the windows of kernels, and the dimensions that lead to `_Groups.image_rows`.
    """
    whole = _window_dimensions(jaxpr)
    if has_unknown_window(jaxpr, devices):
        groups = _Groups(jaxpr, len(jaxpr.invars), devices)
        rows = groups.of_all(groups.image_rows)
        for variable, array in zip(jaxpr.invars, groups.weights, strict=True):
            axes = enumerate(array, start=-len(array))
            whole[variable] |= {axis for axis, dimension in axes if groups.of(dimension) in rows}
    return whole


def _window_dimensions(jaxpr: Jaxpr) -> dict[Var, set[int]]:
    """Returns the dimensions of a program's values that become the window of a convolution.

    They count from the end, so that they also hold for a stack of kernels.
    """
    windows: dict[Var, set[int]] = defaultdict(set)
    for equation in reversed(jaxpr.eqns):
        for operand, dimensions in _windows_of_operands(equation, windows):
            if isinstance(operand, Var) and dimensions:
                windows[operand] |= dimensions
    return windows


def _windows_of_operands(
    equation: JaxprEqn, windows: Mapping[Var, set[int]]
) -> Iterator[tuple[Atom, set[int]]]:
    name = equation.primitive.name
    for body in bodies_of(equation):
        inner = _window_dimensions(body.jaxpr)
        for operand, variable in zip(body.inputs(equation.invars), body.jaxpr.invars, strict=True):
            yield operand, inner[variable]
    if name == "conv_general_dilated":
        _, kernel = equation.invars
        window = equation.params["dimension_numbers"].rhs_spec[2:]
        yield kernel, {axis - len(shape(kernel)) for axis in window}
    elif name == "transpose":
        order = equation.params["permutation"]
        after = windows.get(equation.outvars[0], ())
        yield equation.invars[0], {order[axis] - len(order) for axis in after}
    else:  # such as a conversion, a flip, or the division of spectral normalization
        for result in filter(windows.get, equation.outvars):
            alike = (operand for operand in equation.invars if shape(operand) == shape(result))
            yield from ((operand, windows[result]) for operand in alike)


def _nothing_to_split(jaxpr: Jaxpr, weights: Sequence[Unplaced], devices: int) -> UserError:
    by_size = sorted(weights, key=lambda weight: -math.prod(weight.shape))
    largest = listed([f"{weight.name} {list(weight.shape)}" for weight in by_size], 3)
    fix = f"give {setting('sharding.rules')}, or use {setting('mesh.fsdp')}"
    if sizes := _indivisible_sizes(jaxpr, len(weights), devices):
        named = listed([*map(str, sizes)], 3)
        fix = f"make the dimensions of size {named} multiples of {devices}, {fix}"
    return UserError(
        f"{setting('mesh.tensor', devices)} finds no matmul to split, and would replicate "
        f"{largest}: {fix}"
    )


def _indivisible_sizes(jaxpr: Jaxpr, count: int, devices: int) -> list[int]:
    """Returns the sizes that keep `devices` from a split. There are none if it has another
    obstacle, as in `x @ w @ w`, which would split both dimensions of `w`."""
    groups = _Groups(jaxpr, count, devices=1)
    chosen = _choose_groups(groups, taken=set())
    sizes = {size for dimension, size in enumerate(groups.sizes) if groups.of(dimension) in chosen}
    return sorted((size for size in sizes if size > 1 and size % devices), reverse=True)


def split_dimensions(
    jaxpr: Jaxpr,
    count: int,
    devices: int,
    taken: Sequence[int | None] = (),
    followed: Container[str] = WITH_BODIES,
) -> list[int | None]:
    """Returns the dimension that `devices` should split in each of the first `count` inputs.

    Another axis splits their `taken` dimensions. Only the bodies of `followed` primitives count.
    """
    groups = _Groups(jaxpr, count, devices, followed)
    taken_groups = {
        groups.of(weight[axis])
        for weight, axis in zip(groups.weights, taken, strict=False)
        if axis is not None
    }
    chosen = _choose_groups(groups, taken_groups)
    return [groups.find(weight, chosen) for weight in groups.weights]


class TensorSplit(NamedTuple):
    """The effect of the derived rules for `tensor`, for the whole batch."""

    dimensions: list[int | None]
    """The split dimension of each weight."""
    multiplications: int
    """Number of those in the forward pass that the devices divide."""
    values_sent: int
    """Number of the values that they add up or gather, forward and backward."""


def tensor_split(jaxpr: Jaxpr, count: int, devices: int) -> TensorSplit:
    """Returns what `split_dimensions` chooses, with its gain and its cost."""
    groups = _Groups(jaxpr, count, devices)
    chosen = _choose_groups(groups, taken=set())
    divided = (work for work in groups.work if chosen & groups.of_all(work.dimensions))
    values_sent = _values_sent(groups)
    return TensorSplit(
        dimensions=[groups.find(weight, chosen) for weight in groups.weights],
        multiplications=sum(work.multiplications for work in divided),
        values_sent=sum(values_sent[group] for group in chosen),
    )


def expert_dimensions(jaxpr: Jaxpr, count: int) -> list[int | None]:
    """Returns the dimension of the experts in those of the first `count` inputs that are their
    matrices. A router and biases have none."""
    groups = _Groups(jaxpr, count, devices=1)
    experts = groups.experts()
    expert_inputs: set[int] = set()
    for matrix in groups.matrices:
        if groups.find(matrix, experts) is not None:
            expert_inputs |= groups.origins_of(matrix)
    return [
        groups.find(weight, experts) if number in expert_inputs else None
        for number, weight in enumerate(groups.weights)
    ]


def axes_in_mixtures(jaxpr: Jaxpr) -> dict[Var, list[Axes]]:
    """Returns the logical axes of the operands and the result of each matmul in a mixture, by its
    result. All inputs of `jaxpr` are parameters.

    The experts' matmuls are split by expert. Those that dispatch and combine are split by example.
    """
    groups = _Groups(jaxpr, len(jaxpr.invars), devices=1)
    experts = groups.experts()
    examples: set[int] = set()
    axes: dict[Var, list[Axes]] = {}
    for matmul in groups.matmuls:
        if all(groups.find(array, experts) is None for array in matmul.arrays):
            continue
        if any(array in groups.matrices for array in matmul.arrays):
            names = dict.fromkeys(examples, "group") | dict.fromkeys(experts, "expert")
        elif matmul.batch and groups.of(matmul.batch[0]) not in experts:
            example_group = groups.of(matmul.batch[0])
            examples.add(example_group)
            names = {example_group: "batch"}
        else:
            continue
        axes[matmul.result] = [
            tuple(names.get(groups.of(dimension)) for dimension in array) for array in matmul.arrays
        ]
    return axes


def with_axis(name: str, axes: Axes | None, ndim: int, dimension: int | None) -> Axes | None:
    """Returns the `axes` of an array's last dimensions, with `name` added to this `dimension`."""
    if dimension is None:
        return axes
    padded: list[Name] = [*[None] * ndim, *(axes or ())]
    names = padded[-ndim:]
    present = names[dimension]
    if not present:
        names[dimension] = name
    elif isinstance(present, tuple):
        names[dimension] = (name, *present)
    else:
        names[dimension] = (name, present)
    return tuple(names)


def as_rules(axes: Mapping[str, Axes]) -> dict[str, Axes]:
    """Returns few rules that give each parameter its `axes`. A star stands for a layer's number."""
    rules: dict[str, Axes] = {}
    unmatched = dict(axes)
    # A rule matches the end of a path, so longer paths need their rules first.
    for path in sorted(axes, key=lambda path: -path.count(".")):
        if path not in unmatched:
            continue
        # A replicated parameter needs a rule only if that of a split one could match it.
        split = (other for other in unmatched if any(unmatched[other]))
        if not any(matches(glob.escape(other), path) for other in split):
            continue
        pattern = _widest_pattern(path, unmatched)
        rules[pattern] = axes[path]
        unmatched = {other: unmatched[other] for other in unmatched if not matches(pattern, other)}
    return rules


def _widest_pattern(path: str, axes: Mapping[str, Axes]) -> str:
    """Returns `path` with stars, such that all parameters that it matches have the same `axes`."""
    literal = glob.escape(path)  # a name may have brackets or stars
    for num_stars in (0, 2, 1):  # 0 replaces all numbers
        pattern = _LAYER_NUMBER.sub("*", literal, count=num_stars)
        if all(axes[other] == axes[path] for other in axes if matches(pattern, other)):
            return pattern
    return literal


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


class _Groups:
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


def _choose_groups(groups: _Groups, taken: set[int]) -> set[int]:
    """Returns the groups to split, of those that are not `taken`."""
    dimensions = range(len(groups.sizes))
    indivisible = (dimension for dimension in dimensions if not groups.is_divisible(dimension))
    barred = taken | groups.of_all(indivisible) | groups.of_all(groups.image_rows)
    neighbors = _neighbors(groups)
    chosen: set[int] = set()
    for group in (*_worthwhile(_merits(groups, barred)), *map(groups.of, groups.tables)):
        # No array is split twice. A group that an array has twice is its own neighbor.
        if group not in barred and neighbors[group].isdisjoint({group, *chosen}):
            chosen.add(group)
    return chosen


def _merits(groups: _Groups, barred: set[int]) -> dict[int, float]:
    """Returns the multiplications for each value sent, for the groups that parameters have."""
    multiplications = defaultdict[int, int](int)
    for work in groups.work:
        for group in groups.of_all(work.dimensions):
            multiplications[group] += work.multiplications
    values_sent = _values_sent(groups)
    return {
        group: multiplications[group] / max(values_sent[group], 1)
        for group in map(groups.of, groups.stored)
        if multiplications[group] and group not in barred
    }


def _values_sent(groups: _Groups) -> defaultdict[int, int]:
    """Returns the number of values that the split of each group sends."""
    # Operations that need the same array for the same group share one transfer.
    transfers = {
        transfer._replace(dimension=groups.of(transfer.dimension)) for transfer in groups.transfers
    }
    values_sent = defaultdict[int, int](int)
    for transfer in transfers:
        values_sent[transfer.dimension] += transfer.times * groups.size(transfer.array)
    return values_sent


def _worthwhile(merits: Mapping[int, float]) -> list[int]:
    """Returns the groups whose split is worth its communication, the best one first."""
    best = max(merits.values(), default=0)
    median = median_low(merits.values() or [0])
    threshold = max(min(WORTHWHILE, best / 8), min(WORTHWHILE_IF_WIDE, median / 8))
    worthwhile = (group for group in merits if merits[group] >= threshold)
    return sorted(worthwhile, key=lambda group: -merits[group])


def _neighbors(groups: _Groups) -> defaultdict[int, set[int]]:
    """Returns for each group the groups of the other dimensions in its arrays."""
    neighbors = defaultdict[int, set[int]](set)
    for array in groups.arrays:
        for dimension in array:
            others = (other for other in array if other != dimension)
            neighbors[groups.of(dimension)] |= groups.of_all(others)
    return neighbors


def _doubles(factors: Dimension, minor: Dimension) -> bool:
    """Returns whether a dimension with these `factors` is [2, minor], flattened."""
    return bool(minor) and factors[1:] == minor and factors[0].size == 2


def _at(array: Dimensions, axes: Iterable[int]) -> Dimensions:
    return tuple(array[axis] for axis in axes)


def _without(array: Dimensions, axes: set[int]) -> Dimensions:
    return tuple(dimension for axis, dimension in enumerate(array) if axis not in axes)
