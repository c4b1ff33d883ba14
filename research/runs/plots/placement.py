"""A figure that shows which device stores which part of an array."""

import math
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import NamedSharding
from matplotlib.axes import Axes
from matplotlib.patches import Rectangle

from research.base.plain_text import figure_text
from research.errors import UserError
from research.parallel.spmd.layout import axes_of_dimension
from research.runs.plots.picture import (
    DEVICE_COLORS,
    MUTED_COLOR,
    TEXT_COLOR,
    Picture,
    panel,
    styled,
)
from research.runs.plots.shardings import alike, mesh_text, place_of, sharding_text

type ShardedArray = jax.Array | jax.ShapeDtypeStruct
MAX_NUMBERED = 16
"""Maximum number of devices whose numbers are shown."""
MAX_COPIES = 4
"""Number of copies that are drawn on a larger mesh."""
MAX_ARRAYS = 10
"""Number of kinds of parameters in the picture of a whole model."""
type Row = tuple[tuple[int, ...], Sequence[str], int | None]
"""A shape, the axes that split each dimension, such as `data×fsdp`, and the only stage, if any."""


def copies(mesh: Mapping[str, int], split: Sequence[str], stage: int | None = None) -> np.ndarray:
    """Returns the device of each part of an array on `mesh` or on one `stage`, as [copies, rows,
    columns]. The last dimension determines the columns, and the other ones the rows."""
    dimensions = [[*map([*mesh].index, axes.split("×"))] if axes else [] for axes in split]
    devices = np.arange(math.prod(mesh.values())).reshape(*mesh.values())
    if stage is not None:
        devices = devices.take([stage], axis=[*mesh].index("stage"))
    sizes = [math.prod(devices.shape[axis] for axis in axes) for axes in dimensions]
    inner, parts = [axis for axes in dimensions for axis in axes], [1, *sizes]
    devices = np.moveaxis(devices, inner, range(len(mesh) - len(inner), len(mesh)))
    return devices.reshape(-1, math.prod(parts[:-1]), parts[-1])


class ModelOnMesh(NamedTuple):
    """The `ParameterSharding`s of a model on a mesh."""

    mesh: Mapping[str, int]
    placed: Iterable[Any]
    title: str = ""  # empty: the mesh


@styled
def model_placement(models: Sequence[tuple[Any, ...]]) -> Picture:
    """Draws the largest parameters of `models`, in pairs. Each has the fields of `ModelOnMesh`."""
    panels = []
    for model in (ModelOnMesh(*fields) for fields in models):
        groups = [*alike(model.placed).items()]
        rows: Any = {name: (g[0].shape, g[0].split, None) for name, g in groups[:MAX_ARRAYS]}
        rest = sum(len(group) for _, group in groups[MAX_ARRAYS:])
        panels.append((model, rows, f"; {rest:,} smaller arrays are not drawn" * bool(rest)))
    across = min(len(models), 2)
    down = -(-len(models) // across)
    lines = max(sum(_heights(model.mesh, rows)) for model, rows, _ in panels)
    picture = Picture(6.4 * across, down * (0.85 + 0.42 * lines))
    for number, (model, rows, note) in enumerate(panels, 1):
        axes = picture.add_subplot(down, across, number)
        _draw(axes, model.mesh, rows, note, model.title)
    return picture


def _heights(mesh: Mapping[str, int], rows: Mapping[str, Row]) -> list[float]:
    """Returns the height of each array in lines. Many parts above each other need more, so that
    their numbers stay legible."""
    if math.prod(mesh.values()) > MAX_NUMBERED:
        return [1.0] * len(rows)
    stacked = (copies(mesh, split, stage).shape[1] for _, split, stage in rows.values())
    return [max(1.0, parts / 4) for parts in stacked]


@styled
def placement(arrays: Mapping[str, ShardedArray], path: Path | None = None) -> Picture:
    """Draws which device stores which part of `arrays`, with one line per array.

    Every device has a number and a color. Adjacent parts form one copy of the array. Gaps separate
    the copies. The parameters and gradients of a `Stepper` are drawn on their pipeline stages.

    All `arrays` need a NamedSharding on the same mesh. They can be abstract. The figure is written
    to `path` (.svg, .png, .pdf), if given. Raises UserError if an array is not on a mesh.
    """
    picture, axes = panel(5.6, 0.5 + 0.55 * len(arrays))

    rows, mesh = dict[str, Row](), dict[str, int]()
    for name, array in arrays.items():
        shape, sharding, stage = place_of(array)
        if not isinstance(sharding, NamedSharding):
            raise UserError(f"{name} is not on a mesh ({sharding}): place it on one first")
        spec, mesh = [*sharding.spec, *[None] * len(shape)][: len(shape)], dict(sharding.mesh.shape)
        rows[name] = shape, ["×".join(axes_of_dimension(entry)) for entry in spec], stage
    _draw(axes, mesh, rows)
    return picture.saved(path)


def _draw(
    axes: Axes, mesh: Mapping[str, int], rows: Mapping[str, Row], note: str = "", title: str = ""
) -> None:
    left, gap, size = 0.46, 0.018, math.prod(mesh.values())
    is_small, muted = size <= MAX_NUMBERED, dict[str, Any](color=MUTED_COLOR, size=7.5)
    axes.set_axis_off()
    title = textwrap.fill(title or mesh_text(mesh), 72, max_lines=2, placeholder=" …")
    axes.set_title(figure_text(title), pad=18)
    note = f"{'numbers' if is_small else 'colors'} are devices; adjacent parts form one copy{note}"
    axes.annotate(note, (0, 1), (0, 6), "axes fraction", "offset points", **muted)
    heights = _heights(mesh, rows)
    for number, (name, (shape, split, stage)) in enumerate(rows.items()):
        devices = copies(mesh, split, stage)  # [copy, row, column]
        top = sum(heights[:number]) + 0.13
        height = heights[number] - 0.26
        middle = top + height / 2
        name = name if len(name) <= 38 else f"{name[:12]}…{name[-22:]}"
        axes.text(0, middle - 0.17, figure_text(name), va="center", color=TEXT_COLOR, size=8.5)
        text = sharding_text(shape, split).replace(" / ", "/")
        text += f" on stage {stage}" * (stage is not None)
        axes.text(0, middle + 0.19, text, va="center", **muted)
        if not is_small:
            parts = f"{devices[0].size:,} parts" if devices[0].size > 1 else "whole"
            parts += f"\n× {len(devices):,} copies" * (len(devices) > 1)
            axes.text(1.01, middle, parts, va="center", **muted)
            devices = devices[:MAX_COPIES]
        width = (1 - left + gap) / len(devices) - min(gap, 0.15 / len(devices))
        across, down = width / devices.shape[2], height / devices.shape[1]
        for (copy, row, column), device in np.ndenumerate(devices):
            x, y = left + copy * (1 - left + gap) / len(devices) + column * across, top + row * down
            color = DEVICE_COLORS(device / max(size - 1, 1))
            edge = 0.8 if is_small else 0.3 * (across > 0.008 and down > 0.08)
            part = Rectangle((x, y), across, down, fc=color, ec="white", lw=edge, aa=edge > 0)
            axes.add_artist(part).set_in_layout(False)
            if is_small:
                ink = "white" if np.dot(color[:3], (0.2126, 0.7152, 0.0722)) < 0.45 else TEXT_COLOR
                font: Any = {"size": min(7.5, 30 * down), "color": ink, "va": "center_baseline"}
                axes.text(x + across / 2, y + down / 2, str(device), ha="center", **font)
    axes.set(xlim=(0, 1 + gap * is_small), ylim=(sum(heights), 0))
