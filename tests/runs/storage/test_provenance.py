"""A run's identity has its settings, the code that really ran, and its data."""

import importlib
import json
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from research import ArraysConfig, Experiment, LinearConfig, RunConfig
from research.algorithms import DPSGD
from research.base.user_code.source import code_digest, source_of
from research.errors import UserError
from research.run_folder.storage.environment import record_repository
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.prepare import prepare
from research.runs.preparation.saved_experiment import (
    identity_of_experiment,
    save_experiment,
    saved_experiment,
)
from research.runs.storage.provenance import identity_of_run

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
DATA = ArraysConfig(train=(X, (X[:, 0] > 0).astype(np.int32)), batch=8, classes=2)

HELPER = "SCALE = 2\n\ndef scaled(x):\n    return SCALE * x\n"
CONFIG = """
from dataclasses import dataclass
from flax import nnx
from research import *
from scaling import scaled

def watch(record):
    print(record)

@dataclass(frozen=True)
class Own:
    def build(self, specification, rngs):
        return nnx.Sequential(scaled, nnx.Linear(4, 2, rngs=rngs))

experiment = Experiment(model=Own(), callbacks=(watch,), run=RunConfig(seed=0))
"""


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Writes a config and its helper, and returns the experiment of a new import."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def forget():
        for name in ("scaling", "own_config"):
            sys.modules.pop(name, None)

    def run(config=CONFIG, helper=HELPER):
        forget()
        (tmp_path / "own_config.py").write_text(config)
        (tmp_path / "scaling.py").write_text(helper)
        importlib.invalidate_caches()
        return replace(importlib.import_module("own_config").experiment, data=DATA)

    yield run
    forget()


def stored(experiment, path):
    folder, setup = RunFolder(path), prepare(experiment)
    folder.create()
    for name, content in setup.data.files().items():
        folder.write(name, content)
    save_experiment(setup.experiment, folder, experiment)
    return folder


def test_only_code_that_the_parts_need_changes_the_identity(imported):
    first = identity_of_experiment(imported())

    def differences(*texts):
        return identity_of_experiment(imported(*texts)).differences(first)

    assert differences(CONFIG.replace("print(record)", "pass") + "# a comment") == []
    assert differences(CONFIG.replace("seed=0", "seed=1")) == ["run.seed"]
    assert differences(CONFIG.replace("(4, 2,", "(4, 2, use_bias=False,")) == ["code"]
    assert differences(CONFIG, HELPER.replace("2", "3")) == ["code"]


def test_a_stored_run_has_the_identity_of_its_experiment(imported, tmp_path):
    experiment = imported()
    expected, folder = identity_of_experiment(experiment), stored(experiment, tmp_path / "run")
    assert expected.code and expected.data
    assert identity_of_run(folder.path, as_given=True) == expected
    assert identity_of_experiment(saved_experiment(folder)).code == expected.code
    (folder.path / "identity.json").unlink()  # as in a run of an earlier version
    assert identity_of_run(folder.path).code == expected.code


def test_seeds_form_a_group_also_if_they_change_the_data(tmp_path):
    def identity(name, seed, data=DATA):
        algorithm, run = DPSGD(noise_multiplier=1.0, canaries=2), RunConfig(seed=seed)
        experiment = Experiment(LinearConfig(), data, algorithm=algorithm, run=run)
        return identity_of_run(stored(experiment, tmp_path / name).path)

    first, second = identity("a", 0), identity("b", 1)
    assert first.group == second.group and first.digest != second.digest
    assert identity("c", 1, replace(DATA, train=(-X, DATA.train.value[1]))).group != first.group


def test_a_run_keeps_the_imported_text_of_an_edited_file(imported, tmp_path):
    experiment = imported()
    (tmp_path / "scaling.py").write_text(HELPER.replace("2", "3"))
    (tmp_path / "own_config.py").unlink()
    assert [file.content.decode() for file in source_of(experiment)] == [CONFIG, HELPER]


def test_a_class_from_before_a_reload_is_refused(imported, tmp_path):
    experiment = imported()
    (tmp_path / "own_config.py").write_text(CONFIG.replace("(4, 2,", "(4, 3,"))
    importlib.reload(sys.modules["own_config"])
    with pytest.raises(UserError, match=r"own_config\.py has changed since this program imported"):
        source_of(experiment)


def test_the_variables_of_a_closure_count():
    def loss_with(weight):
        return lambda outputs, batch: weight * outputs

    assert code_digest(loss_with(1)) == code_digest(loss_with(1)) != code_digest(loss_with(2))


NOTEBOOK = r"""
import json, os, pathlib, time
from IPython.core.interactiveshell import InteractiveShell
shell, found, file = InteractiveShell.instance(), [], pathlib.Path("helper.py")

def cell(text):
    shell.run_cell(text).raise_error()

def edit(text, seconds):
    file.write_text("import math\n\nclass Layer:\n    def apply(self, x):\n        return " + text)
    os.utime(file, (time.time() + seconds,) * 2)

def record():
    cell("digest, files = code_digest(loss), source_of(Layer)")
    found.append([shell.user_ns["digest"], shell.user_ns["files"][0].content.decode()[-6:]])

edit("math.sin(x)", 0)
cell("from research.base.user_code.source import code_digest, source_of\nfrom helper import Layer")
cell("def loss(x): return Layer().apply(x)"); record()
cell("\ndef loss(x): return Layer().apply(x)"); record()
cell("def loss(x): return -Layer().apply(x)"); record()
cell("%load_ext autoreload\n%autoreload 2")
edit("math.cos(x)", 5); record()
pathlib.Path("found.json").write_text(json.dumps(found))
"""


def test_the_code_of_a_notebook_has_its_cells_and_its_reloaded_files(tmp_path):
    subprocess.run([sys.executable, "-c", NOTEBOOK], cwd=tmp_path, check=True)
    digests, texts = zip(*json.loads((tmp_path / "found.json").read_text()), strict=True)
    assert digests[0] == digests[1] and len(set(digests)) == 3
    assert texts == ("sin(x)",) * 3 + ("cos(x)",)


def test_a_run_has_the_commit_and_the_uncommitted_code_of_its_repository(tmp_path, monkeypatch):
    def git(*words):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *words]
        return subprocess.run(
            command, cwd=tmp_path, check=True, capture_output=True, text=True
        ).stdout

    git("init")
    for text in ("before\n", "after\n"):
        (tmp_path / "model.py").write_text(f"# {text}")
        (tmp_path / "patients.csv").write_text(f"secret {text}")
        (tmp_path / "launch.sh").write_text(f"secret {text}")
        (tmp_path / "login.py").write_text(f"API_KEY = 'key-{text.strip()}'\n")
        if text == "before\n":
            git("add", "."), git("commit", "-m", "Begin")
    for name in ("model", "login"):
        module = SimpleNamespace(__file__=str(tmp_path / f"{name}.py"))
        monkeypatch.setitem(sys.modules, name, module)
    (folder := RunFolder(tmp_path / "run")).create()
    recorded = record_repository(folder, [tmp_path / "missing", folder.path])
    assert recorded["commit"] == git("rev-parse", "HEAD").strip()
    assert recorded["changed"] == ["launch.sh", "login.py", "model.py", "patients.csv"]
    git("checkout", ".")
    git("apply", "--include=model.py", "run/uncommitted.patch")
    assert (tmp_path / "model.py").read_text() == "# after\n"
    patch = (folder.path / "uncommitted.patch").read_text()
    assert "login.py" in patch and "secret after" not in patch and "key-" not in patch
