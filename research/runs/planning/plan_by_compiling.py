"""Plans a model that the formulas do not cover, by compiling a few candidates as `inspect` does.

The first candidates are what a user gets without a plan: the config's mesh, and data parallelism.
The search then puts the blocks into a scan, which compiles fast. A mesh gets more remat, and then
more microbatches, until its step fits. If there is room left, it saves the outputs of attention and
narrow matmuls again. The other meshes are compiled with the settings of the fastest plan so far.
A scan can cost time, so promising candidates are also compiled without it. The fastest plan and
the first candidates then try the model's own precision, and remat. ZeRO-1 and ZeRO-2 come last.
"""

import math
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import pairwise, product
from typing import Any

import jax
from flax import nnx

from research.base.configuration import divisors, is_shipped
from research.cost.inspect_program import Inspection
from research.cost.planner.search import Plan, compiled_figures, ranked
from research.cost.planner.workload import Division
from research.cost.topology import compiling_for
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.system.hardware import Hardware
from research.models.stacks.blocks import find_blocks
from research.models.wrapping.building import abstract_module
from research.models.wrapping.pipeline_stages import repeated_blocks
from research.runs.planning.inspect import data_for_shapes, inspect_on
from research.runs.plots.console import ProgressBar
from research.runs.preparation.derived_settings import computing_model

CANDIDATES = 16
LARGEST_GAIN = 2.0
"""Largest factor in time or memory that a change of scan, remat or precision is assumed to gain."""
Settings = dict[str, Any]  # by their paths, such as `compute.remat`


class CompilingSearch:
    """A search that compiles at most `limit` steps for a `topology` of GPUs."""

    def __init__(self, experiment: Experiment, hardware: Hardware, topology: str, limit: int):
        self.experiment, self.hardware, self.topology = experiment, hardware, topology
        self.limit, self.data = limit, data_for_shapes(experiment)
        given, sizes = self.data.specification, experiment.batch_sizes.parts.values()
        specification = replace(given, example=given.example_of(self.data.unit))
        self.module = abstract_module(computing_model(experiment), specification)
        self.parameters = sum(w.size for w in jax.tree.leaves(nnx.state(self.module, nnx.Param)))
        self.units = max(sizes) * (given.shape[0] if self.data.unit == "tokens" else 1)
        self.rows = math.gcd(*sizes)  # a plan must divide every batch
        self.compiled: dict[Plan, Inspection] = {}
        self.progress = ProgressBar()
        self.forms: dict[Plan, Settings] = {}
        self.left_out: dict[str, str] = {}  # the reason, by a candidate's options

    def run(self, devices: int, state_bytes: int) -> list[Plan]:
        """Returns the plans that fit, fastest first, or raises UserError. A parameter has at least
        `state_bytes` in the training state."""
        forms, state = self._forms(), state_bytes * self.parameters
        for mesh in self._usual_meshes(devices):
            if self._holds_state(mesh, state):
                for form in forms:  # the first one that the model accepts
                    plan = self._compile(self._divided(mesh, 1), self._without_scan(form))
                    if plan or self._is_exhausted():
                        break
        usual = [*self.compiled]
        form = self._try_meshes(devices, state, forms)
        for plan in usual:
            if plan not in self._fitting():
                self._compile(self._smaller(plan), self.forms[plan])
        fitting = self._fitting()
        for plan in dict.fromkeys([*fitting[:1], *usual]):
            if plan in fitting and plan.time.total <= LARGEST_GAIN * fitting[0].time.total:
                self._try_own_precision(plan)
                self._try_more_remat(plan, form)
        if self.experiment.sharding.zero is None:
            self._try_stages_of_zero()
        if plans := self._fitting():
            return plans
        too_large = {plan.options for plan in self.compiled}
        reasons = [why for options, why in self.left_out.items() if options not in too_large]
        if not self.compiled:
            reason = max(reasons, key=reasons.count)
            raise UserError(f"no candidate works on {self.topology}: {reason}")
        least = min(self.compiled, key=lambda plan: plan.memory.total)
        hints = "".join(f"; {hint}" for hint in self.compiled[least].warnings[-1:])
        hints += "".join(f"; {len(reasons)} are left out, first: {why}" for why in reasons[:1])
        raise UserError(
            f"no candidate fits {self.topology}: {self._lack('the smallest', least.memory.total)} "
            f"({least.options}): use more --devices, or a smaller batch{hints}"
        )

    def _fitting(self) -> list[Plan]:
        return ranked(p for p in self.compiled if p.memory.total <= self.hardware.usable_memory)

    def _is_exhausted(self) -> bool:
        return len(self.compiled) == self.limit

    def _holds_state(self, mesh: Division, state: int) -> bool:
        """Returns whether a device holds its share of the `state`, or else leaves `mesh` out."""
        share = state * mesh.data * mesh.context / mesh.devices
        if share <= self.hardware.usable_memory:
            return True
        reason = f"{self._lack('the state', share)}: shard it over more devices"
        self.left_out[_options(self._settings(mesh))] = reason
        return False

    def _lack(self, what: str, size: float) -> str:
        usable = self.hardware.usable_memory / 1e9
        return f"{what} needs {size / 1e9:,.1f} GB on a device, but {usable:.1f} GB are usable"

    def _forms(self) -> list[Settings]:
        """Returns the settings of precision and blocks to try, the most promising first."""
        experiment, blocks = self.experiment, Settings()
        if is_shipped(type(model := experiment.model)):
            wanted = {"dtype": "bfloat16", "remat": "none"}
            return [{f"model.{name}": wanted[name] for name in wanted if hasattr(model, name)}, {}]
        if not experiment.compute.remat:
            blocks["compute.remat"] = "none"  # it implies a scan, if the model has equal blocks
        precision = {} if experiment.compute.dtype else {"compute.dtype": "bfloat16"}
        return [first | second for first, second in product((precision, {}), (blocks, {}))]

    def _without_scan(self, form: Settings) -> Settings:
        """Returns `form` without the scan that the search has added. A user's own scan stays."""
        if self.experiment.compute.runs_blocks:
            return form
        return {name: value for name, value in form.items() if name != "compute.remat"}

    def _kept_axes(self) -> Division:
        """Returns the config's axes that every candidate has."""
        named = self.experiment.mesh
        return Division(expert=max(named.expert, 1), context=max(named.context, 1))

    def _usual_meshes(self, devices: int) -> list[Division]:
        """Returns the config's mesh and data parallelism, if they fit the devices and the batch."""
        base = self._kept_axes()
        meshes = [replace(base, data=max(devices // base.devices, 1))]
        with suppress(UserError):  # the config may be for another number of devices
            sizes = self.experiment.mesh.sizes(devices)
            if sizes.pop("replica") == 1 and Division.of(sizes) not in meshes:
                meshes.insert(0, Division.of(sizes))
        return [mesh for mesh in meshes if self.rows % mesh.parts_of_batch == 0]

    def _meshes(self, devices: int, state: int) -> Iterator[Division]:
        """Yields the meshes of the search. Each depends on the plans that are compiled by then."""
        base, host = self._kept_axes(), self.hardware.devices_per_host
        free, rows = max(devices // base.devices, 1), self.rows // base.expert
        if rows % free == 0:
            yield from [replace(base, fsdp=free), replace(base, data=free)][:free]
            if host in divisors(free)[:-1] and state / host < self.hardware.usable_memory / 2:
                yield replace(base, data=free // host, fsdp=host)
        fitting = self._fitting()
        batch_axis = "data" if fitting and fitting[0].division.fsdp == 1 else "fsdp"

        def mesh_with(axis: str, size: int) -> Division:
            return Division.of(base.mesh | {batch_axis: free // size, axis: size})

        sizes = [size for size in divisors(free)[1:] if rows % (free // size) == 0]
        for size in sizes[:1]:
            yield mesh_with("tensor", size)
            stages = free // host if free // host in sizes and free <= 4 * host else size
            yield mesh_with("stage", stages)
        for smaller, size in pairwise(sizes):  # an axis grows for as long as that pays
            meshes = [plan.division for plan in self._fitting()]
            without_stages = [mesh for mesh in meshes if mesh.stage == 1]
            may_gain = not without_stages or without_stages[0].tensor == smaller
            # On all devices, `tensor` sends no gradients, so it can win where smaller sizes lose.
            if size <= host and (may_gain or size == free):
                yield mesh_with("tensor", size)
            without_tensor = [mesh for mesh in meshes if mesh.tensor == 1]
            if without_tensor and without_tensor[0].stage == smaller:
                yield mesh_with("stage", size)

    def _divided(self, mesh: Division, wanted: float) -> Division:
        """Returns `mesh` with at least the `wanted` microbatches, or else with the most."""
        stated = self.experiment.optimizer.microbatches
        wanted = max(wanted, 4 * mesh.stage if mesh.stage > 1 else 1)  # stages idle under 20 %
        counts = [stated] if stated > 1 else divisors(max(self.rows // mesh.parts_of_batch, 1))
        return replace(mesh, microbatches=next((n for n in counts if n >= wanted), counts[-1]))

    def _smaller(self, plan: Plan) -> Division:
        """Returns the mesh of `plan` with the microbatches at which its activations should fit."""
        memory = plan.memory
        room = max(self.hardware.usable_memory - memory.total + memory.activations, 1)
        return self._divided(plan.division, plan.division.microbatches * memory.activations / room)

    def _with_remat(self, form: Settings, remat: str) -> Settings:
        return {name: remat if name.endswith(".remat") else form[name] for name in form}

    def _try_meshes(self, devices: int, state: int, forms: list[Settings]) -> Settings:
        """Compiles the meshes of the search. Returns the first of `forms` that the model accepts,
        with the remat of the fastest plan."""
        microbatches, has_slow_scan = 1, False
        for mesh in self._meshes(devices, state):
            if not self._holds_state(mesh, state):
                continue
            mesh = self._divided(mesh, microbatches)
            if has_slow_scan and mesh.stage == 1:
                self._compile(mesh, self._without_scan(forms[0]))
                continue
            for form in forms:
                if self._climb(mesh, form):
                    best = (self._fitting() or [*self.compiled][-1:])[0]
                    forms = [self._with_remat(form, best.remat)]
                    if best.division.stage == 1:  # a pipeline has microbatches for its own sake
                        microbatches = best.division.microbatches
                    break
                if self._is_exhausted():  # the report names each skipped mesh once
                    break
            has_slow_scan |= self._try_without_scans()
        return forms[0]

    def _climb(self, mesh: Division, form: Settings) -> bool:
        """Saves ever more memory on `mesh`, until a plan fits. Returns whether any compiled."""
        plan = lighter = self._known(mesh, form) or self._compile(mesh, form)
        if plan is None or self._fitting():
            return plan is not None
        for remat in ("dots_without_batch", "full") if "none" in form.values() else ():
            if not self._fitting():
                lighter, plan = plan, self._compile(mesh, self._with_remat(form, remat)) or plan
        if self._ignores_remat(mesh):
            plan = self._known(mesh, form)
            lighter = None
        while plan and not self._fitting():
            plan = self._compile(self._smaller(plan), self._with_remat(form, plan.remat))
        if plan and plan.remat == "full" and "none" in form.values():
            for level in "attention_output", "narrow_dots":  # each saves more than the one before
                fuller = self._compile(plan.division, self._with_remat(form, level))
                if fuller not in self._fitting():
                    break
        if lighter and self._fitting():  # microbatches may be faster than the last degree of remat
            self._compile(self._smaller(lighter), self._with_remat(form, lighter.remat))
        return True

    def _ignores_remat(self, mesh: Division) -> bool:
        """Returns whether full remat has changed neither time nor memory of a step on `mesh`."""
        plans = [plan for plan in self.compiled if plan.division.mesh == mesh.mesh]
        without = {(plan.time.total, plan.memory.total) for plan in plans if plan.remat == "none"}
        return any(
            (plan.time.total, plan.memory.total) in without
            for plan in plans
            if plan.remat == "full"
        )

    def _try_without_scans(self) -> bool:
        """Compiles each plan without remat also without its scan, if it may then be the best.
        Returns whether one of these fits, and is faster than with the scan."""
        has_gained = False
        for plan, form in [*self.forms.items()]:
            if form.get("compute.remat") != "none" or plan.division.stage > 1:
                continue
            may_fit = plan.memory.total <= LARGEST_GAIN * self.hardware.usable_memory
            fastest = min((other.time.total for other in self._fitting()), default=math.inf)
            if may_fit and plan.time.total <= LARGEST_GAIN * fastest:
                unrolled = self._compile(plan.division, self._without_scan(form))
                if unrolled and unrolled in self._fitting():
                    has_gained |= unrolled.time.total < plan.time.total
        return has_gained

    def _try_own_precision(self, plan: Plan) -> None:
        """Compiles `plan` without bfloat16, whose conversions slow a small model down."""
        is_narrow_anyway = getattr(self.experiment.model, "dtype", None) == "bfloat16"
        # Matmuls take twice as long in float32, which the rest of the step would have to save.
        if not is_narrow_anyway and plan.time.matmuls < plan.time.total / 2:
            self._compile(plan.division, _without_precision(self.forms[plan]))

    def _try_more_remat(self, plan: Plan, form: Settings) -> None:
        """Gives a `plan` without remat the scan of `form` and remat, for as long as that pays.
        Recomputing an activation can be cheaper than storing and reading it."""
        has_choice = any(name.endswith(".remat") for name in form)
        if plan.remat != "none" or not has_choice or self._ignores_remat(plan.division):
            return
        for level in "dots_without_batch", "full":
            scan = self._with_remat(_without_precision(form), level)
            lighter = self._compile(plan.division, self.forms[plan] | scan)
            if lighter is None or lighter.time.total >= plan.time.total:
                return
            plan = lighter

    def _try_stages_of_zero(self) -> None:
        """Compiles ZeRO-1 for two plans with `fsdp`, and ZeRO-2 for the better one of them."""
        tried: dict[Plan, Plan] = {}  # the plan with ZeRO-3, by that with ZeRO-1
        sharded = [plan for plan in self._fitting() if plan.division.fsdp > 1]
        # With ZeRO-3, a pipeline gathers for each of its many microbatches, so it gains most.
        sharded[1:] = sorted(sharded[1:], key=lambda plan: plan.division.stage == 1)
        for plan in sharded:
            form = self.forms[plan] | {"sharding.zero": 1}
            reason = self._against_whole_weights(plan)
            if reason or len(tried) == 2:
                options = f"{plan.options} --sharding.zero 1"
                self.left_out[options] = reason or "ZeRO-1 and ZeRO-2 are tried for two plans only"
            elif first := self._compile(plan.division, form):
                tried[first] = plan
        for first in ranked(tried)[:1]:
            plan = tried[first]
            stored, shards = (sum(w.bytes for w in self.compiled[p].placed) for p in (first, plan))
            # ZeRO-2 differs only in the weights that ZeRO-1 stores whole: those used in float32.
            if stored - shards > 0.01 * shards * plan.division.fsdp:
                self._compile(plan.division, self.forms[plan] | {"sharding.zero": 2})

    def _against_whole_weights(self, plan: Plan) -> str:
        """Returns why stages 1 and 2 of ZeRO cannot make `plan` the fastest, or an empty text."""
        mesh, memory, time = plan.division, plan.memory, plan.time
        whole = memory.parameters / 2 + memory.gradients * (mesh.microbatches > 1)  # 16 and 32 bits
        if (size := memory.total + (mesh.fsdp - 1) * whole) > self.hardware.usable_memory:
            return self._lack("by an estimate, ZeRO-1 or ZeRO-2", size)
        computing = time.total * (1 - time.communication / (time.total - time.idle))
        if 1.01 * computing > self._fitting()[0].time.total:
            return "ZeRO-1 and ZeRO-2 save collectives, but even without any it would not be faster"
        return ""

    def _settings(self, mesh: Division) -> Settings:
        named, sizes = vars(self.experiment.mesh), {"replica": 1} | mesh.mesh
        return {f"mesh.{a}": n for a, n in sizes.items() if n > 1 or a == "data" or named[a] != 1}

    @cached_property
    def _has_blocks(self) -> bool:
        is_named = self.experiment.pipeline.blocks or find_blocks(self.module)
        return bool(is_named or repeated_blocks(self.module))

    def _candidate(self, mesh: Division, form: Settings) -> Settings:
        if form.get("compute.remat") == "none" and not self._has_blocks:
            form = self._without_scan(form)
        return self._settings(mesh) | {"optimizer.microbatches": mesh.microbatches} | form

    def _known(self, mesh: Division, form: Settings) -> Plan | None:
        """Returns the plan of a candidate that is already compiled."""
        options = _options(self._candidate(mesh, form))
        return next((plan for plan in self.compiled if plan.options == options), None)

    def _compile(self, mesh: Division, form: Settings) -> Plan | None:
        """Returns the plan of a candidate, or None if it is known, refused or over the limit."""
        settings = self._candidate(mesh, form)
        options, done = _options(settings), len(self.compiled)
        if options in self.left_out or self._known(mesh, form):
            return None
        if self._is_exhausted():
            self.left_out[options] = f"--compile {self.limit} allows no further candidate"
            return None
        self.progress(done, self.limit, options)
        try:
            (experiment := self.experiment.replace(settings)).check()
            with compiling_for(self.topology) as devices:
                found = inspect_on(experiment, devices, self.data, self.hardware)
        except Exception as error:  # a user's code may refuse a type or a mesh in any way
            kind = "" if isinstance(error, UserError) else f"{type(error).__name__}: "
            self.left_out[options] = kind + " ".join(str(error).split())[:400]
            return None
        assert found.time is not None, "the hardware is known"
        remat: Any = experiment.compute.remat or form.get("model.remat", "none")
        idle = found.pipeline.bubble if found.pipeline and not found.pipeline.skips_idle else 0
        figures = compiled_figures(found.memory, found.time, idle)
        speed, zero = self.units / found.time.total, experiment.sharding.zero or 3
        plan = Plan(mesh, remat, *figures, None, speed, found.utilization, options, zero)
        self.compiled[plan], self.forms[plan] = found, form
        if plan not in self._fitting():
            self.left_out[options] = self._lack("the step", plan.memory.total)
        return plan


def _without_precision(form: Settings) -> Settings:
    return {name: value for name, value in form.items() if not name.endswith(".dtype")}


def _options(settings: Settings) -> str:
    return " ".join(f"--{name} {shlex.quote(str(value))}" for name, value in settings.items())
