"""Chooses validation and test examples among the first ones of a stream."""

import re
import sys
from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from typing import Any

import numpy as np

from research.base.positions import below
from research.data import streams
from research.data.copies import originals_of
from research.data.source import Example
from research.data.stream_kinds import has_class, is_loader, is_of_grain
from research.data.streams import Stream, bytes_of
from research.data.user_examples import count, leaves, seeding
from research.errors import UserError

HEAD = 2000
"""Number of examples at the start of a stream, of which a share can be held out."""


def hold_out(stream: Stream, validation: float, test: float) -> list[Example | None]:
    """Returns shares of the distinct examples among the first HEAD. Training skips them."""
    if not (validation >= 0 and test >= 0 and validation + test < 1):
        raise UserError(
            f"--data.validation {validation:g} and --data.test {test:g} must be 0 or more, and "
            "together below 1"
        )
    if stream.fingerprint.random and not is_loader(stream.opened(0, 1)):
        raise UserError(
            f"{stream.where} gives other examples each time, so no share of them can be held "
            "out: give separate validation examples, or seed its generator"
        )
    with closing(stream.first(stream.readable(HEAD))) as examples:
        contents = [stream.content_of(example, index) for index, example in enumerate(examples)]
    by_place = _drawn(range(len(contents)), validation, test)
    splits, stream.leak = _drawn(contents, validation, test), _hidden_repeats(stream)
    if sum(map(len, splits)) == len({*contents}):
        splits = by_place
        stream.leak = (
            f"{stream.where} begins with too few distinct examples ({len({*contents})} in "
            f"{len(contents):,}) to hold a share out: give separate validation examples"
        )
    elif stream.fingerprint.random:  # a DataLoader, on whose contents hosts would not agree
        splits = by_place
    else:
        stream.contents = frozenset(contents[index] for index in chain(*splits))
        if 2 * len({*contents}) < len(contents) and not _has_copies(stream, len(contents)):
            stream.leak = (
                f"most examples of {stream.where} equal others by chance, and training would skip "
                "all that equal a held-out one: give separate validation examples"
            )
    stream.held_out = frozenset(chain(*splits))
    fitting = -(-streams.MAX_BYTES * count(stream.head) // bytes_of(stream.head))
    stream.nominal_sizes = [min(len(split), fitting) for split in by_place]
    arrays = [stream.collected(len(contents), split) if split else None for split in splits]
    if len(contents) == HEAD and any(part and _is_sorted_by_class(part) for part in arrays):
        stream.leak = (
            f"{stream.where} seems to be sorted by its classes, so its first {HEAD:,} examples "
            "cannot stand for all: shuffle it, or give separate validation examples"
        )
    return arrays


def _has_copies(stream: Stream, limit: int) -> bool:
    """Returns whether some of the first examples are equal by more than chance."""
    originals = originals_of([array for _, array in leaves(stream.collected(limit))])
    return bool((originals != np.arange(len(originals))).any())


def _is_sorted_by_class(examples: Example) -> bool:
    """Returns whether the examples of each class follow each other, too often for chance."""
    targets = examples.get("targets")
    if not (isinstance(targets, np.ndarray) and targets.ndim == 1 and targets.dtype.kind in "iu"):
        return False
    classes = len(np.unique(targets))
    return len(targets) >= 20 * classes and np.count_nonzero(np.diff(targets)) == classes - 1


def _hidden_repeats(stream: Stream) -> str:
    """Returns a sentence if the stream is known to hide its copies of an example."""
    value, cause = stream.opened(0, 1), ""
    for step in below(value, "parents") if is_of_grain(value) else ():
        names = " ".join(type(each).__name__ for each in below(step, "parents"))
        if re.match(r"(RandomMap|\w*Pack|ConcatThenSplit).*Repeat|Repeat.*RandomMap", names):
            cause = "combines `repeat` with `random_map` or packing"
    if is_loader(value) and getattr(value.sampler, "replacement", False):
        # Its own workers read one example many times: a file opened here would be shared.
        options = {n: getattr(value, n) for n in ("num_workers", "collate_fn", "worker_init_fn")}
        kind, size = sys.modules["torch.utils.data"].DataLoader, value.batch_size and 1
        same = Stream(kind(value.dataset, size, sampler=[0] * 16, **options), stream.where)
        with seeding(value):
            if len({stream.content_of(example, 0) for example in same.first(16)}) > 1:
                cause = "samples augmented examples with replacement"
    is_iterable = has_class(getattr(value, "dataset", None), "torch.utils.data", "IterableDataset")
    if is_iterable and "targets" in stream.fingerprint.random:  # so its order is not fixed
        cause = "gives other examples each time"
    return cause and (
        f"{stream.where} {cause}, so training cannot recognize held-out examples: give separate "
        "validation examples, or repeat with --data.epochs and augment with `transform`"
    )


def _drawn(contents: Sequence[Any], *shares: float) -> list[list[int]]:
    """Returns the indexes of each share of the distinct `contents`.

    A split takes them from its share of the places. Stored runs may have held out these places, so
    they get no validation example that was a training example. First occurrences are preferred,
    which gives frequent and rare examples the same chance.
    """
    first = {content: index for index, content in reversed([*enumerate(contents)])}
    order = np.random.RandomState(0).permutation(len(contents)).tolist()
    splits, start, left = [], 0, {*first}
    for share in shares:
        places, size = (max(round(share * len(x)), share > 0) for x in (contents, first))
        own = sorted(order[start : start + places], key=lambda i: first[contents[i]] != i)
        chosen = [*dict.fromkeys(contents[i] for i in own + order if contents[i] in left)][:size]
        splits.append([first[content] for content in chosen])
        start, left = start + places, left - {*chosen}
    return splits
