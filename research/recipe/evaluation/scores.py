"""Scores of classifiers and regressions that need all predictions at once, beside their baselines.

scikit-learn computes them. Owners who keep their predictions can add up `score_sums` instead, which
give the same scores. Only AUROC and average precision then come from probabilities in bins.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from research.base.plain_text import printable
from research.data.schema import Classes, Labels, Values

Targets = Classes | Labels | Values
Report = dict[str, Any]
"""Scores by name, with nested lists and dicts, as `evaluation.json` stores them."""

MAX_STORED_CLASSES = 200
"""Maximum number of classes of a stored confusion matrix."""
MAX_PRINTED_CLASSES = 20


def classification_scores(
    probabilities: np.ndarray, targets: np.ndarray, names: Sequence[str]
) -> Report:
    """Returns the scores of `probabilities` `[examples, classes]` for `targets` `[examples]`.

    Of two classes, `average_precision`, `recall` and `precision` are those of the rarer one. Of
    more classes, they and `auroc` are means over the classes that occur, each against all others. A
    score that the examples do not define is left out. `majority_accuracy` is the accuracy of always
    answering with the most frequent class of these examples.
    """
    from sklearn import metrics

    classes = np.arange(len(names))
    predicted = probabilities.argmax(axis=1)
    precision, recall, _, counts = metrics.precision_recall_fscore_support(
        targets, predicted, labels=classes, average=None, zero_division=0.0
    )
    by_class = _by_class(probabilities, targets[:, None] == classes, names, precision, recall)
    confusion = None
    if len(names) <= MAX_STORED_CLASSES:
        confusion = metrics.confusion_matrix(targets, predicted, labels=classes)
    return _of_classes(by_class, counts, recall, confusion)


def _of_classes(
    by_class: list[Report],
    counts: np.ndarray,
    recall: np.ndarray,
    confusion: np.ndarray | None,
) -> Report:
    """Returns the means of the scores `by_class`, given the number of examples of each class."""
    names = [row["name"] for row in by_class]
    present = np.flatnonzero(counts)
    details: Report = {"classes": by_class, "majority": names[counts.argmax()]}
    averaged = present
    if len(names) == 2:
        rarer = 1 if counts[1] <= counts[0] else 0
        averaged = np.array([rarer])
        details["positive"] = names[rarer]
    if confusion is not None:
        details["confusion"] = confusion.tolist()
    return _means([by_class[number] for number in averaged]) | {
        "balanced_accuracy": float(recall[present].mean()),
        "majority_accuracy": float(counts.max() / counts.sum()),
        "classification": details,
    }


def label_scores(
    probabilities: np.ndarray,
    targets: np.ndarray,
    names: Sequence[str],
    repeats: np.ndarray | None = None,
) -> Report:
    """Returns the mean scores of labels that are yes or no. All arrays are `[examples, labels]`,
    and `repeats` say how often an entry counts (None: once)."""
    is_yes = targets.astype(bool)
    says_yes = probabilities > 0.5
    repeats = np.ones(is_yes.shape, int) if repeats is None else repeats
    true_positives = (repeats * (is_yes & says_yes)).sum(axis=0)
    predicted_positives = (repeats * says_yes).sum(axis=0)
    positives = (repeats * is_yes).sum(axis=0)
    precision = true_positives / np.maximum(predicted_positives, 1)
    recall = true_positives / np.maximum(positives, 1)
    by_label = _by_class(probabilities, is_yes, names, precision, recall, repeats)
    shares = positives / repeats.sum(axis=0)
    majority = float(np.maximum(shares, 1 - shares).mean())
    return _means(by_label) | {
        "majority_accuracy": majority,
        "classification": {"classes": by_label},
    }


def _by_class(
    probabilities: np.ndarray,
    is_class: np.ndarray,
    names: Sequence[str],
    precision: np.ndarray,
    recall: np.ndarray,
    repeats: np.ndarray | None = None,
) -> list[Report]:
    """Returns the scores of each class against all others, as far as the examples define them."""
    from sklearn import metrics

    rows = []
    for number, name in enumerate(names):
        weights = np.ones(len(is_class), int) if repeats is None else repeats[:, number]
        is_counted = weights > 0
        weights = weights[is_counted]
        truth = is_class[is_counted, number]
        scores = probabilities[is_counted, number]
        row: Report = {"name": name, "examples": int(weights[truth].sum())}
        if truth.any():
            row |= {"recall": float(recall[number]), "precision": float(precision[number])}
        if truth.any() and not truth.all():
            row["auroc"] = float(metrics.roc_auc_score(truth, scores, sample_weight=weights))
            row["average_precision"] = float(
                metrics.average_precision_score(truth, scores, sample_weight=weights)
            )
        rows.append(row)
    return rows


def _means(rows: list[Report]) -> dict[str, float]:
    keys = ("auroc", "average_precision", "recall", "precision")
    known = {key: [row[key] for row in rows if key in row] for key in keys}
    return {key: float(np.mean(values)) for key, values in known.items() if values}


def regression_scores(values: np.ndarray, targets: np.ndarray, names: Sequence[str]) -> Report:
    """Returns the errors of `values` for `targets`, both `[examples, columns]` in their own units.

    `baseline_rmse` is the error of always answering with the mean of these examples. Errors in
    different units have no mean, so several columns have theirs under `regression` only.
    """
    from sklearn import metrics

    rows = []
    for name, predicted, truth in zip(names, values.T, targets.T, strict=True):
        row = {
            "rmse": float(metrics.root_mean_squared_error(truth, predicted)),
            "mae": float(metrics.mean_absolute_error(truth, predicted)),
            "baseline_rmse": float(truth.std()),
        }
        if truth.std():
            row["r2"] = float(metrics.r2_score(truth, predicted))
        rows.append((name, row))
    return _of_columns(rows)


def _of_columns(rows: list[tuple[str, dict[str, float]]]) -> Report:
    details = {"columns": [{"name": name, **row} for name, row in rows]}
    if len(rows) != 1:
        return {"regression": details}
    [(_, errors)] = rows
    return {**errors, "regression": details}


def scores_of(kind: Targets, results: np.ndarray, targets: np.ndarray) -> Report:
    """Returns the scores of probabilities, or of values in their own units, for this `kind`."""
    if isinstance(kind, Classes):
        return classification_scores(results, targets, _names(kind))
    if isinstance(kind, Labels):
        return label_scores(results, targets, _names(kind))
    return regression_scores(results, targets, _names(kind))


def _names(kind: Targets) -> Sequence[str]:
    return [part.name for part in kind.columns] if isinstance(kind, Values) else kind.names or ()


BINS = 1024
LARGEST_LOGIT = 10.0
"""The bins of probabilities have equal widths in log(p / (1 - p)), between ± `LARGEST_LOGIT`."""


def empty_score_sums(kind: Targets | None) -> dict[str, np.ndarray]:
    """Returns the `score_sums` of no example. There are none for very many classes."""
    count = 0 if kind is None else len(_names(kind))
    if not 0 < count <= MAX_STORED_CLASSES:
        return {}
    if isinstance(kind, Values):  # examples, Σ y, Σ y², Σ |error|, Σ error²
        return {"moments": np.zeros((5, count), np.float64)}
    sums = {"bins": np.zeros((2, BINS, count), np.uint32)}  # [no and yes, bin, class]
    if isinstance(kind, Classes):
        sums["confusion"] = np.zeros((count, count), np.uint32)
    return sums


def score_sums(kind: Targets, results: np.ndarray, targets: np.ndarray) -> dict[str, np.ndarray]:
    """Returns sums over examples, which can be added to those of other examples."""
    from scipy.special import logit

    sums = empty_score_sums(kind)
    if "moments" in sums:
        targets = targets.astype(np.float64)
        errors = results - targets
        terms = np.ones_like(errors), targets, targets**2, np.abs(errors), errors**2
        sums["moments"] += np.sum(terms, axis=1, dtype=np.float64)
    if "confusion" in sums:
        np.add.at(sums["confusion"], (targets, results.argmax(axis=1)), 1)
        targets = targets[:, None] == np.arange(results.shape[1])
    if "bins" in sums:
        edges = np.linspace(-LARGEST_LOGIT, LARGEST_LOGIT, BINS + 1)[1:-1]
        bins = np.searchsorted(edges, logit(results))
        classes = np.arange(results.shape[1])
        np.add.at(sums["bins"], (targets.astype(int), bins, classes), 1)
    return sums


def scores_of_sums(kind: Targets, sums: Mapping[str, np.ndarray]) -> Report:
    """Returns the scores of all examples in `sums`."""
    names = _names(kind)
    if "moments" in sums:
        return _scores_of_moments(sums["moments"], names)
    # Each bin counts as one example that repeats. Its rank stands for its probability, because
    # the scores need only the order, and whether a probability is above 1/2.
    is_yes, bins, _ = np.indices(sums["bins"].shape).reshape(3, -1, len(names))
    ranks = (bins + 0.5) / BINS
    repeats = sums["bins"].reshape(bins.shape).astype(np.int64)
    if "confusion" not in sums:
        return label_scores(ranks, is_yes, names, repeats)
    confusion = sums["confusion"].astype(np.int64)  # [true class, predicted class]
    precision = confusion.diagonal() / np.maximum(confusion.sum(axis=0), 1)
    recall = confusion.diagonal() / np.maximum(confusion.sum(axis=1), 1)
    by_class = _by_class(ranks, is_yes > 0, names, precision, recall, repeats)
    return _of_classes(by_class, confusion.sum(axis=1), recall, confusion)


def _scores_of_moments(moments: np.ndarray, names: Sequence[str]) -> Report:
    """Returns the `regression_scores` from the sums [5, columns] of `empty_score_sums`."""
    mean, mean_square, absolute_error, squared_error = moments[1:] / moments[0]
    variances = np.maximum(mean_square - mean**2, 0)
    rows = []
    for column, variance in enumerate(variances):
        row = {
            "rmse": float(squared_error[column] ** 0.5),
            "mae": float(absolute_error[column]),
            "baseline_rmse": float(variance**0.5),
        }
        if variance:
            row["r2"] = float(1 - squared_error[column] / variance)
        rows.append((names[column], row))
    return _of_columns(rows)


def describe_scores(scores: Report) -> list[str]:
    """Returns lines for the terminal: the scores beside their baseline, and the confusion
    matrix."""
    columns = scores.get("regression", {}).get("columns", [])
    lines = [_regression_line(column) for column in columns[:MAX_PRINTED_CLASSES]]
    if scores.get("classification"):
        lines += _classification_lines(scores)
    return [printable(line) for line in lines]


def _regression_line(column: Report) -> str:
    line = (
        f"{column['name']}: RMSE {column['rmse']:.5g} "
        f"(always the mean: {column['baseline_rmse']:.5g})  MAE {column['mae']:.5g}"
    )
    if "r2" in column:
        line += f"  R² {column['r2']:.4f}"
    return line


def _classification_lines(scores: Report) -> list[str]:
    details = scores["classification"]
    titles = {
        "auroc": "AUROC",
        "average_precision": "average precision",
        "recall": "recall",
        "precision": "precision",
    }
    values = "  ".join(f"{titles[key]} {scores[key]:.4f}" for key in titles if key in scores)
    subject = f"class `{details['positive']}`" if "positive" in details else "mean over classes"
    majority = f"`{details['majority']}`" if "majority" in details else "the majority"
    lines = [
        f"{subject}: {values or 'no example'}",
        f"baseline, always {majority}: accuracy {scores['majority_accuracy']:.4f}",
    ]
    if "confusion" in details and len(details["classes"]) <= MAX_PRINTED_CLASSES:
        lines += _confusion_lines(details["classes"], details["confusion"])
    return lines


def _confusion_lines(classes: list[Report], confusion: list[list[int]]) -> list[str]:
    table = [["true \\ predicted", *(f"{row['name']:.12}" for row in classes), "recall"]]
    for row, counts in zip(classes, confusion, strict=True):
        recall = f"{row['recall']:.3f}" if "recall" in row else "-"
        table.append([f"{row['name']:.30}", *(f"{count:,}" for count in counts), recall])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return [
        "  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]) for row in table
    ]
