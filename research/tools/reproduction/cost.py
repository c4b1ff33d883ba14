"""Estimates the cost of a reproduction before it starts, from the time of a small batch.

The estimate counts only the gradients of the training examples. Optimizers, exchanges, noise and
evaluations add to it, most of all for small models. Larger batches than the timed one are faster.
"""

import time
from collections.abc import Mapping
from fnmatch import fnmatch
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from research.data import load_data
from research.experiment import Experiment
from research.models.wrapping.any_module import forward
from research.models.wrapping.building import build_module
from research.parallel.compiling.checked_programs import CheckedProgram, Compilation
from research.parallel.rewrites.order import RewriteSettings, call_with_passes
from research.runs.planning.inspect import stated_unit

TIMED_SECONDS = 0.1
MAX_EXAMPLES = {"cpu": 32, "accelerator": 256}
MAX_TOKENS = {"cpu": 1024, "accelerator": 8192}
"""Largest batches that are timed."""


class Cost(NamedTuple):
    """The cost of one run."""

    steps: int
    examples: int  # whose gradients are computed, in all steps
    seconds: float


def costs(
    variants: Mapping[str, Experiment], client_examples: Mapping[str, int]
) -> dict[str, Cost]:
    """Returns the cost of one run of each variant on this machine.

    Reads the data only if it has no `specification`, or if clients train and no pattern in
    `client_examples` matches the variant.
    """
    timed: dict[str, float] = {}
    found = {}
    for name, experiment in variants.items():
        key = repr((experiment.model, experiment.data))
        if key not in timed:
            timed[key] = seconds_per_example(experiment)
        sizes = (size for pattern, size in client_examples.items() if fnmatch(name, pattern))
        of_client = partial(_client_size, experiment, next(sizes, None))
        per_step = experiment.algorithm.examples_per_step(experiment.data.batch, of_client)
        examples = experiment.run.steps * per_step
        found[name] = Cost(experiment.run.steps, examples, examples * timed[key])
    return found


def describe_costs(of_variants: Mapping[str, Cost], seeds: int) -> str:
    """Returns a line for each variant, and one for all runs."""
    width = max(map(len, of_variants), default=0)
    lines = [
        f"  {name:<{width}}  {cost.steps:>7,} steps  {cost.examples:>13,} examples  "
        f"{duration(cost.seconds)} a seed"
        for name, cost in of_variants.items()
    ]
    total = duration(seeds * sum(cost.seconds for cost in of_variants.values()))
    runs, device = seeds * len(of_variants), jax.devices()[0].device_kind
    return "\n".join(
        [
            *lines,
            f"Estimate for {runs} run{'s' * (runs != 1)} on one {device} device: {total} for the "
            "gradients alone. Compilation and evaluation add several seconds or more to each run. "
            "The same command continues after an interruption.",
        ]
    )


def duration(seconds: float) -> str:
    """Returns a time with two significant digits, in the largest unit of which it has two."""
    units = {"years": 365 * 86_400, "days": 86_400, "hours": 3_600, "minutes": 60}
    unit = next((name for name, size in units.items() if seconds >= 2 * size), "seconds")
    return f"{float(f'{seconds / units.get(unit, 1):.2g}'):,g} {unit}"


def _client_size(experiment: Experiment, stated: int | None) -> int:
    """Returns the `stated` number of examples of an average client, or else reads the data."""
    if stated is not None:
        return stated
    data: Any = experiment.algorithm.prepare_data(load_data(experiment.data), experiment.run.seed)
    return len(data.train) // data.num_clients


def seconds_per_example(experiment: Experiment) -> float:
    """Returns the time of the model's gradient for one example, measured on a batch of zeros."""
    describe: Any = getattr(experiment.data, "specification", None)  # users need not define it
    if describe is None:
        data = load_data(experiment.data)
        specification, unit = data.specification, data.unit
    else:
        specification, unit = describe(), stated_unit(experiment)
    device = "cpu" if jax.default_backend() == "cpu" else "accelerator"
    is_text = unit == "tokens"
    limit = MAX_TOKENS[device] // specification.shape[0] if is_text else MAX_EXAMPLES[device]
    rows = max(min(experiment.data.batch, limit), 1)
    example = specification.example_of(unit)
    inputs = jax.tree.map(lambda x: jnp.zeros((rows, *x.shape), x.dtype), example["inputs"])
    module = nnx.jit(lambda: build_module(experiment.model, specification, nnx.Rngs(0)))()
    parts: Any = nnx.split(module, nnx.Param, ...)
    graph, parameters, others = parts

    def objective(parameters: Any, others: Any, inputs: Any) -> jax.Array:
        model = nnx.merge(graph, parameters, others, copy=True)
        return jnp.sum(forward(model, inputs, train=True)[0] ** 2)

    settings = RewriteSettings(has_convolutions=True, is_finished=True)
    with_passes = partial(call_with_passes, settings, jax.grad(objective))
    gradient = CheckedProgram(Compilation(), with_passes, {}).compile(parameters, others, inputs)
    times: list[float] = []
    while sum(times) < TIMED_SECONDS or len(times) < 2:  # the first call allocates memory
        began = time.perf_counter()
        jax.block_until_ready(gradient(parameters, others, inputs))
        times.append(time.perf_counter() - began)
    return min(times) / rows
