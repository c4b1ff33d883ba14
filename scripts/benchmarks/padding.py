"""Measures a gradient on padded batches, beside plain JAX and PyTorch.

    python scripts/benchmarks/padding.py [--losses causal pooled] [--estimate] [--quick]

The examples are speeches of tiny Shakespeare, in rows of 384 characters:

    causal    predicts each next character
    pooled    predicts the first character from the mean of a speech
    dpo       prefers the true reply to a speech over another one, beside a reference model
    grpo      weights 8 replies to a prompt that fills three quarters of a row
    lora      is `causal` for a Qwen3 from `transformers` and `peft`, with padding on the left

`pooled` and `lora` were set aside, so no pass is tuned to them. All sides have the same weights and
batches, so their losses must agree. PyTorch runs twice: padded to the longest row, and by hand in
sorted microbatches that are each cut to their longest row. Each time is the mean CPU time of the
process for a step. PyTorch is left out if it is not installed. `--estimate` times nothing. It
compiles a wider transformer in bfloat16 for an absent H200, and needs the extra gpu-compiler.

Goals: at most the share of distinct real tokens plus 0.08 of plain JAX's time, and the speed of
PyTorch by hand, or twice that for `grpo`. The first step takes at most 1.5 × plain JAX's time.
"""

import argparse
import math
import time
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from types import ModuleType
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research
from research.base import Tree
from research.data.texts.text import read_corpus
from research.parallel.gradients.padding_probe import STEPS_OF_CAPACITY
from research.parallel.jaxprs.surroundings import Capacities, Capacity, Outermost, Padding
from research.parallel.library.whole_steps import mesh_step

ROWS, WIDTH, HEADS, WORDS = 32, 256, 4, 128
LOSSES = "causal", "pooled", "dpo", "grpo", "lora"
ROWS_BY_HAND = 4
ANSWERS = 8
BETA = 0.01


class Batch(NamedTuple):
    """Tokens whose padding is 0, and whether a loss counts each of them."""

    tokens: np.ndarray
    is_target: np.ndarray


Step = Callable[[Batch], float]
"""Computes the gradient, and returns the loss."""


def batches_of(name: str, count: int, length: int) -> list[Batch]:
    """Returns batches of random speeches for a loss."""
    paragraphs = read_corpus("tiny_shakespeare").split("\n\n")
    speeches = [each.partition(":\n")[2].encode()[:length] for each in paragraphs]
    speeches = [speech for speech in speeches if len(speech) > 1]
    random = np.random.default_rng(0)

    def batch(numbers: np.ndarray) -> Batch:
        prompts = [b""] * ROWS
        if name == "dpo":  # the first half has the true replies
            prompts = 2 * [speeches[n - 1][: length // 2] for n in numbers[: ROWS // 2]]
        if name == "grpo":
            scenes = [b" ".join(speeches[n - 50 : n]) for n in numbers[::ANSWERS] + 50]
            prompts = [scene[: 3 * length // 4] for scene in scenes for _ in range(ANSWERS)]
        pad = bytes.rjust if name == "lora" else bytes.ljust
        texts = (prompt + speeches[n] for prompt, n in zip(prompts, numbers, strict=True))
        tokens = np.array([[*pad(text[:length], length, b"\0")] for text in texts], np.int32)
        # No real token predicts the first one.
        first = np.array([[max(len(prompt), 1)] for prompt in prompts])
        return Batch(tokens, (tokens != 0) & ((tokens != 0).cumsum(1) > first))

    numbers = random.choice(len(speeches), count * ROWS, replace=False)
    return [*map(batch, numbers.reshape(count, ROWS))]


def distinct_share(batch: Batch) -> float:
    """Returns the share of the positions that have a real token after a new prefix."""
    rows = [bytes(row[row != 0].tolist()) for row in batch.tokens]
    prefixes = {row[:end] for row in rows for end in range(1, len(row) + 1)}
    return len(prefixes) / batch.tokens.size


def new_weights(layers: int, length: int, width: int = WIDTH) -> Tree:
    """Returns the weights of the small transformer."""
    random = np.random.default_rng(0)

    def matrix(*shape: int) -> np.ndarray:
        return 0.04 * random.standard_normal(shape, np.float32)

    shapes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}
    blocks = [
        {name: matrix(rows * width, columns * width) for name, (rows, columns) in shapes.items()}
        for _ in range(layers)
    ]
    return {"table": matrix(WORDS, width), "positions": matrix(length, width), "blocks": blocks}


def sums_in_jax(name: str, weights: Tree, batch: Batch) -> jax.Array:
    """Returns the summed loss of each row in the small transformer."""
    tokens = batch.tokens
    mask = tokens != 0
    hiding = {"mask": mask[:, None, None]} if name == "pooled" else {"is_causal": True}
    x = weights["table"][tokens] + weights["positions"]
    for block in weights["blocks"]:
        qkv = (jax.nn.standardize(x) @ block["qkv"]).reshape(*tokens.shape, -1, WIDTH // HEADS)
        attended = jax.nn.dot_product_attention(*jnp.split(qkv, 3, axis=2), **hiding)
        x += attended.reshape(x.shape) @ block["out"]
        x += jax.nn.gelu(jax.nn.standardize(x) @ block["up"]) @ block["down"]
    if name == "pooled":
        pooled = (x * mask[..., None]).sum(1) / mask.sum(1, keepdims=True)
        logits = pooled @ weights["table"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 0])
    logits = x @ weights["table"].T
    losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], tokens[:, 1:])
    return (losses * batch.is_target[:, 1:]).sum(1)


def loss_of(name: str, sums: Tree, counts: Tree, of_reference: Tree, softplus: Tree) -> Tree:
    """Returns a loss from each row's summed loss and number of targets, in JAX or PyTorch."""
    if name == "pooled":
        return sums.mean()
    if name == "dpo":
        ratios = sums - of_reference
        return softplus(BETA * (ratios[: ROWS // 2] - ratios[ROWS // 2 :])).mean()
    if name == "grpo":  # the reward is the length
        rewards = counts.reshape(-1, ANSWERS) / 100
        advantages = rewards - rewards.mean(1)[:, None]
        return (advantages.reshape(-1) * sums).sum() / counts.sum()
    return sums.sum() / counts.sum()


def reference_of(weights: Tree) -> Tree:
    """Returns the weights of DPO's reference model."""
    return jax.tree.map(lambda weight: 0.9 * weight, weights)


def step_of(library: ModuleType, name: str, loss: Callable[..., jax.Array]) -> Callable[..., Tree]:
    """Returns the function that a `library` compiles."""

    def step(weights: Tree, reference: Tree, batch: Batch) -> Tree:
        of_reference = reference and sums_in_jax(name, reference, batch)
        return library.value_and_grad(loss)(weights, batch, of_reference)

    return step


def in_jax(library: ModuleType, name: str, loss: Callable[..., jax.Array], weights: Tree) -> Step:
    """Returns a step by the `jit` and the gradient of a `library`."""
    weights = jax.tree.map(jnp.asarray, weights)
    reference = reference_of(weights) if name == "dpo" else None
    options = {"mesh": {"data": 1}} if library is research else {}
    jitted = library.jit(step_of(library, name, loss), **options)
    return lambda batch: float(jax.block_until_ready(jitted(weights, reference, batch))[0])


def loss_in_jax(name: str, weights: Tree, batch: Batch, of_reference: Tree) -> jax.Array:
    """Returns one of the first four losses."""
    sums = sums_in_jax(name, weights, batch)
    return loss_of(name, sums, batch.is_target.sum(1), of_reference, jax.nn.softplus)


Sums = Callable[[Tree, Tree], Tree]
"""Returns the summed loss of each row in PyTorch, given the fields of a `Batch`."""


def network_in_torch(name: str, start: Tree) -> Sums:
    """Returns the small transformer."""
    import torch
    from torch.nn import functional

    weights = jax.tree.map(partial(torch.tensor, requires_grad=True), start)
    normalized = partial(functional.layer_norm, normalized_shape=[WIDTH])

    def sums_of(tokens: Tree, is_target: Tree) -> Tree:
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
        return summed_in_torch(x @ weights["table"].T, tokens, is_target)

    return sums_of


def summed_in_torch(logits: Tree, tokens: Tree, is_target: Tree) -> Tree:
    """Returns each row's sum of the losses of a next token."""
    from torch.nn import functional

    losses = functional.cross_entropy(logits[:, :-1].mT, tokens[:, 1:], reduction="none")
    return (losses * is_target[:, 1:]).sum(1)


def in_torch(name: str, model: Sums, reference: Sums | None, rows: int) -> Step:
    """Returns a step that sorts its examples, and cuts so many `rows` to their longest."""
    import torch

    torch.set_num_threads(1)  # idle threads spin, which would count as its time

    def step(batch: Batch) -> float:
        tokens = torch.from_numpy(batch.tokens).long()
        is_target = torch.from_numpy(batch.is_target)
        order = (tokens != 0).sum(1).argsort()

        def sums_of(network: Sums) -> Tree:
            sums = []
            for part in order.split(rows):
                is_used = tokens[part].any(0)
                sums.append(network(tokens[part][:, is_used], is_target[part][:, is_used]))
            return torch.cat(sums)[order.argsort()]

        with torch.no_grad():
            of_reference = reference and sums_of(reference)
        softplus = torch.nn.functional.softplus
        loss = loss_of(name, sums_of(model), is_target.sum(1), of_reference, softplus)
        loss.backward()
        return loss.item()

    return step


def qwen(layers: int, example: Batch) -> tuple[Callable[..., jax.Array], Tree, Sums]:
    """Returns the loss of a converted model with LoRA, its adapter, and the original."""
    import peft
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
    adapter = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False)
    module = peft.get_peft_model(transformers.Qwen3ForCausalLM(config), adapter).train()

    def inputs_of(batch: Batch) -> dict[str, Tree]:
        return {
            "input_ids": batch.tokens,
            "attention_mask": jnp.int32(batch.tokens != 0),
            "labels": jnp.where(batch.is_target, batch.tokens, -100),
        }

    model = research.from_torch(module, **jax.device_get(inputs_of(example)))
    graph, weights, rest = nnx.split(model, nnx.Param, ...)

    def loss(weights: Tree, batch: Batch, _: None) -> jax.Array:
        return nnx.merge(graph, weights, rest, copy=True)(**inputs_of(batch)).loss

    def sums_of(tokens: Tree, is_target: Tree) -> Tree:
        logits = module(input_ids=tokens, attention_mask=tokens != 0).logits
        return summed_in_torch(logits, tokens, is_target)

    return loss, weights, sums_of


def seconds_of(step: Step, batches: list[Batch]) -> tuple[float, list[float]]:
    """Returns the mean time of a step, and the losses."""
    began = time.process_time()
    losses = [*map(step, batches)]
    return (time.process_time() - began) / len(batches), losses


def compare(name: str, layers: int, length: int, rounds: int, with_torch: bool) -> None:
    """Prints the time of each side for one loss."""
    padded = batches_of(name, 1 + rounds, length)
    if name == "lora":
        loss, weights, model = qwen(layers, padded[0])
    else:
        loss = partial(loss_in_jax, name)
        weights = new_weights(layers, length)
        model = network_in_torch(name, weights) if with_torch else None
    steps = {
        "Reigen": in_jax(research, name, loss, weights),
        "plain JAX": in_jax(jax, name, loss, weights),
    }
    if with_torch:
        reference = network_in_torch(name, reference_of(weights)) if name == "dpo" else None
        steps["PyTorch"] = in_torch(name, model, reference, ROWS)
        steps["PyTorch by hand"] = in_torch(name, model, reference, ROWS_BY_HAND)
    print(f"{name}: {np.mean([*map(distinct_share, padded[1:])]):.0%} distinct real tokens")

    def measure(side: str, step: Step, batches: list[Batch]) -> list[float]:
        first, _ = seconds_of(step, batches[:1])
        if side == "Reigen":
            seconds_of(step, batches[1:])  # a batch may need another capacity, which is compiled
        seconds, losses = seconds_of(step, batches[1:])
        print(f"{name}, {side}: {1e3 * seconds:.0f} ms, first step {first:.1f} s", flush=True)
        return losses

    losses = [measure(side, step, padded) for side, step in steps.items()]
    np.testing.assert_allclose(losses, [losses[0]] * len(losses), rtol=1e-4)
    if name == "causal":
        filled = [np.where(batch.tokens, batch.tokens, ord(" ")) for batch in padded]
        full = [Batch(tokens, tokens != 0) for tokens in filled]
        measure("full batches after padded ones", steps["Reigen"], full)
        measure("only full batches", in_jax(research, name, loss, weights), full)


def estimate(name: str, length: int) -> None:
    """Prints the estimated time of a step on an H200, with its lists and without them."""
    [batch] = batches_of(name, 1, length)
    weights = new_weights(4, length, width=2048)
    reference = weights if name == "dpo" else None

    # Absent devices cannot probe a batch, so this states the result of a probe.
    shares = distinct_share(batch), batch.is_target.mean()
    tokens, targets = (math.ceil(x * STEPS_OF_CAPACITY) / STEPS_OF_CAPACITY for x in shares)
    capacity = Capacity(tokens, targets, shares_prefixes=name in ("dpo", "grpo"), has_windows=False)
    print(f"{name}: {distinct_share(batch):.0%} distinct real tokens")
    for side, padding in ("lists", Capacities(capacity, capacity)), ("rows", Padding.COMPUTED):
        step = step_of(research, name, partial(loss_in_jax, name))
        jitted = research.jit(step, mesh={"data": 1}, dtype="bfloat16")
        outermost = Outermost(is_guarded=True, padding=padding)
        with mock.patch.object(mesh_step, "Outermost", return_value=outermost):
            found = research.inspect(jitted, weights, reference, batch, topology="h200:1")
        print(f"{name}, {side}: {1e3 * found.time.total:.1f} ms, {found.memory.total / 1e9:.1f} GB")


def main() -> None:
    """Measures the chosen losses."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a short test")
    parser.add_argument("--losses", nargs="+", choices=LOSSES, default=LOSSES)
    parser.add_argument("--length", type=int, default=384, help="positions of an example (384)")
    parser.add_argument("--rounds", type=int, default=3, help="number of steps (3)")
    parser.add_argument("--estimate", action="store_true", help="estimate steps on an H200")
    options = parser.parse_args()
    jax.config.update("jax_enable_compilation_cache", False)
    if options.estimate:
        for name in (name for name in options.losses if name != "lora"):
            estimate(name, options.length)
        return
    if options.quick:
        compare("causal", layers=1, length=256, rounds=1, with_torch=False)
        return
    with_torch = find_spec("torch") is not None
    for name in options.losses:
        if with_torch or name != "lora":
            compare(name, 2, options.length, options.rounds, with_torch)


if __name__ == "__main__":
    main()
