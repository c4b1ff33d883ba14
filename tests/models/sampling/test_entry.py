"""`research.generate` gives the tokens of a plain loop for any causal model, or refuses it."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx

import research
from research.errors import UserError
from research.hosts.group.log import forget_printed
from research.models.sampling import generation
from research.parallel.decoding.flat_program import flat_program
from research.parallel.decoding.kv_cache import CachedProgram
from research.parallel.dimensions.work import work_of
from tests.models.sampling.causal_models import CONTEXT, VOCABULARY, WIDTH, CausalModel, plain_loop

PROMPTS = [[3, 1, 4], [5], [9, 2, 6, 5, 3, 5, 8]]
AUTO = jax.sharding.AxisType.Auto
MODEL = CausalModel()
WEIGHTS = MODEL.weights()
greedy = partial(research.generate, temperature=0)


@pytest.fixture
def lacks_cache(capsys):
    """Returns a function that says whether the user was told of a missing cache."""
    forget_printed()
    return lambda: "without a KV cache" in capsys.readouterr().err


@contextmanager
def no_compilation() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(generation, "compile_on_all_processes", lambda _: pytest.fail("it compiles"))
        yield


def assert_plain(result: research.Generation, forward, prompts=PROMPTS, length=CONTEXT) -> None:
    tokens, log_probabilities = plain_loop(forward, prompts, result.tokens.shape[1], length)
    np.testing.assert_array_equal(result.tokens, tokens)
    # The sums of float32 have another order with a cache.
    np.testing.assert_allclose(result.log_probabilities, log_probabilities, atol=2e-5)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("seed", range(40))
def test_a_random_model_gives_the_tokens_of_a_plain_loop(seed, lacks_cache):
    model = CausalModel.random(seed)
    weights = model.weights(seed)
    result = greedy(model, PROMPTS, 8, weights=weights)
    assert len(np.unique(result.tokens)) > 3, "the model repeats itself, so this compares little"
    assert_plain(result, partial(jax.jit(model), weights))
    assert lacks_cache() == model.has_state


@pytest.mark.exhaustive
def test_long_prompts_are_read_in_chunks_up_to_the_context(monkeypatch):
    monkeypatch.setattr(generation, "PROMPT_CHUNK", 8)  # the last chunk overlaps
    prompts = [np.arange(1, CONTEXT - 1), np.arange(2, 11)]
    assert_plain(greedy(MODEL, prompts, 2, weights=WEIGHTS), partial(MODEL, WEIGHTS), prompts)


def test_a_token_costs_more_at_a_greater_length_only_in_attention():
    model = CausalModel(positions="rotary")

    def multiplications(length: int) -> int:
        cached = CachedProgram(flat_program(partial(model, WEIGHTS), length))
        read = partial(cached.read, count=1)
        program = jax.make_jaxpr(read)(cached.empty(), jnp.zeros(length, int), 3, 4)
        return sum(map(work_of, program.eqns))

    # Two layers, each with the scores and the sum of the values.
    assert multiplications(128) - multiplications(64) == 2 * 2 * 64 * WIDTH


def test_answers_are_those_of_repeated_prompts_and_end_at_a_stop_token():
    sample = partial(research.generate, MODEL, weights=WEIGHTS, key=jax.random.key(1), top_k=9)
    whole = sample(np.repeat([[3, 1], [4, 2]], 3, axis=0), 10, temperature=2.0)
    assert len(np.unique(whole.tokens, axis=0)) == 6
    stops = whole.tokens[:, 4].tolist()
    stopped = sample([[3, 1], [4, 2]], 10, temperature=2.0, answers=3, stop_tokens={*stops})
    for row, tokens in enumerate(whole.tokens):
        length = 1 + next(place for place, token in enumerate(tokens) if token in stops)
        assert stopped.lengths[row] == length
        assert stopped.tokens[row].tolist() == [*tokens[:length], *[0] * (10 - length)]
        assert not stopped.log_probabilities[row, length:].any()
    logits = MODEL(WEIGHTS, np.array([[3, 1, *whole.tokens[0]]]))[0, 1:-1]
    expected = jax.nn.log_softmax(logits / 2)[np.arange(10), whole.tokens[0]]
    np.testing.assert_allclose(whole.log_probabilities[0], expected, atol=2e-5)


# Libraries, and weights that change ---------------------------------------------------------------


class InNNX(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.embed = nnx.Embed(VOCABULARY, 8, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, 8, decode=False, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.head = nnx.Linear(8, VOCABULARY, rngs=rngs)

    def __call__(self, tokens):
        x = self.embed(tokens)
        return self.head(x + self.dropout(self.attention(x, mask=nnx.make_causal_mask(tokens))))


class InLinen(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCABULARY, 8)(tokens)
        x += linen.MultiHeadAttention(2)(x, mask=linen.make_causal_mask(tokens))
        return {"logits": linen.Dense(VOCABULARY)(x)}


class InEquinox(eqx.Module):
    embed: eqx.nn.Embedding
    attention: eqx.nn.MultiheadAttention
    head: eqx.nn.MLP

    def __init__(self, key):
        self.embed = eqx.nn.Embedding(VOCABULARY, 8, key=key)
        self.attention = eqx.nn.MultiheadAttention(2, 8, key=key)
        self.head = eqx.nn.MLP(8, VOCABULARY, 8, 1, key=key)

    def __call__(self, tokens):
        def of_text(text):
            x = jax.vmap(self.embed)(text)
            return jax.vmap(self.head)(x + self.attention(x, x, x, jnp.tri(len(x), dtype=bool)))

        return jax.vmap(of_text)(tokens), "further result"


@pytest.mark.slow_cases("method", "module")
@pytest.mark.parametrize("form", ["module", "closure", "method"])
def test_new_weights_of_a_module_count_and_compile_nothing(form, lacks_cache):
    module = InNNX(nnx.Rngs(0))
    module.eval()
    model = {"module": module, "closure": lambda x: module(x), "method": module.__call__}[form]
    before = greedy(model, PROMPTS, 6)
    module.head.kernel[...] *= -1
    with no_compilation():
        after = greedy(model, PROMPTS, 6)
    assert (before.tokens != after.tokens).any()
    assert_plain(after, jax.jit(lambda tokens: module(tokens)))
    assert not lacks_cache()


def test_jitted_functions_with_other_weights_are_not_confused():
    for seed in (0, 1):
        forward = jax.jit(
            partial(jnp.take, MODEL.weights(seed)["head"].T @ WEIGHTS["head"], axis=0)
        )
        assert_plain(greedy(forward, PROMPTS, 2), forward)


@pytest.mark.exhaustive
def test_models_of_linen_and_equinox_get_a_cache(lacks_cache):
    apply = InLinen().apply
    variables = jax.jit(InLinen().init)(jax.random.key(0), jnp.zeros((1, 4), int))
    forward = jax.jit(lambda tokens: apply(variables, tokens)["logits"])
    assert_plain(greedy(apply, PROMPTS, 6, weights=variables), forward)
    module = InEquinox(jax.random.key(0))
    assert_plain(greedy(module, PROMPTS, 6), jax.jit(lambda tokens: module(tokens)[0]))
    assert not lacks_cache()


@pytest.mark.slow_cases("Explicit")
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_sharded_weights_stay_as_they_are(kind, lacks_cache):
    mesh = jax.make_mesh((2,), ("model",), (jax.sharding.AxisType[kind],))
    by_columns = jax.NamedSharding(mesh, jax.P(None, "model"))
    weights = WEIGHTS | {"head": jax.device_put(WEIGHTS["head"][:, :28], by_columns)}
    if kind == "Auto":
        by_heads = jax.NamedSharding(mesh, jax.P(None, None, "model"))
        heads = {name: jax.device_put(WEIGHTS["layers"][name], by_heads) for name in "qkv"}
        weights["layers"] = WEIGHTS["layers"] | heads
    result = greedy(MODEL, PROMPTS, 6, weights=weights)
    assert weights["head"].sharding == by_columns
    assert_plain(result, partial(jax.jit(MODEL), jax.device_get(weights)))
    assert lacks_cache() == (kind == "Explicit")


@pytest.mark.exhaustive
def test_sharded_experts_give_the_tokens_of_one_device():
    model = CausalModel(mixer="experts")
    by_expert = jax.NamedSharding(jax.make_mesh((3,), ("e",), (AUTO,)), jax.P(None, "e"))
    experts = jax.device_put(WEIGHTS["layers"]["experts"], by_expert)
    weights = WEIGHTS | {"layers": WEIGHTS["layers"] | {"experts": experts}}
    assert_plain(greedy(model, PROMPTS, 6, weights=weights), partial(jax.jit(model), WEIGHTS))


# Models that look ahead, or seem to ---------------------------------------------------------------


LOOK_AHEAD = {
    "no mask": lambda x: jax.nn.softmax(x @ x.mT / 4) @ x,
    "one token": lambda x: jax.nn.softmax(x @ x.mT / 4, where=jnp.tri(16, k=1, dtype=bool)) @ x,
    "transposed": lambda x: jax.nn.softmax(x @ x.mT / 4, where=jnp.tri(16, dtype=bool).T) @ x,
    "linear": lambda x: jax.nn.relu(x @ x.mT) @ x,
    "mask after softmax": lambda x: (jax.nn.softmax(x @ x.mT / 4) * jnp.tri(16)) @ x,
    "softmax of queries": lambda x: jax.nn.softmax(jnp.tril(x @ x.mT / 4), axis=1) @ x,
    "mixer": lambda x: jnp.ones((16, 16)) @ x,
    "mean": lambda x: x - x.mean(axis=1, keepdims=True),
    "reversed sum": lambda x: jax.lax.cumsum(x, axis=1, reverse=True),
    "far shift": lambda x: jnp.roll(x, -12, axis=1),
    "bfloat16": lambda x: x + (x.astype(jnp.bfloat16).mean(axis=1, keepdims=True) / 10),
}


def with_layer(layer, tokens):
    x = WEIGHTS["table"][tokens]
    return (x + layer(x)) @ WEIGHTS["head"]


@pytest.mark.ci_cases("mean", "far shift")
@pytest.mark.parametrize("name", LOOK_AHEAD)
def test_a_model_that_looks_ahead_is_refused_with_its_line(name, lacks_cache):
    line = LOOK_AHEAD[name].__code__.co_firstlineno
    with pytest.raises(UserError, match=rf"not causal.*test_entry.py:{line}\b"):
        greedy(partial(with_layer, LOOK_AHEAD[name]), [[3]], 1)
    assert not lacks_cache()


def test_a_buffer_that_stops_to_mask_is_noticed():
    model = CausalModel(mask="buffer")
    greedy(model, PROMPTS, 2, weights=WEIGHTS)
    weights = WEIGHTS | {"buffer": WEIGHTS["buffer"].at[2, 3].set(1)}
    with pytest.raises(UserError, match="not causal"):
        greedy(model, PROMPTS, 2, weights=weights)


def test_a_mask_that_fails_its_check_late_costs_only_the_cache(lacks_cache):
    def layer(x):
        fill = jnp.where(jnp.arange(x.shape[1]) < 8, -1e30, -1e4)[:, None]
        return jax.nn.softmax(x @ x.mT / 4 + fill * (1 - jnp.tri(x.shape[1]))) @ x

    model = partial(with_layer, layer)
    assert_plain(greedy(model, PROMPTS, 8), jax.jit(model))
    assert lacks_cache()


# Bad input ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("positions", "context"), [("learned", None), ("lookup", None), ("rotary", CONTEXT)]
)
def test_a_prompt_past_the_context_is_refused_at_once(positions, context):
    model = CausalModel(positions=positions)
    with no_compilation(), pytest.raises(UserError, match=r"(19|21) tokens.*shorten"):
        greedy(model, [[1] * (CONTEXT - 1)], 2, weights=WEIGHTS, context=context)


def test_a_model_may_read_only_whole_contexts():
    def model(tokens):
        return (WEIGHTS["table"][tokens] + WEIGHTS["positions"]) @ WEIGHTS["head"]

    assert_plain(greedy(model, PROMPTS, 3, context=CONTEXT), model)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"prompts": [[1], []]}, "prompt 1 must be a row"),
        ({"prompts": [1, 2]}, "prompt 0 must be a row"),
        ({"prompts": ["text"]}, "prompt 0 must be a row"),
        ({"prompts": [[-100]]}, "negative"),
        ({"max_new_tokens": 0}, "max_new_tokens must be"),
        ({"top_k": 0}, "top_k must be"),
        ({"top_p": 0.0}, "top_p must be"),
        ({"temperature": -1}, "temperature must be"),
        ({"temperature": 1}, "needs a random key"),
        ({"model": lambda tokens: tokens}, "maps tokens"),
        ({"model": lambda tokens: jnp.log(-jnp.eye(3)[tokens])}, "logits are NaN"),
        ({"model": lambda tokens: jnp.eye(2)[tokens]}, "prompt 0 has the token 2, .* end at 1"),
        ({"stop_tokens": ["."]}, "stop_tokens must be integers"),
    ],
)
def test_a_mistake_gets_one_sentence(change, message):
    arguments = {"model": partial(MODEL, WEIGHTS), "prompts": [[2]], "max_new_tokens": 2}
    with pytest.raises(UserError, match=message):
        greedy(**arguments | change)


def test_a_prompt_may_have_a_start_token_without_a_logit():
    successors = jnp.eye(2)[np.array([1, 0, 1])]  # token 2 only begins a text
    assert greedy(lambda tokens: successors[tokens], [[2]], 2).tokens.tolist() == [[1, 0]]


def test_dropout_and_a_surrounding_jit_are_refused():
    with pytest.raises(UserError, match=r"random numbers.*model.eval\(\)"):
        greedy(InNNX(nnx.Rngs(0)), PROMPTS, 2)
    with pytest.raises(UserError, match="outside of `jit`"):
        jax.jit(lambda weights: greedy(MODEL, PROMPTS, 2, weights=weights))(WEIGHTS)


def test_a_function_reads_the_present_numpy_arrays_of_its_closure():
    base = {}

    def apply(adapter, tokens):
        return (base["table"] + adapter)[tokens]

    for shift in (1, 2):
        base["table"] = np.roll(np.eye(8, dtype="f4"), shift, axis=1)
        result = research.generate(apply, [[0]], 2, weights=jnp.zeros((8, 8)), temperature=0)
        assert result.tokens.tolist() == [[shift, 2 * shift]]
