"""Figures of arrays on a mesh, and their files."""

import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from research.errors import UserError
from research.plots import placement
from research.runs.plots.picture import Picture
from research.runs.plots.placement import copies


def test_the_parts_of_each_copy_of_an_array():
    # Row-major order of devices: device = 4 data + 2 fsdp + tensor.
    mesh = jax.make_mesh((2, 2, 2), ("data", "fsdp", "tensor"), axis_types=(AxisType.Auto,) * 3)

    def drawn(shape, *spec):
        return [
            dict(np.ndenumerate(copy))
            for copy in copies(mesh.shape, ["×".join(np.ravel(axes)) for axes in spec])
        ]

    assert drawn((6, 4), "tensor", "fsdp") == [
        {(0, 0): 0, (1, 0): 1, (0, 1): 2, (1, 1): 3},
        {(0, 0): 4, (1, 0): 5, (0, 1): 6, (1, 1): 7},
    ]
    assert drawn((8, 3), ("data", "fsdp"), ()) == [
        {(0, 0): 0, (1, 0): 2, (2, 0): 4, (3, 0): 6},
        {(0, 0): 1, (1, 0): 3, (2, 0): 5, (3, 0): 7},
    ]
    assert drawn((3, 8), (), ("data", "fsdp")) == [
        {(0, 0): 0, (0, 1): 2, (0, 2): 4, (0, 3): 6},
        {(0, 0): 1, (0, 1): 3, (0, 2): 5, (0, 3): 7},
    ]
    assert drawn((5,)) == [{(0, 0): device} for device in range(8)]
    assert drawn((2, 2, 2), "data", "fsdp", "tensor") == [
        {(0, 0): 0, (0, 1): 1, (1, 0): 2, (1, 1): 3, (2, 0): 4, (2, 1): 5, (3, 0): 6, (3, 1): 7}
    ]


def test_placement_shows_every_part(tmp_path):
    mesh = jax.make_mesh((8,), ("data",), axis_types=(AxisType.Auto,))
    whole = jax.ShapeDtypeStruct((4, 4), "float32", sharding=NamedSharding(mesh, PartitionSpec()))
    figure = placement({"kernel": whole}, tmp_path / "placement.png")
    assert len(figure.axes[0].patches) == 8
    assert (tmp_path / "placement.png").stat().st_size > 0
    with pytest.raises(UserError, match="kernel is not on a mesh"):
        placement({"kernel": jax.numpy.zeros(4)})


def test_importing_research_plots_imports_neither_matplotlib_nor_jax():
    code = "import sys, research.plots; sys.exit(bool({'matplotlib', 'jax'} & {*sys.modules}))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_figure_is_saved_at_a_path_that_is_a_text(tmp_path: Path) -> None:
    Picture(2, 1).save(f"{tmp_path}/new/figure.png")
    assert (tmp_path / "new" / "figure.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow_cases("save")
@pytest.mark.parametrize("method", ["save", "savefig"])
def test_a_pdf_has_no_type_3_fonts(tmp_path, method):
    (picture := Picture(2, 1)).suptitle("ε of $10^3$ steps")
    getattr(picture, method)(file := tmp_path / "figure.pdf")
    assert b"/FontFile2" in file.read_bytes() and b"/Type3" not in file.read_bytes()
