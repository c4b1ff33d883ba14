"""Finds the arrays that a user's code brings along. No run knows from which data they were made.

    def init(key): return {"w": normal(key, (8,))}        computed from the key: the seed
    def loss(w, x): ... jnp.arange(8) ...                 computed from numbers: a setting
    def init(key): return {"w": np.load("w.npy")}         a constant of the traced program

The programs of the initialization, the loss, its gradient, `after_step` and the optimizer show such
arrays as constants, whatever their dtype. A Python number counts as a setting. So does a constant
that its shape and a setting decide, such as a range or a causal mask.
"""

import inspect
import os
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple
from zlib import crc32

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import Jaxpr, Literal, Var

from research.base.user_code.closures import Array, values_in_reach
from research.data.arrays import InMemory
from research.errors import UserError
from research.models.wrapping.concrete_values import NeedsValues
from research.parallel.dimensions.rules import Atom
from research.parallel.jaxprs.graph import follow_sources
from research.parallel.jaxprs.rewriting import caller_of, equations_of
from research.privacy.origins import PUBLIC_WEIGHTS, Origin

MASKED = -1e4
"""A number that is this low hides a score from a softmax, and carries nothing else."""

MUON_COEFFICIENTS = inspect.signature(optax.contrib.muon).parameters["ns_coeffs"].default
"""The only array that an optimizer or a schedule of Optax brings along by default."""


class Program(NamedTuple):
    """A part of a run, which JAX can trace."""

    place: str
    """The name by which a verdict refers to this program."""
    trace: Callable[[], Jaxpr]
    results: Sequence[str] = ()
    """The names of its results. An array without a variable gets that of the first it reaches."""


def origins_in_programs(
    programs: Iterable[Program], code: object, of_libraries: Callable[[], list[Array]] = list
) -> list[Origin]:
    """Returns the origins of the arrays that some `programs` of the user's `code` close over.
    `of_libraries()` are further arrays that follow from settings."""
    variables = list(_arrays_in_reach(code))
    origins: list[Origin] = []
    constants: list[tuple[str, Array]] = []
    in_results: dict[Hashable, str] = {}
    for place, trace, results in programs:
        try:
            program = trace()
        except NeedsValues:  # NumPy has computed a part of it, from whatever source
            origins.append(_unknown(f"what NumPy computes in {place}"))
            continue
        except (UserError, ValueError, TypeError, NotImplementedError) as error:
            # A run may train without this program. If it needs it, its step reports the error.
            origins.append(_unknown(f"{place}, whose trace fails with {type(error).__name__}"))
            continue
        if results:
            in_results |= _names_by_result(program, results)
        for array in constants_of(program):
            if not (_looks_like_setting(array) or _is_plain(array)):
                constants.append((place, array))
        if _has_callback(program):
            origins.append(_unknown(f"a callback in {place}"))
    known = [np.array(MUON_COEFFICIENTS), *of_libraries()] if constants else []
    labels = _Labels()
    for place, array in constants:
        if not any(_has_values_of(array, each) for each in known):
            names = (name for name, variable in variables if _has_values_of(array, variable))
            name = next(names, "")
            if in_results and not name:  # a run has none, and its arrays may be large
                name = in_results.get(_content(array), "")
            origins.append(_unknown(f"{labels.of(name, array)} in {place}"))
    for name, array in variables:
        is_found = any(_has_values_of(constant, array) for _, constant in constants)
        if _may_be_hidden(array) and not (is_found or _is_plain(array)):
            origins.append(_unknown(f"{labels.of(name, array)} in your code"))
    return list(dict.fromkeys(origins))


def origins_in_reach(code: object, place: str) -> list[Origin]:
    """Returns the origins of the arrays that some `code` without a traced program refers to."""
    variables = _arrays_in_reach(code)
    labels = _Labels()
    return [
        _unknown(f"{labels.of(name, x)} in {place}") for name, x in variables if not _is_plain(x)
    ]


def _arrays_in_reach(code: object) -> Iterator[tuple[str, Array]]:
    def opened(value: object) -> object:
        """Opens a function without a name. Arrays in memory are reported as settings."""
        return value.value if isinstance(value, InMemory) and value.size is None else value

    return values_in_reach(code, Array, opened)


class _Labels:
    """Numbers different arrays of one name or shape, so that a waiver for one covers no other."""

    def __init__(self) -> None:
        self._numbers: dict[str, dict[Hashable, int]] = defaultdict(dict)

    def of(self, name: str, array: Array) -> str:
        label = name or f"{array.dtype}[{'×'.join(map(str, array.shape))}]"
        numbers = self._numbers[label]
        number = numbers.setdefault(_content(array), len(numbers) + 1)
        label += f" ({number})" if number > 1 else ""
        return f"the array `{label}`" if name else f"an array {label}"


def _content(array: Array) -> Hashable:
    """Returns what tells an array from others."""
    return (array.shape, crc32(np.asarray(array).tobytes())) if _is_readable(array) else id(array)


def _names_by_result(program: Jaxpr, results: Sequence[str]) -> dict[Hashable, str]:
    """Returns the name of the first result that each constant reaches, by its `_content`."""
    values = dict(zip(program.constvars, program.consts, strict=False))

    def of_constant(atom: Atom) -> frozenset[Hashable]:
        return frozenset([atom] if isinstance(atom, Var) and atom in values else [])

    reached = follow_sources(program, [], frozenset[Hashable](), of_constant=of_constant)
    names: dict[Hashable, str] = {}
    for name, constants in zip(results, reached, strict=True):
        names = dict.fromkeys(constants, name) | names
    return {_content(values[atom][...]): names[atom] for atom in values if atom in names}


def _unknown(name: str) -> Origin:
    return Origin("arrays", name, "unknown", PUBLIC_WEIGHTS)


def constants_of(program: Jaxpr) -> Iterator[Array]:
    """Yields the constant arrays of a program and of its calls, except for raw random keys."""
    values = dict(zip(program.constvars, program.consts, strict=False))
    readers = [equation for equation in program.eqns if equation.primitive.name != "random_wrap"]
    for atom in (*program.outvars, *(atom for equation in readers for atom in equation.invars)):
        if isinstance(atom, Literal):
            if np.ndim(atom.val):
                yield np.asarray(atom.val)
        elif atom in values:
            value = values.pop(atom)
            yield value if isinstance(value, jax.Array) else np.asarray(value[...])
    for equation in program.eqns:
        for body in jax.tree.leaves(equation.params):
            if hasattr(body, "eqns"):
                yield from constants_of(body)


def _has_callback(program: Jaxpr) -> bool:
    """Returns whether a program gets values from Python while it runs."""
    callbacks = (each for each in equations_of(program) if "callback" in each.primitive.name)
    # That of `equinox.error_if`, which every solver of Diffrax has, can only raise.
    check = os.path.join("equinox", "_errors.py")
    return any(each.outvars and not caller_of(each).endswith(check) for each in callbacks)


def _has_values_of(constant: Array, array: Array) -> bool:
    """Returns whether a `constant` of a program is `array`, which JAX may have narrowed."""
    if constant is array:
        return True
    if constant.shape != array.shape or not (_is_readable(constant) and _is_readable(array)):
        return False
    if jax.dtypes.canonicalize_dtype(array.dtype) != jax.dtypes.canonicalize_dtype(constant.dtype):
        return False
    return np.array_equal(constant, np.asarray(array).astype(constant.dtype))


def _is_readable(array: Array) -> bool:
    if isinstance(array, jax.Array) and (array.is_deleted() or not array.is_fully_addressable):
        return False
    return jnp.issubdtype(array.dtype, jnp.number) or array.dtype == bool


def _looks_like_setting(array: Array) -> bool:
    """Returns whether a program cannot tell an array from a number that Python or JAX has written.

    JAX itself brings an array with one integer along, such as for dropout under `vmap`.
    """
    is_numpy_scalar = array.ndim == 0 and not isinstance(array, jax.Array)
    return is_numpy_scalar or (array.size == 1 and jnp.issubdtype(array.dtype, jnp.integer))


def _may_be_hidden(array: Array) -> bool:
    """Returns whether a program may depend on an array that is not among its constants.

    NumPy computes `np.log(labels.mean())` while JAX traces, which then sees only a number.
    """
    return not isinstance(array, jax.Array) or _looks_like_setting(array)


def _is_plain(array: Array) -> bool:
    """Returns whether an array is a random key, or follows from its shape.

    Such arrays are `np.zeros(8)`, `np.arange(0, 8, 2)`, `np.eye(8)` and `np.tri(8) * -1e9`. In
    contrast, `np.full(8, 0.37)` may hold a mean.
    """
    if jnp.issubdtype(array.dtype, jax.dtypes.prng_key):
        return True
    if not _is_readable(array):
        return False
    values = np.squeeze(np.asarray(array))
    if values.dtype == np.uint32 and values.shape == (2,) and values[0] == 0:  # `PRNGKey(seed)`
        return True
    if values.ndim == 2 and len(values) == len(values.T) > 2:
        below = np.tri(len(values), k=-1, dtype=bool)
        return all(map(_is_filled, (values[below], values.diagonal(), values.T[below])))
    return _is_range(values) or _is_filled(values)


def _is_filled(values: np.ndarray) -> bool:
    """Returns whether all `values` are 0, all are 1, all are -1, or all are one masked score."""
    if not values.size:
        return True
    first = complex(values.flat[0])
    is_neutral = first in (0, 1, -1) or first.real <= MASKED
    return is_neutral and bool((values == values.flat[0]).all())


def _is_range(values: np.ndarray) -> bool:
    """Returns whether `values` count from 0 or 1 in whole steps. Two numbers show no step."""
    if values.ndim != 1 or len(values) < 2 or values.dtype == bool:
        return False
    first, second = (complex(value).real for value in values[:2])
    step = second - first if len(values) > 2 else 1.0
    is_counted = first in (0, 1) and step.is_integer() and step > 0
    return is_counted and np.array_equal(values, first + step * np.arange(len(values)))
