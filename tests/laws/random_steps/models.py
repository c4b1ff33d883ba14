"""The networks of the random steps.

`model(new, last)` returns the weights, the shape of an example, and the function of its `Errors`.
`last` creates the last matrix of each residual branch, which may start at zero.

The other files of networks each return a `Network`, whose loss need not be a mean of examples.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

TOKENS, WIDTH, LAYERS = 8, 8, 4
LENGTH, WORDS = 32, 4608  # a table needs eight rows for each token of a batch to count as large


class Errors(NamedTuple):
    each: jax.Array
    """The loss of each example or token."""
    size: jax.Array
    """A number for each example, from which the step makes its metrics."""
    key: jax.Array | None
    is_real: jax.Array | bool = True
    """Whether each token is no padding."""
    penalty: jax.Array | float = 0.0
    calls: jax.Array | int = 0
    """The number of layers that have run."""


class InRun(NamedTuple):
    """A network as a module of a run."""

    experiment: dict
    """The arguments of `Experiment` for the model, its loss and its data."""
    variables: object
    """`variables(module)` returns the parameters and the statistics."""
    total: object
    """`total(parameters, statistics, batch)` returns the summed loss, with the count and the new
    statistics."""
    after_step: object = lambda parameters: parameters


class Network(NamedTuple):
    """A loss of the whole batch, with the batches that test it."""

    weights: object
    loss: object
    """`loss(weights, batch, key, statistics)` returns the loss, further outputs, and the new
    statistics."""
    batches: list
    share: float
    """Share of its change by which an array may differ."""
    floor: float
    """Error of an entry that is always accepted, since a gradient may be only rounding."""
    statistics: object = ()
    options: dict = {}  # noqa: RUF012 (a default of a tuple)
    """The options that it needs beside those of the layout."""
    may_be_nan: bool = False
    in_run: object = None
    """A function that returns its `InRun`."""


def listed(new, last, shifts=False):
    weights = [{"up": new(WIDTH, 16), "down": last(16, WIDTH)} for _ in range(LAYERS)]

    def errors(weights, x, key=None):
        size = 0
        for block in weights:
            previous = jnp.pad(x, ((0, 0), (1, 0), (0, 0)))[:, :-1] if shifts else 0
            update = jnp.tanh((x + previous) @ block["up"]) @ block["down"]
            size += jnp.linalg.norm(update, axis=(1, 2))
            x += update
        return Errors((x**2).mean((1, 2)), size, key)

    return weights, (TOKENS, WIDTH), errors


def scanned(new, last):
    def stack():
        return {"up": new(LAYERS, WIDTH, 16), "down": last(LAYERS, 16, WIDTH)}

    def layer(carry, block):
        x, size = carry
        update = jnp.tanh(x @ block["up"]) @ block["down"]
        return (x + update, size + jnp.linalg.norm(update, axis=(1, 2))), None

    def errors(weights, x, key=None):
        carry, _ = jax.lax.scan(layer, (x, jnp.zeros(len(x))), weights["encoder"])
        (x, size), _ = jax.lax.scan(layer, carry, weights["decoder"])
        return Errors((x**2).mean((1, 2)), size, key)

    return {"encoder": stack(), "decoder": stack()}, (TOKENS, WIDTH), errors


def convolutional(new, last):
    weights = {"first": new(3, 3, 3, 8), "second": new(3, 3, 8, 16), "out": last(16, 4)}
    layout = "NHWC", "HWIO", "NHWC"

    def errors(weights, x, key=None):
        for name, stride in (("first", 1), ("second", 2)):
            x = jax.lax.conv_general_dilated(
                x, weights[name], (stride, stride), "SAME", dimension_numbers=layout
            )
            x = jnp.tanh(x)
        logits = x.mean((1, 2)) @ weights["out"]
        return Errors(-jax.nn.log_softmax(logits)[:, 0], jnp.linalg.norm(logits, axis=1), key)

    return weights, (8, 8, 3), errors


def with_large_head(new, last):
    weights = {"up": new(4, 16), "down": last(16, 4), "head": new(4, 2**15)}

    def errors(weights, x, key=None):
        labels = (jnp.abs(x[..., 0]) * 1000).astype(int)
        update = jnp.tanh(x @ weights["up"]) @ weights["down"]
        logits = (x + update) @ weights["head"]
        each = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        return Errors(each, jnp.linalg.norm(update, axis=(1, 2)), key)

    return weights, (66, 4), errors


def with_tokens(new, last, loop="python", is_tied=False):
    """Each layer returns its penalty, and passes a key and a counter on. A key means dropout."""
    weights = {
        "table": new(WORDS, WIDTH),
        "layers": {"up": new(2, WIDTH, 16), "down": last(2, 16, WIDTH), "bias": new(2, 16)},
    }

    def layer(carry, block):
        x, key, calls = carry
        previous = jnp.pad(x, ((0, 0), (1, 0), (0, 0)))[:, :-1]
        hidden = jnp.tanh((x + previous) @ block["up"] + block["bias"])
        if key is not None:
            key, own = jax.random.split(key)
            hidden *= jax.random.bernoulli(own, 0.8, hidden.shape)
        return (x + hidden @ block["down"], key, calls + 1), 1e-2 * (block["bias"] ** 2).sum()

    def errors(weights, tokens, key=None):
        carry = weights["table"][tokens], key, jnp.int32(0)
        if loop == "scan":
            carry, penalties = jax.lax.scan(layer, carry, weights["layers"])
        else:
            penalties = []
            for number in range(2):
                block = {name: stack[number] for name, stack in weights["layers"].items()}
                carry, penalty = (jax.checkpoint(layer) if loop == "remat" else layer)(carry, block)
                penalties.append(penalty)
        x, key, calls = carry
        each = (x**2).mean(-1)
        if is_tied:
            each = optax.softmax_cross_entropy_with_integer_labels(x @ weights["table"].T, tokens)
        size = (each * (tokens > 0)).sum(1) / LENGTH
        return Errors(each, size, key, tokens > 0, jnp.sum(jnp.asarray(penalties)), calls)

    return weights, (LENGTH,), errors


WITH_TOKENS = {
    "tokens": with_tokens,
    "tokens in a scan": partial(with_tokens, loop="scan"),
    "tokens in remat": partial(with_tokens, loop="remat"),
    "tied": partial(with_tokens, is_tied=True),
}
MODELS = {
    "listed": listed,
    "shifting": partial(listed, shifts=True),
    "scanned": scanned,
    "convolutional": convolutional,
    "large head": with_large_head,
    **WITH_TOKENS,
}
