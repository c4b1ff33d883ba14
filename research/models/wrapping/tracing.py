"""Traces a call of a module from shapes. Whatever is inferred about a model reads such a trace."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh

from research.base import Tree
from research.models.model import CALL, inputs_of, num_rows
from research.models.wrapping.any_module import Structure, buffers_of, check_same_buffers, forward
from research.models.wrapping.effects import recording_layers
from research.models.wrapping.sharding_annotations import collecting_names
from research.parallel.jaxprs.rewriting import pruned
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.counters import with_scanned_stacks
from research.parallel.layer_stacks.paths import keys_of
from research.parallel.pipelines.work import Work
from research.parallel.spmd.mesh import on_one_device


class Inputs(NamedTuple):
    """The arguments of a traced call, in the layout of the module."""

    parameters: Tree
    frozen: Tree
    buffers: Tree
    batch: dict[str, Any]  # with `keys`
    step: Any


class Trace(NamedTuple):
    """The program of a call, and what the call did besides."""

    program: Any
    """The program that computes the leaves of `outputs` from those of `inputs`."""
    inputs: Inputs
    outputs: Any
    """The shapes of the call's result."""
    changes: Tree
    """Whether it changes each buffer, like the buffers."""
    assigned: dict[tuple[Any, ...], Any]
    """The variables of the arrays that the call has assigned to parameters, by their paths."""
    layers: list[Any]
    """The module's layers of NNX, and those of Linen that it has called."""
    axis_names: frozenset[str]
    """The names of axes in its constraints and collectives."""

    def as_inputs(self, leaves: Any) -> Inputs:
        """Returns one value for each input of the program in the form of `inputs`."""
        return jax.tree.unflatten(jax.tree.structure(self.inputs), leaves)

    def used(self) -> Inputs:
        """Returns whether the outputs depend on each input."""
        _, is_read = pruned(self.program)
        return self.as_inputs(is_read[-len(self.program.invars) :])  # without constants

    def work(self) -> Work:
        """Returns the work and the activations of the call."""
        trained = jax.tree.leaves_with_path(self.inputs.parameters)
        frozen = jax.tree.leaves_with_path(self.inputs.frozen)
        paths = [keys_of(path) for path, _ in (*trained, *frozen)]
        program = with_scanned_stacks(self.program, self.program.invars[: len(paths)])
        return Work(program, paths, len(trained))


def trace_of(
    structure: Structure,
    call: Callable[[Any, dict[str, Any]], Any],
    batch: dict[str, Any],
    mesh: Mesh | None = None,
) -> Trace:
    """Traces `call(module, batch)` for the shapes of a `batch`, to which it adds random `keys`.

    With a `mesh`, it traces for one device. Raises UserError if the call adds a buffer.
    """
    facts: list[Any] = []

    def traced(inputs: Inputs) -> Any:
        module = structure.merge(inputs.parameters, inputs.buffers, inputs.frozen)
        before = _parameters_of(module)
        with CALL.changed(step=inputs.step), recording_layers(module) as layers:
            outputs = call(module, inputs.batch)
        check_same_buffers(inputs.buffers, buffers := buffers_of(module))
        # A plain attribute is a constant, also if a transform of Flax has handed it on.
        variables = {*nnx.to_flat_state(nnx.state(module, nnx.Variable)).paths}

        def is_changed(path: tuple[Any, ...], old: jax.Array, new: jax.Array) -> bool:
            return new is not old and tuple(key.key for key in path) in variables

        after = _parameters_of(module)
        paths = [path for path in before if after[path] is not before[path]]
        facts.extend([jax.tree.map_with_path(is_changed, inputs.buffers, buffers), paths, layers])
        return [after[path] for path in paths], outputs

    keys = jax.eval_shape(lambda: jax.random.split(jax.random.key(0), num_rows(batch)))
    states = map(nnx.to_pure_dict, (structure.parameters, structure.frozen, structure.buffers))
    given = Inputs(*states, batch | {"keys": keys}, jax.ShapeDtypeStruct((), jnp.int32))  # type: ignore[call-arg]
    inputs = jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), given)
    with on_one_device(mesh) if mesh else nullcontext(), collecting_names() as names:
        program, (_, outputs) = make_jaxpr(traced, return_shape=True)(inputs)
    (changes, paths, layers), results = facts, program.outvars
    if paths:
        program = program.replace(outvars=results[len(paths) :])
    assigned = dict(zip(paths, results, strict=False))
    return Trace(program, inputs, outputs, changes, assigned, layers, frozenset(names))


def outputs_of(module: Any, batch: dict[str, Any], train: bool = True) -> Any:
    """Returns the outputs of `module` for a `batch` with `keys`."""
    return forward(module, inputs_of(module, batch), train=train, keys=batch["keys"])[0]


def _parameters_of(module: Any) -> dict[Any, jax.Array]:
    return nnx.traversals.flatten_mapping(nnx.to_pure_dict(nnx.state(module, nnx.Param)))
