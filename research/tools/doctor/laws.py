"""The checks of `research doctor --laws`, named LAW-CASE: small runs on all devices.

layout        the losses and the state of 4 steps on all devices, with those on one device
resume        steps after a checkpoint and a new compilation, with an unbroken run, bit for bit
replica       a device's models side by side, with the same models one after another
partitioning  random operations of one kind on the devices of a process, with one device
time          a data-parallel step of GPT-2 in bfloat16, with our estimate
"""

from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, get_args, get_type_hints

import jax

from research.algorithms import DPSGD, AsyncSGD, DeepEnsemble, DiLoCo, FedAvg
from research.data import IID
from research.errors import UserError
from research.experiment import SGD, Experiment, PipelineConfig, RunConfig, TableConfig, TextConfig
from research.hosts.system.hardware import hardware_of
from research.models import MLPConfig, TransformerConfig
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.step_time import step_time
from research.parallel.layer_stacks.rows import LayerOrder, rows_of
from research.parallel.library.choice.timing import time_steps
from research.parallel.spmd.mesh import AXES, MeshConfig, describe
from research.run_folder.storage.arrays.translation import leaf_name
from research.runs.preparation.chosen_plan import start_trial
from research.runs.preparation.setup import RunSetup
from research.tools.checks.laws import compare, compare_resumed
from research.tools.checks.trial import Steps, first_steps
from research.tools.doctor.numerics import RUN, random_setup
from research.tools.doctor.partitioning import compare_operation, drawn
from research.tools.doctor.random_operations import KINDS

FAMILIES: dict[str, Any] = {
    "diloco": lambda n: DiLoCo(period=2, replicas=n, schedule="scan"),
    "async-sgd": lambda n: AsyncSGD(workers=n),
    "deep-ensemble": lambda n: DeepEnsemble(members=n, schedule="scan"),
    "fedavg": lambda n: FedAvg(partition=IID(2 * n), clients_per_round=n, schedule="scan"),
}
"""An algorithm of each family that has several models, by their number."""


def _names(kind: Any) -> list[str]:
    return [kind] if isinstance(kind, str) else [n for each in get_args(kind) for n in _names(each)]


STAGES = [f"stage-{name}" for name in _names(get_type_hints(PipelineConfig)["schedule"])]
CASES = [*(axis for axis in AXES if axis not in ("replica", "stage")), *STAGES, *FAMILIES, "dp-sgd"]
CHECKS = [f"{law}-{case}" for case in CASES for law in ("layout", "resume")]
CHECKS += [*(f"replica-{n}" for n, of in FAMILIES.items() if hasattr(of(2), "schedule")), "time"]
CHECKS += [f"partitioning-{kind}" for kind in KINDS]
SAMPLE = 8
"""Number of random operations in a check of the partitioning."""


def select(words: list[str]) -> dict[str, bool]:
    """Returns for each check whether its name has one of the `words`. No words select all."""
    found = {word: [name for name in CHECKS if f"-{word}-" in f"-{name}-"] for word in words}
    if wrong := [word for word in words if not found[word]]:
        known = ", ".join(["layout", "resume", "replica", "partitioning", "time", *CASES])
        raise UserError(f"--laws {wrong[0]} names no check: use {known}, or a pair as layout-fsdp")
    return {name: not words or any(name in each for each in found.values()) for name in CHECKS}


def check(name: str, folder: str | None) -> dict[str, Any]:
    """Returns a check's verdict, or why it is `skipped`. All processes share the `folder`."""
    if name == "time":
        return _timed()
    law, case = name.split("-", 1)
    if law == "partitioning":
        return _partitioned(case)
    runs_alone = law != "layout" and case in ("data", "expert", "dp-sgd", *FAMILIES)
    if jax.device_count() == 1 and not runs_alone:
        return {"skipped": "it needs several devices"}
    if law == "resume" and not folder:
        return {"skipped": "it needs a folder that all hosts can use"}
    experiment: Any = _experiment(case)
    with jax.default_matmul_precision("highest"):  # the rounding of TF32 would hide small faults
        setup, steps = _trained(experiment)
        if law == "resume":
            verdict = compare_resumed(setup, random_setup(experiment), Path(str(folder), name))
        elif law == "replica":
            together = replace(experiment, algorithm=replace(experiment.algorithm, schedule="vmap"))
            verdict = compare(_trained(together)[1], steps, "with one model after another")
        else:
            alone = replace(experiment, mesh=MeshConfig(data=1), pipeline=PipelineConfig())
            _, expected = _trained(replace(alone, optimizer=_experiment("data").optimizer))
            in_order = partial(_as_on_one_device, setup.training.engine.single.orders)
            states = jax.tree.map_with_path(in_order, steps.states, expected.states)
            verdict = compare(steps._replace(states=states), expected)
    return {"mesh": describe(setup.mesh), "problem": verdict[0], "difference": verdict[1]}


def _partitioned(kind: str) -> dict[str, object]:
    devices = jax.local_device_count()
    if devices == 1:
        return {"skipped": "it needs several devices in one process"}
    cases = [drawn(seed, [kind], devices) for seed in range(SAMPLE)]
    verdicts = [*map(compare_operation, cases)]
    pairs = zip(cases, verdicts, strict=True)
    problems = (f"{each.wrong[0]} differs for {case}" for case, each in pairs if each.wrong)
    return {
        "mesh": f"up to {min(devices, 8)} devices",
        "problem": next(problems, None),
        "difference": max(verdict.difference for verdict in verdicts),
    }


def _as_on_one_device(orders: dict[str, LayerOrder], path: Any, found: Any, like: Any) -> Any:
    """Returns an array of a state without the rounds and the order in which stages store it."""
    for name, order in orders.items():
        if leaf_name(path).endswith(f".{name}"):
            return found.reshape(-1, *like.shape[1:])[[*rows_of(order)]]
    return found.reshape(like.shape)


def _experiment(case: str) -> Experiment:
    count = jax.device_count()
    size = next((factor for factor in range(2, count) if count % factor == 0), count)
    model = TransformerConfig(layers=2 * size, width=16 * size, heads=2 * size, dropout=0.1)
    # Adam and clipping would hide a wrong scale of the gradients.
    optimizer = SGD(learning_rate=0.05, schedule="constant", momentum=0.9, clip=None)
    text = TextConfig(context=8 * size, batch=4 * count, vocabulary_size=32 * size)
    axis, _, schedule = case.partition("-")
    parts: dict[str, Any] = {"model": model, "data": text, "optimizer": optimizer, "run": RUN}
    if axis == "stage":
        parts["pipeline"] = PipelineConfig(schedule)  # type: ignore[arg-type]
        parts["optimizer"] = replace(optimizer, microbatches=2 * size)
    elif axis == "expert":  # with large weights, rounding rarely changes the choice of an expert
        parts["model"] = replace(model, layers=1, experts=4 * size, initial_deviation=0.2)
    elif axis not in AXES:
        parts["model"] = MLPConfig(widths=(32 * size,), activation="tanh", dropout=0.1)
        parts["data"] = TableConfig(batch=4 * count)
        private = DPSGD(noise_multiplier=1.0, microbatch=2 * count, seed=5)
        parts["algorithm"] = FAMILIES[case](2 * size) if case in FAMILIES else private
        axis = "replica" if case in FAMILIES else "data"
    return Experiment(**parts, mesh=MeshConfig(**{axis: size, "data": -1}))


@cache
def _trained(experiment: Experiment) -> tuple[RunSetup, Steps]:
    setup = random_setup(experiment, jax.local_devices()[:1] if experiment.mesh.data == 1 else None)
    return setup, first_steps(setup, 4, keep=True)


def _timed() -> dict[str, Any]:
    """Times a data-parallel step of GPT-2 in bfloat16, or of the laws' transformer on CPUs."""
    experiment, model = _experiment("data"), "a tiny transformer"
    if jax.default_backend() != "cpu":
        gpt2 = TransformerConfig(layers=12, width=768, heads=12, dtype="bfloat16")
        text = TextConfig(context=1024, batch=2 * jax.device_count(), vocabulary_size=50304)
        experiment, model = Experiment(gpt2, text, run=RunConfig(compilation_cache=False)), "GPT-2"
    setup = random_setup(experiment)
    mesh, training, gpu = setup.mesh, setup.training, hardware_of(jax.devices()[0].device_kind)
    times = time_steps({model: partial(start_trial, setup)})
    estimate = gpu and step_time(parse(training.program_text()), mesh.shape, gpu).total
    seconds = {"seconds": times[model], "estimated_seconds": estimate}
    return {"mesh": describe(mesh), "model": model, **seconds}
