"""`research plan` prints plans for GPUs that need not exist, and explains mistakes."""

import json
import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from research.experiment import Experiment
from research.hosts.system.hardware import HARDWARE
from research.tools.cli.main import main
from research.tools.cli.options import override

LLAMA = ["plan", "llama3_8b", "--compile", "0"]
TUNED = "llama3_8b --run.initialize-from weights --adapter"


def test_plans_are_printed_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--hardware", "h100", "--devices", "16", "--network", "100", "--budget", "160h"]
    assert main([*LLAMA, *options, "--mesh.fsdp", "16", "--json"]) == 0
    planning = json.loads(capsys.readouterr().out)
    best, configured = planning["plans"][0], planning["configured"]
    assert planning["hardware"] == "h100"
    assert configured["mesh"]["fsdp"] == 16
    assert "--mesh." in best["options"]
    assert planning["length"]["device_hours"] == pytest.approx(160)
    assert planning["length"]["days"] == pytest.approx(10 / 24)
    speed = planning["goodput"]["synchronous"] * best["tokens_per_second"]
    assert planning["length"]["tokens"] == pytest.approx(10 * 3600 * speed)
    assert [plan["replicas"] for plan in planning["replicated"]] == [2]


@pytest.mark.exhaustive
def test_the_report_names_the_fastest_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*LLAMA, "--devices", "256", "--budget", "15T", "--top", "3"]) == 0
    report = capsys.readouterr().out
    assert "as in the config: fsdp 256" in report
    assert "fastest: --mesh.data 8 --mesh.fsdp 32" in report
    assert "15,000 B tokens" in report


def test_a_model_that_fits_no_gpu_alone_is_offloaded(capsys):
    options = "--devices 1 --hardware l4 --data.batch 1 --data.context 2048 --json"
    assert main([*LLAMA, *options.split()]) == 0
    assert "--sharding.offload all" in json.loads(capsys.readouterr().out)["plans"][0]["options"]


def test_the_rows_are_sorted_by_their_step(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    sizes = "--model.width 4096 --model.layers 24 --data.batch 32768 --hardware h100 --devices 16"
    assert main(["plan", "plain_flax", *sizes.split(), "--compile", "0", "--top", "30"]) == 0
    report = capsys.readouterr().out
    steps = [float(ms) for ms in re.findall(r" GB +([\d.]+) ms +[\d.]+ ms", report)]
    assert len(steps) > 20 and steps[:-1] == sorted(steps[:-1])  # the last row is the config's
    assert "at best: a lower bound" in report
    assert ("install the extra gpu-compiler" in report) == (not find_spec("jax_plugins"))


def plan_in_json(capsys, words):
    assert main(["plan", *words.split(), "--compile", "0", "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_the_parameters_are_those_of_the_published_models(capsys):
    assert plan_in_json(capsys, "llama3_8b")["parameters"] == pytest.approx(8.03e9, rel=1e-3)
    assert plan_in_json(capsys, "mixtral_8x7b")["parameters"] == pytest.approx(46.7e9, rel=1e-3)


def test_no_plan_has_a_tensor_that_does_not_divide_the_heads(capsys):
    plans = plan_in_json(capsys, "gpt2_124m --model.layers 2 --devices 8")["plans"]
    assert {plan["mesh"]["tensor"] for plan in plans} == {1, 2, 4}  # of 12 heads


def test_a_model_in_float32_is_planned_in_bfloat16_with_a_warning(capsys):
    planning = plan_in_json(capsys, "gpt2_124m --model.layers 2 --model.dtype float32")
    assert planning["plans"][0]["options"].endswith("--model.dtype bfloat16")
    assert "changes the numbers" in planning["warnings"][-1]


def test_a_slow_network_makes_diloco_exchange_more_rarely(capsys):
    def replicas(gigabits):
        words = f"llama3_8b --model.layers 4 --devices 16 --network {gigabits}"
        [plan] = plan_in_json(capsys, words)["replicated"]
        assert plan["exchange"] / plan["period"] <= 0.05 / 0.95 * plan["plan"]["time"]["total"]
        return plan

    # A replica is one host, so only the exchanges use the network.
    assert replicas(0.1)["period"] == pytest.approx(10 * replicas(1)["period"], abs=10)


@pytest.mark.parametrize(("remat", "first"), [("none", "zb-v"), ("full", "interleaved")])
def test_recomputation_decides_which_schedule_idles_least(remat, first, capsys):
    words = "llama3_8b --devices 4 --data.batch 8 --data.context 2048 --mesh.fsdp 1 --mesh.stage 4"
    planning = plan_in_json(capsys, f"{words} --optimizer.microbatches 8 --model.remat {remat}")
    best = min(planning["schedules"], key=lambda plan: plan["time"]["idle"])
    assert f"--pipeline.schedule {first}" in best["options"]


def test_interleaved_stages_are_idle_for_less_time(capsys):
    words = "llama3_8b --devices 4 --data.batch 8 --mesh.fsdp 1 --mesh.stage 4"
    words += " --optimizer.microbatches 8"
    ours = plan_in_json(capsys, words)["configured"]["time"]
    words += " --pipeline.schedule interleaved --compile 0"
    interleaved = plan_in_json(capsys, words)["configured"]["time"]
    assert ours["idle"] / ours["total"] == pytest.approx(3 / 11, rel=0.05)  # the sums are outside
    assert interleaved["idle"] / interleaved["total"] == pytest.approx(3 / 19, rel=0.05)


@pytest.mark.exhaustive
def test_a_short_run_takes_seconds(capsys):
    assert main([*LLAMA, "--devices", "256", "--budget", "5M"]) == 0
    assert capsys.readouterr().out.rstrip().endswith(" s")


@pytest.mark.exhaustive
def test_the_options_replace_the_mesh_of_the_config(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", "mixtral_8x7b", "--hardware", "h100", "--compile", "0", "--json"]) == 0
    best = json.loads(capsys.readouterr().out)["plans"][0]
    config = Experiment.load(Path("mixtral_8x7b"))
    changed = override(config, best["options"].split(), "research train")
    assert changed.mesh.sizes(256) == {"replica": 1} | best["mesh"]
    assert changed.optimizer.microbatches == best["microbatches"]


def test_a_plan_holds_the_largest_batch_and_divides_the_smallest(capsys) -> None:
    options = "--devices 16 --data.batch 8 --run.batch-schedule 10:32 --run.steps 30 --json"
    assert main([*LLAMA, *options.split()]) == 0
    planning = json.loads(capsys.readouterr().out)
    for plan in planning["plans"]:
        assert 8 % (plan["mesh"]["data"] * plan["mesh"]["fsdp"] * plan["microbatches"]) == 0
        assert plan["tokens_per_second"] * plan["time"]["total"] == pytest.approx(32 * 8192)
    assert planning["length"]["tokens"] == (10 * 8 + 20 * 32) * 8192


def test_lora_fits_where_full_training_does_not(capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--hardware", "a100", "--devices", "1", "--adapter.matrices", "query", "--json"]
    assert main(["plan", *TUNED.split(), "lora", "--compile", "0", *options]) == 0
    planning = json.loads(capsys.readouterr().out)
    memory = planning["plans"][0]["memory"]
    assert memory["optimizer"] == 8 * 32 * 2 * 8 * 4096  # AdamW's bytes; layers; A and B of rank 8
    assert memory["parameters"] == pytest.approx(4 * 8.03e9, rel=1e-3)
    assert "frozen weights are float32" in planning["assumptions"][0]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "gigabytes"), [("v5e", 16), ("v6e", 32), ("b200", 180)])
def test_other_accelerators_get_plans_that_say_what_they_assume(
    name: str, gigabytes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        main([*LLAMA, "--hardware", name, "--devices", "32", "--data.batch", "32", "--json"]) == 0
    )
    planning = json.loads(capsys.readouterr().out)
    best = planning["plans"][0]
    assert best["memory"]["total"] < gigabytes * 1e9 and planning["assumptions"]
    assert best["lower_bound"] < best["time"]["total"] and 0.3 < best["utilization"] < 0.8


@pytest.mark.parametrize(
    ("name", "cores", "flops_per_cycle"),
    [("t4", 40, 128), ("l4", 58, 1024), ("rtx4090", 128, 512), ("rtx5090", 170, 512)],
)
def test_a_gpu_without_nvlink_gets_a_plan_that_fits(name, cores, flops_per_cycle, capsys):
    gpu = HARDWARE[name]
    # The data sheets round the peak to two or more digits.
    assert gpu.flops == pytest.approx(cores * flops_per_cycle * gpu.cuda.clock * 1e9, rel=0.01)
    assert main(f"plan gpt2_124m --hardware {name} --devices 1 --compile 0 --json".split()) == 0
    planning = json.loads(capsys.readouterr().out)
    assert planning["plans"][0]["memory"]["total"] < gpu.memory
    assert any("falls back" in each for each in planning["assumptions"]) == (name == "t4")


@pytest.mark.long
@pytest.mark.skipif(not find_spec("jax_plugins"), reason="needs make setup EXTRA=cuda13")
@pytest.mark.exhaustive
def test_a_compiled_plan_has_the_memory_of_its_program(capsys: pytest.CaptureFixture[str]) -> None:
    small = ["gpt2_124m", "--model.layers", "2", "--json"]
    assert main(["plan", *small, "--devices", "2", "--compile", "1"]) == 0
    [plan] = json.loads(capsys.readouterr().out)["plans"]
    assert main(["inspect", *small, "--topology", "h200:2", *plan["options"].split()]) == 0
    program = json.loads(capsys.readouterr().out)
    assert plan["memory"]["total"] == program["memory"]["total"]
    assert plan["time"]["total"] == pytest.approx(program["time"]["total"])
    assert plan["lower_bound"] == program["time"]["lower_bound"]


@pytest.mark.slow_cases(
    "llama3_8b --budget 10---budget allows 10 tokens, but a step has 4,194,304",
    "mixtral_8x7b --hardware b200 --model.expert-kernel pallas-needs a TPU, H100 or H200",
)
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("llama3_8b --hardware b7", "--hardware b7 is unknown: use a100, h100, h200"),
        ("llama3_8b --hardware v5e --devices 512", "needs several slices"),
        ("llama3_8b --hardware v5e --network 10", "v5e is a TPU slice"),
        ("llama3_8b --hardware v6e --power 100", "--power applies to a100, h100, h200, b200"),
        ("llama3_8b --hardware v5p --compile 1", "leave out --compile"),
        ("llama3_8b --hardware v5p --model.attention cudnn", "no kernel for these heads on"),
        ("llama3_8b --model.head-dim 512 --model.attention cudnn", "no kernel for these heads"),
        ("gpt2_124m --hardware t4 --model.attention cudnn", "these heads on the Tesla T4"),
        ("gpt2_124m --hardware rtx5090 --model.head-dim 256 --model.attention cudnn", "no kernel"),
        ("mixtral_8x7b --hardware b200 --model.expert-kernel pallas", "needs a TPU, H100 or H200"),
        (f"{TUNED} lora --adapter.matrices nose", "nose is no linear layer"),
        (f"{TUNED} head --hardware v5e", "does not know the head of a Transformer"),
        ("llama3_8b --devices 7 --model.layers 4", "7 devices divide neither a batch of"),
        ("llama3_8b --devices 12", "each has 8: use 8 or 16"),
        ("llama3_8b --devices 1 --model.layers 128 --hardware a100", "GB on the host, which gives"),
        ("llama3_8b --devices 1 --hardware h100 --sharding.offload none", "use at least 2 devices"),
        ("llama3_8b --budget 10", "--budget allows 10 tokens, but a step has 4,194,304"),
        ("llama3_8b --model.products float32", "needs --model.dtype float32"),
        ("llama3_8b --budget 0h", "must be hours of device time such as 5000h, or tokens"),
        ("llama3_8b --algorithm fedavg", "use --algorithm synchronous"),
        ("llama3_8b --compile 3 --network 10", "leave out --power and --network"),
        ("", "give the CONFIG right after `research plan`"),
    ],
)
def test_a_mistake_is_explained(
    words: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(["plan", *words.split(), *([] if "--compile" in words else ["--compile", "0"])])
    assert end.value.code == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
