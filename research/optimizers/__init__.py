"""Optimizers of optax, with learning-rate schedules, gradient clipping and accumulation.

`--optimizer sgd --optimizer.momentum 0.9` chooses an optimizer by name. `--optimizer optax` accepts
other optimizers of that library by their names and arguments in optax. In Python, the optimizer of
an experiment can also be a function that returns any optimizer of optax.
"""

from research.base.configuration import choices
from research.optimizers.any_optax import (
    Optax,
    OwnOptimizer,
    OwnScheduledOptimizer,
    as_optimizer,
    logged_learning_rate,
)
from research.optimizers.groups import groups_by_name
from research.optimizers.matrix_parameters import (
    describe_groups,
    matrix_dimensions,
    with_parameter_layout,
)
from research.optimizers.muon import Muon
from research.optimizers.mup.derivation import derive_mup
from research.optimizers.mup.parametrization import Parametrization
from research.optimizers.optimizer import (
    Optimizer,
    ScheduledOptimizer,
    unless_skipped,
    with_learning_rate,
)
from research.optimizers.shampoo import Shampoo
from research.optimizers.soap import SOAP
from research.optimizers.standard import (
    LAMB,
    SGD,
    Adagrad,
    Adam,
    AdamW,
    Lion,
    Yogi,
    matrices,
)
from research.optimizers.weight_average import is_schedule_free, trained_parameters

__all__ = [
    "LAMB",
    "OPTIMIZERS",
    "SGD",
    "SOAP",
    "Adagrad",
    "Adam",
    "AdamW",
    "Lion",
    "Muon",
    "Optax",
    "Optimizer",
    "OwnOptimizer",
    "OwnScheduledOptimizer",
    "Parametrization",
    "ScheduledOptimizer",
    "Shampoo",
    "Yogi",
    "as_optimizer",
    "derive_mup",
    "describe_groups",
    "groups_by_name",
    "is_schedule_free",
    "logged_learning_rate",
    "matrices",
    "matrix_dimensions",
    "trained_parameters",
    "unless_skipped",
    "with_learning_rate",
    "with_parameter_layout",
]

OPTIMIZERS: dict[str, type[Optimizer]] = choices(
    Optimizer,
    {
        "adamw": AdamW,
        "muon": Muon,
        "soap": SOAP,
        "shampoo": Shampoo,
        "sgd": SGD,
        "adam": Adam,
        "lion": Lion,
        "lamb": LAMB,
        "adagrad": Adagrad,
        "yogi": Yogi,
        "optax": Optax,
    },
)
"""All optimizers, by their names on the command line."""
