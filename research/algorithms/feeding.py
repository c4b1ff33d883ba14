"""Reads the examples of steps and evaluations, and puts them on the devices."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import lru_cache, partial
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from research.algorithms.setup import Setup
from research.data import LabeledArrays, Source, evaluated_examples, evaluation_batches
from research.data.loading import check_labels
from research.data.source import Workers, as_bytes, read_rows, reading
from research.data.texts.client_texts import ScoredOnce
from research.losses import CrossEntropy
from research.methods.state import Batch
from research.parallel.spmd.layout import BatchLayout
from research.recipe import RunStep

MIN_SCALED_ON_CPU = 2**18
"""Number of pixel values in a batch below which NumPy is faster than one more program on a CPU."""


def placing(setup: Setup, source: Any, layout: BatchLayout) -> tuple[Any, Callable[[Batch], Batch]]:
    """Returns the source to read, and the function that puts its rows on the devices.

    Images travel as bytes, a quarter of their floats, and are standardized there.
    """
    if (raw := as_bytes(source)) is None:
        return source, layout.place
    is_small = raw.mean.size * setup.batch_size < MIN_SCALED_ON_CPU
    is_cpu = setup.mesh.devices.flat[0].platform == "cpu"
    if is_small and is_cpu and isinstance(source, LabeledArrays):
        return source, layout.place
    scale = _standardization(layout.sharding)
    replicated = NamedSharding(setup.mesh, PartitionSpec())
    mean = jax.make_array_from_callback(raw.mean.shape, replicated, raw.mean.__getitem__)
    factor = jax.make_array_from_callback(raw.factor.shape, replicated, raw.factor.__getitem__)

    def place(rows: Batch) -> Batch:
        batch = layout.place(rows)
        return batch | {"inputs": scale(batch["inputs"], mean, factor)}

    return raw.source, place


@lru_cache(maxsize=8)
def _standardization(sharding: NamedSharding) -> Callable[..., jax.Array]:
    """Returns a function with the bits of `LabeledArrays.rows`: a difference, then a product."""
    return jax.jit(
        lambda pixels, mean, factor: (pixels.astype(np.float32) - mean) * factor,
        out_shardings=sharding,
    )


def checked(setup: Setup, rows: Batch) -> Batch:
    """Returns `rows`. Raises UserError for a label that is no class."""
    specification = setup.data.specification
    if isinstance(setup.loss, CrossEntropy) and specification.predicts_classes:
        check_labels(rows["targets"], specification.classes, setup.loss.ignore, "an example")
    return rows


def evaluation_feed(
    setup: Setup,
    single: RunStep,
    source: Source,
    layout: BatchLayout,
    limit: int,
    workers: Workers,
) -> Iterator[Batch]:
    """Yields up to `limit` batches of `source` (0: all), on the devices."""
    chosen = evaluated_examples(len(source), layout.count, limit)
    whole, rest = divmod(len(chosen), layout.count)
    unscaled, place = placing(setup, source, layout)
    parts = evaluation_batches(unscaled, layout.count, layout.local_rows, limit)
    batches = map(partial(checked, setup), _with_workers(parts, workers))
    has_weights = isinstance(source, ScoredOnce) or "weights" in single.built.specification.batch(1)
    if single.built.has_own_objective and not has_weights:
        batches = map(_without_weights, batches)
    if not (rest and (single.built.has_own_objective or setup.loss.may_compare_examples)):
        yield from map(place, batches)
        return
    yield from map(place, itertools.islice(batches, whole))
    # Padding would change this loss, so all devices get the last examples as they are.
    last = BatchLayout.of(NamedSharding(setup.mesh, PartitionSpec()), rest)
    yield last.place(read_rows(source, chosen[-rest:]))


def _with_workers(batches: Iterator[Batch], workers: Workers) -> Iterator[Batch]:
    with closing(workers):
        while True:
            with reading(workers=workers):
                batch = next(batches, None)
            if batch is None:
                return
            yield batch


def _without_weights(rows: Batch) -> Batch:
    return {name: leaf for name, leaf in rows.items() if name != "weights"}
