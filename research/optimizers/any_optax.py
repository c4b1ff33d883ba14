"""Any optimizer of optax and optax.contrib: by its name there, or from the user's own function.

    def my_optimizer(steps):
        return optax.contrib.muon(optax.cosine_decay_schedule(0.02, steps))

    Experiment(optimizer=my_optimizer)

Checked against nothing else, because these optimizers are optax's own code. Departures: in one that
is chosen by name, only matrices decay, if it has a mask for that.
"""

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib

from research.base import Tree
from research.base.configuration import IF_ABSENT, nearest
from research.errors import UserError
from research.optimizers.by_layer import by_layer
from research.optimizers.matrix_parameters import MatrixChoice, matrix_dimensions
from research.optimizers.optimizer import MatrixOptimizer, Optimizer
from research.optimizers.standard import matrices


@dataclass(frozen=True)
class _LayerChoice:
    """The setting of optimizers that do not know how layers are stored."""

    joins_layers: bool = field(default=False, kw_only=True, metadata={IF_ABSENT: True})
    """Whether the optimizer takes the layers that `--pipeline.blocks` stacks for one array, as in
    runs of versions up to 0.6."""


@dataclass(frozen=True, kw_only=True)
class OwnOptimizer(_LayerChoice, MatrixChoice, Optimizer):
    """The optimizer that a function of the user returns."""

    function: Any
    """`function(steps)` returns an optimizer of optax for a run of this many steps."""

    restarts_schedules: bool = field(default=False, metadata={IF_ABSENT: True})
    """Whether the schedules of federated clients count the local steps of each round from 0, as in
    runs of versions up to 0.10. Otherwise they count the rounds."""

    def build(self, steps: int, rate: optax.Schedule | None = None) -> optax.GradientTransformation:
        """Returns the optimizer. Raises UserError if the function returns something else, or if the
        algorithm has to replace the learning rate by `rate`."""
        name = getattr(self.function, "__name__", str(self.function))
        if rate is not None:
            raise UserError(
                f"this algorithm has its own schedule of learning rates, which `{name}` cannot "
                "follow: use an optimizer such as --optimizer adamw"
            )
        optimizer = self.function(steps) if _has_parameter(self.function) else self.function()
        if isinstance(optimizer, optax.MultiSteps):
            optimizer = optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)
        if not isinstance(optimizer, optax.GradientTransformation):
            raise UserError(
                f"the optimizer function `{name}` returns a {type(optimizer).__name__}: return an "
                "optimizer of optax, such as optax.adamw(0.001)"
            )
        optimizer = _with_slow_weights(with_clear_errors(optimizer, f"`{name}`"))
        return self.with_settings(by_layer(optimizer, self.joins_layers))


def as_optimizer(value: Any) -> Any:
    """Returns `value`, or the optimizer that it makes if it is a function.

    Raises UserError for a finished optimizer of optax, which `config.json` could not name.
    """
    if isinstance(value, optax.GradientTransformation | optax.MultiSteps):
        raise UserError(
            "experiment.optimizer is a finished optimizer of optax, which cannot be saved with the "
            "run: write a function that returns it, `def my_optimizer(steps): return ...`"
        )
    if callable(value) and not isinstance(value, type | Optimizer):
        return OwnOptimizer(function=value)
    return value


def _has_parameter(function: Any) -> bool:
    return bool(inspect.signature(function).parameters)


def with_clear_errors(
    optimizer: optax.GradientTransformation, name: str
) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`, which raises UserError if it needs more than an algorithm gives it."""
    accepting = optax.with_extra_args_support(optimizer)

    def update(updates: Tree, state: Tree, params: Tree = None, **extra: Any) -> Any:
        try:
            return accepting.update(updates, state, params, **extra)
        except TypeError as error:
            missing = re.search(r"required keyword-only arguments?: (.*)", str(error))
            if missing is None:
                raise
            raise UserError(
                f"the optimizer {name} needs {missing[1]}, which this algorithm does not give it: "
                "--algorithm synchronous gives it 'value', the loss; or use another optimizer"
            ) from None

    return optax.GradientTransformationExtraArgs(accepting.init, update)


class _Lookahead(NamedTuple):
    slow: Tree
    inner: Tree


def _with_slow_weights(optimizer: Any) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`. If it is `optax.lookahead`, its state keeps the slow weights."""

    def init(parameters: Tree) -> Tree:
        is_pair = isinstance(state := optimizer.init(parameters), optax.LookaheadState)
        return _Lookahead(jax.tree.map(jnp.copy, parameters), state) if is_pair else state

    def update(updates: Tree, state: Tree, params: Tree = None, **extra: Any) -> Any:
        if not isinstance(state, _Lookahead):
            return optimizer.update(updates, state, params, **extra)
        both, inner = optimizer.update(
            updates, state.inner, optax.LookaheadParams(params, state.slow)
        )
        return both.fast, _Lookahead(optax.apply_updates(state.slow, both.slow), inner)

    return optax.GradientTransformationExtraArgs(init, update)


def logged_learning_rate(state: Tree) -> np.ndarray | None:
    """Returns the learning rate in the `state` of an optimizer, if `optax.inject_hyperparams` keeps
    it there. None if there is none, or if groups of parameters have several ones."""
    rates = {
        jax.tree_util.keystr(path): leaf
        for path, leaf in jax.tree_util.tree_leaves_with_path(state)
        if jax.tree_util.keystr(path).endswith(".hyperparams['learning_rate']")
    }
    if len(rates) != 1:
        return None
    (rate,) = rates.values()
    # With several models, each one has a copy of it.
    return np.asarray(rate.addressable_shards[0].data).reshape(-1)[0]


UNSUPPORTED = ("lbfgs", "noisy_sgd", "optimistic_adam", "rprop", "sm3", "dpsgd", "sophia")
"""Optimizers of optax that are not supported. They need a line search, a random key, the loss
function, or a learning rate without a schedule."""

DEFAULTS: dict[str, Any] = {
    "mask": matrices,
    "weight_decay_mask": matrices,
    "muon_weight_dimension_numbers": matrix_dimensions,
}
"""Arguments that depend on the names of parameters, for every optimizer that has them."""


@dataclass(frozen=True)
class Optax(_LayerChoice, MatrixOptimizer):
    """Any optimizer of optax that has a learning rate."""

    name: str = "adafactor"
    """Name of the optimizer in optax or optax.contrib, such as adafactor, prodigy or
    schedule_free_adamw."""

    arguments: dict[str, float] = field(default_factory=dict)
    """Arguments of the optimizer, by their names in optax."""

    @property
    def knows_stacks(self) -> bool:
        has_groups = self.rate_factors and not self.joins_layers  # optax gets no frozen layer
        return super().knows_stacks and not has_groups

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        """Returns the optimizer of optax. Raises UserError for an unknown name or argument."""
        known = optimizers_of_optax()
        if self.name not in known:
            raise UserError(
                f"optax has no optimizer `{self.name}`: {nearest(self.name, sorted(known))}"
            )
        accepted = dict(inspect.signature(known[self.name]).parameters)
        del accepted["learning_rate"]  # a setting of its own
        for name in self.arguments:
            if name not in accepted:
                raise UserError(
                    f"optax.{self.name} takes no argument `{name}`: it takes {', '.join(accepted)}"
                )
        defaults = {name: value for name, value in DEFAULTS.items() if name in accepted}
        optimizer = known[self.name](rate, **defaults | self.arguments)
        optimizer = with_clear_errors(optimizer, f"--optimizer.name {self.name}")
        return by_layer(optimizer, self.joins_layers)


def optimizers_of_optax() -> dict[str, Callable[..., optax.GradientTransformation]]:
    """Returns the optimizers that `Optax` accepts, by name."""
    return {
        name: function
        for module in (optax.contrib, optax)  # the second one has the final word
        for name, function in vars(module).items()
        if name.islower() and name not in UNSUPPORTED and _has_learning_rate(name, function)
    }


def _has_learning_rate(name: str, function: Any) -> bool:
    if name.startswith(("_", "scale_by_")) or not callable(function):
        return False
    return next(iter(inspect.signature(function).parameters), None) == "learning_rate"
