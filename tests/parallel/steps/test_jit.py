"""A step from `research.jit` has the results of the same step in plain JAX on one device.

Each step here is written once, for a namespace that has `jit`, `value_and_grad` and `grad`.
"""

import re
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from flax.training import train_state

import research
from research.errors import RunError, UserError
from research.hosts.group import processes
from research.hosts.group.log import forget_printed
from research.models import Specification
from research.parallel.compiling.checked_programs import CheckedProgram
from research.parallel.library.losses.sharded_loss import ShardedLoss
from research.parallel.spmd.compilation import DETERMINISTIC
from tests.absent_gpus import on_absent_gpu

RANDOM = np.random.default_rng(0)
KEY = jax.random.key(0)
STAGES = {"mesh": {"stage": 2, "fsdp": 2}}


def new(*shape):
    return RANDOM.normal(0, 0.3, shape).astype("float32")


WEIGHTS = [{"up": new(8, 12), "down": new(12, 8)} for _ in range(2)]
TEACHER = [{"a": new(8, 12), "b": new(12, 8)} for _ in range(2)]
X = new(16, 8)


@pytest.fixture(autouse=True)
def all_warnings():
    forget_printed()


def assert_close(found, expected):
    """Sums over devices have another order, which changes the last bits of float32."""
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5), found, expected)


def network(weights, x):
    for block in weights:
        up, down = (block["up"], block["down"]) if "up" in block else (block["a"], block["b"])
        x = x + jnp.tanh(x @ up) @ down
    return x


def loss(weights, x):
    return (network(weights, x) ** 2).mean()


def descend(weights, gradients):
    return jax.tree.map(lambda weight, gradient: weight - 0.1 * gradient, weights, gradients)


def sgd(lib, weights, x):
    value, gradients = lib.value_and_grad(loss)(weights, x)
    return descend(weights, gradients), value


def compared(function, *arguments, **options):
    """Returns our step for `function(lib, *arguments)`, after it has had plain JAX's results."""
    step = research.jit(partial(function, research), **options)
    assert_close(step(*arguments), jax.jit(partial(function, jax))(*arguments))
    return step


def compilations(caplog, name):
    return caplog.text.count(f"Finished XLA compilation of jit({name})")


# States -------------------------------------------------------------------------------------------


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x):
        x = nn.BatchNorm(use_running_average=False)(nn.Dense(16, use_bias=False)(x))
        return nn.Dense(8)(nn.Dropout(0.2, deterministic=False)(nn.relu(x)))


class State(train_state.TrainState):
    statistics: dict


@pytest.mark.quick_cases("{}")
@pytest.mark.parametrize("options", [{}, {"mesh": {"fsdp": 2}, "zero": 1}], ids=str)
def test_a_train_state_with_batch_norm_and_a_carried_key_compiles_once(options, caplog):
    def results(lib, jit):
        @jit
        def train_step(state, batch, key):
            key, dropout = jax.random.split(key)
            batch["x"] = batch["x"] * 2

            def loss(params):
                variables = {"params": params, "batch_stats": state.statistics}
                y, changed = state.apply_fn(
                    variables, batch["x"], mutable="batch_stats", rngs={"dropout": dropout}
                )
                return ((y - batch["x"]) ** 2).mean(), changed["batch_stats"]

            (value, statistics), grads = lib.value_and_grad(loss, has_aux=True)(state.params)
            return state.apply_gradients(grads=grads, statistics=statistics), key, value

        variables = jax.jit(Normalized().init)(KEY, X)
        state = State.create(
            apply_fn=Normalized().apply,
            params=variables["params"],
            statistics=variables["batch_stats"],
            tx=optax.sgd(0.1, momentum=0.9),
        )
        key = jax.random.key(1)
        for _ in range(3):
            state, key, value = train_step(state, {"x": X}, key)
        return state.params, state.statistics, value

    expected = results(jax, jax.jit)
    with jax.log_compiles():
        found = results(research, research.jit(donate_argnums=0, **options))
    assert_close(found, expected)
    assert compilations(caplog, "train_step") == 1


class Tied(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([nnx.Linear(8, 8, rngs=rngs) for _ in range(2)])
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.head = nnx.Linear(8, 8, rngs=rngs)
        self.again = self.head

    def __call__(self, x):
        for layer in self.layers:
            x = x + self.dropout(nnx.tanh(layer(x)))
        return self.again(self.head(x))


def model_and_optimizer():
    model = Tied(nnx.Rngs(0))
    return model, nnx.Optimizer(model, optax.sgd(0.1, momentum=0.9), wrt=nnx.Param)


def nnx_step(lib, model, optimizer, metric, x):
    value, gradients = lib.value_and_grad(lambda model: (model(x) ** 2).mean())(model)
    optimizer.update(model, gradients)
    metric.update(values=value)


@pytest.mark.slow_cases("{'mesh': {'stage': 2, 'fsdp': 2}}")
@pytest.mark.quick_cases("{}")
@pytest.mark.parametrize("options", [{}, STAGES], ids=str)
def test_nnx_objects_change_in_place_also_after_an_evaluation(options, caplog):
    def results(lib, jit):
        def train(model, optimizer, metric, x):
            nnx_step(lib, model, optimizer, metric, x)

        step = jit(train)
        evaluate = lib.jit(lambda model, metric, x: metric.update(values=model(x).mean()))
        model, optimizer = model_and_optimizer()
        metric = nnx.metrics.Average()
        evaluate(model, metric, X)
        for _ in range(2):
            step(model, optimizer, metric, X)
            evaluate(model, metric, X)
        assert model.again is model.head
        return nnx.state(model, nnx.Param), metric.compute(), optimizer.step[...]

    expected = results(nnx, nnx.jit)
    with jax.log_compiles():
        assert_close(results(research, research.jit(**options)), expected)
    assert compilations(caplog, "train") == 1


def test_nnx_variables_outside_of_modules_change_in_place():
    def results(lib):
        def counted(model, num_losses):
            num_losses[...] += 1
            return (model(X) ** 2).mean()

        @lib.jit
        def step(model, optimizer, average, counts):
            optimizer.update(model, lib.grad(counted)(model, counts["losses"]))
            average["kernel"][...] = (average["kernel"][...] + model.kernel[...]) / 2
            counts["steps"][...] += 2

        model = nnx.Linear(8, 4, rngs=nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, optax.sgd(0.5), wrt=nnx.Param)
        average = jax.tree.map(jnp.copy, nnx.state(model))
        counts = {name: nnx.Variable(jnp.zeros((), int)) for name in ("losses", "steps", "unused")}
        for _ in range(4):  # the last calls take the shortcut
            step(model, optimizer, average, counts=counts)
        return nnx.state(model), average, counts

    assert_close(results(research), results(nnx))


@pytest.mark.exhaustive
def test_our_transformer_is_sharded_like_any_module(capsys):
    config = research.TransformerConfig(layers=1, width=16, heads=2)
    model = config.build(Specification((4,), outputs=32), nnx.Rngs(0))
    tokens = RANDOM.integers(32, size=(8, 4))

    def gradients(lib, model, tokens):
        return lib.grad(lambda model: (model(tokens) ** 2).mean())(model)

    step = research.jit(partial(gradients, research), mesh={"fsdp": 4})
    found = step(model, tokens)
    assert_close(found, nnx.jit(partial(gradients, nnx))(model, tokens))
    assert model.embedding[...].addressable_shards[0].data.size == 32 * 16 / 4
    mixed = research.jit(partial(gradients, research), mesh={"fsdp": 4}, dtype="bfloat16")
    assert "bf16" in mixed.lower(model, tokens).as_text()
    assert not capsys.readouterr().err


@pytest.mark.exhaustive
@pytest.mark.parametrize("axis", ["expert", "context"])
def test_our_mixture_of_experts_uses_every_axis_in_a_step(axis, capsys):
    config = research.TransformerConfig(layers=1, width=16, heads=2, experts=4)
    model = config.build(Specification((16,), outputs=32), nnx.Rngs(0))

    @research.jit(mesh={axis: 2})
    def step(model, tokens):
        return research.grad(lambda model: (model(tokens) ** 2).mean())(model)

    step.trace(model, RANDOM.integers(32, size=(8, 16)))
    assert ("expert splits" in repr(step)) == (axis == "expert")
    assert not capsys.readouterr().err


def test_a_filter_of_nnx_selects_the_gradients():
    model, _ = model_and_optimizer()
    model.eval()
    only_head = nnx.DiffState(0, nnx.PathContains("again"))

    def gradient(lib, model):
        return lib.grad(lambda model: model(X).sum(), argnums=only_head)(model)

    assert_close(research.jit(partial(gradient, research))(model), gradient(nnx, model))


@pytest.mark.exhaustive
def test_a_large_state_is_created_in_shards():
    step = research.jit(partial(nnx_step, research), mesh={"fsdp": 4})
    model, optimizer = step.init(model_and_optimizer, nnx.metrics.Average(), X)
    assert model.again is model.head
    assert model.head.kernel[...].addressable_shards[0].data.size == 8 * 8 / 4
    moments = jax.tree.leaves(optimizer.opt_state)
    assert not any(moment.sharding.is_fully_replicated for moment in moments if moment.ndim == 2)
    expected, _ = model_and_optimizer()
    assert_close(nnx.state(model, nnx.Param), nnx.state(expected, nnx.Param))


@pytest.mark.parametrize("has_own_mesh", [False, True])
def test_a_state_is_created_as_its_annotations_say(has_own_mesh):
    annotation = None, "model"
    if has_own_mesh:
        own = jax.sharding.Mesh(np.array(jax.devices()), ("model",))
        annotation = jax.NamedSharding(own, jax.P(*annotation))
    init = nnx.with_partitioning(nnx.initializers.lecun_normal(), annotation)
    step = research.jit(research.grad(lambda model, x: model(x).sum()), mesh={"tensor": 2})
    model = step.init(lambda: nnx.Linear(8, 4, kernel_init=init, rngs=nnx.Rngs(0)), X)
    assert model.kernel[...].sharding.spec == jax.P(None, "tensor")
    assert_close(model.kernel[...], nnx.Linear(8, 4, rngs=nnx.Rngs(0)).kernel[...])


# What a loss closes over --------------------------------------------------------------------------


def distill(lib, weights, frozen, x):
    teacher = jax.tree.map(lambda w: jax.lax.stop_gradient(w) * 1.0, frozen["teacher"])
    return lib.grad(lambda w: ((network(w, x) - network(teacher, x)) ** 2).mean())(weights)


def test_a_teacher_keeps_its_paths_for_rules():
    rules = {"teacher.*.a": (None, "fsdp"), "teacher.*.b": (None, None)}
    step = compared(distill, WEIGHTS, {"teacher": TEACHER}, X, mesh={"fsdp": 2}, rules=rules)
    (_, frozen, _), _ = step.lower(WEIGHTS, {"teacher": TEACHER}, X).compile().input_shardings
    assert frozen["teacher"][1]["a"].spec == jax.P(None, "fsdp")
    assert frozen["teacher"][1]["b"].is_fully_replicated


def with_equinox_teacher(grad, student, teacher, x):
    return grad(lambda model: ((jax.vmap(model)(x) - jax.vmap(teacher)(x)) ** 2).mean())(student)


def with_frozen_equinox_layer(grad, student, teacher, x):
    trained, frozen = eqx.partition(student, lambda leaf: leaf is student.layers[-1].weight)
    return grad(lambda part: (jax.vmap(eqx.combine(part, frozen))(x) ** 2).mean())(trained)


@pytest.mark.slow_cases("with_equinox_teacher")
@pytest.mark.parametrize("function", [with_equinox_teacher, with_frozen_equinox_layer])
def test_a_loss_reads_arrays_from_an_argument_with_static_leaves(function):
    networks = [eqx.nn.MLP(8, 4, 16, 1, key=key) for key in jax.random.split(KEY)]
    step = research.jit(partial(function, research.grad), mesh={"fsdp": 2})
    expected = eqx.filter_jit(partial(function, eqx.filter_grad))(*networks, X)
    assert_close(step(*networks, X), expected)


def from_a_data_set(lib, weights, key):
    data = jnp.asarray(np.tile(X, (4, 1))) * 2
    indices = jax.random.randint(key, (16,), 0, len(data))
    return lib.grad(lambda w: loss(w, data[indices]))(weights)


def drawn_inside(lib, weights, key):
    return lib.grad(lambda w: loss(w, jax.random.normal(key, (16, 8))))(weights)


def time_major(lib, weights, key):
    x = jax.random.normal(key, (3, 16, 8))

    def recurrent(weights):
        last, _ = jax.lax.scan(lambda h, row: (network(weights, h + row), None), x[0], x)
        return (last**2).mean()

    return lib.grad(recurrent)(weights)


@pytest.mark.ci_cases("drawn_inside")
@pytest.mark.quick_cases("drawn_inside")
@pytest.mark.parametrize("function", [from_a_data_set, drawn_inside, time_major])
def test_the_examples_are_found_wherever_they_come_from(function, capsys):
    step = compared(function, WEIGHTS, KEY, mesh={"data": 2}, microbatches=2)
    assert "f32[4,12]" in str(step.trace(WEIGHTS, KEY).jaxpr)  # of 16 examples, a quarter
    assert not capsys.readouterr().err


def test_a_loss_takes_derivatives_of_its_own_and_has_two_sets_of_points():
    def physics(lib, weights, inside, boundary):
        def residual(weights):
            slopes = jax.vmap(lib.grad(lambda x: network(weights, x).sum()))(inside)
            return (slopes**2).mean() + loss(weights, boundary)

        return lib.value_and_grad(residual)(weights)

    compared(physics, WEIGHTS, X, X[:6], mesh={"fsdp": 4})


def test_any_further_results_come_back_and_no_tracer_leaks():
    def with_results(lib, weights, x, key):
        def of_weights(weights):
            y = network(weights, x)
            return (y**2).mean(), (y.argmax(-1), x, weights[0], 3, jax.random.split(key)[0])

        gradients, (*results, key) = lib.grad(of_weights, has_aux=True)(weights)
        return gradients, results, jax.random.key_data(key)

    with jax.checking_leaks():
        compared(with_results, WEIGHTS, X, KEY, mesh={"data": 2})


# What lies around the loss ------------------------------------------------------------------------


def gan(lib, networks, x, key):
    noise = jax.random.normal(key, x.shape)

    def of_critic(critic):
        return loss(critic, x) - loss(critic, network(networks["generator"], noise))

    critic = descend(networks["critic"], lib.grad(of_critic)(networks["critic"]))
    gradients = lib.grad(lambda w: loss(critic, network(w, noise)))(networks["generator"])
    return {"critic": critic, "generator": descend(networks["generator"], gradients)}


def test_both_networks_of_a_gan_are_sharded():
    networks = {"critic": WEIGHTS, "generator": TEACHER}
    step = compared(gan, networks, X, KEY, mesh={"fsdp": 4})
    results = jax.tree.leaves(step(networks, X, KEY))
    assert not any(weight.sharding.is_fully_replicated for weight in results)


def test_a_gradient_lies_in_a_scan_within_a_vmap_over_seeds():
    def seeds(lib, keys):
        def train(key):
            return jax.lax.scan(partial(sgd, lib), WEIGHTS, jax.random.normal(key, (2, 16, 8)))

        return jax.vmap(train)(keys)

    step = compared(seeds, jax.random.split(KEY), mesh={"data": 2}, microbatches=2)
    assert "in 2 microbatches" in repr(step)


def test_steps_that_share_arrays_share_a_mesh():
    weights, _ = research.jit(partial(sgd, research), mesh={"fsdp": 2, "tensor": 2})(WEIGHTS, X)
    mesh = weights[0]["up"].sharding.mesh
    gradients = compared(distill, TEACHER, {"teacher": weights}, X)(
        TEACHER, {"teacher": weights}, X
    )
    assert gradients[0]["a"].sharding.mesh == mesh
    assert research.jit(network)(weights, X).sharding.mesh == mesh


def test_a_loss_that_the_shared_mesh_does_not_suit_runs_as_it_is_written(capsys):
    weights, _ = research.jit(partial(sgd, research), mesh={"tensor": 4})(WEIGHTS, X)

    def linear_probe(lib, head, features):
        return lib.grad(lambda head: ((features[:, :3] @ head) ** 2).mean())(head)

    compared(linear_probe, new(3, 3), research.jit(network)(weights, X))
    assert "it shares the mesh of another step" in capsys.readouterr().err


def test_an_evaluation_splits_its_batch():
    outputs = research.jit(network)(WEIGHTS, X)
    assert_close(outputs, network(WEIGHTS, X))
    assert outputs.addressable_shards[0].data.shape == (2, 8)


def test_arrays_from_other_devices_are_moved():
    explicit = jax.NamedSharding(jax.make_mesh((2,), ("rows",)), jax.P("rows"))
    arguments = jax.device_put(WEIGHTS, jax.devices()[3]), jax.device_put(X, explicit)
    step = research.jit(partial(sgd, research), mesh={"fsdp": 4})
    assert_close(step(*arguments), sgd(jax, WEIGHTS, X))


def test_a_state_in_pinned_host_memory_stays_there():
    mesh = jax.sharding.Mesh(np.array(jax.devices()), ("fsdp",))
    on_host = jax.NamedSharding(mesh, jax.P(), memory_kind="pinned_host")

    def train(lib, weights, momentum, x):
        momentum = jax.device_put(momentum, jax.memory.Space.Device)
        momentum = jax.tree.map(jnp.add, momentum, lib.grad(loss)(weights, x))
        return descend(weights, momentum), jax.device_put(momentum, jax.memory.Space.Host)

    step = research.jit(partial(train, research), mesh={"fsdp": 4})
    found = WEIGHTS, jax.device_put(WEIGHTS, on_host)
    (_, momentum, _), _ = step.lower(*found, X).compile().input_shardings
    assert {each.memory_kind for each in jax.tree.leaves(momentum)} == {"pinned_host"}
    assert not any(each.is_fully_replicated for each in jax.tree.leaves(momentum))
    expected = WEIGHTS, WEIGHTS
    for _ in range(2):
        found = step(*found, X)
        expected = jax.jit(partial(train, jax))(*expected, X)
    assert_close(found, expected)
    kinds = [[x.sharding.memory_kind for x in jax.tree.leaves(each)] for each in (found, expected)]
    assert kinds[0] == kinds[1]


def test_a_method_has_static_arguments_as_in_jax(caplog):
    class Trainer:
        def __init__(self):
            self.history = []

        @partial(research.jit, static_argnums=0, static_argnames="rows", mesh={"data": 2})
        def update(self, weights, x, rows):
            return sgd(research, weights, x[:rows])

    trainer = Trainer()
    with jax.log_compiles():
        for rows in (8, 8, 4):
            trainer.history.append(trainer.update(WEIGHTS, X, rows=rows))
            assert_close(trainer.history[-1], sgd(jax, WEIGHTS, X[:rows]))
    assert compilations(caplog, "update") == 2


def test_outside_of_a_step_the_gradients_are_those_of_jax():
    def function(a, b, scale):
        return (a * b["w"]).sum() * scale, {"name": a}

    for name in ("grad", "value_and_grad"):
        found, expected = (
            getattr(lib, name)(function, argnums=(0, 1), has_aux=True)(2.0, {"w": X}, scale=3)
            for lib in (research, jax)
        )
        assert_close(found, expected)
    assert research.grad(research.grad(jnp.sin))(1.0) == jax.grad(jax.grad(jnp.sin))(1.0)


# What runs as it is written -----------------------------------------------------------------------


def with_jax_grad(lib, weights, x):
    return sgd(jax, weights, x)


def meta_learning(lib, weights, x):
    return jax.grad(lambda w: loss(sgd(lib, w, x)[0], x))(weights)


def by_example(lib, weights, x):
    return jax.vmap(lib.grad(loss), (None, 0))(weights, x)


def with_collective(lib, weights, x):
    gradient = lib.grad(lambda w, x: jax.lax.pmean(loss(w, x), "part"))
    return jax.vmap(gradient, (None, 0), axis_name="part")(weights, x.reshape(2, 8, 8))


def with_gradient_reversal(lib, weights, x):
    strength = x.max()
    reverse = jax.custom_vjp(lambda h: h)
    reverse.defvjp(lambda h: (h, None), lambda _, cotangent: (-strength * cotangent,))
    return lib.grad(lambda w: loss(w, reverse(network(w, x))))(weights)


def in_chunks(lib, weights, x):
    return lib.grad(lambda w: jax.lax.map(partial(loss, w), x, batch_size=4).mean())(weights)


def with_curvature(lib, weights, x):
    return jax.jvp(lambda w: lib.grad(loss)(w, x), [weights], [weights])


@pytest.mark.parametrize("function", [by_example, with_collective, in_chunks, with_curvature])
def test_a_loss_that_runs_as_it_is_written_gets_its_dtype(function):
    step = research.jit(partial(function, research), dtype="bfloat16")
    matmuls = re.findall("dot_general.*", step.lower(WEIGHTS, X).as_text())
    assert any("bf16" in matmul for matmul in matmuls)


def test_a_loss_that_only_the_chosen_mesh_keeps_from_being_rewritten_gets_a_warning(capsys):
    def step(weights, x):
        def by_mesh(weights):
            if jax.sharding.get_abstract_mesh().size == 1:
                return loss(weights, x)
            return jax.lax.map(partial(loss, weights), x).mean()

        return research.grad(by_mesh)(weights)

    research.jit(step).lower(WEIGHTS, X)
    assert re.search(r"test_jit.py:\d+: this loss gets no kernels", capsys.readouterr().err)


@pytest.mark.parametrize("function", [with_jax_grad, in_chunks, with_curvature])
@pytest.mark.parametrize("options", [{}, {"mesh": {"fsdp": 4}}], ids=str)
def test_a_step_that_runs_as_it_is_written_shards_its_state(function, options, caplog):
    def train(lib, weights, momentum, x):
        gradients = jax.tree.leaves(function(lib, weights, x))[:4]
        momentum = [old / 2 + gradient for old, gradient in zip(momentum, gradients, strict=True)]
        return descend(weights, jax.tree.structure(weights).unflatten(momentum)), momentum

    weights = jax.tree.map(lambda weight: np.tile(weight, (2, 2)) / 2, WEIGHTS)
    found = expected = weights, jax.tree.leaves(weights)
    x = np.tile(X, (2, 2))
    step = research.jit(lambda *arguments: train(research, *arguments), **options)
    for _ in range(2):
        expected = jax.jit(partial(train, jax))(*expected, x)
    with jax.log_compiles():
        for _ in range(2):
            found = step(*found, x)
    assert_close(found, expected)
    assert compilations(caplog, "<lambda>") == 1
    for array in jax.tree.leaves(found):
        assert array.addressable_shards[0].data.size * array.sharding.num_devices == array.size


def test_a_recommender_without_a_matmul_is_sharded(capsys):
    def recommend(lib, tables, pairs):
        def loss(tables):
            users, items = tables
            return jax.nn.softplus((users[pairs[:, 0]] * items[pairs[:, 1]]).sum(1)).mean()

        return descend(tables, lib.grad(loss)(tables))

    arguments = [new(64, 8), new(32, 8)], RANDOM.integers(32, size=(16, 2))
    step = compared(recommend, *arguments, mesh={"fsdp": 4})
    assert not any(table.sharding.is_fully_replicated for table in step(*arguments))
    assert "batch: split over fsdp" in repr(step)
    assert not capsys.readouterr().err


@pytest.mark.slow_cases("meta_learning-JAX differentiates its gradient")
@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (with_jax_grad, "a gradient from JAX"),
        (meta_learning, "JAX differentiates its gradient"),
        (by_example, "axis of examples"),
        (with_collective, "a collective"),
        (with_gradient_reversal, "a custom derivative closes over"),
    ],
)
def test_what_cannot_be_sharded_is_right_and_gets_one_warning(function, cause, capsys):
    step = compared(function, WEIGHTS, X)
    step(WEIGHTS, X)
    [warning] = capsys.readouterr().err.splitlines()
    assert re.match(r"warning: .*test_jit.py:\d+: .*gets no kernels", warning)
    assert cause in warning


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: research.jit(network, has_aux=True), "give it to `research.value_and_grad`"),
        (lambda: research.jit(research.grad(network))(WEIGHTS, X), "scalar.*return a mean"),
        (lambda: research.jit(research.grad(loss), remat="all")(WEIGHTS, X), "'all' is unknown"),
        (lambda: research.jit(lambda ref: ref[...])(jax.new_ref(jnp.ones(2))), "pass its value"),
    ],
)
def test_a_mistake_gets_one_sentence(make, message):
    with pytest.raises(UserError, match=message):
        make()


@pytest.mark.parametrize(
    "enter",
    [
        lambda: research.jit(partial(sgd, research))(WEIGHTS, X),
        lambda: research.jit(partial(sgd, research)).init(lambda: WEIGHTS, X),
        lambda: research.shard(loss, WEIGHTS, X),
    ],
    ids=["jit", "init", "shard"],
)
def test_one_of_several_tasks_does_not_train_alone(enter, monkeypatch):
    jax.devices()  # it is too late to connect
    monkeypatch.setattr(processes, "_is_alone", False)
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "2")
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "1")
    monkeypatch.setenv("RESEARCH_COORDINATOR", "unix:/nowhere")
    with pytest.raises(UserError, match=r"one of 2 processes.*join_processes"):
        enter()


# Sizes, checks and plans --------------------------------------------------------------------------


def test_a_short_last_batch_keeps_the_plan(capsys):
    step = compared(sgd, WEIGHTS, X)
    for rows in (5, 1):
        assert_close(step(WEIGHTS, X[:rows]), sgd(jax, WEIGHTS, X[:rows]))
    output = capsys.readouterr()
    assert output.out.count("`research.jit` chose") == 1
    assert not output.err


def test_a_step_checks_itself_and_changes_nothing(monkeypatch):
    model, optimizer = model_and_optimizer()
    arguments = model, optimizer, nnx.metrics.Average(), X
    step = research.jit(partial(nnx_step, research), mesh={"fsdp": 2}, donate_argnums=(0, 1))
    assert step.check(*arguments)
    assert optimizer.step[...] == 0

    right = ShardedLoss.__call__

    def wrong(*arguments):
        outcome = right(*arguments)
        return outcome._replace(gradients=[1.05 * gradient for gradient in outcome.gradients])

    monkeypatch.setattr(ShardedLoss, "__call__", wrong)
    with pytest.raises(RunError, match="differs"):
        step.check(*arguments)


@pytest.mark.slow_cases("{'mesh': {'stage': 2, 'fsdp': 2}}")
@pytest.mark.parametrize("options", [{"mesh": {"fsdp": 4}, "remat": True}, STAGES], ids=str)
def test_a_step_costs_what_it_does_with_shard(options):
    sharded = research.shard(loss, WEIGHTS, X, **options)

    @sharded.jit
    def explicit(weights, x):
        value, gradients = sharded.value_and_grad(weights, x)
        return descend(weights, gradients), value

    steps = explicit, research.jit(partial(sgd, research), **options)
    expected, found = (research.inspect(step, WEIGHTS, X) for step in steps)
    assert (found.memory, found.flops) == (expected.memory, expected.flops)
    sent = [[(row.kind, row.axes, row.wire) for row in each.traffic] for each in (found, expected)]
    assert sent[0] == sent[1]


def test_a_step_is_planned_for_absent_devices_like_its_loss():
    step = research.jit(partial(sgd, research))
    machine = {"hardware": "v5e", "devices": 4}
    found = research.plan(step, WEIGHTS, X, **machine)
    assert found[0].shard_arguments == research.plan(loss, WEIGHTS, X, **machine)[0].shard_arguments


@pytest.mark.parametrize("mixes_examples", [False, True])
def test_the_printed_plan_has_a_pipeline_only_if_one_runs(mixes_examples, capsys):
    def loss(weights, x):
        for layer in weights:
            centered = x - x.mean(0) if mixes_examples else x
            x = x + jnp.tanh(centered @ layer["up"]) @ layer["down"]
        return (x**2).mean()

    step = research.jit(lambda w, x: research.grad(loss)(w, x), mesh={"stage": 2})
    step.lower(WEIGHTS, X)
    assert ("on 2 stages" in repr(step)) is not mixes_examples
    assert ("busiest of 2 stages" in repr(step)) is not mixes_examples
    assert ("all at once" in repr(step)) is mixes_examples
    assert ("without a pipeline" in capsys.readouterr().err) is mixes_examples


class Normalizing(nnx.Module):
    """Its widths equal the size of the batch, so no shape tells a bias from the labels."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.layers = nnx.List(
            nnx.Sequential(nnx.Linear(16, 16, rngs=rngs), nnx.BatchNorm(16, rngs=rngs), nnx.tanh)
            for _ in range(2)
        )
        self.head = nnx.Linear(16, 16, rngs=rngs)  # or the last BatchNorm would follow the network

    def __call__(self, x):
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


@pytest.mark.slow_cases("{'stage': 2}")
@pytest.mark.parametrize("mesh", [{"data": 2}, {"stage": 2}], ids=str)
def test_a_step_can_state_that_batch_norm_sees_each_microbatch(mesh, capsys):
    def error(model, x, y):
        return ((model(x).sum(-1) - y) ** 2).mean()

    @research.jit(mesh=mesh, microbatches=2, independent_examples=True)
    def step(model, x, y):
        return research.value_and_grad(error)(model, x[:, ::-1], y)

    @nnx.jit
    @nnx.value_and_grad
    def by_hand(model, x, y):
        return (error(model, x[::2, ::-1], y[::2]) + error(model, x[1::2, ::-1], y[1::2])) / 2

    x, y = new(16, 16), new(16)
    assert_close(step(Normalizing(), x, y), by_hand(Normalizing(), x, y))
    assert "whole batch" not in capsys.readouterr().err
    # No suggestion may change the microbatches, and with them the statistics.
    assert research.inspect(step, Normalizing(), x, y).choices.rows is None


def test_a_step_limits_its_logits_as_a_run_does():
    def cross_entropy(head, x):
        return -jax.nn.log_softmax(x @ head)[:, 0].mean()

    def gradient(lib, head, x):
        return lib.grad(cross_entropy)(head, x)

    step = compared(gradient, new(8, 64), X, mesh={"data": 1}, max_logits=4 * 64)
    assert any("in 4 chunks" in note.text for note in step._planner.last.main.notes)


def test_a_step_asks_for_deterministic_operations_as_a_run_does():
    def options_on_gpus(**options):
        step = research.jit(partial(sgd, research), mesh={"data": 1}, **options)
        step.lower(WEIGHTS, X)
        with on_absent_gpu("h100"):
            return CheckedProgram(step._planner.last.plan.compilation, loss, {}).xla_options()

    assert options_on_gpus(deterministic=True)[DETERMINISTIC]
    assert DETERMINISTIC not in options_on_gpus()
