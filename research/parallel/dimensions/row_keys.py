"""Random numbers that do not depend on how a batch is divided.

With `RowKeys`, a part of a batch draws its part of the whole batch's random numbers. JAX's
generator computes entry n of an array from the key and n alone (Salmon et al. 2011, *Parallel
random numbers: as easy as 1, 2, 3*). Such a key also holds the numbers that its rows have in the
whole batch. For an array with a dimension of examples, it computes only their entries. So noise
does not depend on how microbatches and devices divide a batch.

Other generators draw the whole array. With `rbg`, so does a `vmap` over keys, because JAX reads
only the first key.
"""

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.core import ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn
from jax.extend.random import define_prng_impl, threefry2x32_p
from jax.typing import ArrayLike

from research.base.spelling import setting
from research.hosts.group.log import inform_once
from research.parallel.dimensions.rules import shape as shape_of_atom
from research.parallel.jaxprs.primitives import BY_POSITION, RANDOM
from research.parallel.jaxprs.rewriting import equations_of

NAME = "rows"
"""Name of the generator, which the dtype of its keys shows."""
Shape = tuple[int, ...]


class Draw(NamedTuple):
    """An array of random bits or keys that a model draws."""

    is_split: bool  # whether it has keys
    shape: Shape  # for a batch of one example
    axis: int | None  # the dimension that grows with the batch, if there is one

    def shape_for(self, rows: int) -> Shape:
        return tuple(n * rows if axis == self.axis else n for axis, n in enumerate(self.shape))


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class RowKeys:
    """An entry of a batch that is divided with it, and gives each part its key."""

    words: jax.Array  # [batch, 3] uint32: the key of the whole batch, and the number of the row
    total: int = field(metadata={"static": True})  # rows of the whole batch
    draws: frozenset[Draw] | None = field(metadata={"static": True})
    """The random arrays (None: a part traces the whole batch's function, with `whole_key`)."""

    @classmethod
    def of(cls, key: jax.Array, rows: int, draws: frozenset[Draw] | None) -> "RowKeys":
        """Returns the entry for a whole batch, whose model draws from `key`."""
        words = jnp.broadcast_to(jax.random.key_data(key), (rows, 2))
        return cls(jnp.column_stack([words, jnp.arange(rows, dtype=jnp.uint32)]), rows, draws)

    @property
    def rows(self) -> jax.Array:
        """The numbers of these rows in the whole batch."""
        return self.words[:, 2].astype(jnp.int32)

    def whole_key(self) -> jax.Array:
        """Returns the key of the whole batch."""
        return jax.random.wrap_key_data(self.words[0, :2])

    def key(self) -> jax.Array:
        """Returns the key of these rows."""
        assert self.draws is not None
        data = jnp.concatenate([self.words[0, :2], self.words[:, 2]])
        generator = _generator(len(self.words), self.total, self.draws)
        return jax.random.wrap_key_data(data, impl=generator)


def ambiguous_shape(draws: frozenset[Draw], rows: int) -> Shape | None:
    """Returns a shape that two different `draws` have in a part with this number of `rows`."""
    seen: set[tuple[bool, Shape]] = set()
    for draw in sorted(draws, key=str):
        shape = draw.shape_for(rows)
        if (draw.is_split, shape) in seen:
            return shape
        seen.add((draw.is_split, shape))
    return None


@cache
def _generator(rows: int, total: int, draws: frozenset[Draw]) -> Hashable:
    """Returns a generator whose keys are [2 + rows] words: JAX's key, and the numbers of rows."""
    if (shape := ambiguous_shape(draws, rows)) is not None:
        inform_once(
            f"the model draws two kinds of random arrays {list(shape)} in a microbatch of {rows} "
            "examples, so they depend on the microbatches: use another "
            f"{setting('optimizer.microbatches')} for the numbers of one device"
        )
    # A generator sees only the shape of a draw, so that has to tell its dimension of examples.
    axes = {
        (draw.is_split, draw.shape_for(rows)): draw.axis for draw in draws if draw.axis is not None
    }

    def words(key: jax.Array, shape: Shape, axis: int | None) -> tuple[jax.Array, jax.Array]:
        """Returns two random words for each entry, from its position in the whole batch's array."""
        position = jnp.zeros(shape, jnp.uint32)
        for dimension, size in enumerate(shape):
            indexes = jnp.arange(size, dtype=jnp.uint32)
            if dimension == axis:  # the entries of an example are next to each other
                per_row = size // rows
                # After a slice, XLA would shard the key, and read its words by collective-permutes.
                row_in_batch = key[2 + indexes // per_row]
                indexes = row_in_batch * per_row + indexes % per_row
                size = total * per_row
            indexes = indexes.reshape(-1, *[1] * (len(shape) - dimension - 1))
            position = position * jnp.uint32(size) + indexes
        return _encrypted(key, position)

    def random_bits(key: jax.Array, width: int, shape: Shape) -> jax.Array:
        axis = axes.get((False, tuple(shape)))
        return _as_bits(*words(key, shape, axis), width)

    def split(key: jax.Array, shape: Shape) -> jax.Array:
        axis = axes.get((True, tuple(shape)))
        # Keys that are split by example differ already, so they need no place in the batch.
        numbers = key[2:] if axis is None else jnp.arange(rows, dtype=jnp.uint32)
        new_keys = jnp.stack(words(key, shape, axis), -1)
        return jnp.concatenate([new_keys, jnp.broadcast_to(numbers, (*shape, rows))], axis=-1)

    def fold_in(key: jax.Array, data: ArrayLike) -> jax.Array:
        new_key = jnp.stack(_encrypted(key, jnp.asarray(data, jnp.uint32)))
        return jnp.concatenate([new_key, key[2:]])

    def seed(number: jax.Array) -> jax.Array:
        new_key = jax.random.key_data(jax.random.key(number))
        return jnp.concatenate([new_key, jnp.arange(rows, dtype=jnp.uint32)])

    return define_prng_impl(
        key_shape=(2 + rows,),
        seed=seed,
        split=split,
        random_bits=random_bits,
        fold_in=fold_in,
        name=NAME,
        tag=NAME,
    )


def _encrypted(key: jax.Array, counters: jax.Array) -> tuple[jax.Array, jax.Array]:
    return threefry2x32_p.bind(key[0], key[1], jnp.zeros_like(counters), counters)


def _as_bits(first: jax.Array, second: jax.Array, width: int) -> jax.Array:
    """Returns integers of this `width` from two random words, as JAX's default generator does."""
    if width == 64:
        return first.astype(jnp.uint64) << 32 | second.astype(jnp.uint64)
    return (first ^ second).astype(f"uint{width}")


def drawn_rows(
    key: jax.Array, shape: Shape, axis: int, rows: jax.Array, width: int | None
) -> jax.Array:
    """Returns some `rows` along `axis` of the bits with this `width` that JAX's default generator
    draws for `shape`. Without a `width`, it returns those of `jax.random.split(key, shape)`. For an
    array of keys, the result has its dimensions first."""
    if key.ndim:
        return jax.vmap(lambda key: drawn_rows(key, shape, axis, rows, width))(key)
    high, low = _positions_of_rows(shape, axis, rows)
    words = jax.random.key_data(key)
    first, second = threefry2x32_p.bind(words[0], words[1], high, low)
    if width is None:
        return jax.random.wrap_key_data(jnp.stack([first, second], -1), impl="threefry2x32")
    return _as_bits(first, second, width)


def _positions_of_rows(shape: Shape, axis: int, rows: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns the upper and lower word of the flat position of each entry in these `rows`."""
    part_shape = (*shape[:axis], len(rows), *shape[axis + 1 :])
    row_size = math.prod(shape[axis + 1 :])
    # The number of each row, in the array flattened up to `axis`
    leading = jnp.arange(math.prod(shape[:axis]), dtype=jnp.uint32).reshape(*shape[:axis], 1)
    flat_rows = leading * jnp.uint32(shape[axis]) + rows.astype(jnp.uint32)
    flat_rows = jnp.expand_dims(flat_rows, range(axis + 1, len(shape)))
    within_row = jnp.zeros((), jnp.uint32)
    for dimension in range(axis + 1, len(shape)):
        indexes = jax.lax.broadcasted_iota(jnp.uint32, part_shape, dimension)
        within_row = within_row * jnp.uint32(shape[dimension]) + indexes
    low = flat_rows * jnp.uint32(row_size) + within_row
    high = jnp.zeros_like(low)
    if math.prod(shape) > 2**32:  # the masks of attention in a large batch have that many entries
        high = _high_word(flat_rows, row_size) + (low < within_row)  # with the carry of the sum
    return high, low


def _high_word(numbers: jax.Array, factor: int) -> jax.Array:
    """Returns the upper 32 bits of a product of two words, from their halves."""
    upper, lower = jnp.divmod(numbers, jnp.uint32(2**16))
    factor_upper, factor_lower = map(jnp.uint32, divmod(factor, 2**16))
    middle = upper * factor_lower + (lower * factor_lower >> 16)
    other = lower * factor_upper + (middle & 0xFFFF)
    return upper * factor_upper + (middle >> 16) + (other >> 16)


# The batch sizes of two traces. A dimension that differs between them holds the examples.
SMALL = 2
LARGE = 4


def find_draws(traced: Callable[[int], Jaxpr]) -> frozenset[Draw] | None:
    """Returns the draws from the key of `RowKeys` in the programs `traced(number of examples)`, or
    None if a part of a batch cannot compute its share of them."""
    try:
        in_small = _random_equations(traced(SMALL))
        in_large = _random_equations(traced(LARGE))
    except Exception:  # such as `jax.random.poisson`, which accepts only JAX's own keys
        return None
    if [small.primitive for small in in_small] != [large.primitive for large in in_large]:
        return None  # a Python loop over the examples
    draws = set()
    for small, large in zip(in_small, in_large, strict=True):
        if small.primitive.name in BY_POSITION:
            draw = _draw(small, large)
            if draw is None:
                return None
            draws.add(draw)
        elif _counts_examples(small, large):
            return None
    return frozenset(draws)


def _random_equations(program: Jaxpr) -> list[JaxprEqn]:
    return [equation for equation in equations_of(program) if _is_random(equation)]


def _is_random(equation: JaxprEqn) -> bool:
    """Returns whether `equation` uses a key of the rows, also within a loop."""
    if equation.primitive.name == "scan":
        return any(map(_is_random, equations_of(equation.params["jaxpr"])))
    if equation.primitive.name not in RANDOM:
        return False
    key = cast(ShapedArray, equation.invars[0].aval)
    return NAME in str(key.dtype)


def _draw(small: JaxprEqn, large: JaxprEqn) -> Draw | None:
    """Returns a draw of both traces, if at most one dimension grows, and in step with the batch."""
    small_shape = tuple(small.params["shape"])
    large_shape = tuple(large.params["shape"])
    sizes = enumerate(zip(small_shape, large_shape, strict=False))
    axis = next((dimension for dimension, (before, after) in sizes if before != after), None)
    shape_for_one = tuple(
        size // SMALL if dimension == axis else size for dimension, size in enumerate(small_shape)
    )
    draw = Draw(small.primitive.name == "random_split", shape_for_one, axis)
    if draw.shape_for(SMALL) == small_shape and draw.shape_for(LARGE) == large_shape:
        return draw
    return None


def _counts_examples(small: JaxprEqn, large: JaxprEqn) -> bool:
    """Returns whether a scan, a `fold_in` or a sampler such as `gamma` numbers the examples, which
    each part does from 0."""
    if small.primitive.name == "random_poisson":
        return True  # it accepts only JAX's own keys
    if small.primitive.name == "scan":
        return small.params["length"] != large.params["length"]
    result_grows = shape_of_atom(small.outvars[0]) != shape_of_atom(large.outvars[0])
    has_key_per_example = shape_of_atom(small.invars[0]) != shape_of_atom(large.invars[0])
    return result_grows and not has_key_per_example
