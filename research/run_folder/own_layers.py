"""Logs the norms of each layer in a user's own loop, from the gradients that its step computes.

`research.value_and_grad` may stand in a scan or in a `cond`, which no result can leave. So a
callback brings the norms to the host. Every step has it, so that all steps run the same program.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.errors import place_of_caller
from research.hosts.group.log import inform_once
from research.parallel.library.losses.trees import named_leaves
from research.parallel.steps.gradient import OBSERVE
from research.run_folder.lifecycle import OpenRun
from research.run_folder.recorder import Agenda


class _Loss(NamedTuple):
    """A call of `research.value_and_grad` in the user's code."""

    name: str
    line: str
    layers: tuple[str, ...]


_received: list[dict[_Loss, list[np.ndarray]]] = []
"""For each run that is in a logged step, the norms of each loss, [2, layers] for each call."""


def log_layers(run: OpenRun) -> None:
    """Adds `parameter_norm/LAYER` and `gradient_norm/LAYER` to the logged steps of a loop."""
    run.resources.enter_context(OBSERVE(_observe))
    received: dict[_Loss, list[np.ndarray]] = defaultdict(list)
    measured: dict[int, dict[str, float]] = {}

    def stop_receiving() -> None:
        _received[:] = [other for other in _received if other is not received]
        received.clear()

    def before() -> None:
        if run.logs_next_step():
            jax.effects_barrier()  # the callbacks of earlier steps
            _received.append(received)

    def after(agenda: Agenda) -> None:
        if any(other is received for other in _received):
            jax.effects_barrier()
            if not received:
                inform_once("`log_layers` logs only steps that call `research.value_and_grad`")
            measured[run.step] = _metrics(received)
            stop_receiving()

    run.before_step.append(before)
    run.on_step.append(after)
    run.on_metrics.append(lambda step, values: values.update(measured.pop(step, {})))
    run.resources.callback(stop_receiving)


def _observe(function: Callable[..., Tree], weights: Tree, gradients: Tree) -> None:
    """Sends the norms to the host. It is traced as a part of the user's step."""
    of_weights = _squares(weights)
    of_gradients = _squares(gradients)
    squares = [[of_weights[layer], of_gradients[layer]] for layer in of_gradients]
    line = (place_of_caller() or "").rpartition(":")[2]
    loss = _Loss(getattr(function, "__name__", "loss"), line, tuple(of_gradients))
    jax.debug.callback(partial(_receive, loss), jnp.sqrt(jnp.array(squares).T))


def _squares(tree: Tree) -> dict[str, jax.Array]:
    """Returns the squared norm of each layer. `{"up": {"kernel": ..., "bias": ...}}` has one."""
    squares: dict[str, jax.Array] = defaultdict(lambda: jnp.float32(0))
    for path, leaf in named_leaves(tree):
        if jnp.issubdtype(jnp.result_type(leaf), jnp.inexact):
            layer = "/".join(path[:-1] or path) or "weights"
            squares[layer] += jnp.square(jnp.abs(leaf).astype(jnp.float32)).sum()
    return squares


def _receive(loss: _Loss, norms: jax.Array) -> None:
    for received in _received:
        received[loss].append(np.asarray(norms))


def _metrics(received: dict[_Loss, list[np.ndarray]]) -> dict[str, float]:
    """Returns the mean norms over the calls of a step. The losses of a GAN get their names."""
    names = [loss.name for loss in received]
    metrics = {}
    for loss, calls in received.items():
        prefix = f"{loss.name}/" if len(names) > 1 else ""
        if names.count(loss.name) > 1:  # such as two lambdas
            prefix = f"line_{loss.line}/"
        for kind, norms in zip(("parameter", "gradient"), np.mean(calls, axis=0), strict=True):
            for layer, norm in zip(loss.layers, norms.tolist(), strict=True):
                metrics[f"{kind}_norm/{prefix}{layer}"] = norm
    return metrics
