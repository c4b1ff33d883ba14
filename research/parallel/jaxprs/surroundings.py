"""The transformations around the layer that is being traced. Its arrays do not show them."""

from enum import Enum
from typing import NamedTuple

import jax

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


class Attempt(NamedTuple):
    """The settings with which a step tries to fit into its memory."""

    remat: str | None
    microbatches: int


class Budget(NamedTuple):
    """An attempt, and the model for which it holds."""

    model: object
    attempt: Attempt


class Padding(Enum):
    """A loss's treatment of the tokens that reach no result, if it has no lists."""

    COMPUTED = "computed"
    PROBED = "probed"
    """The loss only reports what its lists would need, in a trace that never runs as a whole."""


class Capacity(NamedTuple):
    """The shares of a batch's tokens for which its lists have room."""

    tokens: float
    targets: float
    """The share for the LM head."""
    shares_prefixes: bool
    has_windows: bool
    """Whether attention runs row by row, without most of the padding."""


class Capacities(NamedTuple):
    """The capacities for a step's losses, and for its other forward passes (None: no lists)."""

    loss: Capacity | None
    forward: Capacity | None = None


class Outermost(NamedTuple):
    """The decisions of the outermost `jit`. The defaults hold for a user's `jax.jit`."""

    is_guarded: bool = False
    """Whether it gives the guards to its finished program, after any `vmap` inside of it."""
    pipeline: object = None
    """The `Stages` that may skip idle passes, because the compiled program will be checked."""
    budget: Budget | None = None
    padding: Padding | Capacities = Padding.COMPUTED
    is_deterministic: bool = False
    """Whether XLA will get deterministic kernels, for which we choose other ones."""
    is_reference: bool = False
    """Whether it runs on one device for a comparison, so that a sharded loss is plain JAX."""
    is_plain: bool = False
    """Whether the choice of a plan or the proof of generation reads it. No pass then adds a
    kernel, and each kernel traces the plain operations that it stands for."""


OUTERMOST = jax.make_user_context(Outermost())
"""JAX keeps the traces of inner functions, such as the body of a scan. This record is a part of
their keys, so a trace for one outermost program never serves another kind."""
