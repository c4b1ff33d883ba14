"""Scores of probabilities, compared with direct implementations of their definitions."""

import numpy as np
import pytest

from research.recipe.evaluation.combination import mixture_weights, stacked, weighted
from research.recipe.evaluation.ensembles import (
    Reliability,
    Scores,
    detection,
    disagreement,
    divergence,
)

N, K, M = 60, 4, 3


def predictions(scale: float = 1.5) -> tuple[np.ndarray, np.ndarray]:
    """Returns log-probabilities [members, n, classes], and labels [n] with higher probability."""
    generator = np.random.default_rng(0)
    labels = generator.integers(K, size=N)
    logits = scale * generator.normal(size=(M, N, K)) + 1.2 * np.eye(K)[labels]
    return logits - np.log(np.exp(logits).sum(-1, keepdims=True)), labels


def test_scores_agree_with_their_definitions() -> None:
    log_p, labels = predictions()
    p = np.exp(log_p[0])
    scores = Scores.of(log_p, labels).of_member(0)
    nll = brier = wrong = 0.0
    for i in range(N):
        nll -= np.log(p[i, labels[i]]) / N
        brier += sum((p[i, k] - (k == labels[i])) ** 2 for k in range(K)) / N
        wrong += (p[i].argmax() != labels[i]) / N
        entropy = -sum(p[i, k] * np.log(p[i, k]) for k in range(K))
        assert scores.entropy[i] == pytest.approx(entropy)
    summary = scores.summary()
    assert summary["nll"] == pytest.approx(nll)
    assert summary["brier"] == pytest.approx(brier)
    assert summary["error"] == pytest.approx(wrong)
    # 15 bins (b/15, (b+1)/15]
    ece = 0.0
    for low in np.arange(15) / 15:
        inside = [i for i in range(N) if low < p[i].max() <= low + 1 / 15]
        if inside:
            accuracy = np.mean([p[i].argmax() == labels[i] for i in inside])
            ece += len(inside) / N * abs(accuracy - np.mean([p[i].max() for i in inside]))
    assert summary["ece"] == pytest.approx(ece)
    order = np.argsort(p.max(-1), kind="stable").reshape(15, N // 15)
    ece_adaptive = np.mean(
        [abs(p[b].max(-1).mean() - (p[b].argmax(-1) == labels[b]).mean()) for b in order]
    )
    assert summary["ece_adaptive"] == pytest.approx(ece_adaptive)


def test_certain_predictions_are_in_the_last_bin_and_have_no_entropy() -> None:
    with np.errstate(divide="ignore"):
        log_p = np.log(np.eye(K)[[0, 1, 2]])
    scores = Scores.of(log_p, np.array([0, 1, 3]))
    assert scores.entropy.tolist() == [0, 0, 0]
    assert scores.brier.tolist() == [0, 0, 2]
    assert Reliability.of(scores).error == pytest.approx(1 / 3)
    assert np.isinf(scores.summary()["nll"])


def test_auroc_and_aupr_agree_with_their_definitions() -> None:
    generator = np.random.default_rng(1)
    ood, test = generator.integers(8, size=25) / 2 + 1, generator.integers(8, size=40) / 2
    pairs = [(a > b) + (a == b) / 2 for a in ood for b in test]
    assert detection(ood, test)["auroc"] == pytest.approx(np.mean(pairs))
    precision = []  # with the score of each OOD example as the threshold
    for threshold in ood:
        true_positives, false_positives = (ood >= threshold).sum(), (test >= threshold).sum()
        precision.append(true_positives / (true_positives + false_positives))
    assert detection(ood, test)["aupr"] == pytest.approx(np.mean(precision))
    assert detection(test + 9, test) == pytest.approx({"auroc": 1, "aupr": 1})


def test_disagreement_and_divergence_are_means_over_ordered_pairs() -> None:
    log_p, _ = predictions()
    p = np.exp(log_p)
    pairs = [(a, b) for a in range(M) for b in range(M) if a != b]
    expected = np.mean([p[a].argmax(-1) != p[b].argmax(-1) for a, b in pairs], axis=0)
    np.testing.assert_allclose(disagreement(log_p), expected)
    kl = np.mean([(p[a] * np.log(p[a] / p[b])).sum(-1) for a, b in pairs], axis=0)
    np.testing.assert_allclose(divergence(log_p), kl)
    assert not disagreement(log_p[:1]).any()


def nll(log_p: np.ndarray, labels: np.ndarray) -> float:
    return float(-log_p[np.arange(len(labels)), labels].mean())


def test_no_weights_on_a_grid_are_more_likely_than_the_mixture_weights() -> None:
    log_p, labels = predictions(scale=3.0)
    weights = mixture_weights(log_p[:, np.arange(N), labels], iterations=2000)
    assert weights.sum() == pytest.approx(1)
    best = nll(weighted(weights)(log_p), labels)
    for a in np.linspace(0, 1, 21):
        for b in np.linspace(0, 1 - a, 21):
            mixture = a * np.exp(log_p[0]) + b * np.exp(log_p[1])
            mixture += (1 - a - b) * np.exp(log_p[2])
            assert best <= nll(np.log(mixture), labels) + 1e-9


def test_stacking_finds_the_minimum_of_its_objective() -> None:
    """Uses finite differences. A member with random predictions gets almost no weight."""
    log_p, labels = predictions(scale=0.7)
    generator = np.random.default_rng(2)
    noise = np.log(generator.dirichlet(np.ones(K), size=(1, N)))
    both = np.concatenate([log_p[:1], noise])
    penalty = 1e-3
    combined = stacked(both, labels, penalty)(both)
    # Recover the coefficients from the predictions: logits are linear in them.
    centered = [logits - logits.mean(-1, keepdims=True) for logits in (combined, *both)]
    columns = [centered[1].ravel(), centered[2].ravel()]
    columns += [np.tile(np.eye(K)[k] - 1 / K, N) for k in range(K - 1)]
    a = np.linalg.lstsq(np.stack(columns, 1), centered[0].ravel(), rcond=None)[0]

    def objective(first: float, second: float) -> float:
        logits = first * both[0] + second * both[1] + np.append(a[2:], 0)
        value = nll(logits - np.log(np.exp(logits).sum(-1, keepdims=True)), labels)
        return value + penalty / 2 * ((first - 0.5) ** 2 + (second - 0.5) ** 2)

    for change in (1e-3, -1e-3):
        assert objective(a[0] + change, a[1]) > objective(a[0], a[1])
        assert objective(a[0], a[1] + change) > objective(a[0], a[1])
    assert abs(a[1]) < 0.3 * a[0]
