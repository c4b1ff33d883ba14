"""Finds the folder of a published model: on this machine, or on the Hugging Face Hub."""

import contextlib
import re
import sys
from functools import partial
from pathlib import Path

from research.errors import UserError
from research.parallel.outages import despite_outages

TEXT_FILES = ("*.json", "*.jinja", "merges.txt", "vocab.txt", "tokenizer.model")
"""Files with the form of a model and its tokenizer."""

WEIGHTS = ("model*.safetensors",)
"""Files with the weights."""


def find_model(place: str, weights: bool = True) -> Path:
    """Returns the folder of a model, as `transformers` writes it.

    `place` is a folder, or a name on the Hub such as `openai-community/gpt2`. Its files are
    downloaded once, and the `weights` only if they are asked for. Raises UserError if there is no
    such model.
    """
    folder = Path(place)
    if folder.is_dir():
        return folder
    if not re.fullmatch(r"[\w.-]+/[\w.-]+", place):
        raise UserError(
            f"there is no folder {place}: give the folder of a Hugging Face model, or a name on "
            "the Hub such as openai-community/gpt2"
        )
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import LocalEntryNotFoundError
    from huggingface_hub.utils import disable_progress_bars

    needed = ["config.json", *(WEIGHTS if weights else ())]
    try:
        with contextlib.suppress(LocalEntryNotFoundError):  # the first time
            folder = Path(snapshot_download(place, local_files_only=True))
            if all(
                any(folder.glob(pattern))
                for pattern in ("config.json", *(WEIGHTS if weights else ()))
            ):
                return folder
        if not (weights and sys.stderr.isatty()):
            disable_progress_bars()
        download = partial(snapshot_download, place, allow_patterns=[*TEXT_FILES, *needed])
        return Path(despite_outages(download, "the Hugging Face Hub"))
    except (OSError, ValueError) as error:
        reason = str(error).strip().splitlines()[0]
        raise UserError(
            f"there is no folder {place}, and the Hugging Face Hub does not give a model of this "
            f"name ({reason})"
        ) from error
