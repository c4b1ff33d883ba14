"""Loads a checkpoint of a run, for evaluation, sampling and export."""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import numpy as np
from flax import nnx

from research.algorithms import Engine
from research.base import Tree
from research.data import Dataset, shapes_of_run
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, warn_of_failure
from research.models.wrapping.any_module import buffers_of
from research.parallel.jaxprs.rewriting import pruned
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.rows import Layers, positions
from research.parallel.spmd.mesh import AXES, MeshConfig, default_devices
from research.privacy.keys import KEY_BYTES, RunSecret
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.arrays.translation import (
    Translation,
    Weights,
    by_path,
    leaf_name,
    shapes_of,
)
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.logs.kept_steps import Step, fetch_chosen
from research.run_folder.storage.remote_runs import fetch_checkpoint
from research.run_folder.storage.saving.checkpoint_reader import CheckpointReader
from research.runs.pages.run_page import changed_options
from research.runs.preparation.pretrained import find_start, weights_in_files, with_known_base
from research.runs.preparation.refused_changes import check_same_frozen
from research.runs.preparation.saved_experiment import (
    config_at,
    context_at,
    own_source,
    saved_experiment,
)
from research.runs.preparation.setup import RunSetup, tune_process


class LoadedRun:
    """A checkpoint of a run, on its mesh, or on a simple one if that does not fit here.

    It does not load the data of the run.
    """

    def __init__(
        self,
        folder: RunFolder,
        change: Callable[[Experiment], Experiment] = lambda e: e,
        step: Step = None,
        only_weights: bool = False,
        checks_notebook: bool = True,
        skips_damaged: bool = False,
    ):
        """`step` chooses the checkpoint (None: the newest one, unless it `skips_damaged`). It is
        read with its own settings, after `change`. With `only_weights`, the state has None for the
        arrays that only training needs. See `saved_experiment` for `checks_notebook`."""
        self._skips_damaged = skips_damaged
        options: Any = {"callbacks": False, "checks_notebook": checks_notebook}
        self._saved, self._only_weights = partial(saved_experiment, folder, **options), only_weights
        if step is None:
            fetch_checkpoint(folder.path)
            only, expected = None, max(complete_steps(folder.checkpoints), default=None)
        else:
            keep_best = change(self._saved()).run.keep_best
            only = expected = fetch_chosen(folder, step, keep_best)
        self._restore(folder, change, expected, only)
        if config_at(folder, self.step) != config_at(folder, expected):  # the newest was skipped
            self._restore(folder, change, self.step, self.step)

    def _restore(
        self,
        folder: RunFolder,
        change: Callable[[Experiment], Experiment],
        expected: int | None,
        only: int | None,
    ) -> None:
        self.saved = saved = self._saved(step=expected)
        """The settings with which the checkpoint was trained."""
        experiment = with_known_base(change(saved))
        _refuse_unused_options(saved, experiment)
        self.data = folder.read("data")
        shapes = shapes_of_run(self.data, context_at(folder, expected))
        self.specification = shapes.specification
        tune_process(experiment)
        is_chosen = experiment.mesh != saved.mesh
        try:
            run = _on_fitting_mesh(experiment, shapes, is_chosen)
        except UserError:
            if not any(each.name == "matmuls_only" for each in folder.retired_in_config()):
                raise
            # Today's μP may refuse to train this model. Trained weights need none of its factors.
            run = _on_fitting_mesh(experiment.replace(mup=None), shapes, is_chosen)
        self.mesh = run.mesh
        self.experiment, self.engine = run.experiment, run.training.engine
        self.rows_at_once = run.training.rows_at_once
        self.account = run.training.account
        """The privacy budget, if there is one. It lacks the unit and the estimates of the data."""
        checkpoints = CheckpointReader(folder.checkpoints, folder.known_identity())
        with jax.set_mesh(self.mesh):
            needed = evaluated_arrays(self.engine) if self._only_weights else None
        self.step, self.state = restore_state(run, checkpoints, only, needed)
        if not self._skips_damaged:
            checkpoints.check_none_damaged(self.step)
        check_same_frozen(run, folder)


def restore_state(
    setup: RunSetup, checkpoints: CheckpointReader, step: int | None, needed: set[str] | None = None
) -> tuple[int, Tree]:
    """Returns a checkpoint's step and state (None: the newest), and reads the frozen weights."""
    engine = setup.training.engine
    with jax.set_mesh(setup.mesh):
        restored = checkpoints.restore(
            engine.abstract_state,
            warn_of_failure,
            step,
            lambda: engine.single.descriptions,
            needed,
            first_state=setup.untrained_state,
        )
        setup.read_base()
    return restored


def setup_of_stored(folder: RunFolder, step: int | None) -> RunSetup:
    """Returns the setup of a run's `step` (None: its next one), to trace and never to train. It
    reads neither data nor a checkpoint. Raises UserError if the run's code cannot be imported."""
    experiment = saved_experiment(folder, step, callbacks=False)
    shapes = shapes_of_run(folder.read("data"), context_at(folder, step))
    no_secret = RunSecret(bytes(KEY_BYTES))  # a random one would need all processes
    return _on_fitting_mesh(experiment, shapes, is_chosen=False, secret=no_secret)


def _on_fitting_mesh(
    experiment: Experiment, shapes: Dataset, is_chosen: bool, secret: RunSecret | None = None
) -> RunSetup:
    *preferred, last = _meshes(experiment.mesh, is_chosen)
    for mesh in preferred:
        with contextlib.suppress(UserError):
            return RunSetup(experiment, mesh, shapes, secret, given_weights)
    return RunSetup(experiment, last, shapes, secret, given_weights)


def evaluated_arrays(engine: Engine) -> set[str]:
    """Returns the names in a state, except for copies and moments of the parameters that the
    trained model does not depend on. Clients keep theirs, and so does a user's kind of state."""
    state, frozen = engine.abstract_state, engine.single.built.frozen
    if not type(engine).__module__.startswith("research."):
        return {*by_path(state)}

    def trained(weights: Tree, state: Any) -> Tree:
        with frozen.replaced(weights):
            return evaluator_of(engine).parameters(state)

    def is_copy(name: str) -> bool:
        fields = {*name.split(".")[:2]}
        is_kept = fields & {"parameters", "buffers", "clients", "server", "ledger"}
        return not is_kept and ("optimizer" in fields or name.endswith(ends))

    ends = tuple(f".{name}" for name in by_path(engine.single.shards))
    jaxpr, names = make_jaxpr(trained)(frozen.abstract, state).jaxpr, by_path(state)
    used = pruned(jaxpr)[1][-len(names) :]
    return {name for name, is_used in zip(names, used, strict=True) if is_used or not is_copy(name)}


def stored_modules(engine: Engine, state: Any) -> list[Any]:
    """Returns `Evaluator.modules`, with `Layers` for the arrays on stages or a host."""
    single = engine.single
    with jax.set_mesh(engine.mesh):
        has_stacks = single.built.stack.members or single.mesh.shape["stage"] > 1
        if engine.is_ensemble or not (has_stacks or single.plan.offload):
            return evaluator_of(engine).modules(state)
        parameters, buffers = engine.evaluated(state)
        arrays = by_path(parameters) | by_path(single.built.frozen.values)
        for name, parameter in single.stored_weights().items():
            stack, shape, paths = arrays[name], parameter.shape, parameter.paths
            if parameter.layers:
                sizes = stack.shape[: parameter.listed or stack.ndim - len(shape) + 1]
                rows = positions(sizes, parameter.order)
                for number, path in enumerate(paths):
                    arrays[path] = Layers(stack, rows[number :: len(paths)], shape, stack.dtype)
        own = single.built.own_shapes, nnx.to_pure_dict(single.built.structure.frozen)
        parameters, frozen = jax.tree.map_with_path(lambda p, _: arrays[leaf_name(p[1:])], own)
        return [single.built.structure.merge(parameters, buffers, frozen)]


def given_weights(experiment: Experiment) -> Weights:
    """Returns the arrays that `--run.initialize-from` names. Of a run, these are the arrays of the
    model that it evaluates, such as the mean of its replicas."""
    kind, path, step = find_start(experiment.run.initialize_from or "")
    if kind != "run":
        return weights_in_files(experiment)
    folder = RunFolder.existing(path)
    try:
        with own_source(folder):
            run = loaded_beside(experiment, folder, step, only_weights=True)
            engine, [module, *_] = run.engine, stored_modules(run.engine, run.state)
            own = nnx.to_pure_dict(nnx.state(module, nnx.Param))
            with jax.set_mesh(run.mesh):
                if run.experiment.adapter or engine.is_ensemble or run.mesh.shape["stage"] == 1:
                    own = evaluator_of(engine).parameters(run.state)
                arrays = by_path(own) | by_path(buffers_of(module))
                shapes, model, orders = shapes_of(arrays), engine.single.stored_weights(), {}
                for name, parameter in model.items():  # the stacks stay on their stages
                    if isinstance(arrays.get(parameter.paths[0]), Layers):
                        first, *_ = map(arrays.pop, parameter.paths)
                        arrays[name], orders[name] = (
                            first.stack.astype(first.dtype),
                            parameter.order,
                        )
    except UserError as error:
        stored, config = weights_in_files(experiment), config_at(folder, None)
        names = [name for name in stored.shapes if name.startswith(("parameters.", "buffers."))]
        if config.get("adapter") or not names:
            raise
        inform(f"the model of {path} is not built ({error}), so its arrays are read as saved")
        return stored._replace(shapes={name: stored.shapes[name] for name in names})
    if run.engine.is_ensemble:
        inform(f"{path} has an ensemble, and this run starts from one of its members")
    stacked = Weights.of(arrays, orders, is_module=True)
    as_module = {name: each._replace(order=()) for name, each in model.items()}
    return Weights(shapes, lambda likes: Translation(stacked, likes, as_module.copy).read())


def loaded_beside(
    experiment: Experiment, folder: RunFolder, step: Step, only_weights: bool = False
) -> LoadedRun:
    """Returns a checkpoint of a run. If its own mesh does not fit here or has fewer shards, it is
    sharded as in `experiment`, if it can be. For `only_weights`, a notebook may have changed."""

    def beside(saved: Experiment) -> Experiment:
        with contextlib.suppress(UserError):
            own = saved.mesh.build(default_devices(saved.mesh))
            if _shards(own.shape) >= _shards(experiment.mesh.build().shape):
                return saved
        saved = replace(saved, mesh=experiment.mesh, sharding=experiment.sharding)
        if saved.mesh.stage == 1:
            return saved
        parts = {"optimizer.microbatches": experiment.optimizer.microbatches}
        return saved.replace(parts, pipeline=experiment.pipeline)

    is_branch = not only_weights  # it repeats the steps of a damaged checkpoint, as a resume does
    with contextlib.suppress(UserError):
        return LoadedRun(folder, beside, step, only_weights, is_branch, is_branch)
    return LoadedRun(folder, lambda saved: saved, step, only_weights, is_branch, is_branch)


READ_OPTIONS = (
    *("--run.seed", "--run.evaluate-batches", "--run.keep-best", "--run.initialize-from"),
    *("--run.compilation-cache", "--run.deterministic", "--optimizer.average-decay"),
    *("--optimizer.microbatches", "--run.accept"),
)
"""The options of the run and its optimizer that matter after the training."""


def _refuse_unused_options(saved: Experiment, experiment: Experiment) -> None:
    options = [each.option for each in changed_options(experiment, saved)]
    options += ["--run.directory"] * (experiment.run.directory != saved.run.directory)
    for option in options:
        if option.startswith(("--run.", "--optimizer.")) and option not in READ_OPTIONS:
            fix = "choose a checkpoint with --step" if option == "--run.steps" else "leave it out"
            raise UserError(f"{option} has no effect on a trained model: {fix}")


def _shards(sizes: Mapping[str, int]) -> int:
    return sizes["stage"] * sizes["fsdp"] * sizes["expert"] * sizes["tensor"]


def _meshes(config: MeshConfig, is_chosen: bool) -> list[jax.sharding.Mesh]:
    """Returns the meshes to try. If the run's own does not fit, these are `fsdp` over all devices
    for a sharded model, and then one device of each process, which holds the whole model."""
    if is_chosen:
        return [config.build()]
    with contextlib.suppress(UserError):  # a stored mesh is no reason to leave the accelerators
        return [config.build(default_devices(config))]
    first = {device.process_index: device for device in reversed(jax.devices())}
    devices = np.array([first[process] for process in sorted(first)])
    sizes = MeshConfig().sizes(len(devices))
    arranged = devices.reshape([sizes[axis] for axis in AXES])
    whole = jax.sharding.Mesh(arranged, AXES, axis_types=(jax.sharding.AxisType.Auto,) * len(AXES))
    return [whole] if _shards(vars(config)) == 1 else [MeshConfig(data=1, fsdp=-1).build(), whole]
