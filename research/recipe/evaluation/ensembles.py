"""Evaluation of an ensemble: likelihood, calibration, and out-of-distribution detection.

Each member gets these scores, and so do the members' combined predictions.

For n targets with probabilities p [n, classes] and labels y:

    NLL      -1/n Σ_i log p_i(y_i), the negative log-likelihood
    Brier    1/n Σ_i Σ_k (p_i(k) - 1[k = y_i])², from 0 to 2 (Brier 1950)
    ECE      Σ_b n_b/n · |accuracy of b - confidence of b|, the expected calibration error, over
             bins b of the confidence max_k p_i(k)
    AUROC    probability that an out-of-distribution (OOD) example has a larger entropy than a test
             example (½ if equal)
    AUPR     mean precision over the OOD examples, ranked by entropy

The bins of ECE have equal width. Those of the adaptive ECE have equal numbers of predictions
(Nguyen and O'Connor 2015). There are 15 bins, as in Guo, Pleiss, Sun and Weinberger 2017,
arXiv:1706.04599. All numbers are float64.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from research.base import Tree
from research.errors import RunError
from research.methods.engine import State
from research.methods.state import Batch
from research.recipe.evaluation.combination import (
    CombinationName,
    Combiner,
    combination,
    mixture_weights,
    stacked,
    weighted,
)
from research.recipe.evaluation.one_model import Evaluator


class Predictions(NamedTuple):
    """Predictions of all members for a batch, as arrays on the devices.

    The order of the targets is that of the model, which can differ from that of the batch.
    """

    log_probabilities: jax.Array  # float32 [members, batch, ..., classes], nan for frozen members
    targets: jax.Array  # [batch, ...]


class MembersEvaluator(Evaluator):
    """The evaluator of any engine that `is_ensemble`."""

    def predict(self, state: State, batch: Batch) -> Predictions:
        """Returns the predictions of all members."""
        raise NotImplementedError

    def combine(self, outputs: jax.Array) -> jax.Array:
        """Returns the outputs of `model` from those of its `modules`, [members, ...]."""
        raise NotImplementedError


BINS = 15


class Scores(NamedTuple):
    """Scores of each prediction. All arrays are float64 [..., n]."""

    log_likelihood: np.ndarray  # of the label, nats
    correct: np.ndarray  # 1 if the most likely class is the label, otherwise 0
    brier: np.ndarray
    confidence: np.ndarray  # probability of the most likely class
    entropy: np.ndarray  # nats

    @classmethod
    def of(cls, log_p: np.ndarray, labels: np.ndarray) -> "Scores":
        """Returns the scores of `log_p` [..., n, classes] for `labels` [n]."""
        log_p = log_p.astype(np.float64)
        p = np.exp(log_p)
        label = np.broadcast_to(labels[:, None], (*log_p.shape[:-1], 1))
        log_likelihood = np.take_along_axis(log_p, label, axis=-1)[..., 0]
        # Σ_k (p_k - 1[k = y])² = Σ_k p_k² - 2 p_y + 1
        brier = np.sum(p * p, axis=-1) - 2 * np.exp(log_likelihood) + 1
        entropy_terms = np.where(p > 0, -p * np.where(p > 0, log_p, 0), 0)  # 0 log 0 = 0
        return cls(
            log_likelihood,
            (np.argmax(log_p, axis=-1) == labels).astype(np.float64),
            brier,
            np.max(p, axis=-1),
            np.sum(entropy_terms, axis=-1),
        )

    @classmethod
    def concatenate(cls, parts: Sequence["Scores"]) -> "Scores":
        """Returns the scores of several batches as one."""
        return cls(*(np.concatenate(leaves, axis=-1) for leaves in zip(*parts, strict=True)))

    def of_member(self, member: int) -> "Scores":
        """Returns the scores [n] of one member, given scores [members, n]."""
        return Scores(*(leaf[member] for leaf in self))

    def summary(self) -> dict[str, float]:
        """Returns the means `nll`, `error`, `brier`, `ece` and `ece_adaptive`, given scores [n]."""
        return {
            "nll": float(-self.log_likelihood.mean()),
            "error": float(1 - self.correct.mean()),
            "brier": float(self.brier.mean()),
            "ece": Reliability.of(self).error,
            "ece_adaptive": Reliability.of(self, adaptive=True).error,
        }


class Reliability(NamedTuple):
    """Mean confidence and accuracy in bins of the confidence. Each array is [bins], without empty
    bins."""

    confidence: np.ndarray
    accuracy: np.ndarray
    share: np.ndarray  # fraction of the predictions in each bin
    predictions: np.ndarray  # their number

    @classmethod
    def of(cls, scores: Scores, bins: int = BINS, adaptive: bool = False) -> "Reliability":
        """Returns the reliability in `bins` bins of equal width on (0, 1].

        If `adaptive`, the bins have equal numbers of predictions instead.
        """
        confidence = scores.confidence
        count = len(confidence)
        if adaptive:
            bin_of = np.empty(count, int)
            bin_of[np.argsort(confidence, kind="stable")] = np.arange(count) * bins // count
        else:
            bin_of = np.clip(np.ceil(confidence * bins).astype(int) - 1, 0, bins - 1)
        sizes = np.bincount(bin_of, minlength=bins)
        is_filled = sizes > 0
        sizes = sizes[is_filled]

        def mean_by_bin(values: np.ndarray) -> np.ndarray:
            return np.bincount(bin_of, weights=values, minlength=bins)[is_filled] / sizes

        return cls(
            confidence=mean_by_bin(confidence),
            accuracy=mean_by_bin(scores.correct),
            share=sizes / count,
            predictions=sizes,
        )

    @property
    def error(self) -> float:
        """The expected calibration error."""
        return float(np.sum(self.share * np.abs(self.accuracy - self.confidence)))


# Out-of-distribution detection --------------------------------------------------------------------


def detection(ood: np.ndarray, test: np.ndarray) -> dict[str, float]:
    """Returns how well a higher score tells the examples `ood` [n] from those of `test` [m]."""
    from sklearn import metrics

    scores = np.concatenate([ood, test])
    is_ood = np.arange(len(scores)) < len(ood)
    return {
        "auroc": float(metrics.roc_auc_score(is_ood, scores)),
        "aupr": float(metrics.average_precision_score(is_ood, scores)),
    }


# Diversity of members -----------------------------------------------------------------------------


def disagreement(log_p: np.ndarray) -> np.ndarray:
    """Returns the share of member pairs that predict different classes, [n].

    `log_p` are the members' log-probabilities [members, n, classes].
    """
    classes = np.argmax(log_p, axis=-1)
    return _mean_over_pairs(lambda a, b: (classes[a] != classes[b]).astype(np.float64), log_p)


def divergence(log_p: np.ndarray) -> np.ndarray:
    """Returns the mean Kullback-Leibler divergence of member pairs (nats), [n].

    The mean is over both directions, because the divergence is not symmetric.
    """
    log_p = log_p.astype(np.float64)
    p = np.exp(log_p)

    def kl(a: int, b: int) -> np.ndarray:
        return np.sum(np.where(p[a] > 0, p[a] * (log_p[a] - log_p[b]), 0), axis=-1)

    return _mean_over_pairs(kl, log_p)


def _mean_over_pairs(compare: Callable[[int, int], np.ndarray], log_p: np.ndarray) -> np.ndarray:
    members = range(len(log_p))
    pairs = [compare(a, b) for a in members for b in members if a != b]
    return np.mean(pairs, axis=0) if pairs else np.zeros(log_p.shape[1])


AVERAGE_MEMBER = "average member"
"""Name of the table row with the mean of the members' scores."""
FIXED: tuple[CombinationName, ...] = ("mean", "product", "majority")


class MemberPredictions(NamedTuple):
    """Predictions of the active members for a batch, as NumPy arrays."""

    log_p: np.ndarray  # float32 [members, n, classes]
    labels: np.ndarray  # [n]
    active_members: np.ndarray  # [members]: their numbers


class EnsembleScores(NamedTuple):
    """Scores of an ensemble on a split or on a batch."""

    members: Scores  # [members, n]
    first_members: Scores  # [members, n]: the combined mean of the first 1, 2, ... members
    combined: dict[str, Scores]  # [n] for each combiner
    disagreement: np.ndarray  # [n]
    divergence: np.ndarray  # [n]

    @classmethod
    def of(
        cls, batches: Iterable[MemberPredictions], combiners: dict[str, Combiner]
    ) -> "EnsembleScores":
        """Returns the scores over all `batches`. Raises RunError if there are none."""
        parts = [cls._of_batch(batch, combiners) for batch in batches]
        if not parts:
            raise RunError(
                "the split to evaluate has no examples: give it a larger fraction of the data"
            )
        return cls(
            Scores.concatenate([part.members for part in parts]),
            Scores.concatenate([part.first_members for part in parts]),
            {
                name: Scores.concatenate([part.combined[name] for part in parts])
                for name in combiners
            },
            np.concatenate([part.disagreement for part in parts]),
            np.concatenate([part.divergence for part in parts]),
        )

    @classmethod
    def _of_batch(
        cls, batch: MemberPredictions, combiners: dict[str, Combiner]
    ) -> "EnsembleScores":
        log_p, labels, _ = batch
        mean = combiners["mean"]
        first_members = np.stack([mean(log_p[: m + 1]) for m in range(len(log_p))])
        return cls(
            Scores.of(log_p, labels),
            Scores.of(first_members, labels),
            {name: Scores.of(combine(log_p), labels) for name, combine in combiners.items()},
            disagreement(log_p),
            divergence(log_p),
        )

    def of_member(self, number: int) -> Scores:
        """Returns the scores [n] of one member."""
        return self.members.of_member(number)

    def of_members_up_to(self, number: int) -> Scores:
        """Returns the scores [n] of the combined mean of the members 0 to `number`."""
        return self.first_members.of_member(number)

    def of_combiner(self, name: str) -> Scores:
        """Returns the scores [n] of all members, combined by the rule with this `name`."""
        return self.combined[name]


def predict_batches(
    predict: Callable[[Tree, dict[str, jax.Array]], Predictions],
    state: Tree,
    batches: Iterable[dict[str, jax.Array]],
    examples: int,
) -> Iterator[MemberPredictions]:
    """Yields the predictions for every batch, without those of frozen members and for padding.

    `examples` is the number of examples in all batches, without the padding of the last one.
    """
    remaining = examples
    for batch in batches:
        log_p, targets = jax.device_get(predict(state, batch))
        is_active = ~np.isnan(log_p[:, 0]).reshape(len(log_p), -1).any(axis=-1)
        is_example = np.arange(len(targets)) < remaining
        remaining -= len(targets)
        yield MemberPredictions(
            log_p[is_active][:, is_example].reshape(is_active.sum(), -1, log_p.shape[-1]),
            targets[is_example].reshape(-1),
            np.flatnonzero(is_active),
        )


def evaluate_ensemble(
    test: Iterable[MemberPredictions],
    validation: Sequence[MemberPredictions],
    ood: Iterable[MemberPredictions] | None,
    stacking: bool,
) -> dict[str, Any]:
    """Returns the results that `research evaluate` writes into evaluation.json for an ensemble.

    combinations       rows for the average member, the member with the lowest validation NLL, and
                       every combiner
    active_members     numbers of the members that are evaluated, from 0
    members            a row for each active member
    by_members         a row for the combined mean of the first 1, 2, ... active members
    disagreement       share of member pairs that predict different classes
    divergence         mean KL divergence of member pairs (nats)
    gain               NLL of the average member minus that of the combined mean (nats)
    reliability        data of the reliability diagram

    A row has the scores `nll`, `error`, `brier`, `ece` and `ece_adaptive`. With `ood` examples, it
    also has `auroc` and `aupr`, which rank the examples by entropy.
    """
    combiners = _fit_combiners(validation, stacking)
    scores = EnsembleScores.of(test, combiners)
    ood_scores = None if ood is None else EnsembleScores.of(ood, combiners)

    def row(select: Callable[..., Scores], key: int | str) -> dict[str, float]:
        """Returns the summary of the predictions `select(scores, key)`."""
        selected = select(scores, key)
        summary = selected.summary()
        if ood_scores is not None:
            # Equal votes for other classes must tie, but their sums in float64 round differently.
            ood_entropy = select(ood_scores, key).entropy.astype(np.float32)
            test_entropy = selected.entropy.astype(np.float32)
            summary |= detection(ood_entropy, test_entropy)
        return summary

    numbers = range(len(scores.members.correct))
    members = [row(EnsembleScores.of_member, number) for number in numbers]
    average = {name: float(np.mean([member[name] for member in members])) for name in members[0]}
    best = _best_member(validation)
    active = validation[0].active_members.tolist()
    table = {AVERAGE_MEMBER: average, f"member {active[best]}, best on validation": members[best]}
    for name in combiners:
        table[name] = row(EnsembleScores.of_combiner, name)
    return {
        "combinations": table,
        "active_members": active,
        "members": members,
        "by_members": [row(EnsembleScores.of_members_up_to, number) for number in numbers],
        "disagreement": float(scores.disagreement.mean()),
        "divergence": float(scores.divergence.mean()),
        "gain": average["nll"] - table["mean"]["nll"],
        "reliability": {
            AVERAGE_MEMBER: _diagram(_pool(scores.members)),
            "mean": _diagram(scores.combined["mean"]),
        },
    }


def _diagram(scores: Scores) -> dict[str, list[float]]:
    """Returns the data of a reliability diagram, for JSON."""
    return {field: values.tolist() for field, values in Reliability.of(scores)._asdict().items()}


def _fit_combiners(validation: Sequence[MemberPredictions], stacking: bool) -> dict[str, Combiner]:
    """Returns all combiners by name. Trains `weighted` and, if `stacking`, `stacked` on
    `validation`."""

    def fixed(name: CombinationName) -> Combiner:
        combine = combination(name).combine
        return lambda log_p: np.asarray(combine(jnp.asarray(log_p)))

    combiners: dict[str, Combiner] = {name: fixed(name) for name in FIXED}
    log_likelihoods = [
        np.take_along_axis(log_p, labels[None, :, None], axis=-1)[..., 0]
        for log_p, labels, _ in validation
    ]
    combiners["weighted"] = weighted(mixture_weights(np.concatenate(log_likelihoods, axis=1)))
    if stacking:
        log_p = np.concatenate([batch.log_p for batch in validation], axis=1)
        labels = np.concatenate([batch.labels for batch in validation])
        combiners["stacked"] = stacked(log_p, labels)
    return combiners


def _best_member(validation: Sequence[MemberPredictions]) -> int:
    """Returns the position, among the active members, of the one with the lowest validation NLL."""
    log_likelihoods = [Scores.of(batch.log_p, batch.labels).log_likelihood for batch in validation]
    return int(np.concatenate(log_likelihoods, axis=-1).mean(axis=-1).argmax())


def _pool(members: Scores) -> Scores:
    """Returns the scores of all members in one dimension, [members · n]."""
    return Scores(*(leaf.reshape(-1) for leaf in members))
