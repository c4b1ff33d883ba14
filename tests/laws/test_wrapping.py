"""A `jit`, `scan`, `vmap` or `cond` around a sharded loss changes neither its results, nor its
guards, nor its budget."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.parallel.compiling.memory_budget import planned_bytes
from research.parallel.pipelines.executor import skips_partitioned_passes
from tests.laws.random_steps.comparison import difference
from tests.laws.random_steps.grammar import Draw
from tests.laws.random_steps.models import convolutional, listed

PIECES = {"mesh": {"stage": 2}, "blocks": "*"}
GIVEN = {
    "examples of a CNN": Draw("convolutional", {"mesh": {"data": 2}}, around=("examples",)),
    "in a user's jit": Draw("convolutional", {"mesh": {"data": 2}}, ("examples",), jit="jax"),
    "no target": Draw("large head", {"mesh": {}}, habits=("empty mask",)),
    "a logged norm": Draw("scanned", PIECES, habits=("zero weights",)),
}


@pytest.mark.slow_cases("no target")
@pytest.mark.parametrize("case", GIVEN.values(), ids=GIVEN)
def test_a_step_has_the_results_of_plain_jax(case):
    assert difference(case) is None


def problem(model):
    numbers = np.random.default_rng(0)

    def new(*shape):
        return numbers.normal(0, 0.3, shape).astype("float32")

    weights, example, errors = model(new, new)
    return (lambda weights, x: errors(weights, x)[0].mean()), weights, 3 * new(16, *example)


def test_jax_may_differentiate_and_map_the_loss_of_one_example():
    """`jax_privacy` does so, under a `jit` that Reigen never sees."""
    loss, weights, x = problem(convolutional)
    sharded = research.shard(loss, weights, x, mesh={"data": 2})
    found, expected = (
        jax.jit(jax.vmap(jax.grad(function), (None, 0)))(weights, x[:, None])
        for function in (sharded, loss)
    )
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), found, expected)


def scan_of_steps(sharded):
    def update(weights, x):
        value, gradients = sharded.value_and_grad(weights, x)
        return jax.tree.map(jnp.subtract, weights, gradients), value

    return lambda weights, batches: jax.lax.scan(update, weights, batches)


@pytest.mark.parametrize("may_hang", [False, True])
def test_only_a_program_that_has_passed_the_check_skips_passes(may_hang):
    """JAX keeps the trace of a scan's body, also for another `jit`."""
    loss, weights, x = problem(partial(listed, shifts=may_hang))
    sharded = research.shard(loss, weights, x, mesh={"stage": 2, "context": 2})
    steps = scan_of_steps(sharded)
    assert skips_partitioned_passes(sharded.jit(steps).trace(weights, x[None]).jaxpr) != may_hang
    with jax.set_mesh(sharded.mesh):
        assert not skips_partitioned_passes(jax.jit(steps).trace(weights, x[None]).jaxpr)


def test_a_budget_chooses_the_remat_inside_of_a_scan():
    loss, weights, _ = problem(listed)
    batches = jax.ShapeDtypeStruct((2, 4096, 8, 8), "float32")

    def planned(**options):
        sharded = research.shard(loss, weights, batches.update(shape=(4096, 8, 8)), **options)
        return planned_bytes(sharded.jit(scan_of_steps(sharded)).lower(weights, batches).compile())

    least = planned(mesh={}, remat="full")
    assert planned(mesh={}, memory_gb=10) > 1.01 * least
    assert planned(mesh={}, memory_gb=1.01 * least / 1e9) <= 1.01 * least
