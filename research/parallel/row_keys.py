"""Random numbers that do not depend on how a batch is divided.

With `RowKeys`, a part of a batch draws its part of the whole batch's random numbers. JAX's
generator computes entry n of an array from the key and n alone (Salmon et al. 2011, *Parallel
random numbers: as easy as 1, 2, 3*). Such a key also holds the numbers that its rows have in the
whole batch. For an array with a dimension of examples, it computes only their entries. So noise
does not depend on how microbatches and devices divide a batch.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.random import define_prng_impl, threefry2x32_p

from research.base.spelling import setting
from research.hosts.group.log import warn_once
from research.parallel.rewriting import equations_of

NAME = "rows"
BY_POSITION = "random_bits", "random_split"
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
        if (form := (draw.is_split, draw.shape_for(rows))) in seen:
            return form[1]
        seen.add(form)
    return None


@cache
def _generator(rows: int, total: int, draws: frozenset[Draw]) -> Any:
    """Returns a generator whose keys are [2 + rows] words: JAX's key, and the numbers of rows."""
    if (shape := ambiguous_shape(draws, rows)) is not None:
        warn_once(
            f"the model draws two kinds of random arrays {list(shape)} in a microbatch of {rows} "
            "examples, so they depend on the microbatches: use another "
            f"{setting('optimizer.microbatches')} for the numbers of one device"
        )
    axes = {(d.is_split, d.shape_for(rows)): d.axis for d in draws if d.axis is not None}

    def words(key: jax.Array, shape: Shape, axis: int | None) -> tuple[jax.Array, jax.Array]:
        """Returns two random words for each entry, from its position in the whole batch's array."""
        position = jnp.zeros(shape, jnp.uint32)
        for dimension, size in enumerate(shape):
            indexes = jnp.arange(size, dtype=jnp.uint32)
            if dimension == axis:  # the entries of an example are next to each other
                each = size // rows
                # After a slice, XLA would shard the key, and read its words by collective-permutes.
                indexes, size = key[2 + indexes // each] * each + indexes % each, total * each
            indexes = indexes.reshape(-1, *[1] * (len(shape) - dimension - 1))
            position = position * jnp.uint32(size) + indexes
        return _encrypted(key, position)

    def random_bits(key: jax.Array, width: int, shape: Shape) -> jax.Array:
        high, low = words(key, shape, axes.get((False, tuple(shape))))
        if width == 64:
            return high.astype(jnp.uint64) << 32 | low.astype(jnp.uint64)
        return (high ^ low).astype(f"uint{width}")

    def split(key: jax.Array, shape: Shape) -> jax.Array:
        axis = axes.get((True, tuple(shape)))
        numbers = key[2:] if axis is None else jnp.arange(rows, dtype=jnp.uint32)
        parts = jnp.stack(words(key, shape, axis), -1), jnp.broadcast_to(numbers, (*shape, rows))
        return jnp.concatenate(parts, axis=-1)

    def fold_in(key: jax.Array, data: Any) -> jax.Array:
        return jnp.concatenate([jnp.stack(_encrypted(key, jnp.asarray(data, jnp.uint32))), key[2:]])

    def seed(number: jax.Array) -> jax.Array:
        own = jax.random.key_data(jax.random.key(number))
        return jnp.concatenate([own, jnp.arange(rows, dtype=jnp.uint32)])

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


def drawn_rows(
    key: jax.Array, shape: Shape, axis: int, rows: jax.Array, width: int | None
) -> jax.Array:
    """Returns some `rows` along `axis` of the bits with this `width` that JAX's default generator
    draws for `shape`. Without a `width`, it returns those of `jax.random.split(key, shape)`. For an
    array of keys, the result has its dimensions first."""
    if key.ndim:
        return jax.vmap(lambda key: drawn_rows(key, shape, axis, rows, width))(key)
    own = (*shape[:axis], len(rows), *shape[axis + 1 :])
    before = math.prod(shape[:axis])
    after = math.prod(shape[axis + 1 :])
    majors = jnp.arange(before, dtype=jnp.uint32).reshape(*shape[:axis], 1)
    numbers = majors * jnp.uint32(shape[axis]) + rows.astype(jnp.uint32)
    numbers = jnp.expand_dims(numbers, range(axis + 1, len(shape)))
    minors = jnp.zeros((), jnp.uint32)
    for dimension in range(axis + 1, len(shape)):
        indexes = jax.lax.broadcasted_iota(jnp.uint32, own, dimension)
        minors = minors * jnp.uint32(shape[dimension]) + indexes
    low = numbers * jnp.uint32(after) + minors
    high = jnp.zeros_like(low)
    if math.prod(shape) > 2**32:  # the masks of attention in a large batch have that many entries
        high = _high_word(numbers, after) + (low < minors)
    words = jax.random.key_data(key)
    first, second = threefry2x32_p.bind(words[0], words[1], high, low)
    if width is None:
        return jax.random.wrap_key_data(jnp.stack([first, second], -1), impl="threefry2x32")
    if width == 64:
        return first.astype(jnp.uint64) << 32 | second.astype(jnp.uint64)
    return (first ^ second).astype(f"uint{width}")


def _high_word(numbers: jax.Array, factor: int) -> jax.Array:
    """Returns the upper 32 bits of a product of two words, from their halves."""
    upper, lower = jnp.divmod(numbers, jnp.uint32(2**16))
    factor_upper, factor_lower = map(jnp.uint32, divmod(factor, 2**16))
    middle = upper * factor_lower + (lower * factor_lower >> 16)
    other = lower * factor_upper + (middle & 0xFFFF)
    return upper * factor_upper + (middle >> 16) + (other >> 16)


SMALL, LARGE = 2, 4


def find_draws(traced: Callable[[int], Any]) -> frozenset[Draw] | None:
    """Returns the draws from the key of `RowKeys` in the programs `traced(number of examples)`, or
    None if a part of a batch cannot compute its share of them."""
    try:
        small, large = (list(filter(_is_random, equations_of(traced(n)))) for n in (SMALL, LARGE))
    except Exception:  # such as `jax.random.poisson`, which accepts only JAX's own keys
        return None
    if [each.primitive for each in small] != [each.primitive for each in large]:
        return None  # a Python loop over the examples
    draws = set()
    for first, second in zip(small, large, strict=True):
        name = first.primitive.name
        if name in ("random_bits", "random_split"):
            if (draw := _draw(name == "random_split", first, second)) is None:
                return None
            draws.add(draw)
        elif _counts_examples(first, second):
            return None
    return frozenset(draws)


def _is_random(equation: Any) -> bool:
    """Returns whether `equation` uses a key of the rows, also within a loop."""
    if equation.primitive.name == "scan":
        return any(map(_is_random, equations_of(equation.params["jaxpr"])))
    is_draw = equation.primitive.name in (
        *BY_POSITION,
        "random_fold_in",
        "random_gamma",
        "random_poisson",
    )
    return is_draw and NAME in str(equation.invars[0].aval.dtype)


def _draw(is_split: bool, first: Any, second: Any) -> Draw | None:
    small, large = (tuple(equation.params["shape"]) for equation in (first, second))
    grown = [axis for axis, (a, b) in enumerate(zip(small, large, strict=False)) if a != b]
    axis = grown[0] if grown else None
    draw = Draw(is_split, tuple(n // SMALL if a == axis else n for a, n in enumerate(small)), axis)
    return draw if (draw.shape_for(SMALL), draw.shape_for(LARGE)) == (small, large) else None


def _counts_examples(first: Any, second: Any) -> bool:
    """Returns whether a scan, a `fold_in` or a sampler such as `gamma` numbers the examples, which
    each part does from 0."""

    def grows(read: Callable[[Any], Any]) -> bool:
        return bool(read(first) != read(second))

    if first.primitive.name == "random_poisson":
        return True  # it accepts only JAX's own keys
    if first.primitive.name == "scan":
        return grows(lambda scan: scan.params["length"])
    return grows(lambda e: e.outvars[0].aval.shape) and not grows(lambda e: e.invars[0].aval.shape)
