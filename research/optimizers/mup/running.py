"""Applies a run's μP inside of its optimizers, between their clipping and their moving average.

The settings of an optimizer build it without a model. A run later passes it to `following`,
and the parts that were marked by `scaled_by_mup` and `clipped_by_mup` then take its factors.
"""

from collections.abc import Callable
from typing import NamedTuple

import optax

from research.base import Tree
from research.base.scoped import Scoped
from research.optimizers.groups import within
from research.optimizers.mup.parametrization import MuonScale, Parametrization

type Transformation = optax.GradientTransformation


class RunningMuP(NamedTuple):
    """μP for the optimizer that is running."""

    parametrization: Parametrization | None = None
    muon: MuonScale | None = None
    """The user's statement about a Muon that is not ours."""
    is_outer: bool = False
    """Whether the optimizer gets differences of weights, as that of a server does."""


NO_MUP = RunningMuP()
_RUNNING = Scoped(NO_MUP)


def following(mup: RunningMuP, optimizer: Transformation) -> Transformation:
    """Returns `optimizer`, whose marked parts follow `mup`."""
    if mup.parametrization is None:
        return optimizer
    return within(optimizer, lambda: _RUNNING.changed(**mup._asdict()))


def scaled_by_mup(optimizer: Transformation, muon: MuonScale | None = None) -> Transformation:
    """Returns `optimizer`, with the factors of μP if a run has any."""

    def scaled(parametrization: Parametrization, running: RunningMuP) -> Transformation:
        if running.is_outer:
            return parametrization.outer_optimizer(optimizer)
        return parametrization.optimizer(optimizer, muon=muon or running.muon)

    return _chosen_later(optimizer, scaled)


def clipped_by_mup(clip: Transformation) -> Transformation:
    """Returns `clip`, which measures the norm of the base model if a run has μP."""
    return _chosen_later(clip, lambda mup, running: mup.clipping(clip, running.is_outer))


def _chosen_later(
    plain: Transformation, with_mup: Callable[[Parametrization, RunningMuP], Transformation]
) -> optax.GradientTransformationExtraArgs:
    def chosen() -> optax.GradientTransformationExtraArgs:
        running = _RUNNING.now
        if running.parametrization is None:
            return optax.with_extra_args_support(plain)
        return optax.with_extra_args_support(with_mup(running.parametrization, running))

    def update(gradients: Tree, state: Tree, params: Tree = None, **extra: Tree) -> Tree:
        return chosen().update(gradients, state, params, **extra)

    return optax.GradientTransformationExtraArgs(lambda params: chosen().init(params), update)
