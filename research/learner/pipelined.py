"""Gradients with pipeline parallelism, where each stage has a group of layers.

`research.parallel.pipeline` schedules the microbatches on the stages. This file defines what a
stage computes: the embedding, some layers, or the head with the loss.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from research.configuration import multiples_near
from research.errors import UserError
from research.learner.state import Batch, Sums, Tree
from research.losses import Loss, TargetLoss, Totals
from research.losses.chunks import totals_of_head
from research.models.any_module import Structure
from research.models.model import LAYERS
from research.models.packing import inputs_of
from research.parallel import one_forward_one_backward
from research.parallel.pipeline import Gradients, Own, StageContext, StagedModel, forward, on_stages
from research.parallel.pipeline import Sums as Part
from research.parallel.schedules import PipelineConfig


class Pipelined:
    """Forward and backward passes of a model on the pipeline stages of a mesh."""

    def __init__(
        self,
        structure: Structure,
        loss: Loss,
        config: PipelineConfig,
        mesh: Mesh,
        microbatches: int,
        sequence: int,
    ):
        """`structure` is that of the model, and `sequence` the number of tokens in an example.

        Raises UserError if the number of stages does not fit `microbatches` or `sequence`, or if
        the loss needs all outputs of an example at once.
        """
        stages = mesh.shape["stage"]
        _check_sequence(sequence, mesh)
        if not isinstance(loss, TargetLoss):
            raise UserError(
                f"each pipeline stage computes the loss of some tokens, which {loss.name} cannot "
                "do: use --mesh.stage 1, or --loss cross-entropy"
            )
        self._structure, self._loss = structure, loss
        self._schedule = config.build(stages, microbatches)
        self._forward_schedule = config.forward(stages, microbatches)

    def gradients(self, parameters: Tree, buffers: Tree, batch: Batch) -> tuple[Tree, Sums]:
        """Returns the gradient of the losses and penalties summed over `batch`, and the sums."""
        staged = self._staged(parameters, buffers, train=True)

        def gradients_after_forward(place: StageContext) -> tuple[Gradients, Any]:
            def objective(layers: Tree, shared: Tree) -> Part:
                return forward(staged, place._replace(layers=layers, shared=shared))

            differentiate = jax.grad(objective, argnums=(0, 1), has_aux=True)
            gradients, report = differentiate(place.layers, place.shared)
            return Gradients(*gradients), report

        def gradients_1f1b(place: StageContext) -> tuple[Gradients, Any]:
            return one_forward_one_backward.gradients(staged, place)

        run = gradients_1f1b if self._schedule.name == "1f1b" else gradients_after_forward
        layers, shared = self._split(parameters)
        frozen, _ = self._split(self._structure.weights.values)
        gradients, (extras, totals) = on_stages(run, self._schedule, layers, frozen, shared, batch)
        return self._join(gradients), Sums(totals, extras)

    def totals(self, parameters: Tree, buffers: Tree, batch: Batch) -> Totals:
        """Returns the totals of an evaluation over `batch`, without dropout."""
        staged = self._staged(parameters, buffers, train=False)
        layers, shared = self._split(parameters)
        frozen, _ = self._split(self._structure.weights.values)
        no_gradients = Gradients((), ())
        _, (_, totals) = on_stages(
            lambda place: (no_gradients, forward(staged, place).report),
            self._forward_schedule,
            layers,
            frozen,
            shared,
            batch,
        )
        return totals

    def _staged(self, parameters: Tree, buffers: Tree, train: bool) -> StagedModel:
        # A stage has only some of the layers, and uses the shapes of the others.
        all_frozen = self._structure.weights.values
        shapes, frozen_shapes = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), (parameters, all_frozen)
        )
        frozen_shared = {name: leaf for name, leaf in all_frozen.items() if name != LAYERS}

        def model(available: Tree, frozen: Tree = frozen_shared) -> Any:
            return self._structure.merge(shapes | available, buffers, frozen_shapes | frozen)

        def keys(batch: Batch) -> jax.Array | None:
            return batch["keys"] if train else None

        def enter(shared: Tree, batch: Batch) -> jax.Array:
            module = model(shared)
            return module.embed(inputs_of(module, batch), keys(batch))

        def run(
            layers: tuple[Tree, Tree], x: jax.Array, batch: Batch, first: jax.Array
        ) -> tuple[jax.Array, Part]:
            parts = ({LAYERS: part} if part else {} for part in layers)
            module = model(*parts)
            x, extras = module.run(x, keys(batch), first, inputs_of(module, batch))
            return x, Part(sum(extras.penalties.values(), jnp.zeros(())), extras)

        def leave(shared: Tree, x: jax.Array, batch: Batch, own: Own) -> Part:
            head = model(shared)
            targets = batch["targets"]
            rows = {"targets": own(head.arrange(targets))}
            if "weights" in batch:
                rows["weights"] = batch["weights"]
            if targets.shape[1] % self._schedule.stages:  # so there is padding
                is_token = own(jnp.ones(targets.shape[:2], jnp.float32))
                rows["weights"] = is_token * rows.get("weights", jnp.ones(len(targets)))[:, None]
            totals = totals_of_head(self._loss, head, x, rows)
            return Part(totals.loss, totals)

        return StagedModel(enter, run, leave)

    def _split(self, parameters: Tree) -> tuple[Tree, Tree]:
        """Returns the layers, [rounds, layers per round, ...], and the parameters that all stages
        share."""
        shared = dict(parameters)
        layers = shared.pop(LAYERS, {})
        if self._schedule.rounds == 1:
            layers = jax.tree.map(lambda leaf: leaf[None], layers)
        return layers, shared

    def _join(self, gradients: Gradients) -> Tree:
        layers, shared = gradients
        if self._schedule.rounds == 1:
            layers = jax.tree.map(lambda leaf: leaf[0], layers)
        return shared | {LAYERS: layers}


def _check_sequence(sequence: int, mesh: Mesh) -> None:
    stages, context = mesh.shape["stage"], mesh.shape["context"]
    if context > 1 and sequence % (stages * context):
        raise UserError(
            f"pipeline stages split each sequence to compute the loss, and {sequence} tokens do "
            f"not divide over stage {stages} × context {context} = {stages * context}: use "
            f"--data.context {multiples_near(sequence, stages * context)}, or --mesh.context 1"
        )


def into_rounds(parameters: Tree, rounds: int, stages: int) -> Tree:
    """Reshapes [layers, ...] to [rounds, layers per round, ...], so that every stage has a part of
    each round. Raises UserError if the number of layers is not divisible."""
    if rounds == 1:
        return parameters
    parts = stages * rounds

    def reshape(path: tuple[Any, ...], leaf: jax.Array) -> jax.Array:
        if path[0].key != LAYERS:
            return leaf
        layers = leaf.shape[0]
        if layers % parts:
            raise UserError(
                f"--model.layers {layers} is not divisible by stage {stages} × {rounds} rounds = "
                f"{parts}: use --model.layers {multiples_near(layers, parts)}, or another "
                "--pipeline.rounds"
            )
        return leaf.reshape(rounds, leaf.shape[0] // rounds, *leaf.shape[1:])

    return jax.tree_util.tree_map_with_path(reshape, parameters)


def out_of_rounds(parameters: Tree, rounds: int) -> Tree:
    """Inverts `into_rounds` for a nested dict."""
    if rounds == 1:
        return parameters
    layers = jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), parameters[LAYERS])
    return parameters | {LAYERS: layers}
