"""Cohorts: the clients of each round, and their local batches, as a pure function of (seed, round).

A round is read like a batch whose rows are clients. It has every example once, however many epochs
a client trains. `order` [clients, steps, batch] has the position of each example in the local
batches. The largest client of the population determines the number of steps.

The shuffles and random events of a client depend on (seed, round, client) only, not on the other
clients.

Each example is stored once, on the device that computes its client.
Clients can have very different numbers of examples. So a device stores the examples of its clients
one after another, and a client's batches are positions among them. Every array of a round has one
row per client. The examples of a device are therefore divided equally among its rows, no matter
whose examples they are:

    examples     [rows, share, ...]    on the device [rows·share, ...]
    positions    [rows, ...]           0 for padding

The example at position 0 belongs to no client. All rounds have the same size: there is room for the
largest clients that a device can get together.

`HeldOut` stores the held-out examples of each client in the same way. It orders them in pieces of
equal size, to evaluate personal models.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Literal, NamedTuple

import numpy as np

from research.data.federated.clients import Clients
from research.data.sampling.batches import read_ahead
from research.data.sampling.random_streams import (
    RandomStreams,
    keys_of_seed,
    poisson_sample,
    seed_of_key,
)
from research.data.source import (
    Example,
    Source,
    at_step,
    map_arrays,
    read_rows,
    reading,
    split_first_axis,
)
from research.data.user_examples import ArrayExamples
from research.errors import UserError

EMPTY = -1
"""The client of an unused row."""


class DeviceExamples:
    """Divides the examples of clients among the rows of their devices."""

    def __init__(self, sizes: np.ndarray, rows_per_device: int):
        """`sizes` has the maximum number of examples of each client, [clients]."""
        self._rows_per_device = rows_per_device
        self.max_examples = 1 + int(np.sort(sizes)[::-1][:rows_per_device].sum())
        """Number of examples that a device has room for, including the one for padding."""

    @property
    def share(self) -> int:
        """Number of examples in a row."""
        return -(-self.max_examples // self._rows_per_device)

    def divide(self, examples: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        """Returns the indexes of the examples that each row stores, int64 [rows, share], and the
        position of the first example of each client, [rows].

        `examples` has the indexes of each client's examples. The clients of a device are adjacent.
        If there are fewer clients than a device has rows, they are alone on it.
        """
        num_rows = min(self._rows_per_device, len(examples))
        share = -(-self.max_examples // num_rows)
        indexes = np.zeros((len(examples), share), np.int64)
        starts = np.zeros(len(examples), np.int32)
        for first in range(0, len(examples), num_rows):
            of_device = examples[first : first + num_rows]
            ends = 1 + np.cumsum([len(of_client) for of_client in of_device])
            indexes[first : first + num_rows].reshape(-1)[1 : ends[-1]] = np.concatenate(of_device)
            starts[first : first + num_rows] = [1, *ends[:-1]]
        return indexes, starts


def read_divided(source: Source, indexes: np.ndarray) -> Example:
    """Returns the examples at `indexes` [rows, share]. Every leaf is [rows, share, ...]."""
    return split_first_axis(read_rows(source, indexes.reshape(-1)), indexes.shape)


def to_positions(numbers: np.ndarray, starts: np.ndarray) -> np.ndarray:
    """Returns positions on the device, int32 [rows, ...], given the `numbers` of examples within
    their client: from 1, and 0 for padding. `starts` [rows] comes from `divide`."""
    starts = starts.reshape(-1, *(1,) * (numbers.ndim - 1))
    return np.where(numbers > 0, numbers + (starts - 1), 0).astype(np.int32)


Sampling = Literal["uniform", "weighted", "cyclic", "fixed", "poisson"]
COHORT, SHUFFLE, FAILURE, STRAGGLERS, ONCE = range(5)
"""Numbers of the random streams, by purpose."""
PREFETCHED_ROUNDS = 2


class LocalWork(NamedTuple):
    """The local training of a client in one round."""

    batch_size: int | None  # examples per local step (None: all examples of the client)
    epochs: int = 1  # passes over the client's examples
    max_steps: int | None = None  # maximum number of local steps (None: no limit)
    stragglers: float = 0.0  # share of a cohort (rounded) that finishes only some of its epochs
    accept_partial_work: bool = True  # whether the server uses the updates of stragglers


class Cohorts:
    """The cohorts and local batches of all rounds. The interface is that of `Batches`."""

    def __init__(
        self,
        source: Source,
        clients: Clients,
        clients_per_round: int,
        work: LocalWork,
        seed: int,
        sampling: Sampling = "uniform",
        failure_rate: float = 0.0,
        devices: int = 1,
        rows: int | None = None,
        keys: Callable[[int], bytes] | None = None,
    ):
        """Each client fails with probability `failure_rate`: its update is missing.

        The clients of a round are balanced over `devices`, whose number must divide the cohort.
        With `sampling` poisson, `clients_per_round` is the expected cohort size, and `rows` is the
        maximum. `keys(step)` then samples the clients of a round, if they must be secret.

        Raises UserError if a cohort would be larger than the population.
        """
        population = len(clients)
        check_cohort(clients_per_round, population)
        self.source, self.clients = source, clients
        self.epochs, self.seed = work.epochs, seed
        self.cohort = clients_per_round if rows is None else rows
        """Number of rows of a round."""
        self._expected_cohort = clients_per_round
        self._probability = float(np.float32(clients_per_round / population))
        self._keys = keys
        self.batch = work.batch_size or int(clients.sizes.max())
        """Number of examples per local step."""
        self._sampling, self._failure_rate = sampling, failure_rate
        self._stragglers, self._accept_partial_work = work.stragglers, work.accept_partial_work
        self._devices = devices
        self._epoch_steps = -(-clients.sizes // self.batch)  # [population]
        max_steps = work.max_steps or np.inf
        self._steps = np.minimum(self._epoch_steps * work.epochs, max_steps).astype(np.int64)
        self.steps = int(self._steps.max())
        """Number of local steps of a round, including padding."""
        self.rows_per_device = self.cohort // devices
        """Number of clients of each device."""
        self._used_sizes = np.minimum(clients.sizes, self.steps * self.batch)  # [population]
        self._examples = DeviceExamples(self._used_sizes, self.rows_per_device)

    @property
    def examples(self) -> int:
        """Number of examples in an average round, counted once per epoch."""
        client_examples = np.minimum(self.clients.sizes * self.epochs, self._steps * self.batch)
        return round(self._expected_cohort * client_examples.mean())

    @property
    def client_steps(self) -> np.ndarray:
        """Local steps of each client in a round, unless it straggles, int64 [population]."""
        return self._steps

    @property
    def mean_steps(self) -> float:
        """Local steps of a client in a round, averaged over the population."""
        return float(self._steps.mean())

    def sampled_clients(self, step: int) -> np.ndarray:
        """Returns the client in each row of a round (from 0), int64 [cohort].

        The clients of a device are in adjacent rows, and all devices have about equal work. With
        Poisson sampling, some rows are EMPTY.
        """
        return self._balance(self._sample(step))

    def indexes(self, step: int) -> np.ndarray:
        """Returns the examples that the clients of a round train on, int64 [examples]."""
        clients = self.sampled_clients(step)
        return np.concatenate(
            [np.zeros(0, np.int64), *(self.clients[client] for client in clients if client >= 0)]
        )

    def rows(self, step: int, rows: Sequence[int] | np.ndarray) -> Example:
        """Returns the given `rows` of a round.

        inputs, targets   [rows, share, ...]: an equal share of the examples of the row's device
        order             positions of the local batches' examples among those of the device, and 0
                          for padding, int32 [rows, steps, batch]
        client            the client of each row, [rows]
        steps, examples   its numbers of local steps and of examples, [rows]
        present           whether the server receives its update, [rows]
        sampled           whether the row is used, [rows]; only with Poisson sampling
        """
        rows = np.asarray(rows, np.int64)
        device_of_row = np.arange(self.cohort) // self.rows_per_device
        is_on_device = np.isin(device_of_row, device_of_row[rows])
        of_devices = np.flatnonzero(is_on_device)  # all rows of the same devices
        clients = self.sampled_clients(step)[of_devices]
        indexes, batch = self._batches_of(step, clients)
        if len(rows) < len(of_devices):
            chosen = np.searchsorted(of_devices, rows)
            indexes, batch = indexes[chosen], {name: leaf[chosen] for name, leaf in batch.items()}
        return self._read(step, indexes) | batch

    def of_clients(self, step: int, clients: np.ndarray) -> Example:
        """Returns what `rows` returns for a device that computes only these `clients` in a
        round."""
        indexes, batch = self._batches_of(step, clients)
        return self._read(step, indexes) | batch

    def of_given(self, given: dict[int, Example]) -> Example:
        """Returns all `rows` of a round whose clients train on the `given` examples, in their
        order. Raises UserError if the round has no room for them."""
        lengths = [len(ArrayExamples(examples)) for examples in given.values()]
        sizes = np.array(lengths + [0] * (self.cohort - len(given)))
        self._check_given(sizes, len(given))
        parts = [*given.values()] or [read_rows(self.source, np.zeros(1, np.int64))]  # as padding
        examples = map_arrays(lambda *arrays: np.concatenate(arrays), *parts)
        work = LocalWork(self.batch, self.epochs, self.steps)
        info, examples = given_round([*given], sizes, examples, work, self._examples)
        batch = examples | info
        if self._sampling == "poisson":
            batch["sampled"] = sizes > 0
        return batch

    def _check_given(self, sizes: np.ndarray, num_clients: int) -> None:
        if self._failure_rate or self._stragglers:
            raise UserError(
                "these settings draw failures or stragglers, which your own clients would bypass: "
                "leave them out, or call `step()` without clients"
            )
        fewest = 0 if self._sampling == "poisson" else self.cohort
        if not fewest <= num_clients <= self.cohort:
            raise UserError(
                f"this round has {num_clients} clients with examples, but is compiled for "
                f"{self.cohort}: give that many, or state another clients_per_round="
            )
        used = np.minimum(sizes, self.steps * self.batch).reshape(self._devices, -1)
        largest = self.clients.sizes.max()
        if sizes.max() > largest or used.sum(axis=1).max() >= self._examples.max_examples:
            raise UserError(
                f"these clients have {sizes.sum()} examples, and one has {sizes.max()}, but a "
                f"round has room for {self._examples.max_examples - 1} on a device, and for "
                f"{largest} of one client: give `from_loss` clients of at least these sizes"
            )

    def _read(self, step: int, indexes: np.ndarray) -> Example:
        """Returns examples with the augmentation of a round."""
        seed = self.seed if self._keys is None else seed_of_key(self._keys(step))
        with reading(seed=seed, epoch=step):
            return read_divided(at_step(self.source, step), indexes)

    def _batches_of(self, step: int, clients: np.ndarray) -> tuple[np.ndarray, Example]:
        """Returns the indexes of the examples of these `clients`, and everything else that `rows`
        returns. The clients of a device are adjacent."""
        streams = RandomStreams(self.seed)
        straggler_epochs = self._straggler_epochs(streams, step)
        epochs = [straggler_epochs.get(client, self.epochs) for client in clients]
        present = [
            client != EMPTY
            and not self._fails(streams, step, client)
            and (self._accept_partial_work or client not in straggler_epochs)
            for client in clients
        ]
        generators = (streams.at(SHUFFLE, step, max(client, 0)) for client in clients)
        indexes, batch = self._local_batches(
            clients, epochs, generators, self.steps, self._examples
        )
        batch["present"] = np.array(present)
        if self._sampling == "poisson":
            batch["sampled"] = clients != EMPTY
        return indexes, batch

    def once(self, clients: np.ndarray) -> Example:
        """Returns all examples of the given `clients` once, in the form of `rows`. EMPTY stands for
        no client."""
        streams = RandomStreams(self.seed)
        generators = (streams.at(ONCE, 0, max(client, 0)) for client in clients)
        max_steps = int(self._epoch_steps.max())
        room = DeviceExamples(self.clients.sizes, self.rows_per_device)
        epochs = [1] * len(clients)
        indexes, batch = self._local_batches(clients, epochs, generators, max_steps, room)
        batch["present"] = np.ones(len(clients), bool)
        return read_divided(self.source, indexes) | batch

    def _local_batches(
        self,
        clients: np.ndarray,
        epochs: Sequence[int],
        generators: Iterable[np.random.Generator],
        max_steps: int,
        room: DeviceExamples,
    ) -> tuple[np.ndarray, Example]:
        """Returns the indexes of the examples that each row stores, [clients, share], and the first
        `max_steps` local batches of each client. Each client trains for its number of `epochs`.

        `generators` yields the generator of each client's shuffles. Only the latest one is valid.
        """
        row_size = max_steps * self.batch
        numbers = np.zeros((len(clients), row_size), np.int32)
        ascending = np.arange(1, 1 + row_size, dtype=np.int32)
        steps, examples = np.zeros(len(clients), np.int32), []
        for row, (client, random) in enumerate(zip(clients, generators, strict=True)):
            if client == EMPTY:
                examples.append(np.zeros(0, np.int64))
                continue
            epoch_steps = int(self._epoch_steps[client])
            steps[row] = min(epochs[row] * epoch_steps, max_steps)
            owned = self.clients[client]
            size = len(owned)
            if size > row_size:  # the client stops within its first epoch
                examples.append(random.permutation(owned)[:row_size])
                numbers[row] = ascending
                continue
            examples.append(owned)
            for start in range(0, int(steps[row]) * self.batch, epoch_steps * self.batch):
                shuffled = random.permutation(ascending[:size])
                numbers[row, start : start + size] = shuffled[: row_size - start]
        indexes, starts = room.divide(examples)
        used = np.maximum(clients, 0)
        return indexes, {
            "order": to_positions(numbers, starts).reshape(-1, max_steps, self.batch),
            "client": used.astype(np.int32),
            "steps": steps,
            "examples": self.clients.sizes[used].astype(np.float32),
        }

    def iterate(self, start: int, rows: Sequence[int] | np.ndarray) -> Generator[Example]:
        """Yields the given `rows` of rounds `start`, `start + 1`, ... A thread prefetches them."""
        rows = np.asarray(rows, np.int64)
        return read_ahead(lambda step: self.rows(step, rows), start, PREFETCHED_ROUNDS)

    @property
    def padding(self) -> float:
        """Share of the memory for a round's examples that an average round does not use."""
        used = self._expected_cohort * self._used_sizes.mean()
        return float(1 - used / (self.cohort * self._examples.share))

    def imbalance(self, step: int) -> float:
        """Returns the local steps of the busiest device in a round, divided by the average."""
        clients = self.sampled_clients(step)
        client_steps = np.where(clients == EMPTY, 0, self._steps[clients])
        device_steps = client_steps.reshape(self._devices, -1).sum(axis=1)
        return float(device_steps.max() / max(device_steps.mean(), 1e-9))

    def describe_clients(self) -> str:
        """Returns a sentence with the clients' number and sizes."""
        sizes = self.clients.sizes
        span = " to ".join(f"{size:,}" for size in sorted({sizes.min(), sizes.max()}))
        return f"{len(sizes):,} clients, {span} examples each."

    def summary(self) -> str:
        """Returns a line with the clients' number and sizes, the padding and the imbalance."""
        summary = self.describe_clients()
        if percent := round(100 * self.padding):
            summary += (
                f" Rounds are padded to one size, so {percent} % of the memory for their examples "
                "is unused."
            )
        imbalance = f"{self.imbalance(0):.2f}"
        if imbalance == "1.00":  # also on a single device
            return summary
        return f"{summary} The busiest device has {imbalance} times the average work."

    # --------------------------------------------------------------------------------------------

    def _sample(self, step: int) -> np.ndarray:
        """Returns the clients of a round, int64 [at most cohort]."""
        population, cohort = len(self.clients), self.cohort
        if self._sampling == "poisson":
            keys = self._keys or keys_of_seed(self.seed)
            return poisson_sample(population, self._probability, keys(step), cohort)
        if self._sampling == "fixed":
            return np.arange(cohort)
        if self._sampling == "cyclic":
            return (step * cohort + np.arange(cohort)) % population
        random = RandomStreams(self.seed).at(COHORT, step)
        if self._sampling == "uniform":
            return random.choice(population, cohort, replace=False, shuffle=False)
        probabilities = self.clients.sizes / self.clients.sizes.sum()
        return random.choice(population, cohort, replace=False, p=probabilities, shuffle=False)

    def _balance(self, clients: np.ndarray) -> np.ndarray:
        """Returns the client of each row, ordered by device, with about equal work for all devices.

        Assigns the clients with most steps first, each to the device with the least work that has a
        free row. This is the rule of Graham 1969, *Bounds on Multiprocessing Timing Anomalies*,
        with a limit on the number of rows.
        """
        clients = np.sort(clients)
        if self._devices == 1:
            return np.pad(clients, (0, self.cohort - len(clients)), constant_values=EMPTY)
        max_rows = self.cohort // self._devices
        devices: list[list[int]] = [[] for _ in range(self._devices)]
        device_steps = np.zeros(self._devices)
        for client in clients[np.argsort(-self._steps[clients], kind="stable")]:
            free = [device for device, rows in enumerate(devices) if len(rows) < max_rows]
            device = min(free, key=lambda device: device_steps[device])
            devices[device].append(int(client))
            device_steps[device] += self._steps[client]
        padded = [rows + (max_rows - len(rows)) * [EMPTY] for rows in devices]
        return np.array([client for rows in padded for client in rows])

    def _fails(self, streams: "RandomStreams", step: int, client: int) -> bool:
        if not self._failure_rate:
            return False
        return streams.at(FAILURE, step, client).random() < self._failure_rate

    def _straggler_epochs(self, streams: "RandomStreams", step: int) -> dict[int, int]:
        """Returns the number of epochs that each straggler of a round finishes.

        The number of stragglers is a fixed share of the cohort, rounded, not a random number.
        """
        clients = self._sample(step) if self._stragglers else ()
        count = round(self._stragglers * len(clients))
        if not count:
            return {}
        uniform = {client: streams.at(STRAGGLERS, step, client).random(2) for client in clients}
        stragglers = sorted(clients, key=lambda client: uniform[client][0])[:count]
        return {client: 1 + int(uniform[client][1] * self.epochs) for client in stragglers}


def given_round(
    clients: Sequence[int],
    sizes: np.ndarray,
    examples: Example,
    work: LocalWork,
    room: DeviceExamples,
) -> tuple[Example, Example]:
    """Returns the descriptions and the examples of a round, as `Cohorts.rows` has them.

    The `clients` have the first rows, and go through their `examples` in order. These follow each
    other, with the `sizes` [rows]. A row of size 0 is absent.
    """
    assert work.batch_size and work.max_steps
    row_size = work.max_steps * work.batch_size
    epoch_sizes = sizes + -sizes % work.batch_size  # with the padding of the last batch
    lengths = np.minimum(epoch_sizes * work.epochs, row_size)
    places = np.arange(lengths.max())
    numbers = 1 + places % np.maximum(epoch_sizes, 1)[:, None]  # [rows, places]
    numbers[(places >= lengths[:, None]) | (numbers > sizes[:, None])] = 0
    owned = np.split(np.arange(sizes.sum()), np.cumsum(sizes)[:-1])
    indexes, starts = room.divide([own[:row_size] for own in owned])
    order = np.zeros((len(sizes), row_size), np.int32)
    order[:, : len(places)] = to_positions(numbers, starts)
    info = {
        "order": order.reshape(-1, work.max_steps, work.batch_size),
        "client": np.resize(np.array(clients, np.int32), len(sizes)),
        "steps": (lengths // work.batch_size).astype(np.int32),
        "examples": np.maximum(sizes, 1).astype(np.float32),
        "present": sizes > 0,
    }
    return info, map_arrays(lambda array: array.take(indexes, axis=0), examples)


def check_cohort(clients_per_round: int, population: int) -> None:
    """Raises UserError if a round cannot have this number of clients."""
    if not 1 <= clients_per_round <= population:
        raise UserError(
            f"--algorithm.clients-per-round {clients_per_round} is not possible with {population} "
            f"clients: use 1 to {population}"
        )


PIECE = 128
"""Maximum number of examples that are evaluated together."""


class HeldOut:
    """The examples of each client in a split that is evaluated."""

    def __init__(
        self, source: Source, clients: Clients, chosen: np.ndarray, rows_per_device: int = 1
    ):
        """Finds the chosen examples of each client.

        Args:
            source: the examples of the split.
            clients: the indexes of each client's examples in `source`.
            chosen: the indexes of the examples that are evaluated.
            rows_per_device: number of clients that a device evaluates together.
        """
        self._source = source
        is_chosen = np.zeros(len(source), bool)
        is_chosen[chosen] = True
        self._examples = [
            clients[client][is_chosen[clients[client]]] for client in range(len(clients))
        ]
        sizes = np.array([len(examples) for examples in self._examples])
        self.clients = np.flatnonzero(sizes)
        """Clients that have examples, int64, ascending."""
        max_size = int(sizes.max(initial=1))
        self._piece_size = min(max_size, PIECE)
        self._max_pieces = -(-max_size // self._piece_size)
        self._room = DeviceExamples(sizes, rows_per_device)

    def rows(self, clients: np.ndarray) -> Example:
        """Returns the examples of the given `clients`. EMPTY stands for no client.

        held_inputs, ...   [clients, share, ...]: see `device_examples`
        held_order         positions of the examples in pieces, int32 [clients, max pieces, piece]
        pieces             number of pieces of each client, without padding, [clients]
        """
        examples = [
            np.zeros(0, np.int64) if client == EMPTY else self._examples[client]
            for client in clients
        ]
        indexes, starts = self._room.divide(examples)
        sizes = np.array([len(of_client) for of_client in examples])
        numbers = 1 + np.arange(self._max_pieces * self._piece_size)
        numbers = np.where(numbers <= sizes[:, None], numbers, 0)  # [clients, max examples]
        order = to_positions(numbers, starts)
        held_out = read_divided(self._source, indexes) | {
            "order": order.reshape(-1, self._max_pieces, self._piece_size)
        }
        return {
            **{f"held_{name}": part for name, part in held_out.items()},
            "pieces": (-(-sizes // self._piece_size)).astype(np.int32),
        }
