"""Exports any model as files that need JAX and safetensors only.

schema.json           how raw records become the inputs
weights.safetensors   all arrays of the model, by name; above 5 GB, numbered files with an index
function.jax          `function(weights, inputs)`, serialized by `jax.export`

The function returns a dict: `probabilities`, or `values` in their own units, or else the `outputs`
of the model. An ensemble adds its uncertainty. The weights are written even if no function can be.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from research.base.configuration import nearest
from research.base.signatures import signature_of
from research.base.user_code.modules import find
from research.data.schema.encoding import decoded, uncertainty
from research.errors import UserError, in_one_line, place_of_error
from research.experiment import Experiment
from research.hosts.group.processes import on_process_0
from research.models.huggingface.tensors import SHARD_BYTES, write_files
from research.models.model import Rows
from research.models.specification import by_position
from research.models.wrapping.any_module import forward, linen_streams, predicted, ready_to_call
from research.models.wrapping.effects import methods_of
from research.models.wrapping.modes import FLAGS, name_of, wrapped_linen
from research.models.wrapping.sharding_annotations import call_sharded
from research.parallel.jaxprs.tracing import make_jaxpr
from research.parallel.layer_stacks.rows import Layers
from research.privacy.brought_arrays import Program, origins_in_programs
from research.privacy.origins import Origin
from research.run_folder.storage.arrays.translation import as_key, is_key
from research.runs.origins.arrays import constants_of_libraries
from research.runs.preparation.saved_experiment import SCHEMA
from research.runs.results.trained_model import TrainedModel

WEIGHTS, FUNCTION = "weights.safetensors", "function.jax"
PLATFORMS = ("cpu", "cuda", "tpu")

Weights = dict[str, Any]
Function = Callable[[Any, Any], Any]
"""`function(module, inputs)`: the outputs for a batch of inputs."""


def export_function(
    model: TrainedModel,
    folder: Path,
    function: str | Function | None = None,
    inputs: Any = None,
    hides_scales: bool = False,
) -> str | None:
    """Writes the schema, the weights and the function of `model` into `folder`. See `export`.

    If it `hides_scales`, the schema has no inputs. No ε covers the scales that each client has
    computed from its own records.

    Returns the reason if there is no function. With several processes, all must call this.
    """
    modules = model.placed_modules()
    types = model.input_types if inputs is None else _types_of(inputs)
    call = _call_of(modules[0], function)
    weights, pure = _pure_function(model, modules, call, function is None and inputs is None)
    write_weights(folder / WEIGHTS, weights)

    def write() -> str | None:
        schema = model.schema
        if hides_scales:
            schema = replace(schema, inputs=None, by_client=None)
        schema.write(folder / SCHEMA)
        (folder / FUNCTION).unlink(missing_ok=True)  # an earlier one may not fit these weights
        try:
            serialized = _serialized(pure, weights, types)
        except Exception as error:
            # The fix of a UserError is one for training.
            is_ours = isinstance(error, UserError) and not error.place
            reason = str(error).split(": ")[0] if is_ours else in_one_line(error)
            reason = ": ".join(filter(None, (place_of_error(error), reason)))
            return f"{folder} has the weights, but no {FUNCTION} ({reason})"
        (folder / FUNCTION).write_bytes(serialized)
        return None

    return on_process_0(write)


def origins_of_function(
    model: TrainedModel,
    experiment: Experiment,
    function: str | Function | None,
    inputs: Any,
    problem: str | None,
) -> list[Origin]:
    """Returns the origins of the arrays that a named `function` has brought into `function.jax`."""
    if function is None or problem:
        return []
    modules = model.placed_modules()
    weights, pure = _pure_function(model, modules, _call_of(modules[0], function), decodes=False)
    shapes = {name: jax.ShapeDtypeStruct(a.shape, a.dtype) for name, a in weights.items()}
    types = model.input_types if inputs is None else _types_of(inputs)
    record = jax.tree.map(lambda t: jax.ShapeDtypeStruct((1, *t.shape), t.dtype), types)
    program = Program("the exported function", lambda: make_jaxpr(pure)(shapes, record))
    code = find(function) if isinstance(function, str) and ":" in function else function
    known = partial(constants_of_libraries, experiment, model._engine.single)
    return origins_in_programs([program], code, known)


def arrays_by_name(state: nnx.State, member: int | None) -> Weights:
    """Returns the arrays of a module, which may be a `member` of an ensemble."""
    prefix = [] if member is None else [f"member_{member}"]
    arrays = jax.tree.leaves_with_path(state)
    return {".".join([*prefix, *_names(path)]): array for path, array in arrays}


def as_layers(arrays: Weights) -> Weights:
    """Returns the arrays in a form that yields one layer at a time. Keys become numbers."""
    return {n: Layers.of(jax.random.key_data(a) if is_key(a) else a) for n, a in arrays.items()}


def write_weights(file: Path, weights: Weights) -> None:
    """Writes the result of `as_layers` as safetensors. All processes must call this."""
    aligned = dict(sorted(weights.items(), key=lambda item: -item[1].dtype.itemsize))
    write_files(file, aligned, chain(*aligned.values()), SHARD_BYTES, is_shared=True)


def _types_of(inputs: Any) -> Any:
    """Returns the types of one record of the user's example `inputs`."""
    inputs = find(inputs) if isinstance(inputs, str) else inputs
    leaves = jax.tree.leaves(inputs)
    if not leaves or not all(getattr(x, "shape", ()) and hasattr(x, "dtype") for x in leaves):
        raise UserError("--inputs must be an array [batch, ...], or a tuple or dict of such arrays")
    narrowed = jax.dtypes.canonicalize_dtype
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], narrowed(x.dtype)), inputs)


def _call_of(module: Any, function: str | Function | None) -> Function:
    """Returns the user's `function` in evaluation mode. Raises UserError if it does not exist."""
    if function is None or function == "__call__":
        return lambda module, inputs: forward(module, inputs)[0]
    own: Any = function
    if isinstance(function, str):
        own = _method(module, function) if function.isidentifier() else find(function)
    if not callable(own):
        raise UserError(f"--function {function} is no function: name a method, or FILE.py:NAME")

    def call(module: Any, inputs: Any) -> Any:
        keys = jax.random.split(jax.random.key(0), len(jax.tree.leaves(inputs)[0]))
        with ready_to_call(
            module, False, Rows(keys, None, None, linen_streams(module, False)), None
        ):
            return own(module, by_position(inputs) or inputs)

    return lambda module, inputs: call_sharded(call, module, inputs)


def _method(module: Any, name: str) -> Function:
    """Returns a call of the method or layer `name`, with its usual flags set for evaluation."""
    owner = wrapped_linen(module) or module
    if not callable(method := getattr(owner, name, None)):
        names = {each.__name__ for each in methods_of([owner]) if each.__name__[0] != "_"}
        hint = nearest(name, ["__call__", *sorted(names - {"setup"})])
        raise UserError(f"--function {name} is no method of {name_of(module)}: {hint}")
    flags = {flag: not FLAGS[flag] for flag in signature_of(method).parameters if flag in FLAGS}

    def call(module: Any, inputs: Any) -> Any:
        if isinstance(inputs, dict):
            return getattr(module, name)(**inputs, **flags)
        return getattr(module, name)(*by_position(inputs) or (inputs,), **flags)

    return call


def _pure_function(
    model: TrainedModel, modules: list[Any], call: Function, decodes: bool
) -> tuple[Weights, Callable[[Weights, Any], Any]]:
    """Returns the arrays of the model by name, and a function of these and of a batch of inputs.

    If it `decodes`, the outputs of `call` predict the targets.
    """
    own: Weights = {}
    members = []
    for number, module in enumerate(modules):
        graph, *parts = nnx.split(module, nnx.RngState, ...)
        keys, state = parts
        arrays = arrays_by_name(state, number if model.is_ensemble else None)
        own |= arrays
        members.append((graph, keys, jax.tree.structure(state), [*arrays]))
    weights = as_layers(own)
    targets, has_logits = model.schema.targets, model.has_logits

    def function(weights: Weights, inputs: Any) -> dict[str, Any]:
        outputs = []
        for graph, keys, tree, names in members:
            state = jax.tree.unflatten(tree, [as_key(own[name], weights[name]) for name in names])
            module = nnx.merge(graph, keys, state)
            outputs.append(predicted(lambda m: _plain(call(m, inputs)), module, is_exported=True))
        if not decodes and model.is_ensemble:  # [records, members, ...]
            outputs = [jax.tree.map(lambda *x: jnp.stack(x, min(x[0].ndim, 1)), *outputs)]
        if not decodes:
            return {"outputs": outputs[0]}
        each = [decoded(output, targets, has_logits, jnp) for output in outputs]
        if not model.is_ensemble:
            return each[0]
        combined = decoded(model.combine(jnp.stack(outputs)), targets, has_logits, jnp)
        return combined | uncertainty(each, targets, jnp)

    return weights, function


def _plain(outputs: Any) -> Any:
    """Returns `outputs` with dicts in place of the user's classes, which other programs lack."""
    if outputs is None or jax.tree_util.all_leaves([outputs]):
        return outputs
    parts, tree = jax.tree.flatten_with_path(outputs, lambda node: node is not outputs)
    if type(outputs) in (tuple, list, dict, OrderedDict):
        return jax.tree.unflatten(tree, [_plain(part) for _, part in parts])
    return {_names(path)[0]: _plain(part) for path, part in parts}


def _names(path: Any) -> list[str]:
    names = [jax.tree_util.keystr((key,), simple=True) for key in path]
    return names[:-1] if names[-1] == "value" and len(names) > 1 else names


def _serialized(function: Any, weights: Weights, inputs: Any) -> bytes:
    """Returns the function for any number of records."""
    shapes = {name: jax.ShapeDtypeStruct(a.shape, a.dtype) for name, a in weights.items()}
    platforms = PLATFORMS
    if jax.default_backend() != "cpu":  # models choose kernels for the device that they are on
        platforms = None  # type: ignore[assignment]

    def exported(function: Any) -> bytes:
        [records] = jax.export.symbolic_shape("records")
        batch = jax.tree.map(lambda t: jax.ShapeDtypeStruct((records, *t.shape), t.dtype), inputs)
        return bytes(
            jax.export.export(jax.jit(function), platforms=platforms)(shapes, batch).serialize()
        )

    def one_by_one(weights: Weights, inputs: Any, in_a_loop: bool = False) -> Any:
        def of_record(record: Any) -> Any:
            results = function(weights, jax.tree.map(lambda array: array[None], record))
            return jax.tree.map(lambda x: x[0] if x.shape[:1] == (1,) else x, results)

        return jax.lax.map(of_record, inputs) if in_a_loop else jax.vmap(of_record)(inputs)

    with contextlib.suppress(Exception):  # a module that needs the size of its batch, as in len(x)
        return exported(function)
    with contextlib.suppress(NotImplementedError):  # `vmap` lacks some operations, as `ragged_dot`
        return exported(one_by_one)
    return exported(lambda weights, inputs: one_by_one(weights, inputs, in_a_loop=True))
