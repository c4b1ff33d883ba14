"""A user's loss and pytrees as the model and the objective of a run, and so of every algorithm.

    parameters, state, frozen        TreeModel      a module with one variable for each array
    loss(parameters, batch, ...)     TreeLoss       objective(module, batch, context)
    an optimizer of optax            on_user_tree   one for the nested dicts of a learner

The variables have the paths that `research.shard` gives the arrays, so the same rules and blocks
name them. Frozen weights lie between the parameters, so that a block of LoRA includes its base.
"""

import inspect
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache, reduce, wraps
from operator import getitem
from typing import ClassVar, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.nnx.traversals import flatten_mapping
from jax.tree_util import PyTreeDef

from research.algorithms.algorithm import Functions
from research.algorithms.integer_state import find_seeds, with_offset
from research.algorithms.own_state import Role, is_float, leaves_of, with_folded_keys
from research.base import Tree
from research.base.configuration import adapter
from research.base.plain_text import listed
from research.data.arrays import InMemory
from research.data.trees import as_tree, form_of, structure_of
from research.errors import UserError
from research.hosts.group.log import warn_once
from research.hosts.group.processes import to_host
from research.learner import Batch, Learner
from research.losses.loss import OWN_COUNT, RESERVED, Objective, scaled
from research.losses.means import Count, Finding, Formulas, find_counts
from research.losses.objective import Context, FunctionObjective, function_name
from research.models.frozen import freeze
from research.models.specification import Specification
from research.models.wrapping.modes import FLAGS, is_key
from research.optimizers import Optimizer, OwnOptimizer, OwnScheduledOptimizer
from research.parallel.layer_stacks.paths import Path, nested
from research.parallel.library.trees import ARRAYS, hide_static, names_of, restore_static
from research.parallel.library.user_loss import KEY_NAMES, Arguments, UserLoss
from research.parallel.spmd.layout import path_text
from research.parallel.weight_rules.axis_names import annotations_of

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


def _kind_of_key(array: Tree) -> str | None:
    is_typed_key = jnp.issubdtype(jnp.result_type(array), jax.dtypes.prng_key)
    return str(jax.random.key_impl(array)) if is_typed_key else None


@dataclass(frozen=True)
class _Places:
    """Where a module has the arrays of one tree."""

    structure: PyTreeDef
    paths: tuple[Path, ...]
    keys: tuple[str | None, ...]
    """The generator of each array that is a random key. The module has its numbers."""


@adapter
class TreeModule(nnx.Module):
    """Holds the arrays of a user's trees."""

    def __init__(self, trees: dict[str, Tree]):
        """`trees` are the `PARTS`, without static leaves."""
        if not any(map(is_float, jax.tree.leaves(trees["parameters"]))):
            raise UserError(
                "the parameters have no array of floats: give `from_loss` a pytree of JAX or NumPy "
                "arrays, or a function of a key that returns one"
            )
        variables: dict[Path, nnx.Variable] = {}
        places = []
        for part in PARTS:
            arrays, structure = jax.tree.flatten(trees[part])
            paths = _free_paths(trees[part], part, [*variables])
            variables.update(zip(paths, _variables(trees[part], part), strict=True))
            places.append(_Places(structure, tuple(paths), tuple(map(_kind_of_key, arrays))))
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
        for variable, kind in zip(self.variables_of(part), places.keys, strict=True):
            array = variable.get_value()
            arrays.append(jax.random.wrap_key_data(array, impl=kind) if kind else array)
        return restore_static(places.structure.unflatten(arrays))


def _variables(tree: Tree, part: str) -> list[nnx.Variable]:
    variables = []
    for leaf, annotation in zip(jax.tree.leaves(tree), annotations_of(tree), strict=True):
        array = jax.random.key_data(leaf) if _kind_of_key(leaf) else leaf
        is_weight = part == "frozen" or (part == "parameters" and is_float(array))
        kind = nnx.Param if is_weight else nnx.Variable
        variable = kind(array)
        if part == "frozen":
            freeze(variable)
        if annotation is not None:
            rules = tuple(annotation.rules.items())
            variable.set_metadata(out_sharding=annotation.names, sharding_rules=rules)
        variables.append(variable)
    return variables


def _free_paths(tree: Tree, part: str, taken: list[Path]) -> list[Path]:
    """Returns a path for each array: its own if that fits beside the `taken` ones, and otherwise
    one below the name of the `part`."""
    names = [names_of(path) for path, _ in jax.tree.leaves_with_path(tree)]
    has_words = {path[:n] for path in names for n, key in enumerate(path) if not key.isdecimal()}
    paths: list[Path] = [
        tuple(key if path[:n] in has_words else int(key) for n, key in enumerate(path))
        for path in names
    ]
    folders = {path[:n] for path in taken for n in range(len(path))}
    # The base of LoRA is `query`, beside the trained `query.a` and `query.b`.
    between = [(*path, part) if path in folders else path for path in paths]
    choices = [[(root, *path) for path in paths] for root in (part, f"{part}_tree")]
    for choice in choices if part == "state" else (between, *choices):
        if _can_nest([*taken, *choice]):
            return choice
    raise UserError(
        f"two entries of `{part}` have the same path, since / in a key separates names: rename one"
    )


def _can_nest(paths: Sequence[Path]) -> bool:
    """Returns whether a module can have a variable at each of these `paths`."""
    kinds: dict[Path, type] = {(): str}  # of the keys in each dict, which JAX must sort
    for path in paths:
        if any(kinds.setdefault(path[:n], type(k)) is not type(k) for n, k in enumerate(path)):
            return False
    if len({*paths}) < len(paths) or any(path in kinds for path in paths):
        return False
    return not any(hasattr(TreeModule, path[0]) for path in paths)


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
                object.__setattr__(self, part, _kept(_only_arrays(value, part), part))

    def build(self, specification: Specification, rngs: nnx.Rngs) -> TreeModule:
        key = rngs.params()  # one for all parts, which the user's `init` may create together
        trees = {}
        for part in PARTS:
            given = getattr(self, part)
            if isinstance(given, InMemory):
                trees[part] = _restored(given, part)
            else:
                trees[part] = None if given is None else _only_arrays(_created(given, key), part)
        return TreeModule(jax.tree.map(jnp.asarray, trees))

    def initial_weights(self, functions: Functions) -> Tree:
        """Returns the given parameters for `functions.init` (None: `build` creates them)."""
        if isinstance(self.parameters, InMemory) and functions.is_ensemble and functions.copies:
            warn_once(
                "all members start from the same parameters: give `from_loss` a function of a key "
                "that returns them, so that each member has its own"
            )
        return self._placed("parameters", functions.single.shapes, functions.single.shards)

    def place_frozen(self, learner: Learner) -> None:
        """Lets `learner` read the given frozen weights from the host."""
        frozen = learner.frozen
        from_build = frozen.read
        frozen.read = lambda: (
            self._placed("frozen", learner.shapes, frozen.abstract) or from_build()
        )

    def _placed(self, part: str, module: TreeModule, abstract: Tree) -> Tree:
        """Returns the given arrays of a `part` like the `abstract` ones of a learner, so that no
        program has them as constants on every device. Returns None if it has stacked them."""
        given = getattr(self, part)
        if not isinstance(given, InMemory):
            return None
        leaves = jax.tree.leaves(_restored(given, part))
        arrays = dict(zip(module.places_of(part).paths, leaves, strict=True))
        wanted = flatten_mapping(abstract)
        if any(path not in arrays or arrays[path].shape != wanted[path].shape for path in wanted):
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
    argument = inspect.signature(create).parameters.get("key")
    is_named = argument is not None and argument.kind is argument.KEYWORD_ONLY
    return create(key=key) if is_named else create(key)


def _kept(tree: Tree, part: str) -> InMemory:
    """Returns a copy of `tree` for a run folder, whose files know neither bfloat16 nor keys."""
    arrays = {"form": np.array(form_of(tree))}
    for number, leaf in enumerate(jax.tree.leaves(tree)):
        if isinstance(leaf, jax.ShapeDtypeStruct):
            raise UserError(
                f"`{part}` has shapes without values: give arrays, or a function of a key that "
                "returns them"
            )
        if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "OSU":
            raise UserError(f"`{part}` has an array of the dtype {leaf.dtype}: use numbers")
        if kind := _kind_of_key(leaf):
            arrays[f"{number} key {kind}"] = to_host(jax.random.key_data(leaf))
        else:
            array = np.array(to_host(leaf), jnp.result_type(leaf), order="C")
            arrays[f"{number} bytes {array.dtype.name}"] = array[..., None].view(np.uint8)
    return InMemory.of(arrays)


def _restored(kept: InMemory, part: str) -> Tree:
    """Inverts `_kept`."""
    try:
        arrays = dict(kept.value)
    except UserError:
        if kept.is_kept:
            raise
        raise UserError(
            f"the arrays of `{part}` were too large for the run folder: first repeat the run's "
            "call of `Experiment.from_loss`, and keep its result in a variable"
        ) from None
    structure = structure_of(str(arrays.pop("form")))
    leaves = []
    for label, array in arrays.items():
        _, content, kind = label.split()
        if content == "key":
            leaves.append(jax.random.wrap_key_data(array, impl=kind))
        else:
            leaves.append(array.view(jnp.dtype(kind))[..., 0])
    return structure.unflatten(leaves)


# The objective ------------------------------------------------------------------------------------


def arguments_of(loss: Callable[..., Tree], trees: list[str]) -> dict[str, str]:
    """Returns what each argument of `loss` after the batch gets: `key`, `mode`, or one of the given
    `trees`. Raises UserError if their names leave that open."""
    if not callable(loss):
        raise UserError(f"the loss is {loss!r:.60}, but must be a function(parameters, batch)")
    roles = {}
    unknown = []
    for argument in [*inspect.signature(loss).parameters.values()][2:]:
        name = argument.name
        is_required = argument.default is argument.empty
        if argument.kind in (argument.VAR_POSITIONAL, argument.VAR_KEYWORD):
            continue
        if name in trees:
            roles[name] = name
        elif name in FLAGS:
            roles[name] = "mode"
        elif is_key(argument) or (is_required and re.search(KEY_NAMES, name, re.IGNORECASE)):
            roles[name] = "key"
        elif is_required:
            unknown.append(name)
    unused = [tree for tree in trees if tree not in roles]
    if len(unknown) == len(unused) <= 1 and not {*unknown} & {*PARTS}:
        return roles | dict(zip(unknown, unused, strict=True))
    if not unknown:
        raise UserError(f"the loss has no argument for `{unused[0]}`: add one with this name")
    raise UserError(
        f"the loss also needs {', '.join(unknown)}, but can get only `key`, `training`, and the "
        "`state` and `frozen` that you give to `from_loss`: use these names, or add defaults"
    )


Summed = tuple[jax.Array, jax.Array | int, dict[str, jax.Array]]
"""The result of an objective: the sum of the losses, their count, and sums of metrics."""


class Results(NamedTuple):
    """What one call of a user's loss has returned."""

    means: dict[str, jax.Array]
    """The `loss`, and then its metrics."""
    returned_count: jax.Array | None
    state: Tree


@adapter
@dataclass(frozen=True)
class TreeLoss:
    """The loss of `Experiment.from_loss`, as the objective of a `TreeModule`."""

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
        if name in [*inspect.signature(self.function).parameters][2:]:
            return "make it a field of a frozen dataclass, whose __call__ is your loss"
        return None

    def __call__(self, module: TreeModule, batch: Batch, context: Context) -> Summed:
        return SummedLoss(self)(module, batch, context)

    @property
    def _roles(self) -> dict[str, str]:
        """What each further argument gets, by its name: `key`, `mode`, `state` or `frozen`."""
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

    def prepared(
        self, trees: dict[str, Tree], batch: Batch, keys_and_modes: dict[str, jax.Array | bool]
    ) -> tuple[UserLoss, Arguments]:
        """Returns the user's loss, in the form that `results` calls, and its arguments."""
        named = {name: trees[role] for name, role in self._roles.items() if role in PARTS}
        loss = UserLoss(self._checked_call, self._has_pair or self.has_count, trees["parameters"])
        examples = batch if self.form is None else as_tree(batch, self.form)
        return loss, loss.arguments(trees["parameters"], examples, (), named | keys_and_modes)

    @property
    def has_state(self) -> bool:
        return any(text.endswith("=state") for text in self.arguments)

    @property
    def _has_pair(self) -> bool:
        return self.has_aux or self.has_state

    def _checked_call(self, parameters: Tree, batch: Tree, /, **named: Tree) -> Tree:
        nodes = jax.tree.leaves((parameters, named), lambda node: isinstance(node, nnx.RngCount))
        counters = [(x, x.get_raw_value()) for x in nodes if isinstance(x, nnx.RngCount)]
        result = self.function(parameters, batch, **named)
        for counter, before in counters:  # no change to warn of, since each step has new keys
            counter.set_raw_value(before)
        lacks_state = not _is_pair(result) or (self.has_aux and not _is_pair(result[1]))
        if self.has_state and lacks_state:
            expected = "loss, (state, metrics)" if self.has_aux else "loss, state"
            raise UserError(
                f"{self.__name__} gets a state, so it must return `{expected}`: return that, or "
                "give a tree that never changes as frozen="
            )
        return self._with_count_last(result) if self.has_count else result

    def _with_count_last(self, result: Tree) -> Tree:
        """Turns `(mean, count), aux` into `mean, (aux, count)`."""
        first, aux = result if self._has_pair and _is_pair(result) else (result, None)
        is_complete = _is_pair(first) and (first is not result or not self._has_pair)
        if not is_complete or not all(map(_is_number, first)):
            expected = "(mean, count), ..." if self._has_pair else "mean, count"
            raise UserError(
                f"{self.__name__} has has_count=True, so it must return `{expected}` with two "
                "scalars: return that, or leave has_count out"
            )
        return first[0], (aux, first[1])

    def results(self, loss: UserLoss, *arguments: Tree) -> Results:
        """Calls the `prepared` loss."""
        mean, aux = loss(*arguments)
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
    _seeds: dict[bool, set[str]] = field(default_factory=dict, compare=False)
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
        trees = {part: module.tree_of(part) for part in PARTS}
        if any(leaf.role is Role.KEY for leaf in leaves_of(trees)):
            trees = with_folded_keys(trees, *jax.random.bits(context.rngs.trees(), (2,)))
        keys_and_modes = self.loss.keys_and_modes(context)

        def mean_loss(trees: dict[str, Tree]) -> jax.Array:
            loss, arguments = self.loss.prepared(trees, batch, keys_and_modes)
            return loss(*arguments)[0]

        if context.training not in self._seeds:
            self._seeds[context.training] = find_seeds(mean_loss, trees)
        if seeds := self._seeds[context.training]:
            offset = jax.random.bits(context.rngs.trees(), dtype=jnp.uint32)
            trees = with_offset(trees, seeds, offset)

        loss, arguments = self.loss.prepared(trees, batch, keys_and_modes)
        means, returned_count, state = self.loss.results(loss, *arguments)
        if self.loss.has_state and context.training:
            if seeds:
                state = with_offset({"state": state}, seeds, -offset)["state"]
            _store_state(module, state)

        def scalars(*arguments: Tree) -> list[jax.Array]:
            return [*self.loss.results(loss, *arguments).means.values()]

        if context.training not in self._findings:
            findings = find_counts(scalars, *arguments)
            self._findings[context.training] = dict(zip(means, findings, strict=True))
        kinds = {name: found.kind for name, found in self._findings[context.training].items()}
        rows = len(context.keys)
        if returned_count is None and Count.COMPUTED not in kinds.values():
            sums = {name: mean * rows for name, mean in means.items()}
            return sums.pop("loss"), rows, sums

        formulas = cache(lambda: Formulas(scalars, *arguments))

        def count_of(name: str) -> jax.Array:
            count = None
            if returned_count is not None and (name == "loss" or kinds[name] is Count.UNKNOWN):
                count = jax.lax.stop_gradient(returned_count)
            elif kinds[name] is Count.COMPUTED:
                count = formulas().count_of([*means].index(name), *arguments[1:])
            # A sum of weights can be negative, but a learner divides only by positive counts.
            return jnp.abs(jnp.asarray(rows if count is None else count, jnp.float32))

        count = count_of("loss")
        sums = {}
        for name, mean in means.items():
            if name == "loss" or context.training:
                sums[name] = scaled(count, mean)
            else:  # an accuracy of whole sequences has another count than a loss of tokens
                own_count = sums[name + OWN_COUNT] = count_of(name)
                sums[name] = scaled(own_count, mean)
        return sums.pop("loss"), count, sums


def has_count_of_kind(objective: Objective, kind: Count) -> bool:
    """Returns whether `objective` is a loss of `from_loss` with this `kind` of count."""
    function = objective.function if isinstance(objective, FunctionObjective) else None
    return isinstance(function, SummedLoss) and kind in function.kinds_of_count


def is_sum_of_examples(objective: Objective) -> bool:
    """Returns whether `objective` is a loss of `from_loss` that is proven to mix no examples."""
    function = objective.function if isinstance(objective, FunctionObjective) else None
    return isinstance(function, SummedLoss) and function.is_separable(training=True)


def _is_pair(value: Tree) -> bool:
    return isinstance(value, tuple | list) and len(value) == 2


def _is_number(value: Tree) -> bool:
    return isinstance(value, jax.Array | np.number | int | float) and not jnp.ndim(value)


def _store_state(module: TreeModule, state: Tree) -> None:
    """Gives `module` the `state` that a loss has returned. Raises UserError for other shapes."""
    before = {leaf.name: leaf for leaf in leaves_of(hide_static(module.tree_of("state")))}
    after = {leaf.name: leaf for leaf in leaves_of(hide_static(state))}
    for name in before | after:
        old = list(jnp.shape(before[name].value)) if name in before else "absent"
        new = list(jnp.shape(after[name].value)) if name in after else "absent"
        if old != new:
            raise UserError(
                f"`{name or 'the array'}` of the state is {old} before the loss, but {new} after "
                "it: return a state with the same names and shapes, and metrics with has_aux=True"
            )
    # Each step derives its own keys, so generators stay as they are, with the counters of NNX.
    keys = {name for name, leaf in before.items() if leaf.role is Role.KEY}
    for name, variable in zip(before, module.variables_of("state"), strict=True):
        array = after[name].value
        if re.sub("count$", "key", name) in keys or array is before[name].value:
            continue
        if is_float(array) and not is_float(before[name].value):
            raise UserError(
                f"`{name or 'the array'}` of the state is {variable.dtype} before the loss, but "
                "has floats after it: begin with floats, such as 0.0"
            )
        variable.set_value(jnp.asarray(array, variable.dtype))


def _metrics(aux: Tree) -> dict[str, jax.Array]:
    """Returns the scalars among the further results of a loss, by name."""
    metrics = {}
    others = []
    for path, leaf in jax.tree.leaves_with_path(aux):
        name = path_text(names_of(path)) or "aux"
        if name[0].isdecimal() or name in RESERVED:
            name = f"aux.{name}"
        if jnp.ndim(leaf):
            others.append(name)
        else:
            metrics[name] = leaf
    if others:
        warn_once(f"only scalars are logged, and not {listed(others, 3)}: return their means")
    return metrics


# The optimizer ------------------------------------------------------------------------------------


def on_user_tree(optimizer: Optimizer, module: TreeModule) -> Optimizer:
    """Returns `optimizer`. One of optax sees the user's own tree, which its masks describe.

    Its state is stored as nested dicts, so that it is sharded and stacked like the parameters.
    """
    if not isinstance(optimizer, OwnOptimizer | OwnScheduledOptimizer):
        return optimizer
    places = module.places_of("parameters")
    trains = [isinstance(variable, nnx.Param) for variable in module.variables_of("parameters")]
    numbers = [number if is_trained else None for number, is_trained in enumerate(trains)]
    theirs = restore_static(places.structure.unflatten(numbers), as_none=True)
    ours = nested({places.paths[number]: number for number in jax.tree.leaves(numbers)})
    if jax.tree_util.all_leaves([theirs]):  # a single array looks like every counter
        return optimizer

    def translated(method: Callable[..., Tree]) -> Callable[..., Tree]:
        def call(*trees: Tree, **extra: Tree) -> Tree:
            result = method(*(_renested(tree, ours, theirs) for tree in trees), **extra)
            return _renested(result, theirs, ours)

        return call

    @wraps(optimizer.function, updated=())
    def function(*steps_or_rate: int | optax.Schedule, **arguments: float) -> Tree:
        built = optimizer.function(*steps_or_rate, **arguments)
        if not isinstance(built, optax.GradientTransformation | optax.MultiSteps):
            return built  # `OwnOptimizer` refuses it
        if not isinstance(built, optax.MultiSteps):
            built = optax.with_extra_args_support(built)
        return optax.GradientTransformationExtraArgs(*map(translated, (built.init, built.update)))

    return replace(optimizer, function=function)


def _renested(tree: Tree, source: Tree, target: Tree) -> Tree:
    """Returns `tree`, in which each part like `source` is like `target`. The leaves of these two
    are the numbers of the parameters."""
    numbers = jax.tree.leaves(source)
    structure: Tree = jax.tree.structure(source)

    def is_like_source(node: Tree) -> bool:
        try:
            parts = structure.flatten_up_to(node)
        except ValueError:
            return False
        return all(isinstance(part, ARRAYS | optax.MaskedNode) for part in parts)

    def convert(node: Tree) -> Tree:
        if not is_like_source(node):
            return node
        parts = dict(zip(numbers, structure.flatten_up_to(node), strict=True))
        return jax.tree.map(parts.get, target)

    return jax.tree.map(convert, tree, is_leaf=is_like_source)
