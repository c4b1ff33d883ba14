"""An ensemble around a user's own step: replicas that start apart, and never exchange."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import jax
import jax.numpy as jnp

from research.algorithms.replicated.engine.rule import Rule, unchanged
from research.algorithms.replicated.engine.step import ReplicatedStep
from research.base import Tree
from research.errors import UserError
from research.hosts.system.device_memory import fetched
from research.hosts.system.jax_internals import is_tracing
from research.methods.around_step import traced_creation
from research.methods.method import Method
from research.methods.stack import Schedule, replica_at
from research.methods.step_state import Inputs, State
from research.parallel.jaxprs.strict_flags import lifting_flags
from research.parallel.local_steps.local_step import LocalStep
from research.parallel.steps.initial_state import Creation
from research.parallel.steps.jit import Jit

NO_EXCHANGE = Rule(
    init=lambda parameters: (),
    on_gradients=unchanged,
    on_parameters=unchanged,
    scheduled_messages=lambda shapes, replicas: [],
)


class EnsembleStep(ReplicatedStep):
    """A step of `research.jit` that trains the members of an ensemble."""

    _copies_name = "members"
    _exchanges = False

    def __init__(self, step: Jit, algorithm: Method, schedule: Schedule | None):
        super().__init__(step, algorithm, lambda *_: NO_EXCHANGE, schedule, drops=False)
        self._has_unlike_members = False

    def init(self, create: Callable[..., Tree], /, *arguments: Tree, **named: Tree) -> Tree:
        """Creates all members. It differs from the `init` of other algorithms in one way:
        `create` takes a random key, and member m gets `jax.random.key(m)`."""
        try:
            inspect.signature(create).bind(None)
        except TypeError:
            raise UserError(
                f"the members of {self._method} need their own initial weights: let `create` take "
                "a random key, which it may ignore for pretrained weights"
            ) from None
        self._create_member = create
        state = super().init(lambda: create(jax.random.key(0)), *arguments, **named)
        self._init_call = (create, *arguments), named
        return state

    def _first_state(
        self, local: LocalStep, creation: Creation, arrays_of: Callable[[Creation], list[jax.Array]]
    ) -> State:
        def member(number: jax.Array) -> list[jax.Array]:
            own = traced_creation(partial(self._create_member, jax.random.key(number)))
            return local.state_with_keys(arrays_of(own), number)

        members = jax.vmap(member)(jnp.arange(self._count))
        return self._start(local, replica_at(members, 0))._replace(arrays=members)

    def _used(self, arguments: tuple[Tree, ...], state: State, inputs: Inputs) -> Inputs:
        """Raises UserError at the first call if nothing can ever part the members."""
        local = self._first
        if self._has_unlike_members or self._count == 1 or local.roles.keys or is_tracing():
            return inputs
        rows = jax.tree.map(lambda x: x.reshape(self._count, -1), local.rows_first(inputs.batch))
        if _are_equal(rows) and _are_equal(state.arrays):
            raise UserError(
                "all members have the same weights and the same examples, so they would stay "
                "equal: let `create` use its key, or give each member its own rows of the batch"
            )
        self._has_unlike_members = True
        return inputs

    @lifting_flags
    def members(self, state: Tree) -> list[Tree]:
        """Returns your own pytree or NNX module for each member.

        Args:
            state: one argument of the step's state, or a tuple of several.
        """
        members = (partial(replica_at, number=number) for number in range(self._count))
        return [self._as_user_tree(state, of_member) for of_member in members]

    def unreplicate(self, state: Tree) -> NoReturn:
        """Raises UserError, since the mean of the members' weights is no model."""
        raise UserError(
            "the mean weights of an ensemble are no model: call `step.members(state)`, and "
            "average the members' predictions"
        )


@jax.jit
def _are_equal(members: Tree) -> jax.Array:
    arrays = map(fetched, jax.tree.leaves(members))
    return jnp.all(jnp.stack([jnp.all(rows == rows[0]) for rows in arrays]))
