"""The device of these tests: one GPU, or a CPU with tiny sizes and stand-ins for the kernels."""

import jax
import numpy as np
import pytest

from research.parallel.jaxprs.rewriting import equations_of, pruned
from research.parallel.spmd.compilation import compute_capability

ON_GPU = jax.default_backend() == "gpu"
CAPABILITY = compute_capability()

NIGHTLY = () if ON_GPU else (pytest.mark.exhaustive,)
"""The marks of a case that every GPU runs, but CI leaves to `make test-all`."""


def size(real, tiny):
    return real if ON_GPU else tiny


def needs(is_suitable, gpus):
    """Skips a test on a GPU for which the kernel does not exist."""
    if ON_GPU and not is_suitable:
        pytest.skip(f"this kernel needs {gpus}")


def precisely(function, *arguments):
    """Returns the result of plain JAX. By default, a GPU would multiply float32 with 10 bits."""
    with jax.default_matmul_precision("highest"):
        return jax.jit(function)(*arguments)


def largest_error(found, expected):
    """Returns the largest error of any array, relative to that array's norm."""

    def error(result, reference):
        result, reference = np.asarray(result, np.float64), np.asarray(reference, np.float64)
        assert np.linalg.norm(reference) > 0
        return np.linalg.norm(result - reference) / np.linalg.norm(reference)

    return np.max(jax.tree.leaves(jax.tree.map(error, found, expected)))


def operations(step, *arguments):
    """Returns the primitive and the shape of each result in the program of a step."""
    program, _ = pruned(step.trace(*arguments).jaxpr)  # a rewrite leaves the original to XLA
    return {
        (equation.primitive.name, getattr(result.aval, "shape", ()))
        for equation in equations_of(program)
        for result in equation.outvars
    }
