"""Goodput with failures: a simulation of three ways to train, in virtual time.

N devices are in hosts of g. Each device fails at random with a mean time M between failures, so
some device fails every M/N on average. Goodput is the useful work, as a share of the work of N
devices without failures. A failed host returns after R.

**Synchronous.** All devices stop. The work since the last checkpoint is lost, and the run restarts
on a spare host after C_restart. Saving takes C_save, and happens every τ = √(2·C_save·M/N) (Young
1974, "A first order approximation to the optimum checkpoint interval", eq. 3), but at least once
per hour. So for rare failures 1 - goodput ≈ √(2·C_save·N/M) + C_restart·N/M.

**Elastic.** All devices stop for C_recovery, and repeat the work since the last snapshot, s/2 on
average. Then they continue without the host. When it returns, they stop for C_recovery again.

**DiLoCo with a quorum** (Douillard et al. 2023, arXiv:2311.08105; decoupled: arXiv:2604.21428). The
devices form W islands, each of them elastic. A failure stops only one island, and the others do not
wait. If all hosts of an island fail, its work since the last exchange is lost.

Assumptions: failures are independent and do not hit hosts that are already away; spare hosts are
available at once; the work of an island is worth the same, however many others take part; networks
and controllers never fail.
"""

import math
from dataclasses import dataclass

import numpy as np


@dataclass(frozen=True)
class Assumptions:
    """Times are in seconds. The defaults describe a large run: 419 unexpected interruptions in 54
    days on 16,384 GPUs (Llama 3, arXiv:2407.21783, section 3.3.4)."""

    between_failures: float = 54 * 86400 * 16384 / 419
    """M: mean time between the failures of one device."""

    devices_per_host: int = 8
    """g: number of devices that fail together."""

    repair_seconds: float = 3600.0
    """R: time until a failed host returns."""

    restart_seconds: float = 300.0
    """C_restart: time to restart a synchronous run."""

    save_seconds: float = 30.0
    """C_save: time that training stops for a checkpoint."""

    recovery_seconds: float = 15.0
    """C_recovery: time until the next step of an elastic run."""

    snapshot_every: float = 10.0
    """s: time between two snapshots in memory."""

    islands: int = 64
    """W: number of DiLoCo's islands (at most the number of hosts)."""

    exchange_every: float = 600.0
    """Time between two exchanges of the islands."""

    longest_interval: float = 3600.0
    """Maximum time between two checkpoints."""


METHODS = ("synchronous", "elastic", "diloco")


def goodput(method: str, devices: int, assumptions: Assumptions, days: float, seed: int) -> float:
    """Simulates the failures of a cluster, and returns the share of its time that is useful.

    Args:
        method: how training recovers: "synchronous", "elastic" or "diloco".
        devices: number of devices.
        assumptions: the rate of failures, and the times of saves, restarts and repairs.
        days: length of the simulated run.
        seed: seed of the failures.

    Returns:
        The goodput, from 0 to 1: the work that is kept, divided by the work without failures.

    Example:
        >>> from research.comparison import Assumptions, goodput
        >>> restarts = goodput("synchronous", 16_384, Assumptions(), days=30, seed=0)
        >>> restarts < goodput("elastic", 16_384, Assumptions(), days=30, seed=0)
        True
    """
    random = np.random.default_rng([seed, devices, METHODS.index(method)])
    if method == "synchronous":
        return _synchronous(devices, assumptions, days * 86400, random)
    if method == "elastic":
        return _elastic(devices, assumptions, days * 86400, random)
    islands = max(min(assumptions.islands, devices // assumptions.devices_per_host), 1)
    goodputs = [
        _elastic(devices // islands, assumptions, days * 86400, random, assumptions.exchange_every)
        for _ in range(islands)
    ]
    return float(np.mean(goodputs))


def interval(devices: int, assumptions: Assumptions) -> float:
    """Returns τ, the work between two checkpoints (seconds)."""
    mean = assumptions.between_failures / devices
    return min(math.sqrt(2 * assumptions.save_seconds * mean), assumptions.longest_interval)


def _synchronous(
    devices: int, assumptions: Assumptions, horizon: float, random: np.random.Generator
) -> float:
    """Simulates one failure after another. Each one loses the work since the last checkpoint."""
    mean = assumptions.between_failures / devices
    work, cycle = (
        interval(devices, assumptions),
        interval(devices, assumptions) + assumptions.save_seconds,
    )
    now = kept = 0.0
    while now < horizon:
        failure_in = random.exponential(mean)
        kept += work * math.floor(min(failure_in, horizon - now) / cycle)
        if now + failure_in >= horizon:  # the end is not a failure, so unfinished work counts
            kept += min(work, (horizon - now) % cycle)
            break
        now += failure_in + assumptions.restart_seconds
        while random.exponential(mean) < assumptions.restart_seconds:  # fails during the restart
            now += assumptions.restart_seconds
    return kept / horizon


def _elastic(
    devices: int,
    assumptions: Assumptions,
    horizon: float,
    random: np.random.Generator,
    exchange_every: float = 0.0,
) -> float:
    """Simulates one change after another: hosts fail and return."""
    hosts = max(devices // assumptions.devices_per_host, 1)
    mean = assumptions.between_failures * hosts / devices  # of one host
    active, now, kept = hosts, 0.0, 0.0
    returns: list[float] = []  # times at which failed hosts return, in order
    while now < horizon:
        failure = now + (random.exponential(mean / active) if active else math.inf)
        change = min(failure, returns[0] if returns else math.inf, horizon)
        kept += active / hosts * (change - now)
        now = change
        if now >= horizon:
            break
        if change == failure:
            lost = min(random.uniform(0, assumptions.snapshot_every), kept)
            kept -= active / hosts * lost
            active -= 1
            returns.append(now + assumptions.repair_seconds)
            if active == 0:  # no host has a copy of the state
                kept -= min(random.uniform(0, exchange_every), kept) / hosts
        else:
            returns.pop(0)
            active += 1
        now += min(assumptions.recovery_seconds, horizon - now) if active else 0.0
    return kept / horizon
