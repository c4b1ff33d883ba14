"""A mesh over several machines or TPU slices. JAX tells machines apart by their boot IDs."""

import subprocess
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from research import MeshConfig
from research.errors import UserError
from research.hosts.group.log import forget_printed
from tests.ports import free_port


@pytest.mark.exhaustive
@pytest.mark.distributed
def test_two_machines_train_and_save(
    config: Path, tmp_path: Path, research: Any, losses: Any
) -> None:
    if subprocess.run("unshare --mount true", shell=True, capture_output=True).returncode:
        pytest.skip("needs root on Linux, to give each process a boot ID of its own")
    address = f"127.0.0.1:{free_port()}"
    as_machine = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
    started = []
    for number in "01":
        (tmp_path / number).write_text(str(uuid.uuid4()))
        process = research.start(
            *("train", config, "--mesh.fsdp", 2, "--run.directory", tmp_path / "run"),
            prefix=("unshare", "--mount", "sh", "-c", as_machine, str(tmp_path / number)),
            RESEARCH_COORDINATOR=address,
            RESEARCH_PROCESSES="2",
            RESEARCH_PROCESS=number,
        )
        started.append(process)
    for process in started:
        research.end(process)
    assert len(losses(tmp_path / "run")) == 12


@dataclass(frozen=True)
class Chip:
    """What JAX reads of a TPU v5e. The chips of all slices have the same coordinates."""

    id: int
    slice_index: int
    coords: tuple[int, int, int]
    process_index: int = 0
    core_on_chip: int = 0
    platform: str = "tpu"
    device_kind: str = "TPU v5 lite"


def chips(slices: int, side: int) -> list[Any]:
    places = np.ndindex(slices, side, side)
    return [Chip(number, own, (x, y, 0)) for number, (own, y, x) in enumerate(places)]


@pytest.mark.parametrize(
    ("slices", "side", "sizes", "crossing"),
    [
        (1, 4, {"data": 2, "fsdp": 8}, {}),
        (2, 2, {"data": 2, "fsdp": 4}, {"data": 2}),
        (2, 8, {"data": 4, "fsdp": 8, "tensor": 4}, {"data": 2}),
        (4, 4, {"stage": 2, "data": 4, "fsdp": 8}, {"stage": 2, "data": 2}),
        (3, 4, {"replica": 2, "data": 3, "fsdp": 8}, {"data": 3}),
        (2, 4, {"data": 1, "fsdp": 8, "tensor": 4}, {"fsdp": 2}),
    ],
)
def test_the_axes_that_send_least_cross_the_slices(slices, side, sizes, crossing, capsys):
    forget_printed()
    mesh = MeshConfig(**sizes).build(chips(slices, side))
    assert len({*mesh.devices.flat}) == slices * side**2
    of_chips = np.vectorize(lambda chip: chip.slice_index)(mesh.devices)
    for position, axis in enumerate(mesh.axis_names):
        reached = np.apply_along_axis(lambda group: len({*group}), position, of_chips)
        assert (reached == crossing.get(axis, 1)).all(), axis
    assert ("`fsdp` communicates" in capsys.readouterr().err) == ("fsdp" in crossing)


@pytest.mark.parametrize(("count", "message"), [(24, "takes 16 and 8 chips"), (6, "rectangular")])
def test_chips_that_form_no_equal_boxes_are_refused(count, message):
    with pytest.raises(UserError, match=message):
        MeshConfig(data=count).build(chips(2, 4)[:count])
