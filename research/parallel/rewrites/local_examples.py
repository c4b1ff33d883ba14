"""Keeps each example on its device, so that `fsdp` sends weights and not activations.

    y = x @ w        ->      x = constrain(x, examples over the batch's axes)
                             y = constrain(x @ w, examples over the batch's axes)

`fsdp` splits both the batch and the weights, so XLA must gather one of them for each matmul. Left
alone, it may choose the batch, whose bytes grow with the number of devices. These constraints are
those that an expert writes by hand. They leave all other dimensions to XLA, and change no value.

A weight gets no constraint itself. A loop over layers would save its gathered copy for the backward
pass, whereas XLA gathers it again there.
"""

import math
from collections.abc import Iterable, Sequence
from functools import cache

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Var

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import bind
from research.parallel.dimensions.propagation import Places, Propagation, Splits, splits_of
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.splits import Split, divide
from research.parallel.dimensions.steps import variables
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.rewriting import Nesting, inlined, is_float, rewritten_program
from research.parallel.kernels.embedding_lookup import is_in_own_module
from research.parallel.microbatches.own_draws import draws_in
from research.parallel.spmd.layout import (
    axes_of_dimension,
    constrain_only,
    is_huge_table,
    is_split,
    num_parts,
    partition_spec,
)

READ_WEIGHTS = "dot_general", "conv_general_dilated", "gather"


def with_local_examples(batch: Tree, program: ClosedJaxpr) -> ClosedJaxpr:
    """Returns `program` with the constraints. The arrays of `batch` are among its constants."""
    examples = _Examples({len(array) for array in jax.tree.leaves(batch) if jnp.ndim(array)})
    of_batch = {*map(id, jax.tree.leaves(batch))}
    known = {
        variable: split
        for variable, value in zip(program.jaxpr.constvars, program.consts, strict=True)
        if id(value) in of_batch and (split := examples.along(0, shape(variable)))
    }
    outermost = examples.through(program.jaxpr, known)

    @cache
    def places_in(body: Jaxpr, around: Nesting) -> Places:
        if not around:
            return outermost
        caller, call = around[-1]
        operands = splits_of(call.invars, places_in(caller, around[:-1]))
        return examples.bodies(call, operands).get(body, {})

    @cache
    def wanted_in(body: Jaxpr, around: Nesting) -> Places:
        places = places_in(body, around)
        stated = _stated_otherwise(body, places)
        places = _with_noise(body, places, examples.count)
        return {variable: split for variable, split in places.items() if variable not in stated}

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name not in READ_WEIGHTS or not is_in_own_module(nesting):
            return None
        if jax_internals.mesh_of(equation) != examples.mesh:
            return None  # the user's explicit axes or `shard_map` decide
        body, _ = nesting[-1]
        places = wanted_in(body, nesting[:-1])
        [result] = equation.outvars
        operands = splits_of(equation.invars, places)
        if result not in places or not _should_stay(equation, operands):
            return None

        def constrained(*arrays: jax.Array) -> jax.Array:
            [array] = bind(equation, [*map(examples.constrain, arrays, operands)])
            return examples.constrain(array, places[result])

        return inlined(equation, constrained, equation.invars, equation.outvars)

    return rewritten_program(program, rewrite)


class _Examples(Propagation):
    """Follows the examples on the current mesh. Those of one device count as a row."""

    def __init__(self, batch_sizes: set[int]):
        super().__init__(num_parts("batch"))
        self._batch_sizes = batch_sizes
        self.mesh = jax.sharding.get_abstract_mesh()
        [entry] = partition_spec(("batch",), (self.count,), self.mesh)
        self._axes = axes_of_dimension(entry)

    def along(self, axis: int, sizes: Sequence[int]) -> Split | None:
        """Returns the split of an array whose `axis` the devices divide, if they can."""
        if not sizes or sizes[axis] == 0 or sizes[axis] % self.count:
            return None
        return Split(axis, sizes[axis] // self.count)

    def through(self, program: Jaxpr, known: Places) -> Places:
        places = super().through(program, known)
        drawn = self._drawn_examples(program, places)
        return super().through(program, known | drawn) if drawn else places

    def _drawn_examples(self, program: Jaxpr, places: Places) -> Places:
        """Returns the noise with a row for each example that a network reads without the batch, as
        a GAN's generator does. Noise on weights meets the batch in its first matmul instead."""
        draws_behind: dict[Var, Places] = {}
        drawn: Places = {}
        for equation in program.eqns:
            operands = variables(equation.invars)
            if any(operand in places for operand in operands):
                continue
            draws: Places = {}
            for operand in operands:
                draws |= draws_behind.get(operand, {})
            if draws and work_of(equation):
                drawn |= draws
            elif not draws and draws_in([equation]):
                draws = self._with_rows(filter(is_float, equation.outvars))
            if draws:
                draws_behind |= dict.fromkeys(equation.outvars, draws)
        return drawn

    def _with_rows(self, arrays: Iterable[Var]) -> Places:
        return {
            array: split
            for array in arrays
            if (split := self.along(0, shape(array))) and shape(array)[0] in self._batch_sizes
        }

    def constrain(self, array: jax.Array, split: Split | None) -> jax.Array:
        return array if split is None else constrain_only(array, {split.axis: "batch"})

    def results(self, equation: JaxprEqn, operands: Splits) -> Splits:
        """A stated sharding wins over the table."""
        if equation.primitive.name == "shard_map":
            return [*map(self._as_stated, equation.outvars, equation.params["out_specs"])]
        if equation.primitive.name != "sharding_constraint":
            return super().results(equation, operands)
        [split] = operands
        assert split is not None
        spec = getattr(equation.params["sharding"], "spec", jax.P())
        stated = self._as_stated(equation.outvars[0], spec)
        if stated is None:
            is_left_open = split.axis < len(spec) and spec[split.axis] is jax.P.UNCONSTRAINED
            return [split if is_left_open else None]
        return [split if stated.axis == split.axis else None]

    def _as_stated(self, variable: Var, spec: jax.P) -> Split | None:
        """Returns the split of the dimension that has just the batch's axes in `spec`."""
        for axis, entry in enumerate(spec):
            names = () if entry is jax.P.UNCONSTRAINED else axes_of_dimension(entry)
            if tuple(name for name in names if self.mesh.shape.get(name) != 1) == self._axes:
                return self.along(axis, shape(variable))
        return None


def _stated_otherwise(program: Jaxpr, places: Places) -> set[Var]:
    """Returns the values between a matmul and a constraint that shards its examples differently."""
    stated: set[Var] = set()
    for equation in reversed(program.eqns):
        name = equation.primitive.name
        differs = name == "sharding_constraint" and equation.outvars[0] not in places
        if differs or (name not in READ_WEIGHTS and not stated.isdisjoint(equation.outvars)):
            stated.update(operand for operand in variables(equation.invars) if operand in places)
    return stated


def _with_noise(program: Jaxpr, places: Places, count: int) -> Places:
    """Adds the values that meet the examples row by row without depending on them, such as the
    embedded times of a diffusion model."""
    decided = set(places)
    for equation in program.eqns:
        is_stated = equation.primitive.name == "sharding_constraint"
        if is_stated or not decided.isdisjoint(variables(equation.invars)):
            decided.update(equation.outvars)
    places = dict(places)
    for equation in reversed(program.eqns):
        results = splits_of(equation.outvars, places)
        if any(results) and (forms := divide(equation, count, results=results)):
            for operand, form in zip(equation.invars, forms.operands, strict=True):
                if isinstance(operand, Var) and operand not in decided and isinstance(form, Split):
                    places.setdefault(operand, form)
    return places


def _should_stay(equation: JaxprEqn, operands: Splits) -> bool:
    """Returns whether the examples should stay, because the other operand is smaller than those of
    all devices. For a few rows of a large matrix, XLA may rightly send the rows."""
    whole = [atom for atom, split in zip(equation.invars, operands, strict=True) if split is None]
    if len(whole) != 1 or not is_float(whole[0]):
        return False
    [weights] = whole
    is_lookup = equation.primitive.name == "gather" and is_huge_table(shape(weights))
    if is_lookup and shape(weights)[1] % num_parts("embed") == 0:
        return True  # an all-to-all then brings the rows
    if len(shape(weights)) > 2 and is_split("expert"):
        return False  # experts stay, and receive their tokens
    activations = (atom for atom in (*equation.invars, *equation.outvars) if atom is not weights)
    return math.prod(shape(weights)) <= sum(math.prod(shape(atom)) for atom in activations)
