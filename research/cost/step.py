"""The sizes in a training step, and how often each part of it runs, for formulas of its cost."""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import jax.numpy as jnp
from flax import nnx
from flax.traverse_util import flatten_dict, unflatten_dict

from research.algorithms import Engine
from research.models.model import LAYERS
from research.models.stacks.blocks import Settings, find_blocks, settings_of
from research.models.wrapping.pipeline_stages import StagedLayers
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.pipelines.ticks import Ticks
from research.parallel.spmd.layout import LAYOUT, axes_of_spec, path_text
from research.recipe import RunStep


@dataclass(frozen=True)
class Step:
    """A training step, described by the sizes that the formulas need."""

    engine: Engine
    """The engine of the algorithm. The other attributes describe a single model."""
    model: Any
    batch: int  # rows of a model, over all devices
    pipeline: PipelineConfig

    @classmethod
    def of(cls, engine: Engine, model: Any, batch: int, pipeline: PipelineConfig) -> "Step":
        """Returns the step of an algorithm. `batch` is the setting --data.batch."""
        return cls(engine, model, engine.rows_of_a_model(batch), pipeline)

    @property
    def single(self) -> RunStep:
        """The functions of one model."""
        return self.engine.single

    @property
    def platform(self) -> str:
        """Platform for which the step is compiled: cpu, gpu or tpu."""
        return str(self.engine.mesh.devices.flat[0].platform)

    @property
    def state(self) -> Any:
        """The abstract state on the devices."""
        return self.engine.state_on_devices

    @property
    def mesh(self) -> dict[str, int]:
        return dict(self.engine.mesh.shape)

    def among(self, *axes: str) -> tuple[str, ...]:
        """Returns the axes that have more than one device."""
        return tuple(axis for axis in axes if self.mesh[axis] > 1)

    @property
    def axes_of_batch(self) -> tuple[str, ...]:
        """Mesh axes that split the rows of a model's batch.

        If each model has its own batch, `replica` is not one of them.
        """
        axes = LAYOUT["batch"].mesh_axes
        return tuple(a for a in axes if a != "replica" or not self.engine.own_batches)

    @property
    def microbatches(self) -> int:
        return self.single.plan.microbatches

    @property
    def tokens(self) -> int:
        """Number of tokens in a microbatch on one device."""
        mesh, (sequence,) = self.mesh, self.single.built.specification.shape
        parts = self.microbatches * math.prod(mesh[axis] for axis in self.axes_of_batch)
        return self.batch // parts * sequence // mesh["context"]

    @property
    def shares_loss(self) -> bool:
        """Whether each stage computes the loss of some tokens, and not the last one of all."""
        return self.single.passes.stages is None or self.single.passes.stages.shares_loss

    @property
    def head_passes(self) -> float:
        """How often a device runs the LM head, on average over the stages."""
        return self.microbatches / (1 if self.shares_loss else self.mesh["stage"])

    @property
    def itemsize(self) -> int:
        """Bytes per number when devices send parameters, activations or gradients."""
        stated = getattr(self.model, "dtype", "float32")
        dtype = "bfloat16" if self.single.built.compute.dtype else stated
        return 4 if self.platform == "cpu" else jnp.dtype(dtype).itemsize

    @property
    def width(self) -> int:
        return int(self.model.width)

    @property
    def activation(self) -> int:
        """A: bytes of the activations."""
        return self.tokens * self.width * self.itemsize

    @property
    def is_looped(self) -> bool:
        """Whether gradients are accumulated in a loop, separately for each part of `data`."""
        return self.microbatches > 1 or self.mesh["stage"] > 1

    @property
    def ticks(self) -> Ticks:
        """The tables of the pipeline. Compiling the step may have put them in lockstep."""
        assert self.single.passes.stages is not None
        return Ticks(self.single.passes.stages.schedule)

    @property
    def recomputes(self) -> bool:
        """Whether the backward pass of a layer repeats its forward pass."""
        stated = getattr(self.blocks or self.model, "remat", None)
        return (self.single.built.compute.remat or stated) == "full"

    @cached_property
    def blocks(self) -> Settings | None:
        """The settings of the `Blocks` that a pipeline would split, if the model has any."""
        structure = self.single.built.structure
        states = structure.parameters, structure.buffers, structure.frozen
        found = find_blocks(structure.merge(*map(nnx.to_pure_dict, states)))
        return next((each for each in map(settings_of, found.values()) if each.is_staged), None)

    @property
    def staged(self) -> StagedLayers:
        """The stacked layers. A model without any counts as one layer on each stage."""
        staged = self.single.built.staged
        return staged if staged.length else StagedLayers((LAYERS,), self.mesh["stage"])

    @cached_property
    def weights(self) -> dict[str, Any]:
        """The shapes and shardings of the parameters and the frozen weights, as a nested dict. In
        stage 1 of ZeRO, the parameters have the shardings of their gradients."""
        parts = self.single.shards, self.single.built.frozen.abstract
        return unflatten_dict({k: v for part in parts for k, v in flatten_dict(part).items()})

    def is_of_layers(self, path: tuple[Any, ...]) -> bool:
        """Returns whether the parameter at `path` belongs to the stacked layers."""
        return path_text(path).startswith(f"{path_text(self.staged.path)}.")

    def is_split(self, name: str, axis: str = "tensor") -> bool:
        """Returns whether the layers' parameter `name`, such as `attention/query`, is split over
        `axis`."""
        leaf = self.weights[LAYERS]
        for key in name.split("/"):
            leaf = leaf[key]
        leaf = leaf["kernel"] if isinstance(leaf, dict) else leaf
        return axis in axes_of_spec(leaf.sharding.spec)


@dataclass(frozen=True)
class Passes:
    """How often a device runs each part of the model in a step."""

    forward: int  # layers, forward
    backward: int  # layers, backward
    gathers: int  # all-gathers of a layer's parameters
    layers: int  # layers on a device
    embeds: int  # the embedding, forward
    embeds_back: int  # the embedding, backward
    gathers_of_ends: int  # all-gathers of parameters outside of the layers
    gathers_of_head: int  # all-gathers of the head; one less if it is tied to the embedding
    ticks: int = 0  # in which a stage runs forward
    ticks_back: int = 0  # in which a stage runs backward


def passes_of(step: Step) -> Passes:
    """Returns how often each part runs, from the loops over microbatches and pipeline ticks."""
    stages, count = step.mesh["stage"], step.microbatches
    layers = step.staged.length
    if stages == 1:
        times = count * layers
        return Passes(times, times, 2 * times, layers, count, count, 1, 1)  # outside of loops
    ticks = step.ticks
    schedule = ticks.schedule
    layers_per_round = -(-layers // (stages * schedule.rounds))
    forward, backward, embeds, embeds_back = (
        round(ticks.runs(name)) for name in ("forward", "backward", "embed", "embed_back")
    )
    repeated = backward if schedule.recomputes else 0
    return Passes(
        forward=(forward + repeated) * layers_per_round,
        backward=backward * layers_per_round,
        gathers=(forward + repeated + backward) * layers_per_round,
        layers=layers_per_round * schedule.rounds,
        embeds=embeds,
        embeds_back=embeds_back,
        gathers_of_ends=1,
        gathers_of_head=1,
        ticks=forward,
        ticks_back=backward,
    )
