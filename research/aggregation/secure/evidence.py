"""Evidence that a client cheated, which anybody can check who has the `RoundContext`.

It consists of signed messages of the round, and can be sent and stored (`messages.write`). There
are two kinds of cheating with shares:

- A client gets shares that it cannot open, or that are not as promised. It proves which secret
  opens them (`prove`). This reveals these shares, and those that it dealt to the accused
  client. It leaves the round at the same moment, so its own secrets protect nothing any more.
- All shares are as promised, but do not give the secret. Then any t of them are the evidence.

There is no evidence against a client that follows the protocol, whatever the server and the others
do. A complaint without reason is evidence against the client that signed it.

**The proof of the secret** that two X25519 keys agree on reveals neither private key. Chaum,
Pedersen 1992, *Wallet Databases with Observers*, CRYPTO: equal discrete logarithms. Schindler et
al. 2019, *ETHDKG*, eprint 2019/985, settle disputes about shares with it, as here.

In the group of order L of edwards25519 (RFC 8032), with base point G:

    A = a·G     S = a·Q         a: private key     A, Q: public keys     S: the common secret
    c = H(A, Q, S, r·G, r·Q)    z = r + c·a mod L                        r uniform
    valid if c = H(A, Q, S, z·G - c·A, z·Q - c·S)

libsodium computes with points, and refuses those outside of the group. X25519 knows only one
coordinate of a point, so the signs of A and Q are free: both sides use the even x.
"""

import secrets
from dataclasses import dataclass
from typing import Any

from nacl.bindings import (
    crypto_core_ed25519_is_valid_point,
    crypto_core_ed25519_sub,
    crypto_scalarmult_ed25519_base_noclamp,
    crypto_scalarmult_ed25519_noclamp,
)
from nacl.exceptions import CryptoError

from research.aggregation.secure import messages, secret_sharing
from research.aggregation.secure.errors import FalseComplaint, ForgedShares, WrongShares
from research.aggregation.secure.keys import KeyPair, digest
from research.aggregation.secure.messages import (
    Complaint,
    Digest,
    KeyList,
    PublicKeys,
    SecretProof,
    ShareBytes,
    SharedSecrets,
    decode,
)
from research.aggregation.secure.secret_sharing import is_from_sender, share_digest, unseal
from research.aggregation.secure.settings import RoundContext


@dataclass(frozen=True)
class DisputedShares:
    """A complaint, and the shares that it is about. One of the two clients cheated."""

    keys: KeyList
    dealt: bytes
    """The signed `SharedSecrets` of the accused client."""
    complaint: bytes
    """The signed `Complaint`."""

    def culprit(self, round: RoundContext) -> int:
        """Returns the client that cheated. Raises Refused if this proves nothing."""
        dealt: SharedSecrets = _read(round, self.dealt, SharedSecrets)
        complaint: Complaint = _read(round, self.complaint, Complaint)
        dealer, accuser, sealed = dealt.client, complaint.client, complaint.sealed
        if (sealed.sender, sealed.receiver) != (dealer, accuser) or sealed not in dealt.shares:
            raise FalseComplaint(f"client {dealer} did not send client {accuser} these shares")
        sealing = {keys.client: keys.sealing for keys in self.keys.keys}
        used = {messages.key_list_digest(self.keys), dealt.key_list, complaint.key_list}
        if len(used) > 1 or not sealing.keys() >= {dealer, accuser}:
            raise FalseComplaint(f"clients {dealer} and {accuser} did not use the same keys")
        if not is_from_sender(round, sealed) or not is_in_group(sealing[dealer]):
            return dealer
        for proof in complaint.proofs[:1]:
            keys = sealing[accuser], sealing[dealer]
            if (secret := proven_secret(proof, *keys, sealed.signature)) is not None:
                try:
                    unseal(round, secret, sealed)
                except ForgedShares:
                    return dealer
        return accuser


@dataclass(frozen=True)
class HeldShare:
    """The share of one holder."""

    holder: int
    share: ShareBytes


@dataclass(frozen=True)
class UselessShares:
    """Shares that are all as their dealer promised, but do not give its secret."""

    keys: PublicKeys
    dealt: bytes
    """The signed `SharedSecrets` of the dealer."""
    of_masking_key: tuple[HeldShare, ...]
    of_own_mask: tuple[HeldShare, ...]
    """Shares of one of the two secrets."""

    def culprit(self, round: RoundContext) -> int:
        """Returns the client that cheated. Raises Refused if this proves nothing."""
        dealt: SharedSecrets = _read(round, self.dealt, SharedSecrets)
        dealer = dealt.client
        if self.keys.client != dealer:
            raise FalseComplaint(f"these are not the keys of client {dealer}")
        messages.check_keys(round, self.keys)
        promised = {sealed.receiver: sealed.digests for sealed in dealt.shares}
        promised[dealer] = dealt.own
        key_digests = {holder: digests.of_masking_key for holder, digests in promised.items()}
        mask_digests = {holder: digests.of_own_mask for holder, digests in promised.items()}
        try:
            if self.of_masking_key:
                shares = _promised(round, dealer, self.of_masking_key, key_digests)
                masking_key(round, self.keys, shares)
            else:
                shares = _promised(round, dealer, self.of_own_mask, mask_digests)
                own_mask(round, dealt, shares)
        except WrongShares:
            return dealer
        raise FalseComplaint(f"the shares of client {dealer} are right")


Evidence = DisputedShares | UselessShares


def masking_key(round: RoundContext, keys: PublicKeys, shares: dict[int, bytes]) -> KeyPair:
    """Returns the masking key pair of a client, from `shares` by holder.

    Raises WrongShares if they do not give the key that it advertised.
    """
    pair = KeyPair(secret_sharing.reconstruct(shares, round.threshold))
    if pair.public != keys.masking:
        raise WrongShares(f"the shares of client {keys.client} give another key")
    return pair


def own_mask(round: RoundContext, dealt: SharedSecrets, shares: dict[int, bytes]) -> bytes:
    """Returns the secret of a client's self mask, from `shares` by holder.

    Raises WrongShares if they do not give the secret that it committed to.
    """
    secret = secret_sharing.reconstruct(shares, round.threshold)
    if messages.mask_commitment(round, dealt.client, secret) != dealt.commitment:
        raise WrongShares(f"the shares of client {dealt.client} give another secret")
    return secret


def _read(round: RoundContext, text: bytes, kind: type[SharedSecrets] | type[Complaint]) -> Any:
    """Returns a message of this kind, which its client signed in this round."""
    signed = decode(text)
    message: Any = signed.message
    messages.check_round(round, message)
    if not isinstance(signed.message, kind) or message.client >= round.count:
        raise FalseComplaint(f"this is no {kind.__name__} of a client")
    messages.check_signature(round.identities[message.client], f"client {message.client}", signed)
    return message


def _promised(
    round: RoundContext, dealer: int, held: tuple[HeldShare, ...], digests: dict[int, Digest]
) -> dict[int, bytes]:
    """Returns the shares by holder. Raises FalseComplaint if there are too few, or foreign ones."""
    shares = {each.holder: each.share for each in held}
    if len(shares) < round.threshold or any(
        share_digest(round, dealer, holder, share) != digests.get(holder)
        for holder, share in shares.items()
    ):
        raise FalseComplaint(f"client {dealer} did not deal these shares, or there are too few")
    return shares


PRIME = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
"""L: the number of points in the group."""


def prove(private: bytes, other: bytes, context: bytes) -> SecretProof | None:
    """Returns the common secret of the key `private` and the public key `other`, with its proof.

    The proof is valid only together with `context`. Returns None if `other` is not in the group.
    """
    base = _point(other)
    if base is None:
        return None
    scalar = (int.from_bytes(private, "little") & (2**255 - 8) | 2**254) % ORDER  # RFC 7748, §5
    if _multiply(scalar)[31] >> 7:  # x is odd
        scalar = ORDER - scalar
    public, secret = _multiply(scalar), _multiply(scalar, base)
    nonce = 1 + secrets.randbelow(ORDER - 1)
    challenge = _challenge(context, public, base, secret, _multiply(nonce), _multiply(nonce, base))
    response = (nonce + int.from_bytes(challenge, "little") * scalar) % ORDER
    return SecretProof(secret, challenge, response.to_bytes(32, "little"))


def proven_secret(proof: SecretProof, prover: bytes, other: bytes, context: bytes) -> bytes | None:
    """Returns the secret that the public keys `prover` and `other` agree on, as X25519 does.

    Returns None if the proof is not valid.
    """
    public, base = _point(prover), _point(other)
    if public is None or base is None:
        return None
    response = int.from_bytes(proof.response, "little")
    challenge = int.from_bytes(proof.challenge, "little")
    try:
        commitments = (
            crypto_core_ed25519_sub(_multiply(response), _multiply(challenge, public)),
            crypto_core_ed25519_sub(_multiply(response, base), _multiply(challenge, proof.secret)),
        )
    except CryptoError, ValueError:  # a point outside of the group
        return None
    if _challenge(context, public, base, proof.secret, *commitments) != proof.challenge:
        return None
    y = int.from_bytes(proof.secret, "little") & (2**255 - 1)
    return ((1 + y) * pow(1 - y, -1, PRIME) % PRIME).to_bytes(32, "little")


def is_in_group(key: bytes) -> bool:
    """Returns whether a public key is a point of the group, as all generated keys are.

    X25519 also accepts other points, about whose secrets nothing can be proven.
    """
    return _point(key) is not None


def _challenge(context: bytes, *points: bytes) -> bytes:
    return digest(b"common secret", context, *points)


def _multiply(scalar: int, point: bytes | None = None) -> bytes:
    """Returns a multiple of `point`, or of the base point."""
    number = (scalar % ORDER).to_bytes(32, "little")
    if point is None:
        return crypto_scalarmult_ed25519_base_noclamp(number)
    return crypto_scalarmult_ed25519_noclamp(number, point)


def _point(key: bytes) -> bytes | None:
    """Returns the point with an even x whose coordinate on Curve25519 is `key` (RFC 7748, §4.1), or
    None if it is not in the group."""
    u = (int.from_bytes(key, "little") & (2**255 - 1)) % PRIME
    if u == PRIME - 1:
        return None
    point = ((u - 1) * pow(u + 1, -1, PRIME) % PRIME).to_bytes(32, "little")
    return point if crypto_core_ed25519_is_valid_point(point) else None
