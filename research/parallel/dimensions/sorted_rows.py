"""Proves that a sort by expert leaves no trace: each part may sort its own rows.

    order = argsort(chosen)                     Positions
    rows  = tokens[order // k]                  Sorted
    rows  = tanh(ragged_dot(rows, w, sizes))    Sorted, if `sizes` counts `chosen`
    y     = rows[argsort(order)]                in place again; so is y.at[order // k].add(rows)

A part's sorted rows are other ones than any rows of the whole batch's. So only operations that
treat each row alone may read them, and the positions serve only as indices.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from research.parallel.dimensions.rules import Atom, Reduction, shape
from research.parallel.dimensions.splits import Form, Split, divide
from research.parallel.dimensions.steps import Fact, Step
from research.parallel.jaxprs.rewriting import operation_of, shape_of

Sources = Mapping[Var, Step]
"""The step that computes each variable."""


@dataclass(frozen=True)
class Order:
    """One sort of the rows."""

    result: Var
    keys: Atom


@dataclass(frozen=True, kw_only=True)
class Sorted(Split):
    """Rows in an `order`. The stride is that of the keys before the sort."""

    order: Order

    @property
    def is_in_place(self) -> bool:
        return False


class Role(Enum):
    """The use of an array of `Positions`."""

    SORTS = auto()
    UNSORTS = auto()
    # JAX indexes with `where(index < 0, index + size, index)`.
    IS_NEGATIVE = auto()
    WRAPPED = auto()


@dataclass(frozen=True, kw_only=True)
class Positions(Sorted):
    """The result of the sort, or an index that follows from it."""

    role: Role = Role.SORTS
    divisor: int = 1


def orders_in(facts: Sequence[Fact]) -> set[Order]:
    """Returns the sorts on which these facts rest."""
    return {fact.order for fact in facts if isinstance(fact, Sorted)}


def step_of_pattern(equation: JaxprEqn, facts: Sequence[Fact], sources: Sources) -> Step | None:
    """Returns the step of an equation that begins, serves or ends the pattern, or else None."""
    name = operation_of(equation)
    if name == "argsort":
        return _argsort(equation, facts[0], sources)
    if name == "ragged_dot_general":
        return _ragged_dot(equation, facts, sources)
    if name == "convert_element_type" and facts[0] is Reduction.SUM:
        is_count = _counted(equation.invars[0], sources) is not None
        return Step(equation, (Reduction.SUM,), (Reduction.SUM,)) if is_count else None
    if not any(isinstance(fact, Positions) for fact in facts):
        return None
    if name == "gather":
        return _gather(equation, facts)
    if name in ("scatter", "scatter-add"):
        return _scatter(equation, facts)
    return _index(equation, facts)


def step_by_row(equation: JaxprEqn, facts: Sequence[Fact], sources: Sources) -> Step | None:
    """Returns the step of a primitive that computes each sorted row alone, or None."""
    known = [fact for fact in facts if fact is not None]
    if any(type(fact) is not Sorted for fact in known) or len(orders_in(known)) != 1:
        return None
    first = next(fact for fact in known if isinstance(fact, Sorted))
    length = shape(equation.invars[facts.index(first)])[first.axis]
    splits = [Split(fact.axis) if isinstance(fact, Split) else None for fact in facts]
    forms = divide(equation, length, splits)
    if forms is None:
        return None
    arrays = zip([*equation.invars, *equation.outvars], forms.operands + forms.results, strict=True)
    if any(isinstance(form, Split) and shape(atom)[form.axis] != length for atom, form in arrays):
        return None
    for atom, fact, form in zip(equation.invars, facts, forms.operands, strict=True):
        if fact is None and isinstance(form, Split) and not _is_uniform(atom, form.axis, sources):
            return None

    def in_order(form: Form) -> Form:
        return replace(first, axis=form.axis) if isinstance(form, Split) else form

    return Step(equation, (*map(in_order, forms.operands),), (*map(in_order, forms.results),))


def _argsort(equation: JaxprEqn, fact: Fact, sources: Sources) -> Step | None:
    keys = equation.invars[0]
    [result] = equation.outvars
    is_descending = any(inner.primitive.name == "rev" for inner in equation.params["jaxpr"].eqns)
    if len(shape(keys)) != 1 or is_descending:
        return None
    if type(fact) is Split:
        positions = Positions(0, fact.stride, order=Order(result, _unchanged(keys, sources)))
    elif isinstance(fact, Positions) and fact.role is Role.SORTS and fact.divisor == 1:
        positions = replace(fact, role=Role.UNSORTS)
    else:
        return None
    return Step(
        equation,
        (fact,),
        (positions,),
        function=lambda operands, _: [jnp.argsort(operands[0]).astype(shape_of(result).dtype)],
    )


def _index(equation: JaxprEqn, facts: Sequence[Fact]) -> Step | None:
    """Follows the positions on their way to a gather or a scatter."""
    name = operation_of(equation)
    first = facts[0]
    if not isinstance(first, Positions):
        return None
    number = integer_of(equation.invars[-1])
    is_index = first.role in (Role.SORTS, Role.UNSORTS)
    if name == "floor_divide" and first.role is Role.SORTS and number is not None and number > 0:
        divided = replace(first, divisor=first.divisor * number)
        return Step(equation, (*facts,), (divided,), function=lambda x, _: [x[0] // x[1]])
    if name == "lt" and is_index and number == 0:
        result = replace(first, role=Role.IS_NEGATIVE)
    elif name == "add" and number is not None:
        result = replace(first, role=Role.WRAPPED)
    elif name == "select_n" and first.role is Role.IS_NEGATIVE and len(facts) == 3:
        if not (isinstance(facts[1], Positions) and isinstance(facts[2], Positions)):
            return None
        result = facts[1]
    elif name in ("broadcast_in_dim", "reshape") or _widens(equation):
        old = shape(equation.invars[0])
        new = shape(equation.outvars[0])
        if new[0] != old[0] or math.prod(new) != old[0]:
            return None
        result = first
    else:
        return None
    return Step(equation, (*facts,), (result,))


def _gather(equation: JaxprEqn, facts: Sequence[Fact]) -> Step | None:
    table, positions = facts
    numbers = equation.params["dimension_numbers"]
    takes_rows = numbers.start_index_map == (0,) and equation.params["slice_sizes"][0] == 1
    if not isinstance(positions, Positions) or not takes_rows or numbers.operand_batching_dims:
        return None
    axis = min({*range(len(shape(equation.outvars[0])))} - {*numbers.offset_dims})
    in_order = Sorted(0, positions.stride, order=positions.order)
    result: Split
    if positions.role is Role.UNSORTS and table == in_order:
        result = Split(axis, positions.stride)
    elif table is not None and table == _before_sort(equation, positions):
        result = replace(in_order, axis=axis)
    else:
        return None
    return Step(equation, (*facts,), (result,))


def _scatter(equation: JaxprEqn, facts: Sequence[Fact]) -> Step | None:
    start, positions, updates = facts
    numbers = equation.params["dimension_numbers"]
    if not isinstance(positions, Positions):
        return None
    writes_rows = (
        numbers.scatter_dims_to_operand_dims == (0,) == numbers.inserted_window_dims
        and 0 not in numbers.update_window_dims
        and not numbers.operand_batching_dims
    )
    is_unique = equation.primitive.name == "scatter-add" or positions.divisor == 1
    in_place = _before_sort(equation, positions)
    if not (writes_rows and is_unique) or in_place is None or start not in (None, in_place):
        return None
    if updates != Sorted(0, positions.stride, order=positions.order):
        return None
    return Step(equation, (in_place, positions, updates), (in_place,))


def _before_sort(equation: JaxprEqn, positions: Positions) -> Split | None:
    """Returns the rows that the table of a lookup needs, so that `positions` stay in a part."""
    has_all = shape(equation.invars[0])[0] * positions.divisor == shape(equation.invars[1])[0]
    if positions.role is not Role.SORTS or not has_all or positions.stride % positions.divisor:
        return None
    return Split(0, positions.stride // positions.divisor)


def _ragged_dot(equation: JaxprEqn, facts: Sequence[Fact], sources: Sources) -> Step | None:
    """Each row meets the matrix of its own key, if the sizes of the groups count the keys."""
    rows, weights, sizes = facts
    numbers = equation.params["ragged_dot_dimension_numbers"]
    contracted, batch = numbers.dot_dimension_numbers
    is_by_rows = [*numbers.lhs_ragged_dimensions] == [0] and 0 not in contracted[0] and not batch[0]
    if type(rows) is not Sorted or rows.axis != 0 or not is_by_rows or weights is not None:
        return None
    if sizes is not Reduction.SUM or _counted(equation.invars[2], sources) is not rows.order.keys:
        return None
    return Step(equation, (*facts,), (rows,))


def is_histogram(sizes: Atom, keys: Atom, sources: Sources) -> bool:
    """Returns whether `sizes` counts the `keys`, with negative ones as 0."""
    return _counted(sizes, sources) is _unchanged(keys, sources)


def _counted(sizes: Atom, sources: Sources) -> Atom | None:
    """Returns the keys of which `sizes` is the histogram, if that treats negative ones as 0."""
    source = _source(sizes, sources)
    if source is None:
        return None
    if _widens(source):
        return _counted(source.invars[0], sources)
    if operation_of(source) == "reduce_sum" and len(shape(sizes)) == 1:
        one_hot = _source(source.invars[0], sources)
        if one_hot is None or operation_of(one_hot) != "_one_hot":
            return None
        keys = one_hot.invars[0]
        counts_all = source.params["axes"] == (*range(len(shape(keys))),)
        classes = (inner for inner in one_hot.params["jaxpr"].eqns if operation_of(inner) == "iota")
        is_last = [iota.params["dimension"] for iota in classes] == [len(shape(keys))]
        return _chosen(keys, sources) if counts_all and is_last else None
    if operation_of(source) != "scatter-add" or len(shape(sizes)) != 1:
        return None
    start, index, terms = source.invars
    if filled_with(start, sources) != 0 or filled_with(terms, sources) != 1:
        return None
    index = unwrapped(_unchanged(index, sources), lambda atom: _source(atom, sources))
    clip = _source(index, sources)  # as in `jnp.bincount`
    if clip and operation_of(clip) == "clip" and [*map(integer_of, clip.invars[1:])] == [0]:
        is_lower_bound = clip.params["jaxpr"].eqns[-1].primitive.name == "max"
        return _unchanged(clip.invars[0], sources) if is_lower_bound else None
    return _chosen(index, sources)


def unwrapped(index: Atom, producer: Callable[[Atom], JaxprEqn | None]) -> Atom:
    """Returns x for `where(x < 0, anything, x)`, which JAX adds to each index."""
    select = producer(index)
    if select is None or operation_of(select) != "select_n":
        return index
    test = producer(select.invars[0])
    if test is None or operation_of(test) != "lt" or integer_of(test.invars[1]) != 0:
        return index
    return select.invars[1] if test.invars[0] is select.invars[1] else index


def _chosen(keys: Atom, sources: Sources) -> Atom | None:
    """Returns the origin of keys that cannot be negative."""
    origin = _unchanged(keys, sources)
    source = _source(origin, sources)
    if source is None:
        return None
    is_index = (
        operation_of(source) in ("argmax", "argmin", "top_k") and origin is source.outvars[-1]
    )
    return origin if is_index else None


def _unchanged(atom: Atom, sources: Sources) -> Atom:
    """Returns the first variable with the same entries, in any shape."""
    source = _source(atom, sources)
    if source is None:
        return atom
    keeps_entries = operation_of(source) in ("reshape", "squeeze", "broadcast_in_dim") or _widens(
        source
    )
    if keeps_entries and math.prod(shape(source.invars[0])) == math.prod(shape(atom)):
        return _unchanged(source.invars[0], sources)
    return atom


def _widens(equation: JaxprEqn) -> bool:
    """Returns whether an equation converts to integers that hold any count or position."""
    is_conversion = equation.primitive.name == "convert_element_type"
    return is_conversion and equation.params["new_dtype"] in (np.int32, np.int64)


def _is_uniform(atom: Atom, axis: int, sources: Sources) -> bool:
    """Returns whether a whole value is the same in all rows along `axis`."""
    source = _source(atom, sources)
    if source is None or operation_of(source) != "broadcast_in_dim":
        return False
    sizes = dict(zip(source.params["broadcast_dimensions"], shape(source.invars[0]), strict=True))
    return sizes.get(axis, 1) == 1


def filled_with(atom: Atom, sources: Sources) -> object:
    """Returns the number that all entries of a constant have, or None if that is not plain."""
    if isinstance(atom, Literal):
        return None if shape(atom) else np.asarray(atom.val).item()
    source = _source(atom, sources)
    if source is None or operation_of(source) not in ("broadcast_in_dim", "convert_element_type"):
        return None
    return filled_with(source.invars[0], sources)


def _source(atom: Atom, sources: Sources) -> JaxprEqn | None:
    step = sources.get(atom) if isinstance(atom, Var) else None
    return None if step is None or step.is_half or step.function else step.equation


def integer_of(atom: Atom) -> int | None:
    """Returns the value of a literal integer, and None for any other atom."""
    is_integer = isinstance(atom, Literal) and not shape(atom) and shape_of(atom).dtype.kind in "iu"
    return int(atom.val) if is_integer else None  # type: ignore[union-attr]
