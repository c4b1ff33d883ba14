"""The server's records of its rounds: whose updates counted, and the latest secure sums.

`rounds.jsonl` in the server's run says which sites' updates counted in each round. Each line has
the numbers of the sites, with the SHA-256 of the message that each one has sent.

Clients of some algorithms keep a state between rounds, such as SCAFFOLD's control variate. A site
stores the state after each round, and the server says which one to use: that after the last round
in which the site's update counted. So a late update, a lost answer or a server that continues from
a checkpoint never leaves a site with a state that no other part of the run knows.

`run/journal/` has the secure sums of the rounds after the newest checkpoint. Sites do not help with
a second sum of a round over other sites. So a server that continues from a checkpoint does not ask
again: it takes these rounds from here. The journal has nothing that the server has not seen.
"""

import json
from collections.abc import Mapping
from pathlib import Path

from research.base.durable_files import sync
from research.base.private_folders import write_private
from research.deployment.federation.messages import SiteMessage, encode, read_file
from research.run_folder.storage.folder import complete_steps, write_atomically
from research.run_folder.storage.json_files import read_lines
from research.runs.preparation.privacy_releases import ROUNDS

NEVER = -1
"""The round of a site whose updates have never counted. It uses its initial state."""


class Rounds:
    """The record of a run's rounds."""

    def __init__(self, folder: Path, first: int):
        """Removes the rounds from `first` on, which will be repeated."""
        self._path, self._checkpoints = folder / ROUNDS, folder / "checkpoints"
        self._updates = read_rounds(folder)[:first]
        write_atomically(self._path, "".join(map(_line, self._updates)))

    def add(self, updates: Mapping[int, str]) -> None:
        """Records the updates that counted in the next round: their digests, by site.

        The disk has the line before the round's result is sent or saved. The receipt needs a line
        for each round of a checkpoint, and the ledger of a private run counts the lines.
        """
        self._updates.append(dict(updates))
        with self._path.open("a") as file:
            file.write(_line(self._updates[-1]))
        sync(self._path)

    def last(self, site: int) -> int:
        """Returns the last round in which the update of a site counted, or NEVER."""
        return self._last_before(site, len(self._updates))

    def oldest_needed(self, site: int) -> int:
        """Returns the oldest round whose state the site may need, if the server continues from a
        checkpoint."""
        steps = complete_steps(self._checkpoints)
        return self._last_before(site, steps[0] if steps else 0)

    def _last_before(self, site: int, end: int) -> int:
        return next((n for n in range(end - 1, -1, -1) if site in self._updates[n]), NEVER)


def read_rounds(folder: Path) -> list[dict[int, str]]:
    """Returns the updates that counted in each round of a run: their digests, by site."""
    return read_lines(folder / ROUNDS, lambda line: {int(site): line[site] for site in line})


def _line(updates: Mapping[int, str]) -> str:
    return json.dumps(updates) + "\n"


class Journal:
    """The sites' messages of each round, as far as the server may have to repeat it."""

    def __init__(self, run: Path):
        self._path, self._checkpoints = run / "journal", run / "checkpoints"

    def read(self, step: int) -> SiteMessage | None:
        """Returns the entry of a round, or None if it has none that can be read."""
        try:
            return read_file(self._path / f"{step}.safetensors")
        except FileNotFoundError, ValueError:
            return None

    def write(self, step: int, entry: SiteMessage) -> None:
        """Stores the entry of a round, and removes those before the newest checkpoint."""
        self._path.mkdir(exist_ok=True, mode=0o700)
        write_private(self._path / f"{step}.safetensors", encode(entry))
        self.prune()

    def prune(self) -> None:
        """Removes the entries of the rounds before the newest checkpoint."""
        newest = max(complete_steps(self._checkpoints), default=0)
        for path in self._path.glob("*.safetensors"):
            if int(path.stem) < newest:
                path.unlink()
