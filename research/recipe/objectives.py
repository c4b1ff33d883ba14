"""The objective of a batch, in training and in evaluation, and the size of an evaluation's batches.

Every objective is a function of the module, the batch and a `Context`. `objective_of_loss` is that
function for a loss, which leaves the call of the module to this package.

`Turns` has several objectives, each with its own parameters and optimizer, as in a GAN:

    w_k ← w_k + update_k(∇_{w_k} ℓ_k(w))        k: the objective whose turn this step is

The other parameters and optimizers stay as they are. Every step also computes the other objectives,
without gradients, so that all steps have the same metrics.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial, reduce

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from research.base import Tree
from research.base.configuration import PositiveInt, divisors
from research.errors import UserError
from research.losses.loss import Loss, Objective, Totals, divisor
from research.losses.objective import Context, FunctionObjective, ObjectiveFunction, current_step
from research.methods.fixed_parameters import zeros_if_fixed
from research.methods.state import Batch, Gradient, Sums
from research.models.model import Extras, Model, add_extras, inputs_of, num_rows
from research.models.wrapping.any_module import arrange, forward
from research.optimizers import Optimizer, OwnOptimizer, OwnScheduledOptimizer, as_optimizer
from research.optimizers.by_layer import by_layer
from research.optimizers.groups import check_patterns, first_match, name_of, names_in
from research.parallel.layer_stacks.paths import NO_LISTS, Path, StackedLists

OF_THE_STEP = ("keys", "padding")
"""The entries of a batch that an objective does not get."""


def totals_of(
    objective: Objective,
    module: nnx.Module,
    batch: Batch,
    train: bool = False,
    of_each: bool = False,
) -> tuple[Totals, Extras]:
    """Returns the totals of `batch`, or of each of its examples, and the model's extras."""
    keys = batch.get("keys")
    if keys is None and (needs_keys(objective) or not isinstance(module, Model)):
        keys = evaluation_keys(batch)
    present = ~batch["padding"] if train and "padding" in batch else None
    context = Context(train, keys, present=present)
    if isinstance(objective, Loss):
        return objective_of_loss(objective, module, _examples(batch), context, of_each)
    return objective.compute(module, _examples(batch), context, of_each)


def objective_of_loss(
    loss: Loss, module: nnx.Module, batch: Batch, context: Context, of_each: bool = False
) -> tuple[Totals, Extras]:
    """Calls `module` with the inputs, and `loss` with its outputs."""
    inputs = inputs_of(module, batch)
    keys = context.keys
    rows = arranged(module, batch)
    outputs, extras = forward(
        module, inputs, train=context.training, keys=keys, present=context.present
    )
    loss = loss.of_model(module, keys)
    of_outputs = loss.totals_of_each if of_each else loss.totals
    with jax.named_scope("loss"):
        return of_outputs(outputs, rows), extras


def needs_keys(objective: Objective) -> bool:
    """Returns whether `objective` gets random keys, whatever the model is."""
    return objective.uses_key or not isinstance(objective, Loss)


def switches_fields(objective: Objective, train: bool) -> bool:
    """Returns whether the flags in a module's fields follow the mode. With a loss, they do."""
    parts = objective.objectives if isinstance(objective, Turns) else (objective,)
    return any(
        not isinstance(part, FunctionObjective) or part.traits.switches[train] for part in parts
    )


def _examples(batch: Batch) -> Batch:
    return {name: leaf for name, leaf in batch.items() if name not in OF_THE_STEP}


def arranged(module: nnx.Module, batch: Batch) -> Batch:
    """Returns the part of `batch` that a loss needs, with the targets and their weights in the
    order of the outputs."""
    batch = _examples(batch)
    if "targets" in batch:
        batch["targets"] = arrange(module, batch["targets"])
    if "weights" in batch and batch["weights"].ndim > 1:  # of single tokens
        batch["weights"] = arrange(module, batch["weights"])
    return batch


def evaluation_keys(batch: Batch) -> jax.Array:
    """Returns random keys [batch] that depend on the inputs, by a checksum that every mesh computes
    alike. So a diffusion model sees other noise in each batch, and the same in each evaluation."""
    leaves = [leaf.astype(jnp.float32) for leaf in jax.tree.leaves(batch["inputs"])]
    checksum = sum(jnp.sum(jax.lax.bitcast_convert_type(leaf, jnp.uint32)) for leaf in leaves)
    return jax.random.split(jax.random.fold_in(jax.random.key(0), checksum), num_rows(batch))


def parts_of_evaluation(rows: int, devices: int, affordable: int) -> int:
    """Returns into how many equal parts an evaluation divides a batch of `rows` examples.

    A part divides over `devices`, and has at most `affordable` examples if that is possible.
    """
    counts = divisors(rows // devices) if rows % devices == 0 else [1]
    return next((count for count in counts if rows // count <= affordable), counts[-1])


# Objectives that take turns -----------------------------------------------------------------------


@dataclass(frozen=True)
class Turn:
    """One of several objectives, with the parameters that it trains.

    Example:
        >>> from research import Adam, Turn
        >>> def critic_loss(model, batch, context):
        ...     scores = model.critic(batch["inputs"])
        ...     return -scores.sum(), len(scores), {}
        >>> Turn(critic_loss, "critic", Adam(learning_rate=1e-4), steps=5).trains("critic/kernel")
        True
    """

    objective: ObjectiveFunction
    """Function of the module, the batch and a context. Its mean is logged under its name."""

    parameters: str | tuple[str, ...]
    """Names of the parameters that it trains, such as `generator` or `blocks/*/attention`."""

    optimizer: Optimizer | OwnOptimizer | OwnScheduledOptimizer | None = None
    """The turn's optimizer, whose schedule counts only its steps (None: as the experiment's)."""

    steps: PositiveInt = 1
    """Number of steps before the next objective has its turn."""

    def __post_init__(self) -> None:
        """Makes a record of an optimizer that is a function."""
        if self.optimizer is not None:
            object.__setattr__(self, "optimizer", as_optimizer(self.optimizer))

    @property
    def patterns(self) -> tuple[str, ...]:
        """The names of its parameters, as a tuple."""
        return (self.parameters,) if isinstance(self.parameters, str) else self.parameters

    def trains(self, name: str) -> bool:
        """Returns whether it trains the parameter with this `name`."""
        return first_match(self.patterns, name) is not None


@dataclass(frozen=True)
class Turns(Objective):
    """The objective of a step in which one of `turns` has a gradient. Its loss is the sum of the
    means of all `objectives`."""

    turns: tuple[Turn, ...]
    objectives: tuple[FunctionObjective, ...]
    lists: StackedLists = field(default=NO_LISTS, compare=False, repr=False, kw_only=True)

    @property
    def name(self) -> str:
        return " and ".join(objective.name for objective in self.objectives)

    @property
    def compares_examples(self) -> bool:  # type: ignore[override]
        return any(objective.compares_examples for objective in self.objectives)

    @property
    def uses_key(self) -> bool:  # type: ignore[override]
        return any(objective.uses_key for objective in self.objectives)

    def repeats_examples(self, training: bool) -> bool:
        return any(objective.repeats_examples(training) for objective in self.objectives)

    @property
    def _order(self) -> np.ndarray:
        """The number of the objective in each step of a cycle."""
        return np.repeat(np.arange(len(self.turns)), [turn.steps for turn in self.turns])

    def _number(self) -> jax.Array:
        """Returns the number of the objective whose turn it is."""
        step = current_step()  # None in a trace for shapes
        return jnp.asarray(self._order)[0 if step is None else step % len(self._order)]

    def _switch(self, branch: Callable[..., Tree], *operands: Tree) -> Tree:
        """Returns `branch(number, *operands)` for the objective whose turn it is."""
        branches = [partial(branch, k) for k in range(len(self.turns))]
        return jax.lax.switch(self._number(), branches, *operands)

    def one_by_one(self, passes: Callable[..., Gradient], zeros: Tree, buffers: Tree) -> Gradient:
        """Returns the gradient of a step, and (its sums, the new buffers), in microbatches.

        `passes(objective, backward)` returns these for one objective, which calls the model once.
        """

        def run(k: int, backward: bool, state: tuple[Tree, Tree]) -> tuple[Tree, Sums]:
            gradients, (sums, buffers) = passes(self.objectives[k], backward)
            if not backward:
                return state, sums
            is_untrained = partial(self.lists.mask, lambda name: not self.turns[k].trains(name))
            fixed = jax.tree.map_with_path(lambda path, _: is_untrained(path), gradients)
            return (zeros_if_fixed(gradients, fixed), buffers), sums

        state = zeros, buffers
        results = []
        for k in range(len(self.turns)):
            with_gradient = partial(run, k, True)
            forward_only = partial(run, k, False)
            state, sums = jax.lax.cond(self._number() == k, with_gradient, forward_only, state)
            results.append(sums)
        totals, extras = zip(*results, strict=True)
        count = jnp.stack([part.targets for part in totals])[self._number()]
        gradients, buffers = state
        sums = Sums(self._joined(totals, count), reduce(add_extras, extras))
        return gradients, (sums, buffers)

    def compute(
        self, module: nnx.Module, batch: Batch, context: Context, of_each: bool = False
    ) -> tuple[Totals, Extras]:
        nnx.pop(module, nnx.Intermediate)
        graph, *states = nnx.split(module, nnx.Param, nnx.RngState, ...)
        parameters, random, buffers = states

        def in_turn(
            number: int, parameters: nnx.State, buffers: nnx.State
        ) -> tuple[Totals, Extras, nnx.State]:
            """Computes all objectives. Only this `number` has a gradient and changes buffers."""
            results = []
            new_buffers = buffers
            for k, (turn, objective) in enumerate(zip(self.turns, self.objectives, strict=True)):
                trains = turn.trains if k == number else lambda name: False
                weights = nnx.map_state(partial(self._with_gradient_if, trains), parameters)
                copy = nnx.merge(graph, weights, random, buffers, copy=True)
                results.append(objective.compute(copy, batch, context, of_each))
                if k == number:
                    nnx.pop(copy, nnx.Intermediate)
                    new_buffers = nnx.state(copy, nnx.Not(nnx.Any(nnx.Param, nnx.RngState)))
            totals, extras = zip(*results, strict=True)
            joined = self._joined(totals, totals[number].targets)
            return joined, reduce(add_extras, extras), new_buffers

        if not context.training:
            totals, extras, _ = in_turn(0, parameters, buffers)
            return totals, extras
        totals, extras, new_buffers = self._switch(in_turn, parameters, buffers)
        if any(objective.traits.changes_buffers for objective in self.objectives):
            nnx.update(module, new_buffers)
        return totals, extras

    def _with_gradient_if(self, trains: Callable[[str], bool], path: Path, parameter: Tree) -> Tree:
        is_trained = trains(self.lists.names(path)[0])
        return parameter if is_trained else jax.tree.map(jax.lax.stop_gradient, parameter)

    def _joined(self, parts: tuple[Totals, ...], count: jax.Array) -> Totals:
        """Returns the totals of all objectives, each scaled to `count` targets."""
        loss = jnp.zeros_like(count)
        metrics = {}
        for objective, part in zip(self.objectives, parts, strict=True):
            factor = count / divisor(part.targets)
            loss += factor * part.loss
            for name, total in [(objective.name, part.loss), *part.metrics.items()]:
                if name in metrics or name == "loss":
                    raise UserError(
                        f"two objectives or metrics have the name `{name}`: give one another name"
                    )
                metrics[name] = factor * total
        return Totals(loss, metrics, count)

    def optimizer(self, usual: Optimizer, steps: int) -> optax.GradientTransformation:
        """Returns the optimizer of a run of `steps` steps. `usual` is that of the experiment."""
        counts = np.bincount(np.resize(self._order, steps), minlength=len(self.turns))
        optimizers = [
            optax.with_extra_args_support(_plain(turn, usual).build(max(int(count), 1)))
            for turn, count in zip(self.turns, counts, strict=True)
        ]

        def init(parameters: Tree) -> Tree:
            names = names_in(parameters)
            check_patterns([pattern for turn in self.turns for pattern in turn.patterns], names)
            pairs = zip(optimizers, self.turns, strict=True)
            return tuple(optimizer.init(_part(turn, parameters)) for optimizer, turn in pairs)

        def update(gradients: Tree, states: Tree, params: Tree = None, **extra: Tree) -> Tree:
            def in_turn(k: int, gradients: Tree, states: Tree, parameters: Tree) -> Tree:
                turn = self.turns[k]
                of_turn, state = optimizers[k].update(
                    _part(turn, gradients), states[k], _part(turn, parameters), **extra
                )
                # All branches of a switch return the same tree, so the others get zeros.
                by_path = dict(jax.tree.leaves_with_path(of_turn))
                updates = jax.tree.map_with_path(
                    lambda path, g: by_path.get(path, jnp.zeros_like(g)).astype(g.dtype), gradients
                )
                return updates, (*states[:k], state, *states[k + 1 :])

            return self._switch(in_turn, gradients, states, params)

        common = Optimizer(average_decay=usual.average_decay, skip_non_finite=usual.skip_non_finite)
        in_turns = by_layer(
            optax.GradientTransformationExtraArgs(init, update),
            only_if=lambda lists: any(lists.differ_in(turn.trains) for turn in self.turns),
        )
        return common.with_settings(in_turns)


def _plain(turn: Turn, usual: Optimizer) -> Optimizer:
    """Returns the optimizer of `turn`, without the settings that all turns have in common."""
    optimizer = turn.optimizer
    if optimizer is None:
        return replace(usual, average_decay=None, skip_non_finite=False)
    has_common_settings = (
        optimizer.microbatches > 1
        or optimizer.average_decay is not None
        or optimizer.skip_non_finite
    )
    if has_common_settings:
        raise UserError(
            "the optimizer of a Turn has `microbatches`, `average_decay` or `skip_non_finite`, "
            "which hold for all turns: set them in the optimizer of the experiment"
        )
    return optimizer


def _part(turn: Turn, tree: Tree) -> Tree:
    """Returns the arrays of the nested dict `tree` that `turn` trains."""
    flat = nnx.traversals.flatten_mapping(tree)
    trained = {path: leaf for path, leaf in flat.items() if turn.trains(name_of(path))}
    return nnx.traversals.unflatten_mapping(trained)
