"""The style of all figures, and of tables whose cells are colored from bad to good.

The figures do not use pyplot, which has global state.
"""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure
from matplotlib.rcsetup import cycler
from matplotlib.ticker import LogFormatterSciNotation
from PIL import Image

from research.base.destinations import writing
from research.base.plain_text import figure_text

TEXT_COLOR, MUTED_COLOR, GRID_COLOR = "#24292f", "#6e7781", "#d8dee4"
SERIES = ("#2f6690", "#c4683c", "#4f8a5b", "#86598f", "#a8842c", "#5b6f80")
# Neighbors in the mesh have similar colors. One half of the outermost axis is blue, the other
# orange.
DEVICE_COLORS = LinearSegmentedColormap.from_list(
    "devices", ["#3f6f9b", "#76a0c4", "#b4cde1", "#f2dab2", "#e2b077", "#c97a45"]
)

STYLE: Any = {
    "font.size": 9,
    "font.family": "sans-serif",
    "font.sans-serif": ["DejaVu Sans"],  # comes with matplotlib, so all machines have it
    "text.color": TEXT_COLOR,
    "axes.prop_cycle": cycler(color=SERIES),
    "axes.edgecolor": MUTED_COLOR,
    "axes.labelcolor": TEXT_COLOR,
    "axes.linewidth": 0.8,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlelocation": "left",
    "axes.titlesize": 10,
    "axes.titlepad": 10,
    "xtick.color": MUTED_COLOR,
    "ytick.color": MUTED_COLOR,
    "xtick.labelcolor": TEXT_COLOR,
    "ytick.labelcolor": TEXT_COLOR,
    "grid.color": GRID_COLOR,
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "svg.hashsalt": "reigen",  # makes SVG files reproducible
}


styled = matplotlib.rc_context(STYLE)
"""Decorator for a function that draws. Matplotlib reads its style while the artists are made."""


class Picture(Figure):
    """A figure in the project's style. Notebooks display it if it is the last value of a cell."""

    def __init__(self, width: float, height: float):
        """`width` and `height` are in inches."""
        super().__init__(figsize=(width, height), dpi=160, layout="constrained", facecolor="white")

    def savefig(self, fname: Any, **options: Any) -> None:
        """Saves as matplotlib does, but without Type 3 fonts, which publishers reject."""
        fonts: Any = {"pdf.fonttype": 42, "ps.fonttype": 42}
        # `PdfPages` embeds its fonts later, with the caller's settings.
        with matplotlib.rc_context({} if hasattr(fname, "savefig") else fonts):
            super().savefig(fname, **options)

    def save(self, path: Path | str) -> None:
        """Writes the figure in the format of the suffix of `path` (.svg, .png, .pdf).

        Raises UserError if `path` is another file than a picture that was saved in this way.
        """
        with writing(Path(path), "a plot of Reigen"):
            self.overwrite(Path(path))

    def saved(self, path: Path | None) -> Self:
        """Returns this figure, after it has been written to `path`, if there is one."""
        if path is not None:
            self.save(path)
        return self

    def overwrite(self, path: Path) -> None:
        """Writes the figure as `save` does, in place of any file."""
        path.parent.mkdir(parents=True, exist_ok=True)
        date_field = {".svg": "Date", ".pdf": "CreationDate"}.get(path.suffix)
        with matplotlib.rc_context(STYLE):
            # Without a date, equal figures are equal files.
            self.savefig(path, metadata={date_field: None} if date_field else None)

    def _repr_png_(self) -> bytes:
        file = io.BytesIO()
        with matplotlib.rc_context(STYLE):
            self.savefig(file, format="png")
        return file.getvalue()

    def small_png(self) -> bytes:
        """Returns the figure with 256 colors, for a page."""
        image, file = Image.open(io.BytesIO(self._repr_png_())).convert("RGB"), io.BytesIO()
        image.quantize(method=Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(
            file, "png"
        )
        return file.getvalue()


def panel(width: float, height: float) -> tuple[Picture, Axes]:
    """Returns a figure with one panel, and that panel. Call it in a `styled` function."""
    picture = Picture(width, height)
    return picture, picture.add_subplot()


class _LogTicks(LogFormatterSciNotation):
    """Writes 2.9 in the place of 2.9 × 10⁰, unless the axis has very large or small numbers."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        text = super().__call__(x, pos)  # empty where labels would be too dense
        assert self.axis is not None
        is_plain = all(1e-5 < limit < 1e6 for limit in self.axis.get_view_interval())
        return f"{x:,g}" if text and is_plain else text


def use_log_scale(axes: Axes, name: str) -> None:
    """Makes the axis `x` or `y` logarithmic."""
    getattr(axes, f"set_{name}scale")("log")
    axis = getattr(axes, f"{name}axis")
    axis.set_major_formatter(_LogTicks())
    axis.set_minor_formatter(_LogTicks())


BAD_TO_GOOD = LinearSegmentedColormap.from_list("results", ["#eb9a5f", "#f7f3ee", "#86b6dc"])
"""The colors go from orange to blue, which color-blind people can tell apart. The text has a
contrast of at least 6.5 on all of them."""


def draw_colored_table(
    axes: Axes,
    values: np.ndarray,
    rows: Sequence[str],
    columns: Sequence[str],
    *,
    bad: float,
    good: float,
) -> None:
    """Draws `values` [rows, columns] as rounded numbers. NaN is drawn as a dash on orange.

    The colors go from the value `bad` to the value `good`, which may be the smaller one.
    """
    shares = (np.nan_to_num(values, nan=bad) - bad) / (good - bad)
    axes.imshow(shares, cmap=BAD_TO_GOOD, vmin=0, vmax=1, aspect="auto")
    for (row, column), value in np.ndenumerate(values):
        text = "–" if np.isnan(value) else f"{value:.0f}"
        axes.text(column, row, text, ha="center", va="center", fontsize=8, color=TEXT_COLOR)
    axes.set_xticks(
        range(len(columns)),
        [*map(figure_text, columns)],
        rotation=40,
        ha="right",
        rotation_mode="anchor",
    )
    axes.set_yticks(range(len(rows)), [*map(figure_text, rows)])
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.grid(False)
