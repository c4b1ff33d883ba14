"""The names of `research.plots`. This file imports matplotlib and JAX."""

import matplotlib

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
from research.runs.plots.picture import STYLE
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
    matplotlib.rcParams.update(STYLE | {"figure.dpi": 110, "figure.constrained_layout.use": True})
