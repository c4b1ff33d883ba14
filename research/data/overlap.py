"""Finds out whether so many held-out examples occur in training that their scores are too good.

Examples are compared by their inputs and targets. A continuous text has no fixed examples, so its
held-out passages are searched at every token of the training text (Rabin-Karp).

Splits are read in a fixed shuffled order, up to a limit. For texts and arrays, that is a number of
tokens or examples, so all machines count alike. Other sources can be slow, and get a limited time.

The limits are about 17 million training tokens, or up to 260,000 examples in memory. A passage has
`--data.context` tokens, and at least 50, so a copied document that is shorter is not found. Packed
conversations are compared one by one.
"""

import time
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple

import numpy as np

from research.data.copies import TOLERATED, originals_of
from research.data.dataset import SPLITS, Dataset, LabeledArrays
from research.data.sampling.batches import shuffled
from research.data.source import Example, Joined, as_bytes, map_arrays, read_rows, size_of
from research.data.streams import MAX_EXAMPLES, Stream
from research.data.texts.chat import PackedConversations
from research.data.texts.client_texts import ClientWindows
from research.data.texts.passages import SHORTEST_PASSAGE, candidates, part_size, passage_hashes
from research.data.texts.text import IGNORED, TokenWindows
from research.data.user_examples import SAMPLED, ArrayExamples, leaves, seeding
from research.errors import UserError

SECONDS = 0.25
"""Processor time for the training split. A held-out split gets a third of each limit."""
TOKENS, EXAMPLES, VALUES = 2**24, 2**18, 2**25
"""Limits in place of that time: for a text, and for the examples in memory and their numbers."""

Parts = Generator[np.ndarray]  # each is [passages or examples, ...]


class Copies(NamedTuple):
    """The held-out examples of one split that occur in training."""

    found: int
    compared: int
    noun: str
    unseen: float = 0.0
    """Estimated number of further ones, whose originals were not among the compared examples."""


def held_out_in_training(data: Dataset) -> list[str]:
    """Returns a sentence for each held-out split of which too much occurs in training."""
    if not data.has_held_out:
        return []
    sources = [getattr(data, split) for split in SPLITS[: 2 if data.test_is_validation else 3]]
    if all(texts := [_texts(source) for source in sources]):
        found = _copied_passages(texts, max(data.specification.shape[0], SHORTEST_PASSAGE))
    else:
        raw: list[Any] = [*map(as_bytes, sources)]
        found = _copied_examples([each.source for each in raw] if all(raw) else sources)
    # A site has only a part of the held-out examples, in which a single copy can exceed the share.
    always_tolerated = 1 if data.num_clients else 0
    return [
        f"{copies.found:,} of {copies.compared:,} {split} {copies.noun} also occur in training"
        for split, copies in zip(SPLITS[1:], found, strict=False)
        if copies.found + copies.unseen > max(TOLERATED * copies.compared, always_tolerated)
    ]


def _copied_passages(texts: list[list[Any]], width: int) -> list[Copies]:
    train, *others = texts
    if _is_periodic(max(train, key=len), width):
        return []
    none = np.zeros(0, np.uint64)
    held_out = [
        np.concatenate([none, *_within(1 / 3, TOKENS // width, _of_passages(own, width, width))])
        for own in others
    ]
    parts = _within(1, TOKENS, _of_passages(train, width, stride=1))
    trained = candidates(parts, np.concatenate(held_out))
    noun = f"passages of {width:,} tokens"
    return [Copies(int(np.isin(own, trained).sum()), len(own), noun) for own in held_out]


def _is_periodic(text: Any, width: int) -> bool:
    """Returns whether a text repeats a short pattern, as new text of its kind would."""
    hashes = passage_hashes(text[np.arange(min(len(text), 20_000))], width, stride=1)
    return 10 * len(np.unique(hashes)) <= len(hashes)


def _copied_examples(sources: list[Any]) -> list[Copies]:
    train, *others = (
        [*_within(1 / 3 if number else 1, _limit(source), _of_examples(source))]
        for number, source in enumerate(sources)
    )
    trained, found = _hashes(train), []
    for number, parts in enumerate(others):
        hashes = _hashes(parts)
        is_copy = np.isin(hashes, trained)
        if is_copy.any() and parts[0].ndim == 2:  # whole examples, which can be equal by chance
            # Our own split has estimated that chance from all examples, and both have to agree.
            rest = [part for other in others[:number] + others[number + 1 :] for part in other]
            rest = [part for part in rest if part.shape[1:] == parts[0].shape[1:]]
            originals = originals_of([_without_one_hot(np.concatenate(train + parts + rest))])
            is_copy &= originals[len(trained) :][: len(hashes)] < len(trained)
        # A sample of the training examples has only a part of the originals.
        distinct = len(np.unique(hashes[is_copy]))
        size = size_of(sources[0]) or 0
        unseen = distinct * max(size / len(trained) - 1, 0) if distinct > 2 else 0.0
        found.append(Copies(int(is_copy.sum()), len(hashes), "examples", unseen))
    return found


def _without_one_hot(rows: np.ndarray) -> np.ndarray:
    """Returns `rows` with one column of numbers for each category that has one-hot columns.

    As independent columns, these would make a row seem much rarer than it is.
    """
    is_binary = ((rows == 0) | (rows == 1)).all(axis=0)
    numbers = rows.copy()
    is_kept = np.ones(rows.shape[1], bool)
    first = 0  # column of the present category
    for place in np.flatnonzero(is_binary).tolist():
        is_set = rows[:, place] == 1
        if place and is_binary[place - 1] and not numbers[is_set, first].any():
            numbers[is_set, first] = 1 + place - first
            is_kept[place] = False
        else:
            first = place
    return numbers[:, is_kept]


def _hashes(parts: list[np.ndarray]) -> np.ndarray:
    return np.array([hash(row.tobytes()) for part in parts for row in part], np.int64)


def _limit(source: Any) -> int:
    """Returns the number of examples to compare, or 0 if their cost is unknown."""
    if not isinstance(source, LabeledArrays | ArrayExamples | PackedConversations):
        return 0
    values = sum(array.size for _, array in leaves(source[0]))
    return min(EXAMPLES, VALUES // max(values, 1) + 1)


def _within(share: float, limit: int, parts: Parts) -> Iterator[np.ndarray]:
    """Yields a `share` of `limit` rows. Without a limit, it takes that share of `SECONDS`, or
    four times as long if reading waits."""
    seconds, left = (np.inf, share * limit) if limit else (share * SECONDS, np.inf)
    computing, waiting = time.process_time() + seconds, time.monotonic() + 4 * seconds
    with closing(parts), suppress(UserError):  # the run reports a bad example when it needs it
        for part in parts:
            yield part
            left -= len(part)
            if left < 0 or time.process_time() > computing or time.monotonic() > waiting:
                break


def _texts(source: Any) -> list[Any]:
    """Returns the tokens of each continuous text in a source."""
    if isinstance(source, Joined):
        return [text for part in source.sources for text in _texts(part)]
    return [source.tokens] if isinstance(source, TokenWindows | ClientWindows) else []


def _of_passages(texts: list[Any], width: int, stride: int) -> Parts:
    """Yields the hash of the passage at every `stride`-th token, in shuffled parts."""
    size = part_size(width)
    firsts = np.cumsum([0, *(max((len(text) - width) // size + 1, 0) for text in texts)])
    count = int(firsts[-1])
    for part in shuffled(np.arange(min(count, 2**14)), max(count, 1), 0, 0):
        number = np.searchsorted(firsts, part, side="right") - 1
        text, start = texts[number], (part - firsts[number]) * size
        tokens = text[np.arange(start, min(start + size + width - 1, len(text)))]
        yield passage_hashes(tokens, width, stride)


def _of_examples(source: Any) -> Parts:
    with seeding(source):  # restores the generators with which a user's code augments
        if isinstance(source, Stream) and source.fingerprint.random:  # reading may use it up
            yield np.delete(_of_rows(source.head), [n for n in source.held_out if n < SAMPLED], 0)
        elif isinstance(source, Stream):
            with closing(source.first(source.readable(MAX_EXAMPLES))) as examples:
                for index, example in enumerate(examples):
                    row = map_arrays(lambda array: array[None], source.prepared(example, index))
                    yield _of_rows(row)[: int(not source.is_held_out(example, index))]
        end, size = 0, size_of(source) or 0
        while (start := end) < size:
            end = min(start + 4 + min(start // 4, 4096), size)  # a slow source ends in time
            rows = read_rows(source, shuffled(np.arange(start, end), size, 0, 0))
            yield _of_rows(rows, isinstance(source, PackedConversations) and source.is_packed)


def _of_rows(rows: Example, is_packed: bool = False) -> np.ndarray:
    """Returns the values of each example as a row, or a hash of each packed conversation."""
    if is_packed:  # a part without answers is padding
        starts = np.flatnonzero(np.diff(rows["documents"], prepend=-1))[1:]
        parts = np.split(np.stack([rows["inputs"].ravel(), rows["targets"].ravel()], 1), starts)
        return _hashes([part[None] for part in parts if (part[:, 1] != IGNORED).any()])
    arrays = [array for name, array in sorted(leaves(rows)) if name != "weights"]
    # Tokens below 2^24 and all pixels are exact in float32.
    return np.hstack([array.reshape(len(array), -1) for array in arrays], dtype=np.float32)
