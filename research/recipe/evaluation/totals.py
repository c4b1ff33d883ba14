"""The loss and other metrics on a split: in total, by client, and per byte or word of a text.

Every target has the same weight, whatever its batch. Evaluation by client shows whether a good mean
hides clients with bad results. Losses per byte and per word compare models with different
tokenizers.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence

import jax
import numpy as np

from research.base import Tree
from research.data import Cohorts, Dataset, HeldOut, SubwordTokenizer, read_rows
from research.data.federated.clients import NOBODY
from research.data.federated.cohorts import EMPTY
from research.data.sampling.batches import evaluated_examples
from research.data.source import Example, Source
from research.errors import RunError
from research.hosts.group.stopping import stop_point
from research.losses import Totals
from research.losses.loss import OWN_COUNT

IN_FLIGHT = 8
"""Maximum number of batches that wait on the device. More could fill its memory."""

Sums = dict[str, np.ndarray]
"""Sums of several batches, examples or clients: float64 [n] for `loss`, for `targets` (the number
of targets), and for every other metric of the loss."""

EvaluateBatch = Callable[[Tree, dict[str, jax.Array]], Totals]
"""`evaluate_batch(state, batch)` returns the totals of the batch, or of each of its rows."""


def evaluate(
    evaluate_batch: EvaluateBatch,
    state: Tree,
    batches: Iterable[dict[str, jax.Array]],
    perplexity: bool,
) -> dict[str, float]:
    """Returns the mean of the loss and of its other metrics over all targets, and if asked for the
    `perplexity`.

    Raises RunError if the batches have no targets.
    """
    return means(sums_of(evaluate_batch, state, batches), perplexity)


def sums_of(
    evaluate_batch: EvaluateBatch, state: Tree, batches: Iterable[dict[str, jax.Array]]
) -> Sums:
    """Returns the sums of each batch, or of each example if `evaluate_batch` returns arrays."""
    totals = []
    for batch in batches:
        stop_point()
        totals.append(evaluate_batch(state, batch))
        if len(totals) > IN_FLIGHT:
            totals[-IN_FLIGHT].loss.block_until_ready()
    return joined(totals)


def joined(totals: list[Totals]) -> Sums:
    """Returns all `totals` one after another. They can be on devices."""
    parts = [
        {"loss": part.loss, **part.metrics, "targets": part.targets}
        for part in jax.device_get(totals)
    ]
    if not parts:
        return {"loss": np.zeros(0), "targets": np.zeros(0)}
    # The result is float64, because float32 cannot count the targets of a large split exactly.
    return {
        name: np.concatenate([np.ravel(part[name]) for part in parts]).astype(np.float64)
        for name in parts[0]
    }


def means(sums: Sums, perplexity: bool) -> dict[str, float]:
    """Returns the metrics of `evaluate` from `sums`."""
    if sums["targets"].sum() == 0:
        raise RunError(
            "the split to evaluate has no examples: give it a larger fraction of the data"
        )
    names = [name for name in sums if name != "targets" and not name.endswith(OWN_COUNT)]
    result = {name: float(_quotient(sums[name].sum(), _counts(sums, name).sum())) for name in names}
    if perplexity:
        result["perplexity"] = _perplexity(result["loss"])
    return result


def _counts(sums: Sums, name: str) -> np.ndarray:
    return sums.get(name + OWN_COUNT, sums["targets"])


def _quotient(totals: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """A mean over no targets is 0, as in training."""
    return totals / np.where(counts == 0, 1, counts)


def _perplexity(nats: float) -> float:
    return math.exp(min(nats, 700.0))  # above 709, `exp` raises OverflowError


WORST = 10
"""The "worst tenth" is one in ten clients, rounded up."""
MAX_LISTED = 1000
"""Maximum number of clients whose single results are written into `evaluation.json`."""


def sums_by_client(sums: Sums, owners: np.ndarray, clients: int) -> Sums:
    """Returns the sums over the examples of each client, given the sums of each example.

    `owners` [examples] are the clients of the examples. Examples whose owner is NOBODY are left
    out.
    """
    has_owner = owners != NOBODY
    return {
        name: np.bincount(owners[has_owner], values[has_owner], clients)
        for name, values in sums.items()
    }


def spread(sums: Sums, prefix: str) -> dict[str, float]:
    """Returns how much the loss differs between clients, and the accuracy if there is one.

    `sums` come from `sums_by_client`. The metrics are `<prefix>_loss_mean`, `..._deviation` and
    `..._worst_tenth`, and the same for accuracy. Every client has the same weight. Clients without
    held-out examples are left out. If no client has any, the result is empty.
    """
    is_evaluated = sums["targets"] > 0
    if not is_evaluated.any():
        return {}
    num_worst = math.ceil(np.count_nonzero(is_evaluated) / WORST)
    metrics = {}
    for name, sign in (("loss", -1), ("accuracy", 1)):  # the sign sorts the worst clients first
        if name not in sums:
            continue
        values = _quotient(sums[name], _counts(sums, name))[is_evaluated]  # [clients]
        worst = sign * np.sort(sign * values)[:num_worst]
        metrics[f"{prefix}_{name}_mean"] = float(values.mean())
        metrics[f"{prefix}_{name}_deviation"] = float(values.std())
        metrics[f"{prefix}_{name}_worst_tenth"] = float(worst.mean())
    return metrics


def results_by_client(
    sums: Sums, personal_sums: Sums | None, names: Sequence[str]
) -> dict[str, list[str] | list[float]]:
    """Returns the results of each client in columns: its name, its number of targets, its loss, and
    its accuracy if there is one.

    `sums` come from `sums_by_client`. If the clients have models of their own, `personal_sums` are
    the same for these, and become columns such as `personal_loss`. Clients without held-out
    examples are left out.
    """
    evaluated = np.flatnonzero(sums["targets"] > 0)
    targets = sums["targets"][evaluated]
    table: dict[str, list[str] | list[float]] = {
        "name": [names[int(client)] for client in evaluated],
        "targets": targets.tolist(),
    }
    for prefix, totals in (("", sums), ("personal_", personal_sums or {})):
        for name in ("loss", "accuracy"):
            if name in totals:
                counts = totals.get(name + OWN_COUNT, sums["targets"])
                table[f"{prefix}{name}"] = _quotient(totals[name], counts)[evaluated].tolist()
    return table


def evaluate_by_client(sums: Sums) -> dict[str, float]:
    """Returns the `spread` over the clients of a split, and how many clients were evaluated.

    `sums` come from `sums_by_client`.
    """
    evaluated = int(np.count_nonzero(sums["targets"]))
    return {
        "clients_evaluated": evaluated,
        "clients_without_examples": len(sums["targets"]) - evaluated,
        **spread(sums, "client"),
    }


def sums_of_personal_models(
    evaluate_cohort: EvaluateBatch,
    state: Tree,
    held_out: HeldOut,
    cohorts: Cohorts,
    rows: np.ndarray,
    place: Callable[[Example], dict[str, jax.Array]],
) -> Sums:
    """Returns the sums over the examples of each client in `held_out`, evaluated with its personal
    model.

    Evaluates one cohort of clients at a time. `rows` are the rows of a cohort that this process
    reads, and `place` transfers them to the devices.
    """
    last = len(held_out.clients) - 1
    totals = []
    for start in range(0, len(held_out.clients), cohorts.cohort):
        stop_point()
        numbers = start + rows
        # Empty places fill up the last cohort.
        clients = np.where(numbers <= last, held_out.clients[np.minimum(numbers, last)], EMPTY)
        batch = place(cohorts.once(clients) | held_out.rows(clients))
        totals.append(jax.device_get(evaluate_cohort(state, batch)))
    return {name: values[: last + 1] for name, values in joined(totals).items()}


def is_by_client(metric: str) -> bool:
    """Returns whether `describe_spreads` explains this metric."""
    return metric.startswith(("client_", "clients_", "personal_"))


def describe_spreads(metrics: dict[str, float]) -> list[str]:
    """Returns a line of text for each `spread` in the metrics of an evaluation."""
    lines = []
    for prefix, model in (("client", "the server's model"), ("personal", "their personal models")):
        if f"{prefix}_loss_mean" not in metrics:
            continue
        parts = []
        for name in ("loss", "accuracy"):
            if f"{prefix}_{name}_mean" not in metrics:
                continue
            mean, deviation, worst = (
                metrics[f"{prefix}_{name}_{statistic}"]
                for statistic in ("mean", "deviation", "worst_tenth")
            )
            parts.append(f"{name} {mean:.4f} ± {deviation:.4f}, worst tenth {worst:.4f}")
        excluded = int(metrics["clients_without_examples"])
        note = f" ({excluded} clients without examples in this split left out)" if excluded else ""
        clients = f"{int(metrics['clients_evaluated'])} clients"
        lines.append(f"{clients} with {model}{note}: {'; '.join(parts)}")
    return lines


CHUNK_TOKENS = 2**20


def text_metrics(
    loss: float, data: Dataset, batch: int, limit: int, scored: Source | None = None
) -> dict[str, float]:
    """Returns `bits_per_byte`, `byte_perplexity` and `word_perplexity` of the test split.

    `loss` is the mean over its tokens, in nats. `batch` and `limit` are those of the evaluation. A
    word is everything between two spaces. `scored` is the split with the evaluation's weights.
    """
    tokens = num_bytes = words = 0
    for count, text in _texts(data, data.test if scored is None else scored, batch, limit):
        tokens += count
        num_bytes += len(text.encode(errors="surrogatepass"))
        words += len(text.split())
    per_byte = loss * tokens / max(num_bytes, 1)
    per_word = loss * tokens / max(words, 1)
    return {
        "bits_per_byte": per_byte / math.log(2),
        "byte_perplexity": _perplexity(per_byte),
        "word_perplexity": _perplexity(per_word),
    }


def _texts(data: Dataset, source: Source, batch: int, limit: int) -> Iterator[tuple[int, str]]:
    """Yields the predicted tokens as text, in large pieces, with their number."""
    assert data.tokenizer is not None
    indexes = evaluated_examples(len(source), batch, limit)
    examples = max(1, CHUNK_TOKENS // data.specification.shape[0])
    for start in range(0, len(indexes), examples):
        rows = read_rows(source, indexes[start : start + examples])
        counts = rows["targets"] >= 0  # the loss ignores the others
        if "weights" in rows and rows["weights"].shape == counts.shape:
            counts &= rows["weights"] > 0
        targets = rows["targets"][counts]
        if isinstance(data.tokenizer, SubwordTokenizer):  # the name of a special token is no text
            yield len(targets), data.tokenizer.decode(targets, skip_special=True)
        else:
            yield len(targets), data.tokenizer.decode(targets)
