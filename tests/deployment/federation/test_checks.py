"""Real sites get the checks of a simulation."""

from dataclasses import dataclass, replace

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

pytest.importorskip("grpc", reason="gRPC is not installed: make setup EXTRA=federate")

from research import TextConfig, TransformerConfig
from research.algorithms import FedAvgDPSGD
from research.data import Natural
from research.data.schema import Classes, Number, Schema, TableInputs
from research.deployment.federation.at_site.join import Site
from research.deployment.federation.at_site.ledger import read_sent
from research.deployment.federation.at_site.policy import Refusal
from research.errors import Diverged, RunError
from research.parallel.library.whole_steps.model_checks import report_check
from tests.deployment.federation.conftest import COLUMNS
from tests.deployment.federation.running import NAMES, Federation, experiment_of
from tests.deployment.federation.test_example_privacy import question_of
from tests.privacy.test_own_models import with_neighbor


def guarded(x):
    """Fails for all real examples, as a guard of a converted model does."""
    report_check(x == 0, "the inputs must be zeros")
    return jnp.where(x == 0, x, jnp.nan)


class Module(nnx.Module):
    def __init__(self, first, rngs):
        self.first = first
        self.head = nnx.Linear(len(COLUMNS), 2, rngs=rngs)

    def __call__(self, x):
        return self.head(self.first(x))


@dataclass(frozen=True)
class Model:
    first: str

    def build(self, specification, rngs):
        layers = {"guard": guarded, "neighbor": with_neighbor, "root": jnp.sqrt}
        return Module(layers[self.first], rngs)


def private(tables, tmp_path, model):
    inputs = TableInputs(tuple(Number(name, 0, 1) for name in COLUMNS))
    Schema(inputs, Classes("ill", ("no", "yes"))).write(tmp_path / "schema.json")
    algorithm = FedAvgDPSGD(
        partition=Natural(), clients_per_round=2, noise_multiplier=20.0, sampling_probability=1.0
    )
    experiment = replace(experiment_of(tables), model=model, algorithm=algorithm)
    return experiment.replace({"data.schema": str(tmp_path / "schema.json"), "data.scaling": "all"})


def first_question(site):
    model = site._new_model(64)
    return question_of(model._training, model.mesh)


def test_a_site_refuses_a_model_in_which_one_example_changes_the_others(tables, tmp_path):
    experiment = private(tables, tmp_path, Model("neighbor"))
    federation = Federation(tables, tmp_path / "f", experiment, NAMES[:2])
    with pytest.raises(Refusal, match="one example changes .* so ε would not hold"):
        Site(federation.folder("east"), tables.files[0])
    assert not read_sent(federation.places["east"])


@pytest.mark.exhaustive
def test_only_the_owner_learns_that_many_private_gradients_are_not_finite(tables, tmp_path, capsys):
    federation = Federation(tables, tmp_path / "f", private(tables, tmp_path, Model("root")), NAMES)
    site = Site(federation.folder("east"), tables.files[0])
    question = first_question(site)
    for step in range(2):
        arrays = {**question.arrays, "step": np.int32(step)}
        site.answer(question._replace(metadata=question.metadata | {"round": step}, arrays=arrays))
    assert "the gradients of many examples are not finite" in "".join(capsys.readouterr())


def test_a_site_refuses_held_out_text_that_it_trains_on(tables, tmp_path):
    text = "".join(np.random.default_rng(0).choice([*"abcdefgh \n"], 3000))
    file = tmp_path / "notes.txt"
    file.write_text(3 * text)
    experiment = replace(
        experiment_of(tables),
        model=TransformerConfig(layers=1, width=16, heads=2),
        data=TextConfig(source=str(file), tokenizer="byte", context=16, batch=8),
    )
    folder = Federation(tables, tmp_path / "f", experiment, NAMES[:2]).folder("east")
    with pytest.raises(Refusal, match="also occur in training.*leaked-validation"):
        Site(folder, file)
    assert not (folder.path / "schema.json").exists()
    Site(replace(folder, accept=("leaked-validation",)), file)
    assert "also occur in training" in (folder.run.path / "risks.json").read_text()


@pytest.mark.exhaustive
def test_a_site_ends_with_the_message_of_a_failed_guard(tables, tmp_path, capsys):
    experiment = replace(experiment_of(tables), model=Model("guard"))
    federation = Federation(tables, tmp_path / "f", experiment, NAMES[:2])
    site = Site(federation.folder("east"), tables.files[0])
    question = first_question(site)
    site.answer(question)  # so the server learns that the update is not finite
    assert "the inputs must be zeros" in "".join(capsys.readouterr())
    with pytest.raises(Diverged, match="round 1: the inputs must be zeros"):
        site.answer(question)


def test_an_update_that_is_not_finite_ends_the_experiment(tables, tmp_path):
    def trainer(factor):
        def train(parameters, round):
            changed = {name: factor * array for name, array in parameters.items()}
            return changed, 8, {"loss": 0.5, "accuracy": 0.5}

        return train

    federation = Federation(tables, tmp_path / "f", experiment_of(tables), NAMES[:2])
    federation.start("east", trainer=trainer(0.5), patience=1)
    federation.start("north", trainer=trainer(np.nan), patience=1)
    with pytest.raises(RunError, match="round 1: the update of north is not finite"):
        federation.serve()
    federation.wait()
    assert not (federation.places["server"] / "model.safetensors").exists()
