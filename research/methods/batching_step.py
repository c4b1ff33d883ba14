"""The base of steps that form their own batches: the rounds of clients, and private samples.

The user passes whole data sets in the place of the batch. A step that draws from them also checks
that its ε holds.
"""

import re
from collections.abc import Sequence
from functools import cache

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.base.risks import accepting, refuse_unless_accepted
from research.errors import UserError
from research.methods.around_step import AlgorithmStep
from research.methods.method import Method
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.jit import Jit
from research.privacy.brought_arrays import Program, origins_in_programs
from research.privacy.origins import MOST_NAMES, unknown_reason


def batch_arguments(local: LocalStep) -> list[int]:
    """Returns the positions of the arguments that have examples."""
    arrays = local.roles.arrays[len(local.state_shapes) :]
    return sorted({arrays[number].argument for number in local.batch_axes})


def _shapes_of_batch(local: LocalStep) -> list[Tree]:
    return [local.user_tree(position, local.state_shapes) for position in batch_arguments(local)]


def _unlike(batch: list[Tree]) -> UserError:
    return UserError(
        f"the examples are not like the batch of `init`, {jax.tree.map(jnp.shape, batch)}: give "
        "arrays of these shapes, with one number of examples, which only for a client may be 0"
    )


def _name_in_waiver(origin: str) -> str:
    """Returns `table` for "the array `table` in the step". Any other origin is its own name."""
    variable = re.match(r"the array `([^`]+)`", origin)
    return variable[1] if variable else origin


class BatchingStep(AlgorithmStep):
    """A step whose local batches are like the one of `init`."""

    def __init__(self, step: Jit, algorithm: Method, copies: int | None):
        super().__init__(step, algorithm, copies)
        self._batch_of = cache(_shapes_of_batch)

    def _beside_batch(
        self, others: tuple[Tree, ...], named: dict[str, Tree], shapes: Sequence[Tree] = ()
    ) -> tuple[LocalStep, list[Tree], list[Tree]]:
        """Returns the local step for batches like that of `init`, or with other `shapes`, its
        shared inputs, and whatever the user has passed in the place of the batch's arguments."""
        assert self._steps is not None
        positions = [argument - len(self._steps.state) for argument in batch_arguments(self._first)]
        if positions[-1] >= len(others):
            raise UserError(f"with {self._method}, pass the batch by position, also to `init`")
        usual = [*others]
        like = self._batch_of(self._first)
        batch = jax.tree.unflatten(jax.tree.structure(like), shapes) if shapes else like
        for position, argument in zip(positions, batch, strict=True):
            usual[position] = argument
        local, inputs = super()._inputs(tuple(usual), named)
        return local, inputs.shared, [others[position] for position in positions]

    def _examples(self, data: Sequence[Tree], is_client: bool = False) -> dict[str, np.ndarray]:
        """Returns the arrays [examples, ...] in `data`, by their numbers among the inputs. Raises
        UserError unless it is like the batch's arguments, with any number of examples. Those
        of a client may be none, and their other dimensions may differ too."""
        local = self._first
        like = self._batch_of(self._first)
        arrays = jax.tree.leaves(data)
        is_alike = jax.tree.structure([*data]) == jax.tree.structure(like)  # type: ignore[operator]
        if not is_alike or len(arrays) != len(local.batch_axes):
            raise _unlike(like)
        examples = {}
        for array, (number, axis) in zip(arrays, sorted(local.batch_axes.items()), strict=True):
            expected = local.input_shapes[number]
            if np.ndim(array) != expected.ndim:
                raise _unlike(like)
            rows = np.asarray(array)
            if axis:  # `moveaxis` is slow enough to show in a round of small clients
                rows = np.moveaxis(rows, axis, 0)
            usual = expected.shape[:axis] + expected.shape[axis + 1 :]
            if rows.shape[1:] != usual and not is_client:
                raise _unlike(like)
            examples[str(number)] = rows
        if len({*map(len, examples.values())}) > 1 or not (len(rows) or is_client):
            raise _unlike(like)
        return examples

    def _privacy_violations(
        self, seed: int | None, public_weights: bool | Sequence[str], accept: str | Sequence[str]
    ) -> tuple[str, ...]:
        """Returns the reasons why ε does not hold. Raises UserError unless they are accepted."""
        fixes = {}  # by their causes
        if seed is not None:
            fixes["with a seed, anybody can repeat the noise, so ε does not hold"] = (
                "leave out the seed"
            )
        if unknown := self._without_waiver(public_weights):
            names = [*dict.fromkeys(map(_name_in_waiver, unknown))]
            fixes[f"ε may not hold, because {unknown_reason(unknown)}"] = (
                f"if no private data went in, add {names[:MOST_NAMES]} to the `public_weights` of "
                "`batches`, or declare all arrays with public_weights=True"
            )
        with accepting([accept] if isinstance(accept, str) else accept):
            for cause, fix in fixes.items():
                refuse_unless_accepted("simulated-privacy", cause, fix)
        return tuple(fixes)

    def _without_waiver(self, public_weights: bool | Sequence[str]) -> list[str]:
        """Returns the `_unknown_arrays` that the user has not declared public."""
        if isinstance(public_weights, bool):
            return [] if public_weights else self._unknown_arrays()
        waived = [public_weights] if isinstance(public_weights, str) else public_weights
        return [each for each in self._unknown_arrays() if _name_in_waiver(each) not in waived]

    def _unknown_arrays(self) -> list[str]:
        """Returns the names of the arrays whose origin ε does not cover, as a run finds them."""
        local = self._first
        (create, *_), _ = self._init_call
        size = len(local.state_shapes)
        paths = ["/".join(map(str, array.path)) for array in local.roles.arrays[:size]]
        programs = [
            Program("`create`", lambda: make_jaxpr(self._create)(), paths),
            Program("the step", lambda: self._as_written((), {}).program),
        ]
        names = [x.name for x in origins_in_programs(programs, [create, self._step._function])]
        for number, array in enumerate(local.roles.arrays[size:]):
            is_data_or_key = number in local.batch_axes or number + size in local.roles.keys
            if array.shape and not is_data_or_key:
                names.append(array.name)
        return names
