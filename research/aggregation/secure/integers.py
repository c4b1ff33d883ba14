"""Numbers and names as integers modulo 2^32, where masks are uniform and sums are exact.

**Fixed-point numbers.** Bonawitz et al. 2017, *Practical Secure Aggregation for Privacy-Preserving
Machine Learning*, eprint 2017/281, §4 (inputs in Z_R). With values of b bits, |x| ≤ L and a scale
s, a power of two,

    s = 2^⌊log2((2^(b-1) - 1) / L)⌋        encode(x) = round(s·x) mod 2^32
    decode(z) = (z as a signed integer) / s

Ties are rounded to even. The product of a float32 and a power of two is exact, so NumPy and XLA
give the same bits. The sum in the ring is the sum of the rounded values, in any order. With n
values, its error is at most n/(2·s). There is no overflow if

    n·(2^(b-1) - 1) + 12·σ < 2^31,

where σ is the standard deviation of the noise in the sum, in steps of 1/s. (A discrete Gaussian
exceeds 12 σ with probability 2·exp(-72) < 2^-102.) Without noise, b + log2 n ≤ 32 is sufficient.

Long integers and sets of names are vectors modulo 2^32, so that a secure sum can add them up.

**Integers** are digits of 8 bits. Each client adds random carries, which change no value. Otherwise
the sums of the digits would show the real carries, such as how many values are negative.

**Names** are in an invertible Bloom lookup table (Goodrich and Mitzenmacher 2011, arXiv:1101.2245).
A name is added to four cells. A cell with a single name shows it, and removing that name from its
other cells shows more. The sum reveals all names, and how many clients have each.
"""

import hashlib
import math
import secrets
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from research.aggregation.secure.errors import NotFinite, OutOfRange, RingOverflow
from research.errors import UserError

RING_BITS = 32
NOISE_DEVIATIONS = 12
"""Standard deviations of noise that the ring has room for."""


@dataclass(frozen=True)
class FixedPoint:
    """Encodes values of magnitude up to `limit` as integers of `bits` bits, including the sign."""

    limit: float
    """The largest magnitude of a value."""
    bits: int = 20
    """Bits of each integer, including the sign."""

    def __post_init__(self) -> None:
        if not 2 <= self.bits < RING_BITS:
            raise UserError(
                f"a value must have 2 to {RING_BITS - 1} bits, such as 20, but has {self.bits}"
            )
        if not (math.isfinite(self.limit) and self.limit > 0):
            raise UserError(f"the limit of values must be finite and above 0, but is {self.limit}")
        if not -100 <= self._exponent <= 100:
            raise UserError(
                f"a limit of {self.limit:g} needs a scale of 2^{self._exponent}, for which float32 "
                "products are not exact: use another unit for values and limit"
            )

    @property
    def max_integer(self) -> int:
        """Largest magnitude of an encoded value."""
        return 2 ** (self.bits - 1) - 1

    @property
    def scale(self) -> float:
        """Number of steps for 1.0: a power of two."""
        return 2.0**self._exponent

    @property
    def bound(self) -> np.float32:
        """The largest float32 that does not exceed the limit."""
        nearest = np.float32(self.limit)
        return (
            nearest if nearest <= np.float64(self.limit) else np.nextafter(nearest, np.float32(0))
        )

    @property
    def _exponent(self) -> int:
        return math.floor(math.log2(self.max_integer / self.limit))

    def max_summands(self, noise: float = 0.0) -> int:
        """Returns the number of values whose sum fits the ring.

        `noise` is the standard deviation of the noise in their sum, in steps.
        """
        room = 2 ** (RING_BITS - 1) - 1 - NOISE_DEVIATIONS * noise
        return max(int(room // self.max_integer), 0)

    def check(self, count: int, noise: float = 0.0) -> None:
        """Raises RingOverflow if a sum of `count` values may not fit the ring."""
        if count <= (most := self.max_summands(noise)):
            return
        with_noise = f" with noise of {noise:.4g} steps" if noise else ""
        fits = RING_BITS - max(count - 1, 1).bit_length()
        raise RingOverflow(
            f"a sum of {count} values of {self.bits} bits{with_noise} does not fit into "
            f"{RING_BITS} bits, which hold {most}: use {fits} bits or fewer"
            + (", or less noise" if noise else "")
        )

    def encode(self, values: np.ndarray) -> np.ndarray:
        """Encodes float32 [...] as uint32 [...].

        Raises NotFinite, or OutOfRange for values above the limit: clip them before.
        """
        values = np.asarray(values, np.float32)
        finite = np.isfinite(values)
        if not finite.all():
            raise NotFinite(
                f"{np.sum(~finite)} of {values.size} values are not finite: nothing was sent"
            )
        magnitudes = np.abs(values)
        largest = np.max(magnitudes, initial=0)
        if largest > self.bound:
            count = int(np.sum(magnitudes > self.bound))
            raise OutOfRange(
                f"{count} of {values.size} values are beyond ±{self.limit:g}, the largest "
                f"{largest:g}: clip them before, or raise the limit; nothing was sent"
            )
        return np.rint(values * np.float32(self.scale)).astype(np.int32).view(np.uint32)

    def decode(self, total: np.ndarray) -> np.ndarray:
        """Decodes a sum of encoded values, uint32 [...], to float64 [...], exactly."""
        return np.asarray(total, np.uint32).view(np.int32) / self.scale


DIGITS = 96
"""Number of digits of an integer. Its sum must be within ±2^767."""
NAME_BYTES = 119
"""Length of the longest name."""
HASHES, CELLS, CHECK_BYTES = 4, 1024, 6
"""A table has CELLS cells for each of its HASHES."""
CELL = 1 + (1 + NAME_BYTES + CHECK_BYTES) // 2
"""Values in a cell: a count, and then the length, the name and its check in pairs of bytes."""
TABLE = HASHES * CELLS * CELL
MAX_NAMES = 2_500
"""Number of names that a table can give back. Its theoretical limit is 0.77 names for each cell."""


def encode_integers(values: Iterable[int], clients: int) -> np.ndarray:
    """Returns the digits of `values` for a sum over at most so many `clients`, uint32 [96·n]."""
    text = b"".join(value.to_bytes(DIGITS, "little", signed=True) for value in values)
    digits = np.frombuffer(text, np.uint8).reshape(-1, DIGITS).astype(np.int64)
    random = np.frombuffer(secrets.token_bytes(4 * digits.size), np.uint32).reshape(digits.shape)
    carries = (random % (2**22 // clients)).astype(np.int64)
    digits += 256 * carries
    digits[:, 1:] -= carries[:, :-1]
    return digits.astype(np.uint32).ravel()


def decode_integers(total: np.ndarray) -> list[int]:
    """Returns the integers in a sum of results of `encode_integers`."""
    half = 2 ** (8 * DIGITS - 1)
    rows = total.astype(np.int32).reshape(-1, DIGITS).tolist()
    values = (sum(digit << 8 * place for place, digit in enumerate(row)) for row in rows)
    return [(value + half) % (2 * half) - half for value in values]


def encode_names(names: Iterable[bytes]) -> np.ndarray:
    """Returns the table of a set of names, uint32 [TABLE], for a sum of up to 65,536 clients."""
    table = np.zeros((HASHES * CELLS, CELL), np.uint32)
    for name in set(names):
        cells, row = _entry(name)
        table[cells] += row
    return table.ravel()


def decode_names(total: np.ndarray) -> dict[bytes, int]:
    """Returns the names in a sum of tables, with the number of clients that have each.

    Raises ValueError if there are too many, or if a client has sent no table.
    """
    table, names = total.reshape(-1, CELL).astype(np.int64), dict[bytes, int]()
    candidates = np.flatnonzero(table[:, 0]).tolist()
    while candidates:
        if (count := int(table[cell := candidates.pop(), 0])) <= 0:
            continue
        text = (table[cell, 1:] // count).astype("<u2").tobytes()
        name = text[1:][: min(text[0], NAME_BYTES)]
        cells, row = _entry(name)
        if cell in cells and name not in names and (table[cell] == count * row).all():
            names[name] = count
            table[cells] -= count * row
            candidates += cells
    if table.any():
        raise ValueError("the table has too many names")
    return names


def _entry(name: bytes) -> tuple[list[int], np.ndarray]:
    """Returns the cells of a name, and what it adds to each."""
    digest = hashlib.sha256(name).digest()
    numbers = np.frombuffer(digest, "<u4")[:HASHES] % CELLS
    text = bytes([len(name)]) + name.ljust(NAME_BYTES, b"\0") + digest[-CHECK_BYTES:]
    row = np.concatenate([[1], np.frombuffer(text, "<u2")]).astype(np.uint32)
    return (CELLS * np.arange(HASHES) + numbers).tolist(), row
