"""A step gets the free memory of its fullest device, and its own arguments count only once."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import psutil
import pytest

import research
from research.hosts.system import host_memory
from research.hosts.system.device_memory import (
    DeviceMemory,
    fullest_device,
    pinned_limit,
    smallest_limit,
)
from research.hosts.system.hardware import USABLE
from research.parallel.library.choice import machine
from research.parallel.library.choice.machine import Machine
from research.parallel.rewrites import order
from tests.small_devices import report_memory

DEVICES = jax.devices()[:2]
WEIGHT = jax.ShapeDtypeStruct((10, 25), "float32")
"""A weight of 1,000 bytes, whose shape no other test's array has."""
LIMIT = 10_000


def loss(weight, x):
    return jnp.tanh(x @ weight).mean()


def bytes_of(arrays, device):
    shards = (shard for array in arrays for shard in array.addressable_shards)
    return sum(shard.data.nbytes for shard in shards if shard.device == device)


def test_only_arrays_that_are_no_arguments_take_room(monkeypatch):
    mesh = jax.sharding.Mesh(DEVICES, "fsdp")
    sharded = jax.NamedSharding(mesh, jax.P("fsdp"))
    weight = jax.device_put(np.ones(WEIGHT.shape, "float32"), sharded)
    moment = 2 * weight
    alias = jax.device_put(weight, sharded, may_alias=True)
    unsharded = jax.device_put(np.ones(WEIGHT.shape, "float32"), DEVICES[1])
    examples = jax.device_put(np.ones(100, "float32"), sharded)
    arrays = [weight, moment, unsharded, examples]
    report_memory(monkeypatch, LIMIT, lambda device: bytes_of(arrays, device))

    assert alias.is_fully_addressable  # it lives, but takes no memory
    assert fullest_device(DEVICES, WEIGHT) == DeviceMemory(LIMIT, held=1000 + 200)
    assert fullest_device(DEVICES).held == 500 + 500 + 1000 + 200


@pytest.mark.parametrize("is_argument", [True, False])
def test_data_on_the_device_count_once(is_argument, monkeypatch):
    """The data take 60 % of the memory, either as one argument or as a list of other batches."""
    batch = jnp.ones((100, 10))
    data = [jnp.ones((15_000, 10))] if is_argument else [batch + n for n in range(150)]
    report_memory(monkeypatch, 10**6, lambda device: bytes_of(data, device))
    monkeypatch.setattr(jax, "devices", lambda: DEVICES[:1])

    @research.jit
    def step(weight, x):
        return research.grad(loss)(weight, x[:100])

    step(jnp.ones(WEIGHT.shape), data[0])
    free_gb = step._planner.last.plan.limit.memory_gb
    assert free_gb * 1e9 == (10**6 if is_argument else 400_000)


@pytest.mark.parametrize(
    ("held", "usable"),
    [(0, 10_000), (100, 10_000), (101, 9500), (2100, 7500), (2400, 7500), (9900, 100)],
)
def test_small_differences_leave_the_usable_memory_as_it_is(held, usable):
    assert DeviceMemory(LIMIT, held).usable == usable


def test_all_processes_plan_for_the_fullest_device_of_any(monkeypatch):
    report_memory(monkeypatch, LIMIT)
    beside(monkeypatch, {"memory of devices": "[10000, 4000]", "memory of hosts": "7"})
    found = Machine.of(DEVICES)
    assert (found.memory_gb, found.host_gb) == (6000 / 1e9, 7 / 1e9)


@pytest.mark.parametrize(("stated", "usable"), [("", 0.9), ("0.95", 0.9), ("0.5", 0.5)])
def test_a_plan_leaves_a_tenth_of_a_gpu_to_its_libraries(stated, usable, monkeypatch):
    """Without a stated share, JAX's pool can grow, and its limit is the whole GPU."""
    report_memory(monkeypatch, round(80e9 * float(stated or 1)))
    monkeypatch.setenv("XLA_PYTHON_CLIENT_MEM_FRACTION", stated)
    assert Machine.of(DEVICES).memory_gb == pytest.approx(80 * usable)
    assert smallest_limit(DEVICES) == pytest.approx(80e9 * usable)


@pytest.mark.parametrize(
    ("membership", "folder", "limit", "usage", "prefix", "unlimited"),
    [
        ("0::/job/task", "", "memory.max", "memory.current", "", "max"),
        (
            "5:cpu,cpuacct:/other\n4:memory:/job/task\n0::/",
            "memory",
            "memory.limit_in_bytes",
            "memory.usage_in_bytes",
            "total_",
            2**63 - 4096,
        ),
    ],
    ids=["version 2", "version 1"],
)
@pytest.mark.parametrize("limited", ["job", ""], ids=["slurm", "container"])
def test_a_job_pins_only_what_its_control_groups_leave(
    membership, folder, limit, usage, prefix, unlimited, limited, tmp_path, monkeypatch
):
    """The limit is on a parent of the process's group. Cached files take no room."""
    (tmp_path / "cgroup").write_text(membership + "\n")
    monkeypatch.setattr(host_memory, "MEMBERSHIP", tmp_path / "cgroup")
    monkeypatch.setattr(host_memory, "GROUPS", tmp_path)
    monkeypatch.setattr(jax, "live_arrays", list)
    for name, most in {"job/task": unlimited, limited: 9000}.items():
        group = tmp_path / folder / name
        group.mkdir(parents=True, exist_ok=True)
        (group / limit).write_text(f"{most}\n")
        (group / usage).write_text("4000\n")
        statistics = f"anon 1000\n{prefix}active_file 500\n{prefix}inactive_file 2500\n"
        (group / "memory.stat").write_text(statistics)
    assert pinned_limit("gpu", devices_of_host=2) == pytest.approx(USABLE * (9000 - 1000) / 2)


def beside(monkeypatch, answers):
    """Adds a process that has these `answers`, and otherwise those of this one."""
    monkeypatch.setattr(
        machine, "gather_from_processes", lambda name, own: [own, answers.get(name, own)]
    )


def test_the_devices_of_a_host_share_its_free_memory_and_keep_what_they_have_pinned(monkeypatch):
    report_memory(monkeypatch, LIMIT)
    beside(monkeypatch, {})
    free = SimpleNamespace(available=2 * jax.local_device_count() * 5000)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: free)
    on_host = jax.sharding.SingleDeviceSharding(DEVICES[0], memory_kind="pinned_host")
    state = jax.device_put(np.ones(250, "float32"), on_host)
    monkeypatch.setattr(jax, "live_arrays", lambda: [state])
    assert Machine.of(DEVICES).host_gb == pytest.approx(USABLE * (5000 + 1000) / 1e9)


@pytest.mark.parametrize(("count", "usable"), [(1, LIMIT), (2, LIMIT - 1000)])
def test_a_plan_and_its_kernels_leave_room_for_an_unsharded_model(
    count, usable, monkeypatch, capsys
):
    weight = jax.device_put(np.ones(WEIGHT.shape, "float32"), DEVICES[0])
    report_memory(monkeypatch, LIMIT, lambda device: bytes_of([weight], device))
    monkeypatch.setattr(jax, "devices", lambda *_: DEVICES[:count])
    monkeypatch.setattr(order, "platform", lambda: "gpu")

    sharded = research.shard(loss, weight, np.ones((2, 10), "float32"))
    assert sharded._limit.memory_gb == usable / 1e9
    assert sharded._compilation.kernels.max_workspace == usable / 4
    assert ("other arrays hold 1e-06 of the 1e-05 GB" in capsys.readouterr().out) == (count == 2)
