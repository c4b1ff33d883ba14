"""The module that a run's config builds, with its objective. It holds no sharding.

A fact about it is inferred when it is first needed, mostly from one trace of the forward pass.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import NamedTuple, Protocol

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.tree_util import KeyPath

from research.base import Tree
from research.base.configuration import is_shipped
from research.losses import Loss, Objective
from research.losses.objective import ROWS
from research.methods.state import Batch
from research.models.model import Model
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure, batch_multiple
from research.models.wrapping.batch_invariance import drops_by_example
from research.models.wrapping.building import abstract_module, concrete_module, traced_module
from research.models.wrapping.compute import compute_of
from research.models.wrapping.concrete_values import NeedsValues
from research.models.wrapping.effects import layers_of
from research.models.wrapping.pipeline_stages import stack_of, staged_layers, user_class
from research.models.wrapping.tracing import Trace, outputs_of, trace_of
from research.optimizers.matrix_parameters import scanned_dimensions
from research.parallel.jaxprs.conversions import types_in_use
from research.parallel.jaxprs.surroundings import OUTERMOST, Outermost
from research.parallel.layer_stacks.paths import Path
from research.parallel.layer_stacks.stored_layout import StoredLayout
from research.parallel.microbatches.rows import unproven_row
from research.parallel.spmd.fsdp import whole_parameters
from research.parallel.spmd.layout import ArrayPath
from research.parallel.weight_rules.derived_rules import Use, uses_of_inputs
from research.recipe.objectives import totals_of
from research.recipe.rewrites import rewritten
from research.recipe.traits import Traits, rate_of, traits_of


class ModelConfig(Protocol):
    """The interface of all model configs."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module: ...


class Arrays(NamedTuple):
    """The arrays of a module, as nested dicts."""

    parameters: Tree
    buffers: Tree
    frozen: Tree


class BuiltModel:
    """A module with shapes in place of its arrays, and the `loss` that it is trained with."""

    def __init__(
        self,
        config: ModelConfig,
        specification: Specification,
        loss: Objective,
        mesh: Mesh,
        seed: int = 0,
        independent_examples: bool | None = None,
        loss_by_microbatch: bool = False,
    ):
        """All its traces are for one device of the `mesh`. `Experiment` documents the statements
        `independent_examples` and `loss_by_microbatch`."""
        self.specification = specification
        self.loss = loss
        self.seed = seed
        self.independent_examples = independent_examples
        self.loss_by_microbatch = loss_by_microbatch
        self._config = config
        self.mesh = mesh

        self.shapes = abstract_module(config, specification, partial(_initial_key, seed, 0))
        self.structure = Structure(self.shapes)
        self.frozen = self.structure.weights
        self.compute = compute_of(self.shapes)
        self.stack = stack_of(self.shapes)
        self.staged = staged_layers(self.shapes)

        self.has_own_objective = not isinstance(loss, Loss)
        """Whether a user's function calls the module."""
        self.rows = ROWS if self.has_own_objective else 2
        """The number of examples in a `trace`."""
        self.trace: Callable[[bool], Trace] = cache(
            lambda train: self.traced(partial(self.call, train=train))
        )
        """`trace(train)` returns the trace of `call` in training or in evaluation."""
        self.may_mix_at: Callable[[bool], JaxprEqn | None] = cache(self._may_mix_at)
        """`may_mix_at(train)`: the first operation of a user's module that may mix examples."""

    @property
    def own_shapes(self) -> Tree:
        """The shapes of the parameters in the layout of the module."""
        return nnx.to_pure_dict(self.structure.parameters)

    def module(self, layout: StoredLayout, parameters: Tree, buffers: Tree) -> nnx.Module:
        """Returns the Flax module with `parameters` that are stored in this `layout`."""
        parameters, frozen = layout.for_model(parameters, self.frozen.values)
        return self.structure.merge(parameters, buffers, frozen)

    def initial_arrays(
        self, traced_seed: int | jax.Array, number: int | jax.Array = 0, count: int = 1
    ) -> Arrays:
        """Returns the arrays of model `number`. If that is traced, it is one of `count` models."""

        def arrays(module: nnx.Module) -> Arrays:
            parts = Structure(module)
            return Arrays(*map(nnx.to_pure_dict, (parts.parameters, parts.buffers, parts.frozen)))

        def concrete(number: int) -> Arrays:
            key = partial(_initial_key, self.seed, number)
            return arrays(concrete_module(self._config, self.specification, key))

        mesh = jax.sharding.get_abstract_mesh()
        if mesh.empty:
            mesh = self.mesh.abstract_mesh
        key = _initial_key(traced_seed, number)
        with suppress(NeedsValues):
            return arrays(traced_module(self._config, self.specification, key, mesh))
        if isinstance(number, int):
            return concrete(number)
        # This model reads values while it is built, so a traced number selects among all models.
        return jax.tree.map(lambda *rows: jnp.stack(rows)[number], *map(concrete, range(count)))

    # Traces ---------------------------------------------------------------------------------------

    def call(self, module: nnx.Module, batch: Batch, train: bool = True) -> list[jax.Array]:
        """Returns the arrays that the module returns, or the objective that calls it."""
        run = partial(totals_of, self.loss) if self.has_own_objective else outputs_of
        return [x for x in jax.tree.leaves(run(module, batch, train)) if isinstance(x, jax.Array)]

    def traced(self, call: Callable[[nnx.Module, Batch], Tree], rows: int | None = None) -> Trace:
        """Returns a new trace of `call(module, batch)`."""
        batch = self.specification.batch(rows or self.rows)
        return trace_of(self.structure, call, batch, self.mesh)

    def outputs(self) -> Tree:
        """Returns the shapes of the module's outputs for a batch of two examples."""
        return self.traced(partial(outputs_of, train=False), rows=2).outputs

    @cached_property
    def traits(self) -> Traits:
        """Effects and size of the forward pass in training, without the dropout whose masks come
        from the keys of the examples."""

        def without_dropout(module: nnx.Module, batch: Batch) -> Tree:
            for layer in filter(drops_by_example, layers_of(module)):
                setattr(layer, "rate" if isinstance(layer, nnx.Dropout) else "dropout_rate", 0.0)
            return self.call(module, batch)

        layers = filter(drops_by_example, layers_of(self.structure.shapes()))
        has_dropout = any(rate_of(layer) != 0 for layer in layers)
        return traits_of(self.traced(without_dropout) if has_dropout else self.trace(True))

    # The examples of a batch ----------------------------------------------------------------------

    def is_known_sum(self, train: bool = True) -> bool:
        """Returns whether one of our own models and its loss add up independent examples. The
        laws show that for them, so a start needs no proof."""
        return is_shipped(user_class(self.shapes)) and self.separates_examples(train)

    def separates_examples(self, train: bool = True) -> bool:
        """Returns whether a call with a part of a batch gives that part's share of the results."""
        # Only dropout has a key for each example. Other noise belongs to the whole batch.
        has_shared_noise = self.loss.uses_key or self._plain_traits.draws > 0
        if self.loss.may_compare_examples or has_shared_noise:
            return False
        return self.keeps_examples_apart(train)

    def keeps_examples_apart(self, train: bool = True) -> bool:
        """Returns whether the module can run on the examples of a single device."""
        if self._plain_traits.mapped_axes is not None or (train and self.has_batch_statistics):
            return False
        return not self.may_mix(train)

    def may_mix(self, train: bool) -> bool:
        """Returns whether the module's outputs for an example may depend on other examples."""
        return batch_multiple(self.shapes) > 1 or self.may_mix_at(train) is not None

    def _may_mix_at(self, train: bool) -> JaxprEqn | None:
        if self.has_own_objective or is_shipped(user_class(self.shapes)):
            return None  # the user states it for an objective, and the laws test our models
        call = partial(self.call, train=train)
        with OUTERMOST(Outermost(is_plain=True)):  # no proof follows the examples into a kernel
            trace = self.traced(call)
            twin = self.traced(call, 2 * self.rows)
        numbers = trace.as_inputs(range(len(trace.program.invars)))
        return unproven_row(trace.program, twin.program, jax.tree.leaves(numbers.batch), self.rows)

    @property
    def has_batch_statistics(self) -> bool:
        """Whether the forward or the backward pass changes buffers."""
        buffers = nnx.to_pure_dict(self.structure.buffers)
        if self.structure.overwritten(buffers):
            return True
        return bool(jax.tree.leaves(buffers)) and any(jax.tree.leaves(self.traits.changes))

    @property
    def _plain_traits(self) -> Traits:
        """The traits. A `Model` needs no trace: it promises no shared noise and no `shard_map`."""
        return Traits({}, 0, 1) if self.structure.is_model else self.traits

    # The weights ----------------------------------------------------------------------------------

    def scanned_dimensions(self) -> dict[Path, int]:
        """Returns over how many leading dimensions the module scans each parameter, by its path.
        The paths are in the order of their first use."""
        trace = self.trace(True)
        flat = nnx.traversals.flatten_mapping(trace.inputs.parameters)
        paths = {"/".join(map(str, path)): path for path in flat}
        counts = scanned_dimensions(trace.program, trace.inputs.parameters)
        return {paths[name]: count for name, count in counts.items()}

    def uses_of_weights(self, zero: int, examples: float) -> dict[Path, Use]:
        """Returns how a microbatch of so many `examples` uses each weight."""
        trace = self.trace(True)
        jaxpr = trace.program
        uses = uses_of_inputs(jaxpr, self.mesh, zero, self.rows / examples)
        inputs = trace.as_inputs(jaxpr.invars)
        variables = nnx.traversals.flatten_mapping(inputs.parameters)
        variables |= nnx.traversals.flatten_mapping(inputs.frozen)
        return {path: uses[variable] for path, variable in variables.items()}

    @property
    def takes_narrow_weights(self) -> bool:
        """Whether the module gets its parameters in the dtypes in which ZeRO has sent them."""
        is_plain = not (self.has_own_objective or jax.tree.leaves(self.structure.frozen))
        return isinstance(self.shapes, Model) and self.shapes.takes_narrow_weights and is_plain

    def types_in_use(self) -> dict[Path, jnp.dtype]:
        """Returns the type in which a step of ZeRO-1 or ZeRO-2 computes with each parameter."""

        def step(module: nnx.Module, batch: Batch) -> Tree:
            graph, state = nnx.split(module)
            return rewritten(
                lambda: totals_of(self.loss, nnx.merge(graph, state, copy=True), batch, train=True),
                self.structure,
                nnx.state(module, nnx.Param),
                batch,
            )

        # The trace is for one device, on which a model may compute otherwise than with ZeRO.
        with whole_parameters():
            trace = self.traced(step, ROWS)
        types = nnx.traversals.flatten_mapping(types_in_use(trace.program, trace.inputs.parameters))
        if self.takes_narrow_weights:  # `Blocks` round a router only because they gather it
            types |= {path: jnp.dtype(jnp.float32) for path in types if path[-1] == "router"}
        return types


def _initial_key(seed: int | jax.Array, number: int | jax.Array) -> jax.Array:
    return key_of_model(jax.random.fold_in(jax.random.key(seed), 0), number)


def key_of_model(key: jax.Array, number: int | jax.Array) -> jax.Array:
    """Returns the random key of model `number`. Model 0 uses `key` itself, like a single model."""
    if isinstance(number, int):
        return jax.random.fold_in(key, number) if number else key
    return jnp.where(number == 0, key, jax.random.fold_in(key, number))


def as_weights(arrays: Mapping[ArrayPath, object]) -> Tree:
    """Returns parameters and buffers, given by their paths, in one nested dict. It keeps their
    order, because JAX could not sort a stack `layers.kernel` and a buffer `layers.0.mean`."""
    weights: Tree = OrderedDict()
    for (*parents, name), array in arrays.items():
        node = weights
        for key in parents:
            node = node.setdefault(key, OrderedDict())
        node[name] = array
    return weights


def with_weights(initial: tuple[Tree, Tree], weights: Tree) -> tuple[Tree, Tree]:
    """Returns `initial` parameters and buffers, with the arrays that `weights` has in their place.

    Raises ValueError for an array that the model lacks, or that has another shape.
    """
    unused = dict(jax.tree_util.tree_leaves_with_path(weights))

    def choose(path: KeyPath, leaf: jax.Array) -> jax.Array:
        weight = unused.pop(path, leaf)
        if weight.shape != leaf.shape:
            raise ValueError(f"{jax.tree_util.keystr(path)} is {weight.shape}, not {leaf.shape}")
        return weight.astype(leaf.dtype)

    parameters, buffers = (jax.tree_util.tree_map_with_path(choose, part) for part in initial)
    if unused:
        raise ValueError(f"the model has no {jax.tree_util.keystr(next(iter(unused)))}")
    return parameters, buffers
