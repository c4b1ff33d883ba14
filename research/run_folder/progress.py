"""Progress on the terminal: a live bar with loss, speed and time left, or plain lines in a log."""

import time
from collections.abc import Sequence
from types import TracebackType

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Column

from research.base.plain_text import clock, printable
from research.hosts.group.log import is_terminal
from research.run_folder.storage.logs.metrics import Record

DRAW_EVERY = 1.0
"""Seconds between two updates of the live bar."""

LINES = 10
"""Minimum number of lines that stay on a terminal. Each evaluation has its own line."""

PHASE_WIDTH = len("evaluating")


class ProgressReport:
    """Shows a run's progress from step `start` to `steps`. Prints nothing if `quiet`, as on all
    processes but the first."""

    def __init__(self, start: int, steps: int, unit: str, quiet: bool = False):
        self._start = start
        self._steps = steps
        self._quiet = quiet
        self._rate = f"{unit}_per_second"
        self._unit = unit
        self._drawn = time.perf_counter()
        self._measured: tuple[int, float] | None = None
        """The first logged step and its time. What is before it is slow, and says little."""
        self._last_line = start
        self._bar: Progress | None = None
        if not quiet and is_terminal():
            self._bar = Progress(
                TextColumn("{task.description}", table_column=Column(width=PHASE_WIDTH)),
                BarColumn(None, table_column=Column(ratio=1)),  # takes the rest of the line
                MofNCompleteColumn(),
                TextColumn("{task.fields[figures]}"),
                TimeRemainingColumn(compact=True, table_column=Column(width=len("0:00:00"))),
                console=Console(),
                auto_refresh=False,  # a thread that draws takes time from the step
                transient=True,
                expand=True,
            )
            figures = " " * len(self._figures(0.0, 0.0))
            self._task = self._bar.add_task(
                "first step", total=steps or None, completed=start, figures=figures
            )

    def show_earlier(self, records: Sequence[Record]) -> None:
        """Takes the records from before a resume. A terminal does not show them."""

    def __enter__(self) -> "ProgressReport":
        if self._bar is not None:
            self._bar.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def plan(self, steps: int) -> None:
        """Takes the number of steps of a run that began without one, as 0."""
        self._steps = steps
        if self._bar is not None:
            self._bar.update(self._task, total=steps)

    def enter(self, phase: str) -> None:
        """Names what the run is doing now, in front of the live bar. Does nothing in a log."""
        if self._bar is not None:
            self._bar.update(self._task, description=phase, refresh=True)

    def advance(self, step: int) -> None:
        """Moves the live bar, at most once per second. Does nothing in a log."""
        if self._bar is not None:
            self._bar.update(self._task, completed=step, description="training")
            now = time.perf_counter()
            if now - self._drawn >= DRAW_EVERY:
                self._drawn = now
                self._bar.refresh()

    def log(self, record: Record) -> None:
        """Shows the metrics of a logged step."""
        step = int(record["step"])
        position = f"step {step}/{self._steps}".ljust(len(f"step {self._steps}/{self._steps}"))
        if not self._steps:
            position = f"step {step}"
        loss = record.get("loss")  # a skipped batch has none
        figures = self._figures(loss, record[self._rate])
        validation = ""
        if "validation_loss" in record:
            validation = f"  validation loss {_loss(record['validation_loss'])}"
            if "validation_accuracy" in record and self._unit == "examples":
                validation += f"  accuracy {100 * record['validation_accuracy']:.2f} %"
        if self._bar is None:
            self.line(f"{position}  {figures}  {self._left(step):<12}{validation}".rstrip())
            return
        self._bar.update(self._task, completed=step, figures=figures)
        if validation or 0 < self._steps - self._start <= (step - self._last_line) * LINES:
            self._last_line = step
            # The bar has the speed and the time left. Without them, the line fits 80 columns.
            self.line(f"{position}  {self._loss_text(loss)}{validation}".rstrip())

    def line(self, text: str) -> None:
        """Prints a line above the live bar, or to the log."""
        if not self._quiet:
            print(printable(text), flush=True)

    def _left(self, step: int) -> str:
        """Returns the time left after `step`, or an empty text if it is the first logged step."""
        now = time.perf_counter()
        if self._measured is None or not self._steps:
            self._measured = step, now
            return ""
        first, then = self._measured
        return f"{clock((now - then) / max(step - first, 1) * (self._steps - step))} left"

    def _figures(self, loss: float | None, rate: float) -> str:
        """Returns the loss and the speed, always with the same width."""
        speed = f"{rate:,.0f}" if rate < 999_999.5 else f"{rate / 1e6:,.1f} M"
        if self._unit == "steps" and rate < 100:
            speed = f"{rate:.2f}"
        return f"{self._loss_text(loss)} {speed:>7} {self._unit}/s"

    def _loss_text(self, loss: float | None) -> str:
        if loss is None and self._unit == "steps":  # a user's own loop need not log one
            return ""
        return f"loss {_loss(loss)}"


def _loss(value: float | None) -> str:
    if value is None:
        return "skipped"
    return f"{value:.4f}".ljust(7) if abs(value) < 100 else f"{value:.3g}".ljust(7)
