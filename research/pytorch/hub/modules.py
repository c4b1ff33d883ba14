"""The modules that call a converted model of `transformers`, as a user's own module would."""

from functools import cache
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import torch
import transformers
from flax import nnx

from research.errors import UserError
from research.hosts.group.processes import on_process_0
from research.models.classifiers import ImageClassifierConfig
from research.models.huggingface.classifier_weights import Outputs
from research.models.huggingface.transformer_weights import write_adapter
from research.models.model import positions_in
from research.models.wrapping.lora import LoRA
from research.pytorch.capture import quiet
from research.pytorch.entry import from_torch
from research.pytorch.hub.architecture import Architecture, is_in, separates_documents
from research.pytorch.module import TorchModule, adapted_layers, variables_of

DEVIATION = 0.02
"""Standard deviation of a new matrix, as in most families of `transformers`."""


@cache  # a run calls `build` several times
def _converted(architecture: Architecture) -> TorchModule:
    module = architecture.on_meta()
    try:
        return from_torch(module, **architecture.example(), check=False)
    except UserError as error:  # its fix is for the author of a module
        sentence = error.args[0].removeprefix(f"{error.place}: ")
        cause, _, _ = sentence.partition("operations={")[0].rpartition(": ")  # a dict has a colon
        raise UserError(
            f"{type(module).__name__} cannot be converted from PyTorch, because {cause}: choose "
            "another --model"
        ) from error


@cache
def _separates_documents(architecture: Architecture) -> bool:
    return separates_documents(architecture.on_meta())


class HubModel(nnx.Module):
    """A converted model. Its random parameters serve only the layers that start new."""

    def __init__(self, architecture: Architecture, rngs: nnx.Rngs):
        self.architecture = architecture
        self.network = nnx.clone(_converted(architecture))
        for name, variable in variables_of(self.network).items():
            like = variable.get_value()
            if not isinstance(like, jax.ShapeDtypeStruct):
                continue
            if isinstance(variable, nnx.Param) and like.ndim > 1:
                variable.set_value(DEVIATION * jax.random.normal(rngs.params(), like.shape))
            else:
                variable.set_value(jnp.full(like.shape, not name.endswith("bias"), like.dtype))
        self.new_layers = tuple(f"network.{layer}" for layer in architecture.head())

    def save(self, folder: Path, outputs: Outputs | None = None) -> None:
        """Writes a folder for `transformers`, with merged adapters. All processes must call."""
        module = self.architecture.on_meta()
        self.network.to_torch(module)
        text_config = getattr(module.config, "text_config", None)
        for config in (module.config, text_config, getattr(module, "generation_config", None)):
            if config is not None:
                config.use_cache = True
        if outputs is not None:
            module.config.update(outputs.settings())
            head = outputs.in_units(module.state_dict(), self.architecture.output_layer())
            module.load_state_dict(jax.tree.map(torch.tensor, head), strict=False)
        transformers.logging.disable_progress_bar()
        with quiet():
            on_process_0(lambda: module.save_pretrained(folder))

    def save_adapter(self, folder: Path, lora: LoRA, base: str, outputs: Outputs) -> None:
        """Writes the adapters and a classifier's head for peft. They must be on the host."""
        head = self.architecture.head()
        variables = variables_of(self.network)
        tensors = {name: x.get_value() for name, x in variables.items() if is_in(head, name)}
        if head:
            tensors |= outputs.in_units(tensors, self.architecture.output_layer())
        targets = []
        for weight, layer in adapted_layers(self.network).items():
            targets.append(weight.removesuffix(".weight"))
            tensors[f"{targets[-1]}.lora_A.weight"] = layer.lora_down[...].T
            tensors[f"{targets[-1]}.lora_B.weight"] = layer.lora_up[...].T
        settings = {
            "task_type": {"tokens": "CAUSAL_LM", "texts": "SEQ_CLS"}.get(self.architecture.task),
            "target_modules": targets,
            "modules_to_save": head or None,
        }
        write_adapter(folder, jax.tree.map(np.ascontiguousarray, tensors), lora, base, settings)


class LanguageModel(HubModel):
    """Maps tokens [batch, context] to logits [batch, context, vocabulary]."""

    def __init__(self, architecture: Architecture, rngs: nnx.Rngs):
        self.separates_documents = _separates_documents(architecture)
        super().__init__(architecture, rngs)

    def __call__(self, tokens: jax.Array, documents: jax.Array | None = None) -> jax.Array:
        # If the model reads no `documents`, a run gives each conversation its own sequence.
        if documents is None or not self.separates_documents:
            return self.network(input_ids=tokens).logits
        return self.network(input_ids=tokens, position_ids=positions_in(documents)).logits


class TextClassifier(HubModel):
    """Maps tokens [batch, context], with padding at their end, to logits [batch, classes]."""

    def __init__(
        self, architecture: Architecture, separator: int | None, pads_left: bool, rngs: nnx.Rngs
    ):
        super().__init__(architecture, rngs)
        config = architecture.config()
        self.padding = architecture.padding
        if self.padding is None:  # arrays of tokens have no tokenizer
            self.padding = config.get_text_config().pad_token_id
        self.pads_left = pads_left
        self.separator = separator if getattr(config, "type_vocab_size", 0) > 1 else None

    def __call__(self, tokens: jax.Array) -> jax.Array:
        is_token = jnp.asarray(tokens != self.padding, jnp.int32)
        visible = (jax.lax.cumsum(is_token, 1, reverse=True) > 0).astype(jnp.int32)
        inputs = {"input_ids": tokens, "attention_mask": visible}
        if self.separator is not None:
            is_end = tokens == self.separator
            inputs["token_type_ids"] = visible * (jnp.cumsum(is_end, axis=1) > is_end)
        if self.pads_left:
            inputs = {name: jax.vmap(jnp.roll)(x, -visible.sum(1)) for name, x in inputs.items()}
        return self.network(**inputs).logits


class ImageClassifier(HubModel):
    """Maps images [batch, height, width, channels] to logits [batch, classes]."""

    def __init__(self, architecture: Architecture, config: ImageClassifierConfig, rngs: nnx.Rngs):
        super().__init__(architecture, rngs)
        self.config = config

    def __call__(self, images: jax.Array) -> jax.Array:
        return self.network(pixel_values=self.config.pixels(images).transpose(0, 3, 1, 2)).logits
