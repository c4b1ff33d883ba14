"""`build` can do what `__init__` can do in plain Flax, and gives the same module."""

import gc
from functools import cache, partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.linalg
from flax import linen, nnx

from research.communication.collective import on_devices
from research.errors import UserError
from research.losses.fit import fitting_loss
from research.methods.engine import Engine
from research.models.wrapping import concrete_values
from research.models.wrapping.any_module import forward
from research.models.wrapping.building import abstract_module
from research.recipe.evaluation.one_model import Evaluator
from tests.conftest import USUAL_INSTALLED
from tests.own_models.axes import TOKENS, VOCABULARY, Built, run_step_of, token_batch

N = VOCABULARY
STREAMS = nnx.Rngs(0)


@pytest.fixture(autouse=True)
def caches_of_tests_are_searched(monkeypatch):
    monkeypatch.setattr(concrete_values, "INSTALLED", USUAL_INSTALLED)


@cache
def table(size):
    return jnp.sin(jnp.arange(size))


def scaled(factor, x):
    return factor * x


def symmetric():
    return jnp.add.outer(jnp.arange(N), jnp.arange(N)) / N + jnp.eye(N)


class Net(nnx.Module):
    """`prepare(module, rngs)` returns the function that is applied to the logits."""

    def __init__(self, prepare, rngs):
        self.embed = nnx.Embed(N, N, rngs=rngs)
        self.finish = prepare(self, rngs)

    def __call__(self, tokens):
        return self.finish(self.embed(tokens))


def orthogonal(module, rngs):
    matrix = scipy.linalg.qr(np.asarray(jax.random.normal(rngs.params(), (N, N))))[0]
    module.embed.embedding = nnx.Param(jnp.asarray(matrix))
    return jnp.tanh


def cached(module, rngs):
    module.table = table(N)
    return lambda x: x + table(N)


OF_CONSTANTS = {
    "a number": lambda module, rngs: partial(scaled, float(jnp.sqrt(N))),
    "eigenvalues in a closure": lambda *_: partial(scaled, jnp.linalg.eigvalsh(symmetric())),
    "a mask": lambda *_: partial(scaled, symmetric()[symmetric() > 2].sum().item()),
    "a cache": cached,
}
OF_RANDOM_NUMBERS = {
    "SciPy": orthogonal,
    "a statistic": lambda module, rngs: partial(scaled, 1 / float(module.embed.embedding.std())),
    "a random closure": lambda module, rngs: partial(scaled, rngs.normal((N,))),
}


@pytest.mark.ci_cases("a cache")
@pytest.mark.parametrize("name", OF_CONSTANTS | OF_RANDOM_NUMBERS)
def test_the_module_is_that_of_plain_flax(name):
    make, traced = partial(Net, (OF_CONSTANTS | OF_RANDOM_NUMBERS)[name]), []

    def watched(rngs):
        module = make(rngs)
        traced.append(isinstance(module.embed.embedding[...], jax.core.Tracer))
        return module

    single, tokens = run_step_of(Built(watched), {"fsdp": 2}), token_batch(2)["inputs"]
    with jax.set_mesh(single.mesh):
        model_of = Evaluator(Engine(single)).model
        outputs = single.jit(lambda state: model_of(state)(tokens))(single.init())
    plain = make(nnx.Rngs(jax.random.fold_in(jax.random.key(0), 0)))
    np.testing.assert_allclose(outputs, plain(tokens), atol=1e-5)
    assert all(traced) == (name in OF_CONSTANTS)  # only then no device has the whole model


@cache
def corpus():
    return [{"text": "a"}]


def test_a_cached_data_set_is_searched_once_for_all_builds(monkeypatch):
    records, opened, referents = corpus(), [], gc.get_referents

    def watched(value):
        opened.append(value is records)
        return referents(value)

    monkeypatch.setattr(gc, "get_referents", watched)
    for _ in range(3):
        abstract_module(Built(lambda rngs: nnx.Embed(N, N, rngs=rngs)), TOKENS)
    assert sum(opened) == 1


@pytest.mark.parametrize("filled_by", ["__init__", "__call__"])
def test_a_cache_that_was_searched_before_keeps_no_traced_array(filled_by):
    plain = Built(lambda rngs: nnx.Embed(N, N, rngs=rngs))
    table.cache_clear()
    table(1)
    abstract_module(plain, TOKENS)
    if filled_by == "__init__":
        table.cache_clear()  # after the next call, it has the same counts as at the search
        abstract_module(Built(partial(Net, cached)), TOKENS)
    else:
        jax.eval_shape(lambda: table(N))
        abstract_module(plain, TOKENS)
    assert not isinstance(table(N), jax.core.Tracer)


def test_each_member_has_its_own_values():
    single = run_step_of(Built(partial(Net, orthogonal)))
    start = jax.vmap(lambda number: single.start(None, number, 2)[0])
    with jax.set_mesh(single.mesh):  # an ensemble creates its members in a `shard_map`
        members = jax.jit(partial(on_devices, start, ()))(jnp.arange(2))
    first, second = members["embed"]["embedding"]
    np.testing.assert_allclose(second @ second.T, np.eye(N), atol=1e-5)
    assert np.abs(first - second).max() > 0.1


class StateSpace(linen.Module):
    eigenvalues: jax.Array

    @linen.compact
    def __call__(self, tokens):
        decay = self.param("decay", lambda key: self.eigenvalues)
        return linen.Embed(N, N)(tokens) * decay + self.eigenvalues


@pytest.mark.exhaustive
def test_a_linen_module_can_keep_arrays_in_its_fields():
    single = run_step_of(Built(lambda rngs: StateSpace(jnp.linalg.eigvalsh(symmetric()))))
    state = single.init()
    np.testing.assert_allclose(
        state.parameters["decay"], np.linalg.eigvalsh(symmetric()), atol=1e-4
    )
    assert single.built.outputs().shape == (2, 8, N)


def test_build_can_draw_from_streams_of_its_file():
    single = run_step_of(Built(lambda rngs: nnx.Embed(N, N, rngs=STREAMS)))
    assert single.init().parameters["embedding"].std() > 0.1


def test_a_mistake_in_build_is_named_with_its_line():
    with pytest.raises(UserError, match=r"build fails: ZeroDiv.*test_concrete_values.py:\d+"):
        fitting_loss(None, Built(lambda rngs: float(jnp.ones(())) / 0), TOKENS)


def test_a_stream_inside_a_transform_is_named_with_its_line():
    class Noisy(nnx.Module):
        def __call__(self, x, rngs):
            return jax.vmap(lambda row: row + rngs.normal(row.shape))(x)

    with pytest.raises(UserError, match=r"values.py:\d+: Noisy draws from a stream"):
        forward(Noisy(), jnp.ones((2, 3)))
