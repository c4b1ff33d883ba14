"""A user's loss and pytrees as the model and the objective of a run, and so of every algorithm.

    the user gives                   a run stores    and computes with
    parameters, state, frozen        TreeModel       TreeModule, with one variable for each array
    loss(parameters, batch, ...)     TreeLoss        SummedLoss(module, batch, context)

A user's loss returns a mean, but a run adds up the sums and counts of its microbatches and
devices. `SummedLoss.__call__` has the steps from one to the other.

A further argument of the loss gets its role in `_role_by_name`, and its value in
`TreeLoss.keys_and_modes`, from the `Context` of the step: its `training`, `rngs` and `step`.

The variables have the paths that `research.shard` gives the arrays, so the same rules and blocks
name them (`own_trees.py`). Runs name the classes with `@adapter`, so these stay in this module.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cache, cached_property, partial, reduce, wraps
from operator import getitem
from typing import ClassVar, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping
from jax.tree_util import PyTreeDef

from research.algorithms.own_seeds import Seeds, find_seeds, with_offset
from research.algorithms.own_state import Leaf, Role, is_float, leaves_of, with_folded_keys
from research.algorithms.own_trees import free_paths, generator_of, restored, stored
from research.base import Tree
from research.base.configuration import adapter
from research.base.plain_text import listed
from research.base.signatures import signature_of
from research.data.arrays import InMemory
from research.data.trees import as_tree
from research.errors import UserError
from research.hosts.group.log import inform_once
from research.losses.loss import OWN_COUNT, RESERVED, Objective, scaled
from research.losses.means import Count, Finding, Formulas, find_counts
from research.losses.objective import Context, FunctionObjective, function_name
from research.methods.engine import Engine
from research.methods.state import Batch
from research.models.frozen import freeze
from research.models.specification import Specification
from research.models.wrapping.modes import FLAGS, is_key
from research.parallel.layer_stacks.paths import Path, nested
from research.parallel.library.losses.trees import hide_static, named_leaves, restore_static
from research.parallel.library.losses.user_loss import KEY_NAMES, Arguments, Others, UserLoss
from research.parallel.spmd.layout import path_text
from research.parallel.weight_rules.axis_names import annotations_of
from research.recipe import RunStep

PARTS = ("parameters", "frozen", "state")
"""The user's trees, in the order in which they get their paths."""


class Trees(NamedTuple):
    """The trained trees, with the types that `Experiment.from_loss` was given."""

    parameters: Tree
    state: Tree


# The model ----------------------------------------------------------------------------------------


def _only_arrays(tree: Tree, part: str) -> Tree:
    """Returns `tree` without its static leaves. Numbers are settings, except in a state."""
    return hide_static(tree, frozenset() if part == "state" else frozenset({()}))


@dataclass(frozen=True)
class _Places:
    """Where a module has the arrays of one tree."""

    structure: PyTreeDef
    paths: tuple[Path, ...]
    generators: tuple[str | None, ...]
    """The generator of each array that is a random key. The module has the key's numbers."""


@adapter
class TreeModule(nnx.Module):
    """Holds the arrays of a user's trees."""

    has_no_modes: ClassVar[bool] = True
    """The user's loss switches its layers as in plain JAX, so a run has nothing to check."""

    def __init__(self, trees: dict[str, Tree]):
        """`trees` are the `PARTS`, without static leaves."""
        if not any(map(is_float, jax.tree.leaves(trees["parameters"]))):
            raise UserError(
                "the parameters have no array of floats: give `from_loss` a pytree of JAX or NumPy "
                "arrays, or a function of a key that returns one"
            )
        variables: dict[Path, nnx.Variable] = {}
        places = []
        reserved = {*dir(TreeModule), *dir(type(TreeModule))}
        for part in PARTS:
            arrays, structure = jax.tree.flatten(trees[part])
            paths = free_paths(trees[part], part, taken=[*variables], reserved=reserved)
            variables.update(zip(paths, _variables(trees[part], part), strict=True))
            places.append(_Places(structure, tuple(paths), tuple(map(generator_of, arrays))))
        self._places = tuple(places)
        for name, node in nested(variables).items():
            setattr(self, name, nnx.data(node))

    def __call__(self, *_: Tree, **__: Tree) -> NoReturn:
        raise UserError(
            "this run knows only a loss, and no outputs: call your model with the parameters of "
            "`stepper.trees()` or `run.model.trees()`"
        )

    def places_of(self, part: str) -> _Places:
        return self._places[PARTS.index(part)]

    def variables_of(self, part: str) -> list[nnx.Variable]:
        root: Tree = vars(self)
        return [reduce(getitem, path, root) for path in self.places_of(part).paths]

    def tree_of(self, part: str) -> Tree:
        """Returns the user's `parameters`, `state` or `frozen` weights."""
        places = self.places_of(part)
        arrays = []
        for variable, generator in zip(self.variables_of(part), places.generators, strict=True):
            array = variable.get_value()
            arrays.append(jax.random.wrap_key_data(array, impl=generator) if generator else array)
        return restore_static(places.structure.unflatten(arrays))


def _variables(tree: Tree, part: str) -> list[nnx.Variable]:
    """Returns a variable for each array. Integers among the parameters do not train."""
    variables = []
    leaves = jax.tree.leaves(tree)
    for leaf, annotation, is_buffer in zip(
        leaves, annotations_of(tree), _buffers(tree), strict=True
    ):
        array = jax.random.key_data(leaf) if generator_of(leaf) else leaf
        is_weight = part == "frozen" or (part == "parameters" and is_float(array))
        kind = nnx.Param if is_weight else nnx.Variable
        variable = kind(array)
        if part == "frozen":
            freeze(variable)
        elif is_weight and is_buffer:
            variable.set_metadata(is_fixed=True)
        if annotation is not None:
            rules = tuple(annotation.rules.items())
            variable.set_metadata(out_sharding=annotation.names, sharding_rules=rules)
        variables.append(variable)
    return variables


def _buffers(tree: Tree) -> list[bool]:
    """Returns whether each leaf is in an NNX variable that is no `nnx.Param`, such as a table of
    positions. If the tree has nothing else, the user has chosen these variables for training."""
    flags = []
    for node in jax.tree.leaves(tree, is_leaf=lambda node: isinstance(node, nnx.Variable)):
        is_buffer = isinstance(node, nnx.Variable) and not isinstance(node, nnx.Param)
        flags += [is_buffer] * len(jax.tree.leaves(node))
    return [False] * len(flags) if all(flags) else flags


Given = InMemory | Callable[..., Tree] | None
"""A tree, or a function of a random key that returns one."""


@adapter
@dataclass(frozen=True)
class TreeModel:
    """The trees of `Experiment.from_loss`."""

    parameters: Given
    """The tree whose floats are trained."""
    state: Given = None
    """The tree that the loss changes, such as the statistics of BatchNorm."""
    frozen: Given = None
    """The weights that nothing changes, saves in checkpoints, or sends."""

    def __post_init__(self) -> None:
        for part in PARTS:
            value = getattr(self, part)
            # A module of Equinox or NNX is callable too, but is no leaf.
            is_function = callable(value) and jax.tree_util.all_leaves([value])
            if isinstance(value, type):
                object.__setattr__(self, part, _as_function(value))
            elif not (value is None or is_function or isinstance(value, InMemory)):
                object.__setattr__(self, part, stored(_only_arrays(value, part), part))

    def build(self, specification: Specification, rngs: nnx.Rngs) -> TreeModule:
        key = rngs.params()  # one for all parts, which the user's `init` may create together
        trees = {}
        for part in PARTS:
            given = getattr(self, part)
            if isinstance(given, InMemory):
                trees[part] = restored(given, part)
            else:
                trees[part] = None if given is None else _only_arrays(_created(given, key), part)
        return TreeModule(jax.tree.map(jnp.asarray, trees))

    def initial_weights(self, engine: Engine[RunStep]) -> Tree:
        """Returns the given parameters for `programs.init` (None: `build` creates them)."""
        if isinstance(self.parameters, InMemory) and engine.is_ensemble and engine.copies:
            inform_once(
                "all members start from the same parameters: give `from_loss` a function of a key "
                "that returns them, so that each member has its own"
            )
        return self._placed("parameters", engine.single.built.shapes, engine.single.shards)

    def place_frozen(self, single: RunStep) -> None:
        """Lets a run read the given frozen weights from the host."""
        frozen = single.built.frozen
        from_build = frozen.read
        frozen.read = lambda: (
            self._placed("frozen", single.built.shapes, frozen.abstract) or from_build()
        )

    def _placed(self, part: str, module: TreeModule, abstract: Tree) -> Tree:
        """Returns the given arrays of a `part`, sharded like the `abstract` ones of a run.

        `build` would return them as constants of a program, which every device holds whole. None
        leaves them to `build` all the same: if a function creates them, or the run stacks them.
        """
        given = getattr(self, part)
        if not isinstance(given, InMemory):
            return None
        leaves = jax.tree.leaves(restored(given, part))
        arrays = dict(zip(module.places_of(part).paths, leaves, strict=True))
        wanted = flatten_mapping(abstract)
        for path, like in wanted.items():
            if path not in arrays or arrays[path].shape != like.shape:
                return None

        def place(array: np.ndarray, like: jax.ShapeDtypeStruct) -> jax.Array:
            return jax.make_array_from_callback(like.shape, like.sharding, array.__getitem__)

        return nested({path: place(arrays[path], like) for path, like in wanted.items()})


@cache
def _as_function(kind: type) -> Callable[..., Tree]:
    """Returns a function with the name of a class. One of Equinox would look like settings."""
    return wraps(kind, updated=())(lambda *key, **named: kind(*key, **named))


def _created(create: Callable[..., Tree], key: jax.Array) -> Tree:
    """Returns `create(key)`. The layers of Equinox take their key only by name."""
    argument = signature_of(create).parameters.get("key")
    is_named = argument is not None and argument.kind is argument.KEYWORD_ONLY
    return create(key=key) if is_named else create(key)


# The objective ------------------------------------------------------------------------------------


def arguments_of(loss: Callable[..., Tree], trees: list[str]) -> dict[str, str]:
    """Returns what each argument of `loss` after the batch gets: `key`, `mode`, or one of the given
    `trees`. Raises UserError if their names leave that open.

    With the tree `state`, `loss(w, batch, rng, train, stats, eps=0.1)` has the roles rng: key,
    train: mode, and stats: state. `stats` is the only unknown name, and `state` the only tree left.
    """
    if not callable(loss):
        raise UserError(f"the loss is {loss!r:.60}, but must be a function(parameters, batch)")
    roles = {}
    unknown = []
    for argument in [*signature_of(loss).parameters.values()][2:]:
        if argument.kind in (argument.VAR_POSITIONAL, argument.VAR_KEYWORD):
            continue
        if role := _role_by_name(argument, trees):
            roles[argument.name] = role
        elif argument.default is argument.empty:
            unknown.append(argument.name)

    unused = [tree for tree in trees if tree not in roles]
    if not unknown and not unused:
        return roles
    if not unknown:
        raise UserError(f"the loss has no argument for `{unused[0]}`: add one with this name")
    # An argument `frozen` never gets the state: the user has forgotten to give that tree.
    if len(unknown) == len(unused) == 1 and unknown[0] not in PARTS:
        return roles | {unknown[0]: unused[0]}
    raise UserError(
        f"the loss also needs {', '.join(unknown)}, but can get only `key`, `training`, and the "
        "`state` and `frozen` that you give to `from_loss`: use these names, or add defaults"
    )


def _role_by_name(argument: inspect.Parameter, trees: list[str]) -> str | None:
    if argument.name in trees:
        return argument.name
    if argument.name in FLAGS:
        return "mode"
    is_required = argument.default is argument.empty
    if is_key(argument) or (is_required and re.search(KEY_NAMES, argument.name, re.IGNORECASE)):
        return "key"
    return None


Summed = tuple[jax.Array, jax.Array | int, dict[str, jax.Array]]
"""The result of an objective: the sum of the losses, their count, and sums of metrics."""


class Call(NamedTuple):
    """A user's loss and its arguments, in the form in which `research.shard` calls one."""

    loss: UserLoss
    arguments: Arguments


class Results(NamedTuple):
    """What one call of a user's loss has returned."""

    means: dict[str, jax.Array]
    """The `loss`, and then its metrics."""
    returned_count: jax.Array | None
    state: Tree


@adapter
@dataclass(frozen=True)
class TreeLoss:
    """The loss of `Experiment.from_loss`, as the objective of a `TreeModule`.

    The user's function returns one of these. With `has_count`, `mean` is `(mean, count)`.

                           without a state     with a state
        without has_aux    mean                mean, state
        with has_aux       mean, metrics       mean, (state, metrics)
    """

    function: Callable[..., Tree]
    """The user's loss."""
    arguments: tuple[str, ...]
    """The role of each further argument of the loss, such as `rng=key`."""
    has_aux: bool
    """Whether it also returns metrics."""
    form: str | None
    """The structure of its batch (None: the dict of a data set)."""
    has_count: ClassVar[bool] = False

    @property
    def __name__(self) -> str:
        return function_name(self.function)

    def fix_for_missing(self, name: str) -> str | None:
        """Returns how to set a number of the user's loss."""
        if is_dataclass(self.function) and name in {each.name for each in fields(self.function)}:
            return f"it belongs to your loss, so its name is objective.function.{name}"
        if name in [*signature_of(self.function).parameters][2:]:
            return "make it a field of a frozen dataclass, whose __call__ is your loss"
        return None

    def __call__(self, module: TreeModule, batch: Batch, context: Context) -> Summed:
        return SummedLoss(self)(module, batch, context)

    @property
    def _roles(self) -> dict[str, str]:
        """The role of each further argument, by its name: `key`, `mode`, `state` or `frozen`."""
        return dict(text.split("=") for text in self.arguments)

    def keys_and_modes(self, context: Context) -> dict[str, jax.Array | bool]:
        """Returns the further arguments that are no trees, by their names."""
        named: dict[str, jax.Array | bool] = {}
        for name, role in self._roles.items():
            if role == "mode":
                named[name] = FLAGS[name] == context.training
            elif role == "key":
                named[name] = context.rngs.loss()
        return named

    def call_with(
        self, trees: dict[str, Tree], batch: Batch, keys_and_modes: dict[str, jax.Array | bool]
    ) -> Call:
        """Returns the call of the user's loss with these `PARTS`, and a run's `batch`."""
        named = {name: trees[role] for name, role in self._roles.items() if role in PARTS}
        loss = UserLoss(self._checked_call, self._has_pair or self.has_count, trees["parameters"])
        examples = batch if self.form is None else as_tree(batch, self.form)
        return Call(loss, loss.arguments(trees["parameters"], examples, (), named | keys_and_modes))

    @property
    def has_state(self) -> bool:
        return "state" in self._roles.values()

    @property
    def _has_pair(self) -> bool:
        """Whether the function returns a state or metrics after its mean."""
        return self.has_aux or self.has_state

    def _checked_call(self, parameters: Tree, batch: Tree, /, **named: Tree) -> Tree:
        """Calls the user's function. Raises UserError if its result has another form."""
        with _restoring_counters((parameters, named)):
            result = self.function(parameters, batch, **named)
        if self.has_state:
            self._check_state_is_returned(result)
        return self._with_count_last(result) if self.has_count else result

    def _check_state_is_returned(self, result: Tree) -> None:
        if not _is_pair(result) or (self.has_aux and not _is_pair(result[1])):
            expected = "loss, (state, metrics)" if self.has_aux else "loss, state"
            raise UserError(
                f"{self.__name__} gets a state, so it must return `{expected}`: return that, or "
                "give a tree that never changes as frozen="
            )

    def _with_count_last(self, result: Tree) -> Tree:
        """Turns `(mean, count), aux` into `mean, (aux, count)`, which JAX differentiates."""
        if not self._has_pair:
            mean_and_count, aux = result, None
        elif _is_pair(result):
            mean_and_count, aux = result
        else:
            mean_and_count = aux = None
        if not (_is_pair(mean_and_count) and all(map(_is_number, mean_and_count))):
            expected = "(mean, count), ..." if self._has_pair else "mean, count"
            raise UserError(
                f"{self.__name__} has has_count=True, so it must return `{expected}` with two "
                "scalars: return that, or leave has_count out"
            )
        mean, count = mean_and_count
        return mean, (aux, count)

    def results(self, call: Call) -> Results:
        """Calls the user's loss, and names its results."""
        mean, aux = call.loss(*call.arguments)
        count = state = None
        if self.has_count:
            aux, count = aux
        if self.has_state:
            state, aux = aux if self.has_aux else (aux, None)
        return Results({"loss": mean, **_metrics(aux)}, count, state)


@adapter
@dataclass(frozen=True)
class CountingTreeLoss(TreeLoss):
    """A `TreeLoss` whose function returns `(mean, count)` in the place of its mean."""

    has_count: ClassVar[bool] = True


@dataclass(frozen=True)
class SummedLoss:
    """Multiplies the means of a `TreeLoss` by their counts, so that batches can be added up."""

    loss: TreeLoss
    _findings: dict[bool, dict[str, Finding]] = field(default_factory=dict, compare=False)
    """What the program shows about each mean, in training and in evaluation."""
    _seeds: dict[bool, Seeds] = field(default_factory=dict, compare=False)
    """The names of the seeds among the integers of the trees, in training and in evaluation."""

    @property
    def __name__(self) -> str:
        return self.loss.__name__

    @property
    def kinds_of_count(self) -> set[Count]:
        """The kinds of count by which the loss has divided, in its calls so far."""
        if self.loss.has_count:
            return {Count.COMPUTED}
        return {findings["loss"].kind for findings in self._findings.values()}

    def is_separable(self, training: bool) -> bool:
        """Returns whether its sums in a traced mode are proven to be those of single examples."""
        return all(finding.is_separable for finding in self._findings[training].values())

    def __call__(self, module: TreeModule, batch: Batch, context: Context) -> Summed:
        # Without new keys and seeds, all replicas and clients would draw the same dropout masks.
        trees = _trees_with_new_keys(module, context)
        call_with = partial(
            self.loss.call_with, batch=batch, keys_and_modes=self.loss.keys_and_modes(context)
        )
        seeds = self._seeds_in(trees, call_with, context.training)
        if seeds:
            offset = jax.random.bits(context.rngs.trees(), dtype=jnp.uint32)
            trees = with_offset(trees, seeds, offset)

        call = call_with(trees)
        results = self.loss.results(call)

        if self.loss.has_state and context.training:
            changed = {"state": results.state}
            if seeds:
                changed = with_offset(changed, seeds, -offset)
            _store_state(module, changed["state"])
        return self._sums(call, results, context)

    def _seeds_in(
        self, trees: dict[str, Tree], call_with: Callable[[Tree], Call], training: bool
    ) -> set[str]:
        def mean_loss(trees: dict[str, Tree]) -> jax.Array:
            call = call_with(trees)
            return call.loss(*call.arguments)[0]

        if training not in self._seeds:
            self._seeds[training] = find_seeds(mean_loss, trees)
        return self._seeds[training].pairs

    def _sums(self, call: Call, results: Results, context: Context) -> Summed:
        """Returns each mean times its count. The mean 2 over 7 unmasked tokens gives 14 and 7."""

        def means_of(weights: list[jax.Array], batch: Tree, others: Others) -> list[jax.Array]:
            traced_call = Call(call.loss, Arguments(weights, batch, others))
            return [*self.loss.results(traced_call).means.values()]

        if context.training not in self._findings:
            findings = find_counts(means_of, *call.arguments)
            self._findings[context.training] = dict(zip(results.means, findings, strict=True))
        kinds = {name: found.kind for name, found in self._findings[context.training].items()}
        rows = len(context.keys)
        if results.returned_count is None and Count.COMPUTED not in kinds.values():
            sums = {name: mean * rows for name, mean in results.means.items()}
            return sums.pop("loss"), rows, sums

        counts = _Counts(call.arguments, means_of, kinds, results.returned_count, rows)
        count = counts.of("loss")
        sums = {}
        for name, mean in results.means.items():
            if name == "loss" or context.training:
                sums[name] = scaled(count, mean)
            else:  # an accuracy of whole sequences has another count than a loss of tokens
                own_count = counts.of(name)
                sums[name + OWN_COUNT] = own_count
                sums[name] = scaled(own_count, mean)
        return sums.pop("loss"), count, sums


@dataclass
class _Counts:
    """The numbers by which one call of a loss has divided its means."""

    arguments: Arguments
    means_of: Callable[..., list[jax.Array]]
    """Returns the means for such `arguments`, in the order of `kinds`."""
    kinds: dict[str, Count]
    returned_count: jax.Array | None
    rows: int

    def of(self, name: str) -> jax.Array:
        """Returns the count of a mean, from the first source that has one.

        1. the count that the loss returns, for itself and for metrics whose count is unknown;
        2. the divisor in the program, such as `mask.sum()` in `(errors * mask).sum() / mask.sum()`;
        3. the number of examples.
        """
        kind = self.kinds[name]
        count = None
        if self.returned_count is not None and (name == "loss" or kind is Count.UNKNOWN):
            count = jax.lax.stop_gradient(self.returned_count)
        elif kind is Count.COMPUTED:
            count = self._formulas.count_of([*self.kinds].index(name), *self.arguments[1:])
        # A sum of weights can be negative, but a run divides only by positive counts.
        return jnp.abs(jnp.asarray(self.rows if count is None else count, jnp.float32))

    @cached_property
    def _formulas(self) -> Formulas:
        return Formulas(self.means_of, *self.arguments)


def has_count_of_kind(objective: Objective, kind: Count) -> bool:
    """Returns whether `objective` is a loss of `from_loss` with this `kind` of count."""
    function = objective.function if isinstance(objective, FunctionObjective) else None
    return isinstance(function, SummedLoss) and kind in function.kinds_of_count


def shared_seeds(objective: Objective) -> set[str]:
    """Returns the integers of `from_loss` from which all replicas draw the same random numbers."""
    function = objective.function if isinstance(objective, FunctionObjective) else None
    if not isinstance(function, SummedLoss) or True not in function._seeds:
        return set()
    return function._seeds[True].others


def is_sum_of_examples(objective: Objective) -> bool:
    """Returns whether `objective` is a loss of `from_loss` that is proven to mix no examples."""
    function = objective.function if isinstance(objective, FunctionObjective) else None
    return isinstance(function, SummedLoss) and function.is_separable(training=True)


def _is_pair(value: Tree) -> bool:
    return isinstance(value, tuple | list) and len(value) == 2


def _is_number(value: Tree) -> bool:
    return isinstance(value, jax.Array | np.number | int | float) and not jnp.ndim(value)


def _trees_with_new_keys(module: TreeModule, context: Context) -> dict[str, Tree]:
    """Returns the user's `PARTS`, with the random numbers of this call folded into their keys."""
    trees = {part: module.tree_of(part) for part in PARTS}
    if any(leaf.role is Role.KEY for leaf in leaves_of(trees)):
        return with_folded_keys(trees, *jax.random.bits(context.rngs.trees(), (2,)))
    return trees


@contextmanager
def _restoring_counters(trees: Tree) -> Iterator[None]:
    """Undoes the counting of NNX's generators. Each step has new keys, so it changes nothing that
    the user must hear of."""
    nodes = jax.tree.leaves(trees, is_leaf=lambda node: isinstance(node, nnx.RngCount))
    counters = [(node, node.get_raw_value()) for node in nodes if isinstance(node, nnx.RngCount)]
    yield
    for counter, before in counters:
        counter.set_raw_value(before)


def _store_state(module: TreeModule, state: Tree) -> None:
    """Gives `module` the `state` that a loss has returned. Raises UserError for other shapes."""
    before = {leaf.name: leaf for leaf in leaves_of(hide_static(module.tree_of("state")))}
    after = {leaf.name: leaf for leaf in leaves_of(hide_static(state))}
    _check_same_shapes(before, after)
    keys = {name for name, leaf in before.items() if leaf.role is Role.KEY}
    for name, variable in zip(before, module.variables_of("state"), strict=True):
        old = before[name].value
        new = after[name].value
        # Each step derives its own keys. So `rngs.key` stays as it is, and with it `rngs.count`.
        is_of_generator = re.sub("count$", "key", name) in keys
        if is_of_generator or new is old:
            continue
        if is_float(new) and not is_float(old):
            raise UserError(
                f"`{name or 'the array'}` of the state is {variable.dtype} before the loss, but "
                "has floats after it: begin with floats, such as 0.0"
            )
        variable.set_value(jnp.asarray(new, variable.dtype))


def _check_same_shapes(before: dict[str, Leaf], after: dict[str, Leaf]) -> None:
    for name in before | after:
        old = list(jnp.shape(before[name].value)) if name in before else "absent"
        new = list(jnp.shape(after[name].value)) if name in after else "absent"
        if old != new:
            raise UserError(
                f"`{name or 'the array'}` of the state is {old} before the loss, but {new} after "
                "it: return a state with the same names and shapes, and metrics with has_aux=True"
            )


def _metrics(aux: Tree) -> dict[str, jax.Array]:
    """Returns the scalars among the further results of a loss, by name.

    `{"accuracy": a}` gives `accuracy`, a single scalar `aux`, and a tuple `aux.0` and `aux.1`.
    """
    metrics = {}
    others = []
    for names, leaf in named_leaves(aux):
        name = path_text(names) or "aux"
        if name[0].isdecimal() or name in RESERVED:
            name = f"aux.{name}"
        if jnp.ndim(leaf):
            others.append(name)
        else:
            metrics[name] = leaf
    if others:
        inform_once(f"only scalars are logged, and not {listed(others, 3)}: return their means")
    return metrics
