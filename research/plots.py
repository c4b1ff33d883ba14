"""The public name of `research.runs.plots`."""

from research.runs.plots import *  # noqa: F403
from research.runs.plots import __all__ as __all__
