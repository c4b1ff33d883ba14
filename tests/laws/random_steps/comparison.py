"""Builds a drawn step twice, with Reigen and with plain JAX, and compares all that they return."""

import traceback
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import equinox as eqx
import jax
import numpy as np
import optax
from flax import nnx

import research
from research import algorithms
from research.algorithms.private.engine import mechanism as private
from research.errors import UserError
from research.parallel.gradients import padding_probe
from research.parallel.padding.program import ListedProgram
from research.parallel.rewrites import sparse_update
from research.privacy import ghost_clipping
from tests.laws.random_steps import by_hand
from tests.laws.random_steps.grammar import ARGUMENTS, ROWS, Problem

SHARE = 2e-3
"""Share of its change by which an array may differ, as for the random models. Five iterations of
Newton and Schulz multiply the rounding of a small singular value by up to 500."""
SHARE_WITH_MASTERS = 2e-2
"""The same for gradients in float16, whose rounding is 1e-3 of each entry."""

PASSES = {  # a function that runs only if the pass fires, and the limits that small steps miss
    "padding": ((ListedProgram, "run"), [(padding_probe, "LEAST_WORK", 0)]),
    "sparse rows": ((sparse_update, "_with_rows"), [(sparse_update, "FEWEST_ENTRIES", 1)]),
    "ghost clipping": (
        (ghost_clipping.Factored, "weighted_sum"),
        [(ghost_clipping, "WORK_PER_ENTRY", 4096)],
    ),
}


@contextmanager
def watching(name):
    """Yields a function that tells whether the pass with this `name` has fired."""
    if name is None:
        yield lambda: True
        return
    function, limits = PASSES[name]
    with ExitStack() as stack:
        for limit in limits:
            stack.enter_context(patch.object(*limit))
        original = getattr(*function)
        spy = stack.enter_context(patch.object(*function, autospec=True, side_effect=original))
        yield lambda: spy.called


def calls_of(step, state, inputs):
    metrics = []
    for batch in inputs:
        state, results = step(state, batch)
        metrics.append(results)
    return state, metrics


def our_step(problem, **options):
    gradients = [research.value_and_grad(loss, has_aux=True) for loss in problem.losses]
    return research.jit(problem.step(gradients), **problem.case.layout, **options)


def batches_of(problem):
    is_short = "short batch" in problem.case.habits
    return [problem.batch(0), problem.batch(1), problem.batch(2, ROWS // 2 if is_short else ROWS)]


def without_method(problem):
    case = problem.case
    batches = batches_of(problem)
    form = ARGUMENTS.get(case.arguments, dict) if case.jit == "research" else dict
    inputs = [*map(form, batches)]
    replaced = eqx.filter_jit if form is ARGUMENTS["equinox"] else jax.jit
    plain = replaced(problem.step(by_hand.plain_gradients(problem)))
    state = problem.create()
    expected = calls_of(plain, state, inputs)

    if case.jit == "research":
        step = our_step(problem)
    else:
        dtype = "float16" if "masters" in case.habits and case.view != "masked" else "float32"
        batch = jax.tree.map(lambda x: x[0] if "scan" in case.habits else x, batches[0])
        example = optax.tree.cast(problem.weights, dtype), batch, state["key"]
        shards = [research.shard(f, *example, has_aux=True, **case.layout) for f in problem.losses]
        jit = {"sharded": shards[0].jit, "jax": jax.jit, "nnx": nnx.jit}[case.jit]
        step = jit(problem.step([sharded.value_and_grad for sharded in shards]))
        state = shards[0].place(state)
    assert "check" not in case.habits or step.check(state, inputs[0]), "`check` cannot decide"
    return calls_of(step, state, inputs), expected


def with_replicas(algorithm, reference, problem):
    batches = batches_of(problem)
    step = our_step(problem, algorithm=algorithm)
    state, metrics = calls_of(step, step.init(problem.create, batches[0]), batches)
    return (step.unreplicate(state), metrics), reference(problem, batches)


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
    return (state, metrics), (expected, expected_metrics)


def with_privacy(problem):
    data = problem.batch(1)
    algorithm = algorithms.DPSGD(noise_multiplier=9.0, clip_norm=by_hand.BOUND, microbatch=4)
    step = our_step(problem, algorithm=algorithm)
    with patch.object(private, "gaussian", lambda like, *_: optax.tree.zeros_like(like)):
        state = step.init(problem.create, data)
        state, _ = calls_of(step, state, step.batches(state, data, steps=3, public_weights=True))
    return (step.unreplicate(state), []), by_hand.dp_sgd(problem, [data] * 3)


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


def difference(case):
    """Returns the first result that differs from the reference, or None. Raises a refusal."""
    problem = Problem(case)
    with watching(case.fires) as has_fired:
        found, expected = jax.device_get(BOTH_SIDES[case.method](problem))
    if not has_fired():
        return f"the pass for {case.fires} has not fired"

    share = SHARE_WITH_MASTERS if "masters" in case.habits else SHARE
    initial = problem.create(), jax.tree.map(np.zeros_like, expected[1])
    trees = (jax.tree.leaves(tree) for tree in (found, initial))
    for (path, right), ours, before in zip(
        jax.tree.leaves_with_path(expected), *trees, strict=True
    ):
        right = np.asarray(right)
        assert np.isfinite(right).all(), "the draw has no reference"
        error = np.linalg.norm(np.subtract(ours, right, dtype=float))
        change = np.linalg.norm(np.subtract(right, before, dtype=float))
        last_bits = 2**-10 if right.dtype == np.float16 else 2**-21
        allowed = share * change + last_bits * np.linalg.norm(right.astype(float))
        if not error <= (allowed if right.dtype.kind == "f" else 0):
            return f"{jax.tree_util.keystr(path)} differs by {error:.2g} of {change:.2g}"
    return None


def verdict(case):
    try:
        problem = difference(case)
    except UserError as error:
        return "refused", str(error)
    except Exception:
        return "crashed", traceback.format_exc()[-2000:]
    return ("wrong", problem) if problem else ("right", "")
