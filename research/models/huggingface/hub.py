"""Finds the folder of a pretrained model, on this machine or on the Hugging Face Hub."""

import re
import sys
from pathlib import Path

from research.base.file_status import is_dir
from research.base.outages import despite_outages
from research.errors import RunError, UserError

TEXT_FILES = ("*.json", "*.jinja", "merges.txt", "vocab.txt", "tokenizer.model")
"""Files with the form of a model and its tokenizer."""

WEIGHTS = ("model*.safetensors",)
"""Files with the weights."""


def find_model(place: str, weights: bool = True) -> Path:
    """Returns the folder of a model, as `transformers` writes it.

    `place` is a folder, or a name on the Hub such as `openai-community/gpt2`, which can end with
    `@REVISION`. Its files are downloaded once, and the `weights` only if they are asked for. Raises
    UserError if there is no such model.
    """
    folder = Path(place)
    if is_dir(folder):
        return folder
    if not re.fullmatch(r"\w[\w.-]*/[\w.-]+(@[\w./-]+)?", place):
        raise UserError(
            f"there is no folder {place}: give the folder of a Hugging Face model, or a name on "
            "the Hub such as openai-community/gpt2"
        )
    from huggingface_hub import snapshot_download, try_to_load_from_cache
    from huggingface_hub.utils import disable_progress_bars

    name, revision = name_and_revision(place)
    patterns = [*TEXT_FILES, *(WEIGHTS if weights else ())]

    def download() -> str:
        # A cached model keeps its commit. Other programs may have fetched only some of its files.
        cached = try_to_load_from_cache(name, "config.json", revision=revision)
        commit = Path(cached).parent.name if isinstance(cached, str) else revision
        return snapshot_download(name, revision=commit, allow_patterns=patterns)

    if not (weights and sys.stderr.isatty()):
        disable_progress_bars()
    try:
        return Path(despite_outages(download, "the Hugging Face Hub"))
    except RunError:
        raise
    except Exception as error:  # the errors of the HTTP library have no common base
        raise UserError(f"there is no folder {place}, and {_explained(error, name)}") from error


def name_and_revision(place: str) -> tuple[str, str | None]:
    """Returns the name or folder of a model, and the revision that `place` asks for."""
    name, _, revision = (place, "", "") if is_dir(Path(place)) else place.partition("@")
    return name, revision or None


def with_revision(place: str) -> str:
    """Returns a name on the Hub with the commit that it means today. A folder stays unchanged."""
    if is_dir(Path(place)):
        return place
    return f"{name_and_revision(place)[0]}@{find_model(place).name}"


def check_preprocessing(place: str) -> None:
    """Raises UserError if the cache lacks a model's preprocessing, and the Hub cannot be asked."""
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import LocalEntryNotFoundError, RemoteEntryNotFoundError

    if is_dir(Path(place)):
        return
    name, commit = name_and_revision(place)[0], find_model(place, weights=False).name
    try:
        hf_hub_download(name, "preprocessor_config.json", revision=commit)
    except RemoteEntryNotFoundError:
        pass  # the model has none
    except LocalEntryNotFoundError as error:
        problem = f"the cache lacks the preprocessor_config.json of {place}"
        raise UserError(f"{problem}, and {_explained(error, name)}") from error


def _explained(error: BaseException, name: str) -> str:
    """Returns why a download has failed, and what to do."""
    causes: list[BaseException] = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    kinds = {type(cause).__name__ for cause in causes}
    statuses = {getattr(getattr(cause, "response", None), "status_code", None) for cause in causes}
    if "GatedRepoError" in kinds:
        return (
            "this model on the Hugging Face Hub is gated: accept its terms at "
            f"https://huggingface.co/{name}, and run `hf auth login`"
        )
    if "RevisionNotFoundError" in kinds:
        return f"{name} on the Hugging Face Hub has no such revision: correct the part after @"
    if statuses & {401, 403, 404} or "HFValidationError" in kinds:
        return (
            "the Hugging Face Hub does not give a model of this name: correct the name, or run "
            "`hf auth login` if the model is private or gated"
        )
    if isinstance(error, OSError) and error.errno and error.filename:
        return f"{error.filename} cannot be written ({error.strerror}): set another HF_HOME"
    return (
        f"the Hugging Face Hub cannot be reached ({type(causes[-1]).__name__}): check the network "
        "and HF_HUB_OFFLINE, or download the model elsewhere and give its folder"
    )
