"""`open_run` needs neither the trainer nor its libraries."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from research.base.paths import PACKAGE
from research.run_folder.pages.html_page import content_of

ABSENT = "flax optax grain cryptography matplotlib pandas pyarrow PIL transformers tyro"

PROGRAM = f"""
import json, signal, sys
sys.modules.update(dict.fromkeys({ABSENT.split()}))
import jax.numpy as jnp, research
from research.run_folder.storage.logs import metrics

metrics.LARGE_BYTES = 0  # Arrow would read such a log
for _ in range(2):
    try:
        with research.open_run("runs/light", steps=4) as run:
            state = run.restore_or(lambda: {{"count": jnp.zeros(())}})
            for number in run:
                if number == 1:
                    signal.raise_signal(signal.SIGTERM)
                state = {{"count": state["count"] + 1}}
                run.record(state, loss=1.0)
    except research.errors.Preempted:
        stopped_at = run.step
ours = [module for name, module in sys.modules.items() if name.partition(".")[0] == "research"]
files = sorted({{module.__file__ for module in ours}})
try:
    research.load
except ModuleNotFoundError as error:
    refusal = str(error)
results = dict(count=int(state["count"]), stopped_at=stopped_at, files=files, refusal=refusal)
print(json.dumps(results))
"""


@pytest.fixture(scope="module")
def light(tmp_path_factory):
    folder = tmp_path_factory.mktemp("light")
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(PACKAGE.parent)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1]) | {"runs": folder / "runs"}


def test_a_loop_stops_resumes_and_writes_its_pages_without_flax(light):
    assert light["stopped_at"] < light["count"] == 4
    [entry] = content_of(light["runs"] / "index.html")["runs"]
    assert entry["state"] == content_of(light["runs"] / "light/index.html")["state"] == "finished"


def test_a_loop_imports_at_most_30_000_of_our_lines(light):
    assert sum(Path(file).read_text().count("\n") for file in light["files"]) <= 30_000


def test_the_trainer_names_the_installation_that_it_needs(light):
    assert "research.load needs the package" in light["refusal"]
    assert "`pip install .`" in light["refusal"]
