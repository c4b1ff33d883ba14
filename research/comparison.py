"""The public name of `research.tools.comparison`."""

from research.tools.comparison import *  # noqa: F403
from research.tools.comparison import __all__ as __all__
