"""Law 1, memory: parameters that `fsdp` splits are never whole on a device."""

import re

import jax
import pytest

from research.experiment import MeshConfig
from tests.laws.models import MODELS
from tests.laws.run import Run, on_one_device

LARGE = 2048  # elements; 8 times the largest that the layout leaves whole here
FSDP = MeshConfig(data=1, fsdp=8)


def test_fsdp_holds_an_eighth_of_every_large_array_from_the_start() -> None:
    """Initialization is created sharded: neither its result nor any value inside it is whole."""
    run = Run(MODELS["gpt2"], FSDP)
    with jax.set_mesh(run.mesh):
        compiled = run.training.programs.init.lower().compile()
        state = run.training.programs.init()
    large = [leaf for leaf in jax.tree.leaves(state) if leaf.size >= LARGE]
    assert len(large) > 12  # parameters, and two of the optimizer's arrays for each
    for leaf in large:
        assert leaf.addressable_shards[0].data.size == leaf.size // 8
    whole = sum(leaf.nbytes for leaf in jax.tree.leaves(state))
    small = sum(leaf.nbytes for leaf in jax.tree.leaves(state) if leaf.size < LARGE)
    output = compiled.memory_analysis().output_size_in_bytes
    assert output <= (whole - small) / 8 + small + 4096  # tuple tables

    shapes = {leaf.shape for leaf in large}
    inside = {
        tuple(map(int, s.split(","))) for s in re.findall(r"\bf32\[([\d,]+)\]", compiled.as_text())
    }
    assert not shapes & inside


@pytest.mark.exhaustive
def test_fsdp_still_holds_an_eighth_after_a_step() -> None:
    run = Run(MODELS["gpt2"], FSDP)
    run.trace(on_one_device(MODELS["gpt2"]).initial, 1)
    for leaf in jax.tree.leaves((run.state.parameters, run.state.optimizer)):
        if leaf.size >= LARGE:
            assert leaf.addressable_shards[0].data.size == leaf.size // 8
