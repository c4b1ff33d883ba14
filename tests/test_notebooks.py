"""A visitor sees each tutorial with its pictures, and nothing of the machine that executed it.
The night finds outputs that the code no longer gives."""

import base64
import io
import json
import re
from pathlib import Path

import nbformat
import numpy as np
import pytest
from matplotlib.figure import Figure
from nbformat.v4 import new_code_cell, new_notebook, new_output

from scripts import compare_notebooks

NOTEBOOKS = sorted((Path(__file__).parents[1] / "notebooks").glob("*.ipynb"))


@pytest.mark.slow_cases("00_your_own")
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_a_tutorial_is_executed_small_and_without_paths(path):
    assert path.stat().st_size < 400_000
    cells = [cell for cell in json.loads(path.read_text())["cells"] if cell["cell_type"] == "code"]
    assert [cell["execution_count"] for cell in cells] == list(range(1, len(cells) + 1))
    outputs = [output for cell in cells for output in cell["outputs"]]
    assert "error" not in {output["output_type"] for output in outputs}
    data = [item for output in outputs for item in output.get("data", {}).items()]
    assert any(kind.startswith("image/") for kind, _ in data)
    texts = [output.get("text", "") for output in outputs]
    texts += [text for kind, text in data if kind.startswith("text/")]
    shown = re.sub(r"base64,[\w+/=]+", "", "\n".join(map("".join, texts)))
    assert not re.findall(r"(?<![\w.<])/(?:tmp|home|root|usr|work|var|opt|Users|mnt)/\S*", shown)


# The comparison with the committed outputs --------------------------------------------------------


def text(line):
    return new_output("stream", name="stdout", text=line)


def table(value):
    page = f"<style>td {{width: {value * 50}px}}</style><tr><td>loss</td><td>{value}</td></tr>"
    return new_output("display_data", data={"text/html": page})


def plot(*curves, dpi=100):
    figure, file = Figure(figsize=(6, 3), dpi=dpi), io.BytesIO()
    figure.add_subplot().plot(np.transpose(curves))
    figure.savefig(file, format="png")
    picture = base64.b64encode(file.getvalue()).decode()
    return new_output("display_data", data={"image/png": picture})


@pytest.fixture
def status(tmp_path):
    """Returns the exit status for two executions of a notebook, each with one output or none."""

    def compare(committed, executed, tags=(), new_source=""):
        for folder, output, source in (("old", committed, ""), ("new", executed, new_source)):
            cell = new_code_cell(source, outputs=[output] if output else [], execution_count=1)
            cell.metadata.tags = [*tags]
            (tmp_path / folder).mkdir(exist_ok=True)
            nbformat.write(new_notebook(cells=[cell]), tmp_path / folder / "a.ipynb")
        words = [str(tmp_path / "new" / "a.ipynb"), "--committed", str(tmp_path / "old")]
        return compare_notebooks.main(words)

    return compare


@pytest.mark.parametrize(
    ("committed", "executed", "is_stale"),
    [
        ("loss 0.1796", "loss 0.1801", False),
        ("loss 0.1796", "loss 0.1900", True),
        ("sends 1,609,678 bytes", "sends 2,609,678 bytes", True),
        ("microbatches 1", "microbatches 2", True),
        ("change 0.5", "change -0.5", True),
        ("loss 0.5", "loss nan", True),
        ("holds 9.5 MB", "holds 9.5 GB", True),
        ("differs by 3e-08", "differs by 7e-07", False),
        ("differs by 3e-08", "differs by 3e-02", True),
        ("compiled in 0.4 s, 5 steps", "compiled in 12.1 s, 5 steps", False),
        ("after 0:02, at 1,564 examples/s", "after 1:13, at 64 examples/s", False),
        ("runs/a-from-60-20261226-204502", "runs/a-from-60-20270103-010101", False),
        ("a branch (033f0162) at step 60", "a branch (9ab41c07) at step 60", False),
    ],
)
def test_a_changed_result_is_stale_but_rounding_and_times_are_not(
    status, committed, executed, is_stale
):
    assert status(text(committed), text(executed)) == is_stale


def test_a_table_is_compared_and_the_report_names_the_cell(status, capsys):
    assert status(table(2.0), table(2.01)) == 0
    assert status(table(2.0), table(3.0)) == 1
    assert "a.ipynb, cell [1]: `loss 2.0` is now `loss 3.0`" in capsys.readouterr().out


def test_a_curve_that_moves_changes_its_color_or_is_missing_is_stale(status):
    steps = np.arange(40)
    falling, rising = np.exp(-steps / 10), steps / 40
    committed = plot(falling, rising)
    assert status(committed, plot(falling + 1e-3, rising, dpi=120)) == 0
    assert status(committed, plot(falling * (steps % 2 == 0), rising)) == 1
    assert status(committed, plot(rising, falling)) == 1
    assert status(plot(falling), committed) == 1
    assert status(committed, None) == 1


def test_a_cell_that_varies_is_counted_and_other_code_is_refused(status, capsys):
    assert status(text("1.0"), text("2.0"), tags=["varies"]) == 0
    assert "1 left out" in capsys.readouterr().out
    assert status(text("1.0"), text("1.0"), new_source="print(1.0)") == 1
