"""Runs the tests of devices, and judges their results.

Each process first tests its own devices alone. Once the processes are connected, one broken driver
would stop them all, and nobody could tell whose it is.
"""

import contextlib
import os
import statistics
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from research.base.file_status import exists
from research.base.paths import is_address
from research.base.threads import within
from research.errors import UserError
from research.hosts.group.consistency import device_problems
from research.hosts.system import accelerators
from research.tools.doctor.group import Group
from research.tools.doctor.probe import Probe
from research.tools.doctor.report import by_value, named

Results = dict[int, dict[str, Any]]
"""The result of a test, by process."""

TOLERANCE = 1e-4
"""Accepted relative difference between sharded steps and one device. Rounding makes about 1e-6."""

BFLOAT16_TOLERANCE = 0.05
"""Accepted relative difference of a parameter's update in bfloat16. Rounding makes about 0.006."""

SLOW = 0.5
"""Share of the median matmul rate below which an accelerator is reported."""

SLOW_NETWORK = 0.25
"""Share of one RDMA port's rate below which an all-reduce between hosts is reported. A ring
reaches most of this rate with RDMA, and several ports exceed it. The share is an estimate."""
WITHOUT_RDMA = {
    "library": "install libibverbs1 and ibverbs-providers",
    "device": "give the container /dev/infiniband, on Kubernetes through an RDMA resource",
    None: "check NCCL_IB_HCA, and look for NET/IB in the output of NCCL_DEBUG=INFO",
}
"""The fix for a slow network, by what a host lacks."""

DRIVER = "check the driver with `nvidia-smi`, or leave this host out"
COLLECTIVES = (
    "allow all TCP ports between the hosts; for GPUs, name their common network in "
    "NCCL_SOCKET_IFNAME, and get details with NCCL_DEBUG=INFO NCCL_DEBUG_FILE=nccl.%h.%p"
)
BUG = "report a bug, and attach the output of `research doctor --json`"
WITHOUT_KERNEL = {
    "cudnn": "use --model.attention xla",
    "splash": "use --model.attention xla",
    "grouped": "use another --model.expert-kernel",
    "exchange": "use --mesh.expert 1",
}
"""The options that avoid a kernel, by the first word of its name."""
FAILURES = {
    "devices": ("JAX does not start", "check its installation, its variables and the driver"),
    "matmul": ("a matmul fails", DRIVER),
    "kernels": ("the comparison of kernels fails", BUG),
    "connection": ("JAX does not connect the processes", "try another RESEARCH_COORDINATOR"),
    "all_reduce": ("an all-reduce fails", COLLECTIVES),
    "steps": ("sharded training steps fail", BUG),
    "reference": ("training steps on one device fail", BUG),
    "bfloat16": ("a training step in bfloat16 fails", f"use --model.dtype float32, and {BUG}"),
}
"""For each test: what it means if it gives no result, and the fix."""


def check_own_devices(group: Group, cpu_devices: int | None, seconds: float) -> bool:
    """Reports the devices of each process and their matmul rates. Returns whether the processes
    can train together."""
    report, known = group.report, len(group.report.problems)
    gpus = _share_of_gpus(group, cpu_devices, seconds)
    with contextlib.closing(Probe()) as probe:
        found = _run(group, probe, "devices", seconds, cpu_devices=cpu_devices, gpus=gpus)
        kinds = [(host, each["count"], each["device_kind"]) for host, each in group.by_host(found)]
        for kind, hosts in by_value((host, f"{n} × {kind}") for host, n, kind in kinds).items():
            report.say("devices", f"{kind} per process, on {named(hosts)}")
        for sentence in device_problems(kinds) if kinds else ():
            report.problem(sentence)
        own = found.get(group.process)
        rates = _run(group, probe if own else None, "matmul", seconds)
        can_train = len(report.problems) == known
        has_kernels = own and own["platform"] != "cpu" and group.process in rates
        judge_kernels(group, _run(group, probe if has_kernels else None, "kernels", seconds))
    judge_matmul(group, rates, found)
    unused = None
    if own and cpu_devices is None:
        with contextlib.suppress(TimeoutError):
            unused = within(seconds, lambda: accelerators.unused_gpus(own["platform"]))
    for sentence in filter(None, group.gather(unused, seconds).values()):
        report.problem(sentence)
    return can_train


def _share_of_gpus(group: Group, cpu_devices: int | None, seconds: float) -> str | None:
    """Returns the positions of the GPUs that this process would get in a run (None: all)."""
    gpus, pool, problem, share = 0, "", None, None
    if cpu_devices is None and not os.environ.get("JAX_LOCAL_DEVICE_IDS"):
        try:
            gpus, pool = within(
                seconds, lambda: (len(accelerators.usable_gpus()), accelerators.gpu_pool())
            )
        except TimeoutError:
            host = group.members[group.process].host
            problem = f"on host {host}, `nvidia-smi` does not answer: restart this host"
    sharing = [process for process, other in group.gather(pool, seconds).items() if other == pool]
    if gpus and len(sharing) > 1:
        try:
            shares = accelerators.equal_shares(gpus, len(sharing), group.process == sharing[0])
            share = ",".join(map(str, shares[sharing.index(group.process)]))
        except UserError as error:
            problem = str(error)
    for sentence in filter(None, group.gather(problem).values()):
        group.report.problem(sentence)
    return share


def judge_matmul(group: Group, results: Results, devices: Results) -> None:
    """Reports the rates of each kind of device, and devices that are wrong or slow."""
    for kind in dict.fromkeys(devices[process]["device_kind"] for process in results):
        same = {p: each for p, each in results.items() if devices[p]["device_kind"] == kind}
        rates = [rate for each in same.values() for rate in each["flops_per_second"]]
        median, first = statistics.median(rates), min(same)
        group.report.say(
            "matmul",
            f"{_flops(median)} per {kind} device, the slowest {_flops(min(rates))} "
            f"({same[first]['dtype']}, size {same[first]['size']})",
        )
        if devices[first]["platform"] == "cpu":
            continue  # virtual devices share their cores
        for process, each in same.items():
            for number, rate in enumerate(each["flops_per_second"]):
                if rate < SLOW * median:
                    group.report.problem(
                        f"{_device(group, process, number)} reaches {_flops(rate)}, but the median "
                        f"is {_flops(median)}: end other programs on it, and check its cooling"
                    )
    _report_wrong(group, results, "matmul")


def judge_kernels(group: Group, results: Results) -> None:
    """Reports the kernels that equal their plain form on all hosts, and those that do not."""
    faults = [(host, *f) for host, each in group.by_host(results) for f in each["faults"].items()]
    group.report.problem_of_hosts(
        (host, f"the {name} {fault}: {WITHOUT_KERNEL[name.split()[0]]}, and {BUG}")
        for host, name, fault in faults
    )
    names = dict.fromkeys(name for each in results.values() for name in each["differences"])
    for name in (name for name in names if name not in {fault[1] for fault in faults}):
        largest = max(each["differences"].get(name, 0) for each in results.values())
        group.report.say("kernels", f"the {name} equals the plain form (difference {largest:.1e})")


def check_all_devices(group: Group, cpu_devices: int | None, seconds: float) -> None:
    """Connects the processes with JAX. Reports an all-reduce, and compares training steps."""
    report = group.report
    with contextlib.closing(Probe()) as probe:

        def run(test: str, **arguments: Any) -> Results:
            results = _run(group, probe, test, seconds, together=True, **arguments)
            return results if len(results) == group.expected else {}

        if not (connected := run("connection", cpu_devices=cpu_devices)):
            return
        if (count := connected[0]["devices"]) == 1:
            report.skip("all_reduce", "there is only one device")
            if run("steps"):
                report.say("steps", "a small transformer trains on the only device")
                judge_bfloat16(group, run("bfloat16"))
            return
        if not (sums := run("all_reduce")):
            return
        slowest = max(sums.values(), key=lambda each: each["seconds"])
        report.say(
            "all-reduce",
            f"{slowest['bus_bytes_per_second'] / 1e9:.3g} GB/s of bus bandwidth over {count} "
            f"devices ({slowest['bytes'] / 1e6:.0f} MB in {1000 * slowest['seconds']:.1f} ms)",
        )
        _report_wrong(group, sums, "all-reduce")
        judge_bandwidth(group, sums)
        if (sharded := run("steps")) and (alone := run("reference")):
            judge_steps(group, sharded, alone[0]["metrics"])
            judge_bfloat16(group, run("bfloat16"))


def check_laws(group: Group, devices: int | None, seconds: float, save: Callable[[], None]) -> None:
    """Runs the report's pending laws. After a crash or a hang, new processes run the others."""
    laws, runs, parent = group.report.laws, group.report.results["folder"], None
    if group.is_leader and runs["shared"] and not is_address(runs["path"]):
        parent = next(filter(exists, Path(runs["path"], "new").parents))
    while pending := [name for name in laws if laws[name]["result"] == "not run"]:
        with TemporaryDirectory(".doctor", dir=parent) as own, contextlib.closing(Probe()) as probe:
            folder = group.gather(own if parent or group.expected == 1 else None)[group.leader]
            connected = _run(group, probe, "connection", seconds, True, cpu_devices=devices)
            if len(connected) < group.expected:
                return
            for name in pending:
                found = group.gather(probe.run("law", seconds, name=name, folder=folder), seconds)
                if len(found) < group.expected:
                    return
                laws[name] = judge_law(group, name, found)
                save()
                if laws[name]["result"] in ("hung", "crashed"):
                    break


def judge_law(group: Group, name: str, found: Results) -> dict[str, Any]:
    """Reports a check, and returns its row. That lacks the text of errors, which can name hosts."""
    report, row = group.report, found[0]
    for kind, result in (("killed", "crashed"), ("failed", "crashed"), ("late", "hung")):
        if failed := {process: each for process, each in found.items() if each.get("kind") == kind}:
            text = f"the check {name} has {result} ({{error}}): try it alone, and report a bug"
            report.problem_of_hosts((host, text.format(**e)) for host, e in group.by_host(failed))
            return {"result": result}
    if "skipped" in row:
        report.say("laws", f"{name} is skipped: {row['skipped']}")
        return {"result": "skipped", "reason": row["skipped"]}
    if "seconds" in row:
        estimate = row["estimated_seconds"]
        ours = f"is {1000 * estimate:.1f} ms" if estimate else "needs a GPU that Reigen knows"
        step = f"a step of {row['model']} on {row['mesh']}"
        report.say("time", f"{step} takes {1000 * row['seconds']:.1f} ms; the estimate {ours}")
        return {"result": "measured"} | row
    if broken := next((each for each in found.values() if each["problem"]), None):
        report.problem(f"{name} fails on {row['mesh']}, because {broken['problem']}: report a bug")
        return {"result": "failed"} | broken
    report.say("laws", f"{name} holds on {row['mesh']} (difference {row['difference']:.1e})")
    return {"result": "passed"} | row


def judge_bandwidth(group: Group, sums: Results) -> None:
    """Compares the all-reduce of GPUs on several hosts with the rate of their RDMA ports."""
    hosts = {host: each["rdma"] for host, each in group.by_host(sums)}
    if len(hosts) == 1 or None in hosts.values():
        return
    measured = min(each["bus_bytes_per_second"] for each in sums.values())
    port = min(each["port_bytes_per_second"] for each in hosts.values())
    if not port:  # the cluster may have no faster network, so this is no problem
        without = named(host for host, each in hosts.items() if not each["port_bytes_per_second"])
        group.report.say(
            "bandwidth",
            f"NCCL finds no InfiniBand or RoCE on {without}, so it uses TCP unless it has a "
            "plugin; `research plan --hardware REPORT.json` shows the cost",
        )
        return
    rates = f"{measured / 1e9:.3g} GB/s between hosts with RDMA ports of {port / 1e9:.3g} GB/s"
    if measured >= SLOW_NETWORK * port:
        group.report.say("bandwidth", f"the all-reduce reaches {rates}")
        return
    causes = {host: each["lacks"] for host, each in hosts.items() if each["lacks"]}
    group.report.problem_of_hosts(
        (
            host,
            f"the all-reduce reaches only {rates}, so NCCL may be using TCP: "
            f"{WITHOUT_RDMA[lacks]}, or accept TCP with NCCL_NET=Socket",
        )
        for host, lacks in (causes or dict.fromkeys(hosts)).items()
    )


def judge_steps(group: Group, sharded: Results, expected: dict[str, list[float]]) -> None:
    """Compares the metrics that each process has got with those of one device."""
    errors = {
        process: max(
            abs(value - right) / max(abs(right), 1e-30)
            for name in expected
            for value, right in zip(each["metrics"][name], expected[name], strict=True)
        )
        for process, each in sharded.items()
    }
    steps = f"{len(expected['loss'])} steps on mesh {sharded[0]['mesh']}"
    difference = f"relative difference {max(errors.values()):.1e}"
    if hosts := [host for host, error in group.by_host(errors) if error > TOLERANCE]:
        group.report.problem(
            f"on {named(hosts)}, {steps} differ from one device ({difference}): try without "
            f"XLA_FLAGS, or {BUG}"
        )
    else:
        group.report.say("steps", f"{steps} equal those of one device ({difference})")


def judge_bfloat16(group: Group, results: Results) -> None:
    """Reports the parameter whose update in bfloat16 differs most from that in float32."""
    if not results:
        return
    name, error = max(results[0]["differences"].items(), key=lambda pair: pair[1])
    if error > BFLOAT16_TOLERANCE:
        group.report.problem(
            f"in bfloat16, a step's update of `{name}` differs from that in float32 by "
            f"{100 * error:.0f} %: use --model.dtype float32, and {BUG}"
        )
    else:
        difference = f"relative difference {error:.1e}"
        group.report.say("bfloat16", f"a step on one device equals that in float32 ({difference})")


def _run(
    group: Group,
    probe: Probe | None,
    test: str,
    seconds: float,
    together: bool = False,
    **arguments: Any,
) -> Results:
    """Runs a test on all processes with a probe. Reports failures, and returns other results.

    If they run it `together`, one failure causes others, and only the likeliest cause is reported.
    """
    found = group.gather(probe.run(test, seconds, **arguments) if probe else None, seconds)
    found = {process: each for process, each in found.items() if each is not None}
    if found:
        rows = [{"process": process} | each for process, each in found.items() if each]
        group.report.results[test] = rows
    if together and len(found) < group.expected:
        return {}  # the group has reported the process that it has lost
    meaning, fix = FAILURES[test]
    advice = {"killed": "give the job more memory, or ", "failed": "", "late": "raise it, or "}
    for kind, first_try in advice.items():
        failed = {process: each for process, each in found.items() if each.get("kind") == kind}
        group.report.problem_of_hosts(
            (host, f"{meaning} ({each['error']}): {first_try}{fix}")
            for host, each in group.by_host(failed)
        )
        if failed and together:
            break
    return {process: each for process, each in found.items() if "error" not in each}


def _report_wrong(group: Group, results: Results, operation: str) -> None:
    for process, each in results.items():
        for number in each["wrong_devices"]:
            device = _device(group, process, number)
            group.report.problem(f"{device} computes a wrong {operation}: {DRIVER}")


def _device(group: Group, process: int, number: int) -> str:
    return f"device {number} of process {process} on host {group.members[process].host}"


def _flops(rate: float) -> str:
    return f"{rate / 1e12:,.1f} TFLOP/s" if rate >= 1e12 else f"{rate / 1e9:.1f} GFLOP/s"
