"""A figure of pipeline schedules: one row per stage, and time from left to right."""

from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.colors import to_rgb
from matplotlib.patches import Rectangle

from research.parallel.pipelines.schedules import IDLE, Schedule
from research.runs.plots.picture import MUTED_COLOR, SERIES, TEXT_COLOR, Picture, styled

MAX_NUMBERED = 64
"""Maximum length of a schedule whose boxes show the number of their microbatch."""


@styled
def timeline(*schedules: Schedule, path: Path | None = None) -> Picture:
    """Draws when each pipeline stage computes the forward and backward pass of each microbatch.

    A box is one pass, and shows the number of its microbatch. Later rounds are darker. Empty space
    is the bubble. All schedules have the same time axis. Its unit is the time that a stage needs
    for the forward pass of a microbatch, in all rounds together.

    Args:
        *schedules: results of `PipelineConfig.build`. Each one gets a panel.
        path: file that also gets the figure: .svg, .png or .pdf (None: no file).

    Returns:
        A figure of matplotlib, which a notebook displays.

    Example:
        >>> import research
        >>> pipelines = [research.PipelineConfig(schedule=name) for name in ("gpipe", "zb-h1")]
        >>> schedules = [pipeline.build(stages=2, microbatches=4) for pipeline in pipelines]
        >>> len(research.plots.timeline(*schedules).axes)
        2
    """
    stages = [schedule.stages for schedule in schedules]
    picture = Picture(7.2, 0.35 + sum(0.4 + 0.28 * count for count in stages))
    panels = picture.subplots(len(stages), sharex=True, squeeze=False, height_ratios=stages)[:, 0]
    for axes, schedule in zip(panels, schedules, strict=True):
        draw_timeline(axes, schedule)
    panels[-1].set_xlim(0, max(schedule.duration / schedule.rounds for schedule in schedules))
    panels[-1].set_xlabel(
        "time (unit: forward pass of a stage); blue: forward, orange: backward"
        + ", green: gradient of the weights" * any(s.weights is not None for s in schedules),
        color=MUTED_COLOR,
    )
    return picture.saved(path)


def draw_timeline(axes: Axes, schedule: Schedule) -> None:
    """Draws a schedule on `axes`, from time 0."""
    colors = dict(zip(("forward", "backward", "weights"), map(to_rgb, SERIES), strict=False))
    is_numbered = schedule.duration <= MAX_NUMBERED
    edge = min(0.6, 60 / schedule.duration)
    for slot in schedule.slots:
        start = slot.start / schedule.rounds
        duration = slot.time / schedule.rounds  # in a round, a stage has a part of its layers
        for stage, unit in enumerate(slot.units):
            if unit == IDLE:
                continue
            strength = 0.45 + 0.4 * (schedule.round(int(unit)) + 1) / schedule.rounds
            color = tuple(1 - strength * (1 - part) for part in colors[slot.kind])
            box = Rectangle((start, stage + 0.06), duration, 0.88, fc=color, ec="white", lw=edge)
            axes.add_artist(box).set_in_layout(False)  # both save seconds with many boxes
            if is_numbered:
                axes.text(
                    start + duration / 2,
                    stage + 0.5,
                    str(schedule.microbatch(int(unit))),
                    ha="center",
                    va="center",
                    size=6.5,
                    color="white" if strength > 0.7 else TEXT_COLOR,
                )
    rounds = f", {schedule.rounds} rounds" if schedule.rounds > 1 else ""
    axes.set_title(
        f"{schedule.name}: {schedule.microbatches} microbatches{rounds}, "
        f"bubble {schedule.bubble:.1%}",
        size=9,
        pad=5,
    )
    axes.set_ylim(schedule.stages, 0)
    axes.set_yticks([stage + 0.5 for stage in range(schedule.stages)])
    axes.set_yticklabels([f"stage {stage}" for stage in range(schedule.stages)])
    axes.tick_params(length=0)
    for side in ("left", "bottom"):
        axes.spines[side].set_visible(False)
