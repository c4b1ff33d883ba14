"""Runs the program of one example on a window of its tokens.

Every long axis of tokens loses the same number of entries, the `cut`, and begins at the same
`start`. So a slice that shifts the tokens stays the same slice:

    y: [256, width]                      y: [64, width]           tokens start to start + 63
    z = y[:-1]: [255, width]      ->     z = y[:-1]: [63, width]

Data keep the values that they have in the whole example: positions, masks, and dropout's numbers.
An equation that needs an activation whole gets zeros around the window. Whether those zeros and the
dropped terms of sums are harmless is the question of `liveness.py`.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal, Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import WITH_BODIES, Arrays, bind
from research.parallel.dimensions.rules import Atom
from research.parallel.dimensions.splits import parameters_of_part, shape_of_part, unfolded
from research.parallel.dimensions.steps import Loop, Part, Program, Step
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.padding.axes import (
    Flow,
    Link,
    Node,
    Place,
    Places,
    is_apart,
    link_of,
    shifted,
)


def run_in_window(
    flow: Flow, inputs: Sequence[jax.Array], cut: int, start: jax.Array | None
) -> Arrays:
    """Returns the whole outputs for whole `inputs`. Without a `start`, the window begins at 0."""
    window = Window(flow, cut, start)
    for variable, array in zip(flow.traced.inputs, inputs, strict=True):
        window.write(variable, (), array)
    window.run()
    return [window.read(atom) for atom in flow.traced.outputs]


class Window:
    """The values of a program. It computes data only when they are read, and only as far."""

    def __init__(self, flow: Flow, cut: int = 0, start: jax.Array | None = None):
        self._flow = flow
        self._cut = cut
        self._start = start
        self._values: dict[Var, dict[Places, jax.Array]] = {}
        """The arrays of each variable, by the places along which they are cut."""
        for variable, constant in flow.traced.constants.items():
            self.write(variable, (), constant)

    def write(self, variable: Var, places: Places, array: jax.Array) -> None:
        self._values.setdefault(variable, {})[places] = array

    def read(self, atom: Atom, places: Places = ()) -> jax.Array:
        """Returns a value that is cut along these `places`, and whole along all other axes."""
        if isinstance(atom, Literal):
            return self._recut(atom.val, (), places)
        pending = [(atom, places)]  # a recursion would be as deep as a chain of random keys
        while pending:
            last = pending.pop()
            if self._lacks(*last) and (first := self._compute_data(*last)):
                pending += [last, *first]
        arrays = self._values[atom]
        if places not in arrays:
            own = () if self._flow.fact(atom).is_data else next(iter(arrays))
            arrays[places] = self._recut(arrays[own], own, places)
        return arrays[places]

    def run(self) -> None:
        """Computes all activations."""
        for node in self._flow.nodes:
            results = node.equation.outvars
            if node.bodies:
                self._run_bodies(node)
            elif results and not self._flow.fact(results[0]).is_data:
                links = [link for link in node.links if link.length >= self._flow.shortest]
                self._run_primitive(node.equation, links)

    def _lacks(self, variable: Var, places: Places) -> bool:
        """Returns whether these are data that an equation has yet to compute."""
        is_computed = self._flow.fact(variable).is_data and variable in self._flow.sources
        return is_computed and places not in self._values.get(variable, ())

    def _compute_data(self, variable: Var, places: Places) -> list[tuple[Var, Places]]:
        """Computes data in the window if their equation allows that, and else whole. If it needs
        other data first, it only returns those."""
        equation = self._flow.sources[variable].equation
        if equation.primitive.name == "iota":
            self.write(variable, places, self._positions(equation, places))
        elif (links := links_to(equation, variable, places)) is not None:
            reads = self._reads(Node(equation, links))
            if first := [(v, at) for v, at in reads if isinstance(v, Var) and self._lacks(v, at)]:
                return first
            self._run_primitive(equation, links)
        elif self._lacks(variable, ()):
            return [(variable, ())]
        else:
            self.write(variable, places, self._recut(self._values[variable][()], (), places))
        return []

    def _reads(self, node: Node) -> list[tuple[Atom, Places]]:
        operands = enumerate(node.equation.invars)
        return [(atom, self._flow.long(node.of_operand(number))) for number, atom in operands]

    def _positions(self, iota: JaxprEqn, places: Places) -> jax.Array:
        sizes = iota.params["shape"]
        axis = iota.params["dimension"]
        counted = tuple(place._replace(axis=0) for place in places if place.axis == axis)
        for place in places:
            sizes = shape_of_part(sizes, place.split, place.length - self._cut, place.length)
        length = iota.params["shape"][axis]
        # The kernels of attention know a causal mask by its plain `iota`.
        if not counted or (self._start is None and counted[0].length == length):
            return bind(iota, [], iota.params | {"shape": sizes})[0]
        numbers = self._recut(jax.lax.iota(iota.params["dtype"], length), (), counted)
        return jax.lax.broadcast_in_dim(numbers, sizes, [axis])

    def _run_primitive(self, equation: JaxprEqn, links: Sequence[Link]) -> None:
        node = Node(equation, links)
        long = self._flow.long
        operands = [self.read(*each) for each in self._reads(node)]
        for link in links:
            equation = equation.replace(params=self._parameters(equation, link))
        with jax_internals.traced_like(equation, jax.sharding.get_abstract_mesh()):
            results = bind(equation, operands)
        for number, (variable, array) in enumerate(zip(equation.outvars, results, strict=True)):
            self.write(variable, long(node.of_result(number)), array)

    def _parameters(self, equation: JaxprEqn, link: Link) -> dict[str, object]:
        if link.forms is not None:
            return parameters_of_part(equation, link.forms, link.length - self._cut, link.length)
        [place] = link.operands
        assert place is not None
        limits = [*equation.params["limit_indices"]]
        limits[place.axis] -= self._cut
        return equation.params | {"limit_indices": tuple(limits)}

    def _recut(self, array: jax.Array, old: Places, new: Places) -> jax.Array:
        """Returns an array that is cut along the `old` places as one that is along the `new`."""
        for place in sorted({*old} - {*new}):
            array = self._resized(array, place, place.length - self._cut, place.length)
        for place in sorted({*new} - {*old}):
            array = self._resized(array, place, place.length, place.length - self._cut)
        return array

    def _resized(self, array: jax.Array, place: Place, old: int, new: int) -> jax.Array:
        result_shape = shape_of_part(jnp.shape(array), place.split, new, old)
        sizes, axis = unfolded(jnp.shape(array), place.split, old)
        array = jnp.reshape(array, sizes)
        if new > old:
            zeros = jnp.zeros_like(array, shape=(*sizes[:axis], new, *sizes[axis + 1 :]))
            start = 0 if self._start is None else self._start
            array = jax.lax.dynamic_update_slice_in_dim(zeros, array, start, axis)
        elif self._start is None:
            array = jax.lax.slice_in_dim(array, 0, new, axis=axis)
        else:
            array = jax.lax.dynamic_slice_in_dim(array, self._start, new, axis)
        return array.reshape(result_shape)

    def _run_bodies(self, node: Node) -> None:
        """Runs a checkpoint, a scan or a custom derivative, which stays what it was."""
        equation = node.equation
        body = node.bodies[0]
        inputs = [_places_of_input(body, variable) for variable in body.traced.inputs]
        loop = None
        if equation.primitive.name == "scan":
            fixed, carry, rows = scan_inputs(equation, inputs)
            inputs = [*fixed, *carry, *(shifted(places, 1) for places in rows)]
            loop = Loop(len(fixed), len(carry))
        programs = tuple(_as_program(equation, each, self._cut) for each in node.bodies)
        step = replace(Step.whole(equation), bodies=programs, loop=loop)
        operands = [*map(self.read, equation.invars, inputs)]
        # A part hands its `rows` to the bodies as an operand, which is what the start needs.
        part = Part(size=1, count=1, rows=self._start)
        with jax_internals.traced_like(equation, jax.sharding.get_abstract_mesh()):
            results = WITH_BODIES[equation.primitive.name](step, operands, part)
        for variable, array in zip(equation.outvars, results, strict=True):
            self.write(variable, self._flow.long(self._flow.places(variable)), array)


def links_to(equation: JaxprEqn, result: Var, places: Places) -> list[Link] | None:
    """Returns the links of an equation through some `places` of its `result`, if all have one."""
    position = len(equation.invars) + equation.outvars.index(result)
    links: list[Link] = []
    for place in places:
        link = link_of(equation, position, place)
        if link is None or not is_apart(link, links):
            return None
        links.append(link)
    return links


def _places_of_input(body: Flow, variable: Var) -> Places:
    """A body gets its data whole, since it may need their other tokens."""
    return () if body.fact(variable).is_data else body.long(body.places(variable))


def _as_program(equation: JaxprEqn, body: Flow, cut: int) -> Program:
    inputs = body.traced.inputs
    outputs = [Var(atom.aval) for atom in body.traced.outputs]
    call = Step.whole(equation.replace(invars=[*inputs], outvars=outputs))
    step = replace(call, function=partial(_run_body, body, cut))
    return Program(step.reads, [step], step.writes, constants={})


def _run_body(body: Flow, cut: int, inputs: Arrays, part: Part) -> Arrays:
    window = Window(body, cut, part.rows)
    for variable, array in zip(body.traced.inputs, inputs, strict=True):
        window.write(variable, _places_of_input(body, variable), array)
    window.run()
    return [*map(window.read, body.traced.outputs, map(body.long, body.results))]
