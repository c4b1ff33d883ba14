"""Compiles the functions that call a run's model.

A program gets the model's frozen weights as a first argument that its callers do not see, so they
are stored once and never compiled in.
"""

from collections.abc import Callable, Sequence
from functools import partial, wraps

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
from research.parallel.library.whole_steps.programs import with_passes
from research.parallel.rewrites.operations.cpu_matmuls import FEWEST_WEIGHTS
from research.parallel.rewrites.order import RewriteSettings
from research.recipe.model import BuiltModel

Function = Callable[..., Tree]


def facts_for_passes(model: BuiltModel, devices: int) -> RewriteSettings:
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
        has_own_mesh=bool({"shard_map", "get_abstract_mesh"} & words_in(module)),
        is_finished=True,
    )


def telling_step(function: Function) -> Function:
    """Returns `function`. If its first argument is a state, a user's code can ask for its step."""

    @wraps(function)
    def told(*arguments: Tree) -> Tree:
        step = getattr(arguments[0], "step", None) if arguments else None
        with at_step(step if isinstance(step, jax.Array) else None):
            return function(*arguments)

    return told


def _on_host(out_shardings: Tree, results: Tree) -> list[NamedSharding | None]:
    """Returns the sharding of each result that belongs on the host. `jax.jit` places the others."""
    structure: Tree
    shardings, structure = jax.tree.flatten(out_shardings, is_leaf=lambda node: node is None)
    targets: list[NamedSharding | None] = []
    for sharding, subtree in zip(shardings, structure.flatten_up_to(results), strict=True):
        is_offloaded = sharding is not None and sharding.memory_kind == PINNED_HOST
        targets += [sharding if is_offloaded else None for _ in jax.tree.leaves(subtree)]
    return targets


class ModelProgram(CheckedProgram):
    """A compiled function that gets the `frozen` weights before its arguments."""

    def __init__(
        self,
        compilation: Compilation,
        facts: RewriteSettings,
        frozen: FrozenWeights,
        function: Function,
        options: Options,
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
        targets = partial(_on_host, options.get("out_shardings"))
        super().__init__(compilation, with_passes(step, facts, targets), options)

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
