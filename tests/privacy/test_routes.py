"""Weights pass along every pair of routes, and ε and its verdict stay true.

A route takes a run and an experiment, and returns the run that trains on from it.
"""

import itertools
import json
import os
import shutil
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

import research
from research import Stepper
from research.algorithms import DPSGD, DeepEnsemble, FedAvg, FedAvgDPSGD
from research.data import PATE, Natural, SoftLabels
from research.deployment.federation.final_model import guarantee_of_site
from research.privacy.accounting import PRIVATE_PARENT, SEEN_BY_PARENT, is_unproven
from research.run_folder.storage.folder import RunFolder, complete_steps
from tests.deployment.federation.running import NAMES, Federation

NOISE, BATCH = 2.0, 16
PRIVATE = DPSGD(noise_multiplier=NOISE)
SIMULATED = ("simulated-privacy",)
UNKNOWN = "stands for every reason about a thing of unknown origin"


@pytest.fixture(scope="module", autouse=True)
def tables(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("routes"))
        for seed, name in enumerate(("secret", "public", "other")):
            values = np.random.default_rng(seed).normal(size=200).tolist()
            Path(f"{name}.csv").write_text(
                "x,ill\n" + "".join(f"{x},{'ny'[x > 0]}\n" for x in values)
            )
        inputs = {
            "kind": "table",
            "columns": [{"kind": "number", "name": "x", "mean": 0, "deviation": 1}],
        }
        targets = {"kind": "classes", "column": "ill", "names": ["n", "y"]}
        Path("schema.json").write_text(json.dumps({"inputs": inputs, "targets": targets}))
        yield
    passed_on.cache_clear()


def on(table, algorithm=None):
    """Returns an experiment with a new copy of a table, which only its content gives away."""
    copy = shutil.copy(f"{table}.csv", new_path().with_suffix(".csv"))
    experiment = research.Experiment(
        model=research.LinearConfig(),
        data=research.CSVConfig(str(copy), schema="schema.json", batch=BATCH),
        optimizer=research.SGD(learning_rate=0.1, schedule="constant", clip=None),
        mesh=research.MeshConfig(data=1),
        run=research.RunConfig(steps=1, tensorboard=False, directory=str(new_path())),
    )
    return experiment.replace(algorithm=algorithm) if algorithm else experiment


def new_path():
    return Path(tempfile.mkdtemp(dir=os.getcwd()), "new")


def next_step(run):
    return complete_steps(RunFolder(run).checkpoints)[-1] + 1


def resume(run, experiment):
    return research.resume(shutil.copytree(run, new_path()), steps=next_step(run))


def branch(run, experiment):
    def changed(saved):
        settings = {"algorithm": experiment.algorithm, "distillation": None}
        stated = experiment.run
        declared = saved.replace(public_weights=stated.public_weights, accept=stated.accept)
        return replace(declared, data=experiment.data, **settings)

    return research.branch(run, changed, steps=next_step(run))


def weights(run, experiment):
    return research.train(experiment, initialize_from=os.fspath(run))


def stepper(run, experiment):
    (by_hand := Stepper(experiment, initialize_from=os.fspath(run))).step()
    return by_hand.save()


def continued_stepper(run, experiment):
    return Stepper(run).save()


def export(run, experiment):
    return weights(research.export(run, new_path()), experiment)


def file(run, experiment):
    [stored] = research.export(run, new_path()).glob("*.safetensors")
    return weights(shutil.copy(stored, new_path().parent), experiment)


def soft_labels(run, experiment):
    return research.train(experiment, distillation=SoftLabels(os.fspath(run)))


def votes(run, experiment):
    members = DeepEnsemble(members=2, member_data="disjoint")
    teacher = weights(run, experiment.replace(algorithm=members))
    student = replace(on("other"), data=experiment.data).replace(accept=experiment.run.accept)
    return research.train(student, distillation=PATE(os.fspath(teacher), 40.0))


def federation(run, experiment):
    """Returns the folder of a site if it is private, and else the run of the server."""
    clients = {"partition": Natural(), "clients_per_round": 2}
    noisy = FedAvgDPSGD(**clients, noise_multiplier=NOISE, sampling_probability=0.5, local_steps=1)
    algorithm = noisy if experiment.algorithm == PRIVATE else FedAvg(**clients)
    experiment = experiment.replace(
        algorithm=algorithm, initialize_from=os.fspath(run), directory=None
    )
    files = SimpleNamespace(files=[Path(experiment.data.path)] * len(NAMES))
    members = Federation(files, new_path(), experiment, NAMES[:2])
    for name in NAMES[:2]:
        members.start(name)
    members.serve(60)
    members.wait()
    return members.places[NAMES[0]] if algorithm is noisy else members.places["server"] / "run"


@cache
def passed_on(table, route=None, algorithm=None):
    """Returns a run whose first weights saw a `table`. Only private runs see it again."""
    if route is None:
        return research.train(on(table, algorithm))
    experiment = on(table if algorithm else "other", algorithm).replace(accept=SIMULATED)
    return route(passed_on(table, None, algorithm), experiment)


def check(run, route, steps, violations):
    """Checks the guarantee of a run that has come by a `route`, after so many noisy `steps`."""
    if route is federation:
        found = guarantee_of_site(run, 1)
        event = PoissonSampledDpEvent(0.5, GaussianDpEvent(NOISE))
    else:
        found = json.loads((research.export(run, new_path()) / "guarantee.json").read_text())
        examples = RunFolder(run).read("data")["examples"]["train"]
        if route is votes:
            event, steps = GaussianDpEvent(40 / 2**0.5), examples
        else:
            event = PoissonSampledDpEvent(BATCH / examples, GaussianDpEvent(NOISE))
        assert ("privacy_warning" in research.run_table(run)) == bool(violations)
    expected = pld.PLDAccountant().compose(event, steps).get_epsilon(found["delta"])
    assert found["epsilon"] == pytest.approx(expected, abs=0.005)  # the grid
    reasons = {UNKNOWN if is_unproven(reason) else reason for reason in found["violations"]}
    assert (found["holds"], reasons) == (not violations, violations)


def pairs(firsts, seconds, in_ci):
    return [
        pytest.param(*pair, marks=() if pair in in_ci else pytest.mark.exhaustive)
        for pair in itertools.product(firsts, seconds)
    ]


BETWEEN_RUNS = [branch, weights, stepper, export, file]
INTO_PRIVACY = [*BETWEEN_RUNS, votes, federation]
"""The other routes cannot begin a private run."""
ALL = [*INTO_PRIVACY, resume, continued_stepper, soft_labels]
WITHOUT_ORIGIN = {file, federation}


@pytest.mark.slow_cases("soft_labels-stepper")
@pytest.mark.parametrize(
    ("first", "second"), pairs(ALL, INTO_PRIVACY, [(export, branch), (soft_labels, stepper)])
)
def test_no_route_hides_training_without_noise(first, second):
    is_unknown = bool(WITHOUT_ORIGIN & {first, second})
    for table in ("secret",) if is_unknown or first is votes else ("secret", "public"):
        # A declaration excuses the other tables, and never the secret one.
        expected = {SEEN_BY_PARENT} if table == "secret" else set()
        expected = {UNKNOWN} if is_unknown else expected
        if first is votes and not is_unknown:  # a private export names no data
            expected = {PRIVATE_PARENT} if second is export else {PRIVATE_PARENT, SEEN_BY_PARENT}
        accept = SIMULATED if expected else ()
        private = on("secret", PRIVATE).replace(public_weights=not is_unknown, accept=accept)
        run = second(passed_on(table, first), private)
        check(run, second, 1, expected)


@pytest.mark.slow_cases("stepper-resume")
@pytest.mark.parametrize(
    ("first", "second"),
    pairs([resume, *BETWEEN_RUNS], [resume, *INTO_PRIVACY], [(resume, branch), (stepper, resume)]),
)
def test_earlier_private_steps_are_counted_or_named(first, second):
    steps, expected = 1, set()
    for route in (first, second):
        if route in (resume, branch):
            steps += 1
        elif route in WITHOUT_ORIGIN:
            steps, expected = 1, {UNKNOWN}
        else:
            steps, expected = 1, expected | {PRIVATE_PARENT}
    private = on("secret", PRIVATE).replace(accept=SIMULATED if expected else ())
    check(second(passed_on("secret", first, PRIVATE), private), second, steps, expected)
