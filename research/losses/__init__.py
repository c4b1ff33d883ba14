"""Losses: what training minimizes, and the metrics that are reported with it.

Each loss is one record. `--loss squared-error` chooses it by name. A function of your own works as
well. It gets the outputs (`function.py`), or the module and a `Context` (`objective.py`).
"""

from research.base.configuration import choices
from research.losses.contrastive import Contrastive
from research.losses.cross_entropy import BinaryCrossEntropy, CrossEntropy
from research.losses.fit import fitting_loss
from research.losses.function import FunctionLoss, LossFunction
from research.losses.loss import Loss, Objective, TargetLoss, Totals
from research.losses.objective import Context, ObjectiveFunction
from research.losses.preferences import DPO
from research.losses.regression import AbsoluteError, SquaredError

__all__ = [
    "DPO",
    "LOSSES",
    "AbsoluteError",
    "BinaryCrossEntropy",
    "Context",
    "Contrastive",
    "CrossEntropy",
    "FunctionLoss",
    "Loss",
    "LossFunction",
    "Objective",
    "ObjectiveFunction",
    "SquaredError",
    "TargetLoss",
    "Totals",
    "fitting_loss",
]

LOSSES: dict[str, type[Loss]] = choices(
    Loss,
    {
        "cross-entropy": CrossEntropy,
        "squared-error": SquaredError,
        "absolute-error": AbsoluteError,
        "binary-cross-entropy": BinaryCrossEntropy,
        "contrastive": Contrastive,
        "dpo": DPO,
    },
)
"""Losses by name. To add one, write a dataclass and add a line here."""
