"""A dropless mixture in which each token chooses one expert, as it is written and by hand.

By hand, it follows MaxText's `sparse_matmul` and Megatron-LM's `alltoall` dispatcher. Each device
sorts its own tokens, and a ragged all-to-all takes them to the one expert of each device.

Megatron-LM allocates for the rows that arrive, which XLA cannot do. So the buffer here has the size
of an even load, and would overflow with any other. It is a lower bound for the cost of a mixture.
"""

import jax
import jax.numpy as jnp

from harness.by_hand.workloads import BATCH_AXES


def as_written(x: jax.Array, chosen: jax.Array, up: jax.Array, down: jax.Array) -> jax.Array:
    """Returns each row of `x` [tokens, width] after its `chosen` expert."""
    order = jnp.argsort(chosen)
    sizes = jnp.bincount(chosen, length=len(up))
    hidden = jax.nn.gelu(jax.lax.ragged_dot(x[order], up, sizes))
    return jax.lax.ragged_dot(hidden, down, sizes)[jnp.argsort(order)]


@jax.custom_vjp
def permuted(x: jax.Array, order: jax.Array, inverse: jax.Array) -> jax.Array:
    """Returns `x[order]`. As in MaxText, its gradient is a gather too."""
    return x[order]


permuted.defvjp(
    lambda x, order, inverse: (x[order], inverse),
    lambda inverse, gradient: (gradient[inverse], None, None),
)


@jax.custom_vjp
def exchanged(rows: jax.Array, counts: jax.Array) -> jax.Array:
    """Sends `rows`, which are sorted by their receiver. `counts` is [sender, receiver]."""
    device = jax.lax.axis_index("expert")
    starts_at_sender = counts.cumsum(1) - counts
    starts_at_receiver = counts.cumsum(0) - counts
    return jax.lax.ragged_all_to_all(
        rows,
        jnp.zeros_like(rows),
        input_offsets=starts_at_sender[device],
        send_sizes=counts[device],
        output_offsets=starts_at_receiver[device],
        recv_sizes=counts[:, device],
        axis_name="expert",
    )


exchanged.defvjp(
    lambda rows, counts: (exchanged(rows, counts), counts),
    lambda counts, gradient: (exchanged(gradient, counts.T), None),
)


def by_hand(x: jax.Array, chosen: jax.Array, up: jax.Array, down: jax.Array) -> jax.Array:
    """Returns the same as `as_written`, if all experts get equally many rows."""
    rows = jax.P(BATCH_AXES)
    specs = rows, rows, jax.P("expert", "fsdp"), jax.P("expert", None, "fsdp")
    experts = len(up)

    @jax.shard_map(in_specs=specs, out_specs=rows, check_vma=False)
    def on_device(x: jax.Array, chosen: jax.Array, up: jax.Array, down: jax.Array) -> jax.Array:
        [up] = jax.lax.all_gather(up, "fsdp", axis=1, tiled=True)
        [down] = jax.lax.all_gather(down, "fsdp", axis=2, tiled=True)
        order = jnp.argsort(chosen)
        inverse = jnp.argsort(order)
        counts = jax.lax.all_gather(jnp.bincount(chosen, length=experts), "expert")
        received = exchanged(permuted(x, order, inverse), counts)
        results = exchanged(jax.nn.gelu(received @ up) @ down, counts.T)
        return permuted(results, inverse, order)

    return on_device(x, chosen, up, down)
