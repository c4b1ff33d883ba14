"""Sites that protect each example themselves: what they send, what they count, who may drop out."""

import json
import math
from dataclasses import replace

import jax
import numpy as np
import pytest

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant

from research.algorithms import FedAvgDPSGD, SecureDPSGD
from research.algorithms.federated.secure_dp_sgd import STEPS
from research.data import Natural, read_rows
from research.data.schema import Classes, Number, Schema, TableInputs
from research.deployment.federation import connection, final_model
from research.deployment.federation.at_server import sites
from research.deployment.federation.at_server.training import sent_to_sites
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.at_site.ledger import read_sent
from research.deployment.federation.at_site.policy import Policy
from research.deployment.federation.messages import SiteMessage, decode, to_arrays
from research.deployment.federation.secure_sums import Declined
from research.errors import UserError
from research.experiment import MLPConfig
from research.runs.preparation.prepare import prepare
from tests.deployment.federation.conftest import COLUMNS
from tests.deployment.federation.running import NAMES, Federation, at, experiment_of, power_cut
from tests.deployment.federation.test_equality import deploy, run

ALL = {"partition": Natural(), "clients_per_round": 4}
RATE = 0.1  # of the experiment's SGD


def private(tables, algorithm, steps=3, **changes):
    return replace(experiment_of(tables, 4, steps), algorithm=algorithm, **changes)


def with_stated_schema(experiment, folder):
    """Returns the experiment with public scales, without which a site's ε does not hold."""
    columns = tuple(Number(name, 1.0, 2.0) for name in COLUMNS)
    Schema(TableInputs(columns), Classes("ill", ("no", "yes"))).write(folder / "schema.json")
    data = replace(experiment.data, scaling="all", schema=str(folder / "schema.json"))
    return replace(experiment, data=data)


def simulated(experiment):
    return prepare(experiment, experiment.mesh.build(jax.devices()[:1]))


def question_of(training, mesh, step=0):
    with jax.set_mesh(mesh):
        state = training.programs.init()._replace(step=np.int32(step))
    metadata = {"round": step, "largest": 64, "state": -1, "oldest": -1}
    return SiteMessage("train", metadata, to_arrays(sent_to_sites(training.engine, state)))


def update_in(content):
    arrays = decode(content).arrays
    return np.concatenate([arrays[name].ravel() for name in sorted(arrays) if "updates" in name])


@pytest.mark.slow_cases("FedAvgDPSGD")
@pytest.mark.parametrize("kind", [FedAvgDPSGD, SecureDPSGD])
@pytest.mark.usefixtures("fixed_secrets")
def test_a_round_is_a_step_on_the_clipped_gradients_of_all_examples(kind, tables):
    """With q = 1 and nearly no noise, against the gradients of softmax regression in NumPy."""
    clip, steps = 1.2, {"local_steps": 1} if kind is FedAvgDPSGD else {}
    algorithm = kind(**ALL, **steps, sampling_probability=1, noise_multiplier=1e-3, clip_norm=clip)
    setup = simulated(private(tables, algorithm))
    with jax.set_mesh(setup.mesh):
        before = jax.device_get(setup.training.programs.init().parameters["output"])
    after = run(setup.training, setup.mesh, 1)[0].parameters["output"]
    rows = read_rows(setup.data.train, np.arange(len(setup.data.train)))
    inputs = np.c_[rows["inputs"], np.ones(len(rows["inputs"]))]
    weights = np.vstack([before["kernel"], before["bias"]])
    errors = np.exp(inputs @ weights)
    errors = errors / errors.sum(1, keepdims=True) - np.eye(2)[rows["targets"]]
    gradients = inputs[:, :, None] * errors[:, None, :]
    norms = np.linalg.norm(gradients, axis=(1, 2))
    assert 0.2 < np.mean(norms > clip) < 1
    wanted = weights - RATE * np.mean(gradients * np.minimum(1, clip / norms)[:, None, None], 0)
    found = np.vstack([after["kernel"], after["bias"]])
    np.testing.assert_allclose(found, wanted, atol=1e-5)  # 5 deviations of the noise


@pytest.mark.exhaustive
@pytest.mark.usefixtures("fixed_secrets")
def test_examples_are_drawn_with_their_probability_and_every_step_is_counted(tables):
    algorithm = FedAvgDPSGD(**ALL, sampling_probability=0.2, local_steps=5, noise_multiplier=4.0)
    setup = simulated(private(tables, algorithm))
    training = setup.training
    with jax.set_mesh(setup.mesh):
        state, batch = training.programs.init(), next(training.feed(0))
        secrets, names = batch.pop("privacy_key"), ("inputs", "targets")
        info = {name: leaf for name, leaf in batch.items() if name not in names}
        clients = jax.jit(training.engine.run_clients)
        keys = [training.engine.extra_inputs(step)["privacy_key"] for step in range(200)]
        examples = {name: batch[name] for name in names}
        counts = [
            clients(state, info, key, examples)[0].sums.metrics.totals.targets for key in keys
        ]
    assert len(np.unique(secrets, axis=0)) == 4
    trials = 5 * len(setup.data.train)  # independent ones, so their sum is binomial
    assert np.mean(counts) == pytest.approx(0.2 * trials, abs=5 * math.sqrt(0.16 * trials / 200))
    assert np.var(counts) == pytest.approx(0.16 * trials, rel=0.5)  # 5 standard errors

    state, accountant = run(training, setup.mesh, 3)[0], PLDAccountant()
    accountant.compose(PoissonSampledDpEvent(0.2, GaussianDpEvent(4.0)), 15)
    epsilon = training.account.observe(state)["epsilon"]
    assert 1 <= epsilon / accountant.get_epsilon(1e-5) < 1.02  # a coarser grid


def test_what_a_site_sends_has_its_noise_and_no_metric(tables, tmp_path):
    """With q = 1, two updates from the same parameters differ by their noise alone."""
    z, clip = 3.0, 0.5
    settings = {"noise_multiplier": z, "clip_norm": clip, "sampling_probability": 1}
    algorithm = FedAvgDPSGD(**ALL, **settings, local_steps=1, epsilon=2.0)
    experiment = private(tables, algorithm, 2, model=MLPConfig(widths=(512,)))
    experiment = experiment.replace(accept="simulated-privacy")  # each site uses its own scales
    training, others, mesh = deploy(experiment, tables, NAMES, tmp_path)
    site = others._sites[0]
    first, second = (question_of(training, mesh, step) for step in (0, 1))
    answers = [site.answer(question) for question in (first, second)]
    deviation = np.std(update_in(answers[0]) - update_in(answers[1])) / math.sqrt(2)
    wanted = RATE * z * clip / site.examples["train"]
    assert deviation == pytest.approx(wanted, rel=0.07)  # 5 standard errors of 3,074 numbers
    metrics = [array for name, array in decode(answers[0]).arrays.items() if "metrics" in name]
    assert metrics and not np.any(metrics)
    evaluate = second._replace(
        kind="evaluate", metadata=second.metadata | {"split": "test", "limit": 0}
    )
    assert not decode(site.answer(evaluate)).arrays
    folder = site._folder
    assert json.loads((folder.path / "evaluation.json").read_text())["loss"] > 0
    guarantee, accountant = final_model.guarantee_of_site(folder.path, 2), PLDAccountant()
    accountant.compose(GaussianDpEvent(z), 2)
    assert guarantee["epsilon"] == pytest.approx(accountant.get_epsilon(1e-5), rel=1e-3)
    assert not guarantee["holds"] and "values are scaled" in guarantee["violations"][0]

    # The same question costs nothing. Further ones get nothing, also after a restart.
    assert site.answer(second) == answers[1]
    for asked in (site, Site(folder, tables.files[0])):
        refusal = decode(asked.answer(first))
        assert not refusal.arrays and "budget is spent" in refusal.metadata["declined"]
    (folder.path / "ledger.json").unlink()
    with pytest.raises(UserError, match="nobody knows what this site has spent"):
        Site(folder, tables.files[0])
    with pytest.raises(UserError, match="ε does not hold, because values are scaled"):
        Site(others._sites[1]._folder, tables.files[1], policy=Policy(max_epsilon=5))


@pytest.mark.slow_cases("FedAvgDPSGD")
@pytest.mark.parametrize("kind", [FedAvgDPSGD, SecureDPSGD])
def test_one_row_of_a_file_moves_what_a_site_computes_by_one_clipping_norm(kind, tables, tmp_path):
    """With a stated schema, and the same noise. The row is an outlier, and comes first."""
    steps = {"local_steps": 1} if kind is FedAvgDPSGD else {}
    settings = {"sampling_probability": 1, "noise_multiplier": 1.0, "epsilon": 50, "seed": 1}
    experiment = with_stated_schema(private(tables, kind(**ALL, **steps, **settings)), tmp_path)
    experiment = experiment.replace(accept="simulated-privacy")
    training, others, mesh = deploy(experiment, tables, NAMES, tmp_path)
    header, rows = tables.files[0].read_text().split("\n", 1)
    (tmp_path / "more.csv").write_text(f"{header}\n1e6,-3e6,2e6,yes\n{rows}")
    sums, counts, question = [], [], question_of(training, mesh)
    for file in (tables.files[0], tmp_path / "more.csv"):
        site = Site(others._sites[0]._folder, file)
        assert not site._data.violations
        answer = site.answer(question)
        counts.append(site.examples["train"])
        if kind is FedAvgDPSGD:
            sums.append(update_in(answer) * counts[-1] / RATE)
        else:
            sums.append(site._secure._kept[1].view(np.int32) / STEPS)
    assert counts[1] == counts[0] + 1
    assert np.linalg.norm(sums[1] - sums[0]) == pytest.approx(1, abs=1e-3)  # float32, and the grid


def test_the_fewest_sites_of_a_sum_have_all_the_noise(tables, tmp_path):
    z, size = 3.0, 3074
    settings = {"noise_multiplier": z, "sampling_probability": 1, "epsilon": 50}
    algorithm = SecureDPSGD(**ALL, **settings, min_survivors=3, colluding=1)
    experiment = private(tables, algorithm, model=MLPConfig(widths=(512,)))
    experiment = with_stated_schema(experiment, tmp_path)
    training, others, mesh = deploy(experiment, tables, NAMES, tmp_path)
    sums = []
    for step in (0, 1):
        for site in others._sites[:3]:
            site.answer(question_of(training, mesh, step))
        total, members = training._secure.add_up(step, [0, 1, 2], size, 3, 1)
        assert members == [0, 1, 2]
        sums.append(total.view(np.int32).astype(float))
        # An update enters one sum only, even with the same sites.
        assert training._secure.add_up(step, [0, 1, 2], size, 3, 1)[1] == []
    of_one_site = np.var(sums[0] - sums[1]) / 2 / 3
    assert math.sqrt(2 * of_one_site) == pytest.approx(z * STEPS, rel=0.07)  # without the third

    site = others._sites[3]
    site.answer(question_of(training, mesh))
    metadata = {"round": 0, "size": size, "nonce": "00" * 16, "created": 2**31, "stage": 0}
    metadata |= {"members": [*NAMES], "threshold": 3, "minimum": 3}
    site._secure.min_sites = 4  # as with --algorithm.min-survivors 4
    with pytest.raises(Declined, match="fewer than 4 sites"):
        site._secure.answer(SiteMessage("sum", metadata, {}))


@pytest.mark.exhaustive
def test_a_federation_with_shared_noise_survives_dropouts(tables, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(connection, "PAUSES", (0.1,))
    for module in (sites, final_model):
        monkeypatch.setattr(module, "RETURN_SECONDS", 1.0)
    algorithm = SecureDPSGD(**ALL, noise_multiplier=2.0)
    experiment = with_stated_schema(private(tables, algorithm), tmp_path)
    federation = Federation(tables, tmp_path / "f", experiment, NAMES)

    def leave_within_the_second_sum(question):
        if (
            question.kind == "sum"
            and question.metadata["round"] == 1
            and question.metadata["stage"] == 2
        ):
            power_cut()

    def west_returns():
        federation.wait("west")
        federation.start("west")

    federation.start("east", at("train", 2, west_returns))
    federation.start("north")
    federation.start("south", leave_within_the_second_sum)
    federation.start("west", at("train", 1, power_cut))
    federation.serve(absent_seconds=5)
    federation.wait()
    assert federation.rounds == [[*NAMES], [], ["east", "north", "west"]]
    capsys.readouterr()
    federation.check_one_model("east", "north", "west")
    said = capsys.readouterr().out
    assert said.count("own ledger, 3 steps have spent") == 2
    assert said.count("own ledger, 2 steps have spent") == 1
    spent = [line["epsilon"] for line in read_sent(federation.places["east"]) if "epsilon" in line]
    assert len(spent) == 3 and spent == sorted(spent)


@pytest.mark.slow_cases("algorithm2-budget of the sites ends after")
@pytest.mark.parametrize(
    ("algorithm", "reason"),
    [
        (SecureDPSGD(**ALL, min_survivors=2), "min-survivors must be 3 to 4"),
        (SecureDPSGD(**ALL, colluding=2), "min-survivors must be 4 to 4"),
        (FedAvgDPSGD(**ALL, noise_multiplier=2.0, epsilon=0.8), "budget of the sites ends after"),
    ],
)
def test_prepare_refuses(algorithm, reason, tables, tmp_path):
    with pytest.raises(UserError, match=reason):
        Federation(tables, tmp_path / "f", private(tables, algorithm), NAMES)
