"""Lets LoRA learn to end a turn with a token that its base model has never seen.

Pretraining moves the output rows of all unused tokens alike. LoRA freezes these rows, so the model
could never prefer its end token to the other reserved ones. Such a run also trains the LM head.
"""

from dataclasses import replace
from pathlib import Path

import numpy as np

from research.data import ChatConfig, PreferenceConfig
from research.data.texts.chat_template import ChatTemplate
from research.data.tokenizers.tokenizer import SubwordTokenizer
from research.experiment import Experiment
from research.hosts.group.log import inform_once
from research.hosts.group.processes import on_process_0
from research.models.huggingface.tensors import WeightFiles, read_json
from research.models.specification import Specification
from research.models.wrapping.lora import Head, LoRA
from research.pytorch.hub.configs import ConvertedTextConfig

ALIKE = 0.05
"""Distance below which two rows count as equal, relative to the median distance between rows.
For `<|im_end|>`, the nearest row is at 0.015 in SmolLM2-135M, and at 0.14 in its tuned version."""


def with_learnable_ends(adapter: LoRA | Head, experiment: Experiment, base: Path) -> LoRA | Head:
    """Returns `adapter`, which trains the LM head if that cannot tell an end from other tokens."""
    model, data = experiment.model, experiment.data
    if not (isinstance(adapter, LoRA) and isinstance(data, ChatConfig)):
        return adapter
    if isinstance(data, PreferenceConfig):  # its reference needs the frozen head
        return adapter
    tokenizer = data._tokenizer()
    ends = on_process_0(lambda: _untrained_ends(base, tokenizer))
    if not ends:
        return adapter
    if isinstance(model, ConvertedTextConfig):
        module = model.architecture(Specification((data.length,), tokenizer.size)).on_meta()
        head = module.get_output_embeddings().weight  # if tied, it has the name of the embedding
        name = next(name for name, weight in module.named_parameters() if weight is head)
        layer = f"network.{name.removesuffix('.weight')}"
    else:
        layer = "embedding" if getattr(model, "tied_head", True) else "head"
    inform_once(
        f"the base model has not learned {' and '.join(ends)}, with which a turn ends, so this run "
        f"also trains its output layer (--adapter.trained {layer})"
    )
    return replace(adapter, trained=tuple(dict.fromkeys([*adapter.trained, layer])))


def _untrained_ends(base: Path, tokenizer: SubwordTokenizer) -> list[str]:
    """Returns the ends of turns that lack a row of their own in a table [vocabulary, width]."""
    files = WeightFiles(base)
    config = read_json(base / "config.json")
    size = (config.get("text_config") or config).get("vocab_size", tokenizer.size)
    added = [token for token in tokenizer.added_tokens() if token < size]
    reserved = np.array([*added, *range(tokenizer.size, size)], int)
    ends = ChatTemplate(tokenizer).end_tokens
    untrained = {token for token in ends if token >= size}
    for name, stored in files.tensors.items():
        if stored.shape[:-1] != (size,) or not ends:
            continue
        table = files.read(name)
        sample = table[:: size // 1000 + 1].astype(np.float32)  # at most 1,000 rows
        limit = ALIKE * np.median(np.linalg.norm(sample[1:] - sample[:-1], axis=1))
        for token in {*ends} - untrained:
            others = table[reserved[reserved != token]].astype(np.float32)
            if (np.linalg.norm(others - table[token], axis=1) < limit).any():
                untrained.add(token)
    return [tokenizer.decode([token]) for token in sorted(untrained)]
