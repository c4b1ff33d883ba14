"""Chains of stages: which ones are valid, and the stages that change a single update."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from research.aggregation.senders import Quantize, Sparsify, clip
from research.aggregation.stages import AggregationContext, StageFunctions, check_chain, mean
from research.errors import UserError

ROUND = AggregationContext(jnp.int32(0), jax.random.key(0))
draw = np.random.default_rng(0)
UPDATE = {
    "w": draw.normal(size=(16, 24)).astype(np.float32),
    "b": draw.normal(size=5).astype(np.float32),
}


def identity(x: Any, state: Any, context: AggregationContext) -> Any:
    return x, state


MEDIAN = StageFunctions("median", "all", "result", identity, needs_uniform_weights=True)
MIXING = StageFunctions("mixing", "all", "all", identity)
SECRET = StageFunctions("secure sum", "one", "sum", identity)
SUM = StageFunctions("a sum", "sum", "sum", identity)
NOISE = StageFunctions("noise", "sum", "sum", identity, charges=True)


@pytest.mark.parametrize(
    "stages",
    [
        [mean()],
        [clip(1.0), Quantize("int8").functions([]), mean()],
        [clip(1.0), MEDIAN],
        [MIXING, MEDIAN],
        [MIXING, mean()],
        [clip(1.0), SECRET, mean()],
    ],
)
def test_valid_chains_are_accepted(stages: list[StageFunctions]) -> None:
    check_chain(stages)


@pytest.mark.parametrize(
    ("stages", "sentence"),
    [
        ([SECRET, MEDIAN], "median needs single updates, but secure sum returns only their sum"),
        ([SUM, clip(1.0)], "clip needs single updates, but a sum returns only their sum"),
        (
            [MIXING, clip(1.0), mean()],
            "mixing has already combined several updates: put clip before mixing",
        ),
        ([MEDIAN, mean()], "median combines all updates into one, so mean cannot follow it"),
        ([clip(1.0)], "must end with one update, but clip returns several"),
    ],
)
def test_invalid_chains_are_rejected_with_the_reason(
    stages: list[StageFunctions], sentence: str
) -> None:
    with pytest.raises(UserError, match=sentence):
        check_chain([*stages])


@pytest.mark.parametrize(
    ("stages", "sampling", "sentence"),
    [
        ([NOISE, mean()], "poisson", "no stage clips it: put a clip before noise"),
        ([clip(1.0), NOISE, mean()], "uniform", "sampling is uniform: use .* poisson"),
        (
            [clip(1.0), MIXING, NOISE, mean()],
            "poisson",
            "changes the result of mixing; remove mixing from",
        ),
    ],
)
def test_noise_without_a_known_privacy_analysis_is_rejected(
    stages: list[StageFunctions], sampling: str, sentence: str
) -> None:
    with pytest.raises(UserError, match=sentence):
        check_chain(stages, sampling)
    check_chain([clip(1.0), NOISE, mean()], "poisson")


def test_robust_rules_need_equal_weights() -> None:
    with pytest.raises(UserError, match="median gives clients equal weights.*weighting uniform"):
        check_chain([MEDIAN], weighting="examples")


def test_clipping_keeps_the_direction_and_small_updates() -> None:
    norm = np.sqrt(sum((leaf**2).sum() for leaf in UPDATE.values()))
    for bound in (0.5, 2 * norm):
        got, _ = clip(bound).apply(UPDATE, (), ROUND)
        for name, leaf in UPDATE.items():
            np.testing.assert_allclose(got[name], min(1, bound / norm) * leaf, rtol=1e-6)
    zero, _ = clip(1.0).apply(jax.tree.map(np.zeros_like, UPDATE), (), ROUND)
    assert not any(np.any(leaf) for leaf in jax.tree.leaves(zero))


def test_quantized_values_and_their_size() -> None:
    """int8 has 255 levels between ±max of an array: a byte per value, and 4 for the scale.

    Signs take a bit per value. The 5 values of `b` do not fill a byte, so they are sent in full.
    """
    got, _ = Quantize("int8").functions([]).apply(UPDATE, (), ROUND)
    for name, leaf in UPDATE.items():
        scale = np.abs(leaf).max() / 127
        np.testing.assert_allclose(got[name], scale * np.round(leaf / scale), atol=1e-6)
    assert Quantize("int8").functions([]).bytes_sent(UPDATE) == 16 * 24 + 4 + 5 + 4  # type: ignore
    got, _ = Quantize("sign").functions([]).apply(UPDATE, (), ROUND)
    w = UPDATE["w"]
    np.testing.assert_allclose(got["w"], np.abs(w).mean() * np.where(w >= 0, 1, -1), rtol=1e-5)
    np.testing.assert_array_equal(got["b"], UPDATE["b"])
    assert Quantize("sign").functions([]).bytes_sent(UPDATE) == 16 * 24 // 8 + 4 + 5 * 4  # type: ignore


def test_sparsification_keeps_the_largest_entries_of_every_array() -> None:
    stage = Sparsify(0.1).functions([])
    got, _ = stage.apply(UPDATE, (), ROUND)
    for name, leaf in UPDATE.items():
        count = max(1, round(0.1 * leaf.size))
        least = np.sort(np.abs(leaf).ravel())[-count]
        np.testing.assert_array_equal(got[name], np.where(np.abs(leaf) >= least, leaf, 0))
    assert stage.bytes_sent is not None and stage.bytes_sent(UPDATE) == 8 * (38 + 1)
