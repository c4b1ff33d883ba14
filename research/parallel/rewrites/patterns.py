"""Finds and replaces patterns of several equations, also across JAX's own `jit` functions.

A rewrite of a pattern is one function, `find(graph, equation)`, which gets every equation of every
program. It returns None, or a `Replacement`. That calls `graph.replace`, or raises `NearMiss`. The
user gets a note in both cases. docs/add_rewrite.md has an example.
"""

from collections import ChainMap
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.bodies import scan_inputs
from research.parallel.jaxprs.graph import Graph, needed_for, operands_of, results_of, variables
from research.parallel.jaxprs.primitives import CALLS
from research.parallel.jaxprs.rewriting import (
    JAX,
    SOFTMAX,
    CostlyNote,
    Nesting,
    Note,
    Rewrite,
    copied,
    place_of,
    shape_of,
    size_of,
)
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.rewrites.footprint import Footprint
from research.parallel.rewrites.roles import RoleFinder, Roles

ELEMENTWISE = {"add", "sub", "mul", "div", "neg", "abs", "sign", "max", "exp", "log", "tanh"}
ELEMENTWISE |= {"and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "select_n", "is_finite"}
ELEMENTWISE |= {"convert_element_type", "stop_gradient"}

AS_WRITTEN = "as_written"
"""The `jax.named_scope` of a layer that chooses its own kernel and sharding. No pattern begins in
it, wherever its source file lies."""

Origin = Tree
"""The equation that computes a variable, or its constant value, or None for an input."""

Replacement = Callable[[], "str | Fallback"]
"""Replaces a pattern, and returns the words that follow its name in a note."""

Find = Callable[["PatternGraph", JaxprEqn], Replacement | None]


class NearMiss(Exception):
    """The reason why a pattern stays as it is. It follows "because" in a note."""

    def __init__(self, reason: str, remedy: str = ""):
        super().__init__(reason)
        self.remedy = remedy
        """The user's remedy, as a command. A `Costly` pattern needs it for its warning."""


class Fallback(NamedTuple):
    """The result of a `Replacement` that has used a slower form than the pattern's kernel."""

    text: str
    miss: NearMiss


@dataclass(frozen=True)
class Costly:
    """A `Replacement` whose note also tells what the pattern costs if it stays."""

    replace: Replacement
    arrays: str
    """The name of the large arrays, such as "scores"."""
    gigabytes: float
    subject: str = ""
    """The name of the pattern in a warning that it gets no fused kernel ("": no warning)."""

    def __call__(self) -> str | Fallback:
        return self.replace()

    def __str__(self) -> str:
        return f"one copy of its {self.arrays} takes about {self.gigabytes:.2g} GB on a device"


class PatternGraph(Graph):
    """The graph of one program, with JAX's functions, such as `softmax`, opened. It collects the
    edits that replace patterns."""

    def __init__(self, program: Jaxpr, *outer_origins: MutableMapping[Var, Origin]):
        self.shifts: set[JaxprEqn] = set()
        """The maxima that opened softmaxes subtract. JAX's own rule takes no derivative by them."""
        self.parts = {equation: opened_call(equation, self.shifts) for equation in program.eqns}
        """The equations that stand for each equation of the program."""
        equations = [equation for parts in self.parts.values() for equation in parts]
        constants = dict(zip(program.constvars, program.consts, strict=True))
        super().__init__(program.invars, equations, program.outvars, constants)
        self.edits: dict[JaxprEqn, list[JaxprEqn]] = {}
        """The equations that replace one of these."""
        self.exposed: set[Var] = set()
        """The variables that replacements read."""
        self.origins: ChainMap[Var, Origin] = ChainMap(self.producers, constants, *outer_origins)
        self.roles: Callable[[], Roles] = lambda: Roles(set(), set(), set(), set(), set())
        """Returns the roles of the program's variables. Few patterns need them."""
        self.footprint = Footprint(program)
        """The memory of the outermost program."""
        self.outer: PatternGraph | None = None
        """The graph around this one, if their call can pass further operands."""
        self.borrowed: dict[Atom, Var] = {}
        """A further input of the program for each variable of the `outer` one that it now reads."""
        self._variables = {*constants, *program.invars, *results_of(program.eqns)}

    def can_read(self, atom: Atom) -> bool:
        """Returns whether a replacement may take an `atom` as an input. A mask that is computed
        before the loop over layers is made of variables of an outer program."""
        return self._has(atom) or (self.outer is not None and self.outer._can_lend(atom))

    def _has(self, atom: Atom) -> bool:
        return isinstance(atom, Literal) or atom in self._variables or atom in self.producers

    def _can_lend(self, atom: Atom) -> bool:
        # JAX's functions before the call have been handed out, and cannot be opened any more.
        return atom in self._variables or (self.outer is not None and self.outer._can_lend(atom))

    def as_local(self, atom: Atom) -> Atom:
        """Returns an `atom` that the program `can_read` as one of its own."""
        if self._has(atom) or self.outer is None:
            return atom
        return self.borrowed.setdefault(self.outer.as_local(atom), Var(atom.aval))

    def is_learned(self, atom: Atom) -> bool:
        """Returns whether a variable depends on a parameter, also within an opened function."""
        sources = operands_of(needed_for(self.equations, [atom]))
        return not self.roles().learned.isdisjoint(variables([atom, *sources]))

    def origin(self, atom: Atom) -> Origin:
        """Returns the equation or the constant behind a variable, or None for an input."""
        return atom.val if isinstance(atom, Literal) else self.origins.get(atom)

    def large_readers(self, matmul: JaxprEqn) -> list[JaxprEqn]:
        """Returns all equations that read the result of a `matmul`, directly or through results
        that are as large. The search ends at the next matmul."""
        size = size_of(matmul.outvars[0])
        return self.readers_down_to(size, matmul)

    def readers_down_to(self, size: int, matmul: JaxprEqn) -> list[JaxprEqn]:
        """Returns the same as `large_readers`, through all results of at least this `size`."""

        def follows(equation: JaxprEqn) -> bool:
            return not sums_products(equation) and has_size(equation.outvars, size)

        return [*self.after(matmul, follows=follows)]

    def replace(
        self,
        old: Sequence[JaxprEqn],
        new: Callable[..., Tree],
        inputs: Sequence[Atom],
        outputs: Sequence[Atom],
    ) -> None:
        """Replaces the `old` equations, in the order of the program, by `outputs = new(*inputs)`.

        Raises NearMiss if anything else reads another of their results, and TypeError if `new`
        returns other shapes or dtypes.
        """
        if not {*self.results_leaving(old)} <= {*variables(outputs)}:
            raise NearMiss(
                "something else reads one of its intermediate results", "use only its output"
            )
        # The new equations take the place of the last old one, where all inputs exist. Equations
        # before it that read an output move behind it.
        between = takewhile(lambda e: e is not old[-1], self.after(*old) if len(old) > 1 else ())
        moved = [equation for equation in between if equation not in old]
        if any(equation in self.edits or equation.effects for equation in (*old, *moved)):
            raise NearMiss(
                "it is interleaved with another pattern or an effect", "move those out of it"
            )
        avals = [atom.aval for atom in inputs]
        traced = make_jaxpr(_with_new_results(new))(*avals).jaxpr
        if traced.constvars:  # such as the tables of a kernel. A call keeps them in its body.
            traced = make_jaxpr(jax.jit(_with_new_results(new)))(*avals).jaxpr
        found, expected = ([*map(_shape_and_dtype, atoms)] for atoms in (traced.outvars, outputs))
        if found != expected:
            raise TypeError(f"the replacement returns {found}, but the pattern has {expected}")
        if traced.constvars:
            raise NearMiss("one of its functions has an array as a constant")
        inputs = [*map(self.as_local, inputs)]
        self.exposed.update(variables(inputs))
        self.edits |= {equation: [] for equation in (*old, *moved)}
        self.edits[old[-1]] = [*_inlined(traced, old[-1], inputs, outputs), *moved]


def _with_new_results(function: Callable[..., Tree]) -> Callable[..., list[jax.Array]]:
    """Returns `function`, which copies a result that is one of its inputs. Each output of a
    pattern needs an equation that defines it."""

    def copying(*inputs: jax.Array) -> list[jax.Array]:
        results = jax.tree.leaves(function(*inputs))
        return [jnp.copy(x) if any(x is each for each in inputs) else x for x in results]

    return copying


def _shape_and_dtype(atom: Atom) -> str:
    array = shape_of(atom)
    return f"{array.dtype}{[*array.shape]}"


def replacing(name: str, find: Find, notes: list[Note]) -> Rewrite:
    """Returns the rewrite that applies `find`. Its `notes` begin with the `name` of the pattern."""
    return _PatternRewrite(name, find, notes)


class _PatternRewrite:
    """A rewrite gets one equation at a time. So this searches a whole program when it gets the
    first one, and then hands out the edits."""

    def __init__(self, name: str, find: Find, notes: list[Note]):
        self._name = name
        self._find = find
        self._notes = notes
        self._graphs: dict[tuple[int, ...], PatternGraph] = {}
        self._borrowers: dict[tuple[int, ...], PatternGraph] = {}
        self._roles_in = RoleFinder()

    def __call__(self, updated: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        graph = self._graph(nesting)
        _, equation = nesting[-1]  # as in the graph, before its bodies were `updated`
        parts = graph.parts[equation]
        inner = {*results_of(parts)} - {*equation.outvars}
        if inner.isdisjoint(graph.exposed) and not any(part in graph.edits for part in parts):
            return self._with_borrowed(updated, nesting)  # JAX's function stays closed
        return [new for part in parts for new in graph.edits.get(part, [part])]

    def _with_borrowed(self, call: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        """Returns a `call` that also passes the variables that its body borrows, if it has any."""
        borrower = self._borrowers.get(tuple(id(item) for level in nesting for item in level))
        if borrower is None or not borrower.borrowed:
            return None
        program = call.params["jaxpr"]
        extended = program.replace(invars=[*borrower.borrowed.values(), *program.invars])
        options = jax_internals.options_with_constants(call, len(borrower.borrowed))
        options["jaxpr"] = extended
        return [call.replace(invars=[*borrower.borrowed, *call.invars], params=options)]

    def _graph(self, nesting: Nesting) -> PatternGraph:
        """Returns the searched graph of the innermost program."""
        around = nesting[:-1]
        program = nesting[-1][0]
        # Two calls may share a body, and give it different masks.
        key = (*(id(item) for level in around for item in level), id(program))
        if key in self._graphs:
            return self._graphs[key]
        if around:
            outer = self._graph(around)
            _, call = around[-1]
            origins = map(outer.origin, _unchanged_operands(call))
            passed = dict(zip(program.invars, origins, strict=False))
            graph = PatternGraph(program, passed, outer.origins)
            graph.footprint = outer.footprint
            # The effects of a ref name it by its position among the operands.
            if call.primitive.name in ("scan", "jit", "remat2") and not call.effects:
                graph.outer = outer
                self._borrowers[key[:-1]] = graph
        else:
            graph = PatternGraph(program)
        graph.roles = lambda: self._roles_in(nesting)
        self._graphs[key] = graph
        for equation in graph.equations:
            replacement = self._find(graph, equation)
            if replacement and not stays_as_written(equation, around):
                self._notes.append(self._tried(replacement, equation, around))
        return graph

    def _tried(self, replacement: Replacement, first: JaxprEqn, around: Nesting) -> Note:
        miss = None
        try:
            _check_place(first, around)
            outcome = replacement()
            if isinstance(outcome, Fallback):
                miss = outcome.miss
                outcome = outcome.text
            note = Note(f"{self._name} {outcome}", place_of(first), is_replaced=True)
        except NearMiss as reason:
            miss = reason
            text = f"{self._name} stays as it is written, because {reason}"
            if isinstance(replacement, Costly):
                text += f"; {replacement}"
            note = Note(text, place_of(first), is_replaced=False)
        if isinstance(replacement, Costly) and replacement.subject:
            return _with_warning(note, replacement, miss)
        return note


def stays_as_written(equation: JaxprEqn, around: Nesting) -> bool:
    """Returns whether `equation`, or a call `around` it, lies in the scope `AS_WRITTEN`."""
    calls = [call for _, call in around]
    return any(AS_WRITTEN in jax_internals.scopes_of(each) for each in (equation, *calls))


def _check_place(first: JaxprEqn, around: Nesting) -> None:
    """Raises NearMiss inside of a custom derivative, a `shard_map` or the like, where the user has
    decided how to compute."""
    mesh = jax.sharding.get_abstract_mesh()
    calls = {call.primitive.name for _, call in around} - {*CALLS, "scan", "cond"}
    if calls:
        raise NearMiss(f"it is inside a {min(calls)}", "move it out, or call a kernel there")
    if mesh.explicit_axes or jax_internals.mesh_of(first) != mesh:
        raise NearMiss("it is inside a mesh of its own", "move it out, or call a kernel there")


def _with_warning(note: Note, pattern: Costly, miss: NearMiss | None) -> CostlyNote:
    costly = CostlyNote(*note)
    if miss is not None:
        # It names no slower form, which depends on the batch. So all traces give one warning.
        place = f" at {note.place}" if note.place else ""
        costly.warning = (
            f"{pattern.subject}{place} gets no fused kernel, and writes all its {pattern.arrays} "
            f"to memory, because {miss}"
        )
        if miss.remedy:
            costly.warning += f": {miss.remedy}"
    return costly


def is_matmul(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is a `dot_general`."""
    return equation.primitive.name == "dot_general"


def sums_products(equation: JaxprEqn) -> bool:
    """Returns whether `equation` is a matmul with a sum. `einsum` also makes one of a product."""
    return is_matmul(equation) and bool(equation.params["dimension_numbers"][0][0])


def has_size(atoms: Sequence[Atom], size: int) -> bool:
    """Returns whether one of the `atoms` has at least `size` values."""
    return any(size_of(atom) >= size for atom in atoms)


def is_call_of(equation: JaxprEqn, *sources: str) -> bool:
    """Returns whether `equation` calls a function whose `NAME at FILE` has one of the `sources`."""
    program = equation.params.get("jaxpr" if equation.primitive.name == "jit" else "call_jaxpr")
    debug_info = getattr(program, "debug_info", None)
    source = getattr(debug_info, "func_src_info", None) or ""
    return any(text in source for text in sources)


def opened_call(call: JaxprEqn, shifts: set[JaxprEqn]) -> list[JaxprEqn]:
    """Returns the equations of one of JAX's own functions, or any other equation as it is.

    Adds the maximum of each softmax to `shifts`.
    """
    if call.primitive.name == "jit":
        may_open = is_call_of(call, JAX)
    else:  # the custom derivatives of these two only save memory and time
        may_open = is_call_of(call, SOFTMAX, f"_logsumexp_impl at {JAX}")
    if call.effects or not may_open:
        return [call]
    program = (call.params.get("jaxpr") or call.params["call_jaxpr"]).jaxpr
    computed = {*results_of(program.eqns)} & {*variables(program.outvars)}
    computes_each_output = len(computed) == len(program.outvars)
    if program.constvars or not computes_each_output:
        return [call]
    inlined = _inlined(program, call, call.invars, call.outvars)
    parts = [part for equation in inlined for part in opened_call(equation, shifts)]
    if is_call_of(call, SOFTMAX):
        shifts.update(part for part in parts if part.primitive.name == "reduce_max")
    return parts


def _inlined(
    program: Jaxpr, call: JaxprEqn, inputs: Sequence[Atom], outputs: Sequence[Atom]
) -> Iterator[JaxprEqn]:
    """Yields the equations of `program`, with the scopes and the source line of `call`."""
    for inner in copied(program, inputs, outputs):
        yield call.replace(
            inner.invars, inner.outvars, inner.primitive, inner.params, inner.effects
        )


def _unchanged_operands(call: JaxprEqn) -> Sequence[Atom]:
    """Returns the first operands of `call`, which its body gets as they are."""
    if call.primitive.name == "scan":
        constants, _, _ = scan_inputs(call, call.invars)
        return constants
    return call.invars if call.primitive.name in CALLS else ()
