"""Measures LoRA on a pretrained language model, compared with `transformers` and `peft`.

    python scripts/benchmarks/pretrained.py [--model NAME] [--threads 1] [--rounds 3]

Each side is a process that computes in float32. Both must have the same loss, and write the same
tokens. Loading is measured once, with downloaded files and without imports. The first step and the
first text include our compilation, with an empty cache. Memory is the peak after the steps. The
8 sampled answers are half as long as a written text, and their prompt three times as long as they.
"""

import math
import statistics
from contextlib import ExitStack
from typing import Any

import numpy as np
from harness import results, workers

SIDES = ("reigen", "peft")
PROMPT = list(range(100, 116))
ANSWERS = 8
GOALS = {"load": 1.5, "step": 1.0, "memory": 1.2, "token": 0.5, "answers": 0.5}
"""Largest ratio of our CPU time or memory to theirs."""

Calls = dict[str, list[dict[str, Any]]]


def in_turns(sides: dict[str, workers.Worker], rounds: int, name: str, **arguments: Any) -> Calls:
    """Calls a function of both sides in each round. Each round starts with the other side."""
    calls: Calls = {side: [] for side in SIDES}
    for number in range(rounds):
        for side in SIDES[:: -1 if number % 2 else 1]:
            calls[side].append(sides[side].call(name, **arguments))
    return calls


def compared(calls: Calls, rounds: slice, key: str = "cpu_seconds", count: int = 1) -> Any:
    """Returns the median of each side in some `rounds`, and the median of their ratios."""
    values = {side: [call[key] / count for call in calls[side][rounds]] for side in SIDES}
    ratios = [ours / theirs for ours, theirs in zip(*values.values(), strict=True)]
    return {name: statistics.median(each) for name, each in (values | {"ratio": ratios}).items()}


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3, help="steps and texts after the first (3)")
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--context", type=int, default=128)
    parser.add_argument("--tokens", type=int, default=64, help="length of a written text (64)")
    options = parser.parse_args()
    if options.quick:
        options.model, options.rounds = "distilbert/distilgpt2", 1
        options.batch, options.context, options.tokens = 1, 16, 4
    settings = {name: getattr(options, name) for name in ("model", "batch", "context", "tokens")}
    provenance, cpus = results.provenance(threads=options.threads), options.threads
    tokens = np.random.default_rng(0).integers(1000, size=(options.batch, options.context + 1))
    with ExitStack() as stack:
        cache = {"JAX_ENABLE_COMPILATION_CACHE": "false"}
        sides = {
            side: stack.enter_context(
                workers.Worker(
                    side,
                    "harness.pretrained_worker",
                    [side, options.model],
                    workers.choose_cpus(cpus),
                    cache,
                )
            )
            for side in SIDES
        }
        loads = in_turns(sides, 1, "load", batch=options.batch, context=options.context)
        steps = in_turns(sides, 1 + options.rounds, "step", tokens=tokens.tolist())
        texts = in_turns(sides, 1 + options.rounds, "write", prompt=PROMPT, length=options.tokens)
        length = options.tokens // 2
        group = {"prompt": [*range(100, 100 + 3 * length)], "length": length, "count": ANSWERS}
        answers = in_turns(sides, 1 + options.rounds, "answer", **group)
    losses, written = ([calls[side][0]["result"] for side in SIDES] for calls in (steps, texts))
    if not math.isclose(*losses, rel_tol=1e-4) or written[0] != written[1]:
        raise SystemExit(f"the sides differ: the losses are {losses}, and the tokens {written}")
    first, later = slice(1), slice(1, None)
    figures = {
        "load": compared(loads, first),
        "first step": compared(steps, first),
        "step": compared(steps, later),
        "memory": compared(steps, slice(-1, None), "gigabytes"),
        "first text": compared(texts, first),
        "token": compared(texts, later, count=options.tokens),
        "answers": compared(answers, later),
    }
    rows = [[name, *(f"{value:.3f}" for value in row.values())] for name, row in figures.items()]
    results.table(["CPU seconds or GB", *SIDES, "ratio"], rows)
    for name, limit in GOALS.items():
        print(results.goal(f"ratio of {name}", figures[name]["ratio"], limit))
    result = {"benchmark": "pretrained", "provenance": provenance, "settings": settings}
    results.write("pretrained", result | figures, options)


if __name__ == "__main__":
    main()
