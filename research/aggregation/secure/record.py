"""The record of the rounds that a client has answered, so that it answers none of them twice.

Two sums of one round with different survivors would reveal a client's values as their difference. A
running client answers each message once. After a restart, only its record knows the round. The
client adds a round to it before its first message, and has lost the keys of that round if it
restarts. So it cannot come back to the same round, but can take part in the next one.

A record keeps the newest `MAX_ROUNDS` rounds. Rounds that are not newer than the last one that it
has forgotten count as answered. So its size is bounded, and it never allows a round twice.

A `FileRecord` survives a restart. It is the only file that a secure sum writes.
"""

import hashlib
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from research.aggregation.secure.errors import AnsweredRound, MalformedMessage
from research.aggregation.secure.messages import Digest, read, write
from research.aggregation.secure.settings import RoundContext
from research.base import formats
from research.base.private_folders import write_private
from research.errors import UserError
from research.hosts.group.locks import Lock, try_lock

MAX_ROUNDS = 1024


class Record(Protocol):
    """Remembers rounds for one client and one server."""

    def add(self, round: RoundContext) -> None:
        """Remembers a round, before this function returns. Raises AnsweredRound if it knows it."""


class MemoryRecord:
    """A record for simulations and tests, which ends with the process. See also `FileRecord`."""

    def __init__(self) -> None:
        self._rounds = AnsweredRounds()

    def add(self, round: RoundContext) -> None:
        """Remembers a round. Raises AnsweredRound if it knows it."""
        self._rounds = self._rounds.including(round)


@dataclass(frozen=True)
class RoundEntry:
    """One round that was answered."""

    created: int
    digest: Digest


@dataclass(frozen=True)
class AnsweredRounds:
    """The content of a record."""

    forgotten: int = 0
    """Time at which the newest forgotten round was created. All rounds up to it are refused."""
    rounds: tuple[RoundEntry, ...] = ()
    """The newest rounds, ordered by time."""

    def including(self, round: RoundContext) -> "AnsweredRounds":
        """Returns these rounds and one more. Raises AnsweredRound if it counts as answered."""
        if round.digest in {each.digest for each in self.rounds}:
            raise AnsweredRound(
                "this client has already answered this round, perhaps before a restart: it can "
                "take part in the next one"
            )
        if round.created <= self.forgotten:
            last = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(self.forgotten))
            raise AnsweredRound(
                f"this client has forgotten which rounds up to {last} UTC it has answered, and "
                "this one was not created later: begin a new round, and check the server's clock"
            )
        rounds = (*self.rounds, RoundEntry(round.created, round.digest))
        rounds = tuple(sorted(rounds, key=lambda each: each.created))
        old, kept = rounds[:-MAX_ROUNDS], rounds[-MAX_ROUNDS:]
        return AnsweredRounds(old[-1].created if old else self.forgotten, kept)


_MODE = 0o600
_DIGEST_BYTES = 32


class FileRecord:
    """A record in a file that only its owner can read and write, of 40 KB at most. An empty file
    next to it (`.lock`) keeps out other processes.

    Use one file per client and server. Do not restore it from a backup: an older file has forgotten
    the rounds since then. Give a client without its file a new identity.
    """

    def __init__(self, path: Path):
        self.path = path

    def add(self, round: RoundContext) -> None:
        """Remembers a round, also if the machine fails right after this function returns.

        Raises AnsweredRound if the file has the round already, and UserError if the file cannot be
        used. The round is not answered then.
        """
        try:
            with self._lock():
                self._write(self._read().including(round))
        except OSError as error:
            raise UserError(
                f"the record of answered rounds {self.path} cannot be used ({error.strerror}): "
                "choose a file in an existing folder that you can write, on a disk with free space"
            ) from error

    def _lock(self) -> Lock:
        """Keeps out other processes of this client. The lock ends with the process."""
        while (lock := try_lock(Path(f"{self.path}.lock"), _MODE)) is None:
            time.sleep(0.01)
        return lock

    def _read(self) -> AnsweredRounds:
        try:
            file = os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            return AnsweredRounds()
        with open(file, "rb") as opened:
            status = os.fstat(file)
            if status.st_mode & 0o077 or status.st_uid != os.geteuid():
                raise UserError(
                    f"the record of answered rounds {self.path} belongs to another user, or others "
                    f"can use it: run `chmod 600 {self.path}` if nobody has changed it"
                )
            text = opened.read()
        digest, content = text[:_DIGEST_BYTES], text[_DIGEST_BYTES:]
        try:
            if hashlib.sha256(content).digest() != digest:
                raise MalformedMessage("the digest is wrong")
            if header := re.match(rb"format (\d{1,9})\n", content):  # format 2 has none
                formats.ANSWERED_ROUNDS.check(int(header[1]), self.path)
                content = content[header.end() :]
            rounds, end = read(AnsweredRounds, content)
            if end != len(content):
                raise MalformedMessage("the file is too long")
        except MalformedMessage as error:
            raise UserError(
                f"the record of answered rounds {self.path} is damaged ({error}), so nobody knows "
                "which rounds were answered: delete it, and give this client a new identity"
            ) from error
        return rounds

    def _write(self, rounds: AnsweredRounds) -> None:
        """Replaces the file at once, and returns when the disk has it."""
        header = b"format %d\n" % formats.ANSWERED_ROUNDS.number
        content = b"".join([header, *write(AnsweredRounds, rounds)])
        write_private(self.path, hashlib.sha256(content).digest() + content)
