"""Digests by which a run recognizes that an earlier run has read its data."""

import hashlib

from research.base.formats import Json
from research.data.files.file_digests import HELD_OUT_MARK, PARTIAL
from research.run_folder.storage.folder import RunFolder, read_json


def data_as_ancestor(folder: RunFolder) -> Json:
    """Returns the entry of `ancestors` for a run that has read its data without noise."""
    has_digests = read_json(folder.path / "data.json").get("has_file_digests")
    return {"data": names_of_data(folder)} | ({"has_file_digests": True} if has_digests else {})


def names_of_data(folder: RunFolder, only_trained: bool = False) -> list[str]:
    """Returns digests of the place of a run's data, of its examples, and of its files' bytes."""
    data = read_json(folder.path / "data.json")
    names = [*places_of_data(folder), data.get("loaded_digest", data.get("digest"))]
    for word in data.get("raw_digest", "").split():
        if word != PARTIAL and not (only_trained and word.startswith(HELD_OUT_MARK)):
            names.append(word.removeprefix(HELD_OUT_MARK))
    return [_hashed(name) for name in names if name]


def data_settings(config: Json) -> Json:
    """Returns the section `data`, or nothing for a user's class, whose fields may mean anything."""
    data: Json = config.get("data", {})
    return {} if ":" in data.get("type", "") else data


def places_of_data(folder: RunFolder) -> list[object]:
    """Returns the settings that say where a run's data are."""
    settings = data_settings(folder.read("config"))
    return [*map(settings.get, ("path", "source", "name", "train")), *settings.get("sources", ())]


def _hashed(name: object) -> str:
    return hashlib.sha256(repr(name).encode()).hexdigest()[:16]


def has_seen(ancestor: Json, names: set[str], places: list[object]) -> bool:
    """Returns whether an ancestor has read data with one of these `names` and `places`. Without a
    digest for each of its files, it may have read all that is below its folder."""
    paths = [] if ancestor.get("has_file_digests") else [p for p in places if isinstance(p, str)]
    folders = {_hashed(p[:end]) for p in paths for end, mark in enumerate(p) if mark == "/"}
    return not (names | folders).isdisjoint(ancestor.get("data", ()))
