"""Writes the page of the architectures from their results."""

import re
from collections.abc import Callable
from pathlib import Path
from string import Template

from harness.architectures.models import BY_HAND, DEVELOPMENT, HELD_OUT, MODELS
from harness.public.page import NOT_MEASURED, Results, failures, markdown_table
from research import Tree

TEMPLATE = Path(__file__).with_name("page.txt")
BALANCED = 0.4
"""The largest share of one device's FLOPs that the busiest of four stages should have."""


def page_of(stored: dict[str, Tree]) -> str:
    """Returns the Markdown for the content of a result file."""
    results = stored["models"]
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        totals=markdown_table(totals(results)),
        models=markdown_table(_models(results)),
        by_hand=markdown_table(_by_hand(results)),
        failures=failures(results),
        jax=stored["provenance"]["versions"]["jax"],
    )


def totals(results: Results) -> list[list[str]]:
    """Returns a table with a header: how many of the measured models meet each aim."""
    aims: list[tuple[str, list[str], Callable[..., bool]]] = [
        (
            f"the busiest of 4 stages has at most {BALANCED:.2f} of the FLOPs",
            ["plain", "stages"],
            lambda plain, stages: max(stages["flops"]) <= BALANCED * plain["flops"],
        ),
        (
            "`remat=True` saves fewer activations",
            ["plain", "remat"],
            lambda plain, remat: remat["saved GB"] < plain["saved GB"],
        ),
        ("plain JAX's gradients", ["right"], lambda right: right["verdict"] == "right"),
    ]
    table = [["", "development", "held out", "all"]]
    for title, measures, is_met in aims:
        row = [title]
        for models in DEVELOPMENT, HELD_OUT, MODELS:
            outcomes = [_outcome(results.get(model, {}), measures, is_met) for model in models]
            missing = outcomes.count(NOT_MEASURED)
            cell = f"{outcomes.count(True)} of {len(models) - missing}"
            row.append(f"{cell} ({missing} {NOT_MEASURED})" if missing else cell)
        table.append(row)
    return table


def _outcome(result: Tree, measures: list[str], function: Callable[..., Tree]) -> Tree:
    """Returns `function` of the results of some `measures`, or the reason why it has no value."""
    if any("error" in result.get(measure, {}) for measure in measures):
        return "fails"
    if not all(measure in result for measure in measures):
        return NOT_MEASURED
    return function(*(result[measure] for measure in measures))


def _models(results: Results) -> list[list[str]]:
    columns = {
        "microbatch": (["plain"], lambda plain: str(plain["rows"])),
        "FLOPs": (["plain", "stages"], _flops),
        "weights, stored and in use": (["plain", "stages"], _weights),
        "saved GB, plain → remat": (["plain", "remat"], _saved),
        "gradients": (["right"], "{0[verdict]} ({0[difference]:.0e})".format),
    }
    rows = [["model", "realistic size", *columns]]
    for model, size in MODELS.items():
        name = f"`{model}`" + (" (held out)" if model in HELD_OUT else "")
        cells = [_outcome(results.get(model, {}), *column) for column in columns.values()]
        rows.append([name, size, *cells])
    return rows


def _flops(plain: Tree, stages: Tree) -> str:
    return f"{max(stages['flops']) / plain['flops']:.2f}"


def _weights(plain: Tree, stages: Tree) -> str:
    if not stages["weights"]:
        return "no pipeline"
    stored = stages["weights"] / plain["weights"]
    fullest = re.search(r"the fullest uses (\d+)%", " ".join(stages["summary"]))
    return f"{stored:.2f}, {int(fullest[1]) / 100:.2f}" if fullest else f"{stored:.2f} (one list)"


def _saved(plain: Tree, remat: Tree) -> str:
    return f"{plain['saved GB']:.3g} → {remat['saved GB']:.3g}"


def _by_hand(results: Results) -> list[list[str]]:
    def comparison(key: str, scale: float) -> Callable[[Tree, Tree], str]:
        return lambda hand, ours: (
            f"{scale * hand[key]:.3g} → {scale * ours[key]:.3g} ({ours[key] / hand[key]:.2f} ×)"
        )

    rows = [["model", "GB, by hand → `remat=True`", "estimated ms, by hand → `remat=True`"]]
    for model in BY_HAND:
        columns = comparison("GB", 1), comparison("seconds", 1000)
        cells = [_outcome(results.get(model, {}), ["by_hand", "compiled"], c) for c in columns]
        rows.append([f"`{model}`", *cells])
    return rows
