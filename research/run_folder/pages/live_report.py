"""Shows a run in a notebook while it trains: a live bar and a loss curve.

The picture is SVG that is written as text. It takes about a millisecond, needs no widget, and stays
in an executed notebook. It names no path.
"""

import math
import time
from collections.abc import Iterator, Sequence
from html import escape
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from research.errors import Diverged
from research.run_folder.progress import ProgressReport
from research.run_folder.storage.logs.metrics import Record, outline

if TYPE_CHECKING:
    from IPython.display import DisplayHandle

EVERY_SECONDS = 0.5
"""Minimum time between two versions of the live picture."""


MAX_SHARE = 0.005
"""Maximum share of the training time in which it is drawn."""


STRETCHES = 150
"""A longer curve is cut into this number of stretches, and keeps the two extremes of each."""


COLORS = {"loss": "#2f6690", "validation_loss": "#c4683c"}


TEXT = "#24292f"
MUTED = "#6e7781"
GRID = "#d8dee4"

# In pixels
WIDTH = 560
LEFT = 58
RIGHT = 540
CHART_HEIGHT = 170
MARGIN = 22  # for the legend above a chart, and for the steps below it


class LiveReport(ProgressReport):
    """Shows the progress as a bar and a loss curve, in one output of a notebook's cell."""

    def __init__(self, start: int, steps: int, unit: str):
        super().__init__(start, steps, unit)
        self._bar = None  # that of a terminal
        self._losses = Losses()
        self._output: DisplayHandle | None = None
        self._step = start
        self._phase = "first step"
        self._speed = ""
        self._accuracy = ""
        self._time_left = ""
        self._due_time = 0.0

    def show_earlier(self, records: Sequence[Record]) -> None:
        self._losses = Losses(records)

    def __enter__(self) -> "LiveReport":
        self._draw()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._phase = "finished" if self._step >= self._steps > 0 else "stopped"
        if isinstance(error, Exception):
            self._phase = "diverged" if isinstance(error, Diverged) else "ended by an error"
        self._speed = ""
        self._time_left = ""
        self._due_time = 0.0
        self._draw()

    def enter(self, phase: str) -> None:
        self._phase = phase
        self._draw()

    def advance(self, step: int) -> None:
        self._step = step
        self.enter("training")

    def log(self, record: Record) -> None:
        self._losses.add(record)
        self._speed = f"{record[self._rate]:,.0f} {self._unit}/s"
        self._time_left = self._left(int(record["step"]))
        if "validation_accuracy" in record:
            self._accuracy = f"validation accuracy {100 * record['validation_accuracy']:.2f} %"
        self._draw()

    def _draw(self) -> None:
        """Replaces the picture, if it is old enough."""
        if (began := time.perf_counter()) < self._due_time:
            return
        from IPython.display import display

        title = f"{self._phase}: step {self._step:,}"
        if self._steps:
            title += f" of {self._steps:,}"
        pace = ", ".join(filter(None, (self._speed, self._time_left)))
        done = (RIGHT - LEFT) * min(self._step / (self._steps or math.inf), 1)
        elements = [
            _text(title, LEFT, 16),
            _text(pace, RIGHT, 16, MUTED, "end"),
            f'<path d="M{LEFT} 27H{RIGHT}" stroke="{GRID}" stroke-width="6"/>',
            f'<path d="M{LEFT} 27h{done:.1f}" stroke="{COLORS["loss"]}" stroke-width="6"/>',
            *self._losses.chart(self._steps, top=38),
            _text(self._accuracy, RIGHT, 50, COLORS["validation_loss"], "end"),
        ]
        losses = [f"{name} {v[-1]:.4g}" for name, (_, v) in self._losses.curves.items() if v]
        content = {
            "image/svg+xml": svg(elements, 38 + CHART_HEIGHT),
            "text/plain": ", ".join([title, *losses]),
        }
        if self._output is None:
            self._output = display(content, raw=True, display_id=True)
        else:
            self._output.update(content, raw=True)
        now = time.perf_counter()
        self._due_time = now + max(EVERY_SECONDS, (now - began) / MAX_SHARE)


class Curve(NamedTuple):
    """The points of one loss."""

    steps: list[float]
    values: list[float]


class _Frame(NamedTuple):
    """The area of a chart, which turns steps and heights into pixels."""

    top: int
    last_step: float
    low: float
    high: float

    @property
    def bottom(self) -> int:
        return self.top + CHART_HEIGHT - MARGIN

    def x(self, step: float) -> float:
        return LEFT + (RIGHT - LEFT) * step / self.last_step

    def y(self, height: float) -> float:
        share = (height - self.low) / (self.high - self.low)
        return self.bottom - (self.bottom - self.top - MARGIN) * share


class Losses:
    """The finite training and validation losses of a run, with their steps."""

    def __init__(self, records: Sequence[Record] = ()):
        self.curves = {name: Curve([], []) for name in COLORS}
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Adds the losses of a later step."""
        for name, curve in self.curves.items():
            if math.isfinite(record.get(name, math.nan)):
                curve.steps.append(record["step"])
                curve.values.append(record[name])

    def chart(self, steps: int, top: int) -> Iterator[str]:
        """Yields the SVG elements of a chart from step 0 to `steps`, below the pixel row `top`."""
        shown = {name: _outline(curve) for name, curve in self.curves.items() if curve.steps}
        if not shown:
            return
        lowest = min(min(curve.values) for curve in shown.values())
        highest = max(max(curve.values) for curve in shown.values())
        is_logarithmic = lowest > 0 and highest > 30 * lowest

        def height_of(loss: float) -> float:
            return math.log10(loss) if is_logarithmic else loss

        low = height_of(lowest)
        high = height_of(highest)
        padding = 0.05 * (max(high - low, 1e-4 * abs(high)) or 1)
        last_step = max(steps, 1, *(curve.steps[-1] for curve in shown.values()))
        frame = _Frame(top, last_step, low - padding, high + padding)
        yield from _axes(frame, is_logarithmic)
        for number, (name, curve) in enumerate(shown.items()):
            color = COLORS[name]
            points = [
                (frame.x(step), frame.y(height_of(loss)))
                for step, loss in zip(curve.steps, curve.values, strict=True)
            ]
            line = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
            yield f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="1.5"/>'
            marks_all = name != "loss" and len(points) <= 40
            for x, y in points if marks_all else points[-1:]:
                yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="2.5" fill="{color}"/>'
            label = f"{name.replace('_', ' ')} {curve.values[-1]:.4g}"
            yield _text(label, LEFT + 110 * number, top + 12, color)


def _axes(frame: _Frame, is_logarithmic: bool) -> Iterator[str]:
    for tick in _ticks(frame.low, frame.high, whole=is_logarithmic):
        y = frame.y(tick)
        yield f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="{GRID}"/>'
        yield _text(f"{10**tick if is_logarithmic else tick:g}", LEFT - 6, y + 4, MUTED, "end")
    yield f'<path d="M{LEFT} {frame.bottom}H{RIGHT}" stroke="{MUTED}"/>'
    for tick in _ticks(0, frame.last_step, whole=True):
        label = f"{tick:,.0f}" if tick else "step 0"
        yield _text(label, frame.x(tick), frame.bottom + 15, MUTED, "middle")


def _outline(curve: Curve) -> Curve:
    """Returns the points of a curve that are drawn. They include its ends and its spikes."""
    rows = sorted({*outline(np.array(curve.values), STRETCHES // 2, STRETCHES)})
    return Curve([curve.steps[row] for row in rows], [curve.values[row] for row in rows])


def _ticks(low: float, high: float, whole: bool) -> list[float]:
    """Returns up to 6 round numbers between `low` and `high`."""
    power = 10.0 ** math.floor(math.log10((high - low) / 5))
    gap = next(factor * power for factor in (1, 2, 5, 10) if 5 * factor * power >= high - low)
    gap = max(gap, 1) if whole else gap
    return [number * gap for number in range(math.ceil(low / gap), math.floor(high / gap) + 1)]


def _text(text: str, x: float, y: float, color: str = TEXT, anchor: str = "start") -> str:
    place = f'x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}"'
    return f'<text {place} fill="{color}">{escape(text)}</text>'


def svg(elements: Sequence[str], height: int) -> str:
    """Returns a picture of SVG `elements` on a white ground."""
    size = f'width="{WIDTH}" height="{height}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {height}" '
        f'font-family="sans-serif" font-size="12"><rect {size} fill="white"/>{"".join(elements)}'
        "</svg>"
    )
