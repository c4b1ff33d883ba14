"""Proves which arrays of a step's state are its model.

    g = grad(loss)(mask * w.T)              `w` is *differentiated*: the gradient is taken at a
    w = w - rate * g.T                      function of it, and its next value follows that gradient

    master = master - rate * g              `w` is a *view* of `master`, which is the model
    w = master.astype(bfloat16)

    z = z - rate * g                        `z` is a *copy* of the weights, as a schedule-free
    w = w + (0.9 * average + 0.1 * z - w)   optimizer or Lookahead keeps one

An algorithm that only changes gradients needs the differentiated arrays. One that changes weights
must also change all copies, or the next update would undo its work.
"""

from collections.abc import Container, Mapping
from itertools import filterfalse
from typing import NamedTuple

import jax.numpy as jnp

from research.errors import UserError
from research.parallel.local_steps.dataflow import CutKey, Differentiated, numbers_in
from research.parallel.local_steps.roles import Roles
from research.parallel.local_steps.terms import Terms


class Origin(NamedTuple):
    """The array of the state that a differentiated array is, entry by entry."""

    number: int
    axes: tuple[int, ...]
    """The state's axis for each axis of the differentiated array."""


class Model(NamedTuple):
    """The arrays that an algorithm may change."""

    weights: list[int]
    views: Mapping[int, int]
    """For each array that is a cast of one of the `weights`, that weight."""


class Weights:
    """The trained arrays of a step. Raises UserError if it has none."""

    def __init__(self, roles: Roles):
        self._roles = roles
        self._flow = roles.flow
        cuts = roles.flow.cuts
        if not cuts:
            raise UserError(
                "the step has no `research.value_and_grad` or `research.grad`, so the algorithm "
                "cannot find its trained weights: use one of them in place of JAX's function"
            )
        self._differentiated: set[int] = set()
        self._trained = {key: [*map(self._trained_in, cut.weights)] for key, cut in cuts.items()}
        if not self._differentiated:
            raise UserError(
                "the weights of this gradient are not among the step's results: take them from the "
                "first arguments, which `create` returns, and return these with the same structure"
            ).at(next(iter(cuts.values())).place)
        self.differentiated = Model(sorted(self._differentiated), views={})

    def _trained_in(self, array: Differentiated) -> set[int]:
        """Returns the trained arrays of the state from which a differentiated `array` is made."""
        terms = {number: term for value in array.values for number, term in value.terms.items()}
        trained: set[int] = set()
        for sources in array.sources:
            found = {*filter(self._is_trainable, numbers_in(sources))}
            known = found & self._differentiated
            if sources & self._flow.gradient and known:  # an update has mixed the optimizer into it
                trained |= known & terms.keys() or known
            else:
                trained |= self._without_companions(found, terms)
            self._differentiated |= trained
        return trained

    def _is_trainable(self, number: int) -> bool:
        roles = self._roles
        if not roles.follows_gradient(number):
            return False
        return jnp.issubdtype(roles.arrays[number].dtype, jnp.inexact)

    def _without_companions(self, arrays: set[int], terms: Terms) -> set[int]:
        """Leaves out a mask that pruning has made, and the momentum in `w + 0.9 * momentum`."""
        if len(arrays) < 2:
            return arrays
        roles = self._roles
        smooth = self._flow.smooth_sources
        arrays = {n for n in arrays if smooth[roles.successors[n]] & self._flow.gradient} or arrays
        added = [number for number in arrays & terms.keys() if terms[number].added == 1]
        if len(added) == 1:
            arrays -= self._update_of(added[0]).keys() & terms.keys() - {*added}
        return arrays

    def _update_of(self, number: int) -> Terms:
        """Returns the terms of the next value of an array of the state."""
        return self._flow.values[self._roles.successors[number]].terms

    # For algorithms that change gradients ---------------------------------------------------------

    def origins(self, cut: CutKey) -> list[Origin | None]:
        """Returns the origin of each array that a gradient is taken at, or None if it does not
        train. Raises UserError unless the entries of each gradient are those of one weight."""
        place = self._flow.cuts[cut].place
        origins: list[Origin | None] = []
        seen: set[int] = set()
        for array, trained in zip(self._flow.cuts[cut].weights, self._trained[cut], strict=True):
            origin = self._origin(array, trained)
            if trained and (origin is None or trained & seen):
                raise UserError(
                    "the algorithm changes each weight's gradient, but this is not the one "
                    f"gradient of {self._roles.arrays[min(trained)].name}: pass each weight to the "
                    "loss once, outside of any `vmap`, and index, reshape or tie it in there"
                ).at(place)
            seen |= trained
            origins.append(origin)
        return origins

    def is_updated(self, cut: CutKey) -> bool:
        """Returns whether an update can precede a gradient in the same step, as in a loop."""
        arrays = self._flow.cuts[cut].weights
        return any(each & self._flow.gradient for array in arrays for each in array.sources)

    def check_weights_are_known(self, method: str) -> None:
        """Raises UserError unless each gradient comes with the present value of its weight. After
        an update within the step, only the argument of that gradient can tell it."""
        for key in filter(self.is_updated, self._flow.cuts):
            cut = self._flow.cuts[key]
            for array, origin in zip(cut.weights, self.origins(key), strict=True):
                if origin is None:
                    continue
                master = self._master_of(origin.number)
                stored = self._roles.arrays[origin.number if master is None else master]
                is_rounded = array.shape.dtype.itemsize < stored.dtype.itemsize
                term = array.values[0].terms.get(origin.number)
                has_decayed = term and term.is_linear and array.sources[0] & self._flow.gradient
                if is_rounded or (term and term.added != 1 and not has_decayed):
                    raise UserError(
                        f"{method} needs {stored.name} after each update of the step, but this "
                        "gradient is taken at a function of it: pass that weight itself to the "
                        "loss, and mask or cast it in there"
                    ).at(cut.place)

    def _origin(self, array: Differentiated, trained: set[int]) -> Origin | None:
        if len(trained) != 1:
            return None
        [number] = trained
        terms = [value.terms.get(number) for value in array.values]
        orders = {term.axes for term in terms if term is not None}
        if len(orders) != 1 or (axes := orders.pop()) is None:
            return None
        sizes = self._roles.arrays[number].shape
        fits = tuple(sizes[axis] for axis in axes) == array.shape.shape
        return Origin(number, axes) if fits else None

    # For algorithms that change weights -----------------------------------------------------------

    def with_copies(self) -> Model:
        """Returns all arrays from which the next weights start. Raises UserError for an update
        that starts from another array, since it would overwrite each change of the weights."""
        views = {}
        weights: set[int] = set()
        for number in self.differentiated.weights:
            if (master := self._master_of(number)) is not None:
                views[number] = master
            weight = views.get(number, number)
            copies = self._copies_of(weight)
            self._check_start(weight, copies)
            weights |= {weight, *copies}
        return Model(sorted(weights), views)

    def _master_of(self, weight: int) -> int | None:
        """Returns the array of which the next `weight` is a cast, if its update starts there."""
        values = self._flow.values
        successors = self._roles.successors
        terms = self._update_of(weight)
        if weight in terms and terms[weight].added:
            return None
        for number in terms.keys() & successors.keys() - {weight}:
            if values[successors[number]] is values[successors[weight]]:
                return number
        return None

    def _copies_of(self, weight: int) -> set[int]:
        """Returns the linear terms of an update that add up all updates, and their averages. A
        momentum decays, and a sum of squares is no linear term."""
        terms = self._update_of(weight)
        linear = {n for n, term in terms.items() if term.is_linear and self._is_trainable(n)}
        sums = {n for n in linear - {weight} if self._adds_itself(n) and not self._decays(n)}
        return {number for number in linear - {weight} if sums & self._update_of(number).keys()}

    def _adds_itself(self, number: int) -> bool:
        term = self._update_of(number).get(number)
        return term is not None and term.added == 1

    def _decays(self, number: int) -> bool:
        return self._update_of(number)[number].is_scaled

    def _is_filled_from(self, weight: int, number: int) -> bool:
        if number not in self._roles.successors or self._is_trainable(number):
            return False
        return weight in self._update_of(number)

    def _check_start(self, weight: int, copies: Container[int]) -> None:
        roles = self._roles
        terms = self._update_of(weight)
        others = sorted(terms.keys() & {*roles.state} - self._differentiated - {weight})
        # Mechanic fills its anchor from the weights, so that one follows an exchange by itself.
        others = [n for n in others if n not in copies and not self._is_filled_from(weight, n)]
        starts = [number for number in others if terms[number].is_pulled]
        if not self._adds_itself(weight):
            starts += [number for number in others if terms[number].added == 1]
            linear = (number for number in others if terms[number].is_linear)
            starts += filterfalse(self._is_trainable, linear)  # such as MADGRAD's anchor
        if weight not in terms:  # such as the sign of a latent weight
            starts += filter(self._adds_itself, filter(self._is_trainable, others))
        reads_itself = self._flow.direct_sources[roles.successors[weight]] >> weight & 1
        if starts or not (reads_itself or copies):
            start = roles.arrays[starts[0]].name if starts else "another array"
            raise UserError(
                f"the step computes the next {roles.arrays[weight].name} from {start}, which would "
                "undo the algorithm's changes: keep only the array that the update starts from, "
                "and derive the other in the loss, or use an optimizer that adds to its weights"
            )
