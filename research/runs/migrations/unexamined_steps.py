"""Examines the private steps that versions up to 0.8.0 have taken with a user's model.

They had two faults that a test of today's step no longer meets. A collective of the model could
reach other devices, and ghost clipping took the first axis of every layer's input for the examples.
So the first resume of such a run examines the model, with the settings of its earlier steps.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import jax
from flax import nnx
from jax.sharding import PartitionSpec as P

from research.base import Tree
from research.base.user_code.source import own_parts
from research.errors import UserError
from research.experiment import MeshConfig
from research.methods.state import Batch, TrainState
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.mesh import AXES
from research.privacy.accounting import CROSSED_DEVICES, UNPROVEN_GHOST
from research.recipe import RunStep
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.runs.preparation.privacy_releases import EXAMINED, RELEASES
from research.runs.preparation.setup import RunSetup


def faults_of_earlier_steps(setup: RunSetup, folder: RunFolder) -> Iterator[str]:
    """Yields the reasons why these faults break the ε of a run's checkpoints."""
    last = max(complete_steps(folder.checkpoints), default=0)
    releases = folder.read(RELEASES, missing_ok=True)
    if not last or not releases or releases.get(EXAMINED):
        return
    configs = _configs_up_to(folder, last)
    environment = folder.read("environment", missing_ok=True)
    launches = [*environment.get("earlier", ()), environment]
    devices = max(launch.get("devices", setup.mesh.size) for launch in launches)
    axes = {axis for config in configs for axis in _axes_between_units(config, devices)}
    if axes and _reaches(setup.training.engine.single, axes):
        yield CROSSED_DEVICES
    if any(map(_allows_ghost, configs)) and _had_ghost_clipping(setup):
        yield UNPROVEN_GHOST


def _had_ghost_clipping(setup: RunSetup) -> bool:
    """Returns whether a user's model is one that these versions gave ghost clipping: a subclass of
    `Model` whose parameters all belong to linear layers and convolutions."""
    single = setup.training.engine.single
    if not single.built.structure.is_model or not any(own_parts((setup.experiment.model,))):
        return False
    state = single.abstract_state
    nodes = nnx.iter_graph(single.built.structure.merge(state.parameters, state.buffers))
    layers = {path for path, node in nodes if type(node) in (nnx.Linear, nnx.Conv)}
    paths = (path for path, _ in jax.tree.leaves_with_path(state.parameters))
    return all(tuple(key.key for key in path[:-1]) in layers for path in paths)


def _allows_ghost(config: dict[str, Any]) -> bool:
    algorithm = config["algorithm"]
    return algorithm.get("norm_method") in ("auto", "ghost") and not algorithm.get("exact_noise")


def _configs_up_to(folder: RunFolder, step: int) -> list[dict[str, Any]]:
    """Returns the settings that have trained the checkpoint of `step`, as in `config.json`."""
    configs = []
    for earlier in folder.earlier_configs():
        configs.append(earlier["config"])
        if step < earlier["before"]:
            return configs
    return [*configs, folder.read("config")]


def _axes_between_units(config: dict[str, Any], devices: int) -> list[str]:
    """Returns the manual axes along which a step on `devices` has different units of privacy."""
    sizes = {axis: config["mesh"].get(axis, 1) for axis in AXES}
    remaining = devices // MeshConfig(**sizes).named_devices
    if "partition" in config["algorithm"]:
        manual = ["replica"]
    elif config.get("sharding", {}).get("zero") in (1, 2):
        manual = ["data", "fsdp"]
    else:
        manual = ["data"]
    return [axis for axis in manual if (remaining if sizes[axis] == -1 else sizes[axis]) > 1]


def _reaches(single: RunStep, axes: set[str]) -> bool:
    """Returns whether the gradient of an example has a collective over `axes`, if nothing keeps it
    from these manual axes."""

    def gradient(model: TrainState, example: Batch) -> Tree:
        example = example | {"keys": jax.random.split(jax.random.key(0), 1)}
        return jax.grad(single.objective, has_aux=True)(model.parameters, model.buffers, example)[0]

    def traced(weights: Tree, model: TrainState, example: Batch) -> Tree:
        mapped = jax.shard_map(
            gradient, in_specs=P(), out_specs=P(), axis_names=axes, check_vma=False
        )
        with single.built.frozen.replaced(weights):
            return mapped(model, example)

    example = single.built.specification.batch(1)
    # What is refused inside these axes, such as a `shard_map` over them, has taken no step there.
    with jax.set_mesh(single.mesh), suppress(UserError):
        program = make_jaxpr(traced)(single.built.frozen.abstract, single.abstract_model, example)
        named = [
            [each.params.get("axes"), each.params.get("axis_name")]
            for each in equations_of(program)
        ]
        return not axes.isdisjoint(jax.tree.leaves(named))
    return False
