"""The secret keys of private runs: whoever knows the key of a step can subtract its noise.

A run has a key k_t of 256 bits for each step. Each one follows from the one before by a function
that nobody can invert:

    k_{t+1} = HMAC-SHA256(k_t, "next")                       k_0: from the operating system
    key of a purpose = HMAC-SHA256(k_t, purpose ‖ history)

The purposes are noise, sampling and dropout. The history is a digest of all settings with which the
run has trained so far, and of the steps at which they changed. So two continuations of a run have
the same noise only if they compute the same sums. Otherwise, their difference would be the clipped
gradients without noise.

Keys are in no config, checkpoint, log or compiled program. `secret_file.py` stores them.
"""

import hashlib
import hmac
import re
import secrets
from typing import Annotated

import numpy as np

from research.base.configuration import Range
from research.hosts.group.processes import gather_from_processes

SimulationSeed = Annotated[int, Range("0 or more, and below 2^64", lambda x: 0 <= x < 2**64)]
"""Type of the seed that replaces the secret keys in a simulation."""

KEY_BYTES = 32
RECENT_KEYS = 16
"""Number of keys in memory. Batches are read some steps ahead of the noise."""

NOISE, SAMPLING, DROPOUT = b"noise", b"sampling", b"dropout"
"""Purposes of keys."""


def random_key() -> bytes:
    """Returns 32 bytes of the operating system, the same on all processes of a run."""
    return bytes.fromhex(gather_from_processes("key", secrets.token_hex(KEY_BYTES))[0])


def derive(key: bytes, *context: bytes) -> bytes:
    """Returns a key for one `context`. It reveals neither `key` nor the keys of other contexts."""
    parts = (len(part).to_bytes(8, "little") + part for part in context)
    return hmac.digest(key, b"".join(parts), hashlib.sha256)


class RunSecret:
    """The secret of a run: the key of its first step that can still be repeated, from which all
    later ones follow, and the key of its noisy labels."""

    def __init__(self, key: bytes, step: int = 0, labels: bytes = b""):
        """`key` belongs to the `step` after `step` updates."""
        self.labels = labels
        # Several threads use these two. So they are never changed, only replaced.
        self._first = step, key
        self._recent: dict[int, bytes] = {}

    @classmethod
    def random(cls, step: int = 0) -> "RunSecret":
        """Returns a new secret, the same on all processes."""
        return cls(random_key(), step, random_key())

    @property
    def step(self) -> int:
        """The first step whose key is known."""
        return self._first[0]

    @property
    def identity(self) -> bytes:
        """Tells this secret from others, and reveals nothing about it."""
        return derive(self.labels, b"identity")

    def at(self, step: int) -> bytes:
        """Returns k_t for t = `step`. If that key was forgotten, returns new random bytes, so that
        nothing repeats its noise."""
        recent = self._recent
        known = dict([self._first]) | recent
        start = max((other for other in known if other <= step), default=None)
        if start is None:
            return secrets.token_bytes(KEY_BYTES)
        key = known[start]
        for _ in range(step - start):
            key = derive(key, b"next")
        latest = sorted({*recent, step})[-RECENT_KEYS:]
        self._recent = {other: key if other == step else known[other] for other in latest}
        return key

    def renew(self, step: int) -> None:
        """Replaces this secret by a new one, for a run that continues after `step` updates."""
        self._first, self._recent, self.labels = (step, random_key()), {}, random_key()

    def forget_before(self, step: int) -> None:
        """Forgets the keys of all steps before `step`, which nobody can compute any more."""
        if step > self.step:
            self._first = step, self.at(step)
            self._recent = {}

    def to_text(self) -> str:
        """Returns the secret as text, for `from_text`."""
        step, key = self._first
        return f"{step} {key.hex()} {self.labels.hex()}\n"

    @classmethod
    def from_text(cls, text: str) -> "RunSecret":
        """Returns the secret from its text. Raises ValueError for any other text."""
        words = re.fullmatch(r"(\d+) ([0-9a-f]{64}) ([0-9a-f]{64})\n?", text, re.ASCII)
        if words is None:
            raise ValueError("it has no secret")
        return cls(bytes.fromhex(words[2]), int(words[1]), bytes.fromhex(words[3]))


class StepKeys:
    """The keys of the steps of one run, by purpose."""

    def __init__(self, secret: RunSecret, history: bytes = b""):
        self.secret, self.history = secret, history

    @classmethod
    def of(cls, keys: "StepKeys | None", seed: int | None) -> "StepKeys":
        """Returns the keys of a simulation if there is a `seed`. Otherwise returns `keys`, or new
        ones if there are none."""
        if seed is not None:
            return SimulatedKeys(seed)
        return keys or cls(RunSecret.random())

    def at(self, step: int, purpose: bytes) -> bytes:
        """Returns the key for one `purpose` of the step after `step` updates."""
        return derive(self.secret.at(step), purpose, self.history)

    def sampling(self, step: int) -> bytes:
        """Returns the key that chooses the examples or the clients of a step."""
        return self.at(step, SAMPLING)


class SimulatedKeys(StepKeys):
    """Keys that follow from a seed and the step alone, so that simulations can be compared. They
    protect nobody."""

    def __init__(self, seed: int):
        super().__init__(RunSecret(derive(b"simulation", str(seed).encode())))


def continued(history: np.ndarray, settings: bytes, step: int) -> np.ndarray:
    """Returns the history of a run that trains with `settings` after `step` updates.

    A history is uint32 [2, 8]: a digest of everything before the last change of settings, and the
    digest of the settings since then. It stays the same if the `settings` do.
    """
    before, now = (row.astype("<u4").tobytes() for row in history)
    if now == settings:
        return history
    if any(now):
        before = hashlib.sha256(before + now + step.to_bytes(8, "little")).digest()
    return np.stack([np.frombuffer(row, "<u4") for row in (before, settings)]).astype(np.uint32)
