"""Lets an export take its weights from a run's module that the user's own loop has trained on."""

import jax
import numpy as np
from flax import nnx

from research.base import Tree
from research.errors import UserError
from research.models.frozen import is_frozen
from research.models.wrapping.lora import ADAPTER_MATRICES
from research.privacy.origins import Origin
from research.runs.results.trained_model import TrainedModel

OWN_STEPS = Origin("weights", "the steps of your own loop", "unknown")
"""No ε of the run covers them."""


class OwnWeights(TrainedModel):
    """The model of a run, which computes with the user's module."""

    def take(self, module: nnx.Module, has_adapter: bool) -> None:
        """Raises UserError unless `module` has the form of the run's. If the run `has_adapter`,
        that includes its rank."""
        stored = super().placed_modules()[0]
        if type(module) is not type(stored):
            raise UserError(
                f"`module` is a {type(module).__name__}, but this run has a "
                f"{type(stored).__name__}: pass `run.module` after your own steps"
            )
        expected = _shapes_of(stored, has_adapter)
        given = _shapes_of(module, has_adapter)
        for name in sorted(expected.keys() | given.keys()):
            if given.get(name) != expected.get(name):
                raise UserError(
                    f"{name} has the shape {given.get(name)} in `module`, and {expected.get(name)} "
                    "in this run: export the run from which the module came"
                )
        self._module = module

    def placed_modules(self) -> list[nnx.Module]:
        return [nnx.clone(self._module)]

    def outputs(self, inputs: Tree) -> Tree:
        return jax.device_get(nnx.jit(type(self._module).__call__)(self.module, inputs))


def _shapes_of(module: nnx.Module, with_adapter: bool) -> dict[str, tuple[int, ...]]:
    weights = nnx.to_flat_state(nnx.state(module, nnx.Any(nnx.Param, is_frozen)))
    return {
        ".".join(map(str, path)): np.shape(variable.get_value())
        for path, variable in weights
        if with_adapter or path[-1] not in ADAPTER_MATRICES
    }
