"""Compiles the functions that call a run's model.

A program gets the model's frozen weights as a first argument that its callers do not see, so they
are stored once and never compiled in.
"""

from collections.abc import Callable, Sequence
from functools import wraps

import jax
from flax import nnx
from jax.sharding import NamedSharding

from research.base import Tree
from research.hosts.system.device_memory import PINNED_HOST
from research.losses import CrossEntropy
from research.losses.objective import at_step
from research.models.frozen import FrozenWeights
from research.models.wrapping.code_words import words_in
from research.parallel.compiling.checked_programs import CheckedProgram, Compilation, Options
from research.parallel.compiling.program_inputs import Bound
from research.parallel.rewrites.offload import stored_on_host
from research.parallel.rewrites.operations.cpu_matmuls import FEWEST_WEIGHTS
from research.parallel.rewrites.order import RewriteSettings, call_with_passes
from research.recipe.model import BuiltModel

Function = Callable[..., Tree]


def facts_for_guards(model: BuiltModel, shards: Tree, devices: int) -> RewriteSettings:
    """Returns the facts about a model that decide which passes follow its derivative."""
    module = model.shapes
    has_convolution = any(isinstance(node, nnx.Conv) for _, node in nnx.iter_graph(module))
    largest = max((x.size for x in jax.tree.leaves(model.structure.parameters)), default=0)
    is_ours = model.structure.is_model and type(model.loss) is CrossEntropy
    # A user's subclass of `Model` may convolve without `nnx.Conv`.
    is_built_in = type(module).__module__.startswith("research.")
    return RewriteSettings(
        # A `vmap` gives convolutions groups, which XLA may split wrongly.
        needs_guards=not is_ours or (has_convolution and devices > 1),
        has_large_matmuls=getattr(module, "takes_rewrites", False) and largest >= FEWEST_WEIGHTS,
        has_convolutions=has_convolution or not is_built_in,
        is_mixed=model.compute.dtype is not None,
        is_finished=True,
        shards=jax.tree.leaves(shards),
    )


def may_rename_axes(model: BuiltModel) -> bool:
    """Returns whether the model may run on a mesh with its own names for our axes."""
    return bool({"shard_map", "get_abstract_mesh"} & words_in(model.shapes))


def telling_step(function: Function) -> Function:
    """Returns `function`. If its first argument is a state, a user's code can ask for its step."""

    @wraps(function)
    def told(*arguments: Tree) -> Tree:
        step = getattr(arguments[0], "step", None) if arguments else None
        with at_step(step if isinstance(step, jax.Array) else None):
            return function(*arguments)

    return told


def with_passes(function: Function, facts: RewriteSettings, out_shardings: Tree) -> Function:
    """Returns `function` after all passes. It stores its results on the host where they belong."""

    def stored(sharding: NamedSharding | None, result: Tree) -> Tree:
        if sharding is None or sharding.memory_kind != PINNED_HOST:
            return result
        return stored_on_host(result, sharding)

    def with_stored_results(*arguments: Tree) -> Tree:
        results = function(*arguments)
        return jax.tree.map(stored, out_shardings, results, is_leaf=lambda node: node is None)

    @wraps(function)
    def rewritten(*arguments: Tree) -> Tree:
        return call_with_passes(facts, with_stored_results, *arguments)

    return rewritten


class ModelProgram(CheckedProgram):
    """A compiled function that gets the `frozen` weights before its arguments."""

    def __init__(
        self,
        compilation: Compilation,
        frozen: FrozenWeights,
        function: Function,
        options: Options,
        passes: Callable[[Function], Function],
    ):
        self._frozen = frozen
        self._has_weights = bool(jax.tree.leaves(frozen.abstract))

        def with_weights(weights: Tree, *arguments: Tree) -> Tree:
            with frozen.replaced(weights):
                return function(*arguments)

        if self._has_weights:
            donated = options.get("donate_argnums", ())
            donated = donated if isinstance(donated, Sequence) else (donated,)
            options = options | {"donate_argnums": [number + 1 for number in donated]}
        step = with_weights if self._has_weights else function
        super().__init__(compilation, passes(step), options)

    def __call__(self, *arguments: Tree) -> Tree:
        weights = (self._frozen.values,) if self._has_weights else ()
        return super().__call__(*weights, *arguments)

    def lower(self, *arguments: Tree) -> Tree:
        if not self._has_weights:
            return super().lower(*arguments)
        lowered = super().lower(self._frozen.abstract, *arguments)
        return Bound(lowered, lambda *given: (self._frozen.values, *given))

    def eval_shape(self, *arguments: Tree) -> Tree:
        """Returns the shapes of the result."""
        weights = (self._frozen.abstract,) if self._has_weights else ()
        with self.tracing():  # a call then reuses this trace
            return self._plain.eval_shape(*weights, *arguments)
