"""Trains an unrewritten module on one device, with `jax.grad` and optax on its own tree.

It shares with a run only the first arrays, batches and keys, and the way to call the user's code.
"""

import re
from functools import partial
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from research.losses.objective import at_step
from research.models.wrapping.any_module import buffers_of
from research.optimizers.matrix_parameters import with_parameter_layout
from research.recipe.objectives import Turns, totals_of


class Reference:
    """Two updates of a `training` without stacks or --compute options. Use it within its mesh."""

    def __init__(self, training: Any):
        self.model, self.setup = model, setup = training.engine.single, training.setup
        build = setup.loss.optimizer if isinstance(setup.loss, Turns) else lambda o, n: o.build(n)
        describe = model.descriptions.__getitem__  # LAMB asks for the layers of a user's scan
        optimizer = build(setup.optimizer, setup.steps)
        self._optimizer = with_parameter_layout(optimizer, model.shards, describe=describe)
        self._batches = [batch for _, batch in zip(range(2), training.feed(0), strict=False)]
        self._gradient = jax.jit(jax.grad(self._total, has_aux=True))
        self._update = jax.jit(self._updated)
        self.has_16_bits = bool(re.search("[<x](b?f16>|f8E)", training.lower().as_text()))

    def train(self, parameters: Any, buffers: Any, noise: float, seed: int) -> Any:
        """Yields both trees after each update. Weights and gradients get this relative `noise`."""
        normal, state = np.random.default_rng(seed).normal, self._optimizer.init(parameters)

        def disturbed(x: Any, scale: Any) -> Any:
            return (x + scale * (x != 0) * normal(0, noise, x.shape)).astype(x.dtype)

        for step in range(2):
            weights = jax.tree.map(lambda w: disturbed(w, w), jax.device_get(parameters))
            gradients, _, loss, buffers = self.means(weights, buffers, step)
            # A gradient whose terms cancel has the rounding errors of the largest ones.
            scale = max(np.mean(abs(g) ** 2) ** 0.5 for g in jax.tree.leaves(gradients) if g.size)
            others = jax.tree.map(partial(disturbed, scale=scale), gradients), state, loss, step
            (parameters, buffers), state = self._update(parameters, buffers, *others)
            yield parameters, buffers

    def means(self, parameters: Any, buffers: Any, step: int = 0) -> Any:
        """Returns the gradient, the loss with and without penalties, and the new buffers."""
        flat = flatten_mapping(buffers)
        kinds = nnx.to_flat_state(self.model.structure.buffers)
        scales = {p: flat[p] for p, x in kinds if type(x).__name__ == "_overwrite_with_gradient"}
        others = self.model.frozen.values, step, self._batches[step]
        (gradients, scales), (sums, flat) = self._gradient((parameters, scales), flat, *others)
        *summed, count = jax.device_get([gradients, *sums])
        means = jax.tree.map(lambda total: np.conj(total) / (count or 1), summed)
        return *means, unflatten_mapping(flat | scales)

    def first_losses(self) -> tuple[float, float]:
        """Returns the first loss of the whole batch, and that of the run's microbatches."""
        model = self.model
        first = model.init()
        arrays = first.parameters, first.buffers
        _, whole, *_ = self.means(*arrays)
        _, sums, _ = model.jit(model.gradients)(*arrays, self._batches[0], model.key(0))
        total = sums.totals.loss + sum(sums.extras.penalties.values())
        return whole, float(total / (sums.totals.targets or 1))

    def _total(self, trained: Any, flat: Any, frozen: Any, step: Any, batch: Any) -> Any:
        model, count = self.model, self.setup.batch_size
        keys = jax.vmap(partial(jax.random.fold_in, model.key(step)))(np.arange(count))
        module = model.structure.merge(trained[0], unflatten_mapping(flat | trained[1]), frozen)
        with at_step(step):
            totals, extras = totals_of(self.setup.loss, module, batch | {"keys": keys}, train=True)
        total = totals.loss + sum(extras.penalties.values())
        return total, ((total, totals.loss, totals.targets), flatten_mapping(buffers_of(module)))

    def _updated(self, parameters: Any, buffers: Any, *others: Any) -> Any:
        gradients, state, loss, step = others
        with at_step(step):
            updates, state = self._optimizer.update(gradients, state, parameters, value=loss)
            parameters = optax.apply_updates(parameters, updates)
            return self.model.after_step(self.model.key(step), parameters, buffers), state
