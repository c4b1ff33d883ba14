"""Exports a model as a folder for `transformers`, with its tokenizer or its image processor."""

from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from flax import nnx

from research.base.file_status import exists
from research.data.schema import ImageInputs, Labels, Schema, TextInputs, Values
from research.data.schema.encoding import tokenizer_of
from research.data.tokenizers.auto_tokenizer import VOCABULARIES
from research.data.tokenizers.tokenizer import (
    SubwordTokenizer,
    Tokenizer,
    special_tokens,
    write_tokenizer,
)
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform
from research.hosts.group.processes import on_process_0
from research.models import TransformerConfig, huggingface
from research.models.classifiers import ClassifierConfig, ImageClassifierConfig
from research.models.huggingface import find_model
from research.models.huggingface.classifier_weights import (
    Outputs,
    export_classifier,
    export_processor,
)
from research.models.huggingface.config_json import completed
from research.models.huggingface.families import write_config
from research.models.huggingface.tensors import read_json
from research.models.wrapping.lora import merged, unmerged
from research.pytorch.hub.configs import ConvertedConfig
from research.recipe.evaluation.one_model import evaluator_of
from research.run_folder.storage.disk_errors import matching
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.results.export_check import check_export
from research.runs.results.trained_model import TrainedModel

if TYPE_CHECKING:
    from research.pytorch.hub.modules import HubModel


def fits_hugging_face(trained: TrainedModel, experiment: Experiment) -> bool:
    """Returns whether `transformers` has the model. Warns of a transformer that it lacks."""
    model = experiment.model
    if trained.is_ensemble:
        return False
    if not isinstance(model, TransformerConfig):
        return _is_pretrained_classifier(experiment) or _is_converted_language_model(trained, model)
    try:
        write_config(model.complete(trained._engine.single.built.specification))
    except UserError as error:
        inform(f"this export has --format jax, because {error}")
        return False
    return True


def _is_converted_language_model(trained: TrainedModel, model: object) -> bool:
    specification = trained._engine.single.built.specification
    return isinstance(model, ConvertedConfig) and model.architecture(specification).task == "tokens"


def _is_pretrained_classifier(experiment: Experiment) -> bool:
    """Returns whether the run has fine-tuned a Hugging Face classifier, whose files it can fill."""
    place = experiment.run.initialize_from
    return isinstance(experiment.model, ClassifierConfig | ConvertedConfig) and is_hugging_face(
        place
    )


def export_for_hugging_face(
    trained: TrainedModel,
    experiment: Experiment,
    tokenizer: Tokenizer | None,
    destination: Path,
) -> None:
    """Writes a Hugging Face folder, and checks it if the model came from one.

    All processes must call this. No host holds more than one tensor of a transformer beside its
    shards, except for that check.
    """
    model, place = experiment.model, experiment.run.initialize_from
    engine, state = trained._engine, trained._state
    if trained.is_ensemble:
        raise UserError(
            "a Hugging Face folder holds one model, but this run has trained an ensemble: use "
            "--format jax, which has all members"
        )
    if isinstance(model, TransformerConfig):
        if tokenizer is None:
            raise UserError("this run has no tokenizer for a Hugging Face folder: use --format jax")
        module = trained.placed_modules()[0]
        if isinstance(module, nnx.Module):
            parameters = unmerged(module)
        else:
            parameters = evaluator_of(engine).parameters(state)
        tokens = special_tokens(tokenizer)
        huggingface.export(
            model, engine.single.built.specification, parameters, destination, tokens
        )
        on_process_0(lambda: add_tokenizer(tokenizer, destination))
    elif _is_converted_language_model(trained, model):
        cast("HubModel", trained.module).save(destination)
        if tokenizer is not None:
            on_process_0(lambda: add_tokenizer(tokenizer, destination))
    elif place is not None and _is_pretrained_classifier(experiment):
        _export_classifier(trained, model, find_model(place, weights=False), destination)
    else:
        raise UserError(
            f"this run trained a {type(model).__name__}, but only transformers and pretrained "
            "models have a Hugging Face folder: use --format jax"
        )
    check_export(trained, experiment, destination)


def _export_classifier(trained: TrainedModel, model: object, source: Path, folder: Path) -> None:
    outputs = outputs_of(trained)
    if isinstance(model, ConvertedConfig):
        cast("HubModel", trained.module).save(folder, outputs)
    else:
        if isinstance(model, ImageClassifierConfig):
            model = _with_crop_of_training(model, trained.schema)
        parameters = merged(trained.module)
        on_process_0(lambda: export_classifier(model, parameters, outputs, source, folder))
    on_process_0(lambda: add_preprocessing(model, trained.schema, source, folder))


def add_preprocessing(model: object, schema: Schema, source: Path, folder: Path) -> None:
    """Writes a classifier's tokenizer, or the image processor of a converted one."""
    if not isinstance(model, ImageClassifierConfig):
        add_tokenizer_of_classifier(model, schema, source, folder)
    elif isinstance(model, ConvertedConfig):
        export_processor(_with_crop_of_training(model, schema), source, folder)


def outputs_of(trained: TrainedModel) -> Outputs:
    """Returns the meaning of a classifier's outputs."""
    targets = trained.schema.targets
    if isinstance(targets, Values):
        names = [column.name for column in targets.columns]
        if trained.has_logits:
            return Outputs(names, "multi_label_classification")
        means = np.array([column.mean for column in targets.columns], np.float32)
        deviations = np.array([column.deviation for column in targets.columns], np.float32)
        return Outputs(names, "regression", (means, deviations))
    if isinstance(targets, Labels):
        return Outputs(targets.names, "multi_label_classification")
    numbers = [*map(str, range(trained._engine.single.built.specification.outputs))]
    return Outputs(getattr(targets, "names", None) or numbers)


def add_tokenizer_of_classifier(model: object, schema: Schema, source: Path, folder: Path) -> None:
    """Writes a tokenizer with which a pipeline makes the run's inputs, also in a batch."""
    if isinstance(schema.any_inputs, TextInputs):
        tokenizer = copy(tokenizer_of(schema.any_inputs))
        # With `truncation=True`, a pipeline then cuts a text where `predict` does.
        tokenizer.settings = tokenizer.settings | {"model_max_length": schema.any_inputs.context}
    elif any(exists(source / name) for name in VOCABULARIES):  # the data were arrays of tokens
        tokenizer = SubwordTokenizer.of_folder(source)
    else:
        return
    names = ["input_ids", "attention_mask"]
    # GPT-2 would add the embeddings of any token types.
    if completed(read_json(source / "config.json")).get("type_vocab_size", 0) > 1:
        names.insert(1, "token_type_ids")
    side = "left" if getattr(model, "pads_left", False) else "right"
    settings = {"model_input_names": names, "padding_side": side, "truncation_side": "right"}
    tokenizer.settings = tokenizer.settings | settings
    add_tokenizer(tokenizer, folder)


def _with_crop_of_training(model: ImageClassifierConfig, schema: Schema) -> ImageClassifierConfig:
    """Returns `model` with the share of an image that it has seen. Only files get its own crop."""
    inputs = schema.any_inputs
    if not isinstance(inputs, ImageInputs) or inputs.framing == "stretch":
        return replace(model, crop=None)
    return model if inputs.framing == "crop" else replace(model, crop=1.0)


def add_tokenizer(tokenizer: Tokenizer, destination: Path) -> None:
    """Writes the tokenizer beside the weights of a model."""
    write_tokenizer(tokenizer, destination)
    for weights in matching(destination, "*.safetensors"):  # only their owner may read them
        weights.chmod((destination / "tokenizer.json").stat().st_mode)
