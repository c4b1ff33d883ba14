"""Convolutions that `vmap` gives a group for each example or model are right on a mesh."""

import jax
import numpy as np
import pytest

import research
from research.checks import Trial
from research.parallel.rewrites.operations import cpu_convolutions
from research.tools.checks.trial import first_steps
from research.tools.cli.options import override
from tests.parallel.with_passes import with_guards


@pytest.fixture(autouse=True)
def convolutions_of_xla(monkeypatch):
    """Accelerators get XLA's own convolutions. Our forms for CPUs would hide its faults."""
    monkeypatch.setattr(cpu_convolutions, "_fastest_form", lambda convolution, may_loop: None)


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape).astype(np.float32)


def assert_close(found, expected):
    for array, right in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(array, right, 1e-4, 1e-5)  # sums of float32 in another order


@pytest.mark.slow_cases("{'mesh': {'data': 2}}")
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": {"data": 2}},
        {"mesh": {"fsdp": 2, "tensor": 2}, "microbatches": 4},  # fewer groups than devices
        exhaustive({"mesh": {"fsdp": 2, "tensor": 2}}),
        exhaustive({"mesh": {"data": 2, "fsdp": 2, "tensor": 2}, "microbatches": 2}),
    ],
    ids=str,
)
def test_maml_has_the_gradient_of_one_device(options):
    def of_image(kernels, image):
        y = image[None]
        for kernel in kernels:
            layout = "NHWC", "HWIO", "NHWC"
            y = jax.lax.conv_general_dilated(y, kernel, (1, 1), "SAME", dimension_numbers=layout)
        return ((y - 1) ** 2).mean()

    def loss(kernels, images):
        def adapted(image):
            gradients = jax.grad(of_image)(kernels, image)
            return of_image(jax.tree.map(lambda w, g: w - 0.1 * g, kernels, gradients), image)

        return jax.vmap(adapted)(images).mean()

    arrays = [normal(3, 3, 3, 8) / 5, normal(3, 3, 8, 4) / 8], normal(8, 6, 6, 3)
    found = research.shard(loss, *arrays, **options).value_and_grad(*arrays)
    assert_close(found, jax.jit(jax.value_and_grad(loss))(*arrays))


@pytest.mark.parametrize(
    ("groups", "operands", "result"),
    [(4, jax.P(), jax.P("data")), (2, jax.P("data"), jax.P(None, "data"))],
)
def test_stated_shardings_split_no_batch_group(groups, operands, result):
    """Without the guard, XLA ends the process."""

    def convolve(x, kernel):
        return jax.lax.conv_general_dilated(x, kernel, (1,), "SAME", batch_group_count=groups)

    arrays = normal(16, 4, 4), normal(8, 4, 4)
    with jax.set_mesh(research.MeshConfig(data=4).build(jax.devices()[:4])):
        program = jax.jit(with_guards(convolve), in_shardings=operands, out_shardings=result)
        found = program(*arrays)
    assert_close(found, convolve(*arrays))


@pytest.mark.parametrize("groups", [2, 8])
def test_devices_with_the_same_examples_count_once_in_a_grouped_gradient(groups):
    def loss(kernel, x):
        y = jax.lax.conv_general_dilated(x, kernel, (1,), "SAME", feature_group_count=groups)
        return (y**2).mean()

    arrays = normal(8, 8 // groups, 3), normal(8, 8, 5)
    with jax.set_mesh(research.MeshConfig(data=2, tensor=2).build(jax.devices()[:4])):
        program = jax.jit(with_guards(jax.grad(loss)), in_shardings=(jax.P(), jax.P("data")))
        found = program(*arrays)
    assert_close(found, jax.jit(jax.grad(loss))(*arrays))


PRIVATE = "dp-sgd --algorithm.noise-multiplier 0.01 --algorithm.norm-method per_example"
CLIENTS = "fedavg --algorithm.clients-per-round 4 --algorithm.schedule vmap"
MEMBERS = "deep-ensemble --algorithm.members 4 --algorithm.schedule vmap"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("algorithm", "axes"),
    [
        (PRIVATE, {"data": 2}),
        (PRIVATE, {"fsdp": 2}),
        (CLIENTS, {"replica": 2, "fsdp": 2}),
        (MEMBERS, {"replica": 2, "fsdp": 2}),
    ],
    ids=["private-data", "private-fsdp", "clients", "members"],
)
def test_a_run_that_maps_a_cnn_has_the_update_of_one_device(algorithm, axes):
    experiment = research.Experiment(
        model=research.CNNConfig(kind="lenet"),
        data=research.ImagesConfig(name="digits", batch=8),
        optimizer=research.SGD(learning_rate=0.1, schedule="constant"),
        mesh=research.MeshConfig(data=1),
    )
    trial = Trial(override(experiment, ["--algorithm", *algorithm.split()], "test"), steps=1)
    alone = trial.steps_alone
    found = first_steps(trial.on(research.MeshConfig(**{"data": 1} | axes)), 1, alone.initial)
    assert_close(found.state, alone.state)


def test_a_slice_of_a_sharded_kernel_has_the_gradient_of_one_device():
    """`fsdp` splits the kernel's inputs, of which the slice leaves one."""

    def loss(kernel, x):
        layout = "NHWC", "HWIO", "NHWC"
        y = jax.lax.conv_general_dilated(
            x, kernel[:3, :, :1], (1, 1), ((2, 2), (1, 1)), (2, 1), None, layout, 2
        )
        return jax.numpy.sin(y).sum()

    kernel, x = normal(5, 3, 2, 2), normal(2, 4, 4, 2)
    sharded = research.shard(loss, kernel, x, mesh={"fsdp": 2})
    assert_close(sharded.value_and_grad(kernel, x), jax.jit(jax.value_and_grad(loss))(kernel, x))
