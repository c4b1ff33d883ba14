"""Comparisons: the choice of values, resumed and shared runs, the table, and `research compare`."""

import fcntl
import json
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from research.algorithms import DecoupledDiLoCo, DiLoCo
from research.comparison import Claim, Comparison, Failures, Method
from research.cost.goodput import Assumptions
from research.experiment import SGD, Experiment, MeshConfig
from research.tools.cli.main import main
from research.tools.comparison import runs
from research.tools.comparison.page import RESULTS, claims_table, read_results, write_page
from research.tools.comparison.records import load_comparison, settings
from research.tools.comparison.runs import RunResult, needed_runs, plan, train_missing
from research.tools.comparison.summary import effects, interval, rows_of

LOW_COMMUNICATION = Path(__file__).parents[3] / "configs" / "bench" / "low_communication.py"

PARTS = 4
"""Number of commands between which its methods are divided, so that none is taken for a hang."""

TINY = """
from research.algorithms import GradientAveraging, LocalSGD
from research.comparison import *
from research.experiment import *

METHODS = (
    Method("every step", GradientAveraging(8)),
    Method("local SGD", LocalSGD(8, period=3), paper="https://example.org"),
)
comparison = Comparison(
    title="Digits",
    base=Experiment(
        data=ImagesConfig("digits"),
        optimizer=SGD(),
        mesh=MeshConfig(replica=-1, data=1),
        run=RunConfig(tensorboard=False),
    ),
    methods=METHODS,
    sizes=(Size("small", LinearConfig(), steps=6, batch=16),),
    quick=Size("quick", LinearConfig(), steps=6, batch=16),
    values=(0.001, 0.1),
    seeds=(1, 2),
    networks=(Network("slow", bandwidth=1e6, latency=0.01),),
    claims=(Claim("it is as good", "table 1", ("local SGD",), ("every step",), margin=1000),),
)
"""


@pytest.fixture
def tiny(tmp_path: Path) -> Path:
    """Returns the file of a comparison of two methods, whose runs take a second."""
    path = tmp_path / "tiny.py"
    path.write_text(TINY)
    return path


def arguments(file: Path, *more: object) -> list[str]:
    """Returns the command line that compares the methods of a file."""
    return ["compare", str(file), "--run.directory", str(file.parent / "runs"), *map(str, more)]


def count_runs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns a list that gets the name of every run that is trained from now on."""
    trained: list[str] = []
    finish = runs.finish

    def counted(experiment: Experiment, path: Path, may_diverge: bool) -> bool:
        trained.append(path.name)
        return finish(experiment, path, may_diverge)

    monkeypatch.setattr(runs, "finish", counted)
    return trained


# The command --------------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_methods_are_tuned_and_compared_and_a_new_one_is_added_in_one_line(
    tiny: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], mistake: Any
) -> None:
    trained = count_runs(monkeypatch)
    page = tiny.parent / "page"
    assert main(arguments(tiny, "--to", page)) == 0
    assert len(trained) == 8  # 2 methods, each with 2 values and 2 seeds
    results = list(read_results(page).values())
    for method in ("every step", "local SGD"):
        tuning = [run for run in results if run.method == method and run.seed == 0]
        others = [run for run in results if run.method == method and run.seed != 0]
        best = min(tuning, key=lambda run: run.loss or math.inf)
        assert [run.value for run in others] == [best.value] * 2
        assert sorted(run.seed for run in others) == [1, 2]

    # A linear model of digits has 64 · 10 weights and 10 biases. 8 replicas average them with an
    # all-reduce, in all 6 steps or in every third.
    all_reduce = 2 * 7 / 8 * 4 * 650
    sent = {run.method: run.points[-1]["bytes_sent_total"] for run in results}
    assert {run.parameters for run in results} == {650}
    assert sent == {"every step": 6 * all_reduce, "local SGD": 2 * all_reduce}

    text = (page / "README.md").read_text()
    assert "| [local SGD](https://example.org) | " in text and " | 9.1 kB | 0.1* | " in text
    assert "| it is as good (at most 1000 %) | table 1 | " in text and "| shown |" in text
    assert "research compare" in text and "8 runs" in text
    for figure in ("figure.svg", "bytes.svg"):
        assert (page / figure).read_text().startswith("<?xml")
    assert "it is as good" in capfd.readouterr().out

    # Another machine has only the page, and trains only the new method.
    trained.clear()
    new = '    Method("rarely", LocalSGD(8, period=6)),\n)\ncomparison'
    tiny.write_text(TINY.replace(")\ncomparison", new))
    assert main([*arguments(tiny, "--to", page), "--run.directory", str(page / "other")]) == 0
    assert len(trained) == 4 and all("rarely" in name for name in trained)
    assert "| rarely |" in (page / "README.md").read_text()

    (page / RESULTS).write_text((page / RESULTS).read_text().replace(results[0].data, "other"))
    elsewhere = arguments(tiny, "--to", page, "--run.directory", page / "third")
    assert "had other data than this machine has" in mistake(*elsewhere)


@pytest.mark.exhaustive
def test_workers_that_take_turns_get_the_tokens_of_replicas(tiny: Path, tmp_path: Path) -> None:
    comparison = load_comparison(tiny)
    base = replace(comparison.base, mesh=MeshConfig(replica=4, data=2))
    comparison = replace(comparison, base=base)
    size = replace(comparison.sizes[0], batch=64)
    replicas, workers = (
        runs.train_run(plan(comparison, Method(name, algorithm), size, 0.01, 1), tmp_path / name)
        for name, algorithm in (
            ("a", DiLoCo(4, period=3)),
            ("b", DecoupledDiLoCo(4, period=3, quorum=4)),
        )
    )
    assert workers.tokens_per_step == replicas.tokens_per_step == 64
    assert [point["step"] for point in workers.points] == [1, 2, 3, 4, 5, 6]
    # A worker sends 650 numbers twice, and gets as many back.
    end = workers.points[-1]
    assert (end["bytes_sent_total"], end["messages_sent_total"]) == (4 * 4 * 650, 4)


@pytest.mark.exhaustive
@pytest.mark.long
def test_a_killed_comparison_continues(tiny: Path, research: Any, until: Any) -> None:
    """The run that was killed continues from its checkpoint. Finished runs are not repeated."""
    text = TINY.replace("steps=6", "steps=480").replace("seeds=(1, 2)", "seeds=(1,)")
    tiny.write_text(
        text.replace("methods=METHODS", "methods=METHODS[:1]").split("    claims")[0] + ")"
    )
    process = research.start(*arguments(tiny))
    folder = tiny.parent / "runs"

    def second_run_has_saved() -> bool:
        # Only the names of finished checkpoints are numbers.
        saved = [path for path in folder.glob("*/checkpoints/*") if path.name.isdecimal()]
        return len({path.parent for path in saved}) == 2

    until(second_run_has_saved, process)
    process.kill()
    process.wait()
    [first] = folder.glob("*/result.json")
    finished = first.stat().st_mtime_ns
    research(*arguments(tiny))
    output = "".join(path.read_text() for path in folder.glob("*/output.txt"))
    assert first.stat().st_mtime_ns == finished
    assert output.count("restored step") == 1
    assert len(json.loads((folder / RESULTS).read_text())) == 3


@pytest.mark.exhaustive
def test_processes_share_the_runs(tiny: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that another process has locked comes last, when that process has ended."""
    comparison = load_comparison(tiny)
    locked = needed_runs(comparison, comparison.sizes, {})[0].name
    folder = tiny.parent / "runs"
    (folder / locked).mkdir(parents=True)
    trained = count_runs(monkeypatch)
    said: list[str] = []
    with open(folder / locked / ".claim", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        def end_other_process(seconds: float) -> None:
            # All that does not depend on the locked run is finished: 3 runs to choose the values,
            # and both seeds of the other method.
            assert len(trained) == 5
            fcntl.flock(lock, fcntl.LOCK_UN)

        monkeypatch.setattr("research.runs.sweep.time", SimpleNamespace(sleep=end_other_process))
        finished = train_missing(comparison, comparison.sizes, folder, {}, said.append)
    assert "other processes train the last 1 runs: waiting for them" in said
    assert trained[5] == locked and len(set(trained)) == len(trained) == len(finished) == 8


def test_mistakes_are_explained_in_one_sentence(tiny: Path, mistake: Callable[..., str]) -> None:
    def error(old: str, new: str, *options: str) -> str:
        assert old in TINY
        tiny.write_text(TINY.replace(old, new))
        return mistake(*arguments(tiny, *options))

    averaging = "GradientAveraging(8)"
    assert "every step tries 1 values of optimizer.learning_rate, but every method must try 2" in (
        error(averaging, f"{averaging}, values=(1.0,)")
    )
    assert "GradientAveraging has no `perod` to tune" in (
        error(averaging, f'{averaging}, tuned="algorithm.perod"')
    )
    assert "must not contain the tuning seed 0" in error("seeds=(1, 2)", "seeds=(0, 1)")
    assert "there is no method 'local'" in error('("local SGD",)', '("local",)')
    assert "must have different names" in error('"every step"', '"local SGD"')
    assert "--sizes smal: did you mean `small`?" in error("", "", "--sizes", "smal")
    assert "defines no `comparison = Comparison(...)`" in error("comparison =", "other =")
    assert "--methods local: " in error("", "", "--methods", "local")
    assert "--quick has a size of its own" in error("", "", "--quick")
    assert "defines no `method = Method(...)`" in error("", "", "--add", str(tiny))
    assert "there is no file" in mistake("compare", tiny.parent / "none.py")


# The table ----------------------------------------------------------------------------------------


def results(comparison: Comparison, losses: dict[str, list[float | None]]) -> dict[str, RunResult]:
    """Returns runs with these losses by method and seed. The second value is the best."""
    finished = {}
    for method in comparison.methods:
        first, second = comparison.values
        planned: list[tuple[float, int, float | None]] = [(first, 0, 9.0), (second, 0, 1.0)]
        planned += [
            (second, s, x) for s, x in zip(comparison.seeds, losses[method.name], strict=True)
        ]
        for value, seed, loss in planned:
            run = plan(comparison, method, comparison.sizes[0], value, seed)
            finished[run.name] = RunResult(
                run.name, method.name, "small", value, seed, loss, 650, 16, 0.5, 1.0,
                [{"step": 6, "validation_loss": loss or 0, "bytes_sent_total": 125e3,
                  "messages_sent_total": 100}], "", "", "", {},
            )  # fmt: skip
    return finished


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("optimum", "tuned", "tried", "star"),
    [
        (0.2, "learning_rate", [0.1, 0.2, 0.4], ""),
        (1.6, "learning_rate", [0.1, 0.2, 0.4, 0.8, 1.6, 3.2], ""),
        (0.05, "learning_rate", [0.1, 0.2, 0.4, 0.05, 0.025], ""),
        (100, "learning_rate", [0.1, 0.2, 0.4, 0.8, 1.6, 3.2], "*"),  # three widenings
        (100, "momentum", [0.1, 0.2, 0.4, 0.8], "*"),  # 1.6 is no momentum
    ],
)
def test_a_grid_grows_until_its_best_value_is_inside(tiny, optimum, tuned, tried, star) -> None:
    comparison = load_comparison(tiny)
    method = replace(comparison.methods[0], tuned=f"optimizer.{tuned}")
    comparison = replace(comparison, methods=(method,), values=(0.1, 0.2, 0.4), widenings=3)
    finished: dict[str, RunResult] = {}
    while missing := [
        run
        for run in needed_runs(comparison, comparison.sizes, finished)
        if run.name not in finished
    ]:
        run, loss = missing[0], 1 + math.log(missing[0].value / optimum) ** 2
        finished[run.name] = RunResult(
            run.name, method.name, "small", run.value, run.seed, loss, 650, 16, 0.5, 1.0, [], "",
            "", "", {},
        )  # fmt: skip
    assert [run.value for run in finished.values() if run.seed == 0] == tried
    [row] = rows_of(comparison, comparison.sizes[0], finished)
    assert row.value == min(optimum, max(tried)) and row.is_at_edge == bool(star)
    assert len(finished) == len(tried) + 2


def test_rows_have_the_seconds_on_a_network_and_the_diverged_runs(tiny: Path) -> None:
    comparison = load_comparison(tiny)
    finished = results(comparison, {"every step": [2.0, 4.0], "local SGD": [None, 3.0]})
    every_step, local = rows_of(comparison, comparison.sizes[0], finished)
    # 6 steps of 0.5 s, 125 kB at 1 Mbit/s, and 100 messages of 10 ms.
    [network] = comparison.networks
    assert every_step.seconds(network) == pytest.approx([3 + 1 + 1])
    # One of 100 hosts fails every 1,000 s and returns at once. Both changes stop all for 50 s.
    stops = Assumptions(100 * 1000, 1, repair_seconds=50, recovery_seconds=50, snapshot_every=0)
    failing = replace(network, failures=Failures(100, stops))
    # The simulation has about 8,000 failures, so their number varies by 1 %.
    assert every_step.seconds(failing) == pytest.approx([5 * 1.1], rel=0.005)
    assert every_step.curve("validation_loss") == [3]
    assert local.losses == [3.0] and local.curve("validation_loss") == [3]
    assert not effects(comparison, [every_step, local])  # not without all seeds


def test_an_effect_is_shown_or_denied_only_by_its_whole_interval(tiny: Path) -> None:
    # The quantile of Student's t with 2 degrees of freedom is 4.303 (any table of it).
    assert interval([1, 2, 3]) == pytest.approx((2, 2 - 4.303 / 3**0.5, 2 + 4.303 / 3**0.5), 1e-3)
    assert interval([1]) == (1, -math.inf, math.inf)
    comparison = replace(load_comparison(tiny), seeds=(1, 2, 3))

    def verdict(margin: float, claim: Claim = comparison.claims[0]) -> str:
        # Differences of 1, 2 and 3 %: the interval is -0.48 to 4.48 %.
        losses = {"every step": [1.0, 2.0, 3.0], "local SGD": [1.01, 2.04, 3.09]}
        claims = (replace(claim, margin=margin),)
        with_claim = replace(comparison, claims=claims)
        finished = results(with_claim, losses)  # type: ignore[arg-type]
        [effect] = effects(with_claim, rows_of(with_claim, comparison.sizes[0], finished))
        assert effect.difference.mean == pytest.approx(2)
        return claims_table([effect])[1][-1]

    expected = ["not seen at this size", "open", "open", "shown"]
    assert [verdict(margin) for margin in (-1, 0, 4, 5)] == expected


def test_the_settings_of_a_run_are_the_same_text_in_every_process() -> None:
    """Settings leave out defaults, so that a new setting does not change the names of old runs."""
    assert settings(SGD(learning_rate=0.5, momentum=0.0)) == "SGD(learning_rate=0.5)"
    assert " at 0x" not in settings(Experiment(optimizer=count_runs))  # type: ignore[arg-type]


# Low-communication training -----------------------------------------------------------------------


def test_low_communication_has_valid_runs_that_end_with_an_exchange() -> None:
    comparison = load_comparison(LOW_COMMUNICATION)
    assert len(comparison.methods) >= 14 and len(comparison.seeds) >= 3
    for size in comparison.sizes:
        assert size.steps % 30 == 0
        for method in comparison.methods:
            comparison.experiment(method, size, comparison.values[0], 1).check()


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("part", range(PARTS))
def test_the_quick_form_trains_every_method(part, research):
    names = [method.name for method in load_comparison(LOW_COMMUNICATION).methods[part::PARTS]]
    output = research("compare", LOW_COMMUNICATION, "--quick", "--methods", *names).stdout
    for name in names:
        assert f"\n  {name} " in output
    assert "diverged" not in output and "nothing was written" in output


@pytest.mark.exhaustive
def test_the_published_page_follows_from_its_runs_and_the_present_settings(tmp_path: Path) -> None:
    published = LOW_COMMUNICATION.parents[2] / "docs" / "results" / "low_communication"
    write_page(load_comparison(LOW_COMMUNICATION), read_results(published), tmp_path)
    assert (tmp_path / "README.md").read_text() == (published / "README.md").read_text()
    assert read_results(tmp_path) == read_results(published)


@pytest.mark.exhaustive
def test_the_published_page_has_every_method_with_its_best_value_inside_the_grid() -> None:
    comparison = load_comparison(LOW_COMMUNICATION)
    finished = read_results(LOW_COMMUNICATION.parents[2] / "docs" / "results" / "low_communication")
    by_size = [rows_of(comparison, size, finished) for size in comparison.sizes]
    assert len(by_size[0]) == len(comparison.methods)
    assert not [row.method.name for rows in by_size for row in rows if row.is_at_edge]
