"""The configs of models that `transformers` defines, and that `from_torch` converts.

Like a ported family, such a config holds only the form of a model. Its weights come from
`--run.initialize-from`. Unlike one, it is an `adapter`: a run treats its module like a user's own.
"""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from flax import nnx

from research.base.configuration import NonNegativeInt, PositiveInt, adapter
from research.base.meanings import SHAPES, declare
from research.errors import UserError
from research.models.classifiers import ImageClassifierConfig
from research.models.huggingface.classifiers import read_preprocessing
from research.models.huggingface.tensors import read_json
from research.models.specification import Specification
from research.pytorch.entry import require_pytorch

if TYPE_CHECKING:
    from research.pytorch.hub.architecture import Architecture


@dataclass(frozen=True, kw_only=True)
class ConvertedConfig:
    """A model of `transformers`."""

    settings: str = field(default="{}", repr=False, metadata=declare(SHAPES))
    """Text of the model's config.json."""
    new_head: bool = False
    """Whether to replace the pretrained head even if it has as many classes as the data."""

    def architecture(self, specification: Specification) -> "Architecture":
        """Returns the model of `transformers` for these data. Raises UserError without PyTorch."""
        require_pytorch(f"the family {json.loads(self.settings).get('model_type')}")
        from research.pytorch.hub.architecture import Architecture

        if isinstance(self, ImageClassifierConfig):
            return Architecture(self.settings, "images", specification.outputs, size=self.size)
        assert isinstance(self, ConvertedTextConfig)
        language_model = Architecture(self.settings, "tokens", vocabulary_size=self.vocabulary_size)
        if specification.example_of("tokens")["targets"].shape == specification.shape:
            return language_model
        classes = specification.outputs
        return language_model._replace(task="texts", classes=classes, padding=self.padding)


@adapter
@dataclass(frozen=True, kw_only=True)
class ConvertedTextConfig(ConvertedConfig):
    """A causal language model, or for labeled texts a classifier."""

    padding: NonNegativeInt | None = None
    """Token that fills a classifier's sequence. A run takes it from the tokenizer."""
    separator: NonNegativeInt | None = None
    """Token after which the second text of a pair begins (None: there is one text)."""
    vocabulary_size: PositiveInt | None = field(default=None, metadata=declare(SHAPES))
    """Number of token embeddings, with those of added tokens (None: as in `settings`)."""
    pads_left: bool = False
    """Whether a classifier gets its padding before the text, because it reads the last position."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the model with random parameters. Raises UserError for other data than tokens."""
        inputs = specification.example_of("tokens")["inputs"]
        if len(specification.shape) != 1 or "int" not in inputs.dtype:
            raise UserError("this model reads texts: use --data text, chat, tokens or labeled-text")
        architecture = self.architecture(specification)
        architecture.check_context(specification.shape[0])
        from research.pytorch.hub.modules import LanguageModel, TextClassifier

        if architecture.task == "tokens":
            return LanguageModel(architecture, rngs)
        return TextClassifier(architecture, self.separator, self.pads_left, rngs)


@adapter
@dataclass(frozen=True, kw_only=True)
class ConvertedImageConfig(ConvertedConfig, ImageClassifierConfig):
    """A classifier of images."""

    def build(self, specification: Specification, rngs: nnx.Rngs) -> nnx.Module:
        """Returns the model with random parameters. Raises UserError for other data than images."""
        self.check(specification)
        architecture = self.architecture(specification)
        from research.pytorch.hub.modules import ImageClassifier

        return ImageClassifier(architecture, self, rngs)


def converted_config(folder: Path) -> ConvertedTextConfig | ConvertedImageConfig:
    """Returns the config of the model in `folder`. Raises UserError if it cannot be converted."""
    path = folder / "config.json"
    description = read_json(path)
    family = str(description.get("model_type"))
    require_pytorch(f"this model of the family {family} has no port, so it")
    from research.pytorch.hub.architecture import TASKS

    # The data decide the classes, and those of ImageNet would fill the run's config.
    kept = {k: v for k, v in description.items() if k not in ("id2label", "label2id")}
    if family in TASKS["images"].families:
        return ConvertedImageConfig(settings=json.dumps(kept), **read_preprocessing(folder))
    if family in TASKS["tokens"].families or family in TASKS["texts"].families:
        pads_left = kept.get("summary_type") == "last"
        return ConvertedTextConfig(settings=json.dumps(kept), pads_left=pads_left)
    raise UserError(
        f"{path} has model_type {family}, for which `transformers` has no causal language model "
        "and no classifier, and a model's own code is never run: load it in a config of your own, "
        "and convert it with `research.from_torch`"
    )
