"""`research.shard` gives the results of `jax.value_and_grad` on one device, for plain functions."""

import re
import subprocess
import sys
from contextlib import nullcontext
from functools import cache, partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

import research
from research.errors import RunError, UserError
from research.hosts.group.log import forget_printed
from research.parallel.compiling import deadlocks
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.remat import ATTENDED
from research.parallel.pipelines import parts
from research.parallel.pipelines.scan_cut import ScanCut

VOCABULARY, WIDTH, LAYERS = 24, 8, 4
KEY = jax.random.key(3)
TOKENS = np.random.default_rng(0).integers(0, VOCABULARY, (8, 9))
THREE_AXES = {"fsdp": 2, "tensor": 2, "stage": 2}


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def init(key, form="list", layers=LAYERS):
    keys = iter(jax.random.split(key, 2 * layers + 1))

    def normal(*shape):
        return jax.random.normal(next(keys), shape) * shape[0] ** -0.5

    blocks = [{"up": normal(WIDTH, 32), "down": normal(32, WIDTH)} for _ in range(layers)]
    if form in ("scan", "rows"):
        blocks = jax.tree.map(lambda *w: jnp.stack(w), *blocks)
    if form == "names":
        blocks = {f"block_{number}": block for number, block in enumerate(blocks)}
    return {"embed": normal(VOCABULARY, WIDTH), "blocks": blocks}


def block(x, w, key):
    mixed = jnp.cumsum(x, 1) * jax.lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1)
    update = jnp.tanh(mixed @ w["up"]) @ w["down"]
    return x + update * jax.random.bernoulli(key, 0.8, x.shape)


def logits_of(parameters, tokens, key, form):
    x, blocks = parameters["embed"][tokens[:, :-1]], parameters["blocks"]
    if form == "scan":
        keys = jax.random.split(key, len(blocks["up"]))
        x, _ = jax.lax.scan(lambda x, row: (block(x, *row), None), x, (blocks, keys))
    else:
        if form == "rows":
            blocks = [jax.tree.map(lambda w, n=n: w[n], blocks) for n in range(len(blocks["up"]))]
        for w in blocks.values() if form == "names" else blocks:
            key, own = jax.random.split(key)
            x = block(x, w, own)
    return x @ parameters["embed"].T


def language_model(parameters, tokens, key, form="list"):
    """A tied head, dropout, and a mean over the targets that are no padding."""
    logits, targets = logits_of(parameters, tokens, key, form), tokens[:, 1:]
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
    return jnp.sum(losses * (targets > 5)) / jnp.sum(targets > 5)


def assert_close(found, expected):
    """Sums of float32 in another order differ by about 1e-6 of the largest entry."""
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for own, right in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert (own.shape, own.dtype) == (right.shape, right.dtype)
        right = np.asarray(right, float)
        np.testing.assert_allclose(np.asarray(own, float), right, 0, 2e-5 * abs(right).max())


@cache
def on_one_device(form, layers=LAYERS):
    parameters = init(KEY, form, layers)
    compute = jax.jit(jax.value_and_grad(partial(language_model, form=form)))
    return parameters, compute(parameters, TOKENS, KEY)


@pytest.fixture(autouse=True)
def fresh_warnings():
    forget_printed()


@pytest.mark.ci_cases("names-{'data': 2, 'fsdp': 2}-{'zero': 1, 'microbatches': 2}")
@pytest.mark.parametrize(
    ("form", "mesh", "options"),
    [
        ("list", THREE_AXES, {"schedule": "zb-h1"}),
        ("scan", {"data": 2, "stage": 2}, {"schedule": "zb-v"}),
        ("rows", {"stage": 2}, {"remat": "full", "microbatches": 8}),
        ("names", {"data": 2, "fsdp": 2}, {"zero": 1, "microbatches": 2}),
        ("list", {"fsdp": 2, "tensor": 2}, {"remat": "full"}),
        exhaustive("list", {"data": 2, "fsdp": 2, "tensor": 2}, {}),
        exhaustive("list", {"data": 2, "stage": 2}, {"schedule": "interleaved"}),
        exhaustive("list", {"stage": 3}, {"microbatches": 4, "skip_idle": False}),
        exhaustive("names", THREE_AXES, {"zero": 2, "schedule": "gpipe"}),
        exhaustive("scan", THREE_AXES, {"zero": 1, "recompute": True}),
        exhaustive("scan", {"stage": 3, "tensor": 2}, {"microbatches": 4}),
        exhaustive("scan", {"fsdp": 4}, {"remat": "dots", "microbatches": 2}),
        exhaustive("rows", {"fsdp": 2}, {"zero": 2}),
    ],
    ids=str,
)
def test_dropout_and_a_masked_mean_have_the_numbers_of_one_device(form, mesh, options, capsys):
    parameters, expected = on_one_device(form)
    loss = partial(language_model, form=form)
    sharded = research.shard(loss, parameters, TOKENS, mesh=mesh, **options)
    placed = sharded.place(parameters)
    assert_close(sharded.value_and_grad(placed, TOKENS, KEY), expected)
    assert "mix" not in capsys.readouterr().err
    if form != "list":
        assert_close(sharded(placed, TOKENS, KEY), expected[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "mesh", "options"),
    [
        ("list", {"context": 2}, {"zero": 1, "microbatches": 2}),
        exhaustive("list", {"context": 2}, {"remat": "full"}),
        exhaustive("scan", {"fsdp": 2, "context": 2}, {}),
        exhaustive("names", {"data": 2, "fsdp": 2, "context": 2}, {"zero": 2, "microbatches": 2}),
        exhaustive("list", {"stage": 2, "fsdp": 2, "context": 2}, {}),
        exhaustive("list", {"stage": 2, "context": 2}, {"blocks": "*", "zero": 1}),
    ],
    ids=str,
)
def test_context_can_shard_the_weights_as_fsdp_does(form, mesh, options):
    parameters, expected = on_one_device(form)
    loss = partial(language_model, form=form)
    sharded = research.shard(
        loss, parameters, TOKENS, mesh=mesh, shard_over_context=True, **options
    )
    placed = sharded.place(parameters)
    assert_close(sharded.value_and_grad(placed, TOKENS, KEY), expected)
    moments = sharded.shardings({"momentum": parameters})
    axes = ("fsdp", "context") if "fsdp" in mesh else "context"
    for weight, moment in zip(*map(jax.tree.leaves, (placed, moments)), strict=True):
        if weight.ndim > 1:
            assert axes in moment.spec
            assert (axes in weight.sharding.spec) == (options.get("zero") != 1)


@pytest.mark.exhaustive
def test_a_loop_with_its_own_optimizer_keeps_its_tree_and_its_shardings():
    optimizer, (parameters, _) = optax.adam(0.01), on_one_device("list")

    def step(value_and_grad, parameters, state, key):
        loss, gradients = value_and_grad(parameters, TOKENS, key)
        updates, state = optimizer.update(gradients, state, parameters)
        return optax.apply_updates(parameters, updates), state, loss

    def losses(step, parameters, state):
        for number in range(3):
            parameters, state, loss = step(parameters, state, jax.random.key(number))
            yield loss
        kept.append((parameters, state))

    kept, shapes = [], jax.eval_shape(init, KEY)
    mesh = jax.make_mesh((2, 2), ("model", "pp"), devices=jax.devices()[:4][::-1])
    sharded = research.shard(language_model, shapes, TOKENS, mesh=mesh)
    assert [*sharded.mesh.devices.flat] == [*mesh.devices.flat]
    first = sharded.init(init, KEY)
    state = sharded.init(optimizer.init, first)
    for tree in (first, state[0].mu):
        assert tree["blocks"][3]["up"].addressable_shards[0].data.size == WIDTH * 32 // 4
    found = [*losses(sharded.jit(partial(step, sharded.value_and_grad)), first, state)]
    plain = jax.jit(partial(step, jax.value_and_grad(language_model)))
    assert_close(found, [*losses(plain, parameters, optimizer.init(parameters))])
    for before, after in zip(*map(jax.tree.leaves, ((first, state), kept[0])), strict=True):
        assert after.sharding.is_equivalent_to(before.sharding, after.ndim)


def traced(loss, parameters, mesh, monkeypatch, **options):
    """Returns the cuts of a step inside a plain `jax.jit`, and its `Sharded`."""
    cuts, original = [], parts.cut
    monkeypatch.setattr(parts, "cut", lambda *x: cuts.append(original(*x)) or cuts[-1])
    sharded = research.shard(loss, parameters, TOKENS, mesh=mesh, **options)
    program = make_jaxpr(sharded.value_and_grad)(parameters, TOKENS, KEY)
    return cuts, sharded._compilation.pipeline, str(program)


@pytest.mark.parametrize(("form", "mesh"), [("scan", {}), exhaustive("list", {"stage": 2})])
def test_blocks_that_each_return_a_penalty_are_of_one_kind(form, mesh, monkeypatch, request):
    def penalized(x, w):
        hidden = jnp.tanh(0.5 * x @ w["up"])
        return x + hidden @ w["down"], (hidden**2).sum()

    def loss(parameters, tokens, key):
        x = parameters["embed"][tokens]
        if form == "scan":
            x, penalties = jax.lax.scan(penalized, x, parameters["blocks"])
        else:
            penalties = [None] * LAYERS
            for number, w in enumerate(parameters["blocks"]):
                x, penalties[number] = penalized(x, w)
        return jnp.sin(x).sum() + (jnp.asarray(penalties) * jnp.arange(1, LAYERS + 1)).sum()

    arguments = init(KEY, form), TOKENS, KEY
    cuts, _, _ = traced(loss, arguments[0], mesh, monkeypatch, remat="full")
    sharded = research.shard(loss, *arguments, mesh=mesh, remat="full")
    assert_close(sharded.value_and_grad(*arguments), jax.jit(jax.value_and_grad(loss))(*arguments))
    if mesh:
        reason = "each listed block but the last also multiplies its penalty by a cotangent"
        request.applymarker(pytest.mark.xfail(reason=reason))
    assert cuts[0].kinds.tolist() == [0] * LAYERS


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", ["list", "rows", "scan"])
def test_blocks_without_markers_are_of_one_kind_and_send_one_array(form, monkeypatch):
    loss, parameters = partial(language_model, form=form), on_one_device(form)[0]
    [whole], stages, program = traced(loss, parameters, {"stage": 2}, monkeypatch)
    assert isinstance(whole, ScanCut) if form == "scan" else whole.kinds.tolist() == [0] * LAYERS
    assert whole.shapes == [(2, 8, WIDTH)]
    assert (
        stages.shares_loss and f"f32[2,4,{VOCABULARY}]" in program
    )  # the logits of half the tokens


def test_inside_a_plain_jit_no_stage_skips_a_pass_that_could_hang(monkeypatch):
    parameters = on_one_device("list")[0]
    for mesh, skips in ({"stage": 2, "data": 2}, True), ({"stage": 2, "fsdp": 2}, False):
        program = traced(language_model, parameters, mesh, monkeypatch, schedule="zb-h1")[2]
        assert ("while[" in program) == skips


X = np.random.default_rng(1).normal(size=(8, WIDTH)).astype("float32")
BATCH = {"x": X, "label": np.arange(8) % WIDTH, "mask": np.float32([1, 0, 1, 1, 0, 0, 1, 0])}
WEIGHTS = [np.random.default_rng(n).normal(size=(WIDTH, WIDTH)).astype("f4") / 3 for n in range(2)]


def of_rows(formula):
    def loss(weights, batch, key):
        x = batch["x"]
        for w in weights:
            x = jnp.tanh(x @ w)
        return formula(weights, x, batch, key)

    return loss


def noise_of_each(weights, x, batch, key):
    noise = jax.vmap(jax.random.normal)(jax.random.split(key, len(x)))
    shared = jax.random.normal(key, (4, WIDTH))  # as large as a microbatch
    return jnp.mean(x * noise[:, None] * shared.sum(0) * jax.random.uniform(key, x.shape)), {}


def counts(weights, x, batch, key):
    label, chosen = batch["label"], x.argmax(1)
    of_class = jnp.bincount(label, length=WIDTH)
    by_class = jax.ops.segment_sum(x[:, 0] / of_class[label], label, WIDTH)
    return jnp.sum(by_class**2) + weights[0][0].at[chosen].add(x[:, 1]).at[label].add(x[:, 2])[1], {
        "confusion": jnp.ones((WIDTH, WIDTH), int).at[label, chosen].add(1),
        "chosen": jnp.bincount(chosen, length=WIDTH),
        "largest": jnp.full(WIDTH, -0.5).at[label].max(x[:, 0]),
    }


FORMULAS = {
    "sum and penalty": lambda w, x, b, _: (jnp.sum(x**2) + jnp.sum(w[0] ** 2), {}),
    "two denominators": lambda w, x, b, _: (
        jnp.mean(x[:, 0], where=b["mask"] > 0) + jnp.average(x[:, 1], weights=1 - b["mask"]),
        {"count": jnp.sum(x > 0), "share": jnp.mean(x > 0), "targets": b["mask"].sum()},
    ),
    "scaled examples": lambda w, x, b, _: (
        jnp.sum(x[:, 0] * (b["mask"] / b["mask"].sum())) + jnp.sum(jnp.where(x > 0, x / len(x), 0)),
        {"outputs": x.T, "positive": x > 0, "flat": x.ravel(), "all": jnp.all(x > -0.9)},
    ),
    "root and maximum": lambda w, x, b, _: (jnp.sqrt(jnp.mean(x**2)) + x.max(), x.min(0)),
    "indexes": lambda w, x, b, _: (jax.jit(jnp.mean)(x[jnp.arange(len(x)), b["label"]]), {}),
    "product of means": lambda w, x, b, _: (jnp.sum(x.mean(0) * (x**2).mean(0)), x.T @ x),
    "chunks": lambda w, x, b, _: (jax.lax.map(jax.checkpoint(jnp.sum), jnp.sin(x.T)).mean(), {}),
    "noise": noise_of_each,
    "counts": counts,
}


@pytest.mark.slow_cases(
    "sum and penalty-{'data': 2}-2",
    "scaled examples-{'data': 2}-2",
    "product of means-{'data': 2}-2",
    "noise-{'data': 2}-2",
    "counts-{'data': 2}-2",
    "scaled examples-{'stage': 2}-2",
)
@pytest.mark.parametrize(
    ("name", "mesh", "microbatches"),
    [
        *((name, {"data": 2}, 2) for name in FORMULAS),
        ("scaled examples", {"stage": 2}, 2),
        *(exhaustive(name, {"stage": 2, "data": 2}, 4) for name in FORMULAS),
    ],
    ids=str,
)
def test_microbatches_change_no_formula_of_sums(name, mesh, microbatches, capsys):
    loss = of_rows(FORMULAS[name])
    options = {"mesh": mesh, "microbatches": microbatches, "has_aux": True}
    found = research.shard(loss, WEIGHTS, BATCH, **options).value_and_grad(WEIGHTS, BATCH, KEY)
    assert_close(found, jax.jit(jax.value_and_grad(loss, has_aux=True))(WEIGHTS, BATCH, KEY))
    assert capsys.readouterr().err == ""


def normalized(weights, batch, state):
    mean = (x := batch["x"] @ weights[0]).mean(0)
    return jnp.mean(((x - mean) @ weights[1]) ** 3), 0.9 * state + 0.1 * mean


def test_a_loss_that_mixes_examples_is_named_and_computes_whole_microbatches():
    state, options = jnp.ones(WIDTH), {"mesh": {"data": 2}, "microbatches": 2, "has_aux": True}
    options["independent_examples"] = True
    sharded = research.shard(normalized, WEIGHTS, BATCH, state, **options)

    def by_hand(weights):
        halves = [normalized(weights, {"x": X[start::2]}, state) for start in range(2)]
        return jax.tree.map(lambda a, b: (a + b) / 2, *halves)

    expected = jax.value_and_grad(by_hand, has_aux=True)(WEIGHTS)
    assert_close(sharded.value_and_grad(WEIGHTS, BATCH, state), expected)
    line = normalized.__code__.co_firstlineno + 1
    with pytest.raises(RunError, match=rf"on data 2, the loss differs.*:{line} on, each micro"):
        sharded.check(WEIGHTS, BATCH, state)
    research.shard(normalized, WEIGHTS, BATCH, state, **options | {"microbatches": 1}).check(
        WEIGHTS, BATCH, state
    )


def test_a_loop_that_adds_up_examples_runs_after_the_microbatches():
    def loss(weights, x):
        return jax.lax.scan(lambda total, y: (total + y.sum(), None), 0.0, x @ weights[0])[0]

    found = research.shard(loss, WEIGHTS, X, mesh={}, microbatches=2).value_and_grad(WEIGHTS, X)
    assert_close(found, jax.value_and_grad(loss)(WEIGHTS, X))


def test_a_gradient_around_the_sharded_loss_is_refused_rather_than_zero():
    sharded = research.shard(mean_of, WEIGHTS, X, mesh={}, microbatches=2)
    with pytest.raises(UserError, match="call its `value_and_grad`"):
        jax.eval_shape(jax.grad(sharded), WEIGHTS, X)


def test_a_step_must_return_the_objects_that_it_changes():
    def step(model, optimizer):
        optimizer.update(model, sharded.value_and_grad(nnx.state(model), X)[1])
        return model, optimizer

    graph, state = nnx.split(model := nnx.Linear(WIDTH, 1, rngs=nnx.Rngs(0)))
    sharded = research.shard(lambda w, x: nnx.merge(graph, w)(x).sum(), state, X, mesh={"data": 2})
    optimizer = nnx.Optimizer(model, optax.sgd(1.0), wrt=nnx.Param)
    with pytest.raises(UserError, match="changes its arguments in place"):
        sharded.jit(lambda *both: step(*both) and 0)(model, optimizer)
    assert sharded.jit(step)(model, optimizer)[0].bias[0] == -len(X)


def test_a_loss_keeps_its_own_constraints_and_flags():
    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 2, 2)), ("data", "model", "stage"))

    def loss(weights, x, train):
        for w, sharding in zip(weights, (spec, jax.NamedSharding(mesh, spec)), strict=True):
            x = jax.lax.with_sharding_constraint(jnp.tanh(x @ w), sharding) if train else x @ w
        return x.mean()

    spec = jax.P("data", "model")
    sharded = research.shard(loss, WEIGHTS, X, True, mesh=mesh)
    with jax.set_mesh(mesh):
        expected = jax.jit(jax.value_and_grad(loss), static_argnums=2)(WEIGHTS, X, True)
    assert_close(sharded.value_and_grad(WEIGHTS, X, True), expected)


def test_arguments_may_have_names():
    def loss(weights, x, power=2, *, scale=1.0, negative=False):
        return (-1 if negative else 1) * scale * jnp.mean((x @ weights[0]) ** power)

    sharded = research.shard(loss, WEIGHTS, X, mesh={"data": 2}, microbatches=2)

    @sharded.jit(static_argnames="rows")
    def step(weights, x, *, rows, scale):
        return sharded.value_and_grad(weights, x[:rows], scale=scale, negative=True)

    expected = jax.value_and_grad(loss)(WEIGHTS, X[:4], scale=3.0, negative=True)
    assert_close(step(WEIGHTS, x=X, rows=4, scale=3.0), expected)
    assert_close(sharded(WEIGHTS, X, power=4), loss(WEIGHTS, X, 4))
    assert sharded.init(jnp.ones, 3).shape == (3,)


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [{"static_argnums": 1}, {"static_argnames": "rows"}], ids=str)
def test_each_static_argument_is_searched_for_hangs(options, monkeypatch):
    searched = []
    monkeypatch.setattr(deadlocks, "may_hang", lambda program, _: searched.append(program))
    sharded = research.shard(
        mean_of_squares, WEIGHTS, X, mesh={"fsdp": 2, "stage": 2}, microbatches=2
    )
    step = sharded.jit(lambda weights, rows: sharded.value_and_grad(weights, X[:rows]), **options)
    for rows in (4, 8, 4):
        step.lower(WEIGHTS, rows)
    assert len(searched) == 2


@pytest.mark.parametrize(
    ("mesh", "zero"),
    [
        ({"data": 2}, 3),
        ({"data": 2, "fsdp": 2}, 1),
        exhaustive({"fsdp": 2, "tensor": 2}, 2),
        exhaustive({"data": 2, "stage": 2, "tensor": 2}, 3),
        exhaustive({"fsdp": 2, "stage": 2}, 1),
    ],
    ids=str,
)
def test_weights_in_bfloat16_differ_only_by_rounding(mesh, zero):
    weights, x = jax.tree.map(lambda x: jnp.asarray(x, jnp.bfloat16), (WEIGHTS, X))
    sharded = research.shard(mean_of_squares, weights, x, mesh=mesh, zero=zero, microbatches=2)
    assert sharded.check(weights, x)


@pytest.mark.parametrize(("error", "is_rounding"), [(2e-8, True), (1e-4, False)])
def test_check_lets_a_gradient_that_is_only_rounding_vanish(error, is_rounding):
    """The gradient of a shift of all scores is zero, but for the last bits of a sum."""

    def loss(weights, x):
        scores = x @ weights["w"] + 2**-8 * weights["shift"]
        return -jax.nn.log_softmax(scores)[:, 0].mean()

    weights = {"shift": jnp.ones(()), "w": WEIGHTS[0]}
    sharded = research.shard(loss, weights, X, mesh={"data": 2})
    value, gradients = sharded.value_and_grad(weights, X)
    sharded.value_and_grad = lambda *_: (value, gradients | {"shift": gradients["shift"] + error})
    with nullcontext() if is_rounding else pytest.raises(RunError, match="gradient.shift"):
        sharded.check(weights, X)


def test_an_infinite_gradient_hides_no_error_of_another_one():
    def loss(weights, x):
        scores = x @ weights["w"] + 2**-8 * weights["shift"]
        return jnp.sqrt(weights["one"] - 1) - jax.nn.log_softmax(scores)[:, 0].mean()

    weights = {"shift": jnp.ones(()), "w": WEIGHTS[0], "one": jnp.ones(())}
    sharded = research.shard(loss, weights, X, mesh={"data": 2})
    value, gradients = sharded.value_and_grad(weights, X)
    assert gradients["one"] == jnp.inf
    sharded.value_and_grad = lambda *_: (value, gradients | {"shift": gradients["shift"] + 1e-4})
    with pytest.raises(RunError, match="gradient.shift"):
        sharded.check(weights, X)


def test_frozen_blocks_run_on_stages_behind_stop_gradient():
    def loss(model, x):
        return mean_of_squares([*jax.lax.stop_gradient(model["blocks"]), model["head"]], x)

    model = {"blocks": WEIGHTS, "head": WEIGHTS[0][:, :3]}
    found = research.shard(loss, model, X, mesh={"stage": 2}).value_and_grad(model, X)
    assert_close(found, jax.value_and_grad(loss)(model, X))


@pytest.mark.slow_cases("2")
@pytest.mark.parametrize("microbatches", [1, 2])
def test_bfloat16_reaches_every_matmul_and_keeps_the_gradient_near(microbatches):
    options = {"mesh": {}, "dtype": jnp.bfloat16, "remat": True, "microbatches": microbatches}
    sharded = research.shard(mean_of_squares, WEIGHTS, X, **options)
    program = str(make_jaxpr(sharded.value_and_grad)(WEIGHTS, X))
    assert {*re.findall(r":(\w+)\[[\d,]*\]\S* = dot_general", program)} == {"bf16"}
    assert [each.is_replaced for each in sharded.notes] == [True]
    assert sharded.check(WEIGHTS, X)


def mean_of_squares(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return jnp.mean(x**2)


def test_leaves_that_are_no_floats_pass_through_and_get_no_gradient():
    def loss(model, x):
        x = model["activation"](x @ model["w"])[:, model["order"]]
        return jnp.mean(x[:, : model["kept"]] ** 2)

    model = {"w": WEIGHTS[0], "activation": jnp.sin, "kept": 3, "order": np.arange(WIDTH)[::-1]}
    sharded = research.shard(loss, model, X, mesh={"fsdp": 2})
    placed = sharded.init(lambda: model)
    assert (placed["activation"], placed["kept"]) == (jnp.sin, 3)
    for x in X, X[:4]:  # another shape compiles again
        value, gradient = jax.value_and_grad(lambda w, x=x: loss(model | {"w": w}, x))(model["w"])
        expected = value, dict.fromkeys(model) | {"w": gradient}
        assert_close(sharded.value_and_grad(placed, x), expected)


@pytest.mark.quick_cases
def test_a_rule_places_a_parameter_and_derived_rules_complete_it():
    shapes, mesh = jax.eval_shape(init, KEY), {"fsdp": 2, "tensor": 2}
    specs = [
        research.shard(language_model, shapes, TOKENS, mesh=mesh, rules=rules)
        .shardings(shapes)["blocks"][0]["up"]
        .spec
        for rules in ({}, {"up": ("tensor", None)}, {"up": (None, "fsdp")})
    ]
    assert [*map(tuple, specs)] == [
        ("fsdp", "tensor"),
        ("tensor", "fsdp"),
        (None, ("tensor", "fsdp")),
    ]


def mean_of(weights, x):
    return jnp.mean(jnp.tanh(x @ weights[0]) @ weights[1])


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"loss": lambda w, x: x @ w[0]}, r"must be a scalar, but .* float32\[8, 8\]: return a"),
        ({"loss": lambda w, x: (mean_of(w, x), x)}, "use has_aux=True"),
        ({"loss": lambda w, x, state: 0}, "also needs state: give `shard` examples"),
        ({"batch": X[:0]}, "the batch is empty"),
        ({"batch": 1.0}, "needs an array with the examples first"),
        ({"parameters": {0: WEIGHTS[0], 1: WEIGHTS[1][:, :3]}, "blocks": "a"}, "repeated blocks"),
        ({"memory_gb": "40"}, "memory_gb must be a number above 0"),
        ({"memory_gb": 40, "remat": True}, "leave one of them out"),
        ({"blocks": "layers"}, "layers is no list of equal blocks"),
        (
            {"mesh": {"stage": 4}, "blocks": ""},
            r'2 blocks, too few for 4 stages: use 4 blocks or more, or a smaller mesh\["stage"\]$',
        ),
        ({"schedule": "interleaved", "blocks": ""}, "too few for 2 stages × 2 rounds.* or rounds$"),
        ({"mesh": (2, 2)}, "does not name its axes"),
        ({"mesh": {"fsdp": 8, "stage": 2}}, "use sizes that fit them, or simulate 16"),
        ({"loss": lambda w, x: (mean_of(w, x), x, x), "has_aux": True}, "return a pair"),
        ({"rounds": "2"}, "^rounds is '2'"),
        ({"mesh": {"rows": 2}}, "name each one of replica, stage, data, fsdp"),
        ({"mesh": {"data": 1024}}, r"research\.create_virtual_devices\(1024\)"),
        ({"mesh": {"tensor": 3}}, "finds no matmul to split"),
        ({"microbatches": 1}, r'use microbatches=2 or more, or mesh\["stage"\] = 1'),
        ({"schedule": "zb"}, "^schedule='zb' is unknown: .*'zb-h1'"),
        ({"remat": "all"}, "remat='all' is unknown"),
        ({"remat": "full:2, dots"}, "write them as in .full:12,dots"),
        ({"rules": {"kernel": (None, "tensor")}}, "the rule kernel matches no parameter: use"),
    ],
)
def test_a_mistake_gets_one_sentence_without_flags(changes, message):
    given = {"loss": mean_of, "parameters": WEIGHTS, "batch": X, "mesh": {"stage": 2}} | changes
    with pytest.raises(UserError, match=message) as error:
        research.shard(**given)
    assert "--" not in str(error.value) and "\n" not in str(error.value)


def test_the_library_imports_no_framework():
    program = (
        "import sys, numpy as np, research\n"
        "w, x = [np.eye(2, dtype='f4')] * 2, np.ones((2, 2), 'f4')\n"
        "loss = lambda w, x: (x @ w[0] @ w[1]).mean()\n"
        "sharded = research.shard(loss, w, x, mesh={}, microbatches=2, remat='full')\n"
        "assert sharded.value_and_grad(w, x)[0] == 1\n"
        "print({*sys.modules} & {'flax', 'optax', 'grain', 'orbax', 'pandas', 'transformers'})"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.stdout, result.returncode) == ("set()\n", 0), result.stderr


def two_towers(parameters, tokens, key, form):
    left, right = (logits_of(parameters[side], tokens, key, each) for side, each in enumerate(form))
    return jnp.mean(left * right)


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", [("scan", "list"), ("list", "scan")], ids=str)
def test_remat_takes_every_list_and_every_scan(form):
    parameters, loss = [init(KEY, form[0]), init(KEY, form[1], 3)], partial(two_towers, form=form)
    sharded = research.shard(loss, parameters, TOKENS, KEY, mesh={}, remat="full")
    program = make_jaxpr(sharded.value_and_grad)(parameters, TOKENS, KEY)
    layers = 1 + (3 if form[1] == "list" else 1)  # the body of a scan stands once
    assert str(program).count(" tanh ") == 2 * layers
    expected = jax.jit(jax.value_and_grad(loss))(parameters, TOKENS, KEY)
    assert_close(sharded.value_and_grad(parameters, TOKENS, KEY), expected)


def test_each_level_of_remat_repeats_only_what_it_does_not_save():
    def loss(weights, x):
        for w in weights:
            x = checkpoint_name(jnp.cos(x @ w["narrow"]), ATTENDED)
            x = jnp.tanh(x @ w["up"]) @ w["down"]
        return x.sum()

    def counts(remat):
        weights = [each | {"narrow": WEIGHTS[0]} for each in init(KEY)["blocks"]]
        sharded = research.shard(loss, weights, X, mesh={}, remat=remat)
        program = str(make_jaxpr(sharded.value_and_grad)(weights, X))
        return program.count(" dot_general["), program.count(" cos ")

    levels = "full", "attention_output", "narrow_dots", "dots"
    assert [*map(counts, levels)] == [(11, 2), (11, 1), (10, 1), (9, 1)]


def test_a_vmap_gives_each_device_the_gradients_of_its_examples():
    x = np.arange(16, dtype="f4").reshape(4, 4)
    w = np.ones(4, "f4")
    sharded = research.shard(lambda w, x: jnp.mean((x @ w) ** 2), w, x, mesh={"data": 2, "fsdp": 2})
    for gradient in (lambda w, x: sharded.value_and_grad(w, x)[1], jax.grad(sharded)):
        of_each = jax.jit(jax.vmap(gradient, (None, 0)))(w, x[:, None])
        np.testing.assert_array_equal(of_each, 2 * (x @ w)[:, None] * x)
        assert of_each.addressable_shards[0].data.shape == (1, 4)
