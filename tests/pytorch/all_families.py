"""Every family of `transformers` goes through a run and an export unchanged, or is refused.

A family's default config is made tiny, and gets random weights. A run without steps loads them, and
its export compares the run with the pipeline. The export must also compute what the original does.
The families have numbers in a fixed random order. This command tries 30, and counts the verdicts:

    python -m tests.pytorch.all_families $(seq 60 89)

A run calls `torch.export` about five times, which takes most of its time. With `--without-run`, a
converted model is only built, loaded, called and saved, all with one graph. That leaves out its
training step and the comparison of its gradients.
"""

import argparse
import collections
import contextlib
import gc
import io
import json
import random
import re
import signal
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

import jax
import numpy as np
from flax import nnx

import research
from research.data import SubwordTokenizer
from research.data.schema import Schema, TextInputs
from research.errors import UserError, in_one_line
from research.experiment import HuggingFace
from research.models.huggingface.classifier_weights import Outputs, export_processor
from research.models.specification import ArrayType, Specification
from research.pytorch.hub.configs import ConvertedConfig
from research.runs.results.export_hugging_face import add_tokenizer_of_classifier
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
from research.pytorch.hub.architecture import TASKS, predictions_of  # they need PyTorch
from research.pytorch.module import variables_of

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
    "mamba_chunk_size": 8,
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
    for name in ("depths", "block_sizes"):  # the blocks of each stage
        if isinstance(defaults.get(name), list | tuple):
            settings[name] = [1] * len(defaults[name])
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
    module = publish(folder, config, auto_class)
    # AFMoE's router begins at 0, so all experts tie, and each library may choose others.
    if zeros := [x for x in module.parameters() if x.ndim == 2 and not x.any()]:
        for matrix in zeros:
            torch.nn.init.normal_(matrix, std=SMALL["initializer_range"])
        module.save_pretrained(folder)
    if task == "images":
        side = size_of_images(config)
        transformers.BitImageProcessorPil(size=side, crop_size=side).save_pretrained(folder)
    return logits_in(folder, task)


def verdict_of(task: str, family: str, folder: Path, with_run: bool = True) -> Verdict:
    """Raises an error if the run or its export differs, or if a refusal comes after the start."""
    try:
        expected = publish_tiny(task, family, folder / "base")
    except Exception as error:  # each family validates its settings in its own way
        return Verdict("no tiny model", in_one_line(error))
    try:
        config = HuggingFace(str(folder / "base")).config(classifies=task == "texts")
    except UserError as error:
        return Verdict("refused", str(error))
    if with_run or not isinstance(config, ConvertedConfig):
        verdict = export_run(task, folder)
    else:
        verdict = export_module(task, config, folder)
    if verdict.kind == "exported":
        # Both come from `transformers`, but a ResNet's export has its statistics in its weights.
        np.testing.assert_allclose(logits_in(folder / "export", task), expected, 1e-3, 1e-4)
    return verdict


def export_run(task: str, folder: Path) -> Verdict:
    """Exports a run without steps. The export compares itself with the pipeline."""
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
    research.export(run, folder / "export")
    return Verdict("exported")


def export_module(task: str, config: ConvertedConfig, folder: Path) -> Verdict:
    """Exports a converted module, and compares it with the pipeline. Its inputs have the shapes of
    `Architecture.example`, whose graph exists."""
    base, export, text = folder / "base", folder / "export", "a b c d"
    config = replace(config, settings=without_noise(config.settings))
    if task == "images":
        shape = (config.size, config.size, 3)
        inputs = np.random.default_rng(0).standard_normal((2, *shape), np.float32)
        specification = Specification(shape, 10)
    elif task == "texts":
        config = replace(config, padding=0)
        tokenizer = SubwordTokenizer.of_folder(base)
        inputs, _ = tokenizer.encode_padded([text, text], 8)
        example = {"inputs": ArrayType((8,), "int32"), "targets": ArrayType((), "int32")}
        specification = Specification((8,), 3, example)
    else:
        inputs = TOKENS
        specification = Specification((8,), SMALL["vocab_size"])
    try:
        module = loaded(config, specification, base)
    except UserError as error:
        return Verdict("refused", str(error))
    logits = np.asarray(jax.jit(lambda inputs: nnx.clone(module)(inputs))(inputs))

    outputs = Outputs([*map(str, range(specification.outputs))])
    module.save(export, None if task == "tokens" else outputs)
    if task == "tokens":
        found = predictions_of(export, "text-generation", inputs, True, {})
        np.testing.assert_allclose(found, logits, 0, tolerance_of(logits))
    elif task == "images":
        export_processor(config, base, export)
        pixels = config.pixels(inputs[:1]).transpose(0, 3, 1, 2)
        found = predictions_of(export, "image-classification", pixels, True, {})
        np.testing.assert_allclose(found, logits[0], 0, tolerance_of(logits))
    else:
        schema = Schema(inputs=TextInputs(("text",), 8, tokenizer.to_json()))
        add_tokenizer_of_classifier(config, schema, base, export)
        found = predictions_of(export, "text-classification", text, True, {})
        if not np.allclose(found, logits[0], 0, tolerance_of(logits)):
            padded = {"padding": "max_length", "max_length": 8}
            found = predictions_of(export, "text-classification", text, True, padded)
            np.testing.assert_allclose(found, logits[0], 0, tolerance_of(logits))
            return Verdict("exported", "it reads its padding, as an export would say")
    return Verdict("exported")


def tolerance_of(logits: np.ndarray) -> float:
    """Returns the tolerance with which an export checks itself in float32."""
    return 1e-3 * max(np.abs(logits).max(), 1.0)


def without_noise(settings: str) -> str:
    """Returns a config.json without dropout, so that the graph of training also predicts."""

    def silenced(values):
        is_noise = re.compile("drop|noise|jitter").search
        return values | {k: 0.0 for k, v in values.items() if is_noise(k) and type(v) is float}

    return json.dumps(json.loads(settings, object_hook=silenced))


def loaded(config: ConvertedConfig, specification: Specification, base: Path) -> nnx.Module:
    """Returns the module with the weights in `base`. Raises UserError where a run would."""
    module = nnx.eval_shape(lambda: config.build(specification, nnx.Rngs(0)))
    module.network.rngs = nnx.Rngs(dropout=0)
    tensors, unused = module.architecture.pretrained(base, new_head=False)
    module.architecture.check_unused(unused, str(base))
    for name, variable in variables_of(module.network).items():
        variable.set_value(tensors[name].astype(variable.dtype))
    return module


class TooSlow(BaseException):
    """Ends a family's trial. It is no `Exception`, which would become a refusal. Inside PyTorch's
    C++ code, it may end the process instead."""


def end_trial(*_):
    raise TooSlow


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("numbers", type=int, nargs="+")
    parser.add_argument("--without-run", action="store_true")
    parser.add_argument("--seconds", type=int, default=0, help="limit for a family (0: none)")
    options = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    jax.config.update("jax_disable_most_optimizations", True)  # each program runs once
    torch.fx.config.do_not_emit_stack_traces = True  # they only give a refusal its line
    signal.signal(signal.SIGALRM, end_trial)
    counts: collections.Counter[str] = collections.Counter()
    for number in options.numbers:
        task, family = families()[number]
        gc.freeze()  # later collections skip the libraries
        start = time.monotonic()
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
            signal.alarm(options.seconds)
            try:
                kind, cause = verdict_of(task, family, Path(folder), not options.without_run)
            except TooSlow:
                kind, cause = "too slow", ""
            except Exception as error:  # the other families are still tried
                kind, cause = "FAULT", f"{type(error).__name__}: {in_one_line(error)}"
            signal.alarm(0)
        counts[kind] += 1
        print(number, task, family, f"{time.monotonic() - start:.0f} s", kind, cause, flush=True)
        jax.clear_caches()
    print(dict(counts), "of", len(families()))
    raise SystemExit(counts["FAULT"] > 0)


if __name__ == "__main__":
    main()
