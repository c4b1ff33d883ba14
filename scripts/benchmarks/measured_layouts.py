"""Judges the ranking of plans by the stopwatch of Hugging Face's Ultra-Scale Playbook.

    python scripts/benchmarks/measured_layouts.py [--quick]

The Playbook has timed Nanotron on 8 to 512 H100s. A group is one model on one number of GPUs. In
each group, the formulas rank the layouts that have run, from a trace of a Llama of that size.
The benchmark divides the measured time of their pick by the best one. It needs the file
`ultrascale_playbook_h100.csv` in $RESEARCH_DATA, whose first lines name its source.
"""

import csv
import os
import statistics
from collections import defaultdict
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import jax
from harness import REPOSITORY, results

import research
from research.hosts.system.hardware import GPUS
from research.parallel.library.choice.choosing import PROMISING, Choice, of_many_kinds
from research.parallel.library.choice.machine import Machine
from research.parallel.library.choice.plans import Plan
from research.parallel.library.choice.ranking import Formulas
from research.parallel.library.choice.timing import TIMED
from research.runs.planning.inspect import data_for_shapes
from research.runs.planning.problem import problem_of

FITTED = "1B", "8B"
"""The sizes on which `DOUBT_OF_STAGES` and the order of the shortlist were selected."""

Row = dict[str, str]


class Ratios(NamedTuple):
    """Measured times in a group, each divided by the best one."""

    pick: float
    shortlist: float
    """The ratio of the best among the plans that a stopwatch would get."""
    least_parallelism: float
    """The ratio of the layout with the fewest devices for one copy of the model."""


def formulas_for(row: Row) -> Formulas:
    """Returns the formulas for the model of a `row`."""
    sizes = {f"model.{name}": int(row[name]) for name in ("layers", "width", "heads", "hidden")}
    sizes["model.key_value_heads"] = int(row["heads"])
    sizes["model.vocabulary_size"] = int(row["vocabulary"])
    sizes |= {"data.context": int(row["sequence"]), "data.batch": int(row["batch"])}
    llama = research.Experiment.load(REPOSITORY / "configs" / "llama3_8b.py")
    llama = llama.replace(sizes | {"model.tied_head": row["tied"] == "1", "model.remat": "none"})
    llama = llama.replace(mesh=research.MeshConfig())
    problem = problem_of(llama, data_for_shapes(llama), jax.devices()[0])
    return Choice(problem, Machine.absent(GPUS["h100"], 512)).formulas


def plan_of(row: Row) -> Plan:
    """Returns a layout as a plan. ZeRO-1 shards the optimizer's state over all of `data`."""
    copies = int(row["data"])
    plan = Plan(int(row["stage"]), tensor=int(row["tensor"]), microbatches=int(row["microbatches"]))
    if row["zero"] == "1" and copies > 1:
        return plan._replace(fsdp=copies, zero=1)
    return plan._replace(data=copies)


def has_whole_batch(row: Row) -> bool:
    """Returns whether a layout has trained on the batch of its group."""
    rows = int(row["data"]) * int(row["rows_per_microbatch"]) * int(row["microbatches"])
    return rows == int(row["batch"])


def judge(formulas: Formulas, rows: list[Row]) -> Ratios:
    """Returns the ratios of one group. A layout that was timed twice counts with its median."""
    times = defaultdict[Plan, list[float]](list)
    for row in rows:
        times[plan_of(row)].append(float(row["seconds"]))
    seconds = {plan: statistics.median(each) for plan, each in times.items()}
    ranking = formulas.ranked(seconds)
    shortlist = islice(of_many_kinds(ranking[0], lambda: ranking, PROMISING), TIMED)
    simplest = min(
        seconds,
        key=lambda plan: (plan.stage * plan.tensor, plan.stage, plan.microbatches, -plan.zero),
    )
    best = min(seconds.values())
    return Ratios(
        pick=seconds[ranking[0].plan] / best,
        shortlist=min(seconds[estimate.plan] for estimate in shortlist) / best,
        least_parallelism=seconds[simplest] / best,
    )


def main() -> None:
    """Prints a table, and writes the result."""
    options = results.parser(__doc__).parse_args()
    path = Path(os.environ["RESEARCH_DATA"], "ultrascale_playbook_h100.csv")
    lines = (line for line in path.read_text().splitlines() if not line.startswith("#"))
    rows = [*csv.DictReader(lines)]
    timed = [row for row in rows if row["outcome"] == "ran"]
    usable = [*filter(has_whole_batch, timed)]
    print(f"of {len(rows):,} layouts, {len(timed):,} ran, and {len(usable):,} on the whole batch")

    groups = defaultdict[str, defaultdict[int, list[Row]]](lambda: defaultdict(list))
    for row in usable:
        groups[row["model"]][int(row["gpus"])].append(row)
    judged: dict[tuple[str, int], Ratios] = {}
    for model, by_gpus in islice(groups.items(), 1 if options.quick else None):
        formulas = formulas_for(next(iter(by_gpus.values()))[0])
        judged |= {(model, gpus): judge(formulas, group) for gpus, group in by_gpus.items()}

    table = [
        [f"{model} on {gpus}", *(f"{x:.2f}" for x in each)]
        for (model, gpus), each in judged.items()
    ]
    results.table(["time ÷ the best", "our pick", "our shortlist", "least parallelism"], table)
    summary = {}
    for name, is_fitted in {"fitted": True, "held out": False}.items():
        chosen = [each for (model, _), each in judged.items() if (model in FITTED) == is_fitted]
        columns = dict(zip(Ratios._fields, zip(*chosen, strict=True), strict=False))
        summary[name] = {
            column: {"median": statistics.median(values), "largest": max(values)}
            for column, values in columns.items()
        }
        print(name, summary[name])
    named = {f"{model} on {gpus}": each._asdict() for (model, gpus), each in judged.items()}
    result = {"benchmark": "measured_layouts", "provenance": results.provenance()}
    results.write("measured_layouts", result | {"groups": named, "summary": summary}, options)


if __name__ == "__main__":
    main()
