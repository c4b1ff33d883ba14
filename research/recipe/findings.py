"""Describes the facts that a run has inferred about a user's module and loss."""

import operator
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import compress
from typing import NamedTuple, NoReturn

import jax
import numpy as np
from flax import nnx

from research.base import Tree
from research.base.plain_text import listed
from research.errors import UserError
from research.hosts.group.log import warn_of_cost
from research.losses import CrossEntropy, FunctionLoss
from research.losses.objective import function_name
from research.methods.state import Batch
from research.models.decoder.mixture import Mixture
from research.models.model import inputs_of
from research.models.wrapping import any_module, modes
from research.models.wrapping.batch_invariance import intercepting
from research.models.wrapping.code_words import words_in
from research.models.wrapping.compute import types_of
from research.models.wrapping.effects import layers_of, place_of_noise
from research.models.wrapping.pipeline_stages import has_pieces, large_lists, staged_list
from research.models.wrapping.sharding_annotations import check_collectives, mesh_axes_of
from research.optimizers.groups import name_of
from research.parallel.jaxprs.rewriting import warnings_of
from research.parallel.library.losses.undivided_work import warning_of_idle_context
from research.parallel.library.placing.blocks import FoundBlocks
from research.parallel.pipelines.work import Estimate, Staging
from research.parallel.rewrites.precision import IN_FLOAT8, STAYS_WIDE
from research.parallel.spmd.layout import path_text
from research.recipe.model import BuiltModel
from research.recipe.objectives import Turns, switches_fields
from research.recipe.step import RunStep
from research.recipe.traits import Traits, traits_of

MODES = (("training", True), ("evaluation", False))
"""The name of each mode, and its flag `train`."""
LISTED = 3
"""Number of paths that a line names."""


class _Places(NamedTuple):
    """The places of one kind of pattern in a model."""

    number: int
    lines: str
    """Such as ` at model.py:30`, or empty if no line of the user's code has the pattern."""


def findings(single: RunStep) -> dict[str, str]:
    """Returns a line for each kind of inferred fact, by its name. Built-in models have few."""
    lines = {}
    if not single.built.structure.is_model:  # a built-in model passes the mode to its layers
        lines["call"] = (
            _switched(single.built) if single.built.has_own_objective else _call(single.built)
        )
        lines["eval mode"] = listed(
            modes.layers_that_never_train(single.built.shapes), LISTED, "layers"
        )
    lines |= {
        "frozen": _parameters(single, single.fixed),
        "precision": _precision(single.built),
        "rewritten": _rewritten(single),
        "loss": _loss(single.built),
        "objective": _objective(single),
        "after step": _after_step(single),
        "microbatch": _microbatches(single),
        "blocks": _blocks(single),
    }
    lines |= {name: estimate.line for name, estimate in _estimates(single).items()}
    return {name: line for name, line in lines.items() if line}


def check_module(single: RunStep) -> None:
    """Raises UserError for a module that would train wrongly without a sign, as in a wrong mode."""
    check_flags(single.built)
    check_modes(single.built)
    if single.built.structure.is_model and not single.built.has_own_objective:
        return
    _check_routers(single.built)
    if place := types_of(single.built.shapes).rounded_positions:
        raise UserError(
            f"with --compute.dtype, {place} computes positions or angles in bfloat16, which counts "
            "only to 256: compute them in jnp.float32, and convert the result"
        )
    check_collectives(single.built.shapes, single.built.traits.axis_names)
    for sentence in unreached(single):
        warn_of_cost(sentence)
    buffers = single.abstract_model.buffers
    if isinstance(single.built.loss, Turns) and single.built.structure.overwritten(buffers):
        raise UserError(
            "objectives in turns cannot update the collection _overwrite_with_gradient, in which "
            "float8 layers keep their scales: use one objective, or layers without float8"
        )
    if writes := single.built.traits.writes:
        raise UserError(
            f"a call of {modes.name_of(single.built.shapes)} assigns to {writes[0]}, but only the "
            "optimizer and `after_step` change an nnx.Param: move this assignment to `after_step`, "
            "or make it an nnx.Variable"
        )


def _check_routers(built: BuiltModel) -> None:
    """Raises UserError if an objective calls a `Model`, and so drops the losses of its routers."""
    mixtures = [layer for layer in layers_of(built.shapes) if isinstance(layer, Mixture)]
    has_losses = any(each.config.balance_loss or each.config.router_z_loss for each in mixtures)
    if not (built.structure.is_model and has_losses):
        return

    def call(module: nnx.Module, batch: Batch) -> Tree:
        with intercepting(module, _refuse_call):
            return built.call(module, batch)

    built.traced(call)


def _refuse_call(*_: object, **__: object) -> NoReturn:
    raise UserError(
        "the objective calls the model, which leaves out the losses of its routers: call its "
        "method `forward` and add the penalties that it returns, or set --model.balance-loss and "
        "--model.router-z-loss to 0"
    )


def unreached(single: RunStep) -> Iterator[str]:
    """Yields a sentence for each part of a user's model that the options or the mesh leave out."""
    if single.built.compute.scan and has_pieces(single.built.shapes):
        yield "--compute.scan has no effect without equal blocks: name some with --pipeline.blocks"
    yield from _missed_rewrites(single)
    yield from _unexpected_dtypes(single.built)
    yield from _unused_mesh_axes(single)
    yield from (estimate.warning for estimate in _estimates(single).values() if estimate.warning)


def _estimates(single: RunStep) -> dict[str, Estimate]:
    """Returns the estimates for stages and remat of a user's model, by the names of their lines."""
    pipeline = single.passes.stages
    remat = single.built.compute.remat
    if single.built.structure.is_model or not (pipeline or remat):
        return {}
    work = single.built.trace(True).work()
    layers = staged_list(single.built.shapes, work.paths)
    staging = None
    if pipeline:
        rows = single.plan.batch_size or single.mesh.size * single.plan.microbatches
        staging = Staging.of(pipeline.config, single.mesh, single.plan.microbatches, rows)
    others = large_lists(single.built.shapes, work.paths)
    return FoundBlocks(layers, (), others, work, staging).estimates(pipeline, remat)


def _missed_rewrites(single: RunStep) -> Iterator[str]:
    yield from warnings_of(single.notes)
    dtype = single.built.compute.dtype
    for text, (count, lines) in _noted(single, is_replaced=False).items():
        if text != STAYS_WIDE:
            yield f"{text} ({lines.strip()})" if lines else text
            continue
        yield (
            f"--compute.dtype {dtype} leaves {count} matmuls in float32"
            f"{lines}: if you do not need their bits, state no dtype or precision there, or "
            "convert both operands to bfloat16"
        )
    if dtype == "float8" and IN_FLOAT8 not in _noted(single):
        yield "--compute.dtype float8 finds no matmul with large weights: use bfloat16"


def _unexpected_dtypes(built: BuiltModel) -> Iterator[str]:
    types = types_of(built.shapes)
    if types.overridden:
        yield (
            f"--compute.dtype {built.compute.dtype} overrides the float32 that the model states "
            f"for {listed(types.overridden, LISTED, 'layers')}: to keep it in some layers, give "
            "the others the dtype bfloat16"
        )


def _unused_mesh_axes(single: RunStep) -> Iterator[str]:
    mapped_names = single.built.traits.mapped_axes
    if mapped_names is not None:
        used = {axis for name in mapped_names for axis in mesh_axes_of(single.built.shapes, name)}
        for axis in ("data", "fsdp"):
            if single.mesh.shape[axis] == 1 or axis in used:
                continue
            yield (
                f"no shard_map of the model names `{axis}`, so its {single.mesh.shape[axis]} "
                'devices repeat that work: split the batch there with P(("data", "fsdp"), ...)'
            )
    if single.mesh.shape["context"] > 1 and not single.built.structure.is_model:
        trace = single.built.trace(True)
        loss = trace.program
        batch = jax.tree.leaves(trace.as_inputs(loss.invars).batch)
        rows = single.plan.batch_size or single.mesh.size
        if warning := warning_of_idle_context(loss, batch, single.mesh, rows):
            yield warning
    if single.mesh.size > 1 and "thread_resources" in words_in(single.built.shapes):
        yield (
            "the model looks for its mesh in `thread_resources`, which is empty, so it may skip "
            "its sharding constraints: use jax.sharding.get_abstract_mesh()"
        )


def _noted(single: RunStep, is_replaced: bool = True) -> dict[str, _Places]:
    """Returns the number and the lines of the patterns that rewrites replace or leave, by kind."""
    places = defaultdict[str, list[str]](list)
    for note in single.notes:
        has_own_warning = not note.is_replaced and warnings_of([note])
        if note.is_replaced == is_replaced and not has_own_warning:
            places[note.text].append(note.place or "")
    noted = {}
    for text, lines in places.items():
        known = listed([*dict.fromkeys(filter(None, lines))], LISTED, "lines")
        noted[text] = _Places(len(lines), f" at {known}" if known else "")
    return noted


def _rewritten(single: RunStep) -> str:
    return "; ".join(text + places.lines for text, places in _noted(single).items())


def _blocks(single: RunStep) -> str:
    path, count = single.built.staged
    group_size = len(single.built.stack.group)
    groups = f"groups of {group_size} " if group_size > 1 else ""
    blocks = f"{count} {groups}blocks of {single.built.stack.name or path_text(path)}"
    if single.passes.stages and single.passes.stages.padding:
        line = f"{blocks} take the time of {count + single.passes.stages.padding}"
        if single.passes.stages.gathers_layers:
            line += ", and their weights are sent to their stages in each step"
        return line
    if single.passes.stages or single.passes.layers is None:
        return ""
    line = f"{blocks} run in a scan"
    if single.built.compute.remat:
        line += f", with remat {single.built.compute.remat}"
    return line


def check_flags(built: BuiltModel) -> None:
    """Raises UserError for a flag of `__call__` that nothing sets, if it switches random numbers
    or the update of statistics. Training or evaluation would otherwise have the wrong mode."""
    if built.structure.is_model or built.has_own_objective:
        return
    for name, default in _unset(built).items():
        if not isinstance(default, bool):
            continue
        usual = _traits_with(built, name, default)
        flipped = _traits_with(built, name, not default)
        if usual is None or flipped is None:
            continue
        if usual.draws != flipped.draws or usual.changes != flipped.changes:
            raise UserError(
                f"the flag `{name}` of {modes.name_of(built.shapes)}.__call__ switches "
                "random numbers or statistics, and its meaning is not known: "
                f"{modes.how_to_state(name)}"
            )


def check_modes(built: BuiltModel) -> None:
    """Raises UserError if evaluation has dropout, if a flag of the mode is unknown, or if training
    leaves all dropout or all statistics switched off."""
    module = built.shapes
    has_objective = built.has_own_objective
    # An objective gets no stated arguments, so they confirm nothing.
    is_unused = has_objective and modes.stated_modes(module) != modes.Modes()
    if built.structure.is_model or (modes.has_stated_modes(module) and not is_unused):
        return
    name = modes.name_of(module)
    fix = "pass a flag `train` of `__call__` on to its layers"
    if has_objective:
        fix = "let the objective pass `context.training` on to its layers"
    elif unknown := [flag for flag in modes.hidden_flags(module) if flag not in modes.FLAGS]:
        raise UserError(
            f"the flag `{unknown[0]}` behind the options of {name}.__call__ switches random "
            f"numbers or statistics, but keeps its default: {modes.how_to_state(unknown[0])}"
        )

    # The model's traits leave out the dropout of NNX.
    training = traits_of(built.trace(True))
    fix += ", or confirm it by letting `build` return research.with_modes(module)"
    has_modes = not getattr(module, "has_no_modes", False)
    if has_modes and training.has_dropout and not training.noise:
        raise UserError(f"{name} has dropout, but trains without it: {fix}")
    if has_modes and training.has_batch_norm and not any(jax.tree.leaves(training.changes)):
        raise UserError(f"{name} keeps the statistics of BatchNorm frozen in training: {fix}")
    if not training.noise:
        return
    # Other noise, as in a VAE or a diffusion model, is a part of the loss in both modes.
    evaluation = built.trace(False)
    if place := place_of_noise(evaluation.program, evaluation.layers, only_masks=True):
        raise UserError(
            f"{name} draws dropout or another random mask in evaluation (at {place}), which spoils "
            f"its scores: {fix}"
        )


def _switched(built: BuiltModel) -> str:
    """Returns the modes for which the run sets the module's flags, around an objective."""
    switched = " and ".join(mode for mode, train in MODES if switches_fields(built.loss, train))
    fields = ", ".join(modes.flags_in_fields(built.shapes)) or "the mode of its layers"
    return switched and f"{modes.name_of(built.shapes)}: {fields} is set for {switched}"


def _traits_with(built: BuiltModel, name: str, value: bool) -> Traits | None:
    """Returns what the module does in training with this flag, or None if it fails with it."""

    def call(module: nnx.Module, batch: Batch) -> Tree:
        flags = {**dict(modes.stated_modes(module).training), name: value}
        return built.call(modes.with_modes(module, flags), batch)

    try:
        return traits_of(built.traced(call))
    except Exception:  # such as `decode=True` without a cache: no mode of training
        return None


def _inputs(built: BuiltModel) -> Tree:
    return inputs_of(built.shapes, built.specification.batch(2))


def _unset(built: BuiltModel) -> dict[str, object]:
    """Returns the defaults of the parameters of `__call__` that get no argument."""
    module = built.shapes
    inputs = _inputs(built)
    parameters = modes.further_parameters(module, inputs)
    given = {"rngs", *(name for name, parameter in parameters.items() if modes.is_key(parameter))}
    given.update(modes.flags_in_fields(module))
    given.update(*(modes.mode_arguments(module, inputs, train) for train in (True, False)))
    return {name: parameter.default for name, parameter in parameters.items() if name not in given}


def _call(built: BuiltModel) -> str:
    """Returns how the run calls the module: its flags, random numbers and defaults."""
    module = built.shapes
    inputs = _inputs(built)

    def written(arguments: Mapping[str, object]) -> str:
        return ", ".join(f"{name}={value!r}" for name, value in arguments.items())

    parts = [
        f"{written(arguments)} in {mode}"
        for mode, train in MODES
        if (arguments := modes.mode_arguments(module, inputs, train))
    ]
    fields = modes.flags_in_fields(module)
    if not parts and not (fields and modes.wrapped_linen(module)):
        parts.append("train() and eval() switch its layers")
    if fields:
        parts.append(f"the mode is in the field {', '.join(fields)}")
    random = [
        name
        for name, parameter in modes.further_parameters(module, inputs).items()
        if name == "rngs" or modes.is_key(parameter)
    ]
    if random:
        parts.append(f"random numbers in {', '.join(random)}")
    if streams := any_module.linen_streams(module, train=True):
        parts.append(f"the random streams {', '.join(streams)}")
    if unset := _unset(built):
        parts.append(f"always {written(unset)}")
    return f"{modes.name_of(module)}: {'; '.join(parts)}"


def _names(single: RunStep, chosen: Tree) -> dict[str, int]:
    """Returns the sizes of the module's `chosen` parameters by their names."""
    sizes: dict[str, int] = {}
    leaves = jax.tree.leaves_with_path(single.abstract_state.parameters)
    for (path, leaf), mask in zip(leaves, jax.tree.leaves(chosen), strict=True):
        names = single.lists.names(path)  # a stack has one for each layer
        for name in compress(names, np.resize(mask, len(names))):
            sizes[name] = leaf.size // len(names)
    return sizes


def _parameters(single: RunStep, chosen: Tree) -> str:
    sizes = _names(single, chosen)
    paths = listed([*sizes], LISTED, "arrays")
    return paths and f"{sum(sizes.values()):,} parameters: {paths}"


def _precision(built: BuiltModel) -> str:
    types = sorted({dtype.name for dtype in built.structure.rounded.values()})
    if not types:
        return "mixed: the layers compute in bfloat16" if built.compute.dtype else ""
    return f"parameters in {' and '.join(types)}, with float32 copies for the optimizer"


def _loss(built: BuiltModel) -> str:
    loss = built.loss
    if isinstance(loss, CrossEntropy) and loss.ignore is not None:
        return f"targets with the label {loss.ignore} do not count"
    if not isinstance(loss, FunctionLoss):
        return ""
    if loss.is_unproven:
        return f"{loss.name} is no proven sum over single examples"
    if not loss.needs_whole_batch:
        return f"{loss.name} is a sum over single examples"
    reason = "compares examples" if loss.compares_examples else "uses outputs of the whole batch"
    if loss.takes_weights:
        return f"{loss.name} {reason}, and gets their weights"
    return f"{loss.name} {reason}: a short training batch repeats its examples, with less weight"


def _objective(single: RunStep) -> str:
    if not single.built.has_own_objective:
        return ""
    objective = single.built.loss
    examples = "may depend on each other" if objective.compares_examples else "are independent"
    if not isinstance(objective, Turns):
        return f"{objective.name}; examples {examples}"
    turns = objective.turns

    def is_untrained(name: str) -> bool:
        return not any(turn.trains(name) for turn in turns)

    untrained = jax.tree.map_with_path(
        lambda path, _: single.lists.mask(is_untrained, path), single.fixed
    )
    line = f"{objective.name} in turn; examples {examples}"
    if rest := _parameters(single, untrained):
        line += f"; none trains {rest}"
    return line


def _after_step(single: RunStep) -> str:
    if (function := single.after_step.function) is None:
        return ""
    parameters, buffers = single.after_step.changes
    others = [name_of(path) for path, changes in jax.tree.leaves_with_path(buffers) if changes]
    changed = listed([*_names(single, parameters), *others], LISTED, "arrays")
    line = f"{function_name(function)} changes {changed or 'nothing'}"
    changed_and_not_fixed = jax.tree.map(operator.gt, parameters, single.fixed)
    if _names(single, changed_and_not_fixed) and not isinstance(single.built.loss, Turns):
        line += "; the optimizer updates them too, unless --optimizer.rate-factors freezes them"
    return line


def _microbatches(single: RunStep) -> str:
    loss = single.built.loss
    count = single.plan.microbatches
    if count == 1 or single.built.separates_examples():
        return ""
    if single.sees_whole_batch:
        return f"{loss.name} sees the whole batch"
    if loss.may_compare_examples:
        return f"{loss.name} compares only the examples within each of {count} microbatches"
    return f"layers that mix examples may see each of {count} microbatches alone"
