"""The features of every run folder, as hooks: logs, timed saves, snapshots and times.

A hook gets the run, and can attach further hooks to it. `train` adds its own between these.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import cache, partial
from statistics import fmean

from research.base.file_status import exists
from research.base.step_calls import listening_to_steps
from research.errors import UserError
from research.hosts.group.log import spinner, warn_of_cost
from research.hosts.group.processes import broadcast_from_process_0, count, is_first
from research.hosts.launcher.supervision import GROWTH
from research.run_folder.lifecycle import OpenRun
from research.run_folder.recorder import Agenda
from research.run_folder.restoring import shared_segments
from research.run_folder.storage.json_files import RESTORE
from research.run_folder.storage.logs.metrics import (
    JsonLines,
    MediaFiles,
    Record,
    TensorBoard,
    WeightsAndBiases,
    remove_records_after,
)
from research.run_folder.storage.memory.snapshots import Snapshots, TimedSnapshots
from research.run_folder.tally import TALLIES, Tally
from research.run_folder.timing.pace import LoopPace
from research.run_folder.timing.utilization import CalledSteps, utilization


def attach_folder_features(run: OpenRun) -> None:
    """Attaches the hooks of every run. Its snapshots come later, when its position is known."""
    if is_first():
        run.on_start += [measure_goodput, open_logs, keep_tally, open_tensorboard, open_wandb]
    run.on_start += [watch_saves, save_by_time]


def open_logs(run: OpenRun) -> None:
    """Opens `metrics.jsonl` and the page, without the records of steps that run again."""
    run.records = remove_records_after(run.folder.metrics, run.step)
    lines = JsonLines(run.folder.metrics)
    run.track(lines)
    run.on_snapshot.append(lines.flush)  # a resume from memory would skip the records that wait
    run.on_finish.append(lambda _: lines.complete())  # the last checkpoint is safe by then
    run.on_media.append(MediaFiles(run.folder.path, run.step).show)
    run.track(run.new_page())


def keep_tally(run: OpenRun) -> None:
    """Continues the tally of the restored step, and writes the present one before each save."""
    path = run.folder.path / TALLIES
    if exists(path):
        saved = {line["step"]: line for line in remove_records_after(path, run.step)}
        try:
            run.tally = Tally(saved.get(run.step))
        except (KeyError, TypeError) as error:
            raise UserError(f"{path} is damaged ({error}): {RESTORE}") from None

    def write() -> None:
        if (run.tally.spreads or any(run.tally.totals.values())) and not run.folder.loss():
            with closing(JsonLines(path)) as lines:
                lines.log({"step": run.step} | run.tally.to_json())

    run.on_checkpoint.append(write)
    run.on_snapshot.append(write)


def open_tensorboard(run: OpenRun) -> None:
    """Writes the records as TensorBoard events, unless that is turned off."""
    if run.config.tensorboard:
        with spinner("starting TensorBoard's log"):
            board = TensorBoard(run.folder.tensorboard, run.step)
        run.track(board)
        run.on_media.append(board.show)


def open_wandb(run: OpenRun) -> None:
    """Sends the records to Weights & Biases, if the run has a project there."""
    if (project := run.config.wandb_project) is not None:
        wandb = WeightsAndBiases(project, run.folder.path, run.settings())
        run.track(wandb)
        run.on_media.append(wandb.show)
        run.on_private.append(wandb.keep_private)


def watch_saves(run: OpenRun) -> None:
    """Ends the run as soon as a save has failed. It would lose all steps until the next one."""
    run.on_step.append(lambda _: run.checkpoints.check())


def save_by_time(run: OpenRun) -> None:
    """Saves after `--run.checkpoint-minutes` without a save."""
    if (minutes := run.config.checkpoint_minutes) is not None:
        run.on_step.append(partial(SaveTimer(60 * minutes, run.step).plan, run))


class SaveTimer:
    """Saves when some time has passed without a save.

    The clock of process 0 decides. The others ask for it a few times between two saves, at steps
    that process 0 has named.
    """

    def __init__(self, seconds: float, step: int):
        self._interval = seconds
        self._step_of_decision = step + 1
        self._saved_step = step
        self._saved_time = time.monotonic()

    def plan(self, loop: OpenRun, agenda: Agenda) -> None:
        """Adds a save to the `agenda` if it is due."""
        if loop.step >= self._step_of_decision and not agenda.saves:
            proposal = self._steps_to_wait(loop.step)
            wait = int(broadcast_from_process_0("steps to a save", str(proposal)))
            agenda.saves = wait == 0
            self._step_of_decision = loop.step + wait
        if agenda.saves:
            self._saved_step = loop.step
            self._saved_time = time.monotonic()

    def _steps_to_wait(self, step: int) -> int:
        """Returns half the estimated steps until the save, and at most as many as were timed."""
        steps = step - self._saved_step
        seconds = time.monotonic() - self._saved_time
        steps_left = steps * (self._interval - seconds) / max(seconds, 1e-9)
        return 0 if steps_left <= 0 else math.ceil(min(steps_left / 2, steps))


def take_snapshots(run: OpenRun) -> None:
    """Keeps copies of the state in host memory, if a launcher has asked for them."""
    every = run.config.snapshot_every
    if every is not None:
        snapshots = Snapshots.from_environment(run.identity, run.folder.path, every)
    else:
        snapshots = TimedSnapshots.from_environment(
            run.identity,
            run.folder.path,
            every=0,
            seconds=run.config.snapshot_seconds,
            state=run.state,
            step=run.step,
        )
    if snapshots is not None:
        snapshots.position = run.position
        snapshots.check_state = run.check_state_once
        snapshots.order = run.order
        snapshots.segments = shared_segments(run.folder)
        run.on_step.append(partial(plan_snapshot, run, snapshots))
        run.on_end.append(lambda _: snapshots.wait())


def plan_snapshot(loop: OpenRun, snapshots: Snapshots, agenda: Agenda) -> None:
    """Copies the state into host memory when that is due, and before a stop."""

    def take() -> None:
        with loop.goodput.saving():
            snapshots.save(loop.step, loop.state)

    if snapshots.due(loop.step) or agenda.stops:
        agenda.tasks += [loop.on_snapshot, take]
        if loop.stop.signal_name == GROWTH:  # to continue with more processes, a snapshot is enough
            agenda.saves = loop.is_due(loop.config.checkpoint_every)


def add_metric(run: OpenRun, name: str, measure: Callable[[Record], float | None]) -> None:
    """Adds a metric to each record, unless it is None or the user's loop has that name."""

    def add(record: Record) -> None:
        if (value := measure(record)) is not None:
            record.setdefault(name, value)

    run.on_record.insert(0, add)


def measure_goodput(run: OpenRun) -> None:
    """Logs `goodput`, and keeps `goodput.json` up to date."""
    goodput = run.goodput
    goodput.begin(run.step)
    run.on_step.append(lambda _: goodput.advance(run.step))
    add_metric(run, "goodput", lambda _: goodput.measure())
    run.resources.callback(goodput.write)


def name_slow_process(run: OpenRun) -> None:
    """Logs the `slowest_process` of a user's own loop, and warns if it delays the others."""
    if count() == 1:
        return
    pace = LoopPace()

    def slowest(record: Record) -> float | None:
        metrics, warning = pace.measure()
        if warning is not None:
            warn_of_cost(f"step {record['step']}: {warning}")
        return metrics.get("slowest_process")

    run.resources.enter_context(listening_to_steps(lambda _: pace.follow_call()))
    run.on_step.append(lambda _: pace.end_step(run.waited_seconds))
    add_metric(run, "slowest_process", slowest)


def measure_loop(per_step: Mapping[str, float], profile: Sequence[int], run: OpenRun) -> None:
    """Logs the totals and the `mfu` of a user's own loop, and traces the steps of `profile`.

    `per_step` has the amounts that the user states, by the names of their totals.
    """
    called = CalledSteps()
    unread: dict[int, Mapping[str, float]] = {}  # the amounts of steps whose metrics are on the way
    flops_since_record: list[float] = []

    def end_step(agenda: Agenda) -> None:
        unread[run.step] = {**called.end_step(), **per_step}

    def add_totals(step: int, values: dict[str, float]) -> None:
        totals = run.tally.totals
        amounts = unread.pop(step)
        flops_since_record.append(amounts["flops"])
        for name, amount in amounts.items():
            # Without a tally, as after `restore_or(step=...)`, earlier steps count like this one.
            totals[name] = totals.get(name, (step - 1) * amount) + amount
            if totals[name] > 0:
                values.setdefault(name, totals[name])

    def mfu(record: Record) -> float | None:
        flops = fmean(flops_since_record)
        flops_since_record.clear()
        return utilization(flops * record["steps_per_second"], called.devices())

    @cache
    def begin_counting() -> None:  # a `check` or a warm-up before the loop trains nothing
        run.resources.enter_context(listening_to_steps(called.add))

    run.before_step.append(begin_counting)
    run.on_step.append(end_step)
    run.on_metrics.append(add_totals)
    add_metric(run, "mfu", mfu)
    if profile:
        from research.run_folder.timing.profiler import Tracer  # imports the cost model

        Tracer(run, profile, lambda: called.calls)
