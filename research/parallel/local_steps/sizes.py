"""Finds the numbers of a program that follow the shape of its batch.

    traced for 16 tokens           its twin, for 12               traced for 5
    a: f32[15] = slice x           a: f32[11] = slice x           a: f32[4] = slice x
    b = reduce_sum a               b = reduce_sum a               b = reduce_sum a
    c = div b 15.0                 c = div b 11.0                 c = div b 4.0

A number in which the first two differ becomes an input of the program. Its two values are its name,
such as (15, 11). The trace for another shape gives the values of these inputs, if it differs in
nothing else. So Python may treat any size in its own way, and a trace takes far less time than a
compilation.
"""

from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.running import programs_in

OF_SHAPES = "shape", "new_sizes", "limit_indices", "slice_sizes", "sizes"
"""The options of primitives that the shapes of their results repeat."""
POSITIONS = "start_indices", "padding_config", "length"
"""The other options that may follow the shape of the batch."""

Size = int | jax.Array
"""A dimension or a position. It is an array if it is known only at run time."""


class Name(NamedTuple):
    """The values of a number in a program and in its twin. A float is given by its bits."""

    usual: int
    in_twin: int


class Outline:
    """A program, divided into its numbers, its arrays and all else."""

    def __init__(self, program: Jaxpr):
        self.structure: list[Hashable] = []
        self.sizes: list[int] = []
        self.literals: list[int] = []
        self.arrays: list[jax.Array] = []
        self._add_program(program)

    @property
    def numbers(self) -> list[int]:
        return self.sizes + self.literals

    def _add_program(self, program: Jaxpr) -> None:
        numbering: dict[Var, int] = {}
        self.arrays += program.consts
        self._add_atoms([*program.constvars, *program.invars], numbering)
        for equation in program.eqns:
            self.structure.append((equation.primitive.name, *_other_options(equation)))
            self.sizes += positions_in(equation)
            self._add_atoms([*equation.invars, *equation.outvars], numbering)
            for body in programs_in(equation):
                self._add_program(body)
        self._add_atoms(program.outvars, numbering)

    def _add_atoms(self, atoms: Sequence[Atom], numbering: dict[Var, int]) -> None:
        for atom in atoms:
            number = numbering.setdefault(atom, len(numbering)) if isinstance(atom, Var) else None
            self.structure.append((number, len(shape(atom)), getattr(atom.aval, "dtype", None)))
            self.sizes += shape(atom)
            if is_number(atom):
                self.literals.append(_bits_of(atom))
            elif isinstance(atom, Literal):
                self.arrays.append(atom.val)

    def is_like(self, other: "Outline") -> bool:
        """Returns whether two programs differ only in their numbers."""
        is_same = self.structure == other.structure
        return is_same and all(map(_begin_alike, self.arrays, other.arrays))


class SizeInputs:
    """The numbers in which the outline of a `usual` program differs from that of its `twin`."""

    def __init__(self, usual: Outline, twin: Outline):
        self._usual = usual
        self._names = [*map(Name, usual.numbers, twin.numbers)]
        self.names = sorted({name for name in self._names if name.usual != name.in_twin})

    def values_in(self, program: Jaxpr) -> np.ndarray | None:
        """Returns the inputs with which the usual program equals another one, whose arrays fit
        into its own. Returns None if there are no such inputs."""
        actual = Outline(program)
        if not self._usual.is_like(actual):
            return None
        sizes = zip(actual.sizes, self._usual.sizes, strict=True)
        if not all(size == most or 0 <= size < most for size, most in sizes):
            return None
        values = {name: name.usual for name in self._names if name.usual == name.in_twin}
        for name, value in zip(self._names, actual.numbers, strict=True):
            if values.setdefault(name, value) != value:
                return None
        return np.array([values[name] for name in self.names], _widest(int))

    def given(self, values: jax.Array) -> "Sizes":
        """Returns the inputs for one call, from the start of some `values`."""
        return Sizes({name: values[position] for position, name in enumerate(self.names)})


class Sizes(NamedTuple):
    """The values of `SizeInputs` in one call."""

    by_name: dict[Name, jax.Array]

    def of(self, usual: Sequence[int], in_twin: Sequence[int]) -> list[Size]:
        """Returns the values of some numbers. Those of one name are the same object."""
        names = map(Name, usual, in_twin)
        return [name.usual if name.usual == name.in_twin else self.by_name[name] for name in names]

    def of_literal(self, literal: Literal, twin: Literal) -> jax.Array:
        """Returns the value of a `literal`."""
        if not is_number(literal):
            return literal.val
        [bits] = self.of([_bits_of(literal)], [_bits_of(twin)])
        if isinstance(bits, int):
            return literal.val
        dtype = jnp.result_type(literal.val)
        is_float = jnp.issubdtype(dtype, jnp.floating)
        return (bits.view(_widest(float)) if is_float else bits).astype(dtype)


def positions_in(equation: JaxprEqn) -> list[int]:
    """Returns the starts of a slice, the padding before each axis, or the length of a scan."""
    options = equation.params
    if "padding_config" in options:
        return [before for before, _, _ in options["padding_config"]]
    return [*map(int, jax.tree.leaves([options.get(name) for name in POSITIONS]))]


def is_number(atom: Atom) -> bool:
    """Returns whether an operand is a literal with one real number."""
    if not isinstance(atom, Literal) or shape(atom):
        return False
    dtype = jnp.result_type(atom.val)
    return any(jnp.issubdtype(dtype, kind) for kind in (jnp.floating, jnp.integer, jnp.bool))


def _bits_of(atom: Atom) -> int:
    assert isinstance(atom, Literal)
    value = np.asarray(atom.val, jnp.result_type(atom.val))
    if jnp.issubdtype(value.dtype, jnp.floating):
        return int(value.astype(_widest(float)).view(_widest(int)))
    return int(value.astype(_widest(int)))


def _widest(kind: type) -> np.dtype:
    return np.dtype(jax.dtypes.canonicalize_dtype(kind))


def _other_options(equation: JaxprEqn) -> Iterator[str]:
    names = {*equation.params} - {*OF_SHAPES, *POSITIONS, "update_jaxpr"}
    if programs_in(equation):
        names &= {"reverse"}
    for name in sorted(names):
        yield repr(equation.params[name])  # a fill value of NaN does not equal itself
    for _, _, between in equation.params.get("padding_config", ()):
        yield repr(between)


def _begin_alike(array: jax.Array, other: jax.Array) -> bool:
    """Returns whether two constants are equal as far as both go, as `np.arange(rows)` is."""
    if array is other or isinstance(array, jax.core.Tracer):  # of the algorithm, which has no rows
        return True
    common = tuple(map(slice, map(min, np.shape(array), np.shape(other))))
    return np.asarray(array)[common].tobytes() == np.asarray(other)[common].tobytes()
