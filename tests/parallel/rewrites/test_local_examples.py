"""Examples get a constraint where their axis is known, and a split table keeps its results."""

from functools import partial, reduce

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import research
from research.parallel.jaxprs.rewriting import equations_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.rewrites.locality import embeddings
from research.parallel.rewrites.locality.local_examples import with_local_examples

SIZE = 8  # of every dimension, so that no shape tells the axes apart
replicated = partial(jax.lax.with_sharding_constraint, shardings=jax.P())


def recurrent(x, w):
    return jax.lax.scan(lambda h, x: (h @ w + x, h), jnp.zeros_like(w), x.swapaxes(0, 1))[1] @ w


FORMS = {  # a function, and the constrained axes of each matmul's input and result
    "plain": (lambda x, w: x @ w, [0, 0]),
    "time first": (lambda x, w: jnp.einsum("tbd,de->tbe", x.swapaxes(0, 1), w), [1, 1]),
    "batch norm": (lambda x, w: (x - x.mean(0)) @ w, [0, 0]),
    "summed examples": (lambda x, w: x.T @ w, []),
    "calls": (jax.checkpoint(lambda x, w: jax.nn.relu(x) @ w), [0, 0]),
    "recurrent": (recurrent, [0, 0, 1, 1]),
    "while": (lambda x, w: jax.lax.while_loop(jnp.any, lambda x: x @ w, x), [0, 0]),
    "noise": (lambda x, w: x + jax.random.normal(jax.random.key(0), x.shape) @ w, [0, 0]),
    "unknown order": (lambda x, w: jnp.sort(x, 0) @ w, []),
    "stated before": (lambda x, w: x + replicated(x) @ w, []),
    "stated after": (lambda x, w: replicated(jnp.tanh(x @ w + 1)), []),
    "few examples": (lambda x, w: x[:, 0].repeat(9, 1) @ jnp.tile(w, (9, 9)), []),
}


def constraints_of(function, axis="fsdp"):
    """Returns the specs of the constraints that `function(x, w)` gets on a mesh `axis`."""
    specs = []

    def check(x, w):
        traced = make_jaxpr(jax.named_scope(OWN_MODULE)(lambda: function(x, w)))()
        equations = equations_of(with_local_examples(x, traced))
        constraints = [each for each in equations if each.primitive.name == "sharding_constraint"]
        specs.extend(tuple(each.params["sharding"].spec) for each in constraints)

    with jax.set_mesh(research.MeshConfig(data=1, **{axis: 8}).build()):
        jax.eval_shape(check, np.ones((SIZE,) * 3), np.ones((SIZE,) * 2))
    return specs


@pytest.mark.parametrize("name", FORMS)
def test_a_matmul_is_constrained_along_its_examples(name):
    function, expected = FORMS[name]
    assert [spec.index("fsdp") for spec in constraints_of(function) if "fsdp" in spec] == expected


def repeated(layer, x):
    return jax.lax.fori_loop(0, 3, lambda _, h: layer(h), x)


def with_matrices(count, x, w):
    matrices = [w + number for number in range(count)]
    return repeated(partial(reduce, jnp.matmul, matrices), x)


def with_stack(x, w):
    stack = jnp.stack([w, w])
    return repeated(lambda h: h @ stack[0] @ stack[1], x)


def with_sorted_rows(x, w):
    rows = jnp.sort(x[:, 0], 0)
    return repeated(lambda h: h @ rows, x)


def with_microbatches(x, w):
    return jax.lax.scan(lambda total, x: (total + (x @ w).sum(), None), 0.0, x.swapaxes(0, 1))


LOOPS = {  # a function, and the number of arrays that are gathered before its loop
    "RNN": (recurrent, 1),
    "LSTM": (partial(with_matrices, 8), 8),
    "a whole model": (partial(with_matrices, 17), 0),
    "a stack of layers": (with_stack, 0),
    "a table": (lambda x, w: repeated(lambda h: w[h.argmax(-1)], x), 0),
    "activations": (with_sorted_rows, 0),
    "microbatches": (with_microbatches, 0),
}


@pytest.mark.parametrize("name", LOOPS)
def test_only_the_weights_of_a_recurrent_layer_are_gathered_before_a_loop(name):
    function, count = LOOPS[name]
    assert sum(not any(spec) for spec in constraints_of(function)) == count


def test_a_scan_over_tokens_gets_a_whole_mask_that_is_made_from_lengths():
    """`optax.ctc_loss` scans over such a mask, which XLA for GPUs would gather for each token."""

    def padded(x, w):
        mask = jnp.arange(SIZE) < 5
        stacks = (x @ w).swapaxes(0, 1), mask
        return jax.lax.scan(lambda h, row: (h + row[0] * row[1], h), x[:, 0], stacks)[1] @ w

    assert (None,) in constraints_of(padded, "context")


def test_lookups_on_three_axes_treat_indices_out_of_range_as_jax_does(monkeypatch):
    monkeypatch.setattr(embeddings, "LARGE_TABLE", 1)
    random = np.random.default_rng(0)
    w = {"table": random.normal(size=(12, 4)).astype("f4")}
    tokens = random.integers(-15, 15, (8, 6))

    def loss(w, tokens):
        total = 0
        for mode in ("clip", "fill", "promise_in_bounds"):
            logits = jnp.nan_to_num(w["table"].at[tokens].get(mode=mode)) @ w["table"].T
            taken = jnp.take_along_axis(logits, tokens[:, ::-1, None], -1, mode=mode)
            total += jnp.sin(jnp.nan_to_num(taken)).mean()
        return total

    options = {"mesh": {"data": 2, "fsdp": 2, "tensor": 2}, "rules": {"table": ("tensor", "fsdp")}}
    sharded = research.shard(loss, w, tokens, microbatches=2, **options)
    compiled = sharded.jit(sharded.value_and_grad).lower(sharded.place(w), tokens).compile()
    assert "f32[12,4]" not in compiled.as_text()  # no device has the whole table
    expected = jax.jit(jax.value_and_grad(loss))(w, tokens)
    close = partial(np.testing.assert_allclose, atol=1e-5)  # sums of float32 in another order
    jax.tree.map(close, compiled(sharded.place(w), tokens), expected)
