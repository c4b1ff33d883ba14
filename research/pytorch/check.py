"""Compares the training of a converted module with that of a copy in PyTorch.

The copy keeps the module's shared memory and its state in Python, and lives through several
updates. Before each one, both sides compare outputs, new buffers, and gradients by autograd. At the
end, `to_torch` must turn a new copy into the trained one. So whatever a call carries over, or reads
from a weight in a way that the graph lacks, shows as a difference.

The comparison must be able to fail, and must not fail by rounding:

- An update moves every trained weight at random. A gradient would leave some almost as they are.
- Both sides get the same random numbers, so that dropout is compared too.
- A weight that is all zeros gets small values. LoRA's B would hide the gradient of its A.
- A difference counts only if it is well above PyTorch's own response to rounded weights.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from research.base import Tree
from research.errors import UserError, in_one_line
from research.pytorch.capture import named_arguments
from research.pytorch.graph import Graph, run
from research.pytorch.operations.random import Shape
from research.pytorch.operations.table import Rule
from research.pytorch.sharing import ties_of
from research.pytorch.tensors import Signature, to_numpy, to_tensor
from research.pytorch.twin import Modes, copy_with, objects_of, set_modes, tensors_of
from research.pytorch.weights import write_back

MAX_BYTES = 8 * 2**30
"""The most memory that a comparison may need, by `estimated_bytes`."""
BYTES_PER_WEIGHT = 28
"""Both sides hold seven float32 copies of a weight and its gradient together."""
TOLERANCE = 1e-3
"""A relative difference that needs no explanation."""
MARGIN = 5
"""How much a difference may exceed the effect of rounding the weights."""
UPDATES = 2
UPDATE_SIZE = 0.05
"""The relative change of a weight. It shows in bfloat16, and keeps the model in its usual range."""
ROUND_TRIP_TOLERANCE = 1e-5
"""The relative difference between two calls in PyTorch, whose threads may sum in any order."""

_STATE_ADVICE = "keep state in buffers, and compute views of weights in `forward`"

Arrays = dict[str, np.ndarray]


class Call(NamedTuple):
    """A call of a PyTorch module."""

    module: torch.nn.Module
    modes: Modes
    signature: Signature
    arrays: Sequence[np.ndarray]
    differentiates_inputs: bool = True


class Results(NamedTuple):
    """What one side has computed, by the names that an error gives it."""

    values: Arrays
    gradients: Arrays


def estimated_bytes(module: torch.nn.Module, graph: Graph) -> int:
    """Returns the memory of a comparison: weights and gradients on both sides, and activations."""
    weights = sum(tensor.numel() for tensor in tensors_of(module).values())
    activations = sum(x.size for node in graph.nodes for x in jax.tree.leaves(node.result))
    return BYTES_PER_WEIGHT * weights + 4 * activations


def compare(call: Call, graph: Graph, rules: Mapping[str, Rule]) -> None:
    """Raises UserError unless `graph` trains as PyTorch does with this `call`."""
    weights = _revealing_weights(call.module)
    reference = _written(call, weights)
    try:
        expected = _in_torch(call, reference)
    except UserError:  # wav2vec 2.0 refuses inputs that have a gradient
        call = call._replace(differentiates_inputs=False)
        reference = _written(call, weights)
        expected = _in_torch(call, reference)

    in_jax = _compiled(call, graph, rules)
    for updates in range(UPDATES + 1):
        if updates:
            _update(reference, seed=updates)
            # Both sides go on from PyTorch's buffers, so that their rounding does not add up.
            tensors = objects_of(reference)
            weights = {name: to_numpy(tensors[name]) for name in weights}
            expected = _in_torch(call, reference)
        differences = _differences(in_jax(weights), expected)
        if max(differences.values(), default=0) > TOLERANCE:
            rounded = _rounded(weights, call.module, _largest_rounding(graph))
            rounding = _differences(_in_torch(call, _written(call, rounded)), expected)
            _refuse_beyond_rounding(call, differences, rounding, updates)

    # PyTorch computes both of these, so even a module with 16 bits has no excuse for a difference.
    exported = _in_torch(call, _written(call, weights))
    for name, value in expected.values.items():
        if _difference(exported.values.get(name), value, floor=1e-6) > ROUND_TRIP_TOLERANCE:
            raise UserError(
                f"{name} of {type(call.module).__name__} depends on earlier calls, but a graph "
                f"keeps no state in Python: {_STATE_ADVICE}"
            )


def _refuse_beyond_rounding(
    call: Call, differences: dict[str, float], rounding: dict[str, float], updates: int
) -> None:
    typical = float(np.median([*rounding.values()]))  # a single sample of noise may be near 0
    for name, difference in differences.items():
        if difference <= TOLERANCE + MARGIN * min(max(rounding[name], typical), 0.1):
            continue
        how = f"by {difference:.2%}" if math.isfinite(difference) else "in its shape or NaNs"
        advice = (
            "check your own `operations`, and look for state in global variables and for code "
            "that behaves differently under torch.export"
        )
        if updates:
            how += " once the weights have been updated"
            advice = _STATE_ADVICE
        raise UserError(
            f"{name} of the converted {type(call.module).__name__} differs from PyTorch's {how}: "
            f"{advice}, or pass check=False to accept the difference"
        )


def _written(call: Call, weights: Arrays) -> torch.nn.Module:
    """Returns a new copy of the module, into which `to_torch` has written these `weights`."""
    with torch.inference_mode(False):
        module = copy_with(call.module)
        write_back(module, weights, ties_of(call.module))
    set_modes(module, call.modes)
    return module


def _update(module: torch.nn.Module, seed: int) -> None:
    """Changes the trained weights in place, as an optimizer does."""
    generator = torch.Generator().manual_seed(seed)
    for parameter in module.parameters():
        if parameter.requires_grad:
            noise = torch.randn(parameter.shape, generator=generator, device="cpu")
            parameter.detach().mul_(1 + UPDATE_SIZE * noise)


def _is_float(array: Tree) -> bool:
    return jnp.issubdtype(array.dtype, jnp.floating)


def _parameter_names(module: torch.nn.Module) -> list[str]:
    return [name for name, x in tensors_of(module).items() if isinstance(x, torch.nn.Parameter)]


def _revealing_weights(module: torch.nn.Module) -> Arrays:
    generator = np.random.default_rng(0)
    weights = {name: to_numpy(tensor) for name, tensor in tensors_of(module).items()}
    for name in _parameter_names(module):
        if _is_float(weights[name]) and not weights[name].any():
            noise = 0.02 * generator.standard_normal(weights[name].shape)
            weights[name] = np.asarray(noise, weights[name].dtype)
    return weights


def _largest_rounding(graph: Graph) -> float:
    """Returns the relative precision of the narrowest floats that `graph` computes. Under
    `autocast`, they have fewer bits than its weights."""
    results = jax.tree.leaves([node.result for node in graph.nodes])
    return max([1e-6, *(float(jnp.finfo(x.dtype).eps) for x in results if _is_float(x))])


def _rounded(weights: Arrays, module: torch.nn.Module, precision: float) -> Arrays:
    """Returns the weights with errors in the parameters: their last bits, or this `precision`."""
    generator = np.random.default_rng(1)
    rounded = dict(weights)
    for name in _parameter_names(module):
        if _is_float(weight := weights[name]):
            size = max(float(jnp.finfo(weight.dtype).eps), precision)
            factors = 1 + size * generator.standard_normal(weight.shape, np.float32)
            rounded[name] = np.asarray(weight * factors, weight.dtype)
    return rounded


def _cotangent(number: int, shape: Shape) -> np.ndarray:
    """Returns a random direction of length about 1, so that logits do not drown out a loss."""
    if not shape:
        return np.ones((), np.float32)
    direction = np.random.default_rng(number).standard_normal(shape, np.float32)
    return direction / np.float32(math.sqrt(max(direction.size, 1)))


def _named_outputs(outputs: Tree, kind: type) -> dict[str, Tree]:
    leaves = jax.tree.leaves_with_path(outputs)
    return {
        f"the output{jax.tree_util.keystr(path)}": x for path, x in leaves if isinstance(x, kind)
    }


def _differences(actual: Results, expected: Results) -> dict[str, float]:
    """Returns the relative difference of each result, the values before the gradients."""
    differences = {
        name: _difference(actual.values.get(name), value, floor=1e-6)
        for name, value in expected.values.items()
    }
    # Some gradients are zero but for rounding, such as that of the keys' bias in attention.
    floor = 1e-3 * max(map(_norm, expected.gradients.values()), default=0)
    for name, gradient in expected.gradients.items():
        differences[name] = _difference(actual.gradients.get(name), gradient, floor)
    return differences


def _norm(array: np.ndarray) -> float:
    return float(np.linalg.norm(array[np.isfinite(array)].astype(np.complex128)))


def _difference(actual: np.ndarray | None, expected: np.ndarray, floor: float) -> float:
    if actual is None or actual.shape != expected.shape:
        return math.inf
    wide = np.complex128 if np.iscomplexobj(expected) else np.float64
    actual, expected = actual.astype(wide), expected.astype(wide)
    # The smallest float in a masked logit would hide all differences beside it.
    is_usual = np.abs(expected) < 1e30
    if not np.allclose(actual[~is_usual], expected[~is_usual], equal_nan=True):
        return math.inf
    error = float(np.linalg.norm(actual[is_usual] - expected[is_usual]))
    if not math.isfinite(error):
        return math.inf
    return error and error / max(_norm(expected[is_usual]), floor, 1e-30)


# The two sides ------------------------------------------------------------------------------------


def _in_torch(call: Call, module: torch.nn.Module) -> Results:
    """Returns the results of `module`, which is a copy of the one in `call`."""
    with torch.inference_mode(False), torch.enable_grad(), torch.random.fork_rng(devices=[]):
        module.zero_grad()
        inputs = [to_tensor(array) for array in call.arrays]
        for tensor in inputs:
            tensor.requires_grad_(call.differentiates_inputs and tensor.is_floating_point())
        try:
            with _SameDraws():  # a module may write into its inputs, so it gets copies
                returned = call.signature.call(module, [tensor.clone() for tensor in inputs])
        except Exception as error:  # the user's code can raise any
            raise UserError(
                f"PyTorch cannot call the module with the example ({in_one_line(error)}): give "
                "`from_torch` valid inputs, such as a batch of your data"
            ) from error
        outputs = _named_outputs(returned, torch.Tensor)
        terms = [
            (output.float() * torch.from_numpy(_cotangent(number, output.shape))).sum()
            for number, output in enumerate(outputs.values())
            if output.requires_grad and output.is_floating_point()
        ]
        if terms:
            torch.stack(terms).sum().backward()

    sources: dict[str, torch.Tensor] = {f"`{name}`": x for name, x in module.named_parameters()}
    sources |= {f"input {number}": x for number, x in enumerate(inputs)}
    names = dict(call.module.named_buffers())  # without a cache that a call has registered
    buffers = {f"the buffer `{name}`": module.get_buffer(name) for name in names}
    gradients = {
        f"the gradient of {name}": torch.zeros_like(x) if x.grad is None else x.grad.to_dense()
        for name, x in sources.items()
        if x.requires_grad and x.is_floating_point()
    }
    for name, tie in ties_of(call.module).items():  # one array gets the gradients of both
        gradient = gradients.pop(f"the gradient of `{name}`").permute(np.argsort(tie.dims).tolist())
        first = f"the gradient of `{tie.first}`"
        gradients[first] = gradients[first] + gradient
    values = outputs | buffers
    return Results(*({name: to_numpy(x) for name, x in d.items()} for d in (values, gradients)))


def _compiled(call: Call, graph: Graph, rules: Mapping[str, Rule]) -> Callable[[Arrays], Results]:
    """Returns a function from the weights to the graph's results, which is compiled once."""
    tensors = tensors_of(call.module)
    inputs = {f"input {number}": array for number, array in enumerate(call.arrays)}
    trained = [f"`{name}`" for name, tensor in tensors.items() if tensor.requires_grad]

    def total(differentiated: Tree, others: Tree) -> tuple[jax.Array, Tree]:
        given = differentiated | others
        variables = {name: given[f"`{name}`"] for name in tensors}
        returned, updates = run(graph, rules, [given[x] for x in inputs], variables, _FixedDraws())
        outputs = _named_outputs(returned, jax.Array)
        terms = [
            (output.astype(jnp.float32) * _cotangent(number, output.shape)).sum()
            for number, output in enumerate(outputs.values())
            if _is_float(output)
        ]
        new = variables | updates
        buffers = {f"the buffer `{name}`": new[name] for name, _ in call.module.named_buffers()}
        return sum(terms, jnp.zeros(())), outputs | buffers

    gradient_of_total = jax.jit(jax.grad(total, has_aux=True))

    def results(weights: Arrays) -> Results:
        arrays = {f"`{name}`": weights[name] for name in tensors} | inputs
        sources = [name for name in (*trained, *inputs) if _is_float(arrays[name])]
        differentiated = {name: arrays.pop(name) for name in sources}
        with jax.default_matmul_precision("highest"):
            gradients, values = gradient_of_total(differentiated, arrays)
        gradients = {f"the gradient of {name}": gradient for name, gradient in gradients.items()}
        return Results(*jax.device_get((values, gradients)))

    return results


# The same random numbers --------------------------------------------------------------------------


class _FixedDraws:
    """Random numbers that depend only on their count, so that the order of draws is free."""

    def bernoulli(self, p: Tree, shape: Shape) -> Tree:
        return self.uniform(shape) < p

    def uniform(self, shape: Shape) -> Tree:
        return jnp.asarray(_numbers(np.random.default_rng(0).random, shape))

    def normal(self, shape: Shape) -> Tree:
        return jnp.asarray(_numbers(np.random.default_rng(0).standard_normal, shape))


def _numbers(draw: Callable[..., Tree], shape: Shape) -> np.ndarray:
    return np.asarray(draw(tuple(shape), np.float32))


class _SameDraws(TorchDispatchMode):
    """Gives PyTorch the numbers of `_FixedDraws`."""

    def __torch_dispatch__(
        self, operation: Tree, types: Tree, arguments: Tree = (), keywords: Tree = None
    ) -> Tree:
        result = operation(*arguments, **(keywords or {}))
        if torch.Tag.nondeterministic_seeded not in operation.tags:
            return result
        if not isinstance(result, torch.Tensor):
            return result  # such as attention, which draws nothing in this kernel
        named = named_arguments(operation, arguments, keywords or {})
        uniform = torch.from_numpy(_numbers(np.random.default_rng(0).random, result.shape))
        normal = torch.from_numpy(_numbers(np.random.default_rng(0).standard_normal, result.shape))
        match operation.overloadpacket.__name__.rstrip("_").removesuffix("_like"):
            case "bernoulli":
                result.copy_(uniform < named["p" if "p" in named else "x"])
            case "rand" | "uniform":
                low = named.get("from_", 0)
                result.copy_(low + (named.get("to", 1) - low) * uniform)
            case "randn" | "normal":
                result.copy_(named.get("mean", 0) + named.get("std", 1) * normal)
            case "exponential":
                result.copy_(-torch.log1p(-uniform) / named["lambd"])
            case "randint":
                low = named.get("low", 0)
                result.copy_(low + ((named["high"] - low) * uniform).floor())
            case "randperm":
                result.copy_(uniform.argsort(stable=True))
        return result
