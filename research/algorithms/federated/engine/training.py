"""Gives federated rounds to the loop of a run, and evaluates them by client."""

from typing import Any, NamedTuple

import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from research.algorithms.federated.engine.run_round import MethodOfRun, RoundOfRun
from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base.configuration import option_name
from research.data import FederatedDataset, HeldOut, Source
from research.errors import UserError
from research.methods.engine import State
from research.parallel.spmd.layout import BatchLayout, batch_sharding
from research.recipe.evaluation.totals import (
    MAX_LISTED,
    Sums,
    describe_spreads,
    evaluate_by_client,
    means,
    results_by_client,
    spread,
    sums_by_client,
    sums_of_personal_models,
)

EVALUATION_BATCH_SIZE = 512
"""Number of examples that --run.evaluate-batches counts as one batch, rounded up to a multiple of
the number of devices. (`--data.batch` is the batch size of a client.)"""


class ClientSums(NamedTuple):
    """The results of an evaluation, before they are divided by the number of targets."""

    total: Sums
    """Parts that add up to the sums over all clients."""
    by_client: Sums  # [clients] each
    personal: Sums | None = None  # the same for the clients' own models, if there are any


class FederatedTraining(Training):
    """Evaluates the server's model on the examples of each client, and the clients' own models if
    there are any."""

    engine: RoundOfRun

    def __init__(self, algorithm: MethodOfRun, setup: Setup, engine: RoundOfRun):
        mesh, cohort = setup.mesh, engine.population.cohort
        batch_size = -(-EVALUATION_BATCH_SIZE // mesh.size) * mesh.size
        super().__init__(
            setup,
            engine,
            lambda: algorithm.cohorts(setup),
            BatchLayout.of(NamedSharding(mesh, P("replica")), cohort),
            BatchLayout.of(batch_sharding(mesh, batch_size), batch_size),
            setup.batch_size // setup.optimizer.microbatches * mesh.shape["replica"],
        )
        self.algorithm = algorithm
        self._last_sums: tuple[Sums, Sums | None, tuple[str, ...]] | None = None
        """The last evaluation: the arguments of `results_by_client`."""

    @property
    def mean_client_steps(self) -> float | None:  # type: ignore[override]
        """Local steps in a round, averaged over all clients."""
        return self.batches.mean_steps

    def check_new_run(self) -> None:
        """Raises UserError if the clients' optimizer would end a round with unused batches, or
        would fine-tune at a rate of 0."""
        steps = self.algorithm.optimizer_steps(self.batches)
        if not steps.any():
            return
        schedule = self.engine.local.schedule
        if self.algorithm.fine_tuning_steps and schedule(self.setup.steps) == 0:
            raise UserError(
                "the learning rate is 0 after the last round, so --algorithm.fine-tuning-steps "
                "would change nothing in the last evaluation: set --optimizer.final-learning-rate"
            )
        unused = self.engine.local.unused_batches(self.engine.single.shards, steps)
        if unused.any():
            raise UserError(
                "the optimizer starts anew in each round, so optax.MultiSteps would lose "
                f"{unused.sum():,} of the clients' {steps.sum():,} local batches: use a larger "
                "batch with --optimizer.microbatches instead"
            )

    def _describe_rounds(self) -> str:
        return self.batches.summary()

    def summary(self) -> str:
        parts, attack = [self._describe_rounds()], self.algorithm.attack
        if self._reason_for_sums:
            parts.append(
                f"{self._reason_for_sums} evaluates all clients together, without the mean, the "
                "deviation and the worst tenth of the clients."
            )
        if self.engine.averages_statistics:
            parts.append("The server averages the clients' statistics of BatchNorm.")
        elif self.algorithm.local_statistics:
            parts.append(
                "Clients keep their statistics of BatchNorm. The server's model has the initial "
                "ones, so judge the run by the metrics personal_..."
            )
        if attack is not None:
            clients = self.data.num_clients
            name = option_name(attack)
            parts.append(
                f"{attack.num_byzantine(clients)} of {clients} clients are Byzantine: {name}."
            )
        return " ".join(parts)

    @property
    def _reason_for_sums(self) -> str:
        """The option for which evaluations return only sums over examples, or an empty text."""
        if self.setup.mesh.shape["stage"] > 1:
            return f"--mesh.stage {self.setup.mesh.shape['stage']}"
        loss = self.setup.loss
        return f"--loss {loss.name}" if loss.needs_whole_batch else ""

    def evaluate(self, state: State, split: str, limit: int = 0) -> dict[str, float]:
        """Returns the metrics over a split, and their spread over clients. If there is a backdoor
        attack, `backdoor_success` is its rate of success."""
        source, attack = getattr(self.data, split), self.algorithm.attack
        if self._reason_for_sums:
            metrics = self.evaluate_source(state, source, limit)
        else:
            metrics = self._evaluate_by_client(state, source, split, limit)
        with_trigger = None if attack is None else attack.trigger(source, self.data)
        if with_trigger is not None:
            attacked = self.evaluate_source(state, with_trigger, limit)
            metrics["backdoor_success"] = attacked["accuracy"]
        return metrics

    def _evaluate_by_client(
        self, state: State, source: Source, split: str, limit: int
    ) -> dict[str, float]:
        assert isinstance(self.data, FederatedDataset)
        sums = self.client_sums(state, source, split, limit)
        metrics = means(sums.total, self.has_perplexity) | evaluate_by_client(sums.by_client)
        if sums.personal is not None:
            metrics |= spread(sums.personal, "personal")
        self._last_sums = (sums.by_client, sums.personal, self.data.clients_of(split).names)
        return metrics

    def client_sums(self, state: State, source: Source, split: str, limit: int) -> ClientSums:
        """Evaluates the server's model on the examples of a split, and the clients' own models."""
        assert isinstance(self.data, FederatedDataset)
        clients = self.data.clients_of(split)
        of_examples, chosen = self.sums_of_examples(state, source, limit)
        sums = sums_by_client(of_examples, clients.owners[chosen], len(clients))
        if not self.engine.personalizes:
            return ClientSums(of_examples, sums)
        rows = self.batches.rows_per_device
        held_out = HeldOut(self.scored(source), clients, np.asarray(chosen), rows)
        of_personal_models = sums_of_personal_models(
            self.call("personal_totals"),
            state,
            held_out,
            self.batches,
            self.batch_layout.local_rows,
            self.batch_layout.place,
        )
        personal = sums_by_client(of_personal_models, held_out.clients, len(clients))
        return ClientSums(of_examples, sums, personal)

    def final_evaluation(
        self, state: State, metrics: dict[str, Any], limit: int = 0
    ) -> tuple[dict[str, Any], list[str]]:
        """Returns the results of each client, unless there are very many, and their spread."""
        lines = describe_spreads(metrics)
        if self._last_sums is None or metrics["clients_evaluated"] > MAX_LISTED:
            return {}, lines
        return {"clients": results_by_client(*self._last_sums)}, lines
