"""Compares a Llama from `transformers`, converted by `research.from_torch`, with two peers.

    python scripts/benchmarks/torch_decoder.py [--quick]

large: Llama 3 8B on the device `meta`. It measures the CPU time of the conversion, and compiles a
step for 8 H100s that need not exist, beside our own transformer. It needs the extra `gpu-compiler`.
small: the time of a small Llama's step on this CPU, beside the same module in eager PyTorch.
Both need the extra `torch`.
"""

import os
import time
from pathlib import Path

import jax
import numpy as np
import optax
import torch
import transformers
from beside_plain_jax import FASTER_COMPILATION, TIME, figures_of
from flax import nnx
from harness import results, workers

import research

CONFIG = Path(__file__).parents[2] / "configs" / "llama3_8b.py"
LARGE_BATCH = (8, 8192)
SMALL_BATCH = (8, 256)


def train_step(model: nnx.Module, optimizer: nnx.Optimizer, tokens: jax.Array) -> jax.Array:
    """Updates the model with its own loss."""

    def loss(model: nnx.Module) -> jax.Array:
        return model(input_ids=tokens, labels=tokens).loss

    value, gradients = research.value_and_grad(loss)(model)
    optimizer.update(model, gradients)
    return value


def large(layers: int) -> dict[str, object]:
    """Returns the cost of both steps on 8 H100s, and the CPU seconds of the conversion."""
    changes = {"mesh.fsdp": 8, "data.batch": LARGE_BATCH[0]}
    changes |= {"model.layers": layers, "model.unroll": layers}
    experiment = research.Experiment.load(CONFIG).replace(changes)
    ours = experiment.model
    config = transformers.LlamaConfig(
        vocab_size=ours.vocabulary_size,
        hidden_size=ours.width,
        intermediate_size=ours.hidden,
        num_hidden_layers=layers,
        num_attention_heads=ours.heads,
        num_key_value_heads=ours.key_value_heads,
        use_cache=False,
    )
    with torch.device("meta"):
        module = transformers.LlamaForCausalLM(config)
    tokens = jax.ShapeDtypeStruct(LARGE_BATCH, np.int32)
    began = time.process_time()
    model = research.from_torch(module, input_ids=tokens, labels=tokens, check=False)
    seconds = time.process_time() - began
    print(results.goal("CPU time of the conversion", seconds, 30, " s"), flush=True)

    adamw = optax.chain(optax.clip_by_global_norm(1), optax.adamw(3e-4))
    optimizer = nnx.eval_shape(lambda model: nnx.Optimizer(model, adamw, wrt=nnx.Param), model)
    plan = {"mesh": {"fsdp": 8}, "microbatches": 1, "dtype": ours.dtype, "remat": ours.remat}
    step = research.jit(train_step, donate_argnums=(0, 1), **plan)
    inspections = {
        "converted": research.inspect(step, model, optimizer, tokens, topology="h100:8"),
        "our own": research.inspect(experiment, topology="h100:8"),
    }
    sides = {side: figures_of(x, *LARGE_BATCH, prints=False) for side, x in inspections.items()}
    ratios = {unit: value / sides["our own"][unit] for unit, value in sides["converted"].items()}
    sides["ratio"] = ratios
    rows = [[side, *(f"{x:.2f}" for x in row.values())] for side, row in sides.items()]
    results.table(["Llama", *ratios], rows)
    for unit in (TIME, "memory GB"):
        print(results.goal(f"ratio of {unit}", ratios[unit], 1.1, " ×"))
    return sides | {"cpu seconds of the conversion": seconds}


def small(rounds: int) -> dict[str, object]:
    """Returns the times of a step with AdamW on both sides, which take turns."""
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=4096,
        hidden_size=256,
        intermediate_size=768,
        num_hidden_layers=4,
        num_attention_heads=4,
        use_cache=False,
    )
    module = transformers.LlamaForCausalLM(config)
    tokens = torch.randint(config.vocab_size, SMALL_BATCH)
    model = research.from_torch(module, input_ids=tokens, labels=tokens)
    optimizer = nnx.Optimizer(model, optax.adamw(1e-3, weight_decay=0.01), wrt=nnx.Param)
    step = research.jit(train_step, donate_argnums=(0, 1))
    torch_optimizer = torch.optim.AdamW(module.parameters(), 1e-3, weight_decay=0.01, fused=True)

    def converted() -> float:
        return float(step(model, optimizer, tokens.numpy()))

    def eager() -> float:
        torch_optimizer.zero_grad()
        loss = module(input_ids=tokens, labels=tokens).loss
        loss.backward()
        torch_optimizer.step()
        return loss.item()

    for _ in range(3):  # these steps compile, and show that both sides do the same work
        np.testing.assert_allclose(converted(), eager(), rtol=1e-3)
    contestants = {
        "converted": lambda: workers.timed(converted, 5),
        "eager PyTorch": lambda: workers.timed(eager, 5),
    }
    timings = workers.interleave(contestants, rounds)
    ratio = results.paired_ratio(timings["converted"].wall, timings["eager PyTorch"].wall)
    print(f"time of a small step, converted ÷ eager PyTorch: {ratio['median']:.2f}")
    return {name: results.summary(x) for name, x in timings.items()} | {"ratio": ratio}


def main() -> None:
    """Measures, and writes the result."""
    parser = results.parser(__doc__)
    options = parser.parse_args()
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    result = {"benchmark": "torch_decoder", "provenance": results.provenance()}
    result["small"] = small(rounds=1 if options.quick else 8)
    result["large"] = large(layers=2 if options.quick else 32)
    results.write("torch_decoder", result, options)


if __name__ == "__main__":
    main()
