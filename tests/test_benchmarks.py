"""Benchmarks: every script works, and the numbers in the documentation are those of the result
files."""

import json
import math
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[1]
BENCHMARKS = ROOT / "scripts" / "benchmarks"
PRINTED = {
    "elastic": r"median recovery ([\d.]+) s",
    "gpu": r"\| Reigen \| ([\d.]+) ms",
    "host_time": r"median ratio ([\d.]+)",
    "load_and_export": r"ratio ([\d.]+)",
    "own_loss": r"ratio ([\d.]+)",
    "own_loop": r"median ratio ([\d.]+)",
    "padding": r"Reigen: ([\d.]+) ms",
    "sparse_rows": r"Reigen: ([\d.]+) ms",
    "state_checks": r"alone they take ([\d.]+) %",
    "slow_worker": r"one slow: ([\d.]+) gradients/s",
}
"""Benchmarks without a result file, and a figure that each one prints."""


def quick_form(name, *options):
    """Returns the output. Benchmarks of two systems also compare their losses or parameters."""
    done = subprocess.run(
        [sys.executable, BENCHMARKS / f"{name}.py", "--quick", *options],
        cwd=ROOT,
        # Convolutions take 10 times as long without the compiler's optimizations.
        env=os.environ | {"PYTHONPATH": str(ROOT), "JAX_DISABLE_MOST_OPTIMIZATIONS": "0"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def figures(result, path=""):
    """Yields the path and the value of every float of a result."""
    if isinstance(result, float):
        yield path, result
    elif isinstance(result, dict | list):
        for name, part in result.items() if isinstance(result, dict) else enumerate(result):
            if name != "provenance":
                yield from figures(part, f"{path}/{name}")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.downloads] * (name == "pretrained"))
        for name in sorted({path.stem for path in BENCHMARKS.glob("*.py")} - set(PRINTED))
        if name != "public_models"  # test_public_models.py runs it
    ],
)
def test_the_quick_form_measures_what_the_result_file_has(name, tmp_path):
    quick_form(name, "--output", tmp_path / "result.json")
    result = json.loads((tmp_path / "result.json").read_text())
    published = json.loads(min((BENCHMARKS / "results").glob(f"{name}*.json")).read_text())
    assert result.keys() >= published.keys()
    measured = dict(figures(result))
    assert measured.keys() & dict(figures(published)).keys()
    for path, value in measured.items():
        assert math.isfinite(value), path
        assert value > 0 or not path.endswith("/seconds/median"), path


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", PRINTED)
def test_the_quick_form_prints_its_measurement(name):
    found = re.findall(PRINTED[name], quick_form(name))
    assert found and all(float(figure) > 0 for figure in found)


def test_the_benchmark_for_a_gpu_compares_three_sides_at_tiny_sizes():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    output = quick_form("gpu", "--workloads", "table")
    sides = re.findall(r"^\| table \| (.+?) \| [\d.]+ ms", output, re.MULTILINE)
    assert sides == ["Reigen", "JAX by hand", "PyTorch"]


def times(*sides, form="ms", unit="ms"):
    return "|" + "".join(f" {{{side}/seconds/median:{form}}} {unit} |" for side in sides)


def beside(peer):
    return f"{times('reigen', peer)} {{{peer}/speed_of_ours:speed}} |"


def of_model(name, side, of_step, of_run, speed):
    time = f"{{models/{name}/sides/{side}/cpu_seconds/median:ms}} ms"
    ratios = (f"{{models/{name}/ratios/{ratio}/median:.2f}}" for ratio in (of_step, of_run))
    return f"| {time} | {' | '.join(ratios)} | {{models/{name}/ratios/{speed}:speed}} |"


def of_axis(peer, *ours, speed="speed"):
    return [f"{times(side, peer)} {{{side}/{speed}:speed}} |" for side in ours]


def of_stages(peer):
    equal = of_axis("1F1B", "1f1b", speed="speed beside 1F1B")
    ours, theirs = (f"{{{side}/cpu_seconds/median:ms}} ms" for side in ("zb-h1", peer))
    cpu = f"They compute for {ours}, and PyTorch's for {theirs}."
    return [*equal, *of_axis(peer, "1f1b", "zb-h1", speed=f"speed beside {peer}"), cpu]


PROGRAMS = [
    f"| {{{side}/memory GB:.1f}} GB | {{{side}/TFLOPs:.0f}} TFLOPs | {{{side}/sent GB:.1f}} GB | "
    f"{{{side}/read and written GB:.0f}} GB | {{{side}/estimated seconds:.2f}} s |"
    for side in ("reigen", "MaxText", "MaxText, loss in chunks")
]
PLAIN_FLAX = [
    times(f"{part}/sides/reigen", f"{part}/sides/Flax", form=form, unit=unit)
    + f" {{{part}/ratio:1/speed}} |"
    for part, form, unit in [("step", ".1ms", "ms"), ("start", ".1f", "s")]
]

BY_HAND = json.loads((BENCHMARKS / "results" / "beside_plain_jax.json").read_text())["workloads"]
GOALS = {"memory GB": 1.1, "sent GB": 1.25, "estimated ms": 1.05}
"""The page lists each workload that exceeds one of these ratios to its hand version."""
CHOSEN = json.loads((BENCHMARKS / "results" / "chosen_plans.json").read_text())["workloads"]

FIGURES = {
    "chosen_plans": [
        f"for {sum(each['ratio'] <= 1.05 for each in CHOSEN.values())} of {len(CHOSEN)} workloads",
        *(
            f"| {each['chosen']['plan']} | {{workloads/{name}/ratio:.2f}} |"
            for name, each in CHOSEN.items()
        ),
        "takes {CPU seconds of the choice:.1f} s of CPU time more",
    ],
    "first_step": [
        f"| {{models/{name}/Reigen/ratio:.2f}} | {{models/{name}/restart/ratio:.2f}} |"
        for name in ("nnx-32", "linen-80", "resnet-50", "u-net")
    ],
    "copied_decoder": ["takes {workloads/stage/ratio/memory GB:.2f} times the estimated time"],
    "public_on_context": [
        f"| {{models/{name}/context/sent GB:.1f}} GB | {{models/{name}/ratio of times:.2f}} |"
        for name in ("tunix.qwen3p5", "tunix.qwen2", "tunix.gemma3", "pdequinox.unet")
    ],
    "timed_plans": [
        "takes at most {models/convolutions/ratio:.2f} times the best",
        "takes {models/wide MLP/seconds of the choice:.0f} to "
        "{models/small GPT/seconds of the choice:.0f} s",
    ],
    "beside_plain_jax": [
        "an estimated {mean ratio of times:.2f} times",
        *(
            f"| `{name}` |" + "".join(f" {{workloads/{name}/ratio/{unit}:.2f}} |" for unit in ratio)
            for name, sides in BY_HAND.items()
            for ratio in [sides["ratio"]]
            if any(ratio[unit] > goal for unit, goal in GOALS.items())
        ),
    ],
    "beside_maxtext_fsdp": PROGRAMS,
    "beside_maxtext_tensor": PROGRAMS,
    "beside_maxtext_cpu": [beside("MaxText")],
    "axes_mlp_data": of_axis("DDP", "data"),
    "axes_mlp_tensor": of_axis("DTensor", "tensor"),
    "axes_mlp_stage": of_stages("ZBVZeroBubble"),
    "axes_unet_stage": of_axis("1F1B", "1f1b"),
    "axes_gpt_stage": of_stages("InterleavedZeroBubble"),
    "axes_mlp_data_zen5": of_axis("DDP", "data"),
    "axes_mlp_tensor_zen5": of_axis("DTensor", "tensor"),
    "axes_mlp_stage_zen5": of_axis("ZBVZeroBubble", "1f1b"),
    "axes_gpt_stage_zen5": of_axis("InterleavedZeroBubble", "1f1b"),
    "axes_unet_stage_zen5": of_axis("1F1B", "1f1b"),
    "nanogpt_cpu_2_threads_zen5": [beside("compiled, memory kept, fused AdamW")],
    "resnet_step_1_threads_zen5": [
        f"{times('reigen, JAX 0.12', peer)} {{reigen, JAX 0.12/over {peer}:1/speed}} |"
        for peer in ("PyTorch, channels last",)
    ],
    "nanogpt_cpu_1_threads": [beside("eager"), beside("eager, memory kept")],
    "nanogpt_cpu_2_threads": [
        *map(beside, ("eager", "compiled", "compiled, memory kept, fused AdamW")),
        "the Xeon's step takes {reigen, bfloat16 products/seconds/median:ms} ms",
    ],
    "two_processes": [
        times(f"{method}/reigen", f"{method}/compiled")
        + f" {{{method}/reigen/speed beside compiled:speed}} |"
        for method in ("methods/ddp", "methods/fsdp")
    ],
    "plain_flax_jax_0.10": PLAIN_FLAX,
    "plain_flax_jax_0.12": PLAIN_FLAX,
    "long_sequence_65": [
        times("reigen", "Flax", form=".1f", unit="s") + " {ratio:1/speed} |",
        "| {reigen/megabytes:,.0f} MB | {Flax/megabytes:,.0f} MB |",
    ],
    "resnet_step_1_threads": [
        *(
            f"{times('reigen, JAX 0.12', peer)} {{reigen, JAX 0.12/over {peer}:1/speed}} |"
            for peer in ("PyTorch", "PyTorch, channels last")
        ),
        "Flax without Reigen takes {Flax, JAX 0.12/seconds/median:ms} ms",
    ],
    "rule_overhead_2_threads": [
        "The exchange `int8` adds {int8, two shots/ratio_to_step/cpu/median:%}",
        "`power-sgd` of rank 4 adds {PowerSGD, rank 4/ratio_to_step/cpu/median:%}",
    ],
    "federated_round_1_thread": [
        "Our round takes {reigen, same batch/seconds/quarter:ms} to "
        "{reigen, same batch/seconds/three_quarters:ms} ms",
        "which takes Reigen another {reigen, host's part of it/seconds/median:ms} ms",
        *(
            f"{times(peer)} {{{peer}/over_ours:speed}} |"
            for peer in (
                "scan by hand, unrolled",
                "DrJAX",
                "FedJAX",
                "PyTorch, loop by hand",
                "pfl",
            )
        ),
        times("Flower") + " {Flower/over_ours/median:.0f} ×",
    ],
    "ensemble_1_threads": [
        f"| {{{side}/cpu_seconds/median:.0f}} s | {{{side}/step_cpu_seconds/median:ms}} ms |"
        for side in ("alone", "unroll", "scan", "vmap")
    ],
    "private_step_1_thread": [
        of_model(name, "private step", "step", "run", "speed beside Opacus")
        for name in ("transformer", "lora", "vit", "resnet", "recommender", "equinox")
    ],
    "private_step_on_h200": [
        f"| {cost} |"
        + "".join(
            f" {{models/{name}/ratios/{cost}/median:.2f}} |"
            for name in ("transformer", "lora", "vit", "resnet", "equinox", "recommender")
        )
        for cost in ("time", "memory")
    ],
    "unequal_clients_1_thread": [
        of_model(name, "step", "step over JAX", "run over JAX", "speed beside PyTorch")
        for name in ("mlp", "cnn")
    ],
    "secure_aggregation": [
        "computes its masks in {a client's masks/cpu_seconds/median:.3f} s",
        "unmasks the sum in {the server's unmasking/cpu_seconds/median:.2f} s",
    ],
    "exact_noise_2_threads": [
        "takes {exact noise/seconds/median:.1ms} ms instead of {fast/seconds/median:.1ms} ms"
    ],
    "pretrained": [
        "| {load/reigen:.1f} s | {step/reigen:.1f} s | {memory/reigen:.1f} GB |",
        "| {load/peft:.1f} s | {step/peft:.1f} s | {memory/peft:.1f} GB |",
        "| {token/reigen:ms} ms | {answers/reigen:.1f} s |",
        "| {token/peft:ms} ms | {answers/peft:.1f} s |",
    ],
}
"""For each result file, texts of docs/benchmarks*.md with the paths of their numbers."""


@pytest.mark.parametrize("name", FIGURES)
def test_the_documentation_has_the_numbers_of_the_result_file(name: str) -> None:
    path = BENCHMARKS / "results" / f"{name}.json"
    result = json.loads(path.read_text(encoding="utf-8"))
    pages = [page.read_text(encoding="utf-8") for page in ROOT.glob("docs/benchmarks*.md")]
    words = " ".join("\n".join(pages).split())
    for template in FIGURES[name]:
        text = re.sub(
            r"\{([^:}]+):([^}]+)\}", lambda found: number(result, *found.groups()), template
        )
        assert text in words


@pytest.mark.parametrize(
    "path", sorted((BENCHMARKS / "results").glob("*.json")), ids=lambda p: p.stem
)
def test_a_result_file_names_its_commit_and_machine(path: Path) -> None:
    provenance = json.loads(path.read_text(encoding="utf-8"))["provenance"]
    assert re.fullmatch(r"[0-9a-f]{40}\+?", provenance["commit"])
    assert {"date", "command", "versions", "cpu", "load_average"} <= provenance.keys()


def number(result: dict[str, Any], path: str, form: str) -> str:
    """Returns the number at `path`. The form `ms` means milliseconds, and `%` a percentage.

    `speed` is a ratio with its quartiles, and `1/speed` the same from a ratio of times.
    """
    names = path.split("/")
    value: Any = result if names[0] in result else result["sides"]
    for name in names:
        value = value[name]
    if form.endswith("speed"):
        power = -1 if form == "1/speed" else 1
        low, median, high = sorted(
            value[k] ** power for k in ("quarter", "median", "three_quarters")
        )
        verdict = "level" if low <= 1 <= high else f"{median:.2f} ×"
        return f"{verdict} ({low:.2f} to {high:.2f})"
    if form == "%":
        return f"{100 * value:.0f} %"
    if form.endswith("ms"):
        return f"{1000 * value:,{form.removesuffix('ms') or '.0'}f}"
    return f"{value:{form}}"
