"""Chooses a plan for a machine. It depends only on shapes and on the kind and the number of the
devices, so all processes agree, and a resume gets the same plan."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from itertools import filterfalse, islice, product, takewhile
from typing import NamedTuple, Protocol

import jax
from jax.sharding import AbstractMesh, use_abstract_mesh

from research.base import Tree
from research.base.configuration import divisors, multiples_near
from research.base.spelling import has_arguments, setting
from research.errors import UserError
from research.hosts.group.log import log, warn_of_cost
from research.hosts.system.device_memory import PINNED_LIMIT
from research.hosts.system.hardware import peak_flops
from research.parallel.gradients.batch_sums import BatchSums
from research.parallel.layer_stacks.remat import ByLayer
from research.parallel.library.choice.counts import MUCH, Counts, Untrained
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Open, Plan, plans_for
from research.parallel.library.choice.ranking import Estimate, Formulas, doubted_seconds
from research.parallel.library.losses.trees import hide_static, restore_static, shapes_of
from research.parallel.library.losses.user_loss import UserLoss
from research.parallel.library.placing.frozen_weights import find_weights, leaves_of
from research.parallel.library.settings import Settings
from research.parallel.microbatches import phases
from research.parallel.microbatches.planning import Request, plan_for
from research.parallel.pipelines.pieces import ANYWHERE
from research.parallel.pipelines.schedules import PipelineConfig
from research.parallel.rewrites.offload import Offload
from research.parallel.rewrites.order import CostEffects

ADAM_STATE = 2
"""Bytes of Adam's state for each byte of the weights."""
FALLBACKS = 3
"""Number of further plans that are compiled before the one with the least memory."""
CLEARLY_LESS = 0.7
"""Share of a plan's activations that its fallback may have. Each takes a compilation."""
PROMISING = 1.25
"""Factor over the best estimate up to which another kind of plan is worth a try."""
WORTH_A_HINT = 1.2
"""Gain in speed from which the line about the choice names bfloat16."""


class Optimizer(Protocol):
    """Any optimizer of optax."""

    def init(self, parameters: Tree, /) -> Tree: ...

    def update(self, gradients: Tree, state: Tree, parameters: Tree, /) -> tuple[Tree, Tree]: ...


class Problem(NamedTuple):
    """A loss with the shapes of its arguments, and all that the user has stated."""

    loss: UserLoss
    parameters: Tree
    batch: Tree
    others: tuple[Tree, ...]
    settings: Settings
    """The settings on a mesh of one device."""
    effects: CostEffects
    values: Open
    optimizer: Optimizer | None
    state_factor: float = ADAM_STATE
    """Bytes of the state for each byte of the trained weights, if no `optimizer` is named."""
    sees_whole_batch: bool = True
    """Whether microbatches can give the results of the whole batch. A run may call its objective
    once for each microbatch, although that is no sum over examples."""
    is_sum_of_examples: bool = False
    """Whether the model and the loss state that they keep examples apart, so no proof is needed."""


class _Parts(NamedTuple):
    """The effect of microbatches on a loss."""

    are_exact: bool
    """Whether they give the results of the whole batch."""
    run_twice: bool = False
    """Whether they need a second forward pass, as for a contrastive loss."""


class Choice:
    """The plans for a `problem` on a `machine`.

    Raises UserError if no plan has room for the weights and the optimizer's state.
    """

    def __init__(self, problem: Problem, machine: Machine):
        self._problem = problem
        loss = problem.loss
        settings = problem.settings
        self._example = shapes_of(
            loss.arguments(problem.parameters, problem.batch, problem.others, {})
        )
        self._values = problem.values
        leaves = leaves_of(
            shapes_of((loss.hide_static(problem.parameters), *hide_static(problem.others)))
        )
        program = loss.jaxpr(self._example, settings.mesh)
        self._weights = find_weights(loss, self._example, leaves, program, settings)
        if gigabits := settings.network:
            stated = replace(machine.hardware, network=gigabits * 1e9 / 8)
            machine = machine._replace(hardware=stated)
        self._hardware = machine.hardware
        self.counts = self._counts(problem.effects)
        self._state_factor = self._size_of_state()
        self.formulas = self._formulas(self.counts)
        self.machine = machine._replace(
            size=self._usable(machine), memory_gb=settings.memory_gb or machine.memory_gb
        )
        """The devices that work, with the user's budget in the place of their memory."""
        offload, *further = self._values.offload
        self._offloads = [] if self._hardware.is_cpu else further  # a CPU has only one memory
        self.ranking = self._ranked(offload)
        self._offload_until_it_fits()
        self.refused: dict[Plan, str] = {}
        """The reason why the loss cannot have a plan, nor others of its kind."""
        self._check_state()

    def _counts(self, effects: CostEffects) -> Counts:
        return Counts(
            self._weights,
            rows=self._example.rows,
            has_flat_names=self._problem.loss.has_flat_names,
            effects=effects,
            hardware=self._hardware,
        )

    def _formulas(
        self, counts: Counts, repeats_forward: bool = False, pipeline: PipelineConfig | None = None
    ) -> Formulas:
        pipeline = pipeline or self._problem.settings.pipeline
        return Formulas(counts, self._hardware, self._state_factor, repeats_forward, pipeline)

    def _offload_until_it_fits(self) -> None:
        """Activations are rough estimates, so a ranking also stays if its state alone has room."""
        for offload in self._offloads:
            if any(self._keeps_results(each.plan) for each in filter(self.fits, self.ranking)):
                return
            ranking = self._ranked(offload)
            gains_room = any(map(self._has_room, ranking)) > any(map(self._has_room, self.ranking))
            if gains_room or any(map(self.fits, ranking)):
                self.ranking = ranking

    def _ranked(self, offload: Offload | None) -> list[Estimate]:
        """The proof takes seconds, so it runs only if a plan with microbatches would win."""
        usual = plans_for(self.counts, self.machine.size, self._values)
        plans = [plan._replace(offload=offload) for plan in usual]
        ranking = self.formulas.ranked(plans)
        best = next(filter(self.fits, ranking), ranking[0])
        if best.plan.microbatches > 1 and self._parts.run_twice:
            self.formulas = self._formulas(self.counts, repeats_forward=True)
            ranking = self.formulas.ranked(plans)
        return sorted([*ranking, *self._by_layer(ranking)], key=doubted_seconds)

    def _by_layer(self, ranking: list[Estimate]) -> Iterator[Estimate]:
        """Yields plans that fill the memory: some layers keep a policy that is too large for all.

        With 72 GB, `dots` may need 90 GB and `narrow_dots` 48. Half of the layers can have `dots`.
        """
        has_loop = self.counts.in_layers and self._problem.settings.pipeline.blocks != ANYWHERE
        if not (has_loop and self.machine.memory_gb):
            return
        alike = defaultdict[Plan, list[Estimate]](list)
        for estimate in ranking:
            plan = estimate.plan
            if plan.stage == 1 and plan.remat is not None and plan.offload is None:
                alike[plan._replace(remat=None)].append(estimate)
        for estimates in alike.values():
            too_large = [*takewhile(lambda each: not self.fits(each), estimates)]
            pairs = product(filter(self.fits, estimates), too_large)
            filling = (self.formulas.filling(self._room, *pair) for pair in pairs)
            best = min(filter(None, filling), key=doubted_seconds, default=None)
            if best and doubted_seconds(best) < doubted_seconds(estimates[len(too_large)]):
                yield best

    def _fills_memory(self, plan: Plan) -> bool:
        """Returns whether a plan has two policies that the user has not stated."""
        return ByLayer.of(plan.remat) is not None and plan.remat not in self._values.remat

    def best_of_replica(self, replicas: int) -> Estimate | None:
        """Returns the best plan if so many `replicas` divide the devices and the batch, and train
        alone. It is None if no plan fits."""
        rows, left = divmod(self._values.rows or self.counts.rows, replicas)
        if left:
            return None
        values = self._values._replace(rows=rows)
        plans = plans_for(self.counts, self.machine.size // replicas, values)
        ranking = self.formulas.ranked(plan._replace(replica=replicas) for plan in plans)
        fitting = filter(self.fits, ranking)
        return next((each for each in fitting if self._keeps_results(each.plan)), None)

    def with_schedule(self, plan: Plan, pipeline: PipelineConfig) -> Estimate:
        """Returns the estimate of a `plan` whose stages follow another schedule."""
        return self._formulas(self.counts, pipeline=pipeline).estimate(plan)

    def _size_of_state(self) -> float:
        """Returns the bytes of the optimizer's state for each byte of the trained weights."""
        optimizer = self._problem.optimizer
        if optimizer is None:
            return self._problem.state_factor
        if not callable(getattr(optimizer, "init", None)):
            raise UserError(
                f"optimizer={optimizer!r:.60} has no `init`: pass one of optax, such as "
                "optax.adam(1e-3)"
            )
        trained = self._example.weights
        parameters = restore_static(self._problem.loss.like_parameters(trained), as_none=True)
        return _bytes(jax.eval_shape(optimizer.init, parameters)) / max(_bytes(trained), 1)

    def _usable(self, machine: Machine) -> int:
        """Returns the number of devices that can share the work, and warns if others idle."""
        count = machine.size
        values = self._problem.values

        def plans_on(devices: int) -> Iterator[Plan]:
            return filter(self._keeps_results, plans_for(self.counts, devices, values))

        def has_even_plan(devices: int) -> bool:
            return any(not self.counts.pads_tokens(plan.context) for plan in plans_on(devices))

        def seconds_on(devices: int) -> float:
            return min(self.formulas.estimate(plan).seconds for plan in plans_on(devices))

        if values.may_take_fewer and machine.may_idle and not self._hardware.is_cpu:
            count = self._fastest_count(machine)
        usable = next(filter(has_even_plan, range(count, 0, -1)), 0)
        if usable == count:
            return count
        may_idle = usable > 0 and machine.may_idle and not values.needs_all_devices
        # Any number of devices can split padded tokens, but fewer devices may be faster.
        if any(plans_on(count)) and not (may_idle and seconds_on(usable) < seconds_on(count)):
            return count
        rows = values.rows or self.counts.rows
        fix = f"use {multiples_near(rows, count * (values.microbatches or 1))} examples"
        cause = f"{count} devices divide neither a batch of {rows} examples nor the model"
        if stated := " × ".join(f"{axis} {n}" for axis, n in values.axes.items() if n > 1):
            cause += f" beside {stated}"
            fix = f"state other axes, or {fix}"
        if may_idle:
            warn_of_cost(f"only {usable} devices work, because {cause}: {fix}")
            return usable
        if not values.may_be_uneven:
            raise UserError(f"{cause}: {fix}, and mask any padding in the loss")
        self._values = values._replace(rows=math.lcm(rows, count * (values.microbatches or 1)))
        return count

    def _fastest_count(self, machine: Machine) -> int:
        """Returns the number of devices with the fastest plan. A small model's messages take longer
        than the work that they save."""
        values = self._values._replace(microbatches=self._values.microbatches or 1)
        room = 1e9 * (self._problem.settings.memory_gb or machine.memory_gb or math.inf)

        def seconds_on(count: int) -> float:
            estimates = map(self.formulas.estimate, plans_for(self.counts, count, values))
            return min((each.seconds for each in estimates if each.bytes <= room), default=math.inf)

        count = min(reversed(divisors(machine.size)), key=seconds_on)
        if count < machine.size:
            log(f"by estimate, the step is fastest on {count} of the {machine.size} devices")
        return count

    def _check_state(self) -> None:
        if self.machine.memory_gb is None or any(map(self._has_room, self.ranking)):
            return
        usual = (self.formulas.estimate(each.plan._replace(offload=None)) for each in self.ranking)
        least = min(usual, key=lambda estimate: estimate.state_bytes)
        count = self.machine.size
        needs = (
            f"at least {least.state_bytes / 1e9:.3g} GB on each of {count} devices, which have "
            f"{self.machine.memory_gb:.3g} GB"
        )
        if offload := [self._values.offload[0], *self._offloads][-1]:
            offloaded = min(self._ranked(offload), key=lambda estimate: estimate.state_bytes)
            needs += (
                f", and with {setting('sharding.offload', offload)} "
                f"{offloaded.state_bytes / 1e9:.3g} GB there and "
                f"{offloaded.host_bytes / 1e9:.3g} GB on the host, which gives each "
                f"{self.machine.host_gb:.3g} GB (for a GPU at most {PINNED_LIMIT})"
            )
        replicated = self.counts.untrained_bytes("nothing")
        fix = "more devices do not help, so"
        if replicated < self._room:
            fewest = math.ceil(count * (least.state_bytes - replicated) / (self._room - replicated))
            fix = (
                f"use at least {fewest} devices, in a number that divides the batch and the "
                "weights, or"
            )
        if arrays := self._large_arrays(least.plan):
            trained = least.state_bytes - self.formulas.untrained_bytes(least.plan)
            raise UserError(
                f"the step needs {needs}, because beside {trained / 1e9:.3g} GB for the trained "
                f"weights and their state, each holds {arrays}: {fix} give the loss smaller "
                "arrays, with fewer bits or with only the rows that it reads"
            )
        is_assumed = self._problem.optimizer is None and has_arguments()
        state = "Adam's" if is_assumed else "the optimizer's"
        raise UserError(
            f"the weights, their gradients and {state} state need {needs}: {fix} an optimizer with "
            "less state"
        )

    def _large_arrays(self, plan: Plan) -> str:
        """Names the arrays without gradients if they take much of a device: "60 GB of `buffer`"."""
        held = self.formulas.untrained_bytes(plan)
        if held < MUCH * self._room:
            return ""

        def on_device(array: Untrained) -> float:
            return array.bytes / (1 if array.split_like == "nothing" else plan.devices)

        largest, *others = sorted(self.counts.untrained, key=on_device, reverse=True)
        if on_device(largest) < (1 - MUCH) * held and others:
            names = f"arrays without gradients, the largest being {largest.name}"
            return f"{held / 1e9:.3g} GB of {names}"
        share = "all " if largest.split_like == "nothing" else ""
        return f"{share}{on_device(largest) / 1e9:.3g} GB of {largest.name}"

    @cached_property
    def first_fix(self) -> str:
        """The beginning of the advice if no compiled step fits: it names large further arrays."""
        arrays = self._large_arrays(min(self.ranking, key=lambda estimate: estimate.bytes).plan)
        return f"give the loss smaller arrays (a device holds {arrays}), " if arrays else ""

    @property
    def _room(self) -> float:
        memory_gb = self.machine.memory_gb
        return self._hardware.usable_memory if memory_gb is None else memory_gb * 1e9

    # The order of the plans ---------------------------------------------------------------------

    def candidates(self) -> Iterator[Estimate]:
        """Yields the plans that keep the results: first those that fit, the fastest one first.

        The estimate of the activations is rough, so the others follow, the smallest one first.
        """
        fitting = filter(self.fits, self.ranking)
        too_large = filterfalse(self.fits, self.ranking)
        for estimate in (*fitting, *sorted(too_large, key=lambda each: each.bytes)):
            is_refused = any(_is_alike(estimate.plan, plan) for plan in self.refused)
            if not is_refused and self._keeps_results(estimate.plan):
                yield estimate

    def built[Built](
        self, build: Callable[[Plan], Built], estimates: Iterator[Estimate] | None = None
    ) -> Iterator[tuple[Estimate, Built]]:
        """Yields `build(plan)` for the `estimates` (None: all candidates) that the loss accepts.

        A user's rules may contradict an axis, for example. Every loss must accept `data` and
        `fsdp`, so their error is raised, and that of the last plan if all are refused.
        """
        refusal = None
        for estimate in estimates or self.candidates():
            plan = estimate.plan
            try:
                result = build(plan)
            except UserError as error:
                if not plan.model_axes and plan.zero == 3 and not self._fills_memory(plan):
                    raise
                self.refused[plan] = str(error)
                refusal = error
            else:
                yield estimate, result
        if refusal is not None and next(self.candidates(), None) is None:
            raise refusal

    def shortlist(self, count: int | None = None) -> Iterator[Estimate]:
        """Yields the best plan, and then others that fit, of as many kinds as possible."""

        def fitting() -> Iterator[Estimate]:
            return takewhile(self.fits, self.candidates())

        return islice(of_many_kinds(next(self.candidates()), fitting, self._promising), count)

    @property
    def _promising(self) -> float:
        """The figures of CPUs are only typical ones, so more plans are promising there."""
        return 3 if self._hardware.is_cpu else PROMISING

    def fits(self, estimate: Estimate) -> bool:
        """Returns whether the formulas find room for a plan."""
        return estimate.bytes <= self._room and self._has_room(estimate)

    def _has_room(self, estimate: Estimate) -> bool:
        """Returns whether the devices hold the state of a plan, and the host what it offloads."""
        fits_host = estimate.host_bytes <= self.machine.host_gb * 1e9
        return estimate.state_bytes <= self._room and fits_host

    def ever_smaller(self) -> Iterator[Estimate]:
        """Yields the best plan, and then those on any mesh that take over if its compiled step does
        not fit. The last one has the least memory."""
        limit = math.inf
        count = 0
        last = None
        for estimate in self.candidates():
            is_by_layer = self._fills_memory(estimate.plan)
            if estimate.bytes >= limit or count > FALLBACKS or (is_by_layer and last is not None):
                continue
            last = estimate
            yield estimate
            if estimate.plan not in self.refused and not is_by_layer:
                limit = estimate.state_bytes + CLEARLY_LESS * estimate.activation_bytes
                count += 1
        smallest = min(self.candidates(), key=lambda estimate: estimate.bytes, default=None)
        if smallest is not None and smallest is not last:
            yield smallest

    def fallbacks(self, first: Estimate) -> Iterator[Estimate]:
        """Yields the plans that take over if the compiled step of the `first` one does not fit. The
        arrays are placed by then, so they have the same mesh."""

        def placement(plan: Plan) -> Plan:
            """A pipeline's schedule is made for its microbatches."""
            return plan._replace(remat=None, microbatches=plan.microbatches * (plan.stage > 1))

        alike = [
            estimate
            for estimate in self.ranking
            if placement(estimate.plan) == placement(first.plan)
            and estimate.bytes < first.bytes
            and not self._fills_memory(estimate.plan)
            and self._keeps_results(estimate.plan)
        ]
        last = first
        if self._fills_memory(first.plan) and alike:  # it has missed the limit narrowly
            last = alike[0]
            yield last
        for _ in range(FALLBACKS):
            limit = CLEARLY_LESS * last.activation_bytes
            following = next((each for each in alike if each.activation_bytes <= limit), None)
            if following is None:
                break
            last = following
            yield last
        smallest = min([last, *alike], key=lambda estimate: estimate.bytes)
        if smallest is not last:
            yield smallest

    def _keeps_results(self, plan: Plan) -> bool:
        """Returns whether microbatches that the user has not stated give the whole batch's results.
        They do not with BatchNorm, for example."""
        is_stated = self._problem.values.microbatches is not None and plan.stage == 1
        is_stated |= "stage" in self._problem.values.axes and plan.stage > 1
        return plan.microbatches == 1 or is_stated or self._parts.are_exact

    @property
    def has_exact_microbatches(self) -> bool:
        """Whether any number of microbatches gives the results of the whole batch."""
        return self._parts.are_exact

    @cached_property
    def _parts(self) -> _Parts:
        """The proof follows single examples, so it holds for any number of microbatches."""
        settings = self._problem.settings
        if not self._problem.sees_whole_batch or self.counts.rows < 2:
            return _Parts(are_exact=False)
        if self._problem.is_sum_of_examples:
            return _Parts(are_exact=True)
        count = divisors(self.counts.rows)[1]
        # Layers after the parts are exact, but not once remat or stages make blocks of them.
        counts = self.counts
        in_layers = {number for matmul in counts.matmuls for number in matmul.weights}
        in_layers |= {number for layers in counts.lists for number in layers.leaves}
        blocks = frozenset(number for number in in_layers if number < counts.num_trained)
        request = Request(self._problem.loss, self._example, count, devices=1, blocks=blocks)
        with (
            use_abstract_mesh(AbstractMesh((), ())),
            use_abstract_mesh(settings.mesh.abstract_mesh),
        ):
            plan = plan_for(request)
            if not isinstance(plan, phases.Plan):
                return _Parts(are_exact=False)
            return _Parts(
                are_exact=plan.count == self.counts.rows and plan.alone_from is None,
                run_twice=not BatchSums(request, plan).is_linear(),
            )

    # Words --------------------------------------------------------------------------------------

    def reason_for(self, chosen: Estimate) -> str:
        """Returns why the formulas have `chosen` a plan."""
        count = len(self.ranking)
        if not self.fits(chosen):
            return f"of {count:,} plans by estimate the one with the least memory"
        reason = f"by estimate the fastest of {count:,} plans"
        if chosen is not self.ranking[0]:
            reason += f" that fits {self._room / 1e9:.3g} GB and keeps the results"
        if chosen.plan.offload and self._offloads:
            reason += (
                f"; none fits the devices alone, so each keeps {chosen.host_bytes / 1e9:.3g} GB in "
                "the host's memory, and a large batch pays best for these transfers"
            )
        if trade := self._trade_for_start(chosen):
            reason += f"; {trade}"
        if not (self._hardware.is_cpu or peak_flops(self.machine.kind)):
            reason += f"; this device is unknown, so it counts as {self._hardware.name}"
        if doubt := self.counts.doubt:
            reason += f"; this may be far off, because {doubt}, so let a stopwatch choose"
        if hint := self.gain_of_bfloat16(chosen):
            reason += f"; {hint}"
        return reason

    def _trade_for_start(self, chosen: Estimate) -> str:
        """Returns a sentence if the `chosen` plan has won only because it compiles sooner."""
        unrolled = self.formulas.estimate(chosen.plan._replace(remat=None))
        is_faster = self.fits(unrolled) and unrolled.seconds < chosen.seconds
        if not (is_faster and unrolled.delay and None in self._values.remat):
            return ""
        trade = (
            f"it runs the layers in a loop, which compiles about {unrolled.delay:.0f} s sooner but "
            f"makes a step {chosen.seconds / unrolled.seconds - 1:.0%} longer"
        )
        return f"{trade}, so for a long run use remat=False" if has_arguments() else trade

    def gain_of_bfloat16(self, chosen: Estimate) -> str:
        """Returns a sentence if bfloat16 would make a step clearly faster."""
        if self._hardware.is_cpu or not self._hardware.has_bfloat16 or self.counts.is_narrow:
            return ""
        formulas = self._formulas(
            self._counts(self.counts.cost_effects._replace(rounds_matmuls=True))
        )
        gain = chosen.seconds / formulas.estimate(chosen.plan).seconds
        if gain < WORTH_A_HINT:
            return ""
        option = setting("compute.dtype", "bfloat16")
        return f"{option} would change the numbers, and be about {gain:.1f} × as fast"


def of_many_kinds(
    first: Estimate, others: Callable[[], Iterable[Estimate]], promising: float
) -> Iterator[Estimate]:
    """Yields the `first` plan, and then the `others` in the order in which they are worth a try.

    The formulas tell similar plans apart far better than others, and know the network least. So
    plain `fsdp` and plain `data` come next, whatever their estimates are. Then promising plans take
    turns: one with new axes, one with new sizes, and one that sends at other times. A plan is
    promising within this factor of the first one, if the first one waits twice as long as expected.
    """
    listed = [first.plan]
    longest = promising * first.seconds + first.parts.communication

    def next_one(is_wanted: Callable[[Estimate], bool]) -> Iterator[Estimate]:
        for estimate in others():
            if estimate.plan not in listed and is_wanted(estimate):
                listed.append(estimate.plan)
                yield estimate
                return

    def has_one_policy(estimate: Estimate) -> bool:
        return ByLayer.of(estimate.plan.remat) is None

    def is_plain(estimate: Estimate) -> bool:
        plan = estimate.plan
        has_one_axis = plan.zero == 3 and [*plan.mesh] in (["fsdp"], ["data"])
        return has_one_axis and all((each.mesh, each.zero) != (plan.mesh, 3) for each in listed)

    def has_new(trait: Callable[[Plan], object], estimate: Estimate) -> bool:
        return estimate.seconds <= longest and trait(estimate.plan) not in map(trait, listed)

    def is_on_rare_mesh(estimate: Estimate) -> bool:
        return sum(plan.mesh == estimate.plan.mesh for plan in listed) < 2

    yield first
    if not has_one_policy(first):  # it aims at the limit of the memory, and may miss it
        yield from next_one(has_one_policy)
    differences = [partial(has_new, trait) for trait in (_axes, _sizes, _rhythm)]
    for turns in ([is_plain], differences, [is_on_rare_mesh], [lambda _: True]):
        count = 0
        while count < len(listed):
            count = len(listed)
            for is_wanted in turns:
                yield from next_one(is_wanted)


def _axes(plan: Plan) -> tuple[bool, int, frozenset[str]]:
    """Returns whether a plan shards its weights, its stage of ZeRO, and its further axes."""
    if plan.model_axes:
        return True, 3, frozenset(plan.model_axes)
    return plan.shards > 1, plan.zero, frozenset()


def _sizes(plan: Plan) -> dict[str, int]:
    """Returns the sizes that decide how many bytes cross between hosts."""
    return plan.model_axes


def _rhythm(plan: Plan) -> tuple[object, ...]:
    """Returns what decides how often a plan sends: once in a step, or for each microbatch."""
    return _axes(plan), plan.zero, plan.microbatches > 1


def _is_alike(plan: Plan, refused: Plan) -> bool:
    """Returns whether a `plan` has all that may have caused the refusal of another one."""
    has_axes = refused.model_axes.items() <= plan.model_axes.items()
    has_policies = ByLayer.of(refused.remat) is None or ByLayer.of(plan.remat) is not None
    return has_axes and has_policies and refused.zero in (3, plan.zero)


def _bytes(arrays: Tree) -> int:
    return sum(array.size * array.dtype.itemsize for array in jax.tree.leaves(arrays))
