"""`context` splits the tokens of any model, and another dimension where an operation needs all."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.hosts.group.log import forget_printed
from research.parallel.compiling.collectives import collectives
from research.parallel.compiling.flops import matrix_flops
from research.parallel.compiling.hlo import parse

TOKENS, WIDTH, HEADS, CHUNK, STATE = 64, 16, 4, 4, 8
RANDOM = np.random.default_rng(0)
WEIGHTS = [*RANDOM.normal(size=(2, WIDTH, WIDTH)).astype("f4") / 8]


def scan(h):
    return jax.lax.scan(lambda s, x: (0.5 * s + x,) * 2, 0 * h[:, 0], h.swapaxes(0, 1))[1]


def time_major(h):
    return scan(h).swapaxes(0, 1)


def chunks(h):
    def step(state, x):  # [batch, chunk, heads, features]
        added = jnp.einsum("bthd,bthe->bhde", x, x)
        return 0.5 * state + added, jnp.einsum("bthd,bhde->bthe", x, state)

    x = h.reshape(len(h), -1, CHUNK, HEADS, WIDTH // HEADS).swapaxes(0, 1)
    start = jnp.zeros((len(h), HEADS, WIDTH // HEADS, WIDTH // HEADS))
    return jax.lax.scan(step, start, x)[1].swapaxes(0, 1).reshape(h.shape)


def selective(h):
    def joined(early, late):
        return early[0] * late[0], early[1] * late[0] + late[1]

    kept = jax.nn.sigmoid(jnp.einsum("btd,ds->btds", h, WEIGHTS[0][:, :STATE]))  # 8 times as large
    return jax.lax.associative_scan(joined, (kept, 1 - kept), axis=1)[1].mean(-1)


def filtered(h):
    return jnp.fft.irfft(jnp.fft.rfft(h, axis=1) * 1j, axis=1)


def counted(h):
    def step(index, result):
        return jax.lax.dynamic_update_index_in_dim(result, h[:, index] + result[:, 0], index, 1)

    return jax.lax.fori_loop(0, h.shape[1], step, jnp.zeros(h.shape))


def in_equal_branches(h):
    def branch(h):
        return time_major(h @ WEIGHTS[0])

    return jax.lax.switch((h.sum() > 0).astype(int), [branch, branch], h)


@jax.custom_vjp
def own_rule(h):
    return h.cumsum(1)


own_rule.defvjp(lambda h: (own_rule(h), None), lambda _, g: (jax.lax.cumsum(g, 1, reverse=True),))


def recurrent(h):
    def step(state, x):
        return jnp.tanh(state @ WEIGHTS[0] + x), state

    return jax.lax.scan(step, h[:, 0], h.swapaxes(0, 1))[1].swapaxes(0, 1)


def compiled_step(mixer, shape, mesh, **options):
    """Returns the program of a mixer between two matmuls, after a check of its gradients."""

    def loss(weights, x):
        return jnp.square(mixer(x @ weights[0]) @ weights[1]).mean()

    x = RANDOM.normal(size=shape).astype("f4")
    sharded = research.shard(loss, WEIGHTS, x, mesh=mesh, **options)
    compiled = sharded.jit(sharded.value_and_grad).lower(sharded.place(WEIGHTS), x).compile()
    close = partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5)  # another order of sums
    expected = jax.jit(jax.value_and_grad(loss))(WEIGHTS, x)
    jax.tree.map(close, compiled(sharded.place(WEIGHTS), x), expected)
    program = parse(compiled.as_text())
    return program, collectives(program, dict(sharded.mesh.shape))


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("mixer", "rows", "mesh"),
    [
        (chunks, 2, {"fsdp": 2, "context": 4}),
        (filtered, 1, {"context": 4}),
        (counted, 1, {"context": 4}),
        (recurrent, 4, {"context": 4}),
        exhaustive(selective, 1, {"context": 4}),
        exhaustive(time_major, 1, {"context": 4}),
        exhaustive(partial(jnp.cumsum, axis=1), 1, {"context": 4}),
        exhaustive(own_rule, 1, {"context": 4}),
    ],
    ids=["chunks", "fft", "counted", "examples", "associative", "scan", "cumsum", "custom_vjp"],
)
def test_an_operation_along_the_tokens_costs_one_exchange_before_and_one_after(mixer, rows, mesh):
    _, sent = compiled_step(mixer, (rows, TOKENS, WIDTH), mesh)
    assert all(message.calls == 1 for message in sent)
    own_activations = 4 * rows * TOKENS * WIDTH // np.prod([*mesh.values()])
    exchanged = [message.payload for message in sent if message.kind == "all-to-all"]
    assert sum(exchanged) == 4 * own_activations  # there and back, in both passes
    gathered = [m for m in sent if m.kind == "all-gather" and "context" in m.axes]
    assert not gathered


@pytest.mark.parametrize(("stride", "groups"), [(1, 1), exhaustive(2, 1), exhaustive(1, 2)])
def test_a_transposed_convolution_may_crop_its_rows(stride, groups):
    def upsampled(h):  # as written, it ends the process in XLA's partitioner
        kernel = np.stack([*WEIGHTS, WEIGHTS[0].T])[:, : WIDTH // groups]
        names = "NWC", "WIO", "NWC"
        return jax.lax.conv_general_dilated(h, kernel, [stride], [(-1, 0)], [2], [1], names, groups)

    compiled_step(upsampled, (1, TOKENS, WIDTH), {"context": 4})


def test_branches_that_share_their_program_each_get_the_exchanges():
    _, sent = compiled_step(in_equal_branches, (1, TOKENS, WIDTH), {"context": 4})
    assert {message.kind for message in sent} == {"all-to-all", "all-reduce"}


def test_a_scan_that_mixes_all_dimensions_gathers_once_and_warns(capsys):
    forget_printed()
    _, sent = compiled_step(recurrent, (1, TOKENS, WIDTH), {"context": 4})
    assert all(message.calls == 1 for message in sent)
    warning = capsys.readouterr().err
    assert "test_local_tokens.py" in warning and "give it 4 times the examples" in warning


@pytest.mark.parametrize(
    ("mixer", "shape", "own_tokens"),
    [(jnp.tanh, (1, 30, WIDTH), 8), (jnp.tanh, (1, 8, 3, WIDTH), 2 * 3)],
    ids=["padded", "image"],
)
def test_a_device_multiplies_only_its_own_tokens(mixer, shape, own_tokens):
    program, _ = compiled_step(mixer, shape, {"context": 4})
    # Two matmuls forward, and three backward, since the input needs no gradient.
    assert matrix_flops(program) == 5 * 2 * own_tokens * WIDTH**2
