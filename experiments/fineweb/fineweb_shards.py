"""FineWeb's sample of 10 B tokens (Penedo et al. 2024), in the shards that both sources read.

A shard has a header of 256 int32, and then GPT-2's tokens as uint16. Shard 0 is for validation.
Training reads the others in order. A batch never spans two shards, so their ends stay unused.
"""

import hashlib
import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from research import PositiveInt
from research.base.outages import despite_outages
from research.base.paths import FilePath, PretrainedModel
from research.data import Dataset, Tokenizer, cache_folder
from research.data.shapes import ENDLESS, shapes_only
from research.data.source import Example, RowSource
from research.data.texts.text import pretrained_tokenizer
from research.data.tokenizers.tokenizer import ByteTokenizer
from research.errors import RunError, UserError
from research.hosts.group.log import log, warn_of_failure
from research.models import Specification

REPOSITORY = "kjj0/fineweb10B-gpt2"
FULL_SHARDS = 102
"""Number of training shards of full length."""
MAGIC, VERSION, HEADER_BYTES = 20240520, 1, 1024
NOTE = ".sha256"
"""Suffix of the file beside a shard that has its digest."""


@dataclass(frozen=True)
class FineWeb:
    """The first shards of FineWeb."""

    batch: PositiveInt = 512
    """Number of sequences per step, over all devices."""
    context: PositiveInt = 1024
    """Number of tokens per sequence."""
    vocabulary: PositiveInt = 50_257
    """Number of logits."""
    validation_tokens: PositiveInt = 10 * 2**20
    """Number of tokens at the start of shard 0 whose loss is the result."""
    shard_tokens: PositiveInt = 10**8
    """Number of tokens in each shard."""
    shards: PositiveInt | None = None
    """Number of training shards (None: those that the steps need)."""
    folder: FilePath | None = None
    """Folder of the shards (None: data/fineweb10B in the cache, which RESEARCH_CACHE moves)."""
    download: bool = True
    """Whether the command downloads the shards, and checks them by the Hub's SHA-256. Otherwise it
    reads your own shards without the Hub, and the result is not comparable."""
    tokenizer: PretrainedModel | None = None
    """Tokenizer of the shards, for sampling, scoring and export: byte, or a Hugging Face model's
    folder or name (None: the command takes GPT-2's if the vocabulary has its tokens)."""

    @property
    def batches_per_shard(self) -> int:
        """Number of steps that a shard lasts. Its last sequence needs one more token as target."""
        return (self.shard_tokens - 1) // (self.batch * self.context)

    @property
    def shard_bytes(self) -> int:
        return HEADER_BYTES + 2 * self.shard_tokens

    def shards_for(self, steps: int) -> int:
        """Returns the number of training shards that a run of so many `steps` reads."""
        return min(max(-(-steps // self.batches_per_shard), 1), FULL_SHARDS)

    def paths(self) -> list[Path]:
        """Returns the file of the validation shard, and then those of the training shards."""
        folder = Path(self.folder or cache_folder() / "data" / "fineweb10B")
        numbers = range(1 + (self.shards or FULL_SHARDS))
        return [folder / f"fineweb_{'train' if n else 'val'}_{n:06}.bin" for n in numbers]

    def check(self) -> None:
        """Raises UserError unless the shards can give these batches."""
        if not self.batches_per_shard:
            raise UserError(
                f"--data.batch {self.batch} × --data.context {self.context} must be less than the "
                f"{self.shard_tokens:,} tokens of a shard: use a smaller batch"
            )
        if self.validation_tokens % self.context or self.validation_tokens >= self.shard_tokens:
            raise UserError(
                f"--data.validation-tokens is {self.validation_tokens}, but must be a multiple of "
                f"--data.context {self.context} below {self.shard_tokens}: change one of them"
            )
        if (self.shards or 0) > FULL_SHARDS:
            raise UserError(f"--data.shards must be at most {FULL_SHARDS}, but is {self.shards}")

    def shapes(self) -> Dataset:
        """Returns data with which a step can be compiled before any download."""
        return shapes_only(Specification((self.context,), self.vocabulary), "tokens", ENDLESS)

    def load(self) -> Dataset:
        """Opens the shards, which stay on the disk. Raises UserError if one is missing."""
        self.check()
        held_out, *shards = (self._tokens(path) for path in self.paths())
        validation = Sequences([held_out], self.validation_tokens // self.context, self.context)
        sequences = self.batches_per_shard * self.batch
        unused = len(shards) * (self.shard_tokens - 1 - sequences * self.context)
        # `download` checks whole files. A resumed run only has to notice other ones.
        digest = hashlib.sha256(b"".join(each[: 2**16].tobytes() for each in (held_out, *shards)))
        return Dataset(
            "FineWeb",
            *(Sequences(shards, sequences, self.context), validation, validation),
            self.shapes().specification,
            unit="tokens",
            tokenizer=self.load_tokenizer(),
            digest=digest.hexdigest(),
            test_is_validation=True,
            notes=(f"{unused:,} tokens at the ends of shards fill no batch, as in the sources",),
        )

    def load_tokenizer(self) -> Tokenizer | None:
        """Returns the tokenizer. Raises UserError if it is missing, or has too many tokens."""
        if self.tokenizer is None:
            return None
        is_byte = self.tokenizer == "byte"
        tokenizer = ByteTokenizer() if is_byte else pretrained_tokenizer(self.tokenizer)
        if tokenizer.size > self.vocabulary:
            raise UserError(
                f"--data.tokenizer {self.tokenizer} has {tokenizer.size:,} tokens, but "
                f"--data.vocabulary is {self.vocabulary}: use {tokenizer.size} or more"
            )
        return tokenizer

    def check_tokens(self) -> None:
        """Reads all shards. Raises UserError for a token that the model has no logit for."""
        for path in self.paths():
            if (largest := int(self._tokens(path).max())) >= self.vocabulary:
                raise UserError(
                    f"{path} has the token {largest}, but --data.vocabulary is {self.vocabulary}: "
                    f"use {largest + 1} or more"
                )

    def _tokens(self, path: Path) -> np.ndarray:
        is_whole = path.is_file() and path.stat().st_size == self.shard_bytes
        if not is_whole or [*np.fromfile(path, "<i4", 3)] != [MAGIC, VERSION, self.shard_tokens]:
            fix = "correct --data.folder, --data.shards or --data.shard-tokens"
            if self.download:
                fix = (
                    "run `research reproduce fineweb` with this run's options, which downloads "
                    "missing and damaged shards"
                )
            raise UserError(f"{path} is no shard of {self.shard_tokens:,} tokens: {fix}")
        return np.memmap(path, "<u2", "r", HEADER_BYTES)


class Sequences(RowSource):
    """The first `count` sequences of each shard, which training does not shuffle."""

    def __init__(self, shards: Sequence[np.ndarray], count: int, context: int):
        self._shards, self._count, self._context = shards, count, context

    def __len__(self) -> int:
        return len(self._shards) * self._count

    def rows(self, indexes: np.ndarray) -> Example:
        """Returns `inputs` and `targets`, int32 [rows, context] each."""
        tokens = np.empty((len(indexes), self._context + 1), np.int32)
        for row, shard, index in zip(tokens, *np.divmod(indexes, self._count), strict=True):
            row[:] = self._shards[shard][index * self._context :][: len(row)]
        return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}

    def training_order(self, positions: np.ndarray, *_: Any) -> np.ndarray:
        """Returns the sequences at these `positions` of a run. After the last comes the first."""
        return positions % len(self)


# Download -----------------------------------------------------------------------------------------


def download(data: FineWeb) -> None:
    """Downloads the shards that are missing or damaged, and checks all by the Hub's SHA-256.

    A file beside each shard keeps its digest, so complete data need no network. Raises UserError if
    a shard cannot be downloaded, or if another file has its name.
    """
    paths = sorted(data.paths(), key=lambda path: not path.exists())  # so that a refusal is early
    for number, path in enumerate(paths, 1):
        with suppress(OSError):
            if _digest(path) == _noted(path):
                continue
        log(f"shard {number} of {len(paths)}: {path.name}")
        try:
            digest = despite_outages(partial(_fetch, path), "the Hugging Face Hub")
        except RunError, UserError:
            raise
        except Exception as error:  # the errors of the HTTP library have no common base
            reason = getattr(error, "strerror", None) or type(error).__name__
            raise UserError(
                f"{path.name} of the Hugging Face Hub's data set {REPOSITORY} could not be checked "
                f"or downloaded into {path.parent} ({reason}): check the network and the folder, "
                "and repeat the command, which keeps all complete shards"
            ) from error
        with suppress(OSError):  # a shared folder may be read-only
            if _noted(path) or not os.path.lexists(path.with_suffix(NOTE)):
                path.with_suffix(NOTE).write_text(digest)


def _fetch(path: Path) -> str:
    """Makes `path` the published shard, and returns its digest."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url

    place: Any = {"repo_type": "dataset", "endpoint": os.environ.get("HF_ENDPOINT")}
    url = hf_hub_url(REPOSITORY, path.name, **place)
    # The ETag of a large file is its SHA-256. The Hub's client compares only sizes.
    published = str(get_hf_file_metadata(url, endpoint=place["endpoint"]).etag)
    if path.is_file() and _digest(path) == published:
        return published
    if os.path.lexists(path):
        _set_aside(path)
    for _ in range(2):
        hf_hub_download(REPOSITORY, path.name, local_dir=path.parent, force_download=True, **place)
        if _digest(path) == published:
            return published
        warn_of_failure(f"{path.name} has arrived damaged")
        path.unlink()
    raise UserError(
        f"{path.name} has arrived twice with another SHA-256 than the Hub's {published}: check "
        "your proxy or HF_ENDPOINT, and repeat the command"
    )


def _set_aside(path: Path) -> None:
    """Renames a file that is not the published shard. Raises UserError unless it is cut short, or
    was that shard before: llm.c's script gives the shards of other texts the same names."""
    if not (path.is_file() and (_noted(path) or _is_cut_short(path))):
        raise UserError(
            f"{path} is not the shard that {REPOSITORY} has under this name: choose another "
            "--data.folder, or move this file away"
        )
    aside = path.rename(path.with_name(f"{path.name}.before-{secrets.token_hex(4)}"))
    warn_of_failure(
        f"{path} is cut short or has changed, so it is downloaded again; your file is now {aside}"
    )


def _is_cut_short(path: Path) -> bool:
    """Returns whether a file ends before the tokens that its header announces."""
    size = path.stat().st_size
    if size < HEADER_BYTES:
        return True
    magic, _, tokens = map(int, np.fromfile(path, "<i4", 3))
    return magic == MAGIC and size < HEADER_BYTES + 2 * tokens


def _noted(path: Path) -> str:
    """Returns the digest that an earlier check has written beside a shard, or an empty text."""
    with suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{64}", digest := path.with_suffix(NOTE).read_text()):
            return digest
    return ""


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
