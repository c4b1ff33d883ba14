"""A step updates only the rows of a table that it has read, and has the results of plain JAX."""

from functools import partial
from unittest.mock import patch

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import research
from research.algorithms import DiLoCo, FedAvg
from research.parallel.jaxprs.rewriting import call_rewritten, equations_of
from research.parallel.rewrites import sparse_update
from research.parallel.rewrites.sparse_update import with_sparse_updates
from tests.laws.random_steps.lookups import (
    CLIPPING,
    DENSE_LOOKUPS,
    DENSE_OPTIMIZERS,
    LOOKUPS,
    OPTIMIZERS,
    ROWS,
    WIDTH,
    batches,
    loss_of,
    new_weights,
)
from tests.own_models.axes import VOCABULARY, Built, run_step_of, token_batch


@pytest.fixture(autouse=True)
def small_tables_count(monkeypatch):
    monkeypatch.setattr(sparse_update, "FEWEST_ENTRIES", ROWS)


def step_of(lookups, optimizer, grad=jax.grad):
    loss = partial(loss_of, lookups)

    def step(weights, state, ids, scale):
        updates, state = optimizer.update(grad(loss)(weights, ids, scale), state, weights)
        return optax.apply_updates(weights, updates), state

    return step


def sparsely(step):
    return lambda *arguments: call_rewritten(partial(step, *arguments), finish=with_sparse_updates)


def is_sparse(program):
    """Returns whether no equation builds the whole gradient of the table."""
    scatters = [each for each in equations_of(program) if each.primitive.name == "scatter-add"]
    return all(each.outvars[0].aval.shape != (ROWS, WIDTH) for each in scatters)


def compare(step, plain, optimizer):
    """Compares the results for all batches, and returns whether the step is sparse."""
    weights = new_weights()
    state = jax.device_get((weights, optimizer.init(weights)))
    for batch in batches():
        found, expected = jax.device_get((step(*state, *batch), plain(*state, *batch)))
        # Only the order of sums differs. NaN must be in the same places.
        jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6), found, expected)
        state = expected[:2]
    return is_sparse(step.trace(*state, *batch).jaxpr)


def check(lookups, clipping="none", name="sgd"):
    optimizer = optax.chain(CLIPPING[clipping], (OPTIMIZERS | DENSE_OPTIMIZERS)[name])
    step = step_of(lookups, optimizer)
    is_proven = name in OPTIMIZERS and {*lookups} <= {*LOOKUPS}
    assert compare(jax.jit(sparsely(step)), jax.jit(step), optimizer) == is_proven


@pytest.mark.parametrize("clipping", CLIPPING)
def test_adagrad_updates_only_the_read_rows(clipping):
    check(["index", "take", "clip"], clipping, "adagrad")


@pytest.mark.parametrize("name", DENSE_OPTIMIZERS)
def test_an_optimizer_that_moves_unread_rows_runs_as_written(name):
    check(["index"], name=name)


@pytest.mark.parametrize("lookup", DENSE_LOOKUPS)
def test_a_table_with_another_gradient_runs_as_written(lookup):
    check(["index", lookup])


def test_a_returned_gradient_is_whole():
    def step(weights, state, ids, scale):
        gradient = jax.grad(lambda table: jnp.sin(table[ids]).sum())(weights["table"])
        return weights | {"table": weights["table"] - gradient}, state, gradient

    assert not compare(jax.jit(sparsely(step)), jax.jit(step), optax.identity())


def test_the_new_table_may_be_read_whole():
    def step(weights, state, ids, scale):
        table = weights["table"]
        gradient = jax.grad(lambda table: scale @ jnp.sin(table[ids]).sum((1, 2)))(table)
        table = table - gradient
        return weights | {"table": table}, state, jnp.sum(table**2)

    assert compare(jax.jit(sparsely(step)), jax.jit(step), optax.identity())


@pytest.mark.slow_cases("our adagrad")
@pytest.mark.parametrize("name", ["adagrad", "our adagrad"])
def test_adagrad_keeps_any_state_of_an_unread_row(name):
    odd = np.resize(np.float32([np.nan, np.inf, -np.inf, -1, 0, -1e-7]), ROWS * WIDTH)
    init = partial(jax.tree.map, lambda array: odd[: array.size].reshape(array.shape))
    usual = OPTIMIZERS[name]
    optimizer = usual._replace(init=lambda weights: init(usual.init(weights)))
    step = step_of(["index"], optimizer)
    assert compare(jax.jit(sparsely(step)), jax.jit(step), optimizer)


@pytest.mark.ci_cases("fsdp")
@pytest.mark.parametrize(
    "plan",
    [
        {"mesh": {"data": 4}},
        {"mesh": {"fsdp": 4}},
        {"mesh": {"data": 2, "fsdp": 4}, "rules": {"table": jax.P("fsdp", None)}},
        {"mesh": {"data": 2, "tensor": 2}, "rules": {"table": jax.P("tensor", None)}},
    ],
    ids=["data", "fsdp", "rows on fsdp", "rows on tensor"],
)
def test_a_sharded_table_is_updated_by_rows(plan):
    optimizer = optax.chain(CLIPPING["norm"], OPTIMIZERS["adagrad"])
    step = research.jit(step_of(["index", "take"], optimizer, research.grad), **plan)
    assert compare(step, jax.jit(step_of(["index", "take"], optimizer)), optimizer)


@pytest.mark.ci_cases("diloco-1")
@pytest.mark.parametrize(
    ("method", "replicas"), [("diloco", 2), ("diloco", 1), ("fedavg", 2)], ids=str
)
def test_replicas_and_clients_update_only_the_read_rows(method, replicas, monkeypatch):
    optimizer = optax.chain(CLIPPING["norm"], OPTIMIZERS["adagrad"])
    update = step_of(["index", "take"], optimizer, research.grad)
    some = [*batches()][:3]  # with repeated ids, and ids outside of the table
    rows = jax.tree.map(lambda *parts: np.concatenate(parts), *some)
    algorithm, example, data = {
        "diloco": (DiLoCo(replicas=2, period=2), rows, rows),
        "fedavg": (FedAvg(clients_per_round=2), some[0], {0: rows, 1: some[1]}),
    }[method]

    def train():
        step = research.jit(
            lambda state, batch: update(*state, *batch)[:2],
            algorithm=algorithm,
            mesh={"replica": replicas},
        )
        state = step.init(lambda: (new_weights(), optimizer.init(new_weights())), example)
        with patch.object(sparse_update, "_with_rows", wraps=sparse_update._with_rows) as by_rows:
            return step.unreplicate(step(step(state, data), data)), by_rows.called

    found, has_fired = train()
    monkeypatch.setattr(sparse_update, "FEWEST_ENTRIES", 2**30)
    expected, has_fired_for_small_table = train()
    assert has_fired and not has_fired_for_small_table
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6), found, expected)


class Tagger(nnx.Module):
    def __init__(self, rngs):
        self.table = nnx.Embed(ROWS, WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, VOCABULARY, rngs=rngs)

    def __call__(self, tokens):
        return self.head(self.table(tokens))


@pytest.mark.ci_cases("{'data': 1}")
@pytest.mark.parametrize("mesh", [{"data": 1}, {"data": 2}, {"fsdp": 2}], ids=str)
def test_a_run_updates_only_the_read_rows(mesh):
    single = run_step_of(Built(Tagger), mesh)
    with jax.set_mesh(single.mesh):
        arguments = single.init(), token_batch(rows=8)
        step = single.jit(single.update)
        assert is_sparse(step.trace(*arguments).jaxpr)
        found, expected = step(*arguments), jax.jit(single.update)(*arguments)
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7), found, expected)


def test_a_built_in_model_gets_the_pass_too():
    config = research.TransformerConfig(
        width=WIDTH, layers=1, heads=1, vocabulary_size=ROWS, tied_head=False
    )
    single = run_step_of(config, {"data": 1})
    with jax.set_mesh(single.mesh):
        step = single.jit(single.update).trace(single.abstract_state, token_batch(rows=8))
    assert is_sparse(step.jaxpr)


def test_a_module_with_a_weak_table_is_updated_by_rows():
    model = Tagger(nnx.Rngs(0))
    model.table.embedding.set_value(jnp.full((ROWS, WIDTH), 0.01))

    def step(weights, state, tokens):
        gradients = research.grad(lambda w: nnx.merge(graph, w)(tokens).var())(weights)
        updates, state = optimizer.update(gradients, state)
        return optax.apply_updates(weights, updates), state

    graph, weights = nnx.split(model)
    optimizer = OPTIMIZERS["adagrad"]
    arguments = weights, optimizer.init(weights), token_batch(rows=8)["inputs"]
    assert is_sparse(research.jit(step, mesh={"data": 1}).trace(*arguments).jaxpr)


def compiled_step(optimizer, rows):
    shapes = {"table": (rows, 32), "bias": (rows,), "layer": (32, 32)}
    weights = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}
    step = step_of(["index", "take"], optimizer, research.grad)
    step = research.jit(step, mesh={"data": 1}, donate_argnums=(0, 1))
    return step.lower(weights, jax.eval_shape(optimizer.init, weights), *next(batches())).compile()


@pytest.mark.parametrize("name", ["sgd", "adagrad"])
def test_a_step_holds_no_copy_of_a_table(name, capsys):
    compiled = compiled_step(optax.chain(CLIPPING["norm"], OPTIMIZERS[name]), rows=10**6)
    assert compiled.memory_analysis().temp_size_in_bytes < 10**6  # a quarter of the bias
    assert "few rows" not in capsys.readouterr().err


def test_adam_warns_once_of_a_large_table(capsys):
    for rows in (10**4, 10**6, 10**6):
        compiled_step(optax.adam(0.1), rows)
    printed = capsys.readouterr().err
    assert printed.count("few rows") == 1
    assert "a table [1000000, 32], but updates all 32 million entries" in printed


@pytest.mark.parametrize("dtype", ["bfloat16", "float64"])
def test_other_dtypes_and_strict_flags_work(dtype):
    optimizer = OPTIMIZERS["adagrad"]

    def step(table, state, ids, grad=research.grad):
        gradient = grad(lambda table: jnp.sum(table[ids] ** 2))(table)
        updates, state = optimizer.update(gradient, state)
        return optax.apply_updates(table, updates)

    with (
        jax.enable_x64(dtype == "float64"),
        jax.numpy_dtype_promotion("strict"),
        jax.numpy_rank_promotion("raise"),
    ):
        table = jnp.ones((ROWS, WIDTH), dtype)
        arguments = table, optimizer.init(table), np.array([[3, 5], [3, -1]])
        sharded = research.jit(step, mesh={"data": 1})
        assert is_sparse(sharded.trace(*arguments).jaxpr)
        found, expected = sharded(*arguments), step(*arguments, grad=jax.grad)
        rounding = 2 * float(jnp.finfo(dtype).eps)
        np.testing.assert_allclose(*np.float64([found, expected]), rtol=rounding)


def test_a_table_of_integers_counts_the_read_rows():
    def step(table, counts, ids):
        gradient = research.grad(lambda table: ((table[ids] - 1) ** 2).mean())(table)
        return table - 0.1 * gradient, counts + jnp.bincount(ids, length=ROWS)

    ids = np.array([3, 3, 7, 0])
    _, counts = research.jit(step, mesh={})(jnp.zeros((ROWS, WIDTH)), jnp.zeros(ROWS, int), ids)
    np.testing.assert_array_equal(counts, np.bincount(ids, minlength=ROWS))
