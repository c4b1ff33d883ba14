"""Text generation with a language model, for several texts at the same time.

A transformer keeps the keys and values of earlier tokens (`cached_transformer`). Every other model
reads the whole text again for each token. Both give the same tokens.

If a text reaches the longest context of the model, only its second half is kept, and the model
reads it again.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from research.errors import UserError
from research.models.decoder.transformer import Transformer
from research.models.sampling.cached_transformer import CachedTransformer
from research.models.wrapping.any_module import Predictor
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import constrain, is_split

CHUNK = 32
"""Number of tokens that are generated before the program returns, to show them."""


@dataclass(frozen=True)
class Sampling:
    """How the next token is chosen."""

    temperature: float = 0.8
    """Divides the logits; 0 always takes the most likely token."""
    top_k: int | None = None
    """Number of most likely tokens to sample from (None: all)."""
    top_p: float | None = None
    """Samples from the fewest tokens whose probabilities have this sum (None: all). Holtzman et al.
    2020, arXiv:1904.09751."""

    def choose(self, logits: jax.Array, key: jax.Array) -> jax.Array:
        """Returns one token for `logits` [vocabulary]."""
        if self.temperature == 0:
            return jnp.argmax(logits).astype(jnp.int32)
        logits = logits / self.temperature
        if self.top_k is not None and self.top_k < logits.shape[0]:
            threshold = jax.lax.top_k(logits, self.top_k)[0][-1]
            logits = jnp.where(logits < threshold, -jnp.inf, logits)
        if self.top_p is not None and self.top_p < 1:
            ordered = jnp.sort(logits, descending=True)
            before = jnp.cumsum(jax.nn.softmax(ordered)) - jax.nn.softmax(ordered)
            threshold = jnp.min(jnp.where(before < self.top_p, ordered, jnp.inf))
            logits = jnp.where(logits < threshold, -jnp.inf, logits)
        return jax.random.categorical(key, logits).astype(jnp.int32)


DEFAULT = Sampling()


def generate(
    model_of: Callable[[Any], Any],
    state: Any,
    prompts: Sequence[np.ndarray],
    length: int,
    context: int,
    key: jax.Array,
    sampling: Sampling = DEFAULT,
    vocabulary: int | None = None,
    cached: bool = True,
    jit: Callable[..., Any] = jax.jit,
    programs: dict[str, Any] | None = None,
) -> Iterator[np.ndarray]:
    """Yields the tokens that follow `prompts`, int32 [prompts, some], `length` in total.

    A text does not depend on the others of the batch.

    Args:
        model_of: returns the model of a `state`: a function of tokens [batch, context].
        prompts: arrays with at least one token each.
        context: number of tokens that the model can read.
        key: one random key, or one for each prompt.
        vocabulary: size of the vocabulary, if the model has more outputs.
        cached: whether a transformer keeps keys and values.
        jit: compiles a function that calls the model.
        programs: keeps the compiled programs for later calls with as many other `prompts`. All
            arguments but these and `key` must be the same.
    """
    texts = [list(map(int, prompt)) for prompt in prompts]
    # Every token reads the whole cache, so it is no longer than these texts can become.
    capacity = min(context, _padded(max(map(len, texts)) + length))
    reader = _Reader(
        *(model_of, state, len(texts), context, capacity, key, sampling, vocabulary, cached, jit),
        {} if programs is None else programs.setdefault(f"cache of {capacity}", {}),
    )
    done = 0
    while done < length:
        texts = [text if len(text) < context else text[-(context // 2 or 1) :] for text in texts]
        new = reader.begin(texts, done)
        while True:
            yield new
            done += new.shape[1]
            texts = [[*text, *map(int, more)] for text, more in zip(texts, new, strict=True)]
            free = context - max(map(len, texts))
            if done == length or free <= 0:
                break
            new = reader.more(min(length - done, free, CHUNK))


def _padded(length: int) -> int:
    """Returns the next power of 2, at least 16, so that few programs are compiled."""
    return max(16, 1 << (length - 1).bit_length())


class _Reader:
    """A model that has read some texts. `more` continues them."""

    def __init__(
        self,
        model_of: Callable[[Any], Any],
        state: Any,
        batch: int,
        context: int,
        capacity: int,
        key: jax.Array,
        sampling: Sampling,
        vocabulary: int | None,
        cached: bool,
        jit: Callable[..., Any],
        programs: dict[str, Any],
    ):
        self._state, self._context = state, context
        if jax.random.key_data(key).ndim == 1:
            key = jax.vmap(partial(jax.random.fold_in, key))(jnp.arange(batch))
        # The keys are an argument of the programs, which later calls with other keys use again.
        self.keys = np.asarray(jax.random.key_data(key))  # [batch, words]
        generator = jax.random.key_impl(key)

        def model(state: Any) -> Any:
            model = model_of(state)
            module = model.module if isinstance(model, Predictor) else model
            # The cache has its own attention, and so would ignore the changes in a copy.
            if cached and isinstance(module, Transformer) and not is_split("sequence"):
                return CachedTransformer(module)
            return WholeText(model)

        def sample(logits: jax.Array, number: jax.Array, keys: jax.Array) -> jax.Array:
            keys = jax.random.wrap_key_data(keys, impl=generator)
            keys_of_token = jax.vmap(jax.random.fold_in, (0, None))(keys, number)
            return jax.vmap(sampling.choose)(logits[:, :vocabulary], keys_of_token)

        def begin(
            state: Any, tokens: jax.Array, lengths: jax.Array, number: jax.Array, keys: jax.Array
        ) -> Any:
            reader, start = model(state), jnp.zeros_like(lengths)
            memory = reader.empty(batch, context if isinstance(reader, WholeText) else capacity)
            logits, memory = reader.read(memory, tokens, start, lengths - 1)
            token = sample(logits, number, keys)
            return constrain(token, None), (memory, token, lengths, number + 1)

        def more(state: Any, texts: Any, count: jax.Array, keys: jax.Array) -> Any:
            reader = model(state)

            def step(place: jax.Array, carry: Any) -> Any:
                (memory, token, lengths, number), tokens = carry
                at = jnp.zeros_like(lengths)
                logits, memory = reader.read(memory, token[:, None], lengths, at)
                token = sample(logits, number, keys)
                tokens = tokens.at[:, place].set(token)
                return (memory, token, lengths + 1, number + 1), tokens

            tokens = jnp.zeros((batch, CHUNK), jnp.int32)
            texts, tokens = jax.lax.fori_loop(0, count, step, (texts, tokens))
            return constrain(tokens, None, None), texts  # every process can read the tokens

        if not programs:
            programs["begin"] = on_all_processes(jit(begin))
            programs["more"] = on_all_processes(jit(more, donate_argnums=1))
        self._begin, self._more = programs["begin"], programs["more"]
        self._texts: Any = None
        """Memory of the model, last token, length and number of tokens."""

    def begin(self, texts: list[list[int]], number: int) -> np.ndarray:
        """Reads `texts`, and returns the next token of each, [batch, 1].

        `number` is the number of tokens that were generated before.
        """
        longest = max(map(len, texts))
        size = min(self._context, _padded(longest))
        tokens = np.zeros((len(texts), size), np.int32)
        for row, text in zip(tokens, texts, strict=True):
            row[: len(text)] = text
        lengths = np.array([len(text) for text in texts], np.int32)
        token, self._texts = self._begin(self._state, tokens, lengths, np.int32(number), self.keys)
        return np.asarray(token)[:, None]

    def more(self, count: int) -> np.ndarray:
        """Returns the next `count` tokens of each text, [batch, count], at most `CHUNK`."""
        tokens, self._texts = self._more(self._state, self._texts, np.int32(count), self.keys)
        return np.asarray(tokens)[:, :count]


class WholeText:
    """Any model, which reads the whole text again for each token. Its memory are the tokens."""

    def __init__(self, model: Callable[[jax.Array], jax.Array]):
        self.model = model

    def empty(self, batch: int, context: int) -> jax.Array:
        """Returns the memory for `batch` texts of at most `context` tokens."""
        return jnp.zeros((batch, context), jnp.int32)

    def read(
        self, memory: jax.Array, tokens: jax.Array, first: jax.Array, at: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Reads `tokens`, as `CachedTransformer.read` does."""
        memory = jax.vmap(jax.lax.dynamic_update_slice_in_dim, (0, 0, 0, None))(
            memory, tokens, first, 0
        )
        # Wrong tokens after the last one have no effect: attention is causal.
        logits = self.model(memory)
        logits = logits[0] if isinstance(logits, tuple | list) else logits  # such as with a cache
        if getattr(logits, "shape", ())[:-1] != memory.shape:
            raise UserError(
                "sampling needs a model that maps tokens [batch, sequence] to logits [batch, "
                "sequence, vocabulary], alone or first in a tuple: call `run.module` yourself"
            )
        return jnp.take_along_axis(logits, (first + at)[:, None, None], axis=1)[:, 0], memory


def on_all_processes(function: Any) -> Callable[..., Any]:
    """Returns `function` with one compiled program for each size of its second argument."""
    programs: dict[Any, Any] = {}

    def call(*arguments: Any) -> Any:
        size = jax.tree.leaves(arguments[1])[0].shape
        if size not in programs:
            programs[size] = compile_on_all_processes(function.lower(*arguments))
        return programs[size](*arguments)

    return call
