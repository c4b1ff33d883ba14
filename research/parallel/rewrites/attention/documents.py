"""Proves that a mask only separates packed documents. A fused kernel then needs no array for it.

    mask = causal & (ids[q] == ids[k]) & (ids[k] != 0)

The *factors* of a mask are its comparison of two tokens, and its flags of one token. The proof
reads the mask with assumed values of these. Each factor alone must be able to hide all keys. If no
factor hides anything, the whole band must be visible.

A flag of the keys, such as padding, becomes a document of its own. That is right only if a query
with this flag sees no key: the queries have the same flag, or it follows from the ids.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import reduce
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Literal

from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.kernels.attention_inputs import Documents
from research.parallel.rewrites.attention.mask_formulas import Formula
from research.parallel.rewrites.attention.pattern import Attention


class Reading(NamedTuple):
    """The facts about a mask under some assumptions."""

    hides_all: bool
    shows_band: bool


class Flag(NamedTuple):
    """A boolean for each token that may hide it."""

    formula: Formula
    value_if_visible: bool


class Packing(NamedTuple):
    """The factors of a mask that only separates documents."""

    ids: Formula
    query_flags: list[Flag]
    key_flags: list[Flag]

    @property
    def hides_rows(self) -> bool:
        """Whether a query may see no key."""
        return bool(self.query_flags or self.key_flags)

    def documents(self, arrays: Mapping[Formula, jax.Array]) -> Documents:
        """Returns the kernel's documents, given the arrays of the mask's leaves."""
        ids = _by_token(self.ids, arrays)
        length = ids.shape[1]
        numbers = jnp.where(_are_shown(self.key_flags, arrays), _ranks(ids), length)
        return Documents(numbers, numbers, bound=length + 1)

    def sees_any_key(self, arrays: Mapping[Formula, jax.Array]) -> jax.Array:
        """Returns whether each query sees a key, [batch or 1, queries or 1]."""
        return _are_shown([*self.query_flags, *self.key_flags], arrays)


def _by_token(formula: Formula, arrays: Mapping[Formula, jax.Array]) -> jax.Array:
    values = formula.evaluate(arrays)
    return values.reshape(len(values), -1)


def _are_shown(flags: Sequence[Flag], arrays: Mapping[Formula, jax.Array]) -> jax.Array:
    shown = (_by_token(formula, arrays) == value for formula, value in flags)
    return reduce(jnp.logical_and, shown, jnp.ones((1, 1), bool))


def _ranks(ids: jax.Array) -> jax.Array:
    """Returns the documents' numbers from 0 on, in the order of their `ids` [batch, tokens]."""
    order = jnp.argsort(ids, axis=1)
    in_order = jnp.take_along_axis(ids, order, axis=1)
    is_new = jnp.pad(in_order[:, 1:] != in_order[:, :-1], ((0, 0), (1, 0)))
    return jnp.take_along_axis(
        is_new.cumsum(1, dtype=jnp.int32), jnp.argsort(order, axis=1), axis=1
    )


def prove_packing(
    attention: Attention,
    formulas: Sequence[Formula],
    read: Callable[[Mapping[Hashable, bool]], Reading],
) -> Packing | None:
    """Returns the factors of the masks with these `formulas`, if they only separate documents.

    `read` takes the assumed values of some factors, by their signatures.
    """
    factors = {
        factor.signature({}): factor
        for formula in formulas
        for factor in _factors(attention, formula)
    }
    tokens = {attention.queries, attention.keys}
    comparisons = [factor for factor in factors.values() if tokens <= factor.labels]
    if len(comparisons) != 1:
        return None

    all_shown = {}
    for signature in factors:
        hiding = [value for value in (False, True) if read({signature: value}).hides_all]
        if len(hiding) != 1:
            return None
        all_shown[signature] = not hiding[0]
    [comparison] = comparisons
    assert comparison.equation is not None
    is_true_if_equal = comparison.equation.primitive.name == "eq"
    shows_equal = all_shown[comparison.signature({})] == is_true_if_equal
    if not (shows_equal and read(all_shown).shows_band):
        return None

    flags = [Flag(factors[signature], value) for signature, value in all_shown.items()]
    as_queries = {attention.keys: attention.queries}
    ids = comparison.operands[0]
    query_flags = [flag for flag in flags if attention.keys not in flag.formula.labels]
    key_flags = [flag for flag in flags if attention.queries not in flag.formula.labels]
    of_queries = {(formula.signature({}), value) for formula, value in query_flags}
    for formula, value in key_flags:
        hides_query = (formula.signature(as_queries), value) in of_queries
        if not (hides_query or _follows_from(formula, ids.signature(as_queries), as_queries)):
            return None
    return Packing(ids, query_flags, key_flags)


def _factors(attention: Attention, formula: Formula) -> Iterator[Formula]:
    """Yields the booleans in a `formula` that depend on one token, or compare the ids of two."""
    tokens = {attention.queries, attention.keys}
    is_flag = len(tokens & formula.labels) == 1 and any(leaf.is_input for leaf in formula.leaves())
    if shape_of(formula.atom).dtype == bool and (is_flag or _compares_ids(attention, formula)):
        yield formula
        return
    for operand in formula.operands:
        yield from _factors(attention, operand)


def _compares_ids(attention: Attention, formula: Formula) -> bool:
    if formula.equation is None or formula.equation.primitive.name not in ("eq", "ne"):
        return False
    left, right = formula.operands
    tokens = {attention.queries, attention.keys}
    has_both = sorted([*left.labels & tokens, *right.labels & tokens]) == sorted(tokens)
    as_queries = {attention.keys: attention.queries}
    is_exact = shape_of(left.atom).dtype.kind in "biu"  # NaN would differ from itself
    is_same = left.signature(as_queries) == right.signature(as_queries)
    return has_both and is_exact and is_same


def _follows_from(formula: Formula, ids: Hashable, renamed: Mapping[int, int]) -> bool:
    """Returns whether a `formula` reads nothing but the array with the signature `ids`."""
    if isinstance(formula.atom, Literal) or formula.signature(renamed) == ids:
        return True
    operands = formula.operands
    return bool(operands) and all(_follows_from(each, ids, renamed) for each in operands)
