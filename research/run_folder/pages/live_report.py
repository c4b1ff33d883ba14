"""Shows a run in a notebook while it trains: a live bar and a loss curve.

The picture is SVG that is written as text. It takes about a millisecond, needs no widget, and stays
in an executed notebook. It names no path.
"""

import math
import time
from collections.abc import Iterator, Sequence
from html import escape
from types import TracebackType
from typing import Any

import numpy as np

from research.errors import Diverged, worded
from research.run_folder.progress import ProgressReport
from research.run_folder.storage.metrics import Record

EVERY_SECONDS = 0.5
"""Minimum time between two versions of the live picture."""


MAX_SHARE = 0.005
"""Maximum share of the training time in which it is drawn."""


STRETCHES = 150
"""A longer curve is cut into this number of stretches, and keeps the two extremes of each."""


COLORS = {"loss": "#2f6690", "validation_loss": "#c4683c"}


TEXT, MUTED, GRID = "#24292f", "#6e7781", "#d8dee4"


WIDTH, LEFT, RIGHT, CHART_HEIGHT = 560, 58, 540, 170  # pixels


class LiveReport(ProgressReport):
    """Shows the progress as a bar and a loss curve, in one output of a notebook's cell."""

    def __init__(self, start: int, steps: int, unit: str):
        super().__init__(start, steps, unit)
        self._bar = None  # that of a terminal
        self._losses = Losses()
        self._output: Any = None
        self._step, self._phase, self._speed, self._accuracy = start, "first step", "", ""
        self._time_left, self._next = "", 0.0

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
        self._phase = "finished" if self._step >= self._steps else "stopped"
        if isinstance(error, Exception):
            self._phase = "diverged" if isinstance(error, Diverged) else "ended by an error"
        self._speed, self._time_left, self._next = "", "", 0.0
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

    def line(self, text: str) -> None:
        super().line(worded(text) if text.startswith("warning: ") else text)

    def _draw(self) -> None:
        """Replaces the picture, if it is old enough."""
        if (began := time.perf_counter()) < self._next:
            return
        from IPython.display import display

        title = f"{self._phase}: step {self._step:,} of {self._steps:,}"
        pace = ", ".join(filter(None, (self._speed, self._time_left)))
        done = (RIGHT - LEFT) * min(self._step / max(self._steps, 1), 1)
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
        self._next = now + max(EVERY_SECONDS, (now - began) / MAX_SHARE)


class Losses:
    """The finite training and validation losses of a run, with their steps."""

    def __init__(self, records: Sequence[Record] = ()):
        self.curves: dict[str, tuple[list[float], list[float]]] = {n: ([], []) for n in COLORS}
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        """Adds the losses of a later step."""
        for name, (steps, values) in self.curves.items():
            if math.isfinite(record.get(name, math.nan)):
                steps.append(record["step"])
                values.append(record[name])

    def chart(self, steps: int, top: int) -> Iterator[str]:
        """Yields the SVG elements of a chart from step 0 to `steps`, below the pixel row `top`."""
        shown = {name: _outline(*curve) for name, curve in self.curves.items() if curve[0]}
        if not shown:
            return
        low = min(values.min() for _, values in shown.values())
        high = max(values.max() for _, values in shown.values())
        is_logarithmic = low > 0 and high > 30 * low
        scale: Any = np.log10 if is_logarithmic else np.asarray
        low, high = float(scale(low)), float(scale(high))
        margin = 0.05 * (max(high - low, 1e-4 * abs(high)) or 1)
        low, high = low - margin, high + margin
        bottom, end = top + CHART_HEIGHT - 22, max(steps, 1, *(s[-1] for s, _ in shown.values()))

        def place(step: Any, height: Any) -> tuple[Any, Any]:
            share = (height - low) / (high - low)
            return LEFT + (RIGHT - LEFT) * step / end, bottom - (bottom - top - 22) * share

        for tick in _ticks(low, high, whole=is_logarithmic):
            _, y = place(0, tick)
            yield f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="{GRID}"/>'
            yield _text(f"{10**tick if is_logarithmic else tick:g}", LEFT - 6, y + 4, MUTED, "end")
        yield f'<path d="M{LEFT} {bottom}H{RIGHT}" stroke="{MUTED}"/>'
        for tick in _ticks(0, end, whole=True):
            label = f"{tick:,.0f}" if tick else "step 0"
            yield _text(label, place(tick, low)[0], bottom + 15, MUTED, "middle")
        for number, (name, (at, values)) in enumerate(shown.items()):
            points = [*zip(*place(at, scale(values)), strict=True)]
            line = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
            color, label = COLORS[name], f"{name.replace('_', ' ')} {self.curves[name][1][-1]:.4g}"
            yield f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="1.5"/>'
            for x, y in points if name != "loss" and len(points) <= 40 else points[-1:]:
                yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="2.5" fill="{color}"/>'
            yield _text(label, LEFT + 110 * number, top + 12, color)


def _outline(steps: list[float], values: list[float]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the points of a curve that are drawn. They include its ends and its spikes."""
    losses, last = np.array(values, float), len(values) - 1
    length = math.ceil(len(values) / STRETCHES)
    stretches = np.pad(losses, (0, -len(values) % length), "edge").reshape(-1, length)
    starts = length * np.arange(len(stretches))
    rows = np.unique([0, last, *(starts + stretches.argmin(1)), *(starts + stretches.argmax(1))])
    return np.array([steps[row] for row in rows], float), losses[rows]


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
