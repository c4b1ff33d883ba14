"""A table on `fsdp` sends the rows that are looked up if that is faster than gathering it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research

ROWS, WIDTH, DEVICES = 40_000, 128, 4
BY_FEATURES, BY_ROWS = jax.P(None, "fsdp"), jax.P("fsdp", None)


def plain(table, ids):
    return table[ids]


def scaled(table, ids):
    return jnp.take((2 * table).astype("bfloat16"), ids, axis=0)


def in_a_loop(table, ids):
    return jax.lax.map(lambda column: table[column], ids.T).swapaxes(0, 1)


def tied(table, ids):
    return table[ids] * (table[ids] @ table.T).mean()


def one_hot(table, ids):
    return jax.nn.one_hot(ids, ROWS) @ table


def positions(table, ids):
    return table[jnp.arange(DEVICES * ids.shape[1])].reshape(*ids.shape, WIDTH)


def shard(read, tokens, rows=ROWS, **options):
    """Returns a loss whose examples each have so many `tokens`, and its arguments' shapes."""

    def loss(w, ids):
        x = read(w["table"], ids)
        for matrix in w["blocks"]:
            x = jnp.tanh(x @ matrix)
        return x.mean()

    matrix = jax.ShapeDtypeStruct((WIDTH, WIDTH), "float32")
    weights = {"table": matrix.update(shape=(rows, WIDTH)), "blocks": [matrix] * 2}
    ids = jax.ShapeDtypeStruct((DEVICES * options.get("microbatches", 1), tokens), "int32")
    options.setdefault("mesh", jax.sharding.Mesh(jax.devices()[:DEVICES], ("fsdp",)))
    return research.shard(loss, weights, ids, **options), weights, ids


@pytest.mark.parametrize(
    ("read", "tokens", "options", "expected"),
    [
        (plain, 4096, {}, BY_FEATURES),
        (scaled, 64, {}, BY_FEATURES),
        (in_a_loop, 64, {}, BY_FEATURES),
        (plain, 4096, {"microbatches": 8}, BY_FEATURES),
        # A device's rows are as large as the table.
        (plain, 2**17, {"rows": 2**17}, BY_ROWS),
        (in_a_loop, ROWS, {}, BY_ROWS),
        (positions, 4096, {}, BY_ROWS),
        # One more message takes longer than the whole table.
        (plain, 1, {"rows": 512}, BY_ROWS),
        # These are gathered anyway.
        (tied, 64, {}, BY_ROWS),
        (one_hot, 64, {}, BY_ROWS),
        (plain, 64, {"zero": 2}, BY_ROWS),
    ],
)
def test_the_lookups_decide_how_a_table_is_split(read, tokens, options, expected):
    sharded, weights, _ = shard(read, tokens, **options)
    assert sharded.shardings(weights)["table"].spec == expected


@pytest.mark.parametrize(("over_context", "split"), [(False, 1), (True, 0)])
def test_a_table_is_gathered_if_xla_would_replicate_more_rows_than_it_has(over_context, split):
    mesh = {"fsdp": DEVICES, "context": 2}
    sharded, weights, _ = shard(plain, 12_000, mesh=mesh, shard_over_context=over_context)
    assert sharded.shardings(weights)["table"].spec[split] is not None


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("remat", [False, True])
def test_a_step_sends_the_rows_and_has_the_gradient_of_one_device(remat):
    sharded, shapes, ids = shard(plain, 1024, remat=remat)
    step = sharded.jit(sharded.value_and_grad)
    sent = sum(row["sent"] for row in research.inspect(step, shapes, ids).messages)
    # The rows arrive, and their gradients leave. The ids and the matrices add less.
    assert sent < 3 * 1024 * WIDTH * 4

    random = np.random.default_rng(0)
    weights = jax.tree.map(lambda w: random.standard_normal(w.shape, "float32") / 11, shapes)
    ids = random.integers(ROWS, size=ids.shape, dtype="int32")
    assert sharded.check(sharded.place(weights), ids)
