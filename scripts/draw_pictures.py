"""Draws the pictures of the manual into docs/pictures/.

python scripts/draw_pictures.py
"""

import re
from pathlib import Path
from typing import Any

import jax
import matplotlib
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec
from matplotlib.axes import Axes
from matplotlib.patches import Rectangle

from research import MeshConfig, PipelineConfig, create_virtual_devices
from research.parallel.spmd.layout import batch_sharding
from research.plots import timeline
from research.runs.plots.picture import DEVICE_COLORS, MUTED_COLOR, STYLE, TEXT_COLOR, Picture
from research.runs.plots.placement import placement

ROOT = Path(__file__).parents[1]
PICTURES = ROOT / "docs" / "pictures"
BLUE, ORANGE, GREEN, GRAY = "#b4cde1", "#e8ad72", "#b5d6b2", "#eef1f4"
Point = tuple[float, float]


class Diagram(Picture):
    """A picture of boxes and arrows. It is 100 units wide, and (0, 0) is its top left corner."""

    def __init__(self, height: float) -> None:
        super().__init__(8, 0.08 * height)
        self.panel: Axes = self.add_subplot(xlim=(0, 100), ylim=(height, 0))
        self.panel.set_axis_off()

    def label(self, x: float, y: float, text: str, **style: Any) -> None:
        """Writes a text, centered by default."""
        self.panel.text(x, y, text, **{"ha": "center", "va": "center", "linespacing": 1.4} | style)

    def heading(self, x: float, y: float, text: str) -> None:
        """Writes a bold text that begins at x."""
        self.label(x, y, text, ha="left", weight="bold")

    def box(self, corner: Point, size: Point, color: Any, text: str = "", **style: Any) -> None:
        """Draws a rectangle from its top left corner, with a text in its middle."""
        self.panel.add_patch(Rectangle(corner, *size, facecolor=color, edgecolor="white", **style))
        self.label(corner[0] + size[0] / 2, corner[1] + size[1] / 2, text)

    def arrow(self, start: Point, end: Point, heads: str = "-|>") -> None:
        """Draws a straight arrow."""
        style = {"arrowstyle": heads, "color": TEXT_COLOR, "shrinkA": 0, "shrinkB": 0}
        self.panel.annotate("", end, start, arrowprops=style)

    def key(self, y: float, colors: dict[str, str]) -> None:
        """Draws a line that names the colors."""
        for number, (name, color) in enumerate(colors.items()):
            x = 100 * number / len(colors)
            self.box((x, y - 1.2), (2.4, 2.4), color)
            self.label(x + 3.2, y, name, ha="left")


def mesh() -> Picture:
    """Draws a mesh of 8 devices, and the shards that JAX gives them of a matrix and a batch."""
    diagram, devices = Diagram(35), MeshConfig(data=1, fsdp=2, tensor=4).build()
    numbers = {device: number for number, device in enumerate(devices.devices.flat)}
    colors = DEVICE_COLORS(np.linspace(0.2, 0.9, 8))
    diagram.heading(5, 2, "The mesh")
    for (row, column), device in np.ndenumerate(devices.devices.reshape(2, 4)):
        number = numbers[device]
        diagram.box((5 + 6.3 * column, 11 + 8 * row), (5, 5), colors[number], str(number))
    diagram.label(17, 6.5, "tensor = 4")
    diagram.arrow((5, 8.8), (29, 8.8), "<|-|>")
    diagram.label(1, 17.5, "fsdp = 2", rotation=90)
    diagram.arrow((3.2, 11), (3.2, 24), "<|-|>")
    diagram.label(17, 30.5, "Eight devices form a grid\nwith two named axes.")

    def draw_array(left: float, width: int, sharding: NamedSharding) -> None:
        holders: dict[tuple[int, int], list[int]] = {}
        for device, (rows, columns) in sharding.devices_indices_map((16, width)).items():
            holders.setdefault((columns.start or 0, rows.start or 0), []).append(numbers[device])
        height, part = sharding.shard_shape((16, width))
        for (x, y), group in holders.items():
            color, text = colors[group].mean(axis=0), ", ".join(map(str, group))
            diagram.box((left + x, 9.5 + y), (part, height), color, text)

    diagram.heading(39, 2, "A weight matrix")
    draw_array(39, 28, NamedSharding(devices, PartitionSpec("fsdp", "tensor")))
    diagram.label(53, 7.3, "hidden units, split by tensor")
    diagram.label(37, 17.5, "inputs, split by fsdp", rotation=90)
    diagram.label(53, 30.5, "Each device stores\none eighth of the matrix.")
    diagram.heading(78, 2, "The batch")
    draw_array(78, 20, batch_sharding(devices, 16))
    diagram.label(88, 7.3, "features, not split")
    diagram.label(76, 17.5, "examples, split by fsdp", rotation=90)
    diagram.label(88, 30.5, "Four devices work\non the same examples.")
    return diagram


def zero() -> Picture:
    """Draws what 4 devices store in the stages of Rajbhandari et al. 2020, for mixed precision."""
    diagram, devices = Diagram(51), 4
    states = {"parameters": (2, BLUE), "gradients": (2, ORANGE), "optimizer state": (12, GREEN)}
    for device in range(devices):
        diagram.label(27 + 15.5 * device, 3, f"device {device}")
    diagram.label(91, 2.5, "bytes per parameter\non each device")
    for stage, name in enumerate(("Data parallelism", "ZeRO-1", "ZeRO-2", "ZeRO-3 (FSDP)")):
        y, total = 6.0 + 10.3 * stage, 0.0
        middle = y + 4.4
        for number, (size, color) in enumerate(states.values()):
            shards = devices if number >= len(states) - stage else 1
            height, width = 0.55 * size, 14 / shards
            for device in range(devices):
                x = 20 + 15.5 * device
                diagram.box((x, y), (14, height), GRAY)
                diagram.box((x + width * (device % shards), y), (width, height), color)
            y, total = y + height, total + size / shards
        diagram.heading(0, middle, name)
        diagram.label(91, middle, f"{total:g}")
    diagram.key(49, {name: color for name, (_, color) in states.items()} | {"not stored": GRAY})
    return diagram


def schedules() -> Picture:
    """Draws the five pipeline schedules from the tables that training executes."""
    names = "gpipe", "1f1b", "interleaved", "zb-h1", "zb-v"
    return timeline(*(PipelineConfig(name, skip_idle=True).build(4, 8) for name in names))


def life_of_a_run() -> Picture:
    """Draws a run that is preempted, resumed, killed and resumed again."""
    diagram = Diagram(41)

    def x(step: int) -> float:
        return 19 + step / 25.5

    for step in range(0, 2001, 500):
        diagram.label(x(step), 2, f"{step:,}" if step else "step 0", color=MUTED_COLOR)
    jobs = ("train", 0, (500, 700)), ("resume", 700, (1000,)), ("resume", 1000, (1500, 2000))
    for number, (command, start, checkpoints) in enumerate(jobs):
        y = 5 + 11.5 * number
        diagram.heading(0, y + 2.5, f"research {command}")
        diagram.box((x(start), y), (x(checkpoints[-1]) - x(start), 5), BLUE)
        for step in checkpoints:
            diagram.box((x(step) - 0.7, y - 0.6), (1.4, 6.2), TEXT_COLOR, zorder=2)
        if start:
            diagram.arrow((x(start), y - 6), (x(start), y))
    diagram.label(x(750), 7.5, "SIGTERM at step 700: the run saves,\nand loses no step.", ha="left")
    diagram.box((x(1000), 16.5), (x(1300) - x(1000), 5), ORANGE)
    diagram.label(x(1340), 19, "kill -9 at step 1,300: the\nrun loses 300 steps.", ha="left")
    diagram.label(x(960), 30.5, "The lost steps are repeated\nwith the same batches.", ha="right")
    diagram.key(39, {"steps that are kept": BLUE, "lost steps": ORANGE, "checkpoint": TEXT_COLOR})
    return diagram


def diloco() -> Picture:
    """Draws the same steps with an exchange after each one, and after every sixth."""
    diagram, steps, replicas = Diagram(41), 12, 3
    methods = {
        "Synchronous training averages the gradients in every step": 1,
        "DiLoCo averages the changes of the parameters every H steps (here H = 6)": 6,
    }
    for number, (title, period) in enumerate(methods.items()):
        x, top = 10.0, 4.5 + 16 * number
        diagram.heading(0, top - 2.7, title)
        for replica in range(replicas):
            diagram.label(0, top + 3.3 * replica + 1.5, f"replica {replica}", ha="left")
        for step in range(1, steps + 1):
            for replica in range(replicas):
                diagram.box((x, top + 3.3 * replica), (3.5, 3), BLUE, str(step))
            x += 3.5
            if step % period == 0:
                diagram.box((x, top), (4, 9.6), ORANGE)
                diagram.arrow((x + 2, top + 1), (x + 2, top + 8.6), "<|-|>")
                x += 4
    diagram.label(63, 25.3, "The same 12 steps need\n2 exchanges instead of 12.", ha="left")
    diagram.arrow((10, 33.5), (93, 33.5))
    diagram.label(97, 33.5, "time")
    diagram.key(
        39, {"a step on the replica's own data": BLUE, "an exchange over the network": ORANGE}
    )
    return diagram


def federation() -> Picture:
    """Draws a round of a federation, with what stays at a site and what leaves it."""
    diagram = Diagram(46)
    diagram.box((0, 0), (33, 33), GRAY)
    diagram.heading(2, 3, "Your site")
    diagram.box((2, 6), (29, 12), BLUE, "2. Train the model\non your own records")
    diagram.box((2, 22), (29, 9), GREEN, "records, secret keys,\nany personal model")
    diagram.arrow((16.5, 22), (16.5, 18))
    diagram.box((0, 34.5), (33, 6), GRAY)
    diagram.heading(2, 37.5, "Other sites")
    diagram.box((73, 0), (27, 40.5), GRAY)
    diagram.heading(75, 3, "The server")
    diagram.box((75, 6), (23, 12), BLUE, "4. Average the updates\ninto the next model")
    seen = "The server sees\neach site's update.\n\nWith a secure sum, it\nsees only their total."
    diagram.label(86.5, 29, seen)
    diagram.label(53, 5.8, "1. Send the current model")
    diagram.arrow((75, 8), (31, 8))
    diagram.label(53, 13.8, "3. Send the results")
    diagram.arrow((31, 16), (75, 16))
    sent = "the update (the change of the model),\nthe number of records,\nloss and accuracy"
    diagram.box((35, 17.5), (36, 11), ORANGE, sent)
    diagram.label(53, 35.3, "the same messages")
    diagram.arrow((33, 37.5), (73, 37.5), "<|-|>")
    diagram.key(44, {"stays at the site": GREEN, "leaves the site": ORANGE, "computation": BLUE})
    return diagram


def plan() -> Picture:
    """Draws where the first step of the README's example has put its batch and its weights."""
    example = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert example is not None
    names: dict[str, Any] = {}
    exec(example[1], names)
    layers = names["params"]["params"]
    first = layers["layers_0"]["kernel"]
    batch = names["batch"]
    arrays = {
        "batch": jax.device_put(batch, batch_sharding(first.sharding.mesh, len(batch))),
        "first weight matrix": first,
        "second weight matrix": layers["layers_2"]["kernel"],
    }
    return placement(arrays)


def draw_diagrams(folder: Path) -> None:
    """Writes all pictures. The process must have 8 devices."""
    with matplotlib.rc_context(STYLE):
        for draw in (plan, mesh, zero, schedules, life_of_a_run, diloco, federation):
            draw().overwrite(folder / f"{draw.__name__}.svg")


def main() -> None:
    """Writes all pictures."""
    create_virtual_devices(8)
    draw_diagrams(PICTURES)


if __name__ == "__main__":
    main()
