"""Compares random operations on sharded arrays with one device, forward and backward.

    python -m research.tools.doctor.partitioning --seeds 0 500 --kinds convolution pad

A seed draws an operation, its parameters, a dtype, a mesh, and the axes that the mesh splits.
Shards may be tiny or uneven. The operation gets the guards of every step, but XLA's own
convolutions, as on an accelerator. The command prints a line for each seed, and exits with 1 if a
result is wrong. XLA may end the process, so children do the work.
`research doctor --laws partitioning` runs a sample.
"""

import argparse
import math
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.extend.core import JaxprEqn

from research.hosts.system import jax_internals
from research.parallel.dimensions.safe_splits import RUNS_WHOLE, safely_split
from research.parallel.jaxprs.rewriting import call_rewritten, equations_of
from research.parallel.kernels.embedding_lookup import OWN_MODULE
from research.parallel.library.meshes import as_mesh
from research.parallel.rewrites.locality.local_examples import with_local_examples
from research.parallel.rewrites.operations.grouped_convolutions import aligned_groups
from research.tools.doctor.random_operations import KINDS

TOLERANCES = {"float32": 1e-4, "bfloat16": 4e-2, "float16": 5e-3}
"""The largest difference, as a share of an array's largest value. Devices add up to 1,000 terms in
another order, which changes a few of the last bits."""


class Case(NamedTuple):
    """An operation along the second axis of an array, which has some `length`."""

    operation: partial[jax.Array]
    length: int
    mesh: dict[str, int]
    spec: jax.P | None = None
    """The sharding of the array (None: `context` splits that axis, and a loss finds it there)."""
    kernel_spec: jax.P = jax.P()
    result_spec: jax.P | None = None
    """The sharding of the result (None: XLA chooses)."""
    dtype: str = "float32"

    def __str__(self) -> str:
        fields = self._asdict()
        operation = fields["operation"]
        return str(fields | operation.keywords | {"operation": operation.func.__name__})

    @property
    def arguments(self) -> tuple[np.ndarray, np.ndarray]:
        """The array and the kernel. Their values are coarse, so that maxima have ties."""
        random = np.random.default_rng(0)
        x = _coarse(random, (4, self.length, 4, 2))
        kernel = _coarse(random, (31, 3, 2, 2))
        return x.astype(jnp.dtype(self.dtype)), kernel.astype(jnp.dtype(self.dtype))


class Verdict(NamedTuple):
    """The comparison of a case with one device."""

    wrong: list[str]
    """The names of the arrays that differ."""
    difference: float
    """The largest difference, as a share of its array's largest value."""
    runs_whole: bool
    """Whether the devices that split the operation's axis gather it."""


def drawn(seed: int, kinds: Sequence[str] = (*KINDS,), devices: int = 8) -> Case:
    """Returns the case of a `seed`, for at most so many `devices`."""
    random = Random(seed)
    while True:
        parts = min(random.choice([2, 2, 3, 4, 4, 8]), devices)
        others = random.choice([1, 2, 4])
        length = parts * random.choice([1, 2, 3, 4, 6, 8, 16])
        length += random.choice([0, 0, random.randint(2 - parts, parts)])
        operation = KINDS[kinds[seed % len(kinds)]](random, length)
        dtype = random.choice(["float32", "float32", "bfloat16", "float16"])
        case = Case(operation, length, {"fsdp": others, "context": parts}, dtype=dtype)
        if random.random() < 0.7:
            case = _with_any_sharding(case, random)
        try:
            result = jax.eval_shape(operation, *case.arguments)
        except TypeError, ValueError:  # such as a negative padding beyond the array
            continue
        if result.size and parts * others <= min(devices, 8):
            return case


def _with_any_sharding(case: Case, random: Random) -> Case:
    """XLA's propagation may bring each axis of a mesh to any axis of an array, or to none."""
    mesh = {"tensor": case.mesh["context"], "data": case.mesh["fsdp"]}
    spec = _any_spec(random)
    result_spec = random.choice([spec, spec, _any_spec(random), None])
    if random.random() < 0.25:  # XLA has other code for an array that every device holds
        spec = jax.P(None, None, None, None)
        result_spec = _any_spec(random)
    of_kernel: list[str | None] = [None] * 4
    if random.random() < 0.4:
        of_kernel[random.randrange(4)] = random.choice([*mesh])
    kernel_spec = jax.P(*of_kernel)
    return case._replace(mesh=mesh, spec=spec, kernel_spec=kernel_spec, result_spec=result_spec)


def _any_spec(random: Random) -> jax.P:
    axes = {"tensor": random.choice([1, 1, 1, 0, 2, 3]), "data": random.choice([0, 1, 2, 3, None])}
    return jax.P(*(tuple(name for name in axes if axes[name] == axis) or None for axis in range(4)))


def compare_operation(case: Case) -> Verdict:
    """Returns how the result and the gradients differ from those of one device."""
    mesh = as_mesh(case.mesh, jax.local_devices()[: math.prod(case.mesh.values())])
    on_mesh = partial(_on_context if case.spec is None else _as_stated, case)

    def guarded(*arguments: Array) -> list[Array]:
        step = partial(_both_passes, on_mesh, *arguments)
        return call_rewritten(step, safely_split, aligned_groups)

    with jax.default_matmul_precision("highest"):  # the rounding of TF32 would hide small faults
        with jax.set_mesh(mesh):
            traced = jax.jit(guarded).trace(*case.arguments)
            found = traced.lower().compile()(*case.arguments)
        expected = jax.jit(partial(_both_passes, case.operation))(*case.arguments)

    names = "the result", "the gradient", "the kernel's gradient"
    differences = dict(zip(names, map(_difference, found, expected), strict=True))
    wrong = [name for name in names if not differences[name] <= TOLERANCES[case.dtype]]
    is_split = case.spec is None or case.spec[1] is not None
    runs_whole = is_split and any(map(_gathers_second_axis, equations_of(traced.jaxpr)))
    return Verdict(wrong, float(np.max([*differences.values()])), runs_whole)


def _gathers_second_axis(equation: JaxprEqn) -> bool:
    is_constraint = equation.primitive.name == "sharding_constraint"
    if not (is_constraint and RUNS_WHOLE in jax_internals.scopes_of(equation)):
        return False
    return equation.params["sharding"].spec[1:2] == (None,)


def _as_stated(case: Case, x: Array, kernel: Array) -> Array:
    assert case.spec is not None
    x = lax.with_sharding_constraint(x, case.spec)
    result = case.operation(x, lax.with_sharding_constraint(kernel, case.kernel_spec))
    if case.result_spec is None:
        return result
    return lax.with_sharding_constraint(result, jax.P(*case.result_spec[: result.ndim]))


def _on_context(case: Case, x: Array, kernel: Array) -> Array:
    """Runs the operation as a part of a loss, after a matmul that shows the axis of the tokens."""
    tokens = x.reshape(len(x), case.length, -1)

    def model() -> Array:
        with jax.named_scope(OWN_MODULE):
            copied = tokens @ jnp.eye(tokens.shape[-1], dtype=x.dtype)
            return case.operation(copied.reshape(x.shape), kernel)

    return call_rewritten(model, finish=partial(with_local_examples, tokens, warns=False))


def _both_passes(function: Callable[..., Array], *arguments: Array) -> list[Array]:
    result, pullback = jax.vjp(function, *arguments)
    cotangent = _coarse(np.random.default_rng(1), result.shape)
    return [result, *pullback(cotangent.astype(result.dtype))]


def _coarse(random: np.random.Generator, shape: Sequence[int]) -> np.ndarray:
    """Returns multiples of 1/4. None is -0, which a sort tells from 0, and a matmul does not."""
    return np.round(4 * random.standard_normal(shape)).astype(int) / 4


def _difference(found: Array, expected: Array) -> float:
    """A window that lies in the padding has an infinite maximum, which both must have."""
    values = np.asarray(found, np.float64)
    reference = np.asarray(expected, np.float64)
    is_equal = (values == reference) | (np.isnan(values) & np.isnan(reference))
    if is_equal.all():
        return 0.0
    largest = np.abs(reference[np.isfinite(reference)]).max(initial=1.0)
    return float(np.abs(values[~is_equal] - reference[~is_equal]).max() / largest)


# The command --------------------------------------------------------------------------------------


def _work(seeds: range, kinds: Sequence[str]) -> None:
    """Prints each case before it runs, so that the parent can name one that ends this process."""
    jax.config.update("jax_num_cpu_devices", 8)
    jax.config.update("jax_disable_most_optimizations", True)  # the partitioner still runs
    for seed in seeds:
        case = drawn(seed, kinds, jax.local_device_count())
        print(seed, case, end=" -> ", flush=True)
        try:
            verdict = compare_operation(case)
        except jax.errors.JaxRuntimeError:
            verdict = Verdict(["an error of XLA"], math.inf, runs_whole=False)
        if verdict.wrong:
            print(f"WRONG by {verdict.difference:.2g}:", ", ".join(verdict.wrong), flush=True)
        else:
            print("whole" if verdict.runs_whole else "split", flush=True)


def fuzz(seeds: range, kinds: Sequence[str] = (*KINDS,)) -> Counter[str]:
    """Returns how many `seeds` are right and `split`, right and `whole`, or `WRONG`."""
    counts = Counter[str]()
    while seeds:
        command = [sys.executable, "-m", __spec__.name, "--child", "--kinds", *kinds]
        command += ["--seeds", str(seeds.start), str(seeds.stop)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            for line in child.stdout or ():
                report = line.strip() if line.endswith("\n") else f"{line}WRONG abort"
                print(report, flush=True)
                counts[report.rpartition(" -> ")[2].split()[0]] += 1
                seeds = seeds[1:]
        if child.returncode > 0:  # our own mistake, whereas XLA ends it with a signal
            raise subprocess.CalledProcessError(child.returncode, command)
    return counts


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs=2, default=[0, 500], metavar=("FIRST", "END"))
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=[*KINDS])
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        _work(range(*options.seeds), options.kinds)
        return
    counts = fuzz(range(*options.seeds), options.kinds)
    print(f"{counts['split']} split, {counts['whole']} whole, {counts['WRONG']} wrong")
    sys.exit(1 if counts["WRONG"] else 0)


if __name__ == "__main__":
    main()
