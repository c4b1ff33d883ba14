"""Writes the page of the public models from their results."""

import re
from collections.abc import Callable
from pathlib import Path
from string import Template

from harness.public.installation import PINS
from harness.public.models import COLLECTIONS, DEVELOPMENT, HELD_OUT, MODELS
from research import Tree

TEMPLATE = Path(__file__).with_name("page.txt")
COLUMNS = {
    "right": ["on three axes"],
    "kernels": ["scores", "cuDNN", "large head"],
    "cost": ["GB, without → with", "estimated ms, without → with"],
    "cpu": ["GB, plain → ours", "ms, plain → ours", "relative difference of gradients"],
    "fsdp": ["GB", "estimated ms", "GB sent", "GB by formula"],
    "right-with-kernels": ["with kernels", "what was replaced"],
}
OF_A_THIRD = ["fsdp", "right-with-kernels"]
"""The measures that only the held-out models get."""
NOT_MEASURED = "not measured"
BALANCED = 4 / 3 * 5 / 8
"""The busier stage's largest share of the FLOPs. Equal blocks have 5 / 8, with 4 microbatches."""

Results = dict[str, dict[str, Tree]]
"""For each model, the result of each measure."""


def page_of(stored: dict[str, Tree]) -> str:
    """Returns the Markdown for the content of a result file."""
    results = stored["models"]
    passed = [model for model in MODELS if _has_all_kernels(results.get(model, {}))]
    missed = [model for model in MODELS if model not in passed]
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        totals=markdown_table(totals(results)),
        passed=_by_collection(passed),
        missed=_rows(results, missed, "kernels"),
        undivided=_misses_on_three_axes(results),
        cost=_cost_of_kernels(results),
        traffic=_traffic_on_fsdp(results),
        right_with_kernels=_count_right_with_kernels(results),
        failures=failures(results),
        processor=stored["provenance"]["cpu"],
        jax=stored["provenance"]["versions"]["jax"],
    )


def totals(results: Results) -> list[list[str]]:
    """Returns a table with a header: how many of the measured models meet each aim."""
    aims: list[tuple[str, str, Callable[[Tree], bool]]] = [
        ("right on three axes", "right", _is_right_and_divided),
        ("attention stores no scores", "kernels", lambda result: not result["stores_scores"]),
        ("all attention runs in cuDNN", "kernels", _is_in_cudnn),
        ("a large head runs in chunks", "kernels", lambda result: not result["stores_logits"]),
    ]
    table = [["", "development", "held out", "all"]]
    for title, measure, is_met in aims:
        row = [title]
        for models in DEVELOPMENT, HELD_OUT, MODELS:
            measured = [results[m][measure] for m in models if measure in results.get(m, {})]
            missing = len(models) - len(measured)
            if "head" in title:  # after an error, we cannot tell that a model has no large head
                measured = [r for r in measured if "error" in r or r["stores_logits"] is not None]
            count = sum("error" not in result and is_met(result) for result in measured)
            cell = f"{count} of {len(measured)}" + (
                f" ({missing} {NOT_MEASURED})" if missing else ""
            )
            row.append(NOT_MEASURED if missing == len(models) else cell)
        table.append(row)
    return table


def cells_as_text(measure: str, result: Tree) -> str:
    """Returns a `result` as a line for the terminal."""
    pairs = zip(COLUMNS[measure], _cells(measure, result), strict=True)
    text = "; ".join(f"{column}: {cell}" for column, cell in pairs)
    cause = _cause(result)
    return f"{text} ({cause})" if cause else text


def _is_right_and_divided(result: Tree) -> bool:
    return result["verdict"] == "right" and not _undivided(result)


def _has_all_kernels(measures: dict[str, Tree]) -> bool:
    kernels = measures.get("kernels")
    if kernels is None or "error" in kernels:
        return False
    stores_too_much = kernels["stores_scores"] or kernels["stores_logits"]
    return _is_in_cudnn(kernels) and not stores_too_much


def _undivided(result: Tree) -> str:
    """Returns the reason why an axis does not divide the work, or an empty text."""
    if any("splits only" in warning for warning in result.get("warnings", [])):
        return "an axis splits few weights"
    return "the stages repeat work" if result.get("busiest", 0) > BALANCED else ""


def _is_in_cudnn(result: Tree) -> bool:
    return result["in_cudnn"] >= result["attentions"]


def _cause(result: Tree) -> str | None:
    return result.get("error", result.get("message"))


def _cells(measure: str, result: Tree | None) -> list[str]:
    if result is None:
        return [NOT_MEASURED] * len(COLUMNS[measure])
    if "error" in result:
        return ["fails"] * len(COLUMNS[measure])
    if measure == "right":
        reason = _undivided(result) if result["verdict"] == "right" else ""
        cell = f"{result['verdict']}, but {reason}" if reason else result["verdict"]
        return [f"{cell} ({result['busiest']:.2f})" if "busiest" in result else cell]
    if measure == "right-with-kernels":
        patterns = {re.split(" runs | computes ", note)[0] for note in result.get("replaced", ())}
        return [result["verdict"], "; ".join(sorted(patterns)) or "nothing"]
    if measure == "fsdp":
        sent = [f"{result[name]:.2f}" for name in ("sent GB", "formula GB")]
        return [f"{result['GB']:.1f}", f"{1000 * result['seconds']:,.0f}", *sent]
    if measure == "kernels":
        in_cudnn = f"{result['in_cudnn']} of {result['attentions']}" if result["in_cudnn"] else "no"
        return [
            "stored" if result["stores_scores"] else "not stored",
            "yes" if _is_in_cudnn(result) else in_cudnn,
            {None: "none", True: "whole", False: "in chunks"}[result["stores_logits"]],
        ]
    before = result["without"]
    after = result["with"]
    cells = [
        f"{before['GB']:.1f} → {after['GB']:.1f}",
        f"{1000 * before['seconds']:,.0f} → {1000 * after['seconds']:,.0f}",
    ]
    if measure == "cpu":
        cells.append(f"{result['difference']:.0e}")
    return cells


def _rows(results: Results, models: list[str], measure: str) -> str:
    rows = [["model", *COLUMNS[measure]]]
    for model in models:
        name = f"`{model}`" + (" (held out)" if model in HELD_OUT else "")
        rows.append([name, *_cells(measure, results.get(model, {}).get(measure))])
    return markdown_table(rows)


def _misses_on_three_axes(results: Results) -> str:
    """Returns a sentence for each measured model that is not right, or not divided."""
    sentences = []
    for model, measures in results.items():
        right = measures.get("right")
        if right is not None and ("error" in right or not _is_right_and_divided(right)):
            [verdict] = _cells("right", right)
            sentences.append(f'`{model}` has the verdict "{verdict}".')
    return " ".join(sentences)


def _cost_of_kernels(results: Results) -> str:
    """Returns a sentence with the ranges of memory and time, relative to a step without kernels."""
    measured = [measures["cost"] for measures in results.values() if "cost" in measures]
    costs = [cost for cost in measured if "error" not in cost]
    if not costs:
        return "This was not measured."
    memory = [cost["with"]["GB"] / cost["without"]["GB"] for cost in costs]
    time = [cost["with"]["seconds"] / cost["without"]["seconds"] for cost in costs]
    return (
        f"In {len(costs)} such models, a step needs {min(memory):.2f} to {max(memory):.2f} × the "
        f"memory of one without kernels, and {min(time):.2f} to {max(time):.2f} × its time."
    )


def _traffic_on_fsdp(results: Results) -> str:
    """Returns a sentence with the range of the bytes that devices send, relative to the formula."""
    measured = [measures["fsdp"] for measures in results.values() if "fsdp" in measures]
    ratios = [each["sent GB"] / each["formula GB"] for each in measured if "error" not in each]
    if not ratios:
        return "This was not measured."
    return f"In {len(ratios)} models, a device sends {min(ratios):.2f} to {max(ratios):.2f} × that."


def _count_right_with_kernels(results: Results) -> str:
    name = "right-with-kernels"
    measured = [measures[name] for measures in results.values() if name in measures]
    count = sum(result.get("verdict") == "right" for result in measured)
    return f"{count} of {len(measured)}"


def _by_collection(models: list[str]) -> str:
    """Returns a table with the names of some `models`, and a row for each collection."""
    rows = [["collection", "development", "held out"]]
    for collection in COLLECTIONS:
        row = [PINS[collection].split()[0].replace("==", " ")]
        prefix = f"{collection}/"
        for group in DEVELOPMENT, HELD_OUT:
            chosen = [model for model in models if model in group and model.startswith(prefix)]
            row.append(", ".join(model.removeprefix(prefix) for model in chosen))
        rows.append(row)
    return markdown_table(rows)


def failures(results: Results) -> str:
    """Returns a list of the errors and refusals."""
    lines = [
        f"- `{model}`, {measure}: `` {' '.join(cause.split())} ``"
        for model, measures in results.items()
        for measure, result in measures.items()
        if (cause := _cause(result))
    ]
    return "\n".join(lines) or "No measured model has failed."


def markdown_table(rows: list[list[str]]) -> str:
    """Returns a table whose first row is its header."""
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])
