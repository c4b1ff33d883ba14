"""Estimates scales, categories and classes with differential privacy, without known bounds.

Every query below has sensitivity 1 for adding or removing one record. A query with the share s gets
Gaussian noise z/√s, and the shares add up to at most 1. Together they are one Gaussian release with
the noise multiplier z (Dong, Roth and Su 2019, arXiv:1905.02383, corollary 3.3).

**Scales.** A histogram over powers of 2 gives a radius around a center, and the noisy mean within
that radius moves the center. The second round finds a narrow column that is far from 0. The
variance within twice the last radius gives the deviation. If noise hides a radius, the rest of the
shares go into a coarse scale: the size of the values, and their mean. The shares of such adaptive
queries add up in the same way (Smith and Thakurta 2022, arXiv:2210.17520).

**Names.** A name is released if its noisy count is above a threshold. A name of one record passes
with a probability below `TAIL`, for which the accountant reserves a part of δ.

For privacy of clients, each client gives one record. PATE treats the validation examples as public,
so estimates from them are exact, and cost nothing.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from research.data.sampling.poisson import TAIL
from research.data.schema.record import Classes, Number, Origin, Schema

OCTAVES = np.arange(-24, 48)
"""Exponents of the radii that the histogram can find."""
SIGNIFICANT = 4.0
"""Standard deviations of noise above which an octave counts as occupied."""
LIMIT = 8.0
"""Deviations from the mean at which values are cut, because the estimate may be too small."""
COARSE_LIMIT = 4.0
"""The same for a coarse scale, which may be wrong and must then not drown the other columns."""
SHARE_OF_CLASSES = 0.3
"""Share of the release for the names of the classes, if they are not stated."""
UNSEEN = 0.02
"""Largest expected share of the records whose classes the public examples lack."""

TOO_RARE = "have classes that are too rare to be found privately"
RARE_CLASSES = f"{TOO_RARE}: name all in --data.classes"
"""End of the sentence about such records. Only stored runs may continue without them."""


@dataclass(frozen=True)
class Noise:
    """The secret noise of a release, or of a part of it."""

    key: bytes
    multiplier: float
    """Standard deviation of the noise of a query that uses all of this part."""
    sample: Literal["units", "clients", "validation"] = "units"
    """Records behind the estimates: one training record of each unit or of each client, or the
    public validation examples, which need no noise."""

    @property
    def is_public(self) -> bool:
        """Whether the records are public."""
        return self.sample == "validation"

    @property
    def split(self) -> int:
        """Number of the split that has the records."""
        return int(self.is_public)

    @property
    def origin(self) -> Origin:
        """Origin of the estimates."""
        return "validation" if self.is_public else "private"

    def recorded(self, schema: Schema, person: str, client: str = "") -> Schema:
        """Returns `schema` with this release. `person` and `client` are the columns of these."""
        if self.is_public:
            return schema
        if self.sample == "units":
            return schema.with_release(self.multiplier, person)
        protects_clients = schema.protects_clients or not schema.releases
        schema = schema.with_release(self.multiplier, client)
        return replace(schema, protects_clients=protects_clients)

    def part(self, name: str, share: float) -> "Noise":
        """Returns independent noise for a `share` of this part. Each `name` is used once."""
        key = hashlib.sha256(self.key + name.encode(errors="surrogatepass")).digest()
        return Noise(key, self.multiplier / np.sqrt(share), self.sample)

    def added(self, values: np.ndarray | float) -> np.ndarray:
        """Returns `values` with noise. Call it once."""
        from scipy.special import ndtri

        stream = hashlib.shake_256(self.key).digest(8 * np.size(values))
        uniform = ((np.frombuffer(stream, "<u8") >> np.uint64(12)) + 0.5) / 2.0**52
        return values + self.multiplier * ndtri(uniform).reshape(np.shape(values))


def private_scale(values: np.ndarray, number: Number, noise: Noise) -> Number:
    """Returns `number` with the scale of `values`. Its `count` is 0 if that scale is coarse.

    `values` has NaN for missing ones.
    """
    values = values[~np.isnan(values)]
    if noise.is_public:
        mean, deviation = (float(values.mean()), float(values.std())) if len(values) else (0.0, 1.0)
        return replace(number, mean=mean, deviation=deviation or 1.0, origin=noise.origin)
    share = 1 / 6  # the queries of each of the three paths below have six such shares
    count = max(float(noise.part("count", share).added(len(values))), 1.0)

    def moved(center: float, radius: float, query: Noise) -> float:
        terms = np.clip((values - center) / radius, -1, 1)
        return center + radius * min(max(float(query.added(terms.sum())) / count, -1), 1)

    radius, is_found = _radius(values, noise.part("first radius", share))
    if not is_found:
        radius, _ = _radius(values, noise.part("first radius again", 2 * share))
    center = moved(0.0, radius, noise.part("first mean", share))
    rest = share
    if is_found:
        narrow, is_found = _radius(values - center, noise.part("second radius", share))
        rest = 2 * share
    if not is_found:
        center = moved(center, radius / 2, noise.part("coarse mean", rest))
        return replace(_with_scale(number, center, radius / 4, COARSE_LIMIT), count=0)
    center = moved(center, narrow, noise.part("second mean", share))
    last = noise.part("variance", share)
    squares = np.minimum(np.abs(values - center) / (2 * narrow), 1) ** 2
    variance = np.clip(last.added(squares.sum()), last.multiplier, None) / count
    return _with_scale(number, center, 2 * narrow * np.sqrt(variance), LIMIT)


def _with_scale(number: Number, center: float, deviation: float, limit: float) -> Number:
    """Returns `number` with a scale, at `limit` deviations from whose center it is cut."""
    # Rounding hides the low bits of the noise.
    deviation = float(f"{2 ** (np.round(2 * np.log2(deviation)) / 2):.3g}")
    mean = float(np.round(4 * center / deviation) * deviation / 4) + 0.0
    if number.low is None and number.high is None:
        number = replace(number, low=mean - limit * deviation, high=mean + limit * deviation)
    return replace(number, mean=mean, deviation=deviation, origin="private")


def _radius(offsets: np.ndarray, noise: Noise) -> tuple[float, bool]:
    """Returns a power of 2 that most `offsets` are below, and whether it stands out of the
    noise."""
    exponents = np.clip(np.frexp(offsets)[1], OCTAVES[0], OCTAVES[-1]) - OCTAVES[0]
    places = np.where(offsets == 0, len(OCTAVES), exponents)
    *counts, zeros = noise.added(np.bincount(places, minlength=len(OCTAVES) + 1)) / noise.multiplier
    sums = np.convolve(counts, np.ones(3), "same") / np.sqrt(3)  # of three neighboring octaves
    top = int(sums.argmax())
    if sums[top] < SIGNIFICANT and max(counts) < SIGNIFICANT and zeros > SIGNIFICANT:
        return 1.0, True
    occupied = [i for i in np.flatnonzero(np.array(counts) > SIGNIFICANT) if i <= top + 8]
    last = max(occupied, default=min(top + 1, len(OCTAVES) - 1))
    return 2.0 ** OCTAVES[last], bool(occupied) or sums[top] > SIGNIFICANT


def private_counts(names: Iterable[str], noise: Noise, queries: int = 1) -> dict[str, float]:
    """Returns the frequent `names` in alphabetical order, with noisy counts.

    `queries` is the number of such queries of the release, which share `TAIL`.
    """
    from scipy.special import ndtri

    threshold = 0 if noise.is_public else 1 - noise.multiplier * ndtri(TAIL / queries)
    counts = {name: float(noise.part(name, 1).added(n)) for name, n in Counter(names).items()}
    return {name: counts[name] for name in sorted(counts) if counts[name] > threshold}


def private_classes(
    classes: Classes, labels: Sequence[str], noise: Noise, queries: int = 1
) -> tuple[Classes, list[str]]:
    """Returns `classes` with the frequent ones among the `labels` of all records, and these names.

    The classes stay open unless they cover nearly all records. Only noisy counts decide this.
    For public records, the share of classes that occur once estimates what they lack (Good 1953).
    """
    counts = private_counts(labels, noise.part("names", 0.75), queries)
    of_others = noise.part("others", 0.25)
    others = of_others.added(sum(label not in counts for label in labels))
    lacks_some = bool(others > SIGNIFICANT * of_others.multiplier)
    if noise.is_public:
        lacks_some = list(counts.values()).count(1) > UNSEEN * len(labels)
    if len(counts) < 2 or lacks_some:
        return classes, list(counts)
    names = list(counts)
    if classes.column and all(name.removeprefix("-").isdecimal() for name in names):
        names.sort(key=int)
    return replace(classes, names=tuple(names), origin=noise.origin), names
