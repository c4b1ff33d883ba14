"""Streams of random numbers for sampling: from a seed, or from a secret key.

`RandomStreams` has independent random numbers for every purpose, round and client.

Secret samples come from ChaCha20 (RFC 8439) with the step's own key. Nobody can predict them
without that key.
"""

import hashlib
from collections.abc import Callable

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

FEW_EXAMPLES = 2**16
"""Number of examples up to which each gets its own random number, in less than a millisecond.
For more, a sample draws only the gaps between its members."""


class RandomStreams:
    """Independent random numbers for every (seed, purpose, round, client).

    All streams share one generator, whose counter is set to the start of a stream. A new generator
    for each stream would take longer than the shuffle of a small client.
    """

    def __init__(self, seed: int):
        self._seed = seed
        self._bits = np.random.Philox(0)
        self._state = self._bits.state

    def at(self, purpose: int, step: int, client: int = 0) -> np.random.Generator:
        """Returns the generator of one purpose, round and client.

        The generators of earlier calls must not be used any more.
        """
        self._state["state"] = {
            "key": np.array([self._seed, purpose], np.uint64),
            "counter": np.array([0, 0, client, step], np.uint64),
        }
        self._bits.state = self._state
        return np.random.Generator(self._bits)


Keys = Callable[[int], bytes]
"""`keys(step)`: the key of 32 bytes that samples the examples of a step."""


def keys_of_seed(seed: int) -> Keys:
    """Returns keys that follow from a `seed`, for samples that are not secret."""
    return lambda step: hashlib.sha256(f"{seed} {step}".encode()).digest()


def seed_of_key(key: bytes) -> int:
    """Returns the seed of a private step's augmentation. One more record moves others to new
    indexes, and so to other random numbers. That reveals nothing only if those are secret."""
    return int.from_bytes(hashlib.sha256(b"augmentation" + key).digest(), "little")


def random_stream(key: bytes) -> Callable[[int], bytes]:
    """Returns a function that returns the next random bytes of ChaCha20 with this `key`. Use each
    key for one stream only."""
    encryptor = Cipher(ChaCha20(key, bytes(16)), mode=None).encryptor()
    return lambda count: encryptor.update(bytes(count))


def poisson_sample(count: int, probability: float, key: bytes, max_size: int) -> np.ndarray:
    """Returns the examples that a step with this `key` samples out of `count`, int64 [max_size or
    fewer], in random order."""
    stream = random_stream(key)
    if count <= FEW_EXAMPLES or not 0 < probability < 1:
        numbers = _uniform(stream, count)
        sampled = np.flatnonzero(numbers < probability)
        return sampled[np.argsort(numbers[sampled])][:max_size]

    # Independent trials fail k times before their next success with probability (1 - q)^k · q.
    # That is the chance that 1 - u lies in ((1 - q)^(k+1), (1 - q)^k] for a uniform u.
    chunks = []
    last = -1
    while last < count:
        numbers = _uniform(stream, 16 + round(1.1 * probability * (count - last)))
        failures = np.minimum(np.log1p(-numbers) / np.log1p(-probability), count).astype(np.int64)
        chunks.append(last + np.cumsum(failures + 1))
        last = int(chunks[-1][-1])
    successes = np.concatenate(chunks)
    sampled = successes[successes < count]
    return sampled[np.argsort(_uniform(stream, len(sampled)))][:max_size]


def _uniform(stream: Callable[[int], bytes], count: int) -> np.ndarray:
    """Returns `count` numbers in [0, 1), with 53 random bits each."""
    return (np.frombuffer(stream(8 * count), "<u8") >> np.uint64(11)) * 2.0**-53
