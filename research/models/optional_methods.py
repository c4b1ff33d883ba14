"""The methods that a model's config or layer may have, and what holds for those that lack them.

Our own models get these features in the same way as a user's.
"""

from typing import Protocol, Self, runtime_checkable

import jax
from flax import nnx

from research.base import Tree
from research.models.specification import Specification

# Configs ------------------------------------------------------------------------------------------


@runtime_checkable
class HasContextLimits(Protocol):
    """A language model that reads sequences of other lengths than those of its training."""

    def context_limits(self, specification: Specification) -> tuple[int, int]:
        """Returns the fewest and the most tokens of a sequence that the model can read."""


def context_limits(config: object, specification: Specification) -> tuple[int, int]:
    """Returns the fewest and the most tokens that a model reads. By default, both are the data's
    context."""
    if isinstance(config, HasContextLimits):
        return config.context_limits(specification)
    return specification.shape[0], specification.shape[0]


@runtime_checkable
class HasDeviceKernels(Protocol):
    """A model whose settings can demand kernels that only an accelerator has."""

    def with_portable_kernels(self) -> Self:
        """Returns a config of the same model that also runs on CPUs."""


def with_portable_kernels[Config](config: Config) -> Config:
    """Returns a config of the same model that runs on CPUs. By default, `config` itself does."""
    if isinstance(config, HasDeviceKernels):
        return config.with_portable_kernels()
    return config


@runtime_checkable
class HasFlopsFormula(Protocol):
    """A transformer, whose token costs 6 N + 12 · layers · width · context FLOPs.

    The FLOPs of other models are counted in their programs.
    """

    def active_parameters(self, shapes: Tree) -> float:
        """Returns N, the number of parameters that a token uses, for a nested dict of shapes."""

    def summed_attention_width(self) -> int:
        """Returns layers · width: the features of the queries of all heads in all layers."""


@runtime_checkable
class HasMaskableUnits(Protocol):
    """A model whose hidden layers can act as narrower ones. Others refuse --algorithm.widths."""

    @property
    def widths(self) -> tuple[int, ...]:
        """Units of each hidden layer."""

    def mask_hidden_units(self, parameters: Tree, units: jax.Array) -> Tree:
        """Returns the initial `parameters` with only `units` [] units in each hidden layer."""


# Layers -------------------------------------------------------------------------------------------
# These functions ask the class, because Flax's variables and wrappers forward unknown attributes.


def splits_sequence(module: nnx.Module) -> bool:
    """Returns whether a layer of `module` declares that it divides its work over --mesh.context."""
    return any(getattr(type(node), "splits_sequence", False) for _, node in nnx.iter_graph(module))


def check_sequence_split(module: nnx.Module, specification: Specification) -> None:
    """Lets each layer of `module` raise UserError if it cannot run on the current mesh's parts of
    a sequence. By default, a layer can."""
    for _, node in nnx.iter_graph(module):
        if hasattr(type(node), "check_sequence_split"):
            node.check_sequence_split(specification)
