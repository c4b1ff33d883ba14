"""Chooses another dimension for the devices wherever an operation runs along the tokens.

    steps = x @ w                            [tokens, channels]            by tokens
    kept = exp(steps[..., None] * rates)     [tokens, channels, state]     by channels
    states = scan(recurrence, kept)          [tokens, channels, state]     by channels
    y = states.sum(-1)                       [tokens, channels]            by channels
    z = y @ v                                [tokens, width]               by tokens

A device needs all tokens for such an operation, but only some channels, heads or examples. Devices
exchange the one for the other, as in DeepSpeed-Ulysses (Jacobs et al. 2023, arXiv:2309.14509).

The operations around it may run in either way. They join its *region* if that sends fewer bytes:
above, `steps` and `y` travel in place of the far larger `kept` and `states`.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import starmap
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.propagation import Places, Splits, splits_of
from research.parallel.dimensions.rules import CUMULATIVE, Reduction, shape
from research.parallel.dimensions.splits import Split, divide
from research.parallel.dimensions.tokens import Tokens, walks_along, whole_axis
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import reads, variables
from research.parallel.jaxprs.primitives import LOOPS, MATMULS
from research.parallel.jaxprs.rewriting import bytes_of


class Region(NamedTuple):
    """Operations that run with all tokens on each device."""

    equations: set[JaxprEqn]
    places: Places
    """The dimension that the devices split, in each array that has it. It is empty if the
    operation mixes all dimensions, so that every device has to repeat it."""


class _Offer(NamedTuple):
    """The region for one dimension."""

    region: Region
    cost: float
    """The bytes that it sends, for each of its operations along the tokens."""


class Regions:
    """Finds the regions among the equations of one program, but not inside of its calls."""

    def __init__(
        self, program: Jaxpr, tokens: Tokens, places: Places, devices: Callable[[Var, int], int]
    ):
        """`places` are those of the tokens. `devices(array, axis)` is the number of devices that
        would share an axis. For the examples, those that split the batch count too."""
        self._program = program
        self._tokens = tokens
        self._places = places
        self._devices = devices
        self._neighbors = _equations_by_array(program)
        self._along: set[JaxprEqn] = set()
        self._fixed: set[JaxprEqn] = set()
        """The equations that can join no region, or no further one."""

    def by_equation(self) -> dict[JaxprEqn, Region]:
        """Returns the region of each equation that has one."""
        for equation in self._program.eqns:
            operands = splits_of(equation.invars, self._places)
            parts = [*self._parts_of(equation, operands)] if any(operands) else []
            if not parts or any(_stays_with_tokens(*part) for part in parts):
                self._fixed.add(equation)
            elif any(runs_along(part, self._tokens, splits) for part, splits in parts):
                self._along.add(equation)
        regions: dict[JaxprEqn, Region] = {}
        for equation in self._program.eqns:
            is_open = equation in self._along and equation not in self._fixed
            if is_open and (region := self._best_region(equation)):
                self._fixed |= region.equations
                regions |= dict.fromkeys(region.equations, region)
        return regions

    def _parts_of(self, equation: JaxprEqn, operands: Splits) -> Iterator[tuple[JaxprEqn, Splits]]:
        """Yields the operations on tokens in a call. A loop along the tokens counts as one."""
        if not bodies_of(equation) or runs_along(equation, self._tokens, operands):
            yield equation, operands
            return
        for inner, splits in _inside(equation, self._tokens, operands):
            yield from self._parts_of(inner, splits)

    def _best_region(self, equation: JaxprEqn) -> Region | None:
        """Returns None for a call without a free dimension, whose body may have regions."""
        with_tokens = [array for array in variables(equation.invars) if array in self._places]
        largest = max(with_tokens, key=bytes_of)
        offers = [self._offer(equation, largest, axis) for axis in range(len(shape(largest)))]
        if best := min(filter(None, offers), key=lambda offer: offer.cost, default=None):
            return best.region
        is_call = not runs_along(equation, self._tokens, splits_of(equation.invars, self._places))
        return None if is_call else Region({equation}, places={})

    def _offer(self, equation: JaxprEqn, array: Var, axis: int) -> _Offer | None:
        """Returns the region in which the devices split this `axis` of an operand, if they can."""
        size = shape(array)[axis]
        devices = self._devices(array, axis)
        parts = self._devices(array, self._places[array].axis)
        waste = math.ceil(size / devices) * devices / size  # XLA pads the axis
        if axis == self._places[array].axis or waste >= parts:
            return None
        start = _dimension_in(equation, array, Split(axis, size))
        if start is None:
            return None
        zone, places = self._zone(equation, start, size, devices)
        # An array that lacks the dimension goes to all devices, and any other to one of them.
        costs = {
            each: bytes_of(each) * (1 if each in places else parts)
            for member in zone
            for each in _arrays_of(member)
            if each in self._places
        }
        along = self._along.intersection(zone)
        equations, cost = self._cheapest_part(zone, along, costs)
        return _Offer(Region(equations, places), cost * waste / len(along))

    def _zone(
        self, first: JaxprEqn, start: Places, size: int, devices: int
    ) -> tuple[list[JaxprEqn], Places]:
        """Returns all equations around the `first` that so many `devices` can split by the same
        dimension, which has this `size` at the `start`."""

        def keeps_shards(array: Var, split: Split) -> bool:
            """A constraint names no minor factor of an axis. And if 6 heads are padded to 8, their
            shards are not those of [heads × features]."""
            is_aligned = split.stride == size or math.gcd(split.stride, size) % devices == 0
            return is_aligned and split == whole_axis(array, split.axis)

        zone = [first]
        places = dict(start)
        seen = {first}
        arrays = [*start]
        for array in arrays:  # a breadth-first search: the list grows
            for equation in self._neighbors[array] if array in self._places else ():
                if equation in seen or equation in self._fixed:
                    continue
                seen.add(equation)
                found = _dimension_in(equation, array, places[array])
                if not found or not _agrees(equation, found, places):
                    continue
                if all(starmap(keeps_shards, found.items())):
                    zone.append(equation)
                    arrays += [each for each in found if each not in places]
                    places |= found
        return zone, places

    def _cheapest_part(
        self, zone: Sequence[JaxprEqn], along: set[JaxprEqn], costs: dict[Var, int]
    ) -> tuple[set[JaxprEqn], int]:
        """Returns the part of a `zone` around the operations `along` the tokens whose border has
        the cheapest arrays, and their cost."""
        nodes = {equation: number for number, equation in enumerate(zone, start=2)}
        nodes |= dict.fromkeys(along, _INSIDE)
        program = self._program
        at_ends = {*program.constvars, *program.invars, *variables(program.outvars)}
        nets = []
        for array in costs:
            net = {nodes.get(equation, _OUTSIDE) for equation in self._neighbors[array]}
            nets.append(net | {_OUTSIDE} if array in at_ends else net)
        inside = _minimum_cut(len(zone) + 2, nets, [*costs.values()])
        crossing = [bool(net & inside and net - inside) for net in nets]
        cost = sum(cost for cost, crosses in zip(costs.values(), crossing, strict=True) if crosses)
        return {equation for equation in zone if nodes[equation] in inside}, cost


def _inside(call: JaxprEqn, tokens: Tokens, operands: Splits) -> Iterator[tuple[JaxprEqn, Splits]]:
    for body, places in tokens.bodies(call, operands).items():
        for equation in body.eqns:
            if any(splits := splits_of(equation.invars, places)):
                yield equation, splits


def runs_along(equation: JaxprEqn, tokens: Tokens, operands: Splits) -> bool:
    """Returns whether an operation needs all tokens, and so gets a region."""
    name = equation.primitive.name
    if name in LOOPS:
        return walks_along(equation, operands) or _counts_tokens(equation, tokens, operands)
    split = operands[0]
    sizes = shape(equation.invars[0])
    if split is None or len(sizes) < 3:  # such as positions, which XLA may well gather
        return False
    if name in CUMULATIVE:
        return split.axis == equation.params["axis"]
    if name == "fft":
        return split.axis >= len(sizes) - len(equation.params["fft_lengths"])
    # An associative scan is no primitive. It cuts the tokens, and interleaves them again.
    if name in ("slice", "pad") and shape(equation.outvars[0])[split.axis] != sizes[split.axis]:
        frames = jax_internals.frames_of(equation)
        return any(frame.function_name == "associative_scan" for frame in frames)
    return False


def _counts_tokens(loop: JaxprEqn, tokens: Tokens, operands: Splits) -> bool:
    """Returns whether a loop reads or writes `x[:, i]`, with another `i` in each iteration."""
    [body] = bodies_of(loop)
    inputs = body.jaxpr.invars
    changing = inputs[len(inputs) - body.num_carried - body.num_stacks :]
    counters = {array for array in changing if not shape(array)}
    for equation in body.jaxpr.eqns:
        if reads(equation, counters):
            counters.update(result for result in equation.outvars if not shape(result))
    return any(
        reads(equation, counters) and _has_window(equation, tokens, splits)
        for equation, splits in _inside(loop, tokens, operands)
    )


def _has_window(equation: JaxprEqn, tokens: Tokens, operands: Splits) -> bool:
    """Returns whether an equation, or a call in it, reads or writes only some of the tokens."""
    name = equation.primitive.name
    if name in LOOPS:  # it has counters of its own
        return False
    if name not in ("dynamic_slice", "dynamic_update_slice"):
        inside = _inside(equation, tokens, operands)
        return any(_has_window(inner, tokens, splits) for inner, splits in inside)
    split = operands[0]
    window = equation.outvars[0] if name == "dynamic_slice" else equation.invars[1]
    return bool(split and shape(window)[split.axis] < shape(equation.invars[0])[split.axis])


def _stays_with_tokens(equation: JaxprEqn, operands: Splits) -> bool:
    """Returns whether an operation states its sharding, or projects the tokens with weights.

    An `einsum` that only scales each channel by its own weights is no projection.
    """
    name = equation.primitive.name
    if name not in MATMULS or all(operands[:2]):
        return name == "sharding_constraint"
    if name != "dot_general":
        return True
    (summed, _), (batch_axes, _) = equation.params["dimension_numbers"]
    return bool(summed) and not batch_axes


def _arrays_of(equation: JaxprEqn) -> list[Var]:
    return variables([*equation.invars, *equation.outvars])


def _equations_by_array(program: Jaxpr) -> dict[Var, list[JaxprEqn]]:
    """Returns the equations that compute or read each array."""
    neighbors = defaultdict(list)
    for equation in program.eqns:
        for array in _arrays_of(equation):
            neighbors[array].append(equation)
    return neighbors


def _agrees(equation: JaxprEqn, found: Places, known: Places) -> bool:
    return all(found.get(array) == known[array] for array in _arrays_of(equation) if array in known)


# One dimension in all arrays of an operation ------------------------------------------------------


def _dimension_in(equation: JaxprEqn, array: Var, split: Split) -> Places | None:
    """Returns the places of a dimension in the operands and results, given that in one of them.

    Returns None if the equation mixes it. A sum into a scalar is cheap enough, as for a loss.
    """
    if bodies_of(equation):
        return _dimension_in_call(equation, array, split)
    known = {array: split}
    forms = divide(
        equation, 1, splits_of(equation.invars, known), splits_of(equation.outvars, known)
    )
    if forms is None:
        return None
    results = [*zip(equation.outvars, forms.results, strict=True)]
    if any(isinstance(form, Reduction) and shape(result) for result, form in results):
        return None
    pairs = [*zip(equation.invars, forms.operands, strict=True), *results]
    return {atom: form for atom, form in pairs if isinstance(atom, Var) and isinstance(form, Split)}


def _dimension_in_call(call: JaxprEqn, first: Var, split: Split) -> Places | None:
    """Is `_dimension_in` for a call or a loop. It follows the dimension in both directions."""
    neighbors: dict[Var, list[JaxprEqn]] = defaultdict(list)
    for body in bodies_of(call):
        neighbors |= _equations_by_array(body.jaxpr)
    links = _links(call)
    places = {first: split}
    arrays = [first]
    seen: set[tuple[JaxprEqn, Var]] = set()
    for array in arrays:  # a breadth-first search: the list grows
        place = places[array]
        found = []
        for other in links[array]:  # a stack has one more axis than its row
            axis = place.axis + len(shape(other)) - len(shape(array))
            found.append((other, Split(axis, place.stride)))
        for equation in neighbors[array]:
            if (equation, array) not in seen:
                of_equation = _dimension_in(equation, array, place)
                if of_equation is None or not _agrees(equation, of_equation, places):
                    return None
                seen.update((equation, each) for each in of_equation)
                found += of_equation.items()
        for other, other_place in found:
            if other_place.axis < 0 or places.get(other, other_place) != other_place:
                return None
            if other not in places:
                places[other] = other_place
                arrays.append(other)
    return {array: places[array] for array in _arrays_of(call) if array in places}


def _links(call: JaxprEqn) -> dict[Var, list[Var]]:
    """Returns the variables that stand for the same array: inside and outside of a call, or before
    and after an iteration."""
    links = defaultdict(list)
    for body in bodies_of(call):
        inputs = body.jaxpr.invars
        outputs = body.jaxpr.outvars
        carry = inputs[len(inputs) - body.num_stacks - body.num_carried :][: body.num_carried]
        pairs = [
            *zip(inputs, body.inputs(call.invars), strict=True),
            *zip(call.outvars, outputs, strict=True),
            *zip(carry, outputs, strict=False),
        ]
        for one, other in pairs:
            if isinstance(other, Var):
                links[one].append(other)
                links[other].append(one)
    return links


# The cheapest border ------------------------------------------------------------------------------

_INSIDE = 0
_OUTSIDE = 1


def _minimum_cut(count: int, nets: Sequence[Collection[int]], costs: Sequence[int]) -> set[int]:
    """Returns the most of `count` nodes, with `_INSIDE` and without `_OUTSIDE`, for which the
    `nets` with nodes on both sides cost least.

    Each net becomes an edge with its cost as the capacity, which all its nodes reach freely.
    """
    from scipy.sparse import csgraph, csr_array  # would slow the start of every command

    unlimited = 2**29  # SciPy computes with 32 bits
    unit = max(2 * sum(costs) / unlimited, 1)
    capacities = {}
    for number, (net, cost) in enumerate(zip(nets, costs, strict=True)):
        start = count + 2 * number
        end = start + 1
        capacities[start, end] = math.ceil(cost / unit)
        for node in net:
            capacities[node, start] = capacities[end, node] = unlimited
    size = count + 2 * len(nets)
    edges = tuple(np.array([*capacities], np.int32).T)
    graph = csr_array((np.array([*capacities.values()], np.int32), edges), shape=(size, size))
    unused = graph - csgraph.maximum_flow(graph, _INSIDE, _OUTSIDE).flow
    outside = csgraph.breadth_first_order(unused.T > 0, _OUTSIDE, return_predecessors=False)
    return {*range(count)} - {*outside.tolist()}
