"""A training step and a prediction in plain Flax and optax: the reference for users' models."""

import jax
import jax.numpy as jnp
import optax
from flax import nnx


def cross_entropy(logits, batch):
    counts = batch["targets"] >= 0
    labels = jnp.maximum(batch["targets"], 0)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits.astype(jnp.float32), labels)
    return jnp.sum(losses * counts), jnp.sum(counts), {}


def mean(loss, outputs, batch):
    total, count, _ = loss(outputs, batch)
    return total / count


def nnx_step(model, batch, loss, trained, optimizer, **arguments):
    """Updates the `trained` parameters of `model`, and returns the loss and the gradients."""

    @nnx.jit
    def step(model, optimizer, data):
        def objective(model, data):
            return mean(loss, model(batch["inputs"], **flags, **data), batch)

        differentiate = nnx.value_and_grad(objective, argnums=nnx.DiffState(0, trained))
        value, gradients = differentiate(model, data)
        optimizer.update(model, gradients)
        return value, nnx.to_pure_dict(gradients)

    flags = {name: value for name, value in arguments.items() if isinstance(value, bool)}
    data = {name: value for name, value in arguments.items() if name not in flags}
    return step(model, nnx.Optimizer(model, optimizer, wrt=trained), data)


def linen_step(model, variables, batch, loss, optimizer):
    """Returns the loss, the gradients and the updated variables."""

    def objective(parameters):
        given = variables | {"params": parameters}
        outputs, changed = model.apply(given, batch["inputs"], True, mutable=["batch_stats"])
        return mean(loss, outputs, batch), changed

    parameters = variables["params"]
    (value, changed), gradients = jax.jit(jax.value_and_grad(objective, has_aux=True))(parameters)
    updates, _ = optimizer.update(gradients, optimizer.init(parameters))
    return value, gradients, {"params": optax.apply_updates(parameters, updates), **changed}
