"""Compares the results of a sharded loss with those of plain JAX on one device.

In a deep model with 16 bits, rounding can change a gradient as much as a lost factor of 2 does. So
the programs as they run show only gross faults. The verdict comes from both at full precision.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from research.base import Tree
from research.hosts.group.processes import to_host
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.widening import Widening, is_narrow, wide_array
from research.parallel.library.differences import first_differing_array, undecided_arrays
from research.parallel.library.settings import Settings
from research.parallel.library.user_loss import Arguments, UserLoss
from research.parallel.spmd.layout import path_text


class Tolerance(NamedTuple):
    """The differences that rounding explains."""

    share: float
    """Share of its norm by which an array may differ."""
    rounding: float
    """Relative noise of the weights. Its effect shows how sensitive each result is."""


IN_FLOAT32 = Tolerance(share=1e-4, rounding=2**-22)
IN_16_BITS = Tolerance(share=5e-2, rounding=2**-8)
"""Also for accelerators, whose matmuls round float32 by default."""
IN_8_BITS = Tolerance(share=0.25, rounding=2**-4)

RESULTS = ("loss", "aux", "gradient")


class Verdict(NamedTuple):
    """The outcome of a comparison. The programs agree if it has neither text."""

    fault: str | None = None
    """The first array that differs, and by how much."""
    doubt: str | None = None
    """The reason why the comparison cannot decide, and what to try."""


def tolerance_of(jaxpr: Jaxpr, settings: Settings) -> Tolerance:
    """Returns the tolerance for a loss with this program, as it runs."""
    results = (result for equation in equations_of(jaxpr) for result in equation.outvars)
    dtypes = {getattr(result.aval, "dtype", None) for result in results}
    if settings.dtype == "float8":
        return IN_8_BITS
    is_accelerator = settings.mesh.devices.flat[0].platform != "cpu"
    if settings.dtype is not None or is_accelerator or any(map(is_narrow, dtypes)):
        return IN_16_BITS
    return IN_FLOAT32


def compare_with_one_device(
    loss: UserLoss,
    arguments: Arguments,
    sharded: Callable[[Widening | None], Tree],
    tolerance: Tolerance,
) -> Verdict:
    """Judges the results of `value_and_grad` that `sharded` returns, with or without a widening."""
    as_run = _Comparison(loss, arguments, sharded(None), tolerance.rounding)
    if fault := as_run.difference(tolerance.share):
        return Verdict(fault)
    if tolerance == IN_FLOAT32:
        return Verdict(doubt=as_run.doubt())
    del as_run  # it holds three copies of the gradients

    widening = Widening()
    wide = _Comparison(loss, arguments, sharded(widening), IN_FLOAT32.rounding, widening)
    difference = wide.difference(IN_FLOAT32.share)
    if difference is None:
        return Verdict(doubt=wide.doubt())
    if widening.kernels:
        cause = f"`{min(widening.kernels)}` always rounds: compare without it, as by kernels=False"
        return Verdict(doubt=f"the {difference}, but {cause}")
    # A constant may have been rounded while the program was traced. That shows in the loss.
    has_same_loss = wide.difference(IN_FLOAT32.share, names=("loss",)) is None
    if has_same_loss and (fault := wide.difference(IN_16_BITS.share)):
        return Verdict(f"{fault}, at full precision")
    cause = "a rounded constant or a kink may explain that: compare in float32 on CPUs"
    return Verdict(doubt=f"at full precision, the {difference}, but {cause}")


class _Comparison:
    """The sharded results beside those of plain JAX, with exact and with noisy weights."""

    def __init__(
        self,
        loss: UserLoss,
        arguments: Arguments,
        sharded: Tree,
        noise: float,
        widening: Widening | None = None,
    ):
        def plain(weights: list[jax.Array], *others: Tree) -> Tree:
            # The loss is traced with its own dtypes. A widening then undoes this conversion.
            pairs = zip(weights, arguments.weights, strict=True)
            weights = [weight.astype(jnp.result_type(given)) for weight, given in pairs]
            return jax.value_and_grad(loss, has_aux=True)(weights, *others)

        def by_name(result: tuple[jax.Array, Tree], gradients: list[jax.Array]) -> Tree:
            value, aux = result
            named = dict(zip(map(path_text, loss.weight_paths), gradients, strict=True))
            return to_host({"loss": value, "aux": aux, "gradient": named})

        random = np.random.default_rng(0)
        program = jax.jit(partial(widening.call, plain) if widening else plain)
        result, gradients = sharded
        if not loss.has_aux:
            result = result, None
        with jax.set_mesh(None):
            weights, batch, others = to_host(arguments)
            if widening:
                weights = [*map(wide_array, weights)]
            noisy = [w * random.normal(1, noise, w.shape).astype(w.dtype) for w in weights]
            self._expected = by_name(*program(weights, batch, others))
            self._disturbed = by_name(*program(noisy, batch, others))
            self._found = by_name(result, jax.tree.leaves(gradients))

    def difference(self, share: float, names: tuple[str, ...] = RESULTS) -> str | None:
        """Describes the first array that differs by more than a `share` and the noise explain."""
        for name in names:
            with jax.set_mesh(None):
                problem = first_differing_array(
                    found={name: self._found[name]},
                    expected={name: self._expected[name]},
                    initial={name: jax.tree.map(jnp.zeros_like, self._expected[name])},
                    share=share,
                    disturbed=[{name: self._disturbed[name]}],
                    are_gradients=name == "gradient",
                )
            if problem:
                return problem.replace("right change", "right norm")
        return None

    def doubt(self) -> str | None:
        """Describes the first gradient that would also have passed with a wrong factor."""
        expected = {"gradient": self._expected["gradient"]}
        disturbed = {"gradient": self._disturbed["gradient"]}
        names = undecided_arrays(expected, jax.tree.map(np.zeros_like, expected), [disturbed])
        if not names:
            return None
        return (
            f"even in plain JAX at full precision, the {names[0]} is NaN or depends on the last "
            "bits of the weights: compare with fewer layers or other weights"
        )
