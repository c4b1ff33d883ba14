"""Parameters as matrices, for optimizers that need whole ones: Muon, SOAP and Shampoo.

Layers are stacked, attention has several heads, and convolutions have a window. So the first
dimension of a parameter is not always the input of a matrix, and the last not always its output.

A form has a letter for each of the last dimensions of a parameter: `i` for inputs, `o` for outputs,
and `s` for a stack of matrices. Dimensions before these are a stack too. So a linear layer is `io`,
a projection to attention heads `ioo`, and a convolution `iiio`.

The user's setting comes first. Other parameters are found by their use, or by the
names that the models of this package give them.

`hidden_matrices` finds that use. The model is traced once, without data. Each parameter is followed
through transposes, reshapes, slices and loops to the matmul or convolution that uses it. The
dimensions that are summed there are the inputs of the matrix, and those that remain are its
outputs. All others are a stack.

A parameter whose rows are looked up is an embedding. A matrix whose result reaches no other
matmul with a parameter is an output layer.

`at_owners` serves optimizers whose state consists of matrices, such as the preconditioners of SOAP
and Shampoo. The owner of a matrix keeps all of its state. So a step only sends gradients to the
owners, and updates back (`research/parallel/weight_rules/optimizer_sharding.py`).
"""

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
import optax
from jax.extend import core
from optax.contrib import MuonDimensionNumbers

from research.base import Tree
from research.base.configuration import option_name
from research.base.scoped import Scoped
from research.errors import UserError
from research.models.parameters import Describe, without_model
from research.optimizers.groups import check_patterns, first_match, name_of, within
from research.parallel.jaxprs.bodies import Body, bodies_of, follow
from research.parallel.jaxprs.primitives import ALL_CALLS, MATMULS
from research.parallel.layer_stacks.paths import NO_LISTS, StackedLists
from research.parallel.layer_stacks.stored_parameters import Parameter
from research.parallel.spmd.layout import path_text
from research.parallel.weight_rules.optimizer_sharding import (
    AT_OWNERS,
    gather_matrices,
    parameter_layout,
    scatter_matrices,
)

ADAM = "adam"
"""The form of a parameter that is no matrix of a hidden layer."""


class _Known(NamedTuple):
    """The known facts about the parameters of the running optimizer."""

    forms: Mapping[str, str] = {}
    ranks: Mapping[tuple[Any, ...], int] = {}
    describe: Describe = without_model
    questions: list[str] | None = None
    """Collects the names for whose forms it asks."""


_KNOWN = Scoped(_Known())


@dataclass(frozen=True)
class MatrixChoice:
    """Settings of optimizers that treat the matrices of hidden layers in their own way."""

    matrices: dict[str, str] = field(default_factory=dict, hash=False, kw_only=True)
    """Roles of the last dimensions of some parameters, by their names, such as `lm_head io stem
    adam`: i input, o output, s stack of matrices. `adam` leaves a parameter to Adam."""

    def for_model(
        self,
        parameters: Tree,
        by_use: Callable[[], Mapping[str, str]] | None,
        steps: int,
        lists: StackedLists = NO_LISTS,
    ) -> Self:
        """Returns this optimizer with a form for each of the `parameters`, if it asks for any.

        `by_use()` returns the forms of the hidden matrices (None: the model has the built-in
        names). Raises UserError for a form or a name that does not fit the parameters.
        """
        own = jax.tree.leaves_with_path(lists.listed(parameters))
        ranks = {lists.names(path)[0]: leaf.ndim for path, leaf in own}
        check_patterns(self.matrices, list(ranks))
        given = dict(self.matrices)
        for pattern, form in self.matrices.items():
            fits = any(n >= len(form) for name, n in ranks.items() if first_match([pattern], name))
            if lists.stacks and not fits:  # a released program has a letter for the layers
                given[pattern] = form.removeprefix("s")
            _check_form(pattern, given[pattern], ranks)
        questions: list[str] = []
        optimizer = self.build(steps)  # type: ignore[attr-defined]
        with parameter_layout({}, lists), _KNOWN.changed(questions=questions):
            jax.eval_shape(lambda tree: optimizer.init(tree), parameters)
        if not questions:
            if self.matrices:
                raise UserError(
                    f"--optimizer.matrices has no effect on --optimizer {option_name(self)}, which "
                    "does not use `matrix_dimensions`: leave it out"
                )
            return self
        found = None if by_use is None else by_use()
        forms = {}
        for path, _ in jax.tree.leaves_with_path(parameters):
            for name in lists.names(path):
                usual = _by_name(name, ranks[name]) if found is None else found.get(name) or ADAM
                forms[name] = _chosen(given, name, ranks[name]) or usual
        return replace(self, matrices=forms)


def form_of(name: str, rank: int) -> str:
    """Returns the form of a parameter with `rank` dimensions, for the optimizer that is running."""
    if (questions := _KNOWN.now.questions) is not None:
        questions.append(name)
    return _chosen(_KNOWN.now.forms, name, rank) or _by_name(name, rank)


def own_rank(path: tuple[Any, ...], leaf: jax.Array) -> int:
    """Returns the number of dimensions of a parameter in its module. The state of a pipeline adds
    dimensions of layers."""
    return _KNOWN.now.ranks.get(tuple(key.key for key in path), leaf.ndim)


def described(path: tuple[Any, ...]) -> Parameter:
    """Returns how the state stores a parameter, for the optimizer that is running."""
    return _KNOWN.now.describe(path_text(path))


def with_forms(
    optimizer: optax.GradientTransformation, forms: Mapping[str, str]
) -> optax.GradientTransformation:
    """Returns `optimizer`, in which `form_of` answers with these `forms`."""
    return within(optimizer, lambda: _KNOWN.changed(forms=forms))


def describe_groups(optimizer: Any) -> str:
    """Returns which parameters an optimizer from `for_model` takes for matrices, in one line.

    Empty if it treats all parameters alike.
    """
    forms = optimizer.matrices if isinstance(optimizer, MatrixChoice) else {}
    if not forms:
        return ""
    matrices = [f"{name} ({form})" for name, form in forms.items() if form != ADAM]
    others = [name for name, form in forms.items() if form == ADAM]
    kept = [name for name in others if not _is_vector(name)]
    vectors = ["biases and scales"] if len(kept) < len(others) else []
    return (
        f"{option_name(optimizer)} for {grouped_names(matrices) or 'no parameter'}; Adam for "
        f"{', '.join(filter(None, [grouped_names(kept), *vectors])) or 'no parameter'}"
    )


def grouped_names(names: list[str]) -> str:
    """Returns the names in one text, with `*` for the numbers of layers that are all alike."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(re.sub(r"(?<=[/_])\d+(?=/)", "*", name), []).append(name)
    return ", ".join(
        f"{len(group)} of {pattern}" if len(group) > 1 else group[0]
        for pattern, group in groups.items()
    )


def _chosen(forms: Mapping[str, str], name: str, rank: int) -> str | None:
    """Returns the form that a table gives to a parameter. Its whole name counts before patterns."""
    if name in forms:
        return forms[name]
    if (pattern := first_match(forms, name)) is None:
        return None
    return ADAM if _is_vector(name) or rank < len(forms[pattern]) else forms[pattern]


def _is_vector(name: str) -> bool:
    return name.rpartition("/")[2] in ("bias", "scale")


def _by_name(name: str, rank: int) -> str:
    names = name.split("/")
    if rank < 2 or _is_vector(name) or names[-1] in ("embedding", "position"):
        return ADAM
    if "blocks" in names:
        if rank < 3:
            return ADAM  # stacked vectors
        if rank == 3 and "attention" in names and names[-1].startswith("lora_"):
            return "io"
        if "attention" in names:  # [..., heads, head_dim, embed] or [..., embed, heads, head_dim]
            return "iio" if "output" in names else "ioo"
    elif "output" in names or "head" in names:
        return ADAM
    elif names[-1] == "kernel" and rank == 4:  # a convolution: [height, width, in, out]
        return "iiio"
    elif names[-1] in ("inputs", "recurrent") and rank > 2:  # an LSTM: [in, gates, out]
        return "iso"
    return "io"


def _check_form(pattern: str, form: str, ranks: Mapping[str, int]) -> None:
    if form == ADAM:
        return
    if not {"i", "o"} <= set(form) <= {"i", "o", "s"}:
        raise UserError(
            f"--optimizer.matrices {pattern} {form} is not valid: use `adam`, or a letter for each "
            "of the last dimensions, i for inputs, o for outputs and s for a stack, such as `io`"
        )
    named = {name: rank for name, rank in ranks.items() if first_match([pattern], name)}
    name = max(named, key=named.__getitem__)
    if named[name] < len(form):
        raise UserError(
            f"--optimizer.matrices {pattern} {form} needs {len(form)} dimensions, but {name} has "
            f"{named[name]}: use fewer letters, or `adam`"
        )


Axes = tuple[frozenset[int], ...]
NONE: frozenset[Any] = frozenset()


class _Value(NamedTuple):
    """Known facts about an array of the traced model."""

    views: tuple[tuple[str, Axes], ...] = ()
    """The parameters that it shows, each with its dimensions in every dimension of the array."""
    layers: frozenset[str] = NONE
    """The parameters of the last matmuls on the ways to it."""
    is_data: bool = False
    """Whether it depends on the inputs."""


def hidden_matrices(jaxpr: Any, parameters: Tree) -> dict[str, str]:
    """Returns the form of each matrix of a hidden layer, by name. The first inputs of `jaxpr` are
    the `parameters`, which may be abstract.

    A form has a letter for each of the last dimensions: `i` input, `o` output, `s` stack.
    """
    uses, leaves = uses_in(jaxpr, parameters)
    return {
        name: "".join(
            "i" if axis in summed else "o" if axis in kept else "s"
            for axis in range(min(summed | kept), leaves[name].ndim)
        )
        for name, (summed, kept) in uses.matrices.items()
        # Flax's `Embed` multiplies instead of looking up if it has a single row.
        if name in uses.hidden - uses.embeddings and name.rpartition("/")[2] != "embedding"
    }


def scanned_dimensions(jaxpr: Any, parameters: Tree) -> dict[str, int]:
    """Returns over how many leading dimensions `jaxpr` scans each of the `parameters`, which are
    its first inputs. The names are in the order in which they first meet the other inputs."""
    uses, _ = uses_in(jaxpr, parameters)
    return {
        name: next(axis for axis in itertools.count() if (name, axis) not in uses.scanned)
        for name in uses.order
    }


def uses_in(jaxpr: Any, parameters: Tree) -> tuple["Uses", dict[str, Any]]:
    """Returns the uses of the `parameters`, the first inputs of `jaxpr`, and these by name."""
    leaves = {name_of(path): leaf for path, leaf in jax.tree_util.tree_leaves_with_path(parameters)}
    values = [
        _Value(((name, tuple(frozenset({axis}) for axis in range(leaf.ndim))),))
        for name, leaf in leaves.items()
    ]
    uses = Uses()
    uses.follow(jaxpr, values + [_Value(is_data=True)] * (len(jaxpr.invars) - len(values)))
    return uses, leaves


class Uses:
    """The uses of all parameters in a traced program."""

    def __init__(self) -> None:
        self.matrices: dict[str, tuple[frozenset[int], frozenset[int]]] = {}  # inputs, outputs
        self.embeddings: set[str] = set()
        self.hidden: set[str] = set()
        self.order: dict[str, None] = {}
        self.scanned: set[tuple[str, int]] = set()  # parameter, dimension
        self._transposed: set[str] = set()

    def is_tied(self, name: str) -> bool:
        """Returns whether a parameter maps to its features in one place, and back in another."""
        return name in self._transposed or (name in self.embeddings and name in self.matrices)

    def follow(self, program: Any, arguments: Sequence[_Value]) -> list[_Value]:
        """Returns the results of a jaxpr, and records the uses in it."""
        return follow(program, arguments, self._results, lambda _: _Value())

    def _results(self, equation: Any, operands: list[_Value]) -> list[_Value]:
        name = equation.primitive.name
        bodies = bodies_of(equation, ALL_CALLS)
        if not bodies and any(operand.is_data for operand in operands):
            self.order |= {parameter: None for each in operands for parameter, _ in each.views}
        if name in MATMULS:
            return [self._matmul(equation, operands)]
        if bodies:
            results = [self._call(equation, body, operands) for body in bodies]
            return [_joined(branches) for branches in zip(*results, strict=True)]
        result = _joined(operands)._replace(views=())
        if name == "gather":
            return [result._replace(views=self._gathered(equation, operands[0]))]
        if name == "dynamic_slice":
            operands = operands[:1]  # the data may choose a matrix of a stack
        if any(operand.is_data and not operand.views for operand in operands):
            return [result] * len(equation.outvars)  # an activation
        views = {
            (parameter, moved): None
            for variable, operand in zip(equation.invars, operands, strict=False)
            for parameter, axes in operand.views
            if (moved := _moved(equation, _shape(variable), axes)) is not None
        }
        return [result._replace(views=tuple(views))] * len(equation.outvars)

    def _call(self, equation: core.JaxprEqn, body: Body, operands: list[_Value]) -> list[_Value]:
        """Returns the results of a function, a branch or a loop."""
        arguments = [
            _fitted(operand, len(_shape(variable)))
            for operand, variable in zip(body.inputs(operands), body.jaxpr.invars, strict=True)
        ]
        for stack in body.split(operands).stacks:
            self.scanned |= {(name, axis) for name, axes in stack.views for axis in axes[0]}
        results = self.follow(body.jaxpr, arguments)
        if body.num_carried:  # the carry enters the next iteration
            layers = _joined(results[: body.num_carried]).layers
            again = [
                each if each.views else each._replace(layers=each.layers | layers)
                for each in arguments
            ]
            results = self.follow(body.jaxpr, again)
        return [
            _fitted(result, len(_shape(variable)))
            for result, variable in zip(results, equation.outvars, strict=True)
        ]

    def _matmul(self, equation: Any, operands: list[_Value]) -> _Value:
        result = _joined(operands)._replace(views=())
        for side in (1, 0):  # of two parameters, the matrix is the right one
            summed, kept = _dimensions(equation, side)
            uses = {
                name: (_union(axes, summed), _union(axes, kept))
                for name, axes in operands[side].views
            }
            uses = {name: (i, o) for name, (i, o) in uses.items() if i and o and not i & o}
            if uses:
                self.matrices = uses | self.matrices
                self._transposed |= {name for name in uses if uses[name] != self.matrices[name]}
                self.hidden |= operands[1 - side].layers
                return result._replace(layers=frozenset(uses))
        return result

    def _gathered(self, equation: Any, table: _Value) -> tuple[tuple[str, Axes], ...]:
        """Returns the matrices that are chosen from a stack, and records embeddings."""
        numbers, views = equation.params["dimension_numbers"], []
        removed = (*numbers.collapsed_slice_dims, *numbers.operand_batching_dims)
        for name, axes in table.views:
            remaining = [each for axis, each in enumerate(axes) if axis not in removed]
            # Under `vmap`, `table[token]` keeps the dimension of the rows, with the size 1.
            sizes = equation.params["slice_sizes"]
            whole = [each for each, size in zip(axes, sizes, strict=True) if size > 1]
            if len(NONE.union(*whole)) < 2:
                self.embeddings.add(name)
                continue
            placed = dict(zip(numbers.offset_dims, remaining, strict=True))
            rank = len(_shape(equation.outvars[0]))
            views.append((name, tuple(placed.get(axis, NONE) for axis in range(rank))))
        return tuple(views)


def _dimensions(equation: Any, side: int) -> tuple[Sequence[int], Sequence[int]]:
    """Returns the summed and the remaining dimensions of an operand of a matmul."""
    options = equation.params
    if equation.primitive.name == "conv_general_dilated":
        outputs, *inputs = options["dimension_numbers"].rhs_spec
        return (inputs, [outputs]) if side else ((), ())
    if ragged := options.get("ragged_dot_dimension_numbers"):
        summed, stacked = (pair[side] for pair in ragged.dot_dimension_numbers)
        stacked = (*stacked, *(ragged.rhs_group_dimensions if side else ()))
    else:
        summed, stacked = (pair[side] for pair in options["dimension_numbers"])
    rank = len(_shape(equation.invars[side]))
    return summed, [axis for axis in range(rank) if axis not in (*summed, *stacked)]


def _moved(equation: Any, shape: tuple[int, ...], axes: Axes) -> Axes | None:
    """Returns where the `axes` of an operand with this `shape` are in the result, or None."""
    name, options, new = equation.primitive.name, equation.params, _shape(equation.outvars[0])
    if name == "transpose":
        return tuple(axes[axis] for axis in options["permutation"])
    if name == "broadcast_in_dim":
        placed = dict(zip(options["broadcast_dimensions"], axes, strict=True))
        return tuple(placed.get(axis, NONE) for axis in range(len(new)))
    if name in ("squeeze", "unstack"):
        removed = options["dimensions"] if name == "squeeze" else [options["axis"]]
        return tuple(each for axis, each in enumerate(axes) if axis not in removed)
    if name == "stack":
        return (*axes[: options["axis"]], NONE, *axes[options["axis"] :])
    if name == "reshape":  # a dimension gets the old dimensions whose strides overlap its own
        old = list(zip(_strides(shape), axes, strict=True))
        return tuple(
            NONE.union(*(each for (a, b), each in old if max(a, low) < min(b, high)))
            for low, high in _strides(new)
        )
    return axes if len(new) == len(shape) else None  # elementwise, a slice or a concatenation


def _strides(shape: tuple[int, ...]) -> list[tuple[int, int]]:
    return [(math.prod(shape[axis + 1 :]), math.prod(shape[axis:])) for axis in range(len(shape))]


def _fitted(value: _Value, rank: int) -> _Value:
    """Returns `value` with `rank` dimensions: a loop removes or adds a first one."""
    views = tuple((name, (NONE, *axes)[len(axes) + 1 - rank :]) for name, axes in value.views)
    return value._replace(views=tuple(view for view in views if len(view[1]) == rank))


def _joined(values: Sequence[_Value]) -> _Value:
    return _Value(
        tuple(dict.fromkeys(view for value in values for view in value.views)),
        NONE.union(*(value.layers for value in values)),
        any(value.is_data for value in values),
    )


def _union(axes: Axes, chosen: Sequence[int]) -> frozenset[int]:
    return NONE.union(*(axes[axis] for axis in chosen))


def _shape(variable: Any) -> tuple[int, ...]:
    return tuple(getattr(variable.aval, "shape", ()))


def matrix_dimensions(parameters: Tree) -> Tree:
    """Returns the input and output dimensions of each matrix of a hidden layer, for
    `optax.contrib.muon(muon_weight_dimension_numbers=matrix_dimensions)`.

    Without it, optax takes arrays [m, n] for matrices. Here, layers are stacked as [layers, m, n],
    and attention has several heads. In a run, it follows `--optimizer.matrices`.

    Args:
        parameters: a tree of arrays or shapes, with the names of the model's parameters.

    Returns:
        A tree of optax's `MuonDimensionNumbers`. It has None for parameters that Muon should not
        train: vectors, embeddings, and the output layer.

    Example:
        >>> import jax.numpy as jnp
        >>> from research.optimizers import matrix_dimensions
        >>> layer = {"kernel": jnp.ones((4, 16)), "bias": jnp.ones(16)}
        >>> dimensions = matrix_dimensions({"hidden": layer})["hidden"]
        >>> dimensions["kernel"].reduction_axis, dimensions["bias"]
        (-2, None)
    """
    return jax.tree_util.tree_map_with_path(dimensions_of, parameters)


def dimensions_of(path: tuple[Any, ...], leaf: Any) -> MuonDimensionNumbers | None:
    """Returns the input and output dimensions of the parameter at `path`, or None."""
    form = form_of(name_of(path), leaf.ndim)
    if form == ADAM:
        return None

    def axes(letter: str) -> Any:
        found = tuple(axis - len(form) for axis, each in enumerate(form) if each == letter)
        return found if len(found) > 1 else found[0]

    return MuonDimensionNumbers(axes("i"), axes("o"))


class MatrixForm:
    """Converts one parameter to matrices [..., m, n], and back."""

    def __init__(self, path: tuple[Any, ...], leaf: Any):
        """Raises ValueError if the parameter is no matrix of a hidden layer."""
        numbers = dimensions_of(path, leaf)
        if numbers is None:
            raise ValueError(f"{name_of(path)} is no matrix")
        inputs, outputs = (
            tuple(axis % leaf.ndim for axis in ([axes] if isinstance(axes, int) else axes))
            for axes in numbers
        )
        self._path, self._whole = path, (*inputs, *outputs)  # the dimensions of the matrix
        stacked = tuple(axis for axis in range(leaf.ndim) if axis not in self._whole)
        self._order = (*stacked, *self._whole)
        self._ordered_shape = tuple(leaf.shape[axis] for axis in self._order)
        fans = (math.prod(leaf.shape[axis] for axis in axes) for axes in (inputs, outputs))
        self.shape = (*(leaf.shape[axis] for axis in stacked), *fans)
        """Shape of the matrices: [..., m, n]."""

    def matrices(self, array: jax.Array) -> jax.Array:
        """Returns an array like the parameter as matrices [..., m, n]."""
        return array.transpose(self._order).reshape(self.shape)

    def to_owners(self, array: jax.Array) -> jax.Array:
        """Returns an array like the parameter as matrices [..., m, n], each whole on a device."""
        return self.matrices(gather_matrices(self._path, array, self._whole))

    def from_owners(self, matrices: jax.Array) -> jax.Array:
        """Returns matrices [..., m, n] as an array that is split like the parameter."""
        inverse = sorted(range(len(self._order)), key=self._order.__getitem__)
        array = matrices.reshape(self._ordered_shape).transpose(inverse)
        return scatter_matrices(self._path, array, self._whole)


def on_matrices(function: Callable[[jax.Array], jax.Array], tree: Tree) -> Tree:
    """Returns `function(matrices)` for every array in `tree`, as an array like the parameter.

    `tree` has the structure of the parameters, without those that are no matrices. The function
    gets matrices [..., m, n], whole on the device that computes it.
    """

    def result(path: tuple[Any, ...], array: jax.Array) -> jax.Array:
        form = MatrixForm(path, array)
        return form.from_owners(function(form.to_owners(array)))

    with jax.named_scope(AT_OWNERS):
        return jax.tree_util.tree_map_with_path(result, tree)


def with_parameter_layout(
    optimizer: optax.GradientTransformation,
    parameters: Tree,
    ranks: Mapping[tuple[Any, ...], int] | None = None,
    describe: Describe = without_model,
    lists: StackedLists = NO_LISTS,
) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer`, which finds whole matrices by the shardings of abstract `parameters`.

    `ranks` are the results of `own_rank`, by path, and `describe` gives those of `described`.
    """
    described = within(optimizer, lambda: _KNOWN.changed(ranks=ranks or {}, describe=describe))
    return within(described, lambda: parameter_layout(parameters, lists))


def with_adam_for_others(
    of_matrices: optax.GradientTransformation, rate: optax.Schedule, weight_decay: Any
) -> optax.GradientTransformation:
    """Returns an optimizer that scales the gradients of matrices by `of_matrices`, and trains all
    other parameters by Adam with Nesterov momentum."""

    def groups(parameters: Tree) -> Tree:
        def group(path: tuple[Any, ...], leaf: Any) -> str:
            return "other" if dimensions_of(path, leaf) is None else "matrix"

        return jax.tree_util.tree_map_with_path(group, parameters)

    matrix = optax.chain(
        of_matrices,
        optax.add_decayed_weights(weight_decay),
        optax.scale_by_learning_rate(rate),
    )
    return optax.partition({"matrix": matrix, "other": optax.nadam(rate)}, groups)


class OwnersState(NamedTuple):
    """The state of all matrices."""

    steps: jax.Array  # [] int32: number of previous updates
    at_owners: Any
    """The named tuple of the method. Each field is a tree like the parameters, of arrays
    [..., a, b]."""


def at_owners(
    init: Callable[[jax.Array], Any],
    update: Callable[[jax.Array, Any, jax.Array], tuple[jax.Array, Any]],
) -> optax.GradientTransformation:
    """Returns the transformation of the gradients of all matrices.

    `init(matrices)` returns a named tuple of arrays [..., a, b], for matrices [..., m, n].
    `update(gradient, state, step)` returns the direction of the update, [..., m, n], and the new
    named tuple. `step` counts from 1.
    """

    def init_all(parameters: Tree) -> OwnersState:
        leaves, structure = jax.tree_util.tree_flatten_with_path(parameters)
        states = [init(MatrixForm(path, leaf).matrices(leaf)) for path, leaf in leaves]
        return OwnersState(jnp.zeros((), jnp.int32), _by_field(states, structure))

    @jax.named_scope(AT_OWNERS)
    def update_all(gradients: Tree, state: OwnersState, _: Tree = None) -> tuple[Tree, OwnersState]:
        leaves, structure = jax.tree_util.tree_flatten_with_path(gradients)
        steps = state.steps + 1
        fields = [jax.tree.leaves(field) for field in state.at_owners]
        directions, states = [], []
        for (path, gradient), *arrays in zip(leaves, *fields, strict=True):
            form = MatrixForm(path, gradient)
            matrices = form.to_owners(gradient)
            direction, new = update(matrices, type(state.at_owners)(*arrays), steps)
            directions.append(form.from_owners(direction))
            states.append(new)
        directions = jax.tree.unflatten(structure, directions)
        return directions, OwnersState(steps, _by_field(states, structure))

    return optax.GradientTransformation(init_all, update_all)


def _by_field(states: list[Any], structure: Any) -> Any:
    """Returns one named tuple of trees, from a named tuple for each parameter."""
    if not states:  # a model without hidden layers
        return ()
    return type(states[0])(
        *(jax.tree.unflatten(structure, field) for field in zip(*states, strict=True))
    )


def outer_products(gradient: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns GGᵀ [..., m, m] and GᵀG [..., n, n]."""
    return gradient @ gradient.mT, gradient.mT @ gradient
