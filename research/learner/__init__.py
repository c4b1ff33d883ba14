"""How one model learns: its initialization, its gradients, its update and its evaluation.

Every family of algorithms holds a `Learner`. The family decides only who gets which batch, and what
is exchanged. So a feature of the learner reaches all families at once.

Start with `Learner.update` in `learner.py`, and `analysis.py` for what is inferred about a model.
`research.parallel.gradients.step` sums the gradient over a batch's examples and devices.
`research.communication.average` averages over replicas.
"""

from research.base import Tree
from research.learner.learner import Learner, apply_gradients
from research.learner.placed_model import ModelConfig, key_of_model
from research.learner.state import Batch, StepMetrics, Sums, TrainState
from research.models.model import num_rows

__all__ = [
    "Batch",
    "Learner",
    "ModelConfig",
    "StepMetrics",
    "Sums",
    "TrainState",
    "Tree",
    "apply_gradients",
    "key_of_model",
    "num_rows",
]
