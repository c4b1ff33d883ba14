"""The interface of all algorithms. An algorithm is a `Method` that a run can build.

The training loop and the commands `evaluate`, `sample`, `export` and `inspect` are the same for all
algorithms. They call three methods:

    data = algorithm.prepare_data(data, seed)        the data set, for example divided among clients
    algorithm = algorithm.resolve(setup)             the algorithm, with a value for every setting
    training = algorithm.build(setup)                compiled functions, batches and evaluation
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from research.algorithms.setup import Setup
from research.algorithms.training import Training
from research.data import Dataset
from research.methods.method import Method
from research.parallel.rewrites.offload import Offload


@dataclass(frozen=True)
class Algorithm(Method):
    """Base of all algorithms. The fields of a subclass are its settings."""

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

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        """Returns whether its steps depend on `--run.steps`, given its stored `settings`."""
        return False

    def obstacle_to_mup(self) -> str | None:
        """Returns what it does against the rules of μP, or None if it can follow them."""
        return None

    def settings_without_mup(self) -> tuple[str, ...]:
        """Returns the settings, if it has them, that are norms or sizes of gradients. μP has no
        rule for these."""
        return "privacy", "clip_norm", "mu", "proximal_weight", "compensation", "q"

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

    # For launchers, autotuning and distillation ---------------------------------------------------

    def disjoint_members(self) -> int:
        """Returns the number of ensemble members, if they train on disjoint parts of the data, or
        0."""
        return 0

    def trains_members_alike(self) -> bool:
        """Returns whether several members differ only by their seeds and their order of data."""
        return False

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
