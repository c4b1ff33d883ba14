"""A worker that fine-tunes a pretrained language model with LoRA, with our code or with `peft`.

    python -m harness.pretrained_worker reigen NAME

Its functions return their result, their seconds, their CPU seconds and the peak memory so far:

    load     goes from the model's name to a model with adapters, and its tokenizer
    step     trains on a batch of tokens, and returns the loss
    write    returns the most likely tokens after a prompt, with untrained adapters
    answer   samples several answers to a prompt, and returns their shape
"""

import resource
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from huggingface_hub import snapshot_download

from harness.workers import serve

RANK = 8

Functions = dict[str, Callable[..., Any]]


def downloaded(name: str) -> str:
    """Returns the folder of a model. Each side calls this before it is timed."""
    return snapshot_download(name, allow_patterns=["*.json", "*.txt", "model*.safetensors"])


def reigen(name: str) -> Functions:
    """Returns the functions of our side."""
    import jax
    import tokenizers  # noqa: F401 (the time to load leaves out imports)

    from research import generate
    from research.experiment import Experiment, HuggingFace, LoRA, TextConfig
    from research.recipe.evaluation.one_model import evaluator_of
    from research.runs.preparation.prepare import prepare

    downloaded(name)
    held: dict[str, Any] = {}

    def load(batch: int, context: int) -> None:
        with tempfile.TemporaryDirectory() as folder:
            (text := Path(folder, "text.txt")).write_text("the cat sat on the mat.\n" * 400)
            data = TextConfig(str(text), context=context, batch=batch)
            experiment = Experiment(HuggingFace(name), data, adapter=LoRA(rank=RANK))
            setup = prepare(experiment.replace({"model.dropout": 0.0}))  # as on the other side
        jax.set_mesh(setup.mesh)
        held.update(setup=setup, engine=setup.training.engine, programs=setup.training.programs)
        jax.block_until_ready(held["engine"].single.built.frozen.values)

    def step(tokens: list[list[int]]) -> float:
        rows, programs = np.array(tokens, np.int32), held["programs"]
        state = held.pop("state") if "state" in held else programs.init()
        batch = {"inputs": rows[:, :-1], "targets": rows[:, 1:]}
        held["state"], metrics = jax.block_until_ready(programs.step(state, batch))
        return float(metrics["loss"])

    def untrained() -> Any:
        if "untrained" not in held:
            [held["untrained"]] = evaluator_of(held["engine"]).modules(held["programs"].init())
        return held["untrained"]

    def write(prompt: list[int], length: int) -> list[int]:
        return generate(untrained(), [prompt], length, temperature=0).tokens[0].tolist()

    def answer(prompt: list[int], length: int, count: int) -> tuple[int, ...]:
        key = jax.random.key(0)
        return generate(untrained(), [prompt], length, key=key, answers=count).tokens.shape

    return {"load": load, "step": step, "write": write, "answer": answer}


def peft(name: str) -> Functions:
    """Returns the functions of `transformers` with `peft`."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    folder = downloaded(name)
    held: dict[str, Any] = {}

    def load(batch: int, context: int) -> None:
        AutoTokenizer.from_pretrained(folder)
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        settings = LoraConfig(r=RANK, lora_alpha=16, target_modules="all-linear")
        held["model"] = model = get_peft_model(model, settings)
        trained = [each for each in model.parameters() if each.requires_grad]
        held["optimizer"] = torch.optim.AdamW(trained, lr=0)  # the same work, but nothing changes

    def step(tokens: list[list[int]]) -> float:
        rows = torch.tensor(tokens)
        targets = rows[:, 1:].contiguous()
        loss = held["model"](rows[:, :-1], labels=targets, shift_labels=targets).loss
        loss.backward()
        held["optimizer"].step()
        held["optimizer"].zero_grad()
        return loss.item()

    def write(prompt: list[int], length: int) -> list[int]:
        options = {"max_new_tokens": length, "do_sample": False, "eos_token_id": None}
        return held["model"].generate(torch.tensor([prompt]), **options)[0, len(prompt) :].tolist()

    def answer(prompt: list[int], length: int, count: int) -> tuple[int, ...]:
        options = {"max_new_tokens": length, "do_sample": True, "top_k": 0, "eos_token_id": None}
        texts = held["model"].generate(
            torch.tensor([prompt]), num_return_sequences=count, **options
        )
        return tuple(texts[:, len(prompt) :].shape)

    return {"load": load, "step": step, "write": write, "answer": answer}


def measured(function: Callable[..., Any]) -> Callable[..., dict[str, Any]]:
    """Returns `function` with its times, and the peak memory of the process on Linux."""

    def call(**arguments: Any) -> dict[str, Any]:
        wall, cpu = time.perf_counter(), time.process_time()
        result = function(**arguments)
        return {
            "result": result,
            "seconds": time.perf_counter() - wall,
            "cpu_seconds": time.process_time() - cpu,
            "gigabytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9,
        }

    return call


if __name__ == "__main__":
    side = {"reigen": reigen, "peft": peft}[sys.argv[1]](sys.argv[2])
    serve({name: measured(function) for name, function in side.items()})
