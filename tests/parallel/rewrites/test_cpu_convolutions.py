"""The CPU's forms of convolutions and pooling equal XLA's own, and every entry point gets them."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import research
from research.algorithms import LocalSGD
from research.data import shapes_only
from research.parallel.rewrites.operations import cpu_convolutions
from research.parallel.rewrites.operations.cpu_convolutions import (
    Axis,
    patches_along,
)
from research.runs.preparation.setup import RunSetup
from tests.parallel.with_passes import with_fast_convolutions

LAYOUTS = {3: ("NWC", "WIO", "NWC"), 4: ("NHWC", "HWIO", "NHWC"), 5: ("NDHWC", "DHWIO", "NDHWC")}
IMAGES, KERNEL = (6, 9, 10, 4), (3, 3, 4, 6)
CASES = {
    "same": (IMAGES, KERNEL, {}),
    "valid": (IMAGES, (2, 3, 4, 6), {"padding": "VALID"}),
    "prime batch": ((7, 6, 6, 4), KERNEL, {}),
    "one channel": ((6, 9, 10, 1), (4, 4, 1, 6), {"window_strides": (2, 2)}),
    "long kernel": ((2, 90, 1), (70, 1, 2), {}),
    "pointwise": (IMAGES, (1, 1, 4, 3), {}),
    "shortcut": (IMAGES, (1, 1, 4, 6), {"window_strides": (2, 2)}),
    "strides": (IMAGES, KERNEL, {"window_strides": (2, 3), "padding": "VALID"}),
    "uneven padding": (IMAGES, KERNEL, {"window_strides": (2, 1), "padding": ((2, -1), (-1, 4))}),
    "dilation": (IMAGES, KERNEL, {"rhs_dilation": (3, 2)}),
    "transposed": (IMAGES, KERNEL, {"lhs_dilation": (2, 2), "padding": ((2, 1), (1, 2))}),
    "groups": ((6, 9, 10, 8), (3, 3, 4, 10), {"feature_group_count": 2}),
    "depthwise": (IMAGES, (3, 3, 1, 8), {"feature_group_count": 4}),
    "batch groups": (IMAGES, (3, 3, 4, 10), {"batch_group_count": 2}),
    "channels first": ((6, 4, 9, 10), (6, 4, 3, 3), {"dimension_numbers": None}),
    "1D": ((6, 50, 4), (5, 4, 3), {"padding": ((8, 0),), "rhs_dilation": (2,)}),
    "3D": ((3, 4, 5, 6, 2), (2, 3, 3, 2, 4), {}),
    "many channels": ((6, 9, 10, 32), (3, 3, 32, 6), {}),
    "small image": ((2, 2, 2, 16), (3, 3, 16, 512), {}),
}


@pytest.fixture(autouse=True)
def short_loops(monkeypatch):
    """Lets a few small images fill a matmul, so that the loops run."""
    monkeypatch.setattr(cpu_convolutions, "POSITIONS", 200)


def integers(*shape):
    """Returns small integers, whose sums of products are exact in any order."""
    return np.random.default_rng(shape).integers(-3, 4, shape).astype(np.float32)


def with_gradients(function):
    def run(*arrays):
        y, backward = jax.vjp(function, *arrays)
        return y, backward(jnp.arange(y.size).reshape(y.shape).astype(y.dtype) % 5 - 2)

    return run


def layer(rank=4, **settings):
    defaults = {"window_strides": (1,) * (rank - 2), "padding": "SAME"}
    settings = defaults | {"dimension_numbers": LAYOUTS[rank]} | settings
    return lambda x, kernel: lax.conv_general_dilated(x, kernel, **settings)


def fast(function):
    return jax.jit(with_fast_convolutions(function))


def assert_as_in_xla(function, *arrays):
    jax.tree.map(np.testing.assert_array_equal, fast(function)(*arrays), jax.jit(function)(*arrays))


def assert_has_channels_last(lowered):
    """In a loop, XLA is about 25 times slower for any other layout than channels last."""
    layouts = set(re.findall(r"dim_numbers = (\[.*?\]), window", lowered.as_text()))
    assert layouts == {"[b, 0, 1, f]x[0, 1, i, o]->[b, 0, 1, f]"}


def assert_has_fast_forms(lowered):
    assert_has_channels_last(lowered)
    assert "select_and_scatter" not in lowered.as_text()


@pytest.mark.slow_cases("batch groups")
@pytest.mark.parametrize("case", CASES)
def test_a_convolution_and_both_gradients_equal_those_of_xla(case):
    x, kernel, settings = CASES[case]
    assert_as_in_xla(with_gradients(layer(len(x), **settings)), integers(*x), integers(*kernel))


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", ["same", "depthwise"])
@pytest.mark.parametrize("axes", [(0, None), (0, 0), (None, 0)], ids=["examples", "both", "models"])
def test_they_are_equal_under_vmap_in_a_loop(case, axes):
    *shapes, settings = CASES[case]
    arrays = [integers(*(3,) * (axis == 0), *s) for axis, s in zip(axes, shapes, strict=True)]
    mapped = jax.vmap(with_gradients(layer(**settings)), axes)
    assert_as_in_xla(
        lambda *pair: lax.map(lambda pair: mapped(*pair), pair),
        *(np.stack([array, -array]) for array in arrays),
    )


def test_gradients_of_single_examples_are_equal():
    function = jax.vmap(with_gradients(layer(window_strides=(2, 2))), (0, None))
    assert_as_in_xla(function, integers(12, 1, 9, 10, 4), integers(*KERNEL))


def test_the_forms_survive_a_later_vmap_and_two_derivatives():
    def network(x, kernel):
        y = layer(window_strides=(2, 1), rhs_dilation=(1, 2), feature_group_count=2)(x, kernel)
        return (nnx.max_pool(y, (2, 2), (2, 2)) ** 2).sum()

    def transformed(gradient):
        penalty = jax.grad(lambda x, kernel: jnp.abs(gradient(x, kernel)).sum(), (0, 1))
        return jax.jit(jax.vmap(penalty, (0, None)))

    arrays = integers(2, 1, 5, 4, 4), integers(2, 2, 2, 4)
    program = transformed(with_fast_convolutions(jax.grad(network, 1)))
    expected = transformed(jax.grad(network, 1))(*arrays)
    jax.tree.map(np.testing.assert_array_equal, program(*arrays), expected)
    assert_has_channels_last(program.lower(*arrays))


def test_bfloat16_is_summed_in_float32():
    """A sum in bfloat16 would stop at 256."""
    x, kernel = jnp.ones((512, 16, 16, 1), jnp.bfloat16), jnp.ones((1, 1, 1, 1), jnp.bfloat16)
    gradient = fast(jax.grad(lambda kernel: layer()(x, kernel).sum()))(kernel)
    assert gradient.dtype == jnp.bfloat16
    assert gradient.item() == 512 * 16 * 16


@pytest.mark.parametrize("kind", ["automatic", "manual"])
def test_sharded_examples_are_not_gathered(kind):
    mesh = jax.make_mesh((2,), ("data",), (AxisType.Auto,), devices=jax.devices()[:2])
    x, kernel = integers(8, 9, 10, 4), integers(*KERNEL)
    gradient = jax.grad(lambda x, kernel: (layer()(x, kernel) ** 2).sum(), 1)
    expected = np.asarray(jax.jit(gradient)(x, kernel))
    if kind == "manual":
        gradient = jax.shard_map(gradient, in_specs=(P("data"), P()), out_specs=P())
    with jax.set_mesh(mesh):
        x = jax.device_put(x, NamedSharding(mesh, P("data")))
        compiled = fast(gradient).lower(x, kernel).compile()
        np.testing.assert_array_equal(compiled(x, kernel), expected)
    assert "all-gather" not in compiled.as_text()


@pytest.mark.parametrize(
    ("window", "strides", "padding"),
    [
        ((2, 2), (2, 2), "VALID"),
        ((3, 3), (2, 2), "SAME"),
        ((2, 3), (1, 1), ((1, 0), (1, 1))),
        ((2, 1), (3, 2), "VALID"),
    ],
)
def test_the_gradient_of_pooling_equals_that_of_xla_also_for_equal_pixels(window, strides, padding):
    def pools(x):
        def smallest(x):
            return lax.reduce_window(x, np.inf, lax.min, (1, *window, 1), (1, *strides, 1), "SAME")

        largest = with_gradients(lambda x: nnx.max_pool(x, window, strides, padding))
        return largest(x), with_gradients(smallest)(x)

    assert_as_in_xla(pools, integers(*IMAGES))


def test_only_our_programs_for_a_cpu_change():
    """The module is plain Flax. Its convolutions are the forward pass and the gradient."""
    graph, state = nnx.split(nnx.Conv(4, 6, (3, 3), rngs=nnx.Rngs(0)))

    def loss(state, x):
        return nnx.max_pool(nnx.merge(graph, state)(x), (2, 2), (2, 2)).sum()

    def counts(lowered):
        text = lowered.as_text()
        return text.count("stablehlo.convolution"), text.count("stablehlo.select_and_scatter")

    gradients, x = jax.vmap(jax.grad(loss), (None, 0)), integers(2, *IMAGES)
    for platform in ("cuda", "tpu"):
        traced = fast(gradients).trace(state, x)
        assert counts(traced.lower(lowering_platforms=(platform,))) == (2, 1)
    assert counts(fast(gradients).lower(state, x)) == (1, 0)
    assert counts(jax.jit(gradients).lower(state, x)) == (2, 1)


def test_large_volumes_are_not_copied_for_each_tap():
    x, kernel = jax.ShapeDtypeStruct((2, 1, 96, 96, 96, 8), np.float32), integers(5, 5, 5, 8, 8)
    gradients = jax.vmap(jax.grad(lambda k, x: (layer(5)(x, k) * x).sum()), (None, 0))
    memory = fast(gradients).lower(kernel, x).compile().memory_analysis()
    assert memory.temp_size_in_bytes < 6 * 4 * x.size  # transposed copies of x and of ∂y


def test_an_image_smaller_than_its_kernel_uses_matmuls():
    x, kernel, _ = CASES["small image"]
    lowered = fast(layer()).lower(integers(*x), integers(*kernel))
    assert "stablehlo.convolution" not in lowered.as_text()


def test_patches_are_the_inputs_of_each_output():
    x = jnp.arange(12.0).reshape(1, 3, 4, 1)
    inputs = patches_along(x, [Axis(outputs, stride=1, taps=2) for outputs in (2, 3)])
    assert inputs.shape == (1, 2, 3, 4)
    np.testing.assert_array_equal(inputs[0, 1, 2], [6, 7, 10, 11])


# Entry points -------------------------------------------------------------------------------------

KERNELS, BATCH = [integers(3, 3, 4, 4)] * 2, integers(4, 8, 8, 4)


def loss(kernels, x):
    for kernel in kernels:
        x += layer()(x, kernel)
    return nnx.max_pool(x, (2, 2), (2, 2)).sum()


@pytest.mark.parametrize(
    "options",
    [{"mesh": {"data": 1}, "microbatches": 2}, {"mesh": {"data": 2}, "remat": True}],
    ids=["microbatches", "remat"],
)
@pytest.mark.parametrize("is_own_jit", [False, True], ids=["sharded.jit", "jax.jit"])
def test_shard_gets_them(options, is_own_jit):
    sharded = research.shard(loss, KERNELS, BATCH, **options)
    jit = jax.jit if is_own_jit else sharded.jit
    step = jit(sharded.value_and_grad)
    arguments = sharded.place(KERNELS), BATCH
    assert_has_fast_forms(step.lower(*arguments))
    expected = jax.jit(jax.value_and_grad(loss))(KERNELS, BATCH)
    jax.tree.map(np.testing.assert_array_equal, step(*arguments), expected)


def test_replicas_get_them():
    @research.jit(algorithm=LocalSGD(replicas=2), mesh={"replica": 2})
    def step(kernels, batch):
        return jax.tree.map(jnp.subtract, kernels, research.grad(loss)(kernels, batch))

    assert_has_fast_forms(step.lower(step.init(lambda: KERNELS, BATCH), BATCH))


def test_a_run_on_one_device_gets_them():
    images = research.ImagesConfig(name="digits", batch=8)
    experiment = research.Experiment(research.CNNConfig(kind="lenet"), images)
    data = shapes_only(images.specification(), "examples", 64)
    setup = RunSetup(experiment, experiment.mesh.build(jax.devices()[:1]), data)
    with jax.set_mesh(setup.mesh):
        assert_has_fast_forms(setup.training.lower())


def test_the_loop_of_a_solver_gets_them():
    def solve(x, kernel):
        convolve = layer(dimension_numbers=None)  # channels first
        return jax.scipy.sparse.linalg.cg(lambda x: convolve(x, kernel), x, maxiter=2)[0]

    assert_has_fast_forms(fast(solve).lower(integers(2, 4, 6, 6), integers(4, 4, 3, 3)))


@pytest.mark.parametrize("stride", [1, 2])
def test_they_are_equal_if_context_splits_the_pixels(stride):
    """With stride 1, the gradient of XLA's own pooling is wrong."""

    def loss(kernel, x):
        y = layer(feature_group_count=4)(x, kernel)
        return nnx.max_pool(y, (3, 3), (stride, stride), "SAME").sum()

    kernel, x = integers(3, 3, 1, 4), integers(1, 16, 8, 4)
    with jax.set_mesh(research.MeshConfig(data=1, context=2).build(jax.devices()[:2])):
        gradient = with_fast_convolutions(jax.grad(loss))
        program = jax.jit(gradient, in_shardings=(P(), P(None, "context")))
        compiled = program.lower(kernel, x).compile()
        found = compiled(kernel, x)
    np.testing.assert_array_equal(found, jax.jit(jax.grad(loss))(kernel, x))
    assert stride == 1 or "all-gather" not in compiled.as_text()
