"""Measures a gradient on padded batches, beside plain JAX and PyTorch.

    python scripts/benchmarks/padding.py [--losses causal pooled] [--length 384] [--gpus] [--quick]

The examples are speeches of tiny Shakespeare, cut or padded to 384 characters. Three losses use a
small transformer, and the fourth a Qwen3 from `transformers` whose padding is on the left. All
sides have the same weights and batches, so their losses must agree. PyTorch runs twice: padded to
the longest row, and by hand in sorted microbatches that are each cut to their longest row.
Each time is the mean CPU time of the process for a step. PyTorch is left out if it is not
installed. `--gpus` compiles a larger decoder for absent H100s, and needs the extra gpu-compiler.

Goals: at most the share of real tokens plus 0.15 of plain JAX's time, half of PyTorch's, and half
of the estimate for a step that is sharded by hand.
"""

import argparse
import math
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from types import ModuleType
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from beside_plain_jax import FASTER_COMPILATION
from flax import nnx
from harness.by_hand import steps as by_hand_steps
from harness.by_hand.models import Network, Problem, problem_of
from harness.by_hand.workloads import Workload

import research
from research.base import Tree
from research.cost import inspect_program
from research.data.texts.text import read_corpus
from research.parallel.compiling import step_time
from research.parallel.compiling.hlo import Instruction, branches_of
from research.parallel.compiling.step_time import StepTime
from research.parallel.gradients.padding_probe import STEPS_OF_CAPACITY
from research.parallel.jaxprs.surroundings import Capacities, Capacity, Outermost
from research.parallel.library.whole_steps import mesh_step

ROWS, WIDTH, HEADS, WORDS = 32, 256, 4, 128
LOSSES = "causal", "pooled", "pairs", "transformers"
ROWS_BY_HAND = 4

Step = Callable[[np.ndarray], float]
"""Computes the gradient for tokens whose padding is 0, and returns the loss."""


def batches_of(count: int, length: int, pads_left: bool) -> np.ndarray:
    """Returns random speeches, [count, ROWS, length]."""
    paragraphs = read_corpus("tiny_shakespeare").split("\n\n")
    speeches = [each.partition(":\n")[2].encode()[:length] for each in paragraphs]
    speeches = [speech for speech in speeches if len(speech) > 1]
    pad = bytes.rjust if pads_left else bytes.ljust
    numbers = np.random.default_rng(0).choice(len(speeches), count * ROWS, replace=False)
    rows = [[*pad(speeches[number], length, b"\0")] for number in numbers]
    return np.array(rows, np.int32).reshape(count, ROWS, length)


def new_weights(layers: int, length: int) -> Tree:
    """Returns the weights of the small transformer."""
    random = np.random.default_rng(0)

    def matrix(*shape: int) -> np.ndarray:
        return 0.04 * random.standard_normal(shape, np.float32)

    shapes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}
    blocks = [
        {name: matrix(rows * WIDTH, columns * WIDTH) for name, (rows, columns) in shapes.items()}
        for _ in range(layers)
    ]
    return {"table": matrix(WORDS, WIDTH), "positions": matrix(length, WIDTH), "blocks": blocks}


def loss_in_jax(name: str, weights: Tree, tokens: jax.Array) -> jax.Array:
    """Returns one of the first three losses."""
    mask = tokens != 0
    hiding = {"mask": mask[:, None, None]} if name == "pooled" else {"is_causal": True}
    x = weights["table"][tokens] + weights["positions"]
    for block in weights["blocks"]:
        qkv = (jax.nn.standardize(x) @ block["qkv"]).reshape(*tokens.shape, 3 * HEADS, -1)
        attended = jax.nn.dot_product_attention(*jnp.split(qkv, 3, axis=2), **hiding)
        x += attended.reshape(x.shape) @ block["out"]
        x += jax.nn.gelu(jax.nn.standardize(x) @ block["up"]) @ block["down"]
    if name == "pooled":  # it predicts the first character
        pooled = (x * mask[..., None]).sum(1) / mask.sum(1, keepdims=True)
        logits = pooled @ weights["table"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 0]).mean()
    logits = x @ weights["table"].T
    losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], tokens[:, 1:])
    sums = (losses * mask[:, 1:]).sum(1)
    if name == "causal":
        return sums.sum() / mask[:, 1:].sum()
    chosen, rejected = jnp.split(sums, 2)
    return -jax.nn.log_sigmoid(0.01 * (rejected - chosen)).mean()


def in_jax(library: ModuleType, loss: Callable[..., jax.Array], weights: Tree) -> Step:
    """Returns a step by the `jit` and the gradient of a `library`."""
    options = {"mesh": {"data": 1}} if library is research else {}
    gradient = library.jit(lambda *both: library.value_and_grad(loss)(*both), **options)
    weights = jax.tree.map(jnp.asarray, weights)
    return lambda tokens: float(jax.block_until_ready(gradient(weights, tokens))[0])


def network_in_torch(name: str, start: Tree) -> Callable[[Tree], Tree]:
    """Returns the function from tokens to the summed loss of each row."""
    import torch
    from torch.nn import functional

    weights = jax.tree.map(partial(torch.tensor, requires_grad=True), start)
    normalized = partial(functional.layer_norm, normalized_shape=[WIDTH])

    def sums_of(tokens: Tree) -> Tree:
        mask = tokens != 0
        hiding = {"attn_mask": mask[:, None, None]} if name == "pooled" else {"is_causal": True}
        x = weights["table"][tokens] + weights["positions"][: tokens.shape[1]]
        for block in weights["blocks"]:
            qkv = (normalized(x) @ block["qkv"]).unflatten(2, (3 * HEADS, -1)).transpose(1, 2)
            attended = functional.scaled_dot_product_attention(*qkv.chunk(3, 1), **hiding)
            x = x + attended.transpose(1, 2).flatten(2) @ block["out"]
            x = x + functional.gelu(normalized(x) @ block["up"], approximate="tanh") @ block["down"]
        if name == "pooled":
            logits = (x * mask[..., None]).sum(1) / mask.sum(1, keepdim=True) @ weights["table"].T
            return functional.cross_entropy(logits, tokens[:, 0], reduction="none")
        return summed_in_torch(x @ weights["table"].T, tokens)

    return sums_of


def summed_in_torch(logits: Tree, tokens: Tree) -> Tree:
    """Returns each row's sum of the losses of a next token."""
    from torch.nn import functional

    losses = functional.cross_entropy(logits[:, :-1].mT, tokens[:, 1:], reduction="none")
    return (losses * (tokens[:, 1:] != 0) * (tokens[:, :-1] != 0)).sum(1)


def in_torch(name: str, sums_of: Callable[[Tree], Tree], rows: int) -> Step:
    """Returns a step that sorts its examples, and cuts so many `rows` to their longest."""
    import torch

    torch.set_num_threads(1)  # idle threads spin, which would count as its time

    def step(array: np.ndarray) -> float:
        tokens = torch.from_numpy(array).long()
        lengths = (tokens != 0).sum(1)
        order = lengths.argsort()
        parts = [part[:, part.any(0)] for part in tokens[order].split(rows)]
        sums = torch.cat([*map(sums_of, parts)])[order.argsort()]
        loss = sums.mean() if name == "pooled" else sums.sum() / (lengths - 1).sum()
        if name == "pairs":
            chosen, rejected = sums.chunk(2)
            loss = -torch.nn.functional.logsigmoid(0.01 * (rejected - chosen)).mean()
        loss.backward()
        return loss.item()

    return step


def qwen(layers: int, example: np.ndarray) -> tuple[Callable[..., jax.Array], Tree, Tree]:
    """Returns the loss of a converted model, its weights, and the original's sums of losses."""
    import torch
    import transformers

    torch.manual_seed(0)
    config = transformers.Qwen3Config(
        vocab_size=WORDS,
        hidden_size=WIDTH,
        intermediate_size=3 * WIDTH,
        num_hidden_layers=layers,
        num_attention_heads=HEADS,
        num_key_value_heads=HEADS // 2,
        head_dim=WIDTH // HEADS,
        use_cache=False,
    )
    module = transformers.Qwen3ForCausalLM(config).train()

    def inputs_of(tokens: Tree) -> dict[str, Tree]:
        mask = tokens != 0
        # No real token predicts the first one.
        labels = jnp.where(mask & (mask.cumsum(1) > 1), tokens, -100)
        return {"input_ids": tokens, "attention_mask": mask.astype(jnp.int32), "labels": labels}

    model = research.from_torch(module, **jax.device_get(inputs_of(example)))
    graph, weights, rest = nnx.split(model, nnx.Param, ...)

    def loss(weights: Tree, tokens: jax.Array) -> jax.Array:
        return nnx.merge(graph, weights, rest, copy=True)(**inputs_of(tokens)).loss

    def sums_of(tokens: Tree) -> Tree:
        return summed_in_torch(module(tokens, attention_mask=tokens != 0).logits, tokens)

    return loss, weights, sums_of


def seconds_of(step: Step, batches: np.ndarray) -> tuple[float, list[float]]:
    """Returns the mean time of a step, and the losses."""
    began = time.process_time()
    losses = [*map(step, batches)]
    return (time.process_time() - began) / len(batches), losses


def compare(name: str, layers: int, length: int, rounds: int, with_torch: bool) -> None:
    """Prints the time of each side for one loss."""
    padded = batches_of(1 + rounds, length, pads_left=name == "transformers")
    full = np.where(padded, padded, ord(" "))
    if name == "transformers":
        loss, weights, sums_of = qwen(layers, padded[0])
    else:
        loss, weights = partial(loss_in_jax, name), new_weights(layers, length)
        sums_of = network_in_torch(name, weights) if with_torch else None
    steps = {"Reigen": in_jax(research, loss, weights), "plain JAX": in_jax(jax, loss, weights)}
    if with_torch:
        steps["PyTorch"] = in_torch(name, sums_of, ROWS)
        steps["PyTorch by hand"] = in_torch(name, sums_of, ROWS_BY_HAND)
    print(f"{name}: {np.mean(padded[1:] != 0):.0%} real tokens")

    def measure(side: str, step: Step, batches: np.ndarray) -> list[float]:
        first, _ = seconds_of(step, batches[:1])
        if side == "Reigen":
            seconds_of(step, batches[1:])  # a batch may need another capacity, which is compiled
        seconds, losses = seconds_of(step, batches[1:])
        print(f"{name}, {side}: {1e3 * seconds:.0f} ms, first step {first:.1f} s", flush=True)
        return losses

    losses = [measure(side, step, padded) for side, step in steps.items()]
    np.testing.assert_allclose(losses, [losses[0]] * len(losses), rtol=1e-4)
    if name == "causal":
        measure("full batches after padded ones", steps["Reigen"], full)
        measure("only full batches", in_jax(research, loss, weights), full)


# On absent GPUs -----------------------------------------------------------------------------------


def masked_problem(workload: Workload, by_hand: bool) -> Problem:
    """Returns a decoder whose loss ignores the token 0."""
    network = Network(workload, by_hand)

    def loss(weights: Tree, tokens: jax.Array, frozen: None, key: jax.Array) -> Tree:
        logits, _ = network.logits(weights, tokens)
        targets = jnp.roll(tokens, -1, axis=1).at[:, -1].set(0)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
        return jnp.mean(losses, where=targets != 0), ()

    weights = problem_of(replace(workload, build=None), by_hand).weights
    return Problem(loss, weights, jax.ShapeDtypeStruct((workload.batch, workload.tokens), "int32"))


def estimate_on_gpus() -> None:
    """Prints the estimated time of a step on 8 H100s, beside the same step sharded by hand."""
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    workload = Workload(fsdp=8, layers=16, tokens=512, rows=128, build=masked_problem)
    real = (batches_of(workload.batch // ROWS, workload.tokens, pads_left=False) != 0).sum(2)
    by_hand = by_hand_steps.by_hand(workload)

    # Absent devices cannot probe a batch, so this states the result of a probe.
    fullest = real.reshape(workload.fsdp, -1).mean(1).max() / workload.tokens
    share = math.ceil(fullest * STEPS_OF_CAPACITY) / STEPS_OF_CAPACITY
    capacity = Capacity(share, share, shares_prefixes=False, has_windows=False)
    on_lists = Outermost(is_guarded=True, padding=Capacities(capacity))
    with mock.patch.object(mesh_step, "Outermost", lambda **_: on_lists):
        compiled = []
        with mock.patch.object(inspect_program, "step_time", partial(_keep, compiled)):
            ours = by_hand_steps.by_reigen(workload)
    # The estimate of a program takes its slowest branch, which repeats the batch without lists.
    with mock.patch.object(step_time, "branches_of", partial(_only_branch, 0)):
        seconds = compiled[0]().total
    print(f"H100s: {real.mean() / workload.tokens:.0%} real tokens")
    print(f"H100s, by hand: {1e3 * by_hand.time.total:.0f} ms, {by_hand.memory.total / 1e9:.1f} GB")
    print(f"H100s, Reigen: {1e3 * seconds:.0f} ms, {ours.memory.total / 1e9:.1f} GB")


def _keep(calls: list[Callable[[], StepTime]], *arguments: Tree, **named: Tree) -> StepTime:
    calls.append(partial(step_time.step_time, *arguments, **named))
    return calls[-1]()


def _only_branch(number: int, conditional: Instruction) -> list[str]:
    return [branches_of(conditional)[number]]


def main() -> None:
    """Measures the chosen losses."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--losses", nargs="+", choices=LOSSES, default=LOSSES)
    parser.add_argument("--length", type=int, default=384, help="positions of an example (384)")
    parser.add_argument("--rounds", type=int, default=3, help="number of steps (3)")
    parser.add_argument("--gpus", action="store_true", help="estimate a step on 8 H100s instead")
    options = parser.parse_args()
    jax.config.update("jax_enable_compilation_cache", False)
    if options.gpus:
        estimate_on_gpus()
        return
    if options.quick:
        compare("causal", layers=1, length=256, rounds=1, with_torch=False)
        return
    with_torch = find_spec("torch") is not None
    for name in options.losses:
        if with_torch or name != "transformers":
            compare(name, 2, options.length, options.rounds, with_torch)


if __name__ == "__main__":
    main()
