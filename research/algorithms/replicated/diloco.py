"""DiLoCo: replicas take local steps, and an outer optimizer applies their average change.

Douillard et al. 2023, *DiLoCo: Distributed Low-Communication Training of Language Models*,
arXiv:2311.08105, Alg. 1, with Nesterov momentum in the outer optimizer. Every H-th step:

    Δ_r = w̃ - w_r                       change of replica r in H local steps, with opposite sign
    m ← μ·m + Δ̄                         Δ̄: average of Δ_r over replicas, by `exchange`
    w_r ← w̃ ← w̃ - η·(Δ̄ + μ·m)

With `outer_optimizer`, any optimizer takes Δ̄ for the gradient of w̃, as in the paper's ablation.
The inner optimizer is that of the experiment (in the paper AdamW), and keeps its state. The paper
starts from a pretrained model. Here, the first steps can average gradients instead
(`first_local_step`). With B bytes of parameters, a replica sends 2·(n-1)/n·B bytes every H-th step,
and less with compression.

Checked against PyTorch's Adam inside and its Nesterov SGD outside, and against optax. Other code:
pytorch/torchft, `local_sgd.py` (run), and PrimeIntellect-ai/OpenDiloco, `train_diloco_torch.py`
(run). Departures: replicas have equal weights, also with a `partition`, where the paper weighs them
by their examples. By default, training starts from a new model, and H is 50. The paper tries that
H, and chooses 500. It pretrains with the batch of one replica, whereas the first steps here have
the batches of all.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from research.algorithms.replicated.engine.base import AveragingAlgorithm
from research.algorithms.replicated.engine.rule import (
    Rule,
    ScheduledMessages,
    at,
    before,
    every,
    unchanged,
)
from research.algorithms.setup import Setup
from research.base import Tree
from research.base.configuration import Decay, NonNegativeInt, PositiveFloat, PositiveInt
from research.base.spelling import setting
from research.communication import Collective, Replicas, StepContext, mean
from research.errors import UserError
from research.optimizers import Optimizer, OwnOptimizer, OwnScheduledOptimizer, as_optimizer
from research.optimizers.any_optax import FinishedOptimizer
from research.parallel.spmd.mesh import MeshConfig


class OuterState(NamedTuple):
    """The state of the outer optimizer, of which each replica has a copy."""

    start: Tree  # w̃: the parameters after the last exchange
    velocity: Tree  # m; () without momentum. With an `outer_optimizer`, the state of that
    exchange: Tree  # state of the exchange


@dataclass(frozen=True)
class DiLoCo(AveragingAlgorithm):
    """Takes local steps, and applies their average change with an outer optimizer.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     algorithm=research.algorithms.DiLoCo(replicas=2, period=5),
        ...     run=research.RunConfig(steps=10),
        ... )
        >>> metrics = research.load(research.train(experiment)).metrics
        >>> int(metrics["bytes_sent_total"][-1])  # 2 exchanges of 650 parameters in float32
        5200
    """

    period: PositiveInt = 50
    """H: number of local steps between exchanges."""

    outer_learning_rate: PositiveFloat = 0.7
    """η: learning rate of the outer optimizer (with 1 and no momentum, parameters are averaged)."""

    outer_momentum: Decay = 0.9
    """μ: Nesterov momentum of the outer optimizer (0: none)."""

    first_local_step: NonNegativeInt = 0
    """First step of local training. In all steps before it, replicas average their gradients."""

    outer_optimizer: Optimizer | OwnOptimizer | OwnScheduledOptimizer | None = field(
        default=None, kw_only=True
    )
    """Outer optimizer with its own learning rate, whose schedule counts exchanges. In Python, it
    can also be a function that returns any optimizer of optax (None: Nesterov with η and μ)."""

    def __post_init__(self) -> None:
        """Makes a record of an outer optimizer of optax, which neither clips nor decays unasked."""
        if not self._inherits_outer_optimizer:
            return
        given: object = self.outer_optimizer
        if isinstance(given, optax.GradientTransformation | optax.MultiSteps):
            given = FinishedOptimizer(given)
        record = as_optimizer(given, learning_rate=0.7, schedule="constant", clip=None)
        object.__setattr__(self, "outer_optimizer", record)

    @property
    def _inherits_outer_optimizer(self) -> bool:
        """Whether that field is ours. A user's subclass may have given the name another meaning."""
        name = "outer_optimizer"
        return self.__dataclass_fields__[name] is DiLoCo.__dataclass_fields__[name]

    def check(self, mesh: MeshConfig, optimizer: Optimizer, batch_size: int) -> None:
        super().check(mesh, optimizer, batch_size)
        if self.outer_optimizer is None or not self._inherits_outer_optimizer:
            return
        for name in ("outer_learning_rate", "outer_momentum"):
            if getattr(self, name) != getattr(type(self), name):
                raise UserError(
                    f"{setting(f'algorithm.{name}')} has no effect with an outer optimizer: set "
                    f"its own, such as {setting('algorithm.outer_optimizer.learning_rate')}"
                )

    @classmethod
    def uses_length(cls, settings: dict[str, Any]) -> bool:
        return settings.get("outer_optimizer") == OwnOptimizer.__name__

    def rule(self, setup: Setup, replicas: Replicas) -> Rule:
        optimizer = None
        if isinstance(self.outer_optimizer, Optimizer):
            optimizer = replicas.build_optimizer(self.outer_optimizer, self._exchanges(setup))
        return outer_rule(
            self.average(replicas),
            self.period,
            self.outer_learning_rate,
            self.outer_momentum,
            self.first_local_step,
            optimizer,
        )

    def _exchanges(self, setup: Setup) -> int:
        """Returns the number of outer steps. A user's own loop knows none, and may need none."""
        outer = self.outer_optimizer
        if isinstance(outer, OwnOptimizer) and isinstance(outer.function, FinishedOptimizer):
            return 1
        if getattr(outer, "schedule", None) == "constant" or getattr(outer, "decay_steps", None):
            return 1
        return max((setup.steps - self.first_local_step) // self.period, 1)


def outer_rule(
    exchange: Collective,
    period: int,
    learning_rate: float,
    momentum: float,
    first: int = 0,
    optimizer: optax.GradientTransformation | None = None,
) -> Rule:
    """Returns the rule of DiLoCo with H = `period`, η = `learning_rate` and μ = `momentum`. Before
    step `first`, it averages gradients. An `optimizer` takes the place of η and μ."""
    gradient_mean = mean()
    is_synchronous, is_exchange = before(first), every(period, first)

    def init(parameters: Tree) -> OuterState:
        if optimizer is not None:
            return OuterState(parameters, optimizer.init(parameters), exchange.init(parameters))
        velocity = jax.tree.map(jnp.zeros_like, parameters) if momentum else ()
        return OuterState(parameters, velocity, exchange.init(parameters))

    def synchronize(
        parameters: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        delta = jax.tree.map(jnp.subtract, state.start, parameters)
        delta, exchange_state = exchange.apply(delta, state.exchange, context)
        if optimizer is None:
            start, velocity = outer_step(
                state.start, state.velocity, delta, learning_rate, momentum, context
            )
        else:
            updates, velocity = optimizer.update(delta, state.velocity, state.start)
            start = optax.apply_updates(state.start, updates)
        return start, OuterState(start, velocity, exchange_state)

    def average_gradients(
        gradients: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        return gradient_mean.apply(gradients, (), context)[0], state

    def set_start(
        parameters: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        return parameters, state._replace(start=parameters)

    def on_parameters(
        parameters: Tree, state: OuterState, context: StepContext
    ) -> tuple[Tree, OuterState]:
        if first:
            parameters, state = at(is_synchronous, set_start)(parameters, state, context)
        return at(is_exchange, synchronize)(parameters, state, context)

    def messages(shapes: Tree, replicas: Replicas) -> list[ScheduledMessages]:
        exchanges = ScheduledMessages(is_exchange, exchange.messages(shapes, replicas))
        if not first:
            return [exchanges]
        gradients = ScheduledMessages(is_synchronous, gradient_mean.messages(shapes, replicas))
        return [gradients, exchanges]

    on_gradients = at(is_synchronous, average_gradients) if first else unchanged
    rule = Rule(init, on_gradients, on_parameters, messages)
    return rule._replace(is_synchronous=is_synchronous) if first else rule


def outer_step(
    start: Tree,
    velocity: Tree,
    delta: Tree,
    learning_rate: float,
    momentum: float,
    context: StepContext | None = None,
) -> tuple[Tree, Tree]:
    """Returns w̃ and m after a step of the outer optimizer with Δ̄ = `delta`."""
    learning_rate = context.as_input("η", learning_rate) if context else learning_rate
    if momentum:
        momentum = context.as_input("μ", momentum) if context else momentum
        velocity = jax.tree.map(lambda m, d: momentum * m + d, velocity, delta)
        delta = jax.tree.map(lambda d, m: d + momentum * m, delta, velocity)
    return jax.tree.map(lambda w, d: w - learning_rate * d, start, delta), velocity
