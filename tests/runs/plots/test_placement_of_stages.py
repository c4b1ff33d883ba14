"""The picture of a Stepper's parameters shows each block on the devices that store it."""

import jax
import numpy as np
import pytest

import research
from tests.runs.test_inspect import Network

MESH = research.MeshConfig(stage=2, data=2, fsdp=2)


def drawn_devices(array: jax.Array) -> list[int]:
    [axes] = research.plots.placement({"array": array}).axes
    return sorted(int(text.get_text()) for text in axes.texts if text.get_text().isdecimal())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("schedule", "blocks"),
    [
        ("1f1b", 4),
        ("interleaved", 4),
        ("zb-v", 7),
        ("1f1b", 3),
    ],
)
def test_a_block_is_drawn_on_the_devices_that_have_its_numbers(schedule, blocks):
    experiment = research.Experiment(Network((0,) * blocks), research.TableConfig(batch=16))
    pipeline = research.PipelineConfig(schedule)
    stepper = research.Stepper(experiment, mesh=MESH, pipeline=pipeline, microbatches=2)
    parameters, order = stepper.parameters(), [*MESH.build().devices.flat]
    shards = [s for w in jax.tree.leaves(stepper.state.parameters) for s in w.addressable_shards]
    kernels = [array for name, array in parameters.items() if name.endswith("up/kernel")]
    assert len(kernels) == blocks
    for kernel in kernels:
        # A few random numbers may also occur elsewhere, but a shard has hundreds of them.
        holders = {order.index(s.device) for s in shards if np.isin(s.data, kernel).sum() > 100}
        assert drawn_devices(kernel) == sorted(holders) and len(holders) == 4
    assert np.isfinite(sum(kernel.sum() for kernel in kernels))  # they can still be combined
