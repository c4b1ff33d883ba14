"""Shows reports: in a terminal, in a file that is wide enough for tables, or as HTML."""

import base64
import sys
from html import escape
from itertools import repeat
from typing import IO, Any

from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from research.base.plain_text import printable
from research.errors import is_interactive

WIDTH = 140
"""Width of the output in characters, if it is not a terminal."""


class PlainConsole(Console):
    """A console that prints `[bold]`, `:smile:` and escape bytes in names as they are."""

    def render_str(self, text: str, **options: Any) -> Text:  # type: ignore[override]
        """Returns `text` without interpreting any of it."""
        options.update(markup=False, emoji=False)
        return super().render_str(printable(text), **options)


def report_console(file: IO[str] | None = None) -> Console:
    """Returns a console that prints to `file` (None: standard output)."""
    if file is not None:
        return PlainConsole(file=file, width=WIDTH, force_jupyter=False, color_system=None)
    console = PlainConsole()
    return console if console.is_terminal else PlainConsole(width=WIDTH)


def as_html(part: Any) -> str:
    """Returns a report of texts, tables and pictures in the colors of the page around it."""

    def tag(name: str, text: Any, style: str = "") -> str:
        return f'<{name} style="{style}">{escape(printable(str(text).strip()))}</{name}>'

    if isinstance(part, Group):  # the classes keep MathJax from reading $ in a name
        inner = "".join(map(as_html, part.renderables))
        return f'<div class="tex2jax_ignore mathjax_ignore" style="overflow-x:auto">{inner}</div>'
    if isinstance(part, Text):
        mark = "; border-left:4px solid #c4683c; padding-left:8px" * (part.style == "yellow")
        return tag("p", part, f"white-space:pre-wrap; margin:8px 0{mark}")
    if not isinstance(part, Table):
        title = escape(part.axes[0].get_title("left"))
        source = f"data:image/png;base64,{base64.b64encode(part.small_png()).decode()}"
        style = f"display:block; margin:12px 0; width:{110 * part.get_figwidth():.0f}px"
        return f'<img alt="{title}" src="{source}" style="{style}; max-width:100%">'
    wraps = {"left": "left", "right": "right; white-space:nowrap"}
    styles = [f"padding:2px 8px; text-align:{wraps[each.justify]}" for each in part.columns]
    rows = zip(*([column.header, *column.cells] for column in part.columns), strict=True)
    cells = (map(tag, repeat("td" if n else "th"), row, styles) for n, row in enumerate(rows))
    table = "".join(f"<tr>{''.join(row)}</tr>" for row in cells)
    title = tag("p", part.title or "", "font-weight:bold; margin:14px 0 2px")
    caption = tag("small", part.caption or "", "white-space:pre-wrap")
    return f'{title}<table style="margin:0">{table}</table>{caption}'


class ProgressBar:
    """Shows how far a search is: in one output of a notebook, or else as lines in a log."""

    _output: Any = None

    def __call__(self, done: int, limit: int, text: str) -> None:
        text = printable(f"{done + 1} of at most {limit}: {text}" if done < limit else text)
        if not is_interactive():
            print(f"[{'#' * done:.<{limit}}] {text}", file=sys.stderr, flush=True)
            return
        from IPython.display import display

        bar = f'<progress value="{done}" max="{limit}"></progress> {escape(text)}'
        self._output = self._output or display({}, raw=True, display_id=True)
        self._output.update({"text/html": bar, "text/plain": text}, raw=True)
