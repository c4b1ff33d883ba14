"""The formulas of the ranking stay near the programs that XLA compiles for our transformer.

They know it only from its trace. `scripts/compile_plans.py` has stored the programs' facts.
"""

import json
import re
from functools import cache
from statistics import median

import pytest

from research.hosts.system.hardware import GPUS
from scripts import compile_plans
from scripts.compile_plans import RESULT, SEARCHES, planning_of

ROWS = json.loads(RESULT.read_text())
FACTS = "sent", "memory", "seconds"


@cache
def plan_of(number):
    row = ROWS[number]
    return planning_of(f"{row['experiment']} {row['plan']}", row["topology"]).configured


def errors_of(number):
    plan = plan_of(number)
    planned = plan.counts._asdict() | {"memory": plan.memory.total, "seconds": plan.time.total}
    return {
        name: (planned[name] + 1e-9) / (ROWS[number][name] + 1e-9) - 1 for name in (*FACTS, "flops")
    }


def numbers_of(search):
    return [n for n, row in enumerate(ROWS) if (row["experiment"], row["topology"]) == search]


@pytest.mark.parametrize(
    "search",
    [
        pytest.param(search, marks=() if "gpt2" in search[0] else pytest.mark.exhaustive)
        for search in SEARCHES
    ],
    ids=" ".join,
)
def test_the_formulas_pick_a_program_within_10_percent_of_the_best(search):
    usable = GPUS[search[1].split(":")[0]].usable_memory
    fitting = [number for number in numbers_of(search) if ROWS[number]["memory"] <= usable]
    pick = min(fitting, key=lambda number: plan_of(number).time.total)
    assert len(fitting) >= 3
    assert ROWS[pick]["seconds"] <= 1.1 * min(ROWS[number]["seconds"] for number in fitting)


def test_the_formulas_count_the_experts_and_their_messages():
    [number] = [
        n
        for n, row in enumerate(ROWS)
        if row["experiment"] == "mixtral_8x7b --data.batch 64"
        and "--mesh.fsdp 8 --mesh.expert 8" in row["plan"]
    ]
    errors = errors_of(number)
    # The formulas halve a causal attention, and the experts are 2/3 of all FLOPs.
    assert abs(errors["flops"]) < 0.2
    assert abs(errors["sent"]) < 0.15


@pytest.mark.exhaustive
def test_the_documentation_states_the_errors():
    text = (compile_plans.ROOT / "docs" / "estimates.md").read_text()
    errors = [errors_of(number) for number in range(len(ROWS))]
    typical = [f"{100 * median(abs(each[fact]) for each in errors):.0f} %" for fact in FACTS]
    largest = [f"{100 * max((each[fact] for each in errors), key=abs):+.0f} %" for fact in FACTS]
    stated = re.findall(r"^\| (?:median|largest) of 51 programs \| (.*) \|$", text, re.M)
    assert stated == [" | ".join(typical), " | ".join(largest)]
