"""Pieces for a Flax model of your own that let it use every axis of the mesh.

`Blocks`             the repeated blocks: `--mesh.stage`
`SelfAttention`      `--mesh.tensor` and `--mesh.context`
`MixtureOfExperts`   `--mesh.expert` and `--mesh.tensor`
`embed_tokens`       a table of tokens on `--mesh.tensor` and `--mesh.fsdp`, with `embed_positions`
                     and `head_matrix`
`constrain`          names the dimensions of an activation
`LAYOUT`             the mesh axes of each such name; `partition_spec` applies it to a shape

They also work in plain Flax, without a mesh.
"""

from research.models.decoder.layers import MixtureOfExperts, SelfAttention
from research.models.decoder.transformer import embed_positions, embed_tokens, head_matrix
from research.models.model import collect_extras
from research.models.stacks.blocks import Blocks, LayerNumber
from research.parallel.spmd.layout import LAYOUT, constrain, partition_spec

__all__ = [
    "LAYOUT",
    "Blocks",
    "LayerNumber",
    "MixtureOfExperts",
    "SelfAttention",
    "collect_extras",
    "constrain",
    "embed_positions",
    "embed_tokens",
    "head_matrix",
    "partition_spec",
]
