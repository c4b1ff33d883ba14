"""The loop that generates tokens with a language model, for several texts at the same time.

A model gets a KV cache from a proof of its trace (`research.parallel.decoding`). Without one, it
reads the whole text again for each token. Both give the same tokens.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import jaxpr_as_fun

from research.base import Tree
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.parallel.decoding.flat_program import flat_program
from research.parallel.decoding.kv_cache import CachedProgram, NoCache, Reading
from research.parallel.jaxprs.rewriting import equations_of, is_float, shape_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.spmd.compilation import compile_on_all_processes
from research.parallel.spmd.layout import constrain_only, rule_of

Prompts = Sequence[Sequence[int] | np.ndarray]

CHUNK = 32
"""Number of tokens that a command generates before it shows them."""
PROMPT_CHUNK = 256
"""Number of a prompt's tokens that are read at once. Their scores grow with this number."""
COMPARED_LOGITS = 32
"""Number of logits at each position by which a model without a cache shows that it is causal."""
ROUND_TOGETHER = "fft", "scatter-add", "sort"
"""Primitives in which later tokens may change the rounding of earlier ones, as with experts."""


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


class Decoding(NamedTuple):
    """The settings for which the loop over tokens is compiled."""

    sampling: Sampling = DEFAULT
    stop_tokens: tuple[int, ...] = ()
    vocabulary: int | None = None
    """Size of the vocabulary, if the model has more outputs."""


class Texts(NamedTuple):
    """The state of the loop. All arrays have one row for each text."""

    tokens: jax.Array  # [texts, capacity]
    log_probabilities: jax.Array  # [texts, capacity], of the generated tokens
    lengths: jax.Array
    has_stopped: jax.Array
    has_nan: jax.Array
    looks_ahead: dict[str, jax.Array]


class Piece(NamedTuple):
    """Some generated tokens of each text, [texts, count]."""

    tokens: np.ndarray
    log_probabilities: np.ndarray


class Generator:
    """A language model with the programs that have been compiled for it."""

    def __init__(
        self,
        model_of: Callable[[Tree], Callable[[jax.Array], Tree]],
        jit: Callable[..., Tree] = jax.jit,
    ):
        """`model_of(state)` is a function of tokens [batch, length], and `jit` can compile it."""
        self._model_of = model_of
        self._jit = jit
        self._programs: dict[object, Callable[..., Tree]] = {}
        self._obstacles: dict[int, str] = {}  # why the model has no cache of this capacity

    def pieces(
        self,
        state: Tree,
        prompts: Prompts,
        count: int,
        capacity: int,
        keys: jax.Array,
        decoding: Decoding,
        chunk: int = CHUNK,
        first: int = 0,
    ) -> Iterator[Piece]:
        """Yields the `count` tokens that follow each prompt, or fewer if all texts have stopped.

        Args:
            state: the argument of `model_of`.
            prompts: at least one token each.
            count: number of new tokens.
            capacity: the length at which the model runs. It holds a prompt with its new tokens.
            keys: a key for each text, [prompts · answers]. A text depends on no other.
            decoding: how a token is chosen.
            chunk: largest number of tokens in a piece.
            first: number of tokens that these keys have already generated.
        """
        answers = len(keys) // len(prompts)
        starts = np.repeat([len(prompt) for prompt in prompts], answers)
        obstacle = self._obstacles.get(capacity)
        try:
            memory, texts = self._begin(state, prompts, answers, capacity, obstacle is None)
        except NoCache as error:
            self._obstacles[capacity] = str(error)
            yield from self.pieces(state, prompts, count, capacity, keys, decoding, chunk, first)
            return

        # As words in NumPy, the keys are an argument on any mesh.
        words = np.asarray(jax.random.key_data(keys))
        done = 0
        while done < count:
            # One token shows whether the model is causal. The user then hears of the cost at once.
            size = 1 if obstacle is not None and not done else min(chunk, count - done)
            more = self._compiled(
                more_tokens, obstacle is None, decoding, jax.random.key_impl(keys)
            )
            memory, texts = more(state, memory, texts, words, np.int32([first + done, size]))
            seen = jax.device_get(texts)
            failed = [place for place, flags in seen.looks_ahead.items() if flags.any()]
            if failed and obstacle is not None:
                raise UserError(
                    "the model is not causal: its logits change with later tokens, which it first "
                    f"may read in {obstacle}. Hide them from each token, as a causal mask does"
                )
            if failed:  # a mask has not hidden a later token, so this piece is generated again
                obstacle = failed[0]
                so_far = [row[: n + done] for row, n in zip(seen.tokens, starts, strict=True)]
                memory, texts = self._begin(state, so_far, 1, capacity, has_cache=False)
                continue
            if obstacle is not None:
                warn_of_cost(
                    "the model generates without a KV cache, so each token costs a pass over "
                    f"{capacity} tokens: no proof shows how it treats its tokens in {obstacle}"
                )
            if seen.has_nan.any():
                raise UserError(
                    "the model's logits are NaN: check its weights, and that the prompts fit its "
                    "context"
                )
            places = starts[:, None] + done + np.arange(size)
            arrays = seen.tokens, seen.log_probabilities
            yield Piece(*(np.take_along_axis(array, places, axis=1) for array in arrays))
            done += size
            if seen.has_stopped.all():
                return

    def sliding_pieces(
        self,
        state: Tree,
        prompts: Prompts,
        count: int,
        limits: tuple[int, int],
        keys: jax.Array,
        decoding: Decoding,
    ) -> Iterator[np.ndarray]:
        """Yields `count` tokens like `pieces`, for a model with these `context_limits`. A text that
        has reached the context keeps its second half, which the model reads again."""
        shortest, context = limits
        longest = max(map(len, prompts))
        if longest > context:
            raise UserError(
                f"a prompt has {longest} tokens, but the model reads at most {context}: shorten it"
            )
        # Every token reads the whole cache, so it is no longer than these texts can become.
        capacity = min(context, max(shortest, padded(longest + count)))
        texts = [[*prompt] for prompt in prompts]
        done = 0
        while done < count:
            texts = [text if len(text) < context else text[-(context // 2) :] for text in texts]
            free = min(count - done, context - max(map(len, texts)))
            pieces = self.pieces(state, texts, free, capacity, keys, decoding, first=done)
            texts = [[*text] for text in texts for _ in range(len(keys) // len(texts))]
            for piece in pieces:
                yield piece.tokens
                texts = [text + new for text, new in zip(texts, piece.tokens.tolist(), strict=True)]
            done += free

    def _begin(
        self,
        state: Tree,
        prompts: Prompts,
        answers: int,
        capacity: int,
        has_cache: bool,
    ) -> tuple[Tree, Texts]:
        lengths = np.array([len(prompt) for prompt in prompts], np.int32)
        tokens = np.zeros((len(prompts), capacity), np.int32)
        for row, prompt in zip(tokens, prompts, strict=True):
            row[: len(prompt)] = prompt
        chunk = min(padded(int(lengths.max()) - 1), PROMPT_CHUNK, capacity)
        return self._compiled(read_prompts, has_cache, answers, chunk)(state, tokens, lengths)

    def _compiled(self, function: Callable[..., Tree], *settings: object) -> Callable[..., Tree]:
        if (function, settings) not in self._programs:

            def program(state: Tree, *arguments: Tree) -> Tree:
                return function(self._model_of(state), *settings, *arguments)

            donated = (1,) if function is more_tokens else ()
            compiled = on_all_processes(self._jit(program, donate_argnums=donated))
            self._programs[function, settings] = compiled
        return self._programs[function, settings]


def padded(length: int) -> int:
    """Returns the next power of 2, at least 16, so that few programs are compiled."""
    return max(16, 1 << (length - 1).bit_length())


def keys_of_texts(key: jax.Array, count: int) -> jax.Array:
    """Returns `count` keys, unless `key` already has one for each text."""
    if jax.random.key_data(key).ndim > 1:
        return key
    return jax.vmap(partial(jax.random.fold_in, key))(jnp.arange(count))


def logits_of(model: Callable[[jax.Array], Tree], tokens: jax.Array) -> jax.Array:
    """Returns the logits among the results of a `model`. Raises UserError if it has none."""
    result = model(tokens)
    if isinstance(result, Mapping):
        result = result.get("logits")
    elif isinstance(result, tuple | list) and not hasattr(result, "logits"):
        result = result[0]
    logits: Tree = getattr(result, "logits", result)
    if getattr(logits, "shape", ())[:-1] != tokens.shape:
        raise UserError(
            "generation needs a model that maps tokens [batch, length] to logits [batch, length, "
            "vocabulary], alone, first in a tuple or named `logits`: pass `research.generate` a "
            "function that does"
        )
    return logits


# The compiled programs ----------------------------------------------------------------------------


class WholeText:
    """Any model, which reads the whole text again for each token.

    It remembers some logits of each position. If other padding or a new token changes them, the
    model looks ahead.
    """

    def __init__(self, forward: Callable[[jax.Array], jax.Array], capacity: int):
        self._program = make_jaxpr(forward)(jnp.zeros((1, capacity), jnp.int32))
        equations = [*equations_of(self._program)]
        dtypes = {shape_of(x).dtype for each in equations for x in each.outvars if is_float(x)}
        has_16_bits = any(dtype.itemsize <= 2 for dtype in dtypes)
        rounds_together = any(each.primitive.name in ROUND_TOGETHER for each in equations)
        self._tolerance = 1e-5  # a softmax may subtract the maximum of later scores too
        if rounds_together:
            self._tolerance = 0.05 if has_16_bits else 1e-4

    @staticmethod
    def empty(capacity: int) -> list[jax.Array]:
        """Returns the compared logits, and the number of positions for which they are known."""
        return [jnp.zeros((capacity, COMPARED_LOGITS), jnp.float32), jnp.zeros((), jnp.int32)]

    def read(self, memory: list[jax.Array], text: jax.Array, end: jax.Array) -> Reading:
        """Returns the logits of the last token before `end`."""
        positions = jnp.arange(len(text))

        def read_with(padding: jax.Array, earlier: Reading) -> Reading:
            [logits] = jaxpr_as_fun(self._program)(jnp.where(positions < end, text, padding)[None])
            if any(jax.typeof(logits).sharding.spec):  # explicit axes allow no lookup
                logits = jax.sharding.reshard(logits, jax.P())
            before, known = earlier.caches
            entries = np.linspace(0, logits.shape[2] - 1, COMPARED_LOGITS).astype(int)
            now = logits[0][:, entries].astype(jnp.float32)
            counts = (positions < known)[:, None] & jnp.isfinite(now)
            scale = jnp.max(abs(now), axis=1, keepdims=True, where=counts, initial=0)
            has_changed = jnp.any(abs(now - before) > self._tolerance * scale, where=counts)
            return Reading(logits[:, end - 1], [now, end], {"logits": has_changed})

        # A new text is read with two paddings. One loop does both, so they round alike.
        like = shape_of(self._program.outvars[0])
        start = Reading(jnp.zeros((1, like.shape[2]), like.dtype), memory, {"logits": jnp.bool_(0)})
        return jax.lax.fori_loop(jnp.int32(memory[1] > 0), 2, read_with, start)


def read_prompts(
    model: Callable[[jax.Array], Tree],
    has_cache: bool,
    answers: int,
    chunk: int,
    tokens: jax.Array,
    lengths: jax.Array,
) -> tuple[Tree, Texts]:
    """Reads each prompt once, and returns the model's memory and the texts for all `answers`.

    The last token is left to `more_tokens`, so no logits are computed here.
    """
    num_prompts, capacity = tokens.shape
    is_false = jnp.zeros(num_prompts, bool)
    if has_cache:
        cached = CachedProgram(flat_program(partial(logits_of, model), capacity))

        def read_chunk(number: jax.Array, carry: Tree) -> Tree:
            first = jnp.minimum(number * chunk, capacity - chunk)
            read = partial(cached.read, count=chunk)
            reading = jax.vmap(read, (0, 0, None, 0))(carry[0], tokens, first, lengths - 1)
            return reading.caches, jax.tree.map(jnp.logical_or, carry[1], reading.looks_ahead)

        empty = _by_text(jax.vmap(cached.empty, axis_size=num_prompts)())
        start = empty, dict.fromkeys(cached.checked, is_false)
        chunks = (lengths.max() - 1 + chunk - 1) // chunk
        memory, looks_ahead = jax.lax.fori_loop(0, chunks, read_chunk, start)
    else:
        memory = jax.vmap(partial(WholeText.empty, capacity), axis_size=num_prompts)()
        looks_ahead = {"logits": is_false}
    texts = Texts(tokens, jnp.zeros(tokens.shape), lengths, is_false, is_false, looks_ahead)
    memory, texts = jax.tree.map(partial(jnp.repeat, repeats=answers, axis=0), (memory, texts))
    return _by_text(memory), _replicated(texts)


def more_tokens(
    model: Callable[[jax.Array], Tree],
    has_cache: bool,
    decoding: Decoding,
    generator: Tree,
    memory: Tree,
    texts: Texts,
    words: jax.Array,
    span: jax.Array,
) -> tuple[Tree, Texts]:
    """Appends tokens to all texts. `span` has the number of the first one, and their count."""
    forward = partial(logits_of, model)
    capacity = texts.tokens.shape[1]
    keys = jax.random.wrap_key_data(words, impl=generator)
    if has_cache:
        cached = CachedProgram(flat_program(forward, capacity))
    else:
        whole = WholeText(forward, capacity)

    def read(memory: Tree, tokens: jax.Array, lengths: jax.Array) -> Reading:
        if has_cache:
            return jax.vmap(partial(cached.read, count=1))(memory, tokens, lengths - 1, lengths)
        # One text after the other: `vmap` has no rule for some operations.
        return jax.lax.map(lambda row: whole.read(*row), (memory, tokens, lengths))

    def append(carry: tuple[jax.Array, Tree, Texts]) -> tuple[jax.Array, Tree, Texts]:
        number, memory, texts = carry
        reading = read(memory, texts.tokens, texts.lengths)
        logits = reading.logits[:, 0, : decoding.vocabulary].astype(jnp.float32)
        keys_of_token = jax.vmap(jax.random.fold_in, (0, None))(keys, number)
        token = jax.vmap(decoding.sampling.choose)(logits, keys_of_token)
        scores = jax.nn.log_softmax(logits / (decoding.sampling.temperature or 1))
        score = jnp.take_along_axis(scores, token[:, None], axis=1)
        is_new = jnp.arange(capacity) == texts.lengths[:, None]
        texts = Texts(
            tokens=jnp.where(is_new, token[:, None], texts.tokens),
            log_probabilities=jnp.where(is_new, score, texts.log_probabilities),
            lengths=texts.lengths + 1,
            has_stopped=texts.has_stopped | jnp.isin(token, np.int32(decoding.stop_tokens)),
            has_nan=texts.has_nan | (jnp.isnan(logits).any(axis=1) & ~texts.has_stopped),
            looks_ahead=jax.tree.map(jnp.logical_or, texts.looks_ahead, reading.looks_ahead),
        )
        return number + 1, reading.caches, texts

    def goes_on(carry: tuple[jax.Array, Tree, Texts]) -> jax.Array:
        number, _, texts = carry
        has_failed = jnp.any(jnp.array([texts.has_nan, *texts.looks_ahead.values()]))
        return (number < span.sum()) & ~texts.has_stopped.all() & ~has_failed

    _, memory, texts = jax.lax.while_loop(goes_on, append, (span[0], memory, texts))
    return _by_text(memory), _replicated(texts)


def _by_text(memory: Tree) -> Tree:
    """Shards the texts like a batch, if the mesh has our axes. XLA chooses for the other axes."""
    if not {*rule_of("batch").mesh_axes} <= {*jax.sharding.get_abstract_mesh().auto_axes}:
        return memory
    return jax.tree.map(lambda array: constrain_only(array, {0: "batch"}), memory)


def _replicated(texts: Texts) -> Texts:
    """Returns the `texts` on all devices, so that every process can read them."""
    if not jax.sharding.get_abstract_mesh().auto_axes:
        return texts
    return jax.lax.with_sharding_constraint(texts, jax.P())


def on_all_processes(function: Tree) -> Callable[..., Tree]:
    """Returns a jitted `function` with one compiled program for each kind of its arguments."""
    programs: dict[object, Callable[..., Tree]] = {}

    def call(*arguments: Tree) -> Tree:
        leaves = jax.tree.leaves(arguments)
        kind = tuple((np.shape(leaf), getattr(leaf, "sharding", None)) for leaf in leaves)
        if kind not in programs:
            programs[kind] = compile_on_all_processes(function.lower(*arguments))
        return programs[kind](*arguments)

    return call
