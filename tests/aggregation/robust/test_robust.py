"""Robust rules and attacks, compared with the equations of their papers in NumPy."""

from collections.abc import Callable
from statistics import NormalDist
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.aggregation.attacks import (
    ALIE,
    IPM,
    GaussianNoise,
    Mimic,
    Scaling,
    SignFlip,
    UpdateAttack,
)
from research.aggregation.robust import (
    ROBUST_RULES,
    Bulyan,
    CenteredClipping,
    GeometricMedian,
    Krum,
    Median,
    MultiKrum,
    NormClipping,
    PlainMean,
    RobustRule,
    TrimmedMean,
    combine_gathered,
)
from research.aggregation.robust.coordinates import COUNTED_SIZE, median
from research.aggregation.robust.rule import mix_nearest_neighbors
from research.aggregation.stages import AggregationContext, StackedUpdates
from research.communication import Replicas, StepContext
from research.errors import UserError

COUNT, BYZANTINE, RADIUS = 13, 2, 3.0
CLOSE: dict[str, float] = {"rtol": 2e-5, "atol": 2e-5}  # sums of 30 float32 of order 1
SHAPES = {"w": (4, 5), "b": (3,), "n": ()}
draw = np.random.default_rng(0)
UPDATES = {
    name: (draw.normal(size=(COUNT, *shape)) + 1).astype(np.float32)
    for name, shape in SHAPES.items()
}
ALL = np.ones(COUNT, bool)
SOME = ALL.copy()
SOME[3] = False
PREVIOUS = {name: np.full(shape, 0.5, np.float32) for name, shape in SHAPES.items()}


def flat(tree: Any) -> np.ndarray:
    """Returns arrays [n, ...] as one array [n, size]."""
    return np.concatenate(
        [np.asarray(leaf, np.float64).reshape(len(leaf), -1) for leaf in jax.tree.leaves(tree)], 1
    )


def flat_update(tree: Any) -> np.ndarray:
    """Returns the arrays of one update as a vector."""
    return flat(jax.tree.map(lambda leaf: np.asarray(leaf)[None], tree))[0]


def with_outliers(size: float = 1e6) -> dict[str, np.ndarray]:
    """Returns updates of which the first two are far away."""
    far = np.zeros(COUNT)
    far[:BYZANTINE] = size
    return {
        name: (leaf + far.reshape(-1, *(1,) * (leaf.ndim - 1))).astype(np.float32)
        for name, leaf in UPDATES.items()
    }


# Rules in NumPy, for rows x [n, size] and f -------------------------------------------------------


def distances(x: np.ndarray) -> np.ndarray:
    return ((x[:, None] - x[None]) ** 2).sum(-1)


def krum_order(x: np.ndarray, f: int) -> np.ndarray:
    others = [np.delete(row, i) for i, row in enumerate(distances(x))]
    score = [np.sort(row)[: len(x) - f - 2].sum() for row in others]
    return np.argsort(score, kind="stable")


def weiszfeld(x: np.ndarray) -> np.ndarray:
    """Returns the geometric median, from many more iterations than in the tested code."""
    v = x.mean(0)
    for _ in range(3000):
        a = 1 / np.maximum(np.linalg.norm(x - v, axis=1), 1e-12)
        v = a @ x / a.sum()
    return v


def bulyan(x: np.ndarray, f: int) -> np.ndarray:
    left, chosen = list(range(len(x))), []
    for _ in range(len(x) - 2 * f):
        best = left[krum_order(x[left], f)[0]]
        chosen.append(best)
        left.remove(best)
    s = x[chosen]
    beta = len(s) - 2 * f
    near = np.argsort(np.abs(s - np.median(s, axis=0)), axis=0)[:beta]
    return np.take_along_axis(s, near, 0).mean(0)


def clipped_mean(x: np.ndarray, v: np.ndarray) -> np.ndarray:
    length = np.linalg.norm(x - v, axis=1, keepdims=True)
    return v + ((x - v) * np.minimum(1, RADIUS / length)).mean(0)


def centered_clipping(x: np.ndarray, v: np.ndarray) -> np.ndarray:
    for _ in range(3):
        v = clipped_mean(x, v)
    return v


BY_HAND: dict[type[RobustRule], Callable[[np.ndarray, int], np.ndarray]] = {
    PlainMean: lambda x, f: x.mean(0),
    Median: lambda x, f: np.median(x, axis=0),
    TrimmedMean: lambda x, f: np.sort(x, axis=0)[f : len(x) - f].mean(0),
    GeometricMedian: lambda x, f: weiszfeld(x),
    Krum: lambda x, f: x[krum_order(x, f)[0]],
    MultiKrum: lambda x, f: x[krum_order(x, f)[: len(x) - f]].mean(0),
    Bulyan: bulyan,
    NormClipping: lambda x, f: clipped_mean(x, np.zeros(x.shape[1])),
    CenteredClipping: lambda x, f: centered_clipping(x, flat_update(PREVIOUS)),
}


def rule_of(kind: Any, byzantine: int = BYZANTINE) -> RobustRule:
    """Returns a rule of this kind, with the radius of these tests if it clips."""
    clips = kind in (NormClipping, CenteredClipping)
    return kind(byzantine=byzantine, **({"radius": RADIUS} if clips else {}))


def combined(rule: RobustRule, x: Any, alive: np.ndarray) -> Any:
    """Returns the result of the rule. Updates that are not alive are zeros."""
    zeroed = jax.tree.map(
        lambda leaf: np.where(alive.reshape(-1, *(1,) * (leaf.ndim - 1)), leaf, 0), x
    )
    previous = PREVIOUS if rule.uses_previous else ()
    return jax.jit(rule.apply)(zeroed, alive, previous)[0]


@pytest.mark.parametrize("kind", ROBUST_RULES.values())
@pytest.mark.parametrize("alive", [ALL, SOME], ids=["all", "some"])
def test_rules_follow_the_equations_of_their_papers(kind: Any, alive: np.ndarray) -> None:
    """With 13 updates, and with 12 that are alive. The geometric median is accurate to 1e-2."""
    expected = BY_HAND[kind](flat(UPDATES)[alive], BYZANTINE)
    close = {"atol": 1e-2} if kind is GeometricMedian else CLOSE
    np.testing.assert_allclose(
        flat_update(combined(rule_of(kind), UPDATES, alive)), expected, **close
    )


def test_mixed_updates_are_means_of_their_neighbors() -> None:
    x = flat(UPDATES)[SOME]
    near = np.argsort(distances(x), axis=1)[:, : len(x) - BYZANTINE]
    mixed = jax.jit(mix_nearest_neighbors, static_argnums=2)(UPDATES, SOME, BYZANTINE)
    np.testing.assert_allclose(flat(mixed)[SOME], x[near].mean(1), **CLOSE)
    result = combined(Median(BYZANTINE, mix_neighbors=True), UPDATES, SOME)
    np.testing.assert_allclose(flat_update(result), np.median(x[near].mean(1), axis=0), **CLOSE)


ROBUST = [kind for kind in ROBUST_RULES.values() if kind is not PlainMean]


@pytest.mark.exhaustive
@pytest.mark.parametrize("size", [1e3, 1e30])
@pytest.mark.parametrize("kind", ROBUST)
def test_two_outliers_change_robust_rules_little(kind: Any, size: float) -> None:
    """The plain mean follows the outliers."""
    spread = np.linalg.norm(flat(UPDATES) - flat(UPDATES).mean(0), axis=1).max()
    honest = flat(UPDATES)[BYZANTINE:].mean(0)
    result = flat_update(combined(rule_of(kind), with_outliers(size), ALL))
    assert np.linalg.norm(result - honest) < 1.5 * spread
    mean = flat_update(combined(PlainMean(), with_outliers(size), ALL))
    assert np.linalg.norm(mean - honest) > 10 * spread


def test_a_majority_of_outliers_breaks_the_median() -> None:
    far = {
        name: np.where(np.arange(COUNT).reshape(-1, *(1,) * (x.ndim - 1)) < 7, 1e6, x)
        for name, x in UPDATES.items()
    }
    assert flat_update(combined(Median(byzantine=0), far, ALL)).min() == 1e6


def test_too_few_updates_have_no_result() -> None:
    few = np.arange(COUNT) < 2 * BYZANTINE + 2
    assert not flat_update(combined(Krum(BYZANTINE), UPDATES, few)).any()
    previous = CenteredClipping(4).apply(UPDATES, few, PREVIOUS)[1]
    jax.tree.map(np.testing.assert_array_equal, previous, PREVIOUS)


@pytest.mark.parametrize(
    ("rule", "sentence"),
    [
        (
            Median(4),
            "median with byzantine=4 needs at least 9 updates, but there are 8 replicas: use byz",
        ),
        (Krum(3), "krum with byzantine=3 needs at least 9 updates"),
        (
            Bulyan(2),
            "needs at least 11 updates, but there are 8 replicas: use byzantine=1, or -n 11",
        ),
        (PlainMean(4, mix_neighbors=True), "but there are 8 replicas: use byzantine=3, or -n 9"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_too_few_senders_for_a_rule_are_rejected(rule: RobustRule, sentence: str) -> None:
    with pytest.raises(UserError) as caught:
        rule.check_count(8, "replicas", "-n")
    assert sentence in str(caught.value)
    rule.check_count(rule.min_updates, "replicas", "-n")


# Attacks ------------------------------------------------------------------------------------------

IS_ATTACKER = np.arange(COUNT) >= COUNT - BYZANTINE


def apply_attack(
    attack: UpdateAttack, x: Any = UPDATES, alive: np.ndarray = ALL, step: int = 0
) -> Any:
    return jax.jit(attack.apply)(
        x, alive, IS_ATTACKER, attack.init(PREVIOUS), jnp.int32(step), jax.random.key(0)
    )


@pytest.mark.parametrize("alive", [ALL, SOME], ids=["all", "some"])
def test_attacks_follow_the_equations_of_their_papers(alive: np.ndarray) -> None:
    x, honest = flat(UPDATES), flat(UPDATES)[alive & ~IS_ATTACKER]
    n, f = int(alive.sum()), BYZANTINE
    mu, sigma = honest.mean(0), honest.std(0)
    z = NormalDist().inv_cdf((n - f - (np.floor(n / 2 + 1) - f)) / (n - f))
    attacks = {
        SignFlip(): -x[IS_ATTACKER],
        Scaling(): n / f * x[IS_ATTACKER],
        ALIE(): np.tile(mu - z * sigma, (f, 1)),
        IPM(): np.tile(-0.1 * mu, (f, 1)),
    }
    for attack, expected in attacks.items():
        sent, is_finite, _ = apply_attack(attack, alive=alive)
        np.testing.assert_allclose(flat(sent)[IS_ATTACKER], expected, **CLOSE)
        np.testing.assert_array_equal(flat(sent)[~IS_ATTACKER], x.astype(np.float32)[~IS_ATTACKER])
        np.testing.assert_array_equal(is_finite, alive)
    sent, _, _ = apply_attack(IPM(strength=2.0), alive=alive)
    np.testing.assert_allclose(flat(sent)[IS_ATTACKER], np.tile(-2 * mu, (f, 1)), **CLOSE)


def test_each_attacker_sends_other_noise() -> None:
    noise = flat(apply_attack(GaussianNoise())[0])[IS_ATTACKER]
    assert 100 < noise.std() < 400 and not np.array_equal(noise[0], noise[1])


@pytest.mark.exhaustive
def test_mimic_copies_the_honest_update_farthest_along_the_widest_direction() -> None:
    wide = {name: leaf.copy() for name, leaf in UPDATES.items()}
    wide["w"][:, 2, 3] += 10 * np.arange(COUNT)  # the last honest one is the farthest
    wide["w"][IS_ATTACKER, 2, 3] = 1e3
    sent, _, direction = apply_attack(Mimic(), wide)
    last = flat(wide)[COUNT - BYZANTINE - 1]
    assert abs(np.asarray(direction["w"])[2, 3]) > 0.9
    sign = np.sign(np.asarray(direction["w"])[2, 3])
    expected = last if sign > 0 else flat(wide)[0]
    np.testing.assert_array_equal(flat(sent)[IS_ATTACKER], np.tile(expected, (BYZANTINE, 1)))
    assert flat(sent).shape == flat(UPDATES).shape


def test_after_its_warmup_mimic_copies_the_same_client_in_any_row() -> None:
    """Client 4 is the attacker. On a line, the farthest honest client is the first or the last."""
    stage = Mimic(warmup=1).stage(np.arange(5) == 4)
    state, apply = stage.init(np.zeros(1)), jax.jit(stage.apply)

    def copied(step: int, clients: list[int], values: list[float]) -> float:
        nonlocal state
        context = AggregationContext(jnp.int32(step), jax.random.key(0), clients=np.array(clients))
        x, state = apply(StackedUpdates(np.float32(values)[:, None], np.ones(4)), state, context)
        return float(x.updates[clients.index(4), 0])

    sign = copied(0, [0, 1, 2, 4], [-1, 0, 1, 0])
    target = 2 if sign > 0 else 0
    assert copied(1, [4, 3, target, 1], [0, -7, 0.5, 7]) == 0.5
    assert copied(2, [1, 2 - target, 3, 4], [-7, 0.5, 7, 0]) == 7 * sign  # the target is absent
    assert copied(3, [target, 1, 3, 4], [0.5, -7, 7, 0]) == 0.5


@pytest.mark.parametrize("honest", [1, 2, 6])
def test_alie_still_attacks_if_the_attackers_are_a_majority(honest: int) -> None:
    """The paper's z_max is infinite then. A sample of clients can have such a majority."""
    is_attacker, rows = np.arange(COUNT) >= honest, flat(UPDATES)[:honest]
    sent, alive, _ = jax.jit(ALIE().apply)(UPDATES, ALL, is_attacker, (), 0, jax.random.key(0))
    z = NormalDist().inv_cdf(1 - 1 / honest) if honest > 1 else 0
    assert np.all(alive)
    np.testing.assert_allclose(flat(sent)[-1], rows.mean(0) - z * rows.std(0), **CLOSE)


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")
def test_attacks_that_are_not_finite_are_removed_and_reported() -> None:
    sent, is_finite, _ = apply_attack(GaussianNoise(strength=1e39))
    assert np.isfinite(flat(sent)).all()
    np.testing.assert_array_equal(is_finite, ~IS_ATTACKER)


# Between replicas -------------------------------------------------------------------------------


@pytest.mark.parametrize("devices", [1, 2])
def test_replicas_apply_the_rule_to_the_momentum_of_all_that_are_alive(
    devices: int, run_on_replicas: Any
) -> None:
    """The reference computes worker momentum over two steps. Replica 5 fails in the second one."""
    replicas, steps, beta = Replicas(devices, 8 // devices), 2, 0.9
    exchange = combine_gathered(TrimmedMean(1), beta, SignFlip(), num_attackers=1)
    x = [{"w": draw.normal(size=(8, 4, 5)).astype(np.float32)} for _ in range(steps)]
    alive = np.ones((steps, 8), bool)
    alive[1, 5] = False

    def run(number: jax.Array, alive: jax.Array, *trees: Any) -> Any:
        state = exchange.init(jax.tree.map(jnp.zeros_like, trees[0]))
        for step, tree in enumerate(trees):
            context = StepContext(
                replicas, jnp.int32(step), number, jax.random.key(step), alive=alive[step]
            )
            result, state = exchange.apply(tree, state, context)
        return result, state.momentum

    result, momentum = run_on_replicas(run, replicas, alive.T, *x)
    m = np.zeros((8, 20))
    for step in range(steps):
        m = np.where(alive[step][:, None], beta * m + (1 - beta) * flat(x[step]), m)
    sent = np.concatenate([m[:7], -m[7:]])[alive[1]]
    expected = np.sort(sent, axis=0)[1:-1].mean(0)
    np.testing.assert_allclose(flat(result), np.tile(expected, (8, 1)), **CLOSE)
    np.testing.assert_allclose(flat(momentum), m, **CLOSE)


@pytest.mark.parametrize("count", [1, 2, 5, 6])
def test_the_median_of_large_updates_is_numpys_without_a_sort(count):
    x = np.random.default_rng(0).integers(-4, 5, (6, COUNTED_SIZE // 4)).astype(np.float32)  # ties
    x[0, ::7], alive = np.inf, np.roll(np.arange(6) < count, 2)
    assert " sort" not in str(jax.make_jaxpr(median)(x, alive))
    np.testing.assert_array_equal(jax.jit(median)(x, alive), np.median(x[alive], axis=0))
