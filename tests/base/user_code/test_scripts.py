"""Loading a run repeats only the definitions of its script, and notices edits in a notebook."""

import os
import subprocess
import sys
import textwrap
import types
from dataclasses import replace

import jax
import pytest

from research.base.user_code.copies import importable
from research.base.user_code.modules import find, load_file, stop_saved_script
from research.base.user_code.source import (
    check_digests,
    read_source,
    source_of,
    write_digests,
    write_source,
)
from research.errors import UserError

HEAD = """
import argparse, os, random, sys
import numpy as np
from helper_of_test import train, effect
"""


@pytest.fixture
def again(tmp_path, monkeypatch):
    """Runs a script that calls `train(function)`. Returns for each call what the function gave
    then, and what its copy gives. No `effect()` of the script may happen again."""
    calls, effects = [], []

    def train(function):
        stop_saved_script()
        calls.append((function.__name__, function(), source_of(function)))
        return len(calls)

    helper = types.ModuleType("helper_of_test")
    helper.train, helper.effect = train, lambda *values: effects.append(values)
    monkeypatch.setitem(sys.modules, helper.__name__, helper)

    def run(text, has_record=True):
        (tmp_path / "study.py").write_text(HEAD + textwrap.dedent(text))
        load_file(tmp_path / "study.py")
        monkeypatch.setattr(sys, "argv", ["research", "evaluate", "run"])
        effects.clear()
        results = []
        for number, (name, value, files) in enumerate(calls):
            folder = tmp_path / f"source-{number}"
            write_source([f if has_record else replace(f, script=None) for f in files], folder)
            for is_loaded in (False, True):  # in another process, and in the script's own
                with monkeypatch.context() as patch:
                    if not is_loaded:
                        patch.delitem(sys.modules, "study")
                    with importable(read_source(folder), folder):
                        found = find(f"study:{name}")()
                results += [] if is_loaded else [(value, found)]
                assert found in results[-1]
        assert effects == []
        return results

    yield run
    sys.modules.pop("study", None)


SCRIPTS = {
    "effects around the run": """
        out = "runs/first"
        effect("delete", out)
        TABLE = np.arange(3)
        effect(TABLE.sum())
        def model(): return TABLE.tolist()
        folder = train(model)
        effect(folder)
        TABLE = None
    """,
    "a definition and a constant that change": """
        WIDTH = 4
        TABLE = np.arange(WIDTH)
        def model(): return WIDTH, len(TABLE)
        train(model)
        WIDTH = 8
        def model(): return -WIDTH, len(TABLE)
        train(model)
    """,
    "loops": """
        SETTINGS = {}
        def model(): return width, SETTINGS["activation"]
        for width in (4, 8):
            for activation in ("relu", "tanh"):
                SETTINGS["activation"] = activation
                effect(train(model))
    """,
    "a function that trains": """
        def model(): return SCALE
        def main():
            global SCALE
            effect()
            SCALE = 3
            train(model)
        main()
    """,
    "definitions below the guard": """
        if __name__:
            try:
                with open(__file__) as file:
                    effect()
                    def model(): return 1
                    train(model)
            finally:
                effect()
    """,
    "tables that are filled": """
        LAYERS, TABLE = [], np.zeros(3)
        def add(layer): LAYERS.append(layer)
        def fill(array): array[0] = 7
        add(abs)
        LAYERS.append(round)
        fill(TABLE)
        for index in range(1, 3):
            effect(index)
            TABLE[index] = index
            if index == 1:
                break
        def model(): return [f(-1.5) for f in LAYERS], TABLE.tolist()
        train(model)
    """,
    "random tables": """
        np.random.seed(0)
        rng = np.random.default_rng(1)
        x, y = np.random.normal(size=3), rng.normal(size=3)
        z = rng.normal(size=3)
        TABLE = np.random.normal(size=2) + rng.normal(size=2)
        def model(): return TABLE.tolist()
        train(model)
    """,
    "options": """
        parser = argparse.ArgumentParser()
        parser.add_argument("--width", type=int, required=True)
        options = parser.parse_args()
        def model(): return options.width
        train(model)
    """,
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_copy_of_a_script_defines_what_the_run_had(again, name, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["study.py", "--width", "5"])
    results = again(SCRIPTS[name])
    assert results
    assert [found for _, found in results] == [expected for expected, _ in results]


def test_a_script_in_a_run_of_an_earlier_version_does_not_train_again(again):
    assert again("def model(): return 1\neffect(train(model))", has_record=False) == [(1, 1)]


def test_texts_from_the_environment_are_not_stored(again, tmp_path, monkeypatch):
    monkeypatch.setenv("TOKEN_OF_TEST", "very secret")
    script = "TOKEN = os.environ['TOKEN_OF_TEST']\ndef model(): return len(TOKEN)\ntrain(model)"
    assert again(script) == [(11, 11)]
    assert "secret" not in (tmp_path / "source-0" / "scripts.json").read_text()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("def model(): return f(1)\nfor f in (abs, str):\n  train(model)", "sets `f` in the loop"),
        (
            "def a(): return 1\nrun = np.array(train(a))\ndef b(): return run\ntrain(b)",
            "would train again",
        ),
    ],
)
def test_definitions_that_cannot_be_repeated_are_refused(again, text, message):
    with pytest.raises(UserError, match=message):
        again(text)


STUDY = """
import shutil
from dataclasses import dataclass
import numpy as np
from flax import nnx
from research import ArraysConfig, Experiment, RunConfig, evaluate, resume, train

shutil.rmtree("run", ignore_errors=True)

@dataclass(frozen=True)
class Own:
    def build(self, specification, rngs):
        return nnx.Linear(4, 2, rngs=rngs)

data = ArraysConfig(train=(np.ones((100, 4)), np.arange(100) % 2))
run = RunConfig("run", steps=2, tensorboard=False)
print("loss", evaluate(resume(train(Experiment(model=Own(), data=data, run=run))))["loss"])
"""


@pytest.mark.exhaustive
def test_a_script_that_trains_and_evaluates_trains_once(tmp_path, research):
    (tmp_path / "study.py").write_text(STUDY)
    command = [sys.executable, "study.py"]
    output = subprocess.check_output(command, cwd=tmp_path, env=research.environment, text=True)
    assert output.count("step 2/2") == output.count("\nloss") == 1
    assert {"run", "study.py"} == {*os.listdir(tmp_path)}


# Notebooks ----------------------------------------------------------------------------------------

CELL = """
from dataclasses import dataclass
import flax.linen as nn
import numpy as np
from flax import nnx

SLOPE, ACTIVATION, TABLE, SETTINGS, unrelated = 0.1, nnx.relu, np.arange(3), {"gain": 1}, 1

@nnx.jit
def helper(x):
    return [SLOPE * each for each in x]

class Inner(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(2)(x) + 1

class Net(nnx.Module):
    def __call__(self, x):
        return Inner, ACTIVATION(helper(x)) * SETTINGS["gain"] + TABLE

@dataclass(frozen=True)
class Own:
    width: int = 4
    def build(self, specification, rngs):
        return Net()
"""


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("0.1", "0.2", "SLOPE"),
        ("nnx.relu", "nnx.tanh", "ACTIVATION"),
        ("arange(3)", "ones(3)", "TABLE"),
        ('"gain": 1', '"gain": 2', "SETTINGS"),
        ("SLOPE * each", "SLOPE + each", "helper"),
        ("(x) + 1", "(x) + 2", "Inner"),
        ("+ TABLE", "- TABLE", "Net"),
        ("return Net()", "return Inner()", "Own"),
        ("}, 1", "}, 2", None),
        ("width: int = 4", "# a comment\n    width: int = 8", None),
    ],
)
def test_an_edit_of_a_cell_is_refused_if_the_run_uses_it(tmp_path, monkeypatch, old, new, name):
    notebook = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec(CELL, vars(notebook))
    write_digests([notebook.Own], tmp_path)
    jax.eval_shape(notebook.Inner().init, jax.random.key(0), jax.ShapeDtypeStruct((1, 2), "f"))
    notebook.Net()
    check_digests([notebook.Own], tmp_path)  # using a class does not change it
    assert old in CELL
    exec(CELL.replace(old, new), vars(notebook))
    if name is None:
        check_digests([notebook.Own], tmp_path)
    else:
        with pytest.raises(UserError, match=f"^`{name}` changed in this notebook"):
            check_digests([notebook.Own], tmp_path)
