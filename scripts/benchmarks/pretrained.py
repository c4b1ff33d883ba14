"""LoRA on a pretrained language model, beside `transformers` with `peft`.

    python scripts/benchmarks/pretrained.py [--model NAME] [--sides reigen peft]

Each side runs in its own process, and computes in float32. Loading is the time from the model's
name to a model with adapters, with cached files and without imports. Memory is the peak of the
process after the steps. The times of a step and of a generated token are the shortest of 2.
"""

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

BATCH, CONTEXT, RANK, TOKENS = 1, 128, 8, 32
PROMPT = list(range(100, 116))


def seconds(action: Callable[[], object]) -> float:
    """Returns the shortest time of two calls after a first one."""
    times = []
    for _ in range(3):
        start = time.perf_counter()
        action()
        times.append(time.perf_counter() - start)
    return min(times[1:])


def peak() -> float:
    """Returns the largest memory of this process so far (GB), on Linux."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9


def reigen(name: str) -> dict[str, float]:
    """Returns the measurements of this package."""
    import jax
    import numpy as np

    from research.experiment import Experiment, HuggingFace, LoRA, TextConfig
    from research.models.generation import Sampling, generate
    from research.runs.prepare import prepare

    with tempfile.TemporaryDirectory() as folder:
        (text := Path(folder, "text.txt")).write_text("the cat sat on the mat.\n" * 400)
        data = TextConfig(str(text), context=CONTEXT, batch=BATCH)
        start = time.perf_counter()
        setup = prepare(Experiment(model=HuggingFace(name), data=data, adapter=LoRA(rank=RANK)))
    functions = setup.training.functions
    with jax.set_mesh(setup.mesh):
        jax.block_until_ready(functions.single.frozen.values)
        result = {"load (s)": time.perf_counter() - start}
        states, batch = [functions.init()], setup.data.train.rows(np.arange(BATCH))

        def step() -> None:
            states.append(jax.block_until_ready(functions.step(states.pop(), batch)[0]))

        result |= {"step (s)": seconds(step), "memory (GB)": peak()}
        arguments = [np.array(PROMPT)], TOKENS, setup.experiment.model.max_context
        options = {"sampling": Sampling(0), "jit": functions.jit, "programs": {}}

        def write() -> None:
            list(generate(functions.model, states[0], *arguments, jax.random.key(0), **options))

        return result | {"token (s)": seconds(write) / TOKENS}


def peft(name: str) -> dict[str, float]:
    """Returns the measurements of `transformers` with `peft`."""
    import torch
    from huggingface_hub import snapshot_download
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    folder = snapshot_download(name, allow_patterns=["*.json", "*.txt", "model*.safetensors"])
    start = time.perf_counter()
    AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=RANK, lora_alpha=16, target_modules="all-linear"))
    result = {"load (s)": time.perf_counter() - start}
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad])
    tokens = torch.randint(1000, (BATCH, CONTEXT))

    def step() -> None:
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    def write() -> None:
        lengths = {"min_new_tokens": TOKENS, "max_new_tokens": TOKENS}
        model.generate(torch.tensor([PROMPT]), do_sample=False, **lengths)

    result |= {"step (s)": seconds(step), "memory (GB)": peak()}
    model.eval()
    return result | {"token (s)": seconds(write) / TOKENS}


SIDES = {"reigen": reigen, "peft": peft}


def main() -> None:
    """Prints the measurements of both sides, and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--quick", action="store_true", help="use distilgpt2")
    parser.add_argument("--child", choices=SIDES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.quick:
        options.model = "distilbert/distilgpt2"
    if options.child:
        print(json.dumps(SIDES[options.child](options.model)))
        return
    print(f"{options.model}, {BATCH} × {CONTEXT} tokens per step, rank {RANK}", flush=True)
    results = []
    for side in options.sides:
        command = [sys.executable, __file__, "--model", options.model, "--child", side]
        results.append(json.loads(subprocess.check_output(command).splitlines()[-1]))
    print(f"{'':12}", *(f"{side:>8}" for side in [*options.sides, "ratio"]))
    for name in results[0]:
        values = [result[name] for result in results]
        print(f"{name:12}", *(f"{value:8.3f}" for value in [*values, values[0] / values[-1]]))


if __name__ == "__main__":
    main()
