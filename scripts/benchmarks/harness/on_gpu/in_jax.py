"""A worker that trains a workload with Reigen, or with plain JAX and cuDNN's attention by hand.

python -m harness.on_gpu.in_jax WORKLOAD {reigen,jax} {tiny,real}
"""

import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import optax

import research
from harness.on_gpu import workloads
from harness.workers import serve

Weights = dict[str, jax.Array]
Attend = Callable[[jax.Array, jax.Array, jax.Array], jax.Array]


def written_out(query: jax.Array, key: jax.Array, value: jax.Array) -> jax.Array:
    """Returns causal attention as a student writes it."""
    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key).astype(jnp.float32) / query.shape[-1] ** 0.5
    scores = jnp.where(jnp.tril(jnp.ones(scores.shape[-2:], bool)), scores, -jnp.inf)
    return jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores).astype(value.dtype), value)


def gpt_loss(weights: Weights, tokens: jax.Array, attend: Attend) -> jax.Array:
    """Returns the cross entropy of the next tokens."""

    def normalized(x: jax.Array, name: str) -> jax.Array:
        return (jax.nn.standardize(x, epsilon=1e-5) * weights[name]).astype(jnp.bfloat16)

    narrow = optax.tree.cast(weights, jnp.bfloat16)
    x = weights["table"][tokens[:, :-1]] + weights["positions"]  # float32, as under autocast
    for layer in range(workloads.num_layers(weights)):
        projected = normalized(x, f"{layer}.attention_norm") @ narrow[f"{layer}.qkv"]
        heads = projected.reshape(*x.shape[:2], -1, workloads.HEAD_DIM)
        x += attend(*jnp.split(heads, 3, axis=2)).reshape(x.shape) @ narrow[f"{layer}.out"]
        hidden = jax.nn.gelu(normalized(x, f"{layer}.mlp_norm") @ narrow[f"{layer}.up"])
        x += hidden @ narrow[f"{layer}.down"]
    logits = (normalized(x, "norm") @ narrow["table"].T).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def experts_loss(weights: Weights, x: jax.Array) -> jax.Array:
    """Returns the mean square of the experts' output."""
    narrow = optax.tree.cast(weights, jnp.bfloat16)
    count = workloads.EXPERTS_PER_TOKEN
    x = x.reshape(-1, x.shape[-1])
    tokens = x.astype(jnp.bfloat16) @ narrow["input"]
    probabilities = jax.nn.softmax((tokens @ narrow["router"]).astype(jnp.float32))
    gates, chosen = jax.lax.top_k(probabilities, count)
    order = jnp.argsort(chosen.ravel())
    sizes = jnp.bincount(chosen.ravel(), length=len(narrow["up"]))
    hidden = jax.nn.gelu(jax.lax.ragged_dot(tokens[order // count], narrow["up"], sizes))
    outputs = jax.lax.ragged_dot(hidden, narrow["down"], sizes)[jnp.argsort(order)]
    mixed = (outputs.reshape(len(x), count, -1) * gates[..., None]).sum(1)
    return (mixed**2).mean()


def table_loss(weights: Weights, ids: jax.Array) -> jax.Array:
    """Returns the mean square of a layer's output for the rows `ids`."""
    features = weights["table"][ids].reshape(len(ids), -1).astype(jnp.bfloat16)
    outputs = (features @ weights["layer"].astype(jnp.bfloat16)).astype(jnp.float32)
    return (outputs**2).mean()


class Training:
    """The step of a workload, with its state. Both sides have the same step, under either `jit`."""

    def __init__(self, name: str, is_reigen: bool, is_tiny: bool):
        workload = workloads.WORKLOADS[name](is_tiny)
        library = research if is_reigen else jax
        kernel = "cudnn" if jax.default_backend() == "gpu" else "xla"
        by_hand = partial(jax.nn.dot_product_attention, is_causal=True, implementation=kernel)
        loss = {
            "gpt": partial(gpt_loss, attend=written_out if is_reigen else by_hand),
            "experts": experts_loss,
            "table": table_loss,
        }[name]
        if workload.optimizer == "adagrad":
            optimizer = optax.adagrad(workloads.ADAGRAD_RATE, workloads.FIRST_SQUARE)
        else:
            adamw = optax.adamw(workloads.ADAMW_RATE, weight_decay=workloads.WEIGHT_DECAY)
            optimizer = optax.chain(optax.clip_by_global_norm(workloads.CLIP_NORM), adamw)

        def step(weights: Weights, moments: optax.OptState, batch: jax.Array) -> tuple:
            value, gradients = library.value_and_grad(loss)(weights, batch)
            updates, moments = optimizer.update(gradients, moments, weights)
            return (optax.apply_updates(weights, updates), moments), value

        self.step = library.jit(step, donate_argnums=(0, 1))
        weights, self.batch = jax.device_put((workload.weights, workload.batch))
        self.state = jax.block_until_ready((weights, optimizer.init(weights)))

    def steps(self, count: int) -> float:
        """Takes `count` steps, and waits only for the last. Returns its loss."""
        for _ in range(count):
            self.state, loss = self.step(*self.state, self.batch)
        return float(jax.block_until_ready((self.state, loss))[1])

    def peak_bytes(self) -> int | None:
        """Returns the most memory that the GPU has held (None on a CPU)."""
        return (jax.devices()[0].memory_stats() or {}).get("peak_bytes_in_use")

    def estimate(self) -> dict[str, float | None]:
        """Returns the time and the memory of a step according to `research.inspect`."""
        inspection = research.inspect(self.step, *self.state, self.batch)
        seconds = inspection.time.total if inspection.time else None
        return {"seconds": seconds, "bytes": inspection.memory.total}

    def pause(self) -> float:
        """Returns the seconds for which a checkpoint keeps the training waiting."""
        with (
            tempfile.TemporaryDirectory() as folder,
            research.open_run(folder, steps=2, tensorboard=False) as run,
        ):
            self.state = run.restore_or(lambda: self.state)
            for number in run:
                self.steps(1)
                run.record(self.state)
                if number == 0:  # the last step is saved anyway, and the loop waits for that
                    began = time.perf_counter()
                    run.save()
                    seconds = time.perf_counter() - began
        return seconds


if __name__ == "__main__":
    name, side, size = sys.argv[1:]
    training = Training(name, is_reigen=side == "reigen", is_tiny=size == "tiny")
    serve(
        {
            "device": lambda: jax.devices()[0].device_kind,
            "steps": training.steps,
            "peak_bytes": training.peak_bytes,
            "estimate": training.estimate,
            "pause": training.pause,
        }
    )
