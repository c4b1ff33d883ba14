"""Says what the terms on the scores of an attention mean to a kernel: a band, an array, a bias.

    where(i >= j, s, -1e9)                       the causal band
    s + where((i >= j) & padding, 0, min)        the causal band, and an array that hides more
    s + table[i - j]                             a learned bias

A kernel skips the scores outside of the band. `masks.py` proves which these are, for each
*distance* i - j from key j to query i. With 3 tokens, the second mask above has:

    distance     -2   -1    0    1    2
    may_see      no   no   yes  yes  yes         visible for some data
    must_see     no   no   no   no   no          visible for all data

The band is the narrowest one around `may_see`. If `must_see` fills it, the kernel needs no array.
"""

import math
from collections.abc import Hashable, Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from research.parallel.dimensions.rules import Atom, shape
from research.parallel.jaxprs.graph import variables
from research.parallel.jaxprs.rewriting import shape_of
from research.parallel.kernels.attention_choice import NO_BIAS, ONE_PRODUCT
from research.parallel.kernels.attention_inputs import Band
from research.parallel.rewrites.attention.documents import Packing, Reading, prove_packing
from research.parallel.rewrites.attention.mask_formulas import Formula, formula_of
from research.parallel.rewrites.attention.masks import (
    MOVES,
    NO_AXES,
    Diagonals,
    MaskReader,
    repeats,
)
from research.parallel.rewrites.attention.pattern import HIDDEN, Attention, Labelled, Term
from research.parallel.rewrites.patterns import NearMiss, PatternGraph

LARGEST_SCORE = 2.0**12
"""Bound of the scores that an added mask must absorb in a row that it hides wholly. -1e9 in
float32 absorbs only 32: plain JAX rounds larger scores to multiples of 64, unlike a kernel."""


class Masking(NamedTuple):
    """The keys that each query sees, and the bias of their scores."""

    band: Band = Band()
    masks: tuple[Term, ...] = ()
    """The arrays that hide more keys than the band. They hide those outside of it too."""
    fill: float | None = None
    """The value of all scores of a query that sees no key (None: every query sees one)."""
    bias: Labelled | None = None
    formulas: tuple[Formula, ...] = ()
    """The formula that computes each of the `masks`."""
    packing: Packing | None = None
    """The documents, if the `masks` only separate these."""

    @property
    def absorbed(self) -> float:
        """The bound of the scores s for which s + fill is the fill: half of its rounding step."""
        if self.fill is None or math.isinf(self.fill) or not self.is_added:
            return math.inf
        precision = float(jnp.finfo(shape_of(self.masks[0].operand.array).dtype).eps)
        return 2.0 ** (math.ceil(math.log2(-self.fill)) - 2) * precision

    @property
    def is_added(self) -> bool:
        """Whether a mask is added to the scores. Hidden scores then still have a gradient."""
        return any(mask.fill is None for mask in self.masks)


class _Mask(NamedTuple):
    """A term that hides keys."""

    term: Term
    fill: float | None
    """The score that the mask selects or adds at hidden keys (None: not always the same)."""
    may_see: np.ndarray
    """Whether some data leave a key visible, for each distance from 1 - length to length - 1."""
    must_see: np.ndarray
    """Whether all data leave it visible."""


def read_terms(graph: PatternGraph, attention: Attention, terms: tuple[Term, ...]) -> Masking:
    """Returns the meaning of some `terms`. Raises NearMiss if no kernel computes the same."""
    is_square = attention.sizes[attention.queries] == attention.sizes[attention.keys]
    # Only a square has a band. With a length of 1, the reader tells only which values occur.
    reader = MaskReader(graph, attention.sizes[attention.keys] if is_square else 1)
    found = [_as_mask(reader, attention, term) for term in terms]
    masks = [mask for mask in found if mask is not None]
    biases = [term.operand for term, mask in zip(terms, found, strict=True) if mask is None]
    are_learned = (_is_learned_bias(graph, bias.array) for bias in biases)
    if biases[1:] or not all(are_learned):
        # The kernel would round it to bfloat16, which ALiBi's large distances do not survive.
        raise NearMiss(
            "it adds a bias to its scores that is no learned table or parameter",
            f"apply a mask as booleans in `jnp.where`, {ONE_PRODUCT}, or {NO_BIAS}",
        )
    bias = biases[0] if biases else None
    if not masks:
        return Masking(bias=bias)

    may_see = np.all([mask.may_see for mask in masks], axis=0)
    must_see = np.all([mask.must_see for mask in masks], axis=0)
    distances = np.arange(1 - reader.length, reader.length)
    band = _band_around(distances[may_see], reader.length) if is_square else Band()
    in_band = (distances >= 0) & (distances < (band.window or reader.length))
    allowed_by_band = in_band | (not band.is_causal)  # `Band()` hides nothing
    if np.array_equal(must_see, allowed_by_band):
        return Masking(band, bias=bias)

    for mask in masks:
        if not is_repeated(graph, mask.term.operand, attention.heads + attention.group):
            raise NearMiss(
                "its heads may have different masks", "give the mask size 1 along the heads"
            )
    terms = tuple(mask.term for mask in masks)
    formulas = tuple(formula_of(graph, attention, term.operand) for term in terms)

    def read(assumed: Mapping[Hashable, bool]) -> Reading:
        may_see = must_see = np.ones_like(allowed_by_band)
        for term, formula in zip(terms, formulas, strict=True):
            mask = _with_cases(term, formula.cases(reader, attention, assumed), reader.length)
            if mask is None:
                return Reading(hides_all=False, shows_band=False)
            may_see = may_see & mask.may_see
            must_see = must_see & mask.must_see
        return Reading(not may_see.any(), shows_band=np.array_equal(must_see, allowed_by_band))

    packing = prove_packing(attention, formulas, read) if is_square else None
    sees_itself = bool(must_see[reader.length - 1])  # at distance 0; then no row is wholly hidden
    if packing is not None:
        sees_itself = not packing.hides_rows
    fill = None if sees_itself else _fill_of_hidden_rows(masks)
    return Masking(band, terms, fill, bias, formulas, packing)


def _as_mask(reader: MaskReader, attention: Attention, term: Term) -> _Mask | None:
    """Returns what a `term` hides, or None if it is added and may have other values than 0 and
    those that hide a key."""
    array, axes = term.operand
    full_axes = {axis: number for number, axis in enumerate(axes) if shape(array)[number] > 1}
    positions = full_axes.get((attention.queries,)), full_axes.get((attention.keys,))
    cases = reader.cases(array, positions if reader.length > 1 else NO_AXES)
    return _with_cases(term, cases, reader.length)


def _with_cases(term: Term, cases: list[Diagonals] | None, length: int) -> _Mask | None:
    # A case with a slope depends on the position of the key, and not only on the distance.
    if cases is None or any(case.slope for case in cases):
        return None if term.fill is None else _unknown(term, term.fill, length)
    values = np.array([case.values for case in cases])  # [cases, distances]
    is_visible = values == term.value_if_visible
    fill = term.fill
    if fill is None:
        fills = np.unique(values[~is_visible].astype(np.float64))
        if not (fills <= HIDDEN).all():
            return None
        fill = float(fills[0]) if len(fills) == 1 else None
    return _Mask(term, fill, may_see=is_visible.any(0), must_see=is_visible.all(0))


def _unknown(term: Term, fill: float, length: int) -> _Mask:
    """Returns a mask that may hide any key, and may leave any key visible."""
    everywhere = np.ones(2 * length - 1, bool)
    return _Mask(term, fill, may_see=everywhere, must_see=~everywhere)


def _band_around(distances: np.ndarray, length: int) -> Band:
    """Returns the narrowest band that has these `distances`."""
    if len(distances) == 0 or distances.min() < 0:
        return Band()
    window = int(distances.max()) + 1
    return Band(is_causal=True, window=window if window < length else None)


def _fill_of_hidden_rows(masks: list[_Mask]) -> float:
    """Returns the one value that all scores have if the `masks` hide all keys from a query."""
    first = masks[0]
    # Only a mask that selects has a `term.fill`. If all select the same score, hidden keys have it.
    if first.fill is not None and all(mask.term.fill == first.fill for mask in masks):
        return first.fill
    if first.fill is None or masks[1:]:
        raise NearMiss(
            "its masks hide keys by different scores", "join them with `&` in one `jnp.where`"
        )
    return first.fill


def is_repeated(graph: PatternGraph, operand: Labelled, labels: list[int]) -> bool:
    """Returns whether the program has only broadcast an `operand` along these `labels`."""
    return all(
        repeats(graph, operand.array, number) == size
        for number, (axis, size) in enumerate(zip(operand.axes, shape(operand.array), strict=True))
        if not {*axis}.isdisjoint(labels)
    )


def _is_learned_bias(graph: PatternGraph, bias: Atom) -> bool:
    """Returns whether a bias is learned, and a kernel may round it like any other weight.

    It is a parameter, is looked up in one as in T5, or has been rounded already as in AlphaFold.
    """
    forms = _earlier_forms(graph, bias)
    origin = graph.origin(forms[-1])
    is_parameter = origin is None and not graph.roles().weights.isdisjoint(variables(forms))
    is_looked_up = isinstance(origin, JaxprEqn) and origin.primitive.name == "gather"
    return (is_parameter or is_looked_up or was_bfloat16(graph, bias)) and graph.is_learned(bias)


def was_bfloat16(graph: PatternGraph, atom: Atom) -> bool:
    """Returns whether all entries of an array are numbers of bfloat16."""
    dtypes = (shape_of(form).dtype for form in _earlier_forms(graph, atom))
    return next((dtype == jnp.bfloat16 for dtype in dtypes if dtype != jnp.float32), False)


def _earlier_forms(graph: PatternGraph, atom: Atom) -> list[Atom]:
    """Returns an array, and those of which it is a move or a conversion, the earliest one last."""
    origin = graph.origin(atom)
    if isinstance(origin, JaxprEqn) and origin.primitive.name in (*MOVES, "convert_element_type"):
        return [atom, *_earlier_forms(graph, origin.invars[0])]
    return [atom]
