"""The formats of everything that this package stores: their numbers, and their migrations.

Version 0.1 wrote format 1, and version 0.2 format 2. Neither stored the number. Content of an
earlier format is migrated in memory when it is read, so reading changes no file.

To change a format, raise the number in its row. Add a migration unless the change only adds
settings or files.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from research.errors import UserError

Json = dict[str, Any]

KEY = "format"

UNNUMBERED = 2
"""Format of content without a number. `research.migrations` converts format 1 into it."""


@dataclass(frozen=True)
class Format:
    """A kind of stored content."""

    name: str
    number: int
    """Number of the format that this version writes."""
    migrations: Mapping[int, Callable[[Json], Json]] = field(default_factory=dict)
    """Functions by the number of the format that they convert into the next one."""

    def numbered(self, content: Json) -> Json:
        """Returns `content` with the number of its format, to be stored."""
        return {KEY: self.number, **content}

    def check(self, number: Any, path: Path | str) -> int:
        """Returns the `number` that is stored at `path`. Raises UserError if it is too new."""
        if type(number) is not int or number < 1:
            raise UserError(
                f"{path} has the format {number!r:.30}, which is no format number: restore it "
                "from a copy"
            )
        if number > self.number:
            raise UserError(
                f"{path} has format {number} of {self.name}, and this version of Reigen reads "
                f"formats up to {self.number}: upgrade Reigen"
            )
        return number

    def migrate(self, content: Json, number: int) -> Json:
        """Returns `content` of the format `number` in the current one. It may be changed."""
        for earlier in range(number, self.number):
            if earlier in self.migrations:
                content = self.migrations[earlier](content)
        return content

    def read(self, content: Any, path: Path | str) -> Json:
        """Returns the parsed JSON of `path` in the current format, without its number.

        Raises UserError for a newer format, and ValueError if `content` is no JSON object.
        """
        if not isinstance(content, dict):
            raise ValueError("it is no JSON object")
        return self.migrate(content, self.check(content.pop(KEY, UNNUMBERED), path))


# Early builds of version 0.2 had other names: `vocabulary`, `classes` and `bpe`.


def config_of_format_2(config: Json) -> Json:
    """Returns a config with today's names. The later migrations only keep a run's examples."""
    algorithm = config.get("algorithm")
    if isinstance(algorithm, dict) and algorithm.get("type") == "Adasum":
        algorithm.setdefault("combines", "gradients")  # the only choice then, and no default now
    data = config.get("data")
    if isinstance(data, dict) and data.get("type") == "TextConfig" and "vocabulary" in data:
        data["tokenizer"] = data.pop("vocabulary")
    return config


FILES_OF_FORMAT_5 = {"file_splits": False, "token_bits": 16}
"""Settings with which files are split and read as in versions up to 0.5."""


def _config_of_format_5(config: Json) -> Json:
    """Keeps the order of examples and the split of data that may come from several files."""
    data = config.get("data")
    if not isinstance(data, dict):
        return config
    kind, place = data.get("type"), str(data.get("path") or data.get("source") or "")
    is_published = place in ("", "python_stdlib", "tiny_shakespeare", "shakespeare_by_role")
    if kind == "TokensConfig":
        for name, value in FILES_OF_FORMAT_5.items():
            data.setdefault(name, value)
    elif kind in _FROM_FOLDERS and not is_published and not os.path.isfile(place):
        data.setdefault("file_splits", False)
    return config


_FROM_FOLDERS = ("CSVConfig", "ParquetConfig", "LabeledTextConfig", "TextConfig", "ChatConfig")


def _config_of_format_6(config: Json) -> Json:
    """Keeps the order of token sequences, and lets all conversations have their length."""
    data = config.get("data")
    if isinstance(data, dict) and data.get("type") == "TokensConfig":
        data.setdefault("windows", "anywhere")
    if isinstance(data, dict) and data.get("type") == "ChatConfig":
        data.setdefault("max_bytes", None)
    return config


def has_unchecked_groups(config: Mapping[str, Any], number: int) -> bool:
    """Returns whether a run of this format never checked how DP-FTRL groups its examples."""
    return number < 5 and config.get("algorithm", {}).get("type") == "DPFTRL"


def has_seeded_data(config: Mapping[str, Any], number: int) -> bool:
    """Returns whether a run of this format has only a digest of data that its seed has changed."""
    algorithm = config.get("algorithm", {})
    return number < 6 and bool(algorithm.get("canaries") or algorithm.get("attack"))


def needs_number(number: int) -> bool:
    """Returns whether opening a run depends on its format, so that its config must stay as it is
    until its state is restored."""
    return number < 6


def _classes_to_outputs(data: Json) -> Json:
    if "outputs" not in data and "classes" in data:
        data["outputs"] = data.pop("classes")
    return data


def _bpe_to_subword(tokenizer: Json) -> Json:
    if tokenizer.get("kind") == "bpe":
        tokenizer.update(kind="subword", settings={})
    return tokenizer


RUN = Format(
    "run folders", 13, {2: config_of_format_2, 5: _config_of_format_5, 6: _config_of_format_6}
)
"""`format.json` has the number of all files without their own. Migrations get `config.json`."""
DATA = Format("descriptions of data", 3, {2: _classes_to_outputs})
TOKENIZER = Format("tokenizers", 3, {2: _bpe_to_subword})
SCHEMA = Format("schemas", 3)
LEDGER = Format("privacy ledgers", 3)
CHECKPOINT = Format("checkpoints", 4)  # format 4 may reorder stacked layers
SNAPSHOT = Format("snapshots", 4)  # as does this one
TOKENS = Format("token shards", 4)  # format 4 adds the split of each file
TOKENS_PLAN = Format("plans of token shards", 4)  # and joins parts
SWEEP = Format("sweeps", 3)
COMPARISON = Format("results of comparisons", 3)
REPRODUCTION = Format("results of reproductions", 3)
FEDERATION = Format("federation folders", 3)
RECEIPT = Format("receipts", 3)
ANSWERED_ROUNDS = Format("records of answered rounds", 3)
