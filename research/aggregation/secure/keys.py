"""Keys and their uses: signatures, key agreement, key derivation, encryption and masks.

Bonawitz et al. 2017, eprint 2017/281, §3 (KA, SIG, AE) with these primitives of `cryptography`:

    SIG    Ed25519 (RFC 8032), with a permanent identity that all participants know
    KA     X25519 (RFC 7748), two key pairs per client and round: one for shares, one for masks
    KDF    HKDF-SHA256 (RFC 5869), salt: the round, info: the purpose and both clients
    AE     ChaCha20-Poly1305 (RFC 8439), associated data: the round, sender and receiver

A sealing key is valid for one direction between two clients in one round. It encrypts only one
message, so the nonce can be 0. Masks and sealing keys are derived for different purposes, so
neither reveals anything about the other.

**Masks** are pseudorandom integers that clients add to their values. Bonawitz et al. 2017, eprint
2017/281, §3.3 (PRG): AES-256 in counter mode. Its stream is read as little-endian integers of 32
bits, which are uniform modulo 2^32. The seed is the key. Each seed is used for one mask only, so
the counter starts at 0. The stream is generated in blocks that fit into the cache. So masks are
added almost at the speed of memory, and no mask is stored as a whole.
"""

import hashlib
import struct
from dataclasses import dataclass

import numpy as np
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from research.aggregation.secure.errors import ForgedKeys, ForgedShares

KEY_BYTES = 32
_NONCE = bytes(12)


class Identity:
    """The permanent identity of a client: an Ed25519 key pair."""

    def __init__(self, key: Ed25519PrivateKey | None = None):
        """Uses an existing `key`, or generates a new one."""
        self._key = key or Ed25519PrivateKey.generate()
        self.public = self._key.public_key().public_bytes_raw()

    def sign(self, message: bytes) -> bytes:
        """Returns the signature, 64 bytes."""
        return self._key.sign(message)


def verify(identity: bytes, signature: bytes, message: bytes) -> bool:
    """Returns whether the owner of the public key `identity` signed `message`."""
    try:
        Ed25519PublicKey.from_public_bytes(identity).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


class KeyPair:
    """An X25519 key pair for one round."""

    def __init__(self, private: bytes | None = None):
        """Uses an existing `private` key of 32 bytes, or generates a new one."""
        key = X25519PrivateKey
        self._key = key.generate() if private is None else key.from_private_bytes(private)
        self.public = self._key.public_key().public_bytes_raw()

    @property
    def private(self) -> bytes:
        """Private key, 32 bytes. Other clients get shares of it, so that masks can be removed."""
        return self._key.private_bytes_raw()

    def agree(self, public: bytes) -> bytes:
        """Returns the common secret with the owner of the key `public`.

        Raises ForgedKeys for a point of low order, which gives the same secret with every key.
        """
        try:
            return self._key.exchange(X25519PublicKey.from_public_bytes(public))
        except ValueError as error:
            raise ForgedKeys(f"a public key is not a valid X25519 key ({error})") from None


@dataclass(frozen=True)
class Derivation:
    """Derives keys and seeds from the secrets of one round (its digest, 32 bytes)."""

    round: bytes

    def pairwise_mask(self, secret: bytes, one: int, other: int) -> bytes:
        """Returns the seed of the mask that two clients share."""
        return self._derive(secret, b"pairwise mask", min(one, other), max(one, other))

    def self_mask(self, secret: bytes, owner: int) -> bytes:
        """Returns the seed of the mask that only its `owner` knows."""
        return self._derive(secret, b"self mask", owner, owner)

    def seal(self, secret: bytes, sender: int, receiver: int, text: bytes) -> bytes:
        """Returns `text` encrypted for `receiver`, which adds 16 bytes.

        Call it only once per direction and round.
        """
        sealing, data = self._sealing(secret, sender, receiver)
        return sealing.encrypt(_NONCE, text, data)

    def unseal(self, secret: bytes, sender: int, receiver: int, sealed: bytes) -> bytes:
        """Returns the decrypted text. Raises ForgedShares for another sender, receiver or round."""
        sealing, data = self._sealing(secret, sender, receiver)
        try:
            return sealing.decrypt(_NONCE, sealed, data)
        except InvalidTag:
            raise ForgedShares(
                f"the shares from client {sender} to client {receiver} were not sealed by the "
                "sender for this receiver and round"
            ) from None

    def _sealing(self, secret: bytes, sender: int, receiver: int) -> tuple[ChaCha20Poly1305, bytes]:
        key = self._derive(secret, b"seal", sender, receiver)
        return ChaCha20Poly1305(key), self.round + struct.pack("<II", sender, receiver)

    def _derive(self, secret: bytes, purpose: bytes, one: int, other: int) -> bytes:
        info = purpose + struct.pack("<II", one, other)
        return HKDF(SHA256(), KEY_BYTES, salt=self.round, info=info).derive(secret)


def digest(*parts: bytes) -> bytes:
    """Returns the SHA-256 digest of the parts and their lengths, 32 bytes."""
    hashed = hashlib.sha256()
    for part in parts:
        hashed.update(struct.pack("<Q", len(part)))
        hashed.update(part)
    return hashed.digest()


BLOCK = 2**14
"""Values per block. The input and the stream of a block have 64 KB each, and stay in the cache."""

_ZEROS = bytes(4 * BLOCK)
_COUNTER = bytes(16)


class MaskedSum:
    """A sum modulo 2^32 with masks. It changes the array `total` (uint32 [size]) in place."""

    def __init__(self, total: np.ndarray):
        self.total = total
        self._buffer = bytearray(4 * BLOCK)
        self._stream = np.frombuffer(self._buffer, "<u4")

    def add(self, seed: bytes) -> None:
        """Adds the mask of `seed` (32 bytes)."""
        self._apply(seed, np.add)

    def subtract(self, seed: bytes) -> None:
        """Subtracts the mask of `seed` (32 bytes)."""
        self._apply(seed, np.subtract)

    def _apply(self, seed: bytes, operation: np.ufunc) -> None:
        stream = Cipher(algorithms.AES256(seed), modes.CTR(_COUNTER)).encryptor()
        for start in range(0, len(self.total), BLOCK):
            part = self.total[start : start + BLOCK]
            zeros = _ZEROS if len(part) == BLOCK else bytes(4 * len(part))
            stream.update_into(zeros, self._buffer)
            operation(part, self._stream[: len(part)], out=part)
