"""Simulates a secure sum in one process, with clients that drop out.

It passes encoded messages between `Client`s and a `Server`, as a transport would, and measures
bytes and time. It is not part of the protocol.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from research.aggregation.secure.client import Client
from research.aggregation.secure.keys import Identity
from research.aggregation.secure.messages import decode, encode
from research.aggregation.secure.record import MemoryRecord
from research.aggregation.secure.server import STAGES, Server
from research.aggregation.secure.settings import RoundContext

NEVER = len(STAGES)
"""Stage of clients that do not drop out."""


@dataclass
class Outcome:
    """The result and the cost of a round."""

    total: np.ndarray
    """The sum of the values, uint32 [size]."""
    survivors: tuple[int, ...]
    """The clients whose values are in the sum."""
    sent: dict[int, list[int]] = field(default_factory=dict)
    """Bytes that each client sent, per stage."""
    received: dict[int, list[int]] = field(default_factory=dict)
    """Bytes that each client received, per stage."""
    client_seconds: dict[int, float] = field(default_factory=dict)
    """CPU seconds of each client."""
    server_seconds: float = 0.0
    """CPU seconds of the server."""


def simulate(
    round: RoundContext,
    server: Identity,
    identities: Sequence[Identity],
    values: np.ndarray,
    drops: Mapping[int, int] | None = None,
) -> Outcome:
    """Runs a round of secure aggregation, with the server and all clients in this process.

    Args:
        round: the public keys, the length of a vector and the threshold.
        server: the identity of the server.
        identities: the identities of the clients, in the order of their public keys.
        values: the vector of each client, uint32 [clients, size].
        drops: for a client's number, the stage (0 to 4) from which on it sends nothing.

    Returns:
        An `Outcome`, whose `total` is the sum over the `survivors`. It also has bytes and seconds.

    Raises:
        TooFew: if too many clients drop out.

    Example:
        >>> import numpy as np
        >>> from research.secure_aggregation import Identity, RoundContext, simulate
        >>> server, clients = Identity(), [Identity() for _ in range(4)]
        >>> publics = tuple(client.public for client in clients)
        >>> context = RoundContext(publics, 2, threshold=3, server=server.public)
        >>> values = np.array([[1, 10], [2, 20], [3, 30], [4, 40]], np.uint32)
        >>> simulate(context, server, clients, values).total.tolist()
        [10, 100]
    """
    drops = drops or {}
    aggregator = Server(round, server)
    clients = {
        number: Client(round, number, identity, values[number], MemoryRecord())
        for number, identity in enumerate(identities)
    }
    outcome = Outcome(np.zeros(0, np.uint32), ())
    outcome.sent = {number: [0] * len(STAGES) for number in clients}
    outcome.received = {number: [0] * len(STAGES) for number in clients}
    outcome.client_seconds = dict.fromkeys(clients, 0.0)
    inbox: Mapping[int, bytes] = dict.fromkeys(clients, b"")
    began = time.process_time()
    for stage in range(len(STAGES)):
        if stage:
            inbox = _advance(aggregator)
        for number, text in inbox.items():
            outcome.received[number][stage] = len(text)
            if drops.get(number, NEVER) <= stage:
                continue
            client, turn_began = clients[number], time.process_time()
            answer = encode(client.receive(decode(text)) if stage else client.begin())
            outcome.client_seconds[number] += time.process_time() - turn_began
            outcome.sent[number][stage] = len(answer)
            aggregator.receive(decode(answer))
    outcome.total, outcome.survivors = aggregator.result(), aggregator.survivors
    outcome.server_seconds = time.process_time() - began - sum(outcome.client_seconds.values())
    return outcome


def _advance(server: Server) -> dict[int, bytes]:
    messages = server.advance()
    encoded = {id(message): encode(message) for message in messages.values()}  # each only once
    return {number: encoded[id(message)] for number, message in messages.items()}
