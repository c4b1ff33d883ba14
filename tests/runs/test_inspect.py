"""`research inspect` reports memory, messages and schedule of a step, as tables and as JSON."""

import itertools
import json
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from research import ComputeConfig, PipelineConfig, inspect
from research.aggregation.robust import Median
from research.algorithms import Ditto, FedAvg, FedBuff, GradientPush, Scaffold
from research.cost.topology import devices_of
from research.data import IID, federate
from research.experiment import (
    SGD,
    Experiment,
    ImagesConfig,
    MeshConfig,
    MLPConfig,
    ResNetConfig,
    TableConfig,
    TextConfig,
    TransformerConfig,
)
from research.runs.planning.inspect import inspect_experiment
from tests.own_models import gpt, gru

ROOT = Path(__file__).parents[2]


def rows(content: dict[str, Any]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(row["kind"], "×".join(row["axes"])): row for row in content["traffic"]}


def test_a_step_is_described_in_json(config: Path, research: Any) -> None:
    words = ["--json", "--mesh.data", 2, "--mesh.fsdp", 2, "--mesh.tensor", 2]
    content = json.loads(research("inspect", config, *words).stdout)
    assert content["mesh"] == {
        "replica": 1,
        "stage": 1,
        "data": 2,
        "fsdp": 2,
        "expert": 1,
        "context": 1,
        "tensor": 2,
    }
    placed = {each["name"]: each for each in content["placed"]}
    query = placed["blocks/attention/query/kernel"]
    assert query["shape"] == [2, 32, 4, 8] and query["split"] == ["", "fsdp", "tensor", ""]
    assert query["bytes"] == 4 * 2 * 32 * 32 // 4
    memory = content["memory"]
    assert memory["parameters"] == sum(each["bytes"] for each in placed.values())
    assert memory["optimizer"] == pytest.approx(2 * memory["parameters"], abs=16)  # Adam's moments
    assert memory["total"] >= memory["parameters"] + memory["optimizer"] + memory["temporaries"]
    # Two layers, and the 2 of 8 rows that a device has.
    saved = content["saved"]
    assert {2} == {each["shape"][0] for each in saved}
    assert [2, 2, 16, 128 // 2] in [each["shape"] for each in saved if "mul" in each["operations"]]
    assert 0 < sum(each["bytes"] for each in saved) < memory["activations"]
    messages = rows(content)
    assert messages["all-gather", "fsdp"]["ratio"] == pytest.approx(1, abs=0.01)
    assert messages["all-reduce", "tensor"]["calls"] > 0
    assert content["unit"] == "tokens"
    # The formula counts a backward pass as two forward passes. Recomputation adds to it.
    assert 0.5 < content["flops"] / content["model_flops"] < 1.5


@pytest.mark.exhaustive
def test_the_compilation_for_the_check_of_a_pipeline_is_timed(config, monkeypatch):
    clock = SimpleNamespace(perf_counter=itertools.count(step=10**6).__next__)
    monkeypatch.setattr("research.parallel.compiling.checked_programs.time", clock)
    settings = {"mesh.stage": 2, "mesh.tensor": 2, "data.batch": 8, "optimizer.microbatches": 2}
    inspection = inspect_experiment(Experiment.load(config).replace(settings))
    assert inspection.compiling_seconds // 10**6 == 1


@pytest.mark.exhaustive
def test_a_pipeline_is_drawn_with_its_ticks_and_bubble(config: Path, research: Any) -> None:
    words = ["--mesh.stage", 2, "--optimizer.microbatches", 4, "--data.batch", 8]
    printed = research("inspect", config, *words).stdout
    assert "1f1b: 4 microbatches through 2 stages, 8 ticks (8 in the program), bubble" in printed
    assert "forward 3 times" not in printed
    assert "stage 0 | F0 F1" in printed
    assert "collective-permute over stage" in printed
    assert "from stage to stage: 8/2 · A/t" in printed
    again = research(
        "inspect", config, *words, "--model.remat", "full", "--pipeline.recompute", True
    ).stdout
    assert "each layer runs forward 3 times" in " ".join(again.split())


@pytest.mark.exhaustive
@pytest.mark.parametrize("algorithm", ["dc-asgd", "decoupled-diloco", "backup-workers"])
def test_messages_of_a_server_and_its_workers_follow_the_formulas(
    research: Any, algorithm: str
) -> None:
    """The messages are gradients over `replica`, and the state that a worker gets from the server:
    its parameters, and for some algorithms their initial values and the optimizer."""
    words = ["--mesh.replica", 2, "--mesh.fsdp", 1, "--algorithm", algorithm, "--json"]
    content = json.loads(research("inspect", ROOT / "configs/python_stdlib.py", *words).stdout)
    for row in content["traffic"]:
        assert row["expected"] is None or row["ratio"] == pytest.approx(1, abs=0.01)
    fetched = [row for row in content["traffic"] if "a worker" in str(row)]
    assert len(fetched) == (algorithm != "backup-workers")


ROUNDS = Experiment(
    model=MLPConfig(widths=(16,)),
    data=TableConfig(batch=4),
    optimizer=SGD(clip=None),
    mesh=MeshConfig(replica=8, data=1),
)
CLIENTS: dict[str, Any] = {
    "partition": IID(num_clients=32),
    "clients_per_round": 16,
    "local_epochs": 2,
    "weighting": "uniform",
}


@pytest.mark.ci_cases("fedavg")
@pytest.mark.parametrize(
    ("algorithm", "passes", "kinds"),
    [
        (FedAvg(**CLIENTS), 1, {"all-reduce"}),
        (FedAvg(**CLIENTS, aggregate=(Median(),)), 1, {"all-gather"}),
        (Scaffold(**CLIENTS), 1, {"all-reduce", "reduce-scatter", "all-gather"}),
        (Ditto(**CLIENTS), 2, {"all-reduce", "reduce-scatter", "all-gather"}),
        (
            FedBuff(**CLIENTS, concurrent_clients=32),
            1,
            {"all-reduce", "reduce-scatter", "all-gather"},
        ),
    ],
    ids=["fedavg", "fedavg-median", "scaffold", "ditto", "fedbuff"],
)
def test_messages_and_flops_of_a_federated_round(
    algorithm: Any, passes: int, kinds: set[str]
) -> None:
    """The bytes over `replica` follow the formulas. The FLOPs are those of an average client."""
    found = inspect_experiment(replace(ROUNDS, algorithm=algorithm))
    expected_kinds = {row.kind for row in found.traffic if row.expected}
    assert expected_kinds == kinds
    for row in found.traffic:  # formulas omit metrics and the indexes of the clients
        assert row.expected is None or 0 <= row.wire - row.expected <= 64 * 11
    assert all(row.expected or "statistics" in row.note for row in found.traffic)
    clients = federate(TableConfig().load(), IID(num_clients=32)).train_clients
    rows_per_epoch = 4 * np.ceil(clients.sizes / 4).mean()  # with padding
    # The layers are 30 × 16 and 16 × 2. Each has a forward pass and a gradient of its weights, and
    # the second one also a gradient of its input.
    products = 2 * (2 * 30 * 16 + 3 * 16 * 2)
    flops = passes * products * rows_per_epoch / clients.sizes.mean()
    assert found.flops == pytest.approx(flops, rel=0.01)
    assert found.unit == "examples" and found.memory.total > found.memory.batch > 0


class Block(nnx.Module):
    def __init__(self, shift: int, rngs: nnx.Rngs):
        self.shift = shift
        self.up = nnx.Linear(16, 96, use_bias=False, rngs=rngs)
        self.down = nnx.Linear(96, 16, use_bias=False, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return x + jnp.roll(self.down(jnp.tanh(self.up(x))), self.shift, axis=1)


@dataclass(frozen=True)
class Network:
    shifts: tuple[int, ...] = (0, 0, 0, 0)

    def build(self, specification: Any, rngs: nnx.Rngs) -> nnx.Module:
        blocks = nnx.Sequential(*(Block(shift, rngs) for shift in self.shifts))
        return nnx.Sequential(nnx.Linear(30, 16, rngs=rngs), blocks, nnx.Linear(16, 2, rngs=rngs))


@pytest.mark.exhaustive
def test_blocks_of_several_kinds_count_once_each() -> None:
    model, data = Network(shifts=(1, 2, 3, 4)), TableConfig(batch=64)
    found = inspect_experiment(Experiment(model, data, compute=ComputeConfig(scan=True)))
    # Each matmul runs forward and twice backward, but the examples need no gradient.
    ends, block = 2 * (2 * 30 * 16 + 3 * 16 * 2), 3 * 2 * (2 * 16 * 96)
    assert found.flops == ends + 4 * block
    gradients = next(row for row in found.traffic if row.expected)
    assert gradients.ratio == pytest.approx(1, abs=0.01)


@pytest.mark.exhaustive
def test_the_loop_of_a_chunked_head_hides_no_results_of_unrolled_layers():
    model = gpt.GPTConfig(layers=1, width=24, dropout=0.0)
    data = TextConfig(context=16, batch=8)
    compute = ComputeConfig(max_logits=1024)  # of 16 × 256 on a device
    found = inspect_experiment(Experiment(model, data, compute=compute))
    assert "LM head runs in 4 chunks" in found._repr_html_()
    assert (1, 16, 4 * 24) in [each.shape for each in found.saved]  # the hidden units of the MLP


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("pipeline", "slots", "hidden"),
    [
        (PipelineConfig("1f1b"), 2, True),
        (PipelineConfig("gpipe", skip_idle=False), 5, True),  # 4, and one for idle stages to write
        (PipelineConfig("1f1b", recompute=True), 2, False),
    ],
    ids=["1f1b", "lockstep", "recompute"],
)
def test_a_stage_saves_its_blocks_results_for_each_waiting_microbatch(
    pipeline: PipelineConfig, slots: int, hidden: bool
) -> None:
    mesh = MeshConfig(stage=2, data=4)
    experiment = Experiment(Network(), TableConfig(batch=128), mesh=mesh, pipeline=pipeline)
    found = inspect_experiment(experiment.replace(microbatches=4))
    # To recompute, a stage may also save the number of the microbatch.
    counts = {each.shape: each.count for each in found.saved if each.dtype != "s32"}
    if hidden:  # each of 2 blocks saves its input, tanh and its derivative, for 8 examples
        assert counts == {(slots, 2, 8, 16): 1, (slots, 2, 8, 96): 2}
    else:  # the input of the stage
        assert counts == {(slots, 8, 16): 1}
    assert sum(each.bytes for each in found.saved) < found.memory.activations


def test_a_step_sends_to_one_of_the_peers_of_gradient_push() -> None:
    found = inspect_experiment(replace(ROUNDS, data=TableConfig(batch=8), algorithm=GradientPush()))
    [push] = [row for row in found.traffic if row.kind == "collective-permute"]
    assert push.wire == push.expected == 4 * (found.parameters + 1)  # and the weight w


@pytest.mark.exhaustive
def test_clients_can_be_sharded_over_other_axes(research: Any) -> None:
    """Messages of their local steps are counted. The formulas only include those of a round."""
    if "RESEARCH_DATA" not in os.environ:
        pytest.skip("RESEARCH_DATA is not set")
    config = ROOT / "configs/hospitals.py"
    words = ["--mesh.replica", 2, "--mesh.fsdp", 2, "--json", "--algorithm.schedule", "auto"]
    content = json.loads(research("inspect", config, *words).stdout)
    assert {"replica", "fsdp"} <= {axis for row in content["traffic"] for axis in row["axes"]}
    updates = rows(content)["all-reduce", "replica"]
    assert 0 < updates["expected"] <= updates["wire"] <= updates["expected"] + 64
    assert "scan is used here" in content["warnings"][0]


@pytest.mark.exhaustive
def test_inspect_needs_no_data_and_no_devices(
    research: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compiles Llama 3 8B for 256 devices."""
    content = json.loads(research("inspect", ROOT / "configs/llama3_8b.py", "--json").stdout)
    assert content["parameters"] == 8_030_261_248
    assert content["mesh"]["fsdp"] == 256
    for row in content["traffic"]:
        assert row["expected"] is None or row["ratio"] == pytest.approx(1, abs=0.01)
    # A weight costs 6 FLOPs per token, but the embedding is only looked up. Attention has 9
    # products with their repetitions, and its causal blocks cover 10 of 16 parts of the scores.
    of_weights = 6 * (content["parameters"] - 128_256 * 4096)
    of_attention = 9 * 2 * 32 * 4096 * 8192 * 10 / 16
    # The scales of the norms are in no matmul.
    assert content["flops"] == pytest.approx(of_weights + of_attention, rel=1e-4)


@pytest.mark.slow_cases("images")
@pytest.mark.parametrize(
    "experiment",
    [
        Experiment(model=MLPConfig(), data=TableConfig(), mesh=MeshConfig(data=8)),
        Experiment(
            model=ResNetConfig(width=8, groups=4), data=ImagesConfig(), mesh=MeshConfig(data=8)
        ),
    ],
    ids=["table", "images"],
)
def test_gradients_of_other_models_follow_the_formula(experiment: Experiment) -> None:
    found = inspect_experiment(experiment)
    assert found.unit == "examples" and found.model_flops is None
    gradients = next(row for row in found.traffic if row.expected)
    assert (gradients.kind, gradients.axes) == ("all-reduce", ("data",))
    assert gradients.ratio == pytest.approx(1, abs=0.01)


@pytest.mark.exhaustive
def test_a_large_replicated_parameter_is_a_warning() -> None:
    model = TransformerConfig(layers=1, width=512, heads=8, hidden=1001)
    found = inspect_experiment(Experiment(model, TextConfig(batch=8), mesh=MeshConfig(tensor=8)))
    assert any(
        each.startswith(
            "blocks/mlp/up/kernel [1, 512, 1001] is replicated on every device (2.0 MiB)"
        )
        for each in found.warnings
    )
    up = next(each for each in found.placed if each.name == "blocks/mlp/up/kernel")
    assert up.is_whole and up.is_large


@pytest.mark.parametrize("data", [TextConfig(), ImagesConfig(), TableConfig()])
def test_shapes_are_known_without_the_data(data: Any) -> None:
    assert data.specification() == data.load().specification


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (["--devices", 3, "--mesh.data", 2], "mesh data 2 = 2 devices, but 3 are available"),
        (["--topology", "v5e:2x4", "--devices", 2], "--topology defines the devices"),
        (["--topology", "h200:12"], "so use 1 to 8 or a multiple of 8"),
        (["--topology", "x1:8"], "x1:8 is unknown: use GPUs such as a100:8, h100:8, h200:8"),
        (["--mesh.stage", 2], "1 microbatch is fewer than the 2 stages"),
    ],
)
def test_a_mistake_is_a_one_line_error(
    words: list[Any], sentence: str, config: Path, research: Any
) -> None:
    done = research("inspect", config, *words, status=2)
    assert sentence in done.stderr and len(done.stderr.strip().splitlines()) == 1


@pytest.mark.exhaustive
def test_a_step_is_compiled_for_a_tpu_topology(config: Path, research: Any) -> None:
    words = ["inspect", config, "--json", "--topology", "v5e:2x4", "--mesh.fsdp", 8]
    try:
        import libtpu  # noqa: F401
    except ImportError:
        assert "jax[tpu]" in research(*words, status=2).stderr
        pytest.skip("compiles for TPUs with jax[tpu], which is not installed")
    # By default, a TPU multiplies in bfloat16, and XLA rounds matrices before it gathers them.
    content = json.loads(research(*words, JAX_DEFAULT_MATMUL_PRECISION="highest").stdout)
    assert content["platform"] == "tpu"
    assert rows(content)["all-gather", "fsdp"]["ratio"] == pytest.approx(1, abs=0.01)


@pytest.mark.exhaustive
def test_the_time_of_a_step_is_estimated_for_gpus(config: Path, research: Any) -> None:
    words = ["inspect", config, "--topology", "h200:8", "--mesh.fsdp", 8]
    if find_spec("jax_plugins") is None:
        assert "the extra gpu-compiler" in research(*words, status=2).stderr
        pytest.skip("compiles for GPUs with jax[cuda13], which is not installed")
    content = json.loads(research(*words, "--json").stdout)
    assert content["platform"] == "gpu"
    time = content["time"]
    parts = time["matmuls"] + time["memory"] + time["communication"]
    assert time["total"] == pytest.approx(parts) and parts > sum(
        kernel["seconds"] for kernel in time["kernels"]
    )
    assert 0 < content["utilization"] < 1
    printed = research(*words).stdout
    assert "estimated time of a step" in printed and "waiting for collectives" in printed


@pytest.mark.exhaustive
def test_a_model_with_random_state_compiles_for_absent_gpus() -> None:
    if find_spec("jax_plugins") is None:
        pytest.skip("compiles for GPUs with jax[cuda13], which is not installed")
    assert inspect(gru.experiment, topology="h100:1").platform == "gpu"


@pytest.mark.exhaustive
def test_two_processes_can_compile_for_tpus_at_the_same_time():
    pytest.importorskip("libtpu")
    assert len(devices_of("v5e:2x4")) == 8
    code = "from research.cost.topology import *; assert len(devices_of('v5e:2x4')) == 8"
    inherited = {name: value for name, value in os.environ.items() if "MULTIPLE_LIBTPU" not in name}
    subprocess.run([sys.executable, "-c", code], env=inherited, check=True)
