"""Calls the function `after_step` of an experiment, and finds out which arrays it changes."""

import operator
from collections.abc import Callable
from functools import wraps
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.learner.placed_model import PlacedModel
from research.learner.state import without_shardings
from research.losses import Context
from research.losses.objective import at_step, described, explaining
from research.models.frozen import is_frozen
from research.models.wrapping.any_module import buffers_of
from research.models.wrapping.tracing import on_one_device


class AfterStep:
    """A user's function that changes the module after each update, such as a moving teacher.

    It sees the float32 copies of parameters with fewer bits, so that small changes are not lost.
    """

    def __init__(self, model: PlacedModel, function: Callable[..., None] | None):
        """Raises UserError if the function fails."""
        self._model, self.function = model, function
        state = model.abstract_model
        self.changes = jax.tree.map(lambda _: False, (state.parameters, state.buffers))
        """Whether it assigns to each parameter and each buffer."""
        if function is not None:

            def trace(weights: Tree, parameters: Tree, buffers: Tree) -> None:
                with model.frozen.replaced(weights), at_step(jnp.int32(0)):
                    self(jax.random.key(0), parameters, buffers)

            shapes = without_shardings((model.frozen.abstract, state.parameters, state.buffers))
            with on_one_device(model.mesh), explaining("after_step", function):
                jax.eval_shape(trace, *shapes)
            model.shard_buffers(self.changes[1])
        self._is_called = False

    def __call__(self, key: jax.Array, parameters: Tree, buffers: Tree) -> tuple[Tree, Tree]:
        """Returns `parameters` and `buffers` after the function. `key` is that of the step."""
        if self.function is None:
            return parameters, buffers
        self._is_called, module = True, self._model.module(parameters, buffers)
        nnx.update(module, before := self._model.in_order(parameters, spreads=False))
        frozen = jax.tree.leaves(nnx.state(module, is_frozen))
        result = self.function(module, Context(True, key=jax.random.fold_in(key, 2**31 - 3)))
        who = f"after_step {described(self.function)}"
        if result is not None and result is not module:
            raise UserError(f"{who} returns a value: change the module in place, and return None")
        if any(map(operator.is_not, frozen, jax.tree.leaves(nnx.state(module, is_frozen)))):
            raise UserError(f"{who} changes weights that --adapter freezes: leave one of them out")
        after = nnx.to_pure_dict(nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen))))
        old, new = (before, buffers), (after, buffers_of(module))
        if jax.tree.map(jnp.shape, new) != jax.tree.map(jnp.shape, old):
            raise UserError(
                f"{who} adds a variable or changes its shape: create all variables in `build`"
            )
        changes, stored = jax.tree.map(operator.is_not, new, old), self._model.stack.stored_path
        flat = nnx.traversals.flatten_mapping(changes[0])
        written = {stored(path) for path, is_changed in flat.items() if is_changed}
        flags = {stored(path): stored(path) in written for path in flat}
        self.changes = nnx.traversals.unflatten_mapping(flags), changes[1]
        after, buffers = jax.tree.map(lambda a, b: jnp.asarray(a, b.dtype), new, old)
        return self._model.to_pipeline_layout(after), buffers

    def required_in(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Returns an algorithm's `step`, whose trace raises UserError if it skips the function."""
        if self.function is None:
            return step

        @wraps(step)
        def checked(*arguments: Any) -> Any:
            self._is_called = False
            result = step(*arguments)
            if not self._is_called:
                self.refuse()
            return result

        return checked

    def refuse(self) -> None:
        """Raises UserError if there is a function, for an algorithm that cannot call it."""
        if self.function is not None:
            raise UserError(
                "this algorithm cannot call --after-step after its updates: leave it out, or use "
                "--algorithm synchronous, diloco or fedavg"
            )
