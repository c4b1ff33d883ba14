"""The training loop logs, saves and prints at the right steps."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest

import research
from research.base.run_config import RunConfig
from research.errors import RunError
from research.hosts.group.stopping import StopRequest
from research.hosts.launcher.supervision import GROWTH
from research.run_folder.hooks import plan_snapshot
from research.run_folder.recorder import FINITE_METRICS, MetricsLogger
from research.run_folder.storage.folder import RunFolder
from research.runs.loop.loop import Loop

Metrics = dict[str, float]


def metrics(loss: float = 1.0) -> Metrics:
    return {"loss": loss, "gradient_norm": 2.0, "parameter_norm": 3.0}


class Saved:
    """Replaces the checkpoints, and records which steps are saved."""

    def __init__(self) -> None:
        self.steps: list[int] = []

    def save(self, step: int, state: Any, *others: Any) -> None:
        assert state == step  # the state after this step, not after a later one
        self.steps.append(step)

    def wait(self) -> None: ...

    def keep(self, entry: Any) -> None: ...

    def latest(self) -> int | None:
        return max(self.steps, default=None)


class Records:
    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def log(self, record: dict[str, Any]) -> None:
        self.records.append(record)

    def close(self) -> None: ...


class Ran(NamedTuple):
    state: int
    last: int
    records: list[dict[str, Any]]
    saved: list[int]


Run = Callable[..., Ran]


@pytest.fixture
def saved() -> Saved:
    return Saved()


@pytest.fixture
def run(tmp_path: Path, saved: Saved) -> Run:
    def go(
        config: RunConfig,
        start: int = 0,
        bad: dict[int, Metrics] | None = None,
        stop_at: int = 0,
        reason: str = "a test",
        extra_metrics=lambda step, state: {},
        stop_reason=lambda values: None,
        snapshots=None,
    ) -> Ran:
        records = Records()
        with StopRequest() as stop:

            def step(state: int, batch: int) -> tuple[int, Metrics]:
                assert batch == state  # step s (from 0) gets the state after s updates
                if state + 1 == stop_at:
                    stop.ask(reason)
                return state + 1, (bad or {}).get(state + 1, metrics(1 / (state + 1)))

            def feed() -> Iterator[int]:
                yield from range(start, 1000)

            training = SimpleNamespace(
                evaluate=lambda state, split, limit: {"loss": float(state)},
                extra_metrics=extra_metrics,
                data=SimpleNamespace(has_held_out=True),
                engine=SimpleNamespace(
                    metrics_before=lambda step, state: {},
                    step_warning=lambda values: None,
                    undefined_metrics=lambda values: [],
                    stop_reason=stop_reason,
                ),
                batches=SimpleNamespace(indexes=lambda step: np.arange(10) + 100 * step),
            )
            logger = MetricsLogger("examples", 4, start, 10.0)
            loop = Loop(training, config, RunFolder(tmp_path), saved, stop)
            loop.state = loop.step = start
            loop.on_record.append(records.log)
            if snapshots is not None:
                loop.on_step.append(partial(plan_snapshot, loop, snapshots))
            loop.step_function = step
            list(loop.steps(feed(), logger))
        return Ran(loop.state, loop.step, records.records, saved.steps)

    return go


def test_each_logged_step_is_logged_once_in_order(run: Run) -> None:
    ran = run(RunConfig(steps=23, log_every=5, evaluate_every=10, checkpoint_every=7))
    steps = [record["step"] for record in ran.records]
    assert steps == [1, 5, 10, 15, 20, 23]
    assert [s for s, r in zip(steps, ran.records, strict=True) if "validation_loss" in r] == [
        10,
        20,
        23,
    ]
    for record in ran.records:
        assert record["loss"] == 1 / record["step"]  # of this step, not of a later one
        assert record["seconds"] >= 10.0  # includes the time before the resumption
        assert record.get("validation_loss", record["step"]) == record["step"]
    assert ran.saved == [7, 14, 21, 23]
    assert (ran.state, ran.last) == (23, 23)


@pytest.mark.parametrize("start", [0, 5])
def test_a_growing_number_of_dropped_replicas_is_a_warning(
    start: int, run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    """Notes also appear between logged steps. A resumed run does not repeat earlier ones."""
    counts = {step: metrics() | {"replicas_dropped": 2.0 + (step >= 8)} for step in range(1, 13)}
    counts |= {step: metrics() | {"replicas_dropped": 0.0} for step in range(1, 3)}
    run(RunConfig(steps=12, log_every=6), start=start, bad=counts)
    told = [f"note: step {n}: replicas dropped: {c} so far" for n, c in ((3, 2), (8, 3))]
    assert capsys.readouterr().err.splitlines() == (told if start == 0 else told[1:])


def test_with_0_the_run_is_only_evaluated_and_saved_at_the_end(run: Run) -> None:
    ran = run(RunConfig(steps=12, log_every=6, evaluate_every=0, checkpoint_every=0))
    assert ran.saved == [12]
    assert ["validation_loss" in record for record in ran.records] == [False, False, True]


def test_a_resumed_run_logs_the_same_steps(run: Run) -> None:
    ran = run(RunConfig(steps=20, log_every=5), start=8)
    assert [record["step"] for record in ran.records] == [10, 15, 20]


def test_a_request_to_stop_saves_the_current_step(run: Run) -> None:
    ran = run(RunConfig(steps=20, log_every=1, checkpoint_every=0), stop_at=6)
    assert ran.last == ran.state == 6
    assert ran.saved == [6]
    assert ran.records[-1]["step"] == 6


@pytest.mark.parametrize("name", FINITE_METRICS)
@pytest.mark.parametrize("checkpoint_every", [1, 4])
def test_a_state_that_is_not_finite_is_never_saved_and_the_error_names_its_examples(
    name: str, checkpoint_every: int, run: Run, saved: Saved, tmp_path: Path
) -> None:
    bad = {9: metrics() | {name: float("inf")}}
    with pytest.raises(RunError) as error:
        run(RunConfig(steps=20, checkpoint_every=checkpoint_every), bad=bad)
    sentence = str(error.value)
    assert f"{name.replace('_', ' ')} is inf at step 9" in sentence
    assert "examples 800, 801, 802, 803, 804, 805, 806, 807, ..." in sentence
    assert f"the last good checkpoint is {8}" in sentence
    assert f"`research resume {tmp_path}`" in sentence
    assert saved.latest() == 8
    listed = json.loads((tmp_path / "not_finite.json").read_text())
    assert listed["examples"] == list(range(800, 810))


class InMemory(Saved):
    def due(self, step: int) -> bool:
        return step % 4 == 0


@pytest.mark.parametrize(("reason", "on_disk"), [("SIGTERM", [5, 6]), (GROWTH, [5])])
def test_a_stop_takes_a_snapshot_which_is_enough_for_growing(reason, on_disk, run: Run) -> None:
    config, snapshots = RunConfig(steps=20, checkpoint_every=5), InMemory()
    ran = run(config, stop_at=6, reason=reason, snapshots=snapshots)
    assert (snapshots.steps, ran.saved) == ([4, 6], on_disk)


def test_a_state_that_is_not_finite_gets_no_snapshot(run: Run) -> None:
    snapshots = InMemory()
    with pytest.raises(RunError):
        run(RunConfig(steps=20), bad={8: metrics(float("nan"))}, snapshots=snapshots)
    assert snapshots.steps == [4]


def test_a_run_without_steps_neither_compiles_a_step_nor_samples(tmp_path, capfd):
    (tmp_path / "text.txt").write_text("the cat sat on the mat. " * 50)
    data = research.TextConfig(str(tmp_path / "text.txt"), tokenizer="byte", context=8, batch=4)
    model = research.TransformerConfig(layers=1, width=8, heads=1)
    run = research.RunConfig(steps=0, directory=str(tmp_path / "run"))
    folder = research.train(research.Experiment(model=model, data=data, run=run))
    assert (folder / "checkpoints" / "0").exists()
    assert not (folder / "sample.txt").exists()
    assert "compiled " not in "".join(capfd.readouterr())
