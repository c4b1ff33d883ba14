"""`research plan --hardware FILE` plans with the rates that `research doctor` has measured."""

import json

import pytest

from research.errors import UserError
from research.hosts.system.hardware import (
    HARDWARE,
    calibrated,
    hardware_in,
    peak_flops,
    reported_hardware,
)
from research.tools.cli.main import main

H100 = HARDWARE["h100"]


def report(kind=H100.name, hosts=2, flops=800e12, bus=100e9):
    """Returns a report of hosts with 4 GPUs, each in a process of its own."""

    def rows(**fields):
        return [{"process": process} | fields for process in range(4 * hosts)]

    return {
        "format": 1,
        "complete": True,
        "problems": [],
        "processes": [row | {"host": f"n{row['process'] // 4}"} for row in rows()],
        "devices": rows(platform="gpu", device_kind=kind, count=1, memory_bytes=60e9),
        "matmul": rows(flops_per_second=[flops], bytes_per_second=[2e12]),
        "all_reduce": rows(bus_bytes_per_second=bus),
    }


@pytest.mark.parametrize("kind", [H100.name, "NVIDIA L40S"])
@pytest.mark.parametrize("hosts", [1, 2])
def test_a_plan_has_the_measured_rates(kind, hosts):
    hardware, devices = hardware_in(report(kind, hosts, flops=400e12))
    assert (devices, hardware.devices_per_host, hardware.usable_memory) == (4 * hosts, 4, 60e9)
    rates = calibrated(hardware)
    assert rates.memory == pytest.approx(2e12)
    assert rates.network * hardware.across_hosts(devices, 4, False) == pytest.approx(100e9)
    assert rates.matmuls == pytest.approx(400e12 * 0.61 / 0.8)  # a long run is slower
    assert any("is like the h100" in each for each in hardware.assumptions) == (kind != H100.name)


def test_the_slowest_device_sets_the_pace_and_a_short_matmul_promises_no_more():
    content = report(flops=950e12)
    assert calibrated(hardware_in(content)[0]).matmuls == calibrated(H100).matmuls
    content["matmul"][5]["flops_per_second"] = [0.4 * H100.flops]
    assert hardware_in(content)[0].speed == pytest.approx(0.5)


def test_a_slow_network_in_the_report_changes_the_plan(tmp_path, capsys):
    def best(bus):
        (file := tmp_path / "cluster.json").write_text(json.dumps(report(bus=bus)))
        assert (
            main(
                [
                    "plan",
                    "llama3_8b",
                    "--hardware",
                    str(file),
                    *["--data.batch", "32", "--compile", "0", "--json"],
                ]
            )
            == 0
        )
        planning = json.loads(capsys.readouterr().out)
        assert planning["devices"] == 8
        return planning["plans"][0]["mesh"]

    assert best(200e9)["stage"] == 1 and best(1e9)["stage"] == 2


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "cannot be read"),
        (b"\xff\x00", "is no report"),
        (b"[" * 100_000, "is no report"),
        ([], "is no report"),
        (report(flops=float("nan")), "is no report"),
        (report(bus=0), "is no report"),
        (report(kind="\x1b[2J"), "is no report"),
        (report() | {"devices": []}, "is no report"),
        (report() | {"format": 2}, "upgrade Reigen"),
        (report() | {"problems": ["a GPU is slow"]}, "lists problems"),
        (report("new") | {"matmul": [{"flops_per_second": [1e14]}]}, "lacks the memory bandwidth"),
    ],
    ids=range(11),
)
def test_a_bad_report_is_explained(content, message, tmp_path):
    file = tmp_path / "cluster.json"
    if content is not None:
        file.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    with pytest.raises(UserError, match=f"--hardware {file} .*{message}"):
        reported_hardware(file)


def test_other_forms_of_a_gpu_have_their_own_peak():
    """NVIDIA states TFLOP/s with sparsity, which are twice the dense ones, and rounds them."""
    sparse = {"A100-SXM4-40GB": 624, "A100 80GB PCIe": 624, "H100 PCIe": 1513, "H100 NVL": 1671}
    for name, peak in sparse.items():
        assert peak_flops(f"NVIDIA {name}") == pytest.approx(peak * 1e12 / 2, rel=1e-3)


@pytest.mark.parametrize("kind", ["Tesla T4", "Tesla V100-SXM2-32GB", "NVIDIA L40S"])
def test_reported_gpus_before_the_a100_lack_bfloat16(kind):
    hardware, _ = hardware_in(report(kind))
    assert hardware.has_bfloat16 == (kind == "NVIDIA L40S")
