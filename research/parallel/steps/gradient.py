"""`research.value_and_grad` and `research.grad`: JAX's functions, which a step can recognize.

A differentiated program has lost its `custom_vjp`, its `stop_gradient` and its checkpoints, and
microbatches and stages need the loss itself. So the gradient has a name of its own.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from types import FunctionType
from typing import NamedTuple, Protocol

import jax
import jax.numpy as jnp

from research.base import Tree
from research.base.user_code.modules import is_installed
from research.errors import UserError, located
from research.parallel.jaxprs.strict_flags import lifting_flags, with_user_flags
from research.parallel.jaxprs.surroundings import OUTERMOST
from research.parallel.library.checking.comparison import Call, Function
from research.parallel.library.losses.trees import EVERYWHERE, hide_static, restore_static
from research.parallel.steps.modules import (
    after_update,
    equinox_modules,
    has_modules,
    is_module,
    is_split_module,
    modules_of,
    returning_modules,
    trained_part,
)
from research.parallel.steps.unbuilt import built, unbuilt

Objective = Callable[[Tree], tuple[jax.Array, Tree]]
"""`objective(weights)` returns a loss, and any further results. It closes over all else."""
Differentiate = Callable[[Objective, Tree], tuple[tuple[jax.Array, Tree], Tree]]
"""`differentiate(objective, weights)` returns the results of the objective, and its gradients."""


class DiffState(Protocol):
    """An argument of which a filter of NNX selects the variables, as `nnx.DiffState` says it."""

    argnum: int
    filter: object


Argnums = int | DiffState | Sequence[int | DiffState]

DIFFERENTIATE = jax.make_user_context(None)
"""The `Differentiate` of the step that is being traced, or None for JAX's. JAX keeps the traces of
inner functions, such as the body of a scan. This value is a part of their keys."""

STATIC_NUMBERS = jax.make_user_context(False)
"""Whether the step has the rule of `equinox.filter_jit`, whose scripts train no Python float."""

OBSERVE = jax.make_user_context(None)
"""A function `observe(loss, weights, gradients)` that is traced after each outermost gradient."""


def by_jax(objective: Objective, weights: Tree, **options: Tree) -> Tree:
    """Is the `Differentiate` that runs an objective as it is written."""
    with DIFFERENTIATE(None):
        return jax.value_and_grad(objective, has_aux=True, **options)(weights)


def value_and_grad(
    fun: Function | None = None,
    argnums: Argnums = 0,
    has_aux: bool = False,
    holomorphic: bool = False,
    allow_int: bool = False,
) -> Function:
    """Returns a function that computes a loss and its gradients, as `jax.value_and_grad` does.

    Use it inside `research.jit`, where it tells Reigen which part of the step is the loss. That
    loss is then sharded over the mesh, and can get fused kernels, microbatches, activation
    checkpointing and pipeline stages. Outside of `research.jit`, it computes just what JAX does.

    It also replaces `nnx.value_and_grad` and `equinox.filter_value_and_grad`. The gradient of an
    NNX module is a `State` of its parameters. Whatever the loss changes in the module, such as
    BatchNorm statistics, stays changed. In any other pytree, a leaf that is not a floating-point
    array gets the gradient None.

    Args:
        fun: the loss function, which returns a scalar. It may take any arguments, and may close
            over its batch, a random key or other networks. Leave it out to get a decorator.
        argnums: the position of the argument to differentiate, or a sequence of positions. To
            differentiate other variables of an NNX module than its parameters, pass an
            `nnx.DiffState`.
        has_aux: whether `fun` returns a pair `(loss, aux)`, in which `aux` holds further results,
            such as metrics.
        holomorphic: whether `fun` is a holomorphic complex function, as in JAX. Reigen does not
            shard such a loss.
        allow_int: whether integer arguments may be differentiated, as in JAX. Reigen does not shard
            such a loss.

    Returns:
        A function that takes the arguments of `fun`. It returns `(loss, gradients)`, or with
        `has_aux` `((loss, aux), gradients)`.

    Example:
        >>> import research
        >>> value, slope = research.value_and_grad(lambda x: x**2)(3.0)
        >>> float(value), float(slope)
        (9.0, 6.0)
    """
    options: dict[str, Tree] = {"holomorphic": holomorphic, "allow_int": allow_int}
    if fun is None:
        return partial(value_and_grad, argnums=argnums, has_aux=has_aux, **options)
    request = _Request(fun, argnums, has_aux, {name: on for name, on in options.items() if on})

    @wraps(fun)
    def differentiated(*arguments: Tree, **named: Tree) -> Tree:
        with located():
            # An algorithm changes the gradient of the reference too.
            is_plain = OUTERMOST.value.is_reference and DIFFERENTIATE.value is None
            differentiate = _by_library if is_plain else _with_modules
            (loss, aux), gradients = differentiate(request, (arguments, named))
        return ((loss, aux) if has_aux else loss), gradients

    return differentiated


def grad(
    fun: Function | None = None,
    argnums: Argnums = 0,
    has_aux: bool = False,
    holomorphic: bool = False,
    allow_int: bool = False,
) -> Function:
    """Returns a function that computes the gradients of a loss, as `jax.grad` does.

    It is `research.value_and_grad` without the value of the loss. Use it inside `research.jit`,
    instead of `jax.grad`, `nnx.grad` or `equinox.filter_grad`.

    Args:
        fun: the loss function, which returns a scalar. Leave it out to get a decorator.
        argnums: the position of the argument to differentiate, a sequence of positions, or an
            `nnx.DiffState`.
        has_aux: whether `fun` returns a pair `(loss, aux)`, in which `aux` holds further results,
            such as metrics.
        holomorphic: whether `fun` is a holomorphic complex function, as in JAX. Reigen does not
            shard such a loss.
        allow_int: whether integer arguments may be differentiated, as in JAX. Reigen does not shard
            such a loss.

    Returns:
        A function that takes the arguments of `fun`. It returns the gradients, or with `has_aux`
        `(gradients, aux)`.

    Example:
        >>> import research
        >>> float(research.grad(lambda x: x**2)(3.0))
        6.0
    """
    if fun is None:
        return lambda function: grad(function, argnums, has_aux, holomorphic, allow_int)
    with_value = value_and_grad(fun, argnums, has_aux, holomorphic, allow_int)

    @wraps(fun)
    def differentiated(*arguments: Tree, **named: Tree) -> Tree:
        result, gradients = with_value(*arguments, **named)
        if not has_aux:
            return gradients
        _, aux = result
        return gradients, aux

    return differentiated


class _Request(NamedTuple):
    """The arguments of `value_and_grad`."""

    function: Function
    argnums: Argnums
    has_aux: bool
    rare_options: dict[str, bool]
    """The options that only JAX's own function has, if they are set."""

    def loss_and_aux(self, *arguments: Tree, **named: Tree) -> tuple[jax.Array, Tree]:
        result = self.function(*arguments, **named)
        if not self.has_aux:
            return result, None
        if not isinstance(result, tuple | list) or len(result) != 2:
            raise TypeError(
                "with has_aux=True, the loss must return a pair, such as `loss, (a, b)`, but it "
                f"returns {jax.tree.structure(result)}"
            )
        loss, aux = result
        return loss, aux


def _by_library(request: _Request, call: Call) -> Tree:
    """Is `_with_modules` for the reference of `check`. A module gets the gradient of its own
    library, so that a fault in our handling of modules shows."""
    arguments, named = call
    function = partial(request.loss_and_aux, **named)
    if request.argnums == 0 and arguments and not request.rare_options:
        if is_module(arguments[0]):
            return sys.modules["flax.nnx"].value_and_grad(function, has_aux=True)(*arguments)
        if equinox_modules(arguments[0]):
            return sys.modules["equinox"].filter_value_and_grad(function, has_aux=True)(*arguments)
    return _with_modules(request, call)


def _with_modules(request: _Request, call: Call) -> Tree:
    """Returns ((loss, aux), gradients), and updates the NNX modules among the arguments."""
    if not has_modules(call):
        return _differentiated(request, request.loss_and_aux, call)
    pure = returning_modules(request.loss_and_aux)

    def with_modules_in_aux(*arguments: Tree, **named: Tree) -> tuple[jax.Array, Tree]:
        modules, (loss, aux) = pure(*arguments, **named)
        return loss, (modules, aux)

    with modules_of(call) as pure_call:
        (loss, returned), gradients = _differentiated(request, with_modules_in_aux, pure_call)
        return (loss, after_update(pure_call, returned)), gradients


def _differentiated(request: _Request, function: Function, call: Call) -> Tree:
    """Returns ((loss, aux), gradients) of a pure `function`, as the step around it wants."""
    arguments, named = call
    is_single = not isinstance(request.argnums, Sequence)
    selectors = request.argnums if isinstance(request.argnums, Sequence) else [request.argnums]
    chosen = [_Argument(arguments, each, "allow_int" in request.rare_options) for each in selectors]

    # JAX calls the loss once. If we trace it again, it must find the labels that it has popped.
    entries = [(each, dict(each)) for each in _dicts_in([request.function, arguments, named])]

    def objective(weights: Tree) -> tuple[jax.Array, Tree]:
        for mapping, before in entries:
            if [*map(id, mapping.values())] != [*map(id, before.values())]:
                mapping.clear()
                mapping.update(before)
        given = [*arguments]
        for argument, own in zip(chosen, [weights] if is_single else weights, strict=True):
            given[argument.position] = argument.with_weights(own)
        loss, aux = function(*given, **named)
        return loss, unbuilt(aux)

    weights = chosen[0].weights if is_single else tuple(each.weights for each in chosen)
    with OBSERVE(None):
        if request.rare_options or DIFFERENTIATE.value is None:
            results, gradients = by_jax(objective, weights, **request.rare_options)
        else:
            differentiate = lifting_flags(DIFFERENTIATE.value)
            results, gradients = differentiate(with_user_flags(objective), weights)
    if OBSERVE.value is not None:
        lifting_flags(OBSERVE.value)(request.function, weights, gradients)
    loss, aux = results
    return (loss, built(aux)), built(gradients)


def _dicts_in(values: list[object]) -> list[dict[object, object]]:
    """Returns the dicts among the arguments of a loss, or among those that it has bound.

    The loss of Hugging Face's Flax scripts calls `batch.pop("labels")` on a dict in its closure. A
    trace does not show that, and the second one would fail.
    """
    reached = {id(value): value for value in values}
    waiting = [*values]
    for value in waiting:  # the list grows
        parts: list[object] = []
        if isinstance(value, dict):
            parts += value.values()
        elif isinstance(value, tuple):
            parts += value
        elif isinstance(value, partial):
            parts += value.func, value.args, value.keywords
        elif isinstance(value, FunctionType) and not is_installed(value.__code__.co_filename):
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    parts.append(cell.cell_contents)
        waiting += [part for part in parts if id(part) not in reached]
        reached |= {id(part): part for part in parts}
    return [value for value in reached.values() if isinstance(value, dict)]


class _Argument:
    """An argument that is differentiated, as its `weights` and the rest."""

    def __init__(self, arguments: tuple[Tree, ...], selector: Tree, allows_integers: bool):
        self.position = int(selector.argnum if hasattr(selector, "argnum") else selector)
        if not -len(arguments) <= self.position < len(arguments):
            raise UserError(
                f"argnums has {self.position}, but the loss gets {len(arguments)} arguments by "
                "position: pass the weights without a keyword"
            )
        argument = unbuilt(arguments[self.position])
        is_filtered = STATIC_NUMBERS.value or equinox_modules(argument)
        if is_filtered and not isinstance(argument, float):
            argument = hide_static(argument, EVERYWHERE)
        self._leaves, self._structure = jax.tree.flatten(hide_static(argument))

        def of_module(node: Tree) -> Tree:
            wanted = getattr(selector, "filter", None)
            return trained_part(node, wanted) if is_split_module(node) else node

        def if_float(number: int) -> int | None:
            is_float = jnp.issubdtype(jnp.result_type(self._leaves[number]), jnp.inexact)
            return number if is_float or allows_integers else None

        # A tree of the leaves' numbers shows which leaves a filter of NNX selects.
        numbers = jax.tree.unflatten(self._structure, range(len(self._leaves)))
        numbers = jax.tree.map(of_module, numbers, is_leaf=is_split_module)
        numbers = restore_static(jax.tree.map(if_float, numbers), as_none=True)
        self._trained: list[int] = jax.tree.leaves(numbers)
        self.weights = jax.tree.map(self._leaves.__getitem__, numbers)
        """The floating-point arrays, in the form of their gradients."""
        if self._leaves and not self._trained:
            raise TypeError(
                f"argument {self.position} of the loss has no floating-point weights to "
                "differentiate: name another one with `argnums`"
            )

    def with_weights(self, weights: Tree) -> Tree:
        """Returns the argument with other `weights`."""
        leaves = [*self._leaves]
        for number, weight in zip(self._trained, jax.tree.leaves(weights), strict=True):
            leaves[number] = weight
        return built(restore_static(jax.tree.unflatten(self._structure, leaves)))
