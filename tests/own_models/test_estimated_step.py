"""With our attention layer, a user's GPT is compiled into a step as fast as our transformer's."""

from dataclasses import dataclass
from importlib.util import find_spec

import pytest

from research.experiment import AdamW, Experiment, MeshConfig, TextConfig, TransformerConfig
from research.models.stacks.blocks import change_settings
from research.runs.planning.inspect import inspect_experiment
from tests.own_models.parallel_gpt import GPTConfig


@dataclass(frozen=True)
class Unrolled(GPTConfig):
    unroll: int = 1

    def build(self, specification, rngs):
        model = super().build(specification, rngs)
        change_settings(model.blocks, unroll=self.unroll)
        return model


@pytest.mark.exhaustive
@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=cuda13")
@pytest.mark.parametrize("unroll", [1, 12])
def test_the_estimate_for_h200_is_within_15_percent_of_our_transformer(unroll):
    sizes = {"layers": 12, "width": 768, "heads": 12, "dtype": "bfloat16", "unroll": unroll}
    data = TextConfig(tokenizer="bpe", vocabulary_size=50_304, context=1024, batch=128)
    settings = {"optimizer": AdamW(microbatches=8), "mesh": MeshConfig(data=2, tensor=2, stage=2)}
    own, ours = (
        inspect_experiment(Experiment(model, data, **settings), "h200:8")
        for model in (Unrolled(dropout=0.0, **sizes), TransformerConfig(bias=True, **sizes))
    )
    print(f"estimated step: {own.time.total:.4f} s, our transformer {ours.time.total:.4f} s")
    assert own.attention == "cudnn"
    assert own.time.matmuls == pytest.approx(ours.time.matmuls)  # the same matmuls
    assert own.time.total <= 1.15 * ours.time.total


@pytest.mark.exhaustive
@pytest.mark.skipif(find_spec("jax_plugins") is None, reason="needs make setup EXTRA=cuda13")
def test_a_pipeline_with_random_state_is_inspected_without_its_gpus():
    model = GPTConfig(layers=2, width=16, heads=2, dropout=0.0, dtype="bfloat16")
    settings = {"optimizer": AdamW(microbatches=2), "mesh": MeshConfig(data=1, stage=2)}
    found = inspect_experiment(
        Experiment(model, TextConfig(context=8, batch=4), **settings), "t4:2"
    )
    assert found.pipeline.forward_passes == 1
    assert any("no tensor cores for bfloat16" in warning for warning in found.warnings)
