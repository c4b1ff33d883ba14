"""A figure that shows where a program is cut into pieces for pipeline stages."""

from pathlib import Path

from humanize import naturalsize
from matplotlib.ticker import PercentFormatter

from research.base.plain_text import figure_text
from research.errors import UserError
from research.parallel.library.sharded import Sharded
from research.runs.plots.picture import SERIES, Picture, panel, styled

MAX_NAME = 44
"""Number of characters of a weight's path that a label shows."""


@styled
def pieces(sharded: Sharded, path: Path | None = None) -> Picture:
    """Draws the unequal pieces of a pipeline: their first weights, FLOPs, weights and messages.

    The figures are those of `sharded.pieces()`. They are estimates for the traced batch.

    Args:
        sharded: a result of `research.shard` with stages.
        path: a file for the figure (.svg, .png, .pdf).

    Returns:
        The figure of Matplotlib.

    Raises:
        UserError: if there are no pieces.

    Example:
        >>> import jax.numpy as jnp
        >>> import research
        >>> def loss(weights, x):
        ...     return (jnp.tanh(x @ weights[0]) @ weights[1]).mean()
        >>> weights = [jnp.ones((4, 8)), jnp.ones((8, 4))]
        >>> sharded = research.shard(loss, weights, jnp.ones((8, 4)), mesh={"stage": 2})
        >>> figure = research.plots.pieces(sharded)
        >>> len(sharded.pieces())
        2
    """
    shares = sharded.pieces()
    if not shares:
        raise UserError('this loss has no unequal pieces: give `shard` stages and blocks="*"')
    labels = []
    for piece in shares:
        name = piece.first_weight or "no weight"
        if len(name) > MAX_NAME:
            name = f"{name[: MAX_NAME // 2]}…{name[-MAX_NAME // 2 :]}"
        sent = f", sends {naturalsize(piece.sent_bytes)}" if piece.sent_bytes else ""
        labels.append(f"from {figure_text(name)}\nstage {piece.stage}{sent}")

    picture, axes = panel(6.4, 0.9 + 0.5 * len(shares))
    rows = range(len(shares))
    flops = [piece.flops for piece in shares]
    weights = [piece.weights for piece in shares]
    axes.barh(rows, flops, -0.35, align="edge", color=SERIES[0], label="FLOPs")
    axes.barh(rows, weights, 0.35, align="edge", color=SERIES[1], label="weights")
    axes.set_yticks(rows, labels)
    axes.invert_yaxis()
    axes.grid(False, axis="y")
    axes.xaxis.set_major_formatter(PercentFormatter(1, decimals=0))
    axes.set_xlabel("estimated share of the model")
    axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=2)
    return picture.saved(path)
