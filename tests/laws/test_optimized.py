"""The layout and resume laws on every axis, with XLA's usual optimizations, as users compile."""

import pytest

from research.algorithms import DiLoCo, Synchronous
from research.experiment import MeshConfig
from research.parallel.spmd.mesh import AXES
from tests.laws.algorithms import Row
from tests.laws.models import SMALL
from tests.laws.run import Run
from tests.laws.test_layout import assert_equal_on_one_device
from tests.laws.test_resume import assert_continues

TEXT = SMALL["text"]
ONE_MODEL = Row(Synchronous(), gradients="one")
CASES = {
    "replica-stage-data": (TEXT.with_model(dropout=0.0), Row(DiLoCo(period=2))),
    "fsdp-context-tensor": (TEXT.with_model(layers=1), ONE_MODEL),
    "expert": (TEXT.with_model(layers=1, experts=4, dropout=0.0), ONE_MODEL),
}


def test_the_cases_have_every_axis():
    assert {axis for name in CASES for axis in name.split("-")} == set(AXES)


@pytest.mark.ci_cases("replica-stage-data")
@pytest.mark.parametrize("axes", CASES)
def test_a_mesh_computes_what_one_device_does_and_resumes_exactly(axes, optimized, tmp_path):
    case, row = CASES[axes]
    mesh = MeshConfig(**{"data": 1} | dict.fromkeys(axes.split("-"), 2))
    first, second = (Run(case, mesh, row.algorithm, microbatches=mesh.stage) for _ in range(2))
    assert_equal_on_one_device(row, first)
    assert_continues(first, second, tmp_path)
