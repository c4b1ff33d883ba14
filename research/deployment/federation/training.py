"""Training whose clients are sites on other machines.

The training loop, checkpoints and metrics are those of a simulation. Only the two places differ
where clients compute: `step` asks the sites of a round for their updates, and `client_sums` asks
all sites to evaluate. The server adds up the answers in the order of the clients, like a
simulation, so that the result has the same bits.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.aggregation.groups import assign_groups
from research.aggregation.stages import AggregationContext
from research.algorithms.federated.aggregation import SeparateUpdates, num_client_stages
from research.algorithms.federated.client_loop import UpdateSums
from research.algorithms.federated.federated import FederatedAlgorithm
from research.algorithms.federated.federated_functions import FederatedFunctions, split_client_info
from research.algorithms.federated.federated_training import ClientSums, FederatedTraining
from research.algorithms.federated.round import ClientResults
from research.algorithms.federated.state import FederatedState
from research.algorithms.functions import State
from research.data import Source
from research.data.device_examples import EMPTY
from research.deployment.federation.messages import Message, to_arrays, to_tree
from research.deployment.federation.rounds import Rounds
from research.deployment.federation.secure_sums import SecureServer, from_integers, secure_stage
from research.deployment.federation.sites import Sites
from research.errors import RunError
from research.parallel.compilation import compiler_options
from research.privacy.noise import KEY

Tree = Any


def sent_to_sites(functions: FederatedFunctions, state: FederatedState) -> FederatedState:
    """Returns the part of the server's state that a client needs."""
    stages = functions.aggregation.stages
    names = {stage.name for stage in stages[: num_client_stages(stages)]}
    return state._replace(
        optimizer=(),
        clients=(),
        dropped=(),  # type: ignore[arg-type]
        stages={name: part for name, part in state.stages.items() if name in names},
    )


def results_of_site(training: FederatedTraining, site: int = 0) -> ClientResults:
    """Returns the shapes of what a single site sends after its local steps."""
    functions = training.functions
    info, data = split_client_info(training.batches.of_clients(0, np.array([site])))
    state = functions.abstract_state
    client_states = jax.tree.map(
        lambda table: jax.ShapeDtypeStruct((1, *table.shape[1:]), table.dtype), state.clients
    )
    return jax.eval_shape(functions.run_clients, state, info, client_states, data)[0]


def sent_results(algorithm: FederatedAlgorithm, results: ClientResults) -> ClientResults:
    """Returns the part of a site's results that the server sees: no update, if there is a secure
    sum."""
    if secure_stage(algorithm) is None:
        return results
    return results._replace(separate=results.separate._replace(updates=()))


class DeployedTraining(FederatedTraining):
    """The server of a federation."""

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
        super().__init__(simulated.algorithm, simulated.setup, simulated.functions)
        self.account, self.deterministic = simulated.account, simulated.deterministic
        self._sites, self._folder, self._round_seconds = sites, folder, round_seconds
        self._secure, self._secure_stage = secure, secure_stage(simulated.algorithm)
        self._rounds: Rounds | None = None
        self._digests: dict[int, str] = {}  # of the sites' last updates

    def feed(self, start: int) -> Iterator[dict[str, Any]]:
        """Yields the clients of every round from `start` on."""
        self._rounds = Rounds(self._folder, start, is_private=self.account is not None)
        for step in range(start, self.setup.steps):
            clients = self.batches.sampled_clients(step).astype(np.int32)
            inputs = self.functions.extra_inputs(step)  # the key of the noise, if there is any
            yield {"step": np.int32(step), "client": clients} | inputs

    def compile(self) -> Callable[[State, Any], tuple[State, Any]]:
        self._update = results_of_site(self).separate.updates
        self._results = sent_results(self.algorithm, results_of_site(self))
        options = compiler_options(self.deterministic)
        self._run_server = self.functions.jit(self.functions.run_server, compiler_options=options)
        return self._step

    def program_text(self) -> str:
        return ""  # the server's own program has no communication

    def _step(self, state: State, batch: Any) -> tuple[State, Any]:
        """Runs a round."""
        clients, rounds = batch["client"], self._rounds
        is_used = clients != EMPTY  # with Poisson sampling, a round has room for more clients
        assert rounds is not None, "feed comes first"
        arrays = to_arrays(sent_to_sites(self.functions, state))
        questions = {}
        spent = {} if self.account is None else {"epsilon": self.account.epsilon_after(state, 1)}
        for site in map(int, clients[is_used]):
            facts = self._facts(site, rounds) | {"round": int(batch["step"])}
            questions[site] = Message("train", facts | spent, arrays)
        answers = self._sites.ask(
            questions, self._read_update, self.functions.population.min_clients, self._round_seconds
        )
        weights = self.batches.clients.sizes[clients].astype(np.float32)
        if self.algorithm.weighting == "uniform":
            weights = np.ones_like(weights)
        if self._secure_stage is None:
            results = combine(clients, weights, answers, self._results)
        else:
            answers, updates = self._add_up_securely(int(batch["step"]), clients, answers)
            if not answers and not self.functions.aggregation.is_private:
                raise RunError(
                    f"no secure sum of round {batch['step'] + 1} was complete, because sites were "
                    "late or have left: start the server again, with a larger --round-seconds"
                )
            results = combine(clients, weights, answers, self._results)
            results = results._replace(separate=results.separate._replace(updates=updates))
        rounds.add({site: self._digests[site] for site in answers})
        info = {"client": clients, "drawn": is_used}
        return self._run_server(state, info, results, batch.get(KEY))

    def _add_up_securely(
        self, step: int, clients: np.ndarray, answers: dict[int, ClientResults]
    ) -> tuple[dict[int, ClientResults], Tree]:
        """Returns the answers of the sites whose updates are in a secure sum, and rows [clients,
        ...] of integers with the sum of each group in one of its rows."""
        stage, secure = self._secure_stage, self._secure
        assert stage is not None and secure is not None
        key = self.functions.aggregation.key(step, stage.number)
        context = AggregationContext(jnp.int32(step), key, clients=jnp.asarray(clients))
        groups = np.asarray(assign_groups(context, stage.groups))
        rows = np.zeros((len(clients), sum(leaf.size for leaf in jax.tree.leaves(self._update))))
        rows, summed = rows.astype(np.uint32), set()
        for group in range(stage.groups):
            members = [
                site
                for site in map(int, clients[groups == group])
                if site in answers and answers[site].sums.answered
            ]
            total, survivors = secure.add_up(step, members, rows.shape[1])
            if survivors:
                rows[clients.tolist().index(survivors[0])] = total
            summed |= set(survivors)
        updates = [from_integers(row, self._update) for row in rows]
        return (
            {site: answer for site, answer in answers.items() if site in summed},
            jax.tree.map(lambda *leaves: np.concatenate(leaves), *updates),
        )

    def _facts(self, site: int, rounds: Rounds) -> dict[str, int]:
        return {
            "largest": int(self.batches.clients.sizes.max()),
            "state": rounds.last(site),
            "oldest": rounds.oldest_needed(site),
        }

    def _read_update(self, site: int, answer: Message) -> ClientResults:
        """Returns the update of a site, or raises ValueError if it is not what the algorithm
        expects."""
        self._digests[site] = answer.digest
        results: ClientResults = to_tree(answer.arrays, self._results)
        numbers = [results.sums.answered, results.sums.weight, results.separate.weight]
        if not any(all((number == value).all() for number in numbers) for value in (0, 1)):
            raise ValueError("it must count as one client, or as none")
        return results

    # Evaluation -----------------------------------------------------------------------------------

    def client_sums(self, state: State, source: Source, split: str, limit: int) -> ClientSums:
        rounds = self._rounds or Rounds(self._folder, self.setup.steps)
        arrays = to_arrays(sent_to_sites(self.functions, state))
        questions = {
            site: Message(
                "evaluate", self._facts(site, rounds) | {"split": split, "limit": limit}, arrays
            )
            for site in range(len(self._sites.names))
        }
        answers = self._sites.ask(questions, _read_sums, 1, self._round_seconds)

        def by_client(prefix: str) -> dict[str, np.ndarray]:
            names = {name for sums in answers.values() for name in sums if name.startswith(prefix)}
            result = {name: np.zeros(len(self._sites.names)) for name in names}
            for site, sums in answers.items():
                for name in names & set(sums):
                    result[name][site] = sums[name]
            return {name.removeprefix(prefix): values for name, values in result.items()}

        sums, personal = by_client("server/"), by_client("personal/")
        return ClientSums(sums, sums, personal or None)


def combine(
    clients: np.ndarray,
    weights: np.ndarray,
    answers: dict[int, ClientResults],
    like: ClientResults,
) -> ClientResults:
    """Returns the results of a whole round, with zeros for `clients` without an answer.

    `weights` are those of the clients, float32 [clients], and `like` has the shapes of one client's
    results.
    """

    def zeros(tree: Tree) -> Tree:
        return jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), tree)

    total, rows = zeros(like.sums), []
    for client, weight in zip(map(int, clients), weights, strict=True):
        separate: SeparateUpdates = zeros(like.separate)
        if client in answers:  # one after another, like the loop over simulated clients
            sums, separate = answers[client]
            total = _add(total, sums, weight)
            separate = separate._replace(weight=separate.weight * weight)
        rows.append(separate)
    return ClientResults(total, jax.tree.map(lambda *leaves: np.concatenate(leaves), *rows))


@jax.jit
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


def _read_sums(site: int, answer: Message) -> dict[str, float]:
    """Returns the sums of an evaluation, or raises ValueError if they are not sums."""
    for name, value in answer.arrays.items():
        if value.shape != () or not np.isfinite(value):
            raise ValueError(f"{name!r:.200} must be a finite number")
    names = set(answer.arrays)
    if not {"server/targets", "server/loss"} <= names:
        raise ValueError("it has no loss")
    return {name: float(value) for name, value in answer.arrays.items()}
