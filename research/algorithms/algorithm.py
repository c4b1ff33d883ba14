"""The interface of all algorithms. An algorithm is a frozen dataclass of its settings.

The training loop and the commands `evaluate`, `sample`, `export` and `inspect` are the same for all
algorithms. They call three methods:

    data = algorithm.prepare_data(data, seed)        the data set, for example divided among clients
    algorithm = algorithm.resolve(setup)             the algorithm, with a value for every setting
    training = algorithm.build(setup)                compiled functions, batches and evaluation
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NoReturn, Self

from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.base import Tree
from research.data import Dataset
from research.errors import UserError
from research.optimizers import Optimizer
from research.parallel.rewrites.offload import Offload
from research.parallel.spmd.mesh import MeshConfig
from research.parallel.steps.jit import Jit

PrivacyNeeds = Literal["none", "units", "units of clients", "clients", "votes"]
"""Names the data that the preparation of a user's files must keep apart: units, units within their
clients, whole clients, or the records behind the votes of PATE."""

AS_TWO_PARTS = "store its real and its imaginary part as two parameters"


def refuse_complex(name: str) -> NoReturn:
    """Raises UserError for the complex weight with this `name`."""
    raise UserError(
        f"{name} is complex, but private noise, compression and robust rules are for real "
        f"numbers: {AS_TWO_PARTS}"
    )


@dataclass(frozen=True)
class Algorithm:
    """Base of all algorithms. The fields of a subclass are its settings."""

    uses_replicas: ClassVar[bool] = True
    """Whether the algorithm uses the mesh axis `replica`."""
    needs_data: ClassVar[bool] = False
    """Whether the shapes of a step depend on the data. Then `research inspect` loads the data."""
    varying_steps: ClassVar[bool] = False
    """Whether the amount of work in a step is random. Then the cost of a step is not known from the
    compiled program."""
    splits_batch: ClassVar[bool] = True
    """Whether `--data.batch` is split over the devices. (Clients have their own batches.)"""
    shares_data: ClassVar[bool] = True
    """Whether all examples are in one place. Only then can a teacher label them for
    distillation."""
    allows_turns: ClassVar[bool] = True
    """Whether objectives can take turns with some of its settings (`Engine.takes_turns`)."""
    allows_streams: ClassVar[bool] = True
    """Whether it can train without the number and the indexes of the examples."""
    offloads: ClassVar[tuple[Offload, ...]] = ()
    """The values of `--sharding.offload` that it takes. Exchanges and clipping need whole weights.
    A client's optimizer ends with its round, and a worker's is a row among those of all workers."""
    estimates_schema: ClassVar[bool] = False
    """Whether its privacy budget (`epsilon`, `delta`) pays for what the schema leaves open."""

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        """Raises UserError for settings that contradict each other. Called before data is
        loaded."""
        if mesh.replica > 1 and not self.uses_replicas:
            raise UserError(
                f"--mesh.replica {mesh.replica} needs several models, and this algorithm trains "
                "one: use --algorithm diloco (--help lists the others), or --mesh.data "
                f"{mesh.replica}"
            )
        microbatches = optimizer.microbatches
        if batch_size % microbatches:
            parts = microbatches * abs(mesh.replica * mesh.data * mesh.fsdp * mesh.expert)
            multiple = max(batch_size - batch_size % parts, parts)
            raise UserError(
                f"batch {batch_size} does not divide into {microbatches} microbatches: use "
                f"--data.batch {multiple} or another --optimizer.microbatches"
            )

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        """Returns whether its steps depend on `--run.steps`, given its stored `settings`."""
        return False

    def takes_complex_weights(self) -> bool:
        """Returns whether it neither rounds, sorts nor disturbs the entries of an update."""
        return self.privacy_needs() in ("none", "votes")

    def obstacle_to_mup(self) -> str | None:
        """Returns what it does against the rules of μP, or None if it can follow them."""
        return None

    def settings_without_mup(self) -> tuple[str, ...]:
        """Returns the settings, if it has them, that are norms or sizes of gradients. μP has no
        rule for these."""
        return "privacy", "clip_norm", "mu", "proximal_weight", "compensation", "q"

    def privacy_needs(self) -> PrivacyNeeds:
        """Returns how files must become examples for the ε of this algorithm to hold."""
        return "units" if self.estimates_schema else "none"

    def prepare_data(self, data: Dataset, seed: int) -> Dataset:
        """Returns the data set as the algorithm needs it, for example divided among clients."""
        return data

    def resolve(self, setup: Setup) -> Self:
        """Returns the algorithm with a value for every setting that depends on the mesh or the
        data. The result is saved in config.json, so that the run can continue on another mesh."""
        return self

    def build(self, setup: Setup) -> Training:
        """Returns the training of a resolved algorithm. Raises UserError if settings, model, data
        and mesh do not fit together."""
        raise NotImplementedError

    def around(self, step: Jit) -> Callable[..., Tree]:
        """Returns a user's `step` with this algorithm, for `research.jit(algorithm=...)`."""
        raise UserError(
            f"{type(self).__name__} cannot run around a step: give your loss to "
            "`research.Experiment.from_loss`"
        )

    # For launchers, autotuning and distillation ---------------------------------------------------

    def disjoint_members(self) -> int:
        """Returns the number of ensemble members, if they train on disjoint parts of the data, or
        0."""
        return 0

    def trains_members_alike(self) -> bool:
        """Returns whether several members differ only by their seeds and their order of data."""
        return False

    def num_models(self) -> int | None:
        """Returns the number of replicas, workers or clients of a round, which `--mesh.replica`
        must divide. None: it follows from the mesh."""
        return None

    def examples_per_step(self, batch_size: int, client_examples: Callable[[], int]) -> int:
        """Returns the number of examples whose gradients an average step or round computes.
        `client_examples` returns the mean size of a client, and may have to load the data."""
        return batch_size

    def workers_in_turn(self) -> int:
        """Returns the number of workers that take turns, if each step of a run belongs to a single
        worker. Otherwise returns 1."""
        return 1

    def schedules(self, per_device: int) -> "dict[str, Algorithm]":
        """Returns the schedules that `--algorithm.schedule auto` compares for the models of a
        device, by name. The first one needs the least memory. Empty if the schedule is fixed."""
        return {}
