"""Replacement: `research.jit` gives what the `jit` that it replaces gives, or refuses.

Each script is written once, for an `api` with `jit`, `grad` and `value_and_grad`. Its losses are
ordinary, and the Python around them is not.
"""

import copy
from functools import partial
from types import SimpleNamespace

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.errors import RunError, UserError
from research.parallel.library.placing.placed_copies import PlacedCopies
from research.parallel.library.whole_steps.mesh_step import Flat, MeshStep
from research.parallel.steps import gradient, modules, scalars

pytestmark = pytest.mark.quick_cases

EQUINOX = SimpleNamespace(
    jit=eqx.filter_jit, grad=eqx.filter_grad, value_and_grad=eqx.filter_value_and_grad
)
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(16, 8)).astype("float32")
W = RANDOM.normal(0, 0.3, (8, 8)).astype("float32")
SCRIPTS = {}


def script_for(library):
    def register(script):
        SCRIPTS[script.__name__] = partial(script, library), partial(script, research)
        return script

    return register


def loss(weights, x):
    return jnp.tanh(x @ weights).var()


def mirror(batch):
    batch["x"] = batch["x"][:, ::-1]
    return batch


# JAX ----------------------------------------------------------------------------------------------


@script_for(jax)
def negated_flag(api):
    @api.jit
    def step(weights, x, sync):
        return jnp.where(~sync, weights, weights - api.grad(loss)(weights, x))

    return step(W, X, True), step(W, X, False)


@script_for(jax)
def flag_that_a_later_call_adds(api):
    @api.jit
    def step(weights, x, options):
        return api.grad(loss)(weights, x) * ~options.get("skip", jnp.array(False))

    return step(W, X, {}), step(W, X, {"skip": True})


@script_for(jax)
def nested_step_with_a_dict_and_a_flag(api):
    @api.jit
    def step(weights, batch):
        mirrored = api.jit(mirror)(batch)
        sign = api.jit(lambda flag: jnp.where(~flag, 1, -1))(True)
        return api.grad(loss)(weights, batch["x"]) + sign * api.grad(loss)(weights, mirrored["x"])

    return step(W, {"x": X})


@script_for(jax)
def loss_that_takes_a_key_from_a_list(api):
    @api.jit
    def step(weights, x):
        keys = [*jax.random.split(jax.random.key(0), 2)]
        slope = api.grad(lambda alpha: alpha * jax.random.normal(keys.pop()))(1.0)
        return slope * api.grad(loss)(weights, x) + jax.random.normal(keys.pop())

    return step(W, X)


@script_for(jax)
def loss_that_writes_into_its_batch(api):
    @api.jit
    def step(weights, batch):
        return api.grad(lambda w: loss(w, mirror(batch)["x"]))(weights) + batch["x"][0]

    return step(W, {"x": X})


@script_for(jax)
def loss_that_returns_a_size_and_a_text(api):
    @api.jit
    def step(weights, x):
        def with_notes(weights):
            return loss(weights, x), {"rows": len(x), "name": "train"}

        gradient, notes = api.grad(with_notes, has_aux=True)(weights)
        return {notes["name"]: gradient + jnp.arange(notes["rows"] // 2)}

    return step(W, X)


@script_for(jax)
def copied_and_compiled_step(api):
    step = api.jit(lambda weights, x: weights - api.grad(loss)(weights, x))
    first = step(W, X)
    compiled = step.lower(W, X).compile()
    assert step.eval_shape(W, X).shape == W.shape
    return copy.deepcopy(step)(first, X), compiled(compiled(W, X), X)


@script_for(jax)
def callback_that_a_later_call_adds(api):
    seen = []

    @partial(api.jit, static_argnums=2)
    def step(weights, x, logs):
        value, gradient = api.value_and_grad(loss)(weights, x)
        if logs:
            jax.debug.callback(lambda value: seen.append(float(jnp.exp(value))), value)
        return weights - gradient

    weights = W
    for logs in (False, False, True, True, False):
        weights = step(weights, X, logs)
    jax.effects_barrier()
    return weights, seen


@script_for(jax)
def stated_input_shardings(api):
    mesh = jax.sharding.Mesh(jax.devices(), "batch")
    stated = jax.NamedSharding(mesh, jax.P()), jax.NamedSharding(mesh, jax.P("batch"))
    options = {"mesh": {"fsdp": -1}} if api is research else {}
    step = api.jit(lambda w, x: w - api.grad(loss)(w, x), in_shardings=stated, **options)
    return step(step(W, X), X)


@script_for(jax)
def teacher_in_a_global_variable(api):
    def network(weights, x):
        return jnp.tanh(jnp.tanh(x @ weights[0]) @ weights[1]) @ weights[2]

    def trained(axes, width, target, x):
        def step(weights, x):
            gradients = api.grad(lambda w: ((network(w, x) - target(x)) ** 2).mean())(weights)
            return optax.apply_updates(weights, gradients)

        options = {"mesh": axes} if api is research else {}
        shapes = (8, width), (width, width), (width, 4)
        return api.jit(step, **options)([np.resize(W, shape) / 8 for shape in shapes], x)

    teacher = trained({"tensor": 8}, 512, jnp.mean, X)
    return trained({"data": 2, "tensor": 4}, 16, partial(network, teacher), X[:6])


@script_for(jax)
def created_state_that_draws_from_numpy(api):
    random = np.random.default_rng(0)

    def create():
        return jnp.asarray(random.normal(size=(8, 8)), "float32") * random.uniform()

    step = api.jit(lambda weights, x: weights - api.grad(loss)(weights, x))
    weights = step.init(create, X) if api is research else create()
    return step(weights, X), random.normal()


@jax.tree_util.register_pytree_node_class
class Matrix:
    def __init__(self, values):
        self.values = values
        self.width = values.shape[-1]

    def tree_flatten(self):
        return [self.values], None

    @classmethod
    def tree_unflatten(cls, _, children):
        return cls(*children)


@script_for(jax)
def pytrees_whose_constructor_reads_a_shape(api):
    def scaled(weights, batch):
        return loss(weights["w"].values, batch.values) / batch.width, batch

    @api.jit
    def step(weights, *, batch):
        gradients, batch = api.grad(scaled, has_aux=True)(weights, batch)
        return jax.tree.map(jnp.subtract, weights, gradients), batch

    def create():
        return {"w": Matrix(jnp.array(W))}

    weights = step.init(create, batch=Matrix(X)) if api is research else create()
    assert api is jax or step.check(weights, batch=Matrix(X))
    for _ in range(3):  # the last call takes the shortcut
        weights, batch = step(weights, batch=Matrix(X))
    return weights["w"].values, batch.width


def own_mesh(kind=jax.sharding.AxisType.Auto):
    return jax.make_mesh((4, 2), ("batch", "width"), axis_types=(kind, kind))


def mapped(function, **mesh):
    def mean(weights, x):
        return jax.lax.pmean(function(weights, x), "batch")

    return jax.shard_map(mean, in_specs=(jax.P(), jax.P("batch")), out_specs=jax.P(), **mesh)


@script_for(jax)
def shard_map_in_the_loss(api):
    step = api.jit(lambda w, x: w - api.grad(mapped(loss, mesh=own_mesh()))(w, x))
    return step(step(W, X), X)


@script_for(jax)
def shard_map_around_the_gradient(api):
    with jax.set_mesh(own_mesh()):
        step = api.jit(lambda w, x: w - mapped(api.grad(loss))(w, x))
        return step(step(W, X), X) + 1


@script_for(jax)
def shard_map_under_a_mesh_with_our_names(api):
    """The variance of a shard depends on the number of shards."""

    def of_shards(weights, x):
        specs = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P()}
        return jax.shard_map(lambda *own: jax.lax.pmean(loss(*own), "data"), **specs)(weights, x)

    with jax.set_mesh(jax.sharding.Mesh(np.reshape(jax.devices(), (2, 4)), ("data", "fsdp"))):
        return api.jit(api.grad(of_shards))(W, X)


@script_for(jax)
def shard_map_from_outside_of_a_compiled_step(api):
    with jax.set_mesh(own_mesh()):
        return api.jit(api.grad(mapped(loss))).lower(W, X).compile()(W, X)


@script_for(jax)
def size_of_an_own_axis(api):
    def step(weights, x):
        return api.grad(loss)(weights, x) / jax.sharding.get_abstract_mesh().shape["batch"]

    with jax.set_mesh(own_mesh()):
        return api.jit(step)(W, X)


@script_for(jax)
def explicit_axes_that_split_no_argument(api):
    with jax.set_mesh(own_mesh(jax.sharding.AxisType.Explicit)):
        return jnp.array(W) - api.jit(api.grad(loss))(W, X)


@script_for(jax)
def explicit_axes(api):
    def explicit(weights, x):
        return jnp.tanh(jnp.dot(x, weights, out_sharding=jax.P("batch", "width"))).var()

    with jax.set_mesh(own_mesh(jax.sharding.AxisType.Explicit)):
        weights = jax.device_put(W, jax.P(None, "width"))
        step = api.jit(lambda w, x: w - api.grad(explicit)(w, x))
        return step(step(weights, X), X) + weights


@script_for(jax)
def saliency_map_under_a_kept_jit(api):
    """XLA's gradient of this pooling is wrong if the weights make it split the image's rows."""
    random = np.random.default_rng(0)
    images = random.normal(size=(8, 16, 16, 3)).astype("float32")
    weights = [random.normal(0, 0.1, shape).astype("float32") for shape in [(3, 8), (2048, 64)]]

    def image_loss(weights, images):
        pooled = nnx.max_pool(images @ weights[0], (3, 3), padding="SAME")
        return loss(weights[1], pooled.reshape(len(images), -1))

    def saliency_after_a_step(axis):
        options = {"mesh": {axis: 4}} if api is research else {}
        step = api.jit(lambda w, x: optax.apply_updates(w, api.grad(image_loss)(w, x)), **options)
        return 1000 * jax.jit(jax.grad(image_loss, argnums=1))(step(weights, images), images)

    return saliency_after_a_step("tensor"), saliency_after_a_step("fsdp")


# NNX ----------------------------------------------------------------------------------------------


class Network(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.linear = nnx.Linear(8, 8, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.calls = nnx.Variable(jnp.int32(0))

    def __call__(self, x):
        self.calls[...] += 1
        return jnp.tanh(self.dropout(self.linear(x))).var()


def descend(api, model, x):
    gradients = api.grad(lambda model: model(x))(model)
    nnx.update(model, jax.tree.map(jnp.subtract, nnx.state(model, nnx.Param), gradients))


@script_for(nnx)
def step_that_switches_the_mode(api):
    @api.jit
    def step(model, x):
        model.train()
        descend(api, model, x)
        model.eval()
        return model(x)

    model = Network()
    return step(model, X), step(model, X), model(X), model.dropout.deterministic


@script_for(nnx)
def compiled_step_with_a_static_argument(api):
    def step(model, times, x):
        for _ in range(times):
            descend(api, model, x)

    model = Network()
    if api is research:
        api.jit(step, static_argnums=1).lower(model, 2, X).compile()(model, X)
    else:
        api.jit(step, static_argnums=1)(model, 2, X)
    return model.linear.kernel[...], model.calls[...]


@script_for(nnx)
def nested_step_that_changes_a_module(api):
    @partial(api.jit, graph=True)
    def step(model, x, skip):
        api.jit(partial(descend, api))(model, x)
        return model(x) * ~skip

    model = Network()
    return step(model, X, True), step(model, X, False), model.calls[...]


@script_for(nnx)
def module_under_a_plain_gradient(api):
    @api.jit
    def step(layer, optimizer, x):
        gradients = jax.grad(lambda layer: jnp.tanh(layer(x)).var())(layer)
        optimizer.update(layer, gradients)

    layer = nnx.Linear(8, 8, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(layer, optax.sgd(1.0), wrt=nnx.Param)
    step(layer, optimizer, X)
    return layer.kernel[...]


# Equinox ------------------------------------------------------------------------------------------


class Scaled(eqx.Module):
    weights: jax.Array
    scale: float | jax.Array

    def __call__(self, x):
        return loss(self.weights, x / self.scale)


def perceptron():
    return eqx.nn.MLP(8, 8, 8, depth=1, key=jax.random.key(0))


def first_gradient(api, model, x):
    return api.grad(lambda model: jax.vmap(model)(x).var())(model).layers[0].weight


@script_for(EQUINOX)
def integer_arithmetic_of_python(api):
    step = api.jit(lambda model, x, level: first_gradient(api, model, x * 2**-level))
    return step(perceptron(), X, 0), step(perceptron(), X, 2)


@script_for(EQUINOX)
def difference_that_needs_64_bits(api):
    step = api.jit(lambda model, x, decay: first_gradient(api, model, x) * (1 - decay) * 1e8)
    return step(perceptron(), X, 1 - 1e-8)


@script_for(EQUINOX)
def number_for_a_nested_step(api):
    inner = api.jit(lambda model, x, level: first_gradient(api, model, x) * 2**-level)
    return api.jit(lambda model, x, level: inner(model, x, level))(perceptron(), X, 1)


@script_for(EQUINOX)
def size_that_a_later_call_adds(api):
    step = api.jit(lambda model, x, rows: first_gradient(api, model, x[:rows]))
    return step(perceptron(), X, None), step(perceptron(), X, 8)


@script_for(EQUINOX)
def number_whose_type_is_tested(api):
    def step(model, x, factor):
        return first_gradient(api, model, x) * (2 if isinstance(factor, int) else 3)

    return api.jit(step)(perceptron(), X, 1)


@script_for(EQUINOX)
def float_that_the_optimizer_leaves_out(api):
    @api.jit
    def step(model, state, x):
        updates, state = optax.sgd(1.0, 0.5).update(api.grad(lambda m: m(x))(model), state)
        return eqx.apply_updates(model, updates)

    model = Scaled(jnp.array(W), 2.0)
    return step(model, optax.sgd(1.0, 0.5).init(eqx.filter(model, eqx.is_array)), X)


@script_for(EQUINOX)
def donated_model_with_a_float(api):
    @partial(api.jit, donate="all-except-first")
    def step(x, model):
        return eqx.apply_updates(model, api.grad(lambda model: model(x))(model))

    x = jnp.array(X)
    model = step(x, Scaled(jnp.array(W), 2.0))
    return step(x, model), model.weights.is_deleted(), x.is_deleted()


@script_for(EQUINOX)
def integer_with_more_than_32_bits(api):
    step = api.jit(lambda model, x, seed: first_gradient(api, model, x) * (seed % 7))
    return step(perceptron(), X, 2**40)


@script_for(EQUINOX)
def float_beside_a_module(api):
    step = api.jit(api.grad(lambda pair, x: jax.vmap(pair[0])(x).var() * pair[1]))
    return step((perceptron(), 2.0), X)


@script_for(EQUINOX)
def function_and_numbers_without_a_module(api):
    def of_rows(parts, x, rows):
        return loss(parts["w"], parts["activation"](x[:rows])) * parts["scale"]

    return api.jit(api.grad(of_rows))({"w": W, "activation": jnp.sin, "scale": 2.0}, X, 8)


# The law ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_has_the_results_of_its_library(name):
    expected, found = (run() for run in SCRIPTS[name])
    # Sums over devices have another order, which changes the last bits of float32.
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5), found, expected)


@pytest.mark.parametrize(
    ("scale", "function", "number", "message"),
    [
        (2.0, lambda x, _: x, None, r"`model.scale` is 2.0, .* `jax.grad` trains it"),
        (jnp.array(2.0), lambda x, level: x * 2**-level, 2, r"`number` is 2, .*replacement.py:"),
        (jnp.array(2.0), lambda x, flag: x * ~flag, True, "`number` is True"),
    ],
)
def test_a_call_that_the_libraries_read_differently_is_refused(scale, function, number, message):
    @research.jit
    def step(model, x, number):
        return research.grad(lambda model: model(function(x, number)))(model)

    with pytest.raises(UserError, match=message):
        step(Scaled(jnp.array(W), scale), X, number)


def test_a_flag_that_python_compares_by_identity_is_refused():
    step = research.jit(lambda w, x, train: research.grad(loss)(w, x) * (2 if train is True else 3))
    with pytest.raises(UserError, match="`train` is True, .*static_argn"):
        step(W, X, True)


def test_a_flag_that_jax_could_not_trace_is_static():
    step = research.jit(lambda w, x, train: research.grad(loss)(w, x) if train else w)
    np.testing.assert_array_equal(step(W, X, False), W)
    np.testing.assert_allclose(step(W, X, True), jax.grad(loss)(W, X), atol=1e-6)


def test_a_failed_call_leaves_the_flags_traced():
    step = research.jit(lambda w, x, sync: research.grad(loss)(w, x) * ~sync)
    with pytest.raises(TypeError):
        step(W, X[:, :3], True)
    assert not step(W, X, True).any()


def test_a_counter_beside_an_equinox_module_compiles_once():
    traces = []

    @research.jit
    def step(model, x, number):
        traces.append(number)
        return first_gradient(research, model, x) * 0.5 ** (number + 1) * (number % 2 == 0)

    step(perceptron(), X, 0)
    traces.clear()
    expected = first_gradient(EQUINOX, perceptron(), X) / 8
    np.testing.assert_allclose(step(perceptron(), X, 2), expected, atol=1e-6)
    assert not traces


def test_options_are_refused_for_a_step_on_its_own_mesh():
    step = research.jit(research.grad(mapped(loss, mesh=own_mesh())), dtype="bfloat16")
    with pytest.raises(UserError, match="needs the script's own mesh"):
        step(W, X)


def test_a_state_that_reads_a_value_is_refused():
    step = research.jit(lambda weights, x: weights - research.grad(loss)(weights, x))
    with pytest.raises(UserError, match=r"reads the value of an array.*call `create\(\)`"):
        step.init(lambda: W / float(jnp.std(jnp.array(W))), X)


def test_check_takes_a_variable_that_the_step_only_reads():
    @research.jit
    def step(model, scale, x):
        descend(research, model, x * scale[...])

    assert step.check(Network(), nnx.Variable(jnp.float32(2)), X)


# Planted faults in the handling of arguments -----------------------------------------------------


def of_jax(weights, x, sync, rate, *, shift):
    return weights - rate * research.grad(loss)(weights, x + shift) * jnp.where(~sync, 0, 1)


def of_equinox(model, x, level, decay):
    return first_gradient(research, model, x * 2**-level) * (1 - decay) * 1e8


def of_nnx(model, x):
    descend(research, model, x)
    return model(x)


CALLS = {
    of_jax: lambda: ((W, X, True, 0.5), {"shift": X[0]}),
    of_equinox: lambda: ((perceptron(), X, 2, 1 - 1e-8), {}),
    of_nnx: lambda: ((Network(), X), {}),
}


def with_rule(**static):
    return scalars.Scalars, "_rule_for", lambda *_: scalars.Rule(**static)


def with_leaves(change):
    """Changes the leaves that the function gets on the mesh."""
    as_written = MeshStep.as_written
    return MeshStep, "as_written", lambda step, call: as_written(step, jax.tree.map(change, call))


def with_placed(change):
    placed = PlacedCopies.placed
    return PlacedCopies, "placed", lambda *given: [*map(jnp.asarray, map(change, placed(*given)))]


def with_hidden(change):
    """Changes the call whose static values `research.jit` has hidden."""
    flat = MeshStep.flat
    return MeshStep, "flat", lambda *arguments: Flat.of(change(flat(*arguments).call()))


def without_updates_of_the_loss():
    return gradient, "after_update", lambda _, returned: modules.merge_modules(returned)[1]


def if_shaped(shape, change):
    return lambda leaf: change(leaf) if jnp.shape(leaf) == shape else leaf


def if_typed(dtype, change):
    return lambda leaf: change(leaf) if jnp.result_type(leaf) == dtype else leaf


PLANTED = {
    "a flag is static": (of_jax, with_rule(static_flags=True)),
    "an integer is traced": (of_equinox, with_rule(static_flags=True)),
    "a flag is inverted": (of_jax, with_leaves(if_typed(bool, jnp.logical_not))),
    "a number is truncated": (of_jax, with_leaves(if_shaped((), lambda x: x // 1))),
    "a batch is rounded": (of_jax, with_placed(if_shaped(X.shape, partial(np.round, decimals=1)))),
    "a batch loses rows": (of_jax, with_placed(if_shaped(X.shape, lambda x: x[[0, 1] * 8]))),
    "weights are transposed": (of_jax, with_placed(if_shaped(W.shape, jnp.transpose))),
    "a keyword is stale": (of_jax, with_hidden(lambda call: (call[0], {"shift": X[1]}))),
    "a counter is too high": (of_nnx, with_leaves(if_typed(jnp.int32, lambda count: count + 1))),
    "a loss loses its updates": (of_nnx, without_updates_of_the_loss()),
}


@pytest.mark.parametrize("function", CALLS)
def test_check_passes_without_a_fault(function):
    arguments, named = CALLS[function]()
    assert research.jit(function, mesh={"data": 2}).check(*arguments, **named)


@pytest.mark.parametrize("name", PLANTED)
def test_check_finds_a_fault_in_the_handling_of_arguments(name, monkeypatch):
    function, fault = PLANTED[name]
    arguments, named = CALLS[function]()
    monkeypatch.setattr(*fault)
    with pytest.raises(RunError, match="differs"):
        research.jit(function, mesh={"data": 2}).check(*arguments, **named)
