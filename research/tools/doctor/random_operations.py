"""Draws operations that read across the positions of one axis, with random parameters.

Each one is a function of an array [4, length, 4, 2], along whose second axis it works, and of a
kernel [31, 3, 2, 2]. `partitioning.py` compares them with one device.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TypedDict

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

Operation = partial[Array]
Padding = tuple[int, int]


class _Window(TypedDict):
    window: int
    stride: int
    padding: Padding
    base_dilation: int
    dilation: int


def pool(
    x: Array,
    kernel: Array,
    *,
    kind: str,
    window: int,
    stride: int,
    padding: Padding,
    base_dilation: int = 1,
    dilation: int = 1,
    is_square: bool = False,
) -> Array:
    """Returns the maximum, the minimum or the sum of each window."""
    kinds = {"max": (-np.inf, lax.max), "min": (np.inf, lax.min), "sum": (0.0, lax.add)}
    start, combine = kinds[kind]
    return lax.reduce_window(
        x,
        np.array(start, x.dtype),
        combine,
        window_dimensions=(1, window, 2 if is_square else 1, 1),
        window_strides=(1, stride, 1, 1),
        padding=((0, 0), padding, (1, 1) if is_square else (0, 0), (0, 0)),
        base_dilation=(1, base_dilation, 1, 1),
        window_dilation=(1, dilation, 1, 1),
    )


def convolve(
    x: Array,
    kernel: Array,
    *,
    window: int,
    stride: int,
    padding: Padding,
    base_dilation: int = 1,
    dilation: int = 1,
    groups: int = 1,
) -> Array:
    """Returns a convolution whose window has 3 columns."""
    return lax.conv_general_dilated(
        x,
        kernel[:window, :, : 2 // groups],
        window_strides=(stride, 1),
        padding=(padding, (1, 1)),
        lhs_dilation=(base_dilation, 1),
        rhs_dilation=(dilation, 1),
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
        feature_group_count=groups,
    )


def _window(random: Random, may_dilate: bool, least_padding: int = -2) -> _Window:
    window = random.choice([1, 2, 2, 3, 3, 3, 4, 5, 7, 9, 31])
    dilation = random.choice([1, 1, 1, 2, 3]) if may_dilate else 1
    reach = (window - 1) * dilation
    paddings = [(0, 0), (reach // 2, reach - reach // 2), (reach // 2, reach // 2), (reach, 0)]
    paddings.append((random.randint(least_padding, reach + 1), random.randint(0, reach + 1)))
    return {
        "window": window,
        "stride": random.choice([1, 1, 2, 2, 3, 4, window]),
        "padding": random.choice(paddings),
        "base_dilation": random.choice([1, 1, 1, 2, 3]) if may_dilate else 1,
        "dilation": dilation,
    }


def _extreme(random: Random, length: int) -> Operation:
    kind = random.choice(["max", "max", "min"])
    window = _window(random, may_dilate=False, least_padding=0)  # JAX differentiates no others
    return partial(pool, kind=kind, is_square=random.random() < 0.5, **window)


def _average(random: Random, length: int) -> Operation:
    return partial(pool, kind="sum", **_window(random, may_dilate=random.random() < 0.4))


def _convolution(random: Random, length: int) -> Operation:
    return partial(convolve, groups=random.choice([1, 1, 2]), **_window(random, may_dilate=True))


def pad(x: Array, kernel: Array, *, widths: tuple[int, int, int]) -> Array:
    """Adds rows before, after and between those of `x`."""
    fill = kernel[0, 0, 0, 0]
    if x.dtype != np.float32:  # JAX gets its gradient as the difference of two long sums
        fill = lax.stop_gradient(fill)
    return lax.pad(x, fill, [(0, 0, 0), widths, (0, 0, 0), (0, 0, 0)])


def _pad(random: Random, length: int) -> Operation:
    low, high = (random.choice([0, 1, 2, 3, length, -1, -3]) for _ in range(2))
    interior = random.choice([0, 1, 2])
    if random.random() < 0.3:  # as in an upsampling
        low = random.randint(0, interior)
        high = interior - low
    elif random.random() < 0.3:  # a shift
        high = -low
        interior = 0
    return partial(pad, widths=(low, high, interior))


def cut(x: Array, kernel: Array, *, start: int, limit: int, stride: int) -> Array:
    """Returns a slice with fixed bounds."""
    return lax.slice_in_dim(x, start, limit, stride, axis=1)


def _slice(random: Random, length: int) -> Operation:
    start = random.choice([0, 1, random.randrange(length)])
    limit = random.choice([length, random.randint(start + 1, length)])
    return partial(cut, start=start, limit=limit, stride=random.choice([1, 1, 2, 3]))


def _at_run_time(number: int | np.ndarray, kernel: Array) -> Array:
    return number + (kernel[0, 0, 0, 0] > 100).astype(int)


def read(x: Array, kernel: Array, *, start: int, size: int, is_static: bool) -> Array:
    """Returns a slice whose start may be computed, and may lie too far."""
    first = start if is_static else _at_run_time(start, kernel)
    return lax.dynamic_slice_in_dim(x, first, size, axis=1)


def write(x: Array, kernel: Array, *, start: int, size: int, is_static: bool) -> Array:
    """Overwrites such a slice."""
    first = start if is_static else _at_run_time(start, kernel)
    return lax.dynamic_update_slice_in_dim(x, 2 * x[:, :size], first, axis=1)


def _dynamic(function: Callable[..., Array], random: Random, length: int) -> Operation:
    start = random.randint(0, length + 1)
    size = random.choice([1, random.randint(1, length)])
    return partial(function, start=start, size=size, is_static=random.random() < 0.5)


def rearrange(x: Array, kernel: Array, *, how: str, number: int) -> Array:
    """Moves or repeats the rows, without arithmetic."""
    length = x.shape[1]
    forms: dict[str, Callable[[], Array]] = {
        "roll": lambda: jnp.roll(x, number, axis=1),
        "flip": lambda: jnp.flip(x, axis=1),
        "join": lambda: jnp.concatenate(
            [x[:, :1] * jnp.ones((number, 1, 1), x.dtype), x, 2 * x], axis=1
        ),
        "split": lambda: jnp.split(x, [number % length], axis=1)[1],
        "tile": lambda: jnp.tile(x, (1, 2, 1, 1)),
        "repeat": lambda: jnp.repeat(x, 1 + number % 3, axis=1),
        "reflect": lambda: jnp.pad(x, ((0, 0), (number, 1), (0, 0), (0, 0)), "reflect"),
        "wrap": lambda: jnp.pad(x, ((0, 0), (number, number), (0, 0), (0, 0)), "wrap"),
        "unstack": lambda: jnp.stack(jnp.unstack(x, axis=1)[::-1][:3], axis=1),
        "merge": lambda: x.reshape(len(x), -1, 2),
        "flatten": lambda: x.reshape(1, -1, 4),
        "fold": lambda: x.reshape(len(x), -1, np.gcd(length, 2 * number), 8),
        "regroup": lambda: x.reshape(len(x), 4, length, 2),
    }
    return forms[how]()


def _rearrangement(random: Random, length: int) -> Operation:
    forms = "roll flip join split tile repeat reflect wrap unstack merge flatten fold regroup"
    return partial(rearrange, how=random.choice(forms.split()), number=random.randint(1, 6))


def mix(x: Array, kernel: Array, *, how: str, reverse: bool) -> Array:
    """Computes each result from many rows."""
    forms: dict[str, Callable[[], Array]] = {
        "cumsum": lambda: lax.cumsum(x, 1, reverse),
        "cumprod": lambda: lax.cumprod(1 + x / 9, 1, reverse),
        "cummax": lambda: lax.cummax(x, 1, reverse),
        "cumlogsumexp": lambda: lax.cumlogsumexp(x, 1, reverse),
        "sort": lambda: jnp.sort(x, axis=1, descending=reverse),
        "top_k": lambda: lax.top_k(x.swapaxes(1, 3), 2)[0],
        "argmax": lambda: x * x.argmax(1, keepdims=True),
        "prod": lambda: x * (1 + x / 9).prod(1, keepdims=True),
        "softmax": lambda: jax.nn.softmax(x, axis=1),
        "fft": lambda: jnp.fft.irfft(1j * jnp.fft.rfft(x.astype(float), axis=1), axis=1),
        "solve": lambda: jnp.linalg.solve(_dominant(x), x.astype(float).reshape(4, -1, 8)),
        "cholesky": lambda: jnp.linalg.cholesky(_dominant(x)),
        "noise": lambda: x * jax.random.uniform(jax.random.key(0), x.shape, x.dtype),
        "scan": lambda: lax.scan(lambda a, b: (a / 2 + b,) * 2, x[:, 0], x.swapaxes(0, 1))[1],
    }
    return forms[how]()


def _dominant(x: Array) -> Array:
    """Returns positive definite matrices [4, length, length] that are far from singular."""
    rows = x.astype(float).reshape(*x.shape[:2], -1)
    return rows @ rows.mT / 16 + jnp.eye(x.shape[1])


def _mixture(random: Random, length: int) -> Operation:
    forms = "cumsum cumprod cummax cumlogsumexp sort top_k argmax prod softmax fft scan"
    forms += " solve cholesky noise"
    return partial(mix, how=random.choice(forms.split()), reverse=random.random() < 0.5)


def look_up(x: Array, kernel: Array, *, how: str, mode: str, count: int) -> Array:
    """Reads or updates so many rows by their indices."""
    length = x.shape[1]
    # These places differ, because the order of several writes is open. Some lie outside.
    places = _at_run_time(np.random.default_rng(count).permutation(length + 2)[:count], kernel)
    updates = jnp.take(2 * x, places % length, axis=1)
    forms: dict[str, Callable[[], Array]] = {
        "take": lambda: x.at[:, places].get(mode=mode, fill_value=0),
        "along": lambda: jnp.take_along_axis(x, (x > 0) * (count % length), axis=1, mode=mode),
        "windows": lambda: jax.vmap(partial(lax.dynamic_slice_in_dim, x, slice_size=2, axis=1))(
            places
        ),
        "add": lambda: x.at[:, places].add(updates, mode=mode),
        # With clipped places, the gradient can be NaN on a single device too.
        "max": lambda: x.at[:, places].max(updates, mode="drop"),
        "min": lambda: x.at[:, places].min(updates, mode="drop"),
        "subtract": lambda: x.at[:, places].subtract(updates, mode=mode),
        "set": lambda: x.at[:, places].set(updates, mode="drop"),
        "range": lambda: x.at[:, count % length :].set(2 * x[:, count % length :]),
        "add_range": lambda: x.at[:, count % length :].add(2 * x[:, count % length :]),
    }
    return forms[how]()


def _lookup(random: Random, length: int) -> Operation:
    forms = "take along windows add max min subtract set range add_range"
    how = random.choice(forms.split())
    mode = random.choice(["clip", "fill"])
    return partial(look_up, how=how, mode=mode, count=random.randint(1, length))


KINDS: dict[str, Callable[[Random, int], Operation]] = {
    "extreme": _extreme,
    "average": _average,
    "convolution": _convolution,
    "pad": _pad,
    "slice": _slice,
    "read": partial(_dynamic, read),
    "write": partial(_dynamic, write),
    "rearrangement": _rearrangement,
    "mixture": _mixture,
    "lookup": _lookup,
}
