"""Finds weights that a user's code brings along. No run knows on which data they were trained.

    def init(key): return {"w": normal(key, (8,))}        computed from the key: a random start
    def init(key): return {"w": np.load("w.npy")}         a constant of the traced program

The programs of the initialization, the loss and `after_step` show such arrays as constants. A
single number, a range, an identity matrix or a causal mask cannot hold weights, and does not count.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal

from research.base import Tree
from research.base.configuration import is_shipped
from research.base.user_code.source import own_parts
from research.errors import UserError
from research.experiment import Experiment
from research.hosts.group.log import errors_as_warnings
from research.hosts.group.processes import is_first
from research.learner import Batch, Learner
from research.learner.objectives import totals_of
from research.learner.state import without_shardings
from research.losses import Loss
from research.losses.objective import ROWS, at_step
from research.models.wrapping.building import ONE_DEVICE, traced_module
from research.models.wrapping.concrete_values import NeedsValues
from research.models.wrapping.tracing import on_one_device
from research.parallel.jaxprs.rewriting import equations_of, needed_for
from research.parallel.jaxprs.tracing import make_jaxpr
from research.run_folder.storage.folder import RunFolder
from research.runs.preparation.restore import setup_of_stored
from research.runs.preparation.saved_experiment import own_source
from research.runs.preparation.setup import RunSetup
from research.runs.storage.guarantee import (
    BROUGHT,
    CODE,
    has_brought_weights,
    has_given_arrays,
    undeclared_parent,
)


def runs_own_code(experiment: Experiment) -> bool:
    """Returns whether a user's code computes the weights of `experiment`."""
    return any(own_parts([getattr(experiment, name) for name in CODE]))


def brings_weights(setup: RunSetup) -> bool:
    """Returns whether the user's code has arrays that may be trained weights. Computes nothing."""
    experiment = setup.experiment
    if not runs_own_code(experiment):
        return False
    if has_given_arrays(experiment.to_json()):
        return True
    if not is_shipped(type(experiment.model)) and _starts_from_arrays(setup):
        return True
    # Integers in a step are indices and shapes. Quantized weights come with scales.
    floats = (x for x in _constants_of_step(setup) if jnp.issubdtype(x.dtype, jnp.inexact))
    return not all(map(_is_pattern, floats))


def examine(folder: RunFolder, visited: tuple[Path, ...] = ()) -> bool | None:
    """Returns `has_brought_weights`, for which it traces the code of a run of an earlier version,
    and that of its parents. Returns None if some of this code cannot run here."""
    if (known := has_brought_weights(folder)) is not None:
        return known
    visited = (*visited, folder.path)
    findings = []
    parent = undeclared_parent(folder)
    if parent is not None and parent.path not in visited:
        findings.append(examine(parent, visited))
    steps = [earlier["before"] - 1 for earlier in folder.earlier_configs()]
    for step in (*steps, None):
        finding = None
        with suppress(UserError), own_source(folder):
            finding = brings_weights(setup_of_stored(folder, step))
        findings.append(finding)
    if any(findings):
        return True
    return None if None in findings else False


def record_brought_weights(folder: RunFolder, setup: RunSetup, has_parent: bool) -> None:
    """Writes the record of a new run. Without code of the user and a parent, it needs none."""
    if has_parent or runs_own_code(setup.experiment):
        folder.write(BROUGHT, {"has_any": brings_weights(setup)})


def complete_brought_weights(folder: RunFolder, resumed: RunSetup | None = None) -> None:
    """Completes the record of a stored run, which may be `resumed` with other settings."""
    if not is_first():
        return
    changes = {}
    found = examine(folder)
    if resumed is not None and not found and brings_weights(resumed):
        found = True
    if found != has_brought_weights(folder):
        changes["has_any"] = found
    # A finished run stores no new settings.
    was_public = folder.read("config")["run"].get("public_weights", False)
    if resumed is not None and resumed.experiment.run.public_weights != was_public:
        changes["are_public"] = not was_public
    if changes:
        with errors_as_warnings(f"{BROUGHT}.json was not written"):  # it may be read-only
            folder.write(BROUGHT, folder.read(BROUGHT, missing_ok=True) | changes)


def _starts_from_arrays(setup: RunSetup) -> bool:
    """Returns whether some variable of the model depends on more than its random key."""
    model, specification = setup.training.setup.model, setup.data.specification

    def variables(seed: jax.Array) -> Tree:
        key = jax.random.key(seed)
        return nnx.state(traced_module(model, specification, key, ONE_DEVICE))

    try:
        program = make_jaxpr(variables)(0)
    except NeedsValues:  # NumPy has computed a part of it, from whatever source
        return True
    needed = needed_for(program.jaxpr.eqns, program.jaxpr.outvars)
    equations = equations_of(program.jaxpr.replace(eqns=needed))
    if any("callback" in equation.primitive.name for equation in equations):
        return True
    return not all(_is_key(array) or _is_pattern(array) for array in _constants(program))


def _constants_of_step(setup: RunSetup) -> Iterator[jax.Array | np.ndarray]:
    """Yields the arrays that the loss, the module's call and `after_step` close over."""
    learner = setup.training.functions.single

    def totals(module: nnx.Module, batch: Batch) -> Tree:
        return totals_of(learner.loss, module, batch, train=True)

    if isinstance(learner.loss, Loss) and any(own_parts(setup.experiment.loss)):
        rows = setup.experiment.data.batch if learner.loss.compares_examples else ROWS
        trace = learner.analysis.traced(totals, rows)
    else:
        trace = learner.analysis.trace(True)  # which other analyses have made already
    yield from _constants(trace.program)
    if learner.after_step.function is not None:
        yield from _constants(_program_after_step(learner))


def _program_after_step(learner: Learner) -> ClosedJaxpr:
    def changed(frozen: Tree, parameters: Tree, buffers: Tree) -> Tree:
        with learner.frozen.replaced(frozen), at_step(jnp.int32(0)):
            return learner.after_step(jax.random.key(0), parameters, buffers)

    state = learner.abstract_model
    shapes = without_shardings((learner.frozen.abstract, state.parameters, state.buffers))
    with on_one_device(learner.mesh):
        return make_jaxpr(changed)(*shapes)


def _constants(program: Jaxpr | ClosedJaxpr) -> Iterator[jax.Array | np.ndarray]:
    """Yields the constants on which the results of a program depend, also in its calls."""
    jaxpr: Jaxpr = getattr(program, "jaxpr", program)
    values = dict(zip(jaxpr.constvars, getattr(program, "consts", ()), strict=False))
    equations = needed_for(jaxpr.eqns, jaxpr.outvars)
    for atom in (*jaxpr.outvars, *(atom for each in equations for atom in each.invars)):
        value = atom.val if isinstance(atom, Literal) else values.pop(atom, None)
        if np.ndim(value):
            yield value
    for equation in equations:
        for body in jax.tree.leaves(equation.params):
            if hasattr(body, "eqns"):
                yield from _constants(body)


def _is_key(array: jax.Array | np.ndarray) -> bool:
    is_raw_key = array.dtype == np.uint32 and array.shape == (2,)
    return is_raw_key or jnp.issubdtype(array.dtype, jax.dtypes.prng_key)


def _is_pattern(array: jax.Array | np.ndarray) -> bool:
    """Returns whether an array has one value, is 0, 1, 2, ..., or is a square matrix with one value
    below its diagonal, one on it, and one above it."""

    def is_uniform(values: np.ndarray) -> bool:
        return bool((values == values.flat[:1]).all())

    if isinstance(array, jax.Array) and not array.is_fully_addressable:
        return False
    values = np.squeeze(np.asarray(array))
    if values.ndim == 2 and len(values) == len(values.T) > 2:
        below = np.tri(len(values), k=-1, dtype=bool)
        return all(map(is_uniform, (values[below], values.diagonal(), values.T[below])))
    is_range = values.ndim == 1 and np.array_equal(values, np.arange(len(values)))
    return is_range or is_uniform(values)
