"""Losses that are random expressions over a batch and a small network, for microbatches.

A loss may draw numbers, count rows, group them, take statistics, loop, branch and change a state.
Running everything on the whole batch would be exact too, so the pass has fired only if no matmul of
the network has all examples, or if a warning says why.

The `texts` of a draw are the network's input, the loss and a metric.
"""

from dataclasses import dataclass
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import research
from research.parallel.jaxprs.rewriting import equations_of
from tests.laws.random_steps import models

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
USUAL = "dropout", "balance", "counts", "experts", "gamma", "checkpoint", "scan", "numbered"
RARE = "convolution", "force", "example_gradients", "routed", "offsets", "key_per_row"
GENERATORS = "rbg", "unsafe_rbg"
STRUCTURES = (), (), ("scan", "counter"), ("skip",), ("unequal",), ("unequal", "skip")
LAYOUTS = (
    *[{"mesh": {}, "microbatches": 4}] * 2,
    *[{"mesh": {"data": 2}, "microbatches": 3}] * 2,
    {"mesh": {"fsdp": 2}, "microbatches": 3, "zero": 2},
    {"mesh": {"fsdp": 2}, "microbatches": 12, "remat": "full"},
    {"mesh": {"stage": 2}, "microbatches": 4},
    {"mesh": {"stage": 2, "data": 2}, "microbatches": 3, "schedule": "zb-h1"},
)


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


def in_float32(weights):
    return jax.tree.map(lambda w: w.astype("f4"), weights)


def convolved(kernel, h):  # [taps], [rows, hidden]
    return jax.lax.conv(h[:, None], kernel[None, None], (1,), "SAME")[:, 0]


def by_microbatch(values, parts):
    """Returns [rows of a microbatch, parts, ...]. Microbatch m has the rows m, m + parts, ..."""
    return values if parts == 1 else values.reshape(-1, parts, *values.shape[1:])


def block(has, parts, carry, layer):
    """With several `parts`, it computes what docs/microbatches.md says of layers that mix."""
    (x, penalty), (w, key, counts) = carry, layer
    w = in_float32(w)
    # Only a scan or a checkpoint keeps formulas of sums inside a microbatch.
    closed_parts = parts if {"scan", "checkpoint"} & {*has} else 1
    if "offsets" in has:
        x = x + x.ravel()[x.argmax(1) + WIDTH * jnp.arange(len(x))][:, None] / 4
    normed = centered(by_microbatch(x, parts)).reshape(x.shape) if "batch_norm" in has else x
    h = jnp.tanh(normed @ w["up"])
    gates = jax.nn.softmax(x @ w["router"])
    if "experts" in has:
        shares, chosen = map(jnp.ravel, jax.lax.top_k(gates, 2))
        order = jnp.argsort(chosen)
        y = jax.lax.ragged_dot(h[order // 2], w["experts"], jnp.bincount(chosen, length=EXPERTS))
        h = (shares[:, None] * y[jnp.argsort(order)]).reshape(len(x), 2, -1).sum(1)
    if "dropout" in has:
        h = jnp.where(jax.random.bernoulli(key, 0.8, h.shape), h, 0)
    if "gamma" in has:
        h = h * jax.random.gamma(key, 4.0, (len(h), 1)) / 4
    if "key_per_row" in has:
        noise = partial(jax.random.uniform, shape=h.shape[1:])
        h = h * jax.vmap(noise)(jax.random.split(key, len(h)))
    if "convolution" in has:
        h = convolved(w["taps"], h)
    if "force" in has:  # the gradient of an energy, as in a force field
        x = x - jax.grad(lambda x: jnp.cos(x @ w["up"]).sum())(x) / 4
    if "example_gradients" in has:  # as in MAML
        inner = jax.grad(lambda taps, row: jnp.sin(convolved(taps, row[None])).mean())
        h = h + jax.vmap(inner, (None, 0))(w["taps"], h).sum(1, keepdims=True)
    if "routed" in has:
        shares, chosen = jax.lax.top_k(gates, 2)
        rows = jnp.arange(len(h))
        h = h * (1 + jnp.zeros_like(gates).at[rows[:, None], chosen].set(shares)[:, :1])
    if "numbered" in has:
        numbers = jnp.arange(len(h)) if parts == 1 else jnp.arange(len(h)) // parts * parts
        h = h + numbers[:, None] / len(h)
    if "balance" in has:
        squares = (by_microbatch(gates, closed_parts).mean(0) ** 2).sum()
        penalty = penalty + (squares if closed_parts == 1 else squares / parts)
    if "counts" in has:
        rate = 0.1 / closed_parts
        counts = 0.9 * counts + rate * jax.nn.one_hot(gates.argmax(-1), EXPERTS).sum(0)
    return (x + h @ w["down"], penalty), counts


def layers(has, parts, weights, x, key, counts):
    """Returns the output, a penalty, and the new counts of the experts."""
    layer = partial(block, has, parts)
    layer = jax.checkpoint(layer) if "checkpoint" in has else layer
    stem = x @ in_float32(weights["first"])
    carry = stem, jnp.zeros(())
    keys = jax.random.split(key, len(counts))
    stacks = weights["blocks"], keys, counts

    def by_counter(carry, number):
        return layer(carry, jax.tree.map(lambda stack: jnp.asarray(stack)[number], stacks))

    if "counter" in has:
        carry, counts = jax.lax.scan(by_counter, carry, jnp.arange(len(counts)))
    elif "scan" in has:
        carry, counts = jax.lax.scan(layer, carry, stacks)
    else:
        counts = [*counts]
        outputs = []
        for number, w in enumerate(weights["blocks"]):
            if "skip" in has and number == len(counts) - 1:
                carry = (carry[0] + outputs[0]) / 2, carry[1]
            if isinstance(w, Arrays):
                carry, counts[number] = w(layer, carry, keys[number], counts[number])
            else:
                carry, counts[number] = layer(carry, (w, keys[number], counts[number]))
            outputs.append(carry[0])
    x, penalty = carry
    x = x - stem / 2 if "skip" in has else x
    return jnp.tanh(x @ in_float32(weights["head"])), penalty, jnp.stack(counts)


def words_of(has, inputs, weights, batch, key, statistics, parts):
    """Returns the names that an expression may use, and `outputs`, which runs the network."""
    for generator in {*GENERATORS} & {*has}:
        key = jax.random.wrap_key_data(jnp.tile(key, 2), impl=generator)
    keys = (jax.random.fold_in(key, number) for number in range(1000))
    names = globals() | batch | {"weights": in_float32(jax.tree.leaves(weights))}
    names |= {"state": statistics["state"], "n": len(batch["x"]), "k": lambda: next(keys)}
    run = partial(layers, has, parts, weights, counts=statistics["counts"])
    teacher = statistics["teacher"]
    names["net"] = lambda x: run(x, next(keys))[0]
    names["teacher"] = lambda x: jnp.tanh(jnp.tanh(x @ teacher) @ teacher.T)
    names["outputs"] = partial(run, eval(inputs, names), key)
    return names


def normal(rng, *shape):
    return (rng.normal(size=shape) / shape[-1] ** 0.5).astype("f4")


def batch_of(seed):
    rng = np.random.default_rng(seed)
    return {
        "x": 2 * normal(rng, ROWS, WIDTH),
        "reward": 1 + 5 * normal(rng, ROWS),
        "mask": (rng.random(ROWS) < 0.6).astype("f4"),
        "label": rng.integers(WIDTH, size=ROWS),
    }


def variables_of(has):
    """Returns the first weights and statistics."""
    new = partial(normal, np.random.default_rng(0))

    def weights_of_block(number):
        hidden = HIDDEN + 3 * number if "unequal" in has else HIDDEN
        shapes = {"up": (WIDTH, hidden), "down": (hidden, WIDTH), "router": (WIDTH, EXPERTS)}
        shapes["experts"] = EXPERTS, hidden, hidden
        if {*has} & {"convolution", "example_gradients"}:
            shapes["taps"] = (3,)
        return {name: new(*shape) for name, shape in shapes.items()}

    count = LAYERS + 1 if "skip" in has else LAYERS
    blocks = [*map(weights_of_block, range(count))]
    if "scan" in has:
        blocks = jax.tree.map(lambda *w: np.stack(w), *blocks)
    weights = {"first": new(WIDTH, WIDTH), "blocks": blocks, "head": new(WIDTH, WIDTH)}
    statistics = {"state": new(WIDTH), "counts": 9 + new(count, EXPERTS), "teacher": new(WIDTH, 9)}
    return weights, statistics


def network(case, parts=1):
    """With several `parts`, its layers see each microbatch alone."""
    inputs, value, metric = case.texts

    def loss(weights, batch, key, statistics):
        names = words_of(case.idioms, inputs, weights, batch, key, statistics, parts)
        names["z"], penalty, counts = names["outputs"]()
        state = 0.9 * statistics["state"] + 0.1 * names["z"].mean(0)
        changed = statistics | {"state": state, "counts": counts}
        return eval(value, names) + penalty, eval(metric, names), changed

    weights, statistics = variables_of(case.idioms)
    batches = [batch_of(1), batch_of(2)]
    run = partial(in_run, case, parts)
    return models.Network(weights, loss, batches, TOLERANCE, 2e-6, statistics, in_run=run)


def whole_matmuls(program):
    """Returns the number of the network's matmuls that have all examples, or all pairs. A part has
    a third of the examples at most, so its pairs are fewer."""
    matmuls = (each for each in equations_of(program) if each.primitive.name == "dot_general")
    sizes = ({n for atom in each.invars for n in atom.aval.shape} for each in matmuls)
    return sum({WIDTH, HIDDEN} <= own and max(own) >= ROWS for own in sizes)


# The same loss in a run ---------------------------------------------------------------------------


class Arrays(nnx.Module):
    """The weights of one block, or the stacks of all."""

    def __init__(self, weights):
        for name, array in weights.items():
            setattr(self, name, nnx.Param(jnp.asarray(array)))

    def weights(self):
        return nnx.to_pure_dict(nnx.state(self))

    def __call__(self, layer, carry, key, counts):
        return layer(carry, (self.weights(), key, counts))


class Module(nnx.Module):
    def __init__(self, has, inputs, parts=1):
        weights, _ = variables_of(has)
        blocks = weights["blocks"]
        self.has, self.inputs, self.parts = has, inputs, parts
        self.first = nnx.Param(jnp.asarray(weights["first"]))
        self.blocks = Arrays(blocks) if "scan" in has else nnx.List(map(Arrays, blocks))
        self.head = nnx.Param(jnp.asarray(weights["head"]))

    def weights(self):
        blocks = self.blocks.weights() if isinstance(self.blocks, Arrays) else [*self.blocks]
        return {"first": self.first[...], "blocks": blocks, "head": self.head[...]}

    def __call__(self, table):
        words = words_in_run(self.has, self.inputs, self.weights(), table, self.parts)
        z, penalty, _ = words["outputs"]()
        return {"z": z, "penalty": penalty}


def words_in_run(has, inputs, weights, table, parts=1):
    """A run has the key and the statistics as constants."""
    batch = {"x": table[:, :-3], "reward": table[:, -3], "mask": table[:, -2]}
    batch["label"] = table[:, -1].astype(int)
    statistics = jax.tree.map(jnp.asarray, variables_of(has)[1])
    return words_of(has, inputs, weights, batch, jax.random.PRNGKey(1), statistics, parts)


@dataclass(frozen=True)
class Model:
    has: tuple[str, ...]
    inputs: str

    def build(self, specification, rngs):
        return research.with_modes(Module(self.has, self.inputs))  # it draws in both modes


def in_run(case, parts):
    """The run gets the loss without a statement about its examples."""
    has, (inputs, value, _) = case.idioms, case.texts

    def summed(outputs, weights, table, parts=1):
        mean = eval(value, words_in_run(has, inputs, weights, table, parts) | outputs)
        # A run differentiates the sum, so a clipped gradient would depend on the count.
        count = 1 if "reversed_gradient" in value else len(table)
        return (mean + outputs["penalty"]) * count, count, {}

    def loss(outputs, batch):
        return summed(outputs, {}, batch["targets"])

    def objective(model, batch, context):
        return summed(model(batch["inputs"]), model.weights(), batch["inputs"], model.parts)

    def total(parameters, statistics, batch):
        module = nnx.merge(nnx.graphdef(Module(has, inputs, parts)), parameters)
        result, count, _ = objective(module, batch, None)
        return result, (count, statistics)

    def variables(module):
        return jax.device_get(nnx.to_pure_dict(nnx.state(module, nnx.Param))), ()

    train, validation = (np.column_stack([*batch_of(n).values()]).astype("f4") for n in (1, 2))
    data = research.ArraysConfig((train, train), (validation, validation), batch=ROWS)
    experiment = {"objective": objective} if "objective" in has else {"loss": loss}
    experiment |= {"model": Model(has, inputs), "data": data}
    return models.InRun(experiment, variables, total)
