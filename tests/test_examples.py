"""The scripts in `scripts/examples/` learn, and end as their docstrings say.

CI trains four of them briefly on two devices. `make test-all` runs them as a user does.
"""

import ast
import math
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
import transformers
from safetensors.numpy import load_file

import research
from scripts.examples import (
    diloco,
    dp_sgd,
    federated_study,
    grpo,
    image_classifier,
    language_model,
    lora,
)

ROOT = Path(__file__).parents[1]
SCRIPTS = sorted((ROOT / "scripts" / "examples").glob("*.py"))
TEXT = str(ROOT / "LICENSE")

BETTER_THAN_CHANCE = 0.3
"""An accuracy that guessing one of ten digits does not reach."""


@pytest.fixture(autouse=True)
def in_a_folder_with_two_devices(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    devices = jax.devices()[:2]
    monkeypatch.setattr(jax, "devices", lambda *backend: devices)


def decimals(text):
    return [float(number) for number in re.findall(r"\d+\.\d+", text)]


def last_results(capsys, lines=1):
    return decimals("\n".join(capsys.readouterr().out.splitlines()[-lines:]))


@pytest.mark.exhaustive
def test_the_language_model_beats_a_uniform_guess(capsys):
    language_model.main(steps=4)
    [loss] = last_results(capsys)
    assert loss < math.log(256) - 1


def test_the_image_classifier_learns_in_an_epoch(capsys):
    image_classifier.main(epochs=1)
    [accuracy] = last_results(capsys)
    assert accuracy > BETTER_THAN_CHANCE


def tiny_model():
    """Returns the folder of a random language model of bytes."""
    tiny = research.Experiment(
        model=research.TransformerConfig(layers=1, width=16, heads=2),
        data=research.TextConfig(source=TEXT, tokenizer="byte", context=64, batch=8),
        run=research.RunConfig(steps=0, evaluate_batches=1, sample_tokens=0),
    )
    return str(research.export(research.train(tiny), "base"))


@pytest.mark.exhaustive
def test_grpo_makes_rewarded_answers_more_likely(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr(grpo, "CONTEXT", 64)  # a token is a byte
    monkeypatch.setattr(grpo, "reward_of", lambda answer, _: answer[0].isascii())
    grpo.main(tiny_model(), TEXT, steps=2)
    saved = jax.tree.leaves_with_path(research.load("runs/grpo").restore())
    assert not any("kernel" in jax.tree_util.keystr(path) for path, _ in saved)

    def share_of_ascii(folder):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        prompt, _ = grpo.draw_task(grpo.NAMES, np.random.default_rng(0))
        model = transformers.AutoModelForCausalLM.from_pretrained(folder)
        logits = model(tokenizer(prompt, return_tensors="pt").input_ids).logits
        return logits[0, -1].softmax(0)[:128].sum().item()

    assert share_of_ascii("runs/grpo_model") > share_of_ascii("base")


@pytest.mark.exhaustive  # it trains and exports twice
def test_lora_exports_a_trained_adapter():
    lora.main(tiny_model(), TEXT, steps=2)
    adapter = load_file("runs/lora_adapter/adapter_model.safetensors")
    # LoRA starts one of its two factors at zero.
    assert adapter and all(factor.any() for factor in adapter.values())


@pytest.mark.exhaustive
def test_dp_sgd_learns_within_its_budget(capsys, fixed_secrets):
    dp_sgd.main(steps=10)
    accuracy, epsilon = last_results(capsys)
    assert accuracy > BETTER_THAN_CHANCE
    assert 2.9 < epsilon <= 3


@pytest.mark.exhaustive
def test_diloco_learns_with_a_twentieth_of_the_bytes(capsys):
    diloco.main(steps=20)
    *_, averaging_megabytes, accuracy, megabytes = last_results(capsys, lines=2)
    assert accuracy > BETTER_THAN_CHANCE
    assert megabytes == pytest.approx(averaging_megabytes / 20, abs=1e-3)  # printed digits


@pytest.mark.exhaustive
def test_the_federated_study_has_a_table_and_a_figure(capsys, monkeypatch):
    monkeypatch.delitem(federated_study.ALGORITHMS, "SCAFFOLD")  # each variant compiles for seconds
    monkeypatch.delitem(federated_study.PARTITIONS, "non-IID")
    federated_study.main(rounds=3, seeds=(0,))
    [row] = re.findall(r"^\| FedAvg on IID \|.*", capsys.readouterr().out, re.MULTILINE)
    assert decimals(row)[-1] > BETTER_THAN_CHANCE
    assert Path("runs/federated_study.png").is_file()


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_an_example_is_in_the_index_and_names_no_mesh(script):
    assert f"](../scripts/examples/{script.name})" in (ROOT / "docs" / "index.md").read_text()
    assert not re.search(r"mesh=|Mesh", script.read_text())


@pytest.mark.exhaustive
@pytest.mark.parametrize("devices", [1, 4])
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(
            script,
            id=script.stem,
            marks=[pytest.mark.downloads] if script.stem in ("grpo", "lora") else [],
        )
        for script in SCRIPTS
    ],
)
def test_an_example_ends_as_its_docstring_says(script, devices):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "JAX_NUM_CPU_DEVICES": str(devices)}
    del environment["JAX_DISABLE_MOST_OPTIMIZATIONS"]
    done = subprocess.run([sys.executable, script], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    expected = ast.get_docstring(ast.parse(script.read_text())).rpartition("\n\n")[2]
    for line in map(str.strip, expected.splitlines()):
        label = re.match(r"\D+", line).group()
        [printed] = [each for each in done.stdout.splitlines() if each.startswith(label)]
        # Secret noise, rounding and the version of Python move a loss or some of 320 predictions.
        assert decimals(printed) == pytest.approx(decimals(line), rel=0.05, abs=0.01)
