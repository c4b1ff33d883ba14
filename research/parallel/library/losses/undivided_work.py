"""Warns of a loss whose matmuls do not read the batch, so that splitting the batch gains little.

    def loss(weights, labels, graphs):       only `labels` is the batch
        x = graphs.nodes @ weights           each device along `data` computes all nodes

Anything that XLA might split like the batch counts as a part of it, so the share is an upper bound.
A loss without tokens gets such a warning for `context`.
"""

from collections.abc import Sequence

from jax.extend.core import Jaxpr, JaxprEqn, Var, jaxprs_in_params
from jax.sharding import Mesh

from research.base.configuration import multiples_near
from research.base.spelling import setting
from research.parallel.dimensions.rules import shape
from research.parallel.dimensions.tokens import find_tokens
from research.parallel.dimensions.work import work_of
from research.parallel.jaxprs.graph import Graph, needed_for, reads, variables
from research.parallel.jaxprs.primitives import CALLS, DRAWS
from research.parallel.jaxprs.rewriting import place_of
from research.parallel.spmd.layout import devices_of_batch

LITTLE_WORK = 0.25
"""Share of the FLOPs below which the batch gets a warning."""
STATE_A_SHARDING = "sharding_constraint", "shard_map"


def warning_of_undivided_work(loss: Jaxpr, num_weights: int, rows: int) -> str | None:
    """Returns the warning for a `loss` that takes its weights first, and a batch of `rows`."""
    flat = Graph.of(loss).opened(CALLS)
    equations = needed_for(flat.equations, flat.outputs)
    # A further argument may have a row for each example too, as the carry of an RNN does.
    of_batch = {array for array in loss.invars[num_weights:] if shape(array)[:1] == (rows,)}
    undivided: list[JaxprEqn] = []
    for equation in equations:
        reads_batch = reads(equation, of_batch)
        if reads_batch and _looks_up_other_rows(equation, of_batch, rows):
            reads_batch = False
        if reads_batch or _may_be_split(equation, rows):
            of_batch.update(equation.outvars)
        else:
            undivided.append(equation)

    share = 1 - sum(map(work_of, undivided)) / max(sum(map(work_of, equations)), 1)
    if share >= LITTLE_WORK:
        return None
    place = place_of(max(undivided, key=work_of)) or "an unknown line"
    return (
        f"the batch splits only {share:.0%} of the FLOPs among the devices, because matmuls such "
        f"as that at {place} do not read it: put all data into the batch, with the examples first, "
        "or for packed graphs, stack one pack for each device and `jax.vmap` over the packs"
    )


def warning_of_idle_context(loss: Jaxpr, batch: Sequence[Var], mesh: Mesh, rows: int) -> str | None:
    """Returns a warning if `context` splits little of a `loss` with a `batch` of `rows`."""
    parts = mesh.shape["context"]
    tokens = find_tokens(loss, batch, parts)
    share = tokens.share if tokens else 0
    if share >= LITTLE_WORK:
        return None
    of_batch = devices_of_batch(mesh)
    fix = f"use {setting('mesh.fsdp')} in its place"
    if rows % (of_batch * parts):
        fix = (
            f"use {setting('mesh.tensor')} in its place, or {setting('mesh.fsdp')} with "
            f"{multiples_near(rows, of_batch * parts)} examples"
        )
    return (
        f"`context` = {parts} splits only {share:.0%} of the FLOPs, because the other matmuls have "
        f"no axis of tokens, so its devices repeat their work: {fix}"
    )


def _looks_up_other_rows(equation: JaxprEqn, of_batch: set[Var], rows: int) -> bool:
    """Returns whether the batch is only a table for other rows, as in `nodes[senders]`."""
    if equation.primitive.name != "gather":
        return False
    table, indices = equation.invars
    is_by_row = 0 in equation.params["dimension_numbers"].start_index_map
    has_other_rows = shape(table)[0] == rows and shape(equation.outvars[0])[:1] != (rows,)
    return is_by_row and has_other_rows and of_batch.isdisjoint(variables([indices]))


def _may_be_split(equation: JaxprEqn, rows: int) -> bool:
    """Returns whether an equation states a sharding, or draws examples as a GAN does."""
    if equation.primitive.name in DRAWS:
        return shape(equation.outvars[0])[:1] == (rows,)
    inner = (each for body in jaxprs_in_params(equation.params) for each in body.eqns)
    is_stated = equation.primitive.name in STATE_A_SHARDING
    return is_stated or any(_may_be_split(each, rows) for each in inner)
