"""Digests by which a run recognizes that an earlier run has read its data.

A `description` is the content of `data.json`, and `settings` are the result of `data_settings`.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import replace

from research.base.formats import Json
from research.data.files.file_digests import HELD_OUT_MARK, PARTIAL
from research.privacy.origins import Origin, PrivateData
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json


def data_settings(config: Json) -> Json:
    """Returns the section `data`, or nothing for a user's class, whose fields may mean anything."""
    data: Json = config.get("data", {})
    return {} if ":" in data.get("type", "") else data


def data_of(folder: RunFolder) -> tuple[Json, Json]:
    """Returns the description and the settings of a run's data."""
    settings = data_settings(folder.read("config", missing_ok=True))
    return read_json(folder.path / "data.json"), settings


def learned_from(origin: Origin, description: Json, settings: Json) -> Origin:
    """Returns the `origin` of a thing that was learned from these data without noise."""
    names = _names(description, settings, only_trained=False)
    has_file_digests = bool(description.get("has_file_digests"))
    return replace(origin, data=tuple(names), has_file_digests=has_file_digests)


def private_data_of(runs: Iterable[RunFolder]) -> PrivateData:
    """Returns the digests of the data on which these `runs` train."""
    names, folders = set[str](), set[str]()
    for run in runs:
        description, settings = data_of(run)
        names.update(_names(description, settings, only_trained=True))
        for path in _places(settings):
            if isinstance(path, str):
                folders.update(_hashed(path[:end]) for end, mark in enumerate(path) if mark == "/")
    return PrivateData(frozenset(names), frozenset(folders))


def _names(description: Json, settings: Json, only_trained: bool) -> list[str]:
    """Returns digests of the place of the data, of their examples, and of their files' bytes."""
    names = [*_places(settings), description.get("loaded_digest", description.get("digest"))]
    for word in description.get("raw_digest", "").split():
        if word != PARTIAL and not (only_trained and word.startswith(HELD_OUT_MARK)):
            names.append(word.removeprefix(HELD_OUT_MARK))
    return [_hashed(name) for name in names if name]


def _places(settings: Json) -> list[object]:
    return [*map(settings.get, ("path", "source", "name", "train")), *settings.get("sources", ())]


def _hashed(name: object) -> str:
    return hashlib.sha256(repr(name).encode()).hexdigest()[:16]
