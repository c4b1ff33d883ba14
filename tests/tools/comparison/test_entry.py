"""A user's method enters a comparison only if it holds the laws, and if it can be repeated."""

import json
from pathlib import Path
from typing import Any

import pytest

from research.errors import UserError
from research.tools.cli.main import main
from research.tools.comparison.compare import check_repetition
from research.tools.comparison.laws import broken_laws
from research.tools.comparison.records import load_comparison, load_method
from research.tools.comparison.runs import plan, read_finished
from tests.tools.comparison.test_compare import LOW_COMMUNICATION, TINY, arguments

pytestmark = pytest.mark.long

EXAMPLE = LOW_COMMUNICATION.with_name("my_method.py").read_text()


def files(folder: Path, old: str = "", new: str = "") -> tuple[Path, Path]:
    """Returns the files of a comparison, and of the example method with one change."""
    assert old in EXAMPLE
    comparison, method = folder / "tiny.py", folder / "entry.py"
    comparison.write_text(TINY.replace("(0.001, 0.1)", "(0.1,)").replace("(1, 2)", "(1,)"))
    method.write_text(EXAMPLE.replace("replicas=4", "replicas=8, period=3").replace(old, new))
    return comparison, method


@pytest.mark.exhaustive
def test_one_command_checks_trains_and_repeats_a_method(tmp_path: Path, capfd: Any) -> None:
    file, entry = files(tmp_path)
    assert main(arguments(file, "--add", entry, "--methods", "every step")) == 0
    output, folder = capfd.readouterr().out, tmp_path / "runs"
    for law in ("communication", "replica", "layout", "resume"):
        assert f"extrapolation holds the {law} law" in output
    assert "a repeated run has the same bits" in output
    page = (folder / "README.md").read_text()
    assert "| extrapolation |" in page and "| every step |" in page and "| local SGD" not in page
    assert "Not measured: local SGD." in page

    [path] = folder.glob("*extrapolation*/result.json")
    result = json.loads(path.read_text())
    result["points"][0]["validation_loss"] += 1e-7
    path.write_text(json.dumps(result))
    comparison, method = load_comparison(file), load_method(entry)
    with pytest.raises(UserError, match="has other losses when .* is repeated"):
        check_repetition(comparison, method, comparison.sizes[0], read_finished(folder), folder)


def test_changed_code_is_trained_again(tmp_path: Path) -> None:
    names = []
    for rule in ("w - start", "w - start", "start - w"):
        file, entry = files(tmp_path, "w - start", rule)
        comparison = load_comparison(file)
        names.append(plan(comparison, load_method(entry), comparison.sizes[0], 0.1, 1).name)
    assert names[0] == names[1] != names[2]


@pytest.mark.exhaustive
def test_a_method_that_hides_bytes_is_not_trained(tmp_path: Path, mistake: Any) -> None:
    file, entry = files(tmp_path, "average.messages(shapes, replicas)", "[]")
    assert "breaks the communication law" in mistake(*arguments(file, "--add", entry))
    assert not (tmp_path / "runs").exists()


@pytest.mark.ci_cases("communication")
@pytest.mark.parametrize(
    ("old", "new", "law"),
    [
        ("at(when, synchronize)", "synchronize", "communication"),
        ("self.factor *", "self.factor / replicas.devices *", "replica"),
        ("self.factor *", 'self.factor / setup.mesh.shape["fsdp"] ** 4 *', "layout"),
        ("self.factor *", '(self.factor + 1e-4 * __import__("random").random()) *', "resume"),
    ],
    ids=["communication", "replica", "layout", "resume"],
)
def test_a_planted_mistake_is_found(old: str, new: str, law: str, tmp_path: Path) -> None:
    file, entry = files(tmp_path, old, new)
    assert f"breaks the {law} law" in next(broken_laws(load_comparison(file), load_method(entry)))
