"""The later experiments of a federation, which the coordinator submits to its lasting members.

The first experiment is in a member's folder itself, its *home*. Each later one has a folder
`experiments/NAME` there, with the same files and records. Keys, members, the policy and the ledger
of all experiments stay in the home.

The authority signs `submission.json`, which has the digest of each file of the experiment. So the
server can pass an experiment on, but cannot invent or change one. Storing it runs nothing.
"""

import hashlib
import json
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from research.base.file_status import exists, is_dir, is_file
from research.base.private_folders import write_private
from research.deployment.federation.members import Authority, is_signed_by
from research.errors import UserError
from research.run_folder.storage.json_files import read_json
from research.runs.storage.privacy_records import START

EXPERIMENTS, SUBMISSION, FIRST = "experiments", "submission.json", "first"
PURPOSE = b"experiment of a federation\n"
NAME = re.compile(r"\w[\w.-]{0,62}", re.ASCII)
FILES = ("config.json", "format.json", START)
"""Files of an experiment, beside those in `source/`."""


@dataclass(frozen=True)
class Submission:
    """An experiment, as the coordinator has signed it."""

    name: str
    number: int
    """Position among the experiments; the first one has 1."""
    min_sites: int
    """Smallest number of sites that must accept it."""
    parent: str
    """Name of the experiment whose model and schema it starts from, or an empty text."""
    evaluates: bool
    """Whether sites only score its initial weights, and train nothing."""
    files: dict[str, str]
    """SHA-256 (hexadecimal) by path."""

    def signed(self, authority: Authority) -> bytes:
        """Returns the content of `submission.json`."""
        signature = authority.sign(PURPOSE + json.dumps(asdict(self), sort_keys=True).encode())
        content = {"experiment": asdict(self), "signature": signature.hex()}
        return json.dumps(content, indent=1).encode()

    @classmethod
    def read(cls, text: bytes, home: Path) -> "Submission":
        """Returns the content of `signed`. Raises UserError unless the authority has signed it."""
        try:
            found = json.loads(text)
            signed = PURPOSE + json.dumps(found["experiment"], sort_keys=True).encode()
            signature, read = bytes.fromhex(found["signature"]), cls(**found["experiment"])
            is_signed = is_signed_by((home / "authority.pem").read_bytes(), signature, signed)
            if is_signed and is_name(read.name) and all(map(_is_allowed, read.files)):
                return read
        except ValueError, KeyError, TypeError, RecursionError:
            pass
        raise UserError(
            f"{SUBMISSION} is damaged, or has no valid signature of this federation's authority: "
            "ask the coordinator for the experiment again"
        )

    @classmethod
    def at(cls, path: Path) -> "Submission | None":
        """Returns the submission in the folder of an experiment, or None for a home."""
        if home_of(path) == path:
            return None
        file = path / SUBMISSION
        return cls.read(file.read_bytes() if exists(file) else b"", home_of(path))


def is_name(name: str) -> bool:
    """Returns whether a later experiment can have this name."""
    return bool(NAME.fullmatch(name)) and name.lower() != FIRST


def _is_allowed(name: str) -> bool:
    """Returns whether a file of an experiment can have this path, which is none of a record."""
    parts = name.split("/")
    is_source = parts[0] == "source" and len(parts) > 1 and not {"", ".", ".."} & set(parts)
    return name in FILES or (is_source and "\0" not in name)


def home_of(path: Path) -> Path:
    """Returns the member's folder that the folder of an experiment belongs to."""
    above = path.absolute().parent
    is_later = above.name == EXPERIMENTS and exists(above.parent / "authority.pem")
    return above.parent if is_later and not exists(path / "authority.pem") else path


def experiments_in(home: Path) -> dict[str, Path]:
    """Returns the folders of all experiments by name, in the order of their submission."""
    paths = [path for path in (home / EXPERIMENTS).glob("*") if is_name(path.name)]
    found = [(each, path) for path in paths if is_dir(path) and (each := Submission.at(path))]
    found.sort(key=lambda pair: pair[0].number)
    return {FIRST: home} | {each.name: path for each, path in found}


def digests_of(path: Path) -> dict[str, str]:
    """Returns the SHA-256 of the files of the experiment in a folder, by path."""
    digests = {}
    for file in (*(path / name for name in FILES), *sorted((path / "source").rglob("*"))):
        if is_file(file) and "__pycache__" not in file.parts:
            with file.open("rb") as opened:
                digest = hashlib.file_digest(opened, "sha256").hexdigest()
            digests[file.relative_to(path).as_posix()] = digest
    return digests


def store(home: Path, text: bytes, chunks: Callable[[str], Iterable[bytes]]) -> Path:
    """Returns the folder of a signed experiment in a member's `home`, which gets it if it is new.

    `chunks(name)` yields the bytes of a file. Raises UserError if one is not what was signed, or if
    the member has another experiment of this name.
    """
    submission = Submission.read(text, home)
    path = home / EXPERIMENTS / submission.name
    if exists(path):
        if Submission.at(path) != submission:
            raise UserError(f"{path} is another experiment: ask the coordinator for a new name")
        return path
    path.parent.mkdir(exist_ok=True, mode=0o700)
    draft = Path(tempfile.mkdtemp(prefix=".", dir=path.parent))
    try:
        for name in submission.files:
            for folder in reversed(Path(name).parents):
                (draft / folder).mkdir(exist_ok=True, mode=0o700)
            (draft / name).touch(0o600)
            with (draft / name).open("wb") as file:
                file.writelines(chunks(name))
        if digests_of(draft) != submission.files:
            raise ValueError("a file is not the one that the authority has signed")
        write_private(draft / SUBMISSION, text)
        draft.rename(path)
    except (OSError, LookupError, ValueError) as error:
        shutil.rmtree(draft)
        raise UserError(
            f"the experiment {submission.name} cannot be stored ({error}): check this disk, and "
            "ask the coordinator for it again"
        ) from None
    return path


def copy_experiment(source: Path, home: Path) -> Path:
    """Stores the experiment of the folder `source` in a member's `home`."""
    text = (source / SUBMISSION).read_bytes()
    return store(home, text, lambda name: [(source / name).read_bytes()])


DECLINED, WAITING = "declined.json", "waiting.json"
"""Files of the server, with the sites that have declined, or whose owners have yet to decide."""
CANCELLED, FAILED = "cancelled.json", "failed.json"
"""Files of the server, with the `reason` why an experiment has ended without a model."""


def read_declined(path: Path) -> dict[str, str]:
    """Returns the sites that have declined the experiment in a server's folder, and why."""
    return read_json(path / DECLINED)
