"""A mixture of experts, which replaces the MLP of a transformer.

Shazeer et al. 2017, arXiv:1701.06538; GShard, Lepikhin et al. 2020, arXiv:2006.16668; Switch
Transformers, Fedus et al. 2021, arXiv:2101.03961; Mixtral, Jiang et al. 2024, arXiv:2401.04088.

    y = Σ_{e in T(x)} g_e(x) E_e(x),     E_e(x) = activation(x W_up,e [, x W_gate,e]) W_down,e

`routing` defines T, g and the losses. With a capacity, an expert takes at most C tokens of every
sequence in training, and drops the others (`dispatch`). Without a capacity, and always in
evaluation, nothing is dropped (`dropless`).

The mesh axes `data`, `fsdp` and `expert` split the batch, and `expert` also splits the experts.
With a capacity, the slots [experts, batch, C, width] are split by sequence, then by expert, then by
sequence again. XLA turns each change into an all-to-all. With experts on n devices and b sequences
per device, a layer exchanges twice forward and twice backward

    b · E · C · width numbers, of which (n-1)/n go to other devices.

Tokens and expert weights are never gathered over `expert`.
"""

from functools import partial

import jax
import jax.numpy as jnp
from flax import nnx

from research.errors import UserError
from research.models.decoder.config import TransformerSettings
from research.models.experts import dropless, routing
from research.models.experts.routing import Routing, assign_slots, capacity_of
from research.models.kernels.elementwise import activate, scale_rows
from research.models.model import Extras
from research.parallel.kernels.expert_exchange import gather_rows
from research.parallel.kernels.grouped_matmul import batched
from research.parallel.rewrites.patterns import AS_WRITTEN
from research.parallel.spmd.layout import constrain, is_split, num_parts


class Mixture(nnx.Module):
    """Experts, each like the dense MLP without biases, and their router."""

    def __init__(self, config: TransformerSettings, rngs: nnx.Rngs):
        experts, width, hidden = config.experts, config.width, config.hidden_units

        def matrices(inputs: int, outputs: int, names: tuple[str, str], scale: float) -> nnx.Param:
            values = scale * jax.random.normal(rngs.params(), (experts, inputs, outputs))
            return nnx.Param(values, axes=("expert", *names))

        deviation = config.initial_deviation
        self.config = config
        # Replicated: each device routes its own tokens to all experts.
        router = deviation * jax.random.normal(rngs.params(), (width, experts))
        self.router = nnx.Param(router, axes=("embed", None))
        self.up = matrices(width, hidden, ("embed", "mlp"), deviation)
        if config.gated:
            self.gate = matrices(width, hidden, ("embed", "mlp"), deviation)
        self.down = matrices(hidden, width, ("mlp", "embed"), config.residual_deviation)

    def __call__(self, x: jax.Array, training: bool) -> tuple[jax.Array, Extras]:
        """Returns the mixed outputs for `x` [batch, sequence, width], and the router's losses."""
        with jax.named_scope(AS_WRITTEN):  # it sorts and sends its tokens itself
            return self._mix(x, training)

    def _mix(self, x: jax.Array, training: bool) -> tuple[jax.Array, Extras]:
        config = self.config
        router = constrain(self.router[...], None, None)
        routed = routing.route(x, router, config.experts_per_token)
        names = ("up", "gate", "down") if config.gated else ("up", "down")
        weights = {name: getattr(self, name)[...].astype(x.dtype) for name in names}
        activation = partial(activate, config.activation, length=x.shape[1])
        if training and config.capacity_factor is not None:
            mixed, dropped = with_capacity(x, routed, weights, activation, config.capacity_factor)
        else:
            mixed = dropless.mix(x, routed, weights, activation, config.expert_kernel)
            dropped = jnp.zeros((), jnp.float32)
        return mixed, self._extras(routed, dropped)

    def _extras(self, routed: Routing, dropped_share: jax.Array) -> Extras:
        """Returns losses and statistics, as sums over the batch.

        The value of a sequence is its mean, times the number of tokens. Losses are summed over
        layers, as in Switch Transformers, and statistics are averaged over layers.
        """
        config, tokens = self.config, routed.logits.shape[1]
        penalties = {
            "balance_loss": config.balance_loss * routing.balance(routed),
            "router_z_loss": config.router_z_loss * routing.z(routed),
        }
        statistics = {
            "router_entropy": routing.entropy(routed),
            "expert_load_max": config.experts * jnp.max(routing.loads(routed), axis=-1),
            "dropped_share": dropped_share,
        }
        return Extras(
            {name: tokens * jnp.sum(penalty) for name, penalty in penalties.items()},
            {
                name: jax.lax.stop_gradient(tokens * jnp.sum(statistic) / config.layers)
                for name, statistic in statistics.items()
            },
        )


def check_capacity(config: TransformerSettings) -> None:
    """Raises UserError if experts have a capacity, and the current mesh splits sequences."""
    if config.experts and config.capacity_factor is not None and is_split("sequence"):
        raise UserError(
            f"--model.capacity-factor {config.capacity_factor} needs whole sequences, but "
            f"--mesh.context {num_parts('sequence')} splits them: use --model.capacity-factor "
            "None, which drops no token, or --mesh.context 1"
        )


def with_capacity(
    x: jax.Array,
    routed: Routing,
    weights: dropless.Weights,
    activation: dropless.Activation,
    factor: float,
) -> tuple[jax.Array, jax.Array]:
    """Returns the mixed outputs for `x` [batch, sequence, width], with a capacity `factor`.

    Also returns the share of each sequence's assignments that are dropped, [batch].
    """
    batch, tokens, width = x.shape
    k, experts = routed.experts.shape[-1], weights["up"].shape[0]
    capacity = capacity_of(factor, tokens, k, experts)
    num_slots = experts * capacity
    token, assignment, slot = assign_slots(routed.experts, experts, capacity)

    rows = gather_rows(x, token.reshape(batch, num_slots), slot)
    rows = _split_by_sequence(rows.reshape(batch, experts, capacity, width))
    rows = _split_by_expert(rows.swapaxes(0, 1))  # [experts, batch, capacity, width]
    up = constrain(batched(rows, weights["up"]), "expert", "group", None, "mlp")
    gate = None
    if "gate" in weights:
        gate = constrain(batched(rows, weights["gate"]), "expert", "group", None, "mlp")
    outputs = _split_by_expert(batched(activation(up, gate), weights["down"]))
    outputs = _split_by_sequence(outputs.swapaxes(0, 1))

    outputs = gather_rows(
        outputs.reshape(batch, num_slots, width),
        slot.reshape(batch, tokens * k),
        assignment.reshape(batch, num_slots, 1),
    )
    outputs = constrain(outputs.reshape(batch, tokens, k, width), "batch", "sequence", None, None)
    mixed = jnp.sum(scale_rows(outputs, routed.weights), axis=2)
    return mixed, jnp.mean((slot == num_slots).astype(jnp.float32), axis=(1, 2))


def _split_by_sequence(rows: jax.Array) -> jax.Array:
    """Moves slots [batch, experts, capacity, width] to the devices of their sequences."""
    return constrain(rows, "batch", None, None, None)


def _split_by_expert(rows: jax.Array) -> jax.Array:
    """Moves slots [experts, batch, capacity, width] to the devices of their experts."""
    return constrain(rows, "expert", "group", None, None)
