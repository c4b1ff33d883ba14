"""A figure that shows which device stores which part of an array."""

import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

from research.base.plain_text import figure_text
from research.errors import UserError

if TYPE_CHECKING:  # matplotlib and JAX are imported only by functions that draw
    import jax
    from jax.sharding import Mesh, NamedSharding
    from matplotlib.axes import Axes

    from research.runs.plots.picture import Picture

ShardedArray: TypeAlias = "jax.Array | jax.ShapeDtypeStruct"
MAX_NUMBERED = 32
"""Maximum number of devices whose numbers are shown."""


class Part(NamedTuple):
    """The part of an array on one device, and its position in the figure."""

    device: int  # number of the device in the mesh, in row-major order
    row: int  # position within the copy of the array
    column: int


_places: dict[int, tuple[tuple[int, ...], "NamedSharding", int | None]] = {}
"""Shape, sharding and only stage in the state, by the id of each living result of `with_places`."""


def with_places(learner: Any, stored: Any) -> Any:
    """Returns `stored` parameters or gradients in the layout of the model, and notes their places
    for `placement`. JAX cannot combine arrays on different devices, so all stages have these."""
    import jax

    from research.parallel.layout import path_text

    ordered = learner.in_order(stored)
    arrays = {path_text(path): leaf for path, leaf in jax.tree.leaves_with_path(ordered)}
    weights = learner.stored_weights() if learner.mesh.shape["stage"] > 1 else {}
    for path, leaf in jax.tree.leaves_with_path(weights and learner.abstract_state.parameters):
        parameter, spec = weights[path_text(path)], tuple(leaf.sharding.spec)
        listed, part = parameter.listed, leaf.sharding.shard_shape(leaf.shape)
        inner = leaf.sharding.update(spec=jax.P(*spec[listed:]))
        for name, index in zip(parameter.paths, np.ndindex(leaf.shape[:listed]), strict=True):
            stages = (index[n] // part[n] for n in range(listed) if "stage" in spec[n : n + 1])
            if (key := id(arrays[name])) not in _places:
                _places[key] = leaf.shape[listed:], inner, next(stages, None)
                weakref.finalize(arrays[name], _places.pop, key)
    return ordered


def copies(
    shape: tuple[int, ...], sharding: "NamedSharding", stage: int | None = None
) -> list[list[Part]]:
    """Returns the copies of an array on the mesh or on one `stage`, each as a list of its parts.

    The last sharded dimension determines the columns, and the other ones the rows. Raises UserError
    if the sharding has no devices.
    """
    pieces = [size // part for size, part in zip(shape, sharding.shard_shape(shape), strict=True)]
    split = [dimension for dimension, count in enumerate(pieces) if count > 1]
    row_dimensions, column_dimension = split[:-1], split[-1:]
    indexes = sharding.devices_indices_map(shape)
    result: list[list[Part]] = []
    counts: dict[tuple[int, int], int] = {}  # number of copies of each part so far
    mesh = _concrete_mesh(sharding)
    for number, (position, device) in enumerate(np.ndenumerate(mesh.devices)):
        if stage is not None and position[mesh.axis_names.index("stage")] != stage:
            continue
        block = [
            (index.start or 0) * count // size
            for index, count, size in zip(indexes[device], pieces, shape, strict=True)
        ]
        row = 0
        for dimension in row_dimensions:
            row = row * pieces[dimension] + block[dimension]
        column = block[column_dimension[0]] if column_dimension else 0
        copy = counts.get((row, column), 0)
        counts[row, column] = copy + 1
        if copy == len(result):
            result.append([])
        result[copy].append(Part(number, row, column))
    return result


def placement(arrays: Mapping[str, ShardedArray], path: Path | None = None) -> "Picture":
    """Draws which device stores which part of `arrays`, with one line per array.

    Every device has a number and a color. Adjacent parts form one copy of the array. Gaps separate
    the copies. The parameters and gradients of a `Stepper` are drawn on their pipeline stages.

    All `arrays` need a NamedSharding on the same mesh. They can be abstract. The figure is written
    to `path` (.svg, .png, .pdf), if given. Raises UserError if an array is not on a mesh.
    """
    from research.runs.plots.picture import draw_picture

    return draw_picture(
        5.6, 0.5 + 0.55 * len(arrays), lambda axes: draw_placement(axes, arrays), path
    )


def draw_placement(axes: "Axes", arrays: Mapping[str, ShardedArray]) -> None:
    """Draws the figure of `placement` on `axes`. Raises UserError if an array is not on a mesh."""
    from jax.sharding import NamedSharding
    from matplotlib.patches import Rectangle

    from research.parallel.mesh import describe
    from research.runs.plots.picture import DEVICE_COLORS, MUTED_COLOR, TEXT_COLOR

    line, height, left, right, gap = 1.0, 0.74, 0.42, 1.0, 0.018
    axes.set_axis_off()
    axes.set_xlim(0, right)
    axes.set_ylim(len(arrays) * line, 0)
    for number, (name, array) in enumerate(arrays.items()):
        shape, sharding, stage = _places.get(id(array), (array.shape, array.sharding, None))
        if not isinstance(sharding, NamedSharding):
            raise UserError(f"{name} is not on a mesh ({sharding}): place it on one first")
        mesh = _concrete_mesh(sharding)
        if number == 0:
            axes.set_title(describe(mesh), pad=18)
            axes.annotate(
                "numbers are devices; adjacent parts form one copy",
                (0, 1),
                xytext=(0, 6),
                xycoords="axes fraction",
                textcoords="offset points",
                color=MUTED_COLOR,
                size=7.5,
            )
        array_copies = copies(shape, sharding, stage)
        top = number * line + (line - height) / 2
        middle = top + height / 2
        axes.text(0, middle - 0.17, figure_text(name), va="center", color=TEXT_COLOR)
        axes.text(
            0,
            middle + 0.17,
            _sharding_text(shape, sharding) + ("" if stage is None else f" on stage {stage}"),
            va="center",
            color=MUTED_COLOR,
            size=7.5,
        )
        width = (right - left - gap * (len(array_copies) - 1)) / len(array_copies)
        for position, parts in enumerate(array_copies):
            start = left + position * (width + gap)
            rows = 1 + max(part.row for part in parts)
            columns = 1 + max(part.column for part in parts)
            for part in parts:
                x = start + part.column * width / columns
                y = top + part.row * height / rows
                color = DEVICE_COLORS(part.device / max(mesh.size - 1, 1))
                axes.add_patch(
                    Rectangle(
                        (x, y),
                        width / columns,
                        height / rows,
                        facecolor=color,
                        edgecolor="white",
                        linewidth=0.8,
                    )
                )
                if mesh.size <= MAX_NUMBERED:
                    axes.text(
                        x + width / columns / 2,
                        y + height / rows / 2,
                        str(part.device),
                        ha="center",
                        va="center_baseline",
                        size=7.5,
                        color="white" if _luminance(color) < 0.45 else TEXT_COLOR,
                    )


def _concrete_mesh(sharding: "NamedSharding") -> "Mesh":
    from jax.sharding import Mesh

    if not isinstance(sharding.mesh, Mesh):
        raise UserError(f"{sharding} has no devices: place the array on a mesh of devices first")
    return sharding.mesh


def _sharding_text(shape: tuple[int, ...], sharding: "NamedSharding") -> str:
    """Returns the shape with its mesh axes, such as `[256/tensor, 128/fsdp]`."""
    from research.parallel.layout import axes_of_dimension

    spec = tuple(sharding.spec) + (None,) * (len(shape) - len(sharding.spec))
    dimensions = []
    for size, entry in zip(shape, spec, strict=True):
        mesh_axes = "·".join(axes_of_dimension(entry))
        dimensions.append(f"{size}/{mesh_axes}" if mesh_axes else str(size))
    return f"[{', '.join(dimensions)}]"


def _luminance(color: tuple[float, ...]) -> float:
    return float(np.dot(color[:3], (0.2126, 0.7152, 0.0722)))
