"""Trains a small GPT on Python's standard library, in your own loop: `shard` and `open_run`.

    python scripts/examples/language_model.py

Kill it and start it again, and it continues. It downloads nothing. On a CPU, it took 1.5 minutes.
Its loss in nats per byte starts at 5.9, and depends a little on your version of Python:

    validation loss: 1.983
"""

import sysconfig
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research

LAYERS, WIDTH, HEADS = 2, 64, 4
BATCH, CONTEXT = 32, 64
VOCABULARY = 256  # a token is a byte


class Block(nnx.Module):
    """Causal self-attention and an MLP."""

    def __init__(self, rngs):
        self.attention_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(HEADS, WIDTH, decode=False, rngs=rngs)
        self.mlp_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x):  # [batch, context, width]
        causal = jnp.tril(jnp.ones((1, 1, CONTEXT, CONTEXT), bool))
        x += self.attention(self.attention_norm(x), mask=causal)
        return x + self.down(nnx.gelu(self.up(self.mlp_norm(x))))


class GPT(nnx.Module):
    """A decoder that knows nothing about devices."""

    def __init__(self, rngs):
        self.tokens = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.positions = nnx.Embed(CONTEXT, WIDTH, rngs=rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(LAYERS)])
        self.norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, VOCABULARY, rngs=rngs)

    def __call__(self, tokens):  # [batch, context]
        x = self.tokens(tokens) + self.positions(jnp.arange(CONTEXT))
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


def sample_batch(text, generator):
    """Returns random windows of the text, [batch, context + 1]."""
    starts = generator.integers(len(text) - CONTEXT, size=(BATCH, 1))
    return text[starts + np.arange(CONTEXT + 1)].astype(np.int32)


def main(steps=500):
    """Trains the model, or continues its run."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = np.frombuffer(b"".join(file.read_bytes() for file in files), np.uint8)
    train_text, validation_text = np.split(text, [len(text) * 9 // 10])
    validation_batch = sample_batch(validation_text, np.random.default_rng(1))

    graph, shapes = nnx.split(nnx.eval_shape(lambda: GPT(nnx.Rngs(0))))
    optimizer = optax.adamw(optax.cosine_decay_schedule(1e-2, steps))

    def loss(parameters, tokens):
        logits = nnx.merge(graph, parameters)(tokens[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()

    sharded = research.shard(loss, shapes, validation_batch, optimizer=optimizer)

    def create_state():
        # Each device creates only its own shards.
        parameters = sharded.init(lambda key: nnx.state(GPT(nnx.Rngs(key))), jax.random.key(0))
        return parameters, sharded.init(optimizer.init, parameters)

    @sharded.jit(donate_argnums=0)
    def train_step(state, tokens):
        parameters, optimizer_state = state
        value, gradients = sharded.value_and_grad(parameters, tokens)
        updates, optimizer_state = optimizer.update(gradients, optimizer_state, parameters)
        return (optax.apply_updates(parameters, updates), optimizer_state), value

    generator = np.random.default_rng(0)  # checkpoints store its position
    with research.open_run("runs/language_model", steps, data=generator) as run:
        state = run.restore_or(create_state)
        for _ in run:
            state, value = train_step(state, sample_batch(train_text, generator))
            run.record(state, loss=value)

    parameters, _ = state
    print(f"validation loss: {sharded(parameters, validation_batch):.3f}")


if __name__ == "__main__":
    main()
