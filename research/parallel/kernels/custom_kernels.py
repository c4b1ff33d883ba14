"""States the work of kernels from Pallas, and compares their results with a plain form.

XLA sees such a kernel only as a call. So the name of the operation says how many FLOPs it has, and
`research inspect` reads them from the compiled program.
"""

import re
from collections.abc import Sequence
from contextlib import AbstractContextManager

import jax
import numpy as np
from jax.typing import ArrayLike

TOLERANCE = 2**-5
"""Accepted `difference` of a kernel in bfloat16, which rounds each result by up to 2^-8."""


def stating_work(flops: int) -> AbstractContextManager[None]:
    """Returns a context in which each matmul of a kernel has these `flops`."""
    return jax.named_scope(f"flops_{flops}")


def stated_work(source: str) -> int:
    """Returns the FLOPs in the name of an operation, or 0 if it states none."""
    found = re.findall(r"\bflops_(\d+)\b", source)
    return int(found[-1]) if found else 0


def difference(results: Sequence[ArrayLike], expected: Sequence[ArrayLike]) -> float:
    """Returns the largest error of the `results`, relative to the largest entry of each array.

    It is infinite if a result is not finite.
    """
    errors = [
        np.abs(np.asarray(result, np.float32) - right).max() / np.abs(right).max()
        for result, right in zip(results, map(np.asarray, expected), strict=True)
    ]
    return float(np.max(errors)) if np.isfinite(errors).all() else float("inf")
