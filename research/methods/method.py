"""The settings of a method, as a frozen dataclass, with what a step and a run both ask of them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal, NoReturn

from research.base import Tree
from research.errors import UserError
from research.optimizers import Optimizer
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
class Method:
    """Base of all methods. The fields of a subclass are its settings."""

    uses_replicas: ClassVar[bool] = True
    """Whether the algorithm uses the mesh axis `replica`."""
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

    def takes_complex_weights(self) -> bool:
        """Returns whether it neither rounds, sorts nor disturbs the entries of an update."""
        return self.privacy_needs() in ("none", "votes")

    def privacy_needs(self) -> PrivacyNeeds:
        """Returns how files must become examples for the ε of this algorithm to hold."""
        return "units" if self.estimates_schema else "none"

    def num_models(self) -> int | None:
        """Returns the number of replicas, workers or clients of a round, which `--mesh.replica`
        must divide. None: it follows from the mesh."""
        return None

    def around(self, step: Jit) -> Callable[..., Tree]:
        """Returns a user's `step` with this algorithm, for `research.jit(algorithm=...)`."""
        raise UserError(
            f"{type(self).__name__} cannot run around a step: give your loss to "
            "`research.Experiment.from_loss`"
        )
