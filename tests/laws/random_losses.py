"""Draws losses, and compares both front ends in microbatches with plain JAX on one device.

    python -m tests.laws.random_losses SEED COUNT [--first N] [--log FILE] [--seconds S]

A loss is a random expression over a batch and a small network. It may draw numbers, count rows,
group them, take statistics, loop, branch and change a state. Running everything on the whole batch
would be exact too, so a draw is only `right` if no matmul of the network has all examples.
That is checked for `research.shard`. A run gets the loss without a statement about its examples.

From seed 100 on, draws also have 16-bit weights, the generators `rbg` and `unsafe_rbg`,
convolutions, inner gradients, row numbers inside the network, stacks that are read by a counter,
unequal blocks and long skip connections. Gradients of 16-bit weights may differ by four times their
machine epsilon. These draws also take a step in a run, as a loss or an objective, with a constant
key.

The counts are those of `100 300 --log FILE` with JAX 0.12.1. Repeat an interrupted command to
continue it.

    verdict     shard  a run
    right       201    197    the results of one device
    whole       1             the same, but the network was not divided, and nothing says so
    warned      89     88     the results that a warning describes
    undecided   8      7      a warning allows other random numbers, so there is no reference
    refused     0      7      here, because the test's objective returns a mean
    wrong       1      1      beyond the tolerance
    crashed     0      0

The wrong draw differentiates a `tanh` at -0.999996, and misses by 1.4 tolerances. Plain JAX moves
by up to 2.9 tolerances if its weights change in their last bit.
"""

import argparse
import collections
import contextlib
import gc
import io
import json
import random
import re
import sys
import time
import traceback
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.spmd.compilation import optimizations

ROWS, WIDTH, LAYERS, EXPERTS = 24, 5, 2, 3
HIDDEN = 7
"""Only the matmuls of the trained network have a dimension of this size."""
TOLERANCE = 2e-4
"""Accepted share of an array's largest entry. Sums in another order differ by about 1e-6, which a
difference of two statistics amplifies."""
RATE = 128.0
"""Learning rate of a run. Its step is large, so that rounding to 16 bits cannot hide it."""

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
FIRST_WIDE_SEED = 100
"""Seed from which draws also have dtypes, generators and the following idioms."""
WIDE_IN_BLOCKS = "convolution", "force", "example_gradients", "routed", "offsets", "key_per_row"
STRUCTURES = (), (), ("scan", "counter"), ("skip",), ("unequal",), ("unequal", "skip")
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
    dtype: str = "float32"
    """The dtype in which the weights are stored. The network computes in float32."""
    generator: str = "threefry2x32"
    is_objective: bool = True
    """Whether a run gets an objective, or else a loss of the model's outputs."""

    def __hash__(self):
        return hash(repr(self))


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
    drawn = Loss(expression(rng, "X", 1), value, metric, tuple(blocks), options)
    return widened(rng, drawn) if seed >= FIRST_WIDE_SEED else drawn


def widened(rng, drawn):
    blocks = {*drawn.blocks, *rng.sample(WIDE_IN_BLOCKS, rng.randint(1, 2))}
    blocks.update(rng.choice(STRUCTURES))
    if blocks & {"unequal", "skip"}:
        blocks.discard("scan")
    if rng.random() < 0.08:
        blocks.add("batch_norm")
    generator = rng.choice(["threefry2x32", "threefry2x32", "rbg", "unsafe_rbg"])
    needs_model = "net(" in drawn.value or "weights" in drawn.value
    return drawn._replace(
        blocks=tuple(sorted(blocks)),
        dtype=rng.choice(["float32", "float32", "bfloat16", "float16"]),
        generator="threefry2x32" if "poisson" in repr(drawn) else generator,  # JAX has no other
        is_objective=needs_model or rng.random() < 0.5,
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


def network(has, parts, weights, x, key, counts):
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


def words_of(drawn, weights, batch, key, others, parts=1):
    """Returns the names that an expression may use, and `outputs`, which runs the network."""
    keys = (jax.random.fold_in(key, number) for number in range(1000))
    names = globals() | batch | {"weights": in_float32(jax.tree.leaves(weights))}
    names |= {"state": others["state"], "n": len(batch["x"]), "k": lambda: next(keys)}
    run = partial(network, drawn.blocks, parts, weights, counts=others["counts"])
    names["net"] = lambda x: run(x, next(keys))[0]
    names["teacher"] = lambda x: jnp.tanh(jnp.tanh(x @ others["teacher"]) @ others["teacher"].T)
    names["outputs"] = partial(run, eval(drawn.inputs, names), key)
    return names


def function_of(drawn, parts=1):
    def loss(weights, batch, key, others):
        names = words_of(drawn, weights, batch, key, others, parts)
        names["z"], penalty, counts = names["outputs"]()
        state = 0.9 * others["state"] + 0.1 * names["z"].mean(0)
        return eval(drawn.value, names) + penalty, (eval(drawn.metric, names), state, counts)

    return loss


def arguments_of(drawn):
    rng = np.random.default_rng(0)
    has = {*drawn.blocks}

    def normal(*shape):
        return (rng.normal(size=shape) / shape[-1] ** 0.5).astype("f4")

    def weights_of_block(number):
        hidden = HIDDEN + 3 * number if "unequal" in has else HIDDEN
        shapes = {"up": (WIDTH, hidden), "down": (hidden, WIDTH), "router": (WIDTH, EXPERTS)}
        shapes["experts"] = EXPERTS, hidden, hidden
        if has & {"convolution", "example_gradients"}:
            shapes["taps"] = (3,)
        return {name: normal(*shape) for name, shape in shapes.items()}

    layers = LAYERS + 1 if "skip" in has else LAYERS
    blocks = [*map(weights_of_block, range(layers))]
    if "scan" in has:
        blocks = jax.tree.map(lambda *w: np.stack(w), *blocks)
    weights = {"first": normal(WIDTH, WIDTH), "blocks": blocks, "head": normal(WIDTH, WIDTH)}
    weights = jax.tree.map(lambda w: w.astype(jnp.dtype(drawn.dtype)), weights)
    batch = {
        "x": 2 * normal(ROWS, WIDTH),
        "reward": 1 + 5 * normal(ROWS),
        "mask": (rng.random(ROWS) < 0.6).astype("f4"),
        "label": rng.integers(WIDTH, size=ROWS),
    }
    others = {"state": normal(WIDTH), "counts": 9 + normal(layers, EXPERTS)}
    key = jax.random.key(1, impl=drawn.generator)
    return weights, batch, key, others | {"teacher": normal(WIDTH, 9)}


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


class Network(nnx.Module):
    def __init__(self, drawn):
        weights, *_ = arguments_of(drawn)
        blocks = weights["blocks"]
        self.drawn = nnx.static(drawn)
        self.first = nnx.Param(jnp.asarray(weights["first"]))
        self.blocks = Arrays(blocks) if "scan" in drawn.blocks else nnx.List(map(Arrays, blocks))
        self.head = nnx.Param(jnp.asarray(weights["head"]))

    def weights(self):
        blocks = self.blocks.weights() if isinstance(self.blocks, Arrays) else [*self.blocks]
        return {"first": self.first[...], "blocks": blocks, "head": self.head[...]}

    def __call__(self, table):
        z, penalty, _ = words_in_run(self.drawn, self.weights(), table)["outputs"]()
        return {"z": z, "penalty": penalty}


def words_in_run(drawn, weights, table):
    """A run has the key and the state as constants, so that both front ends share a reference."""
    _, _, key, others = arguments_of(drawn)
    batch = {"x": table[:, :-3], "reward": table[:, -3], "mask": table[:, -2]}
    batch["label"] = table[:, -1].astype(int)
    return words_of(drawn, weights, batch, key, jax.tree.map(jnp.asarray, others))


@dataclass(frozen=True)
class Model:
    drawn: str

    def build(self, specification, rngs):
        return Network(eval(self.drawn))


def experiment_of(drawn, table):
    def total(outputs, weights, table):
        value = eval(drawn.value, words_in_run(drawn, weights, table) | outputs)
        # A run differentiates the sum, so a clipped gradient would depend on the count.
        count = 1 if "reversed_gradient" in drawn.value else len(table)
        return (value + outputs["penalty"]) * count, count, {}

    def loss(outputs, batch):
        return total(outputs, {}, batch["targets"])

    def objective(model, batch, context):
        return total(model(batch["inputs"]), model.weights(), batch["inputs"])

    options = dict(drawn.options)
    settings = {f"mesh.{axis}": size for axis, size in ({"data": 1} | options.pop("mesh")).items()}
    sections = {
        "microbatches": "optimizer",
        "zero": "sharding",
        "remat": "compute",
        "schedule": "pipeline",
    }
    settings |= {f"{sections[name]}.{name}": value for name, value in options.items()}
    return research.Experiment(
        model=Model(repr(drawn)),
        data=research.ArraysConfig(train=(table, table), validation=(table, table), batch=ROWS),
        optimizer=research.SGD(learning_rate=RATE, momentum=0.0, schedule="constant", clip=None),
        run=research.RunConfig(steps=1, tensorboard=False),
        **({"objective": objective} if drawn.is_objective else {"loss": loss}),
    ).replace(settings)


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


class Results(NamedTuple):
    outputs: list
    """The loss, and then any further results."""
    gradients: list
    is_whole: bool = False


@lru_cache(maxsize=2)
def plain(drawn, parts):
    function = jax.jit(jax.value_and_grad(function_of(drawn, parts), has_aux=True))
    weights, *others = arguments_of(drawn)
    return Results(*map(jax.tree.leaves, jax.device_get(function(in_float32(weights), *others))))


def by_shard(drawn):
    arguments = arguments_of(drawn)
    sharded = research.shard(function_of(drawn), *arguments, has_aux=True, **drawn.options)
    with jax.set_mesh(sharded.mesh):
        traced = jax.jit(sharded.value_and_grad).trace(*arguments)
        found = jax.device_get(traced.lower().compile()(*arguments))
    return Results(*map(jax.tree.leaves, found), is_whole=whole_matmuls(traced.jaxpr.jaxpr) > 0)


def by_jit(drawn):
    arguments = arguments_of(drawn)
    step = research.jit(research.value_and_grad(function_of(drawn), has_aux=True), **drawn.options)
    is_whole = whole_matmuls(step.trace(*arguments).jaxpr.jaxpr) > 0
    return Results(*map(jax.tree.leaves, jax.device_get(step(*arguments))), is_whole=is_whole)


def by_run(drawn):
    """Reads the gradient from one step of SGD."""
    weights, batch, _, _ = arguments_of(drawn)
    table = np.column_stack([*batch.values()]).astype("f4")
    stepper = research.Stepper(experiment_of(drawn, table))
    loss = stepper.step({"inputs": table, "targets": table})["loss"]
    after = jax.tree.leaves(jax.device_get(stepper.module.weights()))
    pairs = zip(in_float32(jax.tree.leaves(weights)), in_float32(after), strict=True)
    return Results([loss], [(old - new) / RATE for old, new in pairs])


FRONT_ENDS = {"shard": by_shard, "jit": by_jit, "run": by_run}


def excess(drawn, found, parts):
    """Returns the largest error, in multiples of its tolerance."""
    expected = plain(drawn, parts)
    # Each microbatch rounds its gradient to the weights' dtype, and their terms may cancel.
    of_gradients = max(TOLERANCE, 4 * float(jnp.finfo(drawn.dtype).eps))
    return max(
        largest_error(found.outputs, expected.outputs[: len(found.outputs)]) / TOLERANCE,
        largest_error(found.gradients, expected.gradients) / of_gradients,
    )


def judge(drawn, front_end="shard"):
    """Returns the verdict, and the details."""
    forget_printed()
    try:
        with (
            contextlib.redirect_stderr(io.StringIO()) as printed,
            contextlib.redirect_stdout(io.StringIO()),
        ):
            found = FRONT_ENDS[front_end](drawn)
    except UserError as error:
        return "refused", str(error)
    except Exception:
        return "crashed", traceback.format_exc(-12)
    alone = re.search(r".*(each|one|within a) microbatch.*", printed.getvalue())
    warning = alone or re.search(r".*microbatches cannot.*", printed.getvalue())
    has = {*drawn.blocks}
    error = np.inf if alone and "batch_norm" in has else excess(drawn, found, 1)
    if alone and error > 1:
        error = excess(drawn, found, drawn.options["microbatches"])
    detail = f"{error:.2g} of the tolerance" + (f"; {warning[0]}" if warning else "")
    if error > 1:
        has_other_bits = drawn.generator != "threefry2x32" and has & {"dropout", "key_per_row"}
        return "undecided" if alone and ("gamma" in has or has_other_bits) else "wrong", detail
    if warning:
        return "warned", detail
    return "whole" if found.is_whole else "right", detail


def judge_cheaply(drawn, front_end):
    """Compiles without optimizations first. XLA may then round `z - z.mean(0)` in two ways, so that
    no entry equals their minimum, whose gradient becomes NaN. Such a draw gets a second try."""
    verdict, detail = judge(drawn, front_end)
    if not (detail.startswith("inf") or "Diverged" in detail):
        return verdict, detail
    plain.cache_clear()
    with optimizations(True):
        return judge(drawn, front_end)


class Log:
    """The verdicts so far. A case that has begun twice without one has ended its process."""

    def __init__(self, path):
        self.path = path
        lines = path.read_text().splitlines() if path and path.exists() else []
        self.records = [*map(json.loads, lines)]

    def add(self, case, verdict, detail=""):
        self.records.append({"case": case, "verdict": verdict, "detail": detail})
        if self.path:
            with self.path.open("a") as file:
                print(json.dumps(self.records[-1]), file=file)

    def verdict(self, case):
        verdicts = [record["verdict"] for record in self.records if record["case"] == case]
        if verdicts in ([], ["begun"]):
            return None
        return "crashed" if verdicts[-1] == "begun" else verdicts[-1]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("seed", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--front-ends", nargs="+", choices=FRONT_ENDS, default=[*FRONT_ENDS])
    parser.add_argument("--log", type=Path, help="keep the verdicts here, and skip those it has")
    parser.add_argument("--seconds", type=float, default=np.inf, help="begin no case after these")
    given = parser.parse_args()
    deadline = time.monotonic() + given.seconds
    research.create_virtual_devices(4)
    jax.config.update("jax_disable_most_optimizations", True)
    gc.set_threshold(200_000, 50, 100)  # tracing is faster with fewer collections
    log = Log(given.log)
    counts = {front_end: collections.Counter() for front_end in given.front_ends}
    for index in range(given.first, given.first + given.count):
        drawn = draw(given.seed, index)
        for front_end in given.front_ends:
            case = f"{given.seed}/{index} {front_end}"
            began = time.monotonic()
            if log.verdict(case) is None and began < deadline:
                log.add(case, "begun")
                verdict, detail = judge_cheaply(drawn, front_end)
                log.add(case, verdict, detail)
                seconds = f"{time.monotonic() - began:.0f} s"
                shown = "" if verdict == "right" else drawn
                print(verdict, case, seconds, detail, shown, sep="\t", flush=True)
            counts[front_end][log.verdict(case) or "not run"] += 1
        if index % 10 == 9:
            jax.clear_caches()
    for front_end, verdicts in counts.items():
        print(f"{front_end}, of {verdicts.total()}: {dict(verdicts)}")
    return int(any(verdicts["crashed"] + verdicts["wrong"] for verdicts in counts.values()))


if __name__ == "__main__":
    sys.exit(main())
