"""Finds what a user's model or loss does to the ε of a private run.

Each start tests the influence of one example, with synthetic examples on the run's mesh. A new run
that fails is refused. A stored run continues, and loses its verdict.

Versions up to 0.8.0 had two faults that this test no longer meets. A collective of the model could
reach other devices, and ghost clipping took the first axis of every layer's input for the examples.
So the first resume of such a run examines the model, with the settings of its earlier steps.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import jax
from flax import nnx
from jax.sharding import PartitionSpec as P

from research.algorithms.sensitivity import excess_influence
from research.base import Tree
from research.base.user_code.source import own_parts
from research.errors import UserError
from research.experiment import MeshConfig
from research.hosts.group.log import inform, spinner
from research.hosts.group.processes import on_process_0
from research.learner import Batch, Learner, TrainState
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.mesh import AXES
from research.privacy.accounting import CROSSED_DEVICES, UNBOUNDED_INFLUENCE, UNPROVEN_GHOST
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.runs.preparation.privacy_releases import has_unexamined_steps
from research.runs.preparation.setup import RunSetup


def check_influence(setup: RunSetup) -> None:
    """Raises UserError if one example of a new run would change a step by more than its bound."""
    if problem := _excess_influence(setup):
        raise UserError(
            f"{problem}, so ε would not hold: let the model and the loss compute each example "
            "alone, also in a `custom_vmap` or a callback"
        )
    functions = setup.training.functions
    mixing = functions.single.analysis.mixing(True) if hasattr(functions, "clipping") else None
    if mixing and mixing.is_certain:
        raise UserError(
            f"the model mixes the examples of a batch at {mixing.place or 'some line'}, but "
            "private training computes each example alone: remove what mixes them"
        )


def note_faults_of_model(setup: RunSetup, folder: RunFolder) -> None:
    """Tells the account of a resumed run why its model breaks ε. All processes call it."""
    account = setup.training.account
    if account is None or not _runs_own_code(setup):
        return
    faults = on_process_0(lambda: list(_faults_of_earlier_steps(setup, folder)))
    if problem := _excess_influence(setup):
        inform(problem)
        faults.append(UNBOUNDED_INFLUENCE)
    account.violations = (*account.violations, *faults)


def _runs_own_code(setup: RunSetup) -> bool:
    """Returns whether this process differentiates a user's code. The laws test that of ours."""
    experiment = setup.experiment
    parts = experiment.model, experiment.loss, experiment.objective
    return setup.training.has_examples and any(own_parts(parts))


def _excess_influence(setup: RunSetup) -> str | None:
    if setup.training.account is None or not _runs_own_code(setup):
        return None
    with spinner("testing the influence of one example"):
        return excess_influence(setup.training)


def _faults_of_earlier_steps(setup: RunSetup, folder: RunFolder) -> Iterator[str]:
    last = max(complete_steps(folder.checkpoints), default=0)
    if not last or not has_unexamined_steps(folder):
        return
    configs = _configs_up_to(folder, last)
    environment = folder.read("environment", missing_ok=True)
    launches = [*environment.get("earlier", ()), environment]
    devices = max(launch.get("devices", setup.mesh.size) for launch in launches)
    axes = {axis for config in configs for axis in _axes_between_units(config, devices)}
    if axes and _reaches(setup.training.functions.single, axes):
        yield CROSSED_DEVICES
    if any(map(_allows_ghost, configs)) and _had_ghost_clipping(setup):
        yield UNPROVEN_GHOST


def _had_ghost_clipping(setup: RunSetup) -> bool:
    """Returns whether a user's model is one that these versions gave ghost clipping: a subclass of
    `Model` whose parameters all belong to linear layers and convolutions."""
    learner = setup.training.functions.single
    if not learner.structure.is_model or not any(own_parts((setup.experiment.model,))):
        return False
    state = learner.abstract_state
    nodes = nnx.iter_graph(learner.structure.merge(state.parameters, state.buffers))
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


def _reaches(learner: Learner, axes: set[str]) -> bool:
    """Returns whether the gradient of an example has a collective over `axes`, if nothing keeps it
    from these manual axes."""

    def gradient(model: TrainState, example: Batch) -> Tree:
        example = example | {"keys": jax.random.split(jax.random.key(0), 1)}
        return jax.grad(learner.objective, has_aux=True)(model.parameters, model.buffers, example)[
            0
        ]

    def traced(weights: Tree, model: TrainState, example: Batch) -> Tree:
        mapped = jax.shard_map(
            gradient, in_specs=P(), out_specs=P(), axis_names=axes, check_vma=False
        )
        with learner.frozen.replaced(weights):
            return mapped(model, example)

    example = learner.specification.batch(1)
    # What is refused inside these axes, such as a `shard_map` over them, has taken no step there.
    with jax.set_mesh(learner.mesh), suppress(UserError):
        program = make_jaxpr(traced)(learner.frozen.abstract, learner.abstract_model, example)
        named = [
            [each.params.get("axes"), each.params.get("axis_name")]
            for each in equations_of(program)
        ]
        return not axes.isdisjoint(jax.tree.leaves(named))
    return False
