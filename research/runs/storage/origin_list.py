"""The list of origins in a folder. Only this file reads and writes `origins.json`.

A run lists what it has read. An export adds the training of its model, and says for each of its
files what it holds. A folder of `research tokenize` lists its tokenizer. Folders of earlier
versions have no list, so `runs/migrations/origins.py` makes one from their other records.
"""

import typing
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from research.base.file_status import exists
from research.base.formats import Json
from research.errors import UserError
from research.privacy.origins import (
    DECLARATIONS,
    KINDS,
    Origin,
    Source,
    with_declarations,
)
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import RESTORE, read_json
from research.runs.storage.parent import is_declared_public
from research.runs.storage.privacy_records import is_private

ORIGINS = "origins"


def has_records(folder: RunFolder) -> bool:
    """Returns whether this package has written a folder. Other programs write config.json too."""
    names = ("environment", "parent", ORIGINS)
    return is_private(folder.path) or any(exists(folder.path / f"{n}.json") for n in names)


def origins_of(folder: RunFolder, visited: tuple[Path, ...] = ()) -> list[Origin]:
    """Returns the origins in a folder. Raises UserError if its records are damaged.

    `visited` are the folders whose lists wait for this one. Folders may be reused, in a circle.
    """
    path = folder.path / f"{ORIGINS}.json"
    if not exists(path):
        from research.runs.migrations.origins import UNKNOWN_WEIGHTS, origins_of_stored

        if folder.path in visited:
            return [UNKNOWN_WEIGHTS]
        return origins_of_stored(folder, partial(origins_of, visited=(*visited, folder.path)))
    try:
        origins = [_from_json(entry) for entry in read_json(path)[ORIGINS]]
    except TypeError, ValueError, AttributeError:
        raise UserError(f"{path} has an entry that is no origin: {RESTORE}") from None
    if is_declared_public(folder):
        return with_declarations(origins, DECLARATIONS.values())
    return origins


def write_origins(
    folder: Path, origins: Iterable[Origin], files: Mapping[str, str] | None = None
) -> None:
    """Stores the `origins` in a folder. `files` says what each file of an export holds."""
    entries = [
        {name: value for name, value in asdict(origin).items() if value} for origin in origins
    ]
    content: Json = {ORIGINS: entries} if files is None else {ORIGINS: entries, "files": files}
    RunFolder(folder).write(ORIGINS, content)


def _from_json(entry: Json) -> Origin:
    data = entry.get("data", [])
    origin = replace(Origin(**entry), data=tuple(data))
    texts = origin.name, origin.declaration, origin.content, *data
    is_known = origin.kind in KINDS and origin.source in typing.get_args(Source)
    if not (is_known and isinstance(data, list) and all(isinstance(text, str) for text in texts)):
        raise ValueError(entry)
    return origin
