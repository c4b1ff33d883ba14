"""Runs a program whose token-wise equations get lists.

    tokens    a b c .  a b d .      two rows with padding, and a shared prefix
    entries   0 1 2 6               the tokens in the list, by their flat positions
    slots     0 1 2 -  0 1 3 -      the entry of each token

Each device has a list of its own rows, since XLA cannot split a gather over all tokens. Positions,
masks and dropout keep the values that they have in the rows. Any other equation runs as written.
Its operands get their rows back, with zeros for the tokens that no list holds.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import WITH_BODIES, Arrays
from research.parallel.dimensions.rules import Atom, Shape, shape
from research.parallel.dimensions.steps import Loop, Part, Program, Step
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.rewriting import is_float
from research.parallel.jaxprs.running import bind
from research.parallel.padding.axes import Flow, Node, links_to, resized
from research.parallel.padding.bounds import DEEPEST_DATA, Data, by_token, resized_shape
from research.parallel.padding.lists import Listing, Lists, TokenList, is_token_wise
from research.parallel.padding.windows import Attention, in_windows
from research.parallel.spmd.layout import constrain_only


class Contents(NamedTuple):
    """The tokens in the lists of all devices."""

    entries: jax.Array  # [devices, capacity]
    slots: jax.Array  # [devices, rows of a device × length]; the capacity stands for no entry

    @classmethod
    def of(cls, is_live: jax.Array, sources: jax.Array, capacity: int) -> "Contents":
        """Lists the live tokens that are their own `sources`. Both have the shape of `slots`."""
        is_own = is_live & (sources == jnp.arange(is_live.shape[1]))
        order = jnp.argsort(~is_own, stable=True)[:, :capacity]
        # Spare entries repeat a real token, whose values are finite.
        entries = jnp.where(
            jnp.arange(capacity) < is_own.sum(1, keepdims=True), order, order[:, :1]
        )
        slots = jnp.take_along_axis(is_own.cumsum(1) - 1, sources, 1)
        return cls(entries, jnp.where(is_live, slots, capacity))


AllContents = dict[TokenList, Contents]


def run_on_lists(
    flow: Flow,
    lists: Lists,
    contents: AllContents,
    inputs: Sequence[jax.Array],
    results: Sequence[Listing | None],
) -> Arrays:
    """Returns the outputs of a program. The `results` say which ones are lists."""
    values = _Values(flow, lists, contents, inputs)
    for node in flow.nodes:
        outputs = node.equation.outvars
        if attention := lists.attentions.get(id(node)):
            if node is attention.nodes[-1]:
                values.attend(attention)
        elif outputs and not flow.fact(outputs[0]).is_data:
            with jax_internals.traced_like(node.equation, jax.sharding.get_abstract_mesh()):
                values.compute(node)
    return [*map(values.read, flow.traced.outputs, results)]


class _Values:
    """The values of one program, each in all forms in which it has been read."""

    def __init__(
        self, flow: Flow, lists: Lists, contents: AllContents, inputs: Sequence[jax.Array]
    ):
        self._flow = flow
        self._lists = lists
        self._contents = contents
        self._data = Data(flow, inputs)
        self._forms: dict[tuple[Var, Listing | None], jax.Array] = {}
        for variable, array in zip(flow.traced.inputs, inputs, strict=True):
            self._forms[variable, lists.of(variable)] = array

    def read(self, atom: Atom, listing: Listing | None, depth: int = 0) -> jax.Array:
        """Returns a value as this list, or else as rows."""
        if not isinstance(atom, Var) or (listing is None and self._flow.fact(atom).is_data):
            whole = self._data.read(atom)
            return whole if listing is None else self._converted(whole, shape(atom), None, listing)
        if (atom, listing) not in self._forms:
            if listing and self._flow.fact(atom).is_data:
                array = self._listed_data(atom, listing, depth)
            else:
                own = self._lists.of(atom)
                array = self._converted(self._forms[atom, own], shape(atom), own, listing)
            self._forms[atom, listing] = array
        return self._forms[atom, listing]

    def compute(self, node: Node) -> None:
        equation = node.equation
        listings = [*map(self._lists.of, equation.outvars)]
        if node.bodies:
            results = self._of_bodies(node, listings)
        elif equation.primitive.name == "optimization_barrier":
            results = bind(equation, [*map(self.read, equation.invars, listings)])
        elif listings[0]:
            results = self._on_list(node, listings[0])
        else:
            results = bind(equation, [self.read(atom, None) for atom in equation.invars])
        self._forms.update(zip(zip(equation.outvars, listings, strict=True), results, strict=True))

    def _listed_data(self, variable: Var, listing: Listing, depth: int) -> jax.Array:
        """Computes data on the list if they have several numbers for each token."""
        source = self._flow.sources.get(variable)
        is_wide = math.prod(shape(variable)) > listing.tokens.rows * listing.token.length
        if source and is_wide and depth < DEEPEST_DATA:
            node = Node(source.equation, links_to(source.equation, variable, listing.places) or ())
            if is_token_wise(node):
                return self._on_list(node, listing, depth + 1)[
                    node.equation.outvars.index(variable)
                ]
        return self._converted(self._data.read(variable), shape(variable), None, listing)

    def _on_list(self, node: Node, result: Listing, depth: int = 0) -> Arrays:
        """Returns the results of a token-wise equation."""
        equation = node.equation
        links = {link.is_example: link for link in node.links}
        operands = []
        for number, atom in enumerate(equation.invars):
            places = node.of_operand(number)
            if all(places):
                example = links[True].operands[number] if True in links else None
                token = links[False].operands[number]
                assert token is not None
                offset = token.offset if links[False].forms is None else result.offset
                listing = Listing(result.tokens, example, token, offset)
                operands.append(self.read(atom, listing, depth))
            elif any(places):  # an elementwise operand that lacks the examples or the tokens
                sizes = [*shape(atom)]
                for place in result.places:
                    sizes[place.axis] = shape(equation.outvars[0])[place.axis]
                whole = jnp.broadcast_to(self.read(atom, None), sizes)
                operands.append(self._converted(whole, tuple(sizes), None, result))
            else:
                operands.append(self.read(atom, None))
        devices, capacity = self._contents[result.tokens].entries.shape
        of_links = [devices if link.is_example else capacity for link in node.links]
        return bind(resized(node, of_links), operands)

    def _converted(
        self, array: jax.Array, whole: Shape, old: Listing | None, new: Listing | None
    ) -> jax.Array:
        """Returns a value with the `whole` shape in another form. None stands for its rows."""
        if old and new and old.places != new.places:
            return self._converted(self._converted(array, whole, old, None), whole, None, new)
        listing = old or new
        assert listing is not None
        length = listing.token.length
        devices, _ = self._contents[listing.tokens].entries.shape
        rows = listing.tokens.rows // devices

        # The row and the position of each wanted token, [devices, tokens]
        if new is None:
            all_tokens = jnp.tile(jnp.arange(rows * length), (devices, 1))
            row, position = jnp.divmod(all_tokens, length)
        else:
            row, position = jnp.divmod(self._contents[new.tokens].entries, new.tokens.length)
            position = jnp.clip(position - new.offset, 0, length - 1)
        if old is None:
            indices = row * length + position
        else:
            slots = self._contents[old.tokens].slots
            indices = jnp.take_along_axis(slots, row * old.tokens.length + position + old.offset, 1)

        sizes, names = by_token(whole, listing.places)
        if listing.example is None:
            sizes = 1, *sizes
            names = ["example", *names]
        axes = names.index(listing.example or "example"), names.index(listing.token)
        stored = [*sizes]
        if old is not None:
            stored[axes[0]], stored[axes[1]] = self._contents[old.tokens].entries.shape
        array = jnp.moveaxis(jnp.reshape(array, stored), axes, (0, 1))
        rest = array.shape[2:]
        take = partial(jnp.take, axis=0, mode="fill", fill_value=0)
        array = jax.vmap(take)(array.reshape(devices, -1, *rest), indices)
        if devices > 1:
            array = constrain_only(array, {0: "batch"})
        if new is None:
            array = array.reshape(devices * rows, length, *rest)
        sizes = resized_shape(whole, listing.places, *array.shape[:2])
        return jnp.moveaxis(array, (0, 1), axes).reshape(sizes)

    def attend(self, attention: Attention) -> None:
        """Computes the outputs of an attention in windows."""
        listings = [self._lists.listings[output] for output in attention.outputs]
        tokens = listings[0].tokens
        entries, slots = self._contents[tokens]
        is_key = slots < entries.shape[1]
        # A token of a shared prefix is a key in all its rows, but a query only in its leader.
        is_query = jnp.take_along_axis(entries, slots, 1, mode="clip") == jnp.arange(slots.shape[1])
        is_query &= is_key
        by_row = len(slots), -1, tokens.length
        results = in_windows(
            self._flow,
            attention,
            read=partial(self.read, listing=None),
            is_query=is_query.reshape(by_row),
            is_key=is_key.reshape(by_row),
        )
        for output, listing, rows in zip(attention.outputs, listings, results, strict=True):
            self._forms[output, listing] = self._converted(rows, shape(output), None, listing)

    def _of_bodies(self, node: Node, results: list[Listing | None]) -> Arrays:
        """Runs a checkpoint, a scan or a custom derivative, which stays what it was."""
        equation = node.equation
        function, *rules = node.bodies
        loop = None
        if equation.primitive.name == "scan":
            fixed, carry, _ = scan_inputs(equation, equation.invars)
            loop = Loop(len(fixed), len(carry))
        with_tangents = [*results, *compress(results, map(is_float, equation.outvars))]
        programs = [self._as_program(equation, function, results)]
        programs += [self._as_program(equation, rule, with_tangents) for rule in rules]
        step = replace(Step.whole(equation), bodies=tuple(programs), loop=loop)
        inputs = map(self._lists.of_body(function).of, function.traced.inputs)
        operands = [*map(self.read, equation.invars, inputs)]
        # A part hands its `rows` to the bodies as an operand, which is what the contents need.
        part = Part(size=1, count=1, rows=cast(jax.Array, self._contents))
        return WITH_BODIES[equation.primitive.name](step, operands, part)

    def _as_program(self, equation: JaxprEqn, body: Flow, results: list[Listing | None]) -> Program:
        lists = self._lists.of_body(body)

        def run(inputs: Arrays, part: Part) -> Arrays:
            return run_on_lists(body, lists, cast(AllContents, part.rows), inputs, results)

        outputs = [Var(atom.aval) for atom in body.traced.outputs]
        call = Step.whole(equation.replace(invars=[*body.traced.inputs], outvars=outputs))
        step = replace(call, function=run)
        return Program(step.reads, [step], step.writes, constants={})
