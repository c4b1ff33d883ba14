"""Decides by the training examples whether a run skips padding.

The decision follows from the data and the settings alone, so each resume repeats it. A probe costs
a trace of the model. Dense data, such as packed texts and images, are told apart without one.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from research.base import Tree
from research.data import Source
from research.data.source import map_arrays, read_rows
from research.data.streams import Stream
from research.errors import UserError
from research.hosts.group.processes import on_process_0
from research.methods.state import Batch
from research.parallel.gradients.padding_probe import LEAST_SHARE, Probe, Saving, is_worth_probing
from research.parallel.jaxprs.surroundings import Padding
from research.parallel.padding.program import LENGTHS
from research.parallel.spmd.layout import BatchLayout
from research.recipe import RunStep

FIRST_LOOK = 16
"""Number of examples that show whether the data are dense."""
MOST_PROBED = 256
"""Number of examples that a probe reads. A larger batch repeats them."""


def saving_of_run(single: RunStep, train: Source, rows: int) -> Saving:
    """Returns what batches of so many `rows` can save. All processes must call it."""
    mesh = single.mesh
    shapes = single.built.specification.batch(rows)
    sizes = [size for leaf in jax.tree.leaves(shapes) for size in leaf.shape[1:] if size in LENGTHS]
    work = single.built.structure.num_parameters * rows * max(sizes, default=0)
    can_run = mesh.devices.flat[0] in jax.devices() and not single.facts.has_own_mesh
    if not (can_run and is_worth_probing(work, shapes, mesh)):
        return Saving(Padding.COMPUTED)
    if not on_process_0(lambda: _looks_padded(_sample(train, FIRST_LOOK))):
        return Saving(Padding.COMPUTED)

    def gradients(batch: Batch) -> Tree:
        # A buffer may hold a mask. No weight does, and pretrained ones are slow to read.
        parameters, buffers = single.start()
        with single.built.frozen.replaced(
            jax.tree.map(jnp.ones_like, single.built.frozen.abstract)
        ):
            return single.gradients(parameters, buffers, batch, jax.random.key(0))

    examples = _sample(train, min(rows, MOST_PROBED))
    layout = BatchLayout.of(NamedSharding(mesh, PartitionSpec()), rows)
    batch = layout.place(map_arrays(lambda x: x[np.arange(rows) % len(x)], examples))
    try:
        with jax.set_mesh(mesh), single.compilation.tracing():
            probe = Probe(gradients, is_of_replica=True)
            # Examples that the probe has repeated would seem to share all their tokens.
            probe.may_share = len(jax.tree.leaves(examples)[0]) >= rows
            return probe.saving(batch)
    except UserError:  # the step raises it again
        return Saving(Padding.COMPUTED)


def _sample(train: Source, count: int) -> Batch:
    """Returns examples from all over the data, which may be sorted, or the first of a stream."""
    if isinstance(train, Stream):
        return train.sample()
    return read_rows(train, (2 * np.arange(count) + 1) * len(train) // (2 * count))


def _looks_padded(examples: Batch) -> bool:
    """Returns whether an input repeats its first or its last entry, as in [5, 9, 2, 0, 0, 0]."""
    for array in jax.tree.leaves(examples["inputs"]):
        for axis in (axis for axis in range(1, array.ndim) if array.shape[axis] in LENGTHS):
            tokens = array.reshape(math.prod(array.shape[:axis]), array.shape[axis], -1)
            changes = (tokens[:, 1:] != tokens[:, :-1]).any(2)
            repeated = changes.argmax(1) + changes[:, ::-1].argmax(1)  # 0 in a constant row
            if repeated.mean() >= LEAST_SHARE * array.shape[axis]:
                return True
    return False
