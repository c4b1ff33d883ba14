"""Exports an adapter without its frozen weights.

`peft` reads the LoRA adapter of a language model or of a converted model. Any other adapter becomes
`adapter.safetensors`, which is the `weights.safetensors` of `export_jax.py` without the frozen
weights. `adapter.json` has its settings and its base.
"""

import json
from pathlib import Path

import jax
from flax import nnx

from research.base import Tree
from research.base.configuration import to_json
from research.data.tokenizers.tokenizer import Tokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.processes import on_process_0
from research.models import TransformerConfig, huggingface
from research.models.frozen import is_frozen
from research.models.wrapping.lora import LoRA
from research.parallel.layer_stacks.rows import Layers
from research.pytorch.hub.configs import ConvertedConfig
from research.run_folder.storage.folder import write_atomically
from research.runs.results.export_check import check_export
from research.runs.results.export_hugging_face import (
    add_preprocessing,
    add_tokenizer,
    fits_hugging_face,
    outputs_of,
)
from research.runs.results.export_jax import Weights, arrays_by_name, as_layers, write_weights
from research.runs.results.trained_model import TrainedModel


def export_adapter(
    trained: TrainedModel,
    experiment: Experiment,
    tokenizer: Tokenizer | None,
    destination: Path,
    needs_peft: bool,
) -> None:
    """Writes a model without its frozen weights: for `peft` if that knows it. All processes must
    call this. Raises UserError if the caller `needs_peft`, and `peft` does not know the adapter."""
    model, adapter, base = experiment.model, experiment.adapter, experiment.run.initialize_from
    if adapter is None:
        raise UserError("this run trained a whole model, not an adapter: leave --only-adapter out")
    modules: list[Tree] = trained.placed_modules()
    is_one_lora = isinstance(adapter, LoRA) and not adapter.trained and not trained.is_ensemble
    peft_knows_names = isinstance(model, TransformerConfig | ConvertedConfig)
    if is_one_lora and peft_knows_names and fits_hugging_face(trained, experiment):
        assert isinstance(adapter, LoRA) and base
        [module] = modules
        matrices = nnx.state(module, nnx.All(nnx.Param, nnx.Not(is_frozen)))
        nnx.update(module, jax.tree.map(lambda array: Layers.of(array).on_host(), matrices))
        outputs = None
        if isinstance(model, TransformerConfig):
            arguments = (model, trained._engine.single.built.specification, module, adapter, base)
            on_process_0(lambda: huggingface.export_adapter(*arguments, destination))
        else:
            outputs = outputs_of(trained)
            on_process_0(lambda: module.save_adapter(destination, adapter, base, outputs))
            if module.architecture.task != "tokens":
                source = huggingface.find_model(base, weights=False)
                on_process_0(lambda: add_preprocessing(model, trained.schema, source, destination))
        if tokenizer is not None:
            on_process_0(lambda: add_tokenizer(tokenizer, destination))
        check_export(trained, experiment, destination, outputs)
        return
    if needs_peft:
        raise UserError(
            "--format huggingface has only the LoRA adapter of one language model, without "
            "--adapter.trained: leave --format out"
        )
    arrays: Weights = {}
    for number, module in enumerate(modules):
        state = nnx.state(module, nnx.Not(nnx.Any(nnx.RngState, is_frozen)))
        arrays |= arrays_by_name(state, number if trained.is_ensemble else None)
    write_weights(destination / "adapter.safetensors", as_layers(arrays))
    settings = json.dumps({"adapter": to_json(adapter), "base": base}, indent=2) + "\n"
    on_process_0(lambda: write_atomically(destination / "adapter.json", settings))
