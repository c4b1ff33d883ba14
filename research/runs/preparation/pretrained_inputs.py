"""Gives a model the inputs of its pretraining: the same scales, categories, pixels or tokens."""

from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from research.base.file_status import exists, is_file
from research.base.paths import is_address
from research.data import (
    Dataset,
    ImageFolderConfig,
    SubwordTokenizer,
    TextConfig,
    load_data,
    read_rows,
)
from research.data.images.config import SIZE
from research.data.schema import ArrayInputs, ImageInputs, Schema, TableInputs, TextInputs
from research.data.schema.encoding import tokenizer_of
from research.data.schema.stated import stated_schema, takes_schema, with_schema
from research.data.streams import Stream
from research.data.tables.config import TableFile
from research.data.tables.labeled_texts import LabeledTextConfig
from research.data.texts.chat import ChatConfig
from research.data.texts.text import takes_tokenizer
from research.data.tokenizers.tokenizer import as_subwords
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, log
from research.models import huggingface
from research.models.classifiers import BertConfig, ImageClassifierConfig
from research.models.huggingface.classifiers import read_classifier
from research.models.huggingface.config_json import NoPort
from research.pytorch.hub.configs import ConvertedTextConfig
from research.recipe import ModelConfig
from research.run_folder.storage.disk_errors import matching
from research.run_folder.storage.folder import RunFolder, complete_steps
from research.run_folder.storage.json_files import read_json
from research.run_folder.storage.remote_runs import working_folder
from research.runs.preparation.pretrained import (
    chosen_checkpoint,
    find_start,
    is_hugging_face,
    is_run,
)


def with_fixed_start(experiment: Experiment) -> Experiment:
    """Returns the experiment of a new run, with the step of its initial weights and with their
    encoding of the data. Raises UserError if there are no such weights."""
    if (place := experiment.run.initialize_from) is None:
        return experiment
    experiment.check()
    kind, path, step = find_start(place)
    is_local = (
        path.is_absolute() or "/" not in place or any(map(is_run, matching(path.parent, "*")))
    )
    if not (exists(path) or is_address(place)) and (is_local or kind != "huggingface"):
        raise UserError(
            f"there is no folder or file {path}: give --run.initialize-from a run, an export, an "
            "Orbax tree, safetensors, or a name on the Hub such as openai-community/gpt2"
        )
    if kind == "huggingface":
        return _with_added_tokens(experiment, huggingface.find_model(place, weights=False))
    folder = path.parent if is_file(path) else path
    if kind == "run":
        run = RunFolder.existing(path)
        folder, step = run.path, chosen_checkpoint(run, step)
    elif kind == "orbax" and (steps := complete_steps(path)) and step is None:
        step = steps[-1]
    if not is_address(place):
        place = str(path.absolute())
    elif find_start(place).step is not None:
        place = place.rpartition("@")[0]
    experiment = experiment.replace(initialize_from=place if step is None else f"{place}@{step}")
    return with_encoding_of(folder, experiment)


def _with_added_tokens(experiment: Experiment, folder: Path) -> Experiment:
    """Returns `experiment`, whose model has a row for each token of the tokenizer in `folder`."""
    description = read_json(folder / "config.json")
    rows = (description.get("text_config") or description).get("vocab_size")
    if not rows or getattr(experiment.model, "vocabulary_size", 0) not in (rows, None):
        return experiment
    size = 0
    with suppress(UserError):  # arrays of tokens need no tokenizer, and other data report the error
        size = SubwordTokenizer.of_folder(folder).size
    if size <= rows:
        return experiment
    log(f"the tokenizer has {size:,} tokens, so the model's {rows:,} embeddings grow by their mean")
    return experiment.replace({"model.vocabulary_size": size})


def with_encoding_of(folder: Path, experiment: Experiment) -> Experiment:
    """Returns `experiment`, whose data have the tokenizer or the schema of a run or an export.

    The data keep what they state themselves. Targets that the schema does not know get their own
    encoding. Raises UserError if a table lacks the columns of the schema.
    """
    data: Any = experiment.data
    if isinstance(data, TextConfig):
        tokenizer = RunFolder(folder).read("tokenizer", missing_ok=True)
        kind = tokenizer.get("kind")
        if not tokenizer or kind == "byte" or not takes_tokenizer(data, kind):
            return experiment
        return experiment.replace({"data.tokenizer": str(folder.absolute())})
    if not (takes_schema(data) and exists(folder / "schema.json")):
        return experiment
    parent, stated = _as_stated(Schema.read(folder / "schema.json")), stated_schema(data)
    if stated.inputs is not None or parent.inputs is None:
        return experiment
    schemas = [replace(stated, inputs=parent.inputs)]
    has_names = hasattr(data, "schema") and parent.targets is not None
    if has_names and stated.targets is None:
        schemas.insert(0, replace(schemas[0], targets=parent.targets))
    problem = None
    for schema in schemas:
        try:
            load_data(kept := with_schema(data, schema))
        except UserError as error:
            problem = error
            continue
        log(f"the {'data' if schema.targets else 'inputs'} keep their encoding in {folder}")
        return replace(experiment, data=kept)
    load_data(data)  # raises the mistakes of the data themselves
    text = f"the data do not fit the encoding in {folder / 'schema.json'}"
    if isinstance(parent.inputs, TableInputs):
        raise UserError(f"{text} ({problem}): correct them, or state another with --data.schema")
    inform(f"{text}, so they get their own ({problem})")
    return experiment


def _as_stated(part: Any) -> Any:
    """Returns a part of a schema whose values the new data have not decided."""
    if isinstance(part, tuple):
        return tuple(map(_as_stated, part))
    if not is_dataclass(part) or isinstance(part, type):
        return part
    values = {field.name: _as_stated(getattr(part, field.name)) for field in fields(part)}
    reset = {"origin": "stated", "weights": None}
    return replace(part, **values | {name: reset[name] for name in reset if name in values})


def check_tokenizer(place: str, data: Dataset) -> None:
    """Raises UserError if the weights at `place` belong to another tokenizer than `data` has."""
    kind, source, _ = find_start(place)
    if kind == "huggingface":
        source = huggingface.find_model(place)
        has_images = len(data.specification.shape) > 1
        with suppress(NoPort):
            if has_images or read_classifier(source) is not None:
                return
        inputs = data.schema and data.schema.any_inputs
        tokenizer = tokenizer_of(inputs) if isinstance(inputs, TextInputs) else data.tokenizer
        if tokenizer is None:  # such as arrays: only their user knows what the numbers mean
            _check_tokens(place, data, read_json(source / "config.json").get("vocab_size"))
            return
        fits = SubwordTokenizer.of_folder(source).has_tokens_of(tokenizer)
    else:
        source = source.parent if is_file(source) else working_folder(source)
        if data.tokenizer is None or not RunFolder(source).has("tokenizer"):
            return
        fits = SubwordTokenizer.of_folder(source).has_tokens_of(as_subwords(data.tokenizer))
    if not fits:
        raise UserError(
            f"the weights of {place} belong to its own tokenizer, but the data have another one: "
            f"use --data.tokenizer {place if kind == 'huggingface' else source}"
        )


def _check_tokens(place: str, data: Dataset, size: int | None) -> None:
    """Raises UserError unless a sample of the inputs can be tokens of a vocabulary of `size`."""
    examples = data.validation if isinstance(data.train, Stream) else data.train
    rows = read_rows(examples, np.arange(0, len(examples), len(examples) // 256 + 1))
    if isinstance(tokens := rows.get("inputs"), np.ndarray) and (
        tokens.dtype.kind not in "iu" or tokens.min() < 0 or tokens.max() >= (size or np.inf)
    ):
        raise UserError(
            f"the inputs are {tokens.dtype} from {tokens.min()} to {tokens.max()}, which are no "
            f"tokens of {place}: encode your texts with its tokenizer"
        )
    log(f"the data have no tokenizer, so their numbers are taken to be tokens of {place}")


def with_data_for_model(experiment: Experiment) -> Experiment:
    """Returns `experiment` with data that are read as its classifier needs them."""
    classifier = _classifier_of(experiment)
    if classifier is not None:
        experiment = classifier.with_data(experiment)
    if isinstance(experiment.data, ImageFolderConfig) and experiment.data.size is None:
        return replace(experiment, data=replace(experiment.data, size=SIZE))
    return experiment


def with_model_for_data(experiment: Experiment, data: Dataset) -> Experiment:
    """Returns `experiment` with a classifier that knows how `data` have encoded their records."""
    classifier = _classifier_of(experiment)
    if classifier is None or data.schema is None:
        return experiment
    return replace(experiment, model=classifier.config_for(data.schema))


class _ImageClassifier(NamedTuple):
    """A classifier that needs the size and the scale of its pretraining's images."""

    config: ImageClassifierConfig

    def with_data(self, experiment: Experiment) -> Experiment:
        """Returns `experiment`, whose image files are resized and normalized for the model."""
        data: Any = experiment.data
        if isinstance(data, TextConfig | ChatConfig):
            raise UserError(
                "this model classifies images, but the data are texts: use --data image-folder or "
                "--data images, or choose a language model"
            )
        if not isinstance(data, ImageFolderConfig):
            return experiment
        stated = stated_schema(data)
        if stated.inputs is not None:
            return experiment
        model: Any = self.config
        if data.size is not None:
            model = replace(model, size=data.size)
        inputs = ImageInputs(
            model.size,
            mean=model.mean,
            deviation=model.deviation,
            resize=None if model.crop is None else int(model.size / model.crop),
            interpolation=model.interpolation,
            framing="stretch" if model.crop is None else "crop",
        )
        data = with_schema(data, replace(stated, inputs=inputs))
        return replace(experiment, model=model, data=data)

    def config_for(self, schema: Schema) -> ModelConfig:
        """Returns the config with the mean and the deviation by which the data are normalized."""
        model: Any = self.config
        inputs = schema.any_inputs
        if model.data_mean is not None or not isinstance(inputs, ImageInputs | ArrayInputs):
            return model
        if inputs.mean is None or inputs.deviation is None:
            log(
                "the images are taken to have the scale of the model: if not, state theirs with "
                "--model.data-mean and --model.data-deviation, such as 0 and 1 for values up to 1"
            )
            return model
        white = 1 if isinstance(inputs, ImageInputs) else 255  # only arrays of bytes are scaled
        mean, deviation = (tuple(x / white for x in xs) for xs in (inputs.mean, inputs.deviation))
        return replace(model, data_mean=mean, data_deviation=deviation)


class _TextClassifier(NamedTuple):
    """A classifier that needs the tokenizer of its pretraining."""

    config: BertConfig | ConvertedTextConfig

    def with_data(self, experiment: Experiment) -> Experiment:
        """Returns `experiment`, whose table is read as texts with the model's tokenizer."""
        data: Any = experiment.data
        if isinstance(data, TableFile):
            data = _as_labeled_texts(data)
        place = experiment.run.initialize_from
        if isinstance(data, LabeledTextConfig) and data.tokenizer is None:
            data = replace(data, tokenizer=place if is_hugging_face(place) else None)
        return replace(experiment, data=data)

    def config_for(self, schema: Schema) -> ModelConfig:
        """Returns the config with the token between a pair of texts. Raises UserError if the data
        have another tokenizer."""
        model, inputs = self.config, schema.any_inputs
        if not isinstance(inputs, TextInputs):
            return model
        tokenizer = tokenizer_of(inputs)
        padding = tokenizer.special("pad_token")
        if isinstance(model, ConvertedTextConfig):  # `check_tokenizer` compares all its tokens
            model = replace(model, padding=padding)
        elif tokenizer.size > model.vocabulary_size:
            raise UserError("--data.tokenizer is not that of the model: leave it out")
        elif padding != model.padding:
            raise UserError(
                f"the tokenizer pads with token {padding}, but the model with {model.padding}: "
                "leave out --data.tokenizer, or use a copy of the model with the `pad_token_id` "
                f"{padding} in its config.json"
            )
        is_pair = len(inputs.columns) == 2
        return replace(model, separator=tokenizer.special("sep_token") if is_pair else None)


def _classifier_of(experiment: Experiment) -> _ImageClassifier | _TextClassifier | None:
    """Returns what adapts the model and the data to each other (None: they need nothing)."""
    if isinstance(experiment.model, ImageClassifierConfig):
        return _ImageClassifier(experiment.model)
    if isinstance(experiment.model, BertConfig | ConvertedTextConfig):
        return _TextClassifier(experiment.model)
    return None


def _as_labeled_texts(table: TableFile) -> LabeledTextConfig:
    """Returns the same settings for texts. Raises UserError for those that only tables have."""
    known, settings = {field.name for field in fields(LabeledTextConfig)}, {}
    for field in fields(table):
        if (value := getattr(table, field.name)) != field.default:
            if field.name not in known:
                raise UserError(
                    f"--data.{field.name.replace('_', '-')} does not apply to a model for texts: "
                    "leave it out, and name the column of texts with --data.inputs"
                )
            settings[field.name] = value
    if len(table.targets) > 1:
        raise UserError("a model for texts predicts one column: name only one in --data.target")
    settings["target"] = "".join(table.targets)
    return LabeledTextConfig(**settings)
