"""Law 3 for owners: sites that compute alone give the parameters of the simulation, bit for bit."""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

import jax
import numpy as np
import optax
import pytest
from safetensors.numpy import load_file

import research
from research.aggregation import Clip, SecureSum
from research.algorithms import FedAvg, FedAvgDPSGD, SecureDPSGD
from research.algorithms.federated.engine.base import ClientPrivacy
from research.algorithms.federated.engine.training import FederatedTraining
from research.data import Natural, read_rows
from research.data.federated.one_site import read_site
from research.data.splits import draw_splits
from research.experiment import Experiment
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import saved_experiment
from research.tools.cli.main import main
from tests.laws.algorithms import FEDERATED

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research.deployment.federation.at_server.training import DeployedTraining
from research.deployment.federation.at_site.join import UPDATES, Site
from research.deployment.federation.final_model import load_model
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.folders import prepare as prepare_folders
from research.deployment.federation.messages import SiteMessage, decode, encode
from research.deployment.federation.secure_sums import SecureServer
from research.deployment.federation.server_setup import setup_of_server

ROUNDS = 3
OWN: dict[str, Any] = {"partition": Natural(), "clients_per_round": 3}
SIMULATED = {"attack": None, "failure_rate": 0.0, "stragglers": 0.0}


QUICK = ("scaffold", "secure-sum")


def of_sites(algorithm: Any) -> Any:
    """Returns the algorithm for real sites, without simulated attacks and failures."""
    known = {name: value for name, value in SIMULATED.items() if hasattr(algorithm, name)}
    return replace(algorithm, **OWN, **known)


SECURE = FedAvg(**OWN, weighting="uniform", aggregate=(Clip(1.0), SecureSum()))
PRIVATE = FedAvg(
    **OWN,
    sampling="poisson",
    weighting="uniform",
    privacy=ClientPrivacy(epsilon=1000.0, delta=0.01, noise_multiplier=0.5, seed=1),
)
ALGORITHMS: dict[str, Any] = {
    # Others use the same parts: states of clients, of the server and of stages, a part of the
    # parameters, several models, single updates.
    name: of_sites(FEDERATED[name].algorithm)
    for name in ("scaffold", "fedavg-robust", "fedper", "ifca")
} | {
    "secure-sum": SECURE,
    "private": PRIVATE,
    "fedavg-dp-sgd": FedAvgDPSGD(**OWN, epsilon=50.0, noise_multiplier=1.0, seed=1),
    "secure-dp-sgd": SecureDPSGD(**OWN, epsilon=50.0, noise_multiplier=1.0, seed=1),
}


def experiment_with(name: str, tables: Any) -> Experiment:
    """Returns the experiment with an algorithm. Sites need the noise of a private simulation."""
    algorithm = ALGORITHMS[name]
    accept = () if algorithm.privacy_needs() == "none" else "simulated-privacy"
    return Experiment.load(tables.config).replace(algorithm=algorithm, accept=accept)


class SitesInThisProcess:
    """Answers the server's questions one after another, without a network."""

    def __init__(self, names: tuple[str, ...], sites: list[Site], absent: dict[int, int]):
        """`absent` has the number of the question from which on a site does not answer."""
        self.names = self.connected = names
        self.revoked: frozenset[int] = frozenset()
        self._sites, self._absent, self._questions = sites, absent, 0
        self.has_frozen: set[int] = set()
        self.sent: list[SiteMessage] = []
        self.received: list[SiteMessage] = []
        self.takes_part: Callable[[int, int], bool] = lambda site, step: True
        """Whether a site trains in a round."""

    def ask(
        self,
        questions: Mapping[int, SiteMessage],
        read: Callable[[int, SiteMessage], Any],
        needed: int,
        seconds: float,
    ) -> dict[int, Any]:
        answers = {}
        self._questions += 1
        for site, question in questions.items():
            if question.kind == "train" and not self.takes_part(site, question.metadata["round"]):
                continue
            if self._questions < self._absent.get(site, 10**9):
                answer = decode(self._sites[site].answer(decode(encode(question))))
                self.sent.append(question)
                self.received.append(answer)
                with contextlib.suppress(ValueError):  # the server refuses it
                    answers[site] = read(site, answer)
        return answers


def run(
    training: FederatedTraining, mesh: Any, rounds: int = ROUNDS
) -> tuple[Any, list[Any], dict[str, float]]:
    """Returns the state after some rounds, the metrics of each, and those of an evaluation."""
    with jax.set_mesh(mesh):
        state, step, records = training.programs.init(), training.compile(), []
        feed = training.feed(0)
        for _ in range(rounds):
            state, metrics = step(state, next(feed))
            records.append(jax.device_get(metrics))
        return jax.device_get(state), records, training.evaluate(state, "validation")


def deploy(
    experiment: Experiment,
    tables: Any,
    names: tuple[str, ...],
    folder: Path,
    absent: dict[int, int] | None = None,
    trainers: Mapping[str, Any] = MappingProxyType({}),
) -> tuple[DeployedTraining, SitesInThisProcess, Any]:
    """Returns the training of a server, its sites and its mesh. Some sites may have `trainers`."""
    prepare_folders(experiment, names, folder / "federation", "localhost:7443", 1)
    server = FederationFolder.read(folder / "federation", is_server=True)
    owners = [
        Site(
            FederationFolder.read(folder / "federation" / "sites" / name, False),
            file,
            trainers.get(name),
        )
        for name, file in zip(names, tables.files, strict=True)
    ]
    deployed = saved_experiment(server.run)
    setup = setup_of_server(deployed, names, [site.examples for site in owners])
    sites: Any = SitesInThisProcess(names, owners, absent or {})
    simulated: Any = setup.training
    secure = SecureServer(server, sites, 1.0)
    return DeployedTraining(simulated, sites, folder, 1.0, secure), sites, setup.mesh


@pytest.mark.ci_cases("secure-sum")
@pytest.mark.usefixtures("optimized")
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in ALGORITHMS],
)
def test_sites_give_the_bits_of_the_simulation(name: str, tables: Any, tmp_path: Path) -> None:
    experiment = experiment_with(name, tables)
    simulated = prepare(experiment, experiment.mesh.build(jax.devices()[:1]))
    clients = simulated.data.clients
    assert clients is not None
    state, metrics, evaluation = run(simulated.training, simulated.mesh)  # type: ignore[arg-type]

    training, sites, mesh = deploy(experiment, tables, clients.names, tmp_path)
    result, its_metrics, its_evaluation = run(training, mesh)
    updates = [name for m in sites.received for name in m.arrays if name.startswith(UPDATES)]
    assert bool(updates) == ("secure" not in name)  # with secure sums, none crosses the network

    for part in ("parameters", "server", "optimizer", "buffers", "stages"):
        wanted, found = getattr(state, part), getattr(result, part)
        jax.tree.map(np.testing.assert_array_equal, found, wanted)
    if "dp-sgd" in name:  # these sites send no metrics
        assert its_evaluation == {} and all(record["loss"] == 0 for record in its_metrics)
        return
    assert its_metrics == metrics
    assert its_evaluation.keys() == evaluation.keys()
    assert its_evaluation == pytest.approx(evaluation, rel=1e-6)  # sums in another order


@pytest.mark.exhaustive
@pytest.mark.usefixtures("optimized")
@pytest.mark.parametrize("name", ["secure-sum", "scaffold", "secure-dp-sgd"])
def test_frozen_parameters_arrive_once_and_never_leave(name, tables, tmp_path):
    experiment = experiment_with(name, tables).replace(optimizer={"rate_factors": {"hidden": 0}})
    simulated = prepare(experiment, experiment.mesh.build(jax.devices()[:1]))
    training, sites, mesh = deploy(experiment, tables, simulated.data.clients.names, tmp_path)
    found, expected = run(training, mesh)[0], run(simulated.training, simulated.mesh)[0]
    jax.tree.map(np.testing.assert_array_equal, found.parameters, expected.parameters)

    def with_frozen(messages):
        return sum(any("hidden" in name for name in message.arrays) for message in messages)

    if name == "scaffold":
        assert with_frozen(sites.received) == 0 < len(sites.received)
    else:
        assert with_frozen(sites.sent) == 4


OBJECTIVE = """
import dataclasses, jax, optax

def noisy(model, batch, context):
    noise = jax.random.normal(context.rngs.noise(), batch["inputs"].shape) / (1 + context.step)
    logits = model(batch["inputs"] + context.training * noise)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.sum(), len(losses), {"round": len(losses) * context.step}

experiment = dataclasses.replace(experiment, objective=noisy, independent_examples=True)
"""


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.usefixtures("optimized")
def test_sites_compute_an_objective_as_the_simulation_does(tables: Any, tmp_path: Path) -> None:
    (config := tmp_path / "noisy.py").write_text(tables.config.read_text() + OBJECTIVE)
    experiment = Experiment.load(config)
    simulated: Any = prepare(experiment, experiment.mesh.build(jax.devices()[:1]))
    state, metrics, evaluation = run(simulated.training, simulated.mesh)
    training, _, mesh = deploy(experiment, tables, simulated.data.clients.names, tmp_path)
    result, its_metrics, its_evaluation = run(training, mesh)
    jax.tree.map(np.testing.assert_array_equal, result.parameters, state.parameters)
    assert its_metrics == metrics and [record["round"] for record in metrics] == [0, 1, 2]
    assert its_evaluation == pytest.approx(evaluation, rel=1e-6)  # sums in another order


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize(("name", "fine_tuning_steps"), [("fedper", 0), ("ifca", 2)])
def test_a_site_keeps_the_personal_model_that_was_tested(
    name: str, fine_tuning_steps: int, tables: Any, tmp_path: Path
) -> None:
    algorithm = replace(ALGORITHMS[name], fine_tuning_steps=fine_tuning_steps)
    experiment = replace(Experiment.load(tables.config), algorithm=algorithm)
    training, sites, mesh = deploy(experiment, tables, ("east", "north", "south", "west"), tmp_path)
    state, _, _ = run(training, mesh)
    training.evaluate(state, "test")
    sums = sites.received[-1].arrays  # of the last site
    assert sums["personal/loss"] != pytest.approx(sums["server/loss"], rel=1e-3)

    test = read_site(experiment.data, tables.files[-1]).test
    rows = read_rows(test, np.arange(len(test)))
    logits = load_model(tmp_path / "federation/sites/west", personal=True)(rows)
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, rows["targets"]).sum()
    assert float(loss) == pytest.approx(sums["personal/loss"], rel=1e-5)  # float32

    site, written = tmp_path / "federation/sites/west", tmp_path / "predictions.csv"
    command = ["predict", str(site), str(tables.files[-1]), "--personal", "--to", str(written)]
    assert main(command) == 0
    predicted = np.loadtxt(written, delimiter=",", skiprows=1, usecols=2)
    tested = draw_splits(len(predicted), None, 0.1, 0.1)[2]
    np.testing.assert_allclose(predicted[tested], jax.nn.softmax(logits)[:, 1], rtol=1e-4)
    probabilities = research.load(site, personal=True).predict(tables.files[-1]).probabilities
    np.testing.assert_allclose(probabilities[:, 1], predicted, rtol=1e-4)  # 6 digits
    with pytest.raises(research.errors.UserError, match="model.safetensors: it is written at"):
        research.load(site).predict(tables.files[-1])
    assert main(["evaluate", str(site), str(tables.files[-1]), "--personal"]) == 0
    assert main(["export", str(site), "--personal", "--to", str(tmp_path / "model")]) == 0
    function = jax.export.deserialize(bytearray((tmp_path / "model/function.jax").read_bytes()))
    results = function.call(load_file(tmp_path / "model/weights.safetensors"), rows["inputs"])
    np.testing.assert_allclose(results["probabilities"][:, 1], predicted[tested], rtol=1e-4)


@pytest.mark.exhaustive
@pytest.mark.long
def test_a_site_that_leaves_a_secure_sum_has_no_part_in_it(tables: Any, tmp_path: Path) -> None:
    """The others remove its masks. So the result is that of a round without the site."""
    algorithm = replace(SECURE, clients_per_round=4)
    experiment = replace(Experiment.load(tables.config), algorithm=algorithm)
    names = ("east", "north", "south", "west")
    results = []
    for question in (1, 4):  # before its local steps, and after it has shared its secrets
        folder = tmp_path / str(question)
        folder.mkdir()
        training, _, mesh = deploy(experiment, tables, names, folder, {2: question})
        state, [metrics], _ = run(training, mesh, rounds=1)
        assert metrics["clients"] == 3 and metrics["clients_dropped"] == 1
        results.append(state.parameters)
    jax.tree.map(np.testing.assert_array_equal, *results)
    assert max(np.abs(leaf).max() for leaf in jax.tree.leaves(results[0])) > 0


def test_the_server_reports_no_padding(tables: Any, tmp_path: Path) -> None:
    """The server holds no examples, whereas a simulation of these sites pads its rounds."""
    names = ("east", "north", "south", "west")
    training, _, _ = deploy(Experiment.load(tables.config), tables, names, tmp_path)
    assert "padded" in training.batches.summary()
    assert training.summary().endswith("examples each.")
