"""The operations of PyTorch in JAX. Each file adds the rules of one topic to the table."""

from research.pytorch.operations import (
    elementwise,
    indexing,
    layers,
    random,
    reductions,
    shapes,
    windows,
)
from research.pytorch.operations.table import RULES

__all__ = [
    "RULES",
    "elementwise",
    "indexing",
    "layers",
    "random",
    "reductions",
    "shapes",
    "windows",
]
