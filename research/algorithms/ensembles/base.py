"""Base classes of ensembles, and their training, whose last evaluation compares the members."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self, get_args

from jax.sharding import Mesh

from research.algorithms.algorithm import Algorithm
from research.algorithms.ensembles.engine import EnsembleEngine
from research.algorithms.ensembles.predictions import EnsembleEvaluator
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare
from research.communication.collective import DEVICE
from research.data import MemberBatches, Source, evaluated_examples, ood_examples
from research.data.images.out_of_distribution import OODData
from research.data.privacy_units import Units
from research.data.sampling.members import MemberData
from research.errors import UserError
from research.losses import CrossEntropy, Objective
from research.methods.engine import State
from research.methods.stack import Schedule, check_divides, schedule_for
from research.parallel.spmd.layout import BatchLayout, batch_for_all_members, batch_of_each_member
from research.recipe.evaluation.combination import (
    Combination,
    CombinationName,
    combination,
    mean_of_outputs,
)
from research.recipe.evaluation.ensembles import (
    MemberPredictions,
    evaluate_ensemble,
    predict_batches,
)
from research.recipe.evaluation.one_model import evaluator_of, loss_chunks

evaluator_of.register(EnsembleEngine, EnsembleEvaluator)


@dataclass(frozen=True)
class EnsembleAlgorithm(Algorithm):
    """Base class of ensembles, which combine the predictions of their members."""

    members: PositiveInt | None = field(default=None, metadata=declare(STATE))
    """Number of members, a multiple of --mesh.replica (None: one per device along that axis)."""

    combination: CombinationName = "mean"
    """How predictions are combined: arithmetic mean of the members' probabilities (mean), geometric
    mean (product), or majority vote (majority)."""

    ood_data: OODData = "permuted"
    """Out-of-distribution examples for `research evaluate`: the test examples with permuted input
    values (permuted), or grayscale photographs (cifar10_5k, for digits and mnist only). Not used
    for text."""

    def combination_for(self, loss: Objective) -> Combination:
        """Returns the rule that combines the predictions of models with this `loss`."""
        if isinstance(loss, CrossEntropy):
            return combination(self.combination)
        if self.combination != "mean":
            raise UserError(
                f"--algorithm.combination {self.combination} needs the probabilities of classes, "
                f"which models with --loss {loss.name} do not predict: use mean"
            )
        return mean_of_outputs()

    def num_models(self) -> int | None:
        return self.members

    def resolve(self, setup: Setup) -> Self:
        return replace(self, members=self.members or setup.mesh.shape["replica"])

    def num_members(self, mesh: Mesh) -> int:
        """Returns the number of members. Raises UserError if it is not a multiple of
        --mesh.replica."""
        assert self.members is not None, "call resolve before build"
        check_divides(self.members, mesh, "members", "--algorithm.members")
        return self.members


@dataclass(frozen=True)
class SideBySideEnsemble(EnsembleAlgorithm):
    """Base class of ensembles whose members train in parallel, each on its own batches."""

    allows_streams = False

    schedule: Literal["scan", "unroll", "vmap", "auto"] | None = None
    """How a device computes its members: one after another in a loop (scan), one after another
    without a loop (unroll), or as one batch (vmap). auto times all three before the run and keeps
    the fastest one. For convolutions on a CPU, this is often unroll, which compiles more slowly
    (None: vmap for small models on an accelerator, and otherwise scan)."""

    def examples_per_step(self, batch_size: int, client_examples: Callable[[], int]) -> int:
        return batch_size * (self.members or 1)

    @property
    def current_schedule(self) -> Schedule:
        """The schedule, or scan until it has been chosen."""
        return "scan" if self.schedule == "auto" or self.schedule is None else self.schedule

    def resolve(self, setup: Setup) -> Self:
        resolved = super().resolve(setup)
        if self.schedule is not None:
            return resolved
        per_device = resolved.num_members(setup.mesh) // setup.mesh.shape[DEVICE]
        schedule = schedule_for(setup.workload(), per_device, setup.batch_size)
        return replace(resolved, schedule=schedule)

    def schedules(self, per_device: int) -> dict[str, Algorithm]:
        if self.schedule != "auto" or per_device == 1:
            return {}
        return {name: replace(self, schedule=name) for name in get_args(Schedule)}

    def train_members(
        self,
        setup: Setup,
        engine: EnsembleEngine,
        member_data: MemberData = "all",
        units: Units | None = None,
    ) -> Training:
        """Returns the training, where every member has its own batch of --data.batch examples.
        Each of the `units` belongs to one member."""
        hashes = None if units is None else units.hashes
        batches = MemberBatches(
            setup.data.train, engine.count, setup.batch_size, setup.seed, member_data, hashes
        )
        layout = batch_of_each_member(
            setup.mesh, engine.count, setup.batch_size, setup.optimizer.microbatches
        )
        return EnsembleTraining(setup, engine, lambda: batches, layout, self.ood_data)


class EnsembleTraining(Training):
    """Training of an ensemble. Its final evaluation compares the members and their combinations."""

    engine: EnsembleEngine

    def __init__(
        self,
        setup: Setup,
        engine: EnsembleEngine,
        batches: Callable[[], Any],
        batch_layout: BatchLayout,
        ood_data: OODData,
    ):
        evaluation_layout = batch_for_all_members(
            setup.mesh, setup.batch_size, setup.optimizer.microbatches
        )
        super().__init__(setup, engine, batches, batch_layout, evaluation_layout)
        self._ood_data = ood_data
        # A combination needs all logits at once, of which training may hold only a chunk.
        self.rows_at_once //= loss_chunks(engine.single, self.rows_at_once)

    def summary(self) -> str:
        count = self.engine.count
        return f"{count} member{'s' if count > 1 else ''}"

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        if not self.engine.classifies:
            return {}, []
        is_text = self.data.unit == "tokens"
        ood = None
        if self._ood_data != "none" and not is_text:
            ood = self._predictions(state, ood_examples(self.data.test, self._ood_data), limit)
        results = evaluate_ensemble(
            self._predictions(state, self.data.test, limit),
            list(self._predictions(state, self.data.validation, limit)),
            ood,
            stacking=not is_text,  # a regression over a whole vocabulary would be too large
        )
        return {"ensemble": results}, []

    def _predictions(self, state: State, source: Source, limit: int) -> Iterator[MemberPredictions]:
        examples = evaluated_examples(len(source), self.evaluation_layout.count, limit)
        batches = self.evaluation_batches(source, limit)
        return predict_batches(self.call("predict"), state, batches, len(examples))
