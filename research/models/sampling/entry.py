"""`research.generate`: traces a user's model, and hands it to the loop over tokens."""

import math
from collections.abc import Callable, Collection, Hashable, Sequence, Set
from contextlib import nullcontext
from functools import lru_cache, partial
from typing import NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, Literal, Var, jaxpr_as_fun, jaxprs_in_params
from jax.typing import ArrayLike

from research.base import Tree
from research.errors import UserError, place_of_error
from research.models.sampling.generation import (
    Decoding,
    Generator,
    Sampling,
    keys_of_texts,
    logits_of,
    padded,
)
from research.parallel.decoding.flat_program import flat_program
from research.parallel.decoding.future import described
from research.parallel.dimensions.rules import shape
from research.parallel.jaxprs.graph import depending_on, needed_for, reached, variables
from research.parallel.jaxprs.primitives import DRAWS
from research.parallel.jaxprs.rewriting import as_function, equations_of
from research.parallel.library.losses.trees import EVERYWHERE, hide_static, restore_static
from research.parallel.steps.modules import merge_modules, split_modules

CLIP = jax.lax.GatherScatterMode.CLIP
KEPT_MODELS = 8
"""Number of models whose traces and compiled programs are kept."""


class Generation(NamedTuple):
    """The results of `generate`, with the answers to each prompt in consecutive rows."""

    tokens: np.ndarray
    """The new tokens, int32 [prompts · answers, max_new_tokens]. Zeros follow a stop token."""
    lengths: np.ndarray
    """Number of new tokens in each row, including its stop token."""
    log_probabilities: np.ndarray
    """Each token's entry of `log_softmax(logits / temperature)`, before `top_k` and `top_p`. The
    temperature 0 counts as 1 here. Zeros follow a stop token."""


def generate(
    model: Callable[..., Tree],
    prompts: Sequence[ArrayLike] | ArrayLike,
    max_new_tokens: int,
    *,
    weights: Tree = None,
    key: jax.Array | None = None,
    temperature: float = 1.0,
    top_k: int | None = None,
    top_p: float | None = None,
    stop_tokens: Collection[int] = (),
    answers: int = 1,
    context: int | None = None,
) -> Generation:
    """Continues prompts with a causal language model, which gets a KV cache from its trace.

    New values of the weights compile nothing, and sharded weights stay as they are. A model that
    the proof does not understand generates without a cache, and a warning names the line.

    Args:
        model: a module or a function that maps tokens [batch, length] to logits [batch, length,
            vocabulary]. They may come first in a tuple, or have the name `logits`.
        prompts: rows of tokens without padding, whose lengths may differ.
        max_new_tokens: largest number of tokens in an answer.
        weights: if given, the model is called as `model(weights, tokens)`.
        key: a random key, which every temperature but 0 needs.
        temperature: divides the logits. With 0, each token is the most likely one.
        top_k: number of most likely tokens to sample from (None: all).
        top_p: samples from the fewest tokens whose probabilities have this sum (None: all).
        stop_tokens: tokens that end an answer.
        answers: number of answers to each prompt, which is read only once.
        context: number of tokens that the model may read (None: as many as its trace allows).

    Returns:
        The new tokens of each answer, their number and their log probabilities.

    Raises:
        UserError: if the model looks ahead, draws random numbers, or has too short a context. Also
            if a prompt has a token outside of its vocabulary.

    Example:
        >>> import jax
        >>> import research
        >>> successor = lambda tokens: jax.nn.one_hot(tokens + 1, 10)
        >>> research.generate(successor, [[1], [3, 4]], 3, temperature=0).tokens.tolist()
        [[2, 3, 4], [5, 6, 7]]
    """
    sampling = Sampling(temperature, top_k, top_p)
    _check_settings(sampling, key, max_new_tokens=max_new_tokens, answers=answers)
    decoding = Decoding(sampling, _sorted_tokens(stop_tokens))
    rows = _rows_of(prompts)
    longest = max(map(len, rows))
    needed = longest + max_new_tokens
    if context is not None and needed > context:
        raise UserError(
            f"a prompt of {longest} tokens and max_new_tokens={max_new_tokens} exceed the context "
            f"of {context} tokens: shorten the prompt or the answer"
        )
    # The last length serves a model that reads only whole contexts.
    lengths = min(padded(needed), context or padded(needed)), needed, context or needed
    arrays, structure = jax.tree.flatten(hide_static(split_modules((model, weights)), EVERYWHERE))
    keys = keys_of_texts(jax.random.key(0) if key is None else key, len(rows) * answers)
    if keys.shape[:1] != (len(rows) * answers,):
        raise UserError(f"key must be one random key, but has the shape {keys.shape}")

    with _mesh_of(arrays):
        traced = _traced(structure, arrays, lengths, is_module=weights is None)
        _check_vocabulary(rows, traced.model.vocabulary)
        pieces = _generator(traced.model).pieces(
            state=[*arrays, *traced.constants],
            prompts=rows,
            count=max_new_tokens,
            capacity=traced.model.capacity,
            keys=keys,
            decoding=decoding,
            chunk=max_new_tokens,
        )
        tokens, scores = (np.concatenate(arrays, axis=1) for arrays in zip(*pieces, strict=True))
    is_stop = np.isin(tokens, decoding.stop_tokens)
    is_kept = np.cumsum(is_stop, axis=1) - is_stop == 0
    missing = (0, 0), (0, max_new_tokens - tokens.shape[1])
    return Generation(
        tokens=np.pad(np.where(is_kept, tokens, 0), missing),
        lengths=is_kept.sum(axis=1, dtype=np.int32),
        log_probabilities=np.pad(np.where(is_kept, scores, 0), missing),
    )


def _check_settings(sampling: Sampling, key: jax.Array | None, **counts: int) -> None:
    for name, count in {**counts, "top_k": 1 if sampling.top_k is None else sampling.top_k}.items():
        if not isinstance(count, int | np.integer) or count < 1:
            raise UserError(f"{name} must be an integer of at least 1, but is {count!r}")
    if not sampling.temperature >= 0:
        raise UserError(f"temperature must be at least 0, but is {sampling.temperature}")
    if sampling.top_p is not None and not 0 < sampling.top_p <= 1:
        raise UserError(f"top_p must be above 0 and at most 1, but is {sampling.top_p}")
    if key is None and sampling.temperature > 0:
        raise UserError(
            "sampling needs a random key: pass key=jax.random.key(0), or temperature=0 for the "
            "most likely tokens"
        )
    if isinstance(jax.numpy.zeros(()), jax.core.Tracer):
        raise UserError("`generate` compiles its own programs: call it outside of `jit`")


def _rows_of(prompts: Tree) -> list[np.ndarray]:
    rows = [*map(np.asarray, jax.device_get(prompts))]
    for number, row in enumerate(rows or [np.zeros(0)]):
        if row.ndim != 1 or not row.size or row.dtype.kind not in "iu" or row.min() < 0:
            raise UserError(
                f"prompt {number} must be a row of at least one token, without negative numbers, "
                f"but is {row.tolist()!r:.40}: pass prompts such as [[5, 8], [7]]"
            )
    return rows


def _sorted_tokens(stop_tokens: Tree) -> tuple[int, ...]:
    tokens = np.ravel([*stop_tokens] if isinstance(stop_tokens, Set) else stop_tokens)
    if tokens.size and tokens.dtype.kind not in "iu":
        raise UserError(
            f"stop_tokens must be integers, but is {stop_tokens!r:.40}: pass tokens such as "
            "[tokenizer.eos_token_id]"
        )
    return tuple(sorted(tokens.tolist()))


def _check_vocabulary(rows: list[np.ndarray], size: int) -> None:
    for number, row in enumerate(rows):
        if row.max() >= size:
            raise UserError(
                f"prompt {number} has the token {row.max()}, but the model's tokens end at "
                f"{size - 1}: encode it with the model's own tokenizer"
            )


def _mesh_of(arrays: Sequence[jax.Array]) -> Tree:
    """Returns the context of the mesh on which the weights are sharded, unless one is set."""
    shardings = (getattr(array, "sharding", None) for array in arrays)
    mesh = next((each.mesh for each in shardings if isinstance(each, jax.NamedSharding)), None)
    if isinstance(mesh, jax.sharding.Mesh) and jax.sharding.get_abstract_mesh().empty:
        return jax.set_mesh(mesh)
    return nullcontext()


# Traces -------------------------------------------------------------------------------------------


class TracedModel:
    """The program of a model without its arrays. Models with equal programs are equal."""

    def __init__(self, program: Jaxpr):
        tokens, *weights = program.invars
        self.capacity = shape(tokens)[1]
        self.vocabulary = _vocabulary_of(program)
        self._program = program.replace(constvars=[], invars=[*weights, *program.constvars, tokens])
        self._key = str(self._program), *map(id, _unprinted(self._program))

    def __call__(self, arrays: Sequence[jax.Array], tokens: jax.Array) -> jax.Array:
        return jaxpr_as_fun(self._program)(*arrays, tokens)[0]

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TracedModel) and self._key == other._key


def _vocabulary_of(program: Jaxpr) -> int:
    """Returns the number of tokens that a model can read. Its embedding may have more rows than it
    has logits, such as one for a start token."""
    sizes = [shape(program.outvars[0])[-1]]
    tokens = program.invars[:1]
    from_tokens = reached(program.eqns, tokens)
    for equation in depending_on(program.eqns, tokens):
        table = equation.invars[0]
        if equation.primitive.name == "gather" and from_tokens.isdisjoint(variables([table])):
            axes = equation.params["dimension_numbers"].start_index_map
            sizes += [shape(table)[axis] for axis in axes]
    return max(sizes)


def _unprinted(program: Jaxpr) -> list[object]:
    """Returns the objects of a program whose content its text does not show."""
    hidden: list[object] = []
    for equation in equations_of(program):
        hidden += [array for body in jaxprs_in_params(equation.params) for array in body.consts]
        hidden += [x.val for x in equation.invars if isinstance(x, Literal) and shape(x)]
        if "callback" in equation.params:
            hidden.append(equation.params["callback"])
    return hidden


@lru_cache(KEPT_MODELS)
def _generator(model: TracedModel) -> Generator:
    return Generator(lambda arrays: partial(model, arrays))


class Trace(NamedTuple):
    """A model, and the arrays that it has closed over. It takes these after its weights."""

    model: TracedModel
    constants: list[jax.Array]


_traces: dict[Hashable, Trace] = {}


def _traced(
    structure: Tree, arrays: list[jax.Array], lengths: Sequence[int], is_module: bool
) -> Trace:
    """Returns the trace of a flattened model. A model that closes over its weights is traced at
    each call, since they may have changed."""
    key = structure, (*map(jax.typeof, arrays),), (*lengths,), jax.sharding.get_abstract_mesh()
    if key in _traces:
        return _traces[key]

    def forward(tokens: jax.Array, *arrays: jax.Array) -> jax.Array:
        model, weights = merge_modules(restore_static(jax.tree.unflatten(structure, arrays)))
        return logits_of(model if weights is None else partial(model, weights), tokens)

    program = _at_first_length(forward, arrays, lengths)
    for equation in needed_for(program.eqns, program.outvars):
        if equation.primitive.name in DRAWS:
            raise UserError(
                f"the model draws random numbers in {described(equation)}, as dropout does: put it "
                "into its evaluation mode, such as with `model.eval()`"
            )
    trace = Trace(TracedModel(program), [*program.consts])
    # The NumPy arrays of a module's program are tables, but those of a function may be weights.
    may_change = any(isinstance(x, jax.Array) or not is_module for x in program.consts)
    if arrays and not may_change:
        if len(_traces) == KEPT_MODELS:
            del _traces[next(iter(_traces))]
        _traces[key] = trace
    return trace


def _at_first_length(
    forward: Callable[..., jax.Array], arrays: list[jax.Array], lengths: Sequence[int]
) -> Jaxpr:
    """Returns the program for the first of some `lengths` that the model can read."""
    for length in dict.fromkeys(lengths):
        try:
            program = flat_program(forward, length, *arrays)
            _check_positions(program, length)
        except (TypeError, ValueError, IndexError, AssertionError) as error:  # of a wrong shape
            failure = error
        else:
            return program
    place = place_of_error(failure)
    raise UserError(
        f"the model cannot read the {min(lengths)} tokens of a prompt and its answer"
        f"{f' at {place}' if place else ''}: shorten them, or pass its `context` if it reads only "
        f"that length ({failure!s:.200})"
    ) from failure


def _check_positions(program: Jaxpr, length: int) -> None:
    """Raises IndexError if a table of positions is too short. JAX would repeat its last row."""
    given = reached(program.eqns, program.invars)
    for equation in program.eqns:
        if equation.primitive.name != "gather" or equation.params["mode"] == CLIP:
            continue
        table, index = equation.invars
        axes = equation.params["dimension_numbers"].start_index_map
        if not isinstance(index, Var) or index in given or math.prod(shape(index)) != length:
            continue
        positions = as_function(program, needed_for(program.eqns, [index]), [], [index])
        size = shape(table)[axes[0]]
        if size < length and np.max(jax.jit(positions)()) >= size:
            raise IndexError(f"{described(equation)} has {size} positions")
