"""Secure aggregation: a server learns the sum of the clients' values, but no single value.

The protocol is that of Bonawitz et al. 2017, with the communication graph of Bell et al. 2020. A
`RoundContext` has the settings that all participants share. `Client` and `Server` answer signed
messages with signed messages, and use no sockets or files. Only a `FileRecord` writes a file, so
that a client answers no round twice. `simulate` runs them in one process. `FixedPoint` encodes
numbers as integers modulo 2^32. docs/threat_model.md lists the guarantees.
"""

from research.aggregation.secure.client import Client
from research.aggregation.secure.errors import (
    AnsweredRound,
    BothShares,
    CheatingClient,
    CohortTooSmall,
    DuplicateMessage,
    FalseComplaint,
    ForgedKeys,
    ForgedMessage,
    ForgedShares,
    MalformedMessage,
    MissingShares,
    NotFinite,
    OutOfRange,
    Refused,
    ReusedKeys,
    RingOverflow,
    SecondUnmasking,
    ThresholdTooHigh,
    ThresholdTooLow,
    TooFew,
    UnknownClient,
    ViewsDiffer,
    WrongRound,
    WrongShares,
    WrongStage,
)
from research.aggregation.secure.integers import FixedPoint
from research.aggregation.secure.keys import Identity
from research.aggregation.secure.messages import decode, encode
from research.aggregation.secure.record import FileRecord, MemoryRecord, Record
from research.aggregation.secure.server import Server
from research.aggregation.secure.settings import MIN_CLIENTS, RoundContext, degree
from research.aggregation.secure.simulation import Outcome, simulate

__all__ = [
    "MIN_CLIENTS",
    "AnsweredRound",
    "BothShares",
    "CheatingClient",
    "Client",
    "CohortTooSmall",
    "DuplicateMessage",
    "FalseComplaint",
    "FileRecord",
    "FixedPoint",
    "ForgedKeys",
    "ForgedMessage",
    "ForgedShares",
    "Identity",
    "MalformedMessage",
    "MemoryRecord",
    "MissingShares",
    "NotFinite",
    "OutOfRange",
    "Outcome",
    "Record",
    "Refused",
    "ReusedKeys",
    "RingOverflow",
    "RoundContext",
    "SecondUnmasking",
    "Server",
    "ThresholdTooHigh",
    "ThresholdTooLow",
    "TooFew",
    "UnknownClient",
    "ViewsDiffer",
    "WrongRound",
    "WrongShares",
    "WrongStage",
    "decode",
    "degree",
    "encode",
    "simulate",
]
