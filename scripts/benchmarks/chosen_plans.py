"""Compares the plan that `research.shard` chooses with other sensible plans, for absent GPUs.

    python scripts/benchmarks/chosen_plans.py [--workloads lora 64b] [--rivals-from FILE] [--quick]

Each plan's step with AdamW is compiled, and `research.inspect` reads its memory and estimates its
time. The choice compiles only its own plan, and the next one if that does not fit. The benchmark
also measures the CPU time that the choice adds for Llama 3 8B, and that a second policy of remat
adds to the start with 64 B weights. It needs the extra gpu-compiler.
"""

import json
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import jax
from beside_plain_jax import FASTER_COMPILATION
from harness import results
from harness.by_hand import steps
from harness.by_hand.models import Problem
from harness.by_hand.workloads import Workload
from harness.choice_workloads import HELD_OUT, TASKS, Arguments, Task

import research
from research.cost.inspect_program import Inspection
from research.cost.topology import compiling_for
from research.errors import UserError
from research.hosts.system.hardware import GPUS
from research.parallel.library.choice.plans import Plan
from research.parallel.library.chosen import with_chosen_plan
from research.parallel.library.sharded import Sharded
from research.runs.planning.problem import settings_of

KEY = jax.eval_shape(jax.random.key, 0)
TIME = "estimated ms"
USUAL = {"zero": 3, "microbatches": 1, "remat": None}

Cost = dict[str, float | str]
"""The time and the memory of a plan, or why it is refused."""


def text_of(arguments: Arguments) -> str:
    """Returns the name of a plan, such as `fsdp 8, microbatches 4`."""
    mesh = " × ".join(f"{axis} {size}" for axis, size in arguments["mesh"].items() if size > 1)
    others = (f"{name} {arguments[name]}" for name in USUAL if arguments[name] != USUAL[name])
    return ", ".join([mesh or "1 device", *others])


def inspected(problem: Problem, sharded: Sharded, topology: str | None = None) -> Inspection:
    """Returns the inspection of a step with AdamW."""
    step = steps.step_with(sharded.value_and_grad, Workload(), steps.ADAMW)
    arguments = steps.arguments_of(problem, steps.ADAMW, sharded.mesh, sharded.shardings)
    return research.inspect(sharded.jit(step, donate_argnums=0), *arguments, topology=topology)


def figures_of(inspection: Inspection) -> Cost:
    """Returns the time and the memory of a step."""
    assert inspection.time is not None
    return {TIME: inspection.time.total * 1e3, "GB": inspection.memory.total / 1e9}


def stated(problem: Problem, arguments: Arguments, devices: list[jax.Device]) -> Sharded:
    """Returns a loss with a plan."""
    mesh = research.MeshConfig(**{"data": 1} | arguments["mesh"]).build(devices)
    sharded = research.shard(*problem, KEY, has_aux=True, **arguments | {"mesh": mesh})
    if cause := sharded._settings.cause_of_uneven_parts(sharded._rows):
        raise UserError(cause)  # the benchmark places equal shares of the batch
    return sharded


def cost_of(task: Task, arguments: Arguments) -> Cost:
    """Returns the cost of a stated plan."""
    problem = task.problem()
    try:
        if isinstance(problem, research.Experiment):
            plan = Plan(**arguments["mesh"], **{name: arguments[name] for name in USUAL})
            experiment = problem.replace(settings_of(problem, plan))
            return figures_of(research.inspect(experiment, topology=task.topology))
        with compiling_for(task.topology) as devices:
            return figures_of(inspected(problem, stated(problem, arguments, devices)))
    except UserError as error:
        return {"refused": str(error)}


def cost_of_choice(task: Task) -> Cost:
    """Returns the plan that runs without a mesh, and its cost."""
    problem = task.problem()
    if isinstance(problem, research.Experiment):
        experiment = problem.replace({"sharding.plan": "estimated"})
        inspection = research.inspect(experiment, topology=task.topology)
    else:
        inspection = inspected(problem, research.shard(*problem, KEY, has_aux=True), task.topology)
    choices = inspection.choices
    plan = {"mesh": inspection.mesh} | {name: getattr(choices, name) for name in USUAL}
    return {"plan": text_of(plan)} | figures_of(inspection)


def seconds_of_choice(task: Task) -> float:
    """Returns how much more CPU time `shard` takes without a mesh than with the chosen plan."""
    problem = task.problem()
    with compiling_for(task.topology) as devices:
        unplaced = stated(problem, {"mesh": {}}, devices[:1])._problem_on(devices[0])
        jax.clear_caches()
        began = time.process_time()
        settings = with_chosen_plan(unplaced, devices)._settings
        chosen = time.process_time()
        jax.clear_caches()
        plan = {name: getattr(settings, name) for name in (*USUAL, "shard_over_context")}
        stated(problem, {"mesh": dict(settings.mesh.shape), **plan}, devices)
        return (chosen - began) - (time.process_time() - chosen)


def seconds_of_starts(task: Task, plans: Sequence[Arguments]) -> dict[str, float]:
    """Returns the CPU time to trace, compile and inspect each plan: the shorter of two turns."""
    seconds = defaultdict[str, list[float]](list)
    for arguments in [*plans, *plans]:
        jax.clear_caches()
        began = time.process_time()
        cost_of(task, arguments)
        seconds[text_of(arguments)].append(time.process_time() - began)
    return {text: min(turns) for text, turns in seconds.items()}


def compare(name: str, known: dict[str, Cost]) -> dict[str, object]:
    """Returns the costs of a workload's plans and of the choice. `known` ones are not compiled."""
    task = TASKS[name]
    rivals = {}
    for arguments in task.plans:
        text = text_of(arguments)
        rivals[text] = rivals.get(text) or known.get(text) or cost_of(task, arguments)
        jax.clear_caches()
    chosen = cost_of_choice(task)
    usable = GPUS[task.topology.partition(":")[0]].usable_memory / 1e9
    times = {
        text: cost[TIME] for text, cost in rivals.items() if cost.get("GB", usable + 1) <= usable
    }
    best = min([*times.values(), chosen[TIME]])
    expert, plain = map(text_of, task.plans[:2])
    print(f"{name}: {chosen}", flush=True)
    return {
        "topology": task.topology,
        "is held out": name in HELD_OUT,
        "rivals": rivals,
        "chosen": chosen,
        "fits": chosen["GB"] <= usable,
        "ratio": chosen[TIME] / best,
        "ratio of the expert": times[expert] / best if expert in times else None,
        "ratio of plain fsdp": times[plain] / best if plain in times else None,
    }


def main() -> None:
    """Compiles, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--workloads", nargs="+", choices=TASKS, help="only these")
    parser.add_argument("--rivals-from", type=Path, help="result file with the other plans' costs")
    options = parser.parse_args()
    os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + FASTER_COMPILATION
    names = options.workloads or (["one-gpu"] if options.quick else list(TASKS))
    earlier = (
        json.loads(options.rivals_from.read_text())["workloads"] if options.rivals_from else {}
    )
    provenance = results.provenance()

    compared = {name: compare(name, earlier.get(name, {}).get("rivals", {})) for name in names}
    columns = "ratio", "ratio of the expert", "ratio of plain fsdp"
    rows = [
        [name, *("-" if each[column] is None else f"{each[column]:.2f}" for column in columns)]
        for name, each in compared.items()
    ]
    results.table(["time ÷ the best", "choice", "expert", "plain fsdp"], rows)
    ratios = [each["ratio"] for each in compared.values()]
    print(results.goal("workloads above 1.05 ×", sum(ratio > 1.05 for ratio in ratios), 3))
    print(results.goal("largest ratio", max(ratios), 1.2, " ×"))
    result = {"benchmark": "chosen_plans", "provenance": provenance, "workloads": compared}
    timed = names[0] if options.quick else "llama-8b"
    seconds = seconds_of_choice(TASKS[timed])
    result["CPU seconds of the choice"] = seconds
    print(results.goal(f"CPU time of the choice for {timed}", seconds, 10, " s"))
    if "64b" in names:
        one_policy, *_, two_policies = TASKS["64b"].plans
        starts = seconds_of_starts(TASKS["64b"], [one_policy, two_policies])
        result["CPU seconds of a start"] = starts
        print("CPU seconds of a start:", starts)
    if options.output or not options.workloads:  # a part must not replace the published whole
        results.write("chosen_plans", result, options)


if __name__ == "__main__":
    main()
