"""The sum contains exactly the values of the survivors, whoever drops out and when."""

import itertools

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from research.aggregation.secure.simulation import NEVER
from research.secure_aggregation import FixedPoint, TooFew, WrongStage, simulate
from tests.aggregation.secure.conftest import (
    SERVER,
    a_round,
    identities,
    play,
    some_values,
)

STAGES = range(NEVER)  # first stage at which a client is silent
SUPPRESSED = [HealthCheck.function_scoped_fixture, HealthCheck.too_slow]

pytestmark = pytest.mark.usefixtures("quick_signatures")


def expected(count: int, drops: dict[int, int]) -> tuple[np.ndarray, tuple[int, ...]]:
    """Returns the sum over the clients that are silent from stage 3 on or later."""
    stayed = tuple(one for one in range(count) if drops.get(one, NEVER) > 2)
    return some_values(count)[list(stayed)].sum(0, dtype=np.uint32), stayed


def check(round: object, count: int, drops: dict[int, int]) -> None:
    outcome = simulate(round, SERVER, identities(count), some_values(count), drops)
    total, survivors = expected(count, drops)
    assert outcome.survivors == survivors
    np.testing.assert_array_equal(outcome.total, total)


@pytest.mark.ci_cases("2", "3", "4", "5", "6", "7", "8", "9", "16", "17", "33")
@pytest.mark.parametrize("count", range(2, 51))
def test_a_sum_of_any_number(count: int) -> None:
    """The graph is complete for up to 16, 33 and 50 clients, else there are six neighbors.

    With 5 clients or more, one drops out after sharing its secrets.
    """
    drops = {count // 2: 2} if count >= 5 else {}
    if count <= 16 or count in (33, 50):
        check(a_round(count, count // 2 + 1), count, drops)
    if count > 8:
        check(a_round(count, 4, neighbors=6), count, drops)


@pytest.mark.exhaustive
def test_all_patterns_of_two_dropouts_among_five_clients() -> None:
    """t = 3. None, one or two clients drop out, each at any stage: 1 + 5·5 + 10·5² patterns."""
    round = a_round(5, 3)
    for gone in (*itertools.combinations(range(5), 1), *itertools.combinations(range(5), 2), ()):
        for stages in itertools.product(STAGES, repeat=len(gone)):
            check(round, 5, dict(zip(gone, stages, strict=True)))


def test_three_dropouts_among_five_clients_are_too_many() -> None:
    """There is no sum, at whatever stage they drop out."""
    round = a_round(5, 3)
    for stages in itertools.combinations_with_replacement(STAGES, 3):
        drops = dict(zip((0, 2, 3), stages, strict=True))
        with pytest.raises(TooFew):
            simulate(round, SERVER, identities(5), some_values(5), drops)


@settings(max_examples=25, suppress_health_check=SUPPRESSED)
@given(data=st.data(), count=st.integers(5, 12))
def test_dropouts_down_to_the_threshold(data: st.DataObject, count: int) -> None:
    threshold = count // 2 + 1
    pattern = data.draw(
        st.lists(st.integers(0, NEVER), min_size=count, max_size=count).map(
            lambda few: few[: count - threshold] + [NEVER] * threshold
        )
    )
    order = data.draw(st.permutations(range(count)))
    check(a_round(count, threshold), count, dict(zip(order, pattern, strict=True)))


@pytest.mark.exhaustive
@settings(max_examples=15, suppress_health_check=SUPPRESSED)
@given(data=st.data())
def test_dropouts_on_a_sparse_graph(data: st.DataObject) -> None:
    """20 clients, 8 neighbors, t = 5: any four clients can drop out."""
    gone = data.draw(st.lists(st.integers(0, 19), max_size=4, unique=True))
    drops = {one: data.draw(st.integers(0, 4)) for one in gone}
    check(a_round(20, 5, neighbors=8), 20, drops)


@pytest.mark.parametrize("stage", range(5))
def test_below_the_threshold_there_is_no_sum(stage: int) -> None:
    game = play(5, 3).until(stage)
    game.answer({0, 1, 2})
    for message in game.answers.values():
        game.tell(message)
    if stage < 4:
        with pytest.raises(TooFew, match="2 of 5 clients .* at least 3"):
            game.server.advance()
        for attempt in (game.server.advance, game.server.result):
            with pytest.raises(WrongStage):
                attempt()
    else:
        with pytest.raises(TooFew, match="2 holders sent shares of client 0, .* need 3"):
            game.server.result()
        with pytest.raises(WrongStage):
            game.server.result()


def test_a_sum_of_floats() -> None:
    """After encoding and decoding, the error is at most half a step per client."""
    codec = FixedPoint(limit=2.0, bits=24)
    floats = np.random.default_rng(0).uniform(-2, 2, (7, 40_000)).astype(np.float32)
    codec.check(7)
    integers = np.stack([codec.encode(each) for each in floats])
    outcome = simulate(a_round(7, 4, size=40_000), SERVER, identities(7), integers, {3: 2})
    kept = np.delete(floats, 3, axis=0).astype(np.float64)
    error = np.abs(codec.decode(outcome.total) - kept.sum(0))
    assert error.max() <= 6 / (2 * codec.scale)


def test_the_size_of_messages_follows_from_their_fields() -> None:
    """Every message has 33 bytes for its type and round, and ends with a signature of 64 bytes."""
    count, k, size, around = 16, 6, 1000, 33 + 64
    values = some_values(count, size)
    round = a_round(count, 4, neighbors=k, size=size)
    outcome = simulate(round, SERVER, identities(count), values)
    sealed = 4 + 4 + 4 + 66 + 16 + 2 * 32 + 64
    keys, signature = 4 + 32 + 32 + 64, 4 + 64
    assert outcome.sent[0] == [
        around + 4 + 32 + 32,
        around + 4 + 32 + 32 + 2 * 32 + 4 + k * sealed,
        around + 4 + 4 + 4 * size,
        around + 4 + 32,
        around + 4 + 4 + 4 + (k + 1) * (4 + 33),
    ]
    assert outcome.received[0] == [
        0,
        around + 4 + count * keys,
        around + 4 + 4 * count + 4 + k * sealed,
        around + 4 + 4 * count + 4,
        around + 4 + count * signature,
    ]
