"""Combines the predictions of an ensemble's members.

A combination is a sum over members: each device sums the terms of its members, and one all-gather
over `replica` collects these sums.
"""

from collections.abc import Callable
from functools import partial, reduce
from typing import NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import PartitionSpec as P

from research.algorithms.ensembles.engine import ACTIVE, EnsembleEngine, Member
from research.base import Tree
from research.communication.collective import DEVICE, Replicas, on_devices
from research.hosts.group.processes import to_host
from research.losses import Loss, Totals
from research.methods.engine import State
from research.methods.stack import map_models, replica_at
from research.methods.state import Batch
from research.models.model import inputs_of
from research.models.wrapping.any_module import forward, predicted
from research.parallel.spmd.layout import LAYOUT
from research.recipe.evaluation.ensembles import MembersEvaluator, Predictions
from research.recipe.evaluation.one_model import evaluated_totals
from research.recipe.objectives import arranged, evaluation_keys


class EnsembleEvaluator(MembersEvaluator):
    """Evaluates the combination of all members that are not frozen."""

    engine: EnsembleEngine

    def model(self, state: State) -> Callable[[jax.Array], jax.Array]:
        """Returns a function that maps inputs [batch, ...] to the combined log-probabilities
        [batch, ..., classes], or to the mean of the predicted numbers."""
        return lambda inputs: self._combine(state, {"inputs": inputs})

    def modules(self, state: State) -> list[nnx.Module]:
        """Returns the Flax modules of the members that are not frozen."""
        shared, members = self.engine.split(state)
        numbers = np.flatnonzero(to_host(members.frozen_at) == ACTIVE).tolist()
        models = (self.engine.model_of(shared, replica_at(members, number)) for number in numbers)
        return [self.single.module(*model) for model in models]

    def combine(self, outputs: jax.Array) -> jax.Array:
        return self.engine.combination.combine(
            jax.nn.log_softmax(outputs) if self.engine.classifies else outputs
        )

    def totals_of_each(self, state: State, batch: Batch) -> NoReturn:
        raise NotImplementedError("of a combination, only sums are evaluated")

    def totals(self, state: State, batch: Batch) -> Totals:
        if not isinstance(self.single.built.loss, Loss):
            return self._mean_of_totals(state, batch)
        keys, module = evaluation_keys(batch), self.single.module(*self.engine.first_model(state))
        outputs = self._combine(state, batch | {"keys": keys})
        return self.single.built.loss.of_model(module, keys).totals(
            outputs, arranged(module, batch)
        )

    def _mean_of_totals(self, state: State, batch: Batch) -> Totals:
        """Returns the mean over the active members of an objective, which has no outputs."""
        shared, members = self.engine.split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> Totals:
            def totals(member: Member) -> Totals:
                return evaluated_totals(self.single, *self.engine.model_of(shared, member), batch)

            return map_models(self.engine.schedule, totals, members)

        of_members = on_devices(on_device, (batch, shared), members)
        return jax.tree.map(partial(jnp.mean, where=members.frozen_at == ACTIVE), of_members)

    def _combine(self, state: State, batch: Batch) -> Tree:
        """Returns the combined predictions [batch, ...] of all active members."""
        combination, (shared, members) = self.engine.combination, self.engine.split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> Tree:
            def add(total: Tree, member: Member) -> tuple[Tree, None]:
                def term(predictions: jax.Array) -> jax.Array:
                    is_active = member.frozen_at == ACTIVE
                    return jnp.where(is_active, combination.term(predictions), combination.zero)

                terms = jax.tree.map(term, self._predictions(batch, shared, member))
                return terms if total is None else jax.tree.map(combination.add, total, terms), None

            total, _ = add(None, replica_at(members, 0))
            if self.engine.schedule == "unroll":
                for number in range(1, self.engine.replicas.per_device):
                    total, _ = add(total, replica_at(members, number))
            elif self.engine.replicas.per_device > 1:
                others = jax.tree.map(lambda leaf: leaf[1:], members)
                total, _ = jax.lax.scan(add, total, others)
            return jax.tree.map(finish, total)

        def finish(total: jax.Array) -> jax.Array:
            totals = Replicas(self.engine.replicas.devices).gather(total, self._spec(total))
            return combination.finish(reduce(combination.add, totals))

        return on_devices(on_device, (batch, shared), members, out_specs=P())

    def predict(self, state: State, batch: Batch) -> Predictions:
        shared, members = self.engine.split(state)

        def on_device(batch: Batch, shared: Tree, members: Member) -> jax.Array:
            def predict(member: Member) -> jax.Array:
                log_p = self._predictions(batch, shared, member)
                return jnp.where(member.frozen_at == ACTIVE, log_p, jnp.nan)

            log_p = map_models(self.engine.schedule, predict, members)
            devices = Replicas(self.engine.replicas.devices)
            gathered = devices.gather(log_p)  # [devices, per device, ...]
            return gathered.reshape(-1, *log_p.shape[1:])

        log_p = on_devices(on_device, (batch, shared), members, out_specs=P())
        return Predictions(log_p, self._arrange(state, batch)["targets"])

    def _predictions(self, batch: Batch, shared: Tree, member: Member) -> jax.Array:
        """Returns the log-probabilities [batch, ..., classes] of one member, or the numbers that it
        predicts."""
        module = self.single.module(*self.engine.model_of(shared, member))
        call = partial(forward, inputs=inputs_of(module, batch), keys=batch.get("keys"))
        outputs, _ = predicted(call, module)
        if not self.engine.classifies:
            return outputs
        return jax.nn.log_softmax(outputs.astype(jnp.float32))

    def _arrange(self, state: State, batch: Batch) -> Batch:
        """Returns `batch` with the targets in the order of the predictions, which is the same for
        all members."""
        return arranged(self.single.module(*self.engine.first_model(state)), batch)

    def _spec(self, log_p: jax.Array) -> P:
        """Returns the sharding of `log_p` over the other axes: by rows, if their number is
        divisible."""
        mesh = jax.sharding.get_abstract_mesh()
        axes = [a for a in LAYOUT["batch"].mesh_axes if a != DEVICE and mesh.shape[a] > 1]
        parts = int(np.prod([mesh.shape[a] for a in axes]))
        return P(tuple(axes)) if axes and log_p.shape[0] % parts == 0 else P()
