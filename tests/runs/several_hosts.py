"""The program of `test_several_hosts.py`: it reads runs whose arrays no process has whole."""

import json
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import research
from research.errors import UserError
from research.hosts.group import processes
from research.runs.results.export import export
from research.runs.results.sample import sample

TOKENS = np.arange(24, dtype=np.int32).reshape(3, 8)


def language_models(root):
    text, lora = root / "runs/text", root / "runs/lora"
    export(text, root / "exported")
    with pytest.raises(UserError, match="config.json exists, and was not written by"):
        export(lora, root / "exported")
    export(lora, root / "merged")
    export(lora, root / "adapter", only_adapter=True)
    run = research.load(text)
    settings = {"directory": str(root / "tuned"), "initialize_from": str(root / "exported")}
    data = replace(run.experiment.data, tokenizer=str(root / "exported"))
    tuned = replace(run.experiment, data=data, run=replace(run.experiment.run, steps=0, **settings))
    export(research.train(tuned), root / "again")
    return {
        "text": research.evaluate(text)["loss"],
        "tokens": research.evaluate(root / "runs/tokens")["loss"],
        "sample": sample(text, ["the"], 4),
        "logits": run.model(TOKENS).tolist(),
    }


def families(root, *names):
    results = {}
    for name in names:
        run = root / "runs" / name
        logits = research.load(run).model(np.eye(4, dtype=np.float32)).tolist()
        results[name] = research.evaluate(run)["loss"], logits
    return results


if __name__ == "__main__":
    processes.initialize(2)
    root, names = Path(sys.argv[1]), sys.argv[2:]
    results = families(root, *names) if names else language_models(root)
    (root / f"{processes.index()}.json").write_text(json.dumps(results))
