"""Shows an optimizer of optax the layers of a list, although the state stacks them.

`vmap` would be wrong for what joins all layers, such as a global norm. Slices would move each layer
to all pipeline stages. So the optimizer is traced for separate layers, and an operation that it
repeats for each layer runs once, on the stack. Only the other operations get slices.
A part of its state is stacked if all layers have it. Otherwise it keeps the module's own tree.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import JaxprEqn, Literal, Var

from research.base import Tree
from research.errors import UserError
from research.parallel.jaxprs.bodies import follow
from research.parallel.jaxprs.primitives import ELEMENTWISE
from research.parallel.jaxprs.rewriting import as_function, equations_of, shape_of
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.paths import Rows, StackedLists, keys_of
from research.parallel.layer_stacks.rows import Position, arranged, layer_at
from research.parallel.weight_rules.optimizer_sharding import lists_in_use, with_layer_shardings


def by_layer(
    optimizer: Any, only_if: Callable[[StackedLists], bool] = lambda _: True
) -> optax.GradientTransformationExtraArgs:
    """Returns `optimizer` for stored parameters. It sees their stacks if `only_if` finds that
    this changes nothing."""
    optimizer = optax.with_extra_args_support(optimizer)

    def call(function: Callable[..., Any], *trees: Tree, **extra: Any) -> Any:
        function, lists = partial(function, **extra), lists_in_use()
        leaves = {keys_of(path): leaf for path, leaf in jax.tree.leaves_with_path(trees[0])}
        stacks = {path: rows for path, rows in lists.stacks.items() if path in leaves}
        if not stacks or not only_if(lists):
            return function(*trees)
        try:
            if any(rows.axis(leaves[path]) for path, rows in stacks.items()):
                return lists.unstacking(function)(*trees)  # a server has several models
            return _on_layers(function, trees, lists)
        except (LookupError, ValueError) as error:
            # A stored run's code may have masks like the stacks. The error then names their keys.
            if not any(str(key) in str(error) for path in stacks for key in path):
                raise UserError(
                    f"the optimizer fails for the module's parameters ({error}): correct its "
                    "masks or labels, whose paths have the numbers of layers"
                ) from error
        # `init` goes on, so that the state of a stored run can be read.
        if len(trees) > 1 and not _is_elementwise(function, trees):
            raise UserError(
                "the optimizer's masks or labels take stacked layers for one array, which would "
                "get one norm: write them for the module's own tree, with the numbers of layers"
            )
        return function(*trees)

    def update(updates: Tree, state: Tree, params: Tree = None, **extra: Any) -> Any:
        return call(optimizer.update, updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(
        lambda params: call(optimizer.init, params), update
    )


def _is_elementwise(function: Callable[..., Tree], trees: Tree) -> bool:
    """Returns whether `function` is proven to treat a stack as it would treat each layer."""
    equations = equations_of(make_jaxpr(function)(*trees).jaxpr)
    return all(
        equation.primitive.name in ELEMENTWISE | {"jit"}
        or not any(shape_of(variable).shape for variable in equation.invars)
        for equation in equations
    )


@dataclass(frozen=True, eq=False)
class _Layer:
    """Stands for `stack[position]`. The dimensions of layers have these `sizes`."""

    position: Position
    sizes: tuple[int, ...]
    stack: Any

    @property
    def shape(self) -> tuple[int, ...]:
        return self.stack.shape[len(self.sizes) :]


def _array(value: Any) -> Any:
    return layer_at(value.stack, value.position) if isinstance(value, _Layer) else value


def _stack(rows: Rows, *layers: Any) -> Any:
    places = [(id(x.stack), x.position) for x in layers if isinstance(x, _Layer)]
    if places and places == [(places[0][0], each) for each in rows.positions]:
        return layers[0].stack
    array = arranged(jnp.stack([*map(_array, layers)]), rows.order)
    return array.reshape(*rows.sizes, *array.shape[1:])


def _on_layers(function: Callable[..., Any], trees: Tree, lists: StackedLists) -> Tree:
    """Returns `function(*trees)`, computed for the layers of the `lists`."""
    trees = lists.listed(trees, lambda rows, position, x: _Layer(position, rows.sizes, x))
    program, shapes = make_jaxpr(function, return_shape=True)(*jax.tree.map(_array, trees))
    results = _run(program, jax.tree.leaves(trees), {})
    results = jax.tree.unflatten(jax.tree.structure(shapes), results)
    return with_layer_shardings(jax.tree.map(_array, lists.stacked(results, _stack)))


def _run(program: Any, arguments: list[Any], done: dict[Any, Any]) -> list[Any]:
    """Returns the results of a closed jaxpr, for arrays and `_Layer`s."""
    constants = dict(zip(program.constvars, program.consts, strict=True))

    def constant(atom: Var | Literal) -> Any:
        if isinstance(atom, Var):
            return constants[atom]
        # Equal literals become one object.
        return done.setdefault((atom.aval, np.asarray(atom.val).tobytes()), atom.val)

    def results(equation: JaxprEqn, inputs: list[Any]) -> list[Any]:
        name = equation.primitive.name
        if name == "jit":
            return _run(equation.params["jaxpr"], inputs, done)
        if name == "cond" and not equation.effects:  # as in `vmap`, all branches run
            branches = [_run(branch, inputs[1:], done) for branch in equation.params["branches"]]
            cases = zip(*branches, strict=True)
            return [_once(name, jax.lax.select_n, [inputs[0], *case], done) for case in cases]
        own = [Var(operand.aval) for operand in equation.invars]
        alone = as_function(program, [equation.replace([*own])], own, equation.outvars, {})
        operation = object() if equation.effects else (name, str(equation.params))
        return _once(operation, alone, inputs, done)

    return follow(program, arguments, results, constant)


def _once(operation: Any, function: Callable[..., Any], inputs: list[Any], done: Any) -> Any:
    """Returns `function(*inputs)`. The first layer that asks computes it for its whole stack."""
    layers = [x for x in inputs if isinstance(x, _Layer)]
    place, *others = {(x.position, x.sizes) for x in layers} or [((), ())]
    arrays = [x.stack if isinstance(x, _Layer) else x for x in inputs]
    axes = tuple(0 if isinstance(x, _Layer) else None for x in inputs)
    key, first = (
        (operation, axes, *map(id, arrays)),
        ("first", operation, *(id(x.stack) for x in layers)),
    )
    if not others and key not in done and done.setdefault(first, place) == place:
        mapped = reduce(lambda inner, _: jax.vmap(inner, axes), place[0], function)
        with suppress(NotImplementedError):  # a callback may lack a rule for `vmap`
            done[key] = mapped(*arrays), arrays  # their ids must stay in use
    if others or key not in done:
        return function(*map(_array, inputs))
    return jax.tree.map(partial(_Layer, *place), done[key][0]) if layers else done[key][0]
