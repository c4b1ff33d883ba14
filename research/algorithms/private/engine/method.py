"""The settings of methods with differential privacy for every example.

The privacy budget (ε, δ) holds for adding or removing one example, or one of the data's `units`. It
determines the noise. A subclass returns its batches, and describes its clipping and noise by a
`Mechanism`. `mechanism.py` has the training step, and says what the guarantee covers.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import ClassVar

from jax.sharding import Mesh

from research.algorithms.private.engine.clipping import NormMethod
from research.algorithms.private.engine.mechanism import Mechanism
from research.base.configuration import InnerShare, PositiveFloat, PositiveInt
from research.base.meanings import STATE, declare
from research.data import PoissonBatches, Source
from research.errors import UserError
from research.methods.method import Method
from research.optimizers import Optimizer
from research.parallel.library.choice.widths import Workload
from research.parallel.spmd.layout import devices_of_batch
from research.parallel.spmd.mesh import MeshConfig
from research.privacy import Budget, Event, Plan, SimulationSeed, StepKeys


def check_axes(sizes: Mapping[str, int]) -> None:
    """Raises UserError for a mesh axis that would divide the gradient of an example."""
    for axis, other in (("stage", "data"), ("expert", "data"), ("context", "tensor")):
        if (size := sizes[axis]) > 1:
            raise UserError(
                "private training clips the gradient of each example, which is not implemented "
                f"for --mesh.{axis} {size}: use --mesh.{axis} 1, and --mesh.{other} {size}"
            )


@dataclass(frozen=True)
class PrivateMethod(Method):
    """The budget, the clipping and the sampling, which runs and steps share."""

    epsilon: PositiveFloat = 8.0
    """ε: privacy budget for one example, person or document. The run ends before the step that
    would exceed it."""

    delta: InnerShare = 1e-5
    """δ: probability with which the guarantee may fail, below 1 / number of training examples."""

    noise_multiplier: PositiveFloat | None = None
    """z: standard deviation of the noise, in units of the clipping norm (None: the smallest with
    which the budget lasts for --run.steps)."""

    clip_norm: PositiveFloat = 1.0
    """C: largest norm of an example's gradient. Longer gradients are scaled down."""

    clip_by_layer: bool = field(default=False, metadata=declare(STATE))
    """Whether each of m layers is clipped to C/√m, instead of the whole gradient to C."""

    norm_method: NormMethod = "auto"
    """How the gradients' norms are computed: per_example (from the gradient of each example), ghost
    (from the factors of matmuls, convolutions and lookups), or auto (the cheaper way for each
    weight). A weight of any other operation keeps the gradient of each example."""

    microbatch: PositiveInt | None = None
    """Number of examples that a device clips at a time. A smaller number needs less memory (None:
    the fastest number that fits, by an estimate)."""

    exact_noise: bool = False
    """Whether sums and noise are exact integers. Otherwise, the low bits of floats reveal a little
    to attackers who know nearly all examples."""

    seed: SimulationSeed | None = None
    """Makes noise and sampling repeatable, for simulations. The run then protects nobody, because
    config.json has the seed (None: secret random keys)."""

    uses_replicas: ClassVar[bool] = False
    estimates_schema: ClassVar[bool] = True
    uses_cycle: ClassVar[bool] = False
    """Whether batches are groups of examples in a fixed cycle, instead of Poisson samples."""

    def batches(
        self, source: Source, event: Event, rows: int, microbatches: int, keys: StepKeys
    ) -> PoissonBatches:
        """Returns the batches, which have `rows` rows. The `event` describes their sampling."""
        raise NotImplementedError

    def mechanism(self, plan: Plan, keys: StepKeys) -> Mechanism:
        """Returns the clipping and the noise of a resolved algorithm."""
        return Mechanism(
            plan.event,
            plan.expected,
            self.clip_norm,
            keys,
            self.clip_by_layer,
            bands=self.num_bands(),
            exact_summands=plan.most if self.exact_noise else None,
        )

    def plan_for(self, budget: Budget, examples: int, batch: int, steps: int) -> Plan:
        """Is `plan` for so many `examples`, of which a step has `batch` on average."""
        return budget.plan(examples, batch, steps, self.noise_multiplier, self.uses_cycle)

    def num_bands(self) -> int:
        """Returns the number of steps over which the noise is correlated."""
        return 1

    @property
    def budget(self) -> Budget:
        """The privacy budget for one example."""
        return Budget(self.epsilon, self.delta, "example")

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        check_axes(vars(mesh))
        if optimizer.microbatches > 1:
            raise UserError(
                f"--optimizer.microbatches {optimizer.microbatches} needs batches of a fixed size, "
                "and the size of private batches varies: use --algorithm.microbatch, the number of "
                "examples that a device clips at a time"
            )

    def microbatch_for(self, workload: Workload, mesh: Mesh, units: float, size: int = 1) -> int:
        """Returns the stated `microbatch`, or else the best one by estimate. A step has so many
        `units` on average, each with the examples of this `size`."""
        stores_gradients = self.norm_method == "per_example" or self.exact_noise
        sample = NormalDist(units, units**0.5) * size / devices_of_batch(mesh)
        return self.microbatch or workload.costs.num_examples(sample, stores_gradients)
