"""The planner knows which meshes work, how much memory they need, and prefers those that send
little."""

import math
from dataclasses import dataclass, replace
from itertools import pairwise

import jax
import pytest

from research.cost.inspect_program import Memory
from research.cost.planner.own_time import Counts
from research.cost.planner.search import (
    REMATS,
    SHARE,
    Setting,
    corrected,
    divisions,
    estimate,
    ranked_schedules,
    replicated_plans,
    search,
    search_stages_of_zero,
)
from research.cost.planner.workload import Division, Workload
from research.cost.step_time import StepTime
from research.data import shapes_only
from research.errors import UserError
from research.experiment import AdamW, Experiment, MeshConfig, TextConfig, TransformerConfig
from research.hosts.system.hardware import HARDWARE, USABLE
from research.runs.planning.plan import setting_of
from research.runs.preparation.setup import RunSetup

LLAMA = TransformerConfig(
    layers=32,
    width=4096,
    heads=32,
    key_value_heads=8,
    hidden=14_336,
    positions="rotary",
    activation="swiglu",
    tied_head=False,
    vocabulary_size=128_256,
    dtype="bfloat16",
)
SETTING = Setting(Workload(LLAMA, sequence=8192, batch=512), HARDWARE["h200"])


def test_parameters_are_those_of_the_published_models() -> None:
    assert SETTING.workload.parameters == pytest.approx(8.03e9, rel=1e-3)
    mixtral = replace(LLAMA, experts=8, vocabulary_size=32_000)
    assert Workload(mixtral, 8192, 512).parameters == pytest.approx(46.7e9, rel=1e-3)


def test_plans_fit_and_are_ranked() -> None:
    plans = search(SETTING, 256)
    assert all(plan.division.devices == 256 for plan in plans)
    assert all(plan.memory.total <= USABLE * 141e9 for plan in plans)
    # Times within about 1 % count as equal.
    assert all(a.time.total <= 1.02 * b.time.total for a, b in pairwise(plans))
    # A smaller group of `fsdp` has shorter rings, and no other axis is needed.
    assert plans[0].division.mesh == Division(data=8, fsdp=32).mesh


def test_a_batch_with_fewer_sequences_than_devices_needs_another_axis() -> None:
    part = replace(SETTING, workload=replace(SETTING.workload, batch=32))
    best = search(part, 256)[0].division
    assert best.parts_of_batch <= 32
    assert best.tensor * best.context * best.stage >= 8


def test_a_program_like_megatron_lm_is_faster_with_tensor_and_pipeline_parallelism() -> None:
    """Megatron-LM sends activations during its matmuls, and interleaves its 4 layers a stage."""
    mesh = Division(data=8, tensor=4, stage=8, microbatches=64)
    ours, megatron = (
        estimate(replace(SETTING, program=program), mesh, "none").time
        for program in ("research", "megatron")
    )
    assert megatron.communication < 0.6 * ours.communication
    assert megatron.idle < ours.idle / 4
    assert megatron.total < 0.8 * ours.total


def test_attention_without_a_kernel_is_slower_and_a_kernel_needs_its_shapes() -> None:
    def seconds(gpu: str = "h200", **changes: object) -> float:
        workload = replace(SETTING.workload, model=replace(LLAMA, **changes))
        return estimate(Setting(workload, HARDWARE[gpu]), Division(fsdp=256), "full").time.total

    assert seconds(attention="xla") > 2 * seconds()
    assert seconds("a100", head_dim=256) == seconds("a100", head_dim=256, attention="xla")
    assert seconds("h100", head_dim=256) < seconds("h100", head_dim=256, attention="xla")


def test_the_search_misses_no_plan_with_more_microbatches() -> None:
    setting = Setting(Workload(LLAMA, 8192, 64), HARDWARE["h100"])
    every = [estimate(setting, mesh, remat) for mesh in divisions(setting, 8) for remat in REMATS]
    fitting = [plan.time.total for plan in every if plan.memory.total <= USABLE * 80e9]
    assert min(plan.time.total for plan in search(setting, 8)) == min(fitting)


@pytest.mark.parametrize(("microbatches", "compiled"), [(1, 71.7e9), (8, 77.2e9)])
def test_unrolled_layers_fit_in_a_plan_only_if_their_program_fits(microbatches, compiled) -> None:
    """The memory is that of `research inspect --topology h100:8`, with JAX 0.12.1."""
    setting = Setting(
        Workload(replace(LLAMA, unroll=32), 8192, 16 * microbatches), HARDWARE["h100"]
    )
    plan = estimate(setting, Division(fsdp=8, microbatches=microbatches), "dots_without_batch")
    assert (plan.memory.total <= USABLE * 80e9) == (compiled <= USABLE * 80e9)


@pytest.mark.parametrize(("batch", "remat"), [(64, "narrow_dots"), (128, "attention_output")])
def test_a_model_of_70_b_parameters_saves_as_much_as_fits(batch, remat) -> None:
    """For each sequence, all matmuls take 60 GB, the narrow ones 23 GB, and attention with the
    layer's input 11 GB. The state takes 17 GB of 72, and microbatches would gather it again."""
    model = replace(LLAMA, layers=80, width=8192, heads=64, hidden=28_672, vocabulary_size=32_000)
    plans = search(Setting(Workload(model, 4096, batch), HARDWARE["h100"]), 64)
    assert next(plan for plan in plans if plan.division.fsdp == 64).remat == remat


def test_the_period_of_diloco_is_inverse_to_the_bandwidth() -> None:
    """If a replica is one host, then only exchanges use the network."""

    def period(gigabits: float) -> int:
        hardware = replace(HARDWARE["h200"], network=gigabits * 1e9 / 8)
        (plan,) = (
            plan
            for plan in replicated_plans(replace(SETTING, hardware=hardware), 32)
            if plan.replicas == 4
        )
        assert plan.exchange / plan.period <= SHARE * (plan.plan.time.total + plan.exchange)
        return plan.period

    assert period(0.1) == pytest.approx(10 * period(1), abs=10)


def test_a_plan_that_does_not_fit_says_how_much_memory_is_missing() -> None:
    small = replace(SETTING, hardware=HARDWARE["a100"])
    with pytest.raises(UserError, match=r"needs \d+ GB on each, but 72 GB are usable, so \d+ GB"):
        search(small, 1)


@pytest.mark.long
def test_all_combinations_of_three_axes_can_be_trained() -> None:
    """The search yields them for 8 devices, and JAX lowers the step of a transformer on each."""
    model = TransformerConfig(
        layers=2, width=16, heads=2, vocabulary_size=64, dtype="bfloat16", positions="rotary"
    )
    data = TextConfig(tokenizer="bpe", vocabulary_size=60, context=32, batch=8)
    setting = Setting(Workload(model, 32, 8), HARDWARE["h200"])
    meshes = [
        mesh.mesh
        for mesh in divisions(setting, 8)
        if mesh.microbatches == 2 and max(mesh.mesh.values()) == 2
    ]
    assert len(meshes) == math.comb(5, 3)  # of all axes but `expert`
    for sizes in meshes:
        config = MeshConfig(**sizes)
        experiment = Experiment(model, data, optimizer=AdamW(microbatches=2), mesh=config)
        mesh = config.build(jax.devices()[:8])
        with jax.set_mesh(mesh):
            dataset = shapes_only(data.specification(), "tokens", 1000)
            RunSetup(experiment, mesh, dataset).training.lower()


def test_stages_need_not_divide_the_tokens() -> None:
    setting = replace(SETTING, workload=Workload(replace(LLAMA, layers=35), 2048, 512))
    assert 35 in {division.stage for division in divisions(setting, 280)}


def test_stages_that_do_not_divide_the_layers_compute_padding_and_fetch_their_weights() -> None:
    mesh = Division(fsdp=2, stage=4, microbatches=8)
    settings = [
        replace(SETTING, workload=Workload(replace(LLAMA, layers=n), 2048, 16)) for n in (30, 32)
    ]
    assert mesh in divisions(settings[0], 8)
    padded, even = (estimate(each, mesh, "dots_without_batch") for each in settings)
    # These differences are those of `research inspect --topology h200:8`, with JAX 0.12.1.
    assert padded.counts.flops == even.counts.flops
    assert padded.counts.sent - even.counts.sent == pytest.approx(5.235e9, rel=1e-3)
    assert padded.time.total / even.time.total == pytest.approx(1.018, abs=0.01)
    assert padded.memory.total / even.memory.total == pytest.approx(1.038, abs=0.03)


def test_three_stages_that_store_their_own_layers_send_no_weights() -> None:
    setting = replace(SETTING, workload=Workload(LLAMA, 2048, 16, any_order=True))
    mesh = Division(fsdp=2, stage=3, microbatches=8)
    assert mesh in divisions(setting, 6)
    plan = estimate(setting, mesh, "dots_without_batch")
    # The figures are those of `research inspect --topology h200:6`, with JAX 0.12.1.
    assert plan.counts.sent == pytest.approx(93.98e9, rel=1e-3)
    assert plan.memory.total == pytest.approx(51.0e9, rel=0.03)


def test_a_schedule_may_be_an_object_without_a_hash() -> None:
    @dataclass
    class Order:
        def __call__(self, stage, stages, microbatches):
            return [(kind, m) for kind in "FBW" for m in range(microbatches)]

    setting = replace(SETTING, pipeline=replace(SETTING.pipeline, schedule=Order()))
    assert estimate(setting, Division(stage=2, microbatches=2), "none").time.idle > 0


def test_a_compiled_program_replaces_the_figures_of_its_plan() -> None:
    plan = estimate(SETTING, Division(fsdp=64, stage=4, microbatches=8), "full")
    memory, time = Memory(1, 1, 2, 0, 6, 7, 10), StepTime(50, 30, 20, (), lower_bound=70)
    found = corrected(plan, memory, time, Counts(1, 2, 3))
    assert (found.memory.total, found.lower_bound) == (10, 70)
    assert found.time.total == pytest.approx(100)
    assert found.tokens_per_second == pytest.approx(SETTING.workload.tokens / 100)
    assert found.time.idle == pytest.approx(100 * 3 / 11, rel=0.1)  # the head has no bubble


@pytest.mark.parametrize("zero", [1, 2])
def test_stages_1_and_2_of_zero_send_no_more_than_data_parallelism(zero) -> None:
    """With microbatches, both hold whole gradients, and gather bfloat16."""
    model = replace(LLAMA, unroll=LLAMA.layers)
    setting = replace(SETTING, workload=replace(SETTING.workload, model=model), zero=zero)
    plan = estimate(setting, Division(fsdp=8, microbatches=16), "full")
    plain = estimate(setting, Division(data=8, microbatches=16), "full")
    assert plan.counts.sent == pytest.approx(plain.counts.sent * 6 / 8)
    state = plan.memory.total - plan.memory.activations
    assert state / setting.workload.parameters == pytest.approx(6 + 12 / 8)
    assert f"--sharding.zero {zero}" in plan.options
    assert any(mesh.stage > 1 and mesh.fsdp > 1 for mesh in divisions(setting, 16))


def test_a_slow_network_makes_the_search_choose_stage_2_of_zero():
    """The batch is too small to hide the second all-gather of ZeRO-3 behind its computation."""
    slow = Setting(Workload(LLAMA, 8192, 32), replace(SETTING.hardware, network=1e9))
    plan = next(each for each in search_stages_of_zero(slow, 16) if each.division.fsdp == 16)
    assert plan.zero == 2 and "--sharding.zero 2" in plan.options


def test_adapters_get_stage_1_of_zero_also_in_pipelines_and_replicas():
    """ZeRO-2 would store shards beside the whole arrays, which are gathered in float32."""
    workload = replace(SETTING.workload, batch=16, sequence=512, adapters=2**28, rank=128)
    setting = replace(SETTING, workload=workload)
    plans = search_stages_of_zero(setting, 4)
    plan = next(each for each in plans if each.division.fsdp == each.division.stage == 2)
    assert plan.zero == 1 and "--sharding.zero 1" in plan.options
    assert replicated_plans(setting, 16)[0].plan.zero == 1


@pytest.mark.parametrize(("zero", "size"), [(1, 4), (2, 2 + 4 / 8)])
def test_after_step_makes_stage_1_of_zero_keep_float32(zero, size):
    experiment = Experiment(LLAMA, TextConfig(batch=8), after_step=lambda model: None)
    setting = replace(setting_of(experiment, SETTING.hardware), zero=zero)
    memory = estimate(setting, Division(fsdp=8), "full").memory
    assert memory.parameters == pytest.approx(size * setting.workload.parameters)


def test_copies_of_a_pipeline_with_stage_1_of_zero_sum_only_their_shards():
    def plan(data):
        setting = replace(SETTING, workload=replace(SETTING.workload, batch=64 * data), zero=1)
        return estimate(setting, Division(data=data, fsdp=8, stage=2, microbatches=8), "full")

    shard = plan(1).memory.optimizer / 2  # in float32; an all-reduce of two devices sends it once
    assert plan(2).counts.sent - plan(1).counts.sent == pytest.approx(shard)


@pytest.mark.parametrize(("remat", "first"), [("none", "zb-v"), ("full", "interleaved")])
def test_recomputation_decides_which_schedule_idles_least(remat, first):
    setting = replace(SETTING, workload=replace(SETTING.workload, batch=8, sequence=2048))
    plans = ranked_schedules(setting, estimate(setting, Division(stage=4, microbatches=8), remat))
    assert min(plans, key=lambda name: plans[name].time.idle).split()[0] == first
