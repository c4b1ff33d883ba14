"""Draws losses, and compares `research.shard` in microbatches with plain JAX on one device.

    python -m tests.laws.random_losses SEED COUNT [--first N]

A loss is a random expression over a batch and a small network. It may draw numbers, count rows,
group them, take statistics, loop, branch and change a state. Running everything on the whole batch
would be exact too, so a draw is only `right` if no matmul of the network has all examples.
"""

import argparse
import collections
import contextlib
import gc
import io
import random
import re
import sys
import traceback
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import research
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.parallel.jaxprs.rewriting import equations_of

ROWS, WIDTH, LAYERS, EXPERTS = 24, 5, 2, 3
HIDDEN = 7
"""Only the matmuls of the trained network have a dimension of this size."""
TOLERANCE = 2e-4
"""Accepted share of an array's largest entry. Sums in another order differ by about 1e-6, which a
difference of two statistics amplifies."""

# Each capital letter in braces becomes another expression of that kind. The first ones end a draw.
GRAMMAR = {
    # The network's input, [rows, width].
    "X": (
        ["x", "x"],
        [
            "0.7 * {X} + 0.3 * x[jax.random.permutation(k(), n)]",
            "{X} + {D}[:, None] * jax.random.normal(k(), x.shape)",
            "({X} - x.mean(0)) / x.std(0)",
            "{X}[::-1]",
            "{X} * jax.random.dirichlet(k(), jnp.ones(x.shape[1]), (n,))",
            "jax.random.normal(k(), x.shape)",
        ],
    ),
    # One number for each example, without parameters, [rows].
    "D": (
        [
            *("reward", "mask", "jnp.arange(n) / n", "np.linspace(0, 1, n, dtype='f4')"),
            *("jax.random.uniform(k(), (n,))", "jax.random.beta(k(), 1.5, 1.0, (n,))"),
            *("jax.random.gamma(k(), 2.0, (n,))", "jnp.tanh(jax.random.t(k(), 3.0, (n,)))"),
            "jax.random.poisson(k(), 2.0, (n,)) / 2",
            "jax.vmap(jax.random.normal)(jax.random.split(k(), n))",
            "jax.vmap(lambda i, key: jax.random.uniform(jax.random.fold_in(key, i)), (0, None))"
            "(jnp.arange(n), k())",
            "teacher(x)[:, 0]",
        ],
        [
            *("centered({D})", "in_groups({D})", "returns({D})", "{D} * {D}"),
            "({D} + jax.random.uniform(k())) % 1",
            "{D} / jnp.bincount(label, length=x.shape[1])[label]",
        ],
    ),
    # The network's output, [rows, width].
    "Z": (
        ["z"],
        [
            *("net({X})", "jax.nn.log_softmax({Z})", "{Z} * {R}[:, None]", "centered({Z})"),
            *("{Z} - teacher({X})", "{Z} + state", "reversed_gradient({Z})"),
            "jnp.subtract(*jnp.split(net(jnp.concatenate([{X}, x * 2])), 2))",
        ],
    ),
    # One number for each example, [rows].
    "R": (
        ["{Z}[:, 0]", "({Z} ** 2).mean(1)", "{Z}[jnp.arange(n), label]"],
        [
            *("{R} * {D}", "{R} + {D}", "{R} * jnp.tanh({R})", "{R} - {S}", "{R} / n"),
            *("jnp.clip({R}, -0.3, 0.4)", "jnp.where({D} > 0.4, {R}, 0.5)", "in_groups({R})"),
            *("jnp.roll({R}, 1)", "jnp.sort({R})", "jnp.cumsum({R}) / n", "returns({R})"),
            *("jax.nn.softmax({R}) * n", "jnp.repeat({R}[0::2] - {R}[1::2], 2)"),
            "jax.nn.logsumexp({Z} @ {Z}.T, axis=1)",
            "jax.ops.segment_sum({R}, label, x.shape[1])[label]",
            "jax.lax.map(lambda row: jnp.sin(row).sum(), {Z})",
            "jax.lax.cond({S} > 0.123, jnp.sin, jnp.cos, {R})",
            "jax.lax.cond(state[0] > 0, jnp.tanh, centered, {R})",
            "jax.lax.fori_loop(0, 2, lambda i, r: jnp.sin(r + i), {R})",
            "jax.lax.fori_loop(0, 2, lambda i, r: jnp.sin(r - r.mean()), {R})",
            "{R} * halved({R})",
            *("jax.jit(centered)({R})", "jax.checkpoint(lambda r, d: r * centered(d))({R}, {D})"),
        ],
    ),
    # A scalar.
    "S": (
        ["{R}.mean()", "{R}.sum() / 10", "({R} * mask).sum() / mask.sum()"],
        [
            *("{S} + {S}", "{S} * {S}", "jnp.sqrt({S} ** 2 + 1)", "{S} * {D}.mean()"),
            *("jnp.sqrt({R}.var() + 0.1)", "{R}.max()", "jnp.median({R})", "{Z}.min()"),
            *("jax.lax.top_k({R}, 5)[0].mean()", "jax.nn.logsumexp({R})", "jnp.mean({R} * {D})"),
            "jnp.abs(jnp.exp(1j * {R}).mean() - 2)",
            "jnp.mean(({Z}.T @ {Z} / n) ** 2)",
            "{S} + sum((w**2).sum() for w in jax.tree.leaves(weights)) / 100",
            "jax.checkpoint(lambda a, b: (a @ b.T).mean() + a.mean())({Z}, {Z})",
            "jax.lax.scan(lambda s, c: (s / 2 + c.mean() ** 2, None), state[1], {Z}.T)[0]",
        ],
    ),
}
IN_BLOCKS = "dropout", "balance", "counts", "experts", "gamma", "checkpoint", "scan", "numbered"
MESHES = (
    *[{"mesh": {}, "microbatches": 4}] * 2,
    *[{"mesh": {"data": 2}, "microbatches": 3}] * 2,
    {"mesh": {"fsdp": 2}, "microbatches": 3, "zero": 2},
    {"mesh": {"fsdp": 2}, "microbatches": 12, "remat": "full"},
    {"mesh": {"stage": 2}, "microbatches": 4},
    {"mesh": {"stage": 2, "data": 2}, "microbatches": 3, "schedule": "zb-h1"},
)


class Loss(NamedTuple):
    inputs: str
    value: str
    metric: str
    blocks: tuple[str, ...]
    options: dict


def expression(rng, kind, depth):
    leaves, inner = GRAMMAR[kind]
    text = rng.choice(inner if depth > 0 and rng.random() < 0.75 else leaves)
    return re.sub(r"\{(\w)\}", lambda match: f"({expression(rng, match[1], depth - 1)})", text)


def draw(seed, index):
    rng = random.Random(f"losses/{seed}/{index}")
    blocks = rng.sample(IN_BLOCKS, rng.randint(0, 2))
    blocks += ["batch_norm"] * (rng.random() < 0.02)
    options = rng.choice(MESHES)
    value = expression(rng, "S", 3)
    if "stage" in options["mesh"] or "remat" in options:  # these call each block once
        while "net(" in value:
            value = expression(rng, "S", 3)
    metric = expression(rng, rng.choice("SR"), 1)
    metric = "z" if "net(" in metric else metric
    return Loss(expression(rng, "X", 1), value, metric, tuple(blocks), options)


# The words of the expressions ---------------------------------------------------------------------


def centered(values):
    return values - values.mean(0)


def in_groups(values):  # as the advantages of GRPO
    groups = values.reshape(-1, 4)
    return (groups - groups.mean(1, keepdims=True)).ravel()


def returns(values):  # discounted, from the last row to the first
    return jax.lax.scan(lambda total, r: (total / 2 + r,) * 2, 0.0, values, reverse=True)[1]


def halved(values):  # until all of them are small
    values = jax.lax.stop_gradient(values)
    return jax.lax.while_loop(lambda v: abs(v).max() > 0.77, lambda v: v / 2, values)


@jax.custom_vjp
def reversed_gradient(x):
    return x


reversed_gradient.defvjp(lambda x: (x, None), lambda _, g: (jnp.clip(-g, -0.1, 0.1),))


def block(has, carry, layer):
    (x, penalty), (w, key, counts) = carry, layer
    h = jnp.tanh((centered(x) if "batch_norm" in has else x) @ w["up"])
    gates = jax.nn.softmax(x @ w["router"])
    if "experts" in has:
        shares, chosen = map(jnp.ravel, jax.lax.top_k(gates, 2))
        order = jnp.argsort(chosen)
        y = jax.lax.ragged_dot(h[order // 2], w["experts"], jnp.bincount(chosen, length=EXPERTS))
        h = (shares[:, None] * y[jnp.argsort(order)]).reshape(len(x), 2, HIDDEN).sum(1)
    if "dropout" in has:
        h = jnp.where(jax.random.bernoulli(key, 0.8, h.shape), h, 0)
    if "gamma" in has:
        h = h * jax.random.gamma(key, 4.0, (len(h), 1)) / 4
    if "numbered" in has:
        h = h + jnp.arange(len(h))[:, None] / len(h)
    if "balance" in has:
        penalty = penalty + (gates.mean(0) ** 2).sum()
    if "counts" in has:
        counts = 0.9 * counts + 0.1 * jax.nn.one_hot(gates.argmax(-1), EXPERTS).sum(0)
    return (x + h @ w["down"], penalty), counts


def network(has, weights, x, key, counts):
    """Returns the output, a penalty, and the new counts of the experts."""
    layer = jax.checkpoint(partial(block, has)) if "checkpoint" in has else partial(block, has)
    carry, keys = (x @ weights["first"], jnp.zeros(())), jax.random.split(key, LAYERS)
    if "scan" in has:
        carry, counts = jax.lax.scan(layer, carry, (weights["blocks"], keys, counts))
    else:
        counts = [*counts]
        for number, w in enumerate(weights["blocks"]):
            carry, counts[number] = layer(carry, (w, keys[number], counts[number]))
    return jnp.tanh(carry[0] @ weights["head"]), carry[1], jnp.stack(counts)


def function_of(drawn):
    def loss(weights, batch, key, others):
        keys = (jax.random.fold_in(key, number) for number in range(1000))
        names = globals() | batch | {"weights": weights, "state": others["state"]}
        names |= {"n": len(batch["x"]), "k": lambda: next(keys)}
        run = partial(network, drawn.blocks, weights, counts=others["counts"])
        names["net"] = lambda x: run(x, next(keys))[0]
        names["teacher"] = lambda x: jnp.tanh(jnp.tanh(x @ others["teacher"]) @ others["teacher"].T)
        names["z"], penalty, counts = run(eval(drawn.inputs, names), key)
        state = 0.9 * others["state"] + 0.1 * names["z"].mean(0)
        return eval(drawn.value, names) + penalty, (eval(drawn.metric, names), state, counts)

    return loss


def arguments_of(drawn):
    rng = np.random.default_rng(0)

    def normal(*shape):
        return (rng.normal(size=shape) / shape[-1] ** 0.5).astype("f4")

    shapes = {"up": (WIDTH, HIDDEN), "down": (HIDDEN, WIDTH), "router": (WIDTH, EXPERTS)}
    shapes["experts"] = EXPERTS, HIDDEN, HIDDEN
    blocks = [{name: normal(*shape) for name, shape in shapes.items()} for _ in range(LAYERS)]
    if "scan" in drawn.blocks:
        blocks = jax.tree.map(lambda *w: np.stack(w), *blocks)
    weights = {"first": normal(WIDTH, WIDTH), "blocks": blocks, "head": normal(WIDTH, WIDTH)}
    batch = {
        "x": 2 * normal(ROWS, WIDTH),
        "reward": 1 + 5 * normal(ROWS),
        "mask": (rng.random(ROWS) < 0.6).astype("f4"),
        "label": rng.integers(WIDTH, size=ROWS),
    }
    others = {"state": normal(WIDTH), "counts": 9 + normal(LAYERS, EXPERTS)}
    return weights, batch, jax.random.key(1), others | {"teacher": normal(WIDTH, 9)}


# The judgment -------------------------------------------------------------------------------------


def whole_matmuls(program):
    """Returns the number of the network's matmuls that have all examples, or all pairs. A part has
    a third of the examples at most, so its pairs are fewer."""
    matmuls = (each for each in equations_of(program) if each.primitive.name == "dot_general")
    sizes = ({n for atom in each.invars for n in atom.aval.shape} for each in matmuls)
    return sum({WIDTH, HIDDEN} <= own and max(own) >= ROWS for own in sizes)


def largest_error(found, expected):
    def error(own, right):
        own, right = np.asarray(own, complex), np.asarray(right, complex)
        return np.nan_to_num(abs(own - right).max() / (abs(right).max() + 1e-2), nan=np.inf)

    return max(jax.tree.leaves(jax.tree.map(error, found, expected)))


def judge(drawn):
    """Returns `right`, `whole`, `warned`, `refused`, `crash` or `wrong`, and the details."""
    loss, arguments = function_of(drawn), arguments_of(drawn)
    expected = jax.device_get(jax.jit(jax.value_and_grad(loss, has_aux=True))(*arguments))
    warn_once.cache_clear()
    try:
        with contextlib.redirect_stderr(io.StringIO()) as printed:
            sharded = research.shard(loss, *arguments, has_aux=True, **drawn.options)
            with jax.set_mesh(sharded.mesh):
                traced = jax.jit(sharded.value_and_grad).trace(*arguments)
                found = jax.device_get(traced.lower().compile()(*arguments))
    except UserError as error:
        return "refused", str(error)
    except Exception:
        return "crash", traceback.format_exc(-12)
    error = largest_error(found, expected)
    if "microbatch" in printed.getvalue():
        return "warned", f"{error:.1e}; {printed.getvalue().strip()}"
    if error > TOLERANCE:
        return "wrong", f"{error:.1e}"
    return "whole" if whole_matmuls(traced.jaxpr.jaxpr) else "right", f"{error:.1e}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    given, counts = parser.parse_args(), collections.Counter()
    research.create_virtual_devices(4)
    gc.set_threshold(200_000, 50, 100)  # tracing is faster with fewer collections
    for index in range(given.first, given.first + given.count):
        drawn = draw(given.seed, index)
        verdict, detail = judge(drawn)
        counts[verdict] += 1
        print(verdict, index, detail, *[drawn] * (verdict != "right"), sep="\t", flush=True)
        if counts.total() % 10 == 0:
            jax.clear_caches()
    print(f"of {counts.total()}: {dict(counts)}")
    return int(counts["crash"] + counts["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main())
