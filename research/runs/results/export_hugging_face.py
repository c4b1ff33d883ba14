"""Exports a model as a folder for `transformers`, with its tokenizer or its image processor."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from flax import nnx

from research.data.schema import ImageInputs, Schema
from research.data.tokenizers.tokenizer import Tokenizer, special_tokens, write_tokenizer
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform
from research.hosts.group.processes import is_first, on_process_0, to_host
from research.models import TransformerConfig, huggingface
from research.models.classifiers import ClassifierConfig, ImageClassifierConfig
from research.models.huggingface import find_model
from research.models.huggingface.classifier_weights import export_classifier, export_preprocessing
from research.models.huggingface.families import write_config
from research.models.wrapping.lora import unmerged
from research.pytorch.hub.configs import ConvertedConfig
from research.run_folder.storage.disk_errors import matching
from research.runs.preparation.pretrained import is_hugging_face
from research.runs.preparation.restore import stored_modules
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
        write_config(model.complete(trained._functions.specification))
    except UserError as error:
        inform(f"this export has --format jax, because {error}")
        return False
    return True


def _is_converted_language_model(trained: TrainedModel, model: object) -> bool:
    specification = trained._functions.specification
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
    """Writes a Hugging Face folder.

    All processes must call this. No host holds more than one tensor of a transformer beside its
    shards.
    """
    model, place = experiment.model, experiment.run.initialize_from
    functions, state = trained._functions, trained._state
    if trained.is_ensemble:
        raise UserError(
            "a Hugging Face folder holds one model, but this run has trained an ensemble: use "
            "--format jax, which has all members"
        )
    if isinstance(model, TransformerConfig):
        if tokenizer is None:
            raise UserError("this run has no tokenizer for a Hugging Face folder: use --format jax")
        module = stored_modules(functions, state)[0]
        if isinstance(module, nnx.Module):
            parameters = unmerged(module)
        else:
            parameters = functions.parameters(state)
        tokens = special_tokens(tokenizer)
        huggingface.export(model, functions.specification, parameters, destination, tokens)
        on_process_0(lambda: add_tokenizer(tokenizer, destination))
        return
    if _is_converted_language_model(trained, model):
        cast("HubModel", trained.module).save(destination)
        if tokenizer is not None:
            on_process_0(lambda: add_tokenizer(tokenizer, destination))
        return
    if place is None or not _is_pretrained_classifier(experiment):
        raise UserError(
            f"this run trained a {type(model).__name__}, but only transformers and pretrained "
            "models have a Hugging Face folder: use --format jax"
        )
    numbers = range(functions.specification.outputs)
    labels = getattr(trained.schema.targets, "names", None) or [*map(str, numbers)]
    source = find_model(place, weights=False)
    if isinstance(model, ImageClassifierConfig):
        model = replace(model, crop=_crop_in_training(model, trained.schema))
    if isinstance(model, ConvertedConfig):
        cast("HubModel", trained.module).save(destination, labels)
        on_process_0(lambda: export_preprocessing(model, source, destination))
        return
    parameters = to_host(functions.parameters(state), keep=is_first())
    on_process_0(lambda: export_classifier(model, parameters, labels, source, destination))


def _crop_in_training(model: ImageClassifierConfig, schema: Schema) -> float | None:
    """Returns the share of an image that the model has seen. Only files get its own `crop`."""
    inputs = schema.any_inputs
    if not isinstance(inputs, ImageInputs) or inputs.framing == "stretch":
        return None
    return model.crop if inputs.framing == "crop" else 1.0


def add_tokenizer(tokenizer: Tokenizer, destination: Path) -> None:
    """Writes the tokenizer beside the weights of a language model."""
    write_tokenizer(tokenizer, destination)
    for weights in matching(destination, "*.safetensors"):  # only their owner may read them
        weights.chmod((destination / "tokenizer.json").stat().st_mode)
