"""DP-FTRL: batches in a fixed cycle instead of random ones, and noise that later steps cancel.

Kairouz et al. 2021, *Practical and Private (Deep) Learning without Sampling or Shuffling*,
arXiv:2103.00039, with the banded matrix of Choquette-Choo et al. 2023, *(Amplified) Banded Matrix
Factorization*, arXiv:2306.08153. The N examples are divided into G groups, and the batch B_t of
step t is group t mod G:

    g_i = ∇ℓ(w_t; x_i)                      i ∈ B_t
    ḡ_i = g_i · min(1, C / ‖g_i‖₂)
    y_t = (ζ_t - Σ_{1 <= i < b} c_i·y_{t-i}) / c_0              ζ_t ~ N(0, I)
    g̃ = G/N · (Σ_{i ∈ B_t} ḡ_i + z·C·y_t)
    w_{t+1} = w_t + optimizer(g̃)            SGD: w_t - η·g̃

Checked against the covariance of the noise, from the inverse of the banded matrix in NumPy. Other
code: google-deepmind/jax_privacy, `toeplitz.py` (run, for the coefficients, the noise and the
sensitivity). Departures: the coefficients have a closed form, whereas Choquette-Choo et al.
optimize them. The tree of Kairouz et al. is not implemented.

Options:

    N/G   --data.batch
    C     --algorithm.clip-norm
    b     --algorithm.bands
    z     --algorithm.noise-multiplier (default: from --algorithm.epsilon and --algorithm.delta)
    η     --optimizer.learning-rate

The coefficients c_i are in `research.privacy.noise`, with the reason why a whole pass over the
data costs the privacy budget of a single Gaussian mechanism.

Communication: each of n devices sends 2·(n-1)/n times the size of the parameters in every step. The
noise of earlier steps takes b - 1 times the memory of the parameters.
"""

from dataclasses import dataclass, field
from typing import ClassVar

from research.algorithms.private.engine.base import PrivateAlgorithm
from research.base.configuration import PositiveInt
from research.base.meanings import STATE, declare
from research.data import CyclicBatches, Dataset, PoissonBatches, Source
from research.errors import UserError
from research.optimizers import Optimizer
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import Budget, Event, Plan, StepKeys


@dataclass(frozen=True)
class DPFTRL(PrivateAlgorithm):
    """Uses groups of examples in a cycle, clips their gradients, and adds noise that later steps
    cancel."""

    bands: PositiveInt = field(default=8, metadata=declare(STATE))
    """b: number of steps over which noise is correlated. It must not exceed the number of steps in
    a pass over the data."""

    uses_cycle: ClassVar[bool] = True

    def batches(
        self, source: Source, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> CyclicBatches:
        return CyclicBatches(source, event.groups, rows, microbatches, keys.sampling)

    def batches_of(
        self, data: Dataset, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        if data.units is None:
            return super().batches_of(data, event, rows, microbatches, keys)
        hashes = data.units.hashes
        return CyclicBatches(data.train, event.groups, rows, microbatches, keys.sampling, hashes)

    def num_bands(self) -> int:
        return self.bands

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.exact_noise and self.bands > 1:
            raise UserError(
                f"--algorithm.bands {self.bands} correlates noise by real numbers, and "
                "--algorithm.exact-noise True adds integers: use --algorithm.bands 1, or "
                "--algorithm dp-sgd"
            )

    def plan_for(self, budget: Budget, examples: int, batch: int, steps: int) -> Plan:
        plan = super().plan_for(budget, examples, batch, steps)
        if plan.event.groups < self.bands:
            raise UserError(
                f"--algorithm.bands {self.bands} must not exceed the number of steps until an "
                f"example returns, which is {plan.event.groups} with {examples:,} examples in "
                f"batches of {batch:,}: use --algorithm.bands {plan.event.groups}, or "
                f"--data.batch {examples // self.bands}"
            )
        return plan
