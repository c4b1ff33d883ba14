"""The public name of `research.aggregation.secure`."""

from research.aggregation.secure import *  # noqa: F403
from research.aggregation.secure import __all__ as __all__
