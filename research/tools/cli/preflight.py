"""The subcommands that examine a config before it is trained.

research check   finds mistakes in the config
research plan    finds the fastest meshes for a number of accelerators, without using one
"""

import argparse
import json
import re
from typing import TYPE_CHECKING

from research.base.configuration import NonNegativeInt, PositiveFloat, PositiveInt
from research.errors import UserError
from research.hosts.group import processes
from research.hosts.system.hardware import GPUS, HARDWARE
from research.tools.cli.commands import DEVICES, connected_target, read_target
from research.tools.cli.options import Parser, load_config, number

if TYPE_CHECKING:
    from research.cost.plans import Budget


CHECKED_DEVICES = 8
"""Number of virtual devices for `research check`."""


def check(command: str, parser: Parser, rest: list[str]) -> int:
    """Compares small versions of an experiment on virtual devices, or compiles it for others."""
    parser.add_argument(
        "--topology",
        help="instead, compile at full size for these GPUs or TPUs, such as h100:8 or v5e:2x4, "
        "which need not exist",
    )
    parser.add_argument("--real-devices", action="store_true", help="use this machine's devices")
    target, options, fields = connected_target(command, parser, rest)
    if options.real_devices and (options.topology or options.cpu_devices or processes.count() > 1):
        raise UserError("--real-devices needs one process, without --topology and --cpu-devices")
    if options.topology is not None:
        if options.cpu_devices:
            raise UserError("--topology defines the devices: leave out --cpu-devices")
        from research.tools.checks import check_topology

        experiment = load_config(target, fields, f"research check {target}")
        return 1 if check_topology(experiment, options.topology) else 0
    if options.cpu_devices is None and not options.real_devices:
        processes.initialize(CHECKED_DEVICES)
    from research.parallel.spmd.compilation import optimizations
    from research.tools.checks import check_experiment

    with optimizations(options.real_devices):  # on CPUs, most of the time is compilation
        experiment = load_config(target, fields, f"research check {target}")
        return 1 if check_experiment(experiment) else 0


UNITS = {"": 1.0, "M": 1e6, "B": 1e9, "T": 1e12}


def plan(command: str, parser: Parser, rest: list[str]) -> int:
    """Prints the fastest plans, fastest first."""
    parser.add_argument(
        "--hardware",
        default="h200",
        help=f"{', '.join(HARDWARE)}, or the file of `research doctor --json FILE` (h200)",
    )
    parser.add_argument(
        "--devices",
        type=DEVICES,
        help="number of devices (as in the doctor's report, or else in the mesh of the config)",
    )
    parser.add_argument(
        "--budget",
        type=budget,
        help="length of the run: hours of device time such as 5000h, or tokens such as 300B (the "
        "steps of the config)",
    )
    parser.add_argument(
        "--network",
        type=number(PositiveFloat),
        metavar="GBIT",
        help="bandwidth between hosts, in Gbit/s per GPU; also shows which period of DiLoCo pays",
    )
    parser.add_argument(
        "--power",
        type=number(PositiveFloat),
        metavar="WATTS",
        help="power limit of a GPU (that of its data sheet)",
    )
    parser.add_argument(
        "--failures",
        type=number(PositiveFloat),
        default=50_677.0,
        metavar="HOURS",
        help="mean time between the failures of one GPU (50,677, as for Llama 3 405B)",
    )
    parser.add_argument(
        "--top", type=number(PositiveInt), default=10, help="number of plans to print (10)"
    )
    parser.add_argument(
        "--compile",
        type=number(NonNegativeInt),
        metavar="N",
        help="compile N of the fastest plans, and show their programs' memory and time; needs the "
        "extra `gpu-compiler`, but no GPU; with 0, formulas rank all meshes in seconds (6)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    target, options, fields = read_target(command, parser, rest)
    if options.compile and (options.network or options.power):
        raise UserError(
            f"--compile {options.compile} reads programs for the usual hardware: "
            "leave out --power and --network"
        )
    if options.compile and options.hardware not in GPUS:
        raise UserError(
            f"--compile {options.compile} estimates programs for {', '.join(GPUS)}, but --hardware "
            f"is {options.hardware}: change it, or leave out --compile"
        )
    from research.runs.planning.plan import hardware_named, plan_experiment
    from research.runs.plots.planning import print_planning

    experiment = load_config(target, fields, f"research plan {target}")
    hardware, reported = hardware_named(options.hardware, options.network, options.power)
    planning = plan_experiment(
        experiment,
        hardware,
        options.devices or reported or experiment.mesh.named_devices,
        options.failures,
        options.budget,
        with_replicas=options.network is not None,
        num_compiled=options.compile,
    )
    if options.json:
        print(json.dumps(planning.to_json(), indent=1))
    else:
        print_planning(planning, options.top)
    return 0


def budget(text: str) -> "Budget":
    """Reads hours of device time, such as 5000h, or a number of tokens, such as 300B."""
    from research.cost.plans import Budget

    found = re.fullmatch(r"(\d+(?:\.\d*)?(?:e\d+)?)(h|[MBT]?)", text)
    if found is None or not float(found[1]):
        raise argparse.ArgumentTypeError(
            f"must be hours of device time such as 5000h, or tokens such as 300B, but is {text!r}"
        )
    amount = float(found[1])
    return Budget(hours=amount) if found[2] == "h" else Budget(tokens=amount * UNITS[found[2]])
