"""Makes one plan for all losses of a step, for each shape of its arguments.

The loss with the most work decides, and all others get its mesh and its settings. A mesh that the
step's arrays already lie on is kept, so steps that share arrays share a mesh.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, count
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding

from research.base import Tree
from research.base.spelling import spelled_as_arguments
from research.errors import UserError, place_of_caller
from research.hosts.group.log import warn_of_cost
from research.parallel.compiling.checked_programs import Compilation, is_traced
from research.parallel.compiling.phases import phase
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.gradients.padding_probe import is_worth_probing
from research.parallel.jaxprs.primitives import MATMULS
from research.parallel.jaxprs.rewriting import equations_of, place_of
from research.parallel.jaxprs.tracing import abstract_value
from research.parallel.library.checking.comparison import Call, tolerance_of
from research.parallel.library.choice.choosing import ADAM_STATE
from research.parallel.library.choice.plans import MODEL_AXES
from research.parallel.library.losses.trees import ARRAYS, names_of
from research.parallel.library.meshes import as_mesh, with_axes
from research.parallel.library.options import Example, Options
from research.parallel.library.placing.step_shardings import Form, StepShardings
from research.parallel.library.sharded import Sharded
from research.parallel.library.whole_steps.mesh_step import Flat, Signature, StepPlan
from research.parallel.library.whole_steps.model_checks import has_checks
from research.parallel.spmd.layout import constrain_only, path_text
from research.parallel.spmd.mesh import AXES
from research.parallel.steps.as_written import (
    backward_equations,
    examples_of_step,
    in_stated_dtype,
    shards_by_shape,
    trained_shapes,
)
from research.parallel.steps.gradient import DIFFERENTIATE, Differentiate, Objective
from research.parallel.steps.lifting import Closure, TracedLoss, lifted_loss
from research.parallel.steps.survey import Loss, Survey, key_of, obstacle_of, survey
from research.parallel.steps.twins import StepShapes
from research.parallel.weight_rules.sharding_rules import matches

UNPLANNED = "unplanned"
"""An axis of one device that marks the mesh of a step without a loss, such as an evaluation before
the training. A later step does not have to keep that mesh."""

LARGE_ARRAY = 2**20
"""Number of entries from which a pass over an array takes a GPU longer than its launch."""

Step = Callable[[Call], Tree]


class Planned(NamedTuple):
    """The plan of a step for one signature."""

    plan: StepPlan
    main: Sharded | None
    """The loss with the most work, if the step has one that can be sharded."""
    example: Example | None
    """The same loss in the form of `research.shard`."""
    shards_weights: bool = True
    """Whether the plan decides where the weights lie. Otherwise it follows their mesh."""


class Planner:
    """The plans of one step, with the user's `options`, on some `devices` (None: all)."""

    def __init__(
        self, options: Options, devices: Sequence[jax.Device] | None, runs_alone: bool = False
    ):
        """A step `runs_alone` unless an algorithm repeats it for its replicas or clients."""
        self._runs_alone = runs_alone
        self._options = options
        self._devices = devices
        self._with_loss: dict[Signature, Planned] = {}
        self._without_loss: dict[tuple[Signature, Mesh | None], Planned] = {}
        self._first_of_model: dict[Hashable, Sharded] = {}
        self.last: Planned | None = None

    def planned(self, step: Step, call: Flat) -> Planned:
        """Returns the plan of a `step` for the shapes of a `call`."""
        planned = self._with_loss.get(call.signature)
        if planned is None:
            shared = _shared_mesh(call.leaves)
            planned = self._without_loss.get((call.signature, shared))
            if planned is None:
                with phase("planning"), spelled_as_arguments():
                    planned = self._new(step, call, shared)
                if planned.shards_weights:
                    self._with_loss[call.signature] = planned
                else:
                    self._without_loss[call.signature, shared] = planned
        self.last = planned
        return planned

    def note_use(self, plan: StepPlan | None) -> None:
        """Makes one of our plans the `last` one, after a call that has not asked for it."""
        if self.last is None or self.last.plan is not plan:
            known = chain(self._with_loss.values(), self._without_loss.values())
            self.last = next(planned for planned in known if planned.plan is plan)

    def _new(self, step: Step, call: Flat, shared: Mesh | None) -> Planned:
        known = shared
        if self._options.mesh is not None:
            known = as_mesh(self._options.mesh, self._devices)
        one_device = as_mesh({}, (self._devices or jax.local_devices())[:1])
        found = survey(step, call, (known or one_device).abstract_mesh)

        losses = [loss for loss in found.losses.values() if loss.obstacle is None]
        try:
            planned = self._with_losses(found, call, known) if losses else None
        except UserError as error:
            # Another step's `tensor` or `expert` may find nothing to split in this one.
            has_model_axes = shared and any(shared.shape[axis] > 1 for axis in MODEL_AXES)
            if self._options.mesh is not None or not has_model_axes:
                raise
            planned = None
            for loss in losses:
                loss.obstacle = f"it shares the mesh of another step, on which {error}"
        if planned is None:
            planned = self._as_written(found, call, known)
        for loss in found.losses.values():
            if loss.obstacle is not None and loss.work:
                _warn_of_obstacle(loss.place, loss.obstacle)
        if found.leaking_loss is not None:
            cause = "it stores an array that the step reads later: return that with `has_aux`"
            _warn_of_obstacle(found.leaking_loss, cause)
        elif (
            not found.losses
            and planned.shards_weights
            and (place := _plain_gradient(found.program))
        ):
            warn_of_cost(
                f"{place}: a gradient from JAX gets no kernels, microbatches, remat, dtype or "
                "stages: use `research.value_and_grad` or `research.grad` in the step"
            )
        programs = found.program, *(loss.traced.jaxpr for loss in found.losses.values())
        plan = replace(planned.plan, has_checks=any(map(has_checks, programs)))
        return planned._replace(plan=plan)

    # Steps with losses --------------------------------------------------------------------------

    def _with_losses(self, found: Survey, call: Flat, known: Mesh | None) -> Planned:
        losses = {key: loss for key, loss in found.losses.items() if loss.obstacle is None}
        main_key, *other_keys = sorted(losses, key=lambda key: -losses[key].work)
        examples = {key: _example_of(loss, call) for key, loss in losses.items()}

        example = examples[main_key]
        if known is not None and self._options.mesh is None:
            example = example._replace(axes={axis: known.shape[axis] for axis in AXES[1:]})
        else:
            axes = MODEL_AXES if other_keys else ()  # `data` and `fsdp` suit every loss
            is_whole_work = self._runs_alone and _is_small(found)
            example = example._replace(axes=dict.fromkeys(axes, 1), is_whole_work=is_whole_work)
        main = self._main(example, [examples[key] for key in other_keys], known, call)

        sites = {main_key: _Site(main, losses[main_key])}
        for key in other_keys:
            try:
                sharded = self._beside(main, examples[key])
            except UserError as error:
                losses[key].obstacle = str(error)
            else:
                sites[key] = _Site(sharded, losses[key])

        trees = [site.sharded._trees for site in sites.values()]
        shardings = StepShardings(main.mesh, trees, main._rows, _carried(found, call, main.mesh))
        unsharded = found.losses.keys() - sites.keys()
        as_written = partial(in_stated_dtype, main._settings)
        on_mesh = _OnMesh(sites, unsharded, partial(self._beside, main), as_written)
        plan = replace(main._step_plan(), shardings=shardings, trace=on_mesh.trace)
        return Planned(plan, main, examples[main_key])

    def _main(
        self, example: Example, others: Sequence[Example], known: Mesh | None, call: Flat
    ) -> Sharded:
        """Returns the largest loss. A model keeps its plan for batches of other shapes."""
        weights, structure = jax.tree.flatten(example.parameters)
        model = structure, tuple(weight.shape for weight in weights)
        first = self._first_of_model.get(model)
        if first is not None:
            settings = replace(first._settings, usual_rows=first._usual_rows)
            return example.sharded(settings, first._limit)

        options = self._options
        if others and options.rules:
            is_of_others = partial(_is_rule_of_others, example, others)
            rules = {text: axes for text, axes in options.rules.items() if not is_of_others(text)}
            options = replace(options, rules=rules)
        devices = self._devices
        if known is not None and options.mesh is None:
            devices = sorted(known.devices.flat, key=lambda device: device.id)
        timed_batch = example.batch if options.timed else None
        sharded = options.sharded(example, devices, timed_batch, call.leaves)
        self._first_of_model[model] = sharded
        return sharded

    def _beside(self, main: Sharded, example: Example) -> Sharded:
        """Returns a further loss with the settings of the `main` one, as far as they fit it."""
        settings = main._settings
        rules = self._options.settings_on(main.mesh).rules
        return example.sharded(
            replace(
                settings,
                rules=[(text, axes) for text, axes in rules if _has_match(example, text)],
                pipeline=replace(settings.pipeline, blocks=None),
            ),
            limit=None,
        )

    # Steps without a loss -----------------------------------------------------------------------

    def _as_written(self, found: Survey, call: Flat, mesh: Mesh | None) -> Planned:
        """Returns the plan that splits the batch and any trained matrices, and leaves all else to
        XLA."""
        inputs = found.program.invars
        examples = examples_of_step(found)
        axes = [examples.axes.get(variable) if examples else None for variable in inputs]
        trained = trained_shapes(found, examples)
        if mesh is None and trained:
            mesh = as_mesh({"fsdp": -1}, self._devices)
        elif mesh is None:
            mesh = with_axes(as_mesh({"data": -1}, self._devices), [UNPLANNED])
        settings = self._options.settings_on(mesh)
        differentiate = partial(in_stated_dtype, settings) if settings.dtype else None

        def trace(step: Step, call: Call) -> Tree:
            leaves, structure = jax.tree.flatten(call)
            with DIFFERENTIATE(differentiate):
                return step(jax.tree.unflatten(structure, map(_split_along, leaves, axes)))

        rows = examples.rows if examples else None
        matrices = shards_by_shape(trained, found.program, call, mesh)
        work = sum(map(work_of, found.program.eqns))
        batch = [variable.aval for variable, axis in zip(inputs, axes, strict=True) if axis == 0]
        plan = StepPlan(
            shardings=StepShardings(mesh, [], rows, _carried(found, call, mesh), matrices),
            compilation=Compilation(settings.deterministic),
            tolerance=tolerance_of(found.program, settings),
            trace=trace,
            may_skip_padding=not trained and is_worth_probing(work, batch, mesh),
        )
        return Planned(plan, main=None, example=None, shards_weights=bool(trained))


class _Site(NamedTuple):
    """A loss of the survey, on the mesh."""

    sharded: Sharded
    surveyed: Loss


class _OnMesh:
    """Is the `Differentiate` of a planned step."""

    def __init__(
        self,
        sites: dict[Hashable, _Site],
        unsharded: set[Hashable],
        shard: Callable[[Example], Sharded],
        as_written: Differentiate,
    ):
        """`shard` serves a loss that the survey has not seen, because it depends on the mesh."""
        self._sites = sites
        self._unsharded = unsharded
        self._shard = shard
        self._as_written = as_written

    def trace(self, step: Step, call: Call) -> Tree:
        self._step = StepShapes.of(step, call)
        self._positions = count()
        with DIFFERENTIATE(self):
            return step(call)

    def __call__(self, objective: Objective, weights: Tree) -> Tree:
        position = next(self._positions)
        loss = TracedLoss(objective, weights)
        key = key_of(loss)
        if key in self._unsharded:
            return self._as_written(loss.as_objective(), weights)
        if obstacle := obstacle_of(loss):  # the survey had another mesh, and did not see it
            _warn_of_obstacle(place_of_caller() or "an unknown line", obstacle)
            return self._as_written(loss.as_objective(), weights)
        site = self._sites.get(key)
        batch = loss.batch()
        if site is None:
            others = loss.others(Closure())
        else:
            twin = partial(self._step.twin, position, site.surveyed.batch_leaves, len(batch[0]))
            others = loss.others(site.surveyed.closure, twin)
        with DIFFERENTIATE(None):
            sharded = site.sharded if site else self._shard(_example(weights, batch, others))
            (value, computed), gradients = sharded.value_and_grad(
                jax.tree.map(jnp.asarray, weights), batch, *others
            )
        return (value, loss.aux(computed)), gradients


def _example(weights: Tree, batch: Tree, others: tuple[Tree, ...]) -> Example:
    def as_shape(leaf: Tree) -> Tree:
        return abstract_value(leaf) if isinstance(leaf, ARRAYS | float) else leaf

    weights, batch, others = jax.tree.map(as_shape, (weights, batch, others))
    return Example(
        lifted_loss,
        has_aux=True,
        parameters=weights,
        batch=batch,
        others=others,
        is_traced=True,
    )


def _example_of(loss: Loss, call: Flat) -> Example:
    """Returns a `loss` in the form of `research.shard`, with the size of the step's state."""
    example = _example(loss.traced.weights, loss.batch, loss.traced.others(loss.closure))
    weights = jax.tree.leaves(example.parameters)
    shapes = {weight.shape for weight in weights}
    like_weights = [form for form in call.signature.forms if form.shape in shapes]
    factor = _bytes(like_weights) / max(_bytes(weights), 1) - 1
    # A step that only returns gradients has its optimizer elsewhere.
    return example._replace(state_factor=factor if factor > 0 else ADAM_STATE)


def _is_small(found: Survey) -> bool:
    """Returns whether a step has no large array outside of its losses, as a frozen encoder, a
    simulator or a `vmap` over many seeds would make. A script's own mesh needs all its devices."""
    results = (result for equation in equations_of(found.program) for result in equation.outvars)
    is_small = all(math.prod(shape(result)) < LARGE_ARRAY for result in results)
    return is_small and jax.sharding.get_abstract_mesh().empty


def _bytes(arrays: Sequence[Form | jax.ShapeDtypeStruct]) -> int:
    return sum(math.prod(array.shape) * array.dtype.itemsize for array in arrays)


def _has_match(example: Example, pattern: str) -> bool:
    """Returns whether a rule names a trained or a frozen array of a loss."""
    trees = example.parameters, *example.others
    paths = (path for tree in trees for path, _ in jax.tree.leaves_with_path(tree))
    return any(matches(pattern, path_text(names_of(path))) for path in paths)


def _is_rule_of_others(example: Example, others: Sequence[Example], pattern: str) -> bool:
    return not _has_match(example, pattern) and any(_has_match(each, pattern) for each in others)


def _mesh_of(leaf: Tree) -> Mesh | None:
    sharding = None if is_traced(leaf) else getattr(leaf, "sharding", None)
    if isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh):
        return sharding.mesh
    return None


def _shared_mesh(leaves: Sequence[Tree]) -> Mesh | None:
    """Returns the mesh on which another step, or `research.shard`, has put some of the arrays."""
    for mesh in filter(None, map(_mesh_of, leaves)):
        if {*mesh.axis_names} == {*AXES} and mesh.shape["replica"] == 1:
            return mesh
    return None


def _carried(found: Survey, call: Flat, mesh: Mesh) -> set[Form]:
    """Returns the forms of the results that may come back in the place of an argument which has no
    sharding yet."""
    unplaced = {
        Form(form.shape, form.dtype)
        for leaf, form in zip(call.leaves, call.signature.forms, strict=True)
        if _mesh_of(leaf) is None or (_mesh_of(leaf) != mesh and leaf.sharding.is_fully_replicated)
    }
    return unplaced.intersection(found.results)


def _split_along(array: jax.Array, axis: int | None) -> jax.Array:
    return array if axis is None else constrain_only(array, {axis: "batch"}, pads=True)


def _plain_gradient(step: Jaxpr) -> str | None:
    """Returns the line of the largest matmul in a backward pass of JAX's own."""
    backward = [each for each in backward_equations(step) if each.primitive.name in MATMULS]
    if not backward:
        return None
    return place_of(max(backward, key=work_of)) or "an unknown line"


def _warn_of_obstacle(place: str, obstacle: str) -> None:
    warn_of_cost(
        f"{place}: this loss gets no kernels, microbatches, remat or stages, because {obstacle}"
    )
