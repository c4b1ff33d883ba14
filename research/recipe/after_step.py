"""Calls the function `after_step` of an experiment, and finds out which arrays it changes."""

import operator
from collections.abc import Callable
from functools import wraps

import jax
import jax.numpy as jnp
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.losses import Context
from research.losses.objective import at_step, described, explaining
from research.methods.state import without_shardings
from research.models.frozen import is_frozen
from research.models.wrapping.any_module import buffers_of
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.spmd.mesh import on_one_device
from research.recipe.model import BuiltModel


class AfterStep:
    """A user's function that changes the module after each update, such as a moving teacher.

    It sees the float32 copies of parameters with fewer bits, so that small changes are not lost.
    """

    def __init__(
        self, function: Callable[..., None] | None, model: BuiltModel, layout: StoredLayout
    ):
        """Raises UserError if the function fails."""
        self.function = function
        self._model = model
        self._layout = layout
        arrays = layout.parameters, nnx.to_pure_dict(model.structure.buffers)
        self.changes = jax.tree.map(lambda _: False, arrays)
        """Whether it assigns to each parameter and each buffer."""
        if function is not None:

            def trace(weights: Tree, parameters: Tree, buffers: Tree) -> None:
                with model.frozen.replaced(weights), at_step(jnp.int32(0)):
                    self(jax.random.key(0), parameters, buffers)

            with on_one_device(model.mesh), explaining("after_step", function):
                jax.eval_shape(trace, *without_shardings((layout.frozen, *arrays)))
        self._is_called = False

    def __call__(self, key: jax.Array, parameters: Tree, buffers: Tree) -> tuple[Tree, Tree]:
        """Returns `parameters` and `buffers` after the function. `key` is that of the step."""
        if self.function is None:
            return parameters, buffers
        self._is_called = True
        module = self._model.module(self._layout, parameters, buffers)
        before = self._layout.layers.listed(parameters)
        nnx.update(module, before)  # the float32 copies replace the module's own types
        frozen = jax.tree.leaves(nnx.state(module, is_frozen))
        result = self.function(module, Context(True, key=jax.random.fold_in(key, 2**31 - 3)))
        who = f"after_step {described(self.function)}"
        if result is not None and result is not module:
            raise UserError(f"{who} returns a value: change the module in place, and return None")
        if any(map(operator.is_not, frozen, jax.tree.leaves(nnx.state(module, is_frozen)))):
            raise UserError(f"{who} changes weights that --adapter freezes: leave one of them out")
        after = nnx.to_pure_dict(nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen))))
        old = before, buffers
        new = after, buffers_of(module)
        if jax.tree.map(jnp.shape, new) != jax.tree.map(jnp.shape, old):
            raise UserError(
                f"{who} adds a variable or changes its shape: create all variables in `build`"
            )
        # An array that the function has not assigned is still the same tracer.
        changed_parameters, changed_buffers = jax.tree.map(operator.is_not, new, old)
        self.changes = self._as_stored(changed_parameters), changed_buffers
        after, buffers = jax.tree.map(lambda a, b: jnp.asarray(a, b.dtype), new, old)
        return self._layout.layers.stored(after), buffers

    def _as_stored(self, changes: Tree) -> Tree:
        """Returns `changes` in the layout of the state. A stack changes with any of its layers."""
        flags: dict[Path, bool] = {}
        for path, is_changed in nnx.traversals.flatten_mapping(changes).items():
            stored_path = self._model.stack.stored_path(path)
            flags[stored_path] = flags.get(stored_path, False) or is_changed
        return nnx.traversals.unflatten_mapping(flags)

    def required_in(self, step: Callable[..., Tree]) -> Callable[..., Tree]:
        """Returns an algorithm's `step`, whose trace raises UserError if it skips the function."""
        if self.function is None:
            return step

        @wraps(step)
        def checked(*arguments: Tree) -> Tree:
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
