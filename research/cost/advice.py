"""Says what limits an inspected step, and which one change of its settings should help most.

Each rule estimates its gain from the inspection's own times and sizes, and compiles nothing.
A step that does not fit gets the cheapest change that makes it fit. Any other step gets the change
that saves most time, and that fits too. No rule changes the batch or the number of devices.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from research.base.configuration import divisors
from research.cost.inspect_program import Choices, Inspection
from research.cost.plans import PlannedTime
from research.hosts.system.hardware import Hardware, calibrated
from research.parallel.layer_stacks.remat import REPEATS_MLP

SMALLEST_GAIN = 0.05
"""Share of a step's time below which a gain is within the error of its estimate."""


@dataclass(frozen=True)
class Change:
    """Other settings for a step, with their estimated effect."""

    settings: dict[str, str | int | None]  # by their paths in an experiment, such as `mesh.fsdp`
    reason: str
    seconds: float = 0.0  # that a step saves
    bytes: float = 0.0  # that a device saves; negative if it needs more


class Limit(NamedTuple):
    """The part of a step that takes longest."""

    name: str
    seconds: float


def parts_of_time(inspection: Inspection) -> PlannedTime:
    """Returns the time of a step, with that of idle stages apart."""
    time, pipeline = inspection.time, inspection.pipeline
    assert time is not None, "the hardware is known"
    if pipeline is None:
        return PlannedTime(time.matmuls, time.memory, time.communication, idle=0.0)
    if pipeline.skips_idle:  # an idle stage waits for a message
        waiting = sum(time.causes.waiting.values())
        return PlannedTime(time.matmuls, time.memory, waiting, time.communication - waiting)
    busy = 1 - pipeline.bubble  # in lockstep, an idle stage runs the same kernels
    parts = busy * time.matmuls, busy * time.memory, busy * time.communication
    return PlannedTime(*parts, idle=pipeline.bubble * time.total)


def limit_of(time: PlannedTime) -> Limit:
    """Returns the part of a step's `time` that takes longest."""
    limits = [
        Limit("matmuls", time.matmuls),
        Limit("memory traffic", time.memory),
        Limit("communication", time.communication),
        Limit("idle stages", time.idle),
    ]
    return max(limits, key=lambda limit: limit.seconds)


def best_change(inspection: Inspection, gpu: Hardware) -> Change | None:
    """Returns the change that should help most on this `gpu`, or None if no rule finds one."""
    if inspection.choices is None or inspection.time is None:
        return None
    rules = _Rules(inspection, inspection.choices, gpu)
    room = gpu.usable_memory - inspection.memory.total
    if room < 0:
        savings = [change for change in rules.for_memory(-room) if change.bytes > 0]
        largest = max(savings, key=lambda change: change.bytes, default=None)
        return next((change for change in savings if change.bytes >= -room), largest)
    smallest = SMALLEST_GAIN * inspection.time.total
    gains = [c for c in rules.for_time() if c.seconds >= smallest and -c.bytes <= room]
    return max(gains, key=lambda change: change.seconds, default=None)


class _Rules:
    """The changes that apply to one step."""

    def __init__(self, inspection: Inspection, choices: Choices, gpu: Hardware):
        assert inspection.time is not None
        self.inspection = inspection
        self.choices = choices
        self.gpu = gpu
        self.rates = calibrated(gpu)
        self.mesh = inspection.mesh
        self.memory = inspection.memory
        self.causes = inspection.time.causes
        self.state = self.memory.parameters + self.memory.gradients + self.memory.optimizer
        self.remat = f"{choices.section}.remat"
        batch_parts = math.prod(self.mesh[axis] for axis in ("replica", "data", "fsdp", "expert"))
        self.rows = (choices.rows or 0) // batch_parts
        """Rows of a batch on one device, or 0 if their division must stay."""

    # Memory ---------------------------------------------------------------------------------------

    def for_memory(self, missing: float) -> Iterator[Change]:
        """Yields the ways to save memory, those that cost the least time first."""
        data, fsdp, microbatches = self.mesh["data"], self.mesh["fsdp"], self.choices.microbatches
        if self.rows and data > 1:
            sharded = {"mesh.data": 1, "mesh.fsdp": data * fsdp}
            reason = "`data` replicates the weights and the optimizer's state"
            yield Change({**sharded}, reason, bytes=self.state * (1 - 1 / data))
        if self.rows and fsdp > 1 and self.choices.zero < 3:
            reason = f"ZeRO-{self.choices.zero} replicates the weights"
            saved = self.memory.parameters * (1 - 1 / fsdp)
            yield Change({"sharding.zero": 3}, reason, bytes=saved)
        if more := self._more_microbatches():
            # Accumulation needs a second copy of the gradients.
            sums = self.memory.gradients if microbatches == 1 else 0
            savings = {n: self.memory.activations * (1 - microbatches / n) - sums for n in more}
            count = next((n for n in more if savings[n] >= missing), more[-1])
            reason = "activations shrink with the microbatch"
            yield Change({"optimizer.microbatches": count}, reason, bytes=savings[count])
        if self.choices.may_recompute and self.choices.remat != "full":
            saved = min(sum(each.bytes for each in self.inspection.saved), self.memory.activations)
            reason = "the layers save their results for the backward pass"
            # The blocks' inputs and the results of one block remain.
            yield Change({self.remat: "full"}, reason, bytes=0.75 * saved)

    def _more_microbatches(self) -> list[int]:
        """Returns the multiples of the number of microbatches that divide a device's rows."""
        count = self.choices.microbatches
        return [n for n in divisors(max(self.rows, 1)) if n > count and n % count == 0]

    # Time -----------------------------------------------------------------------------------------

    def for_time(self) -> Iterator[Change]:
        """Yields the ways to save time."""
        yield from self._bfloat16()
        yield from self._less_remat()
        if self.rows:
            yield from self._without_tensor()
            yield from self._zero_2()
            yield from self._fewer_microbatches()
            yield from self._smaller_bubble()

    def _moving(self, size: float) -> float:
        """Returns the seconds in which a device reads or writes `size` bytes."""
        return size / self.rates.memory

    def _waiting(self, axis: str) -> float:
        waiting = self.causes.waiting
        return sum(seconds for axes, seconds in waiting.items() if axis in axes.split(" × "))

    def _waiting_for_statistics(self) -> float:
        """Returns the part of the wait for `fsdp` that no stage of ZeRO saves: each microbatch
        all-reduces its sums over examples, such as a covariance."""
        rows = [row for row in self.inspection.messages if "fsdp" in row["axes"]]
        sums = (row for row in rows if row["collective"] == "all-reduce" and not row["parameter"])
        sent = sum(row["sent"] for row in sums if row["calls"] >= self.choices.microbatches)
        return self._waiting("fsdp") * sent / max(sum(row["sent"] for row in rows), 1)

    def _bfloat16(self) -> Iterator[Change]:
        if self.choices.may_narrow and self.gpu.has_bfloat16 and self.causes.float32_matmuls:
            # Each microbatch converts the weights to 16 bits, and their gradients back.
            converting = self._moving(3 * self.memory.gradients * self.choices.microbatches)
            yield Change(
                {f"{self.choices.section}.dtype": "bfloat16"},
                "the matmuls run in float32; bfloat16 changes the numbers, so compare the loss",
                self.causes.float32 - converting,
            )

    def _less_remat(self) -> Iterator[Change]:
        remat, copies = self.choices.remat, self.causes.copies_in_loops
        has_stages = self.mesh["stage"] > 1
        keeps_scan = self.choices.has_own_scan or has_stages
        if remat == "none" and not keeps_scan:
            reason = "the scan over the blocks copies what they save"
            yield Change({self.remat: None}, reason, copies)
        if remat in (None, "none") or not self.causes.recomputation:
            return
        # Without remat, a scan also stores each elementwise result, which is slower than to
        # recompute it. So the least remat for a scan is `dots`.
        if keeps_scan and remat not in REPEATS_MLP:
            return
        results = self.causes.recomputed_bytes
        # A scan copies each saved result into its stack, and out of it again.
        gain = self.causes.recomputation + (-self._moving(4 * results) if keeps_scan else copies)
        held = results if has_stages else results / self.choices.microbatches
        reason = "the backward pass recomputes results for which there is room"
        yield Change({self.remat: "dots" if keeps_scan else None}, reason, gain, -held)

    def _without_tensor(self) -> Iterator[Change]:
        tensor = self.mesh["tensor"]
        if tensor == 1 or self.rows % (tensor * self.choices.microbatches):
            return
        axis = "fsdp" if self.mesh["fsdp"] > 1 else "data"
        whole = self.memory.gradients * tensor
        if axis == "data":  # every device sums and updates whole weights
            added = self.state * (tensor - 1)
            sent = 2 * (whole - self.memory.gradients)
        else:  # two all-gathers and a reduce-scatter, for each microbatch
            added = 0
            sent = (
                3 * (whole - self.memory.gradients) * self.mesh["fsdp"] * self.choices.microbatches
            )
        cost = self._moving(2 * added) + self.rates.slowdown * sent / self._bandwidth()
        yield Change(
            {"mesh.tensor": 1, f"mesh.{axis}": self.mesh[axis] * tensor},
            "`tensor` sends activations in every layer",
            self._waiting("tensor") - cost,
            -added,
        )

    def _bandwidth(self) -> float:
        """Returns the bytes per second that a device sends in a ring of all devices."""
        devices = math.prod(self.mesh.values())
        peak = self.gpu.across_hosts(devices, self.gpu.devices_per_host, to_all=False)
        return self.rates.network * peak

    def _zero_2(self) -> Iterator[Change]:
        data, fsdp, microbatches = self.mesh["data"], self.mesh["fsdp"], self.choices.microbatches
        gathered = 0.5 if self.choices.gathers_16_bits else 1.0  # share of the weights' bytes
        if fsdp == 1 and data > 1:
            # An update reads the gradients, and reads and writes the weights and the state.
            update = self._moving(3 * self.memory.gradients + 2 * self.memory.optimizer)
            # Nothing hides the all-gather of the weights at the beginning of a step.
            gather = gathered * self.memory.gradients / self._bandwidth()
            yield Change(
                {"mesh.data": 1, "mesh.fsdp": data, "sharding.zero": 2},
                "every device repeats the whole update of the optimizer",
                (update - gather) * (1 - 1 / data),
            )
        elif fsdp > 1 and self.choices.zero == 3 and microbatches > 1:
            whole = (fsdp - 1) * self.memory.gradients
            # Each microbatch then converts whole weights and adds to whole gradients, and one
            # exchange remains.
            cost = self._moving(4 * whole * microbatches)
            cost += (1 + gathered) * whole / self._bandwidth()
            yield Change(
                {"sharding.zero": 2},
                "ZeRO-3 all-gathers the weights for every microbatch",
                self._waiting("fsdp") - self._waiting_for_statistics() - cost,
                -2 * whole,
            )

    def _per_microbatch(self) -> float:
        """Returns the seconds that a microbatch takes whatever its size: two passes read the
        weights, and their gradients are written and added. ZeRO-3 also sends them."""
        count = self.choices.microbatches
        weights: float = self.memory.gradients * self.mesh["fsdp"]
        if self.choices.zero == 3:
            sending = self._waiting("fsdp")
            # Some tables are never gathered. Other weights travel with at least half their bytes.
            rows = [row for row in self.inspection.messages if "fsdp" in row["axes"]]
            gathered = sum(row["sent"] for row in rows if row["collective"] == "all-gather")
            weights = min(weights, self.memory.gradients + 2 * gathered / count)
        else:
            sending = self._waiting_for_statistics()
        assert self.inspection.time is not None
        return min(self._moving(5 * weights) + sending / count, self.inspection.time.total / count)

    def _fewer_microbatches(self) -> Iterator[Change]:
        count = self.choices.microbatches
        for fewer in divisors(count)[:-1] if self.mesh["stage"] == 1 else ():
            yield Change(
                {"optimizer.microbatches": fewer},
                "every microbatch reads the weights and adds up their gradients",
                (count - fewer) * self._per_microbatch(),
                -self.memory.activations * (count / fewer - 1),
            )

    def _smaller_bubble(self) -> Iterator[Change]:
        count, idle = self.choices.microbatches, parts_of_time(self.inspection).idle
        for more in self._more_microbatches()[:3] if idle else ():
            yield Change(
                {"optimizer.microbatches": more},
                "stages are idle while the pipeline fills and drains",
                idle * (1 - count / more) - (more - count) * self._per_microbatch(),
            )
