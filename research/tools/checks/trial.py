"""Runs the first steps of an experiment with a small batch, on one device or on several."""

import contextlib
import copy
import itertools
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

import jax
import numpy as np

from research.algorithms import Synchronous
from research.data import Dataset, load_data
from research.data.source import Example, read_rows
from research.data.user_examples import indexed
from research.errors import UserError
from research.experiment import ComputeConfig, Experiment, MeshConfig
from research.hosts.group.processes import to_host
from research.models.optional_methods import with_portable_kernels
from research.privacy.keys import RunSecret
from research.recipe.evaluation.one_model import evaluator_of
from research.runs.preparation.setup import RunSetup
from research.tools.checks.reference import Reference

STEPS = 3
BATCH = 32


class Steps(NamedTuple):
    """Metrics and states of the first steps of a run."""

    initial: Any  # the state before the first step, in NumPy
    metrics: list[dict[str, float]]  # of each step
    state: Any  # after the last step, in NumPy
    states: tuple[Any, ...] = ()  # after each step, if they are kept


class Trial:
    """A small version of a user's experiment."""

    def __init__(self, experiment: Experiment, steps: int = STEPS):
        """Checks compare the first `steps`. Raises UserError if the experiment cannot be
        trained."""
        experiment.check()
        self.original, self.steps = experiment, steps
        self.data = load_data(experiment.data)
        """The data set as the user's `load()` returns it."""
        self._prepared: Dataset = experiment.algorithm.prepare_data(self.data, experiment.run.seed)
        self._secret = RunSecret.random()
        small: Any = experiment.data
        parts = experiment.optimizer.microbatches
        small = replace(small, batch=min(small.batch, max(BATCH // parts, 1) * parts))
        model = with_portable_kernels(experiment.model)  # the trial may run on CPUs
        run = replace(experiment.run.ready_for(["steps"]), batch_schedule=())
        run = replace(run, deterministic=True)  # checks compare bits
        self.experiment = replace(experiment, model=model, data=small, run=run)
        setup = None
        with contextlib.suppress(UserError):  # the mesh may be for another number of devices
            setup = self._setup(experiment.mesh, jax.devices())
        setup = setup or self._setup(MeshConfig(), jax.devices()[:1])
        self.experiment = replace(self.experiment, algorithm=setup.experiment.algorithm)

    def _setup(self, mesh: MeshConfig, devices: list[Any]) -> RunSetup:
        experiment = replace(self.experiment, mesh=mesh)
        return RunSetup(experiment, mesh.build(devices), self._prepared, self._secret)

    def on(self, mesh: MeshConfig) -> RunSetup:
        """Returns the experiment on as many devices as `mesh` names.

        Raises UserError if it does not fit them.
        """
        return self._setup(mesh, jax.devices()[: mesh.named_devices])

    def with_settings(self, settings: dict[str, Any]) -> "Trial":
        """Returns this trial with other `settings`, which must not affect the data."""
        other = copy.copy(self)
        other.experiment = self.experiment.replace(settings)
        for cached in ("alone", "steps_alone", "reference"):
            vars(other).pop(cached, None)
        return other

    def synchronous(self, settings: dict[str, Any], meshes: list[MeshConfig]) -> RunSetup:
        """Returns synchronous training with other `settings` on the first mesh that fits."""
        changed = replace(self.experiment, algorithm=Synchronous(), mesh=meshes[0]).replace(
            settings
        )
        try:
            changed.check()
            return RunSetup(changed, meshes[0].build(), self.data)
        except UserError:
            if not meshes[1:]:
                raise
        return self.synchronous(settings, meshes[1:])

    @cached_property
    def reference(self) -> Reference:
        """The training of the unrewritten module in plain JAX and optax."""
        plain = {"compute": ComputeConfig(), "pipeline.blocks": None, "sharding.rules": ()}
        with jax.set_mesh((setup := self.synchronous(plain, [MeshConfig(data=1)])).mesh):
            return Reference(setup.training)

    @cached_property
    def alone(self) -> RunSetup:
        """The experiment on one device."""
        return self.on(MeshConfig(data=1))

    @cached_property
    def steps_alone(self) -> Steps:
        """The first steps on one device."""
        return first_steps(self.alone, self.steps)

    @property
    def model_name(self) -> str:
        """Name of the user's model."""
        return type(self.experiment.model).__name__

    def examples(self, count: int, start: int = 0) -> Example:
        """Returns `count` training examples from `start` on."""
        train = indexed(self.data.train)
        return read_rows(train, np.arange(start, start + count) % len(train))

    def predict(self, inputs: Any) -> list[np.ndarray]:
        """Returns the outputs of the trained model in evaluation. Compiles it anew."""
        engine, mesh = self.alone.training.engine, self.alone.mesh
        model = evaluator_of(engine).model
        predict = engine.single.jit(lambda state, inputs: model(state)(inputs))
        with jax.set_mesh(mesh):
            outputs = predict(self.steps_alone.state, inputs)
        return [np.asarray(leaf) for leaf in jax.tree.leaves(outputs)]


def first_steps(
    setup: RunSetup, steps: int, initial: Any = None, first: int = 0, keep: bool = False
) -> Steps:
    """Returns the steps from `first` on, and from the state `initial`, if given. It can `keep` the
    state after each one. All processes must call this."""
    training = setup.training
    engine = training.engine
    with jax.set_mesh(setup.mesh), contextlib.closing(training.feed(first)) as feed:  # type: ignore[type-var]
        step, states = training.compile(), []
        if initial is None:
            initial = to_host(training.programs.init())
        state, metrics = jax.device_put(initial, engine.shardings), []
        for batch in itertools.islice(feed, steps):
            state, values = step(state, batch)
            metrics.append({name: float(value) for name, value in jax.device_get(values).items()})
            states += [to_host(state)] if keep else []
        return Steps(initial, metrics, to_host(state), tuple(states))


def same_bits(tree: Any, other: Any) -> bool:
    """Returns whether the arrays of two trees are equal bit for bit."""
    pairs = zip(jax.tree.leaves(tree), jax.tree.leaves(other), strict=True)
    return all(np.asarray(a).tobytes() == np.asarray(b).tobytes() for a, b in pairs)
