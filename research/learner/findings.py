"""Describes the facts that a learner has inferred about a user's module and loss."""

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
from research.learner.learner import Learner
from research.learner.objectives import Turns, switches_fields
from research.learner.state import Batch
from research.learner.traits import Traits, traits_of
from research.losses import CrossEntropy, FunctionLoss
from research.losses.objective import function_name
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

MODES = (("training", True), ("evaluation", False))
"""The name of each mode, and its flag `train`."""
LISTED = 3
"""Number of paths that a line names."""


class _Places(NamedTuple):
    """The places of one kind of pattern in a model."""

    number: int
    lines: str


def findings(learner: Learner) -> dict[str, str]:
    """Returns a line for each kind of inferred fact, by its name. Built-in models have few."""
    lines = {}
    if not learner.structure.is_model:  # a built-in model passes the mode to its layers
        lines["call"] = _switched(learner) if learner.has_own_objective else _call(learner)
        lines["eval mode"] = listed(modes.layers_that_never_train(learner.shapes), LISTED, "layers")
    lines |= {
        "frozen": _parameters(learner, learner.fixed),
        "precision": _precision(learner),
        "rewritten": _rewritten(learner),
        "loss": _loss(learner),
        "objective": _objective(learner),
        "after step": _after_step(learner),
        "microbatch": _microbatches(learner),
        "blocks": _blocks(learner),
    }
    lines |= {name: estimate.line for name, estimate in _estimates(learner).items()}
    return {name: line for name, line in lines.items() if line}


def check_module(learner: Learner) -> None:
    """Raises UserError for a module that would train wrongly without a sign, as in a wrong mode."""
    check_flags(learner)
    check_modes(learner)
    if learner.structure.is_model and not learner.has_own_objective:
        return
    _check_routers(learner)
    if place := types_of(learner.shapes).rounded_positions:
        raise UserError(
            f"with --compute.dtype, {place} computes positions or angles in bfloat16, which counts "
            "only to 256: compute them in jnp.float32, and convert the result"
        )
    check_collectives(learner.shapes, learner.traits.axis_names)
    for sentence in unreached(learner):
        warn_of_cost(sentence)
    buffers = learner.abstract_model.buffers
    if isinstance(learner.loss, Turns) and learner.structure.overwritten(buffers):
        raise UserError(
            "objectives in turns cannot update the collection _overwrite_with_gradient, in which "
            "float8 layers keep their scales: use one objective, or layers without float8"
        )
    if writes := learner.traits.writes:
        raise UserError(
            f"a call of {modes.name_of(learner.shapes)} assigns to {writes[0]}, but only the "
            "optimizer and `after_step` change an nnx.Param: move this assignment to `after_step`, "
            "or make it an nnx.Variable"
        )


def _check_routers(learner: Learner) -> None:
    """Raises UserError if an objective calls a `Model`, and so drops the losses of its routers."""
    mixtures = [layer for layer in layers_of(learner.shapes) if isinstance(layer, Mixture)]
    has_losses = any(each.config.balance_loss or each.config.router_z_loss for each in mixtures)
    if not (learner.structure.is_model and has_losses):
        return

    def call(module: nnx.Module, batch: Batch) -> Tree:
        with intercepting(module, _refuse_call):
            return learner.analysis.call(module, batch)

    learner.analysis.traced(call)


def _refuse_call(*_: object, **__: object) -> NoReturn:
    raise UserError(
        "the objective calls the model, which leaves out the losses of its routers: call its "
        "method `forward` and add the penalties that it returns, or set --model.balance-loss and "
        "--model.router-z-loss to 0"
    )


def unreached(learner: Learner) -> Iterator[str]:
    """Yields a sentence for each part of a user's model that the options or the mesh leave out."""
    if learner.compute.scan and has_pieces(learner.shapes):
        yield "--compute.scan has no effect without equal blocks: name some with --pipeline.blocks"
    yield from _missed_rewrites(learner)
    yield from _unexpected_dtypes(learner)
    yield from _unused_mesh_axes(learner)
    yield from (estimate.warning for estimate in _estimates(learner).values() if estimate.warning)


def _estimates(learner: Learner) -> dict[str, Estimate]:
    """Returns the estimates for stages and remat of a user's model, by the names of their lines."""
    pipeline = learner.pipeline
    remat = learner.compute.remat
    if learner.structure.is_model or not (pipeline or remat):
        return {}
    work = learner.analysis.trace(True).work()
    layers = staged_list(learner.shapes, work.paths)
    staging = None
    if pipeline:
        rows = learner.batch_size or learner.mesh.size * learner.microbatches
        staging = Staging.of(pipeline.config, learner.mesh, learner.microbatches, rows)
    others = large_lists(learner.shapes, work.paths)
    return FoundBlocks(layers, (), others, work, staging).estimates(pipeline, remat)


def _missed_rewrites(learner: Learner) -> Iterator[str]:
    yield from warnings_of(learner.notes)
    for text, (count, lines) in _noted(learner, is_replaced=False).items():
        if text != STAYS_WIDE:
            yield f"{text} (at {lines})"
            continue
        yield (
            f"--compute.dtype {learner.compute.dtype} leaves {count} matmuls in float32, at "
            f"{lines}: if you do not need their bits, state no dtype or precision there, or "
            "convert both operands to bfloat16"
        )
    if learner.compute.dtype == "float8" and IN_FLOAT8 not in _noted(learner):
        yield "--compute.dtype float8 finds no matmul with large weights: use bfloat16"


def _unexpected_dtypes(learner: Learner) -> Iterator[str]:
    types = types_of(learner.shapes)
    if types.overridden:
        yield (
            f"--compute.dtype {learner.compute.dtype} overrides the float32 that the model states "
            f"for {listed(types.overridden, LISTED, 'layers')}: to keep it in some layers, give "
            "the others the dtype bfloat16"
        )


def _unused_mesh_axes(learner: Learner) -> Iterator[str]:
    mapped_names = learner.traits.mapped_axes
    if mapped_names is not None:
        used = {axis for name in mapped_names for axis in mesh_axes_of(learner.shapes, name)}
        for axis in ("data", "fsdp"):
            if learner.mesh.shape[axis] == 1 or axis in used:
                continue
            yield (
                f"no shard_map of the model names `{axis}`, so its {learner.mesh.shape[axis]} "
                'devices repeat that work: split the batch there with P(("data", "fsdp"), ...)'
            )
    if learner.mesh.shape["context"] > 1 and not learner.structure.is_model:
        trace = learner.analysis.trace(True)
        loss = trace.program
        batch = jax.tree.leaves(trace.as_inputs(loss.invars).batch)
        rows = learner.batch_size or learner.mesh.size
        if warning := warning_of_idle_context(loss, batch, learner.mesh, rows):
            yield warning
    if learner.mesh.size > 1 and "thread_resources" in words_in(learner.shapes):
        yield (
            "the model looks for its mesh in `thread_resources`, which is empty, so it may skip "
            "its sharding constraints: use jax.sharding.get_abstract_mesh()"
        )


def _noted(learner: Learner, is_replaced: bool = True) -> dict[str, _Places]:
    """Returns the number and the lines of the patterns that rewrites replace or leave, by kind."""
    places = defaultdict[str, list[str]](list)
    for note in learner.notes:
        has_own_warning = not note.is_replaced and warnings_of([note])
        if note.is_replaced == is_replaced and not has_own_warning:
            places[note.text].append(note.place or "a library")
    return {
        text: _Places(len(lines), listed([*dict.fromkeys(lines)], LISTED, "lines"))
        for text, lines in places.items()
    }


def _rewritten(learner: Learner) -> str:
    return "; ".join(f"{text} at {places.lines}" for text, places in _noted(learner).items())


def _blocks(learner: Learner) -> str:
    path, count = learner.staged
    group_size = len(learner.stack.group)
    groups = f"groups of {group_size} " if group_size > 1 else ""
    blocks = f"{count} {groups}blocks of {learner.stack.name or path_text(path)}"
    if learner.pipeline and learner.pipeline.padding:
        line = f"{blocks} take the time of {count + learner.pipeline.padding}"
        if learner.is_uneven:
            line += ", and their weights are sent to their stages in each step"
        return line
    if not learner.scans_blocks:
        return ""
    line = f"{blocks} run in a scan"
    if learner.compute.remat:
        line += f", with remat {learner.compute.remat}"
    return line


def check_flags(learner: Learner) -> None:
    """Raises UserError for a flag of `__call__` that nothing sets, if it switches random numbers
    or the update of statistics. Training or evaluation would otherwise have the wrong mode."""
    if learner.structure.is_model or learner.has_own_objective:
        return
    for name, default in _unset(learner).items():
        if not isinstance(default, bool):
            continue
        usual = _traits_with(learner, name, default)
        flipped = _traits_with(learner, name, not default)
        if usual is None or flipped is None:
            continue
        if usual.draws != flipped.draws or usual.changes != flipped.changes:
            raise UserError(
                f"the flag `{name}` of {modes.name_of(learner.shapes)}.__call__ switches "
                "random numbers or statistics, and its meaning is not known: "
                f"{modes.how_to_state(name)}"
            )


def check_modes(learner: Learner) -> None:
    """Raises UserError if evaluation has dropout, if a flag of the mode is unknown, or if training
    leaves all dropout or all statistics switched off."""
    module = learner.shapes
    has_objective = learner.has_own_objective
    # An objective gets no stated arguments, so they confirm nothing.
    is_unused = has_objective and modes.stated_modes(module) != modes.Modes()
    if learner.structure.is_model or (modes.has_stated_modes(module) and not is_unused):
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

    # The learner's traits leave out the dropout of NNX.
    training = traits_of(learner.analysis.trace(True))
    fix += ", or confirm it by letting `build` return research.with_modes(module)"
    has_modes = not getattr(module, "has_no_modes", False)
    if has_modes and training.has_dropout and not training.noise:
        raise UserError(f"{name} has dropout, but trains without it: {fix}")
    if has_modes and training.has_batch_norm and not any(jax.tree.leaves(training.changes)):
        raise UserError(f"{name} keeps the statistics of BatchNorm frozen in training: {fix}")
    if not training.noise:
        return
    # Other noise, as in a VAE or a diffusion model, is a part of the loss in both modes.
    evaluation = learner.analysis.trace(False)
    if place := place_of_noise(evaluation.program, evaluation.layers, only_masks=True):
        raise UserError(
            f"{name} draws dropout or another random mask in evaluation (at {place}), which spoils "
            f"its scores: {fix}"
        )


def _switched(learner: Learner) -> str:
    """Returns the modes for which the learner sets the module's flags, around an objective."""
    switched = " and ".join(mode for mode, train in MODES if switches_fields(learner.loss, train))
    fields = ", ".join(modes.flags_in_fields(learner.shapes)) or "the mode of its layers"
    return switched and f"{modes.name_of(learner.shapes)}: {fields} is set for {switched}"


def _traits_with(learner: Learner, name: str, value: bool) -> Traits | None:
    """Returns what the module does in training with this flag, or None if it fails with it."""

    def call(module: nnx.Module, batch: Batch) -> Tree:
        flags = {**dict(modes.stated_modes(module).training), name: value}
        return learner.analysis.call(modes.with_modes(module, flags), batch)

    try:
        return traits_of(learner.analysis.traced(call))
    except Exception:  # such as `decode=True` without a cache: no mode of training
        return None


def _inputs(learner: Learner) -> Tree:
    return inputs_of(learner.shapes, learner.specification.batch(2))


def _unset(learner: Learner) -> dict[str, object]:
    """Returns the defaults of the parameters of `__call__` that get no argument."""
    module = learner.shapes
    inputs = _inputs(learner)
    parameters = modes.further_parameters(module, inputs)
    given = {"rngs", *(name for name, parameter in parameters.items() if modes.is_key(parameter))}
    given.update(modes.flags_in_fields(module))
    given.update(*(modes.mode_arguments(module, inputs, train) for train in (True, False)))
    return {name: parameter.default for name, parameter in parameters.items() if name not in given}


def _call(learner: Learner) -> str:
    """Returns how the learner calls the module: its flags, random numbers and defaults."""
    module = learner.shapes
    inputs = _inputs(learner)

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
    if unset := _unset(learner):
        parts.append(f"always {written(unset)}")
    return f"{modes.name_of(module)}: {'; '.join(parts)}"


def _names(learner: Learner, chosen: Tree) -> dict[str, int]:
    """Returns the sizes of the module's `chosen` parameters by their names."""
    sizes: dict[str, int] = {}
    leaves = jax.tree.leaves_with_path(learner.abstract_state.parameters)
    for (path, leaf), mask in zip(leaves, jax.tree.leaves(chosen), strict=True):
        names = learner.lists.names(path)  # a stack has one for each layer
        for name in compress(names, np.resize(mask, len(names))):
            sizes[name] = leaf.size // len(names)
    return sizes


def _parameters(learner: Learner, chosen: Tree) -> str:
    sizes = _names(learner, chosen)
    paths = listed([*sizes], LISTED, "arrays")
    return paths and f"{sum(sizes.values()):,} parameters: {paths}"


def _precision(learner: Learner) -> str:
    types = sorted({dtype.name for dtype in learner.structure.rounded.values()})
    if not types:
        return "mixed: the layers compute in bfloat16" if learner.compute.dtype else ""
    return f"parameters in {' and '.join(types)}, with float32 copies for the optimizer"


def _loss(learner: Learner) -> str:
    loss = learner.loss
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


def _objective(learner: Learner) -> str:
    if not learner.has_own_objective:
        return ""
    objective = learner.loss
    examples = "may depend on each other" if objective.compares_examples else "are independent"
    if not isinstance(objective, Turns):
        return f"{objective.name}; examples {examples}"
    turns = objective.turns

    def is_untrained(name: str) -> bool:
        return not any(turn.trains(name) for turn in turns)

    untrained = jax.tree.map_with_path(
        lambda path, _: learner.lists.mask(is_untrained, path), learner.fixed
    )
    line = f"{objective.name} in turn; examples {examples}"
    if rest := _parameters(learner, untrained):
        line += f"; none trains {rest}"
    return line


def _after_step(learner: Learner) -> str:
    if (function := learner.after_step.function) is None:
        return ""
    parameters, buffers = learner.after_step.changes
    others = [name_of(path) for path, changes in jax.tree.leaves_with_path(buffers) if changes]
    changed = listed([*_names(learner, parameters), *others], LISTED, "arrays")
    line = f"{function_name(function)} changes {changed or 'nothing'}"
    changed_and_not_fixed = jax.tree.map(operator.gt, parameters, learner.fixed)
    if _names(learner, changed_and_not_fixed) and not isinstance(learner.loss, Turns):
        line += "; the optimizer updates them too, unless --optimizer.rate-factors freezes them"
    return line


def _microbatches(learner: Learner) -> str:
    count = learner.microbatches
    if count == 1 or learner.separates_examples:
        return ""
    if learner.sees_whole_batch:
        return f"{learner.loss.name} sees the whole batch"
    if learner.loss.may_compare_examples:
        return f"{learner.loss.name} compares only the examples within each of {count} microbatches"
    return f"layers that mix examples may see each of {count} microbatches alone"
