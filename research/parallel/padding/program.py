"""Applies the proofs to a function of a batch, and runs it on lists of a static capacity."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxpr_as_fun

from research.base import Tree
from research.hosts.system import jax_internals
from research.parallel.dimensions.execution import Arrays
from research.parallel.dimensions.proof import body_of
from research.parallel.dimensions.row_lookups import with_batched_lookups
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.tokens import find_tokens
from research.parallel.jaxprs.named_operations import is_named_operation, plain_form
from research.parallel.jaxprs.rewriting import (
    SOFTMAX,
    Nesting,
    closed_derivatives,
    equations_of,
    inlined,
    is_from,
    rewritten_program,
)
from research.parallel.jaxprs.surroundings import Capacity
from research.parallel.padding.axes import Flow, Input, Place, flow_of
from research.parallel.padding.execution import Contents, run_on_lists
from research.parallel.padding.lists import ByList, Choice, TokenList
from research.parallel.padding.liveness import live_tokens
from research.parallel.padding.prefixes import leaders_of, unequal_tokens
from research.parallel.padding.windows import AFTER_PREFIXES, SQUARES, Quarters
from research.parallel.spmd.layout import num_parts
from research.parallel.spmd.mesh import platform

LENGTHS = range(32, 4096 + 1)
"""The numbers of tokens that are worth a proof. Its masks have the square of that many entries."""
SHORTEST_FOR_WINDOWS = 128
"""Number of tokens in a row from which windows save more time than they take to compile."""
WEIGHT = Input(is_weight=True)
KNOWN = Input(is_data=True, is_known=True)


class Demand(NamedTuple):
    """The shares of a batch's tokens that its lists hold. Each has two entries: the share in the
    fullest list, and an estimate of that which few other batches of such rows would exceed."""

    tokens: jax.Array
    distinct: jax.Array
    """The same as `tokens`, if a shared prefix counts once."""
    targets: jax.Array
    head: jax.Array
    """The LM head's share of the multiplications on lists."""


@dataclass(frozen=True)
class ListedProgram:
    """A program with token-wise matmuls."""

    flow: Flow
    choice: Choice
    batch: list[Var]
    microbatches: int

    @classmethod
    def of(
        cls,
        program: Jaxpr,
        weights: Sequence[Var],
        batch: Sequence[Var],
        capacity: Capacity | None,
        microbatches: int = 1,
    ) -> "ListedProgram | None":
        """Returns the lists of a program, or None if it has none. The inputs in the `batch` have
        the examples first. Only the `weights` may be differentiated, and no proof reads them.
        A probe has no `capacity` yet, and counts the lists of all `microbatches` at once."""
        meshes = map(jax_internals.mesh_of, equations_of(program))
        if program.effects or any(mesh.explicit_axes for mesh in meshes):
            return None
        if any(True for _ in closed_derivatives(program)):
            return None
        program = rewritten_program(with_batched_lookups(program), _opened_kernel)
        tokens = find_tokens(program, batch)
        if tokens is None or tokens.length not in LENGTHS:
            return None
        rows = shape(batch[0])[0]

        def described(variable: Var) -> Input:
            places = [Place(0, 1, rows, is_example=True)] if rows > 1 else []
            if split := tokens.places.get(variable):
                places.append(Place(split.axis, 1, split.stride))
            return KNOWN._replace(places=tuple(places))

        facts = dict.fromkeys(weights, WEIGHT) | {v: described(v) for v in batch}
        flow = flow_of(program, [facts.get(variable, KNOWN) for variable in program.invars])
        wants_windows = capacity.has_windows if capacity else platform() == "cpu"
        windows: Sequence[Quarters] = ()
        if wants_windows and tokens.length >= SHORTEST_FOR_WINDOWS and _may_branch():
            windows = AFTER_PREFIXES if capacity and capacity.shares_prefixes else SQUARES
        choice = Choice(flow, num_parts("batch") * microbatches, rows == 1, windows)
        return cls(flow, choice, [*batch], microbatches) if choice.work else None

    def mark_demand(self, inputs: Sequence[jax.Array], name: str) -> None:
        """Shows a probe what the lists need for one batch, each field under its own name."""
        live = self._live(inputs)
        with_leaders, sources = self._shared(inputs, live)
        distinct = {
            tokens: is_live & (sources[tokens] == jnp.arange(tokens.rows)[:, None])
            for tokens, is_live in with_leaders.items()
        }

        def largest(marks: ByList, is_head: bool) -> jax.Array:
            shares = [self._shares(t, marks[t]) for t in marks if t.is_head == is_head]
            return reduce(jnp.maximum, shares, jnp.zeros(2))

        work = self.choice.work
        head = sum(work[tokens] for tokens in work if tokens.is_head) / sum(work.values())
        demand = Demand(
            tokens=largest(live, is_head=False),
            distinct=largest(distinct, is_head=False),
            targets=largest(live, is_head=True),
            head=jnp.full(2, head),
        )
        for field, shares in demand._asdict().items():
            checkpoint_name(shares, f"{name} {field}")

    def run(self, inputs: Sequence[jax.Array], capacity: Capacity) -> tuple[Arrays, jax.Array]:
        """Returns the outputs, and whether they are void, since the batch has not fitted."""
        live = self._live(inputs)
        sources = _own_rows(live)
        if capacity.shares_prefixes:
            live, sources = self._shared(inputs, live)
        # Plain JAX would spread a NaN in the padding, even through a mask.
        pairs = zip(self.flow.traced.inputs, inputs, strict=True)
        is_void = has_nan([array for variable, array in pairs if variable in self.batch])
        contents = {}
        for tokens, is_live in live.items():
            devices, rows = self._groups(tokens).shape
            share = capacity.targets if tokens.is_head else capacity.tokens
            size = 16 * max(math.ceil(share * rows * tokens.length / 16), 1)  # as float8 needs
            size = min(size, rows * tokens.length)
            positions = sources[tokens] % rows * tokens.length + jnp.arange(tokens.length)
            is_live = is_live.reshape(devices, -1)
            contents[tokens] = Contents.of(is_live, positions.reshape(devices, -1), size)
            is_void |= jnp.any(is_live & (contents[tokens].slots >= size))
        in_rows = [None] * len(self.flow.traced.outputs)
        return run_on_lists(self.flow, self.choice.lists, contents, inputs, in_rows), is_void

    def _live(self, inputs: Sequence[jax.Array]) -> ByList:
        return live_tokens(self.flow, self.choice.lists, inputs)

    def _groups(self, tokens: TokenList) -> jax.Array:
        """Returns the rows that share a list, [groups, rows]. Row i is in microbatch i mod m."""
        rows = jnp.arange(tokens.rows).reshape(num_parts("batch"), -1, self.microbatches)
        return rows.swapaxes(1, 2).reshape(-1, rows.shape[1])

    def _shared(self, inputs: Sequence[jax.Array], live: ByList) -> tuple[ByList, ByList]:
        """Returns the tokens that count, and for each one the row that computes it."""
        main = max(live, key=lambda tokens: (not tokens.is_head, self.choice.work[tokens]))
        sources = _own_rows(live)
        groups = self._groups(main)
        if groups.shape[1] == 1:
            return live, sources
        leaders = leaders_of(self.flow, inputs, main, live[main], groups)
        unequal = unequal_tokens(self.flow, self.choice.lists, inputs, leaders)
        alike = [tokens for tokens in live if tokens.rows == main.rows]
        follows = jnp.zeros((main.rows, 1), bool)
        for tokens in (tokens for tokens in alike if not tokens.is_head):
            is_shared = live[tokens] & ~unequal[tokens]
            sources[tokens] = jnp.where(is_shared, leaders[:, None], sources[tokens])
            follows |= is_shared.any(1, keepdims=True)
        # A leader computes a token from its own row, so it needs all that its followers need. No
        # matmul reads the results of an LM head.
        needed = {t: live[t].at[leaders].max(live[t] & follows) for t in alike if not t.is_head}
        return live | needed, sources

    def _shares(self, tokens: TokenList, marks: jax.Array) -> jax.Array:
        """Returns one field of a `Demand`."""
        by_row = marks.mean(1)[self._groups(tokens)]
        groups, rows = by_row.shape
        fullest = by_row.mean(1).max()
        # The largest of n normal numbers is about sqrt(2 ln n). Here, n has the lists of 20 steps.
        margin = math.sqrt(2 * math.log(20 * groups) / rows) * by_row.std()
        return jnp.stack([fullest, jnp.maximum(fullest, by_row.mean() + margin)])


def _may_branch() -> bool:
    """Returns whether a window is safe. Each stage and replica chooses its own, so a collective
    of its devices in that branch could wait for ever."""
    mesh = jax.sharding.get_abstract_mesh()
    groups = mesh.shape.get("stage", 1) * mesh.shape.get("replica", 1)
    return groups in (1, mesh.size)


def _own_rows(live: ByList) -> ByList:
    return {tokens: jnp.indices(marks.shape)[0] for tokens, marks in live.items()}


def has_nan(arrays: Tree) -> jax.Array:
    """Returns whether any of the `arrays` has a NaN."""
    floats = [x for x in jax.tree.leaves(arrays) if jnp.issubdtype(x.dtype, jnp.inexact)]
    return reduce(jnp.logical_or, [jnp.isnan(x).any() for x in floats], jnp.array(False))


def _opened_kernel(equation: JaxprEqn, nesting: Nesting) -> list[JaxprEqn] | None:
    """Replaces a named operation or JAX's softmax by its formula, since no bounds pass through a
    custom derivative."""
    if is_named_operation(equation):
        return plain_form(equation, nesting)
    if equation.primitive.name != "custom_jvp_call" or not is_from(body_of(equation), SOFTMAX):
        return None
    formula = jaxpr_as_fun(rewritten_program(equation.params["call_jaxpr"], _constant_maximum))
    return inlined(equation, formula, equation.invars, equation.outvars)


def _constant_maximum(equation: JaxprEqn, _: Nesting) -> list[JaxprEqn] | None:
    """The maximum cancels in a softmax, so its derivative would only cost time."""
    if equation.primitive.name != "sub":
        return None

    def shifted(scores: jax.Array, maximum: jax.Array) -> jax.Array:
        return scores - jax.lax.stop_gradient(maximum)

    return inlined(equation, shifted, equation.invars, equation.outvars)
