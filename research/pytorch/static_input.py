"""The mark of a static input. It imports no PyTorch, like `entry.py`."""

from dataclasses import dataclass

import jax
import numpy as np

from research.base import Tree
from research.errors import UserError


@jax.tree_util.register_static
@dataclass(frozen=True, init=False)
class StaticInput:
    """An input of a converted module from whose values it computes shapes.

    It passes through a compiled step as a constant, so each new value is compiled once.

    Args:
        array: integers or booleans, as a tensor or an array.

    Example:
        >>> import research
        >>> research.StaticInput([[1, 4, 6]]).shape  # Qwen-VL's `image_grid_thw`
        (1, 3)
    """

    values: tuple[int, ...]
    shape: tuple[int, ...]
    is_mask: bool

    def __init__(self, array: Tree):
        if isinstance(array, jax.core.Tracer) or np.asarray(array).dtype.kind not in "biu":
            raise UserError(
                "`StaticInput` needs the values of integers or booleans: create it outside of the "
                "compiled step, and pass it in with the batch"
            )
        array = np.asarray(array)
        object.__setattr__(self, "values", tuple(array.ravel().tolist()))
        object.__setattr__(self, "shape", array.shape)
        object.__setattr__(self, "is_mask", array.dtype == bool)
