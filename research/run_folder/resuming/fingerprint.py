"""The fingerprint of a traced step: the operations and numbers that lead to its new weights.

    def step(w, x, count):                           operations   dot_general, square, cos, ...
        rate = 0.1 * cos(count / 900)                numbers      0.1, 16 (of the mean), 900
        value, g = value_and_grad(loss)(w, x)        durations    900
        return w - rate * g, norm(g)                 (the norm is only a metric)

The text of a jaxpr would not do. It has names, metrics, shardings and the calls of libraries, and
a harmless resume changes all these. Some numbers may change too, if the `Circumstances` explain it.
"""

import linecache
import math
import sys
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations, product
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from research.base import Tree
from research.base.plain_text import listed
from research.base.positions import digest_of_example
from research.base.user_code.modules import is_installed
from research.hosts.system.jax_internals import frames_of
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.primitives import RESHAPES, WITH_BODIES
from research.run_folder.own_constants import is_plain

ANNOTATIONS = {"sharding_constraint", "reshard", "device_put", "name", "copy", "pvary"}
"""Primitives that return their operand."""

LAYOUT = {*RESHAPES, "convert_element_type", "slice", "split", "unstack", "concatenate", "stack"}
"""Primitives that compute nothing. Which of them JAX takes depends on its version and on shapes."""

COUNTING = {*LAYOUT, "add", "sub", "neg", "mul", "min", "max", "clamp", "rem", "select_n"}
"""Primitives whose result still counts steps. A division makes it a share of the schedule."""

COMMUTATIVE = {"add", "mul", "min", "max"}

MAX_NUMBERS = 16
"""Size of the largest constant whose values count one by one."""

SKETCHED = 2**16
"""Number of the values of a larger constant, such as frozen weights, that its sketch depends on."""


class Circumstances(NamedTuple):
    """The harmless differences between two starts."""

    has_other_length: bool
    has_other_devices: bool
    upgraded: frozenset[str]
    """The packages that have another version. Devices of another kind count as another jaxlib."""


class Fingerprint(NamedTuple):
    """A summary of a step's computation. Each dict says how often something occurs."""

    operations: dict[str, int]
    numbers: dict[str, int]
    durations: dict[str, int]
    """The occurrences of numbers that meet a counter, such as the length of a schedule."""
    wiring: str
    """A digest of each operation's shape, dtype and options, and of the operations before it."""
    sizes: dict[str, int]
    """The dimensions of the arguments."""
    arrays: dict[str, list[list[float]]]
    """The `_sketch` of each large constant, by its shape."""
    lines: list[str]
    """Digests of the user's lines of code that have led to the operations."""
    packages: list[str]
    """The packages that have traced them."""
    structure: int = 0
    """A checksum of the operations and their order, without shapes and numbers (0: unknown)."""
    places: Mapping[str, int] = {}
    """For each number, a checksum of the places in that structure where it stands."""
    extents: Sequence[int] = ()
    """The numbers of elements along any adjacent axes of any array (empty: unknown)."""
    tables: Sequence[list[str]] = ()
    """The numbers of each small constant that has several, such as class weights, in order."""
    results: Sequence[int] = ()
    """The `ancestry` of each result that counts as a weight."""

    @classmethod
    def readings(
        cls, program: Jaxpr, state: Iterable[Tree], old_results: Collection[int] = ()
    ) -> list["Fingerprint"]:
        """Returns the fingerprint of those results that have the shapes of the `state`'s floats.

        If the state has fewer arrays of a shape, some of these results are metrics. The first
        reading leaves out those that cannot be weights. The others make other choices, and only
        serve a comparison: the step still trains as before if any of them is like the stored one.
        One of them takes the results that are computed like the stored `old_results`.
        """
        shapes = Counter(jnp.shape(leaf) for leaf in state if _is_float(leaf))
        if shapes.keys() != {()}:  # a scalar beside weights is more likely a metric
            del shapes[()]
        # A scalar argument may be the number of the step, or the count of an optimizer.
        inputs = [_Value(is_counter=_shape(x) == (), is_update=True) for x in program.invars]
        for shape, value in zip(map(_shape, program.invars), inputs, strict=True):
            value.ancestry = _checksum(shape if shape in shapes else None)  # a batch may change
        results = _follow(program, [*map(_constant, program.consts)], inputs)
        pairs = [*zip(map(_shape, program.outvars), results, strict=True)]
        likely: list[_Value] = []
        everything: list[_Value] = []
        as_before: list[_Value] = []
        for shape, count in shapes.items():
            alike = [value for own_shape, value in pairs if own_shape == shape]
            updates = [value for value in alike if value.is_update]
            likely += updates if len(updates) >= count else alike
            everything += alike
            known = [value for value in alike if value.ancestry in old_results]
            as_before += known if len(known) >= count else alike
        choices = dict.fromkeys(map(frozenset, (likely, everything, as_before)))
        return [cls._of(program, choice) for choice in choices]

    @classmethod
    def _of(cls, program: Jaxpr, results: Collection["_Value"]) -> "Fingerprint":
        values = _needed_for(results)
        numbers: Counter[str] = Counter()
        durations: Counter[str] = Counter()
        places: Counter[str] = Counter()
        for value in (each for each in values if each.numbers is None):
            met = [number for operand in value.operands for number in operand.numbers or ()]
            numbers.update(met)
            if any(operand.is_counter for operand in value.operands):
                durations.update(met)
            for position, operand in enumerate(value.operands):
                side = 0 if value.name in COMMUTATIVE else position
                for number in operand.numbers or ():
                    places[number] += _checksum(value.name, value.ancestry, side)
        durations -= Counter(rate for value in values for rate in _rates_in(value))
        del places["0"]  # a sum begins with it, whichever term comes first
        computed = [x for x in values if x.numbers is None and x.name not in {"add", *LAYOUT}]
        wiring = sorted(value.wiring for value in values if value.numbers is None)
        arrays: dict[str, list[list[float]]] = {}
        tables = []
        for array in (each.array for each in values if each.array is not None):
            if array.size > MAX_NUMBERS:
                arrays.setdefault(str(list(array.shape)), []).append(_sketch(array))
            elif len({*_numbers_in(array)}) > 1:
                tables.append(_numbers_in(array))
        lines, packages = _origins(value.equation for value in values if value.equation)
        return cls(
            operations=Counter(each.name for each in values if each.name not in {"", *LAYOUT}),
            numbers=numbers,
            durations=durations,
            wiring=digest_of_example(wiring).hex()[:8],
            sizes=Counter(str(size) for each in program.invars for size in _shape(each) or ()),
            arrays={shape: sorted(sketches) for shape, sketches in arrays.items()},
            lines=lines,
            packages=packages,
            structure=sum(value.ancestry for value in computed),
            places=places,
            extents=sorted(_extents(value.equation for value in values if value.equation)),
            tables=sorted(tables),
            results=sorted({value.ancestry for value in results}),
        )

    def change_from(self, old: "Fingerprint", now: Circumstances) -> str:
        """Returns how the training differs from an `old` one, or "" if nothing shows that."""
        is_resized = now.has_other_devices or self.sizes != old.sizes
        is_upgraded = not now.upgraded.isdisjoint({"jaxlib", *self.packages, *old.packages})
        if shape := self._changed_array(old, may_round=now.has_other_devices or is_upgraded):
            return f"closes over an array {shape} with other values"
        gained = Counter(self.operations) - Counter(old.operations)
        lost = Counter(old.operations) - Counter(self.operations)
        if is_upgraded:  # JAX 0.10 has it in more places of an attention
            del gained["stop_gradient"], lost["stop_gradient"]
        if gained or lost:
            # A Python loop over microbatches or tokens may follow the devices or the shapes.
            is_unrolled = is_resized and "dot_general" in gained | lost
            if is_upgraded and {*old.lines} <= {*self.lines}:  # so only a library has changed
                return ""
            if not is_unrolled or self.operations.keys() != old.operations.keys():
                return _exchange("the operations", gained, lost)
        repeats_alike = not gained and not lost
        new_numbers = self._numbers_beyond(old, now, is_resized, is_upgraded, repeats_alike)
        old_numbers = old._numbers_beyond(self, now, is_resized, is_upgraded, repeats_alike)
        if new_numbers or old_numbers:
            return _exchange("the numbers", new_numbers, old_numbers)
        if moved := self._moved_numbers(old, is_resized, now.has_other_length):
            return f"has the numbers {listed(moved, 4)} in other places"
        if reordered := self._reordered_table(old):
            return reordered
        if self.wiring != old.wiring and not (is_resized or is_upgraded):
            return f"has other shapes, dtypes or connections ({self.wiring}, was {old.wiring})"
        return ""

    def _moved_numbers(self, old: "Fingerprint", is_resized: bool, is_longer: bool) -> list[str]:
        """Returns the numbers that have changed places, as in `a * p + (1 - a) * q`."""
        if self.structure != old.structure:
            return []
        moved = []
        for text in sorted(self.places.keys() & old.places.keys()):
            is_duration = text in self.durations or text in old.durations
            # One size or duration may take the former value of another.
            if is_resized and (self._is_size(float(text)) or old._is_size(float(text))):
                continue
            if is_duration and (is_resized or is_longer):
                continue
            if self.places[text] != old.places[text]:
                moved.append(text)
        return moved

    def _reordered_table(self, old: "Fingerprint") -> str:
        """Returns a phrase for a small constant whose numbers have changed places, or ""."""
        gained = [table for table in self.tables if table not in old.tables]
        lost = [table for table in old.tables if table not in self.tables]
        for new, before in product(gained, lost):
            if len(new) == len(before) and {*new} == {*before}:
                return f"has the array [{', '.join(new)}] in place of [{', '.join(before)}]"
        return ""

    def _is_size(self, number: float) -> bool:
        """Returns whether a mean or a variance of some array divides or multiplies by `number`."""
        if not self.extents:
            return number.is_integer() or _is_whole(1 / number)
        counts = [number, 1 / number] if number else []
        sizes = [size - less for size in self.extents for less in (0, 1)]
        return any(math.isclose(count, size, rel_tol=1e-5) for count in counts for size in sizes)

    def _changed_array(self, old: "Fingerprint", may_round: bool) -> str:
        """Returns the shape of a large constant that has other values than before, if any."""
        tolerance = 2e-2 if may_round else 1e-4  # a TPU multiplies with 8 significant bits
        for shape in sorted(self.arrays.keys() & old.arrays.keys()):
            for sketch in old.arrays[shape]:
                distances = np.abs(np.subtract(self.arrays[shape], sketch)).max(axis=1)
                if distances.min() > tolerance * sketch[0]:
                    return shape
        return ""

    def _numbers_beyond(
        self,
        other: "Fingerprint",
        now: Circumstances,
        is_resized: bool,
        is_upgraded: bool,
        repeats_alike: bool,
    ) -> list[str]:
        """Returns the numbers that `other` lacks, and that the circumstances do not explain."""
        own_sizes = [int(size) for size in Counter(self.sizes) - Counter(other.sizes) if int(size)]
        unexplained = []
        for text in Counter(self.numbers) - Counter(other.numbers):
            number = float(text)
            # A job that has other devices must go on, so any multiple of a size may follow them.
            is_whole = number.is_integer() and (now.has_other_devices or is_upgraded)
            is_inverse = number != 0 and any(_is_whole(1 / number / size) for size in own_sizes)
            follows_devices = is_whole or (is_inverse and now.has_other_devices)
            is_size = follows_devices or (is_resized and self._is_size(number))
            # A peak rate may meet the counter too, as in `rate * step / warmup`, but not only.
            meetings = self.durations.get(text, 0)
            is_duration = meetings == self.numbers[text] or (meetings > 0 and number.is_integer())
            # With other devices or batches, the same epochs have another number of steps.
            is_stretched = is_duration and (now.has_other_length or is_resized)
            is_repeated = not repeats_alike and text in other.numbers
            if not (is_size or is_stretched or is_repeated):
                unexplained.append(text)
        return unexplained


def _exchange(what: str, gained: Collection[str], lost: Collection[str]) -> str:
    new, old = (listed(sorted(names), 4) for names in (gained, lost))
    if gained and lost:
        return f"has {what} {new} in place of {old}"
    return f"has gained {what} {new}" if gained else f"has lost {what} {old}"


@dataclass(eq=False)
class _Value:
    """An array of a step in which all calls are inlined."""

    name: str = ""
    """The primitive that computes it, if any."""
    operands: Sequence["_Value"] = ()
    numbers: frozenset[str] | None = None
    """The numbers from which it follows, if it depends on no argument."""
    is_counter: bool = False
    wiring: str = ""
    equation: JaxprEqn | None = None
    array: np.ndarray | None = None
    """The values of a constant."""
    ancestry: int = 0
    """A checksum of the operations that lead to it."""
    is_update: bool = False
    """Whether it follows from an argument that has kept its shape on the way, as a weight does."""


def _follow(jaxpr: Jaxpr, constants: Sequence[_Value], inputs: Sequence[_Value]) -> list[_Value]:
    """Returns the results of a program. The constants of an inner one are unknown."""
    values = dict(zip(jaxpr.invars, inputs, strict=True))
    values |= zip(jaxpr.constvars, constants, strict=False)

    def value_of(atom: Var | Literal) -> _Value:
        return _constant(atom.val) if isinstance(atom, Literal) else values.get(atom, _constant(()))

    for equation in jaxpr.eqns:
        results = _results_of(equation, [*map(value_of, equation.invars)])
        values |= zip(equation.outvars, results, strict=False)
    return [*map(value_of, jaxpr.outvars)]


def _results_of(equation: JaxprEqn, operands: list[_Value]) -> list[_Value]:
    name = equation.primitive.name
    if name in ANNOTATIONS:
        return operands
    if bodies := bodies_of(equation, (*WITH_BODIES, "shard_map")):
        of_bodies = [_follow(body.jaxpr, (), body.inputs(operands)) for body in bodies]
        if name == "cond":
            return [_joined(name, [operands[0], *each]) for each in zip(*of_bodies, strict=True)]
        [results] = of_bodies
        carry = results[: bodies[0].num_carried]  # any part of it may reach any result
        return [_joined(name, [each, *carry]) for each in results] if carry else results

    if name == "integer_pow":  # `x**2` is either primitive, depending on JAX's version
        name = "square" if equation.params["y"] == 2 else f"power {equation.params['y']}"
    data = operands[1:] if name == "select_n" else operands
    variables = [each for each in data if each.numbers is None]
    is_counter = name in COUNTING and bool(variables) and all(x.is_counter for x in variables)
    numbers = None
    if all(each.numbers is not None for each in operands):
        numbers = frozenset[str]().union(*(each.numbers or () for each in operands))
    # The terms of a sum may come from a set, whose order differs between processes.
    before = [] if name == "add" else [each.name for each in operands]
    options = {key: value for key, value in equation.params.items() if is_plain(value)}
    types = [(_shape(each), str(getattr(each.aval, "dtype", ""))) for each in equation.outvars]
    wiring = repr((name, sorted(before) if name == "mul" else before, options, types))
    value = _Value(name, operands, numbers, is_counter, wiring, equation)
    value.ancestry = 0 if numbers is not None else _ancestry(name, operands)
    shapes = {_shape(result) for result in equation.outvars}
    pairs = zip(equation.invars, operands, strict=True)
    value.is_update = any(x.is_update and _shape(atom) in shapes for atom, x in pairs)
    return [value] * len(equation.outvars)


def _joined(name: str, operands: list[_Value]) -> _Value:
    """Returns a result of a loop or of branches."""
    is_update = any(each.is_update for each in operands)
    return _Value(name, operands, ancestry=_ancestry(name, operands), is_update=is_update)


def _ancestry(name: str, operands: list[_Value]) -> int:
    ancestries = [each.ancestry for each in operands]
    if name in ("add", *LAYOUT):  # a sum of the checksums is the same in any order
        return sum(ancestries) % 2**32
    return _checksum(name, *(sorted(ancestries) if name in COMMUTATIVE else ancestries))


def _checksum(*parts: object) -> int:
    return zlib.crc32(repr(parts).encode())


def _extents(equations: Iterable[JaxprEqn]) -> set[int]:
    shapes = {_shape(atom) or () for equation in equations for atom in equation.invars}
    parts = (shape[a:b] for shape in shapes for a, b in combinations(range(len(shape) + 1), 2))
    return {*map(math.prod, parts)}


def _constant(array: Tree) -> _Value:
    is_key = isinstance(array, jax.Array) and jnp.issubdtype(array.dtype, jax.dtypes.prng_key)
    is_readable = not is_key and getattr(array, "is_fully_addressable", True)
    values = np.asarray(array) if is_readable else np.zeros(0)
    if values.dtype == np.uint32 and values.ndim:  # a raw key, which may be seeded by the clock
        values = np.zeros(0)
    numbers = _numbers_in(values) if values.size <= MAX_NUMBERS else ()
    return _Value(numbers=frozenset(numbers), array=values)


def _numbers_in(array: np.ndarray) -> list[str]:
    finite = filter(math.isfinite, array.real.astype(float).flat)
    return [f"{number:.6g}" for number in finite]


def _rates_in(value: _Value) -> list[str]:
    """Returns the numbers that meet a counter, but that a division shows to be no durations.

    rate / (1 + t)                  a rate, since the divisor has no duration
    rate * (steps - t) / steps      a rate, since the divisor already makes a share of the counter
    share / (steps + t)             unknown, since `share` may be `rate * steps`
    """
    if value.name != "div":
        return []
    dividend, divisor = value.operands
    factors: Sequence[_Value] = ()
    if divisor.is_counter and not _has_duration(divisor):
        factors = [dividend]
    elif dividend.is_counter and dividend.name == "mul" and _has_duration(divisor):
        factors = dividend.operands if divisor.numbers else ()
    return [text for factor in factors for text in factor.numbers or () if abs(float(text)) <= 1]


def _has_duration(value: _Value) -> bool:
    return any(float(text) > 1 for each in _needed_for([value]) for text in each.numbers or ())


def _sketch(array: np.ndarray) -> list[float]:
    """Returns the norm of evenly spaced values, and four sums of them with scattered weights. The
    sums of two arrays differ by about their distance, so unlike a digest they allow rounding."""
    positions = np.linspace(0, array.size - 1, min(array.size, SKETCHED)).astype(int)
    values = np.nan_to_num(array.flat[positions].real.astype(float), posinf=0, neginf=0)
    weights = np.cos(np.outer([1, 2, 3, 4], np.arange(len(values)) ** 2))
    return [float(np.linalg.norm(values)), *(weights @ values).tolist()]


def _origins(equations: Iterable[JaxprEqn]) -> tuple[list[str], list[str]]:
    """Returns the `lines` and the `packages` of a fingerprint."""
    is_of_user = cache(lambda file: not is_installed(file))
    places = set()
    files = set()
    for equation in equations:
        for frame in frames_of(equation):  # innermost first
            if is_of_user(frame.file_name):
                places.add((frame.file_name, frame.line_num))
                break
            files.add(frame.file_name)
    lines = {"".join(linecache.getline(*place).partition("#")[0].split()) for place in places}
    folders = {folder for file in files for folder in Path(file).parts}
    return sorted(digest_of_example(x).hex()[:8] for x in lines), sorted(folders & {*sys.modules})


def _needed_for(results: Iterable[_Value]) -> set[_Value]:
    needed: set[_Value] = set()
    pending = [*results]
    while pending:
        value = pending.pop()
        if value not in needed:
            needed.add(value)
            pending += value.operands
    return needed


def _shape(atom: Var | Literal) -> tuple[int, ...] | None:
    return getattr(atom.aval, "shape", None)


def _is_float(leaf: Tree) -> bool:
    return jnp.issubdtype(getattr(leaf, "dtype", np.dtype(type(leaf))), jnp.inexact)


def _is_whole(number: float) -> bool:
    return abs(number) >= 0.5 and math.isclose(number, round(number), rel_tol=1e-5)
