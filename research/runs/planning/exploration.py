"""`research.inspect` and `research.plan`: the commands' results, for scripts and notebooks."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial, wraps
from pathlib import Path
from typing import Any

import jax

from research.base import Tree
from research.base.configuration import is_shipped, normalized
from research.cost.plans import Plan, Planning
from research.cost.topology import devices_of
from research.errors import UserError
from research.experiment import Experiment, MeshConfig
from research.hosts.system.hardware import GPUS, Hardware
from research.methods.around_step import AlgorithmStep
from research.models.wrapping.compute import shares_settings
from research.parallel.jaxprs.strict_flags import no_strict_flags
from research.parallel.spmd.mesh import AXES
from research.parallel.steps.jit import Jit
from research.runs.planning.inspect import inspect_experiment, setting_texts, traced_run
from research.runs.planning.inspect_shard import inspect_jit, inspect_step, inspect_whole_step
from research.runs.planning.plan import hardware_named, plan_experiment, with_options
from research.runs.planning.plan_of_loss import plan_loss, problem_of_loss, problem_of_step
from research.runs.plots.console import ProgressBar, as_html
from research.runs.plots.inspection import InspectionView
from research.runs.plots.inspection_comparison import Compared, MeshComparison
from research.runs.plots.planning import report
from research.runs.plots.shardings import mesh_text

LINES_IN_KEY = "jax_compilation_cache_include_metadata_in_key"
FAILURES = 50_677.0
"""Hours between the failures of one GPU, as for Llama 3 405B."""


@no_strict_flags()
def inspect(target: Any, /, *arguments: Any, topology: str | None = None, **changes: Any) -> Any:
    """Compiles a training step without running it, and returns its placement and its cost.

    Args:
        target: an `Experiment`, a `Run`, or a step from `research.jit`, `sharded.jit` or
            `jax.jit`. A list of experiments, runs or results of `inspect` returns a comparison.
        *arguments: those of this function, as arrays or shapes. For `jax.jit`, their shardings
            name the mesh, and the first one counts as the parameters.
        topology: GPUs or TPUs such as h100:8 or v5e:2x4, which need not exist. It also applies
            to a function.
        **changes: other settings, as in `train`. A list of whole meshes for `mesh` returns a
            comparison too.

    Returns:
        The step's memory, FLOPs, collectives and shardings, which a notebook displays. On GPUs, it
        also has an estimated time, and a `suggestion` for other settings. A comparison has a
        `table`, and an index selects one result.

    Raises:
        UserError: if the step cannot be compiled, or does not fit on the devices.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.LinearConfig(),
        ...     data=research.ImagesConfig(name="digits"),
        ...     run=research.RunConfig(steps=20),
        ... )
        >>> inspection = research.inspect(experiment, mesh={"data": 1})
        >>> inspection.memory.total < 1e6  # bytes on one device
        True
    """
    if isinstance(target, list | tuple) and target and not arguments:
        return MeshComparison([_row(each, topology, changes) for each in target])
    if isinstance(target, Path) and not arguments:
        has_mesh = any(name.split(".")[0] in {"mesh", *AXES} - {"data"} for name in changes)
        with traced_run(target, bool(topology) or has_mesh) as experiment:
            return inspect(experiment, topology=topology, **changes)
    is_step = callable(target) and hasattr(target, "lower") and not changes
    if not is_step and (arguments or not isinstance(target, Experiment)):
        raise UserError(
            "inspect takes an Experiment or a Run with settings by name, or a function from "
            "`jax.jit` or `sharded.jit` with only its arguments and a topology: for other "
            "settings, call `research.shard` again"
        )
    before = jax.config.values[LINES_IN_KEY]
    jax.config.update(LINES_IN_KEY, True)  # a cached program would have the lines of an older file
    try:
        if isinstance(target, Jit | AlgorithmStep):
            return inspect_whole_step(target, arguments, topology)
        if hasattr(target, "sharded"):
            return inspect_step(target, arguments, topology)
        if is_step:
            return inspect_jit(target, arguments, topology)
        return _of_meshes(target, topology, changes)
    finally:
        jax.config.update(LINES_IN_KEY, before)


def _compared(inspection: InspectionView) -> Compared:
    settings = inspection.settings | {"device": inspection.device}
    return Compared(mesh_text(inspection.mesh), settings, inspection)


def _row(target: Any, topology: str | None, changes: dict[str, Any]) -> Compared:
    """Returns the inspection of `target`, or the reason why it has none."""
    if isinstance(target, InspectionView) and not (topology or changes):
        return _compared(target)
    if not isinstance(target, Experiment | Path) or isinstance(changes.get("mesh"), list | tuple):
        raise UserError(
            "a comparison takes experiments or runs with one mesh each, or inspections without "
            "further settings: call `inspect` on each item, and pass a list of the results"
        )
    try:
        return _compared(inspect(target, topology=topology, **changes))
    except UserError as error:
        if isinstance(target, Path):
            return Compared(str(target), {}, error)
        return Compared(
            mesh_text(vars(target.mesh)), {} if changes else setting_texts(target), error
        )


def _of_meshes(experiment: Experiment, topology: str | None, changes: dict[str, Any]) -> Any:
    name, count = (topology or "").partition(":")[0], len(devices_of(topology)) if topology else 0

    def one(own: Experiment) -> InspectionView:
        own.check()
        used = count if -1 in vars(own.mesh).values() else min(count, own.mesh.named_devices)
        return inspect_experiment(own, f"{name}:{used}" if name in GPUS else topology)

    if not (isinstance(changes.get("mesh"), list | tuple) and changes["mesh"]):
        return one(experiment.replace(**changes))
    meshes = changes.pop("mesh")
    results: list[Compared] = []
    experiment = replace(experiment.replace(**changes), mesh=MeshConfig())
    for mesh in meshes:
        try:
            results.append(_compared(one(experiment.replace(mesh=mesh))))
        except UserError as error:
            sizes = vars(mesh) if isinstance(mesh, MeshConfig) else mesh
            text = mesh_text(sizes) if isinstance(sizes, dict) else repr(mesh)
            results.append(Compared(text, {}, error))
    return MeshComparison(results)


@dataclass(frozen=True, kw_only=True, repr=False)
class Candidate(Plan):
    """A plan with its `experiment`, for `research.train`."""

    experiment: Experiment

    @property
    def shard_arguments(self) -> dict[str, Any]:
        """The keyword arguments with which `research.shard` follows this plan."""
        own = self.experiment
        names = "blocks", "schedule", "rounds", "recompute", "skip_idle"
        found = {name: getattr(own.pipeline, name) for name in names}
        has_own_options = is_shipped(type(own.model)) or shares_settings(own.model)
        stated = own.model if has_own_options else own.compute
        found |= {name: getattr(stated, name, None) for name in ("remat", "dtype")}
        found |= {"zero": self.zero, "microbatches": self.plan.microbatches}
        if own.sharding.shard_over_context:
            found["shard_over_context"] = True
        if own.sharding.offloaded:
            found["offload"] = own.sharding.offloaded
        return {"mesh": self.plan.mesh, "rules": dict(own.sharding.parsed_rules()), **found}

    def __repr__(self) -> str:
        return f"<Candidate {self.options}>"


class Ranking(Planning):
    """The candidates that fit. `ranking[0]` is the chosen one, and the others follow by time."""

    def __getitem__(self, number: int) -> Any:
        return self.plans[number]

    def __len__(self) -> int:
        return len(self.plans)

    @property
    def table(self) -> Any:
        """A frame of pandas with a row for each candidate: bytes on one device, and seconds."""
        import pandas

        return pandas.json_normalize([each.to_json() for each in self.plans])

    def __repr__(self) -> str:
        return f"<Ranking of {len(self)} on {self.devices} {self.hardware}, first {self[0]}>"

    def _repr_html_(self) -> str:
        return as_html(report(self, 10, in_notebook=True))


def _also_for_losses(of_experiment: Callable[..., Ranking]) -> Callable[..., Ranking]:
    """A loss is followed by its arguments, where an experiment is followed by its hardware."""

    @wraps(of_experiment)
    def plan(*arguments: Tree, **named: Tree) -> Ranking:
        first = arguments[0] if arguments else named.get("experiment")
        if isinstance(first, Experiment):
            return of_experiment(*arguments, **named)
        if not isinstance(first, Jit) and (not callable(first) or len(arguments) < 3):
            raise UserError(
                "`plan` takes an Experiment, or a loss with its weights and its batch: write "
                'plan(loss, weights, batch, hardware="h100", devices=8)'
            )
        return _plan_of_loss(*arguments, **named)

    return plan


@no_strict_flags()
@_also_for_losses
def plan(
    experiment: Experiment,
    hardware: str = "h200",
    devices: int | None = None,
    *,
    network: float | None = None,
    compile: int | None = 0,
    **settings: Tree,
) -> Ranking:
    """Returns the meshes and settings that fit on some accelerators, fastest first.

    In the place of an experiment, it also takes a loss with its arguments, as `research.shard`
    does: `plan(loss, weights, batch, hardware="h100", devices=8)`. Shapes suffice. A step
    from `research.jit` is followed by its own arguments: `plan(step, state, batch, devices=8)`.

    Args:
        experiment: what to train.
        hardware: a GPU or TPU such as h100, or the file of `research doctor --json`.
        devices: their number (None: as in that file, or else in the experiment's mesh, or 1).
        network: the bandwidth between hosts, in Gbit/s for each GPU (None: the usual one).
        compile: how many of the best plans to compile. With 0, formulas rank all meshes in
            seconds. None, the default for a loss or a step, compiles 6 if there is a compiler.
        **settings: further arguments of `research.shard` for a loss, such as `has_aux` or `dtype`.

    Returns:
        A ranking with a `table`. Each candidate has the `shard_arguments` that follow it, and for
        an experiment also the `experiment` that trains with it.

    Raises:
        UserError: if the hardware is unknown, if the experiment is invalid, or if no plan fits.

    Example:
        >>> import research
        >>> experiment = research.Experiment(
        ...     model=research.TransformerConfig(
        ...         layers=12, width=768, heads=12, vocabulary_size=50_304, dtype="bfloat16"
        ...     ),
        ...     data=research.TokensConfig(sources=("tokens/web",), context=1024, batch=64),
        ... )
        >>> ranking = research.plan(experiment, hardware="h100", devices=8)
        >>> ranking[0].experiment.mesh.named_devices
        8
    """
    if settings:
        raise UserError(
            "`plan` takes no settings beside an Experiment: change them with `experiment.replace`"
        )
    rates, devices = _machine(hardware, devices, network, compile, experiment.mesh.named_devices)
    if compile and network is not None:
        raise UserError(
            "compile= reads an experiment's programs on the usual network: leave one out"
        )
    bar = ProgressBar()
    experiment.check()
    bar(0, 1, f"the meshes of {devices} {hardware}")
    found = plan_experiment(experiment, rates, devices, FAILURES, num_compiled=compile, bar=bar)
    bar(1, 1, f"ranked in {found.seconds:.1f} s")
    new = [Candidate(**vars(p), experiment=with_options(experiment, p)) for p in found.plans]
    return replace(Ranking(**vars(found)), plans=tuple(new))


def _plan_of_loss(
    loss: Callable[..., Tree],
    *arguments: Tree,
    hardware: str = "h200",
    devices: int | None = None,
    network: float | None = None,
    compile: int | None = None,
    **settings: Tree,
) -> Ranking:
    rates, devices = _machine(hardware, devices, network, compile, usual_devices=1)
    problem_on = partial(
        problem_of_step if isinstance(loss, Jit) else problem_of_loss, loss, arguments
    )
    found = plan_loss(problem_on, settings, rates, devices, compile)
    return Ranking(**vars(found))


def _machine(
    hardware: str,
    devices: int | None,
    network: float | None,
    compile: int | None,
    usual_devices: int,
) -> tuple[Hardware, int]:
    """Returns the hardware and the number of devices. Raises UserError for a wrong argument."""
    rates, reported = hardware_named(str(hardware), network, None)
    if devices is None:
        devices = reported or usual_devices
    count = normalized(int, devices)  # it may be a number of NumPy
    for argument, number, least in ("devices", count, 1), ("compile", compile or 0, 0):
        if not isinstance(number, int) or number < least:
            raise UserError(f"{argument}={number!r} must be {least} or more, and a whole number")
    if compile and hardware not in GPUS:
        raise UserError(f"compile={compile} is for {', '.join(GPUS)}: leave it out for {hardware}")
    return rates, count
