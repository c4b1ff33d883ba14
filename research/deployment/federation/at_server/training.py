"""Training whose clients are sites on other machines.

The training loop, checkpoints and metrics are those of a simulation. Only the two places differ
where clients compute: `step` asks the sites of a round for their updates, and `client_sums` asks
all sites to evaluate. The server adds up the answers in the order of the clients, like a
simulation, so that the result has the same bits.

Every answer is checked before it is added. An update waits in its file until it is added. So a mean
needs the memory of one update and of the sum, for any number of sites.

A site gets frozen parameters until it has answered once, and sends none.
"""

from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.aggregation.groups import assign_groups
from research.aggregation.stages import AggregationContext
from research.algorithms.federated.engine.aggregation import SeparateUpdates, num_client_stages
from research.algorithms.federated.engine.example_privacy import ExamplePrivacy
from research.algorithms.federated.engine.method import FederatedMethod
from research.algorithms.federated.engine.round import ClientResults, FederatedState, UpdateSums
from research.algorithms.federated.engine.run_round import RoundOfRun
from research.algorithms.federated.engine.training import ClientSums, FederatedTraining
from research.base.file_status import exists
from research.base.plain_text import listed
from research.data import Source
from research.data.federated.cohorts import EMPTY
from research.deployment.federation.at_server.rounds import Journal, Rounds
from research.deployment.federation.at_server.sites import Sites
from research.deployment.federation.deployable import START, started
from research.deployment.federation.messages import (
    SiteMessage,
    check_arrays,
    store,
    to_arrays,
    to_tree,
)
from research.deployment.federation.secure_sums import (
    SecureServer,
    from_integers,
    from_wide_integers,
    secure_stage,
)
from research.deployment.federation.server_setup import results_of_site
from research.errors import RunError
from research.hosts.group.log import warn_of_failure
from research.methods.engine import State
from research.optimizers.groups import name_of
from research.parallel.spmd.compilation import compiler_options
from research.privacy.noise import KEY

ANSWERED = "sums/answered"
"""Name of the array that is 0 if a site's local steps gave numbers that are not finite."""


class NotFinite(ValueError):
    """The answer of a site whose local steps gave numbers that are not finite."""


def read_update(like: ClientResults, site: int, answer: SiteMessage) -> SiteMessage:
    """Returns the `answer`, or raises ValueError if it does not have the results of one client."""
    if "declined" in answer.metadata:
        raise ValueError(f"it declines this round: {answer.metadata['declined']!r:.200}")
    check_arrays(answer.arrays, like)
    numbers = [answer.arrays[name] for name in (ANSWERED, "sums/weight", "separate/weight")]
    if not any(number.any() for number in numbers):
        raise NotFinite("its update is not finite, so it does not count")
    if not all((number == 1).all() for number in numbers):
        raise ValueError("it must count as one client, or as none")
    return answer


def read_sums(site: int, answer: SiteMessage) -> dict[str, float]:
    """Returns the sums of an evaluation, or raises ValueError if they are not sums."""
    sums = {name: answer.arrays[name] for name in answer.arrays if not name.startswith(SCORES)}
    for name, value in sums.items():
        if value.shape != () or not np.isfinite(value):
            raise ValueError(f"{name!r:.200} must be a finite number")
    if not {"server/targets", "server/loss"} <= set(answer.arrays):
        raise ValueError("it has no loss")
    return {name: float(value) for name, value in sums.items()}


SCORES = "scores/"
"""Prefix of the arrays that a site's policy may withhold: its `score_sums`."""


def read_scores(like: Mapping[str, np.ndarray], answer: SiteMessage) -> dict[str, np.ndarray]:
    """Returns the `score_sums` in an answer, if any. Raises ValueError for impossible ones."""
    names = [name for name in answer.arrays if name.startswith(SCORES)]
    sums = {name.removeprefix(SCORES): answer.arrays[name] for name in names}
    if not sums or not like:
        return {}
    check_arrays(sums, dict(like))
    sums = {name: array.astype(np.float64) for name, array in sums.items()}
    if "moments" in sums:
        is_possible = (sums["moments"][0] >= 1).all() and (sums["moments"][2:] >= 0).all()
        is_possible &= np.abs(sums["moments"]).max() < 1e100
    else:
        counts = sums["confusion"].sum(axis=1)
        is_possible = counts.any() and (sums["bins"][1].sum(axis=0) == counts).all()
    if not is_possible:
        raise ValueError("its sums for the scores are not those of any examples")
    return sums


def combine(
    clients: np.ndarray,
    weights: np.ndarray,
    answers: Mapping[int, SiteMessage],
    like: ClientResults,
) -> ClientResults:
    """Returns the results of a whole round, with zeros for `clients` without an answer.

    `weights` are those of the clients, float32 [clients], and `like` has the shapes of one client's
    results.
    """
    total = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), like.sums)
    rows: SeparateUpdates = jax.tree.map(
        lambda leaf: np.zeros((len(clients), *leaf.shape[1:]), leaf.dtype), like.separate
    )
    for row, (client, weight) in enumerate(zip(map(int, clients), weights, strict=True)):
        if client in answers:  # one after another, like the loop over simulated clients
            sums, separate = to_tree(answers[client].arrays, like, finite=False)
            total = jax.block_until_ready(_add(total, sums, weight))
            separate = separate._replace(weight=separate.weight * weight)
            for table, leaf in zip(jax.tree.leaves(rows), jax.tree.leaves(separate), strict=True):
                table[row] = leaf[0]
            del sums, separate  # before the next one is read
    return ClientResults(total, rows)


@partial(jax.jit, donate_argnums=0)
def _add(total: UpdateSums, client: UpdateSums, weight: jax.Array) -> UpdateSums:
    """Returns the sums with one more client, whose sums have the weight 1.

    A simulation computes Σ_k p_k·x_k in one program, which rounds p_k·x_k and the addition only
    once. So both must be in one program here, too.
    """
    answered = client.answered > 0
    weight = jnp.where(answered, weight, 0.0)

    def add(total: jax.Array, x: jax.Array) -> jax.Array:
        return total + jnp.where(answered, weight * x, 0)

    return UpdateSums(
        total.weight + weight,
        jax.tree.map(add, total.updates, client.updates),
        jax.tree.map(add, total.buffers, client.buffers),
        jax.tree.map(jnp.add, total.metrics, client.metrics),
        total.answered + client.answered,
    )


MAX_FAILED = 10
"""Number of rounds in a row that may have no effect, before the server gives up."""


def sent_to_sites(engine: RoundOfRun, state: FederatedState) -> FederatedState:
    """Returns the part of the server's state that a client needs."""
    stages = engine.aggregation.stages
    names = {stage.name for stage in stages[: num_client_stages(stages)]}
    return state._replace(
        optimizer=(),
        clients=(),
        dropped=(),  # type: ignore[arg-type]
        stages={name: part for name, part in state.stages.items() if name in names},
    )


def sent_results(algorithm: FederatedMethod, results: ClientResults) -> ClientResults:
    """Returns the part of a site's results that the server sees: no update, if there is a secure
    sum."""
    if secure_stage(algorithm) is None:
        return results
    return ClientResults(results.sums._replace(updates=()), results.separate._replace(updates=()))


class DeployedTraining(FederatedTraining):
    """The server of a federation."""

    has_examples = False

    def __init__(
        self,
        simulated: FederatedTraining,
        sites: Sites,
        folder: Path,
        round_seconds: float,
        secure: SecureServer | None = None,
    ):
        """Replaces the clients of the `simulated` training by `sites`. `folder` is that of the run.
        A round waits at least `round_seconds` for late sites. `secure` adds up the updates, if the
        algorithm has a secure sum."""
        super().__init__(simulated.algorithm, simulated.setup, simulated.engine)
        self.account, self.deterministic = simulated.account, simulated.deterministic
        self._sites, self._folder, self._round_seconds = sites, folder, round_seconds
        self._secure, self._secure_stage = secure, secure_stage(simulated.algorithm)
        self._is_wide = self._secure_stage is not None and self._secure_stage.codec is None
        self._rounds: Rounds | None = None
        self._sent = self.engine.sent

        self.empty_scores: dict[str, np.ndarray] = {}
        """The `score_sums` of no example, with the shapes that sites may send ({}: none count)."""
        self.evaluated: dict[int, dict[str, np.ndarray]] = {}
        """The `score_sums` of the sites that have answered the last evaluation, or {}."""
        self.without_test: set[int] = set()
        """The sites that have evaluated their validation split in place of a test split."""
        self._journal, self._failed = Journal(folder), 0
        self._not_finite: list[int] = []  # the site of each such update, in this start
        self._num_rounds = 0  # of this start
        self._sites_add_noise = isinstance(self.algorithm, ExamplePrivacy)
        self.gets_losses = not self._sites_add_noise
        """Whether sites send the losses of evaluations."""
        if self._sites_add_noise:  # and keep their own ledgers
            self.account = None
        self._repeats_rounds = self._secure_stage is None and not self._sites_add_noise
        # Real sites may be absent for many rounds.
        self.engine.stop_reason = self.engine.lack_of_answers  # type: ignore[method-assign]
        if not self._repeats_rounds:  # a round that fails is one round less, and not the end
            self.engine.stop_reason = lambda metrics: None  # type: ignore[method-assign]

    def feed(self, start: int) -> Iterator[dict[str, Any]]:
        """Yields the clients of every round from `start` on."""
        self._rounds = Rounds(self._folder, start)
        for step in range(start, self.setup.steps):
            clients = self.batches.sampled_clients(step).astype(np.int32)
            inputs = self.engine.extra_inputs(step) if self.account else {}  # the noise's key
            yield {"step": np.int32(step), "client": self._without_revoked(clients, step)} | inputs

    def _without_revoked(self, clients: np.ndarray, step: int) -> np.ndarray:
        """Returns the clients of a round, with others in the place of revoked ones if there are
        any. With Poisson sampling, the chance of a site must not depend on others."""
        revoked = self._sites.revoked
        others = sorted(set(range(len(self._sites.names))) - revoked - set(clients.tolist()))
        spare = iter(np.random.default_rng([self.setup.seed, step]).permutation(others))
        if str(self.algorithm.sampling) == "poisson":
            spare = iter(())
        return np.array([next(spare, EMPTY) if c in revoked else c for c in clients], np.int32)

    def compile(self) -> Callable[[State, Any], tuple[State, Any]]:
        results = results_of_site(self)
        self._update = results.sums.updates if self._is_wide else results.separate.updates
        self._results = sent_results(self.algorithm, results)
        options = compiler_options(self.deterministic)
        # The server calls no model, and a program of the model would load the weights of its base.
        jit = (
            jax.jit
            if jax.tree.leaves(self.engine.single.built.frozen.abstract)
            else self.engine.single.jit
        )
        self._run_server = jit(self.engine.run_server, donate_argnums=0, compiler_options=options)
        return self._step

    def program_text(self, step: int = 0) -> str:
        return ""  # the server's own program has no communication

    def _step(self, state: State, batch: Any) -> tuple[State, Any]:
        """Runs a round."""
        step, clients, rounds = int(batch["step"]), batch["client"], self._rounds
        assert rounds is not None, "feed comes first"
        if step == 0 and exists(self._folder.parent / START):
            first = started(self, self._folder.parent)
            state = first._replace(stages=state.stages)  # the ledger has begun
        if not self._repeats_rounds:
            return self._step_once(state, step, clients, rounds)
        answers = self._ask_for_updates(state, step, clients, self.engine.population.min_clients)
        results = self._combine(clients, answers)
        rounds.add({site: answer.digest for site, answer in answers.items()})
        return jax.block_until_ready(self._apply(state, clients, results, batch.get(KEY)))

    def _ask_for_updates(
        self, state: State, step: int, clients: np.ndarray, needed: int
    ) -> dict[int, SiteMessage]:
        metadata: dict[str, Any] = {"round": step}
        if self.account is not None:
            metadata["epsilon"] = self.account.epsilon_after(state, 1)
            metadata["release"] = list(self.account.event)
        # With Poisson sampling, a round has room for more clients.
        questions = self._questions("train", metadata, state, clients[clients != EMPTY])
        answers = self._sites.ask(questions, self._read_update, needed, self._round_seconds)
        self._num_rounds += 1
        self._check_finite(step)
        return answers

    def _check_finite(self, step: int) -> None:
        """Raises RunError if a simulation would not go on without the updates that were not finite.
        Its metrics cannot tell such a site from an absent one."""
        if not self._not_finite:
            return
        names = listed(sorted({self._sites.names[site] for site in self._not_finite}), 5)
        if not self.engine.tolerates_faults:
            raise RunError(
                f"round {step + 1}: the update of {names} is not finite, so the model cannot learn "
                "from these data: let their owner read the site's log, and then submit an "
                "experiment with a lower learning rate, or `research federate revoke` the site"
            )
        if reason := self.engine.too_many_faults(len(self._not_finite), self._num_rounds):
            raise RunError(f"at {names}, {reason}")

    def _read_update(self, site: int, answer: SiteMessage) -> SiteMessage:
        """Is `read_update`, with zeros for the frozen arrays, which a site omits."""
        like = self._sent.take(self._results) if self._sent.frozen else self._results
        try:
            read_update(like, site, answer)
        except NotFinite:
            self._not_finite.append(site)
            raise
        if not self._sent.frozen:
            return answer
        self._sites.has_frozen.add(site)
        zeros = {
            name_of(path): np.broadcast_to(np.zeros((), like.dtype), like.shape)
            for path, like in jax.tree.leaves_with_path(self._results)
            if not self._sent.has(path)
        }
        return answer._replace(arrays=ChainMap(zeros, answer.arrays))  # type: ignore[arg-type]

    def _questions(
        self, kind: str, metadata: dict[str, Any], state: State, sites: np.ndarray
    ) -> dict[int, SiteMessage]:
        """Returns a question to each site. The model is in a file, where slow sites can keep it."""
        rounds = self._rounds or Rounds(self._folder, self.setup.steps)
        whole = sent_to_sites(self.engine, state)

        @cache
        def arrays(only_trained: bool) -> Mapping[str, np.ndarray]:
            return store(to_arrays(self._sent.take(whole) if only_trained else whole), self._folder)

        metadata = metadata | {"largest": int(self.batches.clients.sizes.max())}
        return {
            site: SiteMessage(
                kind,
                metadata | {"state": rounds.last(site), "oldest": rounds.oldest_needed(site)},
                arrays(site in self._sites.has_frozen),
            )
            for site in map(int, sites)
        }

    def _combine(self, clients: np.ndarray, answers: Mapping[int, SiteMessage]) -> ClientResults:
        weights = self.batches.clients.sizes[clients].astype(np.float32)
        if self.algorithm.weighting == "uniform":
            weights = np.ones_like(weights)
        return combine(clients, weights, answers, self._results)

    def _apply(
        self, state: State, clients: np.ndarray, results: ClientResults, key: Any = None
    ) -> tuple[State, Any]:
        return self._run_server(
            state, {"client": clients, "sampled": clients != EMPTY}, results, key
        )

    # Rounds that sites do not repeat --------------------------------------------------------------

    def _step_once(
        self, state: State, step: int, clients: np.ndarray, rounds: Rounds
    ) -> tuple[State, Any]:
        """Runs a round with secure sums or the sites' noise, or takes it from the journal."""
        entry = self._journal.read(step)
        if is_new := entry is None:
            entry = self._new_entry(state, step, clients)
        assert entry is not None
        clients, arrays = np.array(entry.metadata["clients"], np.int32), dict(entry.arrays)
        rows = np.zeros((len(clients), sum(self._sizes) if self._secure_stage else 0), np.uint32)
        for row in entry.metadata["rows"]:  # the sum of each group is in one of its rows
            rows[row] = arrays.pop(f"sum/{row}")
        results = to_tree(arrays, self._combine(clients, {}))
        if self._is_wide:
            total = from_wide_integers(rows.sum(0, np.uint32), self._update, len(clients))
            results = results._replace(sums=results.sums._replace(updates=total))
        elif self._secure_stage is not None:
            separate = results.separate._replace(updates=from_integers(rows, self._update))
            results = results._replace(separate=separate)
        state, metrics = self._apply(state, clients, results)
        values = {name: float(value) for name, value in metrics.items()}
        reason = self.engine.lack_of_answers(values)
        digests = {int(site): digest for site, digest in entry.metadata["digests"].items()}
        rounds.add({} if reason else digests)
        self._failed = self._failed + is_new if reason else 0
        if reason:
            warn_of_failure(f"round {step + 1} has no effect: too few sites have stayed to its end")
        if self._failed == MAX_FAILED:
            raise RunError(
                f"{MAX_FAILED} rounds in a row had too few sites, which were late, have left or "
                "declined: start the server again, with a larger --round-seconds"
            )
        return state, metrics

    @property
    def _sizes(self) -> list[int]:
        """Number of integers of each array in a secure sum."""
        words = 2 if self._is_wide else 1
        return [words * leaf.size for leaf in jax.tree.leaves(self._update)]

    def _new_entry(self, state: State, step: int, clients: np.ndarray) -> SiteMessage:
        """Asks the sites for a round, and returns its entry after the journal has it."""
        stage = self._secure_stage
        needed = max(self.engine.population.min_clients, stage.minimum if stage else 1)
        if (count := len(self._sites.names) - len(self._sites.revoked)) < needed:
            raise RunError(
                f"a round needs {needed} sites, and only {count} are not revoked: use "
                "`research federate add`, and start the server again"
            )
        answers = self._ask_for_updates(state, step, clients, needed)
        totals, summed = self._add_up_securely(step, clients, answers) if stage else ({}, answers)
        results = self._combine(clients, summed)
        if not summed:  # the round has no effect, but its loss is known
            metrics = self._combine(clients, answers).sums.metrics
            results = results._replace(sums=results.sums._replace(metrics=metrics))
        digests = {site: summed[site].digest for site in sorted(summed)}
        metadata = {"clients": clients.tolist(), "rows": list(totals), "digests": digests}
        arrays = to_arrays(results) | {f"sum/{row}": total for row, total in totals.items()}
        entry = SiteMessage("round", metadata, arrays)
        if answers:
            self._journal.write(step, entry)
        return entry

    def _add_up_securely(
        self, step: int, clients: np.ndarray, answers: dict[int, SiteMessage]
    ) -> tuple[dict[int, np.ndarray], dict[int, SiteMessage]]:
        """Returns the sum of each group by one of its rows, and the answers that are in them."""
        stage, secure = self._secure_stage, self._secure
        assert stage is not None and secure is not None
        key = self.engine.aggregation.key(step, stage.number)
        context = AggregationContext(jnp.int32(step), key, clients=jnp.asarray(clients))
        groups = np.asarray(assign_groups(context, stage.groups))
        totals: dict[int, np.ndarray] = {}
        summed: dict[int, SiteMessage] = {}
        leaves = jax.tree.leaves_with_path(self._update)
        is_sent = [self._sent.has(path) for path, _ in leaves]
        is_in_sum = np.repeat(is_sent, self._sizes)
        for group in range(stage.groups):
            members = [site for site in map(int, clients[groups == group]) if site in answers]
            total, survivors = secure.add_up(
                step, members, int(is_in_sum.sum()), stage.minimum, stage.colluding
            )
            if survivors:
                row = clients.tolist().index(survivors[0])
                totals[row] = np.zeros(len(is_in_sum), np.uint32)
                totals[row][is_in_sum] = total
            summed |= {site: answers[site] for site in survivors}
        return totals, summed

    # Evaluation -----------------------------------------------------------------------------------

    def _describe_rounds(self) -> str:
        return self.batches.describe_clients()  # the server holds no examples, and pads nothing

    def summary(self) -> str:
        withheld = " The sites send no losses and no metrics, so these are logged as 0."
        summary = super().summary() + (withheld if self._sites_add_noise else "")
        sizes = self.batches.clients.sizes
        absent = [
            self._sites.names[site] for site in sorted(self._sites.revoked) if sizes[site] == 1
        ]
        for name in absent:
            summary += f" {name} takes no part, and has one unused example in each count above."
        return summary

    def evaluate(self, state: State, split: str, limit: int = 0) -> dict[str, float]:
        """Returns the metrics of all sites, or none if each site keeps its own."""
        if self.gets_losses:
            metrics = super().evaluate(state, split, limit)
            if absent := len(self._sites.names) - len(self.evaluated):
                metrics["clients_without_examples"] -= absent
                metrics["clients_absent"] = absent
            return metrics
        self.evaluated = self._sites.ask(
            self._evaluations(state, split, limit),
            self._read_scores,
            0,
            self._round_seconds,
        )
        return {}

    def _read_scores(self, site: int, answer: SiteMessage) -> dict[str, np.ndarray]:
        """Is `read_scores`, and notes which split the site has evaluated."""
        if answer.metadata.get("split") == "validation":
            self.without_test.add(site)
        return read_scores(self.empty_scores, answer)

    def _evaluations(self, state: State, split: str, limit: int) -> dict[int, SiteMessage]:
        everybody = np.arange(len(self._sites.names))
        return self._questions("evaluate", {"split": split, "limit": limit}, state, everybody)

    def client_sums(self, state: State, source: Source, split: str, limit: int) -> ClientSums:
        questions = self._evaluations(state, split, limit)
        both = self._sites.ask(
            questions,
            lambda site, answer: (read_sums(site, answer), self._read_scores(site, answer)),
            1,
            self._round_seconds,
        )
        answers = {site: sums for site, (sums, _) in both.items()}
        self.evaluated = {site: scores for site, (_, scores) in both.items()}

        def by_client(prefix: str) -> dict[str, np.ndarray]:
            names = {name for sums in answers.values() for name in sums if name.startswith(prefix)}
            result = {name: np.zeros(len(self._sites.names)) for name in names}
            for site, sums in answers.items():
                for name in names & set(sums):
                    result[name][site] = sums[name]
            return {name.removeprefix(prefix): values for name, values in result.items()}

        sums, personal = by_client("server/"), by_client("personal/")
        return ClientSums(sums, sums, personal or None)
