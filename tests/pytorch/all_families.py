"""Every family of `transformers` goes through a run and an export unchanged, or is refused.

A family's default config is made tiny, and gets random weights. A run without steps loads them, and
its export compares the run with the pipeline. The export must also compute what the original does.
This command tries 30 families from number 60 on, in a fixed random order, and counts the verdicts:

    python -m tests.pytorch.all_families 60 30
"""

import argparse
import collections
import contextlib
import io
import random
import tempfile
from pathlib import Path
from typing import Literal, NamedTuple

import jax
import numpy as np

import research
from research.errors import in_one_line
from tests.pytorch.test_hub import (
    TOKENS,
    conversations,
    logits_of,
    publish,
    table,
    torch,
    train,
    transformers,
)

# isort: split
from research.pytorch.hub.architecture import TASKS  # it needs PyTorch

WIDTHS = (
    *("hidden_size", "d_model", "embedding_size", "word_embed_proj_dim", "ffn_dim"),
    *("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size", "d_ff"),
    *("encoder_ffn_dim", "decoder_ffn_dim", "q_lora_rank", "kv_lora_rank"),
    *("hidden_size_per_layer_input", "entity_vocab_size", "d_latents"),
)
COUNTS = (
    *("num_hidden_layers", "encoder_layers", "decoder_layers", "num_experts_per_tok"),
    *("num_attention_heads", "num_key_value_heads"),
    *("encoder_attention_heads", "decoder_attention_heads"),
)
SMALL = {
    **dict.fromkeys(WIDTHS, 16),
    **dict.fromkeys(COUNTS, 2),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 4),
    **dict.fromkeys(("n_group", "topk_group"), 1),
    **dict.fromkeys(("head_dim", "v_head_dim", "qk_rope_head_dim"), 8),
    **dict.fromkeys(("rotary_dim", "qk_nope_head_dim"), 4),
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), 32),
    "embed_dim": 24,  # Swin divides it among 3 heads
    "mamba_n_heads": 4,
    "image_size": 32,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "is_decoder": True,  # for an encoder as a language model
    "initializer_range": 0.2,  # so that each layer changes the logits
}
TIED = (
    *("image_size", "head_dim", "num_experts_per_tok", "embedding_size", "vocab_size"),
    *("num_hidden_layers", "hidden_size"),
)
"""Settings to which a family may have tied others. It keeps one if it has no smaller model."""
MAX_PARAMETERS = 3e7


class Verdict(NamedTuple):
    kind: Literal["exported", "refused", "no tiny model"]
    cause: str = ""


def families() -> list[tuple[str, str]]:
    """Returns all tasks and families. The order changes when `transformers` adds a family."""
    pairs = [(task, family) for task in TASKS for family in sorted(TASKS[task].families)]
    random.Random(0).shuffle(pairs)
    return pairs


def shrunk(config, task, kept=None):
    """Returns a default config with small sizes, also in those of its parts. One setting may be
    `kept`."""
    defaults = config.to_dict()
    settings = {}
    for name, size in SMALL.items():
        own_name = config.attribute_map.get(name, name)
        is_number = own_name in defaults and not isinstance(defaults[own_name], list | tuple)
        if is_number and name != kept:
            settings[own_name] = size
    if task != "tokens":
        settings.pop("is_decoder", None)
    for name in config.sub_configs:
        if getattr(config, name) is not None:
            settings[name] = shrunk(getattr(config, name), task, kept).to_dict()
    return type(config)(**settings)


def size_of_images(config):
    return int(np.max(getattr(config, "image_size", None) or SMALL["image_size"]))


def logits_in(folder, task):
    """Returns the logits that `transformers` computes with the model in `folder`."""
    module = TASKS[task].auto_class.from_pretrained(folder)
    if task == "images":
        size = size_of_images(module.config)
        pixels = np.random.default_rng(0).random((2, 3, size, size), np.float32)
        return logits_of(module, pixel_values=pixels)
    # A hybrid of two layers may have no attention, and its cache then fails.
    module.config.get_text_config().use_cache = False
    tokens = TOKENS.astype(np.int64)
    tokens[:, -1] = 2  # BART classifies a text at its end token
    return logits_of(module, input_ids=tokens)


def publish_tiny(task, family, folder):
    """Writes a tiny model of a family, and returns its logits as `transformers` reads it."""
    default = transformers.AutoConfig.for_model(family)
    errors = []
    for kept in (None, *TIED):
        try:
            return publish_config(task, shrunk(default, task, kept), folder)
        except Exception as error:  # each family validates its settings in its own way
            errors.append(error)
    raise errors[0]


def publish_config(task, config, folder):
    auto_class = TASKS[task].auto_class
    config.num_labels = 10 if task == "images" else 3  # as the data have, so that the head is kept
    with torch.device("meta"):
        size = auto_class.from_config(config).num_parameters()
    if size > MAX_PARAMETERS:
        raise ValueError(f"it has {size:,} parameters")
    publish(folder, config, auto_class)
    if task == "images":
        side = size_of_images(config)
        transformers.BitImageProcessorPil(size=side, crop_size=side).save_pretrained(folder)
    return logits_in(folder, task)


def verdict_of(task: str, family: str, folder: Path) -> Verdict:
    """Raises an error if the run or its export differs, or if a refusal comes after the start."""
    try:
        expected = publish_tiny(task, family, folder / "base")
    except Exception as error:  # each family validates its settings in its own way
        return Verdict("no tiny model", in_one_line(error))
    data = {
        "tokens": [*conversations(folder / "chat.jsonl"), "--run.accept", "leaked-validation"],
        "texts": table(folder),
        "images": ["--data.batch", 8],
    }
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        try:
            run = train(folder, *data[task], "--run.steps", 0, "--run.sample-tokens", 0)
        except SystemExit as ending:
            assert ending.code == 2, errors.getvalue()
            cause = errors.getvalue().splitlines()[-1]
            assert "--run.accept" not in cause, "the data are refused, and not the family"
            return Verdict("refused", cause)
    exported = logits_in(research.export(run, folder / "export"), task)
    # Both are computed by `transformers`, but a ResNet's export has its statistics in its weights.
    np.testing.assert_allclose(exported, expected, 1e-3, 1e-4)
    return Verdict("exported")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    counts: collections.Counter[str] = collections.Counter()
    for number, (task, family) in list(enumerate(families()))[options.first :][: options.count]:
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
            try:
                kind, cause = verdict_of(task, family, Path(folder))
            except Exception as error:  # the other families are still tried
                kind, cause = "FAULT", f"{type(error).__name__}: {in_one_line(error)}"
        counts[kind] += 1
        print(number, task, family, kind, cause, flush=True)
        jax.clear_caches()
    print(dict(counts), "of", len(families()))
    raise SystemExit(counts["FAULT"] > 0)


if __name__ == "__main__":
    main()
