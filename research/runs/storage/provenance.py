"""The identity of a run: everything that decides what it learns.

    identity = settings + history + digest of the user's code that ran + digest of the data

The history has the parent of a branch, and the settings that a resume has replaced.
Runs with one identity are the same run. Runs that differ only in their seed form a group.
`identity.json` has the digest of the code, and the settings as the user gave them.
"""

import hashlib
import json
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from research.base import formats
from research.base.configuration import IMPORT
from research.base.user_code.source import DIGESTS
from research.migrations import run_files
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.runs.storage.parent import Parent
from research.runs.storage.setting_changes import OBSERVING_PARTS, learning_settings, meaning_of

SEED = "run.seed"


@dataclass(frozen=True)
class Identity:
    """Everything that decides what a run learns."""

    settings: dict[str, Any]
    """Values by name, such as `optimizer.learning_rate`. That of a record is its class."""
    code: str
    """Digest of the user's own code (empty: there is none)."""
    data: str
    """Digest of the data (empty: unknown)."""
    history: str = ""
    """Settings of earlier steps, such as `data.batch 4 until step 15` (empty: nothing)."""

    @classmethod
    def of(cls, config: dict[str, Any], code: str, data: str) -> "Identity":
        """Returns the identity of an experiment in the form of `config.json`."""
        run = {name: value for name, value in learning_settings(config["run"]).items() if value}
        parts = (part for part in config if part != "type" and part not in OBSERVING_PARTS)
        learned = {part: config[part] for part in parts}
        return cls(dict(_by_name(learned | {"run": {"seed": 0} | run}, "")), code, data)

    @property
    def digest(self) -> str:
        """Digest of all fields. A setting that is None counts as absent."""
        settings = {name: value for name, value in self.settings.items() if value is not None}
        settings |= {"history": self.history} if self.history else {}
        text = json.dumps([settings, self.code, self.data], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()

    @property
    def group(self) -> str:
        """Digest that all seeds of an experiment share."""
        return replace(self, settings=self.settings | {SEED: None}).digest

    def differences(self, other: "Identity") -> list[str]:
        """Returns the settings that differ, and `code`, `history` and `data digest` if these do.
        Unknown data equal all others, and so does a setting that an earlier version lacked."""
        names = [n for n, value in self.settings.items() if other.settings.get(n, value) != value]
        names += [n for n in self.settings.keys() ^ other.settings.keys() if n.startswith("run.")]
        names += ["code"] * (self.code != other.code) + ["history"] * (
            self.history != other.history
        )
        return names + ["data digest"] * bool(self.data and other.data and self.data != other.data)


def _by_name(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _by_name(item, name if key in ("type", IMPORT) else f"{name}.{key}")
    elif not is_random_name(value):
        yield name[1:], value


def is_random_name(value: object) -> bool:
    """Returns whether `value` stands for an object in memory. Each process names it anew."""
    return isinstance(value, str) and bool(re.fullmatch("object-[0-9a-f]{32}", value))


def identity_of_run(path: Path | str, as_given: bool = False) -> Identity:
    """Returns the identity of a stored run. It runs no code of the user, and imports JAX only
    for a run whose settings have changed.

    Settings such as `auto` are resolved. `as_given` leaves them as `train` got them, to compare
    the run with `identity_of_experiment`. Raises UserError for a damaged file.
    """
    folder = RunFolder(Path(path))
    config, stored = folder.read("config"), read_json(folder.path / "identity.json")
    history = _history(folder, config)
    given, data = stored.get("given", config), read_json(folder.path / "data.json")
    digest = data.get("digest", "")
    digest = data.get("loaded_digest", digest)
    if formats.has_seeded_data(config, folder.format):
        digest = ""
    reading, read_as_given = config.get("data", {}), given.get("data", {})
    if '"private"' in reading.get("schema_text", ""):  # both have the noise of the run's estimates
        reading["schema_text"], digest = read_as_given["schema_text"] if stored else "", ""
    if as_given and reading != read_as_given:  # a model or a private run reads them in its own way
        digest = ""
    if (code := stored.get("code")) is None:
        cells = read_json(folder.source / DIGESTS).get("sha256", {})
        code = run_files.code_of_identity(config, folder.source, cells)
    return replace(Identity.of(given if as_given else config, code, digest), history=history)


def _history(folder: RunFolder, config: dict[str, Any]) -> str:
    """Returns how a run differs from one that had its `config` from step 0."""
    parent, phrases = Parent.read(folder.path), []
    periods = [(entry["before"] - 1, entry["config"]) for entry in folder.earlier_configs()]
    if (fork := parent.fork) is not None:
        phrases.append(f"branch of {parent.group[:8] or parent.run} at step {fork}")
        phrases += [f"{parent.skip_batches} batches skipped"] if parent.skip_batches else []
        here = config["run"].get("directory")  # the parent's settings end at the fork
        periods = [
            (n if c["run"].get("directory") == here else min(n, fork), c) for n, c in periods
        ]
    sizes = read_json(folder.path / "batch_sizes.json")
    periods = run_files.periods_before_history(periods, config, sizes) + periods
    last, changes = Identity.of(config, "", "").settings, [("", 0)]
    for end, earlier in periods:
        if end > changes[-1][1]:  # or no step has used these settings
            text = _replaced(Identity.of(earlier, "", "").settings, last, end)
            if text == changes[-1][0]:
                changes.pop()
            changes.append((text, end))
    if not changes[-1][0]:
        changes.pop()
    phrases += [f"{text or 'as now'} until step {end}" for text, end in changes if end]
    return "; ".join(phrases)


def _replaced(old: dict[str, Any], new: dict[str, Any], end: int) -> str:
    """Returns the `old` settings that made the steps up to `end` differ from those of `new`."""
    phrases = []
    for name in sorted(old | new):
        value = old.get(name)
        is_added = name not in old and name.rpartition(".")[0] in (*old, "", "run")  # by a release
        if name in ("run.batch_schedule", "data.weight_schedule"):  # later changes had no effect
            past = [[x for x in s.get(name, ()) if int(x.split(":")[0]) < end] for s in (old, new)]
            phrases += [f"{name} {' '.join(past[0]) or None}"] * (past[0] != past[1])
            continue
        is_moved = all(isinstance(x, str) and os.path.isabs(x) for x in (value, new.get(name)))
        if value == new.get(name) or is_added or is_moved or not meaning_of(name).is_in_history:
            continue
        if name != "run.steps" or _uses_length(old, end, min(value or 0, new.get(name, 0))):
            phrases.append("another seed" if name == SEED else f"{name} {value}")
    return ", ".join(phrases)


def _uses_length(settings: dict[str, Any], end: int, steps: int) -> bool:
    """Returns whether the steps up to `end` may depend on a run's length, of `steps` or more."""
    parts = [str(settings.get(name)) for name in ("algorithm", "optimizer", "loss")]
    if ":" in "".join(parts) or "optimizer.schedule" not in settings:  # the user's code gets it
        return True
    from research.algorithms import ALGORITHMS  # imports JAX, which most tables do not need

    own = {name.removeprefix("algorithm."): value for name, value in settings.items()}
    if any(kind.uses_length(own) for kind in ALGORITHMS.values() if kind.__name__ == parts[0]):
        return True
    for name, value in settings.items():
        optimizer, _, field = name.rpartition(".")
        if field == "decay_steps" and value is None:
            schedule, share = (
                settings.get(f"{optimizer}.{n}", 1) for n in ("schedule", "decay_share")
            )
            if not (schedule == "constant" or (schedule == "wsd" and end <= steps * (1 - share))):
                return True
    return False


def record_identity(folder: RunFolder, code: str, config: Any, given: Any = None) -> None:
    """Writes `identity.json`, before config.json becomes `config`. Without the `given` settings,
    those that the run has stored get the changes of `config`."""
    if given is None and (stored := read_json(folder.path / "identity.json")):
        given = _changed(stored["given"], folder.read("config", missing_ok=True), config)
    folder.write("identity", {"code": code, "given": given or config})


def _changed(given: Any, before: Any, after: Any) -> Any:
    if before == after:
        return given
    if all(isinstance(each, dict) for each in (given, before, after)):
        return {k: _changed(given.get(k, v), before.get(k), v) for k, v in after.items()}
    return after
