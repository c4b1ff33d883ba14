"""An unedited sequence model gets our attention, and can split its sequence over `context`."""

import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import research
from research import ComputeConfig
from research.errors import UserError
from research.recipe.findings import unreached
from research.runs.planning.inspect import inspect_experiment
from research.runs.preparation.prepare import prepare
from tests.laws.models import IMAGES
from tests.own_models.axes import (
    VOCABULARY,
    Built,
    assert_same,
    experiment_of,
    in_plain_flax,
    run_step_of,
    step_of,
    token_batch,
)
from tests.runs.test_plan_by_compiling import BASE, Config, needs_compiler


class Block(nnx.Module):
    def __init__(self, rngs):
        self.attention = nnx.MultiHeadAttention(4, 16, decode=False, use_bias=False, rngs=rngs)
        self.convolution = nnx.Conv(16, 16, 3, padding="CAUSAL", rngs=rngs)

    def __call__(self, x, mask):
        x = x + self.attention(x, mask=mask)
        return x + jnp.cumsum(jnp.tanh(self.convolution(x)), axis=1) / 4


class Net(nnx.Module):
    def __init__(self, rngs, has_padding=False):
        self.embed, self.has_padding = nnx.Embed(VOCABULARY, 16, rngs=rngs), has_padding
        self.blocks = nnx.List([Block(rngs) for _ in range(2)])

    def __call__(self, tokens):
        x, mask = self.embed(tokens), nnx.make_causal_mask(tokens)
        if self.has_padding:
            mask = nnx.combine_masks(mask, nnx.make_attention_mask(tokens > 0, tokens > 0))
        for block in self.blocks:
            x = block(x, mask)
        return self.embed.attend(x)


@pytest.mark.parametrize(
    ("mesh", "remat", "has_padding"),
    [
        ({"fsdp": 2, "context": 4}, "full", True),
        *(
            pytest.param(*case, marks=pytest.mark.exhaustive)
            for case in (
                ({"data": 2, "context": 4}, None, False),
                ({"context": 8}, None, True),
                ({"stage": 2, "context": 2, "fsdp": 2}, None, True),
            )
        ),
    ],
    ids=str,
)
def test_a_split_sequence_changes_nothing(mesh, remat, has_padding):
    batch, blocks = token_batch(), "blocks" if remat or "stage" in mesh else None
    model, compute = Built(lambda rngs: Net(rngs, has_padding)), ComputeConfig(remat=remat)
    single = run_step_of(model, mesh, blocks=blocks, compute=compute)
    result, plain = step_of(single, batch), Net(nnx.Rngs(0), has_padding)
    assert_same(result, *in_plain_flax(plain, result.parameters, batch, blocks and (blocks,)))
    [line] = {f"{note.text} {note.place}" for note in single.notes}
    assert "test_unedited_attention.py" in line
    assert ("by heads" if mesh["context"] <= 4 else "stays as it is") in line  # it has 4 heads


@pytest.mark.exhaustive
def test_a_run_prints_what_it_has_replaced(capsys):
    research.train(experiment_of(Built(Net)).replace({"mesh.context": 2, "run.steps": 1}))
    output = " ".join(capsys.readouterr().out.split())
    assert output.count("attention runs in blocks, causal, by heads over `context`") == 1


@pytest.mark.exhaustive
def test_a_sequence_that_does_not_divide_is_padded():
    batch = token_batch()
    result = step_of(run_step_of(Built(Net), {"context": 3}), batch)
    assert_same(result, *in_plain_flax(Net(nnx.Rngs(0)), result.parameters, batch, None))


def test_a_model_without_tokens_gets_a_warning_with_an_axis_that_helps():
    model = Built(lambda rngs: nnx.Sequential(jax.vmap(jnp.ravel), nnx.Linear(64, 10, rngs=rngs)))
    experiment = research.Experiment(model=model, data=IMAGES).replace({"mesh.context": 2})
    [warning] = unreached(prepare(experiment).training.engine.single)
    assert warning.endswith("repeat their work: use --mesh.fsdp in its place")


def test_a_context_mesh_needs_fused_attention():
    compute = research.ComputeConfig(fused_attention=False)
    with pytest.raises(UserError, match="--compute.fused-attention True"):
        run_step_of(Built(Net), {"context": 2}, compute=compute)


@pytest.mark.exhaustive
@needs_compiler
@pytest.mark.parametrize("kernel", ["cudnn", pytest.param("xla", marks=pytest.mark.exhaustive)])
def test_gpus_share_the_work_of_one_sequence(kernel):
    experiment = BASE.replace(model=Config(2, kernel=kernel), compute={"dtype": "bfloat16"})
    experiment = experiment.replace({"data.context": 256, "data.batch": 1, "mesh.data": 1})
    whole = inspect_experiment(experiment, "h100:1")
    split = inspect_experiment(experiment.replace({"mesh.context": 2}), "h100:2")
    assert whole.attention == split.attention == "cudnn"
    assert split.flops == pytest.approx(whole.flops)
