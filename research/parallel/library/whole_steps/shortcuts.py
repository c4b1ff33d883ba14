"""Repeats a known call of a step without a walk through its large arguments in Python.

`jax.jit` compares the structure, static fields, shapes and shardings of all arguments in C++. With
`jax.no_tracing`, it refuses those that it has not run, and it has run only what a step has prepared
in full. So a large argument that needed no preparation can go straight to it:

    step(state, batch, "train")
         |      └──────┴── hidden and placed in Python; their signature selects the `Shortcut`
         └── as it is; if JAX refuses it, the step prepares the call in full

JAX alone decides which program runs. A wrong shortcut can therefore cost only time.
"""

import operator
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import jax
from jax.sharding import NamedSharding
from jax.tree_util import PyTreeDef

from research.base import Tree
from research.parallel.compiling.checked_programs import Dispatch
from research.parallel.library.checking.comparison import Call
from research.parallel.library.placing.placed_copies import PlacedCopies
from research.parallel.library.placing.step_shardings import LARGE

Place = int | str
PAUSE = 8
"""Number of full calls after a refusal, in which JAX learns all usual calls again."""
"""The position or the name of an argument."""


class Shortcut[Plan](NamedTuple):
    """What a step did in a call that it has prepared in full."""

    plan: Plan
    dispatch: Dispatch
    moves: list[NamedSharding | None]
    """For each array of the small arguments, the sharding to which it must move, if any."""


class Shortcuts[Plan]:
    """The shortcuts of one step."""

    def __init__(self, hide: Callable[[Call], Call], copies: PlacedCopies):
        """`hide` returns a call without its static leaves."""
        self._hide = hide
        self._copies = copies
        self._large: set[Place] = set()
        self._known: dict[Hashable, Shortcut[Plan]] = {}
        self._paused = 0

    def pause(self) -> None:
        """Notes that JAX has refused a shortcut, and has therefore forgotten all calls."""
        self._known.clear()
        self._paused = PAUSE

    def find(self, call: Call) -> tuple[Shortcut[Plan], Call] | None:
        """Returns the shortcut for the small arguments of a `call`, and the call as JAX gets it."""
        if not self._known:
            return None
        leaves, structure = self._small_arguments(call)
        shortcut = self._known.get(_key_of(leaves, structure))
        if shortcut is None:
            return None
        placed = self._copies.placed(leaves, shortcut.moves)
        return shortcut, _mixed(call, structure.unflatten(placed), self._large)

    def add(self, given: Call, placed: Call, plan: Plan, dispatch: Dispatch) -> None:
        """Remembers a call, if its large arguments were `given` as they had to be `placed`."""
        if self._paused:
            self._paused -= 1
            return
        given_at = _by_place(given)
        large = set()
        for place, argument in _by_place(placed).items():
            leaves = jax.tree.leaves(argument)
            if len(leaves) >= LARGE:
                if not _are_identical(leaves, jax.tree.leaves(given_at[place])):
                    return
                large.add(place)
        self._large = large
        before, structure = self._small_arguments(given)
        after = jax.tree.leaves(_without(placed, large))
        moves = [
            None if new is old else new.sharding for old, new in zip(before, after, strict=True)
        ]
        self._known[_key_of(before, structure)] = Shortcut(plan, dispatch, moves)

    def _small_arguments(self, call: Call) -> tuple[list[Tree], PyTreeDef]:
        return jax.tree.flatten(self._hide(_without(call, self._large)))


def _key_of(leaves: Sequence[Tree], structure: PyTreeDef) -> Hashable:
    """Returns all that decides the plan and the placement of some arguments."""
    return structure, *[
        (jax.typeof(leaf), getattr(leaf, "sharding", None), getattr(leaf, "committed", None))
        for leaf in leaves
    ]


def _by_place(call: Call) -> dict[Place, Tree]:
    arguments, named = call
    return dict([*enumerate(arguments), *named.items()])


def _without(call: Call, places: set[Place]) -> Call:
    """Returns a `call` with None at these `places`."""
    arguments, named = call
    return _mixed(((None,) * len(arguments), dict.fromkeys(named)), call, places)


def _mixed(first: Call, second: Call, places: set[Place]) -> Call:
    """Returns the arguments of the `first` call at these `places`, and all others of the second."""
    by_position, by_name = first
    arguments, named = second
    return (
        tuple([by_position[n] if n in places else each for n, each in enumerate(arguments)]),
        {name: by_name[name] if name in places else each for name, each in named.items()},
    )


def _are_identical(first: Sequence[Tree], second: Sequence[Tree]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
