"""Keeps each example and each token on its device, so that weights travel and activations stay.

    y = x @ w        ->      x = constrain(x, examples over the batch's axes, tokens over context)
                             y = constrain(x @ w, the same)

`fsdp` splits both the batch and the weights, so XLA must gather one of them for each matmul. Left
alone, it may choose the batch, whose bytes grow with the number of devices. These constraints are
those that an expert writes by hand. They leave all other dimensions to XLA, and change no value.

A weight gets no constraint itself. A loop over layers would save its gathered copy for the backward
pass, whereas XLA gathers it again there. Only the weights of a recurrent layer are gathered before
its loop, because XLA would gather them and scatter their gradients for every token.

If a scan walks along a split axis, XLA gathers its whole array in every iteration. So `context`
splits another dimension there, which `dimensions/along_tokens.py` chooses:

    y = scan(f, x)   ->      x = constrain(x, heads over context)        one all-to-all
                             y = constrain(scan(f, x), the same)
                             y = constrain(y, tokens over context)       and one back

XLA computes some operations wrongly along a split axis, which `dimensions/safe_splits.py` prevents
for any mesh. This pass tells it which axis has the tokens, so that a window may stay split there.
An operation without a right form gets all tokens, and so does its derivative:

    y = f(x)         ->      x = constrain(x, all tokens)                one all-gather
                             y = constrain(f(x), the same)
                             y = constrain(y, tokens over context)

A user's constraint that replicates the tokens also ends these constraints for the values that
follow from it.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, lru_cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.core import AbstractValue, ShapedArray
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import AbstractMesh

from research.base import Tree
from research.base.spelling import setting
from research.hosts.group.log import warn_of_cost
from research.hosts.system import jax_internals
from research.parallel.dimensions.along_tokens import Region, Regions
from research.parallel.dimensions.known_splits import Crossing, crossings_of, whole_axes
from research.parallel.dimensions.propagation import Places, Propagation, Splits, splits_of
from research.parallel.dimensions.rules import WINDOWS, rule_of, shape
from research.parallel.dimensions.safe_splits import RUNS_WHOLE, split_along, stays_split
from research.parallel.dimensions.splits import Split, divide
from research.parallel.dimensions.tokens import Tokens, find_tokens, walks_along
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.bodies import bodies_of
from research.parallel.jaxprs.graph import reached, results_of, variables
from research.parallel.jaxprs.primitives import CUSTOM, LOOPS
from research.parallel.jaxprs.rewriting import Atom, Nesting, is_float, place_of, rewritten_program
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.kernels.embedding_lookup import is_in_own_module
from research.parallel.microbatches.own_draws import draws_in
from research.parallel.spmd.layout import (
    Name,
    axes_of_dimension,
    constrain_only,
    is_split,
    num_parts,
    partition_spec,
)
from research.parallel.spmd.tables import (
    Lookups,
    batch_shares,
    lookups_in,
    rows_of_lookup,
    sends_rows,
)

READ_WEIGHTS = "dot_general", "conv_general_dilated", "gather"
MATRICES_OF_A_LAYER = 16
"""Number of matrices above which a loop runs a whole model, as in decoding. An LSTM has 8."""

Names = Mapping[int, Name]
"""The names of some axes of an array, as `constrain_only` takes them."""


def with_local_examples(batch: Tree, program: Jaxpr, warns: bool = True) -> Jaxpr:
    """Returns `program` with the constraints. The arrays of `batch` are among its constants.

    It `warns` of operations that run whole, unless the choice of the plan has counted them.
    """
    examples = _Examples({len(array) for array in jax.tree.leaves(batch) if jnp.ndim(array)})
    tokens = _Tokens()
    of_batch = {*map(id, jax.tree.leaves(batch))}
    constants = zip(program.constvars, program.consts, strict=True)
    inputs = [variable for variable, value in constants if id(value) in of_batch]
    token_axis = None
    has_context = is_split("sequence")
    if has_context:
        token_axis = find_tokens(program, inputs, num_parts("sequence"), tokens)
    mesh = jax.sharding.get_abstract_mesh()

    @cache
    def constraints_in(body: Jaxpr, around: Nesting) -> _Constraints:
        if around:
            caller, call = around[-1]
            return constraints_in(caller, around[:-1]).inside(call, body)
        known = {array: split for array in inputs if (split := examples.along(0, shape(array)))}
        of_examples = examples.through(body, known) if is_split("batch") else {}
        of_tokens = tokens.through(body, token_axis.places) if token_axis else {}
        return _Constraints(body, examples, of_examples, tokens, of_tokens, has_context)

    def rewrite(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
        if equation.primitive.name not in (*READ_WEIGHTS, *LOOPS) and not has_context:
            return None
        # On another mesh, the user's explicit axes or `shard_map` decide.
        if jax_internals.mesh_of(equation) != mesh:
            return None
        is_of_user = is_in_own_module(nesting)
        if not (is_of_user or has_context):
            return None
        body, original = nesting[-1]
        constraints = constraints_in(body, nesting[:-1])
        crossings = constraints.crossings_of(original)
        parts = num_parts("sequence")
        if whole := [crossing for crossing in crossings if not stays_split(crossing, parts)]:
            if warns:
                _warn_of_unknown_split(whole[0].equation)
            return constraints.with_all_tokens(equation)
        is_stated = is_of_user or equation.primitive.name in WINDOWS
        around = constraints.around(equation, original) if is_stated else None
        if not crossings or bodies_of(equation):
            return around
        split: list[JaxprEqn] = []
        for each in around or [equation]:
            is_operation = each.primitive is equation.primitive
            split += split_along(each, crossings[0].axis, parts) if is_operation else [each]
        return split

    return rewritten_program(program, rewrite)


def with_local_lookups(batch: Tree, program: Jaxpr) -> Jaxpr:
    """Returns `with_local_examples` if a table of the program sends its rows, or else `program`."""
    mesh = jax.sharding.get_abstract_mesh()
    tables = lookups_in(program, batch_shares(mesh))
    if any(sends_rows(shape(table), lookups, mesh) for table, lookups in tables.items()):
        return with_local_examples(batch, program)
    return program


class _Copy(NamedTuple):
    """An array with another sharding."""

    variable: Var
    first_reader: JaxprEqn
    """The equation before which it is computed, also if several branches share their program."""


class _Constraints:
    """The constraints for the equations of one program, in one of its calls."""

    def __init__(
        self,
        program: Jaxpr,
        examples: "_Examples",
        of_examples: Places,
        tokens: "_Tokens",
        of_tokens: Places,
        may_be_split: bool,
    ):
        """`may_be_split` says whether XLA may split the operations of `program` over `context`."""
        self._may_be_split = may_be_split
        self._follow_examples = examples
        self._follow_tokens = tokens
        self._all_examples = of_examples
        self._all_tokens = of_tokens
        # Values that depend on the examples and have no place, such as sorted ones, get none later.
        self._dependent = _dependent(program, of_examples)
        self._examples = _wanted(program, of_examples, examples.count, excluded=self._dependent)
        self._tokens: Places = {}
        self._regions: dict[JaxprEqn, Region] = {}
        if of_tokens:
            # Tokens may return from an operation that the table cannot follow, such as a resize.
            stated = [each for each in program.eqns if each.primitive.name == "sharding_constraint"]
            excluded = {equation.outvars[0] for equation in stated}
            self._tokens = _wanted(program, of_tokens, tokens.count, excluded)
            self._regions = Regions(program, tokens, of_tokens, self._devices).by_equation()
        self._placed_tokens = self._tokens | of_tokens
        self._homes = {
            result: region for each, region in self._regions.items() for result in each.outvars
        }
        self._copies: dict[tuple[Var, int], _Copy] = {}
        """The copy of an array for the readers in a region, by that region's `id`. They share one,
        so that their gradients are added before they travel."""

    def inside(self, call: JaxprEqn, body: Jaxpr) -> "_Constraints":
        """Returns the constraints in the `body` of a call. One in a region needs none."""

        def in_body(propagation: Propagation, places: Places) -> Places:
            operands = splits_of(call.invars, places)
            if call in self._regions or not places:
                return {}
            return propagation.bodies(call, operands).get(body, {})

        of_examples = in_body(self._follow_examples, self._all_examples)
        of_tokens = in_body(self._follow_tokens, self._all_tokens)
        may_be_split = self._may_be_split and _is_entered(call) and call not in self._regions
        return _Constraints(
            body, self._follow_examples, of_examples, self._follow_tokens, of_tokens, may_be_split
        )

    def crossings_of(self, equation: JaxprEqn) -> list[Crossing]:
        """Returns the operations that read across the shards of the tokens: the `equation` itself,
        or those in the body of a custom derivative."""
        if not self._may_be_split or equation in self._regions or _is_entered(equation):
            return []
        return [*crossings_of(equation, self._follow_tokens, self._placed_tokens)]

    def with_all_tokens(self, equation: JaxprEqn) -> list[JaxprEqn]:
        """Returns an equation between constraints that gather its tokens, and split them again."""
        equation = jax_internals.in_scope(equation, RUNS_WHOLE)
        rule = rule_of(equation)
        before: list[JaxprEqn] = []
        operands = [*equation.invars]
        for number, operand in enumerate(equation.invars):
            if not (isinstance(operand, Var) and isinstance(operand.aval, ShapedArray)):
                continue
            axes = whole_axes(rule.operands[number]) if rule else []
            for names in self._way_to_all_tokens(operand, axes):
                copy = Var(operand.aval)
                before.append(_constraint(equation, names, operand, copy))
                operands[number] = operand = copy

        after: list[JaxprEqn] = []
        results = [*equation.outvars]
        for number, result in enumerate(equation.outvars):
            if not isinstance(result.aval, ShapedArray):
                continue
            if rule:
                axes = whole_axes(rule.results[number])
            else:  # any axis after the examples may have the tokens
                axes = [] if result in self._all_tokens else [*range(1, len(shape(result)))]
            for names in self._way_to_all_tokens(result, axes):  # from the last one to the first
                source = Var(result.aval)
                after.insert(0, _constraint(equation, names, source, result))
                results[number] = result = source
        return [*before, equation.replace(invars=operands, outvars=results), *after]

    def _way_to_all_tokens(self, array: Var, axes: Sequence[int]) -> list[Names]:
        """Returns the names of the constraints that gather the tokens and some further `axes`."""
        whole: Names = dict.fromkeys(axes, ())
        if array not in self._all_tokens:
            return [whole] if whole else []
        # The first constraint keeps XLA from gathering the tokens for the operations around it.
        nowhere = Region(equations=set(), places={})
        return [self._names(array), {**self._names(array, nowhere), **whole}]

    def around(self, equation: JaxprEqn, original: JaxprEqn) -> list[JaxprEqn] | None:
        """Returns an equation with its constraints. The `original` lacks those in its bodies."""
        region = self._regions.get(original)
        if region and not region.places:
            _warn_of_repeated_work(equation)
        if region:
            wanted = self._in_region(equation, region)
        elif equation.primitive.name in LOOPS:
            wanted = self._at_recurrence(equation)
        elif equation.primitive.name in WINDOWS:
            # XLA can lose the padding of a window if it splits only the result.
            arrays = variables([*equation.invars, *equation.outvars])
            wanted = {array: self._names(array) for array in arrays if array in self._tokens}
        else:
            wanted = self._at_weights(equation)

        before: list[JaxprEqn] = []
        operands: dict[Var, Var] = {}
        for operand in dict.fromkeys(variables(equation.invars)):
            operands[operand] = operand
            if operand in self._all_tokens and self._homes.get(operand) is not region:
                new = _Copy(Var(operand.aval), first_reader=original)
                copy = self._copies.setdefault((operand, id(region)), new)
                if copy.first_reader is original:
                    before += self._exchange(equation, operand, region, copy.variable)
                operands[operand] = copy.variable
            if operand in wanted:
                source = operands[operand]
                operands[operand] = Var(operand.aval)
                before.append(_constraint(equation, wanted[operand], source, operands[operand]))

        after: list[JaxprEqn] = []
        results = {result: Var(result.aval) for result in equation.outvars if result in wanted}
        for result, unconstrained in results.items():
            after.append(_constraint(equation, wanted[result], unconstrained, result))
        if not after and all(old is new for old, new in operands.items()):
            return None
        replaced = equation.replace(
            invars=[operands[atom] if isinstance(atom, Var) else atom for atom in equation.invars],
            outvars=[results.get(result, result) for result in equation.outvars],
        )
        return [*before, replaced, *after]

    def _exchange(
        self, reader: JaxprEqn, array: Var, region: Region | None, copy: Var
    ) -> list[JaxprEqn]:
        """Returns the constraints that `copy` an array into a `region`, or out of its own."""
        if array in self._homes:
            return [_constraint(reader, self._names(array, region), array, copy)]
        # Without the first constraint, XLA may carry the region's sharding to earlier operations.
        by_tokens = Var(array.aval)
        return [
            _constraint(reader, self._names(array), array, by_tokens),
            _constraint(reader, self._names(array, region), by_tokens, copy),
        ]

    def _at_weights(self, equation: JaxprEqn) -> dict[Var, Names]:
        """Returns the names for the activations of an operation that reads weights."""
        if equation.primitive.name not in READ_WEIGHTS:
            return {}
        [result] = equation.outvars
        arrays = variables([*equation.invars, result])
        of_examples = splits_of(equation.invars, self._examples)
        of_tokens = splits_of(equation.invars, self._tokens)
        weights = _weights_of(equation, of_tokens)
        if result in self._tokens and weights is not None and not _are_experts(weights):
            # The padded input of a convolution gets none, since XLA sends only its borders.
            with_tokens = [array for array in arrays if array in self._tokens]
            even = [array for array in with_tokens if self._divides(array)]
            return {array: self._names(array) for array in even or with_tokens}
        if result in self._examples and _should_stay(equation, of_examples):
            return {array: self._names(array) for array in arrays if array in self._examples}
        return {}

    def _in_region(self, equation: JaxprEqn, region: Region) -> dict[Var, Names]:
        """Returns the names for the results of an operation in a region, and for its weights."""
        wanted = {
            result: self._names(result, region)
            for result in equation.outvars
            if result in region.places or result in self._all_tokens
        }
        if equation.primitive.name not in LOOPS:
            return wanted
        for weights in self._weights_of_loop(equation):
            wanted[weights] = {**_whole(weights), **self._names(weights, region)}
        if walks_along(equation, splits_of(equation.invars, self._all_tokens)):
            # XLA also splits what only meets the tokens, such as a padding mask from the lengths.
            [body] = bodies_of(equation)
            for stack in variables(body.split(equation.invars).stacks):
                if stack not in self._all_tokens:
                    wanted[stack] = {**self._names(stack, region), 0: ()}
        return wanted

    def _at_recurrence(self, loop: JaxprEqn) -> dict[Var, Names]:
        """Returns the names that gather the weights of one layer, if a `loop` carries its state."""
        [body] = bodies_of(loop)
        if self._all_examples.keys().isdisjoint(loop.outvars[: body.num_carried]):
            return {}
        operands = dict(zip(body.jaxpr.invars, body.inputs(loop.invars), strict=True))
        tables = [operands[table] for table in lookups_in(body.jaxpr, shares=1)]
        weights = [
            array
            for array in self._weights_of_loop(loop)
            if len(shape(array)) <= 2  # a larger one may be a stack of all layers
            if array not in self._dependent and array not in tables
        ]
        if sum(len(shape(array)) == 2 for array in weights) > MATRICES_OF_A_LAYER:
            return {}
        return {array: _whole(array) for array in weights}

    def _weights_of_loop(self, loop: JaxprEqn) -> list[Var]:
        """Returns the arrays without rows that each iteration reads, if only `fsdp` splits them."""
        mesh = jax.sharding.get_abstract_mesh()
        if not is_split("embed") or mesh.shape["tensor"] * mesh.shape["expert"] > 1:
            return []
        [body] = bodies_of(loop)
        return [
            array
            for array in variables(body.split(loop.invars).constants)
            if isinstance(array.aval, ShapedArray) and shape(array)
            if array not in self._all_tokens and array not in self._examples
        ]

    def _names(self, array: Var, region: Region | None = None) -> Names:
        """Returns the names for the axes of an array, inside of a `region` or outside of all."""
        examples = self._examples.get(array)
        tokens = self._all_tokens.get(array) or self._tokens.get(array)
        split = region.places.get(array) if region else tokens
        names: dict[int, tuple[str, ...]] = {}
        if tokens:
            names[tokens.axis] = ()
        if examples:
            names[examples.axis] = ("batch",)
        if split is None:
            return names
        if examples and examples.axis == split.axis:
            is_time_major = not region and split.stride > examples.stride
            names[split.axis] = ("sequence", "batch") if is_time_major else ("batch", "sequence")
        elif region and split.stride % (num_parts("heads") * num_parts("sequence")) == 0:
            names[split.axis] = ("heads", "sequence")  # `tensor` splits heads and channels too
        else:
            names[split.axis] = ("sequence",)
        return names

    def _devices(self, array: Var, axis: int) -> int:
        """Returns the number of devices that share an axis if `context` splits it."""
        has_examples = array in self._examples and self._examples[array].axis == axis
        return num_parts("sequence") * (num_parts("batch") if has_examples else 1)

    def _divides(self, array: Var) -> bool:
        axis = self._tokens[array].axis
        return shape(array)[axis] % self._devices(array, axis) == 0


def _is_entered(equation: JaxprEqn) -> bool:
    """Returns whether constraints in the bodies of an equation also hold for its derivative."""
    return bool(bodies_of(equation)) and equation.primitive.name not in CUSTOM


def _whole(array: Var) -> Names:
    return dict.fromkeys(range(len(shape(array))), ())


def _constraint(beside: JaxprEqn, names: Names, operand: Var, result: Var) -> JaxprEqn:
    """Returns `result = constrain(operand)`, with the source line of the equation `beside` it."""
    mesh = jax.sharding.get_abstract_mesh()
    traced = _traced_constraint(operand.aval, tuple(names.items()), mesh)
    return beside.replace([operand], [result], traced.primitive, traced.params, traced.effects)


@lru_cache
def _traced_constraint(
    array: AbstractValue, names: tuple[tuple[int, Name], ...], mesh: AbstractMesh
) -> JaxprEqn:
    """All layers repeat a few constraints, so each is traced once for the current `mesh`."""
    [equation] = make_jaxpr(partial(constrain_only, names=dict(names), pads=True))(array).eqns
    return equation


def _warn_of_repeated_work(equation: JaxprEqn) -> None:
    parts = num_parts("sequence")
    warn_of_cost(
        f"{place_of(equation) or 'an unknown line'}: this `{equation.primitive.name}` runs along "
        f"the tokens and mixes its channels, so all {parts} devices along `context` repeat it: "
        f"give it {parts} times the examples, or use {setting('mesh.fsdp')} in place of "
        f"{setting('mesh.context')}"
    )


def _warn_of_unknown_split(equation: JaxprEqn) -> None:
    warn_of_cost(
        f"{place_of(equation) or 'an unknown line'}: XLA is not known to compute this "
        f"`{equation.primitive.name}` rightly along a split axis, so all {num_parts('sequence')} "
        "devices along `context` gather its input and repeat it, which costs time and memory: use "
        f"{setting('mesh.fsdp')} or {setting('mesh.tensor')} in place of {setting('mesh.context')}"
    )


# Where the examples and the tokens lie ------------------------------------------------------------


class _AsStated(Propagation):
    """A propagation in which a stated sharding wins over the table."""

    def results(self, equation: JaxprEqn, operands: Splits) -> Splits:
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
        """Returns the split of the dimension that has the rows in `spec`."""
        for axis, entry in enumerate(spec):
            if entry is not jax.P.UNCONSTRAINED and self._has_rows(axes_of_dimension(entry)):
                return self.along(axis, shape(variable))
        return None

    def _has_rows(self, mesh_axes: tuple[str, ...]) -> bool:
        raise NotImplementedError

    def along(self, axis: int, sizes: Sequence[int]) -> Split | None:
        """Returns the split of an array whose `axis` the devices divide, if they can."""
        if not sizes or sizes[axis] == 0 or sizes[axis] % self.count:
            return None
        return Split(axis, sizes[axis] // self.count)


class _Tokens(_AsStated, Tokens):
    """Follows the tokens on the current mesh."""

    def _has_rows(self, mesh_axes: tuple[str, ...]) -> bool:
        return "context" in mesh_axes


class _Examples(_AsStated):
    """Follows the examples on the current mesh. Those of one device count as a row."""

    def __init__(self, batch_sizes: set[int]):
        super().__init__(num_parts("batch"))
        self._batch_sizes = batch_sizes
        self._mesh = jax.sharding.get_abstract_mesh()
        [entry] = partition_spec(("batch",), (self.count,), self._mesh)
        self._axes = axes_of_dimension(entry)

    def _has_rows(self, mesh_axes: tuple[str, ...]) -> bool:
        return tuple(name for name in mesh_axes if self._mesh.shape.get(name) != 1) == self._axes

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


def _wanted(program: Jaxpr, places: Places, count: int, excluded: set[Var]) -> Places:
    """Returns the places that a constraint may state.

    It adds the values that meet the known ones row by row, such as the embedded times of a
    diffusion model, unless they are `excluded`.
    """
    stated = _stated_otherwise(program, places)
    places = dict(places)
    for equation in reversed(program.eqns):
        results = splits_of(equation.outvars, places)
        if any(results) and (forms := divide(equation, count, results=results)):
            for operand, form in zip(equation.invars, forms.operands, strict=True):
                if isinstance(operand, Var) and operand not in excluded and isinstance(form, Split):
                    places.setdefault(operand, form)
    return {array: split for array, split in places.items() if array not in stated}


def _stated_otherwise(program: Jaxpr, places: Places) -> set[Var]:
    """Returns the values between a matmul and a constraint that shards its rows differently."""
    stated: set[Var] = set()
    for equation in reversed(program.eqns):
        name = equation.primitive.name
        differs = name == "sharding_constraint" and equation.outvars[0] not in places
        if differs or (name not in READ_WEIGHTS and not stated.isdisjoint(equation.outvars)):
            stated.update(operand for operand in variables(equation.invars) if operand in places)
    return stated


def _dependent(program: Jaxpr, arrays: Iterable[Var]) -> set[Var]:
    """Returns the values that depend on some `arrays`, or on any constraint."""
    stated = (each for each in program.eqns if each.primitive.name == "sharding_constraint")
    return reached(program.eqns, [*arrays, *results_of(stated)])


def _weights_of(equation: JaxprEqn, operands: Splits) -> Atom | None:
    """Returns the one operand without rows, if it is an array of floats."""
    whole = [atom for atom, split in zip(equation.invars, operands, strict=True) if split is None]
    return whole[0] if len(whole) == 1 and is_float(whole[0]) else None


def _are_experts(weights: Atom) -> bool:
    """Returns whether these weights stay on their devices, and receive their tokens."""
    return len(shape(weights)) > 2 and is_split("expert")


def _should_stay(equation: JaxprEqn, operands: Splits) -> bool:
    """Returns whether the examples should stay, because the other operand is smaller than those of
    all devices. For a few rows of a large matrix, XLA may rightly send the rows."""
    weights = _weights_of(equation, operands)
    if weights is None:
        return False
    if (rows := rows_of_lookup(equation)) and shape(weights)[1] % num_parts("embed") == 0:
        mesh = jax.sharding.get_abstract_mesh()
        lookups = Lookups(rows / batch_shares(mesh), jnp.result_type(weights.aval).itemsize)
        if sends_rows(shape(weights), lookups, mesh):
            return True  # an all-to-all then brings the rows
    if _are_experts(weights):
        return False
    activations = (atom for atom in (*equation.invars, *equation.outvars) if atom is not weights)
    return math.prod(shape(weights)) <= sum(math.prod(shape(atom)) for atom in activations)
