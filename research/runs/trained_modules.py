"""The Flax modules in the state of any algorithm, with their arrays on the host."""

from typing import Any

import jax
import numpy as np
from flax import nnx

from research.algorithms import Functions
from research.algorithms.ensembles.ensemble_functions import ACTIVE, EnsembleFunctions
from research.learner.stack import replica_at
from research.parallel.process_0 import to_host


def trained_modules(functions: Functions, state: Any) -> list[nnx.Module]:
    """Returns the trained model, or the members of an ensemble that are not frozen.

    With several processes, all must call this.
    """
    with jax.set_mesh(functions.mesh):
        if isinstance(functions, EnsembleFunctions):
            shared, members = functions._split(state)
            modules = []
            for number in np.flatnonzero(to_host(members.frozen_at) == ACTIVE).tolist():
                member = replica_at(members, number)
                modules.append(functions.single.module(*functions._model_of(shared, member)))
        else:
            model = functions.model(state)
            modules = [model if isinstance(model, nnx.Module) else model.module]
    for module in modules:
        nnx.update(module, to_host(nnx.state(module, nnx.Not(nnx.RngState))))
    return modules
