"""Builds a drawn step twice, with Reigen and with plain JAX, and compares all that they return."""

import io
import re
import traceback
from contextlib import ExitStack, contextmanager, redirect_stderr
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import research
from research import algorithms
from research.algorithms.private.engine import mechanism as private
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.parallel.gradients import padding_probe
from research.parallel.jaxprs.rewriting import Note
from research.parallel.jaxprs.surroundings import Capacities, Capacity
from research.parallel.padding import program as lists
from research.parallel.rewrites import sparse_update
from research.parallel.rewrites.attention import replacement as attention
from research.parallel.spmd.compilation import optimizations
from research.privacy import ghost_clipping
from tests.laws.random_steps import blocks, by_hand, expressions, kernels
from tests.laws.random_steps.grammar import ALL_OPTIMIZERS, ARGUMENTS, problem_of

SHARE_OF_LOSSES = 1e-4
"""Share by which the loss of a run may differ. No optimizer amplifies it in two steps."""

DIVERGED = 1e4
"""Size of a weight from which every softmax is saturated, so that rounding decides a gradient."""

SPIED = {  # a function that runs only if the pass fires
    "padding": (lists.ListedProgram, "run"),
    "sparse rows": (sparse_update, "_with_rows"),
    "ghost clipping": (ghost_clipping.Factored, "weighted_sum"),
}
ALONE = re.compile(r".*(each|one|within a) microbatch.*")
"""A warning that some layers see each microbatch alone."""
UNDIVIDED = re.compile(r".*microbatches cannot.*")


def limits_of(case):
    """Yields the limits of passes that such a small step would miss, with their new values."""
    if case.fires == "padding" or case.model == "padded":
        yield padding_probe, "LEAST_WORK", 0
    if case.model == "padded":  # lists with room for all tokens hold those that the proof asks for
        capacity = Capacity(1, 1, "prefixes" in case.idioms, "windows" in case.idioms)
        saving = padding_probe.Saving(Capacities(capacity), 1)
        yield padding_probe.Probe, "saving", lambda *_: saving
        yield lists, "SHORTEST_FOR_WINDOWS", 0
    if case.fires == "sparse rows" or case.model == "lookups":
        yield sparse_update, "FEWEST_ENTRIES", 1
    if case.fires == "ghost clipping":
        yield ghost_clipping, "WORK_PER_ENTRY", 4096
    if case.model == "kernels":
        yield attention, "LONGEST_WHOLE", kernels.SIZE - 1
        yield attention, "BLOCK", 4  # so the last block is shorter
    if "long" in case.idioms:
        yield attention, "LONGEST_WHOLE", blocks.LENGTH - 1
        yield attention, "BLOCK", 3


@dataclass
class Seen:
    """What the passes have done for a step."""

    printed: io.StringIO
    notes: list = field(default_factory=list)
    """Those about replaced patterns."""
    spy: object = None


@contextmanager
def watching(case):
    new_note = Note.__new__

    def noted(kind, *fields, **named):
        note = new_note(kind, *fields, **named)
        if note.is_replaced:
            seen.notes.append(note)
        return note

    forget_printed()
    with ExitStack() as stack:
        seen = Seen(stack.enter_context(redirect_stderr(io.StringIO())))
        stack.enter_context(patch.object(Note, "__new__", staticmethod(noted)))
        for limit in limits_of(case):
            stack.enter_context(patch.object(*limit))
        if function := SPIED.get(case.fires):
            spy = patch.object(*function, autospec=True, side_effect=getattr(*function))
            seen.spy = stack.enter_context(spy)
        yield seen


def has_fired(case, seen, sides):
    if case.fires == "microbatches":
        return sides.program is None or not expressions.whole_matmuls(sides.program())
    if case.model == "kernels":  # a pass may leave a text as it is written, but that tests nothing
        return len({note.place for note in seen.notes}) >= len(case.texts) - 2
    return seen.spy is None or seen.spy.called


# Both sides ---------------------------------------------------------------------------------------


class Sides(NamedTuple):
    found: tuple
    """Our state, and the metrics of all calls."""
    reference: object
    """`reference(problem)` returns the same by hand."""
    first: object
    """The state from which both have begun."""
    program: object = None
    """A function that returns the jaxpr of our step."""


def calls_of(step, state, inputs):
    metrics = []
    for batch in inputs:
        state, results = step(state, batch)
        metrics.append(results)
    return state, metrics


def states_of(step, state, inputs):
    """Returns the state after each call and the metrics. A diverged state is not used again."""
    states, metrics = [], []
    for batch in inputs:
        new, results = step(state, batch)
        states.append(jax.device_get(new))
        metrics.append(results)
        if has_usable_weights(states[-1]):
            state = new
    return states, metrics


def has_usable_weights(state):
    return all((abs(array) < DIVERGED).all() for array in jax.tree.leaves(state["weights"]))


def starts_of(first, states):
    """Returns the state from which each call of `states_of` has begun."""
    starts = [first]
    for state in states[:-1]:
        starts.append(state if has_usable_weights(state) else starts[-1])
    return starts


def our_step(problem, **options):
    gradients = [research.value_and_grad(loss, has_aux=True) for loss in problem.losses]
    return research.jit(problem.step(gradients), **problem.options, **options)


def without_method(problem):
    case = problem.case
    batches = problem.batches()
    form = ARGUMENTS.get(case.arguments) if case.jit == "research" else None
    inputs = [*map(form, batches)] if form else batches

    def reference(problem):
        # Both sides begin each call with the same state. Two trajectories would drift apart, since
        # a few steps can multiply a difference in the last bit by 1,000.
        replaced = eqx.filter_jit if form is ARGUMENTS["equinox"] else jax.jit
        plain = replaced(problem.step(by_hand.plain_gradients(problem)))
        calls = [plain(start, batch) for start, batch in zip(starts, inputs, strict=True)]
        return [state for state, _ in calls], [metrics for _, metrics in calls]

    state = problem.create()
    if case.jit == "research":
        step = our_step(problem)
    else:
        is_narrow = "masters" in case.habits and case.view != "masked"
        weights = optax.tree.cast(problem.weights, problem.narrow if is_narrow else "float32")
        batch = jax.tree.map(lambda x: x[0] if "scan" in case.habits else x, batches[0])
        example = weights, batch, *problem.others(state)
        shard = partial(research.shard, has_aux=True, **problem.options)
        shards = [shard(loss, *example) for loss in problem.losses]
        jit = {"sharded": shards[0].jit, "jax": jax.jit, "nnx": nnx.jit}[case.jit]
        step = jit(problem.step([sharded.value_and_grad for sharded in shards]))
        state = shards[0].place(state)
    assert "check" not in case.habits or step.check(state, inputs[0]), "`check` cannot decide"

    def program():
        return step.trace(state, inputs[0]).jaxpr.jaxpr

    states, metrics = states_of(step, state, inputs)
    starts = starts_of(problem.create(), states)
    return Sides((states, metrics), reference, starts, program)


@dataclass(frozen=True)
class Chosen:
    name: str

    def __call__(self, steps):
        return ALL_OPTIMIZERS[self.name]


SECTIONS = {
    "microbatches": "optimizer",
    "zero": "sharding",
    **dict.fromkeys(["remat", "max_logits", "scan"], "compute"),
    **dict.fromkeys(["schedule", "skip_idle", "recompute", "blocks"], "pipeline"),
}


def settings_of(options):
    """Returns the settings of a run for the options of a step."""
    options = dict(options)
    if options.get("remat") == "none":
        del options["remat"]
        options["scan"] = True
    mesh = {"data": 1} | options.pop("mesh")
    settings = {f"mesh.{axis}": size for axis, size in mesh.items()}
    return settings | {f"{SECTIONS[name]}.{name}": value for name, value in options.items()}


def in_a_run(problem):
    """The reference shares only the first weights and the batches with the run."""
    in_run = problem.network.in_run()
    experiment = research.Experiment(
        **in_run.experiment,
        optimizer=research.optimizers.OwnOptimizer(function=Chosen(problem.case.optimizer)),
        run=research.RunConfig(steps=2, tensorboard=False),
    )
    stepper = research.Stepper(experiment.replace(settings_of(problem.options)))
    first, batches, losses = in_run.variables(stepper.module), [], []
    for _ in range(2):
        batches.append(jax.device_get(dict(stepper.next_batch())))
        losses.append(stepper.step()["loss"])
    found = in_run.variables(stepper.module), losses
    return Sides(found, partial(by_hand.run, first=first, batches=batches), first)


def with_replicas(algorithm, reference, problem):
    batches = problem.batches()
    step = our_step(problem, algorithm=algorithm)
    state, metrics = calls_of(step, step.init(problem.create, batches[0]), batches)
    found = step.unreplicate(state), metrics
    return Sides(found, lambda problem: reference(problem, batches), problem.create())


def with_clients(algorithm, reference, problem):
    # The rows of many local steps have no mean.
    results = tuple(name for name in problem.case.results if name != "rows")
    problem.case = problem.case._replace(results=results)
    rows = by_hand.LOCAL_ROWS
    short = rows // 2 if "short batch" in problem.case.habits else rows
    rounds = [{3: problem.batch(n, rows + short), n: problem.batch(2, rows)} for n in range(2)]
    step = our_step(problem, algorithm=algorithm)
    state, metrics = calls_of(step, step.init(problem.create, rounds[0][0]), rounds)
    expected, expected_metrics = reference(problem, rounds)
    state = step.unreplicate(state)

    def with_same_counters(ours, right):  # one that no update reads is averaged, and not renewed
        return right if ours.dtype.kind == "i" else ours

    state["moments"] = jax.tree.map(with_same_counters, state["moments"], expected["moments"])
    return Sides((state, metrics), lambda _: (expected, expected_metrics), problem.create())


def with_privacy(problem):
    data = problem.batch(1)
    algorithm = algorithms.DPSGD(noise_multiplier=9.0, clip_norm=by_hand.BOUND, microbatch=4)
    step = our_step(problem, algorithm=algorithm)
    with patch.object(private, "gaussian", lambda like, *_: optax.tree.zeros_like(like)):
        state = step.init(problem.create, data)
        state, _ = calls_of(step, state, step.batches(state, data, steps=3, public_weights=True))
    found = step.unreplicate(state), []
    return Sides(found, lambda problem: by_hand.dp_sgd(problem, [data] * 3), problem.create())


BOTH_SIDES = {
    None: without_method,
    "diloco": partial(
        with_replicas, algorithms.DiLoCo(replicas=2, period=by_hand.PERIOD), by_hand.diloco
    ),
    "gradient averaging": partial(
        with_replicas, algorithms.GradientAveraging(replicas=2), by_hand.gradient_averaging
    ),
    "fedavg": partial(with_clients, algorithms.FedAvg(clients_per_round=2), by_hand.fedavg),
    "fedprox": partial(
        with_clients,
        algorithms.FedProx(clients_per_round=2, mu=by_hand.MU),
        partial(by_hand.fedavg, mu=by_hand.MU),
    ),
    "dp-sgd": with_privacy,
    "stale gradients": partial(
        with_replicas,
        algorithms.StalenessAwareSGD(workers=by_hand.WORKERS),
        by_hand.stale_gradients,
    ),
    "elastic workers": partial(
        with_replicas,
        algorithms.AsyncEASGD(workers=2, period=1, alpha=by_hand.ALPHA),
        by_hand.elastic_workers,
    ),
}


# The verdict --------------------------------------------------------------------------------------


def as_numbers(array):
    is_key = jnp.issubdtype(getattr(array, "dtype", float), jax.dtypes.prng_key)
    return np.asarray(jax.random.key_data(array) if is_key else array)


def first_difference(problem, found, expected, first, share):
    """Describes the first array that differs by more than a `share` of its change, if any."""
    found, expected, first = jax.tree.map(as_numbers, (found, expected, first))
    for (path, right), ours, before in zip(
        jax.tree.leaves_with_path(expected), *map(jax.tree.leaves, (found, first)), strict=True
    ):
        name, dtype = jax.tree_util.keystr(path), right.dtype
        right, ours, before = (np.asarray(array, float) for array in (right, ours, before))
        is_finite = np.isfinite(right)
        assert problem.may_be_nan or is_finite.all(), "the draw has no reference"
        if not np.array_equal(ours[~is_finite], right[~is_finite], equal_nan=True):
            return f"{name} lacks a NaN or an infinity"
        before = np.where(np.isfinite(before), before, 0)  # a maximum begins at -inf
        right, ours, before = right[is_finite], ours[is_finite], before[is_finite]
        error, change = np.linalg.norm(ours - right), np.linalg.norm(right - before)
        allowed = 0
        if jnp.issubdtype(dtype, jnp.floating):
            last_bits = float(jnp.finfo(dtype).eps) if dtype.itemsize == 2 else 2**-21
            allowed = share * change + last_bits * np.linalg.norm(right)
            allowed += problem.floor * right.size**0.5
        if not error <= allowed:
            return f"{name} differs by {error:.2g} of {change:.2g}"
    return None


def mismatch(problem, sides):
    state, metrics = sides.found
    right_state, right_metrics = sides.reference(problem)
    zeros = jax.tree.map(np.zeros_like, right_metrics)
    share = SHARE_OF_LOSSES if problem.case.jit == "run" else problem.share
    of_state = first_difference(problem, state, right_state, sides.first, problem.share)
    return of_state or first_difference(problem, metrics, right_metrics, zeros, share)


def judged(case):
    """Returns a verdict and its details. Raises a refusal or a crash.

    right       the results of the reference
    warned      the results that a warning about microbatches describes
    undecided   that warning allows other random numbers, so there is no reference
    idle        the right results, but the drawn pass has not fired
    wrong       any other results
    """
    problem = problem_of(case)
    with watching(case) as seen:
        sides = (in_a_run if case.jit == "run" else BOTH_SIDES[case.method])(problem)
        is_idle = not has_fired(case, seen, sides)
    printed = seen.printed.getvalue() if case.model == "expressions" else ""
    is_alone = ALONE.search(printed)
    has = {*case.idioms}

    # BatchNorm must then see each microbatch. Other layers may still see the whole batch.
    fault = "BatchNorm" if is_alone and "batch_norm" in has else mismatch(problem, sides)
    if fault and is_alone:
        fault = mismatch(problem_of(case, case.layout["microbatches"]), sides)
    if fault:
        has_other_bits = has & {*expressions.GENERATORS} and has & {"dropout", "key_per_row"}
        return "undecided" if is_alone and ("gamma" in has or has_other_bits) else "wrong", fault
    if warning := is_alone or UNDIVIDED.search(printed):
        return "warned", warning[0]
    if is_idle:
        return "idle", f"the pass for {case.fires} has not fired"
    return "right", "; ".join(sorted({note.text for note in seen.notes}))


def difference(case):
    """Returns why a step fails, or None. Raises a refusal or a crash."""
    name, detail = judged(case)
    return detail if name in ("wrong", "idle") else None


def verdict(case):
    """Returns the same as `judged`, or `refused` or `crashed`.

    Without optimizations, XLA may round `z - z.mean(0)` in two ways. Then no entry equals their
    minimum, whose gradient becomes NaN. So such a draw gets a second try.
    """

    def attempt():
        try:
            return judged(case)
        except UserError as error:
            is_crash = "fails" in str(error) or "Error" in str(error)  # a run quotes an exception
            return "crashed" if is_crash else "refused", str(error)
        except Exception:
            return "crashed", traceback.format_exc()[-2000:]

    name, detail = attempt()
    has_nan = re.search("differs by nan|Diverged|has no reference", detail)
    if case.model == "expressions" and has_nan:
        with optimizations(True):
            return attempt()
    return name, detail


def smallest(case, name, verdict=verdict):
    """Returns `case` without the idioms, habits and wrappers that its verdict does not need."""
    has_set_of_idioms = case.model in ("blocks", "expressions")
    for part in ("idioms", "habits", "around") if has_set_of_idioms else ("habits", "around"):
        for word in getattr(case, part):
            rest = tuple(each for each in getattr(case, part) if each != word)
            fewer = case._replace(**{part: rest})
            if verdict(fewer)[0] == name:
                case = fewer
    return case
