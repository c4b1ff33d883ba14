"""The cost of a step. `research inspect` reads it from the compiled step, without running it."""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax
from jax.sharding import Mesh
from jax.stages import Lowered

from research.algorithms import Synchronous
from research.base.configuration import is_shipped, short_repr
from research.base.formats import Json
from research.cost.inspect_program import (
    Choices,
    CompiledStep,
    Load,
    inspect,
)
from research.cost.step import Step
from research.cost.topology import compiling_for
from research.data import Dataset, TextConfig, load_data, shapes_only
from research.errors import UserError
from research.experiment import Experiment, TokensConfig
from research.hosts.group.log import errors_as_warnings, spinner
from research.hosts.system.hardware import Hardware
from research.models.specification import Specification
from research.models.wrapping.compute import shares_settings
from research.parallel.spmd.compilation import compile_program
from research.recipe.findings import unreached
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.json_files import read_json
from research.run_folder.timing.profiler import check_profile
from research.runs.planning.problem import defaults_of, value_of
from research.runs.plots.inspection import InspectionView
from research.runs.preparation.chosen_plan import chooses_plan, setup_with_chosen_plan
from research.runs.preparation.memory_budget import setup_within_budget
from research.runs.preparation.saved_experiment import own_source, saved_experiment
from research.runs.preparation.setup import RunSetup
from research.runs.preparation.summary import inferred, unsplit_weights
from research.runs.results.sample import context_of

NOT_MEASURED = (
    "--algorithm.schedule auto chooses by measuring, but inspect runs nothing: scan is used here"
)
LESS_MEMORY = (
    "use more devices, a smaller --data.batch, more --optimizer.microbatches or --model.remat "
    "(in your own model, --compute.remat full and --compute.dtype bfloat16)"
)
STORED_SCORES = (
    "attention at {} stores its scores, which grow with the square of the context: with "
    "--compute.fused-attention True, it gets a kernel from 128 tokens on GPUs, and else above 1,024"
)
EXAMPLES = 2**16
"""Assumed number of training examples for each example of a batch, if the data is not loaded."""


def inspect_experiment(experiment: Experiment, topology: str | None = None) -> InspectionView:
    """Returns the cost of a step of `experiment` on the devices of this process.

    With a `topology` such as h200:16 (GPUs) or v5e:2x4 (TPUs), the step is compiled for these
    devices, which need not exist.
    Data is loaded only if the algorithm needs it, for example for the number of examples of each
    client. Raises UserError if the step cannot be compiled.
    """
    experiment.check()
    algorithm = experiment.algorithm
    if algorithm.varying_steps:
        raise UserError(
            "the batches of this algorithm have random sizes, so its steps have no fixed cost: "
            "inspect the same model with --algorithm synchronous or fedavg"
        )
    if topology is None:
        return inspect_on(experiment, None)
    with compiling_for(topology) as devices:
        return inspect_on(experiment, devices)


def inspect_on(
    experiment: Experiment, devices: Any, data: Dataset | None = None, gpu: Hardware | None = None
) -> InspectionView:
    """Returns the cost of the largest step on `devices`. A planner gives the rates of its `gpu`."""
    mesh = None if chooses_plan(experiment) else experiment.mesh.build(devices)
    with spinner("reading data"):
        shapes = data or data_for_shapes(experiment)
        build = partial(RunSetup, data=shapes)
        if mesh is None:
            devices = devices or jax.devices()
            run = setup_with_chosen_plan(experiment, shapes, devices, build, may_time=False)
        else:
            run = setup_within_budget(experiment, partial(build, mesh=mesh))
    mesh = run.mesh
    chosen = {path: value_of(run.experiment, path) for path in defaults_of(experiment)}
    experiment = experiment.replace(chosen).replace({"compute": run.experiment.compute})
    training, engine = run.training, run.training.engine
    first, batch = largest_batch(experiment)
    with jax.set_mesh(mesh), spinner("compiling"):
        lower = training.lower
        if first:
            later = engine.abstract_state, training.abstract_batch(first)
            lower = partial(training.programs.step.lower, *later)
        compiled = compile_step(lower, mesh, training.deterministic)
    step = Step.of(engine, experiment.model, batch, experiment.pipeline)
    examples = training.batches.examples * batch // experiment.data.batch
    load = Load(examples, training.mean_client_steps)
    inspection = inspect(compiled, step, run.data.unit, load, gpu)
    warnings = inspection.warnings
    if not is_shipped(type(experiment.model)):
        with jax.set_mesh(mesh):  # nothing may compute here: the devices need not exist
            warnings += (*unreached(step.single),)
            place = step.single.built.traits.scores
            if place and all(note.place != place for note in step.single.notes):
                warnings += (STORED_SCORES.format(place),)
    if first:
        warnings += (f"this step has the largest batch of --run.batch-schedule, {batch:,}",)
    if run.experiment.algorithm.schedules(engine.models_per_device):
        warnings += (NOT_MEASURED,)
    passes = {}
    with jax.set_mesh(mesh), errors_as_warnings("the summary of the model is incomplete"):
        if gpu is None:
            passes = inferred(run)
            warnings += (*unsplit_weights(run),)
    return replace(
        InspectionView(**vars(inspection)),
        warnings=warnings,
        derived=run.derived,
        passes=passes,
        choices=_choices(experiment, step),
        settings=setting_texts(experiment),
    )


def _choices(experiment: Experiment, step: Step) -> Choices:
    """Returns the settings of `experiment` that a suggestion may change."""
    if is_shipped(type(model := experiment.model)) or shares_settings(model):
        section = "model"
        remat = getattr(model, "remat", None)
        may_recompute = remat is not None
        may_narrow = getattr(model, "dtype", None) == "float32"
        has_own_scan = True
    else:
        section = "compute"
        remat = experiment.compute.remat
        may_recompute = True
        may_narrow = experiment.compute.dtype is None
        has_own_scan = experiment.compute.scan or not step.single.built.stack.members
    # Otherwise, another division of the batch would change the results.
    may_divide = isinstance(experiment.algorithm, Synchronous) and step.single.sees_whole_batch
    return Choices(
        section=section,
        rows=math.gcd(*experiment.batch_sizes.parts.values()) if may_divide else None,
        microbatches=step.microbatches,
        zero=step.single.layout.zero,
        remat=remat,
        may_recompute=may_recompute,
        may_narrow=may_narrow,
        has_own_scan=has_own_scan,
        gathers_16_bits=step.itemsize == 2,
    )


def setting_texts(value: object, path: str = "") -> dict[str, str]:
    """Returns all settings in a record or a dict as Python code, by their paths."""
    if isinstance(value, Mapping):
        texts = {}
        entries = {f"{path}[{key!r}]" if path else key: item for key, item in value.items()}
    elif is_dataclass(value) and not isinstance(value, type):
        texts = {path: type(value).__name__}
        names = (field.name for field in fields(value) if field.repr)
        entries = {f"{path}.{name}".lstrip("."): getattr(value, name) for name in names}
    else:
        return {path: short_repr(value)}
    for name, entry in entries.items():
        texts |= setting_texts(entry, name)
    return texts


def largest_batch(experiment: Experiment) -> tuple[int, int]:
    """Returns the first step that has the largest batch, and the size of that batch."""
    return max(experiment.batch_sizes.parts.items(), key=lambda part: part[1])


def stated_shapes(experiment: Experiment) -> Any:
    """Returns a function that gives the specification without the examples, or None."""
    data, size = experiment.data, getattr(experiment.model, "vocabulary_size", None)
    if type(data) is TokensConfig and size and data.unit is None:
        return lambda: Specification((data.context,), size)
    return getattr(data, "specification", None)  # users need not define it


def stated_unit(experiment: Experiment) -> Literal["tokens", "examples"]:
    """Returns the unit of data that state their shapes, without loading them."""
    return "tokens" if isinstance(experiment.data, TextConfig | TokensConfig) else "examples"


def data_for_shapes(experiment: Experiment) -> Dataset:
    """Returns data with which a step can be compiled. Loads examples only if it needs them."""
    describe = stated_shapes(experiment)
    if experiment.algorithm.needs_data or experiment.algorithm.varying_steps or describe is None:
        return experiment.algorithm.prepare_data(load_data(experiment.data), experiment.run.seed)
    return shapes_only(describe(), stated_unit(experiment), EXAMPLES * experiment.data.batch)


def compile_step(
    lower: Callable[[], Lowered], mesh: Mesh, deterministic: bool = False
) -> CompiledStep:
    """Lowers and compiles a step. Raises UserError if the compiler finds no room for it."""
    began = time.perf_counter()
    lowered = lower()
    # Lowering has already compiled a pipeline whose program must be checked.
    lowering_ended = time.perf_counter() - getattr(lowered, "compiling_seconds", 0.0)
    try:
        with jax.set_mesh(mesh):
            compiled = compile_program(lowered, deterministic)
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        reason = " ".join(str(error).split(":", 1)[1].split())[:300]
        raise UserError(
            f"the step does not fit into the memory of these devices: {reason}; {LESS_MEMORY}"
        ) from error
    return CompiledStep(compiled, lowering_ended - began, time.perf_counter() - lowering_ended)


# Measured in a run --------------------------------------------------------------------------------


def _check_tasks(setup: RunSetup) -> None:
    config, tokenizer = setup.experiment.run, setup.data.tokenizer
    if not config.tasks:
        if config.task_folder is not None or config.task_examples is not None:
            raise UserError(
                "--run.task-folder and --run.task-examples need --run.tasks: name the tasks, or "
                "set both to None"
            )
        return
    if tokenizer is None:
        raise UserError(
            f"--run.tasks scores language models, but the data {setup.data.name} have no "
            "tokenizer: leave it out, or train on text"
        )
    single = setup.training.engine.single
    if single.built.has_own_objective and not single.built.structure.is_model:
        raise UserError(
            "--run.tasks needs a model that maps tokens to logits, but only your objective can "
            "call this module: score it in --on-evaluation"
        )
    with spinner("reading tasks"):
        for task in setup.tasks():
            task.check_length(tokenizer, context_of(setup.experiment, setup.data.specification))


def check_measurements(setup: RunSetup) -> None:
    """Raises UserError if a run cannot follow `--run.log-layers`, `--run.profile` or
    `--run.tasks`."""
    _check_tasks(setup)
    config, training = setup.experiment.run, setup.training
    if (config.log_layers or config.profile) and not training.has_examples:
        raise UserError(
            "--run.log-layers and --run.profile need the examples, which stay at the sites: leave "
            "them out, or simulate the clients with `research train`"
        )
    if config.log_layers and training.account is not None:
        raise UserError(
            "--run.log-layers True logs gradients without noise, which the ε of a private run does "
            "not cover: use --run.log-layers False"
        )
    if config.profile:
        check_profile(config.profile, config.steps)


def profile_of(folder: RunFolder) -> Json:
    """Returns a run's `profile.json`, if any. Raises UserError if an own loop has none."""
    profile = read_json(folder.path / "profile.json")
    if folder.is_of_own_loop and not profile:
        raise UserError(
            f"{folder.place} is the run of your own loop, and has no trace: pass profile=(10, 15) "
            "to `open_run`, or call `research.inspect(step, ...)` in your script"
        )
    return profile


@contextmanager
def traced_run(path: Path, has_devices: bool) -> Iterator[Experiment]:
    """Yields the experiment of a run. It has the mesh of the run's trace, or of its last steps,
    unless the caller `has_devices` of its own."""
    folder = RunFolder.existing(path)
    with own_source(folder):
        experiment = saved_experiment(folder, callbacks=False)
        sizes = (profile_of(folder) or read_json(folder.path / "step.json")).get("mesh")
        if sizes and not has_devices:
            experiment = replace(experiment, mesh=replace(experiment.mesh, **sizes))
        yield experiment
