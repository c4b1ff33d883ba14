"""The server's record of its sites: who is connected, and who has answered.

The server asks some sites the same question, and gets their answers:

    ask(questions, read, ...)      one thread of the server: returns the answers
    join(name, process, ...)       a site's connection: it begins,
    next_question(connection)      waits for a question,
    answer(site, number, content)  answers it,
    leave(connection)              and ends

Every question has a number, and counts one answer of each site. So an answer that arrives twice, or
after the server went on, has no effect. A site that returns gets the question that is still open.
"""

import secrets
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from research.data.dataset import SPLITS
from research.deployment.federation.messages import (
    TAG_BYTES,
    Content,
    SiteMessage,
    decode,
    header_of,
)
from research.hosts.group.log import warn_of_failure
from research.hosts.group.stopping import stop_point

TICK_SECONDS = 0.5
"""Longest time for which a thread waits without looking at the clock."""
RETURN_SECONDS = 10.0
"""Time in which a site whose process runs has connected again."""


class RefusedSite(Exception):
    """A site that may not take part. The message says why, and what to do."""


class NameInUse(RefusedSite):
    """Another process takes part under this name, or its machine has failed a moment ago."""


class NotNow(RefusedSite):
    """A site that may take part after something has changed, and should try again."""


class Question(NamedTuple):
    """A question of the server to a site."""

    number: int
    message: SiteMessage
    tag: bytes
    """Random name, by which a site continues a transfer that broke."""
    header: bytes = b""
    """The encoded header of the message, if several sites share it."""


class Connection(NamedTuple):
    """A connection of a site. After a failure of the network, a process may connect again before
    the server notices that its old connection has ended."""

    site: int
    process: str
    number: int


class Sites:
    """The sites of a federation. All methods can be called by any thread."""

    def __init__(
        self,
        names: Sequence[str],
        log: Callable[[str], None] = lambda line: None,
        examples: Mapping[int, dict[str, int]] | None = None,
        on_change: Callable[[list[str]], None] = lambda connected: None,
        absent_seconds: float = float("inf"),
        fingerprints: Mapping[int, str] | None = None,
    ):
        """`log` gets a line whenever a site connects or has got what is handed out.
        `on_change` gets the names of the connected sites whenever they change.

        `examples` are the sites' numbers of examples by split, and `fingerprints` those of their
        data, if the run began earlier. A site that is not connected for `absent_seconds` is not
        awaited any more, until it returns.
        """
        self.names, self.log, self._on_change = tuple(names), log, on_change
        self._changed = threading.Condition()
        self._connections: dict[int, Connection] = {}  # the newest one of each connected site
        self._count = 0  # number of connections so far
        self._examples = dict(examples or {})
        self._reading = threading.Lock()  # one answer at a time is in memory
        self._number = 0  # of the last question
        self._open: dict[int, Question] = {}  # questions without an answer, by site
        self._answers: dict[int, Any] = {}
        self._read: Callable[[int, SiteMessage], Any] = lambda site, message: None
        self._is_closed = False
        self._error: Exception | None = None
        self._absent_seconds = absent_seconds
        self._left = dict.fromkeys(range(len(names)), time.monotonic())  # when each site left
        self._progress = dict(self._left)  # when bytes last went to or came from each site
        self.in_transfer: set[int] = set()
        """Sites that have a part of their last question."""
        self.has_frozen: set[int] = set()
        """Sites that have confirmed a whole model since they last connected."""
        self.is_over = False
        """Whether the last round is over, so that the sites' data do not matter any more."""
        self.refusals: dict[int, str] = {}  # of answers, until their sites are told
        self.fingerprints = dict(fingerprints or {})
        self.revoked: frozenset[int] = frozenset()
        self.on_fingerprint: Callable[[dict[int, str]], None] = lambda fingerprints: None
        """Gets all fingerprints whenever there is a new one."""

    @property
    def connected(self) -> list[str]:
        """Names of the sites that are connected now."""
        with self._changed:
            return [self.names[site] for site in sorted(self._connections)]

    # The server's side ----------------------------------------------------------------------------

    def examples(self) -> list[dict[str, int]]:
        """Waits until every site has joined once, and returns their numbers of examples by split.

        A site that was revoked before has one example in each split, which is never used.
        """
        with self._changed:
            while len(self._examples.keys() | self.revoked) < len(self.names):
                self._check_end()
                self._changed.wait(TICK_SECONDS)
            self._check_end()
            unknown = dict.fromkeys(SPLITS, 1)
            return [self._examples.get(site, unknown) for site in range(len(self.names))]

    def end(self, error: Exception) -> None:
        """Lets the thread that waits for sites raise `error`."""
        with self._changed:
            self._error = error
            self._changed.notify_all()

    def _check_end(self) -> None:
        if self._error is not None:
            raise self._error

    def revoke(self, names: Collection[str], state: str = "is revoked") -> None:
        """Ends the connections of these sites, which get no question and give no answer again."""
        with self._changed:
            sites = {site for site, name in enumerate(self.names) if name in names}
            for site in sorted(sites - self.revoked):
                self.log(f"{self.names[site]} {state}")
                for table in (self._connections, self._open, self._answers):
                    table.pop(site, None)
                self._on_change(self.connected)
            self.revoked |= sites
            self._changed.notify_all()

    def ask(
        self,
        questions: Mapping[int, SiteMessage],
        read: Callable[[int, SiteMessage], Any],
        needed: int = 1,
        seconds: float = float("inf"),
    ) -> dict[int, Any]:
        """Sends `questions` to sites, and returns the results of `read(site, answer)`.

        Waits for all sites for some `seconds`, or until only absent ones have not answered. Then
        waits only until there are as many answers as `needed`. An answer for which `read` raises
        ValueError is left out, and not awaited again.
        """
        deadline = time.monotonic() + seconds
        with self._changed:
            self._begin(questions, read)
            while self._open and len(self._open) + len(self._answers) >= needed:
                is_late = time.monotonic() >= deadline or all(map(self._is_absent, self._open))
                if self._error or (is_late and len(self._answers) >= needed):
                    break
                stop_point()  # ends an evaluation at once, and a round that is overdue
                self._changed.wait(TICK_SECONDS)
            self._check_end()
            late = [self.names[site] for site in sorted(self._open)]
            answers, self._open, self._answers = self._answers, {}, {}
        if late:
            warn_of_failure(f"no answer from {', '.join(late)}: this round goes on without")
        return {site: answers[site] for site in sorted(answers)}

    def hand_out(
        self,
        message: SiteMessage,
        read: Callable[[int, SiteMessage], Any],
        patience: Mapping[int, float],
        stalled_seconds: float,
    ) -> None:
        """Sends a `message` to every site that connects, and calls `read(site, answer)`.

        Waits for each site for its `patience` (seconds), and then for as long as its transfer goes
        on, also over several connections. It has ended after `stalled_seconds` without progress.
        """
        began = time.monotonic()

        def is_awaited(site: int) -> bool:
            now = time.monotonic()
            if site in self._connections:
                return now < max(began, self._progress[site]) + stalled_seconds
            if site in self.in_transfer and now < self._progress[site] + stalled_seconds:
                return True
            return now < max(began + patience[site], self._left[site] + RETURN_SECONDS)

        with self._changed:
            # A receipt grows with the number of sites, so they all get one copy of it.
            self._begin(dict.fromkeys(patience, message), read, header_of(message))
            while any(map(is_awaited, self._open)):
                self._changed.wait(TICK_SECONDS)
            self._open, self._answers = {}, {}

    def _begin(
        self,
        questions: Mapping[int, SiteMessage],
        read: Callable[[int, SiteMessage], Any],
        header: bytes = b"",
    ) -> None:
        self._number += 1
        self._open, self._answers, self._read = {}, {}, read
        self.in_transfer.clear()
        for site in questions.keys() - self.revoked:
            message, shared = questions[site], header
            if reason := self.refusals.pop(site, ""):
                message, shared = (
                    message._replace(metadata=message.metadata | {"refused": reason}),
                    b"",
                )
            tag = secrets.token_bytes(TAG_BYTES)
            self._open[site] = Question(self._number, message, tag, shared)
        self._changed.notify_all()

    def _is_absent(self, site: int) -> bool:
        since = time.monotonic() - self._left[site]
        return site not in self._connections and since >= self._absent_seconds

    def _is_open(self, site: int, number: int) -> bool:
        question = self._open.get(site)
        return question is not None and question.number == number

    def close(self, seconds: float = 10.0) -> None:
        """Tells all sites that the run is over, and waits until they have left."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._connections, seconds)

    # The sites' side ------------------------------------------------------------------------------

    def join(
        self, name: str, process: str, examples: dict[str, int], fingerprint: str = ""
    ) -> Connection:
        """Returns a new connection, which replaces the old one of this process. `process` is a
        random text that names it, and `examples` are the site's numbers of examples by split. The
        `fingerprint` changes with any example.

        Raises NameInUse if another process takes part under this name, and RefusedSite for an
        unknown name, and if the site has other examples than before.
        """
        if name not in self.names:
            raise RefusedSite(f"{name} is no site of this federation: use the folder of another")
        site = self.names.index(name)
        with self._changed:
            if site in self.revoked:
                raise RefusedSite(revoked(name))
            if site in self._connections and self._connections[site].process != process:
                warn_of_failure(f"a second process wanted to take part as {name}: refused")
                raise NameInUse(f"another process takes part as {name}: stop it")
            if not self.is_over:
                self._check_data(site, examples, fingerprint)
            self.has_frozen.discard(site)  # it may have a new copy of its folder
            if site not in self._connections:
                self.log(f"{name} is connected, with {examples['train']} training examples")
            self._count += 1
            connection = Connection(site, process, self._count)
            self._connections[site], self._progress[site] = connection, time.monotonic()
            self._on_change(self.connected)
            self._changed.notify_all()
        return connection

    def _check_data(self, site: int, examples: dict[str, int], fingerprint: str) -> None:
        known, problem = self._examples.get(site, examples), ""
        if known != examples:
            problem = f"has {examples} examples, and the run began with {known}"
        elif self.fingerprints.get(site, fingerprint) != fingerprint:
            problem = "has other records than when it first joined"
        if problem:
            warn_of_failure(f"{self.names[site]} has returned with other data: refused")
            raise RefusedSite(f"{self.names[site]} {problem}: use the same --data as before")
        self._examples[site] = examples
        if site not in self.fingerprints:
            self.fingerprints[site] = fingerprint
            self.on_fingerprint(self.fingerprints)

    def leave(self, connection: Connection) -> None:
        """Ends a connection."""
        site = connection.site
        with self._changed:
            if self._connections.get(site) == connection:
                del self._connections[site]
                self._left[site] = time.monotonic()
                if not self._is_closed:
                    warn_of_failure(f"{self.names[site]} is not connected any more")
                self._on_change(self.connected)
                self._changed.notify_all()

    def next_question(self, connection: Connection, last: int = 0) -> Question | None:
        """Waits for a question to a site after the one with the number `last`.

        Returns None at the end of the run, and if the connection has ended.
        """
        with self._changed:
            while self._connections.get(connection.site) == connection:
                question = self._open.get(connection.site)
                if question is not None and question.number > last:
                    return question
                if self._is_closed:
                    return None
                self._changed.wait(TICK_SECONDS)
        return None

    def progress(self, site: int) -> None:
        """Notes that bytes have gone to a site, or come from it."""
        self._progress[site] = time.monotonic()

    def answer(self, site: int, number: int, content: bytes | Content) -> bool:
        """Returns whether the answer to a question counts."""
        with self._changed:
            if not self._is_open(site, number):
                return False
            read = self._read
        result, problem = None, ""
        try:  # without the lock, because it may take a while
            with self._reading:
                result = read(site, decode(content))
        except ValueError as error:
            problem = str(error)
        with self._changed:
            if not self._is_open(site, number):
                return False
            del self._open[site]
            if problem:
                warn_of_failure(f"the answer of {self.names[site]} is refused: {problem}")
                self.refusals[site] = problem
            else:
                self._answers[site] = result
            self._changed.notify_all()
            return not problem


def revoked(name: str) -> str:
    """Returns what a site is told after its revocation."""
    return f"the certificate of {name} is revoked: ask the coordinator of the federation why"
