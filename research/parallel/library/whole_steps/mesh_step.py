"""`jax.jit` for a user's whole step on a mesh. `research.jit` and `Sharded.jit` both return it.

A call hides its static leaves, asks for its plan, places its arrays, and runs the plan's program.
That program has the guards and the owners of matrices, and is checked for deadlocks and memory.
A call like an earlier one takes a shortcut.
"""

import json
import zlib
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial, update_wrapper, wraps
from itertools import chain
from types import MethodType
from typing import NamedTuple

import jax
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding
from jax.stages import Lowered, Traced
from jax.tree_util import PyTreeDef

from research.base import Tree
from research.base.plain_text import listed
from research.base.scoped import Scoped
from research.base.spelling import spelled_as_arguments
from research.base.step_calls import StepCall, announce_step, paddings_of_runs
from research.errors import RunError, UserError
from research.hosts.group.log import inform, warn_of_cost
from research.hosts.system.jax_internals import is_tracing
from research.parallel.compiling.checked_programs import (
    CheckedProgram,
    Compilation,
    Returned,
    is_inner,
    is_traced,
)
from research.parallel.compiling.deadlocks import has_lists
from research.parallel.compiling.excess_traffic import SMALL_STEP, Needs, warn_of_traffic
from research.parallel.compiling.memory_budget import BudgetedProgram, Limit
from research.parallel.compiling.phases import phase, report_start
from research.parallel.dimensions.work import work_of
from research.parallel.gradients.padding_probe import Probe, Saving, stored_padding
from research.parallel.gradients.planned import ALONE
from research.parallel.jaxprs.rewriting import Note, equations_of
from research.parallel.jaxprs.side_effects import CALLBACKS
from research.parallel.jaxprs.strict_flags import lifting_flags, no_strict_flags
from research.parallel.jaxprs.surroundings import (
    OUTERMOST,
    Attempt,
    Budget,
    Capacities,
    Outermost,
    Padding,
)
from research.parallel.library.checking.comparison import (
    Call,
    Function,
    Model,
    Pair,
    Tolerance,
    compare_with_one_device,
)
from research.parallel.library.losses.trees import (
    ARRAYS,
    as_static,
    has_static,
    restore_static,
    with_contents,
)
from research.parallel.library.meshes import (
    LocalArguments,
    clash_with_context,
    mesh_context,
    onto_devices,
)
from research.parallel.library.placing.placed_copies import PlacedCopies
from research.parallel.library.placing.step_shardings import Form, StepShardings
from research.parallel.library.whole_steps.around_loss import (
    LARGE_COPY,
    Variables,
    advice_to_donate,
    static_positions,
)
from research.parallel.library.whole_steps.model_checks import ModelChecks
from research.parallel.library.whole_steps.programs import with_passes
from research.parallel.library.whole_steps.shortcuts import Shortcuts
from research.parallel.padding.steps import with_listed_forward
from research.parallel.rewrites.order import RewriteSettings
from research.parallel.spmd.mesh import describe

SLOW_CALLS = 4
"""Number of calls with a slow size of the batch from which a step may warn."""
SLOW_SHARE = 0.25
"""Share of all calls that they must exceed. The short last batch of each epoch stays below it."""
MANY_PROGRAMS = 8
"""Number of programs for the same shapes from which a step warns of its static values."""

Hide = Callable[[Tree], Tree]
"""Returns an argument or a result without its static leaves."""


class Signature(NamedTuple):
    """All that tells the programs of a step apart."""

    structure: PyTreeDef
    """The tree of the positional and the named arguments, with their static values."""
    forms: tuple[Form, ...]


class Flat(NamedTuple):
    """The arguments of a call as a list."""

    signature: Signature
    leaves: list[Tree]

    @classmethod
    def of(cls, call: Call) -> "Flat":
        leaves, structure = jax.tree.flatten(call)
        return cls(Signature(structure, tuple(map(Form.of, leaves))), leaves)

    def call(self, leaves: Sequence[Tree] | None = None) -> Call:
        """Returns the arguments, or a call of their structure with other `leaves`."""
        return jax.tree.unflatten(
            self.signature.structure, self.leaves if leaves is None else leaves
        )

    def trees(self) -> list[Tree]:
        """Returns each argument, in the order of their leaves."""
        arguments, named = self.call()
        return [*arguments, *(named[name] for name in sorted(named))]


def _as_it_is(function: Callable[[Call], Tree], call: Call) -> Tree:
    return function(call)


@dataclass(frozen=True, eq=False)
class StepPlan:
    """How a step runs on its mesh. With several losses, the settings are those of the largest."""

    shardings: StepShardings
    compilation: Compilation
    tolerance: Tolerance
    limit: Limit | None = None
    needs: Callable[[Traced], Needs] | None = None
    """Returns the sizes that decide what the traced step has to send."""
    notes: list[Note] = field(default_factory=list)
    trace: Callable[[Callable[[Call], Tree], Call], Tree] = _as_it_is
    """`trace(function, call)` runs the user's code, in whatever context the plan needs."""
    may_skip_padding: bool = False
    has_checks: bool = False
    """Whether a model in the step checks its inputs, as one from PyTorch does."""
    step_of_replica: Callable[[Call], Tree] | None = None
    """With an algorithm, the local step of one replica or client, which shows a call's padding."""
    checked_steps: Callable[[Call], Tree] | None = None
    """With an algorithm, the local steps whose checks a call must pass."""

    @property
    def mesh(self) -> Mesh:
        return self.shardings.mesh


class _Findings(NamedTuple):
    """The list in which a loss tells its step why the traced batch is slow."""

    slow_batches: list[str] | None = None


_FINDINGS = Scoped(_Findings())


def report_slow_batch(cause: str) -> None:
    """Tells the step that is being traced. It warns if calls with these shapes keep coming."""
    if (causes := _FINDINGS.now.slow_batches) is not None:
        causes.append(cause)


class _Prepared(NamedTuple):
    """The cached state of a step for the calls of one signature."""

    plan: StepPlan
    program: CheckedProgram | BudgetedProgram
    targets: list[NamedSharding | None]
    """The sharding of each argument's leaves."""
    padding: Padding | Capacities | None = None
    """The decision for the last call, if the plan `may_skip_padding`."""
    probe: Probe | None = None
    """Decides again for each call."""
    checks: ModelChecks | None = None


class MeshStep:
    """A `function` that runs by the plan that `plan_for` gives for its arguments."""

    def __init__(
        self,
        function: Function,
        options: dict[str, Tree],
        plan_for: Callable[[Flat], StepPlan],
        hide: Hide,
    ):
        """The `options` are those of `jax.jit`."""
        update_wrapper(self, function, updated=())
        self.options = options
        self._function = function
        self._plan_for = plan_for
        self._hide = hide
        self._static = static_positions(function, options)
        self._program_of = cache(self._program)
        self._local_arguments = cache(LocalArguments)
        self._known: dict[Signature, _Prepared] = {}
        self._earlier: dict[tuple[Signature, object], _Prepared] = {}  # by their padding
        self._started: set[Signature] = set()
        self._copies = PlacedCopies()
        self._shortcuts = Shortcuts[_Prepared](self.hidden, self._copies)
        self._has_static_results = False
        self._calls_python = False
        self._is_announced = False
        """Whether the listeners know of a call whose shortcut JAX has then refused."""
        self.last_plan: StepPlan | None = None
        """The plan of the last call that has taken a shortcut."""
        self._slow_batches: dict[Hashable, str] = {}
        self._num_calls = 0
        self._num_slow_calls = 0

    def __get__(self, instance: object, owner: type | None = None) -> Tree:
        """Makes the step a method, if it is defined in a class."""
        return self if instance is None else MethodType(self, instance)

    @lifting_flags
    def __call__(self, /, *arguments: Tree, **named: Tree) -> Tree:
        if OUTERMOST.value.is_reference:
            return self._function(*arguments, **named)
        returned = self.by_shortcut(arguments, named)
        if returned:
            return returned.result
        return self.in_full(self.flat(arguments, named), arguments, named)

    def by_shortcut(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Returned | None:
        """Runs a call only if it is like an earlier one."""
        if is_tracing() or jax.config.jax_disable_jit:
            return None
        found = self._shortcuts.find((arguments, named))
        if found is None:
            return None
        (prepared, dispatch, _), call = found
        plan = prepared.plan
        local_arguments = self._local_arguments(plan.mesh)
        if local_arguments.is_due:
            return None
        self._announce((arguments, named), prepared)
        with jax.set_mesh(plan.mesh):
            returned = dispatch.if_known(*call)
        if returned is None:
            self._shortcuts.pause()
            self._is_announced = True
            return None
        local_arguments.skip()
        self._num_calls += 1
        self.last_plan = plan
        return Returned(restore_static(returned.result)) if self._has_static_results else returned

    def _announce(self, call: Call, prepared: _Prepared) -> None:
        if self._is_announced:
            self._is_announced = False
            return
        mesh = prepared.plan.mesh
        _warn_of_clash(mesh)
        rows = prepared.plan.shardings.rows
        announce_step(StepCall(self._function, *call, prepared, self.lower, mesh, rows))

    def in_full(self, flat: Flat, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        """Runs any call. It looks at each leaf, and may plan and compile."""
        if flat.signature in self._started or is_tracing():
            return self._run(flat, arguments, named)
        with phase("compiling"):
            result = self._run(flat, arguments, named)
        self._started.add(flat.signature)
        report_start()
        return result

    def _run(self, flat: Flat, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Tree:
        prepared = self._prepared(flat)
        is_in_trace = is_inner(flat.leaves)
        is_undecided = prepared.padding is None or prepared.probe is not None
        if prepared.plan.may_skip_padding and is_undecided and not is_in_trace:
            prepared = self._known[flat.signature] = self._with_padding(prepared, flat)
        plan, program, targets, *_ = prepared
        self._announce((arguments, named), prepared)
        if is_in_trace:
            call = onto_devices(flat.call(), plan.mesh)
        else:
            self._local_arguments(plan.mesh).check(*flat.call())
            moves = map(plan.shardings.needed_by, flat.leaves, targets)
            call = flat.call(self._copies.placed(flat.leaves, moves))
        run = partial(_on_mesh, plan.mesh, program, call)
        result = self._checked(run, flat, call) if plan.has_checks and not is_in_trace else run()
        is_slow = self._count(flat.signature)
        # A shortcut neither counts nor checks, and forbids a callback in this thread to use `jit`.
        needs_full_call = is_in_trace or is_slow or plan.has_checks or self._calls_python
        if program.last_dispatch and not needs_full_call and prepared.probe is None:
            self._shortcuts.add((arguments, named), call, prepared, program.last_dispatch)
        return restore_static(result) if self._has_static_results else result

    def _checked(self, run: Callable[[], Tree], flat: Flat, call: Call) -> Tree:
        """Returns `run()`. Raises UserError if the placed `call` fails a check of the model."""
        prepared = self._known[flat.signature]
        with mesh_context(prepared.plan.mesh):
            checks = prepared.checks
            if checks is None:
                donated = [self.options.get("donate_argnums"), self.options.get("donate_argnames")]
                step = prepared.plan.checked_steps or self.as_written
                checks = ModelChecks(step, call, donates=bool(jax.tree.leaves(donated)))
                self._known[flat.signature] = prepared._replace(checks=checks)
            return checks.around(run, call, flat.leaves)

    def _with_padding(self, prepared: _Prepared, flat: Flat) -> _Prepared:
        """Returns the program whose lists of tokens hold the batch of this call."""
        plan = prepared.plan
        moves = map(plan.shardings.needed_by, flat.leaves, prepared.targets)
        call = flat.call(self._copies.placed(flat.leaves, moves))
        with spelled_as_arguments(), mesh_context(plan.mesh), plan.compilation.tracing():
            probe = prepared.probe
            if probe is None:
                probe, (padding, share) = self._first_saving(plan, flat, call)
            else:
                padding = probe.saving(call).padding
                share = 0  # only the first call reports it
        if padding == prepared.padding:
            return prepared
        self._earlier[flat.signature, prepared.padding] = prepared
        if (earlier := self._earlier.get((flat.signature, padding))) and earlier.plan is plan:
            return earlier
        program = self._program_of(plan)
        if padding is not Padding.COMPUTED:
            # Lists may exceed the memory. The usual program raises any error that is the user's.
            with suppress(UserError):
                traced = _on_mesh(plan.mesh, self._program_of(plan, padding).trace, call)
                program = self._program_of(plan, padding)
                if share and has_lists(traced.jaxpr):
                    inform(f"the step skips padding and repeated tokens: {share:.0%} at first")
        return prepared._replace(program=program, padding=padding, probe=probe)

    def _first_saving(self, plan: StepPlan, flat: Flat, call: Call) -> tuple[Probe | None, Saving]:
        """Returns the probe for all later calls, if they need one, and what the first one saves."""
        shapes = str([form.shape for form in flat.signature.forms])
        name = f"{getattr(self, '__name__', 'step')} {zlib.crc32(shapes.encode())}"
        decided = paddings_of_runs[-1] if paddings_of_runs else {}
        padding = stored_padding(decided.get(name))
        is_of_replica = plan.step_of_replica is not None
        if padding is Padding.COMPUTED or (padding and is_of_replica):
            return None, Saving(padding)
        probe = Probe(plan.step_of_replica or self._on_lists(plan), is_of_replica)
        try:
            first = Saving(padding) if padding else probe.saving(call)
        except UserError:
            return None, Saving(Padding.COMPUTED)
        if isinstance(first.padding, Padding):
            decided[name] = first.padding.value
            return None, first
        decided[name] = json.dumps(first.padding)
        if is_of_replica:
            return None, first
        probe.may_share = any(each and each.shares_prefixes for each in first.padding)
        return probe, probe.saving(call) if padding else first

    def _on_lists(self, plan: StepPlan) -> Callable[[Call], Tree]:
        """Returns the user's function on the mesh, with any lists for its forward passes."""
        step = partial(plan.trace, self.as_written)
        rows = None if plan.step_of_replica else plan.shardings.rows
        return partial(with_listed_forward, step, rows)

    @lifting_flags
    def lower(self, /, *arguments: Tree, **named: Tree) -> Lowered:
        """Returns the program that a call with these arrays or shapes runs, as in `jax.jit`."""
        prepared, call = self._abstract(arguments, named)
        return _on_mesh(prepared.plan.mesh, prepared.program.lower, call)

    @lifting_flags
    def trace(self, /, *arguments: Tree, **named: Tree) -> Traced:
        """Returns the same program before it is lowered."""
        prepared, call = self._abstract(arguments, named)
        return _on_mesh(prepared.plan.mesh, prepared.program.trace, call)

    def check(self, /, *arguments: Tree, **named: Tree) -> bool:
        """Compares all results with those of plain JAX on one device, and donates no argument."""
        return self.compare(self._function, (arguments, named))

    def compare(self, reference: Function, call: Call) -> bool:
        """Is `check`, with another function on the one device."""
        pair = Pair(self._function, reference, call, self.options, updates_state=True)
        return agrees(pair, self._plan_for(self.flat(*call)), self._hide)

    # The arguments ------------------------------------------------------------------------------

    def flat(self, arguments: tuple[Tree, ...], named: dict[str, Tree]) -> Flat:
        """Returns the arrays of a call. Its static values are in the signature."""
        return Flat.of(self.hidden((arguments, named)))

    def hidden(self, call: Call, hide: Hide | None = None) -> Call:
        """Returns a `call` without its static arguments, and without what `hide` takes from the
        others (None: their static leaves)."""
        hide = hide or self._hide
        arguments, named = call
        static = self._static
        if not static and _has_only_arrays(call):  # this saves most of the time
            return call

        def hidden(argument: Tree, *places: int | str) -> Tree:
            if not static.isdisjoint(places):
                return as_static(argument)
            return argument if _has_only_arrays(argument) else with_contents(hide(argument))

        count = len(arguments)
        positional = tuple(hidden(each, n, n - count) for n, each in enumerate(arguments))
        return positional, {name: hidden(each, name) for name, each in named.items()}

    def placed_shapes(self, /, *arguments: Tree) -> tuple[Tree, ...]:
        """Returns the `arguments`, with sharded shapes for those that a call would move."""
        _, (placed, _) = self._abstract(arguments, {})
        return restore_static(placed)

    def _prepared(self, flat: Flat) -> _Prepared:
        plan = self._plan_for(flat)
        prepared = self._known.get(flat.signature)
        if prepared is None or prepared.plan is not plan:
            of_arguments = map(plan.shardings.targets_of_argument, flat.trees())
            targets = [*chain.from_iterable(of_arguments)]
            prepared = _Prepared(plan, self._program_of(plan), targets)
            self._known[flat.signature] = prepared
            self._warn_of_many_programs(flat.signature)
        return prepared

    def _abstract(
        self, arguments: tuple[Tree, ...], named: dict[str, Tree]
    ) -> tuple[_Prepared, Call]:
        flat = self.flat(arguments, named)
        prepared = self._prepared(flat)
        if is_inner(flat.leaves):
            return prepared, onto_devices(flat.call(), prepared.plan.mesh)
        place = prepared.plan.shardings.place_shape
        return prepared, flat.call([*map(place, flat.leaves, prepared.targets)])

    def _warn_of_many_programs(self, signature: Signature) -> None:
        if sum(known.forms == signature.forms for known in self._known) == MANY_PROGRAMS:
            warn_of_cost(
                f"`{getattr(self, '__name__', 'the step')}` has compiled {MANY_PROGRAMS} times for "
                "the same shapes, because a static value or a field of an object changes: pass "
                "what changes as an array, or name an unread object in `static_argnums`"
            )

    def _count(self, signature: Signature) -> bool:
        """Returns whether the plan does not divide a batch. Warns if that is no exception."""
        self._num_calls += 1
        cause = self._slow_batches.get(signature.forms) if self._slow_batches else None
        if cause is None:
            return False
        self._num_slow_calls += 1
        if self._num_slow_calls >= max(SLOW_CALLS, SLOW_SHARE * self._num_calls + 1):
            self._slow_batches.clear()
            warn_of_cost(cause)
        return True

    # The program --------------------------------------------------------------------------------

    def _program(
        self, plan: StepPlan, padding: Padding | Capacities = Padding.COMPUTED
    ) -> CheckedProgram | BudgetedProgram:
        function = self._with_sharded_results(plan)
        check_cost = partial(self._warn_of_cost, plan)

        def program_with(attempt: Attempt | None) -> CheckedProgram:
            budget = None if attempt is None else Budget(plan.compilation, attempt)
            outermost = Outermost(is_guarded=True, budget=budget, padding=padding)
            options = {**self.options}
            return CheckedProgram(plan.compilation, function, options, check_cost, outermost)

        if plan.limit is None:
            return program_with(None)
        fix_for = partial(advice_to_donate, static=self._static, shardings_of=plan.shardings.of)
        return BudgetedProgram(plan.limit, program_with, fix_for)

    def as_written(self, call: Call) -> Tree:
        """Returns the result of the user's function, for trees without static leaves."""
        arguments, named = restore_static(call)
        variables = Variables((arguments, named))
        result = self._hide(self._function(*arguments, **named))
        variables.check_nothing_is_lost(result)
        return result

    def _with_sharded_results(self, plan: StepPlan) -> Function:
        """Returns the function that JAX traces: guarded, and with constraints on its results."""
        shardings = plan.shardings
        shards = [shard for loss in shardings.losses for shard in loss.shards]

        def on_lists(*arguments: Tree, **named: Tree) -> Tree:
            result = self._on_lists(plan)((arguments, named))
            self._has_static_results |= has_static(result)
            return result

        def inspected(program: Jaxpr) -> Jaxpr:
            names = {equation.primitive.name for equation in equations_of(program)}
            self._calls_python |= not names.isdisjoint(CALLBACKS)
            constants = [_without_other_mesh(array, plan.mesh) for array in program.consts]
            return program.with_consts(constants)

        facts = RewriteSettings(needs_guards=True, shards=shards)
        step = with_passes(on_lists, facts, shardings.targets, after_guards=inspected)

        @wraps(self._function)
        def traced(*arguments: Tree, **named: Tree) -> Tree:
            causes: list[str] = []
            with phase("tracing"), _FINDINGS.changed(slow_batches=causes):
                result = step(*arguments, **named)
            if causes:
                self._slow_batches[Flat.of((arguments, named)).signature.forms] = causes[0]
            return result

        return traced

    def _warn_of_cost(self, plan: StepPlan, step: Traced) -> None:
        if sum(map(work_of, step.jaxpr.eqns)) < SMALL_STEP or plan.needs is None:
            return
        if plan.mesh.size > 1:
            warn_of_traffic(step.lower().compile(), plan.needs(step))
        if warning := self.warning_of_copies(plan, step):
            warn_of_cost(warning)

    def warning_of_copies(self, plan: StepPlan, step: Traced) -> str | None:
        """Returns a warning if `donate_argnums` would save the traced `step` much memory."""
        advice = advice_to_donate(step, self._static, plan.shardings.of, LARGE_COPY)
        return advice and f"the step holds its old and its new state at once: {advice}"


def _has_only_arrays(tree: Tree) -> bool:
    return all(issubclass(kind, ARRAYS) for kind in {*map(type, jax.tree.leaves(tree))})


def _warn_of_clash(mesh: Mesh) -> None:
    """Only warns, since a loop that prints the results and passes them back works anyway."""
    if clash := clash_with_context(mesh):
        warn_of_cost(clash)


def _on_mesh(mesh: Mesh, method: Function, call: Call) -> Tree:
    arguments, named = call
    with spelled_as_arguments(), mesh_context(mesh):
        return method(*arguments, **named)


def _without_other_mesh(constant: Tree, mesh: Mesh) -> Tree:
    """Returns a global array, such as a teacher that another step has trained, without a sharding
    that XLA would spread to arrays on our `mesh`."""
    sharding = None if is_traced(constant) else getattr(constant, "sharding", None)
    is_elsewhere = isinstance(sharding, NamedSharding) and sharding.mesh != mesh
    if is_elsewhere and constant.is_fully_addressable:
        return jax.device_get(constant)
    return constant


@no_strict_flags()
def agrees(pair: Pair, plan: StepPlan, hide: Hide) -> bool:
    """Returns whether a `pair` has the same results by this `plan` and on one device.

    Raises RunError with the first array that differs. Says why if it cannot decide.
    """

    def jit(function: Function, has_limit: bool, **options: Tree) -> Function:
        used = plan if has_limit else replace(plan, limit=None)
        return MeshStep(function, options, lambda _: used, hide)

    model = Model(plan.mesh, jit, hide, plan.shardings, plan.tolerance)
    verdict = compare_with_one_device(pair, model)
    mixing = ""
    if places := [note.place for note in plan.notes if note.text == ALONE]:
        mixing = f", and from {places[0]} on, {ALONE}: check without `independent_examples`"
    if verdict.fault:
        raise RunError(f"on {describe(plan.mesh)}, the {verdict.fault}{mixing}")
    if verdict.doubt:
        inform(f"`check` cannot decide on {describe(plan.mesh)}, because {verdict.doubt}{mixing}")
    elif verdict.unchanged:
        inform(
            f"`check` has not seen the gradient of {listed(verdict.unchanged, 3)}, which the step "
            "leaves unchanged: unless you have frozen them, check a step with a learning rate"
        )
    return verdict.doubt is None
