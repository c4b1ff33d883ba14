"""Poisson sampling: every step samples each of N examples independently, with probability q.

The expected batch size is q·N. The accounting of differential privacy assumes this distribution
(Abadi et al. 2016, arXiv:1607.00133, and later work). Shuffled epochs have weaker guarantees,
although many implementations use the same accounting for them.

The batch size is random, but compiled programs need a fixed shape. So a batch has more rows than
the expected number of examples, and `weights` are 0 for unused rows. Chernoff's bound on the number
n of sampled examples gives a number of rows that is exceeded with probability at most TAIL:

    P[n >= m] <= exp(-N·KL(m/N ‖ q)),     KL(p ‖ q) = p·ln(p/q) + (1-p)·ln((1-p)/(1-q))

If more examples are sampled, some of them are left out at random. The accounting reserves a small
part of δ for this case.

The guarantees assume that nobody knows which examples were sampled (see `secret_sampling`).
"""

import math
from bisect import bisect_left
from collections.abc import Generator, Sequence

import numpy as np

from research.data.privacy_units import mixed
from research.data.sampling.batches import PREFETCHED_STEPS, read_ahead
from research.data.sampling.random_streams import Keys, RandomStreams, poisson_sample, seed_of_key
from research.data.source import Example, Source, at_step, map_arrays, read_rows, reading, weighted
from research.data.user_examples import count
from research.errors import UserError

TAIL = 1e-20
"""Maximum probability per step that more examples are sampled than fit into the batch."""

GROUPS = 18
"""Number of the random stream that divides examples into groups. Cohorts use other numbers."""


def padded_batch_size(count: int, probability: float, tail: float = TAIL) -> int:
    """Returns a number of rows that fits the sampled examples, except with probability `tail`.

    Each of `count` examples is sampled with `probability`.
    """

    def is_enough(rows: int) -> bool:  # P[n >= rows + 1] <= tail, by the bound above
        return count * _divergence((rows + 1) / count, probability) >= -math.log(tail)

    return max(bisect_left(range(count), True, math.floor(count * probability), key=is_enough), 1)


class PoissonBatches:
    """Poisson-sampled training batches. The interface is that of `Batches`, plus `weights`."""

    def __init__(
        self, source: Source, probability: float, rows: int, microbatches: int, keys: Keys
    ):
        """Samples each example of `source` with `probability`, into batches with `rows` rows.

        The examples fill one microbatch after another, so the unused rows are in the last ones.
        """
        self.source = source
        self.probability = probability
        self.count = rows
        self.microbatches = microbatches
        self.keys = keys

    @property
    def examples(self) -> int:
        """Expected number of examples per step."""
        return round(self.probability * len(self.source))

    def indexes(self, step: int) -> np.ndarray:
        """Returns the examples of `step` (from 0), int64 [examples]."""
        return poisson_sample(len(self.source), self.probability, self.keys(step), self.count)

    def rows(self, step: int, rows: Sequence[int] | np.ndarray) -> Example:
        """Returns the given `rows` of the batch of `step`. Every leaf is [len(rows), ...].

        `weights` are 1 for examples and 0 for unused rows, which have the content of example 0.
        """
        sampled = self.indexes(step)
        position = self._positions(np.asarray(rows, np.int64))
        weights = (position < len(sampled)).astype(np.float32)
        padded = np.append(sampled, 0)
        source = at_step(self.source, step)
        with reading(seed=seed_of_key(self.keys(step)), epoch=step):
            examples = read_rows(source, padded[np.minimum(position, len(sampled))])
        # The source can have its own weights, such as 0 for canaries that are not included.
        return weighted(examples, weights)

    def of_given(self, examples: Example) -> Example:
        """Returns all rows of a batch with these `examples`. Raises UserError for too many."""
        size = count(examples)
        if size > self.count:
            raise UserError(
                f"this batch has {size} examples, but the private step has room for {self.count}: "
                "give `from_loss` more examples, or a larger batch="
            )
        if not size:  # as in a drawn sample, the first example is the padding
            examples = read_rows(self.source, np.zeros(1, np.int64))
        position = self._positions(np.arange(self.count))
        rows = map_arrays(lambda array: array[position % count(examples)], examples)
        return weighted(rows, (position < size).astype(np.float32))

    def _positions(self, rows: np.ndarray) -> np.ndarray:
        # Row i is in microbatch i mod m (see `into_microbatches`).
        row_in_microbatch, microbatch = np.divmod(rows, self.microbatches)
        return microbatch * (self.count // self.microbatches) + row_in_microbatch

    def iterate(self, start: int, rows: Sequence[int] | np.ndarray) -> Generator[Example]:
        """Yields the given `rows` of steps `start`, `start + 1`, ... A thread prefetches them."""
        rows = np.asarray(rows, np.int64)
        return read_ahead(lambda step: self.rows(step, rows), start, PREFETCHED_STEPS)


class CyclicBatches(PoissonBatches):
    """Batches that repeat in a cycle: step t (from 0) trains on group t mod `groups`.

    Each example belongs to a random group, independently of the other examples. The groups are
    public, and the same in all runs. So an example cannot take part too early after a resume. Only
    the order of the examples in a batch depends on `keys`.
    """

    def __init__(
        self,
        source: Source,
        groups: int,
        rows: int,
        microbatches: int,
        keys: Keys,
        hashes: np.ndarray | None = None,
    ):
        """An example's group follows from its own one of the `hashes`, or else from its position.

        Raises UserError if the hashes give a group more than `rows` examples.
        """
        super().__init__(source, 1 / groups, rows, microbatches, keys)
        self.groups = groups
        self._group = RandomStreams(0).at(GROUPS, 0).integers(groups, size=len(source))
        if hashes is not None:
            random = mixed(hashes, np.full(len(hashes), GROUPS, np.uint64))
            self._group = (random % np.uint64(groups)).astype(np.int64)
            if np.bincount(self._group).max() > rows:
                raise UserError(
                    f"one of the {groups:,} groups of examples does not fit into a batch: use "
                    "another --data.batch, or --algorithm dp-sgd"
                )

    def indexes(self, step: int) -> np.ndarray:
        """Returns the examples of `step` (from 0), int64 [examples], in random order.

        Examples that do not fit into the batch are left out.
        """
        examples = np.flatnonzero(self._group == step % self.groups)[: self.count]
        return examples[poisson_sample(len(examples), 1.0, self.keys(step), self.count)]


def _divergence(p: float, q: float) -> float:
    """Returns KL(p ‖ q) of two Bernoulli distributions. It is infinite for p > 1."""
    if p > 1 or q == 0:
        return math.inf
    if q == 1:
        return 0.0
    rest = 0.0 if p == 1 else (1 - p) * math.log((1 - p) / (1 - q))
    return p * math.log(p / q) + rest
