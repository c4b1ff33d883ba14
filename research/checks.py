"""The public name of `research.tools.checks`."""

from research.tools.checks import *  # noqa: F403
from research.tools.checks import __all__ as __all__
