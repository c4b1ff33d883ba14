"""Infers facts about a learner's model, each when it is first needed.

Most facts come from one trace of the forward pass. Those about the examples of a batch compare it
with a second one for twice as many: a dimension that has grown holds examples.
"""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, cached_property, partial
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from research import models
from research.base import Tree
from research.base.configuration import is_shipped
from research.learner.objectives import totals_of
from research.learner.rewrites import rewritten
from research.learner.state import Batch
from research.learner.traits import Traits, rate_of, traits_of
from research.losses import Loss, Objective
from research.losses.objective import ROWS
from research.models.specification import Specification
from research.models.wrapping.any_module import Structure, batch_multiple
from research.models.wrapping.batch_invariance import drops_by_example
from research.models.wrapping.effects import layers_of
from research.models.wrapping.pipeline_stages import user_class
from research.models.wrapping.tracing import Trace, outputs_of, trace_of
from research.optimizers.matrix_parameters import scanned_dimensions
from research.parallel.jaxprs.conversions import types_in_use
from research.parallel.layer_stacks.paths import Path
from research.parallel.microbatches.mixing import Mixing, find_mixing
from research.parallel.spmd.fsdp import whole_parameters
from research.parallel.weight_rules.derived_rules import Use, uses_of_inputs

OUR_LAYERS = (os.path.dirname(models.__file__) + os.sep,)
"""The folder of the layers that the laws have shown to keep examples apart."""


class Analysis:
    """Facts about a module and its objective, read from their programs for one device."""

    independent_examples: bool | None = None
    """The user's statement about the examples of a batch, if there is one."""
    loss_by_microbatch: bool = False
    """See `Experiment.loss_by_microbatch`."""

    def __init__(
        self, structure: Structure, loss: Objective, specification: Specification, mesh: Mesh
    ):
        self.structure = structure
        self.loss = loss
        self.specification = specification
        self._mesh = mesh
        self._is_objective = not isinstance(loss, Loss)
        self.rows = ROWS if self._is_objective else 2
        """The number of examples in a `trace`."""
        self.trace: Callable[[bool], Trace] = cache(
            lambda train: self.traced(partial(self.call, train=train))
        )
        """`trace(train)`: that of `call`."""
        self.mixing: Callable[[bool], Mixing | None] = cache(self._mixing)
        """`mixing(train)`: how the module mixes the examples of a batch, or None."""

    def call(self, module: nnx.Module, batch: Batch, train: bool = True) -> list[jax.Array]:
        """Returns the arrays that the module returns, or the objective that calls it."""
        run = partial(totals_of, self.loss) if self._is_objective else outputs_of
        return [x for x in jax.tree.leaves(run(module, batch, train)) if isinstance(x, jax.Array)]

    def traced(self, call: Callable[[nnx.Module, Batch], Tree], rows: int | None = None) -> Trace:
        """Returns a new trace of `call(module, batch)`."""
        batch = self.specification.batch(rows or self.rows)
        return trace_of(self.structure, call, batch, self._mesh)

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
        return self.mixing(train) is None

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
        uses = uses_of_inputs(jaxpr, self._mesh, zero, self.rows / examples)
        inputs = trace.as_inputs(jaxpr.invars)
        variables = nnx.traversals.flatten_mapping(inputs.parameters)
        variables |= nnx.traversals.flatten_mapping(inputs.frozen)
        return {path: uses[variable] for path, variable in variables.items()}

    def types_in_use(self) -> Tree:
        """Returns the type in which a step of ZeRO-1 or ZeRO-2 computes with each parameter."""

        def step(module: nnx.Module, batch: Batch) -> Tree:
            parts: Any = nnx.split(module)
            return rewritten(
                lambda: totals_of(self.loss, nnx.merge(*parts, copy=True), batch, train=True),
                self.structure,
                nnx.state(module, nnx.Param),
                batch,
            )

        # The trace is for one device, on which a model may compute otherwise than with ZeRO.
        with whole_parameters():
            trace = self.traced(step, ROWS)
        return types_in_use(trace.program, trace.inputs.parameters)

    def _mixing(self, train: bool) -> Mixing | None:
        module = self.structure.shapes()
        mesh = self._mesh
        if self._is_objective or is_shipped(user_class(module)):
            return None  # the user's statement decides, or the laws
        if batch_multiple(module) > 1:
            return Mixing(None, is_certain=True)
        may_run = not self.traits.draws and not self.independent_examples
        small = self.trace(train)
        large = self.traced(partial(self.call, train=train), 4)

        def analyzed() -> Mixing | None:
            device = np.reshape(jax.local_devices()[:1], [1] * len(mesh.axis_names))
            with jax.set_mesh(Mesh(device, mesh.axis_names, mesh.axis_types)):
                return find_mixing(small.program, large.program, 2, OUR_LAYERS, may_run)

        with ThreadPoolExecutor(1) as pool:  # a new thread is outside of the caller's trace
            mixing = pool.submit(analyzed).result()
        if mixing and self.independent_examples and not mixing.is_certain:
            return None  # the user's statement settles a doubt, but not a certainty
        return mixing
