"""The learners of version 0.1: today's `Functions`, with their old constructors and members.

A program made the learner `one` of a single model, and built the others around it. Today an
algorithm gets that learner from its `Setup`, so `_Around` is a setup that returns `one`.
"""

import copy
from collections import namedtuple
from dataclasses import replace
from functools import wraps
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import jax
import optax

from research import algorithms, privacy
from research.algorithms.asynchronous.backup_workers import BackupTimeline
from research.algorithms.asynchronous.engine.functions import LocalStepFunctions
from research.algorithms.asynchronous.engine.parameter_server import UpdateRule
from research.algorithms.ensembles import batch_ensemble, deep_ensemble, snapshot_ensemble
from research.algorithms.federated.engine.aggregation import Aggregation
from research.algorithms.federated.engine.functions import FederatedFunctions
from research.algorithms.federated.engine.local_optimizer import LocalOptimizer
from research.algorithms.federated.engine.round import Round
from research.algorithms.private.engine.base import Mechanism, PrivateFunctions
from research.base import Tree
from research.communication import Replicas
from research.compatibility.algorithms import parts_of
from research.compatibility.choices import DURATIONS
from research.compatibility.federated import Method
from research.compatibility.model_functions import ModelFunctions
from research.compatibility.moved import removed
from research.compatibility.sections import AsynchronousConfig, AttackConfig, Sections
from research.data.shapes import ENDLESS, shapes_only
from research.learner.evaluation.combination import combination
from research.losses import CrossEntropy
from research.optimizers import SGD
from research.parallel.spmd.mesh import MeshConfig

Traits = namedtuple("Traits", "optimizer values begin", defaults=[lambda own, weights: weights])
Clipping = namedtuple("Clipping", "bound by_layer quantile", defaults=[False, None])

NOBODY = AttackConfig()
PRIVATE_ROUNDS = "a private round from a seed", "Prepared(experiment).learner, with secret keys"
SEEDED_NOISE = "private noise from a seed", "no seed, so that the noise has secret keys"


class _Around(algorithms.Setup):
    one: Any

    @classmethod
    def of(cls, one: Any, examples: int = ENDLESS, clients: int = 0, **given: Any) -> "_Around":
        """Returns a setup without data, since the program brings its own batches."""
        data = shapes_only(one.specification, "examples", examples, clients)
        unused = {"model": None, "optimizer": SGD(), "steps": 1, "batch_size": one.mesh.size}
        setup = cls(data=data, mesh=one.mesh, seed=one.seed, **unused | given)
        setup.one = one
        return setup

    def learner(self, *arguments: Any, **keywords: Any) -> Any:
        return self.one


def as_learner(functions: Any) -> Any:
    """Returns `functions`, which become an instance of their class of version 0.1."""
    for old in (LocalWorkers, Ensemble, Snapshots, BatchEnsemble, Federated, Private):
        if isinstance(functions, old.__bases__) and not isinstance(functions, old):
            functions.__class__ = type(old.__name__, (old, type(functions)), {})
    return functions


def _build(sections: Sections, one: Any, **given: Any) -> Any:
    """Returns the learner of the `Training` that today's algorithm builds around `one`."""
    parts = parts_of(sections)
    algorithm, optimizer = parts["algorithm"], replace(parts["optimizer"], microbatches=1)
    setup = _Around.of(one, optimizer=optimizer, **given)
    algorithm.check(MeshConfig(**one.mesh.shape), optimizer, setup.batch_size)
    return as_learner(algorithm.resolve(setup).build(setup).functions)


def _logging(one: Any, rate: optax.Schedule) -> Any:
    """Returns a copy of `one` that logs the learning rate of clients."""
    one = copy.copy(one)
    one._learning_rate = rate
    return one


# Methods of the configs, which `changed.COMPUTED` adds to them.
def _build_exchange(self: Any, steps: int, attack: Any = NOBODY) -> Any:
    algorithm = parts_of(Sections(exchange=self, attack=attack))["algorithm"]
    return algorithm.rule(SimpleNamespace(steps=steps), Replicas(self.replicas or 1))


def _build_asynchronous(self: Any, one: Any, rate: Any = None) -> Any:
    learner = _build(Sections(asynchronous=self), one, batch_size=one.mesh.size * self.workers)
    learner.rate = rate or optax.constant_schedule(1.0)
    return learner


def _build_ensemble(self: Any, one: Any, optimizer: Any, steps: int, model: Any) -> Any:
    learner = _build(Sections(optimizer, ensemble=self), one, steps=steps, model=model)
    if self.rule == "deep" and not learner.hyperparameters.values:  # `one` has the optimizer
        return Ensemble(one, learner.count, learner._schedule, rule=learner._combination)
    return learner


def _build_federated(
    self: Any,
    one: Any,
    local: Any,
    rounds: int,
    population: int,
    attack: Any = NOBODY,
    release: Any = None,
    secret: int = 0,
) -> Any:
    if release is not None:
        raise removed(*PRIVATE_ROUNDS)
    sections = Sections(local, federated=self, attack=attack)
    one = _logging(one, local.learning_rate_schedule(rounds))
    return _build(sections, one, steps=rounds, clients=population)


def _build_privacy(self: Any, one: Any, examples: int, batch: int) -> Any:
    if self.seed is not None:
        raise removed(*SEEDED_NOISE)
    self.plan(examples, batch)  # without `decided`, the noise would be that of too few steps
    sections = Sections(privacy=replace(self, unit="example"))
    return _build(sections, one, examples=examples, batch_size=batch, steps=0)


def _decided(self: Any, units: int, expected: int, steps: int) -> Any:
    noise, is_cyclic = self.noise_multiplier, self.mechanism == "dp_ftrl"
    plan = self.budget.plan(units, expected, steps, noise, is_cyclic)
    return replace(self, noise_multiplier=plan.event.noise_multiplier if noise is None else noise)


class Synchronous(ModelFunctions):
    """One model. Its `loss` is today's record of the loss, and can be called like `objective`."""

    loss: Any = ModelFunctions.objective

    @wraps(ModelFunctions.__init__)  # type: ignore[misc]
    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        if self.loss == CrossEntropy():
            self.loss = type("CrossEntropy", (CrossEntropy,), {"__call__": self.objective})()


class Rule(algorithms.Rule):
    """The values that replicas exchange."""

    def __new__(
        cls, init: Any, on_gradients: Any, on_parameters: Any, sendings: Any, facts: Any = ()
    ) -> "Rule":
        functions = init, on_gradients, on_parameters, sendings
        return super().__new__(cls, *functions, constant_metrics=dict(facts))


class LocalWorkers(LocalStepFunctions):
    """Workers that take local steps."""

    turns = property(attrgetter("timeline"))

    def __init__(self, one: Any, rule: UpdateRule, turns: Any, rate: optax.Schedule):
        total = jax.eval_shape(rule.init, one.abstract_state.parameters).total
        super().__init__(one, rule._replace(collects=bool(jax.tree.leaves(total))), turns, rate)

    def own_step(
        self, parameters: Tree, buffers: Tree, optimizer: Tree, batch: Any, step: Any
    ) -> Any:
        """Returns these three after a local step, the batch's sums and the gradient's norm."""
        *state, metrics = self.worker_step(parameters, buffers, optimizer, batch, step)
        sums = self.single.gradients(parameters, buffers, batch, self.single.key(step))[1]
        return *state, sums, metrics["gradient_norm"]


def Durations(distribution: Any = "constant", *arguments: Any, **keywords: Any) -> Any:
    """Returns the durations of gradients, from `seconds`, `spread` and `slow_factor`."""
    return DURATIONS.record(AsynchronousConfig("none", 1, distribution, *arguments, **keywords))


def Rounds(durations: Any, workers: int, backup: int, seed: int, way: float = 0.0) -> Any:
    """Returns the timeline of backup workers."""
    return BackupTimeline(durations, workers, workers - backup, seed, way)


class Ensemble(deep_ensemble.DeepEnsembleFunctions):
    """Members that train independently."""

    told = property(attrgetter("reduce_metrics"))

    def __init__(
        self, one: Any, count: int, plan: Any = "scan", traits: Any = None, rule: Any = None
    ):
        optimizer, values, begin = traits or Traits(lambda own: one.optimizer, {})
        hyperparameters = deep_ensemble.MemberHyperparameters(values, optimizer, begin)
        super().__init__(one, count, rule or combination("mean"), plan, hyperparameters)


class Snapshots(snapshot_ensemble.SnapshotEnsembleFunctions):
    """Members that are snapshots of one run."""

    def __init__(self, one: Any, count: int, steps: int, rule: Any):
        super().__init__(one, count, rule, steps)


class BatchEnsemble(batch_ensemble.BatchEnsembleFunctions):
    """Members that share their matrices."""

    def __init__(self, one: Any, count: int, plan: Any, rule: Any):
        super().__init__(one, count, rule, plan)


class Federated(FederatedFunctions):
    """Clients and a server. Private rounds are refused, because a seed chose their clients."""

    rows = property(attrgetter("num_client_states"))

    def __init__(
        self,
        one: Any,
        algorithm: Any,
        server: Any,
        optimizer: Any,
        rate: optax.Schedule,
        peak: float,
        population: Any,
        width: int = 1,
        uniform: bool = False,
        fine_tuning: int = 0,
        aggregation: Any = None,
        byzantine: Any = None,
        event: Any = None,
        secret: int = 0,
    ):
        aggregation = aggregation or Aggregation(seed=one.seed)
        if event is not None or aggregation.is_private:
            raise removed(*PRIVATE_ROUNDS)
        method = Method(
            clients_per_round=population.cohort,
            min_clients=population.min_clients,
            weighting="uniform" if uniform else "examples",
            fine_tuning_steps=fine_tuning,
            old=algorithm,
            chain=aggregation.stages,
        )
        super().__init__(method, _Around.of(one, clients=population.clients))
        model, local = _logging(one, rate), LocalOptimizer(optimizer, rate, peak, 0.0)
        self.round = Round(
            method, model, local, width, aggregation, server, self.population, byzantine
        )
        self._compile()


class Private(PrivateFunctions):
    """DP-SGD or DP-FTRL, with new secret keys. A seed is refused."""

    event = property(attrgetter("mechanism.event"))
    expected = property(attrgetter("mechanism.expected"))

    def __init__(
        self,
        one: Any,
        event: Any,
        expected: float,
        microbatches: int,
        clipping: Clipping,
        method: Any = "auto",
        seed: int = 0,
        bands: int = 1,
    ):
        if seed:
            raise removed(*SEEDED_NOISE)
        keys, (bound, by_layer, quantile) = privacy.StepKeys.of(None, None), clipping
        mechanism = Mechanism(event, expected, bound, keys, by_layer, quantile, bands)
        super().__init__(one, mechanism, microbatches, method)

    def ledger(self, state: Any) -> Any:
        """Returns the releases so far."""
        return state.ledger

    def clipped_sum(
        self, parameters: Tree, bounds: Any, batch: Any, step: Any, buffers: Tree = None
    ) -> Any:
        """Returns the sum of clipped gradients. Today's step passes its secret key as `step`."""
        is_key = jax.dtypes.issubdtype(jax.typeof(step).dtype, jax.dtypes.prng_key)
        key = step if is_key else self.single.key(step)
        return super().clipped_sum(parameters, bounds, batch, key, buffers)


class Account(privacy.Account):
    """A budget, and the part of it that a state has spent."""

    def __init__(self, budget: Any, event: Any, ledger_of: Any):
        def with_ledger(state: Any, ledger: Any) -> Any:
            raise removed("training with an Account", "research.privacy.Account")

        super().__init__(budget, event, ledger_of, with_ledger)
