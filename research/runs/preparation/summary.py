"""Prints a summary of a run before its training, and its result afterwards.

The summary includes what the run has inferred about its model, its loss and its optimizer.
"""

import shlex
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax

from research.base.configuration import is_shipped, option_name
from research.base.plain_text import clock
from research.data import Dataset
from research.data.privacy_units import UnitExamples
from research.data.schema_report import short_form
from research.data.source import size_of
from research.data.texts.chat import ChatConfig
from research.experiment import Experiment
from research.hosts.group.log import inform, print_summary, warn_of_cost
from research.losses import CrossEntropy
from research.optimizers import SGD, SOAP, Muon, Shampoo, describe_groups
from research.parallel.rewrites.offload import OFFLOADED
from research.parallel.spmd.layout import (
    SMALL_SHARE,
    describe_sharding,
    shares_of_axes,
    warning_of_fsdp,
)
from research.recipe.findings import findings
from research.run_folder.storage.folder import RunFolder
from research.run_folder.storage.logs.logged_run import evaluation_at
from research.run_folder.storage.logs.metrics import Curves, read
from research.runs.pages.run_page import changed_options
from research.runs.preparation.mup import describe_mup
from research.runs.preparation.setup import RunSetup
from research.runs.storage.guarantee import as_clause, privacy_warning
from research.runs.storage.privacy_records import recorded_guarantee


def describe_model(experiment: Experiment, parameters: int, trained: int = 0) -> str:
    """Returns the kind of the model, its size and the algorithm. `trained` is the number of
    parameters that are trained, if there are adapters."""
    kind = type(experiment.model).__name__.removesuffix("Config") or "Config"
    size = f"{parameters:,} parameters"
    if experiment.adapter is not None:
        size += f" ({trained:,} trained)"
    return f"{kind}, {size}, {option_name(experiment.algorithm)}"


def describe_data(data: Dataset) -> str:
    """Returns the name of the data and the number of training examples."""
    if size_of(data.train) is None:
        return f"{data.name}, a stream of training examples"
    unit = data.units.name if data.units and isinstance(data.train, UnitExamples) else "example"
    return f"{data.name}, {len(data.train):,} training {unit}s"


def print_schema(data: Dataset, is_private: bool = False) -> None:
    """Prints the inputs, the classes, the clients, and everything that was dropped or cut."""
    for name, text in short_form(data, is_private=is_private):
        print_summary(**{name: text})


def print_result(folder: RunFolder, unit: str, start: int = 0) -> None:
    """Prints the time, the best validation loss, and the speed since step `start`."""
    if not (records := read(folder.metrics)):  # of 0 steps
        return
    curves = Curves(records)
    own = [record for record in records if record["step"] > start] or records
    speed = statistics.median(record[f"{unit}_per_second"] for record in own)
    duration = clock(curves.last["seconds"])
    print_summary(finished=f"after {duration}, at a median of {speed:,.0f} {unit}/s")
    if best := evaluation_at("best", folder, curves.arrays()):
        loss, step = best["validation_loss"], best["step"]
        print_summary(best=f"validation loss {loss:.4f} at step {step}")
    if "epsilon" in curves.last:
        warning = privacy_warning(folder.path)
        spent = f"spent ε = {curves.last['epsilon']:.2f} at δ = {curves.last['delta']:g}"
        spent += f" per {recorded_guarantee(folder.path).get('unit', 'example')}"
        print_summary(privacy=spent + as_clause(warning))
        if warning:
            inform(warning)


def print_next(path: Path) -> None:
    """Prints what to do with a trained model, and where the page of its run is."""
    command = "sample" if RunFolder(path).has("tokenizer") else "evaluate"
    print_summary(
        next=f"research {command} {shlex.quote(RunFolder(path).place)}",
        page=f"{path / 'index.html'} (for a browser)",
    )


def print_inferred(run_setup: RunSetup) -> None:
    """Prints a line for each fact that no setting states."""
    print_schema(run_setup.data, run_setup.needs_secret)
    print_summary(**inferred(run_setup))
    for warning in unsplit_weights(run_setup):
        warn_of_cost(warning)


def inferred(run_setup: RunSetup) -> dict[str, str]:
    """Returns the lines of the summary about the model, the loss and the optimizer."""
    single = run_setup.training.engine.single
    lines = findings(single) | {
        "optimizer": describe_groups(run_setup.training.setup.optimizer),
        "mup": describe_mup(single.mup),
        "clipping": _clipping(run_setup.experiment),
        "derived": run_setup.derived,
        "sharding": describe_sharding(single.shards),
        "zero": describe_zero(run_setup),
    }
    if offload := run_setup.experiment.sharding.offloaded:
        lines["on the host"] = OFFLOADED[offload]
    data, loss = run_setup.data, single.built.loss
    is_ours = isinstance(loss, CrossEntropy) and loss.ignore == data.specification.ignored
    if is_ours and data.tokenizer is not None:  # the loader sets this label, and no file has it
        is_chat = isinstance(run_setup.experiment.data, ChatConfig)
        lines["loss"] = "counts only the assistant's answers" if is_chat else ""
    return {name: fact for name, fact in lines.items() if fact}


def unsplit_weights(run_setup: RunSetup) -> Iterator[str]:
    """Yields a warning for each mesh axis that leaves most weights whole."""
    single = run_setup.training.engine.single
    weights = single.shards, single.built.frozen.abstract
    if warning := warning_of_fsdp(single.mesh, single.plan.shard_over_context, *weights):
        yield warning
    shares = shares_of_axes(single.shards, single.built.frozen.abstract)
    split, staged = shares.get("tensor"), shares["stage"].share if "stage" in shares else 0
    stages = single.passes.stages
    if stages and stages.gathers_layers and staged < SMALL_SHARE:
        yield (
            f"every stage stores {1 - staged:.0%} of the weights: to save memory, let --mesh.stage "
            "divide the number of layers or their width, or add --mesh.fsdp"
        )
    if run_setup.experiment.sharding.rules and split and split.share < SMALL_SHARE:
        yield (
            f"--mesh.tensor splits only {split.share:.0%} of the weights, and replicates the "
            f"others: add --sharding.rules, first for {split.largest_unsplit}, or use --mesh.fsdp"
        )


def describe_zero(run_setup: RunSetup) -> str:
    """Returns a line about stage 1 or 2 of ZeRO, with all that costs further bytes or memory."""
    single, experiment = run_setup.training.engine.single, run_setup.experiment
    if (stage := experiment.sharding.zero or 3) == 3:
        return ""
    if single.layout.zero == 3:
        return f"ZeRO-{stage} shards nothing, because --mesh.fsdp is 1"
    parts = [f"ZeRO-{stage} shards the optimizer's state, and all-gathers the weights once a step"]
    if single.accumulates_by_device:
        parts.append("each device accumulates unsharded gradients, which are reduced once")
    elif single.plan.microbatches > 1:
        parts.append("each microbatch reduces its gradients, because it cannot be divided")
    elif not single.built.structure.is_model:
        parts.append("XLA may all-reduce an embedding's gradient, which `research inspect` shows")
    if any(leaf.dtype.itemsize == 2 for leaf in jax.tree.leaves(single.layout.sent)):
        parts.append("accelerators all-gather in 16 bits, and the float32 weights are sharded")
    elif stage == 1 and single.after_step.function is not None:
        parts.append("after_step needs replicated weights, so they are all-gathered in float32")
    if isinstance(experiment.optimizer, Muon | Shampoo | SOAP):
        parts.append(f"{option_name(experiment.optimizer)} also communicates unsharded matrices")
    if stage == 2 and single.after_step.function is not None:
        parts.append("buffers that after_step changes are sharded, and all-gathered too")
    if experiment.adapter is not None:
        parts.append("frozen weights are replicated")
    return "; ".join(parts)


def _clipping(experiment: Experiment) -> str:
    """Returns a line about gradient clipping, where a user may compare with plain optax."""
    turns = experiment.objective if isinstance(experiment.objective, tuple) else ()
    optimizers = [turn.optimizer or experiment.optimizer for turn in turns] or [
        experiment.optimizer
    ]
    is_own = experiment.objective is not None or not is_shipped(type(experiment.model))
    lines = dict.fromkeys(
        f"{option_name(optimizer)} clips gradients at a global norm of {clip}"
        for optimizer in optimizers
        if (clip := getattr(optimizer, "clip", None)) and (is_own or isinstance(optimizer, SGD))
    )
    option = "clip=None" if turns else "--optimizer.clip None"
    return f"{'; '.join(lines)} ({option} switches it off)" if lines else ""


def report_higher_rate(saved: Experiment, experiment: Experiment, step: int) -> None:
    """Says if more steps stretch a schedule, so that its rate at least doubles after `step`."""
    old, new = saved.run.steps, experiment.run.steps
    schedule: Any = getattr(experiment.optimizer, "known_learning_rate", lambda _: None)
    if step and new > old and experiment.optimizer == saved.optimizer and schedule(old) is not None:
        before, after = float(schedule(old)(step - 1)), float(schedule(new)(step))
        if after > 2 * max(before, float(schedule(old)(step))):
            inform(
                f"with {new} steps, the learning rate rises from {before:.2g} to {after:.2g} after "
                f"step {step}: to avoid that, lower --optimizer.learning-rate, or use `research "
                "branch` from a step before the decay"
            )


def print_changes(saved: Experiment, experiment: Experiment) -> None:
    """Prints the settings in which a resumed `experiment` differs from the `saved` one."""
    for option, value, before in changed_options(experiment, saved):
        print_summary(changes=f"{option} {value}" + (f" (was {before})" if before else ""))
        if option == "--run.initialize-from" and experiment.adapter is None:
            inform(f"{option} does not replace the weights of a checkpoint: use `research train`")
