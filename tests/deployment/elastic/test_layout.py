"""The mesh of a run for each number of processes, and the error if there is none."""

import pytest

from research.deployment.elastic.layout import elastic_axis, largest_layout
from research.deployment.elastic.messages import Requirements
from research.errors import UserError

AXES = ("replica", "stage", "data", "fsdp", "expert", "context", "tensor")


def mesh(**sizes: int) -> dict[str, int]:
    return dict.fromkeys(AXES, 1) | sizes


@pytest.mark.parametrize(
    ("sizes", "axis"),
    [
        ({"data": -1}, "data"),
        ({"data": 4, "replica": 2}, "data"),
        ({"replica": 4}, "replica"),
        ({"fsdp": 4}, "fsdp"),
        ({"fsdp": -1, "data": 2}, "fsdp"),
        ({"tensor": 4}, "data"),
    ],
)
def test_one_axis_is_elastic(sizes: dict[str, int], axis: str) -> None:
    assert elastic_axis(mesh(**sizes)) == axis


@pytest.mark.parametrize(
    ("sizes", "devices", "available", "processes", "expected"),
    [
        ({"data": 4}, 1, 3, 3, {"data": 3}),
        ({"data": 3}, 1, 4, 4, {"data": 4}),  # a host that returns makes the mesh larger again
        ({"data": 4, "tensor": 2}, 2, 3, 3, {"data": 3, "tensor": 2}),
        ({"data": 2, "tensor": 2}, 1, 3, 2, {"data": 1, "tensor": 2}),  # one process is a spare
        ({"replica": 2, "data": 2}, 1, 3, 2, {"replica": 2, "data": 1}),
        ({"stage": 2, "fsdp": 2}, 1, 3, 2, {"stage": 2}),
    ],
)
def test_model_axes_are_fixed_and_most_processes_take_part(
    sizes: dict[str, int], devices: int, available: int, processes: int, expected: dict[str, int]
) -> None:
    layout = largest_layout(Requirements(mesh(**sizes), None, devices), available, 1, 4)
    assert (layout.processes, layout.mesh) == (processes, mesh(**expected))


def test_replicas_and_batches_divide() -> None:
    four = Requirements(mesh(replica=4), replicas=4, devices=1)
    assert largest_layout(four, 3, 1, 4).mesh["replica"] == 2  # 4 replicas do not divide over 3
    eight = Requirements(mesh(data=4), None, 1, batch=8)
    assert largest_layout(eight, 3, 1, 4).processes == 2  # 8 rows do not divide over 3
    micro = Requirements(mesh(data=4), None, 1, batch=24, microbatches=4)
    assert largest_layout(micro, 4, 1, 4).processes == 3  # 24 / 4 = 6 rows do not divide over 4
    assert str(largest_layout(micro, 4, 1, 4)) == "data 3"
    assert largest_layout(micro, 4, 1, 4).mesh["data"] == 3


def test_the_error_without_a_layout_has_the_numbers() -> None:
    with pytest.raises(UserError) as error:
        largest_layout(Requirements(mesh(tensor=4, data=2), None, 2, batch=8), 1, 1, 4)
    assert str(error.value) == (
        "no layout of 1 process with 2 devices fits: tensor 4 = 4 is fixed and only "
        "data can change, batch 8; choose other --mesh sizes, or another --elastic"
    )
