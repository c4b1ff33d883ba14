"""The state and the inputs of a step with an algorithm, as its user and its family see them."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import jax
from jax.sharding import NamedSharding

from research.base import Tree
from research.base.step_calls import ReportingState
from research.parallel.library.placing.step_shardings import StepShardings
from research.parallel.local_steps.local_step import LocalStep


@jax.tree_util.register_dataclass
@dataclass(eq=False)
class StepState(ReportingState):
    """One argument of a step's state, as the algorithm keeps it."""

    arrays: Tree
    """The argument's arrays, in nested dicts by their names. Replicas add a first axis."""
    algorithm: Tree
    """The algorithm's own state, or () if another argument has it."""
    argument: int = field(metadata={"static": True})
    report: Callable[[Tree], Mapping[str, float]] = field(metadata={"static": True}, repr=False)


class State(NamedTuple):
    """The whole state, as a family sees it."""

    arrays: Tree
    """The user's arrays: a list, or around the compiled program the tree of `LocalStep.arguments`,
    whose names `check` reports."""
    algorithm: Tree


class Inputs(NamedTuple):
    """The arrays of a call, without its state."""

    shared: list[Tree]
    """The user's arrays after the state, with None for those of the batch."""
    batch: Tree
    """The examples, and whatever else the family adds."""
    event: Tree = ()
    """What the host tells a step beside its examples, such as whose turn it is."""


class CheckedBatches(NamedTuple):
    """All batches of a call, with one model that could take them."""

    arrays: list[Tree]
    batches: dict[int, jax.Array]  # [batches, rows, ...], by their numbers among the inputs


class StepCounter:
    """Counts a state's steps on the host, since reading its counter waits for the devices."""

    def __init__(self) -> None:
        self._array: jax.Array | None = None
        self._value = 0

    def read(self, counter: jax.Array | jax.ShapeDtypeStruct) -> int:
        """Returns the value of a state's `counter`. A shape stands for the first step."""
        if isinstance(counter, jax.ShapeDtypeStruct):
            return 0
        if counter is not self._array:
            self._value = int(counter)
            self._array = counter
        return self._value

    def advance(self, counter: jax.Array) -> None:
        """Notes the `counter` that a step has returned for the one that was read last."""
        self._array = counter
        self._value += 1


class StateShardings(StepShardings):
    """The shardings of the state, and of any frozen weights among the inputs."""

    def __init__(self, local: LocalStep, state: State, rows: int | None):
        super().__init__(local.mesh, losses=[], rows=rows, carried=set())
        self._state = state
        self._inputs = local.input_shardings

    def of(self, tree: Tree) -> Tree:
        def of_node(node: Tree) -> Tree:
            if isinstance(node, State):
                return self._state
            unknown = jax.tree.map(lambda _: self.unknown, node)
            if not isinstance(node, Inputs):
                return unknown
            pairs = zip(unknown.shared, self._inputs, strict=True)
            return unknown._replace(shared=[leaf and (known or leaf) for leaf, known in pairs])

        return jax.tree.map(of_node, tree, is_leaf=lambda node: isinstance(node, State | Inputs))

    def targets_of_argument(self, tree: Tree) -> list[NamedSharding | None]:
        return self.targets(tree)


def is_part(node: Tree) -> bool:
    """Returns whether `node` is one argument of a state."""
    return isinstance(node, StepState)


def parts_of(tree: Tree) -> list[StepState]:
    """Returns all such arguments in a `tree`."""
    return [*filter(is_part, jax.tree.leaves(tree, is_leaf=is_part))]


def with_names(local: LocalStep, state: State) -> State:
    """Returns the `state` with its arrays in nested dicts."""
    return state._replace(arrays=local.arguments.of(state.arrays))


def as_list(local: LocalStep, state: State) -> State:
    """Inverts `with_names`."""
    return state._replace(arrays=local.arguments.put(state.arrays, local.state_shapes))
