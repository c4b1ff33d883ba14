"""Law 4 for one model: the compiled step sends the bytes that theory states, and no others."""

from collections.abc import Callable
from typing import Any

import jax
import pytest

from research.cost.expected_communication import (
    SMALL,
    STATISTICS,
    TOLERANCE,
    Traffic,
    expected,
    traffic,
)
from research.cost.inspect_program import compiled_ticks
from research.cost.step import Step
from research.experiment import MeshConfig, PipelineConfig
from research.models.decoder import transformer
from research.models.stacks import blocks
from research.parallel.compiling.collectives import collectives
from research.parallel.spmd.layout import constrain
from tests.laws.models import deep
from tests.laws.run import Run

# The kinds of parallelism one by one, and together: mesh, model, microbatches, schedule.
ROWS: dict[str, tuple[MeshConfig, str, int, str]] = {
    "data8": (MeshConfig(data=8), "gpt2", 1, ""),
    "data8-microbatches": (MeshConfig(data=8), "llama", 2, ""),
    "fsdp8": (MeshConfig(data=1, fsdp=8), "gpt2", 1, ""),
    "fsdp8-recomputed": (MeshConfig(data=1, fsdp=8), "llama", 1, ""),
    "fsdp4-data2": (MeshConfig(data=2, fsdp=4), "gpt2", 1, ""),
    "fsdp4-data2-microbatches": (MeshConfig(data=2, fsdp=4), "llama", 2, ""),
    "tensor4-data2": (MeshConfig(data=2, tensor=4), "gpt2", 1, ""),
    "tensor2-fsdp2-data2": (MeshConfig(data=2, fsdp=2, tensor=2), "llama", 1, ""),
    "gpipe-stage4-data2": (MeshConfig(stage=4, data=2), "gpt2", 8, "gpipe"),
    "interleaved-stage2-data4": (MeshConfig(stage=2, data=4), "gpt2", 4, "interleaved"),
    "1f1b-stage4-data2": (MeshConfig(stage=4, data=2), "gpt2", 8, "1f1b"),
    "chunks-stage4-data2": (MeshConfig(stage=4, data=2), "gpt2", 8, "1f1b"),
    "1f1b-stage2-fsdp4": (MeshConfig(stage=2, data=1, fsdp=4), "llama", 4, "1f1b"),
    "shared-head-stage2-fsdp4": (MeshConfig(stage=2, data=1, fsdp=4), "llama", 4, "1f1b"),
    "1f1b-stage2-tensor4": (MeshConfig(stage=2, data=1, tensor=4), "gpt2", 4, "1f1b"),
    "1f1b-lockstep-stage2-tensor4": (MeshConfig(stage=2, data=1, tensor=4), "gpt2", 4, "1f1b"),
    "1f1b-lockstep-stage2-fsdp4": (MeshConfig(stage=2, data=1, fsdp=4), "llama", 4, "1f1b"),
    "zb-v-stage2-data4": (MeshConfig(stage=2, data=4), "gpt2", 4, "zb-v"),
    "ring-context4-data2": (MeshConfig(data=2, context=4), "llama", 1, ""),
    "heads-context4-data2": (MeshConfig(data=2, context=4), "llama", 1, ""),
    "expert4-data2": (MeshConfig(data=2, expert=4), "mixture", 1, ""),
    "expert4-data2-dropless": (MeshConfig(data=2, expert=4), "mixture-dropless", 1, ""),
}


def of_row(name: str) -> tuple[list[Any], Step]:
    """Returns the collectives of a row's compiled step, and what its theory is about."""
    mesh, model, microbatches, schedule = ROWS[name]
    case = deep(model)
    if model == "llama":
        # 341 hidden units divide by nothing: another law's concern. With these, layers outweigh the
        # embedding, which 1f1b gathers in every phase, or (JAX 0.12) once for all of them.
        case = case.with_model(hidden=256)
    if name.startswith("heads"):
        case = case.with_model(context_parallelism="all_to_all")
    if name.startswith("shared-head"):  # the head is large enough for the stages to share it
        case = case.with_model(hidden=128)
    if name.startswith("chunks"):  # the stages still share the head by tokens
        case = case.with_model(max_logits=80)
    pipeline = PipelineConfig(schedule or "1f1b", skip_idle="lockstep" not in name)
    run = Run(case, mesh, microbatches=microbatches, pipeline=pipeline)
    step = Step.of(run.engine, case.model, case.data.batch, pipeline)
    return collectives(run.program(), step.mesh), step


def assert_as_stated(rows: list[Traffic]) -> None:
    total = sum(row.wire for row in rows)
    for row in rows:
        what = f"{row.kind} over {' × '.join(row.axes)}"
        if row.expected is None:  # norms and counts
            assert row.wire < TOLERANCE * total and row.payload <= row.calls * SMALL, (
                f"stray {what}: {row.wire:.0f} bytes, most of it from {row.largest}"
            )
        else:
            assert row.wire == pytest.approx(row.expected, rel=TOLERANCE, abs=STATISTICS), (
                f"{what}: {row.wire:.0f} bytes, {row.expected:.0f} by theory; {row.largest}"
            )


@pytest.mark.ci_cases("1f1b-stage2-fsdp4", "shared-head-stage2-fsdp4")
@pytest.mark.parametrize("name", ROWS)
def test_the_compiled_step_sends_what_theory_states(name: str) -> None:
    found, step = of_row(name)
    rows = list(traffic(found, expected(step)))
    assert_as_stated(rows)
    assert sum(row.wire for row in rows if row.expected) > 1e5
    if step.mesh["stage"] > 1:
        assert compiled_ticks(found) == len(step.ticks.messages())
        assert step.ticks.schedule.skips_idle == ("lockstep" not in name)


@pytest.mark.exhaustive
def test_fully_sharded_is_gathers_and_scatters_and_nothing_else_of_that_size() -> None:
    found, step = of_row("fsdp8-recomputed")
    leaves = jax.tree.leaves(step.engine.abstract_state.parameters)
    whole = 4 * sum(leaf.size for leaf in leaves if "fsdp" in str(leaf.sharding.spec))
    large = [each for each in found if each.payload > 1024]  # more than two norms
    assert {each.kind for each in large} == {"all-gather", "reduce-scatter"}
    gathered = sum(each.calls * each.payload for each in large if each.kind == "all-gather")
    scattered = sum(each.calls * each.payload for each in large if each.kind == "reduce-scatter")
    head = 4 * 2 * 80 * 32  # embedding and head are gathered once: they are used in no loop
    assert gathered == 2 * whole - head
    assert scattered == whole


@pytest.mark.exhaustive
def test_replicated_gradients_are_reduced_together() -> None:
    """Norms and biases of a layer, and what is no layer's, in one call each: not one by one."""
    found, _ = of_row("data8")
    in_layers, outside = (
        [each for each in found if (each.calls > 1) == many and each.payload > 4]
        for many in (True, False)
    )
    assert len(in_layers) == 1 and in_layers[0].calls == 4
    assert len(outside) == 1


def stray_gather(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between layers, all tokens to every device."""
    block = transformer.Block.__call__

    def whole(self: Any, x: jax.Array, *others: Any, **named: Any) -> Any:
        x = jax.lax.with_sharding_constraint(x, jax.sharding.PartitionSpec())
        return block(self, constrain(x, "batch", "sequence", None), *others, **named)

    monkeypatch.setattr(transformer.Block, "__call__", whole)


def stray_second_gather(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each layer also gathers twice its weights, so that XLA cannot merge the two messages."""
    gather = blocks.gather_module

    def twice(block, x, dtype):
        whole, x = gather(block, x, dtype)
        doubled, x = gather(jax.tree.map(lambda weight: 2 * weight, block), x, dtype)
        return jax.tree.map(lambda two, one: two - one, doubled, whole), x

    monkeypatch.setattr(blocks, "gather_module", twice)


@pytest.mark.exhaustive
@pytest.mark.parametrize("stray", [stray_gather, stray_second_gather])
def test_a_stray_all_gather_breaks_the_law(
    stray: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    stray(monkeypatch)
    found, step = of_row("fsdp8-recomputed")
    with pytest.raises(AssertionError, match=r"all-gather over fsdp|stray"):
        assert_as_stated(list(traffic(found, expected(step))))
