"""JAX's flags for its next remat, custom derivatives and scan change no step."""

from contextlib import contextmanager
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from jax.ad_checkpoint import checkpoint_name

import research
from research.base.paths import PACKAGE, source_files
from research.parallel.jaxprs.tracing import NEW_PRIMITIVES

NUMBERS = np.random.default_rng(0)
X = NUMBERS.normal(size=(8, 16)).astype("float32")
WEIGHTS = [
    {"up": NUMBERS.normal(0, 0.3, (16, 64)), "down": NUMBERS.normal(0, 0.1, (64, 16))}
    for _ in range(2)
]
WEIGHTS = jax.tree.map(np.float32, WEIGHTS)


@contextmanager
def flags(value):
    before = {name: jax.config.values[name] for name in NEW_PRIMITIVES}
    for name in before:
        jax.config.update(name, value)
    try:
        yield
    finally:
        for name, old in before.items():
            jax.config.update(name, old)


def block(layer, x):
    """`relu` is a custom derivative."""
    return x + jax.nn.relu(checkpoint_name(x @ layer["up"], "wide")) @ layer["down"]


def with_policy(layer, x):
    policy = jax.checkpoint_policies.save_only_these_names("wide")
    return jax.checkpoint(block, policy=policy)(layer, x)


def in_a_scan(layer, x):
    return jax.lax.scan(lambda x, _: (with_policy(layer, x), None), x, length=2)[0]


class Block(linen.Module):
    @linen.compact
    def __call__(self, x):
        return block({name: self.get_variable("params", name) for name in ("up", "down")}, x)


def in_linen(layer, x):
    return linen.remat(Block)().apply({"params": layer}, x)


def with_a_ref(layer, x):
    @jax.checkpoint
    def through_a_ref(layer, x):
        ref = jax.new_ref(jnp.zeros(x.shape))
        ref[...] = block(layer, x)
        return ref[...]

    return through_a_ref(layer, x)


def loss(apply, weights, x):
    for layer in weights:
        x = apply(layer, x)
    return (x**2).mean()


@pytest.mark.slow_cases("stage")
@pytest.mark.parametrize(
    ("apply", "options"),
    [
        pytest.param(with_policy, {"mesh": {"stage": 2}, "schedule": "zb-h1"}, id="stage"),
        pytest.param(nnx.remat(block), {"mesh": {"tensor": 2}}, id="tensor"),
        pytest.param(in_linen, {"mesh": {"data": 2}, "microbatches": 2}, id="microbatches"),
        pytest.param(in_a_scan, {"mesh": {"fsdp": 2}, "remat": "dots"}, id="remat"),
    ],
)
def test_a_step_is_the_same_program_with_the_flags(apply, options):
    """So all that other tests show about results, memory and communication holds with them."""

    def program(has_flags):
        with flags(has_flags):
            sharded = research.shard(partial(loss, apply), WEIGHTS, X, **options)
            return sharded.jit(sharded.value_and_grad).lower(WEIGHTS, X).as_text()

    with_flags = program(True)
    jax.clear_caches()
    assert with_flags.splitlines() == program(False).splitlines()


def test_a_checkpoint_may_write_to_its_own_ref_as_with_the_new_remat():
    """The `jax.jit` is the user's own, so the flags are on around the sharded loss."""
    with flags(True):
        function = partial(loss, with_a_ref)
        sharded = research.shard(function, WEIGHTS, X, mesh={"tensor": 2})
        found = jax.jit(sharded.value_and_grad)(sharded.place(WEIGHTS), X)
    expected = jax.jit(jax.value_and_grad(partial(loss, block)))(WEIGHTS, X)
    # Two devices add the products of a matmul in another order.
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), found, expected)


def test_no_pass_traces_with_the_flags():
    users = [path for path in source_files() if "jax.make_jaxpr(" in path.read_text()]
    assert {path.relative_to(PACKAGE).as_posix() for path in users} == {
        "hosts/system/jax_internals.py",  # it traces one `iota`
        "parallel/jaxprs/tracing.py",
    }, "use make_jaxpr of research.parallel.jaxprs.tracing"
