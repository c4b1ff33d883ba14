"""Figures of runs, meshes, pipelines, data partitions and ensembles.

exchange_curves       any metric over steps, over bytes sent, or over the seconds on a given network
placement             the parts of an array on each device
timeline              the schedule of a pipeline
pieces                where a model without equal blocks is cut for its stages
generations           the progress of an elastic run, with its failures
goodputs              the simulated effect of failures on large runs
client_labels         the label distribution of each client
client_results        the results of several methods for each client
reliability_diagram   the calibration of an ensemble
nll_over_members      the negative log-likelihood of an ensemble, by number of members
use_style             gives your own figures the same look

Each function returns a matplotlib figure, which notebooks display. None of them needs a screen.
For the curves of runs, use `research.plot_runs`.
"""

from research.runs.plots.clients import client_labels, client_results, client_table
from research.runs.plots.communication import exchange_curves, virtual_seconds
from research.runs.plots.cuts import pieces
from research.runs.plots.ensembles import (
    ensemble_table,
    nll_over_members,
    print_ensemble,
    reliability_diagram,
)
from research.runs.plots.generations import generations, goodputs, read_generations
from research.runs.plots.placement import placement
from research.runs.plots.timeline import timeline

__all__ = [
    "client_labels",
    "client_results",
    "client_table",
    "ensemble_table",
    "exchange_curves",
    "generations",
    "goodputs",
    "nll_over_members",
    "pieces",
    "placement",
    "print_ensemble",
    "read_generations",
    "reliability_diagram",
    "timeline",
    "use_style",
    "virtual_seconds",
]


def use_style() -> None:
    """Gives all later figures of matplotlib the fonts, colors and layout of these plots."""
    import matplotlib

    from research.runs.plots.picture import STYLE

    matplotlib.rcParams.update(STYLE | {"figure.dpi": 110, "figure.constrained_layout.use": True})
