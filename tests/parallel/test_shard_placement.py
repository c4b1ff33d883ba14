"""`research.shard` puts weights, activations and programs where the user expects them.

A wrong placement gives right losses, so these tests look at shardings.
"""

import re
from contextlib import suppress
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax.example_libraries import optimizers

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr

KEY = jax.random.key(0)
MESH = {"fsdp": 2, "tensor": 2}
FREE = jax.P.UNCONSTRAINED


def normal(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype("float32") / 4


X = normal(8, 16)
MLP = {"up": normal(16, 32), "down": normal(32, 16)}


def mlp_loss(weights, x):
    return jnp.mean((jnp.tanh(x @ weights["up"]) @ weights["down"]) ** 2)


def specs(shardings):
    return [tuple(each.spec) for each in jax.tree.leaves(shardings)]


def constraints(sharded, *arguments, shape):
    """Returns the specs of the constraints on arrays of this `shape`, in the program's order."""
    with jax.set_mesh(sharded.mesh):
        program = make_jaxpr(sharded)(*arguments)
    return [
        tuple(equation.params["sharding"].spec)
        for equation in equations_of(program)
        if equation.primitive.name == "sharding_constraint"
        and equation.invars[0].aval.shape == shape
    ]


@pytest.fixture(autouse=True)
def fresh_warnings():
    forget_printed()


# Annotations and constraints ----------------------------------------------------------------------

ROWS = ("tensor", "fsdp")  # derived rules would split the columns of `up`


def boxed(box, **options):
    weights = MLP | {"up": box}
    sharded = research.shard(
        lambda w, x: mlp_loss(w | {"up": jax.tree.leaves(w["up"])[0]}, x), weights, X, **options
    )
    return specs(sharded.shardings(weights)["up"])[0]


def variable(array, names, **metadata):
    return nnx.Param(array, out_sharding=names, eager_sharding=False, **metadata)


@pytest.mark.parametrize(
    ("box", "expected"),
    [
        (linen.Partitioned(MLP["up"], ("model", None)), ROWS),
        (linen.LogicallyPartitioned(MLP["up"], ("mlp", "embed")), ROWS),
        (linen.LogicallyPartitioned(MLP["up"], ("a", None), rules=(("a", "tp"),)), ROWS),
        (linen.LogicallyPartitioned(MLP["up"], ("by_context", None)), ROWS),
        (variable(MLP["up"], jax.P("tensor")), ROWS),
        (variable(MLP["up"], ("a", None), sharding_rules=(("a", "model"),)), ROWS),
        (variable(MLP["up"], (("fsdp", "tensor"), None)), (("fsdp", "tensor"), None)),
        (variable(MLP["up"], ("fsdp", None)), ("fsdp", "tensor")),
    ],
    ids=range(8),
)
def test_an_annotation_places_its_parameter(box, expected, capsys):
    with linen.logical_axis_rules([("by_context", "model")]):
        assert boxed(box, mesh=MESH) == expected
    assert capsys.readouterr().err == ""


def test_a_rule_need_not_fit_the_weights_of_an_earlier_rule():
    weights = MLP | {"bias": normal(16)}
    rules = {"bias": (None,), "*": (None, "tensor")}
    sharded = research.shard(mlp_loss, weights, X, mesh={"tensor": 2}, rules=rules)
    assert specs(sharded.shardings(weights)) == [(None,), (None, "tensor"), (None, "tensor")]


def test_a_rule_that_an_earlier_one_shadows_is_refused():
    rules = {"*": (None, "tensor"), "down": ("tensor", None)}
    with pytest.raises(UserError, match="the rule down has no effect, because an earlier"):
        research.shard(mlp_loss, MLP, X, mesh={"tensor": 2}, rules=rules)


def test_a_rule_replaces_an_annotation():
    box = variable(MLP["up"], ("tensor", None))
    assert boxed(box, mesh=MESH, rules={"up": (None, "tensor")}) == ("fsdp", "tensor")


@pytest.mark.parametrize(
    ("names", "options", "expected", "warning"),
    [
        (("rows", None), {"mesh": MESH}, ("fsdp", "tensor"), "`rows` leads to no mesh axis"),
        (("tensor", None), {"mesh": {"tensor": 3}}, (None, None), "`tensor` does not split up"),
        ((("fsdp", "tp"), None), {"mesh": MESH, "zero": 2}, ("tensor", "fsdp"), "use zero=3"),
        ((None, None, "tp"), {"mesh": MESH}, ("fsdp", "tensor"), "has too many names"),
    ],
)
def test_an_annotation_that_cannot_be_kept_gets_a_warning(
    names, options, expected, warning, capsys
):
    assert boxed(variable(MLP["up"], names), **options) == expected
    assert warning in capsys.readouterr().err


def test_the_annotation_of_a_vmapped_layer_describes_one_layer():
    def loss(weights, x):
        layer = lambda x, kernel: (jnp.tanh(x @ kernel), None)  # noqa: E731
        return jax.lax.scan(layer, x, weights["kernel"].get_value())[0].mean()

    weights = {"kernel": variable(normal(4, 16, 16), (None, "model"))}
    sharded = research.shard(loss, weights, X, mesh={"tensor": 2})
    assert specs(sharded.shardings(weights)) == [(None, None, "tensor")]


def test_a_linen_model_keeps_its_names_in_init_and_in_its_constraints():
    class Network(linen.Module):
        @linen.compact
        def __call__(self, x):
            init = linen.with_partitioning(linen.initializers.lecun_normal(), ("model", None))
            hidden = linen.Dense(32, use_bias=False, kernel_init=init)(x)
            return linen.with_logical_constraint(hidden, ("batch", "mlp")).mean()

    model = Network()
    sharded = research.shard(model.apply, jax.eval_shape(model.init, KEY, X), X, mesh=MESH)
    weights = sharded.init(model.init, KEY, X)
    assert [w.sharding for w in jax.tree.leaves(weights)] == [
        jax.NamedSharding(sharded.mesh, jax.P(*ROWS))
    ]
    assert constraints(sharded, weights, X, shape=(8, 32)) == [("fsdp", "tensor")]
    assert {*constraints(sharded, weights, X, shape=(16, 32))} == {ROWS}


def test_an_nnx_model_and_its_optimizer_are_created_with_the_names_of_another_mesh():
    def create():
        metadata = {"out_sharding": ("model", None)}
        return nnx.Linear(16, 32, use_bias=False, kernel_metadata=metadata, rngs=nnx.Rngs(0))

    with jax.set_mesh(jax.make_mesh((1,), ("model",), (jax.sharding.AxisType.Auto,))):
        shapes = jax.eval_shape(create)
    sharded = research.shard(lambda model, x: model(x).mean(), shapes, X, mesh=MESH)
    model = sharded.init(create)
    optimizer = sharded.init(lambda m: nnx.Optimizer(m, optax.adam(1), wrt=nnx.Param), model)
    matrices = [w for w in jax.tree.leaves((model, optimizer)) if w.ndim == 2]
    assert [w.sharding for w in matrices] == [jax.NamedSharding(sharded.mesh, jax.P(*ROWS))] * 3


@pytest.mark.parametrize(
    ("stated", "expected"),
    [
        (jax.P(FREE, "model"), (FREE, "tensor")),
        (jax.P("rows", None), (FREE, None)),
        (jax.P("dp", "pp"), ("fsdp", None)),
    ],
    ids=str,
)
def test_a_constraint_replicates_only_what_it_says(stated, expected):
    def loss(weights, x):
        return jnp.mean(jax.lax.with_sharding_constraint(x @ weights["up"], stated))

    sharded = research.shard(loss, MLP, X, mesh=MESH)
    assert constraints(sharded, MLP, X, shape=(8, 32)) == [expected]


# Frozen weights -----------------------------------------------------------------------------------

ADAPTER = {"a": normal(16, 2), "b": normal(2, 32)}
MEGATRON = [("tensor", "fsdp"), ("fsdp", "tensor")]  # `down`, then `up`


def lora_loss(adapter, x, base):
    return mlp_loss(base | {"up": base["up"] + adapter["a"] @ adapter["b"]}, x)


@pytest.mark.parametrize(
    ("base", "options", "expected"),
    [
        (MLP, {}, MEGATRON),
        (jax.tree.map(lambda w: (9 * w).astype("int8"), MLP), {}, MEGATRON),
        (MLP, {"zero": 1}, [("tensor", None), (None, "tensor")]),
        (MLP, {"rules": {"up": ("tensor", None)}}, [("fsdp", None), ROWS]),
        (MLP, {"rules": {"b": (None, "tensor")}}, MEGATRON),
    ],
    ids=["floats", "int8", "zero 1", "its own rule", "a rule for the adapter"],
)
def test_frozen_weights_are_sharded_like_weights(base, options, expected):
    sharded = research.shard(lora_loss, ADAPTER, X, base, mesh=MESH, **options)
    assert specs(sharded.shardings({"state": base})) == expected
    assert constraints(sharded, ADAPTER, X, base, shape=(16, 32))[0] == expected[1]


def test_a_step_takes_frozen_weights_in_shards_and_has_the_numbers_of_one_device():
    sharded = research.shard(lora_loss, ADAPTER, X, MLP, mesh=MESH, microbatches=2)
    base = sharded.place(MLP)
    assert [w.addressable_shards[0].data.size for w in base.values()] == [16 * 32 // 4] * 2
    sharded.check(ADAPTER, X, base)


def test_a_teacher_with_the_paths_of_its_student_has_its_own_shardings():
    def loss(student, x, teacher):
        return mlp_loss(student, x) - mlp_loss(teacher, x)

    teacher = {"up": normal(16, 64), "down": normal(64, 16)}
    sharded = research.shard(loss, MLP, X, teacher, mesh=MESH)
    assert specs(sharded.shardings((MLP, teacher))) == MEGATRON * 2


def test_quantized_weights_among_the_parameters_are_sharded():
    model = {"adapter": ADAPTER, "base": jax.tree.map(lambda w: w.astype("int8"), MLP)}
    sharded = research.shard(
        lambda m, x: lora_loss(m["adapter"], x, m["base"]), model, X, mesh=MESH
    )
    assert specs(sharded.shardings(model)["base"]) == MEGATRON


def test_a_state_with_a_row_for_each_example_is_no_weight():
    def loss(weights, x, carry, statistics, frozen):
        return mlp_loss(weights, (x + carry - statistics) @ frozen["kernel"])

    x = normal(16, 16)  # as many rows as the frozen kernel
    others = {"h": x}, x[0], {"kernel": x}
    with_carry = research.shard(
        lambda w, x, c, s: loss(w, x, c["h"], s, others[2]), MLP, x, *others[:2], mesh={"fsdp": 2}
    )
    assert specs(with_carry.shardings(others[:2])) == [(), ()]
    with_kernel = research.shard(
        lambda w, x, f: loss(w, x, 0, 0, f), MLP, x, others[2], mesh={"fsdp": 2}
    )
    assert specs(with_kernel.shardings(others[2])) == [("fsdp", None)]


def test_place_warns_of_a_large_matrix_that_it_replicates(capsys):
    research.shard(mlp_loss, MLP, X, mesh={"fsdp": 2}).place({"base": np.zeros((1024, 1024), "i1")})
    assert "`place` replicates base [1024, 1024]" in capsys.readouterr().err


# The user's own transformations -------------------------------------------------------------------


def create_mlp(key):
    return jax.tree.map(lambda w: jax.random.normal(key, w.shape), MLP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["gradient", "loss", "sharded.jit", "init"])
def test_a_jit_of_the_user_without_placed_arguments_runs_on_the_mesh(form):
    sharded = research.shard(mlp_loss, MLP, X, mesh=MESH)
    function = {
        "gradient": lambda key: sharded.value_and_grad(create_mlp(key), X)[1]["up"],
        "loss": lambda key: sharded(create_mlp(key), X),
        "sharded.jit": lambda key: sharded.jit(sharded)(create_mlp(key), X),
        "init": lambda key: sharded.init(create_mlp, key)["up"],
    }[form]
    sharding = jax.jit(function).lower(KEY).compile().output_shardings
    assert sharding.device_set == {*sharded.mesh.devices.flat}
    if form in ("gradient", "init"):
        assert sharding.shard_shape((16, 32)) == (8, 16)


def test_a_jit_of_the_user_keeps_the_order_of_devices_of_its_arguments():
    sharded = research.shard(mlp_loss, MLP, X, mesh={"fsdp": 2})
    reversed_mesh = jax.sharding.Mesh(np.array(jax.devices()[1::-1]), ("rows",))
    x = jax.device_put(X, jax.NamedSharding(reversed_mesh, jax.P("rows")))
    assert jax.jit(sharded.value_and_grad)(MLP, x)[1]["up"].sharding.shard_shape((16, 32)) == (
        16,
        16,
    )


def test_vmap_around_the_sharded_loss_trains_an_ensemble_on_the_mesh():
    sharded = research.shard(mlp_loss, MLP, X, mesh={"fsdp": 2})
    members = jax.tree.map(lambda w: np.stack([w, 2 * w]), MLP)
    found = jax.vmap(sharded.value_and_grad, (0, None))(members, X)[1]["up"]
    expected = jax.jit(jax.vmap(jax.grad(mlp_loss), (0, None)))(members, X)["up"]
    assert found.addressable_shards[0].data.size == found.size // 2
    np.testing.assert_allclose(found, expected, atol=1e-6)  # float32 sums in another order


# A user's own `jax.set_mesh` ----------------------------------------------------------------------


def descent(sharded):
    return lambda w, x: jax.tree.map(jnp.subtract, w, sharded.value_and_grad(w, x)[1])


def own_mesh(numbers, kind=jax.sharding.AxisType.Auto):
    return jax.sharding.Mesh([jax.devices()[n] for n in numbers], ("model",), axis_types=(kind,))


@pytest.mark.parametrize(
    ("numbers", "kind", "transform", "cause"),
    [
        ((0, 1), "Explicit", lambda step: step, "explicit axes"),
        ((0, 1), "Explicit", jax.jit, "explicit axes"),
        ((0, 1, 2), "Auto", jax.jit, "3 devices instead of 2"),
        ((1, 0), "Auto", lambda step: step, "other devices, or another order"),
    ],
    ids=["explicit", "explicit-jit", "size", "order"],
)
def test_a_mesh_that_cannot_apply_gradients_gets_a_warning(numbers, kind, transform, cause, capsys):
    forget_printed()
    sharded = research.shard(mlp_loss, MLP, X, mesh=own_mesh((0, 1)))
    with jax.set_mesh(own_mesh(numbers, jax.sharding.AxisType[kind])), suppress(Exception):
        transform(descent(sharded))(MLP, X)  # JAX's own error follows the warning
    assert re.search(rf"has {cause}.*use `jax.set_mesh\(sharded.mesh\)`", capsys.readouterr().err)


@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_step_runs_under_the_users_mesh(is_explicit, capsys):
    forget_printed()
    mesh = own_mesh((0, 1), jax.sharding.AxisType["Explicit" if is_explicit else "Auto"])
    sharded = research.shard(mlp_loss, MLP, X, mesh=mesh)
    jit = sharded.jit if is_explicit else jax.jit
    with jax.set_mesh(mesh):
        found = jit(descent(sharded))(sharded.place(MLP), X)
    expected = MLP["up"] - jax.jit(jax.grad(mlp_loss))(MLP, X)["up"]
    np.testing.assert_allclose(found["up"], expected, atol=1e-6)  # float32 sums
    assert ("has explicit axes" in capsys.readouterr().err) == is_explicit


def two_layers():
    def loss(weights, x):
        return jnp.mean(jnp.tanh(x @ weights["up"]) @ weights["down"])

    weights = {"up": jnp.ones((8, 16)), "down": jnp.ones((16, 8))}
    return weights, research.shard(loss, weights, jnp.ones((8, 8)), mesh={"fsdp": 4, "tensor": 2})


@pytest.mark.parametrize("is_ours", [False, True])
def test_place_works_inside_a_jit(is_ours):
    weights, sharded = two_layers()
    jit = sharded.jit if is_ours else jax.jit
    placed = jit(lambda weights: jax.tree.leaves(sharded.place(weights)))(weights)
    assert [w.addressable_shards[0].data.size for w in placed] == [16, 16]


def test_a_state_that_hides_the_paths_of_the_weights_is_sharded_by_their_shapes():
    weights, sharded = two_layers()
    momentum = optimizers.momentum(0.1, 0.9)
    state = sharded.init(momentum.init_fn, sharded.place(weights))
    assert [w.addressable_shards[0].data.size for w in jax.tree.leaves(state)] == [16] * 4
    # One equal shape may be chance.
    assert sharded.shardings([jnp.ones((8, 16))])[0].is_fully_replicated


@pytest.mark.parametrize("changed", ["mean", "count"])
def test_a_loss_that_changes_its_module_must_return_the_state(changed):
    def loss(model, x, returns_state):
        value = jnp.mean(model(x) ** 2)
        return value, nnx.state(model, nnx.Not(nnx.Param)) if returns_state else None

    rngs = nnx.Rngs(0)
    layer = nnx.BatchNorm(6, rngs=rngs) if changed == "mean" else nnx.Dropout(0.5, rngs=rngs)
    model = nnx.Sequential(nnx.Linear(4, 6, rngs=rngs), layer)
    shard = partial(research.shard, loss, model, jnp.ones((8, 4)), mesh={"data": 2}, has_aux=True)
    shard(True)
    with pytest.raises(UserError, match=rf"the loss changes layers.1.*{changed} in place"):
        shard(False)


def test_a_loss_may_replace_an_entry_of_its_own_dict():
    def loss(weights, x):
        weights["w"] = jnp.tanh(weights["w"])
        return (x @ weights["w"]).mean()

    arguments = {"w": jnp.ones((4, 6))}, jnp.ones((8, 4))
    value = research.shard(loss, *arguments, mesh={})(*arguments)
    np.testing.assert_allclose(value, 4 * np.tanh(1), rtol=1e-6)  # float32
