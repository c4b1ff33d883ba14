"""Admits or refuses sites, by the list of members, which may change while the server runs.

`sites.py` refuses a site whose name is unknown, revoked or in use, or whose data have changed.
"""

import json
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from research.base.file_status import exists
from research.base.plain_text import printable
from research.base.private_folders import write_private
from research.data.dataset import SPLITS
from research.deployment.federation.at_server.sites import (
    TICK_SECONDS,
    NotNow,
    RefusedSite,
    Sites,
    revoked,
)
from research.deployment.federation.first_round import AGREED_SCHEMA
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import SERVER, days_left
from research.deployment.federation.messages import SiteMessage
from research.deployment.federation.secure_sums import to_array
from research.deployment.federation.submissions import (
    CANCELLED,
    DECLINED,
    FAILED,
    SUBMISSION,
    WAITING,
    read_declined,
)
from research.errors import UserError
from research.hosts.group.log import errors_as_warnings
from research.run_folder.storage.environment import versions
from research.run_folder.storage.json_files import read_json

VERSIONS = ("reigen", "jax", "jaxlib")
"""Packages whose versions change the bits of a result."""
OTHER_VERSIONS = "versions.json"
"""File in the server's folder, with the versions of the sites that have others than the server."""
OTHER_EXPERIMENT = "its folder has another experiment"


class NotAccepted(UserError):
    """An experiment that has ended without a model."""

    def __init__(self, message: str, state: str = "is refused"):
        super().__init__(message)
        self.state = state


def refusal_of(folder: FederationFolder) -> NotAccepted | None:
    """Returns the error for an experiment that is cancelled, has failed, or that too many sites
    have declined. Returns None for any other."""
    again = (
        f"`research federate server "
        f"{shlex.quote(str(folder.home))} --experiment {folder.name}` tries it again"
    )
    ends = (CANCELLED, "is cancelled", "submit a new one"), (FAILED, "has failed", again)
    for file, state, fix in ends:
        if end := read_json(folder.path / file, fix="delete it"):
            reason = printable(str(end["reason"]))
            return NotAccepted(f"the experiment {folder.name} {state} ({reason}): {fix}", state)
    if folder.submission is None or not (declined := read_declined(folder.path)):
        return None
    if len(set(folder.active) - set(declined)) >= folder.submission.min_sites:
        return None
    reasons = "; ".join(f"{name} declines it ({reason})" for name, reason in declined.items())
    return NotAccepted(
        f"the experiment {folder.name} needs {folder.submission.min_sites} sites, and {reasons}: "
        "submit one that they accept, or one with a smaller --min-sites"
    )


class Gate:
    """The members that the server's folder has at each moment."""

    def __init__(self, folder: FederationFolder, sites: Sites, offers: bool = True):
        """Sites that wait for an experiment get the one in `folder`, if the server `offers` it."""
        self.folder, self._sites, self._offers = folder, sites, offers
        self._waiting: set[str] = set(read_json(folder.path / WAITING, list))
        self._own = introduction(folder, {})
        self._lock, self._seen = threading.Lock(), (0, 0)
        sites.revoke(folder.revoked)
        if offers and (declined := read_declined(folder.path)):
            sites.revoke(declined, "has declined this experiment")

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Notices revocations and a cancellation, also while all connections wait."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(TICK_SECONDS):
                self.refresh()
                with errors_as_warnings("the experiment goes on"):
                    if refusal := refusal_of(self.folder):
                        self._sites.end(refusal)

        threading.Thread(target=watch, name="members", daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def refresh(self) -> FederationFolder:
        """Returns the folder, which is read again if its list of members has changed."""
        with self._lock, errors_as_warnings("the server keeps its list of members"):
            status = (self.folder.home / "federation.json").stat()
            if (status.st_ino, status.st_mtime_ns) != self._seen:
                before, self.folder = self.folder, self.folder.reread()
                self._seen = status.st_ino, status.st_mtime_ns
                self._sites.revoke(self.folder.revoked)
                for name in self.folder.sites[len(before.sites) :]:
                    self._sites.log(f"{name} is new: stop the server and start it again for it")
        return self.folder

    def admit(self, name: str, certificate: bytes) -> FederationFolder:
        """Returns the folder. Raises RefusedSite if the owner of a certificate gets nothing now.

        TLS checks a certificate only when a connection begins.
        """
        folder = self.refresh()
        if name in folder.revoked:
            raise RefusedSite(revoked(name))
        if days_left(certificate) < 0:
            raise NotNow(f"the certificate with which {name} has connected has expired")
        if name not in self._sites.names:
            raise NotNow(f"the server must start again, with a list of members that has {name}")
        return folder

    def news(self, name: str, certificate: bytes, known: dict[str, Any]) -> Iterator[SiteMessage]:
        """Yields what a site must learn before its next question, and notes it as `known`.

        Raises RefusedSite as `admit` does.
        """
        folder = self.admit(name, certificate)
        if folder.members and folder.version != known["members"]:
            known["members"] = folder.version
            yield SiteMessage("members", {}, to_array(folder.members.encode()))
        if "schema" not in known and exists(folder.path / AGREED_SCHEMA):
            known["schema"] = True
            yield SiteMessage("schema", {}, to_array((folder.path / AGREED_SCHEMA).read_bytes()))

    def offer(self, name: str, known: Any) -> SiteMessage:
        """Returns the experiment for a site that waits, with its files unless it is `known`."""
        folder = self.folder
        if not self._offers or name in read_declined(folder.path):
            return SiteMessage("offer", {}, {})
        names = []
        if folder.submission and not (isinstance(known, list) and folder.name in known):
            names = [SUBMISSION, *folder.submission.files]
        files = {each: np.fromfile(folder.path / each, np.uint8) for each in names}
        return SiteMessage("offer", {"name": folder.name}, files)

    def note(self, name: str, decision: dict[str, Any]) -> None:
        """Takes the answer of a site to an `offer`."""
        folder = self.folder
        if not self._offers or folder.submission is None or decision.get("name") != folder.name:
            return
        with self._lock:
            if ("waits" in decision) != (name in self._waiting):
                self._waiting ^= {name}
                write_private(folder.path / WAITING, json.dumps(sorted(self._waiting)).encode())
                if name in self._waiting:
                    self._sites.log(f"{name} waits for the approval of its owner")
            if "declined" in decision and not self._sites.is_over:
                reason = printable(str(decision["declined"])[:100])
                declined = read_declined(folder.path) | {name: reason}
                write_private(folder.path / DECLINED, json.dumps(declined).encode())
                if refusal := refusal_of(folder):
                    self._sites.end(refusal)
                self._sites.revoke([name], f"declines the experiment {folder.name}: {reason}")

    def note_versions(self, name: str, theirs: dict[str, str]) -> None:
        """Keeps the versions of a site for the receipt, if they are not those of the server."""
        ours = self._own["versions"]
        if theirs != ours and not self._sites.is_over:
            with self._lock:
                known = read_json(self.folder.path / OTHER_VERSIONS)
                known |= {SERVER: ours, name: theirs}
                write_private(self.folder.path / OTHER_VERSIONS, json.dumps(known).encode())

    def check(self, metadata: dict[str, Any]) -> dict[str, int]:
        """Returns the numbers of examples in a site's introduction, or raises RefusedSite."""
        has_ended = not self._offers and refusal_of(self.folder)
        if metadata.get("experiment") != self._own["experiment"] or has_ended:
            raise RefusedSite(
                f"{OTHER_EXPERIMENT} than the server runs now: add --stay if that one has ended, "
                "or copy the folder again that `research federate prepare` has written"
            )
        if not self._offers:
            raise NotNow("the server runs no experiment now")
        theirs, ours = metadata.get("versions"), self._own["versions"]
        if self._sites.is_over and isinstance(theirs, dict):  # nothing is computed any more
            theirs = ours | {"reigen": theirs.get("reigen")}
        if not _are_compatible(theirs, ours):
            raise RefusedSite(
                f"it has the versions {theirs!s:.200}, and the server has {ours}: use these"
            )
        examples = metadata.get("examples")
        if not isinstance(examples, dict) or set(examples) != set(SPLITS):
            raise RefusedSite("it does not say how many examples it has")
        if not all(type(number) is int and 0 < number < 2**31 for number in examples.values()):
            raise RefusedSite("its numbers of examples must be 1 or more")
        return examples


def _are_compatible(theirs: Any, ours: dict[str, str]) -> bool:
    """Returns whether versions are equal, except for the patch of JAX and jaxlib."""
    if not isinstance(theirs, dict) or theirs.keys() != ours.keys():
        return False
    return theirs["reigen"] == ours["reigen"] and all(
        re.fullmatch(r"[\w.+-]{1,40}", str(theirs[name]), re.ASCII)
        and str(theirs[name]).split(".")[:2] == str(ours[name]).split(".")[:2]
        for name in ours
    )


def introduction(folder: FederationFolder, examples: dict[str, int]) -> dict[str, Any]:
    """Returns the metadata with which a site introduces itself."""
    installed = versions()
    return {
        "experiment": folder.experiment_digest,
        "versions": {name: installed.get(name) for name in VERSIONS},
        "examples": examples,
        "members": folder.version,
    }
