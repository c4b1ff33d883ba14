"""Where the first state of a run comes from. Only this file reads and writes `parent.json`."""

from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Literal

from research.base.file_status import exists
from research.errors import UserError
from research.migrations import run_files
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import RESTORE, read_json

PUBLIC_ANCESTOR = {"is_public": True}
"""The entry of `ancestors` with which a user declares the files in a folder public."""


def is_of_run(folder: RunFolder) -> bool:
    """Returns whether config.json is that of a run. An export has that of another program."""
    return all(exists(folder.path / f"{name}.json") for name in ("config", "data"))


def is_declared_public(folder: RunFolder) -> bool:
    """Returns whether the `parent.json` of a folder that is no run declares its files public."""
    return not is_of_run(folder) and Parent.read(folder.path).ancestors == (PUBLIC_ANCESTOR,)


@dataclass(frozen=True)
class Parent:
    """The parent of a run or an export. `Parent()` stands for none, and is false."""

    run: str | None = None
    """Folder of the parent, if it is known."""
    step: int | None = None
    takes: Literal["state", "weights"] | None = None
    """A branch takes the whole state, and `--run.initialize-from` only the weights."""
    group: str = ""
    """Digest that the seeds of the parent share."""
    skip_batches: int = 0
    offset: int = 0
    """Number of examples by which new or skipped data were ahead, in versions up to 0.7."""
    ancestors: tuple[dict[str, Any], ...] = ()
    """The facts about earlier runs for the verdict on privacy, in versions up to 0.11."""
    is_complete: bool = False
    """Whether `ancestors` lacks nothing (see `runs/migrations/origins.py`)."""

    def __bool__(self) -> bool:
        return self != Parent()

    @property
    def fork(self) -> int | None:
        """Step at which a branch has left its parent, or None for any other run."""
        return self.step if self.takes == "state" else None

    @classmethod
    def read(cls, folder: Path) -> "Parent":
        """Returns the parent of a run or an export. Raises UserError if its file is damaged."""
        stored = read_json(path := folder / "parent.json")
        known = {f.name: stored[f.name] for f in fields(cls) if stored.get(f.name) is not None}
        kinds = {"run": str, "group": str, "step": int, "offset": int, "ancestors": list}
        for name in known:
            if not isinstance(known[name], kinds.get(name, object)):
                raise UserError(f"`{name}` in {path} has a wrong type: {RESTORE}")
        known = run_files.parent(known)
        known["ancestors"] = tuple(known.get("ancestors", ()))
        return cls(**known)

    def write(self, folder: Path) -> None:
        """Stores the parent, if there is one."""
        if self:
            RunFolder(folder).write("parent", asdict(self))
