"""The planner predicts the programs that XLA compiles, and chooses a fast one.

`scripts/compile_plans.py` has stored their facts in `compiled.json`.
"""

import json
import re
from functools import cache

import pytest

from research.cost.planner.workload import ORDER
from research.hosts.system.hardware import GPUS
from research.runs.planning.plan import configured_plan, setting_of
from scripts import compile_plans
from scripts.compile_plans import HELD_OUT, RESULT, SEARCHES, experiment_of, first_choice

ROWS = json.loads(RESULT.read_text())
UNSEEN = [
    number
    for number, row in enumerate(ROWS)
    if (row["experiment"], row["topology"], row["plan"]) in HELD_OUT
]
SEEN = [number for number in range(len(ROWS)) if number not in UNSEEN]
LIMITS = {"flops": 0.15, "bytes": 0.15, "sent": 0.15, "memory": 0.15, "seconds": 0.10}
"""Accepted errors. A larger one could hide a plan that is faster, or that does not fit."""


@cache
def plan_of(number):
    row = ROWS[number]
    experiment = experiment_of(f"{row['experiment']} {row['plan']}")
    name, devices = row["topology"].split(":")
    return configured_plan(experiment, setting_of(experiment, GPUS[name]), int(devices))


def errors_of(number):
    plan, row = plan_of(number), ROWS[number]
    planned = vars(plan.counts) | {"memory": plan.memory.total, "seconds": plan.time.total}
    return {name: (value + 1e-9) / (row[name] + 1e-9) - 1 for name, value in planned.items()}


@pytest.mark.parametrize("number", SEEN)
def test_a_plan_has_the_work_the_memory_and_the_time_of_its_program(number):
    errors = errors_of(number)
    assert {name: error for name, error in errors.items() if abs(error) > LIMITS[name]} == {}
    assert plan_of(number).lower_bound < plan_of(number).time.total


def test_the_programs_split_every_axis():
    meshes = [plan_of(number).division.mesh for number in range(len(ROWS))]
    assert all(sum(mesh[axis] > 1 for mesh in meshes) >= 3 for axis in ORDER)


@pytest.mark.parametrize(("words", "topology"), SEARCHES)
def test_the_first_choice_fits_and_is_within_10_percent_of_the_best_program(words, topology):
    usable = GPUS[topology.split(":")[0]].usable_memory
    seconds = {
        row["plan"]: row["seconds"]
        for row in ROWS
        if (row["experiment"], row["topology"]) == (words, topology) and row["memory"] <= usable
    }
    choice = first_choice(words, topology)
    assert choice in seconds and len(seconds) >= 3, "run scripts/compile_plans.py"
    assert seconds[choice] <= 1.1 * min(seconds.values())


@pytest.mark.parametrize(("numbers", "name"), [(SEEN, "programs"), (UNSEEN, "held-out programs")])
def test_the_documentation_states_the_largest_errors(numbers, name):
    text = (compile_plans.ROOT / "docs" / "estimates.md").read_text()
    errors = [errors_of(number) for number in numbers]
    largest = (max((each[fact] for each in errors), key=abs) for fact in LIMITS)
    stated = re.search(rf"^\| (\d+) {name} \| (.*) \|$", text, re.M)
    assert int(stated[1]) == len(numbers)
    assert stated[2] == " | ".join(f"{100 * error:+.0f} %" for error in largest)
