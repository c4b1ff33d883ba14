"""The meanings that a change of a setting can have, at a resume and at a branch.

    free       The run learns the same. All its steps have the present value.
    recorded   The new value holds from that step on. Earlier checkpoints keep the old one.
    refused    The run cannot continue with a value that has another effect.

A refusal compares effects, because many values mean the same: `auto` and what it stands for, or a
share of files that name their splits. The effects are the digest of the data, the held-out
examples, and the shapes of the state. So a free or recorded setting is refused too if it changes
one of these, as a path to other files does, or a momentum that was 0.

A field declares its meaning:

    log_every: PositiveInt = field(default=10, metadata=declare(OPERATION))

A field without a declaration has the meaning of the field that holds its class. `Experiment.mesh`
declares `MESH`, so `mesh.data` has that meaning too. If no enclosing field declares one, the
meaning is `TRAINING`. `runs/storage/setting_changes.py` collects the declarations.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

MEANING = "meaning"
"""Key in the metadata of a field, for the `Meaning` of a change."""


class Kind(Enum):
    """The response of a run to a changed setting."""

    FREE = auto()
    RECORDED = auto()
    REFUSED = auto()


class Repeat(Enum):
    """The response to a changed setting if the command that began a run is repeated."""

    APPLIES = auto()
    IGNORES = auto()
    REFUSES = auto()


@dataclass(frozen=True, eq=False)
class Meaning:
    """The meaning of a change, for a group of settings."""

    at_resume: Kind
    at_branch: Kind
    at_repeat: Repeat = Repeat.REFUSES
    is_in_identity: bool = True
    """Whether two runs that differ in it are different experiments."""
    is_in_history: bool = True
    """Whether an earlier value makes a run differ from one that had the last value from step 0."""


OPERATION = Meaning(Kind.FREE, Kind.FREE, Repeat.APPLIES, is_in_identity=False, is_in_history=False)
"""Logging, evaluation, checkpointing and the speed of the input pipeline."""

START = Meaning(Kind.FREE, Kind.FREE)
"""The first weights. A checkpoint replaces them, and a digest guards those below an adapter."""

LOCATION = Meaning(Kind.FREE, Kind.RECORDED)
"""The location of the data. A resume needs the same examples, and a branch may get new ones."""

TRAINING = Meaning(Kind.RECORDED, Kind.RECORDED)
"""The computation of the next steps."""

LENGTH = replace(TRAINING, at_repeat=Repeat.APPLIES)
"""The length of a run. A schedule of the learning rate depends on it."""

BUDGET = replace(LENGTH, is_in_history=False)
"""A length in other units, from which `run.steps` follows."""

MESH = replace(TRAINING, at_repeat=Repeat.APPLIES, is_in_history=False)
"""The devices. A job that is started again may have others."""

PLACEMENT = replace(TRAINING, is_in_history=False)
"""The division of the work between devices. It changes only rounding."""

KERNEL = replace(PLACEMENT, at_repeat=Repeat.IGNORES)
"""The form of a computation, such as its kernels. A repeated command keeps that of the run."""

COUNTER = replace(KERNEL, is_in_identity=False)
"""The records that a run writes into its own settings, to track its budget and its plan."""

OBSERVER = replace(TRAINING, is_in_identity=False, is_in_history=False)
"""Functions of the user that only look at a model, and may need that of their own steps."""

CALLBACK = replace(OBSERVER, at_repeat=Repeat.APPLIES)
"""Functions of the user that only look at the metrics."""

EXAMPLES = Meaning(Kind.REFUSED, Kind.RECORDED)
"""The choice of examples. A branch may get new ones."""

SCHEMA = replace(EXAMPLES, is_in_history=False)
"""The encoding that the user states, as a run writes it into its own settings."""


ENCODING = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The meaning of the model's inputs and outputs. A branch keeps it, also for new examples."""

HELD_OUT_SHARE = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The held-out share of the examples. A run must not be evaluated on trained examples. If a
smaller share gives the data another digest, they are new examples for a branch."""

STATE = Meaning(Kind.REFUSED, Kind.RECORDED)
"""The shapes of an algorithm's state, or the examples of its clients. A branch keeps the weights,
and begins the other state anew."""

SHAPES = Meaning(Kind.REFUSED, Kind.REFUSED)
"""The names and shapes of a model's parameters."""


def declare(meaning: Meaning) -> dict[str, object]:
    """Returns the metadata of a setting whose change has this `meaning` for a run."""
    return {MEANING: meaning}
