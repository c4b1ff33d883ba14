"""The settings of a round, which all participants share, and the graph of neighbors.

There are n clients with k neighbors each (n - 1 in the complete graph). A client and its neighbors
hold shares of its secrets, and t shares reveal a secret. A sum has at least m clients. The settings
must satisfy (eprint 2017/281, §6.2: t > n/2 against an active server; eprint 2020/704, §4):

    m ≥ 3         in a sum of 2, each client can compute the other's values
    t > (k+1)/2   otherwise two groups of holders could reveal one secret of a client each, and so
                  both
    m > n/2       otherwise two quorums could sign different lists of survivors, and the difference
                  of the two sums would reveal values

**The graph** of clients that share masks is complete, or random with k neighbors per client. Bell,
Bonawitz, Gascón, Lepoint, Raykova 2020, *Secure Single-Server Aggregation with (Poly)Logarithmic
Overhead*, CCS, eprint 2020/704, §3 (Alg. 2, Harary(n, k) after a random permutation of the
clients): the neighbors of client i are the k/2 before and the k/2 after it. So a client needs only
k masks and shares instead of n - 1.

In the paper, the server draws the permutation, which is safe only if it follows the protocol. Here
every client computes it by sorting SHA-256(seed, client). The seed is a digest of all advertised
keys. So every client has to read all keys, 132 bytes each. A server that controls some clients
could still try many keys until it gets a favorable graph. Use the complete graph against such a
server.

A client and its k neighbors hold shares of its secrets, and t shares reveal a secret. A share γ of
the clients is corrupt, and a share δ drops out. Then three conditions must hold, except with
probability 2^-σ or 2^-η (defs. 3.1 to 3.3 of the paper, with hypergeometric tails and a union bound
over the clients):

    no client has t corrupt neighbors          n · P[Hyp(n - 1, γ·n, k) ≥ t]          ≤ 2^-σ
    honest survivors are connected             n · (γ + δ)^(k/2)                      ≤ 2^-σ
    t neighbors of every client survive        n · P[Hyp(n - 1, (1 - δ)·n, k) < t]    ≤ 2^-η
"""

import math
import secrets
import struct
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from research.aggregation.secure.errors import CohortTooSmall, ThresholdTooHigh, ThresholdTooLow
from research.aggregation.secure.keys import KEY_BYTES, digest
from research.errors import UserError

MIN_CLIENTS = 3
"""Minimum number of clients in a secure sum."""


@dataclass(frozen=True)
class RoundContext:
    """One secure sum. The number of a client is its position in `identities`."""

    identities: tuple[bytes, ...]
    """Public keys (Ed25519) of all clients, which verify their signatures."""
    size: int
    """Number of values per client."""
    threshold: int
    """Number of shares that reveal a secret (t)."""
    server: bytes
    """Public key (Ed25519) of the server, which verifies its signatures."""
    neighbors: int | None = None
    """Number of neighbors of a client (k, even; None: all other clients)."""
    minimum: int | None = None
    """Minimum number of clients in a sum (m; None: the threshold, or just over half of all)."""
    nonce: bytes = field(default_factory=lambda: secrets.token_bytes(16))
    """Random bytes that make every round different."""
    created: int = field(default_factory=lambda: int(time.time()))
    """Time at which the server created the round, in seconds since 1970."""
    smallest: int = MIN_CLIENTS
    """Lower bound of `minimum`. Values below 3 are only for tests."""

    def __post_init__(self) -> None:
        count, min_clients, holders = len(self.identities), self.min_clients, self.holders
        if min_clients < self.smallest or count < self.smallest:
            raise CohortTooSmall(
                f"a secure sum needs at least {self.smallest} clients, but may have "
                f"{min(min_clients, count)}. With 2, each could subtract its own values and get "
                "the other's. Even the sum of two gradients reveals training examples"
            )
        if 2 * self.threshold <= holders:
            raise ThresholdTooLow(
                f"{self.threshold} of {holders} holders of a client's shares could reveal one of "
                f"its secrets, and {self.threshold} others the second one: use a threshold of at "
                f"least {holders // 2 + 1}"
            )
        if self.threshold > holders:
            raise ThresholdTooHigh(
                f"the threshold is {self.threshold} shares, but only {holders} clients hold a "
                f"share of each secret: use a threshold of at most {holders}"
            )
        if 2 * min_clients <= count:
            raise ThresholdTooLow(
                f"a sum may have only {min_clients} of {count} clients. So a server could get two "
                "sums of different clients, whose difference reveals values: use a minimum of at "
                f"least {count // 2 + 1}"
            )
        if min_clients > count:
            raise ThresholdTooHigh(
                f"a sum needs at least {min_clients} clients, but there are only {count}"
            )
        if self.neighbors is not None and (self.neighbors % 2 or self.neighbors < 2):
            raise UserError(
                f"the number of neighbors must be even, and 2 or more, but is {self.neighbors}: "
                "use None for the complete graph"
            )
        if self.size < 1:
            raise UserError(f"a client must have 1 value or more, but has {self.size}")
        if len(set(self.identities)) < count or any(len(i) != KEY_BYTES for i in self.identities):
            raise UserError(f"the {count} identities are not {count} different keys of 32 bytes")
        if not 0 <= self.created < 2**32:
            raise UserError(f"a round cannot be created {self.created} seconds after 1970")
        if len(self.server) != KEY_BYTES:
            raise UserError(
                f"the server's public key must have {KEY_BYTES} bytes, but has {len(self.server)}"
            )

    @property
    def count(self) -> int:
        """Number of clients (n)."""
        return len(self.identities)

    @property
    def degree(self) -> int:
        """Number of neighbors of a client (k), if all clients take part."""
        others = self.count - 1
        return others if self.neighbors is None else min(self.neighbors, others)

    @property
    def holders(self) -> int:
        """Number of clients that hold shares of a client's secrets: itself and its neighbors."""
        return self.degree + 1

    @property
    def min_clients(self) -> int:
        """Minimum number of clients in a sum (m)."""
        if self.minimum is not None:
            return self.minimum
        return self.threshold if self.holders == self.count else self.count // 2 + 1

    @cached_property
    def digest(self) -> bytes:
        """Digest of all settings. Every message, signature and key of the round depends on it."""
        numbers = (self.size, self.threshold, self.degree, self.min_clients, self.smallest)
        packed = struct.pack("<6I", *numbers, self.created)
        return digest(b"round", self.nonce, packed, self.server, *self.identities)

    def without(self, clients: Collection[int]) -> "RoundContext":
        """Returns a new round without these clients, which numbers the others anew."""
        identities = tuple(i for n, i in enumerate(self.identities) if n not in clients)
        nonce, created = secrets.token_bytes(16), int(time.time())
        return replace(self, identities=identities, nonce=nonce, created=created)


def neighbors_of(clients: Sequence[int], count: int, seed: bytes) -> dict[int, tuple[int, ...]]:
    """Returns the neighbors of every client, in ascending order.

    Each client has `count` neighbors (an even number), or all other clients if there are no more.
    """
    if count >= len(clients) - 1:
        return {client: tuple(sorted(set(clients) - {client})) for client in clients}
    order = sorted(clients, key=lambda client: digest(seed, client.to_bytes(4, "little")))
    distances = [*range(-(count // 2), 0), *range(1, count // 2 + 1)]
    return {
        client: tuple(sorted(order[(position + distance) % len(order)] for distance in distances))
        for position, client in enumerate(order)
    }


def degree(
    clients: int, corrupt: float, dropout: float, security: int = 40, correctness: int = 30
) -> tuple[int, int]:
    """Returns the smallest number of neighbors k and threshold t that satisfy the conditions above.

    `corrupt` and `dropout` are γ and δ, `security` and `correctness` are σ and η. Raises UserError
    if only the complete graph may satisfy them.
    """
    from scipy.stats import hypergeom  # would slow down the start of every command

    num_corrupt, num_dropped = (math.ceil(share * clients) for share in (corrupt, dropout))
    for k in range(2, clients - 1, 2):
        log_disconnected = math.log2(clients) + k / 2 * math.log2(max(corrupt + dropout, 1e-300))
        if log_disconnected > -security:
            continue
        # The probabilities of at least i such neighbors, for i = 0, ..., k.
        corrupt_tails = hypergeom.sf(range(-1, k), clients - 1, num_corrupt, k)
        dropout_tails = hypergeom.sf(range(-1, k), clients - 1, num_dropped, k)
        for t in range(k // 2 + 1, k + 1):
            if dropout_tails[k - t + 1] * clients > 2.0**-correctness:
                break  # larger t fail too
            if corrupt_tails[t] * clients <= 2.0**-security:
                return k, t
    raise UserError(
        f"no graph with fewer neighbors than the complete one is safe for {clients} clients, of "
        f"which {corrupt:.0%} are corrupt and {dropout:.0%} drop out: use the complete graph "
        "(neighbors=None)"
    )
