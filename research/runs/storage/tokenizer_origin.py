"""Where a tokenizer comes from. Only this file reads and writes `tokenizer_origin.json`.

A vocabulary lists pieces of the text from which it was learned, and an export publishes it without
noise. So the verdict on ε needs the origin of a run's tokenizer, which is one of these:

    public      bytes, a name on the Hub, or a folder that is declared public
    a run       which has learned it from its text, with `bpe` or `character`
    weights     the tokenizer of a pretrained model counts as its weights do
    unknown     anything else

Runs, exports and the folders of `research tokenize` pass the record on with their tokenizer. A run
without a record gets its origin from its settings, and from the folders that still exist.
"""

import hashlib
import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from pathlib import Path

from research.base.formats import Json
from research.base.paths import is_address
from research.data.texts.text import LEARNED
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    SubwordTokenizer,
    Tokenizer,
    as_subwords,
    tokenizer_from_json,
)
from research.errors import UserError
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import is_first
from research.run_folder.storage.folder import RESTORE, RunFolder, read_json
from research.runs.storage.data_names import data_as_ancestor, data_settings
from research.runs.storage.parent import PUBLIC_ANCESTOR, UNKNOWN_ANCESTOR, Parent, is_of_run

RECORD = "tokenizer_origin"


@dataclass(frozen=True)
class TokenizerOrigin:
    """The record of the text from which a tokenizer was learned."""

    vocabulary: str = ""
    """Digest of the tokens. The record says nothing about a tokenizer that was edited since."""
    source: Json | None = None
    """The training that made the tokenizer, as an entry of `Parent.ancestors` (None: unknown)."""
    is_declared: bool = False
    """Whether a run has declared it public, with `--run.public-tokenizer`."""

    @property
    def is_known(self) -> bool:
        """Whether the record says anything."""
        return self.source is not None or self.is_declared

    def without_digests_of_data(self) -> "TokenizerOrigin":
        """Returns the record for a private export, where a digest would confirm a guess."""
        return replace(self, source=None) if "data" in (self.source or {}) else self

    @classmethod
    def read(cls, folder: Path) -> "TokenizerOrigin":
        """Returns the record in a folder, or an empty one. Raises UserError if it is damaged."""
        stored = read_json(path := folder / f"{RECORD}.json")
        if not stored:
            return cls()
        if not isinstance(stored["source"], dict | None):
            raise UserError(f"`source` in {path} has a wrong type: {RESTORE}")
        return cls(stored["vocabulary"], stored["source"], stored["is_declared"] is True)

    def write(self, folder: Path) -> None:
        """Stores the record beside its tokenizer. Bytes need none."""
        if self.vocabulary:
            RunFolder(folder).write(RECORD, asdict(self))


FIXED = TokenizerOrigin(source=PUBLIC_ANCESTOR)
"""The origin of the 256 bytes, and that of a run without a tokenizer."""


def tokenizer_origin(folder: RunFolder, visited: tuple[Path, ...] = ()) -> TokenizerOrigin:
    """Returns the origin of a run's tokenizer. Raises UserError if its files are damaged."""
    if not is_of_run(folder) or not (vocabulary := _stored_vocabulary(folder)):
        return FIXED
    recorded = TokenizerOrigin.read(folder.path)
    if recorded.vocabulary == vocabulary:
        return recorded
    config = folder.read("config")
    origin = _from_settings(folder, config, vocabulary, (*visited, folder.path))
    is_declared = config.get("run", {}).get("public_tokenizer") is True
    return replace(origin, is_declared=origin.is_declared or is_declared)


def learns_tokenizer(folder: RunFolder) -> bool:
    """Returns whether a run learns its tokenizer from its own text."""
    return data_settings(folder.read("config", missing_ok=True)).get("tokenizer") in LEARNED


def complete_tokenizer_origin(folder: RunFolder, is_declared: bool) -> None:
    """Completes the record of a run that is resumed with this `--run.public-tokenizer`. A finished
    run stores no new settings."""
    if not is_first():
        return
    origin = tokenizer_origin(folder)
    # A declaration that came with the tokenizer stays, but the run can take back its own.
    if is_declared or folder.read("config")["run"].get("public_tokenizer"):
        origin = replace(origin, is_declared=is_declared)
    if origin != TokenizerOrigin.read(folder.path):
        with errors_as_warnings(f"{RECORD}.json was not written"):  # it may be read-only
            origin.write(folder.path)


def origin_of_pretrained(place: str, tokenizer: Tokenizer) -> TokenizerOrigin:
    """Returns the origin of the `tokenizer` that was read from a folder, or from the Hub."""
    vocabulary = _vocabulary_of(tokenizer.to_json())
    if not Path(place).is_dir():
        return TokenizerOrigin(vocabulary, PUBLIC_ANCESTOR)
    return _origin_in(Path(place), vocabulary, ())


def _from_settings(
    folder: RunFolder, config: Json, vocabulary: str, visited: tuple[Path, ...]
) -> TokenizerOrigin:
    data = data_settings(config)
    parent = Parent.read(folder.path)
    setting = data.get("tokenizer")
    start = config.get("run", {}).get("initialize_from")
    if setting in LEARNED:
        return TokenizerOrigin(vocabulary, data_as_ancestor(folder))
    # `check_tokenizer` has compared this file with the tokenizer of the initial weights.
    is_of_start = not parent and (folder.path / "tokenizer.json").exists()
    if _is_on_hub(setting) or (is_of_start and _is_on_hub(start)):
        return TokenizerOrigin(vocabulary, PUBLIC_ANCESTOR)

    for place in filter(None, (setting, *data.get("sources", ()), parent.run)):
        if (origin := _origin_in(Path(place), vocabulary, visited)).is_known:
            return origin

    has_unrecorded_weights = parent.ancestors in ((PUBLIC_ANCESTOR,), (UNKNOWN_ANCESTOR,))
    if start and has_unrecorded_weights and (setting == start or _has(Path(start), vocabulary)):
        return TokenizerOrigin(vocabulary, parent.ancestors[0])
    return TokenizerOrigin(vocabulary)


def _is_on_hub(place: str | None) -> bool:
    """Returns whether a stored setting is a name on the Hub. Stored paths are absolute."""
    if place is None or Path(place).is_absolute() or is_address(place):
        return False
    return "/" in place


def _origin_in(place: Path, vocabulary: str, visited: tuple[Path, ...]) -> TokenizerOrigin:
    """Returns what the folder of `place` knows about a tokenizer with this `vocabulary`."""
    with suppress(UserError, OSError):  # a folder that cannot be read proves nothing
        folder = RunFolder(_folder_of(place))
        if not is_of_run(folder):
            origin = TokenizerOrigin.read(folder.path)
            is_public = Parent.read(folder.path).ancestors == (PUBLIC_ANCESTOR,)
            if is_public and _has(place, vocabulary):
                origin = TokenizerOrigin(vocabulary, PUBLIC_ANCESTOR)
        elif folder.path in visited:  # a branch names its own folder
            origin = TokenizerOrigin()
        else:
            origin = tokenizer_origin(folder, visited)
        if origin.vocabulary == vocabulary:
            return origin
    return TokenizerOrigin(vocabulary)


def _has(place: Path, vocabulary: str) -> bool:
    """Returns whether the folder of `place` has a tokenizer with this `vocabulary`."""
    with suppress(UserError, OSError):
        tokenizer = SubwordTokenizer.of_folder(_folder_of(place))
        return _vocabulary_of(tokenizer.to_json()) == vocabulary
    return False


def _folder_of(place: Path) -> Path:
    return place.parent if place.is_file() else place


def _stored_vocabulary(folder: RunFolder) -> str:
    """Returns `_vocabulary_of` a run's tokenizer, or an empty text if it has none."""
    if stored := folder.read("tokenizer", missing_ok=True):
        return _vocabulary_of(json.dumps(stored))
    inputs = read_json(folder.path / "schema.json").get("inputs") or {}
    return _vocabulary_of(inputs["tokenizer"]) if "tokenizer" in inputs else ""


@lru_cache(maxsize=2)  # a run is judged several times, and a large vocabulary loads slowly
def _vocabulary_of(tokenizer_json: str) -> str:
    """Returns a digest of a tokenizer's tokens, or an empty text if they are the 256 bytes."""
    try:
        tokenizer = tokenizer_from_json(tokenizer_json)
    except UserError:  # that of a user's class
        return hashlib.sha256(tokenizer_json.encode()).hexdigest()
    if isinstance(tokenizer, ByteTokenizer):
        return ""
    subwords = as_subwords(tokenizer)
    if subwords.has_tokens_of(as_subwords(ByteTokenizer())):
        return ""
    return hashlib.sha256(json.dumps(sorted(subwords.vocabulary().items())).encode()).hexdigest()
