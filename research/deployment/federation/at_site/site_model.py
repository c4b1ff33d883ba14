"""The computations of a site: one client of the federated algorithm, on its own data.

The functions are those of a simulation, for a round with a single client.

With `PrivateSiteModel`, a site protects each of its examples itself. Nothing that the server says
decides the noise or the sampling. Each update has a new key from the operating system, and
`ledger.json` counts it before it is computed. The site sends no loss and no metric, because these
have no noise.
"""

import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np

from research.aggregation import Clip
from research.algorithms.federated.engine.base import FederatedAlgorithm
from research.algorithms.federated.engine.example_privacy import (
    NOT_FINITE,
    ExamplePrivacy,
    without_count,
)
from research.algorithms.federated.engine.round import ClientResults, FederatedState
from research.algorithms.federated.engine.run_round import RoundOfRun, split_client_info
from research.algorithms.federated.engine.training import FederatedTraining
from research.algorithms.private.engine.mechanism import why_failed
from research.algorithms.synchronous.synchronous import SynchronousEngine
from research.base import Tree
from research.base.private_folders import write_private
from research.data import Dataset
from research.data.federated.one_site import Texts, data_of_site
from research.deployment.federation.at_server.rounds import NEVER
from research.deployment.federation.at_server.training import sent_results, sent_to_sites
from research.deployment.federation.deployable import federated, started
from research.deployment.federation.messages import (
    SiteMessage,
    decode,
    encode,
    read_file,
    to_arrays,
    to_tree,
)
from research.deployment.federation.secure_sums import secure_stage, to_integers, to_wide_integers
from research.deployment.federation.server_setup import results_of_site
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.group.log import inform_once, warn_of_cost
from research.methods.stack import replica_at
from research.methods.state import Batch
from research.parallel.spmd.compilation import compiler_options
from research.privacy.keys import KEY_BYTES, NOISE, SimulatedKeys
from research.runs.loop.probe import Probe
from research.runs.preparation.kernels import choose_kernels
from research.runs.preparation.setup import RunSetup
from research.runs.results.trained_model import TrainedModel

FROZEN = "frozen.safetensors"
"""File with the last whole model of the server, if later ones lack their frozen parameters."""


def default_mesh(experiment: Experiment) -> MeshConfig:
    """Returns data parallelism for a language model. Other models use one device, on which they
    have the bits of a simulation."""
    if not isinstance(experiment.data, Texts):
        return MeshConfig(data=1)
    rows = experiment.data.batch // getattr(experiment.optimizer, "microbatches", 1)
    devices = jax.device_count()
    used = max(count for count in range(1, devices + 1) if rows % count == 0)
    if used < devices:
        warn_of_cost(
            f"batches of {rows} sequences use only {used} of this site's {devices} devices: split "
            "the model too, with --mesh.tensor"
        )
    return MeshConfig(data=used)


def _of_one_site(algorithm: FederatedAlgorithm) -> FederatedAlgorithm:
    """Returns the algorithm for rounds with a single client.

    The server multiplies the update by the site's weight, when it adds up all updates. With
    differential privacy it also chooses the sites of a round, and adds the noise.
    """
    settings: dict[str, Any] = {"clients_per_round": 1, "min_clients": 1, "weighting": "uniform"}
    privacy = getattr(algorithm, "privacy", None)
    if privacy is not None:
        clipped = (*getattr(algorithm, "aggregate", ()), Clip(privacy.clip))
        settings |= {"privacy": None, "sampling": "uniform", "aggregate": clipped}
    return replace(algorithm, **settings)


def setup_of_site(
    experiment: Experiment, data: Dataset, names: tuple[str, ...], number: int, largest: int
) -> RunSetup:
    """Returns the setup of a simulation in which only this site has examples. The arguments are
    those of `SiteModel`."""
    experiment = replace(experiment, algorithm=_of_one_site(federated(experiment)))
    return RunSetup(experiment, experiment.mesh.build(), data_of_site(data, names, number, largest))


class SiteRound(RoundOfRun):
    """A round whose state has a single client: the site."""

    @property
    def num_client_states(self) -> int:
        return 1

    def load(self, state: FederatedState, info: Batch) -> Tree:
        return state.clients

    def personal_model(self, state: FederatedState, batch: Batch) -> tuple[Tree, Tree, jax.Array]:
        """Returns the parameters and buffers of the site's own model, and the number of rounds."""
        info, examples = split_client_info(batch)
        client = self.client(state, *replica_at((info, state.clients, examples), 0))
        client = self.personalized(client)
        return client.parameters, client.buffers, state.step


class SiteModel:
    """The site's client. It answers the questions of the server."""

    def __init__(
        self,
        experiment: Experiment,
        data: Dataset,
        names: tuple[str, ...],
        number: int,
        largest: int,
        states: Path,
        keep_for_sum: Callable[[int, np.ndarray], None] = lambda step, integers: None,
    ):
        """`data` are the examples of the site with this `number` among `names`, and `largest` is
        the largest number of training examples of a site. `states` is the folder for what the site
        keeps between rounds. `keep_for_sum(step, integers)` gets the update, if the algorithm has a
        secure sum. The mesh of `experiment` is the site's own."""
        self._keep_for_sum = keep_for_sum
        self.largest, self._number, self._states = largest, number, states
        self._secure = secure_stage(federated(experiment))
        algorithm = _of_one_site(federated(experiment))
        setup = setup_of_site(experiment, data, names, number, largest)
        self.mesh = setup.mesh
        training = setup.training
        assert isinstance(training, FederatedTraining)
        engine = SiteRound(algorithm, training.setup)
        engine.single.built.frozen.read = training.engine.single.built.frozen.read  # of the base
        self._training = FederatedTraining(algorithm, training.setup, engine)
        self._engine = engine
        # The server has no say in the weight, with which it could single out one update of a sum.
        agreed = federated(experiment)
        size = self._training.batches.clients.sizes[number]
        self._weight = float(size) if agreed.weighting == "examples" else 1.0
        self._per_round = agreed.clients_per_round
        setup.training = self._training
        choose_kernels(setup)
        options = compiler_options(experiment.run.deterministic)
        self._run = engine.single.jit(engine.run_clients, compiler_options=options)
        with jax.set_mesh(self.mesh):
            self._initial: FederatedState = started(self._training, states.parent, experiment)

    def check_mesh(self) -> None:
        """Traces a round. Raises UserError if the mesh cannot divide its batches or the model."""
        with jax.set_mesh(self.mesh):
            results_of_site(self._training, self._number)

    def train(self, question: SiteMessage) -> dict[str, np.ndarray]:
        """Trains for one round, and returns the arrays that the server needs."""
        step = int(question.metadata["round"])
        state = self._state(question)
        info, batches = split_client_info(self._batch_of(question))
        with jax.set_mesh(self.mesh):
            results, client_state = self._local_steps(state, info, batches)
        self._keep(step, client_state, int(question.metadata["oldest"]))
        results = self._engine.sent.take(results)
        if self._secure is not None and self._secure.codec is not None:
            self._keep_for_sum(step, to_integers(self._secure.codec, results.separate.updates))
        elif self._secure is not None:
            integers = to_wide_integers(results.sums.updates, self._weight, self._per_round)
            self._keep_for_sum(step, integers)
        return to_arrays(sent_results(self._training.algorithm, results))

    def _batch_of(self, question: SiteMessage) -> Batch:
        step = int(question.metadata["round"])
        return self._training.batches.of_clients(step, np.array([self._number]))

    def failed_check(self, question: SiteMessage) -> str | None:
        """Returns the message of a guard of the model that the examples of a round fail."""
        probe = Probe(self._engine)
        with jax.set_mesh(self.mesh):
            if not probe.single.built.traits.has_checks:
                return None
            state = jax.device_put(self._state(question))
            return probe.failed_check(state, self._batch_of(question))

    def _local_steps(
        self, state: FederatedState, info: Batch, examples: Batch
    ) -> tuple[ClientResults, Tree]:
        """Returns what the client sends after its local steps, and its new state."""
        results, client_state = self._run(state, info, state.clients, examples)
        return results, client_state

    def evaluate(self, question: SiteMessage) -> dict[str, np.ndarray]:
        """Evaluates the server's model and the site's own one, and returns their sums."""
        split, limit = str(question.metadata["split"]), int(question.metadata["limit"])
        data = self._training.data
        if split not in ("validation", "test"):
            raise ValueError(f"there is no split {split!r:.50}")
        with jax.set_mesh(self.mesh):
            sums = self._training.client_sums(
                self._state(question), getattr(data, split), split, limit
            )
        tables = {"server": sums.by_client, "personal": sums.personal or {}}
        return {
            f"{model}/{name}": np.asarray(values[self._number])
            for model, table in tables.items()
            for name, values in table.items()
        }

    def personal_model(self, question: SiteMessage) -> dict[str, np.ndarray] | None:
        """Returns the arrays of the model that `evaluate` calls personal, if there is one."""
        engine = self._engine
        if not engine.personalizes:
            return None
        batch = self._training.batches.once(np.array([self._number]))
        with jax.set_mesh(self.mesh):
            return to_arrays(engine.single.jit(engine.personal_model)(self._state(question), batch))

    def trained(
        self, question: SiteMessage, personal: Mapping[str, np.ndarray] | None = None
    ) -> TrainedModel:
        """Returns the server's model in `question`, or that with the arrays of `personal_model`."""
        engine: Any = self._engine
        state: Any = self._state(question)
        if personal is not None:
            engine = SynchronousEngine(engine.single)
            like = engine.abstract_state
            own = to_tree(personal, (like.parameters, like.buffers, like.step), finite=False)
            with jax.set_mesh(self.mesh):
                state = engine.single.init()._replace(parameters=own[0], buffers=own[1])
        schema: Any = self._training.data.schema
        step = int(question.arrays["step"])
        return TrainedModel(engine, self.mesh, state, step, lambda: schema)

    def _state(self, question: SiteMessage) -> FederatedState:
        """Returns the server's state in `question`, with that of this client."""
        sent = self._with_frozen(question.arrays)
        state = self._initial._replace(
            step=sent.step,
            parameters=sent.parameters,
            buffers=sent.buffers,
            optimizer=(),
            server=sent.server,
            stages={**self._initial.stages, **sent.stages},
            clients=self._client_state(int(question.metadata["state"])),
        )
        if self.mesh.size == 1:
            return state
        return jax.device_put(state, self._engine.shardings._replace(optimizer=()))

    def _with_frozen(self, arrays: Mapping[str, np.ndarray]) -> FederatedState:
        """Returns the server's state in `arrays`, with the frozen parameters that it last sent."""
        like = sent_to_sites(self._engine, self._engine.abstract_state)
        part, file = self._engine.sent, self._states.parent / FROZEN
        if not part.frozen:
            return to_tree(arrays, like)
        if len(arrays) == len(jax.tree.leaves(like)):
            whole = to_tree(arrays, like)
            write_private(file, encode(SiteMessage("model", {}, arrays)))
            return whole
        try:
            whole = to_tree(read_file(file).arrays, like)
        except OSError, ValueError:
            raise UserError(
                f"{file} is missing or damaged: join again after this round, or after a restart of "
                "the server, which then sends the frozen parameters again"
            ) from None
        return part.fill(to_tree(arrays, part.take(like)), whole)

    def _client_state(self, after: int) -> Tree:
        """Returns the state of this client after a round."""
        initial = self._initial.clients
        if after == NEVER or not jax.tree.leaves(initial):
            return initial
        content = (self._states / f"{after}.safetensors").read_bytes()
        return to_tree(decode(content).arrays, initial, finite=False)

    def _keep(self, step: int, client_state: Tree, oldest: int) -> None:
        """Stores the state of this client after a round, and removes those before `oldest`."""
        if not jax.tree.leaves(client_state):
            return
        self._states.mkdir(exist_ok=True, mode=0o700)
        content = encode(SiteMessage("state", {"round": step}, to_arrays(client_state)))
        write_private(self._states / f"{step}.safetensors", content)
        for path in self._states.glob("*.safetensors"):
            if int(path.stem) < oldest:
                path.unlink()


class PrivateSiteModel(SiteModel):
    """The site's client, which gets a new secret for each update."""

    _dropped = 0.0
    """Number of examples whose gradients were not finite in the `_steps` of this start."""
    _steps = 0

    def _local_steps(
        self, state: FederatedState, info: Batch, examples: Batch
    ) -> tuple[ClientResults, Tree]:
        algorithm = self._training.algorithm
        assert isinstance(algorithm, ExamplePrivacy)
        key = secrets.token_bytes(KEY_BYTES)
        if algorithm.seed is not None:
            key = SimulatedKeys(algorithm.seed).at(int(state.step), NOISE)
        size = sum(leaf.size for leaf in jax.tree.leaves(state.parameters))
        secret = algorithm.secret_of(key, self._number, size)
        results = self._run(state, info, secret[None], examples)[0]
        self._dropped += float(results.sums.metrics.extras.statistics[NOT_FINITE])
        self._steps += algorithm.steps_per_round
        q = algorithm.sampling_probability
        expected = q * len(self._training.data.train)
        # Only the owner may learn this. A site that left would tell the server about its examples.
        if reason := why_failed(self._dropped, self._steps, expected, q):
            inform_once(reason)
        results = without_count(results)
        withheld = jax.tree.map(np.zeros_like, results.sums.metrics)
        return results._replace(sums=results.sums._replace(metrics=withheld)), ()
