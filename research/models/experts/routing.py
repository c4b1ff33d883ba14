"""Routing: the choice of experts for each token, the losses that balance them, and the dispatch.

Shazeer et al. 2017, *Outrageously large neural networks: the sparsely-gated mixture-of-experts
layer*, arXiv:1701.06538; weights of the chosen experts: Mixtral, Jiang et al. 2024,
arXiv:2401.04088; balance loss: Switch Transformers, Fedus et al. 2021, arXiv:2101.03961, section
2.2; z-loss: ST-MoE, Zoph et al. 2022, arXiv:2202.08906, section 3.

    h(x) = W_r x,   p(x) = softmax(h(x))                                        over N experts
    T = the k most likely experts,   g_e(x) = p_e(x) / Σ_T p                    for e in T
                              g_e(x) = p_e(x)                                   if k = 1
    y = Σ_T g_e(x) E_e(x)
    L_balance = N · Σ_e f_e · P_e,   L_z = 1/S · Σ_x (log Σ_e exp h_e(x))²      of S tokens

With k = 1 the quotient would always be 1, and the router would get no gradient from the loss of the
task. So the output is multiplied by p_e itself (Switch Transformers, eq. 2).

f_e is the share of the S·k assignments that go to expert e, and P_e is the mean of p_e. Both are
computed per sequence, so that the loss of an example does not depend on its batch. L_balance is 1
if all experts are equally likely, and N if one expert gets everything and k = 1.

All computations of the router are in float32 (Switch Transformers, section 2.4), because rounding
errors could change the choice of experts. The router communicates nothing.

Dispatch gathers tokens into the slots of their experts, and gathers the results back. A stable sort
of the assignments determines every slot in advance. So tokens are moved by gathers, and the
gradient of a gather is the gather in the other direction. There is no scatter.

The capacity rule is GShard's, Lepikhin et al. 2020, arXiv:2006.16668, section 2.2 and algorithm 1,
with a sequence as the group:

    C = ceil(factor · S · k / N)        slots of each of N experts, for S tokens with k choices

First choices get slots before second choices, and earlier tokens before later ones. Assignments
without a slot are dropped. The output of such a token has only its other experts, or only the
residual stream. Whether a second choice gets a slot depends on the first choices of later tokens.
So a mixture with capacity is causal only if it drops nothing.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from research.parallel.kernels.expert_exchange import sort_by_expert


class Routing(NamedTuple):
    """The experts of every token, with their weights."""

    logits: jax.Array  # [batch, sequence, experts]
    probabilities: jax.Array  # [batch, sequence, experts]
    experts: jax.Array  # [batch, sequence, k] int32, most likely first
    weights: jax.Array  # [batch, sequence, k]; sum 1, or the probability if k = 1


def route(x: jax.Array, router: jax.Array, k: int) -> Routing:
    """Chooses `k` experts for each token of `x` [batch, sequence, width].

    `router` is [width, experts].
    """
    logits = jnp.matmul(
        x.astype(jnp.float32), router.astype(jnp.float32), precision=jax.lax.Precision.HIGHEST
    )
    probabilities = jax.nn.softmax(logits)
    chosen, experts = _top_k(probabilities, k)
    weights = chosen if k == 1 else chosen / jnp.sum(chosen, axis=-1, keepdims=True)
    return Routing(logits, probabilities, experts, weights)


def _top_k(probabilities: jax.Array, k: int) -> tuple[jax.Array, jax.Array]:
    """Returns the `k` largest values of the last dimension, and their indexes.

    On CPUs, `jax.lax.top_k` is a custom call, for which XLA gathers the tokens of all devices.
    """
    remaining, experts = jax.lax.stop_gradient(probabilities), []
    for _ in range(k):
        experts.append(jnp.argmax(remaining, axis=-1))
        is_chosen = jax.nn.one_hot(experts[-1], remaining.shape[-1], dtype=bool)
        remaining = jnp.where(is_chosen, -1.0, remaining)
    indexes = jnp.stack(experts, axis=-1)
    chosen = jax.nn.one_hot(indexes, remaining.shape[-1], dtype=probabilities.dtype)
    return jnp.einsum("...e,...ke->...k", probabilities, chosen, precision="highest"), indexes


def loads(routing: Routing) -> jax.Array:
    """Returns f [batch, experts]: each expert's share of a sequence's assignments."""
    count = routing.logits.shape[-1]
    return jnp.mean(jax.nn.one_hot(routing.experts, count, dtype=jnp.float32), axis=(1, 2))


def balance(routing: Routing) -> jax.Array:
    """Returns L_balance [batch] of every sequence (Switch Transformers, eq. 4)."""
    mean = jnp.mean(routing.probabilities, axis=1)  # P [batch, experts]
    # f counts choices and has no gradient. The router learns through P.
    return mean.shape[-1] * jnp.sum(loads(routing) * mean, axis=-1)


def z(routing: Routing) -> jax.Array:
    """Returns L_z [batch] of every sequence (ST-MoE, eq. 5)."""
    return jnp.mean(jnp.square(jax.nn.logsumexp(routing.logits, axis=-1)), axis=-1)


def entropy(routing: Routing) -> jax.Array:
    """Returns the mean entropy [batch] of p over a sequence, in nats (log N for a uniform p)."""
    logarithms = jax.nn.log_softmax(routing.logits)
    return -jnp.mean(jnp.sum(routing.probabilities * logarithms, axis=-1), axis=-1)


class Slots(NamedTuple):
    """The slots of every sequence: `capacity` of them for each expert."""

    token: jax.Array  # [batch, experts, capacity] int32: token in each slot (S: empty)
    assignment: jax.Array  # [batch, experts, capacity] int32: its token · k + choice (S·k: empty)
    slot: jax.Array  # [batch, S, k] int32: expert · capacity + number (experts·capacity: dropped)


def capacity_of(factor: float, tokens: int, k: int, experts: int) -> int:
    """Returns the number of slots of an expert in a sequence, at most the number of `tokens`."""
    return min(math.ceil(factor * tokens * k / experts), tokens)


def assign_slots(experts: jax.Array, count: int, capacity: int) -> Slots:
    """Assigns slots to the choices `experts` [batch, S, k], which are below `count`."""

    def assign_sequence(experts: jax.Array) -> Slots:
        tokens, k = experts.shape
        # An assignment has the number choice · S + token here, so that first choices come first.
        by_expert = sort_by_expert(experts.T.reshape(-1), count)
        number = jnp.arange(capacity)
        is_used = number < by_expert.counts[:, None]  # [experts, capacity]
        position = jnp.minimum(by_expert.starts[:, None] + number, tokens * k - 1)
        choice, token = jnp.divmod(by_expert.assignments[position], tokens)
        rank = by_expert.positions.reshape(k, tokens).T - by_expert.starts[experts]  # [S, k]
        return Slots(
            jnp.where(is_used, token, tokens),
            jnp.where(is_used, token * k + choice, tokens * k),
            jnp.where(rank < capacity, experts * capacity + rank, count * capacity),
        )

    return jax.vmap(assign_sequence)(experts)
