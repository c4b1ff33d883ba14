"""A user's script that trains a Flax module, with Reigen or without. It runs as a worker.

python -m harness.user_script PROBLEM.npz reigen|Flax|bound
"""

import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from harness.workers import serve

RATE, WIDTH, LAYERS, HEADS = 1e-3, 128, 4, 4

Report = Callable[[float], None]


class Block(nnx.Module):
    """Causal attention and an MLP, each after a norm."""

    def __init__(self, rngs: nnx.Rngs):
        self.norms = nnx.List([nnx.LayerNorm(WIDTH, rngs=rngs) for _ in range(2)])
        self.attention = nnx.MultiHeadAttention(HEADS, WIDTH, decode=False, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x = x + self.attention(self.norms[0](x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.down(nnx.gelu(self.up(self.norms[1](x))))


class GPT(nnx.Module):
    """A decoder with learned positions and a tied head."""

    def __init__(self, context: int, classes: int, rngs: nnx.Rngs):
        self.tokens = nnx.Embed(classes, WIDTH, rngs=rngs)
        self.positions = nnx.Embed(context, WIDTH, rngs=rngs)
        self.blocks = nnx.Sequential(*(Block(rngs) for _ in range(LAYERS)))
        self.norm = nnx.LayerNorm(WIDTH, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[1]))
        return self.tokens.attend(self.norm(self.blocks(x)))


@dataclass(frozen=True)
class Model:
    """A GPT for tokens, or an MLP for other inputs."""

    inputs: int
    classes: int
    reads_tokens: bool

    def build(self, specification: Any = None, rngs: Any = None) -> nnx.Module:
        """Returns the module. It has its own seed, so that both sides have the same weights."""
        rngs = nnx.Rngs(0)
        if self.reads_tokens:
            return GPT(self.inputs, self.classes, rngs)
        linear = partial(nnx.Linear, rngs=rngs)
        hidden = linear(self.inputs, 200), nnx.relu, linear(200, 200), nnx.relu
        return nnx.Sequential(*hidden, linear(200, self.classes))


@dataclass(frozen=True)
class Data:
    """The examples of a problem's file."""

    path: str
    batch: int

    def load(self) -> Any:
        """Returns the examples. One batch of them, reversed, is the validation split."""
        from research.data import own_dataset

        problem = np.load(self.path)
        x, y = problem["inputs"], problem["targets"]
        validation = x[: self.batch, ::-1], y[: self.batch]
        return own_dataset((x, y), validation, name="noise", classes=int(y.max()) + 1)


def in_reigen(model: Model, data: Data, steps: int, every: int, report: Report) -> None:
    """Trains a whole run, with its folder, logs and TensorBoard events."""
    import research

    REPORTS[:] = [report]
    optimizer = research.Adam(RATE, schedule="constant", beta2=0.999, clip=None)
    run = research.RunConfig(steps=steps, log_every=every, evaluate_every=0, checkpoint_every=0)
    experiment = research.Experiment(
        model=model, data=data, optimizer=optimizer, run=run, callbacks=(report_loss,)
    )
    with tempfile.TemporaryDirectory() as folder:
        research.train(experiment, directory=f"{folder}/run")


REPORTS: list[Report] = []


def report_loss(record: dict[str, Any]) -> None:
    """Passes on the loss of a logged step."""
    if "loss" in record:
        REPORTS[0](record["loss"])


def in_flax(model: Model, data: Data, steps: int, every: int, report: Report) -> None:
    """Trains in Flax's fastest form: `jax.jit` of plain trees, which it donates.

    The side `bound` also compiles its initialization, and checks loss and norms of every step.
    """
    problem, is_bound = dict(np.load(data.path)), sys.argv[2] == "bound"
    graph, state = nnx.split(nnx.jit(lambda: model.build())() if is_bound else model.build())
    parameters, structure = jax.tree.flatten(state)
    optimizer = optax.adam(RATE)
    moments = optimizer.init(parameters)

    @partial(jax.jit, donate_argnums=(0, 1))
    def update(parameters: Any, moments: Any, x: jax.Array, y: jax.Array) -> Any:
        def loss(parameters: Any) -> jax.Array:
            logits = nnx.merge(graph, structure.unflatten(parameters))(x)
            return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()

        value, gradients = jax.value_and_grad(loss)(parameters)
        updates, moments = optimizer.update(gradients, moments)
        parameters = optax.apply_updates(parameters, updates)
        checked = jax.lax.optimization_barrier((gradients, parameters)) if is_bound else ()
        return parameters, moments, (value, *map(optax.tree.norm, checked))

    pending: deque[Any] = deque(maxlen=3)
    for step, rows in enumerate(problem["order"][:steps], 1):
        batch = problem["inputs"][rows], problem["targets"][rows]
        parameters, moments, metrics = update(parameters, moments, *batch)
        pending.append(metrics)
        if is_bound and not np.isfinite(pending[0]).all():
            raise SystemExit(f"the metrics are not finite by step {step}")
        if step == 1 or step % every == 0:
            report(float(metrics[0]))


def train(steps: int, every: int) -> list[tuple[float, float, float]]:
    """Returns the loss, the time and the CPU seconds at step 1, and at the multiples of `every`."""
    problem, marks = np.load(sys.argv[1]), []
    targets = problem["targets"]
    model = Model(problem["inputs"].shape[1], int(targets.max()) + 1, targets.ndim > 1)

    def report(loss: float) -> None:
        marks.append((loss, time.time(), time.process_time()))

    side = in_reigen if sys.argv[2] == "reigen" else in_flax
    side(model, Data(sys.argv[1], problem["order"].shape[1]), steps, every, report)
    return marks


if __name__ == "__main__":
    serve({"train": train})
