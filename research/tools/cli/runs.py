"""The subcommands that show existing runs, and clean up after them.

research runs    prints a table of all runs, best first, and writes their pages
research plot    draws the curves of several runs into one picture
research board   shows the pages of all runs through a server on this machine
research clean   lists or removes what killed commands have left behind
"""

import argparse
import os
from pathlib import Path
from typing import Annotated

from research.base.configuration import NonNegativeInt, Range
from research.base.plain_text import printable
from research.errors import UserError
from research.tools.cli.options import Parser, number, path, place

FORMATS = {".csv": "csv", ".md": "markdown", ".tex": "latex"}
"""Formats of a table, by the endings of their files."""

LABELS = "names: one for each path, or for each group of seeds"
AT = "evaluation that counts: that with the lowest validation loss, or the last (best)"
BEST = "keep each method only at its best values of these settings, by validation loss"


def runs(command: str, parser: Parser, rest: list[str]) -> int:
    """Prints or writes the table. For a folder of runs, it writes pages that are missing or old."""
    parser.add_help_option()
    parser.add_argument(
        "folder", nargs="*", type=place, help="a folder with run folders, or several runs (runs)"
    )
    parser.add_argument("--metrics", nargs="+", metavar="NAME", help="columns (loss accuracy)")
    parser.add_argument(
        "--split",
        choices=("validation", "test", "train"),
        default="validation",
        help="examples of the metrics; test needs `research evaluate` before (validation)",
    )
    parser.add_argument(
        "--target",
        type=_target,
        metavar="LOSS",
        help="add the steps, bytes and seconds until this loss, or until accuracy=0.9",
    )
    parser.add_argument("--labels", nargs="+", metavar="TEXT", help=LABELS)
    parser.add_argument("--at", choices=("best", "last"), default="best", help=AT)
    parser.add_argument("--best", nargs="+", metavar="SETTING", help=BEST)
    parser.add_argument(
        "--fit",
        metavar="SIZE",
        help="print power laws of the loss and the best settings, over parameters or a setting",
    )
    parser.add_argument(
        "--columns", nargs="+", metavar="NAME", help="settings and metrics of a table for LaTeX"
    )
    parser.add_argument("--format", choices=FORMATS.values(), help="print the table in this format")
    parser.add_argument("--to", type=path, metavar="FILE", help="file to write: .csv, .md or .tex")
    options = parser.parse_args(_with_paths_first(rest))
    form = options.format or (options.to and FORMATS.get(options.to.suffix.lower()))
    if options.to and not form:
        raise UserError(f"--to {options.to} must end in .csv, .md or .tex: or add --format")
    if options.columns and form != "latex":
        raise UserError("--columns is for LaTeX: add --to FILE.tex, or choose --metrics")
    if options.fit and form:
        raise UserError("--fit prints its laws, and writes no table: leave out --to and --format")
    from research.run_folder.storage.logs.logged_run import is_run
    from research.runs.pages.server import write_pages
    from research.runs.results.compare_runs import compare_runs
    from research.runs.results.run_tables import print_runs

    first, *others = options.folder or ["runs"]
    if options.fit:
        from research.runs.results.scaling_laws import scaling_laws

        laws = scaling_laws(options.folder or first, options.best, options.fit, options.at)
        print(*map(printable, map(repr, laws)), sep="\n")
        return 0
    choices = options.metrics, options.split, options.at, options.target, options.labels
    table = compare_runs(options.folder if others else first, *choices, options.best)
    if form:
        columns = {"columns": options.columns} if options.columns else {}
        text = getattr(table, f"to_{form}")(options.to, **columns)
        print(options.to or text.removesuffix("\n"))
        return 0
    print_runs(table)
    if not others and os.access(first, os.W_OK) and not is_run(Path(first)):
        known = [run for group in table for run in group.runs if "version" in run]
        print(f"curves: {write_pages(Path(first), known)}")
    return 0


def _with_paths_first(words: list[str]) -> list[str]:
    """Returns a command in which the paths after `--best SETTING` are no further settings."""
    start = words.index("--best") + 2 if "--best" in words else len(words)
    for index in range(start, len(words)):
        if words[index].startswith("-"):
            break
        if "/" in words[index] or os.path.isdir(words[index]):
            best = words[start - 2 : index]
            return [*words[: start - 2], *words[index:], *best]
    return words


def _target(text: str) -> dict[str, float]:
    name, _, value = text.rpartition("=")
    try:
        return {name or "loss": float(value)}
    except ValueError:
        problem = f"must be a loss such as 2.5, or have the form accuracy=0.9, but is {text[:40]!r}"
        raise argparse.ArgumentTypeError(problem) from None


def plot(command: str, parser: Parser, rest: list[str]) -> int:
    """Draws the runs, and prints the path of the picture."""
    parser.add_help_option()
    parser.add_argument(
        "runs", nargs="+", type=place, metavar="RUN", help="run folders, or folders with them"
    )
    parser.add_argument(
        "--metric", default="validation_loss", help="metric in metrics.jsonl (validation_loss)"
    )
    parser.add_argument(
        "--over",
        default="steps",
        help="steps, seconds, tokens, examples, bytes, flops, parameters, or a setting",
    )
    parser.add_argument(
        "--to",
        type=path,
        default=Path("runs.svg"),
        metavar="FILE",
        help="picture to write: .svg, .png or .pdf (runs.svg)",
    )
    parser.add_argument("--labels", nargs="+", metavar="TEXT", help=LABELS)
    parser.add_argument("--at", choices=("best", "last"), default="best", help=AT)
    parser.add_argument("--best", nargs="+", metavar="SETTING", help=BEST)
    parser.add_argument("--log", choices=("x", "y", "xy"), default="", help="logarithmic axes")
    parser.add_argument(
        "--band",
        choices=("range", "deviation", "interval", "none"),
        default="range",
        help="band around the mean of seeds: all of them, their standard deviation, or the "
        "confidence interval (range)",
    )
    parser.add_argument("--parents", action="store_true", help="add the parent of each branch")
    parser.add_argument("--title", metavar="TEXT", help="text above the picture")
    parser.add_argument("--xlabel", metavar="TEXT", help="text of the horizontal axis")
    parser.add_argument("--ylabel", metavar="TEXT", help="text of the vertical axis")
    options = vars(parser.parse_args(_with_paths_first(rest)))
    from research.runs.results.figures import plot_runs

    options["metric"], options["path"] = options["metric"].replace("-", "_"), options.pop("to")
    plot_runs(**options)
    print(options["path"])
    return 0


PORT = number(Annotated[NonNegativeInt, Range("at most 65535", lambda x: x <= 65535)])
"""Reads the number of a port."""


def board(command: str, parser: Parser, rest: list[str]) -> int:
    """Serves the pages until Ctrl-C."""
    parser.add_help_option()
    parser.add_argument(
        "folder", nargs="?", type=path, default=Path("runs"), help="folder with run folders (runs)"
    )
    parser.add_argument("--port", type=PORT, default=0, help="port on 127.0.0.1 (a free one)")
    options = parser.parse_args(rest)
    from research.runs.pages.server import serve

    serve(options.folder, options.port)
    return 0


def clean(command: str, parser: Parser, rest: list[str]) -> int:
    """Lists what is left, and removes it with `--remove`. Returns the exit status."""
    parser.add_help_option()
    parser.add_argument("--remove", action="store_true", help="remove what nobody needs any more")
    parser.add_argument(
        "--all",
        action="store_true",
        help="with --remove, also remove snapshots from which a run could continue",
    )
    options = parser.parse_args(rest)
    if options.all and not options.remove:
        raise UserError("--all needs --remove: write `research clean --remove --all`")
    from research.runs import clean as leftovers

    leftovers.clean(options.remove, options.all)
    return 0
