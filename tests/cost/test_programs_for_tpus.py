"""Lowers whole steps for TPUs, which needs no compiler for them, and reads the sizes of arrays."""

import math
import re
from dataclasses import replace
from pathlib import Path

import jax
import pytest
from jax._src import mesh as jax_mesh

from research.experiment import Experiment, MeshConfig
from research.runs.planning.inspect import data_for_shapes
from research.runs.preparation.setup import RunSetup
from tests.engines import programs_of

CONFIGS = Path(__file__).parents[2] / "configs"


def lowered(name, mesh, context, kind, monkeypatch):
    """Returns the text of a config's step, for 8 CPU devices that pass for TPUs of this `kind`."""
    config = Experiment.load(CONFIGS / f"{name}.py")
    data = replace(config.data, context=context, batch=8)
    model = replace(config.model, unroll=1)
    experiment = replace(config, model=model, data=data, mesh=mesh)
    devices = mesh.build(jax.devices()[:8])
    own = devices.abstract_mesh
    tpu = jax_mesh.AbstractDevice(kind, 1, "tpu")
    passing = jax_mesh.AbstractMesh(
        own.axis_sizes, own.axis_names, own.axis_types, abstract_device=tpu
    )
    monkeypatch.setitem(vars(devices), "abstract_mesh", passing)
    with jax.set_mesh(devices):
        training = RunSetup(experiment, devices, data_for_shapes(experiment)).training
        engine = training.engine
        traced = programs_of(engine).step._plain.trace(
            engine.abstract_state, training.abstract_batch()
        )
        return traced.lower(lowering_platforms=("tpu",)).as_text()


def elements(text):
    """Returns the elements of an array of each shape in a program, in all."""
    shapes = set(re.findall(r"tensor<([\dx]+)x[a-z]", text))
    return sum(math.prod(map(int, shape.split("x"))) for shape in shapes)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "mesh", "kind", "kernels"),
    [
        ("llama3_8b", MeshConfig(data=1, fsdp=4, tensor=2), "TPU v5 lite", ["splash"]),
        pytest.param(
            *("mixtral_8x7b", MeshConfig(data=1, context=2, expert=4), "TPU v5", ["splash", "gmm"]),
            marks=pytest.mark.exhaustive,
        ),
    ],
    ids=["llama", "mixtral"],
)
def test_the_arrays_of_a_step_grow_linearly_with_the_context(
    name, mesh, kind, kernels, monkeypatch
):
    short, long = (lowered(name, mesh, context, kind, monkeypatch) for context in (8192, 16384))
    assert "@tpu_custom_call" in long and all(kernel in long for kernel in kernels)
    assert 1.5 * elements(short) < elements(long) <= 2 * elements(short)
    assert "16384x16384x" not in long  # scores, or a mask for them
