"""`context` splits only the operations that XLA is known to compute rightly."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import research
from research.hosts.group.log import warn_once
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from tests.own_models.axes import Built
from tests.parallel.dimensions import random_operations
from tests.parallel.dimensions.random_operations import Case, convolve, cut, pad, pool, read, write

RANDOM = np.random.default_rng(0)
KERNEL = RANDOM.normal(size=(9, 3, 2, 2)).astype("f4") / 3
WEIGHTS = [*RANDOM.normal(size=(2, 2, 2)).astype("f4")]
IMAGE = RANDOM.normal(size=(1, 16, 4, 2)).astype("f4")

INCEPTION = partial(pool, kind="max", window=3, stride=1, padding=(1, 1))
RESNET = partial(pool, kind="max", window=3, stride=2, padding=(1, 1))
FAULTS = {
    "overlapping": Case(INCEPTION, 16, 4),
    "wide": Case(partial(convolve, window=9, stride=2, padding=(8, 0)), 6, 2),
    "dilated": Case(partial(convolve, window=5, stride=2, padding=(0, 0), dilation=3), 16, 2),
    "average": Case(partial(pool, kind="sum", window=4, stride=2, padding=(1, 2)), 65, 4, False),
    "update": Case(partial(write, start=16, size=1, is_static=False), 16, 2),
    "read": Case(partial(read, start=7, size=1, is_static=False), 6, 2),
    "pad": Case(partial(pad, widths=(-1, 1, 1)), 64, 4),
    "slice": Case(partial(cut, start=1, limit=2, stride=3), 2, 2),
    "late slice": Case(partial(cut, start=41, limit=62, stride=3), 64, 4),
    "long stride": Case(partial(convolve, window=3, stride=4, padding=(2, 2)), 64, 8),
    "one index": Case(partial(random_operations.look_up, how="add", mode="fill", count=1), 10, 4),
    "one row": Case(partial(random_operations.look_up, how="range", mode="clip", count=3), 4, 2),
    "sort": Case(partial(random_operations.mix, how="sort", reverse=True), 20, 8, False),
}
"""With JAX 0.10 or 0.12, XLA computes these wrongly or ends the process."""


@pytest.fixture(autouse=True)
def forms_of_xla():
    with random_operations.forms_of_xla():
        yield


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


@pytest.mark.parametrize("name", FAULTS)
def test_no_fault_of_xla_counts_as_known(name):
    assert not random_operations.is_known(FAULTS[name])


def test_the_upsampling_of_a_periodic_u_net_is_known_and_right():
    case = Case(partial(convolve, window=3, stride=1, padding=(-1, 0), base_dilation=2), 10, 4)
    assert random_operations.is_known(case)
    assert random_operations.differences(case) == []


@pytest.mark.parametrize("seed", range(len(random_operations.KINDS)))
def test_a_known_operation_has_the_results_of_one_device(seed):
    assert random_operations.differences(random_operations.drawn(seed)) == []


def network(operation, weights, image):
    return (jnp.sin(operation(image @ weights[0], KERNEL) @ weights[1])).mean()


def in_a_scan(x, kernel):
    return jax.lax.scan(lambda x, _: (INCEPTION(x, kernel), None), x, length=2)[0]


def in_a_branch(x, kernel):
    return jax.lax.cond(
        x.sum() < 1e9, jax.checkpoint(jax.jit(INCEPTION)), lambda x, _: x, x, kernel
    )


@jax.custom_vjp
def in_a_derivative(x, kernel):
    return x


in_a_derivative.defvjp(
    lambda x, kernel: (x, x),
    lambda x, cotangent: jax.vjp(INCEPTION, x, KERNEL)[1](cotangent),
)


def after_a_resize(x, kernel):
    """No rule follows the rows through a resize, but XLA takes their sharding from the sum."""
    small = jax.image.resize(x, (len(x), 8, 2, 2), "linear")
    return x + INCEPTION(jax.image.resize(small, x.shape, "linear"), kernel)


PLACES = INCEPTION, in_a_scan, in_a_branch, in_a_derivative, after_a_resize


def assert_gradients_of_plain_jax(operation, **options):
    loss = partial(network, operation)
    sharded = research.shard(loss, WEIGHTS, IMAGE, **options)
    _, found = sharded.value_and_grad(WEIGHTS, IMAGE)
    expected = jax.jit(jax.grad(loss))(WEIGHTS, IMAGE)
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-6)  # rounding of float32


@pytest.mark.parametrize("operation", PLACES)
def test_a_stated_context_gathers_the_rows_for_an_unknown_operation(operation, capsys):
    assert_gradients_of_plain_jax(operation, mesh={"context": 4})
    [warning] = capsys.readouterr().err.splitlines()
    assert re.search(
        r"tests/.*\.py:\d+: XLA is not known to compute this `(reduce|select)_", warning
    )


def test_a_known_operation_stays_split_without_a_warning(capsys):
    assert_gradients_of_plain_jax(RESNET, mesh={"context": 4})
    assert capsys.readouterr().err == ""


def sizes_of_context(operation):
    """Returns the sizes of `context` among the plans for two images on 8 devices."""
    images = jax.ShapeDtypeStruct((2, *IMAGE.shape[1:]), "float32")
    sharded = research.shard(partial(network, operation), WEIGHTS, images, mesh={})
    choice = Choice(sharded._problem_on(jax.devices()[0]), Machine.of(jax.devices()))
    return {estimate.plan.context for estimate in choice.ranking}


@pytest.mark.parametrize("operation", PLACES)
def test_no_plan_has_context_for_an_unknown_operation(operation):
    assert sizes_of_context(operation) == {1}


def in_a_loop_over_rows(x, kernel):
    def step(row, result):
        return jax.lax.dynamic_update_index_in_dim(result, x[:, row] + result[:, 0], row, 1)

    return jax.lax.fori_loop(0, x.shape[1], step, jnp.zeros(x.shape))


@pytest.mark.parametrize("operation", [RESNET, in_a_loop_over_rows])
def test_plans_have_context_for_what_is_known_or_split_by_channels(operation):
    assert 8 in sizes_of_context(operation)


class Pixels(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(2, 2, rngs=rngs)

    def __call__(self, image):
        return self.linear(image)


def pooled(model, batch, context):
    return jnp.sin(INCEPTION(model(batch["inputs"]), KERNEL)).sum(), len(batch["inputs"]), {}


def test_a_run_gathers_the_rows_for_an_unknown_operation_in_its_objective(capsys):
    stepper = research.Stepper(
        research.Experiment(
            Built(Pixels),
            research.ArraysConfig(train={"inputs": IMAGE.repeat(10, 0)}, batch=1),
            objective=pooled,
            optimizer=research.SGD(
                learning_rate=1.0, schedule="constant", warmup_steps=0, clip=None
            ),
            mesh=research.MeshConfig(data=1, context=4),
        )
    )
    before = jax.device_get(stepper.module)
    stepper.step({"inputs": IMAGE})
    gradient = nnx.jit(nnx.grad(lambda model: pooled(model, {"inputs": IMAGE}, None)[0]))(before)
    change = before.linear.kernel[...] - stepper.module.linear.kernel[...]
    np.testing.assert_allclose(change, gradient.linear.kernel[...], rtol=1e-4)  # as above
    assert "XLA is not known to compute" in capsys.readouterr().err
