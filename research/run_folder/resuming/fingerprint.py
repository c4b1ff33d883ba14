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
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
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

    @classmethod
    def of(cls, program: Jaxpr, state: Iterable[Tree]) -> "Fingerprint":
        """Returns the fingerprint of those results that have the shapes of the `state`'s floats."""
        shapes = {jnp.shape(leaf) for leaf in state if _is_float(leaf)}
        shapes = shapes - {()} or shapes  # a scalar beside weights is more likely a metric
        # A scalar argument may be the number of the step, or the count of an optimizer.
        inputs = [_Value(is_counter=_shape(each) == ()) for each in program.invars]
        results = _follow(program, [*map(_constant, program.consts)], inputs)
        pairs = zip(program.outvars, results, strict=True)
        values = _needed_for(value for atom, value in pairs if _shape(atom) in shapes)

        numbers: Counter[str] = Counter()
        durations: Counter[str] = Counter()
        for value in (each for each in values if each.numbers is None):
            met = [number for operand in value.operands for number in operand.numbers or ()]
            numbers.update(met)
            if any(operand.is_counter for operand in value.operands):
                durations.update(met)
        wiring = sorted(value.wiring for value in values if value.numbers is None)
        arrays: dict[str, list[list[float]]] = {}
        for array in (each.array for each in values if each.array is not None):
            arrays.setdefault(str(list(array.shape)), []).append(_sketch(array))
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
        if self.wiring != old.wiring and not (is_resized or is_upgraded):
            return f"has other shapes, dtypes or connections ({self.wiring}, was {old.wiring})"
        return ""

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
            # Sizes are whole numbers, and a mean may also multiply by the inverse of one.
            is_size = number.is_integer() and (is_resized or is_upgraded)
            is_inverse = number != 0 and any(_is_whole(1 / number / size) for size in own_sizes)
            # A peak rate may meet the counter too, as in `rate * step / warmup`, but not only.
            meetings = self.durations.get(text, 0)
            is_duration = meetings == self.numbers[text] or (meetings > 0 and number.is_integer())
            # With other devices or batches, the same epochs have another number of steps.
            is_stretched = is_duration and (now.has_other_length or is_resized)
            is_repeated = not repeats_alike and text in other.numbers
            if not (is_size or is_inverse or is_stretched or is_repeated):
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
    """The values of a large constant."""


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
            return [_Value(name, [operands[0], *each]) for each in zip(*of_bodies, strict=True)]
        [results] = of_bodies
        carry = results[: bodies[0].num_carried]  # any part of it may reach any result
        return [_Value(name, [each, *carry]) for each in results] if carry else results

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
    return [_Value(name, operands, numbers, is_counter, wiring, equation)] * len(equation.outvars)


def _constant(array: Tree) -> _Value:
    is_key = isinstance(array, jax.Array) and jnp.issubdtype(array.dtype, jax.dtypes.prng_key)
    is_readable = not is_key and getattr(array, "is_fully_addressable", True)
    values = np.asarray(array) if is_readable else np.zeros(0)
    if values.dtype == np.uint32 and values.ndim:  # a raw key, which may be seeded by the clock
        values = np.zeros(0)
    if values.size > MAX_NUMBERS:
        return _Value(numbers=frozenset(), array=values)
    finite = filter(math.isfinite, values.real.astype(float).flat)
    return _Value(numbers=frozenset(f"{number:.6g}" for number in finite))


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
