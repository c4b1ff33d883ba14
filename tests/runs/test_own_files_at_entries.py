"""A user's own files work with every entry point."""

import subprocess
import sys
from contextlib import nullcontext

import jax
import numpy as np
import pytest
from safetensors.numpy import load_file as load_weights

import research
from research.base.private_folders import Trust
from research.base.user_code.modules import load_file
from research.errors import UserError
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.outcomes import Outcome
from research.runs.preparation.saved_experiment import SentExperiment
from research.runs.storage.trust import check_trust
from research.tools.cli.main import main
from tests.laws.entries import EXPERIMENT, X, by_hand, with_ray

OWN = """
import dataclasses, jax
from flax import nnx
import own_sizes

class Keyed(nnx.Linear):
    def __init__(self, rngs):
        super().__init__(own_sizes.INPUTS, 2, rngs=rngs)
        self.key = nnx.Variable(jax.random.key(7))

@dataclasses.dataclass(frozen=True)
class Model:
    def build(self, specification, rngs):
        return Keyed(rngs)

class Shifted(Keyed):
    def __call__(self, x):
        return super().__call__(x) + jax.random.normal(self.key[...], (2,))

@dataclasses.dataclass(frozen=True)
class Seeded:
    key: int = 7

    def build(self, specification, rngs):
        module = Shifted(rngs)
        module.key = nnx.Variable(jax.random.key(self.key))
        return module

@dataclasses.dataclass(frozen=True)
class Plain:
    def build(self, specification, rngs):
        return nnx.Linear(own_sizes.INPUTS, 2, rngs=rngs)

def enough(record):
    return record["step"] == 2

def seven(module, context):
    return {"seven": 7.0}
"""


@pytest.fixture
def own(tmp_path):
    (tmp_path / "own_sizes.py").write_text("INPUTS = 4")
    (tmp_path / "own_keyed.py").write_text(OWN)
    return load_file(tmp_path / "own_keyed.py")


@pytest.mark.exhaustive
def test_a_stepper_restores_a_key_and_keeps_imported_modules(own, tmp_path):
    first = by_hand(
        EXPERIMENT, model=own.Model(), algorithm="synchronous", directory=tmp_path / "a"
    )
    second = research.Stepper(first).save(tmp_path / "b")
    assert (second / "source/own_sizes.py").exists()
    assert second.module.key[...] == own.jax.random.key(7)


def test_the_server_of_ray_calls_the_functions_of_the_user(own, tmp_path):
    parts = {"callbacks": [own.enough], "on_evaluation": own.seven, "evaluate_every": 1}
    run = with_ray(EXPERIMENT, directory=tmp_path / "run", steps=9, **parts)
    assert Outcome.read(run) == Outcome("ended", 3, 9)
    assert research.load(run).metrics["validation_seven"].tolist() == [7] * 3


def test_trust_reaches_every_command_and_the_runs_that_it_names(own, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    plain = EXPERIMENT.replace(algorithm="synchronous")
    research.train(plain, directory="plain")
    research.train(plain, model=own.Plain(), directory="shared")
    teacher = "--distillation soft-labels --distillation.teacher shared"
    student = f"train plain/config.json --mesh.data -1 {teacher}"
    np.save("inputs.npy", X)
    for command in (
        *("data shared", "evaluate shared", "predict shared inputs.npy", "export shared --to out"),
        *("branch shared --run.steps 3 --optimizer adam", "resume shared --run.steps 3", student),
        "train shared/config.json --mesh.data -1 --run.initialize-from shared",
    ):
        (tmp_path / "shared").chmod(0o777)
        with pytest.raises(SystemExit):
            main(command.split())
        assert "add --trust" in capfd.readouterr().err, command
        assert main([*command.split(), "--trust"]) == 0, command
        assert "--trust" not in "".join(capfd.readouterr()), command


def test_trust_covers_a_run_that_the_config_loads(own, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    research.train(EXPERIMENT, algorithm="synchronous", model=own.Plain(), directory="shared")
    (tmp_path / "shared").chmod(0o777)
    (tmp_path / "loads.py").write_text(
        "import research as r\n"
        "steps = r.load('shared').model.step\n"
        "experiment = r.Experiment(model=r.LinearConfig(), data=r.TableConfig('breast_cancer'))\n"
    )
    with pytest.raises(SystemExit):
        main(["train", "loads.py"])
    assert "add --trust" in capfd.readouterr().err
    assert main(["train", "loads.py", "--run.steps", "1", "--trust"]) == 0
    with pytest.raises(UserError, match="add --trust"):  # it ends with the command
        _ = research.load("shared").model


@pytest.mark.parametrize("is_given", [False, True])
def test_the_processes_of_ray_have_the_trust_of_their_command(is_given, tmp_path, monkeypatch):
    (folder := RunFolder(tmp_path)).write("config", {})
    tmp_path.chmod(0o777)
    monkeypatch.setattr(Trust, "is_given", is_given)
    sent = SentExperiment(EXPERIMENT, folder)
    Trust.is_given = False  # as in a new process
    sent.load()
    with nullcontext() if is_given else pytest.raises(UserError, match="add --trust"):
        check_trust(folder)


@pytest.mark.exhaustive
def test_a_random_key_is_exported_and_handed_on(own, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    experiment = EXPERIMENT.replace(algorithm="synchronous", model=own.Seeded(7))
    run = research.train(experiment)
    folder = research.export(run, "out")
    weights = load_weights(folder / "weights.safetensors")
    function = jax.export.deserialize(bytearray((folder / "function.jax").read_bytes()))
    logits = X @ weights["kernel"] + weights["bias"] + jax.random.normal(jax.random.key(7), (2,))
    found = function.call(weights, X.astype("f4"))["probabilities"]
    np.testing.assert_allclose(found, jax.nn.softmax(logits), atol=1e-6)  # float32
    other = experiment.replace(model=own.Seeded(8), mesh={"data": 2})
    children = [research.Stepper(other, initialize_from=str(start)) for start in (folder, run)]
    children.append(research.branch(run, steps=3, optimizer="lion", mesh={"data": 2}))
    for child in children:
        assert jax.random.key_data(child.module.key[...]).tolist() == [0, 7]


@pytest.mark.exhaustive
def test_a_script_with_a_stepper_closes_its_stream_before_python_ends():
    script = """
import sys, numpy as np, research

def examples():
    is_finalizing, write = sys.is_finalizing, sys.stderr.write
    try:
        while True:
            yield np.ones(2), 0
    finally:
        write("closed too late" * is_finalizing())

data = research.ArraysConfig(examples, validation=(np.eye(2), np.arange(2)), classes=2, batch=8)
stepper = research.Stepper(research.Experiment(model=research.LinearConfig(), data=data))
stepper.next_batch()
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert "Traceback" not in ended.stderr and "too late" not in ended.stderr
