"""Secure sums between sites: the server learns the sum of their updates, and no single one.

The protocol is `research.secure_aggregation`. Its messages travel as questions and answers. After
the local steps of a round, each site keeps its update, and answers five questions about it.

Whether updates are summed securely is in the experiment of each site, so the server cannot ask for
a plain update. A site takes part only in sums of at least 3 sites whose keys are in its folder.
It declines to help with a second sum of a round, unless that has the same sites as the first.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from research.aggregation import SecureSum
from research.algorithms.federated.federated import FederatedAlgorithm
from research.deployment.federation.certificates import SERVER
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.messages import Message
from research.deployment.federation.sites import Sites
from research.errors import UserError
from research.parallel.private_folders import write_private
from research.secure_aggregation import (
    MIN_CLIENTS,
    AnsweredRound,
    Client,
    FileRecord,
    FixedPoint,
    Refused,
    RoundContext,
    Server,
    WrongStage,
    decode,
    encode,
)
from research.secure_aggregation.messages import Confirmations, Survivors

Tree = Any

STAGES = 5
ATTEMPTS = 3
"""Number of times that a sum is begun, if sites drop out of it."""
SUMS = "sums.json"
"""File in the folder of a site, with the members of each round's sum that it has completed."""


class SecureStage(NamedTuple):
    """The secure sum in the chain of an algorithm."""

    number: int
    """Position in the chain."""
    groups: int
    codec: FixedPoint


def secure_stage(algorithm: FederatedAlgorithm) -> SecureStage | None:
    """Returns the secure sum of an algorithm, or None if the server sees single updates."""
    chain: Sequence[Any] = getattr(algorithm, "aggregate", ())
    for number, stage in enumerate(chain):
        if isinstance(stage, SecureSum):
            return SecureStage(number, stage.groups, stage.codec(chain[:number]))
    return None


def to_integers(codec: FixedPoint, update: Tree) -> np.ndarray:
    """Returns the numbers of an update as integers modulo 2^32, uint32 [size]."""
    leaves = [np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(update))]
    return codec.encode(np.clip(np.concatenate(leaves), -codec.bound, codec.bound))


def from_integers(rows: np.ndarray, like: Tree) -> Tree:
    """Returns integers [rows, size] in arrays with the shapes of updates, uint32 [rows, ...].

    `like` has the shapes of one update, [1, ...].
    """
    leaves, structure = jax.tree.flatten(like)
    parts = np.split(rows, np.cumsum([leaf.size for leaf in leaves])[:-1], axis=1)
    shaped = [
        part.reshape(len(rows), *leaf.shape[1:]) for part, leaf in zip(parts, leaves, strict=True)
    ]
    return jax.tree.unflatten(structure, shaped)


# The server ---------------------------------------------------------------------------------------


class SummedBefore(Exception):
    """A site has helped with a sum of this round before the server failed, over other sites."""

    def __init__(self, names: Sequence[str]):
        self.names = set(names)


class SecureServer:
    """Adds up the updates that sites have kept."""

    def __init__(
        self, folder: FederationFolder, sites: Sites, seconds: float, log: Callable[[str], None]
    ):
        """A stage waits for late sites for some `seconds`."""
        self._folder, self._sites, self._seconds, self._log = folder, sites, seconds, log

    def add_up(self, step: int, members: Sequence[int], size: int) -> tuple[np.ndarray, list[int]]:
        """Returns the sum of the updates of `members` in a round, uint32 [size], and the sites that
        are in it. If too many sites drop out, there are none."""
        names = self._sites.names
        for _ in range(ATTEMPTS):
            if len(members) < MIN_CLIENTS:
                break
            try:
                return self._run(step, list(members), size)
            except SummedBefore as error:
                if not error.names <= {names[site] for site in members}:
                    self._log(f"warning: round {step + 1}: the sites of its first sum are not back")
                    break
                members = [site for site in members if names[site] in error.names]
            except Refused as error:
                self._log(f"warning: round {step + 1}: the secure sum has failed: {error}")
                members = [site for site in members if names[site] in self._sites.connected]
        return np.zeros(size, np.uint32), []

    def _run(self, step: int, members: list[int], size: int) -> tuple[np.ndarray, list[int]]:
        names, keys = [self._sites.names[site] for site in members], self._folder.public_keys
        majority = len(members) // 2 + 1
        round = RoundContext(
            tuple(keys[name] for name in names),
            size,
            majority,
            keys[SERVER],
            minimum=max(majority, MIN_CLIENTS),
        )
        facts = {
            "round": step,
            "members": names,
            "size": size,
            "threshold": round.threshold,
            "minimum": round.min_clients,
            "nonce": round.nonce.hex(),
            "created": round.created,
        }
        server = Server(round, self._folder.signer)
        texts = dict.fromkeys(range(len(members)), b"")
        for stage in range(STAGES):
            questions = {
                members[number]: Message("sum", facts | {"stage": stage}, _to_array(text))
                for number, text in texts.items()
            }
            answers = self._sites.ask(questions, _read_answer, 0, self._seconds)
            for site, answer in answers.items():
                if "summed" in answer.facts:
                    raise SummedBefore(list(map(str, answer.facts["summed"])))
                try:
                    server.receive(decode(_text_of(answer)))
                except Refused as error:
                    self._log(f"warning: {self._sites.names[site]} is refused: {error}")
            if stage < STAGES - 1:
                texts = {number: encode(signed) for number, signed in server.advance().items()}
        total = server.result()
        return total, [members[number] for number in server.survivors]


def _to_array(text: bytes) -> dict[str, np.ndarray]:
    return {"text": np.frombuffer(text, np.uint8)}


def _read_answer(site: int, answer: Message) -> Message:
    """Returns the answer, whose arrays stay in their file. Raises ValueError if it has no part."""
    if isinstance(answer.facts.get("summed"), list):
        return answer
    if "declined" in answer.facts:
        raise ValueError(f"it declines this sum: {answer.facts['declined']!r:.200}")
    if not answer.arrays:
        raise ValueError("it has started again, and takes part in the next round")
    _text_of(answer)
    return Message(answer.kind, {}, answer.arrays)


def _text_of(message: Message) -> bytes:
    text = message.arrays.get("text")
    if text is None or text.dtype != np.uint8 or text.ndim != 1:
        raise ValueError("it is no message of a secure sum")
    return text.tobytes()


# A site -------------------------------------------------------------------------------------------


class Declined(Exception):
    """A sum in which this site takes no part. `facts` tell the server why."""

    def __init__(self, reason: str, **facts: Any):
        super().__init__(reason)
        self.facts = {"declined": reason, **facts}


class SecureSite:
    """The site's part in secure sums."""

    def __init__(self, folder: FederationFolder, min_sites: int = MIN_CLIENTS):
        """It declines sums of fewer than `min_sites`."""
        self.folder, self._min_sites = folder, min_sites
        self._kept: tuple[int, np.ndarray] | None = None  # a round, and the site's update
        self._client: Client | None = None
        self._round = 0  # of the client, whatever the server says in later stages
        self._members: list[str] = []

    def keep(self, step: int, integers: np.ndarray) -> None:
        """Keeps the update of a round for its secure sum."""
        self._kept = step, integers

    def answer(self, question: Message) -> Mapping[str, np.ndarray]:
        """Returns the answer to a question of a secure sum. It is empty if this process has started
        again since the round began.

        Raises Declined for a sum that could reveal too much, and UserError if the server violates
        the protocol.
        """
        try:
            if question.facts["stage"] == 0:
                self._client = None
                if self._kept is None or self._kept[0] != question.facts["round"]:
                    return {}
                client = self._begin(question.facts, self._kept[1])
                self._check_members(self._kept[0], question.facts["members"])
                self._client, self._round, self._members = (
                    client,
                    self._kept[0],
                    question.facts["members"],
                )
                return _to_array(encode(self._client.begin()))
            if self._client is None:
                return {}  # this process has started again
            signed = decode(_text_of(question))
            try:
                reply = self._client.receive(signed)
            except WrongStage:  # after a new connection, the open question comes again
                self._client = None
                return {}
            if isinstance(signed.message, Survivors):
                self._members = [self._members[number] for number in signed.message.survivors]
                self._check_members(self._round, self._members)
            if isinstance(signed.message, Confirmations):
                sums = read_sums(self.folder.path) | {str(self._round): self._members}
                write_private(self.folder.path / SUMS, json.dumps(sums).encode())
            return _to_array(encode(reply))
        except AnsweredRound:
            self._client = None
            return {}
        except (Refused, ValueError, KeyError, TypeError) as error:
            raise UserError(f"the server violates the protocol of secure sums: {error}") from error

    def _begin(self, facts: dict[str, Any], integers: np.ndarray) -> Client:
        """Returns the client of a new sum, after a check of its members."""
        names, keys = list(facts["members"]), self.folder.public_keys
        if not set(names) <= set(self.folder.sites) or self.folder.owner not in names:
            raise UserError(f"the server asks for a sum of {', '.join(names)}, who are no sites")
        round = RoundContext(
            tuple(keys[name] for name in names),
            int(facts["size"]),
            int(facts["threshold"]),
            keys[SERVER],
            minimum=int(facts["minimum"]),
            nonce=bytes.fromhex(facts["nonce"]),
            created=int(facts["created"]),
        )
        record = FileRecord(self.folder.path / "answered_sums")
        number = names.index(self.folder.owner)
        return Client(round, number, self.folder.signer, integers, record)

    def _check_members(self, step: int, members: list[str]) -> None:
        """Leaves the sum of a round, and raises Declined, if it may not have these `members`.

        The difference of two sums with other members could reveal an update. The same sites may
        repeat a round, after the server has failed.
        """
        before = read_sums(self.folder.path).get(str(step), members)
        if set(before) != set(members):
            self._client = None
            raise Declined(
                f"round {step + 1} was summed over {', '.join(before)}, and the server asks for "
                f"{', '.join(members)}: the difference of both sums would reveal updates",
                summed=before,
            )
        if len(members) < self._min_sites:
            self._client = None
            raise Declined(f"the policy needs {self._min_sites} sites, and it has {len(members)}")


def read_sums(path: Path) -> dict[str, list[str]]:
    """Returns the members of each sum that the site in a folder has completed, by round."""
    return json.loads((path / SUMS).read_text()) if (path / SUMS).exists() else {}
