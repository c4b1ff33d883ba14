"""The codec: exact sums, equal results of NumPy and XLA, and errors at its limits."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from research.aggregation.groups import ring_sums
from research.errors import UserError
from research.secure_aggregation import FixedPoint, NotFinite, OutOfRange, RingOverflow


@given(
    bits=st.integers(2, 31),
    limit=st.floats(1e-6, 1e6),
    parts=st.lists(st.floats(-1, 1, width=32), min_size=1, max_size=40),
)
def test_sums_are_exact_with_an_error_of_half_a_step_per_value(
    bits: int, limit: float, parts: list[float]
) -> None:
    """The reference uses Python's integers, which do not wrap around."""
    codec = FixedPoint(limit, bits)
    values = (np.float32(limit) * np.float32(parts)).astype(np.float32)
    values = values[np.abs(values) <= codec.bound][: codec.max_summands()]
    by_hand = sum(round(float(x) * codec.scale) for x in values)
    total = codec.encode(values).sum(dtype=np.uint32)
    assert codec.decode(total) == by_hand / codec.scale
    exact = sum(map(float, values))
    assert abs(codec.decode(total) - exact) <= len(values) / (2 * codec.scale) + 1e-9 * limit


def test_the_scale_is_the_largest_power_of_two_that_keeps_the_bits() -> None:
    codec = FixedPoint(limit=1.0, bits=8)  # 127 steps
    assert (codec.scale, codec.max_integer) == (64, 127)
    assert FixedPoint(limit=127.0, bits=8).scale == 1
    assert FixedPoint(limit=128.0, bits=8).scale == 0.5
    np.testing.assert_array_equal(codec.encode([1, -1, 0.5 / 64, 1.5 / 64]), [64, 2**32 - 64, 0, 2])
    assert codec.decode(np.uint32(2**32 - 64)) == -1


@pytest.mark.parametrize("count, bits", [(2, 31), (1024, 22), (1000, 22), (1, 31), (16384, 18)])
def test_bits_plus_the_logarithm_of_the_count_can_be_32(count: int, bits: int) -> None:
    FixedPoint(1.0, bits).check(count)
    if bits < 31:
        with pytest.raises(RingOverflow, match=f"{count} values of {bits + 1} bits .* {bits} bits"):
            FixedPoint(1.0, bits + 1).check(count)


@given(bits=st.integers(2, 31), limit=st.floats(1e-6, 1e6))
def test_the_limit_can_be_encoded_but_not_the_next_number(bits: int, limit: float) -> None:
    codec = FixedPoint(limit, bits)
    assert 0.49 * codec.max_integer <= int(codec.encode(codec.bound)) <= codec.max_integer
    with pytest.raises(OutOfRange):
        codec.encode(np.nextafter(codec.bound, np.float32(np.inf)))


def test_noise_needs_room() -> None:
    codec = FixedPoint(1.0, 22)
    codec.check(1000, noise=1e5)
    with pytest.raises(RingOverflow, match="with noise of 1e\\+07 steps"):
        codec.check(1000, noise=1e7)
    assert codec.max_summands(noise=1e10) == 0


def test_the_largest_sum_does_not_wrap_but_a_larger_one_does() -> None:
    codec = FixedPoint(limit=127.0, bits=8)
    room = codec.max_summands()
    total = np.uint32(codec.encode(np.float32(127)) * np.uint32(room))
    assert codec.decode(total) == 127 * room
    assert codec.decode(total + codec.encode(np.float32(127))) < 0


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_values_that_are_not_finite_are_rejected(bad: float) -> None:
    with pytest.raises(NotFinite, match="1 of 3 values are not finite"):
        FixedPoint(1.0).encode([0, bad, 1])


def test_values_that_are_too_large_are_rejected_with_their_number() -> None:
    with pytest.raises(OutOfRange, match="2 of 3 values are beyond ±1, the largest 3"):
        FixedPoint(1.0).encode([0, -1.5, 3])


@pytest.mark.parametrize(
    "arguments, words",
    [
        ((1.0, 1), "must have 2 to 31 bits"),
        ((1.0, 32), "must have 2 to 31 bits"),
        ((0.0,), "finite and above 0"),
        ((np.inf,), "finite and above 0"),
        ((1e-35,), "another unit"),
    ],
)
def test_impossible_codecs_are_rejected(arguments: Any, words: str) -> None:
    with pytest.raises(UserError, match=words):
        FixedPoint(*arguments)


def test_a_compiled_sum_equals_that_of_the_protocol() -> None:
    codec = FixedPoint(3.0, 29)
    values = np.random.default_rng(0).uniform(-3, 3, (8, 1000)).astype(np.float32)
    add_up = jax.jit(lambda rows: ring_sums(rows, jnp.zeros(len(rows), int), 1, codec)[0])
    np.testing.assert_array_equal(add_up(values), codec.encode(values).sum(0, dtype=np.uint32))
    beyond = jnp.array([[0.5, 4, np.nan, -np.inf]])
    np.testing.assert_array_equal(add_up(beyond), codec.encode([0.5, 3, 0, -3]))
