"""A model with the sharding rules and the blocks that an experiment names."""

from dataclasses import dataclass
from typing import Any

from flax import nnx

from research.models.annotations import build_annotated
from research.models.any_module import plain_module
from research.models.specification import Specification
from research.parallel.sharding import ShardingConfig


@dataclass(frozen=True)
class ShardedModel:
    """A model config that applies sharding rules to the model of another config, and makes `Blocks`
    of the list at the path `blocks`."""

    model: Any
    sharding: ShardingConfig
    blocks: str | None = None

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the annotated model."""
        return build_annotated(
            lambda: plain_module(self.model, specification, rngs), self.sharding, self.blocks
        )


def with_sharding(model: Any, sharding: ShardingConfig, blocks: str | None) -> Any:
    """Returns the config `model`, wrapped if there are rules or named `blocks`."""
    is_plain = sharding == ShardingConfig() and blocks is None
    return model if is_plain else ShardedModel(model, sharding, blocks)
