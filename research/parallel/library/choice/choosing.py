"""Chooses a plan for the devices that are there. It depends only on shapes and on the kind and the
number of the devices, so all processes agree, and a resume gets the same plan."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple, Protocol

import jax
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.base import Tree
from research.base.configuration import divisors, multiples_near
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.hosts.group.processes import gather_from_processes
from research.hosts.system.hardware import Hardware, hardware_like
from research.parallel.library.choice.counts import Counts, matmuls_of, splits_of
from research.parallel.library.choice.ranking import (
    Estimate,
    Formulas,
    Open,
    Plan,
    plans_for,
)
from research.parallel.library.frozen_weights import find_weights, leaves_of
from research.parallel.library.settings import Settings
from research.parallel.library.trees import hide_static, restore_static, shapes_of
from research.parallel.library.user_loss import UserLoss
from research.parallel.microbatches import phases
from research.parallel.microbatches.planning import Request, plan_for

ADAM_STATE = 2
"""Bytes of Adam's state for each byte of the weights."""
LARGEST_TENSOR = 16
"""Number of devices up to which `tensor` is tried. Each size takes a pass over the program."""
FALLBACKS = 3
"""Number of further plans that are compiled before the one with the least memory."""


class Optimizer(Protocol):
    """Any optimizer of optax."""

    def init(self, parameters: Tree, /) -> Tree: ...


class Problem(NamedTuple):
    """A loss with the shapes of its arguments, and all that the user has stated."""

    loss: UserLoss
    parameters: Tree
    batch: Tree
    others: tuple[Tree, ...]
    settings: Settings
    """The settings on a mesh of one device."""
    values: Open
    optimizer: Optimizer | None


class Choice:
    """The best plan for a `problem` on some `devices`.

    Raises UserError if no plan has room for the weights and the optimizer's state.
    """

    def __init__(self, problem: Problem, devices: Sequence[jax.Device]):
        self._problem = problem
        self._example = shapes_of(
            problem.loss.arguments(problem.parameters, problem.batch, problem.others, {})
        )
        self._hardware = _hardware_of(devices)
        self.memory_gb = problem.settings.memory_gb or _memory_gb(devices, self._hardware)
        """The memory of each device (None: unknown, as on CPUs)."""
        self._counts = self._count(len(devices))
        self.devices = devices[: self._usable(devices)]
        plans = plans_for(self._counts, len(self.devices), problem.values)
        self.ranking = Formulas(self._counts, self._hardware).ranked(plans)
        self.best = self._choose()

    def _count(self, devices: int) -> Counts:
        problem = self._problem
        loss = problem.loss
        settings = problem.settings
        settings.check_batch(self._example.batch)
        jaxpr = loss.jaxpr(self._example, settings.mesh)
        arguments = loss.hide_static(problem.parameters), *hide_static(problem.others)
        weights = find_weights(
            loss, self._example, leaves_of(shapes_of(arguments)), jaxpr, settings
        )
        shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in weights.leaves]
        trained = shapes[: len(weights.trained)]
        sizes = [size for size in range(2, LARGEST_TENSOR + 1) if devices % size == 0]
        return Counts(
            rows=jax.tree.leaves(self._example.batch)[0].shape[0],
            trained=trained,
            frozen=shapes[len(trained) :],
            state_factor=self._state_factor(trained),
            matmuls=[*matmuls_of(jaxpr, rounds=settings.dtype is not None)],
            splits=splits_of(weights.jaxpr, len(shapes), sizes),
        )

    def _state_factor(self, trained: Sequence[jax.ShapeDtypeStruct]) -> float:
        optimizer = self._problem.optimizer
        if optimizer is None:
            return ADAM_STATE
        if not callable(getattr(optimizer, "init", None)):
            raise UserError(
                f"optimizer={optimizer!r:.60} has no `init`: pass one of optax, such as "
                "optax.adam(1e-3)"
            )
        parameters = restore_static(self._problem.loss.like_parameters(trained), as_none=True)
        return _bytes(jax.eval_shape(optimizer.init, parameters)) / max(_bytes(trained), 1)

    def _usable(self, devices: Sequence[jax.Device]) -> int:
        """Returns the number of `devices` that can share the work, and warns if others idle."""
        count = len(devices)
        values = self._problem.values
        usable = next(n for n in range(count, 0, -1) if any(plans_for(self._counts, n, values)))
        if usable == count:
            return count
        rows = self._counts.rows
        fix = f"use {multiples_near(rows, count * (values.microbatches or 1))} examples"
        cause = f"{count} devices divide neither a batch of {rows} examples nor the model"
        # All processes must take part in a step, and some chips of a TPU form no slice.
        if len({device.process_index for device in devices}) > 1 or devices[0].platform == "tpu":
            raise UserError(f"{cause}: {fix}, and mask any padding in the loss")
        warn_once(f"only {usable} devices work, because {cause}: {fix}")
        return usable

    def _choose(self) -> Estimate:
        room = self._room
        with_state = [estimate for estimate in self.ranking if estimate.state_bytes <= room]
        if not with_state and self.memory_gb is not None:
            raise UserError(self._lack_of_memory())
        fitting = (estimate for estimate in with_state if estimate.bytes <= room)
        # The estimate of the activations is rough, so the compiled step may still fit.
        smallest = sorted(self.ranking, key=lambda estimate: estimate.bytes)
        return next(filter(self._keeps_results, [*fitting, *smallest]))

    @property
    def _room(self) -> float:
        return self._hardware.usable_memory if self.memory_gb is None else self.memory_gb * 1e9

    def _lack_of_memory(self) -> str:
        assert self.memory_gb is not None
        least = min(estimate.state_bytes for estimate in self.ranking)
        count = len(self.devices)
        state = "Adam's" if self._problem.optimizer is None else "the optimizer's"
        fewest = math.ceil(count * least / self._room)
        return (
            f"the weights, their gradients and {state} state need at least {least / 1e9:.3g} GB on "
            f"each of {count} devices, which have {self.memory_gb:g} GB: use at least {fewest} "
            "devices, or name an `optimizer` with less state"
        )

    def _keeps_results(self, estimate: Estimate) -> bool:
        """Returns whether microbatches that the user has not stated give the whole batch's results.
        They do not with BatchNorm, for example."""
        count = estimate.plan.microbatches
        return count == 1 or self._problem.values.microbatches is not None or self._has_exact_parts

    @cached_property
    def _has_exact_parts(self) -> bool:
        """The proof follows single examples, so it holds for any number of microbatches."""
        settings = self._problem.settings
        count = divisors(self._counts.rows)[1]
        request = Request(self._problem.loss, self._example, microbatches=count, devices=1)
        with (
            use_abstract_mesh(AbstractMesh((), ())),
            use_abstract_mesh(settings.mesh.abstract_mesh),
        ):
            plan = plan_for(request)
        if not isinstance(plan, phases.Plan) or plan.count != self._counts.rows:
            return False
        return plan.alone_from is None and settings.independent_examples is not False

    def fallbacks(self) -> Iterator[Plan]:
        """Yields the plans that take over if the compiled step does not fit. The arrays are placed
        by then, so they have the same mesh. Each needs clearly less memory than the one before."""
        best = self.best
        alike = [
            estimate
            for estimate in self.ranking
            if (estimate.plan.mesh, estimate.plan.zero) == (best.plan.mesh, best.plan.zero)
            and estimate.bytes < best.bytes
            and self._keeps_results(estimate)
        ]
        last = best
        for _ in range(FALLBACKS):
            halved = (each for each in alike if each.activation_bytes <= last.activation_bytes / 2)
            if (following := next(halved, None)) is None:
                break
            last = following
            yield last.plan
        smallest = min([last, *alike], key=lambda estimate: estimate.bytes)
        if smallest is not last:
            yield smallest.plan

    def __str__(self) -> str:
        """Returns the plan as arguments of `shard`, and the reason."""
        best = self.best
        reason = f"by estimate the fastest of {len(self.ranking)} plans"
        if best.bytes > self._room:
            reason = f"of {len(self.ranking)} plans by estimate the one with the least memory"
        elif best is not self.ranking[0]:
            reason += f" that fits {self._room / 1e9:.3g} GB and keeps the results"
        devices = f"{len(self.devices)} × {self.devices[0].device_kind}"
        return f"`shard` chose {best.plan} for {devices}: {reason}"


def _bytes(arrays: Tree) -> int:
    return sum(array.size * array.dtype.itemsize for array in jax.tree.leaves(arrays))


def _hardware_of(devices: Sequence[jax.Device]) -> Hardware:
    hardware = hardware_like(devices[0].platform, devices[0].device_kind)
    if hardware.platform == "tpu":  # the links of a slice pass its hosts
        first = getattr(devices[0], "slice_index", 0)
        in_slice = sum(getattr(device, "slice_index", 0) == first for device in devices)
        return replace(hardware, devices_per_host=in_slice)
    if devices[0].platform == "cpu":
        in_process = sum(device.process_index == devices[0].process_index for device in devices)
        return replace(hardware, devices_per_host=in_process)
    return hardware


def _memory_gb(devices: Sequence[jax.Device], hardware: Hardware) -> float | None:
    """Returns the memory that JAX may use on each device, or None on CPUs."""
    if devices[0].platform == "cpu":
        return None
    local = [device for device in devices if device in jax.local_devices()]
    limit = (local[0].memory_stats() or {}).get("bytes_limit") if local else None
    if limit is None:
        return hardware.usable_memory / 1e9
    return min(map(int, gather_from_processes("memory of devices", str(limit)))) / 1e9
