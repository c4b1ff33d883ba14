"""Writes the pages of commands and metrics from the code."""

import contextlib
import io
from unittest.mock import patch

from research.runs.storage.metric_names import METRICS
from research.tools.cli.main import COMMANDS
from research.tools.cli.main import main as research

WIDTH = "88"
"""Columns of the help texts, so that they fit on the page."""


def command_page() -> str:
    """Returns a page with the help text of every command."""
    lines = ["# Commands: all options of `research`", ""]
    lines += ["Settings of a run have [pages of their own](options/index.md).", ""]
    for command, (_, _, text) in COMMANDS.items():
        lines += [f"## `research {command}`", "", f"{text[0].upper()}{text[1:]}.", ""]
        lines += ["```text", help_text(command), "```", ""]
    return "\n".join(lines)


def help_text(command: str) -> str:
    """Returns what `research COMMAND --help` prints."""
    output = io.StringIO()
    with (
        patch.dict("os.environ", COLUMNS=WIDTH, NO_COLOR="1"),
        contextlib.redirect_stdout(output),
        contextlib.suppress(SystemExit),
    ):
        research([command, "--help"])
    return output.getvalue().strip()


def metric_page() -> str:
    """Returns a page with the unit and the meaning of every metric."""
    lines = ["# Metrics: names, units and meaning", ""]
    lines += [
        "Every logged step is a line of `metrics.jsonl` in the run folder. Evaluations during"
    ]
    lines += ["a run add the same names with `validation_` in front. N is a number.", ""]
    for topic, metrics in METRICS.items():
        lines += [f"## {topic}", "", "| metric | unit | meaning |", "|---|---|---|"]
        lines += [f"| `{name}` | {m.unit} | {m.meaning} |" for name, m in metrics.items()]
        lines.append("")
    return "\n".join(lines)
