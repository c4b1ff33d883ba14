"""Training in the cells of a real kernel. One notebook is executed, and each test reads a cell."""

import json
import os
import re
import xml.etree.ElementTree as ET
from pathlib import Path

import numpy as np
import pytest

pytestmark = pytest.mark.long

CELLS = {
    "setup": """
import os, signal, sys
import numpy as np
import research
research.create_virtual_devices(4)
from dataclasses import dataclass
from flax import nnx
from research.errors import Preempted

@dataclass(frozen=True)
class Small:
    def build(self, specification, rngs):
        return nnx.Linear(4, 2, rngs=rngs)

x = np.random.default_rng(0).normal(size=(200, 4))
data = research.ArraysConfig(train=(x, (x[:, 0] > 0).astype(int)), batch=8)
experiment = research.Experiment(model=Small(), data=data).replace(
    steps=60, log_every=1, evaluate_every=20, learning_rate=0.1, tensorboard=False, mesh={"data": 1}
)
experiment""",
    "train": "run = research.train(experiment, name='a', if_exists='resume')",
    "card": "run",
    "evaluate": "research.evaluate(run)",
    "metrics": "run.metrics",
    "again": "research.train(experiment, directory='runs/a')",
    "longer": "run = research.train(experiment, name='a', if_exists='resume', steps=80)",
    "stop": """
def press_stop(record):
    if record["step"] == 5:
        os.kill(os.getpid(), signal.SIGINT)

for trial in range(2):
    try:
        research.train(experiment, f"trial{trial}", if_exists="restart", callbacks=[press_stop])
    except Exception:
        pass""",
    "stopped": "sys.last_value.run",
    "mistake": "research.train(experiment, log_every=0)",
    "devices": """
research.create_virtual_devices(4)
runs = [research.train(experiment, steps=5, mesh={"data": n}) for n in (1, 2, 4)]""",
    "meshes": """
import json
sizes = [json.loads((run / "step.json").read_text())["mesh"]["data"] for run in runs]
print(json.dumps([sizes, [run.metrics["loss"][-1] for run in runs]]))""",
    "more devices": "research.create_virtual_devices(8)",
    "larger mesh": "research.train(experiment, mesh={'data': 8})",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("kernel")


@pytest.fixture(scope="module")
def outputs(folder):
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    notebook = nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, CELLS.values())])
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    client = nbclient.NotebookClient(notebook, timeout=600, allow_errors=True)
    client.execute(cwd=folder, env=variables)
    nbformat.write(notebook, folder / "executed.ipynb")
    return {name: cell.outputs for name, cell in zip(CELLS, notebook.cells, strict=True)}


def only(outputs, kind):
    [found] = [output for output in outputs if output.output_type == kind]
    return found


def points_of(svg):
    lines = ET.fromstring(svg).iter("{http://www.w3.org/2000/svg}polyline")
    return [[[*map(float, point.split(","))] for point in e.get("points").split()] for e in lines]


@pytest.mark.exhaustive
def test_one_output_has_the_bar_and_all_logged_losses(outputs, folder):
    records = [*map(json.loads, (folder / "runs/a/metrics.jsonl").read_text().splitlines())]
    for name, steps in (("train", 60), ("longer", 80)):
        svg = only(outputs[name], "display_data").data["image/svg+xml"]
        assert f"finished: step {steps} of {steps}" in svg
        training, validation = map(np.array, points_of(svg))
        assert (len(training), len(validation)) == (steps, steps // 20)
        losses = np.array([record["loss"] for record in records[:steps]])
        # Rows of pixels count downwards. The axis is linear or logarithmic.
        fits = [np.corrcoef(training[:, 1], shown)[0, 1] for shown in (losses, np.log(losses))]
        assert min(fits) < -0.9999


@pytest.mark.exhaustive
def test_outputs_are_small_and_name_no_folder_of_the_machine(outputs, folder):
    for name, cell in outputs.items():
        text = json.dumps(cell)
        assert len(text) < 20_000 and str(folder) not in text and "site-packages" not in text, name
    shown = only(outputs["setup"], "execute_result").data["text/plain"]
    assert "AdamW(learning_rate=0.1)" in shown and "pipeline" not in shown
    assert "'accuracy': " in only(outputs["evaluate"], "execute_result").data["text/plain"]


@pytest.mark.exhaustive
def test_a_run_shows_itself(outputs):
    card = only(outputs["card"], "execute_result").data
    for fact in ("finished at step 60 of 60", "accuracy", "1 cpu device", "learning_rate=0.1"):
        assert fact in card["text/html"] and fact in card["text/plain"]
    assert "<img" in card["text/html"]


@pytest.mark.exhaustive
def test_the_stop_button_ends_a_loop_and_leaves_the_run(outputs, folder):
    assert "research.resume('runs/trial0')" in only(outputs["stop"], "error").evalue
    assert "stopped: step" in only(outputs["stop"], "display_data").data["text/plain"]
    assert "stopped at step" in only(outputs["stopped"], "execute_result").data["text/plain"]
    assert not (folder / "runs/trial1").exists()


@pytest.mark.exhaustive
def test_one_kernel_trains_on_1_2_and_4_devices(outputs):
    sizes, losses = json.loads(only(outputs["meshes"], "stream").text)
    assert sizes == [1, 2, 4]
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-4)  # sums in another order


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("cell", "sentence"),
    [
        ("again", 'if_exists="restart"'),
        ("mistake", "run.log_every must be 1 or more"),
        ("more devices", "restart the kernel"),
        ("larger mesh", "use mesh.data=-1, or restart the kernel"),
    ],
)
def test_an_error_has_two_lines_and_speaks_of_python(outputs, cell, sentence):
    place, message = only(outputs[cell], "error").traceback
    assert re.match(r"Cell In\[\d+\], line 1: research", place)
    assert sentence in message and "--" not in message
