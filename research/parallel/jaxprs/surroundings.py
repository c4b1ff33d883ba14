"""The transformations around the layer that is being traced. Its arrays do not show them."""

from typing import NamedTuple

from research.base.scoped import Scoped


class Surroundings(NamedTuple):
    """All that a layer can learn about the way in which it runs, besides the mesh."""

    are_whole: bool = False
    """Whether its parameters are gathered already: see `fsdp`."""
    num_mapped: int = 0
    """Number of models or examples that a `vmap` runs at once (0: none): see `side_by_side`."""
    splits_tokens: bool = False
    """Whether `tensor` splits its tokens: see `sequence_parallel`."""
    unbound_axes: tuple[str, ...] = ()
    """The manual axes that its collectives must not reach: see `without_manual_axes`."""


AROUND = Scoped(Surroundings())
