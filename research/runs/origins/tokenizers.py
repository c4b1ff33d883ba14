"""Finds where the vocabulary and the chat template of a tokenizer come from.

A vocabulary lists pieces of the text from which it was learned, a template can quote anything, and
an export publishes both without noise. Each has an origin of its own, which names its content by a
digest. So it passes from folder to folder, and ends when somebody edits the tokenizer.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from research.base.file_status import is_dir, is_file
from research.base.formats import Json
from research.base.paths import is_address
from research.data.texts.chat_template import PLAIN_TEMPLATE
from research.data.texts.text import LEARNED, pretrained_tokenizer
from research.data.tokenizers.tokenizer import (
    ByteTokenizer,
    Tokenizer,
    as_subwords,
    tokenizer_from_json,
)
from research.errors import UserError
from research.privacy.origins import PUBLIC_TOKENIZER, PUBLIC_WEIGHTS, Origin, passed_on
from research.run_folder.storage.folder import RunFolder
from research.runs.storage.data_names import learned_from
from research.runs.storage.parent import is_declared_public

NAMES = {"tokenizer": "the tokenizer", "template": "the chat template"}
"""The parts of a tokenizer, by their kind."""

OriginsOf = Callable[[RunFolder], list[Origin]]
"""A function that returns the origins in a folder, such as `origin_list.origins_of`."""


def parts_in(files: Mapping[str, Json]) -> tuple[Origin, ...]:
    """Returns the parts of the tokenizer in the `files` about a run's data, as unknown origins."""
    if tokenizer := files.get("tokenizer"):
        return _parts_of(json.dumps(tokenizer))
    inputs = files.get("schema", {}).get("inputs") or {}
    return _parts_of(inputs["tokenizer"]) if "tokenizer" in inputs else ()


def origin_of_part(
    part: Origin,
    description: Json,
    settings: Json,
    start: str | None,
    origins_of: OriginsOf,
) -> Origin:
    """Returns the origin of a `part` of a run's tokenizer.

    The run has data with this `description` and these `settings`, and its weights from `start`.
    """
    if part.kind == "tokenizer" and settings.get("tokenizer") in LEARNED:
        return learned_from(part, description, settings)
    may_be_replaced = part.kind == "template" and "template" in settings
    if _is_on_hub(setting := settings.get("tokenizer")) and not may_be_replaced:
        return replace(part, source="public", declaration="")
    # A tokenizer that comes with the initial weights needs no declaration beside theirs.
    places = [(start, PUBLIC_WEIGHTS), (setting, PUBLIC_TOKENIZER)]
    places += [(source, PUBLIC_TOKENIZER) for source in settings.get("sources", ())]
    candidates = [
        origin
        for place, declaration in places
        if place and (origin := _origin_at(place, part, declaration, origins_of))
    ]
    public = [origin for origin in candidates if origin.source == "public"]
    learned = [origin for origin in candidates if origin.data]
    return next(iter([*learned, *public, *candidates]), part)


def origins_of_pretrained(place: str, tokenizer: Tokenizer, origins_of: OriginsOf) -> list[Origin]:
    """Returns the origins of a `tokenizer` that was read from a folder, or from the Hub."""
    settings = {"tokenizer": str(Path(place).absolute()) if is_dir(Path(place)) else place}
    parts = _parts_of(tokenizer.to_json())
    return [origin_of_part(part, {}, settings, None, origins_of) for part in parts]


def recorded_origin(part: Origin, origins: Sequence[Origin]) -> Origin | None:
    """Returns the one of these `origins` that is about the same content as `part`."""
    same = (each for each in origins if (each.kind, each.content) == (part.kind, part.content))
    return next(same, None)


def _origin_at(place: str, part: Origin, declaration: str, origins_of: OriginsOf) -> Origin | None:
    """Returns the origin of a `part` that a folder or a model on the Hub has, or else None."""
    with suppress(UserError, OSError):  # a place that cannot be read proves nothing
        if _is_on_hub(place):
            is_there = _has(place, part)
            return replace(part, source="public", declaration="") if is_there else None
        folder = RunFolder(Path(place).parent if is_file(Path(place)) else Path(place))
        if origin := recorded_origin(part, origins_of(folder)):
            return passed_on([origin], declaration)[0]
        if not _has(str(folder.path), part):
            return None
        if is_declared_public(folder):
            return replace(part, source="public", declaration="")
        return replace(part, declaration=declaration)
    return None


def _has(place: str, part: Origin) -> bool:
    return part in _parts_of(pretrained_tokenizer(place).to_json())


def _is_on_hub(place: str | None) -> bool:
    """Returns whether a prepared setting is a name on the Hub. Its paths are absolute."""
    if place is None or Path(place).is_absolute() or is_address(place):
        return False
    return "/" in place


@lru_cache(maxsize=2)  # a run is judged several times, and a large vocabulary loads slowly
def _parts_of(tokenizer_json: str) -> tuple[Origin, ...]:
    """Returns the parts that need an origin. The 256 bytes and our plain template need none."""
    try:
        tokenizer = as_subwords(tokenizer_from_json(tokenizer_json))
    except UserError:  # that of a user's class
        return (_part("tokenizer", tokenizer_json),)
    parts = []
    if not tokenizer.has_tokens_of(as_subwords(ByteTokenizer())):
        parts.append(_part("tokenizer", sorted(tokenizer.vocabulary().items())))
    template = tokenizer.settings.get("chat_template")
    if template and template != PLAIN_TEMPLATE:
        parts.append(_part("template", template))
    return tuple(parts)


def _part(kind: str, content: object) -> Origin:
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
    return Origin(kind, NAMES[kind], "unknown", PUBLIC_TOKENIZER, digest)
