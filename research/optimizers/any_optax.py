"""Any optimizer of optax and optax.contrib: by its name there, or from the user's own function.

    def my_optimizer(learning_rate):
        return optax.contrib.muon(learning_rate)

    Experiment(optimizer=my_optimizer)

A function of `learning_rate` gets the run's schedule, behind its clipping. A function of `steps`
states both itself.

Checked against nothing else, because these optimizers are optax's own code. Departures: in one that
is chosen by name, only matrices decay, if it has a mask for that.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib

from research.base import Tree
from research.base.configuration import nearest
from research.base.signatures import signature_of
from research.errors import UserError, in_one_line
from research.optimizers.by_layer import by_layer
from research.optimizers.matrix_parameters import MatrixChoice, matrix_dimensions
from research.optimizers.mup.parametrization import MuonScale
from research.optimizers.mup.running import scaled_by_mup
from research.optimizers.optimizer import MatrixOptimizer, Optimizer
from research.optimizers.standard import matrices

_TAKE_THE_RATE = (
    "let the optimizer's function take `learning_rate` in the place of `steps`, or write a "
    "subclass of ScheduledOptimizer"
)


@dataclass(frozen=True, kw_only=True)
class OwnOptimizer(MatrixChoice, Optimizer):
    """The optimizer that a function of the user returns."""

    function: Any
    """`function(steps)` returns an optimizer of optax for a run of this many steps."""

    def fix_for_missing(self, name: str) -> str | None:
        """Returns how to get a setting that only other optimizers have, such as `clip`."""
        is_scheduled = name in {setting.name for setting in fields(OwnScheduledOptimizer)}
        return _TAKE_THE_RATE if is_scheduled else None

    def build(self, steps: int, rate: optax.Schedule | None = None) -> optax.GradientTransformation:
        """Returns the optimizer. Raises UserError if the function returns something else, or if the
        algorithm has to replace the learning rate by `rate`."""
        if rate is not None:
            raise UserError(
                "this algorithm has its own schedule of learning rates, which "
                f"`{_name_of(self.function)}` cannot follow: {_TAKE_THE_RATE}"
            )
        optimizer = self.function(steps) if _has_parameter(self.function) else self.function()
        optimizer = by_layer(_checked(optimizer, self.function))
        return self.with_settings(scaled_by_mup(optimizer))


@dataclass(frozen=True, kw_only=True)
class OwnScheduledOptimizer(MatrixOptimizer):
    """The optimizer that a function of the user returns for a schedule of learning rates. It has
    the settings of the built-in optimizers, such as `warmup_steps` and `clip`.

    Example:
        >>> import optax
        >>> import research
        >>> def signum(learning_rate, decay=0.9):
        ...     return optax.chain(optax.ema(decay), optax.sign_sgd(learning_rate))
        >>> experiment = research.Experiment(optimizer=signum)
        >>> experiment.replace(learning_rate=0.01, arguments={"decay": 0.8}).optimizer.learning_rate
        0.01
    """

    function: Any
    """`function(learning_rate, **arguments)` returns an optimizer of optax. It gets a schedule."""

    arguments: dict[str, float] = field(default_factory=dict, hash=False)
    """Further arguments of the function, by their names."""

    @property
    def knows_stacks(self) -> bool:
        return super().knows_stacks and not self.rate_factors  # optax gets no frozen layer

    def fix_for_missing(self, name: str) -> str | None:
        """Returns how to set a further argument of the function."""
        if name not in [*signature_of(self.function).parameters][1:]:
            return None
        return (
            f"it is an argument of `{_name_of(self.function)}`, so write "
            f'{{"optimizer.arguments": {{"{name}": ...}}}}, or --optimizer.arguments "{name} ..."'
        )

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        """Returns the optimizer. Raises UserError if the function does not take these arguments."""
        name = _name_of(self.function)
        try:
            optimizer = self.function(rate, **self.arguments)
        except TypeError as error:
            raise UserError(
                f"the optimizer function `{name}` fails with {in_one_line(error)}: it gets a "
                "schedule, as optax.scale_by_learning_rate takes one, and --optimizer.arguments"
            ) from error
        return by_layer(_checked(optimizer, self.function))


def _checked(optimizer: object, function: Callable[..., object]) -> optax.GradientTransformation:
    """Returns the `optimizer` of a user's `function`. Raises UserError if it is none of optax."""
    name = _name_of(function)
    if isinstance(optimizer, optax.MultiSteps):
        optimizer = optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)
    if not isinstance(optimizer, optax.GradientTransformation):
        raise UserError(
            f"the optimizer function `{name}` returns a {type(optimizer).__name__}: return an "
            "optimizer of optax, such as optax.adamw(0.001)"
        )
    return _with_slow_weights(with_clear_errors(optimizer, f"`{name}`"))


def _name_of(function: Callable[..., object]) -> str:
    return getattr(function, "__name__", str(function))


class FinishedOptimizer:
    """An optimizer of optax in the place of the function that returns it. No run can store it."""

    __name__ = "of optax"
    why_unstorable = (
        "is a finished optimizer of optax, which cannot be saved with the run: write a function "
        "that returns it, `def my_optimizer(learning_rate): return ...`"
    )

    def __init__(self, optimizer: optax.GradientTransformation | optax.MultiSteps):
        self._optimizer = optimizer

    def __call__(self) -> optax.GradientTransformation | optax.MultiSteps:
        return self._optimizer

    def __repr__(self) -> str:
        return "<optimizer of optax>"


RATE_NAMES = ("learning_rate", "lr", "rate")
"""Names of a function's first parameter that ask for the schedule, and not for the steps."""


def as_optimizer(value: Any, **defaults: Any) -> Any:
    """Returns `value`, or the optimizer that it makes if it is a function. A function of the
    learning rate gets these `defaults`.

    Raises UserError for a finished optimizer of optax, which `config.json` could not name.
    """
    if isinstance(value, optax.GradientTransformation | optax.MultiSteps):
        raise UserError(f"experiment.optimizer {FinishedOptimizer.why_unstorable}")
    if not callable(value) or isinstance(value, type | Optimizer):
        return value
    first = next(iter(signature_of(value).parameters.values()), None)
    if first is None or first.name not in RATE_NAMES:
        return OwnOptimizer(function=value)
    if isinstance(first.default, int | float):
        defaults["learning_rate"] = first.default
    return OwnScheduledOptimizer(function=value, **defaults)


def _has_parameter(function: Any) -> bool:
    return bool(signature_of(function).parameters)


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
class Optax(MatrixOptimizer):
    """Any optimizer of optax that has a learning rate."""

    name: str = "adafactor"
    """Name of the optimizer in optax or optax.contrib, such as adafactor, prodigy or
    schedule_free_adamw."""

    arguments: dict[str, float] = field(default_factory=dict)
    """Arguments of the optimizer, by their names in optax."""

    @property
    def knows_stacks(self) -> bool:
        return super().knows_stacks and not self.rate_factors  # optax gets no frozen layer

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        """Returns the optimizer of optax. Raises UserError for an unknown name or argument."""
        known = optimizers_of_optax()
        if self.name not in known:
            raise UserError(
                f"optax has no optimizer `{self.name}`: {nearest(self.name, sorted(known))}"
            )
        accepted = dict(signature_of(known[self.name]).parameters)
        del accepted["learning_rate"]  # a setting of its own
        for name in self.arguments:
            if name not in accepted:
                raise UserError(
                    f"optax.{self.name} takes no argument `{name}`: it takes {', '.join(accepted)}"
                )
        defaults = {name: value for name, value in DEFAULTS.items() if name in accepted}
        optimizer = known[self.name](rate, **defaults | self.arguments)
        optimizer = with_clear_errors(optimizer, f"--optimizer.name {self.name}")
        return by_layer(optimizer)

    def _muon_scale(self) -> MuonScale | None:
        if self.name != "muon":
            return None
        return "rms" if "consistent_rms" in self.arguments else "shape"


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
    return next(iter(signature_of(function).parameters), None) == "learning_rate"
