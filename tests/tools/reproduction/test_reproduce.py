"""Reproductions: the comparison of the paper's numbers with ours, and `research reproduce`."""

import io
import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from research.base.paths import source_files
from research.errors import UserError
from research.tools.cli.main import main
from research.tools.reproduction.confirmation import read_record
from research.tools.reproduction.measurements import (
    Measurement,
    Provenance,
    compare,
    read_rows,
    write_rows,
)
from research.tools.reproduction.paper import Number, Paper, load_paper, read_paper
from research.tools.reproduction.report import BEGIN, END, markdown, print_rows, statement
from research.tools.reproduction.verdicts import rounded

EXPERIMENTS = Path(__file__).parents[3] / "experiments"
FOLDERS = sorted(path.parent for path in EXPERIMENTS.glob("*/experiment.py"))
FIELDS = ["name", "paper", "ours", "unit", "seeds", "command", "hardware", "versions", "commit"]
PROVENANCE = Provenance("research reproduce x", "a machine", {"jax": "0"}, "abc")

# The comparison ---------------------------------------------------------------------------------


def test_a_row_has_the_mean_over_the_seeds_and_the_papers_number() -> None:
    numbers = [Number("accuracy", 90.0, "%", "table 1")]
    measured = [
        Measurement("accuracy", [88.0, 90.0, 92.0], "%", tolerance=0.5),
        Measurement("bytes", 12, "MiB"),
    ]
    accuracy, sent = compare(numbers, measured, [0, 1, 2], PROVENANCE)
    assert (accuracy.paper, accuracy.ours, accuracy.spread) == (90.0, 90.0, 2.0)
    assert accuracy.source == "table 1" and accuracy.seeds == [0, 1, 2] and not accuracy.misses
    assert accuracy.command == "research reproduce x" and accuracy.commit == "abc"
    # This number is not random, and the paper does not report it.
    assert (sent.paper, sent.ours, sent.spread, sent.seeds) == (None, 12.0, None, [])
    assert not sent.misses


@pytest.mark.parametrize(
    ("ours", "holds", "agrees"),
    [
        (10.25, "equal", True),
        (10.5, "equal", False),
        (9.5, "equal", False),
        (9.5, "at most", True),
        (10.25, "at most", True),
        (10.5, "at most", False),
        (10.5, "at least", True),
        (9.75, "at least", True),
        (9.5, "at least", False),
    ],
)
def test_when_a_result_agrees_with_the_paper(ours: float, holds: Any, agrees: bool) -> None:
    paper = Paper([Number("x", 10.0, "s", "figure 2", holds=holds)])
    [row] = compare(paper.numbers, [Measurement("x", ours, "s", 0.25, holds)], [0], PROVENANCE)
    text = " ".join(statement([row], paper))
    misses = not agrees or (ours, holds) in ((10.25, "at most"), (9.75, "at least"))
    assert row.misses is misses
    assert ("Cause (x): not examined." in text) is misses
    expected = {"equal": "10 s (tolerance 0.25 s)", "at most": "≤ 10 s", "at least": "≥ 10 s"}
    verdict = "**misses**" if misses else "agrees"
    assert f"| x | {expected[holds]} | {ours:g} s | {verdict} |" in markdown([row], paper)
    assert f"{int(not misses)} of 1 numbers agree" in text


def test_a_difference_is_printed_with_its_numbers_and_its_reason() -> None:
    numbers = [Number("accuracy", 94.25, "%", "table 3")]
    measured = [Measurement("accuracy", [60.0, 62.0], "%", 1.0, because="a hundredth of the data")]
    console = Console(width=200, file=io.StringIO(), record=True)
    print_rows(compare(numbers, measured, [0, 1], PROVENANCE), "x", console)
    printed = console.export_text()
    assert re.search(
        r"accuracy +94.25 % \(tolerance 1 %\) +61.0 ± 1.4 % \(2 seeds\) +misses", printed
    )
    assert "Cause (accuracy): a hundredth of the data." in printed
    assert "± is the standard deviation over seeds" in printed


@pytest.mark.parametrize(
    ("measured", "seeds", "mistake"),
    [
        ([Measurement("y", 1, "s")], [0], "number 'x' is not measured"),
        ([Measurement("x", 1, "ms")], [0], "units of 'x' differ: 's' in paper.json, and 'ms'"),
        ([Measurement("x", 1, "s"), Measurement("x", 2, "s")], [0], "'x' is measured twice"),
        ([Measurement("x", [1, 2], "s")], [0], "'x' has 2 values for 1 seeds"),
        ([Measurement("x", [1, float("nan")], "s")], [0, 1], "'x' is not finite"),
    ],
)
def test_measurements_that_do_not_fit_the_paper_are_an_error(
    measured: list[Measurement], seeds: list[int], mistake: str
) -> None:
    with pytest.raises(UserError, match=mistake):
        compare([Number("x", 1.0, "s", "table 1")], measured, seeds, PROVENANCE)


def test_diverged_runs_are_reported_and_left_out_of_the_mean() -> None:
    nan = float("nan")
    numbers = [Number("some", 2.0, "%", "table 1"), Number("all", 3.0, "%", "table 1")]
    measured = [
        Measurement("some", [1.0, nan, 3.0], "%", diverged=[1]),
        Measurement("all", [nan] * 3, "%", diverged=[0, 1, 2]),
        Measurement("none", [4.0, 5.0, 6.0], "%"),
    ]
    some, all_, none = rows = compare(numbers, measured, [0, 1, 2], PROVENANCE)
    assert (some.ours, some.seeds, some.diverged) == (2.0, [0, 1, 2], [1])
    assert all_.ours is None and all_.diverged == [0, 1, 2] and none.diverged == []
    assert (some.misses, all_.misses, none.misses) == (True, True, False)
    table = markdown(rows)
    assert "| some | 2 % | 2.0 ± 1.4 %, 1 of 3 diverged (3 seeds) | **misses** |" in table
    assert "| all | 3 % | 3 of 3 diverged (3 seeds) | **misses** |" in table
    assert "| none | 5.0 ± 1.0 | % | 3 |" in table
    assert table.endswith("Means are over the seeds that did not diverge.")


def test_runs_that_miss_the_limit_are_reported_and_left_out_of_the_mean() -> None:
    never = float("inf")
    numbers = [Number("some", 20.0, "rounds", "table 1"), Number("all", 30.0, "rounds", "table 1")]
    measured = [
        Measurement("some", [10.0, never, 30.0], "rounds", limit=50),
        Measurement("all", [never] * 3, "rounds", limit=50),
        Measurement("none", [4.0, 5.0, 6.0], "rounds", limit=50),
    ]
    some, all_, none = rows = compare(numbers, measured, [0, 1, 2], PROVENANCE)
    assert (some.ours, some.limit, some.missed) == (20.0, 50, [1])
    assert all_.ours is None and all_.missed == [0, 1, 2] and none.missed == []
    assert (some.misses, all_.misses, none.misses) == (True, True, False)
    table = markdown(rows)
    assert "| 20 rounds | 20 ± 14 rounds, 1 of 3 not in 50 rounds (3 seeds) | **misses** |" in table
    assert "| all | 30 rounds | 3 of 3 not in 50 rounds (3 seeds) | **misses** |" in table
    assert table.endswith("Means are over the seeds that reached the goal.")
    with pytest.raises(UserError, match="'some' is not finite"):
        compare([], [Measurement("some", [1.0, never, 3.0], "rounds")], [0, 1, 2], PROVENANCE)


@pytest.mark.parametrize(
    ("value", "spread", "text"),
    [
        (1023.456, None, "1,023"),
        (4.2, None, "4.2"),
        (4.2109, None, "4.211"),
        (0, None, "0"),
        (61.237, 0.127, "61.24"),
        (61.237, 14.2, "61"),
        (0.000123456, None, "0.0001235"),
        (300, None, "300"),
    ],
)
def test_numbers_are_rounded_to_the_digits_of_their_spread(
    value: float, spread: Any, text: str
) -> None:
    assert rounded(value, spread) == text


def test_rows_are_written_and_read(tmp_path: Path) -> None:
    rows = compare([], [Measurement("x", [1, 2], "s")], [3, 4], PROVENANCE)
    write_rows(tmp_path / "results.json", rows)
    assert read_rows(tmp_path / "results.json") == rows
    (tmp_path / "damaged.json").write_text('[{"format": 3')
    with pytest.raises(UserError, match="damaged.json is (damaged|not valid JSON)"):
        read_rows(tmp_path / "damaged.json")
    [content] = json.loads((tmp_path / "results.json").read_text())
    assert set(FIELDS) <= content.keys()


# The command ------------------------------------------------------------------------------------

TINY = '''"""A tiny experiment: digits by a linear model."""

from dataclasses import replace

from research.algorithms import GradientAveraging, LocalSGD
from research.experiment import *
from research.runs.plots.curves import draw_curves
from research.tools.reproduction.reproduce import Measurement, Reproduction

ALGORITHMS = {
    "every_step": GradientAveraging(replicas=8),
    "local_sgd": LocalSGD(replicas=8, period=2),
}


def variants(quick):
    whole = Experiment(
        model=LinearConfig(),
        data=ImagesConfig("digits", batch=16),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(steps=3 if quick else 6, log_every=1, checkpoint_every=0, tensorboard=False),
    )
    return {name: replace(whole, algorithm=ALGORITHMS[name]) for name in ALGORITHMS}


def measure(results):
    return [
        Measurement("accuracy", results.test("every_step", "accuracy"), "of 1"),
        Measurement(
            "bytes saved",
            float(
                results.last("every_step", "bytes_sent_total")[0]
                / results.last("local_sgd", "bytes_sent_total")[0]
            ),
            "times",
        ),
    ]


def draw(axes, results):
    draw_curves(axes, results.curves("step", "loss"))


reproduction = Reproduction(variants, seeds=(0, 1), measure=measure, draw=draw)
'''
PAPER = {
    "title": "A paper",
    "authors": "Nobody",
    "year": 2020,
    "url": "https://example.org",
    "numbers": [{"name": "bytes saved", "value": 2, "unit": "times", "source": "table 1"}],
}


@pytest.fixture
def tiny(tmp_path: Path) -> Path:
    """Returns the folder of an experiment that takes a second."""
    folder = tmp_path / "experiments" / "tiny_2020"
    folder.mkdir(parents=True)
    (folder / "experiment.py").write_text(TINY)
    (folder / "paper.json").write_text(json.dumps(PAPER))
    (folder / "README.md").write_text(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    return folder


def arguments(tiny: Path, *more: object) -> list[str]:
    """Returns the command line that reproduces the tiny experiment."""
    directory = tiny.parents[1] / "runs"
    options = ["--experiments", tiny.parent, "--run.directory", directory, *more]
    return ["reproduce", "tiny_2020", *map(str, options)]


@pytest.mark.exhaustive
def test_the_full_form_writes_rows_figure_and_table(
    tiny: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(arguments(tiny)) == 0
    printed = capsys.readouterr().out
    assert re.search(r"bytes saved +2 times +2 times +agrees", printed)
    assert "1 of 1 numbers agree with the paper's." in printed
    assert "says what differs" not in printed
    written = (
        str(tiny / name) for name in ("results.json", "figure.svg", "curves.json", "README.md")
    )
    assert printed.endswith(f"written: {', '.join(written)}\n")

    accuracy, saved = read_rows(tiny / "results.json")
    assert saved.ours == 2 and saved.paper == 2 and saved.seeds == []
    assert accuracy.seeds == [0, 1] and accuracy.paper is None and 0 < accuracy.ours < 1
    assert accuracy.command.startswith("research reproduce tiny_2020 --experiments")
    assert "cores" in accuracy.hardware and "jax" in accuracy.versions and accuracy.commit
    assert (tiny / "figure.svg").read_text().startswith("<?xml")
    assert (tiny / "README.md").read_text() == (
        f"before\n{BEGIN}\n{markdown([accuracy, saved])}\n{END}\nafter\n"
    )

    # Finished runs are reused.
    monkeypatch.setattr("research.runs.sweep.train", None)
    monkeypatch.setattr("research.runs.results.evaluate.evaluate", None)
    assert main(arguments(tiny)) == 0
    assert read_rows(tiny / "results.json") == [accuracy, saved]


@pytest.mark.exhaustive
def test_the_quick_form_writes_nothing_and_gives_no_verdict(
    tiny: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = {path: path.stat().st_mtime_ns for path in tiny.iterdir()}
    assert main(arguments(tiny, "--quick")) == 0
    assert {path: path.stat().st_mtime_ns for path in tiny.iterdir()} == before
    printed = capsys.readouterr().out
    assert re.search("bytes saved +3 +times", printed)  # the paper has 2
    assert not re.search("agree|miss|differs|hold|fail", printed)


@pytest.mark.exhaustive
def test_an_interrupted_run_is_resumed(tiny: Path, research: Any, until: Any, metrics: Any) -> None:
    """Stops the command during the second of two runs."""
    text = (tiny / "experiment.py").read_text()
    text = text.replace("else 6", "else 60").replace("checkpoint_every=0", "checkpoint_every=5")
    (tiny / "experiment.py").write_text(text)
    command = arguments(tiny, "--seeds", 4, "--cpu-devices", 1)
    process = research.start(*command)
    second = tiny.parents[1] / "runs" / "local_sgd-seed4"
    # Only the names of finished checkpoints are numbers.
    until(lambda: any(p.name.isdigit() for p in second.glob("checkpoints/*")), process)
    process.terminate()
    stopped = research.end(process, status=75)
    saved = max(int(path.name) for path in second.glob("checkpoints/*") if path.name.isdigit())
    assert f"saved at step {saved} of 60" in stopped.stdout
    assert "repeat the command" in stopped.stdout and "Traceback" not in stopped.stderr
    assert not (tiny / "results.json").exists()
    done = research(*command)
    assert "restored step" in done.stdout
    assert read_rows(tiny / "results.json")[0].seeds == [4]
    assert [record["step"] for record in metrics(second)] == list(range(1, 61))


@pytest.mark.exhaustive
def test_an_experiment_can_allow_runs_to_diverge(
    tiny: Path, mistake: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of two variants diverges with every seed."""
    file = tiny / "experiment.py"
    high = "SGD(learning_rate=1e30 if name == 'local_sgd' else 0.1, clip=None)"
    rows = """lambda results: [
        Measurement(rule, results.test(rule, "accuracy"), "of 1", diverged=results.diverged(rule))
        for rule in ("every_step", "local_sgd")
    ]"""
    text = file.read_text()
    text = text.replace("(whole, algorithm", f"(whole, optimizer={high}, algorithm")
    file.write_text(text.replace("measure=measure", f"measure={rows}"))
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"numbers": []}))
    assert "lower the learning rate" in mistake(*arguments(tiny), status=1)
    assert not (tiny / "results.json").exists()

    file.write_text(file.read_text().replace("draw=draw", "draw=draw, may_diverge=True"))
    for _ in range(2):
        assert main(arguments(tiny)) == 0
        every_step, local = read_rows(tiny / "results.json")
        assert every_step.ours is not None and every_step.diverged == []
        assert local.ours is None and local.diverged == [0, 1]
        assert "2 of 2 diverged" in (tiny / "README.md").read_text()
        # Runs that diverged are not repeated.
        monkeypatch.setattr("research.runs.sweep.train", None)
        monkeypatch.setattr("research.runs.sweep.resume", None)


@pytest.mark.exhaustive
def test_variants_for_accelerators_are_skipped_on_a_cpu(
    tiny: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tiny / "experiment.py"
    rows = """lambda results: [
        Measurement(rule, [run.last("loss") for run in results.runs.get(rule, ())], "nats")
        for rule in ("every_step", "local_sgd")
    ]"""
    text = file.read_text().replace("measure=measure", f"measure={rows}")
    file.write_text(text.replace("draw=draw", 'draw=draw, for_accelerators=["local_sgd"]'))
    number = {"name": "local_sgd", "value": 1, "unit": "nats", "source": "table 1"}
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"numbers": [number]}))
    assert main(arguments(tiny)) == 0
    printed = capsys.readouterr().out
    assert "skipped, because they take hours without an accelerator: local_sgd" in printed
    assert "[2/2] every_step, seed 1" in printed
    every_step, local = read_rows(tiny / "results.json")
    assert every_step.was_run and every_step.seeds == [0, 1]
    assert not local.was_run and not local.misses and local.paper == 1
    readme = (tiny / "README.md").read_text()
    assert "| local_sgd | 1 nats | not run here | not run |" in readme
    assert "1 of 2 rows were not run here." in printed


FULL = """
from research.tools.reproduction.definition import accuracies, paper_setting

reproduction = paper_setting(variants(quick=False), accuracies)
"""


@pytest.mark.exhaustive
def test_the_full_setting_says_its_cost_first_and_keeps_the_rows_of_other_variants(
    tiny: Path, capfd: pytest.CaptureFixture[str], mistake: Callable[..., str]
) -> None:
    assert "tiny_2020 has no full.py" in mistake(*arguments(tiny, "--full"))
    (tiny / "full.py").write_text(TINY.replace("log_every=1", "evaluate_every=6") + FULL)
    number = {"name": "accuracy, local_sgd", "value": 200, "unit": "%", "source": "table 2"}
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"full_numbers": [number]}))
    (tiny / "README.md").write_text("<!-- full results -->\n<!-- end of full results -->")
    assert "add it" in mistake(*arguments(tiny, "--variants", "*"))
    assert "'every_step', 'local_sgd'" in mistake(*arguments(tiny, "--full", "--variants", "x"))

    assert main(arguments(tiny, "--full", "--cost")) == 0
    printed = capfd.readouterr().out
    assert re.search(r"local_sgd +6 steps +96 examples .*\nEstimate for 6 runs on one cpu", printed)
    assert not (tiny.parents[1] / "runs").exists()

    for pattern, seed in (("local*", 1), ("every_step", 2)):
        assert main(arguments(tiny, "--full", "--variants", pattern, "--seeds", seed)) == 0
        printed = capfd.readouterr().out
        assert printed.index("Estimate for 1 run ") < printed.index("[1/1]")
    every_step, local = read_rows(tiny / "results_full.json")
    assert (every_step.seeds, local.seeds) == ([2], [1]) and local.misses
    assert markdown([every_step, local]) in (tiny / "README.md").read_text()
    assert not (tiny / "results.json").exists()


@pytest.mark.exhaustive
def test_a_run_with_other_settings_is_an_error(tiny: Path, mistake: Callable[..., str]) -> None:
    assert main(arguments(tiny, "--seeds", 0)) == 0
    text = (tiny / "experiment.py").read_text()
    (tiny / "experiment.py").write_text(text.replace("batch=16", "batch=32"))
    error = mistake(*arguments(tiny, "--seeds", 0))
    assert "every_step-seed0 contains a run with other settings" in error
    assert "data.batch was 16, and is now 32" in error and "--run.directory" in error


@pytest.mark.exhaustive
def test_a_finished_run_with_random_settings_is_reused(
    tiny: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run chooses its privacy seed and noise if they are None.

    This does not count as another experiment. Neither does a noise multiplier that float32 cannot
    represent exactly.
    """
    text = TINY.replace("mesh=MeshConfig(replica=-1, data=1),", "")
    text = text.replace("import GradientAveraging, LocalSGD", "import DPSGD")
    text = text.replace("GradientAveraging(replicas=8)", "DPSGD(delta=1e-4)")
    text = text.replace("LocalSGD(replicas=8, period=2)", "DPSGD(delta=1e-4, noise_multiplier=1.3)")
    text = text.replace("measure=measure", "measure=lambda results: []")
    (tiny / "experiment.py").write_text(text)
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"numbers": []}))
    for _ in range(2):
        assert main(arguments(tiny, "--seeds", 0)) == 0
    assert capsys.readouterr().out.count("step 6/6") == 2


def test_errors_are_one_sentence(tiny: Path, mistake: Callable[..., str]) -> None:
    folder = ["--experiments", tiny.parent]
    error = mistake("reproduce", "tyni_2020", *folder)
    assert "no experiment `tyni_2020`: did you mean `tiny_2020`?" in error
    assert "has tiny_2020" in mistake("reproduce", "zzz", *folder)
    assert "seeds 1 1 must be different" in mistake(*arguments(tiny, "--seeds", 1, 1))
    assert "unrecognized arguments: --fast" in mistake(*arguments(tiny, "--fast"))
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"nombers": []}))
    assert "no field `nombers`: did you mean `numbers`?" in mistake(*arguments(tiny))
    (tiny / "experiment.py").write_text('"""Nothing."""\n')
    assert "defines no `reproduction = Reproduction(...)`" in mistake(*arguments(tiny))


def test_without_a_name_the_experiments_are_listed(
    tiny: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["reproduce", "--experiments", str(tiny.parent)]) == 0
    assert capsys.readouterr().out == "tiny_2020  A tiny experiment: digits by a linear model.\n"


# The experiments of this project ------------------------------------------------------------------


@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_a_folder_contains_the_papers_numbers_and_ours(folder: Path) -> None:
    """Every number of the paper has a row, and the README shows the same rows."""
    numbers = {number.name: number for number in read_paper(folder / "paper.json")}
    if not (folder / "results.json").exists():
        assert f"{BEGIN}\nNot run.\n{END}" in (folder / "README.md").read_text()
        return
    rows = read_rows(folder / "results.json")
    for row in rows:
        number = numbers.pop(row.name, None)
        assert row.paper == (number and number.value) and row.source == (number and number.source)
        assert row.command.startswith(f"research reproduce {folder.name}")
        assert "--quick" not in row.command
        assert row.hardware and row.versions and row.commit
    assert not numbers, "numbers of the paper without a row"
    readme = (folder / "README.md").read_text()
    if "(figure.svg)" in readme or all(row.was_run for row in rows):
        assert (folder / "figure.svg").is_file()
    record = read_record(folder / "confirmation.json")
    assert f"{BEGIN}\n{markdown(rows, load_paper(folder / 'paper.json'), record)}\n{END}" in readme
    assert "differs" in readme, "the README must describe the differences from the paper's setup"


@pytest.mark.exhaustive
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_the_quick_form_of_every_experiment_runs(folder: Path, research: Any) -> None:
    text = (folder / "experiment.py").read_text()
    needs_data = re.search("ImagesConfig|mnist|shakespeare|hospital_files", text)
    if needs_data and "RESEARCH_DATA" not in os.environ:
        pytest.skip("RESEARCH_DATA is not set")
    before = {path: path.read_bytes() for path in folder.iterdir() if path.is_file()}
    # These programs compute for longer than they compile.
    optimized = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "0", "XLA_FLAGS": ""}
    done = research("reproduce", folder.name, "--quick", **optimized)
    assert "quick form: nothing was written" in done.stdout
    assert {path: path.read_bytes() for path in folder.iterdir() if path.is_file()} == before


OWN_MODEL = """
import dataclasses

@dataclasses.dataclass(frozen=True)
class Own:
    def build(self, specification, rngs):
        return MLPConfig(widths=(4,)).build(specification, rngs)
"""


@pytest.mark.exhaustive
def test_runs_of_other_code_of_the_experiment_are_never_mixed(tiny, mistake):
    """Also if the earlier run is of a variant that the second command does not choose."""
    text = TINY.replace("LinearConfig()", "Own()").replace(
        "ALGORITHMS =", OWN_MODEL + "ALGORITHMS ="
    )
    text = text.replace("log_every=1", "evaluate_every=6") + FULL
    (tiny / "full.py").write_text(text)
    assert main(arguments(tiny, "--full", "--seeds", 0, "--variants", "every_step")) == 0
    (tiny / "full.py").write_text(text.replace("(4,)", "(5,)"))
    for pattern in ("*", "local_sgd"):
        error = mistake(*arguments(tiny, "--full", "--seeds", 0, "--variants", pattern))
        assert "every_step-seed0 contains a run with other code of yours" in error
    assert not (tiny.parents[1] / "runs/full/local_sgd-seed0/config.json").exists()


def test_missing_data_of_the_last_variant_are_named_before_the_first_one_runs(tiny, mistake):
    data = "data=whole.data if name == 'every_step' else TextConfig(source='./absent.txt')"
    (tiny / "experiment.py").write_text(TINY.replace("(whole, alg", f"(whole, {data}, alg"))
    assert "absent.txt" in mistake(*arguments(tiny))
    assert not (tiny.parents[1] / "runs").exists()


def test_missing_data_of_a_measurement_are_named_before_the_first_run(tiny, mistake):
    other = "draw=draw, other_data=[TextConfig(source='./absent.txt')]"
    (tiny / "experiment.py").write_text(TINY.replace("draw=draw", other))
    assert "absent.txt" in mistake(*arguments(tiny))
    assert not (tiny.parents[1] / "runs").exists()


COMPUTED = """
from research.tools.reproduction.reproduce import Measurement, computed

def measure(results):
    return [Measurement("bytes saved", 1 if results.quick else 2, "times")]

reproduction = computed(measure, lambda axes, results: None, needs_gpu_compiler=True)
"""


def test_an_experiment_without_runs_names_its_compiler_and_is_judged(
    tiny, mistake, monkeypatch, capfd
):
    (tiny / "experiment.py").write_text(COMPUTED)
    claim = {"text": "It saves", "source": "abstract", "result": "bytes saved", "above": 3}
    (tiny / "paper.json").write_text(json.dumps(PAPER | {"claims": [claim]}))
    monkeypatch.setattr("research.tools.reproduction.reproduce.find_spec", lambda name: None)
    assert "needs the extra `gpu-compiler`" in mistake(*arguments(tiny))
    monkeypatch.setattr("research.tools.reproduction.reproduce.find_spec", lambda name: name)
    assert main(arguments(tiny)) == 0
    assert f"{tiny / 'README.md'} says what differs" in capfd.readouterr().out
    readme = (tiny / "README.md").read_text()
    assert "| bytes saved | 2 times | 2 times | agrees |" in readme
    assert "| It saves | [bytes saved] > 3 times | 2 times | **fails** |" in readme


@pytest.mark.exhaustive
def test_runs_of_other_code_are_never_mixed(tiny, mistake, monkeypatch):
    file = tiny / "experiment.py"
    file.write_text(file.read_text().replace("in ALGORITHMS}", 'in ["every_step"]}'))
    file.write_text(file.read_text().replace('"local_sgd", "bytes', '"every_step", "bytes'))
    assert main(arguments(tiny, "--seeds", 0)) == 0
    changed = [*source_files(), file]  # as after an edit of the package
    monkeypatch.setattr("research.tools.reproduction.reproduce.source_files", lambda: changed)
    error = mistake(*arguments(tiny, "--seeds", 0, 1))
    assert "every_step-seed0 was trained with other code" in error
    assert not (tiny.parents[1] / "runs/every_step-seed1/config.json").exists()
    assert main(arguments(tiny, "--seeds", 0)) == 0  # nothing is added to these runs
