"""Counts the validation and test examples that also occur in training, by their content.

Examples are compared by hashes of their inputs and targets. A continuous text has no fixed
examples, so its held-out passages are searched at every token of the training text (Rabin-Karp).
Splits are read in a fixed shuffled order, up to a limit. For texts and arrays, that is a number of
tokens or examples, so all machines count alike. Other sources can be slow, and get a limited time.

The limits are about 17 million training tokens, or up to 260,000 examples in memory. A passage has
`--data.context` tokens, and at least 50, so a copied document that is shorter is not found. Packed
conversations are compared one by one.
"""

import time
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from typing import Any

import numpy as np

from research.data.dataset import SPLITS, Dataset, LabeledArrays
from research.data.sampling.batches import shuffled
from research.data.source import Example, Joined, as_bytes, map_arrays, read_rows, size_of
from research.data.streams import MAX_EXAMPLES, Stream
from research.data.texts.chat import IGNORED, PackedConversations
from research.data.texts.client_texts import ClientWindows
from research.data.texts.passages import SHORTEST_PASSAGE, candidates, part_size, passage_hashes
from research.data.texts.text import TokenWindows
from research.data.user_examples import SAMPLED, ArrayExamples, leaves, seeding
from research.errors import UserError

SECONDS = 0.25
"""Processor time for the training split. A held-out split gets a third of each limit."""
TOKENS, EXAMPLES, VALUES = 2**24, 2**18, 2**26
"""Limits in place of that time: for a text, and for the examples in memory and their numbers."""

Hashes = Generator[np.ndarray, None, None]  # each is uint64 [examples]


def held_out_in_training(data: Dataset) -> list[str]:
    """Returns a sentence for each held-out split that shares examples with the training split."""
    if not data.has_held_out or (data.validation is data.train and data.notes):  # that is known
        return []
    sources = [getattr(data, split) for split in SPLITS[: 2 if data.test_is_validation else 3]]
    if all(texts := [_texts(source) for source in sources]):
        width = max(data.specification.shape[0], SHORTEST_PASSAGE)
        noun = f"passages of {width:,} tokens"
        hashes = [_of_passages(own, width, width if n else 1) for n, own in enumerate(texts)]
        limits = [TOKENS, TOKENS // width, TOKENS // width]
    else:
        raw: list[Any] = [*map(as_bytes, sources)]
        sources = [each.source for each in raw] if all(raw) else sources
        noun, hashes, limits = "examples", [*map(_of_examples, sources)], [*map(_limit, sources)]
    unfinished, none = list[Hashes](), np.zeros(0, np.uint64)
    parts, *others = (
        _within(1 / 3 if n else 1, limits[n], h, unfinished) for n, h in enumerate(hashes)
    )
    held_out = [np.concatenate([none, *own]) for own in others]
    trained = candidates(parts, np.concatenate(held_out))
    return [
        f"{count:,} of {len(own):,} {split} {noun} also occur in training"
        + " (in a sample, so there may be more)" * bool(unfinished)
        + f": to score {data.name} on new {noun.split()[0]} alone, remove these copies"
        for split, own in zip(SPLITS[1:], held_out, strict=False)
        if (count := np.isin(own, trained).sum())
    ]


def _limit(source: Any) -> int:
    """Returns the number of examples to compare, or 0 if their cost is unknown."""
    if not isinstance(source, LabeledArrays | ArrayExamples | PackedConversations):
        return 0
    values = sum(array.size for _, array in leaves(source[0]))
    return min(EXAMPLES, VALUES // max(values, 1) + 1)


def _within(
    share: float, limit: int, hashes: Hashes, unfinished: list[Hashes]
) -> Iterator[np.ndarray]:
    """Yields a `share` of `limit` hashes. Without a limit, it takes that share of `SECONDS`, or
    four times as long if reading waits."""
    seconds, left = (np.inf, share * limit) if limit else (share * SECONDS, np.inf)
    computing, waiting = time.process_time() + seconds, time.monotonic() + 4 * seconds
    with closing(hashes), suppress(UserError):  # the run reports a bad example when it needs it
        for part in hashes:
            yield part
            left -= len(part)
            if left < 0 or time.process_time() > computing or time.monotonic() > waiting:
                break
        else:
            return
    unfinished.append(hashes)


def _texts(source: Any) -> list[Any]:
    """Returns the tokens of each continuous text in a source."""
    if isinstance(source, Joined):
        return [text for part in source.sources for text in _texts(part)]
    return [source.tokens] if isinstance(source, TokenWindows | ClientWindows) else []


def _of_passages(texts: list[Any], width: int, stride: int) -> Hashes:
    """Yields the hash of the passage at every `stride`-th token, in shuffled parts."""
    size = part_size(width)
    firsts = np.cumsum([0, *(max((len(text) - width) // size + 1, 0) for text in texts)])
    count = int(firsts[-1])
    for part in shuffled(np.arange(min(count, 2**14)), max(count, 1), 0, 0):
        number = np.searchsorted(firsts, part, side="right") - 1
        text, start = texts[number], (part - firsts[number]) * size
        tokens = text[np.arange(start, min(start + size + width - 1, len(text)))]
        yield passage_hashes(tokens, width, stride)


def _of_examples(source: Any) -> Hashes:
    with seeding(source):  # restores the generators with which a user's code augments
        if isinstance(source, Stream) and source.fingerprint.random:  # reading may use it up
            yield np.delete(_of_rows(source.head), [n for n in source.held_out if n < SAMPLED])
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
    if is_packed:  # a part without answers is padding
        starts = np.flatnonzero(np.diff(rows["documents"], prepend=-1))[1:]
        parts = np.split(np.stack([rows["inputs"].ravel(), rows["targets"].ravel()], 1), starts)
        contents = [part.tobytes() for part in parts if (part[:, 1] != IGNORED).any()]
    else:
        arrays = [np.ascontiguousarray(a) for name, a in sorted(leaves(rows)) if name != "weights"]
        joined = np.hstack([array.reshape(len(array), -1).view(np.uint8) for array in arrays])
        contents = joined.view(f"V{joined.shape[1]}").ravel().tolist()
    return np.fromiter(map(hash, contents), np.int64).view(np.uint64)
