"""The user's code in the law of sequences. Every run keeps a copy, so it imports little."""

import os
from dataclasses import dataclass

import jax
import jax.numpy as jnp
from flax import nnx

WIDTH = 4
LAYERS = 4


class Frozen(nnx.Variable):
    """An array that no optimizer changes."""


class Layer(nnx.Module):
    """One layer, or a stack of them."""

    def __init__(self, kind, key, *stacked):
        self.w = kind(0.5 * jax.random.normal(key, (*stacked, WIDTH, WIDTH)))

    def __call__(self, x):
        if self.w.ndim == 2:
            return x + jnp.tanh(x @ self.w[...])
        return jax.lax.scan(lambda x, w: (x + jnp.tanh(x @ w), None), x, self.w[...])[0]


class Prior(nnx.Module):
    """A frozen stack, `prior.layers.w`, whose name ends like that of the trained stack."""

    def __init__(self, key):
        self.layers = Layer(Frozen, key, LAYERS)


class Network(nnx.Module):
    def __init__(self, is_list, vocabulary, seed):
        table, prior, stack, head = jax.random.split(seed, 4)
        self.table = nnx.Param(jax.random.normal(table, (vocabulary, WIDTH)))
        self.prior = Prior(prior)
        if is_list:
            keys = jax.random.split(stack, LAYERS)
            self.layers = nnx.List([Layer(nnx.Param, key) for key in keys])
        else:
            self.layers = Layer(nnx.Param, stack, LAYERS)
        self.head = nnx.Param(0.1 * jax.random.normal(head, (WIDTH, vocabulary)))

    def __call__(self, tokens):
        x = self.prior.layers(self.table[...][tokens])
        for layer in self.layers if isinstance(self.layers, nnx.List) else [self.layers]:
            x = layer(x)
        return x @ self.head[...]


@dataclass(frozen=True)
class Model:
    is_list: bool = False

    def build(self, specification, rngs):
        return Network(self.is_list, specification.outputs, rngs.params())


def kill(record):
    """Ends a run after it has logged a step, and before it saves anything of that step."""
    if "loss" in record and os.environ.get("KILLED_AT") == str(int(record["step"])):
        raise SystemExit("killed")
