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

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from research.runs.plots.public import *  # noqa: F403


def __getattr__(name: str) -> Any:
    """Imports the figures when the first one is used."""
    if name.startswith("_") and name != "__all__":
        raise AttributeError(name)
    return getattr(import_module("research.runs.plots.public"), name)


def __dir__() -> list[str]:
    return __getattr__("__all__")
