"""Speed and memory of accelerators, and the rates that a training step reaches on them.

The figures are those of NVIDIA's data sheets, of the CUDA programming guide, and of Google's pages
on Cloud TPUs. Programs reach shares of them, which `plan` and `inspect` both use:

    calibrated    matmuls / rate + bytes / bandwidth        as measured in published runs
    best case     max(matmuls / rate, bytes / bandwidth)    for a lower bound of the time

The GPUs' `MATMULS` and `SLOWDOWN` are fitted to eight measurements of Llama 2 (7 B to 70 B) by
IBM, on 128 A100 and 96 H100 GPUs. The TPUs' share is fitted to ten runs of MaxText. The other
constants are typical values, and not fitted. `tests/cost/published/` has these rows,
and others that test the estimates.

A report of `research doctor --json` can describe the hardware of a cluster instead.
The report has the rates of a large matmul, of a copy in memory and of an all-reduce. The slowest
device sets the pace of a step. Figures that the report lacks come from the data sheet.
"""

import json
import math
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from research.errors import UserError

USABLE = 0.9
"""Share of a device's memory that a step can use. Libraries and fragments take the rest."""


@dataclass(frozen=True)
class Cuda:
    """The figures of a GPU that XLA needs to compile for it."""

    capability: int  # the major version
    cores: int  # streaming multiprocessors
    clock: float  # GHz
    core_memory: int  # KiB of shared memory per core
    cache: int  # MiB
    minor: int = 0  # version
    threads: int = 2048  # per core


@dataclass(frozen=True)
class Hardware:
    """An accelerator and its connections. Rates are per second and device."""

    name: str  # in JAX
    family: str  # a key of MATMULS
    flops: float  # dense matmuls of bfloat16, at most
    memory: float  # bytes
    bandwidth: float  # bytes read from and written to memory
    link: float  # bytes sent to devices of the same host
    network: float  # bytes sent to other hosts
    cuda: Cuda | None = None
    devices_per_host: int = 8  # of TPUs, those of the largest slice: its chips all have links
    torus: int = 0  # dimensions along which the links of a TPU lead; 0 with a switch
    power: int | None = None  # watts
    speed: float = 1.0  # clock under load, relative to that at this power
    usable: float = USABLE  # share of the memory
    assumptions: tuple[str, ...] = ()  # sentences about figures that nobody has measured
    has_bfloat16: bool = True  # without units for it, `flops` are those of float32

    @property
    def platform(self) -> str:
        """Platform of JAX: gpu or tpu."""
        return "tpu" if self.family == "tpu" else "gpu"

    @property
    def is_cpu(self) -> bool:
        """Whether these are the figures of virtual devices."""
        return self.name == CPU.name

    @property
    def usable_memory(self) -> float:
        """Bytes that a step can use."""
        return self.usable * self.memory

    def across_hosts(self, devices: int, neighbors: int, to_all: bool) -> float:
        """Returns the bytes per second that each of `devices` sends, with `neighbors` on a host.

        A ring leaves a host once, so the adapters of its devices share that message. In an exchange
        `to_all`, each adapter carries all that its device sends to other hosts.
        """
        if neighbors >= devices:
            return self.link
        adapters = (devices - 1) / (devices - neighbors) if to_all else neighbors
        return min(self.link, adapters * self.network)

    def limited(self, watts: float) -> "Hardware":
        """Returns the same GPU with another power limit.

        The clock under load follows about the square root of the power.
        """
        assert self.power is not None, "the data sheet states a power"
        return replace(self, speed=math.sqrt(watts / self.power))


_AMPERE, _HOPPER = Cuda(8, 108, 1.41, 164, 40), Cuda(9, 132, 1.98, 228, 50)


def _card(
    name: str, figures: tuple[float, float, float, float], cuda: Cuda, power: int, *notes: str
) -> Hardware:
    """Returns a GPU without NVLink. `figures` are its FLOPs, memory, bandwidth and PCIe link."""
    assumptions = (
        *notes,
        f"the {name} reaches the same shares of its peak and its links as an A100",
        "a GPU sends 10 Gbit/s to other hosts; see --network",
    )
    return Hardware(
        name,
        "card",
        *figures,
        network=1.25e9,
        cuda=cuda,
        power=power,
        assumptions=assumptions,
        has_bfloat16=cuda.capability >= _AMPERE.capability,
    )


GPUS = {
    "a100": Hardware(
        "NVIDIA A100-SXM4-80GB", "ampere", 312e12, 80e9, 2.04e12, 300e9, 25e9, _AMPERE, power=400
    ),
    "h100": Hardware(
        "NVIDIA H100 80GB HBM3", "hopper", 989e12, 80e9, 3.35e12, 450e9, 50e9, _HOPPER, power=700
    ),
    "h200": Hardware(
        "NVIDIA H200", "hopper", 989e12, 141e9, 4.8e12, 450e9, 50e9, _HOPPER, power=700
    ),
    "b200": Hardware(
        *("NVIDIA B200", "blackwell", 2250e12, 180e9, 8e12, 900e9, 50e9),
        cuda=Cuda(10, 148, 1.965, 228, 126),
        power=1000,
        assumptions=("a B200 reaches the same shares of its peak as an H100",),
    ),
    # The data sheets "NVIDIA T4 Tensor Core GPU" and "NVIDIA L4 Tensor Core GPU".
    "t4": _card(
        "Tesla T4",
        (8.1e12, 16e9, 320e9, 16e9),
        Cuda(7, 40, 1.59, 64, 4, minor=5, threads=1024),
        70,
        "a T4 has no tensor cores for bfloat16, so its peak is that of float32",
    ),
    "l4": _card(
        "NVIDIA L4",
        (121e12, 24e9, 300e9, 32e9),
        Cuda(8, 58, 2.04, 100, 48, minor=9, threads=1536),
        72,
    ),
    # The white paper "NVIDIA RTX Blackwell GPU Architecture", with sums in float32.
    "rtx4090": _card(
        "NVIDIA GeForce RTX 4090",
        (165.2e12, 24e9, 1008e9, 32e9),
        Cuda(8, 128, 2.52, 100, 72, minor=9, threads=1536),
        450,
    ),
    "rtx5090": _card(
        "NVIDIA GeForce RTX 5090",
        (209.5e12, 32e9, 1792e9, 64e9),
        Cuda(12, 170, 2.407, 100, 96, threads=1536),
        575,
    ),
}
"""GPUs by their name in --topology and --hardware."""


def _tpu(name: str, flops: float, memory: float, bandwidth: float, link: float) -> Hardware:
    """Returns a TPU in a slice of up to 16 × 16 chips. Plans do not cross slices."""
    note = "a TPU runs the program of a GPU; the formulas were compared with those programs only"
    figures = flops, memory, bandwidth, link, link
    return Hardware(name, "tpu", *figures, devices_per_host=256, torus=2, assumptions=(note,))


TPUS = {
    "v5e": _tpu("TPU v5 lite", 197e12, 16e9, 819e9, 200e9),
    "v5p": replace(_tpu("TPU v5", 459e12, 95e9, 2765e9, 600e9), devices_per_host=6144, torus=3),
    "v6e": _tpu("TPU v6 lite", 918e12, 32e9, 1638e9, 400e9),
}
"""TPUs by their name in --hardware."""
BETWEEN_SLICES = 3.125e9
"""Bytes that a TPU chip sends to other slices: a v5e's share of its host's 200 Gbit/s."""

HARDWARE = GPUS | TPUS

VARIANTS = tuple(
    replace(GPUS[like], name=name, flops=flops, memory=memory, bandwidth=bandwidth, link=link)
    for like, name, flops, memory, bandwidth, link in (
        ("a100", "NVIDIA A100-SXM4-40GB", 312e12, 40e9, 1.555e12, 300e9),
        ("a100", "NVIDIA A100-PCIE-40GB", 312e12, 40e9, 1.555e12, 32e9),
        ("a100", "NVIDIA A100 80GB PCIe", 312e12, 80e9, 1.935e12, 32e9),
        ("h100", "NVIDIA H100 PCIe", 756e12, 80e9, 2e12, 64e9),
        ("h100", "NVIDIA H100 NVL", 835e12, 94e9, 3.9e12, 64e9),
        ("h200", "NVIDIA H200 NVL", 835e12, 141e9, 4.8e12, 64e9),
    )
)
"""Other forms of these GPUs, for runs on them. Cards count as having no NVLink bridge."""


def hardware_of(device_kind: str) -> Hardware | None:
    """Returns the figures of a GPU by its name in JAX, or None if they are unknown."""
    return next((each for each in (*GPUS.values(), *VARIANTS) if each.name == device_kind), None)


CPU = Hardware("cpu", "card", 2e11, 16e9, 1e10, link=5e9, network=1e9)
"""Typical figures of one virtual device. They serve only to order plans."""
_OTHER_NAMES = {"TPU v5e": "TPU v5 lite", "TPU v5p": "TPU v5", "TPU v6e": "TPU v6 lite"}


def _by_name(device_kind: str) -> Hardware | None:
    name = _OTHER_NAMES.get(device_kind, device_kind)
    return next((each for each in (*HARDWARE.values(), *VARIANTS) if each.name == name), None)


def hardware_like(platform: str, device_kind: str) -> Hardware:
    """Returns the figures of any device, or those of a typical one of its `platform`."""
    typical = {"cpu": CPU, "tpu": TPUS["v5e"]}.get(platform, GPUS["a100"])
    return _by_name(device_kind) or typical


def peak_flops(device_kind: str) -> float | None:
    """Returns the FLOPs per second of a GPU or TPU by its name in JAX, or None if it is unknown."""
    hardware = _by_name(device_kind)
    return None if hardware is None else hardware.flops


MATMULS = {"ampere": 0.84, "hopper": 0.61, "blackwell": 0.61, "card": 0.84, "tpu": 0.85}
"""Share of the peak that matmuls reach. An H100 reaches less than an A100, because its
power limit lowers the clock."""
SLOWDOWN = 0.27
"""Time that work on a GPU takes longer beside a message, relative to the time of the message inside
a host."""

ATTENTION = {"ampere": 0.58, "hopper": 0.455, "blackwell": 0.455, "card": 0.58, "tpu": 0.455}
"""Share of the peak that attention reaches in one kernel, without the matmuls of hidden tokens."""
MEMORY = 0.8
"""Share of the memory bandwidth that kernels reach."""
NETWORK = 0.75
"""Share of the bandwidth that collective operations reach."""
HOST_LINK = 25e9
"""Bytes per second between a device and its host's memory, as 16 lanes of PCIe 4 reach them."""
HOP = 2e-6
"""Seconds until a message reaches the next device of a ring."""
CPU_HOP = 2e-5
"""The same for the threads of virtual devices. A small all-reduce took 11 to 13 µs for each device
in an otherwise empty program. In a step, the threads also wait for each other's work."""

BEST_MATMULS, BEST_ATTENTION = 0.80, 0.455
"""Shares of the peak that a large matmul and attention reach when they run alone."""


@dataclass(frozen=True)
class Rates:
    """Rates of a device, per second."""

    matmuls: float  # FLOPs
    attention: float  # FLOPs of flash attention
    memory: float  # bytes
    network: float  # share of a link's bandwidth
    hop: float  # seconds
    slowdown: float
    overlaps: bool  # whether a matmul reads and writes memory while it computes

    def of_matmul(self, computing: float, size: float) -> float:
        """Returns the seconds that `size` bytes add to a matmul that is `computing` so long."""
        moving = size / self.memory
        return max(moving - computing, 0.0) if self.overlaps else moving


def calibrated(hardware: Hardware) -> Rates:
    """Returns the rates of published runs."""
    peak, is_tpu = hardware.speed * hardware.flops, hardware.platform == "tpu"
    return Rates(
        matmuls=MATMULS[hardware.family] * peak,
        attention=ATTENTION[hardware.family] * peak,
        memory=MEMORY * hardware.bandwidth,
        network=NETWORK,
        hop=CPU_HOP if hardware.is_cpu else HOP,
        slowdown=0.0 if is_tpu else SLOWDOWN,  # a TPU sends without its cores
        overlaps=is_tpu,
    )


def best_case(hardware: Hardware) -> Rates:
    """Returns the rates of kernels and messages that nothing disturbs."""
    measured = calibrated(hardware)
    return Rates(
        matmuls=max(BEST_MATMULS * hardware.flops, measured.matmuls),
        attention=max(BEST_ATTENTION * hardware.flops, measured.attention),
        memory=hardware.bandwidth,
        network=1.0,
        hop=0.0,
        slowdown=0.0,
        overlaps=True,
    )


FORMAT = 1
"""Version of the reports that this module reads."""
LARGEST = 2**26
"""Bytes of the largest report that is read."""
AGAIN = "write it with `research doctor --json FILE` on all hosts"


def reported_hardware(path: Path) -> tuple[Hardware, int]:
    """Returns the accelerators of the report at `path`, and their number.

    Raises UserError if it is no complete report of equal accelerators.
    """
    try:
        with path.open("rb") as file:
            return hardware_in(json.loads(file.read(LARGEST)))
    except UserError as error:
        raise UserError(f"--hardware {path} {error}") from None
    except OSError as error:
        raise UserError(f"--hardware {path} cannot be read ({error.strerror}): {AGAIN}") from None
    except ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError:
        raise UserError(f"--hardware {path} is no report of a cluster: {AGAIN}") from None


def hardware_in(report: dict[str, Any]) -> tuple[Hardware, int]:
    """Returns the accelerators in the content of a report, and their number."""
    if _whole(report["format"]) > FORMAT:
        raise UserError("is from a later version of Reigen: upgrade Reigen")
    if report["problems"] or not report["complete"]:
        raise UserError(f"is incomplete or lists problems: solve them, and {AGAIN}")
    rows, matmuls = report["devices"], report["matmul"]
    kind, platform = rows[0]["device_kind"], rows[0]["platform"]
    if not kind.isprintable():
        raise ValueError(kind)
    if platform not in ("gpu", "tpu"):
        raise UserError(
            "describes CPUs, but research plan knows accelerators only: run `research doctor "
            "--json FILE` on those"
        )
    hosts = {each["process"]: each["host"] for each in report["processes"]}
    counts: Counter[str] = Counter()
    for row in rows:
        counts[hosts[row["process"]]] += _whole(row["count"])
    flops = min(_positive(rate) for each in matmuls for rate in each["flops_per_second"])
    copies = [_positive(rate) for each in matmuls for rate in each.get("bytes_per_second", ())]
    hardware = next((each for each in HARDWARE.values() if each.name == kind), None)
    if hardware is None:
        hardware = _unlisted(kind, platform, flops, bool(copies))
    # A short matmul may exceed the usual rate, but a long run does not.
    hardware = replace(hardware, speed=min(flops / (BEST_MATMULS * hardware.flops), 1.0))
    if copies:
        hardware = replace(hardware, bandwidth=min(min(copies) / MEMORY, hardware.bandwidth))
    limit = min(_positive(row["memory_bytes"]) for row in rows)  # what a step may take
    hardware = replace(hardware, memory=limit, usable=1.0)
    if platform == "gpu":
        hardware = replace(hardware, devices_per_host=min(counts.values()))
    return _connected(hardware, report, len(counts)), counts.total()


def _unlisted(kind: str, platform: str, flops: float, has_copies: bool) -> Hardware:
    """Returns a device without a data sheet. Its infinite figures have yet to be measured."""
    if not has_copies:
        raise UserError(f"lacks the memory bandwidth of the {kind}: {AGAIN}")
    like = "v5e" if platform == "tpu" else "h100"
    assumption = f"the {kind} is like the {like}, relative to the rates in the report"
    return replace(
        HARDWARE[like],
        name=kind,
        flops=flops / BEST_MATMULS,
        bandwidth=math.inf,
        link=math.inf,
        cuda=None,
        power=None,
        assumptions=(*HARDWARE[like].assumptions, assumption),
        has_bfloat16=not kind.startswith("Tesla"),  # NVIDIA's brand before the A100
    )


def _connected(hardware: Hardware, report: dict[str, Any], hosts: int) -> Hardware:
    """Returns `hardware` with the bandwidth of the all-reduce over all devices."""
    notes = [each for each in hardware.assumptions if "--network" not in each]
    link, network = hardware.link, hardware.network
    rates = [_positive(each["bus_bytes_per_second"]) for each in report.get("all_reduce", ())]
    if not rates:
        link = network if math.isinf(link) else link
        notes.append(f"devices send {link / 1e9:.0f} GB/s, because the report has only one")
    elif hosts == 1 or hardware.platform == "tpu":
        link = min(rates) / NETWORK
    else:  # the adapters of a host share the messages
        network = min(rates) / NETWORK / hardware.devices_per_host
        if math.isinf(link):
            link = min(rates) / NETWORK
            notes.append("devices in a host send no faster than the all-reduce over all hosts")
    if hosts == 1 and hardware.platform == "gpu":
        notes.append(f"a GPU sends {8 * network / 1e9:.0f} Gbit/s to other hosts; see --network")
    return replace(hardware, link=link, network=network, assumptions=tuple(notes))


def _positive(value: Any) -> float:
    if type(value) not in (int, float) or not 1 <= value < 1e30:
        raise ValueError(value)
    return float(value)


def _whole(value: Any) -> int:
    if type(value) is not int or not 1 <= value <= 2**16:
        raise ValueError(value)
    return value
