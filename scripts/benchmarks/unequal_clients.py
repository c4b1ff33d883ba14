"""Times a round of FedAvg with 50 clients of unequal sizes, beside loops by hand, on one core.

    python scripts/benchmarks/unequal_clients.py [--models mlp cnn] [--estimate] [--quick]

The sizes are log-normal with a median of 40 examples. Each client trains one epoch of SGD in
batches of 10, whose last one may be short. Reigen gets the clients as NumPy arrays, with no option,
as a step and as a run. JAX by hand and PyTorch have their batches ready on the device. JAX by hand
either loops over each client's own steps or maps all clients with masks, and the faster way counts.
Its convolutions are matmuls of patches. The step and the loops by hand must have the same weights
after a round. A run shuffles its clients' examples.

`--estimate` times nothing. It compiles the step and both ways by hand for an absent H200, and
compares the estimated times of the device, without the host. That needs the extra `gpu-compiler`.
"""

import argparse
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from harness import contestants, results, workers
from jax.sharding import make_single_device_sharding

import research
from research.algorithms import FedAvg
from research.base import Tree
from research.cost.topology import compiling_for
from research.hosts.system.hardware import GPUS
from research.methods.around_step import AlgorithmStep
from research.parallel.compiling.hlo import parse
from research.parallel.compiling.step_time import step_time

BATCH, RATE, CLASSES = 10, 0.05, 10
TOLERANCE = 1e-3
"""The share of a round's largest change by which the weights of two sides may differ."""
Weights = list[jax.Array]
Round = Callable[[], Weights]


class Model(NamedTuple):
    """Convolutions with a stride of 2, and then an MLP. All sides use the layouts of PyTorch."""

    example: tuple[int, ...]
    weights: list[tuple[int, ...]]


MODELS = {
    "mlp": Model((64,), [(200, 64), (200, 200), (CLASSES, 200)]),
    "cnn": Model((3, 16, 16), [(32, 3, 3, 3), (64, 32, 3, 3), (128, 1024), (CLASSES, 128)]),
}


class Client(NamedTuple):
    """The examples of a client, or one of its batches."""

    inputs: np.ndarray
    labels: np.ndarray


def main() -> None:
    """Measures, prints a table and writes the result."""
    parser = results.parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--clients", type=int, default=50, help="clients of a round (50)")
    parser.add_argument("--blocks", type=int, default=9, help="blocks of each side (9)")
    parser.add_argument("--estimate", action="store_true", help="estimate rounds on an H200")
    options = parser.parse_args()
    if options.quick:
        options.clients, options.blocks = 3, 2
    contestants.require_torch("install it with pip")
    workers.confine(workers.available_cpus()[-1:])

    before = results.provenance(threads=1)
    compare = estimate if options.estimate else measure
    measured = {name: compare(name, options) for name in options.models}
    results.table_of_ratios(measured)
    result = {"benchmark": "unequal_clients", "provenance": results.with_final_load(before)}
    file = "unequal_clients_on_h200" if options.estimate else "unequal_clients_1_thread"
    results.write(file, result | {"models": measured}, options)


def workload(model: Model, num_clients: int) -> tuple[Weights, list[Client]]:
    """Returns random initial weights and random clients."""
    random = np.random.default_rng(0)
    sizes = np.maximum(random.lognormal(np.log(40), 0.8, num_clients), 2).astype(int)
    clients = [
        Client(
            random.standard_normal((size, *model.example), np.float32),
            random.integers(CLASSES, size=size, dtype=np.int32),
        )
        for size in sizes
    ]
    start = [
        random.standard_normal(shape, np.float32) / np.float32(np.prod(shape[1:]) ** 0.5)
        for shape in model.weights
    ]
    return start, clients


def sizes_of(clients: list[Client]) -> np.ndarray:
    """Returns the number of examples of each client."""
    return np.array([len(client.labels) for client in clients], np.int32)


def measure(name: str, options: argparse.Namespace) -> dict[str, Tree]:
    """Returns the times of all sides for one model, and their ratios."""
    start, clients = workload(MODELS[name], options.clients)
    rounds = {
        "step": own_step(start, clients),
        "JAX, loop": by_hand(start, clients, is_mapped=False),
        "JAX, vmap": by_hand(start, clients, is_mapped=True),
        "PyTorch": in_pytorch(start, clients),
    }
    after = {side: jax.device_get(one_round()) for side, one_round in rounds.items()}
    for side, weights in after.items():
        if not distance(weights, after["step"]) <= TOLERANCE * distance(start, after["step"]):
            raise SystemExit(f"`{side}` has other weights after a round than our step")

    sides = rounds | {"run": round_of_run(start, clients)}
    blocks = {side: partial(workers.timed, one_round, 2) for side, one_round in sides.items()}
    for block in blocks.values():
        block()
    timings = workers.interleave(blocks, options.blocks)
    summaries = {side: results.summary(timing) for side, timing in timings.items()}
    seconds = {side: each["cpu_seconds"]["median"] for side, each in summaries.items()}
    print(f"{name}: {', '.join(f'{side} {1e3 * each:.0f} ms' for side, each in seconds.items())}")
    fastest = min("JAX, loop", "JAX, vmap", key=seconds.__getitem__)
    pairs = {
        "step over JAX": ("step", fastest),
        "run over JAX": ("run", fastest),
        "speed beside PyTorch": ("PyTorch", "step"),
    }
    ratios = {
        ratio: results.paired_ratio(timings[above].cpu, timings[below].cpu)
        for ratio, (above, below) in pairs.items()
    }
    return {"examples": int(sizes_of(clients).sum()), "sides": summaries, "ratios": ratios}


def estimate(name: str, options: argparse.Namespace) -> dict[str, Tree]:
    """Returns the estimated times of a round on an H200, and their ratio."""
    start, clients = workload(MODELS[name], options.clients)
    step, state = initialized_step(start, clients)
    inspection = research.inspect(step, state, dict(enumerate(clients)), topology="h200:1")
    seconds = {"step": inspection.time.total}

    sizes = sizes_of(clients)
    steps = -(-sizes // BATCH)
    with compiling_for("h200:1") as [device]:
        like = partial(jax.ShapeDtypeStruct, sharding=make_single_device_sharding(device))
        shapes = jax.tree.map(lambda x: like(x.shape, x.dtype), (start, padded(clients), sizes))
        for side, is_mapped in ("JAX, loop", False), ("JAX, vmap", True):
            program = parse(averaged.lower(*shapes, is_mapped).compile().as_text())
            trips = steps.max() if is_mapped else steps.mean()  # mapped clients wait for each other
            seconds[side] = step_time(program, {}, GPUS["h200"], trips=float(trips)).total
    print(f"{name}: {', '.join(f'{side} {1e3 * each:.2f} ms' for side, each in seconds.items())}")
    ratio = seconds["step"] / min(seconds["JAX, loop"], seconds["JAX, vmap"])
    return {"sides": seconds, "ratios": {"step over JAX": {"median": ratio}}}


def distance(first: Weights, second: Weights) -> float:
    """Returns the largest difference between two models."""
    return float(np.max([np.abs(a - b).max() for a, b in zip(first, second, strict=True)]))


def convolved(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Returns the convolution as a user writes it."""
    return jax.lax.conv_general_dilated(x, kernel, (2, 2), [(1, 1), (1, 1)])


def by_patches(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Is `convolved` as a matmul, which XLA computes many times as fast in a loop on CPUs."""
    size = x.shape[-1]
    x = jnp.pad(x.transpose(0, 2, 3, 1), [(0, 0), (1, 1), (1, 1), (0, 0)])
    taps = [x[:, i : i + size : 2, j : j + size : 2] for i, j in np.ndindex(3, 3)]
    matrix = kernel.transpose(2, 3, 1, 0).reshape(-1, len(kernel))
    return (jnp.concatenate(taps, axis=-1) @ matrix).transpose(0, 3, 1, 2)


def losses(
    weights: Weights,
    x: jax.Array,
    labels: jax.Array,
    convolve: Callable[[jax.Array, jax.Array], jax.Array] = convolved,
) -> jax.Array:
    """Returns the cross entropy of each example."""
    for weight in weights[:-1]:
        x = convolve(x, weight) if weight.ndim == 4 else x.reshape(len(x), -1) @ weight.T
        x = jnp.tanh(x)  # at the kink of a ReLU, rounding would part the sides
    return optax.softmax_cross_entropy_with_integer_labels(x @ weights[-1].T, labels)


def mean_loss(weights: Weights, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    """Returns the loss as a user writes it, with no mask."""
    return losses(weights, *batch).mean()


def initialized_step(start: Weights, clients: list[Client]) -> tuple[AlgorithmStep, Tree]:
    """Returns a step of `research.jit` with FedAvg, and its first state."""

    def local_step(weights: Weights, batch: Client) -> tuple[Weights, jax.Array]:
        loss, gradients = research.value_and_grad(mean_loss)(weights, batch)
        return jax.tree.map(lambda w, g: w - RATE * g, weights, gradients), loss

    step = research.jit(local_step, algorithm=FedAvg(clients_per_round=len(clients)))
    batch = jax.tree.map(lambda x: np.resize(x, (BATCH, *x.shape[1:])), clients[0])
    return step, step.init(lambda: [*map(jnp.asarray, start)], batch)


def own_step(start: Weights, clients: list[Client]) -> Round:
    """Returns a round of `research.jit`."""
    step, state = initialized_step(start, clients)

    def one_round() -> Weights:
        nonlocal state
        state, _ = step(state, dict(enumerate(clients)))
        return step.unreplicate(jax.block_until_ready(state))

    return one_round


def round_of_run(start: Weights, clients: list[Client]) -> Callable[[], object]:
    """Returns a round of a run."""
    examples = [*map(tuple, clients)]
    experiment = research.Experiment.from_loss(mean_loss, start, clients=examples, batch=BATCH)
    sgd = research.SGD(learning_rate=RATE, schedule="constant", clip=None)
    algorithm = FedAvg(clients_per_round=len(clients))
    return research.Stepper(experiment, algorithm=algorithm, optimizer=sgd).step


def padded(clients: list[Client]) -> Client:
    """Returns the batches of all `clients`, padded to the largest: [clients, steps, batch, ...]."""
    most = -(-sizes_of(clients).max() // BATCH)

    def stacked(*arrays: np.ndarray) -> jax.Array:
        rows = [np.resize(array, (most, BATCH, *array.shape[1:])) for array in arrays]
        return jnp.asarray(np.stack(rows))

    return jax.tree.map(stacked, *clients)


def trained(weights: Weights, client: Client, size: jax.Array) -> Weights:
    """Returns the weights after an epoch of a padded `client` that has this `size`."""

    def local_step(number: jax.Array, weights: Weights) -> Weights:
        is_real = number * BATCH + jnp.arange(BATCH) < size
        inputs, labels = (array[number] for array in client)

        def loss(weights: Weights) -> jax.Array:
            return losses(weights, inputs, labels, by_patches).mean(where=is_real)

        gradients = jax.grad(loss)(weights)
        return jax.tree.map(lambda w, g: w - RATE * g, weights, gradients)

    return jax.lax.fori_loop(0, -(-size // BATCH), local_step, weights)


@jax.jit(static_argnames="is_mapped")
def averaged(weights: Weights, data: Client, sizes: jax.Array, is_mapped: bool) -> Weights:
    """Returns the weights after a round."""
    if is_mapped:
        models = jax.vmap(partial(trained, weights))(data, sizes)
        return [jnp.tensordot(sizes / sizes.sum(), rows, 1) for rows in models]

    def add(total: Weights, one: tuple[Client, jax.Array]) -> tuple[Weights, None]:
        return optax.tree.add_scale(total, one[1] / sizes.sum(), trained(weights, *one)), None

    return jax.lax.scan(add, optax.tree.zeros_like(weights), (data, sizes))[0]


def by_hand(start: Weights, clients: list[Client], is_mapped: bool) -> Round:
    """Returns a round in plain JAX."""
    sizes = sizes_of(clients)
    data = padded(clients)
    weights = start

    def one_round() -> Weights:
        nonlocal weights
        weights = averaged(weights, data, sizes, is_mapped)
        return jax.block_until_ready(weights)

    return one_round


def in_pytorch(start: Weights, clients: list[Client]) -> Round:
    """Returns a round that trains one client after another, with no framework around it."""
    import torch
    from torch.nn import functional

    server = [torch.tensor(weight) for weight in start]
    weights = [weight.clone().requires_grad_() for weight in server]
    arrays = [weight.data for weight in weights]
    data = [(torch.tensor(x), torch.tensor(labels).long()) for x, labels in clients]
    total = sum(len(labels) for _, labels in data)

    def local_step(x: torch.Tensor, labels: torch.Tensor) -> None:
        for weight in weights[:-1]:
            if weight.ndim == 4:
                x = functional.conv2d(x, weight, stride=2, padding=1).tanh()
            else:
                x = functional.linear(x.flatten(1), weight).tanh()
        loss = functional.cross_entropy(functional.linear(x, weights[-1]), labels)
        gradients = torch.autograd.grad(loss, weights)
        torch._foreach_add_(arrays, gradients, alpha=-RATE)

    def one_round() -> Weights:
        mean = [*map(torch.zeros_like, server)]
        for inputs, labels in data:
            torch._foreach_copy_(arrays, server)
            for batch in zip(inputs.split(BATCH), labels.split(BATCH), strict=True):
                local_step(*batch)
            torch._foreach_add_(mean, arrays, alpha=len(labels) / total)
        server[:] = mean
        return [weight.numpy() for weight in mean]

    return one_round


if __name__ == "__main__":
    main()
