"""Creates, loads and examines a model of `transformers`. It runs no remote code."""

import json
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
import torch
import transformers
from transformers.models.auto import modeling_auto as auto

from research.base import Tree
from research.errors import UserError
from research.models.huggingface.classifier_weights import Outputs
from research.models.huggingface.config_json import invalid_config, library_config
from research.models.huggingface.tensors import WeightFiles, check_unused
from research.models.huggingface.transformer_weights import untied_head
from research.pytorch.capture import quiet
from research.pytorch.check import BYTES_PER_WEIGHT, MAX_BYTES
from research.pytorch.convert import NotCompared
from research.pytorch.entry import from_torch
from research.pytorch.tensors import to_numpy
from research.pytorch.twin import copy_with, tensors_of
from research.pytorch.weights import computed_buffers


class Task(NamedTuple):
    """The parts of `transformers` for one kind of data."""

    name: str
    auto_class: Tree
    families: Container[str]


TASKS = {
    "tokens": Task(
        "causal language model", auto.AutoModelForCausalLM, auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    ),
    "texts": Task(
        "classifier of texts",
        auto.AutoModelForSequenceClassification,
        auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES,
    ),
    "images": Task(
        "classifier of images",
        auto.AutoModelForImageClassification,
        auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES,
    ),
}


class Architecture(NamedTuple):
    """The form of a model. It is the key under which a process keeps its conversion."""

    settings: str
    """Text of config.json."""
    task: Literal["tokens", "texts", "images"]
    classes: int | None = None
    padding: int | None = None
    size: int = 224
    """Height and width of the images in an example."""
    vocabulary_size: int | None = None

    def config(self) -> transformers.PreTrainedConfig:
        """Returns the config of `transformers`. Raises UserError if the family lacks this task."""
        settings = json.loads(self.settings)
        family = settings.get("model_type")
        if family not in TASKS[self.task].families:
            raise UserError(
                f"`transformers` has no {TASKS[self.task].name} of the family {family}, which "
                "these data need: choose another --model, or other --data"
            )
        if self.classes is not None:
            settings |= {"num_labels": self.classes, "problem_type": None}
        if isinstance(settings.get("text_config"), dict):  # the decoder of a multimodal model
            settings["text_config"]["use_cache"] = False
        with quiet():
            return library_config(settings | {"use_cache": False})

    def check_context(self, context: int) -> None:
        """Raises UserError if the model has fewer positions."""
        longest = getattr(self.config(), "max_position_embeddings", None) or context
        if 0 < longest < context:
            raise UserError(
                f"--data.context {context} is longer than the {longest} positions of this model: "
                f"use at most --data.context {longest}"
            )

    def on_meta(self) -> transformers.PreTrainedModel:
        """Returns the module without values."""
        config = self.config()
        try:
            with quiet(), torch.device("meta"):
                auto_class = TASKS[self.task].auto_class
                module = auto_class.from_config(config, dtype=torch.float32)
                self._fit_to_tokenizer(module, mean_resizing=False)
                return _for_training(module)
        except Exception as error:
            raise invalid_config(error) from error

    def head(self) -> list[str]:
        """Returns the names of the layers that a classifier adds to its base model."""
        if self.classes is None:
            return []
        module = self.on_meta()
        layers = {name.split(".")[0] for name, _ in module.named_parameters()}
        return sorted(layers - {module.base_model_prefix})

    def output_layer(self) -> str:
        """Returns the name of the last layer with parameters, which gives a classifier's logits."""
        head = self.head()
        names = [name for name, _ in self.on_meta().named_parameters() if is_in(head, name)]
        return names[-1].rpartition(".")[0]

    def example(self) -> dict[str, Tree]:
        """Returns the arguments of a small call."""
        if self.task == "images":
            shape = (2, 3, self.size, self.size)
            return {"pixel_values": np.random.default_rng(0).standard_normal(shape, np.float32)}
        tokens = np.arange(4, 20, dtype=np.int32).reshape(2, 8)
        if self.task == "tokens":
            return {"input_ids": tokens}
        return {"input_ids": tokens, "attention_mask": np.tri(2, 8, 6, np.int32)}

    def pretrained(self, folder: Path, new_head: bool) -> tuple[dict[str, np.ndarray], list[str]]:
        """Returns the tensors that the files in `folder` provide, and the names of unused ones."""
        module, report = self._loaded(folder)
        absent = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
        if new_head:
            head = self.head()
            absent |= {name for name in tensors_of(module) if is_in(head, name)}
        tensors = {name: x for name, x in tensors_of(module).items() if name not in absent}
        # NumPy shares the memory of a parameter, so a host holds the model only once.
        arrays = {
            name: x.numpy(force=True) if x.requires_grad else to_numpy(x)
            for name, x in tensors.items()
        }
        return arrays, sorted(report["unexpected_keys"])

    def check_unused(self, names: list[str], place: str) -> None:
        """Raises UserError unless these tensors of the files, which it lacks, are harmless."""
        module = self.on_meta()
        if module.all_tied_weights_keys.keys() & names:
            raise untied_head(place)
        check_unused(names, module.state_dict(), place)

    def compare(self, folder: Path) -> None:
        """Raises UserError if the conversion differs from PyTorch with the weights in `folder`.
        A model is not compared if that needs too much memory."""
        if 2 * BYTES_PER_WEIGHT * self.on_meta().num_parameters() > MAX_BYTES:
            return
        module, _ = self._loaded(folder)
        for parameter in module.parameters():
            # The gradients of the vectors pass through all layers too, and are quick to compare.
            parameter.requires_grad_(parameter.ndim < 2)
        with suppress(NotCompared):
            from_torch(_for_training(module), **self.example())

    def with_adapter(
        self, base: Path, adapter: Path, outputs: Outputs | None
    ) -> transformers.PreTrainedModel:
        """Returns the model in the folder `base`, to which `peft` has added an exported adapter."""
        import peft

        module, _ = self._loaded(base)
        if outputs is not None and self.classes is not None:
            module.config.update(outputs.settings())
        with quiet():
            peft.PeftModel.from_pretrained(module, adapter, torch_device="cpu")  # in place
        return module

    def _loaded(self, folder: Path) -> tuple[transformers.PreTrainedModel, dict[str, Tree]]:
        WeightFiles(folder)  # refuses a pickle, and explains a damaged file
        transformers.logging.disable_progress_bar()
        with quiet(), torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)  # each resume must draw the same added rows
            module, report = TASKS[self.task].auto_class.from_pretrained(
                folder,
                config=self.config(),
                dtype=torch.float32,
                use_safetensors=True,
                trust_remote_code=False,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
            self._fit_to_tokenizer(module, mean_resizing=True)
        return module, report

    def _fit_to_tokenizer(self, module: transformers.PreTrainedModel, mean_resizing: bool) -> None:
        """Adds the rows of added tokens, and then names the pad token, which may be one of them."""
        if self.vocabulary_size:
            module.resize_token_embeddings(self.vocabulary_size, mean_resizing=mean_resizing)
        if self.padding is not None:  # a decoder finds the last token of a text by it
            module.config.pad_token_id = self.padding
            module.config.get_text_config().pad_token_id = self.padding


def predictions_of(
    folder: Path,
    task: str,
    example: Tree,
    are_logits: bool,
    options: dict[str, object],
    module: transformers.PreTrainedModel | None = None,
) -> np.ndarray:
    """Returns the scores that the pipeline of an export gives to an `example`, in the order of its
    labels. For a language model, it returns the logits. A `module` replaces the export's."""
    transformers.logging.disable_progress_bar()
    with quiet(), torch.no_grad():
        if task == "text-generation":
            if module is None:
                module = auto.AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=False)
            return np.asarray(module(torch.tensor(example).long(), use_cache=False).logits)
        pipeline = transformers.pipeline(
            task,
            str(folder) if module is None else module,
            tokenizer=str(folder) if task == "text-classification" else None,
            image_processor=str(folder) if task == "image-classification" else None,
            device="cpu",
            trust_remote_code=False,
        )
        labels = pipeline.model.config.label2id
        options = options | {"top_k": len(labels)}
        if are_logits:
            options["function_to_apply"] = "none"
        if task == "text-classification":
            [results] = pipeline([example], **options)
        else:
            pixels = {"pixel_values": torch.tensor(np.asarray(example))}
            results = pipeline.postprocess(pipeline.forward(pixels), **options)
    scores = {labels[result["label"]]: result["score"] for result in results}
    return np.array([scores[number] for number in sorted(scores)])


def is_in(layers: Container[str], name: str) -> bool:
    """Returns whether the tensor with this `name` belongs to one of a model's outermost layers."""
    return name.split(".")[0] in layers


def _for_training(module: transformers.PreTrainedModel) -> transformers.PreTrainedModel:
    """BatchNorm keeps its pretrained statistics, so that examples do not affect each other."""
    module.train()
    for layer in module.modules():
        if isinstance(layer, torch.nn.modules.batchnorm._BatchNorm):
            layer.eval()
        # BLOOM writes the derivative of this function by hand, in an `autograd.Function`.
        if type(getattr(layer, "gelu_impl", None)).__name__ == "BloomGelu":
            layer.gelu_impl = torch.nn.GELU(approximate="tanh")
    return module


def separates_documents(module: transformers.PreTrainedModel) -> bool:
    """Returns whether a language model on `meta` begins a new document wherever its `position_ids`
    return to 0. Raises UserError if it is not causal.

    No setting says that for all families, so a gradient shows what the third of four tokens reads:

        position_ids    0  1  0  1
        reads           no no yes no
    """
    buffers = computed_buffers(module, stored=())  # the files may hold a causal mask too
    # All weights are views of the same random numbers, so a model of any size fits.
    size = max(parameter.numel() for parameter in module.parameters())
    numbers = torch.empty(size).uniform_(-0.05, 0.05, generator=torch.Generator().manual_seed(0))

    def filled(name: str, tensor: torch.Tensor) -> torch.Tensor:
        if isinstance(tensor, torch.nn.Parameter):
            return numbers[: tensor.numel()].view(tensor.shape)
        return buffers.get(name, torch.ones_like(tensor, device="cpu"))

    probe: Tree = copy_with(module, filled).eval()
    embeddings = []
    probe.get_input_embeddings().register_forward_hook(lambda *call: embeddings.append(call[-1]))
    with quiet(), torch.enable_grad():
        positions = torch.tensor([[0, 1, 0, 1]])
        logits = probe(input_ids=torch.arange(4, 8)[None], position_ids=positions).logits
        [gradient] = torch.autograd.grad(logits[0, 2].square().sum(), embeddings[0])
    reads = gradient.reshape(4, -1).abs().sum(1)
    if reads[3] > 0:
        raise UserError(
            f"{type(module).__name__} reads later tokens with these settings, so it cannot learn "
            "to predict them: use --data labeled-text, or choose a causal language model"
        )
    return bool((reads[:2] == 0).all())
