"""A named risk is refused unless the user accepts it, and the run's folder records it."""

import json
from pathlib import Path
from typing import Any

import pytest

import research
from research.base.risks import NAMES, refuse_unless_accepted
from research.errors import UserError
from research.runs.preparation.prepare import prepare


def recorded(run: Path) -> list[tuple[str, int, str]]:
    risks = json.loads((run / "risks.json").read_text())["risks"]
    return [(risk["name"], risk["step"], risk["cause"]) for risk in risks]


def meeting(cause: str) -> Any:
    """Returns a `prepare` that finds other examples."""

    def prepare_with_risk(*arguments: Any, **options: Any) -> Any:
        refuse_unless_accepted("changed-examples", cause, "restore them")
        return prepare(*arguments, **options)

    return prepare_with_risk


def digits(directory: Path, **settings: Any) -> research.Experiment:
    run = research.RunConfig(directory=str(directory), steps=1, tensorboard=False, **settings)
    return research.Experiment(research.LinearConfig(), research.ImagesConfig("digits"), run=run)


def test_an_acceptance_covers_one_change(tmp_path: Path) -> None:
    run = research.train(digits(tmp_path, accept="changed-examples"))
    assert not (run / "risks.json").exists()  # it has met none
    words = "row 1 is new: restore them, or accept this risk with --run.accept changed-examples"
    with pytest.raises(UserError, match=words):
        research.resume(run, steps=2, prepare=meeting("row 1 is new"))
    research.resume(run, steps=2, prepare=meeting("row 1 is new"), accept="changed-examples")
    research.resume(run, steps=3, prepare=meeting("row 1 is new"))  # as a requeued job does
    with pytest.raises(UserError, match="row 2 is new"):
        research.resume(run, steps=4, prepare=meeting("row 2 is new"))
    assert recorded(run) == [("changed-examples", 1, "row 1 is new")]


def test_an_own_loop_accepts_and_records_a_risk(tmp_path: Path) -> None:
    def loop(steps: int, cause: str, **options: Any) -> None:
        with research.open_run(tmp_path, steps, tensorboard=False, **options) as run:
            weight = run.restore_or(lambda: 1.0)
            for _ in run:
                refuse_unless_accepted("changed-examples", cause, "restore them")
                run.record(weight, loss=weight)

    loop(1, "row 1 is new", accept="changed-examples")
    loop(2, "row 1 is new")
    with pytest.raises(UserError, match='accept="changed-examples"'):
        loop(3, "row 2 is new")
    assert recorded(tmp_path) == [("changed-examples", 0, "row 1 is new")]


def test_an_unknown_risk_is_refused_with_all_names(mistake: Any) -> None:
    assert ", ".join(NAMES) in mistake("train", "digits", "--run.accept", "all")
    with pytest.raises(UserError, match="the risks are"), research.open_run("x", 1, accept="all"):
        pass


def test_the_manual_explains_each_risk() -> None:
    page = (Path(__file__).parents[2] / "docs" / "command_line.md").read_text()
    assert [name for name in NAMES if f"| `{name}` |" not in page] == []
