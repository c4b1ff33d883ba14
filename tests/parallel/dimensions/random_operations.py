"""Compares random operations along a split axis with one device, forward and backward.

    python -m tests.parallel.dimensions.random_operations --seeds 0 500 --kinds convolution pad

It draws operations that `known_splits.py` lists, and gives them to XLA. With `--unknown`, it draws
the others, and gives them to `research.shard`. It prints a line for each, and exits with 1 if any
is wrong. XLA may end the process, so children do the work.
"""

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding

import research
from research.base import Tree
from research.hosts.group.log import silenced
from research.parallel.dimensions.known_splits import crossings_in
from research.parallel.dimensions.splits import Split
from research.parallel.dimensions.tokens import Tokens
from research.parallel.gradients import step
from research.parallel.jaxprs.rewriting import call_rewritten
from research.parallel.rewrites.grouped_convolutions import aligned_groups

Operation = partial[jax.Array]
"""A function of an array [2, length, 4, 2], whose second axis is split, and of a kernel."""


def pool(x, kernel, *, kind, window, stride, padding, base_dilation=1, dilation=1, is_square=False):
    start, combine = {"max": (-np.inf, lax.max), "min": (np.inf, lax.min), "sum": (0.0, lax.add)}[
        kind
    ]
    return lax.reduce_window(
        x,
        start,
        combine,
        window_dimensions=(1, window, 2 if is_square else 1, 1),
        window_strides=(1, stride, 1, 1),
        padding=((0, 0), padding, (1, 1) if is_square else (0, 0), (0, 0)),
        base_dilation=(1, base_dilation, 1, 1),
        window_dilation=(1, dilation, 1, 1),
    )


def convolve(x, kernel, *, window, stride, padding, base_dilation=1, dilation=1, groups=1):
    return lax.conv_general_dilated(
        x,
        kernel[:window, :, : 2 // groups],
        window_strides=(stride, 1),
        padding=(padding, (1, 1)),
        lhs_dilation=(base_dilation, 1),
        rhs_dilation=(dilation, 1),
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
        feature_group_count=groups,
    )


def _window(random: Random, may_dilate: bool) -> dict[str, object]:
    window = random.choice([1, 2, 2, 3, 3, 3, 4, 5, 7, 9, 31])
    dilation = random.choice([1, 1, 1, 2, 3]) if may_dilate else 1
    reach = (window - 1) * dilation
    paddings = [(0, 0), (reach // 2, reach - reach // 2), (reach // 2, reach // 2), (reach, 0)]
    paddings.append((random.randint(-2, reach + 1), random.randint(0, reach + 1)))
    return {
        "window": window,
        "stride": random.choice([1, 1, 2, 2, 3, 4, window]),
        "padding": random.choice(paddings),
        "base_dilation": random.choice([1, 1, 1, 2, 3]) if may_dilate else 1,
        "dilation": dilation,
    }


def _extreme(random: Random, length: int) -> Operation:
    kind = random.choice(["max", "max", "min"])
    window = _window(random, may_dilate=False)  # JAX has no derivative of the others
    low, high = window["padding"]
    window["padding"] = abs(low), high  # nor of a negative padding
    return partial(pool, kind=kind, is_square=random.random() < 0.5, **window)


def _average(random: Random, length: int) -> Operation:
    return partial(pool, kind="sum", **_window(random, may_dilate=random.random() < 0.4))


def _convolution(random: Random, length: int) -> Operation:
    return partial(convolve, groups=random.choice([1, 1, 2]), **_window(random, may_dilate=True))


def pad(x, kernel, *, widths):
    return lax.pad(x, kernel[0, 0, 0, 0], [(0, 0, 0), widths, (0, 0, 0), (0, 0, 0)])


def _pad(random: Random, length: int) -> Operation:
    low, high = (random.choice([0, 1, 2, 3, length, -1, -3]) for _ in range(2))
    interior = random.choice([0, 1, 2])
    if random.random() < 0.3:  # as in an upsampling
        low = random.randint(0, interior)
        high = interior - low
    return partial(pad, widths=(low, high, interior))


def cut(x, kernel, *, start, limit, stride):
    return lax.slice_in_dim(x, start, limit, stride, axis=1)


def _slice(random: Random, length: int) -> Operation:
    start = random.choice([0, 1, random.randrange(length)])
    limit = random.choice([length, random.randint(start + 1, length)])
    return partial(cut, start=start, limit=limit, stride=random.choice([1, 1, 2, 3]))


def _at_run_time(number: int, kernel: jax.Array) -> jax.Array:
    return number + (kernel[0, 0, 0, 0] > 100).astype(int)


def read(x, kernel, *, start, size, is_static):
    start = start if is_static else _at_run_time(start, kernel)
    return lax.dynamic_slice_in_dim(x, start, size, axis=1)


def write(x, kernel, *, start, size, is_static):
    start = start if is_static else _at_run_time(start, kernel)
    return lax.dynamic_update_slice_in_dim(x, 2 * x[:, :size], start, axis=1)


def _dynamic(function: Callable[..., jax.Array], random: Random, length: int) -> Operation:
    start = random.randint(0, length + 1)
    size = random.choice([1, random.randint(1, length)])
    return partial(function, start=start, size=size, is_static=random.random() < 0.5)


def rearrange(x, kernel, *, how, number):
    length = x.shape[1]
    forms = {
        "roll": lambda: jnp.roll(x, number, axis=1),
        "flip": lambda: jnp.flip(x, axis=1),
        "join": lambda: jnp.concatenate([x[:, :1] * jnp.ones((number, 1, 1)), x, 2 * x], axis=1),
        "split": lambda: jnp.split(x, [number % length], axis=1)[1],
        "tile": lambda: jnp.tile(x, (1, 2, 1, 1)),
        "repeat": lambda: jnp.repeat(x, 1 + number % 3, axis=1),
        "reflect": lambda: jnp.pad(x, ((0, 0), (number, 1), (0, 0), (0, 0)), "reflect"),
        "wrap": lambda: jnp.pad(x, ((0, 0), (number, number), (0, 0), (0, 0)), "wrap"),
        "unstack": lambda: jnp.stack(jnp.unstack(x, axis=1)[::-1][:3], axis=1),
        "merge": lambda: x.reshape(2, -1, 2),
        "flatten": lambda: x.reshape(1, -1, 4),
        "fold": lambda: x.reshape(2, -1, np.gcd(length, 2 * number), 8),
        "regroup": lambda: x.reshape(2, 4, length, 2),
    }
    return forms[how]()


def _rearrangement(random: Random, length: int) -> Operation:
    forms = "roll flip join split tile repeat reflect wrap unstack merge flatten fold regroup"
    return partial(rearrange, how=random.choice(forms.split()), number=random.randint(1, 6))


def mix(x, kernel, *, how, reverse):
    forms = {
        "cumsum": lambda: lax.cumsum(x, 1, reverse),
        "cumprod": lambda: lax.cumprod(1 + x / 9, 1, reverse),
        "cummax": lambda: lax.cummax(x, 1, reverse),
        "cumlogsumexp": lambda: lax.cumlogsumexp(x, 1, reverse),
        "sort": lambda: jnp.sort(x, axis=1, descending=reverse),
        "top_k": lambda: lax.top_k(x.swapaxes(1, 3), 2)[0],
        "argmax": lambda: x * x.argmax(1, keepdims=True),
        "prod": lambda: x * (1 + x / 9).prod(1, keepdims=True),
        "softmax": lambda: jax.nn.softmax(x, axis=1),
        "fft": lambda: jnp.fft.irfft(1j * jnp.fft.rfft(x, axis=1), axis=1),
        "scan": lambda: lax.scan(lambda a, b: (a / 2 + b,) * 2, x[:, 0], x.swapaxes(0, 1))[1],
    }
    return forms[how]()


def _mixture(random: Random, length: int) -> Operation:
    forms = "cumsum cumprod cummax cumlogsumexp sort top_k argmax prod softmax fft scan"
    return partial(mix, how=random.choice(forms.split()), reverse=random.random() < 0.5)


def look_up(x, kernel, *, how, mode, count):
    length = x.shape[1]
    # These places differ, because the order of several writes is open. Some lie outside.
    places = _at_run_time(np.random.default_rng(count).permutation(length + 2)[:count], kernel)
    updates = jnp.take(2 * x, places % length, axis=1)
    forms = {
        "take": lambda: x.at[:, places].get(mode=mode, fill_value=0),
        "along": lambda: jnp.take_along_axis(x, (x > 0) * (count % length), axis=1, mode=mode),
        "windows": lambda: jax.vmap(partial(lax.dynamic_slice_in_dim, x, slice_size=2, axis=1))(
            places
        ),
        "add": lambda: x.at[:, places].add(updates, mode=mode),
        "max": lambda: x.at[:, places].max(updates, mode=mode),
        "min": lambda: x.at[:, places].min(updates, mode=mode),
        "subtract": lambda: x.at[:, places].subtract(updates, mode=mode),
        "set": lambda: x.at[:, places].set(updates, mode="drop"),
        "range": lambda: x.at[:, count % length :].set(2 * x[:, count % length :]),
        "add_range": lambda: x.at[:, count % length :].add(2 * x[:, count % length :]),
    }
    return forms[how]()


def _lookup(random: Random, length: int) -> Operation:
    forms = "take along windows add max min subtract set range add_range"
    how = random.choice(forms.split())
    mode = random.choice(["clip", "fill"])
    return partial(look_up, how=how, mode=mode, count=random.randint(1, length))


KINDS: dict[str, Callable[[Random, int], Operation]] = {
    "extreme": _extreme,
    "average": _average,
    "convolution": _convolution,
    "pad": _pad,
    "slice": _slice,
    "read": partial(_dynamic, read),
    "write": partial(_dynamic, write),
    "rearrangement": _rearrangement,
    "mixture": _mixture,
    "lookup": _lookup,
}


class Case(NamedTuple):
    """An operation along an axis of some `length`, which so many devices split."""

    operation: Operation
    length: int
    parts: int
    splits_result: bool = True
    """Whether a constraint splits the result too. Otherwise, XLA chooses."""

    def __str__(self) -> str:
        keywords = {**self._asdict(), **self.operation.keywords}
        return str(keywords | {"operation": self.operation.func.__name__})

    @property
    def arguments(self) -> tuple[np.ndarray, np.ndarray]:
        normal = partial(np.random.default_rng(0).standard_normal, dtype=np.float32)
        return normal((2, self.length, 4, 2)), normal((31, 3, 2, 2))


def is_known(case: Case) -> bool:
    """Returns whether the table lets XLA split this case."""
    program = jax.make_jaxpr(case.operation)(*case.arguments).jaxpr
    tokens = Tokens()
    places = tokens.through(program, {program.invars[0]: Split(1, case.length)})
    return all(each.is_known(case.parts) for each in crossings_in(program, tokens, places))


def drawn(seed: int, kinds: Sequence[str] = (*KINDS,), known: bool = True) -> Case:
    """Returns a case that is `known`, or one that is not. Shards may be tiny or uneven."""
    random = Random(seed)
    while True:
        parts = random.choice([2, 3, 4, 4, 8, 8])
        length = parts * random.choice([1, 2, 3, 4, 6, 8, 16])
        length += random.choice([0, 0, random.randint(2 - parts, parts)])
        kind = kinds[seed % len(kinds)] if known else random.choice(kinds)
        operation = KINDS[kind](random, length)
        case = Case(operation, length, parts, splits_result=random.random() < 0.7)
        try:
            result = jax.eval_shape(operation, *case.arguments)
        except (TypeError, ValueError):  # such as a negative padding beyond the array
            continue
        if result.size and is_known(case) == known:
            return case


def differences(case: Case) -> list[str]:
    """Returns the names of the arrays that differ from those of one device."""
    mesh = Mesh(jax.devices()[: case.parts], ["parts"])
    sharding = NamedSharding(mesh, jax.P(None, "parts"))

    def on_mesh(x: jax.Array, kernel: jax.Array) -> jax.Array:
        call = partial(case.operation, lax.with_sharding_constraint(x, sharding), kernel)
        result = call_rewritten(call, aligned_groups)  # as in every step
        return lax.with_sharding_constraint(result, sharding) if case.splits_result else result

    def both_passes(function: Callable[..., jax.Array], *arguments: jax.Array) -> list[jax.Array]:
        result, pullback = jax.vjp(function, *arguments)
        cotangent = np.random.default_rng(1).standard_normal(result.shape, np.float32)
        return [result, *pullback(cotangent)]

    with jax.set_mesh(mesh):
        found = jax.jit(partial(both_passes, on_mesh))(*case.arguments)
    expected = jax.jit(partial(both_passes, case.operation))(*case.arguments)
    return _differing(found, expected)


@contextmanager
def forms_of_xla() -> Iterator[None]:
    """Gives convolutions and pooling XLA's own forms, as on accelerators. Ours hide its faults."""
    with mock.patch.object(step, "fast_convolutions", lambda *_: None):
        yield


def differences_in_shard(case: Case) -> list[str]:
    """Is `differences` for a loss on `context`, in which a matmul comes before the operation."""
    x, kernel = case.arguments
    batch = x.reshape(2, case.length, 8)
    weights = np.eye(8, dtype=np.float32), kernel

    def loss(weights: Tree, batch: jax.Array) -> jax.Array:
        matrix, kernel = weights
        return jnp.sin(case.operation((batch @ matrix).reshape(x.shape), kernel).clip(-9, 9)).sum()

    mesh = {"fsdp": 2 if case.parts <= 4 else 1, "context": case.parts}
    with silenced(), forms_of_xla():
        found = research.shard(loss, weights, batch, mesh=mesh).value_and_grad(weights, batch)
    expected = jax.jit(jax.value_and_grad(loss))(weights, batch)
    return _differing(jax.tree.leaves(found), jax.tree.leaves(expected))


def _differing(found: Sequence[jax.Array], expected: Sequence[jax.Array]) -> list[str]:
    arrays = zip(["result", "gradient", "kernel"], found, expected, strict=True)
    # Sums of up to 1,000 terms of size 1 are added in another order.
    return [name for name, a, b in arrays if not np.allclose(a, b, rtol=1e-3, atol=1e-3)]


def _work(seeds: range, kinds: Sequence[str], known: bool) -> None:
    jax.config.update("jax_num_cpu_devices", 8)
    jax.config.update("jax_disable_most_optimizations", True)  # the partitioner still runs
    for seed in seeds:
        case = drawn(seed, kinds, known)
        print(seed, case, end=" ", flush=True)
        try:
            wrong = differences(case) if known else differences_in_shard(case)
        except jax.errors.JaxRuntimeError:
            wrong = ["error"]
        print("WRONG" if wrong else "right", *wrong, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs=2, default=[0, 500])
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=[*KINDS])
    parser.add_argument("--unknown", action="store_true")
    parser.add_argument("--child", action="store_true")
    options = parser.parse_args()
    first, end = options.seeds
    if options.child:
        _work(range(first, end), options.kinds, known=not options.unknown)
        return
    is_any_wrong = False
    while first < end:
        command = [sys.executable, "-m", __spec__.name, "--child", "--kinds", *options.kinds]
        command += ["--seeds", str(first), str(end)]
        if options.unknown:
            command.append("--unknown")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            for line in child.stdout:
                print(line.strip() if line.endswith("\n") else f"{line}WRONG abort", flush=True)
                is_any_wrong |= not line.endswith("right\n")
                first += 1
        if child.returncode > 0:  # our own mistake, whereas XLA ends it with a signal
            sys.exit(child.returncode)
    sys.exit(int(is_any_wrong))


if __name__ == "__main__":
    main()
