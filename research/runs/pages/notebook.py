"""The card of a run in a notebook: its state, its scores, its settings and its loss curve."""

import base64
import math
import os
from html import escape
from pathlib import Path

from research.base.plain_text import clock, listed, printable
from research.run_folder.pages.live_report import (
    CHART_HEIGHT,
    Losses,
    svg,
)
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.logs.metrics import Record, read
from research.run_folder.storage.outcomes import state_of
from research.runs.pages.run_page import options_of
from research.runs.plots.console import Answer, as_html
from research.runs.storage.guarantee import as_clause, privacy_warning, spent_on_votes


def run_card(folder: RunFolder, chosen: int | str | None = None) -> dict[str, str]:
    """Returns the facts of a run as text, and as HTML with its losses, by their media types.

    `chosen` is the checkpoint with which it was loaded. No code of the run is executed.
    """
    records = read(folder.metrics)
    steps = folder.read("config").get("run", {}).get("steps", 0)
    found = _facts(folder, records, steps) | {"loaded": "" if chosen is None else f"step {chosen}"}
    facts = {name: printable(text) for name, text in found.items() if text}
    title = printable(f"Run {folder.path.absolute().name}")
    picture = ""
    if elements := [*Losses(records).chart(steps, top=4)]:
        encoded = base64.b64encode(svg(elements, 4 + CHART_HEIGHT).encode()).decode()
        picture = f'<img alt="loss by step" src="data:image/svg+xml;base64,{encoded}">'
    return {
        "text/plain": "\n".join(
            [title, *(f"  {name:<10}  {text}" for name, text in facts.items())]
        ),
        "text/html": f'<b>{escape(title)}</b><div style="display: flex; flex-wrap: wrap; '
        f'align-items: flex-start"><div style="flex: 0 1 36em">{as_html(Answer(facts))}</div>'
        f"{picture}</div>",
    }


def _facts(folder: RunFolder, records: list[Record], steps: int) -> dict[str, str]:
    last = records[-1] if records else {}
    step = max([int(last.get("step", 0)), *complete_steps(folder.checkpoints)])
    state = f"{state_of(folder, step, steps)} at step {step:,}"
    if steps:  # a loop over epochs does not know its number of steps
        state += f" of {steps:,}"
    evaluated = next((each for each in reversed(records) if "validation_loss" in each), {})
    scores = [
        f"{name.removeprefix('validation_')} {value:.4g}"
        for name, value in evaluated.items()
        if name.startswith("validation_")
    ]
    program, privacy = read_json(folder.path / "step.json"), ""
    axes = {axis: size for axis, size in program.get("mesh", {}).items() if size > 1}
    count, mesh = math.prod(axes.values()), " × ".join(f"{a} {n}" for a, n in axes.items())
    devices = f"{count} {program.get('device')} device{'s' * (count > 1)}" if program else ""
    if "epsilon" in (last := {**last, **spent_on_votes(folder)}):
        privacy = f"ε = {last['epsilon']:.2f} at δ = {last['delta']:g}"
        privacy += as_clause(privacy_warning(folder.path))
    settings = [
        f"{each['option'][2:].replace('-', '_')}={_without_home(each['value']):.60}"
        for each in options_of(folder)
    ]
    return {
        "state": state + (f", after {clock(last['seconds'])}" if "seconds" in last else ""),
        "loss": f"{last['loss']:.4g}" if "loss" in last else "",
        "validation": f"{listed(scores, 6)} (step {evaluated['step']:,.0f})" if scores else "",
        "privacy": privacy,
        "mesh": f"{mesh}, on {devices}" if mesh else devices,
        "settings": listed(settings, 30) if settings else "",
    }


def _without_home(text: str) -> str:
    """Returns `text` with its paths relative to the current folder, or else to the home folder."""
    for folder, short in ((Path.cwd(), ""), (Path.home(), "~/")):
        text = text.replace(f"{folder}{os.sep}", short)
    return text
