"""The pretrained weights and the tokenizer of a federation, which each member loads itself.

The agreed experiment has a *pin* in place of their folder or their name on the Hub:

    "initialize_from": "sha256:5af5... HuggingFaceTB/SmolLM2-135M-Instruct@12fd..."
    "tokenizer": "sha256:9ca9... HuggingFaceTB/SmolLM2-135M-Instruct@12fd..."

The name is only a hint for the owner. A member opens no other places than those that its owner has
given with `--base`, which `bases.json` in its folder keeps.
"""

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from research.base.cache import cache_folder
from research.base.configuration import Json
from research.base.file_status import is_dir
from research.base.private_folders import write_private
from research.data.federated.one_site import Texts
from research.data.tokenizers.auto_tokenizer import tokenizer_files
from research.deployment.federation.submissions import home_of
from research.errors import UserError
from research.experiment import Experiment
from research.models.huggingface.hub import find_model, name_and_revision
from research.models.huggingface.tensors import WeightFiles, digest_of_files
from research.run_folder.storage.json_files import read_json
from research.runs.preparation.pretrained import is_hugging_face, with_known_base

BASES = "bases.json"
BASE, TOKENIZER = "base", "tokenizer"
PIN = re.compile(r"sha256:([0-9a-f]{64})(?: (\w[\w.-]{0,95}/[\w.-]{1,96}@\w{1,64}))?", re.ASCII)


class Pin(NamedTuple):
    """The files of a base or a tokenizer, as all members agree to them."""

    digest: str
    name: str = ""
    """Name and revision on the Hub, or an empty text for a folder of the coordinator."""

    def __str__(self) -> str:
        return f"sha256:{self.digest} {self.name}".strip()

    @classmethod
    def read(cls, setting: object) -> "Pin | None":
        """Returns the pin in a setting, or None if it has anything else."""
        match = PIN.fullmatch(str(setting))
        return None if match is None else cls(match[1], match[2] or "")

    @classmethod
    def of(cls, part: str, place: str) -> "Pin":
        """Returns the pin of the BASE or the TOKENIZER in a folder, or of a name on the Hub."""
        folder = find_model(place, weights=part == BASE)
        files = WeightFiles(folder).paths if part == BASE else tokenizer_files(folder)
        name = "" if is_dir(Path(place)) else f"{name_and_revision(place)[0]}@{folder.name}"
        return cls(digest_of_files(files, cache_folder() / "digests"), name)


def has_base(experiment: Experiment) -> bool:
    """Returns whether each member loads the initial weights of `experiment` itself."""
    return isinstance(experiment.data, Texts) and is_hugging_face(experiment.run.initialize_from)


def pins_in(config: Json) -> dict[str, Pin]:
    """Returns the pins of the base and the tokenizer in an agreed `config.json`, if it has any."""
    settings = {
        BASE: config["run"].get("initialize_from"),
        TOKENIZER: config["data"].get("tokenizer"),
    }
    return {part: pin for part, setting in settings.items() if (pin := Pin.read(setting))}


def pinned(experiment: Experiment, home: Path) -> Experiment:
    """Returns the experiment with pins. The coordinator's folder `home` keeps their places."""

    def pin(part: str, place: str) -> str:
        result = Pin.of(part, place)
        write_bases(home, [*read_bases(home), result.name or place])
        return str(result)

    return _with_places(with_known_base(experiment), pin)


def with_own_base(experiment: Experiment, path: Path) -> Experiment:
    """Returns the agreed experiment with the places of the member whose folder is `path`.

    Raises UserError, with all digests, unless these have the agreed base and tokenizer.
    """

    def find(part: str, setting: str) -> str:
        if (agreed := Pin.read(setting)) is None:
            raise UserError(f"the experiment has no digest of its {part}: prepare it again")
        others = []
        for place in read_bases(path):
            try:
                own = Pin.of(part, place)
            except UserError as error:  # the next place may have it
                others.append(str(error).partition(": ")[0])
                continue
            if own.digest == agreed.digest:
                return own.name or place
            others.append(f"that of {place} has {own.digest}")
        fix = f"--base {agreed.name}" if agreed.name else "a copy of the coordinator's with --base"
        raise UserError(
            f"the experiment's {part} has the digest {agreed.digest}, but "
            f"{', and '.join(others) or 'none was given here'}: give {fix}"
        )

    return _with_places(experiment, find)


def _with_places(experiment: Experiment, change: Callable[[str, str], str]) -> Experiment:
    """Returns the experiment with `change(part, setting)` for its base and its tokenizer."""
    run, data = experiment.run, experiment.data
    if not isinstance(data, Texts):
        return experiment
    if run.initialize_from is not None:
        run = replace(run, initialize_from=change(BASE, run.initialize_from))
    if data.tokenizer != "byte":
        data = replace(data, tokenizer=change(TOKENIZER, data.tokenizer))
    return replace(experiment, run=run, data=data)


def read_bases(path: Path) -> list[str]:
    """Returns the places that the owner of the folder `path` has given."""
    return [*map(str, read_json(home_of(path) / BASES, list, "give --base again"))]


def write_bases(path: Path, places: Sequence[str]) -> None:
    """Replaces the places of the owner of the folder `path`, if there are any new ones."""
    absolute = [str(Path(place).absolute()) if is_dir(Path(place)) else place for place in places]
    if absolute:
        write_private(home_of(path) / BASES, json.dumps([*dict.fromkeys(absolute)]).encode())
