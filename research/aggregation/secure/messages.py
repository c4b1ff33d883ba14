"""The messages between clients and server: their types, encoding, signatures and checks.

    stage                from a client     from the server, after enough answers
    0  AdvertiseKeys     Keys              KeyList          the keys of all clients
    1  ShareKeys         SharedSecrets     Delivery         the shares that are for the client
    2  MaskedInput       MaskedInput       Survivors        the clients that sent their input or not
                         or Complaint
    3  ConsistencyCheck  Confirmation      Confirmations    the signatures of these lists
    4  Unmasking         Shares            -                (the sum)

Every message is `Signed` by its sender. The first byte of a message is its type, its fields follow,
and the signature comes last.

A signature covers the whole message: its type (and so the stage), round and sender. It is valid for
nothing else. The checks are those that both client and server need.

**The encoding** of dataclasses (`write`, `read`) is binary and strict. Each value has exactly one
encoding:

    int (32 bits, unsigned)     4 bytes, little-endian
    Annotated[bytes, n]         the n bytes
    bytes, tuple[T, ...]        the length as an int, then the content
    dataclass                   its fields in order

All other bytes are rejected.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import pairwise, repeat
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from research.aggregation.secure.errors import (
    ForgedKeys,
    ForgedMessage,
    MalformedMessage,
    TooFew,
    UnknownClient,
    WrongRound,
)
from research.aggregation.secure.keys import Identity, digest, verify
from research.aggregation.secure.settings import RoundContext


def write(kind: Any, value: Any) -> list[bytes]:
    """Returns the encoding of a `value` of type `kind`, in parts."""
    if kind is int:
        return [value.to_bytes(4, "little")]
    if kind is bytes:
        return [*write(int, len(value)), value]
    if get_origin(kind) is Annotated:
        if len(value) != get_args(kind)[1]:
            raise ValueError(f"expected {get_args(kind)[1]} bytes, but got {len(value)}")
        return [value]
    if get_origin(kind) is tuple:
        items = [(int, len(value)), *((get_args(kind)[0], item) for item in value)]
    else:
        items = [(field, getattr(value, name)) for name, field in _fields(kind).items()]
    return [part for item in items for part in write(*item)]


def read(kind: Any, text: bytes, position: int = 0) -> tuple[Any, int]:
    """Returns the value of type `kind` at `position`, and the position after it.

    Raises MalformedMessage if the text ends too early.
    """
    if kind is int:
        data, position = _take(text, position, 4)
        return int.from_bytes(data, "little"), position
    if kind is bytes:
        count, position = read(int, text, position)
        return _take(text, position, count)
    if get_origin(kind) is Annotated:
        return _take(text, position, get_args(kind)[1])
    if get_origin(kind) is tuple:
        count, position = read(int, text, position)
        if count > len(text) - position:  # every item has at least one byte
            raise MalformedMessage(f"a message ends before its {count} items")
        return _read_each(repeat(get_args(kind)[0], count), text, position)
    values, position = _read_each(_fields(kind).values(), text, position)
    return kind(*values), position


def _read_each(kinds: Iterable[type], text: bytes, position: int) -> tuple[tuple[object, ...], int]:
    values = []
    for kind in kinds:
        value, position = read(kind, text, position)
        values.append(value)
    return tuple(values), position


def _take(text: bytes, position: int, count: int) -> tuple[bytes, int]:
    """Returns the next `count` bytes, and the position after them."""
    end = position + count
    if end > len(text):
        raise MalformedMessage(f"a message ends {end - len(text)} bytes too early")
    return text[position:end], end


_fields = cache(partial(get_type_hints, include_extras=True))

Digest = Annotated[bytes, 32]
Key = Annotated[bytes, 32]
Signature = Annotated[bytes, 64]
ShareBytes = Annotated[bytes, 33]

SIGNATURE_BYTES = 64


@dataclass(frozen=True)
class ProtocolMessage:
    """Base of all messages, with the digest of their round."""

    round: Digest


@dataclass(frozen=True)
class Signed:
    """A message and its sender's signature (see `transcript`)."""

    message: Any  # a ProtocolMessage; its type follows from the stage
    signature: Signature


@dataclass(frozen=True)
class Keys(ProtocolMessage):
    """The public keys of a client for this round."""

    client: int
    sealing: Key  # c^PK
    masking: Key  # s^PK


@dataclass(frozen=True)
class PublicKeys:
    """The keys that a client advertised, with the signature of its `Keys`."""

    client: int
    sealing: Key
    masking: Key
    signature: Signature


@dataclass(frozen=True)
class KeyList(ProtocolMessage):
    """The keys of all participants (U1), ordered by client."""

    keys: tuple[PublicKeys, ...]


@dataclass(frozen=True)
class ShareDigests:
    """Digests of one holder's shares of both secrets, by which everybody recognizes them."""

    of_masking_key: Digest
    of_own_mask: Digest


@dataclass(frozen=True)
class Sealed:
    """Shares of both secrets of `sender` that only `receiver` can read.

    The sender signs each one, so that the receiver can prove what it got.
    """

    sender: int
    receiver: int
    text: bytes  # e_{u,v}
    digests: ShareDigests
    signature: Signature


@dataclass(frozen=True)
class SharedSecrets(ProtocolMessage):
    """A client's shares for its neighbors, and what it commits to."""

    client: int
    key_list: Digest
    """Digest of the keys that it used."""
    commitment: Digest
    """Commitment to the secret of its self mask."""
    own: ShareDigests
    """Digests of the shares that it keeps."""
    shares: tuple[Sealed, ...]


@dataclass(frozen=True)
class Delivery(ProtocolMessage):
    """The clients that shared secrets (U2), and the shares for the receiver of this message."""

    sharers: tuple[int, ...]
    shares: tuple[Sealed, ...]


@dataclass(frozen=True)
class MaskedInput(ProtocolMessage):
    """A client's values with its masks: uint32, little-endian."""

    client: int
    values: bytes  # y_u


@dataclass(frozen=True)
class SecretProof:
    """The common secret of two sealing keys, with the proof of `secret_proof`."""

    secret: Key
    challenge: Digest
    response: Digest


@dataclass(frozen=True)
class Complaint(ProtocolMessage):
    """A client received wrong shares, and leaves the round instead of sending its input."""

    client: int
    key_list: Digest
    """Digest of the keys that it used."""
    sealed: Sealed
    """Shares that the client received."""
    proofs: tuple[SecretProof, ...]
    """Proofs that open these shares and nothing else; empty if the signature is already wrong."""


@dataclass(frozen=True)
class Survivors(ProtocolMessage):
    """The clients that sent their input (U3), and those that dropped out before (U2 without U3)."""

    survivors: tuple[int, ...]
    dropped: tuple[int, ...]


@dataclass(frozen=True)
class Confirmation(ProtocolMessage):
    """A client confirms the digest of all lists that it received."""

    client: int
    view: Digest


@dataclass(frozen=True)
class ConfirmedBy:
    """A client, with the signature of its `Confirmation`."""

    client: int
    signature: Signature


@dataclass(frozen=True)
class Confirmations(ProtocolMessage):
    """The signatures of all clients that confirmed (U4), ordered by client."""

    signed: tuple[ConfirmedBy, ...]


@dataclass(frozen=True)
class Share:
    """One share of a secret of `owner`."""

    owner: int
    share: ShareBytes


@dataclass(frozen=True)
class Shares(ProtocolMessage):
    """One share for each neighbor: of its masking key if it dropped out, else of its self mask."""

    client: int
    of_masking_keys: tuple[Share, ...]
    of_own_masks: tuple[Share, ...]


KINDS: tuple[type[ProtocolMessage], ...] = (  # the first byte of a message is its position here
    Keys,
    KeyList,
    SharedSecrets,
    Delivery,
    MaskedInput,
    Survivors,
    Confirmation,
    Confirmations,
    Shares,
    Complaint,
)


def parts(message: ProtocolMessage) -> list[bytes]:
    """Returns the encoding of a message without its signature, in parts."""
    kind = type(message)
    return [bytes([KINDS.index(kind)]), *write(kind, message)]


def encode(signed: Signed) -> bytes:
    """Returns the bytes of a signed message."""
    return b"".join([*parts(signed.message), signed.signature])


def decode(text: bytes) -> Signed:
    """Returns the signed message with this encoding. Raises MalformedMessage if there is none.

    This does not check the signature: `Client` and `Server` do.
    """
    if not text or text[0] >= len(KINDS):
        raise MalformedMessage(f"no message begins with {text[:1].hex() or 'nothing'}")
    kind = KINDS[text[0]]
    message, end = read(kind, text, 1)
    if len(text) - end != SIGNATURE_BYTES:
        raise MalformedMessage(
            f"{len(text) - end} bytes follow a {kind.__name__}, not a signature of "
            f"{SIGNATURE_BYTES} bytes"
        )
    return Signed(message, text[end:])


def sign(identity: Identity, message: ProtocolMessage) -> Signed:
    """Returns the message with the signature of its sender."""
    return Signed(message, identity.sign(_message_digest(message)))


def is_signed(identity: bytes, message: ProtocolMessage, signature: bytes) -> bool:
    """Returns whether the owner of the public key `identity` signed this message."""
    return verify(identity, signature, _message_digest(message))


def check_signature(identity: bytes, sender: str, signed: Signed) -> None:
    """Raises ForgedMessage unless `sender`, the owner of `identity`, signed the message."""
    if not is_signed(identity, signed.message, signed.signature):
        raise ForgedMessage(f"{sender} did not sign this {type(signed.message).__name__}")


def _message_digest(message: ProtocolMessage) -> bytes:
    return digest(b"message", *parts(message))


def check_keys(round: RoundContext, keys: PublicKeys) -> None:
    """Raises ForgedKeys unless their owner signed them for this round."""
    message = Keys(round.digest, keys.client, keys.sealing, keys.masking)
    if not is_signed(round.identities[keys.client], message, keys.signature):
        raise ForgedKeys(f"client {keys.client} did not sign its keys in the message")


def has_confirmed(round: RoundContext, client: int, view: bytes, signature: bytes) -> bool:
    """Returns whether a client signed a `Confirmation` of this view."""
    message = Confirmation(round.digest, client, view)
    return is_signed(round.identities[client], message, signature)


def key_list_digest(keys: KeyList) -> bytes:
    """Returns the digest of all keys, which is also the seed of the graph."""
    return digest(b"key list", *parts(keys))


def views_digest(key_list: bytes, sharers: Sequence[int], survivors: Sequence[int]) -> bytes:
    """Returns the digest of U1 with its keys, U2 and U3, which a client confirms."""
    return digest(b"views", key_list, _pack(sharers), _pack(survivors))


def mask_commitment(round: RoundContext, client: int, secret: bytes) -> bytes:
    """Returns the commitment to the secret of a client's self mask.

    The secret is uniform, so the digest does not reveal it.
    """
    return digest(b"own mask", round.digest, _pack([client]), secret)


def check_round(round: RoundContext, message: ProtocolMessage) -> None:
    """Raises WrongRound if the message belongs to another round."""
    if message.round != round.digest:
        raise WrongRound(
            f"a {type(message).__name__} of another round, or of one with other clients, size or "
            "threshold"
        )


def check_members(what: str, members: Sequence[int], candidates: Sequence[int]) -> None:
    """Raises MalformedMessage if `members` are not in ascending order.

    Raises UnknownClient if one of them is not among the `candidates`.
    """
    if any(a >= b for a, b in pairwise(members)):
        raise MalformedMessage(f"{what} are not listed once each, in ascending order")
    if unknown := sorted(set(members) - set(candidates)):
        raise UnknownClient(f"{what} include client {unknown[0]}, which took no part before")


def check_enough(round: RoundContext, action: str, count: int) -> None:
    """Raises TooFew if there are fewer clients than a sum needs."""
    if count < round.min_clients:
        raise TooFew(
            f"{count} of {round.count} clients {action}, but a sum needs at least "
            f"{round.min_clients}: nothing more is revealed, and there is no sum"
        )


def _pack(numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}I", *numbers)
