"""Eighteen losses with their GPUs, and for each the plans beside which a choice is judged."""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import jax
import jax.numpy as jnp

from harness import REPOSITORY
from harness.by_hand.models import Problem, array, cross_entropy, narrow, norm, problem_of
from harness.by_hand.workloads import IMAGES, Workload
from research import Experiment, MeshConfig, Tree

Arguments = dict[str, Tree]
"""Keyword arguments of `research.shard`."""


class Task(NamedTuple):
    """A loss on some GPUs."""

    problem: Callable[[], Problem | Experiment]
    """Returns a loss for `research.shard`, or an experiment for `--sharding.plan`."""
    topology: str
    plans: Sequence[Arguments]
    """An expert's choice, then plain `fsdp`, and then further sensible plans."""


def plan(zero: int = 3, microbatches: int = 1, remat: str | None = None, **mesh: int) -> Arguments:
    """Returns the arguments of a plan. `context` also shards the weights."""
    arguments: Arguments = {"mesh": mesh, "zero": zero, "microbatches": microbatches}
    arguments["remat"] = remat
    if "context" in mesh:
        arguments["shard_over_context"] = True
    return arguments


def transformer(examples: int, base: Workload | None = None, **sizes: Tree) -> Problem:
    """Returns an unedited transformer of the benchmark beside plain JAX."""
    workload = replace(base or Workload(), fsdp=1, rows=examples, **sizes)
    return problem_of(workload, by_hand=False)


def llama_8b(examples: int, tokens: int) -> Problem:
    """Returns Llama 3 8B, whose 32 layers are a Python list."""
    width = 4096

    def rotated(x: jax.Array) -> jax.Array:
        angles = jnp.arange(tokens)[:, None, None] / 500_000 ** (jnp.arange(64) / 64)
        cos = narrow(jnp.cos(angles))
        sin = narrow(jnp.sin(angles))
        first, second = jnp.split(x, 2, -1)
        return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1)

    def layer(x: jax.Array, w: Tree) -> jax.Array:
        h = norm(x) * w["attention_scale"]
        q, k, v = ((h @ w[name]).reshape(*x.shape[:2], -1, 128) for name in "qkv")
        attended = jax.nn.dot_product_attention(rotated(q), rotated(k), v, is_causal=True)
        x = x + attended.reshape(x.shape) @ w["o"]
        h = norm(x) * w["mlp_scale"]
        return x + (jax.nn.silu(h @ w["gate"]) * (h @ w["up"])) @ w["down"]

    def loss(w: Tree, batch: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        x = narrow(w["embed"][batch[:, :-1]])
        for weights in w["layers"]:
            x = layer(x, jax.tree.map(narrow, weights))
        logits = (norm(x) @ narrow(w["head"])).astype(jnp.float32)
        return cross_entropy(logits, batch[:, 1:]).mean(), ()

    shapes = dict.fromkeys("qo", (width, width)) | dict.fromkeys("kv", (width, 1024))
    shapes |= dict.fromkeys(("gate", "up"), (width, 14_336)) | {"down": (14_336, width)}
    shapes |= dict.fromkeys(("attention_scale", "mlp_scale"), (width,))
    weights = {
        "embed": array(128_256, width),
        "layers": [{name: array(*shape) for name, shape in shapes.items()}] * 32,
        "head": array(width, 128_256),
    }
    return Problem(loss, weights, array(examples, tokens + 1, dtype="int32"))


def residual_network(examples: int) -> Problem:
    """Returns a classifier with 4 × 2 residual blocks of convolutions, and 190 M weights."""
    channels = 256, 256, 512, 1024, 2048

    def convolve(x: jax.Array, kernel: jax.Array, stride: int = 1) -> jax.Array:
        numbers = "NHWC", "HWIO", "NHWC"
        return jax.lax.conv_general_dilated(
            x, narrow(kernel), (stride, stride), "SAME", dimension_numbers=numbers
        )

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        x = convolve(batch["images"], w["stem"], 2)
        for group in w["groups"]:
            x = convolve(x, group["down"], 2)
            for first, second in group["blocks"]:
                x = x + convolve(jax.nn.relu(convolve(norm(x), first)), second)
        logits = x.astype(jnp.float32).mean((1, 2)) @ w["head"]
        return cross_entropy(logits, batch["labels"]).mean(), ()

    groups = [
        {"down": array(1, 1, before, after), "blocks": [[array(3, 3, after, after)] * 2] * 2}
        for before, after in pairwise(channels)
    ]
    weights = {"stem": array(7, 7, 3, 256), "groups": groups, "head": array(2048, 1000)}
    batch = {
        "images": array(examples, 224, 224, 3, dtype="bfloat16"),
        "labels": array(examples, dtype="int32"),
    }
    return Problem(loss, weights, batch)


def recommender(examples: int) -> Problem:
    """Returns an MLP over the rows of four tables, which have 8.2 B weights."""
    rows = {"user": 40_000_000, "item": 20_000_000, "shop": 4_000_000, "town": 20_000}

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        x = jnp.concatenate([narrow(w["tables"][name][batch[name]]) for name in rows], -1)
        for matrix in w["layers"]:
            x = jax.nn.relu(x @ narrow(matrix))
        scores = (x @ narrow(w["head"]))[:, 0].astype(jnp.float32)
        return jax.nn.softplus(-scores * batch["sign"]).mean(), ()

    weights = {
        "tables": {name: array(count, 128) for name, count in rows.items()},
        "layers": [array(512, 4096), array(4096, 2048), array(2048, 1024)],
        "head": array(1024, 1),
    }
    batch = {name: array(examples, dtype="int32") for name in rows} | {"sign": array(examples)}
    return Problem(loss, weights, batch)


def mapped_blocks(examples: int) -> Problem:
    """Returns 12 MLPs, each of which the user has put into a `shard_map` over the batch."""
    by_rows = jax.P(("data", "fsdp"))

    def block(x: jax.Array, up: jax.Array, down: jax.Array) -> jax.Array:
        return x + jax.nn.gelu(norm(x) @ up) @ down

    def loss(w: Tree, x: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        mapped = jax.shard_map(block, in_specs=(by_rows, jax.P(), jax.P()), out_specs=by_rows)
        for layer in w:
            x = mapped(x, narrow(layer["up"]), narrow(layer["down"]))
        return jnp.square(x.astype(jnp.float32)).mean(), ()

    weights = [{"up": array(4096, 16_384), "down": array(16_384, 4096)}] * 12
    return Problem(loss, weights, array(examples, 2048, 4096, dtype="bfloat16"))


def our_mixtral(examples: int) -> Experiment:
    """Returns the config of Mixtral 8x7B with a quarter of its layers, and no stated plan."""
    experiment = Experiment.load(REPOSITORY / "configs" / "mixtral_8x7b.py")
    changes = {"model.layers": 8, "model.unroll": 1, "model.remat": "none", "data.batch": examples}
    return experiment.replace(changes).replace(mesh=MeshConfig())


def u_net(examples: int) -> Problem:
    """Returns a U-Net with four levels, for images of 1,024 × 1,024 pixels."""
    channels = 64, 128, 256, 512, 1024
    numbers = "NHWC", "HWIO", "NHWC"

    def convolve(x: jax.Array, kernel: jax.Array, stride: int = 1) -> jax.Array:
        y = jax.lax.conv_general_dilated(
            x, narrow(kernel), (stride, stride), "SAME", dimension_numbers=numbers
        )
        return jax.nn.silu(y)

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        x = convolve(batch["images"], w["stem"])
        skips = []
        for level in w["levels"]:
            skips.append(convolve(x, level["before"]))
            x = convolve(skips[-1], level["down"], 2)
        for level in reversed(w["levels"]):
            x = convolve(x, level["up"]).repeat(2, axis=1).repeat(2, axis=2)
            x = convolve(jnp.concatenate([x, skips.pop()], -1), level["after"])
        errors = (x @ narrow(w["head"])).astype(jnp.float32) - batch["targets"]
        return jnp.square(errors).mean(), ()

    levels = [
        {
            "before": array(3, 3, thin, thin),
            "down": array(3, 3, thin, wide),
            "up": array(3, 3, wide, thin),
            "after": array(3, 3, 2 * thin, thin),
        }
        for thin, wide in pairwise(channels)
    ]
    weights = {"stem": array(3, 3, 3, 64), "levels": levels, "head": array(64, 3)}
    images = array(examples, 1024, 1024, 3, dtype="bfloat16")
    return Problem(loss, weights, {"images": images, "targets": images})


def lstm(examples: int) -> Problem:
    """Returns a language model with two LSTM layers of width 4,096, over 256 tokens."""
    width = 4096

    def layer(x: jax.Array, w: Tree) -> jax.Array:
        def cell(state: Tree, inputs: jax.Array) -> tuple[Tree, jax.Array]:
            memory, hidden = state
            enter, keep, show, new = jnp.split(inputs + hidden @ w["recurrent"], 4, -1)
            memory = jax.nn.sigmoid(keep) * memory + jax.nn.sigmoid(enter) * jnp.tanh(new)
            hidden = jax.nn.sigmoid(show) * jnp.tanh(memory)
            return (memory, hidden), hidden

        zeros = jnp.zeros_like(x[0])
        return jax.lax.scan(cell, (zeros, zeros), x @ w["input"])[1]

    def loss(w: Tree, batch: jax.Array, *_: Tree) -> tuple[jax.Array, Tree]:
        x = narrow(w["embed"][batch[:, :-1]]).swapaxes(0, 1)
        for weights in w["layers"]:
            x = layer(x, jax.tree.map(narrow, weights))
        logits = (x.swapaxes(0, 1) @ narrow(w["head"])).astype(jnp.float32)
        return cross_entropy(logits, batch[:, 1:]).mean(), ()

    layers = [dict.fromkeys(("input", "recurrent"), array(width, 4 * width))] * 2
    weights = {"embed": array(32_768, width), "layers": layers, "head": array(width, 32_768)}
    return Problem(loss, weights, array(examples, 257, dtype="int32"))


def graph_network(examples: int) -> Problem:
    """Returns 12 rounds of message passing on graphs with 8,192 nodes and 65,536 edges."""
    nodes = 8192
    width = 512

    def of_graph(w: Tree, graph: Tree) -> jax.Array:
        x = graph["nodes"] @ narrow(w["embed"])
        for layer in jax.tree.map(narrow, w["layers"]):
            pairs = jnp.concatenate([x[graph["senders"]], x[graph["receivers"]]], -1)
            messages = jax.nn.silu(pairs @ layer["edge"]) @ layer["message"]
            received = jax.ops.segment_sum(messages, graph["receivers"], nodes)
            x = x + jax.nn.silu(norm(received) @ layer["node"])
        return jnp.square((x @ narrow(w["head"])).astype(jnp.float32)).mean()

    def loss(w: Tree, batch: Tree, *_: Tree) -> tuple[jax.Array, Tree]:
        return jax.vmap(partial(of_graph, w))(batch).mean(), ()

    layer = {"edge": array(2 * width, width), "message": array(width, width)}
    layer["node"] = array(width, width)
    weights = {"embed": array(64, width), "layers": [layer] * 12, "head": array(width, 4)}
    batch = dict.fromkeys(("senders", "receivers"), array(examples, 65_536, dtype="int32"))
    return Problem(loss, weights, batch | {"nodes": array(examples, nodes, 64, dtype="bfloat16")})


TASKS = {
    "one-gpu": Task(
        partial(transformer, 32, layers=24),
        "h100:1",
        [
            plan(microbatches=8, remat="dots"),
            plan(),
            plan(remat="full"),
            plan(microbatches=8),
            plan(microbatches=16),
            plan(microbatches=4, remat="dots"),
            plan(microbatches=2, remat="narrow_dots"),
            plan(microbatches=2, remat="attention_output"),
        ],
    ),
    "llama-8b": Task(
        partial(llama_8b, 32, 8192),
        "h100:8",
        [
            plan(fsdp=8, microbatches=4, remat="dots"),
            plan(fsdp=8),
            plan(fsdp=8, remat="full"),
            plan(fsdp=8, microbatches=4),
            plan(fsdp=8, microbatches=2, remat="narrow_dots"),
            plan(fsdp=8, remat="attention_output"),
            plan(fsdp=4, tensor=2, microbatches=8, remat="dots"),
            plan(tensor=8, microbatches=16, remat="dots"),
            plan(fsdp=8, microbatches=2, remat="narrow_dots:9,dots"),
        ],
    ),
    "64b": Task(
        partial(transformer, 512, layers=80, width=8192),
        "h100:256",
        [
            plan(fsdp=256, remat="attention_output"),
            plan(fsdp=256),
            plan(fsdp=256, remat="full"),
            plan(fsdp=256, remat="narrow_dots"),
            plan(fsdp=256, microbatches=2, remat="dots"),
            plan(data=4, fsdp=64, remat="attention_output"),
            plan(fsdp=64, tensor=4, microbatches=2, remat="dots"),
            plan(fsdp=32, tensor=8, microbatches=4, remat="dots"),
            plan(fsdp=256, remat="full:37,dots"),
        ],
    ),
    "few-rows": Task(
        partial(transformer, 2, layers=16, width=4096, tokens=8192),
        "h100:8",
        [
            plan(fsdp=2, tensor=4, remat="dots"),
            plan(fsdp=8),
            plan(fsdp=2, tensor=4),
            plan(data=2, tensor=4, remat="dots"),
            plan(tensor=8, remat="dots"),
            plan(fsdp=2, context=4, remat="dots"),
            plan(context=8, remat="dots"),
            plan(fsdp=2, context=2, tensor=2, remat="dots"),
            plan(data=2, context=2, tensor=2, remat="dots"),
        ],
    ),
    "long-sequence": Task(
        partial(transformer, 4, layers=24, width=4096, tokens=131_072),
        "h100:32",
        [
            plan(fsdp=4, context=8, remat="attention_output"),
            plan(fsdp=32),
            plan(fsdp=4, context=8, remat="full"),
            plan(fsdp=4, context=8, remat="dots"),
            plan(fsdp=4, tensor=8, remat="attention_output"),
            plan(fsdp=4, context=4, tensor=2, remat="narrow_dots"),
            plan(fsdp=2, context=16, microbatches=2, remat="dots"),
            plan(context=32, microbatches=4, remat="dots"),
            plan(fsdp=4, context=4, tensor=2, remat="dots"),
        ],
    ),
    "experts": Task(
        partial(transformer, 512, layers=16, experts=32, tokens=1024),
        "h100:64",
        [
            plan(fsdp=8, expert=8, remat="dots"),
            plan(fsdp=64),
            plan(fsdp=64, remat="dots"),
            plan(fsdp=8, expert=8),
            plan(data=8, expert=8, remat="dots"),
            plan(fsdp=2, expert=32, remat="dots"),
            plan(data=2, expert=32, remat="dots"),
            plan(fsdp=4, expert=16, zero=1, remat="dots"),
        ],
    ),
    "convolutional": Task(
        partial(residual_network, 256),
        "h100:16",
        [
            plan(data=16),
            plan(fsdp=16),
            plan(fsdp=16, zero=1),
            plan(data=2, fsdp=8),
            plan(data=2, fsdp=8, zero=1),
            plan(data=8, tensor=2),
            plan(data=16, microbatches=2),
            plan(data=16, remat="full"),
        ],
    ),
    "slow-network": Task(
        partial(transformer, 256, layers=24, tokens=1024),
        "rtx4090:16",
        [
            plan(stage=2, fsdp=8, zero=1, microbatches=16, remat="dots"),
            plan(fsdp=16),
            plan(fsdp=16, remat="full"),
            plan(data=2, fsdp=8, zero=1, microbatches=8, remat="dots"),
            plan(data=2, fsdp=8, microbatches=2, remat="narrow_dots"),
            plan(stage=2, data=8, microbatches=32, remat="dots"),
            plan(stage=4, data=4, microbatches=32, remat="dots"),
            plan(stage=8, data=2, microbatches=64, remat="dots"),
            plan(fsdp=16, remat="narrow_dots:6,dots"),
        ],
    ),
    "small-model": Task(
        partial(transformer, 256, layers=12, width=1024, tokens=1024, is_stacked=False),
        "h100:64",
        [
            plan(data=64),
            plan(fsdp=64),
            plan(fsdp=64, zero=1),
            plan(data=8, fsdp=8),
            plan(data=8, fsdp=8, zero=1),
            plan(data=8, fsdp=8, remat="dots"),
            plan(data=32, tensor=2),
            plan(data=8, tensor=8),
        ],
    ),
    "lora": Task(
        partial(transformer, 16, layers=32, width=4096, lora_rank=16),
        "a100:4",
        [
            plan(fsdp=4, microbatches=2, remat="dots"),
            plan(fsdp=4),
            plan(fsdp=4, remat="full"),
            plan(fsdp=4, microbatches=4),
            plan(fsdp=4, remat="narrow_dots"),
            plan(data=4, microbatches=4, remat="dots"),
            plan(data=2, fsdp=2, microbatches=2, remat="dots"),
            plan(tensor=4, microbatches=4, remat="dots"),
        ],
    ),
    "diffusion": Task(
        partial(transformer, 2048, IMAGES, loss="diffusion", layers=24),
        "h100:32",
        [
            plan(data=4, fsdp=8, remat="dots"),
            plan(fsdp=32),
            plan(fsdp=32, remat="dots"),
            plan(fsdp=32, remat="full"),
            plan(fsdp=32, zero=1, remat="dots"),
            plan(data=32, remat="dots"),
            plan(data=32),
            plan(data=16, tensor=2, remat="dots"),
        ],
    ),
    "small-batch": Task(
        partial(transformer, 128, layers=32, width=4096, tokens=1024),
        "a100:128",
        [
            plan(data=16, fsdp=8, remat="dots"),
            plan(fsdp=128),
            plan(fsdp=128, remat="dots"),
            plan(fsdp=128, zero=1, remat="dots"),
            plan(fsdp=32, tensor=4, remat="dots"),
            plan(data=16, tensor=8, remat="dots"),
            plan(fsdp=16, tensor=8, zero=1, remat="dots"),
            plan(stage=4, data=4, tensor=8, microbatches=32, remat="dots"),
        ],
    ),
}

HELD_OUT = random.Random(0).sample(sorted(TASKS), 4)
"""A random third. The formulas were written without a look at their compiled plans."""

BEYOND_TRANSFORMERS = {
    "tables": Task(
        partial(recommender, 131_072),
        "h100:16",
        [
            plan(fsdp=16),
            plan(fsdp=16),
            plan(data=2, fsdp=8),
            plan(fsdp=8, tensor=2),
            plan(fsdp=16, microbatches=2),
            plan(fsdp=2, tensor=8),
        ],
    ),
    "shard-map": Task(
        partial(mapped_blocks, 128),
        "h100:16",
        [
            plan(data=2, fsdp=8),
            plan(fsdp=16),
            plan(fsdp=16, zero=1),
            plan(data=16),
            plan(fsdp=16, remat="dots"),
            plan(fsdp=8, tensor=2),
        ],
    ),
    "our-mixtral": Task(
        partial(our_mixtral, 64),
        "h100:32",
        [
            plan(fsdp=4, expert=8, remat="dots"),
            plan(fsdp=32),
            plan(fsdp=32, remat="dots"),
            plan(data=4, expert=8, remat="dots"),
            plan(fsdp=4, expert=8, zero=1, remat="dots"),
            plan(fsdp=16, expert=2, remat="dots"),
        ],
    ),
    "u-net": Task(
        partial(u_net, 4),
        "h100:16",
        [
            plan(data=4, context=4),
            plan(fsdp=16),
            plan(fsdp=4, context=4),
            plan(fsdp=2, context=8),
            plan(data=4, tensor=4),
            plan(data=4, context=2, tensor=2),
        ],
    ),
    "recurrent": Task(
        partial(lstm, 2048),
        "h100:8",
        [
            plan(data=8),
            plan(fsdp=8),
            plan(fsdp=8, zero=1),
            plan(data=4, tensor=2),
            plan(data=8, remat="dots"),
            plan(tensor=8),
        ],
    ),
    "graph": Task(
        partial(graph_network, 256),
        "h100:8",
        [
            plan(data=8, microbatches=4),
            plan(fsdp=8),
            plan(data=8, remat="full"),
            plan(data=8, remat="dots"),
            plan(data=8, microbatches=8),
            plan(data=8, microbatches=2, remat="dots"),
        ],
    ),
}
TASKS |= BEYOND_TRANSFORMERS
HELD_OUT += random.Random(0).sample(sorted(BEYOND_TRANSFORMERS), 2)
