"""Reads the tokenizer of a pretrained model with `transformers`.

`tokenizer.json` alone does not decide the tokens. The tokenizer's class supplies special tokens,
and can replace parts of the file. The library needs seconds to import, so its result is cached.
"""

import hashlib
import json
from importlib.metadata import version
from pathlib import Path
from typing import Any

from research.base.cache import cache_folder, read_cached, save_atomically
from research.base.file_status import exists, is_file
from research.base.optional_packages import quiet_transformers
from research.errors import UserError

VOCABULARIES = ("tokenizer.json", "vocab.json", "vocab.txt", "tokenizer.model")
SETTINGS = (
    *("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "merges.txt"),
    *("config.json", "generation_config.json", "*.jinja", "additional_chat_templates/*.jinja"),
)

GENERATION = "generation_config"
"""Key in a tokenizer's settings: the content of the model's `generation_config.json`."""
TOKEN_IDS = "model_token_ids"
"""Key in a tokenizer's settings: the special tokens in the model's `config.json`."""

ID_NAMES = ("bos_token_id", "eos_token_id", "pad_token_id")
GENERATION_IN_CONFIG = (
    *("do_sample", "temperature", "top_k", "top_p", "num_beams", "max_length", "min_length"),
    *("repetition_penalty", "no_repeat_ngram_size", "bad_words_ids", "suppress_tokens"),
)
"""Settings that a model without a `generation_config.json` can have in its `config.json`."""


def read_tokenizer(folder: Path) -> tuple[str, dict[str, Any]]:
    """Returns the tokenizer in `folder` as JSON for `tokenizers`, and its settings.

    Raises UserError if there is none.
    """
    if not any(is_file(folder / name) for name in VOCABULARIES):
        raise UserError(
            f"{folder} has no tokenizer.json, so the meaning of its tokens is unknown: copy "
            "the file from the model, or write it with "
            "AutoTokenizer.from_pretrained(...).save_pretrained(...) of transformers"
        )
    digest = hashlib.sha256(f"{version('transformers')} {version('tokenizers')}".encode())
    digest.update(Path(__file__).read_bytes())
    for path in tokenizer_files(folder):
        digest.update(path.name.encode() + hashlib.sha256(path.read_bytes()).digest())
    cached = cache_folder() / "tokenizers" / f"{digest.hexdigest()}.json"
    if (content := read_cached(cached)) is None:
        content = json.dumps(_read(folder)).encode()
        save_atomically(cached, content)
    tokenizer, settings = json.loads(content)
    return tokenizer, settings


def tokenizer_files(folder: Path) -> list[Path]:
    """Returns the files of a model that can decide its tokens or its chat template."""
    return [path for pattern in (*VOCABULARIES, *SETTINGS) for path in sorted(folder.glob(pattern))]


def _read(folder: Path) -> tuple[str, dict[str, Any]]:
    quiet_transformers()
    from transformers import AutoTokenizer

    try:
        settings, config, generation = (
            json.loads(path.read_bytes() if exists(path := folder / name) else "{}")
            for name in ("tokenizer_config.json", "config.json", "generation_config.json")
        )
        library = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        tokenizer = library.backend_tokenizer
    except Exception as error:  # `tokenizers` raises plain exceptions
        reason = (str(error).strip() or repr(error)).splitlines()[0]
        raise UserError(
            f"the tokenizer files in {folder} cannot be read ({reason}): download them again"
        ) from error
    settings.pop("auto_map", None)  # names code that an export does not contain
    settings |= library.special_tokens_map
    if isinstance(template := library.chat_template, dict):
        template = [{"name": name, "template": text} for name, text in template.items()]
    if template:
        settings["chat_template"] = template
    ids = {name: config[name] for name in ID_NAMES if config.get(name) is not None}
    if legacy := {name: config[name] for name in GENERATION_IN_CONFIG if name in config}:
        generation = generation or ids | legacy
    end = ids.get("eos_token_id", generation.get("eos_token_id"))
    end = end[0] if isinstance(end, list) and end else end
    if not settings.get("eos_token") and isinstance(end, int) and end >= 0:
        special = tokenizer.get_added_tokens_decoder().get(end)
        settings["eos_token"] = special and special.content
    settings |= {key: value for key, value in ((TOKEN_IDS, ids), (GENERATION, generation)) if value}
    return tokenizer.to_str(), settings
