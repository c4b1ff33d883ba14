"""Random steps around `research.shard`: a loss, what lies around it, an optimizer and a `jit`.

    python -m tests.laws.random_steps FIRST COUNT --log verdicts.jsonl

Each draw builds its step twice, from `Sharded.value_and_grad` and from `jax.value_and_grad`. After
two calls, every result must have changed as it has in plain JAX on one device.

A step may have a `vmap` over examples or models, a `scan` over steps, an inner `jit`, `cond`, a
second loss, Adam or Muon, `MultiSteps`, clipping and a moving average. Masks may be empty, and
weights may start at zero. It runs in `sharded.jit`, `jax.jit` or `nnx.jit`. With `--jit`, it is
written with `research.jit` instead, and gets its batch in one of the Python forms of `ARGUMENTS`.
With `--check`, each step of ours must also pass its `check`.
"""

import argparse
import json
import random
import traceback
from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research
from research.errors import UserError

ROWS, TOKENS, WIDTH, LAYERS = 16, 8, 8, 4
SHARE = 2e-3
"""Share of its change by which an array may differ, as for the random models. Five iterations of
Newton and Schulz multiply the rounding of a small singular value by up to 500."""

# Losses: `model(new, last)` returns weights, inputs, and the function of the errors of all rows.
# `last` creates the last matrix of each residual branch, which may start at zero.


def listed(new, last, shifts=False):
    weights = [{"up": new(WIDTH, 16), "down": last(16, WIDTH)} for _ in range(LAYERS)]

    def errors(weights, x):
        size = 0
        for block in weights:
            previous = jnp.pad(x, ((0, 0), (1, 0), (0, 0)))[:, :-1] if shifts else 0
            update = jnp.tanh((x + previous) @ block["up"]) @ block["down"]
            size += jnp.linalg.norm(update, axis=(1, 2))
            x += update
        return (x**2).mean((1, 2)), size

    return weights, (TOKENS, WIDTH), errors


def scanned(new, last):
    def stack():
        return {"up": new(LAYERS, WIDTH, 16), "down": last(LAYERS, 16, WIDTH)}

    def layer(carry, block):
        x, size = carry
        update = jnp.tanh(x @ block["up"]) @ block["down"]
        return (x + update, size + jnp.linalg.norm(update, axis=(1, 2))), None

    def errors(weights, x):
        carry, _ = jax.lax.scan(layer, (x, jnp.zeros(len(x))), weights["encoder"])
        (x, size), _ = jax.lax.scan(layer, carry, weights["decoder"])
        return (x**2).mean((1, 2)), size

    return {"encoder": stack(), "decoder": stack()}, (TOKENS, WIDTH), errors


def convolutional(new, last):
    weights = {"first": new(3, 3, 3, 8), "second": new(3, 3, 8, 16), "out": last(16, 4)}
    layout = "NHWC", "HWIO", "NHWC"

    def errors(weights, x):
        for name, stride in (("first", 1), ("second", 2)):
            x = jax.lax.conv_general_dilated(
                x, weights[name], (stride, stride), "SAME", dimension_numbers=layout
            )
            x = jnp.tanh(x)
        logits = x.mean((1, 2)) @ weights["out"]
        return -jax.nn.log_softmax(logits)[:, 0], jnp.linalg.norm(logits, axis=1)

    return weights, (8, 8, 3), errors


def with_large_head(new, last):
    weights = {"up": new(4, 16), "down": last(16, 4), "head": new(4, 2**15)}

    def errors(weights, x):
        labels = (jnp.abs(x[..., 0]) * 1000).astype(int)
        update = jnp.tanh(x @ weights["up"]) @ weights["down"]
        logits = (x + update) @ weights["head"]
        each = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        return each, jnp.linalg.norm(update, axis=(1, 2))

    return weights, (66, 4), errors


MODELS = {
    "listed": listed,
    "shifting": partial(listed, shifts=True),
    "scanned": scanned,
    "convolutional": convolutional,
    "large head": with_large_head,
}


def masked_loss(errors, weights, batch):
    each, size = errors(weights, batch["x"])
    mask = jnp.broadcast_to(batch["mask"].reshape(-1, *[1] * (each.ndim - 1)), each.shape)
    return jnp.where(mask.any(), jnp.mean(each, where=mask), 0.0), size.mean()


# What lies around the loss: each takes and returns a function like `value_and_grad`.


def mean_of_first_axis(tree):
    return jax.tree.map(lambda array: array.mean(0), tree)


def clipped_examples(gradient):
    def clipped(weights, batch):
        rows = jax.tree.map(lambda array: array[:, None], batch)
        values, each = jax.vmap(gradient, (None, 0))(weights, rows)
        factors = 1 / jnp.maximum(jax.vmap(optax.tree.norm)(each), 1)
        return mean_of_first_axis((values, jax.vmap(optax.tree.scale)(factors, each)))

    return clipped


def several_models(gradient):
    def of_models(weights, batch):
        models = jax.tree.map(lambda w: jnp.stack([w, w * 0.5]), weights)
        return mean_of_first_axis(jax.vmap(gradient, (0, None))(models, batch))

    return of_models


def in_condition(gradient):
    def conditional(weights, batch):
        def halved(weights, batch):
            return jax.tree.map(lambda array: array / 2, gradient(weights, batch))

        return jax.lax.cond(batch["x"].sum() > 0, gradient, halved, weights, batch)

    return conditional


AROUND = {
    "examples": clipped_examples,
    "models": several_models,
    "cond": in_condition,
    "jit": jax.jit,
}

# Arguments: the batch in a Python form, whose method `batch` depends on the rules of the `jit`.


class Flagged(NamedTuple):
    arrays: dict
    skips: bool = True
    level: int = 1

    def batch(self):
        factor = jnp.where(~self.skips, 2, 1) + 2**-self.level  # 1 if traced, and else 2.5
        return self.arrays | {"x": factor * self.arrays["x"]}


class Filtered(eqx.Module):
    arrays: dict
    activation: object
    level: int

    def __init__(self, arrays):
        self.arrays = arrays
        self.activation = jnp.tanh
        self.level = 1

    def batch(self):
        return self.arrays | {"x": self.activation(self.arrays["x"]) + 2**-self.level}


@partial(jax.tree_util.register_dataclass, data_fields=["arrays"], meta_fields=[])
@dataclass
class Measured:
    arrays: dict

    def __post_init__(self):
        self.width = self.arrays["x"].shape[-1]

    def batch(self):
        return self.arrays | {"x": self.arrays["x"] / self.width}


ARGUMENTS = {"flags": Flagged, "equinox": Filtered, "shapes": Measured}

OPTIMIZERS = {
    "sgd": optax.sgd(0.1, momentum=0.9),
    "adam": optax.adam(0.01, eps=1e-3),  # with a smaller ε, rounding decides the signs of steps
    "muon": optax.contrib.muon(0.02, eps=1e-3),
}

LAYOUTS = [
    {"mesh": {}},
    {"mesh": {"data": 8}},
    {"mesh": {"data": 2}, "microbatches": 2},
    {"mesh": {"fsdp": 4}},
    {"mesh": {"fsdp": 4}, "zero": 1, "microbatches": 2},
    {"mesh": {"fsdp": 2}, "remat": True},
    {"mesh": {"fsdp": 2}, "memory_gb": 10},
    {"mesh": {"data": 2, "fsdp": 2, "tensor": 2}},
    {"mesh": {"data": 2, "fsdp": 2, "tensor": 2}, "microbatches": 2},
    {"mesh": {"stage": 2, "data": 2}},
    {"mesh": {"stage": 2, "data": 2}, "blocks": "*"},
    {"mesh": {"stage": 2, "fsdp": 2}, "schedule": "zb-h1"},
    {"mesh": {"stage": 2, "context": 2}},
]


class Draw(NamedTuple):
    model: str
    layout: dict
    around: tuple[str, ...] = ()
    """The names of the wrappers of the loss, from the inside out."""
    optimizer: str = "sgd"
    habits: tuple[str, ...] = ()
    jit: str = "sharded"
    arguments: str | None = None
    """The form of the batch, if the step has `research.jit`."""


HABITS = ("scan", "two losses", "MultiSteps", "clipping", "average", "empty mask", "zero weights")


def draw(seed):
    choose = random.Random(seed)
    around = choose.sample([*AROUND], choose.choice([0, 1, 1, 2, 2]))
    return Draw(
        model=choose.choice([*MODELS]),
        layout=choose.choice(LAYOUTS),
        around=tuple(around),
        optimizer=choose.choice([*OPTIMIZERS]),
        habits=tuple(habit for habit in HABITS if choose.random() < 0.35),
        jit=choose.choice(["sharded", "sharded", "jax", "jax", "nnx"]),
        arguments=choose.choice([None, *ARGUMENTS]),
    )


def optimizer_of(case):
    optimizer = OPTIMIZERS[case.optimizer]
    if "clipping" in case.habits:
        optimizer = optax.chain(optax.clip_by_global_norm(0.1), optimizer)
    return optax.MultiSteps(optimizer, 2) if "MultiSteps" in case.habits else optimizer


def step_of(case, gradients):
    """Returns `step(state, batches)`, given the `value_and_grad` of each loss."""
    for name in case.around:
        gradients = [*map(AROUND[name], gradients)]
    optimizer = optimizer_of(case)

    def update(state, batch):
        weights, moments, average = state
        values, each = zip(*(gradient(weights, batch) for gradient in gradients), strict=True)
        total = jax.tree.map(lambda *terms: sum(terms), *each)
        updates, moments = optimizer.update(total, moments, weights)
        weights = optax.apply_updates(weights, updates)
        if "average" in case.habits:
            average = optax.incremental_update(weights, average, 0.1)
        return (weights, moments, average), values

    def of_last_batch(state, batches):
        return update(state, jax.tree.map(lambda array: array[-1], batches))

    step = partial(jax.lax.scan, update) if "scan" in case.habits else of_last_batch
    return (lambda state, form: step(state, form.batch())) if case.arguments else step


def difference(case):
    """Returns the first result that differs from plain JAX's, or None. Raises a refusal."""
    if case.jit != "research":
        case = case._replace(arguments=None)
    numbers = np.random.default_rng(0)

    def new(*shape):
        return numbers.normal(0, 0.3, shape).astype("float32")

    def last(*shape):
        return new(*shape) * ("zero weights" not in case.habits)

    weights, example, errors = MODELS[case.model](new, last)
    calls = [{"x": 3 * new(2, ROWS, *example), "mask": new(2, ROWS) < 0.2} for _ in range(2)]
    if "empty mask" in case.habits:
        calls[0]["mask"][-1] = False
    if case.arguments:
        calls = [*map(ARGUMENTS[case.arguments], calls)]
    losses = [partial(masked_loss, errors)]
    if "two losses" in case.habits:
        losses.append(lambda weights, batch: losses[0](weights, {**batch, "x": -batch["x"]}))
    start = weights, optimizer_of(case).init(weights), weights

    def results_of(step, state):
        state, first = step(state, calls[0])
        state, second = step(state, calls[1])
        return jax.device_get({"state": state, "values": (first, second)})

    plain = step_of(case, [jax.value_and_grad(loss, has_aux=True) for loss in losses])
    replaced = eqx.filter_jit if case.arguments == "equinox" else jax.jit
    expected = results_of(replaced(plain), start)

    if case.jit == "research":
        gradients = [research.value_and_grad(loss, has_aux=True) for loss in losses]
        step = research.jit(step_of(case, gradients), **case.layout)
        placed = start
    else:
        batch = jax.tree.map(lambda array: array[0], calls[0])
        shards = [research.shard(f, weights, batch, has_aux=True, **case.layout) for f in losses]
        jit = {"sharded": shards[0].jit, "jax": jax.jit, "nnx": nnx.jit}[case.jit]
        step = jit(step_of(case, [sharded.value_and_grad for sharded in shards]))
        placed = shards[0].place(start)
    found = results_of(step, placed)
    if "check" in case.habits and not step.check(placed, calls[1]):
        return "`check` cannot decide"

    initial = {"state": start, "values": jax.tree.map(np.zeros_like, expected["values"])}
    trees = (jax.tree.leaves(tree) for tree in (found, initial))
    for (path, right), ours, before in zip(
        jax.tree.leaves_with_path(expected), *trees, strict=True
    ):
        assert np.isfinite(right).all(), "the draw has no reference"
        error = np.linalg.norm(np.subtract(ours, right, dtype=float))
        change = np.linalg.norm(np.subtract(right, before, dtype=float))
        if not error <= SHARE * change + 2**-21 * np.linalg.norm(right):  # and its last bits
            return f"{jax.tree_util.keystr(path)} differs by {error:.2g} of {change:.2g}"
    return None


def verdict(case):
    try:
        problem = difference(case)
    except UserError as error:
        return "refused", str(error)
    except Exception:
        return "crashed", traceback.format_exc()[-2000:]
    return ("wrong", problem) if problem else ("right", "")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("--log", type=Path, required=True, help="a repeated command continues it")
    parser.add_argument("--check", action="store_true", help="also ask each step to check itself")
    parser.add_argument("--jit", action="store_true", help="write each step with research.jit")
    options = parser.parse_args()
    research.create_virtual_devices(8)
    options.log.touch()
    records = [*map(json.loads, options.log.read_text().splitlines())]
    verdicts = {record["seed"]: record["verdict"] for record in records}
    for seed in range(options.first, options.first + options.count):
        if seed in verdicts:
            continue
        case = draw(seed)
        if options.jit:
            case = case._replace(jit="research")
        if options.check and case.jit in ("sharded", "research"):
            case = case._replace(habits=(*case.habits, "check"))
        with options.log.open("a") as log:
            # This line stays the last one of its seed if the draw hangs or ends the process.
            print(json.dumps({"seed": seed, "verdict": "ended"}), file=log, flush=True)
            verdicts[seed], detail = verdict(case)
            record = {"seed": seed, "verdict": verdicts[seed], "draw": case, "detail": detail}
            print(json.dumps(record), file=log)
        jax.clear_caches()
    print(dict(Counter(verdicts.values())))


if __name__ == "__main__":
    main()
