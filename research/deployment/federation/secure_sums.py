"""Secure sums between sites: the server learns the sum of their updates, and no single one.

The protocol is `research.secure_aggregation`. Its messages travel as questions and answers. After
the local steps of a round, each site keeps its update, and answers five questions about it.

Whether updates are summed securely is in the experiment of each site, so the server cannot ask for
a plain update. A site takes part only in sums of at least 3 sites whose keys are in its folder. It
declines to help with a second sum of a round, unless that has the same sites as the first.

`SecureSite` is a site's part, and `SecureServer` is the server's part.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from research.aggregation import SecureSum
from research.aggregation.secure import (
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
from research.aggregation.secure.messages import Confirmations, MaskedInput, Survivors
from research.algorithms.federated.engine.aggregation import Aggregation, build_chain
from research.algorithms.federated.engine.base import AggregationSettings
from research.algorithms.federated.engine.method import FederatedMethod
from research.algorithms.federated.secure_dp_sgd import INTEGERS, SecureDPSGD, majority
from research.base import Tree
from research.base.private_folders import write_private
from research.deployment.federation.at_server.sites import Sites
from research.deployment.federation.folders import FederationFolder
from research.deployment.federation.members import SERVER
from research.deployment.federation.messages import SiteMessage
from research.errors import RunError, UserError
from research.experiment import Experiment
from research.hosts.group.log import inform, warn_of_failure
from research.run_folder.storage.json_files import read_json


class SecureStage(NamedTuple):
    """The secure sum in the chain of an algorithm."""

    number: int
    """Position in the chain."""
    groups: int
    codec: FixedPoint | None
    """Codec of clipped updates (None: those of `to_wide_integers`)."""
    minimum: int = MIN_CLIENTS
    """Smallest number of sites in a sum."""
    colluding: int = 0
    """Number of sites that may help the server."""
    shares_noise: bool = False
    """Whether an update has only a part of the noise. It then enters a single sum."""


def secure_stage(algorithm: FederatedMethod) -> SecureStage | None:
    """Returns the secure sum of an algorithm, or None if the server sees single updates."""
    if isinstance(algorithm, SecureDPSGD):
        return SecureStage(0, 1, INTEGERS, algorithm.min_survivors, algorithm.colluding, True)
    chain: Sequence[Any] = getattr(algorithm, "aggregate", ())
    for number, stage in enumerate(chain):
        if isinstance(stage, SecureSum):
            codec = None if stage.bits is None else stage.codec(chain[:number])
            return SecureStage(number, stage.groups, codec)
    return None


def with_secure_sum(experiment: Experiment, min_sites: int | None = None) -> Experiment:
    """Returns the experiment with a secure sum, if its server needs only the sum of the updates,
    and each round has enough sites. It runs as soon as `min_sites` accept it (None: all)."""
    algorithm = experiment.algorithm
    if not isinstance(algorithm, AggregationSettings) or secure_stage(algorithm):
        return experiment
    has_enough = min(algorithm.clients_per_round, min_sites or MIN_CLIENTS) >= MIN_CLIENTS
    compares_updates = Aggregation(build_chain(algorithm.aggregate)).stacks
    if not has_enough or compares_updates or str(algorithm.sampling) == "poisson":
        return experiment
    chain = (*algorithm.aggregate, SecureSum(bits=None))
    return replace(experiment, algorithm=replace(algorithm, aggregate=chain))


def _fraction_bits(sites: int) -> int:
    """Returns the bits of an integer that leave room for the sum of all `sites`."""
    return 32 - (sites - 1).bit_length()


def to_wide_integers(update: Tree, weight: float, sites: int) -> np.ndarray:
    """Returns the whole part and the fraction of each number of `weight` * `update`, uint32
    [2 * size]. Raises RunError if a sum of all `sites` could overflow."""
    bits = _fraction_bits(sites)
    leaves = [np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(update))]
    values = weight * np.concatenate(leaves, dtype=np.float64)
    if not (largest := np.abs(values).max()) < 2 ** (bits - 1) - 1:
        raise RunError(
            f"this site's update has the value {largest / weight:.3g}, which is too large for a "
            "secure sum: look for extreme values in --data, or ask for a lower learning rate"
        )
    whole, fraction = np.divmod(np.rint(values * 2**bits).astype(np.int64), 2**bits)
    return np.stack([whole, fraction], axis=1).astype(np.uint32).ravel()


def from_wide_integers(total: np.ndarray, like: Tree, sites: int) -> Tree:
    """Returns a sum of `to_wide_integers` as arrays with the shapes and types of `like`."""
    whole, fraction = total.reshape(-1, 2).T
    values = whole.astype(np.int32) + fraction / 2 ** _fraction_bits(sites)
    leaves, structure = jax.tree.flatten(like)
    parts = np.split(values, np.cumsum([leaf.size for leaf in leaves])[:-1])
    arrays = [
        part.reshape(leaf.shape).astype(leaf.dtype)
        for part, leaf in zip(parts, leaves, strict=True)
    ]
    return jax.tree.unflatten(structure, arrays)


def to_integers(codec: FixedPoint, update: Tree) -> np.ndarray:
    """Returns the numbers of an update as integers modulo 2^32, uint32 [size]."""
    leaves = [np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(update))]
    values = np.concatenate(leaves)
    if values.dtype == np.uint32:
        return values
    return codec.encode(np.clip(values, -codec.bound, codec.bound))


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


def to_array(text: bytes) -> dict[str, np.ndarray]:
    """Returns a message of the protocol as the arrays of a question or an answer."""
    return {"text": np.frombuffer(text, np.uint8)}


def text_of(message: SiteMessage) -> bytes:
    """Returns the bytes that `to_array` got, or raises ValueError."""
    text = message.arrays.get("text")
    if text is None or text.dtype != np.uint8 or text.ndim != 1:
        raise ValueError("it is no message of a secure sum")
    return text.tobytes()


SUMS = "sums.json"
"""File in the folder of a site, with the members of each round's sum that it has completed."""


class Declined(Exception):
    """A sum in which this site takes no part. `metadata` tells the server why."""

    def __init__(self, reason: str, **metadata: Any):
        super().__init__(reason)
        self.metadata = {"declined": reason, **metadata}


class SecureSite:
    """The site's part in secure sums."""

    def __init__(
        self, folder: FederationFolder, min_sites: int = 0, stage: SecureStage | None = None
    ):
        """Declines sums that could have fewer sites than `min_sites`, or than `stage` allows."""
        self.folder, self._stage = folder, stage or SecureStage(0, 1, INTEGERS)
        self.min_sites = min_sites
        self._kept: tuple[int, np.ndarray] | None = None  # a round, and the site's update
        self._client: Client | None = None
        self._round = 0  # of the client, whatever the server says in later stages
        self._members: list[str] = []

    def keep(self, step: int, integers: np.ndarray) -> None:
        """Keeps the update of a round for its secure sum."""
        self._kept = step, integers

    def answer(self, question: SiteMessage) -> Mapping[str, np.ndarray]:
        """Returns the answer to a question of a secure sum. It is empty if this process has started
        again since the round began.

        Raises Declined for a sum that could reveal too much, and UserError if the server violates
        the protocol.
        """
        try:
            if question.metadata["stage"] == 0:
                self._client = None
                if self._kept is None or self._kept[0] != question.metadata["round"]:
                    return {}
                client = self._begin(question.metadata, self._kept[1])
                self._check_members(self._kept[0], question.metadata["members"])
                self._client, self._round, self._members = (
                    client,
                    self._kept[0],
                    question.metadata["members"],
                )
                return to_array(encode(self._client.begin()))
            if self._client is None:
                return {}  # this process has started again
            signed = decode(text_of(question))
            try:
                reply = self._client.receive(signed)
            except WrongStage:  # after a new connection, the open question comes again
                self._client = None
                return {}
            if isinstance(reply.message, MaskedInput) and self._stage.shares_noise:
                self._kept = None
            if isinstance(signed.message, Survivors):
                self._members = [self._members[number] for number in signed.message.survivors]
                self._check_members(self._round, self._members)
            if isinstance(signed.message, Confirmations):
                sums = read_sums(self.folder.path) | {str(self._round): self._members}
                write_private(self.folder.path / SUMS, json.dumps(sums).encode())
            return to_array(encode(reply))
        except AnsweredRound:
            self._client = None
            return {}
        except (Refused, ValueError, KeyError, TypeError) as error:
            raise UserError(f"the server violates the protocol of secure sums: {error}") from error

    def _begin(self, metadata: dict[str, Any], integers: np.ndarray) -> Client:
        """Returns the client of a new sum, after a check of its members."""
        names, keys = list(metadata["members"]), self.folder.public_keys
        if not set(names) <= set(self.folder.sites) or self.folder.owner not in names:
            raise UserError(f"the server asks for a sum of {', '.join(names)}, who are no sites")
        if revoked := set(names) & set(self.folder.revoked):  # whose keys no policy has approved
            raise Declined(f"{min(revoked)} is revoked")
        round = RoundContext(
            tuple(keys[name] for name in names),
            int(metadata["size"]),
            int(metadata["threshold"]),
            keys[SERVER],
            minimum=int(metadata["minimum"]),
            nonce=bytes.fromhex(metadata["nonce"]),
            created=int(metadata["created"]),
        )
        # The others can complete a sum without this site. So its limits must be those of the round.
        threshold = majority(len(names), self._stage.colluding)
        if round.threshold < threshold:
            raise ValueError(f"its threshold is {round.threshold}, and {threshold} was agreed")
        if round.min_clients < (least := max(self.min_sites, self._stage.minimum, threshold)):
            raise Declined(f"it may have fewer than {least} sites", minimum=least)
        record = FileRecord(self.folder.home / "answered_sums")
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


def read_sums(path: Path) -> dict[str, list[str]]:
    """Returns the members of each sum that the site in a folder has completed, by round."""
    return read_json(path / SUMS)


STAGES = 5
ATTEMPTS = 3
"""Number of times that a sum is begun, if sites drop out of it."""


class SummedBefore(Exception):
    """A site has helped with a sum of this round before the server failed, over other sites."""

    def __init__(self, names: Sequence[str]):
        self.names = set(names)


class LargerMinimum(Exception):
    """The policy of a site demands a sum that fails with fewer sites than it says."""


class SecureServer:
    """Adds up the updates that sites have kept."""

    def __init__(self, folder: FederationFolder, sites: Sites, seconds: float):
        """A stage waits for late sites for some `seconds`."""
        self._folder, self._sites, self._seconds = folder, sites, seconds
        self._demands: dict[int, int] = {}  # smallest numbers of sites, by the sites' policies

    def add_up(
        self,
        step: int,
        members: Sequence[int],
        size: int,
        minimum: int = MIN_CLIENTS,
        colluding: int = 0,
    ) -> tuple[np.ndarray, list[int]]:
        """Returns the sum of the updates of `members` in a round, uint32 [size], and the sites that
        are in it. If fewer than the `minimum` stay, there are none. Some may be `colluding`."""
        names = self._sites.names
        for _ in range(ATTEMPTS):
            for site in sorted(members, key=lambda site: -self._demands.get(site, 0)):
                if self._demands.get(site, 0) > len(members):
                    inform(f"round {step + 1}: {names[site]} demands a larger sum")
                    members = [other for other in members if other != site]
            threshold = majority(len(members), colluding)
            least = max(minimum, threshold, *(self._demands.get(site, 0) for site in members))
            if len(members) < least:
                break
            try:
                return self._run(step, list(members), size, threshold, least)
            except LargerMinimum:
                continue
            except SummedBefore as error:
                if not error.names <= {names[site] for site in members}:
                    warn_of_failure(f"round {step + 1}: the sites of its first sum are not back")
                    break
                members = [site for site in members if names[site] in error.names]
            except Refused as error:
                warn_of_failure(f"round {step + 1}: the secure sum has failed: {error}")
                members = [site for site in members if names[site] in self._sites.connected]
        return np.zeros(size, np.uint32), []

    def _run(
        self, step: int, members: list[int], size: int, threshold: int, minimum: int
    ) -> tuple[np.ndarray, list[int]]:
        names, keys = [self._sites.names[site] for site in members], self._folder.public_keys
        round = RoundContext(
            tuple(keys[name] for name in names),
            size,
            threshold,
            keys[SERVER],
            minimum=minimum,
        )
        metadata = {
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
                members[number]: SiteMessage("sum", metadata | {"stage": stage}, to_array(text))
                for number, text in texts.items()
            }
            answers = self._sites.ask(questions, _read_answer, 0, self._seconds)
            if demands := {
                s: a.metadata["minimum"] for s, a in answers.items() if "minimum" in a.metadata
            }:
                self._demands |= demands
                raise LargerMinimum
            for site, answer in answers.items():
                if "summed" in answer.metadata:
                    raise SummedBefore(list(map(str, answer.metadata["summed"])))
                try:
                    server.receive(decode(text_of(answer)))
                except Refused as error:
                    warn_of_failure(f"{self._sites.names[site]} is refused: {error}")
            if stage < STAGES - 1:
                texts = {number: encode(signed) for number, signed in server.advance().items()}
        total = server.result()
        return total, [members[number] for number in server.survivors]


def _read_answer(site: int, answer: SiteMessage) -> SiteMessage:
    """Returns the answer, whose arrays stay in their file. Raises ValueError if it has no part."""
    for name, kind in (("summed", list), ("minimum", int)):
        if isinstance(answer.metadata.get(name), kind):
            return SiteMessage(answer.kind, {name: answer.metadata[name]}, {})
    if "declined" in answer.metadata:
        raise ValueError(f"it declines this sum: {answer.metadata['declined']!r:.200}")
    if not answer.arrays:
        raise ValueError("it has started again, and takes part in the next round")
    text_of(answer)
    return SiteMessage(answer.kind, {}, answer.arrays)
