"""A worker of `resnet_step.py` that trains a plain Flax module, with Reigen or without it.

python -m harness.resnet_flax PROBLEM.npz reigen|Flax
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from harness.workers import serve, step_functions

PROBLEM = dict(np.load(sys.argv[1]))


class Layer(nnx.Module):
    """A convolution and its BatchNorm."""

    def __init__(self, kernel: np.ndarray, rngs: nnx.Rngs):
        inputs, outputs = kernel.shape[2:]
        self.convolution = nnx.Conv(
            inputs, outputs, (3, 3), use_bias=False, kernel_init=constant(kernel), rngs=rngs
        )
        self.norm = nnx.BatchNorm(outputs, momentum=0.9, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.norm(self.convolution(x))


class ResNet(nnx.Module):
    """A stem, residual blocks of two layers, and a linear head."""

    def __init__(self, rngs: nnx.Rngs):
        self.stem = Layer(PROBLEM["stem"], rngs)
        self.first = nnx.List([Layer(kernel, rngs) for kernel in PROBLEM["blocks"][:, 0]])
        self.second = nnx.List([Layer(kernel, rngs) for kernel in PROBLEM["blocks"][:, 1]])
        head = PROBLEM["head"]
        self.head = nnx.Linear(*head.shape, use_bias=False, kernel_init=constant(head), rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = nnx.relu(self.stem(images))
        for first, second in zip(self.first, self.second, strict=True):
            x = nnx.relu(x + second(nnx.relu(first(x))))
        return self.head(x.mean(axis=(1, 2)))


def constant(weights: np.ndarray) -> Any:
    """Returns an initializer with these weights."""
    return lambda *_: jnp.asarray(weights)


@dataclass(frozen=True)
class Model:
    """The ResNet as a part of an experiment."""

    def build(self, specification: Any, rngs: nnx.Rngs) -> ResNet:
        """Returns the module."""
        return ResNet(rngs)


@dataclass(frozen=True)
class Data:
    """A data set of one batch."""

    batch: int = len(PROBLEM["inputs"])

    def load(self) -> Any:
        """Returns the examples."""
        from research.data import own_dataset

        examples = PROBLEM["inputs"], PROBLEM["targets"]
        return own_dataset(examples, examples, name="noise", classes=PROBLEM["head"].shape[1])


def in_reigen() -> Callable[[], float]:
    """Returns a function that takes a step, including its batch, and returns the loss."""
    from research import SGD, Experiment
    from research.runs.preparation.prepare import prepare

    optimizer = SGD(learning_rate=0.1, schedule="constant", momentum=0.9, clip=None)
    setup = prepare(Experiment(model=Model(), data=Data(), optimizer=optimizer))
    with jax.set_mesh(setup.mesh):
        state, compiled = setup.training.programs.init(), setup.training.compile()
    feed = setup.training.feed(0)

    def step() -> float:
        nonlocal state
        state, metrics = compiled(state, next(feed))
        return float(metrics["loss"])

    return step


def in_flax() -> Callable[[], float]:
    """Returns the same function for a process without Reigen's convolutions."""
    model = ResNet(nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.sgd(0.1, 0.9), wrt=nnx.Param)

    @nnx.jit
    def update(model: ResNet, optimizer: Any, x: jax.Array, y: jax.Array) -> jax.Array:
        def loss(model: ResNet) -> jax.Array:
            return optax.softmax_cross_entropy_with_integer_labels(model(x), y).mean()

        value, gradients = nnx.value_and_grad(loss)(model)
        optimizer.update(model, gradients)
        return value

    return lambda: float(update(model, optimizer, PROBLEM["inputs"], PROBLEM["targets"]))


if __name__ == "__main__":
    step = in_reigen() if sys.argv[2] == "reigen" else in_flax()
    serve(step_functions(step) | {"version": lambda: ".".join(jax.__version__.split(".")[:2])})
