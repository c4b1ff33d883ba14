"""Sums of several owners give the scores that scikit-learn computes from all predictions."""

import jax
import numpy as np
import pytest
from scipy.special import expit, softmax

from research.data.schema import Classes, Labels, Number, Values
from research.recipe.evaluation.scores import score_sums, scores_of, scores_of_sums

RANDOM = np.random.default_rng(0)
NOISE, CLASS = RANDOM.normal(size=(600, 3)), RANDOM.choice(3, 600, p=[0.8, 0.15, 0.05])
YES = CLASS[:, None] == np.arange(3)
NAMES = ("a", "b", "c")
CASES = {
    "classes": (Classes("", NAMES), softmax(NOISE + YES, axis=1), CLASS),
    "never ill": (
        Classes("", NAMES[:2]),
        softmax((NOISE + YES)[:, 1:] / 10 + [3, 0], axis=1),
        YES[:, 2].astype(int),
    ),
    "labels": (Labels(NAMES), expit(NOISE + 2 * YES - 1), YES.astype(np.float32)),
    "values": (Values((Number("a"),)), 1e4 + YES[:, :1] + NOISE[:, :1] / 4, 1e4 + YES[:, :1]),
}


@pytest.mark.parametrize("name", CASES)
def test_added_sums_give_the_pooled_scores(name):
    kind, results, targets = CASES[name]
    parts = [
        score_sums(kind, results[rows], targets[rows]) for rows in (slice(50), slice(50, None))
    ]
    found, wanted = (
        scores_of_sums(kind, jax.tree.map(np.add, *parts)),
        scores_of(kind, results, targets),
    )
    assert jax.tree.structure(found) == jax.tree.structure(wanted)
    for (path, value), other in zip(
        jax.tree.leaves_with_path(found), jax.tree.leaves(wanted), strict=True
    ):
        is_binned = getattr(path[-1], "key", "") in ("auroc", "average_precision")
        assert value == pytest.approx(other, abs=0.02 if is_binned else 1e-6), path
