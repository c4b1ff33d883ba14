"""The law of partitioning: an operation has the same result and derivative, whichever of its axes
XLA splits."""

import re
import time
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import research
from research.hosts.group.log import forget_printed
from research.hosts.system.hardware import GPUS
from research.parallel.library.choice.choosing import Choice
from research.parallel.library.choice.machine import Machine
from research.parallel.rewrites import order
from research.tools.doctor import partitioning
from research.tools.doctor.partitioning import Case, compare_operation, drawn
from research.tools.doctor.random_operations import (
    KINDS,
    convolve,
    cut,
    look_up,
    mix,
    pad,
    pool,
    read,
    write,
)
from tests.own_models.axes import Built

RANDOM = np.random.default_rng(0)
KERNEL = RANDOM.normal(size=(9, 3, 2, 2)).astype("f4") / 3
WEIGHTS = [*RANDOM.normal(size=(2, 2, 2)).astype("f4")]
IMAGE = RANDOM.normal(size=(1, 16, 4, 2)).astype("f4")

INCEPTION = partial(pool, kind="max", window=3, stride=1, padding=(1, 1))
RESNET = partial(pool, kind="max", window=3, stride=2, padding=(1, 1))
YOLO = partial(pool, kind="max", window=13, stride=1, padding=(6, 6), is_square=True)
DILATED = partial(convolve, window=3, stride=2, padding=(2, 2), dilation=2)


def along_tensor(operation, length, parts, splits_result=True):
    spec = jax.P(None, "tensor")
    return Case(
        operation, length, {"tensor": parts}, spec, jax.P(), spec if splits_result else None
    )


FAULTS = {
    "overlapping": (INCEPTION, 16, 4),
    "wide": (partial(convolve, window=9, stride=2, padding=(8, 0)), 6, 2),
    "dilated": (partial(convolve, window=5, stride=2, padding=(0, 0), dilation=3), 16, 2),
    "average": (partial(pool, kind="sum", window=4, stride=2, padding=(1, 2)), 65, 4, False),
    "update": (partial(write, start=16, size=1, is_static=False), 16, 2),
    "read": (partial(read, start=7, size=1, is_static=False), 6, 2),
    "pad": (partial(pad, widths=(-1, 1, 1)), 64, 4),
    "slice": (partial(cut, start=1, limit=2, stride=3), 2, 2),
    "late slice": (partial(cut, start=41, limit=62, stride=3), 64, 4),
    "long stride": (partial(convolve, window=3, stride=4, padding=(2, 2)), 64, 8),
    "one index": (partial(look_up, how="add", mode="fill", count=1), 10, 4),
    "one row": (partial(look_up, how="range", mode="clip", count=3), 4, 2),
    "sort": (partial(mix, how="sort", reverse=True), 20, 8, False),
}
"""Some version of XLA computes each of these wrongly, or ends the process."""


@pytest.fixture(autouse=True)
def forms_of_xla(monkeypatch):
    """Our convolutions and pooling for CPUs would hide the faults that an accelerator has."""
    monkeypatch.setattr(order, "PASSES", [r for r in order.PASSES if r.name != "convolutions"])


@pytest.fixture(autouse=True)
def forget_warnings():
    forget_printed()


@pytest.mark.parametrize("name", FAULTS)
def test_no_fault_of_xla_reaches_a_result(name):
    assert compare_operation(along_tensor(*FAULTS[name])).wrong == []


@pytest.mark.parametrize("widths", [(-1, 1, 0), (-1, -1, 0)])
def test_a_negative_padding_is_right_if_only_the_result_is_split(widths):
    whole = jax.P(None, None)
    case = Case(partial(pad, widths=widths), 8, {"tensor": 4}, whole, whole, jax.P(None, "tensor"))
    assert compare_operation(case).wrong == []


def test_an_axis_that_is_shorter_than_its_devices_moves_to_another_sharding():
    operation = partial(lambda x, kernel: x + x[:, :1])
    specs = jax.P(None, ("tensor", "data")), jax.P(), jax.P("tensor", "data")
    assert compare_operation(Case(operation, 4, {"tensor": 2, "data": 4}, *specs)).wrong == []


def test_a_padded_pooling_is_right_as_the_first_layer():
    """Each device holds the whole image, and `context` splits the result."""
    shifted = partial(pool, kind="sum", window=2, stride=2, padding=(1, 0))

    def loss(weights, image):
        return jnp.sin(shifted(image, None) @ weights).sum()

    found = research.shard(loss, WEIGHTS[0], IMAGE, mesh={"context": 4})(WEIGHTS[0], IMAGE)
    np.testing.assert_allclose(found, loss(WEIGHTS[0], IMAGE), rtol=1e-5)  # rounding of float32


def test_the_comparison_finds_a_fault_of_xla_without_the_guard(monkeypatch):
    monkeypatch.setattr(partitioning, "safely_split", lambda *_: None)
    assert compare_operation(along_tensor(*FAULTS["average"])).wrong == ["the gradient"]


@pytest.mark.parametrize(
    "operation",
    [
        INCEPTION,
        YOLO,
        partial(convolve, window=3, stride=1, padding=(-1, 0), base_dilation=2),
        partial(cut, start=1, limit=15, stride=3),
    ],
    ids=["inception", "yolo", "upsampling of a periodic u-net", "strided slice"],
)
def test_these_stay_split_on_context(operation):
    verdict = compare_operation(Case(operation, 16, {"context": 4}))
    assert (verdict.wrong, verdict.runs_whole) == ([], False)


def test_the_pooling_of_yolo_sends_only_borders():
    image = np.ones((1, 256, 4, 2), "f4")
    sharded = research.shard(partial(network, YOLO), WEIGHTS, image, mesh={"context": 4})
    text = sharded.jit(sharded.value_and_grad).lower(WEIGHTS, image).compile().as_text()
    assert "collective-permute" in text
    assert not re.search(r"\[1,256,\d+,2\]", text)  # no device has all rows


@pytest.mark.parametrize("seed", range(len(KINDS)))
def test_a_random_operation_has_the_results_of_one_device(seed):
    assert compare_operation(drawn(seed)).wrong == []


@pytest.mark.exhaustive
def test_operations_with_fresh_seeds_have_the_results_of_one_device():
    first = int(time.time())
    counts = partitioning.fuzz(range(first, first + 100))
    assert counts["split"] + counts["whole"] == 100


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


@pytest.mark.parametrize("operation", [*PLACES, RESNET])
def test_pooling_is_right_on_context_without_a_warning(operation, capsys):
    assert_gradients_of_plain_jax(operation, mesh={"context": 4})
    assert capsys.readouterr().err == ""


def test_a_stated_context_warns_of_an_operation_that_runs_whole(capsys):
    assert_gradients_of_plain_jax(DILATED, mesh={"context": 4})
    [warning] = capsys.readouterr().err.splitlines()
    assert re.search(r"tests/.*\.py:\d+: XLA is not known to compute this `conv_", warning)


def assert_convolutions_of_plain_jax(layers, image_shape, **plan):
    model = linen.Sequential(layers)
    images = RANDOM.normal(size=image_shape).astype("f4")
    shapes = jax.eval_shape(model.init, jax.random.key(0), images)
    weights = jax.tree.map(lambda like: RANDOM.normal(size=like.shape).astype("f4") / 10, shapes)

    def loss(weights, images):
        return jnp.square(model.apply(weights, images)).mean()

    found = research.shard(loss, weights, images, **plan).value_and_grad(weights, images)
    expected = jax.jit(jax.value_and_grad(loss))(weights, images)
    for ours, plain in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert np.linalg.norm(ours - plain) < 1e-4 * np.linalg.norm(plain)  # rounding of float32


@pytest.mark.quick_cases
def test_convolutions_are_right_on_context_beside_tensor():
    """JAX 0.10 doubles the gradient of this kernel."""
    stem = linen.Conv(8, (7, 7), strides=2)
    assert_convolutions_of_plain_jax([stem], (1, 64, 32, 3), mesh={"context": 4, "tensor": 2})


@pytest.mark.quick_cases
def test_convolutions_are_right_on_context_with_sharded_kernels():
    """JAX 0.10 gives this U-Net four times its loss."""
    conv = partial(linen.Conv, kernel_size=(3, 3), use_bias=False)
    down = partial(linen.max_pool, window_shape=(2, 2), strides=(2, 2))
    up = linen.ConvTranspose(16, (2, 2), (2, 2), padding="VALID", use_bias=False)
    layers = [conv(16), linen.relu, down, conv(32), linen.relu, conv(32), linen.relu, up, conv(16)]
    mesh = {"data": 2, "context": 4}
    assert_convolutions_of_plain_jax(layers, (2, 32, 12, 8), mesh=mesh, shard_over_context=True)


def test_pooling_over_the_channels_is_right_on_tensor():
    """`tensor` splits the result of a matmul, along which this window runs."""
    weights = {"up": RANDOM.normal(size=(8, 32)).astype("f4")}
    batch = RANDOM.normal(size=(4, 8)).astype("f4")

    def loss(weights, batch):
        return jnp.sin(INCEPTION((batch @ weights["up"])[:, :, None, None], None)).sum()

    rules = {"up": (None, "tensor")}
    sharded = research.shard(loss, weights, batch, mesh={"tensor": 4}, rules=rules)
    _, found = sharded.value_and_grad(weights, batch)
    expected = jax.grad(loss)(weights, batch)
    np.testing.assert_allclose(found["up"], expected["up"], atol=1e-5)  # rounding of float32


@pytest.mark.parametrize("name", ["overlapping", "update", "read", "pad", "late slice"])
def test_the_forms_work_in_a_shard_map_that_checks_variation(name):
    operation, length, _ = FAULTS[name]
    images = RANDOM.normal(size=(2, length, 4, 2)).astype("f4")

    def loss(weights, images, mapped=lambda function: function):
        return jnp.sin(mapped(lambda x: operation(x, KERNEL))(images @ weights)).sum()

    def over_data(function):
        rows = jax.P("data")
        return jax.shard_map(function, in_specs=rows, out_specs=rows, axis_names={"data"})

    step = research.jit(
        research.grad(partial(loss, mapped=over_data)), mesh={"data": 2, "context": 2}
    )
    expected = jax.grad(loss)(WEIGHTS[0], images)
    np.testing.assert_allclose(step(WEIGHTS[0], images), expected, rtol=1e-4)  # as above


def test_a_write_outside_of_the_loss_is_clamped_on_fsdp():
    """The step writes into a queue, as MoCo does, at a start beyond the last possible one."""
    weights = RANDOM.normal(size=(8, 8)).astype("f4")
    batch = RANDOM.normal(size=(8, 8)).astype("f4")

    def train(weights, batch, start):
        _, gradients = research.value_and_grad(lambda w: jnp.sin(batch @ w).sum())(weights)
        return weights - gradients, jax.lax.dynamic_update_slice(batch, -batch[:1], (start, 0))

    _, queue = research.jit(train, mesh={"fsdp": 4})(weights, batch, np.int32(8))
    np.testing.assert_array_equal(queue, np.concatenate([batch[:7], -batch[:1]]))


def ranking_of(operation, rows=16):
    """Returns the plans for two images on 8 H100s."""
    image = jax.ShapeDtypeStruct((2, rows, *IMAGE.shape[2:]), "float32")
    sharded = research.shard(partial(network, operation), WEIGHTS, image, mesh={})
    problem = sharded._problem_on(jax.devices()[0])
    return Choice(problem, Machine.absent(GPUS["h100"], 8)).ranking


def sizes_of_context(operation):
    return {estimate.plan.context for estimate in ranking_of(operation)}


def test_the_choice_counts_what_runs_whole():
    def on_context(operation):
        return next(each for each in ranking_of(operation, 2**20) if each.plan.context == 8)

    split = on_context(partial(convolve, window=3, stride=2, padding=(1, 1)))
    whole = on_context(DILATED)
    # Of the multiplications for each row, 144 / 2 are the convolution's, and 24 the matmuls'.
    assert whole.parts.matmuls > 5 * split.parts.matmuls
    assert whole.parts.communication > split.parts.communication
    assert whole.activation_bytes > 2 * split.activation_bytes


def test_no_plan_has_context_for_an_operation_without_a_rule():
    def callback(x, kernel):
        shape = jax.ShapeDtypeStruct(x.shape, x.dtype)
        return x + jax.pure_callback(np.sin, shape, jax.lax.stop_gradient(x))

    assert sizes_of_context(callback) == {1}


def in_a_loop_over_rows(x, kernel):
    def step(row, result):
        return jax.lax.dynamic_update_index_in_dim(result, x[:, row] + result[:, 0], row, 1)

    return jax.lax.fori_loop(0, x.shape[1], step, jnp.zeros(x.shape))


@pytest.mark.parametrize("operation", [RESNET, INCEPTION, DILATED, in_a_loop_over_rows])
def test_plans_have_context_for_other_operations(operation):
    assert 8 in sizes_of_context(operation)


class Pixels(nnx.Module):
    def __init__(self, rngs):
        self.linear = nnx.Linear(2, 2, rngs=rngs)

    def __call__(self, image):
        return self.linear(image)


def pooled(model, batch, context):
    return jnp.sin(DILATED(model(batch["inputs"]), KERNEL)).sum(), len(batch["inputs"]), {}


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
