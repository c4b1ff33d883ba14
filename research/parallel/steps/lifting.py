"""Turns a loss that closes over its inputs into the explicit form that `research.shard` takes.

    def loss(weights):                                   def lifted(weights, batch, teacher, rest):
        targets = apply(teacher, x)              ->          x, = batch
        return error(apply(weights, x, key), targets)        key, = rest
                                                             ... the traced equations ...

The loss is traced once, and all passes work on that program. So it has fixed sizes, unless a twin
from `twins.py` supplies another one.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxpr_as_fun

from research.base import Tree
from research.errors import UserError
from research.parallel.compiling.checked_programs import is_traced
from research.parallel.dimensions import execution
from research.parallel.dimensions.proof import as_steps
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import needed_for, variables
from research.parallel.jaxprs.rewriting import as_function, closed_derivatives, without_closures
from research.parallel.jaxprs.tracing import abstract_value, make_jaxpr
from research.parallel.library.losses.explicit_axes import ON_OUR_MESH, call_with_explicit_axes
from research.parallel.library.losses.trees import EVERYWHERE, hide_static, restore_static
from research.parallel.steps.examples import Examples, find_examples
from research.parallel.steps.gradient import DIFFERENTIATE, Objective


class Origin(NamedTuple):
    """The place of an array among the arguments of a step."""

    argument: int
    leaf: int
    """The index among the leaves of that argument."""


class Closure(NamedTuple):
    """The origins of the arrays over which a loss closes."""

    origins: Sequence[Origin | None] = ()
    """The argument of the step from which each array follows, if there is one."""
    structures: Sequence[Tree] = ()
    """The tree of each argument. Rules, annotations and lists of frozen layers need its paths."""


Run = Callable[[list[Tree], list[Tree], list[Tree]], tuple[jax.Array, Tree]]
"""The program of a loss, as a function of the flat weights, batch and others."""
Twin = Callable[[int], "TracedLoss"]
"""Returns the same loss for this number of examples."""


def lifted_loss(weights: Tree, batch: list[jax.Array], *others: Tree) -> tuple[jax.Array, Tree]:
    """Returns the loss and the computed arrays of its aux. The last argument is its program."""
    *trees, run = others
    return run(jax.tree.leaves(weights), batch, jax.tree.leaves(trees))


class TracedLoss:
    """The program of an `objective` with the arrays that it closes over."""

    def __init__(self, objective: Objective, weights: Tree):
        """Raises UserError unless the loss is a scalar."""

        def traced(weights: Tree) -> tuple[jax.Array, Tree]:
            loss, aux = objective(weights)
            _check_scalar(loss)
            return loss, hide_static(aux, EVERYWHERE)  # a number may be a size, as in JAX

        # The loss may take derivatives of its own. They are part of its program.
        with DIFFERENTIATE(None):
            explicit = partial(call_with_explicit_axes, traced, names=[])
            program, (_, aux) = make_jaxpr(lambda *w: explicit(w), return_shape=True)(weights)
        self._program = without_closures(program)
        self._objective = objective
        self._aux_structure = jax.tree.structure(aux)
        self.weights = weights
        self.closure: list[Tree] = [*self._program.consts]
        """The arrays that the loss closes over: those of the step's trace, and constants."""

    @property
    def jaxpr(self) -> Jaxpr:
        return self._program

    @cached_property
    def examples(self) -> Examples | None:
        """The batch, or None if no axis of the closure divides much of the work."""
        return find_examples(self.jaxpr, self.jaxpr.constvars, [*_prepared_data(self.jaxpr)])

    def has_rule_with_closure(self) -> bool:
        """Returns whether a custom derivative reads a traced array that is not among its operands.
        Only the user's own function can then be differentiated, and not its program."""
        if not any(closed_derivatives(self.jaxpr)):
            return False

        def loss(weights: list[jax.Array], closure: list[jax.Array]) -> jax.Array:
            jaxpr = self.jaxpr
            constants = dict(zip(jaxpr.constvars, closure, strict=True))
            function = as_function(jaxpr, jaxpr.eqns, jaxpr.invars, jaxpr.outvars[:1], constants)
            [value] = function(*weights)
            return value

        try:
            gradient = make_jaxpr(jax.grad(loss))(jax.tree.leaves(self.weights), self.closure)
        except jax.errors.UnexpectedTracerError:
            return True
        return is_traced(gradient.consts)

    def as_objective(self) -> Objective:
        """Returns the objective without its Python code, whose effects must happen only once."""
        if self.has_rule_with_closure():
            return self._objective

        def objective(weights: Tree) -> tuple[jax.Array, Tree]:
            loss, *aux = jaxpr_as_fun(self._program)(*jax.tree.leaves(weights))
            return loss, restore_static(jax.tree.unflatten(self._aux_structure, aux))

        return objective

    def without_tracers(self) -> "TracedLoss":
        """Returns a copy with shapes in the place of traced arrays, which may outlive the trace."""

        def as_shape(array: Tree) -> Tree:
            return abstract_value(array) if is_traced(array) else array

        other = copy.copy(self)
        del other._objective
        other.weights = jax.tree.map(abstract_value, self.weights)
        other.closure = [*map(as_shape, self.closure)]
        other._program = self.jaxpr.with_consts(other.closure)
        return other

    @cached_property
    def _computed(self) -> list[Tree]:
        """The outputs after the loss, without those that are inputs. An NNX module returns all its
        variables, and a frozen model among them should not pass through the microbatches."""
        inputs = {*self.jaxpr.constvars, *self.jaxpr.invars}
        return [atom for atom in self.jaxpr.outvars[1:] if not _is_among(atom, inputs)]

    def aux(self, computed: Sequence[jax.Array]) -> Tree:
        """Returns the further results of the objective, given those of `lifted_loss`."""
        inputs = self._constants() | dict(
            zip(self.jaxpr.invars, jax.tree.leaves(self.weights), strict=True)
        )
        remaining = iter(computed)
        leaves = [
            inputs[atom] if _is_among(atom, inputs) else next(remaining)  # type: ignore[index]
            for atom in self.jaxpr.outvars[1:]
        ]
        return restore_static(jax.tree.unflatten(self._aux_structure, leaves))

    def zeros(self) -> tuple[jax.Array, Tree]:
        """Returns results of the right types, for a trace that is never run."""
        atoms = [self.jaxpr.outvars[0], *self._computed]
        loss, *computed = map(_zeros_like, atoms)
        return loss, self.aux(computed)

    def _constants(self) -> dict[Var, Tree]:
        return dict(zip(self.jaxpr.constvars, self.closure, strict=True))

    def batch(self) -> list[jax.Array]:
        """Returns the arrays of the batch, with the examples first."""
        assert self.examples is not None
        constants = self._constants()
        arrays = []
        for variable, axis in self.examples.axes.items():
            if variable in constants:
                array = constants[variable]
            else:
                equations = needed_for(self.jaxpr.eqns, [variable])
                [array] = as_function(self.jaxpr, equations, [], [variable], constants)()
            arrays.append(jnp.moveaxis(array, axis, 0) if axis else array)
        return arrays

    def others(self, closure: Closure, twin: Twin | None = None) -> tuple[Tree, ...]:
        """Returns the further arguments of `lifted_loss`. An array from an argument of the step
        has its place in a copy of that tree, whose other leaves are None. With a `twin`, the loss
        also takes fewer examples."""
        assert self.examples is not None
        origins = dict(zip(self.jaxpr.constvars, closure.origins, strict=False))
        values = self._constants()
        by_argument: dict[int, dict[int, Var]] = {}
        unnamed: list[Var] = []
        constants: dict[Var, Tree] = {}
        for variable, value in values.items():
            origin = origins.get(variable)
            if variable in self.examples.axes:
                continue
            if not isinstance(value, jax.core.Tracer | jax.ShapeDtypeStruct):
                constants[variable] = value
            elif origin is None or origin.leaf in by_argument.setdefault(origin.argument, {}):
                unnamed.append(variable)
            else:
                by_argument[origin.argument][origin.leaf] = variable

        trees: list[Tree] = []
        for argument, leaves in sorted(by_argument.items()):
            structure = closure.structures[argument]
            tree = structure.unflatten(map(leaves.get, range(structure.num_leaves)))
            # The program has its static values already. The loss would get them back as leaves.
            trees.append(restore_static(tree, as_none=True))
        trees.append({f"value {number}": variable for number, variable in enumerate(unnamed)})
        inputs = [*self.jaxpr.invars, *self.examples.axes, *jax.tree.leaves(trees)]
        jaxpr = self.jaxpr.replace(
            constvars=[*constants],
            invars=inputs,
            outvars=[self.jaxpr.outvars[0], *self._computed],
            eqns=[_without_results(each, self.examples.axes) for each in self.jaxpr.eqns],
        )
        run = _runner(jaxpr.with_consts([*constants.values()]), [*self.examples.axes.values()])
        if twin is not None:
            run = self.without_tracers()._for_any_rows(run, closure, twin)
        return *jax.tree.map(values.__getitem__, trees), run

    def _for_any_rows(self, run: Run, closure: Closure, twin: Twin) -> Run:
        assert self.examples is not None
        examples = self.examples

        @cache
        def run_for(rows: int) -> Run:
            if rows == examples.rows:
                return run
            smaller = twin(rows)
            # Among a few examples, a new search could find the arrays in another order.
            counterpart = dict(zip(self._candidates, smaller._candidates, strict=True))
            axes = {counterpart[array]: axis for array, axis in examples.axes.items()}
            smaller.examples = Examples(rows, axes)
            return smaller.others(closure)[-1]

        return lambda weights, batch, others: run_for(len(batch[0]))(weights, batch, others)

    @property
    def _candidates(self) -> list[Var]:
        """The arrays that may belong to the batch."""
        return [*self.jaxpr.constvars, *_prepared_data(self.jaxpr)]


def _check_scalar(loss: Tree) -> None:
    is_array = isinstance(loss, jax.Array | float)
    if is_array and jnp.shape(loss) == () and jnp.issubdtype(jnp.result_type(loss), jnp.floating):
        return
    fix = "use has_aux=True" if isinstance(loss, tuple | list) else "return a mean or a sum"
    shapes = jax.tree.map(lambda x: f"{jnp.result_type(x)}{[*jnp.shape(x)]}", loss)
    raise UserError(f"the loss must be a floating-point scalar, but is {shapes}: {fix}")


def _zeros_like(atom: Tree) -> jax.Array:
    if atom.aval.weak_type:
        return jax.lax.broadcast(atom.aval.dtype.type(0).item(), atom.aval.shape)
    return jnp.zeros(atom.aval.shape, atom.aval.dtype)


def _is_among(atom: object, known: Tree) -> bool:
    return isinstance(atom, Var) and atom in known


def _prepared_data(program: Jaxpr) -> Iterator[Var]:
    """Yields what a loss computes from its closure alone, and then gives to a matmul or a weight.

    The noise that a generator draws is such an array. It can be computed before the loss, and so
    be its batch.
    """
    in_network = {*program.invars}
    prepared: set[Var] = set()
    for equation in program.eqns:
        operands = variables(equation.invars)
        if work_of(equation) or equation.effects or not in_network.isdisjoint(operands):
            in_network.update(equation.outvars)
            for operand in operands:
                if operand in prepared and shape(operand):
                    prepared.remove(operand)
                    yield operand
        else:
            prepared.update(equation.outvars)


def _without_results(equation: JaxprEqn, inputs: dict[Var, int]) -> JaxprEqn:
    """Returns an `equation` that no longer defines those of its results that have become inputs."""
    if inputs.keys().isdisjoint(equation.outvars):
        return equation
    return equation.replace(outvars=[Var(v.aval) if v in inputs else v for v in equation.outvars])


def _runner(program: Jaxpr, axes: list[int]) -> Run:
    """Returns the `program` for the mesh of any caller."""
    own_mesh = jax.sharding.get_abstract_mesh()
    steps_of_program = cache(partial(as_steps, program))

    def run(weights: list[Tree], batch: list[Tree], others: list[Tree]) -> tuple[jax.Array, Tree]:
        batch = [jnp.moveaxis(x, 0, n) if n else x for x, n in zip(batch, axes, strict=True)]
        inputs = [*weights, *batch, *others]
        # A program would often accept other sizes, and then divide its means by the old ones.
        if [*map(jnp.shape, inputs)] != [*map(shape, program.invars)]:
            raise TypeError("the loss was traced for other shapes")
        meshes = {jax.typeof(array).sharding.mesh for array in inputs}
        is_on_other_mesh = any(mesh != own_mesh and not mesh.empty for mesh in meshes)
        steps = steps_of_program() if is_on_other_mesh else None
        if steps is None:
            loss, *computed = jaxpr_as_fun(program)(*inputs)
        else:
            loss, *computed = execution.run(steps, inputs, ON_OUR_MESH)
        return loss, computed

    return run
