"""Shows reports: in a terminal, in a file that is wide enough for tables, or as HTML."""

import base64
import sys
from dataclasses import dataclass
from html import escape
from typing import IO, Any

from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from research.base.plain_text import printable
from research.errors import is_interactive

WIDTH = 140
"""Width of the output in characters, if it is not a terminal."""
BREAKS = "overflow-wrap:anywhere"
"""Style that lets a long path wrap in a narrow window."""
LONGEST_UNBROKEN = 32
"""Number of characters up to which the cell of a table stays on one line."""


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


def time_text(seconds: float) -> str:
    """Returns a duration with its unit: 40 µs, 0.3 ms, 685 ms, 1.55 s."""
    if 0 < seconds < 1e-4:
        return f"{1e6 * seconds:.0f} µs"
    if seconds < 1:
        return f"{1e3 * seconds:.{0 if seconds >= 0.01 else 1}f} ms"
    return f"{seconds:.2f} s"


@dataclass(frozen=True)
class Fold:
    """Parts of a report that a notebook shows after a click on their `title`. A terminal prints
    only the parts."""

    title: str
    parts: Group

    def __rich__(self) -> RenderableType:
        return self.parts


@dataclass(frozen=True)
class Answer:
    """The beginning of a report: a sentence for each of a few questions."""

    sentences: dict[str, str]

    def __str__(self) -> str:
        return "\n".join(f"{name}: {printable(text)}" for name, text in self.sentences.items())

    def __rich__(self) -> RenderableType:
        table = Table.grid(padding=(0, 2))
        table.add_column(style="bold", no_wrap=True)
        table.add_column(overflow="fold")
        for name, sentence in self.sentences.items():
            table.add_row(Text(name), Text(printable(sentence)))
        return table


def as_html(part: Any) -> str:
    """Returns a report of texts, tables and pictures in the colors of the page around it."""
    if isinstance(part, Group):  # the classes keep MathJax from reading $ in a name
        inner = "".join(map(as_html, part.renderables))
        return f'<div class="tex2jax_ignore mathjax_ignore" style="overflow-x:auto">{inner}</div>'
    if isinstance(part, Fold):
        title = _tag("summary", part.title, "cursor:pointer; padding:3px 0")
        return f"<details>{title}{as_html(part.parts)}</details>"
    if isinstance(part, Answer):  # in a narrow window, a sentence moves below its question
        lines = (
            _tag("b", name, "flex:0 0 6.5em") + _tag("span", text, f"flex:1 1 18em; {BREAKS}")
            for name, text in part.sentences.items()
        )
        row = '<div style="display:flex; flex-wrap:wrap; margin:4px 0">'
        return "".join(f"{row}{line}</div>" for line in lines)
    if isinstance(part, Text):
        mark = "; border-left:4px solid #c4683c; padding-left:8px" * (part.style == "yellow")
        return _tag("p", part, f"white-space:pre-wrap; {BREAKS}; margin:8px 0{mark}")
    if not isinstance(part, Table):
        title = escape(part.axes[0].get_title("left"))
        source = f"data:image/png;base64,{base64.b64encode(part.small_png()).decode()}"
        width = f"width:{110 * part.get_figwidth():.0f}px"
        style = f"display:inline-block; vertical-align:top; margin:8px 8px 8px 0; {width}"
        return f'<img alt="{title}" src="{source}" style="{style}; max-width:100%">'
    return _table_as_html(part)


def _table_as_html(table: Table) -> str:
    """Returns a table that scrolls in a narrow window, where its words would stand one by one."""
    # rich exports text of a fixed width. pandas needs a `<style>`, which untrusted notebooks lose.
    aligned = [f"padding:2px 8px; text-align:{column.justify}" for column in table.columns]
    headers = zip(table.columns, aligned, strict=True)
    rows = ["".join(_tag("th", column.header, style) for column, style in headers)]
    for row, *cells in zip(table.rows, *(column.cells for column in table.columns), strict=True):
        rule = "; border-bottom:1px solid gray" if row.end_section else ""
        tags = []
        for cell, style in zip(cells, aligned, strict=True):
            width = "min-width:18em" if len(str(cell)) > LONGEST_UNBROKEN else "white-space:nowrap"
            tags.append(_tag("td", cell, f"{style}; {width}{rule}"))
        rows.append("".join(tags))
    body = "".join(f"<tr>{row}</tr>" for row in rows)
    title = _tag("p", table.title or "", "font-weight:bold; margin:14px 0 2px")
    caption = _tag("small", table.caption or "", "white-space:pre-wrap")
    grid = f'<table style="margin:0; table-layout:auto">{body}</table>'
    scrolling = f'<div style="overflow-x:auto">{grid}</div>'
    return f'<div style="margin-bottom:10px">{title}{scrolling}{caption}</div>'


def _tag(name: str, text: object, style: str = "") -> str:
    return f'<{name} style="{style}">{escape(printable(str(text).strip()))}</{name}>'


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
