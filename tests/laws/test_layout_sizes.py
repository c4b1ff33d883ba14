"""Laws 1 and 6: a size that a mesh cannot divide is an error, which names sizes that it can."""

import pytest

from research.errors import UserError
from research.experiment import MeshConfig, PipelineConfig
from tests.laws.models import MODELS, deep
from tests.laws.run import Run, on_one_device


def test_heads_that_do_not_divide_name_those_that_do() -> None:
    mesh = MeshConfig(data=2, tensor=4)
    case = MODELS["gpt2"]
    with pytest.raises(UserError) as error:
        Run(case.with_model(width=36, heads=6), mesh)
    sentence = str(error.value)
    assert "heads 6 does not divide over tensor = 4: use heads 4 or 8" in sentence
    assert "or a mesh with tensor = 2" in sentence
    for heads in (4, 8):
        Run(case.with_model(width=8 * heads, heads=heads), mesh)
    Run(case.with_model(width=36, heads=6), MeshConfig(data=4, tensor=2))


def test_a_batch_that_does_not_divide_names_those_that_do() -> None:
    case = MODELS["linear"]
    with pytest.raises(UserError) as error:
        Run(case.with_data(batch=12), MeshConfig(data=4, fsdp=2))
    sentence = str(error.value)
    assert "batch 12 does not divide over data × fsdp = 8: use --data.batch 16" in sentence
    initial = on_one_device(case).initial
    Run(case.with_data(batch=16), MeshConfig(data=4, fsdp=2)).trace(initial, 1)
    Run(case.with_data(batch=12), MeshConfig(data=2, fsdp=2)).trace(initial, 1)


@pytest.mark.parametrize(
    ("form", "length", "context", "product", "lengths", "smaller"),
    [
        ("ring", 100, 4, "context 4 × 2 chunks = 8", "96 or 104", 2),
        ("ring", 16, 8, "", "", None),
        ("ring", 8, 8, "context 8 × 2 chunks = 16", "16", 4),
        ("ring", 33, 2, "context 2 × 2 chunks = 4", "32 or 36", 1),
        ("gather", 100, 8, "context 8", "96 or 104", 4),
        ("gather", 8, 8, "", "", None),
    ],
)
def test_a_sequence_that_does_not_divide_names_those_that_do(
    form: str, length: int, context: int, product: str, lengths: str, smaller: int | None
) -> None:
    case = MODELS["llama"].with_model(context_parallelism=form).with_data(context=length)
    mesh = MeshConfig(data=8 // context, context=context)
    if smaller is None:
        Run(case, mesh)
        return
    with pytest.raises(UserError) as error:
        Run(case, mesh)
    assert str(error.value) == (
        f"{product} does not divide the sequence of {length} tokens: use --data.context {lengths}, "
        f"or --mesh.context {smaller}"
    )
    # Every way out that the error names is one.
    Run(case, MeshConfig(data=8 // smaller, context=smaller))
    for fitting in lengths.split(" or "):
        Run(case.with_data(context=int(fitting)), mesh)


@pytest.mark.parametrize(
    ("name", "mesh", "axis"),
    [
        ("linear", MeshConfig(data=2, tensor=4), "tensor"),
        ("gpt2", MeshConfig(expert=2), "expert"),
        ("mlp", MeshConfig(context=2), "context"),
        ("mlp", MeshConfig(stage=2), "stage"),
    ],
)
def test_an_axis_that_nothing_uses_is_refused(name: str, mesh: MeshConfig, axis: str) -> None:
    sentence = f"does not use `{axis}` = {getattr(mesh, axis)}: set --mesh.{axis} 1"
    with pytest.raises(UserError, match=sentence):
        Run(MODELS[name], mesh)


def test_replicas_for_an_algorithm_of_one_model_are_refused() -> None:
    with pytest.raises(UserError, match="--mesh.replica 2 needs several models, and .* trains one"):
        Run(MODELS["gpt2"], MeshConfig(replica=2))


def test_layers_that_do_not_divide_over_stages_are_named() -> None:
    case, mesh = deep("gpt2"), MeshConfig(stage=4, data=2)
    six = case.with_model(layers=6)
    with pytest.raises(UserError, match="has 6 blocks, too few for 4 stages × 2 rounds: use 8"):
        Run(six, mesh, microbatches=4, pipeline=PipelineConfig("interleaved", 2))
    with pytest.raises(UserError, match="2 microbatches are fewer than the 4 stages"):
        Run(case, mesh, microbatches=2)
