"""SGD, Adam and their relatives, with the settings that most runs need.

Checked against PyTorch (SGD, Adam, AdamW, Adagrad), or against their rules in NumPy (Lion, LAMB,
Yogi), with gradients of many sizes and zeros. Departures: only matrices decay. Adagrad divides by
√v + ε, whereas `optax.adagrad` divides by √(v + ε). Its sum starts at 0.1, and the paper's at 0.
Yogi is that of optax: unlike the paper, it starts v at 1e-6, and corrects the bias of m and v.
SGD gives the parameters of facebookresearch/pycls (run), if that is set not to decay biases.

Adam and Yogi add ε after that correction. Keras, and FedAdam and FedYogi in
google-research/federated (read), add it before, and start all sums at 0. So their rates and ε do
not carry over: `experiments/fedopt_2021/servers.py` has their rules. FedYogi in adap/flower (read)
corrects no bias.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from research.base.configuration import Decay, NonNegativeFloat, PositiveFloat
from research.optimizers.matrix_parameters import described, own_rank
from research.optimizers.optimizer import ScheduledOptimizer


def matrices(parameters: Any) -> Any:
    """Returns a mask for weight decay, like `parameters`: True for matrices (also stacked over
    layers), False for biases and scales of norms."""

    def is_matrix(path: tuple[Any, ...], leaf: jax.Array) -> bool:
        names = [key.key for key in path]
        return own_rank(path, leaf) >= 2 and names[-1] not in ("scale", "bias")

    return jax.tree_util.tree_map_with_path(is_matrix, parameters)


@dataclass(frozen=True)
class SGD(ScheduledOptimizer):
    """Stochastic gradient descent."""

    momentum: Decay = 0.0
    """Momentum (0: none)."""

    nesterov: bool = False
    """Whether to use Nesterov momentum."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices, which is added to their gradients (L2 penalty)."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        descent = optax.sgd(rate, self.momentum or None, self.nesterov)
        if isinstance(self.weight_decay, float | int) and not self.weight_decay:
            return descent  # for ensembles whose members differ, weight_decay is an array
        return optax.chain(optax.add_decayed_weights(self.weight_decay, matrices), descent)


@dataclass(frozen=True)
class Adam(ScheduledOptimizer):
    """Adam (Kingma and Ba 2015, arXiv:1412.6980)."""

    beta1: Decay = 0.9
    """Decay of the first moment."""

    beta2: Decay = 0.999
    """Decay of the second moment."""

    epsilon: PositiveFloat = 1e-8
    """Number added to the denominator."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        return optax.adam(rate, self.beta1, self.beta2, self.epsilon)


@dataclass(frozen=True)
class AdamW(Adam):
    """Adam with decoupled weight decay (Loshchilov and Hutter 2019, arXiv:1711.05101)."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices. Vectors (biases, scales of norms) do not decay."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        return optax.adamw(
            rate,
            self.beta1,
            self.beta2,
            self.epsilon,
            weight_decay=self.weight_decay,
            mask=matrices,
        )


@dataclass(frozen=True)
class Lion(ScheduledOptimizer):
    """Lion (Chen et al. 2023, arXiv:2302.06675)."""

    beta1: Decay = 0.9
    """Weight of the momentum in the update."""

    beta2: Decay = 0.99
    """Decay of the momentum."""

    weight_decay: NonNegativeFloat = 0.0
    """Weight decay of matrices. Vectors (biases, scales of norms) do not decay."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        return optax.lion(
            rate, self.beta1, self.beta2, weight_decay=self.weight_decay, mask=matrices
        )


@dataclass(frozen=True)
class LAMB(AdamW):
    """LAMB, for large batches (You et al. 2020, arXiv:1904.00962)."""

    epsilon: PositiveFloat = 1e-6
    """Number added to the denominator."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        def scaled(path: tuple[Any, ...], update: jax.Array, weights: jax.Array) -> jax.Array:
            axes = tuple(range(described(path).layers, update.ndim))  # a ratio for each layer
            u, w = (jnp.sqrt(jnp.sum(abs(x) ** 2, axes, keepdims=True)) for x in (update, weights))
            return update * jnp.where((u == 0) | (w == 0), 1, w / u)

        return optax.chain(
            optax.scale_by_adam(self.beta1, self.beta2, self.epsilon),
            optax.add_decayed_weights(self.weight_decay, matrices),
            optax.stateless(partial(jax.tree.map_with_path, scaled)),
            optax.scale_by_learning_rate(rate),
        )


@dataclass(frozen=True)
class Adagrad(ScheduledOptimizer):
    """Adagrad (Duchi, Hazan and Singer 2011)."""

    initial_accumulator: NonNegativeFloat = 0.1
    """Initial value of the sum of squared gradients."""

    epsilon: PositiveFloat = 1e-7
    """Number added to the denominator."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        def update(gradients: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
            sums = jax.tree.map(lambda v, g: v + g**2, state.sum_of_squares, gradients)
            divisors = jax.tree.map(lambda v: jnp.sqrt(v) + self.epsilon, sums)
            # The `where` lets the compiler prove that a row without a gradient stays as it is.
            scaled = jax.tree.map(lambda g, d: g / jnp.where(d > 0, d, 1.0), gradients, divisors)
            return scaled, optax.ScaleByRssState(sums)

        init = optax.scale_by_rss(self.initial_accumulator).init
        return optax.chain(
            optax.GradientTransformation(init, update), optax.scale_by_learning_rate(rate)
        )


@dataclass(frozen=True)
class Yogi(Adam):
    """Yogi (Zaheer et al. 2018)."""

    epsilon: PositiveFloat = 1e-3
    """Number added to the denominator."""

    def transformation(self, rate: optax.Schedule) -> optax.GradientTransformation:
        return optax.yogi(rate, self.beta1, self.beta2, self.epsilon)
