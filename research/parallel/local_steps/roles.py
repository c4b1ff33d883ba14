"""Decides from a step's dataflow what each array among its arguments and results is.

    def step(state, batch, key):      state   its trained weights, their optimizer, and all else
        ...                           inputs  the batch, keys, and what all copies of a step share
        return state, loss            results the new state, and further outputs

The state is the first few arguments. All numbers are positions among the leaves of a call.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.tree_util import KeyPath

from research.base import Tree
from research.errors import UserError
from research.parallel.layer_stacks.paths import Path
from research.parallel.library.losses.trees import names_of
from research.parallel.library.losses.undivided_work import LITTLE_WORK
from research.parallel.library.whole_steps.mesh_step import Flat
from research.parallel.local_steps.dataflow import Dataflow, as_sources, numbers_in
from research.parallel.spmd.layout import path_text
from research.parallel.steps.examples import find_examples
from research.parallel.steps.modules import changes_in_place, is_split_module

SECOND_BATCH = 0.05
"""Share of a step's multiplications from which a further batch is split like the first."""


class Array(NamedTuple):
    """An array among the arguments of a step."""

    argument: int
    position: int
    """The number of that argument in the user's function, where the state need not come first."""
    path: Path
    """The names that lead to the leaf within its argument."""
    shape: tuple[int, ...]
    dtype: jnp.dtype

    @property
    def name(self) -> str:
        place = f"argument {self.position}"
        return f"`{path_text(self.path)}` of {place}" if self.path else place


class Returned(NamedTuple):
    """Stands for the new value of an argument among the results."""

    argument: int


class Roles:
    """The roles of the arrays in a `call` whose first arguments are the state.

    The traced step returns a pair: these arguments as it has left them, and its own result.
    """

    def __init__(self, flow: Dataflow, call: Flat, positions: Sequence[int]):
        """The user has the state at these `positions` among the arguments. Raises UserError
        unless the step returns what it changes."""
        self.flow = flow
        self.arrays = arrays_of(call, positions)
        num_state = len(positions)
        self.state = [n for n, array in enumerate(self.arrays) if array.argument < num_state]
        self.keys = keys_among(self.arrays, flow)
        self._members: dict[int, list[int]] = defaultdict(list)
        for number, array in enumerate(self.arrays):
            self._members[array.argument].append(number)

        self.successors: dict[int, int] = {}
        """For an array of the state, the output that takes its place."""
        self.in_place: set[int] = set()
        """The arguments that the step changes in place, as it does an NNX module."""
        returned = self._match_results(call.trees()[:num_state])
        numbers = jax.tree.unflatten(jax.tree.structure(flow.results), range(len(flow.sources)))
        self.result = jax.tree.map_with_path(
            returned.get,
            numbers[1],
            is_leaf=lambda path, _: path in returned,
            is_leaf_takes_path=True,
        )
        """The step's own result, with a `Returned` or the number of an output in each leaf."""
        self.outputs = [n for n in jax.tree.leaves(self.result, is_returned) if not is_returned(n)]

        inputs = flow.program.invars
        self.changed = [
            number
            for number, output in sorted(self.successors.items())
            if flow.program.outvars[output] is not inputs[number]
        ]
        self._check_dtypes()

    def follows_gradient(self, number: int) -> bool:
        """Returns whether the next value of an array of the state depends on a gradient."""
        output = self.successors.get(number)
        return output is not None and bool(self.flow.direct_sources[output] & self.flow.gradient)

    def read_by_updates(self, weights: Sequence[int]) -> set[int]:
        """Returns the arrays that the updates of these `weights` read outside of the loss, such as
        Adam's moments and count. A target network is not among them, since only the loss reads it.
        """
        sources = [self.flow.direct_sources[self.successors[weight]] for weight in weights]
        read = {*numbers_in(reduce(or_, sources) & ~self.flow.gradient)}
        return read - {*weights} - self.keys

    def _check_dtypes(self) -> None:
        results = jax.tree.leaves(self.flow.results)
        for number, output in self.successors.items():
            array = self.arrays[number]
            if results[output].dtype != array.dtype:
                raise UserError(
                    f"{array.name} is {array.dtype}, but the step makes it "
                    f"{results[output].dtype}: let `create` give it that dtype"
                )

    # The state among the results ----------------------------------------------------------------

    def _match_results(self, state: Sequence[Tree]) -> dict[KeyPath, Returned]:
        """Finds the `successors`, and returns the parts of the result that are arguments."""
        subtrees = _subtrees(self.flow.results)
        candidates = {
            argument: [path for path, part in subtrees.items() if self._is_like(argument, part)]
            for argument in self._members
        }
        # A moving average reads the weights too. So it chooses first, having fewer candidates.
        num_updates = {
            argument: sum(self._kinship(argument, subtrees[path]) > (0, 0) for path in paths)
            for argument, paths in candidates.items()
        }
        returned: dict[KeyPath, Returned] = {}
        for argument in sorted(candidates, key=lambda each: num_updates[each] or len(subtrees)):
            free = {
                path[1:]: subtrees[path]
                for path in candidates[argument]
                if path[0].idx == 1 and path[1:] not in returned
            }
            if argument >= len(state):
                self._check_is_no_state(argument, free)
                continue
            as_left = subtrees.get((_FIRST, jax.tree_util.SequenceKey(argument)), [])
            if (path := self._choose(argument, state[argument], as_left, free)) is not None:
                returned[path] = Returned(argument)
        return returned

    def _choose(
        self, argument: int, tree: Tree, as_left: "_Part", free: dict[KeyPath, "_Part"]
    ) -> KeyPath | None:
        """Notes the successors of an `argument`, and returns their path in the result, if any."""
        nodes = jax.tree.leaves(tree, lambda node: is_split_module(node) or changes_in_place(node))
        has_modules = any(map(is_split_module, nodes))
        fitting = [path for path, part in free.items() if self._may_succeed(argument, part)]
        if has_modules:
            fitting = [path for path in free if self._atoms(free[path]) == self._atoms(as_left)]
        path = max(fitting, key=lambda path: self._kinship(argument, free[path]), default=None)

        successors = [] if path is None else free[path]
        if has_modules or (path is None and any(map(changes_in_place, nodes))):
            if not self._is_like(argument, as_left):
                raise UserError(
                    f"the step adds or removes variables in argument {self._position(argument)}: "
                    "let `create` return it with all its variables"
                )
            self.in_place.add(argument)
            successors = as_left
        pairs = zip(self._members[argument], successors, strict=False)
        self.successors |= {number: output.number for number, output in pairs}
        return path

    def _position(self, argument: int) -> int:
        return self.arrays[self._members[argument][0]].position

    def _is_like(self, argument: int, part: "_Part") -> bool:
        members = self._members[argument]
        return len(members) == len(part) and all(
            (self.arrays[number].path, self.arrays[number].shape) == (output.path, output.shape)
            for number, output in zip(members, part, strict=True)
        )

    def _kinship(self, argument: int, part: "_Part") -> tuple[int, int]:
        """Returns how many outputs look like an update of the `argument`, and how many read it."""
        pairs = [*zip(self._members[argument], part, strict=True)]
        updates = sum(self.flow.origins[output.number] == number for number, output in pairs)
        readers = sum(self.flow.direct_sources[out.number] >> number & 1 for number, out in pairs)
        return updates, readers

    def _may_succeed(self, argument: int, part: "_Part") -> bool:
        """Returns False for returned gradients, and for a loss beside a scalar of the state."""
        if self._kinship(argument, part) > (0, 0):
            return True
        state = as_sources(self.state)
        return any(self.flow.direct_sources[output.number] & state for output in part)

    def _atoms(self, part: "_Part") -> list[int]:
        return [id(self.flow.program.outvars[output.number]) for output in part]

    def _check_is_no_state(self, argument: int, free: dict[KeyPath, "_Part"]) -> None:
        """Raises UserError for an input that the gradient updates, such as an optimizer's state."""
        for part in free.values():
            updates, _ = self._kinship(argument, part)
            is_trained = any(self.flow.direct_sources[x.number] & self.flow.gradient for x in part)
            if updates and is_trained:
                raise UserError(
                    f"the step updates argument {self._position(argument)}, which is not from "
                    "`create`: let that function return a tuple of the step's first arguments, "
                    "including this one"
                )


def is_returned(node: Tree) -> bool:
    """Returns whether a node of `Roles.result` stands for an argument."""
    return isinstance(node, Returned)


class _Output(NamedTuple):
    number: int
    path: Path
    shape: tuple[int, ...]


_Part = list[_Output]
_FIRST = jax.tree_util.SequenceKey(0)


def _subtrees(results: Tree) -> dict[KeyPath, _Part]:
    """Returns the outputs below each node of the `results`, with their names from there on."""
    subtrees: dict[KeyPath, _Part] = defaultdict(list)
    for number, (path, leaf) in enumerate(jax.tree.leaves_with_path(results)):
        for end in range(1, len(path) + 1):
            subtrees[path[:end]].append(_Output(number, names_of(path[end:]), leaf.shape))
    return dict(subtrees)


def state_first(arguments: Sequence[Tree], positions: Sequence[int]) -> tuple[Tree, ...]:
    """Returns the `arguments` of a user's call in our order: those at the `positions` lead."""
    return tuple(
        arguments[n] for n in sorted(range(len(arguments)), key=lambda n: n not in positions)
    )


def arrays_of(call: Flat, positions: Sequence[int]) -> list[Array]:
    """Returns all arrays of a `call`, in the order of its leaves."""
    forms = iter(call.signature.forms)
    trees = call.trees()
    of_user = state_first(range(len(trees)), positions)
    return [
        Array(argument, of_user[argument], names_of(path), form.shape, form.dtype)
        for argument, tree in enumerate(trees)
        for (path, _), form in zip(jax.tree.leaves_with_path(tree), forms, strict=False)
    ]


def keys_among(arrays: Sequence[Array], flow: Dataflow) -> set[int]:
    """Returns the random keys: the typed ones, and the pairs of integers that become keys."""

    def is_key(number: int, array: Array) -> bool:
        if jnp.issubdtype(array.dtype, jax.dtypes.prng_key):
            return True
        is_pair = array.dtype == jnp.uint32 and array.shape[-1:] == (2,)
        return is_pair and bool(flow.key_data >> number & 1)

    return {number for number, array in enumerate(arrays) if is_key(number, array)}


def batch_axes(flow: Dataflow, arrays: Sequence[Array], num_state: int) -> dict[int, int]:
    """Returns the axis of the examples in each array of the batch. Raises UserError without one."""
    keys = keys_among(arrays, flow)
    inputs = [n for n, array in enumerate(arrays) if array.argument >= num_state and array.shape]
    data = [number for number in inputs if number not in keys]
    if not data:
        raise UserError("the step gets no batch: pass its examples as arrays after the state")

    axes = _examples_among(flow, inputs, LITTLE_WORK)
    if not axes:  # Muon and a GAN's noise take most of the work, or the model has no matmul
        axes = {n: 0 for n in data if arrays[n].shape[0] == arrays[data[0]].shape[0]}
        found = _examples_among(flow, [*axes], share=0)
        if any(found.values()):  # the first axis is that of a scan over several batches
            axes = found

    first = min(axes)
    rows = arrays[first].shape[axes[first]]
    arguments = {arrays[number].argument for number in axes}
    for number in (n for n in data if n not in axes and arrays[n].argument in arguments):
        if arrays[number].shape[0] != rows:
            raise UserError(
                f"the batch has {rows} examples, but {arrays[number].name} has the shape "
                f"{[*arrays[number].shape]}: pass that array as an argument of its own"
            )
        axes[number] = 0
    return axes


def with_further_batches(
    flow: Dataflow, arrays: Sequence[Array], num_state: int, axes: Mapping[int, int], parts: int
) -> dict[int, int]:
    """Returns the `axes` of a batch with those of all others that so many `parts` divide.

    Two batches, such as labeled and unlabeled examples, meet only in scalars, as their losses do.
    The rows of a frozen matrix, of a graph's nodes or of prototypes meet the examples earlier, so
    all replicas need all of them.
    """
    keys = keys_among(arrays, flow)
    inputs = [n for n, array in enumerate(arrays) if array.argument >= num_state and array.shape]
    apart = [number for number in inputs if number not in axes and number not in keys]
    if apart:
        meeting = flow.meeting_in_losses(as_sources(axes))
        apart = [number for number in apart if not meeting >> number & 1]
    axes = dict(axes)
    while found := _examples_among(flow, apart, SECOND_BATCH):
        if all(arrays[number].shape[axis] % parts == 0 for number, axis in found.items()):
            axes |= found
        apart = [number for number in apart if number not in found]
    return axes


def _examples_among(flow: Dataflow, inputs: Sequence[int], share: float) -> dict[int, int]:
    variables = flow.program.invars
    examples = find_examples(flow.program, [variables[number] for number in inputs], share=share)
    found = examples.axes if examples else {}
    return {number: found[variables[number]] for number in inputs if variables[number] in found}
