"""Laws 1 and 4 for the forms of a transformer that only change its speed or its memory: the loss in
chunks, the forms for GPUs (computed here on a CPU), and matmuls of bfloat16."""

import pytest

from research.algorithms import Algorithm, DiLoCo, Synchronous
from research.cost.expected_communication import expected, traffic
from research.cost.step import Step
from research.experiment import MeshConfig, PipelineConfig
from research.models.decoder import transformer
from research.models.kernels import elementwise
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse
from research.parallel.kernels import log_normalizer
from research.recipe.evaluation.one_model import (
    loss_chunks,
)
from tests.laws.models import MESHES, MODELS, PIPELINES, SMALL, Case, deep
from tests.laws.run import OF_LARGEST, RELATIVE, Run, largest_error, on_one_device
from tests.laws.test_communication_of_models import assert_as_stated
from tests.laws.test_layout_of_models import assert_equal_traces

pytestmark = pytest.mark.exhaustive

FEW_LOGITS = 5 * 80
"""Logits of 5 tokens, so that every device has several chunks."""


@pytest.fixture
def use_forms_for_gpus(monkeypatch: pytest.MonkeyPatch):
    def use() -> None:
        for module in (log_normalizer, transformer, elementwise):
            monkeypatch.setattr(module, "platform", lambda: "gpu")

    return use


def run_on(case: Case, place: str) -> Run:
    """Returns the run of a case on a mesh or a pipeline of the tables, or on `one` device."""
    if place in PIPELINES:
        mesh, config, microbatches = PIPELINES[place]
        return Run(case, mesh, microbatches=microbatches, pipeline=config)
    return Run(case, None if place == "one" else MESHES[place])


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("gpt2", "data2-fsdp2-tensor2"),
        ("llama", "context2-fsdp2-tensor2"),
        ("llama-lora", "data8"),
        ("gpt2", "gpipe-stage4-data2"),
        ("llama", "1f1b-stage2-fsdp2-tensor2"),
    ],
)
def test_chunks_have_the_losses_and_gradients_of_all_logits(name: str, place: str) -> None:
    whole = on_one_device(deep(name))
    run = run_on(deep(name).with_model(max_logits=FEW_LOGITS), place)
    assert_equal_traces(run.trace(whole.initial), whole.trace)
    assert run.totals() == pytest.approx(whole.totals, rel=RELATIVE)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("gpt2", "data2-tensor4"),
        ("gemma", "context2-fsdp2-tensor2"),
        ("mixture", "expert2-fsdp2-tensor2"),
        ("llama", "1f1b-stage2-fsdp2-tensor2"),
    ],
)
def test_sequence_parallelism_computes_the_same(name: str, place: str) -> None:
    case = deep(name) if place in PIPELINES else MODELS[name]
    whole, run = on_one_device(case), run_on(case.with_model(sequence_parallel=True), place)
    assert_equal_traces(run.trace(whole.initial), whole.trace)
    assert run.totals() == pytest.approx(whole.totals, rel=RELATIVE)


def test_padding_of_chunks_does_not_count() -> None:
    case = SMALL["text"].with_data(context=17, batch=1)
    whole, run = on_one_device(case), Run(case.with_model(max_logits=FEW_LOGITS))
    assert loss_chunks(run.engine.single, 1) == 4
    assert_equal_traces(run.trace(whole.initial), whole.trace)
    assert run.totals() == pytest.approx(whole.totals, rel=RELATIVE)


def test_chunks_save_memory_and_repeat_no_matmul() -> None:
    case = SMALL["text"].with_model(vocabulary_size=4096)
    logits = 16 * 16 * 4096
    whole, chunks = (parse(Run(case.with_model(max_logits=logits // n)).program()) for n in (1, 8))
    largest = [
        max(array.size for visit in program.visits() for array in visit.instruction.arrays)
        for program in (whole, chunks)
    ]
    assert largest == [logits, logits // 8]
    assert matrix_flops(chunks) == matrix_flops(whole)


@pytest.mark.parametrize(
    "form", [{"max_logits": FEW_LOGITS}, {"products": "bfloat16"}], ids=["chunks", "bfloat16"]
)
@pytest.mark.parametrize("place", ["data8", "data2-fsdp2-tensor2"])
def test_a_form_sends_what_theory_states(form: dict[str, object], place: str) -> None:
    case = deep("llama").with_model(hidden=256, **form)
    run = run_on(case, place)
    step = Step.of(run.engine, case.model, case.data.batch, PipelineConfig())
    assert_as_stated(list(traffic(collectives(run.program(), step.mesh), expected(step))))


@pytest.mark.parametrize(
    ("case", "place"),
    [
        (SMALL["text"], "data8"),
        (MODELS["gpt2"], "context2-fsdp2-tensor2"),
        (MODELS["gemma"], "one"),
        (MODELS["gemma"], "data2-tensor4"),
        (MODELS["llama-lora"], "one"),
        (MODELS["mixture"], "data2-expert4"),
        (deep("llama"), "1f1b-stage4-data2"),
    ],
    ids=["small", "gpt2", "gemma", "gemma-tensor", "llama-lora", "mixture", "llama"],
)
def test_the_forms_for_gpus_compute_the_same(case: Case, place: str, use_forms_for_gpus) -> None:
    plain = on_one_device(case)
    use_forms_for_gpus()
    run = run_on(case, place)
    assert_equal_traces(run.trace(plain.initial), plain.trace)
    assert run.totals() == pytest.approx(plain.totals, rel=RELATIVE)


@pytest.mark.parametrize("place", ["data2-fsdp2-tensor2", "1f1b-stage2-data2-context2"])
def test_matmuls_of_bfloat16_agree_within_their_rounding(place: str) -> None:
    exact, case = on_one_device(deep("gpt2")), deep("gpt2").with_model(products="bfloat16")
    one, trace = on_one_device(case), run_on(case, place).trace(exact.initial)
    for step, of_one, of_float32 in zip(trace, one.trace, exact.trace, strict=True):
        assert step.loss == pytest.approx(of_one.loss, rel=RELATIVE)
        assert step.loss == pytest.approx(of_float32.loss, rel=RELATIVE)
        # A last bit of float32 can round a factor to the next bfloat16, which is 2^-8 away.
        # Measured: 0.0015 between meshes, and 0.005 from float32.
        assert largest_error(step.gradients, of_one.gradients)[0] < 2**-7
        assert OF_LARGEST < largest_error(step.gradients, of_float32.gradients)[0] < 2**-6


@pytest.mark.parametrize(
    ("algorithm", "mesh"),
    [
        (DiLoCo(replicas=4, period=2, schedule="vmap"), MeshConfig(replica=2, data=1, fsdp=2)),
        (Synchronous(), MeshConfig(data=2, fsdp=2)),
    ],
    ids=["diloco", "synchronous"],
)
def test_the_forms_work_inside_the_loops_of_algorithms(
    algorithm: Algorithm, mesh: MeshConfig, use_forms_for_gpus
) -> None:
    plain = Run(SMALL["text"], mesh, algorithm, microbatches=2)
    initial = plain.init()
    last = plain.trace(initial)[-1]
    use_forms_for_gpus()
    run = Run(SMALL["text"].with_model(max_logits=FEW_LOGITS), mesh, algorithm, microbatches=2)
    assert largest_error(run.trace(initial)[-1].state, last.state)[0] <= OF_LARGEST
