"""`sharded.jit` checks, budgets and rewrites the whole step, with its optimizer."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen
from jax.extend.core import Primitive
from jax.interpreters import ad, mlir

import research
from research.errors import RunError, UserError
from research.hosts.group.log import forget_printed
from research.parallel.compiling.collectives import collectives
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.library.losses.sharded_loss import ShardedLoss

RANDOM = np.random.default_rng(0)


def new(*shape):
    return RANDOM.normal(0, 0.3, shape).astype("float32")


WEIGHTS, X = [new(8, 8), new(8, 8)], new(16, 8)
assert_close = partial(jax.tree.map, partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5))


def mean_of_squares(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return (x**2).mean()


def step_with(value_and_grad, optimizer):
    def step(weights, state, x):
        value, gradients = value_and_grad(weights, x)
        updates, state = optimizer.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state, value

    return step


# A step checks itself -----------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [None, "bfloat16"])
def test_a_step_that_donates_checks_itself_and_keeps_its_arguments(dtype):
    def loss(weights, x):  # it needs the names of the mesh, also on one device
        x = jax.shard_map(jnp.sin, in_specs=jax.P("fsdp"), out_specs=jax.P("fsdp"))(x)
        return mean_of_squares(weights["layers"], weights["activation"](x))

    model = {"layers": WEIGHTS, "activation": jnp.tanh}  # as a module of Equinox has
    sharded = research.shard(loss, model, X, mesh={"fsdp": 2}, dtype=dtype)
    optimizer = optax.adam(1e-3)

    @sharded.jit(donate_argnums=(0, 1), static_argnames="rows")
    def step(model, state, x, rows):
        x = jax.lax.with_sharding_constraint(x[:rows], sharded.batch_sharding)
        value, gradients = sharded.value_and_grad(model, x)
        updates, state = optimizer.update(gradients["layers"], state)
        return model | {"layers": optax.apply_updates(model["layers"], updates)}, state, value

    model, state = sharded.place((model, optimizer.init(WEIGHTS)))
    assert step.check(model, state, X, 8)
    assert not model["layers"][0].is_deleted()
    step(model, state, X, 8)
    with pytest.raises(RuntimeError, match="has been deleted"):
        np.asarray(model["layers"][0])


@pytest.mark.parametrize("dtype", [None, "bfloat16"])
def test_a_check_finds_a_wrong_update_that_is_small_beside_the_weights(monkeypatch, dtype):
    right = ShardedLoss.__call__

    def wrong(*arguments):
        outcome = right(*arguments)
        return outcome._replace(
            gradients=[outcome.gradients[0], (2 if dtype else 1.05) * outcome.gradients[1]]
        )

    monkeypatch.setattr(ShardedLoss, "__call__", wrong)
    sharded = research.shard(mean_of_squares, WEIGHTS, X, mesh={"data": 2}, dtype=dtype)
    optimizer = optax.sgd(1e-3)
    step = sharded.jit(step_with(sharded.value_and_grad, optimizer))
    with pytest.raises(RunError, match=r"on data 2, the result 0\.1 differs"):
        step.check(WEIGHTS, optimizer.init(WEIGHTS), X)


def test_adam_may_make_a_step_of_a_gradient_that_is_only_rounding():
    def loss(weights, x):
        return -jax.nn.log_softmax(x @ weights["w"] + weights["shift"])[:, 0].mean()

    weights = {"w": WEIGHTS[0], "shift": np.ones((), "float32")}
    sharded = research.shard(loss, weights, X, mesh={"data": 2})
    optimizer = optax.adam(1e-3)
    step = sharded.jit(step_with(sharded.value_and_grad, optimizer))
    assert step.check(weights, optimizer.init(weights), X)


@pytest.mark.exhaustive
def test_rounding_in_attention_is_no_fault():
    """The bias of the keys has no gradient, and Adam makes whole steps of rounded signs."""
    attention = linen.MultiHeadDotProductAttention(num_heads=2)
    x = 3 * new(4, 8, 16)
    weights = jax.jit(attention.init)(jax.random.key(0), x)

    def loss(weights, x):
        return (attention.apply(weights, x) ** 2).mean()

    sharded = research.shard(loss, weights, x, mesh={}, dtype="bfloat16")
    optimizer = optax.adam(1e-3)
    step = sharded.jit(step_with(sharded.value_and_grad, optimizer))
    assert sharded.check(weights, x)
    assert step.check(weights, optimizer.init(weights), x)


def test_a_step_that_needs_its_devices_cannot_be_compared():
    sharded = research.shard(mean_of_squares, WEIGHTS, X, mesh={"data": 2})
    by_rows = jax.P("data")
    halves = jax.shard_map(lambda x: x.reshape(8, 8), in_specs=by_rows, out_specs=by_rows)
    step = sharded.jit(lambda weights, x: sharded(weights, halves(x)))
    with pytest.raises(UserError, match="cannot be compared, because it fails on one device"):
        step.check(WEIGHTS, X)


def test_a_lowered_step_has_the_options_of_its_jit():
    sharded = research.shard(mean_of_squares, WEIGHTS, X, mesh={})
    step = sharded.jit(sharded.value_and_grad, compiler_options={"xla_unknown_option": True})
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_unknown_option"):
        step.lower(WEIGHTS, X).compile()


@pytest.mark.parametrize("options", [{"memory_gb": 1}, {"mesh": {"stage": 2, "fsdp": 2}}], ids=str)
def test_the_program_that_was_judged_is_not_compiled_again(options, caplog):
    sharded = research.shard(mean_of_squares, WEIGHTS, X, **options)

    @sharded.jit(compiler_options={"xla_cpu_enable_fast_math": False})
    def gradient(weights, x):
        return sharded.value_and_grad(weights, x)

    with jax.log_compiles():
        gradient(WEIGHTS, X)
    assert caplog.text.count("Finished XLA compilation of jit(gradient)") == 1


# Whole matrices -----------------------------------------------------------------------------------


def scan_of_layers(weights, x):
    return (jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, weights)[0] ** 2).mean()


STACKED = optax.contrib.MuonDimensionNumbers(reduction_axis=1, output_axis=2)


@pytest.mark.parametrize(
    ("loss", "weights", "dimensions"),
    [(mean_of_squares, [*new(3, 8, 8)], None), (scan_of_layers, new(3, 8, 8), STACKED)],
    ids=["listed", "stacked"],
)
def test_muon_sends_its_matrices_to_their_owners_and_back(loss, weights, dimensions):
    """Three layers on four devices need a fourth matrix."""
    sharded = research.shard(loss, weights, X, mesh={"fsdp": 4})
    optimizer = optax.contrib.muon(0.02, muon_weight_dimension_numbers=dimensions)
    gradients = jax.tree.map(lambda w: new(*w.shape), weights)
    arguments = sharded.place((gradients, optimizer.init(weights), weights))
    compiled = sharded.jit(optimizer.update).lower(*arguments).compile()
    assert_close(compiled(*arguments), jax.jit(optimizer.update)(*jax.device_get(arguments)))
    messages = collectives(compiled.as_text(), sharded.mesh.shape)
    # The norms of the matrices come before the iteration. They have one number for each.
    large = [(message.kind, message.total) for message in messages if message.payload > 3 * 4]
    assert large == [("all-to-all", 8 * 8 * 4 * 3 / 4)] * 2


def orthogonal(w, _):
    """Iterates up to a tolerance, which a matrix of zeros never reaches."""

    def is_far(x):
        return jnp.abs(x @ x.T - jnp.eye(8)).max() > 1e-5

    return jax.lax.while_loop(is_far, lambda x: 1.5 * x - x @ x.T @ x / 2, w / jnp.linalg.norm(w))


@jax.jit
def low_rank(w, key):
    basis, _ = jnp.linalg.qr(w @ jax.random.normal(key, (8, 2)))
    return basis @ (basis.T @ w)


@pytest.mark.parametrize("project", [orthogonal, low_rank])
def test_an_owner_without_a_matrix_repeats_the_work_of_another(project):
    def step(weights, key):
        return [*map(project, weights, jax.random.split(key, 3))]

    weights = [np.eye(8, dtype="float32") + w / 4 for w in (*WEIGHTS, X[:8])]
    arguments = weights, jax.random.key(0)
    sharded = research.shard(mean_of_squares, weights, X, mesh={"fsdp": 4})
    traced = sharded.jit(step).trace(*arguments)
    shapes = {result.aval.shape for each in traced.jaxpr.eqns for result in each.outvars}
    assert (4, 8, 8) in shapes  # a matrix for each owner
    # With zeros, the step would hang instead of failing.
    assert "pad" not in {each.primitive.name for each in equations_of(traced.jaxpr)}
    assert_close(traced.lower().compile()(*sharded.place(arguments)), jax.jit(step)(*arguments))


# Donation -----------------------------------------------------------------------------------------


def test_a_step_is_told_what_donation_would_save():
    weights = [jax.ShapeDtypeStruct((8192, 8192), "float32")]
    x = jax.ShapeDtypeStruct((8, 8192), "float32")
    optimizer = optax.adam(1e-3)
    state = jax.eval_shape(optimizer.init, weights)
    sharded = research.shard(mean_of_squares, weights, x, mesh={"fsdp": 2})
    step = step_with(sharded.value_and_grad, optimizer)

    def advice(step, *arguments):
        return [text for text in research.inspect(step, *arguments).warnings if "donate" in text]

    [warning] = advice(sharded.jit(step, donate_argnums=0), weights, state, x)
    assert f"donate_argnums=(0, 1) to save up to {2 * 8192**2 * 4 / 2 / 1e9:.3g} GB" in warning
    assert not advice(sharded.jit(step, donate_argnums=(0, 1)), weights, state, x)
    assert not advice(sharded.jit(sharded.value_and_grad), weights, x)


def test_a_budget_that_is_too_small_names_donation():
    sharded = research.shard(mean_of_squares, WEIGHTS, X, mesh={}, memory_gb=1e-9)

    def step(rate, weights):
        _, gradients = sharded.value_and_grad(weights, X)
        return jax.tree.map(lambda w, g: w - rate * g, weights, gradients)

    with pytest.raises(UserError, match=r"donate_argnums=\(1,\) to save up to 5.12e-07 GB"):
        sharded.jit(step, static_argnums=0)(0.1, WEIGHTS)


# Generators ---------------------------------------------------------------------------------------


def test_a_generator_splits_its_noise_and_no_window():
    kernels = [new(2, 4, 4, 4), new(1, 2, 4, 4)]

    def loss(kernels, labels, key):
        x = jax.random.normal(key, (8, 4, 8, 8))
        for kernel in kernels:
            x = jax.lax.conv_general_dilated(x, kernel, (1, 1), [(2, 2)] * 2, lhs_dilation=(2, 2))
        return (x**2).mean() * labels.mean()

    arguments = kernels, np.ones(8, "float32"), jax.random.key(0)
    sharded = research.shard(loss, *arguments, mesh={"fsdp": 4})
    assert [each.shard_shape((4,) * 4) for each in sharded.shardings(kernels)] == [
        (4, 1, 4, 4),
        (4, 4, 4, 4),
    ]
    compiled = sharded.jit(sharded).lower(*arguments).compile()
    convolutions = [line for line in compiled.as_text().splitlines() if " convolution(" in line]
    assert len(convolutions) == 2 and all(" = f32[2," in line for line in convolutions)
    assert_close(sharded.value_and_grad(*arguments), jax.value_and_grad(loss)(*arguments))


# Libraries with rules of their own ----------------------------------------------------------------

opaque_p = Primitive("opaque_solver")
opaque_p.def_abstract_eval(lambda x: x)
opaque_p.def_impl(lambda x: x)
mlir.register_lowering(opaque_p, lambda _, x: [x])
ad.deflinear2(opaque_p, lambda cotangent, _: [cotangent])


def test_a_result_keeps_the_derivative_that_a_rule_ties_to_the_weights(capsys):
    """After its loops, Equinox stops the gradient unless their first state has one."""

    @jax.custom_jvp
    def stop_if_unperturbed(first, last):
        return last

    @partial(stop_if_unperturbed.defjvp, symbolic_zeros=True)
    def _(primals, tangents):
        is_zero = [isinstance(each, jax.custom_derivatives.SymbolicZero) for each in tangents]
        return primals[1], jnp.zeros_like(primals[1]) if any(is_zero) else tangents[1]

    def loss(weights, x):
        last = jnp.tanh(opaque_p.bind(x @ weights[0]) @ weights[1])
        return (stop_if_unperturbed(weights[0], jnp.sort(last, axis=0)) ** 2).mean()

    forget_printed()
    sharded = research.shard(loss, WEIGHTS, X, mesh={}, microbatches=2)
    assert_close(sharded.value_and_grad(WEIGHTS, X), jax.value_and_grad(loss)(WEIGHTS, X))
    assert "Reigen has no rule for `opaque_solver`" in capsys.readouterr().err


def test_a_rule_may_refuse_a_derivative_by_some_of_its_floats():
    """Diffrax refuses one by its times. It also computes constants while it is traced."""

    @jax.custom_vjp
    def solve(x, time):
        return opaque_p.bind(x) * time

    def forward(x, time):
        if time.perturbed:
            raise RuntimeError("no derivative by the time")
        return solve(x.value, time.value), time.value

    solve.defvjp(forward, lambda time, cotangent: (cotangent * time, None), symbolic_zeros=True)

    def loss(weights, x):
        with jax.ensure_compile_time_eval():
            time = jnp.sqrt(jnp.float32(2))
        return mean_of_squares(weights[1:], solve(x @ weights[0], time))

    sharded = research.shard(loss, WEIGHTS, X, mesh={"data": 2, "fsdp": 2}, microbatches=2)
    assert_close(sharded.value_and_grad(WEIGHTS, X), jax.value_and_grad(loss)(WEIGHTS, X))


def test_mapped_examples_get_mixed_precision():
    sharded = research.shard(mean_of_squares, WEIGHTS, X, mesh={"fsdp": 2}, dtype="bfloat16")
    traced = sharded.jit(jax.vmap(sharded.value_and_grad, (None, 0))).trace(WEIGHTS, X[:, None])
    matmuls = [each for each in equations_of(traced.jaxpr) if each.primitive.name == "dot_general"]
    assert {operand.aval.dtype.name for each in matmuls for operand in each.invars} == {"bfloat16"}
